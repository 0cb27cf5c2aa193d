//! File access for durable state.

use std::sync::Arc;
use std::{fmt, io};

/// The node's data directory, which is a flat set of named files.
///
/// All methods block, and Smalti calls them outside its async tasks. If creating, renaming or
/// removing a file succeeds, the change is durable and survives a crash. The contents of a file are
/// durable only after the next [`sync`](DiskFile::sync).
///
/// Implementations classify errors with [`io::Error::kind`]:
///
/// - [`StorageFull`](io::ErrorKind::StorageFull) if no space is left.
/// - [`NotFound`](io::ErrorKind::NotFound) if a file is missing.
/// - [`AlreadyExists`](io::ErrorKind::AlreadyExists) if a file to create already exists.
/// - [`UnexpectedEof`](io::ErrorKind::UnexpectedEof) if a read extends past the end of a file.
/// - [`PermissionDenied`](io::ErrorKind::PermissionDenied) if the node may not access a file.
/// - Any other kind if the disk has failed.
pub trait Disk: fmt::Debug + Send + Sync + 'static {
    /// Opens the existing file `name`.
    ///
    /// # Errors
    /// Fails if the file does not exist or the disk has failed.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;

    /// Creates the new file `name`.
    ///
    /// # Errors
    /// Fails if the file already exists or the disk has failed.
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;

    /// Atomically renames `from` to `to`, replacing any existing file. After a crash, `to` is
    /// either the old file or the new file.
    ///
    /// # Errors
    /// Fails if `from` does not exist or the disk has failed.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes the file `name`.
    ///
    /// # Errors
    /// Fails if the file does not exist or the disk has failed.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Returns the names of all files in ascending order.
    ///
    /// # Errors
    /// Fails if the disk has failed.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Opens the subdirectory `name`, and creates it durably if it does not exist. Its files are
    /// not part of this directory's [`list`](Self::list) or [`usage`](Self::usage).
    ///
    /// # Errors
    /// Fails if the disk has failed. The default implementation always returns
    /// [`Unsupported`](io::ErrorKind::Unsupported).
    fn subdirectory(&self, _name: &str) -> io::Result<Arc<dyn Disk>> {
        let cause = "the disk does not support subdirectories";
        Err(io::Error::new(io::ErrorKind::Unsupported, cause))
    }

    /// Returns the size of the volume and its free space, or `None` if the space is unlimited,
    /// which the default implementation assumes.
    ///
    /// # Errors
    /// Fails if the disk has failed.
    fn space(&self) -> io::Result<Option<DiskSpace>> {
        Ok(None)
    }

    /// Returns the total length of all files in bytes.
    ///
    /// # Errors
    /// Fails if the disk has failed, or if a file is removed during the call.
    fn usage(&self) -> io::Result<u64> {
        self.list()?.iter().map(|name| self.open(name)?.len()).sum()
    }

    /// Returns the name of the directory, for logs and error messages.
    fn describe(&self) -> String;
}

/// The space on the volume of a [`Disk`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct DiskSpace {
    /// The size of the volume in bytes.
    pub capacity: u64,
    /// The number of bytes that the node can still write.
    pub free: u64,
}

/// An open file of a [`Disk`].
///
/// After a failed [`sync`](Self::sync), the durable contents of the file are unknown, even if a
/// later sync succeeds (Rebello et al., *Can Applications Recover from fsync Failures?*, ATC 2020).
#[expect(
    clippy::len_without_is_empty,
    reason = "no caller checks whether a file is empty"
)]
pub trait DiskFile: fmt::Debug + Send + Sync + 'static {
    /// Fills `into` with the bytes that start at `offset`.
    ///
    /// # Errors
    /// Fails if the range extends past the end of the file or the disk has failed.
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()>;

    /// Writes `bytes` at `offset`, and extends the file if necessary.
    ///
    /// # Errors
    /// Fails if no space is left or the disk has failed. Some of the bytes may have been written.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Truncates the file, or extends it with zeros.
    ///
    /// # Errors
    /// Fails if no space is left or the disk has failed.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Returns the length of the file in bytes.
    ///
    /// # Errors
    /// Fails if the disk has failed.
    fn len(&self) -> io::Result<u64>;

    /// Makes all previous writes and the length of the file durable.
    ///
    /// # Errors
    /// Fails if the data could not be persisted. The durable contents are then unknown.
    fn sync(&self) -> io::Result<()>;

    /// Removes the synced contents of the file from any cache, so that the next reads reach the
    /// device. The default implementation assumes that there is no cache.
    ///
    /// # Errors
    /// Fails if the disk has failed.
    fn evict(&self) -> io::Result<()> {
        Ok(())
    }
}
