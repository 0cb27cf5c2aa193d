//! The blocking operations on the application's directory.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use smalti_base::sync::IgnorePoison;

use super::name;
use super::space::FileSpace;
use crate::runtime::{Disk, DiskFile};

/// The name of the subdirectory. The store lists only regular files, as it does in version 0.1.0.
const SUBDIRECTORY: &str = "files";

/// The space in bytes that the name of a new file requires.
const ENTRY_LEN: u64 = 4_096;

/// The maximum length of a file in bytes, because operating systems use signed offsets.
const FILE_LEN_MAX: u64 = i64::MAX as u64;

/// How often a read is repeated because its file has become shorter.
const READ_RETRIES: u32 = 8;

/// The application's subdirectory of a data directory. All methods block.
pub(super) struct FileDirectory {
    data_dir: Arc<dyn Disk>,
    /// Set by the first operation, so that a node without such files has no subdirectory.
    opened: Mutex<Option<Arc<dyn Disk>>>,
    space: FileSpace,
    /// Makes an append atomic, even if its file has several handles.
    appending: Mutex<()>,
    next_temporary: AtomicU64,
}

impl FileDirectory {
    pub(super) fn new(data_dir: Arc<dyn Disk>, headroom: Arc<AtomicU64>) -> Self {
        Self {
            data_dir,
            opened: Mutex::default(),
            space: FileSpace::new(headroom),
            appending: Mutex::default(),
            next_temporary: AtomicU64::new(0),
        }
    }

    /// Returns the subdirectory. The first call removes the temporary files of an earlier run.
    pub(super) fn disk(&self) -> io::Result<Arc<dyn Disk>> {
        let mut opened = self.opened.lock().ignore_poison();
        if let Some(disk) = &*opened {
            return Ok(disk.clone());
        }
        let disk = self.data_dir.subdirectory(SUBDIRECTORY)?;
        for name in disk.list()?.iter().filter(|it| name::is_temporary(it)) {
            disk.remove(name)?;
        }
        Ok(opened.insert(disk).clone())
    }

    pub(super) fn create_new(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let disk = self.disk()?;
        match self.space.claim(&*disk, ENTRY_LEN) {
            Ok(_claim) => disk.create(name),
            Err(_) if disk.open(name).is_ok() => Err(io::ErrorKind::AlreadyExists.into()),
            Err(error) => Err(error),
        }
    }

    pub(super) fn open_or_create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let disk = self.disk()?;
        let created = match disk.open(name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.create_new(name),
            opened => return opened,
        };
        match created {
            // A concurrent operation has created the file.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => disk.open(name),
            created => created,
        }
    }

    /// Replaces the file `name` atomically and durably.
    pub(super) fn replace(&self, name: &str, contents: &[u8]) -> io::Result<()> {
        let disk = self.disk()?;
        let temporary = name::temporary(self.next_temporary.fetch_add(1, Ordering::Relaxed));
        let _claim = self
            .space
            .claim(&*disk, ENTRY_LEN + contents.len() as u64)?;
        let replaced = disk.create(&temporary).and_then(|file| {
            file.write_at(0, contents)?;
            file.sync()?;
            disk.rename(&temporary, name)
        });
        if replaced.is_err() {
            // If this fails too, the next run of the node removes the file.
            let _ = disk.remove(&temporary);
        }
        replaced
    }

    pub(super) fn write_at(&self, file: &dyn DiskFile, at: u64, bytes: &[u8]) -> io::Result<()> {
        if bytes.is_empty() {
            return Ok(());
        }
        let end = check_len(at.saturating_add(bytes.len() as u64))?;
        // Existing bytes count too. They may be a hole of a sparse file, and some file systems
        // never overwrite a block in place.
        let _claim = self
            .space
            .claim(&*self.disk()?, end - at.min(file.len()?))?;
        file.write_at(at, bytes)
    }

    /// Writes `bytes` at the end of `file`, and returns their offset.
    pub(super) fn append(&self, file: &dyn DiskFile, bytes: &[u8]) -> io::Result<u64> {
        let _appending = self.appending.lock().ignore_poison();
        let offset = file.len()?;
        self.write_at(file, offset, bytes)?;
        Ok(offset)
    }

    pub(super) fn set_len(&self, file: &dyn DiskFile, len: u64) -> io::Result<()> {
        let growth = check_len(len)?.saturating_sub(file.len()?);
        let _claim = self.space.claim(&*self.disk()?, growth)?;
        file.set_len(len)
    }
}

fn check_len(len: u64) -> io::Result<u64> {
    if len > FILE_LEN_MAX {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    Ok(len)
}

/// Reads `len_max` bytes at `offset`, or fewer if the file ends before. Blocks.
pub(super) fn read_at(file: &dyn DiskFile, offset: u64, len_max: usize) -> io::Result<Vec<u8>> {
    let available = || {
        let rest = file.len()?.saturating_sub(offset);
        io::Result::Ok(usize::try_from(rest).map_or(len_max, |rest| rest.min(len_max)))
    };
    let mut bytes = Vec::new();
    let len = available()?;
    bytes.try_reserve_exact(len)?;
    bytes.resize(len, 0);
    let mut retries = 0..READ_RETRIES;
    while !bytes.is_empty() {
        match file.read_at(offset, &mut bytes) {
            // A concurrent operation has truncated the file, which may have grown again since.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                retries.next().ok_or(error)?;
                bytes.truncate(available()?);
            }
            read => return read.map(|()| bytes),
        }
    }
    Ok(bytes)
}
