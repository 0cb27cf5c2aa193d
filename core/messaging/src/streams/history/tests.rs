use std::ops::Range;

use bytes::{Bytes, BytesMut};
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
    Live,
}

/// Decodes `frames` like a consumer that expects sequence number `next`.
fn observe(frames: Vec<Bytes>, next: u64, has_criteria: bool) -> Vec<Observed> {
    let mut buffer = FrameBuffer::new(FRAME_LEN_MAX);
    let mut progress = Progress::new(next);
    frames.into_iter().for_each(|frame| buffer.push(frame));
    let mut observed = Vec::new();
    while let Some(frame) = buffer.next_frame().unwrap() {
        let (missing, item) = match parse_marker(&frame).unwrap() {
            Some((first, Marker::Until { end, is_live })) => (
                progress.skip(first, end).unwrap(),
                is_live.then_some(Observed::Live),
            ),
            Some((_, other)) => panic!("a replay contains no {other:?}"),
            None => {
                let mut segment = if has_criteria {
                    Segment::parse_selected(frame).unwrap()
                } else {
                    Segment::parse(frame).unwrap()
                };
                let missing = progress.advance_over(&segment).unwrap();
                let messages = std::iter::from_fn(|| segment.take()).map(|(n, _)| n);
                (missing, Some(Observed::Messages(messages.collect())))
            }
        };
        if missing > 0 {
            observed.push(Observed::Missing(missing));
        }
        observed.extend(item);
    }
    observed
}

fn messages(sequences: impl IntoIterator<Item = u64>) -> Observed {
    Observed::Messages(sequences.into_iter().collect())
}

#[test]
fn the_limits_apply_to_new_consumers_but_not_to_resuming_ones() {
    let limits = HistoryLimits {
        age: Duration::from_secs(10),
        ..HistoryLimits::last(25)
    };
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
fn messages_are_not_evicted_before_the_fold_has_processed_them() {
    let mut buffer = Buffer::new(HistoryLimits::last(10), 0);
    buffer.attach_fold();
    fill(&mut buffer, 0..5);
    assert_eq!(
        (buffer.messages(), buffer.backlog()),
        (50, Some(buffer.bytes()))
    );
    let UnfoldedBatch { chunks, end } = buffer.unprocessed(1).unwrap();
    assert_eq!((chunks.len(), end), (1, 10));
    buffer.processed(end);
    assert!(!buffer.has_from(9) && buffer.has_from(10));
    buffer.detach_fold();
    fill(&mut buffer, 5..6);
    assert_eq!((buffer.messages(), buffer.backlog()), (10, None));
}

/// Reads one segment from memory.
fn read_one(cursor: &mut Cursor, buffer: &Buffer, frames: &mut Vec<Bytes>) -> CatchUp {
    let from = cursor.position().expect("the subscription has not ended");
    let (messages, next) = buffer.read(from, 1, frames);
    cursor.advance(buffer, messages, next)
}

fn a_late_consumer_reads_the_whole_history(mut buffer: Buffer) {
    fill(&mut buffer, 0..3);
    let mut cursor = Cursor::new(5);
    let mut frames = Vec::new();
    while read_one(&mut cursor, &buffer, &mut frames) == CatchUp::Behind {}
    assert_eq!(
        observe(frames, 5, false),
        [messages(5..10), messages(10..20), messages(20..30)],
        "the whole history is replayed"
    );
}

#[test]
fn a_late_consumer_joins_the_live_queue_after_the_last_retained_message() {
    a_late_consumer_reads_the_whole_history(Buffer::new(HistoryLimits::last(100), 0));
}

#[cfg(feature = "testing")]
#[test]
fn deliberate_bugs_are_detected() {
    use smalti_base::Mutant;
    let detected_by: [smalti_base::MutantTest<Buffer>; 1] = [(
        Mutant::JoinsQueueBeforeCaughtUp,
        a_late_consumer_reads_the_whole_history,
        "the whole history is replayed",
    )];
    smalti_base::assert_noticed(&detected_by, |mutant| {
        let mut buffer = Buffer::new(HistoryLimits::last(100), 0);
        buffer.mutant = Some(mutant);
        buffer
    });
}

#[test]
fn a_leaving_consumer_ends_instead_of_joining_the_live_queue() {
    let mut buffer = Buffer::new(HistoryLimits::last(100), 0);
    fill(&mut buffer, 0..1);
    let mut cursor = Cursor::new(0);
    cursor.finish(10);
    let status = read_one(&mut cursor, &buffer, &mut Vec::new());
    assert_eq!(status, CatchUp::Behind);
    fill(&mut buffer, 1..2);
    assert_eq!(cursor.position(), None);
}

#[test]
fn filtered_messages_are_not_missing_but_evicted_messages_are() {
    let mut replay = Replay::new(Some(Criteria::field("").is(0_u64)), |_, message| {
        Some(message[0] % 7 == 0)
    });
    let mut frames = vec![frame(0..10, at(0)), frame(20..30, at(0))];
    assert_eq!(replay.convert(0, Some(30), 20, &mut frames), 4);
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
fn a_message_whose_criteria_cannot_be_evaluated_is_reported_as_missing() {
    let mut replay = Replay::new(Some(Criteria::field("").is(0_u64)), |_, message| {
        (![0, 4, 9].contains(&message[0])).then_some(message[0] % 2 == 0)
    });
    let mut frames = vec![frame(0..10, at(0))];
    assert_eq!(replay.convert(0, None, 10, &mut frames), 3);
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
