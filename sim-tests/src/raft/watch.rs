//! The per-step checks and coverage points that campaigns add to those of the test harness.

use std::collections::BTreeSet;

use smalti_base::id::{Incarnation, PeerId};
use smalti_consensus::config::ReachedLimits;
use smalti_consensus::driver::{Role, Status};
use smalti_consensus::entries::GenerationPhase;
use smalti_consensus::ids::{Generation, Position, Term};
use smalti_consensus::messages::{Merge, Message};
use smalti_consensus::testing::Registers;
use smalti_sim::NodeIndex;
use smalti_sim::time::SimTime;

use super::clients::ReadResult;
use super::cluster::RaftCluster;
use super::driven::MemberDriver;
use super::moments::Moment;
use super::peers::peer;
use super::rare;
use super::rules::LastRuns;

/// The observations of a node's current run, in addition to those of the harness.
#[derive(Clone, Debug, Default)]
pub(super) struct Watch {
    /// The runs of the other nodes that the member knows of.
    pub(super) last_runs: LastRuns,
    /// The number of coverage points of the rules that have been reported.
    rule_points: usize,
    /// Whether the member was asked to leave in this run. A restart or a refusal ends that.
    pub(super) is_departing: bool,
    /// The term in which a leader asked the member to start an election immediately.
    pub(super) transfer_term: Option<Term>,
    /// The node from which the member last requested a snapshot chunk.
    pub(super) fetches_from: Option<NodeIndex>,
    /// The peers that the member has been looking for since its group lost its quorum.
    pub(super) missing_peers: BTreeSet<PeerId>,
    /// Whether the member reports a lost quorum without any member that could still return.
    pub(super) reports_permanent_loss: bool,
    /// The generation in which the member has learned that its copy is stale.
    pub(super) stale_in: Option<Generation>,
    /// The limits of replication that have been reported as coverage points.
    reached_limits: ReachedLimits,
}

impl Watch {
    /// Resets the observations when the node restarts. `transfer_term` is retained, because the
    /// leader's request to start an election may still be in flight, and a durable member may act
    /// on it after the restart.
    pub(super) fn reset(&mut self) {
        *self = Self {
            transfer_term: self.transfer_term,
            ..Self::default()
        };
    }
}

impl RaftCluster {
    /// Records whether `message` tells a member without a leader that an unrelated generation has
    /// writes. That generation may end before the member reports it.
    pub(super) fn watch_arrival(&mut self, node: NodeIndex, message: &Message) {
        let seen = &self.harness.node(&peer(node)).seen;
        if let Message::Merge(Merge::Summary { summary, .. }) = message
            && let Some(ours) = seen.generation.filter(|_| seen.leader.is_none())
            && !ours.shares_origin(summary.generation)
            && summary.latest_write().is_some()
        {
            self.watches[node.0 as usize].stale_in = Some(ours);
        }
    }

    /// Checks a step of a node, and answers the reads that have become ready.
    pub(super) fn check_step(&mut self, node: NodeIndex, machine: &MemberDriver, now: SimTime) {
        let status = machine.status();
        let host = self.harness.node_mut(&peer(node));
        let watch = &mut self.watches[node.0 as usize];
        watch.last_runs = *machine.rules.last_runs();
        for point in &machine.rules.reached_points()[watch.rule_points..] {
            self.coverage.reach(point);
            watch.rule_points += 1;
        }
        watch.reports_permanent_loss = status.quorum_loss.is_some_and(|it| it.missing.is_empty());
        if status.created_again.is_some() {
            watch.stale_in = status.generation;
        }
        watch.missing_peers.clear();
        if !host.has_left() {
            watch.missing_peers.extend(status.missing_peers);
        } else if host.departed.is_none() {
            host.departed = machine.departed_member(Incarnation::from_rng(&mut self.departed_rng));
        }
        self.harness.begin_check(machine);
        let host = self.harness.node(&peer(node));
        if let Some((generation, state)) = status.generation.zip(host.state(machine)) {
            let state = state.downcast::<Registers>();
            let seen = host.seen.effects;
            self.successors
                .observe_start(&generation, node, state, seen);
        }
        if status.generation.is_some() {
            self.report_coverage(node, machine, &status);
            self.report_limits(node, machine.reached_limits());
        }
        for (read, version) in self.harness.finish_check(machine) {
            let state = self.harness.node(&peer(node)).state(machine);
            let state = state.expect("a read needs the state");
            let result = |key| ReadResult {
                generation: version.generation,
                index: version.index,
                value: state.downcast::<Registers>().value(key),
                at: now,
            };
            let leads = status.role == Role::Leader;
            let coverage = &mut self.coverage;
            self.clients.read_ready(node, read, result, leads, coverage);
        }
    }

    /// Reports the coverage points of a step. Call this before the harness stores the new status.
    fn report_coverage(&mut self, node: NodeIndex, machine: &MemberDriver, status: &Status<'_>) {
        let seen = &self.harness.node(&peer(node)).seen;
        self.moments.observe_step(node, seen, status);
        let term_at_last = machine.entry(seen.last.index).map(|entry| entry.term);
        if status.last != seen.last
            && seen.last != Position::ZERO
            && seen.last.index >= status.first_retained
            && term_at_last != Some(seen.last.term)
        {
            self.coverage.reach(rare::TRUNCATED);
            self.moments.record(Moment::Truncation, node);
        }
        match (seen.phase, status.phase) {
            (GenerationPhase::Sealed(_), GenerationPhase::Open) => {
                self.coverage.reach(rare::REOPENED);
            }
            (before, now @ GenerationPhase::Sealed(_)) if before != now => {
                self.coverage.reach(rare::SEALED);
                self.moments.record(Moment::Seal, node);
            }
            _ => {}
        }
        let is_same_term = seen.leads() && status.term == seen.term;
        if status.role == Role::Leader && !is_same_term {
            self.report_election_coverage(node, status);
        } else if is_same_term && !matches!(status.role, Role::Leader | Role::Stopped) {
            self.coverage.reach(rare::STEPPED_DOWN);
        }
    }

    /// Reports each limit of replication once per run of a node.
    fn report_limits(&mut self, node: NodeIndex, now: ReachedLimits) {
        let before = std::mem::replace(&mut self.watches[node.0 as usize].reached_limits, now);
        for (point, is_new) in [
            (rare::SPLIT_APPEND, now.split_append && !before.split_append),
            (rare::EMPTY_PROBE, now.empty_probe && !before.empty_probe),
            (rare::FULL_WINDOW, now.full_window && !before.full_window),
            (rare::BACKLOG, now.backlog && !before.backlog),
            (rare::FAR_BEHIND, now.far_behind && !before.far_behind),
        ] {
            if is_new {
                self.coverage.reach(point);
            }
        }
    }

    /// Reports the coverage points of a newly elected leader.
    fn report_election_coverage(&mut self, node: NodeIndex, status: &Status<'_>) {
        if status.term > Term(1) && status.last.index.0 > status.commit.0 + 1 {
            self.coverage.reach(rare::TAIL_AT_ELECTION);
        }
        let transfer_term = self.watches[node.0 as usize].transfer_term;
        if transfer_term.is_some_and(|term| term.next() == status.term) {
            self.coverage.reach(rare::TRANSFERRED);
        }
        let mut others = self.harness.nodes().map(|other| &other.seen);
        if others.any(|other| {
            other.leads() && other.generation == status.generation && other.term < status.term
        }) {
            self.coverage.reach(rare::TWO_LEADERS);
        }
    }
}
