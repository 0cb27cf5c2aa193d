//! Setups that the generator avoids because of an open defect. Each test expects the failure, so it
//! fails once the defect is fixed. Remove the excuse then, and require the setup to pass.

use std::time::Duration;

use smalti_core::groups::Storage;
use smalti_sim::campaign::run_simulation;
use smalti_sim::faults::{Churn, FaultPlan, LinkFaults};

use super::{Access, BacklogSetup, Feature, SystemSetup};
use crate::Options;
use crate::system::run::SystemRun;
use crate::system::simulation;
use crate::system::workloads::workers::SickNode;
use crate::values::seed_hash_order;

const fn churn(every_ms: u64, lasts_ms: u64) -> Churn {
    Churn {
        every: Duration::from_millis(every_ms),
        lasts: Duration::from_millis(lasts_ms),
    }
}

/// Returns a backlog whose first 40 messages have the same key, while the first worker is sick.
fn hot_key_with_sick_worker() -> SystemSetup {
    // Zero stands for no key.
    let further_keys = [
        15, 18, 14, 9, 5, 14, 6, 19, 18, 4, 19, 12, 9, 5, 14, 19, 6, 11, 3, 8, 11, 3, 3, 3, 5, 0,
        11, 17, 5, 0, 5, 8, 0, 3, 7, 12, 11, 5, 0, 11,
    ];
    let further_keys = further_keys.map(|key| Some(key).filter(|key| *key > 0));
    let links = LinkFaults::constant(Duration::from_micros(2_227))
        .with_loss_ppm(4_000)
        .with_reorder_ppm(40_000)
        .with_reorder_delay(Duration::from_millis(413))
        .with_bandwidth(6_000_000);
    let faults = FaultPlan::default()
        .with_links(links)
        .with_flapping(churn(18_752, 178))
        .with_crashes(churn(13_503, 4_071))
        .with_terminations(churn(6_734, 3_265))
        .with_pauses(churn(15_349, 3_371))
        .with_slow_disks(churn(12_334, 845))
        .with_drift_ppm_max(10_000)
        .with_buggify(true)
        .with_prolonged_max(Duration::from_secs(90));
    SystemSetup {
        seed: 1_972_004,
        replicas: 4,
        has_reader: true,
        has_clients: true,
        nat: None,
        access: Access::default(),
        storage: Storage::Durable,
        has_disks: true,
        has_disk_faults: false,
        disk_slowdown: 1,
        has_zones: false,
        lists_servers: false,
        shares_dns_cache: false,
        skips_bootstrap_wait: false,
        has_shipped_settings: true,
        has_blocking_apply: false,
        command_timeout: None,
        pace: Duration::from_millis(1_941),
        features: vec![Feature::Workers],
        backlog: Some(BacklogSetup {
            job_length: Duration::from_millis(100),
            batch: 64,
            acks_first: false,
            max_pending: 8,
            sick_node: SickNode::First,
            keys: [[Some(0); 40], further_keys].concat(),
            poison: vec![41, 54],
            flaky: vec![4, 19, 22, 29, 33, 42, 44, 46, 56, 57, 68, 70],
        }),
        faults,
        has_lossy_path: false,
        lasting_fault: None,
        goodput: None,
    }
}

fn failure(setup: SystemSetup) -> Option<String> {
    seed_hash_order(setup.seed);
    run_simulation(simulation(&SystemRun::new(setup)), &Options::default()).failure
}

#[test]
fn a_sick_worker_on_the_leader_delays_a_hot_key_beyond_the_end_of_the_run() {
    let failure = failure(hot_key_with_sick_worker());
    let failure = failure.expect("the setup passes, so remove the excuse `SICK_LEADER`");
    let expected = "timed out after 1200s while waiting for: workload WorkerWorkload,";
    assert!(failure.starts_with(expected), "{failure}");
}

#[test]
fn the_hot_key_is_processed_in_time_if_the_leader_is_spared() {
    let mut setup = hot_key_with_sick_worker();
    setup.backlog.as_mut().unwrap().sick_node = SickNode::FirstUnlessLeader;
    assert_eq!(failure(setup), None);
}
