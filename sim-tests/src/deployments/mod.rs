//! `deployments`: random sequences of deployment operations under write load.
//!
//! Each [`Operation`] states which writes it may lose, how long it may pause writes, and whether it
//! may require an operator. The [`DeploymentChecker`] checks these limits and acts as the operator.
//! The tests in `tests/lifecycle` use the same parts for fixed sequences.

mod app;
mod cluster;
mod operations;
mod operator;
mod setup;

use std::time::Duration;

use smalti_sim::operation_enabled;
use smalti_sim::rng::{Streams, below, between, chance};

pub use self::cluster::{DeploymentChecker, Limit, Limits, Measurement};
pub use self::operations::Operation;
pub use self::operator::Remedy;
pub use self::setup::{DeploymentSetup, Layout};
use crate::cluster::{Findings, observe};
use crate::{Nodes, Options, Outcome, Scenario};

/// The scenario `deployments`.
pub struct Deployments;

/// The maximum number of operations after the first start.
const OPERATIONS_MAX: u64 = 5;

/// The maximum pause between two operations. Half of the operations start without a pause.
const PAUSE_MAX: Duration = Duration::from_secs(6);

const LOST_WRITES: &str = "an operation lost writes, as the design permits";
const NEEDED_OPERATOR: &str = "an operation required an operator";

impl Scenario for Deployments {
    fn name(&self) -> &'static str {
        "deployments"
    }

    fn description(&self) -> &'static str {
        "groups survive updates, scaling, crash loops and restarts without loss or an operator"
    }

    fn nodes(&self) -> Nodes {
        Nodes {
            default: 3,
            min: 3,
            max: 7,
        }
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        &[LOST_WRITES, NEEDED_OPERATOR]
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let streams = Streams::new(seed);
        let mut setup = DeploymentSetup::random(&mut streams.stream("setup"));
        setup.replicas = options.nodes(self.nodes()) as usize;
        setup.mutant = options.mutant;
        let findings = Findings::default();
        let found = findings.clone();
        let simulation = setup.simulation(seed, move |cluster| {
            let (streams, findings) = (streams.clone(), found.clone());
            async move { findings.conclude(operate(&cluster, &streams, &findings).await) }
        });
        observe(simulation, vec![format!("{setup:?}")], &findings, options)
    }
}

async fn operate(
    cluster: &DeploymentChecker,
    streams: &Streams,
    findings: &Findings,
) -> Result<(), String> {
    let perform = async |operation: Operation| {
        let measured = cluster.perform(&operation).await;
        let measured = measured.map_err(|error| format!("{operation:?}: {error}"))?;
        findings.measure(format!("{operation:?}: {measured:?}"));
        if measured.iter().any(|group| group.lost > 0) {
            findings.reach(LOST_WRITES);
        }
        if measured.iter().any(|group| group.remedy.is_some()) {
            findings.reach(NEEDED_OPERATOR);
        }
        Ok::<(), String>(())
    };
    let rng = &mut streams.stream("sequence");
    let is_partitioned = cluster.setup().layout == Layout::Mdns && chance(rng, 300_000);
    perform(match is_partitioned {
        true => Operation::PartitionedStart,
        false => Operation::FirstStart,
    })
    .await?;
    for number in 0..=below(rng, OPERATIONS_MAX) {
        // Each operation has its own random stream, so that shrinking can skip one operation
        // without changing the others.
        let rng = &mut streams.stream(&format!("operation {number}"));
        let operation = Operation::random(rng, cluster);
        if operation_enabled(format_args!("{operation:?}")) {
            if chance(rng, 500_000) {
                cluster.sleep(between(rng, Duration::ZERO, PAUSE_MAX)).await;
            }
            perform(operation).await?;
        }
    }
    // Wait before the last check. If a generation was created by mistake, several seconds may pass
    // before its writes are discarded.
    perform(Operation::Idle(PAUSE_MAX)).await
}
