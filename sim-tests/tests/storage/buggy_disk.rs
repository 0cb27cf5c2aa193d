//! A disk that emulates a deliberate bug of the store by ignoring some operations.

use std::io;
use std::sync::Arc;

use smalti_core::runtime::{Disk, DiskFile};
use smalti_sim::disk::SimDisk;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum StoreBug {
    /// Snapshot files are not synced.
    SkipsSnapshotSyncs,
    /// Bytes that a read already returns are not written again.
    SkipsRewrites,
    /// The identity is written only when it is created.
    FreezesIdentity,
}

impl StoreBug {
    pub(crate) fn mount(self, disk: &SimDisk) -> Arc<dyn Disk> {
        Arc::new(BuggyDisk(disk.mount(), self))
    }
}

#[derive(Debug)]
struct BuggyDisk(Arc<dyn Disk>, StoreBug);

impl BuggyDisk {
    fn wrap(&self, name: &str, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        let prefix = match self.1 {
            StoreBug::SkipsSnapshotSyncs => "snapshot-",
            StoreBug::SkipsRewrites => "wal-",
            StoreBug::FreezesIdentity => "identity-",
        };
        if name.starts_with(prefix) {
            return Arc::new(BuggyFile(file, self.1));
        }
        file
    }
}

impl Disk for BuggyDisk {
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.wrap(name, self.0.create(name)?))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.wrap(name, self.0.open(name)?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn describe(&self) -> String {
        self.0.describe()
    }
}

#[derive(Debug)]
struct BuggyFile(Arc<dyn DiskFile>, StoreBug);

impl DiskFile for BuggyFile {
    fn sync(&self) -> io::Result<()> {
        match self.1 {
            StoreBug::SkipsSnapshotSyncs => Ok(()),
            StoreBug::SkipsRewrites | StoreBug::FreezesIdentity => self.0.sync(),
        }
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.0.read_at(offset, into)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut visible = vec![0; bytes.len()];
        let is_skipped = match self.1 {
            StoreBug::SkipsSnapshotSyncs => false,
            StoreBug::SkipsRewrites => {
                self.0.read_at(offset, &mut visible).is_ok() && visible == bytes
            }
            StoreBug::FreezesIdentity => self.0.len()? > 0,
        };
        if is_skipped {
            return Ok(());
        }
        self.0.write_at(offset, bytes)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }
}
