//! The state machine of a dispatcher, which assigns jobs to workers with a free slot.
//!
//! A job never queues at a worker. The scheduler *reserves* the next free slot of each worker that
//! is new or full, and selects the job only when a reservation is granted (the late binding of
//! Ousterhout et al., *Sparrow*, 2013). A worker grants reservations in FIFO order, so several
//! dispatchers share it fairly.

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::CallRefusal;
use super::call::{Attempt, AttemptError, Failure, RETRY_BACKOFF, RUNNING_MAX, Redirect};
use super::pool::{Candidates, Pool};

/// The time for which a share of the jobs is held back for a new worker that has not answered yet.
/// Without this grace period, the worker that answers first would take all jobs of the first burst.
const FIRST_REPLY_GRACE: Duration = Duration::from_millis(250);

/// Identifies a job. Older jobs have lower identifiers and start first.
pub type JobId = u64;

/// The settings of a dispatcher.
#[derive(Clone, Copy, Debug)]
pub struct SchedulerSettings {
    /// Whether a job may run more than once.
    pub is_idempotent: bool,
    /// The time from the submission of a job to its deadline.
    pub timeout: Duration,
    /// The maximum number of attempts per job. Only attempts that a worker may have started count.
    pub max_attempts: u32,
}

/// An action for the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Request the next free slot of a worker.
    Reserve(PeerId),
    /// Return a granted reservation.
    Release(PeerId),
    /// Send a job, on the worker's granted reservation if there is one.
    Start(JobId, Attempt),
    /// Cancel the attempt of a job at this worker, and [report](Scheduler::report) it as
    /// [`Unreachable`](AttemptError::Unreachable) unless it has an answer.
    Cancel(JobId, PeerId),
    /// Pass a job to the failure callback.
    Fail(JobId, Failure),
}

#[derive(Debug)]
struct Job {
    deadline: Instant,
    attempts: u32,
    /// The number of workers that could not decode the job.
    rejections: u32,
    /// The error of the last attempt that may have run the job.
    loss: Option<Failure>,
    /// The worker of the oldest attempt, while the job has further ones that were not cancelled.
    original: Option<PeerId>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Reservation {
    #[default]
    None,
    Requested,
    Granted,
}

#[derive(Debug, Default)]
struct Worker {
    /// The estimated number of free slots. It starts at zero, so that a worker receives jobs only
    /// after it has answered. Otherwise a crashed worker would receive all jobs, because it never
    /// refuses one.
    credit: u32,
    reservation: Reservation,
    /// The end of the worker's [`FIRST_REPLY_GRACE`] period. The period ends early if the worker
    /// answers.
    awaited_until: Instant,
    /// The number of consecutive failed attempts and reservations.
    consecutive_errors: u32,
    paused_until: Instant,
}

impl Worker {
    /// Stops sending jobs until the worker has granted a reservation, and delays that reservation.
    fn back_off(&mut self, now: Instant) {
        self.credit = 0;
        if self.paused_until <= now {
            self.paused_until = now + RETRY_BACKOFF.nth(self.consecutive_errors);
            self.consecutive_errors = self.consecutive_errors.saturating_add(1);
        }
    }
}

/// The state machine that assigns jobs to workers and decides when they fail. See the
/// [module](self).
#[derive(Debug)]
pub struct Scheduler {
    settings: SchedulerSettings,
    next_job: JobId,
    pending: BTreeMap<JobId, Job>,
    /// The jobs that a worker could not decode, with the time of their next attempt.
    delayed: BTreeMap<(Instant, JobId), Job>,
    /// The running jobs, each with its workers and whether they had reserved a slot. A job has
    /// several workers only if all but the last were suspected.
    running: BTreeMap<JobId, (Job, BTreeMap<PeerId, bool>)>,
    workers: BTreeMap<PeerId, Worker>,
    /// The error of a job that times out before it has started.
    reason: Failure,
    is_cancelled: bool,
    /// Whether a running job may be waiting for a further worker.
    has_stalled: bool,
    actions: Vec<Action>,
}

impl Scheduler {
    /// Creates a scheduler without jobs.
    #[must_use]
    pub const fn new(settings: SchedulerSettings) -> Self {
        Self {
            settings,
            next_job: 0,
            pending: BTreeMap::new(),
            delayed: BTreeMap::new(),
            running: BTreeMap::new(),
            workers: BTreeMap::new(),
            reason: Failure::Unavailable,
            is_cancelled: false,
            has_stalled: false,
            actions: Vec::new(),
        }
    }

    /// Returns whether no job is waiting or running.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.delayed.is_empty() && self.running.is_empty()
    }

    /// Adds a job.
    pub fn submit(&mut self, now: Instant) -> JobId {
        let job = Job {
            deadline: now + self.settings.timeout,
            attempts: 0,
            rejections: 0,
            loss: None,
            original: None,
        };
        self.next_job += 1;
        self.pending.insert(self.next_job, job);
        self.next_job
    }

    /// Fails all waiting jobs with `reason`. Running jobs continue, but are not retried.
    pub fn cancel(&mut self, reason: Failure) {
        if !std::mem::replace(&mut self.is_cancelled, true) {
            self.reason = reason;
        }
    }

    /// Handles the result of a reservation. If the reservation was granted, `result` is the number
    /// of slots that are free in addition to the reserved one.
    pub fn reserved(&mut self, now: Instant, peer: PeerId, result: Result<u32, AttemptError>) {
        let worker = self.workers.entry(peer).or_default();
        worker.awaited_until = Instant::ZERO;
        match result {
            Ok(spare) => (worker.reservation, worker.credit) = (Reservation::Granted, spare),
            Err(attempt_error) => {
                worker.reservation = Reservation::None;
                worker.back_off(now);
                self.record_reason(&attempt_error);
            }
        }
    }

    /// Handles a job that `peer` has answered. The driver must cancel the job's other attempts.
    pub fn finished(&mut self, id: JobId, peer: PeerId) {
        if self.running.remove(&id).is_some() {
            let worker = self.workers.entry(peer).or_default();
            worker.consecutive_errors = 0;
            // Count the freed slot only if the worker has no reservation. If it has one, the slot
            // goes to that reservation, whose reply reports any spare slots.
            if worker.reservation == Reservation::None {
                worker.credit = worker.credit.saturating_add(1);
            }
        }
    }

    /// Handles an attempt that has ended without an answer.
    pub fn report(
        &mut self,
        now: Instant,
        pool: &Pool,
        (id, peer): (JobId, PeerId),
        attempt_error: AttemptError,
    ) {
        let Some((mut job, mut others)) = self.running.remove(&id) else {
            return;
        };
        let was_reserved = others.remove(&peer).unwrap_or_default();
        job.original.take_if(|it| *it == peer);
        self.record_reason(&attempt_error);
        let worker = self.workers.entry(peer).or_default();
        match &attempt_error {
            AttemptError::Refused(CallRefusal::Busy) if !was_reserved => worker.credit = 0,
            AttemptError::Refused(
                CallRefusal::IncompatibleSchema | CallRefusal::Undecodable(_),
            )
            | AttemptError::TimedOut => {}
            _ => worker.back_off(now),
        }
        if !others.is_empty() && !mutant!(pool, FirstAttemptAbandoned) {
            match attempt_error {
                AttemptError::Lost(_, loss) => {
                    (job.attempts, job.loss) = (job.attempts + 1, Some(loss));
                }
                AttemptError::TimedOut => job.loss = Some(Failure::TimedOut),
                // The job would otherwise be sent to the same worker again without a pause.
                AttemptError::Refused(
                    CallRefusal::IncompatibleSchema | CallRefusal::Undecodable(_),
                ) => {
                    worker.back_off(now);
                }
                _ => {}
            }
            self.running.insert(id, (job, others));
            return;
        }
        let loss = match attempt_error {
            // The job waits in a separate queue, so that it cannot block later jobs.
            AttemptError::Refused(
                CallRefusal::IncompatibleSchema | CallRefusal::Undecodable(_),
            ) => {
                let at = now + RETRY_BACKOFF.nth(job.rejections);
                job.rejections = job.rejections.saturating_add(1);
                self.delayed.insert((at.min(job.deadline), id), job);
                return;
            }
            AttemptError::Unreachable | AttemptError::Unauthorized | AttemptError::Refused(_) => {
                None
            }
            AttemptError::TimedOut => {
                return self.actions.push(Action::Fail(id, Failure::TimedOut));
            }
            AttemptError::Lost(_, failure) => Some(failure),
        };
        if let Some(loss) = loss {
            job.attempts += 1;
            if !self.may_retry(pool, job.attempts) {
                return self.actions.push(Action::Fail(id, loss));
            }
            job.loss = Some(loss);
        }
        self.pending.insert(id, job);
    }

    /// Returns whether a job may run again after `attempts` attempts that may have started.
    fn may_retry(&self, pool: &Pool, attempts: u32) -> bool {
        // Safety: a job that is not idempotent must not run twice.
        let is_safe = self.settings.is_idempotent || mutant!(pool, LostJobRetried);
        // Liveness: limit the number of attempts. Otherwise a job that crashes its worker would
        // keep crashing one worker after another.
        is_safe && (attempts < self.settings.max_attempts || mutant!(pool, JobRetriedWithoutLimit))
    }

    fn record_reason(&mut self, attempt_error: &AttemptError) {
        if !self.is_cancelled {
            self.reason = match attempt_error {
                AttemptError::Refused(CallRefusal::Busy) => Failure::Busy,
                AttemptError::Refused(refusal) if *refusal != CallRefusal::UnknownFunction => {
                    Failure::Rejected(refusal.clone())
                }
                _ => Failure::Unavailable,
            };
        }
    }

    /// Returns the actions that are due. Call this after every input, and whenever the candidates
    /// change or the [timeout](Self::poll_timeout) passes.
    pub fn schedule(
        &mut self,
        now: Instant,
        pool: &mut Pool,
        candidates: &Candidates<'_>,
    ) -> Vec<Action> {
        let is_cancelled = self.is_cancelled && !mutant!(pool, CancelledJobStarted);
        while let Some(next) = self
            .delayed
            .first_entry()
            .filter(|it| it.key().0 <= now || is_cancelled)
        {
            let ((_, id), job) = next.remove_entry();
            self.pending.insert(id, job);
        }
        while let Some(next) = self
            .pending
            .first_entry()
            .filter(|it| it.get().deadline <= now || is_cancelled)
        {
            let (id, job) = next.remove_entry();
            self.actions.push(Action::Fail(
                id,
                job.loss.unwrap_or_else(|| self.reason.clone()),
            ));
        }
        if !mutant!(pool, DuplicateJobKept) {
            self.cancel_duplicates(candidates);
        }
        let stalled = self.stalled(now, pool, candidates);
        self.has_stalled = !stalled.is_empty();
        if !self.pending.is_empty() || self.has_stalled {
            self.assign(now, pool, candidates, stalled);
        }
        self.workers.retain(|peer, worker| {
            if worker.reservation == Reservation::Granted {
                (worker.reservation, worker.credit) =
                    (Reservation::None, worker.credit.saturating_add(1));
                self.actions.push(Action::Release(*peer));
            }
            worker.reservation == Reservation::Requested
                || candidates.handlers.binary_search(peer).is_ok()
        });
        std::mem::take(&mut self.actions)
    }

    /// Cancels the later attempts of each job whose first worker is no longer suspected. After a
    /// brief outage, long jobs would otherwise occupy twice as many slots.
    fn cancel_duplicates(&mut self, candidates: &Candidates<'_>) {
        for (id, (job, workers)) in &mut self.running {
            let is_back = |it: &mut PeerId| {
                !candidates.suspects.contains(it) && candidates.handlers.binary_search(it).is_ok()
            };
            if let Some(original) = job.original.take_if(is_back) {
                let later = workers.keys().filter(|it| **it != original);
                self.actions
                    .extend(later.map(|it| Action::Cancel(*id, *it)));
            }
        }
    }

    /// Returns the jobs that run only on suspected workers, and may also start on another one.
    fn stalled(&self, now: Instant, pool: &Pool, candidates: &Candidates<'_>) -> BTreeSet<JobId> {
        let is_suspected = |peer: &PeerId| candidates.suspects.contains(peer);
        if self.is_cancelled
            || candidates.suspects.is_empty()
            || candidates.handlers.iter().all(is_suspected)
        {
            return BTreeSet::new();
        }
        let stalled = self.running.iter().filter(|(_, (job, workers))| {
            let attempts = job.attempts + workers.len() as u32;
            workers.keys().all(is_suspected) && now < job.deadline && self.may_retry(pool, attempts)
        });
        stalled.map(|(id, _)| *id).collect()
    }

    /// Starts jobs until no worker has a free slot. Then reserves a slot at each worker that is not
    /// known to have a free one.
    fn assign(
        &mut self,
        now: Instant,
        pool: &mut Pool,
        candidates: &Candidates<'_>,
        mut stalled: BTreeSet<JobId>,
    ) {
        let mut peers = pool.healthiest(now, candidates, &BTreeSet::new());
        let new = || Worker {
            awaited_until: now + FIRST_REPLY_GRACE,
            ..Worker::default()
        };
        peers.retain(|peer| self.workers.entry(*peer).or_insert_with(new).paused_until <= now);
        let is_awaiting = peers
            .iter()
            .any(|peer| self.workers[peer].awaited_until > now);
        let share = (self.pending.len() + self.running.len()).div_ceil(peers.len().max(1));
        loop {
            let started = stalled
                .first()
                .and_then(|id| Some((id, self.running.get(id)?)));
            let started = started.map(|(id, (job, workers))| (*id, job, workers.len() as u32));
            let waiting = self
                .pending
                .first_key_value()
                .map(|(id, job)| (*id, job, 0));
            let waiting = waiting.filter(|_| self.running.len() < RUNNING_MAX);
            let Some((id, job, workers)) = started.or(waiting) else {
                break;
            };
            let is_granted =
                |peer: &&PeerId| self.workers[peer].reservation == Reservation::Granted;
            let granted = peers.iter().find(is_granted).copied();
            let load = |peer: &PeerId| {
                self.running
                    .values()
                    .filter(|it| it.1.contains_key(peer))
                    .count()
            };
            let has_credit = |peer: &&PeerId| {
                self.workers[peer].credit > 0 && (!is_awaiting || load(peer) < share)
            };
            let free: Vec<PeerId> = peers.iter().filter(has_credit).copied().collect();
            let Some(peer) = granted.or_else(|| pool.choose(now, &free, candidates)) else {
                break;
            };
            let attempt = Attempt {
                peer,
                number: job.attempts + workers,
                // Liveness: a job never queues at a worker, because it could wait there while
                // another worker is idle.
                may_wait: mutant!(pool, JobSentToFullWorker),
                first: None,
                is_routed: false,
                connect_by: job.deadline,
                deadline: job.deadline,
                // The scheduler itself adds an attempt to a job that has been sent.
                redirect: Redirect::BeforeSending,
            };
            let worker = self.workers.entry(peer).or_default();
            match granted {
                Some(_) => worker.reservation = Reservation::None,
                None => worker.credit -= 1,
            }
            pool.begin(now, peer, candidates);
            stalled.remove(&id);
            if let Some(job) = self.pending.remove(&id) {
                self.running.insert(id, (job, BTreeMap::new()));
            }
            if let Some((job, workers)) = self.running.get_mut(&id) {
                job.original = job.original.or(workers.keys().next().copied());
                workers.insert(peer, granted.is_some());
            }
            self.actions.push(Action::Start(id, attempt));
        }
        for peer in peers {
            let worker = self.workers.entry(peer).or_default();
            if worker.reservation == Reservation::None && worker.credit == 0 {
                worker.reservation = Reservation::Requested;
                self.actions.push(Action::Reserve(peer));
            }
        }
    }

    /// Returns the next time at which [`schedule`](Self::schedule) must be called.
    #[must_use]
    pub fn poll_timeout(&self, now: Instant, pool: &Pool) -> Option<Instant> {
        let delayed = self.delayed.keys().next().map(|(at, _)| *at);
        let deadline = self.pending.values().next().map(|oldest| oldest.deadline);
        let waiting = (deadline.is_some() || self.has_stalled).then(|| {
            let pauses = self
                .workers
                .values()
                .flat_map(|it| [it.paused_until, it.awaited_until]);
            let pauses = pauses.filter(|at| *at > now);
            pauses.chain(pool.next_return(now)).chain(deadline).min()
        });
        delayed.into_iter().chain(waiting.flatten()).min()
    }
}
