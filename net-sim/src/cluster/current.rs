//! The run that is under way on a thread, for what has no other way to know: the log, and rustls' randomness.

use std::cell::RefCell;

use smalti_base::id::remember_signatures;
use smalti_core::buggify::{Decide, decide_by};
use smalti_core::observer::{Observer, set_observer};

use super::observations::observe;
use super::points::decide;
use super::present::Present;
use super::state::{Run, RunState};
use crate::NodeIndex;
use crate::time::SimTime;

thread_local! {
    static CURRENT: RefCell<Option<Run>> = const { RefCell::new(None) };
}

/// Says which run is under way on this thread, for as long as it exists.
pub(crate) struct CurrentRun {
    /// What was under way before: a run within a run.
    outer: Option<Run>,
    decided: Option<Decide>,
    observer: Option<Observer>,
}

impl CurrentRun {
    pub(super) fn begin(run: &Run) -> Self {
        remember_signatures(true);
        Self {
            outer: CURRENT.replace(Some(run.clone())),
            decided: decide_by(Some(decide)),
            observer: set_observer(Some(observe)),
        }
    }

    /// The run that is under way on this thread.
    pub(crate) fn get() -> Option<Run> {
        CURRENT.with_borrow(Clone::clone)
    }
}

impl Drop for CurrentRun {
    fn drop(&mut self) {
        remember_signatures(false);
        CURRENT.set(self.outer.take());
        decide_by(self.decided);
        set_observer(self.observer);
    }
}

/// The present of the run that is under way on this thread, and the host that is running; at its beginning, and on none, outside of all runs.
pub(crate) fn here() -> (SimTime, Option<NodeIndex>) {
    let Some(run) = CurrentRun::get() else {
        return (SimTime::ZERO, None);
    };
    let state = run.lock();
    (state.time_here(), state.host_here())
}

/// The present of the run that is under way on this thread.
pub(super) fn now() -> SimTime {
    Present::get().unwrap_or_else(|| here().0)
}

impl RunState {
    /// The host on whose executor this is called. None in the script, and in destructors of a crashed host.
    pub(super) fn host_here(&self) -> Option<NodeIndex> {
        self.host_on(tokio::runtime::Handle::try_current().ok()?.id())
    }

    /// The host that has this executor.
    pub(super) fn host_on(&self, executor: tokio::runtime::Id) -> Option<NodeIndex> {
        let mut hosts = self.hosts.iter();
        let place = hosts.position(|host| host.executor == Some(executor))?;
        u32::try_from(place).ok().map(NodeIndex)
    }
}
