//! The faults that a simulation injects.
//!
//! - [`LinkFaults`] describes the latency, loss and other faults of a network path.
//! - A [`Fault`] is a single failure or repair.
//! - A [`FaultSchedule`] lists the faults of a whole run. A schedule can be recorded, printed,
//!   replayed and shortened without a seed.
//! - A [`FaultPlan`] selects classes of fault and their intensity. A plan and a seed determine a
//!   schedule.
//!
//! # Examples
//! ```
//! use std::time::Duration;
//!
//! use smalti_sim::Simulation;
//! use smalti_sim::faults::{Churn, FaultPlan, LinkFaults};
//!
//! // Lose 1% of all packets, and partition the network for about 5 s at a time.
//! let plan = FaultPlan::default()
//!     .with_links(LinkFaults::default().with_loss_ppm(10_000))
//!     .with_partitions(Churn { every: Duration::from_secs(20), lasts: Duration::from_secs(5) });
//! let simulation = Simulation::new(7).faults(plan);
//! ```
//!
//! # Guarantees
//!
//! - The same plan, seed, number of nodes and end time always produce the same schedule.
//! - Each class of fault has its own random stream, so disabling one class does not change the
//!   scheduled faults of the other classes.
//! - A generated schedule ends its partitions, crashes, pauses and slowdowns by its end time. Link
//!   faults, such as packet loss, last for the whole run.

mod episodes;
pub(crate) mod layer;
mod plan;

use std::fmt;
use std::time::Duration;

pub use plan::{Churn, FaultPlan};
pub(crate) use plan::{Episode, Targets, reset_clocks};
use serde::{Deserialize, Serialize};

use crate::NodeIndex;
use crate::time::SimTime;

/// A distribution of packet latency, which is exponential above `min` and capped at `max`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Latency {
    /// The minimum latency.
    pub min: Duration,
    /// The mean latency before the cap is applied. If it does not exceed `min`, all packets take
    /// `min`.
    pub mean: Duration,
    /// The maximum latency.
    pub max: Duration,
}

impl Latency {
    /// Returns a latency of exactly `duration` for every packet.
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
    /// Returns the latency of an uncongested wide-area path: at least 5 ms, 10 ms on average, and
    /// at most 100 ms.
    fn default() -> Self {
        Self {
            min: Duration::from_millis(5),
            mean: Duration::from_millis(10),
            max: Duration::from_millis(100),
        }
    }
}

/// The latency and packet faults of one direction of a path.
///
/// Probabilities are in parts per million. The default has the [default latency](Latency::default)
/// and no faults.
///
/// # Examples
/// ```
/// use std::time::Duration;
///
/// use smalti_sim::faults::LinkFaults;
///
/// // 40 ms of latency, 2% packet loss and 1 MB/s.
/// let links = LinkFaults::constant(Duration::from_millis(40))
///     .with_loss_ppm(20_000)
///     .with_bandwidth(1_000_000);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LinkFaults {
    /// The latency distribution.
    pub latency: Latency,
    /// The probability that a packet is lost.
    pub loss_ppm: u32,
    /// The probability that a packet arrives twice. Each copy has its own latency.
    pub duplicate_ppm: u32,
    /// The probability that a packet is delayed by up to `reorder_delay`, so that later packets
    /// overtake it.
    pub reorder_ppm: u32,
    /// The maximum additional delay of a reordered packet.
    pub reorder_delay: Duration,
    /// The probability that a packet is corrupted. This applies only to transports that carry
    /// bytes.
    pub corrupt_ppm: u32,
    /// The bandwidth in bytes per second, or `None` for no limit. Excess packets are queued.
    pub bandwidth: Option<u64>,
    /// The capacity of the queue of a path with a limited bandwidth. A packet is dropped if it
    /// would have to wait longer. The default is 250 ms, and several seconds model bufferbloat.
    pub buffer: Duration,
}

impl Default for LinkFaults {
    fn default() -> Self {
        Self {
            latency: Latency::default(),
            loss_ppm: 0,
            duplicate_ppm: 0,
            reorder_ppm: 0,
            reorder_delay: Duration::ZERO,
            corrupt_ppm: 0,
            bandwidth: None,
            buffer: Duration::from_millis(250),
        }
    }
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
        with_buffer(buffer: Duration);
    }
}

impl LinkFaults {
    /// Returns a path with a constant `latency` and no faults.
    ///
    /// # Examples
    /// ```
    /// # use std::time::Duration;
    /// # use smalti_sim::faults::LinkFaults;
    /// // The round-trip time is exactly 80 ms.
    /// let links = LinkFaults::constant(Duration::from_millis(40));
    /// assert_eq!(links.latency.max, Duration::from_millis(40));
    /// ```
    #[must_use]
    pub fn constant(latency: Duration) -> Self {
        Self {
            latency: Latency::constant(latency),
            ..Self::default()
        }
    }
}

/// A single failure or repair.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Fault {
    /// Drops all packets from the first set of nodes to the second, until the partition is
    /// repaired.
    ///
    /// The opposite direction is unaffected, and packets in flight still arrive.
    #[serde(rename = "Cut")]
    PartitionOneWay(Vec<NodeIndex>, Vec<NodeIndex>),
    /// Drops all packets between the two sets of nodes, until the partition is repaired.
    Partition(Vec<NodeIndex>, Vec<NodeIndex>),
    /// Repairs all partitions in the direction from the first set of nodes to the second.
    #[serde(rename = "Mend")]
    RepairOneWay(Vec<NodeIndex>, Vec<NodeIndex>),
    /// Repairs all partitions between the two sets of nodes.
    Repair(Vec<NodeIndex>, Vec<NodeIndex>),
    /// Ends one [`PartitionOneWay`](Self::PartitionOneWay) between the same nodes. Packets are
    /// delivered again unless another fault also blocks the path.
    #[serde(rename = "EndCut")]
    EndPartitionOneWay(Vec<NodeIndex>, Vec<NodeIndex>),
    /// Ends one [`Partition`](Self::Partition) between the same nodes. Packets are delivered again
    /// unless another fault also blocks the path.
    EndPartition(Vec<NodeIndex>, Vec<NodeIndex>),
    /// Repairs all partitions.
    RepairAll,
    /// Sets the latency and packet faults of all paths, except for those set with
    /// [`Path`](Self::Path).
    Links(LinkFaults),
    /// Sets the latency and packet faults of the path from the first node to the second.
    Path(NodeIndex, NodeIndex, LinkFaults),
    /// Crashes the node, which loses everything that is not on its disk. Its peers are not
    /// notified.
    Crash(NodeIndex),
    /// Crashes the node at a critical moment.
    ///
    /// If the fault comes from a plan, a [`Simulation`](crate::Simulation) [chooses the
    /// moment](FaultPlan::crashes). If it comes from an explicit schedule, the simulation treats it
    /// as a plain [`Crash`](Self::Crash). Only Smalti's tests of its state machines use the number,
    /// which is the count of further outputs before the crash.
    CrashAfter(NodeIndex, u32),
    /// Sends SIGTERM to a replica of a [`Deployment`](crate::Deployment), which is killed if it has
    /// not exited after the grace period. Any other node has no signal handler, so it crashes.
    Terminate(NodeIndex),
    /// Restarts a crashed or terminated node with the contents of its disk. A replica that is still
    /// shutting down restarts after it has exited.
    Restart(NodeIndex),
    /// Pauses the node, as in a long garbage collection. Its clocks keep running, and incoming
    /// packets are queued.
    Pause(NodeIndex),
    /// Resumes a paused node.
    Resume(NodeIndex),
    /// Makes each unit of work on the node take this long, while other work waits. Zero restores
    /// the normal speed.
    ///
    /// A unit of work is one poll of a task.
    SlowNode(NodeIndex, Duration),
    /// Makes the clocks of the node run fast by this many parts per million, or slow if the value
    /// is negative.
    Drift(NodeIndex, i32),
    /// Moves the wall clock of the node forward by this many microseconds, or backward if the value
    /// is negative.
    Jump(NodeIndex, i64),
    /// Makes the next disk sync of the node fail. Some of the data may still become durable.
    FailSync(NodeIndex),
    /// Makes the next disk write of the node fail. Some of the data may still be written.
    FailWrite(NodeIndex),
    /// Makes the next disk read of the node fail.
    FailRead(NodeIndex),
    /// Flips this many random bits in each file on the disk of the node.
    #[serde(rename = "Rot")]
    Corrupt(NodeIndex, u32),
    /// Multiplies the disk latency of the node by this factor. A factor of 1 restores the normal
    /// speed.
    SlowDisk(NodeIndex, u32),
    /// Sets whether reads of the files that hold the messages of logs and the outputs of groups
    /// hang on the node. The reads complete when the fault ends.
    HangEventReads(NodeIndex, bool),
    /// Makes the disk of the node full.
    FillDisk(NodeIndex),
    /// Frees the space on a disk that was filled with [`FillDisk`](Self::FillDisk).
    FreeDisk(NodeIndex),
    /// Clears the port mappings in the NAT of the node. New mappings use different ports.
    ForgetMappings(NodeIndex),
    /// Moves the node to a new address.
    Relocate(NodeIndex),
    /// Starts or stops the rare outcomes of [`FaultPlan::buggify`] on all nodes.
    Buggify(bool),
}

impl Fault {
    /// Returns the node that the fault targets, or `None` if it has no single target.
    #[must_use]
    pub const fn node(&self) -> Option<NodeIndex> {
        match self {
            Self::Crash(node)
            | Self::CrashAfter(node, _)
            | Self::Terminate(node)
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
            | Self::HangEventReads(node, _)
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
            | Self::Path(..)
            | Self::Buggify(_) => None,
        }
    }
}

impl Fault {
    /// Describes the fault, using the names in `hosts` for nodes. A node without a name is shown by
    /// its index.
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
            Self::PartitionOneWay(from, to) => format!("partition {} -> {}", list(from), list(to)),
            Self::Partition(left, right) => format!("partition {} | {}", list(left), list(right)),
            Self::RepairOneWay(from, to) => format!("repair {} -> {}", list(from), list(to)),
            Self::Repair(left, right) => format!("repair {} | {}", list(left), list(right)),
            Self::EndPartitionOneWay(from, to) => {
                format!("end partition {} -> {}", list(from), list(to))
            }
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
            Self::Terminate(node) => format!("terminate {}", name(*node)),
            Self::Restart(node) => format!("restart {}", name(*node)),
            Self::Pause(node) => format!("pause {}", name(*node)),
            Self::Resume(node) => format!("resume {}", name(*node)),
            Self::SlowNode(node, Duration::ZERO) => format!("restore the speed of {}", name(*node)),
            Self::SlowNode(node, cost) => {
                format!("slow {} to {cost:?} per step", name(*node))
            }
            Self::Drift(node, ppm) => format!("drift the clock of {} by {ppm} ppm", name(*node)),
            Self::Jump(node, micros) => format!("step the clock of {} by {micros} us", name(*node)),
            Self::FailSync(node) => format!("fail the next sync of {}", name(*node)),
            Self::FailWrite(node) => format!("fail the next write of {}", name(*node)),
            Self::FailRead(node) => format!("fail the next read of {}", name(*node)),
            Self::Corrupt(node, bits) => {
                format!("flip {bits} bits of each file of {}", name(*node))
            }
            Self::SlowDisk(node, times) => {
                format!("slow the disk of {} by a factor of {times}", name(*node))
            }
            Self::HangEventReads(node, hangs) => {
                let action = if *hangs { "hang" } else { "resume" };
                format!("{action} the reads of event files on {}", name(*node))
            }
            Self::FillDisk(node) => format!("fill the disk of {}", name(*node)),
            Self::FreeDisk(node) => format!("free the disk of {}", name(*node)),
            Self::ForgetMappings(node) => format!("reset the NAT of {}", name(*node)),
            Self::Relocate(node) => format!("move {} to another network", name(*node)),
            Self::Buggify(true) => "start buggify".to_owned(),
            Self::Buggify(false) => "stop buggify".to_owned(),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe::<&str>(&[]))
    }
}

/// A fault and the time of its injection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultEvent {
    /// The time of the injection.
    pub at: SimTime,
    /// The fault.
    pub fault: Fault,
}

impl FaultEvent {
    /// Returns whether the event is a failure. Repairs and the initial network settings are not
    /// failures.
    #[must_use]
    pub fn is_disruptive(&self) -> bool {
        match self.fault {
            Fault::Links(_) => self.at > SimTime::ZERO,
            Fault::SlowDisk(_, times) => times > 1,
            Fault::SlowNode(_, cost) => !cost.is_zero(),
            Fault::Drift(_, ppm) => ppm != 0,
            Fault::Buggify(is_enabled) | Fault::HangEventReads(_, is_enabled) => is_enabled,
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

/// The initial network settings and the timed faults of one run.
///
/// # Examples
/// ```
/// use std::time::Duration;
///
/// use smalti_sim::faults::{Fault, FaultEvent, FaultSchedule};
/// use smalti_sim::{NodeIndex, Simulation};
///
/// let crash = FaultEvent { at: Duration::from_secs(3).into(), fault: Fault::Crash(NodeIndex(0)) };
/// let schedule = FaultSchedule { events: vec![crash], ..FaultSchedule::default() };
/// let simulation = Simulation::new(7).fault_schedule(schedule);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultSchedule {
    /// The initial latency and packet faults of all paths.
    pub links: LinkFaults,
    /// The faults, sorted by time.
    pub events: Vec<FaultEvent>,
}

impl FaultSchedule {
    /// Creates a schedule that replays the recorded faults of a run.
    #[must_use]
    pub fn from_recorded(events: &[FaultEvent]) -> Self {
        // The first recorded event of a run contains the initial network settings.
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
