//! The methods with which an application inspects and changes a consumer group without joining it.

use std::ops::{Bound, Range, RangeBounds};

use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::wire::bounded_list::BoundedVec;
use smalti_collections::log::{ConsumerStatus, DeadLetter, LogControl, LogRefusal, MessageKey};

use super::error::LogError;
use super::handle::Log;
use super::service::{DEAD_LETTERS_MAX, LogQuery};
use crate::groups::{CommandError, ReadMode};

fn to_range(offsets: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match offsets.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    start..match offsets.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    }
}

impl<T: Serialize + DeserializeOwned + Send + 'static, A> Log<T, A> {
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

    /// Moves the consumer group `name` to `offset`, in order to repeat or to skip messages.
    ///
    /// The consumer group forgets its progress, and delivers all messages from `offset` on, each
    /// starting with its first attempt. Its workers stay joined. It skips the offsets of its dead
    /// letters, which remain. One that was [requeued](Self::requeue_dead_letters) before the move
    /// is forgotten like any pending message.
    ///
    /// Workers can still receive the messages that their nodes had claimed, and deliveries resume
    /// once those have ended. An acknowledgement of such a delivery does not complete its message.
    ///
    /// # Errors
    /// - [`LogRefusal::OffsetOutOfRange`] if `offset` is neither retained nor the next offset.
    /// - [`LogRefusal::UnknownConsumerGroup`] if the consumer group does not exist.
    /// - [`LogError::Command`] if no quorum commits the change in time. It may still take effect.
    ///
    /// # Cancel safety
    /// If the future is dropped, the consumer group may still be moved.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// // Repeats all retained messages.
    /// let offsets = log.offsets().await?;
    /// log.move_consumer_group("mailer", offsets.start).await?;
    /// # Ok(()) }
    /// ```
    #[doc(alias("seek", "reset", "rewind"))]
    pub async fn move_consumer_group(&self, name: &str, offset: u64) -> Result<(), LogError> {
        let control = LogControl::Move(offset);
        self.member.control(name, control).await.map(drop)
    }

    /// Turns the pending message at `offset` into a dead letter of the consumer group `name`.
    ///
    /// If a worker holds the message, it becomes a dead letter when that delivery ends without an
    /// acknowledgement.
    ///
    /// # Errors
    /// - [`LogRefusal::NotPending`] if the message is not [pending](ConsumerStatus::pending).
    /// - [`LogRefusal::UnknownConsumerGroup`] if the consumer group does not exist.
    /// - [`LogError::Command`] if no quorum commits the change in time. It may still take effect.
    ///
    /// # Cancel safety
    /// If the future is dropped, the message may still be rejected.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// let status = log.consumer_group_status("mailer").await?;
    /// if let Some(offset) = status.highest_attempt_offset
    ///     && status.highest_attempt > 100
    /// {
    ///     log.reject_pending("mailer", offset).await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn reject_pending(&self, name: &str, offset: u64) -> Result<(), LogError> {
        let control = LogControl::RejectPending(offset);
        self.member.control(name, control).await.map(drop)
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
    /// println!("{} left, {} dead letters", status.lag, status.dead_letters);
    /// # Ok(()) }
    /// ```
    pub async fn consumer_group_status(&self, name: &str) -> Result<ConsumerStatus, LogError> {
        let query = LogQuery::Status(name.to_owned());
        let status: Option<_> = self.member.query(ReadMode::Strong, &query).await?;
        Ok(status.ok_or(LogRefusal::UnknownConsumerGroup)?)
    }

    /// Returns the key for which the most messages wait in the consumer group `name`, or `None` if
    /// no message waits for its key. The read is linearizable.
    ///
    /// This key delays the other keys if the [statistics](super::LogStats::blocking_consumer_group)
    /// name the consumer group.
    ///
    /// # Errors
    /// Fails under the same conditions as [`consumer_group_status`](Self::consumer_group_status).
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// if let Some(key) = log.blocking_key("mailer").await? {
    ///     println!("the longest backlog has the key {key}");
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn blocking_key(&self, name: &str) -> Result<Option<MessageKey>, LogError> {
        let query = LogQuery::BlockingKey(name.to_owned());
        let key: Result<_, LogRefusal> = self.member.query(ReadMode::Strong, &query).await?;
        Ok(key?)
    }

    /// Returns the dead letters of the consumer group `name` in ascending order, without delivering
    /// them. The read is linearizable. Use [`read`](Self::read) to obtain their messages.
    ///
    /// # Errors
    /// Fails under the same conditions as [`consumer_group_status`](Self::consumer_group_status).
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// for letter in log.list_dead_letters("mailer").await? {
    ///     println!("{}", log.read(letter.offset).await?);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn list_dead_letters(&self, name: &str) -> Result<Vec<DeadLetter>, LogError> {
        let query = LogQuery::DeadLetters(name.to_owned());
        let parts = self
            .member
            .query_parts::<BoundedVec<_, DEAD_LETTERS_MAX>>(ReadMode::Strong, &query)
            .await?;
        if parts.is_empty() {
            return Err(LogRefusal::UnknownConsumerGroup.into());
        }
        Ok(parts.into_iter().flat_map(|part| part.0).collect())
    }

    /// Returns the dead letters at `offsets` to the workers of the consumer group `name`, and
    /// returns their number. Each starts again with its first attempt, after the pending messages
    /// of its key.
    ///
    /// # Errors
    /// - [`LogRefusal::UnknownConsumerGroup`] if the consumer group does not exist.
    /// - [`LogError::Command`] if no quorum commits the change in time.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// let count = log.requeue_dead_letters("mailer", ..).await?;
    /// # Ok(()) }
    /// ```
    pub async fn requeue_dead_letters(
        &self,
        name: &str,
        offsets: impl RangeBounds<u64>,
    ) -> Result<u64, LogError> {
        let control = LogControl::RequeueDeadLetters(to_range(&offsets));
        self.member.control(name, control).await
    }

    /// Deletes the dead letters at `offsets` from the consumer group `name`, and returns their
    /// number.
    ///
    /// # Errors
    /// Fails under the same conditions as [`requeue_dead_letters`](Self::requeue_dead_letters).
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// log.drop_dead_letters("mailer", 17..=17).await?;
    /// # Ok(()) }
    /// ```
    pub async fn drop_dead_letters(
        &self,
        name: &str,
        offsets: impl RangeBounds<u64>,
    ) -> Result<u64, LogError> {
        let control = LogControl::DropDeadLetters(to_range(&offsets));
        self.member.control(name, control).await
    }

    /// Completes the messages that wait for `key` in the consumer group `name`, without delivering
    /// them. The pending message for which they wait is not affected, and neither are later
    /// appends.
    ///
    /// Returns the number of discarded messages before [`ConsumerStatus::next`]. The consumer group
    /// skips the others when it reaches them.
    ///
    /// # Errors
    /// - [`LogRefusal::KeyNotPending`] if no message of the key is pending, because all are
    ///   complete or the consumer group has not reached the first one.
    /// - [`LogRefusal::UnknownConsumerGroup`] if the consumer group does not exist.
    /// - [`LogError::Command`] if no quorum commits the change in time.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// let count = log.discard_waiting("mailer", "customer 17").await?;
    /// # Ok(()) }
    /// ```
    pub async fn discard_waiting(
        &self,
        name: &str,
        key: impl AsRef<[u8]>,
    ) -> Result<u64, LogError> {
        let control = LogControl::DiscardWaiting(MessageKey::new(key.as_ref()));
        self.member.control(name, control).await
    }

    /// Removes the [limit](super::ConsumerGroupBuilder::with_max_deliveries) on the deliveries of
    /// the consumer group `name`, if it has one. Afterwards, only lost deliveries count again.
    ///
    /// Existing dead letters remain. A worker that joins with a limit sets it again. **The log then
    /// uses rules release 4, so its members can no longer be rolled back to Smalti 0.1.0.**
    ///
    /// # Errors
    /// - [`LogRefusal::UnknownConsumerGroup`] if the consumer group does not exist.
    /// - [`LogError::RulesTooOld`] if the log still uses release 3, and a member runs 0.1.0, a
    ///   durable voter is disconnected or the leader has just been elected.
    /// - [`LogError::Command`] if no quorum commits the change in time. It may still take effect.
    ///
    /// # Cancel safety
    /// If the future is dropped, the limit may still be removed.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// log.unset_max_deliveries("mailer").await?;
    /// # Ok(()) }
    /// ```
    pub async fn unset_max_deliveries(&self, name: &str) -> Result<(), LogError> {
        let control = LogControl::UnsetMaxDeliveries;
        match self.member.control(name, control).await {
            Err(LogError::Command(CommandError::Refused(()))) => Err(LogError::RulesTooOld),
            result => result.map(drop),
        }
    }
}
