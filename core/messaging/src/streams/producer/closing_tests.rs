//! Runs a producer with two consumers in every order of events, and checks the result of `close`.

use smalti_base::Machine as _;

use super::tests::{machine, peer, subscribe_input};
use super::*;

/// The number of events in each sequence.
const DEPTH: usize = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SubscriptionStep {
    Subscribe(SubscriptionStart),
    Acknowledge,
    LoseConnection,
    Evict,
    ExceedHistory,
    Report(ReadState),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClosingStep {
    Consumer(u8, SubscriptionStep),
    Close,
    CancelClose,
    Timeout,
}

/// The state of one consumer, as the test has caused it.
#[derive(Clone, Copy, Debug, Default)]
struct ConsumerModel {
    subscription: Option<SubscriptionId>,
    is_stopped: bool,
    /// The subscription has ended against the consumer's will, and no other one has started.
    is_cut_off: bool,
    has_gap: bool,
}

impl ConsumerModel {
    const fn may_have_missed(&self) -> bool {
        self.is_cut_off || self.has_gap
    }

    const fn cut_off(&mut self) {
        self.subscription = None;
        self.is_stopped = false;
        self.is_cut_off = true;
    }
}

struct ClosingModel {
    machine: ProducerMachine,
    disconnect_lagging: bool,
    consumers: [ConsumerModel; 2],
    next_id: u64,
    is_retired: bool,
    is_closing: bool,
    result: Option<Result<(), Loss>>,
}

impl ClosingModel {
    fn after(disconnect_lagging: bool, steps: &[ClosingStep]) -> Self {
        let mut model = Self {
            machine: machine(Config {
                disconnect_lagging,
                ..Config::default()
            }),
            disconnect_lagging,
            consumers: Default::default(),
            next_id: 0,
            is_retired: false,
            is_closing: false,
            result: None,
        };
        for step in steps {
            model.apply(*step);
        }
        model
    }

    fn handle(&mut self, input: Input) {
        self.machine.handle(Instant::ZERO, input);
    }

    fn apply(&mut self, step: ClosingStep) {
        match step {
            ClosingStep::Consumer(number, step) => self.apply_to_consumer(number, step),
            ClosingStep::Close => {
                self.is_retired = true;
                self.is_closing = true;
                self.handle(Input::Closing);
                self.handle(Input::Retire);
            }
            ClosingStep::CancelClose => {
                self.is_closing = false;
                self.handle(Input::NotClosing);
            }
            ClosingStep::Timeout => {
                let (until, _) = self.machine.poll_timeout().unwrap();
                self.machine.handle_timeout(until);
            }
        }
        while let Some(output) = self.machine.poll_output() {
            match output {
                Output::Disconnect { id, .. } => {
                    let mut consumers = self.consumers.iter_mut();
                    let Some(consumer) = consumers.find(|it| it.subscription == Some(id)) else {
                        continue;
                    };
                    let has_stopped = self.is_retired && consumer.is_stopped;
                    assert!(step == ClosingStep::Timeout || has_stopped && self.disconnect_lagging);
                    consumer.cut_off();
                }
                Output::Closed(result) => assert_eq!(self.result.replace(result), None),
                _ => {}
            }
        }
    }

    fn apply_to_consumer(&mut self, number: u8, step: SubscriptionStep) {
        let consumer = &mut self.consumers[usize::from(number)];
        let id = consumer
            .subscription
            .unwrap_or(SubscriptionId(self.next_id));
        let input = match step {
            SubscriptionStep::Subscribe(start) => {
                // A consumer can notice a broken connection before its producer does.
                let was_subscribed = consumer.is_cut_off || consumer.subscription.is_some();
                consumer.has_gap |= was_subscribed && start == SubscriptionStart::Later;
                consumer.is_cut_off = false;
                consumer.is_stopped = false;
                let id = self.next_id;
                self.next_id += 1;
                consumer.subscription = Some(SubscriptionId(id));
                self.handle(subscribe_input(id, number, 0));
                Input::Started(SubscriptionId(id), start)
            }
            SubscriptionStep::Acknowledge => {
                consumer.subscription = None;
                consumer.is_stopped = false;
                Input::Ended(id)
            }
            SubscriptionStep::LoseConnection => {
                consumer.cut_off();
                Input::Lost(id)
            }
            SubscriptionStep::Evict => {
                consumer.cut_off();
                Input::Evicted(id)
            }
            SubscriptionStep::ExceedHistory => {
                consumer.has_gap = true;
                Input::HistoryExceeded(id)
            }
            SubscriptionStep::Report(state) => {
                consumer.is_stopped = state == ReadState::Stopped;
                Input::Reported(id, state)
            }
        };
        self.handle(input);
    }

    fn check(&self, steps: &[ClosingStep]) {
        self.machine.check_invariants();
        let mut subscribed = self.consumers.iter().filter(|it| it.subscription.is_some());
        let is_drained = self.is_retired && subscribed.clone().next().is_none();
        assert_eq!(self.result.is_some(), is_drained, "{steps:?}");
        let has_timer = self.machine.poll_timeout().is_some();
        assert_eq!(
            has_timer,
            self.is_retired && !self.is_closing && !is_drained,
            "{steps:?}"
        );
        if self.is_retired && self.disconnect_lagging {
            assert!(
                !subscribed.any(|it| it.is_stopped),
                "close waits: {steps:?}"
            );
        }
        let missed = |number: u8| self.consumers[usize::from(number)].may_have_missed();
        match self.result {
            Some(Ok(())) => assert!(!missed(0) && !missed(1), "unreported loss: {steps:?}"),
            Some(Err(loss)) => {
                let is_named = |number| missed(number) && loss.peer == peer(number);
                assert!(is_named(0) || is_named(1), "false report: {steps:?}");
            }
            None => {}
        }
    }

    fn steps(&self) -> Vec<ClosingStep> {
        let mut steps = vec![if self.is_closing {
            ClosingStep::CancelClose
        } else {
            ClosingStep::Close
        }];
        steps.extend(self.machine.poll_timeout().map(|_| ClosingStep::Timeout));
        for (number, consumer) in (0..).zip(&self.consumers) {
            let mut own = Vec::new();
            if !self.is_retired {
                own.push(SubscriptionStep::Subscribe(SubscriptionStart::Later));
                own.push(SubscriptionStep::Subscribe(SubscriptionStart::Resumed));
            }
            if consumer.subscription.is_some() {
                let report = if consumer.is_stopped {
                    ReadState::Reading
                } else {
                    ReadState::Stopped
                };
                own.extend([
                    SubscriptionStep::Acknowledge,
                    SubscriptionStep::LoseConnection,
                    SubscriptionStep::Evict,
                    SubscriptionStep::ExceedHistory,
                    SubscriptionStep::Report(report),
                ]);
            }
            steps.extend(
                own.into_iter()
                    .map(|step| ClosingStep::Consumer(number, step)),
            );
        }
        steps
    }
}

/// Checks every continuation of `steps`, and returns the number of those that end the drain.
fn explore(disconnect_lagging: bool, steps: &mut Vec<ClosingStep>) -> usize {
    let model = ClosingModel::after(disconnect_lagging, steps);
    model.check(steps);
    if model.result.is_some() || steps.len() == DEPTH {
        return usize::from(model.result.is_some());
    }
    let mut closed = 0;
    for step in model.steps() {
        steps.push(step);
        closed += explore(disconnect_lagging, steps);
        steps.pop();
    }
    closed
}

#[test]
fn close_fails_exactly_if_a_consumer_may_have_missed_messages() {
    for disconnect_lagging in [true, false] {
        let closed = explore(disconnect_lagging, &mut Vec::new());
        assert!(closed > 1_000, "{closed} sequences");
    }
}

#[test]
fn a_node_that_has_not_answered_fails_close_unless_it_receives_every_message() {
    let unanswered = Loss {
        peer: peer(0),
        cause: LossCause::Unanswered,
    };
    for (start, expected) in [
        (SubscriptionStart::Beginning, Ok(())),
        (SubscriptionStart::Later, Err(unanswered)),
    ] {
        let mut model = ClosingModel::after(true, &[]);
        model.handle(Input::Unanswered(peer(0)));
        model.apply(ClosingStep::Consumer(0, SubscriptionStep::Subscribe(start)));
        model.apply(ClosingStep::Close);
        model.apply(ClosingStep::Consumer(0, SubscriptionStep::Acknowledge));
        assert_eq!(model.result, Some(expected));
    }
}

#[cfg(feature = "testing")]
#[test]
fn the_deliberate_bug_is_detected() {
    smalti_base::Mutant::enable_on_thread(Some(smalti_base::Mutant::LostConsumerIgnored));
    let run = std::panic::catch_unwind(|| explore(true, &mut Vec::new()));
    let panic = run.expect_err("the bug should be detected");
    let message = panic.downcast_ref::<String>().unwrap();
    assert!(message.contains("unreported loss"), "{message}");
}
