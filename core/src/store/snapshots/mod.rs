//! Stores the chunks of snapshots. A small snapshot is stored in the write-ahead log, together with
//! its manifest. A large snapshot has its own file, which cleaning never has to copy.
//!
//! A file is synced before the commit that refers to it, and is removed only after the commit that
//! replaces it. A crash can therefore leave an unreferenced file, but never a manifest whose file
//! is missing. Unreferenced files are removed when the store is opened.
//!
//! A download is written to an unreferenced file. If the member installs the snapshot, that file
//! becomes the snapshot's file, so each chunk is written only once. Otherwise, the file is removed
//! without a commit, like that of any other incomplete snapshot.

mod file;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, GroupId};
use smalti_base::mutant;
use smalti_consensus::ids::Position;
use smalti_consensus::storage::{Chunk, DownloadPart, Manifest, Snapshot, StorageError};

use self::file::{GrowingFile, SnapshotFile, missing, name_of, number_of};
use super::files::{disk_error, remove_if_present};
use super::records::Extent;
use crate::runtime::Disk;

/// The size in bytes above which a snapshot gets its own file, which costs three more syncs.
const INLINE_LEN_MAX: u64 = 64 << 10;

/// The size in bytes up to which loading a snapshot reads its chunks. A member retains such a
/// snapshot in memory anyway.
const LOADED_LEN_MAX: u64 = 1 << 20;

/// The location of a chunk.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum StoredChunk {
    Inline(Bytes),
    InFile(Extent),
}

/// The record of a group's snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StoredSnapshot {
    #[serde(with = "smalti_consensus::stored")]
    pub(super) manifest: Manifest,
    /// The number of the file, if the snapshot has one.
    pub(super) file: Option<u64>,
    chunks: Vec<StoredChunk>,
}

/// A snapshot that is being written.
#[derive(Debug)]
pub(super) struct StagedSnapshot {
    pub(super) position: Position,
    chunks: BTreeMap<u32, StoredChunk>,
    pub(super) len: u64,
    file: Option<u64>,
}

impl StagedSnapshot {
    pub(super) const fn new(position: Position) -> Self {
        Self {
            position,
            chunks: BTreeMap::new(),
            len: 0,
            file: None,
        }
    }
}

/// The snapshot files of a data directory.
#[derive(Debug)]
pub(super) struct SnapshotFiles {
    disk: Arc<dyn Disk>,
    next_number: u64,
    /// The files that are not durable yet.
    growing: BTreeMap<u64, GrowingFile>,
    /// The growing files that hold downloads, each with its group and its
    /// [snapshot](DownloadPart::snapshot).
    downloads: BTreeMap<u64, (GroupId, (Position, Digest))>,
    /// The growing files to which the next commit refers.
    completed: BTreeSet<u64>,
    /// The files to remove after the next commit.
    obsolete: Vec<u64>,
    /// The lengths of the files that were in use when the store was opened.
    initial_lens: BTreeMap<u64, u64>,
}

impl SnapshotFiles {
    /// Marks the snapshot files among `names` as obsolete, except for the `used` ones.
    pub(super) fn new(disk: Arc<dyn Disk>, names: &[String], used: &BTreeSet<u64>) -> Self {
        let found: BTreeSet<u64> = names.iter().filter_map(|name| number_of(name)).collect();
        let last = found.last().max(used.last());
        // Loading a group reports the errors of its file.
        let measure = |number: &u64| {
            let file = disk.open(&name_of(*number)).ok()?;
            Some((*number, file.len().ok()?))
        };
        Self {
            initial_lens: found.intersection(used).filter_map(measure).collect(),
            disk,
            next_number: last.map_or(0, |last| last.wrapping_add(1)),
            growing: BTreeMap::new(),
            downloads: BTreeMap::new(),
            completed: BTreeSet::new(),
            obsolete: found.difference(used).copied().collect(),
        }
    }

    /// Returns the length in bytes that the file `number` had when the store was opened.
    pub(super) fn initial_len(&self, number: u64) -> u64 {
        self.initial_lens.get(&number).copied().unwrap_or(0)
    }

    /// Cancels the removal of the files that are currently obsolete.
    pub(super) fn retain_obsolete(&mut self) {
        self.obsolete.clear();
    }

    // ---- Writing ----

    /// Returns the growing file `number`, after selecting a new number if it is `None`.
    fn growing(&mut self, number: &mut Option<u64>) -> (u64, &mut GrowingFile) {
        let number = *number.get_or_insert_with(|| {
            let number = self.next_number;
            self.next_number = number.wrapping_add(1);
            number
        });
        let file = self.growing.entry(number);
        (number, file.or_insert_with(|| GrowingFile::new(number)))
    }

    /// See
    /// [`StorageEngine::write_download`](smalti_consensus::storage::StorageEngine::write_download).
    pub(super) fn write_download(
        &mut self,
        group: GroupId,
        part: &mut DownloadPart,
    ) -> Result<(), StorageError> {
        let failed = |error| disk_error(&error, "writing a snapshot");
        let download = (group, part.snapshot);
        let disk = self.disk.clone();
        let mut continued = self.downloads.iter().find_map(|(number, other)| {
            let is_continued = *other == download && self.growing.get(number)?.has_handles();
            is_continued.then_some(*number)
        });
        let (number, _) = self.growing(&mut continued);
        self.downloads.insert(number, download);
        let (_, file) = self.growing(&mut continued);
        let written = file.open(&*disk).map_err(failed).and_then(|shared| {
            for (_, chunk) in &mut part.chunks {
                if file.find(chunk).is_none() {
                    *chunk = shared.chunk(file.append(&chunk.read()?));
                }
            }
            file.write(&*disk, false).map_err(failed)
        });
        if !matches!(written, Ok(()) | Err(StorageError::Disk { .. })) {
            self.remove_incomplete(number);
        }
        written
    }

    /// Returns the file that has `chunk` and that `staged` uses or can take over from a download,
    /// and the chunk's location.
    fn find(&self, staged: Option<&StagedSnapshot>, chunk: &Chunk) -> Option<(u64, Extent)> {
        let find = |number: &u64| Some((*number, self.growing.get(number)?.find(chunk)?));
        match staged.and_then(|staged| staged.file) {
            Some(number) => find(&number),
            None => self.downloads.keys().find_map(find),
        }
    }

    /// Reads `chunk` into memory if staging it requires a copy.
    pub(super) fn prepare(
        &self,
        staged: Option<&StagedSnapshot>,
        chunk: &mut Chunk,
    ) -> Result<(), StorageError> {
        if self.find(staged, chunk).is_none() {
            *chunk = Chunk::Memory(chunk.read()?);
        }
        Ok(())
    }

    /// Adds a [prepared](Self::prepare) chunk to `staged`.
    pub(super) fn stage(&mut self, staged: &mut StagedSnapshot, number: u32, chunk: &Chunk) {
        staged.len += chunk.len_bytes();
        let stored = if let Some((file, extent)) = self.find(Some(staged), chunk) {
            self.downloads.remove(&file);
            staged.file = Some(file);
            StoredChunk::InFile(extent)
        } else {
            let bytes = chunk.in_memory().expect("the chunk was prepared");
            if staged.file.is_none() && staged.len <= INLINE_LEN_MAX {
                StoredChunk::Inline(bytes.clone())
            } else {
                StoredChunk::InFile(self.growing(&mut staged.file).1.append(bytes))
            }
        };
        staged.chunks.insert(number, stored);
    }

    /// Returns the record of `staged`, whose file is durable after the next [`sync`](Self::sync).
    /// All chunks of `manifest` must have been staged.
    pub(super) fn complete(
        &mut self,
        staged: StagedSnapshot,
        manifest: &Manifest,
    ) -> StoredSnapshot {
        self.completed.extend(staged.file);
        let chunks = staged.chunks.into_values().take(manifest.chunks.len());
        StoredSnapshot {
            manifest: manifest.clone(),
            file: staged.file,
            chunks: chunks.collect(),
        }
    }

    /// Writes the staged chunks, and makes the completed files durable. Can be repeated after an
    /// error.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        for number in self.abandoned_downloads().collect::<Vec<_>>() {
            self.remove_incomplete(number);
        }
        for (number, file) in &mut self.growing {
            file.write(&*self.disk, self.completed.contains(number))?;
        }
        for number in std::mem::take(&mut self.completed) {
            self.growing.remove(&number);
        }
        Ok(())
    }

    // ---- Reading ----

    /// Returns all chunks of `snapshot`. The chunks of a large snapshot are not read.
    pub(super) fn load(&self, snapshot: &StoredSnapshot) -> Result<Snapshot, StorageError> {
        let mut chunks = self.open_chunks(snapshot.file, &snapshot.chunks)?;
        if snapshot.manifest.len <= LOADED_LEN_MAX {
            for chunk in &mut chunks {
                *chunk = Chunk::Memory(chunk.read()?);
            }
        }
        let manifest = snapshot.manifest.clone();
        Ok(Snapshot { manifest, chunks })
    }

    /// Reads and verifies one chunk. Returns `None` if `snapshot` has no such chunk.
    pub(super) fn read(
        &mut self,
        snapshot: &StoredSnapshot,
        number: usize,
    ) -> Result<Option<Bytes>, StorageError> {
        if let Some(file) = snapshot.file.and_then(|file| self.growing.get_mut(&file)) {
            let written = file.write(&*self.disk, false);
            written.map_err(|error| disk_error(&error, "writing a snapshot"))?;
        }
        let wanted = snapshot.chunks.get(number..=number).unwrap_or_default();
        let chunks = self.open_chunks(snapshot.file, wanted)?;
        chunks.first().map(Chunk::read).transpose()
    }

    /// Returns handles for `chunks`. The file is open only while the handles exist, because a node
    /// can have hundreds of groups.
    fn open_chunks(
        &self,
        file: Option<u64>,
        chunks: &[StoredChunk],
    ) -> Result<Vec<Chunk>, StorageError> {
        let file = file
            .map(|number| SnapshotFile::open(&*self.disk, number))
            .transpose()?;
        let open = |chunk: &StoredChunk| match (chunk, &file) {
            (StoredChunk::Inline(bytes), _) => Ok(Chunk::Memory(bytes.clone())),
            (StoredChunk::InFile(extent), Some(file)) => Ok(file.chunk(*extent)),
            (StoredChunk::InFile(_), None) => Err(missing(&*self.disk, 0)),
        };
        chunks.iter().map(open).collect()
    }

    // ---- Removing ----

    /// Schedules the removal of a file for after the next commit.
    pub(super) fn discard(&mut self, file: Option<u64>) {
        if let Some(number) = file {
            self.growing.remove(&number);
            self.downloads.remove(&number);
            self.obsolete.push(number);
        }
    }

    /// Removes the file of an incomplete snapshot, to which no manifest refers.
    ///
    /// Liveness: the next commit may need the space, so the removal must not wait for it.
    fn remove_incomplete(&mut self, number: u64) {
        self.growing.remove(&number);
        self.downloads.remove(&number);
        if remove_if_present(&*self.disk, &name_of(number)).is_err() {
            self.obsolete.push(number);
        }
    }

    /// Abandons a snapshot that was being written.
    pub(super) fn abandon(&mut self, staged: Option<StagedSnapshot>) {
        match staged.and_then(|staged| staged.file) {
            Some(number) if !mutant!(AbandonedSnapshotAwaitsCommit) => {
                self.remove_incomplete(number);
            }
            file => self.discard(file),
        }
    }

    /// Discards the downloads of a group that the node has left.
    pub(super) fn discard_downloads(&mut self, group: &GroupId) {
        let downloads = self.downloads.iter().filter(|(_, (of, _))| of == group);
        let numbers: Vec<u64> = downloads.map(|(number, _)| *number).collect();
        for number in numbers {
            self.discard(Some(number));
        }
    }

    fn abandoned_downloads(&self) -> impl Iterator<Item = u64> {
        let is_used = |number| {
            self.growing
                .get(&number)
                .is_some_and(GrowingFile::has_handles)
        };
        self.downloads
            .keys()
            .copied()
            .filter(move |number| !is_used(*number))
    }

    /// Returns whether the next commit lets any file be removed.
    pub(super) fn has_garbage(&self) -> bool {
        !self.obsolete.is_empty() || self.abandoned_downloads().next().is_some()
    }

    /// Removes a discarded file before the next commit. No restart may load its snapshot.
    pub(super) fn remove_early(&self, number: u64) -> io::Result<()> {
        remove_if_present(&*self.disk, &name_of(number))
    }

    /// Removes the discarded files. No durable manifest may refer to them.
    pub(super) fn remove_obsolete(&mut self) -> io::Result<()> {
        while let Some(number) = self.obsolete.last() {
            remove_if_present(&*self.disk, &name_of(*number))?;
            self.obsolete.pop();
        }
        Ok(())
    }
}
