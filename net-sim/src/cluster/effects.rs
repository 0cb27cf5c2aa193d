//! Counts the effects of each fault. A fault tests nothing if it is injected after the workload or
//! hits an idle component.

use std::collections::BTreeMap;

use crate::NodeIndex;
use crate::faults::Fault;
use crate::faults::layer::FaultLayer;

/// The component that a fault affects. Effects on a component are attributed to the latest fault
/// that targeted it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum FaultTarget {
    /// All packets.
    Links,
    /// Packets from one node to another.
    Path(NodeIndex, NodeIndex),
    /// The packets from one node to another that are dropped by a partition.
    Partition(NodeIndex, NodeIndex),
    /// Failed operations on the disk of a node.
    Disk(NodeIndex),
    /// Delayed operations on the disk of a node.
    SlowDisk(NodeIndex),
    /// Hanging reads on the disk of a node.
    HangingReads(NodeIndex),
    /// The tasks of a paused node.
    Pause(NodeIndex),
    /// The tasks of a slow node.
    SlowNode(NodeIndex),
    /// The `buggify` points of Smalti.
    Buggify,
}

/// The number of packets, disk calls or tasks that each fault has affected, in the order of
/// injection.
#[derive(Default)]
pub(super) struct Effects {
    counts: Vec<u64>,
    active: BTreeMap<FaultTarget, usize>,
}

impl Effects {
    /// Registers an injected fault. `is_up` is whether the fault targets a node that is running.
    pub(super) fn begin(&mut self, fault: &Fault, is_up: bool) {
        let number = self.counts.len();
        self.counts.push(0);
        let mut activate = |target| {
            self.active.insert(target, number);
        };
        match fault {
            Fault::PartitionOneWay(from, to) => activate_partition(from, to, &mut activate),
            Fault::Partition(left, right) => {
                activate_partition(left, right, &mut activate);
                activate_partition(right, left, &mut activate);
            }
            Fault::Links(_) => activate(FaultTarget::Links),
            Fault::Path(from, to, _) => activate(FaultTarget::Path(*from, *to)),
            Fault::FailSync(node)
            | Fault::FailWrite(node)
            | Fault::FailRead(node)
            | Fault::FillDisk(node) => activate(FaultTarget::Disk(*node)),
            Fault::SlowDisk(node, _) => activate(FaultTarget::SlowDisk(*node)),
            Fault::HangEventReads(node, _) => activate(FaultTarget::HangingReads(*node)),
            Fault::Pause(node) => activate(FaultTarget::Pause(*node)),
            Fault::SlowNode(node, _) => activate(FaultTarget::SlowNode(*node)),
            Fault::Buggify(_) => activate(FaultTarget::Buggify),
            // These faults have one immediate effect if the node is running.
            Fault::Crash(_)
            | Fault::CrashAfter(..)
            | Fault::Terminate(_)
            | Fault::Drift(..)
            | Fault::Jump(..)
            | Fault::ForgetMappings(_)
            | Fault::Relocate(_)
            | Fault::Corrupt(..) => self.counts[number] = u64::from(is_up),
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

    fn add_effect(&mut self, target: FaultTarget, times: u64) {
        if let Some(number) = self.active.get(&target) {
            self.counts[*number] += times;
        }
    }

    /// Counts a packet that was lost, duplicated or corrupted.
    pub(super) fn packet(&mut self, from: NodeIndex, to: NodeIndex, network: &FaultLayer) {
        let path = FaultTarget::Path(from, to);
        let target = if network.is_partitioned(from, to) {
            FaultTarget::Partition(from, to)
        } else if self.active.contains_key(&path) {
            path
        } else {
            FaultTarget::Links
        };
        self.add_effect(target, 1);
    }

    /// Counts `times` failed disk operations.
    pub(super) fn disk_failed(&mut self, node: NodeIndex, times: u64) {
        self.add_effect(FaultTarget::Disk(node), times);
    }

    /// Counts a disk operation.
    pub(super) fn disk_used(&mut self, node: NodeIndex) {
        self.add_effect(FaultTarget::SlowDisk(node), 1);
    }

    /// Counts a read that hangs.
    pub(super) fn read_hangs(&mut self, node: NodeIndex) {
        self.add_effect(FaultTarget::HangingReads(node), 1);
    }

    /// Counts a step that a paused node has skipped.
    pub(super) fn step_skipped(&mut self, node: NodeIndex) {
        self.add_effect(FaultTarget::Pause(node), 1);
    }

    /// Counts a task that was delayed on a slow node.
    pub(super) fn slowed_down(&mut self, node: NodeIndex) {
        self.add_effect(FaultTarget::SlowNode(node), 1);
    }

    /// Counts a `buggify` point of Smalti that has fired.
    pub(super) fn point_fired(&mut self) {
        self.add_effect(FaultTarget::Buggify, 1);
    }

    pub(super) fn take(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.counts)
    }
}

fn activate_partition(
    from: &[NodeIndex],
    to: &[NodeIndex],
    activate: &mut impl FnMut(FaultTarget),
) {
    for one in from {
        to.iter()
            .for_each(|other| activate(FaultTarget::Partition(*one, *other)));
    }
}
