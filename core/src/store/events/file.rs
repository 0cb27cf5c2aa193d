//! One file of events, and how to read events from a list of such files. All calls block.
//!
//! A file is a sequence of [records](crate::store::records), which hold consecutive batches of one
//! epoch. Its name starts with `events-GROUP-FIRST-EPOCH`. Once the file is complete, it is renamed
//! so that the name ends with `-END-NEWEST`: the offset after its last event, and that event's
//! time. A list of the directory therefore shows which events a member stores.

use std::io;
use std::sync::Arc;

use smalti_base::id::Digest;
use smalti_base::wire;
use smalti_consensus::events::{EventBatch, EventEpoch, EventRange};

use crate::runtime::{Disk, DiskFile};
use crate::store::records::RecordReader;

/// The size in bytes at which a read takes no further batch.
pub(crate) const READ_LEN: usize = 1 << 20;

/// The metadata of a file.
#[derive(Clone, Debug)]
pub(crate) struct EventFile {
    /// The start of the name. Its allocation identifies the file, even if the file is renamed.
    pub(super) stem: Arc<str>,
    /// The rest of the name.
    pub(super) suffix: Arc<str>,
    pub(crate) range: EventRange,
    /// The number of bytes that readers may read.
    pub(crate) len: u64,
    /// The group's monotonic time at the last event.
    pub(crate) newest: u64,
    /// The open file, while it may still be renamed.
    pub(crate) handle: Option<Arc<dyn DiskFile>>,
}

impl EventFile {
    /// Returns an empty file that starts with `range`.
    pub(crate) fn new(prefix: &str, range: EventRange, suffix: &str) -> Self {
        let (first, epoch) = (range.first, Digest::from_bytes(range.epoch.0));
        Self {
            stem: format!("{prefix}{first:020}-{epoch}").into(),
            suffix: suffix.into(),
            range: EventRange {
                end: first,
                ..range
            },
            len: 0,
            newest: 0,
            handle: None,
        }
    }

    /// Parses a name. The range is empty unless the file is complete.
    pub(super) fn parse(prefix: &str, name: &str) -> Option<Self> {
        let rest = name
            .strip_prefix(prefix)
            .filter(|rest| !rest.contains('.'))?;
        let (first, rest) = rest.split_once('-')?;
        let (epoch, suffix) = rest.split_once('-')?;
        let range = EventRange {
            epoch: EventEpoch(*epoch.parse::<Digest>().ok()?.as_bytes()),
            first: first.parse().ok()?,
            end: 0,
        };
        let mut file = Self::new(prefix, range, suffix);
        if let Some((end, newest)) = suffix.split_once('-')
            && let (Ok(end), Ok(newest)) = (end.parse(), newest.parse())
        {
            file.range.end = end;
            file.newest = newest;
        }
        (file.name() == name).then_some(file)
    }

    pub(crate) fn name(&self) -> String {
        format!("{}-{}", self.stem, self.suffix)
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.stem, &other.stem)
    }
}

/// Reads the batches of one file in order. A file has no index, so a cursor is worth retaining.
pub(crate) struct FileCursor {
    stem: Arc<str>,
    records: RecordReader,
    /// The last batch that was read.
    last: Option<EventBatch>,
}

impl FileCursor {
    pub(crate) fn open(disk: &dyn Disk, file: &EventFile) -> io::Result<Self> {
        let handle = file.handle.clone();
        let handle = handle.map_or_else(|| disk.open(&file.name()), Ok)?;
        Ok(Self {
            stem: file.stem.clone(),
            records: RecordReader::new(handle),
            last: None,
        })
    }

    /// Returns whether the cursor has stopped at or directly before the first event of `range`.
    pub(crate) fn is_near(&self, range: &EventRange) -> bool {
        self.last.as_ref().is_some_and(|last| {
            last.epoch == range.epoch && (last.first..=last.end()).contains(&range.first)
        })
    }

    fn can_read(&self, file: &EventFile, offset: u64) -> bool {
        let is_before = self.last.as_ref().is_none_or(|last| last.first <= offset);
        Arc::ptr_eq(&self.stem, &file.stem) && is_before
    }

    /// Returns the first intact batch that ends after `offset`.
    pub(super) fn seek(&mut self, file: &EventFile, offset: u64) -> io::Result<Option<EventBatch>> {
        while self.last.as_ref().is_none_or(|last| last.end() <= offset) {
            let Some(payload) = self.records.next_record(file.len)? else {
                return Ok(None);
            };
            let batch = wire::decode::<EventBatch>(&payload).ok();
            let is_valid = |batch: &EventBatch| batch.epoch == file.range.epoch;
            self.last = batch.filter(is_valid).or(self.last.take());
        }
        Ok(self.last.clone())
    }
}

/// The result of reading a range of events.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FileRead {
    /// The first events of the range.
    Events(Vec<EventBatch>),
    /// No file has an intact copy of the events before this offset.
    Missing(u64),
}

/// Returns the files that should have the first event of `range`. A file that repairs another one
/// comes first, because it starts later.
pub(crate) fn covering(
    files: &im::Vector<EventFile>,
    range: EventRange,
) -> impl Iterator<Item = &EventFile> {
    let earlier = (0..position_after(files, range.first)).rev();
    let earlier = earlier.map(|index| &files[index]);
    earlier.filter(move |file| file.range.epoch == range.epoch && file.range.end > range.first)
}

/// Returns the index of the first file that starts after `offset`.
pub(super) fn position_after(files: &im::Vector<EventFile>, offset: u64) -> usize {
    let order = |file: &EventFile| file.range.first.cmp(&offset).then(std::cmp::Ordering::Less);
    files.binary_search_by(order).unwrap_or_else(|index| index)
}

/// Reads the first events of `range`.
///
/// # Errors
/// Fails if a file that may have the events cannot be read for a reason that may be transient.
pub(crate) fn read_range(
    disk: &dyn Disk,
    files: &im::Vector<EventFile>,
    cursor: &mut Option<FileCursor>,
    range: EventRange,
) -> io::Result<FileRead> {
    let later = (position_after(files, range.first)..files.len()).map(|index| &files[index].range);
    let mut later = later.take_while(|later| later.first < range.end);
    let later = later.find(|later| later.epoch == range.epoch);
    let mut missing_until = later.map_or(range.end, |later| later.first);
    let mut failure = None;
    for file in covering(files, range) {
        match read_file(disk, file, cursor, range) {
            Ok(FileRead::Missing(end)) => missing_until = missing_until.min(end),
            Ok(events) => return Ok(events),
            Err(error) if is_permanent(&error) => missing_until = missing_until.min(file.range.end),
            Err(error) => {
                failure = Some(io::Error::new(
                    error.kind(),
                    format!("{}: {error}", file.name()),
                ));
            }
        }
    }
    failure.map_or(Ok(FileRead::Missing(missing_until)), Err)
}

/// Returns whether `error` proves that data is gone. An operator may declare missing events lost,
/// so an error that may be transient, such as a lack of file descriptors, must not count.
fn is_permanent(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof
    )
}

fn read_file(
    disk: &dyn Disk,
    file: &EventFile,
    cursor: &mut Option<FileCursor>,
    range: EventRange,
) -> io::Result<FileRead> {
    let reusable = cursor
        .take()
        .filter(|cursor| cursor.can_read(file, range.first));
    let cursor = cursor.insert(reusable.map_or_else(|| FileCursor::open(disk, file), Ok)?);
    let end = range.end.min(file.range.end);
    let mut batches = Vec::new();
    let mut next = range.first;
    let mut len = 0;
    while next < end && len < READ_LEN {
        let batch = cursor.seek(file, next)?;
        let first = batch.as_ref().map_or(end, |batch| batch.first);
        let events = batch.and_then(|batch| batch.slice(next, end));
        match events.filter(|_| first <= next) {
            Some(events) => {
                next = events.end();
                len += events.len_in_memory();
                batches.push(events);
            }
            None if batches.is_empty() => return Ok(FileRead::Missing(first.min(end))),
            None => break,
        }
    }
    Ok(FileRead::Events(batches))
}
