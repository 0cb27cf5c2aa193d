use std::ops::Range;

use bytes::{Bytes, BytesMut};
use smalti_base::id::Digest;
use smalti_base::time::{Duration, WallTime};
use smalti_base::wire::FrameBuffer;

use super::*;
use crate::streams::segment::{
    DatumTooLarge, FRAME_LEN_MAX, Progress, Segment, SegmentWriter, parse_marker,
};
use crate::streams::{Criteria, Marker, ProducerInstance};

const fn instance(run: u8) -> ProducerInstance {
    ProducerInstance::from_bytes([run; 32])
}

const fn producer_position(run: u8, next: u64) -> ProducerPosition {
    let instance = instance(run);
    ProducerPosition { instance, next }
}

fn at(seconds: u64) -> WallTime {
    WallTime::default() + Duration::from_secs(seconds)
}

const fn schema(id: u8) -> Digest {
    Digest::from_bytes([id; 32])
}

/// Returns a segment in which each message is one byte: its sequence number.
fn frame(sequences: Range<u64>, now: WallTime) -> Bytes {
    let mut out = BytesMut::new();
    let mut writer = SegmentWriter::begin(&mut out, sequences.start, now);
    for sequence in sequences {
        let pushed: Result<(), DatumTooLarge> = writer.push(&mut out, |out| {
            out.extend_from_slice(&[sequence as u8]);
            Ok(())
        });
        pushed.unwrap();
    }
    writer.seal(&mut out);
    out.freeze()
}

/// Pushes segment `n`, which has ten messages and is sent at second `n`, for each `n` in `numbers`.
fn fill(buffer: &mut Buffer, numbers: Range<u64>) {
    for n in numbers {
        buffer.push(RetainedSegment {
            first: n * 10,
            count: 10,
            head: frame(n * 10..n * 10 + 10, at(n)),
            tail: None,
        });
    }
}

/// An event as a consumer observes it.
#[derive(Debug, PartialEq, Eq)]
enum Observed {
    Messages(Vec<u64>),
    Missing(u64),
    Run(ProducerPosition),
    Live,
}

/// Decodes `frames` like a consumer that expects sequence number `next`.
fn observe(frames: Vec<Bytes>, next: u64, has_criteria: bool) -> Vec<Observed> {
    let (mut buffer, mut progress) = (FrameBuffer::new(FRAME_LEN_MAX), Progress::new(next));
    frames.into_iter().for_each(|frame| buffer.push(frame));
    let mut observed = Vec::new();
    while let Some(frame) = buffer.next_frame().unwrap() {
        let (missing, item) = match parse_marker(&frame).unwrap() {
            Some((first, Marker::Until { end, is_live })) => (
                progress.skip(first, end).unwrap(),
                is_live.then_some(Observed::Live),
            ),
            Some((
                _,
                Marker::Run {
                    position: producer_position,
                    missing,
                    ..
                },
            )) => {
                progress = Progress::new(producer_position.next);
                (missing, Some(Observed::Run(producer_position)))
            }
            Some((_, Marker::State { .. })) => panic!("a replay contains no state"),
            None => {
                let mut segment = match has_criteria {
                    true => Segment::parse_selected(frame).unwrap(),
                    false => Segment::parse(frame).unwrap(),
                };
                let missing = progress.advance_over(&segment).unwrap();
                let messages = std::iter::from_fn(|| segment.take()).map(|(n, _)| n);
                (missing, Some(Observed::Messages(messages.collect())))
            }
        };
        observed.extend((missing > 0).then_some(Observed::Missing(missing)));
        observed.extend(item);
    }
    observed
}

fn messages(sequences: impl IntoIterator<Item = u64>) -> Observed {
    Observed::Messages(sequences.into_iter().collect())
}

/// Creates a replay in run `current`. With criteria, it selects the multiples of seven.
fn replay(origin: impl Into<Origin>, current: u8, has_criteria: bool) -> Replay {
    Replay::new(
        origin.into(),
        instance(current),
        schema(0),
        has_criteria.then(|| Criteria::field("").is(0_u64)),
        |_, message| Some(message[0] % 7 == 0),
    )
}

#[test]
fn the_limits_apply_to_new_consumers_but_not_to_resuming_ones() {
    let limits = History::last(25).within(Duration::from_secs(10));
    let mut buffer = Buffer::new(limits, RETAINED_MIN);
    fill(&mut buffer, 0..10);
    for (start_at, now, first) in [
        (StartAt::Now, 9, 100),
        (StartAt::Last(5), 9, 95),
        (StartAt::Last(50), 9, 75),
        (StartAt::Oldest, 9, 75),
        (StartAt::Oldest, 19, 90),
        (StartAt::Oldest, 20, 100),
        (StartAt::At(producer_position(0, 3)), 20, 3),
        (StartAt::At(producer_position(0, 500)), 9, 100),
        (StartAt::At(producer_position(1, 3)), 9, 75),
    ] {
        let adapted = start_at.within_run(instance(0));
        assert_eq!(buffer.first(&adapted, 100, at(now)), first, "{start_at:?}");
    }
}

#[test]
fn messages_are_not_evicted_before_every_follower_has_processed_them() {
    let mut buffer = Buffer::new(History::last(10), 0);
    buffer.add_follower(Follower::Fold);
    fill(&mut buffer, 0..5);
    assert_eq!(
        (buffer.messages(), buffer.backlog_max()),
        (50, buffer.bytes())
    );
    let (segments, end) = buffer.unprocessed(Follower::Fold, 1).unwrap();
    assert_eq!((segments.len(), end), (1, 10));
    buffer.processed(Follower::Fold, end);
    assert!(!buffer.has_from(9) && buffer.has_from(10));
    buffer.remove_follower(Follower::Fold);
    fill(&mut buffer, 5..6);
    assert_eq!((buffer.messages(), buffer.backlog_max()), (10, 0));
}

/// Reads one segment from memory.
fn read_one(cursor: &mut Cursor, buffer: &Buffer, frames: &mut Vec<Bytes>) -> CatchUp {
    let Source::Memory(from) = cursor.source(buffer) else {
        panic!("{cursor:?} does not read from memory");
    };
    let (messages, next) = buffer.read(from, 1, frames);
    cursor.advance(buffer, messages, next)
}

fn a_late_consumer_reads_the_whole_history(mut buffer: Buffer) {
    fill(&mut buffer, 0..3);
    let (mut cursor, mut frames) = (Cursor::new(5), Vec::new());
    while read_one(&mut cursor, &buffer, &mut frames) == CatchUp::Behind {}
    assert_eq!(
        observe(frames, 5, false),
        [messages(5..10), messages(10..20), messages(20..30)]
    );
}

#[test]
fn a_late_consumer_joins_the_live_queue_after_the_last_retained_message() {
    a_late_consumer_reads_the_whole_history(Buffer::new(History::last(100), 0));
}

#[cfg(feature = "testing")]
#[test]
fn deliberate_bugs_are_detected() {
    use smalti_base::Mutant;
    let detected_by: [(Mutant, fn(Buffer)); 1] = [(
        Mutant::JoinsQueueBeforeCaughtUp,
        a_late_consumer_reads_the_whole_history,
    )];
    smalti_base::assert_noticed(&detected_by, |mutant| {
        let mut buffer = Buffer::new(History::last(100), 0);
        buffer.mutant = Some(mutant);
        buffer
    });
}

#[test]
fn a_leaving_consumer_ends_instead_of_joining_the_live_queue() {
    let mut buffer = Buffer::new(History::last(100), 0);
    fill(&mut buffer, 0..1);
    let mut cursor = Cursor::new(0);
    cursor.finish(10);
    let status = read_one(&mut cursor, &buffer, &mut Vec::new());
    assert_eq!(status, CatchUp::Behind);
    fill(&mut buffer, 1..2);
    assert_eq!(cursor.source(&buffer), Source::End);
}

#[test]
fn a_cursor_reads_from_disk_only_after_the_messages_have_left_memory() {
    let mut buffer = Buffer::new(History::durable("test"), 0);
    buffer.add_follower(Follower::Disk);
    fill(&mut buffer, 0..2);
    let mut cursor = Cursor::new(5);
    // The files have been opened and contain 100 messages of earlier runs.
    cursor.shift(buffer.set_base(100));
    assert_eq!(cursor.source(&buffer), Source::Memory(5));
    buffer.processed(Follower::Disk, 10);
    assert_eq!(cursor.source(&buffer), Source::Disk(105));
    cursor.seek(110);
    assert_eq!(cursor.source(&buffer), Source::Memory(10));
}

#[test]
fn filtered_messages_are_not_missing_but_evicted_messages_are() {
    let mut replay = replay(producer_position(0, 0), 0, true);
    let mut frames = vec![frame(0..10, at(0)), frame(20..30, at(0))];
    assert_eq!(
        replay.convert_buffered(None, 0, Some(30), 20, &mut frames),
        4
    );
    assert_eq!(
        observe(frames, 0, true),
        [
            messages([0, 7]),
            Observed::Missing(10),
            messages([21, 28]),
            Observed::Live
        ]
    );
}

#[test]
fn every_corrupted_byte_of_a_record_is_detected() {
    let frame = frame(0..3, at(0));
    let mut record = BytesMut::new();
    let chunks = [frame.slice(..9), frame.slice(9..)];
    Record::encode(7, (instance(1), 5), &chunks, &mut record);
    let record = record.freeze();
    assert_eq!(Record::decode_len(7, &record), Some(record.len()));
    assert_eq!(Record::decode(7, &record).unwrap().frame, frame);
    assert_eq!(Record::decode_len(8, &record), None, "the record has moved");
    for position in 0..record.len() {
        let mut corrupt = record.to_vec();
        corrupt[position] ^= 1;
        let has_len = Record::decode_len(7, &corrupt).is_some();
        assert_eq!(has_len, position >= Record::PREFIX_LEN);
        assert_eq!(Record::decode(7, &corrupt.into()), None);
        assert_eq!(Record::decode(7, &record.slice(..position)), None);
    }
}

/// A durable history whose files are lists of records, indexed by their number.
#[derive(Default)]
struct Stored {
    index: Index,
    files: Vec<Vec<Record>>,
}

impl Stored {
    fn write(&mut self, mut records: BytesMut) {
        while !records.is_empty() {
            let position = self.index.last_file().unwrap().len;
            let len = Record::decode_len(position, &records).unwrap();
            let record = Record::decode(position, &records.split_to(len).freeze());
            self.files.last_mut().unwrap().push(record.unwrap());
            self.index.set_last_len(position + len as u64);
        }
    }

    fn write_segment(&mut self, sequences: Range<u64>) {
        self.write(self.index.records(&[vec![frame(sequences, at(0))]]));
    }

    fn begin_file(&mut self) {
        let records = self.index.begin_file(self.files.len() as u64, at(0));
        self.files.push(Vec::new());
        self.write(records);
    }

    fn begin_run(&mut self, run: u8, type_id: u8) {
        assert!(self.index.begin_run(instance(run), schema(type_id)));
        if self.files.is_empty() {
            self.begin_file();
        } else {
            self.write(self.index.run_records(at(0)));
        }
    }

    fn append(&mut self, sequences: Range<u64>) {
        self.index.appended(sequences.end, at(0));
        self.write_segment(sequences);
    }

    /// Returns a history with the runs 0 and 1 in file 0, and the runs 1 and 2 in file 1.
    fn with_three_runs() -> Self {
        let mut stored = Self::default();
        stored.begin_run(0, 0);
        stored.append(0..10);
        stored.begin_run(1, 0);
        stored.append(0..5);
        stored.begin_file();
        stored.append(5..8);
        stored.begin_run(2, 0);
        stored.append(0..4);
        stored
    }

    /// Returns the events that a consumer observes if it subscribes with `start_at` and reads to
    /// the end.
    fn subscribe(&self, start_at: StartAt, current: u8) -> (ProducerPosition, Vec<Observed>) {
        let (index, limits) = (&self.index, History::durable("test"));
        let mut offset = index.start_at(&start_at, &limits, index.end(), at(0));
        let origin = index.origin(&start_at, offset).unwrap();
        let (mut replay, mut frames) = (replay(origin, current, false), Vec::new());
        while offset < index.end() {
            let mut scan = Scan::new(index, offset);
            for record in &self.files[index.file_at(offset).unwrap().number as usize] {
                if scan.push(record) != ScanStep::Continue {
                    break;
                }
            }
            (_, offset) = replay.push_stored(offset, scan.finish(), &mut frames);
        }
        (
            origin.position,
            observe(frames, origin.position.next, false),
        )
    }
}

#[test]
fn a_replay_announces_each_run_once() {
    let (start, observed) = Stored::with_three_runs().subscribe(StartAt::Last(15), 2);
    assert_eq!(start, producer_position(0, 7));
    assert_eq!(
        observed,
        [
            Observed::Run(producer_position(0, 7)),
            messages(7..10),
            Observed::Run(producer_position(1, 0)),
            messages(0..5),
            messages(5..8),
            Observed::Run(producer_position(2, 0)),
            messages(0..4),
        ]
    );
}

#[test]
fn a_position_among_messages_lost_in_a_crash_resumes_at_the_next_run() {
    let stored = Stored::with_three_runs();
    assert_eq!(
        stored.subscribe(StartAt::At(producer_position(1, 20)), 2),
        (
            producer_position(1, 20),
            vec![Observed::Run(producer_position(2, 0)), messages(0..4)]
        )
    );
}

#[test]
fn expired_messages_of_earlier_runs_are_reported_as_missing() {
    let mut stored = Stored::with_three_runs();
    let limits = |messages| History::durable("test").max_messages(messages);
    assert_eq!(stored.index.expired_file(&limits(8), at(0)), None);
    assert_eq!(stored.index.expired_file(&limits(7), at(0)), Some(0));
    assert_eq!(stored.index.remove_oldest_file(), Some(1));
    assert_eq!(stored.index.expired_file(&limits(1), at(0)), None);
    let (start, observed) = stored.subscribe(StartAt::At(producer_position(0, 6)), 2);
    assert_eq!(start, producer_position(0, 6));
    assert_eq!(
        observed[..3],
        [
            Observed::Missing(9),
            Observed::Run(producer_position(1, 5)),
            messages(5..8)
        ]
    );
}

#[test]
fn messages_that_were_written_again_after_a_failure_are_replayed_once() {
    let mut stored = Stored::default();
    stored.begin_run(0, 0);
    stored.append(0..5);
    // The write reached the disk but was reported as failed.
    stored.write_segment(5..8);
    stored.begin_file();
    stored.append(5..9);
    let (_, observed) = stored.subscribe(StartAt::Oldest, 0);
    assert_eq!(observed, [messages(0..5), messages(5..9)]);
}

#[test]
fn a_run_with_an_unknown_type_is_reported_as_missing() {
    let mut stored = Stored::default();
    stored.begin_run(0, 1);
    stored.append(0..5);
    stored.begin_run(1, 0);
    stored.append(0..2);
    let (_, observed) = stored.subscribe(StartAt::Oldest, 1);
    assert_eq!(
        observed,
        [
            Observed::Missing(5),
            Observed::Run(producer_position(1, 0)),
            messages(0..2)
        ]
    );
}

#[test]
fn recovery_rebuilds_the_index_from_the_records() {
    let stored = Stored::with_three_runs();
    let mut index = Index::default();
    for (number, file) in (0..).zip(&stored.files) {
        index.load_file(number, 0, &file[0]);
    }
    for record in &stored.files[1] {
        index.load_record(record);
    }
    assert_eq!((index.first(), index.base(), index.end()), (0, 18, 22));
    for offset in 0..22 {
        assert_eq!(index.run_at(offset), stored.index.run_at(offset));
    }
}

#[test]
fn a_run_whose_tables_are_lost_is_reported_as_missing() {
    let mut stored = Stored::default();
    stored.begin_run(0, 0);
    stored.append(0..2);
    stored.begin_run(1, 0);
    stored.append(0..5);
    stored.files[0].drain(3..5);
    let len = stored.index.bytes();
    stored.index = Index::default();
    stored.index.load_file(0, len, &stored.files[0][0]);
    for record in &stored.files[0] {
        stored.index.load_record(record);
    }
    stored.begin_run(2, 0);
    stored.append(0..1);
    let (_, observed) = stored.subscribe(StartAt::Oldest, 2);
    let next_run = Observed::Run(producer_position(2, 0));
    assert_eq!(
        observed[1..],
        [
            messages(0..2),
            Observed::Missing(5),
            next_run,
            messages(0..1)
        ]
    );
}

#[test]
fn a_message_whose_criteria_cannot_be_evaluated_is_reported_as_missing() {
    let mut replay = Replay::new(
        producer_position(0, 0).into(),
        instance(0),
        schema(0),
        Some(Criteria::field("").is(0_u64)),
        |_, message| (![0, 4, 9].contains(&message[0])).then_some(message[0] % 2 == 0),
    );
    let mut frames = vec![frame(0..10, at(0))];
    assert_eq!(replay.convert_buffered(None, 0, None, 10, &mut frames), 3);
    let missing = || Observed::Missing(1);
    assert_eq!(
        observe(frames, 0, true),
        [
            missing(),
            messages([2]),
            missing(),
            messages([6, 8]),
            missing()
        ]
    );
}
