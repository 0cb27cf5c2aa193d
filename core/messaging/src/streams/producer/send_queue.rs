//! The queue of segments that all subscriptions with the same criteria share.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use smalti_base::time::WallTime;
use smalti_base::wire::FRAME_HEADER_LEN;

use super::interface::{PushError, SubscriptionId};
use super::undelivered::Undelivered;
use crate::streams::capacity::SMALL_MESSAGE_LEN;
use crate::streams::history::{BLOCK_LEN, Buffer, RetainedSegment, SEGMENT_SPAN};
use crate::streams::segment::{Header, Segment, SegmentWriter};
use crate::streams::slow_consumers::SEGMENT_COST;

/// The maximum number of full blocks that are retained for reuse. With the default settings, this
/// many blocks can store all data that is in the queue and in the transport's buffers.
const SPARE_BLOCKS_MAX: usize = 10;

/// The position of a subscription in its send queue.
#[cfg_attr(test, derive(Clone))]
pub(super) struct QueueCursor {
    /// The sequence number at which the subscription has joined the queue.
    first: u64,
    /// The number of the next segment to take.
    segment: u64,
    /// The number of the segment before which the subscription ends, if the consumer is leaving.
    pub(super) until: Option<u64>,
}

#[cfg_attr(test, derive(Clone))]
pub(super) struct SendQueue<W> {
    /// Whether the queue is filtered by criteria and writes selected segments.
    selected: bool,
    /// The size in bytes at which a segment is full.
    segment_len: usize,
    /// The current memory block, which ends with the open segment.
    block: BytesMut,
    /// Handles to earlier blocks, oldest first, which are reused while the writers are busy. If a
    /// block were freed, the allocator would return its memory to the operating system, and
    /// allocating it again would take longer than filling it.
    used: VecDeque<BytesMut>,
    open: Option<SegmentWriter>,
    sealed: VecDeque<SealedSegment>,
    /// The number of the first segment in `sealed`. Segments are numbered in the order of sealing.
    first_sealed: u64,
    sealed_bytes: usize,
    sealed_messages: u64,
    /// The totals of all segments that were ever added to `sealed`.
    sealed_total: SegmentTotals,
    /// The sequence number of the first message in the open segment.
    open_first: u64,
    /// The sequence number of the last message that was appended.
    last_sent: Option<u64>,
    /// The sequence number before which every message is included in a segment or marked as
    /// skipped.
    covered: u64,
    /// The size of the largest recent message, which determines how much space to reserve.
    longest: usize,
    /// The number of subscriptions that receive new messages.
    receivers: usize,
    /// The number of subscriptions with the queue's criteria, even if they read from the history.
    pub(super) users: usize,
    /// The size of the last sealed segment.
    last_len: usize,
    /// The wakers of writers that have nothing to send.
    pub(super) idle: BTreeMap<SubscriptionId, W>,
    /// The history, which also retains segments that every subscription has taken.
    pub(super) history: Option<Buffer>,
}

/// The messages that a subscription has yet to take.
#[derive(Clone, Copy)]
pub(super) struct Queued {
    pub(super) messages: u64,
    pub(super) bytes: usize,
    /// See [`Backlog::oldest`](crate::streams::slow_consumers::Backlog::oldest).
    pub(super) oldest: Option<u64>,
    /// The sequence number of the last message that was ever queued for the subscription.
    pub(super) last_sent: Option<u64>,
}

#[derive(Clone, Copy, Default)]
struct SegmentTotals {
    messages: u64,
    bytes: u64,
}

#[cfg_attr(test, derive(Clone))]
struct SealedSegment {
    head: Bytes,
    /// The last message, if it was not copied into `head`.
    tail: Option<Bytes>,
    count: u32,
    /// The sequence number of the first message.
    first: u64,
    /// The totals of all earlier segments.
    preceding: SegmentTotals,
    /// The number of subscriptions that have not taken the segment.
    pending_readers: usize,
    /// Whether the messages have been counted as delivered.
    taken: bool,
}

impl SealedSegment {
    fn len(&self) -> usize {
        self.head.len() + self.tail.as_ref().map_or(0, Bytes::len)
    }

    /// Returns the messages and their sequence numbers. The segment must not have a `tail`.
    fn messages(&self, selected: bool) -> impl Iterator<Item = (u64, Bytes)> {
        let frame = self.head.slice(FRAME_HEADER_LEN..);
        let segment = if selected {
            Segment::parse_selected(frame)
        } else {
            Segment::parse(frame)
        };
        let mut segment = segment.ok();
        std::iter::from_fn(move || segment.as_mut()?.take())
    }
}

impl<W> SendQueue<W> {
    pub(super) fn new(selected: bool, segment_len: usize) -> Self {
        Self {
            selected,
            segment_len,
            block: BytesMut::new(),
            used: VecDeque::new(),
            open: None,
            sealed: VecDeque::new(),
            first_sealed: 0,
            sealed_bytes: 0,
            sealed_messages: 0,
            sealed_total: SegmentTotals::default(),
            open_first: 0,
            last_sent: None,
            covered: 0,
            longest: 0,
            receivers: 0,
            users: 0,
            last_len: 0,
            idle: BTreeMap::new(),
            history: None,
        }
    }

    /// Returns whether all recent messages were small. A zero-copy message seals its segment, so
    /// the result is then `false`.
    pub(super) const fn is_short(&self) -> bool {
        self.open.is_some() && self.longest <= SMALL_MESSAGE_LEN
    }

    /// Returns whether the queue needs new messages, for a subscription or for the history.
    pub(super) const fn needs_messages(&self) -> bool {
        self.receivers > 0 || self.history.is_some()
    }

    /// Returns the number of messages that some subscription has not taken.
    pub(super) fn messages(&self) -> u64 {
        let open = self.awaited().map_or(0, SegmentWriter::count);
        self.sealed_messages + u64::from(open)
    }

    /// Returns the size in bytes of the segments that some subscription has not taken.
    pub(super) fn bytes(&self) -> usize {
        self.sealed_bytes + self.awaited().map_or(0, |open| open.len() + SEGMENT_COST)
    }

    /// Returns the open segment, unless only the history needs it.
    fn awaited(&self) -> Option<&SegmentWriter> {
        self.open.as_ref().filter(|_| self.receivers > 0)
    }

    /// Returns the number of the next segment to be sealed.
    fn end(&self) -> u64 {
        self.first_sealed + self.sealed.len() as u64
    }

    /// Returns the messages that a subscription has yet to take.
    pub(super) fn backlog(&self, cursor: &QueueCursor) -> Queued {
        let preceding = |index| {
            self.sealed
                .get(index)
                .map_or(self.sealed_total, |it| it.preceding)
        };
        let open = self.awaited();
        let open = open.filter(|it| cursor.until.is_none() && !it.is_empty());
        let left = self.left(cursor);
        let start = preceding(left.start);
        let end = preceding(left.end);
        let open_bytes = open.map_or(0, |open| open.len() + SEGMENT_COST);
        let sealed = self.sealed.range(left).next();
        Queued {
            messages: end.messages - start.messages
                + u64::from(open.map_or(0, SegmentWriter::count)),
            bytes: (end.bytes - start.bytes) as usize + open_bytes,
            oldest: sealed.map(|it| it.first).or(open.map(|_| self.open_first)),
            last_sent: self.last_sent.filter(|last| *last >= cursor.first),
        }
    }

    /// Appends the message that `encode` writes, with the given sequence number.
    pub(super) fn append(
        &mut self,
        sequence: u64,
        at: impl Fn() -> WallTime,
        encode: impl FnOnce(&mut BytesMut) -> Result<(), PushError>,
    ) -> Result<(), PushError> {
        let (open, block) = self.open(sequence, at);
        let before = open.len();
        let pushed = open.push_at(block, sequence, encode);
        let len = open.len();
        if let Err(error) = pushed {
            if open.is_empty() {
                self.abandon();
            }
            return Err(error);
        }
        self.covered = sequence + 1;
        self.last_sent = Some(sequence);
        // The estimate decays slowly, so that one large message does not cause large blocks
        // permanently.
        self.longest = (len - before).max(self.longest - self.longest / 64);
        if len >= self.segment_len {
            self.seal();
        }
        Ok(())
    }

    /// Appends an encoded message without copying it, and seals the segment.
    pub(super) fn append_zero_copy(
        &mut self,
        sequence: u64,
        at: impl Fn() -> WallTime,
        encoded: Bytes,
    ) -> Result<(), PushError> {
        let (open, block) = self.open(sequence, at);
        if let Err(error) = open.seal_with_tail(block, sequence, encoded.len()) {
            if open.is_empty() {
                self.abandon();
            }
            return Err(error.into());
        }
        let count = open.count();
        self.open = None;
        self.covered = sequence + 1;
        self.last_sent = Some(sequence);
        self.push_sealed(count, Some(encoded));
        Ok(())
    }

    /// Returns the open segment, and starts one if necessary.
    fn open(
        &mut self,
        sequence: u64,
        at: impl Fn() -> WallTime,
    ) -> (&mut SegmentWriter, &mut BytesMut) {
        self.discard_if_truncated();
        if self.receivers == 0
            && let Some(open) = &self.open
            && at().since(open.at()) >= SEGMENT_SPAN
        {
            // Seal the segment once it is `SEGMENT_SPAN` old. Normally a subscription's writer
            // seals the open segment, but no subscription is receiving messages, so the segment
            // would otherwise stay open until it is full.
            self.seal();
        }
        if self.open.is_none() {
            self.reserve_block();
            self.open_first = sequence;
        }
        let block = &mut self.block;
        // The writer stays in `self.open` during encoding, so that earlier messages survive a
        // panic.
        let open = self.open.get_or_insert_with(|| {
            if self.selected {
                SegmentWriter::begin_selected(block, self.covered, at())
            } else {
                SegmentWriter::begin(block, sequence, at())
            }
        });
        (open, block)
    }

    /// Reserves space for a segment and one more message, so that writes rarely reallocate.
    fn reserve_block(&mut self) {
        if self.selected {
            // A producer can have a queue for each of thousands of topics, so these queues allocate
            // each segment separately instead of retaining a block.
            self.block = BytesMut::with_capacity(self.last_len.min(BLOCK_LEN));
            return;
        }
        let needed = self.segment_len + self.longest;
        if self.block.capacity() - self.block.len() >= needed {
            return;
        }
        let free = match &mut self.history {
            Some(history) => history.free_block(needed),
            None => self.exchange_block(needed),
        };
        self.block = free.unwrap_or_else(|| BytesMut::with_capacity(needed.max(BLOCK_LEN)));
    }

    /// Stores the full block for reuse, and returns the oldest block if it is no longer referenced.
    fn exchange_block(&mut self, needed: usize) -> Option<BytesMut> {
        // Oversized blocks are not reused.
        if needed > BLOCK_LEN {
            self.used.clear();
            return None;
        }
        self.used.push_back(std::mem::take(&mut self.block));
        if self.used.front_mut()?.try_reclaim(BLOCK_LEN) {
            return self
                .used
                .pop_front()
                .filter(|it| it.capacity() == BLOCK_LEN);
        }
        if self.used.len() > SPARE_BLOCKS_MAX {
            self.used.pop_front();
        }
        None
    }

    /// Discards the open segment if a faulty encoder has truncated it. The truncation has already
    /// caused a panic. Consumers detect the resulting gap.
    fn discard_if_truncated(&mut self) {
        if self
            .open
            .as_ref()
            .is_some_and(|open| !open.is_intact(&self.block))
        {
            self.abandon();
        }
    }

    fn abandon(&mut self) {
        if let Some(open) = self.open.take() {
            open.abandon(&mut self.block);
        }
    }

    /// Seals the open segment, so that writers can take it.
    pub(super) fn seal(&mut self) {
        self.discard_if_truncated();
        let Some(open) = self.open.take() else {
            return;
        };
        if open.is_empty() {
            // The encoder of the segment's first message has panicked.
            open.abandon(&mut self.block);
            return;
        }
        let count = open.count();
        open.seal(&mut self.block);
        self.push_sealed(count, None);
    }

    fn push_sealed(&mut self, count: u32, tail: Option<Bytes>) {
        let head = if self.selected {
            std::mem::take(&mut self.block).freeze()
        } else {
            self.block.split().freeze()
        };
        self.last_len = head.len();
        if let Some(history) = &mut self.history {
            history.push(RetainedSegment {
                first: self.covered - u64::from(count),
                count,
                head: head.clone(),
                tail: tail.clone(),
            });
            if self.receivers == 0 && self.sealed.is_empty() {
                // Only the history needs the segment.
                self.first_sealed += 1;
                return;
            }
        }
        let sealed = SealedSegment {
            head,
            tail,
            count,
            first: self.open_first,
            preceding: self.sealed_total,
            pending_readers: self.receivers,
            taken: false,
        };
        let bytes = sealed.len() + SEGMENT_COST;
        self.sealed_bytes += bytes;
        self.sealed_messages += u64::from(count);
        self.sealed_total.messages += u64::from(count);
        self.sealed_total.bytes += bytes as u64;
        self.sealed.push_back(sealed);
    }

    /// Adds a subscription that starts at sequence number `next`.
    pub(super) fn subscribe(&mut self, next: u64) -> QueueCursor {
        self.seal();
        if self.receivers == 0 {
            // This is the only subscription, so the next segment can start at `next`. If there are
            // other subscriptions, the segment must start at their position, or they would see a
            // gap. The new subscription then treats the sequence numbers before `next` as skipped.
            self.covered = next;
        }
        self.receivers += 1;
        QueueCursor {
            first: next,
            segment: self.end(),
            until: None,
        }
    }

    /// Ends a subscription after the currently queued messages.
    pub(super) fn finish(&mut self, cursor: &mut QueueCursor) {
        if cursor.until.is_none() {
            self.seal();
            self.receivers -= 1;
            cursor.until = Some(self.end());
        }
    }

    /// Removes a subscription and discards its queued messages.
    pub(super) fn unsubscribe(
        &mut self,
        cursor: &QueueCursor,
        undelivered: &mut Option<Undelivered>,
    ) {
        let left = self.left(cursor);
        for segment in self.sealed.range_mut(left) {
            segment.pending_readers -= 1;
        }
        if cursor.until.is_none() {
            self.receivers -= 1;
        }
        if self.receivers == 0 && self.history.is_none() {
            self.used.clear();
            match undelivered {
                Some(_) => self.seal(),
                None => self.abandon(),
            }
        }
        self.release(undelivered);
    }

    /// Returns the first sequence number that the subscription has neither taken nor skipped.
    pub(super) fn next_sequence(&mut self, cursor: &QueueCursor) -> u64 {
        self.seal();
        let next_sequence = self.sealed.range(self.left(cursor)).next();
        next_sequence.map_or(self.covered, |next_sequence| {
            Header::of(&next_sequence.head).first
        })
    }

    /// Reads the history like [`Buffer::read`], including the open segment.
    pub(super) fn read_history(
        &mut self,
        next: u64,
        limit: usize,
        frames: &mut Vec<Bytes>,
    ) -> (u64, u64) {
        let mut messages = 0;
        let mut after = next;
        // The open segment can be read only after it has been sealed.
        for _ in 0..2 {
            let Some(history) = &self.history else {
                break;
            };
            let read = history.read(after, limit, frames);
            messages += read.0;
            after = read.1;
            if history.has_more(after) {
                break;
            }
            self.seal();
        }
        (messages, after)
    }

    /// Returns the indexes of the sealed segments that a subscription has yet to take.
    fn left(&self, cursor: &QueueCursor) -> Range<usize> {
        let until = cursor.until.unwrap_or_else(|| self.end());
        if cursor.segment == until {
            // The subscription has no segments left. Return early, because its cursor may be before
            // `first_sealed`, in which case the subtraction below would underflow.
            return 0..0;
        }
        let index_of = |segment| (segment - self.first_sealed) as usize;
        index_of(cursor.segment)..index_of(until)
    }

    /// Appends about `limit` bytes of segments for a subscription to `frames`, and returns the
    /// number of messages in them. With `undelivered`, the messages count as delivered.
    pub(super) fn take(
        &mut self,
        cursor: &mut QueueCursor,
        limit: usize,
        frames: &mut Vec<Bytes>,
        mut undelivered: Option<&mut Undelivered>,
    ) -> u64 {
        if cursor.segment == self.end() && cursor.until.is_none() {
            self.seal();
        }
        let mut messages = 0;
        let mut len = 0;
        let left = self.left(cursor);
        for segment in self.sealed.range_mut(left) {
            segment.pending_readers -= 1;
            if let Some(undelivered) = &mut undelivered
                && !std::mem::replace(&mut segment.taken, true)
            {
                segment
                    .messages(self.selected)
                    .for_each(|(sequence, _)| undelivered.delivered(sequence));
            }
            frames.push(segment.head.clone());
            frames.extend(segment.tail.clone());
            cursor.segment += 1;
            messages += u64::from(segment.count);
            len += segment.len();
            if len >= limit {
                break;
            }
        }
        if messages == 0 {
            self.used.clear();
        }
        messages
    }

    /// Releases the segments that no subscription needs.
    pub(super) fn release(&mut self, undelivered: &mut Option<Undelivered>) {
        while let Some(front) = self.sealed.front()
            && front.pending_readers == 0
        {
            if !front.taken
                && let Some(undelivered) = undelivered
            {
                front
                    .messages(self.selected)
                    .for_each(|(sequence, message)| undelivered.dropped(sequence, message));
            }
            self.sealed_bytes -= front.len() + SEGMENT_COST;
            self.sealed_messages -= u64::from(front.count);
            self.sealed.pop_front();
            self.first_sealed += 1;
        }
    }
}
