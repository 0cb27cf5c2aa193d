//! Shows the progress of a long transfer on standard error.

use std::io::{IsTerminal, Write as _, stderr};
use std::time::{Duration, Instant};

/// The delay before the first update, and the interval between updates.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// The interval between updates if standard error is not a terminal, where each update is a line.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A progress line on standard error.
pub(crate) struct Progress {
    /// The text after the number, such as "MiB sent".
    label: &'static str,
    printed_at: Instant,
    has_printed: bool,
    is_terminal: bool,
}

impl Progress {
    pub(crate) fn new(label: &'static str) -> Self {
        Self {
            label,
            printed_at: Instant::now(),
            has_printed: false,
            is_terminal: stderr().is_terminal(),
        }
    }

    /// Reports that the transfer has reached `total`.
    pub(crate) fn update(&mut self, total: u64) {
        let (interval, start, end) = if self.is_terminal {
            (UPDATE_INTERVAL, "\r", "")
        } else {
            (LOG_INTERVAL, "", "\n")
        };
        if self.printed_at.elapsed() >= interval {
            self.printed_at = Instant::now();
            self.has_printed = true;
            // If standard error is closed, progress is not needed.
            let _ = write!(stderr(), "{start}{total} {}{end}", self.label);
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.has_printed && self.is_terminal {
            let _ = writeln!(stderr());
        }
    }
}
