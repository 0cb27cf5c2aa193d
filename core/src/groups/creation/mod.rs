//! Runs the node's [group creation](smalti_consensus::creation) state machine.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `host` | carries out the state machine's outputs |
//! | `links` | the tasks that move messages between a link and the state machine |
//! | `deletions` | checks the tickets of nodes that report a deletion |
//! | `file` | the registration table in the data directory |
//! | `catalog` | reports the catalog to the state machine, and searches for nodes |

mod catalog;
mod deletions;
mod file;
mod host;
mod links;

use std::sync::{Arc, Mutex};

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::GroupId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, Instant};
use smalti_consensus::creation::{
    Bootstrap, Config, GroupInput, GroupSettings, Input, ListEntry, StoredTable,
};
use smalti_discovery::BootstrapPeer;
use tokio::sync::mpsc;

use self::catalog::CatalogMark;
pub(crate) use self::file::read as read_registrations;
pub(crate) use self::host::DurableGroups;
use self::host::{CreationHost, Event};
pub(crate) use self::links::Registrations;
use crate::connections::{Connections, Listener};
use crate::discovery::Discovery;
use crate::runtime::{Disk, LocalDiscovery, oneshot};
use crate::task::Tasks;
use crate::task::driver::drive;
use crate::tickets::Gate;

/// Passes the decisions about one group to its worker.
type OutputSink = Arc<dyn Fn(smalti_consensus::creation::GroupOutput) + Send + Sync>;

/// The default time for which a bootstrap peer waits after it starts without stored state. The wait
/// lets the members of existing groups reconnect to it. A member detects a dead connection within
/// 10 s and then reconnects within 3 s.
const COLD_WAIT: Duration = Duration::from_secs(15);
/// Replaces `COLD_WAIT` if the peer is listed by a DNS name. It adds 30 s, a typical DNS cache
/// time.
const COLD_WAIT_BY_NAME: Duration = Duration::from_secs(45);
/// Replaces `COLD_WAIT` if the peer listens only on loopback.
const COLD_WAIT_ON_LOOPBACK: Duration = Duration::from_secs(2);

/// The settings and resources of group creation.
pub(crate) struct Setup {
    pub(crate) list: Vec<BootstrapPeer>,
    pub(crate) wait: Option<Duration>,
    pub(crate) expect: Option<u32>,
    /// Whether a member of an existing group can have this node on its bootstrap list.
    pub(crate) may_have_been_listed: bool,
    pub(crate) is_loopback: bool,
    /// Whether the node has another key at each start.
    pub(crate) is_key_fresh: bool,
    /// See [`Config::is_short_lived`].
    pub(crate) is_short_lived: bool,
    pub(crate) listener: Listener<Registrations>,
    /// The search for nodes with mDNS or the DHT.
    pub(crate) local_discovery: Option<Box<dyn LocalDiscovery>>,
    pub(crate) disk: Option<Arc<dyn Disk>>,
    pub(crate) stored: StoredTable,
}

impl Setup {
    fn cold_wait(&self, default: Duration) -> Duration {
        match self.wait {
            Some(wait) => wait,
            None if !self.may_have_been_listed => Duration::ZERO,
            None if self.is_loopback => COLD_WAIT_ON_LOOPBACK,
            None => default,
        }
    }
}

/// The unreachable bootstrap peers, each with the instant at which it was last heard.
type Unreachable = Arc<Mutex<Vec<(String, Instant)>>>;

/// A handle of the task that runs group creation. Inputs are dropped once the node has shut down.
#[derive(Clone)]
pub(super) struct Creation {
    events: mpsc::UnboundedSender<Event>,
    unreachable: Unreachable,
}

impl Creation {
    pub(super) fn start(
        tasks: &Tasks,
        connections: &Connections,
        discovery: &Discovery,
        name: Option<Arc<str>>,
        setup: Setup,
    ) -> Self {
        if !setup.list.is_empty() {
            let peers = Vec::from_iter(setup.list.iter().map(ToString::to_string));
            tracing::info!(count = peers.len(), ?peers, "using bootstrap peers");
        }
        let config = Config {
            name,
            list: setup.list.iter().map(list_entry).collect(),
            expect: setup.expect,
            cold_wait: setup.cold_wait(COLD_WAIT),
            cold_wait_by_name: setup.cold_wait(COLD_WAIT_BY_NAME),
            has_disk: setup.disk.is_some(),
            is_short_lived: setup.is_short_lived,
            ..Config::new(discovery.local_id(), connections.incarnation())
        };
        if setup.is_key_fresh {
            CatalogMark::FreshKey.set(discovery);
        }
        let runtime = tasks.runtime();
        let rng = ChaCha8Rng::from_seed(runtime.seed("group creation"));
        let machine = Bootstrap::new(runtime.now(), config, setup.stored, rng);
        let (events, queue) = mpsc::unbounded_channel();
        let creation = Self {
            events,
            unreachable: Unreachable::default(),
        };
        catalog::start(tasks, discovery, setup.local_discovery, &creation);
        tasks.spawn(
            "accept registrations",
            links::accept(setup.listener, creation.clone()),
        );
        let host = CreationHost::new(
            tasks,
            connections,
            discovery,
            setup.list,
            setup.disk,
            creation.clone(),
        );
        let driver = tasks.clone();
        tasks.spawn("group creation", async move {
            drive(&driver, machine, host, queue).await;
        });
        creation
    }

    /// Adds a group, whose `worker` receives the state machine's decisions.
    pub(super) fn join(
        &self,
        group: GroupId,
        settings: GroupSettings,
        gate: Option<Gate>,
        worker: OutputSink,
    ) {
        self.push(Event::Join(group, Box::new(settings), gate, worker));
    }

    pub(super) fn send(&self, group: GroupId, input: GroupInput) {
        self.input(Input::Group(group, input));
    }

    pub(super) fn leave(&self, group: GroupId) {
        self.input(Input::Leave(group));
    }

    pub(super) fn unreachable(&self) -> Vec<(String, Instant)> {
        self.unreachable.lock().ignore_poison().clone()
    }

    /// Stops the task, and waits until its last messages are delivered and its table is saved.
    pub(super) async fn shut_down(&self) {
        let (guard, mut ended) = mpsc::channel(1);
        self.push(Event::ShutDown(guard));
        ended.recv().await;
    }

    /// See [`Bootstrap::durable_groups`]. Cancel safe.
    pub(super) async fn durable_groups(&self) -> DurableGroups {
        let (reply, groups) = oneshot::channel();
        self.push(Event::ListGroups(reply));
        groups.await.unwrap_or_default()
    }

    fn input(&self, input: Input) {
        self.push(Event::Input(input));
    }

    fn push(&self, event: Event) {
        let _ = self.events.send(event);
    }
}

fn list_entry(peer: &BootstrapPeer) -> ListEntry {
    match peer.id {
        Some(id) => ListEntry::Peer {
            id,
            has_name: !peer.hosts.is_empty(),
        },
        None if peer.addresses.is_empty() => ListEntry::Names(peer.hosts.clone()),
        None => ListEntry::Addresses(peer.addresses.clone()),
    }
}
