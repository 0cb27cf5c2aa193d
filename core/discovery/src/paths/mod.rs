//! Which way packets go to peers that cannot be dialled: through a relay, or straight. Beneath QUIC, which knows nothing of it.
//!
//! Each packet of a way has a header of 8 bytes: its kind, whose bit 0x40 is clear where QUIC sets it (RFC 9000, section 17), and the route. A relay looks at
//! nothing else and changes nothing.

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

/// What precedes each packet of a way.
pub const HEADER_LEN: usize = 8;
/// A question or answer: header, number, and proof that the sender knows the way's secret.
pub const PROBE_LEN: usize = HEADER_LEN + 8 + 32;

/// A packet of QUIC follows; nothing follows where it only keeps the way open.
const DATA: u8 = 0x20;
/// Asks whether a straight way works.
const PROBE: u8 = 0x21;
/// Answers that it does.
const ANSWER: u8 = 0x22;
/// The bit that all packets of QUIC have set, and none of these.
pub const QUIC_BIT: u8 = 0x40;

/// When a straight way is looked for, after the way is opened or the straight one has gone silent. Routers that translate addresses let packets in from where some went
/// out to, so those of both ends must cross.
const PROBES_AFTER: [u64; 8] = [0, 50, 100, 200, 400, 800, 1_600, 3_200];
/// How often it is looked for after that.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// A straight way by which nothing has come for so long is given up. QUIC sends something every 3 s, and ends a connection on which nothing is heard for 10 s: until then something
/// has to come through the relay.
const SILENT_AFTER: Duration = Duration::from_secs(5);
/// How often a peer is asked back that comes from elsewhere than before.
const ASK_BACK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the way through the relay is used where nothing else goes by it: routers forget a mapping after 30 s or more.
const KEEP_OPEN_INTERVAL: Duration = Duration::from_secs(15);
/// A way by which nothing has come for so long is forgotten, by its ends and by the relay.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(60);

/// How often is looked what has gone silent.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// Peers reached so.
const PEERS_MAX: usize = 4_096;
/// Routes that a relay serves, two for each way.
const FORWARDS_MAX: usize = 32_768;
/// Routes from one address.
const FORWARDS_OF_ONE_MAX: usize = 1_024;
/// Candidates that are asked.
const CANDIDATES_MAX: usize = 8;
/// Questions whose answers are waited for.
const ASKED_MAX: usize = 64;

/// What a relay carries for one address: so many bytes in each second, and so many at once.
const BYTES_PER_SECOND: f64 = 4e6;
const BURST_BYTES: f64 = 512e3;

/// A packet to be sent.
pub type Outgoing = (SocketAddr, [u8; PROBE_LEN], usize);

/// What becomes of a packet that has come in.
#[derive(Debug, PartialEq, Eq)]
pub enum Incoming {
    /// What follows the header is a packet of QUIC from the peer with this made-up address.
    Quic(SocketAddr),
    /// It goes on to there as it is, from this address of the machine: the one that the other end knows.
    Forward(SocketAddr, Option<IpAddr>),
    /// There is nothing to it.
    Done,
}

/// The ways of one socket, and those that it relays.
#[derive(Default)]
pub struct Table {
    peers: BTreeMap<SocketAddr, Peer>,
    /// The peers behind the routes that packets from them have.
    by_route: BTreeMap<Route, SocketAddr>,
    forwards: BTreeMap<Route, Forward>,
    /// What is relayed for each address.
    carried: BTreeMap<SocketAddr, Carried>,
    opened: u32,
}

struct Peer {
    way: RelayedPath,
    key: Hmac<Sha256>,
    /// The straight way, while it works.
    straight: Option<SocketAddr>,
    heard_straight_at: Instant,
    heard_at: Instant,
    /// `None`: the relay is to hear of this end at once.
    sent_to_relay_at: Option<Instant>,
    /// The next look for a straight way, and how many there were.
    next_probe: (Instant, usize),
    /// Where questions went that have no answer yet.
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
    /// The address of this machine that it sends to.
    arrives_at: Option<IpAddr>,
}

fn header(kind: u8, route: Route) -> [u8; HEADER_LEN] {
    let mut header = route.to_be_bytes();
    header[0] = kind;
    header
}

/// The kind and route of a packet that has a header.
fn read(packet: &[u8]) -> Option<(u8, Route)> {
    let header: [u8; HEADER_LEN] = packet.get(..HEADER_LEN)?.try_into().ok()?;
    let route = Route::from_be_bytes(header) & ((1 << 56) - 1);
    Some((header[0], route))
}

impl Peer {
    /// A question or an answer, which proves that this end knows the secret.
    fn prove(&self, kind: u8, number: u64) -> [u8; PROBE_LEN] {
        let mut packet = [0; PROBE_LEN];
        packet[..HEADER_LEN].copy_from_slice(&header(kind, self.way.to_peer));
        packet[HEADER_LEN..HEADER_LEN + 8].copy_from_slice(&number.to_be_bytes());
        // With the route, which is another one each way: a question is no answer to itself.
        let proof = self.key.clone().chain_update(&packet[..HEADER_LEN + 8]);
        packet[HEADER_LEN + 8..].copy_from_slice(&proof.finalize().into_bytes());
        packet
    }

    /// The number of a question or answer of the peer, where it is one.
    fn verify(&self, packet: &[u8]) -> Option<u64> {
        let (said, proof) = packet.split_at_checked(HEADER_LEN + 8)?;
        let mac = self.key.clone().chain_update(said);
        mac.verify_slice(proof).ok()?;
        let number = said[HEADER_LEN..].try_into().ok()?;
        Some(u64::from_be_bytes(number))
    }

    /// Asks at `candidate` whether it is a way to the peer.
    fn ask(&mut self, candidate: SocketAddr, number: u64) -> Outgoing {
        if self.asked.len() >= ASKED_MAX {
            self.asked.clear();
        }
        self.asked.insert(number, candidate);
        (candidate, self.prove(PROBE, number), PROBE_LEN)
    }
}

impl Table {
    /// See `RelayPaths::open`.
    pub fn open(&mut self, now: Instant, mut way: RelayedPath) -> SocketAddr {
        // The operating system refuses to send to such, and then sends no more joined packets.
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
            key: Hmac::new_from_slice(&way.secret).expect("HMAC takes keys of any length"),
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

    /// See `RelayPaths::relay`.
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

    /// See `RelayPaths::moved`.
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

    /// See `RelayPaths::direct_address`.
    pub fn direct_address(&self, address: &SocketAddr) -> Option<SocketAddr> {
        self.peers.get(address)?.straight
    }

    /// Where a packet of QUIC for the peer goes that `address` stands for, and what precedes it. `None`: the way is forgotten.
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

    /// Takes a packet in that is none of QUIC. What it gives rise to is added to `outgoing`; `number` is fresh and random.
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
            // From nowhere else: a route that somebody has seen has no packets sent.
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
                    // It has moved, or sees this end elsewhere.
                    peer.asked_back_at = now;
                    outgoing.push(peer.ask(from, number()));
                }
                // What only keeps the way open does not make it live for ever.
                if packet.len() == HEADER_LEN {
                    return Incoming::Done;
                }
                peer.heard_at = now;
                Incoming::Quic(address)
            }
            PROBE => {
                if let Some(asked) = peer.verify(packet) {
                    outgoing.push((from, peer.prove(ANSWER, asked), PROBE_LEN));
                    // The peer may be seen elsewhere from here than from the relay.
                    if peer.straight != Some(from) {
                        outgoing.push(peer.ask(from, number()));
                    }
                }
                Incoming::Done
            }
            ANSWER => {
                // From where the question went to: a copied answer that comes from elsewhere moves nothing.
                if let Some(number) = peer.verify(packet)
                    && peer.asked.remove(&number) == Some(from)
                {
                    peer.heard_straight_at = now;
                    if peer.straight.replace(from).is_none() {
                        tracing::debug!(%address, at = %from, "a peer is reached straight");
                    }
                }
                Incoming::Done
            }
            _ => Incoming::Done,
        }
    }

    /// Does what is due; `number` gives fresh random ones.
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
                tracing::debug!(%address, "a peer is reached through the relay again");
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

    /// When there is something to do next, at the latest.
    pub fn next_due(&self, now: Instant) -> Instant {
        let searching = self.peers.values().filter(|peer| peer.straight.is_none());
        let probes = searching.map(|peer| peer.next_probe.0);
        probes.chain([now + LOOK_INTERVAL]).min().unwrap_or(now)
    }

    /// Whether a packet has the header of a way that is known here. For transports whose own packets may begin like one.
    #[must_use]
    pub fn knows(&self, packet: &[u8]) -> bool {
        read(packet).is_some_and(|(kind, route)| {
            let is_known = self.by_route.contains_key(&route) || self.forwards.contains_key(&route);
            is_known && [DATA, PROBE, ANSWER].contains(&kind)
        })
    }

    /// Whether there is nothing to look after.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.peers.is_empty() && self.forwards.is_empty()
    }
}

impl Carried {
    /// Whether so many more bytes may be carried now. A node that sends more than its share loses packets, and so slows down, and takes nothing from others.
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
        // Without the secrets.
        let (peers, forwards) = (self.peers.len(), self.forwards.len());
        write!(f, "Table({peers} peers, {forwards} routes relayed)")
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

    /// Both ends of a way, with the addresses that stand for the other, and the relay.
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

        /// Lets `packet` go from `from` to `to`, and all that follows. Gives the packets of QUIC that arrive at an end. Nothing passes between the ends where they are `apart`.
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

        /// Sends a packet of QUIC from A to B. Gives whether it arrives, and where it was sent.
        fn send(&mut self, apart: bool) -> (bool, SocketAddr) {
            let (table, address) = &mut self.ends[0];
            let (to, header) = table.send(self.now, address).unwrap();
            let packet = [&header[..], &[0x40; 100]].concat();
            (self.carry(at(A), to, &packet, apart) == 1, to)
        }
    }

    #[test]
    fn packets_go_through_the_relay_until_there_is_a_straight_way_and_again_when_it_is_gone() {
        let mut world = World::new();
        assert_eq!(world.send(true), (true, at(RELAY)));
        world.pass(Duration::from_millis(50), true);
        assert_eq!(world.send(true), (true, at(RELAY)));
        world.pass(Duration::from_millis(50), false);
        assert_eq!(world.send(false), (true, at(B)));
        // The straight way ends.
        assert_eq!(world.send(true), (false, at(B)));
        world.pass(Duration::from_secs(7), true);
        assert_eq!(world.send(true), (true, at(RELAY)));
    }

    #[test]
    fn a_way_lives_as_long_as_anything_comes_by_it() {
        let mut world = World::new();
        for _ in 0..100 {
            world.pass(Duration::from_secs(5), true);
            // Each end hears the other.
            assert_eq!(world.send(true), (true, at(RELAY)));
            let (table, address) = &mut world.ends[1];
            let (to, header) = table.send(world.now, address).unwrap();
            world.carry(at(B), to, &[&header[..], &[0x40]].concat(), true);
        }
        // What keeps it open does not make it live for ever.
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
    fn a_relay_serves_nobody_but_the_two_ends() {
        let mut world = World::new();
        let (now, mut none) = (world.now, Vec::new());
        let packet = |route| [&header(DATA, route)[..], &[0x40; 100]].concat();
        let mut take = |from: &str, packet: &[u8]| {
            world
                .relay
                .take(now, at(from), packet, None, || 0, &mut none)
        };
        assert_eq!(take(A, &packet(1)), Incoming::Forward(at(B), None));
        assert_eq!(take(B, &packet(1)), Incoming::Done, "from elsewhere");
        assert_eq!(take(A, &packet(3)), Incoming::Done, "an unknown route");
        assert_eq!(take(A, &packet(1)[..7]), Incoming::Done, "half a header");
        assert!(none.is_empty());
    }

    #[test]
    fn a_relay_goes_on_for_a_node_that_has_moved() {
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
    fn one_client_at_full_speed_takes_nothing_from_another() {
        let mut world = World::new();
        let (mut now, mut none) = (world.now, Vec::new());
        let packet = |route| [&header(DATA, route)[..], &[0x40; 1_200]].concat();
        let mut carried = 0;
        for _ in 0..10_000 {
            now += Duration::from_micros(100);
            let taken = world
                .relay
                .take(now, at(A), &packet(1), None, || 0, &mut none);
            carried += usize::from(taken == Incoming::Forward(at(B), None));
            // The other sends a tenth of it, well within its share.
            if carried % 10 == 0 {
                let taken = world
                    .relay
                    .take(now, at(B), &packet(2), None, || 0, &mut none);
                assert_eq!(taken, Incoming::Forward(at(A), None));
            }
        }
        // In one second: what may be carried in it, and at once.
        let bytes = carried as f64 * 1_208.0;
        assert!((4e6..4.6e6).contains(&bytes), "{bytes}");
    }

    #[test]
    fn forged_and_copied_probes_move_nothing() {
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
        // Copied, and sent from elsewhere.
        let mut outgoing = Vec::new();
        world.ends[0]
            .0
            .take(now, at("203.0.113.9:9"), &answer, None, || 0, &mut outgoing);
        assert_eq!(world.send(false).1, at(RELAY));
    }
}
