//! Runs the operations on files as blocking jobs, a few at a time.
//!
//! Each job that ends starts the next one. With a semaphore, a future that is not being polled
//! could hold a permit, and so block all others.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use smalti_base::mutant;
use smalti_base::sync::IgnorePoison;

use super::directory::FileDirectory;
use crate::runtime::{Spawner, oneshot};
use crate::task::stopped::Stopped;

/// The maximum number of running jobs.
///
/// Liveness: the store uses the same blocking threads, and must not wait behind a long backlog.
const RUNNING_MAX: usize = 16;

/// Whether an operation changes what other operations observe.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FileEffect {
    Observes,
    Changes,
}

/// An operation, which returns the callback that sends its result.
type FileJob = Box<dyn FnOnce(&FileDirectory) -> Box<dyn FnOnce() + Send> + Send>;

/// The pending operations of a node. Each waiting job belongs to a future of the application, so
/// the queue needs no limit.
pub(super) struct FileQueue {
    spawner: Arc<dyn Spawner>,
    state: Mutex<FileQueueState>,
}

#[derive(Default)]
struct FileQueueState {
    /// Locks the data directory. `None` once the queue has closed.
    directory: Option<Arc<FileDirectory>>,
    next_number: u64,
    waiting: BTreeMap<u64, FileJob>,
    running: BTreeSet<u64>,
    /// The running changes whose futures were dropped.
    cancelled: BTreeSet<u64>,
    /// Set while the queue is closing, and dropped when its last job has ended.
    closing: Option<oneshot::Sender<()>>,
}

impl FileQueue {
    pub(super) fn new(spawner: Arc<dyn Spawner>, directory: FileDirectory) -> Arc<Self> {
        let state = Mutex::new(FileQueueState {
            directory: Some(Arc::new(directory)),
            ..FileQueueState::default()
        });
        Arc::new(Self { spawner, state })
    }

    /// Runs `work` on a blocking thread. The job is queued when the future is first polled.
    pub(super) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        effect: FileEffect,
        work: impl FnOnce(&FileDirectory) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (reply, result) = oneshot::channel();
        let job: FileJob = Box::new(move |directory| {
            let output = work(directory);
            Box::new(move || drop(reply.send(output)))
        });
        let _awaited = self.submit(effect, job)?;
        let lost = "a blocking job has panicked, or the runtime has shut down";
        result.await.unwrap_or_else(|_| Err(io::Error::other(lost)))
    }

    fn submit(self: &Arc<Self>, effect: FileEffect, job: FileJob) -> io::Result<AwaitedJob<'_>> {
        let mut state = self.lock();
        if state.directory.is_none() || state.closing.is_some() {
            return Err(io::Error::other(Stopped::ShutDown));
        }
        let number = state.next_number;
        state.next_number += 1;
        state.waiting.insert(number, job);
        drop(state);
        self.advance();
        Ok(AwaitedJob {
            queue: self,
            number,
            effect,
        })
    }

    /// Rejects new operations, waits for the pending ones, and releases the data directory.
    pub(super) async fn close(self: &Arc<Self>) {
        let (closing, closed) = oneshot::channel();
        self.lock().closing = Some(closing);
        self.advance();
        let _ = closed.await;
    }

    /// Starts the jobs that may run, or completes the closing.
    fn advance(self: &Arc<Self>) {
        loop {
            let mut state = self.lock();
            // Safety: the application cannot wait for a change that it has cancelled, and that
            // change must not overwrite a later one.
            let is_held = !state.cancelled.is_empty() && !mutant!(CancelledFileChangeOvertaken);
            if is_held || state.running.len() >= RUNNING_MAX {
                return;
            }
            let (Some(directory), Some((number, job))) =
                (state.directory.clone(), state.waiting.pop_first())
            else {
                return Self::close_if_idle(state);
            };
            state.running.insert(number);
            // The spawner may run or drop the work immediately, which locks the state again.
            drop(state);
            let running = RunningJob {
                queue: self.clone(),
                number,
            };
            let work = move || {
                let reply = job(&directory);
                Box::new(move || {
                    running.complete();
                    reply();
                }) as Box<dyn FnOnce() + Send>
            };
            self.spawner.blocking("application file", Box::new(work));
        }
    }

    fn close_if_idle(mut state: MutexGuard<'_, FileQueueState>) {
        if state.closing.is_some() && state.running.is_empty() {
            state.directory = None;
            let closing = state.closing.take();
            drop(state);
            drop(closing);
        }
    }

    fn lock(&self) -> MutexGuard<'_, FileQueueState> {
        self.state.lock().ignore_poison()
    }
}

impl FileQueueState {
    /// Frees the slot of a job, and returns whether the job was running.
    fn end(&mut self, number: u64) -> bool {
        self.cancelled.remove(&number);
        self.running.remove(&number)
    }
}

/// A job whose future exists. Dropping it cancels the job, unless the job has ended.
struct AwaitedJob<'a> {
    queue: &'a FileQueue,
    number: u64,
    effect: FileEffect,
}

impl Drop for AwaitedJob<'_> {
    fn drop(&mut self) {
        let mut state = self.queue.lock();
        let unstarted = state.waiting.remove(&self.number);
        if self.effect == FileEffect::Changes && state.running.contains(&self.number) {
            state.cancelled.insert(self.number);
        }
        drop(state);
        drop(unstarted);
    }
}

/// A job that the spawner owns.
struct RunningJob {
    queue: Arc<FileQueue>,
    number: u64,
}

impl RunningJob {
    fn complete(self) {
        self.queue.lock().end(self.number);
        self.queue.advance();
    }
}

impl Drop for RunningJob {
    /// Fails the waiting jobs if the spawner has dropped this one, because it may run no others.
    fn drop(&mut self) {
        let mut state = self.queue.lock();
        if state.end(self.number) {
            let failed = std::mem::take(&mut state.waiting);
            FileQueue::close_if_idle(state);
            drop(failed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use smalti_base::{Mutant, assert_noticed};

    use super::*;
    use crate::network::isolated_runtime::poll;
    use crate::runtime::{BlockingWork, BoxFuture};
    use crate::store::events::memory_disk::MemoryDisk;

    /// A thread pool whose jobs run when the test says so.
    #[derive(Default)]
    struct ManualPool(Mutex<Vec<BlockingWork>>);

    impl Spawner for ManualPool {
        fn spawn(&self, name: &'static str, _task: BoxFuture<'static, ()>) {
            panic!("the queue has spawned the task {name}");
        }

        fn blocking(&self, _name: &'static str, work: BlockingWork) {
            self.0.lock().unwrap().push(work);
        }
    }

    impl ManualPool {
        fn with_queue() -> (Arc<Self>, Arc<FileQueue>) {
            let pool = Arc::new(Self::default());
            let directory = FileDirectory::new(Arc::new(MemoryDisk::default()), Arc::default());
            (pool.clone(), FileQueue::new(pool, directory))
        }

        fn pop(&self) -> Option<BlockingWork> {
            self.0.lock().unwrap().pop()
        }

        /// Runs all jobs, the newest one first, and returns their number.
        fn run_all(&self) -> usize {
            std::iter::from_fn(|| self.pop().map(|work| work()())).count()
        }
    }

    /// Starts to replace a file with `value`.
    fn write(queue: &Arc<FileQueue>, value: u8) -> BoxFuture<'_, io::Result<()>> {
        let work = move |directory: &FileDirectory| directory.replace("a", &[value]);
        let mut write = Box::pin(queue.run(FileEffect::Changes, work));
        assert!(poll(write.as_mut()).is_pending());
        write
    }

    #[test]
    fn a_backlog_occupies_few_threads_and_ends_without_being_polled() {
        let (pool, queue) = ManualPool::with_queue();
        let mut writes = Vec::from_iter((0..100).map(|value| write(&queue, value)));
        assert_eq!(pool.0.lock().unwrap().len(), RUNNING_MAX);
        writes.truncate(90);
        assert_eq!(pool.run_all(), 90);
        for write in &mut writes {
            assert!(matches!(poll(write.as_mut()), Poll::Ready(Ok(()))));
        }
    }

    #[test]
    fn a_cancelled_change_precedes_later_operations() {
        let (pool, queue) = ManualPool::with_queue();
        drop(write(&queue, 1));
        let _later = write(&queue, 2);
        assert_eq!(pool.run_all(), 2);
        let disk = queue.lock().directory.clone().unwrap().disk().unwrap();
        let mut value = [0];
        disk.open("a").unwrap().read_at(0, &mut value).unwrap();
        assert_eq!(value, [2], "the cancelled write has won");
    }

    #[test]
    fn overtaking_a_cancelled_change_is_detected() {
        let test: fn(()) = |()| a_cancelled_change_precedes_later_operations();
        assert_noticed(
            &[(Mutant::CancelledFileChangeOvertaken, test, "has won")],
            |mutant| Mutant::enable_on_thread(Some(mutant)),
        );
        Mutant::enable_on_thread(None);
    }

    #[test]
    fn closing_waits_for_the_pending_jobs() {
        let (pool, queue) = ManualPool::with_queue();
        let _writes = Vec::from_iter((0..20).map(|value| write(&queue, value)));
        let mut close = Box::pin(queue.close());
        assert!(poll(close.as_mut()).is_pending());
        let mut late = Box::pin(queue.run(FileEffect::Observes, |_| Ok(())));
        assert!(matches!(poll(late.as_mut()), Poll::Ready(Err(_))));
        assert_eq!(pool.run_all(), 20);
        assert!(poll(close.as_mut()).is_ready());
        assert!(queue.lock().directory.is_none());
    }

    #[test]
    fn a_runtime_that_drops_its_jobs_fails_the_backlog() {
        let (pool, queue) = ManualPool::with_queue();
        let mut writes = Vec::from_iter((0..20).map(|value| write(&queue, value)));
        assert_eq!(std::iter::from_fn(|| pool.pop()).count(), RUNNING_MAX);
        for write in &mut writes {
            assert!(matches!(poll(write.as_mut()), Poll::Ready(Err(_))));
        }
        assert!(poll(Box::pin(queue.close()).as_mut()).is_ready());
    }
}
