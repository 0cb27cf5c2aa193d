//! Disks that fail and fill up.

use std::sync::Arc;

use rand::RngExt;
use smalti_consensus::storage::StorageError;
use smalti_core::runtime::Disk;
use smalti_sim::disk::{DiskFaults, SimDisk};

use crate::storage::buggy_disk::StoreBug;
use crate::storage::crashes::StoreRun;
use crate::storage::writes::{append, with_log};
use crate::storage::{contents, open, open_on, read};

/// Writes to a disk with `faults`, and returns the number of errors. After an error, the store
/// repeats the sync, continues with further writes, or is restarted. It must retain all synced
/// writes, whether or not power is lost.
fn count_errors(seed: u64, faults: &DiskFaults) -> u32 {
    let mut run = StoreRun::new(seed);
    let mut errors = 0;
    for _ in 0..4 {
        if run.rng.random_ratio(1, 3) {
            // Recovery is also subject to the faults, and loses power at a random point.
            let changes = run.rng.random_range(0..20);
            run.disk.lose_power_after(changes);
            let _interrupted = open(&run.disk);
            run.disk.crash();
        }
        run.disk.set_faults(DiskFaults::default());
        let mut store = run.recover().expect("the disk is healthy now");
        run.disk.set_faults(faults.clone());
        for _ in 0..run.rng.random_range(1..10) {
            let mut result = run.work(&mut store, 10);
            while let Err(error) = &result {
                assert!(matches!(error, StorageError::Disk { .. }), "{error}");
                errors += 1;
                if run.rng.random_ratio(1, 4) {
                    break;
                }
                result = run.sync(&mut store);
            }
        }
        if run.rng.random() {
            run.disk.kill();
        } else {
            run.disk.crash();
        }
    }
    run.disk.set_faults(DiskFaults::default());
    run.recover().expect("the disk is healthy again");
    errors
}

#[test]
fn failed_syncs_lose_no_synced_writes() {
    let faults = DiskFaults::default().with_sync_error_ppm(200_000);
    let errors: u32 = (0..150).map(|seed| count_errors(seed, &faults)).sum();
    assert!(errors > 500, "{errors}");
}

#[test]
fn intermittent_disk_errors_lose_no_synced_writes() {
    let faults = DiskFaults::default()
        .with_read_error_ppm(50_000)
        .with_write_error_ppm(50_000)
        .with_sync_error_ppm(50_000);
    let errors: u32 = (200..350).map(|seed| count_errors(seed, &faults)).sum();
    assert!(errors > 500, "{errors}");
}

#[test]
fn a_store_continues_once_its_full_disk_has_space() {
    let (mut run, mut store) = with_log(1, 1, 100);
    let limited = DiskFaults::default().with_capacity_bytes(300_000);
    run.disk.set_faults(limited);
    let filled = (2..20).try_for_each(|index| append(&mut run, &mut store, "a", index, 50_000));
    for full in [filled, run.sync(&mut store)] {
        assert!(matches!(full, Err(StorageError::Full { .. })), "{full:?}");
    }
    run.disk.set_faults(DiskFaults::default());
    run.sync(&mut store).unwrap();
    run.disk.crash();
    run.recover().unwrap();
}

type Mounting = fn(&SimDisk) -> Arc<dyn Disk>;

/// Fails a sync, repeats it or restarts the process, and then cuts the power. The last restart must
/// find everything that the store has returned before.
fn continue_after_a_failed_sync(mount: Mounting, restarts: bool) {
    for seed in 0..24 {
        let (mut run, _) = with_log(seed, 3, 100);
        let mut store = open_on(mount(&run.disk)).expect("the disk is healthy");
        run.disk.fail_next_sync();
        append(&mut run, &mut store, "a", 4, 20_000).expect_err("the sync fails");
        if restarts {
            run.disk.kill();
            store = open_on(mount(&run.disk)).expect("the disk is healthy");
        }
        let found = contents(&mut store).expect("the disk is healthy");
        run.disk.crash();
        assert!(read(&run.disk) == Ok(found), "returned data was lost");
    }
}

#[test]
fn data_that_is_returned_after_a_failed_sync_survives_a_power_loss() {
    for restarts in [false, true] {
        continue_after_a_failed_sync(|disk| disk.mount(), restarts);
    }
}

#[test]
#[should_panic(expected = "returned data was lost")]
fn power_loss_detects_a_sync_that_is_repeated_without_its_write() {
    continue_after_a_failed_sync(|disk| StoreBug::SkipsRewrites.mount(disk), false);
}

#[test]
#[should_panic(expected = "returned data was lost")]
fn power_loss_detects_a_recovery_that_does_not_rewrite_the_last_commit() {
    continue_after_a_failed_sync(|disk| StoreBug::SkipsRewrites.mount(disk), true);
}
