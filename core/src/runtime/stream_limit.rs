//! The number of streams that a peer may open, which grows with their use.
//!
//! Each permitted stream uses memory even if it is not open, so a connection first permits few
//! streams. Quinn counts them differently from the application in two ways:
//!
//! - It withholds the credit of ended streams until that exceeds an eighth of its limit.
//! - It counts a stream until both ends have ended it, even if this end has dropped both halves.
//!
//! Quinn neither exposes its count nor sends `STREAMS_BLOCKED` (RFC 9000, section 19.14), so the
//! end that opens the streams reports that it is blocked.

use smalti_base::mutant;

use super::limits::STREAMS_MAX;

/// The number of streams that a new connection permits.
const INITIAL_STREAMS: u32 = 16;

/// The maximum number of reports on one connection. The limit doubles eight times, and at most
/// eight reports are outdated by each doubling. A peer of wire version 17 may never read the
/// reports, which would otherwise fill its receive window.
const REPORTS_MAX: u32 = 128;

/// The limit of the streams that the peer of a connection opens.
#[derive(Debug)]
#[doc(hidden)]
pub struct StreamLimit {
    /// The number of streams that the peer can certainly have open.
    permitted: u32,
    /// A lower bound of the streams that the peer may open over the lifetime of the connection.
    granted: u64,
}

impl Default for StreamLimit {
    fn default() -> Self {
        Self {
            permitted: INITIAL_STREAMS,
            granted: 0,
        }
    }
}

impl StreamLimit {
    /// Returns the limit for quinn, of which the permitted streams are seven eighths.
    #[must_use]
    pub fn with_withheld_credit(&self) -> u32 {
        if mutant!(WithheldCreditIgnored) {
            return self.permitted;
        }
        self.permitted + self.permitted / 7
    }

    /// Returns whether a peer that has opened `total` streams may soon report that it is blocked.
    #[must_use]
    pub const fn expects_reports(total: u64) -> bool {
        total >= INITIAL_STREAMS as u64 / 2
    }

    /// Handles the acceptance of the peer's stream number `total`, after which this end holds a
    /// half of `held` streams. Returns the new limit for quinn if it has grown.
    ///
    /// Growing early saves the peer a round trip, and serves the peers that send no reports.
    pub fn on_accepted(&mut self, total: u64, held: usize) -> Option<u32> {
        let threshold = if mutant!(WithheldCreditIgnored) {
            self.permitted
        } else {
            self.permitted / 2
        };
        (held >= threshold as usize).then(|| self.grow(total))?
    }

    /// Handles the report that the peer is blocked after it has opened `total` streams. Returns the
    /// new limit for quinn if it has grown.
    pub fn on_blocked(&mut self, total: u64) -> Option<u32> {
        // Liveness: only the report reveals the streams that this end has dropped.
        let is_ignored = mutant!(BlockedOpenerIgnored) || mutant!(WithheldCreditIgnored);
        // A report is outdated if further credit is already on its way.
        (total >= self.granted && !is_ignored).then(|| self.grow(total))?
    }

    fn grow(&mut self, total: u64) -> Option<u32> {
        let before = self.with_withheld_credit();
        self.permitted = (2 * self.permitted).min(STREAMS_MAX);
        let limit = self.with_withheld_credit();
        self.granted = total.saturating_add((limit - before).into());
        (limit > before).then_some(limit)
    }
}

/// Decides when the end that opens streams reports that it is blocked.
#[derive(Debug, Default)]
#[doc(hidden)]
pub struct BlockedReports {
    /// The number of streams that this end has opened.
    total: u64,
    reported_total: u64,
    reports: u32,
}

impl BlockedReports {
    /// Counts an opened stream.
    pub const fn on_opened(&mut self) {
        self.total += 1;
    }

    /// Handles an open that has to wait, and returns the number of opened streams if that must be
    /// reported. A wait below the initial limit ends when the peer admits this end.
    pub const fn on_blocked(&mut self) -> Option<u64> {
        let is_new = self.total >= INITIAL_STREAMS as u64 && self.total > self.reported_total;
        if !is_new || self.reports == REPORTS_MAX {
            return None;
        }
        self.reported_total = self.total;
        self.reports += 1;
        Some(self.total)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_that_sends_no_reports_is_blocked_only_at_the_maximum() {
        let mut limit = StreamLimit::default();
        for held in 1..STREAMS_MAX {
            limit.on_accepted(held.into(), held as usize);
            let limit = limit.with_withheld_credit();
            assert!(limit - limit / 8 > held, "blocked at {held} streams");
        }
        let limit = limit.with_withheld_credit();
        assert_eq!(limit - limit / 8, STREAMS_MAX);
    }

    #[test]
    fn short_streams_and_outdated_reports_do_not_raise_the_limit() {
        let mut limit = StreamLimit::default();
        assert!((1..1_000).all(|total| limit.on_accepted(total, 7).is_none()));
        assert_eq!(limit.on_blocked(1_000), Some(36));
        assert_eq!(limit.on_blocked(1_017), None);
        assert_eq!(limit.on_blocked(1_018), Some(73));
    }

    #[test]
    fn reports_are_distinct_and_bounded() {
        let mut reports = BlockedReports::default();
        let mut reported = Vec::new();
        for _ in 0..1_000 {
            reports.on_opened();
            reported.extend(reports.on_blocked());
            assert_eq!(reports.on_blocked(), None);
        }
        assert_eq!(reported, Vec::from_iter((16..).take(REPORTS_MAX as usize)));
    }
}
