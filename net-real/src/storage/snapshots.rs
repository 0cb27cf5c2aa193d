//! Stores the chunks of snapshots. A small snapshot is stored in its database row. A large snapshot
//! has its own file, so it does not enlarge the database and is not read when the database is
//! verified.
//!
//! A file is synced before the commit that refers to it, and is removed only after the commit that
//! replaces it. A crash can therefore leave an unreferenced file, but never a row whose file is
//! missing. Unreferenced files are removed when the store is opened.
//!
//! A download is written to an unreferenced file. If the member installs the snapshot, that file
//! becomes the snapshot's file, so each chunk is written only once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, GroupId};
use smalti_consensus::{Chunk, DownloadPart, Manifest, Position, Snapshot, StorageError};
use smalti_core::Bytes;
use smalti_core::runtime::Disk;

use super::guard::disk_error;
use super::snapshot_file::{
    ChunkExtent, GrowingFile, READING, SnapshotFile, missing, name_of, number_of,
};

/// The size in bytes above which a snapshot gets its own file, which costs three more syncs.
const ROW_LEN_MAX: u64 = 64 << 10;

/// The size in bytes up to which loading a snapshot reads its chunks. A member retains such a
/// snapshot in memory anyway.
const LOADED_LEN_MAX: u64 = 1 << 20;

/// The location of a chunk.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum StoredChunk {
    InRow(Bytes),
    InFile(ChunkExtent),
}

/// The row of a group's snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct StoredSnapshot {
    pub(super) manifest: Manifest,
    /// The number of the file, if the snapshot has one.
    pub(super) file: Option<u64>,
    /// The total size of the chunks in bytes.
    pub(super) len: u64,
    chunks: Vec<StoredChunk>,
}

/// A snapshot that is being written.
#[derive(Debug)]
pub(super) struct StagedSnapshot {
    pub(super) position: Position,
    chunks: BTreeMap<u32, StoredChunk>,
    len: u64,
    file: Option<GrowingFile>,
}

/// The file of a snapshot that is being downloaded.
#[derive(Debug)]
struct DownloadFile {
    group: GroupId,
    /// See [`DownloadPart::snapshot`].
    snapshot: (Position, Digest),
    file: GrowingFile,
}

/// The snapshot files of a data directory.
#[derive(Debug)]
pub(super) struct SnapshotFiles {
    disk: Arc<dyn Disk>,
    next_number: u64,
    /// The files to remove after the next commit.
    obsolete: Vec<u64>,
    downloads: Vec<DownloadFile>,
}

impl SnapshotFiles {
    /// Checks that the `used` files exist, and marks all other snapshot files as obsolete.
    pub(super) fn open(disk: Arc<dyn Disk>, used: &BTreeSet<u64>) -> Result<Self, StorageError> {
        let names = disk.list().map_err(|error| disk_error(&error, READING))?;
        let found: BTreeSet<u64> = names.iter().filter_map(|name| number_of(name)).collect();
        let files = Self {
            disk,
            next_number: found.last().map_or(0, |last| last.wrapping_add(1)),
            obsolete: found.difference(used).copied().collect(),
            downloads: Vec::new(),
        };
        match used.difference(&found).next() {
            Some(number) => Err(missing(&*files.disk, *number)),
            None => Ok(files),
        }
    }

    /// Returns the total size of the files with these numbers, in bytes.
    pub(super) fn total_len(&self, numbers: &BTreeSet<u64>) -> Result<u64, StorageError> {
        let lens = numbers
            .iter()
            .map(|number| self.disk.open(&name_of(*number))?.len());
        lens.sum::<Result<_, _>>()
            .map_err(|error| disk_error(&error, READING))
    }

    fn create(&mut self) -> Result<GrowingFile, StorageError> {
        let number = self.next_number;
        self.next_number = number.wrapping_add(1);
        GrowingFile::create(&*self.disk, number)
    }

    /// See [`Storage::write_download`](smalti_consensus::Storage::write_download).
    pub(super) fn write_download(
        &mut self,
        group: GroupId,
        part: &mut DownloadPart,
    ) -> Result<(), StorageError> {
        let snapshot = part.snapshot;
        let mut file = match self.take_download(group, |it| it == snapshot) {
            Some(file) => file,
            None => self.create()?,
        };
        for (_, chunk) in &mut part.chunks {
            let extent = file.add(chunk)?;
            *chunk = file.shared.chunk(extent);
        }
        self.downloads.push(DownloadFile {
            group,
            snapshot,
            file,
        });
        Ok(())
    }

    /// Removes the most recently written download of `group` that is in use and `matches`.
    fn take_download(
        &mut self,
        group: GroupId,
        matches: impl Fn((Position, Digest)) -> bool,
    ) -> Option<GrowingFile> {
        let is_wanted =
            |it: &DownloadFile| it.group == group && it.file.has_handles() && matches(it.snapshot);
        let index = self.downloads.iter().rposition(is_wanted)?;
        Some(self.downloads.remove(index).file)
    }

    /// Starts to stage a snapshot. If it was downloaded, it takes over the file of the download.
    pub(super) fn begin(&mut self, group: GroupId, position: Position) -> StagedSnapshot {
        StagedSnapshot {
            position,
            chunks: BTreeMap::new(),
            len: 0,
            file: self.take_download(group, |(downloaded, _)| downloaded == position),
        }
    }

    /// Adds a chunk to `staged`.
    pub(super) fn stage(
        &mut self,
        staged: &mut StagedSnapshot,
        number: u32,
        chunk: &Chunk,
    ) -> Result<(), StorageError> {
        staged.len += chunk.len_bytes();
        let chunk = match &mut staged.file {
            Some(file) => StoredChunk::InFile(file.add(chunk)?),
            None if staged.len <= ROW_LEN_MAX => StoredChunk::InRow(chunk.read()?),
            None => StoredChunk::InFile(staged.file.insert(self.create()?).add(chunk)?),
        };
        staged.chunks.insert(number, chunk);
        Ok(())
    }

    /// Makes the file of `staged` durable, and returns the row that refers to it. All chunks of
    /// `manifest` must have been staged.
    pub(super) fn complete(
        mut staged: StagedSnapshot,
        manifest: &Manifest,
    ) -> Result<StoredSnapshot, StorageError> {
        // The commit lets the member compact its log, so the chunks must survive a power loss.
        if let Some(file) = &mut staged.file {
            file.sync()?;
        }
        let chunks = staged.chunks.into_values().take(manifest.chunks.len());
        Ok(StoredSnapshot {
            manifest: manifest.clone(),
            file: staged.file.map(|file| file.number),
            len: staged.len,
            chunks: chunks.collect(),
        })
    }

    /// Returns all chunks of `snapshot`. The chunks of a large snapshot are not read.
    pub(super) fn load(&self, snapshot: &StoredSnapshot) -> Result<Snapshot, StorageError> {
        let mut chunks = self.open_chunks(snapshot.file, &snapshot.chunks)?;
        if snapshot.len <= LOADED_LEN_MAX {
            for chunk in &mut chunks {
                *chunk = Chunk::Memory(chunk.read()?);
            }
        }
        let manifest = snapshot.manifest.clone();
        Ok(Snapshot { manifest, chunks })
    }

    /// Reads and verifies one chunk. Returns `None` if `snapshot` has no such chunk.
    pub(super) fn read(
        &self,
        snapshot: &StoredSnapshot,
        number: usize,
    ) -> Result<Option<Bytes>, StorageError> {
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
            (StoredChunk::InRow(bytes), _) => Ok(Chunk::Memory(bytes.clone())),
            (StoredChunk::InFile(extent), Some(file)) => Ok(file.chunk(*extent)),
            (StoredChunk::InFile(_), None) => Err(missing(&*self.disk, 0)),
        };
        chunks.iter().map(open).collect()
    }

    /// Schedules the removal of a file for after the next commit.
    pub(super) fn discard(&mut self, file: Option<u64>) {
        self.obsolete.extend(file);
    }

    /// Abandons a snapshot that was being written.
    pub(super) fn abandon(&mut self, staged: Option<StagedSnapshot>) {
        self.discard(staged.and_then(|it| Some(it.file?.number)));
    }

    /// Removes the discarded files and the abandoned downloads. No durable row may refer to them.
    pub(super) fn remove_obsolete(&mut self) -> Result<(), StorageError> {
        let abandoned = self.downloads.extract_if(.., |it| !it.file.has_handles());
        self.obsolete.extend(abandoned.map(|it| it.file.number));
        for number in std::mem::take(&mut self.obsolete) {
            let removed = self.disk.remove(&name_of(number));
            removed.map_err(|error| disk_error(&error, "removing a snapshot"))?;
        }
        Ok(())
    }
}
