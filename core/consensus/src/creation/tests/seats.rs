//! The lists of nodes that have no bootstrap list, or list only a contact.

use rand::seq::SliceRandom;

use super::*;
use crate::creation::ListEntry;

const SPLIT: &str = "a second generation exists";

/// Starts `count` named nodes without a list, which know each other. Node 0 is the oldest.
fn unlisted(count: usize, mutant: Option<Mutant>) -> CreationCluster {
    let all = Vec::from_iter(0..count);
    let mut cluster = CreationCluster::new(count + 1, &[], mutant);
    for (index, node) in cluster.nodes.iter_mut().enumerate() {
        node.config.name = Some(format!("node-{index}").into());
    }
    cluster.start(&all);
    cluster.join_network(&all);
    cluster.run(1.0);
    cluster
}

/// Starts `node`, which finds the `others` during its search.
fn join(cluster: &mut CreationCluster, node: usize, others: &[usize]) {
    cluster.start_searching(&[node]);
    cluster.join_network(&[others, &[node]].concat());
    cluster.queue(node, Input::Searched);
}

/// Starts `node` with the id of `peer` as its list.
fn start_with_peer(cluster: &mut CreationCluster, node: usize, peer: usize) {
    let id = cluster.id(peer);
    let has_name = false;
    cluster.nodes[node].config.list = vec![ListEntry::Peer { id, has_name }];
    cluster.start(&[node]);
    let running = cluster.running();
    cluster.join_network(&running);
    cluster.run(1.0);
}

fn a_node_that_is_cut_off_keeps_its_seats(mutant: Option<Mutant>) {
    let mut cluster = unlisted(5, mutant);
    create(&mut cluster, 0);
    cluster.partition(&[4], &[0, 1, 2, 3]);
    // The entries of the others expire.
    let expired = (0..4).map(|node| (cluster.id(node), None)).collect();
    cluster.queue(4, Input::Catalog(expired));
    let waiting = assert_waits(&mut cluster, 4, 100.0).to_string();
    assert!(waiting.contains("[node-1]"), "{waiting}");
}

fn a_spreading_partition_leaves_one_quorum(mutant: Option<Mutant>) {
    let mut cluster = unlisted(5, mutant);
    cluster.partition(&[0], &[2, 3, 4]);
    cluster.run(12.0);
    cluster.partition(&[1], &[2, 3, 4]);
    cluster.run(12.0);
    create(&mut cluster, 1);
    assert_waits(&mut cluster, 4, 20.0);
}

fn a_new_seat_reads_the_tables_of_the_old_ones(mutant: Option<Mutant>) {
    let mut cluster = unlisted(7, mutant);
    cluster.make_durable();
    create(&mut cluster, 6);
    for node in [6, 0, 1, 2] {
        cluster.depart(node);
        cluster.run(10.0);
    }
    assert_waits(&mut cluster, 3, 10.0);
}

fn a_namesake_that_has_run_beside_a_seat_is_no_successor(mutant: Option<Mutant>) {
    let mut cluster = unlisted(1, mutant);
    cluster.nodes[1].config.name = Some("node-0".into());
    join(&mut cluster, 1, &[0]);
    cluster.run(10.0);
    cluster.partition(&[0], &[1]);
    create(&mut cluster, 0);
    assert_waits(&mut cluster, 1, 20.0);
}

fn a_new_node_with_a_slow_clock_reads_the_tables_of_the_others(mutant: Option<Mutant>) {
    let mut cluster = unlisted(2, mutant);
    cluster.make_durable();
    create(&mut cluster, 1);
    cluster.crash(1);
    cluster.start_searching(&[2]);
    cluster.nodes[2].started = 0;
    cluster.join_network(&[0, 2]);
    cluster.open(2, Claim::Candidate);
    cluster.queue(2, Input::Searched);
    cluster.run(20.0);
    assert_eq!(cluster.created.len(), 1, "{SPLIT}");
}

fn the_oldest_node_waits_for_a_node_that_has_not_heard_of_it(mutant: Option<Mutant>) {
    let mut cluster = CreationCluster::new(5, &[], mutant);
    cluster.start_searching(&[0, 1, 2, 3, 4]);
    cluster.join_network(&[0, 1, 2]);
    cluster.learn(0, &[3]);
    for node in [0, 3] {
        cluster.queue(node, Input::Searched);
        cluster.open(node, Claim::Candidate);
        cluster.run(1.0);
    }
    assert_eq!(cluster.created.len(), 1, "{SPLIT}");
}

fn a_peer_with_a_stable_key_is_never_replaced(mutant: Option<Mutant>) {
    let mut cluster = CreationCluster::new(3, &[], mutant);
    cluster.nodes[0].config.has_disk = true;
    cluster.make_durable();
    cluster.start(&[0]);
    start_with_peer(&mut cluster, 1, 0);
    cluster.partition(&[0], &[1]);
    create(&mut cluster, 0);
    cluster.depart(0);
    assert_waits(&mut cluster, 1, 100.0);
}

pub(super) const RULES: &[MutantTest<Option<Mutant>>] = &[
    (
        Mutant::SilentSeatEnds,
        a_node_that_is_cut_off_keeps_its_seats,
        SPLIT,
    ),
    (
        Mutant::SeatsMoveWithMajority,
        a_spreading_partition_leaves_one_quorum,
        SPLIT,
    ),
    (
        Mutant::SeatTablesNotRead,
        a_new_seat_reads_the_tables_of_the_old_ones,
        SPLIT,
    ),
    (
        Mutant::SharedNameEndsSeat,
        a_namesake_that_has_run_beside_a_seat_is_no_successor,
        SPLIT,
    ),
    (
        Mutant::NewNodeSeatsItself,
        a_new_node_with_a_slow_clock_reads_the_tables_of_the_others,
        SPLIT,
    ),
    (
        Mutant::NewNodeSeatsItself,
        the_oldest_node_waits_for_a_node_that_has_not_heard_of_it,
        SPLIT,
    ),
    (
        Mutant::StablePeerReplaced,
        a_peer_with_a_stable_key_is_never_replaced,
        SPLIT,
    ),
];

#[test]
fn one_partition_never_splits_a_group_even_if_it_spreads() {
    for seed in 0..smalti_base::by_tier(6, 200) {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed);
        let count = rng.random_range(2..=6);
        let mut cluster = unlisted(count, None);
        let mut nodes = Vec::from_iter(0..count);
        nodes.shuffle(rng);
        let (one, other) = nodes.split_at(rng.random_range(1..count));
        for node in one {
            cluster.partition(&[*node], other);
            cluster.run(rng.random_range(-8.0..12.0_f64).max(0.0));
        }
        for node in &nodes {
            cluster.open(*node, Claim::Candidate);
            cluster.run(rng.random_range(0.0..8.0));
        }
        cluster.held_links.clear();
        cluster.run(30.0);
        assert_eq!(cluster.created.len(), 1, "seed {seed}");
        assert!(cluster.is_serving(cluster.created[0].0), "seed {seed}");
    }
}

#[test]
fn a_node_that_is_cut_off_during_its_search_waits_for_the_node_that_it_has_met() {
    let mut cluster = unlisted(3, None);
    create(&mut cluster, 0);
    cluster.start_searching(&[3]);
    cluster.join_network(&[0, 1, 2, 3]);
    cluster.run(0.5);
    cluster.partition(&[3], &[0, 1, 2]);
    cluster.queue(3, Input::Searched);
    assert_waits(&mut cluster, 3, 30.0);
}

#[test]
fn no_group_is_created_before_the_oldest_node_has_searched() {
    let mut cluster = CreationCluster::new(3, &[], None);
    cluster.start_searching(&[0, 1, 2]);
    cluster.join_network(&[0, 1, 2]);
    assert_eq!(assert_waits(&mut cluster, 2, 2.0), Waiting::Searching);
    cluster.queue(0, Input::Searched);
    cluster.run(0.5);
    assert!(cluster.is_serving(2));
}

#[test]
fn killed_seats_are_replaced_by_their_successors() {
    for (count, killed) in [(2, &[0][..]), (3, &[0, 1]), (4, &[0, 1, 2])] {
        let mut cluster = unlisted(count, None);
        let survivor = count - 1;
        killed.iter().for_each(|node| cluster.crash(*node));
        assert_waits(&mut cluster, survivor, 100.0);
        for node in killed {
            let running = cluster.running();
            join(&mut cluster, *node, &running);
        }
        cluster.run(5.0);
        assert!(cluster.is_serving(survivor), "{count} nodes");
    }
}

#[test]
fn the_seats_follow_crashes_of_one_node_at_a_time_and_departures() {
    let mut cluster = unlisted(6, None);
    for node in 0..4 {
        cluster.crash(node);
        cluster.run(10.0);
    }
    cluster.depart(4);
    cluster.run(8.0);
    create(&mut cluster, 5);
}

#[test]
fn a_node_that_was_away_adopts_the_new_seats() {
    let mut cluster = unlisted(7, None);
    cluster.partition(&[6], &[0, 1, 2, 3, 4, 5]);
    for node in 0..3 {
        cluster.crash(node);
        cluster.run(10.0);
    }
    cluster.held_links.clear();
    cluster.run(5.0);
    create(&mut cluster, 6);
}

#[test]
fn short_lived_nodes_get_no_seat() {
    let mut cluster = CreationCluster::new(3, &[], None);
    (1..3).for_each(|node| cluster.nodes[node].config.is_short_lived = true);
    cluster.start(&[0, 1, 2]);
    cluster.join_network(&[0, 1, 2]);
    cluster.run(1.0);
    (1..3).for_each(|node| cluster.crash(node));
    create(&mut cluster, 0);
}

#[test]
fn a_contact_may_leave_or_crash() {
    for (has_list, departs) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut cluster = CreationCluster::new(4, &[], None);
        if has_list {
            cluster.nodes[3].config.has_disk = true;
            cluster.start(&[3]);
            start_with_peer(&mut cluster, 0, 3);
        } else {
            cluster.start(&[0]);
        }
        start_with_peer(&mut cluster, 1, 0);
        start_with_peer(&mut cluster, 2, 1);
        if departs {
            cluster.depart(0);
        } else {
            cluster.crash(0);
        }
        create(&mut cluster, 2);
    }
}

#[test]
fn a_list_that_was_taken_over_follows_the_restarts_of_its_nodes() {
    let mut cluster = CreationCluster::new(4, &list(&[0, 1, 2]), None);
    cluster.start(&[0, 1, 2]);
    start_with_peer(&mut cluster, 3, 0);
    for node in 0..3 {
        cluster.start(&[node]);
        cluster.run(12.0);
    }
    create(&mut cluster, 3);
}

#[test]
fn a_node_with_a_disk_restarts_after_its_contact_has_left() {
    for has_list in [false, true] {
        let mut cluster = CreationCluster::new(4, &[], None);
        let running: &[usize] = if has_list { &[1, 2, 3] } else { &[1, 2] };
        if has_list {
            cluster.nodes[3].config.has_disk = true;
            cluster.start(&[3]);
            start_with_peer(&mut cluster, 0, 3);
        } else {
            cluster.start(&[0]);
        }
        cluster.nodes[1].config.has_disk = true;
        (1..3).for_each(|node| start_with_peer(&mut cluster, node, 0));
        cluster.depart(0);
        cluster.run(10.0);
        join(&mut cluster, 1, running);
        cluster.run(10.0);
        create(&mut cluster, 1);
    }
}

#[test]
fn a_new_node_takes_a_seat_before_the_crashed_nodes_are_silent() {
    let mut cluster = unlisted(6, None);
    for node in 0..3 {
        cluster.crash(node);
        cluster.run(10.0);
    }
    create(&mut cluster, 3);
    cluster.start_searching(&[6]);
    cluster.learn(6, &[0, 1, 2, 3, 4, 5]);
    cluster.queue(6, Input::Searched);
    cluster.run(1.0);
    cluster.partition(&[6], &[3, 4, 5]);
    assert_waits(&mut cluster, 6, 30.0);
}

#[test]
fn an_old_node_that_has_missed_the_departure_of_its_seats_follows_the_survivor() {
    let mut cluster = unlisted(4, None);
    cluster.partition(&[0], &[1, 2, 3]);
    cluster.run(10.0);
    for node in [1, 2] {
        let (id, incarnation) = (cluster.id(node), cluster.nodes[node].config.incarnation);
        cluster.crash(node);
        for other in [2, 3].into_iter().filter(|it| *it > node) {
            cluster.queue(other, Input::Catalog(vec![(id, None)]));
            cluster.queue(other, Input::Departed(id, incarnation));
        }
        cluster.run(10.0);
    }
    cluster.held_links.clear();
    cluster.run(5.0);
    create(&mut cluster, 0);
}

#[test]
fn a_former_seat_forgets_the_voters() {
    let mut cluster = unlisted(5, None);
    cluster.partition(&[2], &[0, 1, 3, 4]);
    cluster.run(10.0);
    create(&mut cluster, 4);
    cluster.held_links.clear();
    cluster.run(10.0);
    // Only the current seats see that the voter has a successor.
    join(&mut cluster, 4, &[0, 1, 2, 3]);
    cluster.open(4, Claim::None);
    cluster.run(100.0);
    cluster.depart(0);
    cluster.run(10.0);
    create(&mut cluster, 4);
}
