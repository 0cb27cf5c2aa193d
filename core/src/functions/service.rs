//! Implements tower's `Service` for callers.

use std::task::{Context, Poll};

use super::{CallError, Caller};
use crate::Datum;
use crate::runtime::BoxFuture;

/// Lets tower's middleware, such as a concurrency limit, wrap calls. Requires the `tower` feature.
///
/// The service is always ready, because each call waits for a handler within its own timeout.
/// Dropping the future cancels the call, as with [`Caller::call`].
impl<Q: Datum, R: Datum, E: Datum> tower_service::Service<Q> for Caller<Q, R, E> {
    type Response = R;
    type Error = CallError<E>;
    type Future = BoxFuture<'static, Result<R, CallError<E>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Q) -> Self::Future {
        let caller = self.clone();
        Box::pin(async move { Self::call(&caller, request).await })
    }
}
