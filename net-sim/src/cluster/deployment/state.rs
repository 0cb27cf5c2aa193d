//! The state of the deployments during a run.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use super::Settings;
use super::dns::Answer;
use crate::NodeIndex;
use crate::cluster::AppResult;
use crate::cluster::state::{Run, RunState};
use crate::faults::Fault;
use crate::time::SimTime;

/// The delay before the first restart of a process that has exited. These three values are those of
/// Kubernetes with the feature gate `ReduceDefaultCrashLoopBackOffDecay`. Its default maximum of
/// five minutes would exceed the progress deadline.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// A process that has run for this long resets the backoff.
const BACKOFF_RESET: Duration = Duration::from_secs(600);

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
    /// The cache that all replicas use, if they share one.
    pub(super) dns_cache: BTreeMap<String, Answer>,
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
    termination: Option<Termination>,
    started_at: SimTime,
    /// The delay between the next exit and its restart.
    backoff: Duration,
    restart: Option<PendingRestart>,
}

/// The restart of a process that has exited without SIGTERM.
struct PendingRestart {
    at: SimTime,
    /// The reason why the replica is not ready.
    reason: String,
    /// The fault that must end the host's outage first.
    awaited_repair: Option<Fault>,
}

impl ReplicaState {
    pub(in crate::cluster) const fn is_in_use(&self) -> bool {
        self.is_published
    }

    pub(in crate::cluster) const fn is_terminating(&self) -> bool {
        self.process.is_terminating
    }
}

/// The progress of a [`Fault::Terminate`].
#[derive(Clone, Copy)]
struct Termination {
    kill_at: SimTime,
    /// Whether the fault has ended, so that the replica restarts as soon as it has exited.
    may_restart: bool,
}

/// The state of one process, which is discarded when the process ends.
pub(super) struct Process {
    pub(super) is_terminating: bool,
    pub(super) sigterm: Arc<Notify>,
    /// The readiness gates that are closed. The application and each workload have one gate.
    pub(super) closed_gates: BTreeSet<usize>,
    /// The gates of the workloads whose `process` must return before the run ends.
    pub(super) checking: BTreeSet<usize>,
    /// The result of the latest readiness probe.
    pub(super) probe: Result<(), String>,
    pub(super) dns_cache: BTreeMap<String, Answer>,
}

impl Default for Process {
    fn default() -> Self {
        Self {
            is_terminating: false,
            sigterm: Arc::default(),
            closed_gates: BTreeSet::new(),
            checking: BTreeSet::new(),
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
            termination: None,
            started_at: SimTime::ZERO,
            backoff: BACKOFF_MIN,
            restart: None,
        });
        let fleet = self.fleets.entry(settings.name.clone());
        let fleet = fleet.or_insert_with(|| Fleet {
            settings: settings.clone(),
            current: Vec::new(),
            freed: Vec::new(),
            unused: VecDeque::new(),
            dns_cache: BTreeMap::new(),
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
        replica.revision = revision;
        replica.backoff = BACKOFF_MIN;
        self.start_process(node);
    }

    fn start_process(&mut self, node: NodeIndex) {
        let now = self.now;
        let replica = self.replica_mut(node);
        replica.is_scheduled = true;
        replica.is_published = true;
        replica.process = Process::default();
        replica.termination = None;
        replica.started_at = now;
        replica.restart = None;
        self.actions.push((node, HostAction::Start));
    }

    /// Ends a process whose application has returned, and schedules its restart unless it was
    /// being stopped.
    pub(super) fn record_exit(&mut self, node: NodeIndex, result: &AppResult) {
        let now = self.now;
        self.host_mut(node).has_exited = true;
        self.kill_replica(node);
        let replica = self.replica_mut(node);
        if replica.is_terminating() {
            return;
        }
        if now.since(replica.started_at) >= BACKOFF_RESET {
            replica.backoff = BACKOFF_MIN;
        }
        let reason = "the process has exited and is waiting for its restart";
        replica.restart = Some(PendingRestart {
            at: now + replica.backoff,
            reason: match result {
                Ok(()) => reason.to_owned(),
                Err(error) => format!("{reason}: {error}"),
            },
            awaited_repair: None,
        });
        replica.backoff = BACKOFF_MAX.min(replica.backoff * 2);
    }

    /// Restarts the processes whose backoff has expired.
    pub(in crate::cluster) fn restart_exited_replicas(&mut self) {
        for node in (0..).map(NodeIndex).take(self.hosts.len()) {
            let replica = self.host(node).replica.as_ref();
            let restart = replica.and_then(|replica| replica.restart.as_ref());
            if restart.is_some_and(|it| self.now >= it.at && it.awaited_repair.is_none()) {
                self.start_process(node);
            }
        }
    }

    /// Postpones a pending restart while `fault` keeps the host `node` down or paused.
    pub(in crate::cluster) fn apply_to_restart(&mut self, node: NodeIndex, fault: &Fault) {
        let replica = self.host_mut(node).replica.as_mut();
        let Some(restart) = replica.and_then(|replica| replica.restart.as_mut()) else {
            return;
        };
        let awaited = &mut restart.awaited_repair;
        match fault {
            Fault::Crash(_) | Fault::CrashAfter(..) => *awaited = Some(Fault::Restart(node)),
            Fault::Pause(_) if awaited.is_none() => *awaited = Some(Fault::Resume(node)),
            _ if awaited.as_ref() == Some(fault) => *awaited = None,
            _ => {}
        }
    }

    /// Records that a host has crashed. If its process was shutting down, that process has exited.
    pub(in crate::cluster) fn record_crash(&mut self, node: NodeIndex) {
        if let Some(replica) = &mut self.host_mut(node).replica {
            replica.is_scheduled &= !replica.process.is_terminating;
            replica.process.probe = Process::default().probe;
        }
    }

    /// Handles a restart fault, and returns whether the host may boot immediately.
    ///
    /// A fault never starts a replica that the orchestrator has stopped.
    pub(in crate::cluster) fn request_restart(&mut self, node: NodeIndex) -> bool {
        let Some(replica) = &mut self.host_mut(node).replica else {
            return true;
        };
        if let Some(termination) = &mut replica.termination {
            termination.may_restart = true;
        }
        replica.is_scheduled && replica.termination.is_none()
    }

    /// Kills the terminated replicas whose grace period has expired, and restarts those whose fault
    /// has ended.
    pub(in crate::cluster) fn supervise_terminations(&mut self) {
        for node in (0..).map(NodeIndex).take(self.hosts.len()) {
            let replica = self.host(node).replica.as_ref();
            let Some(termination) = replica.and_then(|replica| replica.termination) else {
                continue;
            };
            if self.now >= termination.kill_at {
                self.kill_replica(node);
            }
            let replica = self.replica(node);
            if termination.may_restart && replica.is_published && !replica.is_scheduled {
                self.start_process(node);
            }
        }
    }

    /// Returns the running replicas on which a workload has not completed its checks.
    pub(in crate::cluster) fn checking_replicas(&self) -> impl Iterator<Item = &str> {
        let is_checking = |replica: &ReplicaState| !replica.process.checking.is_empty();
        let running = self.hosts.iter().filter(|host| !host.fenced);
        let checking = running.filter(move |host| host.replica.as_ref().is_some_and(is_checking));
        checking.map(|host| &*host.name)
    }

    /// Returns the current replicas of all deployments that are not ready, each with the reason.
    pub(in crate::cluster) fn unready_replicas(&self) -> impl Iterator<Item = (&str, &str)> {
        let current = self.fleets.values().flat_map(|fleet| &fleet.current);
        current.filter_map(|node| Some((&*self.host(*node).name, self.not_ready(*node)?)))
    }

    /// Kills the process, or cancels its pending restart.
    pub(super) fn kill_replica(&mut self, node: NodeIndex) {
        let replica = self.replica_mut(node);
        replica.restart = None;
        if std::mem::take(&mut replica.is_scheduled) {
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
        if let Some(restart) = &replica.restart {
            Some(&restart.reason)
        } else if !replica.is_scheduled || self.host(node).fenced {
            Some("the process is not running")
        } else if replica.process.is_terminating {
            Some("the process is terminating")
        } else {
            replica.process.probe.as_ref().err().map(String::as_str)
        }
    }
}

impl Run {
    pub(super) fn send_sigterm(&self, node: NodeIndex) {
        let sigterm = {
            let mut state = self.lock();
            let process = &mut state.replica_mut(node).process;
            process.is_terminating = true;
            process.sigterm.clone()
        };
        sigterm.notify_waiters();
    }

    /// Begins a [`Fault::Terminate`], unless the replica is down
    /// or is already shutting down.
    pub(in crate::cluster) fn terminate_replica(&self, node: NodeIndex) {
        {
            let mut state = self.lock();
            let now = state.now;
            if state.host(node).fenced || state.replica(node).is_terminating() {
                return;
            }
            let replica = state.replica_mut(node);
            replica.termination = Some(Termination {
                kill_at: now + replica.settings.grace_period,
                may_restart: false,
            });
        }
        self.send_sigterm(node);
    }
}
