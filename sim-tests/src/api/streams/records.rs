//! The record of the producers, the consumers and their messages.

use std::collections::BTreeMap;

use smalti::PeerId;

use super::steps::{ConsumerKind, ProducerSettings, SendMethod};
use crate::api::journal::{CallResult, Journal, Period, ProcessIndex, Stamp};

/// A bound on the bytes that a queue counts for a message in addition to its padding.
const MESSAGE_OVERHEAD: usize = 256;

#[derive(Debug, Default)]
pub(in crate::api) struct StreamRecords {
    pub(super) producers: Vec<ProducerRecord>,
    pub(super) consumers: Vec<ConsumerRecord>,
    /// The number of messages that the application has created, which is the id of the next one.
    pub(super) created: usize,
}

#[derive(Debug)]
pub(super) struct ProducerRecord {
    pub(super) process: ProcessIndex,
    pub(super) settings: ProducerSettings,
    /// The time from `build` until the drop or the start of `close`.
    pub(super) period: Period,
    /// The messages in the order of the queue. The position of a message is its *rank*.
    pub(super) sent: Vec<SentMessage>,
    pub(super) close: Option<CloseRecord>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct SentMessage {
    pub(super) id: usize,
    pub(super) topic: u8,
    pub(super) padding: usize,
    pub(super) method: SendMethod,
    /// The duration of the call that has sent the message.
    pub(super) period: Period,
    /// False after an incomplete `send_many`, which has sent an unknown prefix.
    pub(super) is_certain: bool,
}

#[derive(Debug)]
pub(super) struct CloseRecord {
    pub(super) until: Stamp,
    pub(super) result: CallResult,
}

#[derive(Debug)]
pub(super) struct ConsumerRecord {
    pub(super) process: ProcessIndex,
    pub(super) kind: ConsumerKind,
    /// The time from `build` until the drop.
    pub(super) period: Period,
    /// The messages from each producer, in the order of their arrival.
    pub(super) received: BTreeMap<usize, Vec<Arrival>>,
    /// The number of messages in the latest state that a view has had of each producer.
    pub(super) folded: BTreeMap<usize, usize>,
    /// The periods in which the application did not read.
    pub(super) stalls: Vec<Period>,
    /// The times of the `Subscribed` events.
    pub(super) subscribed: BTreeMap<PeerId, Vec<Stamp>>,
    /// The sum of the `Lagged` events.
    pub(super) lagged: BTreeMap<PeerId, u64>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival {
    pub(super) id: usize,
    pub(super) at: Stamp,
}

impl SentMessage {
    /// Returns the earliest time at which the message can have entered the queue.
    pub(super) fn queued(&self) -> Stamp {
        match self.method {
            SendMethod::SendMany => self.period.from,
            SendMethod::Send | SendMethod::TrySend => self.period.until,
        }
    }
}

/// Returns a bound on the bytes that `messages` occupy in a queue.
pub(super) fn volume<'a>(messages: impl IntoIterator<Item = &'a SentMessage>) -> usize {
    let lengths = messages.into_iter().map(|it| it.padding + MESSAGE_OVERHEAD);
    lengths.sum()
}

impl ProducerRecord {
    pub(super) fn has_closed_successfully(&self) -> bool {
        let result = self.close.as_ref().map(|close| &close.result);
        result == Some(&CallResult::Succeeded)
    }

    /// Returns the time from the start of `close` to its result, if it has one.
    pub(super) fn closing(&self) -> Option<Period> {
        let close = self.close.as_ref()?;
        Some(self.period.until.until(close.until))
    }

    /// Returns the time from `build` until the drop or the result of `close`.
    pub(super) fn lifetime(&self) -> Period {
        let end = self.closing().unwrap_or(self.period).until;
        self.period.from.until(end)
    }
}

impl ConsumerRecord {
    pub(super) fn is_ordinary(&self) -> bool {
        self.kind != ConsumerKind::BestEffort
    }

    pub(super) const fn matches(&self, message: &SentMessage) -> bool {
        match self.kind {
            ConsumerKind::Filtered(topic) => message.topic == topic,
            _ => true,
        }
    }

    /// Returns whether the application has always read each message immediately.
    pub(super) fn is_prompt(&self) -> bool {
        !matches!(self.kind, ConsumerKind::Slow | ConsumerKind::Steady) && self.stalls.is_empty()
    }
}

impl Journal {
    /// Returns the time from `build` until the drop of a consumer or the end of its process.
    pub(super) fn lifetime_of(&self, consumer: &ConsumerRecord) -> Period {
        let stopped = self.process(consumer.process).stopped;
        let period = consumer.period;
        period.from.until(period.until.min(stopped))
    }

    /// Returns whether a consumer has run to the end, and has therefore read its whole buffer.
    pub(super) fn survives(&self, consumer: &ConsumerRecord) -> bool {
        self.lifetime_of(consumer).until == Stamp::NEVER
    }
}
