//! The event files of one group. All calls block.
//!
//! Written bytes never change. Damage is repaired by another file that holds the same events. The
//! files of several generations can coexist, because each has one epoch.

use std::io;
use std::sync::Arc;

use smalti_base::id::GroupId;
use smalti_base::wire;
use smalti_consensus::entries::Retention;
use smalti_consensus::event_log::{
    EVENT_LEN_MAX, EventBatch, EventMatch, EventRange, EventWrite, EventsWritten, ExcessEvents,
    ForeignEvents,
};
use smalti_consensus::ids::Generation;
use smalti_consensus::stored::Stored;

use super::file::{EventFile, FileCursor, FileRead, READ_LEN, position_after, read_range};
use crate::runtime::{Disk, DiskFile};
use crate::store::files::{create_empty, read_salvaging, remove_if_present, unless_missing};
use crate::store::records::RecordWriter;

/// The number of unsynced bytes at which a file is synced. This bounds the time for which the sync
/// before a snapshot delays that snapshot.
const UNSYNCED_MAX: u64 = 4 << 20;

/// An upper bound on the size of a batch in bytes.
const BATCH_LEN_MAX: u64 = EVENT_LEN_MAX as u64 + (1 << 20);

/// The state in which a flush leaves the written events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Durability {
    /// They survive a power failure.
    Synced,
    /// They are readable.
    Written,
}

/// Returns the prefix of the names of a group's files.
fn prefix(group: GroupId) -> String {
    format!("events-{group}-")
}

/// Removes all files of `group`, except for those that were set aside after a conflict.
pub(crate) fn remove_all(disk: &dyn Disk, group: GroupId) -> io::Result<()> {
    let prefix = prefix(group);
    let mut names = disk.list()?;
    names.retain(|name| EventFile::parse(&prefix, name).is_some());
    names.iter().try_for_each(|name| disk.remove(name))
}

/// The source of events. Each source appends to its own file, because a member can copy old events
/// while it emits new ones.
#[derive(Clone, Copy)]
enum EventOrigin {
    Emitted,
    Copied,
}

/// A file to which events are appended.
struct OpenFile {
    /// The metadata. Its range includes the buffered events, and its length excludes them.
    info: EventFile,
    /// The file, which is closed while all of its events are durable.
    file: Option<Arc<dyn DiskFile>>,
    /// The group's monotonic time at the first event.
    oldest: u64,
    /// The size in bytes at which the file is full, whatever the retention.
    len_max: u64,
    writer: RecordWriter,
}

struct SizedFile<'a> {
    file: &'a EventFile,
    /// The size in bytes, or `None` if the file has duplicate or discarded events.
    counted_len: Option<u64>,
}

/// Returns the offset up to which the events of `file` belong to the history of `write`. A file of
/// an earlier generation can end with events that a recovery has discarded.
fn valid_end(write: &EventWrite, file: &EventFile) -> u64 {
    let EventRange { epoch, first, end } = file.range;
    end.min(write.lineage.valid_until(epoch, first))
}

/// A file is full at a quarter of the size limit, within these bounds in bytes.
const FILE_LEN_MIN: u64 = 64 << 10;
const FILE_LEN_MAX: u64 = 16 << 20;

/// Returns the size in bytes at which a file on `disk` is full. Retention removes only whole files,
/// so it could not free a small volume that one file has filled.
fn file_len_max(disk: &dyn Disk) -> u64 {
    let space = disk.space().ok().flatten();
    space.map_or(FILE_LEN_MAX, |it| (it.capacity / 32).max(FILE_LEN_MIN))
}

/// Returns the age limit in microseconds.
fn age_max(retention: Retention) -> Option<u64> {
    let age = retention.age?.as_micros();
    Some(u64::try_from(age).unwrap_or(u64::MAX))
}

/// Returns whether a file with this size, number of events and age takes no further events.
fn is_full(retention: Retention, len: u64, events: u64, age: u64) -> bool {
    let len_max = retention.bytes.map_or(FILE_LEN_MAX, |bytes| bytes / 4);
    len >= len_max.clamp(FILE_LEN_MIN, FILE_LEN_MAX)
        || age_max(retention).is_some_and(|limit| age > limit / 8)
        || (len >= FILE_LEN_MIN && retention.messages.is_some_and(|limit| events > limit / 4))
}

/// The files of one group.
pub(crate) struct EventFiles {
    disk: Arc<dyn Disk>,
    is_durable: bool,
    prefix: String,
    /// The limits of the current write.
    retention: Retention,
    is_open: bool,
    /// The written parts of the files, ordered by their first offsets.
    pub(crate) files: im::Vector<EventFile>,
    /// The highest offset at which any file ends.
    end: u64,
    /// The open file of each [`EventOrigin`].
    appending: [Option<OpenFile>; 2],
    /// The cursor with which emitted events are compared with stored ones.
    cursor: Option<FileCursor>,
    is_sync_scheduled: bool,
    /// The result of the current step, and the number of its batches that have been appended.
    progress: (EventsWritten, usize),
}

impl EventFiles {
    /// Creates the files of `group`, which are opened by the first write.
    pub(crate) fn new(disk: Arc<dyn Disk>, is_durable: bool, group: GroupId) -> Self {
        Self {
            disk,
            is_durable,
            prefix: prefix(group),
            retention: Retention::default(),
            is_open: false,
            files: im::Vector::new(),
            end: 0,
            appending: [None, None],
            cursor: None,
            is_sync_scheduled: false,
            progress: Default::default(),
        }
    }

    /// Performs one step. After an error, the same step must be repeated before any other.
    pub(crate) fn write(&mut self, write: &EventWrite) -> io::Result<EventsWritten> {
        if !self.is_open {
            self.progress.0 = self.open(write.generation)?;
            self.is_open = true;
        }
        self.retention = write.retention;
        let difference = self.append_batches(write)?;
        if difference.is_none() {
            if write.sync && write.copied.is_empty() {
                self.close(EventOrigin::Copied)?;
            }
            self.flush(if write.sync {
                Durability::Synced
            } else {
                Durability::Written
            })?;
            self.trim(write)?;
            self.remove_foreign(write)?;
        }
        Ok(EventsWritten {
            difference,
            excess: self.excess(write),
            ..std::mem::take(&mut self.progress).0
        })
    }

    /// Appends the remaining batches of `write`. Returns the offset of the first emitted event that
    /// differs from its stored copy.
    fn append_batches(&mut self, write: &EventWrite) -> io::Result<Option<u64>> {
        let batches = write.emitted.iter().chain(&write.copied).enumerate();
        for (number, batch) in batches.skip(self.progress.1) {
            if number >= write.emitted.len() {
                self.append(EventOrigin::Copied, batch)?;
            } else if let Some(offset) = self.compare_or_append(batch)? {
                return Ok(Some(offset));
            }
            self.progress.1 = number + 1;
        }
        Ok(None)
    }

    /// Returns whether the caller must call [`run_scheduled_sync`](Self::run_scheduled_sync) later.
    pub(crate) fn schedule_sync(&mut self) -> bool {
        self.has_unsynced() && !std::mem::replace(&mut self.is_sync_scheduled, true)
    }

    pub(crate) fn run_scheduled_sync(&mut self) -> io::Result<()> {
        self.is_sync_scheduled = false;
        self.flush(Durability::Synced)
    }

    // ---- Opening ----

    fn open(&mut self, generation: Option<Generation>) -> io::Result<EventsWritten> {
        let mut opened = EventsWritten::default();
        self.files.clear();
        for name in self.disk.list()? {
            let Some(mut file) = EventFile::parse(&self.prefix, &name) else {
                continue;
            };
            file.len = self.disk.open(&name)?.len()?;
            if file.range.offsets().is_empty() {
                opened.found.extend(self.recover(file)?);
            } else {
                opened.found.push(file.range);
                self.insert(file);
            }
        }
        let is_own = |file: &&EventFile| generation.is_some_and(|own| file.range.epoch.is_of(own));
        let own = self.files.iter().filter(is_own);
        if let Some(file) = own.max_by_key(|file| file.range.end) {
            let offset = file.range.end - 1;
            let last = FileCursor::open(&*self.disk, file, offset)?.seek(file, offset)?;
            opened.newest =
                Some(last.map_or((file.range, None), |last| (last.range(), Some(last.index))));
        }
        Ok(opened)
    }

    /// Completes a file that an earlier run was writing, and returns its intact ranges.
    fn recover(&mut self, mut file: EventFile) -> io::Result<Vec<EventRange>> {
        let mut cursor = FileCursor::open(&*self.disk, &file, 0)?;
        let mut intact: Vec<EventRange> = Vec::new();
        while let Some(batch) = cursor.seek(&file, file.range.end)? {
            if file.range.end < batch.first {
                file.gaps.push(file.range.end..batch.first);
            }
            match intact.last_mut().filter(|last| last.end == batch.first) {
                Some(last) => last.end = batch.end(),
                None => intact.push(batch.range()),
            }
            file.range.end = batch.end();
            file.newest = batch.time.elapsed;
        }
        if intact.is_empty() {
            self.disk.remove(&file.name())?;
            return Ok(intact);
        }
        let handle = self.disk.open(&file.name())?;
        // Safety: the events of a torn end are stored again, and must count only once towards the
        // size limit.
        if cursor.intact_len < file.len {
            file.len = cursor.intact_len;
            handle.set_len(file.len)?;
        }
        // The earlier run may have been killed before it synced the file, or after a failed sync.
        let unsynced_from = file.len.saturating_sub(UNSYNCED_MAX + BATCH_LEN_MAX);
        let mut unsynced = vec![0; (file.len - unsynced_from) as usize];
        read_salvaging(&*handle, unsynced_from, &mut unsynced)?;
        handle.write_at(unsynced_from, &unsynced)?;
        handle.sync()?;
        if file.gaps.is_empty() {
            self.complete(file)?;
        } else {
            // The name of a complete file would hide the gaps from the next run.
            let suffix = self.gaps_suffix(&file)?;
            self.rename(file, &suffix)?;
        }
        Ok(intact)
    }

    /// Returns the suffix that marks `file` as having gaps.
    ///
    /// Safety: another file with the same range may have other gaps, so it must not be replaced.
    fn gaps_suffix(&self, file: &EventFile) -> io::Result<String> {
        let mut others = self.disk.list()?;
        others.retain(|name| *name != file.name());
        let mut suffix = format!("{}-gaps", file.range.end);
        let mut number = 1;
        while others.contains(&format!("{}-{suffix}", file.stem)) {
            number += 1;
            suffix = format!("{}-gaps{number}", file.range.end);
        }
        Ok(suffix)
    }

    // ---- Appending ----

    /// Appends the events of `batch` that have no intact copy, and compares the others. Returns the
    /// offset of the first event that differs from its stored copy.
    fn compare_or_append(&mut self, batch: &EventBatch) -> io::Result<Option<u64>> {
        let mut next = batch.first;
        while let Some(rest) = batch.slice(next, u64::MAX) {
            let stored = if next < self.end {
                self.flush(Durability::Written)?;
                read_range(
                    &*self.disk,
                    &self.files,
                    &mut self.cursor,
                    rest.range(),
                    READ_LEN,
                )?
            } else {
                self.cursor = None;
                FileRead::Missing(rest.range())
            };
            match stored {
                FileRead::Events(stored) => {
                    let stored = stored.iter().flat_map(EventBatch::iter);
                    for ((offset, stored), (_, emitted)) in stored.zip(rest.iter()) {
                        next = offset + 1;
                        match EventMatch::of(&stored, &emitted) {
                            EventMatch::Equal => {}
                            EventMatch::OrderUnknown => self.progress.0.order_unknown_until = next,
                            EventMatch::Different => return Ok(Some(offset)),
                        }
                    }
                }
                FileRead::Missing(missing) => {
                    let end = missing.end.min(rest.end());
                    if let Some(events) = rest.slice(next, end) {
                        self.append(EventOrigin::Emitted, &events)?;
                    }
                    next = end;
                }
            }
        }
        Ok(None)
    }

    /// Appends `batch`, which is readable after [`flush`](Self::flush).
    fn append(&mut self, origin: EventOrigin, batch: &EventBatch) -> io::Result<()> {
        let elapsed = batch.time.elapsed;
        let has_room = self.appending[origin as usize]
            .as_ref()
            .is_some_and(|open| {
                let range = open.info.range;
                let len = open.writer.len();
                let age = elapsed.saturating_sub(open.oldest);
                (range.epoch, range.end) == (batch.epoch, batch.first)
                    && len < open.len_max
                    && !is_full(self.retention, len, range.end - range.first, age)
            });
        if !has_room || !self.reopen(origin)? {
            self.close(origin)?;
        }
        let open = match &mut self.appending[origin as usize] {
            Some(open) => open,
            empty => {
                let suffix = ["emitted", "copied"][origin as usize];
                let info = EventFile::new(&self.prefix, batch.range(), suffix);
                let file = Some(create_empty(&*self.disk, &info.name())?);
                empty.insert(OpenFile {
                    writer: RecordWriter::new(info.id()),
                    info,
                    file,
                    oldest: elapsed,
                    len_max: file_len_max(&*self.disk),
                })
            }
        };
        if open.writer.unsynced_len() >= UNSYNCED_MAX {
            open.flush(Durability::Synced)?;
        }
        open.info.range.end = batch.end();
        open.info.newest = elapsed;
        self.end = self.end.max(batch.end());
        let extent = open.writer.append(|out| {
            wire::encode_into(&batch.to_record(), out)
                .expect("numbers and bytes can always be encoded");
        });
        open.info.index.insert(batch.first, extent.position);
        Ok(())
    }

    /// Opens the file to which `origin` appends. Returns `false` if the file is gone.
    fn reopen(&mut self, origin: EventOrigin) -> io::Result<bool> {
        if let Some(open) = &mut self.appending[origin as usize]
            && open.file.is_none()
        {
            match self.disk.open(&open.info.name()) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
                file => open.file = Some(file?),
            }
        }
        Ok(true)
    }

    /// Closes all files and returns `true` if all events are durable. A node can have more groups
    /// than file descriptors.
    pub(crate) fn close_if_synced(&mut self) -> bool {
        let is_synced = !self.has_unsynced();
        if is_synced {
            self.cursor = None;
            for open in self.appending.iter_mut().flatten() {
                open.file = None;
                open.writer.release_buffer();
            }
        }
        is_synced
    }

    fn has_unsynced(&self) -> bool {
        let mut open = self.appending.iter().flatten();
        open.any(|open| open.writer.unsynced_len() > 0)
    }

    /// Writes the appended events.
    fn flush(&mut self, durability: Durability) -> io::Result<()> {
        for origin in [EventOrigin::Emitted, EventOrigin::Copied] {
            if let Some(open) = &mut self.appending[origin as usize] {
                // Syncing a file in memory only releases the writer's copy of the bytes.
                open.flush(if self.is_durable {
                    durability
                } else {
                    Durability::Synced
                })?;
                let info = open.info.clone();
                self.insert(info);
            }
        }
        Ok(())
    }

    fn close(&mut self, origin: EventOrigin) -> io::Result<()> {
        let Some(open) = &mut self.appending[origin as usize] else {
            return Ok(());
        };
        open.flush(Durability::Synced)?;
        let info = open.info.clone();
        self.complete(info)?;
        self.appending[origin as usize] = None;
        Ok(())
    }

    /// Records the end of a durable file in its name.
    fn complete(&mut self, file: EventFile) -> io::Result<()> {
        let suffix = format!("{}-{}", file.range.end, file.newest);
        self.rename(file, &suffix)
    }

    fn rename(&mut self, mut file: EventFile, suffix: &str) -> io::Result<()> {
        let before = file.name();
        file.suffix = suffix.into();
        if file.name() != before {
            // Readers report a file that was deleted as damage.
            unless_missing(self.disk.rename(&before, &file.name()))?;
        }
        // The repair of a whole file has the same name, and replaces it.
        let is_replaced =
            |other: &EventFile| (&other.stem, &other.suffix) == (&file.stem, &file.suffix);
        if let Some(index) = self.find(&file, is_replaced) {
            self.files.remove(index);
        }
        self.insert(file);
        Ok(())
    }

    /// Adds `file` to the list, or updates its entry.
    fn insert(&mut self, file: EventFile) {
        self.end = self.end.max(file.range.end);
        if let Some(index) = self.find(&file, |other| other.is_same(&file)) {
            self.files.set(index, file);
        } else {
            let index = position_after(&self.files, file.range.first);
            self.files.insert(index, file);
        }
    }

    /// Returns the index of a matching file that starts at the same offset as `file`.
    fn find(&self, file: &EventFile, is_match: impl Fn(&EventFile) -> bool) -> Option<usize> {
        let earlier = (0..position_after(&self.files, file.range.first)).rev();
        let mut equal = earlier.take_while(|at| self.files[*at].range.first == file.range.first);
        equal.find(|at| is_match(&self.files[*at]))
    }

    // ---- Removing ----

    /// Returns the events that exceed the limits on size and age. The events must be flushed.
    fn excess(&self, write: &EventWrite) -> ExcessEvents {
        let bytes_max = write.retention.bytes;
        let age = age_max(write.retention);
        let counted = self.sized_files(write).filter_map(|it| it.counted_len);
        let mut bytes: u64 = bytes_max.map_or(0, |_| counted.sum());
        let mut excess = ExcessEvents {
            retention: write.retention,
            ..ExcessEvents::default()
        };
        for SizedFile { file, counted_len } in self.sized_files(write) {
            bytes = bytes.saturating_sub(counted_len.unwrap_or(0));
            let expiry = age.map(|age| file.newest.saturating_add(age));
            let is_excess = (counted_len.is_some() && bytes_max.is_some_and(|max| bytes >= max))
                || expiry.is_some_and(|at| at <= write.elapsed);
            if !is_excess {
                excess.next_expiry = excess.next_expiry.into_iter().chain(expiry).min();
                if counted_len.is_some() {
                    break;
                }
                continue;
            }
            excess.floor = excess.floor.max(valid_end(write, file));
        }
        excess
    }

    /// Returns the member's own files, with the sizes that count towards the limit.
    ///
    /// Safety: a repair or a late copy stores events a second time, and a recovery can discard the
    /// last events of a file. If those counted, the group would remove events within the limit.
    fn sized_files(&self, write: &EventWrite) -> impl Iterator<Item = SizedFile<'_>> {
        let mut counted: Option<EventRange> = None;
        let own = self.files.iter().filter(|file| write.is_own(&file.range));
        own.map(move |file| {
            let is_duplicate = counted.is_some_and(|range| range.overlaps(&file.range));
            let is_counted = !is_duplicate && valid_end(write, file) == file.range.end;
            if is_counted {
                counted = Some(file.range);
            }
            let counted_len = is_counted.then_some(file.len);
            SizedFile { file, counted_len }
        })
    }

    /// Removes the member's own files whose events are all before the offset `write.trim`.
    fn trim(&mut self, write: &EventWrite) -> io::Result<()> {
        let files = self.files.iter();
        let earlier = files.take_while(|file| file.range.first < write.trim);
        let expired =
            earlier.filter(|file| file.range.end <= write.trim && write.is_own(&file.range));
        for file in expired.cloned().collect::<Vec<_>>() {
            self.remove(&file, false)?;
        }
        Ok(())
    }

    fn remove_foreign(&mut self, write: &EventWrite) -> io::Result<()> {
        if write.foreign == ForeignEvents::Retain {
            return Ok(());
        }
        let sets_aside = self.is_durable && write.foreign == ForeignEvents::SetAside;
        for file in self.files.clone() {
            if !write.is_own(&file.range) {
                self.remove(&file, sets_aside)?;
            }
        }
        let ends = self.files.iter().map(|file| file.range.end);
        self.end = ends.max().unwrap_or(0);
        Ok(())
    }

    fn remove(&mut self, file: &EventFile, sets_aside: bool) -> io::Result<()> {
        let is_file = |open: &OpenFile| open.info.is_same(file);
        if sets_aside {
            let mut open = self.appending.iter_mut().flatten();
            if let Some(open) = open.find(|open| is_file(open)) {
                open.flush(Durability::Synced)?;
            }
            let name = format!("{}.discarded", file.name());
            unless_missing(self.disk.rename(&file.name(), &name))?;
            tracing::warn!(
                file = name,
                "set aside the events of a discarded generation"
            );
        } else {
            remove_if_present(&*self.disk, &file.name())?;
        }
        for slot in &mut self.appending {
            slot.take_if(|open| is_file(open));
        }
        if let Some(index) = self.find(file, |other| other.is_same(file)) {
            self.files.remove(index);
        }
        Ok(())
    }
}

impl OpenFile {
    fn flush(&mut self, durability: Durability) -> io::Result<()> {
        match &self.file {
            Some(file) if durability == Durability::Synced => self.writer.sync(&**file)?,
            Some(file) => self.writer.flush(&**file)?,
            None => {}
        }
        self.info.len = self.writer.len();
        Ok(())
    }
}

#[cfg(test)]
mod tests;
