//! How far a long transfer has come, on a terminal.

use std::io::{IsTerminal, Write as _, stderr};
use std::time::{Duration, Instant};

/// A transfer says nothing before it has taken so long, and then as often.
const PAUSE: Duration = Duration::from_secs(1);

/// See the module.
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

    /// So many bytes have gone.
    pub(super) fn update(&mut self, bytes: usize) {
        if self.told.elapsed() >= PAUSE && stderr().is_terminal() {
            self.told = Instant::now();
            self.has_told = true;
            // Where standard error is gone nobody looks at it.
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
