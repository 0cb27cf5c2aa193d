//! Sends the responses to one call, on a shared or a dedicated stream.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Duration;
use smalti_base::wire::CloseCode;
use smalti_messaging::datum::Datum;
use smalti_messaging::functions::handler_stream::CallEvent;
use smalti_messaging::functions::{CallId, Message, PAYLOAD_LEN_MAX, Response};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::call::FunctionProtocol;
use super::error::payload;
use crate::connections::link::LinkSender;
use crate::encoder::MessageEncoder;
use crate::runtime::{Connection, oneshot};
use crate::task::Tasks;

/// The time for which the end of a call waits while no packet arrives from its caller.
const FINAL_ACK_TIMEOUT: Duration = Duration::from_secs(5);

/// A response, and its payload if it has one.
#[derive(Debug)]
pub(super) struct Outgoing {
    pub(super) response: Response,
    pub(super) payload: Option<Bytes>,
}

impl From<Response> for Outgoing {
    fn from(response: Response) -> Self {
        Self {
            response,
            payload: None,
        }
    }
}

impl Outgoing {
    /// Encodes `datum`. An encoding error is logged, and the caller is sent the reason instead.
    pub(super) fn new(response: Response, encoder: &MessageEncoder, datum: &impl Datum) -> Self {
        match payload(encoder, datum) {
            Ok(payload) => Self {
                response,
                payload: Some(payload),
            },
            Err(error) => {
                tracing::error!(%error, "failed to encode a reply");
                Response::Unencodable(error.to_string().into()).into()
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        self.payload.as_ref().map_or(0, Bytes::len)
    }
}

/// The calls whose callers have yet to open a stream for the responses, by their token.
#[derive(Default)]
pub(super) struct MovedCalls {
    next_token: u64,
    pub(super) calls: BTreeMap<(PeerId, u64), oneshot::Sender<LinkSender<FunctionProtocol>>>,
}

/// An event of a call for its shared stream.
pub(super) struct CallReport {
    pub(super) id: CallId,
    pub(super) event: CallEvent,
    /// The room that a reply occupies until it is written.
    pub(super) room: Option<OwnedSemaphorePermit>,
}

/// The handler's end of a shared stream, as its calls see it.
pub(super) struct Outbox {
    pub(super) connection: Arc<dyn Connection>,
    pub(super) reports: mpsc::UnboundedSender<CallReport>,
    /// Limits the bytes of the unwritten replies. A further reply waits in its task.
    pub(super) room: Arc<Semaphore>,
    pub(super) moved: Arc<Mutex<MovedCalls>>,
}

/// A call on a shared stream. If it is dropped, the caller learns that the outcome is unknown.
pub(super) struct SharedResponder {
    outbox: Arc<Outbox>,
    id: CallId,
    /// Ends if the caller cancels the call, or if the stream is lost.
    cancelled: oneshot::ReplyReceiver<()>,
    token: Option<u64>,
    has_ended: bool,
}

impl SharedResponder {
    /// Returns a responder, and the value whose drop cancels its call.
    pub(super) fn new(outbox: Arc<Outbox>, id: CallId) -> (Self, oneshot::Sender<()>) {
        let (cancel, cancelled) = oneshot::channel();
        let token = None;
        let has_ended = false;
        (
            Self {
                outbox,
                id,
                cancelled,
                token,
                has_ended,
            },
            cancel,
        )
    }

    fn emit(&mut self, event: CallEvent, room: Option<OwnedSemaphorePermit>) {
        if self.has_ended {
            return;
        }
        self.has_ended = matches!(event, CallEvent::Answered(..) | CallEvent::Fetched);
        let id = self.id;
        // If the stream is lost, the caller notices that itself.
        let _ = self.outbox.reports.send(CallReport { id, event, room });
    }

    /// Ends the call with a response that has no payload, unless the call has already ended.
    fn end(&mut self, response: Response) {
        self.emit(CallEvent::Answered(response, Bytes::new()), None);
    }

    /// Queues the only response. Returns `None` if the call is cancelled first.
    async fn answer(&mut self, outgoing: Outgoing, on_wait: impl FnOnce()) -> Option<()> {
        let room = &self.outbox.room;
        let len = outgoing.len() as u32;
        let permit = match room.clone().try_acquire_many_owned(len) {
            Ok(permit) => permit,
            Err(_) => {
                on_wait();
                crate::select! {
                    _ = &mut self.cancelled => return None,
                    permit = Box::pin(room.clone().acquire_many_owned(len)) => permit.ok()?,
                }
            }
        };
        let payload = outgoing.payload.unwrap_or_default();
        self.emit(
            CallEvent::Answered(outgoing.response, payload),
            Some(permit),
        );
        Some(())
    }

    /// Waits until the caller has opened a stream. Returns `None` if the call is cancelled first.
    async fn move_away(&mut self) -> Option<LinkSender<FunctionProtocol>> {
        let (sender, fetched) = oneshot::channel();
        let token = {
            let mut moved = self.outbox.moved.lock().ignore_poison();
            let token = moved.next_token;
            moved.next_token += 1;
            moved
                .calls
                .insert((self.outbox.connection.peer(), token), sender);
            token
        };
        self.token = Some(token);
        self.emit(CallEvent::Moved(token), None);
        let link = crate::select! {
            link = fetched => link.ok()?,
            _ = &mut self.cancelled => return None,
        };
        self.emit(CallEvent::Fetched, None);
        Some(link)
    }
}

impl Drop for SharedResponder {
    fn drop(&mut self) {
        if let Some(token) = self.token {
            let calls = &mut self.outbox.moved.lock().ignore_poison().calls;
            calls.remove(&(self.outbox.connection.peer(), token));
        }
        self.end(Response::Aborted);
    }
}

pub(super) enum Responder {
    Shared(SharedResponder),
    Own(Box<LinkSender<FunctionProtocol>>),
}

impl Responder {
    pub(super) fn rtt(&self) -> Duration {
        match self {
            Self::Shared(shared) => shared.outbox.connection.rtt(),
            Self::Own(sender) => sender.connection().rtt(),
        }
    }

    /// Reports that the caller's tickets have been validated.
    pub(super) fn report_validated(&mut self) {
        if let Self::Shared(shared) = self {
            shared.emit(CallEvent::Validated, None);
        }
    }

    /// Waits until the caller has cancelled the call or is unreachable. Must not be called again
    /// after that.
    pub(super) async fn cancelled(&mut self) {
        match self {
            Self::Shared(shared) => drop((&mut shared.cancelled).await),
            // The stream is not finished yet, so only the caller can stop it.
            Self::Own(sender) => drop(sender.stopped().await),
        }
    }

    /// Sends a response, and returns `None` if the call is lost. Calls `on_wait` unless the
    /// response is certain to be sent without waiting.
    pub(super) async fn send(&mut self, outgoing: Outgoing, on_wait: impl FnOnce()) -> Option<()> {
        let is_small = outgoing.response.fits_shared_stream(outgoing.len());
        match self {
            Self::Shared(shared) if is_small => shared.answer(outgoing, on_wait).await,
            _ => {
                on_wait();
                Box::pin(self.send_on_own_stream(outgoing)).await
            }
        }
    }

    async fn send_on_own_stream(&mut self, outgoing: Outgoing) -> Option<()> {
        let sender = loop {
            match self {
                Self::Shared(shared) => *self = Self::Own(Box::new(shared.move_away().await?)),
                Self::Own(sender) => break sender,
            }
        };
        sender.queue(&Message::Response(outgoing.response)).ok()?;
        match outgoing.payload {
            Some(payload) => sender.send_payload(payload, PAYLOAD_LEN_MAX).await.ok(),
            None => sender.flush().await.ok(),
        }
    }

    /// Ends the call with `response` on a shared stream, and otherwise with `code`. A reset can
    /// interrupt a reply, and discards the replies that are still buffered.
    pub(super) fn interrupt(&mut self, response: Response, code: CloseCode) {
        match self {
            Self::Shared(shared) => shared.end(response),
            Self::Own(sender) => sender.reset(code),
        }
    }

    /// Sends a last response, if there is one, and holds the connection open until the caller has
    /// acknowledged the call's stream.
    pub(super) async fn finish(mut self, last: Option<Response>, tasks: &Tasks) {
        // If the response is lost, the caller reports an unknown outcome.
        if let Some(response) = last {
            let send = self.send(response.into(), || ());
            let sent = tasks
                .timeout(FINAL_ACK_TIMEOUT, "end of a call", send)
                .await;
            if sent.flatten().is_none() {
                return;
            }
        }
        let Self::Own(sender) = &mut self else {
            return;
        };
        sender.finish();
        // On a slow link, the replies that the transport has buffered can take much longer.
        let mut received = None;
        while received != Some(sender.connection().received()) {
            received = Some(sender.connection().received());
            let acknowledged = tasks.timeout(FINAL_ACK_TIMEOUT, "end of a call", sender.stopped());
            if acknowledged.await.is_some() {
                return;
            }
        }
    }
}
