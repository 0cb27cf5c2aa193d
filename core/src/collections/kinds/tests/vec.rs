use smalti_collections::VecChange;

use super::operations::VecOperation as Operation;
use super::*;
use crate::collections::kinds::Vec as Items;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct VecModel(Vec<u16>);

impl VecModel {
    fn check(&self, index: u64, end: usize) -> Result<usize, OutOfBounds> {
        let len = self.0.len() as u64;
        if index < end as u64 {
            Ok(index as usize)
        } else {
            Err(OutOfBounds { index, len })
        }
    }
}

impl Model for VecModel {
    type Collection = Items<u16>;

    fn apply(&mut self, operation: Operation<u16>) -> Result<Reply, OperationFailure> {
        let len = self.0.len();
        Ok(match operation {
            Operation::PushBack(item) => {
                self.0.push(item);
                reply(len as u64)
            }
            Operation::PushFront(item) => {
                self.0.insert(0, item);
                reply(())
            }
            Operation::PopBack => reply(self.0.pop()),
            Operation::PopFront => reply((len > 0).then(|| self.0.remove(0))),
            Operation::Insert(index, item) => {
                let position = self.check(index, len + 1)?;
                self.0.insert(position, item);
                reply(())
            }
            Operation::Remove(index) => {
                let position = self.check(index, len)?;
                reply(self.0.remove(position))
            }
            Operation::Swap(a, b) => {
                let a = self.check(a, len)?;
                let b = self.check(b, len)?;
                self.0.swap(a, b);
                reply(())
            }
            Operation::Truncate(most) => {
                self.0.truncate(usize::try_from(most).unwrap_or(usize::MAX));
                reply((len - self.0.len()) as u64)
            }
            Operation::Extend(items) => {
                self.0.extend(items);
                reply(len as u64)
            }
            Operation::Clear => {
                self.0.clear();
                reply(len as u64)
            }
        })
    }

    fn apply_change(&mut self, change: VecChange<u16>) {
        match change {
            VecChange::Inserted(index, item) => self.0.insert(index, item),
            VecChange::Removed(index) => drop(self.0.remove(index)),
            VecChange::Swapped(a, b) => self.0.swap(a, b),
            VecChange::Truncated(len) => self.0.truncate(len),
        }
    }

    fn expected(&self) -> Items<u16> {
        from_items(self.0.iter().copied().map(AnyValue::new)).unwrap()
    }
}

fn operations() -> BoxedStrategy<Operation<u16>> {
    let item = 0..300_u16;
    // Most indexes are in bounds, some are out of bounds, and a few are far out of bounds.
    let index = prop_oneof![12 => 0..8_u64, 2 => 0..60_u64, 1 => Just(u64::MAX)];
    prop_oneof![
        6 => item.clone().prop_map(Operation::PushBack),
        3 => item.clone().prop_map(Operation::PushFront),
        2 => Just(Operation::PopBack),
        2 => Just(Operation::PopFront),
        4 => (index.clone(), item.clone()).prop_map(|(index, item)| Operation::Insert(index, item)),
        2 => index.clone().prop_map(Operation::Remove),
        2 => (index.clone(), index.clone()).prop_map(|(a, b)| Operation::Swap(a, b)),
        1 => index.prop_map(Operation::Truncate),
        2 => prop::collection::vec(item, 0..40).prop_map(Operation::Extend),
        1 => Just(Operation::Clear),
    ]
    .boxed()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(smalti_base::by_tier(32, 256)))]

    #[test]
    fn vec_matches_std_vec(steps in steps::<VecModel>(operations())) {
        check::<VecModel>(steps)?;
    }
}

#[test]
fn reads_return_the_written_values() {
    let items = VecModel(vec![3, 1, 4, 1]).expected();
    assert_eq!((items.len(), items.is_empty()), (4, false));
    assert_eq!((items.front(), items.back()), (Some(&3), Some(&1)));
    assert_eq!((items.get(2), items.get(4)), (Some(&4), None));
    assert_eq!((items.index_of(&1), items.index_of(&9)), (Some(1), None));
    assert!(items.contains(&4) && !items.contains(&9));
    assert!(items.iter().rev().eq(&[1, 4, 1, 3]));
    assert!(items.into_iter().eq([3, 1, 4, 1]));
}
