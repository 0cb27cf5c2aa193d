//! Path selection for peers that cannot be dialled directly, using relays and hole punching.
//!
//! This layer runs below QUIC and is transparent to it. Each packet has an 8-byte header that
//! contains its kind and its route. Bit 0x40 of the kind is clear, whereas QUIC always sets it (RFC
//! 9000, section 17). A relay reads only the header and does not modify the packet.

mod reachable;
mod route;

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use smalti_base::time::{Duration, Instant};

pub use self::reachable::{RELAY_ALPN, Reachability};
pub use self::route::{RelayedPath, Route, is_synthetic, synthetic_address};

/// The length of the header of each packet on a path, in bytes.
pub const HEADER_LEN: usize = 8;
/// The length of a probe or a probe response, which consists of the header, a nonce and an HMAC
/// that proves knowledge of the path's secret.
pub const PROBE_LEN: usize = HEADER_LEN + 8 + 32;

/// The header is followed by a QUIC packet, or by nothing in a keepalive.
const DATA: u8 = 0x20;
/// A probe that tests whether a direct path works.
const PROBE: u8 = 0x21;
/// The response to a probe.
const PROBE_RESPONSE: u8 = 0x22;
/// The bit that is set in all QUIC packets and clear in all packets of this layer.
pub const QUIC_BIT: u8 = 0x40;

/// The times at which hole punching probes are sent, in milliseconds after the path was opened or
/// the direct path failed. A NAT accepts packets only from addresses to which it has sent packets,
/// so both ends must send probes at about the same time.
const PROBES_AFTER: [u64; 8] = [0, 50, 100, 200, 400, 800, 1_600, 3_200];
/// The interval between probes after the initial schedule.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// The idle time after which a direct path is abandoned in favour of the relay. It is longer than
/// QUIC's keepalive interval of 3 s, so that a working path never appears idle. It is shorter than
/// QUIC's idle timeout of 10 s, so that a packet can arrive through the relay before the connection
/// closes.
const DIRECT_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum interval between probes of a new source address of a peer.
const REVERSE_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The keepalive interval of an otherwise idle relayed path. NATs expire a mapping after 30 s or
/// more.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// The idle time after which both ends and the relay remove a path.
const PATH_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The interval at which idle paths are detected.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of peers with a path.
const PEERS_MAX: usize = 4_096;
/// The maximum number of routes that a relay serves. Each path has two routes.
const FORWARDS_MAX: usize = 32_768;
/// The maximum number of routes from one address.
const FORWARDS_PER_SOURCE_MAX: usize = 1_024;
/// The maximum number of candidate addresses that are probed.
const CANDIDATES_MAX: usize = 8;
/// The maximum number of unanswered probes per peer.
const PENDING_PROBES_MAX: usize = 64;

/// The rate limit of a relay per source address. `BURST_BYTES` is the size of the token bucket.
const BYTES_PER_SECOND: f64 = 4e6;
const BURST_BYTES: f64 = 512e3;

/// A packet to send: its destination, its buffer and its length.
pub type OutgoingPacket = (SocketAddr, [u8; PROBE_LEN], usize);

/// The action to take for a received packet.
#[derive(Debug, PartialEq, Eq)]
pub enum PacketAction {
    /// Pass the bytes after the header to QUIC, as a packet from this synthetic address.
    Quic(SocketAddr),
    /// Forward the packet unchanged to this address, from the local IP address that the receiver
    /// knows.
    Forward(SocketAddr, Option<IpAddr>),
    /// Do nothing further.
    Done,
}

/// The paths of one socket, and the routes that the socket relays.
#[derive(Default)]
pub struct PathTable {
    peers: BTreeMap<SocketAddr, PathPeer>,
    /// The synthetic address of each peer, by the route of its incoming packets.
    by_route: BTreeMap<Route, SocketAddr>,
    forwards: BTreeMap<Route, Forward>,
    /// The relay quota of each source address.
    quota: BTreeMap<SocketAddr, RelayQuota>,
    opened: u32,
}

struct PathPeer {
    path: RelayedPath,
    key: Hmac<Sha256>,
    /// The peer's direct address, while the direct path works.
    direct: Option<SocketAddr>,
    direct_received_at: Instant,
    received_at: Instant,
    /// The time of the last packet sent to the relay. `None` means that a keepalive is due
    /// immediately.
    sent_to_relay_at: Option<Instant>,
    /// The time of the next round of probes, and the number of previous rounds.
    next_probe: (Instant, usize),
    /// The destinations of unanswered probes, by nonce.
    pending_probes: BTreeMap<u64, SocketAddr>,
    reverse_probed_at: Instant,
}

struct Forward {
    from: SocketAddr,
    to: SocketAddr,
    used_at: Instant,
}

struct RelayQuota {
    routes: usize,
    tokens: f64,
    at: Instant,
    /// The local IP address to which this source sends its packets.
    arrives_at: Option<IpAddr>,
}

fn header(kind: u8, route: Route) -> [u8; HEADER_LEN] {
    let mut header = route.to_be_bytes();
    header[0] = kind;
    header
}

/// Parses the kind and route from a packet's header.
fn parse_header(packet: &[u8]) -> Option<(u8, Route)> {
    let header: [u8; HEADER_LEN] = packet.get(..HEADER_LEN)?.try_into().ok()?;
    let route = Route::from_be_bytes(header) & ((1 << 56) - 1);
    Some((header[0], route))
}

impl PathPeer {
    /// Builds a probe or a probe response, authenticated with the path's secret.
    fn build_probe(&self, kind: u8, number: u64) -> [u8; PROBE_LEN] {
        let mut packet = [0; PROBE_LEN];
        packet[..HEADER_LEN].copy_from_slice(&header(kind, self.path.to_peer));
        packet[HEADER_LEN..HEADER_LEN + 8].copy_from_slice(&number.to_be_bytes());
        // The HMAC covers the route, which differs per direction, so a reflected probe is not a
        // valid response.
        let proof = self.key.clone().chain_update(&packet[..HEADER_LEN + 8]);
        packet[HEADER_LEN + 8..].copy_from_slice(&proof.finalize().into_bytes());
        packet
    }

    /// Authenticates a probe or a probe response from the peer, and returns its nonce.
    fn verify(&self, packet: &[u8]) -> Option<u64> {
        let (authenticated, proof) = packet.split_at_checked(HEADER_LEN + 8)?;
        let mac = self.key.clone().chain_update(authenticated);
        mac.verify_slice(proof).ok()?;
        let number = authenticated[HEADER_LEN..].try_into().ok()?;
        Some(u64::from_be_bytes(number))
    }

    /// Builds a probe that tests whether the peer is reachable at `candidate`.
    fn probe(&mut self, candidate: SocketAddr, number: u64) -> OutgoingPacket {
        if self.pending_probes.len() >= PENDING_PROBES_MAX {
            self.pending_probes.clear();
        }
        self.pending_probes.insert(number, candidate);
        (candidate, self.build_probe(PROBE, number), PROBE_LEN)
    }
}

impl PathTable {
    /// Opens a relayed path and returns its synthetic address. See `RelayPaths::open`.
    pub fn open(&mut self, now: Instant, mut path: RelayedPath) -> SocketAddr {
        // Drop invalid destinations. The operating system would reject packets to them, and such an
        // error disables batched sends (GSO).
        path.candidates
            .retain(|it| it.port() != 0 && !it.ip().is_unspecified() && !it.ip().is_multicast());
        path.candidates.truncate(CANDIDATES_MAX);
        if self.peers.len() >= PEERS_MAX
            && let Some((_, oldest)) = self.peers.pop_first()
        {
            self.by_route.remove(&oldest.path.from_peer);
        }
        let address = synthetic_address(self.opened);
        self.opened = self.opened.wrapping_add(1);
        self.by_route.insert(path.from_peer, address);
        let peer = PathPeer {
            key: Hmac::new_from_slice(&path.secret).expect("HMAC accepts keys of any length"),
            path,
            direct: None,
            direct_received_at: now,
            received_at: now,
            sent_to_relay_at: None,
            next_probe: (now, 0),
            pending_probes: BTreeMap::new(),
            reverse_probed_at: now,
        };
        self.peers.insert(address, peer);
        address
    }

    /// Starts relaying between two addresses. Returns `false` if a limit is reached. See
    /// `RelayPaths::relay`.
    pub fn relay(&mut self, now: Instant, routes: [Route; 2], ends: [SocketAddr; 2]) -> bool {
        let has_room = |end: &SocketAddr| {
            let quota = self.quota.get(end);
            quota.is_none_or(|quota| quota.routes < FORWARDS_PER_SOURCE_MAX)
        };
        if self.forwards.len() + 2 > FORWARDS_MAX || !ends.iter().all(has_room) {
            return false;
        }
        let [one, other] = ends;
        for (route, from, to) in [(routes[0], one, other), (routes[1], other, one)] {
            let quota = self.quota.entry(from).or_insert(RelayQuota {
                routes: 0,
                tokens: BURST_BYTES,
                at: now,
                arrives_at: None,
            });
            quota.routes += 1;
            let used_at = now;
            self.forwards.insert(route, Forward { from, to, used_at });
        }
        true
    }

    /// Updates the routes of a client whose address has changed. See `RelayPaths::moved`.
    pub fn moved(&mut self, from: SocketAddr, to: SocketAddr) {
        let Some(mut quota) = self.quota.remove(&from) else {
            return;
        };
        for forward in self.forwards.values_mut() {
            for end in [&mut forward.from, &mut forward.to] {
                if *end == from {
                    *end = to;
                }
            }
        }
        quota.routes += self.quota.get(&to).map_or(0, |there| there.routes);
        self.quota.insert(to, quota);
    }

    /// Returns the direct address for a synthetic address, if hole punching has succeeded. See
    /// `RelayPaths::direct_address`.
    pub fn direct_address(&self, address: &SocketAddr) -> Option<SocketAddr> {
        self.peers.get(address)?.direct
    }

    /// Returns the relay of the synthetic `address`, while its packets are relayed.
    #[must_use]
    pub fn relay_address(&self, address: &SocketAddr) -> Option<SocketAddr> {
        let peer = self.peers.get(address)?;
        peer.direct.is_none().then_some(peer.path.relay)
    }

    /// Returns the destination and the header for a QUIC packet to the synthetic `address`, or
    /// `None` if the path has expired.
    pub fn send(
        &mut self,
        now: Instant,
        address: &SocketAddr,
    ) -> Option<(SocketAddr, [u8; HEADER_LEN])> {
        let peer = self.peers.get_mut(address)?;
        let to = peer.direct.unwrap_or(peer.path.relay);
        if to == peer.path.relay {
            peer.sent_to_relay_at = Some(now);
        }
        Some((to, header(DATA, peer.path.to_peer)))
    }

    /// Handles a received non-QUIC packet, and appends any responses to `outgoing`. `number` must
    /// return a fresh random nonce.
    pub fn take(
        &mut self,
        now: Instant,
        from: SocketAddr,
        packet: &[u8],
        arrives_at: Option<IpAddr>,
        number: impl FnOnce() -> u64,
        outgoing: &mut Vec<OutgoingPacket>,
    ) -> PacketAction {
        let Some((kind, route)) = parse_header(packet) else {
            return PacketAction::Done;
        };
        if let Some(forward) = self.forwards.get_mut(&route) {
            // Accept only the registered source, so that an attacker who has seen a route cannot
            // inject packets.
            if forward.from != from {
                return PacketAction::Done;
            }
            forward.used_at = now;
            let to = forward.to;
            let len = packet.len() as f64;
            let is_allowed = self.quota.get_mut(&from).is_some_and(|quota| {
                quota.arrives_at = arrives_at;
                quota.take(now, len)
            });
            let known_at = self.quota.get(&to).and_then(|it| it.arrives_at);
            return if is_allowed {
                PacketAction::Forward(to, known_at)
            } else {
                PacketAction::Done
            };
        }
        let Some(address) = self.by_route.get(&route).copied() else {
            return PacketAction::Done;
        };
        let Some(peer) = self.peers.get_mut(&address) else {
            return PacketAction::Done;
        };
        match kind {
            DATA => {
                if peer.direct == Some(from) {
                    peer.direct_received_at = now;
                } else if from != peer.path.relay
                    && now.since(peer.reverse_probed_at) >= REVERSE_PROBE_INTERVAL
                {
                    // Probe the source address. Either the peer has a new address, or it reaches
                    // this node at a different address.
                    peer.reverse_probed_at = now;
                    outgoing.push(peer.probe(from, number()));
                }
                // Keepalives do not prevent the path from expiring.
                if packet.len() == HEADER_LEN {
                    return PacketAction::Done;
                }
                peer.received_at = now;
                PacketAction::Quic(address)
            }
            PROBE => {
                if let Some(nonce) = peer.verify(packet) {
                    outgoing.push((from, peer.build_probe(PROBE_RESPONSE, nonce), PROBE_LEN));
                    // Probe the source address too, because this node may see the peer at a
                    // different address than the relay does.
                    if peer.direct != Some(from) {
                        outgoing.push(peer.probe(from, number()));
                    }
                }
                PacketAction::Done
            }
            PROBE_RESPONSE => {
                // The response must come from the probed address, so that replaying it from another
                // address has no effect.
                if let Some(number) = peer.verify(packet)
                    && peer.pending_probes.remove(&number) == Some(from)
                {
                    peer.direct_received_at = now;
                    if peer.direct.replace(from).is_none() {
                        tracing::debug!(%address, at = %from, "direct path established");
                    }
                }
                PacketAction::Done
            }
            _ => PacketAction::Done,
        }
    }

    /// Expires idle paths, and returns the keepalives and probes that are due. `number` must return
    /// fresh random nonces.
    pub fn due(&mut self, now: Instant, mut number: impl FnMut() -> u64) -> Vec<OutgoingPacket> {
        let since = |at: Instant| now.since(at);
        let is_expired = |peer: &PathPeer| since(peer.received_at) > PATH_IDLE_TIMEOUT;
        self.peers.retain(|_, peer| !is_expired(peer));
        let peers = &self.peers;
        self.by_route
            .retain(|_, address| peers.contains_key(address));
        let quota = &mut self.quota;
        self.forwards.retain(|_, forward| {
            let is_live = since(forward.used_at) <= PATH_IDLE_TIMEOUT;
            if !is_live && let Some(quota) = quota.get_mut(&forward.from) {
                quota.routes -= 1;
            }
            is_live
        });
        quota.retain(|_, quota| quota.routes > 0);

        let mut outgoing = Vec::new();
        for (address, peer) in &mut self.peers {
            if peer.direct.is_some() && since(peer.direct_received_at) > DIRECT_IDLE_TIMEOUT {
                tracing::debug!(%address, "direct path lost; falling back to the relay");
                peer.direct = None;
                peer.next_probe = (now, 0);
            }
            if peer
                .sent_to_relay_at
                .is_none_or(|at| since(at) >= KEEPALIVE_INTERVAL)
            {
                peer.sent_to_relay_at = Some(now);
                let mut packet = [0; PROBE_LEN];
                packet[..HEADER_LEN].copy_from_slice(&header(DATA, peer.path.to_peer));
                outgoing.push((peer.path.relay, packet, HEADER_LEN));
            }
            let (at, count) = peer.next_probe;
            if peer.direct.is_none() && at <= now {
                if count == 0 || count >= PROBES_AFTER.len() {
                    peer.pending_probes.clear();
                }
                for candidate in peer.path.candidates.clone() {
                    outgoing.push(peer.probe(candidate, number()));
                }
                let after =
                    |count: usize| PROBES_AFTER.get(count).copied().map(Duration::from_millis);
                let pause = match (after(count), after(count + 1)) {
                    (Some(this), Some(next)) => next - this,
                    _ => PROBE_INTERVAL,
                };
                peer.next_probe = (now + pause, count + 1);
            }
        }
        outgoing
    }

    /// Returns the time by which [`due`](Self::due) must be called again.
    pub fn next_due(&self, now: Instant) -> Instant {
        let searching = self.peers.values().filter(|peer| peer.direct.is_none());
        let probes = searching.map(|peer| peer.next_probe.0);
        probes
            .chain([now + EXPIRY_CHECK_INTERVAL])
            .min()
            .unwrap_or(now)
    }

    /// Returns whether `packet` starts with the header of a known path. This is for transports
    /// whose own packets can resemble such a header.
    #[must_use]
    pub fn knows(&self, packet: &[u8]) -> bool {
        parse_header(packet).is_some_and(|(kind, route)| {
            let is_known = self.by_route.contains_key(&route) || self.forwards.contains_key(&route);
            is_known && [DATA, PROBE, PROBE_RESPONSE].contains(&kind)
        })
    }

    /// Returns whether the table has no paths and no relayed routes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.peers.is_empty() && self.forwards.is_empty()
    }
}

impl RelayQuota {
    /// Consumes `len` bytes of the quota, and returns whether they were available.
    ///
    /// A node that exceeds its quota loses packets and slows down, without affecting other nodes.
    fn take(&mut self, now: Instant, len: f64) -> bool {
        let passed = now.since(self.at).as_secs_f64();
        self.at = now;
        self.tokens = BURST_BYTES.min(self.tokens + passed * BYTES_PER_SECOND);
        let is_allowed = self.tokens >= len;
        if is_allowed {
            self.tokens -= len;
        }
        is_allowed
    }
}

impl fmt::Debug for PathTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omit the secrets.
        let peers = self.peers.len();
        let forwards = self.forwards.len();
        write!(f, "PathTable({peers} peers, {forwards} routes relayed)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RELAY: &str = "192.0.2.1:1";
    const A: &str = "192.0.2.2:2";
    const B: &str = "192.0.2.3:3";

    fn at(address: &str) -> SocketAddr {
        address.parse().unwrap()
    }

    /// A relay and both ends of a path, each with the synthetic address of the other end.
    struct PathFixture {
        now: Instant,
        ends: [(PathTable, SocketAddr); 2],
        relay: PathTable,
        numbers: u64,
    }

    impl PathFixture {
        fn new() -> Self {
            let now = Instant::from_nanos(1);
            let path = |to_peer, from_peer, candidate| RelayedPath {
                relay: at(RELAY),
                to_peer,
                from_peer,
                secret: [7; 32],
                candidates: vec![at(candidate)],
            };
            let end = |path| {
                let mut table = PathTable::default();
                let address = table.open(now, path);
                (table, address)
            };
            let mut relay = PathTable::default();
            assert!(relay.relay(now, [1, 2], [at(A), at(B)]));
            Self {
                now,
                ends: [end(path(1, 2, B)), end(path(2, 1, A))],
                relay,
                numbers: 0,
            }
        }

        /// Delivers `packet` and all resulting packets, and returns the number of QUIC packets that
        /// arrive. If `is_partitioned` is set, direct packets between the ends are dropped.
        fn deliver(
            &mut self,
            from: SocketAddr,
            to: SocketAddr,
            packet: &[u8],
            is_partitioned: bool,
        ) -> usize {
            if is_partitioned && from != at(RELAY) && to != at(RELAY) {
                return 0;
            }
            self.numbers += 1;
            let number = self.numbers;
            let table = match to {
                to if to == at(RELAY) => &mut self.relay,
                to if to == at(A) => &mut self.ends[0].0,
                _ => &mut self.ends[1].0,
            };
            let mut outgoing = Vec::new();
            let incoming = table.take(self.now, from, packet, None, || number, &mut outgoing);
            let mut arrived = match incoming {
                PacketAction::Quic(_) => 1,
                PacketAction::Forward(next, _) => self.deliver(to, next, packet, is_partitioned),
                PacketAction::Done => 0,
            };
            for (next, packet, len) in outgoing {
                arrived += self.deliver(to, next, &packet[..len], is_partitioned);
            }
            arrived
        }

        fn advance(&mut self, time: Duration, is_partitioned: bool) {
            self.now += time;
            for (end, address) in [(0, A), (1, B)] {
                let mut number = self.numbers;
                let due = self.ends[end].0.due(self.now, || {
                    number += 1;
                    number
                });
                self.numbers = number;
                for (to, packet, len) in due {
                    self.deliver(at(address), to, &packet[..len], is_partitioned);
                }
            }
            assert!(self.relay.due(self.now, || 0).is_empty());
        }

        /// Sends a QUIC packet from A to B. Returns whether it arrived, and its first hop.
        fn send(&mut self, is_partitioned: bool) -> (bool, SocketAddr) {
            let (table, address) = &mut self.ends[0];
            let (to, header) = table.send(self.now, address).unwrap();
            let packet = [&header[..], &[0x40; 100]].concat();
            (self.deliver(at(A), to, &packet, is_partitioned) == 1, to)
        }
    }

    #[test]
    fn packets_use_the_relay_unless_a_direct_path_works() {
        let mut fixture = PathFixture::new();
        assert_eq!(fixture.send(true), (true, at(RELAY)));
        fixture.advance(Duration::from_millis(50), true);
        assert_eq!(fixture.send(true), (true, at(RELAY)));
        fixture.advance(Duration::from_millis(50), false);
        assert_eq!(fixture.send(false), (true, at(B)));
        // The direct path fails.
        assert_eq!(fixture.send(true), (false, at(B)));
        fixture.advance(Duration::from_secs(7), true);
        assert_eq!(fixture.send(true), (true, at(RELAY)));
    }

    #[test]
    fn path_expires_only_without_traffic() {
        let mut fixture = PathFixture::new();
        for _ in 0..100 {
            fixture.advance(Duration::from_secs(5), true);
            // Each end receives traffic from the other.
            assert_eq!(fixture.send(true), (true, at(RELAY)));
            let (table, address) = &mut fixture.ends[1];
            let (to, header) = table.send(fixture.now, address).unwrap();
            fixture.deliver(at(B), to, &[&header[..], &[0x40]].concat(), true);
        }
        // Keepalives alone do not prevent the path from expiring.
        for _ in 0..13 {
            fixture.advance(Duration::from_secs(5), false);
        }
        assert!(fixture.ends[0].0.is_empty());
        fixture.now += Duration::from_secs(61);
        let now = fixture.now;
        for table in [&mut fixture.relay, &mut fixture.ends[0].0] {
            table.due(now, || 0);
            assert!(table.is_empty());
            assert!(table.by_route.is_empty() && table.quota.is_empty());
        }
    }

    #[test]
    fn relay_serves_only_the_two_ends() {
        let mut fixture = PathFixture::new();
        let now = fixture.now;
        let mut none = Vec::new();
        let packet = |route| [&header(DATA, route)[..], &[0x40; 100]].concat();
        let mut take = |from: &str, packet: &[u8]| {
            fixture
                .relay
                .take(now, at(from), packet, None, || 0, &mut none)
        };
        assert_eq!(take(A, &packet(1)), PacketAction::Forward(at(B), None));
        assert_eq!(
            take(B, &packet(1)),
            PacketAction::Done,
            "wrong source address"
        );
        assert_eq!(take(A, &packet(3)), PacketAction::Done, "an unknown route");
        assert_eq!(
            take(A, &packet(1)[..7]),
            PacketAction::Done,
            "truncated header"
        );
        assert!(none.is_empty());
    }

    #[test]
    fn relay_follows_an_address_change() {
        let mut fixture = PathFixture::new();
        let now = fixture.now;
        let elsewhere = "203.0.113.9:9";
        fixture.relay.moved(at(A), at(elsewhere));
        let packet = |route| [&header(DATA, route)[..], &[0x40; 100]].concat();
        let mut take = |from: &str, route| {
            let mut none = Vec::new();
            let packet = packet(route);
            fixture
                .relay
                .take(now, at(from), &packet, None, || 0, &mut none)
        };
        assert_eq!(take(elsewhere, 1), PacketAction::Forward(at(B), None));
        assert_eq!(take(B, 2), PacketAction::Forward(at(elsewhere), None));
        assert_eq!(take(A, 1), PacketAction::Done);
    }

    #[test]
    fn rate_limit_isolates_clients() {
        let mut fixture = PathFixture::new();
        let mut now = fixture.now;
        let mut none = Vec::new();
        let packet = |route| [&header(DATA, route)[..], &[0x40; 1_200]].concat();
        let mut forwarded = 0;
        for _ in 0..10_000 {
            now += Duration::from_micros(100);
            let taken = fixture
                .relay
                .take(now, at(A), &packet(1), None, || 0, &mut none);
            forwarded += usize::from(taken == PacketAction::Forward(at(B), None));
            // The other end sends a tenth as much, well within its quota.
            if forwarded % 10 == 0 {
                let taken = fixture
                    .relay
                    .take(now, at(B), &packet(2), None, || 0, &mut none);
                assert_eq!(taken, PacketAction::Forward(at(A), None));
            }
        }
        // One second allows the rate limit plus the burst.
        let bytes = forwarded as f64 * 1_208.0;
        assert!((4e6..4.6e6).contains(&bytes), "{bytes}");
    }

    #[test]
    fn forged_and_replayed_probes_are_ignored() {
        let mut fixture = PathFixture::new();
        let now = fixture.now;
        let due = fixture.ends[0].0.due(now, || 5);
        let probe_packet = due.into_iter().find(|(.., len)| *len == PROBE_LEN);
        let (_, probe_packet, len) = probe_packet.unwrap();
        let answer_of = |fixture: &mut PathFixture, from: &str, packet: &[u8]| {
            let mut outgoing = Vec::new();
            fixture.ends[1]
                .0
                .take(now, at(from), packet, None, || 9, &mut outgoing);
            outgoing
        };
        for bit in [0, 70, 140, 383] {
            let mut forged = probe_packet;
            forged[bit / 8] ^= 1 << (bit % 8);
            assert!(
                answer_of(&mut fixture, A, &forged[..len]).is_empty(),
                "{bit}"
            );
        }
        // Return the probe to its sender, also with the route on which the sender receives.
        let answer = answer_of(&mut fixture, A, &probe_packet[..len])[0].1;
        let mut rerouted = probe_packet;
        rerouted[1..HEADER_LEN].copy_from_slice(&answer[1..HEADER_LEN]);
        for returned in [probe_packet, rerouted] {
            let mut outgoing = Vec::new();
            let sender = &mut fixture.ends[0].0;
            sender.take(now, at(B), &returned, None, || 0, &mut outgoing);
            assert!(outgoing.is_empty());
        }
        // Replay the response from another address.
        let mut outgoing = Vec::new();
        fixture.ends[0]
            .0
            .take(now, at("203.0.113.9:9"), &answer, None, || 0, &mut outgoing);
        assert_eq!(fixture.send(false).1, at(RELAY));
    }
}
