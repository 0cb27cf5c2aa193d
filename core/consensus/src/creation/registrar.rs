//! The registrar: stores the statements of its clients, and sends them its view of their groups.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use smalti_base::id::{Digest, GroupId, Incarnation, PeerId};
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::io::{Config, Output};
use super::messages::{
    Export, GROUPS_PER_CLIENT_MAX, LastIds, Obstacle, PART_ROWS_MAX, RegistrarReply,
    RegistrarStage, RegistrarStatus, Row, Statement, StoredTable, ToClient, ToRegistrar, View,
};
use super::proof::GENERATIONS_MAX;
use super::table::{Duty, GroupRows, Moment, TrackedRow};
use super::{FAILURE_TIMEOUT, HEARTBEAT_INTERVAL, LINK_TIMEOUT};
use crate::driver::{Claim, Unconfirmed};
use crate::entries::Deletions;

/// The maximum number of groups in the table, and the maximum number of rows.
const TABLE_MAX: usize = 65_536;
/// The number of deleted groups that a sweep retains, for the members that were down during a
/// deletion. Each one takes a few kilobytes, and each save writes the whole table.
const DELETED_MAX: usize = 4_096;

/// The interval at which rows expire even if no client waits for their group.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);

/// An open link from a client.
#[derive(Debug)]
struct ClientSession {
    incarnation: Incarnation,
    name: Option<Digest>,
    started: Moment,
    last_contact: Instant,
    groups: BTreeMap<GroupId, Watch>,
    opened_with: Memberships,
}

/// The groups that a client had at one of its [sequence numbers](Statement::sequence).
#[derive(Debug, Default)]
struct Memberships {
    groups: BTreeSet<GroupId>,
    sequence: u64,
}

impl Memberships {
    /// Returns whether the client has left `group` after the statement of `row`.
    fn has_left(&self, group: GroupId, row: &Row) -> bool {
        // Safety: a sync can import a later row, with which the client has joined again.
        row.sequence < self.sequence && !self.groups.contains(&group)
    }
}

/// A client's interest in one group.
#[derive(Debug, Default)]
struct Watch {
    is_accepted: bool,
    /// Whether the client's credential was verified on this link.
    is_writer: bool,
    /// See [`Statement::deleted`].
    deleted: Deletions,
    sent: Option<View>,
}

#[derive(Debug)]
pub(super) struct Registrar {
    config: Config,
    status: RegistrarStatus,
    sessions: BTreeMap<PeerId, ClientSession>,
    table: BTreeMap<GroupId, GroupRows>,
    /// The runs that have recently left the network. Their rows are not imported.
    departed: BTreeMap<PeerId, (Incarnation, Instant)>,
    /// An upper bound on the number of rows. Each sweep resets it to the exact number.
    rows: usize,
    /// The counter from which versions are taken.
    counter: u64,
    /// The value of the counter when this registrar last served a first sync.
    synced_at: u64,
    /// The groups whose views may have changed.
    dirty: BTreeSet<GroupId>,
    /// The groups that a client wants to create or confirm.
    contended: BTreeSet<GroupId>,
    sweep_at: Instant,
    disk: TableStore,
    /// Whether a client lists this node by a DNS name.
    pub(super) is_listed_by_name: bool,
    pub(super) duty: Duty,
    pub(super) outputs: VecDeque<Output>,
}

/// The progress of saving the table.
#[derive(Debug, Default)]
struct TableStore {
    /// The table that the next save writes.
    groups: BTreeMap<GroupId, Export>,
    /// The total number of changes. The next field counts the changes that the save in progress
    /// includes, and the field after it counts those that are already saved.
    last_ids: LastIds,
    changes: u64,
    saving: u64,
    saved: u64,
    /// Replies, each with the number of changes that must be durable first.
    held: VecDeque<(u64, PeerId, ToClient)>,
}

impl Registrar {
    pub(super) fn new(now: Instant, config: Config, stored: StoredTable) -> Self {
        let mut registrar = Self {
            config,
            status: RegistrarStatus::default(),
            sessions: BTreeMap::new(),
            table: BTreeMap::new(),
            departed: BTreeMap::new(),
            rows: 0,
            counter: 0,
            synced_at: 0,
            dirty: BTreeSet::new(),
            contended: BTreeSet::new(),
            sweep_at: now + SWEEP_INTERVAL,
            disk: TableStore::default(),
            is_listed_by_name: false,
            duty: Duty::RemembersVoters,
            outputs: VecDeque::new(),
        };
        if stored.is_serving {
            registrar.status.stage = RegistrarStage::Serving;
        }
        registrar.disk.groups = stored.groups.iter().cloned().collect();
        registrar.disk.last_ids = stored.last_ids;
        registrar.import(now, stored.groups);
        registrar
    }

    pub(super) const fn stage(&self) -> RegistrarStage {
        self.status.stage
    }

    pub(super) fn durable_groups(&self) -> impl Iterator<Item = (GroupId, &str)> {
        self.table
            .iter()
            .filter_map(|(group, entry)| Some((*group, entry.durable_name()?)))
    }

    pub(super) fn silent_members(&self) -> BTreeSet<PeerId> {
        let entries = self.contended.iter().filter_map(|it| self.table.get(it));
        entries.flat_map(GroupRows::silent_members).collect()
    }

    pub(super) fn has_remote_clients(&self) -> bool {
        self.sessions.keys().any(|peer| *peer != self.config.local)
    }

    pub(super) fn is_contended(&self) -> bool {
        !self.contended.is_empty()
    }

    pub(super) fn set_status(&mut self, status: RegistrarStatus) {
        if status == self.status {
            return;
        }
        if status.stage != self.status.stage {
            self.dirty.extend(&self.contended);
            self.disk.changes +=
                u64::from(self.config.has_disk && status.stage == RegistrarStage::Serving);
        }
        self.status = status;
        for peer in self.sessions.keys() {
            let status = RegistrarReply(ToClient::RegistrarStatus(self.status.clone()));
            self.outputs.push_back(Output::Reply(*peer, status));
        }
    }

    // ---- Requests ----

    pub(super) fn handle(&mut self, now: Instant, peer: PeerId, request: ToRegistrar) {
        if let ToRegistrar::Hello {
            incarnation,
            name,
            uptime,
            by_name,
            groups,
            sequence,
        } = request
        {
            self.is_listed_by_name |= by_name;
            let groups = BTreeSet::from_iter(groups);
            let memberships = Memberships { groups, sequence };
            return self.open(now, peer, incarnation, name, uptime, memberships);
        }
        let Some(session) = self.sessions.get_mut(&peer) else {
            return;
        };
        session.last_contact = now;
        match request {
            ToRegistrar::Hello { .. } => {}
            ToRegistrar::Ping => self.send(peer, ToClient::Pong),
            ToRegistrar::Sync => self.send_table(now, peer),
            ToRegistrar::State(group, statement) => self.state(now, peer, group, *statement),
            ToRegistrar::Voters(group, report) => {
                // An imported row does not prove that this link belongs to a writer.
                let is_writer = session.groups.get(&group).is_some_and(|it| it.is_writer);
                if let Some(entry) = self.table.get_mut(&group).filter(|_| is_writer) {
                    entry.report(peer, *report, &self.config);
                    self.dirty.insert(group);
                }
            }
            ToRegistrar::Leave(group, sequence) => {
                session.groups.remove(&group);
                let entry = self.table.get_mut(&group);
                // Clear the row but retain it until it expires. Otherwise, a sync could import an
                // older row of the same node.
                if let Some(slot) = entry.and_then(|entry| entry.slots.get_mut(&peer)) {
                    slot.clear(now);
                    slot.row.sequence = sequence;
                    self.dirty.insert(group);
                }
            }
        }
    }

    fn open(
        &mut self,
        now: Instant,
        peer: PeerId,
        incarnation: Incarnation,
        name: Option<Digest>,
        uptime: Duration,
        memberships: Memberships,
    ) {
        self.close(peer);
        // A restart ends the attempts and the in-memory memberships of the earlier run. This
        // registrar may also have missed leave messages of the current run.
        for (group, entry) in &mut self.table {
            let has_ended = |slot: &TrackedRow| {
                slot.row.incarnation != incarnation || memberships.has_left(*group, &slot.row)
            };
            if entry.slots.get(&peer).is_some_and(has_ended) {
                entry.slots.remove(&peer);
                self.dirty.insert(*group);
            }
        }
        let session = ClientSession {
            incarnation,
            name,
            started: Moment::new(now, uptime),
            last_contact: now,
            groups: BTreeMap::new(),
            opened_with: memberships,
        };
        self.sessions.insert(peer, session);
        self.send(peer, ToClient::RegistrarStatus(self.status.clone()));
    }

    pub(super) fn close(&mut self, peer: PeerId) {
        let Some(session) = self.sessions.remove(&peer) else {
            return;
        };
        self.disk.held.retain(|(_, to, _)| *to != peer);
        for group in session.groups.into_keys() {
            let entry = self.table.get_mut(&group);
            if let Some(slot) = entry.and_then(|entry| entry.slots.get_mut(&peer)) {
                slot.last_contact = Some(Moment::new(session.last_contact, Duration::ZERO));
                self.dirty.insert(group);
                self.sweep_soon(session.last_contact);
            }
        }
    }

    /// Schedules a sweep for the earliest time at which a row can be removed because its node has
    /// restarted under the same name. Prompt removal matters, because the successor's row is the
    /// only proof, and this registrar may lose it in a restart.
    fn sweep_soon(&mut self, last_contact: Instant) {
        self.sweep_at = self.sweep_at.min(last_contact + LINK_TIMEOUT);
    }

    /// Clears the rows of a run that has left the network. Until they expire, they still prove
    /// that the run's predecessor has ended.
    ///
    /// A node sends leave messages only to its current registrars. Without this method, a registrar
    /// that has imported the rows in its first sync would retain them.
    pub(super) fn departed(&mut self, now: Instant, peer: PeerId, incarnation: Incarnation) {
        if self.departed.len() >= TABLE_MAX {
            self.departed.pop_first();
        }
        self.departed.insert(peer, (incarnation, now));
        for (group, entry) in &mut self.table {
            let slot = entry.slots.get_mut(&peer);
            if let Some(slot) = slot.filter(|slot| slot.row.incarnation == incarnation) {
                slot.clear(now);
                self.dirty.insert(*group);
            }
        }
    }

    fn state(&mut self, now: Instant, peer: PeerId, group: GroupId, statement: Statement) {
        let has_room = self.has_room(now, peer, group);
        let Some(session) = self.sessions.get_mut(&peer) else {
            return;
        };
        if !has_room {
            let view = View {
                sequence: statement.sequence,
                obstacle: Some(Obstacle::Full),
                ..View::default()
            };
            return self.send(peer, ToClient::View(group, Box::new(view)));
        }
        let watch = session.groups.entry(group).or_default();
        // Only verified writers may register or attempt a creation. Otherwise, any node could block
        // a group's creation forever with one message.
        watch.is_writer = watch.is_writer
            || statement
                .credential
                .proves(group, peer, session.incarnation)
            || mutant!(self.config, ClaimNotVerified);
        let claim = match statement.claim {
            Claim::Member(it) if it.replaces.len() >= GENERATIONS_MAX => Claim::None,
            claim if watch.is_writer => claim,
            _ => Claim::None,
        };
        let attempt = statement.attempt.filter(|_| watch.is_writer);

        let entry = self.table.entry(group).or_default();
        if entry.tombstones.merge(group, &statement.tombstones) {
            self.counter += 1;
            entry.deleted_at = self.counter;
        }
        if watch.is_writer {
            entry.learn_name(&statement.name);
        }
        watch.deleted = statement.deleted;
        entry.expire(now, self.duty, &self.config);
        // Accept an attempt only if the version is unchanged, which proves that the registrar has
        // learned of no other attempt or member since the query. Checking that the group has no
        // rows would not prove this, because a row can expire or be lost in a restart.
        let version = entry.version.max(self.synced_at);
        let is_current =
            |it: Option<u64>| it == Some(version) || mutant!(self.config, VersionNotCompared);
        watch.is_accepted = attempt.is_some_and(|it| is_current(it.version))
            && self.status.stage == RegistrarStage::Serving
            && entry
                .obstacle(now, peer, statement.storage, &watch.deleted)
                .is_none();
        let row = Row {
            incarnation: session.incarnation,
            sequence: statement.sequence,
            name: session.name.filter(|_| watch.is_writer),
            storage: statement.storage,
            claim,
            is_attempt: attempt.is_some(),
        };
        let slot = TrackedRow {
            row,
            last_contact: None,
            started: Some(session.started),
        };
        self.insert(group, peer, slot, &statement.deleted);
    }

    fn has_room(&mut self, now: Instant, peer: PeerId, group: GroupId) -> bool {
        let groups = self.sessions.get(&peer).map(|session| &session.groups);
        groups.is_some_and(|it| it.contains_key(&group))
            || (groups.is_some_and(|it| it.len() < GROUPS_PER_CLIENT_MAX)
                && self.make_room(now, group)
                && (self.rows < TABLE_MAX || self.evict_unreachable(now, group)))
    }

    /// Evicts a group if the table is full, preferably a deleted one.
    fn make_room(&mut self, now: Instant, group: GroupId) -> bool {
        if self.table.len() < TABLE_MAX || self.table.contains_key(&group) {
            return true;
        }
        self.evict_deleted(|_| 1);
        self.table.len() < TABLE_MAX || self.evict_unreachable(now, group)
    }

    /// Evicts the in-memory group that has been unreachable longest, other than `requested`.
    /// Returns whether there was one.
    fn evict_unreachable(&mut self, now: Instant, requested: GroupId) -> bool {
        let others = self.table.iter().filter(|(group, _)| **group != requested);
        let silences = others.filter_map(|(group, it)| Some((it.unreachable_for(now)?, *group)));
        let Some((_, group)) = silences.max() else {
            return false;
        };
        let rows = self.table.remove(&group).map_or(0, |it| it.slots.len());
        self.rows = self.rows.saturating_sub(rows);
        self.dirty.insert(group);
        true
    }

    /// Evicts the groups that were deleted first. `count` receives the number of deleted groups,
    /// and returns how many to evict.
    fn evict_deleted(&mut self, count: impl FnOnce(usize) -> usize) {
        let deleted = self.table.iter().filter(|(_, it)| it.appears_deleted());
        let mut deleted = Vec::from_iter(deleted.map(|(group, it)| (it.deleted_at, *group)));
        deleted.sort_unstable();
        for (_, group) in deleted.iter().take(count(deleted.len())) {
            self.table.remove(group);
            self.dirty.insert(*group);
        }
    }

    fn insert(&mut self, group: GroupId, peer: PeerId, slot: TrackedRow, deleted: &Deletions) {
        let entry = self.table.entry(group).or_default();
        if slot.row.blocks() {
            self.counter += 1;
            entry.version = self.counter;
        }
        self.rows += usize::from(!entry.slots.contains_key(&peer));
        entry.insert(peer, slot, deleted);
        self.dirty.insert(group);
    }

    // ---- First sync ----

    fn send_table(&mut self, now: Instant, peer: PeerId) {
        // Invalidate all versions, so that this registrar refuses the attempts that are in flight.
        // The syncing peer may have accepted such an attempt before it lost its state. If this
        // registrar accepted the same attempt after sending its table, the attempt would reach a
        // quorum, but the syncing peer would never learn of it.
        if !mutant!(self.config, VersionSurvivesSync) {
            self.counter += 1;
            self.synced_at = self.counter;
            self.dirty.extend(&self.contended);
        }
        let mut part = Vec::new();
        let mut rows = 0;
        let mut parts = Vec::new();
        let mut entries = Vec::from_iter(&self.table);
        // The receiver takes the order of the deletions from the order of the groups.
        entries.sort_by_key(|(_, entry)| entry.deleted_at);
        for (group, entry) in entries {
            let mut export = entry.export(|peer, slot| self.silence(now, peer, slot));
            while export != Export::default() {
                let rest = export.rows.split_off(export.rows.len().min(PART_ROWS_MAX));
                rows += export.rows.len() + 8;
                part.push((*group, std::mem::take(&mut export)));
                export.rows = rest;
                if rows >= PART_ROWS_MAX {
                    parts.push(std::mem::take(&mut part));
                    rows = 0;
                }
            }
        }
        for part in parts.into_iter().chain((!part.is_empty()).then_some(part)) {
            self.send(peer, ToClient::Table(part));
        }
        self.send(
            peer,
            ToClient::TableEnd {
                was_serving: self.stage() == RegistrarStage::Serving,
            },
        );
    }

    fn silence(&self, now: Instant, peer: &PeerId, slot: &TrackedRow) -> Duration {
        match (slot.last_contact, self.sessions.get(peer)) {
            (Some(last_contact), _) => last_contact.age(now),
            (None, session) => session.map_or(Duration::ZERO, |it| now.since(it.last_contact)),
        }
    }

    /// Adds rows from the disk or from another registrar, unless newer ones are known.
    pub(super) fn import(&mut self, now: Instant, groups: Vec<(GroupId, Export)>) {
        for (group, export) in groups {
            if !self.make_room(now, group) {
                continue;
            }
            self.counter += 1;
            let entry = self.table.entry(group).or_default();
            entry.version = self.counter;
            if entry.tombstones.merge(group, &export.tombstones) {
                entry.deleted_at = self.counter;
            }
            if let Some(record) = export.record {
                entry.register(record, false);
                entry.learn_name(&export.name);
            }
            self.dirty.insert(group);
            for (peer, row, silence) in export.rows {
                if self.rows < TABLE_MAX && !self.is_outdated(now, group, peer, &row, silence) {
                    let slot = TrackedRow {
                        row,
                        last_contact: Some(Moment::new(now, silence)),
                        started: None,
                    };
                    self.insert(group, peer, slot, &Deletions::NONE);
                    self.sweep_soon(now);
                }
            }
        }
    }

    fn is_outdated(
        &self,
        now: Instant,
        group: GroupId,
        peer: PeerId,
        row: &Row,
        silence: Duration,
    ) -> bool {
        let has_restarted = match self.sessions.get(&peer) {
            _ if peer == self.config.local => row.incarnation != self.config.incarnation,
            // The row and the open session belong to different runs of the node, and the one with
            // the more recent contact wins. A row that was loaded from disk looks more recent than
            // it is. The session therefore also wins if its process started so recently that it
            // cannot have timed out.
            Some(it) if it.incarnation != row.incarnation => {
                now.since(it.last_contact) <= silence || it.started.age(now) < LINK_TIMEOUT
            }
            _ => false,
        };
        let has_left = self.sessions.get(&peer).is_some_and(|it| {
            it.incarnation == row.incarnation && it.opened_with.has_left(group, row)
        });
        let slot = self.table.get(&group).and_then(|it| it.slots.get(&peer));
        let departed = self.departed.get(&peer);
        has_restarted
            || has_left
            || departed.is_some_and(|(incarnation, _)| *incarnation == row.incarnation)
            || slot.is_some_and(|it| {
                it.row.incarnation == row.incarnation && it.row.sequence >= row.sequence
            })
    }

    // ---- Time ----

    /// Closes dead sessions and expires rows.
    pub(super) fn tick(&mut self, now: Instant) {
        let dead = self.sessions.iter();
        let dead = dead.filter(|(_, session)| now.since(session.last_contact) >= LINK_TIMEOUT);
        for peer in dead.map(|(peer, _)| *peer).collect::<Vec<_>>() {
            self.close(peer);
            self.outputs.push_back(Output::CloseSession(peer));
        }
        self.dirty.extend(&self.contended);
        if now >= self.sweep_at {
            let slots = self.table.values().flat_map(|entry| entry.slots.values());
            let mut silences = slots.filter_map(|slot| Some(slot.last_contact?.age(now)));
            self.sweep_at = if silences.any(|silence| silence < LINK_TIMEOUT) {
                now + HEARTBEAT_INTERVAL
            } else {
                now + SWEEP_INTERVAL
            };
            self.evict_deleted(|deleted| deleted.saturating_sub(DELETED_MAX));
            self.dirty.extend(self.table.keys());
            self.departed
                .retain(|_, (_, at)| now.since(*at) < FAILURE_TIMEOUT);
            self.rows = self.table.values().map(|entry| entry.slots.len()).sum();
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let is_idle = self.sessions.is_empty() && self.rows == 0 && self.departed.is_empty();
        (!is_idle).then_some(self.sweep_at)
    }

    // ---- Replies ----

    /// Saves the changed groups and sends their views.
    pub(super) fn flush(&mut self, now: Instant) {
        while let Some(group) = self.dirty.pop_first() {
            let mut entry = self.table.remove(&group).unwrap_or_default();
            entry.expire(now, self.duty, &self.config);
            self.store(group, &entry);
            self.send_views(now, group, &entry);
            if !entry.is_empty() {
                self.table.insert(group, entry);
            }
        }
        let disk = &mut self.disk;
        if disk.saving == disk.saved && disk.changes > disk.saved {
            disk.saving = disk.changes;
            let mut groups = Vec::from_iter(disk.groups.clone());
            // The next run takes the order of the deletions from the order of the groups.
            groups.sort_by_cached_key(|(group, _)| self.table.get(group).map(|it| it.deleted_at));
            self.outputs.push_back(Output::Save(StoredTable {
                is_serving: self.status.stage == RegistrarStage::Serving,
                groups,
                last_ids: disk.last_ids.clone(),
            }));
        }
        // Hold each reply until the changes that it acknowledges are durable. A registrar with
        // stored state skips the first sync. If a crash erased an acknowledged row, the registrar
        // would therefore not get that row back from its peers.
        let is_early = mutant!(self.config, ReplyBeforeSave);
        let ready = disk
            .held
            .iter()
            .take_while(|it| it.0 <= disk.saved || is_early);
        for (_, peer, reply) in disk.held.drain(..ready.count()) {
            self.outputs
                .push_back(Output::Reply(peer, RegistrarReply(reply)));
        }
    }

    pub(super) fn store_last_ids(&mut self, last_ids: &LastIds) {
        if self.config.has_disk && self.disk.last_ids != *last_ids {
            self.disk.last_ids.clone_from(last_ids);
            self.disk.changes += 1;
        }
    }

    pub(super) const fn saved(&mut self) {
        self.disk.saved = self.disk.saving;
    }

    fn store(&mut self, group: GroupId, entry: &GroupRows) {
        if !self.config.has_disk {
            return;
        }
        let stored = Some(entry.stored()).filter(|it| *it != Export::default());
        if stored.as_ref() != self.disk.groups.get(&group) {
            self.disk.changes += 1;
            match stored {
                Some(stored) => self.disk.groups.insert(group, stored),
                None => self.disk.groups.remove(&group),
            };
        }
    }

    fn send_views(&mut self, now: Instant, group: GroupId, entry: &GroupRows) {
        self.contended.remove(&group);
        for (peer, slot) in &entry.slots {
            let session = self.sessions.get_mut(peer);
            let Some(watch) = session.and_then(|it| it.groups.get_mut(&group)) else {
                continue;
            };
            let mut view = View {
                sequence: slot.row.sequence,
                tombstones: entry.tombstones.clone(),
                ..View::default()
            };
            let is_serving = self.status.stage == RegistrarStage::Serving;
            match &slot.row.claim {
                Claim::Candidate => {
                    self.contended.insert(group);
                    view.obstacle = entry.obstacle(now, *peer, slot.row.storage, &watch.deleted);
                    let is_free = is_serving && view.obstacle.is_none();
                    view.version = is_free.then_some(entry.version.max(self.synced_at));
                    view.is_accepted = watch.is_accepted;
                }
                Claim::Member(own) if own.unconfirmed.is_some() => {
                    self.contended.insert(group);
                    view.obstacle = entry.rivals(now, own, slot.row.storage, &watch.deleted);
                    view.is_accepted = is_serving && view.obstacle.is_none();
                    if view.is_accepted && own.unconfirmed == Some(Unconfirmed::Created) {
                        view.obstacle = entry.connected_candidate().map(Obstacle::Attempt);
                    }
                }
                _ => {}
            }
            if watch.sent.as_ref() != Some(&view) {
                watch.sent = Some(view.clone());
                // While the disk is slow, only the latest view of each client is retained.
                let held = &mut self.disk.held;
                held.retain(|(_, to, it)| {
                    to != peer || !matches!(it, ToClient::View(of, _) if *of == group)
                });
                held.push_back((
                    self.disk.changes,
                    *peer,
                    ToClient::View(group, Box::new(view)),
                ));
            }
        }
    }

    fn send(&mut self, peer: PeerId, reply: ToClient) {
        self.outputs
            .push_back(Output::Reply(peer, RegistrarReply(reply)));
    }
}

#[cfg(test)]
mod tests;
