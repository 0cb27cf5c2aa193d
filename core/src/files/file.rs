//! The public handle of an open file.

use std::sync::{Arc, Mutex};
use std::{fmt, io};

use smalti_base::mutant;
use smalti_base::sync::IgnorePoison;
use smalti_base::text::escape_within;

use super::directory::{FileDirectory, read_at};
use super::queue::{FileEffect, FileQueue};
use crate::runtime::DiskFile;

/// The length in bytes to which an error truncates a name. Every valid name is shorter.
const QUOTED_LEN_MAX: usize = 260;

/// An open file of the application's [directory](super::Files).
///
/// A file has no cursor and no buffer. Each operation names its offset, and a write is visible to
/// all handles once it has returned. Concurrent operations can run in any order. Clones refer to
/// the same file, which is closed without a sync when the last one is dropped.
///
/// The [module](crate::files) describes the errors and the cancel safety of all methods.
///
/// # Examples
/// ```
/// # async fn example(files: smalti::files::Files) -> std::io::Result<()> {
/// let journal = files.open_or_create("journal").await?;
/// let offset = journal.append("shipped order 7\n").await?;
/// journal.sync().await?;
/// assert_eq!(journal.read_at(offset, 7).await?, b"shipped");
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct File {
    queue: Arc<FileQueue>,
    /// The name with which the file was opened, for errors.
    name: Arc<str>,
    file: Arc<dyn DiskFile>,
    /// The kind of the error of a failed sync. The lock is held during each sync.
    sync_failure: Arc<Mutex<Option<io::ErrorKind>>>,
}

impl File {
    pub(super) fn new(queue: Arc<FileQueue>, name: &str, file: Arc<dyn DiskFile>) -> Self {
        Self {
            queue,
            name: name.into(),
            file,
            sync_failure: Arc::default(),
        }
    }

    /// Returns the `len` bytes that start at `offset`, or fewer if the file ends before.
    ///
    /// # Errors
    /// Fails if the disk has failed or the node has shut down.
    pub async fn read_at(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let read = move |_: &FileDirectory, file: &dyn DiskFile| read_at(file, offset, len);
        self.run("read", FileEffect::Observes, read).await
    }

    /// Writes all of `bytes` at `offset`. A gap after the end of the file reads as zeros.
    ///
    /// # Errors
    /// Fails with `StorageFull` if there is no space for the bytes and the gap. Bytes that replace
    /// others need space too. If the disk has failed, some of the bytes may have been written.
    pub async fn write_at(&self, offset: u64, bytes: impl AsRef<[u8]>) -> io::Result<()> {
        let bytes = bytes.as_ref().to_vec();
        let write = move |directory: &FileDirectory, file: &dyn DiskFile| {
            directory.write_at(file, offset, &bytes)
        };
        self.run("write", FileEffect::Changes, write).await
    }

    /// Writes all of `bytes` at the end of the file, and returns their offset. Concurrent appends
    /// never overlap, even if they use different handles.
    ///
    /// # Errors
    /// Fails with `StorageFull` if there is no space. If the disk has failed, some of the bytes may
    /// have been appended.
    pub async fn append(&self, bytes: impl AsRef<[u8]>) -> io::Result<u64> {
        let bytes = bytes.as_ref().to_vec();
        let append =
            move |directory: &FileDirectory, file: &dyn DiskFile| directory.append(file, &bytes);
        self.run("append to", FileEffect::Changes, append).await
    }

    /// Returns the length of the file in bytes.
    ///
    /// After a power failure, the length does not prove that the bytes before it were stored.
    ///
    /// # Errors
    /// Fails if the disk has failed or the node has shut down.
    pub async fn len(&self) -> io::Result<u64> {
        let len = |_: &FileDirectory, file: &dyn DiskFile| file.len();
        self.run("measure", FileEffect::Observes, len).await
    }

    /// Truncates the file, or extends it with zeros. Extending a file reserves no space for later
    /// writes.
    ///
    /// # Errors
    /// Fails with `StorageFull` if the additional bytes would not fit.
    pub async fn set_len(&self, len: u64) -> io::Result<()> {
        let resize =
            move |directory: &FileDirectory, file: &dyn DiskFile| directory.set_len(file, len);
        self.run("resize", FileEffect::Changes, resize).await
    }

    /// Makes the length of the file and all completed writes durable, like `fdatasync`.
    ///
    /// # Errors
    /// Fails if the disk has failed. The writes since the last sync may then never reach the disk,
    /// although reads return them. All later syncs of this handle and its clones therefore fail
    /// too. Open the file again and repeat those writes, or remove the file. A handle that was
    /// opened separately does not learn of the failure, so tasks that share a file use clones.
    pub async fn sync(&self) -> io::Result<()> {
        let failure = self.sync_failure.clone();
        let sync = move |_: &FileDirectory, file: &dyn DiskFile| {
            let mut failure = failure.lock().ignore_poison();
            // Safety: the OS reports a failure once, although the writes of other tasks are lost.
            if let Some(kind) = failure.filter(|_| !mutant!(FailedFileSyncForgotten)) {
                let cause = "an earlier sync has failed; open the file and write the data again";
                return Err(io::Error::new(kind, cause));
            }
            file.sync().inspect_err(|it| *failure = Some(it.kind()))
        };
        self.run("sync", FileEffect::Observes, sync).await
    }

    /// Runs `work` on the file. `verb` describes the operation in an error.
    async fn run<T: Send + 'static>(
        &self,
        verb: &'static str,
        effect: FileEffect,
        work: impl FnOnce(&FileDirectory, &dyn DiskFile) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let file = self.file.clone();
        let work = move |directory: &FileDirectory| work(directory, &*file);
        let result = self.queue.run(effect, work).await;
        result.map_err(failure(verb, &self.name))
    }
}

impl fmt::Debug for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("File")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// Returns a function that adds the operation and the name of its file to an error.
pub(super) fn failure(verb: &'static str, name: &str) -> impl Fn(io::Error) -> io::Error {
    move |error| {
        let name = escape_within(name, QUOTED_LEN_MAX);
        io::Error::new(error.kind(), format!("failed to {verb} '{name}': {error}"))
    }
}
