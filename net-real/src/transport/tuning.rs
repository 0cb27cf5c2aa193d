//! How the transport is tuned, and why.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use quinn::congestion::CubicConfig;
use quinn::{MtuDiscoveryConfig, TransportConfig, VarInt};
use smalti_core::runtime::limits;

use super::congestion::YieldingCubicConfig;

/// The longest UDP payload taken, in bytes: what MTU discovery may find, and room for it to overshoot.
pub(super) const UDP_PAYLOAD_LEN_MAX: u16 = 6_600;

/// Where a peer is, as far as it matters for the length of packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    /// On this machine. Packets go by the loopback interface, whatever address they are sent to.
    Here,
    /// On another machine.
    Elsewhere,
    /// Behind a made-up address: packets have a header before them.
    Relayed,
}

impl Place {
    pub(super) const ALL: [Self; 3] = [Self::Here, Self::Elsewhere, Self::Relayed];

    /// The longest UDP payload sent, in bytes.
    ///
    /// The loopback interface takes up to 64 KiB: 6,500 bytes carry 2.6 times the rate of 1,452, and ten of them still
    /// fit into one segmentation-offload message of 65,507. To other machines it is what Ethernet takes with
    /// IPv6. The search halves the range that is left: from 6,500 down it would lose a dozen probes and then miss
    /// 1,452. So jumbo frames are not made use of.
    const fn mtu_max(self) -> u16 {
        match self {
            Self::Here => 6_500,
            Self::Elsewhere => 1_452,
            Self::Relayed => 1_444,
        }
    }
}

/// The search for the MTU ends where less than this could be gained. Each probe is a full packet of padding,
/// which its receiver takes apart byte by byte: a search to the last byte is the greater part of what a
/// short connection costs. Below the 252 bytes by which Ethernet takes more than the 1,200 at first, and above half
/// of them: so the first probe is the longest packet, and the last.
const MTU_CHANGE_MIN: u16 = 200;

/// Datagrams that wait for the application, in bytes: some hundred small ones. The oldest give way.
const DATAGRAM_BUFFER_LEN: usize = 256 * 1_024;

/// The bytes that a peer may send before it is admitted, which is enough for a hello.
const UNADMITTED_WINDOW: u32 = 4 * 1_024;

/// The datagram buffer of a node's connections, in bytes. Nodes send only empty datagrams, as
/// pings, and quinn cannot enlarge the buffer after the admission.
const PING_BUFFER_LEN: usize = 1_024;

/// The limits and timeouts of an endpoint.
///
/// The defaults suit nodes on one machine, in one data centre or across a continent. Each says why.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tuning {
    /// A dial, over all addresses of the peer, and an accepted handshake end after this long. Default 5 s:
    /// three losses of the first packet in a row fit into it.
    pub handshake_timeout: Duration,
    /// How long a dial waits for one address before it also tries the next. Default 100 ms, the least that
    /// RFC 8305, section 8 advises: peers are near as a rule, and an attempt too many costs one packet.
    pub dial_stagger: Duration,
    /// A connection on which nothing was heard for this long is lost. Default 10 s: three keep-alives. Where
    /// the ends differ, the smaller value holds.
    pub idle_timeout: Duration,
    /// Silence after which a connection is probed. Default 3 s: a crashed peer is noticed within the idle
    /// timeout, and the mappings of home routers and clouds (30 s and up) stay. An idle connection costs one
    /// packet each way for each interval.
    pub keep_alive_interval: Duration,
    /// The round-trip time assumed before one is measured. Default 100 ms: a first packet that is lost is
    /// sent again after three times this, where the RFC's 333 ms would make every such join wait for a second.
    pub initial_rtt: Duration,
    /// Open streams that the peer may have begun, on one connection. Default 4,096, far above the number of
    /// subscriptions between two nodes, and four times the calls that one caller has under way: at the limit opening waits without a word. Permitted streams cost
    /// memory whether they exist or not, so at first 16 are, and more as those are used.
    pub streams_max: u32,
    /// Bytes that may be sent on a stream before the application reads them. Default 1 MiB.
    pub stream_window: u32,
    /// The initial limit of unread bytes over all streams of a connection. The default is 16 MiB.
    /// The limit [grows](limits::connection_window_for) with the streams that this node opens.
    pub connection_window: u32,
    /// Bytes sent on a connection and not acknowledged yet. Default 1 MiB: it keeps latency bounded and lets
    /// small writes gather into full packets; a path of 100 ms carries 10 MB/s with it.
    pub send_window: u32,
    /// Bytes that may be in flight before the path has shown what it carries. Default 64 KiB: ten packets
    /// of the longest length, as RFC 9002, section 7.2 advises, so that probes of the MTU do not fill it.
    pub initial_window: u32,
    /// What the operating system may hold for the socket, in bytes, each way, where it permits as much.
    /// Default 4 MiB: a burst from several peers is then not lost.
    pub socket_buffer_len: usize,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            handshake_timeout: limits::HANDSHAKE_TIMEOUT,
            dial_stagger: Duration::from_millis(100),
            idle_timeout: limits::IDLE_TIMEOUT,
            keep_alive_interval: limits::KEEP_ALIVE_INTERVAL,
            initial_rtt: Duration::from_millis(100),
            streams_max: limits::STREAMS_MAX,
            stream_window: limits::STREAM_WINDOW,
            connection_window: limits::CONNECTION_WINDOW,
            send_window: limits::SEND_WINDOW,
            initial_window: 64 << 10,
            socket_buffer_len: 4 << 20,
        }
    }
}

impl Tuning {
    /// Open streams permitted on a new connection.
    pub(super) fn streams_at_first(&self) -> u32 {
        self.streams_max.min(16)
    }

    /// The settings of a connection with a peer at `place`.
    ///
    /// `endpoint_closes` is to be set when the endpoint closes them all.
    pub(super) fn transport(
        &self,
        place: Place,
        requires_admission: bool,
        endpoint_closes: Arc<AtomicBool>,
    ) -> Result<Arc<TransportConfig>, quinn::VarIntBoundsExceeded> {
        let mut discovery = MtuDiscoveryConfig::default();
        discovery
            .upper_bound(place.mtu_max())
            .minimum_change(MTU_CHANGE_MIN);
        let mut congestion = CubicConfig::default();
        congestion.initial_window(self.initial_window.into());
        let congestion = YieldingCubicConfig {
            cubic: Arc::new(congestion),
            endpoint_closes,
        };
        let mut transport = TransportConfig::default();
        transport
            .max_idle_timeout(Some(self.idle_timeout.try_into()?))
            .keep_alive_interval(Some(self.keep_alive_interval))
            .initial_rtt(self.initial_rtt)
            .max_concurrent_bidi_streams(VarInt::from_u32(self.streams_at_first()))
            // All our streams are bidirectional.
            .max_concurrent_uni_streams(VarInt::from_u32(0))
            .stream_receive_window(VarInt::from_u32(self.stream_window))
            .receive_window(VarInt::from_u32(self.connection_window))
            .send_window(self.send_window.into())
            .congestion_controller_factory(Arc::new(congestion))
            .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER_LEN))
            .datagram_send_buffer_size(DATAGRAM_BUFFER_LEN)
            .enable_segmentation_offload(true)
            // Discovery grows the MTU from the 1,200 bytes that every path carries.
            .mtu_discovery_config(Some(discovery));
        if requires_admission {
            // The connection's window also bounds the window of its only stream.
            transport
                .max_concurrent_bidi_streams(VarInt::from_u32(1))
                .receive_window(VarInt::from_u32(UNADMITTED_WINDOW))
                .datagram_receive_buffer_size(Some(PING_BUFFER_LEN));
        }
        Ok(Arc::new(transport))
    }
}
