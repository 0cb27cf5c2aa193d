//! What clients have done and seen, as they said it themselves.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use smalti_sim_tests::versions::told::Said;

/// Each process of a node is one client. The clients of node `n` are numbered from `n` times this.
pub(crate) const PROCESSES_MAX: u32 = 1_000;

/// The values of client `c` are numbered from `c` times this.
pub(crate) const VALUES_MAX: u64 = 1_000_000_000;

/// Returns the node that a client runs on.
pub(crate) const fn node_of(client: u32) -> u32 {
    client / PROCESSES_MAX
}

/// Returns the client that writes a value.
pub(crate) const fn client_of(value: u64) -> u32 {
    (value / VALUES_MAX) as u32
}

/// Values from one to another, both included, ascending and apart from each other.
pub(crate) type Ranges = Vec<(u64, u64)>;

/// Something that happened to a client. Those up to `Failed` a client says itself, a line of JSON each.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Event {
    /// It is about to write this value, which nobody else writes.
    Write(u64),
    /// The write of this value has returned.
    Acknowledged(u64),
    /// The write of this value has returned, and says that the value was there before.
    Repeated(u64),
    /// The write of this value has failed, and it is certain that it was not made and never will be.
    Refused(u64, String),
    /// The write of this value has failed, and may have been made.
    Unknown(u64, String),
    /// The strong read with this number has shown these values.
    Read(u32, Ranges),
    /// The strong read with this number has failed.
    Unread(u32, String),
    /// It begins no more writes, and all that it has begun have an outcome.
    Settled,
    /// The node may be stopped now, as its group says.
    MayStop,
    /// A consumer received this value, and all earlier values of the same client.
    Received(u64),
    /// A report of the application that the schedule `versions` runs.
    Application(Said),
    /// It cannot go on.
    Failed(String),
    /// It is about to be told to begin the strong read with this number.
    BeginsRead(u32),
    /// Its process was started.
    Started,
    /// Its process has ended, for whatever reason.
    Ended,
    /// A fault strikes, or ends: for people who read the history.
    Fault(String),
    /// All faults have ended.
    Healed,
    /// All clients are about to be told to begin no more writes.
    Stop,
}

/// An event in a history, which has them in an order in which the tool knows of them. What a client has said before the tool
/// told another one to read has happened before that read: so no clock needs to be trusted.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Entry {
    /// Since the start of the run.
    pub(crate) at: Duration,
    /// Which client: a number of its own for each process.
    pub(crate) client: u32,
    pub(crate) event: Event,
}

/// The ranges of ascending values.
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

/// Whether a value is in one of the ranges.
pub(crate) fn contains(ranges: &Ranges, value: u64) -> bool {
    let above = ranges.partition_point(|(first, _)| *first <= value);
    above > 0 && value <= ranges[above - 1].1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_have_what_was_put_into_them_alone() {
        let values = [1, 2, 3, 7, 9, 10];
        let ranges = ranges(values);
        assert_eq!(ranges, [(1, 3), (7, 7), (9, 10)]);
        for value in 0..12 {
            assert_eq!(contains(&ranges, value), values.contains(&value), "{value}");
        }
    }
}
