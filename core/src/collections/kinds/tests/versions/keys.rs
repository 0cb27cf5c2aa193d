//! Tests members whose key types differ.

use super::*;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Regional {
    number: u32,
    region: u8,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Partial {
    number: u32,
    #[serde(skip)]
    region: u8,
}

pub(super) fn member_that_would_change_a_key_stops(mutant: Option<Mutant>) {
    let mut members =
        Members::new([Any::new::<Set<Regional>>(), Any::new::<Set<Partial>>()]).with_mutant(mutant);
    members.write(0, |batch: &mut Batch<Set<_>>| {
        batch.insert(Regional {
            number: 1,
            region: 2,
        })
    });
    let conflict = members.all[1].conflict();
    let message = conflict
        .expect("a member that would change a key stops")
        .to_string();
    assert!(
        message.contains("`Partial`: the key has a different encoding"),
        "{message}"
    );
}

pub(super) fn only_one_of_two_concurrent_key_types_is_accepted(mutant: Option<Mutant>) {
    let mut members =
        Members::new([Any::new::<Set<u8>>(), Any::new::<Set<String>>()]).with_mutant(mutant);
    let (number, _) = one::<Set<u8>, _>(|batch| batch.insert(1));
    let (text, _) = one::<Set<String>, _>(|batch| batch.insert("a".to_owned()));
    let number = number
        .operations
        .command(0, members.all[0].unverified_keys());
    let text = text.operations.command(0, members.all[1].unverified_keys());
    members.apply(&number);
    assert_eq!(
        members.apply(&text).outcome,
        Outcome::Resubmit,
        "unverified keys are not decoded"
    );
    assert!(matches!(
        members.apply(&number).outcome,
        Outcome::Applied(_)
    ));
    assert!(members.all[0].conflict().is_none() && members.all[1].conflict().is_some());
}

#[test]
fn snapshot_of_an_emptied_collection_reveals_the_wrong_key_type() {
    type Queue = PriorityQueue<u8, u8, ()>;
    let mut members = Members::new([Any::new::<Queue>()]);
    members.write(0, |batch: &mut Batch<Queue>| batch.insert(1, 2, ()));
    members.write(0, Batch::<Queue>::pop_min);
    members
        .all
        .push(Any::new::<PriorityQueue<String, u8, ()>>());
    members
        .all
        .push(Any::new::<PriorityQueue<u8, String, ()>>());
    for member in [1, 2] {
        members.restore(member, 0, 64);
        assert!(members.all[member].conflict().is_some());
    }
}

#[test]
fn snapshot_in_another_order_is_rejected() {
    let mut members = Members::new([Any::new::<Set<u8>>()]);
    members.write(0, |batch: &mut Batch<Set<u8>>| batch.extend([1, 2]));
    let chunks = members.all[0].freeze().chunks(64);
    let error = smalti_collections::collection::<Set<std::cmp::Reverse<u8>>>(&chunks).unwrap_err();
    assert!(error.0.contains("do not ascend"), "{error}");
}

#[test]
fn key_that_decodes_to_another_key_is_not_sent() {
    for region in [0, 1] {
        let (batch, _) = one::<Set<_>, _>(|batch| batch.insert(Partial { number: 1, region }));
        assert_eq!(batch.operations.error().is_some(), region != 0);
    }
}
