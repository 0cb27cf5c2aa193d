//! Packets in flight, queued by destination port.
//!
//! The arrival time of a packet is determined when the packet is sent. A later partition or a crash
//! of the sender does not affect it. A packet is lost if its port is closed when it arrives.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;

use super::alarm::Alarm;
use crate::NodeIndex;
use crate::time::SimTime;

/// The maximum number of packets in flight to one port.
const IN_FLIGHT_MAX: usize = 65_536;
/// The first ephemeral port.
const FIRST_EPHEMERAL_PORT: u16 = 49_152;
/// The deadline of the alarm of a port without packets. An alarm must be armed to be moved.
const IDLE_WAIT: Duration = Duration::from_secs(3_600);

/// A port of a host.
pub(super) type HostPort = (NodeIndex, u16);

#[derive(Default)]
pub(super) struct Wire {
    ports: BTreeMap<HostPort, Port>,
}

/// A port that is open or has been open.
#[derive(Default)]
struct Port {
    is_open: bool,
    /// The packets, sorted by arrival time and then by send order.
    packets: VecDeque<(SimTime, (SocketAddr, Bytes))>,
    /// The timer that wakes the task that is waiting for the next packet. A sender moves the alarm
    /// to the arrival time of its packet, so the waiting task does not have to run before then.
    alarm: Alarm,
}

impl Port {
    fn close(&mut self) {
        self.is_open = false;
        self.alarm = Alarm::default();
    }

    /// Discards the packets that have arrived by `now`.
    fn discard_arrived(&mut self, now: SimTime) {
        self.packets.drain(..self.arrived_by(now));
    }

    /// Returns the number of packets that have arrived by `time`.
    fn arrived_by(&self, time: SimTime) -> usize {
        self.packets.partition_point(|(at, _)| *at <= time)
    }
}

impl Wire {
    /// Opens a port of a host, or an ephemeral port if `port` is zero. Returns `None` if the port
    /// is in use.
    pub(super) fn open(&mut self, node: NodeIndex, port: u16, now: SimTime) -> Option<u16> {
        let is_free = |port: &u16| !self.ports.get(&(node, *port)).is_some_and(|it| it.is_open);
        let port = match port {
            0 => (FIRST_EPHEMERAL_PORT..=u16::MAX).find(is_free)?,
            port => Some(port).filter(is_free)?,
        };
        let opened = self.ports.entry((node, port)).or_default();
        opened.is_open = true;
        opened.discard_arrived(now);
        Some(port)
    }

    pub(super) fn close(&mut self, port: HostPort) {
        if let Some(closed) = self.ports.get_mut(&port) {
            closed.close();
        }
    }

    /// Closes all ports of a host.
    pub(super) fn close_all(&mut self, node: NodeIndex) {
        for (_, port) in self.ports.range_mut((node, 0)..=(node, u16::MAX)) {
            port.close();
        }
    }

    /// Queues a packet that arrives at `at`.
    pub(super) fn send(
        &mut self,
        now: SimTime,
        to: HostPort,
        at: SimTime,
        packet: (SocketAddr, Bytes),
    ) {
        let Some(port) = self.ports.get_mut(&to) else {
            return;
        };
        if !port.is_open {
            port.discard_arrived(now);
        }
        if port.packets.len() >= IN_FLIGHT_MAX {
            return;
        }
        let index = port.arrived_by(at);
        port.packets.insert(index, (at, packet));
        port.alarm.advance_to(at);
    }

    /// Returns the next packet that has arrived, with its source address.
    pub(super) fn receive(&mut self, port: HostPort, now: SimTime) -> Option<(SocketAddr, Bytes)> {
        let packets = &mut self.ports.get_mut(&port)?.packets;
        packets.front().filter(|(at, _)| *at <= now)?;
        packets.pop_front().map(|(_, packet)| packet)
    }

    /// Returns `Ready` when a packet has arrived. Only the host that owns the port may call this
    /// method.
    pub(super) fn poll_arrival(
        &mut self,
        cx: &mut Context<'_>,
        port: HostPort,
        now: SimTime,
    ) -> Poll<()> {
        let port = self.ports.entry(port).or_default();
        let next = port.packets.front();
        let at = next.map_or(now + IDLE_WAIT, |(at, _)| *at);
        port.alarm.poll_at(cx, now, at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PORT: HostPort = (NodeIndex(1), 4_400);

    fn at(nanos: u64) -> SimTime {
        SimTime::from_nanos(nanos)
    }

    fn packet(byte: u8) -> (SocketAddr, Bytes) {
        (
            SocketAddr::from(([192, 168, 0, 1], 4_400)),
            Bytes::copy_from_slice(&[byte]),
        )
    }

    #[test]
    fn packets_arrive_on_time_even_if_the_port_is_reopened() {
        let mut wire = Wire::default();
        wire.send(at(0), PORT, at(5), packet(0));
        assert_eq!(wire.open(PORT.0, PORT.1, at(0)), Some(PORT.1));
        assert_eq!(wire.open(PORT.0, PORT.1, at(0)), None);
        for (due, byte) in [(9, 2), (5, 1), (20, 4)] {
            wire.send(at(0), PORT, at(due), packet(byte));
        }
        assert_eq!(wire.receive(PORT, at(4)), None);
        assert_eq!(wire.receive(PORT, at(5)), Some(packet(1)));
        wire.close(PORT);
        wire.send(at(6), PORT, at(21), packet(5));
        assert_eq!(wire.open(PORT.0, PORT.1, at(10)), Some(PORT.1));
        let left: Vec<_> = std::iter::from_fn(|| wire.receive(PORT, at(30))).collect();
        assert_eq!(left, [packet(4), packet(5)]);
    }

    #[test]
    fn ephemeral_ports_skip_ports_in_use() {
        let mut wire = Wire::default();
        let ports = [(); 2].map(|()| wire.open(NodeIndex(0), 0, at(0)));
        assert_eq!(
            ports,
            [Some(FIRST_EPHEMERAL_PORT), Some(FIRST_EPHEMERAL_PORT + 1)]
        );
        wire.close((NodeIndex(0), FIRST_EPHEMERAL_PORT));
        assert_eq!(
            wire.open(NodeIndex(0), 0, at(0)),
            Some(FIRST_EPHEMERAL_PORT)
        );
    }
}
