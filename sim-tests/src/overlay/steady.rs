//! `overlay-steady`: a small network runs for an hour with the default intervals, while nodes
//! occasionally stop and restart.

use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_discovery::{Command, Config, Input, RequestId};
use smalti_sim::NodeIndex;
use smalti_sim::faults::{Fault, FaultSchedule, Latency, LinkFaults};
use smalti_sim::rng::{Streams, below, between, chance};
use smalti_sim::time::SimTime;

use super::checks::{check_catalogs, check_connectivity, observe, settle};
use super::coverage_points;
use super::network::{Overlay, OverlayEnvironment};
use super::shrinking::retain_allowed;
use crate::sans_io::EventLoop;
use crate::{Nodes, Options, Outcome, Scenario};

/// The scenario `overlay-steady`.
pub struct Steady;

/// The duration of the run.
const RUN_DURATION: Duration = Duration::from_secs(60 * 60);
/// The initial period over which nodes join.
const JOIN_PERIOD: Duration = Duration::from_secs(20);
/// The time limit for convergence after a node has joined, left or restarted. A restarted bootstrap
/// node knows no peers, and the other nodes redial it at most every 45 s.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between checks in the steady state.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// The delay between a node leaving and its process exiting.
const EXIT_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of outages, which do not overlap.
const ABSENCES_MAX: u64 = 4;
/// The maximum duration of an outage, which is long enough for the node to be purged.
const DOWNTIME_MAX: Duration = Duration::from_secs(8 * 60);

impl Scenario for Steady {
    fn name(&self) -> &'static str {
        "overlay-steady"
    }

    fn description(&self) -> &'static str {
        "a small network runs for an hour with default settings while a few nodes restart"
    }

    fn nodes(&self) -> Nodes {
        Nodes {
            default: 8,
            min: 3,
            max: 200,
        }
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        &[
            coverage_points::CRASHED_PEER_PURGED,
            coverage_points::REDISCOVERED,
            coverage_points::RESTARTED_AFTER_LEAVING,
        ]
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let nodes = options.nodes(self.nodes());
        let streams = Streams::new(seed);
        let mut plan = SteadyPlan::generate(&mut streams.stream("plan"), nodes);
        let operations = retain_allowed(&mut plan.absences, options, |absence| Some(absence.node));
        let network =
            OverlayEnvironment::new(&streams, nodes, 1, Config::default()).with_view_checks(nodes);
        let mut world = EventLoop::new(seed, network);
        world.trace_mut().record_lines(options.lines.clone());
        let schedule = options.faults.clone().unwrap_or(FaultSchedule {
            links: plan.links,
            events: Vec::new(),
        });
        world.add_faults(&schedule);
        let outcome = observe(world, plan.describe(), |world, measured| {
            plan.execute(world, measured)
        });
        Outcome {
            schedule: Some(schedule),
            operations,
            ..outcome
        }
    }
}

/// The parameters generated from the seed.
struct SteadyPlan {
    links: LinkFaults,
    /// The join time of each node.
    joins: Vec<SimTime>,
    absences: Vec<Absence>,
}

/// An outage of one node.
#[derive(Debug)]
struct Absence {
    node: NodeIndex,
    stops_at: SimTime,
    downtime: Duration,
    /// Whether the node leaves gracefully instead of crashing.
    is_graceful: bool,
}

impl SteadyPlan {
    fn generate(rng: &mut ChaCha8Rng, nodes: u32) -> Self {
        // Half of the runs have no packet loss.
        let links = LinkFaults::default()
            .with_latency(Latency::default())
            .with_loss_ppm(below(rng, 2) as u32 * 10_000);
        let mut joins: Vec<_> = (0..nodes)
            .map(|_| SimTime::from(between(rng, Duration::ZERO, JOIN_PERIOD)))
            .collect();
        joins.sort_unstable();
        let count = below(rng, ABSENCES_MAX + 1) as u32;
        // Each outage has a separate time slot, which is long enough for it to end before the next
        // one.
        let part = RUN_DURATION / (ABSENCES_MAX as u32 + 1);
        let absences = (1..=count).map(|number| Absence {
            node: NodeIndex(below(rng, u64::from(nodes)) as u32),
            stops_at: SimTime::from(part * number + between(rng, Duration::ZERO, POLL_INTERVAL)),
            downtime: between(rng, EXIT_DELAY, DOWNTIME_MAX),
            is_graceful: chance(rng, 500_000),
        });
        Self {
            absences: absences.collect(),
            links,
            joins,
        }
    }

    fn describe(&self) -> Vec<String> {
        let mut lines = vec![format!("{:?}", self.links)];
        lines.extend(self.absences.iter().map(|absence| format!("{absence:?}")));
        lines
    }

    fn execute(&self, world: &mut Overlay, measured: &mut Vec<String>) -> Result<(), String> {
        for at in &self.joins {
            world.run_until(*at);
            world.add_node();
        }
        let elapsed = await_convergence(world)?;
        measured.push(format!(
            "converged {elapsed:?} after the last of {} nodes joined",
            self.joins.len()
        ));
        for absence in &self.absences {
            check_stable(world, absence.stops_at)?;
            absence
                .execute(world, measured)
                .map_err(|cause| format!("{absence:?}: {cause}"))?;
        }
        check_stable(world, SimTime::from(RUN_DURATION))
    }
}

impl Absence {
    fn execute(&self, world: &mut Overlay, measured: &mut Vec<String>) -> Result<(), String> {
        let node = self.node;
        let back = world.now() + self.downtime;
        if self.is_graceful {
            let request = RequestId(1);
            let command = Command::Leave;
            world.input(node, Input::Request { request, command });
            world.run_until(world.now() + EXIT_DELAY);
            world.apply(Fault::Crash(node));
            await_convergence(world)?;
            check_stable(world, back)?;
        } else {
            world.apply(Fault::Crash(node));
            world.run_until(back);
        }
        world.apply(Fault::Restart(node));
        let elapsed = await_convergence(world)?;
        measured.push(format!("converged {elapsed:?} after {node} restarted"));
        Ok(())
    }
}

/// Waits until the network converges, and returns the elapsed time.
fn await_convergence(world: &mut Overlay) -> Result<Duration, String> {
    let begun = world.now();
    settle(world, CONVERGENCE_TIMEOUT, check_converged)
        .map_err(|cause| format!("not converged after {CONVERGENCE_TIMEOUT:?}: {cause}"))?;
    Ok(world.now().since(begun))
}

/// Checks that the network remains converged until `until`.
fn check_stable(world: &mut Overlay, until: SimTime) -> Result<(), String> {
    while world.now() < until {
        let next = world.now() + POLL_INTERVAL;
        world.run_until(next.min(until));
        check_converged(world).map_err(|cause| format!("diverged without a fault: {cause}"))?;
    }
    Ok(())
}

fn check_converged(world: &Overlay) -> Result<(), String> {
    check_catalogs(world)?;
    check_connectivity(world)
}
