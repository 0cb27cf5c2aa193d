//! Thread-local access to the current run, for code that cannot be passed a handle, such as the log
//! and the random source of rustls.

use std::cell::RefCell;

use smalti_base::id::cache_signatures;
use smalti_core::buggify::{BuggifyHook, set_hook};
use smalti_core::observer::{Observer, set_observer};

use super::buggify::decide;
use super::cached_time::CachedTime;
use super::observations::observe;
use super::state::{Run, RunState};
use crate::NodeIndex;
use crate::time::SimTime;

thread_local! {
    static CURRENT: RefCell<Option<Run>> = const { RefCell::new(None) };
}

/// A guard that marks a run as the current run of this thread.
pub(crate) struct CurrentRun {
    /// The previous run, which is restored on drop because runs can be nested.
    outer: Option<Run>,
    outer_decide: Option<BuggifyHook>,
    observer: Option<Observer>,
}

impl CurrentRun {
    pub(super) fn begin(run: &Run) -> Self {
        cache_signatures(true);
        Self {
            outer: CURRENT.replace(Some(run.clone())),
            outer_decide: set_hook(Some(decide)),
            observer: set_observer(Some(observe)),
        }
    }

    /// Returns the current run of this thread.
    pub(crate) fn get() -> Option<Run> {
        CURRENT.with_borrow(Clone::clone)
    }
}

impl Drop for CurrentRun {
    fn drop(&mut self) {
        cache_signatures(false);
        CURRENT.set(self.outer.take());
        set_hook(self.outer_decide);
        set_observer(self.observer);
    }
}

/// Returns the simulated time and the running host. Outside a run, this returns time zero and no
/// host.
pub(crate) fn current_time_and_host() -> (SimTime, Option<NodeIndex>) {
    let Some(run) = CurrentRun::get() else {
        return (SimTime::ZERO, None);
    };
    let state = run.lock();
    (state.current_time(), state.current_host())
}

/// Returns the simulated time of the current run.
pub(super) fn now() -> SimTime {
    CachedTime::get().unwrap_or_else(|| current_time_and_host().0)
}

/// Like [`now`], but returns `None` outside a run or if the state of the run is locked.
pub(crate) fn try_now() -> Option<SimTime> {
    CachedTime::get().or_else(|| Some(CurrentRun::get()?.try_lock()?.current_time()))
}

impl RunState {
    /// Returns the host whose executor is running the caller. Returns `None` in the script.
    pub(super) fn current_host(&self) -> Option<NodeIndex> {
        self.host_of_executor(tokio::runtime::Handle::try_current().ok()?.id())
    }

    /// Returns the host that owns `executor`.
    pub(super) fn host_of_executor(&self, executor: tokio::runtime::Id) -> Option<NodeIndex> {
        let mut hosts = self.hosts.iter();
        let index = hosts.position(|host| host.executor == Some(executor))?;
        u32::try_from(index).ok().map(NodeIndex)
    }
}
