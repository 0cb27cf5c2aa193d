//! Decides when a member reports its scan to a consumer with a filter.

use smalti_base::time::Instant;

use super::protocol::FilteredEvents;
use crate::clients::IDLE_INTERVAL;

/// Passes on matches immediately, and a position without matches once per idle interval. Each
/// append would otherwise cause a packet for every consumer of another key.
#[derive(Debug)]
pub struct ScanReports {
    /// The scanned events that were not reported. None of them matches.
    withheld: Option<FilteredEvents>,
    due_at: Instant,
}

impl ScanReports {
    /// Creates the state of a subscription whose start position was sent at `now`.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self {
            withheld: None,
            due_at: now + IDLE_INTERVAL,
        }
    }

    /// Records the next scanned events, and returns the report if one is due.
    pub fn push(&mut self, now: Instant, mut events: FilteredEvents) -> Option<FilteredEvents> {
        if let Some(earlier) = self.withheld.take() {
            events.first = earlier.first;
            events.before = earlier.before;
        }
        let is_due = !events.selected.is_empty() || now >= self.due_at;
        self.withheld = Some(events);
        is_due.then(|| self.flush(now)).flatten()
    }

    /// Returns the withheld position, which must precede any other reply about the position.
    pub fn flush(&mut self, now: Instant) -> Option<FilteredEvents> {
        let events = self.withheld.take()?;
        self.due_at = now + IDLE_INTERVAL;
        Some(events)
    }

    /// Returns when [`flush`](Self::flush) must be called, if a position is withheld.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.withheld.as_ref().map(|_| self.due_at)
    }
}
