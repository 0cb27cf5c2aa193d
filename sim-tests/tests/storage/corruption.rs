//! Disk corruption must either be detected or have no effect.

use rand::RngExt;
use smalti_consensus::StorageError;

use crate::storage::crashes::StoreRun;
use crate::storage::{Contents, DATABASE_AT, FILE, JOURNAL_AT, read};

/// The way in which the store was shut down before the corruption.
#[derive(Clone, Copy, Debug)]
enum Shutdown {
    Closed,
    Killed,
    Crashed,
}

/// Returns a fully synced store with random contents, and its contents at the previous sync.
fn filled(seed: u64, end: Shutdown) -> (StoreRun, Contents) {
    let mut run = StoreRun::new(seed);
    let mut store = run.recover().expect("the disk is healthy");
    let mut before = run.durable();
    for _ in 0..run.rng.random_range(1..12) {
        let changes = run.rng.random_range(1..10);
        run.work(&mut store, changes).expect("the disk is healthy");
        before = run.durable();
        run.work(&mut store, 1).expect("the disk is healthy");
        run.sync(&mut store).expect("the disk is healthy");
    }
    match end {
        Shutdown::Closed => store.close().expect("the disk is healthy"),
        Shutdown::Killed => run.disk.kill(),
        Shutdown::Crashed => run.disk.crash(),
    }
    (run, before)
}

/// Returns whether the corruption is detected. Asserts that a rejected file is not modified, and
/// that an accepted file has one of the `allowed` contents.
fn is_detected(run: &StoreRun, allowed: &[Contents]) -> bool {
    let damaged = run.disk.contents(FILE);
    match read(&run.disk) {
        Ok(found) => {
            assert!(
                allowed.contains(&found),
                "the contents differ from what was written"
            );
            false
        }
        Err(StorageError::Corrupt { .. } | StorageError::Foreign { .. }) => {
            assert_eq!(
                run.disk.contents(FILE),
                damaged,
                "the rejected file was modified"
            );
            true
        }
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn bit_flips_are_detected_or_harmless() {
    let mut detected = 0;
    for seed in 0..150 {
        let end = [Shutdown::Closed, Shutdown::Killed, Shutdown::Crashed][seed as usize % 3];
        let (mut run, before) = filled(seed, end);
        let allowed = match end {
            Shutdown::Closed | Shutdown::Killed => vec![run.durable()],
            // A power loss can lose the commit marker of the last commit, but no earlier commit may
            // be missing.
            Shutdown::Crashed => vec![run.durable(), before],
        };
        let count = 1 << run.rng.random_range(0..12);
        run.disk.corrupt(FILE, count);
        detected += u32::from(is_detected(&run, &allowed));
    }
    assert!((50..150).contains(&detected), "{detected}");
}

/// Corrupts each byte that determines where recovery starts: the store's header and commit markers,
/// the first journal record, and redb's header.
#[test]
fn header_corruption_is_detected_or_harmless() {
    for end in [Shutdown::Closed, Shutdown::Killed] {
        let (run, _) = filled(4, end);
        let intact = run.disk.contents(FILE).expect("the file exists");
        let headers = [
            0..28,
            4_096..4_113,
            8_192..8_209,
            JOURNAL_AT..JOURNAL_AT + 20,
            DATABASE_AT..DATABASE_AT + 320,
        ];
        for offset in headers.into_iter().flatten() {
            for bit in [0, 3, 7] {
                run.disk.put(FILE, intact.clone());
                run.disk.flip_bit(FILE, offset as u64, bit);
                is_detected(&run, &[run.durable()]);
            }
        }
    }
}

/// Corrupts data that is only in the journal, because the store was not closed.
#[test]
fn corrupt_journal_record_is_detected() {
    let mut run = StoreRun::new(7);
    let mut store = run.recover().expect("the disk is healthy");
    for _ in 0..4 {
        run.work(&mut store, 2).expect("the disk is healthy");
        run.sync(&mut store).expect("the disk is healthy");
    }
    run.disk.kill();
    let intact = run.disk.contents(FILE).expect("the file exists");
    let journal = &intact[JOURNAL_AT..DATABASE_AT];
    let last = journal.iter().rposition(|byte| *byte != 0);
    let used = last.expect("the journal is not empty");
    assert!(used > 1_000, "{used}");
    for _ in 0..200 {
        let offset = JOURNAL_AT + run.rng.random_range(0..=used);
        run.disk.put(FILE, intact.clone());
        run.disk
            .flip_bit(FILE, offset as u64, run.rng.random_range(0..8));
        assert!(is_detected(&run, &[]), "{offset}");
    }
}

#[test]
fn truncated_or_overwritten_store_is_detected() {
    let (mut run, _) = filled(5, Shutdown::Closed);
    let intact = run.disk.contents(FILE).expect("the file exists");
    let cuts = [
        0,
        1,
        16,
        28,
        4_096,
        JOURNAL_AT,
        DATABASE_AT,
        DATABASE_AT + 1,
        DATABASE_AT + 4_096,
        intact.len() - 1,
    ];
    for len in cuts {
        run.disk.put(FILE, intact[..len].to_vec());
        assert!(is_detected(&run, &[]), "truncated to {len}");
    }
    for _ in 0..60 {
        let mut overwritten = intact.clone();
        let from = run.rng.random_range(0..intact.len());
        let to = (from + run.rng.random_range(1..100_000)).min(intact.len());
        overwritten[from..to].fill(run.rng.random());
        run.disk.put(FILE, overwritten);
        is_detected(&run, &[run.durable()]);
    }
}

#[test]
fn stale_page_is_detected() {
    let (mut run, _) = filled(6, Shutdown::Closed);
    let old = run.disk.contents(FILE).expect("the file exists");
    let mut store = run.recover().expect("the store is intact");
    run.work(&mut store, 60).expect("the disk is healthy");
    run.sync(&mut store).expect("the disk is healthy");
    store.close().expect("the disk is healthy");
    let new = run.disk.contents(FILE).expect("the file exists");
    let mut detected = 0;
    for page in 3..old.len().min(new.len()) / 4_096 {
        let range = page * 4_096..(page + 1) * 4_096;
        if old[range.clone()] == new[range.clone()] {
            continue;
        }
        let mut mixed = new.clone();
        mixed[range.clone()].copy_from_slice(&old[range]);
        run.disk.put(FILE, mixed);
        detected += u32::from(is_detected(&run, &[run.durable()]));
    }
    assert!(detected > 3, "{detected}");
}
