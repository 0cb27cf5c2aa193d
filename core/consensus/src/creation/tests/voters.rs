//! The registrations of in-memory groups, `recover_after`, and the wait for other candidates.

use smalti_base::wire::WireVersion;

use super::*;
use crate::creation::messages::{Obstacle, ToClient, ToRegistrar, View};
use crate::creation::{RegistrarReply, RegistrarRequest, VoterReport};
use crate::ids::Term;

const SPLIT: &str = "a second generation exists";

fn voter_report(cluster: &CreationCluster, number: u8, term: u64, voters: &[usize]) -> VoterReport {
    VoterReport {
        generation: registration(number).generation,
        term: Term(term),
        voters: voters.iter().map(|it| cluster.id(*it)).collect(),
    }
}

fn report(cluster: &mut CreationCluster, leader: usize, term: u64, voters: &[usize]) {
    let report = voter_report(cluster, 1, term, voters);
    cluster.group_input(leader, GroupInput::Voters(Some(report)));
    cluster.run(1.0);
}

/// Returns four nodes with the bootstrap peer 0. Nodes 1 and 2 are members.
fn with_two_members(mutant: Option<Mutant>) -> CreationCluster {
    let mut cluster = started(4, 1, mutant);
    create(&mut cluster, 1);
    cluster.open(2, Claim::Member(registration(1)));
    cluster
}

fn a_silent_voter_stays_registered(mutant: Option<Mutant>) {
    for has_report in [false, true] {
        let mut cluster = started(3, 1, mutant);
        create(&mut cluster, 1);
        if has_report {
            report(&mut cluster, 1, 1, &[1]);
        }
        cluster.partition(&[1], &[0, 2]);
        let waiting = assert_waits(&mut cluster, 2, 55.0);
        assert!(waiting.names_live_node(), "{waiting}");
        let waiting = assert_waits(&mut cluster, 2, 100.0);
        assert_eq!(waiting, Waiting::MissingVoters([cluster.id(1)].into()));
        cluster.group_input(2, GroupInput::Force { is_restore: false });
        cluster.run(0.0);
        assert!(cluster.is_serving(2));
        assert_eq!(cluster.nodes[2].registration.as_ref().unwrap().epoch, 1);
    }
}

fn the_report_of_a_deposed_leader_is_ignored(mutant: Option<Mutant>) {
    let mut cluster = with_two_members(mutant);
    report(&mut cluster, 2, 2, &[2]);
    report(&mut cluster, 1, 1, &[1]);
    cluster.partition(&[2], &[0]);
    cluster.leave(1);
    assert_waits(&mut cluster, 3, 70.0);
}

fn an_unconfirmed_leader_ends_no_row_of_its_rival(mutant: Option<Mutant>) {
    let mut cluster = started(3, 1, mutant);
    create(&mut cluster, 1);
    cluster.partition(&[1], &[0]);
    cluster.open(2, Claim::Member(unconfirmed(2)));
    let report = voter_report(&cluster, 2, 1, &[2]);
    cluster.group_input(2, GroupInput::Voters(Some(report)));
    cluster.run(70.0);
    assert!(!cluster.is_serving(2), "{SPLIT}");
    // The command that the wait names ends it.
    assert!(matches!(
        cluster.nodes[2].waiting,
        Some(Waiting::MissingVoters(_))
    ));
    cluster.group_input(2, GroupInput::Force { is_restore: false });
    cluster.run(0.0);
    assert!(cluster.is_serving(2));
}

fn recover_after_waits_while_a_member_is_heard(mutant: Option<Mutant>) {
    let mut cluster = started(3, 1, mutant);
    cluster.nodes[2].settings.recover_after = Some(Duration::from_secs(2));
    create(&mut cluster, 1);
    assert_waits(&mut cluster, 2, 100.0);
    // Losing the registrar does not end the wait at once either.
    cluster.crash(0);
    cluster.run(55.0);
    assert_eq!(cluster.created.len(), 1, "{SPLIT}");
    cluster.run(20.0);
    assert!(cluster.is_serving(2));
}

fn a_creation_waits_briefly_for_other_candidates(mutant: Option<Mutant>) {
    let mut cluster = started(3, 1, mutant);
    cluster.nodes[2].settings.needs_ticket = true;
    cluster.open(2, Claim::Candidate);
    cluster.run(0.0);
    cluster.open(1, Claim::Candidate);
    cluster.run(5.0);
    assert!(!cluster.is_serving(1), "the creator has not waited");
    assert_eq!(cluster.nodes[1].waiting, None);
    cluster.run(1.5);
    assert!(cluster.is_serving(1));
}

pub(super) const RULES: &[MutantTest<Option<Mutant>>] = &[
    (
        Mutant::VoterRegistrationExpires,
        a_silent_voter_stays_registered,
        SPLIT,
    ),
    (
        Mutant::DeposedLeaderReportsVoters,
        the_report_of_a_deposed_leader_is_ignored,
        SPLIT,
    ),
    (
        Mutant::UnconfirmedReportsVoters,
        an_unconfirmed_leader_ends_no_row_of_its_rival,
        SPLIT,
    ),
    (
        Mutant::RecoverAfterIgnoresMembers,
        recover_after_waits_while_a_member_is_heard,
        SPLIT,
    ),
    (
        Mutant::CandidatesNotAwaited,
        a_creation_waits_briefly_for_other_candidates,
        "the creator has not waited",
    ),
];

#[test]
fn the_row_of_a_member_that_does_not_vote_expires() {
    let mut cluster = with_two_members(None);
    report(&mut cluster, 1, 1, &[1]);
    cluster.crash(2);
    cluster.leave(1);
    assert_waits(&mut cluster, 3, 50.0);
    cluster.run(12.0);
    assert!(cluster.is_serving(3));
}

#[test]
fn recover_after_creates_the_group_after_at_least_60_s_without_raising_the_epoch() {
    for (recover_after, seconds) in [(2, 57.0), (100, 99.0)] {
        let mut cluster = started(4, 1, None);
        create(&mut cluster, 1);
        cluster.crash(1);
        for node in [2, 3] {
            cluster.nodes[node].settings.recover_after = Some(Duration::from_secs(recover_after));
            cluster.open(node, Claim::Candidate);
        }
        assert_waits(&mut cluster, 2, seconds);
        cluster.run(7.0);
        let [_, (creator, _)] = cluster.created[..] else {
            panic!("{:?}", cluster.created);
        };
        assert!(cluster.is_serving(creator));
        assert_eq!(
            cluster.nodes[creator].registration.as_ref().unwrap().epoch,
            0
        );
    }
}

#[test]
fn recover_after_does_not_override_the_other_options() {
    for option in ["join_only", "ticket", "expect"] {
        let mut cluster = CreationCluster::new(2, &list(&[0]), None);
        let node = &mut cluster.nodes[1];
        node.settings.recover_after = Some(Duration::from_secs(1));
        node.settings.join_only = option == "join_only";
        node.settings.needs_ticket = option == "ticket";
        node.config.expect = (option == "expect").then_some(2);
        cluster.start(&[1]);
        assert_waits(&mut cluster, 1, 70.0);
    }
}

#[test]
fn a_member_that_restarts_before_its_bootstrap_peer_is_a_successor() {
    let mut cluster = CreationCluster::new(2, &list(&[0]), None);
    cluster.nodes[0].config.has_disk = true;
    cluster.nodes[1].config.name = Some("a".into());
    cluster.start(&[0, 1]);
    create(&mut cluster, 1);
    cluster.crash(0);
    cluster.start(&[1]);
    assert_waits(&mut cluster, 1, 30.0);
    cluster.start(&[0]);
    cluster.run(8.0);
    assert!(cluster.is_serving(1));
}

#[test]
fn a_member_that_restarts_twice_in_a_row_leaves_no_row() {
    let mut cluster = CreationCluster::new(2, &list(&[0]), None);
    cluster.nodes[1].config.name = Some("a".into());
    cluster.start(&[0]);
    for _ in 0..2 {
        cluster.start(&[1]);
        cluster.open(1, Claim::Member(registration(1)));
        cluster.run(1.0);
    }
    cluster.start(&[1]);
    cluster.open(1, Claim::Candidate);
    cluster.run(8.0);
    assert!(cluster.is_serving(1));
}

#[test]
fn an_old_peer_receives_no_new_message() {
    let cluster = started(1, 1, None);
    let group = "group".into();
    let report = Box::new(voter_report(&cluster, 1, 1, &[0]));
    let request = RegistrarRequest(ToRegistrar::Voters(group, report));
    assert_eq!(request.since(), WireVersion::V18);

    let reply = |obstacle| {
        let view = View {
            obstacle: Some(obstacle),
            ..View::default()
        };
        RegistrarReply(ToClient::View(group, Box::new(view)))
    };
    let mut silent = reply(Obstacle::Silent {
        epoch: 3,
        voters: vec![cluster.id(0)],
    });
    assert_eq!(silent.since(), WireVersion::V18);
    silent.downgrade();
    assert_eq!(silent.since(), WireVersion::V17);
    let registered = Obstacle::Registered {
        is_durable: false,
        epoch: 3,
        members: Vec::new(),
    };
    assert_eq!(silent, reply(registered));
}

#[test]
fn a_successor_that_departs_at_once_still_ends_its_predecessor() {
    let mut cluster = CreationCluster::new(3, &list(&[0]), None);
    cluster.nodes[1].config.name = Some("a".into());
    cluster.start(&[0, 1, 2]);
    create(&mut cluster, 1);
    cluster.start(&[1]);
    assert_waits(&mut cluster, 1, 1.0);
    cluster.depart(1);
    cluster.run(70.0);
    create(&mut cluster, 2);
}
