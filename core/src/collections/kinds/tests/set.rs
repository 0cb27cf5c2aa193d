use std::collections::BTreeSet;

use smalti_collections::{Key, SetChange};

use super::operations::SetOperation as Operation;
use super::*;
use crate::collections::kinds::Set;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct SetModel(BTreeSet<String>);

impl Model for SetModel {
    type Collection = Set<String>;

    fn apply(&mut self, operation: Operation<String>) -> Result<Reply, OperationFailure> {
        let before = self.0.len();
        Ok(match operation {
            Operation::Insert(item) => previous_entry(!self.0.insert(item)),
            Operation::Extend(items) => {
                self.0.extend(items);
                reply((self.0.len() - before) as u64)
            }
            Operation::Remove(item) => previous_entry(self.0.remove(&item)),
            Operation::RemoveMany(items) => {
                self.0.retain(|item| !items.contains(item));
                reply((before - self.0.len()) as u64)
            }
            Operation::Clear => {
                self.0.clear();
                reply(before as u64)
            }
        })
    }

    fn apply_change(&mut self, change: SetChange<String>) {
        match change {
            SetChange::Inserted(item) => assert!(self.0.insert(item)),
            SetChange::Removed(item) => assert!(self.0.remove(&item)),
            SetChange::Cleared => self.0.clear(),
        }
    }

    fn expected(&self) -> Set<String> {
        of(self.0.clone())
    }
}

/// Returns the reply with the previous value of an item, which is encoded as nil.
fn previous_entry(was_present: bool) -> Reply {
    Reply::from_static(if was_present { &[1, 1, 0xc0] } else { &[0] })
}

fn of<T: Key>(items: BTreeSet<T>) -> Set<T> {
    let entry = |item| (AnyKey::new(item), AnyValue::UNIT, None::<()>);
    from_items(items.into_iter().map(entry)).unwrap()
}

fn operations() -> BoxedStrategy<Operation<String>> {
    prop_oneof![
        6 => word().prop_map(Operation::Insert),
        2 => prop::collection::vec(word(), 0..5).prop_map(Operation::Extend),
        3 => word().prop_map(Operation::Remove),
        1 => prop::collection::vec(word(), 0..4).prop_map(Operation::RemoveMany),
        1 => Just(Operation::Clear),
    ]
    .boxed()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(smalti_base::by_tier(32, 256)))]

    #[test]
    fn set_matches_btree_set(steps in steps::<SetModel>(operations())) {
        check::<SetModel>(steps)?;
    }

    #[test]
    fn is_subset_matches_btree_set(a in prop::collection::btree_set(0..6_u8, 0..6), b in prop::collection::btree_set(0..6_u8, 0..6)) {
        prop_assert_eq!(of(a.clone()).is_subset(&of(b.clone())), a.is_subset(&b));
    }
}

#[test]
fn reads_return_the_written_values() {
    let set = of(BTreeSet::from(["a".to_owned(), "b".to_owned()]));
    assert_eq!((set.len(), set.is_empty()), (2, false));
    assert!(set.contains("a") && !set.contains("c"));
    assert!(set.iter().eq(["a", "b"]));
    assert!(set.into_iter().eq(["a", "b"]));
}
