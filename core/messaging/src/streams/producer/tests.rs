//! Tests the admission of consumers, and the end of a producer.

use std::collections::BTreeSet;

use proptest::prelude::*;
use smalti_base::Machine as _;
use smalti_base::id::{Digest, StreamId};

use super::*;
use crate::streams::ConsumerNumber;

const INSTANCE: ProducerInstance = ProducerInstance::from_bytes([2; 32]);

pub(super) fn machine(config: Config) -> ProducerMachine {
    ProducerMachine::new(config, INSTANCE)
}

pub(super) fn peer(n: u8) -> PeerId {
    PeerId::from_bytes([n; 32])
}

pub(super) fn subscribe_input(id: u64, peer_number: u8, consumer: u64) -> Input {
    Input::Subscribe {
        id: SubscriptionId(id),
        peer: peer(peer_number),
        request: Subscribe {
            stream: StreamId::from("prices"),
            schema: Digest::from_bytes([1; 32]),
            consumer: ConsumerNumber(consumer),
            criteria: None,
            is_best_effort: false,
        },
        message_type: None,
        accepted: true,
    }
}

/// Handles `input` and returns the outputs other than events.
fn handle(machine: &mut ProducerMachine, now: Instant, input: Input) -> Vec<Output> {
    machine.handle(now, input);
    drain(machine)
}

fn drain(machine: &mut ProducerMachine) -> Vec<Output> {
    machine.check_invariants();
    std::iter::from_fn(|| machine.poll_output())
        .filter(|output| !matches!(output, Output::Event(_)))
        .collect()
}

fn accept(id: u64) -> Output {
    Output::Accept {
        id: SubscriptionId(id),
        instance: INSTANCE,
    }
}

fn refuse(id: u64, refusal: SubscriptionRefusal) -> Output {
    Output::Refuse {
        id: SubscriptionId(id),
        refusal,
    }
}

fn disconnect(id: u64, code: CloseCode) -> Output {
    Output::Disconnect {
        id: SubscriptionId(id),
        code,
    }
}

fn wait(id: u64, max: u64) -> Output {
    Output::Wait {
        id: SubscriptionId(id),
        max,
    }
}

fn ended(id: u64) -> Input {
    Input::Ended(SubscriptionId(id))
}

#[test]
fn consumers_beyond_the_capacity_wait_and_are_admitted_in_fifo_order() {
    let mut machine = machine(Config {
        max_consumers: 2,
        max_waiting: 3,
        ..Config::default()
    });
    let now = Instant::ZERO;
    assert_eq!(
        handle(&mut machine, now, subscribe_input(0, 1, 0)),
        [accept(0)]
    );
    assert_eq!(
        handle(&mut machine, now, subscribe_input(1, 1, 1)),
        [accept(1)]
    );
    for (id, peer) in [(2, 2), (3, 3), (4, 4)] {
        assert_eq!(
            handle(&mut machine, now, subscribe_input(id, peer, 0)),
            [wait(id, 2)]
        );
    }
    let full = SubscriptionRefusal::NoCapacity { max: 2 };
    assert_eq!(
        handle(&mut machine, now, subscribe_input(5, 5, 0)),
        [refuse(5, full)]
    );
    // A waiting consumer that repeats its request moves to the end of the list.
    assert_eq!(
        handle(&mut machine, now, subscribe_input(6, 2, 0)),
        [disconnect(2, CloseCode::REPLACED), wait(6, 2)]
    );
    assert_eq!(handle(&mut machine, now, ended(0)), [accept(3)]);
    // A consumer that cancels its request is skipped.
    assert_eq!(handle(&mut machine, now, ended(4)), []);
    assert_eq!(handle(&mut machine, now, ended(1)), [accept(6)]);
    assert_eq!(handle(&mut machine, now, ended(3)), []);
    assert_eq!(
        handle(&mut machine, now, subscribe_input(7, 7, 0)),
        [accept(7)]
    );
}

#[test]
fn a_waiting_consumer_is_refused_when_it_can_no_longer_be_admitted() {
    let mut machine = machine(Config {
        max_consumers: 1,
        ..Config::default()
    });
    let now = Instant::ZERO;
    for (id, peer) in [(0, 1), (1, 2), (2, 3), (3, 4)] {
        handle(&mut machine, now, subscribe_input(id, peer, 0));
    }
    let results = BTreeMap::from([(peer(2), false), (peer(3), true)]);
    assert_eq!(
        handle(&mut machine, now, Input::PredicateResults(results)),
        [refuse(1, SubscriptionRefusal::Rejected)]
    );
    // A waiting consumer that leaves is removed without any output.
    assert_eq!(
        handle(&mut machine, now, Input::Leave(SubscriptionId(2))),
        []
    );
    assert_eq!(
        handle(&mut machine, now, Input::Retire),
        [Output::Drain, refuse(3, SubscriptionRefusal::ShuttingDown)]
    );
    assert_eq!(
        handle(&mut machine, now, ended(0)),
        [Output::Closed(Ok(())), Output::Ended]
    );
}

#[test]
fn a_leaving_consumer_holds_its_slot_until_it_has_finished() {
    let mut machine = machine(Config {
        max_consumers: 1,
        ..Config::default()
    });
    let now = Instant::ZERO;
    handle(&mut machine, now, subscribe_input(0, 1, 0));
    handle(&mut machine, now, subscribe_input(1, 2, 0));
    let id = SubscriptionId(0);
    assert_eq!(
        handle(&mut machine, now, Input::Leave(id)),
        [Output::Finish(id)]
    );
    assert_eq!(handle(&mut machine, now, ended(0)), [accept(1)]);
}

#[test]
fn unindexed_criteria_are_limited_and_equal_ones_are_shared() {
    let mut machine = machine(Config::default());
    let with_criteria = |id: u64, number: u64| {
        let mut input = subscribe_input(id, 1, id);
        if let Input::Subscribe { request, .. } = &mut input {
            request.criteria = Some(Criteria::field("n").above(number));
        }
        input
    };
    let now = Instant::ZERO;
    let max = CRITERIA_MAX as u64;
    for id in 0..max {
        assert_eq!(
            handle(&mut machine, now, with_criteria(id, id)),
            [accept(id)]
        );
    }
    let refusal = SubscriptionRefusal::TooManyCriteria { max };
    assert_eq!(
        handle(&mut machine, now, with_criteria(max, max)),
        [refuse(max, refusal)]
    );
    assert_eq!(
        handle(&mut machine, now, with_criteria(max + 1, 0)),
        [accept(max + 1)]
    );
    assert_eq!(
        handle(&mut machine, now, subscribe_input(max + 2, 2, 0)),
        [accept(max + 2)]
    );
    let mut indexed = subscribe_input(1_000, 3, 0);
    if let Input::Subscribe { request, .. } = &mut indexed {
        request.criteria = Some(Criteria::field("n").is(1));
    }
    assert_eq!(handle(&mut machine, now, indexed), [accept(1_000)]);
    handle(&mut machine, now, ended(1));
    assert_eq!(
        handle(&mut machine, now, with_criteria(max + 3, max)),
        [accept(max + 3)]
    );
}

#[test]
fn a_resubscribing_consumer_replaces_its_subscription() {
    let mut machine = machine(Config {
        max_consumers: 1,
        ..Config::default()
    });
    let now = Instant::ZERO;
    assert_eq!(
        handle(&mut machine, now, subscribe_input(0, 1, 7)),
        [accept(0)]
    );
    assert_eq!(
        handle(&mut machine, now, subscribe_input(1, 1, 7)),
        [disconnect(0, CloseCode::REPLACED), accept(1)]
    );
    // A late end of the old subscription does not affect the new one.
    assert_eq!(
        handle(&mut machine, now, Input::Ended(SubscriptionId(0))),
        []
    );
    assert_eq!(machine.subscriptions(), 1);
}

#[test]
fn refusals_include_their_reason() {
    let mut rejected = subscribe_input(0, 1, 0);
    if let Input::Subscribe { accepted, .. } = &mut rejected {
        *accepted = false;
    }
    let refused = handle(&mut machine(Config::default()), Instant::ZERO, rejected);
    assert_eq!(refused, [refuse(0, SubscriptionRefusal::Rejected)]);
    let mut retired = machine(Config::default());
    handle(&mut retired, Instant::ZERO, Input::Retire);
    let refused = handle(&mut retired, Instant::ZERO, subscribe_input(0, 1, 0));
    assert_eq!(refused, [refuse(0, SubscriptionRefusal::ShuttingDown)]);
}

#[test]
fn a_peer_that_is_no_longer_accepted_loses_all_its_subscriptions() {
    let mut machine = machine(Config::default());
    let now = Instant::ZERO;
    for input in [
        subscribe_input(0, 1, 0),
        subscribe_input(1, 1, 1),
        subscribe_input(2, 2, 0),
    ] {
        handle(&mut machine, now, input);
    }
    let results = BTreeMap::from([(peer(1), false), (peer(2), true), (peer(3), false)]);
    assert_eq!(
        handle(&mut machine, now, Input::PredicateResults(results)),
        [
            disconnect(0, CloseCode::STREAM_REJECTED),
            disconnect(1, CloseCode::STREAM_REJECTED)
        ]
    );
}

#[test]
fn a_retired_producer_drains_and_ends_with_its_last_consumer_or_the_timeout() {
    let now = Instant::ZERO;
    assert_eq!(
        handle(&mut machine(Config::default()), now, Input::Retire),
        [Output::Drain, Output::Closed(Ok(())), Output::Ended]
    );
    let mut taken = machine(Config::default());
    handle(&mut taken, now, subscribe_input(0, 1, 0));
    assert_eq!(handle(&mut taken, now, Input::Retire), [Output::Drain]);
    assert_eq!(handle(&mut taken, now, Input::Retire), []);
    assert_eq!(
        handle(&mut taken, now, Input::Ended(SubscriptionId(0))),
        [Output::Closed(Ok(())), Output::Ended]
    );
    let mut stuck = machine(Config::default());
    handle(&mut stuck, now, subscribe_input(0, 1, 0));
    handle(&mut stuck, now, Input::Retire);
    let (deadline, reason) = stuck.poll_timeout().unwrap();
    assert_eq!((deadline, reason), (now + Duration::from_secs(5), "drain"));
    stuck.handle_timeout(deadline);
    let loss = Loss {
        peer: peer(1),
        cause: LossCause::DrainExpired,
    };
    assert_eq!(
        drain(&mut stuck),
        [
            disconnect(0, CloseCode::STREAM_TOO_SLOW),
            Output::Closed(Err(loss)),
            Output::Ended
        ]
    );
    assert_eq!(stuck.poll_timeout(), None);
}

#[derive(Clone, Debug)]
enum AdmissionStep {
    Subscribe {
        peer: u8,
        consumer: u64,
        accepted: bool,
    },
    End(u64),
    Leave(u64),
    PredicateResult(u8, bool),
    Evict(u64),
    Stop(u64),
    Wait(u64),
    Retire,
}

fn steps() -> impl Strategy<Value = Vec<AdmissionStep>> {
    let step = prop_oneof![
        8 => (0..4u8, 0..3u64, prop::bool::weighted(0.8)).prop_map(
            |(peer, consumer, accepted)| AdmissionStep::Subscribe { peer, consumer, accepted }
        ),
        4 => (0..30u64).prop_map(AdmissionStep::End),
        1 => (0..30u64).prop_map(AdmissionStep::Leave),
        2 => (0..4u8, any::<bool>()).prop_map(|(peer, is_accepted)| AdmissionStep::PredicateResult(peer, is_accepted)),
        1 => (0..30u64).prop_map(AdmissionStep::Evict),
        2 => (0..30u64).prop_map(AdmissionStep::Stop),
        2 => (0..3_000u64).prop_map(AdmissionStep::Wait),
        1 => Just(AdmissionStep::Retire),
    ];
    prop::collection::vec(step, 0..60)
}

proptest! {
    /// Each request gets exactly one immediate reply. If that reply puts the request on the
    /// waiting list, at most one more reply follows. The outputs, the events and the state
    /// machine agree on the set of subscriptions.
    #[test]
    fn requests_are_answered_once_and_outputs_agree(steps in steps()) {
        let config = Config { max_consumers: 4, max_waiting: 3, ..Config::default() };
        let mut machine = machine(config);
        let mut now = Instant::ZERO;
        let mut live = BTreeSet::new();
        let mut reported = BTreeSet::new();
        let mut waiting = BTreeSet::new();
        let mut ended = false;
        for (n, step) in steps.into_iter().enumerate() {
            let id = n as u64;
            let mut unanswered = None;
            match step {
                AdmissionStep::Subscribe { peer: number, consumer, accepted: is_accepted } => {
                    unanswered = Some(SubscriptionId(id));
                    let mut input = subscribe_input(id, number, consumer);
                    if let Input::Subscribe { accepted, .. } = &mut input {
                        *accepted = is_accepted;
                    }
                    machine.handle(now, input);
                }
                AdmissionStep::End(id) => {
                    live.remove(&SubscriptionId(id));
                    waiting.remove(&SubscriptionId(id));
                    machine.handle(now, Input::Ended(SubscriptionId(id)));
                }
                AdmissionStep::Leave(id) => {
                    waiting.remove(&SubscriptionId(id));
                    machine.handle(now, Input::Leave(SubscriptionId(id)));
                }
                AdmissionStep::PredicateResult(number, is_accepted) => {
                    machine.handle(now, Input::PredicateResults(BTreeMap::from([(peer(number), is_accepted)])));
                }
                AdmissionStep::Evict(id) => machine.handle(now, Input::Evicted(SubscriptionId(id))),
                AdmissionStep::Stop(id) => {
                    machine.handle(now, Input::Reported(SubscriptionId(id), ReadState::Stopped));
                }
                AdmissionStep::Wait(millis) => {
                    now += Duration::from_millis(millis);
                    machine.handle_timeout(now);
                }
                AdmissionStep::Retire => machine.handle(now, Input::Retire),
            }
            machine.check_invariants();
            while let Some(output) = machine.poll_output() {
                let refuses = matches!(
                    output,
                    Output::Refuse { .. } | Output::Event(Event::Refused { .. })
                );
                prop_assert!(!ended || refuses);
                match output {
                    Output::Accept { id, .. } => {
                        prop_assert!(waiting.remove(&id) || unanswered.take() == Some(id));
                        live.insert(id);
                    }
                    Output::Refuse { id, .. } => {
                        prop_assert!(waiting.remove(&id) || unanswered.take() == Some(id));
                    }
                    Output::Wait { id, .. } => {
                        prop_assert_eq!(unanswered.take(), Some(id));
                        waiting.insert(id);
                    }
                    Output::Disconnect { id, .. } => {
                        prop_assert!(live.remove(&id) || waiting.remove(&id));
                    }
                    Output::Finish(id) => prop_assert!(live.contains(&id)),
                    Output::Ended => ended = true,
                    Output::Closed(_) | Output::Drain => {}
                    Output::Event(Event::Waiting { id, .. }) => {
                        prop_assert!(waiting.contains(&id));
                    }
                    Output::Event(Event::Subscribed { id, .. }) => {
                        prop_assert!(reported.insert(id));
                    }
                    Output::Event(Event::Unsubscribed { id, .. }) => {
                        prop_assert!(reported.remove(&id));
                    }
                    Output::Event(Event::Refused { .. }) => {}
                }
            }
            prop_assert_eq!(unanswered, None);
            prop_assert_eq!(&live, &reported);
            prop_assert_eq!(live.len(), machine.subscriptions());
            prop_assert!(!ended || live.is_empty() && waiting.is_empty());
        }
    }
}
