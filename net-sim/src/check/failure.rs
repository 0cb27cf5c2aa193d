//! The failure report of a seed.

use std::cell::Cell;
use std::path::{Path, PathBuf};

use super::plan::CheckPlan;
use super::shell::Shell;
use super::{LOG, regressions};
use crate::cluster::{determinism, quietly, variation};
use crate::faults::{Fault, FaultSchedule, LinkFaults};
use crate::interrupt::print_uncaptured;
use crate::isolation::isolated;
use crate::runner::{Options, Outcome, Replay, run_simulation};
use crate::shrink::search::search;
use crate::stopwatch::Stopwatch;
use crate::time::SimTime;
use crate::{Cause, Report, Simulation, SimulationError, timeline};

/// The command that runs a test, and the directory for the files that describe its failure.
pub(super) struct Test {
    /// The arguments of `cargo`.
    pub(super) arguments: String,
    pub(super) shell: Shell,
    pub(super) output_dir: PathBuf,
}

impl Test {
    /// Describes the test `name` of the running binary.
    ///
    /// The output directory is in cargo's target directory if that can be determined, and in the
    /// temporary directory otherwise.
    pub(super) fn current(name: Option<&str>) -> Self {
        let package = std::env::var("CARGO_PKG_NAME").ok();
        let package = package.map(|name| format!(" -p {name}"));
        let name = name.map(|name| format!(" -- --exact {name}"));
        let [package, name] = [package, name].map(Option::unwrap_or_default);
        let program = std::env::current_exe().unwrap_or_default();
        let is_built_by_cargo = program.parent().is_some_and(|dir| dir.ends_with("deps"));
        let target = program.ancestors().nth(3).filter(|_| is_built_by_cargo);
        let target = target.map_or_else(std::env::temp_dir, Path::to_owned);
        Self {
            arguments: format!("test{package}{name}"),
            shell: Shell::NATIVE,
            output_dir: target.join("smalti-sim"),
        }
    }
}

/// Saves the seed, shrinks the failure, writes a replay file and a timeline, and returns the report
/// for the user.
pub(super) fn explain(
    error: &SimulationError,
    simulation: impl Fn() -> Simulation + Sync,
    plan: &CheckPlan,
    test: &Test,
) -> String {
    let (seed, name) = (error.report.seed, &plan.batch.name);
    let mut text = format!("seed {seed} {}\n", describe_failure(error));
    let repeat = |events| isolated(seed, || simulation().run_recording(events));
    // If the failure does not reproduce, a shrunk run and a replay command would be misleading. A
    // busy loop is exempt, because the number of its events depends on when it was stopped.
    if !matches!(error.cause, Cause::BusyLoop { .. })
        && let Err(cause) = quietly(|| determinism::repeat(&error.report, &repeat))
    {
        return format!("{text}{cause}\n");
    }
    // Save the seed first, because the user may interrupt shrinking.
    let saved = save_seed(plan, seed);
    let limit = plan.shrinking;
    print_uncaptured(&format!(
        "{name}: seed {seed} failed; shrinking for up to {} s",
        limit.as_secs()
    ));
    let (begun, timed_out) = (Stopwatch::start(), Cell::new(false));
    let is_exhausted = |_| {
        timed_out.set(begun.elapsed() >= limit);
        timed_out.get()
    };
    let original = Outcome::of(&error.report, Some(&error.cause));
    let run =
        |options: &Options| quietly(|| isolated(seed, || run_simulation(simulation(), options)));
    let shrunk = search(&original, &plan.options, &run, &is_exhausted);
    let options = shrunk.map(|shrunk| shrunk.options(&plan.options));
    let again = || {
        options
            .as_ref()
            .unwrap_or(&plan.options)
            .apply(simulation())
    };
    let file_name = file_name(name, seed);
    let (repeated, page) = quietly(|| timeline::write(&again, LOG, &test.output_dir, &file_name));
    let repeated = repeated.or_else(|| {
        let error = quietly(|| isolated(seed, || again().run().err()))?;
        text += &format!("{}\n", determinism::LOG_CHANGES_RUN);
        Some(error)
    });
    let shrunk = options.zip(repeated);
    text += &match &shrunk {
        Some((_, shrunk)) => {
            let description = describe_shrunk(&error.report, shrunk);
            shrunk.report.names.replace_ids(&description)
        }
        None => {
            "the run was not shrunk, because its recorded faults do not reproduce the failure\n"
                .to_owned()
        }
    };
    if timed_out.get() {
        text += &format!(
            "shrinking stopped at its time limit of {} s; to shrink further, set SMALTI_SHRINK=5m\n",
            limit.as_secs()
        );
    }
    let settings = variation::describe(&simulation().variation());
    if !settings.is_empty() {
        text += &format!("defaults varied by this seed: {}\n", settings.join(" "));
    }
    let command = |variable, value: &str| test.shell.cargo(variable, value, &test.arguments);
    let full = command("SMALTI_SEED", &seed.to_string());
    text += &format!("replay the full run: {full}\n");
    if let Some((options, _)) = shrunk {
        let file = test.output_dir.join(format!("{file_name}.json"));
        let replay = Replay {
            name: name.clone(),
            seed,
            options,
        };
        text += &match replay.save(&file) {
            Ok(()) => format!(
                "replay the shrunk run: {}\n",
                command("SMALTI_REPLAY", &file.to_string_lossy())
            ),
            Err(error) => format!("{error}\n"),
        };
    }
    text += &match page {
        Ok(page) => format!("timeline: {}\n", page.display()),
        Err(error) => format!("failed to write the timeline: {error}\n"),
    };
    text + &saved.unwrap_or_default()
}

/// Saves the seed unless that is disabled, and returns the line for the report.
fn save_seed(plan: &CheckPlan, seed: u64) -> Option<String> {
    let file = plan.regressions.as_ref()?;
    let path = file.display();
    if !plan.batch.first.contains(&seed)
        && let Err(error) = regressions::save(file, &plan.batch.name, seed)
    {
        return Some(format!("failed to save the seed in {path}: {error}\n"));
    }
    Some(format!("the seed is saved in {path}\n"))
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

/// Lists the faults and operations that precede the failure of the `shrunk` run.
fn describe_shrunk(original: &Report, shrunk: &SimulationError) -> String {
    let Report {
        hosts, operations, ..
    } = &*shrunk.report;
    let FaultSchedule { links, events } = FaultSchedule::from_recorded(&shrunk.report.faults);
    let mut lines = Vec::new();
    // Shrinking retains packet faults only if the failure requires them.
    if links != LinkFaults::default().with_latency(links.latency) {
        lines.push((SimTime::ZERO, Fault::Links(links).to_string()));
    }
    for event in &events {
        lines.push((event.at, event.fault.describe(hosts)));
    }
    for operation in operations {
        let host = hosts.get(operation.id.host.0 as usize);
        let host = host.map_or("script", String::as_str);
        lines.push((operation.at, format!("{host}: {}", operation.text)));
    }
    lines.sort_by_key(|(at, _)| *at);
    let mut text = format!(
        "shrunk to {} of {} faults, {} of {} operations\n",
        events.len(),
        FaultSchedule::from_recorded(&original.faults).events.len(),
        operations.len(),
        original.operations.len(),
    );
    for (at, line) in lines {
        text += &format!("  {} s {line}\n", at.format_seconds());
    }
    text + &format!("the shrunk run {}\n", describe_failure(shrunk))
}
