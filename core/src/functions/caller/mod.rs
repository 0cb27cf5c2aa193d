//! How functions are called, and when a call is tried again.

mod builder;
mod replies;
mod when;

use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::sync::{Arc, Mutex, MutexGuard};

pub use builder::CallerBuilder;
use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
pub use replies::Replies;
use smalti_base::backoff::Backoff;
use smalti_base::id::{Digest, FunctionId, Incarnation, PeerId};
use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::CloseCode;
use smalti_discovery::Catalog;
use smalti_messaging::datum::Datum;
use smalti_messaging::functions::balance::Balance;
use smalti_messaging::functions::retries::{AfterLoss, Retries};
use smalti_messaging::functions::{Call, CallRefusal, Described, Key, Offered, Repeats};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
pub use when::{Condition, When};

use super::attempt::{Answer, Sent};
use super::call::Calls;
use super::error::{CallError, payload};
use super::handle::{Functions, Shared};
use super::serving::CallContext;
use crate::connections::LinkError;
use crate::discovery::{PeerCondition, PeerPredicate, satisfies};
use crate::meters::FunctionMeter;
use crate::observer::{Activity, Outcome, Span};
use crate::runtime::StreamError;
use crate::task::stopped::Stopped;
use crate::tickets::{Gate, while_admitted};

/// How long a call may take, unless another time is set.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The most calls of one caller that are under way. A connection carries only so many streams: without this bound, calls of a function that does not keep up would keep
/// those of all others from beginning.
const UNDER_WAY_MAX: usize = 1_024;
/// The pause after all handlers have refused a call, at first. Each further one is twice as long.
const PAUSE_FIRST: Duration = Duration::from_millis(10);
/// The same at most.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A handler that cannot be reached counts as one that takes so long.
const UNREACHABLE: Duration = Duration::from_secs(1);

/// Calls a function that other nodes serve. A clone calls the same handlers, and knows what is known of them.
///
/// Each call goes to one handler: of two drawn at random, to the one that is expected to be done sooner. It is tried again at another one where the first cannot have begun; where it may have,
/// only for functions that are declared idempotent, and for calls [with a key](Self::with_key).
#[doc(alias("rpc", "client"))]
pub struct Caller<Q, R, E> {
    core: Arc<Core>,
    timeout: Duration,
    not_after: Instant,
    key: Option<Key>,
    types: PhantomData<fn(Q) -> (R, E)>,
}

impl<Q, R, E> std::fmt::Debug for Caller<Q, R, E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Caller").finish_non_exhaustive()
    }
}

/// The part that all clones share.
struct Core {
    functions: Functions,
    function: FunctionId,
    schema: Digest,
    /// The type of requests, for handlers of other types.
    request: Described,
    predicates: Vec<PeerPredicate>,
    gate: Option<Gate>,
    online_when: PeerCondition,
    meter: Arc<FunctionMeter>,
    /// For the calls that are under way.
    places: Arc<Semaphore>,
    state: Mutex<State>,
}

struct State {
    /// The catalog that the handlers were read from.
    catalog: Catalog,
    handlers: BTreeSet<PeerId>,
    /// Those of other types.
    others: BTreeSet<PeerId>,
    balance: Balance,
    retries: Retries,
    rng: ChaCha8Rng,
}

impl State {
    /// The catalog that the handlers are from, and them.
    fn seen(&self) -> (Catalog, BTreeSet<PeerId>) {
        (self.catalog.clone(), self.handlers.clone())
    }
}

impl<Q, R, E> Clone for Caller<Q, R, E> {
    fn clone(&self) -> Self {
        Self {
            core: self.core.clone(),
            types: PhantomData,
            ..*self
        }
    }
}

impl<Q: Datum, R: Datum, E: Datum> Caller<Q, R, E> {
    /// The same, with calls that take no longer than this, retries included. Default: 30 s.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self {
            timeout,
            ..self.clone()
        }
    }

    /// The same, with calls that end with this one: for what a function calls itself.
    #[must_use]
    pub fn within(&self, call: &CallContext) -> Self {
        Self {
            not_after: self.not_after.min(call.deadline),
            ..self.clone()
        }
    }

    /// The same caller, for one call with this key. Draw 16 new random bytes for each call. If the handler is lost, the call is sent to the same handler again, which then gives the outcome of the first attempt.
    /// So the function runs at most once, even if it is not idempotent. If the handler's node has restarted or stays away, the call fails with [`CallError::Unknown`]. Do not use a key for a second call: it could go to another handler and run there too.
    #[must_use]
    pub fn with_key(&self, key: Key) -> Self {
        Self {
            key: Some(key),
            ..self.clone()
        }
    }

    /// Returns whether this node knows a handler that it may call.
    ///
    /// If the caller requires a ticket, a handler counts only after its ticket has been validated.
    #[must_use]
    pub fn is_available(&self) -> bool {
        self.when().available().is_condition_met()
    }

    /// Waits until this node knows a handler that it may call.
    ///
    /// # Errors
    /// Returns [`Stopped::ShutDown`] if the node shuts down first.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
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
    pub fn when(&self) -> When {
        When(self.core.clone())
    }

    /// Calls the function. Where the future is dropped before it completes, the handler is told to give it up.
    ///
    /// # Errors
    /// [`CallError`], which says whether the function [may have run](CallError::may_have_run).
    pub async fn call(&self, request: Q) -> Result<R, CallError<E>> {
        let mut replies = self.send(payload(&request)?).await?;
        match replies.recv().await {
            Some(reply) => reply,
            None => Err(CallError::NoReply),
        }
    }

    /// Calls a function that gives several replies; completes when the first is there. Dropping what it gives tells the handler to stop.
    ///
    /// # Errors
    /// As [`call`](Self::call), except for errors of the function itself, which come in their place among the replies.
    pub async fn stream(&self, request: Q) -> Result<Replies<R, E>, CallError<E>> {
        self.send(payload(&request)?).await.map(Replies::new)
    }

    /// The same for a request that is encoded already.
    pub(super) async fn send(&self, request: Bytes) -> Result<ReplyReader<R, E>, CallError<E>> {
        let core = &self.core;
        let now = core.now();
        let deadline = (now + self.timeout).min(self.not_after);
        let mut span = Span::start(Activity::Call(core.function));
        let Some(place) = core.place(deadline.since(now)).await else {
            return Err(core.fail(Why::Busy, span));
        };
        let mut pursuit = Pursuit {
            core,
            deadline,
            key: self.key,
            first_sent: None,
            loss: None,
            may_be_taken: false,
            tried: BTreeSet::new(),
            attempts: 0,
            pause: PAUSE_FIRST,
            why: Why::Unavailable,
        };
        let (answer, sent, under_way) = match pursuit.run(&request).await {
            Ok(begun) => begun,
            Err(why) => return Err(core.fail(why, span)),
        };
        span.end(match answer {
            Answer::Reply(..) | Answer::End => Outcome::Ok,
            Answer::Failed(_) => Outcome::Failed(&"the function returned an error"),
            Answer::NoReply | Answer::Refused(_) => Outcome::Unknown(&"no reply"),
        });
        Ok(ReplyReader {
            next: Some(answer),
            is_over: false,
            sent,
            deadline,
            begun: now,
            under_way,
            _place: place,
            types: PhantomData,
        })
    }
}

/// Why a call has no reply, whatever the types are.
#[derive(Clone)]
enum Why {
    Unavailable,
    Rejected(CallRefusal),
    Busy,
    TimedOut,
    Unknown,
    CallerTicketExpired,
    HandlerTicketExpired,
    ShuttingDown,
}

impl<E> From<Why> for CallError<E> {
    fn from(why: Why) -> Self {
        match why {
            Why::Unavailable => Self::Unavailable,
            Why::Rejected(refusal) => Self::Rejected(refusal),
            Why::Busy => Self::Busy,
            Why::TimedOut => Self::TimedOut,
            Why::Unknown => Self::Unknown,
            Why::CallerTicketExpired => Self::CallerTicketExpired,
            Why::HandlerTicketExpired => Self::HandlerTicketExpired,
            Why::ShuttingDown => Self::ShuttingDown,
        }
    }
}

/// The first attempt of a call with a key that a handler may have begun.
#[derive(Clone, Copy)]
struct First {
    peer: PeerId,
    run: Incarnation,
    at: Instant,
}

/// A call on its way to a handler that takes it.
struct Pursuit<'a> {
    core: &'a Arc<Core>,
    deadline: Instant,
    key: Option<Key>,
    /// A call with a key stays with the handler that may have begun it.
    first_sent: Option<First>,
    /// The error of the last attempt that may have run the function.
    loss: Option<Why>,
    /// Since the last pause, at least one handler was busy, unreachable or lost. It may take the call later.
    may_be_taken: bool,
    /// Those that have refused it since the last pause.
    tried: BTreeSet<PeerId>,
    attempts: u32,
    pause: Duration,
    /// The error where no handler takes it in time.
    why: Why,
}

impl Pursuit<'_> {
    async fn run(&mut self, request: &Bytes) -> Result<(Answer, Sent, UnderWay), Why> {
        self.core.state().retries.earn();
        let begun = self.pursue(request).await;
        // Whatever the last handler has said, an earlier one may have run the function.
        begun.map_err(|why| match why {
            Why::TimedOut => why,
            _ => self.loss.take().unwrap_or(why),
        })
    }

    fn left(&self) -> Duration {
        self.deadline.since(self.core.now())
    }

    async fn pursue(&mut self, request: &Bytes) -> Result<(Answer, Sent, UnderWay), Why> {
        let tasks = &self.core.functions.0.tasks;
        loop {
            if self.core.functions.0.shutdown.is_cancelled() {
                return Err(Why::ShuttingDown);
            }
            if self.left().is_zero() {
                return Err(self.out_of_time());
            }
            let peer = match self.first_sent {
                Some(First { peer, .. }) => Some(peer),
                None => self.core.choose(&self.tried),
            };
            let Some(peer) = peer else {
                self.rest().await?;
                continue;
            };
            let under_way = UnderWay::new(self.core, peer);
            // One that cannot be reached must not take the time that another one needs.
            let limit = match self.first_sent.is_none() && self.core.has_others(&self.tried) {
                true => self.left() / 2,
                false => self.left(),
            };
            // Safety: a request may be confidential. The handler's ticket can expire while this
            // node connects, or before a call with a key is repeated.
            let sending = self.send_to(peer, request, limit);
            let mut sent = match while_admitted(self.core.gate.as_ref(), &peer, sending).await {
                Some(Ok(sent)) => sent,
                None if self.first_sent.is_some() => {
                    self.loss = Some(Why::HandlerTicketExpired);
                    return Err(Why::HandlerTicketExpired);
                }
                None => continue,
                Some(Err(error)) => {
                    tracing::debug!(peer = %peer.short(), %error, "a handler cannot be reached");
                    under_way.lose();
                    self.may_be_taken = true;
                    self.tried.insert(peer);
                    if self.first_sent.is_some() {
                        self.rest().await?;
                    }
                    continue;
                }
            };
            let answer = self.core.answer(peer, &mut sent);
            match tasks.timeout(self.left(), "call", answer).await {
                Some(Ok(Answer::Refused(refusal))) => {
                    drop(under_way);
                    self.refused(peer, refusal).await?;
                }
                Some(Ok(answer)) => return Ok((answer, sent, under_way)),
                Some(Err(why)) => {
                    self.loss = Some(why);
                    let first = First {
                        peer,
                        run: sent.run(),
                        at: under_way.begun,
                    };
                    under_way.lose();
                    self.lost(first).await?;
                }
                None => return Err(Why::TimedOut),
            }
        }
    }

    /// Hands the call to a handler, which has to be reached within `limit`.
    async fn send_to(
        &self,
        peer: PeerId,
        request: &Bytes,
        limit: Duration,
    ) -> Result<Sent, LinkError> {
        let core = self.core;
        let Shared {
            tasks, connections, ..
        } = &*core.functions.0;
        let opening = tasks.timeout(limit, "call", connections.open::<Calls>(peer));
        let link = opening
            .await
            .unwrap_or(Err(LinkError::Unanswered { peer }))?;
        let is_other = core.state().others.contains(&peer);
        let repeats = self.first_sent.map(|first| Repeats {
            run: first.run,
            ago: core.now().since(first.at),
        });
        let call = Call {
            function: core.function,
            schema: core.schema,
            request: is_other.then(|| core.request.clone()),
            len: u32::try_from(request.len()).unwrap_or(u32::MAX),
            left: self.left(),
            attempt: self.attempts,
            key: self.key,
            repeats,
            tickets: core.functions.0.discovery.ticket_version(),
        };
        let sending = Sent::by(link, call, request.clone());
        let sent = tasks.timeout(self.left(), "call", sending).await;
        sent.unwrap_or(Err(LinkError::Unanswered { peer }))
    }

    /// The handler has not begun.
    async fn refused(&mut self, peer: PeerId, refusal: CallRefusal) -> Result<(), Why> {
        if refusal == CallRefusal::SchemaRequired && self.core.state().others.insert(peer) {
            // It has been changed, and the catalog does not know it yet.
            return Ok(());
        }
        if self.first_sent.is_some() {
            // Nobody can tell what became of the attempt before.
            return match refusal {
                CallRefusal::Busy => self.rest().await,
                _ => Err(Why::Unknown),
            };
        }
        self.tried.insert(peer);
        match refusal {
            CallRefusal::Busy => {
                self.may_be_taken = true;
                self.why = Why::Busy;
            }
            CallRefusal::UnknownFunction => {}
            // Another handler may have other types, or ask for other tickets.
            refusal if matches!(self.why, Why::Unavailable) => self.why = Why::Rejected(refusal),
            _ => {}
        }
        Ok(())
    }

    /// The handler was lost, and may have begun.
    async fn lost(&mut self, sent: First) -> Result<(), Why> {
        self.attempts += 1;
        self.may_be_taken = true;
        let next = self.core.state().retries.after_loss(self.key.is_some());
        match next {
            AfterLoss::Repeat => {
                self.first_sent.get_or_insert(sent);
                self.rest().await
            }
            AfterLoss::TryAnother => {
                self.tried.insert(sent.peer);
                Ok(())
            }
            AfterLoss::GiveUp => Err(Why::Unknown),
        }
    }

    /// Waits a little, or until other nodes are there, and tries all again.
    async fn rest(&mut self) -> Result<(), Why> {
        let core = self.core;
        let left = self.left();
        let is_patient = core.state().retries.is_patient;
        let may_be_taken =
            std::mem::take(&mut self.may_be_taken) || is_patient || core.has_untried(&self.tried);
        // Refusals of others say nothing of the handler that a call with a key stays with.
        let is_refused = self.first_sent.is_none() && matches!(self.why, Why::Rejected(_));
        if left.is_zero() || (is_refused && !may_be_taken) {
            return Err(self.out_of_time());
        }
        // A call that stays with its handler has no use for others.
        let seen = self.first_sent.is_none().then(|| core.state().seen());
        let newcomer = async {
            match seen {
                Some(seen) => core.newcomer(seen).await,
                None => std::future::pending().await,
            }
        };
        let (tasks, pause) = (&core.functions.0.tasks, self.pause.min(left));
        let _ = tasks.timeout(pause, "pause before a call", newcomer).await;
        self.pause = Backoff::exponential(PAUSE_FIRST, PAUSE_MAX).after(self.pause);
        self.tried.clear();
        Ok(())
    }

    fn out_of_time(&mut self) -> Why {
        std::mem::replace(&mut self.why, Why::Unavailable)
    }
}

impl Core {
    /// Records that a call has ended without an answer, and returns the error for the caller.
    fn fail<E>(&self, why: Why, mut span: Span) -> CallError<E> {
        self.meter.refuse();
        if span.is_open() {
            // The application's error type may not be printable.
            let error = CallError::<()>::from(why.clone());
            span.end(match error.may_have_run() {
                true => Outcome::Unknown(&error),
                false => Outcome::Failed(&error),
            });
        }
        why.into()
    }

    fn now(&self) -> Instant {
        self.functions.0.tasks.runtime().now()
    }

    /// A place among the calls that are under way, once one is free; `None` where none is in time.
    async fn place(&self, limit: Duration) -> Option<OwnedSemaphorePermit> {
        if let Ok(place) = self.places.clone().try_acquire_owned() {
            return Some(place);
        }
        let place = self.places.clone().acquire_owned();
        let tasks = &self.functions.0.tasks;
        // It is never closed.
        tasks.timeout(limit, "turn of a call", place).await?.ok()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().ignore_poison()
    }

    /// The types with which a peer serves the function, where it does. A node does not call itself.
    fn served_by(&self, catalog: &Catalog, peer: &PeerId) -> Option<Digest> {
        let is_other = *peer != self.functions.0.discovery.local_id();
        let entry = catalog.get(peer).filter(|_| is_other)?;
        Offered::of(entry).get(&self.function)
    }

    /// Completes when the catalog names a handler that was not there. Cancellation safe.
    async fn newcomer(&self, (seen, handlers): (Catalog, BTreeSet<PeerId>)) {
        let mut catalog = self
            .functions
            .0
            .discovery
            .catalog_watch_for(&self.predicates);
        // The catalog is locked while this closure runs. So the closure neither locks the state nor calls the application's predicates: either could wait for the catalog, which would be a deadlock.
        let has_newcomer = |catalog: &Catalog| {
            let mut touched = catalog.touched_since(&seen).into_iter();
            touched.any(|it| !handlers.contains(&it) && self.served_by(catalog, &it).is_some())
        };
        if catalog.wait_for(has_newcomer).await.is_err() {
            // The node shuts down.
            std::future::pending::<()>().await;
        }
    }

    /// Whether there is more than one handler that was not tried.
    fn has_others(&self, tried: &BTreeSet<PeerId>) -> bool {
        self.state().handlers.difference(tried).nth(1).is_some()
    }

    /// Returns whether a handler that is not in `tried` has a valid ticket, or may turn out to.
    fn has_untried(&self, tried: &BTreeSet<PeerId>) -> bool {
        self.gate.as_ref().is_some_and(|gate| {
            let state = self.state();
            let mut untried = state.handlers.difference(tried);
            untried.any(|peer| gate.decision(peer) != Some(false))
        })
    }

    /// Waits for the next answer of `handler`, while both sides have valid tickets. Cancel safe.
    async fn answer(&self, handler: PeerId, sent: &mut Sent) -> Result<Answer, Why> {
        let expired = CloseCode::CALL_TICKET_EXPIRED;
        let answer = while_admitted(self.gate.as_ref(), &handler, sent.answer()).await;
        match answer {
            Some(Ok(answer)) => Ok(answer),
            Some(Err(LinkError::Stream(StreamError::Reset(code)))) if code == expired => {
                Err(Why::CallerTicketExpired)
            }
            Some(Err(error)) => {
                tracing::debug!(peer = %handler.short(), %error, "a handler was lost");
                Err(Why::Unknown)
            }
            None => {
                sent.cancel(expired);
                Err(Why::HandlerTicketExpired)
            }
        }
    }

    /// With the handlers that the catalog names now.
    fn refreshed(&self) -> MutexGuard<'_, State> {
        let catalog = self.functions.0.discovery.catalog();
        let seen = self.state().catalog.clone();
        // The application's predicates may ask for whatever they like, so the state is not locked meanwhile.
        let touched = catalog.touched_since(&seen).into_iter().map(|peer| {
            let schema = self.served_by(&catalog, &peer);
            (
                peer,
                schema.filter(|_| satisfies(&catalog, &peer, &self.predicates)),
            )
        });
        let touched: Vec<_> = touched.collect();
        let mut state = self.state();
        for (peer, schema) in touched {
            match schema {
                Some(schema) => {
                    state.handlers.insert(peer);
                    match schema == self.schema {
                        true => state.others.remove(&peer),
                        false => state.others.insert(peer),
                    };
                }
                None => {
                    state.handlers.remove(&peer);
                    state.others.remove(&peer);
                }
            }
        }
        state.catalog = catalog;
        state
    }

    fn choose(&self, tried: &BTreeSet<PeerId>) -> Option<PeerId> {
        let now = self.now();
        let mut state = self.refreshed();
        let State {
            catalog,
            handlers,
            balance,
            rng,
            ..
        } = &mut *state;
        let rtt = |peer: &PeerId| catalog.rtt(peer);
        let Some(gate) = &self.gate else {
            return balance.choose(now, handlers, tried, rtt, rng);
        };
        let kept_out = handlers.iter().filter(|peer| !gate.admits(peer));
        let tried = tried.iter().chain(kept_out).copied().collect();
        balance.choose(now, handlers, &tried, rtt, rng)
    }
}

/// Counts a call at its handler until it is over.
struct UnderWay {
    core: Arc<Core>,
    peer: PeerId,
    begun: Instant,
    /// How long the handler has taken, as far as that is known, and whether it has replied.
    latency: Option<(Duration, bool)>,
}

impl UnderWay {
    fn new(core: &Arc<Core>, peer: PeerId) -> Self {
        let begun = core.now();
        core.state().balance.begin(begun, peer);
        Self {
            core: core.clone(),
            peer,
            begun,
            latency: None,
        }
    }

    /// The handler cannot be reached, or not any more.
    fn lose(mut self) {
        self.latency = Some((UNREACHABLE, false));
    }

    /// The handler has replied.
    fn replied(&mut self) {
        let latency = self.core.now().since(self.begun);
        self.latency = Some((latency, true));
    }
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        let now = self.core.now();
        let (latency, has_replied) = self.latency.unwrap_or((now.since(self.begun), false));
        let balance = &mut self.core.state().balance;
        balance.end(now, self.peer, latency, has_replied);
    }
}

/// Reads the replies to one call.
pub(super) struct ReplyReader<R, E> {
    /// The answer that has come and was not taken.
    next: Option<Answer>,
    is_over: bool,
    sent: Sent,
    deadline: Instant,
    begun: Instant,
    under_way: UnderWay,
    _place: OwnedSemaphorePermit,
    types: PhantomData<fn() -> (R, E)>,
}

impl<R: Datum, E: Datum> ReplyReader<R, E> {
    /// The next reply, or `None` after the last. Cancellation safe.
    ///
    /// No reply follows an error, except [`CallError::Decode`]: later replies may still come after it.
    pub(super) async fn recv(&mut self) -> Option<Result<R, CallError<E>>> {
        if self.is_over {
            return None;
        }
        let answer = match self.next.take() {
            Some(answer) => answer,
            None => match self.follow().await {
                Ok(answer) => answer,
                Err(why) => {
                    self.is_over = true;
                    return Some(Err(why.into()));
                }
            },
        };
        if self.under_way.latency.is_none() {
            self.under_way.replied();
            let core = &self.under_way.core;
            core.meter.record(core.now().since(self.begun));
        }
        self.is_over = !matches!(answer, Answer::Reply(_, true));
        Some(match answer {
            Answer::Reply(bytes, _) => self.sent.read_reply(bytes).map_err(CallError::Decode),
            Answer::Failed(bytes) => Err(match self.sent.read_error(bytes) {
                Ok(error) => CallError::Application(error),
                Err(error) => CallError::Decode(error),
            }),
            Answer::End => return None,
            Answer::NoReply => Err(CallError::NoReply),
            Answer::Refused(_) => Err(CallError::Unknown),
        })
    }

    async fn follow(&mut self) -> Result<Answer, Why> {
        let core = self.under_way.core.clone();
        let left = self.deadline.since(core.now());
        let tasks = &core.functions.0.tasks;
        let answer = core.answer(self.under_way.peer, &mut self.sent);
        let answer = tasks.timeout(left, "reply", answer).await;
        answer.unwrap_or(Err(Why::TimedOut))
    }
}
