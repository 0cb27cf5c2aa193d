//! Step 4: three nodes write to a replicated map, and five nodes read from local replicas.

use std::time::Instant;

use futures_util::future::{join_all, try_join_all};
use smalti::collections::Map;
use smalti::discovery::PeerAddr;
use smalti::{Network, StoreId, unique_id};

use crate::Result;
use crate::node::Node;

type Prices = Map<String, u64>;

/// Nodes that open a collection with the same id share its contents.
const ID: StoreId = unique_id!("quickstart prices");

/// The entry that each writer inserts.
const PRICES: [(&str, u64); 3] = [("bread", 310), ("milk", 120), ("tea", 450)];

pub(crate) async fn run(nodes: &[Network], bootstrap: &PeerAddr) -> Result<()> {
    println!("   Starting nodes 9-11 as writers of a `Map<String, u64>`. Nodes 1-5 are readers.");
    let started = Instant::now();
    let writing = try_join_all((9..=11).map(|number| Node::start(number, bootstrap))).await?;
    let writers = writing
        .iter()
        .map(|node| Prices::builder(&node.network, ID).online_writer());
    let writers = try_join_all(writers).await?;
    let readers = nodes
        .iter()
        .map(|node| Prices::builder(node, ID).online_reader());
    let readers = try_join_all(readers).await?;
    let millis = started.elapsed().as_millis();
    println!("   All 8 nodes have a replica of the map ({millis} ms).");

    for ((node, writer), (item, price)) in writing.iter().zip(&writers).zip(PRICES) {
        writer.insert(item.to_owned(), price).await?;
        println!("   Node {} inserted {item:?} = {price}.", node.number);
    }

    for reader in &readers {
        // A local replica can lag behind the writers, so wait until it has caught up.
        let mut updated = reader.when().updated();
        while reader.len() < PRICES.len() {
            (&mut updated).await?;
        }
        for (item, price) in PRICES {
            let found = reader.get(item);
            if found != Some(price) {
                return Err(format!("expected {item:?} = {price}, read {found:?}").into());
            }
        }
    }
    println!("   Nodes 1-5 read all 3 entries from their local replicas.");
    join_all(writing.iter().map(|node| node.network.shutdown())).await;
    Ok(())
}
