//! The stored state of one group, and the records that its writes produce.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use bytes::{BufMut, BytesMut};
use smalti_base::id::GroupId;
use smalti_base::wire;
use smalti_consensus::raft::LogMetadata;
use smalti_consensus::{Entry, Index, Manifest, Payload, StorageError, Write};

use super::READING;
use super::format::{Head, MANIFEST, SnapshotHead, WalPosition, WalRecord, encode};
use super::segments::{Location, Segments};
use crate::store::files::disk_error;
use crate::store::snapshots::{SnapshotFiles, StagedSnapshot, StoredSnapshot};

/// A group's state, including the effects of unsynced writes.
pub(super) struct StoredGroup {
    id: GroupId,
    pub(super) head: Head,
    metadata: LogMetadata,
    /// The locations of the live records. A damaged record has none.
    pub(super) records: BTreeMap<Index, Location>,
    /// The snapshot, once it has been loaded or written.
    pub(super) snapshot: Option<StoredSnapshot>,
    staged: Option<StagedSnapshot>,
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
            records,
            snapshot: None,
            staged: None,
        }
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
            self.put(entry.index, origin, segments, |out| encode(entry, out));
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
        if let Some(replaced) = self.records.insert(key, location) {
            segments.release(replaced);
        }
    }

    fn release(&mut self, keys: impl RangeBounds<Index> + Clone, segments: &mut Segments) {
        while let Some((&key, &location)) = self.records.range(keys.clone()).next() {
            self.records.remove(&key);
            segments.release(location);
        }
    }

    /// Appends a live record again, so that its segment can be removed. Returns `false` if the
    /// record is damaged, in which case the group cannot be loaded until the record is obsolete.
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

    /// Reads the manifest. Returns `None` if it is damaged.
    pub(super) fn read_snapshot(
        &self,
        segments: &mut Segments,
    ) -> Result<Option<StoredSnapshot>, StorageError> {
        self.read(MANIFEST, segments, |bytes| wire::decode(bytes).ok())
    }

    /// Reads a log entry. Returns `None` if it is damaged.
    pub(super) fn read_entry(
        &self,
        index: Index,
        segments: &mut Segments,
    ) -> Result<Option<Entry>, StorageError> {
        let entry = self.read(index, segments, |bytes| wire::decode::<Entry>(bytes).ok())?;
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
        Ok(payload.and_then(|payload| {
            let mut rest = &payload[..];
            wire::take::<WalRecord>(&mut rest).ok()?;
            decode(rest)
        }))
    }
}
