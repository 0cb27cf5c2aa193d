//! `campaign check-determinism`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

use super::arguments::RunArguments;
use super::workers::{Order, for_each_seed, run_seed};
use super::{Campaign, Options, Scenario, UsageError};
use crate::trace::Trace;

/// Runs all seeds twice, in different orders. Returns `true` if no seed failed and all traces
/// matched.
pub(super) fn check(
    arguments: &RunArguments,
    selected: &[&dyn Scenario],
    campaign: &Campaign<'_>,
    out: &mut impl Write,
) -> io::Result<Result<bool, UsageError>> {
    let (mut seeds, mut failures) = (0, 0);
    for &scenario in selected {
        seeds += arguments.seeds.count();
        failures += check_scenario(scenario, arguments, campaign, out)?;
    }
    writeln!(out, "{seeds} seeds, {failures} failures")?;
    Ok(Ok(failures == 0))
}

/// Returns the number of seeds of a scenario that failed or were not deterministic.
fn check_scenario(
    scenario: &dyn Scenario,
    arguments: &RunArguments,
    campaign: &Campaign<'_>,
    out: &mut impl Write,
) -> io::Result<usize> {
    let RunArguments {
        seeds, jobs, shape, ..
    } = arguments;
    let options = shape.options();
    let (mut failed, mut traces) = (BTreeSet::new(), BTreeMap::new());
    for_each_seed(
        seeds,
        Order::Ascending,
        *jobs,
        |seed| run_seed(scenario, seed, &options),
        |finished| {
            traces.insert(finished.seed, finished.result.trace);
            match &finished.result.failure {
                Some(cause) => {
                    failed.insert(finished.seed);
                    campaign.print_failure(scenario, finished.seed, cause, *shape, out)
                }
                None => Ok(()),
            }
        },
    )?;
    for_each_seed(
        seeds,
        Order::Alternating,
        *jobs,
        |seed| {
            let outcome = run_seed(scenario, seed, &options);
            let first = traces.get(&seed).expect("every seed has run once");
            let difference = difference(scenario, seed, &options, first, &outcome.trace);
            (outcome.failure, difference)
        },
        |finished| {
            let (seed, (failure, difference)) = (finished.seed, finished.result);
            // If a seed fails in both runs, report it only once.
            if let Some(cause) = failure
                && failed.insert(seed)
            {
                campaign.print_failure(scenario, seed, &cause, *shape, out)?;
            }
            if let Some(difference) = difference {
                failed.insert(seed);
                writeln!(out, "{} seed {seed} differs: {difference}", scenario.name())?;
            }
            io::Result::Ok(())
        },
    )?;
    Ok(failed.len())
}

/// Describes the first difference between two traces of `seed`, or returns `None` if they are
/// equal.
fn difference(
    scenario: &dyn Scenario,
    seed: u64,
    options: &Options,
    first: &Trace,
    second: &Trace,
) -> Option<String> {
    let options = Options {
        lines: first.first_divergence(second)?,
        ..options.clone()
    };
    let again = || run_seed(scenario, seed, &options).trace;
    let (third, fourth) = (again(), again());
    Some(match third.first_different_lines(&fourth) {
        Some([ours, theirs]) => format!("'{ours}' and '{theirs}'"),
        None => format!(
            "hashes {:016x} and {:016x} after {} and {} events; further runs did not reproduce \
             the difference",
            first.hash(),
            second.hash(),
            first.events(),
            second.events()
        ),
    })
}
