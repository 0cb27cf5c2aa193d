//! An executor with timers of our own, which is run only when one of them is due or a task has been woken.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use tokio::runtime::{Builder, Runtime, RuntimeMetrics};

use super::application::Signal;
use super::{Application, Executor};
use crate::cluster::present::Present;
use crate::cluster::state::Run;
use crate::cluster::timers::Timers;
use crate::time::SimTime;

pub(in crate::cluster) struct Due {
    // Dropped first: it ends the tasks, also those that the application's own have left behind.
    runtime: Runtime,
    application: Application,
    metrics: RuntimeMetrics,
    timers: Timers,
    /// No task can run any more.
    idle: Arc<Signal>,
    /// When the host ran last.
    now: SimTime,
}

impl Executor for Due {
    fn new(now: SimTime, application: Application) -> Self {
        let idle = Signal::new();
        let parks = idle.clone();
        // Without a driver of timers: one of tokio's panics, and is not left waiting for a host that nothing runs.
        let runtime = Builder::new_current_thread()
            .start_paused(true)
            .on_thread_park(move || parks.wake_by_ref())
            .build();
        let runtime = runtime.expect("an executor without input and output needs nothing");
        runtime.block_on(poll_fn(|cx| {
            idle.goes_to(cx.waker());
            application.woken.goes_to(cx.waker());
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

    fn step(&mut self, _: &Run, now: SimTime, duration: Duration) {
        if self.is_woken() {
            self.run_at(now);
        }
        while let Some(due) = self.timers.next_before(now + duration) {
            self.run_at(due.max(now).max(self.now));
        }
    }
}

impl Due {
    /// Whether the script, a fault or another host has woken a task.
    fn is_woken(&self) -> bool {
        self.application.woken.is_set() || self.metrics.global_queue_depth() > 0
    }

    /// Sets the timers off that are due by `now`, and runs the tasks until all of them wait.
    fn run_at(&mut self, now: SimTime) {
        self.set_clock(now);
        let (_present, _timers) = (Present::is(now), self.timers.enter());
        self.runtime.block_on(poll_fn(|_| {
            if self.idle.take() {
                return Poll::Ready(());
            }
            self.timers.set_off(now);
            self.application.run();
            Poll::Pending
        }));
    }

    /// Keeps tokio's clock right, for applications that read it.
    fn set_clock(&mut self, now: SimTime) {
        let passed = now.since(std::mem::replace(&mut self.now, now));
        let _context = self.runtime.enter();
        // The first poll moves the clock. The rest is a yield.
        let advance = pin!(tokio::time::advance(passed));
        let _ = advance.poll(&mut Context::from_waker(Waker::noop()));
    }
}

impl Drop for Due {
    fn drop(&mut self) {
        // The executor holds the signal, which must not hold the executor in turn.
        self.idle.goes_to(Waker::noop());
    }
}
