//! The failure report of a seed.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::listing::{ListingDetail, describe_shrunk};
use super::plan::{CheckPlan, ShrinkLimit};
use super::run::{Ending, Purpose, RepeatError, RunSummary, Runner};
use super::shell::Shell;
use super::{LOG, regressions};
use crate::interrupt::print_uncaptured;
use crate::isolation::parent::HANG_LIMIT;
use crate::runner::{Options, REPORT_INTERVAL, Replay};
use crate::shrink::search::{ShrunkRun, search};
use crate::stopwatch::Stopwatch;
use crate::time::SimTime;

/// The command that runs a test, and the directory for the files that describe its failure.
pub(super) struct Test {
    /// The arguments of `cargo`, or `None` for a call from `main`, whose command is unknown.
    pub(super) arguments: Option<String>,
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
        let package = package.map_or_else(String::new, |name| format!(" -p {name}"));
        // Without this option, the replay of an ignored test would run nothing and pass.
        let is_ignored =
            std::env::args_os().any(|it| it == "--ignored" || it == "--include-ignored");
        let ignored = if is_ignored { " --include-ignored" } else { "" };
        let program = std::env::current_exe().unwrap_or_default();
        let is_built_by_cargo = program.parent().is_some_and(|dir| dir.ends_with("deps"));
        let directory = program.iter().nth_back(2).filter(|_| is_built_by_cargo);
        let profile = match directory.filter(|directory| *directory != "debug") {
            Some(profile) => format!(" --profile {}", profile.display()),
            None => String::new(),
        };
        let target = program.ancestors().nth(3).filter(|_| is_built_by_cargo);
        let target = target.map_or_else(std::env::temp_dir, Path::to_owned);
        Self {
            arguments: name
                .map(|name| format!("test{package}{profile} -- --exact {name}{ignored}")),
            shell: Shell::NATIVE,
            output_dir: target.join("smalti-sim"),
        }
    }

    /// Returns the command that runs the test with one environment variable.
    fn command(&self, variable: &str, value: &str) -> String {
        match &self.arguments {
            Some(arguments) => self.shell.cargo(variable, value, arguments),
            None => format!("run the binary with {variable}={value}"),
        }
    }
}

/// Saves the seed, shrinks the failure, writes a replay file and a timeline, and returns the lines
/// of the report that follow the cause.
pub(super) fn explain(
    seed: u64,
    failed: &RunSummary,
    runner: &Runner<'_>,
    plan: &CheckPlan,
    test: &Test,
) -> String {
    // If the failure does not reproduce, a shrunk run and a replay command would be misleading.
    if failed.ending == Ending::Regular
        && let Err(error) = runner.repeat(seed, &plan.options, failed)
    {
        let reason = match error {
            RepeatError::Differs(found) => found.explain(runner.isolation()),
            RepeatError::NoTrace(second) => format!("a second run {}", describe_failure(&second)),
        };
        return failed.names.replace_ids(&reason) + "\n";
    }
    // Save the seed first, because the user may interrupt shrinking.
    let saved = save_seed(plan, seed).unwrap_or_default();
    let replay_full = test.command("SMALTI_SEED", &seed.to_string());
    let replay_full = format!("replay the full run: {replay_full}\n");
    // Shrinking starts from the faults and the operations in the report of the run.
    if failed.ending == Ending::Lost {
        return replay_full + &saved;
    }
    let Shrinking { options, advice } = shrink(
        seed,
        failed,
        runner,
        plan,
        REPORT_INTERVAL,
        &print_uncaptured,
    );
    let file = test.output_dir.join(file_name(&plan.batch.name, seed));
    let page = file.with_extension("html");
    let shown = options.as_ref().unwrap_or(&plan.options);
    let quiet = runner.run(seed, shown, Purpose::Repeat);
    let logged = runner.run(seed, shown, Purpose::Timeline { file: page.clone() });
    let options = options.as_ref().filter(|_| quiet.outcome.failure.is_some());

    let mut text = match options {
        Some(_) => {
            // If shrinking has completed, the failure requires every remaining operation.
            let detail = if advice.is_some() {
                ListingDetail::Abbreviated
            } else {
                ListingDetail::Full
            };
            let events = describe_shrunk(failed, &quiet, detail);
            format!("{events}the shrunk run {}\n", describe_failure(&quiet))
        }
        None => {
            "the run was not shrunk, because its recorded faults do not reproduce the failure\n"
                .to_owned()
        }
    };
    let are_regular = quiet.ending == Ending::Regular && logged.ending == Ending::Regular;
    if are_regular && logged.hash() != quiet.hash() {
        text += &format!("{}\n", runner.explain_logged_run(seed, shown, LOG, &quiet));
    }
    text += &advice.unwrap_or_default();
    let settings = &failed.outcome.generated;
    if !settings.is_empty() {
        text += &format!("defaults varied by this seed: {}\n", settings.join(" "));
    }
    text += &replay_full;
    if let Some(options) = options {
        let replay = Replay {
            name: plan.batch.name.clone(),
            seed,
            options: options.clone(),
        };
        text += &save_replay(&replay, &file.with_extension("json"), test);
    }
    let lost = logged
        .outcome
        .failure
        .filter(|_| logged.ending == Ending::Lost);
    text += &match logged.timeline_error.or(lost) {
        None => format!("timeline: {}\n", page.display()),
        Some(error) => format!("failed to write the timeline: {error}\n"),
    };
    text + &saved
}

/// The result of shrinking.
pub(super) struct Shrinking {
    /// The options of the shrunk run, or `None` if the failure was not reproduced.
    options: Option<Options>,
    /// The line for the report if shrinking has stopped at its limit.
    advice: Option<String>,
}

/// Shrinks a failure, and prints the progress once per `interval`.
pub(super) fn shrink(
    seed: u64,
    failed: &RunSummary,
    runner: &Runner<'_>,
    plan: &CheckPlan,
    interval: Duration,
    print: &dyn Fn(&str),
) -> Shrinking {
    let name = &plan.batch.name;
    let ShrinkLimit { time, attempts } = plan.shrinking;
    let attempts = match attempts {
        0 => String::new(),
        _ => format!(" or {attempts} attempts, whichever takes longer"),
    };
    // Shrinking a slow application can take minutes, so show the cause first.
    let cause = describe_failure(failed);
    let cause = cause.lines().next().unwrap_or_default();
    print(&format!(
        "{name}: seed {seed} {cause}\n{name}: shrinking for up to {} s{attempts}; \
         SMALTI_SHRINK sets the limit",
        time.as_secs()
    ));
    let begun = Stopwatch::start();
    let next_report = Cell::new(interval);
    let stopped_after = Cell::new(None);
    // Further attempts are likely to hang too, and each would take a minute.
    let has_hung = Cell::new(false);
    let is_exhausted = |found: &ShrunkRun| {
        let elapsed = begun.elapsed();
        if plan.shrinking.is_reached(elapsed, found.runs) || (has_hung.get() && elapsed >= time) {
            stopped_after.set(Some(found.runs));
            return true;
        }
        if elapsed >= next_report.get() {
            next_report.set(elapsed + interval);
            let operations = found.operations.iter().filter(|id| id.point.is_none());
            print(&format!(
                "{name}: {} faults remain after {} attempts, in a run with {} operations",
                found.faults.fault_count(),
                found.runs,
                operations.count()
            ));
        }
        false
    };
    let run = |options: &Options| {
        let attempt = Stopwatch::start();
        let summary = runner.run(seed, options, Purpose::Repeat);
        if summary.ending == Ending::Lost && attempt.elapsed() >= HANG_LIMIT {
            has_hung.set(true);
        }
        summary.outcome
    };
    let shrunk = search(&failed.outcome, &plan.options, &run, &is_exhausted);
    let minutes = (begun.elapsed().as_secs() * 5).div_ceil(60).max(1);
    Shrinking {
        options: shrunk.map(|shrunk| shrunk.options(&plan.options)),
        advice: stopped_after.get().map(|attempts| {
            format!(
                "shrinking stopped at its limit after {attempts} attempts; to shrink further, set \
                 SMALTI_SHRINK={minutes}m\n"
            )
        }),
    }
}

/// Saves a replay file, and returns the line for the report.
fn save_replay(replay: &Replay, file: &Path, test: &Test) -> String {
    let command = test.command("SMALTI_REPLAY", &file.to_string_lossy());
    match replay.save(file) {
        Ok(()) => format!("replay the shrunk run: {command}\n"),
        Err(error) => format!("{error}\n"),
    }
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

/// Describes the time and the cause of a failure.
pub(super) fn describe_failure(failed: &RunSummary) -> String {
    let cause = failed.outcome.failure.as_deref().unwrap_or_default();
    let cause = failed.names.replace_ids(cause);
    let time = SimTime::from(failed.outcome.simulated).format_seconds();
    match failed.ending {
        Ending::Regular | Ending::BusyLoop => format!("failed at {time} s: {cause}"),
        Ending::Lost | Ending::InvalidTest => format!("failed: {cause}"),
    }
}

/// Returns the base name of the files for this test and seed.
fn file_name(test: &str, seed: u64) -> String {
    let words = test.split(|letter: char| !letter.is_alphanumeric());
    let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    format!("{}-{seed}", words.join("-"))
}
