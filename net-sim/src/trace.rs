//! The trace of a run, which hashes all events into one number.
//!
//! The time, node, kind and payload digest of each event are mixed into a rolling 64-bit hash. Two
//! runs of a seed have equal hashes in debug and release builds and in any process. The trace also
//! saves the hash as a checkpoint every [`CHECKPOINT_EVERY`] events. If two runs differ, their
//! checkpoints locate the range of events that contains the first difference. Another run with
//! [`Trace::record_lines`] can then show those events as text.
//!
//! # Examples
//! ```
//! use smalti_sim::Simulation;
//!
//! let simulation = Simulation::new(7).host("a", |_network| async { Ok(()) });
//! let (first, second) = (simulation.run().unwrap(), simulation.run().unwrap());
//! assert_eq!(first.trace.first_divergence(&second.trace), None);
//! ```
//!
//! # Guarantees
//!
//! - The same events in the same order always produce the same hash and the same checkpoints.
//! - Recording events as text does not change the hash.
//! - The hash detects accidental differences with high probability, but is not cryptographic.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::NodeIndex;
use crate::hasher::mix;
use crate::time::SimTime;

/// The number of events between two checkpoints of the rolling hash.
pub const CHECKPOINT_EVERY: u64 = 10_000;

/// The kind of a traced event.
///
/// The discriminants are hashed, so they must never be reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
#[non_exhaustive]
pub enum EventKind {
    /// A node started or restarted.
    Start = 1,
    /// A node received an input, such as a message, a reply or a request.
    Input = 2,
    /// A timer of a node fired. Its deadline may have been postponed since the timer was set.
    Timer = 3,
    /// A fault began or ended.
    Fault = 4,
    /// A packet was sent.
    PacketSent = 5,
    /// A packet reached its host.
    PacketReceived = 6,
    /// The network dropped a packet.
    PacketLost = 7,
    /// The application of a host returned.
    Finish = 8,
    /// A disk operation.
    Disk = 10,
    /// An application or a script wrote a note to the trace.
    Note = 11,
}

/// The trace of one run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Trace {
    hash: u64,
    events: u64,
    checkpoints: Vec<u64>,
    recorded: Range<u64>,
    lines: Vec<String>,
    /// The time and the node of each line.
    origins: Vec<(SimTime, NodeIndex)>,
}

impl Trace {
    /// Creates an empty trace that records no lines.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Records the events whose numbers are in `range` as text. The first event has the number
    /// zero.
    pub fn record_lines(&mut self, range: Range<u64>) {
        self.recorded = range;
    }

    /// Adds an event to the trace. `describe` is called only if the event is recorded as text.
    pub fn record(
        &mut self,
        time: SimTime,
        node: NodeIndex,
        kind: EventKind,
        digest: u64,
        describe: impl FnOnce() -> String,
    ) {
        let node_and_kind = (u64::from(node.0) << 8) | u64::from(kind as u8);
        self.hash = mix(mix(mix(self.hash, time.as_nanos()), node_and_kind), digest);
        if self.recorded.contains(&self.events) {
            let number = self.events;
            self.origins.push((time, node));
            self.lines.push(format!(
                "{number:>9} {time} n{} {kind:?} {digest:016x} {}",
                node.0,
                describe()
            ));
        }
        self.events += 1;
        if self.events.is_multiple_of(CHECKPOINT_EVERY) {
            self.checkpoints.push(self.hash);
        }
    }

    /// Returns the hash of all events so far.
    #[must_use]
    pub const fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns the number of events so far.
    #[must_use]
    pub const fn events(&self) -> u64 {
        self.events
    }

    /// Returns the hash after every [`CHECKPOINT_EVERY`] events.
    #[must_use]
    pub fn checkpoints(&self) -> &[u64] {
        &self.checkpoints
    }

    /// Returns the events that were recorded as text, one line per event.
    #[must_use]
    pub fn lines(&self) -> &[String] {
        &self.lines
    }

    /// Returns the time and the node of the recorded line with this index.
    pub(crate) fn origin(&self, index: usize) -> Option<(SimTime, NodeIndex)> {
        self.origins.get(index).copied()
    }

    /// Returns the range of event numbers that contains the first difference between this trace and
    /// `other`, or `None` if the traces are equal.
    #[must_use]
    pub fn first_divergence(&self, other: &Self) -> Option<Range<u64>> {
        let same = self
            .checkpoints
            .iter()
            .zip(&other.checkpoints)
            .take_while(|(ours, theirs)| ours == theirs)
            .count() as u64;
        let first = same * CHECKPOINT_EVERY;
        let last = self.events.max(other.events).min(first + CHECKPOINT_EVERY);
        (self.hash != other.hash || self.events != other.events).then_some(first..last)
    }
}

#[cfg(test)]
mod tests {
    use std::hash::Hasher;

    use super::*;
    use crate::hasher::{TraceHasher, digest};

    fn note(trace: &mut Trace, value: u64) {
        let time = SimTime::from_nanos(value);
        trace.record(time, NodeIndex(1), EventKind::Note, value, || {
            format!("note {value}")
        });
    }

    fn trace_of(values: impl IntoIterator<Item = u64>) -> Trace {
        let mut trace = Trace::new();
        for value in values {
            note(&mut trace, value);
        }
        trace
    }

    #[test]
    fn the_hash_is_the_same_on_every_machine_and_in_every_build() {
        assert_eq!(trace_of(0..1_000).hash(), 2_719_517_163_351_335_217);
        assert_eq!(
            digest(&("ping", 7u32, [1u8, 2, 3])),
            13_675_800_060_162_617_583
        );
    }

    #[test]
    fn hash_depends_on_order_content_and_number_of_events() {
        let hash = trace_of([1, 2, 3]).hash();
        assert_ne!(trace_of([2, 1, 3]).hash(), hash);
        assert_ne!(trace_of([1, 2, 4]).hash(), hash);
        assert_ne!(trace_of([1, 2, 3, 3]).hash(), hash);
        assert_ne!(trace_of([0]).hash(), trace_of([0, 0]).hash());
    }

    #[test]
    fn the_first_difference_is_found_to_within_one_checkpoint() {
        let a = trace_of(0..35_000);
        assert_eq!(a.first_divergence(&a.clone()), None);
        let b = trace_of((0..35_000).map(|value| if value == 23_456 { 0 } else { value }));
        assert_eq!(a.first_divergence(&b), Some(20_000..30_000));
        let shorter = trace_of(0..30_500);
        assert_eq!(a.first_divergence(&shorter), Some(30_000..35_000));
    }

    #[test]
    fn only_the_requested_lines_are_recorded() {
        let mut trace = Trace::new();
        trace.record_lines(3..5);
        for value in 0..10 {
            note(&mut trace, value);
        }
        assert_eq!(trace.lines().len(), 2);
        assert!(trace.lines()[0].ends_with("note 3"), "{}", trace.lines()[0]);
        assert_eq!(trace.hash(), trace_of(0..10).hash());
    }

    #[test]
    fn bytes_that_end_in_zeros_differ_from_shorter_ones() {
        assert_ne!(digest(&[1u8, 0][..]), digest(&[1u8][..]));
        let mut hashes = Vec::new();
        for len in 0..20 {
            let mut hasher = TraceHasher::new();
            hasher.write(&vec![0; len]);
            assert!(!hashes.contains(&hasher.finish()));
            hashes.push(hasher.finish());
        }
    }
}
