//! `campaign run`.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::arguments::{RunArguments, Shape};
use super::progress::Progress;
use super::workers::{Finished, Order, for_each_seed, run_seed};
use super::{Campaign, Outcome, Scenario, UsageError};
use crate::interrupt::{InterruptMessage, SeedResults, lock};
use crate::runner::Totals;

/// The minimum number of seeds that is required to estimate how often runs reach a coverage point.
const SAMPLE_SIZE_MIN: u64 = 1_000;

/// Runs the selected scenarios. Returns `true` if no seed failed.
pub(super) fn run(
    arguments: &RunArguments,
    selected: &[&dyn Scenario],
    campaign: &Campaign<'_>,
    out: &mut impl Write,
) -> io::Result<Result<bool, UsageError>> {
    let (mut seeds, mut failures) = (0, 0);
    for (index, &scenario) in selected.iter().enumerate() {
        let results = Arc::new(Mutex::new(SeedResults::of(arguments.seeds.range())));
        let _interrupt_message =
            interrupt_message(scenario.name(), results.clone(), &selected[index + 1..]);
        let tally = run_scenario(scenario, arguments, campaign, &results, out)?;
        tally.print(scenario, out)?;
        seeds += tally.seeds;
        failures += tally.failures + tally.excessive(scenario);
    }
    writeln!(
        out,
        "{}, {}",
        counted(seeds, "seed"),
        counted(failures, "failure")
    )?;
    Ok(Ok(failures == 0))
}

/// Formats a count with a noun in the singular or plural.
fn counted(count: u64, noun: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{plural}")
}

/// The totals over all seeds of a scenario.
#[derive(Default)]
struct Tally {
    seeds: u64,
    failures: u64,
    events: u64,
    simulated: Duration,
    cpu_time: Duration,
    totals: Totals,
    /// The number of seeds that reached each coverage point.
    seeds_with: BTreeMap<&'static str, u64>,
}

impl Tally {
    fn add(&mut self, finished: &Finished<Outcome>) {
        let outcome = &finished.result;
        self.seeds += 1;
        self.failures += u64::from(outcome.failure.is_some());
        self.events += outcome.trace.events();
        self.simulated += outcome.simulated;
        self.cpu_time += finished.elapsed;
        self.totals
            .add(&outcome.coverage, &outcome.faults, &outcome.effects);
        for (state, _) in outcome.coverage.iter() {
            *self.seeds_with.entry(state).or_default() += 1;
        }
    }

    /// Returns whether more seeds reached `state` than the scenario allows.
    fn is_excessive(&self, state: &str, limit_ppm: u32) -> bool {
        let excused = self.seeds_with.get(state).copied().unwrap_or_default();
        self.seeds >= SAMPLE_SIZE_MIN
            && excused.saturating_mul(1_000_000) > self.seeds.saturating_mul(u64::from(limit_ppm))
    }

    /// Returns the number of the scenario's exemptions that more seeds have reached than their
    /// limit allows.
    fn excessive(&self, scenario: &dyn Scenario) -> u64 {
        let excuses = scenario.exemptions().iter();
        let excessive = excuses.filter(|(state, limit)| self.is_excessive(state, *limit));
        excessive.count() as u64
    }

    fn print(&self, scenario: &dyn Scenario, out: &mut impl Write) -> io::Result<()> {
        let cpu_time = self.cpu_time.as_secs_f64().max(f64::MIN_POSITIVE);
        writeln!(
            out,
            "{}: {:.0} simulated seconds, {} events; \
             per CPU second: {:.1} simulated seconds, {:.0} events",
            scenario.name(),
            self.simulated.as_secs_f64(),
            self.events,
            self.simulated.as_secs_f64() / cpu_time,
            self.events as f64 / cpu_time,
        )?;
        let (faults, idle) = (self.totals.faults, self.totals.idle_faults);
        if idle > 0 {
            writeln!(
                out,
                "{}: {idle} of {faults} faults had no effect",
                scenario.name()
            )?;
        }
        for (state, limit) in scenario.exemptions() {
            let excused = self.seeds_with.get(state).copied().unwrap_or_default();
            if excused > 0 {
                let status = if self.is_excessive(state, *limit) {
                    "too often, failed"
                } else {
                    "allowed"
                };
                writeln!(
                    out,
                    "{}: {excused} of {} seeds were exempt from some checks ({status}; the \
                     limit is {}%): {state}",
                    scenario.name(),
                    self.seeds,
                    f64::from(*limit) / 10_000.0,
                )?;
            }
        }
        let named = scenario.coverage_points().iter().copied();
        let named = named.filter(|state| self.totals.coverage.count(state) == 0);
        for state in named.chain(self.totals.coverage.unreached()) {
            writeln!(out, "{}: never reached: {state}", scenario.name())?;
        }
        Ok(())
    }
}

fn run_scenario(
    scenario: &dyn Scenario,
    arguments: &RunArguments,
    campaign: &Campaign<'_>,
    results: &Mutex<SeedResults>,
    out: &mut impl Write,
) -> io::Result<Tally> {
    let options = arguments.shape.options();
    let progress = Progress::new(scenario.name(), arguments.seeds.count());
    let mut tally = Tally::default();
    for_each_seed(
        &arguments.seeds,
        Order::Ascending,
        arguments.jobs,
        |seed| {
            let outcome = run_seed(scenario, seed, &options);
            lock(results).record(seed, outcome.failure.is_none());
            outcome
        },
        |finished| {
            tally.add(&finished);
            progress.step(tally.seeds, tally.failures);
            match &finished.result.failure {
                Some(cause) => progress.pause(|| {
                    campaign.print_failure(scenario, finished.seed, cause, arguments.shape, out)
                }),
                None => Ok(()),
            }
        },
    )?;
    progress.end();
    Ok(tally)
}

fn interrupt_message(
    name: &'static str,
    results: Arc<Mutex<SeedResults>>,
    later: &[&dyn Scenario],
) -> InterruptMessage {
    let later: Vec<_> = later.iter().map(|scenario| scenario.name()).collect();
    let later = match later.is_empty() {
        true => String::new(),
        false => format!("; not started: {}", later.join(", ")),
    };
    InterruptMessage::register(move || {
        let results = lock(&results);
        let hint = results.resume_hint(&format!("run {name} --seeds "));
        // Start a new line, because the progress bar does not end its line.
        format!("\n{name} was interrupted: {results}{hint}{later}")
    })
}

impl Campaign<'_> {
    /// Prints the cause and the replay command for a failed seed.
    pub(super) fn print_failure(
        &self,
        scenario: &dyn Scenario,
        seed: u64,
        cause: &str,
        shape: Shape,
        out: &mut impl Write,
    ) -> io::Result<()> {
        // Collapse the cause into one line.
        let cause = cause.split_whitespace().collect::<Vec<_>>().join(" ");
        writeln!(
            out,
            "{} seed {seed} failed: {cause}; replay: {}",
            scenario.name(),
            self.replay_command(scenario, seed, shape)
        )?;
        out.flush()
    }
}
