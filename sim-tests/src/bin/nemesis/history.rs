//! The history of the operations and observations that clients report.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use smalti_sim_tests::versions::reports::NodeReport;

/// The maximum number of processes per node. Each process is one client, and the client numbers of
/// node `n` start at `n * PROCESSES_MAX`.
pub(crate) const PROCESSES_MAX: u32 = 1_000;

/// The maximum number of values per client. The values of client `c` start at `c * VALUES_MAX`.
pub(crate) const VALUES_MAX: u64 = 1_000_000_000;

/// Returns the node that a client runs on.
pub(crate) const fn node_of(client: u32) -> u32 {
    client / PROCESSES_MAX
}

/// Returns the client that writes a value.
pub(crate) const fn client_of(value: u64) -> u32 {
    (value / VALUES_MAX) as u32
}

/// Ascending, non-adjacent, inclusive ranges of values.
pub(crate) type Ranges = Vec<(u64, u64)>;

/// An event of a client. Clients report the variants up to `Failed` themselves, as one line of JSON
/// each.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Event {
    /// The client is about to write this unique value.
    Write(u64),
    /// The write of this value succeeded.
    Acknowledged(u64),
    /// The write of this value succeeded, but the value was already present.
    Repeated(u64),
    /// The write of this value failed, and definitely has no effect.
    Refused(u64, String),
    /// The write of this value failed, but may have taken effect.
    Unknown(u64, String),
    /// The strong read with this number returned these values.
    Read(u32, Ranges),
    /// The strong read with this number failed.
    Unread(u32, String),
    /// The client has stopped writing, and all of its writes have an outcome.
    Settled,
    /// The node has passed the readiness check.
    Ready,
    /// The node's own files hold all data that its groups retain.
    Intact,
    /// A consumer received this value, and all earlier values of the same client.
    Received(u64),
    /// A report of the application that the schedule `versions` runs.
    Application(NodeReport),
    /// A worker has processed an order.
    Processed(crate::orders::ProcessedOrder),
    /// An operation of the schedule `soak` has succeeded after this time.
    Completed(crate::soak::client::Feature, Duration),
    /// An operation of the schedule `availability` has succeeded after this time.
    Served(Duration),
    /// The client has failed with this error.
    Failed(String),
    /// The client is about to be instructed to start the strong read with this number.
    BeginsRead(u32),
    /// The client's process was started.
    Started,
    /// The client's process has exited, for any reason.
    Ended,
    /// A fault was injected or repaired. This event is only informational.
    Fault(String),
    /// All faults have ended.
    Healed,
    /// All clients are about to be instructed to stop writing.
    Stop,
}

/// An event in a history.
///
/// Entries are in the order in which the parent process learned of them. If an event was reported
/// before the parent requested a read, the event certainly happened before that read. The checker
/// therefore does not depend on clocks.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Entry {
    /// The time since the start of the run.
    pub(crate) at: Duration,
    /// The client, which has a unique number for each process.
    pub(crate) client: u32,
    pub(crate) event: Event,
}

/// Compresses ascending values into ranges.
pub(crate) fn ranges(values: impl IntoIterator<Item = u64>) -> Ranges {
    let mut ranges = Ranges::new();
    for value in values {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == value => *last = value,
            _ => ranges.push((value, value)),
        }
    }
    ranges
}

/// Returns whether one of the ranges contains `value`.
pub(crate) fn contains(ranges: &Ranges, value: u64) -> bool {
    let above = ranges.partition_point(|(first, _)| *first <= value);
    above > 0 && value <= ranges[above - 1].1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_contain_exactly_their_values() {
        let values = [1, 2, 3, 7, 9, 10];
        let ranges = ranges(values);
        assert_eq!(ranges, [(1, 3), (7, 7), (9, 10)]);
        for value in 0..12 {
            assert_eq!(contains(&ranges, value), values.contains(&value), "{value}");
        }
    }
}
