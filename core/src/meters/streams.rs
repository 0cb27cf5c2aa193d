//! What is counted of streams.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use smalti_base::id::StreamId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Duration;

use super::{Durations, Histogram};

/// Streams of a node that are counted. What it produces or consumes beyond that is not.
const STREAMS_MAX: usize = 1_024;

/// Which way messages go.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    /// The node sends them to consumers.
    Produced,
    /// The node has them from producers.
    Consumed,
}

/// What a node has counted of a stream since its start, over all producers or consumers that it had.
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
    pub kept: Option<Kept>,
    /// How old messages were when they came, by the clocks of the two nodes. Nothing is recorded where the messages are produced, nor
    /// where the clocks say that they come from the future.
    pub delays: Durations,
}

/// The history of a producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Kept {
    /// The messages that late consumers can have.
    pub messages: u64,
    /// What they take in memory or on disk, in bytes.
    pub bytes: u64,
}

/// What a node counts of one stream.
#[derive(Debug, Default)]
pub(crate) struct StreamMeter {
    messages: AtomicU64,
    bytes: AtomicU64,
    missed: AtomicU64,
    delays: Histogram,
}

/// Those of all streams of a node.
#[derive(Default)]
pub(crate) struct StreamMeters(Mutex<BTreeMap<(StreamId, Direction), Metered>>);

/// A stream's name, and its meter.
type Metered = (Arc<str>, Arc<StreamMeter>);

impl StreamMeter {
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

impl StreamMeters {
    /// That of a stream, for all who produce or consume it on this node.
    pub(crate) fn of(
        &self,
        stream: StreamId,
        name: &str,
        direction: Direction,
    ) -> Arc<StreamMeter> {
        let mut meters = self.0.lock().ignore_poison();
        if meters.len() >= STREAMS_MAX && !meters.contains_key(&(stream, direction)) {
            return Arc::default();
        }
        let new = || (name.into(), Arc::default());
        let (_, meter) = meters.entry((stream, direction)).or_insert_with(new);
        meter.clone()
    }

    pub(crate) fn read(&self) -> Vec<StreamMetrics> {
        let meters = self.0.lock().ignore_poison();
        let read = meters
            .iter()
            .map(|(&(stream, direction), (name, meter))| StreamMetrics {
                stream,
                name: name.clone(),
                direction,
                messages: meter.messages.load(Ordering::Relaxed),
                bytes: meter.bytes.load(Ordering::Relaxed),
                missed: meter.missed.load(Ordering::Relaxed),
                kept: None,
                delays: meter.delays.read(),
            });
        read.collect()
    }
}
