//! A deterministic channel that retains only the latest value, similar to `tokio::sync::watch`.
//!
//! Tokio's channel distributes waiting tasks randomly over several queues, so a simulation cannot
//! replay the order in which they wake. Smalti uses this channel instead.
//!
//! # Guarantees
//! - Waiting tasks are woken in the order in which they began to wait.
//! - A receiver always sees the latest value, but may miss intermediate values.
//! - The last value remains readable after all senders have been dropped.
//!
//! # Examples
//! ```
//! use smalti_core::watch;
//!
//! # futures_util::FutureExt::now_or_never(async {
//! let (sender, mut receiver) = watch::channel(1);
//! sender.send_replace(2);
//! assert_eq!(*receiver.wait_for(|value| *value > 1).await?, 2);
//! # Ok::<(), watch::Stopped>(())
//! # }).unwrap().unwrap();
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::task::{Context, Poll, Waker};

use smalti_base::sync::IgnorePoison;

pub use super::stopped::Stopped;

struct WatchChannel<T> {
    state: RwLock<WatchState<T>>,
    signal: Signal,
    /// Like `signal`, but only for the end of the channel.
    end: Signal,
}

struct WatchState<T> {
    value: T,
    /// The number of changes of the value.
    version: u64,
    /// The number of senders. If it is zero, the value is final.
    senders: usize,
}

impl<T> WatchChannel<T> {
    fn read(&self) -> RwLockReadGuard<'_, WatchState<T>> {
        self.state.read().ignore_poison()
    }

    fn write(&self) -> RwLockWriteGuard<'_, WatchState<T>> {
        self.state.write().ignore_poison()
    }
}

/// The part of a channel that wakes tasks, and does not depend on the type of the value.
#[derive(Clone, Default)]
struct Signal(Arc<Mutex<SignalState>>);

#[derive(Default)]
struct SignalState {
    /// The waiting tasks, in the order in which they began to wait.
    wakers: BTreeMap<u64, Waker>,
    last_position: u64,
    /// Set once the value can no longer change.
    stopped: Option<Stopped>,
}

impl Signal {
    fn lock(&self) -> MutexGuard<'_, SignalState> {
        self.0.lock().ignore_poison()
    }

    fn wake_all(&self) {
        let wakers = std::mem::take(&mut self.lock().wakers);
        wakers.into_values().for_each(Waker::wake);
    }

    fn waiter(&self) -> Waiter {
        Waiter {
            signal: self.clone(),
            position: None,
        }
    }
}

/// Wakes a hand-written future when the value of a channel changes.
pub(crate) struct Waiter {
    signal: Signal,
    /// The key of the waker that was last registered.
    position: Option<u64>,
}

impl Waiter {
    /// Wakes the task after the next change, and returns the stop reason if the value is final.
    ///
    /// Call this method before reading the value. Otherwise, a concurrent change could be missed,
    /// or the stop could be reported instead of the last value.
    pub(crate) fn register(&mut self, cx: &Context<'_>) -> Option<Stopped> {
        let mut signal = self.signal.lock();
        let waiting = self
            .position
            .filter(|position| signal.wakers.contains_key(position));
        let position = waiting.unwrap_or_else(|| {
            signal.last_position += 1;
            signal.last_position
        });
        self.position = Some(position);
        let previous = signal.wakers.insert(position, cx.waker().clone());
        let stopped = signal.stopped.clone();
        // Dropping a waker can drop a task, and with it another waiter of this channel.
        drop(signal);
        drop(previous);
        stopped
    }
}

/// A clone is not registered yet.
impl Clone for Waiter {
    fn clone(&self) -> Self {
        self.signal.waiter()
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        if let Some(position) = self.position {
            let waker = self.signal.lock().wakers.remove(&position);
            drop(waker);
        }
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

/// Creates a channel with an initial value, which the receiver treats as seen.
///
/// # Examples
/// ```
/// let (sender, receiver) = smalti_core::watch::channel("starting");
/// sender.send_replace("ready");
/// assert_eq!(*receiver.borrow(), "ready");
/// ```
pub fn channel<T>(value: T) -> (Sender<T>, Receiver<T>) {
    let sender = Sender::new(value);
    let receiver = sender.subscribe();
    (sender, receiver)
}

/// The sending half of a watch channel. The channel closes when the last clone is dropped.
///
/// # Examples
/// ```
/// let sender = smalti_core::watch::Sender::new(0);
/// let receiver = sender.subscribe();
/// sender.send_modify(|count| *count += 1);
/// assert_eq!(*receiver.borrow(), 1);
/// ```
pub struct Sender<T>(Arc<WatchChannel<T>>);

impl<T> Sender<T> {
    /// Creates a channel with an initial value and no receivers.
    pub fn new(value: T) -> Self {
        let state = WatchState {
            value,
            version: 0,
            senders: 1,
        };
        Self(Arc::new(WatchChannel {
            state: RwLock::new(state),
            signal: Signal::default(),
            end: Signal::default(),
        }))
    }

    /// Creates a receiver that treats the current value as seen.
    #[must_use]
    pub fn subscribe(&self) -> Receiver<T> {
        Receiver {
            seen: self.0.read().version,
            shared: self.0.clone(),
        }
    }

    /// Borrows the current value. Senders block until the guard is dropped.
    #[must_use]
    pub fn borrow(&self) -> Ref<'_, T> {
        Ref(self.0.read())
    }

    /// Replaces the value, notifies all receivers, and returns the previous value.
    pub fn send_replace(&self, mut value: T) -> T {
        self.send_modify(|present| std::mem::swap(present, &mut value));
        value
    }

    /// Modifies the value in place and notifies all receivers.
    pub fn send_modify(&self, change: impl FnOnce(&mut T)) {
        self.send_if_modified(|value| {
            change(value);
            true
        });
    }

    /// Modifies the value in place, and notifies the receivers only if `change` returns `true`.
    /// Returns the result of `change`.
    pub fn send_if_modified(&self, change: impl FnOnce(&mut T) -> bool) -> bool {
        let mut state = self.0.write();
        let has_changed = change(&mut state.value);
        if has_changed {
            state.version += 1;
            drop(state);
            self.0.signal.wake_all();
        }
        has_changed
    }

    /// Returns a copy of the current value.
    pub(crate) fn get(&self) -> T
    where
        T: Clone,
    {
        self.borrow().clone()
    }

    /// Returns a waiter for changes of the value.
    pub(crate) fn waiter(&self) -> Waiter {
        self.0.signal.waiter()
    }

    /// Returns a waiter that is woken only when the value becomes final.
    pub(crate) fn stop_waiter(&self) -> Waiter {
        self.0.end.waiter()
    }

    /// Marks the value as final. Waits that it does not satisfy fail with `reason`.
    pub(crate) fn end(&self, reason: Stopped) {
        self.0.signal.lock().stopped = Some(reason.clone());
        self.0.end.lock().stopped = Some(reason);
        self.0.signal.wake_all();
        self.0.end.wake_all();
    }

    /// Returns the reason why the value can no longer change, if there is one.
    pub(crate) fn stopped(&self) -> Option<Stopped> {
        self.0.signal.lock().stopped.clone()
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = self.0.write();
        state.senders -= 1;
        let is_last = state.senders == 0;
        drop(state);
        if is_last && self.stopped().is_none() {
            self.end(Stopped::Closed);
        }
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.write().senders += 1;
        Self(self.0.clone())
    }
}

impl<T: fmt::Debug> fmt::Debug for Sender<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Sender").field(&*self.borrow()).finish()
    }
}

/// The receiving half of a watch channel.
///
/// A receiver sees the latest value, and may miss intermediate values. A clone has seen the same
/// values as the original.
///
/// # Examples
/// ```
/// use smalti_core::watch::Receiver;
///
/// async fn print_changes(mut status: Receiver<String>) {
///     while status.changed().await.is_ok() {
///         println!("{}", *status.borrow_and_update());
///     }
/// }
/// ```
pub struct Receiver<T> {
    shared: Arc<WatchChannel<T>>,
    seen: u64,
}

impl<T> Receiver<T> {
    /// Borrows the current value without marking it as seen. Senders block until the guard is
    /// dropped.
    #[must_use]
    pub fn borrow(&self) -> Ref<'_, T> {
        Ref(self.shared.read())
    }

    /// Borrows the current value and marks it as seen, so that [`changed`](Self::changed) waits for
    /// the next change.
    pub fn borrow_and_update(&mut self) -> Ref<'_, T> {
        let state = self.shared.read();
        self.seen = state.version;
        Ref(state)
    }

    /// Waits for a value that this receiver has not seen, and marks it as seen.
    ///
    /// # Errors
    /// Returns [`Stopped::Closed`] if the last value has been seen and all senders were dropped.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If the future is dropped, no value is marked as seen.
    pub async fn changed(&mut self) -> Result<(), Stopped> {
        let seen = self.seen;
        self.wait_until(|state| state.version != seen)
            .await
            .map(drop)
    }

    /// Waits until `condition` is true for the value, and returns the value.
    ///
    /// The current value is tested first. Each tested value is marked as seen.
    ///
    /// # Errors
    /// Returns [`Stopped::Closed`] if all senders were dropped and the last value does not match.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If the future is dropped, only values that did not match have
    /// been marked as seen.
    pub async fn wait_for(
        &mut self,
        mut condition: impl FnMut(&T) -> bool,
    ) -> Result<Ref<'_, T>, Stopped> {
        self.wait_until(|state| condition(&state.value)).await
    }

    async fn wait_until(
        &mut self,
        mut is_met: impl FnMut(&WatchState<T>) -> bool,
    ) -> Result<Ref<'_, T>, Stopped> {
        let shared = &*self.shared;
        let mut waiter = shared.signal.waiter();
        poll_fn(|cx| {
            let stopped = waiter.register(cx);
            let state = shared.read();
            self.seen = state.version;
            outcome(is_met(&state).then_some(Ref(state)), stopped)
        })
        .await
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self {
            shared: self.shared.clone(),
            seen: self.seen,
        }
    }
}

impl<T: fmt::Debug> fmt::Debug for Receiver<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Receiver").field(&*self.borrow()).finish()
    }
}

/// A read guard for the value of a watch channel.
///
/// Senders block while a guard exists, so do not hold it across an `.await`.
pub struct Ref<'a, T>(RwLockReadGuard<'a, WatchState<T>>);

impl<T> Deref for Ref<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.value
    }
}

impl<T: fmt::Debug> fmt::Debug for Ref<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Mutex;
    use std::task::{Context, Wake, Waker};

    use futures_util::FutureExt;

    use super::*;

    /// A waker that records the order in which tasks are woken.
    struct RecordingWaker {
        number: usize,
        order: Arc<Mutex<Vec<usize>>>,
    }

    impl Wake for RecordingWaker {
        fn wake(self: Arc<Self>) {
            self.order.lock().unwrap().push(self.number);
        }
    }

    #[test]
    fn waiters_are_woken_in_fifo_order() {
        let (sender, receiver) = channel(0);
        let order = Arc::default();
        let mut waiting: Vec<_> = (0..32)
            .map(|_| {
                let mut receiver = receiver.clone();
                Box::pin(async move { receiver.changed().await })
            })
            .collect();
        for (number, future) in waiting.iter_mut().enumerate() {
            let order = Arc::clone(&order);
            let waker = Waker::from(Arc::new(RecordingWaker { number, order }));
            assert!(
                future
                    .poll_unpin(&mut Context::from_waker(&waker))
                    .is_pending()
            );
        }
        sender.send_replace(1);
        assert_eq!(*order.lock().unwrap(), Vec::from_iter(0..32));
        assert!(
            waiting
                .into_iter()
                .all(|it| it.now_or_never() == Some(Ok(())))
        );
    }

    #[test]
    fn a_change_is_seen_once_by_each_receiver() {
        let (sender, mut early) = channel('a');
        assert_eq!(early.changed().now_or_never(), None);
        assert_eq!(sender.send_replace('b'), 'a');
        let mut late = sender.subscribe();
        assert_eq!(early.clone().changed().now_or_never(), Some(Ok(())));
        assert_eq!(early.changed().now_or_never(), Some(Ok(())));
        assert_eq!(early.changed().now_or_never(), None);
        assert_eq!(
            late.changed().now_or_never(),
            None,
            "a new receiver has seen the current value"
        );
        assert_eq!((*late.borrow(), *sender.borrow()), ('b', 'b'));
    }

    #[test]
    fn unreported_modification_notifies_no_receiver() {
        let (sender, mut receiver) = channel(1);
        assert!(!sender.send_if_modified(|value| {
            *value = 2;
            false
        }));
        assert_eq!(receiver.changed().now_or_never(), None);
        assert_eq!(*receiver.borrow(), 2);
    }

    #[test]
    fn a_change_while_a_receiver_waits_is_not_lost() {
        let (sender, mut receiver) = channel(1);
        let mut waiting = pin!(receiver.wait_for(|value| *value == 3));
        for value in [2, 3] {
            assert!(waiting.as_mut().now_or_never().is_none());
            sender.send_replace(value);
        }
        let met = waiting.now_or_never().expect("the condition is met");
        assert_eq!(met.map(|value| *value), Ok(3));
    }

    #[test]
    fn last_value_is_seen_before_the_channel_closes() {
        let (sender, mut receiver) = channel(1);
        sender.send_replace(2);
        drop(sender.clone());
        assert_eq!(receiver.clone().changed().now_or_never(), Some(Ok(())));
        drop(sender);
        assert_eq!(receiver.changed().now_or_never(), Some(Ok(())));
        assert_eq!(
            receiver.changed().now_or_never(),
            Some(Err(Stopped::Closed))
        );
        let met = receiver
            .wait_for(|value| *value == 2)
            .now_or_never()
            .unwrap();
        assert_eq!(met.map(|value| *value), Ok(2));
        let never = receiver
            .wait_for(|value| *value == 3)
            .now_or_never()
            .unwrap();
        assert_eq!(never.map(|value| *value), Err(Stopped::Closed));
    }
}
