//! Deterministic building blocks for async code: tasks, timers, channels and the loop that drives a
//! state machine.

pub(crate) mod clock;
pub(crate) mod condition;
pub(crate) mod driver;
pub(crate) mod events;
pub(crate) mod future_set;
pub(crate) mod log_limit;
pub(crate) mod pauses;
mod race;
pub mod select;
mod sessions;
pub(crate) mod stopped;
pub(crate) mod tasks;
pub(crate) mod timer;
pub mod watch;

pub(crate) use self::log_limit::warn_limited;
pub(crate) use self::race::race;
pub(crate) use self::sessions::SessionTasks;
pub(crate) use self::tasks::{HandleGuard, Tasks, is_task_panicking};

/// Awaits `future` if there is one, and otherwise never completes.
pub(crate) async fn optional<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
