//! Consumers that continue at another member.

use std::time::Duration;

use futures_util::future::join;
use smalti_core::SecretKey;
use smalti_core::discovery::{PeerAddr, PeerEntry, VerifiedEntry};
use smalti_core::groups::{ConsensusConfig, Storage, Unavailable};
use smalti_core::logs::Log;
use smalti_core::streams::{ConsumerEvent, Start};
use smalti_sim::faults::LinkFaults;
use smalti_sim::{sleep, timeout};

use super::cluster::{LOG, MEMBERS, OUTSIDER, run, run_with};
use super::sequencer::KEY;
use super::sequencer::SequencerCommand::Block;
use super::{
    SECOND, append, compacting, durable, in_memory, in_time, is_compacted, receive, soon, until,
};

#[test]
fn a_consumer_resumes_without_a_gap_or_duplicate_soon_after_its_source_is_killed() {
    for source_leads in [false, true] {
        run(3, async move |cluster| {
            let groups = cluster.join(MEMBERS, Storage::InMemory).await;
            groups[0].execute_many(vec![Block; 1_000]).await;
            let outputs = cluster.node(OUTSIDER).groups().with_key(KEY).outputs();
            let mut blocks = outputs.start(Start::Oldest).build()?;
            receive(&mut blocks, 0..1_000).await;

            let source = cluster.index_of(blocks.producers().pop());
            let writer = (source + 1) % 3;
            let target = cluster.node(MEMBERS[if source_leads { source } else { writer }]);
            let leader = &groups[cluster.index_of(groups[0].leader())];
            leader
                .transfer_leadership(Some(target.local().id()))
                .await?;

            let produce = async {
                for number in 0..60 {
                    if number == 30 {
                        cluster.control().crash(MEMBERS[source]);
                    }
                    groups[writer].execute(Block).await.unwrap();
                    sleep(SECOND / 10).await;
                }
            };
            let consume = async {
                let mut longest = Duration::ZERO;
                for height in 1_000..1_060 {
                    let before = cluster.now();
                    receive(&mut blocks, height..height + 1).await;
                    longest = longest.max(cluster.now() - before);
                }
                longest
            };
            let ((), pause) = join(produce, consume).await;
            println!("the longest pause is {pause:?} (the source was the leader: {source_leads})");
            assert!(pause < SECOND * 3 / 2, "{pause:?}");
            Ok(())
        });
    }
}

pub(super) fn assert_partitioned_source_is_replaced(config: ConsensusConfig) {
    run_with(3, config, async |cluster| {
        let logs = cluster.open(MEMBERS, &in_memory()).await;
        append(&logs[0], 0..5).await;
        let mut consumer = cluster
            .consumer(in_memory())
            .start(Start::Offset(0))
            .build()?;
        receive(&mut consumer, 0..5).await;
        let source = cluster.index_of(consumer.producers().pop());
        let others = [1, 2].map(|distance| (source + distance) % 3);
        let control = cluster.control();
        control.partition(MEMBERS[source], others.map(|other| MEMBERS[other]));
        sleep(SECOND / 10).await;
        append(&logs[others[0]], 5..10).await;
        in_time(
            "the partitioned source is replaced",
            receive(&mut consumer, 5..10),
        )
        .await;
        Ok(())
    });
}

#[test]
fn a_consumer_leaves_a_partitioned_source_that_it_can_still_reach() {
    assert_partitioned_source_is_replaced(ConsensusConfig::default());
}

pub(super) fn assert_hanging_source_is_replaced(config: ConsensusConfig) {
    run_with(3, compacting(config), async |cluster| {
        let logs = cluster.open(MEMBERS, &durable()).await;
        append(&logs[0], 0..40).await;
        until(|| is_compacted(&logs[2].status())).await;
        // After the restart, the oldest messages are only on disk.
        cluster.reboot(&["c"]).await;
        let [log] = cluster.open(["c"], &durable()).await;
        let unavailable = || {
            cluster
                .node("c")
                .metrics()
                .read()
                .groups
                .remove(0)
                .unavailable
        };
        until(|| unavailable().is_none()).await;

        cluster.control().hang_event_reads("c", true);
        sleep(SECOND).await;
        for limit in [6 * SECOND, SECOND] {
            let started = cluster.now();
            let mut consumer = log.consumer().start(Start::Offset(0)).build()?;
            in_time(
                "the hanging source is replaced",
                receive(&mut consumer, 0..40),
            )
            .await;
            assert!(cluster.now() - started < limit);
            assert!(matches!(unavailable(), Some(Unavailable::DiskStalled(_))));
        }
        cluster.control().hang_event_reads("c", false);
        until(|| unavailable().is_none()).await;
        Ok(())
    });
}

#[test]
fn a_consumer_leaves_a_member_whose_reads_hang() {
    assert_hanging_source_is_replaced(ConsensusConfig::default());
}

#[test]
fn a_consumer_stays_with_a_source_that_is_idle_or_sends_a_large_message_slowly() {
    run(3, async |cluster| {
        let open = async |node| {
            Log::<String>::builder(&node, LOG)
                .with_config(in_memory())
                .online_writer()
                .await
        };
        let [log, _b, _c] = cluster.on_each(MEMBERS, open).await;
        let log = log?;
        let outsider = cluster.node(OUTSIDER);
        log.append("x".repeat(1 << 20)).await?;
        sleep(10 * SECOND).await;
        // The message takes 21 s.
        let links = LinkFaults::constant(SECOND / 100).with_bandwidth(50_000);
        cluster.control().links(links);
        let consumer = Log::<String>::builder(&outsider, LOG).consumer();
        let mut consumer = consumer.start(Start::Offset(0)).build()?;
        let mut events = consumer.events();
        assert!(soon(consumer.recv()).await.is_some());
        while let Some(event) = timeout(60 * SECOND, events.recv()).await {
            let has_left = matches!(event, Some(Ok(ConsumerEvent::Unsubscribed { .. })) | None);
            assert!(!has_left, "{event:?}");
        }
        Ok(())
    });
}

#[test]
fn false_announcements_do_not_delay_a_consumer() {
    run(3, async |cluster| {
        let logs = cluster.open(MEMBERS, &in_memory()).await;
        append(&logs[0], 0..5).await;
        sleep(5 * SECOND).await;
        let outsider = cluster.node(OUTSIDER);
        let catalog = outsider.discovery().catalog();
        let announced = catalog
            .iter()
            .find_map(|entry| entry.groups().first_key_value());
        let (group, info) = announced.ok_or("no member is announced")?;
        for number in 0..100 {
            let key = SecretKey::from_bytes([number; 32]);
            let address = PeerAddr::new(key.peer_id(), ["192.168.0.250:9".parse()?]);
            let entry = PeerEntry::new(outsider.network_id(), address).with_group(*group, *info);
            let entry = VerifiedEntry::sign(entry, &key)?;
            outsider.discovery().feed(entry.signed().clone()).await?;
        }
        let started = cluster.now();
        let mut consumer = cluster
            .consumer(in_memory())
            .start(Start::Offset(0))
            .build()?;
        receive(&mut consumer, 0..5).await;
        assert!(cluster.now() - started < 3 * SECOND);

        // After every real member has failed once, the false ones are tried first.
        cluster.control().partition(OUTSIDER, MEMBERS);
        append(&logs[0], 5..10).await;
        sleep(3 * SECOND).await;
        cluster.control().repair_all();
        let started = cluster.now();
        receive(&mut consumer, 5..10).await;
        assert!(cluster.now() - started < 8 * SECOND);
        Ok(())
    });
}

pub(super) fn assert_sealed_members_serve_no_consumers(config: ConsensusConfig) {
    run_with(3, config, async |cluster| {
        let [a, _b, c] = cluster.open(MEMBERS, &durable()).await;
        cluster.control().partition("c", ["a", "b"]);
        soon(c.when().quorum_lost()).await?;
        a.append(99).await?;
        let recovered = c.when().generation_changed();
        c.recover()?;
        soon(recovered).await?;
        append(&c, 0..3).await;
        cluster.control().repair_all();
        until(|| a.status().is_sealed()).await;
        // A consumer prefers its own node.
        let mut consumer = a.consumer().start(Start::Oldest).build()?;
        let first = soon(consumer.recv()).await;
        assert_eq!(first, Some(0), "a sealed member serves no events");
        receive(&mut consumer, 1..3).await;
        Ok(())
    });
}

#[test]
fn a_member_of_a_sealed_generation_serves_no_consumers() {
    assert_sealed_members_serve_no_consumers(ConsensusConfig::default());
}
