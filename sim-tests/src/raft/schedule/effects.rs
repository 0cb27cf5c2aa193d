//! Performs the actions of a schedule.

use std::time::Duration;

use smalti_consensus::config::Storage;
use smalti_consensus::driver::Input;
use smalti_sim::NodeIndex;
use smalti_sim::faults::{Fault, Latency};

use super::action::ActionKind::{self, *};
use super::action::RaftAction;
use super::player::SchedulePlayer;
use super::setup::disturb;
use crate::raft::clients::submit;
use crate::raft::cluster::RaftEvent;
use crate::raft::peers::peer;
use crate::sans_io::Environment;

/// The maximum number of restarts of a node from its first rollback on. A member reports only its
/// last eight runs, so further restarts could hide the rollback.
const RESTARTS_MAX: u32 = 7;

/// Restricts a schedule to the [rollbacks](crate::raft::rollbacks) that the group can detect.
#[derive(Default)]
pub(super) struct RollbackGuard {
    /// The node whose store was copied last.
    copied: Option<NodeIndex>,
    /// The number of restarts of that node from its first rollback on.
    restarts: u32,
    /// Whether a member may leave the generation, and thereby forget the runs of the others.
    has_departures: bool,
}

impl RollbackGuard {
    /// Returns whether a store may have been rolled back.
    pub(super) const fn is_active(&self) -> bool {
        self.restarts > 0
    }

    /// Returns whether the action is permitted, and records it if so.
    fn admit(&mut self, kind: ActionKind, node: NodeIndex) -> bool {
        match kind {
            CrashMajority | FailSync | FillDisk | ShutDown | ForceRecovery | Leave
                if self.is_active() =>
            {
                return false;
            }
            Crash | CrashInStep | CopyStore | RollBack if self.is_active() || kind == RollBack => {
                if self.copied != Some(node) || self.restarts == RESTARTS_MAX || self.has_departures
                {
                    return false;
                }
                self.restarts += 1;
            }
            CopyStore => self.copied = Some(node),
            ForceRecovery | Leave => self.has_departures = true,
            _ => {}
        }
        true
    }
}

impl SchedulePlayer<'_> {
    /// Performs an action on the subject, unless the action is impossible in the current state.
    pub(super) fn perform(&mut self, action: &RaftAction) {
        if action.kind == RollBack {
            self.subject = self.rollback.copied.unwrap_or(self.subject);
        }
        let node = self.subject;
        if !self.is_possible(action.kind, node) || !self.rollback.admit(action.kind, node) {
            return;
        }
        let lasts = action.lasts.scaled_to(self.unit);
        let level = u32::from(action.level);
        let partner = self.other_than(node, action.level);
        let others = self.all_except(&[node]);
        let latency = self.unit * (1 + level) / 4;
        let restart = [Fault::Crash(node), Fault::Restart(node)];
        match action.kind {
            Write => self.write(node, 1 + level * level / 7),
            Read => self.read(node),
            Load => self.load(self.unit / (2 + 3 * level), lasts),
            Repair => {
                self.note("end all faults");
                self.repair_all();
            }
            Isolate => self.isolate(&[node], lasts),
            IsolatePair => self.isolate(&[node, partner], lasts),
            Disconnect => self.partition(vec![node], vec![partner], lasts),
            DropOutgoing => self.block(vec![node], others, lasts),
            DropIncoming => self.block(others, vec![node], lasts),
            DelayOutgoing => self.delay(&[node], &others, latency, lasts),
            DelayIncoming => self.delay(&others, &[node], latency, lasts),
            DelayLink => self.delay(&[node], &[partner], latency, lasts),
            DisturbLinks => {
                self.note(format!(
                    "lose, duplicate and reorder packets for {lasts:.1?}"
                ));
                let links = disturb(self.setup.links, 200_000, self.unit);
                self.inject(Fault::Links(links), lasts, [Fault::Links(self.setup.links)]);
            }
            Crash => self.crash(&[node], lasts),
            CrashInStep => {
                self.note(format!(
                    "crash {node} after {level} outputs for {lasts:.1?}"
                ));
                self.inject(
                    Fault::CrashAfter(node, level),
                    lasts,
                    [Fault::Restart(node)],
                );
            }
            CrashMajority => {
                let majority = self.nodes_from(node, self.setup.cluster.nodes / 2 + 1);
                self.crash(&majority, lasts);
            }
            Pause => {
                self.note(format!("pause {node} for {lasts:.1?}"));
                self.inject(Fault::Pause(node), lasts, [Fault::Resume(node)]);
            }
            SlowDisk => {
                let factor = 4 << level;
                self.note(format!(
                    "slow the disk of {node} {factor} times for {lasts:.1?}"
                ));
                self.inject(
                    Fault::SlowDisk(node, factor),
                    lasts,
                    [Fault::SlowDisk(node, 1)],
                );
            }
            FailSync => {
                self.note(format!(
                    "fail the next sync of {node}, restart after {lasts:.1?}"
                ));
                self.inject(Fault::FailSync(node), lasts, restart);
            }
            FillDisk => {
                self.note(format!(
                    "fill the disk of {node}, restart after {lasts:.1?}"
                ));
                self.inject(Fault::FillDisk(node), lasts, [Fault::FreeDisk(node)]);
                self.repair_after(lasts, restart);
            }
            ShutDown => {
                self.note(format!("shut {node} down, restart after {lasts:.1?}"));
                self.raise(RaftEvent::ShutDown(node));
                self.repair_after(lasts, restart);
            }
            Transfer => {
                self.note(format!("transfer the leadership to {node}"));
                self.administer(Input::TransferLeadership(Some(peer(node))));
            }
            Remove => {
                self.note(format!("remove the voter {node}"));
                self.administer(Input::Remove(peer(node)));
            }
            ForceRecovery => {
                self.note(format!("force a recovery on {node}"));
                self.raise(RaftEvent::ForceRecovery(node));
            }
            Leave => {
                self.note(format!("make {node} leave the group"));
                self.raise(RaftEvent::Leave(node));
            }
            CopyStore => {
                self.note(format!(
                    "copy the store of {node}, and crash it for {lasts:.1?}"
                ));
                let (environment, ctx) = self.sim.environment_mut();
                environment.copy_store(node, ctx);
                self.inject(Fault::Crash(node), lasts, [Fault::Restart(node)]);
            }
            RollBack => {
                self.crash(&[node], lasts);
                let (environment, ctx) = self.sim.environment_mut();
                if environment.roll_back(node, ctx) {
                    self.note(format!("replace the store of {node} with its copy"));
                }
            }
        }
    }

    fn is_possible(&self, kind: ActionKind, node: NodeIndex) -> bool {
        let environment = self.sim.environment();
        let is_up = self.sim.context().is_up(node);
        match kind {
            Write | Read | ForceRecovery | Leave | ShutDown => is_up,
            Transfer | Remove => environment.node(self.leader()).seen.leads(),
            CopyStore => is_up && environment.config().storage == Storage::Durable,
            // A member that restarts forgets the runs by which it would detect the rollback.
            RollBack => {
                let mut repairs = self.repairs.values().flatten();
                !repairs.any(|repair| matches!(repair, Fault::Restart(other) if *other != node))
            }
            _ => true,
        }
    }

    // ---- Requests ----

    fn write(&mut self, node: NodeIndex, count: u32) {
        match count {
            1 => self.note(format!("write on {node}")),
            _ => self.note(format!("write {count} times on {node}")),
        }
        let (environment, ctx) = self.sim.environment_mut();
        for _ in 0..count {
            environment
                .clients
                .write(node, 0, &mut environment.harness, ctx);
        }
    }

    fn read(&mut self, node: NodeIndex) {
        self.note(format!("read on {node}"));
        let (environment, ctx) = self.sim.environment_mut();
        let leads = environment.node(node).seen.leads();
        environment
            .clients
            .read(node, 0, leads, &mut environment.harness, ctx);
    }

    fn load(&mut self, interval: Duration, lasts: Duration) {
        self.note(format!(
            "submit a random request every {interval:.0?} for {lasts:.1?}"
        ));
        let (environment, ctx) = self.sim.environment_mut();
        let clients = &mut environment.clients;
        if clients.until <= ctx.now() {
            clients.begin(ctx);
        }
        clients.workload.every = interval * self.setup.cluster.nodes;
        clients.until = ctx.now() + lasts;
    }

    fn administer(&mut self, input: Input) {
        let leader = self.leader();
        let (environment, ctx) = self.sim.environment_mut();
        match input {
            Input::Remove(_) => environment.clients.forced_at = ctx.now(),
            _ => environment.clients.transferred_at = ctx.now(),
        }
        submit(leader, input, &mut environment.harness, ctx);
    }

    fn raise(&mut self, event: RaftEvent) {
        let (environment, ctx) = self.sim.environment_mut();
        environment.event(event, ctx);
    }

    // ---- Faults ----

    pub(super) fn crash(&mut self, nodes: &[NodeIndex], lasts: Duration) {
        self.note(format!("crash {} for {lasts:.1?}", list(nodes)));
        for node in nodes {
            self.inject(Fault::Crash(*node), lasts, [Fault::Restart(*node)]);
        }
    }

    pub(super) fn isolate(&mut self, nodes: &[NodeIndex], lasts: Duration) {
        self.partition(nodes.to_vec(), self.all_except(nodes), lasts);
    }

    fn partition(&mut self, left: Vec<NodeIndex>, right: Vec<NodeIndex>, lasts: Duration) {
        let sides = format!("{} from {}", list(&left), list(&right));
        self.note(format!("partition {sides} for {lasts:.1?}"));
        let repair = Fault::EndPartition(left.clone(), right.clone());
        self.inject(Fault::Partition(left, right), lasts, [repair]);
    }

    fn block(&mut self, from: Vec<NodeIndex>, to: Vec<NodeIndex>, lasts: Duration) {
        let paths = format!("{} -> {}", list(&from), list(&to));
        self.note(format!("block {paths} for {lasts:.1?}"));
        let repair = Fault::EndPartitionOneWay(from.clone(), to.clone());
        self.inject(Fault::PartitionOneWay(from, to), lasts, [repair]);
    }

    fn delay(&mut self, from: &[NodeIndex], to: &[NodeIndex], latency: Duration, lasts: Duration) {
        let paths = format!("{} -> {}", list(from), list(to));
        self.note(format!("delay {paths} by {latency:.1?} for {lasts:.1?}"));
        let links = self.setup.links;
        // A retransmission at this latency would block the stream long after the fault has ended.
        let slow = links
            .with_latency(Latency::constant(latency))
            .with_loss_ppm(0);
        for &from in from {
            for &to in to {
                self.inject(
                    Fault::Path(from, to, slow),
                    lasts,
                    [Fault::Path(from, to, links)],
                );
            }
        }
    }

    fn inject<const N: usize>(&mut self, fault: Fault, lasts: Duration, repairs: [Fault; N]) {
        self.sim.apply(fault);
        self.repair_after(lasts, repairs);
    }

    fn repair_after<const N: usize>(&mut self, delay: Duration, repairs: [Fault; N]) {
        let at = self.sim.now() + delay;
        self.repairs.entry(at).or_default().extend(repairs);
    }
}

fn list(nodes: &[NodeIndex]) -> String {
    let names: Vec<_> = nodes.iter().map(NodeIndex::to_string).collect();
    names.join(",")
}
