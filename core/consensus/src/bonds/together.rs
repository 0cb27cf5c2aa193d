//! When the other links of a node ping along with one.
//!
//! To wake an idle node costs far more than a ping does. So a node pings on all its links at one time, and its peers, which answer a ping
//! with theirs, fall into step with it: Mirollo and Strogatz (1990), *Synchronization of Pulse-Coupled Biological Oscillators*.

use smalti_base::time::{Duration, Instant};

use super::config::Config;

/// A ping may always come so many times less than an interval early.
const NEAR: u32 = 8;

/// Pings come earlier than that once in so many intervals at most. Else a ping that goes around a circle of nodes could set off the next one
/// where it began, again and again, and all would ping twice as often.
const SHIFTED_EVERY: u32 = 8;

/// How early the pings of one node may come.
#[derive(Debug)]
pub(super) struct Together {
    /// The links are looked at once for all pings that come at about the same time.
    looks_at: Instant,
    may_shift_at: Instant,
}

impl Together {
    pub(super) const fn new() -> Self {
        Self {
            looks_at: Instant::ZERO,
            may_shift_at: Instant::ZERO,
        }
    }

    /// A link pings. Those whose pings are due by the time that this gives do so too.
    pub(super) fn due_by(&mut self, now: Instant, config: &Config) -> Option<Instant> {
        if now < self.looks_at {
            return None;
        }
        let near = config.heartbeat_interval / NEAR;
        self.looks_at = now + near;
        Some(match now < self.may_shift_at {
            true => now + near,
            false => now + config.earliest_ping(),
        })
    }

    /// A ping has come so much before its time.
    pub(super) fn pinged(&mut self, now: Instant, early: Duration, config: &Config) {
        if early > config.heartbeat_interval / NEAR {
            self.may_shift_at = now + config.heartbeat_interval.saturating_mul(SHIFTED_EVERY);
        }
    }
}
