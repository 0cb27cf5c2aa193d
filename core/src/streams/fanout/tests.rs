use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use proptest::prelude::*;
use smalti_base::wire::FrameBuffer;
use smalti_messaging::datum::{EncodeError, Raw};
use smalti_messaging::streams::history::BLOCK_LEN;
use smalti_messaging::streams::producer::Input;
use smalti_messaging::streams::segment::{FRAME_LEN_MAX, Progress, SEGMENT_LEN, Segment};
use smalti_messaging::streams::slow_consumers::QUEUE_LIMIT;

use super::*;
use crate::streams::wakes::counting_waker;

fn id(n: u64) -> SubscriptionId {
    SubscriptionId(n)
}

fn online(capacity: usize) -> Fanout {
    let fanout = Fanout::new(capacity, SEGMENT_LEN, false);
    fanout.set_online(true);
    fanout
}

fn push(fanout: &Fanout, message: impl Into<Bytes>) -> Result<(), PushError> {
    fanout.push(&Raw(message.into()), false, WallTime::default)
}

/// Takes all messages that are queued for `id`, with their sequence numbers.
fn take(fanout: &Fanout, id: SubscriptionId) -> Vec<(u64, Bytes)> {
    let cx = Context::from_waker(Waker::noop());
    let mut messages = Vec::new();
    let mut frames = Vec::new();
    while let Poll::Ready(NextBatch::Segments(_)) =
        fanout.poll_take(&cx, id, BATCH_LEN, &mut frames)
    {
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
        fn schema() -> smalti_base::id::Digest {
            smalti_base::id::Digest::of("counting", &[])
        }
        fn encode(&self, out: &mut BytesMut) -> Result<(), EncodeError> {
            self.0.fetch_add(1, Ordering::Relaxed);
            out.extend_from_slice(b"x");
            Ok(())
        }
        fn decode(_: Bytes) -> Result<Self, smalti_messaging::datum::DecodeError> {
            Ok(Self(Arc::default()))
        }
    }
    let encoded = Arc::new(AtomicUsize::new(0));
    let fanout = online(1_000);
    (0..4).for_each(|n| assert_eq!(fanout.subscribe(id(n), None), 0));
    for _ in 0..100 {
        fanout
            .push(&Counting(encoded.clone()), false, WallTime::default)
            .unwrap();
    }
    let first = take(&fanout, id(0));
    assert_eq!(first.len(), 100);
    for n in 1..4 {
        let other = take(&fanout, id(n));
        assert_eq!(other, first);
        // The subscriptions share the same memory.
        assert_eq!(other[0].1.as_ptr(), first[0].1.as_ptr());
    }
    assert_eq!(encoded.load(Ordering::Relaxed), 100);
}

#[test]
fn unreferenced_blocks_are_reused() {
    let fanout = online(1_000);
    fanout.subscribe(id(0), None);
    let cx = Context::from_waker(Waker::noop());
    let send = |byte| {
        push(&fanout, vec![byte; 10_000]).unwrap();
        let mut frames = Vec::new();
        assert!(
            fanout
                .poll_take(&cx, id(0), BATCH_LEN, &mut frames)
                .is_ready()
        );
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
    let fanout = online(1_000);
    fanout.subscribe(id(0), None);
    let (wakes, waker) = counting_waker();
    let mut frames = Vec::new();
    assert!(
        fanout
            .poll_take(&Context::from_waker(&waker), id(0), BATCH_LEN, &mut frames)
            .is_pending()
    );
    (0..100).for_each(|_| push(&fanout, "x").unwrap());
    assert_eq!(wakes.count(), 1);
    assert_eq!(take(&fanout, id(0)).len(), 100);
}

#[test]
fn senders_wait_only_while_every_buffer_is_full() {
    let fanout = online(3);
    fanout.subscribe(id(0), None);
    fanout.subscribe(id(1), None);
    (0..3).for_each(|_| push(&fanout, "x").unwrap());
    assert!(matches!(push(&fanout, "x"), Err(PushError::Full)));
    let (wakes, waker) = counting_waker();
    let room = fanout.poll_room(&Context::from_waker(&waker), 0, || Instant::ZERO);
    assert!(room.is_pending());
    assert_eq!(take(&fanout, id(0)).len(), 3);
    assert_eq!(wakes.count(), 1);
    (0..3).for_each(|_| push(&fanout, "x").unwrap());
    assert!(matches!(push(&fanout, "x"), Err(PushError::Full)));
    assert_eq!(take(&fanout, id(1)).len(), 6);
}

#[test]
fn a_buffer_is_full_at_a_quarter_of_the_limit() {
    let fanout = online(1_000);
    fanout.subscribe(id(0), None);
    let long = Bytes::from(vec![7; QUEUE_LIMIT / 16]);
    (0..4).for_each(|_| push(&fanout, long.clone()).unwrap());
    assert!(matches!(push(&fanout, long), Err(PushError::Full)));
    assert_eq!(take(&fanout, id(0)).len(), 4);
}

#[test]
fn messages_without_consumers_are_refused_offline_and_dropped_online() {
    let fanout = Fanout::new(10, SEGMENT_LEN, false);
    assert!(matches!(push(&fanout, "x"), Err(PushError::Offline)));
    fanout.set_online(true);
    (0..100).for_each(|_| push(&fanout, "x").unwrap());
    // The first sequence number of a later consumer reflects the earlier messages.
    assert_eq!(fanout.subscribe(id(0), None), 100);
    push(&fanout, "y").unwrap();
    assert_eq!(take(&fanout, id(0)), [(100, Bytes::from_static(b"y"))]);
}

#[test]
fn queued_messages_can_be_taken_after_closing() {
    let fanout = online(10);
    fanout.subscribe(id(0), None);
    push(&fanout, "x").unwrap();
    fanout.close();
    assert!(matches!(push(&fanout, "y"), Err(PushError::Closed)));
    let cx = Context::from_waker(Waker::noop());
    let mut frames = Vec::new();
    assert_eq!(
        fanout.poll_take(&cx, id(0), BATCH_LEN, &mut frames),
        Poll::Ready(NextBatch::Segments(1))
    );
    assert_eq!(
        fanout.poll_take(&cx, id(0), BATCH_LEN, &mut frames),
        Poll::Ready(NextBatch::End)
    );
}

#[test]
fn a_removed_subscription_does_not_end_cleanly() {
    let fanout = online(10);
    fanout.subscribe(id(0), None);
    push(&fanout, "x").unwrap();
    fanout.close();
    fanout.unsubscribe(id(0));
    let cx = Context::from_waker(Waker::noop());
    let mut frames = Vec::new();
    assert!(
        fanout
            .poll_take(&cx, id(0), BATCH_LEN, &mut frames)
            .is_pending()
    );
    assert!(frames.is_empty());
}

#[test]
fn a_message_that_cannot_be_encoded_leaves_no_trace() {
    let fanout = online(10);
    fanout.subscribe(id(0), None);
    for _ in 0..2 {
        let too_long = push(&fanout, vec![0; DATUM_LEN_MAX + 1]);
        assert!(matches!(too_long, Err(PushError::TooLarge(_))));
        push(&fanout, "x").unwrap();
    }
    let sequences: Vec<u64> = take(&fanout, id(0)).into_iter().map(|(n, _)| n).collect();
    assert_eq!(sequences, [0, 1]);
}

/// A message whose encoder fails and leaves the buffer modified.
enum FaultyMessage {
    Appends,
    Truncates,
}

impl Datum for FaultyMessage {
    fn schema() -> smalti_base::id::Digest {
        smalti_base::id::Digest::of("bomb", &[])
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
    fn decode(_: Bytes) -> Result<Self, smalti_messaging::datum::DecodeError> {
        Ok(Self::Truncates)
    }
}

fn push_that_panics(fanout: &Fanout, faulty: &FaultyMessage) {
    let pushed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        fanout.push(faulty, false, WallTime::default)
    }));
    assert!(pushed.is_err());
}

#[test]
fn a_panicking_encoder_does_not_affect_other_messages() {
    let fanout = online(10);
    fanout.subscribe(id(0), None);
    // The encoder panics at the start of a segment and in the middle of one. After a panic at the
    // start, the test covers both a take and a push as the next operation.
    push_that_panics(&fanout, &FaultyMessage::Appends);
    assert_eq!(take(&fanout, id(0)), []);
    push_that_panics(&fanout, &FaultyMessage::Appends);
    push(&fanout, "one").unwrap();
    push_that_panics(&fanout, &FaultyMessage::Appends);
    push(&fanout, "two").unwrap();
    push_that_panics(&fanout, &FaultyMessage::Appends);
    let expected = [
        (0, Bytes::from_static(b"one")),
        (1, Bytes::from_static(b"two")),
    ];
    assert_eq!(take(&fanout, id(0)), expected);
    assert_eq!(fanout.lock().all.messages(), 0);
}

#[test]
fn a_truncating_encoder_causes_a_gap_but_no_corruption() {
    for pushes_between in [0, 1] {
        let fanout = online(10);
        fanout.subscribe(id(0), None);
        push(&fanout, "lost").unwrap();
        push_that_panics(&fanout, &FaultyMessage::Truncates);
        (0..pushes_between).for_each(|_| push(&fanout, "x").unwrap());
        let taken = take(&fanout, id(0));
        assert_eq!(taken.len(), pushes_between);
        push(&fanout, "y").unwrap();
        let next = 1 + pushes_between as u64;
        assert_eq!(take(&fanout, id(0)), [(next, Bytes::from_static(b"y"))]);
    }
}

#[derive(Clone, Debug)]
enum FanoutStep {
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
            6 => prop_oneof![0..100usize, 10_000..80_000usize].prop_map(FanoutStep::Push),
            3 => (0..4u64).prop_map(FanoutStep::Take),
            1 => (0..4u64).prop_map(FanoutStep::Subscribe),
            1 => (0..4u64).prop_map(FanoutStep::Unsubscribe),
        ],
        0..120,
    )) {
        let fanout = online(16);
        let mut sent = 0;
        let mut positions: BTreeMap<u64, Progress> = BTreeMap::new();
        for step in steps {
            match step {
                FanoutStep::Push(len) => {
                    let behind = positions.values().map(|position| sent - position.next()).min();
                    let pushed = push(&fanout, vec![sent as u8; len]);
                    prop_assert_eq!(pushed.is_ok(), behind.unwrap_or(0) < 16);
                    sent += u64::from(pushed.is_ok());
                }
                FanoutStep::Take(n) => {
                    if let Some(position) = positions.get_mut(&n) {
                        for (sequence, message) in take(&fanout, id(n)) {
                            prop_assert_eq!(position.advance(sequence, 1), Ok(0));
                            prop_assert!(message.iter().all(|byte| *byte == sequence as u8));
                        }
                        prop_assert_eq!(position.next(), sent);
                    }
                }
                FanoutStep::Subscribe(n) => {
                    if let std::collections::btree_map::Entry::Vacant(vacant) = positions.entry(n) {
                        prop_assert_eq!(fanout.subscribe(id(n), None), sent);
                        vacant.insert(Progress::new(sent));
                    }
                }
                FanoutStep::Unsubscribe(n) => {
                    fanout.unsubscribe(id(n));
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
fn take_selected(fanout: &Fanout, id: SubscriptionId) -> (Messages, Covered) {
    let mut messages = Vec::new();
    let mut covered = Vec::new();
    for mut segment in take_segments(fanout, id) {
        covered.push((segment.first(), segment.end()));
        messages.extend(std::iter::from_fn(|| segment.take()));
    }
    (messages, covered)
}

/// Takes all segments that are queued for a subscription with criteria.
fn take_segments(fanout: &Fanout, id: SubscriptionId) -> Vec<Segment> {
    let cx = Context::from_waker(Waker::noop());
    let mut segments = Vec::new();
    let mut frames = Vec::new();
    while let Poll::Ready(NextBatch::Segments(_)) =
        fanout.poll_take(&cx, id, BATCH_LEN, &mut frames)
    {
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
    let fanout = online(1_000);
    fanout.subscribe(id(0), prefix_filter("a"));
    for message in ["a0", "b1", "b2", "a3"] {
        push(&fanout, message).unwrap();
    }
    let chosen = |n: u64, message: &'static str| (n, Bytes::from_static(message.as_bytes()));
    let (messages, covered) = take_selected(&fanout, id(0));
    assert_eq!(messages, [chosen(0, "a0"), chosen(3, "a3")]);
    assert_eq!(covered, [(0, 4)]);
    // A message that matches no criteria is not queued and wakes no writer.
    let (wakes, waker) = counting_waker();
    let cx = Context::from_waker(&waker);
    let mut frames = Vec::new();
    assert!(
        fanout
            .poll_take(&cx, id(0), BATCH_LEN, &mut frames)
            .is_pending()
    );
    (4..2_000).for_each(|_| push(&fanout, "b").unwrap());
    assert_eq!(wakes.count(), 0);
    // A later consumer shares the subsequent segments.
    assert_eq!(fanout.subscribe(id(1), prefix_filter("a")), 2_000);
    push(&fanout, "a2000").unwrap();
    assert_eq!(wakes.count(), 1);
    for n in 0..2 {
        let (messages, covered) = take_selected(&fanout, id(n));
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
            6 => (0..3usize).prop_map(FanoutStep::Push),
            3 => (0..3u64).prop_map(FanoutStep::Take),
            2 => (0..3u64).prop_map(FanoutStep::Subscribe),
            1 => (0..3u64).prop_map(FanoutStep::Unsubscribe),
        ],
        0..120,
    )) {
        let fanout = online(1_000);
        let mut sent = 0;
        let mut chosen = Vec::new();
        let mut positions: BTreeMap<u64, (Progress, u64)> = BTreeMap::new();
        for step in steps {
            match step {
                FanoutStep::Push(n) => {
                    let is_chosen = n == 0;
                    push(&fanout, if is_chosen { "a" } else { "b" }).unwrap();
                    chosen.extend(is_chosen.then_some(sent));
                    sent += 1;
                }
                FanoutStep::Take(n) => {
                    if let Some((position, from)) = positions.get_mut(&n) {
                        let mut taken = Vec::new();
                        for mut segment in take_segments(&fanout, id(n)) {
                            prop_assert_eq!(position.advance_over(&segment), Ok(0));
                            taken.extend(std::iter::from_fn(|| segment.take()).map(|(n, _)| n));
                        }
                        let due: Vec<u64> = chosen.iter().copied().filter(|n| n >= from).collect();
                        prop_assert_eq!(taken, due);
                        *from = sent;
                    }
                }
                FanoutStep::Subscribe(n) => {
                    if let std::collections::btree_map::Entry::Vacant(vacant) = positions.entry(n) {
                        prop_assert_eq!(fanout.subscribe(id(n), prefix_filter("a")), sent);
                        vacant.insert((Progress::new(sent), sent));
                    }
                }
                FanoutStep::Unsubscribe(n) => {
                    fanout.unsubscribe(id(n));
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
        fn schema() -> smalti_base::id::Digest {
            smalti_base::id::Digest::of("counting", &[])
        }
        fn encode(&self, out: &mut BytesMut) -> Result<(), EncodeError> {
            self.0.fetch_add(1, Ordering::Relaxed);
            out.extend_from_slice(&self.1.to_le_bytes());
            Ok(())
        }
        fn decode(_: Bytes) -> Result<Self, smalti_messaging::datum::DecodeError> {
            Ok(Self(Arc::default(), 0))
        }
        fn visit_fields(&self, fields: &mut crate::streams::Fields<'_>) {
            fields.serialize(&self.1);
        }
    }
    let fanout = online(1_000);
    fanout.subscribe(id(0), Some(Criteria::field("").below(10)));
    fanout.subscribe(id(1), Some(Criteria::field("").below(5)));
    let encoded = Arc::new(AtomicUsize::new(0));
    for n in 0..100 {
        let message = Counting(encoded.clone(), n);
        fanout.push(&message, false, WallTime::default).unwrap();
    }
    assert_eq!(encoded.load(Ordering::Relaxed), 10);
    assert_eq!(take_selected(&fanout, id(0)).0.len(), 10);
    assert_eq!(take_selected(&fanout, id(1)).0.len(), 5);
}

#[test]
fn the_limit_evicts_a_subscription_only_if_it_holds_back_another_one() {
    let fanout = online(1_000).with_rule(RuleConfig {
        limit: 10_000,
        ..RuleConfig::default()
    });
    fanout.subscribe(id(0), prefix_filter("a"));
    fanout.subscribe(id(1), prefix_filter("b"));
    let long = "a".repeat(1_000);
    while push(&fanout, long.clone()).is_ok() {}
    assert_eq!(fanout.take_notices(), [], "the other topic is idle");

    fanout
        .push(&Raw("b".into()), true, WallTime::default)
        .unwrap();
    assert!(matches!(push(&fanout, "b"), Err(PushError::Full)));
    assert_eq!(take_selected(&fanout, id(1)).0.len(), 1);
    push(&fanout, "b").unwrap();
    assert_eq!(fanout.take_notices(), [Input::Evicted(id(0))]);
}

#[test]
fn a_leaving_subscription_receives_its_queued_messages_and_ends() {
    let fanout = online(10);
    fanout.subscribe(id(0), None);
    fanout.subscribe(id(1), None);
    push(&fanout, "x").unwrap();
    fanout.finish(id(0));
    push(&fanout, "y").unwrap();
    assert_eq!(take(&fanout, id(0)), [(0, Bytes::from_static(b"x"))]);
    let cx = Context::from_waker(Waker::noop());
    let mut frames = Vec::new();
    assert_eq!(
        fanout.poll_take(&cx, id(0), BATCH_LEN, &mut frames),
        Poll::Ready(NextBatch::End)
    );
    // A finished subscription can be removed after the others have advanced beyond its end.
    assert_eq!(take(&fanout, id(1)).len(), 2);
    assert_eq!(take(&fanout, id(0)), []);
    fanout.unsubscribe(id(0));
    // The last active subscription leaves, and a new one joins.
    let (wakes, waker) = counting_waker();
    let idle = Context::from_waker(&waker);
    assert!(
        fanout
            .poll_take(&idle, id(1), BATCH_LEN, &mut frames)
            .is_pending()
    );
    fanout.finish(id(1));
    assert_eq!(wakes.count(), 1);
    push(&fanout, "to nobody").unwrap();
    assert_eq!(fanout.subscribe(id(2), None), 3);
    push(&fanout, "z").unwrap();
    fanout.unsubscribe(id(1));
    assert_eq!(take(&fanout, id(2)), [(3, Bytes::from_static(b"z"))]);
}

#[test]
fn large_messages_are_sent_without_a_copy() {
    let fanout = online(10);
    fanout.subscribe(id(0), None);
    fanout.subscribe(id(1), prefix_filter(""));
    let long = Bytes::from(vec![7; ZERO_COPY_LEN_MIN]);
    push(&fanout, "short").unwrap();
    push(&fanout, long.clone()).unwrap();
    let cx = Context::from_waker(Waker::noop());
    for n in 0..2 {
        let mut frames = Vec::new();
        let taken = fanout.poll_take(&cx, id(n), BATCH_LEN, &mut frames);
        assert_eq!(taken, Poll::Ready(NextBatch::Segments(2)));
        assert_eq!(frames.len(), 2);
        assert_eq!(frames[1].as_ptr(), long.as_ptr());
    }
}

fn undelivered(fanout: &Fanout) -> Vec<Bytes> {
    let cx = Context::from_waker(Waker::noop());
    let next = || match fanout.poll_undelivered(&cx) {
        Poll::Ready(message) => message,
        Poll::Pending => None,
    };
    std::iter::from_fn(next).collect()
}

#[test]
fn undelivered_messages_are_collected_if_enabled() {
    let fanout = Fanout::new(4, SEGMENT_LEN, true);
    fanout.set_online(true);
    push(&fanout, "before").unwrap();
    fanout.subscribe(id(0), prefix_filter("a"));
    fanout.subscribe(id(1), prefix_filter("ab"));
    for message in ["a1", "ab", "c"] {
        push(&fanout, message).unwrap();
    }
    assert_eq!(undelivered(&fanout), ["before", "c"]);
    // A message is not undelivered if another subscription has taken it or can still take it.
    assert_eq!(take_selected(&fanout, id(1)).0.len(), 1);
    push(&fanout, "abc").unwrap();
    fanout.unsubscribe(id(0));
    assert_eq!(undelivered(&fanout), ["a1"]);
    fanout.unsubscribe(id(1));
    assert_eq!(undelivered(&fanout), ["abc"]);
    // Undelivered messages count towards the capacity.
    for message in ["1", "2", "3", "4"] {
        push(&fanout, message).unwrap();
    }
    assert!(matches!(push(&fanout, "5"), Err(PushError::Full)));
    fanout.close();
    assert_eq!(undelivered(&fanout), ["1", "2", "3", "4"]);
    let cx = Context::from_waker(Waker::noop());
    assert_eq!(fanout.poll_undelivered(&cx), Poll::Ready(None));
}

#[test]
fn a_batch_is_enqueued_as_capacity_becomes_available() {
    let fanout = online(100);
    fanout.subscribe(id(1), None);
    let all: Vec<u32> = (0..250).collect();
    let mut left = all.into_iter();
    let (wakes, waker) = counting_waker();
    let cx = Context::from_waker(&waker);
    let mut push = || fanout.poll_push_many(&cx, 1, &mut left, WallTime::default, || Instant::ZERO);
    let take = || take(&fanout, id(1)).len();
    assert!(push().is_pending());
    assert_eq!(take(), 100);
    assert_eq!(wakes.count(), 1);
    assert!(push().is_pending());
    assert_eq!(take(), 100);
    assert!(push().is_ready());
    assert_eq!(take(), 50);
}
