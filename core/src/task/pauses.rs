//! Detects the periods in which the tasks of a node do not run.

use std::sync::Mutex;

use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, Instant};

use super::{Tasks, warn_limited};
use crate::runtime::limits::IDLE_TIMEOUT;

/// The interval of the timer. A pause is measured from the first timer that it delays, so the
/// result is too short by up to this interval.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The delay of the timer from which it counts as a pause.
const PAUSE_MIN: Duration = Duration::from_millis(500);

/// The pauses of a node.
#[derive(Default)]
pub(crate) struct Pauses(Mutex<PauseState>);

#[derive(Default)]
struct PauseState {
    /// The deadline of the running timer.
    due: Option<Instant>,
    /// The end of the last pause.
    resumed_at: Instant,
    /// The number of recorded pauses that were [long](Tasks::long_pauses).
    long_pauses: u64,
}

impl PauseState {
    /// Returns the duration of the pause that has not been recorded yet, if there is one.
    fn current(&self, now: Instant) -> Option<Duration> {
        Some(now.since(self.due?)).filter(|delay| *delay >= PAUSE_MIN)
    }

    /// The delay of the timer is shorter than the pause, by up to its interval.
    fn long_pauses(&self, now: Instant) -> u64 {
        let is_long = |delay| delay + CHECK_INTERVAL >= IDLE_TIMEOUT;
        self.long_pauses + u64::from(self.current(now).is_some_and(is_long))
    }
}

impl Pauses {
    /// Returns whether the node was paused between `start` and `now`.
    pub(crate) fn has_paused_since(&self, start: Instant, now: Instant) -> bool {
        let state = self.0.lock().ignore_poison();
        state.resumed_at > start || state.current(now).is_some()
    }

    /// Records that the tasks are running, and that the next check is at `due`. Returns the
    /// duration of the pause that has just ended, if any.
    fn check(&self, now: Instant, due: Instant) -> Option<Duration> {
        let mut state = self.0.lock().ignore_poison();
        let pause = state.current(now);
        state.long_pauses = state.long_pauses(now);
        state.due = Some(due);
        if pause.is_some() {
            state.resumed_at = now;
        }
        pause
    }
}

impl Tasks {
    /// Returns the number of pauses so far that were as long as the transport's idle timeout.
    pub(crate) fn long_pauses(&self) -> u64 {
        let now = self.runtime().now();
        self.pauses().0.lock().ignore_poison().long_pauses(now)
    }
}

/// Logs the pauses of the node, and passes their durations to `record`. Runs until it is cancelled.
///
/// The failure detector notices pauses too, but only while it watches a peer.
pub(crate) async fn report_pauses(tasks: Tasks, record: impl Fn(Duration)) {
    let runtime = tasks.runtime();
    loop {
        let now = runtime.now();
        let due = now + CHECK_INTERVAL;
        if let Some(duration) = tasks.pauses().check(now, due) {
            record(duration);
            warn_limited!(
                tasks,
                ?duration,
                "this node's runtime was blocked, or its process was paused; leases and \
                 connections may have timed out"
            );
        }
        runtime.sleep_until(due, "report pauses").await;
    }
}
