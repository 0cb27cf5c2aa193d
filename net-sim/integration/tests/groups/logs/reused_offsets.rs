//! Recoveries and restores that assign offsets a second time.

use smalti_core::Consumer;
use smalti_core::admin::Backup;
use smalti_core::groups::{ConsensusConfig, GroupStatus, Stopped};
use smalti_core::streams::Start;

use super::cluster::{MEMBERS, run, run_with};
use super::{append, durable, in_memory, missed, receive, soon, until};

async fn assert_stops_at(mut consumer: Consumer<u64>, offset: u64) {
    assert_eq!(
        soon(consumer.recv()).await,
        None,
        "a consumer stops at reused offsets"
    );
    assert_eq!(consumer.stopped(), Some(Stopped::OffsetsReused { offset }));
}

pub(super) fn assert_recovery_is_reported(config: ConsensusConfig) {
    run_with(3, config, async |cluster| {
        let [a, _b, c] = cluster.open(MEMBERS, &durable()).await;
        append(&c, 0..5).await;
        let mut behind = c.consumer().start(Start::Offset(0)).build()?;
        receive(&mut behind, 0..5).await;
        cluster.control().partition("c", ["a", "b"]);
        soon(c.when().offline()).await?;
        append(&a, 5..10).await;
        let mut ahead = cluster
            .consumer(in_memory())
            .start(Start::Offset(0))
            .build()?;
        receive(&mut ahead, 0..10).await;
        let stored = Start::After(ahead.position());

        cluster.control().crash(["a", "b"]);
        soon(c.when().quorum_lost()).await?;
        let recovered = c.when().generation_changed();
        c.recover()?;
        soon(recovered).await?;
        append(&c, 5..12).await;

        // The log has passed the stored offset again, so only the epoch reveals the loss.
        assert_stops_at(c.consumer().start(stored).build()?, 5).await;
        assert_stops_at(ahead, 5).await;
        receive(&mut behind, 5..12).await;
        Ok(())
    });
}

#[test]
fn a_recovery_stops_only_the_consumers_that_have_received_lost_messages() {
    assert_recovery_is_reported(ConsensusConfig::default());
}

#[test]
fn a_deletion_stops_the_consumers_of_members_and_of_other_nodes() {
    for config in [durable(), in_memory()] {
        run(3, async move |cluster| {
            let [a, b, _c] = cluster.open(MEMBERS, &config).await;
            append(&a, 0..3).await;
            let builders = [b.consumer(), cluster.consumer(config.clone())];
            let mut consumers = Vec::new();
            for builder in builders {
                let mut consumer = builder.start(Start::Oldest).build()?;
                receive(&mut consumer, 0..3).await;
                consumers.push(consumer);
            }
            a.delete().await?;
            for mut consumer in consumers {
                assert_eq!(soon(consumer.recv()).await, None);
                assert_eq!(consumer.stopped(), Some(Stopped::Deleted));
            }
            Ok(())
        });
    }
}

#[test]
fn a_restore_stops_only_the_consumers_that_have_received_lost_messages() {
    run(1, async |cluster| {
        let node = cluster.node("a");
        let [log] = cluster.open(["a"], &durable()).await;
        let mut consumer = cluster
            .consumer(in_memory())
            .start(Start::Offset(0))
            .build()?;
        append(&log, 0..5).await;
        receive(&mut consumer, 0..3).await;
        let behind = Start::After(consumer.position());
        let mut backup = Vec::new();
        node.admin().backup(log.group_id(), &mut backup).await?;

        append(&log, 5..10).await;
        receive(&mut consumer, 3..10).await;
        let ahead = Start::After(consumer.position());

        log.delete().await?;
        until(|| log.status().stopped.is_some()).await;
        let [log] = cluster.open(["a"], &durable()).await;
        node.admin()
            .restore(log.group_id(), Backup::open(&backup[..]).await?)
            .await?;
        append(&log, 5..12).await;
        assert_stops_at(log.consumer().start(ahead).build()?, 5).await;
        let mut behind = log.consumer().start(behind).build()?;
        receive(&mut behind, 3..12).await;
        assert_eq!(missed(&behind), 0);
        Ok(())
    });
}

#[test]
fn members_of_a_discarded_generation_copy_the_messages_of_the_kept_one() {
    run(3, async |cluster| {
        let [a, b, c] = cluster.open(MEMBERS, &durable()).await;
        append(&c, 0..5).await;
        cluster.control().partition("c", ["a", "b"]);
        soon(c.when().quorum_lost()).await?;
        for _ in 5..8 {
            a.append(99).await?;
        }
        let mut ahead = a.consumer().start(Start::Offset(7)).build()?;
        assert_eq!(soon(ahead.recv()).await, Some(99));
        let recovered = c.when().generation_changed();
        c.recover()?;
        soon(recovered).await?;
        append(&c, 5..12).await;

        cluster.control().repair_all();
        until(|| c.status().conflict.is_some() && a.status().is_sealed()).await;
        let kept = c.status().generation;
        c.resolve(kept.unwrap())?;
        let has_switched = |it: GroupStatus| it.generation == kept && it.voters.len() == 3;
        until(|| has_switched(a.status()) && has_switched(b.status())).await;
        assert_stops_at(ahead, 5).await;
        append(&a, 12..14).await;

        // The copies must be complete and durable without the member that had the messages.
        cluster.control().crash("c");
        cluster.reboot(&["a", "b"]).await;
        for log in cluster.open(["a", "b"], &durable()).await {
            for offset in 0..14 {
                assert_eq!(log.read(offset).await?, offset);
            }
        }
        Ok(())
    });
}
