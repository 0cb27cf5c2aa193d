//! Consumer groups, whose members share the messages of a log and acknowledge them.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::time::{Duration, WallTime};
use smalti_collections::log::{
    Claimed, ConsumerSettings, ConsumerStatus, LogControl, LogRefusal, Queue,
};

use super::error::LogError;
use super::fetch::MessageFetcher;
use super::handle::Log;
use super::member::{ClaimResult, LogMember};
use crate::buggify::BuggifyPoint;
use crate::groups::{CommandError, Consistency, Executed, Generation};
use crate::runtime::BoxFuture;

/// The maximum number of messages that one command claims or acknowledges.
const BATCH_MAX: usize = 4_096;

/// The time after which an acknowledgement that a simulation has dropped fails. Another member can
/// claim the message in the meantime.
const LOST_ACK_DELAY: Duration = Duration::from_millis(500);

impl<T: Serialize + DeserializeOwned + Send + 'static> Log<T> {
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
            log: self.clone(),
            name: name.into(),
            settings: ConsumerSettings::default(),
            start: None,
        }
    }

    /// Deletes the consumer group `name` with its progress and its dead letters.
    ///
    /// # Errors
    /// - [`LogRefusal::UnknownConsumerGroup`] if the consumer group does not exist.
    /// - [`LogError::Command`] if no quorum commits the change in time.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// log.delete_consumer_group("mailer").await?;
    /// # Ok(()) }
    /// ```
    pub async fn delete_consumer_group(&self, name: &str) -> Result<(), LogError> {
        self.member
            .control(name, LogControl::Delete)
            .await
            .map(drop)
    }

    /// Returns the progress of the consumer group `name`. The read is linearizable.
    ///
    /// # Errors
    /// - [`LogRefusal::UnknownConsumerGroup`] if the consumer group does not exist.
    /// - [`LogError::Query`] if no quorum responds in time.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// let status = log.consumer_group_status("mailer").await?;
    /// println!("{} pending, {} dead letters", status.pending, status.dead_letters);
    /// # Ok(()) }
    /// ```
    pub async fn consumer_group_status(&self, name: &str) -> Result<ConsumerStatus, LogError> {
        let name = name.to_owned();
        let status = self.member.query(Consistency::Strong, move |state| {
            state.status(&name, Queue::Messages, 0)
        });
        Ok(status.await?.ok_or(LogRefusal::UnknownConsumerGroup)?.0)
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
/// let mut worker = builder.with_max_deliveries(3).join().await?;
/// # Ok(()) }
/// ```
#[must_use = "the consumer group is not joined until `join` is awaited"]
pub struct ConsumerGroupBuilder<T> {
    log: Log<T>,
    name: Arc<str>,
    settings: ConsumerSettings,
    start: Option<u64>,
}

impl<T: Serialize + DeserializeOwned + Send + 'static> ConsumerGroupBuilder<T> {
    /// Sets the time after which an unacknowledged message is delivered again. The default is 30 s.
    pub const fn with_ack_timeout(mut self, timeout: Duration) -> Self {
        self.settings.ack_timeout = Some(timeout);
        self
    }

    /// Sets the number of deliveries after which a message becomes a dead letter. The default is 5.
    pub const fn with_max_deliveries(mut self, deliveries: u32) -> Self {
        self.settings.max_deliveries = Some(deliveries);
        self
    }

    /// Sets the maximum number of unacknowledged messages of all members together. The default is
    /// 4,096. With a limit of 1, the messages are processed in order.
    pub const fn with_max_pending(mut self, messages: u32) -> Self {
        self.settings.max_pending = Some(messages);
        self
    }

    /// Sets the first offset of a new consumer group, and has no effect on an existing one. The
    /// default is the oldest retained message.
    pub const fn start_at(mut self, offset: u64) -> Self {
        self.start = Some(offset);
        self
    }

    /// Joins the consumer group to receive its messages.
    ///
    /// # Errors
    /// - [`LogError::InvalidSetting`] if a setting is zero.
    /// - [`LogError::InvalidOffset`] or [`LogError::NotRetained`] if a new consumer group would
    ///   start outside the retained messages.
    /// - [`LogRefusal::InvalidName`] or [`LogRefusal::TooManyConsumerGroups`].
    /// - [`LogError::Command`] or [`LogError::Query`] if no quorum responds in time. Repeating the
    ///   call is safe.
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

    /// Joins the consumer group as a dead-letter handler, which receives the messages that were not
    /// acknowledged after their last delivery.
    ///
    /// A dead letter is delivered again, without a limit, until a handler acknowledges it. Like
    /// [`join`](Self::join), this method creates the consumer group if it does not exist, so pass
    /// the same [`start_at`](Self::start_at) to both.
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
        } = self;
        let log = log.member;
        let zeros = [
            ("ack_timeout", settings.ack_timeout == Some(Duration::ZERO)),
            ("max_deliveries", settings.max_deliveries == Some(0)),
            ("max_pending", settings.max_pending == Some(0)),
        ];
        if let Some((setting, _)) = zeros.into_iter().find(|(_, is_zero)| *is_zero) {
            return Err(LogError::InvalidSetting(setting));
        }
        let std::ops::Range { start: first, end } = log.offsets().await?;
        let (offset, group) = (start.unwrap_or(first), name.clone());
        let exists = log.query(Consistency::Weak, move |state| {
            state.status(&group, queue, 0).is_some()
        });
        match exists.await? {
            false if offset < first => return Err(LogError::NotRetained { offset, first }),
            false if offset > end => return Err(LogError::InvalidOffset { offset, end }),
            _ => {
                log.control(&name, LogControl::Join(start, settings))
                    .await?
            }
        };
        Ok(GroupConsumer {
            fetcher: MessageFetcher::new(&log.group),
            log,
            name,
            queue,
            claiming: None,
            checking: None,
            claimed: VecDeque::new(),
            fetched: Vec::new(),
        })
    }
}

/// A member of a consumer group.
///
/// The member requests messages only while the application waits for them, so an idle or slow
/// member holds back none. If the member fails, its unacknowledged messages are delivered to
/// another member after the [timeout](ConsumerGroupBuilder::with_ack_timeout).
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
pub struct GroupConsumer<T> {
    log: LogMember,
    name: Arc<str>,
    queue: Queue,
    fetcher: MessageFetcher,
    /// The pending claim, which survives the cancellation of a call.
    claiming: Option<BoxFuture<'static, ClaimResult>>,
    /// The pending query for the fetched deliveries that have ended.
    checking: Option<BoxFuture<'static, Result<BTreeSet<Claimed>, LogError>>>,
    /// The claimed messages that have not been read yet.
    claimed: VecDeque<(Generation, Claimed)>,
    /// The messages that have been read but not returned.
    fetched: Vec<LogDelivery<T>>,
}

impl<T: Serialize + DeserializeOwned + Send + 'static> GroupConsumer<T> {
    /// Waits for the next message.
    ///
    /// Each call is one Raft command. Use [`recv_many`](Self::recv_many) for throughput.
    ///
    /// # Errors
    /// The member can continue after all errors except the last two:
    /// - [`LogError::Command`] if no quorum commits the request in time.
    /// - [`LogError::Missed`] if messages are no longer retained.
    /// - [`LogError::Damaged`] if no member can read a message, and [`LogError::Undecodable`] if
    ///   this node cannot decode it. The message is delivered again after the timeout, unless you
    ///   [discard](Self::discard) it.
    /// - [`LogRefusal::UnknownConsumerGroup`] if the consumer group has been deleted.
    /// - [`LogError::Stopped`] or [`LogError::Query`] if the log has stopped on this node.
    ///
    /// # Cancel safety
    /// This method is cancel safe. The next call returns a message that was already requested,
    /// unless the delivery has timed out in the meantime.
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
        self.wait_for_messages(1).await?;
        Ok(self.fetched.remove(0))
    }

    /// Waits for at least one message, and returns up to `limit` of them in ascending order. The
    /// limit is clamped to between 1 and 4,096. All returned messages are held in memory, so use a
    /// small limit for large messages.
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
        let limit = limit.clamp(1, BATCH_MAX);
        self.wait_for_messages(limit).await?;
        Ok(self
            .fetched
            .drain(..limit.min(self.fetched.len()))
            .collect())
    }

    /// Acknowledges `deliveries`, with one command for every 4,096 messages.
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
        let runs = deliveries
            .chunk_by(|one, next| (one.generation, &one.name) == (next.generation, &next.name));
        let commands = runs.flat_map(|run| run.chunks(BATCH_MAX)).map(|batch| {
            let offsets = batch.iter().map(|delivery| delivery.offset).collect();
            batch[0].send(LogControl::Acknowledge(offsets))
        });
        let commands: Vec<_> = commands.collect();
        async move {
            for command in commands {
                command.await?;
            }
            Ok(())
        }
    }

    /// Completes the message at `offset` without processing it, for example because it cannot be
    /// decoded. An offset that is not pending is ignored.
    ///
    /// # Errors
    /// - [`LogError::Command`] if no quorum commits the change in time. Repeating the call is safe.
    /// - [`LogRefusal::UnknownConsumerGroup`] if the consumer group has been deleted.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::logs::{GroupConsumer, LogError};
    /// # async fn example(mut worker: GroupConsumer<String>) -> Result<(), LogError> {
    /// if let Err(LogError::Undecodable { offset, .. }) = worker.recv().await {
    ///     worker.discard(offset).await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn discard(&mut self, offset: u64) -> Result<(), LogError> {
        let control = LogControl::Acknowledge(vec![offset]);
        self.log.control(&self.name, control).await.map(drop)
    }

    /// Waits until `fetched` has a message. Cancel safe.
    async fn wait_for_messages(&mut self, limit: usize) -> Result<(), LogError> {
        loop {
            let is_resumed =
                self.claiming.is_some() || !self.claimed.is_empty() || !self.fetched.is_empty();
            if self.fetched.is_empty() {
                self.fill(limit).await?;
            }
            if is_resumed && !self.fetched.is_empty() {
                self.drop_ended().await?;
            }
            if !self.fetched.is_empty() {
                return Ok(());
            }
        }
    }

    /// Drops the deliveries that have ended since an earlier call requested them. Another member
    /// may already have processed those messages and their successors.
    async fn drop_ended(&mut self) -> Result<(), LogError> {
        let checking = self.checking.get_or_insert_with(|| {
            let mut ended: BTreeSet<_> = self.fetched.iter().map(LogDelivery::claimed).collect();
            let (log, name) = (self.log.clone(), self.name.clone());
            Box::pin(async move {
                let query = log.query(Consistency::Weak, move |state| {
                    ended.retain(|claimed| !state.is_in_flight(&name, *claimed));
                    ended
                });
                query.await
            })
        });
        let ended = checking.await;
        self.checking = None;
        let ended = ended?;
        let generation = self.log.group.status().generation;
        self.fetched.retain(|delivery| {
            Some(delivery.generation) == generation && !ended.contains(&delivery.claimed())
        });
        Ok(())
    }

    /// Claims messages if necessary, and reads up to `limit` of them.
    async fn fill(&mut self, limit: usize) -> Result<(), LogError> {
        if self.claimed.is_empty() && self.fetched.is_empty() {
            let claim = || {
                self.log
                    .clone()
                    .claim(self.name.clone(), self.queue, limit as u32)
            };
            let claiming = self.claiming.get_or_insert_with(|| Box::pin(claim()));
            let claimed = claiming.await;
            self.claiming = None;
            let Executed { version, output } = claimed?;
            (self.claimed).extend(
                output
                    .into_iter()
                    .map(|claimed| (version.generation, claimed)),
            );
        }
        while self.fetched.len() < limit
            && let Some(&(generation, Claimed { offset, attempt })) = self.claimed.front()
        {
            match self.fetcher.fetch(offset).await {
                Ok((message, timestamp)) => self.fetched.push(LogDelivery {
                    message,
                    offset,
                    attempt,
                    timestamp,
                    generation,
                    log: self.log.clone(),
                    name: self.name.clone(),
                }),
                // Return the earlier messages first. The next call reports the error.
                Err(_) if !self.fetched.is_empty() => break,
                // The delivery has timed out, and another member has completed the message.
                Err(LogError::NotRetained { .. }) => {}
                Err(error) => {
                    self.claimed.pop_front();
                    return Err(self.log.explain(error));
                }
            }
            self.claimed.pop_front();
        }
        Ok(())
    }
}

/// A message that a consumer group has delivered.
///
/// If the delivery is dropped without [`ack`](Self::ack), the message is delivered again after the
/// [timeout](ConsumerGroupBuilder::with_ack_timeout).
///
/// # Examples
/// ```no_run
/// # async fn example(mut worker: smalti::logs::GroupConsumer<String>)
/// #     -> Result<(), smalti::Error> {
/// let delivery = worker.recv().await?;
/// match std::fs::remove_file(&delivery.message) {
///     Ok(()) => delivery.ack().await?,
///     Err(_) => delivery.retry().await?,
/// }
/// # Ok(()) }
/// ```
#[must_use = "the message is delivered again unless it is acknowledged"]
pub struct LogDelivery<T> {
    /// The message.
    pub message: T,
    /// The offset of the message.
    pub offset: u64,
    /// The number of deliveries of the message, including this one.
    pub attempt: u32,
    /// The leader's wall-clock time when the message was appended.
    pub timestamp: WallTime,
    generation: Generation,
    log: LogMember,
    name: Arc<str>,
}

impl<T: Serialize + DeserializeOwned + Send + 'static> LogDelivery<T> {
    /// Acknowledges the message, so that it is not delivered again.
    ///
    /// An acknowledgement after the timeout also counts, but another member may already have
    /// received the message. If the consumer group was deleted and created again, the
    /// acknowledgement applies to the new consumer group.
    ///
    /// # Errors
    /// - [`LogError::Command`] if no quorum commits the acknowledgement in time.
    /// - [`LogRefusal::UnknownConsumerGroup`] if the consumer group has been deleted.
    /// - [`LogRefusal::DeliveryEnded`] if the log has changed its generation since the delivery.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(delivery: smalti::logs::LogDelivery<String>)
    /// #     -> Result<(), smalti::Error> {
    /// println!("processed {}", delivery.message);
    /// delivery.ack().await?;
    /// # Ok(()) }
    /// ```
    pub fn ack(&self) -> impl Future<Output = Result<(), LogError>> + Send + use<T> {
        self.send(LogControl::Acknowledge(vec![self.offset]))
    }

    /// Ends this delivery, so that the message is delivered again immediately. After the last
    /// delivery, the message becomes a dead letter instead.
    ///
    /// # Errors
    /// [`LogRefusal::DeliveryEnded`] if the delivery has timed out, and otherwise the same errors
    /// as [`ack`](Self::ack).
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(delivery: smalti::logs::LogDelivery<String>)
    /// #     -> Result<(), smalti::Error> {
    /// if std::fs::remove_file(&delivery.message).is_err() {
    ///     delivery.retry().await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn retry(&self) -> impl Future<Output = Result<(), LogError>> + Send + use<T> {
        self.send(LogControl::Retry(self.claimed()))
    }

    /// Restarts the timeout of this delivery.
    ///
    /// # Errors
    /// [`LogRefusal::DeliveryEnded`] if the delivery has timed out, and otherwise the same errors
    /// as [`ack`](Self::ack).
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(delivery: smalti::logs::LogDelivery<String>)
    /// #     -> Result<(), smalti::Error> {
    /// for line in delivery.message.lines() {
    ///     println!("processing {line}");
    ///     delivery.extend().await?;
    /// }
    /// delivery.ack().await?;
    /// # Ok(()) }
    /// ```
    pub fn extend(&self) -> impl Future<Output = Result<(), LogError>> + Send + use<T> {
        self.send(LogControl::Extend(self.claimed()))
    }

    const fn claimed(&self) -> Claimed {
        let (offset, attempt) = (self.offset, self.attempt);
        Claimed { offset, attempt }
    }

    fn send(
        &self,
        control: LogControl,
    ) -> impl Future<Output = Result<(), LogError>> + Send + use<T> {
        let (log, name, generation) = (self.log.clone(), self.name.clone(), self.generation);
        let claimed = self.claimed();
        async move {
            // In another generation, the offset may belong to a different message.
            if log
                .group
                .status()
                .generation
                .is_some_and(|current| current != generation)
            {
                return Err(LogRefusal::DeliveryEnded.into());
            }
            if matches!(control, LogControl::Acknowledge(_)) && BuggifyPoint::Redelivery.fires() {
                // If this fails, the delivery has already ended or will time out as usual.
                let _ = log.control(&name, LogControl::Retry(claimed)).await;
                let runtime = log.group.groups().tasks().runtime();
                runtime
                    .sleep_until(runtime.now() + LOST_ACK_DELAY, "lost ack")
                    .await;
                return Err(CommandError::<()>::Unknown.into());
            }
            log.control(&name, control).await.map(drop)
        }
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
        debug.field("name", &self.name).finish_non_exhaustive()
    }
}

impl<T> fmt::Debug for LogDelivery<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogDelivery")
            .field("offset", &self.offset)
            .field("attempt", &self.attempt)
            .finish_non_exhaustive()
    }
}
