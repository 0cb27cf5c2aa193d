//! The environment of a group's state machines: bonds, disks, discovery, clients and checks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::GroupId;
use smalti_base::time::WallTime;
use smalti_base::unique_id;
use smalti_consensus::group::Reply;
use smalti_consensus::testing::{
    Boot, Disk, Expected, Harness, Members, Node, Registers, Rules, Seen,
};
use smalti_consensus::{
    Config, Creation, Discarded, Envelope, Event, Generation, Index, Input, LeadershipPreference,
    Member, Message, Outcome, Output, Phase, Relay, StopReason, StorageError, Vote,
};
use smalti_sim::faults::Fault;
use smalti_sim::rng::Streams;
use smalti_sim::sans_io::{Context, Environment, EventLoop};
use smalti_sim::time::SimTime;
use smalti_sim::{NodeIndex, OperationId};

use super::clients::{Call, Clients, End, Workload, submit};
use super::disk::Device;
use super::driven::Driven;
use super::network::{BondRules, Bonding, Network, Parcel};
use super::recoveries::{self, Successors, Words};
use super::rollbacks::Stores;
use super::watch::Watch;
use super::{digests, peers, rare, settings};
use crate::Coverage;

/// The simulator context of the environment.
pub(super) type Ctx = Context<Input, Scheduled>;

/// The event loop that runs the members in their environment.
pub(super) type Group = EventLoop<Driven, Cluster>;

/// An event that the environment schedules.
#[derive(Debug)]
pub(super) enum Scheduled {
    /// A message arrives.
    Arrived(Parcel),
    /// A bond is established at one end.
    Bonded(Bonding),
    /// A disk sync completes. The fields are the node, the boot in which the sync began, and its
    /// id.
    Synced(NodeIndex, u32, u64),
    /// The client of a node runs an operation.
    Client(NodeIndex),
    /// The node leaves the group.
    Leave(NodeIndex),
    /// The node receives SIGTERM. It stays down until it is crashed and restarted.
    ShutDown(NodeIndex),
    /// An operator forces a recovery on the node.
    Order(NodeIndex),
    /// The node's store is copied.
    CopyStore(NodeIndex),
    /// The node's store is rolled back to the copy.
    RolledBack(NodeIndex),
    /// The environment updates bonds and discovery.
    Look,
}

/// The interval at which the environment updates bonds and discovery.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Returns how long a node waits for other nodes before it creates the group.
pub(super) fn creation_delay(config: &Config) -> Duration {
    config.election_timeout * 3 / 2
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub(super) struct Setup {
    pub(super) nodes: u32,
    pub(super) config: Config,
    /// Whether each member has different settings.
    pub(super) is_mixed: bool,
    pub(super) preferences: Vec<LeadershipPreference>,
    pub(super) bonds: BondRules,
    pub(super) workload: Workload,
    /// The operations that are enabled, or `None` if all are.
    pub(super) operations: Option<BTreeSet<OperationId>>,
    /// The minimum and the maximum duration of a disk sync.
    pub(super) disk: (Duration, Duration),
    pub(super) is_canonical: bool,
    pub(super) chunk_len: usize,
    /// The time for which a node's driver batches inputs before it polls outputs. Zero disables
    /// batching.
    pub(super) collects: Duration,
    /// Whether partitioned nodes still learn that the group has been created.
    pub(super) told_of_creation: bool,
    /// The time at which the clients stop.
    pub(super) until: SimTime,
}

/// The environment.
pub(super) struct Cluster {
    pub(super) setup: Setup,
    network: Network,
    pub(super) devices: Vec<Device>,
    pub(super) watches: Vec<Watch>,
    pub(super) clients: Clients,
    pub(super) harness: Harness,
    pub(super) successors: Successors,
    pub(super) coverage: Coverage,
    /// The time since which each node has been allowed to create the group.
    candidates: BTreeMap<NodeIndex, SimTime>,
    /// The nodes that have received SIGTERM since their last start.
    pub(super) stopping: BTreeSet<NodeIndex>,
    /// The promises that members have made in recoveries.
    pub(super) words: Words,
    pub(super) stores: Stores,
    /// Generates the incarnations with which departed members respond.
    pub(super) formers_rng: ChaCha8Rng,
    /// Calls that completed in a step during which the node crashed.
    unchecked: Vec<(Bytes, Outcome)>,
}

impl Cluster {
    pub(super) fn new(streams: &Streams, setup: Setup) -> Self {
        let nodes = setup.nodes;
        let expected = Expected {
            is_canonical: setup.is_canonical,
        };
        let mut harness = Harness::new(expected, Members::Compatible);
        for node in (0..nodes).map(NodeIndex) {
            harness.add(peers::peer(node));
        }
        let device =
            |node| Device::new(setup.disk, streams.stream(&format!("disk of node {node}")));
        Self {
            network: Network::new(nodes, setup.bonds, streams.stream("bonds")),
            devices: (0..nodes).map(device).collect(),
            watches: vec![Watch::default(); nodes as usize],
            clients: Clients::new(
                streams,
                nodes,
                setup.workload,
                setup.operations.clone(),
                setup.until,
            ),
            harness,
            successors: Successors::default(),
            coverage: Coverage::default(),
            candidates: BTreeMap::new(),
            stopping: BTreeSet::new(),
            words: Words::default(),
            stores: Stores::default(),
            formers_rng: streams.stream("formers"),
            unchecked: Vec::new(),
            setup,
        }
    }

    /// Schedules the first occurrence of each periodic event.
    pub(super) fn begin(&self, clients_at: SimTime, ctx: &mut Ctx) {
        ctx.schedule(SimTime::ZERO, Scheduled::Look);
        self.clients.begin(clients_at, ctx);
    }

    pub(super) fn config(&self) -> &Config {
        &self.setup.config
    }

    /// Returns the disk and the last status of a node.
    pub(super) fn node(&self, node: NodeIndex) -> &Node {
        self.harness.node(&peers::peer(node))
    }

    /// Returns whether a node was asked to leave.
    pub(super) fn is_leaving(&self, node: NodeIndex) -> bool {
        self.harness.ledger.is_leaving(&peers::peer(node))
    }

    /// Returns the running nodes whose state machines have not stopped.
    pub(super) fn live<T>(&self, ctx: &Context<Input, T>) -> Vec<NodeIndex> {
        let nodes = (0..self.setup.nodes).map(NodeIndex);
        let live = nodes.filter(|node| ctx.is_up(*node) && !self.node(*node).is_stopped());
        live.collect()
    }

    /// Runs the checks that require the complete run. The generations in `went_on` have had time to
    /// apply all their committed entries.
    pub(super) fn close(&mut self, went_on: &BTreeSet<Generation>) {
        for (command, outcome) in std::mem::take(&mut self.unchecked) {
            // If the generation has ended, the crashed member may have been the only one that
            // applied the command.
            if let Outcome::Applied(version, _) = &outcome {
                let agreed = self.harness.ledger.find(&version.generation);
                let is_seen = agreed.is_some_and(|it| it.effects().contains_key(&command));
                if !is_seen && !went_on.contains(&version.generation) {
                    continue;
                }
            }
            self.harness
                .ledger
                .ended(&Seen::default(), &command, &outcome);
        }
        let mut generations = self.harness.ledger.generations();
        let all_went_on = generations.all(|agreed| went_on.contains(&agreed.generation));
        let is_done = |call: &&Call| all_went_on && matches!(call.end, End::OutputLost(_));
        for call in self.clients.calls.iter().filter(is_done) {
            let command = call.command.encode();
            let mut generations = self.harness.ledger.generations();
            assert!(
                generations.any(|agreed| agreed.effects().contains_key(&command)),
                "{call:?} was acknowledged, but no member has applied it"
            );
        }
        self.harness.ledger.close();
        for agreed in self.harness.ledger.generations() {
            for (rare, times) in [
                (rare::RESENT, agreed.resent()),
                (rare::SEALED_IN_VAIN, agreed.merging.void_seals()),
                (rare::DUPLICATE, agreed.duplicates()),
                (rare::REPLACED, agreed.replaced()),
            ] {
                self.coverage.reach_times(rare, times);
            }
        }
        if self.harness.ledger.generations().count() > 1 {
            self.coverage.reach(rare::CREATED_AGAIN);
        }
    }

    fn look(&mut self, ctx: &mut Ctx) {
        self.look_at_bonds(ctx);
        for node in (0..self.setup.nodes).map(NodeIndex) {
            if ctx.is_up(node) {
                self.answer_claim(node, ctx);
                self.resolve_conflict(node, ctx);
            }
        }
    }

    fn look_at_bonds(&mut self, ctx: &mut Ctx) {
        let host = |node| self.harness.node(&peers::peer(node));
        let goes_on = |node| !host(node).is_stopped();
        // A member also requests a bond with a departed member that it is looking for.
        let seeks = |node: NodeIndex, other| {
            let sought = &self.watches[node.0 as usize].sought;
            host(other).former.is_some() && sought.contains(&peers::peer(other))
        };
        let want = |first, second| {
            (goes_on(first) && (goes_on(second) || seeks(first, second)))
                || (goes_on(second) && seeks(second, first))
        };
        self.network.look(want, ctx);
    }

    /// Stands in for an operator, who alternates between the two generations of a conflict until
    /// one decision takes effect.
    fn resolve_conflict(&mut self, node: NodeIndex, ctx: &mut Ctx) {
        let seen = &self.node(node).seen;
        let (Phase::Conflicted(winner), Some(ours), true) =
            (seen.phase, seen.generation, seen.leads())
        else {
            return;
        };
        let timeouts =
            ctx.now().since(SimTime::ZERO).as_nanos() / self.config().election_timeout.as_nanos();
        let (keep, state) = match timeouts % 6 {
            0 => (winner.generation, rare::WINNER_KEPT),
            3 => (ours, rare::LOSER_KEPT),
            _ => return,
        };
        self.coverage.reach(state);
        ctx.deliver(node, Input::Resolve(keep));
    }

    /// Stands in for the bootstrap quorum, but lets both sides of a partition create the group.
    fn answer_claim(&mut self, node: NodeIndex, ctx: &mut Ctx) {
        if let Some(generation) = self.node(node).unconfirmed() {
            ctx.deliver(node, Input::Confirm(generation));
        }
        let mut may_create = self.harness.is_first_candidate(&peers::peer(node));
        let mut delay = creation_delay(self.config());
        for other in self.live(ctx).into_iter().filter(|other| *other != node) {
            if self.node(other).seen.last.index > Index::ZERO {
                may_create &=
                    ctx.faults().is_partitioned(other, node) && !self.setup.told_of_creation;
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

    /// Delivers a message to a member, or to the responder of a departed member.
    fn arrived(&mut self, parcel: Parcel, ctx: &mut Ctx) {
        if !self.network.hears(&parcel) {
            return;
        }
        let Parcel {
            from, to, envelope, ..
        } = parcel;
        let former = self.node(to).former.as_ref();
        match former.map(|former| former.hear(&envelope)) {
            None => ctx.deliver(to, Input::Message(peers::peer(from), envelope)),
            Some(Reply::Say(said)) => {
                self.coverage.reach(rare::FORMER_ANSWERED);
                self.network.send(to, from, *said, ctx);
            }
            // The bond ends when the sender no longer seeks the departed member.
            Some(Reply::Part | Reply::Nothing) => {}
        }
    }

    /// Applies `event` to the disk of a node, starts the next sync, and reports the result.
    fn on_disk(
        &mut self,
        node: NodeIndex,
        ctx: &mut Ctx,
        event: impl FnOnce(&mut Device, &mut Disk) -> Option<Input>,
    ) {
        let device = &mut self.devices[node.0 as usize];
        let disk = &mut self.harness.node_mut(&peers::peer(node)).disk;
        let result = event(device, disk);
        if let Some((delay, id)) = device.start_sync(disk) {
            let life = ctx.boot(node);
            ctx.schedule(ctx.now() + delay, Scheduled::Synced(node, life, id));
        }
        let Some(told) = result else {
            return;
        };
        match &told {
            Input::PersistFailed(StorageError::Full { .. }) => self.coverage.reach(rare::DISK_FULL),
            Input::PersistFailed(_) => self.coverage.reach(rare::SYNC_FAILED),
            _ => {}
        }
        ctx.deliver(node, told);
    }

    /// Inspects a message before it is sent.
    fn sends(&mut self, node: NodeIndex, to: NodeIndex, envelope: &Envelope) {
        let to = match envelope.relay {
            // A relayed message was already inspected when its origin sent it.
            Some(Relay::From(_)) => return self.coverage.reach(rare::PASSED_ON),
            Some(Relay::To(addressee)) => peers::node(&addressee),
            Some(Relay::ToLeader) | None => to,
        };
        self.stores.says(node, envelope.run);
        let voter = Member {
            peer: peers::peer(node),
            incarnation: envelope.from,
        };
        if let Some(incarnation) = envelope.to {
            let peer = peers::peer(to);
            let evidence = &mut self.watches[node.0 as usize].evidence;
            evidence.sends(
                envelope.from,
                Member { peer, incarnation },
                &envelope.message,
            );
        }
        self.words.says(voter, envelope, &self.harness.ledger);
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
            Message::TimeoutNow { term } => {
                self.watches[to.0 as usize].handed_over = Some(*term);
            }
            Message::Fetched { entries, .. }
                if !entries.is_empty() && !self.node(node).seen.leads() =>
            {
                self.coverage.reach(rare::SERVED_BY_FOLLOWER);
            }
            Message::FetchChunk { .. } => {
                self.watches[node.0 as usize].fetches_from = Some(to);
            }
            _ => {}
        }
    }

    fn event_of(&mut self, node: NodeIndex, event: &Event) {
        match event {
            Event::Restored(_) => {
                self.watches[node.0 as usize].fetches_from = None;
                self.coverage.reach(rare::RESTORED);
            }
            Event::Voting(true) => {
                self.coverage.reach(rare::PROMOTED);
                let me = self.node(node).seen.me;
                if me.is_some_and(|me| self.harness.ledger.has_forgotten(&me)) {
                    self.coverage.reach(rare::ROLLED_BACK_COUNTED);
                }
            }
            Event::Voting(false) => {
                self.coverage.reach(rare::DEMOTED);
                if self.stopping.contains(&node) {
                    self.coverage.reach(rare::VOTE_TRANSFERRED);
                }
            }
            Event::LeftGeneration(_) => self.coverage.reach(rare::LEFT_GENERATION),
            Event::Discarded(given_up) => self.discarded(given_up),
            Event::Stalled(_) => self.coverage.reach(rare::STALLED),
            Event::Recovered(recovered) => recoveries::recovered(self, node, recovered),
            _ => {}
        }
    }

    fn discarded(&mut self, given_up: &Discarded) {
        let Discarded {
            commands,
            total_commands,
            ..
        } = given_up;
        self.coverage.reach(rare::DISCARDED);
        if *commands > 0 {
            self.coverage.reach(rare::DISCARDED_WITH_DATA);
        }
        if commands < total_commands {
            self.coverage.reach(rare::DISCARDED_EARLY);
        }
        let of = given_up.version.generation;
        let is_fork = self.harness.ledger.descends(&of, &given_up.into)
            || self.harness.ledger.descends(&given_up.into, &of);
        if is_fork {
            self.coverage.reach(rare::FORK_MET);
        }
    }

    fn crashed(&mut self, node: NodeIndex) {
        let (number, peer) = (node.0 as usize, peers::peer(node));
        let disk = &self.harness.node(&peer).disk;
        let kept = self.devices[number].crash(disk);
        if disk.unsynced() > 0 {
            self.coverage.reach(rare::CRASHED_UNSYNCED);
        }
        if disk.unsynced() > kept {
            self.coverage.reach(rare::WRITES_LOST);
        }
        self.unchecked.extend(self.harness.crash(&peer, kept));
        self.watches[number].reset();
        self.words.forgets(&peer);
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

impl Environment<Driven> for Cluster {
    type Event = Scheduled;

    fn start(&mut self, node: NodeIndex, life: u32, ctx: &mut Ctx) -> Driven {
        let number = node.0 as usize;
        self.clients.started(node, life);
        let registers = Registers::new(Rules {
            is_honest: true,
            is_canonical: self.setup.is_canonical,
            chunk_len: self.setup.chunk_len,
        });
        let rng = ctx.streams_of(node).stream("raft");
        let now = ctx.monotonic(node);
        let mut config = self.setup.config.clone();
        if self.setup.is_mixed {
            config = settings::draw(&config, &mut ctx.streams_of(node).stream("settings"));
        }
        let mut boot = Boot::new(GROUP, peers::peer(node), config, registers, rng);
        boot.identity.preference = self.setup.preferences[number];
        let machine = self.harness.start(now, boot);
        let machine = machine.expect("a node can start from its own disk");
        Driven::new(machine, self.setup.collects)
    }

    fn output(&mut self, node: NodeIndex, output: Output, ctx: &mut Ctx) {
        let number = node.0 as usize;
        self.harness.output(&peers::peer(node), &output);
        match output {
            Output::Send(peer, envelope) => {
                let to = peers::node(&peer);
                self.sends(node, to, &envelope);
                self.network.send(node, to, envelope, ctx);
            }
            Output::Persist(..) => self.on_disk(node, ctx, Device::written),
            Output::Event(event) => self.event_of(node, &event),
            Output::Ended(..) => {
                for (call, outcome) in output.completions() {
                    let stopped = self.node(node).is_stopped();
                    let (now, coverage) = (ctx.now(), &mut self.coverage);
                    let clients = &mut self.clients;
                    clients.completed(node, call, &outcome, stopped, now, coverage);
                    if let Outcome::Applied(version, _) = &outcome {
                        let (ledger, successors) = (&self.harness.ledger, &self.successors);
                        ledger.acknowledges(version, || successors.have(version, ledger));
                    }
                }
            }
            Output::ReadReady(read, _) => {
                if let Some(me) = self.node(node).seen.me {
                    self.watches[number].evidence.reads(me, read);
                }
            }
            Output::ReadFailed(_, error) => {
                self.clients.read_failed(node, error, &mut self.coverage);
            }
            Output::Stopped(StopReason::Left) => {
                self.devices[number].cancel_sync();
                self.coverage.reach(rare::LEFT_GROUP);
            }
            _ => {}
        }
    }

    fn event(&mut self, event: Scheduled, ctx: &mut Ctx) {
        match event {
            Scheduled::Arrived(parcel) => self.arrived(parcel, ctx),
            Scheduled::Bonded(bonding) => {
                self.network.bonded(bonding, ctx);
            }
            Scheduled::Synced(node, life, sync) => {
                if ctx.boot(node) == life {
                    self.on_disk(node, ctx, |device, disk| device.finish_sync(sync, disk));
                }
            }
            Scheduled::Client(node) => {
                // A node whose state machine has stopped makes no requests, but its client
                // continues after a restart.
                let leads = self.node(node).seen.leads();
                let preference = self.setup.preferences[node.0 as usize];
                let next = self
                    .clients
                    .act(node, (leads, preference), &mut self.harness, ctx);
                if let Some(next) = next {
                    ctx.schedule(next, Scheduled::Client(node));
                }
            }
            Scheduled::Leave(node) => {
                if ctx.is_up(node) {
                    submit(node, Input::Leave, &mut self.harness, ctx);
                }
            }
            Scheduled::ShutDown(node) => {
                if ctx.is_up(node) {
                    let deadline = ctx.monotonic(node) + self.config().election_timeout * 4;
                    self.stopping.insert(node);
                    submit(node, Input::ShutDownBy(deadline), &mut self.harness, ctx);
                }
            }
            Scheduled::Order(node) => {
                if ctx.is_up(node) {
                    ctx.deliver(node, Input::Recover);
                }
            }
            Scheduled::CopyStore(node) => self.copy_store(node, ctx),
            Scheduled::RolledBack(node) => self.rolled_back(node, ctx),
            Scheduled::Look => {
                self.look(ctx);
                ctx.schedule(ctx.now() + LOOK_EVERY, Scheduled::Look);
            }
        }
    }

    fn fault(&mut self, fault: &Fault, ctx: &mut Ctx) {
        let disk = |node: &NodeIndex| node.0 as usize;
        match fault {
            Fault::Crash(node) => self.crashed(*node),
            Fault::FailSync(node) => self.devices[disk(node)].fails_next_sync = true,
            Fault::SlowDisk(node, times) => self.devices[disk(node)].slowdown = *times,
            Fault::FillDisk(node) => self.devices[disk(node)].is_full = true,
            Fault::FreeDisk(node) => self.devices[disk(node)].is_full = false,
            Fault::Links(_) => self.network.hurry(),
            Fault::RepairOneWay(..)
            | Fault::Repair(..)
            | Fault::EndPartitionOneWay(..)
            | Fault::EndPartition(..)
            | Fault::RepairAll
            | Fault::Restart(_) => self.look_at_bonds(ctx),
            _ => {}
        }
    }

    fn stepped(&mut self, node: NodeIndex, machine: &Driven, ctx: &mut Ctx) {
        if !machine.is_collecting() {
            self.check_step(node, machine, ctx.now());
        }
    }

    fn digest(input: &Input) -> u64 {
        digests::of_input(input)
    }

    fn describe(input: &Input) -> String {
        format!("{input:?}")
    }
}

/// The group that all nodes join.
const GROUP: GroupId = unique_id!("raft scenarios");
