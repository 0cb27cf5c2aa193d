//! Tests of history replay for late, slow and reconnecting consumers.

use std::ops::Range;

use proptest::prelude::*;
use smalti_base::wire::FrameBuffer;

use super::*;
use crate::streams::Marker;
use crate::streams::history::{Buffer, HistoryLimits, Replay};
use crate::streams::segment::{FRAME_LEN_MAX, Progress, SEGMENT_LEN, Segment, parse_marker};

fn with_history(history: HistoryLimits, segment_len: usize, spare: u64) -> TestProducer {
    let mut producer = TestProducer::online(Config {
        segment_len,
        ..buffered(20)
    });
    producer.machine.queue.all.history = Some(Buffer::new(history, spare));
    producer
}

fn replay(criteria: Option<Criteria>) -> Replay {
    Replay::new(criteria, |criteria, encoded| {
        Some(criteria.matches(&Raw(encoded)))
    })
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

    fn begin(&mut self, producer: &mut TestProducer, start_at: StartAt) -> u64 {
        let first = producer.subscribe_at(self.id, self.criteria.clone(), start_at);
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
    fn take(&mut self, producer: &mut TestProducer, limit: usize) -> bool {
        let mut frames = Vec::new();
        match producer
            .machine
            .poll_take(self.id, &TestTask::Writer(self.id), limit, &mut frames)
        {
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

    fn take_all(&mut self, producer: &mut TestProducer) {
        while self.take(producer, BATCH_LEN) {}
    }
}

fn push(producer: &mut TestProducer, message: &'static str) {
    let sent = producer.send(&Raw(message.into()), SendMode::HasWaited);
    sent.expect("the producer is open");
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
        let mut producer = with_history(HistoryLimits::last(RETAINED), 200, 400);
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
                    push(&mut producer, if sent.is_multiple_of(7) { "a message" } else { "b" });
                    sent += 1;
                },
                HistoryStep::Take(n, limit) => {
                    if connected.get(&n) == Some(&true) {
                        consumers[n].take(&mut producer, limit);
                    }
                }
                HistoryStep::ToggleConnection(n) => {
                    let consumer = &mut consumers[n];
                    let is_connected = connected.entry(n).or_default();
                    if *is_connected {
                        producer.unsubscribe(consumer.id);
                    } else {
                        consumer.id = SubscriptionId(next_id);
                        next_id += 1;
                        let (kind, last) = begins[n];
                        let first = if began[n].is_some() {
                            let position = ProducerPosition { instance: INSTANCE, next: consumer.progress.next() };
                            consumer.begin(&mut producer, StartAt::At(position))
                        } else {
                            match kind {
                                0 => producer.subscribe(consumer.id, consumer.criteria.clone()),
                                1 => consumer.begin(&mut producer, StartAt::Last(last)),
                                _ => consumer.begin(&mut producer, StartAt::Oldest),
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
                HistoryStep::SwitchToHistory(n) => producer.machine.switch_to_history(consumers[n].id),
                HistoryStep::Wait(millis) => producer.clock.elapsed += Duration::from_millis(millis),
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
            consumer.take_all(&mut producer);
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
        prop_assert_eq!(producer.machine.queue.all.messages(), 0);
    }
}

#[test]
fn a_late_consumer_receives_the_history_in_several_batches() {
    let mut producer = with_history(HistoryLimits::last(1_000), 200, 0);
    (0..100).for_each(|_| push(&mut producer, "a message"));
    let mut late = SimulatedConsumer::new(0, None);
    late.begin(&mut producer, StartAt::Oldest);
    while late.take(&mut producer, 300) {}
    assert_eq!(late.received, (0..100).collect::<Vec<u64>>());
}

#[test]
fn messages_without_consumers_are_retained_and_never_fill_the_queue() {
    let mut producer = with_history(HistoryLimits::last(1_000), SEGMENT_LEN, 0);
    for _ in 0..2_000 {
        let message = Raw(Bytes::from_static(b"x"));
        producer.send(&message, SendMode::CanWait).unwrap();
    }
    let mut late = SimulatedConsumer::new(0, None);
    assert_eq!(late.begin(&mut producer, StartAt::Oldest), 1_000);
    late.progress = Progress::new(1_000);
    late.take_all(&mut producer);
    assert_eq!(late.received, (1_000..2_000).collect::<Vec<u64>>());
    assert!(late.is_live);
}

#[test]
fn the_age_limit_applies_to_retained_messages() {
    let history = HistoryLimits {
        age: Duration::from_secs(10),
        ..HistoryLimits::last(1_000)
    };
    let mut producer = with_history(history, SEGMENT_LEN, 1 << 20);
    for _ in 0..20 {
        push(&mut producer, "x");
        producer.clock.elapsed += Duration::from_secs(1);
    }
    let mut late = SimulatedConsumer::new(0, None);
    assert_eq!(late.begin(&mut producer, StartAt::Oldest), 10);
    assert_eq!(late.begin(&mut producer, StartAt::Last(3)), 17);
    producer.clock.elapsed = Duration::from_secs(100);
    assert_eq!(late.begin(&mut producer, StartAt::Oldest), 20);
}

#[test]
fn short_segments_are_merged() {
    let mut producer = with_history(HistoryLimits::last(10_000), SEGMENT_LEN, 0);
    let mut live = SimulatedConsumer::new(0, None);
    producer.subscribe(live.id, None);
    for _ in 0..1_000 {
        push(&mut producer, "x");
        live.take_all(&mut producer);
    }
    let retained = producer.machine.history().unwrap();
    assert_eq!(retained.messages(), 1_000);
    assert!(retained.bytes() < 15_000, "{}", retained.bytes());
}

#[test]
fn large_messages_are_retained_without_a_copy_and_can_be_replayed_alone() {
    let mut producer = with_history(HistoryLimits::last(10), SEGMENT_LEN, 0);
    let long = Bytes::from(vec![7; ZERO_COPY_LEN_MIN]);
    push(&mut producer, "short");
    producer
        .send(&Raw(long.clone()), SendMode::CanWait)
        .unwrap();
    let mut late = SimulatedConsumer::new(0, None);
    assert_eq!(late.begin(&mut producer, StartAt::Last(1)), 1);
    late.progress = Progress::new(1);
    late.take_all(&mut producer);
    assert_eq!(late.received, [1]);
    assert_eq!(late.begin(&mut producer, StartAt::Oldest), 0);
    let mut frames = Vec::new();
    assert!(producer.poll_take(late.id, &mut frames).is_ready());
    assert_eq!(frames[1].as_ptr(), long.as_ptr());
}
