//! Latency histograms of a group.

use smalti_base::time::Instant;

use super::Histogram;

/// The latency histograms of one group on this node.
#[derive(Debug, Default)]
pub(crate) struct GroupMeter {
    pub(crate) commands: Histogram,
    pub(crate) strong_reads: Histogram,
    pub(crate) applies: Histogram,
    pub(crate) elections: Histogram,
}

/// Measures the periods during which this node knows no leader of a group.
#[derive(Debug, Default)]
pub(crate) enum ElectionTimer {
    /// No leader has been known yet.
    #[default]
    Never,
    Known,
    /// No leader has been known since this instant.
    Lost(Instant),
}

impl ElectionTimer {
    /// Records whether a leader is currently known.
    pub(crate) fn update(&mut self, now: Instant, is_known: bool, meter: &GroupMeter) {
        match (&self, is_known) {
            (Self::Known, false) => *self = Self::Lost(now),
            (Self::Lost(since), true) => {
                meter.elections.record(now.since(*since), 1);
                *self = Self::Known;
            }
            (Self::Never, true) => *self = Self::Known,
            _ => {}
        }
    }
}
