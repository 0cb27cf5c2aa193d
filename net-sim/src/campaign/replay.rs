//! `campaign replay`.

use std::io::{self, Write};

use super::arguments::ReplayArguments;
use super::{Options, Outcome, Scenario, UsageError, run_seed};
use crate::cluster::determinism::explain_logged_run;
use crate::cluster::{log_to_sink, log_to_stderr};
use crate::isolation::Isolation;
use crate::names::HostNameMap;
use crate::runner::Replay;

/// Replays one seed of the selected scenarios. Returns `true` if no run failed.
pub(super) fn replay(
    arguments: &ReplayArguments,
    selected: &[&dyn Scenario],
    out: &mut impl Write,
) -> io::Result<Result<bool, UsageError>> {
    let mut options = Options {
        lines: arguments.dump.clone().unwrap_or_default(),
        ..arguments.shape.options()
    };
    if let Some(file) = &arguments.schedule {
        match Replay::load(file, &arguments.scenario) {
            Ok(replay) if replay.seed == arguments.seed => {
                options.nodes = options.nodes.or(replay.options.nodes);
                options.faults = replay.options.faults;
                options.operations = replay.options.operations;
            }
            Ok(Replay { seed, .. }) => {
                let cause = format!("{} belongs to seed {seed}", file.display());
                return Ok(Err(UsageError::Other(cause)));
            }
            Err(cause) => return Ok(Err(UsageError::Other(cause))),
        }
    }
    let mut passed = true;
    for &scenario in selected {
        // The seed has failed in a process whose lazy statics were initialized.
        drop(run_seed(scenario, arguments.seed, &options));
        let outcome = run_seed(scenario, arguments.seed, &options);
        if let Some(filter) = &arguments.log {
            let log = log_to_stderr(filter, &HostNameMap::default());
            let run = || run_seed(scenario, arguments.seed, &options).trace.hash();
            let expected = outcome.trace.hash();
            if tracing::subscriber::with_default(log, run) != expected {
                let logged = || tracing::subscriber::with_default(log_to_sink(filter), run);
                let cause = explain_logged_run(expected, &run, &logged, Isolation::Thread);
                writeln!(out, "{cause}")?;
            }
        }
        print(scenario, arguments, &options, &outcome, out)?;
        passed &= outcome.failure.is_none();
    }
    Ok(Ok(passed))
}

fn print(
    scenario: &dyn Scenario,
    arguments: &ReplayArguments,
    options: &Options,
    outcome: &Outcome,
    out: &mut impl Write,
) -> io::Result<()> {
    // A scenario may derive its node count from the seed, so only an explicit count is known here.
    let nodes = options.nodes.map(|nodes| format!(", {nodes} nodes"));
    writeln!(
        out,
        "{} seed {}{}",
        scenario.name(),
        arguments.seed,
        nodes.unwrap_or_default()
    )?;
    for line in outcome.trace.lines() {
        writeln!(out, "{line}")?;
    }
    if arguments.faults {
        for line in &outcome.generated {
            writeln!(out, "generated: {line}")?;
        }
        let mut effects = outcome.effects.iter();
        for fault in &outcome.faults {
            match effects.next() {
                Some(count) if fault.is_disruptive() => {
                    writeln!(out, "fault: {fault} (effects: {count})")?;
                }
                _ => writeln!(out, "fault: {fault}")?,
            }
        }
    }
    for (state, times) in outcome.coverage.iter() {
        writeln!(out, "reached {times} times: {state}")?;
    }
    for line in &outcome.measured {
        writeln!(out, "measured: {line}")?;
    }
    writeln!(out, "trace hash: {:016x}", outcome.trace.hash())?;
    writeln!(out, "events: {}", outcome.trace.events())?;
    writeln!(
        out,
        "simulated time: {:.3} s",
        outcome.simulated.as_secs_f64()
    )?;
    match &outcome.failure {
        Some(cause) => writeln!(out, "failed: {cause}"),
        None => writeln!(out, "passed"),
    }
}
