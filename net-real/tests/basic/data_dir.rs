//! Nodes with a data directory.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use smalti::{Network, NetworkBuilder, SecretKey};
use tracing::instrument::WithSubscriber;

use crate::nodes::bounded;

/// A directory that is removed when the test ends.
struct NodeScratchDir(PathBuf);

impl NodeScratchDir {
    fn new(name: &str) -> Self {
        let name = format!("smalti-data-dir-{name}-{}", std::process::id());
        Self(std::env::temp_dir().join(name))
    }

    /// Returns a builder for a loopback node that uses this data directory.
    fn node(&self) -> NetworkBuilder {
        Network::builder("data")
            .no_auto_bootstrap()
            .with_addresses([SocketAddr::from((Ipv4Addr::LOCALHOST, 0))])
            .with_data_dir(&self.0)
    }
}

impl Drop for NodeScratchDir {
    fn drop(&mut self) {
        std::fs::remove_dir_all(&self.0).expect("the directory exists");
    }
}

#[tokio::test]
async fn data_directory_preserves_the_node_key() {
    let scratch = NodeScratchDir::new("key");
    let first = bounded(scratch.node().build()).await.unwrap();
    let id = first.local().id();
    let key = first.local().secret_key().clone();
    bounded(first.shutdown()).await;
    for again in [scratch.node(), scratch.node().with_secret_key(key)] {
        let again = bounded(again.build()).await.unwrap();
        assert_eq!(again.local().id(), id);
        bounded(again.shutdown()).await;
    }
}

#[tokio::test]
async fn only_windows_warns_about_a_data_directory() {
    let scratch = NodeScratchDir::new("warning");
    std::fs::create_dir_all(&scratch.0).unwrap();
    let log = scratch.0.join("log");
    let writer = std::fs::File::create(&log).unwrap();
    // With only one subscriber, `tracing` would disable an event that another test reaches first.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let subscriber = tracing_subscriber::fmt().with_writer(writer).finish();
    let build = scratch.node().with_data_dir(scratch.0.join("data")).build();
    let node = bounded(build.with_subscriber(subscriber)).await.unwrap();
    bounded(node.shutdown()).await;
    let log = std::fs::read_to_string(log).unwrap();
    let warnings = log.matches("no disk reserve").count();
    assert_eq!(warnings, usize::from(cfg!(windows)), "{log}");
}

/// Returns a directory below the target directory, because `/tmp` may be in memory.
#[cfg(target_os = "linux")]
fn scratch_on_a_device(name: &str) -> NodeScratchDir {
    let name = format!("{name}-{}", std::process::id());
    NodeScratchDir(PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name))
}

/// Returns the bytes that `task`, which is `self` or `thread-self`, has read from devices.
#[cfg(target_os = "linux")]
fn fetched_bytes(task: &str) -> u64 {
    let counters = std::fs::read_to_string(format!("/proc/{task}/io")).expect("Linux counts I/O");
    let mut counters = counters.lines();
    let bytes = counters.find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok());
    bytes.expect("the counter exists")
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn the_background_verification_evicts_the_page_cache() {
    let scratch = scratch_on_a_device("evicted");
    let node = bounded(scratch.node().build()).await.unwrap();
    // No group owns this file, so the verification does not read it into the cache again.
    let path = scratch.0.join("events-of-no-group");
    std::fs::write(&path, vec![1; 64 << 10]).unwrap();
    std::fs::File::open(&path).unwrap().sync_all().unwrap();
    tokio::time::pause();
    tokio::time::sleep(std::time::Duration::from_secs(11)).await;
    tokio::time::resume();
    let before = fetched_bytes("thread-self");
    std::fs::read(&path).unwrap();
    let fetched = fetched_bytes("thread-self") - before;
    assert!(fetched >= 64 << 10, "the file is cached");
    bounded(node.shutdown()).await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn the_last_copy_of_a_log_is_read_from_the_device_before_a_member_leaves() {
    use smalti::logs::Log;

    let scratch = ["stays", "leaves"].map(scratch_on_a_device);
    let stays = bounded(scratch[0].node().build()).await.unwrap();
    let log = Log::<String>::builder(&stays, "audit").online_writer();
    let log = bounded(log).await.unwrap();
    for _ in 0..32 {
        bounded(log.append("a".repeat(64 << 10))).await.unwrap();
    }
    let leaves = scratch[1].node().with_bootstrap(stays.local().addr());
    let leaves = bounded(leaves.build()).await.unwrap();
    let copy = Log::<String>::builder(&leaves, "audit").online_writer();
    let _copy = bounded(copy).await.unwrap();
    // Linux evicts only the pages that are synced.
    let entries = std::fs::read_dir(&scratch[0].0).unwrap();
    for file in entries.filter_map(|it| std::fs::File::open(it.unwrap().path()).ok()) {
        file.sync_all().unwrap();
    }
    let before = fetched_bytes("self");
    for group in leaves.groups().joined() {
        bounded(leaves.groups().leave(group)).await.unwrap();
    }
    let fetched = fetched_bytes("self") - before;
    assert!(fetched >= 1 << 20, "only {fetched} bytes were read");
    bounded(leaves.shutdown()).await;
    bounded(stays.shutdown()).await;
}

#[tokio::test]
async fn key_that_differs_from_the_stored_key_is_rejected() {
    let scratch = NodeScratchDir::new("foreign");
    let ours = SecretKey::from("ours");
    let first = scratch.node().with_secret_key(ours.clone());
    let first = bounded(first.build()).await.unwrap();
    assert_eq!(first.local().id(), ours.peer_id());
    bounded(first.shutdown()).await;
    let other = scratch.node().with_secret_key(SecretKey::from("another"));
    let refused = bounded(other.build()).await.map(drop).unwrap_err();
    let is_foreign = refused.to_string().contains("belongs to another owner");
    assert!(is_foreign, "{refused}");
    let ours_again = bounded(scratch.node().build()).await.unwrap();
    assert_eq!(ours_again.local().id(), ours.peer_id());
    bounded(ours_again.shutdown()).await;
}

#[tokio::test]
async fn data_directory_is_used_by_one_node_at_a_time() {
    let scratch = NodeScratchDir::new("in-use");
    let first = bounded(scratch.node().build()).await.unwrap();
    let refused = bounded(scratch.node().build()).await.map(drop).unwrap_err();
    let is_in_use = refused.to_string().contains("is in use by another node");
    assert!(is_in_use, "{refused}");
    bounded(first.shutdown()).await;
    let second = bounded(scratch.node().build()).await.unwrap();
    bounded(second.shutdown()).await;
}

#[tokio::test]
async fn a_data_directory_belongs_to_one_network() {
    let scratch = NodeScratchDir::new("network");
    let first = bounded(scratch.node().build()).await.unwrap();
    let id = first.local().id();
    bounded(first.shutdown()).await;
    let elsewhere = Network::builder("elsewhere")
        .no_auto_bootstrap()
        .with_addresses([SocketAddr::from((Ipv4Addr::LOCALHOST, 0))])
        .with_data_dir(&scratch.0);
    let refused = bounded(elsewhere.build()).await.map(drop).unwrap_err();
    let is_foreign = refused.to_string().contains("belongs to another owner");
    assert!(is_foreign, "{refused}");
    let again = bounded(scratch.node().build()).await.unwrap();
    assert_eq!(again.local().id(), id, "the directory was modified");
    bounded(again.shutdown()).await;
}

#[tokio::test]
async fn a_node_repairs_one_identity_file_and_refuses_to_start_without_both() {
    let scratch = NodeScratchDir::new("missing");
    let first = bounded(scratch.node().build()).await.unwrap();
    let id = first.local().id();
    bounded(first.shutdown()).await;
    let files = ["identity-1", "identity-2"].map(|name| scratch.0.join(name));
    for file in &files {
        std::fs::remove_file(file).unwrap();
        let again = bounded(scratch.node().build()).await.unwrap();
        assert_eq!(again.local().id(), id);
        bounded(again.shutdown()).await;
    }
    for file in &files {
        std::fs::remove_file(file).unwrap();
    }
    let refused = bounded(scratch.node().build()).await.map(drop).unwrap_err();
    let is_missing = refused.to_string().contains("is missing although");
    assert!(is_missing, "{refused}");
    assert!(refused.to_string().contains("identity-1"), "{refused}");
    assert!(!files[0].exists(), "a new identity was created");

    // Follow the error's advice for an identity that is permanently lost.
    std::fs::remove_dir_all(&scratch.0).unwrap();
    let recreated = bounded(scratch.node().build()).await.unwrap();
    assert_ne!(recreated.local().id(), id);
    bounded(recreated.shutdown()).await;
}

#[tokio::test]
async fn failed_start_releases_the_data_directory() {
    let scratch = NodeScratchDir::new("bind");
    let taken = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let fails = scratch.node().with_addresses([taken.local_addr().unwrap()]);
    let refused = bounded(fails.build()).await.map(drop).unwrap_err();
    assert!(
        refused.to_string().contains("cannot listen on"),
        "{refused}"
    );
    let node = bounded(scratch.node().build()).await.unwrap();
    bounded(node.shutdown()).await;
}

#[tokio::test]
async fn nodes_rediscover_each_other_after_a_restart_without_their_bootstrap_peer() {
    let scratches = ["peers-a", "peers-b"].map(NodeScratchDir::new);
    let departed = Network::builder("data")
        .no_auto_bootstrap()
        .with_addresses([SocketAddr::from((Ipv4Addr::LOCALHOST, 0))])
        .build();
    let departed = bounded(departed).await.unwrap();
    let bootstrap = departed.local().addr();
    let mut nodes = Vec::new();
    for scratch in &scratches {
        let node = scratch.node().with_bootstrap(bootstrap.clone());
        nodes.push(bounded(node.build()).await.unwrap());
    }
    for node in &nodes {
        let mut catalog = node.discovery().catalog_watch();
        let knows_all = catalog.wait_for(|catalog| catalog.peers_count() == 2);
        bounded(knows_all).await.unwrap();
    }
    bounded(departed.shutdown()).await;
    let mut again = Vec::new();
    for node in nodes {
        again.push(node.local().addresses());
        bounded(node.shutdown()).await;
    }
    let mut nodes = Vec::new();
    for (scratch, addresses) in scratches.iter().zip(again) {
        let node = scratch.node().with_addresses(addresses);
        let node = node.with_bootstrap(bootstrap.clone()).build();
        nodes.push(bounded(node).await.unwrap());
    }
    for node in &nodes {
        let mut catalog = node.discovery().catalog_watch();
        let found = catalog.wait_for(|catalog| catalog.peers_count() == 1);
        bounded(found).await.unwrap();
    }
    for node in nodes {
        bounded(node.shutdown()).await;
    }
}
