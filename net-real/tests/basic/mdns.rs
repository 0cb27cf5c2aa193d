//! Local discovery using mDNS on the loopback interface.

use smalti::Network;
use smalti::collections::Map;

use crate::nodes::bounded;

async fn node(network: &str) -> Network {
    Network::new(network)
        .await
        .expect("loopback has a free port")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_discover_each_other_by_network_name_using_mdns() {
    // Concurrent test runs must use different networks.
    let name = format!("nearby {}", std::process::id());
    let (a, b, stranger) = tokio::join!(node(&name), node(&name), node("another network"));
    let met = async {
        let id = unique_id();
        let maps = tokio::join!(
            Map::<String, u32>::builder(&a, id).online_writer(),
            Map::<String, u32>::builder(&b, id).online_writer()
        );
        let of_a = maps.0.unwrap();
        let of_b = maps.1.unwrap();
        of_a.insert("a".to_owned(), 1).await.unwrap();
        of_b.insert("b".to_owned(), 2).await.unwrap();
        // Both writes are visible, so the nodes have created one collection instead of two separate
        // ones.
        assert_eq!(of_a.strong().await.unwrap().len(), 2);
        assert!(of_a.take_generation_changes().is_empty());
    };
    bounded(met).await;
    assert_eq!(a.discovery().catalog().peers_count(), 1);
    assert_eq!(stranger.discovery().catalog().peers_count(), 0);
    for node in [a, b, stranger] {
        node.shutdown().await;
    }
}

const fn unique_id() -> smalti::StoreId {
    smalti::unique_id!("written together")
}
