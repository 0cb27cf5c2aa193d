//! Commands as they are in the log.
//!
//! A command goes with the label of the schema that it is written in, so that members whose command type is another one read
//! it by names. The schemas themselves are in the log, too: a member sends its own with its commands until it has applied one of
//! them. So what a label means is a part of the replicated state, the same on all members, and every snapshot has it.
//!
//! ```text
//! command                                                 the batch has the label, and the schema is in the log
//! label (8 bytes), command                                the batch has none
//! zero (8 bytes), label (8 bytes), schema, command        nor is the schema in the log before
//! ```
//!
//! While voters have several types, each command is written so that it means the same to all of them: see
//! [`Writer`]. A member that meets a command which it cannot read all the same stops, and the others go on.

mod reader;
#[cfg(test)]
mod table;
#[cfg(test)]
mod tests;
mod writer;

pub(super) use reader::{Reader, Unread};
use smalti_base::schema::Schema;
#[cfg(test)]
pub(super) use tests::introduced;
pub(super) use writer::{Incompatible, Writer};

/// The most schemas that a group remembers: as many types have its commands had since the oldest entry that anybody needs.
const SCHEMAS_MAX: usize = 256;

/// Stands for a schema in the log: the first bytes of its digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Label(u64);

/// Bytes of a label.
const LABEL_LEN: usize = 8;

impl Label {
    /// What is in the place of a label that follows: in a batch, where each command has its own, and in a command, where the schema follows as
    /// well.
    const FOLLOWS: Self = Self(0);

    fn of(schema: &Schema) -> Self {
        let digest = schema.digest();
        let [a, b, c, d, e, f, g, h, ..] = *digest.as_bytes();
        // Zero stands for something else.
        Self(u64::from_le_bytes([a, b, c, d, e, f, g, h]).max(1))
    }

    const fn to_bytes(self) -> [u8; LABEL_LEN] {
        self.0.to_le_bytes()
    }

    /// The label that `bytes` begin with, and what follows it.
    fn split(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (label, rest) = bytes.split_first_chunk()?;
        Some((Self(u64::from_le_bytes(*label)), rest))
    }
}
