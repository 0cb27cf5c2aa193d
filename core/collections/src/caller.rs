//! The per-command state that members track about the writer of a command.

use std::collections::BTreeMap;

use smalti_base::id::Digest;
use smalti_base::time::Duration;

use super::codec::{Encode, EncodePurpose, Encoder};
use super::collection::Reply;
use super::command::{Command, PendingComparison, RESULTS_LEN_MAX};
use super::fingerprint::Fingerprint;
use super::value::{AnyValue, ExpectedValue};

/// The bytes that each pending comparison counts for, in addition to the length of its value.
const PENDING_COMPARISON_OVERHEAD: usize = 64;

/// The writer of a command that is being applied.
pub(super) struct CommandCaller {
    /// The time of the command on the group's monotonic clock.
    pub(super) now: Duration,
    /// The schema of the values in the command.
    writer: Fingerprint,
    /// The schema of the writer's own value type, in which the writer expects replies.
    reader: Fingerprint,
    /// The schema of the local value type.
    ours: Fingerprint,
    /// The comparison results that the writer has attached to the command.
    comparisons: BTreeMap<(u32, Digest), bool>,
    /// The stored values that the writer must compare with its expected values.
    pub(super) pending_comparisons: Vec<PendingComparison>,
    /// The total size of the pending comparisons, in bytes.
    pending_comparisons_len: usize,
}

impl CommandCaller {
    /// Creates the caller of `command`. `ours` is the schema of the local value type.
    pub(super) fn new(command: &Command, ours: Fingerprint, now: Duration) -> Self {
        let metadata = command.metadata.as_ref();
        let comparisons = metadata.map_or(&[][..], |it| &it.comparisons).iter();
        Self {
            now,
            writer: command.values,
            reader: metadata.and_then(|it| it.reader).unwrap_or(command.values),
            ours,
            comparisons: comparisons
                .map(|it| ((it.expected, it.found), it.is_expected))
                .collect(),
            pending_comparisons: Vec::new(),
            pending_comparisons_len: 0,
        }
    }

    /// Encodes `value` as a reply to this caller.
    pub(super) fn reply(&self, value: &dyn Encode) -> Reply {
        let mut encoder = Encoder::new(EncodePurpose::Reply {
            reader: self.reader,
            ours: self.ours,
            others: Vec::new(),
        });
        let encoded = value.encode(&mut encoder);
        // The elements were decoded before, so an encoding failure is a bug in the element type.
        encoded.expect("a decoded value must be encodable");
        let others = match encoder.purpose {
            EncodePurpose::Reply { others, .. } => others,
            _ => Vec::new(),
        };
        Reply {
            encoded: encoder.bytes.freeze(),
            others,
        }
    }

    /// Returns whether `present` has the same encoding as the value that the caller expects.
    ///
    /// If `present` was written with a different schema than the expected value, only the caller
    /// can compare the two. This method then records a pending comparison, and returns `false`
    /// until the caller resubmits the command with the result.
    pub(super) fn expects(&mut self, expected: &ExpectedValue, present: &AnyValue) -> bool {
        let ExpectedValue::Encoded { bytes, number } = expected else {
            return false;
        };
        let schema = present.schema(self.ours);
        if schema == self.writer {
            return present.is_written_as(bytes);
        }
        let found = self.reply(present).encoded;
        let digest = PendingComparison::digest(schema, &found);
        let comparisons = self.comparisons.get(&(*number, digest)).copied();
        if comparisons.is_none() {
            self.pending_comparisons_len += found.len() + PENDING_COMPARISON_OVERHEAD;
            self.pending_comparisons.push(PendingComparison {
                expected: *number,
                schema,
                found,
            });
        }
        comparisons.unwrap_or(false)
    }

    /// Like [`expects`](Self::expects), but either value may be absent.
    pub(super) fn expects_optional(
        &mut self,
        expected: Option<&ExpectedValue>,
        present: Option<&AnyValue>,
    ) -> bool {
        match (expected, present) {
            (Some(expected), Some(present)) => self.expects(expected, present),
            (expected, present) => expected.is_none() && present.is_none(),
        }
    }

    /// Returns `true` if the condition holds, or if its result depends on a pending comparison.
    ///
    /// A pending comparison counts as a match, so that the batch continues and the caller receives
    /// all pending comparisons in one round trip. Once the pending comparisons exceed
    /// `RESULTS_LEN_MAX` bytes in total, further ones count as mismatches.
    pub(super) fn may_hold(
        &mut self,
        expected: Option<&ExpectedValue>,
        present: Option<&AnyValue>,
    ) -> bool {
        let pending_before = self.pending_comparisons.len();
        self.expects_optional(expected, present)
            || (self.pending_comparisons.len() > pending_before
                && self.pending_comparisons_len <= RESULTS_LEN_MAX)
    }
}
