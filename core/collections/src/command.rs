//! What writers ask for, and what comes of it.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::Digest;
use smalti_consensus::COMMAND_LEN_MAX;

use super::collection::{OutOfBounds, Reply};
use super::fingerprint::Fingerprint;

/// What several operations give together has so many bytes at most, when encoded. Without a limit a short command could ask for a long
/// value so often that no member has room for the answer.
pub const RESULTS_LEN_MAX: usize = COMMAND_LEN_MAX;

/// A command of a collection's group: operations that are applied as one, or not at all.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The schemas of the keys of who has written it.
    pub keys: Fingerprint,
    /// The schema that the values in it are written by.
    pub values: Fingerprint,
    /// How many operations there are.
    pub count: u32,
    /// The operations, one after the other.
    pub operations: Bytes,
    /// What members need besides, where not all have the same types.
    pub beside: Option<Box<Beside>>,
}

/// What most commands need not say.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Beside {
    /// The schemas, where the collection is not known to have them.
    pub(super) introduction: Option<Introduction>,
    /// By which schema the writer's own type writes values, where those of the command are written by another one.
    pub(super) reader: Option<Fingerprint>,
    /// What the writer has found out about values that others have written.
    pub(super) judged: Vec<Judged>,
}

/// Schemas that are new to a collection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Introduction {
    /// Those of keys and priorities, described.
    pub(super) keys: Vec<Bytes>,
    /// That of the values, described.
    pub(super) values: Bytes,
    /// The value schemas that the writer has seen in the collection.
    pub(super) known: Vec<Fingerprint>,
}

/// Whether a value is the one that an exchange expects, where that was written by another schema. Its type alone can tell, so the one who has asked for
/// the exchange does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Judged {
    /// Which of the command's expected values.
    pub(super) expected: u32,
    /// The [digest](Unjudged::digest) of the value that was found.
    pub(super) found: Digest,
    pub(super) is_expected: bool,
}

/// A value that was found in the place of an expected one, and was written by another schema.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unjudged {
    /// Which of the command's expected values.
    pub(super) expected: u32,
    /// What the value is written by.
    pub(super) schema: Fingerprint,
    /// The value.
    pub(super) found: Bytes,
}

impl Unjudged {
    /// Tells the value from others.
    pub(super) fn digest(schema: Fingerprint, found: &[u8]) -> Digest {
        Digest::of("value in a collection", &[schema.as_bytes(), found])
    }
}

/// What came of a [`Command`], on every member alike.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// All was applied; what each operation gives.
    Applied(Vec<Reply>),
    /// There is no such place. Nothing was applied.
    OutOfBounds(OutOfBounds),
    /// The collection has other keys. Nothing was applied.
    OtherKeys,
    /// The collection lacks a schema that the command names, or has one that the writer does not know. Nothing was applied.
    UnknownSchema,
    /// The collection has as many schemas as there can be, and values of all of them. Nothing was applied.
    TooManySchemas,
    /// The writer must say whether these are the values that it expects. Nothing was applied.
    Unjudged(Vec<Unjudged>),
    /// A key or priority cannot be compared with those that are there. Nothing was applied.
    Unordered,
    /// The operations cannot be read. Nothing was applied.
    Malformed,
    /// There are several, and what they give is longer than [`RESULTS_LEN_MAX`] together. Nothing was applied.
    ResultsTooLong,
    /// The operation at this place is a condition that does not hold. Nothing was applied.
    Unmet(u32),
}

/// Why an operation has its whole command fail.
pub enum Failure {
    /// There is no such place.
    OutOfBounds(OutOfBounds),
    /// It is a condition, and does not hold.
    Unmet,
}

impl Failure {
    /// What comes of the command whose operation at this place it is.
    pub const fn at(self, place: u32) -> Outcome {
        match self {
            Self::OutOfBounds(error) => Outcome::OutOfBounds(error),
            Self::Unmet => Outcome::Unmet(place),
        }
    }
}

impl From<OutOfBounds> for Failure {
    fn from(error: OutOfBounds) -> Self {
        Self::OutOfBounds(error)
    }
}

impl Command {
    /// A command with these bytes for operations, from somebody with the types of `C` who does not know whether the collection knows them. For tests
    /// and fuzzers.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn of_operations<C: crate::Collection>(count: u32, operations: &[u8]) -> Self {
        let types = C::types();
        let introduction = types.introduction(&super::Schemas::default(), None);
        Self {
            keys: types.fingerprints.keys,
            values: types.fingerprints.values,
            count,
            operations: Bytes::copy_from_slice(operations),
            beside: Some(Box::new(Beside {
                introduction: Some(introduction),
                ..Beside::default()
            })),
        }
    }

    /// The bytes of the operations.
    pub const fn encoded_len(&self) -> usize {
        self.operations.len()
    }
}
