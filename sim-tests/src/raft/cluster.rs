//! The environment of a group's state machines: bonds, disks, discovery, clients and checks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::GroupId;
use smalti_base::time::WallTime;
use smalti_base::unique_id;
use smalti_consensus::config::{Config, LeadershipPreference, ReplicationLimits, Storage};
use smalti_consensus::driver::{
    Creation, Discarded, Event, Input, JobId, Outcome, Output, StopReason,
};
use smalti_consensus::entries::GenerationPhase;
use smalti_consensus::group::DepartedReply;
use smalti_consensus::ids::{Generation, Index, Member};
use smalti_consensus::messages::{Envelope, Message, Vote};
use smalti_consensus::storage::StorageError;
use smalti_consensus::testing::{
    Boot, Disk, Harness, LastStatus, LedgerOptions, MemberBehavior, Node, RegisterOptions,
    Registers,
};
use smalti_core::internal::InternalSettings;
use smalti_sim::faults::Fault;
use smalti_sim::internal::digest;
use smalti_sim::rng::Streams;
use smalti_sim::time::SimTime;
use smalti_sim::{NodeIndex, OperationId};

use super::causes::FailureCauses;
use super::clients::{CallOutcome, RaftClients, RaftWorkload, WriteCall, submit};
use super::disk::Device;
use super::driven::MemberDriver;
use super::jobs::JobSettings;
use super::moments::{Moment, Moments};
use super::network::{BondHandshake, BondRules, BondedNetwork, InFlightMessage};
use super::recoveries::{self, RecoveryPromises, Successors};
use super::rollbacks::RollbackState;
use super::watch::Watch;
use super::{excuses, peers, rare, settings};
use crate::Coverage;
use crate::sans_io::{Context, Environment, EventLoop};

/// The simulator context of the environment.
pub(super) type RaftContext = Context<Input, RaftEvent>;

/// The event loop that runs the members in their environment.
pub(super) type RaftSim = EventLoop<MemberDriver, RaftCluster>;

/// An event that the environment schedules.
#[derive(Debug)]
pub(super) enum RaftEvent {
    /// A message arrives.
    Arrived(InFlightMessage),
    /// A bond is established at one end.
    Bonded(BondHandshake),
    /// A disk sync completes. The fields are the node, the boot in which the sync began, and its
    /// id.
    Synced(NodeIndex, u32, u64),
    /// A job finishes. The fields are the node, the boot in which the job began, and its id.
    JobDue(NodeIndex, u32, JobId),
    /// The client of a node runs an operation.
    Client(NodeIndex),
    /// The node leaves the group.
    Leave(NodeIndex),
    /// The node receives SIGTERM. It stays down until it is crashed and restarted.
    ShutDown(NodeIndex),
    /// An operator forces a recovery on the node.
    ForceRecovery(NodeIndex),
    /// The environment updates bonds and discovery.
    Poll,
}

/// The interval at which the environment updates bonds and discovery.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns how long a node waits for other nodes before it creates the group.
pub(super) fn creation_delay(config: &Config) -> Duration {
    config.election_timeout * 3 / 2
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub(super) struct RaftSetup {
    pub(super) nodes: u32,
    pub(super) config: Config,
    /// Whether each member has different settings.
    pub(super) is_mixed: bool,
    pub(super) preferences: Vec<LeadershipPreference>,
    pub(super) bonds: BondRules,
    pub(super) workload: RaftWorkload,
    /// The operations that are enabled, or `None` if all are.
    pub(super) operations: Option<BTreeSet<OperationId>>,
    /// The minimum and the maximum duration of a disk sync.
    pub(super) disk: (Duration, Duration),
    pub(super) is_canonical: bool,
    pub(super) chunk_len: usize,
    pub(super) jobs: JobSettings,
    /// The time for which a node's driver batches inputs before it polls outputs. Zero disables
    /// batching.
    pub(super) batch_window: Duration,
    /// Whether partitioned nodes still learn that the group has been created.
    pub(super) creation_is_known: bool,
    /// The time at which the clients stop.
    pub(super) until: SimTime,
}

impl RaftSetup {
    /// Returns the longest time for which a member waits before it starts an election.
    pub(super) fn election_time(&self) -> Duration {
        self.election_time_with(self.config.election_timeout_jitter)
    }

    /// Returns the longest time for which a member waits if its backoff multiplies the timeouts by
    /// `factor`. The jitter is then at least one election timeout.
    pub(super) fn backoff_time(&self, factor: u32) -> Duration {
        let config = &self.config;
        let jitter = config.election_timeout_jitter.max(config.election_timeout);
        self.election_time_with(jitter) * factor
    }

    fn election_time_with(&self, jitter: Duration) -> Duration {
        let factors = self.preferences.iter().map(|preference| match preference {
            LeadershipPreference::Reluctant { factor } => *factor,
            LeadershipPreference::Normal | LeadershipPreference::Observer => 1,
            _ => unreachable!("the test must handle the new variant"),
        });
        (self.config.election_timeout + jitter) * factors.max().unwrap_or(1)
    }

    pub(super) fn replication_limits(&self) -> ReplicationLimits {
        *self.config.clone().replication_mut()
    }
}

/// The environment.
pub(super) struct RaftCluster {
    pub(super) setup: RaftSetup,
    pub(super) network: BondedNetwork,
    pub(super) devices: Vec<Device>,
    pub(super) watches: Vec<Watch>,
    pub(super) clients: RaftClients,
    pub(super) harness: Harness,
    pub(super) successors: Successors,
    pub(super) coverage: Coverage,
    pub(super) moments: Moments,
    pub(super) causes: FailureCauses,
    /// The time since which each node has been allowed to create the group.
    candidates: BTreeMap<NodeIndex, SimTime>,
    /// The nodes that have received SIGTERM since their last start.
    pub(super) stopping: BTreeSet<NodeIndex>,
    /// Whether the faults have ended.
    pub(super) is_healed: bool,
    /// The promises that members have made in recoveries.
    pub(super) promises: RecoveryPromises,
    pub(super) stores: RollbackState,
    /// Generates the incarnations with which departed members respond.
    pub(super) departed_rng: ChaCha8Rng,
    pub(super) job_rng: ChaCha8Rng,
    /// Calls that completed in a step during which the node crashed.
    unchecked: Vec<(Bytes, Outcome)>,
}

impl RaftCluster {
    pub(super) fn new(streams: &Streams, setup: RaftSetup) -> Self {
        let nodes = setup.nodes;
        let expected = LedgerOptions {
            is_canonical: setup.is_canonical,
        };
        let mut harness = Harness::new(expected, MemberBehavior::Compatible);
        for node in (0..nodes).map(NodeIndex) {
            harness.add(peers::peer(node));
        }
        let device =
            |node| Device::new(setup.disk, streams.stream(&format!("disk of node {node}")));
        Self {
            network: BondedNetwork::new(nodes, setup.bonds, streams.stream("bonds")),
            devices: (0..nodes).map(device).collect(),
            watches: vec![Watch::default(); nodes as usize],
            clients: RaftClients::new(
                streams,
                nodes,
                setup.workload,
                setup.operations.clone(),
                setup.until,
            ),
            harness,
            successors: Successors::default(),
            coverage: Coverage::default(),
            moments: Moments::default(),
            causes: FailureCauses::default(),
            candidates: BTreeMap::new(),
            stopping: BTreeSet::new(),
            is_healed: false,
            promises: RecoveryPromises::default(),
            stores: RollbackState::default(),
            departed_rng: streams.stream("formers"),
            job_rng: streams.stream("jobs"),
            unchecked: Vec::new(),
            setup,
        }
    }

    /// Schedules the first occurrence of each periodic event.
    pub(super) fn begin(&self, ctx: &mut RaftContext) {
        ctx.schedule(SimTime::ZERO, RaftEvent::Poll);
        self.clients.begin(ctx);
    }

    pub(super) fn config(&self) -> &Config {
        &self.setup.config
    }

    /// Returns the disk and the last status of a node.
    pub(super) fn node(&self, node: NodeIndex) -> &Node {
        self.harness.node(&peers::peer(node))
    }

    /// Returns whether any run of a node was asked to leave.
    pub(super) fn is_leaving(&self, node: NodeIndex) -> bool {
        self.harness.ledger.is_leaving(&peers::peer(node))
    }

    /// Returns whether the current run of a node was asked to leave, and has not refused.
    pub(super) fn is_departing(&self, node: NodeIndex) -> bool {
        self.watches[node.0 as usize].is_departing
    }

    /// Returns the running nodes whose state machines have not stopped.
    pub(super) fn live<T>(&self, ctx: &Context<Input, T>) -> Vec<NodeIndex> {
        let nodes = (0..self.setup.nodes).map(NodeIndex);
        let live = nodes.filter(|node| ctx.is_up(*node) && !self.node(*node).is_stopped());
        live.collect()
    }

    /// Runs the checks that require the complete run. The generations in `available` have had time
    /// to apply all their committed entries.
    pub(super) fn close(&mut self, available: &BTreeSet<Generation>) {
        for (command, outcome) in std::mem::take(&mut self.unchecked) {
            // Skip a command that was never observed in a generation that has ended. The crashed
            // member may have been the only one that applied it.
            if let Outcome::Applied(version, _) = &outcome {
                let agreed = self.harness.ledger.find(&version.generation);
                let is_seen = agreed.is_some_and(|it| it.effects().contains_key(&command));
                if !is_seen && !available.contains(&version.generation) {
                    self.coverage.reach(excuses::COPIES_LOST);
                    continue;
                }
            }
            self.harness
                .ledger
                .record_outcome(&LastStatus::default(), &command, &outcome);
        }
        let mut generations = self.harness.ledger.generations();
        let all_available = generations.all(|agreed| available.contains(&agreed.generation));
        let is_done = |call: &&WriteCall| matches!(call.end, CallOutcome::OutputLost(_));
        for call in self.clients.calls.iter().filter(is_done) {
            let command = call.command.encode();
            let mut generations = self.harness.ledger.generations();
            if !generations.any(|agreed| agreed.effects().contains_key(&command)) {
                assert!(
                    !all_available,
                    "{call:?} was acknowledged, but no member has applied it"
                );
                self.coverage.reach(excuses::COPIES_LOST);
            }
        }
        self.harness.ledger.close();
        for agreed in self.harness.ledger.generations() {
            for (rare, times) in [
                (rare::RESENT, agreed.resent()),
                (rare::INEFFECTIVE_SEAL, agreed.merging.ineffective_seals()),
                (rare::DUPLICATE, agreed.duplicates()),
                (rare::REPLACED, agreed.replaced()),
            ] {
                self.coverage.reach_times(rare, times);
            }
        }
        self.coverage
            .reach_times(rare::OVERTAKEN, self.network.overtakes());
        if self.harness.ledger.generations().count() > 1 {
            self.coverage.reach(rare::CREATED_AGAIN);
        }
    }

    fn poll(&mut self, ctx: &mut RaftContext) {
        self.update_bonds(ctx);
        self.observe_causes(ctx);
        for node in (0..self.setup.nodes).map(NodeIndex) {
            if ctx.is_up(node) {
                self.answer_claim(node, ctx);
                self.resolve_conflict(node, ctx);
                self.recover_permanent_loss(node, ctx);
            }
        }
    }

    fn update_bonds(&mut self, ctx: &mut RaftContext) {
        let host = |node| self.harness.node(&peers::peer(node));
        let is_running = |node| !host(node).is_stopped();
        // A member also requests a bond with a departed member that it is looking for.
        let seeks = |node: NodeIndex, other| {
            let missing_peers = &self.watches[node.0 as usize].missing_peers;
            host(other).departed.is_some() && missing_peers.contains(&peers::peer(other))
        };
        let want = |first, second| {
            (is_running(first) && (is_running(second) || seeks(first, second)))
                || (is_running(second) && seeks(second, first))
        };
        self.network.update(want, ctx);
    }

    /// Simulates an operator who recovers a durable group after the faults, as soon as a member
    /// reports that the loss of the quorum is permanent. The liveness checks can then apply the
    /// same time limits as to an in-memory group, which recovers automatically in that case.
    ///
    /// A stale copy also waits for the operator, if the generation that replaced it has ended.
    fn recover_permanent_loss(&mut self, node: NodeIndex, ctx: &mut RaftContext) {
        let seen = &self.node(node).seen;
        let stale_in = self.watches[node.0 as usize].stale_in;
        let was_stale = stale_in.is_some() && stale_in == seen.generation;
        if self.is_healed
            && (self.config().storage == Storage::Durable
                || (was_stale && seen.created_again.is_none()))
            && self.watches[node.0 as usize].reports_permanent_loss
            && !self.node(node).is_stopped()
        {
            self.request_recovery(node, ctx);
        }
    }

    fn request_recovery(&mut self, node: NodeIndex, ctx: &mut RaftContext) {
        self.causes.record_fault(ctx.now());
        self.causes.is_recovery_requested = true;
        submit(node, Input::Recover, &mut self.harness, ctx);
    }

    /// Simulates an operator who resolves a conflict. The operator chooses each of the two
    /// generations in turn until one decision takes effect, and discards stale copies.
    fn resolve_conflict(&mut self, node: NodeIndex, ctx: &mut RaftContext) {
        let seen = &self.node(node).seen;
        if let Some(current) = seen.created_again {
            return submit(node, Input::Resolve(current), &mut self.harness, ctx);
        }
        let (GenerationPhase::Conflicted(winner), Some(ours), true) =
            (seen.phase, seen.generation, seen.leads())
        else {
            return;
        };
        let timeouts =
            ctx.now().since(SimTime::ZERO).as_nanos() / self.config().election_timeout.as_nanos();
        let (keep, state) = match timeouts % 6 {
            0 => (winner.generation, rare::WINNER_CHOSEN),
            3 => (ours, rare::LOSER_CHOSEN),
            _ => return,
        };
        self.coverage.reach(state);
        ctx.deliver(node, Input::Resolve(keep));
    }

    /// Simulates the bootstrap peers' response to a request to create the group. Unlike a real
    /// quorum, the simulation lets both sides of a partition create the group.
    fn answer_claim(&mut self, node: NodeIndex, ctx: &mut RaftContext) {
        if let Some(generation) = self.node(node).unconfirmed() {
            ctx.deliver(node, Input::Confirm(generation));
        }
        let mut may_create = self.harness.is_first_candidate(&peers::peer(node));
        let mut delay = creation_delay(self.config());
        for other in self.live(ctx).into_iter().filter(|other| *other != node) {
            if self.node(other).seen.last.index > Index::ZERO {
                may_create &=
                    ctx.faults().is_partitioned(other, node) && !self.setup.creation_is_known;
            } else if !self.network.is_bonded(node, other) {
                delay = creation_delay(self.config()) * 3;
            }
        }
        if !may_create {
            self.candidates.remove(&node);
        } else if ctx.now() >= *self.candidates.entry(node).or_insert(ctx.now()) + delay {
            let micros = ctx.now().since(SimTime::ZERO).as_micros() as u64;
            let creation = Creation {
                time: WallTime::from_micros(micros),
                ..Creation::default()
            };
            self.candidates.remove(&node);
            ctx.deliver(node, Input::Create(creation));
        }
    }

    /// Delivers a message to a member. If the member has left the group, the message goes to the
    /// responder that answers on its behalf.
    fn arrived(&mut self, packet: InFlightMessage, ctx: &mut RaftContext) {
        let Some(packet) = self.network.receive(packet, ctx) else {
            return;
        };
        let InFlightMessage {
            from, to, envelope, ..
        } = packet;
        self.watch_arrival(to, &envelope.message);
        let departed = self.node(to).departed.as_ref();
        match departed.map(|departed| departed.handle(&envelope)) {
            None => ctx.deliver(to, Input::Message(peers::peer(from), envelope)),
            Some(DepartedReply::Send(reply)) => {
                self.coverage.reach(rare::DEPARTED_RESPONDED);
                self.network.send(to, from, *reply, ctx);
            }
            // The bond ends when the sender no longer seeks the departed member.
            Some(DepartedReply::Unbond | DepartedReply::Ignore) => {}
        }
    }

    /// Applies `event` to the disk of a node, starts the next sync, and reports the result.
    fn on_disk(
        &mut self,
        node: NodeIndex,
        ctx: &mut RaftContext,
        event: impl FnOnce(&mut Device, &mut Disk) -> Option<Input>,
    ) {
        let device = &mut self.devices[node.0 as usize];
        let disk = &mut self.harness.node_mut(&peers::peer(node)).disk;
        let result = event(device, disk);
        if let Some((delay, id)) = device.start_sync(disk) {
            let boot_number = ctx.boot(node);
            ctx.schedule(ctx.now() + delay, RaftEvent::Synced(node, boot_number, id));
        }
        let Some(input) = result else {
            return;
        };
        match &input {
            Input::PersistFailed(StorageError::Full { .. }) => self.coverage.reach(rare::DISK_FULL),
            Input::PersistFailed(_) => self.coverage.reach(rare::SYNC_FAILED),
            _ => {}
        }
        ctx.deliver(node, input);
    }

    /// Changes the speed of a disk. If the disk becomes faster, so do its operations in progress,
    /// which would otherwise extend the fault into the liveness check.
    fn set_slowdown(&mut self, node: NodeIndex, slowdown: u32, ctx: &mut RaftContext) {
        let device = &mut self.devices[node.0 as usize];
        let before = std::mem::replace(&mut device.slowdown, slowdown);
        if slowdown >= before || !ctx.is_up(node) {
            return;
        }
        // The earlier of the two completions of an operation takes effect.
        let boot = ctx.boot(node);
        let sync = device
            .sync_in_progress()
            .map(|id| RaftEvent::Synced(node, boot, id));
        let jobs = self.harness.node(&peers::peer(node)).jobs();
        let jobs = jobs.map(|(id, _)| RaftEvent::JobDue(node, boot, id));
        for completion in sync.into_iter().chain(jobs) {
            ctx.schedule(ctx.now() + device.latency(&mut self.job_rng), completion);
        }
    }

    /// Inspects a message before it is sent.
    fn inspect_message(&mut self, node: NodeIndex, to: NodeIndex, envelope: &Envelope) {
        self.stores.record_run(node, envelope.run);
        self.moments.observe_message(node, to, &envelope.message);
        let voter = Member {
            peer: peers::peer(node),
            incarnation: envelope.from,
        };
        let ledger = &self.harness.ledger;
        self.promises
            .inspect_message(voter, envelope, ledger, &mut self.coverage);
        match &envelope.message {
            Message::Vote(Vote {
                term,
                pre: false,
                is_granted: false,
                ..
            }) => {
                if let Some(incarnation) = envelope.to
                    && let Some(group) = envelope
                        .generation
                        .and_then(|of| self.harness.ledger.find(&of))
                {
                    let peer = peers::peer(to);
                    let candidate = Member { peer, incarnation };
                    if group.has_voted_before(*term, voter, candidate, self.node(node).starts()) {
                        self.coverage.reach(rare::VOTE_REMEMBERED);
                    }
                }
            }
            Message::Vote(Vote {
                pre: true,
                is_granted: false,
                ..
            }) => self.coverage.reach(rare::PRE_VOTE_REFUSED),
            Message::TimeoutNow { term, .. } => {
                self.watches[to.0 as usize].transfer_term = Some(*term);
            }
            Message::Fetched { .. } if !self.node(node).seen.leads() => {
                self.coverage.reach(rare::SERVED_BY_FOLLOWER);
            }
            Message::FetchChunk { .. } => {
                self.watches[node.0 as usize].fetches_from = Some(to);
            }
            _ => {}
        }
    }

    fn handle_event(&mut self, node: NodeIndex, event: &Event) {
        match event {
            Event::Restored(_) => {
                self.watches[node.0 as usize].fetches_from = None;
                self.coverage.reach(rare::RESTORED);
                self.moments.record(Moment::Restore, node);
            }
            Event::Voting(true) => {
                self.coverage.reach(rare::PROMOTED);
                let me = self.node(node).seen.me;
                if me.is_some_and(|me| self.harness.ledger.was_rolled_back(&me)) {
                    self.coverage.reach(rare::ROLLED_BACK_COUNTED);
                }
            }
            Event::Voting(false) => {
                self.coverage.reach(rare::DEMOTED);
                if self.stopping.contains(&node) {
                    self.coverage.reach(rare::VOTE_TRANSFERRED);
                }
            }
            Event::LeaveRefused(_) => self.watches[node.0 as usize].is_departing = false,
            Event::LeftGeneration(_) => self.coverage.reach(rare::LEFT_GENERATION),
            Event::Discarded(event) => self.discarded(event),
            Event::QuorumLost(_) => self.coverage.reach(rare::QUORUM_LOST),
            Event::Recovered(recovered) => recoveries::recovered(self, node, recovered),
            _ => {}
        }
    }

    fn discarded(&mut self, event: &Discarded) {
        let Discarded {
            commands,
            total_commands,
            ..
        } = event;
        self.coverage.reach(rare::DISCARDED);
        if *commands > 0 {
            self.coverage.reach(rare::DISCARDED_WITH_DATA);
        }
        if commands < total_commands {
            self.coverage.reach(rare::DISCARDED_EARLY);
        }
        let of = event.version.generation;
        let is_fork = self.harness.ledger.descends(&of, &event.into)
            || self.harness.ledger.descends(&event.into, &of);
        if is_fork {
            self.coverage.reach(rare::FORK_MET);
        }
    }

    fn crashed(&mut self, node: NodeIndex) {
        let number = node.0 as usize;
        let peer = peers::peer(node);
        let disk = &self.harness.node(&peer).disk;
        let surviving_writes = self.devices[number].crash(disk);
        if disk.unsynced() > 0 {
            self.coverage.reach(rare::CRASHED_UNSYNCED);
        }
        if disk.unsynced() > surviving_writes {
            self.coverage.reach(rare::WRITES_LOST);
        }
        if self.node(node).jobs().next().is_some() {
            self.coverage.reach(rare::JOB_INTERRUPTED);
        }
        self.unchecked
            .extend(self.harness.crash(&peer, surviving_writes));
        self.watches[number].reset();
        self.promises.forget(&peer);
        let mut watches = self.watches.iter();
        if watches.any(|watch| watch.fetches_from == Some(node)) {
            self.coverage.reach(rare::SOURCE_LOST);
        }
        self.candidates.remove(&node);
        self.stopping.remove(&node);
        self.network.forget(node);
        self.clients.crashed(node);
    }
}

impl Environment<MemberDriver> for RaftCluster {
    type Event = RaftEvent;

    fn start(&mut self, node: NodeIndex, boot_number: u32, ctx: &mut RaftContext) -> MemberDriver {
        let number = node.0 as usize;
        self.clients.started(node, boot_number);
        self.causes.record_start(node, boot_number);
        let registers = Registers::new(RegisterOptions {
            is_honest: true,
            is_canonical: self.setup.is_canonical,
            chunk_len: self.setup.chunk_len,
            has_effects: self.setup.jobs.has_effects,
        });
        let rng = ctx.streams_of(node).stream("raft");
        let now = ctx.monotonic(node);
        let mut config = self.setup.config.clone();
        if self.setup.is_mixed {
            config = settings::generate(&config, &mut ctx.streams_of(node).stream("settings"));
        }
        let mut boot = Boot::new(GROUP, peers::peer(node), config, registers, rng);
        boot.identity.preference = self.setup.preferences[number];
        boot.options.discards_on_conflict = self.setup.is_mixed
            && settings::discards_on_conflict(&mut ctx.streams_of(node).stream("conflicts"));
        self.setup.jobs.apply_to(&mut boot);
        let machine = self.harness.start(now, boot);
        let machine = machine.expect("a node can start from its own disk");
        MemberDriver::new(machine, self.setup.batch_window)
    }

    fn output(&mut self, node: NodeIndex, output: Output, ctx: &mut RaftContext) {
        let number = node.0 as usize;
        self.harness.output(&peers::peer(node), &output);
        match output {
            Output::Send(peer, envelope) => {
                let to = peers::node(&peer);
                self.inspect_message(node, to, &envelope);
                self.network.send(node, to, envelope, ctx);
            }
            Output::Persist(..) => self.on_disk(node, ctx, Device::written),
            Output::Job(id, job) => self.start_job(node, id, job, ctx),
            Output::Event(event) => self.handle_event(node, &event),
            Output::Ended(..) => {
                for (call, outcome) in output.completions() {
                    self.check_write_failure(call, &outcome, ctx);
                    let now = ctx.now();
                    let coverage = &mut self.coverage;
                    let clients = &mut self.clients;
                    clients.completed(node, call, &outcome, now, coverage);
                    if let Outcome::Applied(version, _) = &outcome {
                        let ledger = &self.harness.ledger;
                        let successors = &self.successors;
                        ledger.check_late_acknowledgement(version, || {
                            successors.have_inherited(version, ledger)
                        });
                    }
                }
            }
            Output::ReadFailed(id, error) => {
                let called = self.clients.read_failed(node, id, &mut self.coverage);
                self.check_read_failure(node, called, error, ctx);
            }
            Output::Stopped(StopReason::Left) => {
                self.devices[number].cancel_sync();
                // As in production, a peer needs a new bond to reach the departed member. With the
                // old one, it would keep reporting the member's last incarnation as connected.
                self.network.forget(node);
                self.coverage.reach(rare::LEFT_GROUP);
            }
            _ => {}
        }
    }

    fn event(&mut self, event: RaftEvent, ctx: &mut RaftContext) {
        match event {
            RaftEvent::Arrived(packet) => self.arrived(packet, ctx),
            RaftEvent::Bonded(bonding) => {
                self.network.bonded(bonding, ctx);
            }
            RaftEvent::Synced(node, boot_number, sync) => {
                if ctx.boot(node) == boot_number {
                    self.on_disk(node, ctx, |device, disk| device.finish_sync(sync, disk));
                }
            }
            RaftEvent::JobDue(node, boot_number, job) => {
                if ctx.boot(node) == boot_number {
                    self.finish_job(node, job, ctx);
                }
            }
            RaftEvent::Client(node) => {
                // A node whose state machine has stopped makes no requests, but its client
                // continues after a restart.
                let leads = self.node(node).seen.leads();
                let preference = self.setup.preferences[node.0 as usize];
                let next = self
                    .clients
                    .act(node, leads, preference, &mut self.harness, ctx);
                if let Some(next) = next {
                    ctx.schedule(next, RaftEvent::Client(node));
                }
            }
            RaftEvent::Leave(node) => {
                if ctx.is_up(node) {
                    self.watches[node.0 as usize].is_departing = true;
                    self.causes.record_stop(node);
                    submit(node, Input::Leave, &mut self.harness, ctx);
                }
            }
            RaftEvent::ShutDown(node) => {
                if ctx.is_up(node) {
                    let deadline = ctx.monotonic(node) + self.config().election_timeout * 4;
                    self.stopping.insert(node);
                    self.causes.record_stop(node);
                    submit(node, Input::ShutDownBy(deadline), &mut self.harness, ctx);
                }
            }
            RaftEvent::ForceRecovery(node) => {
                if ctx.is_up(node) {
                    self.request_recovery(node, ctx);
                }
            }
            RaftEvent::Poll => {
                self.poll(ctx);
                ctx.schedule(ctx.now() + POLL_INTERVAL, RaftEvent::Poll);
            }
        }
    }

    fn fault(&mut self, fault: &Fault, ctx: &mut RaftContext) {
        self.observe_fault(fault, ctx.now());
        let disk = |node: &NodeIndex| node.0 as usize;
        match fault {
            Fault::Crash(node) => self.crashed(*node),
            Fault::FailSync(node) => self.devices[disk(node)].fails_next_sync = true,
            Fault::SlowDisk(node, times) => self.set_slowdown(*node, *times, ctx),
            Fault::FillDisk(node) => self.devices[disk(node)].is_full = true,
            Fault::FreeDisk(node) => self.devices[disk(node)].is_full = false,
            Fault::Links(_) => self.network.restart_handshakes(),
            Fault::RepairOneWay(..)
            | Fault::Repair(..)
            | Fault::EndPartitionOneWay(..)
            | Fault::EndPartition(..)
            | Fault::RepairAll
            | Fault::Restart(_) => self.update_bonds(ctx),
            _ => {}
        }
    }

    fn stepped(&mut self, node: NodeIndex, machine: &MemberDriver, ctx: &mut RaftContext) {
        if !machine.is_batching() {
            self.check_step(node, machine, ctx.now());
        }
    }

    fn digest(input: &Input) -> u64 {
        let fields = match input {
            Input::Bonded(peer, _)
            | Input::Unbonded(peer)
            | Input::Reachable(peer)
            | Input::Unreachable(peer)
            | Input::Receiving(peer)
            | Input::Remove(peer) => digest(peer),
            Input::Message(peer, envelope) => digest(&(peer, envelope)),
            Input::Persisted(write) => digest(write),
            Input::JobFinished(job, result) => digest(&(job, std::mem::discriminant(result))),
            Input::Damaged(damage) => digest(&format!("{damage:?}")),
            Input::DeclareEventsLost(offsets) => digest(offsets),
            Input::Create(creation) => digest(creation),
            Input::Confirm(generation) | Input::Resolve(generation) => digest(generation),
            Input::Deleted(deletions) => digest(deletions),
            Input::Standby(is_standby) => digest(is_standby),
            Input::Execute(call, command) => digest(&(call, command)),
            Input::ExecuteMany(first, commands) => digest(&(first, commands)),
            Input::ExecuteInTerm(term, first, commands) => digest(&(term, first, commands)),
            Input::Cancel(call) => digest(call),
            Input::Read(read, _) => digest(read),
            Input::TransferLeadership(target) => digest(target),
            Input::SetPreference(preference) => digest(preference),
            Input::LeaveBy(deadline) | Input::ShutDownBy(deadline) | Input::DeleteBy(deadline) => {
                digest(deadline)
            }
            Input::Limits(limits) => digest(&limits.disk.level),
            Input::PersistFailed(_)
            | Input::EventsUnpinned
            | Input::RewriteRecord
            | Input::Restart
            | Input::Abandon
            | Input::Leave
            | Input::Depart
            | Input::Paused(_)
            | Input::Recover => 0,
        };
        digest(&(std::mem::discriminant(input), fields))
    }

    fn describe(input: &Input) -> String {
        peers::with_node_names(&format!("{input:?}"))
    }
}

/// The group that all nodes join.
const GROUP: GroupId = unique_id!("raft scenarios");
