//! A timer of a host that can be set again.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::time::Sleep;

use super::timers::Timer;
use crate::time::SimTime;

/// A time by the clock of a host's executor. Only differences count: where it begins is the real clock's, which shows nowhere.
#[expect(
    clippy::disallowed_types,
    reason = "the executor's clock is the simulated one"
)]
pub(super) type Reading = tokio::time::Instant;

#[derive(Default)]
pub(super) struct Alarm {
    /// Of the host on which it was polled first.
    timer: Option<Kind>,
    set_for: SimTime,
}

enum Kind {
    Tokio(Pin<Box<Sleep>>),
    Own(Timer),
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
        let has_moved = std::mem::replace(&mut self.set_for, at) != at && self.timer.is_some();
        let timer = self
            .timer
            .get_or_insert_with(|| match Timer::of_this_host() {
                Some(timer) => Kind::Own(timer),
                None => Kind::Tokio(Box::pin(tokio::time::sleep_until(deadline()))),
            });
        match timer {
            Kind::Tokio(sleep) => {
                if has_moved {
                    sleep.as_mut().reset(deadline());
                }
                sleep.as_mut().poll(cx)
            }
            Kind::Own(timer) => {
                timer.set(at, cx.waker());
                Poll::Pending
            }
        }
    }

    /// Wakes the waiting task at `at`, where that is sooner than it is set for. Any host may call this.
    pub(super) fn hasten(&mut self, at: SimTime) {
        let Some(timer) = self.timer.as_mut().filter(|_| at < self.set_for) else {
            return;
        };
        match timer {
            Kind::Tokio(sleep) => {
                let deadline = sleep.deadline() - self.set_for.since(at);
                sleep.as_mut().reset(deadline);
            }
            Kind::Own(timer) => timer.move_to(at),
        }
        self.set_for = at;
    }
}
