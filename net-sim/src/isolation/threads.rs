//! Detects the threads that a run starts, which are outside the simulation.
//!
//! Only a child process can attribute a thread to a run, and only Linux lists threads in `/proc`.
//! In any other process, these functions have no effect.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::sync::Mutex;

use super::child;
use crate::interrupt::lock;

/// The threads of this process, while its run is being watched.
static THREADS: Mutex<Option<Threads>> = Mutex::new(None);

struct Threads {
    /// The ids of the threads that are older than the run or belong to the simulator.
    expected: BTreeSet<OsString>,
    has_gained: bool,
}

impl Threads {
    fn sample(&mut self) {
        self.has_gained |= list().is_some_and(|ids| !ids.is_subset(&self.expected));
    }
}

/// Starts to watch for new threads. Call this on the thread of the run.
pub(crate) fn watch() {
    if child::expected_call().is_some() {
        *lock(&THREADS) = list().map(|expected| Threads {
            expected,
            has_gained: false,
        });
    }
}

/// Looks for new threads, which may exit before the end of the run.
pub(crate) fn sample() {
    if let Some(threads) = &mut *lock(&THREADS) {
        threads.sample();
    }
}

/// Calls `spawn`, which starts a thread of the simulator, and does not count that thread.
pub(crate) fn exempt(spawn: impl FnOnce()) {
    // The lock prevents the new thread from taking a sample before it is expected.
    let mut threads = lock(&THREADS);
    let Some(watched) = &mut *threads else {
        drop(threads);
        return spawn();
    };
    watched.sample();
    spawn();
    watched.expected.extend(list().into_iter().flatten());
}

/// Stops watching, and returns whether the run has started a thread.
pub(crate) fn finish() -> bool {
    sample();
    let threads = lock(&THREADS).take();
    threads.is_some_and(|threads| threads.has_gained)
}

fn list() -> Option<BTreeSet<OsString>> {
    let entries = std::fs::read_dir("/proc/self/task").ok()?;
    Some(entries.flatten().map(|entry| entry.file_name()).collect())
}
