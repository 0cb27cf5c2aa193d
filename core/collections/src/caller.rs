//! The per-command state that members track about the writer of a command.

use std::collections::BTreeMap;

use smalti_base::id::Digest;

use super::codec::{Encode, Encoder, Purpose};
use super::collection::Reply;
use super::command::{Command, RESULTS_LEN_MAX, Unjudged};
use super::fingerprint::Fingerprint;
use super::value::{AnyValue, Expected};

/// The bytes that each pending comparison counts for, in addition to the length of its value.
const UNJUDGED_OVERHEAD: usize = 64;

/// The writer of a command that is being applied.
pub(super) struct Caller {
    /// The schema of the values in the command.
    writer: Fingerprint,
    /// The schema of the writer's own value type, in which the writer expects replies.
    reader: Fingerprint,
    /// The schema of the local value type.
    ours: Fingerprint,
    /// The comparison results that the writer has attached to the command.
    judged: BTreeMap<(u32, Digest), bool>,
    /// The stored values that the writer must compare with its expected values.
    pub(super) unjudged: Vec<Unjudged>,
    /// The total size of the pending comparisons, in bytes.
    unjudged_len: usize,
}

impl Caller {
    /// Creates the caller of `command`. `ours` is the schema of the local value type.
    pub(super) fn new(command: &Command, ours: Fingerprint) -> Self {
        let beside = command.beside.as_ref();
        let judged = beside.map_or(&[][..], |it| &it.judged).iter();
        Self {
            writer: command.values,
            reader: beside.and_then(|it| it.reader).unwrap_or(command.values),
            ours,
            judged: judged
                .map(|it| ((it.expected, it.found), it.is_expected))
                .collect(),
            unjudged: Vec::new(),
            unjudged_len: 0,
        }
    }

    /// Encodes `value` as a reply to this caller.
    pub(super) fn reply(&self, value: &dyn Encode) -> Reply {
        let mut encoder = Encoder::new(Purpose::Reply {
            reader: self.reader,
            ours: self.ours,
            others: Vec::new(),
        });
        let encoded = value.encode(&mut encoder);
        // The elements were decoded before, so an encoding failure is a bug in the element type.
        encoded.expect("a decoded value must be encodable");
        let others = match encoder.purpose {
            Purpose::Reply { others, .. } => others,
            _ => Vec::new(),
        };
        Reply {
            encoded: encoder.bytes.freeze(),
            others,
        }
    }

    /// Returns whether `present` has the same encoding as the value that the caller expects.
    ///
    /// If `present` has a different schema, only the caller can compare the values. Until the
    /// caller has supplied the result, the values count as different and a pending comparison is
    /// recorded.
    pub(super) fn expects(&mut self, expected: &Expected, present: &AnyValue) -> bool {
        let Expected::Written { bytes, number } = expected else {
            return false;
        };
        let schema = present.schema(self.ours);
        if schema == self.writer {
            return present.is_written_as(bytes);
        }
        let found = self.reply(present).encoded;
        let digest = Unjudged::digest(schema, &found);
        let judged = self.judged.get(&(*number, digest)).copied();
        if judged.is_none() {
            self.unjudged_len += found.len() + UNJUDGED_OVERHEAD;
            self.unjudged.push(Unjudged {
                expected: *number,
                schema,
                found,
            });
        }
        judged.unwrap_or(false)
    }

    /// Like [`expects`](Self::expects), but either value may be absent.
    pub(super) fn expects_at(
        &mut self,
        expected: Option<&Expected>,
        present: Option<&AnyValue>,
    ) -> bool {
        match (expected, present) {
            (Some(expected), Some(present)) => self.expects(expected, present),
            (expected, present) => expected.is_none() && present.is_none(),
        }
    }

    /// Returns whether a condition holds or depends on a pending comparison.
    ///
    /// Pending comparisons count as a match, so that the caller receives all of them in one round
    /// trip, up to `RESULTS_LEN_MAX` bytes.
    pub(super) fn may_hold(
        &mut self,
        expected: Option<&Expected>,
        present: Option<&AnyValue>,
    ) -> bool {
        let asked = self.unjudged.len();
        self.expects_at(expected, present)
            || (self.unjudged.len() > asked && self.unjudged_len <= RESULTS_LEN_MAX)
    }
}
