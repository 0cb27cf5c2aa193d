use std::collections::BTreeMap;
use std::time::Duration;

use smalti_collections::{Key, MapChange, Value};

use super::operations::MapOperation as Operation;
use super::*;
use crate::collections::kinds::Map;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct MapModel(BTreeMap<String, u16>);

impl Model for MapModel {
    type Collection = Map<String, u16>;

    fn apply(&mut self, operation: Operation<String, u16>) -> Result<Reply, OperationFailure> {
        let before = self.0.len();
        Ok(match operation {
            // Time does not advance in these tests, so no key expires.
            Operation::Insert(key, value) | Operation::InsertWithTtl(key, value, _) => {
                reply(self.0.insert(key, value))
            }
            Operation::InsertIfAbsent(key, value, _) => {
                let present = self.0.get(&key).copied();
                self.0.insert(key, present.unwrap_or(value));
                reply(present.map_or(Ok(()), Err))
            }
            Operation::SetTtl(key, _) => reply(self.0.contains_key(&key)),
            Operation::Extend(entries) => {
                self.0.extend(entries);
                reply((self.0.len() - before) as u64)
            }
            Operation::CompareExchange { key, expected, new } => {
                let present = self.0.get(&key).copied();
                if present != expected {
                    return Ok(reply(Err::<Option<u16>, _>(present)));
                }
                let previous = match new {
                    Some(new) => self.0.insert(key, new),
                    None => self.0.remove(&key),
                };
                reply(Ok::<_, Option<u16>>(previous))
            }
            Operation::Remove(key) => reply(self.0.remove(&key)),
            Operation::RemoveMany(keys) => {
                self.0.retain(|key, _| !keys.contains(key));
                reply((before - self.0.len()) as u64)
            }
            Operation::Clear => {
                self.0.clear();
                reply(before as u64)
            }
            Operation::Require { key, expected } => {
                if self.0.get(&key).copied() != expected {
                    return Err(OperationFailure::ConditionFailed);
                }
                reply(())
            }
        })
    }

    fn apply_change(&mut self, change: MapChange<String, u16>) {
        match change {
            MapChange::Inserted(key, value) => drop(self.0.insert(key, value)),
            MapChange::Removed(key) => assert!(self.0.remove(&key).is_some()),
            MapChange::Cleared => self.0.clear(),
        }
    }

    fn expected(&self) -> Map<String, u16> {
        from_entries(self.0.clone())
    }
}

/// Builds a map whose keys have no TTL.
fn from_entries<C: Collection>(entries: impl IntoIterator<Item = (impl Key, impl Value)>) -> C {
    let entries = entries.into_iter();
    from_items(entries.map(|(key, value)| (AnyKey::new(key), AnyValue::new(value), None::<()>)))
        .unwrap()
}

fn operations() -> BoxedStrategy<Operation<String, u16>> {
    let value = 0..3_u16;
    let maybe = prop::option::of(value.clone());
    let condition = (word(), maybe.clone());
    let entries = prop::collection::vec((word(), value.clone()), 0..5);
    let ttl = (0..3_000_u64).prop_map(Duration::from_millis);
    let maybe_ttl = prop::option::of(ttl.clone());
    prop_oneof![
        3 => (word(), value.clone(), ttl)
            .prop_map(|(key, value, ttl)| Operation::InsertWithTtl(key, value, ttl)),
        2 => (word(), value.clone(), maybe_ttl.clone())
            .prop_map(|(key, value, ttl)| Operation::InsertIfAbsent(key, value, ttl)),
        2 => (word(), maybe_ttl).prop_map(|(key, ttl)| Operation::SetTtl(key, ttl)),
        6 => (word(), value).prop_map(|(key, value)| Operation::Insert(key, value)),
        2 => entries.prop_map(Operation::Extend),
        3 => (word(), maybe.clone(), maybe)
            .prop_map(|(key, expected, new)| Operation::CompareExchange { key, expected, new }),
        3 => word().prop_map(Operation::Remove),
        1 => prop::collection::vec(word(), 0..4).prop_map(Operation::RemoveMany),
        1 => Just(Operation::Clear),
        3 => condition.prop_map(|(key, expected)| Operation::Require { key, expected }),
    ]
    .boxed()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(smalti_base::by_tier(32, 256)))]

    #[test]
    fn map_matches_btree_map(steps in steps::<MapModel>(operations())) {
        check::<MapModel>(steps)?;
    }

    #[test]
    fn ranges_match_btree_map(keys in prop::collection::btree_set(0..50_u8, 0..30), a in 0..50_u8, b in 0..50_u8) {
        let map: Map<u8, ()> = from_entries(keys.iter().map(|key| (*key, ())));
        let in_range = |start, end| map.range((start, end)).map(|(key, ())| *key).collect::<Vec<_>>();
        use std::ops::Bound::{Excluded, Included, Unbounded};
        let is_in = |key: &&u8, from: bool, to: bool| from && to && keys.contains(*key);
        let expect = |holds: &dyn Fn(u8) -> bool| {
            keys.iter().filter(|key| is_in(key, true, holds(**key))).copied().collect::<Vec<_>>()
        };
        prop_assert_eq!(in_range(Included(a), Included(b)), expect(&|key| a <= key && key <= b));
        prop_assert_eq!(in_range(Excluded(a), Excluded(b)), expect(&|key| a < key && key < b));
        prop_assert_eq!(in_range(Included(a), Excluded(b)), expect(&|key| a <= key && key < b));
        prop_assert_eq!(in_range(Unbounded, Included(b)), expect(&|key| key <= b));
    }
}

#[test]
fn reads_return_the_written_values() {
    let map: Map<String, i32> =
        from_entries(["a", "b", "c"].map(str::to_owned).into_iter().zip(1..));
    assert_eq!((map.len(), map.is_empty()), (3, false));
    assert_eq!((map.get("b"), map.get("d")), (Some(&2), None));
    assert!(map.contains_key("a") && !map.contains_key("d"));
    assert!(map.keys().eq(["a", "b", "c"]) && map.values().eq(&[1, 2, 3]));
    assert!(map.iter().rev().map(|(_, value)| *value).eq([3, 2, 1]));
    assert!(map.into_iter().map(|(_, value)| value).eq([1, 2, 3]));
}
