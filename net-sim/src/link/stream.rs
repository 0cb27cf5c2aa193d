//! The send and receive buffers of a stream.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::{Buf, Bytes};
use smalti_base::time::Instant;
use smalti_base::wire::CloseCode;
use smalti_core::runtime::StreamError;
use smalti_core::runtime::flow_control::{
    Credit, ReceiveWindow, RoundTrip, SendWindow, WindowBudget,
};

use super::ranges::Ranges;

/// The sending half of a stream. Bytes from offset `base` on are retained until they are
/// acknowledged.
#[derive(Debug)]
pub(super) struct SendHalf {
    chunks: VecDeque<Bytes>,
    base: u64,
    end: u64,
    /// The offset of the first byte that has never been sent.
    next: u64,
    acknowledged: Ranges,
    lost: Ranges,
    finished: bool,
    /// Whether the end of the stream must be sent or retransmitted.
    fin_pending: bool,
    fin_acknowledged: bool,
    window: SendWindow,
    pub(super) stopped: Option<CloseCode>,
    reset: bool,
}

impl SendHalf {
    pub(super) fn new(budget: WindowBudget) -> Self {
        Self {
            chunks: VecDeque::new(),
            base: 0,
            end: 0,
            next: 0,
            acknowledged: Ranges::default(),
            lost: Ranges::default(),
            finished: false,
            fin_pending: false,
            fin_acknowledged: false,
            window: SendWindow::new(budget),
            stopped: None,
            reset: false,
        }
    }

    pub(super) fn receive_credit(&mut self, credit: Credit) {
        self.window.apply(credit, self.end);
    }

    /// Accepts as many bytes as the stream's credit and `limit` allow, and returns their number.
    pub(super) fn write(&mut self, chunks: &mut [Bytes], limit: u64) -> Result<usize, StreamError> {
        if let Some(code) = self.stopped {
            return Err(StreamError::Stopped(code));
        }
        if self.finished || self.reset {
            return Err(StreamError::Closed);
        }
        let mut taken = 0;
        for chunk in chunks {
            let room = (self.window.limit() - self.end).min(limit - taken as u64) as usize;
            if room == 0 {
                break;
            }
            let part = chunk.split_to(room.min(chunk.len()));
            if part.is_empty() {
                continue;
            }
            taken += part.len();
            self.end += part.len() as u64;
            self.chunks.push_back(part);
        }
        Ok(taken)
    }

    /// Returns whether the peer allows this stream to write more.
    pub(super) fn has_credit(&self) -> bool {
        self.end < self.window.limit()
    }

    /// Returns the number of bytes that have been written but not sent.
    pub(super) fn unsent(&self) -> u64 {
        self.end - self.next
    }

    /// Returns the number of bytes that are retained until they are acknowledged.
    pub(super) fn unacknowledged(&self) -> u64 {
        if self.reset { 0 } else { self.end - self.base }
    }

    pub(super) fn finish(&mut self) {
        if !self.finished && !self.reset {
            self.finished = true;
            self.fin_pending = true;
        }
    }

    /// Discards all buffered data and returns the final size of the stream. Returns `None` if the
    /// stream was already reset or delivered.
    pub(super) fn reset(&mut self) -> Option<u64> {
        if self.reset || self.is_delivered() {
            return None;
        }
        self.reset = true;
        self.chunks.clear();
        self.lost = Ranges::default();
        self.fin_pending = false;
        Some(self.next)
    }

    pub(super) fn is_reset(&self) -> bool {
        self.reset
    }

    pub(super) fn is_delivered(&self) -> bool {
        self.finished && self.fin_acknowledged && self.base == self.end
    }

    /// Returns whether this half can be dropped.
    pub(super) fn is_done(&self) -> bool {
        self.reset || self.is_delivered()
    }

    /// Returns whether anything is waiting to be sent or retransmitted.
    pub(super) fn has_unsent(&self) -> bool {
        self.next < self.end || self.fin_pending || self.lost.first().is_some()
    }

    /// Returns the next chunk to send, of at most `len_max` bytes. The tuple contains the offset,
    /// the data, whether the chunk ends the stream, and whether it is sent for the first time.
    pub(super) fn next_chunk(&mut self, len_max: usize) -> Option<(u64, Bytes, bool, bool)> {
        if self.reset || len_max == 0 {
            return None;
        }
        if let Some(lost) = self.lost.first() {
            let end = lost.end.min(lost.start + len_max as u64);
            self.lost.remove(lost.start..end);
            let fin = self.fin_pending && end == self.end;
            self.fin_pending &= !fin;
            return Some((lost.start, self.copy(lost.start..end), fin, false));
        }
        let start = self.next;
        let end = self.end.min(start + len_max as u64);
        let fin = self.fin_pending && end == self.end;
        if end <= start && !fin {
            return None;
        }
        self.fin_pending &= !fin;
        self.next = end;
        Some((start, self.copy(start..end), fin, end > start))
    }

    pub(super) fn acknowledge(&mut self, range: Range<u64>, fin: bool) {
        self.fin_acknowledged |= fin;
        if self.reset {
            return;
        }
        self.lost.remove(range.clone());
        self.acknowledged.insert(range);
        while let Some(first) = self.acknowledged.first() {
            if first.start > self.base {
                break;
            }
            self.acknowledged.pop_first();
            self.drop_until(first.end);
        }
    }

    pub(super) fn mark_lost(&mut self, range: Range<u64>, fin: bool) {
        if self.reset {
            return;
        }
        self.fin_pending |= fin && !self.fin_acknowledged;
        let start = range.start.max(self.base);
        self.lost.insert(start..range.end.max(start));
        for acknowledged in self.acknowledged.descending() {
            self.lost.remove(acknowledged);
        }
    }

    fn drop_until(&mut self, end: u64) {
        while self.base < end {
            let Some(first) = self.chunks.front_mut() else {
                break;
            };
            let len = first
                .len()
                .min(usize::try_from(end - self.base).unwrap_or(usize::MAX));
            self.base += len as u64;
            if len == first.len() {
                self.chunks.pop_front();
            } else {
                first.advance(len);
            }
        }
    }

    /// Returns the bytes in `range`, which must all be buffered.
    fn copy(&self, range: Range<u64>) -> Bytes {
        let mut bytes = Vec::new();
        let mut offset = self.base;
        for chunk in &self.chunks {
            let chunk_range = offset..offset + chunk.len() as u64;
            offset = chunk_range.end;
            let start = range.start.max(chunk_range.start);
            let end = range.end.min(chunk_range.end);
            if start < end {
                // Both offsets are within the chunk, so they fit in a `usize`.
                let from = (start - chunk_range.start) as usize;
                let to = (end - chunk_range.start) as usize;
                if start == range.start && end == range.end {
                    return chunk.slice(from..to);
                }
                bytes.extend_from_slice(&chunk[from..to]);
            }
            if offset >= range.end {
                break;
            }
        }
        bytes.into()
    }
}

/// The receiving half of a stream, which buffers segments until they can be read in order.
#[derive(Debug)]
pub(super) struct RecvHalf {
    segments: BTreeMap<u64, Bytes>,
    read: u64,
    /// The end offset of the furthest data received.
    pub(super) highest: u64,
    pub(super) window: ReceiveWindow,
    len: Option<u64>,
    reset: Option<CloseCode>,
    pub(super) stopped: bool,
    /// Whether the application has read the end of the stream or its reset.
    ended: bool,
}

impl RecvHalf {
    pub(super) fn new(budget: WindowBudget) -> Self {
        Self {
            segments: BTreeMap::new(),
            read: 0,
            highest: 0,
            window: ReceiveWindow::new(budget),
            len: None,
            reset: None,
            stopped: false,
            ended: false,
        }
    }

    /// Stores received data and returns the number of bytes by which `highest` advanced.
    ///
    /// # Errors
    ///
    /// Returns a description of the peer's protocol violation.
    pub(super) fn receive(
        &mut self,
        offset: u64,
        data: Bytes,
        fin: bool,
    ) -> Result<u64, &'static str> {
        let end = offset
            .checked_add(data.len() as u64)
            .ok_or("stream offset overflows")?;
        if end > self.window.granted().limit() {
            return Err("stream flow control limit exceeded");
        }
        if self.len.is_some_and(|len| end > len || fin && end != len) || fin && end < self.highest {
            return Err("inconsistent final size of stream");
        }
        if fin {
            self.len = Some(end);
        }
        let new = end.saturating_sub(self.highest);
        self.highest = self.highest.max(end);
        if self.reset.is_none() && !self.stopped {
            self.buffer(offset, data);
        }
        Ok(new)
    }

    /// Buffers the parts of `data` that have not been read or buffered yet.
    fn buffer(&mut self, mut offset: u64, mut data: Bytes) {
        let skip = |offset: &mut u64, data: &mut Bytes, until: u64| {
            let len = usize::try_from(until.saturating_sub(*offset)).unwrap_or(usize::MAX);
            let len = len.min(data.len());
            *offset += len as u64;
            data.advance(len);
        };
        skip(&mut offset, &mut data, self.read);
        while !data.is_empty() {
            if self.segments.is_empty() {
                self.segments.insert(offset, data);
                break;
            }
            if let Some((before, segment)) = self.segments.range(..=offset).next_back() {
                skip(&mut offset, &mut data, before + segment.len() as u64);
            }
            if data.is_empty() {
                break;
            }
            let next = self.segments.range(offset..).next().map(|(next, _)| *next);
            let len = next.map_or(data.len(), |next| {
                data.len()
                    .min(usize::try_from(next - offset).unwrap_or(usize::MAX))
            });
            if len == 0 {
                continue;
            }
            self.segments.insert(offset, data.split_to(len));
            offset += len as u64;
        }
    }

    /// Handles a reset with the final size `len`. Returns the number of bytes by which `highest`
    /// advanced, and the number of bytes that will never be read.
    pub(super) fn receive_reset(
        &mut self,
        code: CloseCode,
        len: u64,
    ) -> Result<(u64, u64), &'static str> {
        if len < self.highest
            || len > self.window.granted().limit()
            || self.len.is_some_and(|known| known != len)
        {
            return Err("reset has an inconsistent final size");
        }
        let new = len - self.highest;
        self.highest = len;
        self.len = Some(len);
        self.reset.get_or_insert(code);
        self.segments.clear();
        let unread = self.highest - self.read;
        self.read = self.highest;
        Ok((new, unread))
    }

    /// Reads up to `limit` bytes (one, if `limit` is zero). Returns `None` if no data is available
    /// yet, and `Some(None)` at the end of the stream.
    pub(super) fn read(
        &mut self,
        chunks: &mut Vec<Bytes>,
        limit: usize,
    ) -> Result<Option<Option<usize>>, StreamError> {
        if self.stopped {
            return Err(StreamError::Closed);
        }
        if let Some(code) = self.reset {
            self.ended = true;
            return Err(StreamError::Reset(code));
        }
        if self.len == Some(self.read) {
            self.ended = true;
            return Ok(Some(None));
        }
        let mut taken = 0;
        while let Some(entry) = self.segments.first_entry() {
            if *entry.key() != self.read || taken >= limit.max(1) {
                break;
            }
            let mut segment = entry.remove();
            let rest = segment.split_off(segment.len().min(limit.max(1) - taken));
            taken += segment.len();
            self.read += segment.len() as u64;
            chunks.push(segment);
            if !rest.is_empty() {
                self.segments.insert(self.read, rest);
            }
        }
        Ok((taken > 0).then_some(Some(taken)))
    }

    /// Returns whether all data and the end of the stream have arrived, and the stream was neither
    /// reset nor stopped.
    pub(super) fn is_complete(&self) -> bool {
        let buffered: u64 = self
            .segments
            .values()
            .map(|segment| segment.len() as u64)
            .sum();
        self.reset.is_none() && !self.stopped && self.len == Some(self.read + buffered)
    }

    pub(super) fn is_readable(&self) -> bool {
        self.reset.is_some()
            || self.len == Some(self.read)
            || self
                .segments
                .first_key_value()
                .is_some_and(|(offset, _)| *offset == self.read)
    }

    /// Stops reading and returns the number of received bytes that will never be read.
    pub(super) fn stop(&mut self) -> u64 {
        self.stopped = true;
        self.segments.clear();
        let unread = self.highest - self.read;
        self.read = self.highest;
        unread
    }

    /// Records that `len` bytes were read, and returns a new credit for the peer if one is due.
    pub(super) fn new_credit(&mut self, len: u64, now: Instant, rtt: RoundTrip) -> Option<Credit> {
        let is_due = self.window.consume(len) && self.len.is_none();
        is_due.then(|| self.window.grant(now, rtt))
    }

    /// Returns whether this half can be dropped.
    pub(super) fn is_done(&self) -> bool {
        self.ended || self.stopped && self.len.is_some()
    }
}
