//! Sends the responses to one call, on a shared stream or on a stream of its own.

use std::sync::Arc;

use bytes::Bytes;
use smalti_base::text;
use smalti_base::time::Duration;
use smalti_base::wire::CloseCode;
use smalti_messaging::datum::Datum;
use smalti_messaging::functions::{CallId, Message, PAYLOAD_LEN_MAX, Response, SHARED_LEN_MAX};
use tokio::sync::mpsc;

use super::call::FunctionProtocol;
use super::error::payload;
use crate::connections::link::LinkSender;
use crate::connections::{ConnectionGuard, LinkError};
use crate::encoder::MessageEncoder;
use crate::runtime::oneshot;
use crate::task::Tasks;

/// The time within which a caller must acknowledge the last message of a call.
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
                Response::Unencodable(text::escape(&error.to_string())).into()
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        self.payload.as_ref().map_or(0, Bytes::len)
    }
}

/// The handler's end of a shared stream, as its calls see it.
pub(super) struct Outbox {
    pub(super) connection: ConnectionGuard,
    /// Receives one item for each call, which is `None` if the call has moved to another stream.
    pub(super) responses: mpsc::UnboundedSender<(CallId, Option<Outgoing>)>,
}

/// A call on a shared stream. If it is dropped, the caller learns that the outcome is unknown.
pub(super) struct SharedResponder {
    pub(super) outbox: Arc<Outbox>,
    pub(super) id: CallId,
    /// Ends if the caller cancels the call, or if the stream is lost.
    pub(super) cancelled: oneshot::ReplyReceiver<()>,
    pub(super) is_answered: bool,
}

impl SharedResponder {
    fn answer(&mut self, outgoing: Option<Outgoing>) {
        if !std::mem::replace(&mut self.is_answered, true) {
            // If the stream is lost, the caller notices that itself.
            let _ = self.outbox.responses.send((self.id, outgoing));
        }
    }
}

impl Drop for SharedResponder {
    fn drop(&mut self) {
        self.answer(Some(Response::Aborted.into()));
    }
}

pub(super) enum Responder {
    Shared(SharedResponder),
    Own(LinkSender<FunctionProtocol>),
}

impl Responder {
    pub(super) fn rtt(&self) -> Duration {
        match self {
            Self::Shared(shared) => shared.outbox.connection.connection().rtt(),
            Self::Own(sender) => sender.connection().rtt(),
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

    /// Returns whether `outgoing` is sent without waiting.
    pub(super) fn is_immediate(&self, outgoing: &Outgoing) -> bool {
        let is_small = outgoing.response != Response::Item && outgoing.len() <= SHARED_LEN_MAX;
        is_small && matches!(self, Self::Shared(_))
    }

    /// Sends a response. Large and streamed replies would delay other calls, so they move the call
    /// to a stream of its own.
    pub(super) async fn send(&mut self, outgoing: Outgoing) -> Result<(), LinkError> {
        let is_immediate = self.is_immediate(&outgoing);
        if let Self::Shared(shared) = self {
            if is_immediate {
                shared.answer(Some(outgoing));
                return Ok(());
            }
            let (mut sender, _) = shared.outbox.connection.open().await?.split();
            // The caller cannot stop the stream until it has received this message.
            sender.send(&Message::Moved(shared.id)).await?;
            shared.answer(None);
            *self = Self::Own(sender);
        }
        let Self::Own(sender) = self else {
            unreachable!("the call has moved to its own stream");
        };
        sender.queue(&Message::Response(outgoing.response))?;
        match outgoing.payload {
            Some(payload) => sender.send_payload(payload, PAYLOAD_LEN_MAX).await,
            None => sender.flush().await,
        }
    }

    /// Notifies the caller that its ticket has expired. A reset can interrupt a reply, and discards
    /// the replies that are still buffered.
    pub(super) fn expire_ticket(&mut self) {
        match self {
            Self::Shared(shared) => shared.answer(Some(Response::TicketExpired.into())),
            Self::Own(sender) => sender.reset(CloseCode::CALL_TICKET_EXPIRED),
        }
    }

    /// Sends a last response, if there is one, and holds the connection open until the caller has
    /// acknowledged the call's stream.
    pub(super) async fn finish(mut self, last: Option<Response>, tasks: &Tasks) {
        let finish = async {
            if let Some(response) = last {
                self.send(response.into()).await?;
            }
            if let Self::Own(sender) = &mut self {
                sender.finish();
                sender.stopped().await?;
            }
            Ok::<_, LinkError>(())
        };
        // If the response is lost, the caller reports an unknown outcome.
        let _ = tasks
            .timeout(FINAL_ACK_TIMEOUT, "end of a call", finish)
            .await;
    }
}
