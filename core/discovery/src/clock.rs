//! Detects that this node's clock is behind, from the timestamps of its peers' entries.
//!
//! A wrong clock does not affect which entries are accepted. It is reported because it misleads
//! people who read timestamps, especially in logs.

use smalti_base::time::{Duration, Instant, WallTime};

use super::entry::VerifiedEntry;
use super::messages::Aged;
use super::range::Range;
use super::records::Records;

/// The delay between the first future-dated entry and the scan of all entries.
const SCAN_DELAY: Duration = Duration::from_secs(5);
/// The minimum interval between two scans, and therefore between two reports.
const SCAN_INTERVAL: Duration = Duration::from_secs(60);

/// Detects entries whose timestamps are more than `max_time_drift` in the future.
pub(super) struct ClockSkewDetector {
    max_time_drift: Duration,
    /// The arrival time of the first future-dated entry since the clock was last set.
    since: Option<Instant>,
    scan_at: Instant,
}

/// A report that most peers' clocks are ahead of this node's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ClockSkew {
    /// The number of peers whose clocks are ahead.
    pub(super) peers: usize,
    /// The smallest skew among these peers.
    pub(super) at_least: Duration,
}

impl ClockSkewDetector {
    pub(super) const fn new(max_time_drift: Duration) -> Self {
        Self {
            max_time_drift,
            since: None,
            scan_at: Instant::ZERO,
        }
    }

    /// Records that the entry `observed` was accepted. Returns a report if one is due.
    pub(super) fn observed(
        &mut self,
        now: Instant,
        observed: &Aged<VerifiedEntry>,
        records: &Records,
    ) -> Option<ClockSkew> {
        let wall = records.wall(now);
        let age = Duration::from_millis(observed.age_ms.into());
        self.ahead(wall, &observed.entry, age)?;
        let since = *self.since.get_or_insert(now);
        if now < self.scan_at || now.since(since) < SCAN_DELAY {
            return None;
        }
        self.scan_at = now + SCAN_INTERVAL;
        let catalog = records.catalog();
        let local = catalog.local();
        let ahead = catalog
            .records(&Range::ALL)
            .filter(|record| !record.entry.is_departed() && Some(&record.entry) != local)
            .filter_map(|record| self.ahead(wall, &record.entry, records.age(now, record)));
        let (peers, at_least) = ahead.fold((0, Duration::MAX), |(peers, least), ahead| {
            (peers + 1, ahead.min(least))
        });
        // If only a minority is ahead, the minority's clocks are the wrong ones.
        (peers * 2 > catalog.peers_count()).then_some(ClockSkew { peers, at_least })
    }

    /// Returns how far the clock of the entry's author is ahead of `wall`, if that exceeds
    /// `max_time_drift`.
    fn ahead(&self, wall: WallTime, entry: &VerifiedEntry, age: Duration) -> Option<Duration> {
        let ahead = (entry.updated_at() + age).since(wall);
        (ahead > self.max_time_drift).then_some(ahead)
    }

    /// Resets the detector after the wall clock was set.
    pub(super) const fn clear(&mut self) {
        self.since = None;
    }
}
