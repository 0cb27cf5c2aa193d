mod seats;
mod voters;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use smalti_base::time::Duration;
use smalti_base::{Mutant, MutantTest, assert_noticed};

use super::testing::{CreationCluster, dns_name, list, registration};
use super::{GroupInput, GroupOutput, Input, Waiting};
use crate::driver::{Claim, Registration, Unconfirmed};

/// Returns a running cluster whose first `peers` nodes are the bootstrap list.
fn started(count: usize, peers: usize, mutant: Option<Mutant>) -> CreationCluster {
    let all: Vec<usize> = (0..count).collect();
    let mut cluster = CreationCluster::new(count, &list(&all[..peers]), mutant);
    cluster.start(&all);
    cluster.run(1.0);
    cluster
}

fn create(cluster: &mut CreationCluster, node: usize) {
    cluster.open(node, Claim::Candidate);
    cluster.run(1.0);
    assert!(
        cluster.is_serving(node),
        "the creation is blocked: {:?}",
        cluster.nodes[node].waiting
    );
}

fn unconfirmed(number: u8) -> Registration {
    Registration {
        unconfirmed: Some(Unconfirmed::Created),
        ..registration(number)
    }
}

/// Opens the group on `node`, which must wait for `seconds` without creating it.
fn assert_waits(cluster: &mut CreationCluster, node: usize, seconds: f64) -> Waiting {
    let before = cluster.created.len();
    cluster.open(node, Claim::Candidate);
    cluster.run(seconds);
    assert_eq!(cluster.created.len(), before, "a second generation exists");
    cluster.nodes[node].waiting.clone().unwrap()
}

// ---- Safety rules, each with a deliberate bug ----

fn a_wiped_peer_reads_all_other_tables_first(mutant: Option<Mutant>) {
    let mut cluster = started(5, 3, mutant);
    cluster.partition(&[3], &[2]);
    create(&mut cluster, 3);
    cluster.partition(&[1, 3], &[0, 2, 4]);
    cluster.start(&[0]);
    let waiting = assert_waits(&mut cluster, 4, 100.0);
    assert!(matches!(waiting, Waiting::FirstSync { .. }), "{waiting}");
}

fn a_cold_peer_waits_for_members(mutant: Option<Mutant>) {
    let mut cluster = started(3, 1, mutant);
    create(&mut cluster, 1);
    cluster.nodes[0].config.cold_wait = Duration::from_secs(15);
    cluster.start(&[0]);
    assert_eq!(
        assert_waits(&mut cluster, 2, 3.0),
        Waiting::ColdStart(cluster.id(0))
    );
    cluster.run(20.0);
    assert!(matches!(
        cluster.nodes[2].waiting,
        Some(Waiting::Members { .. })
    ));
}

/// Peer 0 accepts an attempt and then loses its state. Peer 1 sends its table for peer 0's first
/// sync, and only then receives the same attempt. Peer 1 must refuse it.
fn a_sync_invalidates_versions(mutant: Option<Mutant>) {
    let mut cluster = started(5, 3, mutant);
    cluster.partition(&[3], &[2]);
    cluster.partition(&[4], &[1]);
    cluster.holds_attempt = Some((3, 1));
    cluster.open(3, Claim::Candidate);
    cluster.run(0.5);
    cluster.start(&[0]);
    cluster.run(0.5);
    cluster.holds_attempt = None;
    cluster.run(0.1);
    cluster.partition(&[3], &[0]);
    cluster.open(4, Claim::Candidate);
    cluster.run(15.0);
    assert_eq!(cluster.created, [(4, false)], "a second generation exists");
}

fn a_peer_replies_after_its_table_is_durable(mutant: Option<Mutant>) {
    let mut cluster = CreationCluster::new(3, &list(&[0]), mutant);
    cluster.nodes[0].config.has_disk = true;
    cluster.start(&[0, 1, 2]);
    cluster.run(1.0);
    cluster.nodes[0].is_disk_stalled = true;
    cluster.open(1, Claim::Candidate);
    cluster.run(1.0);
    cluster.partition(&[1], &[0]);
    cluster.start(&[0]);
    cluster.nodes[0].is_disk_stalled = false;
    create(&mut cluster, 2);
    assert_eq!(cluster.created, [(2, false)], "a second generation exists");
}

fn a_dns_name_requires_all_addresses(mutant: Option<Mutant>) {
    let mut cluster = CreationCluster::new(3, &dns_name(), mutant);
    for (node, dns) in [vec![0], vec![0, 1, 2], vec![0, 1, 2]]
        .into_iter()
        .enumerate()
    {
        cluster.nodes[node].dns = dns;
    }
    cluster.start(&[0, 1, 2]);
    cluster.run(1.0);
    cluster.partition(&[0], &[1, 2]);
    create(&mut cluster, 0);
    let waiting = assert_waits(&mut cluster, 1, 50.0);
    assert_eq!(
        waiting,
        Waiting::Unreachable(["10.0.0.0:4433".into()].into())
    );
}

#[test]
fn the_last_id_of_a_name_stands_in_only_for_a_single_stale_address() {
    for (dns, creates) in [(vec![2], true), (vec![2, 3], false), (vec![], false)] {
        let mut cluster = CreationCluster::new(4, &dns_name(), None);
        for node in &mut cluster.nodes {
            node.config.has_disk = true;
            node.dns = vec![0];
        }
        cluster.start(&[0, 1]);
        cluster.run(1.0);
        cluster.nodes[1].dns = dns;
        cluster.start(&[1]);
        if creates {
            create(&mut cluster, 1);
        } else {
            drop(assert_waits(&mut cluster, 1, 10.0));
        }
    }
}

fn the_list_of_a_peer_needs_a_quorum_too(mutant: Option<Mutant>) {
    let mut cluster = CreationCluster::new(4, &list(&[0]), mutant);
    cluster.nodes[3].config.list = list(&[1]);
    cluster.start(&[0, 1, 2, 3]);
    cluster.open(3, Claim::None);
    cluster.run(1.0);
    create(&mut cluster, 2);
    cluster.partition(&[3], &[0]);
    assert_waits(&mut cluster, 3, 50.0);
}

fn a_durable_registration_ends_only_by_command(mutant: Option<Mutant>) {
    let mut cluster = started(3, 1, mutant);
    cluster.make_durable();
    create(&mut cluster, 1);
    cluster.crash(1);
    let waiting = assert_waits(&mut cluster, 2, 600.0);
    assert!(
        waiting.to_string().contains("smalti group restore"),
        "{waiting}"
    );
    cluster.group_input(2, GroupInput::Force { is_restore: true });
    cluster.run(10.0);
    assert_eq!(cluster.nodes[2].waiting, Some(Waiting::Restore));
    cluster.group_input(2, GroupInput::Restored);
    cluster.run(0.0);
    assert!(cluster.is_serving(2));
    assert_eq!(cluster.nodes[2].registration.as_ref().unwrap().epoch, 1);
}

fn a_duplicate_name_proves_nothing(mutant: Option<Mutant>) {
    let mut cluster = CreationCluster::new(3, &list(&[0]), mutant);
    cluster.nodes[1].config.name = Some("localhost:4433".into());
    cluster.nodes[2].config.name = Some("localhost:4433".into());
    cluster.start(&[0, 1, 2]);
    create(&mut cluster, 1);
    cluster.run(10.0);
    cluster.partition(&[1], &[0]);
    assert_waits(&mut cluster, 2, 20.0);
    cluster.start(&[2]);
    assert_waits(&mut cluster, 2, 20.0);
}

fn a_node_without_the_write_key_cannot_register_a_group(mutant: Option<Mutant>) {
    let mut cluster = started(3, 1, mutant);
    cluster.make_durable();
    cluster.make_impostor(1);
    cluster.open(1, Claim::Member(registration(99)));
    cluster.run(1.0);
    create(&mut cluster, 2);
}

const RULES: &[MutantTest<Option<Mutant>>] = &[
    (
        Mutant::FirstSyncSkipped,
        a_wiped_peer_reads_all_other_tables_first,
        "a second generation exists",
    ),
    (
        Mutant::ColdWaitSkipped,
        a_cold_peer_waits_for_members,
        "a second generation exists",
    ),
    (
        Mutant::VersionNotCompared,
        a_sync_invalidates_versions,
        "a second generation exists",
    ),
    (
        Mutant::VersionSurvivesSync,
        a_sync_invalidates_versions,
        "a second generation exists",
    ),
    (
        Mutant::ReplyBeforeSave,
        a_peer_replies_after_its_table_is_durable,
        "a second generation exists",
    ),
    (
        Mutant::MajorityOfAddresses,
        a_dns_name_requires_all_addresses,
        "a second generation exists",
    ),
    (
        Mutant::PeerListQuorumSkipped,
        the_list_of_a_peer_needs_a_quorum_too,
        "a second generation exists",
    ),
    (
        Mutant::FirstSyncOfMajority,
        a_wiped_peer_reads_all_other_tables_first,
        "a second generation exists",
    ),
    (
        Mutant::DurableRegistrationExpires,
        a_durable_registration_ends_only_by_command,
        "a second generation exists",
    ),
    (
        Mutant::SuccessorUptimeNotChecked,
        a_duplicate_name_proves_nothing,
        "a second generation exists",
    ),
    (
        Mutant::ClaimNotVerified,
        a_node_without_the_write_key_cannot_register_a_group,
        "the creation is blocked",
    ),
];

#[test]
fn the_safety_rules_hold() {
    for (_, test, _) in [RULES, seats::RULES, voters::RULES].concat() {
        test(None);
    }
}

#[test]
fn each_deliberate_bug_is_detected() {
    assert_noticed(&[RULES, seats::RULES, voters::RULES].concat(), Some);
}

/// Every member is a listed peer, so no sequence of restarts may create a second generation.
#[test]
fn random_restarts_and_delays_never_split_a_group() {
    let mut generations = 0;
    let (seeds, generations_min) = smalti_base::by_tier((5, 5), (100, 130));
    for seed in 0..seeds {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed);
        let peers = if seed % 2 == 0 {
            list(&[0, 1, 2])
        } else {
            dns_name()
        };
        let mut cluster = CreationCluster::new(3, &peers, None);
        for node in 0..3 {
            cluster.nodes[node].dns = vec![0, 1, 2];
            cluster.nodes[node].config.has_disk = rng.random_ratio(1, 4);
            cluster.nodes[node].config.name = Some(format!("node-{node}").into());
            cluster.start(&[node]);
            cluster.open(node, Claim::Candidate);
        }
        for _ in 0..40 {
            let node = rng.random_range(0..3);
            match rng.random_range(0..6) {
                0 => {
                    cluster.start(&[node]);
                    cluster.open(node, Claim::Candidate);
                }
                1 => cluster.partition(&[node], &[(node + 1) % 3]),
                2 => cluster.held_links.clear(),
                3 => cluster.run(rng.random_range(0.0..4.0)),
                4 if rng.random_ratio(1, 10) => cluster.run(70.0),
                _ => {}
            }
            for _ in 0..rng.random_range(0..40) {
                cluster.step(rng.random_range(0..64));
            }
        }
        cluster.held_links.clear();
        cluster.run(80.0);
        assert!(
            cluster.created.iter().all(|(_, has_rival)| !has_rival),
            "seed {seed}"
        );
        assert_eq!(
            (0..3).filter(|it| cluster.is_serving(*it)).count(),
            1,
            "seed {seed}"
        );
        generations += cluster.created.len();
    }
    assert!(
        generations > generations_min,
        "few runs have created the group again: {generations}"
    );
}

// ---- Progress ----

#[test]
fn concurrent_candidates_create_one_generation_quickly() {
    let mut cluster = started(5, 3, None);
    (0..5).for_each(|node| cluster.open(node, Claim::Candidate));
    cluster.run(0.5);
    assert_eq!(cluster.created.len(), 1);
    for node in (0..5)
        .filter(|it| *it != cluster.created[0].0)
        .collect::<Vec<_>>()
    {
        cluster.claim(node, Claim::Member(unconfirmed(1)));
    }
    cluster.run(0.0);
    assert!(cluster.is_serving(cluster.created[0].0));
}

#[test]
fn an_in_memory_registration_ends_with_a_leave_or_a_successor() {
    for (leaves, name, seconds) in [(true, None, 0.0), (false, Some("a"), 5.0)] {
        let mut cluster = CreationCluster::new(2, &list(&[0]), None);
        cluster.nodes[1].config.name = name.map(Into::into);
        cluster.start(&[0, 1]);
        create(&mut cluster, 1);
        if leaves {
            cluster.leave(1);
            cluster.run(0.0);
        }
        cluster.start(&[1]);
        cluster.open(1, Claim::Candidate);
        cluster.run(f64::max(seconds - 1.0, 0.0));
        assert_eq!(cluster.is_serving(1), leaves, "{name:?}");
        cluster.run(3.0);
        assert!(cluster.is_serving(1), "{name:?}");
    }
}

#[test]
fn a_peer_that_was_down_learns_of_a_leave() {
    for leaves in [true, false] {
        let mut cluster = CreationCluster::new(3, &list(&[0]), None);
        cluster.nodes[0].config.has_disk = true;
        cluster.start(&[0, 1, 2]);
        create(&mut cluster, 1);
        cluster.crash(0);
        if leaves {
            cluster.leave(1);
        }
        cluster.run(100.0);
        cluster.start(&[0]);
        cluster.run(10.0);
        cluster.open(2, Claim::Candidate);
        cluster.run(1.0);
        assert_eq!(cluster.is_serving(2), leaves);
    }
}

#[test]
fn a_first_sync_imports_no_row_of_a_member_that_has_left() {
    let mut cluster = CreationCluster::new(5, &list(&[0, 1, 2]), None);
    cluster.nodes[1].config.has_disk = true;
    cluster.start(&[0, 1, 2, 3, 4]);
    cluster.run(1.0);
    create(&mut cluster, 3);
    cluster.crash(1);
    cluster.leave(3);
    cluster.run(1.0);
    cluster.start(&[0]);
    cluster.run(30.0);
    cluster.start(&[1]);
    cluster.run(10.0);
    create(&mut cluster, 4);
}

#[test]
fn the_departure_of_a_node_ends_its_in_memory_registration() {
    let mut cluster = CreationCluster::new(3, &list(&[0]), None);
    cluster.start(&[0, 1, 2]);
    create(&mut cluster, 1);
    let peer = cluster.id(1);
    let incarnation = cluster.nodes[1].config.incarnation;
    cluster.crash(1);
    assert_waits(&mut cluster, 2, 10.0);
    cluster.queue(0, Input::Departed(peer, incarnation));
    cluster.run(1.0);
    assert!(cluster.is_serving(2));
}

#[test]
fn a_full_restart_with_disks_needs_no_wait() {
    let mut cluster = CreationCluster::new(3, &list(&[0, 1, 2]), None);
    for node in &mut cluster.nodes {
        node.config.has_disk = true;
        node.config.cold_wait = Duration::from_secs(15);
    }
    cluster.start(&[0, 1, 2]);
    cluster.run(16.0);
    create(&mut cluster, 1);
    cluster.start(&[0, 1, 2]);
    create(&mut cluster, 0);
}

#[test]
fn a_missing_peer_blocks_the_first_creation() {
    let mut cluster = CreationCluster::new(3, &list(&[0, 1, 2]), None);
    cluster.start(&[0, 1]);
    let waiting = assert_waits(&mut cluster, 0, 200.0).to_string();
    for part in ["10.0.0.2:4433", "`smalti group create`", "recover_after"] {
        assert!(waiting.contains(part), "{waiting}");
    }
    cluster.start(&[2]);
    cluster.run(4.0);
    assert!(cluster.is_serving(0));
}

#[test]
fn a_creator_whose_attempt_has_expired_is_not_confirmed() {
    let mut cluster = started(3, 1, None);
    cluster.make_durable();
    cluster.open(1, Claim::Candidate);
    while cluster.created.is_empty() {
        assert!(cluster.step(0));
    }
    cluster.partition(&[1], &[0]);
    cluster.run(61.0);
    create(&mut cluster, 2);
    cluster.crash(2);
    cluster.held_links.clear();
    cluster.run(200.0);
    assert_eq!(
        cluster.nodes[1].waiting,
        Some(Waiting::CompetingGeneration([].into()))
    );
}

#[test]
fn a_recovered_generation_waits_for_a_sibling_but_not_for_the_quorum() {
    let recovered = |number| {
        Claim::Member(Registration {
            replaces: vec![registration(1).generation],
            unconfirmed: Some(Unconfirmed::Recovered),
            ..registration(number)
        })
    };
    let mut cluster = started(4, 1, None);
    cluster.open(1, Claim::Member(registration(1)));
    cluster.open(2, recovered(2));
    cluster.run(0.5);
    assert!(cluster.is_serving(2));
    cluster.open(3, recovered(3));
    cluster.run(30.0);
    assert_eq!(
        cluster.nodes[3].waiting,
        Some(Waiting::CompetingGeneration([cluster.id(2)].into()))
    );
    cluster.crash(0);
    cluster.run(10.0);
    assert!(cluster.is_serving(3));
}

#[test]
fn a_tombstone_reaches_absent_members_and_stale_peers() {
    let mut cluster = started(5, 3, None);
    cluster.make_durable();
    create(&mut cluster, 3);
    cluster.partition(&[2], &[3]);
    cluster.delete(3);
    cluster.run(1.0);
    cluster.leave(3);
    cluster.open(4, Claim::Member(registration(1)));
    cluster.run(1.0);
    let deletions = crate::entries::Deletions::NONE.with(0, registration(1).generation);
    let deleted = GroupOutput::Deleted(Box::new(deletions));
    assert!(cluster.nodes[4].outputs.contains(&deleted));
    cluster.leave(4);
    create(&mut cluster, 4);
    assert_eq!(cluster.nodes[4].registration.as_ref().unwrap().epoch, 1);
}

#[test]
fn a_tombstone_is_published_once_the_bootstrap_peers_return() {
    let mut cluster = started(5, 3, None);
    cluster.make_durable();
    create(&mut cluster, 3);
    (0..3).for_each(|node| cluster.crash(node));
    cluster.delete(3);
    cluster.leave(3);
    cluster.run(100.0);
    cluster.start(&[0, 1, 2]);
    cluster.run(30.0);
    create(&mut cluster, 4);
}

#[test]
fn a_forced_creation_in_memory_frees_the_name_only_for_that_storage() {
    let mut cluster = started(5, 3, None);
    cluster.make_durable();
    create(&mut cluster, 3);
    cluster.leave(3);
    cluster.nodes[4].settings.storage = crate::config::Storage::InMemory;
    assert_waits(&mut cluster, 4, 100.0);
    cluster.group_input(4, GroupInput::Force { is_restore: false });
    cluster.run(1.0);
    assert!(cluster.is_serving(4));
    cluster.leave(4);
    cluster.run(1.0);
    create(&mut cluster, 4);
    // The creator may have had no ticket, so the durable members may still return.
    cluster.leave(4);
    assert_waits(&mut cluster, 3, 100.0);
}

/// The members ignore the tombstone of a writer whose ticket has expired, and keep their data. If
/// the registrars trusted it, a new node could create the group while the members are down.
#[test]
fn an_unverified_tombstone_ends_no_registration() {
    for mutant in [None, Some(Mutant::TombstoneEndsRegistration)] {
        let mut cluster = started(5, 3, mutant);
        cluster.make_durable();
        cluster.nodes[4].distrusts_tombstones = true;
        create(&mut cluster, 3);
        cluster.delete(3);
        cluster.run(1.0);
        cluster.leave(3);
        cluster.open(4, Claim::Candidate);
        cluster.run(200.0);
        assert_eq!(cluster.nodes[4].registration.is_some(), mutant.is_some());
    }
}

#[test]
fn options_delay_the_creation() {
    let mut cluster = started(3, 1, None);
    cluster.nodes[1].settings.join_only = true;
    assert_eq!(assert_waits(&mut cluster, 1, 100.0), Waiting::JoinOnly);
    cluster.nodes[2].config.expect = Some(2);
    cluster.start(&[2]);
    assert_eq!(assert_waits(&mut cluster, 2, 100.0), Waiting::Expected(2));
    cluster.nodes[0].settings.needs_ticket = true;
    assert_eq!(assert_waits(&mut cluster, 0, 100.0), Waiting::Ticket);
    (1..3).for_each(|node| cluster.leave(node));
    cluster.run(0.0);
    cluster.group_input(0, GroupInput::Admitted);
    cluster.run(0.0);
    assert!(cluster.is_serving(0));
}
