//! The limits on the number, the size and the age of messages.

use smalti_core::groups::ConsensusConfig;
use smalti_core::logs::{Log, LogError, LogRefusal, Retention};
use smalti_core::streams::{ConsumerEvent, Start};
use smalti_sim::faults::LinkFaults;
use smalti_sim::sleep;

use super::cluster::{LOG, MEMBERS, run, run_with};
use super::{SECOND, YEAR_MICROS, append, compacting, durable, in_memory, missed, receive, soon};

#[test]
fn the_limit_on_messages_is_exact() {
    run(1, async |cluster| {
        let retention = Retention::default().max_messages(10);
        let [log] = cluster.open_with(["a"], &in_memory(), retention).await;
        append(&log, 0..25).await;
        assert_eq!(log.offsets().await?, 15..25);
        let offset = 14;
        let first = 15;
        let error = Some(LogError::NotRetained { offset, first });
        assert_eq!(log.read(offset).await.err(), error);
        let workers = log.consumer_group("workers").start(Start::Offset(offset));
        assert_eq!(workers.join().await.err(), error);

        let mut late = cluster
            .consumer(in_memory())
            .start(Start::Offset(3))
            .build()?;
        let mut events = late.events();
        receive(&mut late, 15..25).await;
        assert_eq!(missed(&late), 12);
        let peer = cluster.node("a").local().id();
        let messages = 12;
        let lagged = ConsumerEvent::Lagged { peer, messages };
        while soon(events.recv()).await.unwrap()? != lagged {}

        for (start, first) in [
            (Start::Oldest, 15),
            (Start::Last(3), 22),
            (Start::Last(99), 15),
        ] {
            let mut consumer = log.consumer().start(start).build()?;
            receive(&mut consumer, first..25).await;
            assert_eq!(missed(&consumer), 0);
        }
        Ok(())
    });
}

#[test]
fn the_limit_on_bytes_is_exceeded_by_at_most_one_file() {
    run(1, async |cluster| {
        let node = cluster.node("a");
        let builder = Log::<String>::builder(&node, LOG).with_config(durable());
        let retention = Retention::default().max_bytes(256 << 10);
        let log = builder.with_retention(retention).online_writer().await?;
        for _ in 0..100 {
            log.append("x".repeat(10_000)).await?;
        }
        sleep(SECOND).await;
        // The limit corresponds to 26 messages, and a file is full after 7 messages.
        let first = log.offsets().await?.start;
        assert!((26..=33).contains(&(100 - first)), "{first}");

        let mut consumer = log.consumer().start(Start::Offset(0)).build()?;
        let (_, meta) = soon(consumer.recv_with_meta()).await.unwrap();
        assert_eq!((meta.sequence, missed(&consumer)), (first, first));
        assert_eq!(cluster.reboot_and_count_files("a").await, 5);
        Ok(())
    });
}

#[test]
fn an_idle_log_expires_its_messages_on_time_despite_a_wrong_wall_clock() {
    run(3, async |cluster| {
        let retention = Retention::default().max_age(40 * SECOND);
        let logs = cluster.open_with(MEMBERS, &durable(), retention).await;
        append(&logs[0], 0..5).await;
        sleep(20 * SECOND).await;
        append(&logs[0], 5..10).await;
        // The retained offsets are checked 35, 50 and 65 s after the first append.
        for (jump, retained) in [(1, 0..10), (-2, 5..10), (1, 10..10)] {
            cluster.control().jump(MEMBERS, jump * YEAR_MICROS);
            sleep(15 * SECOND).await;
            for log in &logs {
                assert_eq!(log.offsets().await?, retained);
            }
        }
        assert_eq!(cluster.reboot_and_count_files("c").await, 0);

        let mut consumer = logs[0].consumer().start(Start::Offset(2)).build()?;
        append(&logs[0], 10..11).await;
        receive(&mut consumer, 10..11).await;
        assert_eq!(missed(&consumer), 8);
        Ok(())
    });
}

#[test]
fn only_an_explicit_call_lifts_a_limit_and_removed_messages_stay_removed() {
    run(2, async |cluster| {
        let retention = Retention::default().max_messages(10);
        let [log] = cluster.open_with(["a"], &durable(), retention).await;
        append(&log, 0..25).await;
        cluster.reboot(&["a"]).await;
        let [a] = cluster.open(["a"], &durable()).await;
        let [b] = cluster.open(["b"], &durable()).await;
        assert_eq!((a.retention(), b.retention()), (retention, retention));
        b.set_retention(Retention::default()).await?;
        append(&a, 25..30).await;
        assert_eq!((a.offsets().await?, b.offsets().await?), (15..30, 15..30));
        let mut worker = b.consumer_group("workers").join().await?;
        assert_eq!(soon(worker.recv()).await?.offset, 15);
        Ok(())
    });
}

#[test]
fn a_restart_does_not_extend_the_age_limit() {
    run_with(1, compacting(ConsensusConfig::default()), async |cluster| {
        let retention = Retention::default().max_age(80 * SECOND);
        let [log] = cluster.open_with(["a"], &durable(), retention).await;
        append(&log, 0..20).await;
        sleep(70 * SECOND).await;
        append(&log, 20..60).await;
        cluster.reboot(&["a"]).await;
        let [log] = cluster.open_with(["a"], &durable(), retention).await;
        assert_eq!(log.offsets().await?, 0..60);
        sleep(15 * SECOND).await;
        assert_eq!(log.offsets().await?, 20..60);
        Ok(())
    });
}

#[test]
fn a_new_leader_does_not_apply_its_own_limit() {
    run(3, async |cluster| {
        let [a] = cluster.open(["a"], &durable()).await;
        append(&a, 0..20).await;
        let outdated = Retention::default().max_messages(1);
        let [b, _c] = cluster.open_with(["b", "c"], &durable(), outdated).await;
        cluster.node("a").shutdown().await;
        append(&b, 20..21).await;
        sleep(5 * SECOND).await;
        assert_eq!(b.offsets().await?, 0..21);
        Ok(())
    });
}

/// Lifts the age limit just before the leader applies it, so that the command commits afterwards.
pub(super) fn assert_lifted_limit_removes_nothing(config: ConsensusConfig) {
    run_with(3, config, async |cluster| {
        let retention = Retention::default().max_age(10 * SECOND);
        let logs = cluster.open_with(MEMBERS, &durable(), retention).await;
        let leader = &logs[cluster.index_of(logs[0].status().leader)];
        let due = cluster.now() + 10 * SECOND;
        append(leader, 0..1).await;
        cluster.control().links(LinkFaults::constant(SECOND / 10));
        sleep(due + SECOND / 20 - cluster.now()).await;
        leader.set_retention(Retention::default()).await?;
        sleep(SECOND).await;
        assert_eq!(
            leader.offsets().await?,
            0..1,
            "a lifted limit removes nothing"
        );
        Ok(())
    });
}

#[test]
fn a_limit_that_has_been_lifted_removes_nothing() {
    assert_lifted_limit_removes_nothing(ConsensusConfig::default());
}

#[test]
fn an_expired_producer_cannot_continue_its_sequence() {
    run(1, async |cluster| {
        let retention = Retention::default()
            .max_age(10 * SECOND)
            .expire_producers_after(30 * SECOND);
        let [log] = cluster.open_with(["a"], &in_memory(), retention).await;
        log.append_once("importer", 0, 0).await?;
        sleep(20 * SECOND).await;
        assert_eq!(log.producers().await?, [("importer".to_owned(), 1)].into());
        sleep(60 * SECOND).await;
        append(&log, 1..2).await;
        let continued = log.append_once("importer", 1, 1).await;
        assert_eq!(continued, Err(LogRefusal::ProducerExpired.into()));
        assert_eq!(log.stats().producers, 0);
        Ok(())
    });
}
