//! The redb storage backend, which maps the database to the end of the store file, after the
//! header, the commit markers and the journal.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use redb::StorageBackend;
use smalti_core::runtime::DiskFile;

use super::file::DATABASE_AT;
use super::guard::{FirstError, lock};
use super::unsynced;

/// The size of a buffered page, in bytes.
const PAGE_LEN: usize = 4_096;

/// The database region of the store file. Clones share their state, so the engine can observe and
/// control redb's I/O.
#[derive(Clone, Debug)]
pub(super) struct RedbBackend {
    file: Arc<dyn DiskFile>,
    first_error: Arc<FirstError>,
    /// While this is `Some`, writes are buffered and the file is not modified.
    buffer: Arc<Mutex<Option<WriteBuffer>>>,
    is_disabled: Arc<AtomicBool>,
    /// The byte ranges of the file that redb has written since its last sync.
    unsynced: Arc<Mutex<Vec<Range<u64>>>>,
}

impl RedbBackend {
    /// Creates a backend that writes directly to the database region of `file`.
    pub(super) fn new(file: Arc<dyn DiskFile>) -> Self {
        Self {
            file,
            first_error: Arc::default(),
            buffer: Arc::default(),
            is_disabled: Arc::default(),
            unsynced: Arc::default(),
        }
    }

    /// Creates a backend that buffers all writes until [`flush_buffer`](Self::flush_buffer) is
    /// called.
    pub(super) fn buffered(file: Arc<dyn DiskFile>) -> io::Result<Self> {
        let backend = Self::new(file);
        let len = backend.file_len()?;
        let buffer = WriteBuffer {
            len,
            backed_len: len,
            pages: BTreeMap::new(),
            operations: Vec::new(),
        };
        *lock(&backend.buffer) = Some(buffer);
        Ok(backend)
    }

    /// Replays the buffered operations on the file in their original order, and stops buffering.
    pub(super) fn flush_buffer(&self) -> io::Result<()> {
        let Some(buffer) = lock(&self.buffer).take() else {
            return Ok(());
        };
        for operation in buffer.operations {
            self.record_error(match operation {
                FileOperation::Write(at, bytes) => self.write_file(at, &bytes),
                FileOperation::SetLen(len) => self.file.set_len(len + DATABASE_AT),
                FileOperation::Sync => self.sync_file(),
            })?;
        }
        Ok(())
    }

    /// Rejects all further modifications of the file, as if the process had crashed.
    pub(super) fn disable_writes(&self) {
        self.is_disabled.store(true, Ordering::Relaxed);
    }

    pub(super) fn first_error(&self) -> &FirstError {
        &self.first_error
    }

    fn write_file(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let at = file_offset(offset, data.len())?;
        lock(&self.unsynced).push(at..at + data.len() as u64);
        self.file.write_at(at, data)
    }

    fn sync_file(&self) -> io::Result<()> {
        let written = std::mem::take(&mut *lock(&self.unsynced));
        unsynced::record(&*self.file, written)?;
        self.file.sync()
    }

    fn file_len(&self) -> io::Result<u64> {
        Ok(self.file.len()?.saturating_sub(DATABASE_AT))
    }

    /// Fails if the file may no longer be modified.
    fn check(&self) -> io::Result<()> {
        if self.is_disabled.load(Ordering::Relaxed) {
            return Err(io::Error::other("the store is closed"));
        }
        Ok(())
    }

    fn record_error<T>(&self, result: io::Result<T>) -> io::Result<T> {
        result.inspect_err(|error| self.first_error.record(error))
    }
}

impl StorageBackend for RedbBackend {
    fn len(&self) -> io::Result<u64> {
        match &*lock(&self.buffer) {
            Some(buffer) => Ok(buffer.len),
            None => self.record_error(self.file_len()),
        }
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.record_error(match &*lock(&self.buffer) {
            Some(buffer) => buffer.read(&*self.file, offset, out),
            None => file_offset(offset, out.len()).and_then(|at| self.file.read_at(at, out)),
        })
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.check()?;
        self.record_error(match &mut *lock(&self.buffer) {
            Some(buffer) => {
                buffer.set_len(len);
                Ok(())
            }
            None => file_offset(len, 0).and_then(|len| self.file.set_len(len)),
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.check()?;
        self.record_error(match &mut *lock(&self.buffer) {
            Some(buffer) => {
                buffer.operations.push(FileOperation::Sync);
                Ok(())
            }
            None => self.sync_file(),
        })
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.check()?;
        self.record_error(match &mut *lock(&self.buffer) {
            Some(buffer) => buffer.write(&*self.file, offset, data),
            None => self.write_file(offset, data),
        })
    }
}

/// Converts a database offset to a file offset. Fails if the end of the range overflows.
fn file_offset(offset: u64, len: usize) -> io::Result<u64> {
    let at = offset.checked_add(DATABASE_AT);
    at.filter(|at| at.checked_add(len as u64).is_some())
        .ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

/// Writes that have not been applied to the file.
#[derive(Debug)]
struct WriteBuffer {
    len: u64,
    /// The offset up to which unbuffered pages are read from the file. Later bytes read as zeros.
    backed_len: u64,
    /// The modified pages, by page number.
    pages: BTreeMap<u64, Box<[u8; PAGE_LEN]>>,
    operations: Vec<FileOperation>,
}

#[derive(Debug)]
enum FileOperation {
    Write(u64, Vec<u8>),
    SetLen(u64),
    Sync,
}

impl WriteBuffer {
    fn read(&self, file: &dyn DiskFile, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.check(offset, out.len())?;
        self.read_file(file, offset, out)?;
        for (page, within, part) in split_into_pages(offset, out.len()) {
            if let Some(bytes) = self.pages.get(&page) {
                let out = &mut out[part];
                out.copy_from_slice(&bytes[within..within + out.len()]);
            }
        }
        Ok(())
    }

    fn write(&mut self, file: &dyn DiskFile, offset: u64, data: &[u8]) -> io::Result<()> {
        self.check(offset, data.len())?;
        for (page, within, part) in split_into_pages(offset, data.len()) {
            if !self.pages.contains_key(&page) {
                let mut bytes = Box::new([0; PAGE_LEN]);
                self.read_file(file, page * PAGE_LEN as u64, &mut *bytes)?;
                self.pages.insert(page, bytes);
            }
            let data = &data[part];
            if let Some(bytes) = self.pages.get_mut(&page) {
                bytes[within..within + data.len()].copy_from_slice(data);
            }
        }
        self.operations
            .push(FileOperation::Write(offset, data.to_vec()));
        Ok(())
    }

    fn set_len(&mut self, len: u64) {
        self.backed_len = self.backed_len.min(len);
        if len < self.len {
            // Truncated bytes must read as zeros if the file grows again.
            let first = len / PAGE_LEN as u64;
            for (page, bytes) in self.pages.range_mut(first..) {
                let buffered = len.saturating_sub(page * PAGE_LEN as u64) as usize;
                bytes[buffered.min(PAGE_LEN)..].fill(0);
            }
        }
        self.len = len;
        self.operations.push(FileOperation::SetLen(len));
    }

    fn check(&self, offset: u64, len: usize) -> io::Result<()> {
        match offset.checked_add(len as u64) {
            Some(end) if end <= self.len => Ok(()),
            _ => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// Reads from the file, and pads the result with zeros beyond the end of the file.
    fn read_file(&self, file: &dyn DiskFile, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let available = self.backed_len.saturating_sub(offset).min(out.len() as u64);
        let (backed, beyond) = out.split_at_mut(available as usize);
        beyond.fill(0);
        if backed.is_empty() {
            return Ok(());
        }
        file.read_at(offset + DATABASE_AT, backed)
    }
}

/// Splits a byte range at page boundaries. Each item has the page number, the offset within the
/// page, and the corresponding part of the range.
fn split_into_pages(offset: u64, len: usize) -> impl Iterator<Item = (u64, usize, Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        let at = offset + done as u64;
        let within = (at % PAGE_LEN as u64) as usize;
        let next = done + (PAGE_LEN - within).min(len - done);
        let part = (done < len).then(|| (at / PAGE_LEN as u64, within, done..next));
        done = next;
        part
    })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// An in-memory file.
    #[derive(Debug, Default)]
    pub(in super::super) struct MemoryFile(pub(in super::super) Mutex<Vec<u8>>);

    impl DiskFile for MemoryFile {
        fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
            let from = offset as usize;
            let bytes = lock(&self.0);
            let found = bytes.get(from..from + into.len());
            into.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
            Ok(())
        }

        fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
            let (from, mut all) = (offset as usize, lock(&self.0));
            let end = all.len().max(from + bytes.len());
            all.resize(end, 0);
            all[from..from + bytes.len()].copy_from_slice(bytes);
            Ok(())
        }

        fn set_len(&self, len: u64) -> io::Result<()> {
            lock(&self.0).resize(len as usize, 0);
            Ok(())
        }

        fn len(&self) -> io::Result<u64> {
            Ok(lock(&self.0).len() as u64)
        }

        fn sync(&self) -> io::Result<()> {
            Ok(())
        }
    }

    fn database(backend: &RedbBackend) -> Vec<u8> {
        let mut all = vec![0; backend.len().unwrap() as usize];
        backend.read(0, &mut all).unwrap();
        all
    }

    #[test]
    fn buffered_writes_are_readable_and_reach_the_file_only_when_flushed() {
        let begin = || {
            let file = Arc::new(MemoryFile::default());
            let written: Vec<_> = (0..DATABASE_AT + 20_000).map(|at| at as u8).collect();
            file.write_at(0, &written).unwrap();
            file
        };
        let (direct_file, buffered_file) = (begin(), begin());
        let direct = RedbBackend::new(direct_file.clone());
        let buffered = RedbBackend::buffered(buffered_file.clone()).unwrap();
        let untouched = lock(&buffered_file.0).clone();
        for backend in [&direct, &buffered] {
            backend.write(4_090, &[1; 5_000]).unwrap();
            backend.set_len(6_000).unwrap();
            backend.set_len(30_000).unwrap();
            backend.write(12_000, &[2; 10]).unwrap();
            backend.sync_data().unwrap();
            backend.set_len(28_000).unwrap();
        }
        assert_eq!(database(&direct), database(&buffered));
        assert_eq!(*lock(&buffered_file.0), untouched);
        buffered.flush_buffer().unwrap();
        assert_eq!(*lock(&buffered_file.0), *lock(&direct_file.0));
        assert_eq!(database(&direct), database(&buffered));
    }

    #[test]
    fn reads_beyond_the_end_fail() {
        let file = Arc::new(MemoryFile::default());
        file.set_len(DATABASE_AT + 10).unwrap();
        let backends = [
            RedbBackend::new(file.clone()),
            RedbBackend::buffered(file).unwrap(),
        ];
        for backend in backends {
            for (offset, len) in [(0, 11), (10, 1), (u64::MAX, 1), (u64::MAX - DATABASE_AT, 9)] {
                let error = backend.read(offset, &mut vec![0; len]).unwrap_err();
                assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
            }
        }
    }
}
