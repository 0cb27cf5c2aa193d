//! Notices that this node's clock is behind: by it, most others are from the future.
//!
//! Dates decide nothing about entries. But people read them, in logs above all.

use smalti_base::time::{Duration, Instant, WallTime};

use super::entry::VerifiedEntry;
use super::messages::Aged;
use super::range::Range;
use super::records::Records;

/// How long after the first entry from the future all are looked at.
const GATHER: Duration = Duration::from_secs(5);
/// Least time between two looks at all entries, and so between two reports.
const LOOK_INTERVAL: Duration = Duration::from_secs(60);

/// Looks for entries that are dated further in the future than clocks should differ.
pub(super) struct ClockWatch {
    max_time_drift: Duration,
    /// When the first one came, since the clock was set last.
    since: Option<Instant>,
    look_at: Instant,
}

/// Most peers are ahead of this node's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Behind {
    /// How many are ahead.
    pub(super) peers: usize,
    /// By how much the one is ahead that is so the least.
    pub(super) at_least: Duration,
}

impl ClockWatch {
    pub(super) const fn new(max_time_drift: Duration) -> Self {
        Self {
            max_time_drift,
            since: None,
            look_at: Instant::ZERO,
        }
    }

    /// `heard` was taken in. Gives what is to be reported, where it is time to.
    pub(super) fn heard(
        &mut self,
        now: Instant,
        heard: &Aged<VerifiedEntry>,
        records: &Records,
    ) -> Option<Behind> {
        let wall = records.wall(now);
        let age = Duration::from_millis(heard.age_ms.into());
        self.ahead(wall, &heard.entry, age)?;
        let since = *self.since.get_or_insert(now);
        if now < self.look_at || now.since(since) < GATHER {
            return None;
        }
        self.look_at = now + LOOK_INTERVAL;
        let catalog = records.catalog();
        let local = catalog.local();
        let ahead = catalog
            .records(&Range::ALL)
            .filter(|record| !record.entry.is_departed() && Some(&record.entry) != local)
            .filter_map(|record| self.ahead(wall, &record.entry, records.age(now, record)));
        let (peers, at_least) = ahead.fold((0, Duration::MAX), |(peers, least), ahead| {
            (peers + 1, ahead.min(least))
        });
        // Where most are not ahead, it is the others' clocks that are wrong.
        (peers * 2 > catalog.peers_count()).then_some(Behind { peers, at_least })
    }

    /// How far the clock of the peer that made `entry` is ahead of `wall`, if by more than it should be.
    fn ahead(&self, wall: WallTime, entry: &VerifiedEntry, age: Duration) -> Option<Duration> {
        let ahead = (entry.updated_at() + age).since(wall);
        (ahead > self.max_time_drift).then_some(ahead)
    }

    /// The clock was set.
    pub(super) const fn clear(&mut self) {
        self.since = None;
    }
}
