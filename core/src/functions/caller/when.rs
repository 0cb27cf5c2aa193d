//! Conditions on the handlers of a function.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use smalti_base::id::{PeerId, Tag};
use smalti_discovery::{OneOrMany, PeerEntry};
use tokio_util::sync::ReusableBoxFuture;

use super::CallerCore;
use crate::discovery::PeerCondition;
use crate::task::stopped::Stopped;

/// Creates conditions on the handlers that a [`Caller`](super::Caller) may call.
///
/// A handler counts if it is in the catalog and satisfies the caller's predicates and ticket
/// requirements. Conditions are cancel-safe futures that can be cloned and polled again after they
/// resolve, like those of [streams](crate::streams::StreamConditions).
///
/// # Errors
/// A node that is shutting down has no handlers, and a condition that is not met resolves to
/// [`Stopped::ShutDown`].
///
/// # Examples
/// ```
/// use smalti::functions::{Caller, Never, Stopped};
///
/// async fn wait_for_redundancy(caller: &Caller<u64, u64, Never>) -> Result<(), Stopped> {
///     caller.when().available().minimum_of(2).await
/// }
/// ```
#[derive(Clone)]
pub struct CallerConditions(pub(super) Arc<CallerCore>);

impl CallerConditions {
    /// Waits until the [`online_when`](super::CallerBuilder::online_when) condition is met.
    ///
    /// # Errors
    /// The condition resolves to [`Stopped::ShutDown`] if the node shuts down while the condition
    /// is not met.
    pub fn online(&self) -> CallerCondition {
        CallerCondition::new(self.0.clone(), self.0.online_when.clone())
    }

    /// Waits until the [`online_when`](super::CallerBuilder::online_when) condition is not met.
    ///
    /// # Errors
    /// The condition resolves to [`Stopped::ShutDown`] if the node shuts down while the condition
    /// is not met.
    pub fn offline(&self) -> CallerCondition {
        self.online().unmet()
    }

    /// Waits until a handler is available. The methods of [`CallerCondition`] refine the
    /// requirement.
    ///
    /// # Errors
    /// The condition resolves to [`Stopped::ShutDown`] if the node shuts down while the condition
    /// is not met.
    pub fn available(&self) -> CallerCondition {
        CallerCondition::new(self.0.clone(), PeerCondition::default())
    }

    /// Waits until no handler is available.
    ///
    /// # Errors
    /// The condition resolves to [`Stopped::ShutDown`] if the node shuts down while the condition
    /// is not met.
    pub fn unavailable(&self) -> CallerCondition {
        self.available().unmet()
    }
}

impl fmt::Debug for CallerConditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CallerConditions")
    }
}

/// A future that resolves when enough matching handlers are available. See [`CallerConditions`].
///
/// # Examples
/// ```no_run
/// # async fn example(caller: smalti::functions::Caller<u64, u64, ()>)
/// #     -> Result<(), Box<dyn std::error::Error>> {
/// // Waits for two handlers on nodes with a GPU.
/// caller.when().available().with_tags("gpu").minimum_of(2).await?;
/// # Ok(()) }
/// ```
#[must_use = "a condition does nothing unless it is awaited"]
pub struct CallerCondition {
    core: Arc<CallerCore>,
    handlers: PeerCondition,
    was_met: bool,
    /// Resolves when the condition must be evaluated again.
    changed: Option<ReusableBoxFuture<'static, Result<(), Stopped>>>,
}

impl CallerCondition {
    const fn new(core: Arc<CallerCore>, handlers: PeerCondition) -> Self {
        Self {
            core,
            handlers,
            was_met: false,
            changed: None,
        }
    }

    /// Sets the minimum number of matching handlers. The default is 1.
    ///
    /// # Errors
    /// The condition resolves to [`Stopped::ShutDown`] if the node shuts down while the condition
    /// is not met.
    pub fn minimum_of(self, minimum: usize) -> Self {
        Self::new(self.core, self.handlers.minimum_of(minimum))
    }

    /// Counts only handlers whose node has all of `tags`.
    ///
    /// # Errors
    /// The condition resolves to [`Stopped::ShutDown`] if the node shuts down while the condition
    /// is not met.
    pub fn with_tags<M>(self, tags: impl OneOrMany<Tag, M>) -> Self {
        Self::new(self.core, self.handlers.with_tags(tags))
    }

    /// Counts only handlers whose node `predicate` accepts.
    ///
    /// # Errors
    /// The condition resolves to [`Stopped::ShutDown`] if the node shuts down while the condition
    /// is not met.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(caller: smalti::functions::Caller<u64, u64, ()>)
    /// #     -> Result<(), Box<dyn std::error::Error>> {
    /// let available = caller.when().available();
    /// available.with_predicate(|peer| peer.name() == Some("worker-1")).await?;
    /// # Ok(()) }
    /// ```
    pub fn with_predicate(
        self,
        predicate: impl Fn(&PeerEntry) -> bool + Send + Sync + 'static,
    ) -> Self {
        Self::new(self.core, self.handlers.with_predicate(predicate))
    }

    /// Returns the negated condition.
    ///
    /// # Errors
    /// The condition resolves to [`Stopped::ShutDown`] if the node shuts down while the condition
    /// is not met.
    pub fn unmet(self) -> Self {
        Self::new(self.core, self.handlers.unmet())
    }

    /// Returns whether the condition is met now.
    #[must_use]
    pub fn is_condition_met(&self) -> bool {
        if self.core.functions.0.shutdown.is_cancelled() {
            return self.handlers.is_met_by(0);
        }
        // The state is copied so that it is not locked while the application's predicates run.
        let (catalog, handlers) = self.core.refreshed().seen();
        let gate = self.core.gate.as_ref();
        let is_admitted = |peer: &&PeerId| gate.is_none_or(|gate| gate.admits(peer));
        let admitted = handlers.iter().filter(is_admitted);
        let entries = admitted.filter_map(|peer| catalog.get(peer));
        self.handlers.is_met_among(entries)
    }
}

impl Future for CallerCondition {
    type Output = Result<(), Stopped>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        loop {
            let running = match &mut self.changed {
                Some(changed) => ready!(changed.poll(cx)),
                None => Ok(()),
            };
            // Subscribe before evaluating, so that no change is missed in between.
            self.changed = Some(ReusableBoxFuture::new(self.core.next_change()));
            let is_met = self.is_condition_met();
            if !std::mem::replace(&mut self.was_met, is_met) && is_met {
                return Poll::Ready(Ok(()));
            }
            running?;
        }
    }
}

impl Clone for CallerCondition {
    fn clone(&self) -> Self {
        Self::new(self.core.clone(), self.handlers.clone())
    }
}

impl fmt::Debug for CallerCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("CallerCondition")
            .field(&self.handlers)
            .finish()
    }
}
