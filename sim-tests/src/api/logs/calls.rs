//! The calls on a log, and the workers of its consumer group.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use smalti::Error;
use smalti::groups::Gateway;
use smalti::logs::{
    ConsumerStatus, GroupConsumer, Log, LogDelivery, LogError, LogRefusal, Retention,
};
use smalti::streams::Start;
use smalti_sim::sleep;
use tokio::sync::OnceCell;
use tokio::task::{AbortHandle, spawn_local};

use super::model::{DeliveryRecord, MoveRecord};
use super::steps::{count_of, distance_of, plan_of, producer_of, retained_of};
use super::trials::TrialRequest;
use crate::api::actions::{Argument, LogCall};
use crate::api::excuses::OPERATIONS;
use crate::api::handles::NAME;
use crate::api::journal::{Declaration, Stamp};
use crate::api::process::AppProcess;

pub(super) const WORKERS: &str = "workers";
const ACK_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for which a stalled worker holds its messages, before it acknowledges them late.
const STALL: Duration = Duration::from_secs(4);
/// The time after which a stalled worker extends its deliveries, if it does.
const EXTEND_AFTER: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum JobKind {
    Valid,
    /// Every attempt fails.
    Poison,
    /// A healthy worker rejects the job.
    Invalid,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::api) struct Job {
    pub(super) kind: JobKind,
    pub(super) key: Option<u8>,
}

impl Job {
    pub(super) const fn valid(key: Option<u8>) -> Self {
        let kind = JobKind::Valid;
        Self { kind, key }
    }
}

/// A producer that appends valid jobs at a fixed rate, without waiting for their commits.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProducerPlan {
    pub(super) jobs: usize,
    /// The number of keys, which take turns. With zero, the jobs have no key.
    pub(super) keys: u8,
    pub(super) interval: Duration,
}

/// Returns the key of the job `index`, if that many `keys` take turns.
pub(super) fn key_of(index: usize, keys: u8) -> Option<u8> {
    index.checked_rem(keys.into()).map(|key| key as u8)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Health {
    Healthy,
    /// Healthy, and also rejects poison.
    Draining,
    Retries,
    RetriesImmediately,
    /// Drops the worker with its deliveries, and joins again.
    ReturnsErrors,
    Stalls,
    /// Shuts its node down gracefully at its first job. The node is then restarted.
    Exits(ExitOrder),
}

/// Whether a process that exits drops its worker and its deliveries before it shuts down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExitOrder {
    DropFirst,
    ShutdownFirst,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct WorkerPlan {
    pub(super) group: &'static str,
    pub(super) health: Health,
    pub(super) batch: usize,
    /// The time that a healthy worker needs for a batch.
    pub(super) job_length: Duration,
    /// Whether a healthy worker acknowledges a batch with a single call.
    pub(super) acks_all: bool,
    /// Whether a stalled worker extends its deliveries once, before it stalls.
    pub(super) extends: bool,
}

impl WorkerPlan {
    pub(super) const fn new(health: Health) -> Self {
        Self {
            group: WORKERS,
            health,
            batch: 1,
            job_length: Duration::ZERO,
            acks_all: false,
            extends: false,
        }
    }
}

/// The deliveries that a worker is processing.
pub(in crate::api) type HeldBatch = Weak<Vec<LogDelivery<Job>>>;

pub(super) enum TypedLog {
    Member(Log<Job>),
    Client(Log<Job, Gateway>),
}

/// Evaluates `$call` with `$log` bound to the member or the client of a process.
macro_rules! with_log {
    ($process:expr, |$log:ident| $call:expr) => {
        match $process.log().await {
            TypedLog::Member($log) => $call,
            TypedLog::Client($log) => $call,
        }
    };
}
pub(super) use with_log;

#[derive(Default)]
pub(in crate::api) struct LogHandles {
    log: OnceCell<TypedLog>,
    workers: RefCell<Vec<AbortHandle>>,
}

impl AppProcess {
    /// Opens the log, and starts the workers of the node's previous process.
    pub(in crate::api) fn start_log(self: &Rc<Self>) {
        let plans = self.journal().logs.plans.get(&self.node).cloned();
        for plan in plans.into_iter().flatten() {
            self.spawn_worker(plan);
        }
        let process = self.clone();
        spawn_local(async move {
            process.log().await;
        });
    }

    pub(super) async fn log(&self) -> &TypedLog {
        let open = async || -> Result<TypedLog, Error> {
            let config = self.config(Declaration::Usual);
            let builder = Log::builder(&self.network, NAME).with_config(config);
            Ok(if self.run.setup.is_diskless_client(self.node) {
                TypedLog::Client(builder.client().await?)
            } else {
                TypedLog::Member(builder.online_writer().await?)
            })
        };
        let log = &self.logs.log;
        log.get_or_init(|| self.open_until_done(open)).await
    }

    pub(in crate::api) async fn call_log(self: &Rc<Self>, call: LogCall, argument: Argument) {
        let key = Some(argument.key());
        let job = |kind, key| Job { kind, key };
        let count = count_of(argument);
        match call {
            LogCall::AppendJobs => self.append(job(JobKind::Valid, None), count).await,
            LogCall::AppendKeyed => self.append(job(JobKind::Valid, key), count).await,
            LogCall::AppendPoison => self.append(job(JobKind::Poison, key), 1).await,
            LogCall::AppendInvalid => self.append(job(JobKind::Invalid, key), 1).await,
            LogCall::Work
            | LogCall::FailJobs
            | LogCall::DropJobs
            | LogCall::StallJobs
            | LogCall::ExitAtJob => {
                let plan = plan_of(call, argument).expect("the step starts a worker");
                let node = self.node;
                self.journal()
                    .logs
                    .plans
                    .entry(node)
                    .or_default()
                    .push(plan);
                self.spawn_worker(plan);
            }
            LogCall::StopWorkers => self.stop_workers(),
            LogCall::MoveGroup => drop(self.move_group(distance_of(argument)).await),
            LogCall::RejectPending => drop(self.reject_pending().await),
            LogCall::Requeue => self.requeue().await,
            LogCall::AppendSteadily => self.produce(producer_of(argument)).await,
            LogCall::LimitRetention => self.limit_retention(retained_of(argument)).await,
            LogCall::Consume => drop(self.consume_log(argument).await),
            LogCall::TimeBacklog
            | LogCall::TimeHotKey
            | LogCall::TimeOutage
            | LogCall::TimePoison
            | LogCall::TimeRecovery => {
                self.journal().logs.trial = Some(TrialRequest {
                    call,
                    node: self.node,
                    argument,
                });
            }
        }
    }

    pub(super) async fn append(&self, job: Job, count: usize) {
        let jobs = vec![job; count];
        let append = async {
            let results = with_log!(self, |log| match job.key {
                Some(key) => log.with_key([key]).append_many(jobs).await,
                None => log.append_many(jobs).await,
            });
            let appended = results.iter().flatten().map(|offset| (*offset, job));
            self.journal().logs.appended.extend(appended);
            results.into_iter().try_for_each(|result| result.map(drop))
        };
        self.checked(append).await;
    }

    pub(super) async fn produce(&self, plan: ProducerPlan) {
        let jobs = stream::iter(0..plan.jobs).then(async |index| {
            sleep(plan.interval).await;
            Job::valid(key_of(index, plan.keys))
        });
        jobs.for_each_concurrent(None, |job| self.append(job, 1))
            .await;
    }

    /// Limits the number of retained messages, unless this node is a client.
    pub(super) async fn limit_retention(&self, messages: u64) {
        if let TypedLog::Member(log) = self.log().await {
            self.journal().logs.has_retention = true;
            let retention = Retention::default().max_messages(messages);
            self.checked(log.set_retention(retention)).await;
        }
    }

    pub(super) async fn offsets(&self) -> Option<Range<u64>> {
        with_log!(self, |log| self.checked(log.offsets()).await)
    }

    async fn move_group(&self, distance: u64) -> Option<()> {
        let offsets = self.offsets().await?;
        let offset = offsets.end.saturating_sub(distance).max(offsets.start);
        let index = {
            let mut journal = self.journal();
            let period = journal.stamp().until(Stamp::NEVER);
            journal.logs.moves.push(MoveRecord { offset, period });
            journal.logs.moves.len() - 1
        };
        let request = async {
            let result = with_log!(self, |log| log.move_consumer_group(WORKERS, offset).await);
            let mut journal = self.journal();
            match result {
                Ok(()) => journal.logs.moves[index].period.until = journal.stamp(),
                // Retention has removed the message in the meantime.
                Err(LogError::Refused(LogRefusal::OffsetOutOfRange { first, .. }))
                    if offset < first && journal.logs.has_retention =>
                {
                    journal.logs.moves[index].period.from = Stamp::NEVER;
                }
                Err(error) => return Err(error),
            }
            Ok(())
        };
        self.checked(request).await
    }

    async fn requeue(&self) {
        let index = {
            let mut journal = self.journal();
            let period = journal.stamp().until(Stamp::NEVER);
            journal.logs.requeues.push(period);
            journal.logs.requeues.len() - 1
        };
        let request = async { with_log!(self, |log| log.requeue_dead_letters(WORKERS, ..).await) };
        if self.checked(request).await.is_some() {
            let mut journal = self.journal();
            journal.logs.requeues[index].until = journal.stamp();
        }
    }

    async fn reject_pending(&self) -> Option<()> {
        let offset = self.group_status().await?.highest_attempt_offset?;
        self.journal().logs.rejected.insert(offset);
        let reject = async {
            match with_log!(self, |log| log.reject_pending(WORKERS, offset).await) {
                Err(LogError::Refused(LogRefusal::NotPending)) => Ok(()),
                result => result,
            }
        };
        self.checked(reject).await
    }

    pub(super) async fn group_status(&self) -> Option<ConsumerStatus> {
        with_log!(self, |log| {
            self.checked(log.consumer_group_status(WORKERS)).await
        })
    }

    pub(super) async fn dead_letters(&self) -> Result<Vec<u64>, Error> {
        let letters = with_log!(self, |log| log.list_dead_letters(WORKERS).await)?;
        Ok(letters.iter().map(|letter| letter.offset).collect())
    }

    /// Joins a consumer group, which begins at the end of the log.
    pub(super) async fn join(&self, group: &str) -> Result<GroupConsumer<Job>, LogError> {
        let mut builder = with_log!(self, |log| log.consumer_group(group)).start(Start::Now);
        if group == WORKERS {
            builder = builder.with_ack_timeout(ACK_TIMEOUT);
        }
        builder.join().await
    }

    pub(super) fn spawn_worker(self: &Rc<Self>, plan: WorkerPlan) {
        let process = self.clone();
        let task = spawn_local(async move {
            loop {
                if let Err(error) = process.work(plan).await {
                    return process.fail_unless_stopped(format_args!("a worker fails: {error}"));
                }
            }
        });
        self.logs.workers.borrow_mut().push(task.abort_handle());
    }

    pub(super) fn stop_workers(&self) {
        self.journal().logs.plans.remove(&self.node);
        self.logs.workers.take().iter().for_each(AbortHandle::abort);
    }

    /// Runs a worker until it is dropped.
    async fn work(&self, plan: WorkerPlan) -> Result<(), LogError> {
        let mut worker = self.join(plan.group).await?;
        loop {
            let requested = self.journal().stamp();
            let batch = Rc::new(match plan.batch {
                1 => vec![worker.recv().await?],
                limit => worker.recv_many(limit).await?,
            });
            let first = self.record_batch(&batch, requested, plan);
            let outage_health = || self.journal().outage_health();
            match plan.health {
                Health::ReturnsErrors => return Ok(()),
                Health::Exits(order) => {
                    let held = (order == ExitOrder::ShutdownFirst).then_some((worker, batch));
                    self.journal().logs.request_exit(self.index, self.node);
                    std::future::pending::<()>().await;
                    drop(held);
                    return Ok(());
                }
                Health::Stalls if plan.extends => {
                    sleep(EXTEND_AFTER).await;
                    join_all(batch.iter().map(|it| self.extend_delivery(it))).await;
                    sleep(STALL).await;
                }
                Health::Stalls => sleep(STALL).await,
                Health::Healthy if outage_health().is_none() => sleep(plan.job_length).await,
                _ => {}
            }
            let health = outage_health().unwrap_or(plan.health);
            let batch = Rc::into_inner(batch).expect("the other references are weak");
            if plan.acks_all && health == Health::Healthy {
                self.decide_batch(&worker, first, &batch).await?;
            } else {
                let decisions = (first..).zip(&batch);
                try_join_all(decisions.map(|(index, it)| self.decide(index, it, health))).await?;
            }
        }
    }

    /// Extends a delivery, which can have ended only for the documented reasons.
    async fn extend_delivery(&self, delivery: &LogDelivery<Job>) {
        let is_processed = || {
            let journal = self.journal();
            let mut records = journal.logs.deliveries.iter();
            records.any(|it| it.offset == delivery.offset && it.is_processed)
        };
        let request = async {
            match delivery.extend().await {
                Err(LogError::Refused(LogRefusal::DeliveryEnded))
                    if delivery.is_expired() || is_processed() =>
                {
                    Ok(())
                }
                result => result,
            }
        };
        self.checked(request).await;
    }

    /// Retries or rejects the jobs that fail, and then acknowledges the whole batch, which must not
    /// complete those jobs. The records of the batch start at the index `first`.
    async fn decide_batch(
        &self,
        worker: &GroupConsumer<Job>,
        first: usize,
        batch: &[LogDelivery<Job>],
    ) -> Result<(), LogError> {
        let mut failures = Vec::new();
        for (index, delivery) in (first..).zip(batch) {
            if delivery.message.kind == JobKind::Valid {
                self.journal().logs.deliveries[index].is_processed = true;
            } else {
                failures.push(self.decide(index, delivery, Health::Healthy));
            }
        }
        try_join_all(failures).await?;
        worker.ack_all(batch).await
    }

    /// Checks and records deliveries, and returns the index of the first record.
    fn record_batch(
        &self,
        batch: &Rc<Vec<LogDelivery<Job>>>,
        requested: Stamp,
        plan: WorkerPlan,
    ) -> usize {
        let mut held = self.run.deliveries.borrow_mut();
        held.retain(|other| other.strong_count() > 0);
        held.push(Rc::downgrade(batch));
        let batches = Vec::from_iter(held.iter().filter_map(Weak::upgrade));
        let valid = batches.iter().flat_map(|batch| batch.iter());
        let mut keys =
            Vec::from_iter(valid.filter_map(|it| it.message.key.filter(|_| !it.is_expired())));
        keys.sort_unstable();
        if keys.windows(2).any(|pair| pair[0] == pair[1]) {
            self.fail(format_args!("a key has two valid deliveries: {batches:?}"));
        }
        let mut journal = self.journal();
        let first = journal.logs.deliveries.len();
        for delivery in batch.iter() {
            let period = requested.until(journal.stamp());
            journal.coverage.reach(OPERATIONS);
            let record = DeliveryRecord {
                group: plan.group,
                offset: delivery.offset,
                attempt: delivery.attempt,
                job: delivery.message,
                period,
                health: plan.health,
                is_processed: false,
            };
            journal.record_delivery(record);
        }
        first
    }

    async fn decide(
        &self,
        index: usize,
        delivery: &LogDelivery<Job>,
        health: Health,
    ) -> Result<(), LogError> {
        match (health, delivery.message.kind) {
            (Health::Retries, _) => delivery.retry().await,
            (Health::Healthy | Health::Draining | Health::Stalls, JobKind::Valid) => {
                self.journal().logs.deliveries[index].is_processed = true;
                delivery.ack().await
            }
            (Health::Draining, _) | (Health::Healthy, JobKind::Invalid) => {
                self.journal().logs.rejected.insert(delivery.offset);
                delivery.reject("invalid").await
            }
            _ => delivery.retry_after(Duration::ZERO).await,
        }
    }
}
