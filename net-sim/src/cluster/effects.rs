//! What the faults of a run have done: one that strikes after the work, or where nobody is, tests nothing.

use std::collections::BTreeMap;

use crate::NodeIndex;
use crate::faults::{Fault, FaultLayer};

/// Where a fault is at work until another takes its place.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum At {
    /// All packets.
    Links,
    /// Packets from one node to another.
    Path(NodeIndex, NodeIndex),
    /// The same, which are lost.
    Cut(NodeIndex, NodeIndex),
    /// What is done on a node's disk, and fails.
    Disk(NodeIndex),
    /// The same, and takes longer.
    SlowDisk(NodeIndex),
    /// The tasks of a node.
    Pause(NodeIndex),
    /// The same, which take time.
    SlowNode(NodeIndex),
}

/// How much each fault has touched, in the order in which they struck.
#[derive(Default)]
pub(super) struct Effects {
    touched: Vec<u64>,
    at_work: BTreeMap<At, usize>,
}

impl Effects {
    /// A fault strikes. `is_up`: so does its node run, if it is one of a node.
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
            // The node is another from then on.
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

    /// A packet was lost, doubled or changed.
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

    /// So many things have failed on a disk.
    pub(super) fn disk_failed(&mut self, node: NodeIndex, times: u64) {
        self.touch(At::Disk(node), times);
    }

    /// Something was done on a disk.
    pub(super) fn disk_used(&mut self, node: NodeIndex) {
        self.touch(At::SlowDisk(node), 1);
    }

    /// A task waits for its node to go on.
    pub(super) fn held_up(&mut self, node: NodeIndex) {
        self.touch(At::Pause(node), 1);
    }

    /// A task takes time on its slow node.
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
