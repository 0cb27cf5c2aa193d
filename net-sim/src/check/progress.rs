//! The progress of the seeds of a test.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::Simulation;
use crate::cluster::Pulse;
use crate::interrupt::Results;
use crate::stopwatch::Stopwatch;

/// The interval between progress reports. A report also lists the runs that have taken longer than
/// this.
pub(super) const EVERY: Duration = Duration::from_secs(10);

pub(super) struct Progress {
    pub(super) results: Results,
    running: BTreeMap<u64, Watched>,
}

/// A run in progress.
struct Watched {
    since: Stopwatch,
    pulse: Arc<Pulse>,
    hosts: Vec<String>,
}

impl Progress {
    pub(super) const fn of(seeds: Range<u64>) -> Self {
        Self {
            results: Results::of(seeds),
            running: BTreeMap::new(),
        }
    }

    pub(super) fn begin(&mut self, seed: u64, simulation: &Simulation) {
        let watched = Watched {
            since: Stopwatch::start(),
            pulse: simulation.pulse(),
            hosts: simulation.host_names(),
        };
        self.running.insert(seed, watched);
    }

    pub(super) fn end(&mut self, seed: u64, has_passed: bool) {
        self.running.remove(&seed);
        self.results.note(seed, has_passed);
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.results)?;
        for (seed, run) in &self.running {
            let elapsed = run.since.elapsed();
            if elapsed > EVERY {
                write!(
                    f,
                    ", seed {seed} has been running for {} s",
                    elapsed.as_secs()
                )?;
                if let Some((host, simulated)) = run.pulse.read()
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
