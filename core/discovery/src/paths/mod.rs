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

pub use self::reachable::{RELAY_ALPN, Reachable};
pub use self::route::{RelayedPath, Route, is_made_up, made_up_address};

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
const ANSWER: u8 = 0x22;
/// The bit that is set in all QUIC packets and clear in all packets of this layer.
pub const QUIC_BIT: u8 = 0x40;

/// The hole punching schedule, in milliseconds after the path was opened or the direct path failed.
/// A NAT accepts packets only from addresses to which it has sent packets, so the probes of both
/// ends must cross.
const PROBES_AFTER: [u64; 8] = [0, 50, 100, 200, 400, 800, 1_600, 3_200];
/// The interval between probes after the initial schedule.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// The idle time after which a direct path is abandoned. QUIC sends a keepalive every 3 s and
/// closes a connection after 10 s without traffic, so a packet must arrive through the relay before
/// then.
const SILENT_AFTER: Duration = Duration::from_secs(5);
/// The minimum interval between probes of a new source address of a peer.
const ASK_BACK_INTERVAL: Duration = Duration::from_secs(1);
/// The keepalive interval of an otherwise idle relayed path. NATs expire a mapping after 30 s or
/// more.
const KEEP_OPEN_INTERVAL: Duration = Duration::from_secs(15);
/// The idle time after which both ends and the relay remove a path.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(60);

/// The interval at which idle paths are detected.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of peers with a path.
const PEERS_MAX: usize = 4_096;
/// The maximum number of routes that a relay serves. Each path has two routes.
const FORWARDS_MAX: usize = 32_768;
/// The maximum number of routes from one address.
const FORWARDS_OF_ONE_MAX: usize = 1_024;
/// The maximum number of candidate addresses that are probed.
const CANDIDATES_MAX: usize = 8;
/// The maximum number of unanswered probes per peer.
const ASKED_MAX: usize = 64;

/// The rate limit of a relay per source address. `BURST_BYTES` is the size of the token bucket.
const BYTES_PER_SECOND: f64 = 4e6;
const BURST_BYTES: f64 = 512e3;

/// A packet to send: its destination, its buffer and its length.
pub type Outgoing = (SocketAddr, [u8; PROBE_LEN], usize);

/// The action to take for a received packet.
#[derive(Debug, PartialEq, Eq)]
pub enum Incoming {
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
pub struct Table {
    peers: BTreeMap<SocketAddr, Peer>,
    /// The synthetic address of each peer, by the route of its incoming packets.
    by_route: BTreeMap<Route, SocketAddr>,
    forwards: BTreeMap<Route, Forward>,
    /// The relay quota of each source address.
    carried: BTreeMap<SocketAddr, Carried>,
    opened: u32,
}

struct Peer {
    way: RelayedPath,
    key: Hmac<Sha256>,
    /// The peer's direct address, while the direct path works.
    straight: Option<SocketAddr>,
    heard_straight_at: Instant,
    heard_at: Instant,
    /// The time of the last packet sent to the relay. `None` means that a keepalive is due
    /// immediately.
    sent_to_relay_at: Option<Instant>,
    /// The time of the next round of probes, and the number of previous rounds.
    next_probe: (Instant, usize),
    /// The destinations of unanswered probes, by nonce.
    asked: BTreeMap<u64, SocketAddr>,
    asked_back_at: Instant,
}

struct Forward {
    from: SocketAddr,
    to: SocketAddr,
    used_at: Instant,
}

struct Carried {
    routes: usize,
    may_carry: f64,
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
fn read(packet: &[u8]) -> Option<(u8, Route)> {
    let header: [u8; HEADER_LEN] = packet.get(..HEADER_LEN)?.try_into().ok()?;
    let route = Route::from_be_bytes(header) & ((1 << 56) - 1);
    Some((header[0], route))
}

impl Peer {
    /// Builds a probe or a probe response, authenticated with the path's secret.
    fn prove(&self, kind: u8, number: u64) -> [u8; PROBE_LEN] {
        let mut packet = [0; PROBE_LEN];
        packet[..HEADER_LEN].copy_from_slice(&header(kind, self.way.to_peer));
        packet[HEADER_LEN..HEADER_LEN + 8].copy_from_slice(&number.to_be_bytes());
        // The HMAC covers the route, which differs per direction, so a reflected probe is not a
        // valid response.
        let proof = self.key.clone().chain_update(&packet[..HEADER_LEN + 8]);
        packet[HEADER_LEN + 8..].copy_from_slice(&proof.finalize().into_bytes());
        packet
    }

    /// Authenticates a probe or a probe response from the peer, and returns its nonce.
    fn verify(&self, packet: &[u8]) -> Option<u64> {
        let (said, proof) = packet.split_at_checked(HEADER_LEN + 8)?;
        let mac = self.key.clone().chain_update(said);
        mac.verify_slice(proof).ok()?;
        let number = said[HEADER_LEN..].try_into().ok()?;
        Some(u64::from_be_bytes(number))
    }

    /// Builds a probe that tests whether the peer is reachable at `candidate`.
    fn ask(&mut self, candidate: SocketAddr, number: u64) -> Outgoing {
        if self.asked.len() >= ASKED_MAX {
            self.asked.clear();
        }
        self.asked.insert(number, candidate);
        (candidate, self.prove(PROBE, number), PROBE_LEN)
    }
}

impl Table {
    /// Opens a relayed path and returns its synthetic address. See `RelayPaths::open`.
    pub fn open(&mut self, now: Instant, mut way: RelayedPath) -> SocketAddr {
        // The operating system rejects packets to such addresses, after which batched sends (GSO)
        // are disabled.
        way.candidates
            .retain(|it| it.port() != 0 && !it.ip().is_unspecified() && !it.ip().is_multicast());
        way.candidates.truncate(CANDIDATES_MAX);
        if self.peers.len() >= PEERS_MAX
            && let Some((_, oldest)) = self.peers.pop_first()
        {
            self.by_route.remove(&oldest.way.from_peer);
        }
        let address = made_up_address(self.opened);
        self.opened = self.opened.wrapping_add(1);
        self.by_route.insert(way.from_peer, address);
        let peer = Peer {
            key: Hmac::new_from_slice(&way.secret).expect("HMAC accepts keys of any length"),
            way,
            straight: None,
            heard_straight_at: now,
            heard_at: now,
            sent_to_relay_at: None,
            next_probe: (now, 0),
            asked: BTreeMap::new(),
            asked_back_at: now,
        };
        self.peers.insert(address, peer);
        address
    }

    /// Starts relaying between two addresses. Returns `false` if a limit is reached. See
    /// `RelayPaths::relay`.
    pub fn relay(&mut self, now: Instant, routes: [Route; 2], ends: [SocketAddr; 2]) -> bool {
        let has_room = |end: &SocketAddr| {
            let carried = self.carried.get(end);
            carried.is_none_or(|carried| carried.routes < FORWARDS_OF_ONE_MAX)
        };
        if self.forwards.len() + 2 > FORWARDS_MAX || !ends.iter().all(has_room) {
            return false;
        }
        let [one, other] = ends;
        for (route, from, to) in [(routes[0], one, other), (routes[1], other, one)] {
            let carried = self.carried.entry(from).or_insert(Carried {
                routes: 0,
                may_carry: BURST_BYTES,
                at: now,
                arrives_at: None,
            });
            carried.routes += 1;
            let used_at = now;
            self.forwards.insert(route, Forward { from, to, used_at });
        }
        true
    }

    /// Updates the routes of a client whose address has changed. See `RelayPaths::moved`.
    pub fn moved(&mut self, from: SocketAddr, to: SocketAddr) {
        let Some(mut carried) = self.carried.remove(&from) else {
            return;
        };
        for forward in self.forwards.values_mut() {
            for end in [&mut forward.from, &mut forward.to] {
                if *end == from {
                    *end = to;
                }
            }
        }
        carried.routes += self.carried.get(&to).map_or(0, |there| there.routes);
        self.carried.insert(to, carried);
    }

    /// Returns the direct address for a synthetic address, if hole punching has succeeded. See
    /// `RelayPaths::direct_address`.
    pub fn direct_address(&self, address: &SocketAddr) -> Option<SocketAddr> {
        self.peers.get(address)?.straight
    }

    /// Returns the destination and the header for a QUIC packet to the synthetic `address`, or
    /// `None` if the path has expired.
    pub fn send(
        &mut self,
        now: Instant,
        address: &SocketAddr,
    ) -> Option<(SocketAddr, [u8; HEADER_LEN])> {
        let peer = self.peers.get_mut(address)?;
        let to = peer.straight.unwrap_or(peer.way.relay);
        if to == peer.way.relay {
            peer.sent_to_relay_at = Some(now);
        }
        Some((to, header(DATA, peer.way.to_peer)))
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
        outgoing: &mut Vec<Outgoing>,
    ) -> Incoming {
        let Some((kind, route)) = read(packet) else {
            return Incoming::Done;
        };
        if let Some(forward) = self.forwards.get_mut(&route) {
            // Accept only the registered source, so that an attacker who has seen a route cannot
            // inject packets.
            if forward.from != from {
                return Incoming::Done;
            }
            forward.used_at = now;
            let (to, len) = (forward.to, packet.len() as f64);
            let may_go = self.carried.get_mut(&from).is_some_and(|carried| {
                carried.arrives_at = arrives_at;
                carried.take(now, len)
            });
            let known_at = self.carried.get(&to).and_then(|it| it.arrives_at);
            return match may_go {
                true => Incoming::Forward(to, known_at),
                false => Incoming::Done,
            };
        }
        let Some(address) = self.by_route.get(&route).copied() else {
            return Incoming::Done;
        };
        let Some(peer) = self.peers.get_mut(&address) else {
            return Incoming::Done;
        };
        match kind {
            DATA => {
                if peer.straight == Some(from) {
                    peer.heard_straight_at = now;
                } else if from != peer.way.relay
                    && now.since(peer.asked_back_at) >= ASK_BACK_INTERVAL
                {
                    // The peer has a new address, or reaches this end at a different address.
                    peer.asked_back_at = now;
                    outgoing.push(peer.ask(from, number()));
                }
                // Keepalives do not prevent the path from expiring.
                if packet.len() == HEADER_LEN {
                    return Incoming::Done;
                }
                peer.heard_at = now;
                Incoming::Quic(address)
            }
            PROBE => {
                if let Some(nonce) = peer.verify(packet) {
                    outgoing.push((from, peer.prove(ANSWER, nonce), PROBE_LEN));
                    // This node may see the peer at a different address than the relay does.
                    if peer.straight != Some(from) {
                        outgoing.push(peer.ask(from, number()));
                    }
                }
                Incoming::Done
            }
            ANSWER => {
                // The response must come from the probed address, so that replaying it from another
                // address has no effect.
                if let Some(number) = peer.verify(packet)
                    && peer.asked.remove(&number) == Some(from)
                {
                    peer.heard_straight_at = now;
                    if peer.straight.replace(from).is_none() {
                        tracing::debug!(%address, at = %from, "direct path established");
                    }
                }
                Incoming::Done
            }
            _ => Incoming::Done,
        }
    }

    /// Expires idle paths, and returns the keepalives and probes that are due. `number` must return
    /// fresh random nonces.
    pub fn due(&mut self, now: Instant, mut number: impl FnMut() -> u64) -> Vec<Outgoing> {
        let since = |at: Instant| now.since(at);
        let is_gone = |peer: &Peer| since(peer.heard_at) > FORGOTTEN_AFTER;
        self.peers.retain(|_, peer| !is_gone(peer));
        let peers = &self.peers;
        self.by_route
            .retain(|_, address| peers.contains_key(address));
        let carried = &mut self.carried;
        self.forwards.retain(|_, forward| {
            let stays = since(forward.used_at) <= FORGOTTEN_AFTER;
            if !stays && let Some(carried) = carried.get_mut(&forward.from) {
                carried.routes -= 1;
            }
            stays
        });
        carried.retain(|_, carried| carried.routes > 0);

        let mut outgoing = Vec::new();
        for (address, peer) in &mut self.peers {
            if peer.straight.is_some() && since(peer.heard_straight_at) > SILENT_AFTER {
                tracing::debug!(%address, "direct path lost; falling back to the relay");
                peer.straight = None;
                peer.next_probe = (now, 0);
            }
            if peer
                .sent_to_relay_at
                .is_none_or(|at| since(at) >= KEEP_OPEN_INTERVAL)
            {
                peer.sent_to_relay_at = Some(now);
                let mut packet = [0; PROBE_LEN];
                packet[..HEADER_LEN].copy_from_slice(&header(DATA, peer.way.to_peer));
                outgoing.push((peer.way.relay, packet, HEADER_LEN));
            }
            let (at, count) = peer.next_probe;
            if peer.straight.is_none() && at <= now {
                if count == 0 || count >= PROBES_AFTER.len() {
                    peer.asked.clear();
                }
                for candidate in peer.way.candidates.clone() {
                    outgoing.push(peer.ask(candidate, number()));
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
        let searching = self.peers.values().filter(|peer| peer.straight.is_none());
        let probes = searching.map(|peer| peer.next_probe.0);
        probes.chain([now + LOOK_INTERVAL]).min().unwrap_or(now)
    }

    /// Returns whether `packet` starts with the header of a known path. This is for transports
    /// whose own packets can resemble such a header.
    #[must_use]
    pub fn knows(&self, packet: &[u8]) -> bool {
        read(packet).is_some_and(|(kind, route)| {
            let is_known = self.by_route.contains_key(&route) || self.forwards.contains_key(&route);
            is_known && [DATA, PROBE, ANSWER].contains(&kind)
        })
    }

    /// Returns whether the table has no paths and no relayed routes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.peers.is_empty() && self.forwards.is_empty()
    }
}

impl Carried {
    /// Consumes `len` bytes of the quota, and returns whether they were available.
    ///
    /// A node that exceeds its quota loses packets and slows down, without affecting other nodes.
    fn take(&mut self, now: Instant, len: f64) -> bool {
        let passed = now.since(self.at).as_secs_f64();
        self.at = now;
        self.may_carry = BURST_BYTES.min(self.may_carry + passed * BYTES_PER_SECOND);
        let may_go = self.may_carry >= len;
        if may_go {
            self.may_carry -= len;
        }
        may_go
    }
}

impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omit the secrets.
        let (peers, forwards) = (self.peers.len(), self.forwards.len());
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
    struct World {
        now: Instant,
        ends: [(Table, SocketAddr); 2],
        relay: Table,
        numbers: u64,
    }

    impl World {
        fn new() -> Self {
            let now = Instant::from_nanos(1);
            let way = |to_peer, from_peer, candidate| RelayedPath {
                relay: at(RELAY),
                to_peer,
                from_peer,
                secret: [7; 32],
                candidates: vec![at(candidate)],
            };
            let end = |way| {
                let mut table = Table::default();
                let address = table.open(now, way);
                (table, address)
            };
            let mut relay = Table::default();
            assert!(relay.relay(now, [1, 2], [at(A), at(B)]));
            Self {
                now,
                ends: [end(way(1, 2, B)), end(way(2, 1, A))],
                relay,
                numbers: 0,
            }
        }

        /// Delivers `packet` and all resulting packets, and returns the number of QUIC packets that
        /// arrive. If `apart` is set, direct packets between the ends are dropped.
        fn carry(&mut self, from: SocketAddr, to: SocketAddr, packet: &[u8], apart: bool) -> usize {
            if apart && from != at(RELAY) && to != at(RELAY) {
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
                Incoming::Quic(_) => 1,
                Incoming::Forward(next, _) => self.carry(to, next, packet, apart),
                Incoming::Done => 0,
            };
            for (next, packet, len) in outgoing {
                arrived += self.carry(to, next, &packet[..len], apart);
            }
            arrived
        }

        fn pass(&mut self, time: Duration, apart: bool) {
            self.now += time;
            for (end, address) in [(0, A), (1, B)] {
                let mut number = self.numbers;
                let due = self.ends[end].0.due(self.now, || {
                    number += 1;
                    number
                });
                self.numbers = number;
                for (to, packet, len) in due {
                    self.carry(at(address), to, &packet[..len], apart);
                }
            }
            assert!(self.relay.due(self.now, || 0).is_empty());
        }

        /// Sends a QUIC packet from A to B. Returns whether it arrived, and its first hop.
        fn send(&mut self, apart: bool) -> (bool, SocketAddr) {
            let (table, address) = &mut self.ends[0];
            let (to, header) = table.send(self.now, address).unwrap();
            let packet = [&header[..], &[0x40; 100]].concat();
            (self.carry(at(A), to, &packet, apart) == 1, to)
        }
    }

    #[test]
    fn packets_use_the_relay_unless_a_direct_path_works() {
        let mut world = World::new();
        assert_eq!(world.send(true), (true, at(RELAY)));
        world.pass(Duration::from_millis(50), true);
        assert_eq!(world.send(true), (true, at(RELAY)));
        world.pass(Duration::from_millis(50), false);
        assert_eq!(world.send(false), (true, at(B)));
        // The direct path fails.
        assert_eq!(world.send(true), (false, at(B)));
        world.pass(Duration::from_secs(7), true);
        assert_eq!(world.send(true), (true, at(RELAY)));
    }

    #[test]
    fn path_expires_only_without_traffic() {
        let mut world = World::new();
        for _ in 0..100 {
            world.pass(Duration::from_secs(5), true);
            // Each end receives traffic from the other.
            assert_eq!(world.send(true), (true, at(RELAY)));
            let (table, address) = &mut world.ends[1];
            let (to, header) = table.send(world.now, address).unwrap();
            world.carry(at(B), to, &[&header[..], &[0x40]].concat(), true);
        }
        // Keepalives alone do not prevent the path from expiring.
        for _ in 0..13 {
            world.pass(Duration::from_secs(5), false);
        }
        assert!(world.ends[0].0.is_empty());
        world.now += Duration::from_secs(61);
        let now = world.now;
        for table in [&mut world.relay, &mut world.ends[0].0] {
            table.due(now, || 0);
            assert!(table.is_empty());
            assert!(table.by_route.is_empty() && table.carried.is_empty());
        }
    }

    #[test]
    fn relay_serves_only_the_two_ends() {
        let mut world = World::new();
        let (now, mut none) = (world.now, Vec::new());
        let packet = |route| [&header(DATA, route)[..], &[0x40; 100]].concat();
        let mut take = |from: &str, packet: &[u8]| {
            world
                .relay
                .take(now, at(from), packet, None, || 0, &mut none)
        };
        assert_eq!(take(A, &packet(1)), Incoming::Forward(at(B), None));
        assert_eq!(take(B, &packet(1)), Incoming::Done, "wrong source address");
        assert_eq!(take(A, &packet(3)), Incoming::Done, "an unknown route");
        assert_eq!(take(A, &packet(1)[..7]), Incoming::Done, "truncated header");
        assert!(none.is_empty());
    }

    #[test]
    fn relay_follows_an_address_change() {
        let mut world = World::new();
        let (now, elsewhere) = (world.now, "203.0.113.9:9");
        world.relay.moved(at(A), at(elsewhere));
        let packet = |route| [&header(DATA, route)[..], &[0x40; 100]].concat();
        let mut take = |from: &str, route| {
            let mut none = Vec::new();
            let packet = packet(route);
            world
                .relay
                .take(now, at(from), &packet, None, || 0, &mut none)
        };
        assert_eq!(take(elsewhere, 1), Incoming::Forward(at(B), None));
        assert_eq!(take(B, 2), Incoming::Forward(at(elsewhere), None));
        assert_eq!(take(A, 1), Incoming::Done);
    }

    #[test]
    fn rate_limit_isolates_clients() {
        let mut world = World::new();
        let (mut now, mut none) = (world.now, Vec::new());
        let packet = |route| [&header(DATA, route)[..], &[0x40; 1_200]].concat();
        let mut forwarded = 0;
        for _ in 0..10_000 {
            now += Duration::from_micros(100);
            let taken = world
                .relay
                .take(now, at(A), &packet(1), None, || 0, &mut none);
            forwarded += usize::from(taken == Incoming::Forward(at(B), None));
            // The other end sends a tenth as much, well within its quota.
            if forwarded % 10 == 0 {
                let taken = world
                    .relay
                    .take(now, at(B), &packet(2), None, || 0, &mut none);
                assert_eq!(taken, Incoming::Forward(at(A), None));
            }
        }
        // One second allows the rate limit plus the burst.
        let bytes = forwarded as f64 * 1_208.0;
        assert!((4e6..4.6e6).contains(&bytes), "{bytes}");
    }

    #[test]
    fn forged_and_replayed_probes_are_ignored() {
        let mut world = World::new();
        let now = world.now;
        let due = world.ends[0].0.due(now, || 5);
        let question = due.into_iter().find(|(.., len)| *len == PROBE_LEN);
        let (_, question, len) = question.unwrap();
        let answer_of = |world: &mut World, from: &str, packet: &[u8]| {
            let mut outgoing = Vec::new();
            world.ends[1]
                .0
                .take(now, at(from), packet, None, || 9, &mut outgoing);
            outgoing
        };
        for bit in [0, 70, 140, 383] {
            let mut forged = question;
            forged[bit / 8] ^= 1 << (bit % 8);
            assert!(answer_of(&mut world, A, &forged[..len]).is_empty(), "{bit}");
        }
        let answer = answer_of(&mut world, A, &question[..len])[0].1;
        // Replay the response from another address.
        let mut outgoing = Vec::new();
        world.ends[0]
            .0
            .take(now, at("203.0.113.9:9"), &answer, None, || 0, &mut outgoing);
        assert_eq!(world.send(false).1, at(RELAY));
    }
}
