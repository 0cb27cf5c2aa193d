//! A send queue: the segments of those subscriptions that want the same messages.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::task::Waker;

use bytes::{Bytes, BytesMut};
use smalti_base::id::PeerId;
use smalti_base::schema::Difference;
use smalti_base::time::WallTime;
use smalti_base::wire::FRAME_HEADER_LEN;
use smalti_messaging::datum::EncodeError;
use smalti_messaging::streams::Criteria;
use smalti_messaging::streams::history::{BLOCK_LEN, Buffer, RetainedSegment, SEGMENT_SPAN};
use smalti_messaging::streams::producer::SubscriptionId;
use smalti_messaging::streams::segment::{DatumTooLarge, Header, Segment, SegmentWriter};

use super::super::capacity::SHORT;
use super::undelivered::Undelivered;

/// Full blocks that are kept to be used again: as many as the queue and the transport hold by default.
const USED_MAX: usize = 10;

/// The reason why a message was not queued.
#[derive(Debug)]
pub(in super::super) enum PushError {
    /// The producer is offline.
    Offline,
    /// The producer is offline, and this consumer has an incompatible type.
    Unreadable(Incompatible),
    /// The queue is full.
    Full,
    /// The producer has ended.
    Closed,
    Encode(EncodeError),
    TooLarge(DatumTooLarge),
}

impl From<DatumTooLarge> for PushError {
    fn from(error: DatumTooLarge) -> Self {
        Self::TooLarge(error)
    }
}

/// A consumer with an incompatible type, and the difference between the types.
pub(in super::super) type Incompatible = (PeerId, Arc<Difference>);

/// The position of a subscription in its send queue.
pub(super) struct Cursor {
    pub(super) criteria: Option<Arc<Criteria>>,
    /// The number of the next segment to take.
    pub(super) segment: u64,
    /// The number of the segment before which the subscription ends, if the consumer is leaving.
    pub(super) until: Option<u64>,
}

pub(super) struct SendQueue {
    /// Whether its messages are chosen by criteria, so that others are passed over.
    selected: bool,
    /// A segment of this many bytes takes no more messages.
    segment_len: usize,
    /// Ends with the open segment.
    block: BytesMut,
    /// The ends of the blocks before, the oldest first, while writers have work. An allocator would give their memory back to the
    /// system, and to get it anew takes longer than to fill it.
    used: VecDeque<BytesMut>,
    open: Option<SegmentWriter>,
    sealed: VecDeque<Sealed>,
    /// The number of the first of `sealed`. Segments are numbered as they are sealed.
    first_sealed: u64,
    sealed_bytes: usize,
    sealed_messages: u64,
    /// The sequence number up to which its segments say what became of each message.
    covered: u64,
    /// The longest message of late: how much to keep free for one.
    longest: usize,
    /// Subscriptions that take what is sent from now on.
    takers: usize,
    /// All subscriptions, also those that only take what is there.
    cursors: usize,
    /// Whether the message that is being sent, or was sent last, goes into it.
    pub(super) wants: bool,
    /// Writers that have nothing else to send.
    pub(super) idle: BTreeMap<SubscriptionId, Waker>,
    /// Its segments, also those that every subscription has taken.
    pub(super) kept: Option<Buffer>,
}

struct Sealed {
    head: Bytes,
    /// Its last message, where that was not copied.
    tail: Option<Bytes>,
    count: u32,
    /// Subscriptions that have not taken it.
    missing: usize,
    /// Whether any has.
    taken: bool,
}

impl Sealed {
    fn len(&self) -> usize {
        self.head.len() + self.tail.as_ref().map_or(0, Bytes::len)
    }

    /// The messages with their sequence numbers; what was not copied is left out.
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

impl SendQueue {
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
            covered: 0,
            longest: 0,
            takers: 0,
            cursors: 0,
            wants: false,
            idle: BTreeMap::new(),
            kept: None,
        }
    }

    /// Whether its last message was short, and those of late. One that was not copied has ended its segment.
    pub(super) const fn is_short(&self) -> bool {
        self.open.is_some() && self.longest <= SHORT
    }

    /// Whether messages go into it: somebody takes them, or they are kept for those who come later.
    pub(super) const fn has_use(&self) -> bool {
        self.takers > 0 || self.kept.is_some()
    }

    pub(super) const fn is_unused(&self) -> bool {
        self.cursors == 0
    }

    /// The messages that some subscription has not taken.
    pub(super) fn messages(&self) -> u64 {
        let open = self.awaited().map_or(0, SegmentWriter::count);
        self.sealed_messages + u64::from(open)
    }

    pub(super) fn bytes(&self) -> usize {
        let open = self.awaited().map_or(0, SegmentWriter::len);
        let behind = self.kept.as_ref().map_or(0, Buffer::backlog_max);
        self.sealed_bytes + open + behind as usize
    }

    /// The open segment, unless it is there only to be kept.
    fn awaited(&self) -> Option<&SegmentWriter> {
        self.open.as_ref().filter(|_| self.takers > 0)
    }

    /// The number of the segment that is sealed next.
    pub(super) fn end(&self) -> u64 {
        self.first_sealed + self.sealed.len() as u64
    }

    /// Whether the oldest message waits for this cursor.
    pub(super) fn waits_for(&self, cursor: &Cursor) -> bool {
        self.messages() > 0
            && cursor.segment == self.first_sealed
            && cursor.until != Some(cursor.segment)
    }

    /// Appends the message with this sequence number that `encode` writes.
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
        // Falls slowly, so that one long message does not take long blocks for ever.
        self.longest = (len - before).max(self.longest - self.longest / 64);
        if len >= self.segment_len {
            self.seal();
        }
        Ok(())
    }

    /// Appends a message without copying its encoding; its segment ends with it.
    pub(super) fn append_apart(
        &mut self,
        sequence: u64,
        at: impl Fn() -> WallTime,
        encoded: Bytes,
    ) -> Result<(), PushError> {
        let (open, block) = self.open(sequence, at);
        if let Err(error) = open.seal_before(block, sequence, encoded.len()) {
            if open.is_empty() {
                self.abandon();
            }
            return Err(error.into());
        }
        let count = open.count();
        self.open = None;
        self.covered = sequence + 1;
        self.push_sealed(count, Some(encoded));
        Ok(())
    }

    /// The open segment, begun where there is none.
    fn open(
        &mut self,
        sequence: u64,
        at: impl Fn() -> WallTime,
    ) -> (&mut SegmentWriter, &mut BytesMut) {
        self.drop_if_cut();
        if self.takers == 0
            && let Some(open) = &self.open
            && at().since(open.at()) >= SEGMENT_SPAN
        {
            // No writer asks for it, so that it could stay open for as long as it is not full.
            self.seal();
        }
        if self.open.is_none() {
            self.make_room();
        }
        let block = &mut self.block;
        // Stays in its place while the message is encoded: should that panic, the messages before it are as they were.
        let open = self.open.get_or_insert_with(|| {
            if self.selected {
                SegmentWriter::begin_selected(block, self.covered, at())
            } else {
                SegmentWriter::begin(block, sequence, at())
            }
        });
        (open, block)
    }

    /// Makes room for a segment and one more message, so that writing seldom moves what is written.
    fn make_room(&mut self) {
        let needed = self.segment_len + self.longest;
        if self.block.capacity() - self.block.len() >= needed {
            return;
        }
        let free = match &mut self.kept {
            Some(kept) => kept.free_block(needed),
            None => self.exchange_block(needed),
        };
        self.block = free.unwrap_or_else(|| BytesMut::with_capacity(needed.max(BLOCK_LEN)));
    }

    /// Keeps the full block, and gives the oldest one if nothing of that is in use any more.
    fn exchange_block(&mut self, needed: usize) -> Option<BytesMut> {
        // Blocks for long messages are not kept.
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
        if self.used.len() > USED_MAX {
            self.used.pop_front();
        }
        None
    }

    /// Drops the open segment if an encoding has cut off some of it, and panicked for that. Consumers find
    /// the hole in the sequence.
    fn drop_if_cut(&mut self) {
        if (self.open.as_ref()).is_some_and(|open| !open.is_whole(&self.block)) {
            self.abandon();
        }
    }

    fn abandon(&mut self) {
        if let Some(open) = self.open.take() {
            open.abandon(&mut self.block);
        }
    }

    /// Makes the open segment one that can be taken.
    pub(super) fn seal(&mut self) {
        self.drop_if_cut();
        let Some(open) = self.open.take() else {
            return;
        };
        if open.is_empty() {
            // The encoding of what would have been its first message has panicked.
            open.abandon(&mut self.block);
            return;
        }
        let count = open.count();
        open.seal(&mut self.block);
        self.push_sealed(count, None);
    }

    fn push_sealed(&mut self, count: u32, tail: Option<Bytes>) {
        let head = self.block.split().freeze();
        if let Some(kept) = &mut self.kept {
            kept.push(RetainedSegment {
                first: self.covered - u64::from(count),
                count,
                head: head.clone(),
                tail: tail.clone(),
            });
            if self.takers == 0 && self.sealed.is_empty() {
                // Nobody waits for it in the queue.
                self.first_sealed += 1;
                return;
            }
        }
        let sealed = Sealed {
            head,
            tail,
            count,
            missing: self.takers,
            taken: false,
        };
        self.sealed_bytes += sealed.len();
        self.sealed_messages += u64::from(count);
        self.sealed.push_back(sealed);
    }

    /// A subscription that takes what is sent from the message `next` on.
    pub(super) fn subscribe(&mut self, next: u64) -> u64 {
        self.seal();
        if self.takers == 0 {
            // Nobody has looked at what was sent since. Where others are there, the next segment begins where they
            // stand, before this subscription: to it that is passed over, while to them a later one would be a gap.
            self.covered = next;
        }
        self.takers += 1;
        self.cursors += 1;
        self.end()
    }

    /// Lets a subscription end with what is there now.
    pub(super) fn finish(&mut self, cursor: &mut Cursor) {
        if cursor.until.is_none() {
            self.seal();
            self.takers -= 1;
            cursor.until = Some(self.end());
        }
    }

    /// Removes a subscription. What it has not taken it will not get.
    pub(super) fn unsubscribe(&mut self, cursor: &Cursor, undelivered: &mut Option<Undelivered>) {
        self.cursors -= 1;
        let left = self.left(cursor);
        for segment in self.sealed.range_mut(left) {
            segment.missing -= 1;
        }
        if cursor.until.is_none() {
            self.takers -= 1;
        }
        if self.takers == 0 && self.kept.is_none() {
            self.used.clear();
            match undelivered {
                Some(_) => self.seal(),
                None => self.abandon(),
            }
        }
        self.release(undelivered);
    }

    /// The message up to which a subscription knows what has become of each.
    pub(super) fn due(&mut self, cursor: &Cursor) -> u64 {
        self.seal();
        let due = self.sealed.range(self.left(cursor)).next();
        due.map_or(self.covered, |due| Header::of(&due.head).first)
    }

    /// Reads the history like [`Buffer::read`], including the open segment.
    pub(super) fn read_kept(
        &mut self,
        next: u64,
        limit: usize,
        frames: &mut Vec<Bytes>,
    ) -> (u64, u64) {
        let (mut messages, mut after) = (0, next);
        // The open segment can be read only after it has been sealed.
        for _ in 0..2 {
            let Some(kept) = &self.kept else {
                break;
            };
            let read = kept.read(after, limit, frames);
            (messages, after) = (messages + read.0, read.1);
            if kept.has_more(after) {
                break;
            }
            self.seal();
        }
        (messages, after)
    }

    /// Which of the sealed segments a subscription is still to take.
    fn left(&self, cursor: &Cursor) -> Range<usize> {
        let until = cursor.until.unwrap_or_else(|| self.end());
        if cursor.segment == until {
            // Nothing is kept for it any more, so that all of it may be behind the oldest segment.
            return 0..0;
        }
        let place = |segment| (segment - self.first_sealed) as usize;
        place(cursor.segment)..place(until)
    }

    /// Gives a subscription what is sealed, until it is more than `limit` bytes, and the number of messages in it.
    pub(super) fn take(
        &mut self,
        cursor: &mut Cursor,
        limit: usize,
        frames: &mut Vec<Bytes>,
        undelivered: &mut Option<Undelivered>,
    ) -> u64 {
        if cursor.segment == self.end() && cursor.until.is_none() {
            self.seal();
        }
        let (mut messages, mut len) = (0, 0);
        let left = self.left(cursor);
        for segment in self.sealed.range_mut(left) {
            segment.missing -= 1;
            if !std::mem::replace(&mut segment.taken, true)
                && let Some(undelivered) = undelivered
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

    /// Drops what every subscription has taken, or will never take; `false` where there is nothing of it.
    pub(super) fn release(&mut self, undelivered: &mut Option<Undelivered>) -> bool {
        let mut released = false;
        while let Some(front) = self.sealed.front()
            && front.missing == 0
        {
            if !front.taken
                && let Some(undelivered) = undelivered
            {
                front
                    .messages(self.selected)
                    .for_each(|(sequence, message)| undelivered.dropped(sequence, message));
            }
            self.sealed_bytes -= front.len();
            self.sealed_messages -= u64::from(front.count);
            self.sealed.pop_front();
            self.first_sealed += 1;
            released = true;
        }
        released
    }
}
