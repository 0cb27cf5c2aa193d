//! The wire format of packets and frames.

use std::hash::Hasher;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;
use smalti_base::wire::CloseCode;
use smalti_core::runtime::flow_control::Credit;

use crate::trace::TraceHasher;

/// The maximum size of a packet in bytes.
pub const PACKET_LEN_MAX: usize = 1_400;
/// The maximum size of a datagram in bytes, which leaves room for the packet's headers.
pub const DATAGRAM_LEN_MAX: usize = 1_200;
/// The maximum size of a stream frame, excluding its data.
pub(super) const STREAM_FRAME_OVERHEAD: usize = 32;
/// The maximum size of a control frame. Acknowledgements are bounded by `ACK_RANGES_MAX` instead.
pub(super) const CONTROL_FRAME_LEN: usize = 32;
/// The maximum number of ranges in an acknowledgement. The most recent ranges are sent.
pub(super) const ACK_RANGES_MAX: usize = 32;
/// The maximum length of a close reason in bytes.
pub(super) const REASON_LEN_MAX: usize = 256;

/// The identifier that one endpoint has assigned to a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ConnectionId(pub u64);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Packet {
    /// The receiver's connection ID, or zero if the receiver has not assigned one yet.
    pub(super) to: ConnectionId,
    /// The sender's connection ID.
    pub(super) from: ConnectionId,
    pub(super) body: Body,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Body {
    /// Requests a connection, with the dialer's identity and protocol.
    Dial {
        peer: PeerId,
        protocol: String,
        nonce: [u8; 32],
    },
    /// Accepts a connection, with the acceptor's identity.
    Accept {
        peer: PeerId,
        nonce: [u8; 32],
    },
    /// Refuses a connection because the acceptor does not support the protocol.
    Refuse {
        peer: PeerId,
        code: CloseCode,
    },
    /// Reports that the sender has no state for the connection.
    Reset,
    Data {
        number: u64,
        frames: Vec<Frame>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Frame {
    /// Acknowledges received packets.
    Ack {
        /// Inclusive ranges of packet numbers. The first range contains the largest number.
        ranges: Vec<(u64, u64)>,
        /// The acknowledgement delay in microseconds.
        delay: u32,
    },
    Ping,
    Stream {
        id: u64,
        offset: u64,
        fin: bool,
        data: Bytes,
    },
    /// The cumulative limit on bytes sent on all streams.
    MaxData(u64),
    /// The credit of one stream.
    MaxStreamData {
        id: u64,
        read: u64,
        window: u64,
    },
    /// The cumulative limit on opened streams.
    MaxStreams(u64),
    Reset {
        id: u64,
        code: CloseCode,
        len: u64,
    },
    Stop {
        id: u64,
        code: CloseCode,
    },
    Datagram(Bytes),
    Close {
        code: CloseCode,
        reason: String,
    },
}

impl Frame {
    pub(super) const fn credit(id: u64, Credit { read, window }: Credit) -> Self {
        Self::MaxStreamData { id, read, window }
    }
}

impl Packet {
    pub(super) fn encode(&self) -> Bytes {
        let mut bytes = [0; PACKET_LEN_MAX];
        let (sum, room) = bytes.split_at_mut(8);
        let packet = postcard::to_slice(self, room).expect("packets never exceed the maximum size");
        sum.copy_from_slice(&checksum(packet).to_le_bytes());
        let len = sum.len() + packet.len();
        Bytes::copy_from_slice(&bytes[..len])
    }

    /// Decodes a packet. Returns `None` if the packet is corrupted.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (sum, packet) = bytes.split_first_chunk::<8>()?;
        if u64::from_le_bytes(*sum) != checksum(packet) {
            return None;
        }
        postcard::from_bytes(packet).ok()
    }
}

fn checksum(bytes: &[u8]) -> u64 {
    let mut hasher = TraceHasher::new();
    hasher.write(bytes);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn packet() -> Packet {
        let data = Bytes::from_static(b"some data");
        let frames = vec![
            Frame::Ack {
                ranges: vec![(7, 9), (1, 4)],
                delay: 7,
            },
            Frame::Stream {
                id: 4,
                offset: 1 << 40,
                fin: true,
                data,
            },
            Frame::Close {
                code: CloseCode::SUCCESS,
                reason: "done".to_owned(),
            },
        ];
        Packet {
            to: ConnectionId(1),
            from: ConnectionId(2),
            body: Body::Data { number: 3, frames },
        }
    }

    #[test]
    fn packet_round_trips_and_corruption_is_detected() {
        let bytes = packet().encode();
        assert_eq!(Packet::decode(&bytes), Some(packet()));
        for index in 0..bytes.len() {
            let mut changed = bytes.to_vec();
            changed[index] ^= 0x10;
            assert_eq!(Packet::decode(&changed), None, "byte {index}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_refused(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            prop_assert_eq!(Packet::decode(&bytes), None);
        }
    }
}
