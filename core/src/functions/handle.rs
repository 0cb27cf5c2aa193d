//! The public handle of functions, and what a node serves.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};

use smalti_base::id::{Digest, FunctionId, Incarnation};
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Instant;
use smalti_discovery::LocalChange;
use smalti_messaging::functions::outcomes::{KEPT_FOR, Outcomes};
use smalti_messaging::functions::{CallRefusal, FUNCTIONS_MAX, Message, Offered};
use tokio_util::sync::CancellationToken;

use super::call::{Awaited, Calls, Incoming, Serve};
use super::error::HandlerError;
use crate::connections::link::Link;
use crate::connections::{Connections, Listener};
use crate::discovery::{Discovery, Error as DiscoveryError};
use crate::meters::{FunctionMeters, FunctionMetrics};
use crate::task::Tasks;
use crate::tickets::Gates;

/// Serves functions, and calls those of other nodes. A clone is the same node's.
#[derive(Clone)]
#[doc(alias("rpc"))]
pub struct Functions(pub(super) Arc<Shared>);

pub(super) struct Shared {
    pub(super) tasks: Tasks,
    pub(super) connections: Connections,
    pub(super) discovery: Discovery,
    pub(super) gates: Gates,
    pub(super) meters: FunctionMeters,
    registry: Mutex<Registry>,
    pub(super) shutdown: CancellationToken,
}

#[derive(Default)]
struct Registry {
    served: BTreeMap<FunctionId, Registered>,
    /// Where a handler takes the place of another, it knows what that has done.
    outcomes: BTreeMap<FunctionId, Arc<Mutex<Outcomes<Awaited>>>>,
    /// The time of the newest call among the outcomes that were released.
    released_at: Option<Instant>,
    generations: u64,
}

impl Registry {
    /// Releases the expired outcomes of functions that are no longer served.
    fn release_outcomes(&mut self, now: Instant) {
        self.outcomes.retain(|_, outcomes| {
            let Some(outcomes) = Arc::get_mut(outcomes) else {
                return true;
            };
            let used_at = outcomes.get_mut().ignore_poison().used_at();
            let is_needed = used_at.is_some_and(|at| now.since(at) < KEPT_FOR);
            if !is_needed {
                self.released_at = self.released_at.max(used_at);
            }
            is_needed
        });
    }

    /// Returns the outcomes of `function`, which the node serves in the run `run`.
    fn outcomes(
        &mut self,
        now: Instant,
        function: FunctionId,
        run: Incarnation,
    ) -> Arc<Mutex<Outcomes<Awaited>>> {
        self.release_outcomes(now);
        // Safety: the released outcomes may have been of this function, and a retry of one of those
        // calls must not run again.
        let new = || {
            Arc::new(Mutex::new(
                Outcomes::new(run).after_discarded(self.released_at),
            ))
        };
        self.outcomes.entry(function).or_insert_with(new).clone()
    }

    /// Returns the served functions with the digests of their schemas.
    fn offered(&self) -> impl Iterator<Item = (FunctionId, Digest)> {
        (self.served.iter()).map(|(function, it)| (*function, it.schema))
    }
}

/// Returns the change that makes the node's entry list exactly `functions`.
fn offer(functions: impl Iterator<Item = (FunctionId, Digest)>) -> LocalChange {
    LocalChange::extension(Offered::EXTENSION, Offered::new(functions).to_bytes())
}

struct Registered {
    schema: Digest,
    server: Arc<dyn Serve>,
    generation: u64,
}

/// What the functions of a node rest on.
pub(crate) struct Foundation<'a> {
    pub(crate) tasks: &'a Tasks,
    pub(crate) connections: &'a Connections,
    pub(crate) discovery: &'a Discovery,
    pub(crate) gates: &'a Gates,
    pub(crate) listener: Listener<Calls>,
}

/// Starts to take calls. Nothing is served yet.
pub(crate) fn start(foundation: Foundation<'_>) -> Functions {
    let functions = Functions(Arc::new(Shared {
        tasks: foundation.tasks.child(),
        connections: foundation.connections.clone(),
        discovery: foundation.discovery.clone(),
        gates: foundation.gates.clone(),
        meters: FunctionMeters::new(foundation.tasks),
        registry: Mutex::default(),
        shutdown: CancellationToken::new(),
    }));
    let tasks = foundation.tasks;
    tasks.spawn(
        "accept calls",
        functions.clone().accept(foundation.listener),
    );
    functions
}

impl Functions {
    /// The functions that this node serves, in ascending order.
    #[must_use]
    pub fn served(&self) -> Vec<FunctionId> {
        self.registry().served.keys().copied().collect()
    }

    /// What was counted of the node's functions.
    pub(crate) fn metrics(&self) -> Vec<FunctionMetrics> {
        self.0.meters.read(FunctionMetrics::new)
    }

    /// Serves a function from now on; gives what ends that.
    pub(super) fn enter(
        &self,
        function: FunctionId,
        schema: Digest,
        server: Arc<dyn Serve>,
    ) -> Result<u64, HandlerError> {
        if self.0.shutdown.is_cancelled() {
            return Err(HandlerError::ShuttingDown);
        }
        let mut registry = self.registry();
        if registry.served.contains_key(&function) {
            return Err(HandlerError::AlreadyServed(function));
        }
        if registry.served.len() >= FUNCTIONS_MAX {
            return Err(HandlerError::TooMany);
        }
        // The entry changes under the registry's lock, so that both change in the same order.
        let change = offer(registry.offered().chain([(function, schema)]));
        match self.0.discovery.change(change) {
            Ok(()) => {}
            Err(DiscoveryError::ShuttingDown) => return Err(HandlerError::ShuttingDown),
            Err(_) => return Err(HandlerError::TooMany),
        }
        registry.generations += 1;
        let generation = registry.generations;
        let registered = Registered {
            schema,
            server,
            generation,
        };
        registry.served.insert(function, registered);
        Ok(generation)
    }

    /// What the calls with a key have come to.
    pub(super) fn outcomes(&self, function: FunctionId) -> Arc<Mutex<Outcomes<Awaited>>> {
        let (now, run) = (
            self.0.tasks.runtime().now(),
            self.0.connections.incarnation(),
        );
        self.registry().outcomes(now, function, run)
    }

    pub(super) fn exit(&self, function: FunctionId, generation: u64) {
        let mut registry = self.registry();
        let served = registry.served.get(&function);
        if served.is_some_and(|it| it.generation == generation) {
            let removed = registry.served.remove(&function);
            self.0.discovery.withdraw(offer(registry.offered()));
            drop(registry);
            // It may hold whatever the application has put into it.
            drop(removed);
        }
    }

    fn registry(&self) -> MutexGuard<'_, Registry> {
        self.0.registry.lock().ignore_poison()
    }

    /// Takes no more calls; completes when those that were begun are done.
    pub(crate) async fn shut_down(&self) {
        self.0.shutdown.cancel();
        let served = std::mem::take(&mut self.registry().served);
        drop(served);
        self.0.tasks.ended().await;
    }

    async fn accept(self, listener: Listener<Calls>) {
        let tasks = self.0.tasks.clone();
        let serve = |link: Link<Calls>, request, permit| async move {
            let Message::Call(call) = request else {
                return;
            };
            let caller = link.peer();
            let (sender, receiver) = link.split();
            let incoming = Incoming {
                caller,
                call: *call,
                sender,
                receiver,
                permit,
            };
            self.serve(incoming).await;
        };
        listener.serve(tasks, "serve a call", serve).await;
    }

    async fn serve(&self, incoming: Incoming) {
        let server = {
            let registry = self.registry();
            let served = registry.served.get(&incoming.call.function);
            served.map(|it| it.server.clone())
        };
        match server {
            Some(server) => server.serve(incoming).await,
            None => {
                incoming
                    .refuse(CallRefusal::UnknownFunction, &self.0.tasks)
                    .await;
            }
        }
    }
}

impl fmt::Debug for Functions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Functions")
            .field("served", &self.served())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::PeerId;
    use smalti_base::time::Duration;
    use smalti_messaging::functions::Repeats;
    use smalti_messaging::functions::outcomes::Known;

    use super::*;

    #[test]
    fn released_outcomes_do_not_let_a_retry_run_again() {
        let run = Incarnation::from_bytes([1; 16]);
        let call = (PeerId::from_bytes([1; 32]), [1; 16]);
        let [closed, open, other] = ["closed", "open", "other"].map(FunctionId::from);
        let start = Instant::ZERO + Duration::from_secs(60);
        let mut registry = Registry::default();
        let take = |registry: &mut Registry, ago, repeats| {
            let (now, awaited) = (start + ago, crate::watch::channel(None).1);
            let outcomes = registry.outcomes(now, closed, run);
            outcomes
                .lock()
                .unwrap()
                .take(now, now, call, repeats, awaited)
        };
        let retry = |registry: &mut Registry, ago| take(registry, ago, Some(Repeats { run, ago }));
        let _served = registry.outcomes(start, open, run);
        assert!(matches!(
            take(&mut registry, Duration::ZERO, None),
            Known::New
        ));
        assert!(matches!(
            retry(&mut registry, KEPT_FOR / 2),
            Known::Begun(_)
        ));
        registry.outcomes(start + KEPT_FOR, other, run);
        assert!(!registry.outcomes.contains_key(&closed));
        assert!(registry.outcomes.contains_key(&open));
        assert!(matches!(retry(&mut registry, KEPT_FOR), Known::Forgotten));
    }
}
