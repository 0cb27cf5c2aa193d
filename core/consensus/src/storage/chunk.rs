//! The chunks of a snapshot, which are either in memory or in a file of the store.

use std::any::Any;
use std::fmt;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use smalti_base::id::Digest;

use super::error::{RestoreError, StorageError};

/// A store's reference to a chunk on disk. The chunk remains readable while the handle exists.
pub trait ChunkHandle: Any + fmt::Debug + Send + Sync {
    /// Returns the size of the chunk in bytes.
    fn len_bytes(&self) -> u64;

    /// Reads the chunk. This method blocks.
    ///
    /// # Errors
    ///
    /// Fails if the chunk cannot be read or is corrupt.
    fn read(&self) -> Result<Bytes, StorageError>;
}

/// One chunk of a snapshot. Cloning is cheap.
#[derive(Clone, Debug)]
pub enum Chunk {
    /// The contents are in memory.
    Memory(Bytes),
    /// The contents are on disk. Two such chunks are equal if they share their handle.
    Stored(Arc<dyn ChunkHandle>),
}

impl Chunk {
    /// Returns the size of the chunk in bytes.
    #[must_use]
    pub fn len_bytes(&self) -> u64 {
        match self {
            Self::Memory(bytes) => bytes.len() as u64,
            Self::Stored(handle) => handle.len_bytes(),
        }
    }

    /// Returns the contents if they are in memory.
    #[must_use]
    pub const fn in_memory(&self) -> Option<&Bytes> {
        match self {
            Self::Memory(bytes) => Some(bytes),
            Self::Stored(_) => None,
        }
    }

    /// Returns the contents. Reading a stored chunk blocks, so the consensus task must not do it.
    ///
    /// # Errors
    ///
    /// Fails if a stored chunk cannot be read or is corrupt.
    pub fn read(&self) -> Result<Bytes, StorageError> {
        match self {
            Self::Memory(bytes) => Ok(bytes.clone()),
            Self::Stored(handle) => handle.read(),
        }
    }
}

impl From<Bytes> for Chunk {
    fn from(bytes: Bytes) -> Self {
        Self::Memory(bytes)
    }
}

impl PartialEq for Chunk {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Stored(ours), Self::Stored(theirs)) => Arc::ptr_eq(ours, theirs),
            _ => self.in_memory() == other.in_memory(),
        }
    }
}

impl Eq for Chunk {}

/// An iterator that reads the chunks of a snapshot one at a time.
///
/// A durable member reads the chunks of a large snapshot from disk, so `next` can block. An item is
/// an error if its chunk cannot be read or is corrupt. Cloning is cheap, and the clone reads the
/// remaining chunks again.
///
/// # Examples
/// ```
/// # mod smalti { pub mod groups { pub use smalti_consensus::storage::*; } }
/// use bytes::Bytes;
/// use smalti::groups::{ChunkReader, RestoreError};
///
/// let mut chunks = ChunkReader::new(&[Bytes::from("first"), Bytes::from("second")]);
/// assert_eq!(chunks.next(), Some(Ok(Bytes::from("first"))));
/// assert_eq!(chunks.read_to_end()?, ["second"]);
/// # Ok::<(), RestoreError>(())
/// ```
#[derive(Clone)]
pub struct ChunkReader {
    shared: Arc<ChunkReaderShared>,
    next: usize,
}

struct ChunkReaderShared {
    chunks: Vec<Chunk>,
    /// The expected digest of each chunk. The list is empty if the chunks have no manifest.
    digests: Vec<Digest>,
    /// The first error of any clone of the reader.
    failure: OnceLock<InstallError>,
}

impl ChunkReader {
    /// Creates a reader for chunks in memory, for example to test a decoder.
    #[must_use]
    pub fn new(chunks: &[Bytes]) -> Self {
        Self::verifying(
            chunks.iter().cloned().map(Chunk::Memory).collect(),
            Vec::new(),
        )
    }

    /// Creates a reader that compares each chunk with its digest.
    pub(crate) fn verifying(chunks: Vec<Chunk>, digests: Vec<Digest>) -> Self {
        let failure = OnceLock::new();
        let shared = Arc::new(ChunkReaderShared {
            chunks,
            digests,
            failure,
        });
        Self { shared, next: 0 }
    }

    /// Returns the total size of the remaining chunks in bytes, without reading them.
    #[must_use]
    pub fn len_bytes(&self) -> u64 {
        self.shared.chunks[self.next..]
            .iter()
            .map(Chunk::len_bytes)
            .sum()
    }

    /// Reads all remaining chunks into memory.
    ///
    /// # Errors
    ///
    /// Fails if a chunk cannot be read or is corrupt.
    pub fn read_to_end(self) -> Result<Vec<Bytes>, RestoreError> {
        self.collect()
    }

    /// Returns the first error that this reader or one of its clones has encountered.
    #[doc(hidden)]
    pub fn check(&self) -> Result<(), InstallError> {
        self.shared.failure.get().cloned().map_or(Ok(()), Err)
    }

    /// Reads the next chunk. Unlike `next`, this method distinguishes the kinds of error.
    pub(crate) fn read_next(&mut self) -> Option<Result<Bytes, InstallError>> {
        let shared = &self.shared;
        let at = self.next;
        let read = shared.chunks.get(at)?.read();
        self.next += 1;
        let error = match read {
            Ok(bytes)
                if shared
                    .digests
                    .get(at)
                    .is_none_or(|it| *it == chunk_digest(&bytes)) =>
            {
                return Some(Ok(bytes));
            }
            Ok(_) => RestoreError(format!(
                "chunk {at} does not match its digest in the manifest"
            ))
            .into(),
            Err(error) => InstallError::Storage(error),
        };
        Some(Err(shared.failure.get_or_init(|| error).clone()))
    }
}

impl Iterator for ChunkReader {
    type Item = Result<Bytes, RestoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        Some(self.read_next()?.map_err(RestoreError::from))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let remaining = self.shared.chunks.len() - self.next;
        (remaining, Some(remaining))
    }
}

impl ExactSizeIterator for ChunkReader {}

impl fmt::Debug for ChunkReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChunkReader")
            .field("remaining", &self.len())
            .finish_non_exhaustive()
    }
}

/// The error returned if a member cannot load a snapshot or its stored state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InstallError {
    /// The data is not a valid state of the state machine.
    #[error(transparent)]
    Invalid(#[from] RestoreError),
    /// The data could not be read from disk.
    #[error(transparent)]
    Storage(StorageError),
}

impl From<InstallError> for RestoreError {
    fn from(error: InstallError) -> Self {
        match error {
            InstallError::Invalid(error) => error,
            InstallError::Storage(error) => Self(error.to_string()),
        }
    }
}

/// Returns the digest that identifies a chunk in a manifest.
pub(crate) fn chunk_digest(chunk: &[u8]) -> Digest {
    Digest::of("smalti snapshot chunk", &[chunk])
}
