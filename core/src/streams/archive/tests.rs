use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Bytes, BytesMut};
use proptest::prelude::*;
use smalti_base::id::Digest;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::WallTime;
use smalti_base::wire::FRAME_HEADER_LEN;
use smalti_messaging::streams::history::Record;
use smalti_messaging::streams::segment::{DatumTooLarge, Segment, SegmentWriter};
use smalti_messaging::streams::{ProducerPosition, StartAt};

use super::files::HistoryFiles;
use super::*;
use crate::runtime::DiskFile;

/// An in-memory disk that loses unsynced data in a crash.
#[derive(Clone, Debug, Default)]
struct CrashableDisk(Arc<Mutex<BTreeMap<String, CrashableFile>>>, Arc<AtomicBool>);

#[derive(Clone, Debug, Default)]
struct CrashableFile {
    bytes: Vec<u8>,
    synced: Vec<u8>,
}

#[derive(Debug)]
struct OpenCrashableFile(CrashableDisk, String);

impl CrashableDisk {
    fn with<T>(
        &self,
        name: &str,
        then: impl FnOnce(&mut CrashableFile) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut files = self.0.lock().ignore_poison();
        then(files.get_mut(name).ok_or(io::ErrorKind::NotFound)?)
    }

    /// Simulates a torn write, which retains a prefix of the unsynced bytes and corrupts the last
    /// of them.
    fn crash(&self, part: usize) {
        for file in self.0.lock().unwrap().values_mut() {
            let retained = file.synced.len() + part % (file.bytes.len() - file.synced.len() + 1);
            let mut bytes = file.synced.clone();
            bytes.extend_from_slice(&file.bytes[file.synced.len()..retained]);
            if retained > file.synced.len() {
                bytes[retained - 1] ^= 1;
            }
            (file.bytes, file.synced) = (bytes.clone(), bytes);
        }
    }

    /// Makes the next sync fail.
    fn fail(&self) {
        self.1.store(true, Ordering::Relaxed);
    }
}

impl Disk for CrashableDisk {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.with(name, |_| Ok(()))?;
        Ok(Arc::new(OpenCrashableFile(self.clone(), name.to_owned())))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut files = self.0.lock().unwrap();
        let previous = files.insert(name.to_owned(), CrashableFile::default());
        assert!(previous.is_none(), "{name} already exists");
        Ok(Arc::new(OpenCrashableFile(self.clone(), name.to_owned())))
    }

    fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let removed = self.0.lock().unwrap().remove(name);
        removed.map(drop).ok_or(io::ErrorKind::NotFound.into())
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.0.lock().unwrap().keys().cloned().collect())
    }

    fn describe(&self) -> String {
        "memory".to_owned()
    }
}

impl DiskFile for OpenCrashableFile {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.0.with(&self.1, |file| {
            let from = offset as usize;
            let stored_bytes = file.bytes.get(from..from + into.len());
            into.copy_from_slice(stored_bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
            Ok(())
        })
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.with(&self.1, |file| {
            file.bytes.truncate(offset as usize);
            file.bytes.extend_from_slice(bytes);
            Ok(())
        })
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.with(&self.1, |file| {
            file.bytes.truncate(len as usize);
            Ok(())
        })
    }

    fn len(&self) -> io::Result<u64> {
        self.0.with(&self.1, |file| Ok(file.bytes.len() as u64))
    }

    fn sync(&self) -> io::Result<()> {
        self.0.with(&self.1, |file| {
            if self.0.1.swap(false, Ordering::Relaxed) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            file.synced = file.bytes.clone();
            Ok(())
        })
    }
}

const fn schema(kind: u8) -> Digest {
    Digest::from_bytes([kind; 32])
}

const fn run_id(n: u8) -> ProducerInstance {
    ProducerInstance::from_bytes([n; 32])
}

/// Returns a segment whose messages contain their run and sequence number.
fn segment(run_id: u8, first: u64, count: u64) -> Vec<Bytes> {
    padded_segment(run_id, first, count, 2_000)
}

fn padded_segment(run_id: u8, first: u64, count: u64, padding: usize) -> Vec<Bytes> {
    let mut out = BytesMut::new();
    let mut writer = SegmentWriter::begin(&mut out, first, WallTime::default());
    for number in first..first + count {
        let pushed: Result<(), DatumTooLarge> = writer.push(&mut out, |out| {
            out.extend_from_slice(&[run_id, number as u8]);
            out.resize(out.len() + padding, 7);
            Ok(())
        });
        pushed.unwrap();
    }
    writer.seal(&mut out);
    let frame = out.freeze();
    // Use two chunks, like a segment whose last message is not copied.
    vec![
        frame.slice(..frame.len() - 9),
        frame.slice(frame.len() - 9..),
    ]
}

/// Returns the offset, run and sequence number of each message from `offset` on.
fn read(disk: &CrashableDisk, index: &Index, offset: u64, limit: usize) -> Vec<(u64, u8, u8)> {
    let (mut reader, mut offset, mut messages) = (ArchiveReader::default(), offset, Vec::new());
    while offset < index.end() {
        let batch = match reader
            .read(|file| disk.open(file), "test", index, offset, limit)
            .unwrap()
        {
            ScanResult::Messages(batch) => batch,
            ScanResult::Nothing(until) => {
                offset = until;
                continue;
            }
        };
        let before = messages.len();
        for frame in &batch.frames {
            let mut segment = Segment::parse(frame.slice(FRAME_HEADER_LEN..)).unwrap();
            while let Some((sequence, message)) = segment.take() {
                assert_eq!(batch.run.instance, run_id(message[0]));
                messages.push((batch.run.first + sequence, message[0], message[1]));
            }
        }
        assert_eq!((messages.len() - before) as u64, batch.messages);
        offset = batch.next;
    }
    messages
}

#[derive(Clone, Debug)]
enum ArchiveStep {
    Append(u64),
    /// A write that fails, but may be partly on disk.
    Fail(u64),
    Crash(usize),
}

proptest! {
    /// Durable messages within the limits are read back in order and exactly once, from any offset.
    /// No position refers to two messages.
    #[test]
    fn durable_messages_are_read_back_after_crashes_and_failures(
        steps in prop::collection::vec(
            prop_oneof![
                8 => (1..40u64).prop_map(ArchiveStep::Append),
                1 => (1..40u64).prop_map(ArchiveStep::Fail),
                2 => (0..100_000usize).prop_map(ArchiveStep::Crash),
            ],
            1..40,
        ),
        from: prop::sample::Index,
        limit in 1..300_000usize,
    ) {
        let limits = History::durable("test").max_messages(300).max_bytes(400_000);
        let disk = CrashableDisk::default();
        let now = WallTime::default();
        let open = |number: u8| {
            let mut files = HistoryFiles::open(Arc::new(disk.clone()), "test").unwrap();
            files.begin(run_id(number), schema(number / 3), &limits, now).unwrap();
            files
        };
        let (mut number, mut next) = (0u8, 0);
        let mut files = open(number);
        let mut retained: Vec<(u64, u8, u8)> = Vec::new();
        for step in steps {
            match step {
                ArchiveStep::Append(count) => {
                    let first = files.index.end() - next;
                    let segments = [segment(number, next, 1), segment(number, next + 1, count)];
                    files.append(&segments, next + 1 + count, &limits, now).unwrap();
                    retained.extend((next..=next + count).map(|n| (first + n, number, n as u8)));
                    next += 1 + count;
                }
                ArchiveStep::Fail(count) => {
                    disk.fail();
                    let segments = [segment(number, next, count)];
                    prop_assert!(files.append(&segments, next + count, &limits, now).is_err());
                }
                ArchiveStep::Crash(part) => {
                    disk.crash(part);
                    drop(files);
                    number += 1;
                    next = 0;
                    files = open(number);
                    // Messages whose write failed may have been recovered.
                    let index = &files.index;
                    retained = read(&disk, index, index.first(), limit);
                }
            }
            let index = &files.index;
            prop_assert!(index.end() - index.first() >= 300.min(retained.len() as u64) || index.bytes() > 200_000);
            prop_assert!(index.bytes() < 700_000, "{}", index.bytes());
            let first = index.first();
            let expected: Vec<_> = retained.iter().copied().filter(|(offset, ..)| *offset >= first).collect();
            prop_assert_eq!(&read(&disk, index, first, limit), &expected);
            if !expected.is_empty() {
                let (offset, of, sequence) = expected[from.index(expected.len())];
                prop_assert_eq!(&read(&disk, index, offset, limit)[0], &(offset, of, sequence));
                let run_id = index.run_at(offset).unwrap();
                let position = ProducerPosition { instance: run_id.instance, next: offset - run_id.first };
                prop_assert_eq!(index.offset(&position), Some(offset));
                prop_assert_eq!(index.start_at(&StartAt::At(position), &limits, index.end(), now), offset);
            }
        }
    }
}

#[test]
fn a_corrupt_record_does_not_affect_other_records() {
    let (disk, limits) = (CrashableDisk::default(), History::durable("test"));
    let now = WallTime::default();
    let open = |number: u8| {
        let mut files = HistoryFiles::open(Arc::new(disk.clone()), "test").unwrap();
        files
            .begin(run_id(number), schema(0), &limits, now)
            .unwrap();
        files
    };
    let mut files = open(0);
    for n in 0..3 {
        files
            .append(&[segment(0, n, 1)], n + 1, &limits, now)
            .unwrap();
    }
    let name = disk.list().unwrap().remove(0);
    let len = files.index.bytes() as usize;
    disk.with(&name, |file| {
        file.bytes[len - 3_000] ^= 1;
        Ok(())
    })
    .unwrap();
    // The result is the same before and after reopening.
    assert_eq!(read(&disk, &files.index, 0, 1_000), [(0, 0, 0), (2, 0, 2)]);
    drop(files);
    let files = open(1);
    assert_eq!(read(&disk, &files.index, 0, 1_000), [(0, 0, 0), (2, 0, 2)]);
    assert_eq!(files.index.end(), 3);
}

fn begin(disk: &CrashableDisk, run: u8) -> HistoryFiles {
    let (limits, now) = (History::durable("test"), WallTime::default());
    let mut files = HistoryFiles::open(Arc::new(disk.clone()), "test").unwrap();
    files.begin(run_id(run), schema(run), &limits, now).unwrap();
    files
}

fn append(files: &mut HistoryFiles, run: u8, sequences: std::ops::Range<u64>) -> io::Result<()> {
    let end = sequences.end;
    let segments: Vec<_> = sequences.map(|n| padded_segment(run, n, 1, 0)).collect();
    files.append(
        &segments,
        end,
        &History::durable("test"),
        WallTime::default(),
    )
}

/// Returns a copy of `disk` in which `damage` has changed the file `name`.
fn damaged(disk: &CrashableDisk, name: &str, damage: impl FnOnce(&mut Vec<u8>)) -> CrashableDisk {
    let mut files = disk.0.lock().unwrap().clone();
    damage(&mut files.get_mut(name).unwrap().bytes);
    CrashableDisk(Arc::new(Mutex::new(files)), Arc::default())
}

/// Returns a history of eight messages in two files. Run 0 is in file 0, run 1 spans both files,
/// and run 2 is in file 1.
fn two_files() -> CrashableDisk {
    let disk = CrashableDisk::default();
    append(&mut begin(&disk, 0), 0, 0..2).unwrap();
    let mut files = begin(&disk, 1);
    append(&mut files, 1, 0..1).unwrap();
    disk.fail();
    append(&mut files, 1, 1..3).unwrap_err();
    append(&mut files, 1, 1..3).unwrap();
    let mut files = begin(&disk, 2);
    append(&mut files, 2, 0..1).unwrap();
    append(&mut files, 2, 1..3).unwrap();
    assert_eq!(disk.list().unwrap().len(), 2);
    disk
}

#[test]
fn a_flipped_bit_at_any_byte_loses_at_most_one_record_and_no_offset() {
    let intact = two_files();
    let index = HistoryFiles::open(Arc::new(intact.clone()), "test")
        .unwrap()
        .index;
    let mut all = read(&intact, &index, 0, 1_000);
    assert_eq!(all.len(), 8);
    all.push((8, 3, 0));
    for name in intact.list().unwrap() {
        for at in 0..intact.open(&name).unwrap().len().unwrap() as usize {
            let disk = damaged(&intact, &name, |bytes| bytes[at] ^= 1 << (at % 8));
            let mut files = begin(&disk, 3);
            assert_eq!(
                (files.index.first(), files.index.end()),
                (0, 8),
                "{name} {at}"
            );
            append(&mut files, 3, 0..1).unwrap();
            // The result is the same after another restart.
            for index in [files.index, begin(&disk, 4).index] {
                let found = read(&disk, &index, 0, 1 + at % 200);
                assert!(found.len() >= 8, "{name} {at}: {found:?}");
                assert!(
                    found.is_sorted_by(|a, b| a < b) && found.iter().all(|it| all.contains(it))
                );
                for (offset, run, _) in found {
                    assert_eq!(index.run_at(offset).unwrap().schema, schema(run));
                }
            }
        }
    }
}

#[test]
fn the_runs_of_a_file_without_a_table_are_recovered_from_the_previous_file() {
    let intact = two_files();
    let name = &intact.list().unwrap()[1];
    let disk = damaged(&intact, name, |bytes| {
        let table_len = Record::decode_len(0, bytes).unwrap();
        bytes[..2 * table_len].fill(0);
    });
    let index = begin(&disk, 3).index;
    assert_eq!(read(&disk, &index, 0, 1_000).len(), 8);
    assert_eq!(index.run_at(4).unwrap().schema, schema(1));
}

#[test]
fn a_torn_write_is_dropped_from_its_first_hole_on() {
    let intact = CrashableDisk::default();
    let mut files = begin(&intact, 0);
    append(&mut files, 0, 0..1).unwrap();
    let synced = files.index.bytes() as usize;
    intact.fail();
    append(&mut files, 0, 1..4).unwrap_err();
    let name = &intact.list().unwrap()[0];
    let disk = damaged(&intact, name, |bytes| bytes[synced..synced + 20].fill(0));
    let index = begin(&disk, 1).index;
    assert_eq!(index.end(), 1);
    assert_eq!(read(&disk, &index, 0, 1_000), [(0, 0, 0)]);
}

#[test]
fn expired_messages_are_removed_with_their_files() {
    let disk = CrashableDisk::default();
    let limits = History::durable("test").within(Duration::from_secs(80));
    let at = |seconds| WallTime::default() + Duration::from_secs(seconds);
    let mut files = HistoryFiles::open(Arc::new(disk.clone()), "test").unwrap();
    files.begin(run_id(0), schema(0), &limits, at(0)).unwrap();
    for second in 0..200 {
        files
            .append(&[segment(0, second, 1)], second + 1, &limits, at(second))
            .unwrap();
    }
    assert!(
        (100..120).contains(&files.index.first()),
        "{}",
        files.index.first()
    );
    // After an idle period, all messages have expired although their files still exist.
    let begins = |seconds| {
        let index = &files.index;
        index.start_at(&StartAt::Oldest, &limits, index.end(), at(seconds))
    };
    assert_eq!(begins(200), files.index.first());
    assert_eq!(begins(1_000), 200);
    // Another history has separate files.
    let other = HistoryFiles::open(Arc::new(disk), "test-2").unwrap();
    assert_eq!(other.index.end(), 0);
}
