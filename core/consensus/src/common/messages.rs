//! What members say to each other.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, Incarnation, PeerId};
use smalti_base::time::Duration;

use super::certificate::Kept;
use super::config::LeadershipPreference;
use super::conflict::{Seal, Summary, Winner};
use super::entry::{Batch, Entry};
use super::name::NodeName;
use super::remains::Remains;
use super::rules::Terms;
use super::store::Manifest;
use super::types::{Generation, Index, Member, Position, Run, Runs, Term};

/// A message and between whom it goes: a peer's messages may still be on their way when it, or the
/// addressee, has begun another incarnation, and the group another generation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    /// The incarnation of the sender. The peer itself is known from the bond.
    pub from: Incarnation,
    /// The run of the sender. What an earlier one has sent is dropped.
    pub run: Run,
    /// The incarnation of the addressee that the message is meant for. `None` only in a [`Message::Hello`] of a
    /// sender that has heard nothing of the addressee yet.
    pub to: Option<Incarnation>,
    /// The generation that the sender belongs to; `None` for a candidate.
    pub generation: Option<Generation>,
    /// Set where a third member passes the message on, because the sender and the addressee are not connected.
    pub relay: Option<Relay>,
    /// What it says.
    pub message: Message,
}

/// The other end of a message that a third member passes on, as the two at each end of a connection tell each other.
///
/// No message has two of them, so none is passed on twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Relay {
    /// It is for the leader that the receiver follows.
    ToLeader,
    /// It is for this member.
    To(PeerId),
    /// This member has sent it.
    From(PeerId),
}

impl Envelope {
    /// The member that has sent the message, which has come from `peer`.
    #[must_use]
    pub const fn sender(&self, peer: PeerId) -> PeerId {
        match self.relay {
            Some(Relay::From(sender)) => sender,
            _ => peer,
        }
    }

    /// Returns whether the transport may delay the message briefly, to batch it with the heartbeats
    /// of other groups. No request waits for such a message.
    #[must_use]
    pub fn can_wait(&self) -> bool {
        match &self.message {
            Message::Append(append) => append.can_wait,
            Message::AppendReply(reply) => reply.can_wait,
            // These two accompany an append. An urgent append flushes the messages before it.
            Message::Sleep { .. } => true,
            Message::Kept(kept) => matches!(**kept, Kept::Certificate(_)),
            _ => false,
        }
    }
}

/// What is said. Unless noted, a message of another generation or for another incarnation is dropped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Who the sender is. Sent when a bond is made, when something in it has changed, and again until
    /// the addressee is known to have heard it. Processed whatever its generation.
    Hello(Box<Hello>),
    /// The schema of a member's commands. Processed in any generation and incarnation.
    Schema(Box<CommandSchema>),
    /// A digest of the sender's state at a log index. Processed in any incarnation.
    Holds {
        /// The entry.
        index: Index,
        /// The digest of the state.
        digest: Digest,
    },
    /// Whether the addressee would vote for the sender, who changes nothing yet (Ongaro 2014, section
    /// 9.6).
    PreVote(VoteRequest),
    /// Asks for a vote.
    RequestVote(VoteRequest),
    /// The answer to either.
    Vote(Vote),
    /// Entries, or a heartbeat.
    Append(Append),
    /// The answer.
    AppendReply(AppendReply),
    /// The addressee is to stand for election at once (Ongaro 2014, section 3.10).
    TimeoutNow {
        /// The leader's term; void in any other.
        term: Term,
    },
    /// Commands of the sender's session, for the leader.
    Forward {
        /// Batches in the order of their sequence.
        batches: Vec<Batch>,
    },
    /// The leader is to open a session for this run of the sender.
    OpenSession {
        /// For which run of the sender: the one that it is in, as it is called among its sessions.
        run: Run,
    },
    /// What came for a leader came to somebody else, or to a leader that is handing over.
    NotLeader {
        /// The term that the sender has seen.
        term: Term,
        /// The leader it knows of.
        leader: Option<Member>,
    },
    /// Asks the leader for an index that a read sent now must have seen.
    ReadIndex {
        /// Given back in the reply.
        id: u64,
    },
    /// The index.
    ReadIndexReply {
        /// As asked.
        id: u64,
        /// All that was acknowledged before the request lies at or below.
        index: Index,
    },
    /// Asks for committed entries.
    Fetch {
        /// The first.
        first: Index,
        /// The last.
        last: Index,
    },
    /// Committed entries, in order; fewer than asked for where they are too large or not committed.
    Fetched {
        /// The first that was asked for.
        first: Index,
        /// What the source has of them, from the first on.
        entries: Vec<Entry>,
        /// How far the source knows the log to be committed.
        commit: Index,
    },
    /// The entries asked for are no longer there, or not yet.
    Gone {
        /// The first that was asked for.
        first: Index,
        /// The lowest index that the source still has; above its last where it has no log.
        first_retained: Index,
        /// How far the source knows the log to be committed.
        commit: Index,
    },
    /// Asks for the manifest of the latest snapshot.
    FetchManifest,
    /// The manifest. `None`: there is no snapshot.
    Manifest(Option<Box<Manifest>>),
    /// Asks for one chunk of a snapshot.
    FetchChunk {
        /// Where the snapshot lies.
        position: Position,
        /// Which chunk.
        number: u32,
    },
    /// The chunk. `None`: that snapshot is no longer there.
    Chunk {
        /// As asked.
        position: Position,
        /// As asked.
        number: u32,
        /// Its bytes.
        bytes: Option<Bytes>,
    },
    /// Between two generations of the group that may become one. Processed whatever its generation.
    Merge(Merge),
    /// Asks for the manifest of a snapshot, to go over to the addressee's generation with that. Processed whatever its
    /// generation.
    FetchState {
        /// The summary of the sender's sealed generation, which must yield to the snapshot. If it
        /// is `None`, any snapshot is accepted.
        above: Option<Box<Summary>>,
    },
    /// Of a generation that has no leader. Processed whatever its generation.
    Recovery(Box<Inquiry>),
    /// The voters no longer have to change before the addressee carries out this intent. Sent by
    /// the leader, and repeated with each heartbeat.
    Cleared(Intent),
    /// Whether the sender may be stopped now. For the leader.
    AskToStop,
    /// It may, for 15 s.
    MayStop,
    /// The sender's incarnation ends with this message: it votes and acknowledges nothing after it.
    Farewell,
    /// Of what members have kept that may only read. Processed whatever its generation.
    Kept(Box<Kept>),
    /// Nothing happens in the group, so the leader leaves out heartbeats from now on. Said only to nodes that are told when they do not hear
    /// one another any more.
    Sleep {
        /// The leader's term; void in any other.
        term: Term,
        /// Its latest round: it is awake again once it says something of a later one.
        round: u64,
        /// So long the addressee waits for the next one at least.
        patience: Duration,
    },
}

/// What is said of a generation that has no leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "a message boxes the inquiry")]
pub enum Inquiry {
    /// Asks what is left of it.
    Ask {
        /// The generation.
        of: Generation,
        /// Given back in the answer.
        round: u64,
        /// Whether the addressee has this entry, which is known to be committed.
        floor: Position,
        /// Set if the group must recover without proof.
        forced: Option<Forced>,
        /// What the addressee is to give its word on, if it is one of those that take part.
        promise: Option<RecoveryPromise>,
    },
    /// The answer.
    Answer {
        /// The generation that was asked about.
        of: Generation,
        /// As asked.
        round: u64,
        /// What the sender knows of it.
        remains: Remains,
    },
}

/// That it is proved that a generation cannot go on: those that take part give their word to do nothing more for it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RecoveryPromise {
    /// The members that take part.
    pub participants: BTreeSet<Member>,
    /// The incarnations that are over. What they have said and is still on its way is not listened to any more.
    pub gone: BTreeSet<Member>,
}

impl RecoveryPromise {
    /// The digest of those that take part: the word that they give together.
    pub(crate) fn word(&self) -> Digest {
        let parts = self.participants.iter();
        let parts = parts.flat_map(|it| [&it.peer.as_bytes()[..], &it.incarnation.as_bytes()[..]]);
        Digest::of("smalti recover word", &parts.collect::<Vec<_>>())
    }
}

/// The cause of a recovery without proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Forced {
    /// [`recover_after`](crate::Config::recover_after) has elapsed.
    Timeout,
    /// An operator has requested the recovery, which increments the epoch.
    Operator,
}

/// A message between two generations of one group.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Merge {
    /// A leader requests the summary of the addressee's generation.
    Ask {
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
    /// An operator's decision, for the leader of the generation to keep.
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
    /// The highest term that it speaks of.
    pub(crate) fn term(&self) -> Option<Term> {
        let of_last = |entries: &[Entry]| entries.last().map_or(Term::ZERO, |entry| entry.term);
        match self {
            Self::PreVote(request) | Self::RequestVote(request) => {
                Some(request.term.max(request.last.term))
            }
            Self::Vote(Vote { term, seen, .. }) => Some(*term.max(seen)),
            Self::Append(append) => Some(append.term),
            Self::AppendReply(reply) => Some(reply.term),
            Self::TimeoutNow { term } | Self::NotLeader { term, .. } | Self::Sleep { term, .. } => {
                Some(*term)
            }
            Self::Fetched { entries, .. } => Some(of_last(entries)),
            Self::Manifest(Some(manifest)) => Some(manifest.position.term),
            Self::Recovery(recover) => match &**recover {
                Inquiry::Ask { floor, .. } => Some(floor.term),
                Inquiry::Answer { remains, .. } => {
                    let part = remains.part.as_ref();
                    part.map(|part| part.last.term.max(part.commit.term))
                }
            },
            Self::Kept(kept) => match &**kept {
                Kept::Certificate(certificate) => Some(certificate.at.term),
                Kept::Offer(Some(offer)) => Some(offer.certificate.at.term),
                Kept::Entries { entries, .. } => Some(of_last(entries)),
                _ => None,
            },
            _ => None,
        }
    }
}

impl Message {
    /// Whether it says that its sender has all that was sent to it.
    pub(crate) const fn is_level(&self) -> bool {
        matches!(
            self,
            Self::AppendReply(AppendReply {
                outcome: AppendOutcome::Matched(_),
                ..
            })
        )
    }
}

/// Of what type a member's commands are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandSchema {
    /// The member: the one that says it, or one that the addressee may not be connected with.
    pub of: Member,
    /// The run of the member in which it has that type.
    pub run: Run,
    /// The schema as bytes.
    pub schema: Bytes,
    /// The fields that the type fills where they are missing, by their places in the schema.
    pub filled: Vec<(u32, u32, u32)>,
}

/// The lifecycle phase of a member, which the leader considers when it selects the voters.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum Intent {
    /// The member waits to become ready for the first time.
    Starting,
    /// The member does not wait for the leader.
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

/// Who a member is and where it stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The options that members must share.
    pub terms: Terms,
    /// So long the others wait for a heartbeat of this member at least, where it leads.
    pub patience: Duration,
    /// How eagerly it leads.
    pub preference: LeadershipPreference,
    /// Whether the sender is starting, running or stopping.
    pub intent: Intent,
    /// Numbers what the sender says of itself: greater whenever it has become something else.
    pub ping: u64,
    /// The greatest such number that the sender has heard from this incarnation of the addressee. So an answer
    /// is told apart from what was said before the question.
    pub pong: u64,
    /// The addressee has not said yet that it has heard this.
    pub awaits_answer: bool,
    /// The runs of the sender's store.
    pub runs: Runs,
    /// How far the log went when the sender's store was opened.
    pub recovered: Index,
    /// The leader it follows, if any.
    pub leader: Option<PeerId>,
    /// How far it knows the log of its generation to be committed.
    pub commit: Index,
    /// The generation that the addressee said it belongs to has been sealed, as the sender knows.
    pub sealed: Option<Seal>,
    /// The generation that the addressee said it belongs to, where the sender's was recovered from it.
    pub succeeds: Option<Generation>,
    /// Set if the sender's generation has lost a conflict that waits for an operator.
    pub winner: Option<Winner>,
    /// The name of the sender's node and its uptime, in an in-memory group.
    pub name: Option<(NodeName, Duration)>,
}

/// The arguments of a `RequestVote` (Ongaro and Ousterhout 2014, figure 2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteRequest {
    /// The term that the candidate would lead.
    pub term: Term,
    /// Where its log ends.
    pub last: Position,
    /// The leader itself asked for it: a live leader is no reason to refuse.
    pub transfer: bool,
}

/// The answer to a [`VoteRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    /// The term that was asked for.
    pub term: Term,
    /// The term that the voter has seen.
    pub seen: Term,
    /// It answers a `PreVote`.
    pub pre: bool,
    /// The candidate has the vote.
    pub is_granted: bool,
}

/// Entries after one that the follower must have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Append {
    /// The leader's term.
    pub term: Term,
    /// The entry before the first.
    pub previous: Position,
    /// What follows it; nothing in a heartbeat.
    pub entries: Vec<Entry>,
    /// How far the leader knows the log to be committed.
    pub commit: Index,
    /// The lowest index of which the leader still has the entry.
    pub first_retained: Index,
    /// The leader's latest round: its echo shows that the follower still followed when the round began. Or [`NO_ROUND`](Self::NO_ROUND).
    pub round: u64,
    /// Whether this is a periodic heartbeat of an idle group, which may be delayed together with
    /// its reply. A follower cannot infer this, because the round that confirms a strong read also
    /// consists of empty appends.
    pub can_wait: bool,
}

impl Append {
    /// The round of an append that only tells the commit index, and needs no answer where the logs agree. A leader's rounds begin with one.
    pub const NO_ROUND: u64 = 0;
}

/// What a follower made of an [`Append`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppendReply {
    /// The follower's term.
    pub term: Term,
    /// The round of the append.
    pub round: u64,
    /// Whether the logs agree.
    pub outcome: AppendOutcome,
    /// Whether this acknowledges an append that [can wait](Append::can_wait).
    pub can_wait: bool,
}

/// Whether the logs agree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppendOutcome {
    /// They do up to here, durably.
    Matched(Index),
    /// They do not at the append's previous entry.
    Conflict {
        /// The previous index of the append that was refused.
        refused: Index,
        /// The highest position at which they may agree.
        hint: Position,
        /// The follower is fetching what it lacks from others: there is no use in sending more.
        catching_up: bool,
    },
}
