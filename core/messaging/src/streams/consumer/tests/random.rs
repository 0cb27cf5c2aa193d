//! A property test of the consumer with random inputs.

use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug)]
enum ConsumerStep {
    Listed(Vec<(u8, bool, u64)>),
    Costs(Vec<u64>),
    Waitlist(usize),
    Local,
    Invite(u8),
    Accept(usize, u64),
    Refuse(usize, bool),
    Lose(usize),
    Wait(u64),
    Close,
}

fn steps() -> impl Strategy<Value = Vec<ConsumerStep>> {
    let producers = prop::collection::btree_map(0..5u8, (prop::bool::weighted(0.8), 1..3u64), 0..5);
    let step = prop_oneof![
        4 => producers.prop_map(|producers| {
            ConsumerStep::Listed(producers.into_iter().map(|(n, (a, t))| (n, a, t)).collect())
        }),
        1 => Just(ConsumerStep::Local),
        2 => (0..5u8).prop_map(ConsumerStep::Invite),
        1 => prop::collection::vec(0..9u64, 5).prop_map(ConsumerStep::Costs),
        1 => any::<usize>().prop_map(ConsumerStep::Waitlist),
        6 => (any::<usize>(), 0..100u64).prop_map(|(n, first)| ConsumerStep::Accept(n, first)),
        2 => (any::<usize>(), any::<bool>()).prop_map(|(n, capacity)| ConsumerStep::Refuse(n, capacity)),
        4 => any::<usize>().prop_map(ConsumerStep::Lose),
        4 => (0..6_000u64).prop_map(ConsumerStep::Wait),
    ];
    let last = prop::option::of(Just(ConsumerStep::Close));
    (prop::collection::vec(step, 0..60), last)
        .prop_map(|(steps, last)| steps.into_iter().chain(last).collect())
}

proptest! {
    /// No producer has two concurrent attempts, and only listed and accepted producers are tried. A
    /// subscription ends when its producer is no longer accepted, and the events match the active
    /// subscriptions.
    #[test]
    fn each_accepted_producer_has_one_attempt_and_events_are_consistent(
        steps in steps(),
        max_producers in prop::option::of(1..4usize),
    ) {
        let config = Config { max_producers, ..Config::default() };
        let mut machine = ConsumerMachine::new(config, ChaCha8Rng::seed_from_u64(7));
        let mut now = Instant::ZERO;
        let mut open: BTreeMap<AttemptId, PeerId> = BTreeMap::new();
        let mut wanted: BTreeSet<PeerId> = BTreeSet::new();
        let mut unwanted: BTreeSet<PeerId> = BTreeSet::new();
        let mut reported: BTreeSet<PeerId> = BTreeSet::new();
        for step in steps {
            let is_catalog_change = matches!(step, ConsumerStep::Listed(_));
            let pick = |n: usize| open.keys().nth(n % open.len().max(1)).copied();
            let mut ended = None;
            match step {
                ConsumerStep::Listed(producers) => {
                    let candidates: Vec<Candidate> = producers
                        .iter()
                        .map(|&(n, accepted, started)| Candidate {
                            accepted,
                            version: EntryVersion {
                                run: started,
                                sequence: 0,
                            },
                            ..candidate(n)
                        })
                        .collect();
                    let (good, bad): (Vec<_>, Vec<_>) = candidates
                        .iter()
                        .partition(|candidate| candidate.accepted);
                    wanted = good.into_iter().map(|candidate| candidate.peer).collect();
                    unwanted = bad.into_iter().map(|candidate| candidate.peer).collect();
                    let input = catalog(&machine, &candidates);
                    machine.handle(now, input);
                }
                ConsumerStep::Local => machine.handle(now, Input::LocalChanged),
                ConsumerStep::Invite(n) => {
                    machine.handle(now, Input::Invited { peer: peer(n), instance: RUN });
                }
                ConsumerStep::Costs(costs) => {
                    let cost = |cost| Cost(vec![CostComponent::Exact(cost)]);
                    let costs = costs.into_iter().enumerate();
                    let costs = costs.map(|(n, value)| (peer(n as u8), cost(value)));
                    machine.handle(now, Input::Reviewed(costs.collect()));
                }
                ConsumerStep::Waitlist(n) => {
                    if let Some(attempt) = pick(n)
                        && !reported.contains(&open[&attempt])
                    {
                        machine.handle(now, Input::Waiting { attempt, max: 1 });
                    }
                }
                ConsumerStep::Accept(n, first) => {
                    let accepted = ProducerPosition { instance: RUN, next: first };
                    if let Some(attempt) = pick(n)
                        && !reported.contains(&open[&attempt])
                    {
                        machine.handle(now, Input::Subscribed { attempt, accepted, age: Duration::MAX });
                    }
                }
                ConsumerStep::Refuse(n, capacity) => {
                    if let Some(attempt) = pick(n)
                        && !reported.contains(&open[&attempt])
                    {
                        ended = Some(attempt);
                        let refusal = if capacity {
                            SubscriptionRefusal::NoCapacity { max: 1 }
                        } else {
                            SubscriptionRefusal::Rejected
                        };
                        machine.handle(now, Input::Refused { attempt, refusal });
                    }
                }
                ConsumerStep::Lose(n) => {
                    if let Some(attempt) = pick(n) {
                        ended = Some(attempt);
                        machine.handle(now, Input::Lost { attempt, span: None, code: None });
                    }
                }
                ConsumerStep::Wait(millis) => {
                    now += Duration::from_millis(millis);
                    machine.handle_timeout(now);
                }
                ConsumerStep::Close => {
                    wanted.clear();
                    machine.handle(now, Input::Close);
                }
            }
            if let Some(ended) = ended {
                open.remove(&ended);
            }
            machine.check_invariants();
            while let Some(output) = machine.poll_output() {
                match output {
                    Output::Subscribe { attempt, peer, .. } => {
                        prop_assert!(wanted.contains(&peer));
                        prop_assert!(open.values().all(|of| *of != peer));
                        prop_assert!(open.insert(attempt, peer).is_none());
                    }
                    Output::Unsubscribe(attempt) => {
                        let peer = open.remove(&attempt);
                        prop_assert!(peer.is_some());
                        // Removal from the catalog alone never cancels an attempt that can deliver.
                        prop_assert!(!is_catalog_change
                            || peer.is_some_and(|peer| unwanted.contains(&peer)));
                    }
                    Output::Event(Event::Subscribed { peer }) => {
                        prop_assert!(reported.insert(peer));
                    }
                    Output::Event(Event::Unsubscribed { peer, .. }) => {
                        prop_assert!(reported.remove(&peer));
                    }
                    Output::Leave(attempt) | Output::Drain(attempt) => {
                        prop_assert!(reported.contains(&open[&attempt]));
                    }
                    Output::Answer(peer) => {
                        prop_assert_ne!(machine.state(&peer), Some(State::Connecting));
                    }
                    Output::Review | Output::Changed(_) => {}
                    Output::Event(
                        Event::Refused { .. }
                        | Event::Undecodable { .. }
                        | Event::Lagged { .. }
| Event::HistoryLost { .. }
                        | Event::Live { .. }
                        | Event::Waiting { .. },
                    ) => {}
                }
            }
            prop_assert!(open.values().all(|peer| !unwanted.contains(peer)));
            prop_assert!(reported.iter().all(|peer| open.values().any(|of| of == peer)));
            // The state machine tracks every listed and accepted producer.
            prop_assert_eq!(
                machine.producers().filter(|(peer, _)| wanted.contains(peer)).count(),
                wanted.len()
            );
        }
    }
}
