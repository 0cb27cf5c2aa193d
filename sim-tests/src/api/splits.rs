//! The conditions under which the book permits a split brain without an operator's command.

use std::collections::BTreeSet;

use super::actions::NodeAction;
use super::context::FAILOVER;
use super::journal::{FaultRecord, HandleRole, Journal, Period, ProcessRecord, Stamp};
use super::reach::{CLOCK_STEP, DISCOVERY};

/// Returns the period in which the end of a node may be known on only one side of `hiding`.
fn surroundings(hiding: &FaultRecord) -> Period {
    let before = hiding.period.from.minus(FAILOVER);
    before.until(hiding.period.until.plus(FAILOVER))
}

impl Journal {
    /// Returns whether the faults that began by `until` permit two active generations. One
    /// partition of any length does not.
    pub(super) fn may_split(&self, until: Stamp) -> bool {
        let faults = || self.faults.iter().filter(|it| it.period.from <= until);
        let coincide = |first: &FaultRecord, second: &FaultRecord| {
            let [first, second] = [first, second].map(|it| it.period.extended(FAILOVER));
            first != second && first.overlaps(second)
        };
        let splits = |hiding: &FaultRecord| {
            let mut others = faults().filter(|other| coincide(hiding, other));
            self.may_lose_known_voters(hiding)
                || self.may_lose_tables(others.clone())
                || self.may_end_seats(hiding)
                || others.any(|other| self.may_divide_seats(hiding, other))
        };
        faults().any(|fault| self.prevents_meeting(fault))
            || faults().filter(|fault| fault.hides_node()).any(splits)
    }

    /// Returns whether `fault` can keep a new process without a list from meeting the others.
    fn prevents_meeting(&self, fault: &FaultRecord) -> bool {
        let is_new = |process: &ProcessRecord| {
            let search = process.started.until(process.started.plus(DISCOVERY));
            (process.node != fault.node || fault.hides_node()) && fault.period.overlaps(search)
        };
        let mut processes = self.processes.iter();
        self.setup.uses_seats() && processes.any(is_new)
    }

    /// Returns whether shutdowns can end all seats on one side of `hiding`. A crashed node ends
    /// only by a restart, which [`prevents_meeting`](Self::prevents_meeting) covers.
    fn may_end_seats(&self, hiding: &FaultRecord) -> bool {
        let nearby = surroundings(hiding);
        let shutdowns = self.faults.iter().filter(|fault| {
            let start = fault.period.from;
            fault.action == NodeAction::Shutdown && nearby.contains(start.until(start))
        });
        let ended: BTreeSet<usize> = shutdowns.map(|fault| fault.node).collect();
        // Three nodes that have met have three seats. A side removes the unreachable one only if it
        // has the other two.
        let has_met = |process: &&ProcessRecord| {
            process.started.plus(DISCOVERY) <= hiding.period.from && nearby.from < process.stopped
        };
        let has_three_seats = self.processes.iter().filter(has_met).count() >= 3;
        self.setup.uses_seats() && ended.len() > usize::from(has_three_seats)
    }

    /// Returns whether `other` makes the partition `hiding` a partial or a different one.
    fn may_divide_seats(&self, hiding: &FaultRecord, other: &FaultRecord) -> bool {
        let [first, second] = [hiding, other].map(|it| it.period.from.time);
        let is_same_partition = [hiding.action, other.action] == [NodeAction::Partition; 2]
            && self.setup.share_far_side(hiding.node, other.node)
            && first.abs_diff(second) <= CLOCK_STEP;
        self.setup.uses_seats() && other.hides_node() && !is_same_partition
    }

    /// Returns whether `faults` restart a quorum of the bootstrap peers without their state.
    fn may_lose_tables<'a>(&self, faults: impl Iterator<Item = &'a FaultRecord>) -> bool {
        let restarts = faults.filter(|fault| self.restarts_bootstrap_peer(fault));
        let peers: BTreeSet<usize> = restarts.map(|fault| fault.node).collect();
        self.setup.is_diskless
            && !self.setup.uses_seats()
            && 2 * peers.len() > self.setup.bootstrap_peers()
    }

    /// Returns whether all voters of an in-memory group that a bootstrap peer or a member knows can
    /// have ended around the time of `hiding`.
    fn may_lose_known_voters(&self, hiding: &FaultRecord) -> bool {
        let nearby = surroundings(hiding);
        let voters = self.handles.iter().filter(|handle| {
            matches!(handle.role, HandleRole::Writer | HandleRole::Joiner)
                && self.may_end_in(handle, nearby)
        });
        let ended: BTreeSet<usize> = voters.map(|it| self.process(it.process).node).collect();
        // Two writers have a single voter, so three voters can shrink to one that ends next.
        let has_three_voters = self.writer_nodes(nearby.from.until(nearby.from)).len() >= 3;
        !self.setup.is_durable && ended.len() > usize::from(has_three_voters)
    }
}
