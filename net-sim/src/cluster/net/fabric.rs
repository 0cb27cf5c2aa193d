//! Moves packets between the socket stacks of the hosts, through the fault layer.
//!
//! Each host has a socket stack from `turmoil-net` 0.1. Its TCP discards segments that arrive out
//! of order and does not acknowledge duplicates, so a single lost acknowledgement can make a
//! connection time out. This module, the *fabric*, therefore retransmits and orders the segments
//! itself. The stacks see a reliable network with varying delay.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use turmoil_net::{
    EnterGuard, HostId, KernelConfig, Net, Packet, Proto, TcpFlags, TcpSegment, Transport,
};

use crate::NodeIndex;
use crate::cluster::addresses::first_address_of;
use crate::cluster::state::{BootId, RunState};
use crate::hasher::digest;
use crate::time::SimTime;
use crate::trace::EventKind;

/// The size of a connection's receive buffer in bytes.
pub(super) const RECEIVE_BUFFER: usize = 64 * 1024;
/// The first retransmission timeout, which is the minimum on Linux.
const RETRANSMIT_MIN: Duration = Duration::from_millis(200);
const RETRANSMIT_MAX: Duration = Duration::from_millis(6_400);
/// A connection fails if its data is unacknowledged for this long.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(120);

/// The socket stacks of all hosts, and the packets in flight between them.
///
/// A stack always uses the first address of its host. The fabric translates that address if the
/// host has moved.
pub(in crate::cluster) struct Fabric {
    stacks: EnterGuard,
    hosts: Vec<HostId>,
    /// UDP datagrams by arrival time.
    datagrams: BTreeMap<SimTime, Vec<Arrival>>,
    /// The undelivered TCP segments of each direction of each connection, in order.
    flows: BTreeMap<Flow, VecDeque<Segment>>,
    /// The local and the peer address of each connection that its application has dropped.
    pub(super) dropped: BTreeSet<(SocketAddr, SocketAddr)>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Flow {
    sender: BootId,
    port: u16,
    to: SocketAddr,
}

struct Segment {
    packet: Packet,
    first_sent: SimTime,
    /// The time at which the segment arrives or, if `arrival` is `None`, is transmitted next.
    due: SimTime,
    arrival: Option<Arrival>,
    timeout: Duration,
}

impl Segment {
    fn schedule_retransmission(&mut self, now: SimTime) {
        self.due = now + self.timeout;
        self.arrival = None;
        self.timeout = RETRANSMIT_MAX.min(self.timeout * 2);
    }
}

/// A packet with the addresses that its receiver sees.
#[derive(Clone)]
struct Arrival {
    target: NodeIndex,
    packet: Packet,
}

impl RunState {
    /// Creates the socket stacks if necessary. A run without sockets does not pay for them.
    pub(super) fn install_sockets(&mut self, running: NodeIndex) {
        if self.fabric.is_some() {
            return;
        }
        // Use the stack's retransmission timeout, which is measured in steps, as the connection
        // timeout. With retransmissions disabled in the stack, the first timeout fails the
        // connection.
        let steps = CONNECTION_TIMEOUT.as_nanos() / self.step.as_nanos().max(1);
        let config = KernelConfig::default()
            .recv_buf_cap(RECEIVE_BUFFER)
            .retx_threshold(u32::try_from(steps).unwrap_or(u32::MAX))
            .retx_max(0);
        let mut net = Net::with_config(config);
        let nodes = (0..).map(NodeIndex).take(self.hosts.len());
        let hosts = nodes.map(|node| net.add_host(first_address_of(node)));
        self.fabric = Some(Fabric {
            hosts: hosts.collect(),
            stacks: net.enter(),
            datagrams: BTreeMap::new(),
            flows: BTreeMap::new(),
            dropped: BTreeSet::new(),
        });
        self.select_sockets(running);
    }

    /// Directs all socket operations on this thread to the stack of `node`.
    pub(in crate::cluster) fn select_sockets(&self, node: NodeIndex) {
        if let Some(fabric) = &self.fabric {
            fabric.stacks.set_current(fabric.hosts[node.0 as usize]);
        }
    }

    /// Removes the connections that linger in the stack of a crashed host.
    pub(in crate::cluster) fn discard_connections(&mut self, node: NodeIndex) {
        let Some(fabric) = &self.fabric else { return };
        connections(node).for_each(|(local, peer)| fabric.reset(local, peer));
        // The stack frees the ports of these connections only when its outgoing packets are
        // collected.
        self.exchange_packets();
    }

    /// Sends the packets that the stacks have queued, and delivers those that have arrived.
    pub(in crate::cluster) fn exchange_packets(&mut self) {
        let Some(mut fabric) = self.fabric.take() else {
            return;
        };
        let mut packets = Vec::new();
        fabric.stacks.egress_all(&mut packets);
        for packet in packets {
            fabric.send(self, packet);
        }
        while let Some(due) = fabric.datagrams.first_entry()
            && *due.key() <= self.now
        {
            for arrival in due.remove() {
                fabric.deliver(self, arrival);
            }
        }
        let mut flows = std::mem::take(&mut fabric.flows);
        flows.retain(|flow, segments| {
            fabric.advance(self, flow.sender, segments);
            !segments.is_empty()
        });
        fabric.flows = flows;
        self.fabric = Some(fabric);
    }
}

impl Fabric {
    fn send(&mut self, state: &mut RunState, packet: Packet) {
        let mut nodes = (0..).map(NodeIndex).take(self.hosts.len());
        let node = nodes.find(|node| first_address_of(*node) == packet.src);
        // A socket that is bound to loopback cannot reach other hosts.
        let Some(sender) = node.map(|node| state.boot_of(node)) else {
            return;
        };
        if !state.is_live(sender) {
            return;
        }
        let Transport::Tcp(segment) = &packet.payload else {
            for (at, arrival) in transmit(state, sender, &packet) {
                self.datagrams.entry(at).or_default().push(arrival);
            }
            return;
        };
        let (from, to) = addresses(&packet);
        if segment.flags.syn && segment.flags.ack {
            // Complete the server's side of the handshake immediately, with a synthetic ACK. A
            // stack never frees a connection that fails during the handshake. Such a connection
            // would prevent the server from binding its port again after a restart.
            let flags = TcpFlags {
                ack: true,
                ..TcpFlags::default()
            };
            let ack = empty_segment(to, from, flags, segment.seq.wrapping_add(1));
            self.stacks.deliver(ack);
        }
        let port = from.port();
        let segments = self.flows.entry(Flow { sender, port, to }).or_default();
        segments.push_back(Segment {
            packet,
            first_sent: state.now,
            due: state.now,
            arrival: None,
            timeout: RETRANSMIT_MIN,
        });
    }

    /// Transmits the segments of a flow that are due, and delivers those that have arrived in
    /// order.
    fn advance(&mut self, state: &mut RunState, sender: BootId, segments: &mut VecDeque<Segment>) {
        let now = state.now;
        for (index, segment) in segments.iter_mut().enumerate() {
            if segment.arrival.is_some() || segment.due > now {
                continue;
            }
            if !state.is_live(sender) || now.since(segment.first_sent) > CONNECTION_TIMEOUT {
                // This segment will never arrive, so the receiver cannot use the later segments
                // either.
                segments.truncate(index);
                break;
            }
            match transmit(state, sender, &segment.packet).next() {
                Some((at, arrival)) => {
                    segment.due = at;
                    segment.arrival = Some(arrival);
                }
                None => segment.schedule_retransmission(now),
            }
        }
        while let Some(segment) = segments.front_mut()
            && segment.due <= now
            && let Some(arrival) = segment.arrival.take()
        {
            let is_syn = matches!(&arrival.packet.payload, Transport::Tcp(tcp) if tcp.flags.syn);
            if !self.deliver(state, arrival) {
                segment.schedule_retransmission(now);
                continue;
            }
            segments.pop_front();
            if is_syn {
                // Deliver the remaining segments in a later step, so that `connect` returns first.
                // The stack reports a refused connection if the server's FIN arrives in the same
                // step as its SYN-ACK.
                break;
            }
        }
    }

    /// Delivers a packet to the stack of its receiver. Returns `false` if the packet is lost.
    fn deliver(&mut self, state: &mut RunState, Arrival { target, packet }: Arrival) -> bool {
        if state.host(target).fenced {
            return false;
        }
        let (peer, local) = addresses(&packet);
        let describe = || format!("from {peer} to port {}", local.port());
        let kind = EventKind::PacketReceived;
        let digest = trace_digest(&packet);
        let now = state.now;
        state.trace.record(now, target, kind, digest, describe);
        if let Transport::Tcp(segment) = &packet.payload {
            // Reset the connection if data arrives for a socket that the application has dropped.
            // Otherwise the stack would buffer the data, and the peer would block instead of
            // failing. The peer learns of the reset when the stack rejects the retransmission of
            // this segment.
            let is_new_or_data = segment.flags.syn || !segment.payload.is_empty();
            if is_new_or_data && self.dropped.remove(&(local, peer)) && !segment.flags.syn {
                self.reset(local, peer);
                return false;
            }
            // Ignore a reset for a connection that is already closed. The stack has no TIME_WAIT
            // state, so it answers a late acknowledgement with a reset. Delivering that reset would
            // turn the end of a completed stream into an error.
            if segment.flags.rst && !connections(target).any(|open| open == (local, peer)) {
                return true;
            }
        }
        self.stacks.deliver(packet);
        true
    }

    /// Aborts the local end of a connection without notifying the peer.
    fn reset(&self, local: SocketAddr, peer: SocketAddr) {
        let flags = TcpFlags {
            rst: true,
            ..TcpFlags::default()
        };
        self.stacks.deliver(empty_segment(peer, local, flags, 0));
    }
}

/// Returns the local address and the peer address of each TCP connection on `node`, except for
/// closed connections.
fn connections(node: NodeIndex) -> impl Iterator<Item = (SocketAddr, SocketAddr)> {
    let sockets = turmoil_net::netstat(first_address_of(node)).entries;
    let tcp = sockets.into_iter().filter(|it| it.proto == Proto::Tcp);
    tcp.filter_map(|socket| Some((socket.local, socket.peer?)))
}

/// Passes a packet through the fault layer, and returns the copies that will arrive.
fn transmit(
    state: &mut RunState,
    sender: BootId,
    packet: &Packet,
) -> impl Iterator<Item = (SimTime, Arrival)> + use<> {
    let (from, to) = addresses(packet);
    let len = packet.size() as usize;
    let route = state.route(sender, from.port(), to, len, trace_digest(packet));
    let route = route.filter(|route| route.copies.corrupt.is_none());
    let copies = route.map(|route| {
        let mut packet = packet.clone();
        packet.src = route.from.ip();
        packet.dst = first_address_of(route.target);
        let ports = (route.from.port(), route.port);
        match &mut packet.payload {
            Transport::Tcp(tcp) => (tcp.src_port, tcp.dst_port) = ports,
            Transport::Udp(udp) => (udp.src_port, udp.dst_port) = ports,
        }
        let target = route.target;
        let times = [route.copies.first, route.copies.second].into_iter();
        let arrival = Arrival { target, packet };
        times.flatten().map(move |at| (at, arrival.clone()))
    });
    copies.into_iter().flatten()
}

/// Returns the trace digest of a packet, which covers only its addresses. The payload is excluded
/// because it often contains the real time, as in HTTP's `Date` header.
fn trace_digest(packet: &Packet) -> u64 {
    let (from, to) = addresses(packet);
    digest(&format!("{from} {to}"))
}

/// Returns the source and the destination of a packet.
const fn addresses(packet: &Packet) -> (SocketAddr, SocketAddr) {
    let (from, to) = match &packet.payload {
        Transport::Tcp(tcp) => (tcp.src_port, tcp.dst_port),
        Transport::Udp(udp) => (udp.src_port, udp.dst_port),
    };
    (
        SocketAddr::new(packet.src, from),
        SocketAddr::new(packet.dst, to),
    )
}

const fn empty_segment(from: SocketAddr, to: SocketAddr, flags: TcpFlags, ack: u32) -> Packet {
    Packet {
        src: from.ip(),
        dst: to.ip(),
        ttl: 64,
        payload: Transport::Tcp(TcpSegment {
            src_port: from.port(),
            dst_port: to.port(),
            seq: 0,
            ack,
            flags,
            window: u16::MAX,
            payload: Bytes::new(),
        }),
    }
}
