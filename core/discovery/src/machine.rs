//! The discovery state machine, which owns the components and routes inputs to them.

use std::cell::Cell;
use std::collections::VecDeque;

use rand_chacha::ChaCha8Rng;
use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant, WallTime};
use smalti_base::{Machine, mutant};

use self::leaving::{FirstContacts, Leaving};
use super::SyncState;
use super::catalog::Catalog;
use super::clock::ClockSkewDetector;
use super::config::Config;
use super::context::Context;
use super::entry::VerifiedEntry;
use super::io::{
    Command, EntryRefusal, Event, Identity, Input, LocalChange, Output, RequestError, RequestId,
    SessionId,
};
use super::messages::{Aged, Message, SyncMessage};
use super::overlay::broadcast::Broadcast;
use super::overlay::views::{NeighbourChange, Views};
use super::own::{LocalEntryState, OwnEntryOrder};
use super::records::{MergeOutcome, Records, UNSIGNED_MAX};
use super::rtt::Prober;
use super::sync::{OUTGOING_MAX, SessionOutcome, Sessions, is_missed};

/// Changes to this node's entry within this interval are coalesced into one announcement.
const ANNOUNCE_GAP: Duration = Duration::from_millis(50);
/// The maximum number of new entries from one sync session that this node announces to its
/// neighbours. The remaining entries are not announced. The neighbours probably have them already,
/// and otherwise receive them in their own syncs.
const ANNOUNCED_PER_SESSION_MAX: u32 = 128;
/// If a sync finds this many entries that a broadcast should already have delivered, this node
/// assumes that broadcasts do not flow between it and the peer. It then requests the peer as a
/// neighbour.
const MISSED_MIN: u32 = 3;
/// The time within which a broadcast is expected to reach all nodes, including tree repairs.
const BROADCAST_MAX: Duration = Duration::from_secs(3);
/// The maximum number of peers that wait for a free sync session.
const PENDING_SYNCS_MAX: usize = 16;
/// The delay before a failed sync is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The number of invariant checks per full scan of the catalog.
const FULL_CHECK_EVERY: u32 = 1_024;

/// Builds a `Context` from individual fields, so that a component can be borrowed mutably alongside
/// it.
macro_rules! context {
    ($machine:ident, $now:expr) => {
        Context {
            now: $now,
            rng: &mut $machine.rng,
            records: &$machine.records,
            outputs: &mut $machine.outputs,
        }
    };
}

mod first_sync;
// This module must be declared after the macro that it uses.
mod leaving;

/// How soon the other nodes need this node's new entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Urgency {
    /// Its content has changed.
    Urgent,
    /// The renewal only shows that the node is alive.
    Routine,
}

/// The state machine that discovers a node's peers and gossips the node's entry to them.
///
/// See [`Machine`], [`Input`] and [`Output`] for how to drive it. Its state is bounded by the
/// number of peers in the network, and the work per input is proportional to the entries that the
/// input affects.
pub struct Discovery {
    config: Config,
    rng: ChaCha8Rng,
    own: LocalEntryState,
    records: Records,
    views: Views,
    broadcast: Broadcast,
    sessions: Sessions,
    prober: Prober,
    clock: ClockSkewDetector,
    /// The time of the next periodic renewal of this node's entry.
    announce_at: Instant,
    /// The time at which a pending change to this node's entry is broadcast.
    publish_at: Instant,
    publish_allowed_at: Instant,
    publish_urgently: bool,
    /// The time of the next anti-entropy sync with a random peer.
    sync_at: Instant,
    /// The peers to sync with as soon as a session is free.
    pending_syncs: VecDeque<PeerId>,
    /// The latest time at which a completed sync counts as this node's first one.
    synced_at: Instant,
    outputs: VecDeque<Output>,
    changed: CatalogChange,
    /// Whether other nodes have received this node's entry.
    is_known: bool,
    first_contacts: FirstContacts,
    leaving: Option<Leaving>,
    has_left: bool,
    checks: Cell<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum CatalogChange {
    Nothing,
    Timestamps,
    Content,
}

/// The source of a received entry.
#[derive(Clone, Copy)]
enum EntrySource<'a> {
    Neighbour(&'a PeerId),
    Session(SessionId, PeerId),
    Local,
}

impl Discovery {
    /// Creates a node that starts at `now` and immediately dials its bootstrap peers.
    ///
    /// `config` should be [valid](Config::validate). With an invalid configuration this node may
    /// not work, but other nodes are not harmed.
    #[must_use]
    pub fn new(now: Instant, identity: Identity, mut config: Config, rng: ChaCha8Rng) -> Self {
        config.tags.truncate(super::TAGS_MAX);
        let network = identity.network;
        let wall = identity.wall;
        let own = LocalEntryState::new(now, identity, &config);
        let mut machine = Self {
            records: Records::new(now, network, own.id(), wall, &config),
            views: Views::new(now, own.address(), &config),
            broadcast: Broadcast::new(),
            sessions: Sessions::new(),
            prober: Prober::new(config.rtt_probe_interval),
            clock: ClockSkewDetector::new(config.max_time_drift),
            announce_at: now,
            publish_at: Instant::FAR_FUTURE,
            publish_allowed_at: now,
            publish_urgently: true,
            sync_at: now,
            pending_syncs: VecDeque::new(),
            synced_at: Instant::FAR_FUTURE,
            outputs: VecDeque::new(),
            changed: CatalogChange::Content,
            is_known: false,
            first_contacts: FirstContacts::default(),
            leaving: None,
            has_left: false,
            checks: Cell::new(0),
            config,
            rng,
            own,
        };
        machine.records.put_own(now, machine.own.entry().clone());
        machine.schedule_announcement(now);
        machine.schedule_sync(now);
        machine.flush(now);
        machine
    }

    /// Returns the current catalog. Cloning it takes constant time.
    #[must_use]
    pub const fn catalog(&self) -> &Catalog {
        self.records.catalog()
    }

    /// Returns this node's current entry.
    #[must_use]
    pub const fn local(&self) -> &VerifiedEntry {
        self.own.entry()
    }

    /// Returns the wall time at `now`, extrapolated from the last reported wall time.
    #[must_use]
    pub fn wall(&self, now: Instant) -> WallTime {
        self.records.wall(now)
    }

    /// Returns the node's neighbours in the overlay, of which there are at most five.
    #[must_use]
    pub fn neighbours(&self) -> &[PeerId] {
        self.views.active()
    }

    fn schedule_announcement(&mut self, now: Instant) {
        let mean = self.config.announce_interval;
        let jitter = self.config.announce_jitter;
        self.announce_at = match self.leaving {
            None => now + context!(self, now).jittered(mean, jitter),
            Some(_) => Instant::FAR_FUTURE,
        };
    }

    fn schedule_sync(&mut self, now: Instant) {
        let mean = self.config.announce_interval;
        self.sync_at = now + context!(self, now).jittered(mean, 0.5);
    }

    /// Stores this node's new entry in the catalog and schedules its broadcast.
    fn own_renewed(&mut self, now: Instant, urgency: Urgency) {
        let urgent = urgency == Urgency::Urgent;
        self.records.put_own(now, self.own.entry().clone());
        self.views.set_local(self.own.address());
        self.publish_at = now.max(self.publish_allowed_at);
        self.publish_urgently |= urgent;
    }

    fn publish_due(&mut self, now: Instant) {
        if self.publish_at > now {
            return;
        }
        self.publish_at = Instant::FAR_FUTURE;
        self.publish_allowed_at = now + ANNOUNCE_GAP;
        if let Some(record) = self.records.aged_of(now, &self.own.id()) {
            let urgent = std::mem::take(&mut self.publish_urgently);
            self.broadcast.push(now, &record, urgent, None);
        }
    }

    fn announce(&mut self, now: Instant) {
        self.own.renew(now, self.records.wall(now));
        self.change(CatalogChange::Timestamps);
        self.own_renewed(now, Urgency::Routine);
        self.publish_due(now);
        self.schedule_announcement(now);
    }

    fn change(&mut self, changed: CatalogChange) {
        self.changed = self.changed.max(changed);
    }

    /// Merges a received entry, and emits the resulting events and gossip.
    fn receive(
        &mut self,
        now: Instant,
        record: &Aged<VerifiedEntry>,
        source: EntrySource<'_>,
    ) -> Result<(), EntryRefusal> {
        let peer = *record.entry.id();
        if peer == self.own.id() {
            self.receive_own(now, &record.entry, source);
            return Ok(());
        }
        let mut urgent = true;
        let accepted = self
            .records
            .accept(now, record.entry.clone(), record.age_ms)?;
        match accepted {
            MergeOutcome::Known => {
                if let EntrySource::Neighbour(from) = source {
                    self.broadcast.duplicate(from);
                }
                return Ok(());
            }
            MergeOutcome::Outdated => {
                if let EntrySource::Neighbour(from) = source
                    && let Some(newer) = self.records.aged_of(now, &peer)
                {
                    self.broadcast.push_to(from, newer);
                }
                return Err(EntryRefusal::LowerPrecedence);
            }
            MergeOutcome::New => self.discovered(now, &record.entry),
            MergeOutcome::Replaced(before) => urgent = self.replaced(now, &before, &record.entry),
        }
        if let Some(behind) = self.clock.observed(now, record, &self.records) {
            let event = Event::ClockBehind {
                peers: behind.peers,
                at_least: behind.at_least,
            };
            self.outputs.push_back(Output::Event(event));
        }
        match source {
            EntrySource::Neighbour(from) => self.broadcast.push(now, record, urgent, Some(from)),
            EntrySource::Local => self.broadcast.push(now, record, urgent, None),
            EntrySource::Session(session, from) => {
                let missed = is_missed(record, self.missed_age());
                if self.sessions.count(session, missed) <= ANNOUNCED_PER_SESSION_MAX {
                    self.broadcast.announce(now, &record.entry, Some(&from));
                }
            }
        }
        Ok(())
    }

    /// Handles the entry of a previously unknown peer. The entry may already be a tombstone.
    fn discovered(&mut self, now: Instant, entry: &VerifiedEntry) {
        if entry.is_departed() {
            self.change(CatalogChange::Timestamps);
            return;
        }
        let peer = *entry.id();
        self.change(CatalogChange::Content);
        self.outputs
            .push_back(Output::Event(Event::PeerDiscovered(entry.entry().clone())));
        self.prober.add(now, peer, &mut self.rng);
        self.views.discovered(now);
        self.views.check_older_neighbour(now);
    }

    /// Handles an entry that has replaced `before`. Returns `false` if it is only a renewal.
    fn replaced(&mut self, now: Instant, before: &VerifiedEntry, entry: &VerifiedEntry) -> bool {
        match (before.is_departed(), entry.is_departed()) {
            (false, false) if entry.has_same_content(before) => {
                self.change(CatalogChange::Timestamps);
                return false;
            }
            (false, false) => {
                self.change(CatalogChange::Content);
                self.outputs
                    .push_back(Output::Event(Event::PeerUpdated(entry.entry().clone())));
            }
            (false, true) => {
                let peer = *entry.id();
                self.departed(peer);
                self.views.departed(&mut context!(self, now), &peer);
            }
            (true, _) => self.discovered(now, entry),
        }
        true
    }

    fn departed(&mut self, peer: PeerId) {
        self.change(CatalogChange::Content);
        self.prober.remove(&peer);
        self.outputs
            .push_back(Output::Event(Event::PeerDeparted(peer)));
    }

    fn receive_own(&mut self, now: Instant, received: &VerifiedEntry, source: EntrySource<'_>) {
        // The leave message must remain this node's last entry.
        if self.leaving.is_some() {
            return;
        }
        match (self.own.observe(now, received), source) {
            (OwnEntryOrder::Current, EntrySource::Neighbour(from)) => {
                self.broadcast.duplicate(from);
            }
            (OwnEntryOrder::Older, EntrySource::Neighbour(from)) => {
                if let Some(newer) = self.records.aged_of(now, &self.own.id()) {
                    self.broadcast.push_to(from, newer);
                }
            }
            (
                OwnEntryOrder::Current | OwnEntryOrder::Older,
                EntrySource::Session(..) | EntrySource::Local,
            ) => {}
            (OwnEntryOrder::Newer { duplicate }, _) => {
                if duplicate {
                    self.outputs
                        .push_back(Output::Event(Event::DuplicateIdentity {
                            incarnation: *received.incarnation(),
                            addresses: received.addresses().to_vec(),
                        }));
                }
                if self.own.bump_at() <= now {
                    self.announce(now);
                }
            }
        }
    }

    /// Returns the age at which the broadcast of an entry should have reached all nodes.
    fn missed_age(&self) -> Duration {
        (self.config.announce_interval / 3).max(BROADCAST_MAX)
    }

    fn message(&mut self, now: Instant, from: PeerId, message: Message) {
        match message {
            Message::Gossip { records } => {
                for record in &records {
                    // A rejected entry is not forwarded, and requires no other handling.
                    let _refused = self.receive(now, record, EntrySource::Neighbour(&from));
                }
            }
            Message::IHave { entries } => {
                let records = &self.records;
                self.broadcast
                    .announced(now, &from, &entries, |id| records.is_newer(id));
            }
            Message::Graft { peers } => {
                self.broadcast.graft(&from);
                for peer in peers {
                    if let Some(record) = self.records.aged_of(now, &peer) {
                        self.broadcast.push_to(&from, record);
                    }
                }
            }
            Message::Prune => self.broadcast.prune(&from),
            Message::Neighbor { priority, sender } => {
                self.views
                    .neighbor(&mut context!(self, now), from, priority, sender);
            }
            Message::NeighborReply { accepted, summary } => {
                let mut ctx = context!(self, now);
                let is_up = self.views.neighbor_reply(&mut ctx, from, accepted);
                if is_up && summary != ctx.records.catalog().summary() {
                    self.sync_with(now, from);
                } else if is_up {
                    self.synced_with(now, &from);
                }
            }
            Message::Disconnect => self.views.disconnect(&mut context!(self, now), &from),
            Message::ForwardJoin { peer, ttl } => {
                self.views
                    .forward_join(&mut context!(self, now), &from, peer, ttl);
            }
            Message::Shuffle { path, ttl, peers } => {
                self.views
                    .shuffle(&mut context!(self, now), &from, path, ttl, peers);
            }
            Message::ShuffleReply { path, peers } => {
                self.views
                    .shuffle_reply(&mut context!(self, now), path, peers);
            }
        }
    }

    /// Syncs catalogs with a linked or known peer as soon as a session is free.
    fn sync_with(&mut self, now: Instant, peer: PeerId) {
        if !self.pending_syncs.contains(&peer) && self.pending_syncs.len() < PENDING_SYNCS_MAX {
            self.pending_syncs.push_back(peer);
        }
        self.start_pending_syncs(now);
    }

    fn start_pending_syncs(&mut self, now: Instant) {
        while let Some(peer) = self.pending_syncs.front() {
            let known = self
                .records
                .address_of(peer)
                .or_else(|| self.views.address_of(peer));
            if let Some(address) = known
                && !self.sessions.open(&mut context!(self, now), address, None)
            {
                return;
            }
            self.pending_syncs.pop_front();
        }
    }

    /// Syncs with a random peer (anti-entropy). This detects broadcasts that an entire part of the
    /// network has missed.
    fn sync_with_random_peer(&mut self, now: Instant) {
        self.schedule_sync(now);
        if !self.pending_syncs.is_empty() {
            self.start_pending_syncs(now);
            return;
        }
        let local = self.own.id();
        let mut ctx = context!(self, now);
        let peer = if ctx.prefers_long_lived() {
            ctx.long_lived_peer(|record| *record.entry.id() != local)
        } else {
            ctx.random_peer(|peer| *peer != local)
        };
        if let Some(address) = peer.or_else(|| self.views.random_passive(&mut ctx)) {
            self.sessions.open(&mut ctx, address, None);
        }
    }

    fn sample_rtt(&mut self, now: Instant, peer: PeerId, sample: Option<Duration>) {
        if let Some(smoothed) = self.prober.sample(now, &peer, sample) {
            let content = self.records.set_rtt(peer, smoothed);
            self.change(if content {
                CatalogChange::Content
            } else {
                CatalogChange::Timestamps
            });
        }
    }

    fn sync_message(&mut self, now: Instant, session: SessionId, message: SyncMessage) {
        let Some(peer) = self.sessions.peer(session) else {
            return;
        };
        if self.catalog().record(&peer).is_none() {
            self.first_contacts.insert(now, peer);
        }
        for record in &message.records {
            let _refused = self.receive(now, record, EntrySource::Session(session, peer));
        }
        let missed_age = self.missed_age();
        let mut ctx = context!(self, now);
        if let Some(ended) = self
            .sessions
            .message(&mut ctx, session, message, missed_age)
        {
            self.sync_ended(now, ended);
        }
    }

    fn sync_ended(&mut self, now: Instant, ended: SessionOutcome) {
        if self.end_notification(&ended) {
            return;
        }
        let peer = ended.peer.id;
        // The peer of an incoming session may be another newcomer, which knows as little.
        if ended.is_outgoing {
            match ended.failure {
                None => self.synced_with(now, &peer),
                Some(_) => self.advance_sync(SyncState::Isolated),
            }
        }
        if let Some(request) = ended.request {
            let result = match ended.failure.clone() {
                None => Ok(()),
                Some(failure) => Err(RequestError::SyncFailed { peer, failure }),
            };
            self.outputs.push_back(Output::Done { request, result });
        }
        if ended.stats.received > ANNOUNCED_PER_SESSION_MAX {
            for neighbour in self.views.active().to_vec() {
                if neighbour != peer {
                    self.sync_with(now, neighbour);
                }
            }
        }
        if ended.is_outgoing && ended.stats.missed >= MISSED_MIN && !self.views.is_active(&peer) {
            self.views.bridge(&mut context!(self, now), ended.peer);
        }
        if ended.failure.is_some() && ended.is_outgoing && self.views.is_active(&peer) {
            // The neighbour may have been busy. Retry soon, before any sync with a random peer.
            self.pending_syncs.push_back(peer);
            self.pending_syncs.truncate(PENDING_SYNCS_MAX);
            let soon = now + context!(self, now).jittered(RETRY_INTERVAL, 0.5);
            self.sync_at = self.sync_at.min(soon);
        } else {
            self.start_pending_syncs(now);
        }
    }

    fn set_wall(&mut self, now: Instant, wall: WallTime) {
        self.records.set_wall(now, wall);
        self.clock.clear();
    }

    fn request(&mut self, now: Instant, request: RequestId, command: Command) {
        let result = match command {
            Command::Local(change) => {
                let changed = self.change_local(now, change);
                changed.map(|()| self.publish_due(now))
            }
            Command::Dial(peers) => {
                peers
                    .into_iter()
                    .for_each(|peer| self.views.dial(now, peer));
                Ok(())
            }
            Command::Listing(change) => {
                self.views.change_listing(now, change);
                Ok(())
            }
            Command::SyncWith(peer) if peer.id == self.own.id() => Err(RequestError::LocalPeer),
            Command::SyncWith(peer) => {
                let mut ctx = context!(self, now);
                if self.sessions.open(&mut ctx, peer, Some(request)) {
                    return;
                }
                Err(RequestError::SyncBusy(OUTGOING_MAX))
            }
            Command::Feed(entry) => {
                let record = Aged { entry, age_ms: 0 };
                self.receive(now, &record, EntrySource::Local)
                    .map_err(RequestError::from)
            }
            Command::Insert(entry) => self.insert(now, entry),
            Command::Remove(peer) if peer == self.own.id() => Err(RequestError::LocalPeer),
            Command::Remove(peer) => {
                self.remove(now, peer);
                Ok(())
            }
            Command::ClearUnsigned => {
                let unsigned = self.catalog().unsigned_ids();
                unsigned.iter().for_each(|peer| self.remove_unsigned(peer));
                Ok(())
            }
            Command::Leave => {
                self.leave(now, request);
                return;
            }
        };
        self.outputs.push_back(Output::Done { request, result });
    }

    /// Changes this node's entry. The next timeout broadcasts it, so consecutive changes coalesce.
    ///
    /// # Errors
    /// Fails without effect if the entry would exceed a limit or the node is leaving.
    pub fn change_local(&mut self, now: Instant, change: LocalChange) -> Result<(), RequestError> {
        if self.is_leaving() {
            return Err(RequestError::Left);
        }
        if self.own.change(now, self.records.wall(now), change)? {
            self.change(CatalogChange::Content);
            self.own_renewed(now, Urgency::Urgent);
            self.schedule_announcement(now);
        }
        Ok(())
    }

    fn insert(&mut self, now: Instant, entry: super::PeerEntry) -> Result<(), RequestError> {
        let peer = *entry.id();
        entry.check()?;
        if peer == self.own.id() {
            return Err(RequestError::LocalPeer);
        }
        let is_known = self.catalog().get(&peer).is_some();
        if !is_known && self.catalog().unsigned_count() >= UNSIGNED_MAX {
            return Err(RequestError::UnsignedFull(UNSIGNED_MAX));
        }
        let is_signed = self.catalog().get_signed(&peer).is_some();
        if !is_signed {
            // Dial the peer. It has no signed entry, so it may be in a part of the network that
            // gossip from this node does not reach.
            self.views.dial(now, entry.address());
        }
        let entry = std::sync::Arc::new(entry);
        self.records.insert_unsigned(entry.clone());
        self.change(CatalogChange::Content);
        match (is_signed, is_known) {
            (true, _) => {}
            (false, true) => self
                .outputs
                .push_back(Output::Event(Event::PeerUpdated(entry))),
            (false, false) => self
                .outputs
                .push_back(Output::Event(Event::PeerDiscovered(entry))),
        }
        Ok(())
    }

    fn remove(&mut self, now: Instant, peer: PeerId) {
        self.remove_unsigned(&peer);
        if self
            .records
            .evict(now, &peer)
            .is_some_and(|entry| !entry.is_departed())
        {
            self.departed(peer);
        }
    }

    fn remove_unsigned(&mut self, peer: &PeerId) {
        let was_shown = self.catalog().get(peer).is_some();
        if self.records.remove_unsigned(peer).is_some() {
            self.change(CatalogChange::Content);
            if was_shown && self.catalog().get(peer).is_none() {
                self.outputs
                    .push_back(Output::Event(Event::PeerDeparted(*peer)));
            }
        }
    }

    /// Flushes the work that the components have queued while handling one input.
    fn flush(&mut self, now: Instant) {
        self.update_sync_state(now);
        while let Some(change) = self.views.poll_change() {
            match change {
                NeighbourChange::Up(peer) => {
                    self.broadcast.neighbour_up(peer);
                    self.is_known = true;
                    self.first_contacts.remove(&peer);
                    // Push this node's entry to the new neighbour in two cases. The first neighbour
                    // probably does not know this node yet. During a departure, any neighbour may
                    // be the last chance to deliver the leave message.
                    if (self.views.active().len() == 1 || self.leaving.is_some())
                        && let Some(own) = self.records.aged_of(now, &self.own.id())
                    {
                        self.broadcast.push_to(&peer, own);
                    }
                }
                NeighbourChange::Down(peer) => self.broadcast.neighbour_down(&peer),
            }
        }
        self.broadcast.flush(now, &mut self.outputs);
        self.advance_leave(now);
        if self.has_left {
            return;
        }
        match std::mem::replace(&mut self.changed, CatalogChange::Nothing) {
            CatalogChange::Nothing => {}
            CatalogChange::Timestamps => self
                .outputs
                .push_back(Output::CatalogChanged { content: false }),
            CatalogChange::Content => self
                .outputs
                .push_back(Output::CatalogChanged { content: true }),
        }
    }

    fn purge(&mut self, now: Instant) {
        while let Some(purged) = self.records.purge(now) {
            if !purged.is_departed() && !mutant!(self.config, ExpiryNotReported) {
                self.departed(*purged.id());
            }
        }
    }

    fn probe(&mut self, now: Instant) {
        while let Some(peer) = self.prober.poll(now) {
            match self.records.address_of(&peer) {
                Some(address) => self.outputs.push_back(Output::Probe(address)),
                None => {
                    self.prober.sample(now, &peer, None);
                }
            }
        }
    }
}

impl Machine for Discovery {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        if let (Input::Request { request, .. }, true) = (&input, self.is_leaving()) {
            let request = *request;
            let result = Err(RequestError::Left);
            self.outputs.push_back(Output::Done { request, result });
            return;
        }
        if self.has_left {
            return;
        }
        match input {
            Input::Message { from, message } => self.message(now, from, message),
            Input::Connected(peer) => self.views.connected(&mut context!(self, now), peer),
            Input::Identified {
                placeholder: stand_in,
                peer,
            } => self.views.identified(now, &stand_in, peer),
            Input::ConnectFailed(peer) => {
                self.views.connect_failed(&mut context!(self, now), &peer);
            }
            Input::Disconnected(peer) => {
                self.acknowledge_leave(now, &peer);
                self.views.disconnected(&mut context!(self, now), &peer);
            }
            Input::SyncOpened { session, peer } => {
                self.sessions
                    .opened(&mut context!(self, now), session, peer);
            }
            Input::SyncMessage { session, message } => self.sync_message(now, session, message),
            Input::SyncClosed { session, cause } => {
                if let Some(ended) = self.sessions.closed(session, cause) {
                    self.sync_ended(now, ended);
                }
            }
            Input::Wall(wall) => self.set_wall(now, wall),
            Input::Rtt { peer, sample } => self.sample_rtt(now, peer, sample),
            // Without a sample, a peer ranks last until its first probe. Later handshakes are
            // ignored, because a burst of them would outweigh the periodic probes.
            Input::Handshake { peer, rtt } => {
                if !self.prober.has_estimate(&peer) && !mutant!(self.config, HandshakeNotSampled) {
                    self.sample_rtt(now, peer, Some(rtt));
                }
            }
            Input::Request { request, command } => self.request(now, request, command),
        }
        if !self.has_left {
            self.flush(now);
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        if self.has_left {
            return;
        }
        // Renew before purging, so that this node's own entry is not stale after the host was
        // suspended.
        if self.announce_at <= now || self.own.bump_at() <= now {
            self.announce(now);
        }
        self.publish_due(now);
        if self.records.next_purge() <= now {
            self.purge(now);
        }
        self.views.handle_timeout(&mut context!(self, now));
        self.broadcast.handle_timeout(now);
        while let Some(ended) = self.sessions.handle_timeout(&mut context!(self, now)) {
            self.sync_ended(now, ended);
        }
        if self.sync_at <= now {
            self.sync_with_random_peer(now);
        }
        if self.prober.deadline() <= now {
            self.probe(now);
        }
        self.flush(now);
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        if self.has_left {
            return None;
        }
        let next = (self.announce_at, "announce")
            .min((self.own.bump_at(), "raise"))
            .min((self.publish_at, "publish"))
            .min((self.records.next_purge(), "purge"))
            .min((self.sync_at, "compare"))
            .min((self.synced_at, "first sync"))
            .min((self.sessions.deadline(), "session"))
            .min((self.prober.deadline(), "probe"))
            .min((self.leave_deadline(), "leave"))
            .min(self.broadcast.deadline())
            .min(self.views.deadline());
        Some(next)
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    fn check_invariants(&self) {
        self.views.check_invariants();
        self.broadcast.check_invariants();
        self.sessions.check_invariants();
        self.prober.check_invariants();
        assert!(
            self.broadcast
                .neighbours()
                .all(|(peer, _)| self.views.is_active(peer))
                && self.broadcast.neighbours().count() == self.views.active().len(),
            "the broadcast peers differ from the active view"
        );
        let local = self
            .catalog()
            .record(&self.own.id())
            .map(|record| &record.entry);
        assert_eq!(
            local,
            Some(self.own.entry()),
            "this node's entry is not in the catalog"
        );
        let checks = self.checks.get();
        self.checks.set((checks + 1) % FULL_CHECK_EVERY);
        if checks == 0 {
            self.records.check_invariants();
        }
    }
}
