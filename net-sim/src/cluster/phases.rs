//! The phases of a run, which determine when the fault plan and the workloads are active.

use std::fmt;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::control::Control;
use super::current::CurrentRun;
use super::error::Cause;
use super::injector::Injector;
use super::simulation::{AppResult, LocalFuture, Simulation};
use super::state::Run;
use super::workload::AnyWorkload;
use crate::faults::FaultPlan;
use crate::intercept::reset_clock_reads;
use crate::rng::chance;
use crate::time::SimTime;

/// The default length of the fault phase of a simulation with workloads.
const FAULTS_FOR_DEFAULT: Duration = Duration::from_secs(60);
/// The share of seeds that inject faults while a deployment starts, in parts per million.
const STARTUP_FAULTS_PPM: u32 = 250_000;
const STARTUP_FAULTS_FOR: Duration = Duration::from_secs(20);

/// A phase of a run. The phases are ordered by the time at which they begin.
///
/// # Examples
/// ```
/// use std::time::Duration;
///
/// use smalti_sim::{Phase, Simulation, phase, sleep};
///
/// let simulation = Simulation::new(7).swarm_faults().faults_for(Duration::from_secs(10));
/// let simulation = simulation.client("user", || async {
///     while phase() < Phase::Healed {
///         sleep(Duration::from_secs(1)).await; // Send a request here.
///     }
///     Ok(())
/// });
/// simulation.run().unwrap();
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// The run waits until all deployments and workloads are ready.
    Ready,
    /// The fault plan is injecting faults.
    Faults,
    /// The faults of the plan have been repaired, and the run waits until all deployments and
    /// workloads have recovered. If the simulation has a workload, packets are also no longer lost,
    /// duplicated, reordered or corrupted.
    Healed,
    /// The system has recovered, so its final state can be checked.
    Check,
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ready => "ready",
            Self::Faults => "faults",
            Self::Healed => "healed",
            Self::Check => "check",
        })
    }
}

/// Returns the phase of the current run.
///
/// # Panics
/// Panics if it is called outside a simulation.
#[must_use]
pub fn phase() -> Phase {
    *current_run().lock().phase.borrow()
}

/// Waits until the current run has reached `phase`, or a later phase.
///
/// # Panics
/// Panics if the future is awaited outside a simulation.
///
/// # Cancel safety
/// This function is cancel safe.
pub async fn wait_for_phase(phase: Phase) {
    let mut phases = current_run().lock().phase.subscribe();
    // The run holds the sender, so waiting cannot fail.
    let _ = phases.wait_for(|current| *current >= phase).await;
}

fn current_run() -> Run {
    CurrentRun::get().expect("a phase exists only within a simulation")
}

/// Advances a run through its phases.
pub(super) struct Phases<'a> {
    simulation: &'a Simulation,
    run: Run,
    phase: Phase,
    /// The earliest time at which the current phase can end.
    until: SimTime,
    has_plan_ended: bool,
    /// Whether all replicas have ever been ready together.
    was_ready: bool,
    /// The workloads that have not completed the current phase.
    running: Vec<(Rc<dyn AnyWorkload>, LocalFuture<AppResult>)>,
}

impl<'a> Phases<'a> {
    pub(super) fn start(simulation: &'a Simulation, run: &Run, injector: &mut Injector) -> Self {
        let mut phases = Self {
            simulation,
            run: run.clone(),
            phase: Phase::Ready,
            until: SimTime::ZERO,
            has_plan_ended: false,
            was_ready: false,
            running: Vec::new(),
        };
        {
            let state = run.lock();
            let streams = state.streams.branch("startup");
            let is_starting = state.unready_replicas().next().is_some();
            let is_selected = chance(&mut streams.stream("faults"), STARTUP_FAULTS_PPM);
            // The choice must not depend on the plan, because a replay does not have the plan.
            if is_starting && is_selected {
                phases.until = phases
                    .end_of_faults(state.now)
                    .min(STARTUP_FAULTS_FOR.into());
                injector.plan(&state, &streams, phases.until);
            }
        }
        phases.start_workloads();
        phases
    }

    /// Begins the next phase if the current one is complete.
    pub(super) fn advance(&mut self, injector: &mut Injector) -> Result<(), Cause> {
        let state = self.run.lock();
        let now = state.now;
        self.was_ready = self.was_ready || state.unready_replicas().next().is_none();
        if now < self.until || !self.running.is_empty() {
            return Ok(());
        }
        let is_ready = || state.unready_replicas().next().is_none();
        self.phase = match self.phase {
            Phase::Ready if is_ready() => {
                let had_startup_faults = self.until > SimTime::ZERO;
                self.until = self.end_of_faults(now);
                if self.until <= now && self.has_faults() && !had_startup_faults {
                    return Err(Cause::Setup(format!(
                        "the faults end at {} s, but cannot begin until everything is ready at {} \
                         s; use `faults_for`, or increase `faults_until`",
                        self.until.format_seconds(),
                        now.format_seconds()
                    )));
                }
                injector.plan(&state, &state.streams, self.until);
                Phase::Faults
            }
            // A shrunk run can become ready earlier than the run that recorded its schedule. Its
            // faults must still end before the recovery is checked.
            Phase::Faults if injector.pending().any(|event| event.at > now) => return Ok(()),
            Phase::Faults => Phase::Healed,
            Phase::Healed if is_ready() => Phase::Check,
            Phase::Ready | Phase::Healed | Phase::Check => return Ok(()),
        };
        let sender = state.phase.clone();
        drop(state);
        if !self.simulation.workloads.is_empty() {
            tracing::info!("the {} phase begins", self.phase);
        }
        sender.send_replace(self.phase);
        self.start_workloads();
        Ok(())
    }

    /// Returns whether the simulation has a plan with more than link faults.
    fn has_faults(&self) -> bool {
        let Simulation { plan, schedule, .. } = self.simulation;
        schedule.is_none() && *plan != FaultPlan::default().with_links(plan.links)
    }

    /// Returns whether the run must not end, because a deployment has never been ready. A script
    /// without a fault plan may test such a deployment.
    pub(super) fn awaits_deployment(&self) -> bool {
        let is_replay = self.simulation.schedule.is_some();
        !self.was_ready && (self.simulation.script.is_none() || self.has_faults() || is_replay)
    }

    /// Removes the futures of the workloads.
    pub(super) fn take_running(&mut self) -> Vec<LocalFuture<AppResult>> {
        self.running.drain(..).map(|(_, future)| future).collect()
    }

    /// Returns the time at which the plan ends, assuming that the run is ready by `now`.
    pub(super) fn end_of_plan(&self, now: SimTime) -> SimTime {
        match self.phase {
            Phase::Ready => self.end_of_faults(now),
            Phase::Faults | Phase::Healed | Phase::Check => self.until,
        }
    }

    /// Repairs the clocks and the links when the plan ends, which can be long before the workloads
    /// complete the fault phase.
    pub(super) fn end_plan_if_due(&mut self, injector: &mut Injector) {
        let mut state = self.run.lock();
        if self.has_plan_ended || self.phase == Phase::Ready || state.now < self.until {
            return;
        }
        self.has_plan_ended = true;
        injector.reset_clocks(state.now);
        if !self.simulation.workloads.is_empty() {
            state.faults.end_packet_faults();
        }
    }

    /// Returns whether the simulation has a workload that has not passed its final check.
    pub(super) fn has_running_workloads(&self) -> bool {
        if self.simulation.workloads.is_empty() {
            return false;
        }
        let is_checking = || self.run.lock().checking_replicas().next().is_some();
        self.phase != Phase::Check || !self.running.is_empty() || is_checking()
    }

    /// Describes the workloads and the replicas that prevent the current phase from ending.
    pub(super) fn describe_running(&self) -> Vec<String> {
        if !self.has_running_workloads() && !self.awaits_deployment() {
            return Vec::new();
        }
        let state = self.run.lock();
        let workloads = self.running.iter();
        let workloads = workloads.map(|(workload, _)| format!("workload {}", workload.name()));
        let replicas = state.unready_replicas();
        let replicas = replicas.map(|(name, reason)| format!("{name} to become ready ({reason})"));
        let phase = format!("the end of the {} phase", self.phase);
        let checking = state
            .checking_replicas()
            .filter(|_| self.phase == Phase::Check);
        let checking = checking.map(|name| format!("a workload's process on {name} to return"));
        workloads
            .chain(replicas)
            .chain(checking)
            .chain([phase])
            .collect()
    }

    /// Returns the time at which faults end if they begin at `now`.
    fn end_of_faults(&self, now: SimTime) -> SimTime {
        let simulation = self.simulation;
        let default = (!simulation.workloads.is_empty()).then_some(FAULTS_FOR_DEFAULT);
        let until = simulation.faults_until.map(SimTime::from);
        match simulation.faults_for.or(default) {
            Some(length) => (now + length).min(until.unwrap_or(SimTime::NEVER)),
            None => until.unwrap_or_else(|| (simulation.duration / 2).into()),
        }
    }

    fn start_workloads(&mut self) {
        let until = self.until.since(SimTime::ZERO);
        for workload in self.simulation.workloads.to_vec() {
            let control = Control(self.run.clone());
            let future = workload.clone().run_phase(self.phase, control, until);
            self.running.push((workload, future));
        }
    }

    pub(super) fn poll_workloads(&mut self) -> Result<(), Cause> {
        let mut context = Context::from_waker(Waker::noop());
        let mut index = 0;
        while let Some((workload, future)) = self.running.get_mut(index) {
            reset_clock_reads();
            match future.as_mut().poll(&mut context) {
                Poll::Pending => index += 1,
                Poll::Ready(Ok(())) => drop(self.running.remove(index)),
                Poll::Ready(Err(error)) => {
                    return Err(Cause::Workload {
                        name: workload.name().to_owned(),
                        phase: self.phase,
                        error,
                    });
                }
            }
        }
        Ok(())
    }
}
