//! The functions that a server offers.

use std::str::FromStr;
use std::{fmt, io};

use serde::{Deserialize, Serialize};
use smalti::function;
use smalti::primitives::Bytes;
use smalti::streams::Raw;

/// The length of a chunk in bytes. The last chunk of an artifact can be shorter.
pub const CHUNK_LEN: usize = 256 << 10;

function!(
    /// Starts or resumes an upload.
    pub Begin = fn(Digest) -> Result<Progress, ServerError>, "artifacts.begin", idempotent
);
function!(
    /// Stores a chunk of an upload that has begun.
    pub Put = fn(Chunk) -> Result<(), ServerError>, "artifacts.put", idempotent
);
function!(
    /// Verifies an upload, and makes the artifact durable.
    pub Commit = fn(Digest) -> Result<(), ServerError>, "artifacts.commit", idempotent
);
function!(
    /// Streams an artifact from an offset.
    pub Fetch = fn((Digest, u64)) -> Result<Raw, ServerError>, "artifacts.fetch", idempotent
);

/// The BLAKE3 hash of a chunk or of an artifact. An artifact's digest is also its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest([u8; 32]);

impl Digest {
    /// Returns the digest of `bytes`.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        blake3::hash(bytes).into()
    }
}

impl From<blake3::Hash> for Digest {
    fn from(hash: blake3::Hash) -> Self {
        Self(hash.into())
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        blake3::Hash::from(self.0).fmt(f)
    }
}

impl FromStr for Digest {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let hash = blake3::Hash::from_hex(text).map_err(|_| "expected 64 hexadecimal digits")?;
        Ok(hash.into())
    }
}

/// The part of an artifact that the server has.
#[derive(Debug, Serialize, Deserialize)]
pub enum Progress {
    /// The artifact is complete and durable.
    Stored,
    /// The digests of the chunks of the incomplete file, any of which may be wrong.
    Partial(Vec<Digest>),
}

/// A part of an artifact.
#[derive(Debug, Serialize, Deserialize)]
pub struct Chunk {
    /// The digest of the whole artifact.
    pub artifact: Digest,
    /// The position of the chunk in bytes.
    pub offset: u64,
    /// The contents.
    pub bytes: Bytes,
}

/// The reason why a server has failed a call.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ServerError {
    /// The artifact or its upload does not exist.
    #[error("the server does not have this artifact")]
    NotFound,
    /// The upload lacks chunks, or the client's file has changed.
    #[error("the uploaded file does not match its digest")]
    Mismatch,
    /// The disk has failed or is full.
    #[error("{0}")]
    Disk(String),
}

impl From<io::Error> for ServerError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::NotFound => Self::NotFound,
            _ => Self::Disk(error.to_string()),
        }
    }
}
