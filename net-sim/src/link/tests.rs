//! Tests endpoints over a network that drops, duplicates, delays and corrupts packets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use smalti_base::id::SecretKey;
use smalti_base::time::Instant;
use smalti_base::wire::{CloseCode, Side};
use smalti_core::runtime::{ConnectionError, StreamError};

use super::*;
use crate::NodeIndex;
use crate::faults::{Fault, FaultLayer, LinkFaults};
use crate::rng::Streams;
use crate::time::SimTime;

const A: usize = 0;
const B: usize = 1;

fn address(node: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, node as u8 + 1], 4_000))
}

fn node_of(address: SocketAddr) -> usize {
    match address {
        SocketAddr::V4(address) => usize::from(address.ip().octets()[3]) - 1,
        SocketAddr::V6(_) => unreachable!("the tests use only IPv4"),
    }
}

struct Net {
    now: SimTime,
    endpoints: Vec<Endpoint>,
    layer: FaultLayer,
    in_flight: BTreeMap<(SimTime, u64), (usize, SocketAddr, Vec<u8>)>,
    sequence: u64,
    events: Vec<Vec<Event>>,
}

fn endpoint(node: usize, boot: u32) -> Endpoint {
    let streams = Streams::new(9).branch(&format!("{node} {boot}"));
    let peer_id = SecretKey::from_bytes([node as u8 + 1; 32]).peer_id();
    Endpoint::new(
        peer_id,
        vec!["one".into(), "two".into()],
        streams.stream("link"),
    )
}

impl Net {
    fn new(seed: u64, links: LinkFaults) -> Self {
        Self {
            now: SimTime::ZERO,
            endpoints: (0..3).map(|node| endpoint(node, 0)).collect(),
            layer: FaultLayer::new(&Streams::new(seed), links),
            in_flight: BTreeMap::new(),
            sequence: 0,
            events: vec![Vec::new(); 3],
        }
    }

    fn instant(&self) -> Instant {
        Instant::from_nanos(self.now.as_nanos())
    }

    fn flush(&mut self) {
        let now = self.instant();
        for node in 0..self.endpoints.len() {
            while let Some(transmit) = self.endpoints[node].poll_transmit(now) {
                assert!(
                    transmit.bytes.len() <= PACKET_LEN_MAX,
                    "{}",
                    transmit.bytes.len()
                );
                let to = node_of(transmit.to);
                let (from, target) = (NodeIndex(node as u32), NodeIndex(to as u32));
                let copies = self
                    .layer
                    .packet(self.now, from, target, transmit.bytes.len());
                let mut bytes = transmit.bytes.to_vec();
                if let Some((index, by)) = copies.corrupt {
                    let index = index as usize % bytes.len();
                    bytes[index] ^= by;
                }
                for at in [copies.first, copies.second].into_iter().flatten() {
                    self.sequence += 1;
                    let packet = (to, address(node), bytes.clone());
                    self.in_flight.insert((at, self.sequence), packet);
                }
            }
            while let Some(event) = self.endpoints[node].poll_event() {
                self.events[node].push(event);
            }
        }
    }

    /// Processes the next packets and timers. Returns `false` if none is due by `limit`.
    fn step(&mut self, limit: SimTime) -> bool {
        self.flush();
        let packet = self.in_flight.first_key_value().map(|((at, _), _)| *at);
        let timer = self
            .endpoints
            .iter()
            .filter_map(Endpoint::poll_timeout)
            .map(|(at, _)| SimTime::from_nanos(at.as_nanos()))
            .min();
        let Some(next) = [packet, timer]
            .into_iter()
            .flatten()
            .min()
            .filter(|at| *at <= limit)
        else {
            self.now = limit;
            return false;
        };
        self.now = self.now.max(next);
        let now = self.instant();
        while let Some(entry) = self.in_flight.first_entry() {
            if entry.key().0 > self.now {
                break;
            }
            let (to, from, bytes) = entry.remove();
            self.endpoints[to].handle_packet(now, from, &bytes);
        }
        for endpoint in &mut self.endpoints {
            endpoint.handle_timeout(now);
        }
        self.flush();
        true
    }

    fn run(&mut self, duration: Duration) {
        let limit = self.now + duration;
        while self.step(limit) {}
    }

    fn dial(&mut self, from: usize, to: usize, protocol: &str) -> Handle {
        let peer = SecretKey::from_bytes([to as u8 + 1; 32]).peer_id();
        let now = self.instant();
        self.endpoints[from].dial(now, Some(peer), vec![address(to)], protocol.into())
    }

    /// Establishes a connection from A to B and returns the handles of both ends.
    fn connected(&mut self) -> (Handle, Handle) {
        let mut a = self.dial(A, B, "one");
        self.run(Duration::from_secs(3));
        // A dial may fail on a lossy network.
        while !self.events[A].contains(&Event::Connected(a)) {
            self.run(Duration::from_secs(3));
            a = self.dial(A, B, "one");
            self.run(Duration::from_secs(3));
        }
        let incoming = |event: &Event| match event {
            Event::Incoming(handle) => Some(*handle),
            _ => None,
        };
        let b = self.events[B]
            .iter()
            .rev()
            .find_map(incoming)
            .expect("B was dialled");
        (a, b)
    }

    fn read_all(&mut self, node: usize, handle: Handle, stream: u64) -> (Vec<u8>, bool) {
        let (mut bytes, mut chunks) = (Vec::new(), Vec::new());
        loop {
            match self.endpoints[node].read(handle, stream, &mut chunks, 10_000) {
                Ok(Some(Some(_))) => {}
                Ok(Some(None)) => {
                    bytes.extend(chunks.concat());
                    return (bytes, true);
                }
                Ok(None) | Err(_) => {
                    bytes.extend(chunks.concat());
                    return (bytes, false);
                }
            }
        }
    }
}

fn reliable_link() -> LinkFaults {
    LinkFaults::constant(Duration::from_millis(10))
}

fn lossy_link() -> LinkFaults {
    LinkFaults {
        loss_ppm: 100_000,
        duplicate_ppm: 50_000,
        reorder_ppm: 200_000,
        reorder_delay: Duration::from_millis(100),
        corrupt_ppm: 20_000,
        ..LinkFaults::default()
    }
}

#[test]
fn handshake_exchanges_identities_and_derives_unique_secret() {
    let mut net = Net::new(1, reliable_link());
    let (a, b) = net.connected();
    let (peer, protocol, side, remote) = net.endpoints[A].describe(a).unwrap();
    assert_eq!(
        (&*protocol, side, remote),
        ("one", Side::Dialer, address(B))
    );
    assert_eq!(peer, SecretKey::from_bytes([2; 32]).peer_id());
    let (peer, protocol, side, remote) = net.endpoints[B].describe(b).unwrap();
    assert_eq!(
        (&*protocol, side, remote),
        ("one", Side::Acceptor, address(A))
    );
    assert_eq!(peer, SecretKey::from_bytes([1; 32]).peer_id());
    let exported = net.endpoints[A].export(a, b"label", b"context").unwrap();
    assert_eq!(
        net.endpoints[B].export(b, b"label", b"context").unwrap(),
        exported
    );
    assert_ne!(
        net.endpoints[A].export(a, b"label", b"other").unwrap(),
        exported
    );
    let (second, _) = net.connected();
    assert_ne!(
        net.endpoints[A]
            .export(second, b"label", b"context")
            .unwrap(),
        exported
    );
    assert_eq!(net.endpoints[A].rtt(a), Duration::from_millis(20));
}

#[test]
fn failed_dials_report_their_cause() {
    let mut net = Net::new(1, reliable_link());
    let now = net.instant();
    let unknown = net.dial(A, B, "three");
    let wrong = SecretKey::from_bytes([3; 32]).peer_id();
    let wrong = net.endpoints[A].dial(now, Some(wrong), vec![address(B)], "one".into());
    let nowhere = vec![];
    let peer = SecretKey::from_bytes([2; 32]).peer_id();
    let unanswered = net.endpoints[A].dial(now, Some(peer), nowhere, "one".into());
    net.run(Duration::from_secs(6));
    let failed = |handle, failure| Event::DialFailed(handle, failure);
    assert!(net.events[A].contains(&failed(unknown, DialFailure::WrongProtocol)));
    assert!(net.events[A].contains(&failed(wrong, DialFailure::WrongPeer(address(B)))));
    assert!(net.events[A].contains(&failed(unanswered, DialFailure::Unreachable)));
    assert_eq!(net.events[B], []);
}

#[test]
fn dial_finds_peer_among_several_addresses() {
    let mut net = Net::new(1, reliable_link());
    let (now, peer) = (net.instant(), SecretKey::from_bytes([2; 32]).peer_id());
    let both = vec![address(2), address(B)];
    let dial = net.endpoints[A].dial(now, Some(peer), both, "two".into());
    net.run(Duration::from_secs(1));
    assert_eq!(net.events[A], [Event::Connected(dial)]);
    assert_eq!(net.endpoints[A].describe(dial).unwrap().3, address(B));
    assert_eq!(net.events[2], []);
}

/// Sends one stream for each length in `sizes`, checks the received data, and returns it.
fn transfer(net: &mut Net, sizes: &[usize], limit: Duration) -> BTreeMap<u64, Vec<u8>> {
    let (a, b) = net.connected();
    let content = |stream: u64, size: usize| -> Bytes {
        (0..size)
            .map(|index| (index as u64 * 31 + stream) as u8)
            .collect()
    };
    let mut left = BTreeMap::new();
    for size in sizes {
        let stream = net.endpoints[A]
            .open(a)
            .unwrap()
            .expect("few streams are open");
        left.insert(stream, content(stream, *size));
    }
    let mut got = BTreeMap::<u64, Vec<u8>>::new();
    let mut open: BTreeSet<u64> = left.keys().copied().collect();
    let end = net.now + limit;
    while !open.is_empty() && net.now < end {
        left.retain(|stream, bytes| {
            let mut chunks = [std::mem::take(bytes)];
            net.endpoints[A]
                .write(a, *stream, &mut chunks)
                .expect("the stream is open");
            let [rest] = chunks;
            *bytes = rest;
            if bytes.is_empty() {
                net.endpoints[A].finish(a, *stream);
            }
            !bytes.is_empty()
        });
        net.step(end);
        while net.endpoints[B]
            .accept(b)
            .expect("the connection is open")
            .is_some()
        {}
        for stream in open.clone() {
            let (bytes, ended) = net.read_all(B, b, stream);
            got.entry(stream).or_default().extend(bytes);
            if ended {
                open.remove(&stream);
            }
        }
    }
    assert!(open.is_empty(), "streams {open:?} did not finish");
    for (number, size) in sizes.iter().enumerate() {
        let stream = number as u64 * 2;
        assert!(got[&stream] == content(stream, *size), "stream {stream}");
    }
    got
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, ..ProptestConfig::default() })]

    #[test]
    fn streams_arrive_complete_and_in_order_on_lossy_network(
        seed in any::<u64>(),
        sizes in prop::collection::vec(0usize..60_000, 1..6),
    ) {
        transfer(&mut Net::new(seed, lossy_link()), &sizes, Duration::from_secs(600));
    }

    #[test]
    fn garbage_packets_do_not_close_connection(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        let mut net = Net::new(1, reliable_link());
        let (a, _) = net.connected();
        let now = net.instant();
        net.endpoints[A].handle_packet(now, address(B), &bytes);
        prop_assert_eq!(net.endpoints[A].close_reason(a), None);
    }
}

#[test]
fn transfer_larger_than_all_windows_completes() {
    transfer(
        &mut Net::new(1, reliable_link()),
        &[3_000_000, 2_000_000],
        Duration::from_secs(60),
    );
    let narrow = LinkFaults {
        bandwidth: Some(1_000_000),
        ..reliable_link()
    };
    transfer(
        &mut Net::new(1, narrow),
        &[2_000_000],
        Duration::from_secs(60),
    );
}

#[test]
fn reordered_packets_are_rarely_retransmitted() {
    // Each packet takes 5 to 100 ms, so most packets are reordered.
    let mut net = Net::new(1, LinkFaults::default());
    let began = net.now;
    transfer(&mut net, &[2_000_000, 2_000_000], Duration::from_secs(10));
    let needed = 4_000_000 / (PACKET_LEN_MAX as u64 - 100);
    // Assume one acknowledgement per packet.
    let sent = net.sequence / 2;
    assert!(
        sent < needed * 2,
        "sent {sent} packets in {:?}, but only {needed} were needed",
        net.now.since(began)
    );
}

#[test]
fn idle_reader_applies_backpressure_to_writer() {
    let mut net = Net::new(1, reliable_link());
    let (a, _) = net.connected();
    let stream = net.endpoints[A].open(a).unwrap().unwrap();
    let mut written = 0;
    for _ in 0..100 {
        let mut chunks = [Bytes::from(vec![7; 100_000])];
        written += net.endpoints[A].write(a, stream, &mut chunks).unwrap();
        net.run(Duration::from_millis(100));
    }
    assert_eq!(written, limits::STREAM_WINDOW as usize);
}

#[test]
fn streams_beyond_the_limit_wait_until_others_have_ended() {
    let mut net = Net::new(1, reliable_link());
    let (a, b) = net.connected();
    let mut streams = Vec::new();
    while let Some(stream) = net.endpoints[A].open(a).unwrap() {
        net.endpoints[A].finish(a, stream);
        streams.push(stream);
    }
    assert_eq!(streams.len() as u64, STREAMS_MAX);
    net.run(Duration::from_secs(1));
    for stream in streams {
        assert_eq!(net.read_all(B, b, stream), (vec![], true));
        net.endpoints[B].finish(b, stream);
    }
    net.run(Duration::from_secs(1));
    let (mut chunks, first) = (Vec::new(), 0);
    assert_eq!(
        net.endpoints[A].read(a, first, &mut chunks, 1),
        Ok(Some(None))
    );
    for stream in 1..STREAMS_MAX {
        net.read_all(A, a, stream * 2);
    }
    net.run(Duration::from_secs(1));
    assert!(net.events[A].contains(&Event::StreamsAllowed(a)));
    assert!(net.endpoints[A].open(a).unwrap().is_some());
}

#[test]
fn resets_and_stops_reach_the_other_side_with_their_codes() {
    let mut net = Net::new(2, lossy_link());
    let (a, b) = net.connected();
    let reset = net.endpoints[A].open(a).unwrap().unwrap();
    let stopped = net.endpoints[A].open(a).unwrap().unwrap();
    for stream in [reset, stopped] {
        let mut chunks = [Bytes::from_static(b"some")];
        net.endpoints[A].write(a, stream, &mut chunks).unwrap();
    }
    net.run(Duration::from_secs(5));
    net.endpoints[A].reset(a, reset, CloseCode::CANCELLED);
    net.endpoints[B].stop(b, stopped, CloseCode::TOO_MANY);
    net.run(Duration::from_secs(5));
    let mut chunks = Vec::new();
    assert_eq!(
        net.endpoints[B].read(b, reset, &mut chunks, 100),
        Err(StreamError::Reset(CloseCode::CANCELLED))
    );
    assert_eq!(
        net.endpoints[A].write(a, stopped, &mut [Bytes::from_static(b"more")]),
        Err(StreamError::Stopped(CloseCode::TOO_MANY))
    );
}

#[test]
fn writer_is_notified_of_delivery() {
    let mut net = Net::new(3, lossy_link());
    let (a, b) = net.connected();
    let stream = net.endpoints[A].open(a).unwrap().unwrap();
    net.endpoints[A]
        .write(a, stream, &mut [Bytes::from_static(b"some")])
        .unwrap();
    net.endpoints[A].finish(a, stream);
    assert_eq!(net.endpoints[A].stopped(a, stream), Ok(None));
    net.run(Duration::from_secs(5));
    assert_eq!(net.read_all(B, b, stream), (b"some".to_vec(), true));
    assert_eq!(net.endpoints[A].stopped(a, stream), Ok(Some(None)));
}

#[test]
fn close_carries_code_and_reason() {
    let mut net = Net::new(4, lossy_link());
    let (a, b) = net.connected();
    let now = net.instant();
    net.endpoints[A].close(now, a, CloseCode::GRACEFUL_SHUTDOWN, "good night");
    net.run(Duration::from_secs(20));
    let reason = "good night".into();
    let code = CloseCode::GRACEFUL_SHUTDOWN;
    let error = ConnectionError::ClosedByPeer { code, reason };
    assert_eq!(net.endpoints[B].close_reason(b), Some(error));
    assert!(net.events[B].contains(&Event::Closed(b)));
}

#[test]
fn simultaneous_close_sends_one_packet_per_side() {
    let mut net = Net::new(1, reliable_link());
    let (a, b) = net.connected();
    let (now, before) = (net.instant(), net.sequence);
    net.endpoints[A].close(now, a, CloseCode::SUCCESS, "");
    net.endpoints[B].close(now, b, CloseCode::SUCCESS, "");
    net.run(Duration::from_secs(5));
    assert_eq!(net.sequence - before, 2);
}

#[test]
fn idle_connections_stay_open_and_partitioned_ones_time_out() {
    let mut net = Net::new(1, reliable_link());
    let (a, b) = net.connected();
    net.run(Duration::from_secs(100));
    assert_eq!(net.endpoints[A].close_reason(a), None);
    net.layer
        .apply(&Fault::Partition(vec![NodeIndex(0)], vec![NodeIndex(1)]));
    net.run(Duration::from_secs(6));
    net.layer.apply(&Fault::RepairAll);
    net.run(Duration::from_secs(30));
    assert_eq!(net.endpoints[A].close_reason(a), None);
    net.layer.apply(&Fault::PartitionOneWay(
        vec![NodeIndex(0)],
        vec![NodeIndex(1)],
    ));
    net.run(Duration::from_secs(25));
    assert_eq!(
        net.endpoints[A].close_reason(a),
        Some(ConnectionError::TimedOut)
    );
    assert_eq!(
        net.endpoints[B].close_reason(b),
        Some(ConnectionError::TimedOut)
    );
}

#[test]
fn restarted_peer_resets_connection() {
    let mut net = Net::new(1, reliable_link());
    let (a, _) = net.connected();
    net.endpoints[B] = endpoint(B, 1);
    net.endpoints[A]
        .send_datagram(a, Bytes::from_static(b"there?"))
        .unwrap();
    net.run(Duration::from_millis(25));
    assert_eq!(
        net.endpoints[A].close_reason(a),
        Some(ConnectionError::Reset)
    );
}

#[test]
fn datagrams_arrive_at_most_once() {
    let mut net = Net::new(5, lossy_link());
    let (a, b) = net.connected();
    for number in 0..200u8 {
        net.endpoints[A]
            .send_datagram(a, vec![number; 10].into())
            .unwrap();
        net.run(Duration::from_millis(5));
    }
    net.run(Duration::from_secs(2));
    let mut seen = [false; 200];
    let mut count = 0;
    while let Some(datagram) = net.endpoints[B].read_datagram(b).unwrap() {
        assert_eq!(datagram.len(), 10);
        assert!(!std::mem::replace(
            &mut seen[usize::from(datagram[0])],
            true
        ));
        count += 1;
    }
    assert!((120..200).contains(&count), "{count}");
}

#[test]
fn closed_endpoint_notifies_peers_and_ignores_dials() {
    let mut net = Net::new(1, reliable_link());
    let (_, b) = net.connected();
    let now = net.instant();
    net.endpoints[A].close_all(now, CloseCode::SUCCESS);
    assert!(!net.endpoints[A].is_drained());
    net.run(Duration::from_secs(2));
    assert!(net.endpoints[A].is_drained());
    assert!(matches!(
        net.endpoints[B].close_reason(b),
        Some(ConnectionError::ClosedByPeer {
            code: CloseCode::SUCCESS,
            ..
        })
    ));
    let dial = net.dial(B, A, "one");
    net.run(Duration::from_secs(6));
    assert!(net.events[B].contains(&Event::DialFailed(dial, DialFailure::Unreachable)));
}
