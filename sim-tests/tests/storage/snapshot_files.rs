//! Snapshots in their own files, and the cost of a restart.

use bytes::Bytes;
use smalti_base::id::Digest;
use smalti_base::{Mutant, assert_noticed};
use smalti_consensus::storage::{Chunk, DownloadPart, StorageEngine, StorageError, Write};
use smalti_core::Wal;
use smalti_core::runtime::Disk;
use smalti_sim::disk::DiskFaults;

use crate::storage::buggy_disk::StoreBug;
use crate::storage::crashes::StoreRun;
use crate::storage::script::Change;
use crate::storage::writes::{
    CHUNK_LEN, append, chunk, group, position, save, snapshot, with_log, write,
};
use crate::storage::{names, open, open_on, read};

/// Writes `chunk` to the download of the snapshot at `index`, and returns its handle.
fn download(store: &mut Wal, index: u64, chunk: Chunk) -> Result<Chunk, StorageError> {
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
fn replacement(store: &mut Wal, is_install: bool) -> Result<Vec<Write>, StorageError> {
    if !is_install {
        return Ok(snapshot(7, 5));
    }
    let mut steps = snapshot(12, 5);
    for staged in steps[1..4].iter_mut().rev().flat_map(|it| &mut it.staged) {
        staged.bytes = download(store, 12, staged.bytes.clone())?;
    }
    steps[5].drop_log = true;
    steps[5].compact_through = None;
    Ok(steps)
}

fn snapshot_files(run: &StoreRun) -> Vec<String> {
    names(&run.disk, "snapshot-")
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
#[should_panic(expected = "snapshot-0")]
fn power_loss_detects_a_snapshot_file_that_was_not_synced() {
    for seed in 0..4 {
        let (mut run, store) = with_log(seed, 9, 100);
        drop(store);
        let disk = StoreBug::SkipsSnapshotSyncs.mount(&run.disk);
        let mut store = open_on(disk).unwrap();
        save(&mut run, &mut store, 3, 4);
        run.disk.crash();
        drop(store);
        run.recover().unwrap();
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
    drop(store);
    let name = &snapshot_files(&run)[0];
    let intact = run.disk.contents(name).unwrap();
    let is_detected = || match read(&run.disk) {
        Ok(contents) => contents[&group()].snapshot.is_none(),
        Err(error) => matches!(error, StorageError::Corrupt { .. }),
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

#[test]
fn a_download_that_meets_a_full_disk_is_removed_without_a_commit() {
    let (mut run, mut store) = with_log(0, 9, 100);
    let _first = download(&mut store, 12, chunk(12, 1).into()).unwrap();
    leave_no_space(&run);
    let failed = download(&mut store, 12, chunk(12, 2).into());
    assert!(
        matches!(failed, Err(StorageError::Full { .. })),
        "{failed:?}"
    );
    assert_eq!(snapshot_files(&run), [""; 0]);
    run.sync(&mut store).unwrap();
}

#[test]
fn an_abandoned_download_makes_room_for_a_commit_that_has_failed() {
    let (mut run, mut store) = with_log(0, 9, 100);
    let large = Bytes::from(vec![1; 1 << 20]);
    let handle = download(&mut store, 12, large.into()).unwrap();
    leave_no_space(&run);
    append(&mut run, &mut store, "a", 10, 500_000).unwrap_err();
    drop(handle);
    run.sync(&mut store).unwrap();
}

#[test]
fn an_abandoned_snapshot_makes_room_for_the_next_one_in_the_same_commit() {
    fn check(mutant: Option<Mutant>) {
        Mutant::enable_on_thread(mutant);
        let (mut run, mut store) = with_log(0, 9, 100);
        for step in snapshot(3, 8).into_iter().take(8) {
            write(&mut run, &mut store, step).unwrap();
        }
        leave_no_space(&run);
        for step in snapshot(7, 4) {
            let change = Change::Write(group(), Box::new(step));
            run.apply(&mut store, change).unwrap();
        }
        run.sync(&mut store).expect("the commit fits");
        assert_eq!(snapshot_files(&run).len(), 1);
        run.disk.crash();
        drop(store);
        run.recover().unwrap();
    }
    check(None);
    let mutant = Mutant::AbandonedSnapshotAwaitsCommit;
    assert_noticed(&[(mutant, check, "the commit fits")], Some);
}

fn leave_no_space(run: &StoreRun) {
    let used: u64 = run.disk.files().values().sum();
    run.disk
        .set_faults(DiskFaults::default().with_capacity_bytes(used));
}
