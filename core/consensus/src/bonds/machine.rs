//! [`Bonds`], the state machine that manages all links and bonds of a node.

use std::cell::Cell;
use std::collections::btree_map::{BTreeMap, Entry};
use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::{GroupId, PeerId};
use smalti_base::tie_break::{Candidate, Resolution};
use smalti_base::time::Instant;
use smalti_base::wire::{CloseCode, Side, WireVersion};
use smalti_base::{Machine, tie_break};

use super::config::Config;
use super::io::{BondInfo, BondState, Input, LinkId, Output, Stats, UnbondReason};
use super::link::{BondLink, LinkClosure};
use super::messages::{Item, LinkStream, PAYLOAD_LEN_MAX, decode};
use super::ordering::ReceivedFrame;
use super::peer::{BondKeys, BondPeer, BondsContext, Dial, Membership};
use super::ping_sync::PingSync;
use super::proof::WriteGuard;
use crate::keys::{GroupKey, WriteAccess};
use crate::messages::Priority;

/// The maximum number of links to peers with which this node shares no known group. Further such
/// links are closed immediately.
pub(super) const GUESTS_MAX: usize = 256;

/// The number of invariant checks between two checks of all peers.
const FULL_CHECK_EVERY: u32 = 64;

/// The sans-IO state machine for all bonds of one node. See the [module documentation](super).
pub struct Bonds {
    shared: BondsContext,
    peers: BTreeMap<PeerId, BondPeer>,
    /// The peer of each open link. Each peer has at most one link.
    links: BTreeMap<LinkId, PeerId>,
    /// The next deadline of each peer.
    deadlines: BTreeSet<(Instant, PeerId)>,
    ping_sync: PingSync,
    closed: bool,
    /// The peer that the last step affected.
    touched: Option<PeerId>,
    checks: Cell<u32>,
}

impl Bonds {
    /// Creates the state machine of the node `local`, with no groups and no peers. `config` must be
    /// valid.
    #[must_use]
    pub const fn new(local: PeerId, config: Config, rng: ChaCha8Rng) -> Self {
        Self {
            shared: BondsContext {
                local,
                config,
                rng,
                groups: BTreeMap::new(),
                leaf_in: BTreeSet::new(),
                outputs: VecDeque::new(),
                stats: Stats {
                    violations: 0,
                    wrong_proofs: 0,
                    not_member: 0,
                    dropped: 0,
                    stray: 0,
                },
            },
            peers: BTreeMap::new(),
            links: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            ping_sync: PingSync::new(),
            closed: false,
            touched: None,
            checks: Cell::new(0),
        }
    }

    /// Returns the status of each established or wanted bond in `group`.
    pub fn topology(&self, group: GroupId) -> impl Iterator<Item = BondInfo> + '_ {
        self.peers.values().filter_map(move |peer| {
            let link = peer.link.as_ref();
            let wanted = || peer.interest.wanted().contains(&group);
            let state = match link.and_then(|link| link.state(group)) {
                Some(BondState::Refused(_)) if peer.omitted.contains(&group) => return None,
                Some(state) => state,
                None if wanted() => BondState::Unlinked {
                    until: match peer.dial {
                        Dial::Waiting(until) => Some(until),
                        Dial::Idle | Dial::InProgress => None,
                    },
                },
                None => return None,
            };
            Some(BondInfo {
                peer: peer.id,
                state,
                rtt: link.and_then(|link| link.transmitter().rtt()),
                waiting: link.map_or(0, |link| link.transmitter().queued_bytes(group)),
            })
        })
    }

    /// Returns the counters since the node started.
    #[must_use]
    pub const fn stats(&self) -> Stats {
        self.shared.stats
    }

    /// Returns the number of open links.
    #[must_use]
    pub fn links(&self) -> usize {
        self.links.len()
    }

    /// Returns whether a bulk frame of `link` waits for an earlier frame of the control stream.
    #[must_use]
    pub fn is_bulk_blocked(&self, link: LinkId) -> bool {
        let peer = self.links.get(&link).and_then(|id| self.peers.get(id));
        let link = peer.and_then(|peer| peer.link.as_ref());
        link.is_some_and(BondLink::is_bulk_blocked)
    }

    /// Applies `change` to a peer, and then updates its offers, dials, link index and deadline.
    fn with_peer<R>(
        &mut self,
        now: Instant,
        id: PeerId,
        change: impl FnOnce(&mut BondPeer, &mut BondsContext) -> R,
    ) -> R {
        self.touched = Some(id);
        let peer = self.peers.entry(id).or_insert_with(|| BondPeer::new(id));
        let link_before = peer.link.as_ref().map(|link| link.id);
        let result = change(peer, &mut self.shared);
        peer.reconcile(now, &mut self.shared);
        let link = peer.link.as_ref().map(|link| link.id);
        if link != link_before {
            if let Some(before) = link_before {
                self.links.remove(&before);
            }
            if let Some(link) = link {
                self.links.insert(link, id);
            }
        }
        update_deadline(peer, &mut self.deadlines);
        if peer.is_unused() {
            self.peers.remove(&id);
        }
        result
    }

    fn membership_changed(&mut self, now: Instant, group: GroupId) {
        let peers: Vec<PeerId> = self.peers.keys().copied().collect();
        for id in peers {
            self.with_peer(now, id, |peer, shared| {
                peer.membership_changed(group, shared);
            });
        }
    }

    fn enter(
        &mut self,
        now: Instant,
        group: GroupId,
        key: &GroupKey,
        access: &WriteAccess,
        kind: Membership,
    ) {
        if let Entry::Vacant(entry) = self.shared.groups.entry(group) {
            entry.insert(BondKeys {
                key: key.proof_key(),
                write: WriteGuard::new(access),
                kind,
            });
            self.membership_changed(now, group);
        }
    }

    fn leave(&mut self, now: Instant, group: GroupId) {
        if self.shared.groups.remove(&group).is_some() {
            self.membership_changed(now, group);
        }
    }

    fn set_leaf(&mut self, now: Instant, group: GroupId, is_leaf: bool) {
        let has_changed = if is_leaf {
            self.shared.leaf_in.insert(group)
        } else {
            self.shared.leaf_in.remove(&group)
        };
        if has_changed {
            let peers: Vec<PeerId> = self.peers.keys().copied().collect();
            for id in peers {
                self.with_peer(now, id, |peer, shared| peer.leaf_changed(group, shared));
            }
        }
    }

    fn seek(&mut self, now: Instant, group: GroupId, targets: &BTreeSet<PeerId>) {
        let before = self.peers.values();
        let before = before.filter(|peer| peer.interest.is_target(group));
        let mut all: BTreeSet<PeerId> = before.map(|peer| peer.id).collect();
        all.extend(targets);
        all.remove(&self.shared.local);
        for id in all {
            let is_target = targets.contains(&id);
            self.with_peer(now, id, |peer, shared| peer.seek(group, is_target, shared));
        }
    }

    fn link_opened(
        &mut self,
        now: Instant,
        id: LinkId,
        peer: PeerId,
        new: Candidate,
        exporter: [u8; 32],
        version: WireVersion,
    ) {
        let local = self.shared.local;
        if peer == local || self.has_too_many_guests(peer) {
            self.refuse_link(id, CloseCode::TOO_MANY);
            return;
        }
        self.with_peer(now, peer, |peer, shared| {
            if new.side == Side::Dialer {
                peer.dial = Dial::Idle;
            }
            let replaced = LinkClosure::graceful(CloseCode::REPLACED, UnbondReason::Replaced);
            let old = peer.link.as_ref().map(|link| link.candidate);
            match old.map(|old| tie_break::decide(local, peer.id, old, new)) {
                Some(Resolution::RetireNew) => shared.outputs.push_back(Output::Close {
                    link: id,
                    code: replaced.code,
                    immediate: false,
                }),
                Some(Resolution::RetireOld | Resolution::CloseOld) | None => {
                    peer.close_link(replaced, shared);
                    let link = BondLink::new(now, id, peer.id, new, exporter, version, shared);
                    peer.set_link(link);
                }
            }
        });
    }

    /// Returns whether a link to `peer` would exceed [`GUESTS_MAX`].
    fn has_too_many_guests(&self, peer: PeerId) -> bool {
        let peer = self.peers.get(&peer);
        let is_guest =
            peer.is_none_or(|peer| peer.link.is_none() && peer.interest.wanted().is_empty());
        let guests = || self.peers.values().filter(|peer| peer.is_guest()).count();
        is_guest && guests() >= GUESTS_MAX
    }

    fn refuse_link(&mut self, link: LinkId, code: CloseCode) {
        self.shared.outputs.push_back(Output::Close {
            link,
            code,
            immediate: true,
        });
    }

    fn frame(&mut self, now: Instant, link: LinkId, stream: LinkStream, frame: &Bytes) {
        let Some(&peer) = self.links.get(&link) else {
            return;
        };
        let items = decode(frame);
        let is_heartbeat = items.as_deref().is_ok_and(is_heartbeat);
        self.with_peer(now, peer, |peer, shared| {
            let Some(link) = &mut peer.link else {
                return;
            };
            let result = match items {
                Ok(items) => {
                    let len = frame.len();
                    let frame = ReceivedFrame { items, len };
                    link.on_frame(now, stream, frame, &mut peer.interest, shared)
                }
                Err(_) => Err(LinkClosure::violation(CloseCode::PROTOCOL_VIOLATION)),
            };
            if let Err(closing) = result {
                peer.close_link(closing, shared);
            } else if is_heartbeat {
                // This ping also carries the transport's acknowledgement of the received frame.
                link.ping_early(now, now + shared.config.max_ping_advance(), shared);
            }
        });
        if is_heartbeat {
            // The sender may have pinged this node's other peers too, so they may be about to ping
            // this node. To keep two pings from crossing on one link, ping only the peers with a
            // greater id. They then respond with their own pings.
            let local = self.shared.local;
            self.synchronize_pings(now, |peer| local < peer);
        }
    }

    /// Sends the pings that are due soon to the peers that `is_selected` selects.
    fn synchronize_pings(&mut self, now: Instant, is_selected: impl Fn(PeerId) -> bool) {
        let Some(due_by) = self.ping_sync.due_by(now, &self.shared.config) else {
            return;
        };
        let due = self.deadlines.iter().take_while(|(at, _)| *at <= due_by);
        let due: Vec<PeerId> = due
            .map(|(_, id)| *id)
            .filter(|id| is_selected(*id))
            .collect();
        for id in due {
            let early = self.with_peer(now, id, |peer, shared| {
                peer.link.as_mut()?.ping_early(now, due_by, shared)
            });
            if let Some(early) = early {
                self.ping_sync.pinged(now, early, &self.shared.config);
            }
        }
    }

    /// Queues a message. This fast path skips the updates of offers and dials, which a message does
    /// not affect.
    fn send(
        &mut self,
        now: Instant,
        group: GroupId,
        id: PeerId,
        payload: Bytes,
        priority: Priority,
    ) {
        self.touched = Some(id);
        let mut is_queued = false;
        if payload.len() <= PAYLOAD_LEN_MAX
            && let Some(peer) = self.peers.get_mut(&id)
            && let Some(link) = &mut peer.link
        {
            is_queued = link.send(now, group, payload, priority, &mut self.shared);
            link.transmitter_mut().flush(now, &mut self.shared);
            update_deadline(peer, &mut self.deadlines);
        }
        if !is_queued {
            self.shared.stats.dropped += 1;
        }
    }

    fn sent(&mut self, now: Instant, link: LinkId, stream: LinkStream) {
        let Some(id) = self.links.get(&link) else {
            return;
        };
        self.touched = Some(*id);
        if let Some(peer) = self.peers.get_mut(id)
            && let Some(link) = &mut peer.link
        {
            link.transmitter_mut().sent(stream);
            link.transmitter_mut().flush(now, &mut self.shared);
            update_deadline(peer, &mut self.deadlines);
        }
    }

    /// Closes the link of a member that has sent an undecodable message, unless the bond has ended
    /// since.
    fn on_undecodable(&mut self, now: Instant, group: GroupId, id: PeerId) {
        let link = self.peers.get(&id).and_then(|peer| peer.link.as_ref());
        let state = link.and_then(|link| link.state(group));
        if matches!(state, Some(BondState::Bonded { .. })) {
            let closing = LinkClosure::violation(CloseCode::PROTOCOL_VIOLATION);
            self.with_peer(now, id, |peer, shared| peer.close_link(closing, shared));
        }
    }

    fn close(&mut self, now: Instant) {
        let groups: Vec<GroupId> = self.shared.groups.keys().copied().collect();
        self.shared.groups.clear();
        for mut peer in std::mem::take(&mut self.peers).into_values() {
            for &group in &groups {
                peer.membership_changed(group, &mut self.shared);
            }
            if let Some(link) = &mut peer.link {
                link.transmitter_mut().flush_all(now, &mut self.shared);
            }
            let closing = LinkClosure::graceful(CloseCode::GRACEFUL_SHUTDOWN, UnbondReason::Left);
            peer.close_link(closing, &mut self.shared);
        }
        self.links.clear();
        self.deadlines.clear();
        self.touched = None;
        self.closed = true;
    }
}

/// Returns whether a frame contains a ping and no item for any group.
fn is_heartbeat(items: &[Item]) -> bool {
    matches!(items, [Item::Ping(_)] | [Item::Pong(_), Item::Ping(_)])
}

/// Updates the entry of `peer` in `deadlines`.
fn update_deadline(peer: &mut BondPeer, deadlines: &mut BTreeSet<(Instant, PeerId)>) {
    let due_at = peer.due_at();
    if due_at != peer.deadline {
        deadlines.remove(&(peer.deadline, peer.id));
        if due_at < Instant::FAR_FUTURE {
            deadlines.insert((due_at, peer.id));
        }
        peer.deadline = due_at;
    }
}

impl Machine for Bonds {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        if self.closed {
            if let Input::LinkOpened { link, .. } = input {
                self.refuse_link(link, CloseCode::GRACEFUL_SHUTDOWN);
            }
            return;
        }
        match input {
            Input::Peer {
                peer,
                groups,
                leaf_in,
            } => {
                if peer != self.shared.local {
                    self.with_peer(now, peer, |peer, shared| {
                        peer.set_named(groups, leaf_in, shared);
                    });
                }
            }
            Input::Leaf { group, is_leaf } => self.set_leaf(now, group, is_leaf),
            Input::Joined {
                group,
                key,
                access,
                requires_ticket,
            } => {
                let present = self.shared.groups.get(&group);
                if present.is_some_and(BondKeys::is_departed) {
                    self.leave(now, group);
                }
                let kind = if requires_ticket {
                    Membership::ByTicket
                } else {
                    Membership::Open
                };
                self.enter(now, group, &key, &access, kind);
            }
            Input::Admitted {
                group,
                peer,
                is_admitted,
            } => {
                let keys = self.shared.groups.get(&group);
                if keys.is_some_and(BondKeys::requires_tickets) && self.peers.contains_key(&peer) {
                    self.with_peer(now, peer, |peer, shared| {
                        peer.admit(now, group, is_admitted, shared);
                    });
                }
            }
            Input::Departed { group, key, access } => {
                self.enter(now, group, &key, &access, Membership::Departed);
            }
            Input::Left(group) => {
                self.seek(now, group, &BTreeSet::new());
                self.leave(now, group);
                self.set_leaf(now, group, false);
            }
            Input::Seek { group, peers } => self.seek(now, group, &peers),
            Input::Unbond { group, peer } => {
                let keys = self.shared.groups.get(&group);
                if keys.is_some_and(BondKeys::is_departed) && self.peers.contains_key(&peer) {
                    self.with_peer(now, peer, |peer, shared| peer.end_bond(group, shared));
                }
            }
            Input::LinkOpened {
                link,
                peer,
                incarnation,
                side,
                exporter,
                version,
            } => {
                let candidate = Candidate { incarnation, side };
                self.link_opened(now, link, peer, candidate, exporter, version);
            }
            Input::DialFailed(peer) => {
                self.with_peer(now, peer, |peer, _| peer.dial_failed());
            }
            Input::LinkClosed { link, code } => {
                if let Some(&peer) = self.links.get(&link) {
                    let reason = UnbondReason::Closed(code);
                    self.with_peer(now, peer, |peer, shared| peer.link_lost(reason, shared));
                }
            }
            Input::Frame {
                link,
                stream,
                frame,
            } => self.frame(now, link, stream, &frame),
            Input::Sent(link, stream) => self.sent(now, link, stream),
            Input::Send {
                group,
                peer,
                payload,
                priority,
            } => self.send(now, group, peer, payload, priority),
            Input::Undecodable { group, peer } => self.on_undecodable(now, group, peer),
            Input::Close => self.close(now),
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        let mut has_pinged = false;
        while let Some(&(at, peer)) = self.deadlines.first()
            && at <= now
        {
            self.with_peer(now, peer, |peer, shared| {
                let link = peer.link.as_ref();
                has_pinged |= link.is_some_and(|link| link.transmitter().is_heartbeat_due(now));
                peer.handle_timeout(now, shared);
            });
        }
        if has_pinged {
            self.synchronize_pings(now, |_| true);
        }
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.deadlines.first().map(|(at, _)| (*at, "bond"))
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.shared.outputs.pop_front()
    }

    fn check_invariants(&self) {
        let checks = self.checks.get();
        self.checks.set((checks + 1) % FULL_CHECK_EVERY);
        if let Some(peer) = self.touched.and_then(|id| self.peers.get(&id)) {
            peer.check_invariants(&self.shared);
        }
        if checks > 0 {
            return;
        }
        for peer in self.peers.values() {
            peer.check_invariants(&self.shared);
        }
        let up = |peer: &&BondPeer| peer.link.is_some();
        assert_eq!(self.peers.values().filter(up).count(), self.links.len());
        for (id, peer) in &self.links {
            let link = self.peers.get(peer).and_then(|peer| peer.link.as_ref());
            assert_eq!(
                link.map(|link| link.id),
                Some(*id),
                "a link does not belong to its peer"
            );
        }
        let due = |peer: &&BondPeer| peer.deadline < Instant::FAR_FUTURE;
        assert_eq!(
            self.peers.values().filter(due).count(),
            self.deadlines.len()
        );
    }
}
