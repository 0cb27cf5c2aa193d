//! The schedule `orders`: a consumer group with default settings processes the orders of 1,000
//! customers, during a rolling update, a kill and an outage of its database.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use futures_util::future::{try_join_all, try_join3};
use serde::{Deserialize, Serialize};
use smalti::Network;
use smalti::collections::CollectionConfig;
use smalti::groups::Storage;
use smalti::logs::Log;

use crate::checker::CheckReport;
use crate::cluster::ProcessCluster;
use crate::history::{Entry, Event};
use crate::node::{AWAIT_READY, Requests, STOP, Workload, emit, report_when_ready};
use crate::{Failure, Result};

const KEYS: u64 = 1_000;
const WORKERS_PER_NODE: usize = 16;
const CONSUMER_GROUP: &str = "billing";
const APPEND_INTERVAL: Duration = Duration::from_millis(10);
const JOB_TIME: Duration = Duration::from_millis(5);
const OUTAGE: Duration = Duration::from_secs(30);
/// The time within which a backlog must be processed. It includes the longest backoff.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(90);
/// The request that starts or ends the outage.
const TOGGLE_OUTAGE: &str = "toggle outage";

/// A write of a worker to the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ProcessedOrder {
    /// The wall-clock time, which all processes share. Their reports can overtake each other.
    at: Duration,
    offset: u64,
    value: u64,
}

pub(crate) fn run(cluster: &mut ProcessCluster<'_>) -> Result<CheckReport, Failure> {
    let all: Vec<u32> = (1..=cluster.size).collect();
    for number in &all {
        cluster.start_workload(*number, Workload::Orders)?;
    }
    cluster.require_acknowledgements(2 * KEYS as usize)?;
    let start = cluster.history.len();
    for number in &all {
        cluster.wait_until_others_are_ready(*number)?;
        cluster.shut_down(*number, true)?;
        cluster.start(*number)?;
        cluster.all_write()?;
    }
    drain(cluster)?;
    let (pause, delay) = longest_waits(&cluster.history[start..]);
    cluster.fault(format!(
        "the update paused all workers for {pause:.2?}, and one order for {delay:.2?}"
    ));

    cluster.wait_until_others_are_ready(2)?;
    cluster.kill(&[2]);
    cluster.wait(Duration::from_secs(3))?;
    cluster.start(2)?;
    cluster.all_write()?;

    cluster.fault(format!("the database fails for {OUTAGE:?}"));
    cluster.request_all(TOGGLE_OUTAGE)?;
    cluster.wait(OUTAGE)?;
    cluster.request_all(TOGGLE_OUTAGE)?;
    cluster.fault("the database is back".to_owned());
    drain(cluster)?;
    cluster.request_all(STOP)?;
    drain(cluster)?;

    let orders = processed(&cluster.history);
    let count = BTreeSet::from_iter(orders.iter().map(|it| it.value)).len();
    cluster.fault(format!(
        "{} of {count} orders were processed twice",
        orders.len() - count
    ));
    match find_reordering(&orders) {
        Some(reason) => Err(cluster.violation(reason)),
        None => Ok(CheckReport::passed(count, pause)),
    }
}

/// Waits until every order that has been acknowledged so far is processed.
pub(crate) fn drain(cluster: &mut ProcessCluster<'_>) -> Result<(), Failure> {
    let acknowledged = cluster
        .history
        .iter()
        .filter_map(|entry| match entry.event {
            Event::Acknowledged(value) => Some(value),
            _ => None,
        });
    let mut missing = BTreeSet::from_iter(acknowledged);
    let mut seen = 0;
    cluster.require(DRAIN_TIMEOUT, "all orders are processed", |cluster| {
        for order in processed(&cluster.history[seen..]) {
            missing.remove(&order.value);
        }
        seen = cluster.history.len();
        missing.is_empty()
    })
}

/// Returns the writes to the database in chronological order.
fn processed(history: &[Entry]) -> Vec<ProcessedOrder> {
    let orders = history.iter().filter_map(|entry| match entry.event {
        Event::Processed(order) => Some(order),
        _ => None,
    });
    let mut orders = Vec::from_iter(orders);
    orders.sort();
    orders
}

/// Returns the longest time without a processed order, and the longest time from the
/// acknowledgement of an append until its order was processed.
fn longest_waits(history: &[Entry]) -> (Duration, Duration) {
    let mut appended = BTreeMap::new();
    let mut delay = Duration::ZERO;
    for entry in history {
        match entry.event {
            Event::Acknowledged(value) => drop(appended.insert(value, entry.at)),
            Event::Processed(order) => {
                delay = delay.max(
                    appended
                        .remove(&order.value)
                        .map_or(Duration::ZERO, |at| entry.at - at),
                );
            }
            _ => {}
        }
    }
    let pause = processed(history)
        .windows(2)
        .map(|pair| pair[1].at - pair[0].at)
        .max();
    (pause.unwrap_or_default(), delay)
}

/// Describes the first order that was processed after a later order of the same key.
fn find_reordering(orders: &[ProcessedOrder]) -> Option<String> {
    let mut latest = BTreeMap::new();
    orders.iter().find_map(|order| {
        let previous = latest.insert(order.value % KEYS, order.offset)?;
        (previous > order.offset)
            .then(|| format!("{order:?} was processed after offset {previous} of its key"))
    })
}

/// Appends consecutive values from `first`, and runs the workers.
pub(crate) async fn client(network: &Network, first: u64, mut requests: Requests) -> Result<()> {
    let config = CollectionConfig::default().with_storage(Storage::Durable);
    let log = Log::<u64>::builder(network, "orders")
        .with_config(config)
        .online_writer()
        .await?;
    let is_stopped = Cell::new(false);
    let has_outage = Cell::new(false);
    let produce = async {
        for value in (first..).take_while(|_| !is_stopped.get()) {
            emit(&Event::Write(value));
            emit(&match log
                .with_key((value % KEYS).to_le_bytes())
                .append(value)
                .await
            {
                Ok(_) => Event::Acknowledged(value),
                Err(error) => Event::Unknown(value, error.to_string()),
            });
            tokio::time::sleep(APPEND_INTERVAL).await;
        }
        Ok(())
    };
    let answer = async {
        while let Some(request) = requests.recv().await {
            match &*request {
                TOGGLE_OUTAGE => has_outage.set(!has_outage.get()),
                STOP => is_stopped.set(true),
                AWAIT_READY => report_when_ready(network),
                _ => return Err(format!("unknown request '{request}'").into()),
            }
        }
        Ok(())
    };
    let workers = try_join_all((0..WORKERS_PER_NODE).map(|_| work(&log, &has_outage)));
    let mut dead_letters = log.consumer_group(CONSUMER_GROUP).dead_letters().await?;
    smalti::select! {
        result = try_join3(produce, answer, workers) => result.map(drop),
        letter = dead_letters.recv() => Err(format!("{:?} is a dead letter", letter?).into()),
    }
}

async fn work(log: &Log<u64>, has_outage: &Cell<bool>) -> Result<()> {
    let mut worker = log.consumer_group(CONSUMER_GROUP).join().await?;
    loop {
        let delivery = worker.recv().await?;
        tokio::time::sleep(JOB_TIME).await;
        if has_outage.get() {
            delivery.retry().await?;
        } else {
            report_processed(delivery.offset, delivery.message)?;
            delivery.ack().await?;
        }
    }
}

pub(crate) fn report_processed(offset: u64, value: u64) -> Result<()> {
    let at = SystemTime::UNIX_EPOCH.elapsed()?;
    emit(&Event::Processed(ProcessedOrder { at, offset, value }));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_older_order_of_the_same_key_is_a_reordering() {
        let order = |offset, value| ProcessedOrder {
            at: Duration::ZERO,
            offset,
            value,
        };
        assert_eq!(
            find_reordering(&[order(5, 1), order(5, 1), order(4, 2)]),
            None
        );
        assert!(find_reordering(&[order(5, 1), order(4, KEYS + 1)]).is_some());
    }
}
