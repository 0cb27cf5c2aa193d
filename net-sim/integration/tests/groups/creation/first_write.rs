//! Tests the first write to a group that several writers open together.

use std::time::Duration;

use futures_util::future::{select_all, try_join_all};
use smalti_core::Error;
use smalti_sim::sleep;

use super::cluster::{ABC, HostMap, KeySource, ManualCluster, NodeOptions, SECOND, soon, write};

/// The first acknowledged write to a new map.
struct FirstWrite {
    maps: Vec<HostMap>,
    /// The index of the writer in `maps`.
    writer: usize,
    /// The time since the map was opened.
    latency: Duration,
}

impl FirstWrite {
    /// Starts the `hosts`, which then open a map simultaneously, and write their names to it.
    async fn race(
        cluster: &ManualCluster,
        hosts: &[&'static str],
        key: KeySource,
    ) -> Result<Self, Error> {
        let options = NodeOptions {
            key,
            ..cluster.start_seed().await
        };
        cluster.start(hosts, &options).await;
        // A node connects to its bootstrap peer for its first group. If only some had that link,
        // they would create the map before the requests of the others arrive.
        let _earlier = cluster.share(hosts, "earlier").await?;
        sleep(SECOND).await;
        let start = cluster.control().elapsed();
        let maps = try_join_all(hosts.iter().map(|host| cluster.open(host, "map"))).await?;
        let writes = maps.iter().zip(hosts);
        let (result, writer, _) =
            select_all(writes.map(|(map, it)| Box::pin(write(map, it)))).await;
        result?;
        let latency = cluster.control().elapsed().saturating_sub(start);
        Ok(Self {
            maps,
            writer,
            latency,
        })
    }
}

#[test]
fn the_first_write_survives_the_loss_of_its_node() {
    for key in [KeySource::Generated, KeySource::DataDirectory] {
        ManualCluster::run(1, async move |cluster| {
            let mut first = FirstWrite::race(cluster, &ABC, key).await?;
            let host = ABC[first.writer];
            cluster.kill(&[host]).await;
            first.maps.remove(first.writer);
            sleep(10 * SECOND).await;
            for map in &first.maps {
                assert!(soon(map.strong()).await?.get(host).is_some());
                assert_eq!(map.status().generation_changes, 0);
            }
            Ok(())
        });
    }
}

#[test]
fn an_unreachable_writer_does_not_prevent_the_first_write() {
    ManualCluster::run(1, async |cluster| {
        let options = cluster.start_seed().await;
        cluster.start(&["a", "b"], &options).await;
        let _earlier = cluster.share(&["a"], "earlier").await?;
        cluster.control().partition("a", "b");
        let maps = try_join_all(["a", "b"].map(|host| cluster.open(host, "map"))).await?;
        let writes = maps.iter().map(|map| Box::pin(write(map, "key")));
        select_all(writes).await.0?;
        Ok(())
    });
}

#[test]
fn the_first_write_waits_for_no_timeout() {
    for count in 1..=3 {
        ManualCluster::run(1, async move |cluster| {
            let first = FirstWrite::race(cluster, &ABC[..count], KeySource::Generated).await?;
            // The shortest timeout of the wait is two election timeouts.
            assert!(first.latency < 4 * SECOND, "{count}: {:?}", first.latency);
            Ok(())
        });
    }
}
