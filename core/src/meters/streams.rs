//! Metrics of streams.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use smalti_base::id::StreamId;
use smalti_base::sync::IgnorePoison;
use smalti_base::text::Name;
use smalti_base::time::Duration;
use smalti_messaging::streams::SubscriptionRefusal;
use smalti_messaging::streams::is_closing;

use super::table::{Meter, Meters};
use super::{Histogram, HistogramSnapshot};

/// The direction of a stream's messages, relative to this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    /// The node sends the messages to consumers.
    Produced,
    /// The node receives the messages from producers.
    Consumed,
}

/// The metrics of one stream, summed over its producers or consumers on this node. They are removed
/// five minutes after the last of those was dropped.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StreamMetrics {
    /// The id of the stream.
    pub stream: StreamId,
    /// The name of the stream. If it has no name, this is the name of its message type or its short
    /// id.
    pub name: Name,
    /// Whether the node produced these messages, or consumed them.
    pub direction: Direction,
    /// The number of messages. A message is counted once per consumer.
    pub messages: u64,
    /// The encoded size of the messages in bytes, including framing.
    pub bytes: u64,
    /// The number of messages that this node's consumers are known to have missed.
    pub missed: u64,
    /// The number of subscriptions of this node's consumers that are currently refused, by reason.
    /// Refusals of producers that are closing are omitted.
    pub refused: Vec<(SubscriptionRefusal, u64)>,
    /// The size of the producer's history, or `None` if this node currently has no producer with a
    /// history for the stream.
    pub retained: Option<Retained>,
    /// The end-to-end latency of consumed messages, according to the wall clocks of both nodes.
    ///
    /// Nothing is recorded for produced messages, or if clock skew makes the latency negative.
    pub delays: HistogramSnapshot,
}

/// The size of a producer's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Retained {
    /// The number of messages that are available for replay.
    pub messages: u64,
    /// The size of the messages in memory or on disk, in bytes.
    pub bytes: u64,
}

/// The counters of one stream.
#[derive(Debug, Default)]
pub(crate) struct StreamCounters {
    messages: AtomicU64,
    bytes: AtomicU64,
    missed: AtomicU64,
    refused: Mutex<Vec<(SubscriptionRefusal, u64)>>,
    delays: Histogram,
}

/// The counters of one stream, held by its producer or consumer.
pub(crate) type StreamMeter = Meter<StreamCounters>;

/// The counters of all streams of a node.
pub(crate) type StreamMeters = Meters<(StreamId, Direction), StreamCounters>;

impl StreamCounters {
    pub(crate) fn add(&self, messages: u64, bytes: usize) {
        self.messages.fetch_add(messages, Ordering::Relaxed);
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn record_missed(&self, messages: u64) {
        self.missed.fetch_add(messages, Ordering::Relaxed);
    }

    /// Records that the refusal of one subscription has changed from `old` to `new`.
    pub(crate) fn replace_refusal(
        &self,
        old: Option<&SubscriptionRefusal>,
        new: Option<&SubscriptionRefusal>,
    ) {
        let mut refused = self.refused.lock().ignore_poison();
        if let Some(new) = new.filter(|new| !is_closing(new)) {
            match refused.iter_mut().find(|it| it.0 == *new) {
                Some((_, count)) => *count += 1,
                None => refused.push((new.clone(), 1)),
            }
        }
        refused.retain_mut(|(refusal, count)| {
            *count -= u64::from(old == Some(&*refusal));
            *count > 0
        });
    }

    pub(crate) fn record_delay(&self, delay: Duration, messages: u64) {
        self.delays.record(delay, messages);
    }
}

impl StreamMetrics {
    pub(crate) fn new(
        stream: StreamId,
        direction: Direction,
        name: Name,
        counters: &StreamCounters,
    ) -> Self {
        Self {
            stream,
            name,
            direction,
            messages: counters.messages.load(Ordering::Relaxed),
            bytes: counters.bytes.load(Ordering::Relaxed),
            missed: counters.missed.load(Ordering::Relaxed),
            refused: counters.refused.lock().ignore_poison().clone(),
            retained: None,
            delays: counters.delays.read(),
        }
    }
}
