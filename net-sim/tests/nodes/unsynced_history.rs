//! The default swarm detects an application that acknowledges a message before it is synced.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::SinkExt;
use smalti_core::streams::{History, Start};
use smalti_core::{Network, NetworkBuilder};
use smalti_sim::{AppResult, Simulation, sleep};

const SECOND: Duration = Duration::from_secs(1);

/// Sends consecutive numbers, and acknowledges each of them.
async fn produce(network: Network, acknowledged: Rc<Cell<u64>>, syncs: bool) -> AppResult {
    let producer = network.streams().producer::<u64>();
    let mut producer = producer.with_history(History::durable("orders")).build()?;
    loop {
        sleep(SECOND / 5).await;
        producer.send(acknowledged.get()).await?;
        if syncs {
            producer.synced().await?;
        }
        acknowledged.set(acknowledged.get() + 1);
    }
}

/// Reads the history from its start. A number may repeat after a crash, but none may be missing.
async fn audit(network: Network) -> AppResult {
    let mut consumer = network
        .streams()
        .consumer::<u64>()
        .start(Start::Oldest)
        .build()?;
    let mut next = 0;
    while let Some(number) = consumer.recv().await {
        assert!(number <= next, "acknowledged order {next} is lost");
        next = next.max(number + 1);
    }
    Ok(())
}

#[test]
fn an_acknowledgement_before_the_sync_is_detected() {
    let run = |seed, syncs| {
        let acknowledged = Rc::new(Cell::new(0));
        let on_disk = |node: NetworkBuilder| node.with_data_dir("data");
        Simulation::new(seed)
            .without_tokio_timers()
            .swarm_faults()
            .service("auditor", |network| async move {
                // Start late, so that the auditor reads only the stored history. A live consumer
                // would receive messages before a crash can lose them.
                sleep(40 * SECOND).await;
                audit(network).await
            })
            .service_with("producer", on_disk, move |network| {
                produce(network, acknowledged.clone(), syncs)
            })
            .script(|control| control.sleep(60 * SECOND))
            .run()
    };
    let error = (0..100).find_map(|seed| run(seed, false).err());
    let error = error.expect("a seed fails");
    assert!(error.to_string().contains("is lost"), "{error}");
    run(error.report.seed, true).expect("the fixed application passes");
}
