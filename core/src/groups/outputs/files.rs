//! The files that hold a group's events. All calls block.
//!
//! A file is named `events-GROUP-OFFSET-ELAPSED` after its first event, and is a sequence of
//! [records](crate::store::records). Files are never truncated or reopened
//! for writing. Instead, a file's events end where the next file starts.
//!
//! The Raft log makes an event durable, so appends are not synced individually. The files are
//! synced before a snapshot is stored. After a restart, the events after that snapshot are ignored
//! and regenerated from the log, so a torn write needs no recovery.

use std::io;
use std::sync::Arc;

use bytes::BytesMut;
use smalti_base::id::GroupId;
use smalti_base::wire;
use smalti_consensus::events::{EventBatch, EventLineage};
use smalti_consensus::group::{EventStatus, ExcessEvents};

use super::retention::Retention;
use crate::runtime::{Disk, DiskFile};
use crate::store::records::{RecordReader, encode_record};

/// The number of unsynced bytes at which a file is synced. This bounds the time for which the sync
/// before a snapshot delays the Raft log.
const UNSYNCED_MAX: u64 = 4 << 20;

/// The metadata of a file.
#[derive(Clone, Debug)]
pub(super) struct EventFile {
    /// The name. A new file with the same name has another allocation.
    pub(super) name: Arc<str>,
    /// The offset of the first event.
    pub(super) first: u64,
    /// The number of bytes that readers may read.
    len: u64,
    /// The group's monotonic time at the first event, and an upper bound for the last event.
    oldest: u64,
    newest: u64,
}

/// Returns the prefix of the names of a group's files.
fn prefix(group: GroupId) -> String {
    format!("events-{group}-")
}

/// Returns the prefix of the files that hold the events of another generation until a switch.
fn staged_prefix(prefix: &str) -> String {
    format!("{prefix}staged-")
}

/// Removes all files of `group`, except for those that were set aside after a conflict.
pub(super) fn remove_all(disk: &dyn Disk, group: GroupId) -> io::Result<()> {
    let prefix = prefix(group);
    remove_prefixed(disk, &staged_prefix(&prefix))?;
    remove_prefixed(disk, &prefix)
}

fn remove_prefixed(disk: &dyn Disk, prefix: &str) -> io::Result<()> {
    let mut names = disk.list()?;
    names.retain(|name| parse_name(name, prefix).is_some());
    names.iter().try_for_each(|name| disk.remove(name))
}

fn parse_name(name: &str, prefix: &str) -> Option<(u64, u64)> {
    let (first, oldest) = name.strip_prefix(prefix)?.split_once('-')?;
    Some((first.parse().ok()?, oldest.parse().ok()?))
}

/// Returns the time of the event before the offset `end`, if that event is readable in `file`.
fn time_before(disk: &dyn Disk, file: &EventFile, end: u64) -> Option<u64> {
    let mut cursor = FileCursor::open(disk, file).ok()?;
    let mut batches = std::iter::from_fn(|| cursor.next_batch(file).ok()?);
    Some(batches.find(|batch| batch.end() >= end)?.time.elapsed)
}

/// Reads the batches of one file in order.
pub(super) struct FileCursor {
    pub(super) name: Arc<str>,
    /// The offset after the last batch that was read.
    pub(super) next: u64,
    records: RecordReader,
}

impl FileCursor {
    pub(super) fn open(disk: &dyn Disk, info: &EventFile) -> io::Result<Self> {
        Ok(Self {
            name: info.name.clone(),
            next: info.first,
            records: RecordReader::new(disk.open(&info.name)?),
        })
    }

    /// Returns the next batch, or `None` at the end of the file and at damaged bytes.
    pub(super) fn next_batch(&mut self, info: &EventFile) -> io::Result<Option<EventBatch>> {
        let Some(payload) = self.records.next_record(info.len)? else {
            return Ok(None);
        };
        match wire::decode::<EventBatch>(&payload) {
            Ok(batch) if batch.first == self.next => {
                self.next = batch.end();
                Ok(Some(batch))
            }
            _ => Ok(None),
        }
    }
}

/// The newest file, while events are appended to it.
struct OpenFile {
    file: Arc<dyn DiskFile>,
    /// The records that have not been written yet.
    buffer: BytesMut,
    unsynced: u64,
}

/// The files of one group.
pub(super) struct EventFiles {
    disk: Arc<dyn Disk>,
    prefix: String,
    retention: Retention,
    pub(super) files: im::Vector<EventFile>,
    /// The offset after the last stored event.
    end: u64,
    open: Option<OpenFile>,
    /// The events of the generation to which the member is about to switch. They are separate,
    /// because the switch can still fail, and the member's own events must then be intact.
    staged: Option<Box<Self>>,
}

impl EventFiles {
    /// Lists the files of `group`. The caller must then [align](Self::align) them.
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        group: GroupId,
        retention: Retention,
    ) -> io::Result<Self> {
        let (prefix, mut files) = (prefix(group), im::Vector::<EventFile>::new());
        remove_prefixed(&*disk, &staged_prefix(&prefix))?;
        for name in disk.list()? {
            if let Some((first, oldest)) = parse_name(&name, &prefix) {
                if let Some(previous) = files.back_mut() {
                    previous.newest = oldest;
                    // After an idle period, this bound would retain the file for much too long.
                    if retention
                        .age
                        .is_some_and(|age| oldest.saturating_sub(previous.oldest) > age / 4)
                    {
                        previous.newest = time_before(&*disk, previous, first).unwrap_or(oldest);
                    }
                }
                files.push_back(EventFile {
                    len: disk.open(&name)?.len()?,
                    name: name.into(),
                    first,
                    oldest,
                    newest: u64::MAX,
                });
            }
        }
        Ok(Self {
            disk,
            prefix,
            retention,
            files,
            end: u64::MAX,
            open: None,
            staged: None,
        })
    }

    /// Returns the offset at which the next [`append`](Self::append) continues.
    pub(super) fn end(&self) -> u64 {
        self.staged.as_ref().map_or(self.end, |staged| staged.end)
    }

    /// Returns the offset up to which the stored events belong to `lineage`, and the time of the
    /// last of them.
    fn common_end(&self, lineage: &EventLineage, is_switch: bool) -> io::Result<(u64, u64)> {
        let mut limit = self.end.min(lineage.end());
        for file in self.files.iter().rev() {
            let mut cursor = FileCursor::open(&*self.disk, file)?;
            let (mut end, mut newest) = (file.first, 0);
            while end < limit
                && end == cursor.next
                && let Some(events) = cursor.next_batch(file)?
                // An epoch that the lineage no longer lists may belong to an unrelated generation.
                && !(is_switch && lineage.epoch_at(events.first).0.is_none())
            {
                let valid = lineage.valid_until(events.epoch, events.first);
                end = events.end().min(valid);
                newest = events.time.elapsed;
            }
            if end > file.first {
                return Ok((end.min(limit), newest));
            }
            limit = limit.min(file.first);
        }
        Ok((0, 0))
    }

    /// Drops the newest events, until the remaining ones belong to `lineage`, and adds any staged
    /// events.
    ///
    /// After a switch, the dropped events belong to a discarded generation and may have been
    /// acknowledged. Their files are renamed instead of removed if `is_durable` is set.
    pub(super) fn align(&mut self, lineage: &EventLineage, is_durable: bool) -> io::Result<()> {
        self.close()?;
        let staged = self.staged.take();
        let (end, newest) = self.common_end(lineage, staged.is_some())?;
        while let Some(last) = self.files.back().filter(|last| last.first >= end) {
            if staged.is_some() && is_durable {
                let name = format!("{}.discarded", last.name);
                self.disk.rename(&last.name, &name)?;
                tracing::warn!(
                    file = name,
                    "set aside the events of a discarded generation"
                );
            } else {
                self.disk.remove(&last.name)?;
            }
            self.files.pop_back();
        }
        self.end = end;
        if let Some(last) = self.files.back_mut() {
            last.newest = newest;
            // An earlier run may have been killed before it synced the events that it had copied.
            self.disk.open(&last.name)?.sync()?;
        }
        let Some(mut staged) = staged else {
            return Ok(());
        };
        staged.close()?;
        for mut file in std::mem::take(&mut staged.files) {
            let name = file.name.replacen(&staged.prefix, &self.prefix, 1);
            self.disk.rename(&file.name, &name)?;
            file.name = name.into();
            self.files.push_back(file);
        }
        self.end = staged.end;
        Ok(())
    }

    /// Stages the following appends, which continue the events that belong to `lineage`.
    pub(super) fn stage(&mut self, lineage: &EventLineage) -> io::Result<()> {
        self.flush(false)?;
        self.staged = Some(Box::new(Self {
            disk: self.disk.clone(),
            prefix: staged_prefix(&self.prefix),
            retention: self.retention,
            files: im::Vector::new(),
            end: self.common_end(lineage, true)?.0,
            open: None,
            staged: None,
        }));
        Ok(())
    }

    /// Removes the staged events, unless [`align`](Self::align) has added them.
    pub(super) fn unstage(&mut self) -> io::Result<()> {
        let staged = self.staged.take();
        staged.map_or(Ok(()), |it| remove_prefixed(&*self.disk, &it.prefix))
    }

    /// Appends the events of `batch` that are not stored yet. They are readable after
    /// [`flush`](Self::flush).
    pub(super) fn append(&mut self, batch: &EventBatch) -> io::Result<()> {
        if let Some(staged) = &mut self.staged {
            return staged.append(batch);
        }
        let Some(events) = batch.slice(self.end, u64::MAX) else {
            return Ok(());
        };
        let (first, elapsed) = (events.first, events.time.elapsed);
        let buffered = self.open.as_ref().map(|open| open.buffer.len() as u64);
        let has_room = (self.files.back().zip(buffered)).is_some_and(|(last, buffered)| {
            let age = elapsed.saturating_sub(last.oldest);
            !(self.retention).is_full(last.len + buffered, first - last.first, age)
        });
        if !has_room || first > self.end {
            self.begin_file(first, elapsed)?;
        }
        let (Some(open), Some(last)) = (&mut self.open, self.files.back_mut()) else {
            return Err(io::ErrorKind::NotFound.into());
        };
        self.end = events.end();
        last.newest = elapsed;
        encode_record(last.len, &mut open.buffer, |out| {
            wire::encode_into(&events, out).expect("numbers and bytes can always be encoded");
        });
        Ok(())
    }

    fn begin_file(&mut self, first: u64, elapsed: u64) -> io::Result<()> {
        self.close()?;
        let name = format!("{}{first:020}-{elapsed}", self.prefix);
        self.open = Some(OpenFile {
            file: self.disk.create(&name)?,
            buffer: BytesMut::new(),
            unsynced: 0,
        });
        self.files.push_back(EventFile {
            name: name.into(),
            first,
            len: 0,
            oldest: elapsed,
            newest: elapsed,
        });
        Ok(())
    }

    /// Writes the appended events. If `sync` is set, also makes all events durable.
    pub(super) fn flush(&mut self, sync: bool) -> io::Result<()> {
        if let Some(staged) = &mut self.staged {
            staged.flush(sync)?;
        }
        let (Some(open), Some(last)) = (&mut self.open, self.files.back_mut()) else {
            return Ok(());
        };
        if !open.buffer.is_empty() {
            open.file.write_at(last.len, &open.buffer)?;
            last.len += open.buffer.len() as u64;
            open.unsynced += open.buffer.len() as u64;
            open.buffer.clear();
        }
        if open.unsynced >= UNSYNCED_MAX || (sync && open.unsynced > 0) {
            open.file.sync()?;
            open.unsynced = 0;
        }
        Ok(())
    }

    fn close(&mut self) -> io::Result<()> {
        self.flush(true)?;
        self.open = None;
        Ok(())
    }

    /// Returns the offset after the events of the file at `index`.
    fn end_of(&self, index: usize) -> u64 {
        self.files.get(index + 1).map_or(self.end, |it| it.first)
    }

    /// Returns the events that exceed the limits on size and age. The events must be flushed.
    pub(super) fn excess(&self, status: &EventStatus) -> ExcessEvents {
        let mut excess = ExcessEvents {
            generation: status.generation,
            ..ExcessEvents::default()
        };
        let Retention {
            bytes: bytes_max,
            age,
            ..
        } = self.retention;
        let sizes = self.files.iter().map(|file| file.len);
        let mut bytes: u64 = bytes_max.map_or(0, |_| sizes.sum());
        for (index, file) in self.files.iter().enumerate() {
            bytes = bytes.saturating_sub(file.len);
            let expiry = age.map(|age| file.newest.saturating_add(age));
            let is_excess = bytes_max.is_some_and(|limit| bytes >= limit)
                || expiry.is_some_and(|at| at <= status.elapsed);
            if !is_excess {
                excess.next_expiry = expiry;
                break;
            }
            excess.floor = self.end_of(index).min(status.lineage.end());
        }
        excess
    }

    /// Removes the files whose events are all before the offset `first`.
    pub(super) fn trim(&mut self, first: u64) -> io::Result<()> {
        while let Some(oldest) = self.files.front().filter(|_| self.end_of(0) <= first) {
            match self.disk.remove(&oldest.name) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => self.files.pop_front(),
            };
            self.open.take_if(|_| self.files.is_empty());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use smalti_consensus::LogTime;
    use smalti_consensus::events::EventEpoch;

    use super::super::memory_disk::MemoryDisk;
    use super::*;

    /// Appends `count` events of `epoch` to the files and to the lineage.
    fn append(files: &mut EventFiles, lineage: &mut EventLineage, epoch: u8, count: u32) {
        let events = EventBatch {
            first: lineage.end(),
            count,
            epoch: EventEpoch([epoch; 32]),
            time: LogTime::default(),
            digests: smalti_consensus::events::BatchDigests::default(),
            bytes: vec![0; 4 * count as usize].into(),
        };
        lineage.extend(events.epoch, count.into());
        let appended = files.append(&events);
        appended
            .and_then(|()| files.flush(false))
            .expect("memory does not fail");
    }

    fn open(disk: &Arc<MemoryDisk>, lineage: &EventLineage) -> EventFiles {
        let group = GroupId::from_bytes([1; 32]);
        let mut files = EventFiles::open(disk.clone(), group, Retention::default());
        let aligned = files.as_mut().map(|files| files.align(lineage, true));
        assert!(matches!(aligned, Ok(Ok(()))));
        files.expect("memory does not fail")
    }

    /// Returns files with 10 events, in which 20 events of an unrelated generation are staged.
    fn staged(disk: &Arc<MemoryDisk>) -> (EventFiles, EventLineage, EventLineage) {
        let (mut own, mut other) = (EventLineage::default(), EventLineage::default());
        let mut files = open(disk, &own);
        append(&mut files, &mut own, 1, 10);
        let mut target = EventLineage::default();
        target.extend(EventEpoch([2; 32]), 20);
        files.stage(&target).expect("memory does not fail");
        assert_eq!(files.end(), 0);
        append(&mut files, &mut other, 2, 20);
        (files, own, other)
    }

    #[test]
    fn a_failed_or_interrupted_switch_leaves_the_events_intact() {
        for is_restart in [false, true] {
            let disk = Arc::default();
            let (mut files, own, _) = staged(&disk);
            if is_restart {
                files = open(&disk, &own);
            }
            files.unstage().unwrap();
            assert_eq!(files.common_end(&own, false).unwrap().0, 10);
            assert_eq!(disk.list().unwrap().len(), 1);
        }
    }

    #[test]
    fn a_switch_sets_the_old_events_aside() {
        let disk = Arc::default();
        let (mut files, _, other) = staged(&disk);
        files.align(&other, true).unwrap();
        assert_eq!(open(&disk, &other).end(), 20);
        let names = disk.list().unwrap();
        assert!(
            names.len() == 2 && names[1].ends_with(".discarded"),
            "{names:?}"
        );
    }
}
