use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use smalti_base::time::Duration;

use super::LIMIT;
use super::world::{CatchUpSim, Faults, Lie, SimSource, at, committed_log, millis, peer, snapshot};
use crate::config::Config;
use crate::ids::{Generation, Index};
use crate::messages::Message;
use crate::snapshots::cache::SnapshotCache;
use crate::storage::{CHUNK_LEN_MAX, CHUNKS_MAX, chunk_digest};

const CHUNKS: u32 = 24;

/// Returns a source with a snapshot at `index`, followed by the log up to index 8,000.
fn compacted(number: u8, index: u64, flavour: Option<u8>) -> SimSource {
    SimSource::new(number, &committed_log(8_000), index + 1, 8_000)
        .with_snapshot(snapshot(index, CHUNKS, flavour))
}

fn world(is_canonical: bool, sources: Vec<SimSource>) -> CatchUpSim {
    CatchUpSim::new(1, &committed_log(8_000), 10, is_canonical, 1, sources)
}

fn lying(lie: fn(&mut Message)) -> Faults {
    Faults {
        lie: Some(lie),
        ..Faults::default()
    }
}

#[test]
fn snapshot_is_fetched_if_entries_are_compacted() {
    let sources = (1..=4).map(|number| compacted(number, 5_000, None));
    let mut world = world(true, sources.collect());
    assert!(world.run(LIMIT));
    assert_eq!(world.have, 8_000);
    assert_eq!(world.restored, [snapshot(5_000, CHUNKS, None)]);
    assert!(
        world.source(1).requests.is_empty(),
        "the leader received a request"
    );
    let mut all = Vec::new();
    for number in 2..=4 {
        let chunks = world.source(number).chunks();
        assert!(chunks.len() >= 4, "{number} served {chunks:?}");
        all.extend(chunks);
    }
    all.sort_unstable();
    assert_eq!(all, (0..CHUNKS).collect::<Vec<_>>(), "each chunk once");
}

#[test]
fn entries_that_one_source_still_has_need_no_snapshot() {
    let truth = committed_log(8_000);
    let sources = vec![
        compacted(1, 5_000, None),
        compacted(2, 5_000, None),
        SimSource::new(3, &truth, 1, 5_500),
    ];
    let mut world = world(true, sources);
    assert!(world.run(LIMIT));
    assert_eq!(world.restored, []);
}

#[test]
fn the_newest_manifest_is_taken() {
    let sources = vec![
        compacted(1, 6_000, None),
        compacted(2, 4_000, None),
        compacted(3, 5_000, None),
        compacted(4, 3_000, None),
    ];
    let mut world = world(true, sources);
    assert!(world.run(LIMIT));
    assert_eq!(world.restored, [snapshot(5_000, CHUNKS, None)]);
    assert!(world.source(1).chunks().is_empty());
}

#[test]
fn leader_serves_a_snapshot_that_no_follower_has() {
    let truth = committed_log(8_000);
    let sources = vec![
        compacted(1, 6_000, None),
        SimSource::new(2, &truth, 8_001, 8_000),
        SimSource::new(3, &truth, 1, 5),
    ];
    let mut world = world(false, sources);
    assert!(world.run(LIMIT));
    assert_eq!(world.restored, [snapshot(6_000, CHUNKS, None)]);
}

#[test]
fn non_canonical_chunks_come_from_one_source() {
    let sources = (1..=4).map(|number| compacted(number, 5_000, Some(number)));
    let mut world = world(false, sources.collect());
    assert!(world.run(LIMIT));
    let askeds: Vec<_> = (1..=4)
        .filter(|number| !world.source(*number).chunks().is_empty())
        .collect();
    assert_eq!(askeds.len(), 1, "{askeds:?}");
    assert_eq!(
        world.restored,
        [snapshot(5_000, CHUNKS, Some(askeds[0]))],
        "snapshots are not mixed"
    );
}

#[test]
fn sources_with_equal_manifests_share_the_load() {
    let sources = (1..=3).map(|number| compacted(number, 5_000, None));
    let mut world = world(false, sources.collect());
    assert!(world.run(LIMIT));
    for number in 2..=3 {
        assert!(!world.source(number).chunks().is_empty());
    }
}

#[test]
fn chunk_with_a_wrong_digest_drops_its_source() {
    // The state machine claims to be canonical, but is not.
    let sources = vec![
        compacted(1, 5_000, None),
        compacted(2, 5_000, Some(2)),
        compacted(3, 5_000, None),
    ];
    let mut world = world(true, sources);
    assert!(world.run(LIMIT));
    let [restored] = &world.restored[..] else {
        panic!("{} snapshots", world.restored.len());
    };
    assert_eq!(*restored, snapshot(5_000, CHUNKS, None));
    assert!((1..=8).contains(&world.source(2).chunks().len()));
    let last = world.source(2).requests.last();
    assert!(matches!(last, Some(Message::FetchChunk { .. })), "{last:?}");
}

#[test]
fn a_chunk_that_is_too_long_drops_its_source() {
    const LONG: &[u8] = &[0; CHUNK_LEN_MAX + 1];
    let lie = |answer: &mut Message| match answer {
        Message::Manifest(Some(manifest)) => manifest.chunks[0] = chunk_digest(LONG),
        Message::Chunk {
            number: 0, bytes, ..
        } => *bytes = Some(Bytes::from_static(LONG)),
        _ => {}
    };
    let sources = vec![
        compacted(1, 5_000, None),
        compacted(2, 6_000, None).with_faults(lying(lie)),
    ];
    let mut world = world(true, sources);
    assert!(world.run(LIMIT));
    assert_eq!(world.restored, [snapshot(5_000, CHUNKS, None)]);
}

#[test]
fn invalid_manifest_drops_its_source() {
    let lies: [Lie; 6] = [
        ("index out of range", |answer| {
            if let Message::Manifest(Some(manifest)) = answer {
                manifest.position.index = Index(u64::MAX);
            }
        }),
        ("another generation", |answer| {
            if let Message::Manifest(Some(manifest)) = answer {
                manifest.generation = Generation(chunk_digest(b"another"));
            }
        }),
        ("configuration after the snapshot", |answer| {
            if let Message::Manifest(Some(manifest)) = answer {
                manifest.configured_at = Index(6_001);
            }
        }),
        ("no voters", |answer| {
            if let Message::Manifest(Some(manifest)) = answer {
                manifest.configuration.voters.clear();
            }
        }),
        ("no chunks", |answer| {
            if let Message::Manifest(Some(manifest)) = answer {
                manifest.chunks.clear();
            }
        }),
        ("too many chunks", |answer| {
            if let Message::Manifest(Some(manifest)) = answer {
                manifest.chunks = vec![chunk_digest(b"x"); CHUNKS_MAX + 1];
            }
        }),
    ];
    for (description, lie) in lies {
        let sources = vec![
            compacted(1, 5_000, None),
            compacted(2, 6_000, None).with_faults(lying(lie)),
        ];
        let mut world = world(true, sources);
        assert!(world.run(LIMIT), "{description}");
        assert_eq!(
            world.restored,
            [snapshot(5_000, CHUNKS, None)],
            "{description}"
        );
        let after = world.source(2).requests.iter().rev();
        let after = after.take_while(|message| **message != Message::FetchManifest);
        assert_eq!(after.count(), 0, "{description}");
    }
}

#[test]
fn lost_snapshot_is_replaced_and_equal_chunks_are_reused() {
    let sources = vec![compacted(1, 4_000, None)];
    let mut world = world(true, sources);
    while world.source(1).chunks().len() < 14 {
        assert!(world.step());
    }
    let before: BTreeSet<_> = world.source(1).chunks().into_iter().collect();
    let now = world.now;
    if let Some(source) = world.sources.get_mut(&peer(1)) {
        source.cache = SnapshotCache::new(&Config::default());
        let newer = snapshot(5_000, CHUNKS, None);
        source.compact(now, 8_000, newer, 5_001, false);
        source.requests.clear();
    }
    world.report_leader();
    assert!(world.run(LIMIT));
    assert_eq!(world.restored, [snapshot(5_000, CHUNKS, None)]);
    let started = world
        .source(1)
        .requests
        .iter()
        .position(|message| *message == Message::FetchManifest);
    let again = &world.source(1).requests[started.unwrap()..];
    let fetched_again = |number: u32| {
        again.iter().any(
            |message| matches!(message, Message::FetchChunk { number: of, .. } if *of == number),
        )
    };
    for number in before.into_iter().filter(|number| *number < 12) {
        assert_eq!(fetched_again(number), number % 2 == 0, "chunk {number}");
    }
}

#[test]
fn another_snapshot_is_fetched_if_the_only_holder_disconnects() {
    let vanishes = Faults {
        disconnects: Some((at(35), at(1_000_000))),
        ..Faults::default()
    };
    let sources = vec![
        compacted(1, 5_000, Some(1)),
        compacted(2, 6_000, Some(2)).with_faults(vanishes),
    ];
    let mut world = world(false, sources);
    assert!(world.run(millis(3_000)));
    assert!(!world.source(2).chunks().is_empty());
    assert_eq!(world.restored, [snapshot(5_000, CHUNKS, Some(1))]);
}

#[test]
fn another_snapshot_is_fetched_if_the_only_holder_stalls() {
    let unresponsive = Faults {
        stalls: Some((at(35), at(1_000_000))),
        ..Faults::default()
    };
    let sources = vec![
        compacted(1, 5_000, Some(1)),
        compacted(2, 6_000, Some(2)).with_faults(unresponsive),
    ];
    let mut world = world(false, sources);
    assert!(world.run(Duration::from_secs(60)), "at {}", world.now);
    assert_eq!(world.restored, [snapshot(5_000, CHUNKS, Some(1))]);
}

#[test]
fn manifest_request_is_retried_until_a_snapshot_exists() {
    let truth = committed_log(8_000);
    let mut world = world(true, vec![SimSource::new(1, &truth, 5_001, 8_000)]);
    assert!(!world.run(Duration::from_secs(10)));
    let request_count = world.source(1).requests.len();
    assert!(
        (5..=15).contains(&request_count),
        "{request_count} in ten seconds"
    );
    let now = world.now;
    if let Some(source) = world.sources.get_mut(&peer(1)) {
        let snapshot = snapshot(5_000, CHUNKS, None);
        source.cache.put(now, Arc::new(snapshot));
    }
    assert!(world.run(LIMIT));
}

#[test]
fn source_that_lacked_a_snapshot_is_retried() {
    let mut world = world(
        true,
        vec![compacted(1, 5_000, None), compacted(2, 5_000, None)],
    );
    // The follower loses the snapshot after sending its manifest. The leader loses it too, and both
    // regain it later.
    let empty = || SnapshotCache::new(&Config::default());
    while world.source(2).chunks().is_empty() {
        assert!(world.step());
    }
    for number in [1, 2] {
        if let Some(source) = world.sources.get_mut(&peer(number)) {
            source.cache = empty();
        }
    }
    while world.source(1).chunks().is_empty() {
        assert!(world.step());
    }
    assert!(!world.run(Duration::from_secs(3)));
    for number in [1, 2] {
        let now = world.now;
        if let Some(source) = world.sources.get_mut(&peer(number)) {
            let snapshot = snapshot(5_000, CHUNKS, None);
            source.cache.put(now, Arc::new(snapshot));
        }
    }
    assert!(world.run(LIMIT));
    assert_eq!(world.restored, [snapshot(5_000, CHUNKS, None)]);
}

#[test]
fn obsolete_snapshot_is_abandoned() {
    let mut world = world(true, vec![compacted(1, 5_000, None)]);
    while world.source(1).chunks().len() < 5 {
        assert!(world.step());
    }
    world.advance(5_000);
    assert!(world.run(LIMIT));
    assert_eq!(world.restored, []);
}

/// Fetches from a leader that takes a snapshot every second and retains one second of log, while a
/// transfer takes many seconds. Returns whether the catch-up completes within two minutes.
fn catches_up(is_pinning: bool) -> (bool, CatchUpSim) {
    const PACE: u64 = 200;
    let truth = committed_log(PACE * 140);
    let slow = Faults {
        delay: (200, 200),
        ..Faults::default()
    };
    let leader = SimSource::new(1, &truth, PACE * 9 + 1, PACE * 10)
        .with_snapshot(snapshot(PACE * 10, 160, None))
        .with_faults(slow);
    let mut world = CatchUpSim::new(1, &truth, 0, true, 1, vec![leader]);
    for second in 1..=120 {
        while world.now < at(1_000 * second) && world.step() {}
        if world.catch_up().is_complete() {
            return (true, world);
        }
        let now = world.now;
        if let Some(leader) = world.sources.get_mut(&peer(1)) {
            let commit = PACE * (10 + second);
            if !is_pinning {
                leader.cache.forget(&super::world::FETCHER);
            }
            let snapshot = snapshot(commit, 160, None);
            leader.compact(now, commit, snapshot, commit - PACE + 1, is_pinning);
        }
        world.report_leader();
    }
    (false, world)
}

#[test]
fn member_slower_than_compaction_catches_up() {
    let (is_complete, world) = catches_up(true);
    assert!(is_complete, "at {} with {}", world.now, world.have);
    assert_eq!(world.restored.len(), 1);
    // Without the pin, the catch-up never completes.
    let (is_complete, _) = catches_up(false);
    assert!(!is_complete, "the schedule does not require the pin");
}

#[test]
fn a_slow_disk_pauses_the_download() {
    let source = SimSource::new(1, &committed_log(8_000), 5_001, 8_000);
    let mut world = world(true, vec![source.with_snapshot(snapshot(5_000, 500, None))]);
    world.write_millis = 60_000;
    while world.now < at(60_000) {
        assert!(world.step());
    }
    let requested = world.source(1).chunks().len();
    assert!(requested < 50, "{requested} chunks were requested");
    world.write_millis = 1;
    assert!(world.run(LIMIT));
    assert_eq!(world.restored, [snapshot(5_000, 500, None)]);
    assert_eq!(world.source(1).chunks().len(), 500);
}
