mod room;
mod serving;
mod snapshots;
mod swarm;
mod world;

use bytes::Bytes;
use smalti_base::time::Duration;

use self::world::{
    CatchUpSim, Faults, Lie, SimSource, at, committed_log, config, entry, member, millis, peer,
};
use super::sources::{FetchTarget, Sources};
use super::{CatchUp, CatchUpOutput, Gap};
use crate::config::Config;
use crate::entries::{Entry, Payload};
use crate::ids::{Index, Term};
use crate::messages::Message;

const LIMIT: Duration = Duration::from_secs(600);

#[test]
fn snapshot_requests_have_their_own_timeout() {
    let config = Config {
        fetch_timeout: millis(2_000),
        snapshot_request_timeout: millis(7_000),
        ..config()
    };
    let mut sources = Sources::new(peer(2), &config);
    sources.set(&[(member(1), Index(9))], peer(2));
    let entries = FetchTarget::Entries {
        first: Index(1),
        last: Index(9),
    };
    for (requested, timeout) in [(entries, 2_000), (FetchTarget::Manifest, 7_000)] {
        sources.record_request(at(100), peer(1), requested);
        assert_eq!(sources.deadline(), Some(at(100 + timeout)));
        assert_eq!(
            sources.complete_request(at(200), peer(1), 0, |it| *it == requested),
            Some(requested)
        );
        assert_eq!(sources.deadline(), None);
    }
}

#[test]
fn followers_serve_the_gap_instead_of_the_leader() {
    let truth = committed_log(20_000);
    let sources = (1..=4).map(|number| SimSource::new(number, &truth, 1, 20_000));
    let mut world = CatchUpSim::new(1, &truth, 10, true, 1, sources.collect());
    assert!(world.run(LIMIT));
    assert_eq!(world.have, 20_000);
    assert!(
        world.source(1).requests.is_empty(),
        "the leader received a request"
    );
    for number in 2..=4 {
        let served = world.source(number).firsts().len();
        assert!(served >= 8, "{number} served {served} of 40 ranges");
    }
    assert!(world.peak_requests <= super::ranges::RANGES_MAX / 2);
    assert_eq!(world.restored, []);
    // No request was duplicated. The total may exceed the 40 ranges, because a range that does not
    // fit in one response needs further requests.
    let all: usize = (2..=4)
        .map(|number| world.source(number).requests.len())
        .sum();
    let distinct: usize = (2..=4)
        .map(|number| world.source(number).firsts().len())
        .sum();
    assert_eq!(all, distinct);
}

#[test]
fn leader_serves_everything_if_it_is_the_only_source() {
    let truth = committed_log(3_000);
    let mut world = CatchUpSim::new(
        1,
        &truth,
        0,
        true,
        1,
        vec![SimSource::new(1, &truth, 1, 3_000)],
    );
    assert!(world.run(LIMIT));
    assert_eq!(world.have, 3_000);
    assert!(world.peak_requests <= super::ranges::RANGES_MAX / 2);
}

#[test]
fn leader_serves_only_entries_that_no_follower_has() {
    let truth = committed_log(8_000);
    let sources = vec![
        SimSource::new(1, &truth, 1, 8_000),
        SimSource::new(2, &truth, 2_000, 6_000),
        SimSource::new(3, &truth, 3_000, 7_000),
    ];
    let mut world = CatchUpSim::new(1, &truth, 0, true, 1, sources);
    assert!(world.run(LIMIT));
    assert_eq!(world.have, 8_000);
    let by_leader = world.source(1).firsts();
    assert!(!by_leader.is_empty());
    for first in by_leader {
        assert!(
            !(2_000..=7_000).contains(&first),
            "a follower has entry {first}"
        );
    }
}

#[test]
fn lagging_source_is_retried_after_it_advances() {
    let truth = committed_log(10_000);
    let slow = Faults {
        delay: (400, 400),
        ..Faults::default()
    };
    let sources = vec![
        SimSource::new(1, &truth, 1, 10_000).with_faults(slow),
        SimSource::new(2, &truth, 1, 600),
    ];
    let mut world = CatchUpSim::new(1, &truth, 0, true, 1, sources);
    world.run(millis(900));
    assert!(
        world.source(2).requests.len() <= 6,
        "requests to a lagging source are throttled"
    );
    if let Some(source) = world.sources.get_mut(&peer(2)) {
        source.commit = Index(10_000);
    }
    assert!(world.run(LIMIT));
    let last = world.source(2).firsts().pop_last();
    assert!(last > Some(9_000), "{last:?}");
}

#[test]
fn the_target_moves_only_if_the_leader_compacts_its_log() {
    let truth = committed_log(5_000);
    let sources = vec![
        SimSource::new(1, &truth, 1, 1_000),
        SimSource::new(2, &truth, 1, 5_000),
    ];
    let mut world = CatchUpSim::new(1, &truth, 0, true, 1, sources);
    assert!(world.run(LIMIT));
    assert_eq!(world.have, 1_000);
    assert_eq!(world.catch_up().poll_timeout(), None);
    if let Some(leader) = world.sources.get_mut(&peer(1)) {
        leader.commit = Index(5_000);
    }
    world.report_leader();
    assert!(
        world.catch_up().is_complete(),
        "the leader can send the rest"
    );
    if let Some(leader) = world.sources.get_mut(&peer(1)) {
        leader.first_retained = Index(4_001);
    }
    world.report_leader();
    assert!(!world.catch_up().is_complete());
    assert!(world.run(LIMIT));
    assert_eq!(world.have, 4_000);
}

#[test]
fn entries_obtained_by_other_means_are_not_yielded() {
    let truth = committed_log(3_000);
    let sources = vec![SimSource::new(1, &truth, 1, 3_000)];
    let mut world = CatchUpSim::new(1, &truth, 0, true, 1, sources);
    // The responses to the pending requests become useless.
    world.advance(1_300);
    assert!(world.run(LIMIT));
    assert_eq!(world.have, 3_000);
}

#[test]
fn ranges_of_a_stalled_source_are_reassigned() {
    let truth = committed_log(20_000);
    let stalls = Faults {
        stalls: Some((at(12), at(1_000_000))),
        ..Faults::default()
    };
    let sources = vec![
        SimSource::new(1, &truth, 1, 20_000),
        SimSource::new(2, &truth, 1, 20_000).with_faults(stalls),
        SimSource::new(3, &truth, 1, 20_000),
    ];
    let mut world = CatchUpSim::new(1, &truth, 0, true, 1, sources);
    assert!(world.run(millis(1_500)));
    assert_eq!(world.have, 20_000);
    assert!(world.source(1).requests.is_empty());
}

#[test]
fn unresponsive_source_causes_only_a_short_delay() {
    let truth = committed_log(100_000);
    let unresponsive = Faults {
        stalls: Some((at(0), at(1_000_000))),
        ..Faults::default()
    };
    let sources = vec![
        SimSource::new(1, &truth, 1, 100_000),
        SimSource::new(2, &truth, 1, 100_000).with_faults(unresponsive),
    ];
    let mut world = CatchUpSim::new(1, &truth, 0, true, 1, sources);
    assert!(world.run(Duration::from_secs(10)), "at {}", world.now);
}

#[test]
fn late_response_is_accepted() {
    let truth = committed_log(200);
    let slow = Faults {
        delay: (1_500, 1_500),
        ..Faults::default()
    };
    let sources = vec![SimSource::new(1, &truth, 1, 200).with_faults(slow)];
    let mut world = CatchUpSim::new(1, &truth, 0, true, 1, sources);
    assert!(world.run(millis(3_000)));
    assert_eq!(world.source(1).requests.len(), 1);
}

#[test]
fn ranges_of_a_disconnected_source_are_reassigned_immediately() {
    let truth = committed_log(4_000);
    let vanishes = Faults {
        delay: (100, 100),
        disconnects: Some((at(150), at(1_000_000))),
        ..Faults::default()
    };
    let sources = vec![
        SimSource::new(1, &truth, 1, 4_000),
        SimSource::new(2, &truth, 1, 4_000).with_faults(vanishes),
    ];
    let mut world = CatchUpSim::new(1, &truth, 0, true, 1, sources);
    assert!(world.run(millis(400)));
}

#[test]
fn new_incarnation_is_a_new_source() {
    let truth = committed_log(2_000);
    let lies = Faults {
        lie: Some(|answer| {
            if let Message::Fetched { entries, .. } = answer {
                entries.clear();
            }
        }),
        ..Faults::default()
    };
    let sources = vec![
        SimSource::new(1, &truth, 1, 2_000).with_faults(lies),
        SimSource::new(2, &truth, 1, 0),
    ];
    let mut world = CatchUpSim::new(1, &truth, 0, true, 1, sources);
    assert!(!world.run(LIMIT));
    assert!(world.catch_up().has_sources());
    if let Some(source) = world.sources.get_mut(&peer(1)) {
        source.member.incarnation = smalti_base::id::Incarnation::from_bytes([100; 16]);
        source.faults.lie = None;
    }
    world.bonds_changed();
    assert!(world.run(LIMIT));
}

/// Responses that no honest source would send.
const LIES: [Lie; 11] = [
    ("wrong first entry", |answer| {
        if let Message::Fetched { entries, .. } = answer {
            entries.remove(0);
        }
    }),
    ("a hole", |answer| {
        if let Message::Fetched { entries, .. } = answer
            && entries.len() > 2
        {
            entries.remove(entries.len() / 2);
        }
    }),
    ("more entries than requested", |answer| {
        if let Message::Fetched { entries, .. } = answer
            && let Some(last) = entries.last()
        {
            let more = last.index.0 + 1..last.index.0 + 600;
            entries.extend(more.map(entry));
        }
    }),
    ("entries above the commit index", |answer| {
        if let Message::Fetched { commit, first, .. } = answer {
            *commit = Index(first.0 + 3);
        }
    }),
    ("decreasing terms", |answer| {
        if let Message::Fetched { entries, .. } = answer {
            entries[3].term = Term(900);
        }
    }),
    ("term zero", |answer| {
        if let Message::Fetched { entries, .. } = answer {
            entries[0].term = Term(0);
        }
    }),
    ("no entries although they are committed", |answer| {
        if let Message::Fetched { entries, .. } = answer {
            entries.clear();
        }
    }),
    ("a genesis entry inside the log", |answer| {
        if let Message::Fetched { entries, .. } = answer {
            entries[5].payload = entry(1).payload;
        }
    }),
    ("the genesis entry of another generation", |answer| {
        if let Message::Fetched { entries, .. } = answer
            && let Payload::Genesis(genesis) = &mut entries[0].payload
        {
            genesis.nonce = [8; 32];
        }
    }),
    ("malformed commands", |answer| {
        if let Message::Fetched { entries, .. } = answer {
            let Payload::Commands(batch) = &mut entries[2].payload else {
                panic!("entry 3 has commands");
            };
            let encoded = postcard::to_allocvec(&(2_u32, 0_u64, Bytes::from_static(&[9, 9])));
            batch.commands = postcard::from_bytes(&encoded.unwrap()).unwrap();
        }
    }),
    ("unavailable although retained", |answer| {
        if let Message::Fetched { first, commit, .. } = *answer {
            *answer = Message::EntriesUnavailable {
                first,
                first_retained: first,
                commit,
            };
        }
    }),
];

#[test]
fn dishonest_source_is_not_used_again() {
    for (description, lie) in LIES {
        let truth = committed_log(400);
        let lies = Faults {
            lie: Some(lie),
            ..Faults::default()
        };
        let sources = vec![
            SimSource::new(1, &truth, 1, 400),
            SimSource::new(2, &truth, 1, 400).with_faults(lies),
        ];
        let mut world = CatchUpSim::new(1, &truth, 0, true, 1, sources);
        assert!(world.run(LIMIT), "{description}");
        assert_eq!(world.source(2).requests.len(), 1, "{description}");
        assert!(!world.source(1).requests.is_empty(), "{description}");
    }
}

#[test]
fn decreasing_terms_across_ranges_drop_the_source() {
    let gap = Gap {
        buffer_len: u64::MAX,
        generation: world::generation(),
        have: Index(1_099),
        target: Index(3_000),
        is_canonical: true,
    };
    let sources: Vec<_> = [1, 2, 3].map(|number| (member(number), Index::ZERO)).into();
    let mut catch_up = CatchUp::new(at(0), &config(), &gap, &sources, peer(1), Index(1));
    let requested: Vec<_> = std::iter::from_fn(|| catch_up.poll_message()).collect();
    let source_of = |first| {
        let is_match =
            |message: &Message| matches!(message, Message::Fetch { first: of, .. } if *of == first);
        let found = requested.iter().find(|(_, message)| is_match(message));
        found.map(|(peer, _)| *peer).unwrap()
    };
    let honest = source_of(Index(1_100));
    let liar = source_of(Index(1_612));
    assert_ne!(honest, liar);
    let false_entries = (1_612..=2_123).map(|index| Entry {
        term: Term(1),
        ..entry(index)
    });
    let first = Index(1_612);
    let commit = Index(3_000);
    catch_up.fetched(at(5), liar, first, false_entries.collect(), commit);
    let true_entries: Vec<_> = (1_100..=1_611).map(entry).collect();
    catch_up.fetched(at(6), honest, Index(1_100), true_entries.clone(), commit);
    assert_eq!(
        catch_up.poll_output(),
        Some(CatchUpOutput::Entries(true_entries)),
        "only the valid entries are yielded"
    );
    assert_eq!(catch_up.poll_output(), None);
    let requested: Vec<_> = std::iter::from_fn(|| catch_up.poll_message()).collect();
    assert!(
        requested.iter().any(
            |(_, message)| matches!(message, Message::Fetch { first, .. } if first.0 == 1_612)
        )
    );
    assert!(
        requested.iter().all(|(peer, _)| *peer != liar),
        "{requested:?}"
    );
}

#[test]
fn unsolicited_responses_are_ignored() {
    let truth = committed_log(5_000);
    let sources = vec![
        SimSource::new(1, &truth, 1, 5_000),
        SimSource::new(2, &truth, 1, 5_000),
    ];
    let mut world = CatchUpSim::new(1, &truth, 0, true, 1, sources);
    let wrong = Entry {
        term: Term(9),
        index: Index(1),
        payload: Payload::Blank,
    };
    // All three responses are unsolicited. The leader (peer 1) received no request, peer 2 received
    // a request for another index, and peer 9 is not a source.
    for (from, first) in [(1, 1), (2, 2), (9, 1)] {
        let fetched = Message::Fetched {
            first: Index(first),
            entries: vec![wrong.clone()],
            commit: Index(5_000),
        };
        world.deliver(peer(from), fetched);
        let unavailable = Message::EntriesUnavailable {
            first: Index(first),
            first_retained: Index(9_999),
            commit: Index(9_999),
        };
        world.deliver(peer(from), unavailable);
        world.deliver(peer(from), Message::Manifest(None));
        world.deliver(
            peer(from),
            Message::Chunk {
                position: entry(9).position(),
                number: 0,
                bytes: None,
            },
        );
    }
    assert!(world.run(LIMIT));
    assert_eq!(world.have, 5_000);
    assert!(world.source(1).requests.is_empty());
}

#[test]
fn catch_up_fails_without_an_honest_source() {
    let truth = committed_log(400);
    let lies = Faults {
        lie: Some(LIES[0].1),
        ..Faults::default()
    };
    let sources = vec![SimSource::new(1, &truth, 1, 400).with_faults(lies)];
    let mut world = CatchUpSim::new(1, &truth, 0, true, 1, sources);
    assert!(!world.run(LIMIT));
    assert!(!world.catch_up().has_sources());
    assert_eq!(world.catch_up().poll_timeout(), None);
}
