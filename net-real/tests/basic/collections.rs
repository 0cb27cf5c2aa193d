//! Collections over real QUIC and on a real disk, in one process.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use smalti::collections::{CollectionConfig, Map, Set};
use smalti::declare::{CollectionDef, CollectionReader, CollectionWriter, ReaderOf, WriterOf};
use smalti::discovery::Config;
use smalti::groups::{GroupKey, Storage};
use smalti::{Network, NetworkBuilder, StoreId, collection, unique_id};

use crate::nodes::{bounded, consensus_config};

fn collection_config() -> CollectionConfig {
    CollectionConfig::default().with_consensus_config(consensus_config())
}

fn builder(bootstrap: Option<&Network>) -> NetworkBuilder {
    crate::nodes::trace();
    let mut config = Config::builder();
    if let Some(bootstrap) = bootstrap {
        config = config.with_bootstrap(bootstrap.local().addr());
    }
    Network::builder("collections")
        .no_auto_bootstrap()
        .with_addresses([SocketAddr::from((Ipv4Addr::LOCALHOST, 0))])
        .with_discovery(config)
}

/// A map that is declared without the macro and has a custom configuration.
struct Prices;

impl CollectionDef for Prices {
    type Collection = Map<String, u64>;
    const ID: StoreId = unique_id!("prices");

    fn config() -> CollectionConfig {
        collection_config()
    }
}

impl CollectionReader for Prices {}
impl CollectionWriter for Prices {}

collection! {
    /// The names of visitors.
    pub writer Visitors = Set<String>, "visitors";
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reader_sees_the_writes_of_three_writers() {
    let mut networks: Vec<Network> = Vec::new();
    let mut writers: Vec<WriterOf<Prices>> = Vec::new();
    for _ in 0..3 {
        let network = builder(networks.first()).build().await.unwrap();
        writers.push(Prices::writer(&network).await.unwrap());
        networks.push(network);
    }
    for (number, prices) in writers.iter().enumerate() {
        bounded(prices.online()).await.unwrap();
        let written = bounded(prices.insert(number.to_string(), number as u64)).await;
        assert_eq!(written.unwrap().output, None);
    }
    let late = builder(networks.first()).build().await.unwrap();
    let prices: ReaderOf<Prices> = bounded(Prices::online_reader(&late)).await.unwrap();
    let strong = bounded(prices.strong()).await.unwrap();
    assert!(strong.values().eq(&[0, 1, 2]));
    assert!(prices.iter().eq(strong.contents()));
    // The macro declared this collection for writers only.
    let visitors: WriterOf<Visitors> = bounded(Visitors::online_writer(&late)).await.unwrap();
    assert!(*bounded(visitors.insert("Anna".to_owned())).await.unwrap());
    for network in networks.iter().chain([&late]) {
        bounded(network.shutdown()).await;
    }
}

struct CollectionScratchDir(PathBuf);

impl Drop for CollectionScratchDir {
    fn drop(&mut self) {
        std::fs::remove_dir_all(&self.0).expect("the directory exists");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn durable_map_survives_a_restart_and_rejects_other_types() {
    let name = format!("collections-{}", std::process::id());
    let scratch = CollectionScratchDir(PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name));
    let start = || builder(None).with_data_dir(scratch.0.clone()).build();
    let durable = || collection_config().with_storage(Storage::Durable);
    let network = start().await.unwrap();
    let opened = Map::<u32, String>::builder(&network, "durable")
        .with_config(durable())
        .online_writer();
    let map = bounded(opened).await.unwrap();
    let entries = (0..1_000).map(|number| (number, number.to_string()));
    assert_eq!(*bounded(map.extend(entries)).await.unwrap(), 1_000);
    bounded(network.shutdown()).await;

    let network = start().await.unwrap();
    let opened = Map::<u32, u64>::builder(&network, "durable")
        .with_config(durable())
        .online_writer();
    let error = bounded(opened).await.unwrap_err();
    assert!(
        error
            .downcast_ref::<smalti::collections::UndecodableValue>()
            .is_some(),
        "{error}"
    );
    let message = error.to_string();
    assert!(
        message.contains("at 0: failed to decode `u64`"),
        "{message}"
    );
    bounded(network.shutdown()).await;

    let network = start().await.unwrap();
    let opened = Map::<u32, String>::builder(&network, "durable")
        .with_config(durable())
        .online_writer();
    let map = bounded(opened).await.unwrap();
    assert_eq!((map.len(), map.get(&999)), (1_000, Some("999".to_owned())));
    bounded(network.shutdown()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn collection_with_a_secret_is_separate_from_one_without() {
    let first = builder(None).build().await.unwrap();
    let second = builder(Some(&first)).build().await.unwrap();
    let secret = || collection_config().with_secret(GroupKey::from_bytes([7; 32]));
    let closed = Set::<u8>::builder(&first, "guests")
        .with_config(secret())
        .online_writer();
    let closed = bounded(closed).await.unwrap();
    let open = Set::<u8>::builder(&second, "guests")
        .with_config(collection_config())
        .online_writer();
    let open = bounded(open).await.unwrap();
    bounded(closed.insert(1)).await.unwrap();
    bounded(open.insert(2)).await.unwrap();
    assert!(closed.iter().eq([1]) && open.iter().eq([2]));
    for network in [first, second] {
        bounded(network.shutdown()).await;
    }
}
