//! Reads the files of a durable history for one consumer. Readers and the writer never wait for
//! each other.

use std::io;
use std::sync::Arc;

use smalti_messaging::streams::history::{Index, Scan, ScanResult, ScanStep};

use super::files::{FileReadBuffer, file_name, log_corruption};
use crate::runtime::DiskFile;

/// The read position of one consumer.
#[derive(Default)]
pub(in super::super) struct ArchiveReader {
    /// The open file, its number, and the position of its next record.
    file: Option<(Arc<dyn DiskFile>, u64, u64)>,
    chunk: FileReadBuffer,
}

impl ArchiveReader {
    /// Reads about `limit` bytes of one run's messages, starting at `offset`. Corrupt records are
    /// skipped. This call blocks.
    ///
    /// # Errors
    /// Returns the disk's error if no message could be read. The call can be retried.
    pub(super) fn read(
        &mut self,
        open: impl Fn(&str) -> io::Result<Arc<dyn DiskFile>>,
        name: &str,
        index: &Index,
        offset: u64,
        limit: usize,
    ) -> io::Result<ScanResult> {
        let mut scan = Scan::new(index, offset);
        let Some(info) = index.file_at(offset) else {
            return Ok(scan.finish());
        };
        if self.file.as_ref().is_none_or(|it| it.1 != info.number) {
            self.chunk = FileReadBuffer::default();
            self.file = match open(&file_name(name, info.number)) {
                Ok(file) => Some((file, info.number, 0)),
                // The file has expired since the index was published.
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(scan.finish()),
                Err(error) => return Err(error),
            };
        }
        while scan.len() < limit
            && let Some((file, _, position)) = &mut self.file
            && *position < info.len
        {
            let (record, end) = match self.chunk.record(&**file, *position, info.len, limit) {
                Ok(read) => read,
                Err(error) if scan.is_empty() => return Err(error),
                // The read has failed, but the batch already has messages, so return them. The next
                // call retries the failed read.
                Err(_) => break,
            };
            let step = match record {
                Some(record) => scan.push(&record),
                None => {
                    log_corruption(name, info.number, *position..end);
                    ScanStep::Continue
                }
            };
            if step != ScanStep::StopBefore {
                *position = end;
            }
            if step != ScanStep::Continue {
                break;
            }
        }
        Ok(scan.finish())
    }
}
