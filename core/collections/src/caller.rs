//! What members know of the one who has written a command.

use std::collections::BTreeMap;

use smalti_base::id::Digest;

use super::codec::{Encode, Encoder, Purpose};
use super::collection::Reply;
use super::command::{Command, RESULTS_LEN_MAX, Unjudged};
use super::fingerprint::Fingerprint;
use super::value::{AnyValue, Expected};

/// What a value counts for beside its length, of which the writer is asked whether it expects it.
const UNJUDGED_OVERHEAD: usize = 64;

/// The writer of a command that is being applied.
pub(super) struct Caller {
    /// What the values of its command are written by.
    writer: Fingerprint,
    /// What its own type writes values by, in which it is answered.
    reader: Fingerprint,
    /// What those of this build are written by.
    ours: Fingerprint,
    /// What it has said of values that it has found in the place of expected ones.
    judged: BTreeMap<(u32, Digest), bool>,
    /// Values of which the writer must say whether they are those that it expects.
    pub(super) unjudged: Vec<Unjudged>,
    /// How long these values are together.
    unjudged_len: usize,
}

impl Caller {
    /// That of `command`, where values of this build's type are written by `ours`.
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

    /// The reply that is `value`.
    pub(super) fn reply(&self, value: &dyn Encode) -> Reply {
        let mut encoder = Encoder::new(Purpose::Reply {
            reader: self.reader,
            ours: self.ours,
            others: Vec::new(),
        });
        let encoded = value.encode(&mut encoder);
        // What is in it was decoded before: that it cannot be encoded is a defect of the element type's.
        encoded.expect("what was decoded must be encodable");
        let others = match encoder.purpose {
            Purpose::Reply { others, .. } => others,
            _ => Vec::new(),
        };
        Reply {
            encoded: encoder.bytes.freeze(),
            others,
        }
    }

    /// Whether `present` is the value that the caller expects: whether it was written alike. Where it was written by another schema the caller
    /// must say so; until it has, the value is taken for another one, and noted.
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

    /// The same where either may be none.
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

    /// The same of a condition, which also holds until the caller has said whether it does: so it is asked about all of them at once, as
    /// far as there is room for.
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
