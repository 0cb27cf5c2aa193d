//! The lifecycle of groups in simulated deployments, with fixed sequences of operations.
//!
//! The results appear in `results.md` in this directory. This command measures them again with more
//! seeds and rewrites the page:
//!
//! ```console
//! $ SMALTI_REWRITE=1 cargo test -p smalti-sim-tests --test integration lifecycle::
//! ```

mod cases;
mod page;
mod results;
mod targets;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use smalti_core::groups::Storage;
use smalti_sim::{SimulatedTime, Simulation};
use smalti_sim_tests::deployments::{DeploymentChecker, DeploymentSetup, Layout};
use tracing_subscriber::EnvFilter;

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn memory() -> DeploymentSetup {
    DeploymentSetup::recommended(Storage::default())
}

fn durable() -> DeploymentSetup {
    DeploymentSetup::recommended(Storage::Durable)
}

/// Returns `setup` with another layout and the default `bootstrap_wait`.
fn with_default_wait(layout: Layout, setup: DeploymentSetup) -> DeploymentSetup {
    DeploymentSetup {
        layout,
        skips_wait: false,
        ..setup
    }
}

/// Returns the host names of the replicas with these ordinals.
fn hosts(ordinals: impl IntoIterator<Item = usize>) -> Vec<String> {
    ordinals
        .into_iter()
        .map(|it| format!("shop-{it}"))
        .collect()
}

/// Runs `simulation`. `RUST_LOG` enables the log of the nodes.
fn run_with_log(simulation: &Simulation) -> Result<(), String> {
    let log = tracing_subscriber::fmt()
        .with_timer(SimulatedTime)
        .with_env_filter(EnvFilter::try_from_default_env().unwrap_or_else(|_| "off".into()))
        .with_ansi(false)
        .with_test_writer();
    let report = tracing::subscriber::with_default(log.finish(), || simulation.run());
    report.map(drop).map_err(|error| error.to_string())
}

/// Runs `script` and returns its result.
#[track_caller]
fn run<T: 'static>(
    seed: u64,
    setup: &DeploymentSetup,
    script: impl AsyncFn(&DeploymentChecker) -> Result<T, String> + Copy + 'static,
) -> T {
    let result = Rc::new(RefCell::new(None));
    let slot = result.clone();
    let simulation = setup.simulation(seed, move |cluster| {
        let slot = slot.clone();
        async move { drop(slot.replace(Some(script(&cluster).await))) }
    });
    let outcome = run_with_log(&simulation);
    match outcome.and_then(|()| result.take().expect("the script has ended")) {
        Ok(value) => value,
        Err(error) => panic!("seed {seed} of {setup:?}: {error}"),
    }
}
