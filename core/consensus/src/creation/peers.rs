//! Resolves the bootstrap list to node ids, and maintains a link to each registrar.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

use smalti_base::backoff::Backoff;
use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::HostAddr;

use super::io::{Config, Eligibility, ListEntry, Output, Ranking};
use super::list::{ADDRESSES_MAX, BootstrapList, Seat};
use super::messages::{LastIds, RegistrarRequest, RegistrarStatus, ToRegistrar};
use super::{FAILURE_TIMEOUT, HEARTBEAT_INTERVAL, LINK_TIMEOUT};

const RETRY: Backoff = Backoff::exponential(Duration::from_millis(500), Duration::from_secs(3));
/// The interval between lookups of a name whose addresses all answer.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of registrars, including those on the lists of other registrars.
const LINKS_MAX: usize = 128;
/// The number of ranked nodes that act as the bootstrap peers of a node that has no bootstrap list
/// or uses the fallback.
const RANKED_SEATS: usize = 3;
/// A ranked node is skipped after it has been unreachable for this long.
const RANKED_TIMEOUT: Duration = Duration::from_secs(3);

/// The retry state of a lookup, an address or a link that is down.
#[derive(Clone, Copy, Debug)]
struct Down {
    since: Instant,
    retry_at: Instant,
    failures: u32,
}

impl Down {
    const fn new(since: Instant) -> Self {
        Self {
            since,
            retry_at: since,
            failures: 0,
        }
    }

    /// Returns whether a retry is due, and if so schedules the next one.
    fn is_due(&mut self, now: Instant) -> bool {
        let is_due = now >= self.retry_at;
        if is_due {
            self.retry_at = now + RETRY.nth(self.failures);
            self.failures = self.failures.saturating_add(1);
        }
        is_due
    }
}

#[derive(Debug)]
enum RegistrarLink {
    Down(Down),
    Up {
        last_contact: Instant,
        status: Option<RegistrarStatus>,
    },
}

/// An address of a list entry without an id.
#[derive(Debug)]
struct Address {
    peer: Option<PeerId>,
    down: Down,
}

#[derive(Debug)]
struct Lookup {
    found: Vec<SocketAddr>,
    down: Down,
}

#[derive(Debug)]
pub(super) struct Peers {
    config: Config,
    lookups: BTreeMap<Vec<HostAddr>, Lookup>,
    addresses: BTreeMap<Vec<SocketAddr>, Address>,
    last_ids: LastIds,
    links: BTreeMap<PeerId, RegistrarLink>,
    /// Empty while the node searches for other nodes.
    pub(super) ranking: Ranking,
    /// When the node first received the catalog entry of another node.
    pub(super) joined_at: Option<Instant>,
    list: BootstrapList,
    /// The registrars on this node's list and, transitively, on their lists.
    listed: BTreeSet<PeerId>,
    ping_at: Instant,
    pub(super) outputs: VecDeque<Output>,
}

impl Peers {
    pub(super) fn new(now: Instant, config: Config, last_ids: LastIds) -> Self {
        Self {
            config,
            last_ids,
            lookups: BTreeMap::new(),
            addresses: BTreeMap::new(),
            links: BTreeMap::new(),
            ranking: Ranking::default(),
            joined_at: None,
            list: BootstrapList::default(),
            listed: BTreeSet::new(),
            ping_at: now,
            outputs: VecDeque::new(),
        }
    }

    pub(super) const fn list(&self) -> &BootstrapList {
        &self.list
    }

    pub(super) const fn last_ids(&self) -> &LastIds {
        &self.last_ids
    }

    pub(super) const fn listed(&self) -> &BTreeSet<PeerId> {
        &self.listed
    }

    pub(super) const fn expected(&self) -> Option<u32> {
        self.config.expect
    }

    pub(super) fn connected(&self) -> impl Iterator<Item = PeerId> {
        let links = self.links.iter();
        links.filter_map(|(peer, link)| matches!(link, RegistrarLink::Up { .. }).then_some(*peer))
    }

    pub(super) fn status(&self, peer: &PeerId) -> Option<&RegistrarStatus> {
        match self.links.get(peer)? {
            RegistrarLink::Up { status, .. } => status.as_ref(),
            RegistrarLink::Down(_) => None,
        }
    }

    /// Returns whether `agreeing` contains a quorum of this node's list.
    ///
    /// A registrar counts only if `agreeing` also contains a quorum of that registrar's own list.
    /// Otherwise, two nodes that list different members of one network would have disjoint quorums.
    pub(super) fn has_quorum(
        &self,
        mut agreeing: BTreeSet<PeerId>,
        is_overdue: bool,
        allows_fallback: bool,
    ) -> bool {
        // A DNS name requires all of its addresses until the wait is overdue. The set of addresses
        // can grow, and majorities of the old and the new set need not intersect.
        let is_overdue = is_overdue || mutant!(self.config, MajorityOfAddresses);
        let has_quorum = |list: &BootstrapList, agreeing: &BTreeSet<PeerId>| {
            if !list.is_fallback {
                return list.has_quorum(agreeing, is_overdue);
            }
            // The fallback requires every seat. The lists of two nodes differ while nodes join or
            // fail, and a node without a bootstrap list does not rank the nodes that fall back.
            // Majorities of such lists need not intersect, but all of the lists contain the
            // highest-ranked reachable node.
            let is_majority_enough = mutant!(self.config, MajorityOfFallback);
            allows_fallback
                && (list.is_unanimous(|peer| agreeing.contains(peer))
                    || (is_majority_enough && list.has_quorum(agreeing, is_overdue)))
        };
        agreeing.retain(|peer| self.listed.contains(peer));
        while !mutant!(self.config, PeerListQuorumSkipped) {
            let lacks_quorum = |peer: &&PeerId| {
                let status = self.status(peer);
                !status.is_some_and(|status| has_quorum(&status.list, &agreeing))
            };
            let Some(peer) = agreeing.iter().find(lacks_quorum).copied() else {
                break;
            };
            agreeing.remove(&peer);
        }
        let expected = self.config.expect.unwrap_or(0) as usize;
        has_quorum(&self.list, &agreeing) && agreeing.len() >= expected
    }

    /// Returns the name of each unreachable bootstrap peer, and since when it is unreachable.
    pub(super) fn unreachable(&self) -> Vec<(String, Instant)> {
        let entries = self.config.list.iter();
        let entries = entries.filter(|entry| self.connected_stand_in(entry).is_none());
        let names = entries.clone().filter_map(|entry| {
            let ListEntry::Names(hosts) = entry else {
                return None;
            };
            let lookup = self.lookups.get(hosts).filter(|it| it.found.is_empty())?;
            Some((hosts.first()?.to_string(), lookup.down.since))
        });
        let used = entries.flat_map(|entry| self.family(entry));
        let addresses = used.filter_map(|at| {
            let address = self.addresses.get(&at).filter(|it| it.peer.is_none())?;
            Some((at.first()?.to_string(), address.down.since))
        });
        let peers = self
            .listed
            .iter()
            .filter_map(|peer| match self.links.get(peer)? {
                RegistrarLink::Down(down) => Some((peer.short(), down.since)),
                RegistrarLink::Up { .. } => None,
            });
        names.chain(addresses).chain(peers).collect()
    }

    // ---- Inputs ----

    pub(super) fn resolved(&mut self, hosts: &[HostAddr], mut found: Vec<SocketAddr>) {
        // The last answer remains valid while the name service fails.
        if let Some(lookup) = self.lookups.get_mut(hosts).filter(|_| !found.is_empty()) {
            found.sort_unstable();
            found.dedup();
            lookup.found = found;
        }
    }

    pub(super) fn identified(&mut self, at: &[SocketAddr], peer: PeerId) {
        if let Some(address) = self.addresses.get_mut(at) {
            address.peer = Some(peer);
        }
    }

    /// Records an open link, and returns whether the link is wanted.
    pub(super) fn connect(&mut self, now: Instant, peer: PeerId) -> bool {
        let Some(link) = self.links.get_mut(&peer) else {
            self.outputs.push_back(Output::Disconnect(peer));
            return false;
        };
        *link = RegistrarLink::Up {
            last_contact: now,
            status: None,
        };
        true
    }

    pub(super) fn disconnected(&mut self, now: Instant, peer: PeerId) {
        let Some(RegistrarLink::Up { last_contact, .. }) = self.links.get(&peer) else {
            return;
        };
        // The delay prevents a busy loop if the peer closes each link immediately.
        let mut down = Down::new(*last_contact);
        down.retry_at = now + RETRY.nth(0) / 4;
        self.links.insert(peer, RegistrarLink::Down(down));
        self.forget_addresses(peer, down);
    }

    /// Forgets the addresses at which `peer` has answered, because another node may have replaced
    /// it.
    fn forget_addresses(&mut self, peer: PeerId, down: Down) {
        let addresses = self.addresses.values_mut();
        for address in addresses.filter(|it| it.peer == Some(peer)) {
            *address = Address { peer: None, down };
        }
    }

    /// Records a message from `peer`, and returns whether its link is open.
    pub(super) fn record_received(
        &mut self,
        now: Instant,
        peer: PeerId,
        new: Option<&RegistrarStatus>,
    ) -> bool {
        let Some(RegistrarLink::Up {
            last_contact,
            status,
        }) = self.links.get_mut(&peer)
        else {
            return false;
        };
        *last_contact = now;
        if new.is_some() {
            *status = new.cloned();
        }
        true
    }

    /// Brings forward the retries of all failed lookups, addresses and links, because a node has
    /// just started.
    pub(super) fn retry_soon(&mut self, now: Instant) {
        let links = self.links.values_mut().filter_map(|link| match link {
            RegistrarLink::Down(down) => Some(down),
            RegistrarLink::Up { .. } => None,
        });
        let addresses = self.addresses.values_mut().map(|it| &mut it.down);
        let lookups = self.lookups.values_mut().map(|it| &mut it.down);
        for down in links.chain(addresses).chain(lookups) {
            down.retry_at = down.retry_at.min(now + RETRY.nth(0) / 10);
        }
    }

    // ---- Maintenance ----

    /// Closes all links. The list keeps its last value.
    pub(super) fn stop(&mut self) {
        let links = std::mem::take(&mut self.links);
        self.outputs
            .extend(links.into_keys().map(Output::Disconnect));
        self.addresses.clear();
        self.lookups.clear();
    }

    /// Updates the list, opens and closes links, and sends heartbeats.
    pub(super) fn update(&mut self, now: Instant) {
        self.send_heartbeats(now);
        self.update_addresses(now);
        self.update_last_ids();
        let mut wanted = self.update_list(now);
        wanted.extend(self.config.list.iter().filter_map(|it| self.stand_in(it)));
        // Another node may list this one, so the local registrar always records this node's claims.
        wanted.insert(self.config.local);
        let unwanted = self.links.keys().filter(|peer| !wanted.contains(peer));
        self.outputs
            .extend(unwanted.copied().map(Output::Disconnect));
        self.links.retain(|peer, _| wanted.contains(peer));
        for peer in wanted {
            let link = self
                .links
                .entry(peer)
                .or_insert(RegistrarLink::Down(Down::new(now)));
            if let RegistrarLink::Down(down) = link
                && down.is_due(now)
            {
                let down = *down;
                self.outputs.push_back(Output::Connect(peer));
                if now.since(down.since) >= LINK_TIMEOUT {
                    self.forget_addresses(peer, down);
                }
            }
        }
    }

    fn send_heartbeats(&mut self, now: Instant) {
        if now < self.ping_at {
            return;
        }
        self.ping_at = now + HEARTBEAT_INTERVAL;
        for peer in self.connected().collect::<Vec<_>>() {
            let link = &self.links[&peer];
            if matches!(link, RegistrarLink::Up { last_contact, .. } if now.since(*last_contact) >= LINK_TIMEOUT)
            {
                self.outputs.push_back(Output::Disconnect(peer));
                self.disconnected(now, peer);
            } else {
                let ping = RegistrarRequest(ToRegistrar::Ping);
                self.outputs.push_back(Output::Request(peer, ping));
            }
        }
    }

    fn update_addresses(&mut self, now: Instant) {
        let mut wanted = BTreeSet::new();
        for entry in &self.config.list {
            wanted.extend(self.families(entry).into_iter().flatten());
            let ListEntry::Names(hosts) = entry else {
                continue;
            };
            let used = self.family(entry);
            let is_complete = !used.is_empty() && used.iter().all(|at| self.peer_at(at).is_some());
            let lookup = self.lookups.entry(hosts.clone()).or_insert(Lookup {
                found: Vec::new(),
                down: Down::new(now),
            });
            if lookup.down.is_due(now) {
                self.outputs.push_back(Output::Resolve(hosts.clone()));
                if is_complete {
                    lookup.down = Down::new(now + RESOLVE_INTERVAL);
                }
            }
        }
        self.addresses.retain(|at, _| wanted.contains(at));
        for at in wanted {
            let address = self.addresses.entry(at.clone()).or_insert(Address {
                peer: None,
                down: Down::new(now),
            });
            if address.peer.is_none() && address.down.is_due(now) {
                self.outputs.push_back(Output::Identify(at));
            }
        }
    }

    /// Records the id of each name that has one address, and forgets those of other entries.
    fn update_last_ids(&mut self) {
        let last_id = |entry: &ListEntry| {
            let ListEntry::Names(hosts) = entry else {
                return None;
            };
            let answered = match &self.family(entry)[..] {
                [] => None,
                [at] => self.peer_at(at),
                _ => return None,
            };
            let name = hosts.first()?.to_string();
            let id = answered.or_else(|| self.last_ids.get(&name).copied())?;
            Some((name, id))
        };
        self.last_ids = self.config.list.iter().filter_map(last_id).collect();
    }

    /// Returns the node that last answered for a name at which no node answers now. A cache may
    /// still have that node's previous address, whereas discovery knows its current one.
    fn stand_in(&self, entry: &ListEntry) -> Option<PeerId> {
        let ListEntry::Names(hosts) = entry else {
            return None;
        };
        let is_stale = match &self.family(entry)[..] {
            // Safety: the name may have gained addresses while this node was down. If it is the
            // only entry, one of its nodes would then be a quorum.
            [] => self.config.list.len() > 1,
            all => all.iter().all(|at| self.peer_at(at).is_none()),
        };
        let name = hosts.first().filter(|_| is_stale)?.to_string();
        let id = self.last_ids.get(&name)?;
        // Another listed node may have answered at a stale address. The two entries would then be
        // merged, and a smaller set of nodes would be a quorum.
        let is_unique = self.last_ids.values().filter(|it| *it == id).count() == 1;
        let is_seated = self.config.list.iter().any(|other| match other {
            ListEntry::Peer { id: peer, .. } => peer == id,
            _ => self
                .family(other)
                .iter()
                .any(|at| self.peer_at(at) == Some(*id)),
        });
        (is_unique && !is_seated).then_some(*id)
    }

    /// Returns the [stand-in](Self::stand_in) of `entry` while its link is open.
    fn connected_stand_in(&self, entry: &ListEntry) -> Option<PeerId> {
        let is_up = |peer: &PeerId| matches!(self.links.get(peer), Some(RegistrarLink::Up { .. }));
        self.stand_in(entry).filter(is_up)
    }

    fn peer_at(&self, at: &[SocketAddr]) -> Option<PeerId> {
        self.addresses.get(at)?.peer
    }

    /// Returns the addresses of an entry's nodes, for each IP family that has any.
    fn families(&self, entry: &ListEntry) -> Vec<Vec<Vec<SocketAddr>>> {
        let hosts = match entry {
            ListEntry::Peer { .. } => return Vec::new(),
            ListEntry::Addresses(at) => return vec![vec![at.clone()]],
            ListEntry::Names(hosts) => hosts,
        };
        let found = self.lookups.get(hosts).map_or(&[][..], |it| &it.found);
        let families = found.chunk_by(|one, other| one.is_ipv4() == other.is_ipv4());
        let seats =
            |all: &[SocketAddr]| all.iter().take(ADDRESSES_MAX).map(|at| vec![*at]).collect();
        families.map(seats).collect()
    }

    /// Returns the addresses of the IP family in which most nodes answer.
    fn family(&self, entry: &ListEntry) -> Vec<Vec<SocketAddr>> {
        let answers =
            |all: &Vec<Vec<SocketAddr>>| all.iter().filter_map(|at| self.peer_at(at)).count();
        let families = self.families(entry).into_iter().rev();
        families.max_by_key(answers).unwrap_or_default()
    }

    /// Returns for how long the link to `peer` has been down.
    fn downtime(&self, now: Instant, peer: &PeerId) -> Duration {
        match self.links.get(peer) {
            Some(RegistrarLink::Down(down)) => now.since(down.since),
            _ => Duration::ZERO,
        }
    }

    fn seats(&self, now: Instant, entry: &ListEntry) -> Vec<Seat> {
        let seat = |peer, downtime| Seat {
            peer,
            has_failed: downtime >= FAILURE_TIMEOUT,
        };
        let seat_at = |at: &Vec<SocketAddr>| match self.addresses.get(at) {
            Some(Address { peer: None, down }) => seat(None, now.since(down.since)),
            address => seat(address.and_then(|it| it.peer), Duration::ZERO),
        };
        if let Some(peer) = self.connected_stand_in(entry) {
            return vec![seat(Some(peer), Duration::ZERO)];
        }
        match (entry, self.family(entry)) {
            (ListEntry::Peer { id: peer, .. }, _) => {
                vec![seat(Some(*peer), self.downtime(now, peer))]
            }
            (ListEntry::Names(hosts), family) if family.is_empty() => {
                let lookup = self.lookups.get(hosts);
                let downtime = lookup.map_or(Duration::ZERO, |lookup| now.since(lookup.down.since));
                vec![seat(None, downtime)]
            }
            (_, family) => family.iter().map(seat_at).collect(),
        }
    }

    /// Returns whether the node uses the fallback instead of its configured `list`.
    ///
    /// The only listed peer may be an ordinary node that has left permanently.
    fn falls_back(&self, now: Instant, list: &BootstrapList) -> bool {
        // A node that has just joined the network has an incomplete catalog, and may rank only
        // itself. Its bootstrap peer may also have just started, so that the link is about to open.
        let has_settled = self.joined_at.is_some_and(|joined_at| {
            now.since(joined_at) >= FAILURE_TIMEOUT || mutant!(self.config, FallbackRightAfterJoin)
        });
        self.config.eligibility() == Some(Eligibility::Fallback)
            && has_settled
            && list.entries.iter().flatten().all(|seat| seat.has_failed)
    }

    /// Returns the nodes that can act as this node's bootstrap peers, highest rank first.
    fn ranked(&self, is_fallback: bool) -> impl Iterator<Item = PeerId> {
        // The nodes without a list rank first, regardless of their age. They create groups among
        // themselves, so a quorum that omits them would be disjoint from theirs.
        let skips_unlisted = is_fallback && mutant!(self.config, FallbackOmitsUnlisted);
        let unlisted = self.ranking.unlisted.iter();
        let unlisted = unlisted.filter(move |_| !skips_unlisted);
        // The fallback ranks every eligible node, including those that have not fallen back yet.
        // Otherwise, nodes that fall back simultaneously would each rank only themselves.
        let skips_others = mutant!(self.config, FallbackOmitsEligible);
        let eligible = self.ranking.fallback.iter();
        let eligible = eligible
            .filter(move |peer| is_fallback && (!skips_others || **peer == self.config.local));
        unlisted.chain(eligible).copied()
    }

    /// Computes the list, and returns the registrars to which the node needs links.
    fn update_list(&mut self, now: Instant) -> BTreeSet<PeerId> {
        let entries = self.config.list.iter().map(|entry| self.seats(now, entry));
        let mut list = BootstrapList {
            entries: entries.collect(),
            is_fallback: false,
        };
        list.deduplicate();
        let mut wanted: BTreeSet<PeerId> = list.peers().collect();
        list.is_fallback = self.falls_back(now, &list);
        if list.entries.is_empty() || list.is_fallback {
            list.entries.clear();
            for peer in self.ranked(list.is_fallback) {
                if list.entries.len() == RANKED_SEATS {
                    break;
                }
                wanted.insert(peer);
                if self.downtime(now, &peer) < RANKED_TIMEOUT {
                    list.entries.push(self.seats(
                        now,
                        &ListEntry::Peer {
                            id: peer,
                            has_name: false,
                        },
                    ));
                }
            }
        }
        let mut queue: VecDeque<PeerId> = list.peers().collect();
        self.list = list;
        self.listed.clear();
        while let Some(peer) = queue.pop_front() {
            if self.listed.len() < LINKS_MAX && self.listed.insert(peer) {
                queue.extend(
                    self.status(&peer)
                        .into_iter()
                        .flat_map(|it| it.list.peers()),
                );
            }
        }
        wanted.extend(&self.listed);
        wanted
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let links = self.links.values().map(|link| match link {
            RegistrarLink::Down(down) => down.retry_at,
            RegistrarLink::Up { .. } => self.ping_at,
        });
        let addresses = self.addresses.values().filter(|it| it.peer.is_none());
        let lookups = self.lookups.values().map(|it| it.down.retry_at);
        links
            .chain(addresses.map(|it| it.down.retry_at))
            .chain(lookups)
            .min()
    }
}
