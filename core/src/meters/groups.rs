//! Latency histograms of a group.

use smalti_base::time::Instant;

use super::Histogram;

/// What a node measures in a group.
#[derive(Debug, Default)]
pub(crate) struct GroupMeter {
    pub(crate) commands: Histogram,
    pub(crate) strong_reads: Histogram,
    pub(crate) elections: Histogram,
}

/// Measures how long a node knows of no leader of a group.
#[derive(Debug, Default)]
pub(crate) enum Leader {
    /// It has not known of any yet.
    #[default]
    Never,
    Known,
    /// It has known of none since then.
    Lost(Instant),
}

impl Leader {
    /// Takes note of whether the node knows of a leader now.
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
