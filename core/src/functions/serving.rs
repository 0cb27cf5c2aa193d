//! The handler's side of a call: admission, the deadline and the replies.

use std::any::Any;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::{Pin, pin};
use std::sync::Arc;

use futures_core::Stream;
use futures_util::{StreamExt, stream};
use smalti_base::id::{Digest, FunctionId, PeerId};
use smalti_base::text;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::CloseCode;
use smalti_discovery::EntryVersion;
use smalti_messaging::datum::Datum;
use smalti_messaging::functions::{Call, CallRefusal, Message, PAYLOAD_LEN_MAX};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, TryAcquireError};

use super::call;
use super::call::{FunctionProtocol, IncomingCall, OutgoingMessage, Serve, end, refuse};
use super::handle::Functions;
use super::stats::HandlerCounters;
use crate::connections::Permit;
use crate::connections::link::{LinkReceiver, LinkSender};
use crate::encoder::MessageEncoder;
use crate::meters::{FunctionMeter, FunctionRole};
use crate::runtime::BoxFuture;
use crate::task::Tasks;
use crate::tickets::{Gate, while_admitted};

/// The maximum total size of the requests that a handler holds, in KiB.
const REQUESTS_KIB: usize = 64 << 10;
/// The maximum duration of a call, regardless of the caller's timeout.
const CALL_TIME_MAX: Duration = Duration::from_secs(24 * 3_600);
/// The timeout for validating a caller's tickets, after which the call is refused as busy.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);
/// The time before its deadline at which a call leaves the queue, in addition to two round trips.
const REFUSAL_MARGIN: Duration = Duration::from_millis(50);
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
    /// The version of the caller's tickets when it sent the call.
    tickets: Option<EntryVersion>,
}

/// The settings of a handler.
#[derive(Clone, Copy, Debug)]
pub(super) struct HandlerSettings {
    pub(super) max_concurrent: usize,
    pub(super) max_waiting: usize,
    pub(super) runs_to_completion: bool,
    pub(super) is_streaming: bool,
}

impl Default for HandlerSettings {
    fn default() -> Self {
        Self {
            max_concurrent: 256,
            max_waiting: 1_024,
            runs_to_completion: false,
            is_streaming: false,
        }
    }
}

/// The payload of a panic in the function.
type Panic = Box<dyn Any + Send>;

/// The state of a served function.
pub(super) struct FunctionServer<Q, F> {
    tasks: Tasks,
    function: FunctionId,
    settings: HandlerSettings,
    /// The combined schema digest of the function's types.
    schema: Digest,
    reply_encoder: MessageEncoder,
    /// Errors are rare, so the replies must not use up their checks.
    error_encoder: MessageEncoder,
    gate: Option<Gate>,
    run: F,
    /// Limits the admitted calls, both running and queued.
    admitted: Arc<Semaphore>,
    running: Arc<Semaphore>,
    requests: Arc<Semaphore>,
    meter: Arc<FunctionMeter>,
    pub(super) counters: Arc<HandlerCounters>,
    request: PhantomData<fn(Q)>,
}

/// The permits that a call holds until it ends.
struct CallPermits {
    /// The permits for an admitted call and for the size of its request.
    _admission: (OwnedSemaphorePermit, OwnedSemaphorePermit),
    /// The permit for a running call.
    _running: OwnedSemaphorePermit,
}

impl<Q, F, S, R, E> FunctionServer<Q, F>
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
        settings: HandlerSettings,
        gate: Option<Gate>,
        run: F,
    ) -> Arc<Self> {
        let tasks = functions.0.tasks.clone();
        let max_running = settings.max_concurrent.clamp(1, Semaphore::MAX_PERMITS / 2);
        let max_waiting = settings.max_waiting.min(Semaphore::MAX_PERMITS / 2);
        Arc::new(Self {
            reply_encoder: MessageEncoder::new(&**tasks.runtime()),
            error_encoder: MessageEncoder::new(&**tasks.runtime()),
            tasks,
            function,
            settings,
            schema: call::schema::<Q, R, E>(),
            gate,
            run,
            admitted: Arc::new(Semaphore::new(max_running + max_waiting)),
            running: Arc::new(Semaphore::new(max_running)),
            requests: Arc::new(Semaphore::new(REQUESTS_KIB)),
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

    fn until_deadline<T>(
        &self,
        deadline: Instant,
        future: impl Future<Output = T>,
    ) -> impl Future<Output = Option<T>> {
        self.tasks.timeout_at(deadline, "end of a call", future)
    }

    async fn handle_call(self: Arc<Self>, incoming: IncomingCall) {
        let IncomingCall {
            caller,
            call,
            mut sender,
            mut receiver,
            mut permit,
        } = incoming;
        let arrived = self.now();
        let deadline = arrived + call.left.min(CALL_TIME_MAX);
        // The caller knows that a queued call has not run only if it receives the refusal in time.
        let margin = 2 * sender.connection().rtt() + (call.left / 10).min(REFUSAL_MARGIN);
        let admission = self.admit(
            (caller, deadline - margin),
            &call,
            &mut receiver,
            &mut permit,
        );
        let admitted_call = crate::select! {
            // The caller has cancelled the call.
            _ = sender.stopped() => return,
            admitted_call = self.until_deadline(deadline, admission) => admitted_call,
        };
        let (request, permits) = match admitted_call {
            Some(Ok(Some(admitted_call))) => admitted_call,
            Some(Err(refusal)) => {
                self.meter.record_rejection();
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
            tickets: call.tickets,
        };
        self.run_call(request, context, permits, sender).await;
    }

    /// Reads the request and waits for a slot. Returns `None` if the caller does not send the
    /// request.
    async fn admit(
        &self,
        (caller, queue_until): (PeerId, Instant),
        call: &Call,
        receiver: &mut LinkReceiver<FunctionProtocol>,
        permit: &mut Option<Permit>,
    ) -> Result<Option<(Q, CallPermits)>, CallRefusal> {
        self.authorize(&caller, call.tickets).await?;
        // Bytes of another encoding could be misinterpreted without an error.
        if call.schema != self.schema {
            return Err(CallRefusal::IncompatibleSchema);
        }
        if !call.may_wait && self.running.available_permits() == 0 {
            return Err(CallRefusal::Busy);
        }
        let admission = self.admitted.clone().try_acquire_owned();
        let admission = admission.map_err(|_| CallRefusal::Busy)?;
        let len = (call.len as usize).min(PAYLOAD_LEN_MAX);
        // Every call counts for at least 1 KiB.
        let kib = u32::try_from(len / 1_024 + 1).unwrap_or(u32::MAX);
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
        let request = Q::decode(bytes)
            .map_err(|error| CallRefusal::Undecodable(text::escape(&error.to_string())))?;
        // The semaphore is closed when the handler stops. The caller then tries another handler.
        let running = match self.running.clone().try_acquire_owned() {
            Ok(running) if !self.running.is_closed() => running,
            Err(TryAcquireError::NoPermits) if !call.may_wait => return Err(CallRefusal::Busy),
            _ => {
                let running =
                    self.until_deadline(queue_until, self.running.clone().acquire_owned());
                let running = running.await.ok_or(CallRefusal::QueueTimeout)?;
                running.map_err(|_| CallRefusal::UnknownFunction)?
            }
        };
        // The caller's ticket may have expired while the call was queued.
        self.authorize(&caller, call.tickets).await?;
        let permits = CallPermits {
            _admission: (admission, held),
            _running: running,
        };
        Ok(Some((request, permits)))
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
        mut future: Pin<&mut impl Future<Output = T>>,
    ) -> Option<T> {
        loop {
            let output = while_admitted(self.gate.as_ref(), &call.caller, future.as_mut()).await;
            if output.is_some() {
                return output;
            }
            // The caller may have added a ticket before the call, and this node may not have
            // validated it yet. Pause the call until the caller's current tickets have been
            // validated.
            self.authorize(&call.caller, call.tickets).await.ok()?;
        }
    }

    /// Runs the function and returns its replies. A panic ends the stream.
    fn replies(
        &self,
        request: Q,
        context: CallContext,
    ) -> impl Stream<Item = Result<Result<R, E>, Panic>> + Send {
        let started = async move { (self.run)(request, context) };
        AssertUnwindSafe(stream::once(started).flatten()).catch_unwind()
    }

    /// Runs the function until the caller cancels the call, or to completion if so configured.
    async fn run_call(
        &self,
        request: Q,
        context: CallContext,
        permits: CallPermits,
        mut sender: LinkSender<FunctionProtocol>,
    ) {
        let started = self.now();
        let ends_at = match self.settings.runs_to_completion {
            true => started + CALL_TIME_MAX,
            false => context.deadline,
        };
        let replies = self.replies(request, context);
        let delivery = self.send_replies(&mut sender, replies, &context);
        let delivery = self.until_deadline(ends_at, delivery).await;
        drop(permits);
        match delivery {
            Some(Ok(true)) => {
                self.meter.record(self.now().since(started));
                end(&mut sender, &self.tasks).await;
            }
            Some(Err(panic)) => {
                if let Some(Ok(())) = self
                    .until_deadline(
                        context.deadline,
                        OutgoingMessage::NO_REPLY.send_to(&mut sender),
                    )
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
    /// If the caller cancels the call or the caller's ticket expires, the function's future is
    /// dropped, unless the function runs to completion.
    async fn send_replies(
        &self,
        sender: &mut LinkSender<FunctionProtocol>,
        replies: impl Stream<Item = Result<Result<R, E>, Panic>>,
        call: &CallContext,
    ) -> Result<bool, Panic> {
        let deadline = call.deadline;
        let mut replies = pin!(replies);
        let mut inflight = Some(self.counters.start(self.function));
        let mut is_wanted = true;
        while is_wanted || self.settings.runs_to_completion {
            let reply = if is_wanted {
                let next = async {
                    crate::select! {
                        // This half of the stream is not finished yet, so `stopped` completes only
                        // if the caller has cancelled the call or is unreachable.
                        _ = sender.stopped() => None,
                        reply = replies.next() => Some(reply),
                    }
                };
                let next = self.while_authorized(call, pin!(next)).await;
                let Some(reply) = reset_if_expired(next, sender).flatten() else {
                    is_wanted = false;
                    continue;
                };
                reply
            } else {
                replies.next().await
            };
            let reply = reply.transpose()?;
            let outgoing = match reply {
                Some(Ok(reply)) if self.settings.is_streaming => {
                    OutgoingMessage::new(Message::Item, &self.reply_encoder, &reply)
                }
                Some(Ok(reply)) => OutgoingMessage::new(Message::Last, &self.reply_encoder, &reply),
                Some(Err(error)) => {
                    OutgoingMessage::new(Message::Failed, &self.error_encoder, &error)
                }
                None => OutgoingMessage {
                    message: Message::End,
                    payload: None,
                },
            };
            let is_last = outgoing.message != Message::Item;
            if let Some(inflight) = inflight.take_if(|_| is_last) {
                inflight.finish(&outgoing.message);
            }
            if is_wanted {
                let until = match is_last {
                    true => deadline.min(self.now() + transfer_timeout(outgoing.len())),
                    false => deadline,
                };
                let sending = self.until_deadline(until, outgoing.send_to(sender));
                let sent = self.while_authorized(call, pin!(sending)).await;
                is_wanted = matches!(reset_if_expired(sent, sender), Some(Some(Ok(()))));
            }
            if is_last {
                return Ok(is_wanted);
            }
        }
        Ok(false)
    }
}

impl<Q, F, S, R, E> Serve for FunctionServer<Q, F>
where
    Q: Datum,
    R: Datum,
    E: Datum,
    F: Fn(Q, CallContext) -> S + Send + Sync + 'static,
    S: Stream<Item = Result<R, E>> + Send + 'static,
{
    fn serve(self: Arc<Self>, incoming: IncomingCall) -> BoxFuture<'static, ()> {
        Box::pin(self.handle_call(incoming))
    }

    fn close(&self) {
        self.running.close();
    }
}

/// Notifies the caller if `output`, the result of `while_authorized`, reports an expired ticket.
///
/// The notification is a stream reset, because a reset can interrupt a reply and discards the
/// replies that are still buffered.
fn reset_if_expired<T>(output: Option<T>, sender: &mut LinkSender<FunctionProtocol>) -> Option<T> {
    if output.is_none() {
        sender.reset(CloseCode::CALL_TICKET_EXPIRED);
    }
    output
}
