//! Tests the forced recovery of a collection that has lost quorum.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::id::StoreId;
use smalti_base::unique_id;
use smalti_core::Network;
use smalti_core::collections::CollectionConfig;
use smalti_core::groups::{GenerationChangeCause, Storage};
use smalti_sim::{AppResult, Simulation};
use tokio::time::sleep;

use crate::collections::{Numbers, keep_open};

const ID: StoreId = unique_id!("map that loses its quorum");
const HOSTS: [&str; 3] = ["a", "b", "c"];

/// The progress of the hosts.
#[derive(Clone, Default)]
struct RecoveryProgress {
    complete: Rc<Cell<u32>>,
    has_recovered: Rc<Cell<bool>>,
}

/// Writes a key, waits until quorum is lost, and then forces a recovery.
async fn write_and_recover(network: Network, key: u32, progress: RecoveryProgress) -> AppResult {
    let config = CollectionConfig::default().with_storage(Storage::Durable);
    let map = Numbers::builder(&network, ID)
        .with_config(config)
        .online_writer()
        .await?;
    map.insert(key, 1).await?;
    while map.len() < HOSTS.len() || map.status().voters.len() < HOSTS.len() {
        sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(map.status().quorum_lost, None);
    progress.complete.set(progress.complete.get() + 1);
    map.when().quorum_lost().await?;
    let missing = map.status().quorum_lost.ok_or("no writer is missing")?;
    assert_eq!(missing.len(), 2);
    let changed = map.when().generation_changed();
    // Recovery is not automatic, because there is no proof that the missing writers are permanently
    // lost.
    sleep(Duration::from_secs(30)).await;
    assert!(!changed.is_condition_met());
    map.recover()?;
    changed.await?;
    let changes = map.take_generation_changes();
    let [change] = &changes[..] else {
        return Err(format!("{changes:?}").into());
    };
    let cause = GenerationChangeCause::LostQuorum { is_proved: false };
    assert_eq!((change.number, change.cause), (1, cause));
    map.online().await?;
    assert_eq!(map.status().quorum_lost, None);
    if let Some(discarded) = change.contents::<Numbers>()? {
        assert!(discarded.keys().eq(&[0, 1, 2]));
    }
    map.insert(9, 1).await?;
    assert!(map.keys().eq([0, 1, 2, 9]));
    progress.has_recovered.set(true);
    keep_open(map).await
}

#[test]
fn map_without_quorum_reports_missing_writers_and_recovers_on_request() {
    let progress = RecoveryProgress::default();
    let mut simulation = Simulation::new(161).duration(Duration::from_secs(180));
    for (key, name) in (0..).zip(HOSTS) {
        let progress = progress.clone();
        simulation = simulation.service_with(
            name,
            |builder| builder.with_data_dir("data"),
            move |network| write_and_recover(network, key, progress.clone()),
        );
    }
    let simulation = simulation.script(move |control| {
        let progress = progress.clone();
        async move {
            control.wait_until(|| progress.complete.get() == 3).await;
            control.crash("a");
            control.crash("b");
            control.wait_until(|| progress.has_recovered.get()).await;
        }
    });
    simulation.run().unwrap();
}
