//! Caches the simulated time while a task is polled. Time does not advance during a poll, and
//! reading the clock of an executor is slow.

use std::cell::Cell;

use crate::time::SimTime;

thread_local! {
    static PRESENT: Cell<Option<SimTime>> = const { Cell::new(None) };
}

/// A guard that caches the simulated time for this thread.
pub(super) struct Present {
    outer: Option<SimTime>,
}

impl Present {
    /// Caches `now` until the guard is dropped.
    pub(super) fn is(now: SimTime) -> Self {
        Self {
            outer: PRESENT.replace(Some(now)),
        }
    }

    /// Returns the cached time if a task is being polled.
    pub(super) fn get() -> Option<SimTime> {
        PRESENT.get()
    }
}

impl Drop for Present {
    fn drop(&mut self) {
        PRESENT.set(self.outer);
    }
}
