//! Visits every reachable state of a producer with two consumers.
//!
//! The sender, the writers and the worker take turns in every order. The model records what the
//! consumers have received, and which tasks wait.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use super::*;
use crate::streams::history::{Buffer, HistoryLimits};
use crate::streams::segment::segments;

/// The third message reaches the limit if a consumer has taken none.
const MESSAGES: u64 = 3;
/// The size of two queued messages is above this limit, and each one fills a buffer.
const LIMIT: usize = 200;

/// The configuration of a producer and its consumers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ProducerSetup {
    Default,
    WaitsForSlowest,
    /// The history retains this many messages.
    History(u64),
    OneSlot,
    /// The second consumer is best effort.
    BestEffort,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SubscriptionStep {
    Subscribe,
    Take,
    /// The consumer reports that it has stopped, or that it reads again.
    Report,
    Leave,
    /// The consumer acknowledges the end of the stream, or unsubscribes.
    End,
    LoseConnection,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProducerStep {
    Consumer(usize, SubscriptionStep),
    Send,
    /// The worker evaluates the condition.
    Evaluate,
    Close,
    CancelClose,
    Timeout,
}

/// An accepted subscription, as its writer and its consumer see it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct WriterModel {
    is_stopped: bool,
    is_replaying: bool,
    /// Whether the last message that the writer has taken came from the live queue.
    is_live: bool,
    /// The number of messages that had been sent when the consumer began to leave.
    left_at: Option<u64>,
    is_waiting: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct ConsumerModel {
    /// The number of further requests that the consumer may make.
    requests_left: u64,
    /// The request that is waiting or has been accepted.
    request: Option<SubscriptionId>,
    writer: Option<WriterModel>,
    /// The sequence number of the next message, once the consumer has been subscribed.
    position: Option<u64>,
    /// The subscription has ended against the consumer's will, and no other one has started.
    is_cut_off: bool,
    has_gap: bool,
}

impl ConsumerModel {
    fn move_to(&mut self, next: u64) {
        assert!(self.position <= Some(next), "repeated message");
        self.has_gap |= self.position.is_some_and(|it| it < next);
        self.position = Some(next);
    }

    const fn cut_off(&mut self) {
        self.request = None;
        self.is_cut_off |= self.writer.take().is_some();
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ProducerModel {
    setup: ProducerSetup,
    consumers: [ConsumerModel; 2],
    sent: u64,
    is_sender_waiting: bool,
    is_online: bool,
    /// Whether the subscriptions have changed since the last evaluation of the condition.
    must_evaluate: bool,
    is_retired: bool,
    is_closing: bool,
    is_drained: bool,
}

impl ProducerModel {
    fn is_ordinary(&self, number: usize) -> bool {
        number == 0 || self.setup != ProducerSetup::BestEffort
    }

    /// Returns the writer of a consumer that is neither best effort nor leaving.
    fn receiver(&self, number: usize) -> Option<WriterModel> {
        let writer = self.consumers[number].writer;
        writer.filter(|it| self.is_ordinary(number) && it.left_at.is_none())
    }

    fn meets_condition(&self) -> bool {
        matches!(self.setup, ProducerSetup::History(_))
            || (0..2).any(|number| self.receiver(number).is_some())
    }

    fn has_missed(&self, number: usize) -> bool {
        let consumer = &self.consumers[number];
        self.is_ordinary(number) && (consumer.is_cut_off || consumer.has_gap)
    }

    /// Returns whether `step` may disconnect a consumer.
    fn may_disconnect(&self, number: usize, step: ProducerStep) -> bool {
        let victim = &self.consumers[number];
        let is_stopped = victim.writer.is_some_and(|it| it.is_stopped);
        let may_evict = self.setup != ProducerSetup::WaitsForSlowest;
        match step {
            ProducerStep::Timeout => true,
            ProducerStep::Send if victim.position == Some(self.sent) => false,
            ProducerStep::Send if !self.is_ordinary(number) => true,
            ProducerStep::Send => {
                let other = 1 - number;
                let is_held_back = self.receiver(other).is_some_and(|it| it.is_waiting);
                let is_at_limit = victim.position.is_some_and(|it| it + 2 <= self.sent);
                may_evict && is_held_back && (is_stopped || is_at_limit)
            }
            _ => self.is_retired && is_stopped && may_evict,
        }
    }

    fn steps(&self) -> Vec<ProducerStep> {
        let mut steps = Vec::new();
        let mut add = |step, is_possible: bool| steps.extend(is_possible.then_some(step));
        add(
            ProducerStep::Send,
            self.sent < MESSAGES && !self.is_sender_waiting,
        );
        add(ProducerStep::Evaluate, self.must_evaluate);
        add(ProducerStep::Close, !self.is_retired);
        add(ProducerStep::CancelClose, self.is_closing);
        add(ProducerStep::Timeout, self.is_retired && !self.is_closing);
        for (number, consumer) in self.consumers.iter().enumerate() {
            let mut add =
                |step, is_possible| add(ProducerStep::Consumer(number, step), is_possible);
            let has_writer = |fits: fn(WriterModel) -> bool| consumer.writer.is_some_and(fits);
            add(
                SubscriptionStep::Subscribe,
                consumer.requests_left > 0 && !self.is_retired,
            );
            add(SubscriptionStep::Take, has_writer(|it| !it.is_waiting));
            add(SubscriptionStep::Report, has_writer(|_| true));
            add(
                SubscriptionStep::Leave,
                has_writer(|it| it.left_at.is_none()),
            );
            add(SubscriptionStep::End, consumer.request.is_some());
            add(SubscriptionStep::LoseConnection, consumer.request.is_some());
        }
        steps
    }
}

#[derive(Clone)]
struct ExploredState {
    model: ProducerModel,
    producer: TestProducer,
}

impl ExploredState {
    fn new(setup: ProducerSetup) -> Self {
        let mut config = Config {
            queue_limit: LIMIT,
            // Each message has its own segment, so the model determines the size of the queue.
            segment_len: 1,
            ..Config::default()
        };
        match setup {
            ProducerSetup::Default | ProducerSetup::BestEffort => {}
            ProducerSetup::WaitsForSlowest => config.disconnect_lagging = false,
            ProducerSetup::History(_) => config.needs_consumer = false,
            ProducerSetup::OneSlot => config.max_consumers = 1,
        }
        let mut producer = TestProducer::new(config);
        if let ProducerSetup::History(messages) = setup {
            producer.machine.queue.all.history =
                Some(Buffer::new(HistoryLimits::last(messages), 0));
        }
        let quick = [1 + u64::from(setup == ProducerSetup::Default), 1];
        let requests = smalti_base::by_tier(quick, [2, 2]);
        let model = ProducerModel {
            setup,
            consumers: requests.map(|requests_left| ConsumerModel {
                requests_left,
                ..ConsumerModel::default()
            }),
            sent: 0,
            is_sender_waiting: false,
            is_online: false,
            must_evaluate: true,
            is_retired: false,
            is_closing: false,
            is_drained: false,
        };
        Self { model, producer }
    }

    fn apply(&mut self, step: ProducerStep) {
        let Self { model, producer } = self;
        let mut is_sent = false;
        match step {
            ProducerStep::Consumer(number, step) => self.apply_to_consumer(number, step),
            ProducerStep::Send => match producer.poll_room() {
                Poll::Pending => model.is_sender_waiting = true,
                Poll::Ready(room) => {
                    assert_eq!(room.is_err(), model.is_retired);
                    is_sent = room.is_ok();
                }
            },
            ProducerStep::Evaluate => {
                model.must_evaluate = false;
                model.is_online = model.meets_condition();
                producer.machine.set_online(model.is_online);
            }
            ProducerStep::Close => {
                model.is_retired = true;
                model.is_closing = true;
                producer.machine.begin_close();
                producer.machine.handle(Input::Retire, &producer.clock);
            }
            ProducerStep::CancelClose => {
                model.is_closing = false;
                producer.machine.end_close(producer.clock.now());
            }
            ProducerStep::Timeout => {
                let until = producer.machine.poll_timeout();
                let until = until.expect("the drain has a timeout");
                producer.machine.handle_timeout(until);
            }
        }
        while let Some(output) = self.producer.machine.poll_output() {
            self.carry_out(&output, step);
        }
        if is_sent {
            assert!(self.model.meets_condition(), "sent to nobody");
            self.producer.push("x").expect("the queue has room");
            self.model.sent += 1;
        }
        for task in self.producer.machine.take_woken() {
            self.model.is_sender_waiting &= task != TestTask::Sender;
            for consumer in &mut self.model.consumers {
                let is_woken = consumer.request.map(TestTask::Writer) == Some(task);
                if let Some(writer) = &mut consumer.writer {
                    writer.is_waiting &= !is_woken;
                }
            }
        }
    }

    fn apply_to_consumer(&mut self, number: usize, step: SubscriptionStep) {
        let is_best_effort = !self.model.is_ordinary(number);
        let consumer = &mut self.model.consumers[number];
        let current = consumer.request.unwrap_or(id(0));
        let input = match (step, &mut consumer.writer) {
            (SubscriptionStep::Subscribe, _) => {
                // A consumer can notice a broken connection before its producer does.
                consumer.cut_off();
                consumer.requests_left -= 1;
                let new = 2 * (2 - consumer.requests_left) + number as u64;
                consumer.request = Some(id(new));
                let mut request = request(new, number as u8, 0);
                request.subscribe.is_best_effort = is_best_effort;
                if let Some(next) = consumer.position {
                    let instance = INSTANCE;
                    request.start_at = StartAt::At(ProducerPosition { instance, next });
                }
                Input::Subscribe(Box::new(request))
            }
            (SubscriptionStep::End, _) => {
                consumer.requests_left = 0;
                consumer.request = None;
                consumer.writer = None;
                Input::Ended(current)
            }
            (SubscriptionStep::LoseConnection, _) => {
                consumer.cut_off();
                Input::Lost(current)
            }
            (SubscriptionStep::Report, Some(writer)) => {
                writer.is_stopped = !writer.is_stopped;
                let states = [ReadState::Reading, ReadState::Stopped];
                Input::Reported(current, states[usize::from(writer.is_stopped)])
            }
            (SubscriptionStep::Leave, Some(writer)) => {
                writer.left_at = Some(self.model.sent);
                Input::Leave(current)
            }
            (SubscriptionStep::Take, _) => return self.take(number, current),
            (_, None) => unreachable!("the step requires a writer"),
        };
        self.producer.machine.handle(input, &self.producer.clock);
    }

    /// Takes one message for a consumer.
    fn take(&mut self, number: usize, id: SubscriptionId) {
        let model = &mut self.model;
        let mut frames = Vec::new();
        let task = TestTask::Writer(id);
        let batch = self.producer.machine.poll_take(id, &task, 1, &mut frames);
        let consumer = &mut model.consumers[number];
        for segment in segments(frames) {
            let is_live = matches!(batch, Poll::Ready(NextBatch::Segments(_)));
            let is_next = consumer.position == Some(segment.first());
            assert!(is_next || !is_live, "gap in the live queue");
            consumer.move_to(segment.first());
            consumer.position = Some(segment.end());
        }
        let writer = consumer.writer.as_mut().expect("the writer exists");
        match batch {
            Poll::Pending => {
                assert_eq!(consumer.position, Some(model.sent), "withheld message");
                assert!(!model.is_retired && writer.left_at.is_none(), "no end");
                writer.is_waiting = true;
            }
            Poll::Ready(NextBatch::End) => {
                let end = writer.left_at.or(model.is_retired.then_some(model.sent));
                assert!(end.is_some() && consumer.position >= end, "early end");
            }
            Poll::Ready(batch) => writer.is_live = matches!(batch, NextBatch::Segments(_)),
        }
    }

    fn carry_out(&mut self, output: &Output<SubscriptionId>, step: ProducerStep) {
        let model = &mut self.model;
        let number_of = |id: SubscriptionId| (id.0 % 2) as usize;
        match *output {
            Output::Accept(Acceptance { id, start, .. }) => {
                let consumer = &mut model.consumers[number_of(id)];
                assert_eq!((consumer.request, consumer.writer), (Some(id), None));
                consumer.writer = Some(WriterModel::default());
                consumer.is_cut_off = false;
                consumer.move_to(start.next);
                model.must_evaluate = true;
            }
            Output::Disconnect(id, CloseCode::REPLACED) => {
                assert_ne!(model.consumers[number_of(id)].request, Some(id));
            }
            Output::Disconnect(id, _) => {
                let number = number_of(id);
                assert!(model.may_disconnect(number, step), "needless eviction");
                model.consumers[number].cut_off();
            }
            Output::Refuse(id, _) => {
                assert!(model.is_retired, "needless refusal");
                model.consumers[number_of(id)].request = None;
            }
            Output::Closed(ref result) => {
                assert!(!std::mem::replace(&mut model.is_drained, true));
                let mut missed = (0..2).filter(|number| model.has_missed(*number));
                match result {
                    Ok(()) => assert!(missed.next().is_none(), "unreported loss"),
                    Err(loss) => {
                        let is_named = missed.any(|number| loss.peer == peer(number as u8));
                        assert!(is_named, "false report");
                    }
                }
            }
            Output::Leaving { .. } | Output::Event(Event::Unsubscribed { .. }) => {
                model.must_evaluate = true;
            }
            _ => {}
        }
    }

    /// Checks the state after a step, and completes the model.
    fn check(&mut self) {
        let Self { model, producer } = self;
        producer.machine.check_invariants();
        let accepted = producer.machine.subscriptions.accepted();
        for consumer in &mut model.consumers {
            let subscription = consumer.request.and_then(|id| accepted.get(&id));
            assert_eq!(subscription.is_some(), consumer.writer.is_some());
            if let Some((subscription, writer)) = subscription.zip(consumer.writer.as_mut()) {
                // Only the state machine knows of a switch, and the search must tell it apart.
                writer.is_replaying = matches!(subscription.source, MessageSource::History(_));
                let is_idle = consumer.position == Some(model.sent)
                    && !model.is_retired
                    && writer.left_at.is_none();
                assert!(is_idle || !writer.is_waiting, "a writer is not woken");
                let must_go = model.is_retired && model.setup != ProducerSetup::WaitsForSlowest;
                assert!(!(must_go && writer.is_stopped), "close waits");
            }
        }
        let has_writer = |it: usize| model.is_ordinary(it) && model.consumers[it].writer.is_some();
        let is_drained = model.is_retired && !(0..2).any(has_writer);
        assert_eq!(model.is_drained, is_drained);
        assert_eq!(
            producer.machine.poll_timeout().is_some(),
            model.is_retired && !model.is_closing && !accepted.is_empty()
        );
        if model.is_sender_waiting && !model.must_evaluate {
            let room = producer.clone().poll_room();
            assert!(room.is_pending(), "the sender is not woken");
            let is_idle = |number| {
                model
                    .receiver(number)
                    .is_some_and(|it| it.is_waiting && it.is_live)
            };
            let may_starve = model.setup == ProducerSetup::WaitsForSlowest;
            let has_message = |it: &ConsumerModel| it.writer.is_some_and(|it| !it.is_waiting);
            assert!(may_starve || !(0..2).any(is_idle), "starvation");
            assert!(
                !model.meets_condition() || model.consumers.iter().any(has_message),
                "deadlock"
            );
        }
    }
}

/// Checks every step in every reachable state, and returns the number of states.
fn explore(setup: ProducerSetup) -> usize {
    let mut open = vec![ExploredState::new(setup)];
    let mut seen = BTreeSet::new();
    while let Some(state) = open.pop() {
        for step in state.model.steps() {
            let mut next = state.clone();
            let checked = catch_unwind(AssertUnwindSafe(|| {
                next.apply(step);
                next.check();
            }));
            if let Err(panic) = checked {
                eprintln!("{step:?} fails in {:#?}", state.model);
                resume_unwind(panic);
            }
            if seen.insert(next.model) && !next.model.is_drained {
                open.push(next);
            }
        }
    }
    println!("{setup:?} has {} states", seen.len());
    seen.len()
}

#[test]
fn every_state_of_a_default_producer_is_correct() {
    assert!(explore(ProducerSetup::Default) > 1_000);
}

#[test]
fn every_state_of_a_producer_that_waits_for_the_slowest_consumer_is_correct() {
    assert!(explore(ProducerSetup::WaitsForSlowest) > 1_000);
}

#[test]
fn every_state_of_a_producer_with_a_history_is_correct() {
    for retained in 1..=smalti_base::by_tier(1, MESSAGES) {
        assert!(explore(ProducerSetup::History(retained)) > 1_000);
    }
}

#[test]
fn every_state_with_a_waiting_or_a_best_effort_consumer_is_correct() {
    assert!(explore(ProducerSetup::OneSlot) > 1_000);
    assert!(explore(ProducerSetup::BestEffort) > 1_000);
}

#[cfg(feature = "testing")]
#[test]
fn the_deliberate_bugs_are_detected() {
    use smalti_base::Mutant;

    for (mutant, violation) in [
        (Mutant::LostConsumerIgnored, "unreported loss"),
        (Mutant::BufferedCountsAsRead, "needless eviction"),
        (Mutant::OnlineWithoutConsumer, "sent to nobody"),
        (Mutant::StoppedSoleConsumerDropped, "needless eviction"),
    ] {
        Mutant::enable_on_thread(Some(mutant));
        let run = catch_unwind(|| explore(ProducerSetup::Default));
        let panic = run.expect_err("the bug should be detected");
        assert_eq!(panic.downcast_ref::<&str>(), Some(&violation), "{mutant:?}");
    }
}
