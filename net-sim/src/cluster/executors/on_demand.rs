//! An executor with simulated timers, which runs only if a timer is due or a task has been woken.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Wake, Waker};
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime, RuntimeMetrics};

use super::application::{Application, Signal};
use super::{BootParams, Executor, advance_clock};
use crate::cluster::cached_time::CachedTime;
use crate::cluster::state::Run;
use crate::cluster::timers::Timers;
use crate::intercept::Clocks;
use crate::time::SimTime;

pub(super) struct OnDemandExecutor {
    // The fields are dropped in this order. The runtime cancels the spawned tasks, and then waits
    // for its blocking threads, which may in turn wait for the application.
    application: Application,
    runtime: Runtime,
    metrics: RuntimeMetrics,
    timers: Timers,
    /// Set when no task is runnable.
    idle: Arc<Signal>,
    /// The time at which the host last ran.
    now: SimTime,
}

impl OnDemandExecutor {
    pub(super) fn new(
        BootParams {
            now,
            readings,
            main,
            ..
        }: BootParams,
    ) -> Self {
        let _clocks = Clocks::Fixed(readings).enter();
        let application = Application::new(main);
        let idle = Signal::new();
        let parks = idle.clone();
        // The timer driver is disabled, so a tokio timer panics instead of never firing.
        let mut builder = Builder::new_current_thread();
        builder.start_paused(true);
        builder.on_thread_park(move || parks.wake_by_ref());
        let runtime = builder.build();
        let runtime = runtime.expect("building a runtime without an I/O driver cannot fail");
        runtime.block_on(poll_fn(|cx| {
            idle.set_waker(cx.waker());
            application.woken.set_waker(cx.waker());
            Poll::Ready(())
        }));
        Self {
            metrics: runtime.metrics(),
            runtime,
            application,
            timers: Timers::default(),
            idle,
            now,
        }
    }
}

impl Executor for OnDemandExecutor {
    fn step(&mut self, _: &Run, now: SimTime, duration: Duration) {
        if self.is_woken() {
            self.run_at(now);
        }
        while let Some(due) = self.timers.next_before(now + duration) {
            self.run_at(due.max(now).max(self.now));
        }
    }

    fn runtime(&self) -> Option<&Handle> {
        Some(self.runtime.handle())
    }
}

impl OnDemandExecutor {
    /// Returns whether the script, a fault or another host has woken a task.
    fn is_woken(&self) -> bool {
        self.application.woken.is_set() || self.metrics.global_queue_depth() > 0
    }

    /// Fires the timers that are due by `now`, and runs the tasks until all are blocked.
    fn run_at(&mut self, now: SimTime) {
        // Advance tokio's clock, because applications may read it.
        let passed = now.since(std::mem::replace(&mut self.now, now));
        advance_clock(self.runtime.handle(), passed);
        let _cached_time = CachedTime::enter(now);
        let _timers = self.timers.enter();
        self.runtime.block_on(poll_fn(|_| {
            if self.idle.take() {
                return Poll::Ready(());
            }
            self.timers.fire_due(now);
            self.application.run();
            Poll::Pending
        }));
    }
}

impl Drop for OnDemandExecutor {
    fn drop(&mut self) {
        // Break the reference cycle between the runtime and the signal.
        self.idle.set_waker(Waker::noop());
    }
}
