//! A timer of a host that can be set again.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::time::Sleep;

use crate::time::SimTime;

/// A time by the clock of a host's executor. Only differences count: where it begins is the real clock's, which shows nowhere.
#[expect(
    clippy::disallowed_types,
    reason = "the executor's clock is the simulated one"
)]
pub(super) type Reading = tokio::time::Instant;

#[derive(Default)]
pub(super) struct Alarm {
    sleep: Option<Pin<Box<Sleep>>>,
    set_for: SimTime,
}

impl Alarm {
    /// Completes at `at`, or wakes the caller then. It was set for another time before, or for the same.
    #[expect(
        clippy::disallowed_methods,
        reason = "the executor of a host has the simulated clock"
    )]
    pub(super) fn poll_at(&mut self, cx: &mut Context<'_>, now: SimTime, at: SimTime) -> Poll<()> {
        if at <= now {
            return Poll::Ready(());
        }
        if at == SimTime::NEVER {
            return Poll::Pending;
        }
        let deadline = || Reading::now() + at.since(now);
        let sleep = match &mut self.sleep {
            Some(sleep) => {
                if self.set_for != at {
                    sleep.as_mut().reset(deadline());
                }
                sleep
            }
            none => none.insert(Box::pin(tokio::time::sleep_until(deadline()))),
        };
        self.set_for = at;
        sleep.as_mut().poll(cx)
    }

    /// Wakes the waiting task at `at`, where that is sooner than it is set for. Any host may call this.
    pub(super) fn hasten(&mut self, at: SimTime) {
        if let Some(sleep) = &mut self.sleep
            && at < self.set_for
        {
            let deadline = sleep.deadline() - self.set_for.since(at);
            sleep.as_mut().reset(deadline);
            self.set_for = at;
        }
    }
}
