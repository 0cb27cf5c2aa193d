//! Consumer groups, whose members share the messages of a log and acknowledge them.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Range;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, WallTime};
use smalti_collections::log::{
    BATCH_MAX, ConsumerSettings, ConsumerStatus, Granted, LogControl, LogRefusal, Queue,
    StoredMessage, WorkerFailure,
};

use super::access::LogAccess;
use super::delivery::{DeliveryState, LogDelivery};
use super::error::LogError;
use super::fetch::{FetchError, MessageFetcher};
use super::handle::{Log, decode};
use super::service::LogQuery;
use super::workers::ConsumerGuard;
use crate::groups::{Generation, ReadMode};
use crate::runtime::BoxFuture;
use crate::streams::Start;
use crate::task::warn_limited;

impl<T: Serialize + DeserializeOwned + Send + 'static, A> Log<T, A> {
    /// Returns a builder that joins the consumer group `name`, and creates it if necessary.
    ///
    /// Retention never removes a message that a consumer group has not acknowledged, so
    /// [delete](Self::delete_consumer_group) a consumer group that is no longer used.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// let mut worker = log.consumer_group("mailer").join().await?;
    /// # Ok(()) }
    /// ```
    pub fn consumer_group(&self, name: &str) -> ConsumerGroupBuilder<T> {
        ConsumerGroupBuilder {
            log: self.member.clone(),
            message: PhantomData,
            name: name.into(),
            settings: ConsumerSettings::default(),
            start: Start::Oldest,
        }
    }
}

/// A builder that joins a consumer group, returned by [`Log::consumer_group`].
///
/// The settings are stored in the log, and apply to all members. Joining changes only the settings
/// that were set on this builder.
///
/// # Examples
/// ```no_run
/// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
/// use std::time::Duration;
///
/// let builder = log.consumer_group("mailer").with_ack_timeout(Duration::from_secs(10));
/// let mut worker = builder.with_max_pending(100).join().await?;
/// # Ok(()) }
/// ```
#[must_use = "the consumer group is not joined until `join` is awaited"]
pub struct ConsumerGroupBuilder<T> {
    log: LogAccess,
    message: PhantomData<fn(T) -> T>,
    name: Arc<str>,
    settings: ConsumerSettings,
    start: Start,
}

impl<T: Serialize + DeserializeOwned + Send + 'static> ConsumerGroupBuilder<T> {
    /// Sets the time after which an unacknowledged message is delivered again. The default is 30 s.
    /// A value other than zero is clamped to between 100 ms and one year.
    pub const fn with_ack_timeout(mut self, timeout: Duration) -> Self {
        self.settings.ack_timeout = Some(timeout);
        self
    }

    /// Sets the number of deliveries after which a message becomes a dead letter, regardless of how
    /// they have ended.
    ///
    /// By default, failed attempts are unlimited, and a message becomes a dead letter after ten
    /// deliveries that were lost in a crash or a timeout. This limit replaces that rule. **With a
    /// limit, a worker that always fails turns valid messages into dead letters,** and so does a
    /// long outage of a dependency. A delivery that a shutdown interrupts counts too.
    ///
    /// The log stores the limit, so it remains if later workers join without this call. To remove
    /// it, call [`Log::unset_max_deliveries`].
    pub const fn with_max_deliveries(mut self, deliveries: u32) -> Self {
        self.settings.max_deliveries = Some(deliveries);
        self
    }

    /// Sets the maximum number of pending messages of all members together. The default is 4,096.
    /// With a limit of 1, the messages are processed in order.
    ///
    /// Messages that wait for a retry count too. Each uses about 300 bytes on every member, in
    /// addition to its key. Messages that wait for their [key](Log::with_key) do not count.
    pub const fn with_max_pending(mut self, messages: u32) -> Self {
        self.settings.max_pending = Some(messages);
        self
    }

    /// Sets the first message of a new consumer group, and has no effect on an existing one. The
    /// default is [`Start::Oldest`]. [`Start::After`] is not supported.
    pub fn start(mut self, start: Start) -> Self {
        self.start = start;
        self
    }

    /// Joins the consumer group to receive its messages. The method waits through a lost quorum.
    ///
    /// # Errors
    /// - [`LogError::InvalidSetting`] if a setting is zero.
    /// - [`LogError::UnsupportedStart`] if the start is a position.
    /// - [`LogError::InvalidOffset`] or [`LogError::NotRetained`] if a new consumer group would
    ///   start outside the retained messages.
    /// - [`LogRefusal::InvalidName`] or [`LogRefusal::TooManyConsumerGroups`].
    /// - [`LogError::Command`] or [`LogError::Query`] if the log is sealed by a conflict, or if
    ///   this client is read-only.
    /// - [`LogError::Stopped`] or [`LogError::Command`] if the log has stopped on this node.
    ///
    /// # Cancel safety
    /// If the future is dropped, the consumer group may still be created or changed.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// let mut worker = log.consumer_group("mailer").join().await?;
    /// let delivery = worker.recv().await?;
    /// # Ok(()) }
    /// ```
    pub async fn join(self) -> Result<GroupConsumer<T>, LogError> {
        self.open(Queue::Messages).await
    }

    /// Joins the consumer group as a dead-letter handler, which receives the messages that were
    /// rejected or have reached the [limit](Self::with_max_deliveries) on their deliveries.
    ///
    /// A dead letter is delivered again, with a backoff and without a limit, until a handler
    /// acknowledges it. Like [`join`](Self::join), this method creates the consumer group if it
    /// does not exist, so pass the same [`start`](Self::start) to both.
    ///
    /// # Errors
    /// Fails under the same conditions as [`join`](Self::join).
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// let mut failed = log.consumer_group("mailer").dead_letters().await?;
    /// let delivery = failed.recv().await?;
    /// eprintln!("could not send {}", delivery.message);
    /// delivery.ack().await?;
    /// # Ok(()) }
    /// ```
    pub async fn dead_letters(self) -> Result<GroupConsumer<T>, LogError> {
        self.open(Queue::DeadLetters).await
    }

    async fn open(self, queue: Queue) -> Result<GroupConsumer<T>, LogError> {
        let Self {
            log,
            name,
            settings,
            start,
            ..
        } = self;
        let zeros = [
            ("ack_timeout", settings.ack_timeout == Some(Duration::ZERO)),
            ("max_deliveries", settings.max_deliveries == Some(0)),
            ("max_pending", settings.max_pending == Some(0)),
        ];
        if let Some((setting, _)) = zeros.into_iter().find(|(_, is_zero)| *is_zero) {
            return Err(LogError::InvalidSetting(setting));
        }
        let Range::<u64> { start: first, end } = log
            .persist(|| log.query(ReadMode::Strong, &LogQuery::Offsets))
            .await?;
        let start = match start {
            Start::Oldest => None,
            Start::Now => Some(end),
            Start::Last(count) => Some(end.saturating_sub(count).max(first)),
            Start::Offset(offset) => Some(offset),
            _ => return Err(LogError::UnsupportedStart),
        };
        let query = LogQuery::Status(name.to_string());
        let status = log.persist(|| log.query::<Option<ConsumerStatus>>(ReadMode::Weak, &query));
        let offset = start.unwrap_or(first);
        let exists = status.await?.is_some();
        match exists {
            false if offset < first => return Err(LogError::NotRetained { offset, first }),
            false if offset > end => return Err(LogError::InvalidOffset { offset, end }),
            _ => {
                log.persist(|| log.control(&name, LogControl::Join(start, settings)))
                    .await?
            }
        };
        let consumer = Arc::new(ConsumerGuard::new(log, name, queue));
        let receiver = DeliveryReceiver {
            consumer: consumer.clone(),
            fetcher: MessageFetcher::default(),
            request: None,
            fetched: Vec::new(),
            generation: None,
        };
        Ok(GroupConsumer {
            consumer,
            receiver: Arc::new(tokio::sync::Mutex::new(receiver)),
            next: Mutex::default(),
            has_ended: false,
        })
    }
}

/// A member of a consumer group.
///
/// The member requests messages only while the application waits for them, so an idle or slow
/// member holds back none. Its unacknowledged messages are delivered to another member:
/// - after the [backoff](LogDelivery::retry) if the member and all of its deliveries are dropped,
///   or if the node shuts down;
/// - 12.5 s after the node has crashed or lost contact with the quorum;
/// - after the [timeout](ConsumerGroupBuilder::with_ack_timeout) in any other case.
///
/// The member is also a [`Stream`] of the results of [`recv`](Self::recv), which ends after a
/// permanent error. A stream cannot detect that its `next` future was dropped, so a message that it
/// has requested stays with this member until the next poll or the timeout. Use `recv` in
/// `select!`.
///
/// # Examples
/// ```no_run
/// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
/// let mut worker = log.consumer_group("mailer").join().await?;
/// let delivery = worker.recv().await?;
/// println!("sending {}", delivery.message);
/// delivery.ack().await?;
/// # Ok(()) }
/// ```
///
/// # Throughput
/// The stream claims one message per round trip, even under `for_each_concurrent`. If a claim takes
/// 10 ms, the stream yields at most 100 messages per second. Use [`recv_many`](Self::recv_many), or
/// join several times. The workers of a node share their round trips to the leader.
///
/// # Redelivery
/// - Each delivery that the application has received counts as an attempt. If a worker is dropped
///   or its node shuts down, the messages that it has claimed but not received return immediately,
///   without an attempt.
/// - Dropping a worker fails all of its deliveries. If one message causes a panic, the others of
///   its batch are retried with it. Catch the panic, or use [`recv`](Self::recv).
/// - Other nodes receive a retry first. Retries avoid nodes, and not workers, so a faulty worker
///   can receive a message repeatedly although its node has healthy workers.
/// - Retries precede new messages until their tenth attempt. Afterwards, a message waits until a
///   batch has room for it. After an outage of several minutes, such messages and their keys
///   therefore follow the backlog.
/// - A delivery is *lost* if it ends with a crash, a partition or a timeout. After five lost
///   deliveries, or half of a lower [limit](ConsumerGroupBuilder::with_max_deliveries), each node
///   receives only one such message of a log at a time, so that no other message is lost with it.
///   Many such messages drain slowly. Set the acknowledgement timeout above the processing time of
///   a whole batch, or call [`extend`](LogDelivery::extend).
/// - A worker that lets its deliveries time out can cause dead letters if the other nodes are too
///   busy to take the retries. Call [`retry`](LogDelivery::retry) instead of dropping a delivery.
///
/// # Limits
/// A consumer group receives no new messages while it has the
/// [maximum](ConsumerGroupBuilder::with_max_pending) of pending messages, or 65,536 dead letters.
/// The dead letters can exceed that number, because the messages that are already pending or wait
/// for their key can still become dead letters.
///
/// The consumer group stores a copy of each dead letter, which survives retention and is part of
/// snapshots and backups. Once these copies exceed 64 MiB, or if the disks are full, dead letters
/// prevent the removal of messages instead. Run a [dead-letter
/// handler](ConsumerGroupBuilder::dead_letters).
pub struct GroupConsumer<T> {
    consumer: Arc<ConsumerGuard>,
    /// Shared only with `next`, so the lock is never contended.
    receiver: Arc<tokio::sync::Mutex<DeliveryReceiver<T>>>,
    /// The pending item of the stream. The mutex only makes this type `Sync`.
    next: Mutex<Option<NextDeliveries<T>>>,
    has_ended: bool,
}

type NextDeliveries<T> = BoxFuture<'static, Result<Vec<LogDelivery<T>>, LogError>>;

/// The state of a member that survives a cancelled wait for messages.
struct DeliveryReceiver<T> {
    consumer: Arc<ConsumerGuard>,
    fetcher: MessageFetcher,
    /// The messages that a client has requested from its gateway.
    request: Option<(Vec<Granted>, MessageRequest)>,
    /// The granted messages that have been read but not returned.
    fetched: Vec<(Granted, T, WallTime)>,
    /// The generation to which the offsets in `fetched` belong.
    generation: Option<Generation>,
}

type MessageRequest = BoxFuture<'static, Result<Vec<Result<StoredMessage, FetchError>>, LogError>>;

impl<T> Drop for GroupConsumer<T> {
    fn drop(&mut self) {
        *self.next.get_mut().ignore_poison() = None;
        let ConsumerGuard { workers, id, .. } = &*self.consumer;
        workers.update(|state, now| state.client.stop(now, *id));
    }
}

/// Reports the cancellation of a wait for messages, unless the wait has ended.
struct PendingReceive<'a>(Option<&'a ConsumerGuard>);

impl Drop for PendingReceive<'_> {
    fn drop(&mut self) {
        if let Some(ConsumerGuard { workers, id, .. }) = self.0 {
            workers.update(|state, now| state.client.cancel(now, *id));
        }
    }
}

impl<T: Serialize + DeserializeOwned + Send + 'static> GroupConsumer<T> {
    /// Waits for the next message.
    ///
    /// Each call is one Raft command. Use [`recv_many`](Self::recv_many) for throughput.
    ///
    /// The method waits through a lost quorum. If this node cannot decode or read a message, the
    /// attempt fails as with [`retry`](LogDelivery::retry), and the method logs a warning and waits
    /// for another message.
    ///
    /// # Errors
    /// - [`LogError::Missed`] if messages were lost. The member can continue.
    /// - [`LogError::Command`] if the log is sealed by a conflict.
    /// - [`LogRefusal::UnknownConsumerGroup`] if the consumer group has been deleted.
    /// - [`LogError::Stopped`] if the log has stopped on this node, or the node is shutting down.
    ///
    /// # Cancel safety
    /// This method is cancel safe. A message that was already requested returns to the consumer
    /// group without counting as an attempt, unless the next call starts within 250 ms.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(mut worker: smalti::logs::GroupConsumer<String>)
    /// #     -> Result<(), smalti::Error> {
    /// let delivery = worker.recv().await?;
    /// println!("{}: {}", delivery.offset, delivery.message);
    /// delivery.ack().await?;
    /// # Ok(()) }
    /// ```
    pub async fn recv(&mut self) -> Result<LogDelivery<T>, LogError> {
        Ok(self.recv_many(1).await?.remove(0))
    }

    /// Waits for at least one message, and returns up to `limit` of them in ascending order. The
    /// limit is clamped to between 1 and 4,096. All returned messages are held in memory, so use a
    /// small limit for large messages. A client receives about 1 MiB at a time.
    ///
    /// # Errors
    /// Fails under the same conditions as [`recv`](Self::recv).
    ///
    /// # Cancel safety
    /// This method is cancel safe, like [`recv`](Self::recv).
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(mut worker: smalti::logs::GroupConsumer<String>)
    /// #     -> Result<(), smalti::Error> {
    /// let deliveries = worker.recv_many(256).await?;
    /// for delivery in &deliveries {
    ///     println!("{}", delivery.message);
    /// }
    /// worker.ack_all(&deliveries).await?;
    /// # Ok(()) }
    /// ```
    pub async fn recv_many(&mut self, limit: usize) -> Result<Vec<LogDelivery<T>>, LogError> {
        *self.next.get_mut().ignore_poison() = None;
        self.receiver.lock().await.recv_many(limit).await
    }

    /// Acknowledges `deliveries`, with one command for every 4,096 messages. Deliveries that were
    /// retried or rejected are skipped.
    ///
    /// # Errors
    /// Fails under the same conditions as [`LogDelivery::ack`]. Repeating the call is safe.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(mut worker: smalti::logs::GroupConsumer<String>)
    /// #     -> Result<(), smalti::Error> {
    /// let deliveries = worker.recv_many(256).await?;
    /// worker.ack_all(&deliveries).await?;
    /// # Ok(()) }
    /// ```
    pub fn ack_all(
        &self,
        deliveries: &[LogDelivery<T>],
    ) -> impl Future<Output = Result<(), LogError>> + Send + use<T> {
        let runs = deliveries.chunk_by(|one, next| {
            let one = &one.state;
            let next = &next.state;
            one.generation == next.generation && Arc::ptr_eq(&one.consumer, &next.consumer)
        });
        let commands = runs.flat_map(|run| run.chunks(BATCH_MAX)).map(|batch| {
            let claimed = batch.iter().filter_map(|it| it.state.succeed()).collect();
            batch[0]
                .state
                .clone()
                .send(LogControl::Acknowledge(claimed))
        });
        let commands: Vec<_> = commands.collect();
        async move {
            for command in commands {
                command.await?;
            }
            Ok(())
        }
    }
}

impl<T: Serialize + DeserializeOwned + Send + 'static> Stream for GroupConsumer<T> {
    type Item = Result<LogDelivery<T>, LogError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if this.has_ended {
            return Poll::Ready(None);
        }
        let next = this.next.get_mut().ignore_poison();
        let pending = next.get_or_insert_with(|| {
            let receiver = this.receiver.clone();
            Box::pin(async move { receiver.lock().await.recv_many(1).await })
        });
        let result = ready!(pending.as_mut().poll(cx));
        *next = None;
        this.has_ended = matches!(
            result,
            Err(LogError::Stopped(_) | LogError::Refused(LogRefusal::UnknownConsumerGroup))
        );
        Poll::Ready(Some(result.map(|mut deliveries| deliveries.remove(0))))
    }
}

impl<T: DeserializeOwned> DeliveryReceiver<T> {
    async fn recv_many(&mut self, limit: usize) -> Result<Vec<LogDelivery<T>>, LogError> {
        let consumer = self.consumer.clone();
        let mut pending = PendingReceive(Some(&consumer));
        let result = self.receive(limit.clamp(1, BATCH_MAX) as u32).await;
        pending.0 = None;
        result
    }

    /// Waits for between one and `limit` messages.
    async fn receive(&mut self, limit: u32) -> Result<Vec<LogDelivery<T>>, LogError> {
        let consumer = self.consumer.clone();
        let ConsumerGuard { workers, id, .. } = &*consumer;
        loop {
            let (granted, generation) = workers.update(|state, now| {
                state.client.request(*id, limit);
                (state.client.granted(now, *id), state.generation)
            });
            if std::mem::replace(&mut self.generation, generation) != generation {
                self.fetched.clear();
            }
            let granted = granted.map_err(to_error)?;
            if granted.is_empty() {
                consumer.woken.notified().await;
                continue;
            }
            if let Err(error) = self.fetch(&granted).await {
                // The messages return without counting as an attempt.
                workers.update(|state, now| state.client.stop(now, *id));
                // The gateway of a client may not have applied the messages yet.
                if !error.is_temporary() && !matches!(error, LogError::InvalidOffset { .. }) {
                    return Err(consumer.log.explain(error));
                }
                consumer.log.pause(&error).await;
                continue;
            }
            // The deliveries may have ended while their messages were read.
            let (count, generation) = workers.update(|state, now| {
                let current = state.client.granted(now, *id).map_err(to_error)?;
                let pairs = self.fetched.iter().zip(&current);
                let count = pairs.take_while(|(old, new)| old.0 == **new).count();
                state.client.received(now, *id, count);
                Ok::<_, LogError>((count, state.generation))
            })?;
            let deliver = |(granted, message, timestamp): (Granted, T, _)| LogDelivery {
                message,
                offset: granted.claimed.offset,
                attempt: granted.attempt,
                timestamp,
                state: Arc::new(DeliveryState::new(consumer.clone(), granted, generation)),
            };
            if count > 0 {
                return Ok(self.fetched.drain(..count).map(deliver).collect());
            }
        }
    }

    /// Reads a prefix of `granted` into `fetched`, and fails the attempts of its unreadable
    /// messages. Cancel safe.
    async fn fetch(&mut self, granted: &[Granted]) -> Result<(), LogError> {
        // Liveness: a message that took longer to read than its delivery lasted is claimed again.
        // If it were also read again, the application would never receive it.
        let known = self.fetched.iter_mut().zip(granted);
        let known = known.take_while(|(old, new)| old.0.claimed.offset == new.claimed.offset);
        let known = known.map(|(old, new)| old.0 = *new).count();
        self.fetched.truncate(known);
        let ConsumerGuard {
            log,
            workers,
            name,
            id,
            ..
        } = &*self.consumer;
        let missing = &granted[known..];
        let mut received = Vec::new().into_iter();
        if log.local.is_none() && known == 0 {
            let request = &mut self.request;
            request.take_if(|(requested, _)| requested != missing);
            let query = LogQuery::messages(missing.iter().map(|it| it.claimed.offset));
            let start = || {
                (
                    missing.to_vec(),
                    Box::pin(log.query_parts(ReadMode::Weak, &query)) as _,
                )
            };
            let result = request.get_or_insert_with(start).1.as_mut().await;
            *request = None;
            received = result?.into_iter();
        }
        for next in missing {
            let offset = next.claimed.offset;
            let stored = match &log.local {
                Some(local) => Some(self.fetcher.fetch(&log.access.groups, local, offset).await),
                None => received.next(),
            };
            let Some(stored) = stored else { break };
            let decoded = stored.map_err(LogError::from);
            let error = match decoded.and_then(|it| Ok((decode(offset, &it)?, it.timestamp))) {
                Ok((message, timestamp)) => {
                    self.fetched.push((*next, message, timestamp));
                    continue;
                }
                Err(error @ (LogError::Stopped(_) | LogError::InvalidOffset { .. })) => {
                    return Err(error);
                }
                Err(error) => error,
            };
            workers.update(|state, _| state.client.unreadable(*id, *next, &error.to_string()));
            warn_limited!(
                log.access.groups.tasks(), log = %log.access.commands.name, consumer_group = ?name,
                attempt = next.attempt, %error, "failed to deliver a message"
            );
            // Each damaged message can take seconds.
            if matches!(error, LogError::Damaged { .. }) {
                break;
            }
        }
        Ok(())
    }
}

fn to_error(failure: WorkerFailure<LogError>) -> LogError {
    match failure {
        WorkerFailure::Missed(messages) => LogError::Missed { messages },
        WorkerFailure::UnknownGroup => LogRefusal::UnknownConsumerGroup.into(),
        WorkerFailure::Driver(error) => error,
    }
}

impl<T> fmt::Debug for ConsumerGroupBuilder<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("ConsumerGroupBuilder");
        debug.field("name", &self.name).finish_non_exhaustive()
    }
}

impl<T> fmt::Debug for GroupConsumer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("GroupConsumer");
        debug
            .field("name", &self.consumer.name)
            .finish_non_exhaustive()
    }
}
