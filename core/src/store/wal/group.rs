//! The stored state of one group, and the records that its writes produce.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use bytes::{BufMut, BytesMut};
use smalti_base::id::GroupId;
use smalti_base::wire::{self, WireDecodeError};
use smalti_consensus::entries::{Entry, Payload};
use smalti_consensus::ids::Index;
use smalti_consensus::raft::LogMetadata;
use smalti_consensus::storage::{
    Damage, HardState, Manifest, Recovered, Snapshot, StorageError, Verified, VerifyCursor, Write,
};
use smalti_consensus::stored::{self, Stored};

use super::READING;
use super::format::{Head, MANIFEST, SnapshotHead, WalPosition, WalRecord, encode, unknown_record};
use super::segments::{Location, ReadAhead, Segments};
use crate::store::files::disk_error;
use crate::store::snapshots::{SnapshotFiles, StagedSnapshot, StoredSnapshot};

/// The number of bytes after which a step of a verification ends, so that writes can continue.
const VERIFY_LEN: u64 = 256 << 10;

/// The maximum number of entries in one step of a verification. Each entry is a separate read, and
/// the writes of all groups wait for the step.
const VERIFY_ENTRIES: usize = 32;

/// The parts of a damaged group that were loaded.
struct Salvage {
    hard_state: HardState,
    has_snapshot: bool,
    log: Option<(Index, Index)>,
}

/// A group's state, including the effects of unsynced writes.
pub(super) struct StoredGroup {
    id: GroupId,
    pub(super) head: Head,
    metadata: LogMetadata,
    /// The locations of the live records. A damaged record has none.
    pub(super) records: BTreeMap<Index, Location>,
    /// The total size of the live records in bytes.
    records_len: u64,
    /// The snapshot, once it has been loaded or written.
    pub(super) snapshot: Option<StoredSnapshot>,
    staged: Option<StagedSnapshot>,
    /// The state to which the next write applies, if the last load has found damage.
    salvage: Option<Salvage>,
}

impl StoredGroup {
    pub(super) fn new(id: GroupId, head: Head, records: BTreeMap<Index, Location>) -> Self {
        let snapshot = head.snapshot.map(|snapshot| snapshot.index);
        let metadata = match head.hard_state {
            Some(_) => LogMetadata::recovered(head.log, snapshot),
            None => LogMetadata::default(),
        };
        Self {
            id,
            head,
            metadata,
            records_len: records.values().map(|it| u64::from(it.extent.len)).sum(),
            records,
            snapshot: None,
            staged: None,
            salvage: None,
        }
    }

    /// Returns the size in bytes of the log and the snapshot. The snapshot counts once the group is
    /// loaded.
    pub(super) fn stored_len(&self) -> u64 {
        self.records_len + self.snapshot.as_ref().map_or(0, |it| it.manifest.len)
    }

    /// Returns the size in bytes of the snapshot that is being written.
    pub(super) fn staged_len(&self) -> u64 {
        self.staged.as_ref().map_or(0, |staged| staged.len)
    }

    // ---- Writing ----

    /// Applies `write`, and adds its entries and its manifest to the next commit.
    ///
    /// # Errors
    /// Fails if the write is inconsistent, or if it stages a chunk that cannot be read. The head is
    /// then unchanged.
    pub(super) fn write(
        &mut self,
        mut write: Write,
        segments: &mut Segments,
        files: &mut SnapshotFiles,
    ) -> Result<(), StorageError> {
        if let Some(chunk) = &mut write.staged {
            let staged = self.staged.as_ref();
            let staged = staged.filter(|staged| staged.position == chunk.position && !write.reset);
            files.prepare(staged, &mut chunk.bytes)?;
        }
        self.discard_damaged(segments, files);
        self.metadata.apply(&write)?;
        if write.reset {
            self.clear(segments, files);
        }
        if let Some(chunk) = &write.staged {
            let staged = &mut self.staged;
            files.abandon(staged.take_if(|staged| staged.position != chunk.position));
            let staged = staged.get_or_insert_with(|| StagedSnapshot::new(chunk.position));
            files.stage(staged, chunk.number, &chunk.bytes);
        }
        if let Some(manifest) = &write.snapshot {
            self.replace_snapshot(manifest, segments, files);
        }
        if write.drop_log {
            self.head.origins.clear();
        }
        self.append(&write.entries, segments);
        self.head.hard_state = write.hard_state.or(self.head.hard_state);
        self.set_log(self.metadata.log(), segments);
        Ok(())
    }

    /// Reduces the state to the parts that were salvaged.
    fn discard_damaged(&mut self, segments: &mut Segments, files: &mut SnapshotFiles) {
        let Some(salvage) = self.salvage.take() else {
            return;
        };
        files.abandon(self.staged.take());
        if !salvage.has_snapshot {
            files.discard(self.head.snapshot.take().and_then(|it| it.file));
            self.release(MANIFEST..=MANIFEST, segments);
        }
        if let Some((_, last)) = salvage.log {
            // The discarded entries remain in the segments, and must not be mistaken for new ones.
            self.head.origins.retain(|(from, _)| *from <= last);
            self.head.origins.push((last.next(), segments.position()));
        }
        self.set_log(salvage.log, segments);
        self.head.hard_state = Some(salvage.hard_state);
        self.head.may_be_stale = false;
        let snapshot = self.head.snapshot.map(|snapshot| snapshot.index);
        self.metadata = LogMetadata::recovered(salvage.log, snapshot);
    }

    /// Releases the log and all snapshots.
    pub(super) fn clear(&mut self, segments: &mut Segments, files: &mut SnapshotFiles) {
        files.abandon(self.staged.take());
        files.discard(self.head.snapshot_file());
        self.snapshot = None;
        self.head.snapshot = None;
        self.set_log(None, segments);
        self.release(.., segments);
    }

    fn replace_snapshot(
        &mut self,
        manifest: &Manifest,
        segments: &mut Segments,
        files: &mut SnapshotFiles,
    ) {
        let position = manifest.position;
        files.abandon(self.staged.take_if(|staged| staged.position != position));
        let staged = self.staged.take();
        let staged = staged.unwrap_or_else(|| StagedSnapshot::new(position));
        let snapshot = files.complete(staged, manifest);
        files.discard(self.head.snapshot_file());
        let origin = segments.position();
        self.put(MANIFEST, origin, segments, |out| encode(&snapshot, out));
        self.head.snapshot = Some(SnapshotHead {
            index: position.index,
            origin,
            file: snapshot.file,
        });
        self.snapshot = Some(snapshot);
    }

    fn append(&mut self, entries: &[Entry], segments: &mut Segments) {
        let Some(first) = entries.first().map(|entry| entry.index) else {
            return;
        };
        let origins = &mut self.head.origins;
        let continues = self.head.log.is_some_and(|(_, last)| last.next() == first);
        let origin = match origins.last() {
            Some((_, origin)) if continues => *origin,
            _ => {
                origins.retain(|(from, _)| *from < first);
                origins.push((first, segments.position()));
                segments.position()
            }
        };
        for entry in entries {
            self.put(entry.index, origin, segments, |out| {
                encode(&entry.to_record(), out);
            });
        }
    }

    /// Sets the range of the log, and releases the entries outside it.
    fn set_log(&mut self, log: Option<(Index, Index)>, segments: &mut Segments) {
        self.head.log = log;
        let Some((first, last)) = log else {
            self.head.origins.clear();
            return self.release(MANIFEST.next().., segments);
        };
        let origins = &mut self.head.origins;
        let earlier = origins.partition_point(|(from, _)| *from <= first);
        origins.drain(..earlier.saturating_sub(1));
        self.release(MANIFEST.next()..first, segments);
        self.release(last.next().., segments);
    }

    fn put(
        &mut self,
        key: Index,
        origin: WalPosition,
        segments: &mut Segments,
        write: impl FnOnce(&mut BytesMut),
    ) {
        let group = self.id;
        let location = segments.append(&WalRecord::Data { group, key, origin }, write);
        segments.retain(location);
        self.records_len += u64::from(location.extent.len);
        if let Some(replaced) = self.records.insert(key, location) {
            self.records_len -= u64::from(replaced.extent.len);
            segments.release(replaced);
        }
    }

    fn release(&mut self, keys: impl RangeBounds<Index> + Clone, segments: &mut Segments) {
        while let Some((&key, &location)) = self.records.range(keys.clone()).next() {
            self.records.remove(&key);
            self.records_len -= u64::from(location.extent.len);
            segments.release(location);
        }
    }

    /// Appends a live record again, so that its segment can be removed. Returns `false` if the
    /// record is damaged, in which case the next load or verification reports it.
    pub(super) fn relocate(
        &mut self,
        key: Index,
        segments: &mut Segments,
    ) -> Result<bool, StorageError> {
        let contents = self.read(key, segments, |bytes| Some(bytes.to_vec()))?;
        let Some((contents, origin)) = contents.zip(self.head.origin_of(key)) else {
            self.release(key..=key, segments);
            return Ok(false);
        };
        self.put(key, origin, segments, |out| out.put_slice(&contents));
        Ok(true)
    }

    // ---- Reading ----

    /// Returns whether the head may be stale, or refers to a record that was not found.
    pub(super) fn is_incomplete(&self) -> bool {
        let entries = self
            .head
            .log
            .map_or(0, |(first, last)| last.0 + 1 - first.0);
        let expected = entries + u64::from(self.head.snapshot.is_some());
        self.head.may_be_stale || (self.records.len() as u64) < expected
    }

    /// Reads the snapshot and the longest intact log that continues it. All records must have been
    /// synced.
    pub(super) fn load(
        &mut self,
        segments: &mut Segments,
        files: &SnapshotFiles,
    ) -> Result<Recovered, StorageError> {
        let (snapshot, snapshot_damage) = match self.load_snapshot(segments, files) {
            Err(StorageError::Corrupt { subject, detail }) => {
                self.snapshot = None;
                (None, Some(format!("{subject} is damaged: {detail}")))
            }
            snapshot => (snapshot?, None),
        };
        let covered = snapshot.as_ref().map(|it| it.manifest.position.index);
        let mut damage = None;
        let mut entries = Vec::new();
        let mut ahead = ReadAhead::default();
        for index in self
            .head
            .log
            .iter()
            .flat_map(|(first, last)| first.0..=last.0)
        {
            match self.read_entry(Index(index), segments, &mut ahead)? {
                Some(entry) => entries.push(entry),
                // The snapshot includes the entry.
                None if Some(Index(index)) <= covered => entries.clear(),
                None => {
                    damage = Some(format!("log entry {index} is lost"));
                    break;
                }
            }
        }
        // A log that was never compacted does not need the snapshot.
        if snapshot_damage.is_some() && entries.first().is_none_or(|it| it.index > Index(1)) {
            entries.clear();
            damage = snapshot_damage;
        }
        if self.head.may_be_stale {
            damage = Some("the group's latest writes to the write-ahead log are lost".to_owned());
        }
        let first = entries.first().map(|entry| entry.index);
        let salvage = Salvage {
            hard_state: self.head.hard_state.unwrap_or(HardState::LOST),
            has_snapshot: snapshot.is_some(),
            log: first.zip(entries.last().map(|entry| entry.index)),
        };
        let hard_state = salvage.hard_state;
        let is_complete = damage.is_none()
            && (salvage.has_snapshot, salvage.log) == (self.head.snapshot.is_some(), self.head.log);
        self.salvage = (!is_complete).then_some(salvage);
        Ok(Recovered {
            hard_state,
            snapshot,
            entries,
            damage,
            last_written: self.head.log.map_or(Index::ZERO, |(_, last)| last),
        })
    }

    fn load_snapshot(
        &mut self,
        segments: &mut Segments,
        files: &SnapshotFiles,
    ) -> Result<Option<Snapshot>, StorageError> {
        if self.head.snapshot.is_none() {
            return Ok(None);
        }
        let stored = self.read(MANIFEST, segments, |bytes| Some(wire::decode(bytes)))?;
        let stored = stored.transpose().map_err(undecodable)?;
        let stored = stored.ok_or_else(|| StorageError::Corrupt {
            subject: "the write-ahead log".to_owned(),
            detail: "the snapshot is lost".to_owned(),
        })?;
        files.load(self.snapshot.insert(stored)).map(Some)
    }

    /// See [`StorageEngine::verify`](smalti_consensus::storage::StorageEngine::verify).
    pub(super) fn verify(
        &self,
        at: VerifyCursor,
        segments: &mut Segments,
        files: &mut SnapshotFiles,
    ) -> Result<Verified, StorageError> {
        match at {
            _ if self.salvage.is_some() => Ok(Verified::default()),
            VerifyCursor::Entries(from) => self.verify_entries(from, segments),
            VerifyCursor::Snapshot(from) => self.verify_snapshot(from, segments, files),
        }
    }

    fn verify_entries(
        &self,
        from: Index,
        segments: &mut Segments,
    ) -> Result<Verified, StorageError> {
        segments.close_reading();
        let mut verified = Verified {
            next: Some(VerifyCursor::Snapshot(0)),
            ..Verified::default()
        };
        let indexes = self.head.log.iter();
        let indexes = indexes.flat_map(|(first, last)| from.max(*first).0..=last.0);
        for (count, index) in indexes.enumerate() {
            if verified.len >= VERIFY_LEN || count == VERIFY_ENTRIES {
                verified.next = Some(VerifyCursor::Entries(Index(index)));
                break;
            }
            let Some(len) = self.verify_record(Index(index), segments)? else {
                verified.damage = Some(Damage::Entries);
                break;
            };
            verified.len += len;
        }
        Ok(verified)
    }

    fn verify_snapshot(
        &self,
        from: u32,
        segments: &mut Segments,
        files: &mut SnapshotFiles,
    ) -> Result<Verified, StorageError> {
        let mut verified = Verified::default();
        let Some(snapshot) = &self.snapshot else {
            return Ok(verified);
        };
        let mut is_damaged = from == 0 && self.verify_record(MANIFEST, segments)?.is_none();
        for number in (from..).take_while(|_| snapshot.file.is_some()) {
            if verified.len >= VERIFY_LEN {
                verified.next = Some(VerifyCursor::Snapshot(number));
                break;
            }
            match files.read(snapshot, number as usize) {
                Ok(Some(chunk)) => verified.len += chunk.len() as u64,
                Ok(None) => break,
                Err(StorageError::Corrupt { .. }) => {
                    is_damaged = true;
                    break;
                }
                Err(error) => return Err(error),
            }
        }
        verified.damage = is_damaged.then_some(Damage::Snapshot);
        Ok(verified)
    }

    /// Returns the length of a live record, or `None` if it is damaged.
    fn verify_record(
        &self,
        key: Index,
        segments: &mut Segments,
    ) -> Result<Option<u64>, StorageError> {
        let Some(location) = self.records.get(&key) else {
            return Ok(None);
        };
        if segments.is_readable(*location) && self.read(key, segments, |_| Some(()))?.is_none() {
            segments.record_damage(location.segment);
            return Ok(None);
        }
        Ok(Some(location.extent.len.into()))
    }

    /// Reads a log entry. Returns `None` if it is damaged.
    fn read_entry(
        &self,
        index: Index,
        segments: &mut Segments,
        ahead: &mut ReadAhead,
    ) -> Result<Option<Entry>, StorageError> {
        let Some(location) = self.records.get(&index) else {
            return Ok(None);
        };
        let later = self.records.range(index.next()..).map(|(_, later)| *later);
        let payload = segments.read_ahead(*location, later, ahead);
        let payload = payload.map_err(|error| disk_error(&error, READING))?;
        let entry = payload.and_then(|payload| contents(&payload).map(stored::decode::<Entry>));
        let entry = entry.transpose().map_err(undecodable)?;
        Ok(entry.filter(|entry| match &entry.payload {
            _ if entry.index != index => false,
            Payload::Commands(batch) => batch.commands.is_well_formed(),
            _ => true,
        }))
    }

    fn read<T>(
        &self,
        key: Index,
        segments: &mut Segments,
        decode: impl FnOnce(&[u8]) -> Option<T>,
    ) -> Result<Option<T>, StorageError> {
        let Some(location) = self.records.get(&key) else {
            return Ok(None);
        };
        let payload = segments.read(*location);
        let payload = payload.map_err(|error| disk_error(&error, READING))?;
        Ok(payload.and_then(|payload| decode(contents(&payload)?)))
    }
}

fn undecodable(cause: WireDecodeError) -> StorageError {
    disk_error(&unknown_record(cause), READING)
}

/// Returns the entry or the manifest in the payload of a record.
fn contents(mut payload: &[u8]) -> Option<&[u8]> {
    wire::take::<WalRecord>(&mut payload).ok()?;
    Some(payload)
}
