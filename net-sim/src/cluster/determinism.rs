//! Detects and explains nondeterministic runs.

use std::fmt;
use std::ops::Range;

use super::{Cause, Report, SCRIPT, Simulation, SimulationError};
use crate::time::SimTime;
use crate::trace::{CHECKPOINT_EVERY, Trace};

/// The number of additional runs that may be used to locate a divergence.
const ATTEMPTS: usize = 6;

/// The events that the first run of a seed should record as text. A divergence among these events
/// can be located without additional runs.
pub(crate) const RECORDED: Range<u64> = 0..CHECKPOINT_EVERY;

const CAUSES: &str = "\
the usual causes are:
  - `tokio::select!`: add `biased;`, or build with `RUSTFLAGS=\"--cfg tokio_unstable\"`
  - several receivers of one `tokio::sync::watch` channel, which wake in random order
  - threads, `spawn_blocking`, real files or real sockets
  - state that outlives a run, such as a `static`: create it inside the closure of `check`
  - `HashMap` or `rand::rng()` in `run_twice`: use `check`
  - `HashMap`, randomness or `std::time` if the simulator has reported them as not simulated
  - version 0.2 of `getrandom`, which `rand` 0.8 uses";

const FIRST_RUN_CAUSE: &str = "\
only the first run differs, and all later runs were identical; it has probably initialized a lazy \
static that uses randomness or a `HashMap`, so initialize that static before the simulation";

/// The first event in which two runs of the same seed differ.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Divergence {
    /// The host of the event, or `None` for a fault or an event of the script.
    pub host: Option<String>,
    /// The simulated time of the event.
    pub time: SimTime,
    /// The event in each of the two runs, as a line of the [trace](Trace::lines).
    pub events: [String; 2],
}

/// Formats the message of [`Cause::NotReplayable`].
pub(super) fn explain(
    events: &Range<u64>,
    divergence: Option<&Divergence>,
    is_first_run_only: bool,
    f: &mut fmt::Formatter<'_>,
) -> fmt::Result {
    write!(f, "the run is not deterministic: ")?;
    match divergence {
        Some(Divergence { host, time, events }) => {
            let host = host
                .as_deref()
                .map_or("in the script".to_owned(), |it| format!("on host {it}"));
            writeln!(
                f,
                "two runs of this seed first differ {host} at {} s",
                time.format_seconds()
            )?;
            writeln!(f, "  one run:   {}\n  other run: {}", events[0], events[1])?;
        }
        None => writeln!(
            f,
            "two runs of this seed differ between events {} and {}",
            events.start, events.end
        )?,
    }
    f.write_str(if is_first_run_only {
        FIRST_RUN_CAUSE
    } else {
        CAUSES
    })
}

impl Simulation {
    /// Fails unless the closure that has built this simulation has used its argument `seed`.
    pub(crate) fn require_seed(&self, seed: u64) -> Result<(), SimulationError> {
        if self.seed == seed {
            return Ok(());
        }
        Err(self.failed_to_set_up(format!(
            "the closure was called with seed {seed}, but its simulation has seed {}; pass the \
             argument of the closure to `Simulation::new`",
            self.seed
        )))
    }

    /// Fails if the setup uses randomness that the seed does not determine.
    pub(crate) fn require_replayable(&self) -> Result<(), SimulationError> {
        let congestion_control = self.tuning.map(|it| it.congestion_control);
        if congestion_control == Some(smalti::network::CongestionControl::Bbr) {
            let reason = "BBR uses the randomness of the operating system, so the run cannot be \
                          replayed; use CUBIC, or a single `Simulation::run`";
            return Err(self.failed_to_set_up(reason.to_owned()));
        }
        Ok(())
    }
}

/// Runs a seed from the beginning, and records the given events as text.
pub(crate) type RunSeed<'a> = &'a dyn Fn(Range<u64>) -> Result<Report, SimulationError>;

/// Runs a seed twice, and fails if the traces differ.
pub(crate) fn run_twice(run: RunSeed<'_>) -> Result<Report, SimulationError> {
    let report = run(RECORDED)?;
    match repeat(&report, run) {
        Ok(()) => Ok(report),
        Err(cause) => Err(SimulationError {
            cause,
            report: Box::new(report),
        }),
    }
}

/// Repeats the run that produced `first`, and fails if the trace differs.
pub(crate) fn repeat(first: &Report, run: RunSeed<'_>) -> Result<(), Cause> {
    compare(&first.trace, &first.hosts, &|recorded| {
        run(recorded).map_or_else(|error| error.report.trace, |report| report.trace)
    })
}

/// Fails if `run` produces another trace than `first`. The argument of `run` selects the events to
/// record as text.
pub(crate) fn compare(
    first: &Trace,
    hosts: &[String],
    run: &dyn Fn(Range<u64>) -> Trace,
) -> Result<(), Cause> {
    let second = run(RECORDED);
    let Some(first_divergence) = first.first_divergence(&second) else {
        return Ok(());
    };
    // Record one more event. If one run ends before the other, the first difference is the event
    // that follows the end of the shorter run.
    let recorded = first_divergence.start..first_divergence.end + 1;
    let base = run(recorded.clone());
    let mut is_first_run_only = base.hash() == second.hash();
    let found = (0..ATTEMPTS).find_map(|_| {
        let other = run(recorded.clone());
        is_first_run_only &= other.hash() == base.hash();
        locate(&base, &other, hosts)
    });
    let is_recorded = first.lines().len() as u64 == first.events().min(RECORDED.end);
    let located = is_recorded.then(|| locate(first, &second, hosts));
    Err(Cause::NotReplayable {
        first_divergence,
        divergence: located.flatten().or(found).map(Box::new),
        is_first_run_only,
    })
}

fn locate(one: &Trace, other: &Trace, hosts: &[String]) -> Option<Divergence> {
    let len = one.lines().len().max(other.lines().len());
    let index = (0..len).find(|index| one.lines().get(*index) != other.lines().get(*index))?;
    // The earlier of the two differing events is missing from the run that contains the later one.
    // The host of the earlier event is therefore the first host that behaved differently.
    let (time, node) = [one, other]
        .iter()
        .filter_map(|it| it.origin(index))
        .min()?;
    let line = |trace: &Trace| match trace.lines().get(index) {
        Some(line) => line.trim().to_owned(),
        None => "the run has ended".to_owned(),
    };
    let name = hosts.get(node.0 as usize).cloned();
    Some(Divergence {
        host: (node != SCRIPT).then(|| name.unwrap_or_else(|| node.to_string())),
        time,
        events: [one, other].map(line),
    })
}

/// The warning for a run whose trace depends on the log filter.
pub(crate) const LOG_CHANGES_RUN: &str = "logging changes this run, so its log may not show the \
    failure; look for a log field or a span that draws a random value or creates a `HashMap`";
