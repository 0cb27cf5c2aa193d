//! Named producers, and invalid requests.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use smalti_core::groups::{CommandError, ConsensusConfig, Stopped};
use smalti_core::logs::Appended::{Duplicate, New};
use smalti_core::logs::{Log, LogError, LogRefusal};
use smalti_core::streams::Start;

use super::cluster::{LOG, MEMBERS, run, run_with};
use super::{append, compacting, durable, in_memory, receive, soon};

pub(super) fn assert_retries_are_deduplicated(config: ConsensusConfig) {
    run_with(1, compacting(config), async |cluster| {
        let [log] = cluster.open(["a"], &durable()).await;
        append(&log, 0..3).await;
        for (sequence, offset) in (0..20).zip(3..) {
            let appended = log.append_once("importer", sequence, offset).await?;
            assert_eq!(appended, New(offset));
        }
        cluster.reboot(&["a"]).await;
        let [log] = cluster.open(["a"], &durable()).await;
        assert_eq!(log.next_sequence("importer").await?, 20);
        for sequence in [0, 19] {
            let appended = log.append_once("importer", sequence, 0).await?;
            assert_eq!(
                appended,
                Duplicate(Some(sequence + 3)),
                "a retry is a duplicate"
            );
        }
        let skips = LogRefusal::OutOfSequence { expected: 20 };
        assert_eq!(log.append_once("importer", 21, 0).await, Err(skips.into()));
        assert_eq!(log.append_once("importer", 20, 23).await?, New(23));
        assert_eq!(log.append_once("another", 0, 24).await?, New(24));
        log.forget_producer("importer").await?;
        assert_eq!(log.append_once("importer", 0, 25).await?, New(25));
        receive(&mut log.consumer().start(Start::Offset(0)).build()?, 0..26).await;
        Ok(())
    });
}

#[test]
fn a_named_producer_can_retry_after_a_restart() {
    assert_retries_are_deduplicated(ConsensusConfig::default());
}

#[test]
fn an_offset_beyond_the_end_is_an_error() {
    run(1, async |cluster| {
        let [log] = cluster.open(["a"], &in_memory()).await;
        append(&log, 0..3).await;
        let invalid = |offset| Some(LogError::InvalidOffset { offset, end: 3 });
        assert_eq!(log.read(3).await.err(), invalid(3));
        let workers = log.consumer_group("workers").start(Start::Offset(4));
        assert_eq!(workers.join().await.err(), invalid(4));

        let mut consumer = cluster
            .consumer(in_memory())
            .start(Start::Offset(4))
            .build()?;
        assert_eq!(soon(consumer.recv()).await, None);
        let stopped = Stopped::InvalidOffset { offset: 4, end: 3 };
        assert_eq!(consumer.stopped(), Some(stopped));
        Ok(())
    });
}

#[test]
fn an_oversized_message_is_rejected_and_uses_no_offset() {
    run(1, async |cluster| {
        let node = cluster.node("a");
        let log = Log::<String>::builder(&node, LOG)
            .with_config(in_memory())
            .online_writer()
            .await?;
        let error = log.append("x".repeat(8 << 20)).await.unwrap_err();
        let is_too_long = matches!(error, LogError::Command(CommandError::TooLong { .. }));
        assert!(is_too_long, "{error}");
        assert_eq!(log.append(String::new()).await?, 0);
        Ok(())
    });
}

#[test]
fn a_position_resumes_only_the_log_that_it_belongs_to() {
    run(1, async |cluster| {
        let [log] = cluster.open(["a"], &in_memory()).await;
        append(&log, 0..3).await;
        let mut consumer = log.consumer().build()?;
        soon(consumer.when().subscribed()).await?;
        append(&log, 3..9).await;
        receive(&mut consumer, 3..6).await;
        let start = Start::After(consumer.position());

        let node = cluster.node("a");
        let other = Log::<u64>::builder(&node, "another").consumer();
        let error = other.start(start.clone()).build().err();
        assert_eq!(error, Some(LogError::ForeignPosition));
        receive(&mut log.consumer().start(start).build()?, 6..9).await;
        Ok(())
    });
}

#[test]
fn invalid_settings_create_no_consumer_group() {
    run(1, async |cluster| {
        let [log] = cluster.open(["a"], &in_memory()).await;
        let workers = || log.consumer_group("workers");
        for (builder, setting) in [
            (workers().with_ack_timeout(Duration::ZERO), "ack_timeout"),
            (workers().with_max_deliveries(0), "max_deliveries"),
            (workers().with_max_pending(0), "max_pending"),
        ] {
            let error = builder.join().await.err();
            assert_eq!(error, Some(LogError::InvalidSetting(setting)));
        }
        let status = log.consumer_group_status("workers").await;
        assert_eq!(status, Err(LogRefusal::UnknownConsumerGroup.into()));
        let unnamed = log.consumer_group("").join().await;
        assert_eq!(unnamed.err(), Some(LogRefusal::InvalidName.into()));
        Ok(())
    });
}

#[test]
fn the_concurrent_appends_of_one_task_are_ordered() {
    run(3, async |cluster| {
        let [_a, _b, log] = cluster.open(MEMBERS, &in_memory()).await;
        let appends = (0..1_000).map(|number| log.append_once("importer", number, number));
        let expected: Vec<_> = (0..1_000).map(|offset| Ok(New(offset))).collect();
        assert_eq!(join_all(appends).await, expected);
        Ok(())
    });
}

#[test]
fn the_default_consumer_of_a_member_receives_the_next_append() {
    run(3, async |cluster| {
        for (offset, log) in (0..).zip(&cluster.open(MEMBERS, &in_memory()).await) {
            log.offsets().await?;
            let mut consumer = log.consumer().build()?;
            append(log, offset..offset + 1).await;
            receive(&mut consumer, offset..offset + 1).await;
        }
        Ok(())
    });
}

#[test]
fn a_subscribed_consumer_has_a_position_before_its_first_message() {
    run(1, async |cluster| {
        let [log] = cluster.open(["a"], &in_memory()).await;
        append(&log, 0..10).await;
        let consumer = cluster.consumer(in_memory()).build()?;
        soon(consumer.when().subscribed()).await?;
        let start = Start::After(consumer.position());
        append(&log, 10..15).await;
        let mut resumed = cluster.consumer(in_memory()).start(start).build()?;
        receive(&mut resumed, 10..15).await;
        Ok(())
    });
}

#[test]
fn concurrent_appends_stay_in_order_under_backpressure() {
    run(1, async |cluster| {
        let log = Log::<String>::builder(&cluster.node("a"), LOG)
            .with_config(in_memory())
            .online_writer()
            .await?;
        // The first nine messages exhaust the budget of 64 MiB.
        let len = |number| if number < 10 { 7 << 20 } else { 1 };
        let appends = (0..15).map(|number| Box::pin(log.append("x".repeat(len(number)))));
        let mut appends: Vec<_> = appends.collect();
        assert!(appends.iter_mut().all(|it| it.now_or_never().is_none()));
        // A cancelled append is skipped, and the others do not depend on being polled again.
        drop(appends.remove(12));
        while let Some(append) = appends.pop() {
            assert_eq!(soon(append).await, Ok(appends.len() as u64));
        }
        Ok(())
    });
}
