//! The interface to durable storage.
//!
//! A member persists its [`HardState`], its log and its [`Snapshot`] with [`Write`]s, which the
//! driver passes to a [`StorageEngine`]. After a restart, the member starts from the [`Recovered`]
//! state. [`stored`](crate::stored) defines how the values are encoded on disk.

mod chunk;
mod error;
mod store;

pub(crate) use self::chunk::chunk_digest;
pub use self::chunk::{Chunk, ChunkHandle, ChunkReader, InstallError};
pub use self::error::{RestoreError, StorageError};
pub use self::store::{
    CHUNK_LEN, CHUNK_LEN_MAX, CHUNKS_MAX, Damage, DownloadPart, HardState, Manifest, Recovered,
    Snapshot, StagedChunk, StorageEngine, Verified, VerifyCursor, Write,
};
