//! The handler and its builder.

use std::future::Future;
use std::marker::PhantomData;
use std::sync::Arc;

use futures_core::Stream;
use smalti_base::Error;
use smalti_base::id::FunctionId;
use smalti_messaging::datum::Datum;
use smalti_messaging::functions::Response;
use smalti_messaging::functions::admission::HandlerLimits;

use super::handle::Functions;
use super::serving::{CallContext, ErasedFunction, FunctionServer};
use super::stats::{HandlerCounters, HandlerStats};
use crate::task::HandleGuard;
use crate::tickets::{TicketValidator, Validators};

/// A handle that serves a function until it is dropped.
///
/// After the drop, no further call starts. Running calls continue, including one that another
/// thread is just starting. All other calls move to other handlers, and the function can be served
/// again immediately.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::functions::Never;
///
/// let builder = network.functions().handler::<u64, u64, Never>("double");
/// let handler = builder.serve(|n, _call| async move { Ok(n * 2) })?;
/// println!("{} calls served", handler.stats().served());
/// drop(handler); // Stops serving the function.
/// # Ok(()) }
/// ```
#[must_use = "the function is served only until the handler is dropped"]
pub struct Handler {
    functions: Functions,
    function: FunctionId,
    generation: u64,
    counters: Arc<HandlerCounters>,
    _handle: HandleGuard,
}

impl std::fmt::Debug for Handler {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Handler").finish_non_exhaustive()
    }
}

impl Handler {
    /// Returns the id of the served function.
    #[must_use]
    pub const fn function(&self) -> FunctionId {
        self.function
    }

    /// Returns a snapshot of this handler's call counters.
    #[must_use]
    pub fn stats(&self) -> HandlerStats {
        self.counters.read()
    }
}

impl Drop for Handler {
    fn drop(&mut self) {
        self.functions.unregister(self.function, self.generation);
    }
}

impl Functions {
    /// Returns a builder for a handler of `function`. Declare the function with
    /// [`function!`](crate::function) so that callers and handlers agree on its types.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// let builder = network.functions().handler::<u64, u64, ()>("double");
    /// let _handler = builder.serve(|n, _call| async move { n.checked_mul(2).ok_or(()) })?;
    /// # Ok(()) }
    /// ```
    pub fn handler<Q: Datum, R: Datum, E: Datum>(
        &self,
        function: impl Into<FunctionId>,
    ) -> HandlerBuilder<Q, R, E> {
        HandlerBuilder::new(self.clone(), function.into())
    }
}

/// A builder for a [`Handler`], returned by [`Functions::handler`].
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::functions::Never;
///
/// let _handler = network
///     .functions()
///     .handler::<u64, u64, Never>("double")
///     .with_max_concurrent(8)
///     .with_max_waiting(100)
///     .serve(|n, _call| async move { Ok(n * 2) })?;
/// # Ok(()) }
/// ```
#[must_use = "nothing is served before `serve` is called"]
pub struct HandlerBuilder<Q, R, E> {
    functions: Functions,
    function: FunctionId,
    limits: HandlerLimits,
    validators: Validators,
    types: PhantomData<fn(Q) -> (R, E)>,
}

impl<Q, R, E> std::fmt::Debug for HandlerBuilder<Q, R, E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HandlerBuilder").finish_non_exhaustive()
    }
}

impl<Q: Datum, R: Datum, E: Datum> HandlerBuilder<Q, R, E> {
    fn new(functions: Functions, function: FunctionId) -> Self {
        Self {
            functions,
            function,
            limits: HandlerLimits::default(),
            validators: Validators::default(),
            types: PhantomData,
        }
    }

    /// Accepts only calls from nodes with a [ticket](crate::tickets) that `validator` accepts. If
    /// this method is called several times, the node needs a valid ticket for each validator.
    ///
    /// If the caller's ticket expires during a call, the function's future is dropped and the call
    /// fails with [`CallerTicketExpired`](super::CallError::CallerTicketExpired). A function that
    /// runs [to completion](Self::run_to_completion) continues, but its replies are not sent.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network, keys: smalti::tickets::KeySet)
    /// #     -> Result<(), Box<dyn std::error::Error>> {
    /// # let builder = network.functions().handler::<u64, u64, ()>("double");
    /// use smalti::tickets::Jwt;
    ///
    /// let validator = Jwt::with_keys(&keys).allow_issuer("ops");
    /// let _handler = builder.require_ticket(validator).serve(|n, _| async move { Ok(n * 2) })?;
    /// # Ok(()) }
    /// ```
    pub fn require_ticket(mut self, validator: impl TicketValidator) -> Self {
        self.validators.push(validator);
        self
    }

    /// Sets the maximum number of calls that run concurrently. The default is 256.
    ///
    /// A handler never ends a call in favour of another one, so a slow transfer continues until the
    /// call's timeout. The last or only reply of a call releases the slot while it is being sent,
    /// if it fits into the handler's budget of 64 MiB for such replies. Otherwise, it waits in its
    /// slot. A handler also holds at most 64 MiB of requests.
    pub const fn with_max_concurrent(mut self, calls: usize) -> Self {
        self.limits.max_concurrent = calls;
        self
    }

    /// Sets the maximum number of queued calls. The default is 1,024.
    ///
    /// A call queues only if every handler is full, or if a key routes it to this handler.
    pub const fn with_max_waiting(mut self, calls: usize) -> Self {
        self.limits.max_waiting = calls;
        self
    }

    /// Limits the share of this handler that one calling node can occupy. There is no limit by
    /// default, so one node can occupy all slots until its calls time out, for example by not
    /// reading streamed replies.
    ///
    /// `calls` limits the node's running and queued calls. `bytes` limits the total size of its
    /// requests and of the last replies that are being sent to it, plus 1 KiB for each. The handler
    /// refuses a further call as busy, and the caller retries that call until its timeout. A node
    /// without any call may always make one, regardless of its size.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// # let builder = network.functions().handler::<u64, u64, ()>("double");
    /// // One node can occupy at most a quarter of the slots.
    /// let builder = builder.with_max_concurrent(64).with_node_limit(16, 16 << 20);
    /// let _handler = builder.serve(|n, _| async move { Ok(n * 2) })?;
    /// # Ok(()) }
    /// ```
    pub const fn with_node_limit(mut self, calls: usize, bytes: usize) -> Self {
        self.limits.node_calls = calls;
        self.limits.node_bytes = bytes;
        self
    }

    /// Lets calls run to completion even if the caller has cancelled them or is unreachable.
    ///
    /// By default, the function's future is then dropped at its next await point.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn debit(_: u64) {}
    /// # async fn credit(_: u64) {}
    /// let builder = network.functions().handler::<u64, (), ()>("transfer");
    /// let _handler = builder.run_to_completion().serve(|cents, _| async move {
    ///     debit(cents).await;
    ///     credit(cents).await; // Runs even if the caller has cancelled the call.
    ///     Ok(())
    /// })?;
    /// # Ok(()) }
    /// ```
    pub const fn run_to_completion(mut self) -> Self {
        self.limits.runs_to_completion = true;
        self
    }

    /// Serves the function with `run`, and announces it in the catalog until the [`Handler`] is
    /// dropped.
    ///
    /// # Errors
    /// Fails without effect if this node already serves the function, serves the maximum number of
    /// functions, or is shutting down.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// let builder = network.functions().handler::<String, u64, String>("shop.price");
    /// let _handler = builder.serve(|product, _call| async move {
    ///     match product.as_str() {
    ///         "bread" => Ok(310),
    ///         _ => Err(format!("unknown product: {product}")),
    ///     }
    /// })?;
    /// # Ok(()) }
    /// ```
    pub fn serve<F, T>(self, run: F) -> Result<Handler, Error>
    where
        F: Fn(Q, CallContext) -> T + Send + Sync + 'static,
        T: Future<Output = Result<R, E>> + Send + 'static,
    {
        self.register(&Response::Last, move |request, call| {
            futures_util::stream::once(run(request, call))
        })
    }

    /// Serves a streaming function, whose replies are sent until its stream ends or yields an
    /// error. Each call holds one of the handler's slots until then.
    ///
    /// # Errors
    /// Fails under the same conditions as [`serve`](Self::serve).
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// use futures_util::stream;
    /// use smalti::functions::Never;
    ///
    /// let builder = network.functions().handler::<u64, u64, Never>("count");
    /// let _handler = builder.serve_many(|n, _call| stream::iter((0..n).map(Ok)))?;
    /// # Ok(()) }
    /// ```
    pub fn serve_many<F, S>(self, run: F) -> Result<Handler, Error>
    where
        F: Fn(Q, CallContext) -> S + Send + Sync + 'static,
        S: Stream<Item = Result<R, E>> + Send + 'static,
    {
        self.register(&Response::Item, run)
    }

    fn register<F, S>(self, kind: &'static Response, run: F) -> Result<Handler, Error>
    where
        F: Fn(Q, CallContext) -> S + Send + Sync + 'static,
        S: Stream<Item = Result<R, E>> + Send + 'static,
    {
        let Self {
            functions,
            function,
            limits,
            validators,
            ..
        } = self;
        let gate = functions.0.gates.open(function.label(), validators);
        let erased = ErasedFunction::new(&functions.0.tasks, kind, run);
        let server = FunctionServer::new(&functions, function, erased, limits, gate);
        let counters = server.counters.clone();
        let generation = functions.register(function, server)?;
        Ok(Handler {
            _handle: functions.0.tasks.open_handle(),
            functions,
            function,
            generation,
            counters,
        })
    }
}
