//! Detects and explains nondeterministic runs.

use std::ops::Range;

use super::{Cause, Report, SCRIPT, Simulation, SimulationError};
use crate::isolation::Isolation;
use crate::time::SimTime;
use crate::trace::{CHECKPOINT_EVERY, Trace};

/// The number of additional runs that may be used to locate a divergence.
const ATTEMPTS: usize = 6;

/// The events that the first run of a seed should record as text. A divergence among these events
/// can be located without additional runs.
pub(crate) const RECORDED: Range<u64> = 0..CHECKPOINT_EVERY;

/// The table of the crates that are known to diverge or to hang.
pub(crate) const CRATES_TABLE: &str =
    "the table in the book's chapter \"Determinism and third-party crates\"";

const SHARED_PROCESS_CAUSE: &str = "\
use `check_isolated`, which starts a new process for each run; plain `tokio::select!`, \
`tokio::sync::watch`, a mutable `static`, and crates such as `backon` and `uuid` require it";

const FIRST_RUN_CAUSE: &str = "\
use `check_isolated`, which starts a new process for each run; only the first run differs, so it \
has probably initialized a lazy static that uses randomness or a `HashMap`";

const OTHER_CAUSES: &str = "\
in a new process, the usual causes are:
  - threads, `spawn_blocking`, real files or real sockets
  - a hasher that is seeded with addresses, as in `hashbrown` and `ahash`
  - version 0.2 of `getrandom`, which `rand` 0.8 uses
  - `HashMap`, randomness or `std::time` if the simulator has reported them as not simulated";

const LOG_CHANGES_RUN: &str = "logging changes this run, so its log may not show the failure; look \
    for a log field or a span that draws a random value or creates a `HashMap`";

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

/// The evidence that the runs of a seed differ. The fields are those of [`Cause::NotReplayable`].
pub(crate) struct Nondeterminism {
    pub(super) first_divergence: Range<u64>,
    pub(super) divergence: Option<Box<Divergence>>,
    pub(crate) is_first_run_only: bool,
}

impl Nondeterminism {
    /// Describes the first difference, and the causes that are possible despite `isolation`.
    pub(crate) fn explain(&self, isolation: Isolation) -> String {
        let difference = match self.divergence.as_deref() {
            Some(Divergence { host, time, events }) => {
                let host = host.as_deref();
                let host = host.map_or("in the script".to_owned(), |it| format!("on host {it}"));
                let time = time.format_seconds();
                let [one, other] = events;
                format!("first differ {host} at {time} s\n  one run:   {one}\n  other run: {other}")
            }
            None => {
                let Range { start, end } = self.first_divergence;
                format!("differ between events {start} and {end}")
            }
        };
        let causes = match isolation {
            Isolation::Thread if self.is_first_run_only => FIRST_RUN_CAUSE.to_owned(),
            _ => usual_causes(isolation),
        };
        format!("the run is not deterministic: two runs of this seed {difference}\n{causes}")
    }
}

fn usual_causes(isolation: Isolation) -> String {
    let others = format!("{OTHER_CAUSES}\nfor workarounds, see {CRATES_TABLE}");
    match isolation {
        Isolation::Thread => format!("{SHARED_PROCESS_CAUSE}\n{others}"),
        Isolation::Process => others,
    }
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

/// Runs a simulation twice, and fails if the traces differ.
pub(super) fn run_twice(simulation: &Simulation) -> Result<Report, SimulationError> {
    let report = simulation.run_recording(RECORDED)?;
    let repeat = |events| match simulation.run_recording(events) {
        Ok(report) => report.trace,
        Err(error) => error.report.trace,
    };
    match compare(&report.trace, &report.hosts, &repeat) {
        Ok(()) => Ok(report),
        Err(found) => Err(SimulationError {
            cause: Cause::NotReplayable {
                first_divergence: found.first_divergence,
                divergence: found.divergence,
                is_first_run_only: found.is_first_run_only,
            },
            report: Box::new(report),
        }),
    }
}

/// Fails if `run` produces another trace than `first`. The argument of `run` selects the events to
/// record as text.
pub(crate) fn compare(
    first: &Trace,
    hosts: &[String],
    run: &dyn Fn(Range<u64>) -> Trace,
) -> Result<(), Nondeterminism> {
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
    Err(Nondeterminism {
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

/// Explains why a run with a log has differed from the run without one, whose hash is `expected`.
///
/// `quiet` and `logged` repeat the two runs and return their hashes. Logging is the cause only if
/// every quiet run repeats and every logged run differs.
pub(crate) fn explain_logged_run(
    expected: u64,
    quiet: &dyn Fn() -> u64,
    logged: &dyn Fn() -> u64,
    isolation: Isolation,
) -> String {
    if (0..ATTEMPTS).all(|_| quiet() == expected) && (0..ATTEMPTS).all(|_| logged() != expected) {
        return LOG_CHANGES_RUN.to_owned();
    }
    let causes = usual_causes(isolation);
    format!("the run is not deterministic, so its log may not show the failure\n{causes}")
}
