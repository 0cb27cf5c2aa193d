//! The replies to a streaming call.

use std::fmt;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use smalti_messaging::datum::Datum;
use smalti_messaging::functions::call::{AttemptError, Failure};
use smalti_messaging::functions::pool::Health;
use tokio_util::sync::ReusableBoxFuture;

use super::transfer::AnsweredAttempt;
use crate::functions::CallError;
use crate::functions::attempt::HandlerResponse;

/// A [`Stream`] of the replies to one call.
///
/// The stream never lags, because a slow receiver applies backpressure to the handler. Dropping it
/// cancels the call. An error ends the stream, except for [`CallError::Decode`], which affects only
/// one reply. The call is never retried after its first reply.
///
/// # Examples
/// ```no_run
/// # use smalti::functions::{Caller, Never};
/// # async fn example(caller: Caller<String, u64, Never>)
/// # -> Result<(), Box<dyn std::error::Error>> {
/// let mut replies = caller.stream("bread".to_owned()).await?;
/// while let Some(reply) = replies.recv().await {
///     println!("{}", reply?);
/// }
/// # Ok(()) }
/// ```
pub struct Replies<R, E>(ReusableBoxFuture<'static, ReplyAndReader<R, E>>);

type ReplyAndReader<R, E> = (Option<Result<R, CallError<E>>>, ReplyReader<R, E>);

async fn receive<R: Datum, E: Datum>(mut reader: ReplyReader<R, E>) -> ReplyAndReader<R, E> {
    (reader.recv().await, reader)
}

impl<R: Datum, E: Datum> Replies<R, E> {
    pub(super) fn new(reader: ReplyReader<R, E>) -> Self {
        Self(ReusableBoxFuture::new(receive(reader)))
    }

    /// Waits for the next reply. Returns `None` after the last one.
    ///
    /// # Errors
    /// Yields a [`CallError`] if the function returns an error, if the call times out, if the
    /// handler fails or a ticket expires, or if a reply cannot be decoded. The function may have
    /// run.
    ///
    /// # Cancel safety
    /// This method is cancel safe. Cancelling it does not restart the
    /// [idle timeout](super::Caller::with_idle_timeout).
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(caller: smalti::functions::Caller<u64, u64, ()>)
    /// #     -> Result<(), Box<dyn std::error::Error>> {
    /// let mut replies = caller.stream(10).await?;
    /// while let Some(reply) = replies.recv().await {
    ///     println!("{}", reply?);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn recv(&mut self) -> Option<Result<R, CallError<E>>> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }
}

impl<R: Datum, E: Datum> Stream for Replies<R, E> {
    type Item = Result<R, CallError<E>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let (reply, reader) = ready!(self.0.poll(cx));
        self.0.set(receive(reader));
        Poll::Ready(reply)
    }
}

impl<R, E> fmt::Debug for Replies<R, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replies").finish_non_exhaustive()
    }
}

/// Decodes the replies to one call.
pub(super) struct ReplyReader<R, E> {
    call: AnsweredAttempt,
    is_finished: bool,
    types: PhantomData<fn() -> (R, E)>,
}

impl<R: Datum, E: Datum> ReplyReader<R, E> {
    pub(super) const fn new(call: AnsweredAttempt) -> Self {
        Self {
            call,
            is_finished: false,
            types: PhantomData,
        }
    }

    /// Returns the next reply, or `None` after the last. Cancel safe.
    pub(super) async fn recv(&mut self) -> Option<Result<R, CallError<E>>> {
        if self.is_finished {
            return None;
        }
        let answer = self.next_answer().await;
        self.is_finished = !matches!(answer, Ok(HandlerResponse::Reply { is_last: false, .. }));
        let error = match answer {
            Ok(HandlerResponse::Reply { payload: bytes, .. }) => {
                return Some(R::decode(bytes).map_err(CallError::Decode));
            }
            Ok(HandlerResponse::End) => return None,
            Ok(HandlerResponse::Failed(bytes)) => {
                E::decode(bytes).map_or_else(CallError::Decode, CallError::Application)
            }
            Ok(HandlerResponse::NoReply) => CallError::NoReply,
            Ok(HandlerResponse::Unencodable(reason)) => CallError::UnencodableReply(reason),
            Ok(HandlerResponse::Refused(_)) => CallError::Unknown,
            Err(failure) => failure.into(),
        };
        self.call.running.health = Health::Failed;
        Some(Err(error))
    }

    async fn next_answer(&mut self) -> Result<HandlerResponse, Failure> {
        let AnsweredAttempt {
            next,
            sent,
            running,
            ..
        } = &mut self.call;
        if let Some(answer) = next.take() {
            return Ok(answer);
        }
        let answer = Box::pin(running.later_answer(sent)).await;
        answer.map_err(|error| match error {
            AttemptError::TimedOut => Failure::TimedOut,
            AttemptError::Lost(failure) => failure,
            // The function has started, because it has replied before.
            _ => Failure::Unknown,
        })
    }
}
