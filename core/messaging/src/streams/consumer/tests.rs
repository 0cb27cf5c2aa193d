mod random;
mod selection;

use rand::SeedableRng;
use smalti_base::Machine as _;
use smalti_base::time::Duration;

use super::*;
use crate::streams::ProducerInstance;
use crate::streams::history::Position;

const RUN: ProducerInstance = ProducerInstance::from_bytes([2; 32]);

fn machine() -> ConsumerMachine {
    ConsumerMachine::new(Config::default(), ChaCha8Rng::seed_from_u64(7))
}

fn peer(n: u8) -> PeerId {
    PeerId::from_bytes([n; 32])
}

fn candidate(n: u8) -> Candidate {
    let version = EntryVersion {
        run: 1,
        sequence: 0,
    };
    Candidate {
        peer: peer(n),
        version,
        accepted: true,
        is_reached: true,
        cost: Cost::default(),
    }
}

fn drain(machine: &mut ConsumerMachine) -> Vec<Output> {
    machine.check_invariants();
    std::iter::from_fn(|| machine.poll_output())
        .filter(|output| !matches!(output, Output::Changed(_)))
        .collect()
}

fn handle(machine: &mut ConsumerMachine, now: Instant, input: Input) -> Vec<Output> {
    machine.handle(now, input);
    drain(machine)
}

/// Returns a catalog update after which exactly `candidates` produce the stream.
fn catalog(machine: &ConsumerMachine, candidates: &[Candidate]) -> Input {
    let is_listed = |peer: &PeerId| candidates.iter().any(|candidate| candidate.peer == *peer);
    let known = machine.producers.keys().copied();
    Input::CatalogChanged {
        listed: candidates.to_vec(),
        unlisted: known.filter(|peer| !is_listed(peer)).collect(),
        far: Vec::new(),
    }
}

fn listed(machine: &mut ConsumerMachine, now: Instant, candidates: &[Candidate]) -> Vec<Output> {
    let input = catalog(machine, candidates);
    handle(machine, now, input)
}

fn subscribe(attempt: u64, n: u8) -> Output {
    subscribe_at(attempt, n, StartAt::Now)
}

const fn position(next: u64) -> ProducerPosition {
    let instance = RUN;
    ProducerPosition { instance, next }
}

fn subscribe_at(attempt: u64, n: u8, beginning: StartAt) -> Output {
    Output::Subscribe {
        attempt: AttemptId(attempt),
        peer: peer(n),
        start_at: beginning,
    }
}

fn subscribed(attempt: u64, instance: ProducerInstance, first: u64) -> Input {
    Input::Subscribed {
        age: Duration::MAX,
        attempt: AttemptId(attempt),
        accepted: ProducerPosition {
            instance,
            next: first,
        },
    }
}

fn span(instance: ProducerInstance, first: u64, next: u64) -> Option<Span> {
    let accepted = ProducerPosition {
        instance,
        next: first,
    };
    Some(Span { accepted, next })
}

fn lost(attempt: u64, span: Option<Span>) -> Input {
    Input::Lost {
        attempt: AttemptId(attempt),
        span,
        code: None,
    }
}

fn unsubscribed(n: u8) -> Output {
    Output::Event(Event::Unsubscribed {
        peer: peer(n),
        reason: None,
    })
}

/// Advances to the next timeout and returns the outputs.
fn wait(machine: &mut ConsumerMachine, now: &mut Instant) -> Vec<Output> {
    let (deadline, reason) = machine.poll_timeout().unwrap();
    *now = deadline;
    machine.handle_timeout(*now);
    match drain(machine) {
        outputs if outputs.is_empty() && reason == "answer" => wait(machine, now),
        outputs => outputs,
    }
}

#[test]
fn listed_producers_are_subscribed_to_and_removed_when_they_end() {
    let mut machine = machine();
    let now = Instant::ZERO;
    assert_eq!(
        listed(&mut machine, now, &[candidate(1), candidate(2)]),
        [subscribe(0, 1), subscribe(1, 2)]
    );
    // Repeating the update has no effect.
    assert_eq!(listed(&mut machine, now, &[candidate(1), candidate(2)]), []);
    assert_eq!(
        handle(&mut machine, now, subscribed(0, RUN, 5)),
        [Output::Event(Event::Subscribed { peer: peer(1) })]
    );
    assert_eq!(listed(&mut machine, now, &[]), []);
    assert_eq!(handle(&mut machine, now, lost(1, None)), []);
    // A subscribed producer can send its remaining messages before it is removed.
    assert_eq!(machine.producers().count(), 1);
    assert_eq!(
        handle(&mut machine, now, lost(0, span(RUN, 5, 9))),
        [unsubscribed(1)]
    );
    assert_eq!(
        (machine.producers().count(), machine.poll_timeout()),
        (0, None)
    );
}

/// Two producers are removed from the catalog before their replies reach the consumer.
fn pending_requests_survive_catalog_removal(config: Config) {
    let mut machine = ConsumerMachine::new(config, ChaCha8Rng::seed_from_u64(7));
    let now = Instant::ZERO;
    listed(&mut machine, now, &[candidate(1), candidate(2)]);
    let waiting = Input::Waiting {
        attempt: AttemptId(1),
        max: 1,
    };
    handle(&mut machine, now, waiting);
    assert_eq!(
        listed(&mut machine, now, &[]),
        [],
        "pending requests are not cancelled"
    );
    for (attempt, n) in [(0, 1), (1, 2)] {
        assert_eq!(
            handle(&mut machine, now, subscribed(attempt, RUN, 0)),
            [subscribed_event(n)]
        );
        assert_eq!(
            handle(&mut machine, now, lost(attempt, span(RUN, 0, 1))),
            [unsubscribed(n)]
        );
    }
    assert!(machine.producers.is_empty());
    assert_eq!(machine.poll_timeout(), None);
}

#[test]
fn a_reply_that_arrives_after_the_catalog_removal_starts_the_subscription() {
    pending_requests_survive_catalog_removal(Config::default());
}

#[test]
fn a_failed_request_to_an_unlisted_producer_is_not_retried() {
    let attempt = AttemptId(0);
    let refusal = SubscriptionRefusal::ShuttingDown;
    for failure in [lost(0, None), Input::Refused { attempt, refusal }] {
        let mut machine = machine();
        listed(&mut machine, Instant::ZERO, &[candidate(1)]);
        listed(&mut machine, Instant::ZERO, &[]);
        handle(&mut machine, Instant::ZERO, failure);
        assert!(machine.producers.is_empty());
        assert_eq!(machine.poll_timeout(), None);
    }
}

#[test]
fn a_pending_request_to_an_unlisted_producer_does_not_delay_its_replacement() {
    let mut machine = with_producer_limit(1);
    let now = Instant::ZERO;
    listed(&mut machine, now, &[at_cost(1, 10), at_cost(2, 20)]);
    assert_eq!(
        listed(&mut machine, now, &[at_cost(2, 20)]),
        [subscribe(1, 2)]
    );
    handle(&mut machine, now, subscribed(1, RUN, 0));
    // The closing producer delivers its last messages without displacing the replacement.
    assert_eq!(
        handle(&mut machine, now, subscribed(0, RUN, 0)),
        [subscribed_event(1)]
    );
}

#[test]
fn a_subscription_survives_a_temporary_removal_from_the_catalog() {
    let mut machine = machine();
    let now = Instant::ZERO;
    listed(&mut machine, now, &[candidate(1)]);
    handle(&mut machine, now, subscribed(0, RUN, 0));
    assert_eq!(listed(&mut machine, now, &[]), []);
    assert_eq!(listed(&mut machine, now, &[candidate(1)]), []);
    assert_eq!(
        handle(&mut machine, now, lost(0, span(RUN, 0, 0))),
        [unsubscribed(1)]
    );
    assert!(machine.poll_timeout().is_some());
}

#[test]
fn subscriptions_follow_changes_of_predicate_results() {
    let mut machine = machine();
    let now = Instant::ZERO;
    let rejected = Candidate {
        accepted: false,
        ..candidate(1)
    };
    assert_eq!(
        listed(&mut machine, now, std::slice::from_ref(&rejected)),
        []
    );
    assert_eq!(
        listed(&mut machine, now, &[candidate(1)]),
        [subscribe(0, 1)]
    );
    handle(&mut machine, now, subscribed(0, RUN, 0));
    assert_eq!(
        listed(&mut machine, now, &[rejected]),
        [Output::Unsubscribe(AttemptId(0)), unsubscribed(1)]
    );
    assert_eq!(machine.producers().count(), 0);
}

#[test]
fn the_gap_between_two_subscriptions_in_one_run_is_counted() {
    let mut machine = machine();
    let mut now = Instant::ZERO;
    listed(&mut machine, now, &[candidate(1)]);
    handle(&mut machine, now, subscribed(0, RUN, 5));
    assert_eq!(
        handle(&mut machine, now, lost(0, span(RUN, 5, 10))),
        [unsubscribed(1)]
    );
    assert_eq!(
        wait(&mut machine, &mut now),
        [subscribe_at(1, 1, StartAt::At(position(10)))]
    );
    assert_eq!(
        handle(&mut machine, now, subscribed(1, RUN, 17)),
        [
            Output::Event(Event::Subscribed { peer: peer(1) }),
            Output::Event(Event::Lagged {
                peer: peer(1),
                messages: 7
            })
        ]
    );
    let missing = Input::Missing {
        attempt: AttemptId(1),
        messages: 3,
    };
    assert_eq!(
        handle(&mut machine, now, missing),
        [Output::Event(Event::Lagged {
            peer: peer(1),
            messages: 3
        })]
    );
    // The gap is also counted if the consumer ended the subscription.
    let rejected = Candidate {
        accepted: false,
        ..candidate(1)
    };
    listed(&mut machine, now, &[rejected]);
    handle(&mut machine, now, lost(1, span(RUN, 17, 20)));
    listed(&mut machine, now, &[candidate(1)]);
    assert_eq!(
        handle(&mut machine, now, subscribed(2, RUN, 21)),
        [
            Output::Event(Event::Subscribed { peer: peer(1) }),
            Output::Event(Event::Lagged {
                peer: peer(1),
                messages: 1
            })
        ]
    );
}

#[test]
fn messages_missed_after_a_producer_restart_are_counted() {
    let mut machine = machine();
    let mut now = Instant::ZERO;
    listed(&mut machine, now, &[candidate(1)]);
    // Messages sent before the first subscription do not count as missing.
    assert_eq!(
        handle(&mut machine, now, subscribed(0, RUN, 5)),
        [Output::Event(Event::Subscribed { peer: peer(1) })]
    );
    let mut previous = span(RUN, 5, 30);
    for (attempt, run, first, missing) in [(1, 3, 0, 0), (2, 4, 100, 100), (3, 4, 101, 71)] {
        handle(&mut machine, now, lost(attempt - 1, previous));
        wait(&mut machine, &mut now);
        let run = ProducerInstance::from_bytes([run; 32]);
        previous = span(run, first, 30);
        let mut expected = subscribed_and_lagged(missing);
        if attempt < 3 {
            expected.insert(1, Output::Event(Event::HistoryLost { peer: peer(1) }));
        }
        assert_eq!(
            handle(&mut machine, now, subscribed(attempt, run, first)),
            expected
        );
    }
}

#[test]
fn a_cancelled_attempt_reports_a_lost_history_only_if_it_was_accepted_in_another_run() {
    let other = ProducerInstance::from_bytes([3; 32]);
    for (run, is_lost) in [(RUN, false), (other, true)] {
        let mut machine = machine();
        let mut now = Instant::ZERO;
        listed(&mut machine, now, &[candidate(1)]);
        handle(&mut machine, now, subscribed(0, RUN, 0));
        handle(&mut machine, now, lost(0, span(RUN, 0, 10)));
        wait(&mut machine, &mut now);
        let rejected = Candidate {
            accepted: false,
            ..candidate(1)
        };
        listed(&mut machine, now, &[rejected]);
        let ended = span(run, 0, 5);
        let event = Output::Event(Event::HistoryLost { peer: peer(1) });
        assert_eq!(
            handle(&mut machine, now, lost(1, ended)),
            Vec::from_iter(is_lost.then_some(event))
        );
    }
}

fn received_messages_are_not_requested_again(config: Config) {
    let mut machine = ConsumerMachine::new(config, ChaCha8Rng::from_seed([1; 32]));
    let mut now = Instant::ZERO;
    listed(&mut machine, now, &[candidate(1)]);
    handle(&mut machine, now, subscribed(0, RUN, 80));
    handle(&mut machine, now, lost(0, span(RUN, 80, 95)));
    assert_eq!(
        wait(&mut machine, &mut now),
        [subscribe_at(1, 1, StartAt::At(position(95)))],
        "the consumer resumes after its last message"
    );
}

#[cfg(feature = "testing")]
#[test]
fn deliberate_bugs_are_detected() {
    use smalti_base::Mutant;
    let detected_by: [smalti_base::MutantTest<Config>; 2] = [
        (
            Mutant::ReceivedMessagesRequestedAgain,
            received_messages_are_not_requested_again,
            "the consumer resumes after its last message",
        ),
        (
            Mutant::PendingSubscriptionCancelled,
            pending_requests_survive_catalog_removal,
            "pending requests are not cancelled",
        ),
    ];
    smalti_base::assert_noticed(&detected_by, |mutant| Config {
        mutant: Some(mutant),
        ..Config::default()
    });
}

#[test]
fn a_consumer_starts_as_configured_and_resumes_at_its_position() {
    received_messages_are_not_requested_again(Config::default());
    let mut stored = Position::default();
    stored.set(peer(1), position(70));
    let started = [
        (Start::Now, StartAt::Now, StartAt::Now),
        (Start::Last(5), StartAt::Last(5), StartAt::Last(5)),
        (Start::Oldest, StartAt::Oldest, StartAt::Oldest),
        // The stored position does not include the second producer.
        (
            Start::After(stored),
            StartAt::At(position(70)),
            StartAt::Oldest,
        ),
    ];
    for (start, first, second) in started {
        let config = Config {
            start,
            ..Config::default()
        };
        let mut machine = ConsumerMachine::new(config, ChaCha8Rng::from_seed([1; 32]));
        let mut now = Instant::ZERO;
        assert_eq!(
            listed(&mut machine, now, &[candidate(1), candidate(2)]),
            [subscribe_at(0, 1, first), subscribe_at(1, 2, second)]
        );
        handle(&mut machine, now, subscribed(0, RUN, 80));
        handle(&mut machine, now, lost(0, span(RUN, 80, 95)));
        assert_eq!(
            wait(&mut machine, &mut now),
            [subscribe_at(2, 1, StartAt::At(position(95)))]
        );
    }
}

/// Returns the events of a new subscription to the first peer after a gap of `missing` messages.
fn subscribed_and_lagged(missing: u64) -> Vec<Output> {
    let peer = peer(1);
    let messages = missing;
    let mut reported = vec![Output::Event(Event::Subscribed { peer })];
    if missing > 0 {
        reported.push(Output::Event(Event::Lagged { peer, messages }));
    }
    reported
}

#[test]
fn a_subscription_cancelled_before_its_start_is_reported_retains_its_position() {
    let mut machine = machine();
    let now = Instant::ZERO;
    let rejected = Candidate {
        accepted: false,
        ..candidate(1)
    };
    // The three cases cancel the first subscription, a later subscription, and an attempt that
    // never became a subscription.
    for (attempt, ended, reported, next, missing) in [
        (0, span(RUN, 5, 10), 0, 12, 2),
        (2, span(RUN, 15, 17), 3, 17, 0),
        (4, None, 0, 20, 3),
    ] {
        listed(&mut machine, now, &[candidate(1)]);
        assert_eq!(
            listed(&mut machine, now, std::slice::from_ref(&rejected)),
            [Output::Unsubscribe(AttemptId(attempt))]
        );
        let lagged = Output::Event(Event::Lagged {
            peer: peer(1),
            messages: reported,
        });
        assert_eq!(
            handle(&mut machine, now, lost(attempt, ended)),
            Vec::from_iter((reported > 0).then_some(lagged))
        );
        // The acceptance is reported after the cancellation.
        assert_eq!(handle(&mut machine, now, subscribed(attempt, RUN, 0)), []);
        listed(&mut machine, now, &[candidate(1)]);
        assert_eq!(
            handle(&mut machine, now, subscribed(attempt + 1, RUN, next)),
            subscribed_and_lagged(missing)
        );
        listed(&mut machine, now, std::slice::from_ref(&rejected));
        handle(&mut machine, now, lost(attempt + 1, span(RUN, next, next)));
    }
}

#[test]
fn retries_back_off_and_a_lasting_subscription_resets_the_backoff() {
    let mut machine = machine();
    let mut now = Instant::ZERO;
    listed(&mut machine, now, &[candidate(1)]);
    let mut delays = Vec::new();
    for attempt in 0..10 {
        assert_eq!(handle(&mut machine, now, lost(attempt, None)), []);
        let before = now;
        assert_eq!(wait(&mut machine, &mut now), [subscribe(attempt + 1, 1)]);
        delays.push(now.since(before));
    }
    assert!(delays[0] <= Duration::from_millis(100));
    assert!(delays[9] >= Duration::from_millis(2_500) && delays[9] <= Duration::from_secs(5));
    handle(&mut machine, now, subscribed(10, RUN, 0));
    now += Duration::from_secs(60);
    handle(&mut machine, now, lost(10, span(RUN, 0, 0)));
    let before = now;
    wait(&mut machine, &mut now);
    assert!(now.since(before) <= Duration::from_millis(100));
}

#[test]
fn a_refusal_is_reported_and_retried_immediately_after_a_relevant_change() {
    let mut machine = machine();
    let now = Instant::ZERO;
    listed(&mut machine, now, &[candidate(1)]);
    let refused = Input::Refused {
        attempt: AttemptId(0),
        refusal: SubscriptionRefusal::Rejected,
    };
    assert_eq!(
        handle(&mut machine, now, refused),
        [Output::Event(Event::Refused {
            peer: peer(1),
            refusal: SubscriptionRefusal::Rejected
        })]
    );
    assert!(matches!(
        machine.producers().next(),
        Some((
            _,
            State::BackingOff {
                refusal: Some(SubscriptionRefusal::Rejected),
                ..
            }
        ))
    ));
    assert_eq!(
        handle(&mut machine, now, Input::LocalChanged),
        [subscribe(1, 1)]
    );
    // The peer has restarted.
    handle(&mut machine, now, lost(1, None));
    let version = EntryVersion {
        run: 2,
        sequence: 0,
    };
    let restarted = Candidate {
        version,
        ..candidate(1)
    };
    assert_eq!(listed(&mut machine, now, &[restarted]), [subscribe(2, 1)]);
}

#[test]
fn an_incompatible_producer_is_reported_and_replaced() {
    let mut machine = with_producer_limit(1);
    let now = Instant::ZERO;
    let requests = listed(&mut machine, now, &[candidate(1), candidate(2)]);
    let [Output::Subscribe { attempt, peer, .. }] = requests[..] else {
        panic!("{requests:?}")
    };
    let refusal = SubscriptionRefusal::IncompatibleSchema;
    let refused = Input::Refused {
        attempt,
        refusal: refusal.clone(),
    };
    let outputs = handle(&mut machine, now, refused);
    let [reported, Output::Subscribe { .. }] = &outputs[..] else {
        panic!("{outputs:?}")
    };
    assert_eq!(*reported, Output::Event(Event::Refused { peer, refusal }));
    // The producer may restart with another type.
    assert!(matches!(
        machine.state(&peer),
        Some(State::BackingOff { .. })
    ));
}

#[test]
fn a_closed_consumer_unsubscribes_and_ignores_further_input() {
    let mut machine = machine();
    let now = Instant::ZERO;
    listed(&mut machine, now, &[candidate(1), candidate(2)]);
    handle(&mut machine, now, subscribed(0, RUN, 0));
    handle(&mut machine, now, lost(1, None));
    assert_eq!(
        handle(&mut machine, now, Input::Close),
        [Output::Unsubscribe(AttemptId(0)), unsubscribed(1)]
    );
    assert_eq!(listed(&mut machine, now, &[candidate(3)]), []);
    assert_eq!(machine.poll_timeout(), None);
}

/// Creates a consumer with a limit of `max` producers.
fn with_producer_limit(max: usize) -> ConsumerMachine {
    let config = Config {
        max_producers: Some(max),
        ..Config::default()
    };
    ConsumerMachine::new(config, ChaCha8Rng::seed_from_u64(7))
}

fn at_cost(n: u8, cost: u64) -> Candidate {
    Candidate {
        cost: Cost(vec![CostComponent::Exact(cost)]),
        ..candidate(n)
    }
}

fn rtts(rtts: &[(u8, u64)]) -> Input {
    let cost = |millis| {
        Cost(vec![CostComponent::Rtt(Some(Duration::from_millis(
            millis,
        )))])
    };
    let costs = rtts.iter().map(|&(n, millis)| (peer(n), cost(millis)));
    Input::Reviewed(costs.collect())
}

fn subscribed_event(n: u8) -> Output {
    Output::Event(Event::Subscribed { peer: peer(n) })
}
