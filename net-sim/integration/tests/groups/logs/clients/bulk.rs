//! Clients that transfer much data over a slow path.

use futures_util::future::join;
use smalti_core::collections::Map;
use smalti_core::primitives::Bytes;
use smalti_sim::faults::LinkFaults;
use smalti_sim::sleep;

use super::super::cluster::{LogCluster, MEMBERS, OUTSIDER, run};
use super::super::{SECOND, until};
use super::MAP;

type Blobs = Map<u32, Bytes>;

/// The bandwidth of the client's paths in bytes per second, which is 2 Mbit/s.
const BANDWIDTH: u64 = 250_000;

fn blob(len: usize) -> Bytes {
    Bytes::from(vec![1; len])
}

fn limit_bandwidth(cluster: &LogCluster, members: &[&str]) {
    let slow = LinkFaults::constant(SECOND / 60).with_bandwidth(BANDWIDTH);
    cluster.control().path(members, OUTSIDER, slow);
    cluster.control().path(OUTSIDER, members, slow);
}

#[test]
fn a_write_does_not_restart_a_large_read() {
    run(3, async |cluster| {
        let open = async |node| {
            let map = Blobs::builder(&node, MAP).online_writer().await.unwrap();
            until(|| map.status().voters.len() == 3).await;
            map
        };
        let maps = cluster.on_each(MEMBERS, open).await;
        for key in 0..20 {
            maps[0].insert(key, blob(125_000)).await?;
        }
        limit_bandwidth(cluster, &MEMBERS);
        let node = cluster.node(OUTSIDER);
        let client = Blobs::builder(&node, MAP).client().await?;
        if client.peer() == client.leader() {
            let leader = &maps[cluster.index_of(client.leader())];
            leader.transfer_leadership(None).await?;
            sleep(SECOND).await;
        }
        let began = cluster.now();
        let write = async {
            sleep(6 * SECOND).await;
            client.insert(100, Bytes::new()).await
        };
        let (read, written) = join(client.range(.., usize::MAX), write).await;
        written?;
        assert_eq!(read?.len(), 20);
        assert!(
            cluster.now() - began < 13 * SECOND,
            "the read has restarted"
        );
        until(|| client.peer() == client.leader()).await;
        Ok(())
    });
}
