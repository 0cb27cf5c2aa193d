//! The public handle of functions, and the registry of the functions that a node serves.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use smalti_base::error::{Error, ErrorKind, shutting_down};
use smalti_base::id::FunctionId;
use smalti_base::mutant;
use smalti_base::sync::IgnorePoison;
use smalti_discovery::LocalChange;
use smalti_messaging::functions::pool::Pool;
use smalti_messaging::functions::{
    Call, CallRefusal, FUNCTIONS_MAX, METADATA_LEN_MAX, Message, Response, ServedFunctions,
    metadata_len,
};
use tokio_util::sync::CancellationToken;

use super::call::FunctionProtocol;
use super::inbound;
use super::outbound::Outbound;
use super::responder::{MovedCalls, Responder};
use super::serving::{Admitted, FunctionServer, IncomingCall, RequestPayload};
use crate::connections::link::Link;
use crate::connections::{Connections, Listener, Permit};
use crate::discovery::Discovery;
use crate::meters::{FunctionMeters, FunctionMetrics};
use crate::task::Tasks;
use crate::tickets::Gates;

/// Serves and calls functions (RPC). Clones share their state.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::functions::Never;
///
/// let functions = network.functions();
/// let builder = functions.handler::<u64, u64, Never>("double");
/// let _handler = builder.serve(|n, _call| async move { Ok(n * 2) })?;
/// let caller = functions.caller::<u64, u64, Never>("double").build();
/// assert_eq!(caller.call(21).await?, 42);
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[doc(alias("rpc"))]
pub struct Functions(pub(super) Arc<FunctionsShared>);

pub(super) struct FunctionsShared {
    /// The tasks of the calls, for which a shutdown waits.
    pub(super) tasks: Tasks,
    pub(super) node_tasks: Tasks,
    pub(super) outbound: Arc<Outbound>,
    pub(super) moved: Arc<Mutex<MovedCalls>>,
    pub(super) connections: Connections,
    pub(super) discovery: Discovery,
    pub(super) gates: Gates,
    pub(super) meters: FunctionMeters,
    registry: Mutex<FunctionRegistry>,
    /// Cancelled when the node starts to shut down. Running handlers may still make calls.
    pub(super) draining: CancellationToken,
    /// Cancelled when the running calls have ended, or when their grace period is over.
    pub(super) shutdown: CancellationToken,
}

#[derive(Default)]
struct FunctionRegistry {
    served: BTreeMap<FunctionId, RegisteredFunction>,
    generations: u64,
    /// The state that all callers of a function share. It is retained after the callers are
    /// dropped, because an application may build a new caller for each call.
    pools: BTreeMap<FunctionId, Arc<Mutex<Pool>>>,
}

impl FunctionRegistry {
    /// Returns the served functions.
    fn offered(&self) -> impl Iterator<Item = FunctionId> {
        self.served.keys().copied()
    }
}

/// Returns the change that makes the node's entry list exactly `functions`.
fn offer(functions: impl Iterator<Item = FunctionId>) -> LocalChange {
    LocalChange::extension(
        ServedFunctions::EXTENSION,
        ServedFunctions::new(functions).to_bytes(),
    )
}

struct RegisteredFunction {
    server: Arc<FunctionServer>,
    generation: u64,
}

/// The node services that functions depend on.
pub(crate) struct FunctionDependencies<'a> {
    pub(crate) tasks: &'a Tasks,
    pub(crate) connections: &'a Connections,
    pub(crate) discovery: &'a Discovery,
    pub(crate) gates: &'a Gates,
    pub(crate) listener: Listener<FunctionProtocol>,
}

/// Starts accepting calls. No function is served yet.
pub(crate) fn start(dependencies: FunctionDependencies<'_>) -> Functions {
    let functions = Functions(Arc::new(FunctionsShared {
        tasks: dependencies.tasks.child(),
        node_tasks: dependencies.tasks.clone(),
        outbound: Outbound::new(dependencies.tasks.clone(), dependencies.connections.clone()),
        moved: Arc::default(),
        connections: dependencies.connections.clone(),
        discovery: dependencies.discovery.clone(),
        gates: dependencies.gates.clone(),
        meters: FunctionMeters::new(dependencies.tasks),
        registry: Mutex::default(),
        draining: CancellationToken::new(),
        shutdown: CancellationToken::new(),
    }));
    let tasks = dependencies.tasks;
    tasks.spawn(
        "accept calls",
        functions.clone().accept(dependencies.listener),
    );
    functions
}

impl Functions {
    /// Returns the functions that this node serves, in ascending order.
    #[must_use]
    pub fn served(&self) -> Vec<FunctionId> {
        self.registry().served.keys().copied().collect()
    }

    /// Returns the metrics of the node's functions.
    pub(crate) fn metrics(&self) -> Vec<FunctionMetrics> {
        self.0
            .meters
            .read(|(function, role), name, meter| FunctionMetrics::new(function, role, name, meter))
    }

    /// Registers and announces a function. Returns the generation that identifies the registration.
    pub(super) fn register(
        &self,
        function: FunctionId,
        server: Arc<FunctionServer>,
    ) -> Result<u64, Error> {
        if self.0.draining.is_cancelled() {
            return Err(shutting_down());
        }
        let mut registry = self.registry();
        if registry.served.contains_key(&function) {
            let message = format!("this node already serves function {}", function.label());
            return Err(Error::new(ErrorKind::AlreadyExists, message));
        }
        let too_many = || {
            let message =
                format!("this node already serves the maximum of {FUNCTIONS_MAX} functions");
            Error::new(ErrorKind::LimitExceeded, message)
        };
        if registry.served.len() >= FUNCTIONS_MAX {
            return Err(too_many());
        }
        // Update the catalog entry under the registry's lock, so that the entry and the registry
        // change in the same order.
        let change = offer(registry.offered().chain([function]));
        match self.0.discovery.change(change) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::Stopped => return Err(error),
            Err(_) => return Err(too_many()),
        }
        registry.generations += 1;
        let generation = registry.generations;
        let registered = RegisteredFunction { server, generation };
        registry.served.insert(function, registered);
        Ok(generation)
    }

    /// Returns the state that all callers of `function` share.
    pub(super) fn pool(&self, function: FunctionId) -> Arc<Mutex<Pool>> {
        let runtime = self.0.tasks.runtime();
        let pools = &mut self.registry().pools;
        if let Some(pool) = pools.get(&function) {
            return pool.clone();
        }
        let now = runtime.now();
        pools.retain(|_, pool| {
            Arc::strong_count(pool) > 1 || !pool.lock().ignore_poison().is_stale(now)
        });
        let pool = Pool::new(ChaCha8Rng::from_seed(runtime.seed("caller")));
        pools
            .entry(function)
            .or_insert(Arc::new(Mutex::new(pool)))
            .clone()
    }

    pub(super) fn unregister(&self, function: FunctionId, generation: u64) {
        let mut registry = self.registry();
        let served = registry.served.get(&function);
        if served.is_some_and(|it| it.generation == generation) {
            let removed = registry.served.remove(&function);
            self.0.discovery.withdraw(offer(registry.offered()));
            drop(registry);
            // Drop the server outside the lock, because that also drops the application's closure.
            if let Some(removed) = removed {
                removed.server.slots.close();
            }
        }
    }

    fn registry(&self) -> MutexGuard<'_, FunctionRegistry> {
        self.0.registry.lock().ignore_poison()
    }

    /// Refuses all work that has not started, and waits for the running calls and those in transit.
    pub(crate) async fn drain(&self) {
        self.0.draining.cancel();
        let served = std::mem::take(&mut self.registry().served);
        if !served.is_empty() {
            self.0.discovery.withdraw(offer(std::iter::empty()));
        }
        served.into_values().for_each(|it| it.server.slots.close());
        if mutant!(ShutdownAbortsCalls) {
            return;
        }
        self.0.tasks.ended().await;
        self.close();
        self.0.connections.drain_calls().await;
    }

    /// Fails new calls.
    pub(crate) fn close(&self) {
        self.0.shutdown.cancel();
    }

    async fn accept(self, listener: Listener<FunctionProtocol>) {
        let tasks = self.0.tasks.clone();
        let serve = |link, request, permit| self.serve(link, request, permit);
        listener.serve(tasks, "serve a call", serve).await;
    }

    /// Returns the server of the function that `call` names.
    pub(super) fn server(&self, call: &Call) -> Result<Arc<FunctionServer>, CallRefusal> {
        if metadata_len(&call.metadata) > METADATA_LEN_MAX {
            return Err(CallRefusal::MetadataTooLarge);
        }
        let server = self
            .registry()
            .served
            .get(&call.function)
            .map(|it| it.server.clone());
        server.ok_or(CallRefusal::UnknownFunction)
    }

    async fn serve(self, link: Link<FunctionProtocol>, first: Message, permit: Permit) {
        match first {
            Message::Share => {
                if let Some(charge) = permit.without_deadline() {
                    let serve = inbound::serve(self.clone(), link, charge);
                    self.0.node_tasks.spawn("serve a shared stream", serve);
                }
            }
            Message::Fetch(token) => {
                let calls = &mut self.0.moved.lock().ignore_poison().calls;
                if let Some(call) = calls.remove(&(link.peer(), token)) {
                    let _ = call.send(link.split().0);
                }
            }
            Message::Call(call) => self.serve_dedicated(link, call, permit).await,
            Message::GoAway => link.guard().report_goaway(),
            _ => {}
        }
    }

    async fn serve_dedicated(&self, link: Link<FunctionProtocol>, call: Box<Call>, permit: Permit) {
        let caller = link.peer();
        let (sender, receiver) = link.split();
        let responder = Responder::Own(Box::new(sender));
        match self.server(&call) {
            Ok(server) => {
                let incoming = IncomingCall {
                    caller,
                    call,
                    request: RequestPayload::Unread(Box::new(receiver)),
                    admitted: Admitted::NotYet(
                        self.0.tasks.runtime().now(),
                        Some(Box::new(permit)),
                    ),
                };
                server.serve(incoming, responder).await;
            }
            Err(refusal) => {
                // Stops the caller from sending the rest of its request.
                drop(receiver);
                let refused = Some(Response::Refused(refusal));
                responder.finish(refused, &self.0.tasks).await;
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
