//! The main loop of a simulation, which steps the hosts, injects faults and polls the script.

use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use smalti_core::Backend;
use smalti_core::watch;
use tracing::subscriber::NoSubscriber;

use super::addresses::AddressTable;
use super::buggify::BuggifyState;
use super::control::Control;
use super::current::CurrentRun;
use super::deployment::HostAction;
use super::divergence_check::{DivergenceCheck, StateMismatch};
use super::effects::Effects;
use super::error::{Cause, SimulationError};
use super::executors::Executors;
use super::injector::Injector;
use super::observations::Observations;
use super::operations::Operations;
use super::panics::{PanicReport, PanicWatch, tear_down, watch_blocking_threads, with_advice};
use super::phases::{Phase, Phases};
use super::report::Report;
use super::runtime::{HostTask, SimRuntime};
use super::simulation::{App, AppResult, LocalFuture, Simulation, StartKey};
use super::state::{BootId, HostState, Run, RunState};
use super::warm_start::WarmStart;
use super::wire::Wire;
use crate::disk::SimDisk;
use crate::faults::layer::FaultLayer;
use crate::faults::{Fault, FaultPlan, FaultSchedule, LinkFaults};
use crate::intercept::{
    ClockLoop, Clocks, ClocksGuard, SeededRandomness, print_notice_once, reset_clock_reads,
};
use crate::rng::Streams;
use crate::time::{SimTime, whole_millis};
use crate::trace::{EventKind, Trace};
use crate::{Coverage, NodeIndex};

/// The maximum length of a step. In each step, the hosts run sequentially for that length of
/// time.
///
/// Longer steps make a run faster, because every step costs CPU time even for idle hosts. However,
/// a step must not exceed the minimum packet latency. Otherwise a packet could be due at a time
/// that its receiver has already simulated (Chandy and Misra, Distributed Simulation, 1979). Timers
/// within a step keep their millisecond resolution.
const STEP_MAX: Duration = Duration::from_millis(10);
/// The minimum length of a step, because executors count whole milliseconds. Packets with a lower
/// latency may arrive late.
const STEP_MIN: Duration = Duration::from_millis(2);

/// A run in progress.
pub(super) struct ActiveRun<'a> {
    simulation: &'a Simulation,
    run: Run,
    executors: Executors,
    /// The longest step that the network latency permits.
    stride: Duration,
    script: Option<LocalFuture<()>>,
    injector: Injector,
    /// The faults that have come from the injector.
    injected: FaultSchedule,
    phases: Phases<'a>,
    panics: PanicWatch,
    _current: CurrentRun,
    _randomness: SeededRandomness,
    _clocks: ClocksGuard,
}

impl<'a> ActiveRun<'a> {
    /// Sets up a run that records the events in `recorded` as text.
    pub(super) fn start(
        simulation: &'a Simulation,
        recorded: Range<u64>,
    ) -> Result<Self, SimulationError> {
        if let Some(reason) = simulation.setup_error() {
            return Err(simulation.failed_to_set_up(reason));
        }
        print_notice_once();
        let panics = PanicWatch::begin();
        #[expect(clippy::disallowed_types, reason = "only the side effect is needed")]
        // A thread draws the keys of its hash maps once, which would change only its first run.
        let _ = std::hash::RandomState::new();
        let randomness = SeededRandomness::enter(simulation.seed, "randomness of the system");
        let clocks = Clocks::exact(SimTime::ZERO).enter();
        let streams = Streams::new(simulation.seed);
        let mut trace = Trace::new();
        trace.record_lines(recorded);
        let mut host_states: Vec<_> = simulation
            .hosts
            .iter()
            .map(|host| {
                let mut state = HostState::new(host.name.clone(), host.awaited, &streams);
                state.is_spared = host.is_client || simulation.spared.contains(&*host.name);
                state.retains_key = simulation.has_stable_keys || host.is_listed;
                state
            })
            .collect();
        if let Some(warm_start) = &simulation.warm_start {
            host_states
                .iter_mut()
                .for_each(|host| warm_start.restore(host));
        }
        let mut coverage = Coverage::default();
        for state in &simulation.coverage_points {
            coverage.expect(state);
        }
        let run = Run::new(RunState {
            now: SimTime::ZERO,
            step: STEP_MAX,
            stepped_at: None,
            fabric: None,
            variation: simulation.variation(),
            wire: Wire::default(),
            addresses: AddressTable::default(),
            faults: FaultLayer::new(&streams, LinkFaults::default()).with_ordered_paths(),
            tuning: simulation.tuning,
            secrets: super::quic::CryptoStreams::new(&streams),
            streams,
            trace,
            hosts: host_states,
            host_names: simulation.names(),
            names: BTreeMap::new(),
            phase: watch::Sender::new(Phase::Ready),
            requested_faults: Vec::new(),
            fleets: BTreeMap::new(),
            actions: Vec::new(),
            recorded: Vec::new(),
            effects: Effects::default(),
            divergence_check: DivergenceCheck::default(),
            observations: Observations::default(),
            operations: Operations::allowed(simulation.operations.clone()),
            uses_local_discovery: simulation.uses_local_discovery,
            announcements: BTreeMap::new(),
            routers: simulation.routers(),
            coverage,
            buggify: BuggifyState::default(),
            is_over: false,
        });
        let mut executors = Executors::new(simulation, &run);
        for (node, host) in (0..).map(NodeIndex).zip(&simulation.hosts) {
            if let Some(settings) = &host.deployment {
                run.lock().add_replica(node, settings);
            } else {
                executors.start(node);
            }
        }
        let script = simulation
            .script
            .as_ref()
            .map(|script| script(Control(run.clone())));
        // An explicit schedule is injected exactly as given, so that it can replay a run.
        let (plan, links, events) = match simulation.schedule.clone() {
            Some(schedule) => (FaultPlan::default(), schedule.links, schedule.events),
            None => (simulation.plan.clone(), simulation.plan.links, Vec::new()),
        };
        let mut injector = Injector::new(plan, events, &run.lock());
        let phases = Phases::start(simulation, &run, &mut injector);
        let mut running = Self {
            simulation,
            executors,
            stride: STEP_MAX,
            script,
            injector,
            injected: FaultSchedule {
                links,
                events: Vec::new(),
            },
            phases,
            panics,
            _current: CurrentRun::begin(&run),
            _randomness: randomness,
            _clocks: clocks,
            run,
        };
        running.inject(&Fault::Links(links));
        Ok(running)
    }

    /// Records the items of a timeline. This does not change the run.
    pub(super) fn with_recording(self) -> Self {
        self.run.lock().observations.recording = Some(Box::default());
        self
    }

    pub(super) fn run(mut self) -> Result<Report, SimulationError> {
        let result = self.run_to_end();
        self.end(result)
    }

    /// Runs to completion, and then crashes all hosts to capture their durable state.
    pub(super) fn run_to_warm_start(mut self) -> Result<WarmStart, SimulationError> {
        let result = self.run_to_end();
        for node in (0..).map(NodeIndex).take(self.simulation.hosts.len()) {
            self.crash(node);
        }
        let warm_start = WarmStart::capture(self.simulation, &self.run.lock());
        self.end(result).map(|_| warm_start)
    }

    fn run_to_end(&mut self) -> Result<(), Cause> {
        loop {
            let has_finished = self.step();
            // Any other failure of this step may be a result of the clocks that have ended a loop.
            self.check_clock_loop()?;
            if has_finished? {
                break;
            }
        }
        let state = self.run.lock();
        let has_run = |host: &HostState| host.replica.is_some() && host.executor.is_some();
        match self.simulation.workloads.unused_process() {
            Some(reason) if !state.hosts.iter().any(has_run) => Err(Cause::Setup(reason)),
            _ => Ok(()),
        }
    }

    fn check_clock_loop(&self) -> Result<(), Cause> {
        let Some(found) = ClockLoop::found() else {
            return Ok(());
        };
        let state = self.run.lock();
        let node = found.executor.and_then(|id| state.host_of_executor(id));
        let host = node.map(|node| state.host(node).name.to_string());
        Err(Cause::ClockLoop { host })
    }

    fn end(mut self, result: Result<(), Cause>) -> Result<Report, SimulationError> {
        if let Err(cause) = &result {
            tracing::error!("run failed: {cause}");
        }
        // A replay can outlast this run once the bug is fixed, and then requires the repairs.
        let now = self.run.lock().now;
        let end_of_plan = self.phases.end_of_plan(now).max(now + STEP_MAX);
        self.injector.reset_clocks(end_of_plan);
        let mut schedule = self.injected.clone();
        schedule.append_repairs(self.injector.pending().cloned());
        // Mark all hosts as crashed (fenced), so that their destructors cannot affect the run.
        let report = {
            let mut state = self.run.lock();
            state.hosts.iter_mut().for_each(|host| host.fenced = true);
            state.is_over = true;
            Report {
                seed: self.simulation.seed,
                trace_hash: state.trace.hash(),
                events: state.trace.events(),
                time: state.now,
                hosts: state
                    .hosts
                    .iter()
                    .map(|host| host.name.to_string())
                    .collect(),
                faults: std::mem::take(&mut state.recorded),
                schedule,
                effects: state.effects.take(),
                operations: std::mem::take(&mut state.operations.done),
                coverage: std::mem::take(&mut state.coverage),
                trace: std::mem::take(&mut state.trace),
                milestones: std::mem::take(&mut state.observations.milestones),
                recording: state.observations.recording.take(),
                names: std::mem::take(&mut state.host_names),
            }
        };
        let clocks = Clocks::exact(now).enter();
        without_logging(|| {
            tear_down(true, || {
                drop((self.script.take(), self.phases.take_running()));
            });
        });
        drop(clocks);
        without_logging(|| self.executors.stop_all());
        // No step has seen a panic that the script has caught at its end, or one of a blocking
        // thread that has outlasted the run.
        let result = result.and_then(|()| self.check_panic());
        without_logging(|| drop(self));
        ClockLoop::clear();
        match result {
            Ok(()) => Ok(report),
            Err(cause) => Err(SimulationError {
                cause,
                report: Box::new(report),
            }),
        }
    }

    /// Runs one step, and returns whether the run has finished.
    fn step(&mut self) -> Result<bool, Cause> {
        let now = self.run.lock().now;
        let _clocks = Clocks::exact(now).enter();
        let mut triggers = std::mem::take(&mut self.run.lock().observations.triggers);
        triggers.retain(|(node, _)| !self.run.lock().host(*node).is_spared);
        self.injector.aim(now, &triggers);
        self.phases.advance(&mut self.injector)?;
        self.inject_due();
        self.phases.end_plan_if_due(&mut self.injector);
        self.inject_due();
        self.run_workloads()?;
        self.run_script()?;
        self.run.lock().supervise_terminations();
        self.run.lock().restart_exited_replicas();
        let actions = std::mem::take(&mut self.run.lock().actions);
        for (node, action) in actions {
            self.execute_action(node, action);
        }
        let requested = std::mem::take(&mut self.run.lock().requested_faults);
        requested.iter().for_each(|fault| self.inject(fault));
        self.run.lock().record_conditions();

        if !self.is_waiting() && (self.has_awaited_work() || self.is_past_deadline(now)) {
            return Ok(true);
        }
        if self.is_past_deadline(now) {
            return Err(Cause::Timeout {
                limit: self.simulation.duration,
                running: self.still_running(),
            });
        }
        let next_fault = self.time_to_next_fault(now);
        let step = AssertUnwindSafe(|| self.executors.step(self.stride, next_fault));
        let stepped = std::panic::catch_unwind(step);
        self.check_failure()?;
        let Ok(step) = stepped else {
            return Err(Cause::Setup("an executor panicked".to_owned()));
        };
        let mut state = self.run.lock();
        state.now = now + step;
        state.exchange_packets();
        Ok(false)
    }

    fn inject_due(&mut self) {
        while let Some(fault) = self.injector.pop_due(&self.run) {
            let index = self.run.lock().recorded.len();
            self.inject(&fault);
            let event = self.run.lock().recorded[index].clone();
            self.injected.events.push(event);
        }
    }

    fn run_workloads(&mut self) -> Result<(), Cause> {
        let poll = AssertUnwindSafe(|| self.phases.poll_workloads());
        std::panic::catch_unwind(poll).unwrap_or_else(|_| self.check_failure())
    }

    /// Returns the time until the next fault, rounded up to whole milliseconds.
    fn time_to_next_fault(&self, now: SimTime) -> Duration {
        let next = self.injector.next_at();
        let millis = next.since(now).as_nanos().div_ceil(1_000_000);
        u64::try_from(millis).map_or(Duration::MAX, Duration::from_millis)
    }

    fn is_past_deadline(&self, now: SimTime) -> bool {
        now >= SimTime::from(self.simulation.duration.min(self.simulation.stop_at))
    }

    fn has_awaited_work(&self) -> bool {
        self.simulation.script.is_some()
            || !self.simulation.workloads.is_empty()
            || self.simulation.hosts.iter().any(|host| host.awaited)
    }

    fn is_waiting(&self) -> bool {
        self.script.is_some()
            || self.phases.has_running_workloads()
            || self.phases.awaits_deployment()
            || self.run.lock().hosts.iter().any(HostState::is_waited_for)
    }

    fn still_running(&self) -> Vec<String> {
        let workloads = self.phases.describe_running();
        let state = self.run.lock();
        let hosts = state.hosts.iter().filter(|host| host.is_waited_for());
        let script = self.script.is_some().then(|| "script".to_owned());
        let named = |host: &HostState| {
            if host.fenced {
                format!("{} (down)", host.name)
            } else {
                host.name.to_string()
            }
        };
        hosts.map(named).chain(script).chain(workloads).collect()
    }

    fn run_script(&mut self) -> Result<(), Cause> {
        if let Some(script) = &mut self.script {
            reset_clock_reads();
            let mut context = Context::from_waker(Waker::noop());
            let poll = AssertUnwindSafe(|| script.as_mut().poll(&mut context));
            match std::panic::catch_unwind(poll) {
                Ok(Poll::Pending) => {}
                Ok(Poll::Ready(())) => self.script = None,
                Err(_) => self.check_failure()?,
            }
        }
        Ok(())
    }

    fn check_panic(&self) -> Result<(), Cause> {
        let Some(PanicReport {
            message,
            location,
            executor,
        }) = self.panics.take()
        else {
            return Ok(());
        };
        let state = self.run.lock();
        let host = executor.and_then(|executor| state.host_of_executor(executor));
        Err(Cause::Panic {
            host: host.map(|node| state.host(node).name.to_string()),
            message: with_advice(message),
            location,
        })
    }

    /// Returns an error if a task has panicked, replicas have diverged, a host is in a busy loop or
    /// an application has failed.
    fn check_failure(&mut self) -> Result<(), Cause> {
        self.check_panic()?;
        let mut state = self.run.lock();
        if let Some(StateMismatch { hosts, entry }) = state.divergence_check.mismatch.take()
            && !self.simulation.states_may_differ
        {
            let hosts = hosts.map(|node| state.host(node).name.to_string());
            return Err(Cause::StatesDiffer { hosts, entry });
        }
        for host in &mut state.hosts {
            if host.spins {
                let host = host.name.to_string();
                return Err(Cause::BusyLoop { host });
            }
            if let Some(error) = host.error.take() {
                return Err(Cause::App {
                    host: host.name.to_string(),
                    error,
                });
            }
        }
        Ok(())
    }

    fn inject(&mut self, fault: &Fault) {
        let fault = &match fault {
            // `CrashAfter` counts the outputs of a sans-IO state machine. A host has no such
            // outputs, so it crashes immediately.
            Fault::CrashAfter(node, _) => Fault::Crash(*node),
            other => other.clone(),
        };
        let now = {
            let mut state = self.run.lock();
            state.faults.apply(fault);
            state.record_fault(fault.clone());
            self.stride = stride(state.faults.least_latency());
            state.now
        };
        // Do not log the initial network settings as a fault.
        if now > SimTime::ZERO && tracing::enabled!(tracing::Level::INFO) {
            let hosts = self.simulation.hosts.iter();
            let hosts: Vec<_> = hosts.map(|host| host.name.clone()).collect();
            tracing::info!("fault: {}", fault.describe(&hosts));
        }
        // The schedule may have been generated for more hosts.
        let hosts = self.simulation.hosts.len();
        if fault.node().is_some_and(|node| node.0 as usize >= hosts) {
            return;
        }
        if let Some(node) = fault.node() {
            self.run.lock().apply_to_restart(node, fault);
        }
        match *fault {
            Fault::Crash(node) | Fault::CrashAfter(node, _) => self.crash(node),
            Fault::Terminate(node) => self.terminate(node),
            Fault::Restart(node) => {
                if self.run.lock().request_restart(node) {
                    self.restart(node);
                }
            }
            Fault::Pause(node) => {
                let mut state = self.run.lock();
                let host = state.host_mut(node);
                host.paused = !host.fenced;
            }
            Fault::Resume(node) => self.run.lock().host_mut(node).paused = false,
            Fault::SlowNode(node, cost) => self.run.lock().host_mut(node).cpu.slow_down(cost),
            Fault::Drift(node, ppm) => self.run.lock().host_mut(node).clock.set_drift(now, ppm),
            Fault::Jump(node, micros) => self.run.lock().host_mut(node).clock.jump(micros),
            Fault::Buggify(is_enabled) => self.run.lock().buggify.is_enabled = is_enabled,
            // The fault layer has already applied these faults.
            Fault::PartitionOneWay(..)
            | Fault::Partition(..)
            | Fault::RepairOneWay(..)
            | Fault::Repair(..)
            | Fault::EndPartitionOneWay(..)
            | Fault::EndPartition(..)
            | Fault::RepairAll
            | Fault::Links(_)
            | Fault::Path(..) => {}
            Fault::FailSync(node) => self.disk(node).fail_next_sync(),
            Fault::FailWrite(node) => self.disk(node).fail_next_write(),
            Fault::FailRead(node) => self.disk(node).fail_next_read(),
            Fault::Corrupt(node, bits) => self.run.lock().host(node).disk.corrupt_all(bits),
            Fault::SlowDisk(node, times) => self.disk(node).slow_down(times),
            Fault::HangEventReads(node, hangs) => self.disk(node).hang_event_reads(hangs),
            Fault::FillDisk(node) => self.disk(node).set_full(true),
            Fault::FreeDisk(node) => self.disk(node).set_full(false),
            Fault::ForgetMappings(node) => {
                if let Some(router) = self.run.lock().routers.get_mut(&node) {
                    router.clear_mappings();
                }
            }
            Fault::Relocate(node) => {
                let mut state = self.run.lock();
                state.addresses.relocate(node);
                // The new network has a different NAT.
                if let Some(router) = state.routers.get_mut(&node) {
                    router.clear_mappings();
                }
            }
        }
    }

    fn execute_action(&mut self, node: NodeIndex, action: HostAction) {
        let name = &self.simulation.hosts[node.0 as usize].name;
        let text = format!("orchestrator: {action:?} {name}");
        tracing::info!("{text}");
        Control(self.run.clone()).note(&text);
        match action {
            HostAction::Start => self.restart(node),
            HostAction::Kill => self.crash(node),
            HostAction::ChangeAddress => self.run.lock().addresses.relocate(node),
            HostAction::WipeDisk => self.run.lock().wipe_disk(node),
        }
    }

    fn disk(&self, node: NodeIndex) -> SimDisk {
        self.run.lock().host(node).disk.clone()
    }

    /// Crashes a host. The host is marked as crashed (fenced) before its tasks are dropped, so
    /// their destructors have no effect.
    fn crash(&mut self, node: NodeIndex) {
        let was_up = {
            let mut state = self.run.lock();
            let host = state.host_mut(node);
            host.paused = false;
            host.finished = false;
            host.cpu.clear();
            !std::mem::replace(&mut host.fenced, true)
        };
        if was_up {
            self.run.lock().record_crash(node);
            self.run.lock().host_mut(node).disk.crash();
            without_logging(|| self.executors.stop(node));
        }
    }

    fn terminate(&mut self, node: NodeIndex) {
        match self.simulation.hosts[node.0 as usize].deployment {
            Some(_) => self.run.terminate_replica(node),
            None => self.crash(node),
        }
    }

    fn restart(&mut self, node: NodeIndex) {
        {
            let mut state = self.run.lock();
            let host = state.host_mut(node);
            if !host.fenced {
                return;
            }
            host.boot += 1;
            host.fenced = false;
        }
        self.executors.start(node);
    }
}

/// Calls `body` with logging disabled. Otherwise the destructors of a crashed host would log a
/// graceful shutdown that never happened.
fn without_logging(body: impl FnOnce()) {
    tracing::subscriber::with_default(NoSubscriber::default(), body);
}

/// Returns the longest step, in whole milliseconds, for the minimum packet latency.
fn stride(least_latency: Duration) -> Duration {
    whole_millis(least_latency.clamp(STEP_MIN, STEP_MAX))
}

/// Runs one boot of a host. The future never completes, so that spawned tasks keep running after
/// the application has returned.
pub(super) async fn run_host(run: Run, node: NodeIndex, app: App) {
    watch_blocking_threads();
    let (boot, key) = {
        let mut state = run.lock();
        state.host_mut(node).executor = Some(tokio::runtime::Handle::current().id());
        let key = match state.host(node) {
            HostState {
                boot: 0,
                retains_key: true,
                ..
            } => StartKey::NewAndStable,
            HostState { boot: 0, .. } => StartKey::New,
            HostState {
                retains_key: true, ..
            } => StartKey::Retained,
            _ => StartKey::Generated,
        };
        (state.begin_boot(node), key)
    };
    let runtime: Arc<dyn Backend> = Arc::new(SimRuntime::new(run.clone(), boot));
    let result = HostTask::new(run.clone(), boot, app(runtime, key)).await;
    finish(&run, boot, result);
    std::future::pending::<()>().await;
}

fn finish(run: &Run, boot: BootId, result: AppResult) {
    let mut state = run.lock();
    let now = state.sim_time(boot);
    let digest = u64::from(result.is_ok());
    let describe = || format!("{result:?}");
    state
        .trace
        .record(now, boot.node, EventKind::Finish, digest, describe);
    let host = state.host_mut(boot.node);
    host.finished = true;
    host.error = result.err();
}
