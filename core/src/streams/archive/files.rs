//! The files of a durable history: appended to one after the other, read in order, and dropped whole.
//!
//! A file is `stream-NAME-NUMBER`. It is a run of records: a checksum of eight bytes, and a frame. Most frames are segments, just as they are sent to
//! consumers. One without messages is a [`Table`] of the lives of the producer: each file begins with one, and each life does.
//!
//! Messages are counted through all lives, by their *offset*: so a place is found by two comparisons, whatever life it is in.
//!
//! All calls block.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use smalti_base::id::Digest;
use smalti_base::time::{Duration, WallTime};
use smalti_base::wire::{FRAME_HEADER_LEN, decode};
use smalti_messaging::streams::history::History;
use smalti_messaging::streams::segment::{FRAME_LEN_MAX, HEADER_LEN, Header, without_messages};
use smalti_messaging::streams::{Place, ProducerInstance};

use crate::runtime::{Disk, DiskFile};

/// A file of this many bytes takes no more segments, or of a quarter of what is to be kept.
const FILE_LEN: u64 = 16 << 20;
/// Files are no shorter for that, in bytes.
const FILE_LEN_MIN: u64 = 64 << 10;
/// Nor does one that was begun longer ago than this part of the time for which messages are kept.
const FILES_PER_AGE: u32 = 8;
const CHECKSUM_LEN: usize = 8;
/// What is read of a file at a time where nobody waits for it.
const SCAN_LEN: usize = 1 << 20;

/// What the messages of a life are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in super::super) struct Written {
    /// The digest of their schema.
    pub(in super::super) schema: Digest,
    /// The schema as bytes, where it can be told.
    pub(in super::super) description: Option<Bytes>,
}

/// One life of the producer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in super::super) struct Life {
    pub(in super::super) instance: ProducerInstance,
    /// The offset of its first message, which has the sequence number zero.
    pub(in super::super) first: u64,
    pub(in super::super) written: Arc<Written>,
}

/// The lives of which there may be messages in this file or an earlier one, as they are written. A life that begins within a file adds itself alone.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Table {
    /// The offset of the next message.
    next: u64,
    /// Whether these are all.
    is_whole: bool,
    types: Vec<Written>,
    /// Instance, first offset, and place among the types.
    lives: Vec<(ProducerInstance, u64, u32)>,
}

impl Table {
    fn new<'a>(next: u64, is_whole: bool, lives: impl Iterator<Item = &'a Life>) -> Self {
        let mut table = Self {
            next,
            is_whole,
            ..Self::default()
        };
        for life in lives {
            if table.types.last() != Some(&*life.written) {
                table.types.push((*life.written).clone());
            }
            let place = table.types.len() as u32 - 1;
            table.lives.push((life.instance, life.first, place));
        }
        table
    }

    /// Adds its lives to those that are known, or puts them in their place.
    fn enter(self, known: &mut VecDeque<Life>) {
        if self.is_whole {
            known.clear();
        }
        known.extend(self.lives().unwrap_or_default());
    }

    fn lives(self) -> Option<VecDeque<Life>> {
        let types: Vec<Arc<Written>> = self.types.into_iter().map(Arc::new).collect();
        let lives = self.lives.into_iter().map(|(instance, first, place)| {
            let written = types.get(place as usize)?.clone();
            Some(Life {
                instance,
                first,
                written,
            })
        });
        lives.collect()
    }
}

/// One file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Part {
    pub(super) number: u64,
    /// The offset of its first message.
    pub(super) first: u64,
    /// When it was begun.
    at: WallTime,
    /// When its last messages were sent, about.
    last: WallTime,
    /// Its bytes that are whole and durable.
    pub(super) len: u64,
}

/// What of a history can be read.
#[derive(Clone, Debug, Default)]
pub(in super::super) struct Index {
    pub(super) parts: VecDeque<Part>,
    pub(in super::super) lives: VecDeque<Life>,
    /// The offset after the last message that is durable.
    pub(in super::super) end: u64,
}

impl Index {
    /// The offset of the oldest message.
    pub(in super::super) fn first(&self) -> u64 {
        self.parts.front().map_or(self.end, |part| part.first)
    }

    /// The offset of the first message of the present life.
    pub(super) fn present(&self) -> u64 {
        self.lives.back().map_or(0, |life| life.first)
    }

    /// The offset of the oldest message that is not older than `age`, or shortly before it.
    pub(super) fn first_within(&self, age: Duration, now: WallTime) -> u64 {
        let mut parts = self.parts.iter();
        let oldest = parts.find(|part| now.since(part.last) <= age);
        oldest.map_or(self.end, |part| part.first)
    }

    /// What all files take, in bytes.
    pub(in super::super) fn bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.len).sum()
    }

    /// The offset after the file that the message at `offset` is in.
    pub(super) fn after_part(&self, offset: u64) -> u64 {
        let next = self.parts.partition_point(|part| part.first <= offset);
        self.parts.get(next).map_or(self.end, |next| next.first)
    }

    /// The life that the message at `offset` is of.
    pub(in super::super) fn life(&self, offset: u64) -> Option<&Life> {
        let after = self.lives.partition_point(|life| life.first <= offset);
        self.lives.get(after.checked_sub(1)?)
    }

    /// The offset of a place; `None` where nothing is known of its life any more. Messages that a crash has taken were at no offset: it is then that of what came after.
    pub(in super::super) fn offset(&self, place: &Place) -> Option<u64> {
        let life = (self.lives.iter()).position(|life| life.instance == place.instance)?;
        let offset = self.lives[life].first.saturating_add(place.next);
        let after = self.lives.get(life + 1);
        Some(after.map_or(offset, |after| offset.min(after.first)))
    }
}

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
            files.open_part(number)?;
        }
        files.recover_last();
        Ok(files)
    }

    fn open_part(&mut self, number: u64) -> io::Result<()> {
        let file = self.disk.open(&file_name(&self.name, number))?;
        let len = file.len()?;
        let head = Chunk::default().record(&*file, 0, len, SCAN_LEN);
        let head = head.ok().flatten().and_then(Record::frame);
        let table = head.as_ref().and_then(|frame| table_of(frame));
        let (Some(frame), Some(table)) = (head, table) else {
            // A crash came before anything of it was durable, or the disk has lost it: its messages are missing then.
            tracing::warn!(history = %self.name, number, "a file of a history has no readable beginning: it is passed over");
            self.lost.push(number);
            return Ok(());
        };
        let (first, at) = (table.next, Header::of(&frame).at);
        table.enter(&mut self.index.lives);
        self.index.end = first;
        if let Some(before) = self.index.parts.back_mut() {
            before.last = at;
        }
        self.index.parts.push_back(Part {
            number,
            first,
            at,
            last: at,
            len,
        });
        self.last = Some(file);
        Ok(())
    }

    /// Finds the end of the last file. Where more is there a new file is begun, since nobody knows what else the old one may lose.
    fn recover_last(&mut self) {
        let (Some(mut last), Some(file)) = (self.index.parts.pop_back(), &self.last) else {
            return;
        };
        let (mut offset, mut good) = (0, 0);
        let mut chunk = Chunk::default();
        while let Ok(Some(record)) = chunk.record(&**file, offset, last.len, SCAN_LEN) {
            let record_len = record.len();
            offset += record_len;
            let Some(frame) = record.frame() else {
                // What follows is read all the same: the disk may have lost this alone.
                continue;
            };
            let header = Header::of(&frame);
            if let Some(table) = table_of(&frame) {
                self.index.end = table.next;
                if offset > record_len {
                    table.enter(&mut self.index.lives);
                }
            } else {
                self.index.end = self.index.present() + header.first + u64::from(header.count);
            }
            last.last = last.last.max(header.at);
            good = offset;
        }
        if good < last.len {
            let rest = last.len - good;
            tracing::info!(history = %self.name, bytes = rest, "a crash has left something half written: it is passed over");
            last.len = good;
            self.is_suspect = true;
        }
        self.index.parts.push_back(last);
    }

    /// Begins a new life of the producer.
    pub(super) fn begin(
        &mut self,
        instance: ProducerInstance,
        written: Written,
        limits: &History,
        now: WallTime,
    ) -> io::Result<()> {
        let same = self.index.lives.back().map(|life| life.written.clone());
        let written = same
            .filter(|same| **same == written)
            .unwrap_or_else(|| Arc::new(written));
        // What is not kept any more makes room.
        self.drop_old(limits, now);
        let first = self.index.end;
        if (self.index.lives.back()).is_some_and(|life| life.instance == instance) {
            // It was begun before a write failed.
            return self.begin_part(now);
        }
        self.index.lives.push_back(Life {
            instance,
            first,
            written,
        });
        if self.is_full(now, limits) {
            return self.begin_part(now);
        }
        let lives = self.index.lives.iter();
        let table = table(self.index.end, false, lives.rev().take(1), now);
        self.write(&table)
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
            self.begin_part(now)?;
        }
        let mut records = BytesMut::new();
        for pieces in segments {
            append_record(&mut records, pieces);
        }
        self.write(&records)?;
        // What was written before a failure may be there already.
        self.index.end = self.index.end.max(self.index.present() + end);
        if let Some(part) = self.index.parts.back_mut() {
            part.last = now;
        }
        Ok(())
    }

    fn is_full(&self, now: WallTime, limits: &History) -> bool {
        self.is_suspect
            || self.index.parts.back().is_none_or(|last| {
                let len = (limits.bytes / 4).clamp(FILE_LEN_MIN, FILE_LEN);
                last.len >= len || now.since(last.at) > limits.age / FILES_PER_AGE
            })
    }

    fn write(&mut self, records: &[u8]) -> io::Result<()> {
        let (Some(last), Some(file)) = (self.index.parts.back_mut(), &self.last) else {
            return Err(io::ErrorKind::NotFound.into());
        };
        let written = file.write_at(last.len, records);
        if let Err(error) = written.and_then(|()| file.sync()) {
            self.is_suspect = true;
            return Err(error);
        }
        last.len += records.len() as u64;
        Ok(())
    }

    /// Begins a file.
    fn begin_part(&mut self, now: WallTime) -> io::Result<()> {
        let first = self.index.first();
        while self
            .index
            .lives
            .get(1)
            .is_some_and(|next| next.first <= first)
        {
            self.index.lives.pop_front();
        }
        let number = self.next_number;
        // Also where this fails, the file may be there.
        self.next_number += 1;
        let name = file_name(&self.name, number);
        let file = self.disk.create(&name)?;
        self.index.parts.push_back(Part {
            number,
            first: self.index.end,
            at: now,
            last: now,
            len: 0,
        });
        let before = self.last.replace(file);
        self.is_suspect = false;
        let table = table(self.index.end, true, self.index.lives.iter(), now);
        if let Err(error) = self.write(&table) {
            // Without its beginning it is no file of the history.
            self.index.parts.pop_back();
            self.last = before;
            // Where this fails as well, it is passed over at the next start.
            let _ = self.disk.remove(&name);
            return Err(error);
        }
        Ok(())
    }

    /// Removes the oldest files while the others reach as far back as messages are to be kept.
    fn drop_old(&mut self, limits: &History, now: WallTime) {
        while let (Some(front), Some(next)) = (self.index.parts.front(), self.index.parts.get(1)) {
            let is_old = self.index.end - next.first >= limits.messages
                || self.index.bytes() > limits.bytes
                || now.since(front.last) > limits.age;
            if !is_old {
                return;
            }
            match self.disk.remove(&file_name(&self.name, front.number)) {
                Ok(()) => {}
                // Somebody has made room by hand.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => {
                    tracing::warn!(history = %self.name, %error, "an old file of a history cannot be removed: it is tried again");
                    return;
                }
            }
            self.index.parts.pop_front();
            let oldest = self.index.parts.front().map_or(0, |part| part.number);
            let (disk, name) = (&self.disk, &self.name);
            self.lost.retain(|&number| {
                // Where it cannot be removed it stays until the next start.
                number >= oldest || disk.remove(&file_name(name, number)).is_err()
            });
        }
    }
}

/// The record that says which lives there are.
fn table<'a>(
    next: u64,
    is_whole: bool,
    lives: impl Iterator<Item = &'a Life>,
    now: WallTime,
) -> BytesMut {
    let frame = without_messages(0, now, &Table::new(next, is_whole, lives));
    let mut record = BytesMut::new();
    append_record(&mut record, &[frame]);
    record
}

pub(super) fn file_name(history: &str, number: u64) -> String {
    format!("stream-{history}-{number:010}")
}

fn number_of(file: &str, history: &str) -> Option<u64> {
    let (name, number) = file.strip_prefix("stream-")?.rsplit_once('-')?;
    (name == history).then(|| number.parse().ok()).flatten()
}

fn append_record(out: &mut BytesMut, pieces: &[Bytes]) {
    let mut hasher = blake3::Hasher::new();
    pieces.iter().for_each(|piece| _ = hasher.update(piece));
    out.extend_from_slice(&hasher.finalize().as_bytes()[..CHECKSUM_LEN]);
    pieces.iter().for_each(|piece| out.extend_from_slice(piece));
}

fn table_of(frame: &[u8]) -> Option<Table> {
    (Header::of(frame).count == 0).then(|| decode(&frame[FRAME_HEADER_LEN + HEADER_LEN..]).ok())?
}

/// The offset of the first message of the life that begins here; `None` where the frame is a segment.
pub(super) fn life_of(frame: &[u8]) -> Option<u64> {
    table_of(frame)?.lives.last().map(|(_, first, _)| *first)
}

/// What there is at a place of a file.
pub(super) enum Record {
    Frame(Bytes),
    /// So many bytes, which are not those that were written.
    Damaged(u64),
}

impl Record {
    /// Its bytes in the file.
    pub(super) fn len(&self) -> u64 {
        match self {
            Self::Frame(frame) => (CHECKSUM_LEN + frame.len()) as u64,
            Self::Damaged(len) => *len,
        }
    }

    pub(super) fn frame(self) -> Option<Bytes> {
        match self {
            Self::Frame(frame) => Some(frame),
            Self::Damaged(_) => None,
        }
    }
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
        const HEAD_LEN: usize = CHECKSUM_LEN + FRAME_HEADER_LEN;
        let Some(head) = self.slice(file, offset, len, HEAD_LEN, read_len)? else {
            return Ok(None);
        };
        let frame_len = (&head[CHECKSUM_LEN..]).get_u32_le() as usize;
        if !(HEADER_LEN..=FRAME_LEN_MAX).contains(&frame_len) {
            return Ok(None);
        }
        let record = self.slice(file, offset, len, HEAD_LEN + frame_len, read_len)?;
        Ok(record.map(|record| {
            let frame = record.slice(CHECKSUM_LEN..);
            let sum = blake3::hash(&frame);
            if sum.as_bytes()[..CHECKSUM_LEN] == record[..CHECKSUM_LEN] {
                Record::Frame(frame)
            } else {
                Record::Damaged(record.len() as u64)
            }
        }))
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
