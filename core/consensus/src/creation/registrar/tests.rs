use smalti_base::id::SecretKey;

use super::*;
use crate::creation::Prover;
use crate::creation::proof::Tombstones;
use crate::ids::Generation;
use crate::keys::{GroupKey, WriteAccess};

const CLIENT: PeerId = PeerId::from_bytes([2; 32]);
const RUN: Incarnation = Incarnation::from_bytes([0; 16]);

fn start(stored: StoredTable) -> Registrar {
    let config = Config {
        has_disk: true,
        ..Config::new(PeerId::from_bytes([1; 32]), RUN)
    };
    Registrar::new(Instant::ZERO, config, stored)
}

#[test]
fn only_a_credential_for_the_sender_its_run_and_the_group_proves_a_writer() {
    let node = SecretKey::from_bytes([3; 32]);
    let access = WriteAccess::Writer(crate::keys::WriteKey::from_bytes([4; 32]));
    let key = GroupKey::from_bytes([1; 32]);
    let group = key.group_id(access.verifier().as_ref());
    let writer = Prover::new(&key, &access, node.clone());
    let reader = Prover::new(&key, &WriteAccess::Open, node.clone());
    let of_other_group = Prover::new(&GroupKey::from_bytes([2; 32]), &access, node);
    let registrar = PeerId::from_bytes([1; 32]);
    let third = PeerId::from_bytes([5; 32]);
    let earlier_run = Incarnation::from_bytes([1; 16]);
    for (attack, credential) in [
        ("none", writer.credential(CLIENT, RUN)),
        ("returned", writer.credential(registrar, RUN)),
        ("forwarded", writer.credential(third, RUN)),
        ("replayed", writer.credential(CLIENT, earlier_run)),
        ("without the write key", reader.credential(CLIENT, RUN)),
        ("of another group", of_other_group.credential(CLIENT, RUN)),
        ("of a tombstone", writer.tombstone(Deletions::NONE).proof),
    ] {
        let statement = Statement {
            sequence: 1,
            name: "group".into(),
            storage: crate::config::Storage::Durable,
            claim: Claim::None,
            attempt: None,
            credential,
            deleted: Deletions::NONE,
            tombstones: Tombstones::default(),
        };
        let mut registrar = start(StoredTable::default());
        registrar.open(
            Instant::ZERO,
            CLIENT,
            RUN,
            None,
            Duration::ZERO,
            Memberships::default(),
        );
        registrar.state(Instant::ZERO, CLIENT, group, statement);
        let is_writer = registrar.sessions[&CLIENT].groups[&group].is_writer;
        assert_eq!(is_writer, attack == "none", "{attack}");
    }
}

/// Deletes the groups with these numbers. Returns their ids, and the table after a sweep.
fn delete(
    mut registrar: Registrar,
    numbers: std::ops::Range<usize>,
) -> (Vec<GroupId>, StoredTable) {
    let author = SecretKey::from_bytes([3; 32]);
    let deletions = Deletions::NONE.with(0, Generation(Digest::from_bytes([4; 32])));
    let delete_one = |number: usize| {
        let key = GroupKey::from_bytes(*Digest::of("key", &[&number.to_le_bytes()]).as_bytes());
        let group = key.group_id(None);
        let mut tombstones = Tombstones::default();
        let prover = Prover::new(&key, &WriteAccess::Open, author.clone());
        assert!(tombstones.insert(group, &prover.tombstone(deletions)));
        let statement = Statement {
            sequence: 1,
            name: "group".into(),
            storage: crate::config::Storage::Durable,
            claim: Claim::None,
            attempt: None,
            credential: prover.credential(CLIENT, RUN),
            deleted: deletions,
            tombstones,
        };
        if registrar.sessions.is_empty() || number.is_multiple_of(GROUPS_PER_CLIENT_MAX) {
            registrar.open(
                Instant::ZERO,
                CLIENT,
                RUN,
                None,
                Duration::ZERO,
                Memberships::default(),
            );
        }
        registrar.state(Instant::ZERO, CLIENT, group, statement);
        group
    };
    let groups = numbers.map(delete_one).collect();
    // The first sweep removes the rows of the client, and the second one evicts groups.
    for now in [1, 2].map(|sweep| Instant::ZERO + sweep * FAILURE_TIMEOUT) {
        registrar.outputs.clear();
        registrar.tick(now);
        registrar.flush(now);
        registrar.saved();
    }
    let Some(Output::Save(stored)) = registrar.outputs.pop_back() else {
        panic!("the sweep has evicted no group");
    };
    assert_eq!(registrar.table.len(), stored.groups.len());
    (groups, stored)
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn only_the_latest_deletions_are_retained_even_across_a_restart() {
    let (mut groups, stored) = delete(start(StoredTable::default()), 0..DELETED_MAX + 5);
    let (later, stored) = delete(start(stored), DELETED_MAX + 5..DELETED_MAX + 10);
    groups.extend(later);
    let retained = Vec::from_iter(stored.groups.iter().map(|(group, _)| *group));
    assert_eq!(retained, groups[10..]);
}

#[test]
fn a_full_table_evicts_the_in_memory_group_that_has_been_unreachable_longest() {
    let id = |number: usize| GroupId::from(number.to_string().as_str());
    let export = |silence| {
        let row = Row {
            incarnation: RUN,
            sequence: 1,
            name: None,
            storage: crate::config::Storage::InMemory,
            claim: Claim::Member(crate::creation::testing::registration(1)),
            is_attempt: false,
        };
        Export {
            rows: vec![(
                PeerId::from_bytes([9; 32]),
                row,
                Duration::from_secs(silence),
            )],
            ..Export::default()
        }
    };
    let mut registrar = start(StoredTable::default());
    let now = Instant::ZERO;
    let groups = [59, 70, 90, 80].into_iter().enumerate();
    registrar.import(
        now,
        groups
            .map(|(number, it)| (id(number), export(it)))
            .collect(),
    );
    registrar.open(
        now,
        CLIENT,
        RUN,
        None,
        Duration::ZERO,
        Memberships::default(),
    );
    // The group that the client asks for is never evicted, and neither is a recent one.
    for (has_room, remaining) in [(true, &[0, 1, 2][..]), (true, &[0, 2]), (false, &[0, 2])] {
        registrar.rows = TABLE_MAX;
        assert_eq!(registrar.has_room(now, CLIENT, id(2)), has_room);
        let remaining = BTreeSet::from_iter(remaining.iter().copied().map(id));
        assert!(registrar.table.keys().eq(&remaining));
    }
}
