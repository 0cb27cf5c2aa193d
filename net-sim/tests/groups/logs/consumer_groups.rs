//! Workers that share and acknowledge the messages of a log.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use smalti_core::groups::ConsensusConfig;
use smalti_core::logs::{GroupConsumer, Log, LogDelivery, LogRefusal, Retention};
use smalti_sim::{sleep, timeout};

use super::cluster::{MEMBERS, run, run_with};
use super::{SECOND, append, in_memory, soon};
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

#[test]
fn concurrent_workers_receive_each_message_once() {
    run(3, async |cluster| {
        let logs = cluster.open(MEMBERS, &in_memory()).await;
        append(&logs[0], 0..30).await;
        let work = async |log: &Log<u64>| {
            let (mut worker, mut done) = (join(log).await, Vec::new());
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
        let (mut failing, mut other) = (join(&logs[leader]).await, join(survivor).await);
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
fn a_message_becomes_a_dead_letter_after_its_last_delivery() {
    run(1, async |cluster| {
        let [log] = cluster.open(["a"], &in_memory()).await;
        append(&log, 0..2).await;
        let mut worker = join(&log).await;
        let builder = log.consumer_group(WORKERS).with_max_deliveries(2);
        let mut handler = builder.dead_letters().await?;
        next(&mut worker, 0, 1).await.retry().await?;
        drop(next(&mut worker, 0, 2).await);
        next(&mut worker, 1, 1).await.ack().await?;
        assert_eq!(progress(&log).await, (2, 1, 0));
        assert!(is_idle_for(&mut worker, 2 * ACK_TIMEOUT).await);
        assert_eq!(progress(&log).await, (2, 0, 1));

        drop(next(&mut handler, 0, 3).await);
        next(&mut handler, 0, 4).await.ack().await?;
        assert_eq!(progress(&log).await, (2, 0, 0));
        Ok(())
    });
}

pub(super) fn assert_unacknowledged_messages_are_retained(config: ConsensusConfig) {
    run_with(1, config, async |cluster| {
        let retention = Retention::default().max_messages(3);
        let [log] = cluster.open_with(["a"], &in_memory(), retention).await;
        let mut worker = join(&log).await;
        append(&log, 0..20).await;
        assert_eq!(log.offsets().await?, 0..20);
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

pub(super) fn assert_stale_delivery_is_refused(config: ConsensusConfig) {
    run_with(1, config, async |cluster| {
        let [log] = cluster.open(["a"], &in_memory()).await;
        append(&log, 0..1).await;
        let mut worker = join(&log).await;
        let stale = next(&mut worker, 0, 1).await;
        drop(next(&mut worker, 0, 2).await);
        assert_eq!(stale.retry().await, Err(LogRefusal::DeliveryEnded.into()));
        assert_eq!(stale.extend().await, Err(LogRefusal::DeliveryEnded.into()));
        assert!(is_idle_for(&mut worker, ACK_TIMEOUT - SECOND).await);
        // The slow worker has processed the message, so its acknowledgement still counts.
        stale.ack().await?;
        assert_eq!(progress(&log).await, (1, 0, 0));
        Ok(())
    });
}

#[test]
fn a_slow_worker_cannot_end_a_later_delivery() {
    assert_stale_delivery_is_refused(ConsensusConfig::default());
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
        let (mut slow, mut other) = (join(&log).await, join(&log).await);
        append(&log, 0..1).await;
        while log.consumer_group_status(WORKERS).await?.pending == 0 {
            assert!(slow.recv().now_or_never().is_none());
            sleep(SECOND).await;
        }
        soon(other.recv()).await?.ack().await?;
        append(&log, 1..2).await;
        // A worker also makes progress if each of its calls is cancelled.
        let mut received = None;
        super::until(|| {
            received = slow.recv().now_or_never();
            received.is_some()
        })
        .await;
        assert_eq!(received.unwrap()?.offset, 1);
        Ok(())
    });
}
