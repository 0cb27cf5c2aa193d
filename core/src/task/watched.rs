//! A value that many wait on, each polling by itself, and the moments in which something becomes true of it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use smalti_base::sync::IgnorePoison;

/// A value, and who is to be woken when it changes.
pub(crate) struct Watched<T>(Mutex<Inner<T>>);

struct Inner<T> {
    value: T,
    /// The value changes no more.
    has_ended: bool,
    /// By the number of the watcher, so that they are woken in the order in which they came.
    wakers: BTreeMap<u64, Waker>,
    watchers: u64,
}

impl<T: Clone> Watched<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self(Mutex::new(Inner {
            value,
            has_ended: false,
            wakers: BTreeMap::new(),
            watchers: 0,
        }))
    }

    pub(crate) fn get(&self) -> T {
        self.lock().value.clone()
    }

    /// Replaces the value and wakes all who wait.
    pub(crate) fn set(&self, value: T) {
        let mut inner = self.lock();
        let former = std::mem::replace(&mut inner.value, value);
        let wakers = std::mem::take(&mut inner.wakers);
        drop(inner);
        drop(former);
        wakers.into_values().for_each(Waker::wake);
    }

    /// Says that the value changes no more, and wakes all who wait.
    pub(crate) fn end(&self) {
        let mut inner = self.lock();
        inner.has_ended = true;
        let wakers = std::mem::take(&mut inner.wakers);
        drop(inner);
        wakers.into_values().for_each(Waker::wake);
    }

    /// A name for a new watcher.
    pub(crate) fn watcher(&self) -> u64 {
        let mut inner = self.lock();
        inner.watchers += 1;
        inner.watchers
    }

    /// The value, after whose next change `watcher` is woken, and whether it changes no more.
    fn watch(&self, watcher: u64, cx: &Context<'_>) -> (T, bool) {
        let mut inner = self.lock();
        inner.wakers.insert(watcher, cx.waker().clone());
        (inner.value.clone(), inner.has_ended)
    }

    /// Wakes `watcher` no more.
    pub(crate) fn forget(&self, watcher: u64) {
        let waker = self.lock().wakers.remove(&watcher);
        drop(waker);
    }

    fn lock(&self) -> MutexGuard<'_, Inner<T>> {
        self.0.lock().ignore_poison()
    }
}

/// Turns a value into the moments in which something becomes true of it.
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

    /// The present value.
    pub(crate) fn get(&self) -> T {
        self.watched.get()
    }

    /// The present value, after whose next change the task is woken, and whether it changes no more.
    pub(crate) fn watch(&mut self, cx: &Context<'_>) -> (T, bool) {
        self.watched.watch(self.watcher, cx)
    }

    /// Ready with `true` when `is_met` becomes true, or is at the first poll; with `false` when it cannot become
    /// true any more, since the value has ended.
    pub(crate) fn poll(&mut self, cx: &Context<'_>, is_met: impl FnOnce(&T) -> bool) -> Poll<bool> {
        let (value, has_ended) = self.watch(cx);
        let is_met = is_met(&value);
        if is_met && !std::mem::replace(&mut self.was_met, is_met) {
            return Poll::Ready(true);
        }
        self.was_met = is_met;
        if has_ended {
            Poll::Ready(false)
        } else {
            Poll::Pending
        }
    }
}

impl<T: Clone> Drop for Edge<T> {
    fn drop(&mut self) {
        self.watched.forget(self.watcher);
    }
}

impl<T: Clone> fmt::Debug for Edge<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Edge")
            .field("was_met", &self.was_met)
            .finish_non_exhaustive()
    }
}
