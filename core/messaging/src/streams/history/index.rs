//! The index of a durable history: its files, its runs and their offsets.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use smalti_base::id::Digest;
use smalti_base::time::{Duration, WallTime};

use super::History;
use super::record::{Content, Record, Run, RunTable};
use crate::streams::segment::{Header, without_messages};
use crate::streams::{ProducerInstance, ProducerPosition, StartAt};

/// A file is full when it reaches a quarter of the history's size limit. This constant and the next
/// one are the lower and upper bounds of that file size, in bytes.
const FILE_LEN_MIN: u64 = 64 << 10;
const FILE_LEN_MAX: u64 = 16 << 20;
/// A file is also full once it is older than the history's age limit divided by this number.
const FILES_PER_AGE: u32 = 8;

/// The metadata of one file.
#[derive(Clone, Copy, Debug)]
pub struct FileInfo {
    /// The number in the file's name.
    pub number: u64,
    /// The number of bytes that readers may read.
    pub len: u64,
    /// The offset of the first message.
    first: u64,
    created: WallTime,
    /// The approximate time of the last message.
    modified: WallTime,
}

/// The start of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The position at which the producer accepts the subscription.
    pub position: ProducerPosition,
    /// The number of messages after `position` that are no longer retained, if the first retained
    /// message belongs to a later run.
    pub missing: u64,
}

impl From<ProducerPosition> for Origin {
    fn from(position: ProducerPosition) -> Self {
        Self {
            position,
            missing: 0,
        }
    }
}

/// The readable contents of a durable history. The caller performs all file operations and reports
/// them to the index.
#[derive(Clone, Debug, Default)]
pub struct Index {
    files: VecDeque<FileInfo>,
    runs: VecDeque<Run>,
    end: u64,
}

/// Queries.
impl Index {
    /// Returns the offset of the oldest message.
    #[must_use]
    pub fn first(&self) -> u64 {
        self.files.front().map_or(self.end, |file| file.first)
    }

    /// Returns the offset after the last durable message.
    #[must_use]
    pub const fn end(&self) -> u64 {
        self.end
    }

    /// Returns the total size of the files in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.len).sum()
    }

    /// Returns the newest run.
    #[must_use]
    pub fn current_run(&self) -> Option<&Run> {
        self.runs.back()
    }

    /// Returns the offset of the newest run's first message.
    #[must_use]
    pub fn base(&self) -> u64 {
        self.current_run().map_or(0, |run| run.first)
    }

    /// Returns the run that contains `offset`.
    #[must_use]
    pub fn run_at(&self, offset: u64) -> Option<&Run> {
        let after = self.runs.partition_point(|run| run.first <= offset);
        self.runs.get(after.checked_sub(1)?)
    }

    /// Returns the newest file.
    #[must_use]
    pub fn last_file(&self) -> Option<&FileInfo> {
        self.files.back()
    }

    /// Returns the file that contains `offset`, or the oldest file if `offset` has expired.
    #[must_use]
    pub fn file_at(&self, offset: u64) -> Option<&FileInfo> {
        let after = self.files.partition_point(|file| file.first <= offset);
        self.files.get(after.saturating_sub(1))
    }

    /// Returns the first offset of the first file that starts after `offset`, or the end.
    pub(super) fn next_file_offset(&self, offset: u64) -> u64 {
        let next = self.files.partition_point(|file| file.first <= offset);
        self.files.get(next).map_or(self.end, |next| next.first)
    }

    /// Returns the offset at which a reader continues if the file with `offset` is unreadable. The
    /// result is always greater than `offset`, so that the reader makes progress.
    #[must_use]
    pub fn skip_file(&self, offset: u64) -> u64 {
        self.next_file_offset(offset).max(offset + 1)
    }

    /// Returns the offset of `position`, or `None` if its run has expired. A position among
    /// messages that were lost in a crash maps to the start of the next run.
    #[must_use]
    pub fn offset(&self, position: &ProducerPosition) -> Option<u64> {
        let run = (self.runs.iter()).position(|run| run.instance == position.instance)?;
        let offset = self.runs[run].first.saturating_add(position.next);
        let next = self.runs.get(run + 1);
        Some(next.map_or(offset, |next| offset.min(next.first)))
    }

    /// Returns the first offset of the oldest file that has a message no older than `age`.
    fn first_within(&self, age: Duration, now: WallTime) -> u64 {
        let oldest = (self.files.iter()).find(|file| now.since(file.modified) <= age);
        oldest.map_or(self.end, |file| file.first)
    }

    /// Returns the offset at which a subscription with `start_at` starts. `end` is the offset of
    /// the next message that the producer will send.
    #[must_use]
    pub fn start_at(&self, start_at: &StartAt, limits: &History, end: u64, now: WallTime) -> u64 {
        let oldest = self.first_within(limits.age, now);
        let last = |messages: u64| {
            let first = end.saturating_sub(messages.min(limits.messages));
            first.max(oldest)
        };
        let offset = match start_at {
            StartAt::Now | StartAt::State(_) => end,
            StartAt::Last(messages) => last(*messages),
            StartAt::Oldest => last(u64::MAX),
            StartAt::At(position) => self.offset(position).unwrap_or_else(|| last(u64::MAX)),
        };
        offset.clamp(self.first().min(end), end)
    }

    /// Describes the start of a subscription that requested `start_at` and starts at `offset`.
    /// Returns `None` if no run contains `offset`.
    #[must_use]
    pub fn origin(&self, start_at: &StartAt, offset: u64) -> Option<Origin> {
        let run = self.run_at(offset)?;
        let position = ProducerPosition {
            instance: run.instance,
            next: offset - run.first,
        };
        // Accept the subscription in the run that the consumer requested, which tells the consumer
        // that its position is still valid. The replay then sends a marker for the run that
        // contains `offset`.
        if let StartAt::At(requested) = *start_at
            && requested.instance != position.instance
            && let Some(requested_offset) = self.offset(&requested)
        {
            return Some(Origin {
                position: requested,
                missing: offset.saturating_sub(requested_offset),
            });
        }
        Some(position.into())
    }
}

/// Recovery after a restart.
impl Index {
    /// Adds an existing file, given its first intact record. Files must be loaded in order, and
    /// before any call of [`load_record`](Self::load_record).
    pub fn load_file(&mut self, number: u64, len: u64, first: &Record) {
        let created = Header::of(&first.frame).at;
        // Searches require the files to be sorted by offset, whatever the disk contains.
        self.end = self.end.max(first.offsets().start);
        if let Some(previous) = self.files.back_mut() {
            previous.modified = created;
        }
        self.push_file(number, len, created);
    }

    /// Applies a record. The caller passes the intact records in order, starting at the newest file
    /// that [lists all runs](Record::lists_all_runs).
    pub fn load_record(&mut self, record: &Record) {
        let runs = match &record.content {
            Content::Runs { runs, is_complete } => {
                if *is_complete {
                    self.runs.clear();
                }
                runs.clone()
            }
            _ if self.current_run().is_some_and(|run| record.belongs_to(run)) => Vec::new(),
            // Both copies of the run's table are corrupt, so the type of its messages is unknown.
            // The run retains its offsets, and a replay reports its messages as missing.
            _ => vec![Run {
                instance: record.instance,
                first: record.base,
                schema: Digest::of("unknown message type", &[]),
            }],
        };
        for run in runs {
            // Each run table is stored twice, so a run may already be known. Remove the earlier
            // copy of the run. Also remove any run that starts after it, so that the runs remain
            // sorted.
            let is_replaced = |last: &Run| last.instance == run.instance || last.first > run.first;
            while self.runs.back().is_some_and(is_replaced) {
                self.runs.pop_back();
            }
            self.runs.push_back(run);
        }
        if let Some(last) = self.files.back_mut() {
            self.end = record.offsets().end.max(last.first);
            last.modified = last.modified.max(Header::of(&record.frame).at);
        }
    }
}

/// Appending and retention.
impl Index {
    /// Starts a run at the end of the history. Returns `false` if `instance` is already the newest
    /// run, which happens when a failed write is retried.
    pub fn begin_run(&mut self, instance: ProducerInstance, schema: Digest) -> bool {
        let previous = self.current_run();
        if previous.is_some_and(|run| run.instance == instance) {
            return false;
        }
        self.runs.push_back(Run {
            instance,
            first: self.end,
            schema,
        });
        true
    }

    /// Returns the records that start the newest run in the middle of a file.
    #[must_use]
    pub fn run_records(&self, now: WallTime) -> BytesMut {
        self.table_records(&RunTable::new(false, self.current_run()), now)
    }

    /// Encodes `table` twice, because no message of a run can be read without its table.
    fn table_records(&self, table: &RunTable, now: WallTime) -> BytesMut {
        let frame = without_messages(self.end - self.base(), now, &Some(table));
        self.records(&[vec![frame.clone()], vec![frame]])
    }

    /// Returns the commit marker that is appended after a successful sync.
    #[must_use]
    pub fn commit_record(&self, now: WallTime) -> BytesMut {
        let frame = without_messages(self.end - self.base(), now, &None::<RunTable>);
        self.records(&[vec![frame]])
    }

    /// Returns the records for appending `frames` of the newest run to the newest file. Each frame
    /// consists of one or more chunks.
    ///
    /// # Panics
    /// Panics if no run has begun.
    #[must_use]
    pub fn records(&self, frames: &[Vec<Bytes>]) -> BytesMut {
        let run = self.current_run().expect("a run has begun");
        let start = self.last_file().map_or(0, |file| file.len);
        let mut records = BytesMut::new();
        for chunks in frames {
            Record::encode(start, (run.instance, run.first), chunks, &mut records);
        }
        records
    }

    /// Returns whether the next record must go into a new file.
    #[must_use]
    pub fn needs_new_file(&self, limits: &History, now: WallTime) -> bool {
        let len_max = (limits.bytes / 4).clamp(FILE_LEN_MIN, FILE_LEN_MAX);
        self.files.back().is_none_or(|last| {
            last.len >= len_max || now.since(last.created) > limits.age / FILES_PER_AGE
        })
    }

    /// Adds an empty file, and returns the records that must be written at its start.
    pub fn begin_file(&mut self, number: u64, now: WallTime) -> BytesMut {
        let first = self.first();
        while self.runs.get(1).is_some_and(|next| next.first <= first) {
            self.runs.pop_front();
        }
        self.push_file(number, 0, now);
        self.table_records(&RunTable::new(true, &self.runs), now)
    }

    fn push_file(&mut self, number: u64, len: u64, created: WallTime) {
        self.files.push_back(FileInfo {
            number,
            len,
            first: self.end,
            created,
            modified: created,
        });
    }

    /// Removes the newest file because its first record could not be written.
    pub fn abort_file(&mut self) {
        self.files.pop_back();
    }

    /// Sets the number of bytes of the newest file that readers may read.
    pub fn set_last_len(&mut self, len: u64) {
        if let Some(last) = self.files.back_mut() {
            last.len = len;
        }
    }

    /// Records that the newest run's messages before sequence number `end` are durable.
    pub fn appended(&mut self, end: u64, now: WallTime) {
        // The end must not move backwards. A write that was reported as failed may still have
        // reached the disk, and recovery may already have counted its messages.
        self.end = self.end.max(self.base() + end);
        if let Some(last) = self.files.back_mut() {
            last.modified = now;
        }
    }

    /// Returns the number of the oldest file if it exceeds `limits`. The newest file never expires.
    #[must_use]
    pub fn expired_file(&self, limits: &History, now: WallTime) -> Option<u64> {
        let (oldest, next) = (self.files.front()?, self.files.get(1)?);
        let is_expired = self.end - next.first >= limits.messages
            || self.bytes() > limits.bytes
            || now.since(oldest.modified) > limits.age;
        is_expired.then_some(oldest.number)
    }

    /// Removes the oldest file, and returns the number of the file that is now the oldest.
    pub fn remove_oldest_file(&mut self) -> Option<u64> {
        self.files.pop_front();
        self.files.front().map(|file| file.number)
    }
}
