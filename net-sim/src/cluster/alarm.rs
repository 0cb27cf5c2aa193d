//! A resettable timer that works on both kinds of executor.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::time::Sleep;

use super::timers::Timer;
use crate::time::SimTime;

/// An instant on the clock of a host's executor. Only differences are meaningful, because the
/// origin comes from the real clock.
#[expect(
    clippy::disallowed_types,
    reason = "the executor's clock is the simulated one"
)]
pub(super) type Reading = tokio::time::Instant;

#[derive(Default)]
pub(super) struct Alarm {
    /// The underlying timer, which belongs to the host that first polled the alarm.
    timer: Option<Kind>,
    set_for: SimTime,
}

enum Kind {
    Tokio(Pin<Box<Sleep>>),
    Own(Timer),
}

impl Alarm {
    /// Returns `Ready` if `at` has been reached, and otherwise wakes the caller at `at`. This
    /// replaces any previous deadline.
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

    /// Moves the deadline to `at` if that is earlier than the current deadline. Any host may call
    /// this method.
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
