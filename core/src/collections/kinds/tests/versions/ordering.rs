//! Tests keys and priorities whose `Ord` implementation is not a total order.

use std::cmp::Ordering;

use super::*;

/// A price with a common but faulty `Ord` implementation, which panics on `NaN`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Price(f64);

impl Eq for Price {}

impl PartialOrd for Price {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Price {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.partial_cmp(&other.0).unwrap()
    }
}

/// A key with two variants that are each ordered but cannot be compared with each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Fruit {
    Apple(u8),
    Pear(u8),
}

impl PartialOrd for Fruit {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Fruit {
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Apple(this), Self::Apple(other)) | (Self::Pear(this), Self::Pear(other)) => {
                this.cmp(other)
            }
            _ => panic!("apples and pears"),
        }
    }
}

#[test]
fn unordered_key_is_not_sent() {
    type Queue = PriorityQueue<Price, u8, u8>;
    let unordered = [
        one::<Queue, _>(|it| {
            it.insert(Price(f64::NAN), 1, 1);
        })
        .0,
        one::<Queue, _>(|it| {
            it.extend([(Price(1.0), 1, 1), (Price(f64::NAN), 2, 2)]);
        })
        .0,
        one::<Queue, _>(|it| {
            it.update_priority(1, Price(f64::NAN));
        })
        .0,
        one::<Queue, _>(|it| {
            it.remove_range(Price(f64::NAN)..);
        })
        .0,
    ];
    for batch in unordered {
        let error = batch.operations.error();
        assert_eq!(
            error,
            Some(&smalti_collections::ElementEncodeError::Unordered)
        );
    }
    let (batch, _) = one::<Queue, _>(|it| it.insert(Price(1.0), 1, 1));
    assert_eq!(batch.operations.error(), None);
}

#[test]
fn member_that_cannot_order_a_valid_key_stops_alone() {
    /// A version of `Price` with a total order.
    mod fixed {
        use super::{Deserialize, Ordering, Serialize};
        #[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
        pub(super) struct Price(pub(super) f64);
        impl Eq for Price {}
        impl PartialOrd for Price {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }
        impl Ord for Price {
            fn cmp(&self, other: &Self) -> Ordering {
                self.0.total_cmp(&other.0)
            }
        }
    }
    let mut old = Any::new::<Set<Price>>();
    let mut new = Any::new::<Set<fixed::Price>>();
    let (batch, _) = one::<Set<_>, _>(|it| it.insert(fixed::Price(f64::NAN)));
    let command = batch.operations.command(0, None);
    assert!(matches!(
        new.apply(entry(Index(1)), &command).outcome,
        Outcome::Applied(_)
    ));
    old.apply(entry(Index(1)), &command);
    let message = old.conflict().unwrap().to_string();
    assert!(
        message.contains("cannot be compared with itself"),
        "{message}"
    );
}

#[test]
fn incomparable_keys_are_rejected_by_all_members() {
    fn mixed<C: Collection>(put: fn(&mut Batch<C>, Fruit), len: fn(C) -> usize) {
        let mut members = Members::new([Any::new::<C>(), Any::new::<C>()]);
        let commit = |members: &mut Members, fruits: &[Fruit]| {
            let mut batch = Batch::new();
            fruits.iter().for_each(|fruit| put(&mut batch, *fruit));
            members.commit(0, batch).err()
        };
        let apple = Fruit::Apple(0);
        let pear = Fruit::Pear(0);
        assert_eq!(
            commit(&mut members, &[pear, apple]),
            Some(Outcome::Unordered)
        );
        let apples: Vec<_> = (0..200).map(Fruit::Apple).collect();
        assert_eq!(commit(&mut members, &apples), None);
        // Restoring a snapshot gives one member a differently shaped tree.
        members.restore(1, 0, 100);
        let some = [Fruit::Apple(220), pear];
        assert_eq!(commit(&mut members, &some), Some(Outcome::Unordered));
        assert_eq!(commit(&mut members, &[pear]), Some(Outcome::Unordered));
        assert_eq!(
            len(members.seen(1)),
            200,
            "no part of the rejected batches should be applied"
        );
        assert_eq!(commit(&mut members, &[Fruit::Apple(221)]), None);
        members.assert_identical();
    }
    mixed::<Set<Fruit>>(
        |it, fruit| {
            it.insert(fruit);
        },
        |it| it.len(),
    );
    mixed::<Map<Fruit, u8>>(
        |it, fruit| {
            it.insert(fruit, 1);
        },
        |it| it.len(),
    );
    fn number(fruit: Fruit) -> u8 {
        match fruit {
            Fruit::Apple(number) | Fruit::Pear(number) => number,
        }
    }
    mixed::<PriorityQueue<Fruit, u8, ()>>(
        |it, fruit| {
            it.insert(fruit, number(fruit), ());
        },
        |it| it.len(),
    );
    mixed::<PriorityQueue<u8, Fruit, ()>>(
        |it, fruit| {
            it.insert(number(fruit), fruit, ());
        },
        |it| it.len(),
    );
}
