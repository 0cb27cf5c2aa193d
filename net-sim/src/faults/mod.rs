//! Faults: one vocabulary for every level of simulation.
//!
//! [`LinkFaults`] says how the network treats packets, [`Fault`] is one thing that goes wrong (or right
//! again) at one moment, and a [`FaultSchedule`] is both for a whole run: recorded, printed, replayed, and
//! shortened by hand or by machine, without a seed. A [`FaultPlan`] is what schedules are drawn from: which
//! classes of fault a run has, and how strong. [`FaultLayer`] applies them to packets.

mod layer;
mod plan;

use std::fmt;
use std::time::Duration;

pub use layer::{Copies, FaultLayer, Transmission};
pub use plan::{Churn, FaultPlan};
use serde::{Deserialize, Serialize};

use crate::NodeIndex;
use crate::time::SimTime;

/// How long packets take: at least `min`, `mean` on average, exponential in between, never above `max`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Latency {
    /// The shortest time a packet takes.
    pub min: Duration,
    /// The average, but for what `max` cuts off. Where it is not above `min`, all packets take `min`.
    pub mean: Duration,
    /// The longest time a packet takes, however unlucky.
    pub max: Duration,
}

impl Latency {
    /// Every packet takes exactly `duration`.
    #[must_use]
    pub const fn constant(duration: Duration) -> Self {
        Self {
            min: duration,
            mean: duration,
            max: duration,
        }
    }
}

impl Default for Latency {
    /// A quiet wide-area path: 5 ms at least, 10 ms on average, 100 ms at most.
    fn default() -> Self {
        Self {
            min: Duration::from_millis(5),
            mean: Duration::from_millis(10),
            max: Duration::from_millis(100),
        }
    }
}

/// How the network treats the packets of one direction of a path. Probabilities are in parts per million.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LinkFaults {
    /// How long packets take.
    pub latency: Latency,
    /// Packets that vanish.
    pub loss_ppm: u32,
    /// Packets that arrive twice, each with a latency of its own.
    pub duplicate_ppm: u32,
    /// Packets held back by up to `reorder_delay`, so that later ones overtake them.
    pub reorder_ppm: u32,
    /// The longest that a reordered packet is held back.
    pub reorder_delay: Duration,
    /// Packets of which some bytes change. Only what carries bytes knows this fault.
    pub corrupt_ppm: u32,
    /// Bytes per second that fit through; packets above wait. `None`: any number.
    pub bandwidth: Option<u64>,
}

impl LinkFaults {
    smalti_base::setters! {
        with_latency(latency: Latency);
        with_loss_ppm(loss_ppm: u32);
        with_duplicate_ppm(duplicate_ppm: u32);
        with_reorder_ppm(reorder_ppm: u32);
        with_reorder_delay(reorder_delay: Duration);
        with_corrupt_ppm(corrupt_ppm: u32);
        with_bandwidth(bandwidth: impl Into<Option<u64>>);
    }
}

impl LinkFaults {
    /// A path that only takes time: each packet exactly `latency`.
    #[must_use]
    pub fn constant(latency: Duration) -> Self {
        Self {
            latency: Latency::constant(latency),
            ..Self::default()
        }
    }
}

/// One thing that goes wrong, or right again, at one moment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Fault {
    /// No packet from any of the first nodes to any of the second arrives, until repaired. The other
    /// direction is not touched. Packets sent before still arrive.
    #[serde(rename = "Cut")]
    PartitionOneWay(Vec<NodeIndex>, Vec<NodeIndex>),
    /// The first nodes and the second do not reach each other, until repaired.
    Partition(Vec<NodeIndex>, Vec<NodeIndex>),
    /// Packets from the first nodes to the second arrive again, however often they were cut off.
    #[serde(rename = "Mend")]
    RepairOneWay(Vec<NodeIndex>, Vec<NodeIndex>),
    /// The first nodes and the second reach each other again, however often they were cut off.
    Repair(Vec<NodeIndex>, Vec<NodeIndex>),
    /// Ends one [`PartitionOneWay`](Self::PartitionOneWay) between the same nodes. Packets are
    /// delivered again unless another fault also blocks the path.
    #[serde(rename = "EndCut")]
    EndPartitionOneWay(Vec<NodeIndex>, Vec<NodeIndex>),
    /// One [`Partition`](Self::Partition) of the same nodes is over: they reach each other again
    /// where no other fault has cut the path too.
    EndPartition(Vec<NodeIndex>, Vec<NodeIndex>),
    /// Every node reaches every other again.
    RepairAll,
    /// The network treats all packets so from now on, those of paths set by `Path` excepted.
    Links(LinkFaults),
    /// The network treats packets from the first node to the second so from now on.
    Path(NodeIndex, NodeIndex, LinkFaults),
    /// The node loses all that is not on its disk, without a word to anyone.
    Crash(NodeIndex),
    /// The node crashes in the middle of a step, after this many more outputs of its state machine.
    ///
    /// A [`Simulation`](crate::Simulation) runs whole nodes and has no such outputs. It
    /// [aims](FaultPlan::crashes) the crash if the fault comes from a plan, and treats the fault as
    /// a plain [`Crash`](Self::Crash) if it comes from an explicit schedule.
    CrashAfter(NodeIndex, u32),
    /// The crashed node starts again, with what is on its disk.
    Restart(NodeIndex),
    /// The node stands still, as under a long garbage collection; its clocks run on and its packets wait.
    Pause(NodeIndex),
    /// The paused node goes on.
    Resume(NodeIndex),
    /// Each piece of the node's work takes so long from now on, and the others wait for their turn; zero ends it. A piece is one run of a task, or one
    /// input where machines run bare.
    SlowNode(NodeIndex, Duration),
    /// The node's clocks run fast by parts per million from now on (slow where negative).
    Drift(NodeIndex, i32),
    /// The node's wall clock is set forward by microseconds (back where negative).
    Jump(NodeIndex, i64),
    /// The next time the node's disk is to make something durable, it fails: part of it may be.
    FailSync(NodeIndex),
    /// The next time something is written to the node's disk, that fails: part of it may be there.
    FailWrite(NodeIndex),
    /// The next time something is read from the node's disk, that fails.
    FailRead(NodeIndex),
    /// So many bits of each file on the node's disk change, wherever.
    #[serde(rename = "Rot")]
    Corrupt(NodeIndex, u32),
    /// The node's disk takes so many times as long from now on; 1 is its own pace.
    SlowDisk(NodeIndex, u32),
    /// The node's disk is full.
    FillDisk(NodeIndex),
    /// There is space on the node's disk again.
    FreeDisk(NodeIndex),
    /// The router before the node forgets what went out, and gives other ports from now on.
    ForgetMappings(NodeIndex),
    /// The node has another address from now on.
    Relocate(NodeIndex),
}

impl Fault {
    /// The node that the fault strikes; `None` for faults of the network.
    #[must_use]
    pub const fn node(&self) -> Option<NodeIndex> {
        match self {
            Self::Crash(node)
            | Self::CrashAfter(node, _)
            | Self::Restart(node)
            | Self::Pause(node)
            | Self::Resume(node)
            | Self::SlowNode(node, _)
            | Self::Drift(node, _)
            | Self::Jump(node, _)
            | Self::FailSync(node)
            | Self::FailWrite(node)
            | Self::FailRead(node)
            | Self::Corrupt(node, _)
            | Self::SlowDisk(node, _)
            | Self::FillDisk(node)
            | Self::FreeDisk(node)
            | Self::ForgetMappings(node)
            | Self::Relocate(node) => Some(*node),
            Self::PartitionOneWay(..)
            | Self::Partition(..)
            | Self::RepairOneWay(..)
            | Self::Repair(..)
            | Self::EndPartitionOneWay(..)
            | Self::EndPartition(..)
            | Self::RepairAll
            | Self::Links(_)
            | Self::Path(..) => None,
        }
    }
}

impl Fault {
    /// The fault in words, with nodes called by their names, as far as `hosts` has them.
    #[must_use]
    pub fn describe<N: AsRef<str>>(&self, hosts: &[N]) -> String {
        let name = |node: NodeIndex| match hosts.get(node.0 as usize) {
            Some(name) => name.as_ref().to_owned(),
            None => node.to_string(),
        };
        let list = |nodes: &[NodeIndex]| {
            let names: Vec<String> = nodes.iter().map(|node| name(*node)).collect();
            names.join(",")
        };
        match self {
            Self::PartitionOneWay(from, to) => format!("cut {} -> {}", list(from), list(to)),
            Self::Partition(left, right) => format!("partition {} | {}", list(left), list(right)),
            Self::RepairOneWay(from, to) => format!("mend {} -> {}", list(from), list(to)),
            Self::Repair(left, right) => format!("repair {} | {}", list(left), list(right)),
            Self::EndPartitionOneWay(from, to) => format!("end cut {} -> {}", list(from), list(to)),
            Self::EndPartition(left, right) => {
                format!("end partition {} | {}", list(left), list(right))
            }
            Self::RepairAll => "repair all".to_owned(),
            Self::Links(faults) => format!("links {faults:?}"),
            Self::Path(from, to, faults) => {
                format!("path {} -> {} {faults:?}", name(*from), name(*to))
            }
            Self::Crash(node) => format!("crash {}", name(*node)),
            Self::CrashAfter(node, outputs) => {
                format!("crash {} after {outputs} outputs", name(*node))
            }
            Self::Restart(node) => format!("restart {}", name(*node)),
            Self::Pause(node) => format!("pause {}", name(*node)),
            Self::Resume(node) => format!("resume {}", name(*node)),
            Self::SlowNode(node, Duration::ZERO) => format!("{} is fast again", name(*node)),
            Self::SlowNode(node, cost) => {
                format!(
                    "slow {} down to {cost:?} for each piece of work",
                    name(*node)
                )
            }
            Self::Drift(node, ppm) => format!("drift {} by {ppm} ppm", name(*node)),
            Self::Jump(node, micros) => format!("jump {} by {micros} us", name(*node)),
            Self::FailSync(node) => format!("fail the next sync of {}", name(*node)),
            Self::FailWrite(node) => format!("fail the next write of {}", name(*node)),
            Self::FailRead(node) => format!("fail the next read of {}", name(*node)),
            Self::Corrupt(node, bits) => {
                format!("flip {bits} bits of each file of {}", name(*node))
            }
            Self::SlowDisk(node, times) => {
                format!("slow the disk of {} down {times} times", name(*node))
            }
            Self::FillDisk(node) => format!("fill the disk of {}", name(*node)),
            Self::FreeDisk(node) => format!("free the disk of {}", name(*node)),
            Self::ForgetMappings(node) => format!("the router of {} forgets", name(*node)),
            Self::Relocate(node) => format!("move {} to another network", name(*node)),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe::<&str>(&[]))
    }
}

/// A fault and when it strikes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultEvent {
    /// When.
    pub at: SimTime,
    /// What.
    pub fault: Fault,
}

impl FaultEvent {
    /// Whether something goes wrong by it, and not right again. How the network is at first is no fault.
    #[must_use]
    pub fn is_disruptive(&self) -> bool {
        match self.fault {
            Fault::Links(_) => self.at > SimTime::ZERO,
            Fault::SlowDisk(_, times) => times > 1,
            Fault::SlowNode(_, cost) => !cost.is_zero(),
            Fault::Drift(_, ppm) => ppm != 0,
            Fault::RepairOneWay(..)
            | Fault::Repair(..)
            | Fault::EndPartitionOneWay(..)
            | Fault::EndPartition(..)
            | Fault::RepairAll
            | Fault::Restart(_)
            | Fault::Resume(_)
            | Fault::FreeDisk(_) => false,
            _ => true,
        }
    }
}

impl fmt::Display for FaultEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.at, self.fault)
    }
}

/// All faults of one run: how the network behaves from the beginning, and what happens when.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultSchedule {
    /// How the network treats packets at first.
    pub links: LinkFaults,
    /// What happens, in order of time.
    pub events: Vec<FaultEvent>,
}

impl FaultSchedule {
    /// The schedule that does again what a run has recorded.
    #[must_use]
    pub fn from_recorded(events: &[FaultEvent]) -> Self {
        // A run begins by setting how the network behaves.
        match events {
            [
                FaultEvent {
                    at: SimTime::ZERO,
                    fault: Fault::Links(links),
                },
                rest @ ..,
            ] => Self {
                links: *links,
                events: rest.to_vec(),
            },
            _ => Self {
                links: LinkFaults::default(),
                events: events.to_vec(),
            },
        }
    }
}

impl fmt::Display for FaultSchedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} {:?}", SimTime::ZERO, self.links)?;
        self.events
            .iter()
            .try_for_each(|event| writeln!(f, "{event}"))
    }
}
