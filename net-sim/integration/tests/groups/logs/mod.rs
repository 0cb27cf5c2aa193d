//! Tests replicated logs, clients, and the outputs and timers of groups.
//!
//! Each test runs on a host without a node, and uses the handles of the other hosts directly. The
//! value of a message is its offset, unless the test needs another type.

mod appending;
mod clients;
mod cluster;
mod consumer_groups;
mod consumers;
mod dropped_handles;
mod erased_events;
mod forgetting;
mod keys_and_ids;
mod machines;
mod refused_opens;
mod sequencer;
mod timers;
mod types;

#[cfg(feature = "long")]
mod access;
#[cfg(feature = "long")]
mod backups;
#[cfg(feature = "long")]
mod event_digests;
#[cfg(feature = "long")]
mod event_order;
#[cfg(feature = "long")]
mod exits;
#[cfg(feature = "long")]
mod failover;
#[cfg(feature = "long")]
mod full_disks;
mod full_volumes;
#[cfg(feature = "long")]
mod mutants;
#[cfg(feature = "long")]
mod power_failures;
#[cfg(feature = "long")]
mod repair;
#[cfg(feature = "long")]
mod retention;
#[cfg(feature = "long")]
mod reused_offsets;
#[cfg(feature = "long")]
mod slow_paths;
#[cfg(feature = "long")]
mod storage;
mod ticket_checks;
#[cfg(feature = "long")]
mod worker_loop;

use std::ops::Range;
use std::panic::Location;
use std::time::Duration;

use smalti_core::Consumer;
use smalti_core::collections::CollectionConfig;
use smalti_core::groups::{ConsensusConfig, GroupStatus, Index, Storage};
use smalti_core::internal::InternalSettings;
use smalti_core::logs::Log;
use smalti_sim::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const YEAR_MICROS: i64 = 365 * 24 * 3_600 * 1_000_000;

fn in_memory() -> CollectionConfig {
    CollectionConfig::default().with_storage(Storage::InMemory)
}

fn durable() -> CollectionConfig {
    CollectionConfig::default().with_storage(Storage::Durable)
}

/// Adds frequent snapshot points, so that a few writes compact the Raft log.
fn compacting(config: ConsensusConfig) -> ConsensusConfig {
    config.with_snapshot_interval(8).with_log_window(2)
}

/// Returns whether a new member would need a snapshot.
fn is_compacted(status: &GroupStatus) -> bool {
    status.first_retained > Index(10)
}

/// Waits for `future`, and reports the caller's line if that takes more than a minute.
#[track_caller]
fn soon<F: Future>(future: F) -> impl Future<Output = F::Output> {
    let caller = Location::caller();
    async move {
        let output = timeout(60 * SECOND, future).await;
        output.unwrap_or_else(|| panic!("timeout at {caller}"))
    }
}

/// Waits for `future`, and fails with the message `rule` before a nested [`soon`] would time out.
async fn in_time(rule: &str, future: impl Future<Output = ()>) {
    assert!(
        timeout(50 * SECOND, future).await.is_some(),
        "timeout: {rule}"
    );
}

#[track_caller]
fn until(mut holds: impl FnMut() -> bool) -> impl Future<Output = ()> {
    soon(async move {
        while !holds() {
            sleep(SECOND / 100).await;
        }
    })
}

/// Appends each message in a separate Raft entry, and checks its offset.
async fn append(log: &Log<u64>, offsets: Range<u64>) {
    for offset in offsets {
        assert_eq!(log.append(offset).await, Ok(offset));
    }
}

/// Checks that the next messages of `consumer` are exactly those at `offsets`.
#[track_caller]
fn receive(consumer: &mut Consumer<u64>, offsets: Range<u64>) -> impl Future<Output = ()> {
    let caller = Location::caller();
    soon(async move {
        for offset in offsets {
            let received = consumer.recv_with_meta().await;
            let received = received.map(|(message, meta)| (message, meta.sequence));
            let stopped = consumer.stopped();
            assert_eq!(received, Some((offset, offset)), "{caller}: {stopped:?}");
        }
    })
}

/// Returns the number of missed messages that `consumer` reports.
fn missed<T>(consumer: &Consumer<T>) -> u64 {
    consumer.stats().iter().map(|it| it.lagged).sum()
}
