//! Convergence tests with many nodes.

use smalti_base::id::Tag;
use smalti_base::time::{Duration, Instant, WallTime};

use super::super::*;
use super::harness::TestNetwork;

fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

/// Creates a network in which all nodes start simultaneously and bootstrap from the first node.
fn started(seed: u64, size: usize) -> TestNetwork {
    let mut net = TestNetwork::new(seed, size);
    for index in 0..size {
        net.start(index, (index > 0).then_some(0));
    }
    net
}

fn converged(seed: u64, size: usize) -> TestNetwork {
    let mut net = started(seed, size);
    assert!(
        net.run_until(Instant::ZERO + secs(10), TestNetwork::has_converged),
        "{size} nodes"
    );
    net
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn nodes_that_start_together_find_each_other() {
    for (size, within) in [(2, 1), (3, 1), (8, 2), (64, 4)] {
        for seed in 0..5 {
            let mut net = started(seed, size);
            let end = Instant::ZERO + secs(within);
            assert!(
                net.run_until(end, TestNetwork::has_converged),
                "{size} nodes, seed {seed}"
            );
            assert!(
                net.run_until(end + secs(20), TestNetwork::is_connected),
                "{size} nodes, seed {seed}"
            );
        }
    }
}

#[test]
fn change_reaches_all_nodes_within_a_second() {
    let mut net = converged(1, 32);
    net.run(secs(20));
    let at = net.now;
    let tags = vec![Tag::from("new")];
    net.request(7, 1, Command::Local(LocalChange::AddTags(tags)));
    assert!(!net.has_converged());
    assert!(net.run_until(at + secs(1), TestNetwork::has_converged));
    assert_eq!(net.nodes[&net.ids[7]].done[&1], Ok(()));
}

#[test]
fn departure_reaches_all_nodes_within_a_second() {
    let mut net = converged(2, 16);
    net.run(secs(20));
    let left = net.ids[5];
    let at = net.now;
    net.request(5, 1, Command::Leave);
    assert!(net.nodes[&left].has_left);
    assert_eq!(net.nodes[&left].done[&1], Ok(()));
    assert!(net.run_until(at + secs(1), TestNetwork::has_converged));
    for index in (0..16).filter(|index| *index != 5) {
        let departures = net
            .events(index)
            .iter()
            .filter(|event| **event == Event::PeerDeparted(left));
        assert_eq!(departures.count(), 1, "node {index}");
    }
    assert!(net.run_until(net.now + secs(10), TestNetwork::is_connected));
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn crashed_node_is_purged_everywhere_and_does_not_reappear() {
    let mut net = converged(3, 16);
    net.run(secs(20));
    net.crash(5);
    let at = net.now;
    net.run(secs(250));
    assert!(
        !net.has_converged(),
        "an unresponsive peer remains until purge_after"
    );
    assert!(net.run_until(at + secs(305), TestNetwork::has_converged));
    let events = |net: &TestNetwork| {
        (0..16)
            .filter(|i| *i != 5)
            .map(|i| net.events(i).len())
            .sum::<usize>()
    };
    let before = events(&net);
    net.run(secs(400));
    assert!(net.has_converged());
    assert_eq!(events(&net), before, "the purged peer reappeared");
}

#[test]
fn node_that_missed_a_departure_does_not_resurrect_the_peer() {
    let mut net = converged(4, 12);
    net.run(secs(20));
    // Node 11 is partitioned while node 5 leaves.
    for other in 0..11 {
        net.set_pair_partitioned(11, other, true);
    }
    net.run(secs(5));
    net.request(5, 1, Command::Leave);
    net.run(secs(60));
    let left = net.ids[5];
    assert!(
        net.machine(11).catalog().get(&left).is_some(),
        "node 11 has missed the departure"
    );
    let events = |net: &TestNetwork| {
        (0..11)
            .filter(|i| *i != 5)
            .map(|i| net.events(i).len())
            .sum::<usize>()
    };
    let before = events(&net);
    for other in 0..11 {
        net.set_pair_partitioned(11, other, false);
    }
    assert!(net.run_until(net.now + secs(60), TestNetwork::has_converged));
    net.run(secs(400));
    assert!(net.has_converged());
    assert_eq!(
        events(&net),
        before,
        "the departed peer was discovered again"
    );
}

#[test]
fn a_restart_under_an_earlier_clock_is_not_ignored() {
    let mut net = converged(5, 8);
    let before = net.machine(5).local().version();
    net.crash(5);
    net.run(secs(2));
    let config = Config {
        bootstrap: vec![net.address(0).into()],
        ..Config::default()
    };
    let wall = WallTime::from_micros(net.wall().as_micros() - 9_000_000);
    assert!(wall.as_micros() < before.run);
    net.start_with(5, config, wall);
    assert!(net.run_until(net.now + secs(2), TestNetwork::has_converged));
    assert!(net.machine(5).local().version() > before);
}

#[test]
fn a_restart_after_leaving_is_a_discovery() {
    let mut net = converged(6, 8);
    net.request(5, 1, Command::Leave);
    net.run(secs(2));
    net.crash(5);
    net.start(5, Some(0));
    assert!(net.run_until(net.now + secs(5), TestNetwork::has_converged));
}

#[test]
fn restarted_bootstrap_peer_is_found_within_seconds() {
    // The peer restarts either before or long after its entry is purged.
    for (seed, downtime) in [(1, 10), (2, 60), (3, 200), (4, 1_000)] {
        let mut net = converged(seed, 8);
        net.run(secs(30));
        net.crash(0);
        net.run(secs(downtime));
        // The restarted node has no bootstrap peer.
        net.start(0, None);
        let end = net.now + secs(5);
        assert!(
            net.run_until(end, TestNetwork::has_converged),
            "{downtime} s"
        );
    }
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn network_converges_after_a_partition() {
    // The partition is either shorter than `purge_after`, or so long that each side purges the
    // other.
    for (seed, partition_secs) in [(1, 30), (2, 120), (3, 700), (4, 700)] {
        let mut net = converged(seed, 24);
        net.run(secs(20));
        net.set_partition(12, true);
        net.run(secs(partition_secs));
        if partition_secs > 300 {
            assert_eq!(net.machine(0).catalog().peers_count(), 11);
        }
        net.set_partition(12, false);
        let tags = vec![Tag::from("since")];
        net.request(20, 1, Command::Local(LocalChange::AddTags(tags)));
        let end = net.now + secs(120);
        assert!(
            net.run_until(end, TestNetwork::has_converged),
            "seed {seed}"
        );
        assert!(net.run_until(end, TestNetwork::is_connected), "seed {seed}");
    }
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn partition_heals_without_a_common_bootstrap_peer() {
    let mut net = TestNetwork::new(12, 16);
    for index in 0..16 {
        let bootstrap = [0, 8]
            .into_iter()
            .find(|first| index > *first && index < first + 8);
        net.start(index, bootstrap);
    }
    net.run(secs(5));
    let peers = vec![net.address(0)];
    net.request(8, 1, Command::Dial(peers));
    assert!(net.run_until(net.now + secs(30), TestNetwork::has_converged));
    net.run(secs(60));
    net.set_partition(8, true);
    net.run(secs(700));
    assert_eq!(net.machine(3).catalog().peers_count(), 7);
    net.set_partition(8, false);
    assert!(net.run_until(net.now + secs(120), TestNetwork::has_converged));
}

#[test]
fn inserted_entry_is_dialled() {
    let entry = |net: &TestNetwork, index| {
        let network = smalti_base::id::NetworkId::from("test");
        Command::Insert(PeerEntry::new(network, net.address(index)))
    };
    let mut net = TestNetwork::new(13, 2);
    net.start(0, None);
    net.start(1, None);
    net.request(0, 1, entry(&net, 1));
    assert!(net.run_until(Instant::ZERO + secs(2), TestNetwork::has_converged));

    // Two disjoint networks merge.
    let mut net = TestNetwork::new(14, 16);
    for index in 0..16 {
        net.start(index, (index % 8 > 0).then_some(index / 8 * 8));
    }
    net.run(secs(20));
    assert!(!net.has_converged());
    net.request(3, 1, entry(&net, 12));
    assert!(net.run_until(net.now + secs(30), TestNetwork::has_converged));
}

#[test]
fn departure_immediately_after_joining_is_delivered() {
    const MILLISECOND: Duration = Duration::from_millis(1);
    for seed in 0..smalti_base::by_tier(14, 600) {
        let size = 2 + seed as usize % 14;
        let mut net = TestNetwork::new(seed, size + 1);
        for index in 0..size {
            net.start(index, (index > 0).then_some(0));
        }
        // The node joins either a converged network or one that is still starting.
        if seed % 4 > 0 {
            net.run(secs(10));
        }
        net.start(size, Some(seed as usize % size));
        let id = net.ids[size];
        let is_known =
            |net: &TestNetwork| (0..size).any(|i| net.machine(i).catalog().get(&id).is_some());
        while !is_known(&net) {
            net.run(MILLISECOND);
        }
        net.run(MILLISECOND * (seed as u32 * 7 % 300));
        net.request(size, 1, Command::Leave);
        assert!(
            net.run_until(net.now + secs(3), |net| !is_known(net)),
            "seed {seed}: one of {size} nodes missed the departure"
        );
    }
}

#[test]
fn two_cliques_with_full_views_find_each_other() {
    // Twelve nodes form two cliques, with no link between them.
    let mut net = TestNetwork::new(7, 12);
    net.set_partition(6, true);
    for index in 0..12 {
        net.start(index, Some(if index < 6 { 0 } else { 6 }));
    }
    net.run(secs(20));
    for index in 0..12 {
        assert_eq!(net.machine(index).neighbours().len(), 5);
    }
    net.set_partition(6, false);
    let entry = net.machine(0).local().clone();
    net.request(7, 1, Command::Feed(entry));
    assert!(net.run_until(net.now + secs(60), TestNetwork::has_converged));
    assert!(net.run_until(net.now + secs(60), TestNetwork::is_connected));
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn failed_links_are_replaced() {
    let mut net = converged(8, 32);
    for round in 0..50 {
        let index = round * 7 % 32;
        let id = net.ids[index];
        for neighbour in net.machine(index).neighbours().to_vec() {
            net.break_link(id, neighbour);
        }
        let tags = vec![Tag::from(round.to_string())];
        net.request(
            index,
            round as u64,
            Command::Local(LocalChange::AddTags(tags)),
        );
        net.run(Duration::from_millis(700));
    }
    assert!(net.run_until(net.now + secs(3), TestNetwork::has_converged));
    assert!(net.run_until(net.now + secs(3), TestNetwork::is_connected));
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn overlay_stays_connected_after_mass_crashes() {
    for seed in 0..5 {
        let mut net = converged(seed, 40);
        net.run(secs(30));
        (1..20).for_each(|index| net.crash(index));
        assert!(
            net.run_until(net.now + secs(40), TestNetwork::is_connected),
            "seed {seed}"
        );
        assert!(
            net.run_until(net.now + secs(310), TestNetwork::has_converged),
            "seed {seed}"
        );
    }
}

#[test]
fn duplicate_key_is_reported_without_an_announcement_storm() {
    let mut net = TestNetwork::new(9, 4);
    for index in 0..3 {
        net.start(index, (index > 0).then_some(0));
    }
    net.run(secs(20));
    // Impersonate a second node with the key of node 1 by feeding entries to node 2.
    let key = smalti_base::id::SecretKey::from("node 1");
    let mut fed = 0;
    for round in 0..120 {
        let version = net.machine(2).catalog().get(&net.ids[1]).unwrap().version();
        let mut entry = PeerEntry::new(smalti_base::id::NetworkId::from("test"), net.address(3));
        entry.id = net.ids[1];
        entry.version = version.next();
        entry.updated_at = net.wall();
        let entry = VerifiedEntry::sign(entry, &key).unwrap();
        net.request(2, round, Command::Feed(entry));
        fed += 1;
        net.run(secs(1));
    }
    let is_report = |event: &&Event| matches!(event, Event::DuplicateIdentity { .. });
    let reports = net.events(1).iter().filter(is_report).count();
    assert!((1..=3).contains(&reports), "{reports} reports");
    let raised = net.machine(1).local().version().sequence;
    assert!(
        raised < fed + 40,
        "sequence {raised} after {fed} foreign entries"
    );
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn same_seed_same_run() {
    let run = |seed| {
        let mut net = converged(seed, 24);
        net.run(secs(60));
        let neighbours: Vec<_> = (0..24)
            .map(|i| net.machine(i).neighbours().to_vec())
            .collect();
        (net.steps, neighbours)
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1), run(2));
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn announcement_cost_is_bounded_by_size_and_fan_out() {
    let mut net = converged(10, 150);
    net.check = false;
    net.run(secs(20));
    let announced = |net: &TestNetwork| {
        let versions = net
            .nodes
            .values()
            .map(|node| node.machine.local().version().sequence);
        versions.sum::<u64>() as usize
    };
    let before = announced(&net);
    net.gossip_bytes = Some(Default::default());
    net.run(secs(60));
    let count = announced(&net) - before;
    let bytes = net.gossip_bytes.take().unwrap();
    let bound = 3 * net.machine(0).local().wire_len() * 5;
    for (id, bytes) in bytes {
        let each = bytes / count;
        assert!(
            each < bound,
            "{id:?} sent {each} bytes for an announcement; {bound} are allowed"
        );
    }
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn anti_entropy_traffic_is_bounded() {
    let mut net = converged(11, 100);
    net.check = false;
    net.run(secs(20));
    net.sync_bytes = Some(0);
    net.run(secs(150));
    // In 150 s, each of the 100 nodes performs ten syncs, so there are 1,000 in total. A few
    // announcements are in flight during these syncs.
    let each = net.sync_bytes.unwrap() / 1_000;
    assert!(each < 4_000, "{each} bytes per sync");
}

#[test]
fn catalogs_converge_after_random_churn() {
    use rand::{RngExt, SeedableRng};
    for seed in 0..smalti_base::by_tier(1, 12) {
        let size = 4 + 2 * seed as usize;
        let mut net = started(seed, size);
        let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(seed);
        for round in 0..80 {
            let a = rng.random_range(1..size as u64) as usize;
            let b = rng.random_range(0..size as u64) as usize;
            match rng.random_range(0..8u64) {
                0 if net.nodes.contains_key(&net.ids[a]) => net.crash(a),
                0 | 1 if !net.nodes.contains_key(&net.ids[a]) => net.start(a, Some(0)),
                2 => net.request(a, round, Command::Leave),
                3 | 4 if a != b => net.set_pair_partitioned(a, b, round % 2 == 0),
                5 => net.break_link(net.ids[a], net.ids[b]),
                6 => net.set_partition(1 + b.min(size - 2), true),
                7 => net.set_partition(1 + b.min(size - 2), false),
                _ => {
                    let tags = vec![Tag::from(round.to_string())];
                    net.request(a, round, Command::Local(LocalChange::AddTags(tags)));
                }
            }
            net.run(Duration::from_millis(rng.random_range(0..8_000)));
        }
        for a in 0..size {
            for b in 0..a {
                net.set_pair_partitioned(a, b, false);
            }
        }
        let end = net.now + secs(360);
        assert!(
            net.run_until(end, TestNetwork::has_converged),
            "seed {seed} does not converge"
        );
        assert!(
            net.run_until(end, TestNetwork::is_connected),
            "seed {seed} is not connected"
        );
        let events = |net: &TestNetwork| {
            net.nodes
                .values()
                .map(|node| node.events.len())
                .sum::<usize>()
        };
        net.run(end.since(net.now));
        let before = events(&net);
        net.run(secs(400));
        assert!(net.has_converged(), "seed {seed} does not stay converged");
        assert_eq!(events(&net), before, "seed {seed}: membership changed");
    }
}
