//! The failure report of a seed.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::LOG;
use crate::cluster::{determinism, quietly, variation};
use crate::reduced::{self, Reduced, shrink_simulation};
use crate::stopwatch::Stopwatch;
use crate::{Report, Simulation, SimulationError, timeline};

/// The package and test name, from which the replay command is built.
pub(super) struct Test<'a> {
    pub(super) package: Option<&'a str>,
    pub(super) name: Option<&'a str>,
}

impl Test<'_> {
    fn command(&self) -> String {
        let package = self.package.map(|name| format!(" -p {name}"));
        let name = self.name.map(|name| format!(" -- --exact {name}"));
        let [package, name] = [package, name].map(Option::unwrap_or_default);
        format!("cargo test{package}{name}")
    }
}

/// Shrinks the failure for at most `limit`, saves a replay file and a timeline, and returns the
/// report for the user.
pub(super) fn explain(
    error: &SimulationError,
    simulation: impl Fn() -> Simulation,
    limit: Duration,
    output_dir: &Path,
    test: &Test<'_>,
) -> String {
    let (seed, names) = (error.report.seed, simulation().names());
    let mut text = format!("seed {seed} {}\n", describe_failure(error));
    // Check that the failure reproduces. If it does not, a shrunk run and a replay command would be
    // misleading.
    if let Err(repeated) = quietly(|| determinism::compare(&error.report, &simulation)) {
        return names.replace_ids(&format!("{text}{}\n", repeated.cause));
    }
    let (begun, timed_out) = (Stopwatch::start(), Cell::new(false));
    let is_over = || {
        timed_out.set(begun.elapsed() >= limit);
        timed_out.get()
    };
    let reduced = quietly(|| shrink_simulation(error, &simulation, is_over));
    let again = simulation().reduced_to(&reduced);
    let name = file_name(test.name.unwrap_or("seed"), seed);
    let (shrunk, page) = quietly(|| timeline::write(&again, LOG, output_dir, &name));
    text += &describe_shrunk(error, shrunk.as_ref().unwrap_or(error), &reduced);
    text += &match &shrunk {
        Some(shrunk) => format!("the shrunk run {}\n", describe_failure(shrunk)),
        None => "the shrunk run passed when it was repeated; replay the full run\n".to_owned(),
    };
    if timed_out.get() {
        text += &format!(
            "shrinking stopped at its time limit of {} s; to shrink further, set SMALTI_SHRINK=5m\n",
            limit.as_secs()
        );
    }
    let settings = variation::describe(&again.variation());
    if !settings.is_empty() {
        text += &format!("defaults varied by this seed: {}\n", settings.join(" "));
    }
    let (file, command) = (output_dir.join(format!("{name}.json")), test.command());
    text += &format!("replay the full run: SMALTI_SEED={seed} {command}\n");
    text += &match reduced.save(&file) {
        Ok(()) => format!(
            "replay the shrunk run: SMALTI_REPLAY={} {command}\n",
            file.display()
        ),
        Err(error) => format!("failed to write {}: {error}\n", file.display()),
    };
    text += &match page {
        Ok(page) => format!("timeline: {}\n", page.display()),
        Err(error) => format!("failed to write the timeline: {error}\n"),
    };
    names.replace_ids(&text)
}

fn describe_failure(error: &SimulationError) -> String {
    format!(
        "failed at {} s: {}",
        error.report.time.format_seconds(),
        error.cause
    )
}

/// Returns the base name of the files for this test and seed.
fn file_name(test: &str, seed: u64) -> String {
    let words = test.split(|letter: char| !letter.is_alphanumeric());
    let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    format!("{}-{seed}", words.join("-"))
}

/// Lists the faults and operations of the shrunk run, which has ended with the error `left`.
fn describe_shrunk(error: &SimulationError, left: &SimulationError, reduced: &Reduced) -> String {
    let Report { hosts, .. } = &*error.report;
    let whole = Reduced::whole(&error.report);
    let mut parts = Vec::new();
    for (noun, left, of) in [
        (
            "faults",
            reduced.faults.events.len(),
            whole.faults.events.len(),
        ),
        (
            "operations",
            reduced.operations.len(),
            whole.operations.len(),
        ),
        ("hosts", hosts.len() - reduced.absent.len(), hosts.len()),
    ] {
        if of > 0 {
            parts.push(format!("{left} of {of} {noun}"));
        }
    }
    let faults = reduced.faults.events.iter();
    let faults = faults.map(|event| (event.at, event.fault.describe(hosts)));
    let operations = reduced::describe(&left.report.operations, hosts);
    let mut lines: Vec<_> = faults.chain(operations).collect();
    lines.sort_by_key(|(at, _)| *at);
    let colon = if lines.is_empty() { "" } else { ":" };
    let mut text = format!("shrunk to {}{colon}\n", parts.join(", "));
    for (at, line) in lines {
        text += &format!("  {} s {line}\n", at.format_seconds());
    }
    text
}

/// Returns the output directory, which is in cargo's target directory if that can be determined,
/// and in the temporary directory otherwise.
pub(super) fn output_dir() -> PathBuf {
    let program = std::env::current_exe().unwrap_or_default();
    let is_built_by_cargo = program.parent().is_some_and(|it| it.ends_with("deps"));
    let target = program.ancestors().nth(3).filter(|_| is_built_by_cargo);
    let target = target.map_or_else(std::env::temp_dir, Path::to_owned);
    target.join("smalti-sim")
}
