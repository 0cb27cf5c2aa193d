//! One snapshot file, which is a sequence of chunks without any framing.

use std::any::Any;
use std::io;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smalti_base::id::Digest;
use smalti_consensus::{Chunk, ChunkHandle, StorageError};
use smalti_core::Bytes;
use smalti_core::runtime::{Disk, DiskFile};

use super::guard::disk_error;

/// The number of bytes after which a growing file is synced. One sync of the whole file would delay
/// the writes of all groups for seconds.
const UNSYNCED_LEN_MAX: u64 = 4 << 20;

const WRITING: &str = "writing a snapshot";
pub(super) const READING: &str = "reading a snapshot";

/// The location of a chunk in its file.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct ChunkExtent {
    offset: u64,
    len: u32,
    checksum: [u8; 8],
}

/// An open snapshot file, which the handles of its chunks share.
#[derive(Debug)]
pub(super) struct SnapshotFile {
    file: Arc<dyn DiskFile>,
    /// A description of the file for error messages.
    description: String,
}

impl SnapshotFile {
    pub(super) fn open(disk: &dyn Disk, number: u64) -> Result<Arc<Self>, StorageError> {
        let description = describe(disk, number);
        match disk.open(&name_of(number)) {
            Ok(file) => Ok(Arc::new(Self { file, description })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(missing(disk, number)),
            Err(error) => Err(disk_error(&error, READING)),
        }
    }

    /// Returns a handle for the chunk at `extent`.
    pub(super) fn chunk(self: &Arc<Self>, extent: ChunkExtent) -> Chunk {
        let file = Arc::clone(self);
        Chunk::Stored(Arc::new(FileChunk { file, extent }))
    }
}

#[derive(Debug)]
struct FileChunk {
    file: Arc<SnapshotFile>,
    extent: ChunkExtent,
}

impl ChunkHandle for FileChunk {
    fn len_bytes(&self) -> u64 {
        self.extent.len.into()
    }

    fn read(&self) -> Result<Bytes, StorageError> {
        let (offset, mut bytes) = (self.extent.offset, vec![0; self.extent.len as usize]);
        let detail = match self.file.file.read_at(offset, &mut bytes) {
            Ok(()) if checksum(&bytes) == self.extent.checksum => return Ok(bytes.into()),
            Ok(()) => format!("the checksum at offset {offset} does not match"),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => "it is truncated".into(),
            Err(error) => return Err(disk_error(&error, READING)),
        };
        let subject = self.file.description.clone();
        Err(StorageError::Corrupt { subject, detail })
    }
}

/// A snapshot file that is being written. Chunks are only appended, so handles remain valid.
#[derive(Debug)]
pub(super) struct GrowingFile {
    pub(super) number: u64,
    pub(super) shared: Arc<SnapshotFile>,
    len: u64,
    synced_len: u64,
}

impl GrowingFile {
    pub(super) fn create(disk: &dyn Disk, number: u64) -> Result<Self, StorageError> {
        let file = disk
            .create(&name_of(number))
            .map_err(|error| disk_error(&error, WRITING))?;
        let description = describe(disk, number);
        let shared = Arc::new(SnapshotFile { file, description });
        Ok(Self {
            number,
            shared,
            len: 0,
            synced_len: 0,
        })
    }

    /// Returns whether any handle refers to this file.
    pub(super) fn has_handles(&self) -> bool {
        Arc::strong_count(&self.shared) > 1
    }

    /// Returns the location of `chunk`, after appending it unless it is already in this file.
    pub(super) fn add(&mut self, chunk: &Chunk) -> Result<ChunkExtent, StorageError> {
        if let Chunk::Stored(handle) = chunk
            && let Some(chunk) = (&**handle as &dyn Any).downcast_ref::<FileChunk>()
            && Arc::ptr_eq(&chunk.file, &self.shared)
        {
            return Ok(chunk.extent);
        }
        let appended = self.append(&chunk.read()?);
        let extent = appended.map_err(|error| disk_error(&error, WRITING))?;
        if self.len - self.synced_len >= UNSYNCED_LEN_MAX {
            self.sync()?;
        }
        Ok(extent)
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<ChunkExtent> {
        let extent = ChunkExtent {
            offset: self.len,
            len: u32::try_from(bytes.len()).map_err(io::Error::other)?,
            checksum: checksum(bytes),
        };
        self.shared.file.write_at(extent.offset, bytes)?;
        self.len += u64::from(extent.len);
        Ok(extent)
    }

    pub(super) fn sync(&mut self) -> Result<(), StorageError> {
        self.synced_len = self.len;
        let synced = self.shared.file.sync();
        synced.map_err(|error| disk_error(&error, WRITING))
    }
}

/// Returns the error for a file that a row refers to, but that does not exist.
pub(super) fn missing(disk: &dyn Disk, number: u64) -> StorageError {
    StorageError::Corrupt {
        subject: describe(disk, number),
        detail: "it is missing".to_owned(),
    }
}

fn describe(disk: &dyn Disk, number: u64) -> String {
    format!("{} in {}", name_of(number), disk.describe())
}

pub(super) fn name_of(number: u64) -> String {
    format!("node.snapshot.{number}")
}

pub(super) fn number_of(name: &str) -> Option<u64> {
    let number = name.strip_prefix("node.snapshot.")?.parse().ok()?;
    (name_of(number) == name).then_some(number)
}

fn checksum(bytes: &[u8]) -> [u8; 8] {
    Digest::of("smalti snapshot file", &[bytes])
        .as_bytes()
        .as_chunks()
        .0[0]
}
