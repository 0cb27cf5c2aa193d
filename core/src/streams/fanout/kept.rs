//! What a producer keeps of what it has sent, for consumers that come late or were too slow.
//!
//! It holds the very segments that go out, so that keeping a message costs next to nothing, and a late consumer is sent the
//! same bytes. A consumer that reads here has no place in the queue, and cannot hold up the producer.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use smalti_base::time::{Duration, WallTime};
use smalti_base::wire::FRAME_HEADER_LEN;
use smalti_messaging::streams::Beginning;
use smalti_messaging::streams::history::History;
use smalti_messaging::streams::segment::{Header, cut, join};

use super::send_queue::BLOCK_LEN;
use crate::admin::metrics;

/// The messages of a segment are sent within this time, so that what is kept for a time can be told apart by segments.
pub(super) const SPAN: Duration = Duration::from_millis(100);
/// Segments of up to this many bytes are joined.
const SHORT_LEN: usize = 1_024;
/// So many at a time.
const RUN_MAX: usize = 32;
/// What a segment takes beside its bytes, about.
const SEGMENT_COST: u64 = 128;
/// So many bytes are kept whatever the limits, so that who has begun to read finds what is sent until it has caught up.
pub(super) const SPARE: u64 = 1_024 * 1_024;

pub(super) struct Kept {
    limits: History,
    /// So many bytes are kept whatever the limits.
    spare: u64,
    segments: VecDeque<KeptSegment>,
    /// A block that is free again: its memory is there already, where a new one would have to be made first.
    free: Option<BytesMut>,
    /// So many of the last ones are short, and may be joined.
    short: usize,
    messages: u64,
    bytes: u64,
    /// The offset of the first message of this life: how many the producer has kept on disk in former ones.
    pub(super) base: u64,
    /// Those who are to have each message before it may be dropped.
    followers: [Option<Follower>; 2],
    /// What the slowest of them has not had, in bytes. Each message that is sent asks for it.
    behind: u64,
    /// The rule that it breaks.
    #[cfg(feature = "testing")]
    pub(super) mutant: Option<smalti_base::Mutant>,
}

/// A follower of the queue, which has each message before it may be dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in super::super) enum Behind {
    /// Messages are written to disk.
    Disk,
    /// They are folded into a state.
    Fold,
}

/// How far one of those is.
#[derive(Default)]
struct Follower {
    /// The message up to which it has had all.
    until: u64,
    /// What those after `until` take, in bytes.
    waiting: u64,
}

/// A segment that was sealed, with all messages of the stream.
pub(super) struct KeptSegment {
    /// The sequence number of its first message.
    pub(super) first: u64,
    pub(super) count: u32,
    pub(super) head: Bytes,
    /// Its last message, where that was not copied.
    pub(super) tail: Option<Bytes>,
}

impl KeptSegment {
    fn end(&self) -> u64 {
        self.first + u64::from(self.count)
    }

    fn len(&self) -> usize {
        self.head.len() + self.tail.as_ref().map_or(0, Bytes::len)
    }

    fn cost(&self) -> u64 {
        self.len() as u64 + SEGMENT_COST
    }

    /// The producer's wall clock when it was begun.
    fn at(&self) -> WallTime {
        Header::of(&self.head).at
    }

    /// The messages from `next` on, as a frame.
    fn cut(&self, next: u64) -> Option<Bytes> {
        let mut frame = self.head.slice(FRAME_HEADER_LEN..);
        if let Some(tail) = &self.tail {
            frame = [&frame[..], &tail[..]].concat().into();
        }
        cut(frame, next..self.end())
    }
}

/// The block that a segment was cut from, if nothing else of it is in use.
fn emptied(segment: KeptSegment) -> Option<BytesMut> {
    let mut block = segment.head.try_into_mut().ok()?;
    block.clear();
    block.try_reclaim(BLOCK_LEN).then_some(block)
}

impl Kept {
    pub(super) const fn new(limits: History, spare: u64) -> Self {
        Self {
            limits,
            spare,
            segments: VecDeque::new(),
            free: None,
            short: 0,
            messages: 0,
            bytes: 0,
            base: 0,
            followers: [None, None],
            behind: 0,
            #[cfg(feature = "testing")]
            mutant: None,
        }
    }

    /// Somebody is to have each message from the first on. What goes to disk is in memory until it is there, whatever the limits, and a few messages longer.
    pub(super) fn follow(&mut self, who: Behind) {
        self.followers[who as usize] = Some(Follower::default());
    }

    /// Nobody waits for messages there any more.
    pub(super) fn follow_no_more(&mut self, who: Behind) {
        self.followers[who as usize] = None;
        self.measure();
    }

    pub(super) const fn size(&self) -> metrics::Kept {
        metrics::Kept {
            messages: self.messages,
            bytes: self.bytes,
        }
    }

    pub(super) fn push(&mut self, segment: KeptSegment) {
        let now = segment.at();
        self.messages += u64::from(segment.count);
        self.bytes += segment.cost();
        for follower in self.followers.iter_mut().flatten() {
            follower.waiting += segment.cost();
        }
        self.segments.push_back(segment);
        self.join_short();
        self.drop_old(now);
        self.measure();
    }

    /// Joins short segments that follow each other, as an idle producer's do: so what surrounds their messages is not most of what is kept. Each message is copied
    /// once at most, and none of a busy producer.
    fn join_short(&mut self) {
        let Some(last) = self.segments.len().checked_sub(1) else {
            return;
        };
        let new = &self.segments[last];
        let is_short = new.head.len() <= SHORT_LEN && new.tail.is_none();
        let run = last - self.short..last;
        let goes_on = is_short
            && self
                .segments
                .range(run.clone())
                .next()
                .is_some_and(|first| {
                    self.segments[last - 1].end() == new.first && new.at().since(first.at()) < SPAN
                });
        if !goes_on {
            self.join(run);
            self.short = usize::from(is_short);
        } else if self.short + 1 < RUN_MAX {
            self.short += 1;
        } else {
            self.join(run.start..last + 1);
            self.short = 0;
        }
    }

    /// Makes one of several segments, of which each follows right upon the one before.
    fn join(&mut self, run: Range<usize>) {
        if run.len() < 2 {
            return;
        }
        let segments = || self.segments.range(run.clone());
        let before: u64 = segments().map(KeptSegment::cost).sum();
        let joined = KeptSegment {
            first: self.segments[run.start].first,
            count: segments().map(|segment| segment.count).sum(),
            head: join(segments().map(|segment| &segment.head[..])),
            tail: None,
        };
        let saved = before - joined.cost();
        self.bytes -= saved;
        for follower in self.followers.iter_mut().flatten() {
            follower.waiting -= saved;
        }
        self.segments.drain(run.start + 1..run.end);
        self.segments[run.start] = joined;
    }

    /// A block with room for so many bytes, if one is free.
    pub(super) fn free_block(&mut self, len: usize) -> Option<BytesMut> {
        self.free.take().filter(|block| block.capacity() >= len)
    }

    /// Drops what is beyond the limits.
    fn drop_old(&mut self, now: WallTime) {
        while let Some(front) = self.segments.front()
            && self.bytes - front.cost() >= self.spare
            && self
                .followers
                .iter()
                .flatten()
                .all(|it| front.end() <= it.until)
            && (self.is_on_disk() || !self.is_within(front, self.messages, self.bytes, now))
        {
            self.messages -= u64::from(front.count);
            self.bytes -= front.cost();
            let dropped = self.segments.pop_front();
            self.free = dropped.and_then(emptied).or(self.free.take());
        }
        self.short = self.short.min(self.segments.len());
    }

    /// Whether a segment is within the limits. From it on there are so many messages and bytes.
    fn is_within(&self, segment: &KeptSegment, messages: u64, bytes: u64, now: WallTime) -> bool {
        let is_last = bytes == segment.cost();
        messages - u64::from(segment.count) < self.limits.messages
            && (bytes <= self.limits.bytes || is_last)
            && now.since(segment.at()) <= self.limits.age
    }

    /// The oldest message within the limits.
    fn oldest(&self, now: WallTime) -> Option<u64> {
        let (mut messages, mut bytes) = (self.messages, self.bytes);
        let oldest = self.segments.iter().find(|segment| {
            let is_within = self.is_within(segment, messages, bytes, now);
            messages -= u64::from(segment.count);
            bytes -= segment.cost();
            is_within
        });
        oldest.map(|segment| segment.first)
    }

    /// The first message of who begins like this, where `next` is the one that is sent next.
    pub(super) fn first(&self, beginning: &Beginning, next: u64, now: WallTime) -> u64 {
        // A segment may hold more than is to be kept.
        let last = |messages: u64| {
            let first = next.saturating_sub(messages.min(self.limits.messages));
            first.max(self.oldest(now).unwrap_or(next))
        };
        match *beginning {
            Beginning::Now | Beginning::State(_) => next,
            Beginning::Last(messages) => last(messages),
            Beginning::Oldest => last(u64::MAX),
            // A consumer that was here before gets all that is there, so that it misses as little as can be.
            Beginning::At(place) => {
                let oldest = self.segments.front().map_or(next, |front| front.first);
                place.next.clamp(oldest, next)
            }
        }
    }

    /// Gives the messages from `next` on, until it is more than `limit` bytes. Gives the number of messages, and the message that comes after them.
    pub(super) fn read(&self, next: u64, limit: usize, frames: &mut Vec<Bytes>) -> (u64, u64) {
        let (mut messages, mut after, mut len) = (0, next, 0);
        let from = self.segments.partition_point(|it| it.end() <= next);
        for segment in self.segments.range(from..) {
            if len >= limit {
                break;
            }
            if segment.first < next {
                frames.extend(segment.cut(next));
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

    const fn is_on_disk(&self) -> bool {
        self.followers[Behind::Disk as usize].is_some()
    }

    /// What a follower has not had, in bytes; `None` where nobody follows there.
    pub(super) fn waiting(&self, who: Behind) -> Option<u64> {
        Some(self.followers[who as usize].as_ref()?.waiting)
    }

    /// What the slowest follower has not had, in bytes.
    pub(super) const fn behind(&self) -> u64 {
        self.behind
    }

    /// Whether all messages from `next` on are there.
    pub(super) fn has_from(&self, next: u64) -> bool {
        self.segments
            .front()
            .is_none_or(|front| front.first <= next)
    }

    /// Sees how far behind the slowest follower is, now that this may have changed.
    fn measure(&mut self) {
        let waiting = self.followers.iter().flatten().map(|it| it.waiting);
        self.behind = waiting.max().unwrap_or(0);
    }

    /// Gives the segments that a follower is to have next, and the message that comes after them; `None` where nobody follows there.
    pub(super) fn take_behind(
        &mut self,
        who: Behind,
        limit: usize,
    ) -> Option<(Vec<Vec<Bytes>>, u64)> {
        let (mut segments, mut len) = (Vec::new(), 0);
        let follower = self.followers[who as usize].as_mut()?;
        let mut end = follower.until;
        let from = self.segments.partition_point(|it| it.end() <= end);
        for segment in self.segments.range(from..) {
            if len >= limit {
                break;
            }
            let head = segment.head.clone();
            segments.push(
                [Some(head), segment.tail.clone()]
                    .into_iter()
                    .flatten()
                    .collect(),
            );
            len += segment.len();
            end = segment.end();
        }
        // What was handed out stays as it is.
        self.short = 0;
        Some((segments, end))
    }

    /// A follower has had all messages before `end`.
    pub(super) fn followed(&mut self, who: Behind, end: u64) {
        let Some(follower) = &mut self.followers[who as usize] else {
            return;
        };
        follower.until = end;
        let from = self.segments.partition_point(|it| it.end() <= end);
        follower.waiting = self.segments.range(from..).map(KeptSegment::cost).sum();
        self.measure();
        // What is too old is dropped with the next message.
        self.drop_old(WallTime::default());
    }

    /// Whether the message at `offset` has left the memory, and is on disk if it is kept at all.
    pub(super) fn has_stored(&self, offset: u64) -> bool {
        let Some(disk) = &self.followers[Behind::Disk as usize] else {
            return false;
        };
        let oldest = self
            .segments
            .front()
            .map_or(disk.until, |front| front.first);
        offset < self.base + oldest
    }

    /// Whether there is anything from `next` on.
    pub(super) fn has_more(&self, next: u64) -> bool {
        self.segments.back().is_some_and(|last| last.end() > next)
    }
}
