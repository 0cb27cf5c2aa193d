//! The oracles for a single voter that stops or fails. The other writers may see its fault only as
//! a delay, and its shutdown not at all.

use std::time::Duration;

use super::actions::NodeAction;
use super::context::FAILOVER;
use super::journal::{
    CallRecord, CallResult, Declaration, FaultRecord, HandleRole, Journal, Method, Period,
};
use super::world::NodeSettings;

/// The time for an election after 2.5 s without a heartbeat, and for one split vote.
const ELECTION: Duration = Duration::from_secs(6);

pub(super) const WRITE_MASKED: &str = "a command succeeded during the fault of another voter";

impl Method {
    /// Returns whether a call waits for nothing but the commit of its commands.
    pub(super) const fn is_command(self) -> bool {
        matches!(
            self,
            Self::Write | Self::Removal | Self::TryAcquire | Self::Release
        )
    }
}

impl Journal {
    /// Returns whether `fault` is the shutdown of a node that the others do not need, because a
    /// majority of the voters and a bootstrap peer remain. Such a shutdown excuses nothing.
    pub(super) fn is_dispensable(&self, fault: &FaultRecord) -> bool {
        let setup = &self.setup;
        let is_sole_peer = self.restarts_bootstrap_peer(fault) && setup.bootstrap_peers() < 3;
        if fault.action != NodeAction::Shutdown || (is_sole_peer && !setup.uses_mdns()) {
            return false;
        }
        let period = fault.period.extended(self.propagation());
        let before = fault.period.from.minus(Duration::ZERO);
        let (writers, mut remaining) = if setup.subject.has_fixed_members() {
            let members = (0..setup.nodes.len()).filter(|it| !setup.is_diskless_client(*it));
            (members.clone().collect(), members.collect())
        } else {
            let remaining = self.writer_nodes(before.until(period.until));
            (self.writer_nodes(before.until(before)), remaining)
        };
        // A node that has restarted may not be ready yet.
        let faults = self.faults.iter();
        for other in faults.filter(|it| it.period.extended(FAILOVER).overlaps(period)) {
            remaining.remove(&other.node);
        }
        remaining.len() >= 2 && writers.len() <= remaining.len() + 1
    }

    /// Checks that the fault of another node only delays a command by an election. Returns whether
    /// there was such a fault.
    pub(super) fn check_masking(&self, call: &CallRecord) -> Result<bool, String> {
        let period = call.period;
        if !call.method.is_command() || !self.is_masked(call, period) {
            return Ok(false);
        }
        // A transaction also waits for its reads, and for the writes that it conflicts with.
        if period.length() > ELECTION + self.propagation() && !self.is_transaction(call) {
            let violation = "the fault of one voter delays a command on the majority";
            return Err(format!("{violation}: {}", self.describe(call)));
        }
        Ok(call.result == CallResult::Succeeded)
    }

    /// Returns whether the writer of `call` belongs to a healthy majority throughout `period`,
    /// while a single other node has a fault.
    pub(super) fn is_masked(&self, call: &CallRecord, period: Period) -> bool {
        let node = self.process(call.process).node;
        let is_writer = call.handle.is_some_and(|handle| {
            let handle = self.handle(handle);
            handle.role == HandleRole::Writer
                && handle.declaration == Declaration::Usual
                && handle.online < period.from
        });
        // A member that has returned from an earlier fault may still be on probation.
        let faults = self.faults.iter();
        let mut nearby = faults.filter(|it| it.period.extended(2 * FAILOVER).overlaps(period));
        let (Some(fault), None) = (nearby.next(), nearby.next()) else {
            return false;
        };
        let before = fault.period.from.minus(Duration::ZERO);
        let throughout = before.min(period.from).until(period.until);
        let healthy = self.writer_nodes(throughout);
        let ends_elsewhere = self.handles.iter().any(|it| {
            it.role != HandleRole::Client
                && self.process(it.process).node != fault.node
                && self.may_end_in(it, throughout)
        });
        // A leave removes a vote before it returns, even if it then fails.
        let leaves_elsewhere = self.calls.iter().any(|it| {
            it.method == Method::Leave
                && self.process(it.process).node != fault.node
                && it.period.overlaps(before.until(before))
        });
        let is_slowed = self.setup.nodes.iter().any(|it| {
            matches!(
                it,
                NodeSettings::SlowElections | NodeSettings::ShortTimeouts
            )
        });
        is_writer
            && fault.node != node
            && fault.period.extended(FAILOVER).overlaps(period)
            && healthy.contains(&node)
            && healthy.iter().filter(|it| **it != fault.node).count() >= 2
            && self.writer_nodes(before.until(before)).len() >= 3
            && !ends_elsewhere
            && !leaves_elsewhere
            && !is_slowed
            && self.excuse_loss(period).is_none()
            && (self.excuse_wrong_type(Declaration::WrongKeyType, period)).is_none()
    }
}
