//! A data directory in the operating system's file system.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use smalti_base::text::escape;
use smalti_consensus::storage::StorageError;
use smalti_core::disk_error;
use smalti_core::runtime::{Disk, DiskFile};

/// The name of the lock file. The node that holds the lock owns the directory.
const LOCK: &str = "lock";

/// The size in bytes above which a removed file is freed in the background.
const LARGE_FILE_LEN: u64 = 16 << 20;

/// A data directory, locked for exclusive use. The operating system releases the lock when the
/// process exits, even after a crash.
#[derive(Debug)]
pub struct OsDisk {
    directory: PathBuf,
    /// The open directory, so that a lack of descriptors cannot interrupt a change before it is
    /// durable. Windows cannot open a directory as a file, so its changes are not synced there.
    handle: Option<File>,
    /// Holds the lock. A subdirectory has none.
    lock: Option<File>,
}

/// Locks the file, retrying for 500 ms. A child process forked by the previous holder shares the
/// lock until it calls `exec`.
fn lock_with_retry(lock: &File) -> Result<(), TryLockError> {
    for _ in 0..25 {
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) => std::thread::sleep(Duration::from_millis(20)),
            result => return result,
        }
    }
    lock.try_lock()
}

/// Returns a function that adds `path` to an error, which the operating system omits.
fn naming(path: &Path) -> impl Fn(io::Error) -> io::Error + Copy {
    move |error| {
        let remedy = match error.kind() {
            io::ErrorKind::PermissionDenied => "; let the node's user read and write it",
            _ => "",
        };
        let path = escape(&path.to_string_lossy());
        io::Error::new(error.kind(), format!("{path}: {error}{remedy}"))
    }
}

impl OsDisk {
    /// Opens and locks the directory. A missing directory is created with access for its owner
    /// only.
    ///
    /// # Errors
    /// Returns [`StorageError::InUse`] if this or another process already has the directory open,
    /// or the operating system's error.
    pub fn open(directory: impl Into<PathBuf>) -> Result<Self, StorageError> {
        const OPENING: &str = "opening the data directory";
        let directory = directory.into();
        let failed = |error| disk_error(&naming(&directory)(error), OPENING);
        let lock_path = directory.join(LOCK);
        let lock_failed = |error| disk_error(&naming(&lock_path)(error), OPENING);
        create_directory(&directory).map_err(failed)?;
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false);
        let lock = owner_only(&mut options)
            .open(&lock_path)
            .map_err(lock_failed)?;
        let handle = open_directory(&directory).map_err(failed)?;
        match lock_with_retry(&lock) {
            Ok(()) => Ok(Self {
                handle,
                directory,
                lock: Some(lock),
            }),
            Err(TryLockError::WouldBlock) => Err(StorageError::InUse {
                subject: directory.display().to_string(),
            }),
            Err(TryLockError::Error(error)) => Err(lock_failed(error)),
        }
    }

    fn is_lock(&self, name: &str) -> bool {
        self.lock.is_some() && name == LOCK
    }

    /// Returns the path of the file `name`, which must be directly inside the directory.
    fn path(&self, name: &str) -> io::Result<PathBuf> {
        let mut components = Path::new(name).components();
        let is_name = matches!(components.next(), Some(Component::Normal(_)));
        if !is_name || components.next().is_some() || self.is_lock(name) {
            return Err(io::ErrorKind::InvalidFilename.into());
        }
        Ok(self.directory.join(name))
    }

    /// Makes the directory's entries durable.
    fn sync_directory(&self) -> io::Result<()> {
        let synced = self.handle.as_ref().map_or(Ok(()), File::sync_all);
        synced.map_err(naming(&self.directory))
    }
}

impl Disk for OsDisk {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.path(name)?;
        let opened = OpenOptions::new().read(true).write(true).open(&path);
        Ok(Arc::new(OsFile::new(opened.map_err(naming(&path))?, path)))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.path(name)?;
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true);
        let created = owner_only(&mut options).open(&path);
        let created = created.map_err(naming(&path))?;
        self.sync_directory()?;
        Ok(Arc::new(OsFile::new(created, path)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let from = self.path(from)?;
        fs::rename(&from, self.path(to)?).map_err(naming(&from))?;
        self.sync_directory()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let path = self.path(name)?;
        // Freeing the blocks of a large file takes long, and happens when its last handle is
        // closed. Another thread closes it, so that the store's writes do not wait. An
        // application's next write may need the space, so this does not apply to a subdirectory.
        let is_large = |file: &File| file.metadata().is_ok_and(|it| it.len() > LARGE_FILE_LEN);
        let large = self.lock.as_ref().and_then(|_| File::open(&path).ok());
        let large = large.filter(is_large);
        fs::remove_file(&path).map_err(naming(&path))?;
        self.sync_directory()?;
        if let Some(file) = large {
            // If no thread can be started, the file is closed here.
            let _ = std::thread::Builder::new().spawn(move || drop(file));
        }
        Ok(())
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        let named = naming(&self.directory);
        for entry in fs::read_dir(&self.directory).map_err(named)? {
            let entry = entry.map_err(named)?;
            let name = entry.file_name().into_string();
            if let Ok(name) = name
                && !self.is_lock(&name)
                && entry.file_type().map_err(named)?.is_file()
            {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    fn subdirectory(&self, name: &str) -> io::Result<Arc<dyn Disk>> {
        let directory = self.path(name)?;
        let opened = create_directory(&directory).and_then(|()| open_directory(&directory));
        let subdirectory = Self {
            handle: opened.map_err(naming(&directory))?,
            directory,
            lock: None,
        };
        // An earlier process may have been killed between a change and its sync.
        self.sync_directory()?;
        subdirectory.sync_directory()?;
        Ok(Arc::new(subdirectory))
    }

    #[cfg(unix)]
    fn space(&self) -> io::Result<Option<smalti_core::runtime::DiskSpace>> {
        let Some(directory) = &self.handle else {
            return Ok(None);
        };
        let volume = rustix::fs::fstatvfs(directory).map_err(io::Error::from);
        let volume = volume.map_err(naming(&self.directory))?;
        let space = smalti_core::runtime::DiskSpace {
            capacity: volume.f_blocks.saturating_mul(volume.f_frsize),
            free: volume.f_bavail.saturating_mul(volume.f_frsize),
        };
        // Some file systems, such as ramfs, report no size.
        Ok((space.capacity > 0).then_some(space))
    }

    fn usage(&self) -> io::Result<u64> {
        // A file may be removed between the two calls. On Windows, the size in a directory entry is
        // stale while the file is open.
        let entries = fs::read_dir(&self.directory).map_err(naming(&self.directory))?;
        let files = entries.filter_map(|it| fs::symlink_metadata(it.ok()?.path()).ok());
        Ok(files.filter(|it| !it.is_dir()).map(|it| it.len()).sum())
    }

    fn describe(&self) -> String {
        self.directory.display().to_string()
    }
}

#[derive(Debug)]
struct OsFile {
    file: File,
    /// The path at which the file was opened, for errors.
    path: PathBuf,
    /// Serializes seeks on platforms without positional reads and writes.
    #[cfg(not(unix))]
    position: std::sync::Mutex<()>,
}

impl OsFile {
    const fn new(file: File, path: PathBuf) -> Self {
        Self {
            file,
            path,
            #[cfg(not(unix))]
            position: std::sync::Mutex::new(()),
        }
    }
}

impl DiskFile for OsFile {
    #[cfg(unix)]
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        std::os::unix::fs::FileExt::read_exact_at(&self.file, into, offset)
            .map_err(naming(&self.path))
    }

    #[cfg(unix)]
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        std::os::unix::fs::FileExt::write_all_at(&self.file, bytes, offset)
            .map_err(naming(&self.path))
    }

    #[cfg(not(unix))]
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        use std::io::{Read, Seek, SeekFrom};
        let _position = self.position.lock();
        (&self.file)
            .seek(SeekFrom::Start(offset))
            .map_err(naming(&self.path))?;
        (&self.file).read_exact(into).map_err(naming(&self.path))
    }

    #[cfg(not(unix))]
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        use std::io::{Seek, SeekFrom, Write};
        let _position = self.position.lock();
        (&self.file)
            .seek(SeekFrom::Start(offset))
            .map_err(naming(&self.path))?;
        (&self.file).write_all(bytes).map_err(naming(&self.path))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len).map_err(naming(&self.path))
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata().map_err(naming(&self.path))?.len())
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data().map_err(naming(&self.path))
    }

    /// Evicts the whole file, because Linux retains a large folio that a range covers only in part.
    #[cfg(target_os = "linux")]
    fn evict(&self) -> io::Result<()> {
        let evicted = rustix::fs::fadvise(&self.file, 0, None, rustix::fs::Advice::DontNeed);
        evicted.map_err(io::Error::from).map_err(naming(&self.path))
    }
}

/// Opens a directory on the platforms that can sync one.
fn open_directory(directory: &Path) -> io::Result<Option<File>> {
    cfg!(unix).then(|| File::open(directory)).transpose()
}

/// Creates the directory and its ancestors, and syncs its parent.
fn create_directory(directory: &Path) -> io::Result<()> {
    if directory.is_dir() {
        return Ok(());
    }
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true);
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.create(directory)?;
    if cfg!(unix)
        && let Some(parent) = fs::canonicalize(directory)?.parent()
    {
        File::open(parent)?.sync_all()?;
    }
    Ok(())
}

/// Restricts new files to their owner, because the store contains the secret key.
fn owner_only(options: &mut OpenOptions) -> &mut OpenOptions {
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(options, 0o600);
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A directory that is removed when the test ends.
    struct ScratchDir(PathBuf);

    impl ScratchDir {
        fn new(name: &str) -> Self {
            let name = format!("smalti-os-disk-{name}-{}", std::process::id());
            Self(std::env::temp_dir().join(name))
        }
    }

    impl Drop for ScratchDir {
        fn drop(&mut self) {
            fs::remove_dir_all(&self.0).unwrap();
        }
    }

    #[test]
    fn written_data_survives_rename_and_reopen() {
        let scratch = ScratchDir::new("files");
        let disk = OsDisk::open(scratch.0.join("deep/down")).unwrap();
        let file = disk.create("a").unwrap();
        file.write_at(3, b"abc").unwrap();
        file.sync().unwrap();
        disk.rename("a", "b").unwrap();
        assert_eq!(disk.list().unwrap(), ["b"]);
        let again = disk.open("b").unwrap();
        let mut all = [9; 6];
        again.read_at(0, &mut all).unwrap();
        assert_eq!(&all, b"\0\0\0abc");
        let end = again.read_at(1, &mut all).unwrap_err();
        assert_eq!(end.kind(), io::ErrorKind::UnexpectedEof);
        again.set_len(2).unwrap();
        assert_eq!(file.len().unwrap(), 2);
        let taken = disk.create("b").unwrap_err();
        assert_eq!(taken.kind(), io::ErrorKind::AlreadyExists);
        disk.remove("b").unwrap();
        assert_eq!(disk.open("b").unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn every_error_names_its_file() {
        let scratch = ScratchDir::new("errors");
        let disk = OsDisk::open(&scratch.0).unwrap();
        let file = disk.create("a").unwrap();
        for (error, name) in [
            (file.read_at(0, &mut [0]).unwrap_err(), "a"),
            (file.write_at(u64::MAX / 2, b"ab").unwrap_err(), "a"),
            (file.set_len(u64::MAX).unwrap_err(), "a"),
            (disk.create("a").unwrap_err(), "a"),
            (disk.open("b").unwrap_err(), "b"),
            (disk.rename("b", "c").unwrap_err(), "b"),
            (disk.remove("b").unwrap_err(), "b"),
        ] {
            let path = format!("{}: ", scratch.0.join(name).display());
            assert!(error.to_string().starts_with(&path), "{error}");
        }
    }

    #[test]
    fn names_outside_the_directory_are_rejected() {
        let scratch = ScratchDir::new("names");
        let disk = OsDisk::open(&scratch.0).unwrap();
        for name in ["", ".", "..", "a/b", "/a", LOCK] {
            let refused = disk.create(name).unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::InvalidFilename, "{name}");
        }
    }

    #[test]
    fn directory_cannot_be_opened_twice() {
        let scratch = ScratchDir::new("lock");
        let first = OsDisk::open(&scratch.0).unwrap();
        let refused = OsDisk::open(&scratch.0).unwrap_err();
        assert!(matches!(refused, StorageError::InUse { .. }), "{refused}");
        drop(first);
        OsDisk::open(&scratch.0).unwrap();
    }

    #[cfg(unix)]
    #[test]
    fn files_are_accessible_only_to_their_owner() {
        use std::os::unix::fs::PermissionsExt;
        let scratch = ScratchDir::new("mode");
        let disk = OsDisk::open(&scratch.0).unwrap();
        disk.create("a").unwrap();
        for path in [scratch.0.clone(), scratch.0.join("a")] {
            let mode = fs::metadata(path).unwrap().permissions().mode();
            assert_eq!(mode & 0o077, 0);
        }
    }
}
