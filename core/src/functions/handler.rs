//! How a function is served, as applications say it.

use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use smalti_base::id::FunctionId;
use smalti_messaging::datum::Datum;

use super::call;
use super::error::HandlerError;
use super::handle::Functions;
use super::serving::{CallContext, Server, Settings};
use super::stats::{Counters, HandlerStats};
use crate::tickets::{TicketValidator, Validators};

/// A handle that serves a function until it is dropped.
///
/// After the drop, running calls continue, queued calls move to other handlers, and the function can
/// be served again immediately.
#[must_use = "the function is served for as long as this is there"]
pub struct Handler {
    functions: Functions,
    function: FunctionId,
    generation: u64,
    counters: Arc<Counters>,
}

impl std::fmt::Debug for Handler {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Handler").finish_non_exhaustive()
    }
}

impl Handler {
    /// The function.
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
        self.functions.exit(self.function, self.generation);
    }
}

impl Functions {
    /// Returns a builder for a handler of `function`. Declare the function with
    /// [`function!`](crate::function) so that callers and handlers agree on its types.
    pub fn handler<Q: Datum, R: Datum, E: Datum>(
        &self,
        function: impl Into<FunctionId>,
    ) -> HandlerBuilder<Q, R, E> {
        HandlerBuilder::new(self.clone(), function.into())
    }
}

/// How a function is served. What is not set keeps its default.
#[must_use = "nothing is served before `serve` is called"]
pub struct HandlerBuilder<Q, R, E> {
    functions: Functions,
    function: FunctionId,
    settings: Settings,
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
            settings: Settings::default(),
            validators: Validators::default(),
            types: PhantomData,
        }
    }

    /// Takes only calls of nodes that have a [ticket](crate::tickets) which `validator` takes; where this is called several times, a good ticket for each.
    ///
    /// If the caller's ticket expires during a call, the function's future is dropped and the call
    /// fails with [`CallerTicketExpired`](super::CallError::CallerTicketExpired). A function that
    /// runs [to the end](Self::run_to_completion) continues, but its replies are not sent.
    pub fn require_ticket(mut self, validator: impl TicketValidator) -> Self {
        self.validators.push(validator);
        self
    }

    /// The most calls that run at a time. Default: 256.
    pub const fn with_max_concurrent(mut self, calls: usize) -> Self {
        self.settings.max_concurrent = calls;
        self
    }

    /// Sets the maximum number of queued calls. The default is 1,024.
    ///
    /// A call queues only if every handler is full, or if a key routes it to this handler. The jobs
    /// of a dispatcher never queue.
    pub const fn with_max_waiting(mut self, calls: usize) -> Self {
        self.settings.max_waiting = calls;
        self
    }

    /// Lets calls run to their end, also where the caller has given up or is gone. By default their future is dropped then, at the next point where it waits. Calls with a key
    /// always run to their end, so that a repetition finds it.
    pub const fn run_to_completion(mut self) -> Self {
        self.settings.runs_to_end = true;
        self
    }

    /// Serves the function by `run`. Other nodes find it by the catalog, from now on until the [`Handler`] is dropped.
    ///
    /// # Errors
    /// [`HandlerError`], for example where this node serves the function already.
    pub fn serve<F, T>(self, run: F) -> Result<Handler, HandlerError>
    where
        F: Fn(Q, CallContext) -> T + Send + Sync + 'static,
        T: Future<Output = Result<R, E>> + Send + 'static,
    {
        self.enter(false, move |request, call| One {
            run: Some(Box::pin(run(request, call))),
        })
    }

    /// Like [`serve`](Self::serve), for a function that gives several replies, one by one, up to the first error.
    ///
    /// # Errors
    /// As [`serve`](Self::serve).
    pub fn serve_many<F, S>(self, run: F) -> Result<Handler, HandlerError>
    where
        F: Fn(Q, CallContext) -> S + Send + Sync + 'static,
        S: Stream<Item = Result<R, E>> + Send + 'static,
    {
        self.enter(true, run)
    }

    fn enter<F, S>(self, gives_many: bool, run: F) -> Result<Handler, HandlerError>
    where
        F: Fn(Q, CallContext) -> S + Send + Sync + 'static,
        S: Stream<Item = Result<R, E>> + Send + 'static,
    {
        let Self {
            functions,
            function,
            settings,
            validators,
            ..
        } = self;
        let gate = functions.0.gates.open(function.label(), validators);
        let settings = Settings {
            gives_many,
            ..settings
        };
        let server = Server::new(&functions, function, settings, gate, run);
        let schema = call::schema::<Q, R, E>();
        let counters = server.counters.clone();
        let generation = functions.enter(function, schema, server)?;
        Ok(Handler {
            functions,
            function,
            generation,
            counters,
        })
    }
}

/// A single reply, as a stream.
struct One<T> {
    run: Option<Pin<Box<T>>>,
}

impl<T: Future> Stream for One<T> {
    type Item = T::Output;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T::Output>> {
        let Some(run) = &mut self.run else {
            return Poll::Ready(None);
        };
        let output = ready!(run.as_mut().poll(cx));
        self.run = None;
        Poll::Ready(Some(output))
    }
}
