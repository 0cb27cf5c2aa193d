//! Durations, counted by how long they are.

use std::sync::atomic::{AtomicU64, Ordering};

use smalti_base::time::Duration;

/// The upper ends of the buckets, in microseconds. What is longer than the last is in a bucket of its own.
const ENDS: [u64; 16] = [
    50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 10_000_000,
];

/// Counts durations. To record one takes two additions, and neither a lock nor an allocation.
#[derive(Debug, Default)]
pub(crate) struct Histogram {
    counts: [AtomicU64; ENDS.len() + 1],
    nanos: AtomicU64,
}

/// How many durations were recorded, by how long they were.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HistogramSnapshot {
    /// All of them together.
    pub sum: Duration,
    counts: [u64; ENDS.len() + 1],
}

impl Histogram {
    /// Records `times` times that something took so long.
    pub(crate) fn record(&self, took: Duration, times: u64) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let bucket = ENDS.partition_point(|end| *end < micros);
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.counts[bucket].fetch_add(times, Ordering::Relaxed);
        self.nanos
            .fetch_add(nanos.saturating_mul(times), Ordering::Relaxed);
    }

    /// All durations that were recorded until now.
    pub(crate) fn read(&self) -> HistogramSnapshot {
        HistogramSnapshot {
            sum: Duration::from_nanos(self.nanos.load(Ordering::Relaxed)),
            counts: self.counts.each_ref().map(|it| it.load(Ordering::Relaxed)),
        }
    }
}

impl HistogramSnapshot {
    /// How many there are.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// The buckets by ascending length: the longest duration that each takes in, and how many are in it and in none before. The last takes in all that is
    /// longer, and has no end.
    pub fn buckets(&self) -> impl Iterator<Item = (Option<Duration>, u64)> {
        let ends = ENDS.iter().map(|end| Some(Duration::from_micros(*end)));
        ends.chain([None]).zip(self.counts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_in_the_first_bucket_that_takes_it_in() {
        let histogram = Histogram::default();
        histogram.record(Duration::ZERO, 1);
        histogram.record(Duration::from_micros(50), 2);
        histogram.record(Duration::from_micros(51), 1);
        histogram.record(Duration::from_secs(3_600), 1);
        let read = histogram.read();
        let filled: Vec<_> = read.buckets().filter(|(_, count)| *count > 0).collect();
        let [short, longer] = [50, 100].map(|end| Some(Duration::from_micros(end)));
        assert_eq!(filled, [(short, 3), (longer, 1), (None, 1)]);
        assert_eq!(read.count(), 5);
        assert_eq!(read.sum, Duration::from_micros(3_600_000_151));
    }
}
