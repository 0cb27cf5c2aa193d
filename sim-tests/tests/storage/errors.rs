//! Disks that fail and fill up.

use bytes::Bytes;
use rand::RngExt;
use smalti_base::id::GroupId;
use smalti_consensus::{Index, Position, StagedChunk, Storage, StorageError, Term, Write};
use smalti_sim::disk::DiskFaults;

use crate::storage::crashes::StoreRun;
use crate::storage::open;
use crate::storage::script::Change;

const GROUP: &str = "a";

/// Asserts that a failed store rejects all operations.
fn assert_closed(store: &mut dyn Storage) {
    let group = GroupId::from(GROUP);
    assert_eq!(store.sync(), Err(StorageError::Closed));
    assert_eq!(store.load(&group), Err(StorageError::Closed));
    assert_eq!(store.forget(&group), Err(StorageError::Closed));
    let write = store.write(&group, Write::default());
    assert_eq!(write, Err(StorageError::Closed));
}

/// Writes to a disk with `faults` until an operation fails, and returns the last error. Asserts
/// that the failure closes the store. The reopened store must contain all durable writes, whether
/// or not power was lost in between.
fn fail(seed: u64, faults: &DiskFaults) -> Option<StorageError> {
    let mut run = StoreRun::new(seed);
    let mut failure = None;
    for _ in 0..4 {
        run.disk.set_faults(DiskFaults::default());
        if run.rng.random_ratio(1, 3) {
            // Cut the power at a random point during recovery.
            let changes = run.rng.random_range(0..60);
            run.disk.lose_power_after(changes);
            let _interrupted = open(&run.disk);
            run.disk.crash();
        }
        let mut store = run.recover().expect("the disk is healthy now");
        run.work(&mut store, 5).expect("the disk is still healthy");
        run.disk.set_faults(faults.clone());
        let changes = run.rng.random_range(1..100);
        if let Err(error) = run.work(&mut store, changes) {
            assert_closed(&mut store);
            failure = Some(error);
        }
        if run.rng.random() {
            run.disk.kill();
        } else {
            run.disk.crash();
        }
    }
    run.disk.set_faults(DiskFaults::default());
    run.recover().expect("the disk is healthy again");
    failure
}

/// Asserts that more than half of about sixty stores have failed, each with a disk error.
fn assert_most_are_disk_errors(failures: impl Iterator<Item = StorageError>) {
    let mut count = 0;
    for failure in failures {
        assert!(matches!(failure, StorageError::Disk { .. }), "{failure}");
        count += 1;
    }
    assert!(count > 30, "{count}");
}

#[test]
fn sync_failure_closes_the_store_without_losing_durable_writes() {
    let faults = DiskFaults::default().with_sync_error_ppm(200_000);
    let failures = (0..60).filter_map(|seed| fail(seed, &faults));
    assert_most_are_disk_errors(failures);
}

#[test]
fn intermittent_disk_errors_close_the_store_without_losing_durable_writes() {
    let faults = DiskFaults::default()
        .with_read_error_ppm(20_000)
        .with_write_error_ppm(20_000)
        .with_sync_error_ppm(20_000);
    let failures = (100..160).filter_map(|seed| fail(seed, &faults));
    assert_most_are_disk_errors(failures);
}

#[test]
fn full_disk_is_reported_without_losing_durable_writes() {
    let mut run = StoreRun::new(1);
    let mut store = run.recover().expect("the store is created");
    run.work(&mut store, 20).expect("there is room");
    let used = run
        .disk
        .contents(crate::storage::FILE)
        .map_or(0, |file| file.len());
    run.disk
        .set_faults(DiskFaults::default().with_capacity_bytes(Some(used as u64 + 100_000)));
    // Many writes are needed to fill the disk, because the file reuses its free space before it
    // grows.
    let filled = (0..1_000).try_for_each(|number| {
        let position = Position {
            term: Term(1),
            index: Index(1_000),
        };
        let staged = StagedChunk {
            position,
            number,
            bytes: Bytes::from(vec![1; 50_000]).into(),
        };
        let write = Write {
            hard_state: Some(run.script.hard_state()),
            staged: Some(staged),
            ..Write::default()
        };
        run.apply(
            &mut store,
            Change::Write(GroupId::from(GROUP), Box::new(write)),
        )?;
        run.sync(&mut store)
    });
    let full = filled.unwrap_err();
    assert!(matches!(full, StorageError::Full { .. }), "{full}");
    assert_closed(&mut store);
    run.disk.crash();
    run.disk.set_faults(DiskFaults::default());
    run.recover().expect("there is room again");
}
