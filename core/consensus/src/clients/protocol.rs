//! The messages between a node and a member of a group that the node has not joined.
//!
//! The node sends a [`ClientRequest`], and the member answers with a [`GatewayAccepted`] or a
//! [`GatewayRefusal`]. The requested [`Service`] determines the further messages.
//!
//! A gateway then opens one stream for reads and [`RESULT_STREAMS`] for long results, so that
//! commands, short reads and long results do not wait for each other. The streams form one *link*,
//! and end together.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::{GroupId, UniqueId};
use smalti_base::text::DisplayText;
use smalti_base::time::Duration;
use smalti_base::wire::Alpn;

use crate::application::VersionLimit;
use crate::entries::{Batch, COMMAND_LEN_MAX, SessionId};
use crate::event_log::{EventStart, PositionError};
use crate::ids::{Generation, Member, Sequence, Term, Version};
use crate::keys::{MemberProof, OperatorProof};
use crate::replica::Applied;

/// The ALPN of the protocol.
pub const CLIENTS_ALPN: Alpn = Alpn::new("/smalti/clients/1");

/// The interval at which a healthy member sends a message, even if it has nothing to report.
pub const IDLE_INTERVAL: Duration = Duration::from_secs(2);

/// The maximum size of a message after the request, in bytes. One entry of a queue can be as large
/// as two commands, because its priority and its value can be written separately.
pub const MESSAGE_LEN_MAX: usize = 2 * COMMAND_LEN_MAX + (512 << 10);

/// The maximum number of bytes of a result in one message. A larger result is *long*.
pub const FRAGMENT_LEN: usize = 32 << 10;

/// The number of streams for the long results of one client.
pub const RESULT_STREAMS: usize = 4;

/// The maximum number of concurrent reads of one client.
pub(super) const READS_MAX: usize = 4_096;

/// The maximum number of watches of one client.
pub const WATCHES_MAX: usize = 32_768;

/// The maximum number of clients of one node.
pub const CLIENTS_MAX: usize = 320;

/// The maximum number of consumers of logs and outputs of one node.
pub const CONSUMERS_MAX: usize = 2_048;

/// Identifies the stream of a client on its gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientId(pub u64);

/// Identifies a link among those that one node has requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LinkNumber(pub u64);

/// The first message of a stream.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ClientOpening {
    /// A client requests a link. With a gateway, the stream then carries commands and reports.
    Request(LinkNumber, Box<ClientRequest>),
    /// A gateway opens the stream for the reads and watches of a link, and for their short results.
    Reads(LinkNumber),
    /// A gateway opens a stream for the long results of a link.
    Results(LinkNumber),
}

/// The request for a link.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClientRequest {
    /// The group.
    pub group: GroupId,
    /// The proof of the group key, and of the write key if the node has it.
    pub proof: OperatorProof,
    /// The purpose of the stream.
    pub service: Service<Withheld>,
}

/// Stands for a [`KeyFilter`] in a request. The client sends the filter as its next message, once
/// the member has proved that it is a writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Withheld;

/// The purpose of a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Service<F = KeyFilter> {
    /// The member sends [events](crate::events::EventReply) from this position on, or only those
    /// that the filter selects.
    Events(EventStart, Option<F>),
    /// The two sides exchange [`ClientMessage`]s and [`GatewayMessage`]s.
    Gateway {
        /// Whether the client also accepts a member without a leader.
        allows_stale: bool,
    },
}

impl Service {
    /// Returns the service without its filter, which any peer may learn.
    #[must_use]
    pub fn public(&self) -> Service<Withheld> {
        match *self {
            Self::Events(start, ref filter) => {
                Service::Events(start, filter.as_ref().map(|_| Withheld))
            }
            Self::Gateway { allows_stale } => Service::Gateway { allows_stale },
        }
    }
}

/// Selects the messages of a log by their keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyFilter {
    /// The messages with this key.
    Exact(Bytes),
    /// The messages with a key that starts with these bytes.
    Prefix(Bytes),
}

impl KeyFilter {
    /// Returns whether the filter selects a message with `key`.
    #[must_use]
    pub fn matches(&self, key: &[u8]) -> bool {
        match self {
            Self::Exact(wanted) => key == wanted,
            Self::Prefix(prefix) => key.starts_with(prefix),
        }
    }
}

/// The reason why the stream from a member has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FollowEnd {
    /// The member has ended the subscription.
    #[error("{0}")]
    Refused(GatewayRefusal),
    /// The member has violated the protocol.
    #[error("the member has violated the protocol: {0}")]
    Violation(&'static str),
    /// The member has accepted the client, but lacks a ticket that the client requires. Another
    /// member may have one, so this says nothing about the client's credentials.
    #[error("the member lacks a valid ticket")]
    InvalidTicket,
    /// The connection has failed, or the member is unresponsive.
    #[error("the member is unreachable")]
    Lost,
    /// The member has sent nothing within the timeout, or does not receive requests.
    #[error("the member is unresponsive")]
    Stalled,
    /// The member's events before this offset differ from those that the reader has received.
    #[error("the member's events differ before offset {0}")]
    Differs(u64),
}

impl FollowEnd {
    /// Returns the error if no other member could continue the subscription.
    #[must_use]
    pub const fn position_error(self) -> Option<PositionError> {
        match self {
            Self::Refused(GatewayRefusal::Invalid(error)) => Some(error),
            _ => None,
        }
    }
}

/// The answer to an authorized request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GatewayAccepted {
    /// The proof that the member is a writer.
    pub proof: MemberProof,
    /// Whether the member forwards the client's commands. That requires the write key if the group
    /// has one, and durable storage for a set of leases.
    pub may_write: bool,
    /// Whether the member stores the group on disk.
    pub is_durable: bool,
    /// Whether the member requires tickets.
    pub requires_tickets: bool,
}

/// The reason why a member refuses a request or ends a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum GatewayRefusal {
    /// The client lacks the group key.
    #[error("this node lacks the secret of the group")]
    MissingGroupKey,
    /// The client lacks a valid ticket.
    #[error("this node lacks a valid ticket")]
    MissingTicket,
    /// The member has stopped, is behind or sealed, has no leader, or has a stalled disk.
    #[error("the member has no quorum, or is not ready; `smalti inspect` reports the reason")]
    Unavailable,
    /// The member stores the group, but its application has not opened the group.
    #[error("the member is passive, because its application has not opened the group")]
    Passive,
    /// The member should have the next events, but cannot read them.
    #[error("the member cannot read the next event")]
    Damaged,
    /// The start position is not part of the group's current history.
    #[error("the position is not part of the group's history")]
    Invalid(PositionError),
    /// This generation was deleted. It is the member's, or the one that the client has last used.
    #[error("the group was deleted")]
    Deleted(Generation),
    /// The member would ignore a part of a command, at which an older member could stop.
    #[error("the member cannot decode the command without loss, and an older member exists")]
    Lossy,
}

impl GatewayRefusal {
    /// Returns whether the refusal is caused by the credentials.
    #[must_use]
    pub const fn is_unauthorized(self) -> bool {
        matches!(self, Self::MissingGroupKey | Self::MissingTicket)
    }
}

/// A message from a client to its gateway.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientMessage {
    /// Starts to use the gateway, which answers with its status once it has applied `seen`.
    Attach {
        /// The highest version that the client has seen.
        seen: Option<Version>,
        /// The client's session in the generation of `seen`.
        session: Option<SessionId>,
    },
    /// Requests a session. The client never uses the number for a second session.
    Open(u64),
    /// Commands of the client's session.
    Submit(Batch),
    /// Requests a [`GatewayMessage::Probed`] after the reports of all earlier commands.
    Probe(u64),
    /// Starts a read, which may wait until it has a result.
    Read {
        /// The id of the read.
        id: u64,
        /// Whether the read is linearizable.
        is_strong: bool,
        /// The query, whose encoding depends on the kind of the group.
        query: Bytes,
    },
    /// Starts a watch, which is answered once with its next changes. An answer without a version
    /// means that the changes are no longer retained.
    Watch {
        /// The id of the watch, which differs from those of the reads.
        id: u64,
        /// The keys, whose encoding depends on the kind of the group.
        keys: Bytes,
        /// The version after which the changes are needed.
        since: Option<Version>,
    },
    /// Requests a [`GatewayMessage::Reached`] once the gateway has this version, unless the watch
    /// is answered first.
    Target(u64, Version),
    /// Cancels a read or a watch.
    Cancel(u64),
    /// Ends the client's session and the link.
    Close,
}

/// One of the two streams on which a client sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientTraffic {
    /// The stream of the request.
    Commands,
    /// The stream that starts with [`ClientOpening::Reads`].
    Reads,
}

impl ClientMessage {
    /// Returns the stream on which the message is sent.
    #[must_use]
    pub const fn traffic(&self) -> ClientTraffic {
        match self {
            Self::Attach { .. }
            | Self::Open(_)
            | Self::Submit(_)
            | Self::Probe(_)
            | Self::Close => ClientTraffic::Commands,
            Self::Read { .. } | Self::Watch { .. } | Self::Target(..) | Self::Cancel(_) => {
                ClientTraffic::Reads
            }
        }
    }
}

/// The state of a group as its gateway sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayStatus {
    /// The gateway's generation.
    pub generation: Generation,
    /// The signature of the state machine.
    pub signature: UniqueId,
    /// The leader and its term, if the gateway can submit commands.
    pub leader: Option<(Member, Term)>,
    /// Whether commands are rejected, because the group has too few voters.
    pub lacks_voters: bool,
    /// The limit for the application version of commands.
    pub versions: VersionLimit,
}

/// A message from a gateway to its client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GatewayMessage {
    /// The status, which is sent again whenever it changes.
    Status(GatewayStatus),
    /// The session that was requested with this number is open.
    Opened(u64, SessionId),
    /// The effect of an entry on the client's session.
    Applied(Applied),
    /// The gateway has dropped a batch, because the members cannot decode this command.
    Invalid(SessionId, Sequence, DisplayText),
    /// The gateway has reported every command that has reached its log before this probe.
    Probed(u64),
    /// The next bytes of a read's part that is longer than [`FRAGMENT_LEN`].
    Fragment(u64, Bytes),
    /// The next part of the result of a read, or the end of that part if fragments precede it.
    Part(u64, Bytes),
    /// Ends a read, with the version that it has seen or the reason why the query is invalid.
    Answered(u64, Result<Option<Version>, DisplayText>),
    /// Of the stream's first watches up to this number, those that were neither answered nor
    /// [moved](Self::Moved) have no change up to this version.
    Progress(u64, Version),
    /// The gateway is healthy.
    Idle {
        /// Whether bytes have arrived since the previous `Idle`.
        has_received: bool,
    },
    /// The gateway ends the stream.
    Refused(GatewayRefusal),
    /// A watch has no change up to this version, which includes its target. The watch continues.
    Reached(u64, Version),
    /// A watch has changes, which are sent on a stream for long results or wait for one.
    Moved(u64),
}
