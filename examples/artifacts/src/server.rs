//! Stores each artifact in a file that is named after its digest.

use std::io;
use std::sync::Arc;

use futures_util::{Stream, TryFutureExt, TryStreamExt, stream};
use smalti::Network;
use smalti::declare::FunctionDef;
use smalti::files::{File, Files};
use smalti::functions::Handler;
use smalti::streams::Raw;
use tokio::sync::RwLock;

use crate::protocol::{Begin, CHUNK_LEN, Chunk, Commit, Digest, Fetch, Progress, Put, ServerError};

/// A deliberate bug, which the simulated test must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// The server gives an artifact its final name without a sync.
    OmittedSync,
}

/// Serves the artifacts in the node's data directory until the handlers are dropped.
///
/// # Errors
/// Fails if the node has no data directory, or already serves the functions.
pub fn serve(
    network: &Network,
    bug: Option<Bug>,
) -> Result<[Handler; 4], Box<dyn std::error::Error + Send + Sync>> {
    let store = Store {
        files: network.files()?,
        uploads: Arc::default(),
        bug,
    };
    let [begin, put, commit, fetch] = [(); 4].map(|()| store.clone());
    Ok([
        Begin::handler(network).serve(move |artifact, _| begin.clone().begin(artifact))?,
        Put::handler(network).serve(move |chunk, _| put.clone().put(chunk))?,
        // A cancelled commit could miss the error of its sync.
        Commit::handler(network)
            .run_to_completion()
            .serve(move |artifact, _| commit.clone().commit(artifact))?,
        Fetch::handler(network).serve_many(move |(artifact, offset), _| {
            fetch.clone().fetch(artifact, offset).try_flatten_stream()
        })?,
    ])
}

#[derive(Clone)]
struct Store {
    files: Files,
    /// A commit takes this lock exclusively, so that no chunk changes a file that it has verified.
    uploads: Arc<RwLock<()>>,
    bug: Option<Bug>,
}

impl Store {
    async fn begin(self, artifact: Digest) -> Result<Progress, ServerError> {
        let file = {
            let _shared = self.uploads.read().await;
            if self.contains(artifact).await? {
                return Ok(Progress::Stored);
            }
            self.files.open_or_create(&partial_name(artifact)).await?
        };
        let digests = chunks(file, 0).map_ok(|chunk| Digest::of(&chunk));
        Ok(Progress::Partial(digests.try_collect().await?))
    }

    async fn put(self, chunk: Chunk) -> Result<(), ServerError> {
        let _shared = self.uploads.read().await;
        let file = self.files.open(&partial_name(chunk.artifact)).await?;
        Ok(file.write_at(chunk.offset, chunk.bytes).await?)
    }

    async fn commit(self, artifact: Digest) -> Result<(), ServerError> {
        let _exclusive = self.uploads.write().await;
        if self.contains(artifact).await? {
            return Ok(());
        }
        let partial = partial_name(artifact);
        let file = self.files.open(&partial).await?;
        let mut hasher = blake3::Hasher::new();
        let hashing = chunks(file.clone(), 0).try_for_each(|chunk| {
            hasher.update(&chunk);
            std::future::ready(Ok(()))
        });
        hashing.await?;
        if Digest::from(hasher.finalize()) != artifact {
            return Err(ServerError::Mismatch);
        }
        // The new name is durable immediately, so the contents must be durable first.
        if self.bug != Some(Bug::OmittedSync)
            && let Err(error) = file.sync().await
        {
            // Reads would still return the data that the disk has failed to store.
            self.files.remove(&partial).await?;
            return Err(error.into());
        }
        Ok(self.files.rename(&partial, &artifact.to_string()).await?)
    }

    async fn fetch(
        self,
        artifact: Digest,
        offset: u64,
    ) -> Result<impl Stream<Item = Result<Raw, ServerError>>, ServerError> {
        let file = self.files.open(&artifact.to_string()).await?;
        Ok(chunks(file, offset).map_ok(Raw::from).err_into())
    }

    async fn contains(&self, artifact: Digest) -> io::Result<bool> {
        match self.files.open(&artifact.to_string()).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            opened => opened.map(|_| true),
        }
    }
}

fn partial_name(artifact: Digest) -> String {
    format!("{artifact}.partial")
}

/// Reads `file` from `offset` to its end.
fn chunks(file: File, offset: u64) -> impl Stream<Item = io::Result<Vec<u8>>> {
    stream::try_unfold((file, offset), |(file, offset)| async move {
        let chunk = file.read_at(offset, CHUNK_LEN).await?;
        let next = offset + chunk.len() as u64;
        Ok((!chunk.is_empty()).then_some((chunk, (file, next))))
    })
}
