//! The times in which the nodes of a world find and reach each other.

use std::time::Duration;

use super::actions::NodeAction;
use super::context::FAILOVER;
use super::journal::{Journal, Period, ProcessIndex};

/// The resolution of a stamp.
pub(super) const CLOCK_STEP: Duration = Duration::from_millis(10);
/// The time in which all nodes learn of a new consumer, producer or handler without faults.
pub(super) const DISCOVERY: Duration = Duration::from_secs(5);
/// The longest announce interval. A node that has missed an announcement receives the next one
/// within this time, or else the entry is overdue.
pub(super) const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(22_500);

impl Journal {
    /// Returns whether a fault can have left the catalog of `process` outdated in `period`, or can
    /// have made a peer unreachable.
    ///
    /// The orderly end of the node's previous process is no fault, so that the process is a job.
    pub(super) fn hides_peers(&self, process: ProcessIndex, period: Period) -> bool {
        let process = self.process(process);
        self.faults.iter().any(|fault| {
            let is_predecessor = fault.action == NodeAction::Shutdown
                && fault.node == process.node
                && fault.period.from < process.started;
            let effect = fault.period.extended(FAILOVER + ANNOUNCE_INTERVAL);
            !is_predecessor && effect.overlaps(period)
        })
    }
}
