//! What a run leaves behind.

use std::collections::BTreeSet;

use super::Operation;
use crate::Coverage;
use crate::check::Milestone;
use crate::faults::{FaultEvent, FaultSchedule};
use crate::time::SimTime;
use crate::timeline::Recording;
use crate::trace::Trace;

/// What happened in a run.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// The hash of the trace: equal for equal runs.
    pub trace_hash: u64,
    /// How many events the trace has.
    pub events: u64,
    /// How much time was simulated.
    pub time: SimTime,
    /// What the hosts are called, by their [index](crate::NodeIndex).
    pub hosts: Vec<String>,
    /// Every fault that has struck, and when.
    pub faults: Vec<FaultEvent>,
    /// How much each of the faults has touched: packets, calls of a disk, tasks that were held up. Zero for what did nothing, such as a partition under which
    /// nobody spoke, and for what only ends another.
    pub effects: Vec<u64>,
    /// The operations for which [`operation_enabled`](crate::operation_enabled) returned `true`.
    pub operations: Vec<Operation>,
    /// The [rare states](crate::reached()) that were reached.
    pub coverage: Coverage,
    /// The whole trace: checkpoints, and lines where they were asked for.
    pub trace: Trace,
    /// The features that were used and the notable events that occurred.
    pub(crate) milestones: BTreeSet<Milestone>,
    /// Set if the run was recorded for a timeline.
    pub(crate) recording: Option<Box<Recording>>,
}

impl Report {
    /// The faults that have changed nothing: they came too late, or where nobody was. What only ends another fault is none.
    pub fn idle_faults(&self) -> impl Iterator<Item = &FaultEvent> {
        let all = self.faults.iter().zip(&self.effects);
        let idle = all.filter(|(event, touched)| **touched == 0 && event.is_disruptive());
        idle.map(|(event, _)| event)
    }

    /// The faults as a schedule, for [`Simulation::fault_schedule`](super::Simulation::fault_schedule): it
    /// does the same again without a plan, to the same trace, and can be shortened. What a script has done
    /// is among them: leave the script out, or take its faults out of the schedule.
    #[must_use]
    pub fn fault_schedule(&self) -> FaultSchedule {
        FaultSchedule::from_recorded(&self.faults)
    }
}
