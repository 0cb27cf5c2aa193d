//! One file of events, and how to read events from a list of such files. All calls block.
//!
//! A file is a sequence of [records](crate::store::records), which hold consecutive batches of one
//! epoch. Its name starts with `events-GROUP-FIRST-EPOCH`. Once the file is complete, it is renamed
//! so that the name ends with `-END-NEWEST`: the offset after its last event, and that event's
//! time. A list of the directory therefore shows which events a member stores.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use smalti_base::id::Digest;
use smalti_base::sync::IgnorePoison;
use smalti_consensus::event_log::{EventBatch, EventEpoch, EventRange};
use smalti_consensus::stored;

use crate::runtime::{Disk, DiskFile};
use crate::store::files::is_only_page_lost;
use crate::store::records::{FileId, FileKind, HEADER_LEN, RecordReader};

/// The default size in bytes at which a read takes no further batch.
pub(crate) const READ_LEN: usize = 1 << 20;

/// The maximum number of files from which one read takes events, which bounds its duration.
const READ_FILES_MAX: usize = 16;

/// The number of bytes between two positions in the index of a file.
const INDEX_INTERVAL: u64 = 64 << 10;

/// The positions of some batches in a file, by their first offset. The index is built while the
/// file is written or read, and is not stored.
#[derive(Clone, Debug, Default)]
pub(super) struct SparseIndex(Arc<Mutex<BTreeMap<u64, u64>>>);

impl SparseIndex {
    /// Records that the batch that starts with the offset `first` is at `position`.
    pub(super) fn insert(&self, first: u64, position: u64) {
        let mut positions = self.0.lock().ignore_poison();
        let last = positions.last_key_value().map_or(0, |(_, last)| *last);
        if position >= last + INDEX_INTERVAL {
            positions.insert(first, position);
        }
    }

    /// Returns the last indexed batch that starts at or before `offset`.
    fn entry_before(&self, offset: u64) -> Option<IndexEntry> {
        let positions = self.0.lock().ignore_poison();
        let (&first, &position) = positions.range(..=offset).next_back()?;
        Some(IndexEntry { first, position })
    }
}

/// The first offset of a batch, and its position in the file.
struct IndexEntry {
    first: u64,
    position: u64,
}

/// The suffix in the name of a complete file.
struct FileEnd {
    end: u64,
    newest: u64,
}

impl FileEnd {
    fn parse(suffix: &str) -> Option<Self> {
        let (end, newest) = suffix.split_once('-')?;
        Some(Self {
            end: end.parse().ok()?,
            newest: newest.parse().ok()?,
        })
    }
}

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
    pub(super) index: SparseIndex,
    /// The offsets within the range that were missing when the unfinished file was recovered.
    pub(super) gaps: Vec<Range<u64>>,
}

impl EventFile {
    /// Returns an empty file that starts with `range`.
    pub(crate) fn new(prefix: &str, range: EventRange, suffix: &str) -> Self {
        let first = range.first;
        let epoch = Digest::from_bytes(range.epoch.0);
        Self {
            stem: format!("{prefix}{first:020}-{epoch}").into(),
            suffix: suffix.into(),
            range: EventRange {
                end: first,
                ..range
            },
            len: 0,
            newest: 0,
            index: SparseIndex::default(),
            gaps: Vec::new(),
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
        if let Some(FileEnd { end, newest }) = FileEnd::parse(suffix) {
            file.range.end = end;
            file.newest = newest;
        }
        (file.name() == name).then_some(file)
    }

    pub(crate) fn name(&self) -> String {
        format!("{}-{}", self.stem, self.suffix)
    }

    /// Opens the file, even if its writer has completed and renamed it in the meantime.
    fn open(&self, disk: &dyn Disk) -> io::Result<Arc<dyn DiskFile>> {
        let error = match disk.open(&self.name()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => error,
            opened => return opened,
        };
        let is_renamed = |name: &String| {
            // A file with gaps can have the same start as the file that fills the first gap.
            let suffix = name
                .strip_prefix(&*self.stem)
                .and_then(|it| it.strip_prefix('-'));
            let end = suffix.and_then(FileEnd::parse).map(|it| it.end);
            !self.suffix.contains('-') && end >= Some(self.range.end)
        };
        disk.open(&disk.list()?.into_iter().find(is_renamed).ok_or(error)?)
    }

    /// Returns an id that does not change if the file is renamed.
    pub(super) fn id(&self) -> FileId {
        let digest = Digest::of("smalti event file", &[self.stem.as_bytes()]);
        FileId {
            kind: FileKind::Events,
            number: u64::from_le_bytes(std::array::from_fn(|index| digest.as_bytes()[index])),
        }
    }

    pub(super) fn has_gap_at(&self, offset: u64) -> bool {
        self.gaps.iter().any(|gap| gap.contains(&offset))
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.stem, &other.stem)
    }
}

/// Reads the batches of one file in order. The cursor keeps the file open.
pub(crate) struct FileCursor {
    stem: Arc<str>,
    records: RecordReader,
    /// The actual length of the file, if it is less than the written length.
    truncated_len: Option<u64>,
    /// The last batch that was read.
    last: Option<EventBatch>,
    /// The end of the intact batch before `last`, or the offset at which the cursor has started.
    skipped_until: u64,
    /// The position after the last intact record that was read.
    pub(super) intact_len: u64,
}

impl FileCursor {
    /// Opens a cursor at or before `offset`.
    pub(super) fn open(disk: &dyn Disk, file: &EventFile, offset: u64) -> io::Result<Self> {
        let handle = file.open(disk)?;
        let len = if is_only_page_lost(disk, &*handle)? {
            0
        } else {
            handle.len()?
        };
        let start = file.index.entry_before(offset).unwrap_or(IndexEntry {
            first: file.range.first,
            position: HEADER_LEN,
        });
        Ok(Self {
            // A file that was truncated still has its earlier events.
            truncated_len: Some(len).filter(|len| *len < file.len),
            stem: file.stem.clone(),
            records: RecordReader::new(handle, file.id(), start.position),
            last: None,
            skipped_until: start.first,
            intact_len: start.position,
        })
    }

    fn can_read(&self, file: &EventFile, offset: u64) -> bool {
        // Liveness: a replay reads each batch of a gap. If each read scanned the gap again, a torn
        // file could take hours to repair.
        let last = self.last.as_ref().map_or(u64::MAX, |last| last.first);
        Arc::ptr_eq(&self.stem, &file.stem) && self.skipped_until.min(last) <= offset
    }

    /// Returns the first intact batch that ends after `offset`.
    pub(super) fn seek(&mut self, file: &EventFile, offset: u64) -> io::Result<Option<EventBatch>> {
        while self.last.as_ref().is_none_or(|last| last.end() <= offset) {
            if let Some(skipped) = &self.last {
                self.skipped_until = skipped.end();
            }
            let len = self.truncated_len.unwrap_or(file.len);
            let Some((extent, payload)) = self.records.next_record(len)? else {
                return Ok(None);
            };
            self.intact_len = extent.end();
            let batch = stored::decode::<EventBatch>(&payload).ok();
            if let Some(batch) = batch.filter(|batch| batch.epoch == file.range.epoch) {
                file.index.insert(batch.first, extent.position);
                self.last = Some(batch);
            }
        }
        Ok(self.last.clone())
    }
}

/// The result of reading a range of events.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FileRead {
    /// The first events of the range.
    Events(Vec<EventBatch>),
    /// No file has an intact copy of these events, which include the first one of the range. They
    /// can extend beyond both ends of the range, because damage affects whole records.
    Missing(EventRange),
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

/// Like [`read_range`], but continues in the following files.
///
/// Liveness: a short age limit produces tiny files, and a member that copies events needs a round
/// trip for each read. It could otherwise copy them hardly faster than the group emits them.
pub(crate) fn read_across_files(
    disk: &dyn Disk,
    files: &im::Vector<EventFile>,
    mut range: EventRange,
    len_max: usize,
) -> io::Result<FileRead> {
    let mut batches = Vec::new();
    let mut len = 0;
    for _ in 0..READ_FILES_MAX {
        let read = match read_range(disk, files, &mut None, range, len_max - len) {
            Ok(FileRead::Events(read)) => read,
            failure if batches.is_empty() => return failure,
            // The next read begins at the failure, and reports it.
            _ => break,
        };
        range.first = read.last().map_or(range.end, EventBatch::end);
        len += read.iter().map(EventBatch::len_in_memory).sum::<usize>();
        batches.extend(read);
        if range.first >= range.end || len >= len_max {
            break;
        }
    }
    Ok(FileRead::Events(batches))
}

/// Reads the first events of `range`, until they have a size of `len_max` bytes.
///
/// # Errors
/// Fails if a file that may have the events cannot be read for a reason that may be transient.
pub(crate) fn read_range(
    disk: &dyn Disk,
    files: &im::Vector<EventFile>,
    cursor: &mut Option<FileCursor>,
    range: EventRange,
    len_max: usize,
) -> io::Result<FileRead> {
    let mut missing: Option<EventRange> = None;
    let mut failure = None;
    for file in covering(files, range) {
        let gap = match read_file(disk, file, cursor, range, len_max) {
            Ok(FileRead::Missing(gap)) => gap,
            Ok(events) => return Ok(events),
            Err(error) if is_permanent(&error) => file.range,
            Err(error) => {
                let message = format!("{}: {error}", file.name());
                failure = Some(io::Error::new(error.kind(), message));
                continue;
            }
        };
        let missing = missing.get_or_insert(gap);
        missing.first = missing.first.max(gap.first);
        missing.end = missing.end.min(gap.end);
    }
    if let Some(failure) = failure {
        return Err(failure);
    }
    let mut missing = missing.unwrap_or(range);
    // An operator may declare missing events lost, so those of other files must not count.
    for other in files.iter().map(|file| file.range) {
        if !other.overlaps(&missing) {
            continue;
        }
        if other.end <= range.first {
            missing.first = other.end;
        } else if other.first > range.first {
            missing.end = other.first;
        }
    }
    Ok(FileRead::Missing(missing))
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
    len_max: usize,
) -> io::Result<FileRead> {
    let reusable = cursor
        .take()
        .filter(|cursor| cursor.can_read(file, range.first));
    let open = || FileCursor::open(disk, file, range.first);
    let cursor = cursor.insert(reusable.map_or_else(open, Ok)?);
    let end = range.end.min(file.range.end);
    let mut batches = Vec::new();
    let mut next = range.first;
    let mut len = 0;
    while next < end && len < len_max {
        let batch = cursor.seek(file, next)?;
        let first = batch.as_ref().map_or(file.range.end, |batch| batch.first);
        let events = batch.and_then(|batch| batch.slice(next, end));
        match events.filter(|_| first <= next) {
            Some(events) => {
                next = events.end();
                len += events.len_in_memory();
                batches.push(events);
            }
            None if batches.is_empty() => {
                return Ok(FileRead::Missing(EventRange {
                    epoch: range.epoch,
                    first: cursor.skipped_until,
                    end: first.min(file.range.end),
                }));
            }
            None => break,
        }
    }
    Ok(FileRead::Events(batches))
}
