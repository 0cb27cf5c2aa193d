//! Measures the resources of a process, and detects their growth. Requires Linux.

use std::path::Path;
use std::time::Duration;
use std::{fmt, fs, io};

use super::client::Feature;
use crate::Failure;
use crate::cluster::ProcessCluster;
use crate::history::{Event, node_of};

/// The names of the values in [`Sample::resources`].
pub(super) const RESOURCES: [&str; 4] = ["memory_kib", "descriptors", "threads", "disk_kib"];

/// The increase that does not count as growth, in percent.
const TOLERANCE: u64 = 2;

/// The state of one node at the end of a round.
pub(super) struct Sample {
    at: Duration,
    pub(super) node: u32,
    pub(super) resources: [u64; 4],
    /// The median and the highest latency of the round's writes, in milliseconds.
    latency: [f64; 2],
}

impl Sample {
    /// Measures a node. The round has begun at index `start` of the history.
    pub(super) fn take(
        cluster: &mut ProcessCluster<'_>,
        node: u32,
        start: usize,
    ) -> Result<Self, Failure> {
        let process = Path::new("/proc").join(cluster.process_id(node)?.to_string());
        let status = fs::read_to_string(process.join("status"))?;
        let field = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            let value = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
            value.ok_or_else(|| format!("the status of node {node} lacks {name}"))
        };
        let entries = cluster.history[start..].iter();
        let latencies = entries.filter_map(|entry| match entry.event {
            Event::Completed(Feature::Write, time) if node_of(entry.client) == node => Some(time),
            _ => None,
        });
        let latencies: Vec<Duration> = latencies.collect();
        let millis = |it| percentile(&latencies, it).map_or(f64::NAN, |it| it.as_secs_f64() * 1e3);
        Ok(Self {
            at: cluster.elapsed(),
            node,
            resources: [
                field("VmRSS:")?,
                fs::read_dir(process.join("fd"))?.count() as u64,
                field("Threads:")?,
                directory_len(&cluster.data_directory(node))? / 1_024,
            ],
            latency: [50, 100].map(millis),
        })
    }

    pub(super) fn header() -> String {
        format!("seconds,node,{},p50_ms,max_ms", RESOURCES.join(","))
    }

    pub(super) fn row(&self) -> String {
        let resources = self.resources.map(|value| value.to_string()).join(",");
        let seconds = self.at.as_secs();
        let [median, highest] = self.latency;
        format!(
            "{seconds},{},{resources},{median:.1},{highest:.1}",
            self.node
        )
    }
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:7.1} s  node {}:", self.at.as_secs_f64(), self.node)?;
        for (name, value) in RESOURCES.iter().zip(self.resources) {
            write!(f, " {name}={value}")?;
        }
        write!(f, " p50_ms={:.1}", self.latency[0])
    }
}

/// Returns the total size of the files in a data directory, which has no subdirectories.
fn directory_len(directory: &Path) -> io::Result<u64> {
    let mut len = 0;
    for entry in fs::read_dir(directory)? {
        match entry?.metadata() {
            Ok(metadata) => len += metadata.len(),
            // The node has removed the file in the meantime.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(len)
}

fn percentile<T: Copy + Ord>(values: &[T], percent: usize) -> Option<T> {
    let mut sorted = values.to_vec();
    sorted.sort_unstable();
    sorted
        .get(sorted.len().saturating_sub(1) * percent / 100)
        .copied()
}

/// Returns the upper quartile of the middle third and the lower quartile of the last third, if the
/// latter is higher by more than the tolerance.
///
/// The first third is ignored, because caches are still filling. Quartiles ignore the spikes that
/// faults cause, and those of a sawtooth overlap unless the whole sawtooth rises.
pub(super) fn find_growth(series: &[u64]) -> Option<(u64, u64)> {
    let third = series.len() / 3;
    let before = percentile(&series[third..2 * third], 75)?;
    let after = percentile(&series[2 * third..], 25)?;
    (100 * after > (100 + TOLERANCE) * before).then_some((before, after))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grows(value: impl Fn(u64) -> u64) -> bool {
        find_growth(&Vec::from_iter((0..120).map(value))).is_some()
    }

    #[test]
    fn a_leak_is_growth() {
        assert!(grows(|round| 80_000 + 100 * round));
        assert!(grows(|round| 20 + round / 15));
        assert!(grows(|round| 30_000 + 2_000 * (round % 5) + 400 * round));
    }

    #[test]
    fn warming_up_compaction_and_spikes_are_not_growth() {
        assert!(!grows(|round| 1_000 * round.min(40)));
        assert!(!grows(|round| 30_000 + 1_000 * (round % 27)));
        assert!(!grows(|round| if round > 110 { 90 } else { 20 }));
        assert!(!grows(|round| 80_000 + 10 * round));
    }
}
