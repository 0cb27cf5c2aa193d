//! Log entries and their payloads.

use serde::{Deserialize, Serialize};

use super::commands::{CommandKind, Commands, CommandsBuilder};
use super::configuration::Configuration;
use super::conflict::Summary;
use super::genesis::Genesis;
use super::rules::Rules;
use crate::ids::{Generation, Index, LogTime, Member, NodeName, Position, Run, Sequence, Term};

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
                | Payload::RetainingSeal { .. }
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
        /// The position of the entry that made the seal. Any other seal remains.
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
    /// Seals this generation like [`Sealed`](Self::Sealed), but retains the writes that `target`
    /// lacks until an operator decides, even in memory. The entry needs release 4.
    RetainingSeal {
        /// The latest known summary of the other generation.
        target: Box<Summary>,
    },
}

/// The retention limits, and the events that exceed them. They are part of the log, so that all
/// members retain the same events, and an event that a member lacks is known to be lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct EventLimits {
    /// The offset before which the leader's files exceed the limits on size and age.
    pub floor: u64,
    /// The limits from which `floor` was computed.
    pub retention: crate::entries::Retention,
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
        numbers.contains(&self.first)
            && (1..=crate::entries::BATCH_COUNT_MAX).contains(&self.commands.count())
            && self.commands.is_well_formed()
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

/// The maximum valid sequence number. No session reaches it, and counting up from it cannot
/// overflow.
pub(crate) const SEQUENCE_MAX: Sequence = Sequence(u64::MAX / 2);
