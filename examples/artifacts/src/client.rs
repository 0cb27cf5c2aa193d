//! Uploads and downloads artifacts, and resumes a transfer that fails.
//!
//! The local files are accessed with blocking calls, so run a transfer outside the runtime's tasks,
//! for example in `main`.

use std::io::{self, Read, Seek, SeekFrom, Write};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use smalti::declare::FunctionDef;
use smalti::functions::{CallError, Caller, CallerBuilder};
use smalti::network::Clock;
use smalti::streams::Raw;
use smalti::{Datum, Network, PeerId};

use crate::protocol::{Begin, CHUNK_LEN, Chunk, Commit, Digest, Fetch, Progress, Put, ServerError};

/// The number of chunks in flight, which keeps the link busy while the server writes.
const WINDOW: usize = 4;

/// The number of attempts of a transfer, and the pause between them.
const ATTEMPTS: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The time that a download waits for its next chunk. The whole download may take much longer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout of the calls in which the server reads a whole file.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(120);

/// The reason why a transfer has failed.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// The server has returned an error.
    #[error(transparent)]
    Server(ServerError),
    /// The server has not replied.
    #[error(transparent)]
    Call(CallError<ServerError>),
    /// The local file cannot be read or written.
    #[error(transparent)]
    Local(#[from] io::Error),
    /// The downloaded bytes are not those of the artifact.
    #[error("the downloaded file does not match its digest")]
    Corrupt,
}

impl From<CallError<ServerError>> for TransferError {
    fn from(error: CallError<ServerError>) -> Self {
        match error {
            CallError::Application(error) => Self::Server(error),
            error => Self::Call(error),
        }
    }
}

/// The result of an upload.
#[derive(Clone, Copy, Debug)]
pub struct Uploaded {
    /// The name under which the server has stored the artifact.
    pub artifact: Digest,
    /// The number of bytes in the chunks that the server has acknowledged, in all attempts.
    pub sent: u64,
}

/// A client of one server.
pub struct Client {
    clock: Clock,
    begin: Caller<Digest, Progress, ServerError>,
    put: Caller<Chunk, (), ServerError>,
    commit: Caller<Digest, (), ServerError>,
    fetch: Caller<(Digest, u64), Raw, ServerError>,
}

impl Client {
    /// Creates a client. Files are not replicated, so all its calls go to `server`.
    #[must_use]
    pub fn new(network: &Network, server: PeerId) -> Self {
        Self {
            clock: network.clock(),
            begin: only(server, Begin::caller(network)).with_timeout(VERIFY_TIMEOUT),
            put: only(server, Put::caller(network)),
            commit: only(server, Commit::caller(network)).with_timeout(VERIFY_TIMEOUT),
            fetch: only(server, Fetch::caller(network)).with_idle_timeout(IDLE_TIMEOUT),
        }
    }

    /// Uploads the chunks of `source` that the server lacks, and waits until the artifact is
    /// durable.
    ///
    /// # Errors
    /// Fails if `source` cannot be read, or if all attempts fail. A later call resumes the upload.
    pub async fn upload(&self, source: &mut (impl Read + Seek)) -> Result<Uploaded, TransferError> {
        let mut uploaded = Uploaded {
            artifact: digest_of(source)?,
            sent: 0,
        };
        let mut attempts = 0;
        while let Err(error) = self.try_upload(source, &mut uploaded).await {
            self.await_retry(error, &mut attempts).await?;
        }
        Ok(uploaded)
    }

    async fn try_upload(
        &self,
        source: &mut (impl Read + Seek),
        uploaded: &mut Uploaded,
    ) -> Result<(), TransferError> {
        let artifact = uploaded.artifact;
        let Progress::Partial(stored) = self.begin.call(artifact).await? else {
            return Ok(());
        };
        let offsets = (0..source.seek(SeekFrom::End(0))?).step_by(CHUNK_LEN);
        let calls = offsets.enumerate().map(|(index, offset)| {
            let (bytes, stored) = (read_chunk(source, offset), stored.get(index));
            async move {
                let bytes = bytes?;
                if stored == Some(&Digest::of(&bytes)) {
                    return Ok(0);
                }
                let len = bytes.len() as u64;
                let chunk = Chunk {
                    artifact,
                    offset,
                    bytes: bytes.into(),
                };
                self.put.call(chunk).await?;
                Ok::<_, TransferError>(len)
            }
        });
        let mut calls = stream::iter(calls).buffered(WINDOW);
        while let Some(len) = calls.try_next().await? {
            uploaded.sent += len;
        }
        Ok(self.commit.call(artifact).await?)
    }

    /// Appends the rest of an artifact to `target`, and verifies the result. `target` is empty, or
    /// holds the bytes of an earlier download.
    ///
    /// # Errors
    /// Fails if the artifact does not exist, if `target` cannot be written, if the result does not
    /// match the digest, or if all attempts fail.
    pub async fn download(
        &self,
        artifact: Digest,
        target: &mut (impl Read + Write + Seek),
    ) -> Result<(), TransferError> {
        let mut attempts = 0;
        while let Err(error) = self.try_download(artifact, target).await {
            if matches!(error, TransferError::Server(ServerError::NotFound)) {
                return Err(error);
            }
            self.await_retry(error, &mut attempts).await?;
        }
        if digest_of(target)? != artifact {
            return Err(TransferError::Corrupt);
        }
        Ok(())
    }

    /// Smalti does not retry a stream after its first reply, so each attempt passes a new offset.
    async fn try_download(
        &self,
        artifact: Digest,
        target: &mut (impl Write + Seek),
    ) -> Result<(), TransferError> {
        let offset = target.seek(SeekFrom::End(0))?;
        let mut chunks = self.fetch.stream((artifact, offset)).await?;
        while let Some(chunk) = chunks.try_next().await? {
            target.write_all(&chunk)?;
        }
        Ok(())
    }

    /// Counts a failed attempt. Waits for the next one, or returns `error` if there is none.
    async fn await_retry(
        &self,
        error: TransferError,
        attempts: &mut u32,
    ) -> Result<(), TransferError> {
        *attempts += 1;
        if *attempts == ATTEMPTS || matches!(error, TransferError::Local(_)) {
            return Err(error);
        }
        eprintln!("retrying: {error}");
        self.clock.sleep(RETRY_DELAY).await;
        Ok(())
    }
}

fn only<Q: Datum, R: Datum>(
    server: PeerId,
    caller: CallerBuilder<Q, R, ServerError>,
) -> Caller<Q, R, ServerError> {
    caller.require(move |peer| *peer.id() == server).build()
}

fn digest_of(file: &mut (impl Read + Seek)) -> io::Result<Digest> {
    file.rewind()?;
    Ok(blake3::Hasher::new().update_reader(file)?.finalize().into())
}

fn read_chunk(file: &mut (impl Read + Seek), offset: u64) -> io::Result<Vec<u8>> {
    let mut chunk = Vec::with_capacity(CHUNK_LEN);
    file.seek(SeekFrom::Start(offset))?;
    file.take(CHUNK_LEN as u64).read_to_end(&mut chunk)?;
    Ok(chunk)
}
