//! The caller's side of the link to a handler during one attempt of a call.

use bytes::Bytes;
use smalti_base::id::Incarnation;
use smalti_base::wire::CloseCode;
use smalti_messaging::datum::{Datum, DecodeError};
use smalti_messaging::functions::{Call, CallRefusal, Message, PAYLOAD_LEN_MAX, Types};

use super::call::Calls;
use crate::connections::LinkError;
use crate::connections::link::{Link, LinkReceiver, LinkSender};

/// A handler's response to a call.
pub(super) enum Answer {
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
}

/// A call whose request has been sent to a handler.
pub(super) struct Sent {
    /// Dropping the receiver cancels the call at the handler.
    receiver: LinkReceiver<Calls>,
    sender: LinkSender<Calls>,
    /// The handler's types, if they differ from the caller's.
    types: Option<Types>,
    /// A received message whose payload has not been read yet.
    begun: Option<Message>,
}

impl Sent {
    /// Sends a call to a handler. If this fails, the function cannot have run, because the handler
    /// has not received the complete request.
    pub(super) async fn by(
        link: Link<Calls>,
        call: Call,
        request: Bytes,
    ) -> Result<Self, LinkError> {
        let (mut sender, mut receiver) = link.split();
        sender.queue(&Message::Call(Box::new(call)))?;
        let begun = crate::select! {
            sent = sender.send_payload(request, PAYLOAD_LEN_MAX) => {
                match sent {
                    Ok(()) => {
                        sender.finish();
                        None
                    }
                    // A handler that refuses the call reads no further.
                    Err(error) => Some(receiver.recv().await.ok().flatten().ok_or(error)?),
                }
            },
            answer = receiver.recv() => Some(answer?.ok_or(LinkError::Unanswered { peer: receiver.peer() })?),
        };
        if begun
            .as_ref()
            .is_some_and(|it| !matches!(it, Message::Refused(_)))
        {
            let error = "the handler replied before it received the request".to_owned();
            return Err(receiver.violation(LinkError::Violation(error)));
        }
        Ok(Self {
            receiver,
            sender,
            types: None,
            begun,
        })
    }

    /// Returns the incarnation of the handler's node.
    pub(super) fn run(&self) -> Incarnation {
        self.sender.incarnation()
    }

    /// Cancels the call at the handler.
    pub(super) fn cancel(&mut self, code: CloseCode) {
        self.receiver.stop(code);
    }

    /// Waits for the handler's next response. Cancel safe.
    pub(super) async fn answer(&mut self) -> Result<Answer, LinkError> {
        loop {
            let peer = self.receiver.peer();
            let message = match self.begun.clone() {
                Some(begun) => begun,
                None => self
                    .receiver
                    .recv()
                    .await?
                    .ok_or(LinkError::Unanswered { peer })?,
            };
            self.begun = Some(message.clone());
            let answer = match message {
                Message::Refused(refusal) => Answer::Refused(refusal),
                Message::Described(types) => {
                    self.types = Some(types);
                    self.begun = None;
                    continue;
                }
                Message::Item => Answer::Reply(self.payload().await?, true),
                Message::Last => Answer::Reply(self.payload().await?, false),
                Message::Failed => Answer::Failed(self.payload().await?),
                Message::End => Answer::End,
                Message::NoReply => Answer::NoReply,
                Message::Call(_) | Message::Reserve { .. } | Message::Reserved { .. } => {
                    let error = LinkError::Violation(
                        "unexpected message in the reply to a call".to_owned(),
                    );
                    return Err(self.receiver.violation(error));
                }
            };
            self.begun = None;
            return Ok(answer);
        }
    }

    async fn payload(&mut self) -> Result<Bytes, LinkError> {
        let payload = self.receiver.recv_payload(PAYLOAD_LEN_MAX).await?;
        let peer = self.receiver.peer();
        payload.ok_or(LinkError::Unanswered { peer })
    }

    pub(super) fn read_reply<R: Datum>(&self, bytes: Bytes) -> Result<R, DecodeError> {
        match &self.types {
            Some(types) => types.reply.read(bytes),
            None => R::decode(bytes),
        }
    }

    pub(super) fn read_error<E: Datum>(&self, bytes: Bytes) -> Result<E, DecodeError> {
        match &self.types {
            Some(types) => types.error.read(bytes),
            None => E::decode(bytes),
        }
    }
}
