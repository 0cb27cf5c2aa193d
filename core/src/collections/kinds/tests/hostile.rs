//! Tests with malformed or adversarial commands and snapshots.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use smalti_collections::{COMMAND_ITEMS_MAX, Value};
use smalti_consensus::entries::COMMAND_LEN_MAX;

use super::operations::{
    CellOperation, MapOperation, OnceOperation, QueueItem, QueueOperation, VecOperation,
};
use super::*;
use crate::collections::kinds::{Cell, Map, Once, PriorityQueue, Vec as Items};

type Prices = Map<String, u16>;

#[test]
fn batch_is_atomic() {
    let mut machine = MachineUnderTest::<Items<u8>>::default();
    let operations = [
        VecOperation::PushBack(1),
        VecOperation::Clear,
        VecOperation::Remove(3),
        VecOperation::PushBack(2),
    ];
    let outcome = machine.apply(Index(1), &command::<Items<u8>>(&operations));
    assert_eq!(
        outcome,
        Outcome::OutOfBounds(OutOfBounds { index: 3, len: 0 })
    );
    assert!(machine.contents().is_empty());
    assert_eq!(machine.history().end(), 0);
}

#[test]
fn malformed_operations_change_nothing() {
    let mut machine = MachineUnderTest::<Prices>::default();
    let good = command::<Prices>(&[MapOperation::Insert("a".to_owned(), 1)]);
    let bytes = good.command(0, None).operations;
    let missing_condition = [6, 1, 0xa0, 1];
    let invalid_key = [3, 1, 0xc1];
    for (count, operations) in [
        (1, &bytes[..2]),
        (2, bytes),
        (1, &[0xff; 9]),
        (1, &missing_condition),
        (1, &invalid_key),
    ] {
        assert_eq!(machine.apply_raw(count, operations), Outcome::Malformed);
        assert!(machine.contents().is_empty());
    }
    assert!(matches!(
        machine.apply(Index(2), &good),
        Outcome::Applied(_)
    ));
}

#[test]
fn a_writer_rejects_a_batch_with_too_many_items() {
    let error = |elements| {
        let mut batch = crate::collections::Batch::<Items<()>>::new();
        batch.clear();
        batch.extend(vec![(); elements]);
        batch.operations.error().cloned()
    };
    assert_eq!(error(COMMAND_ITEMS_MAX - 2), None);
    let reason = format!("{:?}", error(COMMAND_ITEMS_MAX - 1));
    assert!(reason.contains("exceeds the maximum of 262144"), "{reason}");
}

#[test]
fn a_member_rejects_a_command_with_too_many_items() {
    let mut machine = MachineUnderTest::<Items<()>>::default();
    let pops = vec![2; COMMAND_ITEMS_MAX + 1];
    assert_eq!(
        machine.apply_raw(pops.len() as u32, &pops),
        Outcome::Malformed
    );
}

#[test]
fn malformed_snapshots_are_rejected() {
    let mut machine = MachineUnderTest::<Prices>::default();
    let entries = ["a", "b", "c"].map(|key| (key.to_owned(), 1));
    machine.apply(
        Index(1),
        &command::<Prices>(&[MapOperation::Extend(entries.into())]),
    );
    let good = machine.freeze().chunks(1);
    assert_eq!(good.len(), 4);
    let without = |index: usize| {
        let mut chunks = good.clone();
        chunks.remove(index);
        chunks
    };
    let mut twice = good.clone();
    twice.push(good[3].clone());
    let mut swapped = good.clone();
    swapped.swap(1, 2);
    let mut empty = good.clone();
    empty.push(Bytes::from_static(&[0]));
    let mut longer = good.clone();
    longer[3] = [&good[3][..], &[0]].concat().into();
    let mut many = good.clone();
    many.push(Bytes::from(wire::encode(&u32::MAX).unwrap()));
    let mut truncated = good.clone();
    truncated[0] = Bytes::from_static(&[0, 0]);
    for chunks in [
        Vec::new(),
        without(0),
        twice,
        swapped,
        empty,
        longer,
        many,
        truncated,
    ] {
        assert!(
            TypedSnapshot::<Prices>::from_chunks(&chunks).is_err(),
            "{chunks:?}"
        );
    }
    assert!(TypedSnapshot::<Prices>::from_chunks(&good).is_ok());
}

#[test]
fn invalid_queue_snapshots_are_rejected() {
    type Queue = PriorityQueue<u8, u8, ()>;
    let entry = |priority, key| QueueItem::Entry(priority, key, ());
    let table = [
        vec![entry(2, 1), entry(1, 2)],
        vec![entry(1, 1), entry(2, 1)],
        vec![entry(1, 1), QueueItem::Capacity(3)],
        vec![QueueItem::Capacity(3), QueueItem::Capacity(3)],
        vec![QueueItem::Capacity(1), entry(1, 1), entry(2, 2)],
    ];
    for items in table {
        assert!(from_items::<Queue>(items).is_err());
    }
}

#[test]
fn no_chunk_is_longer_than_two_commands() {
    type Queue = PriorityQueue<String, u8, String>;
    let long = "x".repeat(COMMAND_LEN_MAX - 100);
    let mut machine = MachineUnderTest::<Queue>::default();
    let operations = [
        QueueOperation::Insert("w".to_owned(), 0, "y".repeat(60 << 10)),
        QueueOperation::Insert(String::new(), 1, long.clone()),
        QueueOperation::UpdatePriority(1, long),
    ];
    for (operation, index) in operations.into_iter().zip(1..) {
        let outcome = machine.apply(Index(index), &command::<Queue>(&[operation]));
        assert!(matches!(outcome, Outcome::Applied(_)));
    }
    let chunks = machine.freeze().chunks(64 << 10);
    assert_eq!(chunks.len(), 3);
    assert!(
        chunks
            .iter()
            .all(|chunk| chunk.len() <= 2 * COMMAND_LEN_MAX)
    );
    assert_eq!(
        TypedSnapshot::from_chunks(&chunks).unwrap(),
        machine.freeze()
    );
}

#[test]
fn chunks_are_limited_by_item_count() {
    let mut machine = MachineUnderTest::<Items<()>>::default();
    let items = VecOperation::Extend(vec![(); 70_000]);
    machine.apply(Index(1), &command::<Items<()>>(&[items]));
    let chunks = machine.freeze().chunks(1 << 20);
    assert_eq!(chunks.len(), 3);
    assert_eq!(
        TypedSnapshot::<Items<()>>::from_chunks(&chunks).unwrap(),
        machine.freeze()
    );
}

#[derive(Clone, Debug, PartialEq, Serialize, serde::Deserialize)]
enum Nested {
    Leaf,
    Branch(Box<Nested>),
    Branches(Vec<Nested>),
}

#[test]
fn deeply_nested_values_are_undecodable() {
    for branch in [&b"\x81\xa6Branch"[..], b"\x81\xa8Branches\x91"] {
        let deep = Bytes::from([&branch.repeat(1 << 18)[..], b"\xa4Leaf"].concat());
        let unit_key = [1_u8, 0xc0];
        let write = wire::encode(&(0_u8, unit_key, deep)).unwrap();
        let mut machine = MachineUnderTest::<Cell<Nested>>::default();
        assert!(matches!(machine.apply_raw(1, &write), Outcome::Applied(_)));
        let restored = TypedSnapshot::<Cell<Nested>>::from_chunks(&machine.freeze().chunks(1));
        let error = restored.unwrap().frozen.check_values().unwrap_err();
        assert!(error.to_string().contains("nesting"), "{error}");
    }
}

#[test]
fn values_can_nest_to_the_documented_depth() {
    let deep = (0..42).fold(Nested::Leaf, |inside, _| {
        Nested::Branches(vec![Nested::Branch(Box::new(inside))])
    });
    let mut machine = MachineUnderTest::<Cell<Nested>>::default();
    let write = CellOperation::Write(Some(deep));
    let written = machine.apply(Index(1), &command::<Cell<Nested>>(&[write]));
    assert!(matches!(written, Outcome::Applied(_)));
    let chunks = machine.freeze().chunks(1);
    assert_eq!(
        TypedSnapshot::from_chunks(&chunks).unwrap(),
        machine.freeze()
    );
}

#[test]
fn long_sequences_of_zero_sized_items_are_rejected() {
    let endless = wire::encode(&(8_u8, u64::MAX)).unwrap();
    let mut machine = MachineUnderTest::<Items<()>>::default();
    let outcome = machine.apply_raw(1, &endless);
    assert_eq!(outcome, Outcome::Malformed);
    // Many sequences are also rejected if they are too long in total.
    let long = wire::encode(&(8_u8, 1_000_000_u32)).unwrap();
    let many = long.repeat(10_000);
    assert_eq!(machine.apply_raw(10_000, &many), Outcome::Malformed);
}

/// Applies `first`, and then a batch that repeats `again` the given number of times.
fn repeat<C: HasOperations<Operation: Clone>>(
    first: C::Operation,
    again: C::Operation,
    times: usize,
) -> (MachineUnderTest<C>, Outcome) {
    let mut machine = MachineUnderTest::<C>::default();
    let applied = machine.apply(Index(1), &command::<C>(&[first]));
    assert!(matches!(applied, Outcome::Applied(_)));
    let outcome = machine.apply(Index(2), &command::<C>(&vec![again; times]));
    (machine, outcome)
}

#[test]
fn batch_results_are_limited_to_the_command_size() {
    let text = "x".repeat(1 << 20);
    let lose = || MapOperation::CompareExchange {
        key: 1_u8,
        expected: None,
        new: Some(String::new()),
    };
    let long = || MapOperation::Insert(1, text.clone());
    let (_, seven) = repeat::<Map<u8, String>>(long(), lose(), 7);
    assert!(matches!(seven, Outcome::Applied(replies) if replies.len() == 7));
    let (machine, eight) = repeat::<Map<u8, String>>(long(), lose(), 8);
    assert_eq!(eight, Outcome::ResultsTooLong);
    assert_eq!(machine.contents().get(&1), Some(&text));

    let once = OnceOperation::Write(text.clone());
    let (_, lost) = repeat::<Once<String>>(once, OnceOperation::Write(String::new()), 1_000);
    assert_eq!(lost, Outcome::ResultsTooLong);

    // The size limit on results does not apply to a batch with a single operation.
    let longest = "x".repeat(9 << 20);
    let write = CellOperation::Write(Some(longest));
    let (machine, cleared) = repeat::<Cell<String>>(write, CellOperation::Write(None), 1);
    assert!(matches!(cleared, Outcome::Applied(_)));
    assert!(machine.contents().is_empty());
}

static COPIES: AtomicU64 = AtomicU64::new(0);

/// A value that counts its clones.
#[derive(Debug, PartialEq, Serialize, serde::Deserialize)]
struct Copied(Vec<u8>);

impl Clone for Copied {
    fn clone(&self) -> Self {
        COPIES.fetch_add(1, Ordering::Relaxed);
        Self(self.0.clone())
    }
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn history_accounts_for_the_size_of_changes() {
    type Queue<K, V> = PriorityQueue<u32, K, V>;
    fn all<K: smalti_collections::Key, V: Value>(
        operations: impl IntoIterator<Item = QueueOperation<u32, K, V>>,
    ) -> MachineUnderTest<Queue<K, V>> {
        let mut machine = MachineUnderTest::default();
        for (operation, index) in operations.into_iter().zip(1..) {
            let outcome = machine.apply(Index(index), &command::<Queue<K, V>>(&[operation]));
            assert!(matches!(outcome, Outcome::Applied(_)));
            // A member evicts when it publishes a version.
            machine.machine.evict_history();
        }
        machine
    }
    let text = "x".repeat(1 << 20);
    let insert = QueueOperation::Insert(0, 1_u8, text.clone());
    let update = (1..100).map(|priority| QueueOperation::UpdatePriority(1_u8, priority));
    let machine = all::<u8, String>([insert].into_iter().chain(update));
    let is_retained = |since| machine.history().above(Index(since)).is_some();
    assert!(
        is_retained(90) && !is_retained(50),
        "each change should count the size of the large value"
    );

    // The number of clones during a batch is also bounded.
    let long = |times: usize| {
        let insert = QueueOperation::Insert(0, 1_u8, Copied(vec![0; 1 << 20]));
        let before = COPIES.load(Ordering::Relaxed);
        let update = QueueOperation::UpdatePriority(1_u8, 1);
        let (_, updated) = repeat::<Queue<u8, Copied>>(insert, update, times);
        assert!(matches!(updated, Outcome::Applied(replies) if replies.len() == times));
        COPIES.load(Ordering::Relaxed) - before
    };
    assert!(long(1_000) < long(10) + 20);

    let key = |n: u32| format!("{n} {text}");
    let insert = (0..30).map(|n| QueueOperation::Insert(n, key(n), ()));
    let pop = (0..30).map(|_| QueueOperation::PopMin);
    let machine = all::<String, ()>(insert.chain(pop));
    let is_retained = |since| machine.history().above(Index(since)).is_some();
    assert!(
        is_retained(50) && !is_retained(30),
        "each change should count the size of the large key"
    );
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(
        header in any::<bool>(),
        chunks in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 0..4),
        count in 0..4_u32,
    ) {
        let mut all: Vec<Bytes> = chunks.into_iter().map(Bytes::from).collect();
        let operations = all.first().cloned().unwrap_or_default();
        let mut machine = MachineUnderTest::<Items<u8>>::default();
        machine.apply_raw(count, &operations);
        if header {
            all.insert(0, machine.freeze().chunks(1).remove(0));
        }
        let _ = TypedSnapshot::<Items<u8>>::from_chunks(&all);
    }
}
