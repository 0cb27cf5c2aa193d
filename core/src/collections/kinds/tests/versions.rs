//! Tests members and writers that run different versions of the value type.

mod ordering;

use std::fmt::Debug;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use smalti_base::schema::ReadError;
use smalti_collections::{CollectionMachine as Any, Value};

use super::*;
use crate::collections::kinds::{
    Batch, Cell, Map, Once, PriorityQueue, Results, Set, Vec as Items,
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

    /// Applies a command on all members, and asserts that they reach the same outcome.
    fn apply(&mut self, command: &Command) -> Outcome {
        self.index = self.index.next();
        let outcomes = self.all.iter_mut().map(|it| it.apply(self.index, command));
        let outcomes: Vec<Outcome> = outcomes.collect();
        assert!(outcomes.iter().all(|it| *it == outcomes[0]), "{outcomes:?}");
        assert!(self.all.iter().all(|it| it.conflict().is_none()));
        outcomes[0].clone()
    }

    /// Commits a batch as the writer on member `at` would.
    fn commit<C: Collection>(&mut self, at: usize, batch: Batch<C>) -> Result<Results, Outcome> {
        assert_eq!(batch.operations.error(), None);
        let mut request = batch.operations.into_request();
        for _ in 0..5 {
            let writer = &self.all[at];
            let command = request.command(writer.types(), writer.schemas());
            let outcome = self.apply(&command);
            let writer = &self.all[at];
            match outcome {
                Outcome::UnknownSchema => {}
                Outcome::PendingComparison(unjudged) => {
                    request.resolve_comparisons(writer.types(), writer.schemas(), &unjudged);
                }
                Outcome::Applied(replies) => {
                    let replies = replies.into_iter();
                    let read = replies.map(|it| it.read(writer.types(), writer.schemas()));
                    return Ok(Results::new(read.collect::<Result<_, _>>().unwrap()));
                }
                other => return Err(other),
            }
        }
        panic!("the batch was not applied after five attempts");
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

    fn seen<C: Collection>(&self, at: usize) -> C {
        self.all[at].freeze().into_collection()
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
    let (priority, value) = (random_below(rng, 4), V::of(random_below(rng, 6)));
    match random_below(rng, 14) {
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
    let (index, item) = (
        usize::from(random_below(rng, 9)),
        V::of(random_below(rng, 6)),
    );
    match random_below(rng, 9) {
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
    (add_a, add_b): (AddOperation<A>, AddOperation<B>),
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
        if rng.random_bool(0.1) {
            let (to, from) = (
                random_below(&mut rng, 4).into(),
                random_below(&mut rng, 4).into(),
            );
            members.restore(to, from, random_below(&mut rng, 200).into());
        }
    }
    members.assert_identical();
    let seen = (counts.0)(&members.seen(0));
    assert_eq!(seen, (counts.1)(&members.seen(1)));
    assert_eq!(seen, (counts.2)(&members.seen(2)));
    // The member with the fourth version can continue if it can decode the values that the
    // collection contains now. Values that were removed or overwritten do not matter.
    let present = smalti_collections::collection::<D>(&members.all[0].freeze().chunks(64));
    let strict = &mut members.all[3];
    strict.validate();
    assert_eq!(strict.conflict().is_none(), present.is_ok());
    // Reading panics if an undecodable value is visible.
    let visible = (counts.3)(&strict.visible().into_collection());
    assert!(present.is_err() || visible == seen);
}

proptest! {
    #[test]
    fn members_of_all_versions_hold_the_same_map(seed: u64) {
        fn counts<V: Version>(map: &Map<String, V>) -> Vec<(String, u64)> {
            map.iter().map(|(key, value)| (key.clone(), value.count())).collect()
        }
        let add_ops = (add_map_op::<first::Order> as AddOperation<_>, add_map_op::<second::Order> as AddOperation<_>);
        check(seed, add_ops, (counts, counts, counts::<third::Order>, counts::<fourth::Order>));
    }

    #[test]
    fn members_of_all_versions_hold_the_same_queue(seed: u64) {
        fn counts<V: Version>(queue: &PriorityQueue<u8, String, V>) -> Vec<(u8, String, u64)> {
            let entries = queue.iter_asc();
            entries.map(|(priority, key, value)| (*priority, key.clone(), value.count())).collect()
        }
        let add_ops = (add_queue_op::<first::Order> as AddOperation<_>, add_queue_op::<second::Order> as AddOperation<_>);
        check(seed, add_ops, (counts, counts, counts::<third::Order>, counts::<fourth::Order>));
    }

    #[test]
    fn members_of_all_versions_hold_the_same_vec(seed: u64) {
        fn counts<V: Version>(items: &Items<V>) -> Vec<u64> {
            items.iter().map(V::count).collect()
        }
        let add_ops = (add_vec_op::<first::Order> as AddOperation<_>, add_vec_op::<second::Order> as AddOperation<_>);
        check(seed, add_ops, (counts, counts, counts::<third::Order>, counts::<fourth::Order>));
    }

    #[test]
    fn members_of_all_versions_hold_the_same_value(seed: u64) {
        fn of_cell<V: Version>(cell: &Cell<V>) -> Option<u64> {
            cell.read().map(V::count)
        }
        let add_ops = (add_cell_op::<first::Order> as AddOperation<_>, add_cell_op::<second::Order> as AddOperation<_>);
        check(seed, add_ops, (of_cell, of_cell, of_cell::<third::Order>, of_cell::<fourth::Order>));
        fn of_once<V: Version>(once: &Once<V>) -> Option<u64> {
            once.read().map(V::count)
        }
        let add_ops = (add_once_op::<first::Order> as AddOperation<_>, add_once_op::<second::Order> as AddOperation<_>);
        check(seed, add_ops, (of_once, of_once, of_once::<third::Order>, of_once::<fourth::Order>));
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
        let request = batch.operations.into_request();
        let mut command = request.command(members.all[0].types(), &Schemas::default());
        let mut operations = command.operations.to_vec();
        for (at, byte) in changes {
            let at = at.index(operations.len());
            operations[at] = byte;
        }
        command.operations = operations.into();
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
fn older_version_exchanges_using_the_fields_it_knows() {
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

#[test]
fn undecodable_value_stops_only_the_affected_version() {
    let mut members = [
        Any::new::<Orders<first::Order>>(),
        Any::new::<Orders<second::Order>>(),
    ];
    let commit = |members: &mut [Any; 2], value: second::Order| {
        let (batch, _) = one::<Orders<second::Order>, _>(|it| it.insert(1, value));
        let writer = &members[1];
        let request = batch.operations.into_request();
        let command = request.command(writer.types(), writer.schemas());
        members.each_mut().map(|it| it.apply(Index(1), &command))
    };
    let read = commit(&mut members, order(1, None));
    assert_eq!(read[0], read[1]);
    let stop = second::Order {
        kind: second::Kind::Stop,
        ..order(2, None)
    };
    let [_, applied] = commit(&mut members, stop);
    assert!(matches!(applied, Outcome::Applied(_)));
    let [first, second] = &mut members;
    assert!(first.is_hidden() && first.conflict().is_none());
    first.validate();
    let message = first.conflict().unwrap().to_string();
    let difference = "`Order.kind::Stop`: a variant there, unknown here";
    assert!(message.contains(difference), "{message}");
    assert_eq!(second.conflict(), None);
    // `first` still shows the previous value. A new member with the types of `first` reports the
    // same conflict after it restores a snapshot.
    let seen: Orders<first::Order> = first.visible().into_collection();
    assert_eq!(seen.get(&1).map(|it| it.count), Some(1));
    let chunks = second.freeze().chunks(64);
    let mut restored = Any::new::<Orders<first::Order>>();
    restored.restore(ChunkReader::new(&chunks)).unwrap();
    restored.validate();
    assert_eq!(restored.conflict(), first.conflict());
    let discarded = smalti_collections::collection::<Orders<first::Order>>(&chunks);
    assert!(discarded.unwrap_err().0.contains(difference));
}

#[test]
fn different_key_types_are_rejected_and_described() {
    mod ours {
        use super::{Deserialize, Serialize};
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub(super) struct Id {
            pub(super) number: u32,
        }
    }
    mod theirs {
        use super::{Deserialize, Serialize};
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub(super) struct Id {
            pub(super) number: String,
        }
    }
    fn refused<A: Collection, B: Collection>(difference: &str) {
        let [ours, theirs] = [raw::<A>(0, &[]), raw::<B>(0, &[])];
        let mut first = Any::new::<A>();
        assert_eq!(first.apply(Index(1), &ours), Outcome::Applied(Vec::new()));
        assert_eq!(first.apply(Index(2), &theirs), Outcome::KeyTypeMismatch);
        assert_eq!(first.conflict(), None);
        let mut second = Any::new::<B>();
        second.apply(Index(1), &ours);
        let message = second.conflict().unwrap().to_string();
        assert!(message.contains(difference), "{message}");
        let mut restored = Any::new::<B>();
        restored
            .restore(ChunkReader::new(&first.freeze().chunks(1)))
            .unwrap();
        assert_eq!(restored.conflict(), second.conflict());
    }
    let difference = "`Id.number`: u32 there, String here";
    refused::<Map<ours::Id, u8>, Map<theirs::Id, u8>>(difference);
    refused::<Set<ours::Id>, Set<theirs::Id>>(difference);
    refused::<PriorityQueue<ours::Id, u8, u8>, PriorityQueue<theirs::Id, u8, u8>>(difference);
    refused::<PriorityQueue<u8, ours::Id, u8>, PriorityQueue<u8, theirs::Id, u8>>(difference);
    refused::<Map<u8, u8>, Map<u16, u8>>("`key`: u8 there, u16 here");
}

#[test]
fn a_writer_that_has_not_seen_the_other_types_writes_nothing() {
    let mut members = Members::new([Any::new::<Orders<first::Order>>()]);
    let (insert, _) = one::<Orders<_>, _>(|it| it.insert(1, first::Order::of(1)));
    members.commit::<Orders<first::Order>>(0, insert).unwrap();
    let (wrong, _) = one::<Orders<String>, _>(|it| it.insert(1, "bread".to_owned()));
    let (wrong, types) = (wrong.operations.into_request(), Orders::<String>::types());
    let unknown = wrong.command(&types, &Schemas::default());
    assert_eq!(members.apply(&unknown), Outcome::UnknownSchema);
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
    let deep = (0..126).fold(Tree::Leaf, |inside, _| Tree::Branches(vec![inside]));
    let mut members = Members::new([Any::new::<Cell<Tree>>(), Any::new::<Cell<grown::Tree>>()]);
    let (write, _) = one::<Cell<_>, _>(|it| it.write(deep));
    members.commit::<Cell<Tree>>(0, write).unwrap();
    members.assert_identical();
    members.restore(1, 0, 1);
    members.assert_identical();
}

/// A type that has the same schema as `String` but accepts fewer values.
mod strict {
    use super::{Deserialize, Serialize};

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(try_from = "String", into = "String")]
    pub(super) struct Email(pub(super) String);

    impl TryFrom<String> for Email {
        type Error = &'static str;
        fn try_from(text: String) -> Result<Self, &'static str> {
            match text.is_empty() || text.contains('@') {
                true => Ok(Self(text)),
                false => Err("there is no @"),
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
fn stricter_type_with_the_same_schema_stops_only_its_member() {
    let (write, _) = one::<Cell<String>, _>(|it| it.write("nobody".to_owned()));
    let types = Cell::<String>::types();
    let command = write
        .operations
        .into_request()
        .command(&types, &Schemas::default());
    let mut strict = Any::new::<Cell<strict::Email>>();
    strict.apply(Index(1), &command);
    strict.validate();
    let refused = ReadError::Refused {
        path: "value".to_owned(),
        reason: "there is no @".to_owned(),
    };
    assert_eq!(
        strict.conflict(),
        Some(&SchemaConflict::IncompatibleSchema(refused))
    );
    // A writer with the strict type cannot send such a value.
    let (write, _) = one::<Cell<_>, _>(|it| it.write(strict::Email("nobody".to_owned())));
    assert!(write.operations.error().is_some());
    // Bytes that are malformed for every type change nothing on any member.
    let malformed = Command {
        operations: Bytes::from_static(&[0, 1, 2, 0xff, 0xff]),
        ..command
    };
    let mut members = Members::new([
        Any::new::<Cell<strict::Email>>(),
        Any::new::<Cell<String>>(),
    ]);
    assert_eq!(members.apply(&malformed), Outcome::Malformed);
}

#[test]
fn a_rejected_value_of_the_same_schema_does_not_matter_once_it_is_replaced() {
    let mut members = Members::new([
        Any::new::<Cell<String>>(),
        Any::new::<Cell<strict::Email>>(),
    ]);
    for text in ["nobody", "a@example.com"] {
        let (write, _) = one::<Cell<String>, _>(|it| it.write(text.to_owned()));
        members.commit(0, write).unwrap();
        members.assert_identical();
    }
    let strict = &mut members.all[1];
    strict.validate();
    assert!(!strict.is_hidden() && strict.conflict().is_none());
    assert_eq!(strict.history().above(Index::ZERO), None);
    let cell: Cell<strict::Email> = strict.visible().into_collection();
    assert_eq!(cell.read().map(|it| &*it.0), Some("a@example.com"));
}
