//! The times in which the nodes of a world find and reach each other.

use std::time::Duration;

use super::actions::NodeAction;
use super::context::FAILOVER;
use super::journal::{Journal, Period, ProcessIndex, Stamp};

/// The resolution of a stamp.
pub(super) const CLOCK_STEP: Duration = Duration::from_millis(10);
/// The time in which all nodes learn of a new consumer, producer or handler without faults.
pub(super) const DISCOVERY: Duration = Duration::from_secs(5);
/// The longest announce interval. A node that has missed an announcement receives the next one
/// within this time, or else the entry is overdue.
pub(super) const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(22_500);

impl Journal {
    /// Returns whether a fault can have hidden one of the `peers` from `process` in `period`. The
    /// fault of a third node cannot, unless it is their only bootstrap peer.
    pub(super) fn hides_peers(
        &self,
        process: ProcessIndex,
        peers: impl IntoIterator<Item = ProcessIndex>,
        period: Period,
    ) -> bool {
        let node = self.process(process).node;
        let peers = Vec::from_iter(peers.into_iter().map(|it| self.process(it).node));
        self.faults.iter().any(|fault| {
            let is_of_bootstrap_peer = fault.node == 0 && node != 0 && !self.setup.uses_mdns();
            let takes_part = fault.node == node || peers.contains(&fault.node);
            let effect = fault.period.extended(FAILOVER + ANNOUNCE_INTERVAL);
            ((takes_part && fault.action != NodeAction::Shutdown) || is_of_bootstrap_peer)
                && effect.overlaps(period)
        })
    }

    /// Returns whether `process` is a restarted bootstrap peer, which the other nodes may not have
    /// dialled again by `at`.
    pub(super) fn is_isolated(&self, process: ProcessIndex, at: Stamp) -> bool {
        let process = self.process(process);
        let mut faults = self.faults.iter();
        process.node == 0
            && !self.setup.uses_mdns()
            && at < process.started.plus(FAILOVER + ANNOUNCE_INTERVAL)
            && faults.any(|it| it.node == 0 && it.period.from < process.started)
    }
}
