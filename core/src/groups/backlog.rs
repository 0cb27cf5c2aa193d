//! Preserves the order of concurrent commands under backpressure.
//!
//! If each caller waited for the budget itself, the commands would be submitted in the order in
//! which the callers are polled afterwards. A task therefore submits the waiting commands for them.

use std::sync::{Arc, Mutex};

use smalti_base::sync::IgnorePoison;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, oneshot};

use crate::task::Tasks;

/// A request that waits for permits from the budget.
struct WaitingRequest<T> {
    permits: u32,
    submit: Box<dyn FnOnce() -> T + Send>,
    submitted: oneshot::Sender<T>,
}

/// The requests that wait for the budget. The queue and its task exist only while there are any.
pub(super) struct CommandBacklog<T>(Mutex<Option<mpsc::UnboundedSender<WaitingRequest<T>>>>);

impl<T: Send + 'static> CommandBacklog<T> {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::new(None)))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().ignore_poison().is_none()
    }

    /// Queues a request, which consumes `permits` from `budget` and then calls `submit`.
    ///
    /// Dropping the receiver cancels the request. The receiver fails if the budget is closed.
    pub(super) fn push(
        self: &Arc<Self>,
        tasks: &Tasks,
        budget: &Arc<Semaphore>,
        permits: u32,
        submit: Box<dyn FnOnce() -> T + Send>,
    ) -> oneshot::Receiver<T> {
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
        // Sending fails only after a shutdown, which the receiver then reports.
        let _ = queue.send(WaitingRequest {
            permits,
            submit,
            submitted,
        });
        result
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
            if permit.map(SemaphorePermit::forget).is_ok() {
                // The caller may have dropped its future.
                let _ = request.submitted.send((request.submit)());
            }
        }
    }
}
