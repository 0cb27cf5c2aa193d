//! The encoding of commands in the log.
//!
//! Each command is labelled with its schema, so that members with a different command type can
//! decode it by field and variant names. The schemas are stored in the log too. A member attaches
//! its full schema to each command until it has applied one command that carries this schema. From
//! then on, it sends only the label. The mapping from labels to schemas is therefore part of the
//! replicated state. It is identical on all members, and every snapshot contains it.
//!
//! ```text
//! command                           the batch has the label, and the schema is in the log
//! label (8 bytes), command          the batch has no label
//! zero (8 bytes), label (8 bytes),  the batch has no label, and the schema is not in the log yet
//!     schema, command
//! ```
//!
//! While the voters have different command types, [`CommandWriter`] encodes each command so that it
//! means the same to all of them. A member that still cannot decode a command stops, and the other
//! members continue.

mod reader;
#[cfg(test)]
mod table;
#[cfg(test)]
mod tests;
mod writer;

pub(super) use reader::{CommandReadError, CommandReader};
use smalti_base::schema::Schema;
#[cfg(test)]
pub(super) use tests::with_schema;
pub(super) use writer::{CommandWriteError, CommandWriter};

/// The maximum number of command schemas that a group retains. If a command introduces one more,
/// every member evicts the least recently used schema. A later command that refers to the evicted
/// schema by its label alone is not applied.
const SCHEMAS_MAX: usize = 256;

/// The identifier of a schema in the log, which is a prefix of the schema's digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Label(u64);

/// The length of a label, in bytes.
const LABEL_LEN: usize = 8;

impl Label {
    /// A placeholder that means "the label follows". As the label of a batch, it indicates that
    /// each command has its own label. In a command, it indicates that a label and a schema follow.
    const FOLLOWS: Self = Self(0);

    fn of(schema: &Schema) -> Self {
        let digest = schema.digest();
        let [a, b, c, d, e, f, g, h, ..] = *digest.as_bytes();
        // Zero is reserved for `FOLLOWS`.
        Self(u64::from_le_bytes([a, b, c, d, e, f, g, h]).max(1))
    }

    const fn to_bytes(self) -> [u8; LABEL_LEN] {
        self.0.to_le_bytes()
    }

    /// Splits `bytes` into the leading label and the remainder.
    fn split(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (label, rest) = bytes.split_first_chunk()?;
        Some((Self(u64::from_le_bytes(*label)), rest))
    }
}
