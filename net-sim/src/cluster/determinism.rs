//! Detects and explains nondeterministic runs.

use std::borrow::Borrow;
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
  - iterating over a `HashMap` or `HashSet`: use `BTreeMap` or `BTreeSet`
  - `tokio::select!`: add `biased;`, or build with `RUSTFLAGS=\"--cfg tokio_unstable\"`
  - several receivers of one `tokio::sync::watch` channel, which wake in random order
  - `std::time` or an unseeded generator, as in `Uuid::new_v4`: use `Network::clock` and the seed
  - threads, `spawn_blocking`, real files or real sockets
  - state that outlives a run, such as a `static`: create it inside the closure of `check`";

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
            "two runs of this seed differ between events {} and {}, but later runs were identical",
            events.start, events.end
        )?,
    }
    f.write_str(CAUSES)
}

impl Simulation {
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

/// Runs `first` and then the simulation from `again`, and fails if the traces differ.
pub(crate) fn run_twice<S: Borrow<Simulation>>(
    first: &Simulation,
    again: impl Fn() -> S,
) -> Result<Report, SimulationError> {
    let report = first.run()?;
    match repeat(&report, again) {
        Ok(()) => Ok(report),
        Err(cause) => Err(SimulationError {
            cause,
            report: Box::new(report),
        }),
    }
}

/// Repeats the run that produced `first`, and fails if the trace differs.
///
/// `simulation` is called once for each run.
pub(crate) fn repeat<S: Borrow<Simulation>>(
    first: &Report,
    simulation: impl Fn() -> S,
) -> Result<(), Cause> {
    compare(&first.trace, &first.hosts, &|recorded| {
        let result = simulation().borrow().run_recording(recorded);
        result.map_or_else(|error| error.report.trace, |report| report.trace)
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
    let search = || {
        let base = run(recorded.clone());
        (0..ATTEMPTS).find_map(|_| locate(&base, &run(recorded.clone()), hosts))
    };
    let is_recorded = first.lines().len() as u64 == first.events().min(RECORDED.end);
    let located = is_recorded.then(|| locate(first, &second, hosts));
    Err(Cause::NotReplayable {
        first_divergence,
        divergence: located.flatten().or_else(search).map(Box::new),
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
