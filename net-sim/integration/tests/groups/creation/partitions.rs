//! Tests that at most one side of a partition has a group.

use std::time::Duration;

use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use smalti_core::leases::{Lease, Leases};
use smalti_core::{Error, Network};
use smalti_sim::{AppResult, sleep, timeout};

use super::cluster::{ABC, HOSTS, ManualCluster, NodeOptions, SECOND, SEED, soon, write};

/// Longer than every timeout of a node, including the expiry of catalog entries.
const PARTITION: Duration = Duration::from_secs(400);

/// A set of leases on three nodes, one of which holds a key.
struct HeldLock {
    lease: Lease<u32>,
    _members: Vec<Leases<u32>>,
}

impl HeldLock {
    async fn acquire(cluster: &ManualCluster, hosts: [&str; 3]) -> Result<Self, Error> {
        let mut members = Vec::new();
        for host in hosts {
            members.push(locks(&cluster.node(host)).await?);
        }
        for member in &members {
            soon(member.when().online()).await?;
        }
        Ok(Self {
            lease: members[0].lock(1).await?,
            _members: members,
        })
    }

    /// Checks that the partitioned `host` waits, and that it joins the holder after the repair.
    async fn assert_excludes(self, cluster: &ManualCluster, host: &str) -> AppResult {
        let rival = locks(&cluster.node(host)).await?;
        let online = timeout(PARTITION, rival.when().online()).await;
        assert!(online.is_none(), "{host} has created the group too");
        let reason = rival.status().waiting.ok_or("no reason is reported")?;
        assert!(
            reason.to_string().contains("`smalti group create`"),
            "{reason}"
        );

        cluster.control().repair_all();
        soon(rival.when().online()).await?;
        assert!(rival.try_lock(1).await?.is_none());
        assert!(self.lease.is_held());
        Ok(())
    }
}

async fn locks(node: &Network) -> Result<Leases<u32>, Error> {
    Leases::<u32>::builder(node, "locks").writer().await
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn a_side_with_the_bootstrap_peer_but_no_member_waits() {
    ManualCluster::run(1, async |cluster| {
        let options = cluster.start_seed().await;
        cluster.start(&HOSTS[..4], &options).await;
        let lock = HeldLock::acquire(cluster, ABC).await?;
        cluster.control().partition([SEED, "d"], ABC);
        lock.assert_excludes(cluster, "d").await
    });
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn a_node_that_is_partitioned_from_its_only_bootstrap_peer_waits() {
    ManualCluster::run(2, async |cluster| {
        let options = cluster.start_seed().await;
        cluster.start(&HOSTS[..4], &options).await;
        sleep(70 * SECOND).await;
        cluster.control().partition("d", [SEED, "a", "b", "c"]);
        let lock = HeldLock::acquire(cluster, ABC).await?;
        lock.assert_excludes(cluster, "d").await
    });
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn a_partitioned_node_without_a_list_waits() {
    ManualCluster::run(3, async |cluster| {
        cluster.start(&HOSTS[..5], &NodeOptions::default()).await;
        let lock = HeldLock::acquire(cluster, ABC).await?;
        sleep(5 * SECOND).await;
        cluster.control().partition("e", &HOSTS[..4]);
        lock.assert_excludes(cluster, "e").await
    });
}

/// The nodes have taken over the seats of their contact, so the side with two seats creates.
#[test]
#[ignore = "slow; runs in the long tier"]
fn a_minority_with_a_bootstrap_peer_without_a_stable_key_waits() {
    ManualCluster::run(4, async |cluster| {
        cluster.start(&["a"], &NodeOptions::default()).await;
        cluster.start(&HOSTS[1..5], &cluster.listing(&["a"])).await;
        sleep(10 * SECOND).await;
        cluster.control().partition(["a", "d"], ["b", "c", "e"]);
        let lock = HeldLock::acquire(cluster, ["b", "c", "e"]).await?;
        lock.assert_excludes(cluster, "d").await
    });
}

/// One of five nodes is partitioned from three others, and the fifth follows it within 8 s.
#[test]
#[ignore = "slow; runs in the long tier"]
fn at_most_one_side_of_a_spreading_partition_creates_a_group() {
    for seed in 0..12 {
        ManualCluster::run(seed, async move |cluster| {
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            let mut hosts = HOSTS[..5].to_vec();
            cluster.start(&hosts, &NodeOptions::default()).await;
            sleep(8 * SECOND).await;
            hosts.shuffle(&mut rng);
            let (small, large) = hosts.split_at(2);
            let is_one_way = rng.random_ratio(1, 3);
            for &host in small {
                if is_one_way {
                    cluster.control().partition_oneway(host, large);
                } else {
                    cluster.control().partition(host, large);
                }
                sleep(rng.random_range(Duration::ZERO..8 * SECOND)).await;
            }
            sleep(15 * SECOND).await;
            let one = cluster.open(small[1], "map").await?;
            let other = cluster.open(large[0], "map").await?;
            sleep(15 * SECOND).await;
            assert!(!(one.status().is_online && other.status().is_online));

            cluster.control().repair_all();
            write(&one, "one").await?;
            write(&other, "other").await?;
            assert_eq!(one.strong().await?.len(), 2);
            Ok(())
        });
    }
}
