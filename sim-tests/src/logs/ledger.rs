//! Records the observations of all hosts, and checks that they describe one log.

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::time::WallTime;
use smalti_core::logs::ConsumerStatus;
use smalti_core::streams::Position;

/// The producer of a message, if it uses `append_once`, and the number of the message.
pub(super) type LogMessageId = (Option<u32>, u64);

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum LogPhase {
    #[default]
    Producing,
    /// The producers complete their pending appends.
    Stopping,
    /// The log no longer grows. Each member waits for the consumer group, and reads the log again.
    Auditing,
}

#[derive(Default)]
pub(super) struct LogLedger {
    pub(super) phase: LogPhase,
    /// Whether a member calls `leave` when it receives SIGTERM.
    pub(super) calls_leave: bool,
    /// The hosts whose disks hold the log.
    pub(super) disks: BTreeSet<String>,
    /// The number of messages that were sent without a sequence number.
    pub(super) unnumbered: u64,
    /// The number of members whose producers have stopped.
    pub(super) stopped_producers: usize,
    /// The reader's stored position, and the offset of its next message.
    pub(super) checkpoint: Option<(Position, u64)>,
    /// The number of messages that each consumer has received or has reported as missed.
    pub(super) progress: BTreeMap<String, u64>,
    /// The hosts whose workers have received a message.
    pub(super) served: BTreeSet<String>,
    /// The offset and the attempt of each delivery to the consumer group.
    pub(super) deliveries: BTreeSet<(u64, u32)>,
    /// The offsets for which a worker or a dead-letter handler has sent an acknowledgement.
    pub(super) processed: BTreeSet<u64>,
    /// The latest status of the consumer group during the audit.
    pub(super) status: Option<ConsumerStatus>,
    /// The final length of the log, once the consumer group has processed all messages.
    pub(super) end: Option<u64>,
    messages: BTreeMap<u64, LogMessageId>,
    offsets: BTreeMap<LogMessageId, u64>,
    timestamps: BTreeMap<u64, WallTime>,
}

impl LogLedger {
    pub(super) fn has_messages(&self) -> bool {
        !self.messages.is_empty()
    }

    /// Records the offset of a message. Offsets and messages must correspond one to one.
    pub(super) fn record_offset(&mut self, id: LogMessageId, offset: u64) {
        let other = *self.messages.entry(offset).or_insert(id);
        assert!(other == id, "offset {offset} holds {other:?} and {id:?}");
        let first = *self.offsets.entry(id).or_insert(offset);
        assert!(first == offset, "{id:?} is at offsets {first} and {offset}");
    }

    /// Records the timestamp of a message. All hosts must see equal timestamps that never decrease.
    pub(super) fn record_timestamp(&mut self, offset: u64, timestamp: WallTime) {
        let first = *self.timestamps.entry(offset).or_insert(timestamp);
        assert_eq!(first, timestamp, "offset {offset} has two timestamps");
        let earlier = self.timestamps.range(..offset).next_back();
        let later = self.timestamps.range(offset + 1..).next();
        assert!(
            earlier.is_none_or(|it| *it.1 <= timestamp)
                && later.is_none_or(|it| timestamp <= *it.1),
            "the timestamps decrease around offset {offset}"
        );
    }

    /// Records the final length of the log, after the consumer group has completed all messages.
    pub(super) fn record_end(&mut self, end: u64) {
        let first = *self.end.get_or_insert(end);
        assert_eq!(first, end, "the members disagree on the end of the log");
        let lost = self.messages.range(end..).next();
        assert_eq!(lost, None, "a message is beyond the end of the log, {end}");
        let skipped = (0..end).find(|offset| !self.processed.contains(offset));
        assert_eq!(skipped, None, "the consumer group has skipped an offset");
    }

    /// Describes the progress of the run for a failure report.
    pub(super) fn describe(&self) -> String {
        format!(
            "{} messages, consumers {:?}, served workers {:?}, consumer group {:?}",
            self.messages.len(),
            self.progress,
            self.served,
            self.status
        )
    }
}
