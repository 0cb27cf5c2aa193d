//! What a scenario is, and what a run of one gives.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use crate::Coverage;
use crate::cluster::OperationId;
use crate::faults::{FaultEvent, FaultSchedule};
use crate::trace::Trace;

/// A cluster, what happens to it, and what must hold: a function of the seed.
pub trait Scenario: Sync {
    /// What it is called on the command line.
    fn name(&self) -> &'static str;

    /// What it shows, in one line.
    fn description(&self) -> &'static str;

    /// How many nodes it has.
    fn nodes(&self) -> Nodes;

    /// States that matter and are seldom reached. A campaign says which of them no seed has
    /// reached.
    fn coverage_points(&self) -> &'static [&'static str];

    /// States that excuse a run from some of its checks, each with how many runs of a million may reach it: a
    /// campaign of a thousand seeds or more fails where more do. Default: none.
    fn excuses(&self) -> &'static [(&'static str, u32)] {
        &[]
    }

    /// Whether [`Options::faults`] and [`Options::operations`] take the place of what is drawn, so that a
    /// failure can be made smaller. Default: yes.
    fn accepts_faults(&self) -> bool {
        true
    }

    /// Whether [`Options::full_stack`] means something: it runs whole nodes. Default: yes.
    fn runs_full_nodes(&self) -> bool {
        true
    }

    /// Runs `seed`. What is found wrong is in the outcome; a panic is a finding too.
    fn run(&self, seed: u64, options: &Options) -> Outcome;
}

/// How many nodes a scenario has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Nodes {
    /// Where nothing else is asked for.
    pub default: u32,
    /// The fewest with which it makes sense.
    pub min: u32,
    /// The most that it can take.
    pub max: u32,
}

/// What may be chosen for a run besides its seed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// The number of nodes; `None` for the scenario's own. Another number is another run.
    pub nodes: Option<u32>,
    /// The events of the trace that are kept as text. It changes nothing else.
    pub lines: Range<u64>,
    /// The faults of the run, in place of those drawn from the seed. The ones that another run of the seed
    /// has recorded make it the same run again.
    pub faults: Option<FaultSchedule>,
    /// The operations of clients that take place, and no others. The ones that another run of the seed has done make it the same run again.
    pub operations: Option<BTreeSet<OperationId>>,
    /// A run that has not failed after so much simulated time need not go on: the caller waits for a failure that came earlier. Scenarios may ignore it.
    pub limit: Option<Duration>,
    /// Whole nodes have production's QUIC stack and stores.
    pub full_stack: bool,
    /// The rule that all members break.
    #[cfg(feature = "testing")]
    pub mutant: Option<smalti_base::Mutant>,
}

impl Options {
    /// The number of nodes: what was asked for, within what `nodes` allows.
    #[must_use]
    pub fn nodes(&self, nodes: Nodes) -> u32 {
        self.nodes
            .unwrap_or(nodes.default)
            .clamp(nodes.min, nodes.max)
    }
}

/// What a run gives.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// All that happened.
    pub trace: Trace,
    /// How much time passed in the simulation.
    pub simulated: Duration,
    /// What was drawn from the seed, one thing a line.
    pub generated: Vec<String>,
    /// What was measured, one thing a line.
    pub measured: Vec<String>,
    /// The faults that struck, but for those that belong to the scenario itself.
    pub faults: Vec<FaultEvent>,
    /// How much each of them [has touched](crate::Report::effects), where that is known.
    pub effects: Vec<u64>,
    /// The operations that its clients began, where they can be [left out](Options::operations).
    pub operations: Vec<OperationId>,
    /// How often each rare state was reached.
    pub coverage: Coverage,
    /// What was found wrong.
    pub failure: Option<String>,
}
