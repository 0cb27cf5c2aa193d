//! Runs `raft-small` with decisions that come from a fuzzer's bytes instead of a seed.
//!
//! An input consists of a header, in which each byte selects one parameter of the cluster, and a
//! list of actions. All actions have the same length, and every fault includes its own repair.
//! Changing, inserting or removing an action therefore leaves the earlier part of the run
//! unchanged, and the later actions retain their meaning.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use rand::TryRng;
use smalti_consensus::{Input, LeadershipPreference, Storage};
use smalti_core::internal::InternalSettings;
use smalti_sim::NodeIndex;
use smalti_sim::faults::{Fault, FaultEvent, Latency, LinkFaults};
use smalti_sim::rng::{Streams, below, between, chance};
use smalti_sim::time::SimTime;

use super::chaos::{Small, run_cluster};
use super::clients::{RaftWorkload, submit};
use super::cluster::{POLL_INTERVAL, RaftEvent, RaftSetup, RaftSim, creation_delay};
use super::peers::peer;
use super::plan::{generate_bonds, generate_config, generate_workload, healthy_links};
use super::rollbacks::Rollbacks;
use super::sparse;
use crate::sans_io::Environment;
use crate::{Options, Outcome};

/// The maximum number of actions. The rest of the input is ignored.
const ACTIONS_MAX: usize = 64;

/// The maximum number of operations that the clients submit in addition to the script's.
const OPERATIONS_MAX: u64 = 200;

/// The number of election timeouts during which the store of a node may be rolled back.
const ROLLBACK_TIMEOUTS: u32 = 48;

impl Small {
    /// The length of the header of a script in bytes. The last byte is left to the fuzz target.
    pub const HEADER_LEN: usize = 54;
    /// The length of an action in bytes: its kind, its node, its argument and the following wait.
    pub const ACTION_LEN: usize = 4;

    /// Runs the scenario with the parameters, faults and operations that `script` encodes. Every
    /// sequence of bytes is a valid script.
    #[must_use]
    pub fn run_script(script: &[u8], options: &Options) -> Outcome {
        let (header, actions) = script.split_at(script.len().min(Self::HEADER_LEN));
        let header = ScriptHeader::decode(header, options);
        let (actions, _) = actions.as_chunks::<{ Self::ACTION_LEN }>();
        let mut generated = vec![format!("{header:?}")];
        let outcome = run_cluster(header.seed, &header.setup, options, |sim| {
            let mut player = ScriptPlayer::start(sim, &header);
            for [kind, node, argument, wait] in actions.iter().copied().take(ACTIONS_MAX) {
                let action = ACTIONS[usize::from(kind) % ACTIONS.len()];
                let node = player.select(node);
                let now = player.sim.now();
                generated.push(format!("{now}: {action:?} on {node} with {argument}"));
                player.act(action, node, argument);
                player.sim.deliver_due();
                player.wait(wait);
            }
            player.finish();
            Some(header.breaks_minority)
        });
        Outcome {
            generated,
            ..outcome
        }
    }
}

/// A generator that returns one byte of a script for each decision, and then zeros. A larger byte
/// selects a larger value.
struct ScriptRng<'a>(&'a [u8]);

impl TryRng for ScriptRng<'_> {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        self.try_next_u64().map(|number| number as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        let byte = self.0.split_off_first().copied().unwrap_or(0);
        Ok(u64::from_le_bytes([byte; 8]))
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        bytes.fill_with(|| self.0.split_off_first().copied().unwrap_or(0));
        Ok(())
    }
}

/// The parameters of a run.
#[derive(Debug)]
struct ScriptHeader {
    /// The seed for random timeouts, latencies, values of commands and times of rollbacks.
    seed: u64,
    setup: RaftSetup,
    links: LinkFaults,
    /// The time of the first action. If it is zero, the actions also affect the group's creation.
    actions_at: SimTime,
    /// The number of nodes that are partitioned from the others until the first action, so that
    /// both sides create a generation.
    separated: u32,
    rollbacks: Option<Rollbacks>,
    breaks_minority: bool,
}

impl ScriptHeader {
    fn decode(header: &[u8], options: &Options) -> Self {
        // The number of bytes that a generator reads can vary, so each starts at a fixed offset.
        let at = |offset: usize| ScriptRng(header.get(offset..).unwrap_or_default());
        let rng = &mut at(0);
        let voters = [3, 3, 5][below(rng, 3) as usize];
        let nodes = voters + [0, 0, 1, 2][below(rng, 4) as usize];
        let mut config = generate_config(&mut at(22), voters);
        let unit = config.election_timeout;
        config.mutant = options.mutant;
        if let Some(interval) = below(rng, 8).checked_sub(4) {
            config.snapshot_interval = 1 + interval;
            *config.log_window_mut() %= config.snapshot_interval * 2;
        }
        let recover_after = below(rng, 16).checked_sub(12);
        let seed = below(rng, 256);
        let separated = below(rng, 8).saturating_sub(5) as u32;
        let actions_at = SimTime::from(match (chance(rng, 750_000), separated) {
            (_, 1..) => creation_delay(&config) * 5,
            (true, 0) => creation_delay(&config) * 2,
            (false, 0) => Duration::ZERO,
        });
        let has_rollbacks = below(rng, 8) == 7 && separated == 0;
        if has_rollbacks {
            config.storage = Storage::Durable;
        }
        if config.storage == Storage::InMemory {
            config.recover_after = recover_after.map(|timeouts| unit * (1 + timeouts as u32));
        }
        let rollbacks = has_rollbacks.then(|| {
            let period = (actions_at, actions_at + unit * ROLLBACK_TIMEOUTS);
            Rollbacks::generate(&Streams::new(seed), nodes, unit, period)
        });
        let mut preferences = vec![LeadershipPreference::Normal; nodes as usize];
        if chance(rng, 300_000) && nodes > voters {
            preferences[voters as usize] = LeadershipPreference::Observer;
        }
        let latency = unit / 400 * (1 << below(rng, 6));
        let setup = RaftSetup {
            nodes,
            preferences,
            bonds: generate_bonds(&mut at(36), &config),
            workload: RaftWorkload {
                operations_max: OPERATIONS_MAX,
                every: unit * nodes / (1 << below(rng, 5)),
                ..generate_workload(&mut at(40), nodes)
            },
            operations: None,
            disk: (unit / 4_000, unit / 1_000 * (1 << below(rng, 7))),
            is_canonical: chance(rng, 500_000),
            is_mixed: chance(rng, 300_000),
            chunk_len: if chance(rng, 500_000) { 64 } else { 1 << 16 },
            jobs: super::jobs::JobSettings::generate(&mut at(48)),
            batch_window: unit / 100 * below(rng, 8).saturating_sub(5) as u32,
            creation_is_known: chance(rng, 500_000) && separated == 0,
            until: SimTime::NEVER,
            config,
        };
        let links = healthy_links().with_latency(Latency {
            min: latency / 2,
            mean: latency,
            max: between(rng, latency, latency * 8),
        });
        Self {
            seed,
            setup,
            links: disturb(links, [0, 0, 10_000, 50_000][below(rng, 4) as usize], unit),
            actions_at,
            separated,
            rollbacks,
            breaks_minority: chance(rng, 300_000) && !has_rollbacks,
        }
    }
}

/// Adds the loss, duplication and reordering of packets, each with a probability of `ppm`.
fn disturb(links: LinkFaults, ppm: u32, delay: Duration) -> LinkFaults {
    let links = links.with_loss_ppm(ppm).with_duplicate_ppm(ppm);
    links.with_reorder_ppm(ppm).with_reorder_delay(delay)
}

/// A fault, or a request of a client or an operator. The argument of a fault is its duration.
#[derive(Clone, Copy, Debug)]
enum ScriptAction {
    Write,
    Read,
    /// Partitions the node from all others.
    Isolate,
    /// Partitions the node and the next one from all others.
    IsolatePair,
    /// Partitions the node from the next one.
    Disconnect,
    DropOutgoing,
    DropIncoming,
    DelayOutgoing,
    DelayIncoming,
    /// Loses, duplicates and reorders the packets of all nodes.
    DisturbLinks,
    Crash,
    /// Crashes the node between two of its next outputs.
    CrashInStep,
    CrashMajority,
    Pause,
    SlowDisk,
    FailSync,
    FillDisk,
    ShutDown,
    /// Transfers leadership, removes a voter, forces a recovery, or leaves the group.
    Administer,
}

/// The action for each value of the first byte. Frequent actions have several values.
const ACTIONS: [ScriptAction; 24] = {
    use ScriptAction::*;
    [
        Write,
        Write,
        Read,
        Read,
        Isolate,
        Isolate,
        IsolatePair,
        Disconnect,
        DropOutgoing,
        DropIncoming,
        DelayOutgoing,
        DelayIncoming,
        DisturbLinks,
        Crash,
        Crash,
        CrashInStep,
        CrashMajority,
        Pause,
        SlowDisk,
        FailSync,
        FillDisk,
        ShutDown,
        Administer,
        Administer,
    ]
};

/// Performs the actions of a script.
struct ScriptPlayer<'a> {
    sim: &'a mut RaftSim,
    nodes: u32,
    /// The election timeout, to which all durations are scaled.
    unit: Duration,
    links: LinkFaults,
    rollbacks: Option<&'a Rollbacks>,
    /// The last known leader.
    leader: NodeIndex,
    /// The node of the previous action.
    selected: NodeIndex,
    /// The repairs, and the faults of the rollbacks.
    scheduled: BTreeMap<SimTime, Vec<Fault>>,
}

impl<'a> ScriptPlayer<'a> {
    fn start(sim: &'a mut RaftSim, header: &'a ScriptHeader) -> Self {
        let RaftSetup { nodes, config, .. } = &header.setup;
        sim.apply(Fault::Links(header.links));
        let (environment, ctx) = sim.environment_mut();
        environment.begin(SimTime::from(creation_delay(config)), ctx);
        sim.add_node();
        // Nodes that start together each create a generation, so the first node starts earlier.
        sim.run_until(header.actions_at.min(SimTime::from(POLL_INTERVAL * 2)));
        for _ in 1..*nodes {
            sim.add_node();
        }
        let mut player = Self {
            sim,
            nodes: *nodes,
            unit: config.election_timeout,
            links: header.links,
            rollbacks: header.rollbacks.as_ref(),
            leader: NodeIndex(0),
            selected: NodeIndex(0),
            scheduled: BTreeMap::new(),
        };
        if header.separated > 0 {
            let sides = player.split(NodeIndex(0), header.separated);
            player.partition(sides, header.actions_at.since(player.sim.now()));
        }
        if let Some(rollbacks) = &header.rollbacks {
            rollbacks.begin(player.sim.environment_mut().1);
            for FaultEvent { at, fault } in rollbacks.faults() {
                player.scheduled.entry(at).or_default().push(fault);
            }
        }
        player.run(header.actions_at, |_| false);
        player
    }

    /// Selects a node by its role, so that an action retains its meaning if another node leads.
    fn select(&mut self, byte: u8) -> NodeIndex {
        if let Some((_, leader)) = sparse::leader(self.sim) {
            self.leader = leader;
        }
        self.selected = match byte % 4 {
            0 => self.leader,
            1 => self.selected,
            _ => self.after(self.leader, u32::from(byte / 4)),
        };
        self.selected
    }

    fn after(&self, node: NodeIndex, distance: u32) -> NodeIndex {
        NodeIndex((node.0 + distance) % self.nodes)
    }

    /// Returns the `count` nodes that start with `node`, and the other nodes.
    fn split(&self, node: NodeIndex, count: u32) -> (Vec<NodeIndex>, Vec<NodeIndex>) {
        let nodes = |range: std::ops::Range<u32>| range.map(|at| self.after(node, at)).collect();
        (nodes(0..count), nodes(count..self.nodes))
    }

    fn act(&mut self, action: ScriptAction, node: NodeIndex, argument: u8) {
        // The scale is logarithmic, from 1/16 to 16 election timeouts.
        let lasts = self.unit * ((32 + u32::from(argument % 32)) << (argument / 32)) / 512;
        let (this, others) = self.split(node, 1);
        match action {
            // A rollback is detectable only if no other member loses its state.
            ScriptAction::FailSync
            | ScriptAction::FillDisk
            | ScriptAction::ShutDown
            | ScriptAction::Administer
                if self.rollbacks.is_some() => {}
            ScriptAction::Write | ScriptAction::Read => self.operate(action, node, argument),
            ScriptAction::Isolate => self.partition((this, others), lasts),
            ScriptAction::IsolatePair => self.partition(self.split(node, 2), lasts),
            ScriptAction::Disconnect => self.partition((this, vec![self.after(node, 1)]), lasts),
            ScriptAction::DropOutgoing => self.partition_one_way(this, others, lasts),
            ScriptAction::DropIncoming => self.partition_one_way(others, this, lasts),
            ScriptAction::DelayOutgoing | ScriptAction::DelayIncoming => {
                let latency = Latency::constant(self.unit * (1 + u32::from(argument % 8)) / 4);
                let slow = self.links.with_latency(latency);
                for other in others {
                    let path = |links| match action {
                        ScriptAction::DelayOutgoing => Fault::Path(node, other, links),
                        _ => Fault::Path(other, node, links),
                    };
                    self.inject(path(slow), lasts, [path(self.links)]);
                }
            }
            ScriptAction::DisturbLinks => {
                let links = disturb(self.links, 200_000, self.unit);
                self.inject(Fault::Links(links), lasts, [Fault::Links(self.links)]);
            }
            ScriptAction::Crash => self.inject(Fault::Crash(node), lasts, [Fault::Restart(node)]),
            ScriptAction::CrashInStep => {
                let crash = Fault::CrashAfter(node, u32::from(argument % 8));
                self.inject(crash, lasts, [Fault::Restart(node)]);
            }
            ScriptAction::CrashMajority => {
                for node in self.split(node, self.nodes / 2 + 1).0 {
                    self.inject(Fault::Crash(node), lasts, [Fault::Restart(node)]);
                }
            }
            ScriptAction::Pause => self.inject(Fault::Pause(node), lasts, [Fault::Resume(node)]),
            ScriptAction::SlowDisk => {
                let slow = Fault::SlowDisk(node, 4 << (argument % 8));
                self.inject(slow, lasts, [Fault::SlowDisk(node, 1)]);
            }
            ScriptAction::FailSync => {
                let restart = [Fault::Crash(node), Fault::Restart(node)];
                self.inject(Fault::FailSync(node), lasts, restart);
            }
            ScriptAction::FillDisk => {
                let repairs = [Fault::FreeDisk, Fault::Crash, Fault::Restart];
                self.inject(
                    Fault::FillDisk(node),
                    lasts,
                    repairs.map(|repair| repair(node)),
                );
            }
            ScriptAction::ShutDown => {
                self.trigger(RaftEvent::ShutDown(node));
                self.repair_after(lasts, [Fault::Crash(node), Fault::Restart(node)]);
            }
            ScriptAction::Administer => self.administer(node, argument),
        }
    }

    /// Submits up to four writes or one read, if the node is running.
    fn operate(&mut self, action: ScriptAction, node: NodeIndex, argument: u8) {
        let (environment, ctx) = self.sim.environment_mut();
        if !ctx.is_up(node) {
            return;
        }
        let leads = environment.node(node).seen.leads();
        let (clients, harness) = (&mut environment.clients, &mut environment.harness);
        if matches!(action, ScriptAction::Read) {
            return clients.read(node, 0, leads, harness, ctx);
        }
        for _ in 0..=argument % 4 {
            clients.write(node, 0, harness, ctx);
        }
    }

    fn administer(&mut self, node: NodeIndex, argument: u8) {
        let input = match argument % 8 {
            0..=2 => Input::TransferLeadership(Some(peer(node))),
            3 | 4 => Input::Remove(peer(node)),
            5 | 6 => return self.trigger(RaftEvent::ForceRecovery(node)),
            _ => return self.trigger(RaftEvent::Leave(node)),
        };
        let (environment, ctx) = self.sim.environment_mut();
        if ctx.is_up(self.leader) && environment.node(self.leader).seen.leads() {
            submit(self.leader, input, &mut environment.harness, ctx);
        }
    }

    fn trigger(&mut self, event: RaftEvent) {
        let (environment, ctx) = self.sim.environment_mut();
        environment.event(event, ctx);
    }

    fn partition(&mut self, (left, right): (Vec<NodeIndex>, Vec<NodeIndex>), lasts: Duration) {
        let repair = Fault::EndPartition(left.clone(), right.clone());
        self.inject(Fault::Partition(left, right), lasts, [repair]);
    }

    fn partition_one_way(&mut self, from: Vec<NodeIndex>, to: Vec<NodeIndex>, lasts: Duration) {
        let repair = Fault::EndPartitionOneWay(from.clone(), to.clone());
        self.inject(Fault::PartitionOneWay(from, to), lasts, [repair]);
    }

    fn inject<const N: usize>(&mut self, fault: Fault, lasts: Duration, repairs: [Fault; N]) {
        let event = FaultEvent {
            at: self.sim.now(),
            fault,
        };
        if self
            .rollbacks
            .is_none_or(|rollbacks| rollbacks.allow(&event))
        {
            self.sim.apply(event.fault);
            self.repair_after(lasts, repairs);
        }
    }

    fn repair_after<const N: usize>(&mut self, delay: Duration, repairs: [Fault; N]) {
        let at = self.sim.now() + delay;
        self.scheduled.entry(at).or_default().extend(repairs);
    }

    /// Runs the cluster for a number of events, for a duration, or until a change occurs. Waiting
    /// for a change lets the next action hit a short window, such as the start of a term.
    fn wait(&mut self, byte: u8) {
        let (now, amount) = (self.sim.now(), u32::from(byte / 4));
        match byte % 4 {
            0 => self.run_events(amount / 2),
            1 => self.run(now + self.unit * amount / 128, |_| false),
            2 => self.run(now + self.unit * amount / 16, |_| false),
            _ => {
                let before = observe(self.sim, amount);
                self.run(now + self.unit * 4, |sim| observe(sim, amount) != before);
                self.run_events((amount / 4).saturating_sub(8));
            }
        }
    }

    fn run_events(&mut self, count: u32) {
        let last = self.sim.trace().events() + u64::from(count);
        self.run(self.sim.now() + self.unit, |sim| {
            sim.trace().events() >= last
        });
    }

    /// Runs the cluster and applies the scheduled faults, until `limit` or until `is_done` holds.
    fn run(&mut self, limit: SimTime, is_done: impl Fn(&RaftSim) -> bool) {
        while let Some(next) = self
            .scheduled
            .first_entry()
            .filter(|next| *next.key() <= limit)
        {
            if self.sim.run_until_holds(*next.key(), &is_done) {
                return;
            }
            for fault in next.remove() {
                self.sim.apply(fault);
            }
        }
        self.sim.run_until_holds(limit, is_done);
    }

    /// Completes the rollbacks and stops the clients. The check of the recovery ends the faults
    /// that remain, so the last action determines the state from which the group must recover.
    fn finish(mut self) {
        if let Some((end, _)) = self.rollbacks.and(self.scheduled.last_key_value()) {
            self.run(*end, |_| false);
        }
        let (environment, ctx) = self.sim.environment_mut();
        environment.clients.until = ctx.now();
    }
}

/// Returns a number that changes with each election, new leader, or change of the voters. `kind`
/// selects one of these.
fn observe(sim: &RaftSim, kind: u32) -> Option<u64> {
    let members = sim.environment().harness.nodes().map(|node| &node.seen);
    match kind % 4 {
        0 => members.map(|seen| seen.term.0).max(),
        1 | 2 => members
            .filter(|seen| seen.leads())
            .map(|seen| seen.term.0)
            .max(),
        _ => {
            let voters = sim
                .machines()
                .map(|(_, machine)| machine.status().configuration.voters.len());
            Some(voters.sum::<usize>() as u64)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changing_an_action_leaves_the_earlier_events_unchanged() {
        let run = |last_kind: u8| {
            let actions = [4, 0, 128, 130, 0, 2, 3, 130, last_kind, 0, 128, 130];
            let script = [&[100; Small::HEADER_LEN][..], &actions].concat();
            let options = Options {
                lines: 0..u64::MAX,
                ..Options::default()
            };
            let outcome = Small::run_script(&script, &options);
            assert_eq!(outcome.failure, None);
            outcome.trace.lines().to_vec()
        };
        let (crashed, paused) = (run(13), run(17));
        let (first, _) = (paused.iter().zip(&crashed))
            .find(|(one, other)| one != other)
            .expect("the runs differ");
        assert!(first.contains("pause"), "{first}");
    }
}
