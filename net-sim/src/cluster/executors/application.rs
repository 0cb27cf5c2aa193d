//! The tasks of a host that stay on its thread: its application, and what that spawns locally.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Wake, Waker};

use smalti_base::sync::IgnorePoison;
use tokio::task::LocalSet;

/// Most steps of a host have nothing for these tasks, and to look at them takes longer than all else. So they are polled only once woken.
pub(super) struct Application {
    tasks: LocalSet,
    pub(super) woken: Arc<Signal>,
}

impl Application {
    pub(super) fn new(life: impl Future<Output = ()> + 'static) -> Self {
        let tasks = LocalSet::new();
        tasks.spawn_local(life);
        let woken = Signal::new();
        woken.wake_by_ref();
        Self { tasks, woken }
    }

    /// Runs the tasks that have been woken.
    pub(super) fn run(&mut self) {
        if self.woken.take() {
            let waker = Waker::from(self.woken.clone());
            // It never ends: what an application has left behind runs on.
            let _ = Pin::new(&mut self.tasks).poll(&mut Context::from_waker(&waker));
        }
    }
}

/// Wakes an executor, and tells it what for.
pub(super) struct Signal {
    is_set: AtomicBool,
    executor: Mutex<Waker>,
}

impl Signal {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            is_set: AtomicBool::new(false),
            executor: Mutex::new(Waker::noop().clone()),
        })
    }

    /// It wakes this executor from now on.
    pub(super) fn goes_to(&self, executor: &Waker) {
        self.executor().clone_from(executor);
    }

    pub(super) fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Relaxed)
    }

    /// Whether it is set, which it is no longer afterwards.
    pub(super) fn take(&self) -> bool {
        self.is_set.swap(false, Ordering::Relaxed)
    }

    fn executor(&self) -> MutexGuard<'_, Waker> {
        self.executor.lock().ignore_poison()
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_set.swap(true, Ordering::Relaxed) {
            self.executor().wake_by_ref();
        }
    }
}
