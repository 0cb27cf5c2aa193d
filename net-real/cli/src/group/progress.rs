//! Shows the progress of a long transfer on the terminal.

use std::io::{IsTerminal, Write as _, stderr};
use std::time::{Duration, Instant};

/// The delay before the first update, and the interval between updates.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// A progress line on standard error.
pub(super) struct Progress {
    verb: &'static str,
    printed_at: Instant,
    has_printed: bool,
}

impl Progress {
    pub(super) fn new(verb: &'static str) -> Self {
        Self {
            verb,
            printed_at: Instant::now(),
            has_printed: false,
        }
    }

    /// Reports that `bytes` bytes have been transferred in total.
    pub(super) fn update(&mut self, bytes: usize) {
        if self.printed_at.elapsed() >= UPDATE_INTERVAL && stderr().is_terminal() {
            self.printed_at = Instant::now();
            self.has_printed = true;
            // If standard error is closed, progress is not needed.
            let _ = write!(stderr(), "\r{} MiB {}", bytes >> 20, self.verb);
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.has_printed {
            let _ = writeln!(stderr());
        }
    }
}
