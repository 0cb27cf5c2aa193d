//! Crashes between any two disk operations.

use std::ops::RangeInclusive;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use smalti_consensus::storage::{StorageEngine, StorageError};
use smalti_core::Wal;
use smalti_sim::disk::{DiskFaults, SimDisk};
use smalti_sim::rng::Streams;

use crate::storage::script::{Change, ChangeGenerator, Model};
use crate::storage::{Contents, contents, open};

/// A simulated disk, with a model of its store. The model tracks all writes, and which of them must
/// be durable.
pub(crate) struct StoreRun {
    pub(crate) disk: SimDisk,
    pub(crate) rng: ChaCha8Rng,
    pub(crate) script: ChangeGenerator,
    /// The state that is guaranteed to be durable.
    durable: Model,
    /// The changes since the last sync, in order.
    pending: Vec<Change>,
    /// The durable state with the pending changes applied.
    written: Model,
}

impl StoreRun {
    pub(crate) fn new(seed: u64) -> Self {
        let streams = Streams::new(seed);
        let disk = SimDisk::new(&streams);
        let mut rng = streams.stream("test");
        disk.set_faults(DiskFaults::default().with_sector_len(if rng.random() {
            512
        } else {
            4_096
        }));
        Self {
            disk,
            rng,
            script: ChangeGenerator::new(ChaCha8Rng::seed_from_u64(seed)),
            durable: Model::default(),
            pending: Vec::new(),
            written: Model::default(),
        }
    }

    /// Applies up to `changes` random changes with occasional syncs, and stops at the first error.
    pub(crate) fn work(&mut self, store: &mut Wal, changes: usize) -> Result<(), StorageError> {
        for _ in 0..changes {
            let change = self.script.change(&self.written);
            self.apply(store, change)?;
            if self.rng.random_ratio(1, 4) {
                self.sync(store)?;
            }
        }
        Ok(())
    }

    /// Applies one change.
    pub(crate) fn apply(&mut self, store: &mut Wal, change: Change) -> Result<(), StorageError> {
        // Record the change first, because it may take effect even if the call fails.
        let mut recorded = change.clone();
        if let Change::Write(_, write) = &mut recorded
            && let Some(staged) = &mut write.staged
        {
            // The model must not depend on a handle, which cannot be read after a crash.
            staged.bytes = staged.bytes.read()?.into();
        }
        self.pending.push(recorded.clone());
        self.written.apply(recorded);
        match change {
            Change::Write(group, write) => store.write(&group, *write),
            Change::Forget(group) => store.forget(&group),
        }
    }

    pub(crate) fn sync(&mut self, store: &mut Wal) -> Result<(), StorageError> {
        store.sync()?;
        self.pending.clear();
        self.durable = self.written.clone();
        Ok(())
    }

    /// Returns the contents that are guaranteed to be durable.
    pub(crate) fn durable(&self) -> Contents {
        self.durable.contents()
    }

    /// Opens the store, and asserts that its contents match a prefix of the changes. The prefix
    /// must include all durable changes. The recovered contents become the new durable state.
    pub(crate) fn recover(&mut self) -> Result<Wal, StorageError> {
        let mut store = open(&self.disk)?;
        let found = contents(&mut store)?;
        let mut changes = std::mem::take(&mut self.pending).into_iter();
        while self.durable.contents() != found {
            let Some(change) = changes.next() else {
                panic!("the recovered contents are not a prefix of the written changes");
            };
            self.durable.apply(change);
        }
        self.durable.reopen();
        self.script.reopen();
        self.written = self.durable.clone();
        Ok(store)
    }
}

/// Runs several boots, each of which writes and then ends in a random way. Returns whether cleaning
/// has removed the first segment.
fn run_boots(seed: u64) -> bool {
    let mut run = StoreRun::new(seed);
    for _ in 0..5 {
        let fuse: RangeInclusive<u64> = if run.rng.random_ratio(1, 3) {
            0..=40
        } else {
            20..=200
        };
        let loses_power = run.rng.random_ratio(3, 4);
        if loses_power {
            let changes = run.rng.random_range(fuse);
            run.disk.lose_power_after(changes);
        }
        let result = run.recover().and_then(|mut store| {
            let changes = run.rng.random_range(1..60);
            run.work(&mut store, changes)
        });
        match result {
            // The process exits, with or without a loss of power.
            Ok(()) if run.rng.random() => run.disk.kill(),
            Ok(()) => run.disk.crash(),
            Err(StorageError::Disk { .. }) if loses_power => run.disk.crash(),
            Err(error) => panic!("seed {seed}: {error}"),
        }
    }
    run.recover().expect("the disk is healthy");
    run.disk.contents("wal-0000000001").is_none()
}

#[test]
fn synced_writes_survive_a_crash_between_any_two_operations() {
    let cleaned = (0..400).filter(|seed| run_boots(*seed)).count();
    assert!(cleaned > 100, "{cleaned}");
}

/// Cuts the power after each possible number of disk operations during the creation of a store.
#[test]
fn incompletely_created_store_is_recreated() {
    let operations = {
        let disk = SimDisk::new(&Streams::new(1));
        open(&disk).unwrap();
        disk.counts().changes()
    };
    for operation in 0..operations {
        let disk = SimDisk::new(&Streams::new(operation));
        disk.lose_power_after(operation);
        let failed = open(&disk).unwrap_err();
        assert!(matches!(failed, StorageError::Disk { .. }), "{failed}");
        disk.crash();
        let mut store = open(&disk).expect("an incomplete store is recreated");
        assert_eq!(contents(&mut store), Ok(Contents::new()));
    }
}
