//! Latency histograms with fixed buckets.

use std::sync::atomic::{AtomicU64, Ordering};

use smalti_base::time::Duration;

/// The inclusive upper bounds of the buckets in microseconds. An additional bucket counts longer
/// durations.
const UPPER_BOUNDS: [u64; 16] = [
    50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 10_000_000,
];

/// A histogram of durations. Recording requires two atomic additions, and no lock or allocation.
#[derive(Debug, Default)]
pub(crate) struct Histogram {
    counts: [AtomicU64; UPPER_BOUNDS.len() + 1],
    nanos: AtomicU64,
}

/// A snapshot of a latency histogram.
///
/// The buckets have fixed upper bounds from 50 µs to 10 s.
///
/// # Examples
/// ```no_run
/// # fn example(network: smalti::Network) {
/// for function in network.metrics().read().functions {
///     println!("{}: {} calls", function.name, function.calls.count());
///     for (bound, count) in function.calls.buckets() {
///         println!("  up to {bound:?}: {count}");
///     }
/// }
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HistogramSnapshot {
    /// The sum of all recorded durations.
    pub sum: Duration,
    counts: [u64; UPPER_BOUNDS.len() + 1],
}

impl Histogram {
    /// Records `times` observations of the duration `duration`.
    pub(crate) fn record(&self, duration: Duration, times: u64) {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let bucket = UPPER_BOUNDS.partition_point(|end| *end < micros);
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        self.counts[bucket].fetch_add(times, Ordering::Relaxed);
        self.nanos
            .fetch_add(nanos.saturating_mul(times), Ordering::Relaxed);
    }

    /// Returns a snapshot of all observations so far.
    pub(crate) fn read(&self) -> HistogramSnapshot {
        HistogramSnapshot {
            sum: Duration::from_nanos(self.nanos.load(Ordering::Relaxed)),
            counts: self.counts.each_ref().map(|it| it.load(Ordering::Relaxed)),
        }
    }
}

impl HistogramSnapshot {
    /// Returns the number of recorded durations.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the inclusive upper bound and the count of each bucket, in ascending order.
    ///
    /// The counts are not cumulative. The last bucket has no upper bound.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(metrics: smalti::monitoring::GroupMetrics) {
    /// for (bound, count) in metrics.commands.buckets() {
    ///     match bound {
    ///         Some(bound) => println!("up to {bound:?}: {count}"),
    ///         None => println!("slower: {count}"),
    ///     }
    /// }
    /// # }
    /// ```
    pub fn buckets(&self) -> impl Iterator<Item = (Option<Duration>, u64)> {
        let ends = UPPER_BOUNDS
            .iter()
            .map(|end| Some(Duration::from_micros(*end)));
        ends.chain([None]).zip(self.counts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_is_counted_in_the_first_matching_bucket() {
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
