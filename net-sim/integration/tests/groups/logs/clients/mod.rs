//! Clients without a replica. The client is the outsider, which has no data directory.

#[cfg(feature = "long")]
pub(super) mod bulk;
mod collections;
pub(super) mod gateways;
pub(super) mod message_types;
#[cfg(feature = "long")]
mod services;
mod transactions;
pub(super) mod unknown_fields;
pub(super) mod updates;
pub(super) mod watches;

use smalti_core::Network;
use smalti_core::collections::{CollectionClient, Map, MapWriter};

pub(super) use self::collections::assert_wrong_keys_are_rejected;
use super::cluster::{LogCluster, MEMBERS, OUTSIDER};
use super::{durable, until};

const MAP: &str = "prices";

type Prices = Map<String, u64>;

/// Opens a durable map on the three members, and waits until all of them vote.
async fn open_prices(cluster: &LogCluster) -> [MapWriter<String, u64>; 3] {
    let open = async |node: Network| {
        let builder = Prices::builder(&node, MAP).with_config(durable());
        let map = builder
            .online_writer()
            .await
            .expect("the settings are valid");
        until(|| map.status().voters.len() == 3).await;
        map
    };
    cluster.on_each(MEMBERS, open).await
}

async fn prices_client(cluster: &LogCluster) -> CollectionClient<Prices> {
    let node = cluster.node(OUTSIDER);
    let client = Prices::builder(&node, MAP).with_config(durable()).client();
    client.await.expect("a member is reachable")
}
