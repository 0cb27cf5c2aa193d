//! A shared value for hand-written futures, with edge-triggered conditions.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use smalti_base::sync::IgnorePoison;

use super::stopped::Stopped;

/// A value and the wakers of the tasks that wait for it to change.
pub(crate) struct Watched<T>(Mutex<WatchedState<T>>);

struct WatchedState<T> {
    value: T,
    /// Set once the value can no longer change.
    stopped: Option<Stopped>,
    /// The wakers by watcher id, so that watchers are woken in the order of their creation.
    wakers: BTreeMap<u64, Waker>,
    watchers: u64,
}

impl<T: Clone> Watched<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self(Mutex::new(WatchedState {
            value,
            stopped: None,
            wakers: BTreeMap::new(),
            watchers: 0,
        }))
    }

    pub(crate) fn get(&self) -> T {
        self.lock().value.clone()
    }

    /// Replaces the value and wakes all watchers.
    pub(crate) fn set(&self, value: T) {
        let mut inner = self.lock();
        let previous = std::mem::replace(&mut inner.value, value);
        let wakers = std::mem::take(&mut inner.wakers);
        drop(inner);
        drop(previous);
        wakers.into_values().for_each(Waker::wake);
    }

    /// Returns the reason why the value can no longer change, if there is one.
    pub(crate) fn stopped(&self) -> Option<Stopped> {
        self.lock().stopped.clone()
    }

    /// Marks the value as final and wakes all watchers.
    pub(crate) fn end(&self, reason: Stopped) {
        let mut inner = self.lock();
        inner.stopped = Some(reason);
        let wakers = std::mem::take(&mut inner.wakers);
        drop(inner);
        wakers.into_values().for_each(Waker::wake);
    }

    /// Allocates the id of a new watcher.
    pub(crate) fn watcher(&self) -> u64 {
        let mut inner = self.lock();
        inner.watchers += 1;
        inner.watchers
    }

    /// Returns the value and the stop reason, and wakes `watcher` after the next change.
    fn watch(&self, watcher: u64, cx: &Context<'_>) -> (T, Option<Stopped>) {
        let mut inner = self.lock();
        inner.wakers.insert(watcher, cx.waker().clone());
        (inner.value.clone(), inner.stopped.clone())
    }

    /// Removes the waker of `watcher`.
    pub(crate) fn unregister(&self, watcher: u64) {
        let waker = self.lock().wakers.remove(&watcher);
        drop(waker);
    }

    fn lock(&self) -> MutexGuard<'_, WatchedState<T>> {
        self.0.lock().ignore_poison()
    }
}

/// An edge-triggered watcher, which fires each time a condition becomes true.
pub(crate) struct Edge<T: Clone> {
    watched: Arc<Watched<T>>,
    watcher: u64,
    was_met: bool,
}

impl<T: Clone> Edge<T> {
    pub(crate) fn new(watched: Arc<Watched<T>>) -> Self {
        let watcher = watched.watcher();
        Self {
            watched,
            watcher,
            was_met: false,
        }
    }

    /// Returns the current value.
    pub(crate) fn get(&self) -> T {
        self.watched.get()
    }

    /// Returns the value and the stop reason, and wakes the task after the next change.
    pub(crate) fn watch(&mut self, cx: &Context<'_>) -> (T, Option<Stopped>) {
        self.watched.watch(self.watcher, cx)
    }

    /// Returns `Ok` each time `is_met` changes from false to true, and at the first poll if it is
    /// already true. Otherwise, returns an error if the value can no longer change.
    pub(crate) fn poll(
        &mut self,
        cx: &Context<'_>,
        is_met: impl FnOnce(&T) -> bool,
    ) -> Poll<Result<(), Stopped>> {
        let (value, stopped) = self.watch(cx);
        let is_met = is_met(&value);
        let was_met = std::mem::replace(&mut self.was_met, is_met);
        outcome((is_met && !was_met).then_some(()), stopped)
    }
}

/// Returns the outcome of a wait. A result that is available takes precedence over a stop.
pub(crate) fn outcome<T>(result: Option<T>, stopped: Option<Stopped>) -> Poll<Result<T, Stopped>> {
    match (result, stopped) {
        (Some(result), _) => Poll::Ready(Ok(result)),
        (None, Some(reason)) => Poll::Ready(Err(reason)),
        (None, None) => Poll::Pending,
    }
}

/// A clone has its own waker and has not been polled yet.
impl<T: Clone> Clone for Edge<T> {
    fn clone(&self) -> Self {
        Self::new(self.watched.clone())
    }
}

impl<T: Clone> Drop for Edge<T> {
    fn drop(&mut self) {
        self.watched.unregister(self.watcher);
    }
}

impl<T: Clone> fmt::Debug for Edge<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Edge")
            .field("was_met", &self.was_met)
            .finish_non_exhaustive()
    }
}
