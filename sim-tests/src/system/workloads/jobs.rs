//! The workers of the log's consumer group, with long jobs, a sick server and a failing dependency.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ops::Range;
use std::time::Duration;

use futures_util::FutureExt;
use smalti_core::logs::{ConsumerGroupBuilder, Log, LogDelivery, LogError, LogRefusal};
use smalti_sim::{NodeIndex, Phase, Replica, phase, reached, sleep};
use tokio::task::coop::unconstrained;

use super::log::{LogMessage, MessageId};
use crate::system::SECOND;
use crate::system::attempts::OperationKind;
use crate::system::contract::Dependency;
use crate::system::excuses::{RECENT_FAULT, count_operation};
use crate::system::run::{PerEpoch, SystemRun, is_server, server_index};

pub(super) const WORKERS: &str = "workers";
/// The settings of the consumer group, unless the run uses the shipped settings.
const ACK_TIMEOUT: Duration = Duration::from_secs(2);
/// With the shipped settings, the workers instead reject a poison message at this attempt.
const DELIVERIES_MAX: u32 = 3;
/// The time after a graceful stop within which another worker must receive the server's messages.
/// This limit is shorter than the expiry of a session. It includes the time of the shutdown, but
/// not the backoff.
const HANDOVER_MAX: Duration = Duration::from_secs(8);

const ACK: OperationKind = OperationKind::waiting("acknowledgement");
const RETRY: OperationKind = OperationKind::waiting("retry of a delivery").occasional();
const EXTEND: OperationKind = OperationKind::command("extension of a delivery");

/// Returns the kind of a worker's operation. The workers of the servers can take all messages, so
/// a client's worker need not receive any.
fn kind_on(replica: &Replica, kind: OperationKind) -> OperationKind {
    if is_server(replica) {
        kind
    } else {
        kind.occasional()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WorkerRole {
    Quick,
    /// A worker that needs up to 40 s for some messages.
    Slow,
    DeadLetters,
}

/// A key or a message, which only one worker at a time may process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Exclusive {
    Key(u8),
    Offset(u64),
}

pub(super) struct Jobs {
    run: SystemRun,
    /// The period in which all workers fail, relative to the first delivery.
    outage: Range<Duration>,
    /// A server whose workers fail until the faults end.
    sick: Option<NodeIndex>,
    first_delivery: std::cell::OnceCell<Duration>,
    /// The offset and a unique number of the latest delivery.
    holders: PerEpoch<BTreeMap<Exclusive, (u64, u64)>>,
    /// The times at which graceful stops have interrupted jobs, by offset.
    interrupted: PerEpoch<BTreeMap<u64, Duration>>,
    /// The messages that a worker has failed, ignored or held for too long.
    neglected: RefCell<BTreeSet<MessageId>>,
    pub(super) processed: RefCell<BTreeSet<MessageId>>,
}

/// Records the interruption of a job when it is dropped.
struct JobGuard<'a>(&'a Jobs, &'a Replica, &'a LogDelivery<LogMessage>);

impl Drop for JobGuard<'_> {
    fn drop(&mut self) {
        let Self(jobs, replica, delivery) = self;
        let is_graceful = unconstrained(replica.terminated()).now_or_never().is_some();
        if is_graceful && let Some(mut interrupted) = jobs.interrupted.current(&jobs.run) {
            interrupted.insert(delivery.offset, jobs.run.elapsed());
            jobs.neglect(delivery);
        }
    }
}

impl Jobs {
    pub(super) fn new(run: SystemRun) -> Self {
        let start = run.duration(Duration::ZERO, 20 * SECOND);
        let length = run.duration(SECOND, 30 * SECOND) * u32::from(run.roll(3) == 0);
        Self {
            outage: start..start + length,
            sick: (run.roll(3) == 0).then(|| NodeIndex(run.roll(3) as u32)),
            first_delivery: std::cell::OnceCell::new(),
            holders: PerEpoch::default(),
            interrupted: PerEpoch::default(),
            neglected: RefCell::default(),
            processed: RefCell::default(),
            run,
        }
    }

    pub(super) fn builder<A>(&self, log: &Log<LogMessage, A>) -> ConsumerGroupBuilder<LogMessage> {
        let builder = log.consumer_group(WORKERS);
        if self.run.setup.has_shipped_settings {
            builder
        } else {
            builder
                .with_ack_timeout(ACK_TIMEOUT)
                .with_max_deliveries(DELIVERIES_MAX)
        }
    }

    /// Processes messages, and passes each one with its offset to `observe`.
    pub(super) async fn work<A>(
        &self,
        replica: &Replica,
        log: &Log<LogMessage, A>,
        role: WorkerRole,
        observe: impl Fn(u64, &LogMessage),
    ) -> Result<Infallible, LogError> {
        let mut member = match role {
            WorkerRole::DeadLetters => self.builder(log).dead_letters().await?,
            _ => self.builder(log).join().await?,
        };
        loop {
            let delivery = member.recv().await?;
            observe(delivery.offset, &delivery.message);
            tracing::debug!(delivery.offset, delivery.attempt, "message delivered");
            self.check_attempt(replica, &delivery, role);
            match role {
                WorkerRole::DeadLetters if self.handler_fails(delivery.attempt) => {
                    self.decide(replica, RETRY, delivery.retry()).await?;
                }
                WorkerRole::DeadLetters => self.acknowledge(replica, &delivery).await?,
                _ => self.process(replica, &delivery, role).await?,
            }
        }
    }

    /// Returns whether a dead-letter handler fails. The backoff doubles with each failure, so a
    /// series of failures must end with the faults, or it would exceed any limit on liveness.
    fn handler_fails(&self, attempt: u32) -> bool {
        let may_fail = phase() == Phase::Faults || attempt <= DELIVERIES_MAX + 5;
        self.run.roll(10) == 0 && may_fail
    }

    fn check_attempt(
        &self,
        replica: &Replica,
        delivery: &LogDelivery<LogMessage>,
        role: WorkerRole,
    ) {
        let run = &self.run;
        let is_dead = role == WorkerRole::DeadLetters;
        let is_shipped = run.setup.has_shipped_settings;
        if is_dead || !is_shipped {
            assert_eq!(delivery.attempt > DELIVERIES_MAX, is_dead, "{delivery:?}");
        }
        if is_dead && !delivery.message.is_poison() {
            assert!(!is_shipped, "{delivery:?} is a dead letter, but not poison");
            if !self.neglected.borrow().contains(&delivery.message.id) {
                let outcome = format_args!("no worker has failed the dead letter {delivery:?}");
                run.actor(replica)
                    .excuse(Dependency::Group, Duration::ZERO, outcome);
            }
        }
        if delivery.attempt > 1 {
            reached("a message was delivered again");
        }
        let stopped_at = self
            .interrupted
            .current(run)
            .and_then(|mut it| it.remove(&delivery.offset));
        // A message that has failed can wait for its backoff.
        let are_healthy = self.sick.is_none() && self.outage.is_empty();
        if let Some(at) = stopped_at.filter(|_| !is_dead) {
            let delay = run.elapsed() - at;
            // The stop has failed the previous attempt.
            let backoff = SECOND / 2 * (1 << delivery.attempt.saturating_sub(2).min(6));
            let is_late = delay >= HANDOVER_MAX + backoff;
            if are_healthy && run.contract().is_calm_since(at.saturating_sub(15 * SECOND)) {
                reached("a graceful stop returned a message");
                assert!(
                    !is_late,
                    "{delivery:?} came {delay:?} after a graceful stop"
                );
            }
            count_operation(is_late.then_some(RECENT_FAULT));
        }
    }

    async fn process(
        &self,
        replica: &Replica,
        delivery: &LogDelivery<LogMessage>,
        role: WorkerRole,
    ) -> Result<(), LogError> {
        let run = &self.run;
        let epoch = self.run.epoch();
        let offset = delivery.offset;
        let is_shipped = run.setup.has_shipped_settings;
        let exclusive = delivery
            .message
            .id
            .key()
            .map_or(Exclusive::Offset(offset), Exclusive::Key);
        let holder = (offset, run.unique());
        if let Some(mut holders) = self.holders.current(run).filter(|_| !delivery.is_expired()) {
            let previous = holders.insert(exclusive, holder).unwrap_or_default().0;
            assert!(
                previous <= offset,
                "{delivery:?} follows offset {previous} of {exclusive:?}"
            );
        }
        let since_first = run.elapsed() - *self.first_delivery.get_or_init(|| run.elapsed());
        let is_sick = phase() == Phase::Faults
            && self.sick.is_some()
            && self.sick == server_index(replica.name());
        if is_sick || self.outage.contains(&since_first) {
            reached("a worker failed because of its dependency");
            self.neglect(delivery);
            return self.decide(replica, RETRY, delivery.retry()).await;
        }

        let guard = JobGuard(self, replica, delivery);
        sleep(run.duration(Duration::ZERO, SECOND / 12)).await;
        if role == WorkerRole::Slow && phase() == Phase::Faults && run.roll(4) == 0 {
            self.neglect(delivery);
            // With the default settings, the longest jobs must extend their deliveries.
            for _ in 0..if is_shipped { 1 + run.roll(4) / 3 } else { 1 } {
                let timeout = if is_shipped {
                    20 * SECOND
                } else {
                    2 * ACK_TIMEOUT
                };
                sleep(run.duration(timeout / 4, timeout)).await;
                self.extend(replica, delivery).await;
            }
        } else if run.roll(8) == 0 {
            self.extend(replica, delivery).await;
        }
        std::mem::forget(guard);
        if let Some(holders) = self
            .holders
            .since(run, epoch)
            .filter(|_| !delivery.is_expired())
        {
            let latest = holders.get(&exclusive);
            assert_eq!(
                latest,
                Some(&holder),
                "{exclusive:?} was delivered during {delivery:?}"
            );
        }

        if delivery.message.is_poison() && is_shipped && delivery.attempt >= DELIVERIES_MAX {
            self.decide(replica, RETRY, delivery.reject("poison"))
                .await?;
        } else if delivery.message.is_poison() {
            let retry = delivery.retry_after(run.duration(Duration::ZERO, SECOND / 4));
            self.decide(replica, RETRY, retry).await?;
        } else if is_shipped || run.roll(25) > 0 {
            self.acknowledge(replica, delivery).await?;
        } else {
            self.neglect(delivery);
        }
        Ok(())
    }

    fn neglect(&self, delivery: &LogDelivery<LogMessage>) {
        self.neglected.borrow_mut().insert(delivery.message.id);
    }

    async fn extend(&self, replica: &Replica, delivery: &LogDelivery<LogMessage>) {
        let actor = self.run.actor(replica);
        let has_ended = |error: &_| {
            // The late acknowledgement of an earlier delivery ends this one too.
            let is_processed = self.processed.borrow().contains(&delivery.message.id);
            matches!(error, LogError::Refused(LogRefusal::DeliveryEnded))
                && (delivery.is_expired() || is_processed)
        };
        let kind = kind_on(replica, EXTEND);
        drop(actor.request(kind, delivery.extend(), has_ended).await);
    }

    async fn decide(
        &self,
        replica: &Replica,
        kind: OperationKind,
        decision: impl Future<Output = Result<(), LogError>>,
    ) -> Result<(), LogError> {
        let actor = self.run.actor(replica);
        actor.perform(kind_on(replica, kind), decision).await
    }

    async fn acknowledge(
        &self,
        replica: &Replica,
        delivery: &LogDelivery<LogMessage>,
    ) -> Result<(), LogError> {
        // The host may crash after the acknowledgement has committed.
        self.processed.borrow_mut().insert(delivery.message.id);
        let result = self.decide(replica, ACK, delivery.ack()).await;
        tracing::debug!(delivery.offset, ?result, "message acknowledged");
        result
    }
}
