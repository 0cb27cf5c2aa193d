//! The public handle of the application's directory.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::{fmt, io};

use super::directory::{FileDirectory, read_at};
use super::file::{File, failure};
use super::name::validate;
use super::queue::{FileEffect, FileQueue};
use crate::runtime::{Disk, DiskFile, Spawner};

/// The application's directory on one node, returned by [`Network::files`](crate::Network::files).
///
/// Clones refer to the same directory. The [module](crate::files) describes the durability, the
/// errors and the cancel safety of all methods. At most 16 operations of a node run at a time, so
/// that they leave blocking threads for its groups. The others wait for their turn.
///
/// # Names
/// A name has 1 to 255 of the characters `a-z`, `0-9`, `.`, `_` and `-`. It must not end with a
/// dot, or be a Windows device such as `nul` or `com1.txt`. These rules apply on all platforms, so
/// that a name means the same everywhere. There are no subdirectories. Encode or hash other names.
///
/// # Examples
/// ```
/// use smalti::files::Files;
///
/// async fn publish(files: &Files, parts: &[Vec<u8>]) -> std::io::Result<()> {
///     let file = files.create("report.partial").await?;
///     for part in parts {
///         file.append(part).await?;
///     }
///     // Otherwise, a power failure could leave an incomplete file with the final name.
///     file.sync().await?;
///     files.rename("report.partial", "report").await
/// }
/// ```
///
/// # Limits
/// - The files share the device, the file descriptors and the inodes with the node. A sync of
///   gigabytes can delay the writes of durable groups, so sync a large file in parts.
/// - Besides the reserve and the headroom, the files leave another eighth of the reserve free, so
///   that the node still accepts small writes to its groups. The metric `smalti_disk_used_bytes`
///   does not include the files, but the free space reflects them.
/// - On Windows, the node keeps no space free, and names may not be durable.
/// - A simulated file is in memory, and is limited to 4 GiB.
#[derive(Clone)]
pub struct Files(Arc<FileQueue>);

impl Files {
    pub(crate) fn new(
        spawner: Arc<dyn Spawner>,
        data_dir: Arc<dyn Disk>,
        headroom: Arc<AtomicU64>,
    ) -> Self {
        let directory = FileDirectory::new(data_dir, headroom);
        Self(FileQueue::new(spawner, directory))
    }

    /// Opens an existing file for reading and writing.
    ///
    /// # Errors
    /// Fails with `NotFound` if the file does not exist.
    pub async fn open(&self, name: &str) -> io::Result<File> {
        let open = |directory: &FileDirectory, name: &str| directory.disk()?.open(name);
        let file = self.run("open", name, FileEffect::Observes, open).await?;
        Ok(self.handle(name, file))
    }

    /// Opens a file, and creates it if it does not exist.
    ///
    /// # Errors
    /// Fails with `StorageFull` if there is no space for a new file.
    pub async fn open_or_create(&self, name: &str) -> io::Result<File> {
        let open = FileDirectory::open_or_create;
        let file = self.run("open", name, FileEffect::Changes, open).await?;
        Ok(self.handle(name, file))
    }

    /// Creates a file, or truncates it if it exists. The truncation is durable after the next
    /// [`sync`](File::sync).
    ///
    /// # Errors
    /// Fails with `StorageFull` if there is no space for a new file.
    pub async fn create(&self, name: &str) -> io::Result<File> {
        let create = |directory: &FileDirectory, name: &str| {
            let file = directory.open_or_create(name)?;
            file.set_len(0).map(|()| file)
        };
        let file = self
            .run("create", name, FileEffect::Changes, create)
            .await?;
        Ok(self.handle(name, file))
    }

    /// Creates a file that does not exist yet.
    ///
    /// # Errors
    /// Fails with `AlreadyExists` if the file exists, and otherwise with `StorageFull` if there is
    /// no space.
    pub async fn create_new(&self, name: &str) -> io::Result<File> {
        let create = FileDirectory::create_new;
        let file = self
            .run("create", name, FileEffect::Changes, create)
            .await?;
        Ok(self.handle(name, file))
    }

    /// Returns the whole contents of a file.
    ///
    /// # Errors
    /// Fails with `NotFound` if the file does not exist.
    pub async fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        let read = |directory: &FileDirectory, name: &str| {
            read_at(&*directory.disk()?.open(name)?, 0, usize::MAX)
        };
        self.run("read", name, FileEffect::Observes, read).await
    }

    /// Creates or replaces a file atomically and durably.
    ///
    /// Unlike `tokio::fs::write`, this method writes a temporary file, syncs it and renames it.
    /// Readers and a node that restarts therefore see either the old or the new contents. Handles
    /// that are already open continue to refer to the old file.
    ///
    /// # Errors
    /// Fails with `StorageFull` if the contents do not fit in addition to the old file.
    ///
    /// # Examples
    /// ```
    /// # async fn example(files: smalti::files::Files) -> std::io::Result<()> {
    /// files.write("cursor", 42_u64.to_le_bytes()).await?;
    /// # Ok(()) }
    /// ```
    pub async fn write(&self, name: &str, contents: impl AsRef<[u8]>) -> io::Result<()> {
        let contents = contents.as_ref().to_vec();
        let write = move |directory: &FileDirectory, name: &str| directory.replace(name, &contents);
        self.run("write", name, FileEffect::Changes, write).await
    }

    /// Renames a file atomically, and replaces any file with the name `to`.
    ///
    /// The new name is durable immediately, so [`sync`](File::sync) the contents first. Open
    /// handles remain valid.
    ///
    /// # Errors
    /// Fails with `NotFound` if `from` does not exist.
    pub async fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let target = validate(to).map_err(failure("rename a file to", to))?;
        let target = target.to_owned();
        let rename =
            move |directory: &FileDirectory, from: &str| directory.disk()?.rename(from, &target);
        self.run("rename", from, FileEffect::Changes, rename).await
    }

    /// Removes a file. Open handles remain valid, and can retain its space until they are dropped.
    ///
    /// # Errors
    /// Fails with `NotFound` if the file does not exist.
    pub async fn remove(&self, name: &str) -> io::Result<()> {
        let remove = |directory: &FileDirectory, name: &str| directory.disk()?.remove(name);
        self.run("remove", name, FileEffect::Changes, remove).await
    }

    /// Returns the names of all files in ascending order.
    ///
    /// If another program has put a directory, a link or a file with an invalid name into the
    /// directory, that entry is omitted.
    ///
    /// # Errors
    /// Fails if the disk has failed or the node has shut down.
    pub async fn list(&self) -> io::Result<Vec<String>> {
        let list = |directory: &FileDirectory| {
            let mut names = directory.disk()?.list()?;
            names.retain(|name| validate(name).is_ok());
            Ok(names)
        };
        let listed = self.0.run(FileEffect::Observes, list).await;
        listed.map_err(|error| {
            let message = format!("failed to list the files: {error}");
            io::Error::new(error.kind(), message)
        })
    }

    /// Rejects new operations, waits for the pending ones, and releases the data directory.
    pub(crate) async fn close(&self) {
        self.0.close().await;
    }

    /// Validates `name`, and runs `work` with it. `verb` describes the operation in an error.
    async fn run<T: Send + 'static>(
        &self,
        verb: &'static str,
        name: &str,
        effect: FileEffect,
        work: impl FnOnce(&FileDirectory, &str) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let valid = validate(name).map_err(failure(verb, name))?.to_owned();
        let work = move |directory: &FileDirectory| work(directory, &valid);
        self.0.run(effect, work).await.map_err(failure(verb, name))
    }

    fn handle(&self, name: &str, file: Arc<dyn DiskFile>) -> File {
        File::new(self.0.clone(), name, file)
    }
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Files").finish_non_exhaustive()
    }
}
