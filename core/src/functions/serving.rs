//! The handler's side of a call: its tickets, its function and its replies.

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::{Pin, pin};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{BoxStream, CatchUnwind};
use futures_util::{FutureExt, Stream, StreamExt};
use smalti_base::id::{Digest, FunctionId, PeerId};
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::CloseCode;
use smalti_discovery::EntryVersion;
use smalti_messaging::datum::Datum;
use smalti_messaging::functions::admission::{CallState, HandlerLimits, RequestProgress};
use smalti_messaging::functions::{Call, CallRefusal, PAYLOAD_LEN_MAX, Response};

use super::call::FunctionProtocol;
use super::handle::Functions;
use super::responder::{Outgoing, Responder};
use super::slots::{CallSlot, Slots};
use super::stats::{HandlerCounters, Inflight};
use crate::connections::Permit;
use crate::connections::link::LinkReceiver;
use crate::encoder::MessageEncoder;
use crate::meters::{FunctionMeter, FunctionRole};
use crate::task::Tasks;
use crate::tickets::{Gate, while_admitted};

/// The timeout for validating a caller's tickets, after which the call is refused as busy.
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(5);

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
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CallContext {
    /// The calling node.
    pub caller: PeerId,
    /// The time at which the call times out, on this node's [clock](crate::Network::clock). The
    /// function's future is dropped then, unless it runs
    /// [to the end](super::HandlerBuilder::run_to_completion). The caller's
    /// [idle timeout](super::Caller::with_idle_timeout) can cancel a streamed call earlier.
    pub deadline: Instant,
    /// The number of earlier attempts that were lost after a handler may have started them. Refused
    /// attempts do not count.
    pub attempt: u32,
    /// The entries that the caller has set with [`with_metadata`](super::Caller::with_metadata).
    pub metadata: BTreeMap<String, String>,
}

/// The payload of a panic in the function.
type Panic = Box<dyn Any + Send>;

/// Runs the function with a decoded request, and returns its responses.
type Start = Box<dyn FnOnce(CallContext) -> BoxStream<'static, Outgoing> + Send>;

/// A function whose types are erased, so that only its codecs are compiled for each handler.
pub(super) struct ErasedFunction {
    /// The combined schema digest of the function's types.
    schema: Digest,
    decode: Box<dyn Fn(Bytes) -> Result<Start, CallRefusal> + Send + Sync>,
}

impl ErasedFunction {
    /// Erases the types of `run`. Each of its replies is sent as the response `kind`.
    pub(super) fn new<Q: Datum, R: Datum, E: Datum, S>(
        tasks: &Tasks,
        kind: &'static Response,
        run: impl Fn(Q, CallContext) -> S + Send + Sync + 'static,
    ) -> Self
    where
        S: Stream<Item = Result<R, E>> + Send + 'static,
    {
        // Errors are rare, so the replies must not use up the checks of their encoder.
        let encoders = [(); 2].map(|()| MessageEncoder::new(&**tasks.runtime()));
        let function = Arc::new((run, encoders));
        let decode = move |request| {
            let request = Q::decode(request);
            let request = request.map_err(|it| CallRefusal::Undecodable(it.to_string().into()))?;
            let function = function.clone();
            Ok(Box::new(move |context| {
                let replies = (function.0)(request, context);
                let encode = move |reply| match reply {
                    Ok(reply) => Outgoing::new(kind.clone(), &function.1[0], &reply),
                    Err(error) => Outgoing::new(Response::Failed, &function.1[1], &error),
                };
                replies.map(encode).boxed()
            }) as Start)
        };
        Self {
            schema: super::call::schema::<Q, R, E>(),
            decode: Box::new(decode),
        }
    }
}

/// A call that a node has received for one of its functions.
///
/// Large fields and rare waits are boxed, because each call allocates and copies its task.
pub(super) struct IncomingCall {
    pub(super) caller: PeerId,
    pub(super) call: Box<Call>,
    pub(super) request: RequestPayload,
    pub(super) admitted: Admitted,
}

pub(super) enum RequestPayload {
    Received(Bytes),
    Unread(Box<LinkReceiver<FunctionProtocol>>),
}

pub(super) enum Admitted {
    Yes(CallSlot),
    /// The time of arrival, and the permit of the call's own stream, which charges the call to its
    /// peer's budget until the handler's own limits apply.
    NotYet(Instant, Option<Box<Permit>>),
}

/// A call that has its decoded request and its slot.
struct PreparedCall {
    start: Start,
    slot: CallSlot,
}

/// The identity with which a call is authorized.
struct CallCredentials {
    caller: PeerId,
    /// The version of the caller's tickets when it sent the call.
    tickets: Option<EntryVersion>,
}

/// The state of a served function.
pub(super) struct FunctionServer {
    tasks: Tasks,
    id: FunctionId,
    function: ErasedFunction,
    runs_to_completion: bool,
    gate: Option<Gate>,
    pub(super) slots: Arc<Slots>,
    meter: Arc<FunctionMeter>,
    pub(super) counters: Arc<HandlerCounters>,
}

impl FunctionServer {
    pub(super) fn new(
        Functions(shared): &Functions,
        id: FunctionId,
        function: ErasedFunction,
        limits: HandlerLimits,
        gate: Option<Gate>,
    ) -> Arc<Self> {
        Arc::new(Self {
            tasks: shared.tasks.clone(),
            id,
            function,
            runs_to_completion: limits.runs_to_completion,
            gate,
            slots: Slots::start(&shared.node_tasks, limits),
            meter: shared.meters.open((id, FunctionRole::Handler), &id.label()),
            counters: Arc::default(),
        })
    }

    /// Returns whether `caller` is known to have the required tickets.
    pub(super) fn is_authorized(&self, caller: &PeerId) -> bool {
        self.gate
            .as_ref()
            .is_none_or(|gate| gate.decision(caller) == Some(true))
    }

    /// Admits the call of an authorized caller.
    pub(super) fn admit(
        &self,
        arrived: Instant,
        caller: PeerId,
        call: &Call,
        progress: RequestProgress,
    ) -> Result<CallSlot, CallRefusal> {
        // Bytes of another encoding could be misinterpreted without an error.
        if call.schema != self.function.schema {
            return Err(CallRefusal::IncompatibleSchema);
        }
        self.slots.admit(arrived, caller, call, progress)
    }

    pub(super) fn count_refusal(&self) {
        self.meter.record_rejection();
        self.counters.refuse();
    }

    /// Serves one call to completion.
    pub(super) async fn serve(self: Arc<Self>, incoming: IncomingCall, mut responder: Responder) {
        let IncomingCall {
            caller,
            call,
            request,
            admitted,
        } = incoming;
        let prepared = match (request, admitted) {
            (RequestPayload::Received(request), Admitted::Yes(slot))
                if slot.grant.has_slot && self.is_authorized(&caller) =>
            {
                let start = (self.function.decode)(request).map_err(Some);
                start.map(|start| PreparedCall { start, slot })
            }
            (request, admitted) => {
                Box::pin(self.prepare(caller, &call, request, admitted, &mut responder)).await
            }
        };
        // Nothing may be awaited between this check and the start of the function.
        let prepared = prepared.and_then(|it| it.slot.check_start().map(|()| it).map_err(Some));
        let PreparedCall { start, slot } = match prepared {
            Ok(prepared) => prepared,
            Err(Some(refusal)) => {
                self.count_refusal();
                let refused = Some(Response::Refused(refusal));
                return Box::pin(responder.finish(refused, &self.tasks)).await;
            }
            Err(None) => return,
        };
        let started = self.tasks.runtime().now();
        let deadline = slot.grant.deadline;
        // The call may have expired or been cancelled since this task was spawned.
        if started >= deadline || responder.cancelled().now_or_never().is_some() {
            return;
        }
        let credentials = CallCredentials {
            caller,
            tickets: call.tickets,
        };
        let context = CallContext {
            caller,
            deadline,
            attempt: call.attempt,
            metadata: call.metadata,
        };
        let inflight = Some(self.counters.start(self.id));
        let responses = catch_unwind(AssertUnwindSafe(|| start(context)));
        let responses = responses.unwrap_or_else(|panic| {
            futures_util::stream::once(async move { resume_unwind(panic) }).boxed()
        });
        let mut running = RunningCall {
            responses: AssertUnwindSafe(responses).catch_unwind(),
            inflight,
        };
        let delivery = crate::select! {
            delivery = self.deliver(&mut running, &mut responder, &slot, &credentials) => delivery,
            _ = slot.leaves(&[CallState::Running]) => Ok(false),
        };
        match delivery {
            Ok(true) => {
                drop(slot);
                self.meter.record(self.tasks.runtime().now().since(started));
                if matches!(responder, Responder::Own(_)) {
                    Box::pin(responder.finish(None, &self.tasks)).await;
                }
            }
            Ok(false) if self.runs_to_completion => {
                drop(responder);
                crate::select! {
                    result = running.complete() => result.unwrap_or_else(|it| resume_unwind(it)),
                    _ = slot.leaves(&[CallState::Running, CallState::Abandoned]) => {},
                }
            }
            Ok(false) => {}
            Err(panic) => {
                drop((running, slot));
                Box::pin(responder.finish(Some(Response::NoReply), &self.tasks)).await;
                resume_unwind(panic);
            }
        }
    }

    /// Waits for the caller's tickets, the request and a slot. The error is `None` if the call was
    /// cancelled or has timed out.
    async fn prepare(
        &self,
        caller: PeerId,
        call: &Call,
        request: RequestPayload,
        admitted: Admitted,
        responder: &mut Responder,
    ) -> Result<PreparedCall, Option<CallRefusal>> {
        let credentials = CallCredentials {
            caller,
            tickets: call.tickets,
        };
        let slot = match admitted {
            Admitted::Yes(slot) => slot,
            Admitted::NotYet(arrived, _permit) => {
                crate::select! {
                    () = responder.cancelled() => return Err(None),
                    authorized = self.authorize(&credentials) => authorized?,
                }
                responder.report_validated();
                self.admit(arrived, caller, call, RequestProgress::Unread)?
            }
        };
        // Read the whole request before queueing, because unread data on a connection blocks the
        // requests of other calls.
        let request = match request {
            RequestPayload::Received(request) => request,
            RequestPayload::Unread(mut receiver) => {
                let len = (call.len as usize).min(PAYLOAD_LEN_MAX);
                let read = crate::select! {
                    read = receiver.recv_payload(len) => read,
                    state = slot.leaves(&[CallState::Arriving]) => return Err(refusal_of(state)),
                };
                read.ok().flatten().ok_or(None)?
            }
        };
        let start = (self.function.decode)(request)?;
        slot.enqueue(|| responder.rtt());
        let wait = async {
            match slot.leaves(&[CallState::Queued]).await {
                // The caller's ticket may have expired while the call was queued.
                CallState::Running => Ok(self.authorize(&credentials).await?),
                state => Err(refusal_of(state)),
            }
        };
        crate::select! {
            () = responder.cancelled() => return Err(None),
            result = wait => result?,
        }
        Ok(PreparedCall { start, slot })
    }

    async fn authorize(&self, credentials: &CallCredentials) -> Result<(), CallRefusal> {
        let Some(gate) = &self.gate else {
            return Ok(());
        };
        let decision = gate.authorize(&credentials.caller, credentials.tickets);
        match self
            .tasks
            .timeout(VALIDATION_TIMEOUT, "admission", decision)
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
        credentials: &CallCredentials,
        mut future: Pin<&mut impl Future<Output = T>>,
    ) -> Option<T> {
        loop {
            let output =
                while_admitted(self.gate.as_ref(), &credentials.caller, future.as_mut()).await;
            if output.is_some() {
                return output;
            }
            // The caller may have added a ticket before the call, and this node may not have
            // validated it yet. Pause the call until the caller's current tickets have been
            // validated.
            Box::pin(self.authorize(credentials)).await.ok()?;
        }
    }

    /// Sends the responses while the caller waits for them and has a valid ticket. Returns whether
    /// all of them were sent.
    async fn deliver(
        &self,
        running: &mut RunningCall<'_>,
        responder: &mut Responder,
        slot: &CallSlot,
        credentials: &CallCredentials,
    ) -> Result<bool, Panic> {
        let delivery = async {
            while running.inflight.is_some() {
                let outgoing = crate::select! {
                    () = responder.cancelled() => return Ok(false),
                    outgoing = running.next() => outgoing?,
                };
                let last_len = running.inflight.is_none().then(|| outgoing.len());
                let on_wait = || last_len.into_iter().for_each(|len| slot.begin_reply(len));
                if responder.send(outgoing, on_wait).await.is_none() {
                    return Ok(false);
                }
            }
            Ok(true)
        };
        let delivery = self.while_authorized(credentials, pin!(delivery)).await;
        delivery.unwrap_or_else(|| {
            responder.interrupt(Response::TicketExpired, CloseCode::CALL_TICKET_EXPIRED);
            Ok(false)
        })
    }
}

fn refusal_of(state: CallState) -> Option<CallRefusal> {
    match state {
        CallState::Refused(refusal) => Some(refusal),
        _ => None,
    }
}

/// A function that has started.
struct RunningCall<'a> {
    responses: CatchUnwind<AssertUnwindSafe<BoxStream<'static, Outgoing>>>,
    /// Counts the call until the function has produced its last response.
    inflight: Option<Inflight<'a>>,
}

impl RunningCall<'_> {
    /// Returns the next response. Cancel safe.
    async fn next(&mut self) -> Result<Outgoing, Panic> {
        let outgoing = self.responses.next().await.transpose()?;
        let outgoing = outgoing.unwrap_or_else(|| Response::End.into());
        if let Some(inflight) = self
            .inflight
            .take_if(|_| outgoing.response != Response::Item)
        {
            inflight.finish(&outgoing.response);
        }
        Ok(outgoing)
    }

    /// Runs the function to its end, and discards its responses.
    async fn complete(&mut self) -> Result<(), Panic> {
        while self.inflight.is_some() {
            self.next().await?;
        }
        Ok(())
    }
}
