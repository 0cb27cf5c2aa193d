//! The state that the clones of a caller share: the known handlers and the limit of running calls.

use std::borrow::Cow;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};

use smalti_base::id::{Digest, FunctionId, PeerId};
use smalti_base::liveness::Traffic;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Instant;
use smalti_discovery::Catalog;
use smalti_messaging::functions::call::Failure;
use smalti_messaging::functions::pool::{Candidates, Pool};
use smalti_messaging::functions::{FUNCTIONS_ALPN, ServedFunctions};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::discovery::{PeerCondition, PeerPredicate, satisfies};
use crate::encoder::MessageEncoder;
use crate::functions::{CallError, Functions};
use crate::meters::FunctionMeter;
use crate::observer::{Outcome, Span};
use crate::runtime::coop::Budgeted;
use crate::task::HandleGuard;
use crate::task::stopped::Stopped;
use crate::tickets::Gate;

/// The part of a caller that does not depend on the function's types.
pub(super) struct CallerCore {
    pub(super) functions: Functions,
    pub(super) function: FunctionId,
    pub(super) is_idempotent: bool,
    pub(super) excludes_local: bool,
    pub(super) schema: Digest,
    pub(super) encoder: MessageEncoder,
    pub(super) predicates: Vec<PeerPredicate>,
    pub(super) gate: Option<Gate>,
    pub(super) online_when: PeerCondition,
    pub(super) meter: Arc<FunctionMeter>,
    pub(super) running: Arc<Semaphore>,
    pub(super) pool: Arc<Mutex<Pool>>,
    pub(super) state: Mutex<Arc<KnownHandlers>>,
    pub(super) _handle: HandleGuard,
}

#[derive(Default)]
pub(super) struct KnownHandlers {
    /// The catalog from which the handlers were read.
    pub(super) catalog: Catalog,
    /// The handlers in ascending order.
    pub(super) handlers: Vec<PeerId>,
}

impl CallerCore {
    pub(super) fn now(&self) -> Instant {
        self.functions.0.tasks.runtime().now()
    }

    pub(super) fn pool(&self) -> MutexGuard<'_, Pool> {
        self.pool.lock().ignore_poison()
    }

    fn known(&self) -> Arc<KnownHandlers> {
        self.state.lock().ignore_poison().clone()
    }

    /// Runs a step of the router, and passes it the handlers that may currently be called.
    pub(super) fn decide<T>(
        &self,
        step: impl FnOnce(Instant, &mut Pool, &Candidates<'_>) -> T,
    ) -> T {
        let known = self.refreshed();
        let mut handlers = Cow::from(&known.handlers);
        let mut is_validating = false;
        if let Some(gate) = &self.gate {
            handlers.to_mut().retain(|peer| {
                let decision = gate.known_decision(peer);
                is_validating |= decision.is_none();
                decision == Some(true)
            });
        }
        let connections = &self.functions.0.connections;
        let suspects = connections.liveness().suspects();
        let now = self.now();
        let candidates = Candidates {
            handlers: &handlers,
            suspects: &suspects,
            is_validating,
            is_stale: &|peer| connections.is_stale(&known.catalog, now, peer),
            is_reached: &|peer| connections.is_reached(peer),
            rtt: &|peer| known.catalog.rtt(peer),
        };
        let mut pool = self.pool();
        let rechecks = pool.take_rechecks(now, &candidates);
        let output = step(now, &mut pool, &candidates);
        drop(pool);
        rechecks.into_iter().for_each(|peer| self.recheck(peer));
        output
    }

    /// Probes a handler in the background, so that no call has to be spent on finding out whether
    /// the handler is reachable.
    fn recheck(&self, peer: PeerId) {
        let shared = self.functions.0.clone();
        self.functions
            .0
            .tasks
            .spawn("recheck a handler", async move {
                let liveness = shared.connections.liveness();
                let runtime = shared.tasks.runtime();
                let _watch = liveness.watch(peer, Traffic::Probes);
                let probe = async {
                    let _connection = shared.connections.guard(peer, FUNCTIONS_ALPN).await;
                    runtime
                        .sleep_until(runtime.now() + liveness.period() * 8, "recheck")
                        .await;
                };
                shared.draining.run_until_cancelled(probe).await;
            });
    }

    /// Returns a future that resolves when the catalog, a ticket decision or a suspicion changes
    /// after this call, and fails when the node has shut down.
    pub(super) fn next_change(&self) -> impl Future<Output = Result<(), Stopped>> + use<> {
        let shared = &self.functions.0;
        let shutdown = shared.shutdown.clone();
        let mut catalog = shared.discovery.catalog_watch_for(&self.predicates);
        catalog.mark_seen();
        let mut suspects = shared.connections.liveness().subscribe();
        let mut decisions = self.gate.as_ref().map(Gate::decisions);
        if let Some(decisions) = &mut decisions {
            decisions.borrow_and_update();
        }
        let decided = async move {
            match &mut decisions {
                Some(decisions) => decisions.changed().await,
                None => std::future::pending().await,
            }
        };
        async move {
            crate::select! {
                () = shutdown.cancelled() => Err(Stopped::ShutDown),
                changed = catalog.changed() => changed.map(drop),
                changed = suspects.changed() => changed,
                decided = decided => decided.map_err(|_| Stopped::ShutDown),
            }
        }
    }

    /// Records that a call has ended without an answer, and returns the error for the caller.
    pub(super) fn fail<E>(&self, failure: Failure, mut span: Span) -> CallError<E> {
        self.meter.record_rejection();
        if span.is_open() {
            // The application's error type may not be printable.
            let error = CallError::<()>::from(failure.clone());
            span.end(if error.may_have_applied() {
                Outcome::Unknown(&error)
            } else {
                Outcome::Failed(&error)
            });
        }
        failure.into()
    }

    /// Waits until fewer than the maximum number of calls are running, or returns `None` at
    /// `deadline`.
    pub(super) async fn permit(&self, deadline: Instant) -> Option<OwnedSemaphorePermit> {
        if let Ok(permit) = self.running.clone().try_acquire_owned() {
            return Some(permit);
        }
        // Each call's future is copied several times, so the rare paths are boxed.
        let wait = Box::pin(async {
            let acquire = pin!(self.running.clone().acquire_owned());
            let tasks = &self.functions.0.tasks;
            tasks
                .timeout_at(deadline, "turn of a call", Budgeted::new(acquire))
                .await
        });
        wait.await?.ok()
    }

    /// Returns whether `peer` serves the function.
    fn is_served_by(&self, catalog: &Catalog, peer: &PeerId) -> bool {
        let is_excluded = self.excludes_local && *peer == self.functions.0.discovery.local_id();
        let entry = catalog.get(peer).filter(|_| !is_excluded);
        entry.is_some_and(|entry| ServedFunctions::of(entry).contains(&self.function))
    }

    /// Waits until the catalog lists a handler that was not known at the last routing decision.
    /// Cancel safe.
    pub(super) async fn wait_for_new_handler(&self) {
        let KnownHandlers {
            catalog: seen,
            handlers,
        } = &*self.known();
        let mut catalog = self
            .functions
            .0
            .discovery
            .catalog_watch_for(&self.predicates);
        // The catalog is locked while this closure runs. Locking the state or calling a predicate
        // of the application could therefore deadlock.
        let has_new_handler = |catalog: &Catalog| {
            let mut touched = catalog.touched_since(seen).into_iter();
            touched.any(|peer| !handlers.contains(&peer) && self.is_served_by(catalog, &peer))
        };
        if catalog.wait_for(has_new_handler).await.is_err() {
            // The node is shutting down.
            std::future::pending::<()>().await;
        }
    }

    /// Returns the state after updating it from the current catalog.
    pub(super) fn refreshed(&self) -> Arc<KnownHandlers> {
        let known = self.known();
        let catalog = self.functions.0.discovery.catalog();
        if catalog.is_clone_of(&known.catalog) {
            return known;
        }
        let touched = catalog.touched_since(&known.catalog);
        // The application's predicates may call back into the caller, so the state is not locked
        // while they run.
        let is_handler = |peer: &&PeerId| {
            self.is_served_by(&catalog, peer) && satisfies(&catalog, peer, &self.predicates)
        };
        let unchanged = known.handlers.iter().filter(|it| !touched.contains(it));
        let mut handlers: Vec<PeerId> = touched.iter().filter(is_handler).copied().collect();
        // An unreachable handler stays undecided. Requests for each call, instead of for each
        // change of an entry, would flood the worker that also validates the real peers.
        if let Some(gate) = &self.gate {
            let is_undecided = |peer: &&PeerId| gate.known_decision(peer).is_none();
            for peer in handlers.iter().filter(is_undecided) {
                gate.request_decision(peer);
            }
        }
        handlers.extend(unchanged);
        handlers.sort_unstable();
        let known = Arc::new(KnownHandlers { catalog, handlers });
        *self.state.lock().ignore_poison() = known.clone();
        known
    }
}
