//! The state machine that combines a node's registrar, links and creators.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rand_chacha::ChaCha8Rng;
use smalti_base::id::{Digest, GroupId, PeerId};
use smalti_base::time::{Duration, Instant};
use smalti_base::{Machine, mutant};

use super::creator::Creator;
use super::io::{Config, GroupInput, Input, ListEntry, Output};
use super::messages::{
    RegistrarReply, RegistrarRequest, RegistrarStage, RegistrarStatus, StoredTable, ToClient,
    ToRegistrar,
};
use super::peers::Peers;
use super::registrar::Registrar;
use super::table::Duty;

/// The resolution of the timeouts while a group waits or the registrar does not serve yet.
const TICK: Duration = Duration::from_millis(250);

/// The sans-IO state machine with which a node creates groups. See the [module
/// documentation](super).
#[derive(Debug)]
pub struct Bootstrap {
    config: Config,
    started: Instant,
    now: Instant,
    rng: ChaCha8Rng,
    peers: Peers,
    registrar: Registrar,
    sync: FirstSync,
    /// The registrars whose tables were requested on the current link for a change of the seats.
    reading: BTreeSet<PeerId>,
    groups: BTreeMap<GroupId, Creator>,
    /// The sequence number of the last statement.
    sequence: u64,
    /// Whether the node has identified all nodes on its list at least once.
    knows_list: bool,
    is_dirty: bool,
    tick_at: Option<Instant>,
    /// Outputs that may be addressed to this node itself.
    pending: VecDeque<Output>,
    outputs: VecDeque<Output>,
}

/// The progress of the registrar's first sync.
#[derive(Debug, Default)]
struct FirstSync {
    /// The peers whose table was requested on the current link, and whether they were serving.
    requested: BTreeMap<PeerId, bool>,
    received: BTreeSet<PeerId>,
    is_complete: bool,
    /// Whether a table has been received from a registrar that was serving.
    is_warm: bool,
}

impl Bootstrap {
    /// Creates the state machine of a node that starts at `now` with the `stored` table.
    #[must_use]
    pub fn new(now: Instant, config: Config, stored: StoredTable, rng: ChaCha8Rng) -> Self {
        let has_id = |entry: &ListEntry| matches!(entry, ListEntry::Peer { .. });
        Self {
            started: now,
            now,
            rng,
            peers: Peers::new(now, config.clone(), stored.last_ids.clone()),
            registrar: Registrar::new(now, config.clone(), stored),
            sync: FirstSync::default(),
            reading: BTreeSet::new(),
            groups: BTreeMap::new(),
            sequence: 0,
            knows_list: config.list.iter().all(has_id),
            is_dirty: true,
            tick_at: None,
            pending: VecDeque::new(),
            outputs: VecDeque::new(),
            config,
        }
    }

    /// Returns the name of each unreachable bootstrap peer, and since when it is unreachable.
    #[must_use]
    pub fn unreachable(&self) -> Vec<(String, Instant)> {
        self.peers.unreachable()
    }

    /// Returns the id of each node on the bootstrap list, or `None` if no node answers at its
    /// address.
    #[must_use]
    pub fn bootstrap_peers(&self) -> Vec<Option<PeerId>> {
        let seats = self.peers.list().entries.iter().flatten();
        seats.map(|seat| seat.peer).collect()
    }

    /// Returns the registered durable groups with their names, if this node serves as a registrar.
    #[must_use]
    pub fn durable_groups(&self) -> Option<Vec<(GroupId, String)>> {
        let groups = self
            .registrar
            .durable_groups()
            .map(|(id, name)| (id, name.to_owned()));
        (self.is_listed() && self.registrar.stage() == RegistrarStage::Serving)
            .then(|| groups.collect())
    }

    /// Returns the members that are registered at this node but not connected to it, in the groups
    /// for which a node waits.
    #[must_use]
    pub fn silent_members(&self) -> BTreeSet<PeerId> {
        self.registrar.silent_members()
    }

    /// Returns whether other nodes depend on this node's registrar.
    fn is_listed(&self) -> bool {
        let local = self.config.local;
        let is_local =
            |entry: &ListEntry| matches!(entry, ListEntry::Peer { id, .. } if *id == local);
        self.registrar.has_remote_clients()
            || self.config.list.iter().any(is_local)
            || self.peers.list().peers().any(|peer| peer == local)
    }

    fn is_by_name(&self) -> bool {
        let mut list = self.config.list.iter();
        list.any(|entry| {
            matches!(
                entry,
                ListEntry::Names(_) | ListEntry::Peer { has_name: true, .. }
            )
        })
    }

    fn send(&mut self, peer: PeerId, request: ToRegistrar) {
        self.pending
            .push_back(Output::Request(peer, RegistrarRequest(request)));
    }

    fn send_statement(&mut self, peer: PeerId, group: GroupId) {
        if let Some(statement) = self.groups.get(&group).and_then(|it| it.statement(&peer)) {
            self.send(peer, ToRegistrar::State(group, Box::new(statement)));
            self.send_voters(peer, group);
        }
    }

    fn send_voters(&mut self, peer: PeerId, group: GroupId) {
        if let Some(report) = self.groups.get(&group).and_then(|it| it.voters.clone()) {
            self.send(peer, ToRegistrar::Voters(group, Box::new(report)));
        }
    }

    fn connected(&mut self, now: Instant, peer: PeerId) {
        self.forget(peer);
        if !self.peers.connect(now, peer) {
            return;
        }
        let name = self.config.name.as_deref();
        let hello = ToRegistrar::Hello {
            incarnation: self.config.incarnation,
            name: name.map(|name| Digest::of("smalti node name", &[name.as_bytes()])),
            uptime: now.since(self.started),
            by_name: self.is_by_name(),
            groups: self.groups.keys().copied().collect(),
            sequence: self.sequence,
        };
        self.send(peer, hello);
        for group in self.groups.keys().copied().collect::<Vec<_>>() {
            self.send_statement(peer, group);
        }
    }

    /// Forgets the state of the link to `peer`.
    fn forget(&mut self, peer: PeerId) {
        self.sync.requested.remove(&peer);
        self.reading.remove(&peer);
        for creator in self.groups.values_mut() {
            creator.forget(&peer);
        }
    }

    fn reply(&mut self, now: Instant, peer: PeerId, reply: ToClient) {
        let status = match &reply {
            ToClient::RegistrarStatus(status) => Some(status),
            _ => None,
        };
        if !self.peers.record_received(now, peer, status) {
            return;
        }
        let is_syncing = self.sync.requested.contains_key(&peer) || self.reading.contains(&peer);
        match reply {
            ToClient::View(group, view) => {
                if let Some(creator) = self.groups.get_mut(&group) {
                    creator.receive(now, &self.config, peer, *view);
                }
            }
            ToClient::Table(groups) if is_syncing => self.registrar.import(now, groups),
            ToClient::TableEnd { was_serving } if is_syncing => {
                self.sync.received.insert(peer);
                self.sync.is_warm |= was_serving;
                self.peers.table_received(peer);
            }
            _ => {}
        }
    }

    /// Advances the first sync, and returns the registrar's stage.
    ///
    /// A registrar that has lost its state must read the tables of all other listed peers, not only
    /// of a majority. It may have been part of the quorum that registered a group, so a single
    /// other peer may now be the only one that knows that group.
    fn stage(&mut self, now: Instant) -> RegistrarStage {
        if self.registrar.stage() == RegistrarStage::Serving || !self.is_listed() {
            return self.registrar.stage();
        }
        let local = self.config.local;
        let list = self.peers.list().clone();
        self.sync.received.insert(local);
        for peer in list.peers().filter(|peer| *peer != local) {
            let Some(status) = self.peers.status(&peer) else {
                continue;
            };
            // Request the table again once the peer is serving. Members may have registered with it
            // during its cold wait.
            let is_serving = status.stage == RegistrarStage::Serving;
            if self.sync.requested.get(&peer) < Some(&is_serving) {
                self.sync.requested.insert(peer, is_serving);
                self.send(peer, ToRegistrar::Sync);
            }
        }
        let uptime = now.since(self.started);
        let is_by_name = self.is_by_name();
        let sync = &mut self.sync;
        // Safety: without the first sync, a peer that has lost its record of a group and a peer
        // that never had one could form a quorum, and the group would be created again.
        sync.is_complete |= list.is_unanimous(|it| sync.received.contains(it))
            || mutant!(self.config, FirstSyncSkipped)
            || (mutant!(self.config, FirstSyncOfMajority) && list.has_quorum(&sync.received, true));
        // If all listed peers have lost their state, only the members know of their groups. The
        // cold wait gives them time to reconnect and register again.
        let cold_wait = if is_by_name || self.registrar.is_listed_by_name {
            self.config.cold_wait_by_name
        } else {
            self.config.cold_wait
        };
        let is_warm = sync.is_warm || uptime >= cold_wait || mutant!(self.config, ColdWaitSkipped);
        match (sync.is_complete, is_warm) {
            (false, _) => RegistrarStage::Syncing,
            (true, false) => RegistrarStage::Cold,
            (true, true) => RegistrarStage::Serving,
        }
    }

    /// Requests the tables that the node needs before it changes its seats.
    fn read_tables(&mut self) {
        let missing = self.peers.missing_tables();
        let requested = std::mem::replace(&mut self.reading, missing.clone());
        for peer in missing.difference(&requested) {
            self.send(*peer, ToRegistrar::Sync);
        }
    }

    fn turn(&mut self, now: Instant) {
        // A node with a fixed list needs no links until it uses a group or is a bootstrap peer.
        // After its last group, it keeps them, because a registrar may have missed its leave
        // message.
        let has_used_groups = !self.groups.is_empty() || self.sequence > 0;
        let has_peers_to_serve = self.registrar.has_remote_clients()
            || (!self.config.list.is_empty() && self.is_listed());
        let is_active = has_peers_to_serve
            || has_used_groups
            || !self.knows_list
            || self.peers.is_following(now);
        if is_active {
            self.peers.update(now);
            self.read_tables();
            self.registrar.store_last_ids(self.peers.last_ids());
            self.knows_list |= self.peers.list().is_unanimous(|_| true);
            let stage = self.stage(now);
            let list = self.peers.list().clone();
            self.registrar.set_status(RegistrarStatus { list, stage });
            self.registrar.duty = if self.peers.is_bystander() && !self.is_listed() {
                Duty::None
            } else {
                Duty::RemembersVoters
            };
        } else {
            self.peers.stop();
        }
        self.pending.append(&mut self.peers.outputs);
        self.update_groups(now);
        self.registrar.flush(now);
        self.pending.append(&mut self.registrar.outputs);

        let is_starting =
            is_active && self.is_listed() && self.registrar.stage() != RegistrarStage::Serving;
        if is_starting
            || self.registrar.is_contended()
            || self.groups.values().any(Creator::is_busy)
        {
            self.tick_at.get_or_insert(now + TICK);
        }
    }

    fn update_groups(&mut self, now: Instant) {
        let mut changed = Vec::new();
        let mut ended = Vec::new();
        for (group, creator) in &mut self.groups {
            creator.update(now, &self.config, &self.peers, &mut self.rng);
            let outputs = creator.outputs.drain(..);
            self.pending
                .extend(outputs.map(|output| Output::Group(*group, output)));
            if creator.has_ended() {
                ended.push(*group);
            } else if creator.sequence.is_none() {
                self.sequence += 1;
                creator.sequence = Some(self.sequence);
                changed.push(*group);
            }
        }
        for group in changed {
            for peer in self.peers.connected().collect::<Vec<_>>() {
                self.send_statement(peer, group);
            }
        }
        for group in ended {
            self.groups.remove(&group);
            self.sequence += 1;
            for peer in self.peers.connected().collect::<Vec<_>>() {
                self.send(peer, ToRegistrar::Leave(group, self.sequence));
            }
        }
    }

    /// Delivers the outputs that are addressed to this node, and queues the others. The local
    /// registrar therefore records an attempt before any other registrar receives it.
    fn route(&mut self, now: Instant) {
        let local = self.config.local;
        while let Some(output) = self.pending.pop_front() {
            if let Output::Disconnect(peer) = output {
                self.forget(peer);
            }
            let input = match output {
                Output::Connect(peer) if peer == local => Input::Connected(peer),
                Output::Disconnect(peer) if peer == local => Input::SessionClosed(peer),
                Output::CloseSession(peer) if peer == local => Input::Disconnected(peer),
                Output::Request(peer, request) if peer == local => Input::Request(peer, request),
                Output::Reply(peer, reply) if peer == local => Input::Reply(peer, reply),
                output => {
                    self.outputs.push_back(output);
                    continue;
                }
            };
            self.handle(now, input);
        }
    }
}

impl Machine for Bootstrap {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        self.now = now;
        self.is_dirty |= !matches!(
            input,
            Input::Request(_, RegistrarRequest(ToRegistrar::Ping))
                | Input::Reply(_, RegistrarReply(ToClient::Pong))
        );
        match input {
            Input::Resolved(hosts, found) => self.peers.resolved(&hosts, found),
            Input::Identified(addresses, peer) => self.peers.identified(&addresses, peer),
            Input::Connected(peer) => self.connected(now, peer),
            Input::Disconnected(peer) => {
                self.peers.disconnected(now, peer);
                self.forget(peer);
            }
            Input::Reply(peer, RegistrarReply(reply)) => self.reply(now, peer, reply),
            Input::Request(peer, RegistrarRequest(request)) => {
                if matches!(request, ToRegistrar::Hello { .. }) && peer != self.config.local {
                    self.peers.retry_soon(now);
                }
                self.registrar.handle(now, peer, request);
                self.pending.append(&mut self.registrar.outputs);
            }
            Input::SessionClosed(peer) => self.registrar.close(peer),
            Input::Departed(peer, incarnation) => {
                self.peers.departed(peer);
                self.registrar.departed(now, peer, incarnation);
            }
            Input::Catalog(changes) => {
                for (peer, entry) in changes {
                    self.peers.directory.update(now, peer, entry);
                }
            }
            Input::Searched => self.peers.directory.has_searched = true,
            Input::Saved => self.registrar.saved(),
            Input::Join(group, settings) => {
                let mut creator = Creator::new(now, &self.config, group, *settings);
                if let Some(earlier) = self.groups.remove(&group) {
                    creator.succeed(now, earlier);
                }
                self.groups.insert(group, creator);
            }
            Input::Group(group, input) => {
                let reports_voters = matches!(input, GroupInput::Voters(_));
                if let Some(creator) = self.groups.get_mut(&group) {
                    creator.handle(now, input);
                }
                if reports_voters {
                    for peer in self.peers.connected().collect::<Vec<_>>() {
                        self.send_voters(peer, group);
                    }
                }
            }
            Input::Leave(group) => {
                if let Some(creator) = self.groups.get_mut(&group) {
                    creator.leave(now);
                }
            }
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.now = now;
        self.is_dirty = true;
        self.tick_at = self.tick_at.filter(|at| *at > now);
        self.registrar.tick(now);
        self.pending.append(&mut self.registrar.outputs);
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let retries = self.groups.values().filter_map(|it| it.retry_at(self.now));
        let others = [
            self.tick_at,
            self.peers.poll_timeout(),
            self.registrar.poll_timeout(),
        ];
        let next = retries.chain(others.into_iter().flatten()).min();
        next.map(|at| (at, "bootstrap peers"))
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.route(self.now);
        while std::mem::take(&mut self.is_dirty) {
            self.turn(self.now);
            self.route(self.now);
        }
        self.outputs.pop_front()
    }

    fn check_invariants(&self) {
        assert!(self.pending.is_empty(), "all outputs have been routed");
    }
}
