//! Fixed writes for tests that need a particular layout of the store.

use bytes::Bytes;
use smalti_base::id::{Digest, GroupId};
use smalti_consensus::entries::{Batch, CommandsBuilder, Configuration, Entry, Payload, SessionId};
use smalti_consensus::ids::{Generation, Index, Position, Sequence, Term};
use smalti_consensus::storage::{Manifest, StagedChunk, StorageError, Write};
use smalti_core::Wal;

use crate::storage::crashes::StoreRun;
use crate::storage::script::Change;

pub(crate) const CHUNK_LEN: usize = 50_000;

pub(crate) fn group() -> GroupId {
    GroupId::from("a")
}

pub(crate) const fn position(index: u64) -> Position {
    Position {
        term: Term(1),
        index: Index(index),
    }
}

pub(crate) fn write(run: &mut StoreRun, store: &mut Wal, write: Write) -> Result<(), StorageError> {
    run.apply(store, Change::Write(group(), Box::new(write)))?;
    run.sync(store)
}

pub(crate) fn entry(index: u64, len: usize) -> Entry {
    let mut commands = CommandsBuilder::default();
    commands.push(&vec![7; len]);
    Entry {
        term: Term(1),
        index: Index(index),
        payload: Payload::Commands(Batch {
            session: SessionId(Index(1)),
            first: Sequence(index),
            acked_through: Sequence::ZERO,
            time: smalti_consensus::ids::LogTime::default(),
            commands: commands.take(),
        }),
    }
}

/// Returns a store whose log has `count` entries of `len` bytes.
pub(crate) fn with_log(seed: u64, count: u64, len: usize) -> (StoreRun, Wal) {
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
pub(crate) fn snapshot(index: u64, chunks: u32) -> Vec<Write> {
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
            len: (0..chunks).map(|it| chunk(index, it).len() as u64).sum(),
        }),
        compact_through: Some(Index(index)),
        ..Write::default()
    };
    (0..chunks).map(stage).chain([complete]).collect()
}

pub(crate) fn chunk(index: u64, number: u32) -> Bytes {
    vec![(index * 16 + u64::from(number)) as u8; CHUNK_LEN].into()
}

pub(crate) fn save(run: &mut StoreRun, store: &mut Wal, index: u64, chunks: u32) {
    for step in snapshot(index, chunks) {
        write(run, store, step).expect("the disk is healthy");
    }
}

/// Commits a new hard state and one entry of `len` bytes to the group `name`.
pub(crate) fn append(
    run: &mut StoreRun,
    store: &mut Wal,
    name: &str,
    index: u64,
    len: usize,
) -> Result<(), StorageError> {
    let write = Write {
        hard_state: Some(run.script.hard_state()),
        entries: vec![entry(index, len)],
        ..Write::default()
    };
    run.apply(store, Change::Write(GroupId::from(name), Box::new(write)))?;
    run.sync(store)
}
