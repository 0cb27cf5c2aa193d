//! The limits and timeouts of a transport.
//!
//! # Examples
//! ```
//! use smalti_core::runtime::limits::{STREAM_WINDOW, connection_window_for};
//!
//! // The connection window covers 16 unread streams of 1 MiB twice.
//! assert_eq!(connection_window_for(16, STREAM_WINDOW), 32 << 20);
//! ```
//!
//! # Guarantees
//! - **No stalls from unread replies:** the [connection window](connection_window_for) covers every
//!   stream that the node has opened, so unread streams do not block the other streams.

use smalti_base::time::Duration;

/// The time after which a dial or an incoming handshake fails.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The time without any received packet after which a connection is closed.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The idle time after which a connection sends a keep-alive packet.
pub const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// The maximum time for which a closing endpoint waits for its connections to drain.
///
/// Draining takes three probe timeouts, which can be minutes if a paused peer has inflated the RTT.
pub const CLOSE_WAIT_MAX: Duration = Duration::from_millis(500);

/// The number of streams that each end of a connection can open and leave open.
///
/// A stream counts until both ends have ended it. A transport that returns the credit of ended
/// streams in batches must permit correspondingly more streams, which is a seventh for QUIC.
pub const STREAMS_MAX: u32 = 4_096;

/// The initial limit of the bytes of one stream that have been written but not read.
///
/// The window [grows](super::flow_control) if the application reads fast on a long path.
pub const STREAM_WINDOW: u32 = 1 << 20;

/// The size in bytes up to which the window of a stream can grow. It is enough for 1 Gbit/s at a
/// round-trip time of 200 ms.
pub const STREAM_WINDOW_MAX: u32 = 32 << 20;

/// The maximum total size in bytes of a node's stream windows that exceed [`STREAM_WINDOW`].
pub const WINDOW_BUDGET: u64 = 256 << 20;

/// The initial limit of the bytes that have been written but not read, over all streams of a
/// connection. The limit rises with the number of streams (see [`connection_window_for`]), and when
/// a stream's window grows. A writer may be blocked at seven eighths of the limit, because the
/// receiver returns credit in batches.
pub const CONNECTION_WINDOW: u32 = 16 << 20;

/// The maximum number of bytes of a connection that have been written but not acknowledged.
///
/// The limit exceeds [`STREAM_WINDOW`], so that one stream cannot block the writes of the others.
/// Stream windows that have grown are added to it. A transport may let blocked streams overdraw the
/// limit in small steps, together by the same amount, so that none of them starves.
pub const SEND_WINDOW: u32 = STREAM_WINDOW + STREAM_WINDOW / 2;

/// Returns the connection window that a receiver requires while it has opened `streams` streams.
///
/// An application may leave any number of its replies or subscriptions unread. The connection
/// window includes the stream window of each of them, so that unread streams cannot stall another
/// stream. Each stream window is counted twice, because a receiver returns flow-control credit only
/// in batches. Streams that the peer opens do not raise the window, so a peer cannot make a node
/// buffer more by opening streams.
#[must_use]
pub const fn connection_window_for(streams: usize, stream_window: u32) -> u64 {
    2 * streams.next_power_of_two() as u64 * stream_window as u64
}
