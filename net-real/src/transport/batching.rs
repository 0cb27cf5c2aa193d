//! Lets the writes of concurrent tasks share packets.
//!
//! A write wakes the task that drives its connection, and tokio runs a woken task next, ahead of
//! the tasks that are already waiting. Each call, read and Raft group would therefore send its own
//! packet, however many others are about to write to the same connection.

use std::future::poll_fn;
use std::task::Poll;

use smalti_core::runtime::BoxFuture;

/// Runs the driver of a connection after the tasks that are ready when the driver is woken.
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
