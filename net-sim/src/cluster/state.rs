//! The shared state of a run: its hosts, faults and trace.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use smalti_base::sync::IgnorePoison;
use smalti_base::time::Instant;
use smalti_core::runtime::Variation;
use smalti_core::watch;

use super::addresses::AddressTable;
use super::alarm::ExecutorInstant;
use super::buggify::BuggifyState;
use super::cached_time::CachedTime;
use super::cpu::SimCpu;
use super::deployment::{Fleet, HostAction, ReplicaState};
use super::divergence_check::DivergenceCheck;
use super::effects::Effects;
use super::local_discovery::Announcement;
use super::nat::NatRouter;
use super::net::Fabric;
use super::observations::Observations;
use super::operations::Operations;
use super::phases::Phase;
use super::wire::Wire;
use crate::clock::NodeClock;
use crate::disk::SimDisk;
use crate::faults::layer::FaultLayer;
use crate::faults::{Fault, FaultEvent};
use crate::hasher::digest;
use crate::names::HostNameMap;
use crate::rng::Streams;
use crate::time::SimTime;
use crate::trace::{EventKind, Trace};
use crate::{Coverage, NodeIndex};

/// A handle to the state of a run. All hosts share the state and run in turn on one thread.
#[derive(Clone)]
pub(crate) struct Run(Arc<Mutex<RunState>>);

pub(crate) struct RunState {
    /// The start of the current step.
    pub(super) now: SimTime,
    /// The length of the current step.
    pub(super) step: Duration,
    /// The time at which the running host began the current step, on the clock of its executor.
    /// `None` if no host is running.
    pub(super) stepped_at: Option<ExecutorInstant>,
    pub(super) streams: Streams,
    pub(super) variation: Variation,
    pub(super) wire: Wire,
    /// The simulated TCP and UDP stacks. `None` until an application uses a socket.
    pub(super) fabric: Option<Fabric>,
    pub(super) addresses: AddressTable,
    pub(super) faults: FaultLayer,
    pub(super) trace: Trace,
    pub(super) hosts: Vec<HostState>,
    /// The host of each node id, including the ids that nodes generate during the run.
    pub(super) host_names: HostNameMap,
    /// The DNS names that were set with `Control::point_dns`.
    pub(super) names: BTreeMap<String, NodeIndex>,
    pub(super) phase: watch::Sender<Phase>,
    /// The faults that the script has requested and that have not been injected yet.
    pub(super) requested_faults: Vec<Fault>,
    /// The deployments, by name.
    pub(super) fleets: BTreeMap<Arc<str>, Fleet>,
    /// The actions of the orchestrator that take effect before the next step.
    pub(super) actions: Vec<(NodeIndex, HostAction)>,
    pub(super) recorded: Vec<FaultEvent>,
    pub(super) effects: Effects,
    /// Compares the states of group members.
    pub(super) divergence_check: DivergenceCheck,
    pub(super) observations: Observations,
    pub(super) operations: Operations,
    /// Whether hosts use local discovery. If so, `announcements` holds the announcement of each
    /// host.
    pub(super) uses_local_discovery: bool,
    pub(super) announcements: BTreeMap<NodeIndex, Announcement>,
    /// The NAT of each host that has one.
    pub(super) routers: BTreeMap<NodeIndex, NatRouter>,
    pub(crate) coverage: Coverage,
    pub(super) buggify: BuggifyState,
    /// Whether the run has ended.
    pub(super) is_over: bool,
    /// The settings of the production QUIC stack.
    pub(super) tuning: Option<smalti::network::Tuning>,
    /// The random streams for cryptography.
    pub(super) secrets: super::quic::CryptoStreams,
}

pub(super) struct HostState {
    pub(super) name: Arc<str>,
    /// The number of times that the host has restarted.
    pub(super) boot: u32,
    /// Whether the host is down, in which case the actions of this boot have no effect.
    pub(super) fenced: bool,
    /// Whether the node restarts with its first key, because that key is configured or stored on
    /// the disk.
    pub(super) retains_key: bool,
    /// Whether the fault plan never selects the host as a victim.
    pub(super) is_spared: bool,
    /// Whether the node has opened a data directory.
    pub(super) has_data_dir: bool,
    /// Set if the host belongs to a deployment.
    pub(super) replica: Option<ReplicaState>,
    pub(super) paused: bool,
    pub(super) cpu: SimCpu,
    pub(super) clock: NodeClock,
    pub(super) disk: SimDisk,
    /// The number of bytes sent in all boots.
    pub(super) bytes_sent: u64,
    pub(super) executor: Option<tokio::runtime::Id>,
    /// Whether the run waits for the application to return.
    pub(super) awaited: bool,
    pub(super) finished: bool,
    /// Whether the application of a replica has returned, which ends its process.
    pub(super) has_exited: bool,
    pub(super) error: Option<Box<dyn std::error::Error + Send + Sync>>,
    /// The time of the last task poll, and the number of polls at that time.
    polled: (SimTime, u32),
    /// Whether the tasks are in a busy loop that prevents time from advancing.
    pub(super) spins: bool,
    seeds: BTreeMap<String, u32>,
}

/// The maximum number of task polls on a host at one instant. Only a busy loop exceeds this limit.
const POLLS_MAX: u32 = 100_000;

impl HostState {
    /// Returns whether the run is still waiting for the application to return.
    pub(super) const fn is_waited_for(&self) -> bool {
        self.awaited && !self.finished
    }

    /// Counts a task poll. Returns `false` if the host is in a busy loop.
    pub(super) fn may_poll(&mut self, now: SimTime) -> bool {
        let (at, polls) = &mut self.polled;
        if *at != now {
            *at = now;
            *polls = 0;
        }
        *polls += 1;
        self.spins |= *polls > POLLS_MAX;
        !self.spins
    }

    pub(super) fn new(name: Arc<str>, awaited: bool, streams: &Streams) -> Self {
        let host_streams = streams.branch(&format!("host {name}"));
        Self {
            disk: SimDisk::with_pending_syncs(&host_streams),
            bytes_sent: 0,
            name,
            boot: 0,
            fenced: false,
            retains_key: false,
            is_spared: false,
            has_data_dir: false,
            replica: None,
            paused: false,
            cpu: SimCpu::default(),
            clock: NodeClock::new(),
            executor: None,
            awaited,
            finished: false,
            has_exited: false,
            error: None,
            polled: (SimTime::ZERO, 0),
            spins: false,
            seeds: BTreeMap::new(),
        }
    }
}

impl Run {
    pub(super) fn new(state: RunState) -> Self {
        Self(Arc::new(Mutex::new(state)))
    }

    /// Locks the state and ignores poisoning. A panic has already failed the run, and the state is
    /// still sufficient for the report.
    pub(crate) fn lock(&self) -> MutexGuard<'_, RunState> {
        self.0.lock().ignore_poison()
    }

    /// Locks the state, or returns `None` if it is already locked.
    pub(super) fn try_lock(&self) -> Option<MutexGuard<'_, RunState>> {
        self.0.try_lock().ok()
    }
}

impl RunState {
    pub(super) fn host(&self, node: NodeIndex) -> &HostState {
        &self.hosts[node.0 as usize]
    }

    pub(super) fn host_mut(&mut self, node: NodeIndex) -> &mut HostState {
        &mut self.hosts[node.0 as usize]
    }

    /// Returns all hosts except those of a deployment that are unused or have been stopped.
    pub(super) fn hosts_in_use(&self) -> impl Iterator<Item = NodeIndex> {
        let is_in_use =
            |host: &HostState| host.replica.as_ref().is_none_or(ReplicaState::is_in_use);
        let hosts = (0..).map(NodeIndex).zip(&self.hosts);
        hosts.filter_map(move |(node, host)| is_in_use(host).then_some(node))
    }

    /// Returns the host to which the DNS name `name` resolves.
    pub(super) fn named(&self, name: &str) -> Option<NodeIndex> {
        if let Some(node) = self.names.get(name) {
            return Some(*node);
        }
        let index = self.hosts.iter().position(|host| &*host.name == name)?;
        u32::try_from(index).ok().map(NodeIndex)
    }

    /// Returns the latest boot of a host.
    pub(super) fn boot_of(&self, node: NodeIndex) -> BootId {
        let boot = self.host(node).boot;
        BootId { node, boot }
    }

    /// Returns whether `boot` is the current boot of its host and has not crashed.
    pub(super) fn is_live(&self, boot: BootId) -> bool {
        let host = self.host(boot.node);
        host.boot == boot.boot && !host.fenced
    }

    /// Returns the simulated time for `boot`, at the timer resolution of the running host.
    pub(super) fn sim_time(&self, boot: BootId) -> SimTime {
        // A crashed host has no executor clock while its tasks are being dropped.
        if !self.is_live(boot) {
            return self.now;
        }
        self.current_time()
    }

    /// Returns the simulated time at the timer resolution of the running host.
    pub(super) fn current_time(&self) -> SimTime {
        if let Some(present) = CachedTime::get() {
            return present;
        }
        if let Some(began) = self.stepped_at {
            return self.now + began.elapsed();
        }
        self.now
    }

    pub(super) fn monotonic(&self, boot: BootId) -> Instant {
        self.host(boot.node).clock.monotonic(self.sim_time(boot))
    }

    /// Returns a seed that is derived from the run's seed, the host, its boot, `label` and the
    /// number of previous calls with that label.
    pub(super) fn next_seed(&mut self, boot: BootId, label: &str) -> [u8; 32] {
        let host = self.host_mut(boot.node);
        let count = host.seeds.entry(label.to_owned()).or_default();
        let number = *count;
        *count += 1;
        let name = host.name.clone();
        let host_streams = self.streams.branch(&format!("host {name}"));
        host_streams
            .branch(&format!("life {}", boot.boot))
            .seed(&format!("{label} {number}"))
    }

    /// Replaces the disk of a host that is down with an empty one.
    pub(super) fn wipe_disk(&mut self, node: NodeIndex) {
        let HostState { name, boot, .. } = self.host(node);
        let streams = self.streams.branch(&format!("disk {boot} of {name}"));
        self.host_mut(node).disk = SimDisk::with_pending_syncs(&streams);
    }

    pub(super) fn begin_boot(&mut self, node: NodeIndex) -> BootId {
        let now = self.now;
        let host = self.host_mut(node);
        host.clock.restart(now);
        host.seeds.clear();
        host.has_exited = false;
        let boot = BootId {
            node,
            boot: host.boot,
        };
        self.trace
            .record(now, node, EventKind::Start, u64::from(boot.boot), || {
                format!("boot {}", boot.boot)
            });
        boot
    }

    pub(super) fn record_fault(&mut self, fault: Fault) {
        let now = self.now;
        let text = fault.to_string();
        self.trace.record(
            now,
            NodeIndex(u32::MAX),
            EventKind::Fault,
            digest(&text),
            || text,
        );
        let node = fault
            .node()
            .and_then(|node| self.hosts.get(node.0 as usize));
        let is_up = node.is_some_and(|host| !host.fenced);
        self.effects.begin(&fault, is_up);
        self.recorded.push(FaultEvent { at: now, fault });
    }
}

/// Identifies one boot of a host, which lasts from a start to the next crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BootId {
    pub(super) node: NodeIndex,
    pub(super) boot: u32,
}
