//! The removal of dead records.

use smalti_base::{Mutant, assert_noticed};
use smalti_consensus::storage::{StorageEngine, StorageError};
use smalti_core::Wal;
use smalti_sim::disk::DiskFaults;

use crate::storage::crashes::StoreRun;
use crate::storage::writes::{append, save, with_log};
use crate::storage::{SEGMENT_LEN, files, names};

fn used(run: &StoreRun) -> u64 {
    let files = files(&run.disk).into_values();
    files.map(|contents| contents.len() as u64).sum()
}

/// Overwrites the only entry of a group `count` times.
fn overwrite(run: &mut StoreRun, store: &mut Wal, count: usize) -> Result<(), StorageError> {
    (0..count).try_for_each(|_| append(run, store, "b", 1, 20_000))
}

#[test]
fn an_idle_group_does_not_retain_the_segments_of_a_busy_one() {
    let (mut run, mut store) = with_log(0, 20, 1_000);
    for _ in 0..200 {
        overwrite(&mut run, &mut store, 1).unwrap();
        assert!(used(&run) < 6 * SEGMENT_LEN, "{}", used(&run));
    }
    run.disk.crash();
    run.recover().unwrap();
}

#[test]
fn an_idle_store_returns_the_space_of_a_compacted_log() {
    let (mut run, mut store) = with_log(0, 40, 500_000);
    save(&mut run, &mut store, 1, 10);
    assert!(used(&run) > 20_000_000);
    save(&mut run, &mut store, 36, 1);
    while store.needs_sync() {
        store.sync().unwrap();
    }
    assert!(used(&run) < 3_000_000, "{}", used(&run));
    assert_eq!(names(&run.disk, "snapshot-"), [""; 0]);
    run.disk.crash();
    run.recover().unwrap();
}

#[test]
fn dead_records_do_not_use_the_headroom_of_an_idle_group() {
    fn check(mutant: Option<Mutant>) {
        Mutant::enable_on_thread(mutant);
        let (mut run, mut store) = with_log(0, 100, 20_000);
        let faults = DiskFaults::default().with_capacity_bytes(5_000_000);
        run.disk.set_faults(faults);
        for _ in 0..60 {
            let limits = store.limits();
            assert!(limits.spare > limits.reserve / 2, "no headroom: {limits:?}");
            overwrite(&mut run, &mut store, 1).expect("the disk has space");
            while store.needs_sync() {
                store.sync().expect("the disk has space");
            }
        }
    }
    check(None);
    assert_noticed(&[(Mutant::FullDiskNotCleaned, check, "no headroom")], Some);
}

/// `recover` asserts that the contents are a prefix of the writes that includes all synced ones.
#[test]
fn power_loss_at_any_point_of_cleaning_loses_nothing() {
    for seed in 0..4 {
        for operations in 0.. {
            let (mut run, mut store) = with_log(seed, 20, 1_000);
            let first = names(&run.disk, "wal-").remove(0);
            run.disk.lose_power_after(operations);
            let written = overwrite(&mut run, &mut store, 16);
            run.disk.crash();
            let mut store = run.recover().unwrap();
            overwrite(&mut run, &mut store, 1).unwrap();
            run.disk.crash();
            run.recover().unwrap();
            if written.is_ok() {
                assert!(!names(&run.disk, "wal-").contains(&first));
                break;
            }
        }
    }
}
