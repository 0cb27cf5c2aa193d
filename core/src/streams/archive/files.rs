//! The file operations of a durable history. All calls block.
//!
//! The files are named `stream-NAME-NUMBER`. Records are appended to the newest file, and expired
//! files are removed whole. [`Index`] decides when, and [`Record`] defines the format.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use smalti_base::id::Digest;
use smalti_base::time::WallTime;
use smalti_messaging::streams::ProducerInstance;
use smalti_messaging::streams::history::{History, Index, Record};

use crate::runtime::{Disk, DiskFile};

/// The number of bytes that recovery reads at a time.
const SCAN_LEN: usize = 1 << 20;
/// The minimum number of bytes that are read at a time while searching for an intact record.
const SEARCH_LEN: usize = 64 << 10;

/// The files of a durable history that is open for writing.
pub(super) struct HistoryFiles {
    disk: Arc<dyn Disk>,
    name: String,
    pub(super) index: Index,
    /// The newest file.
    last: Option<Arc<dyn DiskFile>>,
    /// The numbers of unreadable files, which are removed together with the older files.
    lost: Vec<u64>,
    /// The number of the next file.
    next_number: u64,
    /// Whether the newest file must not be appended to, because its contents are unknown after a
    /// failure.
    is_suspect: bool,
}

impl HistoryFiles {
    /// Opens the history `name`, and finds the end of its intact records. Any bytes that a torn
    /// write has left after that end are never read.
    ///
    /// # Errors
    /// Returns the disk's error if a read fails, because unreadable bytes may hold synced messages.
    pub(super) fn open(disk: Arc<dyn Disk>, name: &str) -> io::Result<Self> {
        let mut files = Self {
            name: name.to_owned(),
            index: Index::default(),
            last: None,
            lost: Vec::new(),
            next_number: 0,
            is_suspect: false,
            disk,
        };
        let mut numbers: Vec<u64> = (files.disk.list()?.iter())
            .filter_map(|file| number_of(file, name))
            .collect();
        numbers.sort_unstable();
        files.next_number = numbers.last().map_or(0, |last| last + 1);
        // Usually only the last file has to be scanned. If its run table is corrupt, the runs are
        // rebuilt from the files before it.
        let mut to_scan = Vec::new();
        for number in numbers {
            let file = files.disk.open(&file_name(name, number))?;
            let len = file.len()?;
            let Some((position, first)) =
                FileReadBuffer::default().find(&*file, 0, len, |_| true)?
            else {
                // Either the node crashed while it created the file, or the whole file is corrupt.
                tracing::warn!(
                    history = name,
                    file = file_name(name, number),
                    bytes = len,
                    "skipping a history file without an intact record; any messages in it are lost"
                );
                files.lost.push(number);
                continue;
            };
            files.index.load_file(number, len, &first);
            if first.lists_all_runs() {
                to_scan.clear();
            }
            to_scan.push((number, file, position, len));
        }
        for (number, file, first, len) in to_scan {
            let end = files.recover(number, &*file, first, len)?;
            if files
                .index
                .last_file()
                .is_some_and(|it| it.number == number)
            {
                files.index.set_last_len(end);
                files.last = Some(file);
            }
        }
        Ok(files)
    }

    /// Loads the records of a file whose first intact record starts at byte `first`. Returns the
    /// length of the file without a torn tail.
    fn recover(
        &mut self,
        number: u64,
        file: &dyn DiskFile,
        first: u64,
        len: u64,
    ) -> io::Result<u64> {
        let (mut chunk, mut position) = (FileReadBuffer::default(), 0);
        while position < len {
            let (record, end) = chunk.record(file, position, len, SCAN_LEN)?;
            if let Some(record) = record {
                self.index.load_record(&record);
            } else {
                // Do not append to a damaged file, because it may lose more data.
                self.is_suspect = true;
                // Safety: a commit marker is written only after a sync. Damage before a marker is
                // therefore corruption, and the records after the damage must be retained.
                if chunk.find(file, end, len, Record::is_commit)?.is_some() {
                    log_corruption(&self.name, number, position..end);
                } else if position > first {
                    tracing::info!(
                        history = %self.name,
                        bytes = len - position,
                        "discarding a torn write at the end of a history"
                    );
                    return Ok(position);
                }
            }
            position = end;
        }
        Ok(len)
    }

    /// Starts a new run of the producer.
    pub(super) fn begin(
        &mut self,
        instance: ProducerInstance,
        schema: Digest,
        limits: &History,
        now: WallTime,
    ) -> io::Result<()> {
        // Remove expired files first, because the disk may be full.
        self.remove_expired(limits, now);
        if !self.index.begin_run(instance, schema) || self.is_full(now, limits) {
            return self.begin_file(now);
        }
        self.write(&self.index.run_records(now))?;
        self.commit(now);
        Ok(())
    }

    /// Appends and syncs segments of the current run that end before sequence number `end`. Each
    /// segment consists of one or more chunks.
    pub(super) fn append(
        &mut self,
        segments: &[Vec<Bytes>],
        end: u64,
        limits: &History,
        now: WallTime,
    ) -> io::Result<()> {
        // Remove expired files first, because the disk may be full.
        self.remove_expired(limits, now);
        if self.is_full(now, limits) {
            self.begin_file(now)?;
        }
        self.write(&self.index.records(segments))?;
        self.index.appended(end, now);
        self.commit(now);
        Ok(())
    }

    fn is_full(&self, now: WallTime, limits: &History) -> bool {
        self.is_suspect || self.index.needs_new_file(limits, now)
    }

    fn write(&mut self, records: &[u8]) -> io::Result<()> {
        let (Some(&last), Some(file)) = (self.index.last_file(), &self.last) else {
            return Err(io::ErrorKind::NotFound.into());
        };
        let written = file.write_at(last.len, records);
        if let Err(error) = written.and_then(|()| file.sync()) {
            self.is_suspect = true;
            return Err(error);
        }
        self.index.set_last_len(last.len + records.len() as u64);
        Ok(())
    }

    /// Appends a commit marker after a successful [`write`](Self::write).
    ///
    /// The marker is not synced, because a second sync would double the cost of a batch. The next
    /// sync or the operating system's writeback makes the marker durable.
    fn commit(&mut self, now: WallTime) {
        let (Some(&last), Some(file)) = (self.index.last_file(), &self.last) else {
            return;
        };
        let marker = self.index.commit_record(now);
        match file.write_at(last.len, &marker) {
            Ok(()) => self.index.set_last_len(last.len + marker.len() as u64),
            // The batch itself is durable, so the write has succeeded.
            Err(error) => {
                tracing::warn!(
                    history = %self.name,
                    %error,
                    "failed to write a commit marker; starting a new history file"
                );
                self.is_suspect = true;
            }
        }
    }

    /// Creates a new file and writes its run table.
    fn begin_file(&mut self, now: WallTime) -> io::Result<()> {
        let number = self.next_number;
        // The file may exist even if creating it fails, so its number is not reused.
        self.next_number += 1;
        let name = file_name(&self.name, number);
        let file = self.disk.create(&name)?;
        let table = self.index.begin_file(number, now);
        let before = self.last.replace(file);
        self.is_suspect = false;
        if let Err(error) = self.write(&table) {
            // A file without a run table is not part of the history.
            self.index.abort_file();
            self.last = before;
            // If the removal also fails, recovery skips the file.
            let _ = self.disk.remove(&name);
            return Err(error);
        }
        self.commit(now);
        Ok(())
    }

    /// Removes the oldest files while they exceed the retention limits.
    fn remove_expired(&mut self, limits: &History, now: WallTime) {
        while let Some(expired) = self.index.expired_file(limits, now) {
            match self.disk.remove(&file_name(&self.name, expired)) {
                Ok(()) => {}
                // An operator has removed the file.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => {
                    tracing::warn!(
                        history = %self.name,
                        %error,
                        "failed to remove an expired history file; retrying"
                    );
                    return;
                }
            }
            let oldest = self.index.remove_oldest_file().unwrap_or(0);
            let (disk, name) = (&self.disk, &self.name);
            self.lost.retain(|&number| {
                // If the removal fails, the file stays in the list.
                number >= oldest || disk.remove(&file_name(name, number)).is_err()
            });
        }
    }
}

pub(super) fn file_name(history: &str, number: u64) -> String {
    format!("stream-{history}-{number:010}")
}

pub(super) fn log_corruption(history: &str, number: u64, bytes: Range<u64>) {
    tracing::error!(
        history,
        file = file_name(history, number),
        ?bytes,
        "history file is corrupt; messages in the damaged bytes are lost"
    );
}

fn number_of(file: &str, history: &str) -> Option<u64> {
    let (name, number) = file.strip_prefix("stream-")?.rsplit_once('-')?;
    (name == history).then(|| number.parse().ok()).flatten()
}

/// A read buffer that holds a contiguous part of a file.
#[derive(Default)]
pub(super) struct FileReadBuffer {
    begin: u64,
    bytes: Bytes,
}

impl FileReadBuffer {
    /// Reads the record at byte `position` of a file of `len` bytes. Returns the record and the
    /// position after it. If the bytes are damaged, returns `None` and the position after the
    /// damage. If the record is not in the buffer, at least `read_len` bytes are read from the
    /// file.
    pub(super) fn record(
        &mut self,
        file: &dyn DiskFile,
        position: u64,
        len: u64,
        read_len: usize,
    ) -> io::Result<(Option<Record>, u64)> {
        let mut start = position;
        let mut read_len = read_len;
        while let Some(prefix) = self.slice(file, start, len, Record::PREFIX_LEN, read_len)? {
            match Record::decode_len(start, &prefix) {
                Some(_) if start > position => return Ok((None, start)),
                Some(record_len) => {
                    let bytes = self.slice(file, start, len, record_len, read_len)?;
                    let record = bytes.and_then(|bytes| Record::decode(start, &bytes));
                    return Ok((record, len.min(start + record_len as u64)));
                }
                // The length is corrupt, so the next record may start at any byte.
                None => (start, read_len) = (start + 1, read_len.max(SEARCH_LEN)),
            }
        }
        Ok((None, len))
    }

    /// Returns the first intact record from byte `position` on that matches, and its position.
    fn find(
        &mut self,
        file: &dyn DiskFile,
        mut position: u64,
        len: u64,
        matches: fn(&Record) -> bool,
    ) -> io::Result<Option<(u64, Record)>> {
        while position < len {
            let (record, end) = self.record(file, position, len, SEARCH_LEN)?;
            if let Some(record) = record.filter(matches) {
                return Ok(Some((position, record)));
            }
            position = end;
        }
        Ok(None)
    }

    fn slice(
        &mut self,
        file: &dyn DiskFile,
        offset: u64,
        len: u64,
        wanted: usize,
        read_len: usize,
    ) -> io::Result<Option<Bytes>> {
        if offset + wanted as u64 > len {
            return Ok(None);
        }
        let is_buffered =
            offset >= self.begin && offset + wanted as u64 <= self.begin + self.bytes.len() as u64;
        if !is_buffered {
            let read_len = (read_len.max(wanted) as u64).min(len - offset);
            let mut bytes = vec![0; read_len as usize];
            file.read_at(offset, &mut bytes)?;
            (self.begin, self.bytes) = (offset, bytes.into());
        }
        let from = (offset - self.begin) as usize;
        Ok(Some(self.bytes.slice(from..from + wanted)))
    }
}
