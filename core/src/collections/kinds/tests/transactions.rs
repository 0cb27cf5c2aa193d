//! Tests the selectors of a map, and the attempts of transactions.

use std::cmp::Reverse;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::{Bound, RangeBounds};

use smalti_base::{Mutant, assert_noticed};
use smalti_collections::contents::COUNT_RELEASE;
use smalti_collections::remote::{ElementTypes, next_selected, rows_by_selector};
use smalti_collections::select::{Direction, SELECTORS_MAX, Selector};
use smalti_collections::transaction::{Attempt, AttemptError, AttemptQuery, PendingWrite};
use smalti_collections::{MapOperation, OnUnknownFields};
use smalti_consensus::ids::{Generation, Version};

use super::*;
use crate::collections::kinds::Map;

/// The keys are ordered neither like their numbers nor like their encodings.
type Notes = Map<Reverse<i32>, String>;

type NoteEntries = Vec<(i32, String)>;

const DIRECTIONS: [Direction; 2] = [Direction::Ascending, Direction::Descending];

fn key(number: i32) -> AnyKey {
    AnyKey::new(Reverse(number))
}

fn one(number: i32) -> Selector<AnyKey> {
    Selector::Key(key(number))
}

fn range(start: Bound<i32>, end: Bound<i32>, limit: u64, direction: Direction) -> Selector<AnyKey> {
    Selector::Range {
        keys: (start.map(key), end.map(key)),
        limit,
        direction,
    }
}

fn everything() -> Selector<AnyKey> {
    range(Unbounded, Unbounded, u64::MAX, Direction::Ascending)
}

/// Returns each range between two of `numbers`, including the inverted ones.
fn ranges(numbers: &[i32]) -> Vec<(Bound<i32>, Bound<i32>)> {
    let bounds = numbers.iter().flat_map(|it| [Included(*it), Excluded(*it)]);
    let bounds = Vec::from_iter(bounds.chain([Unbounded]));
    let ends = |start: Bound<i32>| bounds.iter().map(move |end| (start, *end));
    bounds.iter().copied().flat_map(ends).collect()
}

fn insert(attempt: &mut Attempt, number: i32, text: &str) {
    let value = AnyValue::new(text.to_owned());
    attempt.write(key(number), Some(PendingWrite { value, ttl: None }));
}

fn operations_of(attempt: Attempt) -> Operations {
    let operations = attempt.into_operations(OnUnknownFields::Fail);
    operations.unwrap().expect("the attempt has writes")
}

/// A map with its version.
#[derive(Default)]
struct VersionedMap {
    map: MachineUnderTest<Notes>,
    index: Index,
    /// The number of selectors in each query so far.
    queries: Vec<usize>,
}

impl VersionedMap {
    fn with(numbers: impl IntoIterator<Item = i32>, text: &str) -> Self {
        let mut map = Self::default();
        let entry = |number| (key(number), AnyValue::new(text.to_owned()));
        map.write(&MapOperation::Extend(
            numbers.into_iter().map(entry).collect(),
        ));
        map
    }

    fn apply(&mut self, operations: &Operations, release: u16) -> Outcome {
        self.index = self.index.next();
        let mut context = entry(self.index);
        context.release = release;
        let command = operations.command(0, None);
        self.map.machine.apply(context, &command).outcome
    }

    fn write(&mut self, operation: &MapOperation) {
        let mut operations = Operations::default();
        operations.push(operation);
        let outcome = self.apply(&operations, COUNT_RELEASE);
        assert!(matches!(outcome, Outcome::Applied(_)), "{outcome:?}");
    }

    fn set(&mut self, number: i32, text: Option<&str>) {
        self.write(&match text {
            Some(text) => MapOperation::Insert(key(number), AnyValue::new(text.to_owned())),
            None => MapOperation::Remove(key(number)),
        });
    }

    /// Reads as a client does, with a gateway that splits its results into parts.
    fn read(
        &mut self,
        attempt: &mut Attempt,
        selector: Selector<AnyKey>,
    ) -> Result<NoteEntries, AttemptError> {
        let types = ElementTypes::of(Notes::empty());
        let contents = self.map.machine.freeze();
        let version = Version {
            generation: Generation(Digest::from_bytes([9; 32])),
            index: self.index,
        };
        let read = attempt.request(selector)?;
        loop {
            if let Some(entries) = attempt.result(&read) {
                let entries = entries.iter().cloned();
                let typed =
                    entries.map(|it| (it.key.get::<Reverse<i32>>().0, it.value.into_owned()));
                return Ok(typed.collect());
            }
            let AttemptQuery { first, selectors } = attempt.next_query()?;
            self.queries.push(selectors.len());
            let mut rows = types.select(&contents, &selectors).unwrap().peekable();
            let mut parts = Vec::new();
            while rows.peek().is_some() {
                let part = wire::encode(&next_selected(&mut rows)).unwrap();
                parts.push(wire::decode(&part).unwrap());
            }
            let rows = rows_by_selector(parts, selectors.len()).unwrap();
            attempt.receive(first, &rows, Some(version), &types)?;
        }
    }

    fn select(&mut self, selector: Selector<AnyKey>) -> NoteEntries {
        self.read(&mut Attempt::default(), selector).unwrap()
    }
}

fn numbers(entries: &NoteEntries) -> Vec<i32> {
    entries.iter().map(|(number, _)| *number).collect()
}

#[test]
fn a_range_is_read_from_either_end_in_the_order_of_the_key_type() {
    let stored = Vec::from_iter((-150..150).rev().map(|it| 2 * it));
    let mut map = VersionedMap::with(stored.clone(), "");
    for (start, end) in ranges(&[-301, -300, -33, 0, 128, 299]) {
        let keys = (start.map(Reverse), end.map(Reverse));
        let mut expected = stored.clone();
        expected.retain(|it| keys.contains(&Reverse(*it)));
        for direction in DIRECTIONS {
            for limit in [0, 1, 40, u64::MAX] {
                let found = numbers(&map.select(range(start, end, limit, direction)));
                let len = expected.len().min(limit as usize);
                assert_eq!(found, expected[..len], "{keys:?}, {direction:?}, {limit}");
            }
            expected.reverse();
        }
    }
}

#[test]
fn a_result_of_several_parts_is_complete() {
    let mut map = VersionedMap::with(0..5_000, "");
    assert_eq!(
        numbers(&map.select(everything())),
        Vec::from_iter((0..5_000).rev())
    );
}

/// Checks each read of a small map against each write that can precede the commit.
fn assert_commit_fails_exactly_if_a_read_has_changed((): ()) {
    let mut selectors = vec![one(2), one(3)];
    for (start, end) in ranges(&[1, 4]) {
        for limit in [0, 1, 2, 9] {
            selectors.extend(DIRECTIONS.map(|direction| range(start, end, limit, direction)));
        }
    }
    for selector in selectors {
        for number in 0..=5 {
            for text in [None, Some("old"), Some("new")] {
                let mut map = VersionedMap::with([2, 4], "old");
                let mut attempt = Attempt::default();
                let before = map.read(&mut attempt, selector.clone()).unwrap();
                map.set(number, text);
                let after = map.select(selector.clone());
                insert(&mut attempt, 9, "written");
                let outcome = map.apply(&operations_of(attempt), COUNT_RELEASE);
                let is_applied = matches!(outcome, Outcome::Applied(_));
                assert_eq!(map.select(one(9)).len(), usize::from(is_applied));
                assert_eq!(
                    is_applied,
                    before == after,
                    "a commit succeeds exactly if its reads hold: {before:?}, {after:?}"
                );
            }
        }
    }
}

#[test]
fn a_commit_fails_exactly_if_a_read_has_changed() {
    assert_commit_fails_exactly_if_a_read_has_changed(());
}

#[test]
fn a_commit_notices_a_key_that_has_replaced_another_one() {
    let mut map = VersionedMap::with([2, 4], "old");
    let mut attempt = Attempt::default();
    map.read(&mut attempt, everything()).unwrap();
    map.set(2, None);
    map.set(3, Some("old"));
    insert(&mut attempt, 9, "written");
    let outcome = map.apply(&operations_of(attempt), COUNT_RELEASE);
    assert_eq!(outcome, Outcome::ConditionFailed(2));
}

fn assert_client_revalidates((): ()) {
    // Short results are selected again with each read, and long ones only after a change.
    for (len, expected) in [(1, vec![1, 2, 3, 4]), (10_000, vec![1, 1, 1, 3, 4])] {
        let mut map = VersionedMap::with(0..4, &"x".repeat(len));
        let mut attempt = Attempt::default();
        map.read(&mut attempt, one(0)).unwrap();
        map.read(&mut attempt, one(1)).unwrap();
        map.set(2, Some("unread"));
        let unrelated = map.read(&mut attempt, one(2));
        assert_eq!(unrelated, Ok(vec![(2, "unread".to_owned())]));
        assert_eq!(attempt.version().map(|it| it.index), Some(map.index));
        map.set(0, Some("read"));
        let outdated = map.read(&mut attempt, one(3)).err();
        assert_eq!(
            outdated,
            Some(AttemptError::Conflict),
            "an attempt sees one version"
        );
        assert_eq!(map.queries, expected);
    }
}

#[test]
fn a_client_revalidates_its_reads_if_the_version_has_changed() {
    assert_client_revalidates(());
}

fn assert_count_needs_its_release((): ()) {
    let mut map = VersionedMap::with([1], "old");
    let mut commit = |selector, release| {
        let mut attempt = Attempt::default();
        map.read(&mut attempt, selector).unwrap();
        insert(&mut attempt, 1, "old");
        let operations = operations_of(attempt);
        let mut encoded = bytes::BytesMut::new();
        operations.command(0, None).encode(&mut encoded);
        let needed = MapOperation::needed_release(&encoded);
        assert_eq!(needed, operations.needed_release().unwrap_or(0));
        (needed, map.apply(&operations, release))
    };
    assert!(matches!(commit(one(1), 3), (0, Outcome::Applied(_))));
    assert_eq!(
        commit(everything(), 3),
        (4, Outcome::Malformed),
        "release 3 has no counts"
    );
    assert!(matches!(commit(everything(), 4), (4, Outcome::Applied(_))));
}

#[test]
fn a_count_is_applied_only_under_rules_that_all_members_know() {
    assert_count_needs_its_release(());
}

#[test]
fn deliberate_bugs_of_transactions_are_detected() {
    let commit = assert_commit_fails_exactly_if_a_read_has_changed;
    assert_noticed(
        &[
            (Mutant::TransactionOmitsCondition, commit, "its reads hold"),
            (Mutant::TransactionOmitsCount, commit, "its reads hold"),
            (
                Mutant::TransactionSkipsRevalidation,
                assert_client_revalidates,
                "sees one version",
            ),
            (
                Mutant::CountReleaseIgnored,
                assert_count_needs_its_release,
                "has no counts",
            ),
        ],
        |mutant| Mutant::enable_on_thread(Some(mutant)),
    );
    Mutant::enable_on_thread(None);
}

#[test]
fn a_key_shows_the_writes_of_its_attempt_and_a_range_rejects_them() {
    let mut map = VersionedMap::with(0..4, "old");
    let mut attempt = Attempt::default();
    insert(&mut attempt, 1, "new");
    attempt.write(key(0), None);
    assert_eq!(
        map.read(&mut attempt, one(1)),
        Ok(vec![(1, "new".to_owned())])
    );
    assert_eq!(map.read(&mut attempt, one(0)), Ok(Vec::new()));
    assert_eq!(map.queries, [0; 0]);
    let mut read = |end| map.read(&mut attempt, range(Unbounded, end, 9, Direction::Ascending));
    assert_eq!(read(Excluded(1)).as_ref().map(numbers), Ok(vec![3, 2]));
    assert_eq!(read(Included(1)), Err(AttemptError::RangeContainsWrite));
}

#[test]
fn only_distinct_keys_count_towards_the_limit_on_reads() {
    let mut attempt = Attempt::default();
    for number in (0..SELECTORS_MAX as i32).chain([0]) {
        assert!(attempt.request(one(number)).is_ok());
    }
    assert_eq!(
        attempt.request(one(-1)).err(),
        Some(AttemptError::TooManyReads)
    );
}

#[test]
fn a_transaction_that_only_removes_adds_no_data() {
    let mut map = VersionedMap::with(0..4, "old");
    let mut attempt = Attempt::default();
    map.read(&mut attempt, everything()).unwrap();
    attempt.write(key(0), None);
    assert!(operations_of(attempt).command(0, None).adds_no_data);
}
