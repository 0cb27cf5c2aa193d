//! Measures the number of bytes that a path has delivered recently.

use std::collections::VecDeque;

use smalti_base::time::{Duration, Instant};

/// The maximum number of samples per horizon.
const SAMPLES_MAX: u32 = 32;

#[derive(Debug)]
struct ThroughputSample {
    at: Instant,
    /// The number of bytes that had been delivered before `at`.
    before: u64,
}

/// A count of the bytes within a sliding period, which is called the *horizon*.
#[derive(Debug, Default)]
pub(super) struct Throughput {
    total: u64,
    samples: VecDeque<ThroughputSample>,
}

impl Throughput {
    /// Records the delivery of `len` bytes.
    pub(super) fn record(&mut self, now: Instant, len: u64, horizon: Duration) {
        let is_old = |sample: &ThroughputSample| now.since(sample.at) > horizon;
        while self.samples.front().is_some_and(is_old) {
            self.samples.pop_front();
        }
        let is_due = |sample: &ThroughputSample| now.since(sample.at) > horizon / SAMPLES_MAX;
        if self.samples.back().is_none_or(is_due) {
            let before = self.total;
            self.samples.push_back(ThroughputSample { at: now, before });
        }
        self.total += len;
    }

    /// Returns the number of bytes within the horizon that ended with the last record.
    pub(super) fn recent(&self) -> u64 {
        self.samples.front().map_or(0, |it| self.total - it.before)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bounded_number_of_samples_covers_the_horizon() {
        let horizon = Duration::from_secs(1);
        let mut throughput = Throughput::default();
        for millis in 0..5_000 {
            throughput.record(Instant::ZERO + Duration::from_millis(millis), 1, horizon);
            assert!(throughput.samples.len() <= SAMPLES_MAX as usize + 1);
        }
        assert!((960..=1_001).contains(&throughput.recent()));
    }
}
