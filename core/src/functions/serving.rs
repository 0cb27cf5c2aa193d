//! The handler's side of a call: admission, the deadline and the replies.

use std::any::Any;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::pin;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_core::Stream;
use futures_util::{StreamExt, stream};
use smalti_base::id::{Digest, FunctionId, PeerId};
use smalti_base::schema::Difference;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::CloseCode;
use smalti_discovery::EntryVersion;
use smalti_messaging::datum::Datum;
use smalti_messaging::functions::outcomes::{Known, Outcomes};
use smalti_messaging::functions::{
    Call, CallRefusal, Described, Key, Message, PAYLOAD_LEN_MAX, Repeats, Types,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, TryAcquireError};

use super::call;
use super::call::{Awaited, Calls, Incoming, Said, Serve, end, refuse};
use super::handle::Functions;
use super::stats::Counters;
use crate::connections::Permit;
use crate::connections::link::{Link, LinkReceiver, LinkSender};
use crate::meters::{FunctionMeter, FunctionRole};
use crate::runtime::BoxFuture;
use crate::task::Tasks;
use crate::tickets::{Gate, while_admitted};
use crate::watch;

/// The maximum total size of the requests that a handler holds, in KiB.
const REQUESTS_KIB: usize = 64 << 10;
/// The maximum duration of a call, regardless of the caller's timeout.
const CALL_TIME_MAX: Duration = Duration::from_secs(24 * 3_600);
/// The timeout for validating a caller's tickets, after which the call is refused as busy.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which a slot is held for a dispatcher, in addition to four round trips.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(1);
/// The base timeout for transferring a request or reply, which is extended according to
/// `TRANSFER_PER_SECOND`. Without a limit, one slow caller could occupy all capacity.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
/// The lowest rate that is allowed for a request or a reply, in bytes per second.
const TRANSFER_PER_SECOND: usize = 256 << 10;

fn transfer_timeout(len: usize) -> Duration {
    TRANSFER_TIMEOUT + Duration::from_secs((len / TRANSFER_PER_SECOND) as u64)
}

/// Information about the call that a handler is serving.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// let builder = network.functions().handler::<u64, u64, ()>("double");
/// let _handler = builder.serve(|n, call| async move {
///     println!("attempt {} from {}", call.attempt, call.caller);
///     Ok(n * 2)
/// })?;
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct CallContext {
    /// The calling node.
    pub caller: PeerId,
    /// The time at which the call times out, on this node's [clock](crate::Network::clock). The
    /// function's future is dropped then, unless it runs
    /// [to the end](super::HandlerBuilder::run_to_completion).
    pub deadline: Instant,
    /// The number of earlier attempts that were lost after a handler may have started them. Refused
    /// attempts do not count.
    pub attempt: u32,
    /// The idempotency key, if the caller has set one.
    pub key: Option<Key>,
    /// The version of the caller's tickets when it sent the call.
    tickets: Option<EntryVersion>,
}

/// The settings of a handler.
#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    pub(super) max_concurrent: usize,
    pub(super) max_waiting: usize,
    pub(super) runs_to_end: bool,
    pub(super) gives_many: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            max_concurrent: 256,
            max_waiting: 1_024,
            runs_to_end: false,
            gives_many: false,
        }
    }
}

/// The payload of a panic in the function.
type Panic = Box<dyn Any + Send>;

/// The state of a served function.
pub(super) struct Server<Q, F> {
    tasks: Tasks,
    function: FunctionId,
    settings: Settings,
    /// The digest of the function's types.
    schema: Digest,
    /// The reply and error schemas, for callers that have different types.
    types: Types,
    gate: Option<Gate>,
    run: F,
    /// Limits the admitted calls, both running and queued.
    places: Arc<Semaphore>,
    running: Arc<Semaphore>,
    requests: Arc<Semaphore>,
    /// The outcomes of calls with a key, shared by all handlers of the function on this node.
    outcomes: Arc<Mutex<Outcomes<Awaited>>>,
    meter: Arc<FunctionMeter>,
    pub(super) counters: Arc<Counters>,
    request: PhantomData<fn(Q)>,
}

/// The permits that a call holds until it ends.
struct Room {
    /// The permits for an admitted call and for the size of its request.
    place: (OwnedSemaphorePermit, OwnedSemaphorePermit),
    /// The permit for a running call.
    running: OwnedSemaphorePermit,
}

impl<Q, F, S, R, E> Server<Q, F>
where
    Q: Datum,
    R: Datum,
    E: Datum,
    F: Fn(Q, CallContext) -> S + Send + Sync + 'static,
    S: Stream<Item = Result<R, E>> + Send + 'static,
{
    pub(super) fn new(
        functions: &Functions,
        function: FunctionId,
        settings: Settings,
        gate: Option<Gate>,
        run: F,
    ) -> Arc<Self> {
        let tasks = functions.0.tasks.clone();
        let max_running = settings.max_concurrent.clamp(1, Semaphore::MAX_PERMITS / 2);
        let max_waiting = settings.max_waiting.min(Semaphore::MAX_PERMITS / 2);
        Arc::new(Self {
            tasks,
            function,
            settings,
            schema: call::schema::<Q, R, E>(),
            types: Types {
                reply: Described::of::<R>(),
                error: Described::of::<E>(),
            },
            gate,
            run,
            places: Arc::new(Semaphore::new(max_running + max_waiting)),
            running: Arc::new(Semaphore::new(max_running)),
            requests: Arc::new(Semaphore::new(REQUESTS_KIB)),
            outcomes: functions.outcomes(function),
            meter: functions
                .0
                .meters
                .open((function, FunctionRole::Handler), &function.label()),
            counters: Arc::default(),
            request: PhantomData,
        })
    }

    fn now(&self) -> Instant {
        self.tasks.runtime().now()
    }

    async fn by<T>(&self, deadline: Instant, future: impl Future<Output = T>) -> Option<T> {
        let left = deadline.since(self.now());
        self.tasks.timeout(left, "end of a call", future).await
    }

    async fn attend(self: Arc<Self>, incoming: Incoming) {
        let Incoming {
            caller,
            call,
            mut sender,
            mut receiver,
            mut permit,
            slot,
        } = incoming;
        let arrived = self.now();
        let deadline = arrived + call.left.min(CALL_TIME_MAX);
        let taken = crate::select! {
            // The caller has cancelled the call.
            _ = sender.stopped() => return,
            taken = self.by(deadline, self.take(caller, &call, &mut receiver, &mut permit, slot)) => taken,
        };
        let ((request, digest), room) = match taken {
            Some(Ok(Some(taken))) => taken,
            Some(Err(refusal)) => {
                self.meter.refuse();
                self.counters.refuse();
                drop(receiver);
                return refuse(sender, refusal, &self.tasks).await;
            }
            // The caller has cancelled the call, or the call has timed out.
            Some(Ok(None)) | None => return,
        };
        let context = CallContext {
            caller,
            deadline,
            attempt: call.attempt,
            key: call.key,
            tickets: call.tickets,
        };
        if call.schema != self.schema
            && sender
                .queue(&Message::Described(self.types.clone()))
                .is_err()
        {
            return;
        }
        match call.key.zip(digest) {
            Some(key) => {
                let repeats = (arrived, call.repeats);
                self.run_once(request, context, key, repeats, room, sender)
                    .await;
            }
            None => self.run_for(request, context, room, sender).await,
        }
    }

    /// See [`Serve::reserve`].
    async fn offer_slot(
        self: Arc<Self>,
        link: Link<Calls>,
        tickets: Option<EntryVersion>,
        permit: Permit,
    ) {
        let caller = link.peer();
        let (mut sender, mut receiver) = link.split();
        // The request stays charged to the peer's budget, which bounds the number of reservations.
        let charge = permit.without_deadline();
        let waiting = async {
            self.authorize(&caller, tickets).await?;
            let slot = self.running.clone().acquire_owned().await;
            slot.map_err(|_| CallRefusal::UnknownFunction)
        };
        let slot = crate::select! {
            _ = sender.stopped() => return,
            slot = waiting => slot,
        };
        let slot = match slot {
            Ok(slot) => slot,
            Err(refusal) => return refuse(sender, refusal, &self.tasks).await,
        };
        let spare = u32::try_from(self.running.available_permits()).unwrap_or(u32::MAX);
        let limit = RESERVATION_TIMEOUT + 4 * sender.connection().rtt();
        let offer = async {
            sender.send(&Message::Reserved { spare }).await?;
            receiver.recv().await
        };
        match self.tasks.timeout(limit, "reservation", offer).await {
            Some(Ok(Some(Message::Call(call)))) => {
                drop(charge);
                let (permit, slot) = (None, Some(slot));
                self.attend(Incoming {
                    caller,
                    call: *call,
                    sender,
                    receiver,
                    permit,
                    slot,
                })
                .await;
            }
            // The dispatcher may be sending a job, and must learn that the job has not started.
            None => {
                drop((slot, receiver));
                refuse(sender, CallRefusal::Busy, &self.tasks).await;
            }
            Some(_) => {}
        }
    }

    /// Reads the request and waits for a slot. Returns `None` if the caller does not send the
    /// request. The digest of the request is computed only for a call with an idempotency key.
    async fn take(
        &self,
        caller: PeerId,
        call: &Call,
        receiver: &mut LinkReceiver<Calls>,
        permit: &mut Option<Permit>,
        slot: Option<OwnedSemaphorePermit>,
    ) -> Result<Option<((Q, Option<Digest>), Room)>, CallRefusal> {
        self.authorize(&caller, call.tickets).await?;
        if call.key.is_some() && self.settings.gives_many {
            return Err(CallRefusal::KeyRefused);
        }
        // Safety: the encoding contains no field names, so a request of a different type could be
        // misinterpreted.
        if call.schema != self.schema && call.request.is_none() {
            return Err(CallRefusal::SchemaRequired);
        }
        if !call.may_wait && slot.is_none() && self.running.available_permits() == 0 {
            return Err(CallRefusal::Busy);
        }
        let place = self.places.clone().try_acquire_owned();
        let place = place.map_err(|_| CallRefusal::Busy)?;
        let len = (call.len as usize).min(PAYLOAD_LEN_MAX);
        let held = len + call.request.as_ref().map_or(0, Described::len);
        // Every call counts for at least 1 KiB.
        let kib = u32::try_from(held / 1_024 + 1).unwrap_or(u32::MAX);
        let held = self.requests.clone().try_acquire_many_owned(kib);
        let held = held.map_err(|_| CallRefusal::Busy)?;
        *permit = None;
        // Read the whole request before queueing, because unread data on a connection blocks the
        // requests of other calls.
        let reading = receiver.recv_payload(len);
        let read_in = self
            .tasks
            .timeout(transfer_timeout(len), "request", reading);
        let Some(Ok(Some(bytes))) = read_in.await else {
            return Ok(None);
        };
        let digest = call.key.map(|_| Digest::of("request of a call", &[&bytes]));
        let request = read::<Q>(call, bytes).map_err(CallRefusal::IncompatibleSchema)?;
        // The semaphore is closed when the handler stops, and the caller then tries another.
        let running = match slot.map_or_else(|| self.running.clone().try_acquire_owned(), Ok) {
            Ok(running) if !self.running.is_closed() => running,
            Err(TryAcquireError::NoPermits) if !call.may_wait => return Err(CallRefusal::Busy),
            _ => {
                let running = self.running.clone().acquire_owned().await;
                running.map_err(|_| CallRefusal::UnknownFunction)?
            }
        };
        // The caller's ticket may have expired while the call was queued.
        self.authorize(&caller, call.tickets).await?;
        let room = Room {
            place: (place, held),
            running,
        };
        Ok(Some(((request, digest), room)))
    }

    async fn authorize(
        &self,
        caller: &PeerId,
        tickets: Option<EntryVersion>,
    ) -> Result<(), CallRefusal> {
        let Some(gate) = &self.gate else {
            return Ok(());
        };
        let decision = gate.authorize(caller, tickets);
        match self
            .tasks
            .timeout(ADMISSION_TIMEOUT, "admission", decision)
            .await
        {
            Some(true) => Ok(()),
            Some(false) => Err(CallRefusal::Rejected),
            None => Err(CallRefusal::Busy),
        }
    }

    /// Runs `future` while the caller has a valid ticket. Returns `None` if the ticket expires.
    ///
    /// Safety: a call can last for a day, so checking the ticket only at the start would let the
    /// caller receive replies long after its ticket has expired.
    async fn while_authorized<T>(
        &self,
        call: &CallContext,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let mut future = pin!(future);
        loop {
            let output = while_admitted(self.gate.as_ref(), &call.caller, future.as_mut()).await;
            if output.is_some() {
                return output;
            }
            // The caller may have added a ticket before the call that this node has not validated
            // yet. The call is paused until that is known.
            self.authorize(&call.caller, call.tickets).await.ok()?;
        }
    }

    /// Runs the function and returns its replies. A panic ends the stream.
    fn replies(
        &self,
        request: Q,
        context: CallContext,
    ) -> impl Stream<Item = Result<Result<R, E>, Panic>> + Send {
        let begun = async move { (self.run)(request, context) };
        AssertUnwindSafe(stream::once(begun).flatten()).catch_unwind()
    }

    /// Runs the function until the caller cancels the call, or to completion if so configured.
    async fn run_for(
        &self,
        request: Q,
        context: CallContext,
        room: Room,
        mut sender: LinkSender<Calls>,
    ) {
        let begun = self.now();
        let ends_at = match self.settings.runs_to_end {
            true => begun + CALL_TIME_MAX,
            false => context.deadline,
        };
        let replies = self.replies(request, context);
        let told = self.tell(&mut sender, replies, &context);
        let told = self.by(ends_at, told).await;
        drop(room);
        match told {
            Some(Ok(true)) => {
                self.meter.record(self.now().since(begun));
                end(&mut sender, &self.tasks).await;
            }
            Some(Err(panic)) => {
                if let Some(Ok(())) = self
                    .by(context.deadline, Said::NO_REPLY.to(&mut sender))
                    .await
                {
                    end(&mut sender, &self.tasks).await;
                }
                resume_unwind(panic);
            }
            Some(Ok(false)) | None => {}
        }
    }

    /// Sends the replies, and returns whether the caller has received all of them.
    ///
    /// If the caller cancels the call or its ticket expires, the function's future is dropped,
    /// unless the function runs to the end.
    async fn tell(
        &self,
        sender: &mut LinkSender<Calls>,
        replies: impl Stream<Item = Result<Result<R, E>, Panic>>,
        call: &CallContext,
    ) -> Result<bool, Panic> {
        let deadline = call.deadline;
        let mut replies = pin!(replies);
        let mut inflight = Some(self.counters.start(self.function));
        let mut is_wanted = true;
        while is_wanted || self.settings.runs_to_end {
            let reply = if is_wanted {
                let next = async {
                    crate::select! {
                        // This half of the stream is not finished yet, so `stopped` completes only
                        // if the caller has cancelled the call or is unreachable.
                        _ = sender.stopped() => None,
                        reply = replies.next() => Some(reply),
                    }
                };
                let next = self.while_authorized(call, next).await;
                let Some(reply) = reset_if_expired(next, sender).flatten() else {
                    is_wanted = false;
                    continue;
                };
                reply
            } else {
                replies.next().await
            };
            let reply = reply.transpose()?;
            let said = match reply {
                Some(Ok(reply)) if self.settings.gives_many => Said::new(Message::Item, &reply),
                Some(Ok(reply)) => Said::new(Message::Last, &reply),
                Some(Err(error)) => Said::new(Message::Failed, &error),
                None => Said {
                    message: Message::End,
                    payload: None,
                },
            };
            let is_last = said.message != Message::Item;
            if let Some(inflight) = inflight.take_if(|_| is_last) {
                inflight.finish(&said.message);
            }
            if is_wanted {
                let until = match is_last {
                    true => deadline.min(self.now() + transfer_timeout(said.len())),
                    false => deadline,
                };
                let sending = self.by(until, said.to(sender));
                let sent = self.while_authorized(call, sending).await;
                is_wanted = matches!(reset_if_expired(sent, sender), Some(Some(Ok(()))));
            }
            if is_last {
                return Ok(is_wanted);
            }
        }
        Ok(false)
    }

    /// Runs the function for a call with a key unless it has already started, and sends the
    /// outcome.
    async fn run_once(
        self: &Arc<Self>,
        request: Q,
        context: CallContext,
        (key, digest): (Key, Digest),
        (arrived, repeats): (Instant, Option<Repeats>),
        room: Room,
        mut sender: LinkSender<Calls>,
    ) {
        let now = self.now();
        let (decided, awaited) = watch::channel(None);
        let call = (context.caller, key);
        let known =
            self.outcomes(|it| it.take(now, arrived, call, repeats, (digest, awaited.clone())));
        let Room { place, running } = room;
        let mut awaited = match known {
            Known::Forgotten => {
                drop((request, place, running));
                return refuse(sender, CallRefusal::Forgotten, &self.tasks).await;
            }
            Known::Conflict => {
                drop((request, place, running));
                return refuse(sender, CallRefusal::KeyReused, &self.tasks).await;
            }
            Known::Begun(awaited) => {
                drop((request, running));
                awaited
            }
            Known::New => {
                let server = self.clone();
                // The function continues if the caller is lost, so that a retry finds the outcome.
                self.tasks.spawn("call with a key", async move {
                    let panic = server.decide(request, context, call, &decided).await;
                    drop(running);
                    if let Some(panic) = panic {
                        resume_unwind(panic);
                    }
                });
                awaited
            }
        };
        let told = async {
            // This fails only if the node shuts down.
            let outcome = awaited.wait_for(Option::is_some).await.ok()?.clone()?;
            let limit = transfer_timeout(outcome.len());
            let telling = outcome.to(&mut sender);
            self.tasks.timeout(limit, "reply", telling).await?.ok()?;
            drop(place);
            end(&mut sender, &self.tasks).await;
            Some(())
        };
        let told = self.by(context.deadline, told);
        let told = self.while_authorized(&context, told).await;
        reset_if_expired(told, &mut sender);
    }

    /// Runs the function to completion and stores the outcome.
    async fn decide(
        &self,
        request: Q,
        context: CallContext,
        call: (PeerId, Key),
        decided: &watch::Sender<Option<Said>>,
    ) -> Option<Panic> {
        let begun = self.now();
        let inflight = self.counters.start(self.function);
        let mut replies = pin!(self.replies(request, context));
        let reply = self.by(begun + CALL_TIME_MAX, replies.next()).await;
        let now = self.now();
        self.meter.record(now.since(begun));
        let (outcome, panic) = match reply.flatten() {
            Some(Ok(Ok(reply))) => (Said::new(Message::Last, &reply), None),
            Some(Ok(Err(error))) => (Said::new(Message::Failed, &error), None),
            Some(Err(panic)) => (Said::NO_REPLY, Some(panic)),
            None => (Said::NO_REPLY, None),
        };
        inflight.finish(&outcome.message);
        let len = outcome.len();
        decided.send_replace(Some(outcome));
        self.outcomes(|it| it.done(now, call, len));
        panic
    }

    fn outcomes<T>(&self, change: impl FnOnce(&mut Outcomes<Awaited>) -> T) -> T {
        let outcomes = self.outcomes.lock();
        change(&mut outcomes.ignore_poison())
    }
}

impl<Q, F, S, R, E> Serve for Server<Q, F>
where
    Q: Datum,
    R: Datum,
    E: Datum,
    F: Fn(Q, CallContext) -> S + Send + Sync + 'static,
    S: Stream<Item = Result<R, E>> + Send + 'static,
{
    fn serve(self: Arc<Self>, incoming: Incoming) -> BoxFuture<'static, ()> {
        Box::pin(self.attend(incoming))
    }

    fn reserve(
        self: Arc<Self>,
        link: Link<Calls>,
        tickets: Option<EntryVersion>,
        permit: Permit,
    ) -> BoxFuture<'static, ()> {
        Box::pin(self.offer_slot(link, tickets, permit))
    }

    fn close(&self) {
        self.running.close();
    }
}

/// Notifies the caller if `output`, the result of `while_authorized`, reports an expired ticket.
///
/// A reset works in the middle of a reply, and discards the replies that are still buffered.
fn reset_if_expired<T>(output: Option<T>, sender: &mut LinkSender<Calls>) -> Option<T> {
    if output.is_none() {
        sender.reset(CloseCode::CALL_TICKET_EXPIRED);
    }
    output
}

/// Decodes the request, or describes why its type is incompatible.
fn read<Q: Datum>(call: &Call, bytes: Bytes) -> Result<Q, Difference> {
    let read = match &call.request {
        Some(written) => written.read(bytes),
        None => Q::decode(bytes),
    };
    read.map_err(|error| {
        let known = call.request.as_ref().and_then(Described::difference::<Q>);
        let unreadable = || Difference {
            path: "request".to_owned(),
            remote: error.to_string(),
            local: "an incompatible type".to_owned(),
        };
        known.unwrap_or_else(unreadable).shortened()
    })
}
