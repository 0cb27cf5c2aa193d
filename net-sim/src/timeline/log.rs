//! Captures the log of a run for its timeline.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex};

use serde::Serialize;
use smalti_base::sync::IgnorePoison;

use crate::cluster::{TabSeparatedTime, log_filter};
use crate::time::SimTime;

/// The maximum number of log lines on a page. The limit applies separately to detail lines (`debug`
/// and `trace`) and to all other lines. Older lines are omitted.
const LINES_MAX: usize = 10_000;

/// The prefixes of Smalti's own log targets.
const TARGETS: [&str; 3] = ["smalti::", "smalti_core::", "smalti_sim::"];

/// The origin of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Source {
    Application,
    /// A node or the simulator, at the `info` level or above.
    Smalti,
    /// Any code, at the `debug` or `trace` level. The page hides these lines by default.
    Detail,
}

/// A line of the log.
#[derive(Debug, Serialize)]
pub(crate) struct Line {
    /// The position in the whole log.
    #[serde(skip)]
    number: u64,
    pub(super) time: SimTime,
    /// The host that logged the line, or an empty string for the script and the simulator.
    pub(super) host: String,
    level: String,
    pub(super) source: Source,
    pub(super) text: String,
}

impl Line {
    /// Parses a line that starts with the output of [`TabSeparatedTime`].
    fn parse(number: u64, line: &str) -> Option<Self> {
        let mut fields = line.splitn(3, '\t');
        let time = fields.next()?;
        let host = fields.next()?;
        let rest = fields.next()?;
        let (level, rest) = rest.trim().split_once(' ')?;
        // The spans of the line, if any, precede its target.
        let mut prefixes = rest.trim_start().split(": ");
        let is_smalti = prefixes.any(|prefix| TARGETS.iter().any(|it| prefix.starts_with(it)));
        let (_, text) = rest.split_once(": ")?;
        Some(Self {
            number,
            time: SimTime::from_nanos(time.parse().ok()?),
            host: host.to_owned(),
            level: level.to_lowercase(),
            source: match level {
                "DEBUG" | "TRACE" => Source::Detail,
                _ if is_smalti => Source::Smalti,
                _ => Source::Application,
            },
            text: text.trim().to_owned(),
        })
    }
}

/// The most recent lines. Detail lines have a separate queue, so that they do not evict other
/// lines.
#[derive(Default)]
struct Lines {
    count: u64,
    details: VecDeque<Line>,
    others: VecDeque<Line>,
}

/// A writer that receives one line per call.
#[derive(Clone, Default)]
struct Writer(Arc<Mutex<Lines>>);

impl io::Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let lines = &mut *self.0.lock().ignore_poison();
        // A line without a time was written outside the run.
        if let Some(line) = Line::parse(lines.count, &String::from_utf8_lossy(bytes)) {
            lines.count += 1;
            let queue = match line.source {
                Source::Detail => &mut lines.details,
                _ => &mut lines.others,
            };
            if queue.len() == LINES_MAX {
                queue.pop_front();
            }
            queue.push_back(line);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Calls `run`, and returns its result and the lines that match `filter`, sorted by time.
pub(crate) fn capture<T>(filter: &str, run: impl FnOnce() -> T) -> (T, Vec<Line>) {
    let writer = Writer::default();
    let shared = writer.0.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_timer(TabSeparatedTime)
        .with_env_filter(log_filter(filter))
        .with_ansi(false)
        .with_writer(move || writer.clone())
        .finish();
    let result = tracing::subscriber::with_default(subscriber, run);
    let captured = std::mem::take(&mut *shared.lock().ignore_poison());
    let mut lines: Vec<Line> = captured
        .details
        .into_iter()
        .chain(captured.others)
        .collect();
    lines.sort_by_key(|line| (line.time, line.number));
    (result, lines)
}
