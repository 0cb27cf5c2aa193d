//! Drives the handler's end of a shared stream.

use std::sync::Arc;

use bytes::Bytes;
use smalti_base::Machine;
use smalti_base::id::PeerId;
use smalti_base::time::Instant;
use smalti_base::wire::CloseCode;
use smalti_messaging::functions::admission::RequestProgress;
use smalti_messaging::functions::handler_stream::{
    CallEvent, HandlerInput, HandlerOutput, HandlerStream, ReceivedCall, UNSENT_MAX,
};
use smalti_messaging::functions::{CallRefusal, IdMap, Response};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::call::{FunctionProtocol, READ_BATCH, unexpected_message};
use super::handle::Functions;
use super::responder::{CallReport, Outbox, Responder, SharedResponder};
use super::serving::{Admitted, IncomingCall, RequestPayload};
use crate::connections::LinkError;
use crate::connections::link::{Link, LinkReceiver, LinkSender};
use crate::runtime::coop::yield_now;
use crate::runtime::{Reservation, oneshot};
use crate::task::optional;

/// The estimated memory of the stream and its task, in bytes.
const OVERHEAD: usize = 8 << 10;

/// The driver of a [`HandlerStream`].
struct InboundCalls {
    functions: Functions,
    machine: HandlerStream,
    sender: LinkSender<FunctionProtocol>,
    receiver: LinkReceiver<FunctionProtocol>,
    outbox: Arc<Outbox>,
    reports: mpsc::UnboundedReceiver<CallReport>,
    /// The room that the queued replies occupy.
    occupied: Option<OwnedSemaphorePermit>,
    /// Removing a sender cancels its call.
    cancellers: IdMap<oneshot::Sender<()>>,
}

/// Serves a shared stream until its caller ends it, or until it exceeds the budget of its peer.
pub(super) async fn serve(
    functions: Functions,
    link: Link<FunctionProtocol>,
    charge: Reservation<PeerId>,
) {
    let connection = link.guard().connection().clone();
    let (reporter, reports) = mpsc::unbounded_channel();
    let outbox = Arc::new(Outbox {
        connection,
        reports: reporter,
        room: Arc::new(Semaphore::new(UNSENT_MAX)),
        moved: functions.0.moved.clone(),
    });
    let (sender, receiver) = link.split();
    let mut inbound = InboundCalls {
        functions,
        machine: HandlerStream::default(),
        sender,
        receiver,
        outbox,
        reports,
        occupied: None,
        cancellers: IdMap::default(),
    };
    let is_evicted = crate::select! {
        () = charge.evicted() => true,
        _ = inbound.run(&charge) => false,
    };
    if is_evicted {
        inbound.sender.reset(CloseCode::TOO_MANY);
    }
}

impl InboundCalls {
    async fn run(&mut self, charge: &Reservation<PeerId>) -> Result<(), LinkError> {
        let mut reports = Vec::new();
        let mut read = 0;
        loop {
            let unsent = self.sender.unsent();
            let buffered = self.receiver.buffered() + self.machine.validating_len();
            charge.set_cost(unsent + buffered + OVERHEAD);
            let may_read = self.machine.may_read(unsent);
            crate::select! {
                _ = self.reports.recv_many(&mut reports, usize::MAX) => {
                    let now = self.now();
                    reports.drain(..).try_for_each(|report| self.report(now, report))?;
                },
                flushed = optional((unsent > 0).then(|| self.sender.flush())) => {
                    flushed?;
                    self.occupied = None;
                },
                message = optional(may_read.then(|| self.receiver.recv())) => {
                    let Some(first) = message? else { return Ok(()) };
                    let now = self.now();
                    self.handle(now, HandlerInput::Received(first))?;
                    read += 1;
                    while read < READ_BATCH && let Some(message) = self.receiver.try_recv()? {
                        self.handle(now, HandlerInput::Received(message))?;
                        read += 1;
                    }
                    if read == READ_BATCH {
                        read = 0;
                        yield_now().await;
                    }
                },
            }
        }
    }

    fn now(&self) -> Instant {
        self.functions.0.tasks.runtime().now()
    }

    fn report(&mut self, now: Instant, report: CallReport) -> Result<(), LinkError> {
        match (&mut self.occupied, report.room) {
            (Some(occupied), Some(room)) => occupied.merge(room),
            (occupied @ None, room) => *occupied = room,
            (Some(_), None) => {}
        }
        self.handle(now, HandlerInput::Call(report.id, report.event))
    }

    fn handle(&mut self, now: Instant, input: HandlerInput) -> Result<(), LinkError> {
        let mut next = Some(input);
        while let Some(input) = next.take() {
            self.machine.handle(now, input);
            while let Some(output) = self.machine.poll_output() {
                match output {
                    // An input starts at most one call.
                    HandlerOutput::Start(call) => {
                        let id = call.id;
                        let event = self.start(now, call).unwrap_or_else(|refusal| {
                            Some(CallEvent::Answered(
                                Response::Refused(refusal),
                                Bytes::new(),
                            ))
                        });
                        next = event.map(|event| HandlerInput::Call(id, event));
                    }
                    HandlerOutput::Release(id) => drop(self.cancellers.remove(id)),
                    HandlerOutput::Send(message) => self.sender.queue(&message)?,
                    HandlerOutput::Violation => {
                        return Err(self.receiver.violation(unexpected_message()));
                    }
                }
            }
        }
        Ok(())
    }

    /// Spawns the task of a call, and returns the event that the call has already reached.
    fn start(
        &mut self,
        now: Instant,
        received: ReceivedCall,
    ) -> Result<Option<CallEvent>, CallRefusal> {
        let ReceivedCall {
            id,
            call,
            request,
            may_validate,
        } = received;
        let server = self.functions.server(&call)?;
        let caller = self.sender.peer();
        let is_authorized = server.is_authorized(&caller);
        let admitted = match is_authorized {
            true => server
                .admit(now, caller, &call, RequestProgress::Received)
                .map(Admitted::Yes),
            false if may_validate => Ok(Admitted::NotYet(now, None)),
            false => Err(CallRefusal::Busy),
        };
        let admitted = admitted.inspect_err(|_| server.count_refusal())?;
        let (responder, canceller) = SharedResponder::new(self.outbox.clone(), id);
        self.cancellers.insert(id, canceller);
        let incoming = IncomingCall {
            caller,
            call,
            request: RequestPayload::Received(request),
            admitted,
        };
        let task = server.serve(incoming, Responder::Shared(responder));
        self.functions.0.tasks.spawn("serve a call", task);
        Ok(is_authorized.then_some(CallEvent::Validated))
    }
}
