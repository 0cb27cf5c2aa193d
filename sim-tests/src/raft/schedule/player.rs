//! Runs a cluster until each action of a schedule is due, and repairs the faults.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use smalti_sim::NodeIndex;
use smalti_sim::faults::Fault;
use smalti_sim::time::SimTime;

use super::action::{ActionTarget, RaftAction, Trigger};
use super::effects::RollbackGuard;
use super::setup::{InitialState, ScheduleSetup};
use crate::raft::chaos::FinalNetwork;
use crate::raft::cluster::{POLL_INTERVAL, RaftSim, creation_delay};
use crate::raft::moments::Moment;

/// The number of election timeouts after which an action no longer waits for its moment.
const MOMENT_TIMEOUTS: u32 = 5;

/// Performs the actions of a schedule.
pub(super) struct SchedulePlayer<'a> {
    pub(super) sim: &'a mut RaftSim,
    pub(super) setup: &'a ScheduleSetup,
    /// The election timeout, to which all durations are scaled.
    pub(super) unit: Duration,
    /// The node that [`ActionTarget::Subject`] selects.
    pub(super) subject: NodeIndex,
    pub(super) repairs: BTreeMap<SimTime, Vec<Fault>>,
    pub(super) rollback: RollbackGuard,
    /// The description of the moment that has triggered the current action.
    occasion: String,
    /// One line for each action. The caller owns the lines, because a failed check panics.
    report: &'a mut Vec<String>,
}

impl<'a> SchedulePlayer<'a> {
    /// Starts the nodes, and runs them until they are in their initial state.
    pub(super) fn start(
        sim: &'a mut RaftSim,
        setup: &'a ScheduleSetup,
        report: &'a mut Vec<String>,
    ) -> Self {
        let config = &setup.cluster.config;
        sim.apply(Fault::Links(setup.links));
        let (environment, ctx) = sim.environment_mut();
        environment.begin(ctx);
        let first = sim.add_node();
        if setup.initial != InitialState::Starting {
            // Nodes that start together may each create a generation.
            sim.run_until(SimTime::from(POLL_INTERVAL * 2));
        }
        let others: Vec<_> = (1..setup.cluster.nodes).map(|_| sim.add_node()).collect();
        let mut player = Self {
            sim,
            setup,
            unit: config.election_timeout,
            subject: first,
            repairs: BTreeMap::new(),
            rollback: RollbackGuard::default(),
            occasion: String::new(),
            report,
        };
        let creation = creation_delay(config);
        match setup.initial {
            InitialState::Starting => {}
            InitialState::Alone => {
                player.crash(&others, creation * 2);
                player.wait_for(Moment::Election);
            }
            InitialState::Formed => player.run(creation * 4, has_all_voters),
            InitialState::Separated(count) => {
                player.isolate(&player.nodes_from(first, count), creation * 8);
                player.run(creation * 5, |_| false);
            }
        }
        player
    }

    pub(super) fn play(&mut self, action: &RaftAction) {
        match action.trigger {
            Trigger::Events(events) => self.run_events(events),
            Trigger::Elapsed(span) => self.run(span.scaled_to(self.unit), |_| false),
            Trigger::After { moment, events } => {
                self.wait_for(moment);
                self.run_events(events);
            }
        }
        self.subject = self.select(action.target);
        self.perform(action);
        self.occasion.clear();
        self.sim.deliver_due();
    }

    /// Lets the last action take effect, stops the clients and ends all faults.
    pub(super) fn finish(mut self) -> FinalNetwork {
        self.run(self.unit, |_| false);
        let final_network = match self.setup.final_network {
            FinalNetwork::FaultyMinority if self.rollback.is_active() => FinalNetwork::Healthy,
            other => other,
        };
        self.note(match final_network {
            FinalNetwork::Healthy => "end all faults, and check liveness",
            FinalNetwork::Sparse => "end all faults, and check liveness, also in a sparse network",
            FinalNetwork::FaultyMinority => "end all faults, and check liveness without a minority",
        });
        self.sim.environment_mut().0.clients.until = SimTime::ZERO;
        self.repair_all();
        // The liveness check distinguishes these repairs from its own faults by their time.
        self.run(Duration::from_nanos(1), |_| false);
        final_network
    }

    /// Adds a line to the report.
    pub(super) fn note(&mut self, text: impl Display) {
        let seconds = self.sim.now().since(SimTime::ZERO).as_secs_f64();
        let occasion = std::mem::take(&mut self.occasion);
        self.report
            .push(format!("{seconds:7.3}s  {occasion}{text}"));
    }

    pub(super) fn repair_all(&mut self) {
        for repair in std::mem::take(&mut self.repairs).into_values().flatten() {
            self.sim.apply(repair);
        }
    }

    // ---- Nodes ----

    /// Returns the most recently elected leader, even if it has failed since.
    pub(super) fn leader(&self) -> NodeIndex {
        let elections = self.sim.environment().moments.get(Moment::Election);
        elections.map_or(NodeIndex(0), |elections| elections.subject)
    }

    fn select(&self, target: ActionTarget) -> NodeIndex {
        let moments = &self.sim.environment().moments;
        let node = match target {
            ActionTarget::Leader => None,
            ActionTarget::Subject => Some(self.subject),
            ActionTarget::FormerLeader => moments.get(Moment::Election).and_then(|it| it.previous),
            ActionTarget::Candidate => moments.get(Moment::Candidacy).map(|it| it.subject),
            ActionTarget::LastVoter => moments.get(Moment::Vote).map(|it| it.subject),
            ActionTarget::Laggard => {
                let laggard = self.sim.machines().min_by_key(|(_, it)| it.status().last);
                laggard.map(|(node, _)| node)
            }
            ActionTarget::Follower(distance) => Some(self.other_than(self.leader(), distance)),
        };
        node.unwrap_or_else(|| self.leader())
    }

    pub(super) fn other_than(&self, node: NodeIndex, distance: u8) -> NodeIndex {
        let nodes = self.setup.cluster.nodes;
        NodeIndex((node.0 + 1 + u32::from(distance) % (nodes - 1)) % nodes)
    }

    /// Returns `count` consecutive nodes, which wrap around after the last node.
    pub(super) fn nodes_from(&self, first: NodeIndex, count: u32) -> Vec<NodeIndex> {
        let node = |offset| NodeIndex((first.0 + offset) % self.setup.cluster.nodes);
        (0..count).map(node).collect()
    }

    pub(super) fn all_except(&self, nodes: &[NodeIndex]) -> Vec<NodeIndex> {
        let all = (0..self.setup.cluster.nodes).map(NodeIndex);
        all.filter(|node| !nodes.contains(node)).collect()
    }

    // ---- Time ----

    fn wait_for(&mut self, moment: Moment) {
        let occurrences = |sim: &RaftSim| sim.environment().moments.get(moment);
        let before = occurrences(self.sim);
        self.run(self.unit * MOMENT_TIMEOUTS, |sim| {
            occurrences(sim) != before
        });
        if let Some(latest) = occurrences(self.sim).filter(|now| Some(*now) != before) {
            self.subject = latest.subject;
            self.occasion = format!("{} {}: ", latest.subject, moment.description());
        }
    }

    fn run_events(&mut self, count: u8) {
        let last = self.sim.trace().events() + u64::from(count);
        self.run(self.unit, |sim| sim.trace().events() >= last);
    }

    /// Runs the cluster and applies the repairs, until `is_done` holds or `timeout` has passed.
    fn run(&mut self, timeout: Duration, is_done: impl Fn(&RaftSim) -> bool) {
        let limit = self.sim.now() + timeout;
        while let Some(next) = self.repairs.first_entry().filter(|it| *it.key() <= limit) {
            if self.sim.run_until_holds(*next.key(), &is_done) {
                return;
            }
            for repair in next.remove() {
                self.sim.apply(repair);
            }
        }
        self.sim.run_until_holds(limit, is_done);
    }
}

/// Returns whether every node knows a configuration with the maximum number of voters.
fn has_all_voters(sim: &RaftSim) -> bool {
    let environment = sim.environment();
    environment.harness.nodes().all(|node| {
        let configuration = &node.seen.configuration;
        !configuration.is_joint()
            && configuration.voters.len() == environment.config().max_voters as usize
    })
}
