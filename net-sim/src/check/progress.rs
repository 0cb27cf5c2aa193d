//! The progress of the seeds of a test.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::Simulation;
use crate::cluster::ProgressProbe;
use crate::interrupt::SeedResults;
use crate::stopwatch::Stopwatch;

/// The interval between progress reports. A report also lists the runs that have taken longer than
/// this.
pub(super) const REPORT_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct CheckProgress {
    pub(super) results: SeedResults,
    running: BTreeMap<u64, RunningSeed>,
}

/// A run in progress.
struct RunningSeed {
    since: Stopwatch,
    probe: Arc<ProgressProbe>,
    hosts: Vec<String>,
}

impl CheckProgress {
    pub(super) const fn of(seeds: Range<u64>) -> Self {
        Self {
            results: SeedResults::of(seeds),
            running: BTreeMap::new(),
        }
    }

    pub(super) fn begin(&mut self, seed: u64, simulation: &Simulation) {
        let watched = RunningSeed {
            since: Stopwatch::start(),
            probe: simulation.progress_probe(),
            hosts: simulation.host_names(),
        };
        self.running.insert(seed, watched);
    }

    pub(super) fn end(&mut self, seed: u64, has_passed: bool) {
        self.running.remove(&seed);
        self.results.record(seed, has_passed);
    }
}

impl fmt::Display for CheckProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.results)?;
        for (seed, run) in &self.running {
            let elapsed = run.since.elapsed();
            if elapsed > REPORT_INTERVAL {
                write!(
                    f,
                    ", seed {seed} has been running for {} s",
                    elapsed.as_secs()
                )?;
                if let Some((host, simulated)) = run.probe.read()
                    && let Some(host) = run.hosts.get(host.0 as usize)
                {
                    let simulated = simulated.as_secs_f64();
                    write!(f, " (simulated time {simulated:.3} s, host {host})")?;
                }
            }
        }
        Ok(())
    }
}
