//! The progress and the statistics of a batch of seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use super::{Outcome, REPORT_INTERVAL};
use crate::Coverage;
use crate::stopwatch::Stopwatch;

/// The maximum number of failed seeds that a progress report lists individually.
const LISTED_MAX: usize = 10;

/// The results so far for a batch of seeds, which may complete in any order. It is displayed as a
/// progress report.
#[derive(Default)]
pub(crate) struct Tally {
    /// The seeds from the lowest incomplete seed to the end of the range.
    pub(super) remaining: Range<u64>,
    /// The seeds that have completed before a lower seed.
    completed_ahead: BTreeSet<u64>,
    running: BTreeMap<u64, Stopwatch>,
    pub(crate) passed: u64,
    pub(crate) failed: BTreeSet<u64>,
    pub(crate) events: u64,
    pub(crate) simulated: Duration,
    pub(crate) cpu_time: Duration,
    /// The number of seeds that reached each coverage point.
    pub(crate) coverage: Coverage,
    /// The number of times that each coverage point was reached, in all seeds together.
    pub(crate) totals: Coverage,
    /// The number of injected faults whose effects were counted. Repairs are excluded.
    pub(crate) faults: u64,
    /// The number of faults in `faults` that had no effect.
    pub(crate) idle_faults: u64,
}

impl Tally {
    pub(super) fn new(seeds: Range<u64>) -> Self {
        Self {
            remaining: seeds,
            ..Self::default()
        }
    }

    /// Records that `seed` starts on the current thread.
    pub(super) fn begin(&mut self, seed: u64) {
        self.running.insert(seed, Stopwatch::start());
    }

    /// Records the outcome of the seed that has run on the current thread.
    pub(super) fn end(&mut self, seed: u64, outcome: &Outcome) {
        if let Some(stopwatch) = self.running.remove(&seed) {
            self.cpu_time += stopwatch.cpu_time();
        }
        if outcome.failure.is_some() {
            self.failed.insert(seed);
        } else {
            self.passed += 1;
        }
        self.completed_ahead.insert(seed);
        while !self.remaining.is_empty() && self.completed_ahead.remove(&self.remaining.start) {
            self.remaining.start += 1;
        }
        self.events += outcome.trace.events();
        self.simulated += outcome.simulated;
        self.coverage.add_once(&outcome.coverage);
        self.totals.add(&outcome.coverage);
        let known = outcome.faults.iter().zip(&outcome.effects);
        for (_, effect) in known.filter(|(fault, _)| fault.is_disruptive()) {
            self.faults += 1;
            self.idle_faults += u64::from(*effect == 0);
        }
    }

    /// Returns the number of completed seeds.
    pub(crate) fn seeds(&self) -> u64 {
        self.passed + self.failed.len() as u64
    }

    /// Returns the lines that describe how much the seeds of the test `name` have covered.
    pub(crate) fn coverage_summary(&self, name: &str) -> Vec<String> {
        let mut lines = Vec::from_iter(self.coverage.milestones.summary(name, self.passed));
        if self.idle_faults * 2 > self.faults {
            lines.push(format!(
                "{name}: {} of {} faults had no effect; check that they are injected while the \
                 application is active",
                self.idle_faults, self.faults
            ));
        }
        let unreached = self.coverage.unreached();
        lines.extend(unreached.map(|point| format!("{name}: never reached: {point}")));
        lines
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} seeds passed", self.passed)?;
        for seed in self.failed.iter().take(LISTED_MAX) {
            write!(f, ", seed {seed} failed")?;
        }
        if self.failed.len() > LISTED_MAX {
            write!(f, ", {} more failed", self.failed.len() - LISTED_MAX)?;
        }
        for (seed, stopwatch) in &self.running {
            if stopwatch.elapsed() > REPORT_INTERVAL {
                let seconds = stopwatch.elapsed().as_secs();
                write!(f, ", seed {seed} has been running for {seconds} s")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(has_passed: bool) -> Outcome {
        Outcome {
            failure: (!has_passed).then(String::new),
            ..Outcome::default()
        }
    }

    #[test]
    fn remaining_seeds_start_at_the_lowest_incomplete_seed() {
        let mut tally = Tally::new(5..9);
        for (seed, has_passed, progress, remaining) in [
            (6, true, "1 seeds passed", 5..9),
            (5, false, "1 seeds passed, seed 5 failed", 7..9),
            (8, true, "2 seeds passed, seed 5 failed", 7..9),
            (7, true, "3 seeds passed, seed 5 failed", 9..9),
        ] {
            tally.end(seed, &outcome(has_passed));
            assert_eq!(tally.to_string(), progress);
            assert_eq!(tally.remaining, remaining);
        }
    }

    #[test]
    fn only_the_first_failed_seeds_are_listed() {
        let mut tally = Tally::new(0..100);
        (0..12).for_each(|seed| tally.end(seed, &outcome(false)));
        let output = tally.to_string();
        assert!(output.ends_with("seed 9 failed, 2 more failed"), "{output}");
    }
}
