//! Synchronous access to the files of a durable history, for tests and fuzz targets.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use smalti_base::id::Digest;
use smalti_base::time::WallTime;
use smalti_messaging::streams::ProducerInstance;
use smalti_messaging::streams::history::{Batch, History, ScanResult};

use super::{ArchiveReader, HistoryFiles};
use crate::runtime::Disk;

/// One run of a producer whose history is named `test`.
pub struct StoredHistory {
    disk: Arc<dyn Disk>,
    files: HistoryFiles,
    limits: History,
}

impl StoredHistory {
    /// Recovers the history on `disk`, and begins a run.
    ///
    /// # Errors
    /// Returns the disk's error.
    pub fn open(
        disk: Arc<dyn Disk>,
        limits: History,
        (instance, schema): (ProducerInstance, Digest),
        now: WallTime,
    ) -> io::Result<Self> {
        let mut files = HistoryFiles::open(disk.clone(), "test")?;
        files.begin(instance, schema, &limits, now)?;
        Ok(Self {
            disk,
            files,
            limits,
        })
    }

    /// Appends and syncs a segment that ends before the sequence number `end`.
    ///
    /// # Errors
    /// Returns the disk's error.
    pub fn append(&mut self, frame: Bytes, end: u64, now: WallTime) -> io::Result<()> {
        self.files.append(&[vec![frame]], end, &self.limits, now)
    }

    /// Returns the offset of the next message.
    #[must_use]
    pub const fn end(&self) -> u64 {
        self.files.index.end()
    }

    /// Reads all intact messages in batches of about `limit` bytes.
    ///
    /// # Errors
    /// Returns the disk's error.
    pub fn read(&self, limit: usize) -> io::Result<Vec<Batch>> {
        let (index, mut reader) = (&self.files.index, ArchiveReader::default());
        let (mut offset, mut batches) = (index.first(), Vec::new());
        while offset < index.end() {
            match reader.read(|file| self.disk.open(file), "test", index, offset, limit)? {
                ScanResult::Messages(batch) => {
                    offset = batch.next;
                    batches.push(batch);
                }
                ScanResult::Nothing(next) => offset = next,
            }
        }
        Ok(batches)
    }
}
