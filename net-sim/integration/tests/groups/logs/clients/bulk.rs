//! Clients that transfer much data over a slow path.

use futures_util::future::{join, join_all, try_join_all};
use smalti_core::collections::{Map, MapWriter, Watch};
use smalti_core::leases::Leases;
use smalti_core::logs::Log;
use smalti_core::primitives::Bytes;
use smalti_core::select;
use smalti_sim::faults::LinkFaults;
use smalti_sim::{sleep, timeout};
use tokio::sync::Mutex;

use super::super::cluster::{LogCluster, MEMBERS, OUTSIDER, run};
use super::super::{SECOND, durable, in_memory, until};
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

/// Opens the map on the three members, and waits until all of them vote.
async fn open_blobs(cluster: &LogCluster) -> [MapWriter<u32, Bytes>; 3] {
    let open = async |node| {
        let map = Blobs::builder(&node, MAP)
            .with_config(in_memory())
            .online_writer()
            .await
            .expect("the map should open");
        until(|| map.status().voters.len() == 3).await;
        map
    };
    cluster.on_each(MEMBERS, open).await
}

#[test]
fn a_write_does_not_restart_a_large_read() {
    run(3, async |cluster| {
        let maps = open_blobs(cluster).await;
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

/// Repeats `short` until `large` completes, and checks that it never takes a second.
async fn assert_not_delayed<T>(
    cluster: &LogCluster,
    large: impl Future<Output = T>,
    short: impl AsyncFn(),
) -> T {
    let repeat = async {
        loop {
            sleep(SECOND / 2).await;
            let began = cluster.now();
            let is_done = timeout(SECOND, short()).await.is_some();
            assert!(is_done, "a short request at {began:?} is delayed");
        }
    };
    select! {
        never = repeat => never,
        output = large => output,
    }
}

#[test]
fn short_reads_wait_neither_for_large_writes_nor_for_large_results() {
    run(1, async |cluster| {
        let member = cluster.node("a");
        let map = Blobs::builder(&member, MAP)
            .with_config(in_memory())
            .online_writer()
            .await?;
        limit_bandwidth(cluster, &["a"]);
        let node = cluster.node(OUTSIDER);
        let client = Blobs::builder(&node, MAP).client().await?;
        let short = async || assert_eq!(client.get(&100).await, Ok(None));
        let writes = try_join_all((0..6).map(|key| client.insert(key, blob(600_000))));
        assert_not_delayed(cluster, writes, short).await?;

        // These are more results than streams, and more bytes than the connection's send window.
        let reads = try_join_all([0, 1, 2, 3, 4, 5].iter().map(|key| client.get(key)));
        let read = assert_not_delayed(cluster, reads, short).await?;
        assert_eq!(read, vec![Some(blob(600_000)); 6]);

        let mut watch = client.watch(map.version());
        map.insert(6, blob(2_000_000)).await?;
        let changed = assert_not_delayed(cluster, watch.next(), short).await;
        assert_eq!(changed.unwrap()?.changes.len(), 1);

        // The streams of cancelled reads remain usable, also on the member's own node.
        let local = Blobs::builder(&member, MAP).client().await?;
        for client in [&client, &local] {
            for _ in 0..5 {
                timeout(SECOND / 10, client.get(&6)).await;
            }
            assert_eq!(client.get(&0).await?, Some(blob(600_000)));
        }
        Ok(())
    });
}

#[test]
pub(in super::super) fn a_short_message_does_not_wait_for_the_turns_of_large_ones() {
    run(1, async |cluster| {
        let member = cluster.node("a");
        let log = Log::<Bytes>::builder(&member, "blobs")
            .with_config(in_memory())
            .online_writer()
            .await?;
        log.append(blob(1)).await?;
        log.append(blob(400_000)).await?;
        limit_bandwidth(cluster, &["a"]);
        let node = cluster.node(OUTSIDER);
        let client = Log::<Bytes>::builder(&node, "blobs").client().await?;
        let short = async || assert_eq!(client.read(0).await.unwrap(), blob(1));
        let reads = try_join_all((0..10).map(|_| client.read(1)));
        let read = assert_not_delayed(cluster, reads, short).await?;
        assert_eq!(read, vec![blob(400_000); 10]);
        Ok(())
    });
}

#[test]
fn a_short_message_does_not_wait_for_the_disk_reads_of_large_ones() {
    run(1, async |cluster| {
        let member = cluster.node("a");
        let node = cluster.node(OUTSIDER);
        let builder = |node| Log::<Bytes>::builder(node, "blobs").with_config(durable());
        let log = builder(&member).online_writer().await?;
        log.append(blob(1)).await?;
        for _ in 0..160 {
            log.append(blob(100_000)).await?;
        }
        limit_bandwidth(cluster, &["a"]);
        // Each access takes 1 to 10 ms, as on a hard disk.
        cluster.control().disk("a").slow_down(100);
        let client = builder(&node).client().await?;
        let short = async || assert_eq!(client.read(0).await.unwrap(), blob(1));
        let reads = try_join_all((1..=160).map(|offset| client.read(offset)));
        let read = assert_not_delayed(cluster, reads, short).await?;
        assert_eq!(read, vec![blob(100_000); 160]);
        Ok(())
    });
}

#[test]
pub(in super::super) fn a_short_change_does_not_wait_for_long_ones() {
    run(1, async |cluster| {
        let member = cluster.node("a");
        let map = Blobs::builder(&member, MAP)
            .with_config(in_memory())
            .online_writer()
            .await?;
        limit_bandwidth(cluster, &["a"]);
        let node = cluster.node(OUTSIDER);
        let client = Blobs::builder(&node, MAP).client().await?;
        // These are more changes than streams.
        let mut long = Vec::from_iter((0..6).map(|key| client.watch_key(key, map.version())));
        let watch = Mutex::new(client.watch_key(100, map.version()));
        for key in 0..6 {
            map.insert(key, blob(600_000)).await?;
        }
        let short = async || {
            let written = map.insert(100, blob(1)).await.unwrap();
            let changed = watch.lock().await.next().await.unwrap().unwrap();
            assert_eq!(changed.version, written.version);
        };
        let changes = join_all(long.iter_mut().map(Watch::next));
        for changed in assert_not_delayed(cluster, changes, short).await {
            assert_eq!(changed.unwrap()?.changes.len(), 1);
        }
        Ok(())
    });
}

#[test]
pub(in super::super) fn a_change_that_waits_for_a_stream_survives_a_failover() {
    run(3, async |cluster| {
        let maps = open_blobs(cluster).await;
        limit_bandwidth(cluster, &MEMBERS);
        let node = cluster.node(OUTSIDER);
        let client = Blobs::builder(&node, MAP).client().await?;
        let since = maps[0].insert(100, blob(1)).await?.version;
        let mut watches = Vec::from_iter((0..12).map(|key| client.watch_key(key, since)));
        let changes = join_all(watches.iter_mut().map(Watch::next));
        let fail_over = async {
            for key in 0..12 {
                maps[0].insert(key, blob(600_000)).await.unwrap();
            }
            // The gateway reports its progress while the last changes wait.
            sleep(5 * SECOND).await;
            let gateway = MEMBERS[cluster.index_of(client.peer())];
            cluster.control().crash(gateway);
        };
        let (changes, ()) = join(timeout(60 * SECOND, changes), fail_over).await;
        for changed in changes.expect("no change is skipped") {
            assert_eq!(changed.unwrap()?.changes.len(), 1);
        }
        Ok(())
    });
}

#[test]
fn a_client_retains_its_lease_during_a_large_read_that_is_sent_once() {
    run(1, async |cluster| {
        let member = cluster.node("a");
        let node = cluster.node(OUTSIDER);
        let builder = |node| Leases::<u32, Bytes>::builder(node, "leases").with_config(durable());
        let leases = builder(&member).online_writer().await?;
        let _held = try_join_all((0..100).map(|key| leases.acquire(key, blob(50_000)))).await?;
        limit_bandwidth(cluster, &["a"]);
        let client = builder(&node).client().await?;
        let lease = client.acquire(100, Bytes::new()).await?;
        let before = cluster.control().bytes_sent("a");
        let short = async || assert!(client.get(&100).await.unwrap().is_some());
        let read = assert_not_delayed(cluster, client.range(..100, usize::MAX), short).await?;
        assert_eq!(read.len(), 100);
        assert!(lease.is_held());
        let sent = cluster.control().bytes_sent("a") - before;
        assert!(sent < 5_750_000, "the member has sent {sent} bytes");
        Ok(())
    });
}
