//! Tests members and writers that run different versions of the value type.

mod conditions;
mod keys;
mod ordering;

use std::fmt::Debug;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use smalti_base::{Mutant, assert_noticed};
use smalti_collections::{CollectionMachine as Any, OnUnknownFields, Response, Value};

use super::*;
use crate::collections::kinds::{
    Batch, Cell, Map, Once, PriorityQueue, ResultIndex, Results, Set, Vec as Items,
};

/// The first version.
mod first {
    use super::{Deserialize, Serialize};

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub(super) struct Order {
        pub(super) count: u8,
        pub(super) kind: Kind,
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub(super) enum Kind {
        Market,
        Limit(u16),
    }
}

/// A version with an additional field, wider integers, and reordered fields and variants.
mod second {
    use super::{Deserialize, Serialize};

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub(super) struct Order {
        pub(super) kind: Kind,
        pub(super) note: Option<String>,
        pub(super) count: u64,
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub(super) enum Kind {
        Limit(u32),
        Market,
        Stop,
    }
}

/// A version that reads fewer fields and never writes.
mod third {
    use super::{Deserialize, Serialize};

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub(super) struct Order {
        #[serde(default)]
        pub(super) priority: u8,
        pub(super) count: i32,
    }
}

/// A version in which the field `note` is required, so it cannot decode most values that the other
/// versions write.
mod fourth {
    use super::{Deserialize, Serialize};

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub(super) struct Order {
        pub(super) note: String,
        pub(super) count: u64,
    }
}

/// One version of the value type.
trait Version: Value + Debug {
    fn of(number: u8) -> Self;
    /// Returns the field that all versions share.
    fn count(&self) -> u64;
}

impl Version for first::Order {
    fn of(number: u8) -> Self {
        let kind = match number % 2 {
            0 => first::Kind::Market,
            _ => first::Kind::Limit(300),
        };
        let count = number / 2;
        Self { count, kind }
    }

    fn count(&self) -> u64 {
        self.count.into()
    }
}

impl Version for second::Order {
    fn of(number: u8) -> Self {
        let kind = match number % 2 {
            0 => second::Kind::Market,
            _ => second::Kind::Limit(300),
        };
        Self {
            kind,
            note: number.is_multiple_of(3).then(|| "soon".to_owned()),
            count: u64::from(number / 2),
        }
    }

    fn count(&self) -> u64 {
        self.count
    }
}

impl Version for third::Order {
    fn of(_: u8) -> Self {
        unreachable!("this version never writes")
    }

    fn count(&self) -> u64 {
        self.count as u64
    }
}

impl Version for fourth::Order {
    fn of(_: u8) -> Self {
        unreachable!("this version never writes")
    }

    fn count(&self) -> u64 {
        self.count
    }
}

/// Members that apply the same commands.
struct Members {
    all: Vec<Any>,
    index: Index,
}

impl Members {
    fn new(all: impl Into<Vec<Any>>) -> Self {
        Self {
            all: all.into(),
            index: Index::ZERO,
        }
    }

    fn with_mutant(mut self, mutant: Option<Mutant>) -> Self {
        self.all
            .iter_mut()
            .for_each(|member| member.set_mutant(mutant));
        self
    }

    /// Applies a command on all members, and asserts that those that continue respond alike.
    fn apply(&mut self, command: &Command<'_>) -> Response {
        self.index = self.index.next();
        let mut responses = Vec::new();
        for member in &mut self.all {
            let response = member.apply(entry(self.index), command);
            if member.conflict().is_none() {
                responses.push(response);
            }
        }
        responses.dedup();
        assert!(responses.len() <= 1, "{responses:?}");
        responses.pop().unwrap_or(Outcome::Malformed.into())
    }

    /// Commits a batch as the writer on member `at` would, but without using its local replica.
    /// The writer drops unknown fields, so that the conditions of all versions can hold.
    fn commit<C: Collection>(&mut self, at: usize, batch: Batch<C>) -> Result<Results, Outcome> {
        let mut operations = batch.operations;
        assert_eq!(operations.error(), None);
        for _ in 0..10 {
            let response = self.apply(&operations.command(0, self.all[at].unverified_keys()));
            match operations.resolve(OnUnknownFields::Drop, response).unwrap() {
                Outcome::Resubmit => {}
                Outcome::Applied(replies) => return Ok(Results::new(replies)),
                other => return Err(other),
            }
        }
        panic!("the batch was not applied after ten attempts");
    }

    /// Commits one operation, and returns its result.
    fn write<C: Collection, R>(
        &mut self,
        at: usize,
        add: impl FnOnce(&mut Batch<C>) -> ResultIndex<R>,
    ) -> R {
        let (batch, index) = one(add);
        self.commit(at, batch).unwrap().get(&index).unwrap()
    }

    /// Asserts that all members produce identical snapshots.
    fn assert_identical(&self) {
        for len in [0, 64, 1 << 20] {
            let chunks: Vec<_> = self.all.iter().map(|it| it.freeze().chunks(len)).collect();
            assert!(chunks.iter().all(|it| *it == chunks[0]), "{chunks:?}");
        }
    }

    /// Restores member `to` from a snapshot of member `from`.
    fn restore(&mut self, to: usize, from: usize, len: usize) {
        let chunks = self.all[from].freeze().chunks(len);
        self.all[to].restore(ChunkReader::new(&chunks)).unwrap();
    }

    /// Returns the contents that reads see on member `at`.
    fn seen<C: Collection>(&self, at: usize) -> C {
        let member = &self.all[at];
        member
            .last_complete()
            .unwrap_or_else(|| member.freeze())
            .into_collection()
    }
}

/// Returns a random number below `bound`.
fn random_below(rng: &mut ChaCha8Rng, bound: u8) -> u8 {
    rng.random_range(0..bound)
}

fn key(rng: &mut ChaCha8Rng) -> String {
    random_below(rng, 12).to_string()
}

/// A function that adds a random operation with values of one version.
type AddOperation<C> = fn(&mut Batch<C>, &mut ChaCha8Rng);

/// A function that extracts the data that all versions share.
type Projection<C, S> = fn(&C) -> S;

type Projections<A, B, C, D, S> = (
    Projection<A, S>,
    Projection<B, S>,
    Projection<C, S>,
    Projection<D, S>,
);

fn add_map_op<V: Version>(batch: &mut Batch<Map<String, V>>, rng: &mut ChaCha8Rng) {
    let maybe = |rng: &mut ChaCha8Rng| rng.random_bool(0.7).then(|| V::of(random_below(rng, 6)));
    match random_below(rng, 14) {
        12.. => batch.require(key(rng), maybe(rng)),
        0..5 => {
            batch.insert(key(rng), V::of(random_below(rng, 6)));
        }
        5 => {
            batch.extend((0..3).map(|n| (n.to_string(), V::of(n))));
        }
        6..10 => {
            batch.compare_exchange(key(rng), maybe(rng), maybe(rng));
        }
        10 => {
            batch.remove(key(rng));
        }
        _ => {
            batch.remove_many([key(rng), key(rng)]);
        }
    }
}

fn add_queue_op<V: Version>(batch: &mut Batch<PriorityQueue<u8, String, V>>, rng: &mut ChaCha8Rng) {
    let priority = random_below(rng, 4);
    let value = V::of(random_below(rng, 6));
    match random_below(rng, 15) {
        14 => {
            batch.clear();
        }
        0..4 => {
            batch.insert(priority, key(rng), value);
        }
        4 => {
            batch.insert_if_absent(priority, key(rng), value);
        }
        5 => {
            batch.update_priority(key(rng), priority);
        }
        6 => {
            batch.update_value(key(rng), value);
        }
        7..10 => {
            let new = rng.random_bool(0.7).then(|| V::of(random_below(rng, 6)));
            batch.compare_exchange_value(key(rng), value, new);
        }
        10 => {
            batch.remove(key(rng));
        }
        11 => {
            batch.pop_min();
        }
        12 => {
            batch.pop_max();
        }
        _ => {
            batch.set_capacity(Some(8));
        }
    }
}

fn add_vec_op<V: Version>(batch: &mut Batch<Items<V>>, rng: &mut ChaCha8Rng) {
    let index = usize::from(random_below(rng, 9));
    let item = V::of(random_below(rng, 6));
    match random_below(rng, 11) {
        9 => {
            batch.truncate(index);
        }
        10 => {
            batch.pop_front();
        }
        0..3 => {
            batch.push_back(item);
        }
        3 => {
            batch.push_front(item);
        }
        4 => {
            batch.insert(index, item);
        }
        5 => {
            batch.remove(index);
        }
        6 => {
            batch.swap(index, 0);
        }
        7 => {
            batch.pop_back();
        }
        _ => {
            batch.extend([item, V::of(1)]);
        }
    }
}

fn add_cell_op<V: Version>(batch: &mut Batch<Cell<V>>, rng: &mut ChaCha8Rng) {
    let maybe = |rng: &mut ChaCha8Rng| rng.random_bool(0.8).then(|| V::of(random_below(rng, 3)));
    match random_below(rng, 3) {
        0 => {
            batch.write(V::of(random_below(rng, 3)));
        }
        _ => {
            batch.compare_exchange(maybe(rng), maybe(rng));
        }
    }
}

fn add_once_op<V: Version>(batch: &mut Batch<Once<V>>, rng: &mut ChaCha8Rng) {
    {
        batch.write(V::of(random_below(rng, 6)));
    };
}

/// Applies random writes on four members, each of which runs a different version, and compares
/// their `counts`. Only two of the versions write.
fn check<A: Collection, B: Collection, C: Collection, D: Collection, S: PartialEq + Debug>(
    seed: u64,
    add_a: AddOperation<A>,
    add_b: AddOperation<B>,
    counts: Projections<A, B, C, D, S>,
) {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut members = Members::new([
        Any::new::<A>(),
        Any::new::<B>(),
        Any::new::<C>(),
        Any::new::<D>(),
    ]);
    for _ in 0..60 {
        let operations = if rng.random_bool(0.7) {
            1
        } else {
            random_below(&mut rng, 5)
        };
        // `OutOfBounds` is a valid outcome.
        let _ = if rng.random_bool(0.5) {
            let mut batch = Batch::new();
            (0..operations).for_each(|_| add_a(&mut batch, &mut rng));
            members.commit(0, batch)
        } else {
            let mut batch = Batch::new();
            (0..operations).for_each(|_| add_b(&mut batch, &mut rng));
            members.commit(1, batch)
        };
        // The incremental count must equal that of a member that decodes the current contents.
        let mut fresh = Any::new::<D>();
        fresh
            .restore(ChunkReader::new(&members.all[0].freeze().chunks(1 << 20)))
            .unwrap();
        assert_eq!(
            members.all[3].undecodable_values(),
            fresh.undecodable_values()
        );
        if rng.random_bool(0.1) {
            let to = random_below(&mut rng, 4).into();
            let from = random_below(&mut rng, 4).into();
            members.restore(to, from, random_below(&mut rng, 200).into());
        }
    }
    members.assert_identical();
    let seen = (counts.0)(&members.seen(0));
    assert_eq!(seen, (counts.1)(&members.seen(1)));
    assert_eq!(seen, (counts.2)(&members.seen(2)));
    // The member with the fourth version is online if it can decode the values that the
    // collection contains now. Values that were removed or overwritten do not matter.
    let present = smalti_collections::collection::<D>(&members.all[0].freeze().chunks(64));
    assert_eq!(members.all[3].is_hidden(), present.is_err());
    // Reading panics if an undecodable value is visible.
    let visible = (counts.3)(&members.seen(3));
    assert!(present.is_err() || visible == seen);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(smalti_base::by_tier(8, 256)))]

    #[test]
    fn members_of_all_versions_hold_the_same_map(seed: u64) {
        fn counts<V: Version>(map: &Map<String, V>) -> Vec<(String, u64)> {
            map.iter().map(|(key, value)| (key.clone(), value.count())).collect()
        }
        check(seed, add_map_op::<first::Order>, add_map_op::<second::Order>, (counts, counts, counts::<third::Order>, counts::<fourth::Order>));
    }

    #[test]
    fn members_of_all_versions_hold_the_same_queue(seed: u64) {
        fn counts<V: Version>(queue: &PriorityQueue<u8, String, V>) -> Vec<(u8, String, u64)> {
            let entries = queue.iter_asc();
            entries.map(|(priority, key, value)| (*priority, key.clone(), value.count())).collect()
        }
        check(seed, add_queue_op::<first::Order>, add_queue_op::<second::Order>, (counts, counts, counts::<third::Order>, counts::<fourth::Order>));
    }

    #[test]
    fn members_of_all_versions_hold_the_same_vec(seed: u64) {
        fn counts<V: Version>(items: &Items<V>) -> Vec<u64> {
            items.iter().map(V::count).collect()
        }
        check(seed, add_vec_op::<first::Order>, add_vec_op::<second::Order>, (counts, counts, counts::<third::Order>, counts::<fourth::Order>));
    }

    #[test]
    fn members_of_all_versions_hold_the_same_value(seed: u64) {
        fn of_cell<V: Version>(cell: &Cell<V>) -> Option<u64> {
            cell.read().map(V::count)
        }
        check(seed, add_cell_op::<first::Order>, add_cell_op::<second::Order>, (of_cell, of_cell, of_cell::<third::Order>, of_cell::<fourth::Order>));
        fn of_once<V: Version>(once: &Once<V>) -> Option<u64> {
            once.read().map(V::count)
        }
        check(seed, add_once_op::<first::Order>, add_once_op::<second::Order>, (of_once, of_once, of_once::<third::Order>, of_once::<fourth::Order>));
    }

    #[test]
    fn members_of_all_versions_reject_the_same_bytes(
        numbers in prop::collection::vec(0..6_u8, 1..5),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
    ) {
        type Orders<V> = Map<String, V>;
        let mut batch = Batch::<Orders<first::Order>>::new();
        for number in numbers {
            batch.insert(number.to_string(), Version::of(number));
            batch.compare_exchange("1".to_owned(), None, Some(Version::of(number)));
        }
        let mut members = Members::new([Any::new::<Orders<first::Order>>(), Any::new::<Orders<second::Order>>()]);
        let mut command = batch.operations.command(0, None);
        let mut operations = command.operations.to_vec();
        for (at, byte) in changes {
            let at = at.index(operations.len());
            operations[at] = byte;
        }
        command.operations = &operations;
        members.apply(&command);
        members.assert_identical();
    }
}

type Orders<V> = Map<u8, V>;

fn order(count: u64, note: Option<&str>) -> second::Order {
    second::Order {
        kind: second::Kind::Market,
        note: note.map(str::to_owned),
        count,
    }
}

fn one<C: Collection, R>(add_ops: impl FnOnce(&mut Batch<C>) -> R) -> (Batch<C>, R) {
    let mut batch = Batch::new();
    let index = add_ops(&mut batch);
    (batch, index)
}

#[test]
fn older_version_that_drops_unknown_fields_compares_the_known_ones() {
    let kinds = [
        Any::new::<Orders<first::Order>>(),
        Any::new::<Orders<second::Order>>(),
    ];
    let mut members = Members::new(kinds);
    let (insert, _) = one::<Orders<_>, _>(|it| it.insert(1, order(3, Some("soon"))));
    members.commit::<Orders<second::Order>>(1, insert).unwrap();
    let seen = |members: &Members| members.seen::<Orders<first::Order>>(0).get(&1).cloned();
    let there = seen(&members).unwrap();
    assert_eq!((there.count, &there.kind), (3, &first::Kind::Market));
    let next = first::Order {
        count: 4,
        ..there.clone()
    };
    // The expected value does not match, so the writer receives the current value as its own type.
    let (lose, index) = one::<Orders<_>, _>(|it| it.compare_exchange(1, Some(next.clone()), None));
    let lost = members.commit::<Orders<first::Order>>(0, lose).unwrap();
    assert_eq!(lost.get(&index), Ok(Err(Some(there.clone()))));
    // The stored value has a note that this writer does not know. The known fields match.
    let (win, index) =
        one::<Orders<_>, _>(|it| it.compare_exchange(1, Some(there.clone()), Some(next.clone())));
    let won = members.commit::<Orders<first::Order>>(0, win).unwrap();
    assert_eq!(won.get(&index), Ok(Ok(Some(there))));
    assert_eq!(seen(&members), Some(next));
    members.assert_identical();
}

fn two_versions(mutant: Option<Mutant>) -> Members {
    Members::new([
        Any::new::<Orders<first::Order>>(),
        Any::new::<Orders<second::Order>>(),
    ])
    .with_mutant(mutant)
}

type NewBatch = Batch<Orders<second::Order>>;

/// Returns an order that the first version cannot decode.
fn stop_order() -> second::Order {
    second::Order {
        kind: second::Kind::Stop,
        ..order(2, None)
    }
}

fn unknown_fields_survive_on_an_older_member(mutant: Option<Mutant>) {
    let mut members = two_versions(mutant);
    members.write(1, |batch: &mut NewBatch| {
        batch.insert(1, order(1, Some("soon")))
    });
    members.restore(1, 0, 64);
    assert_eq!(
        members.write(1, |batch: &mut NewBatch| batch.remove(1)),
        Some(order(1, Some("soon"))),
        "unknown fields survive"
    );
}

fn undecodable_value_hides_the_contents_until_it_is_removed(mutant: Option<Mutant>) {
    let mut members = two_versions(mutant);
    let keys = |members: &Members| -> Vec<u8> {
        members
            .seen::<Orders<first::Order>>(0)
            .keys()
            .copied()
            .collect()
    };
    for (key, value) in [(1, order(1, None)), (2, stop_order()), (3, order(3, None))] {
        members.write(1, |batch: &mut NewBatch| batch.insert(key, value));
    }
    assert_eq!(
        keys(&members),
        [1],
        "an undecodable value hides later changes"
    );
    members.assert_identical();
    members.restore(0, 1, 64);
    assert_eq!(keys(&members), [1]);
    let error = members.all[0].freeze().check_values().unwrap_err();
    assert_eq!(error.key.as_deref(), Some("2"));
    assert!(
        error.to_string().contains("unknown variant `Stop`"),
        "{error}"
    );
    let backup = members.all[1].freeze().chunks(64);
    assert_eq!(
        members.all[0].check_backup(&backup),
        Err(RestoreError(error.to_string()))
    );
    members.write(1, |batch: &mut NewBatch| batch.remove(2));
    assert_eq!(keys(&members), [1, 3]);
}

#[test]
fn each_rule_holds_and_its_deliberate_bug_is_detected() {
    let rules: [smalti_base::MutantTest<Option<Mutant>>; 5] = [
        (
            Mutant::ValueEncodedAgain,
            unknown_fields_survive_on_an_older_member,
            "unknown fields survive",
        ),
        (
            Mutant::UndecodableValueShown,
            undecodable_value_hides_the_contents_until_it_is_removed,
            "an undecodable value hides later changes",
        ),
        (
            Mutant::MismatchNotReported,
            conditions::reordered_value_matches,
            "a reordered value matches",
        ),
        (
            Mutant::KeyEncodingUnchecked,
            keys::member_that_would_change_a_key_stops,
            "a member that would change a key stops",
        ),
        (
            Mutant::UnverifiedKeysAccepted,
            keys::only_one_of_two_concurrent_key_types_is_accepted,
            "unverified keys are not decoded",
        ),
    ];
    rules.iter().for_each(|(_, test, _)| test(None));
    assert_noticed(&rules, Some);
}

#[test]
fn value_that_is_replaced_within_its_batch_never_reaches_a_change_stream() {
    let mut members = two_versions(None);
    members.write(1, |batch: &mut NewBatch| {
        batch.extend([(1, stop_order()), (1, order(1, None))])
    });
    assert!(!members.all[0].is_hidden());
    assert_eq!(members.all[0].history().above(Index::ZERO), None);
}

#[test]
fn required_version_is_part_of_the_state() {
    let mut members = two_versions(None);
    let (clear, _) = one(NewBatch::clear);
    members.apply(&clear.operations.command(3, None));
    assert_eq!(members.all[0].highest_required_version(), 0);
    let (insert, _) = one(|batch: &mut NewBatch| batch.insert(1, order(1, None)));
    for version in [2, 1] {
        members.apply(&insert.operations.command(version, None));
    }
    let chunks = members.all[0].freeze().chunks(64);
    let mut fresh = Any::new::<Orders<first::Order>>();
    assert_eq!(fresh.check_backup(&chunks), Ok(2));
    fresh.restore(ChunkReader::new(&chunks)).unwrap();
    assert_eq!(fresh.highest_required_version(), 2);
}

#[test]
fn a_stored_none_differs_from_an_absent_value() {
    let mut members = Members::new([Any::new::<Cell<Option<u8>>>()]);
    for previous in [None, Some(None)] {
        assert_eq!(
            members.write(0, |batch: &mut Batch<Cell<Option<u8>>>| batch.write(None)),
            previous
        );
    }
}

#[test]
fn a_value_that_is_not_equal_to_itself_is_exchanged() {
    let mut members = Members::new([Any::new::<Cell<f64>>(), Any::new::<Cell<f32>>()]);
    let (write, _) = one::<Cell<_>, _>(|it| it.write(f64::NAN));
    members.commit::<Cell<f64>>(0, write).unwrap();
    let (exchange, index) = one::<Cell<_>, _>(|it| it.compare_exchange(Some(f64::NAN), Some(1.0)));
    let exchanged = members.commit::<Cell<f64>>(0, exchange).unwrap();
    assert!(exchanged.get(&index).unwrap().is_ok());
    assert_eq!(members.seen::<Cell<f32>>(1).read(), Some(&1.0));
}

#[test]
fn value_at_the_nesting_limit_is_decoded_by_other_versions() {
    /// A version of `Tree` with an additional variant.
    mod grown {
        use super::{Deserialize, Serialize};
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        pub(super) enum Tree {
            Leaf,
            Pair(Box<Tree>, u8),
            Branches(Vec<Tree>),
        }
    }
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum Tree {
        Leaf,
        Branches(Vec<Tree>),
    }
    let deep = (0..63).fold(Tree::Leaf, |inside, _| Tree::Branches(vec![inside]));
    let mut members = Members::new([Any::new::<Cell<Tree>>(), Any::new::<Cell<grown::Tree>>()]);
    let (write, _) = one::<Cell<_>, _>(|it| it.write(deep));
    members.commit::<Cell<Tree>>(0, write).unwrap();
    members.assert_identical();
    members.restore(1, 0, 1);
    assert!(!members.all[1].is_hidden());
    members.assert_identical();
}

/// A type that has the same encoding as `String` but accepts fewer values.
mod strict {
    use super::{Deserialize, Serialize};

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(try_from = "String", into = "String")]
    pub(super) struct Email(pub(super) String);

    impl TryFrom<String> for Email {
        type Error = &'static str;
        fn try_from(text: String) -> Result<Self, &'static str> {
            assert!(text != "panic");
            if text.is_empty() || text.contains('@') {
                Ok(Self(text))
            } else {
                Err("there is no @")
            }
        }
    }

    impl From<Email> for String {
        fn from(email: Email) -> Self {
            email.0
        }
    }
}

#[test]
fn value_that_its_own_type_rejects_is_not_sent() {
    for (text, reason) in [("nobody", "there is no @"), ("panic", "panicked")] {
        let (write, _) = one::<Cell<_>, _>(|batch| batch.write(strict::Email(text.to_owned())));
        let message = format!("{:?}", write.operations.error());
        assert!(
            message.contains("`Email`") && message.contains(reason),
            "{message}"
        );
    }
}

#[test]
fn a_rejected_value_does_not_matter_once_it_is_replaced() {
    let mut members = Members::new([
        Any::new::<Cell<String>>(),
        Any::new::<Cell<strict::Email>>(),
    ]);
    for text in ["nobody", "panic", "a@example.com"] {
        let (write, _) = one::<Cell<String>, _>(|it| it.write(text.to_owned()));
        members.commit(0, write).unwrap();
        members.assert_identical();
    }
    let strict = &members.all[1];
    assert!(!strict.is_hidden() && strict.conflict().is_none());
    assert_eq!(strict.history().above(Index::ZERO), None);
    let cell: Cell<strict::Email> = members.seen(1);
    assert_eq!(cell.read().map(|it| &*it.0), Some("a@example.com"));
}
