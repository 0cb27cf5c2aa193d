//! The task that runs the [`Scheduler`] of a dispatcher.
//!
//! The tasks that run jobs are not cancelled when the node shuts down, because every job must end
//! in a callback. The tasks end on their own once the node's `Functions` are closed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Instant;
use smalti_messaging::datum::Datum;
use smalti_messaging::functions::call::{Attempt, AttemptError, Failure};
use smalti_messaging::functions::scheduler::{Action, JobId, Scheduler, SchedulerSettings};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_util::sync::{CancellationToken, ReusableBoxFuture};

use super::{OnDone, OnFailed};
use crate::connections::link::Link;
use crate::functions::CallError;
use crate::functions::call::FunctionProtocol;
use crate::functions::caller::{CallerCore, ReplyReader, RunningAttempt};
use crate::observer::{Activity, Outcome, Span};
use crate::task::Tasks;
use crate::task::timer::Timer;

pub(super) struct Callbacks<Q, R, E> {
    pub(super) on_done: OnDone<R>,
    pub(super) on_failed: OnFailed<Q, E>,
}

pub(super) struct DispatchedJob<Q> {
    request: Bytes,
    /// The original value, for the failure callback.
    value: Q,
    /// Counts the job as in flight until its callback has returned.
    _permit: OwnedSemaphorePermit,
}

impl<Q> DispatchedJob<Q> {
    pub(super) const fn new(request: Bytes, value: Q, permit: OwnedSemaphorePermit) -> Self {
        Self {
            request,
            value,
            _permit: permit,
        }
    }
}

/// A job that several attempts can work on. The first one with an answer takes it.
struct SharedJob<Q> {
    request: Bytes,
    job: Mutex<Option<DispatchedJob<Q>>>,
    taken: CancellationToken,
    /// Cancels the latest attempt at each worker.
    attempts: Mutex<BTreeMap<PeerId, CancellationToken>>,
}

impl<Q> SharedJob<Q> {
    fn take(&self) -> Option<DispatchedJob<Q>> {
        let job = self.job.lock().ignore_poison().take();
        self.taken.cancel();
        job
    }
}

pub(super) enum Event<Q> {
    Submitted(DispatchedJob<Q>),
    Closed,
    Dropped,
    Reserved(
        PeerId,
        Result<(Box<Link<FunctionProtocol>>, u32), AttemptError>,
    ),
    Finished(JobId, PeerId),
    Returned(JobId, PeerId, AttemptError),
}

/// Starts the driver, which ends once the dispatcher is closed or cancelled and no job is left.
pub(super) fn start<Q: Datum, R: Datum, E: Datum>(
    tasks: &Tasks,
    core: Arc<CallerCore>,
    settings: SchedulerSettings,
    callbacks: Callbacks<Q, R, E>,
) -> mpsc::UnboundedSender<Event<Q>> {
    let (events, queue) = mpsc::unbounded_channel();
    let driver = DispatcherDriver {
        tasks: tasks.clone(),
        reservations: tasks.child(),
        core,
        callbacks: Arc::new(callbacks),
        events: events.clone(),
        scheduler: Scheduler::new(settings),
        jobs: BTreeMap::new(),
        slots: BTreeMap::new(),
        is_closed: false,
    };
    tasks.spawn_until_done("dispatcher", driver.run(queue));
    events
}

struct DispatcherDriver<Q, R, E> {
    tasks: Tasks,
    reservations: Tasks,
    core: Arc<CallerCore>,
    callbacks: Arc<Callbacks<Q, R, E>>,
    events: mpsc::UnboundedSender<Event<Q>>,
    scheduler: Scheduler,
    jobs: BTreeMap<JobId, Arc<SharedJob<Q>>>,
    /// The link to each worker that has reserved a slot for a job.
    slots: BTreeMap<PeerId, Link<FunctionProtocol>>,
    is_closed: bool,
}

impl<Q: Datum, R: Datum, E: Datum> DispatcherDriver<Q, R, E> {
    async fn run(mut self, mut queue: mpsc::UnboundedReceiver<Event<Q>>) {
        let draining = self.core.functions.0.draining.clone();
        let mut timer = Timer::new(self.tasks.runtime().clone());
        let mut changed = ReusableBoxFuture::new(self.core.next_change());
        loop {
            let is_draining = draining.is_cancelled();
            if is_draining {
                self.cancel(Failure::ShuttingDown);
            }
            let timeout = self.turn(&mut queue);
            if self.is_closed && self.scheduler.is_idle() {
                break;
            }
            let core = &self.core;
            let interrupted = async {
                match is_draining {
                    true => std::future::pending().await,
                    false => crate::select! {
                        () = draining.cancelled() => (),
                        _ = &mut changed => changed.set(core.next_change()),
                    },
                }
            };
            let event = crate::select! {
                event = queue.recv() => event,
                _ = timer.until(timeout) => None,
                () = interrupted => None,
            };
            event.into_iter().for_each(|event| self.handle(event));
        }
        // A job may have been submitted while the node started to shut down.
        queue.close();
        self.turn(&mut queue);
        self.reservations.cancel();
    }

    /// Handles the queued events, executes the resulting actions, and returns the next timeout.
    fn turn(
        &mut self,
        queue: &mut mpsc::UnboundedReceiver<Event<Q>>,
    ) -> Option<(Instant, &'static str)> {
        while let Ok(event) = queue.try_recv() {
            self.handle(event);
        }
        let (actions, timeout) = self.core.decide(|now, pool, candidates| {
            let actions = self.scheduler.schedule(now, pool, candidates);
            (actions, self.scheduler.poll_timeout(now, pool))
        });
        for action in actions {
            match action {
                Action::Reserve(worker) => self.reserve(worker),
                Action::Release(worker) => drop(self.slots.remove(&worker)),
                Action::Start(id, attempt) => self.start(id, attempt),
                Action::Cancel(id, worker) => {
                    self.jobs[&id].attempts.lock().ignore_poison()[&worker].cancel();
                }
                Action::Fail(id, failure) => self.fail(id, failure),
            }
        }
        timeout.map(|at| (at, "dispatcher"))
    }

    fn cancel(&mut self, reason: Failure) {
        self.is_closed = true;
        self.scheduler.cancel(reason);
    }

    fn handle(&mut self, event: Event<Q>) {
        let now = self.core.now();
        match event {
            Event::Submitted(job) => {
                let job = SharedJob {
                    request: job.request.clone(),
                    job: Mutex::new(Some(job)),
                    taken: CancellationToken::new(),
                    attempts: Mutex::default(),
                };
                self.jobs.insert(self.scheduler.submit(now), Arc::new(job));
            }
            Event::Closed => self.is_closed = true,
            Event::Dropped => self.cancel(Failure::Cancelled),
            Event::Reserved(worker, result) => {
                let spare = result.map(|(link, spare)| {
                    self.slots.insert(worker, *link);
                    spare
                });
                self.scheduler.reserved(now, worker, spare);
            }
            Event::Finished(id, worker) => {
                self.jobs.remove(&id);
                self.scheduler.finished(id, worker);
            }
            Event::Returned(id, worker, setback) => {
                self.scheduler
                    .report(now, &self.core.pool(), (id, worker), setback);
            }
        }
    }

    fn reserve(&self, worker: PeerId) {
        let (core, events) = (self.core.clone(), self.events.clone());
        self.reservations.spawn("reserve a worker", async move {
            let result = core.reserve(worker).await;
            let _ = events.send(Event::Reserved(
                worker,
                result.map(|(link, spare)| (Box::new(link), spare)),
            ));
        });
    }

    fn start(&mut self, id: JobId, attempt: Attempt) {
        let shared = self.jobs[&id].clone();
        let (core, slot) = (self.core.clone(), self.slots.remove(&attempt.peer));
        let (events, callbacks) = (self.events.clone(), self.callbacks.clone());
        let running = RunningAttempt::new(&core, attempt, core.now());
        let cancelled = shared.taken.child_token();
        (shared.attempts.lock().ignore_poison()).insert(attempt.peer, cancelled.clone());
        self.tasks.spawn_until_done("job", async move {
            let mut span = Span::start(Activity::Call(core.function));
            let sending = running.send(slot, None, &shared.request);
            let sending = core.functions.0.shutdown.run_until_cancelled(sending);
            let sent = cancelled.run_until_cancelled(sending).await;
            let answered = match sent
                .unwrap_or(Some(Err(AttemptError::Unreachable)))
                .transpose()
            {
                Ok(answered) => answered,
                Err(setback) => {
                    span.end(Outcome::Failed(&"the attempt ended without an answer"));
                    // The driver runs until all jobs have ended.
                    let _ = events.send(Event::Returned(id, attempt.peer, setback));
                    return;
                }
            };
            let Some(job) = shared.take() else {
                return span.end(Outcome::Failed(&"another attempt has answered first"));
            };
            let result = match answered {
                Some(answered) => {
                    span.end(answered.outcome());
                    let reply = ReplyReader::<R, E>::new(answered).recv().await;
                    reply.unwrap_or(Err(CallError::NoReply))
                }
                None => Err(core.fail(Failure::Unknown, span)),
            };
            // Report the end of the job before the callback runs, because the callback may panic.
            let _ = events.send(Event::Finished(id, attempt.peer));
            match result {
                Ok(reply) => (callbacks.on_done)(reply),
                Err(error) => (callbacks.on_failed)(job.value, error),
            }
        });
    }

    fn fail(&mut self, id: JobId, failure: Failure) {
        let job = self.jobs.remove(&id).and_then(|shared| shared.take());
        let job = job.expect("the scheduler fails only jobs without a running attempt");
        let (core, callbacks) = (self.core.clone(), self.callbacks.clone());
        // A separate task keeps a callback that blocks or panics from stopping the dispatcher.
        self.tasks.spawn_until_done("failed job", async move {
            let (job, span) = (job, Span::start(Activity::Call(core.function)));
            (callbacks.on_failed)(job.value, core.fail(failure, span));
        });
    }
}
