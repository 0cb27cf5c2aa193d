//! The scenario `raft-chaos`, which injects faults at random times under a heavy load, and the
//! checks with which every Raft scenario ends.

use rand::Rng;
use smalti_sim::faults::{Fault, FaultEvent, FaultSchedule};
use smalti_sim::internal::catch;
use smalti_sim::rng::Streams;
use smalti_sim::time::SimTime;

use super::cluster::{RaftCluster, RaftEvent, RaftSetup, RaftSim};
use super::plan::{MEMBERS_MAX, RaftPlan};
use super::settle::{heal, wait_until_settled};
use super::{excuses, history, peers, rare, sparse};
use crate::sans_io::EventLoop;
use crate::{Excuse, Nodes, Options, Outcome, Scenario};

/// One in this many runs also passes its history to the linearizability checker.
const CROSS_CHECK_EVERY: u64 = 32;

/// The scenario `raft-chaos`.
pub struct RaftChaos;

impl Scenario for RaftChaos {
    fn name(&self) -> &'static str {
        "raft-chaos"
    }

    fn description(&self) -> &'static str {
        "members crash, are partitioned and lose writes; committed entries survive and the group \
         converges"
    }

    fn nodes(&self) -> Nodes {
        Nodes {
            default: 5,
            min: 1,
            max: MEMBERS_MAX - 2,
        }
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        rare::ALL
    }

    fn required_points(&self) -> &'static [&'static str] {
        rare::OF_LIMITS
    }

    fn excuses(&self) -> &'static [Excuse] {
        excuses::ALL
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let streams = Streams::new(seed);
        let plan = RaftPlan::generate(&streams, options).with_min_voters(&streams);
        run_plan(seed, &streams, &plan, options)
    }
}

/// The network in which the group must be available after the faults have ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FinalNetwork {
    Healthy,
    /// The network is healthy at first, and then only partially connected.
    Sparse,
    /// A random minority fails permanently. If that minority is empty, the network becomes sparse.
    FaultyMinority,
}

fn run_plan(seed: u64, streams: &Streams, plan: &RaftPlan, options: &Options) -> Outcome {
    let schedule = options.faults.clone();
    let schedule = schedule.unwrap_or_else(|| plan.schedule(streams));
    let until = plan.setup.until;
    let stop_at = options.limit.map(SimTime::from).filter(|at| *at < until);
    let outcome = run_cluster(seed, &plan.setup, options, |sim| {
        inject_faults(sim, plan, &schedule, stop_at.unwrap_or(until));
        stop_at.is_none().then_some(plan.final_network)
    });
    Outcome {
        generated: plan.describe(),
        ..outcome
    }
}

/// Runs `fault_phase` on a new cluster, and then checks that the group recovers.
///
/// `fault_phase` returns `None` to end the run immediately.
pub(super) fn run_cluster(
    seed: u64,
    setup: &RaftSetup,
    options: &Options,
    fault_phase: impl FnOnce(&mut RaftSim) -> Option<FinalNetwork>,
) -> Outcome {
    let streams = &Streams::new(seed);
    let mut sim = EventLoop::new(seed, RaftCluster::new(streams, setup.clone()));
    sim.trace_mut().record_lines(options.lines.clone());
    let mut faults = Vec::new();
    let mut measured = Vec::new();
    let result = catch(|| {
        let final_network = fault_phase(&mut sim);
        faults.extend_from_slice(sim.recorded_faults());
        final_network.map_or(Ok(()), |final_network| {
            check_recovery(&mut sim, final_network, streams, &mut measured)
        })
    });
    if faults.is_empty() {
        faults = sim.recorded_faults().to_vec();
    }
    let mut coverage = sim.environment().coverage.clone();
    let in_step = |event: &&FaultEvent| matches!(event.fault, Fault::CrashAfter(..));
    let in_step = faults.iter().filter(in_step).count() as u64;
    coverage.reach_times(rare::CRASHED_IN_STEP, in_step);
    let operations = sim.environment().clients.done.clone();
    Outcome {
        trace: sim.trace().clone(),
        simulated: sim.now().since(SimTime::ZERO),
        generated: Vec::new(),
        measured,
        faults,
        operations,
        coverage,
        failure: match result {
            Ok(Ok(())) => None,
            Ok(Err(cause)) | Err(cause) => Some(peers::with_node_names(&cause)),
        },
        ..Outcome::default()
    }
}

/// Starts the members, and injects faults until `end`.
fn inject_faults(sim: &mut RaftSim, plan: &RaftPlan, schedule: &FaultSchedule, end: SimTime) {
    sim.add_faults(schedule);
    let (environment, ctx) = sim.environment_mut();
    environment.begin(ctx);
    for (at, node) in &plan.leaves {
        ctx.schedule(*at, RaftEvent::Leave(*node));
    }
    for (at, node) in &plan.shutdowns {
        ctx.schedule(*at, RaftEvent::ShutDown(*node));
    }
    for (at, node) in plan.forced_recoveries() {
        ctx.schedule(*at, RaftEvent::ForceRecovery(*node));
    }
    // Nodes must be added in index order.
    let mut at = SimTime::ZERO;
    for start in &plan.starts {
        at = at.max(*start);
        sim.run_until(at);
        sim.add_node();
    }
    sim.run_until(end.max(at));
}

/// Ends all faults, checks that the group becomes available again, and checks the history.
fn check_recovery(
    sim: &mut RaftSim,
    final_network: FinalNetwork,
    streams: &Streams,
    measured: &mut Vec<String>,
) -> Result<(), String> {
    let mut rng = streams.stream("settle");
    let broken = heal(sim, final_network, &mut rng);
    let available = wait_until_settled(sim, &broken, &mut rng, measured)?;
    if broken.is_empty() && final_network != FinalNetwork::Healthy {
        sparse::check_availability(sim, &available, &mut streams.stream("sparse"))?;
    }
    let (environment, _) = sim.environment_mut();
    environment.close(&available);
    // If the log order is a valid linearization, the linearizability checker is not needed. Some
    // runs use it anyway, because each of the two methods may reveal bugs in the other.
    let cross_check = streams
        .stream("history")
        .next_u64()
        .is_multiple_of(CROSS_CHECK_EVERY);
    let ledger = &environment.harness.ledger;
    let successors = &environment.successors;
    successors.note_losses(ledger, &mut environment.coverage);
    history::check(&environment.clients, ledger, successors, cross_check)
}
