//! The view of a disk during one boot of its host.

use std::collections::btree_map::Entry;
use std::sync::{Arc, Mutex};
use std::{fmt, io};

use smalti_core::runtime::{Disk, DiskFile, DiskSpace};

use super::file::FileState;
use super::{DiskOperation, SimDisk, injected_error, lock};
use crate::rng::below;

/// The maximum length of a file in bytes. The contents are in memory, even those of a sparse file.
const FILE_LEN_MAX: u64 = 4 << 30;

/// A view of a [`SimDisk`], or of one of its directories, during one boot. All calls fail once the
/// host has crashed.
#[derive(Debug)]
pub struct Mount {
    disk: SimDisk,
    boot: u64,
    directory: Option<String>,
}

impl Drop for Mount {
    fn drop(&mut self) {
        if let Some(directory) = &self.directory {
            let mut state = self.disk.lock();
            if state.boot == self.boot {
                state.mounted.remove(directory);
            }
        }
    }
}

impl Mount {
    pub(super) const fn new(disk: SimDisk, boot: u64, directory: Option<String>) -> Self {
        Self {
            disk,
            boot,
            directory,
        }
    }

    /// Returns the path of the file `name` on the disk.
    fn path(&self, name: &str) -> String {
        match &self.directory {
            Some(directory) => format!("{directory}/{name}"),
            None => name.to_owned(),
        }
    }

    fn file(&self, name: &str, state: &Arc<Mutex<FileState>>) -> Arc<dyn DiskFile> {
        Arc::new(MountedFile {
            disk: self.disk.clone(),
            boot: self.boot,
            holds_events: name.starts_with("events-"),
            state: Arc::clone(state),
        })
    }

    /// Applies a directory operation, unless a fault makes it fail.
    fn change<T>(
        &self,
        change: impl FnOnce(&mut super::DiskState) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut state = self.disk.lock();
        if state.begin(self.boot, DiskOperation::Directory)? {
            return Err(injected_error());
        }
        state.end_all_syncs();
        change(&mut state)
    }
}

impl Disk for Mount {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.disk.lock();
        if state.begin(self.boot, DiskOperation::Read)? {
            return Err(injected_error());
        }
        state.check_descriptors()?;
        let found = state.files.get(&self.path(name));
        found
            .map(|file| self.file(name, file))
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.lock().check_descriptors()?;
        self.change(|state| match state.files.entry(self.path(name)) {
            Entry::Vacant(vacant) => Ok(self.file(name, vacant.insert(Arc::default()))),
            Entry::Occupied(_) => Err(io::ErrorKind::AlreadyExists.into()),
        })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.change(|state| {
            let file = state.files.remove(&self.path(from));
            let file = file.ok_or(io::ErrorKind::NotFound)?;
            state.files.insert(self.path(to), file);
            Ok(())
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.change(|state| {
            let removed = state.files.remove(&self.path(name));
            removed
                .map(drop)
                .ok_or_else(|| io::ErrorKind::NotFound.into())
        })
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut state = self.disk.lock();
        if state.begin(self.boot, DiskOperation::Read)? {
            return Err(injected_error());
        }
        state.check_descriptors()?;
        let directory = self.path("");
        let names = state.files.keys();
        let names = names.filter_map(|path| path.strip_prefix(&directory));
        let names = names.filter(|name| !name.contains('/'));
        Ok(names.map(str::to_owned).collect())
    }

    fn subdirectory(&self, name: &str) -> io::Result<Arc<dyn Disk>> {
        let directory = Some(self.path(name));
        Ok(Arc::new(Self::new(self.disk.clone(), self.boot, directory)))
    }

    fn space(&self) -> io::Result<Option<DiskSpace>> {
        Ok(self.disk.lock().space())
    }

    /// Counts as no operation, so that a node's metrics consume no injected fault.
    fn usage(&self) -> io::Result<u64> {
        let directory = self.path("");
        let files = self.disk.files().into_iter();
        let is_own = |path: &str| {
            let name = path.strip_prefix(&directory);
            name.is_some_and(|name| !name.contains('/'))
        };
        let own = files.filter(|(path, _)| is_own(path));
        Ok(own.map(|(_, len)| len).sum())
    }

    fn describe(&self) -> String {
        match &self.directory {
            Some(directory) => format!("{directory} on the simulated disk"),
            None => "the simulated disk".to_owned(),
        }
    }
}

/// A file that is open during one boot of the host.
struct MountedFile {
    disk: SimDisk,
    boot: u64,
    holds_events: bool,
    state: Arc<Mutex<FileState>>,
}

impl fmt::Debug for MountedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MountedFile")
            .field("boot", &self.boot)
            .finish_non_exhaustive()
    }
}

fn check_len(len: u64) -> io::Result<()> {
    if len > FILE_LEN_MAX {
        let cause = "a simulated file exceeds the maximum of 4 GiB";
        return Err(io::Error::new(io::ErrorKind::StorageFull, cause));
    }
    Ok(())
}

impl DiskFile for MountedFile {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        if self.disk.lock().begin(self.boot, DiskOperation::Read)? {
            return Err(injected_error());
        }
        if self.holds_events
            && let Some(count) = &mut self.disk.lock().hanging_reads
        {
            *count += 1;
        }
        let state = lock(&self.state);
        if state.has_bad_block(offset, into.len()) {
            return Err(injected_error());
        }
        let from = usize::try_from(offset).ok();
        let found = from.and_then(|from| state.visible().get(from..from.checked_add(into.len())?));
        into.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let len = bytes.len() as u64;
        let end = offset.checked_add(len).ok_or(io::ErrorKind::FileTooLarge)?;
        let mut disk = self.disk.lock();
        let fails = disk.begin(self.boot, DiskOperation::Write { bytes: len })?;
        let before = lock(&self.state).len();
        disk.check_space(end.saturating_sub(before))?;
        check_len(end)?;
        let sequence = disk.sequence();
        let mut file = lock(&self.state);
        if fails {
            let written = below(&mut disk.rng, len) as usize;
            file.write(sequence, offset, &bytes[..written]);
            return Err(injected_error());
        }
        file.write(sequence, offset, bytes);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut disk = self.disk.lock();
        if disk.begin(self.boot, DiskOperation::Write { bytes: 0 })? {
            return Err(injected_error());
        }
        let before = lock(&self.state).len();
        disk.check_space(len.saturating_sub(before))?;
        check_len(len)?;
        lock(&self.state).set_len(disk.sequence(), len);
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        if self.disk.lock().begin(self.boot, DiskOperation::Read)? {
            return Err(injected_error());
        }
        Ok(lock(&self.state).len())
    }

    fn sync(&self) -> io::Result<()> {
        let mut disk = self.disk.lock();
        let fails = disk.begin(self.boot, DiskOperation::Sync)?;
        if fails {
            disk.end_all_syncs();
            let sector_len = disk.faults.sector_len;
            lock(&self.state).fail_sync(&mut disk.rng, sector_len);
            return Err(injected_error());
        }
        lock(&self.state).sync(disk.sequence());
        if disk.syncs_complete_immediately {
            disk.end_all_syncs();
        }
        Ok(())
    }
}
