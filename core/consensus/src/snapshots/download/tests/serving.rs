use std::sync::Arc;

use smalti_base::time::Instant;

use super::world::{SimSource, at, committed_log, config, entry, peer, snapshot};
use crate::entries::Entry;
use crate::ids::Index;
use crate::messages::Message;
use crate::snapshots::cache::SnapshotCache;
use crate::snapshots::fetch;
use crate::snapshots::serve::LogView;

fn cache() -> SnapshotCache {
    SnapshotCache::new(&config())
}

/// Returns the first pinned index.
fn pinned_from(cache: &SnapshotCache, now: Instant) -> Option<Index> {
    const WANTED: Index = Index(30_000);
    let retained = cache.retain_from(now, WANTED, |_| Some(0));
    Some(retained).filter(|retained| *retained < WANTED)
}

fn position_of(answer: &Message) -> u64 {
    match answer {
        Message::Manifest(Some(manifest)) => manifest.position.index.0,
        other => panic!("{other:?}"),
    }
}

fn has_chunk(cache: &mut SnapshotCache, now: Instant, requester: u8, index: u64) -> bool {
    match cache.chunk(now, peer(requester), entry(index).position(), 0) {
        Message::Chunk {
            bytes: Some(bytes), ..
        } => {
            assert_eq!(Ok(bytes), snapshot(index, 2, None).chunks[0].read());
            true
        }
        _ => false,
    }
}

#[test]
fn only_committed_entries_are_served() {
    let source = SimSource::new(1, &committed_log(100), 1, 90);
    assert!(source.last_index() > Index(100));
    let answer = fetch(&config(), &source, Index(80), Index(100));
    let Message::Fetched {
        first,
        entries,
        commit,
    } = answer
    else {
        panic!("{answer:?}");
    };
    assert_eq!((first, commit), (Index(80), Index(90)));
    assert_eq!(entries, (80..=90).map(entry).collect::<Vec<_>>());
    let answer = fetch(&config(), &source, Index(91), Index(100));
    let unavailable = Message::EntriesUnavailable {
        first: Index(91),
        first_retained: Index(1),
        commit: Index(90),
    };
    assert_eq!(answer, unavailable);
}

#[cfg(feature = "testing")]
#[test]
fn mutant_serves_uncommitted_entries() {
    let config = crate::config::Config {
        mutant: Some(smalti_base::Mutant::UncommittedServed),
        ..config()
    };
    let source = SimSource::new(1, &committed_log(100), 1, 90);
    let answer = fetch(&config, &source, Index(91), Index(95));
    let Message::Fetched { entries, .. } = answer else {
        panic!("{answer:?}");
    };
    assert_eq!(entries.len(), 5);
}

#[test]
fn compacted_entries_are_reported_as_unavailable() {
    let source = SimSource::new(1, &committed_log(100), 50, 100);
    for first in [0, 1, 49] {
        let answer = fetch(&config(), &source, Index(first), Index(100));
        let unavailable = Message::EntriesUnavailable {
            first: Index(first),
            first_retained: Index(50),
            commit: Index(100),
        };
        assert_eq!(answer, unavailable);
    }
}

#[test]
fn a_reply_is_limited_in_entries_and_bytes() {
    let len_of =
        |source: &SimSource, first, last| match fetch(&config(), source, Index(first), Index(last))
        {
            Message::Fetched { entries, .. } => (
                entries.len(),
                entries.iter().map(Entry::size).sum::<usize>(),
            ),
            other => panic!("{other:?}"),
        };
    let small: Vec<Entry> = (1..=2_000)
        .map(|index| Entry {
            payload: crate::entries::Payload::Blank,
            ..entry(index)
        })
        .collect();
    let source = SimSource::new(1, &std::rc::Rc::new(small), 1, 2_000);
    assert_eq!(len_of(&source, 1, u64::MAX).0, 512);
    let source = SimSource::new(1, &committed_log(2_000), 1, 2_000);
    let (count, bytes) = len_of(&source, 1, 512);
    assert!(count < 512);
    assert!((256 << 10..260 << 10).contains(&bytes), "{bytes}");
    // One entry is always served, regardless of its size.
    let mut builder = crate::entries::CommandsBuilder::default();
    builder.push(&vec![0; 1 << 20]);
    let mut long = entry(3);
    if let crate::entries::Payload::Commands(batch) = &mut long.payload {
        batch.commands = builder.take();
    }
    let log = std::rc::Rc::new(vec![entry(1), entry(2), long, entry(4)]);
    let source = SimSource::new(1, &log, 1, 4);
    assert_eq!(len_of(&source, 3, 4).0, 1);
}

#[test]
fn empty_cache_serves_nothing() {
    let mut cache = cache();
    let answer = cache.manifest(at(0), peer(1));
    assert_eq!(answer, Message::Manifest(None));
    assert!(!has_chunk(&mut cache, at(0), 1, 10));
    assert_eq!(pinned_from(&cache, at(0)), None);
    assert_eq!(cache.poll_timeout(), None);
}

#[test]
fn a_snapshot_stays_while_it_is_fetched() {
    let mut cache = cache();
    cache.put(at(0), Arc::new(snapshot(100, 2, None)));
    assert_eq!(position_of(&cache.manifest(at(0), peer(1))), 100);
    assert_eq!(pinned_from(&cache, at(0)), Some(Index(101)));
    cache.put(at(1), Arc::new(snapshot(200, 2, None)));
    cache.put(at(2), Arc::new(snapshot(300, 2, None)));
    assert!(has_chunk(&mut cache, at(19_000), 1, 100));
    assert!(
        !has_chunk(&mut cache, at(3), 2, 200),
        "no peer was fetching it"
    );
    assert!(has_chunk(&mut cache, at(3), 2, 300));
    assert_eq!(pinned_from(&cache, at(3)), Some(Index(101)));
    // The TTL is measured from the last request.
    cache.handle_timeout(at(38_000));
    assert!(has_chunk(&mut cache, at(38_000), 1, 100));
    assert_eq!(cache.poll_timeout(), Some(at(58_000)));
    cache.handle_timeout(at(58_000));
    assert!(!has_chunk(&mut cache, at(58_000), 1, 100));
    assert_eq!(pinned_from(&cache, at(58_000)), None);
}

#[test]
fn older_of_two_fetched_snapshots_is_retained_with_the_latest() {
    let mut cache = cache();
    cache.put(at(0), Arc::new(snapshot(100, 2, None)));
    cache.manifest(at(0), peer(1));
    cache.put(at(1), Arc::new(snapshot(200, 2, None)));
    cache.manifest(at(1), peer(2));
    cache.put(at(2), Arc::new(snapshot(300, 2, None)));
    assert!(has_chunk(&mut cache, at(3), 1, 100));
    assert!(!has_chunk(&mut cache, at(3), 2, 200));
    assert_eq!(position_of(&cache.manifest(at(3), peer(2))), 300);
    // The first peer disconnects, so the second peer's snapshot can be retained.
    cache.forget(&peer(1));
    assert!(!has_chunk(&mut cache, at(4), 1, 100));
    cache.put(at(5), Arc::new(snapshot(400, 2, None)));
    assert!(has_chunk(&mut cache, at(6), 2, 300));
    let latest = cache.latest().map(|snapshot| snapshot.manifest.position);
    assert_eq!(latest, Some(entry(400).position()));
}

#[test]
fn fetching_entries_renews_and_advances_the_pin() {
    let mut cache = cache();
    cache.put(at(0), Arc::new(snapshot(100, 2, None)));
    cache.manifest(at(0), peer(1));
    cache.record_fetch(at(15_000), peer(1), Index(101));
    cache.record_fetch(at(15_000), peer(2), Index(101));
    assert_eq!(pinned_from(&cache, at(30_000)), Some(Index(101)));
    cache.record_fetch(at(30_000), peer(1), Index(20_000));
    assert_eq!(
        pinned_from(&cache, at(49_000)),
        Some(Index(20_000 - 16_384))
    );
    assert_eq!(pinned_from(&cache, at(50_000)), None);
}

#[test]
fn slow_restore_eventually_finds_the_log_after_its_snapshot() {
    for restoring in [1, 19_000, 21_000, 300_000, 3_600_000] {
        let mut cache = cache();
        let mut now = 0;
        let rounds = (1..10).find(|round| {
            cache.put(at(now), Arc::new(snapshot(100 * round, 2, None)));
            cache.manifest(at(now), peer(1));
            assert!(has_chunk(&mut cache, at(now), 1, 100 * round));
            now += restoring;
            cache.handle_timeout(at(now));
            pinned_from(&cache, at(now)) == Some(Index(100 * round + 1))
        });
        assert!(
            rounds.is_some(),
            "a restore that takes {restoring} ms never completes"
        );
        // A new incarnation may run on faster hardware, so its TTL is reset.
        cache.forget(&peer(1));
        cache.manifest(at(now), peer(1));
        assert_eq!(pinned_from(&cache, at(now + 20_000)), None);
    }
}

#[test]
fn a_pin_keeps_the_log_up_to_a_limit_of_bytes() {
    let mut cache = cache();
    let size = |len: usize| move |_: Index| Some(len);
    let keep = |cache: &SnapshotCache, len| cache.retain_from(at(10), Index(1_001), size(len)).0;
    assert_eq!(keep(&cache, 1), 1_001);
    cache.put(at(0), Arc::new(snapshot(100, 2, None)));
    cache.manifest(at(0), peer(1));
    assert_eq!(keep(&cache, 1), 101);
    assert_eq!(keep(&cache, (64 << 20) / 900), 101);
    assert_eq!(keep(&cache, (64 << 20) / 900 + 1), 1_001);
    // The smaller pin is honored if both together exceed the limit.
    cache.put(at(1), Arc::new(snapshot(900, 2, None)));
    cache.manifest(at(1), peer(2));
    assert_eq!(keep(&cache, (64 << 20) / 900), 101);
    assert_eq!(keep(&cache, (64 << 20) / 900 + 1), 901);
    assert_eq!(keep(&cache, 64 << 20), 1_001);
    // Entries above the wanted index are retained anyway, and expired pins retain nothing.
    assert_eq!(cache.retain_from(at(10), Index(50), size(1)), Index(50));
    let later = cache.retain_from(at(30_000), Index(1_001), size(1));
    assert_eq!(later, Index(1_001));
    // Compacted entries cannot be pinned.
    let retained = cache.retain_from(at(10), Index(1_001), |index| (index.0 > 500).then_some(1));
    assert_eq!(retained, Index(901));
}
