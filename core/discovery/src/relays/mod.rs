//! Relay selection, which decides through which relays a node can be reached and announces them.
//!
//! A node maintains links to [`RELAYS_MAX`] relays. It never replaces a working link, because that
//! would interrupt the connections that the relay carries. A free slot goes to the relay with the
//! fewest consecutive failures, and among those to the nearest. An unknown round-trip time counts
//! as one failure. A relay that has failed is not tried again until its backoff has expired.

#[cfg(test)]
mod tests;
mod usage;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

use rand_chacha::ChaCha8Rng;
use smalti_base::Machine;
use smalti_base::backoff::Backoff;
use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant};

pub use self::usage::RelayUsage;

/// The maximum number of relays to which a node maintains links.
pub const RELAYS_MAX: usize = 2;

/// Round-trip times are compared in steps of this many milliseconds, so that nodes spread over
/// relays that are about equally near.
const RTT_STEP_MILLIS: u128 = 10;

/// Identifies one attempt to connect to a relay, and the resulting link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LinkId(u64);

/// An input of [`RelaySelection`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// The catalog has changed.
    CatalogChanged {
        /// All relays that the node may use, each with its round-trip time if that is known.
        relays: BTreeMap<PeerId, Option<Duration>>,
        /// The addresses on which the node listens.
        local_addresses: Vec<SocketAddr>,
    },
    /// The relay has accepted the node, or sees it at a new address.
    Observed {
        /// The link.
        link: LinkId,
        /// The node's address as the relay sees it.
        address: SocketAddr,
    },
    /// The link could not be established or has ended.
    Lost(LinkId),
}

/// An output of [`RelaySelection`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Open a link and ask the relay to accept the node.
    Connect {
        /// The id of the new link.
        link: LinkId,
        /// The relay.
        relay: PeerId,
    },
    /// Close a link. Later inputs for the link are ignored.
    Disconnect(LinkId),
    /// Publish this in the node's catalog entry.
    Announce(Announcement),
}

/// The relays and the public address through which a node behind a NAT can be reached.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Announcement {
    /// The relays that have accepted the node.
    pub relays: BTreeSet<PeerId>,
    /// The node's address outside its NAT, if the relays agree on one.
    pub public_address: Option<SocketAddr>,
}

#[derive(Debug)]
struct Relay {
    rtt: Option<Duration>,
    /// The number of consecutive links that failed or did not last.
    failures: u32,
    state: RelayLinkState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RelayLinkState {
    Idle,
    Connecting(LinkId),
    Connected {
        link: LinkId,
        since: Instant,
        observed: SocketAddr,
    },
    BackingOff(Instant),
}

impl RelayLinkState {
    const fn link(self) -> Option<LinkId> {
        match self {
            Self::Connecting(link) | Self::Connected { link, .. } => Some(link),
            Self::Idle | Self::BackingOff(_) => None,
        }
    }
}

/// The state machine that selects a node's relays. See the [module documentation](self).
#[derive(Debug)]
pub struct RelaySelection {
    local: PeerId,
    local_addresses: Vec<SocketAddr>,
    backoff: Backoff,
    rng: ChaCha8Rng,
    relays: BTreeMap<PeerId, Relay>,
    announced: Announcement,
    next_link: u64,
    outputs: VecDeque<Output>,
}

impl RelaySelection {
    /// Creates the state machine of the node `local`, which knows no relay yet.
    #[must_use]
    pub fn new(local: PeerId, rng: ChaCha8Rng) -> Self {
        Self {
            local,
            local_addresses: Vec::new(),
            backoff: Backoff::default(),
            rng,
            relays: BTreeMap::new(),
            announced: Announcement::default(),
            next_link: 0,
            outputs: VecDeque::new(),
        }
    }

    fn set_relays(&mut self, listed: BTreeMap<PeerId, Option<Duration>>) {
        self.relays.retain(|peer, relay| {
            let is_listed = listed.contains_key(peer);
            if !is_listed && let Some(link) = relay.state.link() {
                self.outputs.push_back(Output::Disconnect(link));
            }
            is_listed
        });
        for (peer, rtt) in listed {
            let new = Relay {
                rtt,
                failures: 0,
                state: RelayLinkState::Idle,
            };
            self.relays.entry(peer).or_insert(new).rtt = rtt;
        }
    }

    fn observed(&mut self, now: Instant, link: LinkId, observed: SocketAddr) {
        let Some(relay) = with_link(&mut self.relays, link) else {
            return;
        };
        let since = match relay.state {
            RelayLinkState::Connected { since, .. } => since,
            _ => now,
        };
        relay.state = RelayLinkState::Connected {
            link,
            since,
            observed,
        };
    }

    fn lost(&mut self, now: Instant, link: LinkId) {
        let Some(relay) = with_link(&mut self.relays, link) else {
            return;
        };
        // Only a lasting link resets the backoff. Otherwise a relay that accepts and immediately
        // drops the node would cause a flood of announcements.
        if let RelayLinkState::Connected { since, .. } = relay.state
            && now.since(since) >= self.backoff.max()
        {
            relay.failures = 0;
        }
        relay.failures = relay.failures.saturating_add(1);
        relay.state =
            RelayLinkState::BackingOff(now + self.backoff.delay(relay.failures, &mut self.rng));
    }

    fn links(&self) -> usize {
        self.relays
            .values()
            .filter_map(|relay| relay.state.link())
            .count()
    }

    /// Connects to the best idle relays until all slots are in use.
    fn fill_slots(&mut self) {
        for _ in self.links()..RELAYS_MAX {
            let idle = self
                .relays
                .iter_mut()
                .filter(|(_, relay)| relay.state == RelayLinkState::Idle);
            // Rank by failures before round-trip time, because a dead relay can remain in the
            // catalog for minutes. Otherwise, nearby dead relays would take turns in the slots, and
            // a working relay would never be tried. A relay without a round-trip time may not
            // exist, and any number of those would precede a real relay that has failed once.
            let best = idle.min_by_key(|(peer, relay)| {
                let rtt = relay.rtt.map(|rtt| rtt.as_millis() / RTT_STEP_MILLIS);
                let distance = xor_distance(&self.local, peer);
                let failures = relay.failures.saturating_add(rtt.is_none().into());
                (failures, rtt.unwrap_or(u128::MAX), distance)
            });
            let Some((&peer, relay)) = best else {
                return;
            };
            let link = LinkId(self.next_link);
            self.next_link += 1;
            relay.state = RelayLinkState::Connecting(link);
            self.outputs
                .push_back(Output::Connect { link, relay: peer });
        }
    }

    fn announcement(&self) -> Announcement {
        let connected = self
            .relays
            .iter()
            .filter_map(|(peer, relay)| match relay.state {
                RelayLinkState::Connected { observed, .. } => Some((*peer, observed)),
                _ => None,
            });
        let mut addresses = connected
            .clone()
            .map(|(_, address)| address)
            .filter(|it| !self.local_addresses.contains(it) && !it.ip().is_loopback());
        // Announce a public address only if all relays observe the same one. A symmetric NAT uses a
        // different port for each destination, and no other peer can use those ports.
        let first = addresses.next();
        Announcement {
            public_address: first.filter(|first| addresses.all(|address| address == *first)),
            relays: connected.map(|(peer, _)| peer).collect(),
        }
    }
}

fn with_link(relays: &mut BTreeMap<PeerId, Relay>, link: LinkId) -> Option<&mut Relay> {
    relays
        .values_mut()
        .find(|relay| relay.state.link() == Some(link))
}

/// Breaks ties between relays in an order that differs from node to node.
fn xor_distance(local: &PeerId, relay: &PeerId) -> [u8; 32] {
    std::array::from_fn(|i| local.as_bytes()[i] ^ relay.as_bytes()[i])
}

impl Machine for RelaySelection {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        match input {
            Input::CatalogChanged {
                relays,
                local_addresses,
            } => {
                self.local_addresses = local_addresses;
                self.set_relays(relays);
            }
            Input::Observed { link, address } => self.observed(now, link, address),
            Input::Lost(link) => self.lost(now, link),
        }
        self.fill_slots();
        let announcement = self.announcement();
        if announcement != self.announced {
            self.announced = announcement.clone();
            self.outputs.push_back(Output::Announce(announcement));
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        for relay in self.relays.values_mut() {
            if matches!(relay.state, RelayLinkState::BackingOff(until) if until <= now) {
                relay.state = RelayLinkState::Idle;
            }
        }
        self.fill_slots();
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let deadlines = self.relays.values().filter_map(|relay| match relay.state {
            RelayLinkState::BackingOff(until) => Some((until, "next try at a relay")),
            _ => None,
        });
        deadlines.min()
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    fn check_invariants(&self) {
        let links = self.links();
        assert!(links <= RELAYS_MAX, "the number of links is bounded");
        assert!(
            links == RELAYS_MAX
                || self
                    .relays
                    .values()
                    .all(|it| it.state != RelayLinkState::Idle),
            "no slot is free while a relay is available"
        );
        assert_eq!(
            self.announced,
            self.announcement(),
            "the announcement is up to date"
        );
    }
}
