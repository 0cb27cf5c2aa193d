//! The scenario trait, with the options and the outcome of a run.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Excuse;
use crate::Coverage;
use crate::cluster::OperationId;
use crate::cluster::panics::catch;
use crate::faults::{FaultEvent, FaultSchedule};
use crate::isolation::isolated;
use crate::trace::Trace;

/// A test that is determined by a seed, consisting of a cluster, a workload, faults and checks.
///
/// Use [`Simulated`](super::Simulated) to create a scenario from a
/// [`Simulation`](crate::Simulation).
pub trait Scenario: Sync {
    /// Returns the name of the scenario on the command line.
    fn name(&self) -> &'static str;

    /// Returns a one-line description of the scenario.
    fn description(&self) -> &'static str;

    /// Returns the default number of nodes and the supported range.
    fn nodes(&self) -> Nodes;

    /// Returns the coverage points of the scenario. A campaign reports those that no seed has
    /// reached.
    fn coverage_points(&self) -> &'static [&'static str];

    /// Returns the coverage points without which the scenario misses its purpose. The default is
    /// none.
    ///
    /// A campaign of at least 1,000 seeds fails if no seed has reached one of these points, unless
    /// it overrides the number of nodes.
    fn required_points(&self) -> &'static [&'static str] {
        &[]
    }

    /// Returns the excuses that the checks of the scenario can apply. The default is none.
    fn excuses(&self) -> &'static [Excuse] {
        &[]
    }

    /// Returns whether the scenario uses [`Options::faults`] and [`Options::operations`] instead of
    /// generating its own faults and operations. Shrinking requires this. The default is `true`.
    fn accepts_faults(&self) -> bool {
        true
    }

    /// Runs `seed`. A violation is reported in [`Outcome::failure`], and a panic also counts as a
    /// failure.
    fn run(&self, seed: u64, options: &Options) -> Outcome;
}

/// Runs one seed on a new thread. A panic in the scenario is reported as the failure of the run.
pub fn run_seed(scenario: &dyn Scenario, seed: u64, options: &Options) -> Outcome {
    let result = isolated(seed, || catch(|| scenario.run(seed, options)));
    result.unwrap_or_else(|cause| Outcome {
        failure: Some(cause),
        ..Outcome::default()
    })
}

/// The numbers of nodes that a scenario supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Nodes {
    /// The default number of nodes.
    pub default: u32,
    /// The minimum number of nodes.
    pub min: u32,
    /// The maximum number of nodes.
    pub max: u32,
}

/// The options of a run, in addition to its seed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Options {
    /// The number of nodes, or `None` for the default of the scenario. A different number produces
    /// a different run.
    pub nodes: Option<u32>,
    /// The trace events to record as text. This does not affect the run.
    pub lines: Range<u64>,
    /// The faults to inject instead of those generated from the seed. To reproduce an earlier run
    /// of the same seed, pass the faults that it recorded.
    pub faults: Option<FaultSchedule>,
    /// The only client operations to enable. To reproduce an earlier run of the same seed, pass the
    /// operations that it recorded.
    pub operations: Option<BTreeSet<OperationId>>,
    /// The simulated time after which the run may stop. The caller sets this if it is only
    /// interested in failures before that time. Scenarios may ignore the limit.
    pub limit: Option<Duration>,
    /// The deliberate bug to enable on all members.
    #[cfg(feature = "testing")]
    pub mutant: Option<smalti_base::Mutant>,
}

impl Options {
    /// Returns the requested or default number of nodes, clamped to the range of `nodes`.
    #[must_use]
    pub fn nodes(&self, nodes: Nodes) -> u32 {
        self.nodes
            .unwrap_or(nodes.default)
            .clamp(nodes.min, nodes.max)
    }
}

/// The result of a run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// The trace of all events.
    pub trace: Trace,
    /// The simulated duration of the run.
    pub simulated: Duration,
    /// The parameters that were generated from the seed, one per line.
    pub generated: Vec<String>,
    /// The measurements, one per line.
    pub measured: Vec<String>,
    /// The injected faults.
    pub faults: Vec<FaultEvent>,
    /// The value of [`Options::faults`] that reproduces the run, including any pending repairs. If
    /// this is `None`, [`faults`](Self::faults) must reproduce the run, and the scenario must
    /// repair any remaining fault before it checks liveness.
    pub schedule: Option<FaultSchedule>,
    /// The number of [effects](crate::Report::effects) of each fault, if known.
    pub effects: Vec<u64>,
    /// The operations that clients started, if the scenario can [skip](Options::operations) them.
    pub operations: Vec<OperationId>,
    /// The counts of the coverage points.
    pub coverage: Coverage,
    /// The cause of the failure, or `None` if the run passed.
    pub failure: Option<String>,
}
