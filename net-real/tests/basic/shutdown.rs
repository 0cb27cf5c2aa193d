//! Dropping the last `Network` in each context. A drop that blocks by mistake hangs its test.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::net::UdpSocket;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use futures_util::FutureExt;
use smalti::discovery::Config;
use smalti::{Network, NetworkBuilder};
use tokio::runtime::{Builder, Runtime};

use crate::nodes::bounded;

fn builder() -> NetworkBuilder {
    let config = Config::builder().with_graceful_departure_window(Duration::from_secs(3_600));
    let builder = Network::builder("dropped").no_auto_bootstrap();
    builder.with_discovery(config)
}

fn one_worker() -> Runtime {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(1).enable_all().build().unwrap()
}

#[test]
fn returning_from_main_delivers_the_last_message() {
    let receiving = one_worker();
    let receiver = receiving.block_on(builder().build()).unwrap();
    let mut consumer = receiver.streams().consume::<u32>();
    for number in 0..5 {
        let main = async {
            let builder = builder().with_bootstrap(receiver.local().addr());
            let network = builder.build().await.unwrap();
            let producer = network.streams().produce::<u32>();
            bounded(producer.when().online().into_future())
                .await
                .unwrap();
            producer.send(number).await.unwrap();
        };
        one_worker().block_on(main);
        let received = receiving.block_on(async { bounded(consumer.recv()).await });
        assert_eq!(received, Some(number));
    }
}

#[test]
fn a_drop_does_not_block_a_consumer_of_the_same_thread() {
    const COUNT: usize = 5_000;
    one_worker().block_on(async {
        let receiver = builder().build().await.unwrap();
        let mut consumer = receiver.streams().consume::<String>();
        let sender = builder().with_bootstrap(receiver.local().addr());
        let publish = async {
            let network = sender.build().await.unwrap();
            let producer = network.streams().produce::<String>();
            producer.when().online().await.unwrap();
            for _ in 0..COUNT {
                producer.send("x".repeat(1_000)).await.unwrap();
            }
        };
        let read = async {
            for _ in 0..COUNT {
                consumer.recv().await.unwrap();
            }
        };
        bounded(async { tokio::join!(publish, read) }).await;
    });
}

#[test]
fn a_panic_in_main_waits_for_the_shutdown() {
    let runtime = one_worker();
    let network = runtime.block_on(builder().build()).unwrap();
    let address = network.local().addresses()[0];
    let main = async move {
        let _network = network;
        std::panic::resume_unwind(Box::new("main has failed"));
    };
    catch_unwind(AssertUnwindSafe(|| runtime.block_on(main))).unwrap_err();
    UdpSocket::bind(address).expect("the socket should be released");
}

#[test]
fn a_drop_does_not_wait_for_tasks_that_cannot_run() {
    let start = |runtime: &Runtime| runtime.block_on(builder().build()).unwrap();

    // The task occupies the only worker.
    let runtime = one_worker();
    let network = start(&runtime);
    let dropping = runtime.spawn(async move { drop(network) });
    runtime.block_on(dropping).unwrap();

    // The runtime drops a task that holds a node, and ends before another node is dropped.
    let (held, outliving) = (start(&runtime), start(&runtime));
    runtime.spawn(async move { held.clock().sleep(Duration::from_secs(3_600)).await });
    drop(runtime);
    drop(outliving);

    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    drop(start(&runtime));
    let network = start(&runtime);
    runtime.block_on(async move { drop(network) });
}

#[test]
fn a_drop_does_not_resume_an_abandoned_wait_for_the_shutdown() {
    let runtime = one_worker();
    let network = runtime.block_on(builder().build()).unwrap();
    let (occupying, is_occupied) = std::sync::mpsc::channel();
    let (_release, released) = std::sync::mpsc::channel::<()>();
    runtime.spawn(async move {
        occupying.send(()).unwrap();
        released.recv()
    });
    is_occupied.recv().unwrap();
    assert!(network.shutdown().now_or_never().is_none());
    drop(network);
}
