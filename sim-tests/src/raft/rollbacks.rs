//! Rolls back stores. A node starts with a copy of its store from an earlier boot, such as an
//! operator's backup or a VM snapshot.
//!
//! The member forgets the votes and acknowledgements that it sent after the copy was made, and
//! cannot detect this itself. However, the other members remember the member's latest run (one
//! start of its process). They detect the rollback because the restored store has no record of that
//! run. The group is therefore safe only if the latest run began after the copy was made, all other
//! members know of it, and they remember it until the member is demoted. A member remembers only
//! the voters in its configuration, so all members must also agree on whether the node votes.
//! Scenarios must ensure these conditions.

use smalti_consensus::ids::Run;
use smalti_consensus::testing::Image;
use smalti_sim::NodeIndex;

use super::cluster::{RaftCluster, RaftContext};
use super::{peers, rare};

/// The minimum number of voters for a rollback. With only two voters, there is no quorum without
/// the member that was rolled back.
const VOTERS_MIN: usize = 3;

/// A copy of a node's store, and the boot in which it was made.
pub(super) struct StoreCopy {
    image: Image,
    boot: u32,
    /// Whether the node was a voter, or `None` if the other nodes disagreed.
    was_voter: Option<bool>,
}

/// The state for the rollbacks of a run.
#[derive(Default)]
pub(super) struct RollbackState {
    copied: Option<StoreCopy>,
    /// The last run of each node that other nodes may know of.
    runs: [Option<Run>; peers::NODES_MAX],
}

impl RollbackState {
    /// Records that a node sends a message in `run`.
    pub(super) fn record_run(&mut self, node: NodeIndex, run: Run) {
        self.runs[node.0 as usize] = Some(run);
    }
}

impl RaftCluster {
    pub(super) fn copy_store(&mut self, node: NodeIndex, ctx: &RaftContext) {
        let image = self.node(node).disk.image.clone();
        let boot = ctx.boot(node);
        let was_voter = self.is_voter_for_all(node);
        self.stores.copied = Some(StoreCopy {
            image,
            boot,
            was_voter,
        });
    }

    /// Rolls the store of `node` back to the copy, if the node is down and the other nodes will
    /// detect the rollback. Returns whether the store was rolled back.
    pub(super) fn roll_back(&mut self, node: NodeIndex, ctx: &RaftContext) -> bool {
        let Some(copied) = self.stores.copied.take() else {
            return false;
        };
        let (Some(then), Some(now)) = (
            copied.image.hard_state().copied(),
            self.node(node).disk.image.hard_state().copied(),
        ) else {
            return false;
        };
        let is_same = (then.incarnation, then.generation) == (now.incarnation, now.generation);
        let agreed = then.generation.and_then(|of| self.harness.ledger.find(&of));
        let voters = agreed
            .and_then(|agreed| agreed.configuration())
            .map_or(0, |it| it.old_voters().count());
        if ctx.is_up(node) || copied.boot >= ctx.boot(node) || !is_same {
            return false;
        }
        let has_quorum = copied.image.voters().min(voters) >= VOTERS_MIN;
        let is_agreed =
            copied.was_voter.is_some() && copied.was_voter == self.is_voter_for_all(node);
        if !has_quorum || !is_agreed || !self.all_know_a_run_since(then.boot, node, ctx) {
            self.coverage.reach(rare::ROLLBACK_SKIPPED);
            return false;
        }
        if copied.image.last() < self.node(node).disk.image.last() {
            self.coverage.reach(rare::ROLLED_BACK);
        }
        if then.term < now.term {
            self.coverage.reach(rare::ROLLED_BACK_VOTE);
        }
        self.harness.roll_back(peers::peer(node), copied.image);
        true
    }

    /// Returns whether `node` is a voter, or `None` if the configurations of the others disagree.
    fn is_voter_for_all(&self, node: NodeIndex) -> Option<bool> {
        let others = (0..self.setup.nodes)
            .map(NodeIndex)
            .filter(|it| *it != node);
        let mut answers = others.map(|other| {
            let mut voters = self.node(other).seen.configuration.voters.iter();
            voters.any(|voter| voter.peer == peers::peer(node))
        });
        let first = answers.next()?;
        answers.all(|answer| answer == first).then_some(first)
    }

    /// Returns whether all other nodes are running and know of the last run of `node`, and whether
    /// that run began after `boot`. The second condition is needed because nodes detect a rollback
    /// only if a whole run is missing from the store. They cannot detect a rollback to an earlier
    /// point of the same run.
    fn all_know_a_run_since(&self, boot: u64, node: NodeIndex, ctx: &RaftContext) -> bool {
        let run = self.stores.runs[node.0 as usize].filter(|run| run.boot > boot);
        let mut others = (0..self.setup.nodes)
            .map(NodeIndex)
            .filter(|it| *it != node);
        run.is_some()
            && others.all(|other| {
                let watch = &self.watches[other.0 as usize];
                ctx.is_up(other)
                    && !self.node(other).is_stopped()
                    && watch.last_runs[node.0 as usize] == run
            })
    }
}
