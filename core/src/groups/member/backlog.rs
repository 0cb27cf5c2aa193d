//! Preserves the order of concurrent commands under backpressure.
//!
//! If each caller waited for the budget itself, the commands would be submitted in the order in
//! which the callers are polled afterwards. A task therefore submits the waiting commands for them.

use std::sync::{Arc, Mutex, Weak};

use smalti_base::sync::IgnorePoison;
use tokio::sync::{Semaphore, mpsc};

use crate::runtime::oneshot;
use crate::task::Tasks;

type Submit<T> = Box<dyn FnOnce() -> T + Send>;

/// A request that waits for permits from the budget.
struct WaitingRequest<T> {
    permits: u32,
    /// The caller owns the commands, so that cancelling a request frees them immediately.
    submit: Weak<Mutex<Option<Submit<T>>>>,
    submitted: oneshot::Sender<T>,
}

/// The requests that wait for the budget. The queue and its task exist only while there are any.
pub(in crate::groups) struct CommandBacklog<T>(
    Mutex<Option<mpsc::UnboundedSender<WaitingRequest<T>>>>,
);

impl<T: Send + 'static> CommandBacklog<T> {
    pub(in crate::groups) fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::new(None)))
    }

    pub(in crate::groups) fn is_empty(&self) -> bool {
        self.0.lock().ignore_poison().is_none()
    }

    /// Queues a request, which consumes `permits` from `budget` and then calls `submit`.
    ///
    /// Dropping the future cancels the request. The future returns `None` if the budget is closed.
    pub(in crate::groups) fn push(
        self: &Arc<Self>,
        tasks: &Tasks,
        budget: &Arc<Semaphore>,
        permits: u32,
        submit: Submit<T>,
    ) -> impl Future<Output = Option<T>> + use<T> {
        let submit = Arc::new(Mutex::new(Some(submit)));
        let (submitted, result) = oneshot::channel();
        let mut queue = self.0.lock().ignore_poison();
        let queue = queue.get_or_insert_with(|| {
            let (queue, requests) = mpsc::unbounded_channel();
            tasks.spawn(
                "command backlog",
                self.clone().drain(budget.clone(), requests),
            );
            queue
        });
        // Sending fails only after a shutdown, which the future then reports.
        let _ = queue.send(WaitingRequest {
            permits,
            submit: Arc::downgrade(&submit),
            submitted,
        });
        async move {
            let _submit = submit;
            result.await.ok()
        }
    }

    async fn drain(
        self: Arc<Self>,
        budget: Arc<Semaphore>,
        mut requests: mpsc::UnboundedReceiver<WaitingRequest<T>>,
    ) {
        let mut next = || {
            let mut queue = self.0.lock().ignore_poison();
            requests.try_recv().inspect_err(|_| *queue = None)
        };
        while let Ok(mut request) = next() {
            let permit = crate::select! {
                () = request.submitted.closed() => continue,
                permit = budget.acquire_many(request.permits) => permit,
            };
            let submit = request
                .submit
                .upgrade()
                .and_then(|it| it.lock().ignore_poison().take());
            if let (Ok(permit), Some(submit)) = (permit, submit) {
                permit.forget();
                // The caller may have dropped its future.
                let _ = request.submitted.send(submit());
            }
        }
    }
}
