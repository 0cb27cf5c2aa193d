//! Reads history files and backups on a small stack. The first byte of the input selects how the
//! file is built.

use std::sync::LazyLock;

use bytes::{Bytes, BytesMut};
use smalti_base::id::Digest;
use smalti_base::text::escape;
use smalti_base::time::{Duration, WallTime};
use smalti_base::wire::FRAME_HEADER_LEN;
use smalti_core::groups::Backup;
use smalti_core::testing::StoredHistory;
use smalti_messaging::streams::ProducerInstance;
use smalti_messaging::streams::history::{History, Record};
use smalti_messaging::streams::segment::{DatumTooLarge, Segment, SegmentWriter};
use smalti_sim::disk::SimDisk;
use smalti_sim::rng::Streams;

use crate::script::Script;
use crate::{Body, Seed, small_stack};

const BODIES: [Body; 3] = [damaged_history, forged_history, backup];

const FILES: [&str; 2] = ["stream-test-0000000000", "stream-test-0000000001"];
/// The intact history has this many runs, each with two segments of two messages.
const RUNS: u8 = 3;
const MESSAGES: u64 = RUNS as u64 * 4;

/// The files of the intact history.
static INTACT: LazyLock<[Vec<u8>; 2]> = LazyLock::new(|| {
    let disk = SimDisk::new(&Streams::new(1));
    for run in 0..RUNS {
        let mut history = open(&disk, run, 3 * u64::from(run));
        for half in 0..2 {
            let now = at(3 * u64::from(run) + 2 * half);
            let appended = history.append(segment(run, 2 * half), 2 * half + 2, now);
            appended.expect("the disk has no faults");
        }
    }
    FILES.map(|name| disk.contents(name).expect("the history has two files"))
});

/// Runs the target on one input.
///
/// # Panics
/// Panics if a history returns a message that was not written, or loses more than the two messages
/// of one segment after one byte is corrupted. Also panics if a backup changes when it is encoded
/// and decoded again.
pub fn run(input: &[u8]) {
    let select: Body = |input| {
        let mut script = Script::new(input);
        BODIES[script.below(BODIES.len())](script.rest());
    };
    small_stack::run(select, input);
}

fn at(seconds: u64) -> WallTime {
    WallTime::default() + Duration::from_secs(seconds)
}

const fn instance(run: u8) -> ProducerInstance {
    ProducerInstance::from_bytes([run; 32])
}

fn open(disk: &SimDisk, run: u8, seconds: u64) -> StoredHistory {
    // A file is full after 4 s, so that the second file starts in the middle of the second run.
    let limits = History::durable("test").within(Duration::from_secs(32));
    let opened = StoredHistory::open(
        disk.mount(),
        limits,
        (instance(run), Digest::from_bytes([run; 32])),
        at(seconds),
    );
    opened.expect("the disk has no faults")
}

/// Returns a segment of two messages, each of which is its run and its sequence number.
fn segment(run: u8, first: u64) -> Bytes {
    let mut out = BytesMut::new();
    let mut writer = SegmentWriter::begin(&mut out, first, at(0));
    for sequence in first..first + 2 {
        let pushed: Result<(), DatumTooLarge> = writer.push(&mut out, |out| {
            out.extend_from_slice(&[run, sequence as u8]);
            Ok(())
        });
        pushed.expect("the message is short");
    }
    writer.seal(&mut out);
    out.freeze()
}

fn reopen(files: [Vec<u8>; 2]) -> StoredHistory {
    let disk = SimDisk::new(&Streams::new(1));
    for (name, contents) in FILES.into_iter().zip(files) {
        disk.put(name, contents);
    }
    open(&disk, RUNS, 9)
}

/// Damages the intact history. Every message that is read must be at its original position.
fn damaged_history(input: &[u8]) {
    let (mut script, mut files) = (Script::new(input), INTACT.clone());
    let limit = 1 + usize::from(script.byte());
    let mut damages = Vec::new();
    while !script.is_empty() {
        let action = script.below(8);
        let file = &mut files[action & 1];
        let start = script.short() % (file.len() + 1);
        let rest = file[start..].iter_mut();
        match action >> 1 {
            0 => rest.take(1).for_each(|byte| *byte ^= script.byte()),
            1 => rest.take(2 * script.below(256)).for_each(|byte| *byte = 0),
            2 => rest.zip(script.bytes()).for_each(|(old, new)| *old = *new),
            _ => file.truncate(start),
        }
        damages.push(action >> 1);
    }
    let history = reopen(files);
    let mut offsets = Vec::new();
    for batch in history.read(limit).expect("the disk has no faults") {
        for frame in batch.frames {
            let segment = Segment::parse(frame.slice(FRAME_HEADER_LEN..));
            let mut segment = segment.expect("only segments were written");
            while let Some((sequence, message)) = segment.take() {
                let run = message[0];
                assert_eq!(
                    (batch.run.instance, sequence),
                    (instance(run), message[1].into())
                );
                assert_eq!(batch.run.first, 4 * u64::from(run));
                offsets.push(batch.run.first + sequence);
            }
        }
    }
    assert!(offsets.is_sorted_by(|a, b| a < b) && history.end() <= MESSAGES);
    if let [] | [0] = damages[..] {
        assert_eq!(history.end(), MESSAGES);
        assert!(offsets.len() + 2 * damages.len() >= MESSAGES as usize);
    }
}

/// Reads records that have valid checksums and arbitrary contents.
fn forged_history(input: &[u8]) {
    let mut script = Script::new(input);
    let mut files = [BytesMut::new(), BytesMut::new()];
    while !script.is_empty() {
        let (file, run) = (script.below(2), instance(script.byte()));
        let base = u64::from(script.byte()).rotate_left(script.byte().into());
        let body = script.bytes();
        let frame = [&(body.len() as u32).to_le_bytes(), body].concat();
        Record::encode(0, (run, base), &[frame.into()], &mut files[file]);
    }
    let history = reopen(files.map(Vec::from));
    let mut next = 0;
    for batch in history.read(1).expect("the disk has no faults") {
        assert!(next <= batch.first && batch.first < batch.next && batch.run.first <= batch.first);
        next = batch.next;
    }
    assert!(next <= history.end());
}

/// Returns a backup file with the given contents and a valid digest.
fn sealed(contents: &[u8]) -> Vec<u8> {
    let digest = Digest::of("smalti backup", &[contents]);
    [&b"smalti backup 3\n"[..], contents, digest.as_bytes()].concat()
}

fn backup(input: &[u8]) {
    for file in [input.to_vec(), sealed(input)] {
        if let Ok(backup) = Backup::from_bytes(&file) {
            assert_eq!(backup.name(), escape(backup.name()));
            assert_eq!(Backup::from_bytes(&backup.to_bytes()), Ok(backup));
        }
    }
}

/// Returns the script from which `forged_history` builds the intact history.
fn intact_records() -> Vec<u8> {
    let mut script = vec![1];
    for (number, file) in (0..).zip(&*INTACT) {
        let mut position = 0;
        while let Some(len) = Record::decode_len(position as u64, &file[position..]) {
            // The fields after the prefix and the second checksum.
            let fields = &file[position + Record::PREFIX_LEN + 8..position + len];
            let body = &fields[40 + FRAME_HEADER_LEN..];
            let body_len = u8::try_from(body.len()).expect("the records are short");
            script.extend([number, fields[0], fields[32], 0, body_len]);
            script.extend(body);
            position += len;
        }
    }
    script
}

/// Returns histories with each kind of damage, and a backup whose name contains a line break.
///
/// # Panics
/// Panics if the format of backups has changed.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let padded = |len| [&[0; 32][..], b"\x03a\nb", &vec![1; len]].concat();
    let is_backup = |contents: &Vec<u8>| Backup::from_bytes(&sealed(contents)).is_ok();
    let contents = (0..256).map(padded).find(is_backup);
    let contents = contents.expect("a backup starts with a group id and a name");
    let seeds = [
        ("history-intact", vec![0, 255]),
        ("history-flipped", vec![0, 0, 1, 8, 0, 2]),
        ("history-zeroed", vec![0, 99, 3, 0, 0, 255]),
        ("history-overwritten", vec![0, 99, 4, 200, 1, 2, 7, 7]),
        ("history-truncated", vec![0, 99, 7, 0, 3]),
        ("history-records", intact_records()),
        ("backup", [vec![2], contents].concat()),
    ];
    seeds.map(|(name, input)| (name.to_owned(), input)).into()
}
