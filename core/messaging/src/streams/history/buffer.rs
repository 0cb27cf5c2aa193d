//! The retained segments of a history.
//!
//! The buffer retains the same segments that live consumers receive, so retaining a message needs
//! no copy. A consumer that reads from the buffer has no slot in the producer's queue and cannot
//! cause backpressure.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use smalti_base::time::{Duration, WallTime};
use smalti_base::wire::FRAME_HEADER_LEN;

use super::HistoryLimits;
use crate::streams::segment::{Header, SEGMENT_LEN, cut, join};
use crate::streams::{ProducerInstance, StartAt};

/// The size in bytes of the memory blocks into which a producer writes its segments.
pub const BLOCK_LEN: usize = 4 * SEGMENT_LEN;
/// The maximum time between the first and the last message of a retained segment. The age limit
/// applies to whole segments, so this is its precision.
pub const SEGMENT_SPAN: Duration = Duration::from_millis(100);
/// The number of bytes that a producer retains regardless of its limits, so that a consumer that
/// has almost caught up misses nothing.
pub const RETAINED_MIN: u64 = 1_024 * 1_024;
/// The maximum length in bytes of a segment that is merged with its neighbours.
const SHORT_LEN: usize = 1_024;
/// The maximum number of segments that are merged into one.
const MERGED_MAX: usize = 32;
/// The approximate memory overhead of a segment in bytes.
const SEGMENT_OVERHEAD: u64 = 128;

/// The segments that a producer retains in memory, oldest first.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub struct Buffer {
    limits: HistoryLimits,
    /// The number of bytes that are retained regardless of `limits`.
    retained_min: u64,
    segments: VecDeque<RetainedSegment>,
    /// The block of an evicted segment. Reusing it is faster than allocating a new block.
    free: Option<BytesMut>,
    /// The number of short segments at the end that can still be merged.
    short: usize,
    messages: u64,
    bytes: u64,
    /// The progress of the producer's fold, which must process every message before the buffer may
    /// evict it.
    fold: Option<FoldProgress>,
    /// The deliberate bug to enable.
    #[cfg(feature = "testing")]
    pub mutant: Option<smalti_base::Mutant>,
}

#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
struct FoldProgress {
    /// The sequence number of the first unprocessed message.
    next: u64,
    /// The size of the unprocessed segments in bytes.
    backlog: u64,
}

/// A sealed segment that no criteria have filtered.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub struct RetainedSegment {
    /// The sequence number of the first message.
    pub first: u64,
    /// The number of messages.
    pub count: u32,
    /// The frame, without the bytes in `tail`.
    pub head: Bytes,
    /// The last message, if it was too long to be copied into `head`.
    pub tail: Option<Bytes>,
}

/// Segments that the fold has not processed.
#[derive(Debug)]
pub struct UnfoldedBatch {
    /// The frames, each of which consists of one or two chunks.
    pub chunks: Vec<Bytes>,
    /// The sequence number after the segments.
    pub end: u64,
}

impl RetainedSegment {
    fn end(&self) -> u64 {
        self.first + u64::from(self.count)
    }

    fn len(&self) -> usize {
        self.head.len() + self.tail.as_ref().map_or(0, Bytes::len)
    }

    fn cost(&self) -> u64 {
        self.len() as u64 + SEGMENT_OVERHEAD
    }

    /// Returns the producer's wall-clock time when it opened the segment.
    fn at(&self) -> WallTime {
        Header::of(&self.head).at
    }

    /// Returns a frame with the messages from sequence number `next` on.
    fn suffix(&self, next: u64) -> Option<Bytes> {
        let mut frame = self.head.slice(FRAME_HEADER_LEN..);
        if let Some(tail) = &self.tail {
            frame = [&frame[..], &tail[..]].concat().into();
        }
        cut(frame, next..self.end())
    }

    /// Returns the block that contains the segment, if no other part of the block is in use.
    fn into_block(self) -> Option<BytesMut> {
        let mut block = self.head.try_into_mut().ok()?;
        block.clear();
        block.try_reclaim(BLOCK_LEN).then_some(block)
    }
}

impl StartAt {
    /// Adapts the request to a history, which contains only the run `instance`.
    ///
    /// A position in another run becomes [`Oldest`](Self::Oldest), because the consumer has not
    /// received any message of this run.
    #[must_use]
    pub fn within_run(self, instance: ProducerInstance) -> Self {
        match self {
            Self::At(position) if position.instance != instance => Self::Oldest,
            start_at => start_at,
        }
    }
}

impl Buffer {
    /// Creates an empty buffer that retains at least `retained_min` bytes regardless of `limits`.
    #[must_use]
    pub const fn new(limits: HistoryLimits, retained_min: u64) -> Self {
        Self {
            limits,
            retained_min,
            segments: VecDeque::new(),
            free: None,
            short: 0,
            messages: 0,
            bytes: 0,
            fold: None,
            #[cfg(feature = "testing")]
            mutant: None,
        }
    }

    /// Retains every message until the fold has processed it. Call this before the first segment is
    /// pushed.
    pub fn attach_fold(&mut self) {
        self.fold = Some(FoldProgress::default());
    }

    /// Stops retaining messages for the fold.
    pub const fn detach_fold(&mut self) {
        self.fold = None;
    }

    /// Returns the number of retained messages.
    #[must_use]
    pub const fn messages(&self) -> u64 {
        self.messages
    }

    /// Returns the approximate memory use in bytes.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Appends a segment and evicts the segments that exceed the limits.
    pub fn push(&mut self, segment: RetainedSegment) {
        let now = segment.at();
        self.messages += u64::from(segment.count);
        self.bytes += segment.cost();
        if let Some(fold) = &mut self.fold {
            fold.backlog += segment.cost();
        }
        self.segments.push_back(segment);
        self.merge_short();
        self.evict(now);
    }

    /// Merges consecutive short segments. Otherwise the overhead per segment would dominate the
    /// memory use of a producer with a low message rate. A message is copied at most once.
    fn merge_short(&mut self) {
        let Some(last) = self.segments.len().checked_sub(1) else {
            return;
        };
        let new = &self.segments[last];
        let is_short = new.head.len() <= SHORT_LEN && new.tail.is_none();
        let short = last - self.short..last;
        let continues = is_short
            && self
                .segments
                .range(short.clone())
                .next()
                .is_some_and(|first| {
                    self.segments[last - 1].end() == new.first
                        && new.at().since(first.at()) < SEGMENT_SPAN
                });
        if !continues {
            self.merge(short);
            self.short = usize::from(is_short);
        } else if self.short + 1 < MERGED_MAX {
            self.short += 1;
        } else {
            self.merge(short.start..last + 1);
            self.short = 0;
        }
    }

    /// Replaces the segments in `range`, which have no gaps between them, with one segment.
    fn merge(&mut self, range: Range<usize>) {
        if range.len() < 2 {
            return;
        }
        let segments = || self.segments.range(range.clone());
        let before: u64 = segments().map(RetainedSegment::cost).sum();
        let merged = RetainedSegment {
            first: self.segments[range.start].first,
            count: segments().map(|segment| segment.count).sum(),
            head: join(segments().map(|segment| &segment.head[..])),
            tail: None,
        };
        let saved = before - merged.cost();
        self.bytes -= saved;
        if let Some(fold) = &mut self.fold {
            fold.backlog -= saved;
        }
        self.segments.drain(range.start + 1..range.end);
        self.segments[range.start] = merged;
    }

    /// Takes a reusable block with a capacity of at least `len` bytes, if there is one.
    pub fn free_block(&mut self, len: usize) -> Option<BytesMut> {
        self.free.take().filter(|block| block.capacity() >= len)
    }

    /// Evicts the oldest segments while they exceed the limits. A segment is evicted only after the
    /// fold has processed it.
    fn evict(&mut self, now: WallTime) {
        while let Some(front) = self.segments.front()
            && self.bytes - front.cost() >= self.retained_min
            && self
                .fold
                .as_ref()
                .is_none_or(|fold| front.end() <= fold.next)
            && !self.is_within(front, self.messages, self.bytes, now)
        {
            self.messages -= u64::from(front.count);
            self.bytes -= front.cost();
            let evicted = self.segments.pop_front();
            self.free = evicted
                .and_then(RetainedSegment::into_block)
                .or(self.free.take());
        }
        self.short = self.short.min(self.segments.len());
    }

    /// Returns whether `segment` is within the limits. `messages` and `bytes` are the totals of the
    /// segment and all later segments.
    fn is_within(
        &self,
        segment: &RetainedSegment,
        messages: u64,
        bytes: u64,
        now: WallTime,
    ) -> bool {
        let is_last = bytes == segment.cost();
        messages - u64::from(segment.count) < self.limits.messages
            && (bytes <= self.limits.bytes || is_last)
            && now.since(segment.at()) <= self.limits.age
    }

    /// Returns the first sequence number of the oldest segment that is within the limits.
    fn oldest(&self, now: WallTime) -> Option<u64> {
        let mut messages = self.messages;
        let mut bytes = self.bytes;
        let oldest = self.segments.iter().find(|segment| {
            let is_within = self.is_within(segment, messages, bytes, now);
            messages -= u64::from(segment.count);
            bytes -= segment.cost();
            is_within
        });
        oldest.map(|segment| segment.first)
    }

    /// Returns the sequence number at which a subscription with `start_at` starts. `next` is the
    /// sequence number of the next message that the producer will send.
    #[must_use]
    pub fn first(&self, start_at: &StartAt, next: u64, now: WallTime) -> u64 {
        // The oldest segment may contain more messages than the limit allows.
        let last = |messages: u64| {
            let first = next.saturating_sub(messages.min(self.limits.messages));
            first.max(self.oldest(now).unwrap_or(next))
        };
        match *start_at {
            StartAt::Now | StartAt::State(_) => next,
            StartAt::Last(messages) => last(messages),
            StartAt::Oldest => last(u64::MAX),
            // A resuming consumer may read every buffered segment, even one that exceeds the
            // retention limits, so that it misses as few messages as possible.
            StartAt::At(position) => {
                let oldest = self.segments.front().map_or(next, |front| front.first);
                position.next.clamp(oldest, next)
            }
        }
    }

    /// Returns the segments that contain sequence number `next` or later ones.
    fn segments_from(&self, next: u64) -> impl Iterator<Item = &RetainedSegment> {
        let first = self
            .segments
            .partition_point(|segment| segment.end() <= next);
        self.segments.range(first..)
    }

    /// Appends the messages from sequence number `next` on to `frames`, and stops after the segment
    /// that reaches `limit` bytes. Returns the number of messages and the next sequence number.
    pub fn read(&self, next: u64, limit: usize, frames: &mut Vec<Bytes>) -> (u64, u64) {
        let mut messages = 0;
        let mut after = next;
        let mut len = 0;
        for segment in self.segments_from(next) {
            if len >= limit {
                break;
            }
            if segment.first < next {
                frames.extend(segment.suffix(next));
                messages += segment.end() - next;
            } else {
                frames.push(segment.head.clone());
                frames.extend(segment.tail.clone());
                messages += u64::from(segment.count);
            }
            len += segment.len();
            after = segment.end();
        }
        (messages, after)
    }

    /// Returns the number of bytes that the fold has not processed, if one is attached.
    #[must_use]
    pub fn backlog(&self) -> Option<u64> {
        Some(self.fold.as_ref()?.backlog)
    }

    /// Returns about `limit` bytes of the segments that the fold has not processed, or `None` if no
    /// fold is attached.
    pub fn unprocessed(&mut self, limit: usize) -> Option<UnfoldedBatch> {
        let mut chunks = Vec::new();
        let mut len = 0;
        let mut end = self.fold.as_ref()?.next;
        for segment in self.segments_from(end) {
            if len >= limit {
                break;
            }
            chunks.push(segment.head.clone());
            chunks.extend(segment.tail.clone());
            len += segment.len();
            end = segment.end();
        }
        // Prevent the existing segments from being merged with later ones. If a merged segment
        // spanned `end`, the fold would process some messages twice.
        self.short = 0;
        Some(UnfoldedBatch { chunks, end })
    }

    /// Records that the fold has processed all messages before sequence number `end`.
    pub fn processed(&mut self, end: u64) {
        let backlog = self.segments_from(end).map(RetainedSegment::cost).sum();
        let Some(progress) = &mut self.fold else {
            return;
        };
        *progress = FoldProgress { next: end, backlog };
        // The time is unknown here, so the age limit applies at the next push.
        self.evict(WallTime::default());
    }

    /// Returns whether no message from sequence number `next` on has been evicted.
    #[must_use]
    pub fn has_from(&self, next: u64) -> bool {
        self.segments
            .front()
            .is_none_or(|front| front.first <= next)
    }

    /// Returns whether the buffer contains sequence number `next` or a later one.
    #[must_use]
    pub fn has_more(&self, next: u64) -> bool {
        self.segments.back().is_some_and(|last| last.end() > next)
    }
}
