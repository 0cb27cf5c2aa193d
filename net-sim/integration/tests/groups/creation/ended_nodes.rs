//! Tests that nodes create groups without an operator after other nodes have ended.

use std::time::Duration;

use smalti_core::collections::Map;
use smalti_sim::sleep;

use super::cluster::{ABC, HOSTS, ManualCluster, NodeOptions, SECOND, SEED, soon, until, write};

#[test]
#[ignore = "slow; runs in the long tier"]
fn seats_that_are_killed_one_at_a_time_are_replaced() {
    ManualCluster::run(1, async |cluster| {
        cluster.start(&ABC, &NodeOptions::unnamed()).await;
        for hosts in HOSTS[..7].windows(4) {
            sleep(12 * SECOND).await;
            cluster.kill(&hosts[..1]).await;
            cluster.start(&hosts[3..], &NodeOptions::unnamed()).await;
            cluster.share(&hosts[2..3], hosts[0]).await?;
        }
        Ok(())
    });
}

#[test]
fn seats_that_are_killed_together_are_replaced_by_their_successors() {
    ManualCluster::run(2, async |cluster| {
        cluster.start(&ABC, &NodeOptions::default()).await;
        sleep(6 * SECOND).await;
        cluster.kill(&["a", "b"]).await;
        cluster.start(&["a", "b"], &NodeOptions::default()).await;
        cluster.share(&ABC, "map").await?;
        Ok(())
    });
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn all_seats_may_shut_down_together() {
    ManualCluster::run(3, async |cluster| {
        cluster.start(&HOSTS[..5], &NodeOptions::default()).await;
        sleep(6 * SECOND).await;
        cluster.stop(&ABC).await;
        cluster.share(&["d", "e"], "map").await?;
        Ok(())
    });
}

#[test]
fn the_younger_of_two_nodes_may_be_killed() {
    ManualCluster::run(4, async |cluster| {
        cluster.start(&["a", "b"], &NodeOptions::default()).await;
        sleep(6 * SECOND).await;
        cluster.kill(&["b"]).await;
        cluster.share(&["a"], "map").await?;
        Ok(())
    });
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn a_bootstrap_peer_without_a_stable_key_may_leave_or_crash() {
    #[derive(Clone, Copy, PartialEq)]
    enum Contact {
        Leaves,
        Crashes,
        ListsSeedAndCrashes,
    }

    for contact in [
        Contact::Leaves,
        Contact::Crashes,
        Contact::ListsSeedAndCrashes,
    ] {
        ManualCluster::run(5, async move |cluster| {
            let options = match contact {
                Contact::ListsSeedAndCrashes => cluster.start_seed().await,
                Contact::Leaves | Contact::Crashes => NodeOptions::default(),
            };
            cluster.start(&["a"], &options).await;
            cluster.start(&["b"], &cluster.listing(&["a"])).await;
            cluster.start(&["c"], &cluster.listing(&["b"])).await;
            sleep(8 * SECOND).await;
            if contact == Contact::Leaves {
                cluster.stop(&["a"]).await;
            } else {
                cluster.kill(&["a"]).await;
            }
            cluster.share(&["b", "c"], "map").await?;
            Ok(())
        });
    }
}

/// The bootstrap peer has stored the voters, but not when it last heard from them.
#[test]
#[ignore = "slow; runs in the long tier"]
fn members_may_restart_before_their_bootstrap_peer_after_a_power_failure() {
    ManualCluster::run(6, async |cluster| {
        let options = cluster.start_seed().await;
        cluster.start(&ABC, &options).await;
        let _old = cluster.share(&ABC, "map").await?;
        sleep(5 * SECOND).await;
        cluster.kill(&["a", "b", "c", SEED]).await;
        cluster.start(&ABC, &options).await;
        let mut maps = Vec::new();
        for host in ABC {
            maps.push(cluster.open(host, "map").await?);
        }
        sleep(5 * SECOND).await;
        cluster.start_seed().await;
        write(&maps[0], "new").await?;
        assert_eq!(maps[0].len(), 1);
        Ok(())
    });
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn a_killed_reader_and_a_replaced_voter_are_forgotten() {
    ManualCluster::run(7, async |cluster| {
        let options = cluster.start_seed().await;
        cluster.start(&HOSTS[..6], &options).await;
        let _writers = cluster.share(&HOSTS[..4], "map").await?;
        let node = cluster.node("e");
        let _reader = soon(Map::<String, ()>::builder(&node, "map").online_reader()).await?;
        sleep(5 * SECOND).await;
        cluster.kill(&["a", "e"]).await;
        sleep(70 * SECOND).await;
        for host in ["b", "c", "d"] {
            cluster.stop(&[host]).await;
        }
        let maps = cluster.share(&["f"], "map").await?;
        assert_eq!(maps[0].len(), 1);
        Ok(())
    });
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn the_last_writer_leaves_its_state_to_a_reader_that_has_no_data_yet() {
    ManualCluster::run(8, async |cluster| {
        let options = cluster.start_seed().await;
        cluster.start(&ABC, &options).await;
        let writers = cluster.share(&["a"], "map").await?;
        cluster.control().slow_node("b", Duration::from_millis(10));
        let node = cluster.node("b");
        let reader = Map::<String, ()>::builder(&node, "map").reader().await?;
        until(|| writers[0].status().replicas == 2).await;
        assert_eq!(reader.len(), 0, "the reader should lag");
        cluster.stop(&["a"]).await;
        let maps = cluster.share(&["c"], "map").await?;
        assert_eq!(maps[0].get("a"), Some(()));
        Ok(())
    });
}
