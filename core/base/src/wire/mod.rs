//! The wire format: the codec, frames and their limits, and close codes.
//!
//! Messages are encoded with postcard, and every frame has a length prefix. Decoding never panics,
//! rejects trailing bytes, and allocates only in proportion to the received bytes. Application
//! types use the [`value`](crate::value) codec instead.

mod alpn;
pub mod bounded_list;
mod chunks;
mod close;
mod codec;
mod frame;
mod hello;
mod host_addr;
mod peer_addr;
mod proof;
mod version;

pub use alpn::{Alpn, Side};
pub use chunks::Chunks;
pub use close::CloseCode;
pub use codec::{WireDecodeError, WireEncodeError, decode, encode, encode_into, encoded_len, take};
pub use frame::{
    FRAME_HEADER_LEN, FrameBuffer, FrameError, append_frame, append_header, encode_frame,
};
pub use hello::{HELLO_LEN_MAX, HELLO_TIMEOUT, Hello, HelloError, NetworkSecret};
pub use host_addr::HostAddr;
pub use peer_addr::{ADDRESSES_MAX, PeerAddr, parse_addresses};
pub use proof::{ChannelBinding, EXPORTER_LABEL, Proof, ProofKey, Purpose, Transcript};
pub use version::{VersionRange, WIRE_VERSIONS, WireVersion};

/// The capacity in bytes with which a buffer for one message starts. A buffer that grows from zero
/// needs five allocations to reach this size.
pub const INITIAL_CAPACITY: usize = 192;
