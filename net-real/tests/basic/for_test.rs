//! The node that applications use in their unit tests.

use futures_util::future::try_join_all;
use smalti::collections::Map;
use smalti::prelude::*;

use crate::nodes::soon;

collection!(Prices = Map<String, u64>, "prices", durable);

#[tokio::test]
async fn test_nodes_share_nothing_and_outlive_their_network_handle() {
    let open = async || {
        let network = Network::for_test().await.unwrap();
        assert!(
            network
                .local()
                .addresses()
                .iter()
                .all(|it| it.ip().is_loopback())
        );
        let prices = soon("the map", Prices::online_writer(&network)).await;
        (network.network_id(), prices.unwrap())
    };
    let (first_id, first) = open().await;
    let (second_id, second) = open().await;
    assert_ne!(first_id, second_id);
    soon("a write", first.insert("tea".to_owned(), 1))
        .await
        .unwrap();
    soon("a write", second.insert("milk".to_owned(), 2))
        .await
        .unwrap();
    assert_eq!(first.strong().await.unwrap().len(), 1);
    assert_eq!(second.strong().await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_test_node_shuts_down_on_request() {
    let network = Network::for_test().await.unwrap();
    let prices = soon("the map", Prices::online_writer(&network))
        .await
        .unwrap();
    soon("the shutdown", network.shutdown()).await;
    assert!(prices.insert("tea".to_owned(), 1).await.is_err());
}

#[tokio::test]
async fn tasks_send_concurrently_through_one_producer_handle() {
    const SENDERS: u64 = 8;
    const MESSAGES: u64 = 300;
    let network = Network::for_test().await.unwrap();
    let producer = network
        .streams()
        .producer::<(u64, u64)>()
        .with_buffer_size(2);
    let producer = std::sync::Arc::new(producer.disconnect_lagging(false).build().unwrap());
    // The producer is offline at first, and its queue is full later, so every task has to wait.
    let senders = try_join_all((0..SENDERS).map(|sender| {
        let producer = producer.clone();
        tokio::spawn(async move {
            for number in 0..MESSAGES {
                producer.send((sender, number)).await.unwrap();
            }
        })
    }));
    let mut consumer = network.streams().consume::<(u64, u64)>();
    let mut next = [0; SENDERS as usize];
    for _ in 0..SENDERS * MESSAGES {
        let (sender, number) = soon("a message", consumer.recv()).await.unwrap();
        assert_eq!(number, next[sender as usize]);
        next[sender as usize] += 1;
    }
    senders.await.unwrap();
}
