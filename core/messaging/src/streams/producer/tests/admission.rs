//! Tests the admission of consumers, and the end of a producer.

use proptest::prelude::*;

use super::*;

type TestInput = Input<SubscriptionId>;
type TestOutput = Output<SubscriptionId>;

fn subscribe_input(number: u64, peer: u8, consumer: u64) -> TestInput {
    Input::Subscribe(Box::new(request(number, peer, consumer)))
}

fn accept(number: u64) -> TestOutput {
    Output::Accept(Acceptance {
        id: id(number),
        peer: peer(0),
        channel: id(number),
        start: ProducerPosition {
            instance: INSTANCE,
            next: 0,
        },
        criteria: None,
        is_best_effort: false,
        is_view: false,
        lacks_history: false,
    })
}

/// Handles `input`, and returns the outputs. An acceptance retains only its id.
fn handle(producer: &mut TestProducer, input: TestInput) -> Vec<TestOutput> {
    let outputs = producer.handle(input).into_iter();
    let simplify = |output| match output {
        Output::Accept(acceptance) => accept(acceptance.id.0),
        output => output,
    };
    outputs.map(simplify).collect()
}

fn refuse(number: u64, refusal: SubscriptionRefusal) -> TestOutput {
    Output::Refuse(id(number), refusal)
}

fn disconnect(number: u64, code: CloseCode) -> TestOutput {
    Output::Disconnect(id(number), code)
}

fn wait(number: u64, max: u64) -> TestOutput {
    let id = id(number);
    Output::Wait {
        id,
        channel: id,
        max,
    }
}

fn ended(number: u64) -> TestInput {
    Input::Ended(id(number))
}

#[test]
fn consumers_beyond_the_capacity_wait_and_are_admitted_in_fifo_order() {
    let mut producer = TestProducer::new(Config {
        max_consumers: 2,
        max_waiting: 3,
        ..Config::default()
    });
    assert_eq!(handle(&mut producer, subscribe_input(0, 1, 0)), [accept(0)]);
    assert_eq!(handle(&mut producer, subscribe_input(1, 1, 1)), [accept(1)]);
    for (id, peer) in [(2, 2), (3, 3), (4, 4)] {
        assert_eq!(
            handle(&mut producer, subscribe_input(id, peer, 0)),
            [wait(id, 2)]
        );
    }
    let full = SubscriptionRefusal::NoCapacity { max: 2 };
    assert_eq!(
        handle(&mut producer, subscribe_input(5, 5, 0)),
        [refuse(5, full)]
    );
    // A waiting consumer that repeats its request moves to the end of the list.
    assert_eq!(
        handle(&mut producer, subscribe_input(6, 2, 0)),
        [disconnect(2, CloseCode::REPLACED), wait(6, 2)]
    );
    assert_eq!(handle(&mut producer, ended(0)), [accept(3)]);
    // A consumer that cancels its request is skipped.
    assert_eq!(handle(&mut producer, ended(4)), []);
    assert_eq!(handle(&mut producer, ended(1)), [accept(6)]);
    assert_eq!(handle(&mut producer, ended(3)), []);
    assert_eq!(handle(&mut producer, subscribe_input(7, 7, 0)), [accept(7)]);
}

#[test]
fn a_waiting_consumer_is_refused_when_it_can_no_longer_be_admitted() {
    let mut producer = TestProducer::new(Config {
        max_consumers: 1,
        ..Config::default()
    });
    for (id, peer) in [(0, 1), (1, 2), (2, 3), (3, 4)] {
        handle(&mut producer, subscribe_input(id, peer, 0));
    }
    let rejected = BTreeSet::from([peer(2)]);
    assert_eq!(
        handle(&mut producer, Input::Rejected(rejected)),
        [refuse(1, SubscriptionRefusal::Rejected)]
    );
    // A waiting consumer that leaves is removed without any output.
    assert_eq!(handle(&mut producer, Input::Leave(SubscriptionId(2))), []);
    assert_eq!(
        handle(&mut producer, Input::Retire),
        [Output::Drain, refuse(3, SubscriptionRefusal::ShuttingDown)]
    );
    assert_eq!(
        handle(&mut producer, ended(0)),
        [Output::Closed(Ok(())), Output::Ended]
    );
}

#[test]
fn a_leaving_consumer_holds_its_slot_until_it_has_finished() {
    let mut producer = TestProducer::new(Config {
        max_consumers: 1,
        ..Config::default()
    });
    handle(&mut producer, subscribe_input(0, 1, 0));
    handle(&mut producer, subscribe_input(1, 2, 0));
    let id = SubscriptionId(0);
    assert_eq!(
        handle(&mut producer, Input::Leave(id)),
        [Output::Leaving { id, peer: peer(1) }]
    );
    assert_eq!(handle(&mut producer, ended(0)), [accept(1)]);
}

#[test]
fn unindexed_criteria_are_limited_and_equal_ones_are_shared() {
    let mut producer = TestProducer::new(Config::default());
    let with_criteria = |id: u64, number: u64| {
        let mut input = subscribe_input(id, 1, id);
        if let Input::Subscribe(request) = &mut input {
            request.subscribe.criteria = Some(Criteria::field("n").above(number));
        }
        input
    };
    let max = CRITERIA_MAX as u64;
    for id in 0..max {
        assert_eq!(handle(&mut producer, with_criteria(id, id)), [accept(id)]);
    }
    let refusal = SubscriptionRefusal::TooManyCriteria { max };
    assert_eq!(
        handle(&mut producer, with_criteria(max, max)),
        [refuse(max, refusal)]
    );
    assert_eq!(
        handle(&mut producer, with_criteria(max + 1, 0)),
        [accept(max + 1)]
    );
    assert_eq!(
        handle(&mut producer, subscribe_input(max + 2, 2, 0)),
        [accept(max + 2)]
    );
    let mut indexed = subscribe_input(1_000, 3, 0);
    if let Input::Subscribe(request) = &mut indexed {
        request.subscribe.criteria = Some(Criteria::field("n").is(1));
    }
    assert_eq!(handle(&mut producer, indexed), [accept(1_000)]);
    handle(&mut producer, ended(1));
    assert_eq!(
        handle(&mut producer, with_criteria(max + 3, max)),
        [accept(max + 3)]
    );
}

#[test]
fn a_resubscribing_consumer_replaces_its_subscription() {
    let mut producer = TestProducer::new(Config {
        max_consumers: 1,
        ..Config::default()
    });
    assert_eq!(handle(&mut producer, subscribe_input(0, 1, 7)), [accept(0)]);
    assert_eq!(
        handle(&mut producer, subscribe_input(1, 1, 7)),
        [disconnect(0, CloseCode::REPLACED), accept(1)]
    );
    // A late end of the old subscription does not affect the new one.
    assert_eq!(handle(&mut producer, Input::Ended(SubscriptionId(0))), []);
    assert_eq!(producer.machine.subscriptions.accepted().len(), 1);
}

#[test]
fn refusals_include_their_reason() {
    let mut rejected = subscribe_input(0, 1, 0);
    if let Input::Subscribe(request) = &mut rejected {
        request.is_authorized = false;
    }
    let refused = handle(&mut TestProducer::new(Config::default()), rejected);
    assert_eq!(refused, [refuse(0, SubscriptionRefusal::Rejected)]);
    let mut retired = TestProducer::new(Config::default());
    handle(&mut retired, Input::Retire);
    let refused = handle(&mut retired, subscribe_input(0, 1, 0));
    assert_eq!(refused, [refuse(0, SubscriptionRefusal::ShuttingDown)]);
}

#[test]
fn a_peer_that_is_no_longer_accepted_loses_all_its_subscriptions() {
    let mut producer = TestProducer::new(Config::default());
    for input in [
        subscribe_input(0, 1, 0),
        subscribe_input(1, 1, 1),
        subscribe_input(2, 2, 0),
    ] {
        handle(&mut producer, input);
    }
    let rejected = BTreeSet::from([peer(1), peer(3)]);
    assert_eq!(
        handle(&mut producer, Input::Rejected(rejected)),
        [
            disconnect(0, CloseCode::STREAM_REJECTED),
            disconnect(1, CloseCode::STREAM_REJECTED)
        ]
    );
}

#[test]
fn a_retired_producer_drains_and_ends_with_its_last_consumer_or_the_timeout() {
    assert_eq!(
        handle(&mut TestProducer::new(Config::default()), Input::Retire),
        [Output::Drain, Output::Closed(Ok(())), Output::Ended]
    );
    let mut taken = TestProducer::new(Config::default());
    handle(&mut taken, subscribe_input(0, 1, 0));
    assert_eq!(handle(&mut taken, Input::Retire), [Output::Drain]);
    assert_eq!(handle(&mut taken, Input::Retire), []);
    assert_eq!(
        handle(&mut taken, Input::Ended(SubscriptionId(0))),
        [Output::Closed(Ok(())), Output::Ended]
    );
    let mut stuck = TestProducer::new(Config::default());
    handle(&mut stuck, subscribe_input(0, 1, 0));
    handle(&mut stuck, Input::Retire);
    let deadline = stuck.machine.poll_timeout().unwrap();
    assert_eq!(deadline, Instant::ZERO + Duration::from_secs(5));
    stuck.machine.handle_timeout(deadline);
    let loss = Loss {
        peer: peer(1),
        cause: LossCause::DrainExpired,
    };
    assert_eq!(
        stuck.outputs(),
        [
            disconnect(0, CloseCode::STREAM_TOO_SLOW),
            Output::Closed(Err(loss)),
            Output::Ended
        ]
    );
    assert_eq!(stuck.machine.poll_timeout(), None);
}

#[test]
fn a_node_that_has_not_answered_fails_close_unless_it_receives_every_message() {
    let unanswered = Loss {
        peer: peer(0),
        cause: LossCause::Unanswered,
    };
    for (missed, expected) in [(0, Ok(())), (1, Err(unanswered))] {
        let mut producer = TestProducer::online(Config {
            awaits_consumers: true,
            ..buffered(10)
        });
        assert!(producer.poll_room().is_pending());
        let missing = vec![peer(0)];
        producer.handle(Input::Answered { missing });
        assert_eq!(producer.machine.take_woken(), [TestTask::Sender]);
        (0..missed).for_each(|_| producer.push("x").unwrap());
        producer.subscribe(id(0), None);
        producer.handle(Input::Retire);
        assert_eq!(
            producer.handle(ended(0)),
            [Output::Closed(expected), Output::Ended]
        );
    }
}

#[test]
fn a_shutdown_starts_the_timeout_although_a_handle_waits() {
    let mut producer = TestProducer::online(Config::default());
    producer.subscribe(id(0), None);
    producer.machine.begin_close();
    producer.handle(Input::Retire);
    assert_eq!(producer.machine.poll_timeout(), None);
    producer.clock.elapsed = Duration::from_secs(60);
    producer.handle(Input::ShutDown);
    let deadline = Instant::ZERO + Duration::from_secs(65);
    assert_eq!(producer.machine.poll_timeout(), Some(deadline));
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
    Reject(u8),
    Lose(u64),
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
        1 => (0..4u8).prop_map(AdmissionStep::Reject),
        1 => (0..30u64).prop_map(AdmissionStep::Lose),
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
        let TestProducer { mut machine, mut clock } = TestProducer::new(config);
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
                    if let Input::Subscribe(request) = &mut input {
                        request.is_authorized = is_accepted;
                    }
                    machine.handle(input, &clock);
                }
                AdmissionStep::End(id) => {
                    live.remove(&SubscriptionId(id));
                    waiting.remove(&SubscriptionId(id));
                    machine.handle(Input::Ended(SubscriptionId(id)), &clock);
                }
                AdmissionStep::Leave(id) => {
                    waiting.remove(&SubscriptionId(id));
                    machine.handle(Input::Leave(SubscriptionId(id)), &clock);
                }
                AdmissionStep::Reject(number) => {
                    machine.handle(Input::Rejected(BTreeSet::from([peer(number)])), &clock);
                }
                AdmissionStep::Lose(id) => {
                    live.remove(&SubscriptionId(id));
                    waiting.remove(&SubscriptionId(id));
                    machine.handle(Input::Lost(SubscriptionId(id)), &clock);
                }
                AdmissionStep::Stop(id) => {
                    machine.handle(Input::Reported(SubscriptionId(id), ReadState::Stopped), &clock);
                }
                AdmissionStep::Wait(millis) => {
                    clock.elapsed += Duration::from_millis(millis);
                    machine.handle_timeout(clock.now());
                }
                AdmissionStep::Retire => machine.handle(Input::Retire, &clock),
            }
            machine.check_invariants();
            while let Some(output) = machine.poll_output() {
                let refuses = matches!(
                    output,
                    Output::Refuse(..) | Output::Event(Event::Refused { .. })
                );
                prop_assert!(!ended || refuses);
                match output {
                    Output::Accept(Acceptance { id, .. }) => {
                        prop_assert!(waiting.remove(&id) || unanswered.take() == Some(id));
                        live.insert(id);
                    }
                    Output::Refuse(id, _) => {
                        prop_assert!(waiting.remove(&id) || unanswered.take() == Some(id));
                    }
                    Output::Wait { id, .. } => {
                        prop_assert_eq!(unanswered.take(), Some(id));
                        waiting.insert(id);
                    }
                    Output::Disconnect(id, _) => {
                        prop_assert!(live.remove(&id) || waiting.remove(&id));
                    }
                    Output::Leaving { id, .. } => prop_assert!(live.contains(&id)),
                    Output::Ended => ended = true,
                    Output::Closed(_) | Output::Drain => {}
                    Output::Evicted(_) | Output::CheckConnections => unreachable!("nothing is sent"),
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
            prop_assert_eq!(live.len(), machine.subscriptions.accepted().len());
            prop_assert!(!ended || live.is_empty() && waiting.is_empty());
        }
    }
}
