//! Injects and repairs the faults of a world.

use std::collections::BTreeMap;
use std::time::Duration;

use smalti_sim::disk::FileDamage;

use super::actions::{Argument, NodeAction};
use super::context::FAILOVER;
use super::engine::{Completion, GUEST_CLI, Script, host_name};
use super::journal::{FaultRecord, Method, Stamp};

/// The current fault of one node.
pub(super) struct Outage {
    action: NodeAction,
    /// The index of the fault in the journal.
    record: usize,
    /// The length of the fault, or `None` if it lasts until the next repair.
    duration: Option<Duration>,
    stage: OutageStage,
}

enum OutageStage {
    ShuttingDown(Completion),
    Active { since: Duration },
    Starting,
}

impl Script {
    pub(super) async fn perform_node_action(
        &self,
        node: usize,
        action: NodeAction,
        argument: Argument,
    ) {
        match action {
            NodeAction::Pause => self.sleep(argument.pause()).await,
            NodeAction::Repair => self.repair_all().await,
            NodeAction::RollBack => self.roll_back(node).await,
            _ => self.begin_outage(node, action, argument.outage()),
        }
    }

    /// Starts a fault, unless the node already has one.
    pub(super) fn begin_outage(&self, node: usize, action: NodeAction, duration: Option<Duration>) {
        if self.outages.borrow().contains_key(&node) || self.journal().has_failed() {
            return;
        }
        let from = self.journal().stamp();
        let record = self.journal().faults.len();
        self.journal().faults.push(FaultRecord {
            node,
            action,
            period: from.until(Stamp::NEVER),
        });
        if !matches!(action, NodeAction::Partition | NodeAction::Freeze) {
            let process = self.run.inboxes.borrow()[&node].process;
            self.journal().processes[process.0].stopped = from;
        }
        let mut stage = OutageStage::Active { since: from.time };
        match action {
            NodeAction::Partition => self.control.partition(host_name(node), self.others(node)),
            NodeAction::Freeze => self.control.pause(host_name(node)),
            NodeAction::Shutdown => {
                stage = OutageStage::ShuttingDown(self.send(node, async |process| {
                    let call = process.begin(Method::Shutdown, None);
                    process.network.shutdown().await;
                    drop(call.end(Ok::<_, smalti::Error>(())));
                }));
            }
            _ => self.stop(node),
        }
        let outage = Outage {
            action,
            record,
            duration,
            stage,
        };
        self.outages.borrow_mut().insert(node, outage);
    }

    /// Returns the hosts that `node` cannot reach if it is partitioned.
    fn others(&self, node: usize) -> Vec<String> {
        let setup = &self.run.setup;
        let is_cut_off = |other: &usize| *other != node && !setup.share_far_side(node, *other);
        let others = (0..setup.nodes.len()).filter(is_cut_off);
        let cli = self
            .run
            .guest_cli
            .borrow()
            .is_some()
            .then(|| GUEST_CLI.to_owned());
        others.map(host_name).chain(cli).collect()
    }

    fn stop(&self, node: usize) {
        self.run.inboxes.borrow_mut().remove(&node);
        self.control.crash(host_name(node));
    }

    /// Advances each fault to its next stage if that is due.
    pub(super) fn advance_outages(&self) {
        let now = self.control.elapsed();
        let mut outages = self.outages.borrow_mut();
        let mut has_repaired = false;
        outages.retain(|&node, outage| {
            match &outage.stage {
                OutageStage::ShuttingDown(shutdown) if shutdown.is_done() => {
                    self.stop(node);
                    outage.stage = OutageStage::Active { since: now };
                    return true;
                }
                OutageStage::Active { since }
                    if outage.duration.is_some_and(|it| *since + it < now) =>
                {
                    match outage.action {
                        NodeAction::Partition => has_repaired = true,
                        NodeAction::Freeze => self.control.resume(host_name(node)),
                        _ => {
                            self.control.restart(host_name(node));
                            outage.stage = OutageStage::Starting;
                            return true;
                        }
                    }
                }
                OutageStage::Starting if self.run.inboxes.borrow().contains_key(&node) => {}
                _ => return true,
            }
            let mut journal = self.journal();
            journal.faults[outage.record].period.until = journal.stamp();
            false
        });
        if has_repaired {
            self.control.repair_all();
            for (node, _) in outages
                .iter()
                .filter(|(_, it)| it.action == NodeAction::Partition)
            {
                self.control.partition(host_name(*node), self.others(*node));
            }
        }
    }

    /// Ends all faults, and waits until all nodes are running.
    pub(super) async fn repair_faults(&self) {
        for outage in self.outages.borrow_mut().values_mut() {
            outage.duration = Some(Duration::ZERO);
        }
        let is_repaired = || self.outages.borrow().is_empty();
        if !self.wait(Duration::from_secs(60), is_repaired).await {
            self.journal()
                .time_out("a node does not shut down or does not start".to_owned());
        }
    }

    /// Ends all faults, and waits until they no longer excuse anything.
    pub(super) async fn repair_all(&self) {
        self.repair_faults().await;
        let calm = self.journal().disturbances().map(|it| it.until.time).max();
        self.sleep_until(calm.unwrap_or_default()).await;
    }

    /// Restarts a node from an earlier copy of its disk, if the book promises a repair.
    ///
    /// That requires a majority that has its current data and has not restarted since the copy.
    async fn roll_back(&self, node: usize) {
        let now = self.journal().stamp();
        let writers = self.journal().writer_nodes(now.until(now));
        if writers.len() < 3
            || !writers.contains(&node)
            || self.journal().is_disturbed(now.until(now))
        {
            return;
        }
        // Pending calls could change the members.
        self.sleep(FAILOVER).await;
        let disk = self.control.disk(&host_name(node));
        let contents = |name: String| Some((name.clone(), disk.contents(&name)?));
        let copy: BTreeMap<String, Vec<u8>> =
            disk.files().into_keys().filter_map(contents).collect();
        let write = self.send(node, async |process| process.write_once().await);
        self.wait(FAILOVER, || write.is_done()).await;
        let period = now.until(self.journal().stamp());
        if self.journal().writer_nodes(period) != writers {
            return;
        }
        self.begin_outage(node, NodeAction::RollBack, None);
        self.sleep(Duration::from_millis(50)).await;
        for name in disk.files().keys() {
            disk.damage(name, FileDamage::Removal);
        }
        for (name, contents) in copy {
            disk.put(&name, contents);
        }
        self.journal().coverage.reach(ROLLED_BACK);
        self.repair_all().await;
    }
}

pub(super) const ROLLED_BACK: &str = "a member restarted from an earlier copy of its disk";
