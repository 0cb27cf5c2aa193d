//! Error codes for closing connections and streams.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The reason why a connection or a stream was closed.
///
/// The number is sent as a QUIC application error code. Codes below 1,000 concern the connection.
/// Each subsystem has its own range: streams from 10,000, functions from 20,000 and groups from
/// 30,000.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct CloseCode(u32);

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $code:literal, $text:literal;)*) => {
        impl CloseCode {
            $($(#[$doc])* pub const $name: Self = Self($code);)*

            /// Returns a description of the code, or `None` if this version does not know the code.
            #[must_use]
            pub const fn meaning(self) -> Option<&'static str> {
                match self.0 {
                    $($code => Some($text),)*
                    _ => None,
                }
            }
        }
    };
}

codes! {
    /// No code was specified, for example because a handle was dropped.
    NONE = 0, "no reason given";
    /// The acceptor does not support the protocol that the dialer requested.
    WRONG_ALPN = 100, "unknown protocol";
    /// The operation was cancelled.
    CANCELLED = 102, "cancelled";
    /// The peer could not prove the network id and secret.
    NOT_ADMITTED = 103, "not admitted: the network id or secret differs";
    /// The two ends have no protocol version in common.
    WRONG_VERSION = 104, "no common protocol version";
    /// Another connection with the same peer and protocol has replaced this connection.
    REPLACED = 105, "replaced by another connection";
    /// The connection was idle for too long.
    IDLE = 106, "idle";
    /// The operation completed successfully.
    SUCCESS = 200, "success";
    /// The node is shutting down gracefully.
    GRACEFUL_SHUTDOWN = 204, "graceful shutdown";
    /// The peer has violated the protocol.
    PROTOCOL_VIOLATION = 400, "protocol violation";
    /// The node does not know the peer.
    UNKNOWN_PEER = 401, "unknown peer";
    /// The peer did not send an expected message in time.
    TIMED_OUT = 408, "timed out";
    /// A frame exceeds the maximum length of the protocol.
    FRAME_TOO_LARGE = 413, "frame too large";
    /// The node has reached a capacity limit.
    TOO_MANY = 429, "too many";
    /// The producer does not accept this consumer.
    STREAM_REJECTED = 10_403, "the producer does not accept this consumer";
    /// The producer and the consumer have incompatible message types.
    STREAM_SCHEMA_DIFFERS = 10_409, "the message types of the stream are incompatible";
    /// The consumer reads too slowly.
    STREAM_TOO_SLOW = 10_413, "the consumer is too slow";
    /// The producer has ended.
    STREAM_ENDED = 10_410, "the producer has ended";
    /// The ticket of the peer expired or was rejected during a call.
    CALL_TICKET_EXPIRED = 20_403, "the ticket expired during the call";
    /// The peer failed to prove that it knows the group key.
    GROUP_NOT_PROVED = 30_401, "invalid proof of the group key";
    /// The peer failed to prove that it knows the group's write key.
    GROUP_WRITE_NOT_PROVED = 30_402, "invalid proof of the group's write key";
    /// The node is not a member of the group.
    GROUP_NOT_MEMBER = 30_404, "not a member of this group";
    /// The peer has no valid ticket for the group.
    GROUP_TICKET_REJECTED = 30_406, "no valid ticket for the group";
    /// A peer sent a group message although it was never offered a bond in that group.
    GROUP_NOT_BONDED = 30_409, "received a group message without a bond";
}

impl CloseCode {
    /// Creates a code from its number.
    #[must_use]
    pub const fn from_u32(code: u32) -> Self {
        Self(code)
    }

    /// Returns the number of the code.
    #[must_use]
    pub const fn as_u32(self) -> u32 {
        self.0
    }
}

impl fmt::Display for CloseCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.meaning() {
            Some(meaning) => write!(f, "{meaning} ({})", self.0),
            None => write!(f, "code {}", self.0),
        }
    }
}

impl fmt::Debug for CloseCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
