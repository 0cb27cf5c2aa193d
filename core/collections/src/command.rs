//! The commands of a collection's group and their outcomes.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::Digest;
use smalti_consensus::COMMAND_LEN_MAX;

use super::collection::{OutOfBounds, Reply};
use super::fingerprint::Fingerprint;

/// The maximum total size of the encoded results of a batch with several operations, in bytes.
///
/// Without a limit, a short command could request a large value so many times that the reply
/// exhausts the memory of every member.
pub const RESULTS_LEN_MAX: usize = COMMAND_LEN_MAX;

/// A command of a collection's group: a batch of operations that is applied atomically.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The fingerprint of the writer's key schemas.
    pub keys: Fingerprint,
    /// The schema of the values in the command.
    pub values: Fingerprint,
    /// The number of operations.
    pub count: u32,
    /// The concatenated encodings of the operations.
    pub operations: Bytes,
    /// Additional data that members need if nodes have different types.
    pub metadata: Option<Box<CommandMetadata>>,
}

/// The optional parts of a command, which most commands omit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandMetadata {
    /// The writer's schemas. They are included until the writer has seen that the collection has
    /// registered them.
    pub(super) registration: Option<SchemaRegistration>,
    /// The schema of the writer's own value type, if the command's values use a different schema.
    pub(super) reader: Option<Fingerprint>,
    /// The writer's comparison results for stored values that have a different schema.
    pub(super) comparisons: Vec<ComparisonResult>,
}

/// Schemas that are new to a collection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SchemaRegistration {
    /// The encoded schemas of keys and priorities.
    pub(super) keys: Vec<Bytes>,
    /// The encoded schema of values.
    pub(super) values: Bytes,
    /// The value schemas that the writer has seen in the collection.
    pub(super) known: Vec<Fingerprint>,
}

/// The result of comparing an expected value with a stored value that has a different schema.
///
/// The comparison requires the writer's type, so the writer performs it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ComparisonResult {
    /// The index among the command's expected values.
    pub(super) expected: u32,
    /// The [digest](PendingComparison::digest) of the stored value.
    pub(super) found: Digest,
    pub(super) is_expected: bool,
}

/// A stored value with a different schema, which the writer must compare with an expected value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingComparison {
    /// The index among the command's expected values.
    pub(super) expected: u32,
    /// The schema of the stored value.
    pub(super) schema: Fingerprint,
    /// The encoded stored value.
    pub(super) found: Bytes,
}

impl PendingComparison {
    /// Returns a digest that identifies the stored value.
    pub(super) fn digest(schema: Fingerprint, found: &[u8]) -> Digest {
        Digest::of("value in a collection", &[schema.as_bytes(), found])
    }
}

/// The outcome of a [`Command`], which is identical on all members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// All operations were applied, with these results.
    Applied(Vec<Reply>),
    /// An index was out of bounds. Nothing was applied.
    OutOfBounds(OutOfBounds),
    /// The collection has different key types. Nothing was applied.
    KeyTypeMismatch,
    /// Either the collection lacks a schema that the command names, or it has a schema that the
    /// writer does not know. Nothing was applied.
    UnknownSchema,
    /// The collection has the maximum number of schemas, and all are in use. Nothing was applied.
    TooManySchemas,
    /// The writer must compare these values with its expected values. Nothing was applied.
    PendingComparison(Vec<PendingComparison>),
    /// A key or priority cannot be compared with the stored ones. Nothing was applied.
    Unordered,
    /// The operations cannot be decoded. Nothing was applied.
    Malformed,
    /// The results of several operations exceed [`RESULTS_LEN_MAX`] in total. Nothing was applied.
    ResultsTooLong,
    /// The condition at this index of the batch does not hold. Nothing was applied.
    ConditionFailed(u32),
}

/// An operation failure that aborts the whole command.
pub enum OperationFailure {
    /// An index is out of bounds.
    OutOfBounds(OutOfBounds),
    /// The operation is a condition that does not hold.
    ConditionFailed,
}

impl OperationFailure {
    /// Returns the outcome of a command whose operation at this index has failed.
    pub const fn at(self, index: u32) -> Outcome {
        match self {
            Self::OutOfBounds(error) => Outcome::OutOfBounds(error),
            Self::ConditionFailed => Outcome::ConditionFailed(index),
        }
    }
}

impl From<OutOfBounds> for OperationFailure {
    fn from(error: OutOfBounds) -> Self {
        Self::OutOfBounds(error)
    }
}

impl Command {
    /// Creates a command from encoded operations, for tests and fuzzers.
    ///
    /// The command uses the types of `C` and includes their schemas.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn of_operations<C: crate::Collection>(count: u32, operations: &[u8]) -> Self {
        let types = C::types();
        let registration = types.registration(&super::Schemas::default(), None);
        Self {
            keys: types.fingerprints.keys,
            values: types.fingerprints.values,
            count,
            operations: Bytes::copy_from_slice(operations),
            metadata: Some(Box::new(CommandMetadata {
                registration: Some(registration),
                ..CommandMetadata::default()
            })),
        }
    }

    /// Returns the size of the encoded operations, in bytes.
    pub const fn encoded_len(&self) -> usize {
        self.operations.len()
    }
}
