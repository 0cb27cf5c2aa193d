//! Applies the commands of a log.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use smalti_base::mutant;
use smalti_base::time::Duration;
use smalti_consensus::{ApplyContext, Config};

use super::consumer_group::{Claimed, ConsumerGroup, ConsumerSettings, ConsumerStatus, Queue};
use super::producers::{Appended, ProducerProgress, ProducerSequence};

/// The maximum length of the name of a producer or a consumer group, in bytes.
pub const NAME_LEN_MAX: usize = 255;
const PRODUCERS_MAX: usize = 4_096;
const CONSUMER_GROUPS_MAX: usize = 256;

/// A command that concerns a named producer or consumer group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogControl {
    /// Forgets the sequence numbers of the producer.
    ForgetProducer,
    /// Updates the settings of the consumer group. If it does not exist, creates it at this offset,
    /// or at the oldest retained message.
    Join(Option<u64>, ConsumerSettings),
    /// Deletes the consumer group.
    Delete,
    /// Delivers up to this many messages.
    Claim(Queue, u32),
    /// Completes the messages at these offsets.
    Acknowledge(Vec<u64>),
    /// Ends a delivery without an acknowledgement.
    Retry(Claimed),
    /// Restarts the timeout of a delivery.
    Extend(Claimed),
}

/// The reason why a log has rejected a command, which had no effect.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_collections::log as logs; }
/// use smalti::logs::LogRefusal;
///
/// fn resume_at(refusal: LogRefusal) -> Option<u64> {
///     match refusal {
///         LogRefusal::OutOfSequence { expected } => Some(expected),
///         _ => None,
///     }
/// }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum LogRefusal {
    /// An earlier message of the producer is not in the log.
    #[error("the sequence number skips ahead; append the message with number {expected} first")]
    OutOfSequence {
        /// The next sequence number of the producer.
        expected: u64,
    },
    /// The name is empty or longer than 255 bytes.
    #[error("the name must have between 1 and {NAME_LEN_MAX} bytes")]
    InvalidName,
    /// The log already has 4,096 named producers.
    #[error("the log has the maximum of {PRODUCERS_MAX} producers; call `forget_producer`")]
    TooManyProducers,
    /// The log already has 256 consumer groups.
    #[error("the log has the maximum of {CONSUMER_GROUPS_MAX} consumer groups; delete one")]
    TooManyConsumerGroups,
    /// The consumer group has been deleted.
    #[error("the consumer group does not exist")]
    UnknownConsumerGroup,
    /// The delivery has timed out or was completed, so another member may have the message.
    #[error("the delivery has already ended")]
    DeliveryEnded,
    /// The encoded message has more than 8 MiB.
    #[error("the message exceeds the maximum of 8 MiB")]
    TooLarge,
}

/// The producers and consumer groups of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogState {
    producers: BTreeMap<String, ProducerProgress>,
    groups: BTreeMap<String, ConsumerGroup>,
    next_timer: u64,
}

fn check_name(name: &str) -> Result<(), LogRefusal> {
    let is_valid = (1..=NAME_LEN_MAX).contains(&name.len());
    is_valid.then_some(()).ok_or(LogRefusal::InvalidName)
}

/// Makes the timer of `group` fire at `deadline` at the latest.
fn arm(group: &mut ConsumerGroup, deadline: Duration, context: ApplyContext) {
    // If the deadline is in the past, an operator has skipped the entry that fired the timer.
    if group
        .armed
        .is_none_or(|armed| deadline < armed || armed <= context.elapsed)
    {
        group.armed = Some(deadline);
        let set = context.set_timer(group.timer, deadline.saturating_sub(context.elapsed));
        set.expect("a log has only one timer for each consumer group");
    }
}

impl LogState {
    /// Appends a message with `emit`, unless the log has already seen its sequence number.
    ///
    /// # Errors
    /// Fails if the sequence number skips ahead, if a limit is exceeded, or if `emit` fails.
    pub fn append_once(
        &mut self,
        config: &Config,
        ProducerSequence { producer, sequence }: ProducerSequence,
        emit: &dyn Fn() -> Result<u64, LogRefusal>,
    ) -> Result<Appended, LogRefusal> {
        check_name(&producer)?;
        let progress = self.producers.get(&producer);
        let expected = progress.map_or(0, |progress| progress.next);
        if sequence < expected && !mutant!(config, ProducerSequenceIgnored) {
            let offset = progress.and_then(|progress| progress.offset_of(sequence));
            return Ok(Appended::Duplicate(offset));
        }
        // If this message were accepted, a retry of the missing one would count as a duplicate.
        if sequence > expected {
            return Err(LogRefusal::OutOfSequence { expected });
        }
        if progress.is_none() && self.producers.len() >= PRODUCERS_MAX {
            return Err(LogRefusal::TooManyProducers);
        }
        let offset = emit()?;
        self.producers.entry(producer).or_default().push(offset);
        Ok(Appended::New(offset))
    }

    /// Applies a command for the producer or consumer group `name`, and returns any deliveries.
    ///
    /// # Errors
    /// Fails if the consumer group or the delivery does not exist, or if a limit is exceeded.
    pub fn control(
        &mut self,
        config: &Config,
        (name, control): (String, LogControl),
        context: ApplyContext,
    ) -> Result<Vec<Claimed>, LogRefusal> {
        check_name(&name)?;
        let (end, now) = (context.next_offset(), context.elapsed);
        let is_full = self.groups.len() >= CONSUMER_GROUPS_MAX;
        match (control, self.groups.get_mut(&name)) {
            (LogControl::ForgetProducer, _) => drop(self.producers.remove(&name)),
            (LogControl::Join(_, settings), Some(group)) => group.configure(settings),
            (LogControl::Join(..), None) if is_full => {
                return Err(LogRefusal::TooManyConsumerGroups);
            }
            (LogControl::Join(start, settings), None) => {
                let start = start.map_or_else(|| context.first_retained(0), |it| it.min(end));
                let mut group = ConsumerGroup::new(self.next_timer, start);
                group.configure(settings);
                self.next_timer += 1;
                self.groups.insert(name, group);
            }
            (_, None) => return Err(LogRefusal::UnknownConsumerGroup),
            (LogControl::Delete, Some(group)) => {
                context.cancel_timer(group.timer);
                self.groups.remove(&name);
            }
            (LogControl::Claim(queue, limit), Some(group)) => {
                let (claimed, deadline) = group.claim(queue, limit, context);
                if !claimed.is_empty() {
                    arm(group, deadline, context);
                }
                return Ok(claimed);
            }
            (LogControl::Acknowledge(offsets), Some(group)) => {
                offsets.into_iter().for_each(|it| group.acknowledge(it));
            }
            (LogControl::Retry(claimed), Some(group)) => {
                let queue = queue_of(config, group, claimed)?;
                group.release(queue, claimed.offset);
            }
            (LogControl::Extend(claimed), Some(group)) => {
                let queue = queue_of(config, group, claimed)?;
                let deadline = group.extend(queue, claimed.offset, now);
                arm(group, deadline, context);
            }
        }
        self.update_hold(context);
        Ok(Vec::new())
    }

    /// Makes the consumer group `name` skip its next messages if they are not retained, and returns
    /// their number. This must precede each claim.
    pub fn skip_missing(&mut self, name: &str, context: ApplyContext) -> u64 {
        let skipped = self
            .groups
            .get_mut(name)
            .map_or(0, |it| it.skip_missing(context));
        if skipped > 0 {
            self.update_hold(context);
        }
        skipped
    }

    fn update_hold(&self, context: ApplyContext) {
        context.retain_from(self.groups.values().map(ConsumerGroup::first_needed).min());
    }

    /// Redelivers the messages that have timed out in the consumer group with the timer `id`.
    pub fn on_timer(&mut self, id: u64, context: ApplyContext) {
        if let Some(group) = self.groups.values_mut().find(|group| group.timer == id) {
            group.armed = None;
            if let Some(deadline) = group.expire(context.elapsed) {
                arm(group, deadline, context);
            }
        }
    }

    /// Returns whether a delivery to the consumer group `name` has neither timed out nor completed.
    #[must_use]
    pub fn is_in_flight(&self, name: &str, claimed: Claimed) -> bool {
        let current = self
            .groups
            .get(name)
            .and_then(|it| it.in_flight(claimed.offset));
        current.is_some_and(|(_, attempt)| attempt == claimed.attempt)
    }

    /// Returns the next sequence number of `producer`.
    #[must_use]
    pub fn next_sequence(&self, producer: &str) -> u64 {
        self.producers.get(producer).map_or(0, |it| it.next)
    }

    /// Returns the progress of the consumer group `name`, and the number of messages that `queue`
    /// can deliver if the log's next offset is `end`.
    #[must_use]
    pub fn status(&self, name: &str, queue: Queue, end: u64) -> Option<(ConsumerStatus, u64)> {
        let group = self.groups.get(name)?;
        Some((group.status(), group.available(queue, end)))
    }
}

/// Returns the queue of a delivery that is still in flight.
fn queue_of(config: &Config, group: &ConsumerGroup, claimed: Claimed) -> Result<Queue, LogRefusal> {
    // A slow member must not end the later delivery to another member, which would use up one of
    // the message's deliveries.
    let is_current = |(_, attempt): &(Queue, u32)| {
        *attempt == claimed.attempt || mutant!(config, StaleRetryAccepted)
    };
    let in_flight = group.in_flight(claimed.offset).filter(is_current);
    Ok(in_flight.ok_or(LogRefusal::DeliveryEnded)?.0)
}
