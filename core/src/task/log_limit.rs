//! Limits the rate of warnings that a peer or a retry loop can repeat.

use std::collections::BTreeMap;
use std::sync::Mutex;

use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, Instant};

/// The number of lines that one statement may log per [`WINDOW`].
const BURST: u32 = 5;
const WINDOW: Duration = Duration::from_secs(60);

/// Logs a warning, unless this log statement has exceeded its rate limit on the node that owns
/// `$tasks`. When the statement next logs a line, the field `suppressed` contains the number of
/// omitted lines.
macro_rules! warn_limited {
    ($tasks:expr, $($line:tt)+) => {
        if let Some(suppressed) = $tasks.admit_log((file!(), line!())) {
            tracing::warn!(suppressed = (suppressed > 0).then_some(suppressed), $($line)+);
        }
    };
}
pub(crate) use warn_limited;

/// The file and line of a log statement.
pub(crate) type Callsite = (&'static str, u32);

/// The rate limit of one kind of log line.
#[derive(Debug, Default)]
pub(crate) struct LogLimit {
    window_end: Instant,
    logged: u32,
    suppressed: u64,
}

impl LogLimit {
    /// Returns the number of lines suppressed since the previous one, or `None` if this line must
    /// be suppressed too.
    pub(crate) fn admit(&mut self, now: Instant) -> Option<u64> {
        if now >= self.window_end {
            self.window_end = now + WINDOW;
            self.logged = 0;
        }
        if self.logged == BURST {
            self.suppressed += 1;
            return None;
        }
        self.logged += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

/// The rate limits of a node. Peers cannot grow the map, because its keys are source locations.
#[derive(Debug, Default)]
pub(super) struct LogLimits(Mutex<BTreeMap<Callsite, LogLimit>>);

impl LogLimits {
    pub(super) fn admit(&self, now: Instant, callsite: Callsite) -> Option<u64> {
        let mut limits = self.0.lock().ignore_poison();
        limits.entry(callsite).or_default().admit(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_statement_logs_a_burst_per_window_and_counts_the_rest() {
        let limits = LogLimits::default();
        let start = Instant::ZERO;
        let flood = (0..100).filter_map(|_| limits.admit(start, ("a.rs", 1)));
        assert_eq!(flood.collect::<Vec<_>>(), [0; 5]);
        assert_eq!(limits.admit(start, ("a.rs", 2)), Some(0));
        assert_eq!(limits.admit(start + WINDOW / 2, ("a.rs", 1)), None);
        assert_eq!(limits.admit(start + WINDOW, ("a.rs", 1)), Some(96));
        assert_eq!(limits.admit(start + WINDOW, ("a.rs", 1)), Some(0));
    }
}
