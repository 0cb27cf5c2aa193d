//! The inputs and outputs of the discovery state machine.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use smalti_base::Error;
use smalti_base::id::{GroupId, Incarnation, NetworkId, PeerId, SecretKey, StreamId, Tag};
use smalti_base::time::{Duration, WallTime};
use smalti_base::wire::PeerAddr;

use super::entry::{GroupInfo, PeerEntry, StreamInfo, VerifiedEntry};
use super::messages::{Message, SyncMessage};

/// The identity of the local node, which the state machine receives at startup.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The node's network.
    pub network: NetworkId,
    /// The key with which the node signs its entry.
    pub secret_key: SecretKey,
    /// The node's name, if it has one. An invalid name is omitted.
    pub name: Option<Arc<str>>,
    /// The node's current incarnation.
    pub incarnation: Incarnation,
    /// The node's addresses. The list is truncated to
    /// [`ADDRESSES_MAX`](smalti_base::wire::ADDRESSES_MAX).
    pub addresses: Vec<SocketAddr>,
    /// The wall time at startup.
    pub wall: WallTime,
}

/// An id that the caller chooses to match a request with its [`Output::Done`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// The id of a sync session, which uses one bidirectional stream to one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SessionId {
    /// A session opened by this node. The state machine assigns the number in [`Output::SyncOpen`].
    Outgoing(u64),
    /// A session opened by the peer. The driver assigns a unique number in [`Input::SyncOpened`].
    Incoming(u64),
}

/// An input of the discovery state machine.
#[derive(Clone, Debug)]
pub enum Input {
    /// A link to the peer is up, regardless of which side dialled. It replaces any previous link.
    Connected(PeerId),
    /// A node has responded to the dial of a [`BootstrapPeer`](super::BootstrapPeer) without an id.
    /// [`Input::Connected`] follows.
    Identified {
        /// The placeholder id that was dialled.
        placeholder: PeerId,
        /// The peer that has responded.
        peer: PeerId,
    },
    /// The dial requested by [`Output::Connect`] has failed.
    ConnectFailed(PeerId),
    /// The link was lost. A link closed by [`Output::Disconnect`] produces no further inputs.
    Disconnected(PeerId),
    /// A message has arrived on a link. Links are reliable and ordered while they are up.
    Message {
        /// The sender.
        from: PeerId,
        /// The message, whose entries have been verified.
        message: Message,
    },
    /// A peer has opened a session, and will send the first message.
    SyncOpened {
        /// The id of the session, which has not been used before.
        session: SessionId,
        /// The peer that opened the session.
        peer: PeerId,
    },
    /// A message has arrived in a session.
    SyncMessage {
        /// The session.
        session: SessionId,
        /// The message, whose entries have been verified.
        message: SyncMessage,
    },
    /// A session has ended or could not be opened, for a reason other than [`Output::SyncClose`].
    SyncClosed {
        /// The session.
        session: SessionId,
        /// The link error, or `None` if the peer closed the session gracefully.
        cause: Option<Arc<str>>,
    },
    /// The current wall time. The driver provides it so that the state machine notices clock
    /// changes.
    Wall(WallTime),
    /// A probe has completed or failed.
    Rtt {
        /// The peer that was probed.
        peer: PeerId,
        /// The round-trip time, or `None` if the probe failed.
        sample: Option<Duration>,
    },
    /// A connection to a peer has completed its handshake.
    Handshake {
        /// The peer.
        peer: PeerId,
        /// The round-trip time of the handshake.
        rtt: Duration,
    },
    /// A local request, which is completed by exactly one [`Output::Done`].
    Request {
        /// The id that identifies the request in the response.
        request: RequestId,
        /// The requested operation.
        command: Command,
    },
}

/// An operation that can be requested from the discovery state machine.
#[derive(Clone, Debug)]
pub enum Command {
    /// Changes and announces this node's entry. Fails without effect if the entry would exceed a
    /// limit.
    Local(LocalChange),
    /// Joins the network through additional peers. Completes immediately, while dialling continues.
    Dial(Vec<PeerAddr>),
    /// Reports a result of mDNS or the DHT. A peer is dialled for as long as it is listed and
    /// absent from the catalog.
    Listing(ListingChange),
    /// Exchanges catalogs with a peer. Completes when both nodes have each other's entries.
    SyncWith(PeerAddr),
    /// Adds and gossips an entry that was obtained out of band. It is validated like a gossiped
    /// entry.
    Feed(VerifiedEntry),
    /// Inserts an unsigned entry. It is not gossiped, and a signed entry of the peer takes
    /// precedence.
    Insert(PeerEntry),
    /// Removes a peer until it announces itself again.
    Remove(PeerId),
    /// Removes all unsigned entries.
    ClearUnsigned,
    /// Announces this node's departure. The last output is [`Output::Left`].
    Leave,
}

/// A change of the peers that mDNS or the DHT lists. It is not authenticated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListingChange {
    /// The peer has published or changed its record.
    Listed(PeerAddr),
    /// The peer's record was withdrawn or has expired.
    Unlisted(PeerId),
}

impl ListingChange {
    /// Returns the id of the peer.
    #[must_use]
    pub const fn peer(&self) -> PeerId {
        match self {
            Self::Listed(address) => address.id,
            Self::Unlisted(peer) => *peer,
        }
    }
}

/// A change to this node's entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LocalChange {
    /// Replaces the node's addresses.
    SetAddresses(Vec<SocketAddr>),
    /// Adds tags.
    AddTags(Vec<Tag>),
    /// Removes tags.
    RemoveTags(Vec<Tag>),
    /// Adds or updates a produced stream.
    SetStream(StreamId, StreamInfo),
    /// Removes a produced stream.
    RemoveStream(StreamId),
    /// Adds or updates a group membership.
    SetGroup(GroupId, GroupInfo),
    /// Removes a group membership.
    RemoveGroup(GroupId),
    /// Sets the extension with the given number.
    SetExtension(u16, Bytes),
    /// Removes the extension with the given number.
    RemoveExtension(u16),
}

impl LocalChange {
    /// Returns a change that sets the extension `number` to `data`, or removes it if `data` is
    /// `None`.
    #[must_use]
    pub fn extension(number: u16, data: Option<Bytes>) -> Self {
        match data {
            Some(data) => Self::SetExtension(number, data),
            None => Self::RemoveExtension(number),
        }
    }
}

/// The reason why a discovery request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The changed or inserted entry is invalid or exceeds a limit.
    #[error(transparent)]
    Entry(#[from] Error),
    /// The catalog rejected the entry that was fed to it.
    #[error("the entry was rejected: {0}")]
    Refused(#[from] EntryRefusal),
    /// The peer was unreachable or the sync was interrupted. Entries received until then are
    /// retained.
    #[error("catalog sync with {} failed: {failure}", peer.short())]
    SyncFailed {
        /// The peer.
        peer: PeerId,
        /// The cause of the failure.
        failure: SyncFailure,
    },
    /// Too many catalog syncs are in progress. The limit is 16.
    #[error("{0} catalog syncs are in progress; wait for one to complete")]
    SyncBusy(usize),
    /// The peer is this node.
    #[error("the peer is this node itself")]
    LocalPeer,
    /// The catalog already contains the maximum of 1,024 unsigned entries.
    #[error("{0} unsigned entries are in the catalog; remove some")]
    UnsignedFull(usize),
    /// The node has left the network.
    #[error("this node has left the network")]
    Left,
}

smalti_base::classify! {
    type RequestError {
        Self::Entry(_) | Self::Refused(_) | Self::LocalPeer => InvalidInput,
        Self::SyncFailed { .. } => Unavailable,
        Self::SyncBusy(_) => Busy,
        Self::UnsignedFull(_) => LimitExceeded,
        Self::Left => Stopped,
    }
}

/// The reason why a catalog sync did not complete.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SyncFailure {
    /// The link could not be opened or was lost. Contains the link's error message.
    #[error("{0}")]
    Link(Arc<str>),
    /// The peer closed the session prematurely.
    #[error("the peer closed the session prematurely")]
    Ended,
    /// The peer sent no message within the timeout.
    #[error("the peer did not respond within {0:?}")]
    TimedOut(Duration),
    /// The peer violated the protocol.
    #[error("protocol violation by the peer")]
    Violation,
    /// This node has left the network.
    #[error("this node has left the network")]
    Left,
}

/// The reason why the catalog rejected an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EntryRefusal {
    /// The entry belongs to another network.
    #[error("it belongs to another network")]
    OtherNetwork,
    /// The entry is older than `purge_after`, or was previously purged or removed.
    #[error("it is too old, or was removed")]
    Stale,
    /// The catalog has an entry of the same peer with a higher precedence.
    #[error("a newer entry of the peer is known")]
    LowerPrecedence,
    /// The catalog is full.
    #[error("the catalog is full")]
    Full,
}

/// An output of the discovery state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Open a link to the peer, and report [`Input::Connected`] or [`Input::ConnectFailed`].
    Connect(PeerAddr),
    /// Flush and close the link to the peer, or stop dialling the peer.
    Disconnect(PeerId),
    /// Send a message on the link to the peer.
    Send(PeerId, Message),
    /// Open a sync session.
    SyncOpen {
        /// The id of the new session.
        session: SessionId,
        /// The peer to connect to.
        peer: PeerAddr,
    },
    /// Send a message in a session.
    SyncSend {
        /// The session.
        session: SessionId,
        /// The message.
        message: SyncMessage,
    },
    /// Flush and close a session.
    SyncClose {
        /// The session.
        session: SessionId,
    },
    /// Measure the round-trip time to the peer, and report it with [`Input::Rtt`].
    Probe(PeerAddr),
    /// Deliver an event to subscribers.
    Event(Event),
    /// Read the changed catalog from [`Discovery::catalog`](super::Discovery::catalog). Emitted at
    /// most once per input or timeout.
    CatalogChanged {
        /// Whether more than the versions and timestamps of entries has changed.
        content: bool,
    },
    /// A request has completed.
    Done {
        /// The request.
        request: RequestId,
        /// The result of the request.
        result: Result<(), RequestError>,
    },
    /// The node has left the network. This is the last output.
    Left,
}

/// A membership change or a warning from discovery.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// A peer has been added to the catalog.
    PeerDiscovered(Arc<PeerEntry>),
    /// The content of a peer's entry has changed.
    PeerUpdated(Arc<PeerEntry>),
    /// A peer has left or was removed, or its entry was not renewed within `purge_after`.
    PeerDeparted(PeerId),
    /// This node's clock is probably behind, because the timestamps of most peers are more than
    /// `max_time_drift` in the future. Emitted at most once a minute.
    ClockBehind {
        /// The number of peers whose clocks are ahead.
        peers: usize,
        /// The smallest skew among these peers.
        at_least: Duration,
    },
    /// Another running node uses this node's key. Stop one of the two nodes. Emitted at most once a
    /// minute.
    DuplicateIdentity {
        /// The other node's incarnation.
        incarnation: Incarnation,
        /// The other node's addresses.
        addresses: Vec<SocketAddr>,
    },
    /// A stream, function or group of this node has rejected a peer that has no valid ticket. The
    /// reason is not sent to the peer.
    TicketRejected {
        /// The rejected peer.
        peer: PeerId,
        /// The name of the stream, function or group.
        to: Arc<str>,
        /// The reason for the rejection.
        reason: Arc<str>,
    },
}
