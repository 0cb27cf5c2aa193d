//! Ends a loop that waits for the clock without yielding.
//!
//! Simulated time does not advance during a poll, so such a loop would never end. A panic cannot
//! unwind through the C library, so the clocks advance instead, and the run fails after its step.

use std::cell::Cell;
use std::time::Duration;

use tokio::runtime::{self, Handle};
use tokio::task;

/// The number of reads in one poll after which the caller is considered to wait for the clock.
const READS_MAX: u32 = 1_000_000;

thread_local! {
    // These have no destructors and never allocate, so the C library can use them at any time.
    static READER: Cell<Option<task::Id>> = const { Cell::new(None) };
    static READS: Cell<u32> = const { Cell::new(0) };
    static FOUND: Cell<Option<ClockLoop>> = const { Cell::new(None) };
}

/// A loop that has exceeded [`READS_MAX`].
#[derive(Clone, Copy)]
pub(crate) struct ClockLoop {
    /// The executor on which the loop has run, which identifies the host.
    pub(crate) executor: Option<runtime::Id>,
    /// The number of reads on this thread since the loop was found.
    later_reads: u64,
}

impl ClockLoop {
    /// Returns the first loop of the current run, or of the function that has built the run.
    pub(crate) fn found() -> Option<Self> {
        FOUND.get()
    }

    /// Stops advancing the clocks, so that the next run on this thread is unaffected.
    pub(crate) fn clear() {
        FOUND.set(None);
    }
}

/// Starts a new count, because the previous poll has ended.
pub(crate) fn reset_clock_reads() {
    READS.set(0);
}

/// Counts a read by the task `reader`, and returns the time to add to the clocks.
pub(super) fn count_read(reader: Option<task::Id>) -> Duration {
    if let Some(mut found) = FOUND.get() {
        found.later_reads += 1;
        FOUND.set(Some(found));
        // The square ends a wait of days promptly, but cannot overflow an `Instant`.
        return Duration::from_micros(found.later_reads.saturating_pow(2));
    }
    if READER.replace(reader) != reader {
        reset_clock_reads();
    }
    READS.set(READS.get() + 1);
    if READS.get() >= READS_MAX {
        FOUND.set(Some(ClockLoop {
            executor: Handle::try_current().ok().map(|handle| handle.id()),
            later_reads: 0,
        }));
    }
    Duration::ZERO
}
