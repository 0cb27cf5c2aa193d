//! `campaign run` and `campaign check-determinism`.

use std::io::{self, Write};

use super::arguments::RunArguments;
use super::{Campaign, Options, Outcome, Scenario, run_seed};
use crate::Seeds;
use crate::cluster::determinism;
use crate::interrupt::InterruptMessage;
use crate::isolation::Isolation;
use crate::runner::{Batch, Tally};
use crate::seeds::new_seeds;

/// The number of seeds that a campaign runs by default.
const SEEDS_DEFAULT: u64 = 100;
/// The minimum number of seeds that is required to estimate how often runs reach a coverage point.
const SAMPLE_SIZE_MIN: u64 = 1_000;

impl Campaign<'_> {
    /// Calls `run` for the seeds of the selected scenarios. Returns `true` if no seed failed.
    pub(super) fn run(
        &self,
        arguments: &RunArguments,
        selected: &[&dyn Scenario],
        run: fn(&dyn Scenario, u64, &Options) -> Outcome,
        out: &mut impl Write,
    ) -> io::Result<bool> {
        let options = arguments.shape.options();
        let range = arguments.seeds.as_ref().map(Seeds::range);
        let range = range.or(arguments.limit.map(|_| new_seeds()));
        let mut seeds = 0;
        let mut failures = 0;
        for (index, &scenario) in selected.iter().enumerate() {
            let name = scenario.name();
            let _interrupt_message = list_on_interrupt(&selected[index + 1..]);
            let batch = Batch {
                name: name.to_owned(),
                seeds: range.clone().unwrap_or(0..SEEDS_DEFAULT),
                jobs: arguments.jobs,
                limit: arguments.limit,
                seeds_option: format!("run {name} --seeds "),
                ..Batch::default()
            };
            let print_failure = |seed, cause: &str| {
                // Collapse the cause into one line.
                let cause = cause.split_whitespace().collect::<Vec<_>>().join(" ");
                let command = self.replay_command(scenario, seed, arguments.shape);
                writeln!(out, "{name} seed {seed} failed: {cause}; replay: {command}")?;
                out.flush()
            };
            let mut tally = batch.run(|seed| run(scenario, seed, &options), print_failure)?;
            for point in scenario.coverage_points() {
                tally.coverage.expect(point);
            }
            print_totals(name, &tally, out)?;
            if tally.seeds() == 0 {
                writeln!(
                    out,
                    "{name} failed, because no seed has run; increase --for"
                )?;
                failures += 1;
            }
            seeds += tally.seeds();
            failures += tally.failed.len() as u64 + check_excuses(scenario, &tally, out)?;
            if options.nodes.is_none() && tally.seeds() >= SAMPLE_SIZE_MIN {
                failures += check_required_points(scenario, &tally, out)?;
            }
        }
        let seeds_text = counted(seeds, "seed");
        let failures_text = counted(failures, "failure");
        writeln!(out, "{seeds_text}, {failures_text}")?;
        Ok(failures == 0)
    }
}

/// Runs a seed, and repeats it if it fails, because its replay must fail too.
pub(super) fn run_seed_checked(scenario: &dyn Scenario, seed: u64, options: &Options) -> Outcome {
    let mut outcome = run_seed(scenario, seed, options);
    if let Some(cause) = &mut outcome.failure
        && run_seed(scenario, seed, options).failure.is_none()
    {
        *cause += "; a second run of this seed has passed, so this run has initialized a lazy \
                   static or is not deterministic";
    }
    outcome
}

/// Runs a seed twice, and reports a difference between the traces as its failure.
pub(super) fn run_seed_twice(scenario: &dyn Scenario, seed: u64, options: &Options) -> Outcome {
    let run = |lines| {
        let options = options.clone();
        run_seed(scenario, seed, &Options { lines, ..options })
    };
    let mut outcome = run(determinism::RECORDED);
    if let Err(cause) = determinism::compare(&outcome.trace, &[], &|lines| run(lines).trace) {
        outcome.failure = Some(cause.explain(Isolation::Thread));
    }
    outcome
}

/// Formats a count with a noun in the singular or plural.
fn counted(count: u64, noun: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{plural}")
}

fn print_totals(name: &str, tally: &Tally, out: &mut impl Write) -> io::Result<()> {
    let cpu_time = tally.cpu_time.as_secs_f64().max(f64::MIN_POSITIVE);
    writeln!(
        out,
        "{name}: {:.0} simulated seconds, {} events; \
         per CPU second: {:.1} simulated seconds, {:.0} events",
        tally.simulated.as_secs_f64(),
        tally.events,
        tally.simulated.as_secs_f64() / cpu_time,
        tally.events as f64 / cpu_time,
    )?;
    for line in tally.coverage_summary(name) {
        writeln!(out, "{line}")?;
    }
    Ok(())
}

/// Prints the required coverage points that no seed has reached, and returns their number.
fn check_required_points(
    scenario: &dyn Scenario,
    tally: &Tally,
    out: &mut impl Write,
) -> io::Result<u64> {
    let name = scenario.name();
    let mut unreached = 0;
    for point in scenario.required_points() {
        if tally.coverage.count(point) == 0 {
            writeln!(
                out,
                "{name} failed, because no seed reached a required point: {point}"
            )?;
            unreached += 1;
        }
    }
    Ok(unreached)
}

/// Prints how often each excuse was applied, and returns the number of excuses that exceed their
/// limit.
fn check_excuses(scenario: &dyn Scenario, tally: &Tally, out: &mut impl Write) -> io::Result<u64> {
    let name = scenario.name();
    let mut excessive = 0;
    for excuse in scenario.excuses() {
        let (excused, all) = match excuse.out_of {
            Some(point) => (tally.totals.count(excuse.name), tally.totals.count(point)),
            None => (tally.coverage.count(excuse.name), tally.seeds()),
        };
        let unit = excuse.out_of.unwrap_or("seeds");
        let percent = 100.0 * excused as f64 / all.max(1) as f64;
        writeln!(
            out,
            "{name}: excused {excused} of {all} {unit} ({percent:.2}%): {} ({})",
            excuse.name, excuse.basis
        )?;
        if tally.seeds() >= SAMPLE_SIZE_MIN
            && excused.saturating_mul(1_000_000) > all.saturating_mul(excuse.limit_ppm.into())
        {
            writeln!(
                out,
                "{name} failed, because this excuse may apply to at most {}%",
                f64::from(excuse.limit_ppm) / 10_000.0,
            )?;
            excessive += 1;
        }
    }
    Ok(excessive)
}

/// Registers the line that lists the `later` scenarios if the process is interrupted.
fn list_on_interrupt(later: &[&dyn Scenario]) -> Option<InterruptMessage> {
    let names: Vec<_> = later.iter().map(|scenario| scenario.name()).collect();
    let line = format!("not started: {}", names.join(", "));
    (!later.is_empty()).then(|| InterruptMessage::register(move || line.clone()))
}
