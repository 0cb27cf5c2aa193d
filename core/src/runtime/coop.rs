//! Limits how often tokio's cooperative budget can delay an operation.
//!
//! Once a task has completed 128 operations without yielding, tokio's channels and semaphores
//! return `Pending` and wake the task again. If the task runs `n` ready operations concurrently, as
//! `join_all` does, each pass then polls all of them and completes only 128, which takes quadratic
//! time. Without any budget, however, a loop of ready operations would starve the other tasks.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::task::coop;

/// A future that consumes one unit of the budget, but yields at most once if none is left.
#[derive(Debug)]
pub(crate) struct Budgeted<F> {
    future: F,
    has_yielded: bool,
}

impl<F> Budgeted<F> {
    pub(crate) const fn new(future: F) -> Self {
        Self {
            future,
            has_yielded: false,
        }
    }
}

impl<F: Future + Unpin> Future for Budgeted<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = &mut *self;
        let mut future = coop::unconstrained(&mut this.future);
        if this.has_yielded {
            return Pin::new(&mut future).poll(cx);
        }
        let Poll::Ready(unit) = coop::poll_proceed(cx) else {
            this.has_yielded = true;
            return Poll::Pending;
        };
        let output = ready!(Pin::new(&mut future).poll(cx));
        unit.made_progress();
        Poll::Ready(output)
    }
}

/// Consumes one unit of the budget, and yields once if none is left.
pub(crate) fn cooperate() -> impl Future<Output = ()> {
    Budgeted::new(std::future::ready(()))
}

/// Yields to the executor once.
pub(crate) async fn yield_now() {
    let mut has_yielded = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
