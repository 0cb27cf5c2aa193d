use bytes::BytesMut;
use smalti_base::id::{Digest, StreamId};
use smalti_base::time::WallTime;
use smalti_base::wire::FrameBuffer;
use smalti_base::{Mutant, MutantTest};

use super::*;
use crate::streams::segment::{DatumTooLarge, FRAME_LEN_MAX, SEGMENT_LEN, Segment, SegmentWriter};
use crate::streams::{ConsumerNumber, StartAt, Subscribe};

/// Both ends of a subscription, connected by a transport without delay.
#[derive(Default)]
struct Ends {
    producer: Multiplexer,
    consumers: Demultiplexer,
    /// The number of bytes that the producer has written.
    written: usize,
}

fn request() -> SubscribeFrom {
    SubscribeFrom {
        subscribe: Subscribe {
            stream: StreamId::from("prices"),
            schema: Digest::from_bytes([1; 32]),
            consumer: ConsumerNumber(0),
            criteria: None,
            is_best_effort: false,
        },
        start_at: StartAt::Now,
        tickets: None,
    }
}

/// Returns a full segment with one message.
fn segment(sequence: u64) -> Bytes {
    let mut out = BytesMut::new();
    let mut writer = SegmentWriter::begin(&mut out, sequence, WallTime::default());
    let pushed = writer.push::<DatumTooLarge>(&mut out, |out| {
        out.extend_from_slice(&[0; SEGMENT_LEN]);
        Ok(())
    });
    pushed.unwrap();
    writer.seal(&mut out);
    out.freeze()
}

impl Ends {
    fn open<const N: usize>(&mut self) -> [ChannelId; N] {
        let ids = [(); N].map(|()| self.consumers.open(request(), None));
        self.exchange();
        ids
    }

    fn exchange(&mut self) {
        let mut frames = FrameBuffer::new(FRAME_LEN_MAX);
        for Transmission { recipients, chunks } in self.producer.next_round() {
            self.written += chunks.iter().map(Bytes::len).sum::<usize>();
            chunks.into_iter().for_each(|chunk| frames.push(chunk));
            recipients.iter().for_each(|id| self.producer.written(*id));
        }
        while let Some(frame) = frames.next_frame_in_chunks().unwrap() {
            self.consumers.receive(frame, drop).unwrap();
        }
        while let Some(request) = self.consumers.poll_request(WireVersion::LATEST) {
            self.producer.handle(&request).unwrap();
        }
    }

    /// Reads all segments of a channel, and returns their sequence numbers.
    fn read(&mut self, id: ChannelId) -> Vec<u64> {
        let sequence = |frame| match frame {
            ChannelFrame::Segment(frame) => Segment::parse(frame).unwrap().first(),
            ChannelFrame::Marker(..) => panic!("unexpected marker"),
        };
        std::iter::from_fn(|| self.consumers.take(id).map(sequence)).collect()
    }

    fn is_ready(&self, id: ChannelId) -> bool {
        self.producer.state(id).unwrap().is_ready()
    }
}

fn equal_batches_are_written_once(mut ends: Ends) {
    let [one, same, longer, other] = ends.open();
    let segments = [0, 1, 2].map(segment);
    ends.producer.push(one, segments[..1].to_vec());
    ends.producer.push(same, segments[..1].to_vec());
    ends.producer.push(longer, segments[..2].to_vec());
    ends.producer.push(other, segments[2..].to_vec());
    assert!(!ends.is_ready(one));
    ends.exchange();
    assert!(ends.is_ready(one));
    assert_eq!(
        ends.written / SEGMENT_LEN,
        4,
        "only equal batches are merged"
    );
    let read = [one, same, longer, other].map(|id| ends.read(id));
    assert_eq!(read, [vec![0], vec![0], vec![0, 1], vec![2]]);
}

fn a_slow_channel_is_paused_until_it_reads(mut ends: Ends) {
    let [slow, fast] = ends.open();
    let mut sent = 0;
    while ends.is_ready(slow) {
        assert!(ends.consumers.has_room(), "the other channel is blocked");
        ends.producer.push(slow, [segment(sent)]);
        ends.exchange();
        sent += 1;
    }
    assert!(ends.consumers.has_room() && ends.is_ready(fast));
    while !ends.is_ready(slow) {
        ends.consumers.take(slow).unwrap();
        ends.exchange();
    }
    assert_eq!(ends.read(slow).last(), Some(&(sent - 1)));
}

fn a_complete_stream_is_delivered_before_a_reset(mut ends: Ends) {
    let [complete, slow] = ends.open();
    ends.producer.push(complete, [segment(0)]);
    ends.producer.push(slow, [segment(0)]);
    ends.producer.end(complete, CloseCode::STREAM_ENDED);
    ends.producer.end(slow, CloseCode::STREAM_TOO_SLOW);
    assert_eq!(
        ends.producer.reset_code(),
        None,
        "a complete stream delays the reset"
    );
    ends.exchange();
    let first = ends.consumers.take(complete);
    let end = ends.consumers.take(slow);
    assert!(matches!(first, Some(ChannelFrame::Segment(_))));
    let too_slow = Marker::End(CloseCode::STREAM_TOO_SLOW);
    assert!(matches!(end, Some(ChannelFrame::Marker(_, it)) if it == too_slow));
    ends.consumers.close(complete);
    ends.exchange();
    assert_eq!(ends.producer.reset_code(), Some(CloseCode::STREAM_TOO_SLOW));
}

const DETECTED_BY: [MutantTest<Ends>; 3] = [
    (
        Mutant::DifferentBatchesMerged,
        equal_batches_are_written_once,
        "only equal batches are merged",
    ),
    (
        Mutant::SlowChannelNotPaused,
        a_slow_channel_is_paused_until_it_reads,
        "the other channel is blocked",
    ),
    (
        Mutant::FinishedChannelReset,
        a_complete_stream_is_delivered_before_a_reset,
        "a complete stream delays the reset",
    ),
];

#[test]
fn the_scripts_pass_without_mutants() {
    for (_, script, _) in DETECTED_BY {
        script(Ends::default());
    }
}

#[test]
fn the_scripts_detect_their_mutants() {
    smalti_base::assert_noticed(&DETECTED_BY, |mutant| {
        let mut ends = Ends::default();
        ends.producer.mutant = Some(mutant);
        ends.consumers.mutant = Some(mutant);
        ends
    });
}

#[test]
fn a_single_channel_uses_the_backpressure_of_the_transport() {
    let mut ends = Ends::default();
    let [id] = ends.open();
    while ends.consumers.has_room() {
        ends.producer.push(id, [segment(0)]);
        ends.exchange();
    }
    assert!(ends.is_ready(id));
    assert_eq!(ends.read(id).len(), FULL_LEN / SEGMENT_LEN);
    assert!(ends.consumers.has_room());
}

#[test]
fn a_producer_that_ignores_a_pause_cannot_exceed_the_buffer_limit() {
    let mut ends = Ends::default();
    let [slow, _] = ends.open();
    while ends.consumers.has_room() {
        assert!(ends.written < BUFFER_LEN_MAX);
        ends.producer.push(slow, [segment(0)]);
        ends.exchange();
    }
    ends.consumers.close(slow);
    assert!(ends.consumers.has_room());
}

#[test]
fn unsent_requests_and_unread_refusals_are_bounded() {
    let mut ends = Ends::default();
    let cancelled = ends.consumers.open(request(), None);
    ends.consumers.close(cancelled);
    assert!(!ends.consumers.has_requests());
    let open = |id| Request::Open(ChannelId(id), Box::new(request()));
    for id in 0..ENDED_MAX as u64 {
        assert!(ends.producer.has_room());
        ends.producer.handle(&open(id)).unwrap();
        ends.producer.end(ChannelId(id), CloseCode::STREAM_ENDED);
    }
    assert!(!ends.producer.has_room());
    ends.exchange();
    assert!(ends.producer.has_room());
    assert_eq!(ends.producer.handle(&open(7)), Err(ChannelReused));
}
