//! The inputs, outputs and events of [`Bonds`](super::Bonds).

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use smalti_base::id::{GroupId, Incarnation, PeerId};
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::{CloseCode, Side, WireVersion};

use super::messages::{Frame, LinkStream};
use crate::keys::{GroupKey, WriteAccess};
use crate::messages::Priority;

/// The id of a link on this node. The driver assigns ids and never reuses them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId(pub u64);

/// An input of [`Bonds`](super::Bonds).
pub enum Input {
    /// The catalog lists the peer in exactly these groups. The set is empty if the peer is in no
    /// group or not in the catalog.
    ///
    /// The driver sends this input whenever the peer's entry changes. A bond that was refused
    /// because of an invalid proof is then retried.
    Peer {
        /// The peer.
        peer: PeerId,
        /// The groups that the peer's entry lists.
        groups: BTreeSet<GroupId>,
        /// The listed groups in which the peer is a [leaf](Self::Leaf).
        leaf_in: BTreeSet<GroupId>,
    },
    /// Sets whether this node is a [leaf](crate::group::GroupMachine::is_leaf) of the group, until
    /// it has [left](Self::Left). This input may precede [`Joined`](Self::Joined).
    ///
    /// A leaf offers no bond to another leaf, and ends a bond when both members have become leaves.
    /// A leaf accepts all offers, because its catalog may be out of date.
    Leaf {
        /// The group.
        group: GroupId,
        /// Whether this node is a leaf.
        is_leaf: bool,
    },
    /// This node has joined the group. Ignored if the node is already a member.
    Joined {
        /// The group.
        group: GroupId,
        /// The group key.
        key: GroupKey,
        /// The group's write policy.
        access: WriteAccess,
        /// Whether bonds are restricted to [admitted](Self::Admitted) peers.
        requires_ticket: bool,
    },
    /// The response to [`Output::ValidateTickets`], which the driver sends again whenever the
    /// result changes. Ignored if the group requires no tickets.
    Admitted {
        /// The group.
        group: GroupId,
        /// The peer.
        peer: PeerId,
        /// Whether the peer has a valid ticket, or `None` if an earlier result no longer applies.
        is_admitted: Option<bool>,
    },
    /// This node has left the group.
    Left(GroupId),
    /// This node has left the group, but still answers the remaining members. It accepts bond
    /// offers and sends none, until it rejoins the group or receives [`Left`](Self::Left) again.
    Departed {
        /// The group.
        group: GroupId,
        /// The group key.
        key: GroupKey,
        /// The group's write policy.
        access: WriteAccess,
    },
    /// Requests bonds with these peers even if the catalog does not list them in the group.
    /// Replaces the previous set for the group.
    Seek {
        /// The group.
        group: GroupId,
        /// The peers.
        peers: BTreeSet<PeerId>,
    },
    /// Ends the bond with a peer after this node has left the group, once the peer needs no more
    /// answers from it. Ignored if this node is a member of the group.
    Unbond {
        /// The group.
        group: GroupId,
        /// The peer.
        peer: PeerId,
    },
    /// A link to the peer has been opened.
    LinkOpened {
        /// The id of the link.
        link: LinkId,
        /// The peer at the other end.
        peer: PeerId,
        /// The peer's incarnation.
        incarnation: Incarnation,
        /// This node's side of the link. [`Side::Dialer`] also completes the [`Output::Dial`] for
        /// the peer.
        side: Side,
        /// The connection's TLS keying material, exported with
        /// [`EXPORTER_LABEL`](smalti_base::wire::EXPORTER_LABEL).
        exporter: [u8; 32],
        /// The wire version of the connection.
        version: WireVersion,
    },
    /// The dial that [`Output::Dial`] requested has failed.
    DialFailed(PeerId),
    /// A link has been closed. This input does not follow an [`Output::Close`], after which the
    /// driver reports nothing about the link.
    LinkClosed {
        /// The link.
        link: LinkId,
        /// The peer's close code, if it sent one.
        code: Option<CloseCode>,
    },
    /// A frame has been received. The driver must not read the bulk stream while it is
    /// [blocked](super::Bonds::is_bulk_blocked).
    Frame {
        /// The link on which the frame arrived.
        link: LinkId,
        /// The stream on which the frame arrived.
        stream: LinkStream,
        /// The frame without its length prefix.
        frame: Bytes,
    },
    /// The transport has accepted the oldest outstanding frame of the stream.
    Sent(LinkId, LinkStream),
    /// Sends a group's message to a member. The message is lost if there is no bond, the link
    /// fails, or the send queue overflows.
    Send {
        /// The group.
        group: GroupId,
        /// The member.
        peer: PeerId,
        /// The encoded message, of at most [`PAYLOAD_LEN_MAX`](super::PAYLOAD_LEN_MAX) bytes.
        payload: Bytes,
        /// The urgency of the message.
        priority: Priority,
    },
    /// A bonded member has sent a message that cannot be decoded. Its link is closed, which ends
    /// all its bonds.
    Undecodable {
        /// The group.
        group: GroupId,
        /// The member.
        peer: PeerId,
    },
    /// The node is shutting down. Leaves all groups and closes all links permanently.
    Close,
}

impl fmt::Debug for Input {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omit keys and keying material.
        match self {
            Self::Peer {
                peer,
                groups,
                leaf_in,
            } => write!(f, "Peer({peer:?}, {groups:?}, {leaf_in:?})"),
            Self::Leaf { group, is_leaf } => write!(f, "Leaf({group:?}, {is_leaf})"),
            Self::Joined { group, .. } => write!(f, "Joined({group:?})"),
            Self::Admitted {
                group,
                peer,
                is_admitted,
            } => write!(f, "Admitted({group:?}, {peer:?}, {is_admitted:?})"),
            Self::Left(group) => write!(f, "Left({group:?})"),
            Self::Departed { group, .. } => write!(f, "Former({group:?})"),
            Self::Seek { group, peers } => write!(f, "Seek({group:?}, {peers:?})"),
            Self::Unbond { group, peer } => write!(f, "Part({group:?}, {peer:?})"),
            Self::LinkOpened {
                link,
                peer,
                incarnation,
                side,
                ..
            } => {
                write!(
                    f,
                    "LinkOpened({link:?}, {peer:?}, {incarnation:?}, {side:?})"
                )
            }
            Self::DialFailed(peer) => write!(f, "DialFailed({peer:?})"),
            Self::LinkClosed { link, code } => write!(f, "LinkClosed({link:?}, {code:?})"),
            Self::Frame {
                link,
                stream,
                frame,
            } => write!(f, "Frame({link:?}, {stream:?}, {} bytes)", frame.len()),
            Self::Sent(link, stream) => write!(f, "Sent({link:?}, {stream:?})"),
            Self::Send {
                group,
                peer,
                payload,
                ..
            } => {
                write!(f, "Send({group:?}, {peer:?}, {} bytes)", payload.len())
            }
            Self::Undecodable { group, peer } => write!(f, "Garbled({group:?}, {peer:?})"),
            Self::Close => f.write_str("Close"),
        }
    }
}

/// An output of [`Bonds`](super::Bonds).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Open a link to the peer. The driver responds with [`Input::LinkOpened`] or
    /// [`Input::DialFailed`].
    Dial(PeerId),
    /// Validate the peer's tickets for the group. The driver responds with [`Input::Admitted`].
    ValidateTickets {
        /// The group.
        group: GroupId,
        /// The peer.
        peer: PeerId,
    },
    /// Pass a frame to the transport, after the earlier frames of its stream. The driver responds
    /// with [`Input::Sent`].
    Send {
        /// The link on which to send the frame.
        link: LinkId,
        /// The stream on which to send the frame.
        stream: LinkStream,
        /// The frame.
        frame: Frame,
    },
    /// Close the link.
    Close {
        /// The link.
        link: LinkId,
        /// The reason for closing.
        code: CloseCode,
        /// Whether to close the whole connection with the code and discard unsent data. Otherwise,
        /// only the link ends, after its frames have been sent or a few seconds have passed.
        immediate: bool,
    },
    /// Deliver a message from a bonded member to its group.
    Message {
        /// The group.
        group: GroupId,
        /// The sender.
        peer: PeerId,
        /// The encoded message.
        payload: Bytes,
    },
    /// Notify a group that fragments from a bonded member are arriving. This is repeated at most
    /// once per heartbeat interval.
    Receiving(GroupId, PeerId),
    /// Report an event.
    Event(Event),
}

/// A change of a bond's state. For each group and peer, `Bonded` and `Unbonded` alternate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Both nodes have proved that they know the group's keys, and can now exchange messages.
    Bonded {
        /// The group.
        group: GroupId,
        /// The member.
        peer: PeerId,
        /// The wire version of the bond's link, which limits the messages that may be sent.
        version: WireVersion,
    },
    /// The bond has ended.
    Unbonded {
        /// The group.
        group: GroupId,
        /// The member.
        peer: PeerId,
        /// The reason why the bond has ended.
        reason: UnbondReason,
    },
    /// The bond could not be established. The event is not repeated while the reason stays the
    /// same.
    Refused {
        /// The group.
        group: GroupId,
        /// The peer.
        peer: PeerId,
        /// The reason for the failure.
        reason: BondRefusal,
    },
}

/// The reason why a bond with a peer could not be established.
///
/// After an invalid proof, the bond is offered again only when the peer's catalog entry changes.
/// Most other failures are retried with a backoff of 1 s to 30 s.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BondRefusal {
    /// The peer reports that it is not in the group. The offer is retried with backoff.
    #[error("the peer is not in the group")]
    NotMember,
    /// The peer rejected this node's proof of the group key. The offer is retried when the peer's
    /// catalog entry changes.
    #[error("the peer rejected this node's proof of the group key")]
    ProofRejected,
    /// The peer's proof of the group key is invalid. The offer is retried when the peer's catalog
    /// entry changes.
    #[error("the peer's proof of the group key is invalid")]
    InvalidProof,
    /// The peer rejected this node's proof of the write key. The offer is retried when the peer's
    /// catalog entry changes.
    #[error("the peer rejected this node's proof of the write key")]
    WriteProofRejected,
    /// The peer's proof of the write key is missing or invalid. The offer is retried when the
    /// peer's catalog entry changes.
    #[error("the peer's proof of the write key is missing or invalid")]
    InvalidWriteProof,
    /// The peer does not accept, or no longer accepts, any of this node's tickets. The offer is
    /// retried with backoff.
    #[error("the peer rejected this node's tickets")]
    TicketRejected,
    /// The peer has no valid ticket, or its ticket has expired. A bond is offered as soon as the
    /// peer has a valid ticket.
    #[error("the peer has no valid ticket")]
    NoTicket,
    /// The peer did not answer within the handshake timeout. The offer is retried with backoff.
    #[error("the peer did not answer")]
    NoResponse,
    /// The peer refused the bond with a code that this version does not know. The offer is retried
    /// with backoff.
    #[error("the peer refused the bond: {}", CloseCode::from_u32(*.0))]
    Other(u32),
}

impl BondRefusal {
    /// Converts the code in a peer's refusal.
    pub(super) const fn of(code: CloseCode) -> Self {
        match code {
            CloseCode::GROUP_NOT_MEMBER => Self::NotMember,
            CloseCode::GROUP_NOT_PROVED => Self::ProofRejected,
            CloseCode::GROUP_WRITE_NOT_PROVED => Self::WriteProofRejected,
            CloseCode::GROUP_TICKET_REJECTED => Self::TicketRejected,
            other => Self::Other(other.as_u32()),
        }
    }

    /// Returns whether retrying the offer cannot succeed.
    pub(super) const fn is_final(self) -> bool {
        match self {
            Self::ProofRejected
            | Self::InvalidProof
            | Self::WriteProofRejected
            | Self::InvalidWriteProof => true,
            Self::NotMember
            | Self::TicketRejected
            | Self::NoTicket
            | Self::NoResponse
            | Self::Other(_) => false,
        }
    }
}

/// The reason why a bond has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnbondReason {
    /// The peer has announced that it left the group.
    #[error("the peer has left the group")]
    Departed,
    /// This node has left the group or is shutting down.
    #[error("this node has left the group")]
    Left,
    /// One of the nodes has withdrawn the bond, or the peer has sent another offer with an invalid
    /// proof.
    #[error("the bond was refused: {0}")]
    Refused(BondRefusal),
    /// The link was closed. Holds the peer's close code, if it sent one.
    #[error("the link was closed{}", .0.map(|code| format!(": {code}")).unwrap_or_default())]
    Closed(Option<CloseCode>),
    /// Nothing was received from the peer within the link timeout.
    #[error("the peer's heartbeats timed out")]
    HeartbeatTimeout,
    /// The peer accepted or acknowledged no data within the link timeout.
    #[error("sending to the peer timed out")]
    Stalled,
    /// A new link to the same peer has replaced the bond's link.
    #[error("the link was replaced by a new one")]
    Replaced,
    /// The peer has violated the protocol.
    #[error("protocol violation by the peer: {0}")]
    Violation(CloseCode),
}

/// The status of this node's bond with one peer in one group.
///
/// A *bond* is the authenticated session over which two members exchange a group's messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BondInfo {
    /// The peer.
    pub peer: PeerId,
    /// The state of the bond.
    pub state: BondState,
    /// The smoothed round-trip time of the link, or `None` if it has not been measured yet.
    pub rtt: Option<Duration>,
    /// The approximate number of bytes that this node has queued for the peer in this group. The
    /// queues of all groups on one link hold at most 32 MiB.
    pub waiting: usize,
}

/// The state of a bond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BondState {
    /// There is no link to the peer.
    Unlinked {
        /// The time of the next dial, or `None` if a dial is in progress.
        until: Option<Instant>,
    },
    /// The nodes are exchanging their proofs of the group key.
    Proving,
    /// The bond is established.
    Bonded {
        /// The time at which the bond was established.
        since: Instant,
    },
    /// The bond was refused for the given reason, or the peer has left the group (`None`).
    Refused(Option<BondRefusal>),
}

/// Counters of bond failures and dropped messages since the node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// The number of links that were closed because of a protocol violation.
    pub violations: u64,
    /// The number of offers with an invalid proof of the group key or the write key.
    pub wrong_proofs: u64,
    /// The number of offers for groups that this node is not in.
    pub not_member: u64,
    /// The number of outgoing messages that were dropped because there was no bond or the queue was
    /// full.
    pub dropped: u64,
    /// The number of incoming messages and fragments that were dropped because the bond had ended.
    pub stray: u64,
}
