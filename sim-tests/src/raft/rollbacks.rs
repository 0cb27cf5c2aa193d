//! Rolls back stores. A node starts with a copy of its store from an earlier boot, such as an
//! operator's backup or a VM snapshot.
//!
//! The member forgets the votes and acknowledgements that it sent after the copy was made, and
//! cannot detect this itself. However, the other members remember the member's latest run (one
//! start of its process). They detect the rollback because the restored store has no record of that
//! run. The group is therefore safe only if the latest run began after the copy was made, all other
//! members know of it, and they remember it until the member is demoted. Scenarios must ensure all
//! three conditions.

use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_consensus::Run;
use smalti_consensus::testing::Image;
use smalti_sim::NodeIndex;
use smalti_sim::faults::{Fault, FaultEvent};
use smalti_sim::rng::{Streams, below, between, chance};
use smalti_sim::time::SimTime;

use super::cluster::{RaftCluster, RaftContext, RaftEvent};
use super::{peers, rare};

/// The minimum number of voters for a rollback. With only two voters, there is no quorum without
/// the member that was rolled back.
const VOTERS_MIN: usize = 3;

/// The maximum number of times that a member restarts after a rollback without any other member
/// noticing. The limit is needed because a member reports only its most recent runs. After a few
/// more restarts, the other members could no longer tell whether its store contains the run that
/// they remember.
const UNOBSERVED_MAX: u64 = 4;

/// The rollbacks of one node's store.
#[derive(Clone, Debug)]
pub(super) struct Rollbacks {
    node: NodeIndex,
    others: Vec<NodeIndex>,
    /// The time from which no other node crashes.
    from: SimTime,
    times: Vec<RollbackTimes>,
}

/// The timing of one rollback.
#[derive(Clone, Copy, Debug)]
struct RollbackTimes {
    copied: SimTime,
    /// The time of a restart that the other nodes observe.
    restarted: SimTime,
    rolled_back: SimTime,
    down: Duration,
    /// The restarts after the rollback, which happen in a partition so that no other node observes
    /// them. They raise the node's boot count above that of the last run that the other nodes know
    /// of.
    unobserved: UnobservedRestarts,
}

/// A number of restarts at a fixed interval.
#[derive(Clone, Copy, Debug, Default)]
struct UnobservedRestarts {
    starts: u32,
    every: Duration,
}

impl UnobservedRestarts {
    fn generate(rng: &mut ChaCha8Rng, unit: Duration) -> Self {
        if !chance(rng, 500_000) {
            return Self::default();
        }
        Self {
            starts: 1 + below(rng, UNOBSERVED_MAX) as u32,
            every: between(rng, unit / 16, unit / 2),
        }
    }

    /// Returns the duration of the partition.
    fn lasts(self) -> Duration {
        self.every * (self.starts + 1)
    }
}

impl Rollbacks {
    /// Generates rollbacks within the fault phase for a group of `members` nodes. `unit` is the
    /// election timeout.
    pub(super) fn generate(
        streams: &Streams,
        members: u32,
        unit: Duration,
        (begin, end): (SimTime, SimTime),
    ) -> Self {
        let rng = &mut streams.stream("plan/rolled back");
        let unobserved = &mut streams.stream("plan/starts unheard");
        let node = NodeIndex(below(rng, u64::from(members)) as u32);
        let others = (0..members).map(NodeIndex).filter(|it| *it != node);
        let from = begin + between(rng, Duration::ZERO, end.since(begin) / 3);
        let mut times = Vec::new();
        let mut at = from;
        loop {
            let down = between(rng, Duration::ZERO, unit * 3);
            let copied = at + between(rng, Duration::ZERO, unit * 4);
            let restarted = copied + between(rng, Duration::ZERO, unit * 8);
            let rolled_back = restarted + down + between(rng, unit / 4, unit * 8);
            let unobserved = UnobservedRestarts::generate(unobserved, unit);
            at = rolled_back + down + unobserved.lasts() + between(rng, unit, unit * 16);
            if at >= end {
                let others = others.collect();
                return Self {
                    node,
                    others,
                    from,
                    times,
                };
            }
            times.push(RollbackTimes {
                copied,
                restarted,
                rolled_back,
                down,
                unobserved,
            });
        }
    }

    /// Returns whether another fault of the plan may be injected. The other nodes must not crash,
    /// because they would forget the runs that they know of.
    pub(super) fn allow(&self, event: &FaultEvent) -> bool {
        match &event.fault {
            Fault::Crash(node) | Fault::CrashAfter(node, _) => {
                *node == self.node || event.at < self.from
            }
            _ => true,
        }
    }

    /// Returns the crashes, restarts and partitions of the node.
    pub(super) fn faults(&self) -> Vec<FaultEvent> {
        let mut faults = Vec::new();
        let mut inject = |at, fault| faults.push(FaultEvent { at, fault });
        let (crash, restart) = (Fault::Crash(self.node), Fault::Restart(self.node));
        for times in &self.times {
            for at in [times.restarted, times.rolled_back] {
                inject(at, crash.clone());
                inject(at + times.down, restart.clone());
            }
            if times.unobserved.starts == 0 {
                continue;
            }
            let (node, others) = (vec![self.node], self.others.clone());
            let partition = Fault::Partition(node.clone(), others.clone());
            inject(times.rolled_back, partition);
            let mut at = times.rolled_back + times.down;
            for _ in 0..times.unobserved.starts {
                at = at + times.unobserved.every;
                inject(at, crash.clone());
                inject(at, restart.clone());
            }
            inject(
                at + times.unobserved.every,
                Fault::EndPartition(node, others),
            );
        }
        faults
    }

    /// Schedules the copies and the rollbacks.
    pub(super) fn begin(&self, ctx: &mut RaftContext) {
        for times in &self.times {
            ctx.schedule(times.copied, RaftEvent::CopyStore(self.node));
            // The store is replaced while the node is down.
            let at = times.rolled_back + times.down / 2;
            ctx.schedule(at, RaftEvent::RolledBack(self.node));
        }
    }
}

/// A copy of a node's store, and the boot in which it was made.
pub(super) struct StoreCopy {
    image: Image,
    boot: u32,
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
        if ctx.is_up(node) {
            let image = self.node(node).disk.image.clone();
            let boot = ctx.boot(node);
            self.stores.copied = Some(StoreCopy { image, boot });
        }
    }

    /// Rolls the store of `node` back to the copy, if the node is down and the other nodes will
    /// detect the rollback.
    pub(super) fn rolled_back(&mut self, node: NodeIndex, ctx: &RaftContext) {
        let Some(copied) = self.stores.copied.take() else {
            return;
        };
        let (Some(then), Some(now)) = (
            copied.image.hard_state().copied(),
            self.node(node).disk.image.hard_state().copied(),
        ) else {
            return;
        };
        let is_same = (then.incarnation, then.generation) == (now.incarnation, now.generation);
        let agreed = then.generation.and_then(|of| self.harness.ledger.find(&of));
        let voters = agreed
            .and_then(|agreed| agreed.configuration())
            .map_or(0, |it| it.old_voters().count());
        let may_roll_back = copied.image.voters() >= VOTERS_MIN && voters >= VOTERS_MIN;
        if ctx.is_up(node) || copied.boot >= ctx.boot(node) || !is_same || !may_roll_back {
            return;
        }
        if !self.all_know_a_run_since(then.boot, node, ctx) {
            self.coverage.reach(rare::ROLLBACK_SKIPPED);
            return;
        }
        if copied.image.last() < self.node(node).disk.image.last() {
            self.coverage.reach(rare::ROLLED_BACK);
        }
        if then.term < now.term {
            self.coverage.reach(rare::ROLLED_BACK_VOTE);
        }
        self.harness.roll_back(peers::peer(node), copied.image);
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
                    && watch.evidence.run_of(node) == run
            })
    }
}
