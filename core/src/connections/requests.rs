//! Serves the protocols in which each link starts with a request, within a deadline and a budget.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_base::wire::CloseCode;

use super::link::{Link, Protocol};
use super::refusals::Refusals;
use super::{LinkError, Listener, RefusalReason};
use crate::runtime::{Budget, Reservation, StreamError};
use crate::task::Tasks;

/// The time within which a peer must send its request after it has opened a link.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which a handler may hold its [`Permit`].
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The estimated memory of a stream and its task, in bytes.
const OVERHEAD: usize = 4 << 10;
/// The budget of one peer in bytes, which is enough for 4,096 requests of up to 4 KiB.
const PEER_BYTES_MAX: usize = 32 << 20;
/// The budget of all peers and protocols together, in bytes.
const TOTAL_BYTES_MAX: usize = 128 << 20;

impl LinkError {
    /// Returns whether the peer has reset a link because its request did not arrive in time. The
    /// peer has then processed nothing of the link.
    pub(crate) const fn is_request_timeout(&self) -> bool {
        matches!(self, Self::Stream(StreamError::Reset(CloseCode::TIMED_OUT)))
    }
}

/// The budget that all request protocols of a node share.
#[derive(Clone)]
pub(super) struct Limits {
    budget: Budget<PeerId>,
    pub(super) refusals: Arc<Refusals>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            budget: Budget::new(PEER_BYTES_MAX, TOTAL_BYTES_MAX),
            refusals: Arc::default(),
        }
    }
}

/// Charges a request to the budget of its peer.
///
/// While the permit exists, the handler is cancelled if the request is evicted or takes longer than
/// 30 s. A handler drops the permit once the request counts towards another limit, such as the
/// concurrency limit of a function.
pub(crate) struct Permit(Arc<Reservation<PeerId>>);

impl Permit {
    /// Charges `bytes` instead of the size of the request, for example for a buffered response.
    pub(crate) fn charge(&self, bytes: usize) {
        self.0.set_cost(OVERHEAD + bytes);
    }

    /// Removes the deadline, but continues to charge the request until the result is dropped.
    pub(crate) fn without_deadline(self) -> Option<Reservation<PeerId>> {
        Arc::into_inner(self.0)
    }
}

impl<P: Protocol> Listener<P> {
    /// Runs `handler` in a task named `name` for each link, with the link's first message.
    pub(crate) async fn serve<F>(
        mut self,
        tasks: Tasks,
        name: &'static str,
        handler: impl FnOnce(Link<P>, P::Message, Permit) -> F + Clone + Send + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        while let Some(link) = self.accept().await {
            let permit = Permit(Arc::new(self.limits.budget.reserve(link.peer(), OVERHEAD)));
            let connection = link.guard().connection().clone();
            let timers = tasks.clone();
            let refusals = self.limits.refusals.clone();
            let handler = handler.clone();
            tasks.spawn(name, async move {
                if let Err(reason) = handle(&timers, link, permit, handler).await {
                    refusals.record(&timers, reason, connection.remote_address());
                }
            });
        }
    }
}

async fn handle<P: Protocol, F: Future<Output = ()>>(
    tasks: &Tasks,
    mut link: Link<P>,
    permit: Permit,
    handler: impl FnOnce(Link<P>, P::Message, Permit) -> F,
) -> Result<(), RefusalReason> {
    let mut evicted = pin!(permit.0.evicted());
    let reading = poll_fn(|cx| link.poll_request(cx, |bytes| permit.charge(bytes)));
    let request = crate::select! {
        () = evicted.as_mut() => Err((RefusalReason::RequestEvicted, CloseCode::TOO_MANY)),
        read = tasks.timeout(REQUEST_TIMEOUT, "request", reading) => {
            read.ok_or((RefusalReason::RequestTimeout, CloseCode::TIMED_OUT))
        },
    };
    let request = match request {
        Ok(Ok(Some(request))) => request,
        // The peer has left, or the link has reported a protocol violation.
        Ok(Ok(None) | Err(_)) => return Ok(()),
        Err((reason, code)) => {
            link.split().0.reset(code);
            return Err(reason);
        }
    };
    let held = Arc::downgrade(&permit.0);
    let mut response = pin!(handler(link, request, permit));
    let expired = async {
        // Most handlers release the permit immediately, and need no timer.
        if held.strong_count() > 0 {
            let runtime = tasks.runtime();
            let deadline = runtime.now() + RESPONSE_TIMEOUT;
            runtime.sleep_until(deadline, "response").await;
        }
        if held.strong_count() == 0 {
            std::future::pending::<()>().await;
        }
    };
    crate::select! {
        () = response.as_mut() => Ok(()),
        () = evicted => Err(RefusalReason::RequestEvicted),
        () = expired => Err(RefusalReason::RequestTimeout),
    }
}
