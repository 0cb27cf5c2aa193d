//! What one run knows: its hosts, its faults, its trace.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use smalti_base::sync::IgnorePoison;
use smalti_base::time::Instant;
use smalti_core::runtime::Variation;

use super::agreement::Agreement;
use super::alarm::Reading;
use super::deployment::{Fleet, Order, ReplicaState};
use super::effects::Effects;
use super::nat::Router;
use super::nearby::Shown;
use super::net::Fabric;
use super::observations::Observations;
use super::operations::Operations;
use super::places::Places;
use super::points::Point;
use super::present::Present;
use super::processor::Processor;
use super::stores::HostDisk;
use super::wire::Wire;
use crate::disk::SimDisk;
use crate::faults::{Fault, FaultEvent, FaultLayer};
use crate::rng::Streams;
use crate::time::{NodeClock, SimTime};
use crate::trace::{EventKind, Trace, digest};
use crate::{Coverage, NodeIndex};

/// The state of a run, shared by its hosts; all of them run on one thread, one after the other.
#[derive(Clone)]
pub(crate) struct Run(Arc<Mutex<RunState>>);

pub(crate) struct RunState {
    /// The beginning of the present step.
    pub(super) now: SimTime,
    /// The length of the current step.
    pub(super) step: Duration,
    /// When the running host's step began, by the clock of its executor. None while no host runs.
    pub(super) stepped_at: Option<Reading>,
    pub(super) streams: Streams,
    pub(super) variation: Variation,
    pub(super) wire: Wire,
    /// The sockets of the applications, once one of them has used a socket.
    pub(super) fabric: Option<Fabric>,
    pub(super) places: Places,
    pub(super) faults: FaultLayer,
    pub(super) trace: Trace,
    pub(super) hosts: Vec<HostState>,
    /// The hosts behind names that are not their own.
    pub(super) names: BTreeMap<String, NodeIndex>,
    /// Faults that the script has asked for and that have not struck yet.
    pub(super) asked: Vec<Fault>,
    /// The deployments, by name.
    pub(super) fleets: BTreeMap<Arc<str>, Fleet>,
    /// The actions of the orchestrator that take effect before the next step.
    pub(super) orders: Vec<(NodeIndex, Order)>,
    pub(super) recorded: Vec<FaultEvent>,
    pub(super) effects: Effects,
    /// What the members of groups hold.
    pub(super) agreement: Agreement,
    pub(super) observations: Observations,
    pub(super) operations: Operations,
    /// Whether hosts can find each other without an address, and what they show then.
    pub(super) are_near: bool,
    pub(super) shown: BTreeMap<NodeIndex, Shown>,
    /// The routers of hosts that have one.
    pub(super) routers: BTreeMap<NodeIndex, Router>,
    pub(crate) coverage: Coverage,
    /// What applications have asked of rare things.
    pub(super) points: BTreeMap<&'static str, Point>,
    /// The run has ended, and nothing more belongs to it.
    pub(super) is_over: bool,
    /// Whether nodes speak QUIC with each other, instead of the transport of [`link`](crate::link).
    #[cfg(feature = "full")]
    pub(super) over_quic: bool,
    /// Whether their stores are on files of the simulated disks.
    #[cfg(feature = "full")]
    pub(super) real_stores: bool,
    /// What cryptography draws from.
    #[cfg(feature = "full")]
    pub(super) secrets: super::full::Secrets,
}

pub(super) struct HostState {
    pub(super) name: Arc<str>,
    /// How often the host has been started again.
    pub(super) life: u32,
    /// Nothing that this life does from now on takes effect.
    pub(super) fenced: bool,
    /// The node restarts with its first key, which is configured or stored on the disk.
    pub(super) retains_key: bool,
    /// Set if the host belongs to a deployment.
    pub(super) replica: Option<ReplicaState>,
    pub(super) paused: bool,
    pub(super) processor: Processor,
    pub(super) clock: NodeClock,
    pub(super) disk: HostDisk,
    /// In packets, in all of its lives.
    pub(super) bytes_sent: u64,
    /// How often the disk has failed in the present life, by what was done then.
    pub(super) failed_work: BTreeMap<&'static str, u64>,
    pub(super) executor: Option<tokio::runtime::Id>,
    /// Whether the run waits for its application to end.
    pub(super) awaited: bool,
    pub(super) finished: bool,
    pub(super) error: Option<Box<dyn std::error::Error + Send + Sync>>,
    /// When a task of the host was polled last, and how often at that moment.
    polled: (SimTime, u32),
    /// Its tasks keep each other busy, so that no time passes any more.
    pub(super) spins: bool,
    seeds: BTreeMap<String, u32>,
}

/// So often tasks of a host are polled at one moment at most: no application does so much without waiting.
const POLLS_MAX: u32 = 100_000;

impl HostState {
    /// Whether the run still waits for its application to end.
    pub(super) const fn is_waited_for(&self) -> bool {
        self.awaited && !self.finished
    }

    /// Notes that a task is polled. Gives whether that is of use: not where the host's tasks wait for the time without letting it pass.
    pub(super) fn may_poll(&mut self, now: SimTime) -> bool {
        let (at, polls) = &mut self.polled;
        if *at != now {
            (*at, *polls) = (now, 0);
        }
        *polls += 1;
        self.spins |= *polls > POLLS_MAX;
        !self.spins
    }

    pub(super) fn new(name: Arc<str>, awaited: bool, streams: &Streams) -> Self {
        let of_host = streams.branch(&format!("host {name}"));
        Self {
            disk: HostDisk::new(SimDisk::with_pending_syncs(&of_host)),
            failed_work: BTreeMap::new(),
            bytes_sent: 0,
            name,
            life: 0,
            fenced: false,
            retains_key: false,
            replica: None,
            paused: false,
            processor: Processor::default(),
            clock: NodeClock::new(),
            executor: None,
            awaited,
            finished: false,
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

    /// A panic while the lock was held has failed the run; what it left is good enough for the report.
    pub(crate) fn lock(&self) -> MutexGuard<'_, RunState> {
        self.0.lock().ignore_poison()
    }

    /// The same, unless somebody has it locked.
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

    /// The host that is found under `name`.
    pub(super) fn named(&self, name: &str) -> Option<NodeIndex> {
        if let Some(node) = self.names.get(name) {
            return Some(*node);
        }
        let place = self.hosts.iter().position(|host| &*host.name == name)?;
        u32::try_from(place).ok().map(NodeIndex)
    }

    /// Returns the latest boot of a host.
    pub(super) fn life_of(&self, node: NodeIndex) -> Life {
        let life = self.host(node).life;
        Life { node, life }
    }

    /// Whether what `life` of the host does takes effect.
    pub(super) fn is_live(&self, life: Life) -> bool {
        let host = self.host(life.node);
        host.life == life.life && !host.fenced
    }

    /// The present, as finely as the running host's timers go.
    pub(super) fn sim_time(&self, life: Life) -> SimTime {
        // A host that is being torn down has no clock any more.
        if !self.is_live(life) {
            return self.now;
        }
        self.time_here()
    }

    /// The present, as finely as the timers go of the host that is running.
    pub(super) fn time_here(&self) -> SimTime {
        if let Some(present) = Present::get() {
            return present;
        }
        if let Some(began) = self.stepped_at {
            return self.now + began.elapsed();
        }
        self.now
    }

    pub(super) fn monotonic(&self, life: Life) -> Instant {
        self.host(life.node).clock.monotonic(self.sim_time(life))
    }

    /// A seed that follows from the run's, the host, its life, the label and how often it was asked for.
    pub(super) fn draw_seed(&mut self, life: Life, label: &str) -> [u8; 32] {
        let host = self.host_mut(life.node);
        let count = host.seeds.entry(label.to_owned()).or_default();
        let number = *count;
        *count += 1;
        let name = host.name.clone();
        let of_host = self.streams.branch(&format!("host {name}"));
        of_host
            .branch(&format!("life {}", life.life))
            .seed(&format!("{label} {number}"))
    }

    /// Replaces the disk of a host that is down with an empty one.
    pub(super) fn wipe_disk(&mut self, node: NodeIndex) {
        let HostState { name, life, .. } = self.host(node);
        let streams = self.streams.branch(&format!("disk {life} of {name}"));
        self.host_mut(node).disk = HostDisk::new(SimDisk::with_pending_syncs(&streams));
    }

    pub(super) fn begin_life(&mut self, node: NodeIndex) -> Life {
        let now = self.now;
        let host = self.host_mut(node);
        host.clock.restart(now);
        host.seeds.clear();
        host.failed_work.clear();
        let life = Life {
            node,
            life: host.life,
        };
        self.trace
            .record(now, node, EventKind::Start, u64::from(life.life), || {
                format!("life {}", life.life)
            });
        life
    }

    pub(super) fn record_fault(&mut self, fault: Fault) {
        let (now, text) = (self.now, fault.to_string());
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

/// One life of one host: from its start to its crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Life {
    pub(super) node: NodeIndex,
    pub(super) life: u32,
}
