//! The limits that the event stores of a node share.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Semaphore;

use super::file::READ_LEN;

/// The maximum number of concurrent reads. Each read occupies a thread and a file descriptor, and
/// an idle reader occupies neither.
const READS_MAX: usize = 16;

/// The maximum number of groups with open event files. A group closes its files once it has synced
/// them, which takes at most a second.
const WRITERS_MAX: usize = 256;

/// The total size in bytes of the events that are read for consumers and not sent yet.
const BUFFERS_LEN: usize = 32 << 20;

/// The threads, file descriptors and buffers of the event stores on one disk.
#[derive(Clone)]
pub(crate) struct EventBudget {
    pub(super) reads: Arc<Semaphore>,
    pub(super) writers: Arc<Semaphore>,
    /// The number of consumers.
    shares: Arc<AtomicUsize>,
}

impl Default for EventBudget {
    fn default() -> Self {
        Self {
            reads: Arc::new(Semaphore::new(READS_MAX)),
            writers: Arc::new(Semaphore::new(WRITERS_MAX)),
            shares: Arc::default(),
        }
    }
}

impl EventBudget {
    /// Returns the budget for a store in memory, which must not wait for a stalled disk.
    pub(super) fn in_memory(&self) -> Self {
        Self {
            shares: self.shares.clone(),
            ..Self::default()
        }
    }

    /// Adds a consumer, which shares the buffers until the result is dropped.
    pub(crate) fn share(&self) -> BufferShare {
        self.shares.fetch_add(1, Ordering::Relaxed);
        BufferShare(self.shares.clone())
    }
}

/// One consumer's share of the buffers.
pub(crate) struct BufferShare(Arc<AtomicUsize>);

impl BufferShare {
    /// Returns the size in bytes at which the consumer's next read takes no further batch.
    pub(crate) fn read_len(&self) -> usize {
        (BUFFERS_LEN / self.0.load(Ordering::Relaxed)).clamp(1, READ_LEN)
    }
}

impl Drop for BufferShare {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::{BUFFERS_LEN, EventBudget, READ_LEN};

    #[test]
    fn consumers_divide_the_buffers_until_they_end() {
        let budget = EventBudget::default();
        let first = budget.share();
        let others: Vec<_> = (1..1_024).map(|_| budget.in_memory().share()).collect();
        assert_eq!(first.read_len(), BUFFERS_LEN / 1_024);
        drop(others);
        assert_eq!(first.read_len(), READ_LEN);
    }
}
