//! Calls a function. The [`Router`] state machine makes the decisions, and this module does the
//! I/O.

mod builder;
mod replies;
mod shared;
mod transfer;
mod when;

use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::pin::pin;
use std::sync::Arc;

pub use builder::CallerBuilder;
use bytes::Bytes;
pub use replies::Replies;
use smalti_base::id::{Digest, PeerId};
use smalti_base::time::{Duration, Instant};
use smalti_messaging::datum::Datum;
use smalti_messaging::functions::call::{
    AttemptError, CALL_TIME_MAX, CallOptions, Failure, IdleTimeout, Router, RouterAction,
};
use smalti_messaging::functions::{CallRefusal, METADATA_LEN_MAX, metadata_len};
pub use when::CallerConditions;

use self::replies::ReplyReader;
use self::shared::CallerCore;
use self::transfer::RunningAttempt;
use super::error::{CallError, payload};
use super::serving::CallContext;
use crate::observer::{Activity, Span};
use crate::task::future_set::FutureSet;
use crate::task::optional;
use crate::task::stopped::Stopped;

/// The default timeout of a call.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum number of handlers that [`CallError::Unreachable`] lists.
const LISTED_HANDLERS_MAX: usize = 8;

/// Calls a function on any node that serves it, including this node. Clones are cheap.
///
/// A call goes to a lightly loaded handler with a free slot, and queues only if all handlers are
/// full. All callers on a node avoid a handler that is unreachable or fails far more often than the
/// others. A call is retried if its handler cannot have started it. Otherwise it is retried only if
/// the function is [idempotent](CallerBuilder::idempotent).
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::functions::Never;
///
/// let caller = network.functions().caller::<String, u64, Never>("shop.price").build();
/// println!("bread costs {}", caller.call("bread".to_owned()).await?);
/// # Ok(()) }
/// ```
///
/// # Load balancing
/// For each call, the caller picks two handlers at random, compares their latency and their number
/// of running calls, and uses the better one. A handler without a free slot refuses the call, and
/// the caller tries another.
///
/// If a handler fails many calls while the other handlers succeed, the caller *ejects* it for up to
/// 30 s. An ejected handler is used only if all other handlers are full or down. A caller also
/// tries a handler last if its node is not [live](crate::discovery::Discovery::is_live), so that a
/// new process skips the handlers that have crashed.
///
/// After a handler that the node has never reached has failed, the caller tries all such handlers
/// last, and dials them in the background. Until it has reached them, it also
/// [routes](Self::routed_by) their keys to other handlers.
///
/// Small calls to one node share a QUIC stream, so a backlog of one function on a slow link delays
/// the others.
#[doc(alias("rpc", "client"))]
pub struct Caller<Q, R, E> {
    core: Arc<CallerCore>,
    timeout: Duration,
    idle_timeout: Option<Duration>,
    not_after: Instant,
    route: Option<Digest>,
    metadata: BTreeMap<String, String>,
    types: PhantomData<fn(Q) -> (R, E)>,
}

impl<Q, R, E> std::fmt::Debug for Caller<Q, R, E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Caller").finish_non_exhaustive()
    }
}

impl<Q, R, E> Clone for Caller<Q, R, E> {
    fn clone(&self) -> Self {
        Self {
            core: self.core.clone(),
            metadata: self.metadata.clone(),
            types: PhantomData,
            ..*self
        }
    }
}

impl<Q: Datum, R: Datum, E: Datum> Caller<Q, R, E> {
    /// Returns a caller with the given timeout, which covers all retries. The default is 30 s.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self {
            timeout,
            ..self.clone()
        }
    }

    /// Returns a caller whose streamed calls last as long as their replies keep arriving.
    ///
    /// The usual [timeout](Self::with_timeout) then covers only the first reply, and `limit` covers
    /// each later wait in [`Replies::recv`], including the transfer of that reply. The time in
    /// which the application processes a reply does not count. The whole call is limited to 24 h,
    /// or by [`within`](Self::within). By default, all replies must arrive within the timeout.
    ///
    /// If either timeout expires, the call is cancelled with [`CallError::TimedOut`], even if it
    /// was still queued at its handler. The stream of an [idempotent](CallerBuilder::idempotent)
    /// function also ends with [`CallError::Unknown`] once its handler is suspected of having
    /// failed and another handler is not. To resume, call again with the offset that was reached.
    ///
    /// This setting does not affect [`call`](Self::call).
    ///
    /// Without this setting, or if the function is not idempotent, a stream waits for its timeout
    /// or for the loss of its connection, and therefore survives a short pause of its handler. With
    /// this setting, a caller that neither reads nor drops the replies can hold a slot of the
    /// handler for 24 h.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # use smalti::functions::{Caller, Never};
    /// # use smalti::streams::Raw;
    /// # async fn example(fetch: Caller<u64, Raw, Never>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let mut chunks = fetch.with_idle_timeout(Duration::from_secs(10)).stream(0).await?;
    /// while let Some(chunk) = chunks.recv().await {
    ///     println!("{} bytes", chunk?.len());
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_idle_timeout(&self, limit: Duration) -> Self {
        Self {
            idle_timeout: Some(limit),
            ..self.clone()
        }
    }

    /// Returns a caller whose calls end no later than `call`, for use inside a handler.
    ///
    /// # Examples
    /// ```
    /// use smalti::functions::{CallContext, CallError, Caller};
    ///
    /// async fn quote(
    ///     prices: &Caller<String, u64, ()>,
    ///     call: &CallContext,
    /// ) -> Result<u64, CallError<()>> {
    ///     prices.within(call).call("bread".to_owned()).await
    /// }
    /// ```
    #[must_use]
    pub fn within(&self, call: &CallContext) -> Self {
        Self {
            not_after: self.not_after.min(call.deadline),
            ..self.clone()
        }
    }

    /// Returns a caller whose calls also have this entry in their
    /// [`metadata`](CallContext::metadata), for example to propagate a trace.
    ///
    /// The entry replaces an earlier one with the same key. The metadata is limited to 8 KiB, where
    /// each entry counts 32 bytes in addition to its key and its value. A call with more fails with
    /// [`CallRefusal::MetadataTooLarge`].
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::functions::{Caller, Never};
    /// # async fn example(caller: Caller<String, u64, Never>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let price = caller.with_metadata("tenant", "bakery").call("bread".to_owned()).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_metadata(&self, key: impl Into<String>, value: impl Into<String>) -> Self {
        let mut caller = self.clone();
        caller.metadata.insert(key.into(), value.into());
        caller
    }

    /// Returns a caller that sends all calls with the same routing `key` to the same handler.
    ///
    /// Nodes that see the same healthy handlers select the same one, by rendezvous hashing. If a
    /// handler joins or fails, only its share of the keys moves. A call waits for its handler even
    /// if others are idle. Routing provides cache locality, not mutual exclusion.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::functions::{Caller, Never};
    /// # async fn example(caller: Caller<String, u64, Never>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let visits = caller.routed_by("alice").call("alice".to_owned()).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn routed_by(&self, key: impl AsRef<[u8]>) -> Self {
        Self {
            route: Some(Digest::of("routing key 1", &[key.as_ref()])),
            ..self.clone()
        }
    }

    /// Returns whether this node knows a [live](crate::discovery::Discovery::is_live) handler that
    /// it may call. A call also tries the other handlers, as a last resort.
    ///
    /// If the caller requires a ticket, a handler counts only after its ticket has been validated.
    #[must_use]
    pub fn is_available(&self) -> bool {
        self.when().available().is_condition_met()
    }

    /// Waits until a handler [is available](Self::is_available).
    ///
    /// # Errors
    /// Returns [`Stopped::ShutDown`] if the node shuts down first.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::functions::{Caller, Never};
    /// # async fn example(caller: Caller<String, u64, Never>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// caller.available().await?;
    /// # Ok(()) }
    /// ```
    pub async fn available(&self) -> Result<(), Stopped> {
        self.when().available().await
    }

    /// Returns whether the [`online_when`](CallerBuilder::online_when) condition is met.
    #[must_use]
    pub fn is_online(&self) -> bool {
        self.when().online().is_condition_met()
    }

    /// Returns a factory for conditions on the handlers of the function.
    #[must_use]
    pub fn when(&self) -> CallerConditions {
        CallerConditions(self.core.clone())
    }

    /// Calls the function and waits for its reply.
    ///
    /// # Errors
    /// Fails if the function returns an error, if no handler accepts the call or replies before the
    /// timeout, if the handler fails during the call, or if the request or reply cannot be encoded
    /// or decoded. [`CallError::may_have_applied`] reports whether the function may have run.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the call at the handler. The function may have run, and
    /// continues if the handler runs calls to completion.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::functions::{Caller, Never};
    /// # async fn example(caller: Caller<String, u64, Never>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// match caller.call("bread".to_owned()).await {
    ///     Ok(price) => println!("bread costs {price}"),
    ///     Err(error) if error.may_have_applied() => println!("may have run: {error}"),
    ///     Err(error) => println!("safe to retry: {error}"),
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn call(&self, request: Q) -> Result<R, CallError<E>> {
        let mut replies = self
            .send(payload(&self.core.encoder, &request)?, false)
            .await?;
        match replies.recv().await {
            Some(reply) => reply,
            None => Err(CallError::NoReply),
        }
    }

    /// Calls a streaming function, and waits until its first reply has arrived.
    ///
    /// Dropping the returned stream cancels the call. The timeout covers all replies, unless the
    /// caller has an [idle timeout](Self::with_idle_timeout). The call is never retried after its
    /// first reply, even if the function is [idempotent](CallerBuilder::idempotent).
    ///
    /// # Errors
    /// Fails under the same conditions as [`call`](Self::call), except that the function's own
    /// errors are delivered in the stream.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the call, as with [`call`](Self::call).
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::functions::{Caller, Never};
    /// # async fn example(caller: Caller<String, u64, Never>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let mut history = caller.stream("bread".to_owned()).await?;
    /// while let Some(price) = history.recv().await {
    ///     println!("{}", price?);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn stream(&self, request: Q) -> Result<Replies<R, E>, CallError<E>> {
        self.send(payload(&self.core.encoder, &request)?, true)
            .await
            .map(Replies::new)
    }

    async fn send(
        &self,
        request: Bytes,
        is_streaming: bool,
    ) -> Result<ReplyReader<R, E>, CallError<E>> {
        if metadata_len(&self.metadata) > METADATA_LEN_MAX {
            return Err(CallError::Rejected(CallRefusal::MetadataTooLarge));
        }
        let core = &self.core;
        let begun = core.now();
        let end = (begun + CALL_TIME_MAX).min(self.not_after);
        let idle_timeout = self.idle_timeout.filter(|_| is_streaming);
        let options = CallOptions {
            deadline: (begun + self.timeout).min(self.not_after),
            idle: idle_timeout.map(|limit| IdleTimeout { limit, end }),
            is_idempotent: core.is_idempotent,
            route: self.route,
        };
        let mut span = Span::start(Activity::Call(core.function));
        let metadata = self.metadata.clone();
        let contents = transfer::CallContents {
            request,
            metadata,
            is_streaming,
        };
        let mut unreachable = BTreeSet::new();
        match route(core, begun, options, &contents, &mut unreachable).await {
            Ok(answered) => {
                span.end(answered.outcome());
                Ok(ReplyReader::new(answered))
            }
            Err(failure) => Err(match core.fail(failure, span) {
                CallError::Unavailable if !unreachable.is_empty() => {
                    let connections = &core.functions.0.connections;
                    let handlers = unreachable.into_iter().take(LISTED_HANDLERS_MAX);
                    CallError::Unreachable(
                        handlers.map(|it| connections.dialled_addr(it)).collect(),
                    )
                }
                error => error,
            }),
        }
    }
}

/// Makes attempts until a handler answers or the router fails the call.
///
/// Adds the handlers that it fails to reach to `unreachable`.
async fn route(
    core: &Arc<CallerCore>,
    begun: Instant,
    options: CallOptions,
    contents: &transfer::CallContents,
    unreachable: &mut BTreeSet<PeerId>,
) -> Result<transfer::AnsweredAttempt, Failure> {
    let permit = core.permit(options.deadline).await.ok_or(Failure::Busy)?;
    let mut router = Router::new(options, &mut core.pool());
    let stalled = tokio::sync::Notify::new();
    // Only a hedged call has concurrent attempts, so the others need no allocation.
    let mut first = pin!(None);
    let mut hedges = FutureSet::default();
    loop {
        if core.functions.0.shutdown.is_cancelled() {
            router.abort(Failure::ShuttingDown);
        }
        let (now, action) =
            core.decide(|now, pool, candidates| (now, router.next(now, pool, candidates)));
        let pause = match action {
            RouterAction::Send(attempt) => {
                let running = RunningAttempt::new(core, attempt, begun, now);
                if first.is_none() {
                    first.set(Some(running.send(contents, &stalled)));
                } else {
                    hedges.push(Box::pin(running.send(contents, &stalled)));
                }
                None
            }
            RouterAction::Await => None,
            RouterAction::Wait(pause) => {
                let tasks = &core.functions.0.tasks;
                let has_handler = Box::pin(core.wait_for_new_handler());
                Some(Box::pin(tasks.timeout(
                    pause,
                    "pause before a call",
                    has_handler,
                )))
            }
            RouterAction::Fail(failure) => return Err(failure),
        };
        let (attempt, result) = crate::select! {
            ended = optional(first.as_mut().as_pin_mut()) => {
                first.set(None);
                ended
            },
            ended = hedges.next() => ended,
            () = stalled.notified() => continue,
            _ = optional(pause) => continue,
        };
        match result {
            // Dropping the other attempts cancels them.
            Ok(answered) => return Ok(answered.holding(permit)),
            Err(error) => {
                if matches!(error, AttemptError::Unreachable) {
                    unreachable.insert(attempt.peer);
                }
                router.report(core.now(), &mut core.pool(), &attempt, error);
            }
        }
    }
}
