//! Logging with simulated timestamps.

use std::fmt;
use std::sync::Arc;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;
use tracing_subscriber::fmt::writer::BoxMakeWriter;

use super::current::CurrentRun;
use crate::names::{HostNameMap, NamedLog};
use crate::time::SimTime;

/// A `tracing` timer that starts each log line with the simulated time and the host name.
///
/// [`check`](crate::check()) installs this timer automatically if `SMALTI_SEED` is set.
///
/// # Examples
/// ```
/// use smalti_sim::SimulatedTime;
///
/// let log = tracing_subscriber::fmt().with_timer(SimulatedTime).finish();
/// tracing::subscriber::with_default(log, || { /* run a simulation */ });
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct SimulatedTime;

impl FormatTime for SimulatedTime {
    fn format_time(&self, w: &mut Writer<'_>) -> fmt::Result {
        let Some((now, host)) = time_and_host() else {
            return w.write_str("afterwards");
        };
        write!(
            w,
            "{} s {}",
            now.format_seconds(),
            host.as_deref().unwrap_or("-")
        )
    }
}

/// Parses a filter, and hides the span that turmoil enters in every step of a host.
pub(crate) fn log_filter(directives: &str) -> EnvFilter {
    EnvFilter::new(format!("{directives},turmoil=off"))
}

/// Returns a subscriber that logs to standard error and replaces node ids with host names.
pub(crate) fn log_to_stderr(
    filter: &str,
    names: &HostNameMap,
) -> impl tracing::Subscriber + Send + Sync + use<> {
    let names = names.clone();
    log_to(filter, BoxMakeWriter::new(move || NamedLog(names.clone())))
}

/// Returns a subscriber that formats each line and discards it.
pub(crate) fn log_to_sink(filter: &str) -> impl tracing::Subscriber + Send + Sync + use<> {
    log_to(filter, BoxMakeWriter::new(std::io::sink))
}

fn log_to(filter: &str, writer: BoxMakeWriter) -> impl tracing::Subscriber + Send + Sync + use<> {
    tracing_subscriber::fmt()
        .with_timer(SimulatedTime)
        .with_env_filter(log_filter(filter))
        .with_ansi(false)
        .with_writer(writer)
        .finish()
}

/// Starts each line with the time in nanoseconds and the host, each followed by a tab.
pub(crate) struct TabSeparatedTime;

impl FormatTime for TabSeparatedTime {
    fn format_time(&self, w: &mut Writer<'_>) -> fmt::Result {
        let Some((now, host)) = time_and_host() else {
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

/// Returns the simulated time and the running host, or `None` while the hosts of a finished run are
/// being dropped.
fn time_and_host() -> Option<(SimTime, Option<Arc<str>>)> {
    // Use `try_lock`, because a line may be logged while the run state is locked.
    let run = CurrentRun::get()?;
    let state = run.try_lock()?;
    if state.is_over {
        return None;
    }
    let host = state.current_host();
    Some((
        state.current_time(),
        host.map(|node| state.host(node).name.clone()),
    ))
}
