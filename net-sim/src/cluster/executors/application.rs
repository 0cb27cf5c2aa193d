//! The thread-local tasks of a host, which are its application and any tasks from `spawn_local`.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Wake, Waker};

use smalti_base::sync::IgnorePoison;
use tokio::task::LocalSet;

/// The local tasks of a host.
///
/// The tasks are polled only after a wake-up. They are idle in most steps, and polling them would
/// dominate the cost of a step.
pub(super) struct Application {
    tasks: LocalSet,
    pub(super) woken: Arc<Signal>,
}

impl Application {
    pub(super) fn new(main: impl Future<Output = ()> + 'static) -> Self {
        let tasks = LocalSet::new();
        tasks.spawn_local(main);
        let woken = Signal::new();
        woken.wake_by_ref();
        Self { tasks, woken }
    }

    /// Runs the tasks that have been woken.
    pub(super) fn run(&mut self) {
        if self.woken.take() {
            let waker = Waker::from(self.woken.clone());
            // Ignore the result, because the main task never completes.
            let _ = Pin::new(&mut self.tasks).poll(&mut Context::from_waker(&waker));
        }
    }
}

/// A flag that wakes an executor when it is set.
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

    /// Sets the waker of the executor.
    pub(super) fn set_waker(&self, executor: &Waker) {
        self.executor().clone_from(executor);
    }

    pub(super) fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Relaxed)
    }

    /// Clears the flag and returns whether it was set.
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
