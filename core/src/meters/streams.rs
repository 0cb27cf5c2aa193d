//! What is counted of streams.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use smalti_base::id::StreamId;
use smalti_base::time::Duration;

use super::table::{Meter, Meters};
use super::{Histogram, HistogramSnapshot};

/// Which way messages go.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    /// The node sends them to consumers.
    Produced,
    /// The node has them from producers.
    Consumed,
}

/// The metrics of one stream, summed over its producers or consumers on this node. They are removed
/// five minutes after the last of those was dropped.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StreamMetrics {
    /// The stream.
    pub stream: StreamId,
    /// The name that the application has given it, or that of its messages' type, or the short form of its id.
    pub name: Arc<str>,
    /// Whether the node produced these messages, or consumed them.
    pub direction: Direction,
    /// Messages, each counted once for each consumer.
    pub messages: u64,
    /// Their bytes, encoded, with what surrounds them.
    pub bytes: u64,
    /// Messages that consumers of this node have missed, as far as they can be counted.
    pub missed: u64,
    /// What the node's producer keeps of what it has sent; `None` where it keeps nothing, or the node has no producer of the stream now.
    pub retained: Option<Retained>,
    /// How old messages were when they came, by the clocks of the two nodes. Nothing is recorded where the messages are produced, nor
    /// where the clocks say that they come from the future.
    pub delays: HistogramSnapshot,
}

/// The history of a producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Retained {
    /// The messages that late consumers can have.
    pub messages: u64,
    /// What they take in memory or on disk, in bytes.
    pub bytes: u64,
}

/// What a node counts of one stream.
#[derive(Debug, Default)]
pub(crate) struct StreamCounters {
    messages: AtomicU64,
    bytes: AtomicU64,
    missed: AtomicU64,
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

    pub(crate) fn miss(&self, messages: u64) {
        self.missed.fetch_add(messages, Ordering::Relaxed);
    }

    pub(crate) fn delayed(&self, delay: Duration, messages: u64) {
        self.delays.record(delay, messages);
    }
}

impl StreamMetrics {
    pub(crate) fn new(
        (stream, direction): (StreamId, Direction),
        name: Arc<str>,
        counters: &StreamCounters,
    ) -> Self {
        Self {
            stream,
            name,
            direction,
            messages: counters.messages.load(Ordering::Relaxed),
            bytes: counters.bytes.load(Ordering::Relaxed),
            missed: counters.missed.load(Ordering::Relaxed),
            retained: None,
            delays: counters.delays.read(),
        }
    }
}
