//! Tests of history replay for late, slow and reconnecting consumers.

use std::collections::BTreeMap;
use std::ops::Range;

use proptest::prelude::*;
use smalti_base::time::Duration;
use smalti_base::wire::FrameBuffer;
use smalti_messaging::datum::Raw;
use smalti_messaging::streams::history::{Buffer, HistoryLimits, Replay};
use smalti_messaging::streams::segment::{
    FRAME_LEN_MAX, Progress, SEGMENT_LEN, Segment, parse_marker,
};
use smalti_messaging::streams::{Marker, ProducerInstance, ProducerPosition, StartAt};

use super::*;
use crate::streams::shared::selects;

const INSTANCE: ProducerInstance = ProducerInstance::from_bytes([1; 32]);

fn with_history(history: HistoryLimits, segment_len: usize, spare: u64) -> Fanout {
    let fanout = Fanout::new(20, segment_len, false);
    fanout.lock().all.history = Some(Buffer::new(history, spare));
    fanout.set_online(true);
    fanout
}

fn replay(criteria: Option<Criteria>) -> Replay {
    Replay::new(criteria, selects::<Raw>)
}

/// A simulated consumer that decodes the frames sent to it.
struct SimulatedConsumer {
    id: SubscriptionId,
    criteria: Option<Criteria>,
    replay: Replay,
    progress: Progress,
    received: Vec<u64>,
    /// The ranges of messages that were reported as missing.
    missing: Vec<Range<u64>>,
    is_live: bool,
}

impl SimulatedConsumer {
    fn new(id: u64, criteria: Option<Criteria>) -> Self {
        Self {
            id: SubscriptionId(id),
            replay: replay(criteria.clone()),
            criteria,
            progress: Progress::new(0),
            received: Vec::new(),
            missing: Vec::new(),
            is_live: false,
        }
    }

    fn begin(&mut self, fanout: &Fanout, start_at: &StartAt, now: WallTime) -> u64 {
        let criteria = self.criteria.as_ref();
        let first = fanout.subscribe_from(self.id, criteria, start_at, now);
        let first = first.expect("the producer has a history");
        self.replay = replay(self.criteria.clone());
        self.is_live = false;
        first
    }

    fn miss(&mut self, from: u64, messages: u64) {
        if messages > 0 {
            self.missing.push(from..from + messages);
        }
    }

    /// Takes one batch, and returns `false` if none is available.
    fn take(&mut self, fanout: &Fanout, limit: usize) -> bool {
        let cx = Context::from_waker(Waker::noop());
        let mut frames = Vec::new();
        match fanout.poll_take(&cx, self.id, limit, &mut frames) {
            Poll::Ready(NextBatch::Segments(_)) => {}
            Poll::Ready(NextBatch::Buffered {
                from,
                messages,
                live,
            }) => {
                self.replay.convert(from, live, messages, &mut frames);
            }
            Poll::Ready(NextBatch::End) | Poll::Pending => return false,
        }
        let mut buffer = FrameBuffer::new(FRAME_LEN_MAX);
        frames.into_iter().for_each(|frame| buffer.push(frame));
        while let Some(frame) = buffer.next_frame().unwrap() {
            let due = self.progress.next();
            if let Some((first, marker)) = parse_marker(&frame).unwrap() {
                let Marker::Until { end, is_live } = marker else {
                    panic!("the producer has no fold");
                };
                let missing = self.progress.skip(first, end).unwrap();
                self.miss(due, missing);
                self.is_live |= is_live;
                continue;
            }
            let segment = if self.criteria.is_some() {
                Segment::parse_selected(frame)
            } else {
                Segment::parse(frame)
            };
            let mut segment = segment.unwrap();
            let missing = self.progress.advance_over(&segment).unwrap();
            self.miss(due, missing);
            self.received
                .extend(std::iter::from_fn(|| segment.take()).map(|(n, _)| n));
        }
        true
    }

    fn take_all(&mut self, fanout: &Fanout) {
        while self.take(fanout, BATCH_LEN) {}
    }
}

fn push(fanout: &Fanout, message: &'static str, at: WallTime) {
    fanout
        .push(&Raw(Bytes::from_static(message.as_bytes())), true, || at)
        .unwrap();
}

#[derive(Clone, Debug)]
enum HistoryStep {
    Push(usize),
    /// The consumer with this index takes a batch of up to this many bytes.
    Take(usize, usize),
    /// The consumer disconnects or reconnects.
    ToggleConnection(usize),
    /// The consumer lags and is switched to the history.
    SwitchToHistory(usize),
    Wait(u64),
}

proptest! {
    /// A consumer may subscribe, reconnect or lag at any time. Its messages arrive in order and
    /// without duplicates, and only evicted messages are reported as missing.
    #[test]
    fn retained_messages_are_neither_duplicated_nor_missed(
        begins in prop::collection::vec((0..4u64, 0..40u64), 3),
        steps in prop::collection::vec(
            prop_oneof![
                8 => (0..40usize).prop_map(HistoryStep::Push),
                6 => (0..3usize, 0..900usize).prop_map(|(n, limit)| HistoryStep::Take(n, limit)),
                2 => (0..3usize).prop_map(HistoryStep::ToggleConnection),
                1 => (0..3usize).prop_map(HistoryStep::SwitchToHistory),
                1 => (0..300u64).prop_map(HistoryStep::Wait),
            ],
            0..80,
        ),
    ) {
        const RETAINED: u64 = 60;
        let fanout = with_history(HistoryLimits::last(RETAINED), 200, 400);
        let mut now = WallTime::from_micros(1);
        let mut consumers: Vec<SimulatedConsumer> = (0..3)
            .map(|n| SimulatedConsumer::new(n, (n == 1).then(|| Criteria::field("").starts_with("a"))))
            .collect();
        let mut connected: BTreeMap<usize, bool> = BTreeMap::new();
        let mut began = [None; 3];
        let mut sent = 0u64;
        let mut next_id = 3;
        for step in steps {
            match step {
                HistoryStep::Push(count) => for _ in 0..count {
                    push(&fanout, if sent.is_multiple_of(7) { "a message" } else { "b" }, now);
                    sent += 1;
                },
                HistoryStep::Take(n, limit) => {
                    if connected.get(&n) == Some(&true) {
                        consumers[n].take(&fanout, limit);
                    }
                }
                HistoryStep::ToggleConnection(n) => {
                    let consumer = &mut consumers[n];
                    let is_connected = connected.entry(n).or_default();
                    if *is_connected {
                        fanout.unsubscribe(consumer.id);
                    } else {
                        consumer.id = SubscriptionId(next_id);
                        next_id += 1;
                        let (kind, last) = begins[n];
                        let first = if began[n].is_some() {
                            let position = ProducerPosition { instance: INSTANCE, next: consumer.progress.next() };
                            consumer.begin(&fanout, &StartAt::At(position), now)
                        } else {
                            match kind {
                                0 => fanout.subscribe(consumer.id, consumer.criteria.clone()),
                                1 => consumer.begin(&fanout, &StartAt::Last(last), now),
                                _ => consumer.begin(&fanout, &StartAt::Oldest, now),
                            }
                        };
                        if began[n].is_none() {
                            let due = match kind {
                                0 => sent,
                                1 => sent.saturating_sub(last),
                                _ => sent.saturating_sub(RETAINED),
                            };
                            prop_assert_eq!(first, due);
                            began[n] = Some(first);
                        } else {
                            let due = consumer.progress.next();
                            consumer.miss(due, first - due);
                        }
                        consumer.progress = Progress::new(first);
                    }
                    *is_connected = !*is_connected;
                }
                HistoryStep::SwitchToHistory(n) => fanout.lock().switch_to_history(consumers[n].id),
                HistoryStep::Wait(millis) => now = now + Duration::from_millis(millis),
            }
            for consumer in &mut consumers {
                // Only evicted messages may be missing.
                for missing in consumer.missing.iter().filter(|missing| !missing.is_empty()) {
                    prop_assert!(missing.end + RETAINED <= sent, "{:?} of {}", missing, sent);
                }
            }
        }
        for (n, consumer) in consumers.iter_mut().enumerate() {
            if connected.get(&n) != Some(&true) {
                continue;
            }
            consumer.take_all(&fanout);
            let is_wanted = |message: &u64| consumer.criteria.is_none() || message.is_multiple_of(7);
            let first = began[n].unwrap();
            let due: Vec<u64> = (first..sent)
                .filter(is_wanted)
                .filter(|message| !consumer.missing.iter().any(|range| range.contains(message)))
                .collect();
            prop_assert_eq!(&consumer.received, &due);
            if consumer.criteria.is_none() {
                prop_assert_eq!(consumer.progress.next(), sent);
            }
        }
        // All consumers have caught up, so the queue is empty.
        prop_assert_eq!(fanout.lock().all.messages(), 0);
    }
}

#[test]
fn a_late_consumer_receives_the_history_in_several_batches() {
    let fanout = with_history(HistoryLimits::last(1_000), 200, 0);
    (0..100).for_each(|_| push(&fanout, "a message", WallTime::default()));
    let mut late = SimulatedConsumer::new(0, None);
    late.begin(&fanout, &StartAt::Oldest, WallTime::default());
    while late.take(&fanout, 300) {}
    assert_eq!(late.received, (0..100).collect::<Vec<u64>>());
}

#[test]
fn messages_without_consumers_are_retained_and_never_fill_the_queue() {
    let fanout = with_history(HistoryLimits::last(1_000), SEGMENT_LEN, 0);
    for _ in 0..2_000 {
        let message = Raw(Bytes::from_static(b"x"));
        fanout.push(&message, false, WallTime::default).unwrap();
    }
    let mut late = SimulatedConsumer::new(0, None);
    assert_eq!(
        late.begin(&fanout, &StartAt::Oldest, WallTime::default()),
        1_000
    );
    late.progress = Progress::new(1_000);
    late.take_all(&fanout);
    assert_eq!(late.received, (1_000..2_000).collect::<Vec<u64>>());
    assert!(late.is_live);
}

#[test]
fn the_age_limit_applies_to_retained_messages() {
    let history = HistoryLimits {
        age: Duration::from_secs(10),
        ..HistoryLimits::last(1_000)
    };
    let fanout = with_history(history, SEGMENT_LEN, 1 << 20);
    let at = |seconds| WallTime::default() + Duration::from_secs(seconds);
    for seconds in 0..20 {
        push(&fanout, "x", at(seconds));
    }
    let mut late = SimulatedConsumer::new(0, None);
    assert_eq!(late.begin(&fanout, &StartAt::Oldest, at(20)), 10);
    assert_eq!(late.begin(&fanout, &StartAt::Last(3), at(20)), 17);
    assert_eq!(late.begin(&fanout, &StartAt::Oldest, at(100)), 20);
}

#[test]
fn short_segments_are_merged() {
    let fanout = with_history(HistoryLimits::last(10_000), SEGMENT_LEN, 0);
    let mut live = SimulatedConsumer::new(0, None);
    fanout.subscribe(live.id, None);
    for _ in 0..1_000 {
        push(&fanout, "x", WallTime::default());
        live.take_all(&fanout);
    }
    let retained = fanout.retained().unwrap();
    assert_eq!(retained.messages, 1_000);
    assert!(retained.bytes < 15_000, "{retained:?}");
}

#[test]
fn large_messages_are_retained_without_a_copy_and_can_be_replayed_alone() {
    let fanout = with_history(HistoryLimits::last(10), SEGMENT_LEN, 0);
    let long = Bytes::from(vec![7; ZERO_COPY_LEN_MIN]);
    push(&fanout, "short", WallTime::default());
    fanout
        .push(&Raw(long.clone()), false, WallTime::default)
        .unwrap();
    let mut late = SimulatedConsumer::new(0, None);
    assert_eq!(
        late.begin(&fanout, &StartAt::Last(1), WallTime::default()),
        1
    );
    late.progress = Progress::new(1);
    late.take_all(&fanout);
    assert_eq!(late.received, [1]);
    assert_eq!(
        late.begin(&fanout, &StartAt::Oldest, WallTime::default()),
        0
    );
    let cx = Context::from_waker(Waker::noop());
    let mut frames = Vec::new();
    assert!(
        fanout
            .poll_take(&cx, late.id, BATCH_LEN, &mut frames)
            .is_ready()
    );
    assert_eq!(frames[1].as_ptr(), long.as_ptr());
}
