//! The schedule `kill-producer`: the producer of a stream with a durable history is killed while
//! it is sending. Consumers must receive every synced message, in order and exactly once.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use smalti::Network;
use smalti::streams::{History, Start, TrySendError};

use crate::checker::{CheckReport, longest_pause};
use crate::cluster::{ProcessCluster, STEP_TIMEOUT};
use crate::history::{Event, VALUES_MAX, node_of};
use crate::node::{Workload, emit};
use crate::{Failure, Result};

/// The node that consumes during the whole run.
const FOLLOWER: u32 = 1;
const PRODUCER: u32 = 2;
/// The node that starts after the last kill and replays the whole history.
const LATE_CONSUMER: u32 = 3;

/// The maximum number of messages that one producer process sends. The limit ensures that the
/// stream's history can retain the messages from all restarts of the producer.
const MESSAGES_MAX: u64 = 10_000;

/// The number of messages per sync. Nodes report only the last value before each sync. The other
/// values need no report, because consumers check that there are no gaps.
const SYNC_INTERVAL: u64 = 100;

#[derive(Serialize, Deserialize)]
struct Message {
    value: u64,
    padding: String,
}

/// Kills and restarts the producer `rounds` times.
pub(crate) fn run(cluster: &mut ProcessCluster<'_>, rounds: u32) -> Result<CheckReport, Failure> {
    cluster.start_workload(FOLLOWER, Workload::Consumer)?;
    for round in 0..rounds as usize {
        cluster.start_workload(PRODUCER, Workload::Producer)?;
        // Each round kills the producer at a different position in the history file.
        cluster.require_acknowledgements(1 + round * 7 % 23)?;
        cluster.kill(&[PRODUCER]);
    }
    cluster.start_workload(PRODUCER, Workload::Producer)?;
    cluster.require_acknowledgements(1)?;

    let mut missing = BTreeSet::new();
    for entry in &cluster.history {
        if let Event::Acknowledged(value) = entry.event {
            missing.extend([(FOLLOWER, value), (LATE_CONSUMER, value)]);
        }
    }
    let syncs = missing.len() / 2;
    cluster.start_workload(LATE_CONSUMER, Workload::Consumer)?;
    let goal = "both consumers have received all synced messages";
    cluster.require(STEP_TIMEOUT, goal, |cluster| {
        for entry in &cluster.history {
            if let Event::Received(value) = entry.event {
                missing.remove(&(node_of(entry.client), value));
            }
        }
        missing.is_empty()
    })?;
    Ok(CheckReport::passed(syncs, longest_pause(&cluster.history)))
}

/// Sends consecutive values from `first`, and reports each sync as an acknowledgement.
pub(crate) async fn produce(network: &Network, first: u64) -> Result<()> {
    let producer = network.streams().producer::<Message>();
    let producer = producer.with_history(History::durable("nemesis")).build()?;
    for index in 0..MESSAGES_MAX {
        let value = first + index;
        let padding = "x".repeat(index as usize * 37 % 5_000);
        let mut message = Message { value, padding };
        while let Err(error) = producer.try_send(message) {
            let TrySendError::Full(returned) = error else {
                return Err(error.to_string().into());
            };
            message = returned;
            tokio::task::yield_now().await;
        }
        if value.is_multiple_of(SYNC_INTERVAL) {
            producer.synced().await?;
            emit(&Event::Acknowledged(value));
        }
    }
    std::future::pending().await
}

/// Consumes the history from its start, and fails on a gap, a duplicate or a reordered message.
pub(crate) async fn consume(network: &Network) -> Result<()> {
    let consumer = network.streams().consumer::<Message>();
    let mut consumer = consumer.start(Start::Oldest).build()?;
    let mut previous = 0;
    while let Some(Message { value, .. }) = consumer.recv().await {
        if !may_follow(previous, value) {
            return Err(format!("received value {value} after {previous}").into());
        }
        if value.is_multiple_of(SYNC_INTERVAL) {
            emit(&Event::Received(value));
        }
        previous = value;
    }
    Err("the stream ended".into())
}

/// Returns whether `value` may follow `previous`. It must be either the next value from the same
/// producer process, or the first value from a later one.
fn may_follow(previous: u64, value: u64) -> bool {
    value == previous + 1 || (value > previous && value.is_multiple_of(VALUES_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_duplicates_and_messages_of_earlier_processes_are_rejected() {
        let (first, second) = (VALUES_MAX, 2 * VALUES_MAX);
        assert!(may_follow(first, first + 1) && may_follow(first + 7, second));
        for value in [first, second, second + 2, 3 * VALUES_MAX + 1] {
            assert!(!may_follow(second, value), "{value}");
        }
    }
}
