//! Conditions on the handlers of a function.

use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll};

use smalti_base::id::PeerId;
use tokio_util::sync::ReusableBoxFuture;

use super::CallerCore;
use crate::discovery::{MatchingPeers, PeerCondition, PeerSource};
use crate::task::optional;
use crate::task::stopped::Stopped;

/// Creates conditions on the handlers that a [`Caller`](super::Caller) may call.
///
/// A handler counts if it is [live](crate::discovery::Discovery::is_live) and satisfies the
/// caller's predicates and ticket requirements. Conditions are cancel-safe futures that can be
/// cloned and polled again after they resolve, like those of
/// [streams](crate::streams::StreamConditions).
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
    pub fn online(&self) -> MatchingPeers {
        MatchingPeers::new(AvailableHandlers::of(&self.0), self.0.online_when.clone())
    }

    /// Waits until the [`online_when`](super::CallerBuilder::online_when) condition is not met.
    ///
    /// # Errors
    /// The condition resolves to [`Stopped::ShutDown`] if the node shuts down while the condition
    /// is not met.
    pub fn offline(&self) -> MatchingPeers {
        self.online().unmet()
    }

    /// Waits until a handler is available. The methods of [`MatchingPeers`] refine the
    /// requirement.
    ///
    /// # Errors
    /// The condition resolves to [`Stopped::ShutDown`] if the node shuts down while the condition
    /// is not met.
    pub fn available(&self) -> MatchingPeers {
        MatchingPeers::new(AvailableHandlers::of(&self.0), PeerCondition::default())
    }

    /// Waits until no handler is available.
    ///
    /// # Errors
    /// The condition resolves to [`Stopped::ShutDown`] if the node shuts down while the condition
    /// is not met.
    pub fn unavailable(&self) -> MatchingPeers {
        self.available().unmet()
    }
}

impl fmt::Debug for CallerConditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CallerConditions")
    }
}

/// The handlers that a caller may call.
struct AvailableHandlers {
    core: Arc<CallerCore>,
    /// Resolves when the condition must be evaluated again.
    changed: Option<ReusableBoxFuture<'static, Result<(), Stopped>>>,
}

impl AvailableHandlers {
    fn of(core: &Arc<CallerCore>) -> Box<Self> {
        Box::new(Self {
            core: core.clone(),
            changed: None,
        })
    }
}

/// Returns a future that resolves when the available handlers may have changed after this call.
fn next_change(core: &CallerCore) -> impl Future<Output = Result<(), Stopped>> + use<> {
    let shared = &core.functions.0;
    let changed = core.next_change();
    let mut connected = shared.connections.liveness().subscribe_to_connections();
    let now = core.now();
    let known = core.refreshed();
    let handlers = known.handlers.iter();
    let renewals = handlers.filter_map(|peer| known.catalog.overdue_at(peer));
    let next_overdue = renewals.filter(|at| *at > now).min();
    let runtime = shared.tasks.runtime().clone();
    async move {
        let overdue = next_overdue.map(|at| runtime.sleep_until(at, "overdue handler"));
        crate::select! {
            changed = changed => changed,
            changed = connected.changed() => changed,
            () = optional(overdue) => Ok(()),
        }
    }
}

impl PeerSource for AvailableHandlers {
    fn is_met(&self, condition: &PeerCondition) -> bool {
        if self.core.functions.0.shutdown.is_cancelled() {
            return condition.is_met_by(0);
        }
        let known = self.core.refreshed();
        let gate = self.core.gate.as_ref();
        let is_admitted =
            |peer: &&PeerId| gate.is_none_or(|gate| gate.known_decision(peer) == Some(true));
        let connections = &self.core.functions.0.connections;
        let now = self.core.now();
        let is_live = |peer: &&PeerId| !connections.is_stale(&known.catalog, now, peer);
        let admitted = known.handlers.iter().filter(is_admitted).filter(is_live);
        condition.is_met_among(admitted.filter_map(|peer| known.catalog.get(peer)))
    }

    fn poll(&mut self, condition: &PeerCondition, cx: &mut Context<'_>) -> (bool, Option<Stopped>) {
        // Subscribe before evaluating, so that no change is missed in between.
        let subscribe = || ReusableBoxFuture::new(next_change(&self.core));
        let changed = self.changed.get_or_insert_with(subscribe);
        let mut stopped = None;
        while stopped.is_none()
            && let Poll::Ready(running) = changed.poll(cx)
        {
            changed.set(next_change(&self.core));
            stopped = running.err();
        }
        (self.is_met(condition), stopped)
    }

    fn restart(&self) -> Box<dyn PeerSource> {
        Self::of(&self.core)
    }
}
