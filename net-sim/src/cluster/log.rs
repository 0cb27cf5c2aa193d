//! The log of a run, with simulated time.

use std::fmt;
use std::sync::Arc;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

use super::current::CurrentRun;
use crate::names::{NamedLog, Names};
use crate::time::SimTime;

/// Begins each line of a log with the simulated time and the name of the host.
///
/// ```
/// use smalti_sim::SimulatedTime;
///
/// // For the runs of this thread; `check` does it by itself where `SMALTI_SEED` is set.
/// let log = tracing_subscriber::fmt().with_timer(SimulatedTime).finish();
/// tracing::subscriber::with_default(log, || { /* run a simulation */ });
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct SimulatedTime;

impl FormatTime for SimulatedTime {
    fn format_time(&self, w: &mut Writer<'_>) -> fmt::Result {
        let Some((now, host)) = here() else {
            return w.write_str("afterwards");
        };
        write!(
            w,
            "{} s {}",
            now.in_millis(),
            host.as_deref().unwrap_or("-")
        )
    }
}

/// Parses a filter, and hides the span that turmoil enters in every step of a host.
pub(crate) fn log_filter(directives: &str) -> EnvFilter {
    EnvFilter::new(format!("{directives},turmoil=off"))
}

/// A log of runs on standard error, with names in the place of ids.
pub(crate) fn log_to_stderr(
    filter: &str,
    names: &Names,
) -> impl tracing::Subscriber + Send + Sync + use<> {
    let names = names.clone();
    tracing_subscriber::fmt()
        .with_timer(SimulatedTime)
        .with_env_filter(log_filter(filter))
        .with_ansi(false)
        .with_writer(move || NamedLog(names.clone()))
        .finish()
}

/// Starts each line with the time in nanoseconds and the host, each followed by a tab.
pub(crate) struct Fields;

impl FormatTime for Fields {
    fn format_time(&self, w: &mut Writer<'_>) -> fmt::Result {
        let Some((now, host)) = here() else {
            return Ok(());
        };
        write!(
            w,
            "{}\t{}\t",
            now.as_nanos(),
            host.as_deref().unwrap_or_default()
        )
    }
}

/// The time, and the host that is running. None once the run is over, while its hosts are taken down.
fn here() -> Option<(SimTime, Option<Arc<str>>)> {
    // Somebody may write a line while the run is being changed.
    let run = CurrentRun::get()?;
    let state = run.try_lock()?;
    if state.is_over {
        return None;
    }
    let host = state.host_here();
    Some((
        state.time_here(),
        host.map(|node| state.host(node).name.clone()),
    ))
}
