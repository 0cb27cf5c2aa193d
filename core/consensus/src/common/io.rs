//! What happens to the machine, and what it wants done.

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::time::Instant;

use super::config::LeadershipPreference;
use super::conflict::Conflict;
use super::creation::{Claim, Creation};
use super::entry::{Commands, SessionId};
use super::messages::Envelope;
use super::outputs::Outputs;
use super::remains::Stalled;
use super::rules::Difference;
use super::store::{StorageError, Write};
use super::types::{Generation, Index, Member, Position, Sequence, Term, Version};

/// What happens to the machine.
#[derive(Clone, Debug)]
pub enum Input {
    /// There is a bond with the peer: messages can be sent to it.
    Bonded(PeerId),
    /// There is a bond with a peer that has not proved that it may write, in a group where that has to be proved. It is
    /// served, but never a voter, and nothing that it says of the group counts.
    BondedReader(PeerId),
    /// There is none any more.
    Unbonded(PeerId),
    /// The node of a bonded peer is heard, and from now on it is said when it no longer is: [at once](Self::Silent), or by the end of the bond.
    /// Where that is so of all members, a group in which nothing happens needs hardly any heartbeats.
    Heard(PeerId),
    /// The node of a bonded peer is not heard any more: it may be gone.
    Silent(PeerId),
    /// A message from a bonded peer.
    Message(PeerId, Envelope),
    /// All writes up to this one are durable.
    Persisted(WriteId),
    /// A write failed; what the disk holds of it is unknown.
    PersistFailed(StorageError),
    /// Creates a generation. Ignored unless the node is a [candidate](Claim::Candidate).
    Create(Creation),
    /// The bootstrap quorum has registered this generation and knows of no rival.
    Confirm(Generation),
    /// These generations were deleted. A member of one of them deletes its state.
    Deleted(Vec<Generation>),
    /// This node has deleted the group. The member stops and deletes its state.
    Delete,
    /// A command of this node's, to be applied exactly once.
    Execute(CallId, Bytes),
    /// Commands of this node's, each to be applied exactly once. The calls are numbered from this one on; no command
    /// is longer than [`COMMAND_LEN_MAX`](crate::COMMAND_LEN_MAX), and each is a command: none stands in the place of
    /// one that was given up.
    ExecuteMany(CallId, Commands),
    /// Like [`ExecuteMany`](Self::ExecuteMany), but the commands are appended only by this member,
    /// and only while it leads this term. Otherwise they end with [`Rejection::NotLeader`].
    ExecuteInTerm(Term, CallId, Commands),
    /// The caller of a command waits no longer; if it was not applied yet, it is not to be.
    GiveUp(CallId),
    /// A linearizable read.
    Read(ReadId),
    /// Transfers leadership to this voter, or to the most preferred one. The result is reported by
    /// [`Event::TransferEnded`]. Ignored until the result of the previous request is reported.
    TransferLeadership(Option<PeerId>),
    /// Changes this member's leadership preference. Ignored at a member that may only read.
    SetPreference(LeadershipPreference),
    /// An operator says that a voter is gone for good: the leader is to remove it. Ignored where the leader hears it.
    Remove(PeerId),
    /// Leaves the group permanently, once the other members can continue without this one. The
    /// request is [refused](Event::LeaveRefused) if no other member can take over the data.
    Leave,
    /// Like [`Leave`](Self::Leave), but the request is also refused at this deadline.
    LeaveBy(Instant),
    /// The member stops gracefully, at this deadline at the latest. A durable member transfers its
    /// leadership, and its vote if a learner can take it. An in-memory member leaves the group.
    ShutDownBy(Instant),
    /// The node waits until it [may be stopped](crate::Status::may_stop).
    AskToStop,
    /// The node ends now, and is never the same member again: the last input.
    Depart,
    /// An operator wants a group that [has lost its quorum](Event::Stalled) to go on from what is left, without proof that the
    /// others are gone. Ignored where it goes on by itself, and at a member that may only read.
    Recover,
    /// An operator keeps this generation of a [conflict](crate::Status::conflict) and discards the
    /// other. Ignored at a reader, and if the generation to keep has no reachable leader.
    Resolve(Generation),
}

/// What the machine wants done.
#[derive(Clone, Debug)]
pub enum Output {
    /// Send to a bonded peer. May be lost; nothing rests on its arrival.
    Send(PeerId, Envelope),
    /// Write, and say when it is durable. Writes are numbered without gaps; carried out in order.
    Persist(WriteId, Box<Write>),
    /// The node's claim has changed. The initial claim is [`Claim::None`].
    Claim(Claim),
    /// Store a backup of durable state that is about to be replaced. The backup must be durable
    /// before any later [write](Self::Persist) starts. If it fails, report
    /// [`Input::PersistFailed`].
    Backup(Box<Replaced>),
    /// Tell whoever is interested.
    Event(Event),
    /// Calls have ended, from this one on: as many as the outcome [tells of](Outcome::count).
    Ended(CallId, Outcome),
    /// The state now shows all that the read must see: read it before the next input.
    ReadReady(ReadId, Version),
    /// The read cannot be answered.
    ReadFailed(ReadId, ReadError),
    /// A peer that may only read has said what only writers say. None that keeps to the protocol does: end the bond.
    Overstepped(PeerId),
    /// The machine does nothing any more.
    Stopped(StopReason),
}

impl Output {
    /// The calls that have ended, if that is what it says, and how each of them has.
    pub fn completions(&self) -> impl Iterator<Item = (CallId, Outcome)> {
        let ended = match self {
            Self::Ended(first, outcome) => Some((first.0, outcome)),
            _ => None,
        };
        let calls = ended
            .into_iter()
            .flat_map(|(first, outcome)| (first..).zip(outcome.each()));
        calls.map(|(call, outcome)| (CallId(call), outcome))
    }
}

/// Numbers the writes of one machine, from 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteId(pub u64);

/// Names a call of `Execute`; chosen by the caller, never used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);

/// Names a read; chosen by the caller, never used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(pub u64);

/// The outcome of commands, from the log to the caller: of one, or of several that were made together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// All of them were applied, once, in one entry, with these outputs.
    Applied(Version, Outputs),
    /// It was applied once, but what the state machine gave is no longer kept.
    OutputLost {
        /// The session.
        session: SessionId,
        /// Its place there.
        sequence: Sequence,
    },
    /// It was given up before it was applied, and never will be.
    GivenUp,
    /// It was refused before anything was done for it.
    Rejected(Rejection),
    /// It may have been applied or not: the session ended, or the node stopped.
    Unknown,
    /// The generation was discarded for another: whatever became of the command there, it is not part of what
    /// goes on.
    Discarded {
        /// The one that has ended.
        generation: Generation,
        /// The one that goes on.
        into: Generation,
    },
}

impl Outcome {
    /// How many commands it tells of.
    #[must_use]
    pub fn count(&self) -> usize {
        match self {
            Self::Applied(_, outputs) => outputs.len(),
            _ => 1,
        }
    }

    /// The same for each of them by itself.
    pub fn each(&self) -> impl Iterator<Item = Self> {
        (0..self.count()).map(move |place| match self {
            Self::Applied(version, outputs) => {
                Self::Applied(*version, outputs.slice(place..place + 1))
            }
            outcome => outcome.clone(),
        })
    }
}

/// Why a command was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// It is too long.
    #[error("the command has {len} bytes; the limit is {limit}: split it")]
    TooLong {
        /// Its length.
        len: usize,
        /// The longest allowed.
        limit: usize,
    },
    /// Too much waits already.
    #[error("{waiting} commands wait for the group already; wait for some of them to end")]
    Busy {
        /// How many wait.
        waiting: usize,
    },
    /// This member may only read.
    #[error("this node may only read: the group's write key is needed to write")]
    ReadOnly,
    /// The command is bound to a term that this member does not lead, or no longer leads.
    #[error("this node is not the leader of the command's term")]
    NotLeader,
    /// The member's generation is sealed until an operator resolves a conflict.
    #[error("{0}")]
    Conflict(Conflict),
    /// The machine has stopped.
    #[error("the group has stopped on this node")]
    Stopped,
}

/// Why a read was not answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// Too many wait already.
    #[error("too many reads wait for the group already; wait for some of them to end")]
    Busy,
    /// The generation that it was asked of was discarded for another.
    #[error("the group has switched to another generation; retry the read")]
    Discarded,
    /// The member's generation is sealed until an operator resolves a conflict.
    #[error("{0}")]
    Conflict(Conflict),
    /// No majority confirmed in time that the leader still leads.
    #[error("no majority of the group's voters answered in time; try again")]
    TimedOut,
    /// The machine has stopped.
    #[error("the group has stopped on this node")]
    Stopped,
}

/// Why a machine does nothing any more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// The disk failed.
    Storage(StorageError),
    /// It left the group.
    Left,
    /// The group was deleted.
    Deleted,
    /// The member has shut down without leaving the group.
    ShutDown,
    /// A snapshot cannot be read by this state machine.
    Snapshot(String),
    /// An option of this node is not that of the group.
    Differs(Difference),
    /// The local state differs from that of a majority of the voters at this log index.
    Diverged(Index),
}

/// The reason why a member cannot leave its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaveRefusal {
    /// The member is the only durable voter, and no other member has taken over its data.
    LastCopy,
    /// The group has no leader, or the remaining voters would lack a reachable majority.
    NoQuorum,
}

/// The reason why a leadership transfer has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    /// This node is not the leader. The transfer was not started.
    #[error("failed to transfer leadership: this node is not the leader")]
    NotLeader,
    /// The target is not a voter. The transfer was not started.
    #[error("failed to transfer leadership: {} is not a voter", .0.short())]
    NotAVoter(PeerId),
    /// The target is unreachable, lagging, stopping or an observer. The transfer was not started.
    #[error(
        "failed to transfer leadership: {} is unreachable, lagging, stopping or an observer",
        .0.short()
    )]
    Unavailable(PeerId),
    /// No other voter is reachable, the most preferred ones are lagging, or this node is reluctant
    /// and no voter is more preferred. The transfer was not started.
    #[error("failed to transfer leadership: no suitable voter is reachable and caught up")]
    NoCandidate,
    /// Another transfer is in progress, or has timed out within the last two election timeouts.
    /// The transfer was not started.
    #[error(
        "failed to transfer leadership: another transfer is in progress or has just timed out; \
         retry later"
    )]
    Busy,
    /// The target was not elected in time. Leadership may still change.
    #[error("the leadership transfer timed out; leadership may still change")]
    TimedOut,
    /// This member won the election instead of the target.
    #[error("failed to transfer leadership: {} was elected instead", .0.short())]
    OtherElected(PeerId),
    /// The group has stopped on this node. The target may have been elected.
    #[error("failed to transfer leadership: the group has stopped on this node")]
    Stopped,
}

/// What others may want to know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The node belongs to a generation now.
    Joined(Generation),
    /// The node has left a generation that was deleted, or that has lost its quorum before the node
    /// received any entry.
    LeftGeneration(Generation),
    /// It follows this leader now; `None` while it knows of none.
    Leader(Term, Option<Member>),
    /// The log is committed up to here, and applied.
    Committed(Index),
    /// A snapshot was installed: the state has moved here without applying what lies between.
    Restored(Index),
    /// It votes now, or no longer.
    Voting(bool),
    /// A requested leadership transfer has elected this peer, or has failed.
    TransferEnded(Result<PeerId, TransferError>),
    /// A request to leave has failed. The member keeps running.
    LeaveRefused(LeaveRefusal),
    /// The generation that it belonged to was discarded for another, to which it belongs now. Its state machine
    /// is as it was before any command. Calls and reads that were open end as discarded. A member that may only read also
    /// gives one up that has not ended, as far as is known, where all those that may write are elsewhere.
    Discarded(Box<Discarded>),
    /// The group has lost its quorum: so many voters are silent that nobody can be elected, and it is not proved that they
    /// are gone. Told once; what is missing may change.
    Stalled(Box<Stalled>),
    /// The group goes on in another generation, from what was left of the one before. Calls that had been sent end as
    /// unknown, and reads are asked again.
    Recovered(Box<Recovery>),
    /// A peer has incompatible options, so the two nodes ignore each other.
    Differs(PeerId, Difference),
    /// The state of this voter differs from the local state at this log index, and no majority
    /// shows which one is correct. Reported once per peer and generation.
    Diverged(PeerId, Index),
}

/// How a member's group has gone on after too many of its voters were gone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovery {
    /// The generation that could not go on, and how far the member had applied its log.
    pub parent: Version,
    /// The one that goes on.
    pub generation: Generation,
    /// Where the log ended that it goes on from. What lay above, or in its place elsewhere, is lost.
    pub at: Position,
    /// It was proved that the one before could not go on; else an operator has said so, or `recover_after` has passed.
    pub is_proved: bool,
    /// The state that the member had, as chunks for [`StateMachine::restore`](crate::StateMachine::restore). `None` where
    /// all that it knew to be committed is part of what goes on.
    pub state: Option<Vec<Bytes>>,
}

/// The state that a member has discarded, and how far it had come.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Discarded {
    /// The generation that has ended, and how far the member had applied its log.
    pub version: Version,
    /// The generation that goes on.
    pub into: Generation,
    /// Commands of clients that the state holds.
    pub commands: u64,
    /// Commands of clients that were applied in that generation in all: more than the state holds where the
    /// member was told of the end before it had applied everything.
    pub total_commands: u64,
    /// The state that was discarded, as chunks for [`StateMachine::restore`](crate::StateMachine::restore).
    pub state: Vec<Bytes>,
}

/// Durable state that a member is about to replace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replaced {
    /// The last entry that the state includes.
    pub version: Version,
    /// The state, as chunks for [`StateMachine::restore`](crate::StateMachine::restore).
    pub state: Vec<Bytes>,
}
