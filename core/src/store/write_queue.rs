//! The write queue: what waits for the storage, and who is told what has become of it.
//!
//! It has no task of its own. A request that comes while the storage is idle sends a round off with it, and
//! each round sends off the next one at its end. So a write waits for two threads to wake and no more: the one
//! that may block, and the group's.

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

/// Requests that one sync serves, at most, so that a long queue cannot keep those who wait from being told.
const ROUND_MAX: usize = 1_024;

/// What is asked of the store.
pub(super) enum Request {
    Open {
        group: GroupId,
        number: u64,
        done: Done,
        reply: Reply<Option<Recovered>>,
    },
    /// Anything else with the storage.
    Do(Job),
    /// The handle of this number is gone.
    Release { number: u64 },
    /// The caller that closes it need not wait for it.
    Close(Option<oneshot::Sender<()>>),
}

/// Done once the lock is free: whom it wakes may belong to any executor, which may do anything then and there, and come back
/// here too.
type Answer = Box<dyn FnOnce() + Send>;

/// See the module.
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
    /// By the number of their handles.
    open: BTreeMap<u64, Open>,
    answers: Vec<Answer>,
    /// The caller that has had it closed.
    closer: Option<oneshot::Sender<()>>,
    /// The node waits for it to be closed.
    running: Option<Running>,
    /// When the latest round began.
    begun: Instant,
}

/// Where the storage is.
enum Place {
    /// Nothing is done with it. One that has failed stays: as long as the node runs, nobody else is to have
    /// its directory.
    Here(Box<dyn Storage>),
    /// A round is under way.
    Away,
    /// Lost with a round that did not come to its end.
    Lost,
    /// It is being closed. What is asked meanwhile is answered when that is done.
    Closing,
    Closed,
}

/// A group that is open.
struct Open {
    group: GroupId,
    done: Done,
}

/// What is to be done next.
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

    /// Queues a request. Where the store is closed it is dropped, which answers it.
    pub(super) fn request(self: &Arc<Self>, request: Request) {
        self.turn(|state| match state.storage {
            Place::Closed => state.answers.push(Box::new(|| drop(request))),
            _ => state.queue.push_back(request),
        });
    }

    /// A round is over.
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

    /// The storage is closed.
    pub(super) fn closed(self: &Arc<Self>) {
        self.turn(State::closed);
    }

    /// Work with the storage did not come to its end, and the storage is gone with it.
    pub(super) fn lost(self: &Arc<Self>) {
        self.turn(|state| {
            if matches!(state.storage, Place::Closing) {
                return state.closed();
            }
            state.storage = Place::Lost;
            state.fail(&StorageError::Disk {
                doing: "writing to the store",
                cause: "the code that writes has panicked, or was ended".to_owned(),
            });
        });
    }

    /// Changes something, begins what can begin then, and answers those who wait, in this order.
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
        // Not under the lock: work that the runtime refuses is dropped at once, and comes back here.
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

    /// No code that can panic while it holds the lock leaves the state half changed.
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().ignore_poison()
    }
}

impl State {
    /// What can begin now of all that is queued.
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
                unreachable!("there is nothing to do without the storage")
            }
        }
    }

    /// What is to be done for a request, if it is anything with the storage.
    fn job(&mut self, request: Request) -> Option<Job> {
        match request {
            Request::Open { .. } | Request::Do(_) if self.has_failed => {
                // The caller that waits for it learns by that that the store is closed.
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
                    self.answer(reply, Err(StorageError::Contradiction { how }));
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

    /// Answers those who wait for their jobs, and tells the groups what is durable.
    fn tell(&mut self, jobs: Vec<Job>, result: &Result<(), StorageError>) {
        let mut durable = BTreeMap::new();
        for job in jobs {
            match job {
                Job::Load { found, reply, .. } => {
                    self.answer(reply, result.clone().map(|()| *found));
                }
                Job::Write { number, id, .. } => drop(durable.insert(number, id)),
                Job::Forget { reply, .. } => self.answer(reply, result.clone()),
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

    /// Promises nothing any more, and tells every group why.
    fn fail(&mut self, error: &StorageError) {
        if std::mem::replace(&mut self.has_failed, true) {
            return;
        }
        for open in self.open.values() {
            (open.done)(Err(error.clone()));
        }
    }

    /// Has the store closed, which is idle.
    fn close(&mut self, closer: Option<oneshot::Sender<()>>) -> Next {
        self.fail(&StorageError::Closed);
        self.closer = closer;
        match std::mem::replace(&mut self.storage, Place::Closing) {
            Place::Here(storage) => Next::Close(Some(storage)),
            Place::Away | Place::Lost | Place::Closing | Place::Closed => Next::Close(None),
        }
    }

    /// It is closed: the caller that waits for that learns of it, and what was asked since is dropped, which answers it.
    fn closed(&mut self) {
        self.storage = Place::Closed;
        let (queue, closer) = (std::mem::take(&mut self.queue), self.closer.take());
        let running = self.running.take();
        self.answers.push(Box::new(move || {
            drop((running, queue));
            let _ = closer.map(|closer| closer.send(()));
        }));
    }

    /// The caller that asked may have gone.
    fn answer<T: Send + 'static>(&mut self, reply: Reply<T>, answer: Result<T, StorageError>) {
        self.answers.push(Box::new(|| drop(reply.send(answer))));
    }
}
