//! The caller's side of the link to a handler during one attempt of a call.

use bytes::Bytes;
use smalti_base::wire::CloseCode;
use smalti_messaging::functions::{Call, CallRefusal, Message, PAYLOAD_LEN_MAX};

use super::call::FunctionProtocol;
use crate::connections::LinkError;
use crate::connections::link::{Link, LinkReceiver, LinkSender};

/// A handler's response to a call.
pub(super) enum HandlerResponse {
    /// The handler refused the call without starting the function.
    Refused(CallRefusal),
    /// A reply, and whether more may follow.
    Reply(Bytes, bool),
    /// The application's error, after which nothing follows.
    Failed(Bytes),
    /// No more replies follow.
    End,
    /// The function has run but produced no reply.
    NoReply,
    /// The function has run, but its reply cannot be sent for this reason.
    Unencodable(String),
}

/// A call whose request has been sent to a handler.
pub(super) struct SentCall {
    /// Dropping the receiver cancels the call at the handler.
    receiver: LinkReceiver<FunctionProtocol>,
    sender: LinkSender<FunctionProtocol>,
    /// A received message whose payload has not been read yet.
    pending_message: Option<Message>,
}

impl SentCall {
    /// Sends a call to a handler. If this fails, the function cannot have run, because the handler
    /// has not received the complete request.
    pub(super) async fn send(
        link: Link<FunctionProtocol>,
        call: Call,
        request: Bytes,
    ) -> Result<Self, LinkError> {
        let (mut sender, mut receiver) = link.split();
        sender.queue(&Message::Call(Box::new(call)))?;
        let pending_message = crate::select! {
            sent = sender.send_payload(request, PAYLOAD_LEN_MAX) => {
                match sent {
                    Ok(()) => {
                        sender.finish();
                        None
                    }
                    // A handler that refuses the call stops reading, which fails the send. Look for
                    // its refusal before reporting the error.
                    Err(error) => Some(receiver.recv().await.ok().flatten().ok_or(error)?),
                }
            },
            answer = receiver.recv() => Some(answer?.ok_or(LinkError::NoResponse { peer: receiver.peer() })?),
        };
        if pending_message
            .as_ref()
            .is_some_and(|it| !matches!(it, Message::Refused(_)))
        {
            let error = "the handler replied before it received the request".to_owned();
            return Err(receiver.violation(LinkError::Violation(error)));
        }
        Ok(Self {
            receiver,
            sender,
            pending_message,
        })
    }

    /// Cancels the call at the handler.
    pub(super) fn cancel(&mut self, code: CloseCode) {
        self.receiver.stop(code);
    }

    /// Waits for the handler's next response. Cancel safe.
    pub(super) async fn answer(&mut self) -> Result<HandlerResponse, LinkError> {
        let peer = self.receiver.peer();
        let message = match self.pending_message.clone() {
            Some(pending_message) => pending_message,
            None => self
                .receiver
                .recv()
                .await?
                .ok_or(LinkError::NoResponse { peer })?,
        };
        self.pending_message = Some(message.clone());
        let answer = match message {
            Message::Refused(refusal) => HandlerResponse::Refused(refusal),
            Message::Item => HandlerResponse::Reply(self.payload().await?, true),
            Message::Last => HandlerResponse::Reply(self.payload().await?, false),
            Message::Failed => HandlerResponse::Failed(self.payload().await?),
            Message::End => HandlerResponse::End,
            Message::NoReply => HandlerResponse::NoReply,
            Message::Unencodable(reason) => HandlerResponse::Unencodable(reason),
            Message::Call(_) => {
                let error =
                    LinkError::Violation("unexpected message in the reply to a call".to_owned());
                return Err(self.receiver.violation(error));
            }
        };
        self.pending_message = None;
        Ok(answer)
    }

    async fn payload(&mut self) -> Result<Bytes, LinkError> {
        let payload = self.receiver.recv_payload(PAYLOAD_LEN_MAX).await?;
        let peer = self.receiver.peer();
        payload.ok_or(LinkError::NoResponse { peer })
    }
}
