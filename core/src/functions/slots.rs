//! Connects the tasks of a handler's calls to its [`Admission`], with one timer for all of them.

use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};

use smalti_base::id::PeerId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, Instant};
use smalti_messaging::functions::admission::{
    Admission, AdmissionGrant, CallState, HandlerLimits, RequestProgress,
};
use smalti_messaging::functions::{Call, CallRefusal, IdMap};
use tokio::sync::Notify;

use crate::runtime::Runtime;
use crate::task::Tasks;
use crate::task::timer::Timer;

/// The calls of one handler.
pub(super) struct Slots {
    runtime: Arc<dyn Runtime>,
    state: Mutex<SlotsState>,
    /// Wakes the task of the timer.
    rearm: Arc<Notify>,
}

struct SlotsState {
    admission: Admission,
    wakers: IdMap<Waker>,
    /// The time at which the timer fires.
    armed: Instant,
}

impl Slots {
    /// Spawns the timer, which ends when the result is dropped.
    pub(super) fn start(tasks: &Tasks, limits: HandlerLimits) -> Arc<Self> {
        let runtime = tasks.runtime().clone();
        let rearm = Arc::new(Notify::new());
        let mut timer = Timer::new(runtime.clone());
        let state = Mutex::new(SlotsState {
            admission: Admission::new(limits),
            wakers: IdMap::default(),
            armed: Instant::FAR_FUTURE,
        });
        let slots = Arc::new(Self {
            runtime,
            state,
            rearm: rearm.clone(),
        });
        let weak = Arc::downgrade(&slots);
        tasks.spawn("timeouts of calls", async move {
            while let Some(timeout) = weak.upgrade().map(|slots| slots.expire()) {
                crate::select! {
                    () = rearm.notified() => {},
                    _ = timer.until(timeout.map(|at| (at, "end of a call"))) => {},
                }
            }
        });
        slots
    }

    fn expire(&self) -> Option<Instant> {
        self.update(|state| {
            state.admission.expire(self.runtime.now());
            let timeout = state.admission.poll_timeout();
            state.armed = timeout.unwrap_or(Instant::FAR_FUTURE);
            timeout
        })
    }

    /// Passes an input to the state machine, and wakes the affected tasks.
    fn update<T>(&self, input: impl FnOnce(&mut SlotsState) -> T) -> T {
        let state = &mut *self.state.lock().ignore_poison();
        let output = input(state);
        let changed = state.admission.take_changed();
        changed
            .filter_map(|id| state.wakers.remove(id))
            .for_each(Waker::wake);
        if let Some(timeout) = state
            .admission
            .poll_timeout()
            .filter(|at| *at < state.armed)
        {
            state.armed = timeout;
            self.rearm.notify_one();
        }
        output
    }

    /// See [`Admission::admit`].
    pub(super) fn admit(
        self: &Arc<Self>,
        arrived: Instant,
        caller: PeerId,
        call: &Call,
        progress: RequestProgress,
    ) -> Result<CallSlot, CallRefusal> {
        let grant = self.update(|state| state.admission.admit(arrived, caller, call, progress))?;
        Ok(CallSlot {
            slots: self.clone(),
            grant,
        })
    }

    /// See [`Admission::close`].
    pub(super) fn close(&self) {
        self.update(|state| state.admission.close());
    }
}

impl Drop for Slots {
    fn drop(&mut self) {
        self.rearm.notify_one();
    }
}

/// The capacity that a call uses until this value is dropped.
pub(super) struct CallSlot {
    slots: Arc<Slots>,
    pub(super) grant: AdmissionGrant,
}

impl CallSlot {
    /// See [`Admission::enqueue`].
    pub(super) fn enqueue(&self, rtt: impl FnOnce() -> Duration) {
        self.slots
            .update(|state| state.admission.enqueue(self.grant.id, rtt));
    }

    /// See [`Admission::check_start`].
    pub(super) fn check_start(&self) -> Result<(), CallRefusal> {
        let state = self.slots.state.lock().ignore_poison();
        state.admission.check_start()
    }

    /// See [`Admission::begin_reply`].
    pub(super) fn begin_reply(&self, len: usize) {
        let now = self.slots.runtime.now();
        self.slots
            .update(|state| state.admission.begin_reply(now, self.grant.id, len));
    }

    /// Waits until the call is in none of the `states`, and returns its new state.
    pub(super) fn leaves(&self, states: &'static [CallState]) -> impl Future<Output = CallState> {
        poll_fn(move |cx| {
            let state = &mut *self.slots.state.lock().ignore_poison();
            let current = state.admission.state(self.grant.id);
            if !states.contains(current) {
                return Poll::Ready(current.clone());
            }
            state.wakers.insert(self.grant.id, cx.waker().clone());
            Poll::Pending
        })
    }
}

impl Drop for CallSlot {
    fn drop(&mut self) {
        let now = self.slots.runtime.now();
        self.slots.update(|state| {
            state.wakers.remove(self.grant.id);
            state.admission.remove(now, self.grant.id);
        });
    }
}
