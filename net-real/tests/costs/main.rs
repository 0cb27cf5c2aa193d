//! Bounds the allocations, packets, syncs and wakeups of each operation.
//!
//! The nodes use QUIC on loopback and the write-ahead log. They share one thread and a paused
//! clock, so the counts do not depend on the speed or the load of the machine. Each limit is about
//! a tenth above the count. Only the test of shared packets needs a worker thread, and therefore
//! runs on the real clock.
//!
//! `cargo test -p smalti --test costs -- --include-ignored --nocapture` prints the counts.

// The paused clock advances whenever the nodes are idle, so loopback must deliver synchronously.
#![cfg(target_os = "linux")]

mod backend;
mod cluster;

use std::time::Duration;

use futures_util::future::join_all;
use smalti::Criteria;
use smalti::collections::{Map, MapWriter};
use smalti::declare::FunctionDef;
use smalti::functions::{Caller, Handler, Never};
use smalti::leases::Leases;
use smalti::logs::Log;
use tokio::runtime::Builder;

use self::cluster::{Cluster, Cost, durable};

smalti::function!(Echo = fn(String) -> String, "costs.echo");

/// The number of keys, which are overwritten repeatedly.
const KEYS: u64 = 1_000;

const fn limit(allocations: u32, bytes: u32, packets: f64, syncs: f64, wakeups: f64) -> Cost {
    Cost {
        allocations: allocations as f64,
        bytes: bytes as f64,
        packets,
        syncs,
        wakeups,
    }
}

/// Returns the cost of a put of 100 B on the leader. The puts are spread over all `maps`.
fn put(
    cluster: &Cluster,
    maps: &[Vec<MapWriter<u64, String>>],
    count: u64,
    in_flight: usize,
) -> Cost {
    cluster.cost(count, in_flight, async |number| {
        let leader = &maps[number as usize % maps.len()][0];
        let written = leader.insert(number % KEYS, "x".repeat(100)).await;
        written.expect("the put failed");
    })
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn put_on_the_leader() {
    let cluster = Cluster::start(3);
    let maps = [cluster.open_map("map")];
    put(&cluster, &maps, 200, 1).assert_within(limit(205, 49_000, 6.6, 3.3, 22.0));
    put(&cluster, &maps, 4_096, 256).assert_within(limit(42, 8_200, 0.11, 0.03, 2.9));
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn put_and_read_of_a_client() {
    let cluster = Cluster::start(3);
    let _members = cluster.open_map("map");
    let client = cluster.run(Map::<u64, String>::builder(&cluster.outsider, "map").client());
    let client = client.expect("failed to connect");
    let put = async |number| {
        let written = client.insert(number % KEYS, "x".repeat(100)).await;
        written.expect("the put failed");
    };
    let read = async |number| {
        let value = client.get(&(number % KEYS)).await;
        assert!(value.expect("the read failed").is_some());
    };
    let cost = cluster.cost(4_096, 256, put);
    cost.assert_within(limit(45, 9_700, 0.18, 0.03, 3.0));
    let cost = cluster.cost(200, 1, put);
    cost.assert_within(limit(233, 51_000, 8.8, 3.3, 29.0));
    let cost = cluster.cost(2_048, 256, read);
    cost.assert_within(limit(56, 11_000, 0.16, 0.0, 6.2));
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn append_of_a_client() {
    let cluster = Cluster::start(3);
    let _members = cluster.open_log("log");
    let client = cluster.run(Log::<String>::builder(&cluster.outsider, "log").client());
    let client = client.expect("failed to connect");
    let append = async |_| {
        let appended = client.append("x".repeat(1_024)).await;
        appended.expect("the append failed");
    };
    let cost = cluster.cost(4_096, 256, append);
    cost.assert_within(limit(15, 35_000, 0.67, 0.04, 3.0));
    let cost = cluster.cost(200, 1, append);
    cost.assert_within(limit(265, 125_000, 8.8, 3.3, 35.0));
}

#[test]
fn large_batch() {
    const OPERATIONS: u64 = 10_000;
    let cluster = Cluster::start(3);
    let map = &cluster.open_map("map")[0];
    let cost = cluster.cost(1, 1, async |_| {
        let mut batch = map.batch();
        for key in 0..OPERATIONS {
            batch.remove(key);
        }
        map.commit(batch).await.expect("the batch failed");
    });
    let bytes = cost.bytes / OPERATIONS as f64;
    assert!(bytes < 1_250.0, "{bytes} B per operation");
}

/// Starts a handler on the first member, and returns it with a caller on the outsider.
fn echo(cluster: &Cluster) -> (Handler, Caller<String, String, Never>) {
    cluster.run(async {
        let handler = Echo::handler(&cluster.members[0]);
        let handler = handler.serve(|request, _| std::future::ready(Ok(request)));
        let caller = Echo::caller(&cluster.outsider).build();
        caller.available().await.expect("the node has stopped");
        (handler.expect("failed to register the handler"), caller)
    })
}

/// Returns the cost of a call for each number of calls in flight.
fn calls<const N: usize>(in_flight: [usize; N]) -> [Cost; N] {
    let cluster = Cluster::start(1);
    let (_handler, caller) = echo(&cluster);
    in_flight.map(|in_flight| {
        cluster.cost(500 + 2 * in_flight as u64, in_flight, async |_| {
            caller.call("x".repeat(64)).await.expect("the call failed");
        })
    })
}

/// Only tokio's multi-threaded scheduler runs a woken task ahead of the others, which would send
/// one packet for each request and each reply. Raft groups share packets in the same way.
#[test]
fn concurrent_tasks_share_packets() {
    const CALLS: usize = 200;
    let cluster = Cluster::start_on(Builder::new_multi_thread().worker_threads(1), 1, |node| {
        node
    });
    let (_handler, caller) = echo(&cluster);
    let cost = cluster.cost(4, 1, async |_| {
        let call = |caller: Caller<_, _, _>| async move { caller.call(String::new()).await };
        let calls = Vec::from_iter((0..CALLS).map(|_| call(caller.clone())));
        // The worker spawns the calls, so that all of them are ready before the first one runs.
        let replies = tokio::spawn(async { join_all(calls.into_iter().map(tokio::spawn)).await });
        for reply in replies.await.expect("the task panicked") {
            reply.expect("the task panicked").expect("the call failed");
        }
    });
    assert!(cost.packets < 0.5 * CALLS as f64, "{cost:?}");
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn call() {
    let [single, concurrent] = calls([1, 256]);
    single.assert_within(limit(55, 12_000, 3.3, 0.0, 8.5));
    concurrent.assert_within(limit(46, 12_000, 0.08, 0.0, 4.4));
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn cost_is_linear_in_concurrency() {
    let cluster = Cluster::start(3);
    let maps = [cluster.open_map("map")];
    let few = put(&cluster, &maps, 8_192, 256);
    put(&cluster, &maps, 8_192, 4_096).assert_within(few.times(1.25));
    let [few, many] = calls([128, 1_024]);
    many.assert_within(few.times(1.25));
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn cost_is_linear_in_groups() {
    let [few, many] = [8, 64].map(|groups| {
        let cluster = Cluster::start(3);
        let maps = Vec::from_iter((0..groups).map(|it| cluster.open_map(&it.to_string())));
        put(&cluster, &maps, 10 * groups as u64, groups)
    });
    many.assert_within(few.times(1.25));
    // The groups share packets and syncs. A single group needs six packets and three syncs.
    assert!(many.packets < 0.6 && many.syncs < 0.6, "{many:?}");
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn cost_is_linear_in_members() {
    let [few, many] = [3, 9].map(|members| {
        let cluster = Cluster::start(members);
        let cost = put(&cluster, &[cluster.open_map("map")], 200, 1);
        cost.times(1.0 / (members - 1) as f64)
    });
    many.assert_within(few.times(1.1));
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn memory_of_an_idle_group() {
    const GROUPS: u32 = 32;
    let cluster = Cluster::start(3);
    let mut maps = vec![cluster.open_map("first")];
    let allocated = allocation_counter::measure(|| {
        maps.extend((0..GROUPS).map(|it| cluster.open_map(&it.to_string())));
        cluster.run(async { tokio::time::sleep(Duration::from_secs(10)).await });
    });
    let bytes = allocated.bytes_current / i64::from(3 * GROUPS);
    println!("a member of an idle group occupies {bytes} B");
    assert!(bytes < 110_000, "{bytes} B");
}

#[derive(serde::Serialize, serde::Deserialize)]
struct TopicMessage {
    topic: u32,
}

/// The book's formula for the memory has a term for each of the two results.
#[test]
fn memory_of_an_idle_consumer() {
    const CONSUMERS: u32 = 200;
    let cluster = Cluster::start(1);
    let subscribe = |topic: u32| {
        let builder = cluster.outsider.streams().consumer::<TopicMessage>();
        let builder = builder.with_criteria(Criteria::field("topic").is(topic));
        builder.build().expect("failed to create a consumer")
    };
    let pause = async || tokio::time::sleep(Duration::from_secs(10)).await;
    let mut consumers = Vec::new();
    let allocated = allocation_counter::measure(|| {
        cluster.run(async {
            consumers.extend((0..CONSUMERS).map(subscribe));
            pause().await;
        });
    });
    // The peak counts, because an allocator rarely returns small blocks to the system.
    let bytes = allocated.bytes_max / u64::from(CONSUMERS);
    println!("a consumer without a producer occupies up to {bytes} B");
    assert!(bytes < 9_000, "{bytes} B");

    let mut producer = None;
    let allocated = allocation_counter::measure(|| {
        cluster.run(async {
            producer = Some(cluster.members[0].streams().produce::<TopicMessage>());
            for consumer in &consumers {
                let subscribed = consumer.when().subscribed().await;
                subscribed.expect("the consumer has stopped");
            }
            pause().await;
        });
    });
    let bytes = allocated.bytes_current / i64::from(CONSUMERS);
    println!("both ends of a subscription occupy {bytes} B");
    assert!(bytes < 23_000, "{bytes} B");
}

/// A round adds about 2 kB to the logs, the histories and the recent messages, so the rounds fill
/// the budget several times.
#[test]
#[ignore = "slow; runs in the long tier"]
fn memory_of_busy_groups_is_within_the_budget() {
    const CACHE_BYTES: u64 = 3 << 20;
    let cluster = Cluster::start_with(1, |node| node.with_cache_bytes(CACHE_BYTES));
    let map = &cluster.open_map("map")[0];
    let locks = Leases::<u64>::builder(&cluster.members[0], "locks").with_config(durable());
    let locks = cluster.run(locks.online_writer());
    let locks = locks.expect("failed to open the locks");
    let log = &cluster.open_log("log")[0];
    let mut watch = map.watch(None);
    let allocated = allocation_counter::measure(|| {
        for number in 0..6_000 {
            cluster.run(async {
                let written = map.insert(number % 100, "x".repeat(100)).await;
                written.expect("the put failed");
                assert!(matches!(watch.next().await, Some(Ok(_))));
                let lock = locks.lock(0).await.expect("failed to lock");
                lock.release().await;
                let appended = log.append("x".repeat(100)).await;
                appended.expect("the append failed");
            });
        }
    });
    let peak = allocated.bytes_max;
    println!("the heap has grown by up to {peak} B");
    assert!(peak <= CACHE_BYTES * 5 / 4, "{peak} B");
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn log_of_a_large_state_occupies_about_as_much_as_the_state() {
    const STATE_BYTES: u64 = 1_500_000;
    let cluster = Cluster::start_with(1, |node| node.with_cache_bytes(1 << 20));
    let map = &cluster.open_map("map")[0];
    let put = |key, len| {
        let written = cluster.run(map.insert(key, "x".repeat(len as usize)).into_future());
        written.expect("the put failed");
        let status = map.status();
        status.committed.0 + 1 - status.first_retained.0
    };
    for key in 1..=100 {
        put(key, STATE_BYTES / 100);
    }
    for len in [10_000, 10] {
        let entry_bytes = len + 320;
        let retained = (0..3 * STATE_BYTES / entry_bytes).map(|_| put(0, len));
        let bytes = retained.fold(0, u64::max) * entry_bytes;
        println!("the log of values of {len} B occupies up to {bytes} B");
        let expected = STATE_BYTES * 3 / 4..STATE_BYTES * 3 / 2;
        assert!(expected.contains(&bytes), "{bytes} B");
    }
}
