//! The guarantees that all stores provide.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use smalti_base::id::GroupId;
use smalti_consensus::storage::{StorageEngine, StorageError, Write};
use smalti_consensus::testing::InMemoryStorage;
use smalti_core::{Wal, WalOptions};
use smalti_sim::disk::SimDisk;
use smalti_sim::rng::Streams;

use crate::storage::crashes::StoreRun;
use crate::storage::script::{Change, ChangeGenerator, Model};
use crate::storage::writes::append;
use crate::storage::{key, open, options};

/// Runs `check` on an empty store of each kind.
fn on_each(check: fn(&mut dyn StorageEngine)) {
    check(&mut InMemoryStorage::new());
    let disk = SimDisk::new(&Streams::new(1));
    check(&mut open(&disk).expect("the disk is healthy"));
}

fn apply(store: &mut dyn StorageEngine, change: &Change) -> Result<(), StorageError> {
    match change {
        Change::Write(group, write) => store.write(group, (**write).clone()),
        Change::Forget(group) => store.forget(group),
    }
}

#[test]
fn unwritten_group_loads_as_none() {
    on_each(|store| {
        let group = GroupId::from("a");
        assert_eq!(store.load(&group), Ok(None));
        assert_eq!(store.write(&group, Write::default()), Ok(()));
        assert_eq!(store.forget(&group), Ok(()));
        assert_eq!(store.sync(), Ok(()));
        assert_eq!(store.load(&group), Ok(None));
    });
}

#[test]
fn load_returns_synced_and_unsynced_writes() {
    on_each(|store| {
        for seed in 0..4 {
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            let mut script = ChangeGenerator::new(ChaCha8Rng::seed_from_u64(seed + 100));
            let mut model = Model::default();
            for group in ["a", "b", "c"] {
                assert_eq!(store.forget(&GroupId::from(group)), Ok(()));
            }
            for _ in 0..150 {
                let change = script.change(&model);
                assert_eq!(apply(store, &change), Ok(()));
                model.apply(change);
                if rng.random_ratio(1, 3) {
                    assert_eq!(store.sync(), Ok(()));
                }
                if rng.random_ratio(1, 4) {
                    let contents = model.contents();
                    for group in ["a", "b", "c"].map(GroupId::from) {
                        let found = store.load(&group).unwrap();
                        assert!(found.as_ref() == contents.get(&group), "seed {seed}");
                    }
                }
            }
        }
    });
}

#[test]
fn inconsistent_write_is_rejected() {
    on_each(|store| {
        let no_hard_state = Write {
            drop_log: true,
            ..Write::default()
        };
        let refused = store.write(&GroupId::from("new"), no_hard_state);
        let is_refused = matches!(refused, Err(StorageError::Inconsistent { .. }));
        assert!(is_refused, "{refused:?}");
    });
}

#[test]
fn durable_store_closes_after_a_rejected_write() {
    let disk = SimDisk::new(&Streams::new(1));
    let mut store = open(&disk).unwrap();
    let no_hard_state = Write {
        drop_log: true,
        ..Write::default()
    };
    assert!(store.write(&GroupId::from("a"), no_hard_state).is_err());
    assert_eq!(store.sync(), Err(StorageError::Closed));
}

#[test]
fn durable_store_retains_its_contents_when_reopened() {
    let disk = SimDisk::new(&Streams::new(1));
    let mut script = ChangeGenerator::new(ChaCha8Rng::seed_from_u64(1));
    let mut model = Model::default();
    for _ in 0..5 {
        let mut store = open(&disk).unwrap();
        assert_eq!(crate::storage::contents(&mut store), Ok(model.contents()));
        for _ in 0..20 {
            let change = script.change(&model);
            assert_eq!(apply(&mut store, &change), Ok(()));
            model.apply(change);
        }
        assert_eq!(store.sync(), Ok(()));
        // Unsynced writes are lost.
        let lost = script.change(&model);
        assert_eq!(apply(&mut store, &lost), Ok(()));
        script.reopen();
        model.reopen();
    }
}

#[test]
fn commit_costs_one_sync_and_usually_two_writes() {
    let mut run = StoreRun::new(1);
    let options = WalOptions::new(options().network, None);
    let mut store = Wal::open(run.disk.mount(), &options, key).unwrap();
    append(&mut run, &mut store, "a", 1, 1_000).unwrap();
    let before = run.disk.counts();
    for index in 2..502 {
        append(&mut run, &mut store, "a", index, 1_000).unwrap();
    }
    let after = run.disk.counts();
    assert_eq!(after.syncs - before.syncs, 500);
    // Each commit writes its records and a marker, and a few commits also extend the file.
    let writes = after.writes - before.writes;
    assert!((1_000..1_010).contains(&writes), "{writes}");
    assert_eq!(store.sync(), Ok(()));
    assert_eq!(run.disk.counts(), after, "there is nothing to sync");
}
