//! Reads files of records and backups on a small stack. The first byte of the input selects how the
//! file is built.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use smalti_base::text::escape;
use smalti_core::admin::Backup;
use smalti_core::runtime::Disk;
use smalti_core::testing::{FileId, FileKind, RecordReader};
use smalti_sim::disk::SimDisk;
use smalti_sim::rng::Streams;

use crate::script::Script;
use crate::{Body, Seed, small_stack};

const BODIES: [Body; 2] = [damaged_records, backup];

/// The number of records in the intact file.
const RECORDS: u8 = 12;

const FILE_ID: FileId = FileId {
    kind: FileKind::Events,
    number: 1,
};

/// Runs the target on one input.
///
/// # Panics
/// Panics if the reader does not return exactly the undamaged records of a file. Also panics if a
/// backup displays an unescaped name, or is accepted without its end record.
pub fn run(input: &[u8]) {
    let select: Body = |input| {
        let mut script = Script::new(input);
        BODIES[script.below(BODIES.len())](script.rest());
    };
    small_stack::run(select, input);
}

fn read_records(contents: Vec<u8>) -> Vec<Bytes> {
    let len = contents.len() as u64;
    let disk = SimDisk::new(&Streams::new(1));
    disk.put("records", contents);
    let file = disk.mount().open("records").expect("the file exists");
    let mut reader = RecordReader::new(file, FILE_ID, 0);
    let records = std::iter::from_fn(|| reader.next_record(len).expect("the disk has no faults"));
    records.map(|(_, payload)| payload).collect()
}

/// Damages a file of records, and reads it.
fn damaged_records(input: &[u8]) {
    let mut intact = BytesMut::new();
    let mut records = Vec::new();
    for number in 0..RECORDS {
        let start = intact.len();
        let payload = vec![number; 9 * usize::from(number)];
        FILE_ID.encode_record(0, &mut intact, |out| out.extend_from_slice(&payload));
        records.push((start..intact.len(), payload));
    }
    let mut script = Script::new(input);
    let mut file = intact.to_vec();
    while !script.is_empty() {
        let action = script.below(4);
        let start = script.short() % (file.len() + 1);
        let rest = file[start..].iter_mut();
        match action {
            0 => rest.take(1).for_each(|byte| *byte ^= script.byte()),
            1 => rest.take(2 * script.below(256)).for_each(|byte| *byte = 0),
            2 => rest.zip(script.bytes()).for_each(|(old, new)| *old = *new),
            _ => file.truncate(start),
        }
    }
    records.retain(|(range, _)| file.get(range.clone()) == intact.get(range.clone()));
    let undamaged: Vec<Vec<u8>> = records.into_iter().map(|(_, payload)| payload).collect();
    assert_eq!(read_records(file), undamaged);
}

/// Returns a backup file whose first record has the given contents and valid checksums.
fn sealed(contents: &[u8]) -> BytesMut {
    let file = FileId {
        kind: FileKind::Backup,
        number: 1,
    };
    let mut bytes = file.header();
    file.encode_record(0, &mut bytes, |out| out.extend_from_slice(contents));
    bytes
}

/// Polls a future that only reads memory.
fn complete<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => output,
        Poll::Pending => panic!("reading a backup in memory does not wait"),
    }
}

fn backup(input: &[u8]) {
    for file in [input, &sealed(input)] {
        if let Ok(backup) = complete(Backup::open(file)) {
            let shown = backup.info().name().to_string();
            assert_eq!(shown, escape(&shown));
            assert!(complete(backup.verify()).is_err() || file == input);
        }
    }
}

/// Returns files with each kind of damage, and a backup whose name contains a line break.
///
/// # Panics
/// Panics if the format of backups has changed.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let padded = |len| [&[0; 33][..], b"\x03a\nb", &vec![1; len]].concat();
    let is_backup = |contents: &Vec<u8>| complete(Backup::open(&sealed(contents)[..])).is_ok();
    let contents = (0..256).map(padded).find(is_backup);
    let contents = contents.expect("a backup starts with a group id and a name");
    let seeds = [
        ("records-intact", vec![0]),
        ("records-flipped", vec![0, 0, 8, 0, 2]),
        ("records-zeroed", vec![0, 1, 0, 0, 99]),
        ("records-overwritten", vec![0, 2, 200, 1, 2, 7, 7]),
        ("records-truncated", vec![0, 3, 0, 1]),
        ("backup", [vec![1], contents].concat()),
    ];
    seeds.map(|(name, input)| (name.to_owned(), input)).into()
}
