//! The report on a seed that fails.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::LOG;
use crate::cluster::quietly;
use crate::reduced::{self, Reduced, smallest};
use crate::stopwatch::Stopwatch;
use crate::{Report, Simulation, SimulationError, timeline};

/// For so long it is looked for what a failure does not need.
const SHRINKING: Duration = Duration::from_secs(20);

/// How a test is run again.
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

/// Makes the failure smaller, writes what is left of it as a file that replays and as a timeline, and says so.
pub(super) fn explain(
    error: &SimulationError,
    simulation: impl Fn() -> Simulation,
    folder: &Path,
    test: &Test<'_>,
) -> String {
    let begun = Stopwatch::start();
    let is_over = || begun.elapsed() >= SHRINKING;
    let reduced = quietly(|| smallest(error, &simulation, is_over));
    let again = simulation().reduced_to(&reduced);
    let name = file_name(test.name.unwrap_or("seed"), reduced.seed);
    let (left, page) = quietly(|| timeline::write(&again, LOG, folder, &name));
    let left = left.as_ref().unwrap_or(error);
    let file = folder.join(format!("{name}.json"));
    let file = reduced.save(&file).map(|()| file);
    let told = told(error, left, &reduced)
        + &format!(
            "the whole run, with its log: SMALTI_SEED={} {}\n",
            reduced.seed,
            test.command()
        )
        + &match file {
            Ok(file) => format!(
                "this alone, with its log: SMALTI_REPLAY={} {}\n",
                file.display(),
                test.command()
            ),
            Err(error) => format!("no file to replay this alone: {error}\n"),
        }
        + &match page {
            Ok(page) => format!("timeline: {}\n", page.display()),
            Err(error) => format!("no timeline: {error}\n"),
        };
    again.names().put_into(&told)
}

/// A name for files of this test and seed.
fn file_name(test: &str, seed: u64) -> String {
    let words = test.split(|letter: char| !letter.is_alphanumeric());
    let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    format!("{}-{seed}", words.join("-"))
}

/// Tells the cause, and the parts of the run that the failure needs: `left` is how the run ended with those alone.
fn told(error: &SimulationError, left: &SimulationError, reduced: &Reduced) -> String {
    let Report {
        seed, time, hosts, ..
    } = &*error.report;
    let mut text = format!(
        "seed {seed} fails after {} s of simulated time: {}\n",
        time.in_millis(),
        error.cause
    );
    let whole = Reduced::whole(&error.report);
    let mut parts = Vec::new();
    for (what, left, of) in [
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
            parts.push(format!("{left} of {of} {what}"));
        }
    }
    let faults = reduced.faults.events.iter();
    let faults = faults.map(|event| (event.at, event.fault.describe(hosts)));
    let operations = reduced::told(&left.report.operations, hosts);
    let mut lines: Vec<_> = faults.chain(operations).collect();
    lines.sort_by_key(|(at, _)| *at);
    let colon = if lines.is_empty() { "" } else { ":" };
    text += &format!("it still fails with {}{colon}\n", parts.join(", "));
    for (at, line) in lines {
        text += &format!("  {} s {line}\n", at.in_millis());
    }
    text
}

/// Where files are written: beside what cargo builds, as far as that can be told.
pub(super) fn folder() -> PathBuf {
    let program = std::env::current_exe().unwrap_or_default();
    let is_built_by_cargo = program.parent().is_some_and(|it| it.ends_with("deps"));
    let target = program.ancestors().nth(3).filter(|_| is_built_by_cargo);
    let target = target.map_or_else(std::env::temp_dir, Path::to_owned);
    target.join("smalti-sim")
}
