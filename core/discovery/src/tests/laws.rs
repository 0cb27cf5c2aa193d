//! Tests of the catalog's algebraic laws and of the rules for accepting entries.

use proptest::prelude::*;
use smalti_base::id::{Digest, Incarnation, NetworkId, PeerId, SecretKey, Tag};
use smalti_base::time::{Duration, Instant, WallTime};

use super::super::catalog::Catalog;
use super::super::entry::Content;
use super::super::io::EntryRefusal;
use super::super::records::{MergeOutcome, Records};
use super::super::*;
use crate::testing::EPOCH;

pub(super) fn key(index: u64) -> SecretKey {
    SecretKey::from(format!("peer {index}").as_str())
}

/// Returns an entry of peer `index`. `variant` distinguishes entries with the same version.
pub(super) fn entry(
    index: u64,
    started: u64,
    sequence: u64,
    variant: u8,
    is_departed: bool,
) -> VerifiedEntry {
    let key = key(index);
    let entry = PeerEntry {
        protocol: PROTOCOL_VERSION,
        network: NetworkId::from("test"),
        id: key.peer_id(),
        incarnation: Incarnation::from_bytes([variant; 16]),
        version: EntryVersion {
            run: EPOCH + started,
            sequence,
        },
        updated_at: WallTime::from_micros(EPOCH + started),
        uptime_ms: 0,
        announce_interval_ms: 22_500,
        status: if is_departed {
            Status::Departed
        } else {
            Status::Alive
        },
        content: Content {
            addresses: vec![([10, 0, 0, 1], 1).into()],
            tags: [Tag::from("matcher")].into(),
            ..Content::default()
        },
    };
    VerifiedEntry::sign(entry, &key).unwrap()
}

#[test]
fn peer_has_one_expiry_index_item_regardless_of_ages() {
    let mut records = records(Instant::ZERO);
    // Every second renewal arrives with a much higher age than the previous one.
    for sequence in 0..100 {
        let age_ms = if sequence % 2 == 0 {
            1_000 + sequence as u32
        } else {
            100_000
        };
        let entry = entry(1, 0, sequence, 0, false);
        records.accept(Instant::ZERO, entry, age_ms).unwrap();
        records.check_invariants();
    }
    let late = Instant::ZERO + Config::default().purge_after;
    assert!(records.purge(late).is_some());
    assert_eq!(records.purge(late), None);
    records.check_invariants();
}

pub(super) fn records(now: Instant) -> Records {
    let local = PeerId::from_bytes([0xff; 32]);
    let wall = WallTime::from_micros(EPOCH);
    Records::new(
        now,
        NetworkId::from("test"),
        local,
        wall,
        &Config::default(),
    )
}

fn any_entry() -> impl Strategy<Value = VerifiedEntry> {
    (0..6u64, 0..3u64, 0..3u64, 0..2u8, any::<bool>()).prop_map(
        |(peer, started, sequence, variant, is_departed)| {
            entry(peer, started, sequence, variant, is_departed)
        },
    )
}

fn merged(entries: &[VerifiedEntry]) -> Records {
    let mut records = records(Instant::ZERO);
    for entry in entries {
        records.accept(Instant::ZERO, entry.clone(), 0).unwrap();
    }
    records.check_invariants();
    records
}

/// Returns all entries of a catalog, including tombstones.
fn contents(catalog: &Catalog) -> Vec<VerifiedEntry> {
    catalog
        .records(&Range::ALL)
        .map(|record| record.entry.clone())
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn merging_is_commutative_associative_and_idempotent(
        entries in proptest::collection::vec(any_entry(), 0..24),
        seed in any::<u64>(),
        cut in any::<prop::sample::Index>(),
    ) {
        let expected = contents(merged(&entries).catalog());
        let mut shuffled = entries.clone();
        shuffled.sort_by_key(|entry| Digest::of("order", &[&seed.to_le_bytes()[..], &entry.digest().as_bytes()[..]]));
        prop_assert_eq!(&contents(merged(&shuffled).catalog()), &expected);
        let twice = [&entries[..], &shuffled[..]].concat();
        prop_assert_eq!(&contents(merged(&twice).catalog()), &expected);
        // Merging two partial merges equals merging all entries.
        let (left, right) = entries.split_at(cut.index(entries.len() + 1));
        let halves = [contents(merged(right).catalog()), contents(merged(left).catalog())].concat();
        prop_assert_eq!(&contents(merged(&halves).catalog()), &expected);
    }

    #[test]
    fn merging_is_monotonic(entries in proptest::collection::vec(any_entry(), 0..24)) {
        let mut records = records(Instant::ZERO);
        for entry in entries {
            let before = records.catalog().record(entry.id()).map(|record| record.entry.clone());
            records.accept(Instant::ZERO, entry.clone(), 0).unwrap();
            let after = &records.catalog().record(entry.id()).unwrap().entry;
            prop_assert!(after.rank() >= entry.rank());
            prop_assert!(before.is_none_or(|before| after.rank() >= before.rank()));
        }
    }

    #[test]
    fn no_merge_order_resurrects_a_departed_peer(
        entries in proptest::collection::vec(any_entry(), 0..24),
        sequence in 3..6u64,
    ) {
        let tombstone = entry(0, 3, sequence, 0, true);
        for position in 0..=entries.len() {
            let mut all = entries.clone();
            all.insert(position, tombstone.clone());
            let records = merged(&all);
            prop_assert_eq!(records.catalog().get(tombstone.id()), None);
            let stored = records.catalog().record(tombstone.id()).map(|record| &record.entry);
            prop_assert_eq!(stored, Some(&tombstone));
        }
    }

    #[test]
    fn fingerprints_match_the_records_after_any_changes(
        changes in proptest::collection::vec((any_entry(), any::<bool>()), 0..40)
    ) {
        let mut records = records(Instant::ZERO);
        for (entry, is_removal) in changes {
            if is_removal {
                records.evict(Instant::ZERO, entry.id());
            } else {
                let _refused = records.accept(Instant::ZERO, entry, 0);
            }
            records.check_invariants();
        }
    }
}

#[test]
fn stale_and_foreign_entries_are_rejected() {
    let minute = Instant::ZERO + Duration::from_secs(60);
    let year = 365 * 24 * 60 * 60 * 1_000_000;
    let mut foreign = PeerEntry::clone(&entry(1, 0, 0, 0, false));
    foreign.network = NetworkId::from("other");
    let foreign = VerifiedEntry::sign(foreign, &key(1)).unwrap();
    for (description, entry, age_ms, expected) in [
        ("now", entry(1, 0, 0, 0, false), 0, Ok(MergeOutcome::New)),
        (
            "from the future",
            entry(1, year, 0, 0, false),
            0,
            Ok(MergeOutcome::New),
        ),
        (
            "old",
            entry(1, 0, 0, 0, false),
            299_999,
            Ok(MergeOutcome::New),
        ),
        (
            "too old",
            entry(1, 0, 0, 0, false),
            300_000,
            Err(EntryRefusal::Stale),
        ),
        (
            "another network",
            foreign,
            0,
            Err(EntryRefusal::OtherNetwork),
        ),
    ] {
        let mut records = records(Instant::ZERO);
        assert_eq!(
            records.accept(minute, entry, age_ms),
            expected,
            "{description}"
        );
    }
}

#[test]
fn ages_accumulate_across_hops() {
    let entry = entry(1, 0, 0, 0, false);
    let at = |secs: u64| Instant::ZERO + Duration::from_secs(secs);
    let mut first = records(Instant::ZERO);
    let mut second = records(Instant::ZERO);
    first.accept(at(100), entry.clone(), 0).unwrap();
    let passed = first.aged_of(at(300), entry.id()).unwrap();
    assert_eq!(passed.age_ms, 200_000);
    // The second node's monotonic clock started later.
    second.accept(at(10), passed.entry, passed.age_ms).unwrap();
    assert_eq!(second.aged_of(at(60), entry.id()).unwrap().age_ms, 250_000);
    assert_eq!(first.purge(at(399)), None);
    assert_eq!(first.purge(at(400)), Some(entry.clone()));
    assert_eq!(second.purge(at(109)), None);
    assert_eq!(second.purge(at(110)), Some(entry));
}

#[test]
fn purged_peer_returns_only_with_a_newer_entry() {
    let mut records = records(Instant::ZERO);
    let old = entry(1, 0, 5, 0, false);
    records.accept(Instant::ZERO, old.clone(), 0).unwrap();
    let purged = Instant::ZERO + Duration::from_secs(300);
    assert_eq!(records.next_purge(), purged);
    assert_eq!(records.purge(purged), Some(old.clone()));
    assert_eq!(
        records.accept(purged, old.clone(), 1),
        Err(EntryRefusal::Stale)
    );
    assert_eq!(
        records.accept(purged, entry(1, 0, 6, 0, false), 1),
        Ok(MergeOutcome::New)
    );
    records.check_invariants();
    // The metadata of a purged entry expires after another `purge_after`.
    let later = purged + Duration::from_secs(600);
    assert!(records.purge(later).is_some());
    assert_eq!(records.purge(later + Duration::from_secs(300)), None);
    assert_eq!(records.next_purge(), Instant::FAR_FUTURE);
}

#[test]
fn later_incarnation_is_recognized_by_age_after_a_purge() {
    let at = |secs: u64| Instant::ZERO + Duration::from_secs(secs);
    // The clock of incarnation 7 was an hour ahead, and that of incarnation 8 was correct.
    let before = entry(1, 3_600_000_000, 5, 7, false);
    let after = entry(1, 0, 0, 8, false);
    for (created_after, expected) in [(11, Ok(MergeOutcome::New)), (10, Err(EntryRefusal::Stale))] {
        let mut records = records(Instant::ZERO);
        records.accept(at(20), before.clone(), 0).unwrap();
        records.evict(at(40), before.id());
        // A lower version of the same incarnation is known to be older.
        let same_run = entry(1, 3_600_000_000, 4, 7, false);
        assert_eq!(
            records.accept(at(40), same_run, 0),
            Err(EntryRefusal::Stale)
        );
        let age_ms = 20_000 - created_after * 1_000;
        assert_eq!(records.accept(at(40), after.clone(), age_ms), expected);
        assert_eq!(
            records.accept(at(40), before.clone(), 0),
            Err(EntryRefusal::Stale)
        );
        records.check_invariants();
    }
}

#[test]
fn renewal_postpones_the_purge() {
    let mut records = records(Instant::ZERO);
    let at = |secs: u64| Instant::ZERO + Duration::from_secs(secs);
    for round in 0..100 {
        records
            .accept(at(round * 15), entry(1, 0, round, 0, false), 0)
            .unwrap();
        assert_eq!(records.purge(at(round * 15)), None);
    }
    records.check_invariants();
    assert_eq!(records.purge(at(99 * 15 + 299)), None);
    assert!(records.purge(at(99 * 15 + 300)).is_some());
}
