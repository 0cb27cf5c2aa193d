//! The executors of the hosts. Each host has a tokio runtime with a paused clock.
//!
//! Tokio does not expose the deadline of its next timer, so a host that may use tokio's timers runs
//! in every step ([`TurmoilExecutor`]). Any other host runs only if a task is due
//! ([`OnDemandExecutor`]).

mod application;
mod on_demand;
#[cfg(test)]
mod tests;
mod turmoil;

use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::LocalSet;

use self::on_demand::OnDemandExecutor;
use self::turmoil::TurmoilExecutor;
use super::operations::SCRIPT;
use super::panics::{ignore_blocking_threads, tear_down};
use super::running::run_host;
use super::simulation::{App, LocalFuture, Simulation};
use super::state::Run;
use super::watchdog::Watchdog;
use crate::NodeIndex;
use crate::intercept::{Clocks, Readings};
use crate::isolation::threads;
use crate::time::SimTime;

/// Runs one host from its start until it crashes.
trait Executor {
    /// Runs the host from `now` for `duration`.
    ///
    /// If the host was paused, its clock first jumps to `now`.
    fn step(&mut self, run: &Run, now: SimTime, duration: Duration);

    /// Returns the tokio runtime of the host, if it has been created.
    fn runtime(&self) -> Option<&Handle>;
}

/// The parameters with which an executor starts a host.
struct BootParams {
    now: SimTime,
    /// The clocks of the host, at which tokio's clock must start. Applications convert between the
    /// two kinds of `Instant`.
    readings: Readings,
    /// The seed of turmoil, which would otherwise use the randomness of the operating system.
    seed: u64,
    main: LocalFuture<()>,
}

/// Runs all hosts of a simulation sequentially on one thread.
pub(super) struct Executors {
    run: Run,
    watchdog: Watchdog,
    uses_turmoil: bool,
    /// The fixed step length that turmoil requires, because it cannot change its tick. The first
    /// step determines the value.
    tick: Option<Duration>,
    hosts: Vec<(App, Option<Box<dyn Executor>>)>,
}

impl Executors {
    pub(super) fn new(simulation: &Simulation, run: &Run) -> Self {
        let hosts = simulation.hosts.iter();
        Self {
            run: run.clone(),
            watchdog: Watchdog::start(simulation),
            uses_turmoil: simulation.has_tokio_timers,
            tick: None,
            hosts: hosts.map(|host| (host.app.clone(), None)).collect(),
        }
    }

    /// Starts the application of a host from its beginning.
    pub(super) fn start(&mut self, node: NodeIndex) {
        let (app, executor) = &mut self.hosts[node.0 as usize];
        let probe = self.watchdog.probe.clone();
        let main = run_host(self.run.clone(), node, app.clone());
        let boot = {
            let state = self.run.lock();
            let host = state.host(node);
            let label = format!("tokio of {} in boot {}", host.name, host.boot);
            BootParams {
                now: state.now,
                readings: Readings::of(&host.clock, state.now),
                seed: rand::Rng::next_u64(&mut state.streams.stream(&label)),
                main: Box::pin(async move {
                    probe.register(node);
                    main.await;
                }),
            }
        };
        *executor = Some(if self.uses_turmoil {
            Box::new(TurmoilExecutor::new(boot))
        } else {
            Box::new(OnDemandExecutor::new(boot))
        });
    }

    /// Drops all tasks of a host, and closes its TCP connections and UDP ports.
    pub(super) fn stop(&mut self, node: NodeIndex) {
        self.run.lock().wire.close_all(node);
        self.run.lock().select_sockets(node);
        if let Some(executor) = self.hosts[node.0 as usize].1.take() {
            // The threads of `spawn_blocking` exit with their runtime.
            threads::sample();
            // Destructors may spawn tasks or create timers, which requires a runtime.
            let runtime = executor.runtime().cloned();
            let _context = runtime.as_ref().map(Handle::enter);
            let state = self.run.lock();
            let clock = state.host(node).clock;
            let has_exited = state.host(node).has_exited;
            // At the end of the run, a thread's panic still counts, however slow the thread is.
            if let Some(runtime) = runtime.as_ref().filter(|_| !has_exited && !state.is_over) {
                ignore_blocking_threads(runtime);
            }
            // The tasks may have run until the end of the step in which the run has failed.
            let now = if state.is_over {
                state.now + state.step
            } else {
                state.now
            };
            drop(state);
            let _clocks = Clocks::Fixed(Readings::of(&clock, now)).enter();
            tear_down(!has_exited, || {
                // This set receives the tasks of `spawn_local`, and never runs them.
                let tasks = LocalSet::new();
                let _local = tasks.enter();
                drop(executor);
            });
        }
        self.run.lock().discard_connections(node);
    }

    /// Stops all hosts, and waits for their blocking threads.
    pub(super) fn stop_all(&mut self) {
        let nodes = (0..).map(NodeIndex).take(self.hosts.len());
        nodes.for_each(|node| self.stop(node));
    }

    /// Runs each host that is not paused for one step, and returns the length of that step.
    ///
    /// `stride` is the longest step that the network's latency permits, and `next_fault` is the
    /// time until the next fault. The step lasts for the shorter of the two. With turmoil, every
    /// step has the same length as the first.
    pub(super) fn step(&mut self, stride: Duration, next_fault: Duration) -> Duration {
        let duration = if self.uses_turmoil {
            *self.tick.get_or_insert(stride)
        } else {
            stride.min(next_fault)
        };
        for (node, (_, executor)) in (0..).map(NodeIndex).zip(&mut self.hosts) {
            let Some(executor) = executor else { continue };
            let mut state = self.run.lock();
            if state.host(node).paused {
                state.effects.step_skipped(node);
                continue;
            }
            state.step = duration;
            state.select_sockets(node);
            let now = state.now;
            let _clocks = Clocks::Host(state.host(node).clock, now).enter();
            drop(state);
            self.watchdog.probe.update(node, now);
            executor.step(&self.run, now, duration);
            self.watchdog.probe.update(SCRIPT, now + duration);
        }
        duration
    }
}

impl Drop for Executors {
    fn drop(&mut self) {
        // Stop the hosts now, while the socket stacks are still installed on this thread. The
        // destructors of sockets require those stacks.
        self.stop_all();
        self.run.lock().fabric = None;
    }
}

/// Moves the paused clock of a runtime forward without running its tasks.
fn advance_clock(runtime: &Handle, by: Duration) {
    let _context = runtime.enter();
    // The first poll moves the clock. The rest of the future only yields.
    let advance = std::pin::pin!(tokio::time::advance(by));
    let _ = advance.poll(&mut std::task::Context::from_waker(std::task::Waker::noop()));
}
