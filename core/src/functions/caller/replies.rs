//! The replies to a streaming call.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use smalti_messaging::datum::Datum;
use tokio_util::sync::ReusableBoxFuture;

use super::ReplyReader;
use crate::functions::CallError;

/// A [`Stream`] of the replies to one call.
///
/// The stream never lags, because a slow receiver applies backpressure to the handler. Dropping it
/// cancels the call. An error ends the stream, except for [`CallError::Decode`], which affects only
/// one reply.
pub struct Replies<R, E>(ReusableBoxFuture<'static, Received<R, E>>);

type Received<R, E> = (Option<Result<R, CallError<E>>>, ReplyReader<R, E>);

async fn receive<R: Datum, E: Datum>(mut reader: ReplyReader<R, E>) -> Received<R, E> {
    (reader.recv().await, reader)
}

impl<R: Datum, E: Datum> Replies<R, E> {
    pub(super) fn new(reader: ReplyReader<R, E>) -> Self {
        Self(ReusableBoxFuture::new(receive(reader)))
    }

    /// Waits for the next reply. Returns `None` after the last one.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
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
