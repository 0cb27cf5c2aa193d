//! Fault injection inside the code, which makes rare cases frequent in simulations.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use tokio::task::JoinHandle;

/// A location at which a simulation can force a rare but legal outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BuggifyPoint {
    /// A call of [`buggify`] with this name.
    Application(&'static str),
    /// A task from [`spawn`] lets the other runnable tasks run first.
    TaskOrder,
    /// A command is applied, but its caller receives an unknown outcome.
    UnknownApplied,
    /// A command is dropped, and its caller receives an unknown outcome.
    UnknownDropped,
    /// A command or a strong read is rejected as if its queue were full.
    Busy,
    /// The acknowledgement of a message is late, and the delivery ends early.
    Redelivery,
    /// A member of a group that is not the leader delays its inputs.
    LaggingReplica,
    /// A node loses its leases, as after a forward jump of its wall clock.
    LostLease,
    /// A member of a group replaces its state with a snapshot of that state.
    SnapshotRestore,
}

impl BuggifyPoint {
    /// Returns whether to force the outcome now for `group` as a whole.
    #[inline]
    pub(crate) fn fires_in(self, group: &str) -> bool {
        self.fires(BuggifyTarget {
            group: Some(group),
            operation: None,
        })
    }

    /// Returns whether to force the outcome now for an `operation` of `group`.
    #[inline]
    pub(crate) fn fires_for(self, group: &str, operation: &'static str) -> bool {
        self.fires(BuggifyTarget {
            group: Some(group),
            operation: Some(operation),
        })
    }

    /// In production, this only reads a thread-local variable.
    #[inline]
    fn fires(self, target: BuggifyTarget<'_>) -> bool {
        HOOK.get().is_some_and(|decide| decide(self, target))
    }
}

/// The group and the operation that a point would affect, for the failure report.
#[derive(Clone, Copy, Debug, Default)]
pub struct BuggifyTarget<'a> {
    /// The name of the group, collection or log.
    pub group: Option<&'a str>,
    /// The operation, such as `append_with_id`.
    pub operation: Option<&'static str>,
}

/// A function that decides whether a point fires.
pub type BuggifyHook = fn(BuggifyPoint, BuggifyTarget<'_>) -> bool;

thread_local! {
    static HOOK: Cell<Option<BuggifyHook>> = const { Cell::new(None) };
}

/// Returns whether the application should take a rare code path at the injection point `point`.
///
/// The result is occasionally `true` in a simulation, and always `false` in production. The
/// technique comes from FoundationDB (Zhou et al., SIGMOD 2021, section 4). Use it for cases that
/// are legal but rarely occur naturally, such as a batch of one item, a short timeout or a delayed
/// task.
///
/// Each name is a separate point. A point is enabled in a quarter of all runs, and an enabled point
/// fires on a quarter of its calls. Both decisions are derived from the seed.
///
/// # Examples
/// ```
/// let batch_size = if smalti::buggify("batches of one") { 1 } else { 1_000 };
/// assert_eq!(batch_size, 1_000, "points never fire outside a simulation");
/// ```
#[must_use]
pub fn buggify(point: &'static str) -> bool {
    BuggifyPoint::Application(point).fires(BuggifyTarget::default())
}

/// Spawns a tokio task whose order among the runnable tasks varies in a simulation.
///
/// In production, this function behaves like [`tokio::spawn`]. A simulated host has one thread, on
/// which tasks from `tokio::spawn` always run in the order in which they were woken. That order
/// hides races that a multi-threaded runtime exposes. In half of the seeds, a task from this
/// function randomly lets the other runnable tasks run first, at its start and after each wake-up.
///
/// # Panics
/// Panics if it is called outside a tokio runtime.
///
/// # Examples
/// ```
/// # async fn example() -> Result<(), tokio::task::JoinError> {
/// let task = smalti::spawn(async { 6 * 7 });
/// assert_eq!(task.await?, 42);
/// # Ok(()) }
/// ```
#[track_caller]
#[expect(
    clippy::disallowed_methods,
    reason = "this spawns the tasks of the application, not those of the node"
)]
pub fn spawn<F>(task: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    if HOOK.get().is_none() {
        return tokio::spawn(task);
    }
    tokio::spawn(async move {
        let mut task = pin!(task);
        poll_fn(|cx| {
            if BuggifyPoint::TaskOrder.fires(BuggifyTarget::default()) {
                // A task that wakes itself moves to the end of the run queue.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            task.as_mut().poll(cx)
        })
        .await
    })
}

/// Sets the decision function of this thread, and returns the previous one. `None` disables all
/// points. This function is intended for simulators.
pub fn set_hook(decide: Option<BuggifyHook>) -> Option<BuggifyHook> {
    HOOK.replace(decide)
}
