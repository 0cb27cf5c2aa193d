//! The future that waits for a condition on a group, a collection or a stream.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use smalti_base::id::PeerId;

use super::stopped::Stopped;
use super::watch::{Sender, Waiter, outcome};

/// A future that resolves when a condition on a group, a collection or a stream is met.
///
/// A condition can be polled again, and then resolves the next time it changes from unmet to met,
/// or is met with another result. It observes only the latest state, so it can miss a state that
/// lasts for a very short time. Conditions are cancel safe. A clone resolves immediately if the
/// condition [is met](Self::is_condition_met).
///
/// # Errors
/// Resolves to [`Stopped`] if the condition is not met, and the group, collection or stream has
/// stopped on this node.
///
/// # Examples
/// ```no_run
/// # async fn example(group: smalti::Group) -> Result<(), Box<dyn std::error::Error>> {
/// let online = group.when().online();
/// if !online.is_condition_met() {
///     println!("catching up");
///     online.await?;
/// }
/// let leader = group.when().leader_elected().await?;
/// # Ok(()) }
/// ```
#[must_use = "a condition does nothing unless it is awaited"]
pub struct Condition<T = ()> {
    /// The channels that `observe` reads. The condition stops if one of them ends.
    waiters: Vec<Waiter>,
    /// Returns `None` while the condition is unmet.
    observe: Arc<dyn Fn() -> Option<Observation> + Send + Sync>,
    result: fn(Observation) -> Option<T>,
    /// An observation that does not meet the condition.
    ignored: Option<Observation>,
    /// Whether the observation with which the condition resolves becomes the ignored one.
    follows_changes: bool,
    is_negated: bool,
    /// The observation at the previous poll.
    previous: Option<Observation>,
}

/// The state that meets a condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Observation {
    Met,
    Peer(PeerId),
    Count(u64),
}

impl Condition {
    /// Creates a condition that is met while `is_met` is true for the value of `channel`.
    pub(crate) fn when<V: Send + Sync + 'static>(
        channel: &Sender<V>,
        is_met: impl Fn(&V) -> bool + Send + Sync + 'static,
    ) -> Self {
        let observe = move |value: &V| is_met(value).then_some(Observation::Met);
        Self::new(channel, observe, |_| Some(()))
    }

    /// Creates a condition that is met each time `counter` changes, until `owner` ends.
    pub(crate) fn counted<V>(counter: &Sender<u64>, owner: &Sender<V>) -> Self {
        let observe = |count: &u64| Some(Observation::Count(*count));
        let mut condition = Self::new(counter, observe, |_| Some(())).changed();
        condition.waiters.push(owner.waiter());
        condition
    }
}

impl Condition<PeerId> {
    /// Creates a condition that resolves to the peer that `select` finds in the value of `channel`.
    pub(crate) fn peer<V: Send + Sync + 'static>(
        channel: &Sender<V>,
        select: fn(&V) -> Option<PeerId>,
    ) -> Self {
        let observe = move |value: &V| select(value).map(Observation::Peer);
        Self::new(channel, observe, |observation| match observation {
            Observation::Peer(peer) => Some(peer),
            Observation::Met | Observation::Count(_) => None,
        })
    }
}

impl<T> Condition<T> {
    /// `observe` runs while the channel is locked, so it must not call the application.
    fn new<V: Send + Sync + 'static>(
        channel: &Sender<V>,
        observe: impl Fn(&V) -> Option<Observation> + Send + Sync + 'static,
        result: fn(Observation) -> Option<T>,
    ) -> Self {
        let channel = channel.clone();
        Self {
            waiters: vec![channel.waiter()],
            observe: Arc::new(move || observe(&channel.borrow())),
            result,
            ignored: None,
            follows_changes: false,
            is_negated: false,
            previous: None,
        }
    }

    /// Requires a result that differs from the current one, and later from the last returned one.
    pub(crate) fn changed(mut self) -> Self {
        self.ignored = (self.observe)();
        self.follows_changes = true;
        self
    }

    /// Returns the negated condition.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(group: smalti::Group) -> Result<(), Box<dyn std::error::Error>> {
    /// group.when().leader_elected().unmet().await?;
    /// eprintln!("no leader is known");
    /// # Ok(()) }
    /// ```
    pub fn unmet(self) -> Condition {
        Condition {
            waiters: self.waiters,
            observe: self.observe,
            result: |_| Some(()),
            ignored: self.ignored,
            follows_changes: false,
            is_negated: !self.is_negated,
            previous: None,
        }
    }

    /// Returns whether the condition is met now.
    #[must_use]
    pub fn is_condition_met(&self) -> bool {
        self.current().is_some()
    }

    fn current(&self) -> Option<Observation> {
        let observed = (self.observe)().filter(|observed| Some(*observed) != self.ignored);
        if self.is_negated {
            observed.is_none().then_some(Observation::Met)
        } else {
            observed
        }
    }
}

impl<T> Future for Condition<T> {
    type Output = Result<T, Stopped>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let stopped = self
            .waiters
            .iter_mut()
            .find_map(|waiter| waiter.register(cx));
        let current = self.current();
        let previous = std::mem::replace(&mut self.previous, current);
        let new = current.filter(|_| current != previous);
        if new.is_some() && self.follows_changes {
            self.ignored = new;
        }
        outcome(new.and_then(self.result), stopped)
    }
}

impl<T> Clone for Condition<T> {
    fn clone(&self) -> Self {
        Self {
            waiters: self.waiters.clone(),
            observe: self.observe.clone(),
            previous: None,
            ..*self
        }
    }
}

impl<T> fmt::Debug for Condition<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Condition")
            .field("is_met", &self.is_condition_met())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_counted_condition_resolves_once_per_change_and_then_stops_with_its_owner() {
        let counter = Sender::new(3);
        let owner = Sender::new(());
        let mut updated = Condition::counted(&counter, &owner);
        assert_eq!((&mut updated).now_or_never(), None);
        for count in [4, 5] {
            counter.send_replace(count);
            assert_eq!((&mut updated).now_or_never(), Some(Ok(())));
            assert_eq!(updated.clone().now_or_never(), None);
        }
        counter.send_replace(6);
        owner.end(Stopped::Left);
        assert_eq!((&mut updated).now_or_never(), Some(Ok(())));
        assert_eq!(updated.now_or_never(), Some(Err(Stopped::Left)));
    }

    #[test]
    fn a_resolved_condition_can_be_negated() {
        let channel = Sender::new(true);
        let mut condition = Condition::when(&channel, |value| *value);
        assert_eq!((&mut condition).now_or_never(), Some(Ok(())));
        channel.send_replace(false);
        assert_eq!(condition.unmet().now_or_never(), Some(Ok(())));
    }
}
