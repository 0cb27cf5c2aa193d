//! The Raft scenarios, which check safety under faults and liveness after the faults end.
//!
//! - `raft-chaos` injects every kind of fault.
//! - `raft-rolled-back` injects fewer faults, and rolls back the store of one member.
//! - `raft-meetings` starts with two generations that were created independently.
//! - `raft-small` combines these with few members and few operations. The fuzzer also runs it, with
//!   decisions from its input.

use rand::Rng;
use smalti_sim::campaign::catch;
use smalti_sim::faults::{Fault, FaultEvent, FaultSchedule};
use smalti_sim::rng::Streams;
use smalti_sim::time::SimTime;

use super::cluster::{RaftCluster, RaftEvent, RaftSetup, RaftSim};
use super::plan::{MEMBERS_MAX, RaftPlan};
use super::settle::{heal, wait_until_settled};
use super::{history, rare, sparse};
use crate::sans_io::EventLoop;
use crate::{Nodes, Options, Outcome, Scenario};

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

    fn exemptions(&self) -> &'static [(&'static str, u32)] {
        rare::EXCUSES
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let streams = Streams::new(seed);
        let plan = RaftPlan::generate(&streams, options).with_min_voters(&streams);
        run_plan(seed, &streams, &plan, options)
    }
}

/// The scenario `raft-rolled-back`.
pub struct RolledBack;

impl Scenario for RolledBack {
    fn name(&self) -> &'static str {
        "raft-rolled-back"
    }

    fn description(&self) -> &'static str {
        "a member restarts from an old copy of its store, and the other members must detect the \
         rollback"
    }

    fn nodes(&self) -> Nodes {
        Nodes {
            min: 3,
            ..RaftChaos.nodes()
        }
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        rare::OF_ROLLED_BACK
    }

    fn exemptions(&self) -> &'static [(&'static str, u32)] {
        rare::EXCUSES
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let streams = Streams::new(seed);
        let plan = RaftPlan::generate(&streams, options).with_rollbacks(&streams);
        run_plan(seed, &streams, &plan, options)
    }
}

/// The scenario `raft-meetings`.
pub struct Meetings;

impl Scenario for Meetings {
    fn name(&self) -> &'static str {
        "raft-meetings"
    }

    fn description(&self) -> &'static str {
        "two independently created generations of a group meet, usually over slow links, and \
         merge"
    }

    fn nodes(&self) -> Nodes {
        Nodes {
            min: 2,
            ..RaftChaos.nodes()
        }
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        rare::OF_MEETINGS
    }

    fn exemptions(&self) -> &'static [(&'static str, u32)] {
        rare::EXCUSES_OF_MEETINGS
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let streams = Streams::new(seed);
        let plan = RaftPlan::generate_meeting(&streams, options);
        run_plan(seed, &streams, &plan, options)
    }
}

/// The scenario `raft-small`.
pub struct Small;

impl Scenario for Small {
    fn name(&self) -> &'static str {
        "raft-small"
    }

    fn description(&self) -> &'static str {
        "the faults of the other three Raft scenarios with few operations, so that failing runs \
         are short"
    }

    fn nodes(&self) -> Nodes {
        Nodes {
            default: 3,
            ..RolledBack.nodes()
        }
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        rare::OF_SMALL
    }

    fn exemptions(&self) -> &'static [(&'static str, u32)] {
        rare::EXCUSES_OF_MEETINGS
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let streams = Streams::new(seed);
        run_plan(
            seed,
            &streams,
            &RaftPlan::generate_small(&streams, options),
            options,
        )
    }
}

fn run_plan(seed: u64, streams: &Streams, plan: &RaftPlan, options: &Options) -> Outcome {
    let schedule = options.faults.clone();
    let schedule = schedule.unwrap_or_else(|| plan.schedule(streams));
    let until = plan.setup.until;
    let stop_at = options.limit.map(SimTime::from).filter(|at| *at < until);
    let outcome = run_cluster(seed, &plan.setup, options, |sim| {
        inject_faults(sim, plan, &schedule, stop_at.unwrap_or(until));
        stop_at.is_none().then_some(plan.breaks_minority)
    });
    Outcome {
        generated: plan.describe(),
        ..outcome
    }
}

/// Runs `fault_phase` on a new cluster, and then checks that the group recovers.
///
/// `fault_phase` returns whether a minority stays faulty, or `None` to end the run immediately.
pub(super) fn run_cluster(
    seed: u64,
    setup: &RaftSetup,
    options: &Options,
    fault_phase: impl FnOnce(&mut RaftSim) -> Option<bool>,
) -> Outcome {
    let streams = &Streams::new(seed);
    let mut sim = EventLoop::new(seed, RaftCluster::new(streams, setup.clone()));
    sim.trace_mut().record_lines(options.lines.clone());
    let mut faults = Vec::new();
    let mut measured = Vec::new();
    let result = catch(|| {
        let breaks_minority = fault_phase(&mut sim);
        faults.extend_from_slice(sim.recorded_faults());
        breaks_minority.map_or(Ok(()), |breaks_minority| {
            check_recovery(&mut sim, setup, breaks_minority, streams, &mut measured)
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
            Ok(Err(cause)) | Err(cause) => Some(cause),
        },
        ..Outcome::default()
    }
}

/// Starts the members, and injects faults until `end`.
fn inject_faults(sim: &mut RaftSim, plan: &RaftPlan, schedule: &FaultSchedule, end: SimTime) {
    sim.add_faults(schedule);
    let (environment, ctx) = sim.environment_mut();
    environment.begin(plan.clients_at, ctx);
    for (at, node) in &plan.leaves {
        ctx.schedule(*at, RaftEvent::Leave(*node));
    }
    for (at, node) in &plan.shutdowns {
        ctx.schedule(*at, RaftEvent::ShutDown(*node));
    }
    if let Some(rollbacks) = &plan.rollbacks {
        rollbacks.begin(ctx);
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
    setup: &RaftSetup,
    breaks_minority: bool,
    streams: &Streams,
    measured: &mut Vec<String>,
) -> Result<(), String> {
    let mut rng = streams.stream("settle");
    let broken = heal(sim, breaks_minority, &mut rng);
    let available = wait_until_settled(sim, &broken, &setup.preferences, &mut rng, measured)?;
    if broken.is_empty() {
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
    let (ledger, successors) = (&environment.harness.ledger, &environment.successors);
    successors.note_losses(ledger, &mut environment.coverage);
    history::check(&environment.clients, ledger, successors, cross_check)
}
