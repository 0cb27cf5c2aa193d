//! The report of a run.

use std::collections::BTreeSet;

use super::EnabledOperation;
use crate::Coverage;
use crate::faults::{FaultEvent, FaultSchedule};
use crate::names::HostNameMap;
use crate::runner::Milestone;
use crate::time::SimTime;
use crate::timeline::Recording;
use crate::trace::Trace;

/// The events and statistics of a run.
///
/// # Examples
/// ```
/// use smalti_sim::Simulation;
///
/// let report = Simulation::new(7).host("a", |_network| async { Ok(()) }).run().unwrap();
/// println!("{} events in {} s, hash {:016x}", report.events, report.time, report.trace_hash);
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Report {
    /// The seed of the run.
    pub seed: u64,
    /// The hash of the trace. Identical runs have equal hashes.
    pub trace_hash: u64,
    /// The number of events in the trace.
    pub events: u64,
    /// The simulated time at the end of the run.
    pub time: SimTime,
    /// The host names, by [index](crate::NodeIndex).
    pub hosts: Vec<String>,
    /// The injected faults and their times.
    pub faults: Vec<FaultEvent>,
    /// The number of packets, disk calls or tasks that each entry of [`faults`](Self::faults)
    /// affected.
    ///
    /// The number is zero for repairs, and for faults without effect, such as a partition during
    /// which no packets were sent.
    pub effects: Vec<u64>,
    /// The operations for which [`operation_enabled`](crate::operation_enabled) returned `true`.
    pub operations: Vec<EnabledOperation>,
    /// The counts of the [coverage points](crate::reached()).
    pub coverage: Coverage,
    /// The trace, with its checkpoints and any [recorded lines](super::Simulation::record_lines).
    pub trace: Trace,
    /// See [`fault_schedule`](Self::fault_schedule).
    pub(crate) schedule: FaultSchedule,
    /// The features that were used and the notable events that occurred.
    pub(crate) milestones: BTreeSet<Milestone>,
    /// Set if the run was recorded for a timeline.
    pub(crate) recording: Option<Box<Recording>>,
    /// The host of each node id.
    pub(crate) names: HostNameMap,
}

impl Report {
    /// Returns the faults that had no effect, because they were injected too late or hit an idle
    /// component. Repairs are not included.
    pub fn idle_faults(&self) -> impl Iterator<Item = &FaultEvent> {
        let all = self.faults.iter().zip(&self.effects);
        let idle = all.filter(|(event, effect)| **effect == 0 && event.is_disruptive());
        idle.map(|(event, _)| event)
    }

    /// Returns the faults that the plan has injected, as a schedule that reproduces the same trace.
    ///
    /// The schedule includes the repairs that were still pending when the run ended. It excludes
    /// the faults of the script, because the script injects them again.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti_sim::Simulation;
    /// # fn example(simulation: Simulation) -> Result<(), smalti_sim::SimulationError> {
    /// let report = simulation.run()?;
    /// let replayed = simulation.fault_schedule(report.fault_schedule()).run()?;
    /// assert_eq!(replayed.trace_hash, report.trace_hash);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn fault_schedule(&self) -> FaultSchedule {
        self.schedule.clone()
    }
}
