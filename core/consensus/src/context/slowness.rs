//! Tracks whether the local process is starved of CPU time.

use std::ops::Range;

use smalti_base::time::Instant;

use crate::config::Config;

/// The number of election timeouts after a pause for which a process does not count as fast.
const MEMORY_TIMEOUTS: u32 = 10;

/// The latest series of pauses of the local process, from the end of its first pause.
///
/// A single pause is no starvation. It may have affected the other nodes too, whose reports would
/// then be outdated.
#[derive(Debug, Default)]
pub(crate) struct Slowness(Option<Range<Instant>>);

impl Slowness {
    /// Records a pause. It continues the series unless the process has run for a heartbeat interval.
    pub(crate) fn record_pause(&mut self, config: &Config, pause: &Range<Instant>) {
        let continues = |it: &Range<Instant>| pause.start <= it.end + config.heartbeat_interval;
        let series = self.0.take().filter(continues);
        self.0 = Some(series.map_or(pause.end, |it| it.start)..pause.end);
    }

    /// Returns whether a series has lasted for half an election timeout, and may still continue.
    pub(crate) fn is_starved(&self, config: &Config, now: Instant) -> bool {
        let timeout = config.election_timeout;
        let series = self.0.as_ref();
        series.is_some_and(|it| it.end.since(it.start) >= timeout / 2 && now < it.end + timeout)
    }

    /// Returns whether the process has had no recent pause.
    ///
    /// This is much stricter than the negation of [`is_starved`](Self::is_starved), so that nodes
    /// under a similar load never replace each other as the leader.
    pub(crate) fn is_fast(&self, config: &Config, now: Instant) -> bool {
        let memory = config.election_timeout.saturating_mul(MEMORY_TIMEOUTS);
        self.0.as_ref().is_none_or(|it| now.since(it.end) >= memory)
    }
}
