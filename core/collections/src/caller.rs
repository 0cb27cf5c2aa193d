//! The per-command state that members track about the writer of a command.

use bytes::Bytes;
use smalti_base::time::{Duration, WallTime};

use super::command::{Condition, OnMismatch};
use super::value::{AnyValue, ExpectedValue};

/// The writer of a command that is being applied.
pub(super) struct CommandCaller<'a> {
    /// The time of the command on the group's monotonic clock.
    pub(super) now: Duration,
    /// The time of the command on the wall clock of its leader.
    pub(super) timestamp: WallTime,
    pub(super) conditions: &'a [Condition],
    /// See [`Response::mismatches`](super::Response::mismatches). Each mismatch either ends the
    /// batch or also appears in a reply, so the limit for results bounds this list.
    pub(super) mismatches: Vec<(usize, Bytes)>,
}

impl CommandCaller<'_> {
    /// Returns whether `present` has the expected bytes, or is absent as expected.
    pub(super) fn expects(
        &mut self,
        expected: Option<&ExpectedValue>,
        present: Option<&AnyValue>,
    ) -> bool {
        let (Some(&ExpectedValue::Condition(index)), Some(present)) = (expected, present) else {
            return expected.is_none() && present.is_none();
        };
        let condition = &self.conditions[index];
        if present.is_written_as(&condition.bytes) {
            return true;
        }
        let reported = match condition.on_mismatch {
            OnMismatch::Fail => None,
            OnMismatch::Report => Some(present.to_bytes()),
            OnMismatch::ReportReordered(different) => Some(present.to_bytes()).filter(|stored| {
                histogram(stored) == histogram(&condition.bytes)
                    && Condition::digest(stored) != different
            }),
        };
        self.mismatches
            .extend(reported.map(|stored| (index, stored)));
        false
    }
}

fn histogram(bytes: &[u8]) -> [usize; 256] {
    let mut counts = [0; 256];
    for byte in bytes {
        counts[usize::from(*byte)] += 1;
    }
    counts
}
