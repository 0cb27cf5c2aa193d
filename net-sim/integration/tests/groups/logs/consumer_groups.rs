//! Workers that share and acknowledge the messages of a log.

use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt};
use smalti_core::admin::Backup;
use smalti_core::collections::Map;
use smalti_core::groups::ConsensusConfig;
use smalti_core::leases::Leases;
use smalti_core::logs::{GroupConsumer, Log, LogDelivery, LogError, LogRefusal, Retention};
use smalti_core::streams::Start;
use smalti_sim::{sleep, timeout};

use super::cluster::{LOG, MEMBERS, run, run_with};
use super::{SECOND, append, compacting, durable, in_memory, is_compacted, soon, until};
use crate::cancel::at_every_poll;

const WORKERS: &str = "workers";
const ACK_TIMEOUT: Duration = Duration::from_secs(5);

async fn join(log: &Log<u64>) -> GroupConsumer<u64> {
    let builder = log.consumer_group(WORKERS).with_ack_timeout(ACK_TIMEOUT);
    builder.join().await.expect("the settings are valid")
}

/// Returns the next delivery, which must have this offset and attempt.
async fn next(worker: &mut GroupConsumer<u64>, offset: u64, attempt: u32) -> LogDelivery<u64> {
    let it = soon(worker.recv()).await.expect("the log is available");
    assert_eq!(
        (it.message, it.offset, it.attempt),
        (offset, offset, attempt)
    );
    it
}

async fn is_idle_for(worker: &mut GroupConsumer<u64>, duration: Duration) -> bool {
    timeout(duration, worker.recv()).await.is_none()
}

/// Returns the next offset, and the numbers of pending messages and dead letters.
async fn progress(log: &Log<u64>) -> (u64, u64, u64) {
    let status = log.consumer_group_status(WORKERS).await;
    let status = status.expect("the consumer group exists");
    (status.next, status.pending, status.dead_letters)
}

#[cfg(feature = "long")]
#[test]
fn concurrent_workers_receive_each_message_once() {
    run(3, async |cluster| {
        let logs = cluster.open(MEMBERS, &in_memory()).await;
        append(&logs[0], 0..30).await;
        let work = async |log: &Log<u64>| {
            let mut worker = join(log).await;
            let mut done = Vec::new();
            // The timeout is long enough to reveal a redelivery.
            while let Some(batch) = timeout(2 * ACK_TIMEOUT, worker.recv_many(4)).await {
                let batch = batch.unwrap();
                done.extend(batch.iter().map(|it| it.message));
                worker.ack_all(&batch).await.unwrap();
            }
            done
        };
        let shares = join_all(logs.iter().map(work)).await;
        assert!(shares.iter().all(|it| !it.is_empty()), "{shares:?}");
        let mut all = shares.concat();
        all.sort_unstable();
        assert_eq!(all, Vec::from_iter(0..30));
        assert_eq!(progress(&logs[0]).await, (30, 0, 0));
        Ok(())
    });
}

#[test]
fn the_message_of_a_crashed_worker_is_redelivered_after_the_timeout() {
    run(3, async |cluster| {
        let logs = cluster.open(MEMBERS, &in_memory()).await;
        append(&logs[0], 0..1).await;
        let leader = cluster.index_of(logs[0].status().leader);
        let survivor = &logs[(leader + 1) % 3];
        let mut failing = join(&logs[leader]).await;
        let mut other = join(survivor).await;
        let before = cluster.now();
        drop(next(&mut failing, 0, 1).await);
        cluster.control().crash(MEMBERS[leader]);

        let delivery = next(&mut other, 0, 2).await;
        let took = cluster.now() - before;
        assert!(
            took >= ACK_TIMEOUT && took < ACK_TIMEOUT + SECOND,
            "{took:?}"
        );
        delivery.ack().await?;
        assert_eq!(progress(survivor).await, (1, 0, 0));
        Ok(())
    });
}

#[test]
fn a_limit_on_deliveries_remains_until_it_is_unset() {
    run(3, async |cluster| {
        let logs = cluster.open(MEMBERS, &durable()).await;
        let leader = cluster.index_of(logs[0].status().leader);
        let log = &logs[(leader + 1) % 3];
        append(log, 0..2).await;
        let builder = log.consumer_group(WORKERS).with_max_deliveries(1);
        drop(builder.join().await?);
        let mut worker = join(log).await;
        next(&mut worker, 0, 1).await.retry().await?;
        assert_eq!(progress(log).await, (1, 0, 1));

        // The disconnected voter might return with an earlier version.
        let absent = MEMBERS[(leader + 2) % 3];
        cluster.node(absent).shutdown().await;
        sleep(SECOND).await;
        let refused = log.unset_max_deliveries(WORKERS).await;
        assert_eq!(refused, Err(LogError::RulesTooOld));
        assert_eq!(log.status().release, 3);

        cluster.reboot(&[absent]).await;
        let _returned = cluster.open([absent], &durable()).await;
        log.unset_max_deliveries(WORKERS).await?;
        assert_eq!(log.status().release, 4);
        next(&mut worker, 1, 1).await.retry().await?;
        next(&mut worker, 1, 2).await.ack().await?;
        assert_eq!(progress(log).await, (2, 0, 1));
        let unknown = log.unset_max_deliveries("unknown").await;
        assert_eq!(unknown, Err(LogRefusal::UnknownConsumerGroup.into()));
        Ok(())
    });
}

#[test]
fn a_message_becomes_a_dead_letter_after_its_last_delivery() {
    run(1, async |cluster| {
        let [log] = cluster.open(["a"], &in_memory()).await;
        append(&log, 0..2).await;
        let mut worker = join(&log).await;
        let builder = log.consumer_group(WORKERS).with_max_deliveries(2);
        let mut handler = builder.dead_letters().await?;
        next(&mut worker, 0, 1)
            .await
            .retry_after(Duration::ZERO)
            .await?;
        next(&mut worker, 1, 1).await.ack().await?;
        drop(next(&mut worker, 0, 2).await);
        assert_eq!(progress(&log).await, (2, 1, 0));
        assert!(is_idle_for(&mut worker, 2 * ACK_TIMEOUT).await);
        assert_eq!(progress(&log).await, (2, 0, 1));

        drop(next(&mut handler, 0, 3).await);
        next(&mut handler, 0, 4).await.ack().await?;
        assert_eq!(progress(&log).await, (2, 0, 0));
        Ok(())
    });
}

#[test]
fn a_dead_letter_that_was_declared_lost_retains_no_later_message() {
    run_with(1, compacting(ConsensusConfig::default()), async |cluster| {
        let retention = Retention::default().max_messages(3);
        let [log] = cluster.open_with(["a"], &durable(), retention).await;
        let builder = log.consumer_group(WORKERS).with_max_deliveries(1);
        let mut worker = builder.with_ack_timeout(ACK_TIMEOUT).join().await?;
        append(&log, 0..2).await;
        // The first dead letter has a copy, so no claim reaches the second one.
        drop(next(&mut worker, 0, 1).await);
        sleep(2 * ACK_TIMEOUT).await;
        let _unacknowledged = next(&mut worker, 1, 1).await;
        // The member would otherwise emit the messages again from its Raft log.
        while !is_compacted(&log.status()) {
            join(&log).await;
        }
        sleep(SECOND).await;
        cluster
            .reboot_with_damage("a", |disk, files| disk.remove(&files[0]))
            .await;
        let [log] = cluster.open_with(["a"], &durable(), retention).await;
        log.declare_events_lost(log.status().missing_events[0].clone())?;
        until(|| log.status().is_online).await;
        sleep(2 * ACK_TIMEOUT).await;
        assert_eq!(progress(&log).await, (2, 0, 2));

        let mut worker = join(&log).await;
        append(&log, 2..10).await;
        for offset in 2..10 {
            next(&mut worker, offset, 1).await.ack().await?;
        }
        sleep(SECOND).await;
        assert_eq!(log.offsets().await?, 7..10);

        // The handler of dead letters still learns of the loss.
        let mut handler = log.consumer_group(WORKERS).dead_letters().await?;
        next(&mut handler, 0, 2).await.ack().await?;
        let error = soon(handler.recv()).await.unwrap_err();
        assert_eq!(error, LogError::Missed { messages: 1 });
        Ok(())
    });
}

pub(super) fn assert_unacknowledged_messages_are_retained(config: ConsensusConfig) {
    run_with(1, config, async |cluster| {
        let retention = Retention::default().max_messages(3);
        let [log] = cluster.open_with(["a"], &in_memory(), retention).await;
        let mut worker = join(&log).await;
        append(&log, 0..20).await;
        assert_eq!(
            log.offsets().await?,
            0..20,
            "unacknowledged messages are retained"
        );
        let mut batch = soon(worker.recv_many(20)).await?;
        assert_eq!(batch.len(), 20);
        batch.retain(|it| it.offset != 7);
        worker.ack_all(&batch).await?;
        assert_eq!(log.offsets().await?, 7..20);
        drop(next(&mut worker, 7, 2).await);

        log.delete_consumer_group(WORKERS).await?;
        assert_eq!(log.offsets().await?, 17..20);
        let deleted = LogRefusal::UnknownConsumerGroup;
        assert_eq!(soon(worker.recv()).await.err(), Some(deleted.into()));
        Ok(())
    });
}

#[test]
fn retention_does_not_remove_unacknowledged_messages() {
    assert_unacknowledged_messages_are_retained(ConsensusConfig::default());
}

#[test]
fn extending_a_delivery_restarts_its_timeout() {
    run(1, async |cluster| {
        let [log] = cluster.open(["a"], &in_memory()).await;
        append(&log, 0..1).await;
        let mut worker = join(&log).await;
        let delivery = next(&mut worker, 0, 1).await;
        for _ in 0..3 {
            assert!(is_idle_for(&mut worker, ACK_TIMEOUT - SECOND).await);
            delivery.extend().await?;
        }
        drop(next(&mut worker, 0, 2).await);
        Ok(())
    });
}

pub(super) fn assert_stale_retry_has_no_effect(config: ConsensusConfig) {
    run_with(1, config, async |cluster| {
        let [log] = cluster.open(["a"], &in_memory()).await;
        append(&log, 0..1).await;
        let mut worker = join(&log).await;
        let slow = next(&mut worker, 0, 1).await;
        let stale = next(&mut worker, 0, 2).await;
        drop(next(&mut worker, 0, 3).await);
        stale.retry_after(Duration::ZERO).await?;
        stale.reject("late").await?;
        let is_idle = is_idle_for(&mut worker, ACK_TIMEOUT - SECOND).await;
        assert!(
            is_idle && progress(&log).await == (1, 1, 0),
            "a stale retry has no effect"
        );
        assert_eq!(stale.extend().await, Err(LogRefusal::DeliveryEnded.into()));
        // The slow worker has processed the message, so its acknowledgement still counts.
        slow.ack().await?;
        assert_eq!(progress(&log).await, (1, 0, 0));
        Ok(())
    });
}

#[test]
fn a_slow_worker_cannot_end_a_later_delivery() {
    assert_stale_retry_has_no_effect(ConsensusConfig::default());
}

#[test]
fn a_cancelled_recv_loses_no_delivery() {
    run(1, async |cluster| {
        let [log] = cluster.open(["a"], &in_memory()).await;
        let mut worker = join(&log).await;
        at_every_poll(async |point| {
            let offset = log.append(0).await?;
            let delivery = match point.run(worker.recv()).await {
                Some(delivery) => delivery?,
                None => worker.recv().await?,
            };
            assert_eq!((delivery.offset, delivery.attempt), (offset, 1));
            Ok(delivery.ack().await?)
        })
        .await
    });
}

#[cfg(feature = "long")]
#[test]
fn only_one_idle_worker_of_a_node_claims_a_new_message() {
    const MESSAGES: u64 = 20;
    run(3, async |cluster| {
        let [log, _b, _c] = cluster.open(MEMBERS, &in_memory()).await;
        let mut workers = join_all((0..MESSAGES).map(|_| join(&log))).await;
        let before = log.status().commands;
        let work = join_all(workers.iter_mut().map(async |worker| {
            worker.recv().await.unwrap().ack().await.unwrap();
        }));
        let produce = async {
            for offset in 0..MESSAGES {
                sleep(SECOND / 2).await;
                append(&log, offset..offset + 1).await;
            }
        };
        soon(futures_util::future::join(work, produce)).await;
        // Each message requires an append, a claim and an acknowledgement.
        let commands = log.status().commands - before;
        assert!(commands <= 4 * MESSAGES, "{commands} commands");
        Ok(())
    });
}

#[test]
fn the_delivery_of_a_cancelled_call_is_dropped_after_its_timeout() {
    run(3, async |cluster| {
        let [log, _b, _c] = cluster.open(MEMBERS, &in_memory()).await;
        let mut slow = join(&log).await;
        let mut other = join(&log).await;
        append(&log, 0..1).await;
        while log.consumer_group_status(WORKERS).await?.pending == 0 {
            assert!(slow.recv().now_or_never().is_none());
            sleep(SECOND).await;
        }
        soon(other.recv()).await?.ack().await?;
        append(&log, 1..2).await;
        // A worker also makes progress if each of its calls is cancelled.
        let mut received = None;
        until(|| {
            received = slow.recv().now_or_never();
            received.is_some()
        })
        .await;
        assert_eq!(received.unwrap()?.offset, 1);
        Ok(())
    });
}

#[cfg(feature = "long")]
#[test]
fn a_shutdown_returns_its_deliveries_and_a_crash_after_the_session() {
    for (is_graceful, limit) in [(true, 2 * SECOND), (false, 15 * SECOND)] {
        run(3, async move |cluster| {
            let [a, b, _c] = cluster.open(MEMBERS, &durable()).await;
            append(&a, 0..1).await;
            let mut stopping = a.consumer_group(WORKERS).join().await?;
            let delivery = next(&mut stopping, 0, 1).await;
            let mut other = b.consumer_group(WORKERS).join().await?;
            let before = cluster.now();
            if is_graceful {
                cluster.node("a").shutdown().await;
            } else {
                cluster.control().crash("a");
            }
            drop(next(&mut other, 0, 2).await);
            assert!(cluster.now() - before < limit);
            assert!(!is_graceful || delivery.is_expired());
            Ok(())
        });
    }
}

#[cfg(feature = "long")]
#[test]
fn a_partitioned_worker_learns_of_the_expiry_before_another_one_receives_its_message() {
    run(3, async |cluster| {
        let [a, b, _c] = cluster.open(MEMBERS, &durable()).await;
        append(&a, 0..1).await;
        let mut isolated = a.consumer_group(WORKERS).join().await?;
        let mut other = b.consumer_group(WORKERS).join().await?;
        let delivery = next(&mut isolated, 0, 1).await;
        assert!(timeout(12 * SECOND, delivery.expired()).await.is_none());
        cluster.control().partition(["a"], ["b", "c"]);
        smalti_core::select! {
            _ = other.recv() => panic!("two workers hold the message"),
            () = soon(delivery.expired()) => {},
        }
        drop(next(&mut other, 0, 2).await);
        Ok(())
    });
}

#[test]
fn a_retry_delays_only_its_key_even_if_the_group_starts_with_a_backlog() {
    run(3, async |cluster| {
        let [a, b, _c] = cluster.open(MEMBERS, &durable()).await;
        for (offset, key) in (0..).zip(["x", "x", "y", "y"]) {
            append(&a.with_key(key), offset..offset + 1).await;
        }
        let mut worker = join(&b).await;
        next(&mut worker, 0, 1).await.retry().await?;
        for (offset, attempt) in [(2, 1), (3, 1), (0, 2), (1, 1)] {
            next(&mut worker, offset, attempt).await.ack().await?;
        }
        assert_eq!(b.read(1).await?, 1);
        super::receive(
            &mut cluster
                .consumer(durable())
                .start(Start::Offset(0))
                .build()?,
            0..4,
        )
        .await;
        Ok(())
    });
}

#[cfg(feature = "long")]
#[test]
fn a_dead_letter_survives_retention_a_transfer_and_a_backup() {
    run_with(3, compacting(ConsensusConfig::default()), async |cluster| {
        let retention = Retention::default().max_messages(2);
        let [a] = cluster.open_with(["a"], &durable(), retention).await;
        let mut worker = a
            .consumer_group(WORKERS)
            .with_max_deliveries(1)
            .join()
            .await?;
        append(&a.with_key("x"), 0..20).await;
        next(&mut worker, 0, 1).await.retry().await?;
        for offset in 1..20 {
            next(&mut worker, offset, 1).await.ack().await?;
        }
        until(|| a.stats().offsets == (18..20)).await;

        let [b] = cluster.open(["b"], &durable()).await;
        assert_eq!(b.read(0).await?, 0);
        let mut backup = Vec::new();
        cluster
            .node("b")
            .admin()
            .backup(b.group_id(), &mut backup)
            .await?;
        b.delete().await?;
        sleep(5 * SECOND).await;

        let [c] = cluster.open(["c"], &durable()).await;
        let backup = Backup::open(&backup[..]).await?;
        cluster
            .node("c")
            .admin()
            .restore(c.group_id(), backup)
            .await?;
        assert_eq!(
            (c.retention(), c.list_dead_letters(WORKERS).await?.len()),
            (retention, 1)
        );
        assert_eq!(c.requeue_dead_letters(WORKERS, ..).await?, 1);
        next(&mut join(&c).await, 0, 1).await.ack().await?;
        assert_eq!(progress(&c).await, (20, 0, 0));
        Ok(())
    });
}

#[test]
fn a_log_without_a_quorum_can_be_opened_and_recovered() {
    run(3, async |cluster| {
        let [_a, _b, c] = cluster.open(MEMBERS, &durable()).await;
        append(&c, 0..3).await;
        sleep(SECOND).await;
        cluster.control().crash(["a", "b"]);
        cluster.reboot(&["c"]).await;
        let node = cluster.node("c");
        let builder = Log::<u64>::builder(&node, LOG).with_config(durable());
        let log = builder.writer().await?;
        soon(log.when().quorum_lost()).await?;
        log.recover()?;
        soon(log.when().online()).await?;
        append(&log, 3..4).await;
        Ok(())
    });
}

#[cfg(feature = "long")]
#[test]
fn a_delivery_that_expires_during_an_outage_returns_once_it_is_dropped() {
    run(3, async |cluster| {
        let [a, _b, _c] = cluster.open(MEMBERS, &durable()).await;
        append(&a, 0..1).await;
        let builder = a.consumer_group(WORKERS).with_ack_timeout(3_600 * SECOND);
        let mut worker = builder.join().await?;
        let delivery = next(&mut worker, 0, 1).await;
        cluster.control().partition("a", ["b", "c"]);
        soon(delivery.expired()).await;
        cluster.control().repair_all();
        sleep(15 * SECOND).await;
        assert!(delivery.is_expired());
        drop(delivery);
        drop(next(&mut worker, 0, 2).await);
        Ok(())
    });
}

#[test]
fn a_worker_is_a_stream_that_ends_when_its_consumer_group_is_deleted() {
    run(1, async |cluster| {
        let [log] = cluster.open(["a"], &in_memory()).await;
        let mut worker = join(&log).await;
        // `recv` replaces a pending item of the stream.
        assert!(timeout(SECOND, worker.next()).await.is_none());
        append(&log, 0..3).await;
        next(&mut worker, 0, 1).await.ack().await?;
        for offset in 1..3 {
            let delivery = soon(worker.next()).await.ok_or("the stream has ended")??;
            assert_eq!((delivery.message, delivery.attempt), (offset, 1));
            delivery.ack().await?;
        }
        log.delete_consumer_group(WORKERS).await?;
        let rest: Vec<_> = soon(worker.map(Result::err).collect()).await;
        assert_eq!(rest, [Some(LogRefusal::UnknownConsumerGroup.into())]);
        Ok(())
    });
}

#[test]
fn a_new_consumer_group_begins_at_its_start() {
    run(1, async |cluster| {
        let [log] = cluster.open(["a"], &in_memory()).await;
        append(&log, 0..5).await;
        for (name, start, first) in [
            ("oldest", Start::Oldest, 0),
            ("now", Start::Now, 5),
            ("last two", Start::Last(2), 3),
            ("last ten", Start::Last(10), 0),
            ("offset", Start::Offset(1), 1),
        ] {
            log.consumer_group(name).start(start).join().await?;
            assert_eq!(log.consumer_group_status(name).await?.next, first, "{name}");
        }
        let after = Start::After(log.consumer().build()?.position());
        let joined = log.consumer_group(WORKERS).start(after).join().await;
        assert!(joined.unwrap_err().to_string().contains("Start::Offset"));

        let stream = cluster.node("a").streams().consumer::<u64>();
        let built = stream.start(Start::Offset(0)).build();
        assert!(built.unwrap_err().to_string().contains("no offsets"));
        Ok(())
    });
}

#[cfg(feature = "long")]
#[test]
fn a_worker_waits_through_a_lost_quorum() {
    run(3, async |cluster| {
        let [a, _b, _c] = cluster.open(MEMBERS, &durable()).await;
        append(&a, 0..3).await;
        let mut worker = join(&a).await;
        let first = next(&mut worker, 0, 1).await;
        let second = next(&mut worker, 1, 1).await;
        cluster.control().partition("a", ["b", "c"]);
        let repair = async {
            sleep(100 * SECOND).await;
            cluster.control().repair_all();
            Ok(())
        };
        let joined = a.consumer_group("other").join();
        let all = futures_util::future::try_join5(
            first.ack(),
            second.retry(),
            worker.recv(),
            joined,
            repair,
        );
        drop(all.await?);
        Ok(())
    });
}

#[test]
fn a_rejected_message_is_listed_and_the_messages_of_a_key_are_discarded() {
    run(1, async |cluster| {
        let [log] = cluster.open(["a"], &in_memory()).await;
        let key = "k".repeat(256);
        append(&log.with_key(&key), 0..4).await;
        let refused = log.with_key(key.clone() + "k").append(4).await;
        assert_eq!(refused, Err(LogRefusal::KeyTooLong.into()));
        let mut worker = join(&log).await;
        let delivery = next(&mut worker, 0, 1).await;
        delivery.reject("no such customer").await?;
        worker.ack_all(std::slice::from_ref(&delivery)).await?;
        let [letter] = &log.list_dead_letters(WORKERS).await?[..] else {
            panic!("expected one dead letter");
        };
        assert_eq!(
            (letter.key.as_deref(), &*letter.reason),
            (Some(key.as_bytes()), "no such customer")
        );
        assert!(letter.time > delivery.timestamp);

        let blocking = log.blocking_key(WORKERS).await?;
        assert_eq!(blocking.as_deref(), Some(key.as_bytes()));
        assert_eq!(log.discard_waiting(WORKERS, &key).await?, 2);
        append(&log.with_key(&key), 4..5).await;
        next(&mut worker, 1, 1).await.ack().await?;
        next(&mut worker, 4, 1).await.ack().await?;
        assert_eq!(log.blocking_key(WORKERS).await?, None);

        assert_eq!(log.drop_dead_letters(WORKERS, 1..).await?, 0);
        assert_eq!(log.drop_dead_letters(WORKERS, ..1).await?, 1);
        assert_eq!(progress(&log).await, (5, 0, 0));
        Ok(())
    });
}

#[test]
fn extreme_durations_are_usable() {
    run(1, async |cluster| {
        let node = cluster.node("a");
        let max = Duration::MAX;
        let config = in_memory().with_command_timeout(Duration::ZERO);
        let retention = Retention::default()
            .max_age(max)
            .expire_producers_after(max);
        let [log] = cluster.open_with(["a"], &config, retention).await;
        append(&log, 0..2).await;
        for (offset, ack_timeout) in [(0, max), (1, Duration::from_nanos(1))] {
            let builder = log.consumer_group(WORKERS).with_ack_timeout(ack_timeout);
            let mut worker = builder.join().await?;
            let delivery = next(&mut worker, offset, 1).await;
            delivery.extend().await?;
            delivery.retry_after(max).await?;
        }
        let map = Map::<u8, u8>::builder(&node, "map")
            .with_config(config.clone().with_command_timeout(max));
        let map = map.online_writer().await?;
        map.insert_with_ttl(1, 1, max).await?;
        let leases = Leases::<u8>::builder(&node, "locks").with_config(config);
        let leases = leases.with_time_to_live(max).online_writer().await?;
        let lease = soon(leases.lock(1)).await?;

        assert!(is_idle_for(&mut join(&log).await, 30 * SECOND).await);
        assert_eq!((log.offsets().await?, map.strong().await?.len()), (0..2, 1));
        assert!(lease.release().await);
        Ok(())
    });
}

#[test]
fn the_only_worker_fills_its_batch_from_behind_a_busy_key() {
    run(1, async |cluster| {
        let [log] = cluster.open(["a"], &in_memory()).await;
        log.with_key("busy").append_many(0..5_000).await;
        append(&log.with_key("other"), 5_000..5_001).await;
        let mut worker = join(&log).await;
        for _ in 0..10 {
            let batch = soon(worker.recv_many(8)).await?;
            if batch.iter().any(|it| it.offset == 5_000) {
                return Ok(());
            }
            sleep(SECOND / 10).await;
            worker.ack_all(&batch).await?;
        }
        Err("the other key is starved".into())
    });
}

#[test]
fn a_moved_consumer_group_delivers_exactly_the_messages_from_its_new_offset() {
    run(1, async |cluster| {
        let retention = Retention::default().max_messages(10);
        let [log] = cluster.open_with(["a"], &in_memory(), retention).await;
        let mut worker = join(&log).await;
        log.append_many(0..30).await;
        // The first move skips a part of a backlog that exceeds the retention.
        for offset in [3, 27] {
            log.move_consumer_group(WORKERS, offset).await?;
            let batch = soon(worker.recv_many(50)).await?;
            assert!(batch.iter().map(|it| it.message).eq(offset..30));
            worker.ack_all(&batch).await?;
        }
        let refusal = LogRefusal::OffsetOutOfRange { first: 20, end: 30 };
        let moved = log.move_consumer_group(WORKERS, 3).await;
        assert_eq!(moved, Err(refusal.into()));
        Ok(())
    });
}

#[test]
pub(super) fn a_move_past_a_requeued_dead_letter_releases_the_retention() {
    run(1, async |cluster| {
        let [log] = cluster.open(["a"], &in_memory()).await;
        log.set_retention(Retention::default().max_messages(2))
            .await?;
        let mut worker = join(&log).await;
        log.with_key("key").append(0).await?;
        log.with_key("key").append(1).await?;
        next(&mut worker, 0, 1).await.reject("invalid").await?;
        // The dead letter has no copy yet, and waits for its key.
        log.requeue_dead_letters(WORKERS, ..).await?;
        log.move_consumer_group(WORKERS, 2).await?;
        for offset in 2..10 {
            log.append(offset).await?;
            next(&mut worker, offset, 1).await.ack().await?;
        }
        sleep(10 * SECOND).await;
        assert_eq!(log.offsets().await?, 8..10, "the move releases the log");
        Ok(())
    });
}

#[cfg(feature = "long")]
#[test]
pub(super) fn keys_resume_after_many_failures_while_a_producer_continues() {
    run(3, async |cluster| {
        let logs = cluster.open(MEMBERS, &in_memory()).await;
        let links = smalti_sim::faults::LinkFaults::constant(SECOND / 40);
        cluster.control().links(links);
        let mut worker = join(&logs[0]).await;
        let producer = logs[1].with_key("key");
        producer.append(0).await?;
        for attempt in 1..=11 {
            let delivery = next(&mut worker, 0, attempt).await;
            let delay = if attempt < 11 { Duration::ZERO } else { SECOND };
            delivery.retry_after(delay).await?;
        }
        // A further message arrives during each command that reads keys.
        let produce = futures_util::stream::iter(1..)
            .then(|message| sleep(SECOND / 100).map(move |()| message))
            .map(|message| producer.append(message));
        smalti_core::select! {
            () = produce.for_each_concurrent(None, |it| it.map(drop)) => unreachable!(),
            resumed = timeout(5 * SECOND, next(&mut worker, 0, 12)) => {
                assert!(resumed.is_some(), "the key resumes");
                Ok(())
            },
        }
    });
}
