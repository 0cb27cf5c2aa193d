//! Synchronizes the heartbeats of a node's links.
//!
//! Waking an idle node costs much more than sending a ping. A node therefore pings all its links at
//! the same time. Its peers respond with their own pings and so synchronize with it. See Mirollo
//! and Strogatz (1990), *Synchronization of Pulse-Coupled Biological Oscillators*.

use smalti_base::time::{Duration, Instant};

use super::config::Config;

/// A ping may always be sent early by up to the heartbeat interval divided by this number.
const WINDOW_DIVISOR: u32 = 8;

/// Only once in this many intervals may a ping be sent earlier than `WINDOW_DIVISOR` allows.
/// Without the limit, early pings could trigger each other around a cycle of nodes indefinitely,
/// and all nodes would ping twice as often.
const SHIFT_COOLDOWN_INTERVALS: u32 = 8;

/// Limits how early a node sends its pings.
#[derive(Debug)]
pub(super) struct PingSync {
    /// The earliest time at which the links are scanned again for pings to send early. Pings that
    /// occur at about the same time therefore cause only one scan.
    scan_at: Instant,
    may_shift_at: Instant,
}

impl PingSync {
    pub(super) const fn new() -> Self {
        Self {
            scan_at: Instant::ZERO,
            may_shift_at: Instant::ZERO,
        }
    }

    /// Returns a cutoff time. Pings that are scheduled up to that time are sent now, together with
    /// the current ping. Returns `None` if the links were scanned recently.
    pub(super) fn due_by(&mut self, now: Instant, config: &Config) -> Option<Instant> {
        if now < self.scan_at {
            return None;
        }
        let window = config.heartbeat_interval / WINDOW_DIVISOR;
        self.scan_at = now + window;
        Some(if now < self.may_shift_at {
            now + window
        } else {
            now + config.max_ping_advance()
        })
    }

    /// Records that a ping was sent `early` before its scheduled time.
    pub(super) fn pinged(&mut self, now: Instant, early: Duration, config: &Config) {
        if early > config.heartbeat_interval / WINDOW_DIVISOR {
            self.may_shift_at = now
                + config
                    .heartbeat_interval
                    .saturating_mul(SHIFT_COOLDOWN_INTERVALS);
        }
    }
}
