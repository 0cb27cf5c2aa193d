//! An executor with tokio's timers, which is run in every step.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::time::{Sleep, sleep_until};

use super::{Application, Executor};
use crate::cluster::alarm::Reading;
use crate::cluster::state::Run;
use crate::time::SimTime;

pub(in crate::cluster) struct Stepped {
    // Dropped first: it ends the tasks, also those that the application's own have left behind.
    runtime: Runtime,
    application: Application,
    /// Ends each step. Between steps its deadline is the present, by the executor's clock.
    end: Pin<Box<Sleep>>,
}

impl Executor for Stepped {
    #[expect(
        clippy::disallowed_methods,
        reason = "the executor of a host has the simulated clock"
    )]
    fn new(_: SimTime, application: Application) -> Self {
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build();
        let runtime = runtime.expect("an executor without input and output needs nothing");
        let end = {
            let _context = runtime.enter();
            Box::pin(sleep_until(Reading::now()))
        };
        Self {
            runtime,
            application,
            end,
        }
    }

    fn step(&mut self, run: &Run, _: SimTime, duration: Duration) {
        let begun = self.end.deadline();
        run.lock().stepped_at = Some(begun);
        let mut until = Some(begun + duration);
        self.runtime.block_on(poll_fn(|cx| {
            if let Some(until) = until.take() {
                self.end.as_mut().reset(until);
                self.application.woken.goes_to(cx.waker());
            }
            if self.end.as_mut().poll(cx).is_ready() {
                return Poll::Ready(());
            }
            self.application.run();
            Poll::Pending
        }));
        run.lock().stepped_at = None;
    }
}
