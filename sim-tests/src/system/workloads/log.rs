//! A log with producers, consumers, a consumer group and a dead-letter handler.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use smalti_core::groups::{CommandError, QueryError};
use smalti_core::logs::{
    Appended, ConsumerStatus, Log, LogError, LogRefusal, LogStats, OutputConsumerBuilder, Retention,
};
use smalti_core::{Network, select};
use smalti_sim::{
    AppResult, Control, Phase, Replica, Workload, phase, reached, sleep, wait_for_phase,
};

use super::jobs::{Jobs, WORKERS, WorkerRole};
use super::log_filters::FilteredScans;
use super::log_ids::IdLedger;
use crate::system::attempts::{Actor, OperationKind};
use crate::system::contract::Epoch;
use crate::system::feed::Feed;
use crate::system::run::{
    Failure, POLL_INTERVAL, PerEpoch, SystemRun, is_server, opening, serve, server_index,
};
use crate::system::writes::WriteLedger;
use crate::system::{SECOND, SERVERS};
use crate::values::Payload;

const LOG: &str = "log";
/// The number of unprocessed messages at which producers slow down. It exceeds the retention limit.
const BACKLOG_MAX: usize = 40;
/// An upper bound for the stored size of a message without its padding.
const MESSAGE_OVERHEAD: u64 = 512;

const APPEND: OperationKind = OperationKind::command("append").short();
const APPEND_MANY: OperationKind = OperationKind::command("append of a batch");
const APPEND_WITH_ID: OperationKind = OperationKind::command("append with an id");
const APPEND_ONCE: OperationKind = OperationKind::command("numbered append");
/// The workloads wait for the results of their queries.
const QUERY: OperationKind = OperationKind::query("query of a log").occasional();

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum MessageId {
    Unique(u64),
    /// A message of `append_once`, with its producer and its sequence number.
    Numbered(Epoch, u32, u64),
}

impl MessageId {
    /// Returns the key, by which the consumer group orders the message and consumers filter it.
    pub(super) const fn key(self) -> Option<u8> {
        let (Self::Unique(number) | Self::Numbered(_, _, number)) = self;
        match number % 7 {
            0 | 1 => None,
            key => Some(key as u8),
        }
    }
}

#[derive(PartialEq, Serialize, Deserialize)]
pub(super) struct LogMessage {
    pub(super) id: MessageId,
    payload: Payload,
    padding: String,
}

impl LogMessage {
    /// Returns the message with this id. Some messages are large, so that files roll over.
    fn new(id: MessageId) -> Self {
        let (MessageId::Unique(number) | MessageId::Numbered(_, _, number)) = id;
        let padding = "x".repeat(if number % 16 == 5 { 20_000 } else { 8 });
        Self {
            id,
            payload: Payload(number),
            padding,
        }
    }

    /// Returns whether all workers fail to process the message.
    pub(super) const fn is_poison(&self) -> bool {
        self.payload.0 % 32 == 7
    }

    /// Returns the bytes of a key. Several keys share each prefix.
    pub(super) const fn encode_key(key: u8) -> [u8; 2] {
        [key % 2, key]
    }

    /// Returns a handle of `log` that appends messages with the key of this one.
    fn keyed<A>(&self, log: &Log<Self, A>) -> Log<Self, A> {
        let key = self.id.key().map(Self::encode_key);
        key.map_or_else(|| log.clone(), |key| log.with_key(key))
    }
}

pub(super) struct LogWorkload {
    run: SystemRun,
    retention: Retention,
    appends: WriteLedger,
    /// The messages that may be in the log, each with the time of its first append.
    submitted: RefCell<BTreeMap<MessageId, Duration>>,
    feed: Feed<MessageId>,
    scans: FilteredScans,
    requests: PerEpoch<IdLedger>,
    jobs: Jobs,
    /// The acknowledged appends, all of which a worker or a dead-letter handler must process.
    acknowledged: PerEpoch<BTreeSet<MessageId>>,
    /// The hosts whose producers have stopped.
    stopped: RefCell<BTreeSet<String>>,
    /// The length of the log and the status of the consumer group, read in the final phase.
    status: Cell<Option<(u64, ConsumerStatus)>>,
    /// The copy of the log on each server, in the final phase.
    stats: RefCell<BTreeMap<String, LogStats>>,
    /// Whether the dead-letter handlers run. Otherwise, they start after the check of retention.
    handles_dead_letters: Cell<bool>,
}

/// Repeats an operation until it returns anything but the failure of a command or a query.
async fn retrying<T>(
    actor: Actor<'_>,
    kind: OperationKind,
    mut call: impl AsyncFnMut() -> Result<T, LogError>,
) -> Result<T, LogError> {
    let is_final = |error: &LogError| !matches!(error, LogError::Command(_) | LogError::Query(_));
    loop {
        match actor.request(kind, call(), is_final).await {
            Err(error) if !is_final(&error) => sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

impl LogWorkload {
    pub(super) fn new(run: SystemRun) -> Self {
        // Each limit retains the messages of a few seconds, which is less than the longest faults.
        let unlimited = Retention::default();
        let retention = match run.roll(4) {
            0 => unlimited,
            1 => unlimited.max_messages(20),
            2 => unlimited.max_bytes(64 << 10),
            _ => unlimited.max_age(3 * SECOND),
        };
        let retention = match run.roll(3) {
            0 => retention,
            _ => retention.expire_ids_after(run.duration(5 * SECOND, 20 * SECOND)),
        };
        Self {
            jobs: Jobs::new(run.clone()),
            stats: RefCell::default(),
            handles_dead_letters: Cell::new(run.roll(2) == 0),
            run,
            retention,
            appends: WriteLedger::default(),
            feed: Feed::default(),
            scans: FilteredScans::default(),
            requests: PerEpoch::default(),
            submitted: RefCell::default(),
            acknowledged: PerEpoch::default(),
            stopped: RefCell::default(),
            status: Cell::new(None),
        }
    }

    fn identify(&self, message: &LogMessage) -> MessageId {
        assert!(
            *message == LogMessage::new(message.id),
            "{:?} is corrupt",
            message.id
        );
        if let MessageId::Unique(id) = message.id {
            self.appends.observe(id);
        }
        message.id
    }

    /// Returns the message `id`, which is about to be appended.
    fn submit(&self, id: MessageId) -> LogMessage {
        let mut submitted = self.submitted.borrow_mut();
        submitted.entry(id).or_insert(self.run.elapsed());
        LogMessage::new(id)
    }

    /// Returns whether a limit may require the removal of the message at `offset`.
    fn may_be_removed(&self, offset: u64) -> bool {
        let Some(sequence) = self.feed.sequence.current(&self.run) else {
            return true;
        };
        // Any message that is not known to be at or before the offset may follow it.
        let mut later = self.submitted.borrow().clone();
        let known = sequence.messages.range(..=offset);
        let appended_after = known.filter_map(|(_, id)| later.remove(id)).max();
        let age = self.run.elapsed() - appended_after.unwrap_or_default();
        let size = |id: &MessageId| LogMessage::new(*id).padding.len() as u64 + MESSAGE_OVERHEAD;
        let limits = &self.retention;
        // A clock runs at most 1 % fast, and the time of the run lags by at most one step.
        limits.age.is_some_and(|limit| age >= limit * 97 / 100)
            || limits
                .messages
                .is_some_and(|limit| later.len() as u64 >= limit)
            || limits
                .bytes
                .is_some_and(|limit| later.keys().map(size).sum::<u64>() >= limit)
    }

    /// Consumes the log with one consumer after another, with and without a filter.
    async fn consume(
        &self,
        replica: &Replica,
        builder: impl Fn() -> OutputConsumerBuilder<LogMessage>,
    ) -> Failure {
        let identify = |message| self.identify(&message);
        let may_be_removed = |offset| self.may_be_removed(offset);
        let run = &self.run;
        select! {
            failure = self.feed.consume(run, replica, &builder, identify, may_be_removed) => failure,
            failure = self.scans.consume(run, replica.name(), &self.feed, &builder, identify) => failure,
        }
    }

    fn record_append(&self, epoch: Option<Epoch>, offset: u64, id: MessageId) {
        if let Some(mut sequence) = self.feed.sequence.since(&self.run, epoch) {
            sequence.record(offset, id);
        }
        if let Some(mut acknowledged) = self.acknowledged.since(&self.run, epoch) {
            acknowledged.insert(id);
        }
    }

    async fn member(&self, network: &Network, replica: &Replica) -> Failure {
        let builder = Log::<LogMessage>::builder(network, LOG)
            .with_config(self.run.setup.collection_config())
            .with_retention(self.retention);
        let log = opening(replica, async {
            let log = builder.online_writer().await?;
            // All producers start after this point, so the workers must receive all messages.
            self.jobs.builder(&log).join().await?;
            Ok::<_, LogError>(log)
        });
        let log = log.await?;
        select! {
            failure = self.audit(replica, &log) => failure,
            failure = self.consume(replica, || log.consumer()) => failure,
            failure = self.work(replica, &log, WorkerRole::Quick) => failure,
            failure = self.work(replica, &log, WorkerRole::Slow) => failure,
            failure = self.work(replica, &log, WorkerRole::DeadLetters) => failure,
        }
    }

    /// Appends and works through a gateway.
    async fn client(&self, network: &Network, replica: &Replica) -> Failure {
        let config = || self.run.setup.collection_config();
        let connect = async || {
            Log::builder(network, LOG)
                .with_config(config())
                .client()
                .await
        };
        let log = self.run.client(replica).connect(connect).await?;
        self.jobs.builder(&log).join().await?;
        let produce = async {
            self.produce(replica, &log).await?;
            std::future::pending().await
        };
        select! {
            failure = produce => failure,
            failure = self.work(replica, &log, WorkerRole::Quick) => failure,
            failure = self.work(replica, &log, WorkerRole::Slow) => failure,
            failure = self.work(replica, &log, WorkerRole::DeadLetters) => failure,
        }
    }

    async fn produce<A>(&self, replica: &Replica, log: &Log<LogMessage, A>) -> AppResult {
        wait_for_phase(Phase::Faults).await;
        let appends = futures_util::future::join3(
            self.append(replica, log),
            self.append_once(replica, log),
            self.append_with_id(replica, log),
        );
        appends.await.1?;
        self.stopped.borrow_mut().insert(replica.name().to_owned());
        Ok(())
    }

    /// Produces until the final phase, and then reports the state of the log.
    async fn audit(&self, replica: &Replica, log: &Log<LogMessage>) -> Failure {
        self.produce(replica, log).await?;
        let actor = self.run.member(replica);
        loop {
            let status = retrying(actor, QUERY, async || {
                log.consumer_group_status(WORKERS).await
            })
            .await?;
            let end = retrying(actor, QUERY, async || log.offsets().await)
                .await?
                .end;
            tracing::debug!(end, ?status, applied = %log.status().applied, "log audited");
            self.status.set(Some((end, status)));
            self.stats
                .borrow_mut()
                .insert(replica.name().to_owned(), log.stats());
            sleep(SECOND).await;
        }
    }

    /// Appends small batches. A failed append is not retried, because it may be in the log.
    async fn append<A>(&self, replica: &Replica, log: &Log<LogMessage, A>) {
        let run = &self.run;
        while phase() < Phase::Check {
            let epoch = run.epoch();
            // The messages of a batch have the same key.
            let key = run.roll(7);
            let ids: Vec<_> = (0..=run.roll(5) / 3)
                .map(|_| run.unique() * 7 + key)
                .collect();
            let message = |id: &u64| self.submit(MessageId::Unique(*id));
            let log = message(&ids[0]).keyed(log);
            let kind = if ids.len() == 1 { APPEND } else { APPEND_MANY };
            let attempt = run.actor(replica).begin(kind);
            let results = match &ids[..] {
                [id] => vec![log.append(message(id)).await],
                _ => log.append_many(ids.iter().map(message)).await,
            };
            attempt.end(&results, |_| false);
            let has_appended = results.iter().any(Result::is_ok);
            for (id, result) in ids.into_iter().zip(results) {
                match result {
                    Ok(offset) => {
                        self.record_append(epoch, offset, MessageId::Unique(id));
                        run.record_progress(LOG, replica);
                    }
                    Err(error) => self.appends.fail(id, error),
                }
            }
            run.pause().await;
            // On a slow network, the workers would otherwise fall further and further behind.
            // After a failure, the pause would count as a part of the outage.
            if has_appended && self.backlog().len() > BACKLOG_MAX {
                sleep(3 * SECOND).await;
            }
        }
    }

    /// Returns the acknowledged messages that no worker or dead-letter handler has processed.
    fn backlog(&self) -> Vec<MessageId> {
        let acknowledged = self.acknowledged.current(&self.run);
        let processed = self.jobs.processed.borrow();
        acknowledged.map_or(Vec::new(), |ids| {
            ids.difference(&processed).copied().collect()
        })
    }

    /// Appends numbered messages, and retries each one until it is acknowledged. Several servers
    /// can act as the same producer, as they do during a surge update.
    async fn append_once<A>(&self, replica: &Replica, log: &Log<LogMessage, A>) -> AppResult {
        let run = &self.run;
        let actor = run.actor(replica);
        let producer = server_index(replica.name()).map_or(0, |host| host.0 % 3);
        while phase() < Phase::Check {
            sleep(POLL_INTERVAL).await;
            // A loss resets the sequence numbers, so each epoch has its own producers.
            let Some(epoch) = run.epoch() else { continue };
            let name = format!("producer {producer} of epoch {epoch}");
            let mut sequence =
                retrying(actor, QUERY, async || log.next_sequence(&name).await).await?;
            while phase() < Phase::Check && run.is_protected(Some(epoch)) {
                let id = MessageId::Numbered(epoch, producer, sequence);
                let log = self.submit(id).keyed(log);
                let append = async || log.append_once(&name, sequence, LogMessage::new(id)).await;
                let appended = match retrying(actor, APPEND_ONCE, append).await {
                    Err(LogError::Refused(_)) if !run.is_protected(Some(epoch)) => break,
                    result => result?,
                };
                if matches!(appended, Appended::Duplicate(_)) {
                    reached("the log ignored a duplicate append");
                }
                if let Some(offset) = appended.offset() {
                    self.record_append(Some(epoch), offset, id);
                }
                // Sometimes repeat the message, like a producer that has lost the acknowledgement.
                sequence += u64::from(run.roll(8) > 0);
                sleep(run.duration(Duration::ZERO, 4 * SECOND)).await;
            }
        }
        Ok(())
    }

    /// Appends requests that all hosts repeat for 20 s, which exceeds some duplicate windows.
    async fn append_with_id<A>(&self, replica: &Replica, log: &Log<LogMessage, A>) {
        let run = &self.run;
        while phase() < Phase::Check {
            let epoch = run.epoch();
            let request = run.elapsed().as_secs() / 10 + run.roll(2);
            let number = run.unique() * 7 + run.roll(7);
            let id = MessageId::Unique(number);
            if let Some(mut requests) = self.requests.since(run, epoch) {
                requests.begin(request, id, run.elapsed());
            }
            let message = self.submit(id);
            let log = message.keyed(log);
            // A loss can remove ids, so each epoch has its own.
            let append = log.append_with_id(format!("{epoch:?} {request}"), message);
            match run.actor(replica).perform(APPEND_WITH_ID, append).await {
                Ok(appended) => {
                    if let Some(mut requests) = self.requests.since(run, epoch) {
                        let window = self.retention.duplicate_window;
                        requests.complete(request, id, appended, window, run.elapsed());
                    }
                    match appended {
                        Appended::New(offset) => self.record_append(epoch, offset, id),
                        Appended::Duplicate(_) => drop(self.submitted.borrow_mut().remove(&id)),
                    }
                }
                Err(error) => self.appends.fail(number, error),
            }
            sleep(run.duration(Duration::ZERO, 4 * SECOND)).await;
        }
    }

    /// Runs a worker or a dead-letter handler, and joins again if the consumer group was lost.
    async fn work<A>(
        &self,
        replica: &Replica,
        log: &Log<LogMessage, A>,
        role: WorkerRole,
    ) -> Failure {
        while role == WorkerRole::DeadLetters && !self.handles_dead_letters.get() {
            sleep(SECOND).await;
        }
        let observe = |offset, message: &LogMessage| {
            let id = self.identify(message);
            if let Some(mut sequence) = self.feed.sequence.current(&self.run) {
                sequence.record(offset, id);
            }
        };
        loop {
            let epoch = self.run.epoch();
            let Err(error) = self.jobs.work(replica, log, role, observe).await;
            let is_loss = matches!(
                error,
                LogError::Refused(LogRefusal::UnknownConsumerGroup)
                    | LogError::Missed { .. }
                    | LogError::Command(CommandError::Conflict { .. })
                    | LogError::Query(QueryError::Conflict(_))
            );
            if !is_loss || self.run.is_protected(epoch) {
                return Err(error.into());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Requires every copy to respect the retention limit, although dead letters may exist.
    async fn check_retention(&self, control: &Control) -> AppResult {
        let Retention {
            messages,
            bytes,
            age,
            ..
        } = self.retention;
        let is_bounded = |stats: &LogStats| {
            let retained = stats.offsets.end - stats.offsets.start;
            // A file has at least 64 KiB, and can exceed that by one batch of large messages.
            messages.is_none_or(|limit| retained <= limit)
                && bytes.is_none_or(|limit| stats.bytes <= limit + 2 * (128 << 10))
                && age.is_none_or(|_| retained == 0)
        };
        let servers = control.deployment(SERVERS).replicas();
        let are_bounded = || {
            servers
                .iter()
                .all(|host| self.stats.borrow().get(host).is_some_and(is_bounded))
        };
        let goal = format!("all copies respect {:?}", self.retention);
        self.run
            .eventually(control, &goal, are_bounded, || self.stats.take())
            .await?;
        let has_dead_letters = self.status.get().is_some_and(|(_, it)| it.dead_letters > 0);
        if has_dead_letters && messages.is_some() {
            reached("retention removed messages although dead letters existed");
        }
        Ok(())
    }
}

impl Workload for LogWorkload {
    const IS_ENDLESS: bool = true;

    async fn process(&self, network: Network, replica: Replica) -> AppResult {
        if is_server(&replica) {
            return serve(&replica, self.member(&network, &replica)).await;
        }
        let config = || self.run.setup.read_only_config();
        let consumer = || Log::builder(&network, LOG).with_config(config()).consumer();
        serve(&replica, async {
            select! {
                failure = self.consume(&replica, consumer) => failure,
                failure = self.client(&network, &replica) => failure,
            }
        })
        .await
    }

    async fn faults(&self, _: &Control, _: Duration) -> AppResult {
        self.run.contract().require_progress(LOG);
        Ok(())
    }

    async fn healed(&self, control: &Control) -> AppResult {
        self.run.every_server_writes(control, LOG).await
    }

    async fn check(&self, control: &Control) -> AppResult {
        let run = &self.run;
        let servers = run.writers(control);
        let have_stopped = || {
            servers
                .iter()
                .all(|host| self.stopped.borrow().contains(host))
        };
        run.eventually(control, "all appends complete", have_stopped, || {
            self.stopped.take()
        })
        .await?;

        // A backlog takes long to drain on a slow network, so only a standstill is a failure.
        let lag = || self.status.get().map(|(_, status)| status.lag);
        while let before = lag()
            && before != Some(0)
        {
            let goal = "the workers complete further messages";
            run.eventually(control, goal, || lag() != before, || self.status.get())
                .await?;
        }
        self.check_retention(control).await?;
        self.handles_dead_letters.set(true);
        let known_end = self
            .feed
            .sequence
            .current(run)
            .map_or(0, |sequence| sequence.end());
        let is_drained = || {
            self.status.get().is_some_and(|(end, status)| {
                end >= known_end
                    && (status.next, status.pending, status.dead_letters) == (end, 0, 0)
            })
        };
        let goal = format!("the workers have acknowledged at least {known_end} messages");
        run.eventually(control, &goal, is_drained, || self.status.get())
            .await?;
        let skipped = self.backlog();
        assert!(skipped.is_empty(), "no worker has processed {skipped:?}");

        self.scans
            .check(run, control, &self.feed, known_end)
            .await?;
        self.feed.replay(run, control, known_end).await?;
        if let Some(requests) = self.requests.current(run)
            && let Some(sequence) = self.feed.sequence.current(run)
        {
            requests.check(&sequence.messages);
        }
        Ok(())
    }
}
