//! The encoded commands of one entry.

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use smalti_base::wire;

/// The recipient of the commands in a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum CommandKind {
    /// Commands of the replicated state.
    #[default]
    Application,
    /// The [steps](crate::backup::RestoreStep) that restore a backup.
    Restore,
    /// Each command is a [`Retention`](crate::entries::Retention), which replaces the current one.
    Retention,
    /// A placeholder that ends the session of a client.
    Close,
}

/// Encoded commands, stored consecutively in one shared buffer.
///
/// Each command is prefixed with its length plus one, as a little-endian `u32`. A prefix of zero
/// marks a cancelled command, which uses a sequence number but is not applied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Commands {
    pub(crate) count: u32,
    pub(crate) kind: CommandKind,
    pub(crate) bytes: Bytes,
}

impl Commands {
    /// Returns the number of commands.
    #[must_use]
    pub const fn count(&self) -> u32 {
        self.count
    }

    /// Returns whether there are no commands.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the kind of the commands.
    #[must_use]
    pub(crate) const fn kind(&self) -> CommandKind {
        self.kind
    }

    /// Returns the encoded size in bytes, including the length prefixes.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns whether a [`CommandsBuilder`] could have written these bytes. All commands from
    /// another member must pass this check before they are used.
    #[must_use]
    pub fn is_well_formed(&self) -> bool {
        let mut rest = &self.bytes[..];
        for _ in 0..self.count {
            let Some((prefix, tail)) = rest.split_first_chunk::<PREFIX>() else {
                return false;
            };
            let len = (u32::from_le_bytes(*prefix) as usize).saturating_sub(1);
            let Some(tail) = tail.get(len..) else {
                return false;
            };
            rest = tail;
        }
        rest.is_empty()
    }

    /// Iterates over the commands in order, yielding `None` for a cancelled command. Ends early if
    /// the bytes are not [well formed](Self::is_well_formed).
    #[must_use]
    pub fn iter(&self) -> CommandsIter<'_> {
        CommandsIter {
            count: self.count,
            rest: &self.bytes,
        }
    }

    /// Returns whether the commands require [`min_voters`](crate::config::Config::min_voters).
    /// Placeholders do not, so that pending calls can end. Neither does a restore, because the
    /// backup is another copy of its data, and it may be the way to bring the group back.
    pub(crate) fn need_min_voters(&self) -> bool {
        self.kind != CommandKind::Restore && self.iter().any(|command| command.is_some())
    }

    /// Splits the commands in two. The first part has at most `count` commands, each of which
    /// starts within the first `bytes` bytes.
    pub(crate) fn split(self, count: u32, bytes: usize) -> (Self, Self) {
        if self.count <= count && self.bytes.len() <= bytes {
            return (self, Self::default());
        }
        let mut iter = self.iter();
        let taken = loop {
            let taken = self.count - iter.count;
            let len = self.bytes.len() - iter.rest.len();
            if taken >= count || len >= bytes || iter.next().is_none() {
                break len;
            }
        };
        let left = iter.count;
        let kind = self.kind;
        let first = Self {
            count: self.count - left,
            kind,
            bytes: self.bytes.slice(..taken),
        };
        let others = Self {
            count: left,
            kind,
            bytes: self.bytes.slice(taken..),
        };
        (first, others)
    }

    /// Concatenates `parts`, which must share one kind.
    ///
    /// A single part is copied too. Its buffer can be twice as large as its commands, and the
    /// leader's log would retain all of it.
    pub(crate) fn concat(parts: &mut Vec<Self>) -> Self {
        let len = parts.iter().map(Self::len_bytes).sum();
        let kind = parts.first().map(Self::kind).unwrap_or_default();
        let mut bytes = BytesMut::with_capacity(len);
        let mut count = 0;
        for part in parts.drain(..) {
            bytes.extend_from_slice(&part.bytes);
            count += part.count;
        }
        Self {
            count,
            kind,
            bytes: bytes.freeze(),
        }
    }
}

/// An iterator over [`Commands`].
#[derive(Clone, Debug, Default)]
pub struct CommandsIter<'a> {
    count: u32,
    rest: &'a [u8],
}

impl<'a> Iterator for CommandsIter<'a> {
    type Item = Option<&'a [u8]>;

    #[inline]
    fn next(&mut self) -> Option<Option<&'a [u8]>> {
        if self.count == 0 {
            return None;
        }
        let (prefix, rest) = self.rest.split_first_chunk::<PREFIX>()?;
        let len = u32::from_le_bytes(*prefix) as usize;
        let (command, rest) = rest.split_at_checked(len.saturating_sub(1))?;
        self.count -= 1;
        self.rest = rest;
        Some((len > 0).then_some(command))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let fit = self.rest.len() / PREFIX;
        (0, Some(fit.min(self.count as usize)))
    }
}

/// Collects commands into one buffer.
#[derive(Debug, Default)]
pub struct CommandsBuilder {
    count: u32,
    kind: CommandKind,
    bytes: BytesMut,
}

impl CommandsBuilder {
    /// Creates a builder for commands of this kind.
    #[must_use]
    pub(crate) fn with_kind(kind: CommandKind) -> Self {
        Self {
            kind,
            ..Self::default()
        }
    }

    /// Returns `command`, which has only numbers and byte strings, as the only command of a batch.
    pub(crate) fn single(kind: CommandKind, command: &impl Serialize) -> Commands {
        let mut builder = Self::with_kind(kind);
        let written = builder.push_with(|buffer| wire::encode_into(command, buffer));
        written.expect("numbers and byte strings can always be encoded");
        builder.take()
    }

    /// Adds a command. The caller must ensure that it has at most [`COMMAND_LEN_MAX`] bytes.
    pub fn push(&mut self, command: &[u8]) {
        debug_assert!(
            command.len() <= COMMAND_LEN_MAX,
            "the caller checks the length"
        );
        self.bytes.put_u32_le(command.len() as u32 + 1);
        self.bytes.put_slice(command);
        self.count += 1;
    }

    /// Adds the command that `write` appends to the buffer, and returns its length. The command is
    /// not added if its length exceeds [`COMMAND_LEN_MAX`].
    ///
    /// # Errors
    ///
    /// Returns the error of `write`. Nothing is added in that case.
    pub fn push_with<E>(
        &mut self,
        write: impl FnOnce(&mut BytesMut) -> Result<(), E>,
    ) -> Result<usize, E> {
        let start = self.bytes.len();
        self.bytes.put_u32_le(0);
        let written = write(&mut self.bytes);
        let len = self.bytes.len() - start - PREFIX;
        // A step of a restore holds a batch of events, the last of which may have the maximum size.
        let is_too_long = len > COMMAND_LEN_MAX && self.kind == CommandKind::Application;
        if written.is_err() || is_too_long {
            self.bytes.truncate(start);
        } else {
            let prefix = len as u32 + 1;
            self.bytes[start..start + PREFIX].copy_from_slice(&prefix.to_le_bytes());
            self.count += 1;
        }
        written.map(|()| len)
    }

    /// Adds a placeholder for a cancelled command.
    pub fn push_cancelled(&mut self) {
        self.bytes.put_u32_le(0);
        self.count += 1;
    }

    /// Returns the number of commands.
    #[must_use]
    pub const fn count(&self) -> u32 {
        self.count
    }

    /// Returns the encoded size in bytes, including the length prefixes.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the collected commands and empties the builder, which retains its kind.
    #[must_use]
    pub fn take(&mut self) -> Commands {
        Commands {
            count: std::mem::take(&mut self.count),
            kind: self.kind,
            bytes: self.bytes.split().freeze(),
        }
    }
}

/// The maximum size of a command in bytes.
pub const COMMAND_LEN_MAX: usize = 8 << 20;

/// The maximum number of commands in a batch.
pub(crate) const BATCH_COUNT_MAX: u32 = 4_096;

/// The size of the length prefix in bytes.
const PREFIX: usize = 4;
