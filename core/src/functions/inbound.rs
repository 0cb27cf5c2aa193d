//! The handler's end of a shared stream.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use smalti_base::wire::CloseCode;
use smalti_messaging::functions::{
    CALL_LEN_MAX, Call, CallId, CallRefusal, Message, Response, SHARED_LEN_MAX,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::call::FunctionProtocol;
use super::handle::Functions;
use super::responder::{CallEvent, Outbox, Outgoing, Responder, SharedResponder};
use super::serving::{Admitted, IncomingCall, RequestPayload};
use crate::connections::LinkError;
use crate::connections::link::{Link, LinkReceiver, LinkSender, linger_expired};
use crate::runtime::coop::yield_now;
use crate::runtime::{Reservation, oneshot};
use crate::task::optional;
use smalti_base::id::PeerId;

/// The estimated memory of the stream and its task, in bytes.
const OVERHEAD: usize = 8 << 10;
/// The size in bytes of the unsent responses at which no further call is read.
const UNSENT_MAX: usize = 1 << 20;
/// The maximum number of calls that wait for the validation of their caller's tickets.
const VALIDATING_MAX: usize = 256;
/// The number of messages after which the reader lets their calls run. The caller can then process
/// the first replies while this node serves the remaining calls.
const READ_BATCH: u64 = 32;

/// The calls that a peer has sent on one shared stream.
struct InboundCalls {
    functions: Functions,
    sender: LinkSender<FunctionProtocol>,
    receiver: LinkReceiver<FunctionProtocol>,
    outbox: Arc<Outbox>,
    events: mpsc::UnboundedReceiver<(CallId, CallEvent)>,
    /// The room that the queued replies occupy.
    occupied: Vec<OwnedSemaphorePermit>,
    /// The unanswered calls. Removing one cancels it.
    calls: BTreeMap<CallId, oneshot::Sender<()>>,
    /// The lowest id that the next call may have.
    unread: CallId,
    /// Has a clone for each call that counts towards no limit of its handler yet.
    validating: Arc<()>,
}

/// Serves a shared stream until it ends, exceeds the budget of its peer, or the node has drained.
pub(super) async fn serve(
    functions: Functions,
    link: Link<FunctionProtocol>,
    charge: Reservation<PeerId>,
) {
    let (connection, (sender, events)) =
        (link.guard().connection().clone(), mpsc::unbounded_channel());
    let outbox = Arc::new(Outbox {
        connection: connection.clone(),
        events: sender,
        room: Arc::new(Semaphore::new(UNSENT_MAX)),
        moved: functions.0.moved.clone(),
    });
    let (sender, receiver) = link.split();
    let (calls, unread, validating) = (BTreeMap::new(), 0, Arc::default());
    let mut inbound = InboundCalls {
        functions,
        sender,
        receiver,
        outbox,
        events,
        occupied: Vec::new(),
        calls,
        unread,
        validating,
    };
    let shared = inbound.functions.0.clone();
    // A caller that is alive may use the rest of the grace period to receive its replies.
    let is_unresponsive = async {
        let mut received = None;
        while received != Some(connection.received()) {
            received = Some(connection.received());
            linger_expired(
                shared.tasks.clone(),
                shared.drained.clone(),
                connection.clone(),
            )
            .await;
        }
    };
    let is_evicted = crate::select! {
        () = charge.evicted() => true,
        () = is_unresponsive => false,
        _ = inbound.run(&charge) => false,
    };
    if is_evicted {
        inbound.sender.reset(CloseCode::TOO_MANY);
    }
}

impl InboundCalls {
    async fn run(&mut self, charge: &Reservation<PeerId>) -> Result<(), LinkError> {
        let mut drained = pin!(self.functions.0.drained.clone().cancelled_owned());
        let (mut events, mut read) = (Vec::new(), 0_u64);
        loop {
            let (unsent, validating) = (
                self.sender.unsent(),
                Arc::strong_count(&self.validating) - 1,
            );
            charge
                .set_cost(unsent + self.receiver.buffered() + validating * CALL_LEN_MAX + OVERHEAD);
            crate::select! {
                _ = self.events.recv_many(&mut events, usize::MAX) => {
                    events.drain(..).try_for_each(|(id, it)| self.answer(id, it))?;
                },
                () = drained.as_mut() => break,
                flushed = optional((unsent > 0).then(|| self.sender.flush())) => {
                    flushed?;
                    self.occupied.clear();
                },
                message = optional((unsent < UNSENT_MAX).then(|| self.receiver.recv())) => {
                    let Some(message) = message? else { return Ok(()) };
                    self.handle(message)?;
                    read += 1;
                    if read.is_multiple_of(READ_BATCH) {
                        yield_now().await;
                    }
                },
            }
        }
        while let Ok((id, event)) = self.events.try_recv() {
            self.answer(id, event)?;
        }
        self.sender
            .send(&Message::Closed {
                unread: self.unread,
            })
            .await?;
        self.sender.finish();
        self.sender.stopped().await.map(drop)
    }

    fn handle(&mut self, message: Message) -> Result<(), LinkError> {
        match message {
            // The size in the header determines the capacity that the call uses.
            Message::Start { id, call, request }
                if (self.unread..CallId::MAX).contains(&id)
                    && request.len() == call.len as usize
                    && request.len() <= SHARED_LEN_MAX =>
            {
                self.unread = id + 1;
                if let Err(refusal) = self.start(id, call, request) {
                    self.queue(id, Response::Refused(refusal).into())?;
                }
            }
            Message::Cancel(id) => drop(self.calls.remove(&id)),
            _ => {
                let error = "unexpected message on a shared stream of calls".to_owned();
                return Err(self.receiver.violation(LinkError::Violation(error)));
            }
        }
        Ok(())
    }

    fn start(&mut self, id: CallId, call: Box<Call>, request: Bytes) -> Result<(), CallRefusal> {
        let (server, caller) = (self.functions.server(&call)?, self.sender.peer());
        let arrived = self.functions.0.tasks.runtime().now();
        let admitted = match server.is_authorized(&caller) {
            true => server.admit(arrived, &call).map(Admitted::Yes),
            false if Arc::strong_count(&self.validating) > VALIDATING_MAX => Err(CallRefusal::Busy),
            false => Ok(Admitted::NotYet(arrived, Box::new(self.validating.clone()))),
        };
        let admitted = admitted.inspect_err(|_| server.count_refusal())?;
        let (responder, cancel) = SharedResponder::new(self.outbox.clone(), id);
        self.calls.insert(id, cancel);
        let responder = Responder::Shared(responder);
        let incoming = IncomingCall {
            caller,
            call,
            request: RequestPayload::Received(request),
            admitted,
        };
        (self.functions.0.tasks).spawn("serve a call", server.serve(incoming, responder));
        Ok(())
    }

    /// Queues the response to a call, unless the caller has cancelled it.
    fn answer(&mut self, id: CallId, event: CallEvent) -> Result<(), LinkError> {
        match event {
            CallEvent::Moved(token) => self.sender.queue(&Message::Moved { id, token }),
            CallEvent::Answered(outgoing, room) if self.calls.remove(&id).is_some() => {
                self.occupied.extend(room);
                self.queue(id, outgoing)
            }
            _ => {
                self.calls.remove(&id);
                Ok(())
            }
        }
    }

    fn queue(
        &mut self,
        id: CallId,
        Outgoing { response, payload }: Outgoing,
    ) -> Result<(), LinkError> {
        let payload = payload.unwrap_or_default();
        self.sender.queue(&Message::Answer {
            id,
            response,
            payload,
        })
    }
}
