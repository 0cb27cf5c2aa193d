//! Shows the progress of a long transfer on the terminal.

use std::io::{IsTerminal, Write as _, stderr};
use std::time::{Duration, Instant};

/// The delay before the first update, and the interval between updates.
const PAUSE: Duration = Duration::from_secs(1);

/// A progress line on standard error.
pub(super) struct Progress {
    verb: &'static str,
    told: Instant,
    has_told: bool,
}

impl Progress {
    pub(super) fn new(verb: &'static str) -> Self {
        Self {
            verb,
            told: Instant::now(),
            has_told: false,
        }
    }

    /// Reports that `bytes` bytes have been transferred in total.
    pub(super) fn update(&mut self, bytes: usize) {
        if self.told.elapsed() >= PAUSE && stderr().is_terminal() {
            self.told = Instant::now();
            self.has_told = true;
            // If standard error is closed, progress is not needed.
            let _ = write!(stderr(), "\r{} MiB {}", bytes >> 20, self.verb);
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.has_told {
            let _ = writeln!(stderr());
        }
    }
}
