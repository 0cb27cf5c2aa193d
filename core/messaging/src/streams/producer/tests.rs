//! The environment of the tests of a producer's state machine.

mod admission;
mod exhaustive;
mod history;
mod sending;

use std::task::Poll;

use bytes::Bytes;
use smalti_base::id::{Digest, StreamId};
use smalti_base::time::{Duration, WallTime};

use super::queue::ZERO_COPY_LEN_MIN;
use super::*;
use crate::datum::{Datum, Raw};
use crate::streams::capacity::Capacity;
use crate::streams::{ConsumerNumber, Criteria, Subscribe};

const INSTANCE: ProducerInstance = ProducerInstance::from_bytes([2; 32]);
const HANDLE: HandleId = HandleId(0);
const BATCH_LEN: usize = 256 * 1_024;

/// The waker of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum TestTask {
    Sender,
    Writer(SubscriptionId),
    Sink,
}

/// The channel of a subscription is its id.
type TestMachine = ProducerMachine<SubscriptionId, TestTask>;

#[derive(Clone, Copy, Default)]
struct FixedClock {
    elapsed: Duration,
    pauses: u64,
}

impl ProducerClock for FixedClock {
    fn now(&self) -> Instant {
        Instant::ZERO + self.elapsed
    }

    fn wall(&self) -> WallTime {
        WallTime::default() + self.elapsed
    }

    fn long_pauses(&self) -> u64 {
        self.pauses
    }
}

const fn id(number: u64) -> SubscriptionId {
    SubscriptionId(number)
}

fn peer(number: u8) -> PeerId {
    PeerId::from_bytes([number; 32])
}

fn request(number: u64, peer_number: u8, consumer: u64) -> SubscriptionRequest<SubscriptionId> {
    SubscriptionRequest {
        id: id(number),
        peer: peer(peer_number),
        channel: id(number),
        subscribe: Subscribe {
            stream: StreamId::from("prices"),
            schema: Digest::from_bytes([1; 32]),
            consumer: ConsumerNumber(consumer),
            criteria: None,
            is_best_effort: false,
        },
        start_at: StartAt::Now,
        message_type: None,
        is_authorized: true,
    }
}

/// Returns the configuration of a producer that needs no consumer, with buffers of `messages`.
fn buffered(messages: usize) -> Config {
    Config {
        capacity: Capacity::of(messages),
        needs_consumer: false,
        ..Config::default()
    }
}

/// A state machine and its clock.
#[derive(Clone)]
struct TestProducer {
    machine: TestMachine,
    clock: FixedClock,
}

impl TestProducer {
    fn new(config: Config) -> Self {
        let clock = FixedClock::default();
        let machine = TestMachine::new(config, INSTANCE, &clock);
        Self { machine, clock }
    }

    fn online(config: Config) -> Self {
        let mut producer = Self::new(config);
        producer.machine.set_online(true);
        producer
    }

    /// Handles `input`, and returns the outputs other than events.
    fn handle(&mut self, input: Input<SubscriptionId>) -> Vec<Output<SubscriptionId>> {
        self.machine.handle(input, &self.clock);
        self.outputs()
    }

    fn outputs(&mut self) -> Vec<Output<SubscriptionId>> {
        self.machine.check_invariants();
        std::iter::from_fn(|| self.machine.poll_output())
            .filter(|output| !matches!(output, Output::Event(_)))
            .collect()
    }

    /// Adds a subscription, and returns its first sequence number.
    fn subscribe_at(
        &mut self,
        id: SubscriptionId,
        criteria: Option<Criteria>,
        start_at: StartAt,
    ) -> u64 {
        let mut request = request(id.0, 0, id.0);
        request.subscribe.criteria = criteria;
        request.start_at = start_at;
        match &self.handle(Input::Subscribe(Box::new(request)))[..] {
            [.., Output::Accept(acceptance)] => acceptance.start.next,
            outputs => panic!("the consumer is not accepted: {outputs:?}"),
        }
    }

    fn subscribe(&mut self, id: SubscriptionId, criteria: Option<Criteria>) -> u64 {
        self.subscribe_at(id, criteria, StartAt::Now)
    }

    fn unsubscribe(&mut self, id: SubscriptionId) {
        self.handle(Input::Ended(id));
    }

    fn send<D: Datum>(&mut self, message: &D, mode: SendMode) -> Result<(), PushError> {
        self.machine.push(message, mode, D::encode, &self.clock)
    }

    fn push(&mut self, message: impl Into<Bytes>) -> Result<(), PushError> {
        self.send(&Raw(message.into()), SendMode::CanWait)
    }

    fn poll_room(&mut self) -> Poll<Result<(), PushError>> {
        self.machine
            .poll_room(HANDLE, &TestTask::Sender, &self.clock)
    }

    fn poll_take(&mut self, id: SubscriptionId, frames: &mut Vec<Bytes>) -> Poll<NextBatch> {
        self.machine
            .poll_take(id, &TestTask::Writer(id), BATCH_LEN, frames)
    }
}
