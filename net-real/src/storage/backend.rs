//! The redb storage backend, which maps the database to the end of the store file, after the
//! header, the commit markers and the journal.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use redb::StorageBackend;
use smalti_core::runtime::DiskFile;

use super::file::DATABASE_AT;
use super::guard::{FirstError, lock};

/// The size of a buffered page, in bytes.
const PAGE_LEN: usize = 4_096;

/// The database region of the store file. Clones share their state, so the engine can observe and
/// control redb's I/O.
#[derive(Clone, Debug)]
pub(super) struct Backend {
    file: Arc<dyn DiskFile>,
    first_error: Arc<FirstError>,
    /// While this is `Some`, writes are buffered and the file is not modified.
    kept_back: Arc<Mutex<Option<KeptBack>>>,
    is_cut_off: Arc<AtomicBool>,
}

impl Backend {
    /// Creates a backend that writes directly to the database region of `file`.
    pub(super) fn new(file: Arc<dyn DiskFile>) -> Self {
        Self {
            file,
            first_error: Arc::default(),
            kept_back: Arc::default(),
            is_cut_off: Arc::default(),
        }
    }

    /// Creates a backend that buffers all writes until [`let_through`](Self::let_through) is
    /// called.
    pub(super) fn keeping_back(file: Arc<dyn DiskFile>) -> io::Result<Self> {
        let backend = Self::new(file);
        let len = backend.file_len()?;
        let kept_back = KeptBack {
            len,
            of_file: len,
            pages: BTreeMap::new(),
            calls: Vec::new(),
        };
        *lock(&backend.kept_back) = Some(kept_back);
        Ok(backend)
    }

    /// Replays the buffered operations on the file in their original order, and stops buffering.
    pub(super) fn let_through(&self) -> io::Result<()> {
        let Some(kept_back) = lock(&self.kept_back).take() else {
            return Ok(());
        };
        for call in kept_back.calls {
            self.note(match call {
                Call::Write(at, bytes) => self.file.write_at(at + DATABASE_AT, &bytes),
                Call::SetLen(len) => self.file.set_len(len + DATABASE_AT),
                Call::Sync => self.file.sync(),
            })?;
        }
        Ok(())
    }

    /// Rejects all further modifications of the file, as if the process had crashed.
    pub(super) fn cut_off(&self) {
        self.is_cut_off.store(true, Ordering::Relaxed);
    }

    pub(super) fn first_error(&self) -> &FirstError {
        &self.first_error
    }

    fn file_len(&self) -> io::Result<u64> {
        Ok(self.file.len()?.saturating_sub(DATABASE_AT))
    }

    /// Fails if the file may no longer be modified.
    fn check(&self) -> io::Result<()> {
        if self.is_cut_off.load(Ordering::Relaxed) {
            return Err(io::Error::other("the store is closed"));
        }
        Ok(())
    }

    fn note<T>(&self, result: io::Result<T>) -> io::Result<T> {
        result.inspect_err(|error| self.first_error.note(error))
    }
}

impl StorageBackend for Backend {
    fn len(&self) -> io::Result<u64> {
        match &*lock(&self.kept_back) {
            Some(kept_back) => Ok(kept_back.len),
            None => self.note(self.file_len()),
        }
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.note(match &*lock(&self.kept_back) {
            Some(kept_back) => kept_back.read(&*self.file, offset, out),
            None => shifted(offset, out.len()).and_then(|at| self.file.read_at(at, out)),
        })
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.check()?;
        self.note(match &mut *lock(&self.kept_back) {
            Some(kept_back) => {
                kept_back.set_len(len);
                Ok(())
            }
            None => shifted(len, 0).and_then(|len| self.file.set_len(len)),
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.check()?;
        self.note(match &mut *lock(&self.kept_back) {
            Some(kept_back) => {
                kept_back.calls.push(Call::Sync);
                Ok(())
            }
            None => self.file.sync(),
        })
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.check()?;
        self.note(match &mut *lock(&self.kept_back) {
            Some(kept_back) => kept_back.write(&*self.file, offset, data),
            None => shifted(offset, data.len()).and_then(|at| self.file.write_at(at, data)),
        })
    }
}

/// Converts a database offset to a file offset. Fails if the end of the range overflows.
fn shifted(offset: u64, len: usize) -> io::Result<u64> {
    let at = offset.checked_add(DATABASE_AT);
    at.filter(|at| at.checked_add(len as u64).is_some())
        .ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

/// Writes that have not been applied to the file.
#[derive(Debug)]
struct KeptBack {
    len: u64,
    /// The offset up to which unbuffered pages are read from the file. Later bytes read as zeros.
    of_file: u64,
    /// The modified pages, by page number.
    pages: BTreeMap<u64, Box<[u8; PAGE_LEN]>>,
    calls: Vec<Call>,
}

#[derive(Debug)]
enum Call {
    Write(u64, Vec<u8>),
    SetLen(u64),
    Sync,
}

impl KeptBack {
    fn read(&self, file: &dyn DiskFile, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.check(offset, out.len())?;
        for (page, within, part) in parts(offset, out.len()) {
            let out = &mut out[part];
            let of_page = within..within + out.len();
            match self.pages.get(&page) {
                Some(bytes) => out.copy_from_slice(&bytes[of_page]),
                None => out.copy_from_slice(&self.page_of_file(file, page)?[of_page]),
            }
        }
        Ok(())
    }

    fn write(&mut self, file: &dyn DiskFile, offset: u64, data: &[u8]) -> io::Result<()> {
        self.check(offset, data.len())?;
        for (page, within, part) in parts(offset, data.len()) {
            if !self.pages.contains_key(&page) {
                let bytes = Box::new(self.page_of_file(file, page)?);
                self.pages.insert(page, bytes);
            }
            let data = &data[part];
            if let Some(bytes) = self.pages.get_mut(&page) {
                bytes[within..within + data.len()].copy_from_slice(data);
            }
        }
        self.calls.push(Call::Write(offset, data.to_vec()));
        Ok(())
    }

    fn set_len(&mut self, len: u64) {
        self.of_file = self.of_file.min(len);
        if len < self.len {
            // Truncated bytes must read as zeros if the file grows again.
            let first = len / PAGE_LEN as u64;
            for (page, bytes) in self.pages.range_mut(first..) {
                let kept = len.saturating_sub(page * PAGE_LEN as u64) as usize;
                bytes[kept.min(PAGE_LEN)..].fill(0);
            }
        }
        self.len = len;
        self.calls.push(Call::SetLen(len));
    }

    fn check(&self, offset: u64, len: usize) -> io::Result<()> {
        match offset.checked_add(len as u64) {
            Some(end) if end <= self.len => Ok(()),
            _ => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// Reads a page from the file, padded with zeros beyond the end of the file.
    fn page_of_file(&self, file: &dyn DiskFile, page: u64) -> io::Result<[u8; PAGE_LEN]> {
        let mut bytes = [0; PAGE_LEN];
        let at = page * PAGE_LEN as u64;
        let there = self.of_file.saturating_sub(at).min(PAGE_LEN as u64) as usize;
        if there > 0 {
            file.read_at(at + DATABASE_AT, &mut bytes[..there])?;
        }
        Ok(bytes)
    }
}

/// Splits a byte range at page boundaries. Each item has the page number, the offset within the
/// page, and the corresponding part of the range.
fn parts(offset: u64, len: usize) -> impl Iterator<Item = (u64, usize, std::ops::Range<usize>)> {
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
    pub(in super::super) struct Memory(pub(in super::super) Mutex<Vec<u8>>);

    impl DiskFile for Memory {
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

    fn database(backend: &Backend) -> Vec<u8> {
        let mut all = vec![0; backend.len().unwrap() as usize];
        backend.read(0, &mut all).unwrap();
        all
    }

    #[test]
    fn buffered_writes_are_readable_and_reach_the_file_only_when_flushed() {
        let begin = || {
            let file = Arc::new(Memory::default());
            let written: Vec<_> = (0..DATABASE_AT + 20_000).map(|at| at as u8).collect();
            file.write_at(0, &written).unwrap();
            file
        };
        let (direct_file, kept_file) = (begin(), begin());
        let direct = Backend::new(direct_file.clone());
        let kept = Backend::keeping_back(kept_file.clone()).unwrap();
        let untouched = lock(&kept_file.0).clone();
        for backend in [&direct, &kept] {
            backend.write(4_090, &[1; 5_000]).unwrap();
            backend.set_len(6_000).unwrap();
            backend.set_len(30_000).unwrap();
            backend.write(12_000, &[2; 10]).unwrap();
            backend.sync_data().unwrap();
            backend.set_len(28_000).unwrap();
        }
        assert_eq!(database(&direct), database(&kept));
        assert_eq!(*lock(&kept_file.0), untouched);
        kept.let_through().unwrap();
        assert_eq!(*lock(&kept_file.0), *lock(&direct_file.0));
        assert_eq!(database(&direct), database(&kept));
    }

    #[test]
    fn reads_beyond_the_end_fail() {
        let file = Arc::new(Memory::default());
        file.set_len(DATABASE_AT + 10).unwrap();
        let backends = [
            Backend::new(file.clone()),
            Backend::keeping_back(file).unwrap(),
        ];
        for backend in backends {
            for (offset, len) in [(0, 11), (10, 1), (u64::MAX, 1), (u64::MAX - DATABASE_AT, 9)] {
                let error = backend.read(offset, &mut vec![0; len]).unwrap_err();
                assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
            }
        }
    }
}
