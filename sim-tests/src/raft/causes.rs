//! Checks that each failed request has a cause in the schedule that explains its error.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use smalti_consensus::config::{LeadershipPreference, Storage};
use smalti_consensus::driver::{CallId, Outcome, ReadError, Rejection, Role};
use smalti_consensus::entries::GenerationPhase;
use smalti_consensus::ids::{Member, Term};
use smalti_consensus::testing::Majorities;
use smalti_core::internal::InternalSettings;
use smalti_sim::NodeIndex;
use smalti_sim::faults::{Fault, LinkFaults};
use smalti_sim::time::SimTime;

use super::cluster::{POLL_INTERVAL, RaftCluster, RaftContext};
use super::{excuses, peers};

/// The number of election timeouts for which a cause explains failures after it has ended.
const ELECTIONS: u32 = 2;

/// The number of consecutive messages and of syncs that a handover and a retried read can take.
const HANDOVER_MESSAGES: u32 = 12;
const HANDOVER_SYNCS: u32 = 6;

/// Returns the greatest factor by which the elections up to `term` can extend the timeouts, if they
/// can. The first term needs no election, and the next two elections cause no backoff.
const fn backoff_factor(term: Term) -> Option<u32> {
    match term.0 {
        ..4 => None,
        4 => Some(2),
        _ => Some(4),
    }
}

/// The events of a run that can make requests fail.
#[derive(Default)]
pub(super) struct FailureCauses {
    /// The latest time at which a fault was in effect.
    fault_at: SimTime,
    /// The latest time at which the election backoff may have left the group without a leader.
    backoff_at: Option<SimTime>,
    /// The nodes that are starting for the first time, leaving or restarting gracefully.
    off_duty: BTreeSet<NodeIndex>,
    /// The latest time at which each node was off duty.
    off_duty_at: BTreeMap<NodeIndex, SimTime>,
    /// The highest latency that a link has had.
    latency_max: Duration,
    /// The number of starts of all nodes.
    starts: u32,
    /// Whether an operator has requested a recovery.
    pub(super) is_recovery_requested: bool,
}

impl FailureCauses {
    /// Records that a fault is in effect at `at`, which may be in the future.
    pub(super) fn record_fault(&mut self, at: SimTime) {
        self.fault_at = self.fault_at.max(at);
    }

    pub(super) fn record_start(&mut self, node: NodeIndex, boot_number: u32) {
        self.starts += 1;
        if boot_number == 0 {
            self.off_duty.insert(node);
        }
    }

    /// Records that a node was asked to leave or to shut down.
    pub(super) fn record_stop(&mut self, node: NodeIndex) {
        self.off_duty.insert(node);
    }
}

impl RaftCluster {
    /// Records whether a fault is still in effect, or has left the group unable to serve requests.
    pub(super) fn observe_causes(&mut self, ctx: &mut RaftContext) {
        // A retransmission can block its stream long after the loss has ended.
        self.causes.record_fault(self.network.retransmitted_until);
        self.observe_duty(ctx);
        let nodes = (0..ctx.nodes_count()).map(NodeIndex);
        let mut nodes = nodes.filter(|node| !self.node(*node).has_left());
        let is_faulty = nodes.any(|node| {
            self.is_impaired(node, ctx) || (self.is_on_duty(node) && !self.can_serve(node, ctx))
        });
        if is_faulty {
            self.causes.record_fault(ctx.now());
        } else if self.is_backing_off(ctx) {
            // The next observation may follow the election.
            self.causes.backoff_at = Some(ctx.now() + POLL_INTERVAL);
        }
    }

    /// Records an injected fault, unless it only restarts a process that has stopped gracefully.
    pub(super) fn observe_fault(&mut self, fault: &Fault, now: SimTime) {
        match fault {
            Fault::Restart(node) if !self.is_on_duty(*node) => return,
            Fault::Crash(node) if self.stopping.contains(node) && self.node(*node).is_stopped() => {
                return;
            }
            Fault::Crash(node) => drop(self.causes.off_duty.remove(node)),
            _ => {}
        }
        self.causes.record_fault(now);
    }

    /// Returns the nodes to duty that have joined the group, or have refused to leave it.
    fn observe_duty(&mut self, ctx: &mut RaftContext) {
        let latency = ctx.faults().links(NodeIndex(0), NodeIndex(1)).latency.max;
        self.causes.latency_max = self.causes.latency_max.max(latency);
        for node in self.causes.off_duty.clone() {
            self.causes.off_duty_at.insert(node, ctx.now());
            let is_staying = !self.stopping.contains(&node) && !self.is_departing(node);
            if self.node(node).has_left() || (is_staying && self.can_serve(node, ctx)) {
                self.causes.off_duty.remove(&node);
            }
        }
    }

    fn is_on_duty(&self, node: NodeIndex) -> bool {
        !self.causes.off_duty.contains(&node)
    }

    /// Returns whether no node leads, and the election backoff since the last disturbance can
    /// explain that.
    fn is_backing_off(&self, ctx: &RaftContext) -> bool {
        let live = self.live(ctx);
        let seen = || live.iter().map(|node| &self.node(*node).seen);
        let factor = seen().map(|it| it.term).max().and_then(backoff_factor);
        let until = |factor| self.disturbed_at() + self.setup.backoff_time(factor) * ELECTIONS;
        seen().all(|it| it.role != Role::Leader)
            && factor.is_some_and(|factor| ctx.now() <= until(factor))
    }

    /// Returns the latest time of a fault. Maintenance counts only if the links and the disks are
    /// too slow to complete a handover within the timeouts.
    fn disturbed_at(&self) -> SimTime {
        let fault_at = self.causes.fault_at.max(self.clients.forced_at);
        let maintained_at = self
            .causes
            .off_duty_at
            .values()
            .copied()
            .fold(self.clients.transferred_at, SimTime::max);
        let handover =
            self.causes.latency_max * HANDOVER_MESSAGES + self.setup.disk.1 * HANDOVER_SYNCS;
        if handover
            < self
                .config()
                .query_timeout
                .min(self.config().election_timeout)
        {
            fault_at
        } else {
            fault_at.max(maintained_at)
        }
    }

    /// Checks that the outcome of a write is a success, or has a cause.
    pub(super) fn check_write_failure(
        &mut self,
        id: CallId,
        outcome: &Outcome,
        ctx: &mut RaftContext,
    ) {
        let call = self.clients.calls[id.0 as usize];
        let node = call.node;
        let has_cause = match outcome {
            Outcome::Applied(..) | Outcome::OutputLost { .. } | Outcome::Cancelled => return,
            Outcome::Rejected(Rejection::Stopped) => self.must_stop(node),
            Outcome::Unknown if self.node(node).is_stopped() => self.must_stop(node),
            Outcome::Unknown if self.evicts_sessions() => {
                return self.coverage.reach(excuses::SESSION_EVICTED);
            }
            // A recovery or a rollback ends sessions. A member that catches up from a snapshot may
            // miss whether a command or its withdrawal was applied.
            Outcome::Unknown => {
                let me = self.node(node).seen.me;
                let is_rolled_back = me.is_some_and(|me| self.harness.ledger.was_rolled_back(&me));
                let is_withdrawn = call.is_cancelled || self.config().min_voters > 1;
                (self.may_switch_generation() || is_rolled_back || is_withdrawn)
                    && self.was_disturbed(node, call.called, ctx)
            }
            Outcome::Rejected(Rejection::NotEnoughVoters) => {
                let min_voters = self.config().min_voters;
                let is_short = self.count_eligible(ctx) < min_voters as usize;
                min_voters > 1 && (is_short || self.was_disturbed(node, call.called, ctx))
            }
            Outcome::Rejected(Rejection::Conflict(_)) | Outcome::Discarded { .. } => {
                self.has_several_generations() && self.was_disturbed(node, call.called, ctx)
            }
            Outcome::Rejected(_) => false,
        };
        assert!(
            has_cause,
            "a write of {node} at {} ends with {outcome:?} without a cause; the last fault was in \
             effect at {}",
            call.called, self.causes.fault_at
        );
        self.coverage.reach(excuses::REQUEST_DISTURBED);
    }

    /// Checks that the failure of a read, which was requested at `called`, has a cause.
    pub(super) fn check_read_failure(
        &mut self,
        node: NodeIndex,
        called: SimTime,
        error: ReadError,
        ctx: &mut RaftContext,
    ) {
        let has_cause = match error {
            ReadError::Stopped => self.must_stop(node),
            ReadError::TimedOut | ReadError::Lagging => {
                // The margin covers the drift of the node's clock.
                let has_waited = ctx.now().since(called) >= self.config().query_timeout * 9 / 10;
                has_waited && self.was_disturbed(node, called, ctx)
            }
            ReadError::Conflict(_) | ReadError::Discarded => {
                self.has_several_generations() && self.was_disturbed(node, called, ctx)
            }
            ReadError::Busy => false,
        };
        assert!(
            has_cause,
            "a read of {node} at {called} fails with {error:?} without a cause; the last fault was \
             in effect at {}",
            self.causes.fault_at
        );
        self.coverage.reach(excuses::REQUEST_DISTURBED);
    }

    /// Returns whether a fault has occurred since just before `called`, or the elections after it
    /// have backed off until then, or the node itself was starting or stopping.
    fn was_disturbed(&mut self, node: NodeIndex, called: SimTime, ctx: &mut RaftContext) -> bool {
        self.observe_causes(ctx);
        called <= self.disturbed_at() + self.setup.election_time() * ELECTIONS
            || self
                .causes
                .off_duty_at
                .get(&node)
                .is_some_and(|at| called <= *at)
            || self.causes.backoff_at.is_some_and(|at| called <= at)
    }

    /// Returns whether the node was asked to stop, or its disk has failed.
    fn must_stop(&self, node: NodeIndex) -> bool {
        let device = &self.devices[node.0 as usize];
        self.is_leaving(node)
            || self.stopping.contains(&node)
            || self.node(node).disk.has_failed()
            || device.is_full
    }

    /// Returns whether the run can have opened more sessions than its lowered limit permits.
    fn evicts_sessions(&self) -> bool {
        self.causes.starts > *self.config().clone().sessions_max_mut()
    }

    /// Returns whether a second generation exists, or may be created by a recovery in this step.
    fn may_switch_generation(&self) -> bool {
        self.has_several_generations()
            || self.causes.is_recovery_requested
            || self.config().storage == Storage::InMemory
            || self.config().recover_after.is_some()
    }

    fn has_several_generations(&self) -> bool {
        self.harness.ledger.generations().count() > 1
    }

    /// Returns whether an eligible node would remain without `node`, and none of its voters is
    /// down. A voter that has crashed during its own departure is not restarted after the faults.
    pub(super) fn can_leave(&self, node: NodeIndex, ctx: &RaftContext) -> bool {
        let voters = self.node(node).seen.configuration.voters.iter();
        let mut hosts = voters.map(|voter| peers::node(&voter.peer));
        self.count_eligible(ctx) > 0
            && hosts.all(|host| ctx.is_up(host) || self.node(host).has_left())
    }

    /// Returns the number of running nodes that may be voters, and are not leaving.
    fn count_eligible(&self, ctx: &RaftContext) -> usize {
        let is_eligible = |node: &&NodeIndex| {
            let preference = self.setup.preferences[node.0 as usize];
            !self.is_departing(**node) && preference != LeadershipPreference::Observer
        };
        self.live(ctx).iter().filter(is_eligible).count()
    }

    /// Returns whether a fault affects the node, its disk or its outgoing links.
    fn is_impaired(&self, node: NodeIndex, ctx: &mut RaftContext) -> bool {
        let mut others = (0..ctx.nodes_count())
            .map(NodeIndex)
            .filter(|it| *it != node);
        ctx.is_paused(node)
            || self.devices[node.0 as usize].slowdown > 1
            || self.devices[node.0 as usize].is_full
            || self.node(node).disk.has_failed()
            || others.any(|other| {
                let faults = ctx.faults();
                faults.is_partitioned(node, other) || !self.is_timely(faults.links(node, other))
            })
    }

    /// Returns whether the node runs, has a bond to each node on duty, and has a majority.
    fn can_serve(&self, node: NodeIndex, ctx: &RaftContext) -> bool {
        let mut others = (0..ctx.nodes_count()).map(NodeIndex);
        // After a fault, a new bond can require the timeout of an earlier handshake.
        let is_bonded = others.all(|other| {
            other == node
                || !self.is_on_duty(other)
                || self.node(other).has_left()
                || self.network.is_bonded(node, other)
        });
        ctx.is_up(node)
            && !self.node(node).is_stopped()
            && is_bonded
            && self.has_open_majority(node, ctx)
    }

    /// Returns whether a link delivers every message, and lets a follower's read complete in time.
    /// That requires two round trips, and a sync on each of two members.
    fn is_timely(&self, links: LinkFaults) -> bool {
        let is_reliable = links.loss_ppm == 0 && links.corrupt_ppm == 0 && links.reorder_ppm == 0;
        let slowest = links.latency.max * 4 + self.setup.disk.1 * 2;
        is_reliable && slowest < self.config().query_timeout
    }

    /// Returns whether the node is in an open generation of which a majority of the voters runs.
    /// That is not yet the case during the creation, a merge or a recovery.
    fn has_open_majority(&self, node: NodeIndex, ctx: &RaftContext) -> bool {
        let seen = &self.node(node).seen;
        let is_running = |voter: &Member| {
            let host = peers::node(&voter.peer);
            let other = self.node(host);
            ctx.is_up(host)
                && !other.is_stopped()
                && (host == node || self.network.is_bonded(node, host))
                && other.seen.me == Some(*voter)
                && other.seen.generation == seen.generation
        };
        seen.generation.is_some()
            && seen.phase == GenerationPhase::Open
            && Majorities::of(&seen.configuration, is_running).is_quorum()
    }
}
