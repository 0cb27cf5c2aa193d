//! Drops a future at each point at which a timeout or `select!` could cancel it.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use smalti_sim::AppResult;

/// A future that is still pending after this many polls fails the test.
const POLLS_MAX: usize = 100;

/// A point in the lifetime of a future.
pub(crate) struct DropPoint {
    polls: usize,
    /// Whether to wait for the next wakeup before dropping the future. At that point, the awaited
    /// event has happened but the future has not yet seen it.
    awaits_wakeup: bool,
    has_completed: Cell<bool>,
}

impl DropPoint {
    /// Runs `future` up to this point and drops it. Returns the output if it completes earlier.
    pub(crate) async fn run<F: Future>(&self, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        let mut remaining = self.polls;
        let output = poll_fn(|cx| {
            if remaining == 0 {
                return Poll::Ready(None);
            }
            remaining -= 1;
            match future.as_mut().poll(cx) {
                Poll::Ready(output) => Poll::Ready(Some(output)),
                Poll::Pending if remaining == 0 && !self.awaits_wakeup => Poll::Ready(None),
                Poll::Pending => Poll::Pending,
            }
        });
        let output = output.await;
        self.has_completed.set(output.is_some());
        output
    }
}

/// Calls `attempt` repeatedly, with a drop point after 0 polls, 1 poll, 2 polls and so on. Stops
/// once the future that `attempt` passes to [`DropPoint::run`] completes before it is dropped.
pub(crate) async fn at_every_poll(
    mut attempt: impl AsyncFnMut(&DropPoint) -> AppResult,
) -> AppResult {
    let later = (1..=POLLS_MAX).flat_map(|polls| [(polls, false), (polls, true)]);
    for (polls, awaits_wakeup) in [(0, false)].into_iter().chain(later) {
        let point = DropPoint {
            polls,
            awaits_wakeup,
            has_completed: Cell::new(false),
        };
        if let Err(error) = attempt(&point).await {
            let at = format!("{polls} polls (awaits wakeup: {awaits_wakeup})");
            return Err(format!("dropped after {at}: {error}").into());
        }
        if point.has_completed.get() {
            return Ok(());
        }
    }
    Err(format!("the future did not complete within {POLLS_MAX} polls").into())
}
