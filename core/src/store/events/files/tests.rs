//! Tests of the event files on a directory in memory.

use std::collections::BTreeMap;

use bytes::{BufMut, BytesMut};
use serde::Serialize;
use smalti_base::id::Digest;
use smalti_consensus::application::Effects;
use smalti_consensus::event_log::{EventEpoch, EventLineage};
use smalti_consensus::ids::{Index, Term};

use smalti_base::value;

use super::super::file::read_across_files;
use super::super::memory_disk::MemoryDisk;
use super::*;

const OURS: Generation = Generation(Digest::from_bytes([1; 32]));
const OTHER: Generation = Generation(Digest::from_bytes([2; 32]));

/// Returns the batch in which `generation` has emitted `event` at `offset`.
fn batch(generation: Generation, offset: u64, event: &impl Serialize) -> EventBatch {
    let mut encoded = BytesMut::new();
    value::encode(event, &mut encoded).unwrap();
    let mut bytes = BytesMut::new();
    bytes.put_u32_le(encoded.len() as u32);
    bytes.put(encoded);
    let effects = Effects::default();
    effects
        .context(Index(offset + 1), Term(1))
        .emit(&0)
        .unwrap();
    EventBatch {
        first: offset,
        epoch: EventEpoch::new(generation, Term(1)),
        index: Index(offset + 1),
        bytes: bytes.freeze(),
        ..effects.take_batches().remove(0)
    }
}

/// Returns the batches with these offsets, in which each event equals its offset.
fn batches(generation: Generation, offsets: std::ops::Range<u64>) -> Vec<EventBatch> {
    offsets.map(|at| batch(generation, at, &at)).collect()
}

fn range(generation: Generation, first: u64, end: u64) -> EventRange {
    let epoch = EventEpoch::new(generation, Term(1));
    EventRange { epoch, first, end }
}

fn write_of(generation: Generation, emitted: Vec<EventBatch>) -> EventWrite {
    let mut lineage = EventLineage::default();
    lineage.extend(EventEpoch::new(generation, Term(1)), 10);
    EventWrite {
        generation: Some(generation),
        lineage,
        emitted,
        ..EventWrite::default()
    }
}

fn open(disk: &Arc<MemoryDisk>) -> (EventFiles, EventsWritten) {
    let group = GroupId::from_bytes([1; 32]);
    let mut files = EventFiles::new(disk.clone(), true, group);
    let opened = files.write(&write_of(OURS, Vec::new())).unwrap();
    (files, opened)
}

/// Returns a directory in which a run that has crashed has stored ten events.
fn with_ten_events() -> Arc<MemoryDisk> {
    let disk = Arc::default();
    let write = write_of(OURS, batches(OURS, 0..10));
    open(&disk).0.write(&write).unwrap();
    disk
}

fn read(files: &EventFiles, range: EventRange) -> FileRead {
    read_range(&*files.disk, &files.files, &mut None, range, READ_LEN).unwrap()
}

/// Flips a bit in the event with the offset 5.
fn damage(disk: &MemoryDisk) {
    damage_event(disk, &disk.list().unwrap()[0], 5);
}

/// Flips a bit in one event of a file that has ten.
fn damage_event(disk: &MemoryDisk, name: &str, offset: u64) {
    let file = disk.open(name).unwrap();
    let at = file.len().unwrap() * (2 * offset + 1) / 20;
    let mut byte = [0];
    file.read_at(at, &mut byte).unwrap();
    file.write_at(at, &[byte[0] ^ 1]).unwrap();
}

#[test]
fn a_restart_finds_the_stored_events() {
    let disk = with_ten_events();
    // The first restart scans the file, and the second one relies on its name.
    for _ in 0..2 {
        let (_, opened) = open(&disk);
        assert_eq!(opened.found, [range(OURS, 0, 10)]);
        assert_eq!(opened.newest, Some((range(OURS, 9, 10), Some(Index(10)))));
    }
}

#[test]
fn a_read_reports_all_events_of_a_damaged_record_that_no_other_file_has() {
    let disk = Arc::default();
    let (mut files, _) = open(&disk);
    let mut emitted = batches(OURS, 0..10);
    let merged = emitted.drain(3..8).reduce(|first, next| EventBatch {
        count: first.count + next.count,
        bytes: [first.bytes.clone(), next.bytes].concat().into(),
        ..first
    });
    emitted.insert(3, merged.unwrap());
    files.write(&write_of(OURS, emitted)).unwrap();
    damage(&disk);
    let missing = |first, end| FileRead::Missing(range(OURS, first, end));
    for offset in 3..8 {
        assert_eq!(read(&files, range(OURS, offset, offset + 1)), missing(3, 8));
    }
    let mut write = write_of(OURS, Vec::new());
    write.copied = batches(OURS, 5..6);
    files.write(&write).unwrap();
    assert_eq!(read(&files, range(OURS, 3, 4)), missing(3, 5));
    assert_eq!(read(&files, range(OURS, 7, 8)), missing(6, 8));
}

#[test]
fn a_read_continues_in_the_next_files_until_a_gap_or_its_limit() {
    let disk = Arc::default();
    // Each run starts a file.
    for offsets in [0..2, 2..4, 4..6, 7..9] {
        let write = write_of(OURS, batches(OURS, offsets));
        open(&disk).0.write(&write).unwrap();
    }
    let (files, _) = open(&disk);
    assert_eq!(files.files.len(), 4);
    let read = |first, len_max| {
        read_across_files(&*files.disk, &files.files, range(OURS, first, 9), len_max).unwrap()
    };
    assert_eq!(read(1, READ_LEN), FileRead::Events(batches(OURS, 1..6)));
    assert_eq!(read(6, READ_LEN), FileRead::Missing(range(OURS, 6, 7)));
    let three = 3 * batch(OURS, 0, &0_u64).len_in_memory();
    assert_eq!(read(1, three), FileRead::Events(batches(OURS, 1..4)));
}

#[test]
fn a_read_reports_all_events_of_a_removed_file() {
    let disk = with_ten_events();
    let (files, _) = open(&disk);
    disk.remove(&disk.list().unwrap()[0]).unwrap();
    let missing = FileRead::Missing(range(OURS, 0, 10));
    assert_eq!(read(&files, range(OURS, 5, 6)), missing);
}

#[test]
fn a_damaged_bit_costs_one_batch_until_a_copy_repairs_it() {
    let disk = with_ten_events();
    let (mut files, _) = open(&disk);
    damage(&disk);
    let events = |offsets| FileRead::Events(batches(OURS, offsets));
    assert_eq!(read(&files, range(OURS, 0, 10)), events(0..5));
    assert_eq!(
        read(&files, range(OURS, 5, 10)),
        FileRead::Missing(range(OURS, 5, 6))
    );
    assert_eq!(read(&files, range(OURS, 6, 10)), events(6..10));
    let mut write = write_of(OURS, Vec::new());
    write.copied = batches(OURS, 5..6);
    files.write(&write).unwrap();
    for files in [files, open(&disk).0] {
        assert_eq!(read(&files, range(OURS, 5, 10)), events(5..6));
        assert_eq!(read(&files, range(OURS, 6, 10)), events(6..10));
    }
}

#[test]
fn a_copy_that_is_lost_before_its_sync_leaves_the_durable_events_intact() {
    for is_restarted in [false, true] {
        let disk = Arc::default();
        let (mut files, _) = open(&disk);
        let mut write = write_of(OURS, batches(OURS, 0..10));
        write.sync = true;
        files.write(&write).unwrap();
        if is_restarted {
            files = open(&disk).0;
        }
        let durable = disk.list().unwrap();
        let mut write = write_of(OURS, Vec::new());
        write.copied = batches(OURS, 0..8);
        files.write(&write).unwrap();
        // A power failure loses the new file.
        let mut unsynced = disk.list().unwrap();
        unsynced.retain(|name| !durable.contains(name));
        assert_eq!(unsynced.len(), 1);
        disk.remove(&unsynced[0]).unwrap();
        let expected = FileRead::Events(batches(OURS, 0..10));
        assert_eq!(read(&open(&disk).0, range(OURS, 0, 10)), expected);
    }
}

#[test]
fn every_restart_reports_the_gaps_of_an_unfinished_file() {
    let disk = with_ten_events();
    damage(&disk);
    for _ in 0..2 {
        assert_eq!(open(&disk).1.found, [range(OURS, 0, 5), range(OURS, 6, 10)]);
    }
}

#[test]
fn a_cursor_scans_a_gap_only_once() {
    let disk = with_ten_events();
    let name = disk.list().unwrap().remove(0);
    (4..7).for_each(|offset| damage_event(&disk, &name, offset));
    let (files, _) = open(&disk);
    let mut cursor = None;
    let mut read = |first| {
        let range = range(OURS, first, 10);
        read_range(&*disk, &files.files, &mut cursor, range, READ_LEN).unwrap()
    };
    let gap = FileRead::Missing(range(OURS, 4, 7));
    assert_eq!(read(4), gap);
    // Another scan would have to open the file again.
    disk.remove(&disk.list().unwrap()[0]).unwrap();
    assert_eq!(read(5), gap);
    assert_eq!(read(7), FileRead::Events(batches(OURS, 7..10)));
}

#[test]
fn a_reader_follows_the_renaming_of_a_file_that_fills_a_gap_at_the_start() {
    let disk = with_ten_events();
    let name = disk.list().unwrap().remove(0);
    (0..2).for_each(|offset| damage_event(&disk, &name, offset));
    let (mut files, _) = open(&disk);
    files.write(&write_of(OURS, batches(OURS, 0..2))).unwrap();
    let outdated = files.files.clone();
    files.write(&write_of(OURS, batches(OURS, 2..11))).unwrap();
    let read = read_range(&*disk, &outdated, &mut None, range(OURS, 0, 2), READ_LEN);
    assert_eq!(read.unwrap(), FileRead::Events(batches(OURS, 0..2)));
}

#[test]
fn two_unfinished_files_with_the_same_range_fill_the_gaps_of_each_other() {
    let disk = Arc::<MemoryDisk>::default();
    let mut write = write_of(OURS, batches(OURS, 0..10));
    write.copied = batches(OURS, 0..10);
    open(&disk).0.write(&write).unwrap();
    for (name, offset) in disk.list().unwrap().iter().zip([3, 7]) {
        damage_event(&disk, name, offset);
    }
    for _ in 0..2 {
        let (files, _) = open(&disk);
        for offset in 0..10 {
            let expected = FileRead::Events(batches(OURS, offset..offset + 1));
            assert_eq!(read(&files, range(OURS, offset, offset + 1)), expected);
        }
    }
}

/// Returns files of ten events each, and then a copy of each range in `copies`.
fn with_copies(copies: &[std::ops::Range<u64>]) -> EventFiles {
    let disk = Arc::default();
    for first in [10, 20, 30, 40] {
        let write = write_of(OURS, batches(OURS, first..first + 10));
        open(&disk).0.write(&write).unwrap();
    }
    for offsets in copies {
        let mut write = write_of(OURS, Vec::new());
        write.copied = batches(OURS, offsets.clone());
        open(&disk).0.write(&write).unwrap();
    }
    open(&disk).0
}

fn excess(files: &mut EventFiles, retention: Retention) -> ExcessEvents {
    let mut write = write_of(OURS, Vec::new());
    write.lineage.extend(EventEpoch::new(OURS, Term(1)), 50);
    write.retention = retention;
    write.elapsed = 10;
    files.write(&write).unwrap().excess
}

#[test]
fn copies_of_stored_events_do_not_count_towards_the_size_limit() {
    let mut plain = with_copies(&[]);
    let file_len = plain.files[0].len;
    let limit = |files: u64| Retention::default().max_bytes(files * file_len);
    let floors = [1, 2, 3, 4].map(|files| excess(&mut plain, limit(files)).floor);
    assert_eq!(floors, [40, 30, 20, 0]);
    for first in (10..50).step_by(5) {
        for end in (first + 5..=50).step_by(5) {
            let mut files = with_copies(&[first..end, 45..50]);
            for (count, floor) in (1..).zip(floors) {
                let actual = excess(&mut files, limit(count)).floor;
                assert!(actual <= floor, "{first}..{end}: {actual} > {floor}");
            }
        }
    }
    let mut repaired = with_copies(&[15..25, 33..34]);
    assert_eq!(excess(&mut repaired, limit(1)).floor, 40);
}

#[test]
fn a_torn_end_does_not_count_towards_the_size_limit() {
    let intact = Arc::default();
    let write = write_of(OURS, batches(OURS, 0..9));
    open(&intact).0.write(&write).unwrap();
    let torn = with_ten_events();
    damage_event(&torn, &torn.list().unwrap()[0], 9);
    for _ in 0..2 {
        assert_eq!(open(&torn).0.files[0].len, open(&intact).0.files[0].len);
    }
}

#[test]
fn discarded_events_do_not_count_towards_the_size_limit() {
    let mut files = with_copies(&[]);
    let mut write = write_of(OURS, Vec::new());
    write.lineage.extend(EventEpoch::new(OURS, Term(1)), 31);
    write.lineage.extend(EventEpoch::new(OTHER, Term(2)), 20);
    write.retention = Retention::default().max_bytes(3 * files.files[0].len);
    assert_eq!(files.write(&write).unwrap().excess.floor, 0);
}

#[test]
fn the_events_that_only_an_overlapping_copy_has_expire() {
    let mut files = with_copies(&[15..16, 45..55]);
    let retention = Retention::default().max_age(std::time::Duration::from_micros(5));
    assert_eq!(excess(&mut files, retention).floor, 55);
}

#[test]
fn a_replay_repairs_damage_and_appends_new_events() {
    let disk = with_ten_events();
    damage(&disk);
    let (mut files, _) = open(&disk);
    let written = files.write(&write_of(OURS, batches(OURS, 0..12))).unwrap();
    assert_eq!(written.difference, None);
    for offset in 0..12 {
        let expected = FileRead::Events(batches(OURS, offset..offset + 1));
        assert_eq!(read(&files, range(OURS, offset, offset + 1)), expected);
    }
}

#[test]
fn a_replay_that_differs_changes_nothing() {
    let disk = with_ten_events();
    let (mut files, _) = open(&disk);
    let names = disk.list().unwrap();
    let mut replayed = batches(OURS, 0..12);
    replayed[7] = batch(OURS, 7, &"another event");
    let written = files.write(&write_of(OURS, replayed)).unwrap();
    assert_eq!(written.difference, Some(7));
    assert_eq!(disk.list().unwrap(), names);
    let stored = FileRead::Events(batches(OURS, 0..10));
    assert_eq!(read(&files, range(OURS, 0, 12)), stored);
}

#[test]
fn the_stored_bytes_of_an_equivalent_event_are_retained() {
    let disk = Arc::default();
    let stored = batch(OURS, 0, &BTreeMap::from([("id", Some(1))]));
    let replayed = batch(OURS, 0, &BTreeMap::from([("id", Some(1)), ("note", None)]));
    for emitted in [&stored, &replayed] {
        let (mut files, _) = open(&disk);
        let written = files.write(&write_of(OURS, vec![emitted.clone()])).unwrap();
        assert_eq!(written.difference, None);
        let expected = FileRead::Events(vec![stored.clone()]);
        assert_eq!(read(&files, range(OURS, 0, 1)), expected);
    }
}

#[test]
fn an_interrupted_switch_leaves_the_events_of_both_generations_intact() {
    let disk = with_ten_events();
    let mut write = write_of(OURS, Vec::new());
    write.copied = batches(OTHER, 0..4);
    write.trim = 5;
    open(&disk).0.write(&write).unwrap();
    let (files, _) = open(&disk);
    for (generation, end) in [(OURS, 10), (OTHER, 4)] {
        let expected = FileRead::Events(batches(generation, 0..end));
        assert_eq!(read(&files, range(generation, 0, end)), expected);
    }
}

#[test]
fn a_switch_sets_the_old_events_aside_and_a_deletion_removes_them() {
    for (foreign, remaining) in [(ForeignEvents::SetAside, 1), (ForeignEvents::Delete, 0)] {
        let disk = with_ten_events();
        let mut write = write_of(OTHER, Vec::new());
        write.foreign = foreign;
        // The new generation's retention does not apply to the old events.
        write.trim = 10;
        open(&disk).0.write(&write).unwrap();
        assert_eq!(open(&disk).1.found, []);
        let names = disk.list().unwrap();
        assert_eq!(names.len(), remaining);
        assert!(names.iter().all(|name| name.ends_with(".discarded")));
    }
}
