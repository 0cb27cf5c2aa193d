//! Tests how a consumer with a limit selects its producers.

use super::*;

#[test]
fn the_best_producers_are_selected_and_a_failed_one_is_replaced() {
    let mut machine = with_producer_limit(2);
    let mut now = Instant::ZERO;
    let all = [
        at_cost(1, 40),
        at_cost(2, 10),
        at_cost(3, 30),
        at_cost(4, 20),
    ];
    assert_eq!(
        listed(&mut machine, now, &all),
        [subscribe(0, 2), subscribe(1, 4)]
    );
    assert_eq!(machine.state(&peer(1)), Some(State::Standby));
    handle(&mut machine, now, subscribed(0, RUN, 0));
    let refused = Input::Refused {
        attempt: AttemptId(1),
        refusal: SubscriptionRefusal::Rejected,
    };
    let outputs = handle(&mut machine, now, refused);
    assert_eq!(outputs[1..], [subscribe(2, 3)]);
    handle(&mut machine, now, subscribed(2, RUN, 0));
    assert_eq!(
        handle(&mut machine, now, lost(0, span(RUN, 0, 5))),
        [unsubscribed(2), subscribe(3, 1)]
    );
    handle(&mut machine, now, subscribed(3, RUN, 0));
    // Failed producers return to standby after their backoff.
    while machine
        .producers()
        .any(|(_, state)| matches!(state, State::BackingOff { .. }))
    {
        let outputs = wait(&mut machine, &mut now);
        assert!(
            outputs.iter().all(|output| *output == Output::Review),
            "{outputs:?}"
        );
    }
    assert_eq!(machine.state(&peer(2)), Some(State::Standby));
}

#[test]
fn a_full_producer_is_replaced_and_later_displaces_the_worst_one() {
    let mut machine = with_producer_limit(1);
    let now = Instant::ZERO;
    listed(&mut machine, now, &[at_cost(1, 10), at_cost(2, 20)]);
    let waiting = Input::Waiting {
        attempt: AttemptId(0),
        max: 3,
    };
    let event = Event::Waiting {
        peer: peer(1),
        max: 3,
    };
    assert_eq!(
        handle(&mut machine, now, waiting),
        [Output::Event(event), subscribe(1, 2)]
    );
    handle(&mut machine, now, subscribed(1, RUN, 0));
    assert_eq!(
        handle(&mut machine, now, subscribed(0, RUN, 7)),
        [subscribed_event(1), Output::Leave(AttemptId(1))]
    );
    assert_eq!(machine.state(&peer(2)), Some(State::Leaving));
    assert_eq!(
        handle(&mut machine, now, lost(1, span(RUN, 0, 4))),
        [unsubscribed(2)]
    );
    assert_eq!(machine.state(&peer(2)), Some(State::Standby));
}

#[test]
fn a_switch_requires_a_better_producer_in_two_consecutive_reviews() {
    let mut machine = with_producer_limit(1);
    let mut now = Instant::ZERO;
    listed(&mut machine, now, &[candidate(1)]);
    handle(&mut machine, now, subscribed(0, RUN, 0));
    let mut review = |machine: &mut ConsumerMachine, answer: &[(u8, u64)]| {
        assert_eq!(wait(machine, &mut now), [Output::Review]);
        (now, handle(machine, now, rtts(answer)))
    };
    let both = [candidate(1), at_cost(2, 0)];
    listed(&mut machine, Instant::ZERO, &both);
    // Each pair is a producer and its cost. Producer 2 does not replace producer 1 if its advantage
    // is within the margin or lasts for only one review. It does after two clear wins in a row.
    for answer in [[(1, 100), (2, 90)], [(1, 100), (2, 50)], [(1, 60), (2, 50)]] {
        assert_eq!(review(&mut machine, &answer).1, []);
    }
    assert_eq!(review(&mut machine, &[(1, 100), (2, 50)]).1, []);
    let (now, outputs) = review(&mut machine, &[(1, 100), (2, 60)]);
    assert_eq!(outputs, [subscribe(1, 2)]);
    // The old subscription continues until the new one is accepted.
    assert_eq!(machine.state(&peer(1)), Some(State::Subscribed));
    assert_eq!(
        handle(&mut machine, now, subscribed(1, RUN, 0)),
        [subscribed_event(2), Output::Leave(AttemptId(0))]
    );
    // The old subscription is cancelled if it does not end in time.
    let left = machine.poll_timeout().unwrap().0;
    let mut late = now;
    let mut outputs = Vec::new();
    while late < now + LEAVE_TIMEOUT {
        late = machine.poll_timeout().unwrap().0;
        machine.handle_timeout(late);
        outputs.extend(drain(&mut machine));
    }
    assert!(left > now);
    assert!(
        outputs.contains(&Output::Unsubscribe(AttemptId(0))),
        "{outputs:?}"
    );
    assert!(outputs.contains(&unsubscribed(1)));
    assert_eq!(machine.state(&peer(1)), Some(State::Standby));
}

#[test]
fn a_failed_switch_retains_the_current_subscription() {
    let mut machine = with_producer_limit(1);
    let mut now = Instant::ZERO;
    listed(&mut machine, now, &[at_cost(1, 10)]);
    handle(&mut machine, now, subscribed(0, RUN, 0));
    listed(&mut machine, now, &[at_cost(1, 10), at_cost(2, 5)]);
    for _ in 0..2 {
        assert_eq!(wait(&mut machine, &mut now), [Output::Review]);
        let same = Input::Reviewed(BTreeMap::new());
        let outputs = handle(&mut machine, now, same);
        if outputs == [subscribe(1, 2)] {
            assert_eq!(handle(&mut machine, now, lost(1, None)), []);
        }
    }
    assert_eq!(machine.state(&peer(1)), Some(State::Subscribed));
    assert!(matches!(
        machine.state(&peer(2)),
        Some(State::BackingOff { .. })
    ));
}

#[test]
fn an_out_of_range_producer_is_left_but_a_closing_one_is_not() {
    let mut machine = machine();
    let now = Instant::ZERO;
    listed(&mut machine, now, &[candidate(1), candidate(2)]);
    handle(&mut machine, now, subscribed(0, RUN, 0));
    handle(&mut machine, now, subscribed(1, RUN, 0));
    let changed = Input::CatalogChanged {
        listed: Vec::new(),
        unlisted: vec![peer(1)],
        far: vec![peer(2)],
    };
    assert_eq!(
        handle(&mut machine, now, changed),
        [Output::Unsubscribe(AttemptId(1)), unsubscribed(2)]
    );
    assert_eq!(machine.state(&peer(1)), Some(State::Subscribed));
    assert_eq!(machine.state(&peer(2)), None);
    handle(&mut machine, now, lost(1, span(RUN, 0, 4)));
    // The producer is in range again.
    assert_eq!(
        listed(&mut machine, now, &[candidate(2)]),
        [subscribe_at(2, 2, StartAt::At(position(4)))]
    );
}

#[test]
fn ties_between_producers_are_broken_randomly() {
    let chosen: BTreeSet<PeerId> = (0..20)
        .map(|seed| {
            let config = Config {
                max_producers: Some(1),
                ..Config::default()
            };
            let mut machine = ConsumerMachine::new(config, ChaCha8Rng::seed_from_u64(seed));
            let outputs = listed(&mut machine, Instant::ZERO, &[candidate(1), candidate(2)]);
            match outputs[..] {
                [Output::Subscribe { peer, .. }] => peer,
                _ => panic!("{outputs:?}"),
            }
        })
        .collect();
    assert_eq!(chosen.len(), 2);
}

#[test]
fn a_producer_is_awaited_until_it_answers_is_suspected_or_times_out() {
    let mut machine = machine();
    let now = Instant::ZERO;
    let none = BTreeSet::new();
    listed(&mut machine, now, &[candidate(1), candidate(2)]);
    handle(&mut machine, now, subscribed(0, RUN, 0));
    assert!(!machine.awaits_answer(&BTreeSet::from([peer(2)])));
    // A failed attempt is not an answer, and its retries do not extend the timeout.
    handle(&mut machine, now, lost(1, None));
    machine.handle_timeout(now + ANSWER_TIMEOUT / 2);
    assert!(machine.awaits_answer(&none));
    machine.handle_timeout(now + ANSWER_TIMEOUT);
    assert!(!machine.awaits_answer(&none));
}

#[test]
fn a_reached_producer_replaces_the_first_made_up_one() {
    let now = Instant::ZERO;
    let made_up = (1..100).map(|n| Candidate {
        is_reached: false,
        ..at_cost(n, n.into())
    });
    let all = Vec::from_iter(made_up.chain([at_cost(100, 100)]));
    for failure in [Input::Suspects([peer(1)].into()), lost(0, None)] {
        let mut machine = with_producer_limit(1);
        assert_eq!(listed(&mut machine, now, &all), [subscribe(0, 1)]);
        assert_eq!(handle(&mut machine, now, failure), [subscribe(1, 100)]);
    }
}
