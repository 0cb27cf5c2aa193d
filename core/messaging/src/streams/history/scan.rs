//! Assembles the records of a file into batches for one consumer.

use bytes::Bytes;
use smalti_base::wire::FRAME_HEADER_LEN;

use super::Index;
use super::record::{Content, Record, Run};
use crate::streams::segment::cut;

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
pub enum ScanResult {
    /// The next readable messages.
    Messages(Batch),
    /// No message before this offset is readable.
    Nothing(u64),
}

/// Whether a [`Scan`] needs another record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanStep {
    /// The record was consumed, and the scan continues.
    Continue,
    /// The record was consumed, and the batch is complete.
    Stop,
    /// The record belongs to another run. It must be passed to the next scan again.
    StopBefore,
}

/// Builds one batch from consecutive records of the file that contains the requested offset.
#[derive(Debug)]
pub struct Scan<'a> {
    index: &'a Index,
    /// The requested offset.
    offset: u64,
    /// The offset at which the next file starts.
    until: u64,
    /// The size of the batch in bytes.
    len: usize,
    batch: Option<Batch>,
}

impl<'a> Scan<'a> {
    /// Starts a batch at `offset`.
    #[must_use]
    pub fn new(index: &'a Index, offset: u64) -> Self {
        Self {
            index,
            offset,
            until: index.next_file_offset(offset),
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

    /// Processes the file's next intact record.
    pub fn push(&mut self, record: &Record) -> ScanStep {
        if (self.batch.as_ref()).is_some_and(|batch| !record.belongs_to(&batch.run)) {
            return ScanStep::StopBefore;
        }
        let offsets = record.offsets();
        if record.content == Content::Segment {
            self.push_segment(record);
        }
        // Stop at the offset at which the next file starts. Anything after that in this file is a
        // torn write, or a failed write that was repeated in the next file.
        match offsets.end >= self.until {
            true => ScanStep::Stop,
            false => ScanStep::Continue,
        }
    }

    fn push_segment(&mut self, record: &Record) {
        let (base, offsets) = (record.base, record.offsets());
        let (from, to) = (offsets.start.max(self.offset), offsets.end.min(self.until));
        if from >= to {
            return;
        }
        let frame = match (from..to) == offsets {
            true => Some(record.frame.clone()),
            false => cut(
                record.frame.slice(FRAME_HEADER_LEN..),
                from - base..to - base,
            ),
        };
        let run = self.index.run_at(from).filter(|run| record.belongs_to(run));
        if let (Some(frame), Some(run)) = (frame, run) {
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
    }

    /// Returns the batch, or the offset at which to continue if the batch is empty.
    #[must_use]
    pub fn finish(self) -> ScanResult {
        match self.batch {
            Some(batch) => ScanResult::Messages(batch),
            None => ScanResult::Nothing(self.index.skip_file(self.offset)),
        }
    }
}
