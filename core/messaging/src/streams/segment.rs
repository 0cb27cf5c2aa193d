//! Segments, which are batches of consecutive messages that are sent as one frame.
//!
//! All integers are little endian. A frame has this layout:
//!
//! | Bytes | Field |
//! | --- | --- |
//! | 4 | Length of the remaining fields |
//! | 8 | Sequence number of the first message |
//! | 4 | Number of messages |
//! | 8 | Wall-clock time of the producer in microseconds |
//! | | Messages, each prefixed with its length (4 bytes) |
//!
//! A producer writes each segment once, in place, and sends the same bytes to all consumers.
//!
//! A consumer with criteria receives *selected* segments, which contain only the matching messages.
//! In such a segment, each message's length prefix is preceded by the number of messages that were
//! skipped before it (8 bytes). The header holds the first sequence number that the segment
//! includes or skips. Consecutive segments therefore still cover a contiguous range, and the
//! consumer can distinguish filtered messages from missing ones.
//!
//! A segment without messages is a [marker], whose header is followed by a control message.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::Serialize;
use smalti_base::time::WallTime;
use smalti_base::wire::{Chunks, FRAME_HEADER_LEN, FrameBuffer, decode, encode_into};

use super::Marker;

/// The size in bytes of a segment's header, excluding the frame's length prefix.
pub const HEADER_LEN: usize = 20;
/// The size in bytes of the prefix of each message.
pub const DATUM_HEADER_LEN: usize = 4;
/// The size in bytes of the prefix of each message in a selected segment.
pub const SELECTED_HEADER_LEN: usize = 8 + DATUM_HEADER_LEN;
/// The maximum size in bytes of an encoded message.
pub const DATUM_LEN_MAX: usize = 16 * 1_024 * 1_024;
/// The size in bytes at which a segment is full.
pub const SEGMENT_LEN: usize = 64 * 1_024;
/// The maximum size in bytes of a frame, which is an almost full segment plus a message of the
/// maximum size.
pub const FRAME_LEN_MAX: usize = SEGMENT_LEN + HEADER_LEN + SELECTED_HEADER_LEN + DATUM_LEN_MAX;

/// The messages that a segment contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SegmentMode {
    /// Only those that match criteria, each with the number of skipped messages.
    Selected,
    /// All messages of its range.
    All,
}

/// An error from parsing or sequencing a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SegmentError {
    /// The frame is truncated or has trailing bytes.
    #[error("a segment of {len} bytes does not contain the {count} messages in its header")]
    Malformed {
        /// The length of the frame in bytes.
        len: usize,
        /// The number of messages according to the header.
        count: u32,
    },
    /// The segment is empty, or its sequence numbers overflow.
    #[error("invalid message count {0} in a segment")]
    Count(u32),
    /// The segment repeats earlier sequence numbers.
    #[error("sequence number went backwards: received {first}, expected {next}")]
    Repeated {
        /// The sequence number of the segment's first message.
        first: u64,
        /// The expected sequence number.
        next: u64,
    },
}

/// A segment being written at the end of a buffer.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub struct SegmentWriter {
    start: usize,
    /// The end of the last message. Any later bytes were left by an encoder that panicked.
    end: usize,
    /// The sequence number after the last message.
    next: u64,
    count: u32,
    at: WallTime,
    selected: bool,
}

impl SegmentWriter {
    /// Starts a segment at the end of `out`. Its first message has the sequence number `first`.
    #[must_use]
    pub fn begin(out: &mut BytesMut, first: u64, at: WallTime) -> Self {
        Self::begin_with_mode(out, first, at, SegmentMode::All)
    }

    /// Starts a selected segment at the end of `out`. `first` is the first sequence number that it
    /// includes or skips.
    #[must_use]
    pub fn begin_selected(out: &mut BytesMut, first: u64, at: WallTime) -> Self {
        Self::begin_with_mode(out, first, at, SegmentMode::Selected)
    }

    fn begin_with_mode(out: &mut BytesMut, first: u64, at: WallTime, mode: SegmentMode) -> Self {
        let selected = mode == SegmentMode::Selected;
        let start = out.len();
        out.put_u32_le(0);
        out.put_u64_le(first);
        out.put_u32_le(0);
        out.put_u64_le(at.as_micros());
        Self {
            start,
            end: out.len(),
            next: first,
            count: 0,
            at,
            selected,
        }
    }

    /// Appends the message that `encode` writes to `out`, with the next sequence number.
    ///
    /// # Errors
    /// Returns the error of `encode`, or [`DatumTooLarge`] if the message exceeds [`DATUM_LEN_MAX`]
    /// bytes. The segment is then unchanged.
    ///
    /// # Panics
    /// Panics if `encode` truncates the existing contents of `out`.
    pub fn push<E: From<DatumTooLarge>>(
        &mut self,
        out: &mut BytesMut,
        encode: impl FnOnce(&mut BytesMut) -> Result<(), E>,
    ) -> Result<(), E> {
        self.push_at(out, self.next, encode)
    }

    /// Appends a message with the given sequence number. Only a selected segment can skip sequence
    /// numbers.
    ///
    /// # Errors
    /// Fails like [`push`](Self::push).
    ///
    /// # Panics
    /// Panics like [`push`](Self::push), and if `sequence` is out of order.
    pub fn push_at<E: From<DatumTooLarge>>(
        &mut self,
        out: &mut BytesMut,
        sequence: u64,
        encode: impl FnOnce(&mut BytesMut) -> Result<(), E>,
    ) -> Result<(), E> {
        out.truncate(self.end);
        let before = out.len();
        self.put_skipped(out, sequence);
        let header = out.len();
        out.put_u32_le(0);
        let start = out.len();
        let encoded = encode(out);
        assert!(
            out.len() >= start,
            "an encoder must not truncate the buffer"
        );
        let len = out.len() - start;
        let encoded = encoded.and_then(|()| match u32::try_from(len) {
            Ok(field) if len <= DATUM_LEN_MAX => Ok(field),
            _ => Err(DatumTooLarge { len }.into()),
        });
        match encoded {
            Ok(field) => {
                out[header..start].copy_from_slice(&field.to_le_bytes());
                self.end = out.len();
                self.next = sequence + 1;
                self.count += 1;
                Ok(())
            }
            Err(error) => {
                out.truncate(before);
                Err(error)
            }
        }
    }

    fn put_skipped(&self, out: &mut BytesMut, sequence: u64) {
        let skipped = sequence.checked_sub(self.next);
        let skipped = skipped.expect("sequence numbers increase");
        if self.selected {
            out.put_u64_le(skipped);
        } else {
            assert_eq!(skipped, 0, "an unfiltered segment skips no messages");
        }
    }

    /// Seals the segment with a last message of `len` bytes that is not copied into `out`. The
    /// caller must send that message directly after the segment's bytes.
    ///
    /// # Errors
    /// Returns [`DatumTooLarge`] if `len` exceeds [`DATUM_LEN_MAX`]. The segment is then unchanged.
    ///
    /// # Panics
    /// Panics if `sequence` is out of order.
    pub fn seal_with_tail(
        &mut self,
        out: &mut BytesMut,
        sequence: u64,
        len: usize,
    ) -> Result<(), DatumTooLarge> {
        let Some(field) = u32::try_from(len).ok().filter(|_| len <= DATUM_LEN_MAX) else {
            return Err(DatumTooLarge { len });
        };
        out.truncate(self.end);
        self.put_skipped(out, sequence);
        out.put_u32_le(field);
        self.end = out.len();
        self.next = sequence + 1;
        self.count += 1;
        self.complete(out, len);
        Ok(())
    }

    /// Returns the number of messages.
    #[must_use]
    pub const fn count(&self) -> u32 {
        self.count
    }

    /// Returns the sequence number after the last message.
    #[must_use]
    pub const fn next(&self) -> u64 {
        self.next
    }

    /// Returns the wall-clock time at which the segment was started.
    #[must_use]
    pub const fn at(&self) -> WallTime {
        self.at
    }

    /// Returns whether the segment has no messages.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the current size of the frame in bytes.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.end - self.start
    }

    /// Returns whether `out` still contains all messages. A faulty encoder may have truncated it.
    #[must_use]
    pub fn is_intact(&self, out: &BytesMut) -> bool {
        out.len() >= self.end
    }

    /// Removes the segment from the end of `out`.
    pub fn abandon(self, out: &mut BytesMut) {
        out.truncate(self.start);
    }

    /// Completes the header, so that the segment's bytes in `out` form a valid frame.
    pub fn seal(self, out: &mut BytesMut) {
        out.truncate(self.end);
        self.complete(out, 0);
    }

    fn complete(&self, out: &mut BytesMut, follows: usize) {
        let len = (out.len() - self.start - FRAME_HEADER_LEN + follows) as u32;
        let frame = &mut out[self.start..];
        frame[..4].copy_from_slice(&len.to_le_bytes());
        frame[12..16].copy_from_slice(&self.count.to_le_bytes());
    }
}

/// The error for a message that exceeds [`DATUM_LEN_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("message of {len} bytes exceeds the maximum of {DATUM_LEN_MAX} bytes")]
pub struct DatumTooLarge {
    /// The encoded size of the message in bytes.
    pub len: usize,
}

/// The header of a segment.
#[derive(Clone, Copy, Debug)]
pub struct Header {
    /// The sequence number of the first message.
    pub first: u64,
    /// The number of messages.
    pub count: u32,
    /// The producer's wall-clock time when it started the segment.
    pub at: WallTime,
}

impl Header {
    /// Reads the header of a frame that includes its length prefix.
    ///
    /// # Panics
    /// Panics if the frame is shorter than a header.
    pub fn of(frame: &[u8]) -> Self {
        Self::read(&mut &frame[FRAME_HEADER_LEN..])
    }

    /// Consumes a header from `frame`, which must have at least [`HEADER_LEN`] bytes.
    fn read(frame: &mut impl Buf) -> Self {
        Self {
            first: frame.get_u64_le(),
            count: frame.get_u32_le(),
            at: WallTime::from_micros(frame.get_u64_le()),
        }
    }
}

/// Encodes `marker` as a frame that applies from sequence number `first` on.
#[must_use]
pub fn marker(first: u64, marker: &Marker) -> Bytes {
    without_messages(first, WallTime::default(), marker)
}

/// Encodes a frame that contains a control message instead of messages.
pub(crate) fn without_messages(first: u64, at: WallTime, control: &impl Serialize) -> Bytes {
    let mut out = BytesMut::new();
    let writer = SegmentWriter::begin(&mut out, first, at);
    // All control messages are serializable.
    let encoded = encode_into(control, &mut out);
    debug_assert!(encoded.is_ok(), "control messages are serializable");
    writer.complete(&mut out, 0);
    out.freeze()
}

/// Returns whether the header of `frame`, which excludes the length prefix, has a nonzero message
/// count.
pub fn has_messages(frame: &Chunks) -> bool {
    frame.remaining() >= HEADER_LEN && Header::read(&mut frame.peek()).count > 0
}

/// Parses `frame`, which excludes the length prefix, as a marker and its first sequence number.
/// Returns `None` if the frame has messages or no complete header.
///
/// # Errors
/// Returns [`SegmentError::Count`] if the frame has neither messages nor a valid marker.
pub fn parse_marker(frame: &[u8]) -> Result<Option<(u64, Marker)>, SegmentError> {
    let Some((mut header, control)) = frame.split_at_checked(HEADER_LEN) else {
        return Ok(None);
    };
    let Header { first, count, .. } = Header::read(&mut header);
    if count > 0 {
        return Ok(None);
    }
    match decode(control) {
        Ok(marker) => Ok(Some((first, marker))),
        Err(_) => Err(SegmentError::Count(0)),
    }
}

/// Merges frames into one. The frames must be complete, consecutive and not selected.
pub(crate) fn join<'a>(frames: impl Iterator<Item = &'a [u8]> + Clone) -> Bytes {
    const BODY: usize = FRAME_HEADER_LEN + HEADER_LEN;
    let len = frames.clone().map(<[u8]>::len).sum();
    let mut out = BytesMut::with_capacity(len);
    let mut count = 0;
    for frame in frames {
        count += Header::of(frame).count;
        let begin = if out.is_empty() { 0 } else { BODY };
        out.extend_from_slice(&frame[begin..]);
    }
    let len = (out.len() - FRAME_HEADER_LEN) as u32;
    out[..4].copy_from_slice(&len.to_le_bytes());
    out[12..16].copy_from_slice(&count.to_le_bytes());
    out.freeze()
}

/// Returns a new frame with only the messages in `sequences`, or `None` if `frame`, which excludes
/// the length prefix, is not a segment.
pub(crate) fn cut(frame: Bytes, sequences: Range<u64>) -> Option<Bytes> {
    let mut segment = Segment::parse(frame).ok()?;
    let mut out = BytesMut::new();
    let mut writer = SegmentWriter::begin(&mut out, sequences.start, segment.at());
    while let Some((sequence, message)) = segment.take() {
        if sequences.contains(&sequence) {
            let pushed: Result<(), DatumTooLarge> = writer.push(&mut out, |out| {
                out.extend_from_slice(&message);
                Ok(())
            });
            debug_assert!(pushed.is_ok(), "the message came from a segment");
        }
    }
    writer.seal(&mut out);
    Some(out.freeze())
}

/// Parses frames that this node has written, and stops at the first one that is not a segment.
pub fn segments(frames: impl IntoIterator<Item = Bytes>) -> impl Iterator<Item = Segment> {
    let mut buffer = FrameBuffer::new(FRAME_LEN_MAX);
    frames.into_iter().for_each(|frame| buffer.push(frame));
    std::iter::from_fn(move || Segment::parse(buffer.next_frame().ok()??).ok())
}

/// A received segment, whose messages are consumed in order.
#[derive(Clone, Debug)]
pub struct Segment {
    /// The first sequence number that the segment includes or skips.
    first: u64,
    /// The sequence number of the next message, or `end` after the last one.
    next: u64,
    end: u64,
    left: u32,
    at: WallTime,
    selected: bool,
    messages: Chunks,
}

impl Segment {
    /// Parses `frame`, which excludes the length prefix. The whole frame is validated, so that
    /// [`take`](Self::take) cannot fail.
    ///
    /// # Errors
    /// Returns [`SegmentError`] if the frame is not a valid segment.
    pub fn parse(frame: impl Into<Chunks>) -> Result<Self, SegmentError> {
        Self::parse_with_mode(frame.into(), SegmentMode::All)
    }

    /// Parses a selected segment like [`parse`](Self::parse).
    ///
    /// # Errors
    /// Returns [`SegmentError`] if the frame is not a valid selected segment.
    pub fn parse_selected(frame: impl Into<Chunks>) -> Result<Self, SegmentError> {
        Self::parse_with_mode(frame.into(), SegmentMode::Selected)
    }

    fn parse_with_mode(mut frame: Chunks, mode: SegmentMode) -> Result<Self, SegmentError> {
        let selected = mode == SegmentMode::Selected;
        let len = frame.remaining();
        if len < HEADER_LEN {
            return Err(SegmentError::Malformed { len, count: 0 });
        }
        let Header {
            first,
            count: left,
            at,
        } = Header::read(&mut frame);
        if left == 0 {
            return Err(SegmentError::Count(left));
        }
        let malformed = SegmentError::Malformed { len, count: left };
        let mut rest = frame.peek();
        let mut end = first;
        for _ in 0..left {
            if selected {
                let skipped = rest.try_get_u64_le().map_err(|_| malformed)?;
                end = end.checked_add(skipped).ok_or(SegmentError::Count(left))?;
            }
            end = end.checked_add(1).ok_or(SegmentError::Count(left))?;
            let message_len = rest.try_get_u32_le().map_err(|_| malformed)? as usize;
            if message_len > rest.remaining() {
                return Err(malformed);
            }
            rest.advance(message_len);
        }
        if rest.has_remaining() {
            return Err(malformed);
        }
        drop(rest);
        let mut segment = Self {
            first,
            next: first,
            end,
            left,
            at,
            selected,
            messages: frame,
        };
        segment.skip();
        Ok(segment)
    }

    /// Parses `messages`, which lack a header, like [`parse`](Self::parse).
    ///
    /// # Errors
    /// Returns [`SegmentError`] if the messages do not match `header`.
    pub fn from_parts(header: Header, messages: &[u8]) -> Result<Self, SegmentError> {
        let mut frame = BytesMut::with_capacity(HEADER_LEN + messages.len());
        frame.put_u64_le(header.first);
        frame.put_u32_le(header.count);
        frame.put_u64_le(header.at.as_micros());
        frame.put_slice(messages);
        Self::parse(frame.freeze())
    }

    /// Creates an empty segment at sequence number `next`.
    pub fn empty(next: u64) -> Self {
        Self {
            first: next,
            next,
            end: next,
            left: 0,
            at: WallTime::default(),
            selected: false,
            messages: Chunks::default(),
        }
    }

    /// Returns the first sequence number that the segment includes or skips.
    #[must_use]
    pub const fn first(&self) -> u64 {
        self.first
    }

    /// Returns the sequence number of the next message, or [`end`](Self::end) after the last one.
    #[must_use]
    pub const fn next_sequence(&self) -> u64 {
        self.next
    }

    /// Returns the sequence number after the last message.
    #[must_use]
    pub const fn end(&self) -> u64 {
        self.end
    }

    /// Returns the number of remaining messages.
    #[must_use]
    pub const fn left(&self) -> u32 {
        self.left
    }

    /// Returns the number of remaining bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.messages.remaining()
    }

    /// Returns whether all messages have been taken.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.left == 0
    }

    /// Returns the producer's wall-clock time when it started the segment.
    #[must_use]
    pub const fn at(&self) -> WallTime {
        self.at
    }

    /// Removes and returns the next message and its sequence number.
    pub fn take(&mut self) -> Option<(u64, Bytes)> {
        if self.left == 0 {
            return None;
        }
        let sequence = self.next;
        let len = self.messages.get_u32_le() as usize;
        let message = self.messages.copy_to_bytes(len);
        self.next += 1;
        self.left -= 1;
        self.skip();
        Some((sequence, message))
    }

    /// Copies the messages into one buffer, which releases the packets that they arrived in.
    pub fn compact(&mut self) {
        let mut compacted = BytesMut::with_capacity(self.len());
        compacted.put(&mut self.messages);
        self.messages = compacted.freeze().into();
    }

    /// Skips the filtered sequence numbers before the next message, if there is one.
    fn skip(&mut self) {
        if self.selected && self.left > 0 {
            self.next += self.messages.get_u64_le();
        }
    }
}

/// A consumer's position in one producer's sequence, which detects gaps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    next: u64,
}

impl Progress {
    /// Creates a position that expects sequence number `next`.
    #[must_use]
    pub const fn new(next: u64) -> Self {
        Self { next }
    }

    /// Returns the next expected sequence number.
    #[must_use]
    pub const fn next(self) -> u64 {
        self.next
    }

    /// Records `count` consecutive messages starting at `first`, and returns the number of messages
    /// missing before them.
    ///
    /// # Errors
    /// Returns [`SegmentError::Repeated`] if `first` is before the expected sequence number, and
    /// [`SegmentError::Count`] if the sequence numbers overflow.
    pub fn advance(&mut self, first: u64, count: u32) -> Result<u64, SegmentError> {
        let end = first.checked_add(count.into());
        self.cover(first, first, end.ok_or(SegmentError::Count(count))?)
    }

    /// Records a whole segment like [`advance`](Self::advance).
    ///
    /// A selected segment may start with skipped sequence numbers that are before this position.
    /// This is not an error. Consumers with equal criteria share segments, so a segment can start
    /// at the position of a consumer that subscribed earlier.
    ///
    /// # Errors
    /// Returns [`SegmentError::Repeated`] if a message is before the expected sequence number.
    pub fn advance_over(&mut self, segment: &Segment) -> Result<u64, SegmentError> {
        self.cover(segment.first(), segment.next_sequence(), segment.end())
    }

    /// Records that the messages from `first` to `end` were skipped, and returns the number of
    /// messages missing before them.
    ///
    /// # Errors
    /// Returns [`SegmentError::Repeated`] if `end` is before the expected sequence number.
    pub fn skip(&mut self, first: u64, end: u64) -> Result<u64, SegmentError> {
        self.cover(first, end, end)
    }

    fn cover(&mut self, from: u64, first: u64, end: u64) -> Result<u64, SegmentError> {
        if first < self.next {
            let next = self.next;
            return Err(SegmentError::Repeated { first, next });
        }
        let missing = from.saturating_sub(self.next);
        self.next = end;
        Ok(missing)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use smalti_base::wire::FrameBuffer;

    use super::*;

    fn push(writer: &mut SegmentWriter, out: &mut BytesMut, message: &[u8]) {
        writer
            .push::<DatumTooLarge>(out, |out| {
                out.extend_from_slice(message);
                Ok(())
            })
            .unwrap();
    }

    proptest! {
        #[test]
        fn segments_round_trip(
            first in 0..u64::MAX / 2,
            segments in prop::collection::vec(
                prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 1..20),
                1..5,
            ),
            packet_len in 256..600usize,
            is_compacted: bool,
        ) {
            let at = WallTime::from_micros(5);
            let mut out = BytesMut::new();
            let mut next = first;
            for messages in &segments {
                let mut writer = SegmentWriter::begin(&mut out, next, at);
                for message in messages {
                    push(&mut writer, &mut out, message);
                    next += 1;
                }
                writer.seal(&mut out);
            }
            let mut buffer = FrameBuffer::new(FRAME_LEN_MAX);
            out.chunks(packet_len).for_each(|packet| buffer.push(Bytes::copy_from_slice(packet)));
            let mut position = Progress::new(first);
            let mut sequence = first;
            for messages in &segments {
                let frame = buffer.next_frame_in_chunks().unwrap().unwrap();
                prop_assert!(has_messages(&frame));
                let mut segment = Segment::parse(frame).unwrap();
                if is_compacted {
                    segment.compact();
                }
                prop_assert_eq!(segment.at(), at);
                prop_assert_eq!(position.advance(segment.next_sequence(), segment.left()), Ok(0));
                for message in messages {
                    let (number, bytes) = segment.take().unwrap();
                    prop_assert_eq!(number, sequence);
                    prop_assert_eq!(&bytes[..], &message[..]);
                    sequence += 1;
                }
                prop_assert!(segment.take().is_none());
            }
            prop_assert_eq!(position.next(), next);
        }

        /// The test also covers segments whose last message is not copied.
        #[test]
        fn selected_segments_round_trip_and_distinguish_skipped_from_missing_messages(
            first in 0..u64::MAX / 2,
            segments in prop::collection::vec(
                (prop::collection::vec((0..9u64, 0..40usize), 1..20), any::<bool>(), 0..9u64),
                1..5,
            ),
        ) {
            let mut position = Progress::new(first);
            let mut expected_next = first;
            for (messages, has_tail, missing) in segments {
                expected_next += missing;
                let mut out = BytesMut::new();
                let mut writer = SegmentWriter::begin_selected(&mut out, expected_next, WallTime::default());
                let mut expected = Vec::new();
                let mut frame = None;
                for (n, &(skipped, len)) in messages.iter().enumerate() {
                    let sequence = expected_next + skipped;
                    let message = Bytes::from(vec![n as u8; len]);
                    if has_tail && n + 1 == messages.len() {
                        writer.seal_with_tail(&mut out, sequence, len).unwrap();
                        frame = Some([&out[..], &message[..]].concat());
                    } else {
                        writer.push_at::<DatumTooLarge>(&mut out, sequence, |out| {
                            out.extend_from_slice(&message);
                            Ok(())
                        }).unwrap();
                    }
                    expected_next = sequence + 1;
                    expected.push((sequence, message));
                }
                let frame = frame.unwrap_or_else(|| {
                    writer.seal(&mut out);
                    out.to_vec()
                });
                let mut buffer = FrameBuffer::new(FRAME_LEN_MAX);
                buffer.push(frame.into());
                let frame = buffer.next_frame().unwrap().unwrap();
                let mut segment = Segment::parse_selected(frame).unwrap();
                prop_assert_eq!(position.advance_over(&segment), Ok(missing));
                prop_assert_eq!(position.next(), expected_next);
                prop_assert_eq!(
                    std::iter::from_fn(|| segment.take()).collect::<Vec<_>>(),
                    expected
                );
                prop_assert_eq!(segment.next_sequence(), segment.end());
            }
        }

        #[test]
        fn arbitrary_frames_never_panic(
            frame in prop::collection::vec(any::<u8>(), 0..80),
            mode in prop::sample::select([SegmentMode::Selected, SegmentMode::All].as_slice()),
        ) {
            if let Ok(mut segment) = Segment::parse_with_mode(Bytes::from(frame).into(), mode) {
                while segment.take().is_some() {}
                prop_assert_eq!(segment.len(), 0);
            }
        }

        #[test]
        fn a_truncated_or_overlong_segment_is_rejected(
            messages in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..9), 1..5),
            cut in 1..30usize,
        ) {
            let mut out = BytesMut::new();
            let mut writer = SegmentWriter::begin(&mut out, 0, WallTime::default());
            messages.iter().for_each(|message| push(&mut writer, &mut out, message));
            writer.seal(&mut out);
            let frame = out.freeze().split_off(FRAME_HEADER_LEN);
            prop_assert!(Segment::parse(frame.slice(..frame.len().saturating_sub(cut))).is_err());
            let longer = [&frame[..], &vec![0; cut]].concat();
            prop_assert!(Segment::parse(Bytes::from(longer)).is_err());
        }
    }

    #[test]
    fn a_failed_or_oversized_message_leaves_the_segment_intact() {
        #[derive(Debug, PartialEq)]
        enum Error {
            Failed,
            TooLarge,
        }
        impl From<DatumTooLarge> for Error {
            fn from(_: DatumTooLarge) -> Self {
                Self::TooLarge
            }
        }
        let mut out = BytesMut::new();
        let mut writer = SegmentWriter::begin(&mut out, 7, WallTime::default());
        push(&mut writer, &mut out, b"one");
        let failed = writer.push(&mut out, |out| {
            out.put_u8(1);
            Err(Error::Failed)
        });
        assert_eq!(failed, Err(Error::Failed));
        let too_large = writer.push(&mut out, |out| {
            out.put_bytes(0, DATUM_LEN_MAX + 1);
            Ok(())
        });
        assert_eq!(too_large, Err(Error::TooLarge));
        push(&mut writer, &mut out, b"two");
        writer.seal(&mut out);
        let mut segment = Segment::parse(out.freeze().split_off(FRAME_HEADER_LEN)).unwrap();
        assert_eq!(segment.take().unwrap(), (7, Bytes::from_static(b"one")));
        assert_eq!(segment.take().unwrap(), (8, Bytes::from_static(b"two")));
        assert!(segment.is_empty());
    }

    #[test]
    fn gaps_are_counted_and_duplicates_rejected() {
        let mut position = Progress::new(10);
        assert_eq!(position.advance(10, 5), Ok(0));
        assert_eq!(position.advance(18, 2), Ok(3));
        assert_eq!(
            position.advance(19, 1),
            Err(SegmentError::Repeated {
                first: 19,
                next: 20
            })
        );
        assert_eq!(position.next(), 20);
        assert_eq!(position.advance(u64::MAX, 1), Err(SegmentError::Count(1)));
    }

    #[test]
    fn a_shared_segment_may_skip_messages_before_a_late_subscription() {
        let mut out = BytesMut::new();
        let mut writer = SegmentWriter::begin_selected(&mut out, 5, WallTime::default());
        writer
            .push_at::<DatumTooLarge>(&mut out, 9, |_| Ok(()))
            .unwrap();
        writer.seal(&mut out);
        let frame = out.freeze().split_off(FRAME_HEADER_LEN);
        let segment = Segment::parse_selected(frame).unwrap();
        assert_eq!(Progress::new(7).advance_over(&segment), Ok(0));
        assert_eq!(Progress::new(3).advance_over(&segment), Ok(2));
        assert!(Progress::new(10).advance_over(&segment).is_err());
    }
}
