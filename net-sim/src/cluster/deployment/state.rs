//! The state of the deployments during a run.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use tokio::sync::Notify;

use super::Settings;
use super::dns::Answer;
use crate::NodeIndex;
use crate::cluster::state::RunState;

/// An action of the orchestrator on a host.
///
/// Actions are not faults. Shrinking never skips them, because the script waits for their effects.
#[derive(Clone, Copy, Debug)]
pub(in crate::cluster) enum HostAction {
    Start,
    Kill,
    ChangeAddress,
    WipeDisk,
}

/// The hosts of one deployment.
pub(in crate::cluster) struct Fleet {
    pub(super) settings: Arc<Settings>,
    /// The hosts of the current replicas, by ordinal.
    pub(super) current: Vec<NodeIndex>,
    /// The hosts that were freed by scaling down. Scaling up reuses them, starting with the last.
    pub(super) freed: Vec<NodeIndex>,
    pub(super) unused: VecDeque<NodeIndex>,
    pub(super) revision: u32,
}

/// The state of a host that belongs to a deployment.
pub(in crate::cluster) struct ReplicaState {
    pub(super) settings: Arc<Settings>,
    pub(super) revision: u32,
    /// Whether the orchestrator has started the process, and the process has neither exited nor
    /// been killed.
    pub(super) is_scheduled: bool,
    /// Whether the replica has an address and a DNS record.
    pub(super) is_published: bool,
    pub(super) process: Process,
}

/// The state of one process, which is discarded when the process ends.
pub(super) struct Process {
    pub(super) is_terminating: bool,
    pub(super) sigterm: Arc<Notify>,
    /// The readiness gate of the application.
    pub(super) is_gate_open: bool,
    /// The result of the latest readiness probe.
    pub(super) probe: Result<(), String>,
    pub(super) dns_cache: BTreeMap<String, Answer>,
}

impl Default for Process {
    fn default() -> Self {
        Self {
            is_terminating: false,
            sigterm: Arc::default(),
            is_gate_open: true,
            probe: Err("the process is starting".to_owned()),
            dns_cache: BTreeMap::new(),
        }
    }
}

impl RunState {
    /// Adds a host to its deployment, and starts the host if it is one of the initial replicas.
    pub(in crate::cluster) fn add_replica(&mut self, node: NodeIndex, settings: &Arc<Settings>) {
        let host = self.host_mut(node);
        host.fenced = true;
        host.replica = Some(ReplicaState {
            settings: settings.clone(),
            revision: 0,
            is_scheduled: false,
            is_published: false,
            process: Process::default(),
        });
        let fleet = self.fleets.entry(settings.name.clone());
        let fleet = fleet.or_insert_with(|| Fleet {
            settings: settings.clone(),
            current: Vec::new(),
            freed: Vec::new(),
            unused: VecDeque::new(),
            revision: 0,
        });
        if fleet.current.len() < settings.replicas {
            fleet.current.push(node);
            self.start_replica(node);
        } else {
            fleet.unused.push_back(node);
        }
    }

    pub(super) fn replica(&self, node: NodeIndex) -> &ReplicaState {
        let replica = self.host(node).replica.as_ref();
        replica.expect("the host belongs to a deployment")
    }

    pub(super) fn replica_mut(&mut self, node: NodeIndex) -> &mut ReplicaState {
        let replica = self.host_mut(node).replica.as_mut();
        replica.expect("the host belongs to a deployment")
    }

    /// Starts the process, unless it is already running.
    pub(super) fn start_replica(&mut self, node: NodeIndex) {
        let revision = self.fleets[&self.replica(node).settings.name].revision;
        let replica = self.replica_mut(node);
        if replica.is_scheduled {
            return;
        }
        (replica.is_scheduled, replica.is_published) = (true, true);
        (replica.revision, replica.process) = (revision, Process::default());
        self.actions.push((node, HostAction::Start));
    }

    pub(super) fn kill_replica(&mut self, node: NodeIndex) {
        if std::mem::take(&mut self.replica_mut(node).is_scheduled) {
            self.actions.push((node, HostAction::Kill));
        }
    }

    /// Kills the process and releases its address and DNS record.
    pub(super) fn remove_replica(&mut self, node: NodeIndex) {
        self.kill_replica(node);
        let replica = self.replica_mut(node);
        if std::mem::take(&mut replica.is_published) && !replica.settings.has_fixed_addresses {
            self.actions.push((node, HostAction::ChangeAddress));
        }
    }

    /// Returns why the replica is not ready, or `None` if it is ready.
    pub(super) fn not_ready(&self, node: NodeIndex) -> Option<&str> {
        let replica = self.replica(node);
        if !replica.is_scheduled || self.host(node).fenced {
            Some("the process is not running")
        } else if replica.process.is_terminating {
            Some("the process is terminating")
        } else {
            replica.process.probe.as_ref().err().map(String::as_str)
        }
    }
}
