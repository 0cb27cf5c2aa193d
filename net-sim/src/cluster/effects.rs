//! Counts the effects of each fault. A fault tests nothing if it is injected after the workload or
//! hits an idle component.

use std::collections::BTreeMap;

use crate::NodeIndex;
use crate::faults::{Fault, FaultLayer};

/// The component that a fault affects until another fault replaces it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum At {
    /// All packets.
    Links,
    /// Packets from one node to another.
    Path(NodeIndex, NodeIndex),
    /// Packets from one node to another that a partition drops.
    Cut(NodeIndex, NodeIndex),
    /// Failed operations on the disk of a node.
    Disk(NodeIndex),
    /// Delayed operations on the disk of a node.
    SlowDisk(NodeIndex),
    /// The tasks of a paused node.
    Pause(NodeIndex),
    /// The tasks of a slow node.
    SlowNode(NodeIndex),
}

/// The number of packets, disk calls or tasks that each fault has affected, in the order of
/// injection.
#[derive(Default)]
pub(super) struct Effects {
    touched: Vec<u64>,
    at_work: BTreeMap<At, usize>,
}

impl Effects {
    /// Registers an injected fault. `is_up` is whether the fault targets a node that is running.
    pub(super) fn begin(&mut self, fault: &Fault, is_up: bool) {
        let number = self.touched.len();
        self.touched.push(0);
        let mut works = |at| {
            self.at_work.insert(at, number);
        };
        match fault {
            Fault::PartitionOneWay(from, to) => cut(from, to, &mut works),
            Fault::Partition(left, right) => {
                cut(left, right, &mut works);
                cut(right, left, &mut works);
            }
            Fault::Links(_) => works(At::Links),
            Fault::Path(from, to, _) => works(At::Path(*from, *to)),
            Fault::FailSync(node)
            | Fault::FailWrite(node)
            | Fault::FailRead(node)
            | Fault::FillDisk(node) => works(At::Disk(*node)),
            Fault::SlowDisk(node, _) => works(At::SlowDisk(*node)),
            Fault::Pause(node) => works(At::Pause(*node)),
            Fault::SlowNode(node, _) => works(At::SlowNode(*node)),
            // These faults have one immediate effect if the node is running.
            Fault::Crash(_)
            | Fault::CrashAfter(..)
            | Fault::Drift(..)
            | Fault::Jump(..)
            | Fault::ForgetMappings(_)
            | Fault::Relocate(_)
            | Fault::Corrupt(..) => self.touched[number] = u64::from(is_up),
            Fault::RepairOneWay(..)
            | Fault::Repair(..)
            | Fault::EndPartitionOneWay(..)
            | Fault::EndPartition(..)
            | Fault::RepairAll
            | Fault::Restart(_)
            | Fault::Resume(_)
            | Fault::FreeDisk(_) => {}
        }
    }

    fn touch(&mut self, at: At, times: u64) {
        if let Some(number) = self.at_work.get(&at) {
            self.touched[*number] += times;
        }
    }

    /// Counts a packet that was lost, duplicated or corrupted.
    pub(super) fn packet(&mut self, from: NodeIndex, to: NodeIndex, network: &FaultLayer) {
        let path = At::Path(from, to);
        let at = if network.is_partitioned(from, to) {
            At::Cut(from, to)
        } else if self.at_work.contains_key(&path) {
            path
        } else {
            At::Links
        };
        self.touch(at, 1);
    }

    /// Counts `times` failed disk operations.
    pub(super) fn disk_failed(&mut self, node: NodeIndex, times: u64) {
        self.touch(At::Disk(node), times);
    }

    /// Counts a disk operation.
    pub(super) fn disk_used(&mut self, node: NodeIndex) {
        self.touch(At::SlowDisk(node), 1);
    }

    /// Counts a step that a paused node has skipped.
    pub(super) fn held_up(&mut self, node: NodeIndex) {
        self.touch(At::Pause(node), 1);
    }

    /// Counts a task that was delayed on a slow node.
    pub(super) fn slowed_down(&mut self, node: NodeIndex) {
        self.touch(At::SlowNode(node), 1);
    }

    pub(super) fn take(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.touched)
    }
}

fn cut(from: &[NodeIndex], to: &[NodeIndex], works: &mut impl FnMut(At)) {
    for one in from {
        to.iter().for_each(|other| works(At::Cut(*one, *other)));
    }
}
