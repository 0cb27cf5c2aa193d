//! Checks that each failed request has a cause in the schedule that explains its error.

use smalti_consensus::config::{LeadershipPreference, Storage};
use smalti_consensus::driver::{CallId, Outcome, ReadError, Rejection, Role};
use smalti_consensus::entries::GenerationPhase;
use smalti_consensus::ids::{Member, Term};
use smalti_consensus::testing::Majorities;
use smalti_core::internal::InternalSettings;
use smalti_sim::NodeIndex;
use smalti_sim::faults::LinkFaults;
use smalti_sim::time::SimTime;

use super::cluster::{POLL_INTERVAL, RaftCluster, RaftContext};
use super::{excuses, peers};

/// The number of election timeouts for which a cause explains failures after it has ended.
const ELECTIONS: u32 = 2;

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

    pub(super) fn record_start(&mut self, now: SimTime) {
        self.starts += 1;
        self.record_fault(now);
    }
}

impl RaftCluster {
    /// Records whether a fault is still in effect, or has left the group unable to serve requests.
    pub(super) fn observe_causes(&mut self, ctx: &mut RaftContext) {
        // A retransmission can block its stream long after the loss has ended.
        self.causes.record_fault(self.network.retransmitted_until);
        let mut nodes = (0..ctx.nodes_count()).map(NodeIndex);
        let is_faulty = nodes.any(|node| {
            !self.node(node).has_left()
                && (self.is_impaired(node, ctx) || !self.has_open_majority(node, ctx))
        });
        if is_faulty {
            self.causes.record_fault(ctx.now());
        } else if self.is_backing_off(ctx) {
            // The next observation may follow the election.
            self.causes.backoff_at = Some(ctx.now() + POLL_INTERVAL);
        }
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

    /// Returns the latest time of a fault or of an operator's action.
    fn disturbed_at(&self) -> SimTime {
        self.causes.fault_at.max(self.clients.administered_at)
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
                    && self.was_disturbed(call.called, ctx)
            }
            Outcome::Rejected(Rejection::NotEnoughVoters) => {
                let min_voters = self.config().min_voters;
                let is_short = self.count_eligible(ctx) < min_voters as usize;
                min_voters > 1 && (is_short || self.was_disturbed(call.called, ctx))
            }
            Outcome::Rejected(Rejection::Conflict(_)) | Outcome::Discarded { .. } => {
                self.has_several_generations() && self.was_disturbed(call.called, ctx)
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
                has_waited && self.was_disturbed(called, ctx)
            }
            ReadError::Conflict(_) | ReadError::Discarded => {
                self.has_several_generations() && self.was_disturbed(called, ctx)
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

    /// Returns whether a fault or an operator's action has occurred since just before `called`, or
    /// the elections after it have backed off until then.
    fn was_disturbed(&mut self, called: SimTime, ctx: &mut RaftContext) -> bool {
        self.observe_causes(ctx);
        called <= self.disturbed_at() + self.setup.election_time() * ELECTIONS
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
        !ctx.is_up(node)
            || ctx.is_paused(node)
            || self.node(node).is_stopped()
            || self.stopping.contains(&node)
            || self.devices[node.0 as usize].slowdown > 1
            || others.any(|other| {
                // After a fault, a new bond can require the timeout of an earlier handshake.
                let lacks_bond =
                    !self.network.is_bonded(node, other) && !self.node(other).has_left();
                let faults = ctx.faults();
                lacks_bond
                    || faults.is_partitioned(node, other)
                    || !self.is_timely(faults.links(node, other))
            })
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
                && other.seen.me == Some(*voter)
                && other.seen.generation == seen.generation
        };
        seen.generation.is_some()
            && seen.phase == GenerationPhase::Open
            && Majorities::of(&seen.configuration, is_running).is_quorum()
    }
}
