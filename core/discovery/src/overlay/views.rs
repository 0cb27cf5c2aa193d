//! Partial views: Leitão, Pereira, Rodrigues, "HyParView: A Membership Protocol for Reliable
//! Gossip-Based Broadcast", 2007.
//!
//! Each node has a small, symmetric active view of neighbours with open links, and a passive view
//! of replacement candidates. The paper opens a new connection for a shuffle reply. Here, the reply
//! follows the reverse path of the request, so no connection is opened for a single message.
//!
//! The paper chooses peers uniformly, so short-lived nodes that exit without a leave message soon
//! fill all views. Here, evictions and repairs prefer long-lived peers, and each node requires one
//! neighbour that is older than itself. These links form a tree in which the path between two nodes
//! contains no node that is younger than both.

use std::collections::VecDeque;
use std::collections::btree_map::{BTreeMap, Entry};

use smalti_base::backoff::Backoff;
use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::PeerAddr;

use super::super::catalog::Record;
use super::super::config::Config;
use super::super::context::Context;
use super::super::io::{ListingChange, Output};
use super::super::messages::{Message, Priority, SHUFFLE_MAX, WALK_MAX};
use super::super::uptime::is_older;
use super::listed::ListedPeers;
use super::seeds::Seeds;

/// The maximum size of the active view.
pub(crate) const ACTIVE_MAX: usize = 5;
/// The maximum size of the passive view.
pub(crate) const PASSIVE_MAX: usize = 30;
/// The length of the random walk that announces a joining peer (ARWL).
const WALK_ACTIVE: u8 = 6;
/// The remaining TTL at which a walk adds the joining peer to a passive view (PRWL).
const WALK_PASSIVE: u8 = 3;
/// The number of neighbours offered in a shuffle.
const SHUFFLE_ACTIVE: usize = 3;
/// The number of passive peers offered in a shuffle.
const SHUFFLE_PASSIVE: usize = 4;
/// The mean interval between two shuffles.
const SHUFFLE_INTERVAL: Duration = Duration::from_secs(30);
/// The timeout for a dial, and then for the neighbour handshake on the new link.
pub(in super::super) const LINK_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of links that are open or being dialled, including those to non-neighbours.
const LINKS_MAX: usize = 128;
/// The maximum number of concurrent attempts to find a neighbour.
const REPAIRS_MAX: usize = 2;
/// The delay before the first attempt to replace a neighbour.
const REPAIR_DELAY: Duration = Duration::from_millis(50);
/// The initial backoff between repairs, which doubles after each unsuccessful attempt.
const REPAIR_BACKOFF_MIN: Duration = Duration::from_millis(250);
/// The mean interval between two requests to older peers. A request does not wait for the previous
/// one, whose peer may be dead.
const OLDER_REQUEST_INTERVAL: Duration = Duration::from_secs(1);

pub(in super::super) struct Views {
    local: PeerAddr,
    links: BTreeMap<PeerId, OverlayLink>,
    active: Vec<PeerId>,
    passive: Vec<PeerAddr>,
    /// The deadlines of links that are not active yet, in order. Links that have since become
    /// active are skipped.
    deadlines: VecDeque<(Instant, PeerId)>,
    seeds: Seeds,
    listed: ListedPeers,
    repair_at: Instant,
    /// The previous delay between repairs, or zero if the backoff was reset.
    repair_backoff: Duration,
    /// The time of the next check that a neighbour is older than this node.
    older_check_at: Instant,
    shuffle_at: Instant,
    changes: VecDeque<NeighbourChange>,
}

struct OverlayLink {
    address: PeerAddr,
    state: OverlayLinkState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OverlayLinkState {
    /// The link is being dialled. A neighbour request with this priority follows.
    Dialing { priority: Priority, until: Instant },
    /// The link is up. This node has sent a neighbour request with the priority `requested`, or
    /// waits for the peer's request.
    Handshaking {
        requested: Option<Priority>,
        until: Instant,
    },
    /// The peer is a neighbour.
    Active,
}

/// A change of the active view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in super::super) enum NeighbourChange {
    /// The peer has become a neighbour.
    Up(PeerId),
    /// The peer is no longer a neighbour.
    Down(PeerId),
}

impl Views {
    pub(in super::super) fn new(now: Instant, local: PeerAddr, config: &Config) -> Self {
        Self {
            seeds: Seeds::new(now, &local.id, config),
            listed: ListedPeers::new(),
            local,
            links: BTreeMap::new(),
            active: Vec::new(),
            passive: Vec::new(),
            deadlines: VecDeque::new(),
            repair_at: Instant::FAR_FUTURE,
            repair_backoff: Duration::ZERO,
            older_check_at: Instant::FAR_FUTURE,
            // The first shuffle is scheduled when the first neighbour is added.
            shuffle_at: Instant::FAR_FUTURE,
            changes: VecDeque::new(),
        }
    }

    pub(in super::super) fn active(&self) -> &[PeerId] {
        &self.active
    }

    pub(in super::super) fn is_active(&self, peer: &PeerId) -> bool {
        self.active.contains(peer)
    }

    /// Returns whether there is a link or a passive peer.
    pub(in super::super) fn has_peers(&self) -> bool {
        !self.links.is_empty() || !self.passive.is_empty()
    }

    /// Returns the address of a linked peer. A bootstrap peer may have only host names.
    pub(in super::super) fn address_of(&self, peer: &PeerId) -> Option<PeerAddr> {
        let address = &self.links.get(peer)?.address;
        (!address.addresses.is_empty() || !address.hosts.is_empty()).then(|| address.clone())
    }

    pub(in super::super) fn random_passive(&self, ctx: &mut Context<'_>) -> Option<PeerAddr> {
        ctx.choose(&self.passive)
    }

    /// Flushes and closes all links.
    pub(in super::super) fn close_all(&mut self, ctx: &mut Context<'_>) {
        let peers: Vec<_> = self.links.keys().copied().collect();
        peers.iter().for_each(|peer| self.close(ctx, peer));
    }

    pub(in super::super) fn poll_change(&mut self) -> Option<NeighbourChange> {
        self.changes.pop_front()
    }

    pub(in super::super) fn set_local(&mut self, local: PeerAddr) {
        self.local = local;
    }

    /// Joins the network through an additional peer.
    pub(in super::super) fn dial(&mut self, now: Instant, address: PeerAddr) {
        if address.id != self.local.id {
            self.seeds.dial(now, address);
        }
    }

    /// Records a change of the peers that mDNS or the DHT lists.
    pub(in super::super) fn change_listing(&mut self, now: Instant, change: ListingChange) {
        if change.peer() != self.local.id {
            self.listed.change(now, change);
        }
    }

    /// Requests with high priority that `address` becomes a neighbour. This repairs the overlay if
    /// broadcasts do not flow between the two nodes.
    pub(in super::super) fn bridge(&mut self, ctx: &mut Context<'_>, address: PeerAddr) {
        self.connect(ctx, address, Priority::High);
    }

    /// Schedules a repair after a new peer was discovered, if this node has few neighbours.
    pub(in super::super) fn discovered(&mut self, now: Instant) {
        if self.active.len() < ACTIVE_MAX / 2 {
            self.repair_backoff = Duration::ZERO;
            self.repair_at = self.repair_at.min(now + REPAIR_DELAY);
        }
    }

    /// Schedules a check that this node has an older neighbour, unless one is already scheduled.
    pub(in super::super) fn check_older_neighbour(&mut self, now: Instant) {
        if self.older_check_at == Instant::FAR_FUTURE {
            self.older_check_at = now + REPAIR_DELAY;
        }
    }

    /// Removes a peer that has left.
    pub(in super::super) fn departed(&mut self, ctx: &mut Context<'_>, peer: &PeerId) {
        self.seeds.departed(ctx, peer);
        self.passive.retain(|other| other.id != *peer);
        if self.links.contains_key(peer) {
            self.close(ctx, peer);
        }
    }

    pub(in super::super) fn connected(&mut self, ctx: &mut Context<'_>, peer: PeerId) {
        let until = ctx.now + LINK_TIMEOUT;
        let requested = match self.links.get(&peer).map(|link| link.state) {
            Some(OverlayLinkState::Dialing { priority, .. }) => Some(priority),
            Some(OverlayLinkState::Handshaking { requested, .. }) => requested,
            // The link was replaced and its in-flight messages are lost, so repeat the handshake.
            Some(OverlayLinkState::Active) => {
                self.deactivate(ctx, &peer);
                Some(Priority::High)
            }
            None if self.links.len() >= LINKS_MAX || peer == self.local.id => {
                ctx.outputs.push_back(Output::Disconnect(peer));
                return;
            }
            None => None,
        };
        let link = self.links.entry(peer).or_insert_with(|| OverlayLink {
            address: PeerAddr::new(peer, []),
            state: OverlayLinkState::Active,
        });
        link.state = OverlayLinkState::Handshaking { requested, until };
        self.deadlines.push_back((until, peer));
        if let Some(priority) = requested {
            ctx.send(
                peer,
                Message::Neighbor {
                    priority,
                    sender: self.local.clone(),
                },
            );
        }
    }

    /// Transfers the dial of a placeholder id to `peer`, which has responded to it.
    pub(in super::super) fn identified(
        &mut self,
        now: Instant,
        placeholder: &PeerId,
        peer: PeerId,
    ) {
        self.seeds.identified(placeholder, peer);
        let Some(mut link) = self.links.remove(placeholder) else {
            return;
        };
        if let OverlayLinkState::Dialing { until, .. } = &mut link.state
            && let Entry::Vacant(vacant) = self.links.entry(peer)
        {
            *until = now + LINK_TIMEOUT;
            self.deadlines.push_back((*until, peer));
            link.address.id = peer;
            vacant.insert(link);
        }
    }

    /// Returns whether a dial of each bootstrap peer has failed.
    pub(in super::super) fn has_bootstrap_failed(&self) -> bool {
        self.seeds.has_bootstrap_failed()
    }

    /// Returns whether a seed has yet to be dialled, or to answer the request to join.
    pub(in super::super) fn is_joining(&self) -> bool {
        let is_pending = |link: &OverlayLink| match link.state {
            OverlayLinkState::Dialing { priority, .. } => priority == Priority::Join,
            OverlayLinkState::Handshaking { requested, .. } => requested == Some(Priority::Join),
            OverlayLinkState::Active => false,
        };
        self.seeds.has_untried() || self.links.values().any(is_pending)
    }

    pub(in super::super) fn connect_failed(&mut self, ctx: &mut Context<'_>, peer: &PeerId) {
        if let Some(OverlayLink {
            state: OverlayLinkState::Dialing { .. },
            ..
        }) = self.links.get(peer)
        {
            self.links.remove(peer);
            self.passive.retain(|other| other.id != *peer);
            self.seeds.failed(ctx.now, peer);
            self.repair_soon(ctx);
        }
    }

    pub(in super::super) fn disconnected(&mut self, ctx: &mut Context<'_>, peer: &PeerId) {
        let Some(link) = self.links.get(peer) else {
            return;
        };
        let address = link.address.clone();
        if link.state == OverlayLinkState::Active {
            self.deactivate(ctx, peer);
            let current = ctx.records.address_of(peer).unwrap_or(address);
            self.seeds.lost(ctx, current);
        } else if matches!(link.state, OverlayLinkState::Dialing { .. }) {
            // The disconnect concerns an earlier link. The current dial is still in progress.
            return;
        }
        self.links.remove(peer);
        self.repair_soon(ctx);
    }

    /// Handles a request to become neighbours.
    pub(in super::super) fn neighbor(
        &mut self,
        ctx: &mut Context<'_>,
        from: PeerId,
        priority: Priority,
        sender: PeerAddr,
    ) {
        let Some(link) = self.links.get_mut(&from) else {
            return;
        };
        if sender.id == from {
            link.address = sender.clone();
        }
        let wanted = match link.state {
            OverlayLinkState::Handshaking { requested, .. } => requested.is_some(),
            OverlayLinkState::Active => true,
            OverlayLinkState::Dialing { .. } => return,
        };
        let accepted = wanted || priority != Priority::Low || self.active.len() < ACTIVE_MAX;
        let summary = ctx.records.catalog().summary();
        ctx.send(from, Message::NeighborReply { accepted, summary });
        if !accepted {
            self.add_passive(ctx, sender);
            return;
        }
        self.activate(ctx, from);
        if priority == Priority::Join && sender.id == from {
            for peer in self.active.clone() {
                if peer != from {
                    let peer_address = sender.clone();
                    ctx.send(
                        peer,
                        Message::ForwardJoin {
                            peer: peer_address,
                            ttl: WALK_ACTIVE,
                        },
                    );
                }
            }
        }
    }

    /// Handles the response to a neighbour request. Returns whether the peer is now a neighbour.
    pub(in super::super) fn neighbor_reply(
        &mut self,
        ctx: &mut Context<'_>,
        from: PeerId,
        accepted: bool,
    ) -> bool {
        let Some(link) = self.links.get(&from) else {
            return false;
        };
        let priority = match link.state {
            OverlayLinkState::Handshaking {
                requested: Some(priority),
                ..
            } => priority,
            OverlayLinkState::Active => return accepted,
            OverlayLinkState::Handshaking {
                requested: None, ..
            }
            | OverlayLinkState::Dialing { .. } => return false,
        };
        if !accepted {
            self.close(ctx, &from);
            return false;
        }
        if priority == Priority::Low && self.active.len() >= ACTIVE_MAX {
            // The active view has filled up since the request was sent.
            ctx.send(from, Message::Disconnect);
            self.close(ctx, &from);
            return false;
        }
        self.activate(ctx, from);
        true
    }

    /// Handles this node's eviction from the peer's active view.
    pub(in super::super) fn disconnect(&mut self, ctx: &mut Context<'_>, from: &PeerId) {
        if let Some(link) = self.links.get(from) {
            let address = link.address.clone();
            self.close(ctx, from);
            self.add_passive(ctx, address);
        }
    }

    pub(in super::super) fn forward_join(
        &mut self,
        ctx: &mut Context<'_>,
        from: &PeerId,
        peer: PeerAddr,
        ttl: u8,
    ) {
        if peer.id == self.local.id || !self.is_active(from) {
            return;
        }
        if ttl == WALK_PASSIVE {
            self.add_passive(ctx, peer.clone());
        }
        let mut onward = self.active.clone();
        onward.retain(|other| other != from && *other != peer.id);
        match ctx.choose(&onward) {
            Some(next) if ttl > 0 && self.active.len() > 1 => {
                let ttl = (ttl - 1).min(WALK_ACTIVE);
                ctx.send(next, Message::ForwardJoin { peer, ttl });
            }
            _ => {
                self.connect(ctx, peer, Priority::High);
            }
        }
    }

    pub(in super::super) fn shuffle(
        &mut self,
        ctx: &mut Context<'_>,
        from: &PeerId,
        mut path: Vec<PeerId>,
        ttl: u8,
        peers: Vec<PeerAddr>,
    ) {
        if path.last() != Some(from) || path.contains(&self.local.id) {
            return;
        }
        let mut onward = self.active.clone();
        onward.retain(|other| !path.contains(other));
        match ctx.choose(&onward) {
            Some(next) if ttl > 0 && path.len() < WALK_MAX && self.active.len() > 1 => {
                path.push(self.local.id);
                ctx.send(
                    next,
                    Message::Shuffle {
                        path,
                        ttl: ttl - 1,
                        peers,
                    },
                );
            }
            _ => {
                path.pop();
                let offer = ctx.sample(&mut self.passive, peers.len().min(SHUFFLE_MAX));
                ctx.send(*from, Message::ShuffleReply { path, peers: offer });
                peers
                    .into_iter()
                    .for_each(|peer| self.add_passive(ctx, peer));
            }
        }
    }

    pub(in super::super) fn shuffle_reply(
        &mut self,
        ctx: &mut Context<'_>,
        mut path: Vec<PeerId>,
        peers: Vec<PeerAddr>,
    ) {
        match path.pop() {
            Some(next) if self.is_active(&next) => {
                ctx.send(next, Message::ShuffleReply { path, peers });
            }
            Some(_) => {}
            None => peers
                .into_iter()
                .for_each(|peer| self.add_passive(ctx, peer)),
        }
    }

    pub(in super::super) fn deadline(&self) -> (Instant, &'static str) {
        let link = self
            .deadlines
            .front()
            .map_or(Instant::FAR_FUTURE, |(at, _)| *at);
        (link, "link")
            .min(self.seeds.deadline())
            .min(self.listed.deadline())
            .min((self.repair_at, "repair"))
            .min((self.older_check_at, "older neighbour"))
            .min((self.shuffle_at, "shuffle"))
    }

    pub(in super::super) fn handle_timeout(&mut self, ctx: &mut Context<'_>) {
        while let Some((at, peer)) = self
            .deadlines
            .front()
            .copied()
            .filter(|(at, _)| *at <= ctx.now)
        {
            self.deadlines.pop_front();
            if self
                .links
                .get(&peer)
                .is_some_and(|link| link.state.until() == Some(at))
            {
                self.passive.retain(|other| other.id != peer);
                self.close(ctx, &peer);
            }
        }
        let links = &self.links;
        let is_linked = |peer: &PeerId, counts_dials| {
            let state = links.get(peer).map(|link| link.state);
            state.is_some_and(|state| {
                counts_dials || !matches!(state, OverlayLinkState::Dialing { .. })
            })
        };
        for address in self.seeds.due_seeds(ctx, is_linked) {
            self.connect(ctx, address, Priority::Join);
        }
        for address in self.listed.due(ctx, |peer| self.links.contains_key(peer)) {
            self.connect(ctx, address, Priority::Join);
        }
        if let Some(address) = self.seeds.due_lost(ctx) {
            self.connect(ctx, address, Priority::High);
        }
        if self.older_check_at <= ctx.now {
            self.request_older_neighbour(ctx);
        }
        if self.repair_at <= ctx.now {
            self.repair(ctx);
        }
        if self.shuffle_at <= ctx.now {
            self.begin_shuffle(ctx);
        }
    }

    fn begin_shuffle(&mut self, ctx: &mut Context<'_>) {
        self.shuffle_at = ctx.now + ctx.jittered(SHUFFLE_INTERVAL, 0.5);
        let Some(to) = ctx.choose(&self.active) else {
            return;
        };
        let mut neighbours = self.active.clone();
        neighbours.retain(|peer| *peer != to);
        let mut peers = vec![self.local.clone()];
        for peer in ctx.sample(&mut neighbours, SHUFFLE_ACTIVE) {
            peers.extend(ctx.records.address_of(&peer));
        }
        peers.extend(ctx.sample(&mut self.passive, SHUFFLE_PASSIVE));
        let path = vec![self.local.id];
        ctx.send(
            to,
            Message::Shuffle {
                path,
                ttl: WALK_ACTIVE,
                peers,
            },
        );
    }

    /// Requests an older peer as a neighbour if this node has none, even if the view is full.
    /// Otherwise, all neighbours could be short-lived nodes, whose exit takes seconds to detect.
    fn request_older_neighbour(&mut self, ctx: &mut Context<'_>) {
        self.older_check_at = Instant::FAR_FUTURE;
        let records = ctx.records;
        let now = ctx.now;
        let is_older = |record: &Record| is_older(records, now, record);
        let neighbours = self.active.iter();
        let mut neighbours = neighbours.filter_map(|peer| records.catalog().record(peer));
        if neighbours.any(is_older) {
            return;
        }
        // The oldest node finds no peer.
        if let Some(address) = ctx.long_lived_peer(is_older) {
            self.connect(ctx, address, Priority::High);
            self.older_check_at = now + ctx.jittered(OLDER_REQUEST_INTERVAL, 0.5);
        }
    }

    /// Dials candidates if the active view is not full.
    fn repair(&mut self, ctx: &mut Context<'_>) {
        self.repair_at = Instant::FAR_FUTURE;
        let in_progress = self
            .links
            .values()
            .filter(|link| link.state.is_requesting())
            .count();
        let room = ACTIVE_MAX.saturating_sub(self.active.len() + in_progress);
        if self.active.len() >= ACTIVE_MAX {
            return;
        }
        for _ in 0..room.min(REPAIRS_MAX.saturating_sub(in_progress)) {
            let Some(address) = self.candidate(ctx) else {
                break;
            };
            let priority = if self.active.is_empty() {
                Priority::High
            } else {
                Priority::Low
            };
            self.connect(ctx, address, priority);
        }
        // The fewer neighbours a node has, the more urgent the repair. A node with only one free
        // slot uses a long backoff, because it may never fill the slot if all other nodes have full
        // views.
        let longest = match self.active.len() {
            0 | 1 => Duration::from_secs(2),
            2 | 3 => Duration::from_secs(8),
            _ => Duration::from_secs(30),
        };
        self.repair_backoff =
            Backoff::exponential(REPAIR_BACKOFF_MIN, longest).after(self.repair_backoff);
        self.repair_at = ctx.now + ctx.jittered(self.repair_backoff, 0.5);
    }

    fn candidate(&mut self, ctx: &mut Context<'_>) -> Option<PeerAddr> {
        let links = &self.links;
        let local = self.local.id;
        let is_free = |peer: &PeerId| *peer != local && !links.contains_key(peer);
        if ctx.prefers_long_lived()
            && let Some(address) = ctx.long_lived_peer(|record| is_free(record.entry.id()))
        {
            return Some(address);
        }
        let passive: Vec<_> = self
            .passive
            .iter()
            .filter(|peer| is_free(&peer.id))
            .collect();
        match ctx.choose(&passive) {
            // Prefer the addresses in the peer's own entry to those learned from other nodes.
            Some(peer) => ctx
                .records
                .address_of(&peer.id)
                .or_else(|| Some(peer.clone())),
            None => ctx.random_peer(is_free),
        }
    }

    fn repair_soon(&mut self, ctx: &mut Context<'_>) {
        if self.active.len() < ACTIVE_MAX {
            let delay = ctx.jittered(REPAIR_DELAY, 0.9);
            let at = match self.repair_at {
                Instant::FAR_FUTURE => ctx.now + delay,
                // Do not move an already scheduled repair to an earlier time. Otherwise, a node
                // whose dials all fail would dial in a busy loop.
                at => at,
            };
            self.repair_at = at;
        }
    }

    /// Dials a peer to request that it becomes a neighbour, unless a link already exists.
    fn connect(&mut self, ctx: &mut Context<'_>, address: PeerAddr, priority: Priority) {
        let peer = address.id;
        if peer == self.local.id
            || self.links.len() >= LINKS_MAX
            || self.links.contains_key(&peer)
            || (address.addresses.is_empty() && address.hosts.is_empty())
        {
            return;
        }
        let until = ctx.now + LINK_TIMEOUT;
        let state = OverlayLinkState::Dialing { priority, until };
        self.links.insert(
            peer,
            OverlayLink {
                address: address.clone(),
                state,
            },
        );
        self.deadlines.push_back((until, peer));
        ctx.outputs.push_back(Output::Connect(address));
    }

    fn activate(&mut self, ctx: &mut Context<'_>, peer: PeerId) {
        if self.is_active(&peer) {
            return;
        }
        if self.active.len() >= ACTIVE_MAX
            && let Some(position) = ctx.shortest_lived(self.active.iter().copied())
        {
            let other = self.active[position];
            ctx.send(other, Message::Disconnect);
            let address = self.links.get(&other).map(|link| link.address.clone());
            self.close(ctx, &other);
            address
                .into_iter()
                .for_each(|address| self.add_passive(ctx, address));
        }
        if let Some(link) = self.links.get_mut(&peer) {
            link.state = OverlayLinkState::Active;
        }
        self.active.push(peer);
        self.passive.retain(|other| other.id != peer);
        self.seeds.reached(&peer);
        self.changes.push_back(NeighbourChange::Up(peer));
        self.repair_backoff = Duration::ZERO;
        if self.active.len() < ACTIVE_MAX {
            self.repair_soon(ctx);
        } else {
            self.repair_at = Instant::FAR_FUTURE;
        }
        if self.shuffle_at == Instant::FAR_FUTURE {
            self.shuffle_at = ctx.now + ctx.jittered(SHUFFLE_INTERVAL, 0.5);
        }
    }

    /// Removes a neighbour from the active view without closing its link.
    fn deactivate(&mut self, ctx: &mut Context<'_>, peer: &PeerId) {
        self.active.retain(|other| other != peer);
        self.changes.push_back(NeighbourChange::Down(*peer));
        self.repair_backoff = Duration::ZERO;
        self.repair_at = Instant::FAR_FUTURE;
        self.repair_soon(ctx);
        self.check_older_neighbour(ctx.now);
    }

    /// Closes the link to `peer`, or stops dialling it.
    fn close(&mut self, ctx: &mut Context<'_>, peer: &PeerId) {
        if self.is_active(peer) {
            self.deactivate(ctx, peer);
        }
        self.links.remove(peer);
        ctx.outputs.push_back(Output::Disconnect(*peer));
        self.repair_soon(ctx);
    }

    /// Adds `peer` to the passive view, evicting a short-lived peer if the view is full.
    fn add_passive(&mut self, ctx: &mut Context<'_>, peer: PeerAddr) {
        let is_departed = ctx
            .records
            .catalog()
            .record(&peer.id)
            .is_some_and(|r| r.entry.is_departed());
        if peer.id == self.local.id
            || is_departed
            || peer.addresses.is_empty()
            || self.is_active(&peer.id)
            || self.passive.iter().any(|other| other.id == peer.id)
        {
            return;
        }
        if self.passive.len() >= PASSIVE_MAX
            && let Some(position) = ctx.shortest_lived(self.passive.iter().map(|other| other.id))
        {
            self.passive.swap_remove(position);
        }
        self.passive.push(peer);
    }

    pub(in super::super) fn check_invariants(&self) {
        assert!(self.active.len() <= ACTIVE_MAX, "too many neighbours");
        assert!(
            self.passive.len() <= PASSIVE_MAX,
            "the passive view is too large"
        );
        assert!(self.links.len() <= LINKS_MAX, "too many links");
        assert!(
            self.changes.is_empty(),
            "a neighbour change was not processed"
        );
        for peer in &self.active {
            let state = self.links.get(peer).map(|link| link.state);
            assert_eq!(
                state,
                Some(OverlayLinkState::Active),
                "a neighbour has no active link"
            );
            assert!(
                self.passive.iter().all(|other| other.id != *peer),
                "a neighbour is passive"
            );
        }
        let active = self
            .links
            .values()
            .filter(|link| link.state == OverlayLinkState::Active)
            .count();
        assert_eq!(active, self.active.len(), "an active link has no neighbour");
        assert!(
            !self.links.contains_key(&self.local.id),
            "the node has a link to itself"
        );
        self.seeds.check_invariants();
        self.listed.check_invariants();
    }
}

impl OverlayLinkState {
    const fn until(&self) -> Option<Instant> {
        match self {
            Self::Dialing { until, .. } | Self::Handshaking { until, .. } => Some(*until),
            Self::Active => None,
        }
    }

    const fn is_requesting(&self) -> bool {
        matches!(
            self,
            Self::Dialing { .. }
                | Self::Handshaking {
                    requested: Some(_),
                    ..
                }
        )
    }
}
