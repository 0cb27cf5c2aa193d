//! Caches the simulated time while a task is polled. Time does not advance during a poll, and
//! reading the clock of an executor is slow.

use std::cell::Cell;

use crate::time::SimTime;

thread_local! {
    static CACHED_TIME: Cell<Option<SimTime>> = const { Cell::new(None) };
}

/// A guard that caches the simulated time for this thread.
pub(super) struct CachedTime {
    outer: Option<SimTime>,
}

impl CachedTime {
    /// Caches `now` until the guard is dropped.
    pub(super) fn enter(now: SimTime) -> Self {
        Self {
            outer: CACHED_TIME.replace(Some(now)),
        }
    }

    /// Returns the cached time if a task is being polled.
    pub(super) fn get() -> Option<SimTime> {
        CACHED_TIME.get()
    }
}

impl Drop for CachedTime {
    fn drop(&mut self) {
        CACHED_TIME.set(self.outer);
    }
}
