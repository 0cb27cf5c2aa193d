//! `overlay-churn`: nodes join, leave, crash and are partitioned, and the network must then
//! converge.
//!
//! Every fourth seed runs the workload of short-lived nodes instead.

use std::collections::BTreeMap;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_discovery::{Command, Config, Input, RequestId};
use smalti_sim::NodeIndex;
use smalti_sim::faults::{Fault, FaultEvent, FaultPlan};
use smalti_sim::rng::{Streams, below, between, chance};
use smalti_sim::time::SimTime;

use super::checks::{check_catalogs, check_connectivity, observe};
use super::network::{Overlay, OverlayEnvironment};
use super::shrinking::retain_allowed;
use super::{coverage_points, jobs};
use crate::sans_io::EventLoop;
use crate::short_lived::has_jobs;
use crate::{Nodes, Options, Outcome, Scenario};

/// The scenario `overlay-churn`.
pub struct OverlayChurn;

/// The duration of the fault phase.
const FAULT_PHASE: Duration = Duration::from_secs(90);
/// How long the network must remain converged.
const STABLE_PERIOD: Duration = Duration::from_secs(10);
/// How long the effects of faults may persist after the fault phase.
const GRACE_PERIOD: Duration = Duration::from_secs(20);
/// How long the overlay may be disconnected after the effects of faults have ended.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between checks of the network.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The delay between a node leaving and its process exiting.
const EXIT_DELAY: Duration = Duration::from_secs(1);
/// The maximum initial clock offset. It is small enough that no catalog entry is rejected for
/// having a timestamp in the future.
const OFFSET_MAX: Duration = Duration::from_secs(2);
/// The minimum `purge_after`, which must exceed the maximum delay of a link. Otherwise, a node
/// could purge and forget a peer while an entry of that peer is still in flight. On arrival, the
/// entry would add the peer again, with the remaining lifetime that the entry had when it was sent.
const PURGE_AFTER_MIN: Duration = Duration::from_secs(15);
/// The number of bootstrap nodes.
const BOOTSTRAP: u32 = 3;

impl Scenario for OverlayChurn {
    fn name(&self) -> &'static str {
        "overlay-churn"
    }

    fn description(&self) -> &'static str {
        "nodes join, leave, crash and are partitioned; all catalogs converge to the live nodes"
    }

    fn nodes(&self) -> Nodes {
        Nodes {
            default: 100,
            min: 4,
            max: 1_000,
        }
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        coverage_points::ALL
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let nodes = options.nodes(self.nodes());
        if has_jobs(seed) {
            return jobs::run(seed, nodes, options);
        }
        let streams = Streams::new(seed);
        let mut plan = ChurnPlan::generate(&streams, nodes);
        let operations = retain_allowed(&mut plan.steps, options, |(_, step)| step.subject());
        let network = OverlayEnvironment::new(&streams, nodes, BOOTSTRAP, plan.config.clone());
        let mut world = EventLoop::new(seed, network.with_view_checks(nodes));
        world.trace_mut().record_lines(options.lines.clone());
        let generate_schedule = || {
            plan.faults
                .schedule(&streams, nodes, SimTime::from(FAULT_PHASE))
        };
        let mut schedule = options.faults.clone().unwrap_or_else(generate_schedule);
        let complete = schedule.clone();
        // Nodes are added one at a time, so each initial clock fault is applied when its node
        // joins.
        let is_clock = |event: &mut FaultEvent| {
            event.at == SimTime::ZERO && matches!(event.fault, Fault::Drift(..) | Fault::Jump(..))
        };
        let clocks: Vec<Fault> = schedule
            .events
            .extract_if(.., is_clock)
            .map(|event| event.fault)
            .collect();
        world.add_faults(&schedule);
        let outcome = observe(world, plan.describe(), |world, measured| {
            plan.execute(world, &clocks);
            world.run_until(SimTime::from(FAULT_PHASE));
            world.apply(Fault::RepairAll);
            await_convergence(world, &plan.config, measured)
        });
        Outcome {
            schedule: Some(complete),
            operations,
            ..outcome
        }
    }
}

/// Waits until the network converges, then checks that it remains converged.
fn await_convergence(
    world: &mut Overlay,
    config: &Config,
    measured: &mut Vec<String>,
) -> Result<(), String> {
    // A permanently crashed node is purged after `purge_after`, measured by clocks that may run
    // slow. The overlay may then need time to reconnect.
    let limit = config.purge_after + config.purge_after / 10 + config.announce_interval * 4;
    let limit = limit + Duration::from_secs(30);
    let faults_ended = world.now();
    // The times since which the catalogs have agreed and the overlay has been connected or
    // disconnected.
    let mut agreed = None;
    let mut connected = None;
    let mut disconnected = None;
    loop {
        let now = world.now();
        let is_late = now > faults_ended + limit;
        match (check_catalogs(world), agreed) {
            (Ok(()), since) => agreed = since.or(Some(now)),
            (Err(cause), _) if is_late => {
                return Err(format!("{limit:?} after the last fault: {cause}"));
            }
            // Catalogs that diverge again are a failure only if they reached agreement after the
            // grace period. During the grace period, a node that was partitioned can still be
            // purged before its next announcement arrives.
            (Err(cause), Some(since)) if since > faults_ended + GRACE_PERIOD => {
                return Err(format!("the catalogs diverged after converging: {cause}"));
            }
            (Err(_), _) => agreed = None,
        }
        match check_connectivity(world) {
            Ok(()) => {
                connected = connected.or(Some(now));
                disconnected = None;
            }
            Err(cause) => {
                let since = *disconnected.get_or_insert(now);
                // A brief disconnection is permitted. A node's only neighbour can evict it at any
                // time to make room for another node, but the evicted node finds a new neighbour
                // immediately.
                let is_after_grace_period = since > faults_ended + GRACE_PERIOD;
                if is_late || is_after_grace_period && now > since + RECONNECT_TIMEOUT {
                    let lasted = now.since(since);
                    return Err(format!(
                        "the overlay has been disconnected for {lasted:?}: {cause}"
                    ));
                }
            }
        }
        let stays = |since: SimTime| since + STABLE_PERIOD <= now;
        if agreed.is_some_and(stays) && connected.is_some_and(stays) && disconnected.is_none() {
            break;
        }
        world.run_until(now + POLL_INTERVAL);
    }
    let live = world.environment().members.live().count();
    let elapsed = agreed.unwrap_or(faults_ended).since(faults_ended);
    measured.push(format!(
        "{live} live nodes agreed {elapsed:?} after the last fault"
    ));
    Ok(())
}

/// The parameters generated from the seed.
struct ChurnPlan {
    faults: FaultPlan,
    config: Config,
    steps: Vec<(SimTime, NodeStep)>,
}

/// A node lifecycle event that is not part of the fault plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeStep {
    /// A new node joins.
    Join,
    /// The node leaves gracefully.
    Leave(NodeIndex),
    /// A node exits after it has left the network.
    Exit(NodeIndex),
    /// The node crashes and stays down unless a fault restarts it.
    Crash(NodeIndex),
    /// The node crashes and restarts with its clock set back by the given number of seconds.
    RolledBack(NodeIndex, u32),
    /// The node's clock is corrected. Until then, the entries of other nodes appear to this node to
    /// be from the future.
    CorrectClock(NodeIndex),
}

impl ChurnPlan {
    fn generate(streams: &Streams, nodes: u32) -> Self {
        let mut rng = streams.stream("plan");
        let mut faults = FaultPlan::swarm(&mut rng);
        faults.offset_max = faults.offset_max.min(OFFSET_MAX);
        faults.spared = below(&mut rng, 2) as u32;
        let config = random_config(&mut rng);
        let steps = random_steps(&mut streams.stream("steps"), nodes);
        Self {
            faults,
            config,
            steps,
        }
    }

    fn describe(&self) -> Vec<String> {
        let mut lines = vec![format!("{:?}", self.faults), format!("{:?}", self.config)];
        lines.extend(self.steps.iter().map(|(at, step)| format!("{at} {step:?}")));
        lines
    }

    fn execute(&self, world: &mut Overlay, clocks: &[Fault]) {
        let mut off_by = BTreeMap::new();
        for (at, step) in &self.steps {
            world.run_until(*at);
            step.execute(world, clocks, &mut off_by);
        }
    }
}

/// Returns either the default configuration, or one with intervals so short that peers are purged
/// and rediscovered within a run.
fn random_config(rng: &mut ChaCha8Rng) -> Config {
    let mut config = Config::default();
    if !chance(rng, 250_000) {
        config.announce_interval = between(rng, Duration::from_secs(1), Duration::from_secs(5));
        // The minimum valid value is twice the longest interval between two announcements.
        let least = (config.announce_interval * 4).max(PURGE_AFTER_MIN);
        config.purge_after = least + between(rng, Duration::ZERO, Duration::from_secs(40));
    }
    config
}

fn random_steps(rng: &mut ChaCha8Rng, nodes: u32) -> Vec<(SimTime, NodeStep)> {
    let late = if chance(rng, 500_000) { nodes / 3 } else { 0 };
    let first = (nodes - late).max(1);
    let join_over = match below(rng, 3) {
        0 => Duration::ZERO,
        1 => Duration::from_secs(1),
        _ => Duration::from_secs(20),
    };
    let any_time = |rng: &mut ChaCha8Rng| SimTime::from(between(rng, Duration::ZERO, FAULT_PHASE));
    let mut steps = Vec::new();
    for _ in 0..first {
        let at = between(rng, Duration::ZERO, join_over);
        steps.push((SimTime::from(at), NodeStep::Join));
    }
    for _ in 0..late {
        steps.push((any_time(rng), NodeStep::Join));
    }
    let some = |rng: &mut ChaCha8Rng, generate: &mut dyn FnMut(&mut ChaCha8Rng, NodeIndex)| {
        if chance(rng, 500_000) {
            for _ in 0..below(rng, u64::from(nodes / 4) + 1) {
                // Exclude the first node, without which no node could join.
                let node = NodeIndex(1 + below(rng, u64::from(nodes) - 1) as u32);
                generate(rng, node);
            }
        }
    };
    some(rng, &mut |rng, node| {
        let at = any_time(rng);
        steps.push((at, NodeStep::Leave(node)));
        steps.push((at + EXIT_DELAY, NodeStep::Exit(node)));
    });
    some(rng, &mut |rng, node| {
        steps.push((any_time(rng), NodeStep::Crash(node)));
    });
    some(rng, &mut |rng, node| {
        let seconds = 1 + below(rng, 120) as u32;
        let at = any_time(rng);
        steps.push((at, NodeStep::RolledBack(node, seconds)));
        let later = between(rng, Duration::ZERO, Duration::from_secs(10));
        steps.push((at + later, NodeStep::CorrectClock(node)));
    });
    // The sort is stable, so simultaneous steps stay in the order in which they were generated.
    steps.sort_by_key(|(at, _)| *at);
    steps
}

impl NodeStep {
    /// Returns the node that the step disrupts, or `None` if shrinking must not skip the step. A
    /// step that ends a disruption is never skipped. If the disruption itself is skipped, that step
    /// simply has no effect.
    const fn subject(self) -> Option<NodeIndex> {
        match self {
            Self::Leave(node) | Self::Crash(node) | Self::RolledBack(node, _) => Some(node),
            Self::Join | Self::Exit(_) | Self::CorrectClock(_) => None,
        }
    }

    /// Executes the step. `clocks` holds the initial clock faults, and `off_by` records how far
    /// each clock has since been set back.
    fn execute(self, world: &mut Overlay, clocks: &[Fault], off_by: &mut BTreeMap<NodeIndex, i64>) {
        match self {
            Self::Join => {
                let node = world.add_node();
                for fault in clocks {
                    if let Fault::Drift(of, _) | Fault::Jump(of, _) = fault
                        && *of == node
                    {
                        world.apply(fault.clone());
                    }
                }
            }
            Self::Leave(node) => {
                let command = Command::Leave;
                let request = RequestId(0);
                world.input(node, Input::Request { request, command });
            }
            Self::Exit(node) => {
                let has_left = node.0 < world.context().nodes_count()
                    && world.environment().members.has_left(node);
                if has_left {
                    world.apply(Fault::Crash(node));
                }
            }
            Self::Crash(node) => world.apply(Fault::Crash(node)),
            Self::RolledBack(node, seconds) => {
                if world.machine(node).is_none() {
                    return;
                }
                let micros = i64::from(seconds) * 1_000_000;
                world.apply(Fault::Crash(node));
                world.apply(Fault::Jump(node, -micros));
                world.apply(Fault::Restart(node));
                *off_by.entry(node).or_default() += micros;
            }
            Self::CorrectClock(node) => {
                if let Some(micros) = off_by.remove(&node) {
                    world.apply(Fault::Jump(node, micros));
                }
            }
        }
    }
}
