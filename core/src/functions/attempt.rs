//! The caller's side of one attempt of a call, after it was passed to a stream.

use bytes::Bytes;
use smalti_base::text::DisplayText;
use smalti_base::wire::CloseCode;
use smalti_messaging::functions::call::{AttemptError, Failure};
use smalti_messaging::functions::caller_stream::SharedOutcome;
use smalti_messaging::functions::{Call, CallRefusal, Message, PAYLOAD_LEN_MAX, Response};

use super::call::FunctionProtocol;
use super::outbound::SharedCall;
use crate::connections::link::{Link, LinkReceiver, LinkSender};
use crate::connections::{ConnectionGuard, LinkError};
use crate::runtime::StreamError;

/// A handler's response to a call.
pub(super) enum HandlerResponse {
    /// The handler refused the call without starting the function.
    Refused(CallRefusal),
    Reply {
        payload: Bytes,
        is_last: bool,
    },
    /// The application's error, after which nothing follows.
    Failed(Bytes),
    /// No more replies follow.
    End,
    /// The function has run but produced no reply.
    NoReply,
    /// The function has run, but its reply cannot be sent for this reason.
    Unencodable(DisplayText),
}

impl HandlerResponse {
    fn new(response: Response, payload: Bytes) -> Result<Self, Failure> {
        Ok(match response {
            Response::Refused(refusal) => Self::Refused(refusal),
            Response::Item => Self::Reply {
                payload,
                is_last: false,
            },
            Response::Last => Self::Reply {
                payload,
                is_last: true,
            },
            Response::Failed => Self::Failed(payload),
            Response::End => Self::End,
            Response::NoReply => Self::NoReply,
            Response::Unencodable(reason) => Self::Unencodable(reason),
            Response::TicketExpired => return Err(Failure::CallerTicketExpired),
            Response::Aborted => return Err(Failure::Unknown),
        })
    }
}

/// A call that has been passed to a stream. Dropping it cancels the call.
pub(super) enum SentCall {
    Shared(SharedCall),
    Own(Box<CallStream>),
}

impl SentCall {
    /// Waits for the handler's next response. Cancel safe.
    pub(super) async fn answer(&mut self) -> Result<HandlerResponse, AttemptError> {
        let (response, payload) = loop {
            match self {
                Self::Shared(call) => match call.outcome().await {
                    SharedOutcome::Answered(response, payload) => break (response, payload),
                    SharedOutcome::Fetched => {
                        *self = Self::Own(call.take_fetched().map_err(AttemptError::Lost)?);
                    }
                    SharedOutcome::NotStarted => return Err(AttemptError::Unreachable),
                    SharedOutcome::Lost(failure) => return Err(AttemptError::Lost(failure)),
                },
                Self::Own(stream) => match stream.answer().await {
                    Ok(answer) => break answer,
                    // On a saturated link, a header waits for the turns of all other streams.
                    Err(error) if error.is_request_timeout() && !stream.has_started => {
                        return Err(AttemptError::Unreachable);
                    }
                    Err(error) => return Err(AttemptError::Lost(lost(&error))),
                },
            }
        };
        HandlerResponse::new(response, payload).map_err(AttemptError::Lost)
    }

    /// Cancels the call because of `error`. Returns that error if the handler may have started the
    /// call.
    pub(super) fn withdraw(&mut self, error: AttemptError) -> AttemptError {
        match self {
            Self::Shared(call) => match call.withdraw() {
                SharedOutcome::NotStarted => AttemptError::Unreachable,
                _ => error,
            },
            Self::Own(stream) => {
                stream.receiver.stop(CloseCode::CANCELLED);
                error
            }
        }
    }
}

/// Returns the failure of a call whose own stream has failed.
pub(super) fn lost(error: &LinkError) -> Failure {
    tracing::debug!(%error, "lost the handler of a call");
    match error {
        LinkError::Stream(StreamError::Reset(CloseCode::CALL_TICKET_EXPIRED)) => {
            Failure::CallerTicketExpired
        }
        _ => Failure::Unknown,
    }
}

/// The stream of a single call.
pub(super) struct CallStream {
    /// Dropping the receiver cancels the call at the handler.
    receiver: LinkReceiver<FunctionProtocol>,
    sender: LinkSender<FunctionProtocol>,
    /// A received message whose payload has not been read yet.
    pending_message: Option<Message>,
    /// Whether the handler is known to have read the call.
    has_started: bool,
}

impl CallStream {
    fn new(link: Link<FunctionProtocol>) -> Box<Self> {
        let (sender, receiver) = link.split();
        Box::new(Self {
            receiver,
            sender,
            pending_message: None,
            has_started: false,
        })
    }

    /// Opens the stream of a call that has moved, and waits for its first message.
    pub(super) async fn fetch(
        connection: &ConnectionGuard,
        token: u64,
    ) -> Result<Box<Self>, LinkError> {
        loop {
            let mut stream = Self::new(connection.open().await?);
            stream.has_started = true;
            stream.sender.send(&Message::Fetch(token)).await?;
            stream.sender.finish();
            stream.pending_message = match stream.receiver.recv().await {
                // The handler still waits for the token.
                Err(error) if error.is_request_timeout() => continue,
                received => received?,
            };
            return Ok(stream);
        }
    }

    /// Sends a call to a handler. If this fails, the function cannot have run, because the handler
    /// has not received the complete request.
    pub(super) async fn send(
        link: Link<FunctionProtocol>,
        call: Call,
        request: Bytes,
    ) -> Result<SentCall, LinkError> {
        let mut stream = Self::new(link);
        let Self {
            sender, receiver, ..
        } = &mut *stream;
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
            .is_some_and(|it| !matches!(it, Message::Response(Response::Refused(_))))
        {
            let error = "the handler replied before it received the request".to_owned();
            return Err(receiver.violation(LinkError::Violation(error)));
        }
        stream.pending_message = pending_message;
        Ok(SentCall::Own(stream))
    }

    /// Waits for the handler's next response and its payload. Cancel safe.
    async fn answer(&mut self) -> Result<(Response, Bytes), LinkError> {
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
        self.has_started = true;
        let Message::Response(response) = message else {
            let error = "unexpected message in the reply to a call".to_owned();
            return Err(self.receiver.violation(LinkError::Violation(error)));
        };
        let payload = match response {
            Response::Item | Response::Last | Response::Failed => {
                let payload = self.receiver.recv_payload(PAYLOAD_LEN_MAX).await?;
                payload.ok_or(LinkError::NoResponse { peer })?
            }
            _ => Bytes::new(),
        };
        self.pending_message = None;
        Ok((response, payload))
    }
}
