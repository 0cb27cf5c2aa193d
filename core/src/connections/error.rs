//! The errors of links to peers.

use smalti_base::id::PeerId;
use smalti_base::wire::{CloseCode, FrameError, HelloError, PeerAddr, WireDecodeError};

use super::scope::PROTECTION_HINT;
use crate::runtime::{ConnectionError, DialError, StreamError};

/// Describes the addresses that were tried to reach `peer`, for an error message.
pub(crate) fn describe_attempt(peer: &PeerAddr) -> String {
    let addresses = peer.addresses.iter().map(ToString::to_string);
    let tried = Vec::from_iter(addresses.chain(peer.hosts.iter().map(ToString::to_string)));
    if tried.is_empty() {
        "no address is known".to_owned()
    } else {
        format!("tried {}", tried.join(", "))
    }
}

/// An error that prevented a link to a peer from opening, or that ended the link.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LinkError {
    /// The peer could not be reached.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// The peer rejected the connection.
    #[error("peer {} refuses this node: {code}{}{reason}", peer.short(), if reason.is_empty() { "" } else { ": " })]
    Refused {
        /// The peer.
        peer: PeerId,
        /// The close code that the peer sent.
        code: CloseCode,
        /// The reason that the peer sent, which may be empty.
        reason: String,
    },
    /// This node rejected the peer's handshake.
    #[error("peer {} is refused: {error}", peer.short())]
    Hello {
        /// The peer.
        peer: PeerId,
        /// The reason for the rejection.
        error: Box<HelloError>,
    },
    /// The peer connected but did not complete the handshake in time.
    #[error("handshake with peer {} timed out", peer.short())]
    HelloTimeout {
        /// The peer.
        peer: PeerId,
    },
    /// A peer without an id was dialled, but the network has no secret with which to authenticate
    /// it.
    #[error("a peer without an id cannot be authenticated, because the network has no secret")]
    Unauthenticated,
    /// The peer has no address on this machine, and this node is
    /// [protected](crate::NetworkBuilder::with_open_network).
    #[error("cannot dial {address}: {}", PROTECTION_HINT)]
    OtherMachine {
        /// The first address or host name of the peer.
        address: String,
    },
    /// The peer is this node.
    #[error("the peer is this node itself")]
    LocalPeer,
    /// The peer repeatedly admitted this node and then closed the connection.
    #[error("peer {} closes every connection right after admitting this node", peer.short())]
    Unstable {
        /// The peer.
        peer: PeerId,
    },
    /// The peer closed the link without a valid response.
    #[error("peer {} did not respond to the request", peer.short())]
    NoResponse {
        /// The peer.
        peer: PeerId,
    },
    /// The stream was reset, stopped or lost.
    #[error(transparent)]
    Stream(#[from] StreamError),
    /// The connection was closed or lost.
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    /// A frame exceeds the maximum size or cannot be encoded.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// A frame from the peer cannot be decoded.
    #[error("protocol violation: {0}")]
    Decode(#[from] WireDecodeError),
    /// The peer finished the stream in the middle of a frame.
    #[error("protocol violation: the stream ends within a frame")]
    Truncated,
    /// The peer violated the protocol.
    #[error("protocol violation: {0}")]
    Violation(String),
    /// The message belongs to a later wire version than the peer's, and was not sent.
    #[error("peer {} does not support this request; upgrade Smalti on that node", peer.short())]
    PeerTooOld {
        /// The peer.
        peer: PeerId,
    },
    /// This node is shutting down.
    #[error("this node is shutting down")]
    ShuttingDown,
}

impl LinkError {
    /// Returns whether the peer has closed a connection only because it did not need it any longer.
    pub(crate) fn is_routine_close(&self) -> bool {
        let (Self::Connection(error) | Self::Stream(StreamError::Connection(error))) = self else {
            return false;
        };
        matches!(error, ConnectionError::ClosedByPeer { code, .. }
            if [CloseCode::IDLE, CloseCode::REPLACED].contains(code))
    }

    /// Returns the code with which a connection is closed because of this error.
    #[must_use]
    pub const fn close_code(&self) -> CloseCode {
        match self {
            Self::Refused { code, .. } => *code,
            Self::Hello { error, .. } => error.close_code(),
            Self::HelloTimeout { .. } => CloseCode::TIMED_OUT,
            Self::Frame(_) => CloseCode::FRAME_TOO_LARGE,
            Self::Decode(_) | Self::Truncated | Self::Violation(_) => CloseCode::PROTOCOL_VIOLATION,
            Self::ShuttingDown => CloseCode::GRACEFUL_SHUTDOWN,
            Self::Dial(_)
            | Self::Unauthenticated
            | Self::OtherMachine { .. }
            | Self::LocalPeer
            | Self::Unstable { .. }
            | Self::NoResponse { .. }
            | Self::PeerTooOld { .. }
            | Self::Stream(_)
            | Self::Connection(_) => CloseCode::CANCELLED,
        }
    }
}
