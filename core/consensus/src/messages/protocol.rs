//! The messages that members exchange.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, Incarnation, PeerId};
use smalti_base::time::Duration;
use smalti_base::wire::{WireVersion, bounded_list};

use super::surviving_state::{MEMBERS_MAX, NAMED_MAX, SurvivingState};
use crate::application::EventCheckpoint;
use crate::config::{FETCH_BATCH_MAX, LeadershipPreference};
use crate::entries::{Batch, Deletions, Entry, Seal, SharedOptions, Summary, Winner};
use crate::event_log::{EventBatch, EventRange, OrderDigest};
use crate::ids::{Generation, Index, Member, NodeName, Position, Run, Runs, Term, Zone};
use crate::limits::DiskLevel;
use crate::storage::Manifest;

/// The maximum number of log entries in a message. Appends have a lower
/// [limit](crate::config::ReplicationLimits::append_entries) than fetches.
const ENTRIES_MAX: usize = FETCH_BATCH_MAX as usize;

/// The maximum number of batches of commands or of events in a message.
pub(crate) const BATCHES_MAX: usize = 16_384;

/// A message together with its sender and addressee.
///
/// The envelope identifies stale messages. While a message is in flight, either peer may start a
/// new incarnation and the group may start a new generation.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Envelope {
    /// The incarnation of the sender. The peer itself is known from the bond.
    pub from: Incarnation,
    /// The run of the sender. Messages from earlier runs are dropped.
    pub run: Run,
    /// The incarnation of the addressee. It is `None` only in a [`Message::Hello`] whose sender has
    /// not heard from the addressee yet.
    pub to: Option<Incarnation>,
    /// The generation of the sender, or `None` if it has not joined one.
    pub generation: Option<Generation>,
    /// The message.
    pub message: Message,
}

impl Envelope {
    /// Returns whether the transport may delay the message briefly, to batch it with the heartbeats
    /// of other groups. No request waits for such a message.
    #[must_use]
    pub fn can_wait(&self) -> bool {
        match &self.message {
            Message::Append(append) => append.can_wait,
            Message::AppendReply(reply) => reply.can_wait,
            // `Quiesce` is sent along with an append, and may be delayed with it. If that append is
            // urgent, the transport sends `Quiesce` immediately, ahead of the append.
            Message::Quiesce { .. } => true,
            _ => false,
        }
    }

    /// Returns the approximate size of the message's log entries in bytes.
    #[must_use]
    pub fn entries_size(&self) -> usize {
        match &self.message {
            Message::Append(append) => append.entries.iter().map(Entry::size).sum(),
            _ => 0,
        }
    }

    /// Returns the urgency with which the transport sends the message.
    #[must_use]
    pub fn priority(&self) -> Priority {
        match &self.message {
            _ if self.can_wait() => Priority::Deferred,
            // A member ignores other messages until it has the sender's hello, so they must not
            // overtake the hello, nor should the hello overtake the schema.
            Message::Hello(_)
            | Message::AppVersion(_)
            | Message::PreVote(_)
            | Message::RequestVote(_)
            | Message::Vote(_)
            | Message::TimeoutNow { .. }
            | Message::Heartbeat { .. }
            | Message::HeartbeatReply { .. }
            | Message::AppendReply(_)
            | Message::ReadIndex { .. }
            | Message::ReadIndexReply { .. } => Priority::Control,
            // This includes empty appends and forward probes. If they overtook the messages to
            // which they refer, those messages would appear to be lost.
            _ => Priority::Normal,
        }
    }
}

/// The urgency of a message on a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// The message is sent in order, and may be delayed briefly to share a frame with others.
    Deferred,
    /// The message is sent in order, as soon as possible.
    Normal,
    /// The message is short, and overtakes a backlog. No later message overtakes it.
    Control,
}

/// A message between members. Unless noted otherwise, a message from another generation or for
/// another incarnation is dropped.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Message {
    /// Describes the sender. Sent when a bond is established and when the description changes, and
    /// repeated until the addressee acknowledges it. Processed in any generation.
    Hello(Box<Hello>),
    /// The version of a member's application. Processed in any generation and incarnation.
    AppVersion(Box<VersionAnnouncement>),
    /// A digest of the sender's replica at a log index. Processed in any incarnation.
    StateDigest {
        /// The index of the last entry that the state includes.
        index: Index,
        /// The digest of the state or of the events.
        digest: ReplicaDigest,
    },
    /// Requests a pre-vote, which changes neither member's term (Ongaro 2014, section 9.6).
    PreVote(VoteRequest),
    /// Requests a vote.
    RequestVote(VoteRequest),
    /// The response to a vote or pre-vote request.
    Vote(Vote),
    /// Raft's `AppendEntries` request, which also serves as the heartbeat.
    Append(Append),
    /// The response to an append.
    AppendReply(AppendReply),
    /// Instructs the addressee to start an election immediately (Ongaro 2014, section 3.10).
    TimeoutNow {
        /// The leader's term. The message is ignored in any other term.
        term: Term,
        /// The demoted learners that are caught up. The next leader continues their probations.
        #[serde(deserialize_with = "bounded_list::vec::<_, _, MEMBERS_MAX>")]
        probations: Vec<Probation>,
    },
    /// Forwards commands of the sender or of its clients to the leader.
    Forward {
        /// The batches, in sequence order.
        #[serde(deserialize_with = "bounded_list::vec::<_, _, BATCHES_MAX>")]
        batches: Vec<Batch>,
    },
    /// Requests that the leader open a session for the sender, or for one of its clients.
    OpenSession {
        /// The owner's run, as it is identified in the session table.
        run: Run,
        /// The client, unless the sender is the owner.
        client: Option<PeerId>,
    },
    /// The sender is not the leader, or is transferring its leadership.
    NotLeader {
        /// The sender's current term.
        term: Term,
        /// The leader that the sender knows.
        leader: Option<Member>,
    },
    /// Requests a read index from the leader.
    ReadIndex {
        /// The request id, which the reply echoes.
        id: u64,
    },
    /// The response to a read index request.
    ReadIndexReply {
        /// The request id.
        id: u64,
        /// An index that covers all writes that were acknowledged before the request.
        index: Index,
    },
    /// Requests committed entries.
    Fetch {
        /// The index of the first entry.
        first: Index,
        /// The index of the last entry.
        last: Index,
    },
    /// Consecutive committed entries. There are fewer than requested if the rest would exceed the
    /// size limit or is not committed.
    Fetched {
        /// The index of the first requested entry.
        first: Index,
        /// The entries that the source has, starting at `first`.
        #[serde(deserialize_with = "bounded_list::vec::<_, _, ENTRIES_MAX>")]
        entries: Vec<Entry>,
        /// The source's commit index.
        commit: Index,
    },
    /// The requested entries were compacted or are not committed yet.
    EntriesUnavailable {
        /// The index of the first requested entry.
        first: Index,
        /// The source's first retained index. It exceeds the last index if the log is empty.
        first_retained: Index,
        /// The source's commit index.
        commit: Index,
    },
    /// Requests the manifest of the latest snapshot.
    FetchManifest,
    /// The manifest, or `None` if there is no snapshot.
    Manifest(Option<Box<Manifest>>),
    /// Requests one chunk of a snapshot.
    FetchChunk {
        /// The position of the snapshot.
        position: Position,
        /// The number of the chunk.
        number: u32,
    },
    /// The response to a chunk request.
    Chunk {
        /// The position of the snapshot.
        position: Position,
        /// The number of the chunk.
        number: u32,
        /// The chunk, or `None` if the source does not have that snapshot.
        bytes: Option<Bytes>,
    },
    /// Requests retained events. Processed in any generation.
    FetchEvents {
        /// The generation whose history contains the events.
        generation: Generation,
        /// The events.
        range: EventRange,
    },
    /// The response to a request for events. Processed in any generation.
    Events {
        /// The requested events.
        range: EventRange,
        /// The first of those events, or the reason why the source cannot send them.
        reply: EventsReply,
    },
    /// An operator declares the events at these offsets lost.
    DeclareEventsLost(std::ops::Range<u64>),
    /// A message between two generations that may merge. Processed in any generation.
    Merge(Merge),
    /// Requests the manifest of a snapshot with which the sender can switch to the addressee's
    /// generation. Processed in any generation.
    FetchState {
        /// The summary of the sender's sealed generation. The snapshot must come from a generation
        /// that wins a conflict against the sealed one. With `None`, any snapshot is accepted.
        above: Option<Box<Summary>>,
    },
    /// A recovery probe or its response. Processed in any generation.
    Recovery(Box<ProbeMessage>),
    /// The leader has made all voter changes that the addressee's intent requires, so the addressee
    /// may finish starting, stopping or leaving. Repeated with each heartbeat.
    Cleared(Intent),
    /// The leave message, which ends the sender's incarnation. The sender neither votes nor
    /// acknowledges entries afterwards.
    Leave,
    /// The group is idle, so the leader suspends its regular heartbeats. Sent only if the failure
    /// detector monitors all members.
    Quiesce {
        /// The leader's term. The message is ignored in any other term.
        term: Term,
        /// The leader's latest round. A message from a later round ends the quiescence.
        round: u64,
        /// The minimum time for which the addressee waits for the next heartbeat.
        leader_timeout: Duration,
    },
    /// Asserts the sender's leadership while its appends may be delayed by a backlog. The message
    /// refers only to acknowledged entries, so it can overtake the appends.
    Heartbeat {
        /// The leader's term.
        term: Term,
        /// The leader's latest [round](Append::round), or [`Append::NO_ROUND`] if the heartbeat
        /// needs no reply.
        round: u64,
        /// The last committed entry that the addressee has acknowledged.
        commit: Position,
    },
    /// The response to a heartbeat. The sender follows the addressee in this term.
    HeartbeatReply {
        /// The term of the heartbeat.
        term: Term,
        /// The round of the heartbeat.
        round: u64,
    },
    /// Requests the leader's last log index, to determine whether forwarded commands were lost.
    ForwardProbe {
        /// The request id, which the reply echoes.
        id: u64,
    },
    /// The response to a forward probe.
    ForwardProbeReply {
        /// The request id.
        id: u64,
        /// An index that covers all commands that the leader accepted before the probe arrived.
        last: Index,
    },
    /// Requests that the leader append the deletion of the group.
    Delete,
    /// These generations were deleted. Sent by a member that learns of its generation's deletion,
    /// and in response to hellos and recovery probes. Processed in any generation and incarnation.
    Deleted(Box<Deletions>),
    /// The leader's latest configuration has this index, is committed, and does not include the
    /// addressee. Precedes [`Cleared`](Self::Cleared) if the addressee is leaving, and may be
    /// unable to store that configuration.
    Removed(Index),
}

/// A message that probes the surviving state of a generation without a leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "a message boxes the inquiry")]
pub enum ProbeMessage {
    /// Requests the addressee's surviving state.
    Request {
        /// The generation.
        of: Generation,
        /// The probe round, which the response echoes.
        round: u64,
        /// An entry that is known to be committed. The addressee reports whether it has it.
        floor: Position,
        /// Set if the group must recover even without proof that its quorum is permanently lost.
        forced: Option<ForceReason>,
        /// The promise that the addressee must make if it is an in-memory participant.
        promise: Option<RecoveryPromise>,
    },
    /// The response to a probe.
    Response {
        /// The probed generation.
        of: Generation,
        /// The probe round.
        round: u64,
        /// The sender's knowledge of the generation.
        surviving: SurvivingState,
    },
}

/// A promise to stop participating in a generation that provably cannot regain its quorum.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RecoveryPromise {
    /// The members that participate in the recovery.
    #[serde(deserialize_with = "bounded_list::set::<_, _, NAMED_MAX>")]
    pub participants: BTreeSet<Member>,
    /// The incarnations that have ended. Their in-flight messages are ignored from now on.
    #[serde(deserialize_with = "bounded_list::set::<_, _, NAMED_MAX>")]
    pub ended: BTreeSet<Member>,
}

impl RecoveryPromise {
    /// Returns the digest of the participants, which identifies their joint promise.
    pub(crate) fn digest(&self) -> Digest {
        let parts = self.participants.iter();
        let parts = parts.flat_map(|it| [&it.peer.as_bytes()[..], &it.incarnation.as_bytes()[..]]);
        Digest::of("smalti recover word", &parts.collect::<Vec<_>>())
    }
}

/// The reason why a group recovers without proof that its quorum is permanently lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ForceReason {
    /// [`recover_after`](crate::config::Config::recover_after) has elapsed. Durable members ignore
    /// this.
    Timeout,
    /// An operator has requested the recovery, which increments the epoch.
    Operator,
}

/// A message between two generations of one group.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Merge {
    /// A leader requests the summary of the addressee's generation.
    Request {
        /// The number of the request.
        round: u64,
    },
    /// The response, which is the result of a strong read.
    Summary {
        /// The number of the request.
        round: u64,
        /// The summary of the sender's generation.
        summary: Box<Summary>,
    },
    /// An operator's resolution of a conflict. It is sent to the leader of the generation that the
    /// operator keeps.
    Resolve {
        /// The generation to keep.
        keep: Generation,
        /// The generation to discard.
        discard: Generation,
        /// An epoch that the new epoch must exceed.
        epoch: u32,
    },
}

impl Message {
    /// Returns the wire version that has introduced the message. It is not sent to older peers.
    #[must_use]
    pub const fn since(&self) -> WireVersion {
        match self {
            Self::StateDigest {
                digest: ReplicaDigest::StateFingerprint(..) | ReplicaDigest::EventOrder(_),
                ..
            }
            | Self::Removed(_) => WireVersion::V18,
            _ => WireVersion::V17,
        }
    }

    /// Returns the highest term that the message mentions.
    pub(crate) fn term(&self) -> Option<Term> {
        let of_last = |entries: &[Entry]| entries.last().map_or(Term::ZERO, |entry| entry.term);
        match self {
            Self::PreVote(request) | Self::RequestVote(request) => {
                Some(request.term.max(request.last.term))
            }
            Self::Vote(Vote { term, seen, .. }) => Some(*term.max(seen)),
            Self::Append(append) => Some(append.term),
            Self::AppendReply(reply) => Some(reply.term),
            Self::TimeoutNow { term, .. }
            | Self::NotLeader { term, .. }
            | Self::Heartbeat { term, .. }
            | Self::HeartbeatReply { term, .. }
            | Self::Quiesce { term, .. } => Some(*term),
            Self::Fetched { entries, .. } => Some(of_last(entries)),
            Self::Manifest(Some(manifest)) => Some(manifest.position.term),
            Self::Recovery(recover) => match &**recover {
                ProbeMessage::Request { floor, .. } => Some(floor.term),
                ProbeMessage::Response { surviving, .. } => {
                    let part = surviving.log.as_ref();
                    part.map(|part| part.last.term.max(part.commit.term))
                }
            },
            _ => None,
        }
    }
}

impl Message {
    /// Returns whether the message is a successful reply to an append or a heartbeat.
    pub(crate) const fn is_append_ack(&self) -> bool {
        matches!(
            self,
            Self::AppendReply(AppendReply {
                outcome: AppendOutcome::Matched(_),
                ..
            }) | Self::HeartbeatReply { .. }
        )
    }
}

/// A source's response to [`Message::FetchEvents`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum EventsReply {
    /// The first of the requested events.
    Batches(#[serde(deserialize_with = "bounded_list::vec::<_, _, BATCHES_MAX>")] Vec<EventBatch>),
    /// The group no longer retains the first requested events.
    Trimmed {
        /// The offset after those events.
        end: u64,
    },
    /// The source should have the first requested events, but its copy is damaged or missing.
    Missing {
        /// The offset after those events.
        end: u64,
    },
    /// The source has not applied the first requested event.
    Behind,
}

/// The version of a member's application.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct VersionAnnouncement {
    /// The member that runs the version. It is either the sender or a member to which the addressee
    /// may not be connected.
    pub of: Member,
    /// The run in which the member runs the version.
    pub run: Run,
    /// The version.
    pub version: u32,
}

/// A digest that members compare to detect that a replica has diverged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ReplicaDigest {
    /// The [encoding version](crate::application::ReplicatedState::encoding_version) and the digest
    /// of the state. Only digests of equal versions are comparable.
    State(u32, Digest),
    /// The emitted events, which must be equal in all versions.
    Events(EventCheckpoint),
    /// The encoding version and the [fingerprint](crate::application::StateDigest::Fingerprint) of
    /// a state that is not canonical.
    StateFingerprint(u32, u64),
    /// The order of the sequences in the recent events.
    EventOrder(OrderDigest),
}

/// The lifecycle phase of a member, which the leader considers when it selects the voters.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum Intent {
    /// The member waits to become ready for the first time.
    Starting,
    /// The member is running normally and is not waiting for a membership change.
    #[default]
    Running,
    /// The member is durable and is shutting down. It may return with its log.
    Stopping,
    /// The member leaves the group permanently.
    Leaving,
}

impl Intent {
    /// Returns whether the member keeps running.
    #[must_use]
    pub const fn stays(self) -> bool {
        matches!(self, Self::Starting | Self::Running)
    }
}

/// A member's estimate of its group's monotonic clock. All values are in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ClockReport {
    /// The last time in the member's log.
    pub logged: u64,
    /// The current time, without `downtime`.
    pub elapsed: u64,
    /// The time that the member has missed because it was down, if that time counts.
    pub downtime: u64,
}

/// A member's identity and status.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Hello {
    /// The options that members must share.
    pub options: SharedOptions,
    /// The minimum time that followers wait for a heartbeat while this member leads.
    pub leader_timeout: Duration,
    /// The sender's leadership preference.
    pub preference: LeadershipPreference,
    /// Whether the sender is starting, running or stopping.
    pub intent: Intent,
    /// The space on the sender's disk. It is at least low while a snapshot does not fit.
    pub disk: DiskLevel,
    /// The version of this hello, which increases whenever the sender's status changes. Each run
    /// starts at a random multiple of 2^32, so that different runs use different numbers.
    pub ping: u64,
    /// The highest `ping` that the sender has received from this incarnation of the addressee. It
    /// shows whether the sender had seen the addressee's latest hello when it sent this one.
    pub pong: u64,
    /// Whether the addressee has yet to acknowledge this hello.
    pub awaits_ack: bool,
    /// The recent runs of the sender's store.
    pub runs: Runs,
    /// The last log index when the sender's store was opened.
    pub recovered: Index,
    /// The leader that the sender follows, if any.
    pub leader: Option<PeerId>,
    /// The sender's commit index.
    pub commit: Index,
    /// The seal that has ended the addressee's generation, if the sender knows of one. This refers
    /// to the generation that the addressee has announced.
    pub sealed: Option<Seal>,
    /// Set if the sender's generation was recovered from the generation that the addressee has
    /// announced. Holds the addressee's generation.
    pub succeeds: Option<Generation>,
    /// Set if the sender's generation has lost a conflict that waits for an operator.
    pub winner: Option<Winner>,
    /// The name of the sender's node and its uptime, in an in-memory group.
    pub name: Option<(NodeName, Duration)>,
    /// The voters at `commit` and in all later configurations, in an in-memory group.
    #[serde(deserialize_with = "bounded_list::vec::<_, _, MEMBERS_MAX>")]
    pub voters: Vec<crate::ids::ReportedVoter>,
    /// The sender's estimate of the monotonic clock of its generation.
    pub clock: Option<ClockReport>,
    /// The zone of the sender's node.
    pub zone: Option<Zone>,
    /// Whether the sender's application does not use the group. Other members are preferred as
    /// voters and as the leader.
    pub is_standby: bool,
}

/// The probation of a learner that was demoted after a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Probation {
    /// The learner.
    pub member: Member,
    /// The time for which the learner must still stay caught up, which may be zero.
    pub remaining: Duration,
}

/// The arguments of a `RequestVote` (Ongaro and Ousterhout 2014, figure 2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct VoteRequest {
    /// The term that the candidate would lead.
    pub term: Term,
    /// The position of the candidate's last log entry.
    pub last: Position,
    /// Whether the election is part of a leadership transfer. If so, voters grant their vote even
    /// though they have a live leader.
    pub transfer: bool,
}

/// The response to a [`VoteRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Vote {
    /// The term of the request.
    pub term: Term,
    /// The voter's current term.
    pub seen: Term,
    /// Whether this responds to a `PreVote`.
    pub pre: bool,
    /// Whether the vote is granted.
    pub is_granted: bool,
}

/// The arguments of an `AppendEntries` request.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Append {
    /// The leader's term.
    pub term: Term,
    /// The entry that precedes the new entries. The follower's log must contain it.
    pub previous: Position,
    /// The new entries. A heartbeat has none.
    #[serde(deserialize_with = "bounded_list::vec::<_, _, ENTRIES_MAX>")]
    pub entries: Vec<Entry>,
    /// The leader's commit index.
    pub commit: Index,
    /// The first index that the leader has not compacted.
    pub first_retained: Index,
    /// The leader's latest round, or [`NO_ROUND`](Self::NO_ROUND). By echoing a round, a follower
    /// confirms that it still followed the leader when that round began.
    pub round: u64,
    /// Whether the transport may delay this append and its reply, which is the case for the
    /// periodic heartbeats of an idle group. An empty append does not imply this, because the
    /// urgent appends that confirm a strong read are empty too.
    pub can_wait: bool,
}

impl Append {
    /// The round of an append that only announces the commit index, and needs no reply if the logs
    /// match. Real rounds start at 1.
    pub const NO_ROUND: u64 = 0;
}

/// A follower's response to an [`Append`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AppendReply {
    /// The follower's term.
    pub term: Term,
    /// The round of the append.
    pub round: u64,
    /// The result of the log consistency check.
    pub outcome: AppendOutcome,
    /// Whether this acknowledges an append that [can wait](Append::can_wait).
    pub can_wait: bool,
    /// Whether the follower may lack retained events or is repairing its store, so that it does not
    /// have a complete copy of the group's data.
    pub lacks_events: bool,
    /// Whether the follower's process has not been paused or starved of CPU time recently.
    pub is_fast: bool,
}

/// The result of a follower's log consistency check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum AppendOutcome {
    /// The logs match up to this index, and the follower has persisted them.
    Matched(Index),
    /// The follower's log does not contain the append's previous entry.
    Conflict {
        /// The previous index of the rejected append.
        rejected: Index,
        /// The highest position at which the logs may match.
        hint: Position,
        /// Whether the follower is fetching the missing entries from other members. If so, the
        /// leader stops sending entries.
        catching_up: bool,
    },
}
