//! The task that runs the [`WorkerClient`] of a log on this node.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use smalti_base::sync::IgnorePoison;
use smalti_base::time::Instant;
use smalti_base::wire::bounded_list::BoundedVec;
use smalti_collections::log::{
    Claimant, ConsumerId, QUEUES_MAX, Queue, QueueName, WorkerClient, WorkerCommand, WorkerFailure,
    WorkerReply,
};
use smalti_collections::sessions::Moment;
use tokio::sync::Notify;

use super::access::{LogAccess, execute};
use super::error::LogError;
use super::machine::{LogOperation, LogReply};
use super::service::{Availability, LogQuery};
use crate::groups::{CommandError, Condition, Generation, GroupStatus, ReadMode, Stopped};
use crate::runtime::{BoxFuture, Runtime};
use crate::task::optional;
use crate::task::timer::Timer;
use crate::watch;

/// The workers of a member or of a client, while there are any.
pub(super) type WorkersSlot = Mutex<Option<Arc<NodeWorkers>>>;

/// The members of a log's consumer groups on this node.
pub(super) struct NodeWorkers {
    pub(super) runtime: Arc<dyn Runtime>,
    state: Mutex<WorkersState>,
    /// Wakes the task.
    changed: Notify,
    /// Notifies the deliveries that the session may have ended.
    pub(super) session: watch::Sender<()>,
}

pub(super) struct WorkersState {
    pub(super) client: WorkerClient<LogError>,
    /// The generation to which the granted messages belong.
    pub(super) generation: Option<Generation>,
    wakers: BTreeMap<ConsumerId, Arc<Notify>>,
}

impl NodeWorkers {
    pub(super) fn now(&self) -> Moment {
        Moment {
            monotonic: self.runtime.now(),
            wall: self.runtime.wall(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, WorkersState> {
        self.state.lock().ignore_poison()
    }

    /// Passes an input to the client, and wakes the task.
    pub(super) fn update<T>(&self, input: impl FnOnce(&mut WorkersState, Instant) -> T) -> T {
        let output = input(&mut self.lock(), self.runtime.now());
        self.changed.notify_one();
        output
    }
}

impl WorkersState {
    fn set_generation(&mut self, generation: Option<Generation>) {
        if std::mem::replace(&mut self.generation, generation) != generation {
            self.client.discard_granted();
        }
    }

    fn wake_consumers(&mut self) {
        let woken = self.client.take_woken().into_iter();
        woken
            .filter_map(|id| self.wakers.get(&id))
            .for_each(|it| it.notify_one());
    }
}

/// A member of a consumer group, which the consumer shares with its deliveries. When it is dropped,
/// the deliveries that were not completed return to the consumer group.
pub(super) struct ConsumerGuard {
    pub(super) log: LogAccess,
    pub(super) workers: Arc<NodeWorkers>,
    pub(super) name: Arc<str>,
    pub(super) id: ConsumerId,
    /// Notified when the consumer has new messages or an error.
    pub(super) woken: Arc<Notify>,
}

impl ConsumerGuard {
    /// Adds a consumer, and starts the task if it is the first one.
    pub(super) fn new(log: LogAccess, name: Arc<str>, queue: Queue) -> Self {
        let mut slot = log.workers.lock().ignore_poison();
        let runtime = log.sessions.tasks.runtime();
        let is_first = slot.is_none();
        let random = || u64::from_le_bytes(runtime.seed("worker sessions").as_chunks().0[0]);
        let workers = slot.get_or_insert_with(|| {
            let local = log.access.groups.context().local;
            Arc::new(NodeWorkers {
                runtime: runtime.clone(),
                state: Mutex::new(WorkersState {
                    client: WorkerClient::new(local, random()),
                    generation: None,
                    wakers: BTreeMap::new(),
                }),
                changed: Notify::new(),
                session: watch::Sender::new(()),
            })
        });
        let workers = workers.clone();
        let woken = Arc::new(Notify::new());
        let id = workers.update(|state, _| {
            let id = state.client.add(name.clone(), queue);
            state.wakers.insert(id, woken.clone());
            id
        });
        drop(slot);
        if is_first {
            let driver = WorkersDriver {
                log: log.clone(),
                workers: workers.clone(),
                command: None,
                watched: None,
                available: None,
            };
            log.sessions.tasks.spawn("consumer groups", driver.run());
        }
        Self {
            log,
            workers,
            name,
            id,
            woken,
        }
    }
}

impl Drop for ConsumerGuard {
    fn drop(&mut self) {
        self.workers.update(|state, now| {
            state.client.remove(now, self.id);
            state.wakers.remove(&self.id);
        });
    }
}

type WorkResult = Result<(Generation, WorkerReply), LogError>;

struct WorkersDriver {
    log: LogAccess,
    workers: Arc<NodeWorkers>,
    command: Option<BoxFuture<'static, WorkResult>>,
    /// The node and the queues for which `available` waits.
    watched: Option<(Claimant, BTreeMap<QueueName, u32>)>,
    available: Option<BoxFuture<'static, Result<Vec<Availability>, LogError>>>,
}

impl WorkersDriver {
    async fn run(mut self) {
        let sessions = self.log.sessions.clone();
        let mut timer = Timer::new(self.workers.runtime.clone());
        let mut is_draining = false;
        let mut is_closed = false;
        let progress = |it: &GroupStatus| (it.generation, it.stopped.is_some());
        loop {
            let status = self.log.access.commands.status.get();
            let seen = progress(&status);
            let stopped = status.stopped.clone();
            let now = self.workers.runtime.now();
            if !is_draining && sessions.draining.is_cancelled() {
                self.workers
                    .lock()
                    .client
                    .drain(now, Stopped::ShutDown.into());
                is_draining = true;
            }
            if !is_closed && (stopped.is_some() || sessions.stopping.is_cancelled()) {
                // Safety: the application can learn of the end before another worker has the
                // message.
                self.workers
                    .lock()
                    .client
                    .close(now, stopped.unwrap_or(Stopped::ShutDown).into());
                self.workers.session.send_replace(());
                is_closed = true;
            }
            let timeout = self.turn(&status).map(|at| (at, "consumer groups"));
            if self.has_finished() {
                return;
            }
            let has_progressed = move |status: &GroupStatus| progress(status) != seen;
            let progressed = (!is_closed)
                .then(|| Condition::when(&self.log.access.commands.status, has_progressed));
            let next_phase = if is_draining {
                &sessions.stopping
            } else {
                &sessions.draining
            };
            crate::select! {
                result = optional(self.command.as_mut()) => self.complete(result),
                result = optional(self.available.as_mut()) => self.observe(result),
                () = optional((!is_closed).then(|| next_phase.cancelled())) => {},
                () = self.workers.changed.notified() => {},
                _ = optional(progressed) => {},
                _ = timer.until(timeout) => {},
            }
        }
    }

    /// Starts the commands that are due, and returns the next timeout.
    fn turn(&mut self, status: &GroupStatus) -> Option<Instant> {
        let mut workers = self.workers.lock();
        workers.set_generation(status.generation);
        let log = &self.log;
        let now = self.workers.now();
        if let Some(command) = workers.client.poll_command(now) {
            self.command = Some(Box::pin(work(log.clone(), command)));
        }
        // Claiming is a write, so the workers first wait until a replica shows messages.
        let watched = Some((workers.client.claimant(), workers.client.watched()));
        let watched = watched.filter(|(_, queues)| !queues.is_empty());
        if watched != self.watched {
            self.available = watched.clone().map(|(claimant, queues)| {
                let log = log.clone();
                let query = LogQuery::Available(claimant, queues);
                Box::pin(async move {
                    let found: BoundedVec<_, QUEUES_MAX> =
                        log.persist(|| log.query(ReadMode::Wait, &query)).await?;
                    Ok(found.0)
                }) as _
            });
            self.watched = watched;
        }
        workers.wake_consumers();
        workers.client.poll_timeout(now.monotonic)
    }

    fn observe(&mut self, result: Result<Vec<Availability>, LogError>) {
        self.available = None;
        let client = &mut self.workers.lock().client;
        let watched = self
            .watched
            .take()
            .into_iter()
            .flat_map(|(_, queues)| queues.into_keys());
        match result.map_err(WorkerFailure::Driver) {
            Ok(found) => found
                .into_iter()
                .for_each(|(queue, it)| client.observe(queue, it)),
            Err(failure) => watched.for_each(|(name, _)| client.fail(&name, &failure)),
        }
    }

    fn complete(&mut self, result: WorkResult) {
        self.command = None;
        let mut state = self.workers.lock();
        let generation = result.as_ref().ok().map(|(generation, _)| *generation);
        if generation.is_some() {
            state.set_generation(generation);
        }
        let reply = result.map(|(_, reply)| reply).map_err(|error| {
            if !error.is_temporary() {
                return Some(error);
            }
            self.log.warn(&error);
            None
        });
        state.client.completed(self.workers.runtime.now(), reply);
        self.workers.session.send_replace(());
    }

    /// Returns whether the task may end. A later consumer then starts another one.
    fn has_finished(&self) -> bool {
        let mut slot = self.log.workers.lock().ignore_poison();
        slot.take_if(|_| self.workers.lock().client.is_finished())
            .is_some()
    }
}

/// Nothing serves the consumers once the task has ended.
impl Drop for WorkersDriver {
    fn drop(&mut self) {
        let mut state = self.workers.lock();
        state
            .client
            .close(self.workers.runtime.now(), Stopped::ShutDown.into());
        state.wake_consumers();
        self.workers.session.send_replace(());
    }
}

async fn work(log: LogAccess, command: WorkerCommand) -> WorkResult {
    let executed = execute(&log.access.commands, LogOperation::Work(command)).await?;
    match executed.output {
        LogReply::Worked(reply) => Ok((executed.version.generation, reply)),
        _ => Err(CommandError::<()>::OutputLost.into()),
    }
}
