//! A set of futures that one task runs concurrently.

use std::future::poll_fn;
use std::task::Poll;

use crate::runtime::BoxFuture;

/// A small set of futures, which are polled in the order of their insertion. That order makes
/// simulations deterministic, but each wake-up polls all pending futures.
pub(crate) struct FutureSet<'a, T>(Vec<BoxFuture<'a, T>>);

impl<T> Default for FutureSet<'_, T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<'a, T> FutureSet<'a, T> {
    pub(crate) fn push(&mut self, future: BoxFuture<'a, T>) {
        self.0.push(future);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Waits for the next output. Never completes if the set is empty. Cancel safe.
    pub(crate) async fn next(&mut self) -> T {
        poll_fn(|cx| {
            for index in 0..self.0.len() {
                if let Poll::Ready(output) = self.0[index].as_mut().poll(cx) {
                    drop(self.0.remove(index));
                    return Poll::Ready(output);
                }
            }
            Poll::Pending
        })
        .await
    }
}
