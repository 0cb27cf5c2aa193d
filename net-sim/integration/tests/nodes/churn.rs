//! Tests a node that opens and closes more streams and functions than its metrics can track at
//! once.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::Duration;

use smalti_core::Network;
use smalti_core::functions::Never;
use smalti_sim::{AppResult, Simulation, sleep};

/// Opens a producer, a consumer, a handler and a caller with the same name.
fn open(network: &Network, name: &str) -> impl Sized + use<> {
    let streams = network.streams();
    let functions = network.functions();
    let producer = streams.producer::<u32>().with_stream_id(name).build();
    let consumer = streams.consumer::<u32>().with_stream_id(name).build();
    let handler = functions.handler::<u32, u32, Never>(name);
    let handler = handler.serve(|it, _| async move { Ok(it) });
    let caller = functions.caller::<u32, u32, Never>(name).build();
    (
        producer.unwrap(),
        consumer.unwrap(),
        handler.unwrap(),
        caller,
    )
}

async fn churn(network: Network) -> AppResult {
    for round in 0..30 {
        let sessions = (0..20).map(|n| open(&network, &format!("session {round}-{n}")));
        drop(sessions.collect::<Vec<_>>());
        sleep(Duration::from_secs(1)).await;
    }
    let _orders = open(&network, "orders");
    // Counts the metrics entries for streams and for functions, both in total and for the name
    // "orders".
    let counts = || {
        let reading = network.metrics().read();
        let streams = reading
            .streams
            .iter()
            .filter(|it| it.stream == "orders".into());
        let functions = reading
            .functions
            .iter()
            .filter(|it| it.function == "orders".into());
        [
            (reading.streams.len(), streams.count()),
            (reading.functions.len(), functions.count()),
        ]
    };
    assert_eq!(counts(), [(1_024, 2); 2]);
    sleep(Duration::from_secs(330)).await;
    assert_eq!(counts(), [(2, 2); 2]);
    Ok(())
}

#[test]
fn metrics_release_closed_streams_and_functions() {
    let simulation = Simulation::new(0).duration(Duration::from_secs(600));
    simulation.host("node", churn).run().unwrap();
}
