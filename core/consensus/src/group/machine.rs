//! [`GroupMachine`], which owns the components of a member and routes each input to them.

mod applying;
mod catching_up;
mod clients;
mod clock;
mod commands;
mod conflicts;
mod deletion;
mod events;
mod jobs;
mod leadership;
mod lifecycle;
mod limits;
mod messages;
mod passive;
mod recover;
mod repair;
mod replicas;
mod snapshots;
mod stages;
mod switching;
mod turn;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::{Incarnation, PeerId};
use smalti_base::time::Instant;
use smalti_base::{Machine, mutant};

use self::applying::ApplyBacklog;
use self::clock::LogClock;
use self::commands::TermBound;
use self::deletion::DeletionState;
use self::jobs::JobPurpose;
use self::leadership::TransferRequest;
use self::passive::SnapshotRefresh;
use self::repair::Repairs;
use self::stages::{DownloadedSnapshot, Transition};
use self::switching::GenerationSwitch;
use super::departed::DepartedMember;
use super::divergence::ReplicaDigests;
use super::held_events::HeldEvents;
use super::readiness::ReadinessCheck;
use super::reads::{PendingReads, ReadOrigin};
use super::shared_options::Capabilities;
use super::state::Group;
use super::versions::Versions;
use crate::clients::GatewayMachine;
use crate::events::{EventRange, EventTracker};
use crate::generations::search::GenerationSearch;
use crate::raft::{Liveness, ReadIndexOrigin};
use crate::replica::{Replica, SessionClient};
use crate::snapshots::{CatchUp, EventFetch, SnapshotCache, SnapshotEncoder, SnapshotWriter};
use crate::{
    Config, Entry, Event, ForceReason, Generation, HardState, Identity, Index, Input, InstallError,
    JobId, Member, MemberOptions, Merge, Message, Output, Payload, ReadError, ReadId, Recovered,
    Redundancy, ReplicatedState, RestoreError, Run, SessionOwner, Status, StopReason, Storage,
    StorageError, Summary, Version, WriteId,
};

/// The maximum number of uncommitted entries on a leader. Further commands are dropped, and their
/// senders retry them.
const UNCOMMITTED_MAX: u64 = 65_536;
/// The maximum total size of the uncommitted entries, in bytes. The last entry may exceed the
/// limit.
const UNCOMMITTED_BYTES_MAX: u64 = 64 << 20;
/// The number of invariant checks between two full scans of the log.
const FULL_CHECK_EVERY: u32 = 1_024;

/// The sans-IO state machine of one group member.
///
/// A driver runs it like any other [`Machine`], but may also pass several inputs before it drains
/// the outputs. Those inputs are then batched into one disk write and one append for each member.
/// The processing of such a batch is called a *turn*.
pub struct GroupMachine {
    group: Group,
    replica: Replica,
    client: SessionClient,
    gateway: GatewayMachine,
    term_bound: TermBound,
    /// The time until which commands wait for the minimum number of voters, while there are fewer.
    voter_wait: Option<Instant>,
    transfer: Option<TransferRequest>,
    reads: PendingReads,
    catch_up: Option<CatchUp>,
    /// The download of another generation's snapshot, if this member is switching generations.
    switch: Option<GenerationSwitch>,
    refresh: SnapshotRefresh,
    clock: LogClock,
    snapshot_cache: SnapshotCache,
    saving: SnapshotWriter,
    encoder: SnapshotEncoder,
    /// The latest request of each peer for a snapshot to switch to, while a job holds the state.
    state_requests: BTreeMap<PeerId, (Member, Option<Summary>)>,
    transition: Option<Transition>,
    /// The installed snapshot from which the state has not been restored yet.
    unrestored: Option<DownloadedSnapshot>,
    backlog: ApplyBacklog,
    events: EventTracker,
    event_fetch: Option<EventFetch>,
    repairs: Repairs,
    /// See [`ReplicatedState::adds_data`].
    adds_data: fn(&[u8]) -> bool,
    /// The latest request of each peer for events, until it is answered or a job reads them.
    event_requests: BTreeMap<PeerId, (Generation, EventRange)>,
    /// The running jobs.
    jobs: BTreeMap<JobId, JobPurpose>,
    last_job: JobId,
    versions: Versions,
    digests: ReplicaDigests,
    readiness: Option<ReadinessCheck>,
    held_events: Option<HeldEvents>,
    /// The application's state before any command. It is retained from a restart until the member
    /// is first ready.
    initial_state: Option<Vec<Bytes>>,
    deletion: DeletionState,
    /// The inputs of the last log compaction: the lowest index to retain, and the change counter of
    /// the snapshot cache.
    compacted: (Index, u64),
    /// The index at which the log starts once that compaction is complete.
    retain_from: Index,
    now: Instant,
    /// Whether an input or a timeout was handled since the outputs were last drained.
    is_turn_open: bool,
    checks: Cell<u32>,
}

impl GroupMachine {
    /// Creates a member that starts at `now` from the `recovered` contents of its store.
    ///
    /// `state` is the application's state before any command. `rng` must differ from the generator
    /// of every earlier incarnation, and `config` must be [valid](Config::validate).
    ///
    /// # Errors
    ///
    /// Returns an error if the recovered data belongs to another state machine, was written by a
    /// later version of the library, or has a log that does not continue from its snapshot. Also
    /// fails if the disk fails. A corrupt snapshot suspends the member instead.
    pub fn new(
        now: Instant,
        identity: Identity,
        config: Config,
        options: MemberOptions,
        mut recovered: Option<Recovered>,
        state: Box<dyn ReplicatedState>,
        rng: ChaCha8Rng,
    ) -> Result<Self, InstallError> {
        let supported_release = options.supported_release;
        if let Some(recovered) = &recovered {
            recovered.check().map_err(RestoreError)?;
        }
        let entries = recovered.iter().flat_map(|recovered| &recovered.entries);
        let own = Capabilities {
            machine: state.signature(),
            supported_release,
        };
        if let Some(difference) = entries
            .filter_map(|entry| own.difference_from(entry))
            .next()
        {
            return Err(RestoreError(difference.to_string()).into());
        }
        let (storage, forward_timeout) = (config.storage, config.forward_timeout);
        let snapshot_cache = SnapshotCache::new(&config);
        let adds_data = state.adds_data();
        // The incarnation depends on whether the snapshot is intact, so the owner is set later.
        let member = Member {
            peer: identity.peer,
            incarnation: HardState::LOST.incarnation,
        };
        let run = Run::default();
        let mut replica = Replica::new(config.clone(), SessionOwner::new(member, run), state)
            .with_supported_release(supported_release);
        let generation = recovered.as_ref().and_then(|it| it.hard_state.generation);
        let initial_state = generation.map(|_| replica.chunks());
        if let Some(recovered) = &mut recovered
            && let Some(snapshot) = &recovered.snapshot
        {
            match replica.install(snapshot) {
                Err(InstallError::Storage(error @ StorageError::Corrupt { .. })) => {
                    recovered.snapshot = None;
                    recovered.entries.clear();
                    recovered.damage = Some(error.to_string());
                }
                installed => installed?,
            }
        }
        let mut group = Group::new(now, identity, config, own, recovered.as_ref(), rng);
        group.is_starting = options.checks_readiness;
        group.demotions = options.checks_readiness.then_some(0);
        if options.checks_readiness && storage == Storage::Durable {
            group.search = GenerationSearch::AwaitingLeader;
        }
        group.is_passive = options.is_passive;
        group.initial_retention = options.retention;
        group.time.counts_downtime = options.counts_downtime;
        group.time.has_restarted = group.raft.generation().is_some();
        group.raft.set_standby(options.is_passive);
        group.raft.set_zone(options.zone);
        group.is_reader = options.is_reader;
        group.update_topology(now);
        if let Some(damage) = recovered.as_mut().and_then(|it| it.damage.take()) {
            group.event(Event::Suspended(damage));
        }
        let owner = SessionOwner {
            member: group.raft.me(),
            run: group.raft.run(),
            is_client: false,
        };
        replica.set_owner(owner);
        let snapshot = recovered.and_then(|recovered| recovered.snapshot);
        let saved = replica.applied().index;
        let checks_readiness = options.checks_readiness || group.raft.is_suspended();
        let events = match group.raft.generation() {
            // A passive member emits no events, so it has no replay to compare with its store.
            Some(_) if !options.is_passive => {
                EventTracker::restarted(replica.effects().with_state(|state| state.lineage.end()))
            }
            _ => EventTracker::default(),
        };
        let mut versions = Versions::new(identity.peer);
        // A passive member stores any command, and is checked once it has its state machine.
        versions.own = match options.is_passive {
            true => Some(u32::MAX),
            false => options.application_version,
        };
        let mut machine = Self {
            client: SessionClient::new(owner, forward_timeout),
            gateway: GatewayMachine::default(),
            term_bound: TermBound::default(),
            voter_wait: None,
            transfer: None,
            reads: PendingReads::new(group.raft.run().id),
            catch_up: None,
            switch: None,
            refresh: SnapshotRefresh::default(),
            clock: LogClock::default(),
            saving: SnapshotWriter::new(storage, saved),
            encoder: SnapshotEncoder::new(&group.config),
            state_requests: BTreeMap::new(),
            transition: None,
            unrestored: None,
            backlog: ApplyBacklog::default(),
            events,
            event_fetch: None,
            repairs: Repairs::default(),
            adds_data,
            event_requests: BTreeMap::new(),
            jobs: BTreeMap::new(),
            last_job: JobId::default(),
            versions,
            digests: ReplicaDigests::default(),
            readiness: checks_readiness.then(ReadinessCheck::default),
            held_events: options.holds_events.then(HeldEvents::default),
            initial_state,
            deletion: DeletionState::default(),
            group,
            replica,
            snapshot_cache,
            compacted: (Index::ZERO, 0),
            retain_from: Index::ZERO,
            now,
            is_turn_open: true,
            checks: Cell::new(0),
        };
        if let Some(snapshot) = &snapshot {
            machine.offer_stored(now, snapshot);
            machine.record_restored(snapshot);
        }
        machine.report_missing_events();
        machine.report_deletions();
        Ok(machine)
    }

    /// Returns the status of this member.
    #[must_use]
    pub fn status(&self) -> Status<'_> {
        let (group, raft) = (&self.group, &self.group.raft);
        let has_log = self.has_current_log();
        // With this deliberate bug enabled, do not wait for the member's vote, because the wait
        // would hide the bug.
        let has_started = !group.is_starting || mutant!(group.config, OnlineBeforeCaughtUp);
        let is_current = has_log && has_started && !self.events.is_replaying();
        let has_left = group.departure.is_complete;
        let switch = self.switch.as_ref().map(|switch| &switch.catch_up);
        let mut catch_ups = self.catch_up.iter().chain(switch);
        Status {
            me: raft.me(),
            run: raft.run(),
            generation: raft.generation(),
            role: group.role(),
            term: raft.term(),
            leader: raft.leader().filter(|_| !group.is_stopped()),
            preference: raft.preference(),
            last: raft.last(),
            commit: raft.commit(),
            applied: self.replica.applied().index,
            commands: self.replica.commands(),
            is_catching_up: self.catch_up.is_some() || self.is_installing(),
            download_percent: catch_ups.find_map(CatchUp::download_percent),
            events_to_copy: self.events.count_to_copy(),
            missing_events: if is_current {
                self.events.missing()
            } else {
                &[]
            },
            is_suspended: raft.is_suspended(),
            is_repairing: self.is_repairing(),
            is_restoring: !group.is_passive
                && (self.replica.effects()).with_state(|it| it.restoring.is_some()),
            is_left_behind: self.is_left_behind(),
            log_bytes: self.replica.log_bytes(),
            is_current,
            is_ready: is_current && self.events.is_complete(),
            awaits_vote: (group.is_starting || group.is_rejoining) && has_log,
            is_passive: group.is_passive,
            needs_state_machine: self.needs_state_machine(),
            release: self.replica.rules().release,
            phase: self.replica.conflict_state().phase(),
            conflict: group.merging.conflict,
            quorum_loss: group.recovering.quorum_loss(),
            missing_peers: &group.recovering.missing_peers,
            ends_permanently: has_left
                || self.deletion.is_complete
                || group.config.storage == Storage::InMemory,
            // A member that has left must delete its store. The other members may rely on its
            // departure as proof that it will never vote again.
            must_delete_store: has_left && !mutant!(group.config, StoreRetainedAfterLeave),
            is_deleted: self.deletion.is_complete,
            first_retained: raft.log().first_retained(),
            configuration: raft.log().configuration(),
        }
    }

    /// Returns the generation and the applied index of the [status](Self::status).
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        Some(Version {
            generation: self.group.raft.generation()?,
            index: self.replica.applied().index,
        })
    }

    /// Returns the copies of the log that this member can reach.
    #[must_use]
    pub fn redundancy(&self) -> Redundancy {
        self.group.redundancy()
    }

    /// Returns whether this member is a *leaf*: a reader that currently needs no bonds with other
    /// leaves. The driver calls [`expect_bonds`](Self::expect_bonds) when this ends.
    #[must_use]
    pub const fn is_leaf(&self) -> bool {
        self.group.is_leaf()
    }

    /// Reports the members with which a former leaf is bonding. A recovery waits for these bonds.
    pub fn expect_bonds(&mut self, peers: BTreeSet<PeerId>) {
        self.group.expect_bonds(self.now, peers);
    }

    /// Returns the application's state at the [applied index](Status::applied), unless a
    /// [job](crate::Computation::state) holds it.
    #[must_use]
    pub fn state(&self) -> Option<&dyn ReplicatedState> {
        (!self.replica.is_lent()).then(|| self.replica.state())
    }

    /// Returns the configuration of this member.
    pub const fn config(&self) -> &Config {
        &self.group.config
    }

    /// Returns a state machine that answers for this node after it has left the group permanently.
    /// Returns `None` if it has not left, or if no member could be waiting for it.
    ///
    /// The caller must not drive this state machine afterwards, and its stored state must never be
    /// used again. `incarnation` must never have been used.
    #[must_use]
    pub fn departed_member(&self, incarnation: Incarnation) -> Option<DepartedMember> {
        self.group
            .departed_member(incarnation, self.deletion.is_complete)
    }

    /// Returns the log entry at `index`, or `None` if the log does not contain it.
    #[must_use]
    pub fn entry(&self, index: Index) -> Option<&Entry> {
        self.group.raft.log().entry(index)
    }

    /// Completes a read whose read index has been applied.
    fn complete_read(&mut self, requester: ReadOrigin, applied: Index) {
        let Some(generation) = self.group.raft.generation() else {
            return;
        };
        match requester {
            ReadOrigin::Caller(id) => {
                let version = Version {
                    generation,
                    index: applied,
                };
                self.group
                    .ctx
                    .outputs
                    .push_back(Output::ReadReady(id, version));
            }
            ReadOrigin::Readiness => {
                if let Some(readiness) = &mut self.readiness {
                    readiness.confirm();
                }
            }
            ReadOrigin::OtherGeneration(member, round) => {
                if let Some(summary) = self.replica.summary().map(Box::new) {
                    let reply = Message::Merge(Merge::Summary { round, summary });
                    self.group.send_to(member, reply);
                }
            }
        }
    }

    fn is_full(&self) -> bool {
        let leading = self.group.raft.leader_state();
        let bytes = leading.map_or(0, |leading| leading.backlog.bytes());
        let settled = self
            .group
            .raft
            .commit()
            .min(self.group.ctx.disk.durable_last());
        let entries = self.group.raft.last().index.0 - settled.0;
        entries >= UNCOMMITTED_MAX
            || bytes as u64 >= self.pending_bytes_max().min(UNCOMMITTED_BYTES_MAX)
            || self.is_backlogged()
    }

    /// Submits this node's commands to the leader, which may be this member.
    fn submit_calls(&mut self, now: Instant) {
        self.fence_calls();
        self.wait_for_voters(now);
        let reachable = self.group.raft.reachable_leader(&self.group.ctx);
        let must_wait = match reachable {
            Some(leader) if leader == self.group.raft.me() => {
                !self.group.accepts_commands() || self.is_full()
            }
            // Wait until the generation is confirmed. The leader would reject the request now, and
            // the retry would come only after the forward timeout.
            Some(_) => !self.replica.conflict_state().is_confirmed(),
            None => false,
        };
        if must_wait {
            self.client.postpone(now);
            return;
        }
        self.client.detect_loss(self.replica.applied().index);
        let outgoing = self.client.outgoing(now, reachable, self.group.raft.term());
        let Some(leader) = reachable else {
            return;
        };
        let owner = if outgoing.open {
            self.session_owner()
        } else {
            self.client.owner()
        };
        if leader == self.group.raft.me() {
            if outgoing.open {
                self.group.append_own(Payload::Open(owner));
            }
            for batch in outgoing.batches {
                self.append_commands(batch);
            }
            if let Some(id) = outgoing.probe {
                self.client.probed(leader, id, self.group.raft.last().index);
            }
        } else {
            if outgoing.open {
                let run = owner.run;
                self.group
                    .send_to(leader, Message::OpenSession { run, client: None });
            }
            self.forward(leader, &outgoing.batches);
            if let Some(id) = outgoing.probe {
                self.group.send_to(leader, Message::ForwardProbe { id });
            }
        }
    }

    /// Returns the owner for which to open a session.
    ///
    /// The leader refuses a session to a run whose boot number is lower than the one in the session
    /// table. This can affect the current run if the local store was rolled back. In that case, the
    /// returned owner has the table's boot number plus one.
    ///
    /// Only sessions use the adjusted number. Other members must see the real, lower number, from
    /// which they detect that this member has forgotten its votes and acknowledgements.
    fn session_owner(&mut self) -> SessionOwner {
        let owner = self.client.owner();
        let Some(boot) = self.replica.sessions().boot_after(owner) else {
            return owner;
        };
        let run = Run { boot, ..owner.run };
        let owner = SessionOwner { run, ..owner };
        self.client.set_owner(owner);
        self.replica.set_owner(owner);
        owner
    }

    fn request_read_indexes(&mut self, now: Instant) {
        let (leader, term) = (
            self.group.raft.reachable_leader(&self.group.ctx),
            self.group.raft.term(),
        );
        let retry = self.group.config.query_timeout / 4;
        for id in self.reads.outgoing(now, leader, term, retry) {
            match leader {
                Some(leader) if leader == self.group.raft.me() => {
                    self.group
                        .raft
                        .read_index(&mut self.group.ctx, ReadIndexOrigin::Local(id));
                }
                Some(leader) => self.group.send_to(leader, Message::ReadIndex { id }),
                None => {}
            }
        }
    }

    fn complete_reads(&mut self, now: Instant) {
        for (id, index) in self.group.raft.take_read_indexes() {
            self.reads.set_read_index(id, index);
        }
        // The only read of a passive member is its readiness check, for which the log suffices.
        let applied = match self.group.is_passive {
            true => self.group.raft.commit(),
            false => self.replica.applied().index,
        };
        // If this generation is sealed, another one may have committed commands that this state
        // lacks.
        let is_open =
            self.group.generation_status.is_open() || mutant!(self.group.config, ReadWhileSealed);
        if is_open && !self.replica.is_lent() {
            while let Some(reader) = self.reads.poll_ready(applied) {
                self.complete_read(reader, applied);
            }
        }
        self.reads.expire(now, &mut self.group.ctx.outputs);
    }

    /// Discards the replica's state if the member has left its generation.
    fn handle_left_generation(&mut self) {
        let owner = SessionOwner {
            member: self.group.raft.me(),
            run: self.group.raft.run(),
            is_client: false,
        };
        // Compare only the member, because its session may use an adjusted boot number.
        if self.client.owner().member == owner.member {
            return;
        }
        self.client.reset_as(owner);
        self.replica.leave_generation(owner);
        self.reads.generation_left();
        self.reset_transfers();
        self.record_events();
    }

    /// Discards the downloads and the cached and saved snapshots of the previous generation.
    fn reset_transfers(&mut self) {
        self.catch_up = None;
        self.switch = None;
        self.refresh = SnapshotRefresh::default();
        self.deletion.checked = Index::ZERO;
        self.snapshot_cache = SnapshotCache::new(&self.group.config);
        self.compacted = (Index::ZERO, 0);
        self.encoder.reset(&self.group.config);
        self.transition = None;
        self.update_event_target();
        self.clock = LogClock::default();
        self.group.time.reset();
        self.backlog = ApplyBacklog::default();
        self.saving = SnapshotWriter::new(self.group.config.storage, Index::ZERO);
    }

    /// Fails all pending calls and reads, because the member has stopped.
    fn fail_pending(&mut self) {
        self.client.stop();
        self.complete_calls();
        let outputs = &mut self.group.ctx.outputs;
        self.reads.fail_all(ReadError::Stopped, outputs);
        self.catch_up = None;
    }

    fn read(&mut self, now: Instant, id: ReadId) {
        let timeout = self.group.config.query_timeout;
        if self
            .reads
            .start(now, ReadOrigin::Caller(id), timeout)
            .is_err()
        {
            let error = ReadError::Busy;
            self.group
                .ctx
                .outputs
                .push_back(Output::ReadFailed(id, error));
        } else {
            self.group.expect_leader_response(now);
        }
    }

    fn persisted(&mut self, now: Instant, write: WriteId) {
        let ctx = &mut self.group.ctx;
        ctx.disk.persisted(write, &mut ctx.outputs);
        self.saving.persisted(&ctx.disk);
        if !self.is_replacing_state() {
            self.group.raft.count_votes(&mut self.group.ctx, now);
            self.group.reset_recovery_if_led(now);
        }
    }

    fn bonded(&mut self, now: Instant, peer: PeerId) {
        self.group.connected(now, peer);
        self.versions.connection_changed(peer);
        self.announce_versions(peer);
        self.exchange_event_digests(peer);
        self.sources_changed(now);
    }

    fn on_peer_unresponsive(&mut self, now: Instant, peer: PeerId) {
        let (raft, ctx) = (&mut self.group.raft, &mut self.group.ctx);
        raft.on_unreachable(ctx, now, peer);
        self.group.reset_recovery_if_led(now);
    }

    /// Wakes a quiescent leader if `input` requires work.
    fn wake_on_input(&mut self, now: Instant, input: &Input) {
        let (raft, ctx) = (&mut self.group.raft, &mut self.group.ctx);
        let wakes = match input {
            Input::Persisted(_)
            | Input::JobFinished(..)
            | Input::Limits(_)
            | Input::EventsUnpinned
            | Input::Receiving(_) => false,
            Input::Message(_, envelope) => !envelope.message.is_append_ack(),
            _ => true,
        };
        raft.record_input(ctx, now, wakes);
    }

    /// Stops the member after a failed write.
    ///
    /// The contents of the disk are now unknown, and a successful retry would not prove that the
    /// first write is durable. The member must not vote or acknowledge entries until the node
    /// restarts.
    fn persist_failed(&mut self, error: StorageError) {
        let ctx = &mut self.group.ctx;
        if mutant!(self.group.config, FailedSyncRetried) {
            let issued = ctx.disk.issued();
            ctx.disk.persisted(issued, &mut ctx.outputs);
        } else {
            self.group.stop(StopReason::Storage(error));
        }
    }
}

/// Returns whether `input` would make the member act in its current generation. The senders of
/// these inputs repeat them, or notice that the generation has changed.
const fn concerns_generation(input: &Input) -> bool {
    matches!(
        input,
        Input::Message(..)
            | Input::Remove(_)
            | Input::Recover
            | Input::Resolve(_)
            | Input::DeclareEventsLost(_)
    )
}

impl Machine for GroupMachine {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        self.now = now;
        self.is_turn_open = true;
        if self.group.is_stopped() {
            match input {
                Input::Execute(call, command) => self.execute(call, &command),
                Input::ExecuteMany(first, commands) => self.execute_many(first, commands),
                Input::ExecuteInTerm(_, first, commands) => self.execute_many(first, commands),
                Input::Read(id) => {
                    let error = ReadError::Stopped;
                    self.group
                        .ctx
                        .outputs
                        .push_back(Output::ReadFailed(id, error));
                }
                _ => {}
            }
            return;
        }
        if let Input::Message(peer, envelope) = &input
            && self.handle_replica_message(*peer, envelope)
        {
            return;
        }
        if !self.participates() && concerns_generation(&input) {
            return;
        }
        self.wake_on_input(now, &input);
        match input {
            Input::Bonded(peer) => self.bonded(now, peer),
            Input::Unbonded(peer) => {
                let known = self.group.ctx.peers.get(&peer);
                let was_responsive =
                    known.is_some_and(|known| known.liveness == Liveness::Reachable);
                self.group.disconnected(now, peer);
                self.versions.connection_changed(peer);
                self.snapshot_cache.forget(&peer);
                self.sources_changed(now);
                if was_responsive {
                    self.on_peer_unresponsive(now, peer);
                }
            }
            Input::Paused(pause) => self.group.ctx.names.record_pause(pause),
            Input::Reachable(peer) => {
                let (raft, ctx) = (&mut self.group.raft, &mut self.group.ctx);
                raft.on_reachable(ctx, now, peer);
            }
            Input::Receiving(peer) => self.on_receiving(now, peer),
            Input::Unreachable(peer) => self.on_peer_unresponsive(now, peer),
            Input::Message(peer, envelope) => self.message(now, peer, envelope),
            Input::Persisted(write) => self.persisted(now, write),
            Input::PersistFailed(error) => self.persist_failed(error),
            Input::JobFinished(id, result) => self.job_finished(now, id, result),
            Input::Damaged(damage) => self.damaged(damage),
            Input::EventsUnpinned => self.events.trim_again(),
            Input::Limits(limits) => self.set_limits(now, limits),
            Input::DeclareEventsLost(offsets) => self.declare_events_lost(offsets),
            Input::Create(creation) => self.group.create(now, creation),
            Input::Confirm(generation) => self.group.confirm(generation),
            Input::Deleted(deletions) => self.record_deletions(&deletions),
            Input::DeleteBy(deadline) => self.request_deletion(now, deadline),
            Input::ForceDelete => self.erase(),
            Input::Execute(call, command) => self.execute(call, &command),
            Input::ExecuteMany(first, commands) => self.execute_many(first, commands),
            Input::ExecuteInTerm(term, first, all) => self.execute_in_term(term, first, all),
            Input::Cancel(call) => self.client.cancel(call),
            Input::Read(id) => self.read(now, id),
            Input::TransferLeadership(target) => self.request_transfer(now, target),
            Input::SetPreference(preference) => self.set_preference(now, preference),
            Input::Remove(peer) => {
                let (raft, ctx) = (&mut self.group.raft, &self.group.ctx);
                raft.remove_failed(ctx, now, peer);
            }
            Input::Leave => self.group.leave(now, Instant::FAR_FUTURE),
            Input::LeaveBy(deadline) => self.group.leave(now, deadline),
            Input::ShutDownBy(deadline) => self.group.shut_down(now, deadline),
            Input::Restart => self.stop_for_restart(),
            Input::Standby(is_standby) => self.set_standby(now, is_standby),
            Input::Abandon => self.abandon(),
            Input::Depart => self.group.depart(),
            Input::Recover => {
                self.group.confirm_recovery();
                self.group.force_recovery(now, ForceReason::Operator, true);
            }
            Input::Resolve(keep) => self.group.resolve(now, keep),
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.now = now;
        self.is_turn_open = true;
        if self.group.is_stopped() || self.is_replacing_state() {
            return;
        }
        self.group.raft.record_input(&self.group.ctx, now, false);
        self.group.handle_raft_timeouts(now);
        self.group.handle_recovery_timeout(now);
        self.group.raft.advance_transfer(&mut self.group.ctx, now);
        for catch_up in self.catch_ups() {
            catch_up.handle_timeout(now);
        }
        if let Some(fetch) = &mut self.event_fetch {
            fetch.handle_timeout(now);
        }
        self.snapshot_cache.handle_timeout(now);
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        fn earliest<const N: usize>(
            deadlines: [(Option<Instant>, &'static str); N],
        ) -> Option<(Instant, &'static str)> {
            let pending = deadlines.into_iter();
            pending.filter_map(|(at, label)| Some((at?, label))).min()
        }
        if self.group.is_stopped() {
            return None;
        }
        let local = earliest([
            (self.reads.poll_timeout(), "reads"),
            (
                self.transfer.map(|transfer| transfer.until),
                "transfer result",
            ),
            (self.group.departure.due_at(), "departure"),
        ]);
        if self.is_replacing_state() {
            return local;
        }
        let own = earliest([
            (self.client.poll_timeout(), "calls"),
            (self.voters_due_at(), "minimum of voters"),
            (self.deletion.due_at(), "deletion"),
            (self.refresh_due_at(), "snapshot refresh"),
            (self.tick_due_at(), "timer of the state machine"),
            (self.snapshot_cache.poll_timeout(), "snapshot cache"),
            (self.encoder.poll_timeout(), "staggered snapshot"),
            (
                self.event_fetch.as_ref().and_then(EventFetch::poll_timeout),
                "missing events",
            ),
            (
                self.catch_up.as_ref().and_then(CatchUp::poll_timeout),
                "catch-up",
            ),
            match &self.switch {
                Some(switch) => (switch.poll_timeout(), "generation switch"),
                None => (
                    self.group.switch_due_at().filter(|_| !self.is_switching()),
                    "merging",
                ),
            },
        ]);
        self.group.timeouts().chain(local).chain(own).min()
    }

    fn poll_output(&mut self) -> Option<Output> {
        loop {
            if let Some(output) = self.next_output() {
                return Some(output);
            }
            if self.is_turn_open {
                self.turn();
                self.is_turn_open = self.check_deletion() || self.check_readiness();
            } else if !self.start_state_job() && !self.is_turn_open {
                return None;
            }
        }
    }

    fn check_invariants(&self) {
        let checks = self.checks.get().wrapping_add(1);
        self.checks.set(checks);
        self.group.check(checks.is_multiple_of(FULL_CHECK_EVERY));
        // After the member leaves a generation, the replica is reset only in the next turn.
        let is_left = self.group.raft.generation().is_none();
        assert!(
            self.replica.applied().index <= self.group.raft.commit() || is_left,
            "the applied index exceeds the commit index"
        );
    }
}
