//! A resettable timer that works with and without tokio's timers.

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
pub(super) type ExecutorInstant = tokio::time::Instant;

#[derive(Default)]
pub(super) struct Alarm {
    /// The underlying timer, which belongs to the host that first polled the alarm.
    timer: Option<TimerKind>,
    armed_for: SimTime,
}

enum TimerKind {
    Tokio(Pin<Box<Sleep>>),
    Simulated(Timer),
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
        let deadline = || ExecutorInstant::now() + at.since(now);
        let has_moved = std::mem::replace(&mut self.armed_for, at) != at && self.timer.is_some();
        let timer = self
            .timer
            .get_or_insert_with(|| match Timer::on_current_host() {
                Some(timer) => TimerKind::Simulated(timer),
                None => TimerKind::Tokio(Box::pin(tokio::time::sleep_until(deadline()))),
            });
        match timer {
            TimerKind::Tokio(sleep) => {
                if has_moved {
                    sleep.as_mut().reset(deadline());
                }
                sleep.as_mut().poll(cx)
            }
            TimerKind::Simulated(timer) => {
                timer.set(at, cx.waker());
                Poll::Pending
            }
        }
    }

    /// Moves the deadline to `at` if that is earlier than the current deadline. Any host may call
    /// this method.
    pub(super) fn advance_to(&mut self, at: SimTime) {
        let Some(timer) = self.timer.as_mut().filter(|_| at < self.armed_for) else {
            return;
        };
        match timer {
            TimerKind::Tokio(sleep) => {
                let deadline = sleep.deadline() - self.armed_for.since(at);
                sleep.as_mut().reset(deadline);
            }
            TimerKind::Simulated(timer) => timer.move_to(at),
        }
        self.armed_for = at;
    }
}
