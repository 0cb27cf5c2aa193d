//! Snapshots in their own files, the cost of a restart, and the disk space of the store.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use smalti::backend::RedbStorage;
use smalti_base::id::{Digest, GroupId};
use smalti_consensus::{
    Batch, Chunk, CommandsBuilder, Configuration, DownloadPart, Entry, Generation, Index, Manifest,
    Payload, Position, Sequence, SessionId, StagedChunk, Storage, StorageError, Term, Write,
};
use smalti_core::runtime::{Disk, DiskFile};

use crate::storage::crashes::StoreRun;
use crate::storage::script::Change;
use crate::storage::{DATABASE_AT, FILE, contents, key, open, read};

const CHUNK_LEN: usize = 50_000;
/// The file offset of the record of unsynced ranges.
const UNSYNCED_AT: u64 = 4_608;

fn group() -> GroupId {
    GroupId::from("a")
}

const fn position(index: u64) -> Position {
    Position {
        term: Term(1),
        index: Index(index),
    }
}

fn write(run: &mut StoreRun, store: &mut RedbStorage, write: Write) -> Result<(), StorageError> {
    run.apply(store, Change::Write(group(), Box::new(write)))?;
    run.sync(store)
}

fn entry(index: u64, len: usize) -> Entry {
    let mut commands = CommandsBuilder::default();
    commands.push(&vec![7; len]);
    Entry {
        term: Term(1),
        index: Index(index),
        payload: Payload::Commands(Batch {
            session: SessionId(Index(1)),
            first: Sequence(index),
            acked_through: Sequence::ZERO,
            time: smalti_consensus::LogTime::default(),
            commands: commands.take(),
        }),
    }
}

/// Returns a store whose log has `count` entries of `len` bytes.
fn with_log(seed: u64, count: u64, len: usize) -> (StoreRun, RedbStorage) {
    let mut run = StoreRun::new(seed);
    let mut store = run.recover().expect("the disk is healthy");
    let first = Write {
        hard_state: Some(run.script.hard_state()),
        entries: (1..=count).map(|index| entry(index, len)).collect(),
        ..Write::default()
    };
    write(&mut run, &mut store, first).expect("the disk is healthy");
    (run, store)
}

/// Returns the writes that save a snapshot at `index` and compact the log up to it.
fn snapshot(index: u64, chunks: u32) -> Vec<Write> {
    let stage = |number| Write {
        staged: Some(StagedChunk {
            position: position(index),
            number,
            bytes: chunk(index, number).into(),
        }),
        ..Write::default()
    };
    let complete = Write {
        snapshot: Some(Manifest {
            generation: Generation(Digest::of("generation", &[])),
            position: position(index),
            configuration: Configuration::default(),
            configured_at: Index(1),
            chunks: vec![Digest::of("chunk", &[]); chunks as usize],
        }),
        compact_through: Some(Index(index)),
        ..Write::default()
    };
    (0..chunks).map(stage).chain([complete]).collect()
}

/// Writes `chunk` to the download of the snapshot at `index`, and returns its handle.
fn download(store: &mut RedbStorage, index: u64, chunk: Chunk) -> Result<Chunk, StorageError> {
    let digest = Digest::of("any", &[]);
    let mut part = DownloadPart {
        snapshot: (position(index), digest),
        chunks: vec![(digest, chunk)],
    };
    store.write_download(&group(), &mut part)?;
    store.sync()?;
    Ok(part.chunks.remove(0).1)
}

/// Returns the writes that save a snapshot within the log, or that install one beyond its end. For
/// an installation, three chunks are first downloaded in reverse order.
fn replacement(store: &mut RedbStorage, is_install: bool) -> Result<Vec<Write>, StorageError> {
    if !is_install {
        return Ok(snapshot(7, 5));
    }
    let mut steps = snapshot(12, 5);
    for staged in steps[1..4].iter_mut().rev().flat_map(|it| &mut it.staged) {
        staged.bytes = download(store, 12, staged.bytes.clone())?;
    }
    (steps[5].drop_log, steps[5].compact_through) = (true, None);
    Ok(steps)
}

fn chunk(index: u64, number: u32) -> Bytes {
    vec![(index * 16 + u64::from(number)) as u8; CHUNK_LEN].into()
}

fn save(run: &mut StoreRun, store: &mut RedbStorage, index: u64, chunks: u32) {
    for step in snapshot(index, chunks) {
        write(run, store, step).expect("the disk is healthy");
    }
}

fn snapshot_files(run: &StoreRun) -> Vec<String> {
    let mut names = run.disk.mount().list().expect("the disk is healthy");
    names.retain(|name| name.contains("snapshot"));
    names
}

/// `recover` asserts that the contents are a prefix of the writes that includes all synced ones.
#[test]
fn power_loss_at_any_point_of_replacing_a_snapshot_loses_nothing() {
    for seed in 0..8 {
        for operations in 0.. {
            let (mut run, mut store) = with_log(seed, 9, 100);
            save(&mut run, &mut store, 3, 4);
            run.disk.lose_power_after(operations);
            let saved = replacement(&mut store, seed >= 4).and_then(|steps| {
                steps
                    .into_iter()
                    .try_for_each(|step| write(&mut run, &mut store, step))
            });
            run.disk.crash();
            drop(store);
            drop(run.recover().expect("the disk is healthy"));
            assert_eq!(snapshot_files(&run).len(), 1, "unused files are removed");
            if saved.is_ok() {
                assert!(operations > 8, "{operations}");
                break;
            }
        }
    }
}

/// A deliberate bug: the store commits a snapshot whose file has not been synced.
#[test]
#[should_panic(expected = "node.snapshot")]
fn power_loss_detects_a_snapshot_file_that_was_not_synced() {
    for seed in 0..4 {
        let (mut run, store) = with_log(seed, 9, 100);
        store.close().unwrap();
        let disk = Arc::new(BuggyDisk(run.disk.mount(), StoreBug::SkipsSnapshotSyncs));
        let mut store = RedbStorage::open(disk, None, key).unwrap();
        save(&mut run, &mut store, 3, 4);
        run.disk.crash();
        drop(store);
        run.recover().unwrap();
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum StoreBug {
    /// New snapshot files are not synced.
    SkipsSnapshotSyncs,
    /// Recovery does not rewrite the pages of the database.
    SkipsRewrites,
}

/// A disk that emulates a deliberate bug of the store by ignoring some operations.
#[derive(Debug)]
struct BuggyDisk(Arc<dyn Disk>, StoreBug);

impl Disk for BuggyDisk {
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.0.create(name)?;
        if name.contains("snapshot") {
            return Ok(Arc::new(BuggyFile(file, self.1)));
        }
        Ok(file)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.0.open(name)?;
        if self.1 == StoreBug::SkipsRewrites {
            return Ok(Arc::new(BuggyFile(file, self.1)));
        }
        Ok(file)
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
            StoreBug::SkipsRewrites => self.0.sync(),
        }
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.0.read_at(offset, into)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut visible = vec![0; bytes.len()];
        let is_rewrite = self.0.read_at(offset, &mut visible).is_ok() && visible == bytes;
        if self.1 == StoreBug::SkipsRewrites && is_rewrite && offset >= DATABASE_AT as u64 {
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

#[test]
fn a_kill_at_any_step_of_replacing_a_snapshot_loses_nothing() {
    let modes = [(false, false), (false, true), (true, false), (true, true)];
    for (steps, (is_synced, is_install)) in (1..=6).flat_map(|steps| modes.map(|it| (steps, it))) {
        let (mut run, mut store) = with_log(0, 9, 100);
        save(&mut run, &mut store, 3, 4);
        for step in replacement(&mut store, is_install)
            .unwrap()
            .into_iter()
            .take(steps)
        {
            let change = Change::Write(group(), Box::new(step));
            run.apply(&mut store, change).unwrap();
        }
        if is_synced {
            run.sync(&mut store).unwrap();
        }
        run.disk.kill();
        drop(store);
        drop(run.recover().unwrap());
        assert_eq!(snapshot_files(&run).len(), 1, "unused files are removed");
    }
}

#[test]
fn chunks_are_read_only_from_the_current_snapshot() {
    let (mut run, mut store) = with_log(0, 9, 100);
    save(&mut run, &mut store, 3, 4);
    save(&mut run, &mut store, 7, 4);
    let mut read = |index, number| store.read_chunk(&group(), position(index), number).unwrap();
    for number in 0..4 {
        assert_eq!(read(7, number), Some(chunk(7, number)));
    }
    assert_eq!((read(7, 4), read(3, 0)), (None, None));
}

#[test]
fn a_damaged_or_missing_snapshot_file_is_detected() {
    let (mut run, mut store) = with_log(0, 9, 100);
    save(&mut run, &mut store, 3, 4);
    store.close().unwrap();
    let name = &snapshot_files(&run)[0];
    let intact = run.disk.contents(name).unwrap();
    let is_detected = || {
        let found = read(&run.disk);
        matches!(found, Err(StorageError::Corrupt { subject, .. }) if subject.contains(name))
    };
    assert!(!is_detected());
    run.disk.flip_bit(name, intact.len() as u64 - 1, 0);
    assert!(is_detected());
    run.disk.put(name, intact[..intact.len() - 1].to_vec());
    assert!(is_detected());
    run.disk.mount().remove(name).unwrap();
    assert!(is_detected());
}

#[test]
fn disk_space_is_returned_after_the_state_shrinks() {
    let (mut run, mut store) = with_log(0, 40, 500_000);
    let len = |run: &StoreRun| run.disk.contents(FILE).unwrap().len();
    save(&mut run, &mut store, 1, 10);
    assert!(len(&run) > 20_000_000);
    save(&mut run, &mut store, 39, 1);
    assert!(len(&run) < 4_000_000, "{}", len(&run));
    assert_eq!(snapshot_files(&run), [""; 0]);
    run.disk.crash();
    drop(store);
    run.recover().unwrap();
}

#[test]
fn an_installed_download_is_written_once() {
    let (mut run, mut store) = with_log(0, 9, 100);
    let before = run.disk.counts().written_bytes;
    for step in replacement(&mut store, true).unwrap() {
        write(&mut run, &mut store, step).unwrap();
    }
    let written = run.disk.counts().written_bytes - before;
    assert_eq!(written as usize / CHUNK_LEN, 5);
    for number in 0..5 {
        let read = store.read_chunk(&group(), position(12), number).unwrap();
        assert_eq!(read, Some(chunk(12, number)));
    }
}

#[test]
fn a_download_survives_a_local_snapshot_and_is_removed_with_its_last_handle() {
    let (mut run, mut store) = with_log(0, 9, 100);
    // The snapshots of two generations can have the same position.
    let first = download(&mut store, 3, chunk(12, 1).into()).unwrap();
    save(&mut run, &mut store, 3, 4);
    // The download continues with a newer snapshot, which reuses the chunk.
    let second = download(&mut store, 13, first.clone()).unwrap();
    for (handle, files) in [(first, 3), (second, 2)] {
        assert_eq!(snapshot_files(&run).len(), files);
        assert_eq!(handle.read(), Ok(chunk(12, 1)));
        drop(handle);
        store.sync().unwrap();
    }
    assert_eq!(snapshot_files(&run).len(), 1);
    let _handle = download(&mut store, 14, chunk(14, 1).into()).unwrap();
    store.forget(&group()).and_then(|()| store.sync()).unwrap();
    assert_eq!(snapshot_files(&run), [""; 0]);
}

#[test]
fn a_restart_after_a_kill_neither_loads_the_snapshot_nor_rewrites_the_log() {
    let (mut run, mut store) = with_log(0, 70, 500_000);
    // The compaction leaves most of the database free, as it does in a busy group.
    save(&mut run, &mut store, 60, 400);
    run.disk.kill();
    drop(store);
    let before = run.disk.counts().written_bytes;
    let mut store = open(&run.disk).unwrap();
    let written = run.disk.counts().written_bytes - before;
    assert!(written < 2_000_000, "{written} bytes for a log of 5 MB");
    let chunks = store
        .load(&group())
        .unwrap()
        .unwrap()
        .snapshot
        .unwrap()
        .chunks;
    assert_eq!(chunks.iter().filter_map(Chunk::in_memory).count(), 1);
    assert_eq!(chunks[99].read(), Ok(chunk(60, 99)));
}

/// Fails the sync of a checkpoint, restarts the process, and then cuts the power. The second
/// restart must find everything that the first one has found.
fn restart_after_a_failed_checkpoint(mount: fn(Arc<dyn Disk>) -> Arc<dyn Disk>) {
    for seed in 0..24 {
        let (mut run, mut store) = with_log(seed, 9, 100_000);
        let entries = (10..13).map(|index| entry(index, 100_000)).collect();
        run.disk.fail_next_sync();
        let append = Write {
            entries,
            ..Write::default()
        };
        write(&mut run, &mut store, append).expect_err("the sync fails");
        run.disk.kill();
        drop(store);
        if seed % 2 == 1 {
            // Without a valid record of the unsynced ranges, the whole file must be rewritten.
            let file = run.disk.mount().open(FILE).expect("the store exists");
            file.write_at(UNSYNCED_AT, &[0; 32])
                .expect("the disk is healthy");
        }
        let mut store =
            RedbStorage::open(mount(run.disk.mount()), None, key).expect("the disk is healthy");
        let found = contents(&mut store);
        run.disk.crash();
        drop(store);
        assert!(
            found.is_ok() && read(&run.disk) == found,
            "recovered data was lost"
        );
    }
}

#[test]
fn data_that_is_recovered_after_a_failed_sync_survives_a_power_loss() {
    restart_after_a_failed_checkpoint(|disk| disk);
}

#[test]
#[should_panic(expected = "recovered data was lost")]
fn power_loss_detects_database_pages_that_were_not_rewritten() {
    restart_after_a_failed_checkpoint(|disk| Arc::new(BuggyDisk(disk, StoreBug::SkipsRewrites)));
}

#[test]
fn disk_space_is_returned_if_the_state_shrinks_after_the_log_was_compacted() {
    let (mut run, mut store) = with_log(0, 40, 500_000);
    let len = |run: &StoreRun| run.disk.contents(FILE).unwrap().len();
    save(&mut run, &mut store, 38, 10);
    assert!(len(&run) > 16_000_000, "{}", len(&run));
    for mut step in snapshot(39, 1) {
        step.compact_through = None;
        write(&mut run, &mut store, step).unwrap();
    }
    assert!(len(&run) < 8_000_000, "{}", len(&run));
}
