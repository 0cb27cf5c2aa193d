//! Tests a service that was not written for the simulator, without compiler flags.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use backon::{ExponentialBuilder, Retryable};
use smalti::collections::Map;
use smalti::prelude::*;
use smalti_sim::{AppResult, Deployment, Simulation, check_isolated};
use tokio::sync::watch;
use tokio::time::sleep;
use uuid::Uuid;

const SECOND: Duration = Duration::from_secs(1);

static REQUESTS: AtomicU64 = AtomicU64::new(0);

collection!(Orders = Map<String, u64>, "orders", durable);

/// Runs four workers, which write an order on each tick.
async fn serve(network: Network, seed: u64) -> AppResult {
    let orders = std::sync::Arc::new(Orders::online_writer(&network).await?);
    let ticks = watch::Sender::new(());
    for worker in 0..4 {
        let orders = orders.clone();
        let mut first = ticks.subscribe();
        let mut second = ticks.subscribe();
        tokio::spawn(async move {
            loop {
                let branch = tokio::select! {
                    _ = first.changed() => "first",
                    _ = second.changed() => "second",
                };
                let id = Uuid::now_v7();
                let write = || async {
                    let request = REQUESTS.fetch_add(1, Ordering::Relaxed);
                    if request.is_multiple_of(3) {
                        return Err(request);
                    }
                    let written = orders.insert(id.to_string(), request).await;
                    written.map(|_| request).map_err(|_| request)
                };
                let result = write.retry(ExponentialBuilder::new().with_jitter()).await;
                let now = SystemTime::now();
                println!("order {seed} {worker} {branch} {id} {result:?} {now:?}");
            }
        });
    }
    loop {
        ticks.send_replace(());
        sleep(3 * SECOND).await;
    }
}

#[test]
fn the_service_runs_under_faults() {
    check_isolated(2, |seed| {
        let shop = Deployment::new("shop", move |network, _| serve(network, seed));
        Simulation::new(seed)
            .deployment(shop.with_disks().grace_period(SECOND))
            .swarm_faults()
            .faults_for(10 * SECOND)
            .client("user", || async {
                smalti_sim::wait_for_phase(smalti_sim::Phase::Healed).await;
                Ok(())
            })
    });
}

#[test]
fn the_service_replays_identically_for_a_hundred_seeds() {
    let orders = |jobs| {
        let output = Command::new(std::env::current_exe().unwrap())
            .args(["the_service_runs_under_faults", "--nocapture", "--quiet"])
            .envs([("SMALTI_SEEDS", "100"), ("SMALTI_JOBS", jobs)])
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        let output = String::from_utf8(output.stdout).unwrap();
        let orders = output
            .lines()
            .filter_map(|line| line.strip_prefix("order "));
        BTreeSet::from_iter(orders.map(str::to_owned))
    };
    let first = orders("2");
    let seeds = BTreeSet::from_iter(first.iter().map(|order| order.split(' ').next()));
    assert_eq!(seeds.len(), 100);
    assert_eq!(first.symmetric_difference(&orders("3")).next(), None);
    println!("{} orders are identical", first.len());
}
