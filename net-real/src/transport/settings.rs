//! The transport's limits and timeouts, and the reasons for their values.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use quinn::congestion::{BbrConfig, ControllerFactory, CubicConfig};
use quinn::{AckFrequencyConfig, MtuDiscoveryConfig, TransportConfig, VarInt};
use smalti_core::runtime::{CongestionControl, StreamLimit, Tuning, limits};

use super::congestion::YieldingFactory;

/// The maximum accepted UDP payload, in bytes. It covers the largest discoverable MTU, with room
/// for probes to overshoot.
pub(super) const UDP_PAYLOAD_LEN_MAX: u16 = 6_600;

/// The location of a peer, which determines the maximum packet size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PeerLocation {
    /// On this host. Packets use the loopback interface regardless of their destination address.
    Local,
    /// On another host.
    Remote,
    /// Behind the synthetic address of a relayed path. Each packet has an additional header.
    Relayed,
}

impl PeerLocation {
    pub(super) const ALL: [Self; 3] = [Self::Local, Self::Remote, Self::Relayed];

    /// Returns the maximum UDP payload to send, in bytes.
    ///
    /// The loopback interface accepts up to 64 KiB. Packets of 6,500 bytes achieve 2.6 times the
    /// throughput of 1,452 bytes, and ten of them still fit in one segmentation offload message of
    /// 65,507 bytes. For other hosts, the limit is 1,452 bytes, the UDP payload of an Ethernet
    /// frame with IPv6. Jumbo frames are not used, because MTU discovery is a binary search. With a
    /// limit of 6,500 on ordinary Ethernet, the search would lose a dozen probes and still not
    /// arrive at 1,452.
    const fn mtu_max(self) -> u16 {
        match self {
            Self::Local => 6_500,
            Self::Remote => 1_452,
            Self::Relayed => 1_444,
        }
    }
}

/// The minimum gain, in bytes, for which MTU discovery continues.
///
/// Each probe is a full packet of padding, which the receiver parses byte by byte, so an exact
/// search would dominate the cost of a short connection. Ethernet allows 252 bytes more than the
/// initial MTU of 1,200. This constant lies between half of that gain (126) and the whole gain
/// (252). The search therefore skips the midpoint and sends a single probe of the maximum size.
const MTU_CHANGE_MIN: u16 = 200;

/// The number of packets that a peer may receive without sending an acknowledgement immediately.
///
/// With the default of 1, a follower that receives a commit index and the next entry sends a packet
/// that contains only an acknowledgement. With 2, its reply carries the acknowledgement. A higher
/// number would stall a connection whose congestion window is small.
const UNACKNOWLEDGED_PACKETS_MAX: u32 = 2;

/// The size of the datagram buffers, in bytes, which is enough for a few hundred small datagrams.
/// On overflow, the oldest are dropped.
const DATAGRAM_BUFFER_LEN: usize = 256 * 1_024;

/// The bytes that a peer may send before it is admitted, which is enough for a hello.
const UNADMITTED_WINDOW: u32 = 4 * 1_024;

/// The size of the datagram buffer of a node's connections, in bytes. The buffer must be small
/// before the peer is admitted, and quinn cannot enlarge it afterwards. A small buffer suffices,
/// because nodes send only empty datagrams, as pings.
const PING_BUFFER_LEN: usize = 1_024;

/// The limits and timeouts of a QUIC endpoint. Applications can change only the [`Tuning`].
#[derive(Clone, Debug)]
pub struct Settings {
    pub(crate) tuning: Tuning,
    /// The timeout of a dial, across all addresses of the peer, and of an incoming handshake.
    ///
    /// The default is 5 s, which allows the first packet to be lost three times in a row.
    pub(crate) handshake_timeout: Duration,
    /// The time that a dial waits for one address before it also tries the next.
    ///
    /// The default is 100 ms, the minimum that RFC 8305, section 8 recommends. Peers are usually
    /// close, and an unnecessary attempt costs only one packet.
    pub(crate) dial_stagger: Duration,
    /// The time without incoming packets after which a connection is lost.
    ///
    /// The default is 10 s, which covers three keep-alives. If the two ends differ, the smaller
    /// value applies.
    pub(crate) idle_timeout: Duration,
    /// The idle time after which a keep-alive is sent.
    ///
    /// The default is 3 s. A crashed peer is then detected within the idle timeout, and the NAT
    /// mappings of home routers and clouds (30 s or more) stay open. An idle connection costs one
    /// packet in each direction per interval.
    pub(crate) keep_alive_interval: Duration,
    /// The round-trip time that is assumed until one is measured.
    ///
    /// The default is 100 ms. A lost first packet is retransmitted after three times this value, so
    /// the RFC's 333 ms would delay such a join by one second.
    pub(crate) initial_rtt: Duration,
    /// The maximum number of bytes of one stream that have been written but not read.
    ///
    /// The default is 32 MiB. A window starts at 1 MiB, and
    /// [grows](smalti_core::runtime::flow_control) only if the application reads fast on a long
    /// path. If the two ends differ, the smaller value limits the growth.
    pub(crate) stream_window: u32,
    /// The initial limit of unread bytes over all streams of a connection. The default is 16 MiB.
    /// The limit [grows](limits::connection_window_for) with the streams that this node opens, and
    /// with the windows of the streams.
    pub(crate) connection_window: u32,
    /// The maximum number of unacknowledged bytes on a connection, in addition to the stream
    /// windows that have grown.
    ///
    /// The default is 1.5 MiB, which bounds latency and lets small writes coalesce into full
    /// packets. Blocked streams may together overdraw it by the same amount.
    pub(crate) send_window: u32,
    /// The initial congestion window, in bytes.
    ///
    /// The default is 64 KiB, so that MTU probes do not fill the window. This exceeds the 14,720
    /// bytes that RFC 9002, section 7.2 recommends as the limit at Ethernet's MTU.
    pub(crate) initial_window: u32,
    /// The requested size of the socket's send and receive buffers, in bytes each. The operating
    /// system may grant less.
    ///
    /// The default is 4 MiB, which absorbs a burst from several peers.
    pub(crate) socket_buffer_len: usize,
}

impl From<Tuning> for Settings {
    fn from(tuning: Tuning) -> Self {
        Self {
            tuning,
            handshake_timeout: limits::HANDSHAKE_TIMEOUT,
            dial_stagger: Duration::from_millis(100),
            idle_timeout: limits::IDLE_TIMEOUT,
            keep_alive_interval: limits::KEEP_ALIVE_INTERVAL,
            initial_rtt: Duration::from_millis(100),
            stream_window: limits::STREAM_WINDOW_MAX,
            connection_window: limits::CONNECTION_WINDOW,
            send_window: limits::SEND_WINDOW,
            initial_window: 64 << 10,
            socket_buffer_len: 4 << 20,
        }
    }
}

impl Settings {
    fn congestion_controller(&self) -> Arc<dyn ControllerFactory + Send + Sync> {
        let initial_window = self.initial_window.into();
        if self.tuning.congestion_control == CongestionControl::Bbr {
            let mut config = BbrConfig::default();
            config.initial_window(initial_window);
            Arc::new(config)
        } else {
            let mut config = CubicConfig::default();
            config.initial_window(initial_window);
            Arc::new(config)
        }
    }

    /// Returns the transport settings for a connection to a peer at `location`.
    ///
    /// The endpoint must set `endpoint_closes` when it closes all connections.
    pub(super) fn transport(
        &self,
        location: PeerLocation,
        requires_admission: bool,
        endpoint_closes: Arc<AtomicBool>,
    ) -> Result<Arc<TransportConfig>, quinn::VarIntBoundsExceeded> {
        let mut discovery = MtuDiscoveryConfig::default();
        discovery
            .upper_bound(location.mtu_max())
            .minimum_change(MTU_CHANGE_MIN);
        let congestion = YieldingFactory {
            inner: self.congestion_controller(),
            endpoint_closes,
        };
        let mut acknowledgements = AckFrequencyConfig::default();
        acknowledgements
            .ack_eliciting_threshold(UNACKNOWLEDGED_PACKETS_MAX.into())
            // A packet after a gap is acknowledged immediately, so that a loss is found early.
            .reordering_threshold(VarInt::from_u32(1));
        let mut transport = TransportConfig::default();
        transport
            .ack_frequency_config(Some(acknowledgements))
            // By default, a packet is lost once three later ones are acknowledged, which takes less
            // than a millisecond on a fast path. Use only the time threshold of 9/8 round trips
            // (RFC 9002, section 6.1.2), so that mild reordering does not shrink the window.
            .packet_threshold(u32::MAX)
            .max_idle_timeout(Some(self.idle_timeout.try_into()?))
            .keep_alive_interval(Some(self.keep_alive_interval))
            .initial_rtt(self.initial_rtt)
            .max_concurrent_bidi_streams(StreamLimit::default().with_withheld_credit().into())
            // The only unidirectional stream carries the credits of the other streams.
            .max_concurrent_uni_streams(VarInt::from_u32(1))
            .stream_receive_window(VarInt::from_u32(self.stream_window))
            .receive_window(VarInt::from_u32(self.connection_window))
            .send_window(self.send_window.into())
            .congestion_controller_factory(Arc::new(congestion))
            .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER_LEN))
            .datagram_send_buffer_size(DATAGRAM_BUFFER_LEN)
            .enable_segmentation_offload(true)
            // MTU discovery raises the MTU from the 1,200 bytes that every path supports.
            .mtu_discovery_config(Some(discovery));
        if requires_admission {
            // The stream window needs no separate limit, because the connection's window also
            // bounds its streams.
            transport
                .max_concurrent_bidi_streams(VarInt::from_u32(1))
                .receive_window(VarInt::from_u32(UNADMITTED_WINDOW))
                .datagram_receive_buffer_size(Some(PING_BUFFER_LEN));
        }
        Ok(Arc::new(transport))
    }
}
