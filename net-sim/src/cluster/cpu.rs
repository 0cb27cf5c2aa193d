//! The simulated CPU of a slow host.

use std::time::Duration;

use crate::time::SimTime;

/// A CPU that runs one task poll at a time. By default, a poll takes no time.
#[derive(Debug, Default)]
pub(super) struct SimCpu {
    /// The duration of each poll.
    cost: Duration,
    busy_until: SimTime,
}

impl SimCpu {
    /// Sets the duration of future polls. Polls that are already queued keep their slots.
    pub(super) const fn slow_down(&mut self, cost: Duration) {
        self.cost = cost;
    }

    pub(super) const fn is_slow(&self) -> bool {
        !self.cost.is_zero()
    }

    pub(super) fn has_queued_polls(&self, now: SimTime) -> bool {
        self.busy_until > now
    }

    /// Queues a poll and returns the time at which it completes.
    pub(super) fn enqueue(&mut self, now: SimTime) -> SimTime {
        self.busy_until = self.busy_until.max(now) + self.cost;
        self.busy_until
    }

    /// Discards the queued polls after a crash. The CPU remains slow.
    pub(super) const fn clear(&mut self) {
        self.busy_until = SimTime::ZERO;
    }
}
