//! Resolves the bootstrap list to node ids, and maintains a link to each registrar.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::HostAddr;

use super::contact::{Contact, Takeover};
use super::directory::Directory;
use super::io::{Config, ListEntry, Output};
use super::links::{Down, RETRY, RegistrarLink, RegistrarLinks};
use super::list::{ADDRESSES_MAX, BootstrapList, Seat};
use super::messages::{LastIds, RegistrarRequest, RegistrarStatus, ToRegistrar};
use super::seats::{Seats, Surroundings};
use super::{FAILURE_TIMEOUT, HEARTBEAT_INTERVAL, LINK_TIMEOUT};

/// The interval between lookups of a name whose addresses all answer.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(5);

/// The origin of the list that a node uses.
#[derive(Debug)]
enum ListSource {
    Configuration,
    Contact(Contact),
    Seats(Seats),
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
    links: RegistrarLinks,
    pub(super) directory: Directory,
    source: ListSource,
    list: BootstrapList,
    /// The registrars on this node's list and, transitively, on their lists.
    listed: BTreeSet<PeerId>,
    ping_at: Instant,
    pub(super) outputs: VecDeque<Output>,
}

impl Peers {
    pub(super) fn new(now: Instant, config: Config, last_ids: LastIds) -> Self {
        let mut peers = Self {
            config,
            last_ids,
            lookups: BTreeMap::new(),
            addresses: BTreeMap::new(),
            links: RegistrarLinks::default(),
            directory: Directory::default(),
            source: ListSource::Configuration,
            list: BootstrapList::default(),
            listed: BTreeSet::new(),
            ping_at: now,
            outputs: VecDeque::new(),
        };
        if peers.config.list.is_empty() {
            peers.use_seats(Seats::default());
        }
        peers
    }

    fn use_seats(&mut self, seats: Seats) {
        self.source = ListSource::Seats(seats);
        if !self.config.is_short_lived {
            self.outputs.push_back(Output::Rank);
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
        self.links.connected()
    }

    pub(super) fn status(&self, peer: &PeerId) -> Option<&RegistrarStatus> {
        self.links.status(peer)
    }

    /// Returns whether the node needs its links even without a group. A list that depends on other
    /// nodes must be known before those become unreachable.
    pub(super) fn is_following(&self, now: Instant) -> bool {
        let is_derived = !matches!(self.source, ListSource::Configuration);
        !self.config.is_short_lived
            && (is_derived
                || self.configured_contact(now).is_some()
                || self.stored_takeover().is_some())
    }

    /// Returns whether the node uses seats, and neither holds nor is about to take one itself.
    pub(super) fn is_bystander(&self) -> bool {
        matches!(&self.source, ListSource::Seats(seats) if seats.excludes(&self.config.local))
    }

    /// Returns the registrars whose tables the node needs before it changes its seats.
    pub(super) fn missing_tables(&self) -> BTreeSet<PeerId> {
        match &self.source {
            ListSource::Seats(seats) => seats.missing_tables().collect(),
            _ => BTreeSet::new(),
        }
    }

    /// Returns whether `agreeing` contains a quorum of this node's list.
    ///
    /// A registrar counts only if `agreeing` also contains a quorum of that registrar's own list.
    /// Otherwise, two nodes that list different members of one network would have disjoint quorums.
    pub(super) fn has_quorum(&self, mut agreeing: BTreeSet<PeerId>, is_overdue: bool) -> bool {
        // A DNS name requires all of its addresses until the wait is overdue. The set of addresses
        // can grow, and majorities of the old and the new set need not intersect.
        let is_overdue = is_overdue || mutant!(self.config, MajorityOfAddresses);
        agreeing.retain(|peer| self.listed.contains(peer));
        if !mutant!(self.config, PeerListQuorumSkipped) {
            self.links
                .retain_backed(&mut agreeing, |list, it| list.has_quorum(it, is_overdue));
        }
        let expected = self.config.expect.unwrap_or(0) as usize;
        self.list.has_quorum(&agreeing, is_overdue) && agreeing.len() >= expected
    }

    /// Returns the name of each unreachable bootstrap peer, and since when it is unreachable.
    pub(super) fn unreachable(&self) -> Vec<(String, Instant)> {
        self.unreachable_as(PeerId::short)
    }

    /// Describes each unreachable bootstrap peer for an operator, who may have to restart it under
    /// its node name.
    pub(super) fn describe_unreachable(&self) -> impl Iterator<Item = String> {
        let describe = |peer: &PeerId| {
            let listed = self.directory.get(peer).and_then(|it| it.name.as_deref());
            let name = match &self.source {
                ListSource::Seats(seats) => listed.or_else(|| seats.name_of(peer)),
                _ => listed,
            };
            let short = peer.short();
            match name.filter(|name| *name != short) {
                Some(name) => format!("{short} [{name}]"),
                None => short,
            }
        };
        let own = self.unreachable_as(describe);
        let is_unexplained = own.is_empty();
        // Only the registrar itself knows the addresses at which none of its peers answers.
        let has_gap = move |peer: &&PeerId| {
            let status = self.status(peer).filter(|_| is_unexplained);
            status.is_some_and(|it| !it.list.is_unanimous(|_| true))
        };
        let incomplete = self.listed.iter().filter(has_gap);
        let own = own.into_iter().map(|it| it.0);
        own.chain(incomplete.map(|peer| format!("a bootstrap peer of {}", peer.short())))
    }

    fn unreachable_as(&self, describe: impl Fn(&PeerId) -> String) -> Vec<(String, Instant)> {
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
        let peers = self.listed.iter();
        let peers = peers.filter_map(|peer| {
            let since = self.links.down_since(peer)?;
            Some((describe(peer), since))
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

    pub(super) fn departed(&mut self, peer: PeerId) {
        if let ListSource::Seats(seats) = &mut self.source {
            seats.departed(peer);
        }
    }

    pub(super) fn table_received(&mut self, peer: PeerId) {
        if let ListSource::Seats(seats) = &mut self.source {
            seats.table_received(peer);
        }
    }

    /// Records an open link, and returns whether the link is wanted.
    pub(super) fn connect(&mut self, now: Instant, peer: PeerId) -> bool {
        let Some(link) = self.links.by_peer.get_mut(&peer) else {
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
        let Some(RegistrarLink::Up { last_contact, .. }) = self.links.by_peer.get(&peer) else {
            return;
        };
        // The delay prevents a busy loop if the peer closes each link immediately.
        let mut down = Down::new(*last_contact);
        down.retry_at = now + RETRY.nth(0) / 4;
        self.links.by_peer.insert(peer, RegistrarLink::Down(down));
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
        }) = self.links.by_peer.get_mut(&peer)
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
        let links = self
            .links
            .by_peer
            .values_mut()
            .filter_map(|link| match link {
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
        let links = std::mem::take(&mut self.links.by_peer);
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
        let unwanted = self
            .links
            .by_peer
            .keys()
            .filter(|peer| !wanted.contains(peer));
        self.outputs
            .extend(unwanted.copied().map(Output::Disconnect));
        self.links.by_peer.retain(|peer, _| wanted.contains(peer));
        for peer in wanted {
            let link = self
                .links
                .by_peer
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
            let link = &self.links.by_peer[&peer];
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
        if let Some(contact) = self.only_listed_id().filter(|_| self.config.has_disk) {
            self.last_ids = match &self.source {
                ListSource::Contact(it) => Takeover::store_list(contact, &it.list),
                ListSource::Seats(seats) => Takeover::store_seats(contact, seats),
                ListSource::Configuration if self.stored_takeover().is_some() => return,
                ListSource::Configuration => LastIds::new(),
            };
            return;
        }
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
        let is_up = |peer: &PeerId| self.connected().any(|it| it == *peer);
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
                vec![seat(Some(*peer), self.links.downtime(now, peer))]
            }
            (ListEntry::Names(hosts), family) if family.is_empty() => {
                let lookup = self.lookups.get(hosts);
                let downtime = lookup.map_or(Duration::ZERO, |lookup| now.since(lookup.down.since));
                vec![seat(None, downtime)]
            }
            (_, family) => family.iter().map(seat_at).collect(),
        }
    }

    fn surroundings(&self, now: Instant) -> Surroundings<'_> {
        Surroundings {
            now,
            config: &self.config,
            links: &self.links,
            directory: &self.directory,
        }
    }

    fn configured_list(&self, now: Instant) -> BootstrapList {
        let entries = self.config.list.iter().map(|entry| self.seats(now, entry));
        let mut list = BootstrapList {
            entries: entries.collect(),
            is_fallback: false,
        };
        list.deduplicate();
        list
    }

    /// Returns the id of a possible contact, if the configuration names nothing else. An address
    /// remains valid when its node restarts, so such an entry is never replaced.
    fn only_listed_id(&self) -> Option<PeerId> {
        let mut ids = self.config.list.iter().map(|entry| match entry {
            ListEntry::Peer { id, .. } => Some(*id),
            _ => None,
        });
        let first = ids.next()??;
        (self.config.expect.is_none() && ids.all(|it| it == Some(first))).then_some(first)
    }

    fn configured_contact(&self, now: Instant) -> Option<Contact> {
        Contact::of(self.only_listed_id()?, self.surroundings(now))
    }

    fn stored_takeover(&self) -> Option<Takeover> {
        Takeover::load(self.only_listed_id()?, &self.last_ids)
    }

    /// Returns the list that replaces the configured one now, if any.
    fn takeover(&self, now: Instant) -> Option<Takeover> {
        let contact = self.only_listed_id()?;
        // A running contact has a newer list than the stored one.
        match self
            .stored_takeover()
            .filter(|_| !self.links.answers(&contact))
        {
            Some(stored) => self.surroundings(now).is_silent(&contact).then_some(stored),
            None => self.configured_contact(now).map(Takeover::List),
        }
    }

    /// Computes the list, and returns the registrars to which the node needs links.
    fn update_list(&mut self, now: Instant) -> BTreeSet<PeerId> {
        let source = std::mem::replace(&mut self.source, ListSource::Configuration);
        let mut wanted = BTreeSet::new();
        let around = self.surroundings(now);
        match source {
            ListSource::Configuration => {
                if let Some(takeover) = self.takeover(now) {
                    match takeover {
                        Takeover::List(contact) => self.source = ListSource::Contact(contact),
                        Takeover::Seats(seats) => self.use_seats(seats),
                    }
                    return self.update_list(now);
                }
                self.list = self.configured_list(now);
            }
            ListSource::Contact(mut contact) => {
                if let Some(seats) = contact.update(around) {
                    self.use_seats(seats);
                    return self.update_list(now);
                }
                // A contact that has left the catalog is no longer dialled.
                wanted.extend(self.directory.get(&contact.peer).map(|_| contact.peer));
                self.list.clone_from(&contact.list);
                self.source = ListSource::Contact(contact);
            }
            ListSource::Seats(mut seats) => {
                wanted = seats.update(around);
                self.list = BootstrapList::of(seats.peers());
                self.source = ListSource::Seats(seats);
            }
        }
        self.listed = self.links.listed_by(self.config.local, self.list.peers());
        wanted.extend(self.list.peers());
        wanted.extend(&self.listed);
        wanted
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let links = self.links.by_peer.values().map(|link| match link {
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
