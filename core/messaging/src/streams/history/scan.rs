//! Assembles the records of a file into batches for one consumer.

use bytes::Bytes;
use smalti_base::wire::FRAME_HEADER_LEN;

use super::Index;
use super::record::{Run, RunTable};
use crate::streams::segment::{Header, cut};

/// Segments of one run, in order.
#[derive(Debug)]
pub struct Batch {
    /// The run that sent the messages.
    pub run: Run,
    /// The offset of the first message.
    pub first: u64,
    /// The offset after the last message.
    pub next: u64,
    /// The number of messages, which excludes those in corrupt records.
    pub messages: u64,
    /// The segments.
    pub frames: Vec<Bytes>,
}

/// The result of reading a durable history.
#[derive(Debug)]
pub enum Found {
    /// The next readable messages.
    Messages(Batch),
    /// No message before this offset is readable.
    Nothing(u64),
}

/// Whether a [`Scan`] needs another frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The frame was consumed, and the scan continues.
    Continue,
    /// The frame was consumed, and the batch is complete.
    Stop,
    /// The frame starts another run. It must be passed to the next scan again.
    StopBefore,
}

/// Builds one batch from consecutive frames of the file that contains the requested offset.
#[derive(Debug)]
pub struct Scan<'a> {
    index: &'a Index,
    /// The requested offset.
    offset: u64,
    /// The offset at which the next file starts.
    until: u64,
    /// The first offset of the run that the next frame belongs to. It persists between scans.
    base: &'a mut u64,
    /// The size of the batch in bytes.
    len: usize,
    batch: Option<Batch>,
}

impl<'a> Scan<'a> {
    /// Starts a batch at `offset`. Consecutive scans of one file must share `base`, whose initial
    /// value is irrelevant.
    pub fn new(index: &'a Index, offset: u64, base: &'a mut u64) -> Self {
        Self {
            index,
            offset,
            until: index.next_file_offset(offset),
            base,
            len: 0,
            batch: None,
        }
    }

    /// Returns the size of the batch in bytes.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the batch has no messages yet.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.batch.is_none()
    }

    /// Processes the frame of the file's next valid record.
    pub fn push(&mut self, frame: Bytes) -> Step {
        if let Some(base) = RunTable::from_frame(&frame).and_then(|table| table.current_base()) {
            if self.batch.is_some() {
                return Step::StopBefore;
            }
            *self.base = base;
            return Step::Continue;
        }
        let (base, header) = (*self.base, Header::of(&frame));
        let first = base + header.first;
        let end = first + u64::from(header.count);
        if end <= self.offset {
            return Step::Continue;
        }
        // Messages whose write failed were written again to the next file. Reading them here too
        // would deliver them twice.
        if first >= self.until {
            return Step::Stop;
        }
        let (from, to) = (first.max(self.offset), end.min(self.until));
        let frame = if (from, to) == (first, end) {
            Some(frame)
        } else {
            cut(frame.slice(FRAME_HEADER_LEN..), from - base..to - base)
        };
        if let (Some(frame), Some(run)) = (frame, self.index.run_at(from)) {
            self.len += frame.len();
            let batch = self.batch.get_or_insert_with(|| Batch {
                run: run.clone(),
                first: from,
                next: from,
                messages: 0,
                frames: Vec::new(),
            });
            batch.frames.push(frame);
            batch.messages += to - from;
            batch.next = to;
        }
        Step::Continue
    }

    /// Returns the batch, or the offset at which to continue if the batch is empty.
    #[must_use]
    pub fn finish(self) -> Found {
        match self.batch {
            Some(batch) => Found::Messages(batch),
            None => Found::Nothing(self.index.skip_file(self.offset)),
        }
    }
}
