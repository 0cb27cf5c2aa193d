//! Tests of the time at which a new node trusts its catalog.

use smalti_base::time::Duration;
use smalti_base::{Mutant, assert_noticed};

use super::super::*;
use super::harness::TestNetwork;

/// The number of nodes that are already running. A sync of their entries takes several turns.
const OLD: usize = 20;

fn sync_state(network: &TestNetwork, index: usize) -> SyncState {
    let node = &network.nodes[&network.ids[index]];
    node.machine.catalog().sync_state()
}

/// Starts a node whose bootstrap peers are `newcomers` nodes that start with it, and an old node.
fn assert_lists_old_nodes(newcomers: usize, config: Config) {
    let last = OLD + newcomers;
    let mut network = TestNetwork::new(1, last + 1);
    for index in 0..OLD {
        network.start(index, Some(0));
    }
    network.run(Duration::from_secs(11));
    (OLD..last).for_each(|index| network.start(index, None));
    let bootstrap = (OLD..last).chain([0]);
    let config = Config {
        bootstrap: Vec::from_iter(bootstrap.map(|index| network.address(index).into())),
        ..config
    };
    network.start_with(last, config, network.wall());

    let deadline = network.now + Duration::from_secs(2);
    while sync_state(&network, last) != SyncState::Synced {
        assert!(network.now < deadline, "the first sync is late");
        network.run(Duration::from_millis(1));
    }
    let catalog = network.nodes[&network.ids[last]].machine.catalog();
    assert!(
        network.ids[..OLD]
            .iter()
            .all(|id| catalog.get(id).is_some()),
        "a synced catalog lists the older nodes"
    );
}

#[test]
fn a_sync_with_a_newcomer_waits_for_the_sync_with_an_older_node() {
    assert_lists_old_nodes(1, Config::default());
    // The old node is not among the first concurrent dials.
    assert_lists_old_nodes(4, Config::default());
    assert_noticed(
        &[(
            Mutant::NewcomerTrusted,
            |config| assert_lists_old_nodes(4, config),
            "a synced catalog lists the older nodes",
        )],
        |mutant| Config {
            mutant: Some(mutant),
            ..Config::default()
        },
    );
}

#[test]
fn nodes_that_start_together_do_not_wait_for_each_other() {
    let mut network = TestNetwork::new(1, 3);
    let bootstrap = Vec::from_iter((0..3).map(|index| network.address(index).into()));
    for index in 0..3 {
        let config = Config {
            bootstrap: bootstrap.clone(),
            ..Config::default()
        };
        network.start_with(index, config, network.wall());
    }
    network.run(Duration::from_millis(300));
    for index in 0..3 {
        assert_eq!(sync_state(&network, index), SyncState::Synced);
    }
}
