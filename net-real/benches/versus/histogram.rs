//! A histogram of latencies, whose cost does not depend on the number of samples.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Each power of two is divided into `1 << PRECISION` buckets, so the error is below 0.4 %.
const PRECISION: u32 = 7;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Histogram {
    buckets: Vec<u64>,
    pub(crate) longest: Duration,
}

impl Histogram {
    pub(crate) fn add(&mut self, latency: Duration) {
        let nanos = latency.as_nanos() as u64;
        let shift = nanos.max(1).ilog2().saturating_sub(PRECISION);
        *self.bucket(((u64::from(shift) << PRECISION) + (nanos >> shift)) as usize) += 1;
        self.longest = self.longest.max(latency);
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (index, count) in other.buckets.iter().enumerate() {
            *self.bucket(index) += count;
        }
        self.longest = self.longest.max(other.longest);
    }

    /// Returns the latency that `fraction` of the samples do not exceed, or `None` without samples.
    pub(crate) fn quantile(&self, fraction: f64) -> Option<Duration> {
        let rank = self.buckets.iter().sum::<u64>() as f64 * fraction;
        let mut seen = 0;
        let index = self.buckets.iter().position(|count| {
            seen += count;
            seen as f64 >= rank
        })? as u64;
        let shift = (index >> PRECISION).saturating_sub(1);
        let lowest = (index - (shift << PRECISION)) << shift;
        Some(Duration::from_nanos(lowest + (1 << shift) / 2).min(self.longest))
    }

    fn bucket(&mut self, index: usize) -> &mut u64 {
        if self.buckets.len() <= index {
            self.buckets.resize(index + 1, 0);
        }
        &mut self.buckets[index]
    }
}
