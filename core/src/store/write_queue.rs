//! The queue of pending storage requests.
//!
//! The queue has no dedicated task. A request that arrives while the storage is idle starts a
//! round, and each round starts the next one when it completes. A write therefore requires only two
//! thread wake-ups: the blocking thread and the group's thread.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

use smalti_base::id::GroupId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, Instant};
use smalti_consensus::{Recovered, Storage, StorageError};
use tokio::sync::{Notify, oneshot};

use super::Done;
use super::round::{Job, Reply, close, round};
use crate::meters::{Histogram, HistogramSnapshot};
use crate::runtime::Runtime;
use crate::task::Tasks;
use crate::task::tasks::Running;

/// The maximum number of jobs per sync, so that a long queue cannot delay acknowledgements
/// indefinitely.
const ROUND_MAX: usize = 1_024;

/// A request to the store.
pub(super) enum Request {
    Open {
        group: GroupId,
        number: u64,
        done: Done,
        reply: Reply<Option<Recovered>>,
    },
    /// Runs a write or a deletion.
    Do(Job),
    /// Reports that the handle with this number was dropped.
    Release { number: u64 },
    /// Closes the store. The sender, if any, is notified on completion.
    Close(Option<oneshot::Sender<()>>),
}

/// A notification that runs after the lock is released. It may wake a task of any executor, which
/// may run arbitrary code inline and re-enter the queue.
type Answer = Box<dyn FnOnce() + Send>;

/// Batches the requests of all groups into rounds. See the [module](self) documentation.
pub(super) struct WriteQueue {
    runtime: Arc<dyn Runtime>,
    state: Mutex<State>,
    writes: Histogram,
    round_started: Notify,
}

struct State {
    queue: VecDeque<Request>,
    storage: Place,
    has_failed: bool,
    /// The open groups, by handle number.
    open: BTreeMap<u64, Open>,
    answers: Vec<Answer>,
    /// Notifies the caller that requested the close.
    closer: Option<oneshot::Sender<()>>,
    /// Makes the node's shutdown wait until the store is closed.
    running: Option<Running>,
    /// The start time of the latest round.
    begun: Instant,
}

/// The state of the storage.
enum Place {
    /// The storage is idle. A failed storage is retained, so that its directory stays locked while
    /// the node runs.
    Here(Box<dyn Storage>),
    /// A running round owns the storage.
    Away,
    /// The storage was dropped by a round that did not complete.
    Lost,
    /// The storage is being closed. New requests are answered when that is complete.
    Closing,
    Closed,
}

struct Open {
    group: GroupId,
    done: Done,
}

/// The next blocking operation.
enum Next {
    Round(Box<dyn Storage>, Vec<Job>),
    Close(Option<Box<dyn Storage>>),
}

impl WriteQueue {
    pub(super) fn new(tasks: &Tasks, storage: Box<dyn Storage>) -> Arc<Self> {
        Arc::new(Self {
            runtime: tasks.runtime().clone(),
            state: Mutex::new(State {
                queue: VecDeque::new(),
                storage: Place::Here(storage),
                has_failed: false,
                open: BTreeMap::new(),
                answers: Vec::new(),
                closer: None,
                running: Some(tasks.running()),
                begun: Instant::ZERO,
            }),
            writes: Histogram::default(),
            round_started: Notify::new(),
        })
    }

    /// Queues a request. If the store is closed, the request is dropped, which closes its reply
    /// channel.
    pub(super) fn request(self: &Arc<Self>, request: Request) {
        self.turn(|state| match state.storage {
            Place::Closed => state.answers.push(Box::new(|| drop(request))),
            _ => state.queue.push_back(request),
        });
    }

    /// Handles the completion of a round.
    pub(super) fn ended(
        self: &Arc<Self>,
        storage: Box<dyn Storage>,
        jobs: Vec<Job>,
        result: &Result<(), StorageError>,
    ) {
        let now = self.runtime.now();
        self.turn(|state| {
            if jobs.iter().any(|job| matches!(job, Job::Write { .. })) {
                self.writes.record(now.since(state.begun), 1);
            }
            state.storage = Place::Here(storage);
            state.tell(jobs, result);
            if let Err(error) = result {
                state.fail(error);
            }
        });
    }

    /// See [`Store::writes`](super::Store::writes).
    pub(super) fn writes(&self) -> HistogramSnapshot {
        self.writes.read()
    }

    /// Returns how long the current round has been running, or `None` if the storage is idle.
    pub(super) fn pending_for(&self) -> Option<Duration> {
        let now = self.runtime.now();
        let state = self.lock();
        matches!(state.storage, Place::Away).then(|| now.since(state.begun))
    }

    /// Waits until a round starts. Returns immediately if one has started since the last call.
    pub(super) async fn round_started(&self) {
        self.round_started.notified().await;
    }

    /// Records that the storage has been closed.
    pub(super) fn closed(self: &Arc<Self>) {
        self.turn(State::closed);
    }

    /// Records that blocking work was dropped, together with the storage, before it completed.
    pub(super) fn lost(self: &Arc<Self>) {
        self.turn(|state| {
            if matches!(state.storage, Place::Closing) {
                return state.closed();
            }
            state.storage = Place::Lost;
            state.fail(&StorageError::Disk {
                doing: "writing to the store",
                cause: "the storage panicked or the runtime shut down".to_owned(),
            });
        });
    }

    /// Applies `change`, starts the next operation if possible, and then sends the pending replies.
    fn turn(self: &Arc<Self>, change: impl FnOnce(&mut State)) {
        let (next, answers) = {
            let mut state = self.lock();
            change(&mut state);
            let next = state.next();
            if matches!(next, Some(Next::Round(..))) {
                state.begun = self.runtime.now();
            }
            (next, std::mem::take(&mut state.answers))
        };
        // The lock must be released here. If the runtime rejects the work, it drops the work
        // immediately, which re-enters this method.
        match next {
            Some(Next::Round(storage, jobs)) => {
                self.round_started.notify_one();
                let round = round(self.clone(), storage, jobs);
                self.runtime.blocking("store", round);
            }
            Some(Next::Close(storage)) => {
                let close = close(self.clone(), storage);
                self.runtime.blocking("close the store", close);
            }
            None => {}
        }
        for answer in answers {
            answer();
        }
    }

    /// Ignores poisoning, because no panic under the lock leaves the state inconsistent.
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().ignore_poison()
    }
}

impl State {
    /// Returns the next operation that can start.
    fn next(&mut self) -> Option<Next> {
        match self.storage {
            Place::Here(_) | Place::Lost => {}
            Place::Away | Place::Closing | Place::Closed => return None,
        }
        let mut jobs = Vec::new();
        while jobs.len() < ROUND_MAX {
            match self.queue.pop_front() {
                Some(Request::Close(reply)) if jobs.is_empty() => return Some(self.close(reply)),
                Some(close @ Request::Close(_)) => {
                    self.queue.push_front(close);
                    break;
                }
                Some(request) => jobs.extend(self.job(request)),
                None => break,
            }
        }
        if jobs.is_empty() {
            return None;
        }
        match std::mem::replace(&mut self.storage, Place::Away) {
            Place::Here(storage) => Some(Next::Round(storage, jobs)),
            Place::Away | Place::Lost | Place::Closing | Place::Closed => {
                unreachable!("jobs are created only while the storage is idle")
            }
        }
    }

    /// Processes a request, and returns a job if the request requires the storage.
    fn job(&mut self, request: Request) -> Option<Job> {
        match request {
            Request::Open { .. } | Request::Do(_) if self.has_failed => {
                // Dropping the reply channel tells the caller that the store is closed.
                self.answers.push(Box::new(|| drop(request)));
                None
            }
            Request::Open {
                group,
                number,
                done,
                reply,
            } => {
                if self.open.values().any(|open| open.group == group) {
                    let how = format!("group {group} is open twice");
                    self.reply_with(reply, Err(StorageError::Contradiction { how }));
                    return None;
                }
                self.open.insert(number, Open { group, done });
                Some(Job::Load {
                    group,
                    found: Box::default(),
                    reply,
                })
            }
            Request::Do(job) => Some(job),
            Request::Release { number } => {
                self.open.remove(&number);
                None
            }
            Request::Close(_) => None,
        }
    }

    /// Replies to the completed jobs, and notifies each group of its last durable write.
    fn tell(&mut self, jobs: Vec<Job>, result: &Result<(), StorageError>) {
        let mut durable = BTreeMap::new();
        for job in jobs {
            match job {
                Job::Load { found, reply, .. } => {
                    self.reply_with(reply, result.clone().map(|()| *found));
                }
                Job::Write { number, id, .. } => drop(durable.insert(number, id)),
                Job::Forget { reply, .. } => self.reply_with(reply, result.clone()),
            }
        }
        if result.is_ok() {
            for (number, id) in durable {
                if let Some(open) = self.open.get(&number) {
                    (open.done)(Ok(id));
                }
            }
        }
    }

    /// Marks the store as failed, and reports the error to every open group.
    fn fail(&mut self, error: &StorageError) {
        if std::mem::replace(&mut self.has_failed, true) {
            return;
        }
        for open in self.open.values() {
            (open.done)(Err(error.clone()));
        }
    }

    /// Starts to close the idle store.
    fn close(&mut self, closer: Option<oneshot::Sender<()>>) -> Next {
        self.fail(&StorageError::Closed);
        self.closer = closer;
        match std::mem::replace(&mut self.storage, Place::Closing) {
            Place::Here(storage) => Next::Close(Some(storage)),
            Place::Away | Place::Lost | Place::Closing | Place::Closed => Next::Close(None),
        }
    }

    /// Marks the store as closed and notifies the caller. Requests that arrived in the meantime are
    /// dropped, which closes their reply channels.
    fn closed(&mut self) {
        self.storage = Place::Closed;
        let (queue, closer) = (std::mem::take(&mut self.queue), self.closer.take());
        let running = self.running.take();
        self.answers.push(Box::new(move || {
            drop((running, queue));
            let _ = closer.map(|closer| closer.send(()));
        }));
    }

    /// Defers a reply until the lock is released. The caller may no longer be waiting.
    fn reply_with<T: Send + 'static>(&mut self, reply: Reply<T>, answer: Result<T, StorageError>) {
        self.answers.push(Box::new(|| drop(reply.send(answer))));
    }
}
