//! Snapshots in their own files, and the disk space of the store.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use smalti::backend::RedbStorage;
use smalti_base::id::{Digest, GroupId};
use smalti_consensus::{
    Batch, CommandsBuilder, Configuration, Entry, Generation, Index, Manifest, Payload, Position,
    Sequence, SessionId, StagedChunk, Storage, StorageError, Term, Write,
};
use smalti_core::runtime::{Disk, DiskFile};

use crate::crashes::StoreRun;
use crate::script::Change;
use crate::{FILE, key, read};

const CHUNK_LEN: usize = 50_000;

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

/// Returns a store whose log has `count` entries of `len` bytes.
fn with_log(seed: u64, count: u64, len: usize) -> (StoreRun, RedbStorage) {
    let mut run = StoreRun::new(seed);
    let mut store = run.recover().expect("the disk is healthy");
    let entry = |index| {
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
    };
    let first = Write {
        hard_state: Some(run.script.hard_state()),
        entries: (1..=count).map(entry).collect(),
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
            bytes: chunk(index, number),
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

/// Returns the writes that save a snapshot within the log, or install one beyond its end.
fn replacement(is_install: bool) -> Vec<Write> {
    let mut steps = snapshot(if is_install { 12 } else { 7 }, 5);
    if let Some(last) = steps.last_mut().filter(|_| is_install) {
        (last.drop_log, last.compact_through) = (true, None);
    }
    steps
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
            let mut steps = replacement(seed >= 4).into_iter();
            let saved = steps.try_for_each(|step| write(&mut run, &mut store, step));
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
        let disk = Arc::new(SkipsSnapshotSyncs(run.disk.mount()));
        let mut store = RedbStorage::open(disk, None, key).unwrap();
        save(&mut run, &mut store, 3, 4);
        run.disk.crash();
        drop(store);
        run.recover().unwrap();
    }
}

/// A disk whose new snapshot files ignore `sync`.
#[derive(Debug)]
struct SkipsSnapshotSyncs(Arc<dyn Disk>);

impl Disk for SkipsSnapshotSyncs {
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.0.create(name)?;
        if name.contains("snapshot") {
            return Ok(Arc::new(SkipsSyncs(file)));
        }
        Ok(file)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.0.open(name)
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
struct SkipsSyncs(Arc<dyn DiskFile>);

impl DiskFile for SkipsSyncs {
    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.0.read_at(offset, into)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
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
        for step in replacement(is_install).into_iter().take(steps) {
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
