//! Tests a group with one member in a crash loop.

use std::time::Duration;

use smalti_core::Network;
use smalti_sim::rng::{Streams, between};
use smalti_sim::{AppResult, Simulation};
use tokio::time::{sleep, timeout};

use crate::groups::journal::{Line, join};

/// The maximum write latency. It allows for two elections, in case the new leader also crashes.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Writes for about 40 seconds. No write may fail or exceed `PAUSE_MAX`, and the generation must
/// not change.
async fn writes(network: Network, name: &'static str) -> AppResult {
    let group = join(&network).await?;
    while group.status().voters.len() < 3 {
        group.when().committed().await?;
    }
    let generation = group.status().generation;
    for number in 0..400 {
        let host = name.to_owned();
        match timeout(PAUSE_MAX, group.execute(Line { host, number })).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => return Err(format!("line {number}: {error}").into()),
            Err(_) => return Err(format!("line {number} timed out").into()),
        }
        sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(group.status().generation, generation);
    Ok(())
}

#[test]
fn crash_looping_member_does_not_fail_writes_of_others() {
    for seed in 0..2 {
        let simulation = Simulation::new(seed)
            .host("a", |network| writes(network, "a"))
            .host("b", |network| writes(network, "b"))
            .service("c", |network| async move {
                let _group = join(&network).await?;
                std::future::pending().await
            })
            .script(move |control| async move {
                let mut rng = Streams::new(seed).stream("crash loop");
                let mut random_delay = |from: u64, to: u64| {
                    between(
                        &mut rng,
                        Duration::from_millis(from),
                        Duration::from_millis(to),
                    )
                };
                control.sleep(Duration::from_secs(10)).await;
                for _ in 0..6 {
                    control.crash("c");
                    control.sleep(random_delay(100, 3_000)).await;
                    control.restart("c");
                    control.sleep(random_delay(1_000, 8_000)).await;
                }
            });
        if let Err(error) = simulation.run() {
            panic!("{error}");
        }
    }
}
