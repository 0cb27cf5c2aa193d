//! Generates the worlds in which nodes open a group together, or during a long partition.
//!
//! Nothing happens for most of a partition, so that its length costs little CPU time.

use std::collections::BTreeSet;

use super::actions::{Argument, GroupCall, LeaseCall, MapCall, NodeAction, StepAction};
use super::generator::Dice;
use super::world::{BootstrapList, NodeSettings, Subject, World, WorldSetup, WorldStep};

/// The time in which the nodes find each other and agree on their seats.
const MEETING_MS: u64 = 8_000;
/// The time in which the nodes reconnect after a partition, and in which two generations meet.
const REUNION_MS: u64 = 15_000;

/// The sequence of events around which a world is built.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CreationEpisode {
    /// Nodes that know each other are partitioned, and then open the group.
    LongPartition,
    /// Three writers open the group together, and one crashes after the first write.
    FirstWrite,
    /// Nodes without a list start on both sides of a partition, and meet later.
    Strangers,
}

struct CreationSteps<'a> {
    setup: &'a WorldSetup,
    dice: &'a mut Dice,
    steps: Vec<WorldStep>,
}

pub(super) fn generate(seed: u64, nodes: Option<usize>, dice: &mut Dice) -> World {
    let episode = match dice.below(10) {
        0..6 => CreationEpisode::LongPartition,
        6..9 => CreationEpisode::FirstWrite,
        _ => CreationEpisode::Strangers,
    };
    let setup = setup(episode, nodes, dice);
    let mut steps = CreationSteps {
        setup: &setup,
        dice,
        steps: Vec::new(),
    };
    match episode {
        CreationEpisode::LongPartition => steps.long_partition(),
        CreationEpisode::FirstWrite => steps.first_write(),
        CreationEpisode::Strangers => steps.use_both_sides(15_000),
    }
    let steps = steps.steps;
    World { seed, setup, steps }
}

fn setup(episode: CreationEpisode, nodes: Option<usize>, dice: &mut Dice) -> WorldSetup {
    use BootstrapList::{Contact, Empty, OnePeer, ThreePeers};
    let count = nodes.unwrap_or_else(|| dice.pick(&[3, 4, 4, 5]));
    let starts_partitioned = episode == CreationEpisode::Strangers;
    let bootstrap = if starts_partitioned {
        Empty
    } else {
        dice.pick(&[OnePeer, OnePeer, Contact, ThreePeers, Empty, Empty])
    };
    let is_durable = bootstrap != Contact && dice.percent(25);
    let far_nodes = dice.pick(&[1, 2]).min(count - 1);
    WorldSetup {
        subject: dice.pick(&[Subject::Map, Subject::Locks]),
        nodes: vec![NodeSettings::Defaults; count],
        is_durable,
        is_diskless: bootstrap == Contact || (!is_durable && dice.percent(70)),
        bootstrap,
        far_side: (0..far_nodes).map(|_| dice.below(count)).collect(),
        starts_partitioned,
        latency_ms: dice.pick(&[None, Some(10), Some(30)]),
        ..WorldSetup::default()
    }
}

impl CreationSteps<'_> {
    fn add(&mut self, node: usize, action: StepAction, next_after_ms: Option<u64>) {
        let argument = match action {
            StepAction::Node(_) => Argument::UNTIL_REPAIR,
            _ => Argument::default(),
        };
        self.steps.push(WorldStep {
            argument: argument.0,
            next_after_ms,
            ..WorldStep::new(node, action)
        });
    }

    /// Adds a pause, which is about a second longer than `milliseconds`.
    fn wait(&mut self, milliseconds: u64) {
        self.steps.push(WorldStep {
            next_after_ms: Some(milliseconds),
            ..WorldStep::new(0, StepAction::Node(NodeAction::Pause))
        });
    }

    /// Makes `node` write or lock the key for which all nodes compete.
    fn use_group(&mut self, node: usize, next_after_ms: Option<u64>) {
        let action = match self.setup.subject {
            Subject::Map => StepAction::Map(MapCall::Insert),
            _ => StepAction::Lease(LeaseCall::Acquire),
        };
        self.add(node, action, next_after_ms);
    }

    fn long_partition(&mut self) {
        let setup = self.setup;
        self.wait(MEETING_MS);
        // A side without a member must neither create the group again, nor create it as well.
        let [near_percent, far_percent] = self.dice.pick(&[[0, 0], [80, 0], [80, 0], [60, 60]]);
        let percent = |node| match setup.far_side.contains(&node) {
            true => far_percent,
            false => near_percent,
        };
        let members = (0..setup.nodes.len()).filter(|node| self.dice.percent(percent(*node)));
        let members: Vec<usize> = members.collect();
        for node in &members {
            self.add(*node, StepAction::Group(GroupCall::OnlineWriter), None);
        }
        if let Some(first) = members.first() {
            self.use_group(*first, None);
        }
        // Until the last of these steps, some nodes reach both sides.
        let spread_ms = self.dice.pick(&[0, 0, 0, 2_000, 15_000]);
        for node in &setup.far_side {
            let partition = StepAction::Node(NodeAction::Partition);
            self.add(*node, partition, Some(spread_ms));
        }
        if self.dice.percent(25) {
            let delay_ms = self.dice.pick(&[0, 3_000, 15_000]);
            self.wait(delay_ms);
            let node = self.dice.below(setup.nodes.len());
            let faults = [
                NodeAction::Partition,
                NodeAction::Shutdown,
                NodeAction::Crash,
            ];
            let fault = StepAction::Node(self.dice.pick(&faults));
            self.add(node, fault, None);
        }
        let length_ms = self.dice.pick(&[15_000, 75_000, 75_000, 140_000, 400_000]);
        self.use_both_sides(length_ms);
    }

    /// Uses the group on both sides of a partition that lasts for a further `length_ms`, and again
    /// after the repair.
    fn use_both_sides(&mut self, length_ms: u64) {
        let nodes = 0..self.setup.nodes.len();
        let users: BTreeSet<usize> = nodes.filter(|_| self.dice.percent(80)).collect();
        for node in &users {
            self.use_group(*node, Some(100));
        }
        self.wait(length_ms);
        // A request for a lock is still waiting, but a write has timed out.
        let writers = users.iter().filter(|_| self.setup.subject == Subject::Map);
        for node in writers.clone() {
            self.use_group(*node, Some(500));
        }
        self.add(0, StepAction::Node(NodeAction::Repair), None);
        if self.setup.starts_partitioned {
            self.wait(REUNION_MS);
        }
        for node in writers {
            self.use_group(*node, None);
        }
    }

    fn first_write(&mut self) {
        self.wait(MEETING_MS);
        let count = self.setup.nodes.len();
        let first = self.dice.below(count);
        let writers: Vec<usize> = (first..first + count.min(3)).map(|it| it % count).collect();
        for node in &writers {
            self.add(*node, StepAction::Group(GroupCall::Writer), Some(0));
        }
        let victim = self.dice.pick(&writers);
        self.use_group(victim, None);
        self.add(victim, StepAction::Node(NodeAction::Crash), Some(10_000));
        for node in writers.iter().filter(|node| **node != victim) {
            self.use_group(*node, None);
        }
    }
}
