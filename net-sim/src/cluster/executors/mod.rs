//! The executors of the hosts: one of tokio's for each, whose clock stands still while anything can run.
//!
//! Tokio does not tell when its next timer is due. So a host that may have such timers is run in every step ([`Stepped`]), and
//! one that has none only when something is due ([`Due`]).

mod application;
mod due;
mod stepped;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use self::application::Application;
pub(super) use self::due::Due;
pub(super) use self::stepped::Stepped;
use super::pulse::Pulse;
use super::running::run_host;
use super::simulation::App;
use super::state::Run;
use crate::NodeIndex;
use crate::time::SimTime;

/// Runs all hosts of a run, on one thread.
pub(super) trait Executors {
    /// Starts the application of a host, from its beginning.
    fn start(&mut self, node: NodeIndex);

    /// Ends all that runs on the host. Destructors run meanwhile.
    fn stop(&mut self, node: NodeIndex);

    /// Lets the hosts run one after the other, each for so long, in whole milliseconds. Gives how long they ran.
    fn step(&mut self, duration: Duration) -> Duration;
}

/// Runs one life of one host.
pub(super) trait Executor {
    /// An executor that begins to run `application` at `now`.
    fn new(now: SimTime, application: Application) -> Self;

    /// Lets the host run from `now` on for so long.
    fn step(&mut self, run: &Run, now: SimTime, duration: Duration);
}

/// The executors of a run, in whose hands the hosts' time is.
pub(super) struct OwnExecutors<E> {
    run: Run,
    pulse: Arc<Pulse>,
    hosts: Vec<(App, Option<E>)>,
}

impl<E> OwnExecutors<E> {
    pub(super) fn new(run: &Run, pulse: Arc<Pulse>, apps: impl Iterator<Item = App>) -> Self {
        Self {
            run: run.clone(),
            pulse,
            hosts: apps.map(|app| (app, None)).collect(),
        }
    }
}

impl<E: Executor> Executors for OwnExecutors<E> {
    fn start(&mut self, node: NodeIndex) {
        let (app, executor) = &mut self.hosts[node.0 as usize];
        let application = Application::new(run_host(self.run.clone(), node, app.clone()));
        let now = self.run.lock().now;
        *executor = Some(E::new(now, application));
    }

    fn stop(&mut self, node: NodeIndex) {
        self.hosts[node.0 as usize].1 = None;
    }

    fn step(&mut self, duration: Duration) -> Duration {
        let now = self.run.lock().now;
        for (node, (_, executor)) in (0..).map(NodeIndex).zip(&mut self.hosts) {
            if let Some(executor) = executor {
                self.pulse.is_at(node, now);
                executor.step(&self.run, now, duration);
            }
        }
        duration
    }
}
