//! The protocol of calls, and the parts of a call that do not depend on the function's types.

use std::sync::Arc;

use bytes::Bytes;
use smalti_base::id::{Digest, PeerId};
use smalti_base::text;
use smalti_base::time::Duration;
use smalti_base::wire::Alpn;
use smalti_messaging::datum::Datum;
use smalti_messaging::functions::{
    CALL_LEN_MAX, Call, CallRefusal, FUNCTIONS_ALPN, Message, PAYLOAD_LEN_MAX,
};

use super::error::payload;
use crate::connections::link::{Access, LinkReceiver, LinkSender, Protocol};
use crate::connections::{LinkError, Permit};
use crate::encoder::MessageEncoder;
use crate::runtime::BoxFuture;
use crate::task::Tasks;

/// The time within which a caller must acknowledge the last message of a call.
pub(super) const FINAL_ACK_TIMEOUT: Duration = Duration::from_secs(5);

/// The protocol between callers and handlers.
pub(crate) struct FunctionProtocol;

impl Protocol for FunctionProtocol {
    const ALPN: Alpn = FUNCTIONS_ALPN;
    const ACCESS: Access = Access::Tickets;
    const MESSAGE_LEN_MAX: usize = CALL_LEN_MAX;
    type Message = Message;
}

/// Returns the combined schema digest of a function's request, reply and error types.
pub(super) fn schema<Q: Datum, R: Datum, E: Datum>() -> Digest {
    let types = [Q::schema(), R::schema(), E::schema()];
    let types = types.each_ref().map(|digest| &digest.as_bytes()[..]);
    Digest::of("types of a function 1", &types)
}

/// A received call whose request payload has not been read yet.
pub(super) struct IncomingCall {
    pub(super) caller: PeerId,
    pub(super) call: Call,
    pub(super) sender: LinkSender<FunctionProtocol>,
    pub(super) receiver: LinkReceiver<FunctionProtocol>,
    /// Charges the call to its peer's request budget until the handler's own limits apply.
    pub(super) permit: Option<Permit>,
}

pub(super) async fn refuse(
    mut sender: LinkSender<FunctionProtocol>,
    refusal: CallRefusal,
    tasks: &Tasks,
) {
    let refused = Message::Refused(refusal);
    // If the refusal is lost, the caller times out.
    if let Some(Ok(())) = tasks
        .timeout(FINAL_ACK_TIMEOUT, "refusal", sender.send(&refused))
        .await
    {
        end(&mut sender, tasks).await;
    }
}

/// Finishes the stream and holds the connection open until the caller has acknowledged it.
pub(super) async fn end(sender: &mut LinkSender<FunctionProtocol>, tasks: &Tasks) {
    sender.finish();
    let _ = tasks
        .timeout(FINAL_ACK_TIMEOUT, "end of a call", sender.stopped())
        .await;
}

/// A handler whose types have been erased.
pub(super) trait Serve: Send + Sync {
    /// Serves one call to completion.
    fn serve(self: Arc<Self>, incoming: IncomingCall) -> BoxFuture<'static, ()>;

    /// Refuses all calls that have not started.
    fn close(&self);
}

/// A message to a caller, and its payload.
#[derive(Clone, Debug)]
pub(super) struct OutgoingMessage {
    pub(super) message: Message,
    pub(super) payload: Option<Bytes>,
}

impl OutgoingMessage {
    pub(super) const NO_REPLY: Self = Self {
        message: Message::NoReply,
        payload: None,
    };

    /// Encodes `datum`. An encoding error is logged, and the caller is sent the reason instead.
    pub(super) fn new(message: Message, encoder: &MessageEncoder, datum: &impl Datum) -> Self {
        match payload(encoder, datum) {
            Ok(payload) => Self {
                message,
                payload: Some(payload),
            },
            Err(error) => {
                tracing::error!(%error, "failed to encode a reply");
                Self {
                    message: Message::Unencodable(text::escape(&error.to_string())),
                    payload: None,
                }
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        self.payload.as_ref().map_or(0, Bytes::len)
    }

    pub(super) async fn send_to(
        self,
        sender: &mut LinkSender<FunctionProtocol>,
    ) -> Result<(), LinkError> {
        sender.queue(&self.message)?;
        match self.payload {
            Some(payload) => sender.send_payload(payload, PAYLOAD_LEN_MAX).await,
            None => sender.flush().await,
        }
    }
}
