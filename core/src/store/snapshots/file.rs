//! One snapshot file, whose records are the chunks.

use std::any::Any;
use std::io;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use smalti_consensus::storage::{Chunk, ChunkHandle, StorageError};

use crate::runtime::{Disk, DiskFile};
use crate::store::files::{create_empty, disk_error, warn_damaged};
use crate::store::records::{Extent, FileId, FileKind, RecordWriter};

/// The number of bytes after which a growing file is synced. One sync of the whole file would delay
/// the writes of all groups for seconds.
const UNSYNCED_LEN_MAX: u64 = 4 << 20;

const READING: &str = "reading a snapshot";

/// An open snapshot file, which the handles of its chunks share.
#[derive(Debug)]
pub(super) struct SnapshotFile {
    file: Arc<dyn DiskFile>,
    number: u64,
    /// A description of the file for error messages.
    description: String,
}

impl SnapshotFile {
    pub(super) fn open(disk: &dyn Disk, number: u64) -> Result<Arc<Self>, StorageError> {
        match disk.open(&name_of(number)) {
            Ok(file) => Ok(Self::new(disk, number, file)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(missing(disk, number)),
            Err(error) => Err(disk_error(&error, READING)),
        }
    }

    fn new(disk: &dyn Disk, number: u64, file: Arc<dyn DiskFile>) -> Arc<Self> {
        Arc::new(Self {
            file,
            number,
            description: describe(disk, number),
        })
    }

    /// Returns a handle for the chunk at `extent`.
    pub(super) fn chunk(self: &Arc<Self>, extent: Extent) -> Chunk {
        let file = Arc::clone(self);
        Chunk::Stored(Arc::new(FileChunk { file, extent }))
    }
}

#[derive(Debug)]
struct FileChunk {
    file: Arc<SnapshotFile>,
    extent: Extent,
}

impl ChunkHandle for FileChunk {
    fn len_bytes(&self) -> u64 {
        self.extent.payload_len()
    }

    fn read(&self) -> Result<Bytes, StorageError> {
        let file = &self.file;
        let read = file_id(file.number).read_record(&*file.file, self.extent);
        let bytes = read.map_err(|error| disk_error(&error, READING))?;
        bytes.ok_or_else(|| {
            tracing::warn!(file = file.description, "a file is damaged or missing");
            StorageError::Corrupt {
                subject: file.description.clone(),
                detail: format!("the chunk at offset {} is lost", self.extent.position),
            }
        })
    }
}

/// A snapshot file that is being written. Chunks are only appended, so handles remain valid.
#[derive(Debug)]
pub(super) struct GrowingFile {
    number: u64,
    /// The file, once it has been created.
    shared: Option<Arc<SnapshotFile>>,
    writer: RecordWriter,
}

impl GrowingFile {
    pub(super) fn new(number: u64) -> Self {
        Self {
            number,
            shared: None,
            writer: RecordWriter::new(file_id(number)),
        }
    }

    /// Returns the file, and creates it if necessary.
    pub(super) fn open(&mut self, disk: &dyn Disk) -> io::Result<Arc<SnapshotFile>> {
        if let Some(shared) = &self.shared {
            return Ok(shared.clone());
        }
        let file = create_empty(disk, &name_of(self.number))?;
        let shared = SnapshotFile::new(disk, self.number, file);
        Ok(self.shared.insert(shared).clone())
    }

    /// Returns whether any handle refers to this file.
    pub(super) fn has_handles(&self) -> bool {
        let shared = self.shared.as_ref();
        shared.is_some_and(|shared| Arc::strong_count(shared) > 1)
    }

    /// Returns the location of `chunk` if it is in this file.
    pub(super) fn find(&self, chunk: &Chunk) -> Option<Extent> {
        let Chunk::Stored(handle) = chunk else {
            return None;
        };
        let chunk = (&**handle as &dyn Any).downcast_ref::<FileChunk>()?;
        Arc::ptr_eq(&chunk.file, self.shared.as_ref()?).then_some(chunk.extent)
    }

    /// Adds a chunk, which is readable after the next [`write`](Self::write).
    pub(super) fn append(&mut self, bytes: &[u8]) -> Extent {
        self.writer.append(|out| out.put_slice(bytes))
    }

    /// Writes the added chunks, and makes them durable if `sync` is set. Can be repeated after an
    /// error.
    pub(super) fn write(&mut self, disk: &dyn Disk, sync: bool) -> io::Result<()> {
        let shared = self.open(disk)?;
        if sync || self.writer.unsynced_len() >= UNSYNCED_LEN_MAX {
            self.writer.sync(&*shared.file)
        } else {
            self.writer.flush(&*shared.file)
        }
    }
}

/// Returns the error for a file that a manifest refers to, but that does not exist.
pub(super) fn missing(disk: &dyn Disk, number: u64) -> StorageError {
    warn_damaged(disk, &name_of(number));
    StorageError::Corrupt {
        subject: describe(disk, number),
        detail: "it is missing".to_owned(),
    }
}

fn describe(disk: &dyn Disk, number: u64) -> String {
    format!("{} in {}", name_of(number), disk.describe())
}

const fn file_id(number: u64) -> FileId {
    FileId {
        kind: FileKind::Snapshot,
        number,
    }
}

pub(super) fn name_of(number: u64) -> String {
    format!("snapshot-{number}")
}

pub(super) fn number_of(name: &str) -> Option<u64> {
    let number = name.strip_prefix("snapshot-")?.parse().ok()?;
    (name_of(number) == name).then_some(number)
}
