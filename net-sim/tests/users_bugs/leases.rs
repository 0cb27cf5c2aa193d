//! Bugs of applications that use leases.
//!
//! The book shows the timeline of `a_stale_lease_holder`, which the test writes to
//! `target/smalti-sim`.

use std::time::Duration;

use smalti_base::unique_id;
use smalti_core::Network;
use smalti_core::collections::Map;
use smalti_core::leases::{LeaseConfig, Leases};
use smalti_sim::faults::{Churn, FaultPlan};
use smalti_sim::{AppResult, Simulation, operation_enabled};
use tokio::time::{Instant, interval_at, sleep};

use super::{CHURN, assert_finds_bug};

const SECOND: Duration = Duration::from_secs(1);

/// Increments a balance under a lock, but does not fence the write with the token of the lease.
async fn deposit(network: Network, turn: u32) -> AppResult {
    let mut pace = interval_at(Instant::now() + (1 + turn) * SECOND, 3 * SECOND);
    let config = LeaseConfig::default().with_time_to_live(2 * SECOND);
    let locks = Leases::<u32>::open_with_config(&network, unique_id!("lock"), config).await?;
    let balances = Map::<u32, u64>::builder(&network, unique_id!("balance"));
    let balances = balances.online_writer().await?;
    loop {
        pace.tick().await;
        if operation_enabled("deposit") {
            let lease = locks.lock(0).await?;
            let read = balances.get(&0).unwrap_or(0);
            tracing::info!("got {read}");
            sleep(SECOND * 3 / 4).await;
            tracing::info!("set {}", read + 1);
            let replaced = balances.insert(0, read + 1).await?.output;
            assert!(replaced.unwrap_or(0) == read, "a deposit is lost");
            lease.release().await;
        }
    }
}

#[test]
fn a_stale_lease_holder() {
    let pauses = Churn {
        lasts: 6 * SECOND,
        ..CHURN
    };
    assert_finds_bug("a deposit is lost", |seed| {
        Simulation::new(seed)
            .service("ann", |network| deposit(network, 0))
            .service("bob", |network| deposit(network, 1))
            .service("eve", |network| deposit(network, 2))
            .faults(FaultPlan::default().with_pauses(pauses))
            .script(|control| async move { control.sleep(12 * SECOND).await })
    });
}
