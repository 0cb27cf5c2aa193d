//! The index of a durable history: its files, its runs and their offsets.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::BytesMut;
use smalti_base::time::{Duration, WallTime};

use super::History;
use super::record::{MessageType, Run, RunTable};
use crate::streams::segment::Header;
use crate::streams::{Beginning, Place, ProducerInstance};

/// A file is full at a quarter of the history's size limit, but within these bounds in bytes.
const FILE_LEN_MIN: u64 = 64 << 10;
const FILE_LEN_MAX: u64 = 16 << 20;
/// A file is also full once it is older than the history's age limit divided by this number.
const FILES_PER_AGE: u32 = 8;

/// The metadata of one file.
#[derive(Clone, Copy, Debug)]
pub struct FileInfo {
    /// The number in the file's name.
    pub number: u64,
    /// The number of valid and durable bytes.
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
    /// The position of the first message.
    pub place: Place,
    /// The number of messages of earlier runs that the consumer asked for and that are no longer
    /// retained. The consumer cannot compute this number from `place`.
    pub missing: u64,
}

impl From<Place> for Origin {
    fn from(place: Place) -> Self {
        Self { place, missing: 0 }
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

    /// Returns the offset of `place`, or `None` if its run has expired. A position among messages
    /// that were lost in a crash maps to the start of the next run.
    #[must_use]
    pub fn offset(&self, place: &Place) -> Option<u64> {
        let run = (self.runs.iter()).position(|run| run.instance == place.instance)?;
        let offset = self.runs[run].first.saturating_add(place.next);
        let next = self.runs.get(run + 1);
        Some(next.map_or(offset, |next| offset.min(next.first)))
    }

    /// Returns the first offset of the oldest file that has a message no older than `age`.
    fn first_within(&self, age: Duration, now: WallTime) -> u64 {
        let oldest = (self.files.iter()).find(|file| now.since(file.modified) <= age);
        oldest.map_or(self.end, |file| file.first)
    }

    /// Returns the offset at which a subscription with `beginning` starts. `end` is the offset of
    /// the next message that the producer will send.
    #[must_use]
    pub fn beginning(
        &self,
        beginning: &Beginning,
        limits: &History,
        end: u64,
        now: WallTime,
    ) -> u64 {
        let oldest = self.first_within(limits.age, now);
        let last = |messages: u64| {
            let first = end.saturating_sub(messages.min(limits.messages));
            first.max(oldest)
        };
        let offset = match beginning {
            Beginning::Now | Beginning::State(_) => end,
            Beginning::Last(messages) => last(*messages),
            Beginning::Oldest => last(u64::MAX),
            Beginning::At(place) => self.offset(place).unwrap_or_else(|| last(u64::MAX)),
        };
        offset.clamp(self.first().min(end), end)
    }

    /// Describes the start of a subscription that requested `beginning` and starts at `offset`.
    /// Returns `None` if no run contains `offset`.
    #[must_use]
    pub fn origin(&self, beginning: &Beginning, offset: u64) -> Option<Origin> {
        let run = self.run_at(offset)?;
        let place = Place {
            instance: run.instance,
            next: offset - run.first,
        };
        let missing = match beginning {
            Beginning::At(requested) if requested.instance != place.instance => {
                let requested = self.offset(requested).unwrap_or(offset);
                // The consumer itself counts the gap within the run that it starts in.
                offset.saturating_sub(requested).saturating_sub(place.next)
            }
            _ => 0,
        };
        Some(Origin { place, missing })
    }
}

/// Recovery after a restart.
impl Index {
    /// Adds an existing file, given the frame of its first record. Files must be loaded in order.
    /// Returns `false` and ignores the file if the frame is not a run table.
    pub fn load_file(&mut self, number: u64, len: u64, frame: &[u8]) -> bool {
        let Some(table) = RunTable::from_frame(frame) else {
            return false;
        };
        let created = Header::of(frame).at;
        self.end = table.next;
        table.apply(&mut self.runs);
        if let Some(previous) = self.files.back_mut() {
            previous.modified = created;
        }
        self.push_file(number, len, created);
        true
    }

    /// Applies a frame of the last file, whose record starts at byte `position`. Frames must be
    /// loaded in order.
    pub fn load_frame(&mut self, position: u64, frame: &[u8]) {
        let header = Header::of(frame);
        if let Some(table) = RunTable::from_frame(frame) {
            self.end = table.next;
            // `load_file` has already applied the first table.
            if position > 0 {
                table.apply(&mut self.runs);
            }
        } else {
            self.end = self.base() + header.first + u64::from(header.count);
        }
        if let Some(last) = self.files.back_mut() {
            last.modified = last.modified.max(header.at);
        }
    }
}

/// Appending and retention.
impl Index {
    /// Starts a run at the end of the history. Returns `false` if `instance` is already the newest
    /// run, which happens when a failed write is retried.
    pub fn begin_run(&mut self, instance: ProducerInstance, message_type: MessageType) -> bool {
        let previous = self.current_run();
        if previous.is_some_and(|run| run.instance == instance) {
            return false;
        }
        let message_type = match previous {
            Some(run) if *run.message_type == message_type => run.message_type.clone(),
            _ => Arc::new(message_type),
        };
        self.runs.push_back(Run {
            instance,
            first: self.end,
            message_type,
        });
        true
    }

    /// Returns the record that starts the newest run in the middle of a file.
    #[must_use]
    pub fn run_record(&self, now: WallTime) -> BytesMut {
        RunTable::new(self.end, false, self.current_run()).to_record(now)
    }

    /// Returns whether the next record must go into a new file.
    #[must_use]
    pub fn needs_new_file(&self, limits: &History, now: WallTime) -> bool {
        let len_max = (limits.bytes / 4).clamp(FILE_LEN_MIN, FILE_LEN_MAX);
        self.files.back().is_none_or(|last| {
            last.len >= len_max || now.since(last.created) > limits.age / FILES_PER_AGE
        })
    }

    /// Adds an empty file, and returns the record that must be written at its start.
    pub fn begin_file(&mut self, number: u64, now: WallTime) -> BytesMut {
        let first = self.first();
        while self.runs.get(1).is_some_and(|next| next.first <= first) {
            self.runs.pop_front();
        }
        self.push_file(number, 0, now);
        RunTable::new(self.end, true, &self.runs).to_record(now)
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

    /// Sets the number of valid and durable bytes in the newest file.
    pub fn set_last_len(&mut self, len: u64) {
        if let Some(last) = self.files.back_mut() {
            last.len = len;
        }
    }

    /// Records that the newest run's messages before sequence number `end` are durable.
    pub fn appended(&mut self, end: u64, now: WallTime) {
        // Recovery may already have found messages whose write had been reported as failed.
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
