//! Lets the writes of concurrent tasks share packets.
//!
//! A write wakes the task that drives its connection, and tokio runs a woken task next, ahead of
//! the tasks that are already waiting. Each call, read and Raft group would therefore send its own
//! packet, however many others are about to write to the same connection.

use std::future::poll_fn;
use std::task::Poll;

use smalti_core::runtime::BoxFuture;

/// Runs one of quinn's drivers after the tasks that are ready when the driver is woken.
///
/// No timer is involved, so a packet waits only while the thread has other work.
pub(crate) fn after_ready_tasks(mut driver: BoxFuture<'static, ()>) -> impl Future<Output = ()> {
    let mut has_yielded = false;
    poll_fn(move |cx| {
        if std::mem::take(&mut has_yielded) {
            return driver.as_mut().poll(cx);
        }
        has_yielded = true;
        // A task that wakes itself moves to the end of the queue.
        cx.waker().wake_by_ref();
        Poll::Pending
    })
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    /// Only the multi-threaded scheduler runs a woken task ahead of the others.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn writes_of_ready_tasks_form_one_batch() {
        const WRITERS: usize = 20;
        let batches = tokio::spawn(async {
            let (writes, mut written) = mpsc::unbounded_channel();
            let (batches, mut sent) = mpsc::unbounded_channel();
            tokio::spawn(after_ready_tasks(Box::pin(async move {
                let _ = batches.send(0);
                loop {
                    match written.recv_many(&mut Vec::new(), WRITERS).await {
                        0 => return,
                        count => batches.send(count).expect("the test is waiting"),
                    }
                }
            })));
            assert_eq!(sent.recv().await, Some(0), "the driver has started");
            for _ in 0..WRITERS {
                let writes = writes.clone();
                tokio::spawn(async move { writes.send(()) });
            }
            sent.recv().await
        });
        assert_eq!(batches.await.expect("the task panicked"), Some(WRITERS));
    }
}
