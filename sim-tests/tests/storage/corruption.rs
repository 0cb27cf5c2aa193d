//! Disk corruption must either be detected or have no effect.

use std::ops::Range;
use std::sync::Arc;

use rand::RngExt;
use smalti_base::id::GroupId;
use smalti_consensus::storage::{StorageEngine, StorageError, Write};
use smalti_core::Wal;
use smalti_core::runtime::Disk;
use smalti_sim::disk::SimDisk;

use crate::storage::buggy_disk::StoreBug;
use crate::storage::crashes::StoreRun;
use crate::storage::writes::{append, entry};
use crate::storage::{Contents, Files, disk_with, files, load, names, open, open_on};

const GROUPS: [&str; 4] = ["a", "b", "c", "last"];

/// The bytes of a segment that hold its commit markers.
const MARKERS: [Range<usize>; 2] = [512..540, 1_024..1_052];

const PAGE_LEN: usize = 4_096;

/// Returns a synced store with random contents, and its contents after the last three commits,
/// starting with the latest.
fn filled(seed: u64) -> (StoreRun, Vec<Contents>) {
    let mut run = StoreRun::new(seed);
    let mut store = run.recover().expect("the disk is healthy");
    let changes = run.rng.random_range(1..80);
    run.work(&mut store, changes).expect("the disk is healthy");
    let mut history = Vec::new();
    for index in 1..=3 {
        append(&mut run, &mut store, "last", index, 100).expect("the disk is healthy");
        history.insert(0, run.durable());
    }
    (run, history)
}

/// Returns the groups that the store reports as damaged. Asserts that each other group has one of
/// the `allowed` states.
fn damaged_groups(store: &mut Wal, allowed: &[Contents]) -> Vec<&'static str> {
    let is_damaged = |name: &&str| {
        let group = GroupId::from(*name);
        match load(store, &group) {
            Ok(found) => {
                let is_allowed = allowed.iter().any(|it| match (&found, it.get(&group)) {
                    (Some(found), Some(written)) => {
                        found == written || found.is_equivalent_to(written)
                    }
                    (found, written) => found.as_ref() == written,
                });
                assert!(is_allowed, "group {name} differs from what was written");
                false
            }
            Err(StorageError::Corrupt { .. }) => true,
            Err(error) => panic!("{error}"),
        }
    };
    GROUPS.into_iter().filter(is_damaged).collect()
}

/// Like [`damaged_groups`], but also asserts that another group can be written, and that cleaning
/// and a restart neither hide the damage nor extend it.
fn check(disk: &SimDisk, allowed: &[Contents]) -> Vec<&'static str> {
    let mut store = open(disk).expect("one identity file is intact");
    let damaged = damaged_groups(&mut store, allowed);
    let hard_state = StoreRun::new(0).script.hard_state();
    for _ in 0..4 {
        let write = Write {
            hard_state: Some(hard_state),
            entries: vec![entry(1, 70_000)],
            ..Write::default()
        };
        assert_eq!(store.write(&GroupId::from("new"), write), Ok(()));
        assert_eq!(store.sync(), Ok(()));
    }
    disk.crash();
    let mut store = open(disk).expect("the identity is intact");
    assert_eq!(damaged_groups(&mut store, allowed), damaged);
    assert!(matches!(store.load(&GroupId::from("new")), Ok(Some(_))));
    damaged
}

/// Checks a copy of `intact` in which the file `name` has the given `contents`.
fn check_with(
    intact: &Files,
    name: &str,
    contents: Vec<u8>,
    allowed: &[Contents],
) -> Vec<&'static str> {
    let disk = disk_with(intact);
    disk.put(name, contents);
    check(&disk, allowed)
}

#[test]
fn bit_flips_are_detected_or_harmless() {
    let mut detected = 0;
    for seed in 0..400 {
        let (mut run, history) = filled(seed);
        let loses_power = seed % 3 == 0;
        if loses_power {
            run.disk.crash();
        }
        let names = names(&run.disk, "");
        let name = &names[run.rng.random_range(0..names.len())];
        let flipped = run.disk.corrupt(name, 1 << run.rng.random_range(0..12));
        let is_marker = |offset: &u64| MARKERS.iter().any(|it| it.contains(&(*offset as usize)));
        // Damage to a commit whose marker is also lost cannot be distinguished from a torn write.
        let lost_markers = usize::from(loses_power) + usize::from(flipped.iter().any(is_marker));
        detected += u32::from(!check(&run.disk, &history[..=lost_markers]).is_empty());
    }
    assert!((100..400).contains(&detected), "{detected}");
}

/// Returns a store with one segment, in which each commit belongs to one group.
fn interleaved() -> StoreRun {
    let mut run = StoreRun::new(1);
    let mut store = run.recover().expect("the disk is healthy");
    for (index, name) in (1..=2).flat_map(|index| GROUPS.map(|name| (index, name))) {
        append(&mut run, &mut store, name, index, 10).expect("the disk is healthy");
    }
    run
}

#[test]
fn one_damaged_byte_affects_at_most_one_group() {
    let run = interleaved();
    let intact = files(&run.disk);
    let name = &names(&run.disk, "wal-")[0];
    let end = intact[name].iter().rposition(|byte| *byte != 0).unwrap();
    let flip = |offset: usize| {
        let mut contents = intact[name].clone();
        contents[offset] ^= 1 << (offset % 8);
        check_with(&intact, name, contents, &[run.durable()])
    };
    for offset in (0..20).chain(MARKERS.into_iter().flatten()) {
        assert_eq!(flip(offset), [""; 0], "offset {offset}");
    }
    let mut affected = Vec::new();
    for offset in (PAGE_LEN..=end).step_by(5) {
        let damaged = flip(offset);
        assert!(damaged.len() <= 1, "offset {offset}: {damaged:?}");
        affected.extend(damaged);
    }
    assert!(GROUPS.iter().all(|name| affected.contains(name)));
}

#[test]
fn truncated_or_overwritten_files_are_detected_or_harmless() {
    let mut detected = 0;
    for seed in 0..12 {
        let (mut run, history) = filled(seed);
        let intact = files(&run.disk);
        for (name, contents) in &intact {
            let random = run.rng.random_range(0..contents.len());
            let mut overwritten = contents.clone();
            let len = run.rng.random_range(1..10_000);
            overwritten[random..contents.len().min(random + len)].fill(run.rng.random());
            let cuts = [0, 20, 600, PAGE_LEN, random].map(|len| len.min(contents.len()));
            let truncated = cuts.map(|len| contents[..len].to_vec());
            for damaged in truncated.into_iter().chain([overwritten]) {
                let damaged = check_with(&intact, name, damaged, &history[..1]);
                detected += u32::from(!damaged.is_empty());
            }
        }
    }
    assert!(detected > 50, "{detected}");
}

/// Removes each file of a store with several segments in turn.
fn remove_each_file(mount: fn(&SimDisk) -> Arc<dyn Disk>) {
    let mut run = StoreRun::new(1);
    let mut store = open_on(mount(&run.disk)).expect("the disk is healthy");
    for (index, name) in (1..=3).flat_map(|index| GROUPS.map(|name| (index, name))) {
        append(&mut run, &mut store, name, index, 15_000).expect("the disk is healthy");
    }
    let intact = files(&run.disk);
    assert_eq!(names(&run.disk, "wal-").len(), 3);
    for name in intact.keys() {
        let mut remaining = intact.clone();
        remaining.remove(name);
        let damaged = check(&disk_with(&remaining), &[run.durable()]);
        assert_eq!(damaged.is_empty(), name.starts_with("identity-"), "{name}");
    }
}

#[test]
fn a_missing_segment_is_detected() {
    remove_each_file(|disk| disk.mount());
}

#[test]
#[should_panic(expected = "differs from what was written")]
fn a_missing_segment_detects_an_identity_that_does_not_list_it() {
    remove_each_file(|disk| StoreBug::FreezesIdentity.mount(disk));
}

#[test]
fn a_lost_write_is_detected() {
    let mut run = interleaved();
    let name = &names(&run.disk, "wal-")[0];
    let mut old = files(&run.disk)[name].clone();
    let mut store = run.recover().unwrap();
    for name in GROUPS {
        append(&mut run, &mut store, name, 3, 10_000).unwrap();
    }
    let intact = files(&run.disk);
    old.resize(intact[name].len(), 0);
    for page in 1..10 {
        let range = page * PAGE_LEN..(page + 1) * PAGE_LEN;
        let mut mixed = intact[name].clone();
        mixed[range.clone()].copy_from_slice(&old[range]);
        let damaged = check_with(&intact, name, mixed, &[run.durable()]);
        assert!(!damaged.is_empty(), "page {page}");
    }
}

#[test]
fn an_overwritten_entry_does_not_replace_a_damaged_one() {
    let mut run = StoreRun::new(1);
    let mut store = run.recover().unwrap();
    for len in [100, 2_000] {
        append(&mut run, &mut store, "a", 1, len).unwrap();
    }
    let name = &names(&run.disk, "wal-")[0];
    run.disk.flip_bit(name, PAGE_LEN as u64 + 1_500, 0);
    assert_eq!(check(&run.disk, &[run.durable()]), ["a"]);
}
