//! A directory in memory, so that an in-memory group stores its events like a durable group.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use smalti_base::sync::IgnorePoison;

use crate::runtime::{Disk, DiskFile};

#[derive(Debug, Default)]
pub(crate) struct MemoryDisk {
    files: Mutex<BTreeMap<String, Arc<MemoryFile>>>,
    subdirectories: Mutex<BTreeMap<String, Arc<Self>>>,
}

#[derive(Debug, Default)]
struct MemoryFile(Mutex<Vec<u8>>);

impl MemoryDisk {
    fn files(&self) -> MutexGuard<'_, BTreeMap<String, Arc<MemoryFile>>> {
        self.files.lock().ignore_poison()
    }
}

/// Resizes the contents of a file, and treats a lack of memory as a full disk.
fn resize(bytes: &mut Vec<u8>, len: u64) -> io::Result<()> {
    let len = usize::try_from(len).unwrap_or(usize::MAX);
    let reserved = bytes.try_reserve(len.saturating_sub(bytes.len()));
    reserved.map_err(|_| io::ErrorKind::StorageFull)?;
    bytes.resize(len, 0);
    Ok(())
}

impl Disk for MemoryDisk {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.files().get(name).cloned();
        Ok(file.ok_or(io::ErrorKind::NotFound)?)
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut files = self.files();
        let file = Arc::<MemoryFile>::default();
        if files.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        files.insert(name.to_owned(), file.clone());
        Ok(file)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut files = self.files();
        let file = files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        files.insert(to.to_owned(), file);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let file = self.files().remove(name);
        file.map(drop).ok_or(io::ErrorKind::NotFound.into())
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.files().keys().cloned().collect())
    }

    fn subdirectory(&self, name: &str) -> io::Result<Arc<dyn Disk>> {
        let mut subdirectories = self.subdirectories.lock().ignore_poison();
        Ok(subdirectories.entry(name.to_owned()).or_default().clone())
    }

    fn describe(&self) -> String {
        "memory".to_owned()
    }
}

impl DiskFile for MemoryFile {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let bytes = self.0.lock().ignore_poison();
        let offset = offset as usize;
        let found = bytes.get(offset..offset + into.len());
        into.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, offset: u64, written: &[u8]) -> io::Result<()> {
        let mut bytes = self.0.lock().ignore_poison();
        let len = (bytes.len() as u64).max(offset + written.len() as u64);
        resize(&mut bytes, len)?;
        let offset = offset as usize;
        bytes[offset..offset + written.len()].copy_from_slice(written);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        resize(&mut self.0.lock().ignore_poison(), len)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.lock().ignore_poison().len() as u64)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}
