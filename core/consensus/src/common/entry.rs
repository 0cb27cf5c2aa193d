//! Log entries and their payloads.

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use smalti_base::time::WallTime;
use smalti_base::wire;

use super::configuration::Configuration;
use super::conflict::Summary;
use super::name::NodeName;
use super::rules::Rules;
use super::types::{Generation, Genesis, Index, Member, Position, Run, Sequence, Term};
use crate::RestoreStep;

/// The bytes that an entry in the log occupies in addition to its [size](Entry::size): its slot in
/// the log, the headers of its buffer, and its location in the store's index. This is a constant,
/// so that members on all platforms save the same snapshots.
const ENTRY_OVERHEAD: u64 = 256;

/// A log entry. Cloning is cheap, because the command bytes are shared.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Entry {
    /// The term of the leader that appended it.
    pub term: Term,
    /// The entry's index in the log.
    pub index: Index,
    /// The entry's contents.
    pub payload: Payload,
}

impl Entry {
    /// Returns the entry's term and index.
    #[must_use]
    pub const fn position(&self) -> Position {
        Position {
            term: self.term,
            index: self.index,
        }
    }

    /// Returns the approximate memory in bytes that `count` entries occupy in the log, if their
    /// [sizes](Self::size) add up to `bytes`.
    pub(crate) const fn memory_of(count: u64, bytes: u64) -> u64 {
        bytes.saturating_add(count.saturating_mul(ENTRY_OVERHEAD))
    }

    /// Returns the approximate size on the wire and on disk, for enforcing limits.
    #[must_use]
    pub fn size(&self) -> usize {
        const FIXED: usize = 64;
        FIXED
            + match &self.payload {
                Payload::Commands(batch) => batch.commands.len_bytes(),
                Payload::Configuration(configuration) => 64 * configuration.voters.len(),
                Payload::Genesis(_) => 320,
                Payload::Blank
                | Payload::Confirmed
                | Payload::Open(_)
                | Payload::SnapshotPoint
                | Payload::Tick(..)
                | Payload::EventsLost(_)
                | Payload::Deleted
                | Payload::Rules(_)
                | Payload::Sealed { .. }
                | Payload::Resolved { .. }
                | Payload::Established
                | Payload::SharedName(_)
                | Payload::Reopened { .. } => 0,
            }
    }
}

/// The contents of a log entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Payload {
    /// The genesis entry, which is always entry 1.
    Genesis(Box<Genesis>),
    /// The bootstrap quorum has confirmed the generation, which accepts commands from now on.
    Confirmed,
    /// The no-op entry with which a leader starts its term, so that it can commit the entries of
    /// earlier terms (Ongaro and Ousterhout 2014, section 5.4.2).
    Blank,
    /// Changes the voters, starting at this entry.
    Configuration(Configuration),
    /// Opens a session for this run, unless it already has one. The entry's index becomes the
    /// session id. Earlier sessions of the same member are closed.
    Open(SessionOwner),
    /// Commands of one session.
    Commands(Batch),
    /// Makes all members take a snapshot at this entry.
    SnapshotPoint,
    /// Seals this generation against further commands, so that its members switch to `target`. The
    /// entry takes effect only if this generation loses the conflict with `target`, based on the
    /// log up to this entry.
    Sealed {
        /// The latest known summary of the other generation.
        target: Box<Summary>,
    },
    /// Lifts a seal, because no other generation has accepted this generation's members.
    Reopened {
        /// The position of the `Sealed` entry. The entry has no effect on another seal.
        seal: Position,
    },
    /// Records that an operator keeps this generation and discards another one.
    Resolved {
        /// The generation to discard.
        discard: Generation,
        /// An epoch that the new epoch must exceed.
        epoch: u32,
    },
    /// Records that the generation has had three voters for 10 minutes.
    Established,
    /// Records that two members have held this name at the same time.
    SharedName(NodeName),
    /// Changes the rules, starting at the next entry.
    Rules(Rules),
    /// Advances the time without a command, so that timers fire and old events are removed.
    Tick(LogTime, Box<EventLimits>),
    /// Records that an operator has declared the events at these offsets lost.
    EventsLost(std::ops::Range<u64>),
    /// Deletes the group. No member applies this entry or a later one, so no snapshot covers it.
    Deleted,
}

/// The retention limits, and the events that exceed them. They are part of the log, so that all
/// members retain the same events, and an event that a member lacks is known to be lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct EventLimits {
    /// The offset before which the leader's files exceed the limits on size and age.
    pub floor: u64,
    /// The limits from which `floor` was computed.
    pub retention: super::retention::Retention,
}

/// The time at which the leader has appended an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LogTime {
    /// The leader's wall-clock time.
    pub wall: WallTime,
    /// The group's monotonic clock in microseconds. Each leader continues from the last value in
    /// its log.
    pub elapsed: u64,
}

impl Payload {
    /// Returns the time of the entry, if it has one.
    #[must_use]
    pub const fn time(&self) -> Option<LogTime> {
        match self {
            Self::Commands(Batch { time, .. }) | Self::Tick(time, _) => Some(*time),
            _ => None,
        }
    }
}

/// The id of a session, which is the index of the entry that opened it.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct SessionId(pub Index);

/// The owner of a session, which is one run of a member, or a client.
///
/// The member alone does not identify the owner. A durable member retains its incarnation across a
/// restart, but forgets which of its commands are still in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionOwner {
    /// The member.
    pub member: Member,
    /// The member's run.
    pub run: Run,
    /// Whether the owner is a [client](crate::clients), whose run is the number of its request.
    pub is_client: bool,
}

impl SessionOwner {
    /// Returns the owner of the session of one run of `member`.
    #[must_use]
    pub const fn new(member: Member, run: Run) -> Self {
        Self {
            member,
            run,
            is_client: false,
        }
    }
}

/// Consecutive commands of one session.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Batch {
    /// The session.
    pub session: SessionId,
    /// The sequence number of the first command.
    pub first: Sequence,
    /// The last command whose output the client has received. Outputs up to this sequence number
    /// can be discarded.
    pub acked_through: Sequence,
    /// The time, which the leader sets when it appends the batch.
    pub time: LogTime,
    /// The commands.
    pub commands: Commands,
}

impl Batch {
    /// Returns the batch that ends the session of a client.
    pub(crate) fn closing(session: SessionId) -> Self {
        let mut commands = CommandsBuilder::with_kind(CommandKind::Close);
        commands.push_cancelled();
        Self {
            session,
            first: Sequence(1),
            acked_through: Sequence::ZERO,
            time: LogTime::default(),
            commands: commands.take(),
        }
    }

    /// Returns whether the batch is non-empty and well formed. Every batch from another member must
    /// pass this check before it is used.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let numbers = Sequence(1)..=SEQUENCE_MAX;
        numbers.contains(&self.first) && !self.commands.is_empty() && self.commands.is_well_formed()
    }

    /// Returns the sequence number of the last command.
    #[must_use]
    pub const fn last(&self) -> Sequence {
        Sequence(
            self.first
                .0
                .saturating_add(self.commands.count as u64)
                .saturating_sub(1),
        )
    }
}

/// The recipient of the commands in a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum CommandKind {
    /// Commands of the replicated state.
    #[default]
    Application,
    /// The [steps](crate::RestoreStep) that restore a backup.
    Restore,
    /// Each command is a [`Retention`](crate::Retention), which replaces the current one.
    Retention,
    /// A placeholder that ends the session of a client.
    Close,
}

impl CommandKind {
    /// Returns whether a full disk rejects `command`. `adds_data` decides for the application.
    fn adds_data(self, command: &[u8], adds_data: fn(&[u8]) -> bool) -> bool {
        match self {
            Self::Application => adds_data(command),
            // The last step stores nothing, and an abandoned restore ends with it too.
            Self::Restore => !matches!(wire::decode(command), Ok(RestoreStep::Commit { .. })),
            Self::Retention | Self::Close => false,
        }
    }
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

/// The size of the length prefix in bytes.
const PREFIX: usize = 4;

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

    /// Returns whether any command adds data, according to the function of the replicated state.
    pub(crate) fn adds_data(&self, adds_data: fn(&[u8]) -> bool) -> bool {
        let mut commands = self.iter().flatten();
        commands.any(|command| self.kind.adds_data(command, adds_data))
    }

    /// Returns whether the commands require [`min_voters`](crate::Config::min_voters). Placeholders
    /// do not, so that pending calls can end. Neither does a restore, because the backup is another
    /// copy of its data, and it may be the way to bring the group back.
    pub(crate) fn need_min_voters(&self) -> bool {
        self.kind != CommandKind::Restore && self.iter().any(|command| command.is_some())
    }

    /// Replaces the commands that add data with the placeholders of cancelled commands.
    pub(crate) fn without_data(&self, adds_data: fn(&[u8]) -> bool) -> Self {
        let mut commands = CommandsBuilder::with_kind(self.kind);
        for command in self.iter() {
            match command.filter(|it| !self.kind.adds_data(it, adds_data)) {
                Some(command) => commands.push(command),
                None => commands.push_cancelled(),
            }
        }
        commands.take()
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

/// The maximum valid sequence number. No session reaches it, and counting up from it cannot
/// overflow.
pub(crate) const SEQUENCE_MAX: Sequence = Sequence(u64::MAX / 2);

/// The maximum size of a command in bytes.
pub const COMMAND_LEN_MAX: usize = 8 << 20;
