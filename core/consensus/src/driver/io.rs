//! The inputs and outputs of a group's state machine.

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::text::DisplayText;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::WireVersion;

use super::creation::{Claim, Creation};
use super::jobs::{Job, JobId, JobResult};
use crate::application::Outputs;
use crate::config::LeadershipPreference;
use crate::entries::{Commands, Conflict, Deletions, Difference, SessionId};
use crate::event_log::{EventBatch, EventStatus};
use crate::ids::{Generation, Index, Member, Position, Sequence, Term, Version};
use crate::limits::NodeLimits;
use crate::messages::{Envelope, QuorumLoss};
use crate::storage::{Damage, InstallError, StorageError, Write};

/// An input to a group's state machine.
#[derive(Debug)]
pub enum Input {
    /// A bond with the peer was established, so messages of this wire version can be sent to it.
    Bonded(PeerId, WireVersion),
    /// The bond with the peer has ended.
    Unbonded(PeerId),
    /// The failure detector reports a bonded peer as reachable. If the peer fails later, the driver
    /// will report that with [`Unreachable`](Self::Unreachable) or by ending the bond. An idle
    /// group can quiesce once all members are reported as reachable.
    Reachable(PeerId),
    /// The process did not run in this period. The input must precede the messages that have
    /// arrived during the pause.
    Paused(std::ops::Range<Instant>),
    /// The failure detector reports a bonded peer as unreachable. The peer may have failed.
    Unreachable(PeerId),
    /// A part of a long message from a bonded peer has arrived.
    Receiving(PeerId),
    /// A message from a bonded peer.
    Message(PeerId, Envelope),
    /// All writes up to this one are durable.
    Persisted(WriteId),
    /// A write has failed, and the state of the disk is unknown.
    PersistFailed(StorageError),
    /// A job has finished.
    JobFinished(JobId, JobResult),
    /// Stored data cannot be read. The member writes it again from memory, or fetches it from other
    /// members.
    Damaged(Damage),
    /// A backup no longer prevents the event store from removing events.
    EventsUnpinned,
    /// The group's share of the node's disk or memory has changed.
    Limits(NodeLimits),
    /// An operator declares the events at these offsets lost. Ignored unless the leader lacks all
    /// of them, and no member that is connected to the leader has any of them.
    DeclareEventsLost(std::ops::Range<u64>),
    /// Creates a generation. Ignored unless the node is a [candidate](Claim::Candidate).
    Create(Creation),
    /// The bootstrap quorum has registered this generation and knows of no rival.
    Confirm(Generation),
    /// These generations were deleted, according to a source that the driver has verified. A member
    /// of one of them erases its state.
    Deleted(Box<Deletions>),
    /// Requests that the leader append the deletion of the group, and repeats the request until
    /// this deadline. The member stops once the deletion is committed.
    DeleteBy(Instant),
    /// The store holds only the record of a deletion. A node without a generation writes that
    /// record again, which repairs any damage to it, and stops.
    RewriteRecord,
    /// Submits a command, which is applied exactly once.
    Execute(CallId, Bytes),
    /// Submits several commands, each of which is applied exactly once. Their calls are numbered
    /// consecutively from this id. No command may exceed
    /// [`COMMAND_LEN_MAX`](crate::entries::COMMAND_LEN_MAX) or be a cancellation placeholder.
    ExecuteMany(CallId, Commands),
    /// Like [`ExecuteMany`](Self::ExecuteMany), but the commands are appended only by this member,
    /// and only while it leads this term. Otherwise they end with [`Rejection::NotLeader`].
    ExecuteInTerm(Term, CallId, Commands),
    /// Cancels a command, unless it has already been applied.
    Cancel(CallId),
    /// Starts a linearizable read, which fails unless a quorum confirms it within the query
    /// timeout. A confirmed read waits for the replica until the longer of the query timeout and
    /// this duration has passed since its start.
    Read(ReadId, Duration),
    /// Transfers leadership to this voter, or to the most preferred voter if `None`. The result is
    /// reported by [`Event::TransferEnded`]. Ignored until the result of the previous request is
    /// reported.
    TransferLeadership(Option<PeerId>),
    /// Changes this member's leadership preference.
    SetPreference(LeadershipPreference),
    /// An operator requests the removal of a permanently failed voter. Ignored if the leader can
    /// reach that voter.
    Remove(PeerId),
    /// Leaves the group permanently, once the other members can continue without this one. The
    /// request is [refused](Event::LeaveRefused) if no other member can take over the data.
    Leave,
    /// Like [`Leave`](Self::Leave), but the request is also refused at this deadline.
    LeaveBy(Instant),
    /// Stops the member gracefully, no later than this deadline. A durable member transfers its
    /// leadership, and a learner replaces it as a voter if possible. An in-memory member leaves the
    /// group.
    ShutDownBy(Instant),
    /// Stops the member immediately and without a change of the voters. The node is about to start
    /// the member again with another state machine, or to erase its copy.
    Restart,
    /// Sets whether the application has stopped using the group. A standby member continues to
    /// vote and to apply entries, but other members are preferred as voters and as the leader.
    Standby(bool),
    /// Ends the member if it belongs to no generation and has no damaged data.
    Abandon,
    /// The node is exiting and will never return as the same member. This is the last input.
    Depart,
    /// An operator forces the recovery of a group that [has lost its quorum](Event::QuorumLost),
    /// even without proof that the missing voters have failed. Ignored if the group is available,
    /// or if it recovers automatically.
    Recover,
    /// An operator keeps this generation of a [conflict](crate::driver::Status::conflict) and
    /// discards the other generation. Ignored if the generation to keep has no reachable leader.
    /// A member with a [stale copy](crate::driver::Status::created_again) discards that copy.
    Resolve(Generation),
}

/// An action that the driver must perform for a group's state machine.
#[derive(Debug)]
pub enum Output {
    /// Send a message to a bonded peer. Safety does not depend on its delivery.
    Send(PeerId, Envelope),
    /// Persist a write, and report when it is durable. Writes are numbered consecutively and must
    /// be performed in order.
    Persist(WriteId, Box<Write>),
    /// The node's claim has changed. The initial claim is [`Claim::None`].
    Claim(Claim),
    /// The generations that are known to be deleted have changed. Initially, there are none.
    Deleted(Box<Deletions>),
    /// Run a job, and report its result. Jobs may run concurrently and finish in any order.
    Job(JobId, Job),
    /// The state machine's events have changed. The batches are the newest events, which readers
    /// may receive before they are stored.
    Events(Box<EventStatus>, Vec<EventBatch>),
    /// Publish an event to subscribers.
    Event(Event),
    /// Consecutive calls have completed, starting with this one. [`Outcome::count`] returns their
    /// number.
    Ended(CallId, Outcome),
    /// The state includes all writes that the read must observe. Perform the read before the next
    /// input.
    ReadReady(ReadId, Version),
    /// The read has failed.
    ReadFailed(ReadId, ReadError),
    /// The state machine has stopped permanently.
    Stopped(StopReason),
}

impl Output {
    /// Returns each call that this output completes, together with its outcome.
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

/// The sequence number of a write within one state machine, starting at 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteId(pub u64);

/// The id of an `Execute` call. The caller chooses it and never reuses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);

/// The id of a read. The caller chooses it and never reuses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(pub u64);

/// The outcome of one command, or of several commands that were submitted together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The commands were applied exactly once, in one entry, and produced these outputs.
    Applied(Version, Outputs),
    /// The command was applied exactly once, but its output has been evicted.
    OutputLost {
        /// The session.
        session: SessionId,
        /// The command's sequence number in the session.
        sequence: Sequence,
    },
    /// The command was cancelled and will never be applied.
    Cancelled,
    /// The command was rejected and had no effect.
    Rejected(Rejection),
    /// The command may or may not have been applied, because the session ended or the node stopped.
    Unknown,
    /// The generation was discarded in favor of another one. Even if the command was applied, it is
    /// not part of the surviving state.
    Discarded {
        /// The discarded generation.
        generation: Generation,
        /// The surviving generation.
        into: Generation,
    },
}

impl Outcome {
    /// Returns the number of commands that this outcome covers.
    #[must_use]
    pub fn count(&self) -> usize {
        match self {
            Self::Applied(_, outputs) => outputs.len(),
            _ => 1,
        }
    }

    /// Splits this outcome into one outcome per command.
    pub fn each(&self) -> impl Iterator<Item = Self> {
        (0..self.count()).map(move |offset| match self {
            Self::Applied(version, outputs) => {
                Self::Applied(*version, outputs.slice(offset..offset + 1))
            }
            outcome => outcome.clone(),
        })
    }
}

/// The reason why a command was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// The command exceeds the size limit.
    #[error("command of {len} bytes exceeds the maximum of {limit}; split it")]
    TooLong {
        /// The command's size in bytes.
        len: usize,
        /// The maximum size in bytes.
        limit: usize,
    },
    /// Too many commands are pending.
    #[error("{waiting} commands are already pending; retry after some have completed")]
    Busy {
        /// The number of pending commands.
        waiting: usize,
    },
    /// The command adds data, and this member or too many voters lack the space for it.
    #[error("the disk is full")]
    DiskFull,
    /// The group has fewer voters than [`min_voters`](crate::config::Config::min_voters).
    #[error("the group has fewer voters than min_voters")]
    NotEnoughVoters,
    /// The gateway of a client cannot decode the command.
    #[error("the members cannot decode the command: {0}")]
    Invalid(DisplayText),
    /// The client has not proved the group's write key.
    #[error("this client is read-only; writing requires the group's write key")]
    ReadOnly,
    /// The command is bound to a term that this member does not lead, or no longer leads.
    #[error("this node is not the leader of the command's term")]
    NotLeader,
    /// The member's generation is sealed until an operator resolves a conflict.
    #[error("{0}")]
    Conflict(Conflict),
    /// The group has stopped on this node.
    #[error("the group has stopped on this node")]
    Stopped,
}

/// The reason why a read has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// Too many reads are pending.
    #[error("too many reads are pending; retry after some have completed")]
    Busy,
    /// The generation was discarded in favor of another one while the read was pending.
    #[error("the group has switched to another generation; retry the read")]
    Discarded,
    /// The member's generation is sealed until an operator resolves a conflict.
    #[error("{0}")]
    Conflict(Conflict),
    /// No quorum confirmed the leader in time.
    #[error("timed out waiting for a quorum to confirm the read; retry it")]
    TimedOut,
    /// The read was confirmed, but the replica did not apply the earlier commands in time.
    #[error("timed out waiting for the replica to catch up")]
    Lagging,
    /// The group has stopped on this node.
    #[error("the group has stopped on this node")]
    Stopped,
}

/// The reason why a group's state machine has stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// The disk failed.
    Storage(StorageError),
    /// The member has left the group.
    Left,
    /// The group was deleted.
    Deleted,
    /// The member has shut down without leaving the group.
    ShutDown,
    /// The application's state machine cannot restore a snapshot.
    Snapshot(String),
    /// An option of this node is incompatible with the group.
    Differs(Difference),
    /// The local state differs from that of a majority of the voters at this log index.
    Diverged(Index),
    /// The leader has committed another entry at this index than the member has applied.
    HistoryConflict(Index),
    /// The state machine has emitted other events than a majority of the voters, or than this
    /// member has stored.
    EventsDiffer {
        /// The offset from which the events may differ.
        offset: u64,
    },
}

/// The reason why a member cannot leave its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaveRefusal {
    /// The member is the only durable voter, and no other member has taken over its data.
    LastCopy,
    /// The member does not reach a majority of the other voters.
    NoQuorum,
    /// The member is not connected to a leader.
    NoLeader,
    /// The leader has not cleared the member in time, for a reason that the member does not know.
    Unconfirmed,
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
    /// The target is unreachable, lagging, stopping or an observer. Alternatively, it would return
    /// the leadership, because its disk is full or its application neither has a handle nor hosts
    /// the group. The transfer was not started.
    #[error(
        "failed to transfer leadership: {} is unreachable, lagging, stopping or an observer, has a \
         full disk, or does not have the group open",
        .0.short()
    )]
    Unavailable(PeerId),
    /// No voter is a suitable target, so the transfer was not started. There are three possible
    /// causes. All other voters are [unavailable](Self::Unavailable), the most preferred voters are
    /// lagging, or this node is a reluctant leader and no voter has a higher leadership preference.
    #[error(
        "failed to transfer leadership: no suitable voter is reachable, is caught up and has the \
         group open"
    )]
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

smalti_base::classify! {
    type TransferError {
        Self::Unavailable(_) | Self::NoCandidate => Unavailable,
        Self::Busy => Busy,
        Self::TimedOut => TimedOut,
        Self::Stopped => Stopped,
        Self::NotLeader | Self::NotAVoter(_) | Self::OtherElected(_) => FailedPrecondition,
    } applied if |error| matches!(error, Self::TimedOut | Self::OtherElected(_) | Self::Stopped);
}

/// A state change that subscribers can observe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The node has joined a generation.
    Joined(Generation),
    /// The node has left a generation. Either the generation was deleted, or it lost its quorum
    /// while this node's log was still empty.
    LeftGeneration(Generation),
    /// The leader has changed. It is `None` while no leader is known.
    Leader(Term, Option<Member>),
    /// The log is committed and applied up to this index.
    Committed(Index),
    /// A snapshot was installed, which advanced the state to this index without applying the
    /// entries in between.
    Restored(Index),
    /// A downloaded snapshot could not be read. The member reads it again, or downloads it again if
    /// it is corrupt.
    RestoreFailed(StorageError),
    /// The member has given up its vote, and erases its copy to make room for a newer snapshot. It
    /// continues with that snapshot in a new incarnation.
    CopyErased,
    /// The member has become a voter (`true`) or a learner (`false`).
    Voting(bool),
    /// A requested leadership transfer has elected this peer, or has failed.
    TransferEnded(Result<PeerId, TransferError>),
    /// A request to leave has failed. The member keeps running.
    LeaveRefused(LeaveRefusal),
    /// The member has discarded its generation and joined another one. Its application state is
    /// reset to the initial state, and pending calls and reads end as discarded.
    Discarded(Box<Discarded>),
    /// The group has lost its quorum. Too many voters are missing to elect a leader, and either the
    /// group is durable or there is no proof that they have failed permanently. Reported once,
    /// although the set of missing voters may change.
    QuorumLost(Box<QuorumLoss>),
    /// The group has recovered into a new generation from the surviving state of the previous one.
    /// Calls that were already sent end as unknown, and reads are retried.
    Recovered(Box<Recovery>),
    /// The member has started with damaged data, which the string describes.
    Suspended(String),
    /// A peer has incompatible options, so the two nodes ignore each other.
    Differs(PeerId, Difference),
    /// The state or the events of this voter differ from the local ones at this log index, and no
    /// majority shows which are correct. Reported once per peer and generation.
    Diverged(PeerId, Index),
}

/// The result of a recovery after the loss of a quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovery {
    /// The generation that lost its quorum, and the member's applied index in it.
    pub parent: Version,
    /// The new generation.
    pub generation: Generation,
    /// The end of the recovered log. Later or conflicting entries in other logs are lost.
    pub at: Position,
    /// Whether an in-memory group has recovered on proof that the parent cannot regain its quorum.
    /// If not, an operator forced the recovery or `recover_after` elapsed.
    pub is_proved: bool,
    /// The member's previous state, as chunks for
    /// [`ReplicatedState::restore`](crate::application::ReplicatedState::restore). It is `None` if
    /// the new generation includes every entry that the member knew to be committed.
    pub state: Option<Vec<Bytes>>,
}

/// The state that a member has discarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Discarded {
    /// The discarded generation, and the member's applied index in it.
    pub version: Version,
    /// The surviving generation.
    pub into: Generation,
    /// The number of client commands in the discarded state.
    pub commands: u64,
    /// The total number of client commands that the generation has applied. It exceeds `commands`
    /// if the member learned that the generation had ended before applying all of its entries. It
    /// is too low if the generation was reopened and the member has not learned of that.
    pub total_commands: u64,
    /// The state, as chunks for
    /// [`ReplicatedState::restore`](crate::application::ReplicatedState::restore).
    pub state: Vec<Bytes>,
}

impl From<InstallError> for StopReason {
    fn from(error: InstallError) -> Self {
        match error {
            InstallError::Invalid(error) => Self::Snapshot(error.0),
            InstallError::Storage(error) => Self::Storage(error),
        }
    }
}
