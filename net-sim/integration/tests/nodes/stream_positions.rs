//! A consumer resumes from a stored position after its producer has started a new run.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use smalti_core::Network;
use smalti_core::streams::{ConsumerEvent, Retention, Start};
use smalti_sim::{AppResult, Simulation, sleep, timeout};

const SECONDS: fn(u64) -> Duration = Duration::from_secs;

#[derive(Clone, Copy, PartialEq)]
enum NewRun {
    /// The node restarts.
    Restarted,
    /// The application builds the producer again.
    Rebuilt,
}

/// In the first run, sends `0..100`, and then sends `100..110` once the consumer has left. In the
/// next run, sends `200..205`.
async fn produce(network: Network, is_first: bool) -> AppResult {
    let build = || {
        network
            .streams()
            .producer::<u32>()
            .with_history(Retention::default().max_messages(1_000))
            .build()
            .unwrap()
    };
    let mut orders = build();
    if is_first {
        orders.send_many(0..100).await.unwrap();
        sleep(SECONDS(20)).await;
        orders.send_many(100..110).await.unwrap();
        sleep(SECONDS(30)).await;
        drop(orders);
        sleep(SECONDS(1)).await;
        orders = build();
    }
    orders.send_many(200..205).await.unwrap();
    std::future::pending().await
}

async fn consume(network: Network) -> AppResult {
    let consumer = |start| network.streams().consumer::<u32>().start(start).build();
    let mut orders = consumer(Start::Oldest)?;
    for number in 0..100 {
        assert_eq!(orders.recv().await, Some(number));
    }
    let mut position = orders.position();
    drop(orders);
    sleep(SECONDS(55)).await;
    // The consumer resumes twice. The second time, its position belongs to the producer's new run,
    // so no loss is reported and no message is delivered again.
    for expected in [((200..205).collect(), 1), (Vec::new(), 0)] {
        let mut orders = consumer(Start::After(position))?;
        let mut events = orders.events();
        let mut received = Vec::new();
        let mut lost = 0;
        while let Some(Some(number)) = timeout(SECONDS(5), orders.recv()).await {
            received.push(number);
        }
        while let Some(Some(Ok(event))) = timeout(SECONDS(1), events.recv()).await {
            assert!(!matches!(event, ConsumerEvent::Lagged { .. }), "{event:?}");
            lost += usize::from(matches!(event, ConsumerEvent::HistoryLost { .. }));
        }
        assert_eq!((received, lost), expected);
        position = orders.position();
    }
    Ok(())
}

fn resume(new_run: NewRun) {
    let is_first = Rc::new(Cell::new(true));
    Simulation::new(0)
        .duration(SECONDS(180))
        .host("consumer", consume)
        .service_with(
            "producer",
            |builder| builder.with_data_dir("data"),
            move |network| produce(network, is_first.replace(false)),
        )
        .script(move |control| async move {
            control.sleep(SECONDS(30)).await;
            if new_run != NewRun::Rebuilt {
                control.crash("producer");
                control.restart("producer");
            }
        })
        .run()
        .unwrap();
}

#[test]
fn a_position_in_a_lost_history_is_reported() {
    for new_run in [NewRun::Restarted, NewRun::Rebuilt] {
        resume(new_run);
    }
}
