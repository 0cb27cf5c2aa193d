//! Structured concurrency, in which an owner spawns, cancels and awaits its tasks.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::sync::Arc;

use futures_util::FutureExt;
use smalti_base::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

use super::log_limit::{Callsite, LogLimits};
use super::pauses::Pauses;
use super::{optional, race};
use crate::runtime::{BoxFuture, Runtime};
use crate::watch;

thread_local! {
    /// Whether this thread is polling a task of a node.
    static IS_POLLING: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether a task of a node is unwinding from its own panic.
///
/// `std::thread::panicking` alone does not show this. If the application panics, for example in a
/// test's assertion, the same thread drops the executor and all its tasks while it unwinds.
pub(crate) fn is_task_panicking() -> bool {
    IS_POLLING.get() && std::thread::panicking()
}

/// Sets [`IS_POLLING`] until it is dropped, and then restores the previous value.
struct Polling(bool);

impl Polling {
    fn start() -> Self {
        Self(IS_POLLING.replace(true))
    }
}

impl Drop for Polling {
    fn drop(&mut self) {
        IS_POLLING.set(self.0);
    }
}

/// The owner of a subsystem's tasks. Clones share the same tasks, and [`child`](Self::child)
/// creates a nested owner.
#[derive(Clone)]
pub(crate) struct Tasks {
    runtime: Arc<dyn Runtime>,
    cancelled: CancellationToken,
    running: Arc<TaskCounter>,
    /// Shared by all owners of a node.
    node: Arc<NodeMonitors>,
}

/// The state from which a node derives its warnings.
#[derive(Default)]
struct NodeMonitors {
    log_limits: LogLimits,
    pauses: Pauses,
    /// Each [`HandleGuard`] has a clone.
    handles: Arc<()>,
}

/// A guard that counts as an open handle of the node until it is dropped.
pub(crate) struct HandleGuard {
    _counted: Arc<()>,
}

/// The number of running tasks of an owner and its descendants.
struct TaskCounter {
    count: watch::Sender<usize>,
    parent: Option<Arc<TaskCounter>>,
}

impl TaskCounter {
    fn new(parent: Option<Arc<Self>>) -> Arc<Self> {
        Arc::new(Self {
            count: watch::Sender::new(0),
            parent,
        })
    }

    fn change(&self, change: fn(&mut usize)) {
        // Waiters need to learn only that the last task has ended.
        self.count.send_if_modified(|count| {
            change(count);
            *count == 0
        });
        if let Some(parent) = &self.parent {
            parent.change(change);
        }
    }
}

impl Tasks {
    pub(crate) fn new(runtime: Arc<dyn Runtime>) -> Self {
        Self {
            runtime,
            cancelled: CancellationToken::new(),
            running: TaskCounter::new(None),
            node: Arc::default(),
        }
    }

    /// Creates a child owner, which is cancelled with this owner and can also be cancelled on its
    /// own.
    pub(crate) fn child(&self) -> Self {
        Self {
            runtime: self.runtime.clone(),
            cancelled: self.cancelled.child_token(),
            running: TaskCounter::new(Some(self.running.clone())),
            node: self.node.clone(),
        }
    }

    pub(crate) fn runtime(&self) -> &Arc<dyn Runtime> {
        &self.runtime
    }

    /// Applies the rate limit of [`warn_limited`](super::warn_limited).
    pub(crate) fn admit_log(&self, callsite: Callsite) -> Option<u64> {
        self.node.log_limits.admit(self.runtime.now(), callsite)
    }

    pub(crate) fn pauses(&self) -> &Pauses {
        &self.node.pauses
    }

    /// Returns the guard for a handle that stops working when the node shuts down.
    pub(crate) fn open_handle(&self) -> HandleGuard {
        HandleGuard {
            _counted: self.node.handles.clone(),
        }
    }

    /// Returns the number of [`HandleGuard`]s of the node.
    pub(crate) fn open_handles(&self) -> usize {
        Arc::strong_count(&self.node.handles) - 1
    }

    /// Spawns `task`. If the owner is cancelled, the task is dropped at its current await point.
    pub(crate) fn spawn(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn_boxed(name, Some(self.cancelled.clone()), Box::pin(task));
    }

    /// Spawns `task` and runs it to completion, even if the owner is cancelled.
    pub(crate) fn spawn_until_done(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn_boxed(name, None, Box::pin(task));
    }

    /// Takes a boxed task, because each async block that awaits a future by value holds two copies
    /// of that future, and is compiled again for each type.
    fn spawn_boxed(
        &self,
        name: &'static str,
        cancelled: Option<CancellationToken>,
        mut task: BoxFuture<'static, ()>,
    ) {
        let guard = self.running();
        let task = Box::pin(async move {
            let _guard = guard;
            let cancelled = cancelled.as_ref().map(CancellationToken::cancelled);
            let task = poll_fn(move |cx| {
                let _polling = Polling::start();
                task.as_mut().poll(cx)
            });
            race(optional(cancelled), task).await;
        });
        self.runtime.spawn(name, task);
    }

    /// Returns a guard that counts as a running task until it is dropped.
    pub(crate) fn running(&self) -> TaskGuard {
        TaskGuard::new(self.running.clone())
    }

    /// Returns the number of running tasks of this owner and its descendants.
    #[cfg(feature = "testing")]
    pub(crate) fn count(&self) -> usize {
        *self.running.count.borrow()
    }

    /// Cancels the tasks without waiting for them.
    pub(crate) fn cancel(&self) {
        self.cancelled.cancel();
    }

    /// Waits until all tasks of this owner and its descendants have ended.
    pub(crate) async fn ended(&self) {
        // The sender lives in `self`, so waiting cannot fail.
        let _ = self
            .running
            .count
            .subscribe()
            .wait_for(|count| *count == 0)
            .await;
    }

    /// Waits for `duration`, which starts when the future is first polled.
    pub(crate) async fn sleep(&self, duration: Duration, reason: &'static str) {
        self.sleep_lazily(self.runtime.now() + duration, reason)
            .await;
    }

    /// Runs `future` with a timeout. If `limit` elapses first, drops the future and returns `None`.
    pub(crate) fn timeout<F: Future>(
        &self,
        limit: Duration,
        reason: &'static str,
        future: F,
    ) -> impl Future<Output = Option<F::Output>> {
        self.timeout_at(self.runtime.now() + limit, reason, future)
    }

    /// Runs `future` like [`timeout`](Self::timeout), until `deadline`.
    pub(crate) fn timeout_at<F: Future>(
        &self,
        deadline: Instant,
        reason: &'static str,
        future: F,
    ) -> impl Future<Output = Option<F::Output>> {
        let elapsed = self.sleep_lazily(deadline, reason);
        race(future.map(Some), elapsed.map(|()| None))
    }

    /// Starts the timer only when it is polled, so that a future that is ready needs no timer.
    async fn sleep_lazily(&self, deadline: Instant, reason: &'static str) {
        self.runtime.sleep_until(deadline, reason).await;
    }
}

/// A guard that counts a task as running until the task is dropped, whether it returns, panics or
/// is never polled.
pub(crate) struct TaskGuard(Arc<TaskCounter>);

impl TaskGuard {
    fn new(counter: Arc<TaskCounter>) -> Self {
        counter.change(|count| *count += 1);
        Self(counter)
    }
}

impl Drop for TaskGuard {
    fn drop(&mut self) {
        self.0.change(|count| *count -= 1);
    }
}
