//! Tests the queue between the senders and the writers.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::BytesMut;
use proptest::prelude::*;
use smalti_base::wire::FrameBuffer;

use super::*;
use crate::datum::{DecodeError, EncodeError};
use crate::streams::criteria::Fields;
use crate::streams::history::BLOCK_LEN;
use crate::streams::segment::{DATUM_LEN_MAX, FRAME_LEN_MAX, Progress, Segment};
use crate::streams::slow_consumers::QUEUE_LIMIT;

fn online(messages: usize) -> TestProducer {
    TestProducer::online(buffered(messages))
}

/// Takes all messages that are queued for `id`, with their sequence numbers.
fn take(producer: &mut TestProducer, id: SubscriptionId) -> Vec<(u64, Bytes)> {
    let mut messages = Vec::new();
    let mut frames = Vec::new();
    while let Poll::Ready(NextBatch::Segments(_)) = producer.poll_take(id, &mut frames) {
        let mut buffer = FrameBuffer::new(FRAME_LEN_MAX);
        frames.drain(..).for_each(|frame| buffer.push(frame));
        while let Some(frame) = buffer.next_frame().unwrap() {
            let mut segment = Segment::parse(frame).unwrap();
            messages.extend(std::iter::from_fn(|| segment.take()));
        }
    }
    messages
}

#[test]
fn messages_are_encoded_once_for_all_consumers() {
    struct Counting(Arc<AtomicUsize>);
    impl Datum for Counting {
        fn schema() -> Digest {
            Digest::of("counting", &[])
        }
        fn encode(&self, out: &mut BytesMut) -> Result<(), EncodeError> {
            self.0.fetch_add(1, Ordering::Relaxed);
            out.extend_from_slice(b"x");
            Ok(())
        }
        fn decode(_: Bytes) -> Result<Self, DecodeError> {
            Ok(Self(Arc::default()))
        }
    }
    let encoded = Arc::new(AtomicUsize::new(0));
    let mut producer = online(1_000);
    (0..4).for_each(|n| assert_eq!(producer.subscribe(id(n), None), 0));
    for _ in 0..100 {
        producer
            .send(&Counting(encoded.clone()), SendMode::CanWait)
            .unwrap();
    }
    let first = take(&mut producer, id(0));
    assert_eq!(first.len(), 100);
    for n in 1..4 {
        let other = take(&mut producer, id(n));
        assert_eq!(other, first);
        // The subscriptions share the same memory.
        assert_eq!(other[0].1.as_ptr(), first[0].1.as_ptr());
    }
    assert_eq!(encoded.load(Ordering::Relaxed), 100);
}

#[test]
fn unreferenced_blocks_are_reused() {
    let mut producer = online(1_000);
    producer.subscribe(id(0), None);
    let mut send = |byte| {
        producer.push(vec![byte; 10_000]).unwrap();
        let mut frames = Vec::new();
        assert!(producer.poll_take(id(0), &mut frames).is_ready());
        frames.remove(0)
    };
    let held = send(1);
    // The extra allocations prevent the allocator from returning the same memory by chance.
    let mut addresses = BTreeSet::new();
    let mut others = Vec::new();
    for _ in 0..1_000 {
        addresses.insert(send(2).as_ptr());
        others.push(Vec::<u8>::with_capacity(BLOCK_LEN));
    }
    assert!(addresses.len() < 400, "{} places", addresses.len());
    assert!(
        held.ends_with(&[1; 10_000]),
        "a referenced block was overwritten"
    );
}

#[test]
fn an_idle_writer_is_woken_once_for_many_messages() {
    let mut producer = online(1_000);
    producer.subscribe(id(0), None);
    let mut frames = Vec::new();
    assert!(producer.poll_take(id(0), &mut frames).is_pending());
    (0..100).for_each(|_| producer.push("x").unwrap());
    assert_eq!(producer.machine.take_woken(), [TestTask::Writer(id(0))]);
    assert_eq!(take(&mut producer, id(0)).len(), 100);
}

#[test]
fn senders_wait_only_while_every_buffer_is_full() {
    let mut producer = online(3);
    producer.subscribe(id(0), None);
    producer.subscribe(id(1), None);
    (0..3).for_each(|_| producer.push("x").unwrap());
    assert!(matches!(producer.push("x"), Err(PushError::Full)));
    assert!(producer.poll_room().is_pending());
    assert_eq!(take(&mut producer, id(0)).len(), 3);
    assert_eq!(producer.machine.take_woken(), [TestTask::Sender]);
    (0..3).for_each(|_| producer.push("x").unwrap());
    assert!(matches!(producer.push("x"), Err(PushError::Full)));
    assert_eq!(take(&mut producer, id(1)).len(), 6);
}

#[test]
fn a_buffer_is_full_at_a_quarter_of_the_limit() {
    let mut producer = online(1_000);
    producer.subscribe(id(0), None);
    let long = Bytes::from(vec![7; QUEUE_LIMIT / 16]);
    (0..4).for_each(|_| producer.push(long.clone()).unwrap());
    assert!(matches!(producer.push(long), Err(PushError::Full)));
    assert_eq!(take(&mut producer, id(0)).len(), 4);
}

#[test]
fn messages_without_consumers_are_refused_offline_and_dropped_online() {
    let mut producer = TestProducer::new(buffered(10));
    assert!(matches!(producer.push("x"), Err(PushError::Offline)));
    producer.machine.set_online(true);
    (0..100).for_each(|_| producer.push("x").unwrap());
    // The first sequence number of a later consumer reflects the earlier messages.
    assert_eq!(producer.subscribe(id(0), None), 100);
    producer.push("y").unwrap();
    assert_eq!(
        take(&mut producer, id(0)),
        [(100, Bytes::from_static(b"y"))]
    );
}

#[test]
fn queued_messages_can_be_taken_after_closing() {
    let mut producer = online(10);
    producer.subscribe(id(0), None);
    producer.push("x").unwrap();
    producer.handle(Input::Retire);
    assert!(matches!(producer.push("y"), Err(PushError::Closed)));
    let mut frames = Vec::new();
    assert_eq!(
        producer.poll_take(id(0), &mut frames),
        Poll::Ready(NextBatch::Segments(1))
    );
    assert_eq!(
        producer.poll_take(id(0), &mut frames),
        Poll::Ready(NextBatch::End)
    );
}

#[test]
fn a_removed_subscription_does_not_end_cleanly() {
    let mut producer = online(10);
    producer.subscribe(id(0), None);
    producer.push("x").unwrap();
    producer.handle(Input::Retire);
    producer.unsubscribe(id(0));
    let mut frames = Vec::new();
    assert!(producer.poll_take(id(0), &mut frames).is_pending());
    assert!(frames.is_empty());
}

#[test]
fn a_message_that_cannot_be_encoded_leaves_no_trace() {
    let mut producer = online(10);
    producer.subscribe(id(0), None);
    for _ in 0..2 {
        let too_long = producer.push(vec![0; DATUM_LEN_MAX + 1]);
        assert!(matches!(too_long, Err(PushError::TooLarge(_))));
        producer.push("x").unwrap();
    }
    let sequences: Vec<u64> = take(&mut producer, id(0))
        .into_iter()
        .map(|(n, _)| n)
        .collect();
    assert_eq!(sequences, [0, 1]);
}

/// A message whose encoder fails and leaves the buffer modified.
enum FaultyMessage {
    Appends,
    Truncates,
}

impl Datum for FaultyMessage {
    fn schema() -> Digest {
        Digest::of("bomb", &[])
    }
    fn encode(&self, out: &mut BytesMut) -> Result<(), EncodeError> {
        match self {
            Self::Appends => {
                out.extend_from_slice(b"junk");
                panic!("an encoding has a bug");
            }
            Self::Truncates => {
                out.clear();
                Ok(())
            }
        }
    }
    fn decode(_: Bytes) -> Result<Self, DecodeError> {
        Ok(Self::Truncates)
    }
}

fn push_that_panics(producer: &mut TestProducer, faulty: &FaultyMessage) {
    let pushed = catch_unwind(AssertUnwindSafe(|| {
        producer.send(faulty, SendMode::CanWait)
    }));
    assert!(pushed.is_err());
}

#[test]
fn a_panicking_encoder_does_not_affect_other_messages() {
    let mut producer = online(10);
    producer.subscribe(id(0), None);
    // The encoder panics at the start of a segment and in the middle of one. After a panic at the
    // start, the test covers both a take and a push as the next operation.
    push_that_panics(&mut producer, &FaultyMessage::Appends);
    assert_eq!(take(&mut producer, id(0)), []);
    push_that_panics(&mut producer, &FaultyMessage::Appends);
    producer.push("one").unwrap();
    push_that_panics(&mut producer, &FaultyMessage::Appends);
    producer.push("two").unwrap();
    push_that_panics(&mut producer, &FaultyMessage::Appends);
    let expected = [
        (0, Bytes::from_static(b"one")),
        (1, Bytes::from_static(b"two")),
    ];
    assert_eq!(take(&mut producer, id(0)), expected);
    assert_eq!(producer.machine.queue.all.messages(), 0);
}

#[test]
fn a_truncating_encoder_causes_a_gap_but_no_corruption() {
    for pushes_between in [0, 1] {
        let mut producer = online(10);
        producer.subscribe(id(0), None);
        producer.push("lost").unwrap();
        push_that_panics(&mut producer, &FaultyMessage::Truncates);
        (0..pushes_between).for_each(|_| producer.push("x").unwrap());
        let taken = take(&mut producer, id(0));
        assert_eq!(taken.len(), pushes_between);
        producer.push("y").unwrap();
        let next = 1 + pushes_between as u64;
        assert_eq!(
            take(&mut producer, id(0)),
            [(next, Bytes::from_static(b"y"))]
        );
    }
}

#[derive(Clone, Debug)]
enum QueueStep {
    Push(usize),
    Take(u64),
    Subscribe(u64),
    Unsubscribe(u64),
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(smalti_base::by_tier(32, 256)))]

    /// Each subscription receives, in order, every message that was sent while it was subscribed.
    /// Senders wait exactly if every buffer is full.
    #[test]
    fn every_subscription_receives_all_messages_in_order(steps in prop::collection::vec(
        prop_oneof![
            6 => prop_oneof![0..100usize, 10_000..80_000usize].prop_map(QueueStep::Push),
            3 => (0..4u64).prop_map(QueueStep::Take),
            1 => (0..4u64).prop_map(QueueStep::Subscribe),
            1 => (0..4u64).prop_map(QueueStep::Unsubscribe),
        ],
        0..120,
    )) {
        let mut producer = online(16);
        let mut sent = 0;
        let mut positions: BTreeMap<u64, Progress> = BTreeMap::new();
        for step in steps {
            match step {
                QueueStep::Push(len) => {
                    let behind = positions.values().map(|position| sent - position.next()).min();
                    let pushed = producer.push(vec![sent as u8; len]);
                    prop_assert_eq!(pushed.is_ok(), behind.unwrap_or(0) < 16);
                    sent += u64::from(pushed.is_ok());
                }
                QueueStep::Take(n) => {
                    if let Some(position) = positions.get_mut(&n) {
                        for (sequence, message) in take(&mut producer, id(n)) {
                            prop_assert_eq!(position.advance(sequence, 1), Ok(0));
                            prop_assert!(message.iter().all(|byte| *byte == sequence as u8));
                        }
                        prop_assert_eq!(position.next(), sent);
                    }
                }
                QueueStep::Subscribe(n) => {
                    if let std::collections::btree_map::Entry::Vacant(vacant) = positions.entry(n) {
                        prop_assert_eq!(producer.subscribe(id(n), None), sent);
                        vacant.insert(Progress::new(sent));
                    }
                }
                QueueStep::Unsubscribe(n) => {
                    producer.unsubscribe(id(n));
                    positions.remove(&n);
                }
            }
        }
    }
}

fn prefix_filter(prefix: &str) -> Option<Criteria> {
    Some(Criteria::field("").starts_with(prefix))
}

type Messages = Vec<(u64, Bytes)>;
type Covered = Vec<(u64, u64)>;

/// Takes messages like [`take`] for a subscription with criteria, and also returns the range that
/// each segment covers.
fn take_selected(producer: &mut TestProducer, id: SubscriptionId) -> (Messages, Covered) {
    let mut messages = Vec::new();
    let mut covered = Vec::new();
    for mut segment in take_segments(producer, id) {
        covered.push((segment.first(), segment.end()));
        messages.extend(std::iter::from_fn(|| segment.take()));
    }
    (messages, covered)
}

/// Takes all segments that are queued for a subscription with criteria.
fn take_segments(producer: &mut TestProducer, id: SubscriptionId) -> Vec<Segment> {
    let mut segments = Vec::new();
    let mut frames = Vec::new();
    while let Poll::Ready(NextBatch::Segments(_)) = producer.poll_take(id, &mut frames) {
        let mut buffer = FrameBuffer::new(FRAME_LEN_MAX);
        frames.drain(..).for_each(|frame| buffer.push(frame));
        while let Some(frame) = buffer.next_frame().unwrap() {
            segments.push(Segment::parse_selected(frame).unwrap());
        }
    }
    segments
}

#[test]
fn filtered_messages_leave_no_gap() {
    let mut producer = online(1_000);
    producer.subscribe(id(0), prefix_filter("a"));
    for message in ["a0", "b1", "b2", "a3"] {
        producer.push(message).unwrap();
    }
    let chosen = |n: u64, message: &'static str| (n, Bytes::from_static(message.as_bytes()));
    let (messages, covered) = take_selected(&mut producer, id(0));
    assert_eq!(messages, [chosen(0, "a0"), chosen(3, "a3")]);
    assert_eq!(covered, [(0, 4)]);
    // A message that matches no criteria is not queued and wakes no writer.
    let mut frames = Vec::new();
    assert!(producer.poll_take(id(0), &mut frames).is_pending());
    (4..2_000).for_each(|_| producer.push("b").unwrap());
    assert_eq!(producer.machine.take_woken(), []);
    // A later consumer shares the subsequent segments.
    assert_eq!(producer.subscribe(id(1), prefix_filter("a")), 2_000);
    producer.push("a2000").unwrap();
    assert_eq!(producer.machine.take_woken(), [TestTask::Writer(id(0))]);
    for n in 0..2 {
        let (messages, covered) = take_selected(&mut producer, id(n));
        assert_eq!(messages, [chosen(2_000, "a2000")]);
        // The segment starts at 4, the position of the first consumer. If the segment started any
        // later, that consumer would see a gap.
        assert_eq!(covered, [(4, 2_001)]);
    }
}

proptest! {
    /// While subscriptions join and leave a shared send queue, none of them sees a gap or misses a
    /// matching message.
    #[test]
    fn joining_a_shared_send_queue_causes_no_gap_for_other_subscriptions(steps in prop::collection::vec(
        prop_oneof![
            6 => (0..3usize).prop_map(QueueStep::Push),
            3 => (0..3u64).prop_map(QueueStep::Take),
            2 => (0..3u64).prop_map(QueueStep::Subscribe),
            1 => (0..3u64).prop_map(QueueStep::Unsubscribe),
        ],
        0..120,
    )) {
        let mut producer = online(1_000);
        let mut sent = 0;
        let mut chosen = Vec::new();
        let mut positions: BTreeMap<u64, (Progress, u64)> = BTreeMap::new();
        for step in steps {
            match step {
                QueueStep::Push(n) => {
                    let is_chosen = n == 0;
                    producer.push(if is_chosen { "a" } else { "b" }).unwrap();
                    chosen.extend(is_chosen.then_some(sent));
                    sent += 1;
                }
                QueueStep::Take(n) => {
                    if let Some((position, from)) = positions.get_mut(&n) {
                        let mut taken = Vec::new();
                        for mut segment in take_segments(&mut producer, id(n)) {
                            prop_assert_eq!(position.advance_over(&segment), Ok(0));
                            taken.extend(std::iter::from_fn(|| segment.take()).map(|(n, _)| n));
                        }
                        let due: Vec<u64> = chosen.iter().copied().filter(|n| n >= from).collect();
                        prop_assert_eq!(taken, due);
                        *from = sent;
                    }
                }
                QueueStep::Subscribe(n) => {
                    if let std::collections::btree_map::Entry::Vacant(vacant) = positions.entry(n) {
                        prop_assert_eq!(producer.subscribe(id(n), prefix_filter("a")), sent);
                        vacant.insert((Progress::new(sent), sent));
                    }
                }
                QueueStep::Unsubscribe(n) => {
                    producer.unsubscribe(id(n));
                    positions.remove(&n);
                }
            }
        }
    }
}

#[test]
fn a_message_is_encoded_once_if_any_criteria_match_and_otherwise_never() {
    struct Counting(Arc<AtomicUsize>, u64);
    impl Datum for Counting {
        fn schema() -> Digest {
            Digest::of("counting", &[])
        }
        fn encode(&self, out: &mut BytesMut) -> Result<(), EncodeError> {
            self.0.fetch_add(1, Ordering::Relaxed);
            out.extend_from_slice(&self.1.to_le_bytes());
            Ok(())
        }
        fn decode(_: Bytes) -> Result<Self, DecodeError> {
            Ok(Self(Arc::default(), 0))
        }
        fn visit_fields(&self, fields: &mut Fields<'_>) {
            fields.serialize(&self.1);
        }
    }
    let mut producer = online(1_000);
    producer.subscribe(id(0), Some(Criteria::field("").below(10)));
    producer.subscribe(id(1), Some(Criteria::field("").below(5)));
    let encoded = Arc::new(AtomicUsize::new(0));
    for n in 0..100 {
        let message = Counting(encoded.clone(), n);
        producer.send(&message, SendMode::CanWait).unwrap();
    }
    assert_eq!(encoded.load(Ordering::Relaxed), 10);
    assert_eq!(take_selected(&mut producer, id(0)).0.len(), 10);
    assert_eq!(take_selected(&mut producer, id(1)).0.len(), 5);
}

#[test]
fn the_limit_evicts_a_subscription_only_if_it_holds_back_another_one() {
    let mut producer = TestProducer::online(Config {
        queue_limit: 10_000,
        ..buffered(1_000)
    });
    producer.subscribe(id(0), prefix_filter("a"));
    producer.subscribe(id(1), prefix_filter("b"));
    let long = "a".repeat(1_000);
    while producer.push(long.clone()).is_ok() {}
    assert_eq!(producer.outputs(), [], "the other topic is idle");

    producer
        .send(&Raw("b".into()), SendMode::HasWaited)
        .unwrap();
    assert!(matches!(producer.push("b"), Err(PushError::Full)));
    assert_eq!(take_selected(&mut producer, id(1)).0.len(), 1);
    producer.push("b").unwrap();
    let disconnect = Output::Disconnect(id(0), CloseCode::STREAM_TOO_SLOW);
    assert_eq!(producer.outputs(), [Output::Evicted(peer(0)), disconnect]);
}

#[test]
fn a_leaving_subscription_receives_its_queued_messages_and_ends() {
    let mut producer = online(10);
    producer.subscribe(id(0), None);
    producer.subscribe(id(1), None);
    producer.push("x").unwrap();
    producer.handle(Input::Leave(id(0)));
    producer.push("y").unwrap();
    assert_eq!(take(&mut producer, id(0)), [(0, Bytes::from_static(b"x"))]);
    let mut frames = Vec::new();
    assert_eq!(
        producer.poll_take(id(0), &mut frames),
        Poll::Ready(NextBatch::End)
    );
    // A finished subscription can be removed after the others have advanced beyond its end.
    assert_eq!(take(&mut producer, id(1)).len(), 2);
    assert_eq!(take(&mut producer, id(0)), []);
    producer.unsubscribe(id(0));
    // The last active subscription leaves, and a new one joins.
    assert!(producer.poll_take(id(1), &mut frames).is_pending());
    producer.handle(Input::Leave(id(1)));
    assert_eq!(producer.machine.take_woken(), [TestTask::Writer(id(1))]);
    producer.push("to nobody").unwrap();
    assert_eq!(producer.subscribe(id(2), None), 3);
    producer.push("z").unwrap();
    producer.unsubscribe(id(1));
    assert_eq!(take(&mut producer, id(2)), [(3, Bytes::from_static(b"z"))]);
}

#[test]
fn large_messages_are_sent_without_a_copy() {
    let mut producer = online(10);
    producer.subscribe(id(0), None);
    producer.subscribe(id(1), prefix_filter(""));
    let long = Bytes::from(vec![7; ZERO_COPY_LEN_MIN]);
    producer.push("short").unwrap();
    producer.push(long.clone()).unwrap();
    for n in 0..2 {
        let mut frames = Vec::new();
        let taken = producer.poll_take(id(n), &mut frames);
        assert_eq!(taken, Poll::Ready(NextBatch::Segments(2)));
        assert_eq!(frames.len(), 2);
        assert_eq!(frames[1].as_ptr(), long.as_ptr());
    }
}

fn undelivered(producer: &mut TestProducer) -> Vec<Bytes> {
    let next = || match producer.machine.poll_undelivered(&TestTask::Sink) {
        Poll::Ready(message) => message,
        Poll::Pending => None,
    };
    std::iter::from_fn(next).collect()
}

#[test]
fn undelivered_messages_are_collected_if_enabled() {
    let mut producer = TestProducer::online(Config {
        collects_undelivered: true,
        ..buffered(4)
    });
    producer.push("before").unwrap();
    producer.subscribe(id(0), prefix_filter("a"));
    producer.subscribe(id(1), prefix_filter("ab"));
    for message in ["a1", "ab", "c"] {
        producer.push(message).unwrap();
    }
    assert_eq!(undelivered(&mut producer), ["before", "c"]);
    // A message is not undelivered if another subscription has taken it or can still take it.
    assert_eq!(take_selected(&mut producer, id(1)).0.len(), 1);
    producer.push("abc").unwrap();
    producer.machine.take_woken();
    producer.unsubscribe(id(0));
    assert_eq!(producer.machine.take_woken(), [TestTask::Sink]);
    assert_eq!(undelivered(&mut producer), ["a1"]);
    producer.unsubscribe(id(1));
    assert_eq!(undelivered(&mut producer), ["abc"]);
    // Undelivered messages count towards the capacity.
    for message in ["1", "2", "3", "4"] {
        producer.push(message).unwrap();
    }
    assert!(matches!(producer.push("5"), Err(PushError::Full)));
    producer.handle(Input::Retire);
    assert_eq!(undelivered(&mut producer), ["1", "2", "3", "4"]);
    assert_eq!(
        producer.machine.poll_undelivered(&TestTask::Sink),
        Poll::Ready(None)
    );
}

#[test]
fn a_batch_is_enqueued_as_capacity_becomes_available() {
    let mut producer = online(100);
    producer.subscribe(id(1), None);
    let all: Vec<u32> = (0..250).collect();
    let mut left = all.into_iter();
    let mut push = |TestProducer { machine, clock }: &mut TestProducer| {
        machine.poll_push_many(HANDLE, &TestTask::Sender, &mut left, Datum::encode, clock)
    };
    assert!(push(&mut producer).is_pending());
    assert_eq!(take(&mut producer, id(1)).len(), 100);
    assert_eq!(producer.machine.take_woken(), [TestTask::Sender]);
    assert!(push(&mut producer).is_pending());
    assert_eq!(take(&mut producer, id(1)).len(), 100);
    assert!(push(&mut producer).is_ready());
    assert_eq!(take(&mut producer, id(1)).len(), 50);
}

#[test]
fn senders_wait_after_a_long_pause_until_the_connections_have_been_checked() {
    let mut producer = online(10);
    producer.subscribe(id(0), None);
    assert_eq!(take(&mut producer, id(0)), []);
    producer.clock.pauses = 1;
    for _ in 0..2 {
        assert!(matches!(producer.push("x"), Err(PushError::Offline)));
    }
    assert_eq!(producer.outputs(), [Output::CheckConnections]);
    let lost = Vec::new();
    producer.handle(Input::Resumed { pauses: 1, lost });
    producer.push("x").unwrap();
}
