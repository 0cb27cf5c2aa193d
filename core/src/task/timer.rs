//! A timer for tasks whose deadline changes with every message.

use std::sync::Arc;

use smalti_base::time::Instant;

use crate::runtime::{BoxFuture, TimeSource};

/// A timer whose deadline is cheap to postpone. It re-arms the runtime's timer only if the deadline
/// moves to an earlier time, or if the runtime's timer fires before the current deadline.
///
/// Most messages postpone a deadline. Re-arming for each message would cost an allocation and a
/// lock, and could wake the timer thread.
pub(crate) struct Timer {
    clock: Arc<dyn TimeSource>,
    set: Option<(Instant, BoxFuture<'static, ()>)>,
}

impl Timer {
    pub(crate) fn new(clock: Arc<dyn TimeSource>) -> Self {
        Self { clock, set: None }
    }

    /// Waits until the instant in `deadline`, and returns the label that accompanies it. Never
    /// completes if `deadline` is `None`. This method is cancel safe.
    pub(crate) async fn until(
        &mut self,
        deadline: Option<(Instant, &'static str)>,
    ) -> &'static str {
        let Some((deadline, reason)) = deadline else {
            self.set = None;
            return std::future::pending().await;
        };
        loop {
            self.set.take_if(|(set_for, _)| deadline < *set_for);
            let set = || (deadline, self.clock.sleep_until(deadline, reason));
            let (set_for, sleep) = self.set.get_or_insert_with(set);
            sleep.await;
            let is_due = *set_for == deadline;
            self.set = None;
            if is_due {
                return reason;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;
    use std::sync::atomic::AtomicU64;
    use std::sync::atomic::Ordering::Relaxed;
    use std::task::{Context, Poll, Waker};

    use smalti_base::time::WallTime;

    use super::*;

    /// A manually advanced clock that counts its timers.
    #[derive(Default)]
    struct ManualClock {
        now: Arc<AtomicU64>,
        timers: AtomicU64,
    }

    impl TimeSource for ManualClock {
        fn now(&self) -> Instant {
            Instant::from_nanos(self.now.load(Relaxed))
        }

        fn wall(&self) -> WallTime {
            WallTime::from_micros(0)
        }

        fn sleep_until(&self, deadline: Instant, _: &'static str) -> BoxFuture<'static, ()> {
            self.timers.fetch_add(1, Relaxed);
            let now = self.now.clone();
            Box::pin(poll_fn(move |_| {
                if deadline.as_nanos() <= now.load(Relaxed) {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            }))
        }
    }

    #[test]
    fn moving_deadline_needs_few_runtime_timers() {
        let clock = Arc::new(ManualClock::default());
        let mut timer = Timer::new(clock.clone());
        for (now, deadline, is_due, timers) in [
            (0, Some(10), false, 1),
            (5, Some(15), false, 1),
            (9, Some(19), false, 1),
            (10, Some(19), false, 2),
            (11, Some(12), false, 3),
            (12, Some(12), true, 3),
            (13, Some(20), false, 4),
            (30, Some(25), true, 5),
            (30, Some(40), false, 6),
            (50, None, false, 6),
        ] {
            clock.now.store(now, Relaxed);
            let until = pin!(timer.until(deadline.map(|at| (Instant::from_nanos(at), "test"))));
            let polled = until.poll(&mut Context::from_waker(Waker::noop()));
            let seen = (polled.is_ready(), clock.timers.load(Relaxed));
            assert_eq!(seen, (is_due, timers), "at {now}");
        }
    }
}
