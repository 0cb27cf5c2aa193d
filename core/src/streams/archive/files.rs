//! The file operations of a durable history. All calls block.
//!
//! The files are named `stream-NAME-NUMBER`. Records are appended to the newest file, and expired
//! files are removed whole. [`Index`] decides when, and [`Record`] defines the format.

use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use smalti_base::time::WallTime;
use smalti_messaging::streams::ProducerInstance;
use smalti_messaging::streams::history::{History, Index, MessageType, Record};

use crate::runtime::{Disk, DiskFile};

/// The number of bytes that recovery reads at a time.
const SCAN_LEN: usize = 1 << 20;

/// A history that is being written to.
pub(super) struct Files {
    disk: Arc<dyn Disk>,
    name: String,
    pub(super) index: Index,
    /// The last file.
    last: Option<Arc<dyn DiskFile>>,
    /// The numbers of files that cannot be read. They go with those that are older.
    lost: Vec<u64>,
    /// The number of the next file.
    next_number: u64,
    /// Nothing more is written to the last file: what it holds after a failure is unknown.
    is_suspect: bool,
}

impl Files {
    /// Opens the history `name`, and finds where it ends. What a crash has left half written after that is never read.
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
        for number in numbers {
            files.load_file(number)?;
        }
        files.recover_last();
        Ok(files)
    }

    fn load_file(&mut self, number: u64) -> io::Result<()> {
        let file = self.disk.open(&file_name(&self.name, number))?;
        let len = file.len()?;
        let head = Chunk::default().record(&*file, 0, len, SCAN_LEN);
        let head = head.ok().flatten().and_then(Record::into_frame);
        if !head.is_some_and(|frame| self.index.load_file(number, len, &frame)) {
            // A crash came before anything of it was durable, or the disk has lost it: its messages are missing then.
            tracing::warn!(history = %self.name, number, "a file of a history has no readable beginning: it is passed over");
            self.lost.push(number);
            return Ok(());
        }
        self.last = Some(file);
        Ok(())
    }

    /// Finds the end of the last file. Where more is there a new file is begun, since nobody knows what else the old one may lose.
    fn recover_last(&mut self) {
        let (Some(&last), Some(file)) = (self.index.last_file(), &self.last) else {
            return;
        };
        let (mut position, mut good) = (0, 0);
        let mut chunk = Chunk::default();
        while let Ok(Some(record)) = chunk.record(&**file, position, last.len, SCAN_LEN) {
            let end = position + record.stored_len();
            // The records after a corrupt one may be intact, so the scan continues.
            if let Record::Frame(frame) = record {
                self.index.load_frame(position, &frame);
                good = end;
            }
            position = end;
        }
        if good < last.len {
            let rest = last.len - good;
            tracing::info!(history = %self.name, bytes = rest, "a crash has left something half written: it is passed over");
            self.index.set_last_len(good);
            self.is_suspect = true;
        }
    }

    /// Begins a new life of the producer.
    pub(super) fn begin(
        &mut self,
        instance: ProducerInstance,
        message_type: MessageType,
        limits: &History,
        now: WallTime,
    ) -> io::Result<()> {
        // Remove expired files first, because the disk may be full.
        self.drop_old(limits, now);
        if !self.index.begin_run(instance, message_type) || self.is_full(now, limits) {
            return self.begin_file(now);
        }
        self.write(&self.index.run_record(now))
    }

    /// Appends segments, each in one or several pieces, of the present life, up to the message `end` of it. They are durable when this returns.
    pub(super) fn append(
        &mut self,
        segments: &[Vec<Bytes>],
        end: u64,
        limits: &History,
        now: WallTime,
    ) -> io::Result<()> {
        // Before anything is written, since the disk may be full.
        self.drop_old(limits, now);
        if self.is_full(now, limits) {
            self.begin_file(now)?;
        }
        let mut records = BytesMut::new();
        for pieces in segments {
            Record::encode(pieces, &mut records);
        }
        self.write(&records)?;
        self.index.appended(end, now);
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

    /// Begins a file.
    fn begin_file(&mut self, now: WallTime) -> io::Result<()> {
        let number = self.next_number;
        // Also where this fails, the file may be there.
        self.next_number += 1;
        let name = file_name(&self.name, number);
        let file = self.disk.create(&name)?;
        let table = self.index.begin_file(number, now);
        let before = self.last.replace(file);
        self.is_suspect = false;
        if let Err(error) = self.write(&table) {
            // Without its beginning it is no file of the history.
            self.index.abort_file();
            self.last = before;
            // Where this fails as well, it is passed over at the next start.
            let _ = self.disk.remove(&name);
            return Err(error);
        }
        Ok(())
    }

    /// Removes the oldest files while the others reach as far back as messages are to be kept.
    fn drop_old(&mut self, limits: &History, now: WallTime) {
        while let Some(expired) = self.index.expired_file(limits, now) {
            match self.disk.remove(&file_name(&self.name, expired)) {
                Ok(()) => {}
                // Somebody has made room by hand.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => {
                    tracing::warn!(history = %self.name, %error, "an old file of a history cannot be removed: it is tried again");
                    return;
                }
            }
            let oldest = self.index.remove_oldest_file().unwrap_or(0);
            let (disk, name) = (&self.disk, &self.name);
            self.lost.retain(|&number| {
                // Where it cannot be removed it stays until the next start.
                number >= oldest || disk.remove(&file_name(name, number)).is_err()
            });
        }
    }
}

pub(super) fn file_name(history: &str, number: u64) -> String {
    format!("stream-{history}-{number:010}")
}

fn number_of(file: &str, history: &str) -> Option<u64> {
    let (name, number) = file.strip_prefix("stream-")?.rsplit_once('-')?;
    (name == history).then(|| number.parse().ok()).flatten()
}

/// A part of a file that was read at once.
#[derive(Default)]
pub(super) struct Chunk {
    begin: u64,
    bytes: Bytes,
}

impl Chunk {
    /// The record at `offset` of a file that is good up to `len`; `None` where there is no whole one. Where it is not in the chunk, at least
    /// `read_len` bytes are read.
    pub(super) fn record(
        &mut self,
        file: &dyn DiskFile,
        offset: u64,
        len: u64,
        read_len: usize,
    ) -> io::Result<Option<Record>> {
        let prefix = self.slice(file, offset, len, Record::PREFIX_LEN, read_len)?;
        let Some(record_len) = prefix.and_then(|prefix| Record::decode_len(&prefix)) else {
            return Ok(None);
        };
        let record = self.slice(file, offset, len, record_len, read_len)?;
        Ok(record.as_ref().map(Record::decode))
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
        let is_here =
            offset >= self.begin && offset + wanted as u64 <= self.begin + self.bytes.len() as u64;
        if !is_here {
            let read_len = (read_len.max(wanted) as u64).min(len - offset);
            let mut bytes = vec![0; read_len as usize];
            file.read_at(offset, &mut bytes)?;
            (self.begin, self.bytes) = (offset, bytes.into());
        }
        let from = (offset - self.begin) as usize;
        Ok(Some(self.bytes.slice(from..from + wanted)))
    }
}
