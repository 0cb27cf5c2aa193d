//! The processor of a host that is slow.

use std::time::Duration;

use crate::time::SimTime;

/// Does one piece of work after the other. By default work takes no time.
#[derive(Debug, Default)]
pub(super) struct Processor {
    /// How long each piece of work takes.
    cost: Duration,
    busy_until: SimTime,
}

impl Processor {
    /// Each piece of work takes so long from now on. Work that waits keeps its turn.
    pub(super) const fn slow_down(&mut self, cost: Duration) {
        self.cost = cost;
    }

    pub(super) const fn is_slow(&self) -> bool {
        !self.cost.is_zero()
    }

    /// Takes on a piece of work, behind all others. Gives when it is done.
    pub(super) fn book(&mut self, now: SimTime) -> SimTime {
        self.busy_until = self.busy_until.max(now) + self.cost;
        self.busy_until
    }

    /// The host has crashed, and its work is gone. It stays as slow.
    pub(super) const fn clear(&mut self) {
        self.busy_until = SimTime::ZERO;
    }
}
