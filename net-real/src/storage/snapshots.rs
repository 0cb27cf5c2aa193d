//! Stores the chunks of snapshots. A small snapshot is stored in its database row. A large snapshot
//! has its own file, so it does not enlarge the database and is not read when the database is
//! verified.
//!
//! A file is synced before the commit that refers to it, and is removed only after the commit that
//! replaces it. A crash can therefore leave an unreferenced file, but never a row whose file is
//! missing. Unreferenced files are removed when the store is opened.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smalti_base::id::Digest;
use smalti_consensus::{Manifest, Position, StorageError};
use smalti_core::Bytes;
use smalti_core::runtime::{Disk, DiskFile};

use super::guard::disk_error;

/// The size in bytes above which a snapshot gets its own file, which costs three more syncs.
const ROW_LEN_MAX: u64 = 64 << 10;

/// The number of bytes after which a growing file is synced. One sync of the whole file would delay
/// the writes of all groups for seconds.
const UNSYNCED_LEN_MAX: u64 = 4 << 20;

const WRITING: &str = "writing a snapshot";
const READING: &str = "reading a snapshot";

/// The location of a chunk.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum StoredChunk {
    InRow(Bytes),
    InFile {
        offset: u64,
        len: u32,
        checksum: [u8; 8],
    },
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

#[derive(Debug)]
struct GrowingFile {
    number: u64,
    file: Arc<dyn DiskFile>,
    len: u64,
    synced_len: u64,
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
    /// The files to remove after the next commit.
    obsolete: Vec<u64>,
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
        };
        match used.difference(&found).next() {
            Some(missing) => Err(files.damaged(*missing, "it is missing")),
            None => Ok(files),
        }
    }

    /// Adds a chunk to `staged`.
    pub(super) fn stage(
        &mut self,
        staged: &mut StagedSnapshot,
        number: u32,
        bytes: &Bytes,
    ) -> Result<(), StorageError> {
        staged.len += bytes.len() as u64;
        let chunk = if staged.len <= ROW_LEN_MAX {
            StoredChunk::InRow(bytes.clone())
        } else {
            let appended = self.append(&mut staged.file, bytes);
            appended.map_err(|error| disk_error(&error, WRITING))?
        };
        staged.chunks.insert(number, chunk);
        Ok(())
    }

    fn append(&mut self, file: &mut Option<GrowingFile>, bytes: &[u8]) -> io::Result<StoredChunk> {
        let file = match file {
            Some(file) => file,
            None => {
                let number = self.next_number;
                self.next_number = number.wrapping_add(1);
                file.insert(GrowingFile {
                    number,
                    file: self.disk.create(&name_of(number))?,
                    len: 0,
                    synced_len: 0,
                })
            }
        };
        let (offset, len) = (
            file.len,
            u32::try_from(bytes.len()).map_err(io::Error::other)?,
        );
        file.file.write_at(offset, bytes)?;
        file.len += u64::from(len);
        if file.len - file.synced_len >= UNSYNCED_LEN_MAX {
            file.file.sync()?;
            file.synced_len = file.len;
        }
        let checksum = checksum(bytes);
        Ok(StoredChunk::InFile {
            offset,
            len,
            checksum,
        })
    }

    /// Makes the file of `staged` durable, and returns the row that refers to it. All chunks of
    /// `manifest` must have been staged.
    pub(super) fn complete(
        staged: StagedSnapshot,
        manifest: &Manifest,
    ) -> Result<StoredSnapshot, StorageError> {
        // The commit lets the member compact its log, so the chunks must survive a power loss.
        if let Some(GrowingFile { file, .. }) = &staged.file {
            file.sync().map_err(|error| disk_error(&error, WRITING))?;
        }
        let chunks = staged.chunks.into_values().take(manifest.chunks.len());
        Ok(StoredSnapshot {
            manifest: manifest.clone(),
            file: staged.file.map(|file| file.number),
            len: staged.len,
            chunks: chunks.collect(),
        })
    }

    /// Reads and verifies up to `count` chunks, starting at `first`.
    pub(super) fn read(
        &self,
        snapshot: &StoredSnapshot,
        first: usize,
        count: usize,
    ) -> Result<Vec<Bytes>, StorageError> {
        let number = snapshot.file.unwrap_or_default();
        let failed = |error: io::Error| match error.kind() {
            io::ErrorKind::NotFound => self.damaged(number, "it is missing"),
            io::ErrorKind::UnexpectedEof => self.damaged(number, "it is truncated"),
            _ => disk_error(&error, READING),
        };
        // The file is not held open, because a node can have hundreds of groups.
        let file = snapshot.file.map(|it| self.disk.open(&name_of(it)));
        let file = file.transpose().map_err(failed)?;
        let read = |chunk: &StoredChunk| match (chunk, &file) {
            (StoredChunk::InRow(bytes), _) => Ok(bytes.clone()),
            (StoredChunk::InFile { .. }, None) => Err(self.damaged(number, "it is missing")),
            (
                StoredChunk::InFile {
                    offset,
                    len,
                    checksum: sum,
                },
                Some(file),
            ) => {
                let mut bytes = vec![0; *len as usize];
                file.read_at(*offset, &mut bytes).map_err(failed)?;
                if checksum(&bytes) != *sum {
                    let how = format!("the checksum at offset {offset} does not match");
                    return Err(self.damaged(number, how));
                }
                Ok(bytes.into())
            }
        };
        let chunks = snapshot.chunks.get(first..).unwrap_or_default();
        chunks.iter().take(count).map(read).collect()
    }

    /// Schedules the removal of a file for after the next commit.
    pub(super) fn discard(&mut self, file: Option<u64>) {
        self.obsolete.extend(file);
    }

    /// Abandons a snapshot that was being written.
    pub(super) fn abandon(&mut self, staged: Option<StagedSnapshot>) {
        self.discard(staged.and_then(|it| Some(it.file?.number)));
    }

    /// Removes the discarded files. No durable row may refer to them.
    pub(super) fn remove_obsolete(&mut self) -> Result<(), StorageError> {
        for number in std::mem::take(&mut self.obsolete) {
            let removed = self.disk.remove(&name_of(number));
            removed.map_err(|error| disk_error(&error, "removing a snapshot"))?;
        }
        Ok(())
    }

    fn damaged(&self, number: u64, how: impl Into<String>) -> StorageError {
        StorageError::Corrupt {
            subject: format!("{} in {}", name_of(number), self.disk.describe()),
            detail: how.into(),
        }
    }
}

fn name_of(number: u64) -> String {
    format!("node.snapshot.{number}")
}

fn number_of(name: &str) -> Option<u64> {
    let number = name.strip_prefix("node.snapshot.")?.parse().ok()?;
    (name_of(number) == name).then_some(number)
}

fn checksum(bytes: &[u8]) -> [u8; 8] {
    Digest::of("smalti snapshot file", &[bytes])
        .as_bytes()
        .as_chunks()
        .0[0]
}
