//! A message that a worker has received, and the commands that end its delivery.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, Instant, WallTime};
use smalti_collections::log::{Claimed, Granted, HeldDelivery, LogControl, LogRefusal, to_reason};

use super::error::LogError;
use super::workers::ConsumerGuard;
use crate::buggify::BuggifyPoint;
use crate::groups::Generation;

/// The time by which a simulation delays an acknowledgement. Another member can claim the message
/// in the meantime.
const LATE_ACK_DELAY: Duration = Duration::from_millis(500);

/// A message that a consumer group has delivered.
///
/// If the delivery is dropped without [`ack`](Self::ack), the message is delivered again after the
/// [timeout](super::ConsumerGroupBuilder::with_ack_timeout), or fails as soon as its consumer and
/// the consumer's other deliveries have been dropped too. It also fails if the node shuts down
/// before the acknowledgement. In each case, the delivery counts as an attempt.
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
    pub(super) state: Arc<DeliveryState>,
}

/// The part of a delivery that does not depend on the message type.
pub(super) struct DeliveryState {
    pub(super) consumer: Arc<ConsumerGuard>,
    claimed: Claimed,
    pub(super) generation: Option<Generation>,
    held: Mutex<HeldDelivery>,
    /// Whether the application has retried or rejected the message.
    has_failed: AtomicBool,
}

impl<T> LogDelivery<T> {
    /// Acknowledges the message, so that it is not delivered again.
    ///
    /// The method waits through a lost quorum. An acknowledgement after the timeout also counts,
    /// but another member may already have received the message. If the consumer group was deleted
    /// and created again, the acknowledgement can apply to the new consumer group. It has no effect
    /// if this delivery was [retried](Self::retry) or [rejected](Self::reject), or if the log has
    /// changed its generation since the delivery, for example in a recovery. If the consumer group
    /// has been [moved](super::Log::move_consumer_group) since, it only ends the delivery.
    ///
    /// # Errors
    /// - [`LogRefusal::UnknownConsumerGroup`] if the consumer group has been deleted.
    /// - [`LogError::Command`] if the log has stopped on this node, or is sealed by a conflict.
    ///
    /// # Cancel safety
    /// If the future is dropped, the message may or may not be acknowledged.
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
        let claimed = Vec::from_iter(self.state.succeed());
        self.state.clone().send(LogControl::Acknowledge(claimed))
    }

    /// Ends this delivery, so that the message is delivered again after a backoff.
    ///
    /// The backoff starts at 0.5 s, doubles with each attempt up to 30 s, and is shortened by a
    /// jitter of up to a quarter. The nodes at which the message has failed wait twice as long.
    ///
    /// The attempts are unlimited unless the consumer group has a
    /// [limit](super::ConsumerGroupBuilder::with_max_deliveries). A message that always fails
    /// blocks its key and the retention, so [`reject`](Self::reject) it.
    ///
    /// The method waits through a lost quorum. If the delivery has already ended, for example with
    /// a timeout, the method succeeds without an effect.
    ///
    /// # Errors
    /// Fails under the same conditions as [`ack`](Self::ack).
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
        self.state.fail();
        self.state
            .clone()
            .send(LogControl::Retry(self.state.claimed, None))
    }

    /// Ends this delivery like [`retry`](Self::retry), with `delay` instead of the backoff. The
    /// delay is limited to one year. The nodes at which the message has failed wait for the same
    /// time again, but for at least 0.5 s and at most 30 s.
    ///
    /// # Errors
    /// Fails under the same conditions as [`retry`](Self::retry).
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(delivery: smalti::logs::LogDelivery<String>)
    /// #     -> Result<(), smalti::Error> {
    /// // The mail server has asked for a pause.
    /// delivery.retry_after(std::time::Duration::from_secs(120)).await?;
    /// # Ok(()) }
    /// ```
    pub fn retry_after(
        &self,
        delay: Duration,
    ) -> impl Future<Output = Result<(), LogError>> + Send + use<T> {
        self.state.fail();
        self.state
            .clone()
            .send(LogControl::Retry(self.state.claimed, Some(delay)))
    }

    /// Ends this delivery, and turns the message into a dead letter without further attempts.
    /// Listings show the first 256 bytes of `reason`.
    ///
    /// Like [`retry`](Self::retry), the method waits through a lost quorum, and has no effect if
    /// the delivery has already ended. For a dead-letter handler, it is the same as `retry`.
    ///
    /// # Errors
    /// Fails under the same conditions as [`ack`](Self::ack).
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(delivery: smalti::logs::LogDelivery<String>)
    /// #     -> Result<(), smalti::Error> {
    /// if !delivery.message.contains('@') {
    ///     delivery.reject("not an email address").await?;
    /// }
    /// # Ok(()) }
    /// ```
    #[doc(alias("term", "dead_letter"))]
    pub fn reject(
        &self,
        reason: &str,
    ) -> impl Future<Output = Result<(), LogError>> + Send + use<T> {
        self.state.fail();
        self.state
            .clone()
            .send(LogControl::Reject(self.state.claimed, to_reason(reason)))
    }

    /// Restarts the timeout of this delivery.
    ///
    /// # Errors
    /// - [`LogRefusal::DeliveryEnded`] if the delivery has timed out, or if an earlier delivery of
    ///   the message has been acknowledged.
    /// - [`LogError::Command`] if no quorum commits the extension in time.
    /// - [`LogRefusal::UnknownConsumerGroup`] if the consumer group has been deleted.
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
        let state = self.state.clone();
        async move {
            let sent = state.consumer.workers.runtime.now();
            let extend = LogControl::Extend(state.claimed);
            let timeout = Duration::from_micros(state.execute(extend).await?);
            state.held().extended(sent, timeout);
            Ok(())
        }
    }

    /// Returns whether the consumer group may have delivered the message to another worker.
    ///
    /// That is the case after the timeout, if this node has been unable to reach a quorum for 10 s,
    /// and when this node shuts down. The result is meaningful only until the delivery is
    /// acknowledged or retried.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(delivery: smalti::logs::LogDelivery<String>) {
    /// for line in delivery.message.lines().take_while(|_| !delivery.is_expired()) {
    ///     println!("processing {line}");
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn is_expired(&self) -> bool {
        self.state.valid_until().is_none()
    }

    /// Waits until the delivery [has expired](Self::is_expired).
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn send_mail(_: &str) {}
    /// # async fn example(delivery: smalti::logs::LogDelivery<String>)
    /// #     -> Result<(), smalti::Error> {
    /// smalti::select! {
    ///     () = delivery.expired() => eprintln!("another worker takes over"),
    ///     () = send_mail(&delivery.message) => delivery.ack().await?,
    /// }
    /// # Ok(()) }
    /// ```
    pub fn expired(&self) -> impl Future<Output = ()> + Send + use<T> {
        let state = self.state.clone();
        async move {
            let workers = &state.consumer.workers;
            let mut session = workers.session.subscribe();
            while let Some(until) = state.valid_until() {
                crate::select! {
                    _ = session.changed() => {},
                    () = workers.runtime.sleep_until(until, "end of a delivery") => {},
                }
            }
        }
    }
}

impl DeliveryState {
    pub(super) fn new(
        consumer: Arc<ConsumerGuard>,
        granted: Granted,
        generation: Option<Generation>,
    ) -> Self {
        Self {
            held: Mutex::new(HeldDelivery::new(granted)),
            has_failed: AtomicBool::new(false),
            consumer,
            claimed: granted.claimed,
            generation,
        }
    }

    fn held(&self) -> MutexGuard<'_, HeldDelivery> {
        self.held.lock().ignore_poison()
    }

    fn fail(&self) {
        self.has_failed.store(true, Ordering::Relaxed);
        self.held().decide();
    }

    /// Returns the delivery to acknowledge. An acknowledgement of a whole batch must not complete
    /// the messages that the application has retried or rejected.
    pub(super) fn succeed(&self) -> Option<Claimed> {
        self.held().decide();
        (!self.has_failed.load(Ordering::Relaxed)).then_some(self.claimed)
    }

    /// In another generation, the offset may belong to a different message.
    fn is_of_current_generation(&self) -> bool {
        let current = self.consumer.log.access.commands.status.borrow().generation;
        current.is_none() || current == self.generation
    }

    /// Returns the time until which no other worker can receive the message, unless it has passed.
    fn valid_until(&self) -> Option<Instant> {
        let workers = &self.consumer.workers;
        let now = self.is_of_current_generation().then(|| workers.now())?;
        workers.lock().client.valid_until(now, &mut self.held())
    }

    /// Executes a command that ends the delivery, unless the delivery is of an earlier generation.
    pub(super) async fn send(self: Arc<Self>, control: LogControl) -> Result<(), LogError> {
        let ConsumerGuard { log, workers, .. } = &*self.consumer;
        if matches!(control, LogControl::Acknowledge(_))
            && BuggifyPoint::Redelivery.fires_for(&log.access.commands.name, "ack")
        {
            // If this fails, the acknowledgement is merely late.
            let _ = self
                .execute(LogControl::Retry(self.claimed, Some(Duration::ZERO)))
                .await;
            let until = workers.runtime.now() + LATE_ACK_DELAY;
            workers.runtime.sleep_until(until, "late ack").await;
        }
        match log.persist(|| self.execute(control.clone())).await {
            Ok(_) | Err(LogError::Refused(LogRefusal::DeliveryEnded)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn execute(&self, control: LogControl) -> Result<u64, LogError> {
        if self.is_of_current_generation() {
            self.consumer
                .log
                .control(&self.consumer.name, control)
                .await
        } else {
            Err(LogRefusal::DeliveryEnded.into())
        }
    }
}

impl Drop for DeliveryState {
    fn drop(&mut self) {
        let Some(control) = self.consumer.workers.lock().client.dropped(&self.held()) else {
            return;
        };
        let log = self.consumer.log.clone();
        let name = self.consumer.name.clone();
        let end = async move {
            // After a permanent error, the delivery ends with its session or its timeout.
            let _ = log.persist(|| log.control(&name, control.clone())).await;
        };
        let tasks = self.consumer.log.access.groups.tasks();
        tasks.spawn("end a delivery", end);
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
