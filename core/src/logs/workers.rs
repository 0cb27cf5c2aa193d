//! The task that runs the [`WorkerClient`] of a log on this node.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, Instant};
use smalti_collections::log::{
    ConsumerId, LogChore, LogControl, Queue, WorkerClient, WorkerCommand, WorkerFailure,
    WorkerReply, split_key,
};
use smalti_collections::sessions::Moment;
use tokio::sync::Notify;

use super::error::LogError;
use super::machine::{LogOperation, LogReply};
use super::member::LogMember;
use crate::groups::{CommandError, Condition, Generation, GroupStatus, Stopped};
use crate::runtime::{BoxFuture, Runtime};
use crate::task::timer::Timer;
use crate::task::{optional, warn_limited};
use crate::watch;

/// The size in bytes of the messages at which a chore reads no further one.
const CHORE_BYTES: usize = 1 << 20;

/// The pause after a failed chore. It is also the longest random delay before a node copies dead
/// letters, which keeps all nodes from sending the same copies.
const CHORE_PAUSE: Duration = Duration::from_secs(1);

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
        self.wake();
        output
    }

    pub(super) fn wake(&self) {
        self.changed.notify_one();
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
    pub(super) log: LogMember,
    pub(super) workers: Arc<NodeWorkers>,
    pub(super) name: Arc<str>,
    pub(super) id: ConsumerId,
    /// Notified when the consumer has new messages or an error.
    pub(super) woken: Arc<Notify>,
}

impl ConsumerGuard {
    /// Adds a consumer, and starts the task if it is the first one.
    pub(super) fn new(log: LogMember, name: Arc<str>, queue: Queue) -> Self {
        let mut slot = log.shared.workers.lock().ignore_poison();
        let (runtime, is_first) = (log.sessions.tasks.runtime(), slot.is_none());
        let random = || u64::from_le_bytes(runtime.seed("worker sessions").as_chunks().0[0]);
        let workers = slot.get_or_insert_with(|| {
            let (config, local) = (log.group.config().clone(), log.group.groups().local_id());
            Arc::new(NodeWorkers {
                runtime: runtime.clone(),
                state: Mutex::new(WorkersState {
                    client: WorkerClient::new(config, local, random()),
                    generation: None,
                    wakers: BTreeMap::new(),
                }),
                changed: Notify::new(),
                session: watch::Sender::new(()),
            })
        });
        let (workers, woken) = (workers.clone(), Arc::new(Notify::new()));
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
                chores: [None, None],
                copy_delay: CHORE_PAUSE * (random() % 1_000) as u32 / 1_000,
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

    /// Records whether the application has processed the message at `offset`.
    pub(super) fn record_outcome(&self, offset: u64, has_succeeded: bool) {
        let client = &mut self.workers.lock().client;
        client.record_outcome(self.id, offset, has_succeeded);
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
    log: LogMember,
    workers: Arc<NodeWorkers>,
    command: Option<BoxFuture<'static, WorkResult>>,
    /// The running admission of keys, and the running copy of dead letters.
    chores: [Option<BoxFuture<'static, ()>>; 2],
    copy_delay: Duration,
}

impl WorkersDriver {
    async fn run(mut self) {
        let sessions = self.log.sessions.clone();
        let mut timer = Timer::new(self.workers.runtime.clone());
        let (mut is_draining, mut is_closed) = (false, false);
        let progress = |it: &GroupStatus| {
            (
                it.generation,
                it.applied,
                it.is_online,
                it.stopped.is_some(),
            )
        };
        loop {
            let status = self.log.group.status();
            let (seen, stopped) = (progress(&status), status.stopped.clone());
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
            let progressed =
                (!is_closed).then(|| Condition::when(self.log.group.watched(), has_progressed));
            let next_phase = if is_draining {
                &sessions.stopping
            } else {
                &sessions.draining
            };
            let [admission, copy] = &mut self.chores;
            let chore = async {
                crate::select! {
                    () = optional(admission.as_mut()) => 0,
                    () = optional(copy.as_mut()) => 1,
                }
            };
            crate::select! {
                result = optional(self.command.as_mut()) => self.complete(result),
                index = chore => self.chores[index] = None,
                () = optional((!is_closed).then(|| next_phase.cancelled())) => {},
                () = self.workers.changed.notified() => {},
                _ = optional(progressed) => {},
                _ = timer.until(timeout) => {},
            }
        }
    }

    /// Starts the commands that are due, and returns the next timeout.
    fn turn(&mut self, status: &GroupStatus) -> Option<Instant> {
        let (log, end) = (&self.log, self.log.end());
        let mut workers = self.workers.lock();
        workers.set_generation(status.generation);
        let state = log.shared.state();
        // The clock is read after the state, whose renewals it must not precede.
        let now = self.workers.now();
        if let Some(command) = workers
            .client
            .poll_command(now, (&state, end), status.is_online)
        {
            self.command = Some(Box::pin(work(log.clone(), command)));
        }
        if self.chores[0].is_none() {
            let mut starved = workers.client.starved(&state, end);
            let chore = starved.find_map(|name| Some((name.clone(), state.admission(name)?)));
            self.chores[0] = chore.map(|chore| admit(log.clone(), self.workers.clone(), chore));
        }
        if self.chores[1].is_none() && status.is_online && state.uncopied().is_some() {
            self.chores[1] = Some(copy_dead_letters(log.clone(), self.copy_delay));
        }
        drop(state);
        workers.wake_consumers();
        workers.client.poll_timeout(now.monotonic)
    }

    fn complete(&mut self, result: WorkResult) {
        self.command = None;
        let mut state = self.workers.lock();
        let generation = result.as_ref().ok().map(|(generation, _)| *generation);
        if generation.is_some() {
            state.set_generation(generation);
        }
        let reply = result.map(|(_, reply)| reply);
        state.client.completed(self.workers.runtime.now(), reply);
        self.workers.session.send_replace(());
    }

    /// Returns whether the task may end. A later consumer then starts another one.
    fn has_finished(&self) -> bool {
        let mut slot = self.log.shared.workers.lock().ignore_poison();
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

async fn work(log: LogMember, command: WorkerCommand) -> WorkResult {
    let executed = log.execute(LogOperation::Work(command)).await?;
    match executed.output {
        LogReply::Worked(reply) => Ok((executed.version.generation, reply)),
        _ => Err(CommandError::<()>::OutputLost.into()),
    }
}

async fn sleep(log: &LogMember, duration: Duration) {
    let runtime = log.sessions.tasks.runtime();
    runtime
        .sleep_until(runtime.now() + duration, "chore of a log")
        .await;
}

/// Provides the keys of a backlog. A failure is reported to the waiting consumers.
fn admit(
    log: LogMember,
    workers: Arc<NodeWorkers>,
    (name, chore): (Arc<str>, LogChore),
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        if let Err(error) = run_chore(&log, &name, chore).await {
            let failure = WorkerFailure::Driver(log.explain(error));
            workers.update(|state, _| state.client.fail(&name, &failure));
            sleep(&log, CHORE_PAUSE).await;
        }
    })
}

/// Copies dead letters into the replicated state, unless another node does so within `delay`.
fn copy_dead_letters(log: LogMember, delay: Duration) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        sleep(&log, delay).await;
        let next = || {
            let state = log.shared.state();
            state.uncopied().map(|(name, it)| (name.to_owned(), it))
        };
        while let Some((consumer_group, chore)) = next() {
            let (tasks, name) = (&log.sessions.tasks, log.group.name());
            warn_limited!(tasks, log = %name, ?consumer_group, "messages became dead letters");
            if let Err(error) = run_chore(&log, &consumer_group, chore).await {
                warn_limited!(tasks, log = %name, %error, "failed to copy a dead letter; retrying");
                return sleep(&log, 10 * CHORE_PAUSE).await;
            }
        }
    })
}

/// Reads the first messages of a chore, and submits them. Fails if none can be read.
async fn run_chore(log: &LogMember, name: &str, chore: LogChore) -> Result<(), LogError> {
    let (mut fetcher, mut len) = (log.fetcher(), 0);
    let generation = log.group.status().generation;
    let control = match chore {
        LogChore::Admit(offsets) => {
            let mut keys = Vec::new();
            for offset in offsets.clone() {
                match fetcher.fetch_stored(offset).await {
                    Ok(stored) => {
                        len += stored.event.len();
                        keys.push(split_key(&stored.event).0);
                    }
                    // The claim that reaches this message reports it as missed.
                    Err(LogError::NotRetained { .. }) => keys.push(None),
                    Err(error) if keys.is_empty() => return Err(error),
                    Err(_) => break,
                }
                if len >= CHORE_BYTES {
                    break;
                }
            }
            LogControl::Admit(offsets.start, keys)
        }
        LogChore::Store(offsets) => {
            let (mut copies, mut failure) = (Vec::new(), None);
            for offset in offsets {
                match fetcher.fetch_stored(offset).await {
                    Ok(stored) if len > 0 && len + stored.event.len() > CHORE_BYTES => break,
                    Ok(stored) => {
                        len += stored.event.len();
                        copies.push((offset, stored));
                    }
                    Err(error) => failure = Some(error),
                }
            }
            if let Some(error) = failure.filter(|_| copies.is_empty()) {
                return Err(error);
            }
            LogControl::Store(copies)
        }
    };
    // In another generation, the offsets may denote other messages.
    if log.group.status().generation == generation {
        log.control(name, control).await?;
    }
    Ok(())
}
