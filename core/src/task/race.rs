//! A combinator for wrappers of futures, such as timeouts.

use std::pin::Pin;
use std::task::{Context, Poll};

/// Polls `first` and then `second`, and returns the output of the one that completes first.
///
/// An `async fn` that passes its argument to [`select!`](crate::select) holds two copies of that
/// future, so nested wrappers grow exponentially. This combinator holds each future once.
pub(crate) const fn race<A, B>(first: A, second: B) -> impl Future<Output = A::Output>
where
    A: Future,
    B: Future<Output = A::Output>,
{
    Race { first, second }
}

pin_project_lite::pin_project! {
    struct Race<A, B> {
        #[pin]
        first: A,
        #[pin]
        second: B,
    }
}

impl<A: Future, B: Future<Output = A::Output>> Future for Race<A, B> {
    type Output = A::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<A::Output> {
        let this = self.project();
        match this.first.poll(cx) {
            Poll::Pending => this.second.poll(cx),
            ready => ready,
        }
    }
}
