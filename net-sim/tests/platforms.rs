//! Tests the behaviour that depends on the platform. `.ci/run platforms` also runs it on ARM.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the applications use the clocks and the randomness of the operating system"
)]

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use rand_core::{OsRng, TryRngCore};
use smalti::collections::Map;
use smalti::prelude::*;
use smalti_sim::{AppResult, Simulation, check, sleep};

/// Whether the documentation promises the interception for this build.
const IS_INTERCEPTED: bool = cfg!(any(
    all(
        feature = "intercept",
        target_os = "linux",
        target_env = "gnu",
        target_pointer_width = "64"
    ),
    all(feature = "intercept-macos", target_os = "macos")
));

collection!(Boots = Map<u64, ()>, "boots", durable);

#[test]
fn the_standard_clocks_are_simulated_if_intercepted() {
    const WAIT: Duration = Duration::from_secs(600);
    let simulation = Simulation::new(0).without_tokio_timers().duration(2 * WAIT);
    let simulation = simulation.client("shop", || async {
        let monotonic = Instant::now();
        let wall = SystemTime::now();
        sleep(WAIT).await;
        assert_eq!(monotonic.elapsed() >= WAIT, IS_INTERCEPTED);
        assert_eq!(SystemTime::now() >= wall + WAIT, IS_INTERCEPTED);
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn randomness_follows_the_seed_if_intercepted() {
    let sources: [fn() -> u64; 2] = [
        || RandomState::new().hash_one(0),
        || OsRng.try_next_u64().unwrap(),
    ];
    for source in sources {
        let values = Arc::new(Mutex::new(BTreeSet::new()));
        // The first seed runs twice.
        check(2, |seed| {
            let values = values.clone();
            Simulation::new(seed).client("shop", move || {
                values.lock().unwrap().insert(source());
                async { Ok(()) }
            })
        });
        let expected = if IS_INTERCEPTED { 2 } else { 3 };
        assert_eq!(values.lock().unwrap().len(), expected);
        assert_ne!(source(), source(), "other threads have real randomness");
    }
}

#[test]
fn a_process_without_interception_prints_one_notice() {
    let mut child = Command::new(std::env::current_exe().unwrap());
    let output = child.arg("if_intercepted").output().unwrap();
    let results = String::from_utf8_lossy(&output.stdout);
    assert!(results.contains("ok. 2 passed"), "{results}");
    let log = String::from_utf8_lossy(&output.stderr);
    let notices = log.matches("are not simulated").count();
    assert_eq!(notices, usize::from(!IS_INTERCEPTED), "{log}");
}

/// Prints the trace hashes, which `.ci/run platforms` compares between x86-64 and ARM.
#[test]
fn a_durable_map_survives_a_crash_of_all_hosts() {
    const HOSTS: [&str; 3] = ["a", "b", "c"];
    for seed in 0..smalti_base::by_tier(1, 3) {
        let acknowledged = Arc::new(Mutex::new(Vec::new()));
        let mut simulation = Simulation::new(seed).without_tokio_timers();
        for host in HOSTS {
            let acknowledged = acknowledged.clone();
            simulation = simulation.service_with(
                host,
                |builder| builder.with_data_dir("data"),
                move |network| record_boot(network, acknowledged.clone()),
            );
        }
        let simulation = simulation.script(move |control| {
            let acknowledged = acknowledged.clone();
            async move {
                let boots = || acknowledged.lock().unwrap().len();
                control.wait_until(|| boots() == HOSTS.len()).await;
                control.crash(HOSTS);
                control.sleep(Duration::from_secs(1)).await;
                control.restart(HOSTS);
                control.wait_until(|| boots() == 2 * HOSTS.len()).await;
            }
        });
        let report = simulation.run().unwrap();
        println!(
            "trace of seed {seed}: {:016x} at {}",
            report.trace_hash, report.time
        );
    }
}

/// Writes a new key, and checks that the map has all keys that were acknowledged before.
async fn record_boot(network: Network, acknowledged: Arc<Mutex<Vec<u64>>>) -> AppResult {
    let acknowledged = || acknowledged.lock().expect("no host has panicked");
    let boots = Boots::online_writer(&network).await?;
    let earlier = acknowledged().clone();
    let key = network.clock().wall().as_micros();
    boots.insert(key, ()).await?;
    assert!(earlier.iter().all(|key| boots.contains_key(key)));
    acknowledged().push(key);
    std::future::pending().await
}
