//! A value that many tasks watch, as `tokio::sync::watch` has it, but for the order in which they are woken.
//!
//! Tokio spreads those who wait over several queues at random, so that no simulation can replay what they do
//! next. Here they are woken in the order in which they began to wait. The lints of this crate ban tokio's.
//!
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

use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, RwLock, RwLockReadGuard, RwLockWriteGuard};

use smalti_base::sync::IgnorePoison;
use tokio::sync::Notify;

pub use super::stopped::Stopped;

struct Shared<T> {
    state: RwLock<State<T>>,
    changed: Notify,
}

struct State<T> {
    value: T,
    /// How often the value has changed.
    version: u64,
    /// How many senders there are. Where there is none, the value never changes again.
    senders: usize,
}

impl<T> Shared<T> {
    fn read(&self) -> RwLockReadGuard<'_, State<T>> {
        self.state.read().ignore_poison()
    }

    fn write(&self) -> RwLockWriteGuard<'_, State<T>> {
        self.state.write().ignore_poison()
    }
}

/// A value with a first sender and a first receiver.
pub fn channel<T>(value: T) -> (Sender<T>, Receiver<T>) {
    let sender = Sender::new(value);
    let receiver = sender.subscribe();
    (sender, receiver)
}

/// Changes the value. When the last clone is dropped, the receivers learn that no change comes any more.
pub struct Sender<T>(Arc<Shared<T>>);

impl<T> Sender<T> {
    /// A value that nobody watches yet.
    pub fn new(value: T) -> Self {
        let state = State {
            value,
            version: 0,
            senders: 1,
        };
        Self(Arc::new(Shared {
            state: RwLock::new(state),
            changed: Notify::new(),
        }))
    }

    /// A receiver that has seen the present value.
    #[must_use]
    pub fn subscribe(&self) -> Receiver<T> {
        Receiver {
            seen: self.0.read().version,
            shared: self.0.clone(),
        }
    }

    /// The present value. It cannot change before the guard is dropped.
    #[must_use]
    pub fn borrow(&self) -> Ref<'_, T> {
        Ref(self.0.read())
    }

    /// Replaces the value, wakes all who wait for a change, and gives the value before.
    pub fn send_replace(&self, mut value: T) -> T {
        self.send_modify(|present| std::mem::swap(present, &mut value));
        value
    }

    /// Changes the value and wakes all who wait for a change.
    pub fn send_modify(&self, change: impl FnOnce(&mut T)) {
        self.send_if_modified(|value| {
            change(value);
            true
        });
    }

    /// Changes the value, and wakes those who wait only where `change` says that it has changed. Gives what
    /// `change` says.
    pub fn send_if_modified(&self, change: impl FnOnce(&mut T) -> bool) -> bool {
        let mut state = self.0.write();
        let has_changed = change(&mut state.value);
        if has_changed {
            state.version += 1;
            drop(state);
            self.0.changed.notify_waiters();
        }
        has_changed
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = self.0.write();
        state.senders -= 1;
        let is_last = state.senders == 0;
        drop(state);
        if is_last {
            self.0.changed.notify_waiters();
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

/// Watches the value: sees the newest, not every one. A clone has seen what the original has seen.
pub struct Receiver<T> {
    shared: Arc<Shared<T>>,
    seen: u64,
}

impl<T> Receiver<T> {
    /// The present value. It cannot change before the guard is dropped.
    #[must_use]
    pub fn borrow(&self) -> Ref<'_, T> {
        Ref(self.shared.read())
    }

    /// The present value, which [`changed`](Self::changed) then takes as seen.
    pub fn borrow_and_update(&mut self) -> Ref<'_, T> {
        let state = self.shared.read();
        self.seen = state.version;
        Ref(state)
    }

    /// Completes when there is a value that this receiver has not seen, and takes it as seen. Cancellation safe.
    ///
    /// # Errors
    /// Returns [`Stopped::Closed`] if the last value has been seen and all senders were dropped.
    pub async fn changed(&mut self) -> Result<(), Stopped> {
        loop {
            // Before the look at the value, so that no change falls between the two.
            let changed = self.shared.changed.notified();
            {
                let state = self.shared.read();
                if state.version != self.seen {
                    self.seen = state.version;
                    return Ok(());
                }
                if state.senders == 0 {
                    return Err(Stopped::Closed);
                }
            }
            changed.await;
        }
    }

    /// Completes when `condition` holds of the value, and gives it, which is then seen. Cancellation safe.
    ///
    /// # Errors
    /// Returns [`Stopped::Closed`] if all senders were dropped and the last value does not match.
    pub async fn wait_for(
        &mut self,
        mut condition: impl FnMut(&T) -> bool,
    ) -> Result<Ref<'_, T>, Stopped> {
        loop {
            // Before the look at the value, so that no change falls between the two.
            let changed = self.shared.changed.notified();
            {
                let state = self.shared.read();
                self.seen = state.version;
                if condition(&state.value) {
                    return Ok(Ref(state));
                }
                if state.senders == 0 {
                    return Err(Stopped::Closed);
                }
            }
            changed.await;
        }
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

/// A borrowed value, which no sender can change while it is held.
pub struct Ref<'a, T>(RwLockReadGuard<'a, State<T>>);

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

    /// Notes the order in which tasks are woken.
    struct Noted {
        number: usize,
        order: Arc<Mutex<Vec<usize>>>,
    }

    impl Wake for Noted {
        fn wake(self: Arc<Self>) {
            self.order.lock().unwrap().push(self.number);
        }
    }

    #[test]
    fn those_who_wait_are_woken_in_the_order_in_which_they_came() {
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
            let waker = Waker::from(Arc::new(Noted { number, order }));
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
        assert_eq!(late.changed().now_or_never(), None, "it began after it");
        assert_eq!((*late.borrow(), *sender.borrow()), ('b', 'b'));
    }

    #[test]
    fn what_is_not_called_a_change_wakes_nobody() {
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
        let met = waiting.now_or_never().expect("it has been woken");
        assert_eq!(met.map(|value| *value), Ok(3));
    }

    #[test]
    fn the_last_value_is_seen_before_the_end() {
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
