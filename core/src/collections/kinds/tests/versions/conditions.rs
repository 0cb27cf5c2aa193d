//! Tests conditions on values that have several encodings.

use super::*;

/// A value that ignores the order of its tags, as a `HashSet` does, and ignores its revision.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Service {
    tags: [u8; 2],
    route: [u8; 2],
    revision: u8,
}

impl PartialEq for Service {
    fn eq(&self, other: &Self) -> bool {
        let [first, second] = self.tags;
        self.route == other.route && [[first, second], [second, first]].contains(&other.tags)
    }
}

const STORED: Service = Service {
    tags: [1, 2],
    route: [3, 4],
    revision: 0,
};
const REORDERED: Service = Service {
    tags: [2, 1],
    ..STORED
};

type Services = Map<u8, Service>;

fn store(members: &mut Members, service: Service) {
    members.write(0, |batch: &mut Batch<Services>| batch.insert(0, service));
}

fn members() -> Members {
    let mut members = Members::new([Any::new::<Services>()]);
    store(&mut members, STORED);
    members
}

pub(super) fn reordered_value_matches(mutant: Option<Mutant>) {
    let mut members = members().with_mutant(mutant);
    let mut batch = Batch::<Services>::new();
    let inserted = batch.insert(1, STORED);
    batch.require(1, Some(REORDERED));
    let exchanged = batch.compare_exchange(0, Some(REORDERED), None);
    let results = members.commit(0, batch).expect("a reordered value matches");
    assert_eq!(
        results.get(&inserted),
        Ok(None),
        "earlier attempts must have no effect"
    );
    assert_eq!(results.get(&exchanged), Ok(Ok(Some(STORED))));
}

#[test]
fn different_value_fails_in_one_round_trip() {
    for expected in [
        Service {
            revision: 1,
            ..STORED
        },
        Service {
            route: [4, 3],
            ..STORED
        },
    ] {
        let mut members = members();
        let (require, ()) = one::<Services, _>(|batch| batch.require(0, Some(expected.clone())));
        assert_eq!(members.commit(0, require), Err(Outcome::ConditionFailed(0)));
        let result = members.write(0, |batch: &mut Batch<Services>| {
            batch.compare_exchange(0, Some(expected), None)
        });
        assert_eq!(result, Err(Some(STORED)));
        assert_eq!(members.index, Index(3));
    }
}

#[test]
fn local_replica_saves_the_second_round_trip() {
    let mut members = members();
    let (mut batch, ()) = one::<Services, _>(|batch| batch.require(0, Some(REORDERED)));
    batch
        .operations
        .resolve_locally(OnUnknownFields::Fail, || members.all[0].freeze());
    members.commit(0, batch).unwrap();
    assert_eq!(members.index, Index(2));
}

#[test]
fn concurrent_write_neither_starves_a_batch_nor_hides_a_match() {
    for (revision, attempts) in [(2, 1), (0, 2)] {
        let mut members = members();
        store(
            &mut members,
            Service {
                revision: 1,
                ..STORED
            },
        );
        let mut batch = Batch::<Services>::new();
        let exchanged = batch.compare_exchange(0, Some(REORDERED), None);
        batch.insert(1, STORED);
        let response = members.apply(&batch.operations.command(0, None));
        assert_eq!(
            batch.operations.resolve(OnUnknownFields::Fail, response),
            Ok(Outcome::Resubmit)
        );
        store(&mut members, Service { revision, ..STORED });
        let before = members.index.0;
        let result = members.commit(0, batch).unwrap().get(&exchanged).unwrap();
        assert_eq!(result.is_ok(), revision == 0);
        assert_eq!(members.index.0 - before, attempts);
    }
}
