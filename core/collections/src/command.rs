//! The commands of a collection's group and their outcomes.

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use smalti_base::id::Digest;
use smalti_base::wire::{self, bounded_list};
use smalti_consensus::entries::COMMAND_LEN_MAX;

use super::collection::{OutOfBounds, Reply};

/// The maximum total size of the encoded results of a batch with several operations, in bytes.
///
/// Without a limit, a short command could request a large value so many times that the reply
/// exhausts the memory of every member.
pub const RESULTS_LEN_MAX: usize = COMMAND_LEN_MAX;

/// The maximum number of items in a command. Each operation is an item, and so is each element of a
/// list in an operation.
///
/// An item can take one byte, so the size of a command does not bound the memory for decoding it.
pub const COMMAND_ITEMS_MAX: usize = 1 << 18;

/// The usual size in bytes of an encoded [`Command`] without its operations.
const HEADER_LEN: usize = 8;

/// A command of a collection's group: a batch of operations that is applied atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command<'a> {
    /// The application version that the command requires.
    pub version: u32,
    /// A digest of the names of the writer's key types. It is present if the command contains keys,
    /// and the writer has not decoded any key of the collection yet.
    pub unverified_keys: Option<Digest>,
    /// The expected values, in the order of their operations.
    #[serde(deserialize_with = "bounded_list::vec::<_, _, COMMAND_ITEMS_MAX>")]
    pub conditions: Vec<Condition>,
    /// Whether the operations only remove elements or maintain leases, which a full disk permits.
    pub adds_no_data: bool,
    /// The number of operations.
    pub count: u32,
    /// The concatenated encodings of the operations, which follow the other fields.
    #[serde(skip)]
    pub operations: &'a [u8],
}

impl<'a> Command<'a> {
    /// Appends the command's encoding.
    pub fn encode(&self, to: &mut BytesMut) {
        to.reserve(HEADER_LEN + self.operations.len());
        wire::encode_into(self, to).expect("numbers and byte strings can be encoded");
        to.extend_from_slice(self.operations);
    }

    /// Decodes a command, except for its operations. Returns `None` if it is malformed.
    pub fn decode(mut bytes: &'a [u8]) -> Option<Self> {
        let mut command: Self = wire::take(&mut bytes).ok()?;
        command.operations = bytes;
        Some(command)
    }
}

/// The bytes that a conditional operation expects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// The condition holds if the stored value has these bytes.
    pub bytes: Bytes,
    /// The treatment of a stored value that has other bytes.
    pub on_mismatch: OnMismatch,
}

/// Selects the mismatches that members report to the writer. Different bytes may still be an equal
/// value, which only the writer's type can decide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnMismatch {
    /// Reports no mismatch, because the expected value has only one encoding.
    Fail,
    /// Reports every mismatch.
    Report,
    /// The writer has found that the value with this digest differs. Another value is reported only
    /// if it has the expected bytes in a different order. Reporting every value would starve a
    /// batch while other nodes keep changing the value.
    ReportReordered(Digest),
}

impl Condition {
    pub(super) fn digest(stored: &[u8]) -> Digest {
        Digest::of("value in a collection", &[stored])
    }
}

/// The reply to a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response {
    /// The outcome, provided that the writer confirms all mismatches.
    pub outcome: Outcome,
    /// The index of each condition with a reported mismatch, and the stored bytes. If there are
    /// any, the command has changed nothing.
    #[serde(deserialize_with = "bounded_list::vec::<_, _, COMMAND_ITEMS_MAX>")]
    pub mismatches: Vec<(usize, Bytes)>,
}

impl From<Outcome> for Response {
    fn from(outcome: Outcome) -> Self {
        Self {
            outcome,
            mismatches: Vec::new(),
        }
    }
}

/// The outcome of a [`Command`], which is identical on all members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// All operations were applied, with these results.
    Applied(#[serde(deserialize_with = "bounded_list::vec::<_, _, COMMAND_ITEMS_MAX>")] Vec<Reply>),
    /// An index was out of bounds. Nothing was applied.
    OutOfBounds(OutOfBounds),
    /// The writer must first check the mismatches or the reference keys. Nothing was applied.
    Resubmit,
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
