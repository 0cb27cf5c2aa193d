//! The entry point to a node's groups, which starts their components and shuts them down.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use smalti_base::Error;
#[cfg(doc)]
use smalti_base::ErrorKind;
use smalti_base::id::{GroupId, SecretKey};
use smalti_base::time::Duration;
use smalti_consensus::bonds;
use smalti_consensus::config::Storage;
use smalti_consensus::ids::Zone;
use tokio_util::sync::CancellationToken;

use crate::connections::{Connections, Listener};
use crate::discovery::Discovery;
#[cfg(doc)]
use crate::groups::Stopped;
use crate::groups::admin::skipped::SkippedEntries;
use crate::groups::bonds::links;
use crate::groups::bonds::multiplexer::BondMultiplexer;
use crate::groups::creation::{self, Creation};
use crate::groups::member::context::GroupsContext;
use crate::groups::member::resources::{CACHE_BYTES, NodeResources};
use crate::groups::node::advertised::watch_catalog;
use crate::groups::node::client_links::RequestedLinks;
use crate::groups::node::client_slots::ClientSlots;
use crate::groups::node::disk::DiskMonitor;
use crate::groups::node::limits::{announce_limits, announce_turns};
use crate::groups::node::passive::resume_stored_groups;
use crate::groups::node::readiness::Readiness;
use crate::groups::node::table::MemberTable;
use crate::groups::operations::departure;
use crate::groups::status::metrics::DiskMetrics;
use crate::store::Store;
use crate::streams::Streams;
use crate::task::Tasks;
use crate::tickets::Gates;

/// How long a node that shuts down waits until its bootstrap peers have its leave messages.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// The entry point for joining and managing a node's Raft groups.
///
/// Get it from [`Network::groups`](crate::Network::groups). Clones refer to the same node.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// let groups = network.groups();
/// let group = groups.with_key(smalti::GroupKey::named("scheduler")).join().await?;
/// assert!(groups.joined().contains(&group.id()));
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Groups(Arc<GroupsShared>);

struct GroupsShared {
    table: MemberTable,
    readiness: Arc<Readiness>,
    /// `None` if the node has no store.
    disk: Option<DiskMonitor>,
    client_slots: ClientSlots,
    requested_links: RequestedLinks,
}

/// The dependencies and settings of a node's groups.
pub(crate) struct GroupsSetup<'a> {
    pub(crate) tasks: &'a Tasks,
    pub(crate) secret_key: SecretKey,
    pub(crate) name: Option<Arc<str>>,
    pub(crate) connections: &'a Connections,
    pub(crate) discovery: &'a Discovery,
    pub(crate) gates: &'a Gates,
    pub(crate) listener: Listener<links::BondProtocol>,
    pub(crate) streams: Streams,
    pub(crate) creation: creation::Setup,
    pub(crate) zone: Option<Zone>,
    pub(crate) store: Option<Store>,
    /// Whether `store` is in a data directory, instead of in memory.
    pub(crate) has_data_dir: bool,
    /// The descriptors of the groups in the store.
    pub(crate) descriptors: Vec<(GroupId, Bytes)>,
    pub(crate) cache_bytes: Option<u64>,
    pub(crate) skipped: SkippedEntries,
    pub(crate) departure_window: Duration,
    pub(crate) bonds: bonds::Config,
    pub(crate) consensus: smalti_consensus::config::Config,
}

/// Starts the bond multiplexer, group creation, and the background tasks of groups.
pub(crate) fn start(setup: GroupsSetup<'_>) -> Groups {
    let tasks = setup.tasks.child();
    let multiplexer = BondMultiplexer::start(
        &tasks,
        setup.connections,
        setup.discovery,
        setup.listener,
        setup.bonds,
    );
    let connections = setup.connections;
    let discovery = setup.discovery;
    let name = setup.name.clone();
    let creation_tasks = tasks.child();
    let creation = Creation::start(
        &creation_tasks,
        connections,
        discovery,
        name,
        setup.creation,
    );
    let cache_bytes = setup.cache_bytes.unwrap_or(CACHE_BYTES);
    let context = GroupsContext {
        tasks: tasks.clone(),
        clients: tasks.child(),
        local: setup.secret_key.peer_id(),
        secret_key: setup.secret_key,
        name: setup.name,
        connections: connections.clone(),
        streams: setup.streams,
        discovery: setup.discovery.clone(),
        multiplexer,
        gates: setup.gates.clone(),
        creation,
        #[cfg(feature = "testing")]
        creation_tasks,
        resources: Arc::new(NodeResources::new(setup.store, cache_bytes)),
        skipped: setup.skipped,
        default_config: setup.consensus,
        default_storage: if setup.has_data_dir {
            Storage::Durable
        } else {
            Storage::InMemory
        },
        departure_window: setup.departure_window,
        zone: setup.zone,
        started_at: tasks.runtime().now(),
        shutdown: CancellationToken::new(),
    };
    start_components(MemberTable::new(context, setup.descriptors))
}

fn start_components(table: MemberTable) -> Groups {
    let GroupsContext {
        tasks, resources, ..
    } = &**table.context();
    let readiness = Arc::new(Readiness::new(table.clone()));
    tasks.spawn("surroundings of groups", watch_catalog(table.clone()));
    let share = resources.cache_share.subscribe();
    tasks.spawn("distribute memory", announce_limits(table.clone(), share));
    tasks.spawn("review groups", readiness.clone().review_groups());
    let disk = resources.store.clone().map(|store| {
        tasks.spawn("resume stored groups", resume_stored_groups(table.clone()));
        let space = store.limits().subscribe();
        let cramped = resources.cramped.subscribe();
        tasks.spawn("announce free space", announce_limits(table.clone(), space));
        tasks.spawn(
            "announce needed space",
            announce_limits(table.clone(), cramped),
        );
        tasks.spawn("announce turns", announce_turns(table.clone()));
        DiskMonitor::start(table.clone(), store)
    });
    Groups(Arc::new(GroupsShared {
        table,
        readiness,
        disk,
        client_slots: ClientSlots::default(),
        requested_links: RequestedLinks::default(),
    }))
}

impl Groups {
    /// Returns the ids of the groups that this node has joined, in ascending order. This includes
    /// the durable and hosted groups of which the application has no handle.
    #[must_use]
    pub fn joined(&self) -> Vec<GroupId> {
        self.table().joined_groups()
    }

    /// Returns the bootstrap peers that this node cannot reach, each with its name, address or id
    /// and the duration of the outage. A node that uses no group may not monitor its list.
    #[must_use]
    pub fn unreachable_bootstrap_peers(&self) -> Vec<(String, Duration)> {
        let now = self.tasks().runtime().now();
        let peers = self.context().creation.unreachable().into_iter();
        peers
            .map(|(peer, since)| (peer, now.since(since)))
            .collect()
    }

    /// Leaves a group permanently, and deletes this node's copy of its data.
    ///
    /// This is [`GroupAdmin::leave`](crate::groups::GroupAdmin::leave) for a group of which the
    /// application may have no handle. It succeeds if the node is not a member. A node that
    /// [hosts](crate::Network::host) the group joins it again only after a restart, or once the
    /// group has a new generation.
    ///
    /// # Errors
    /// Fails if this node has the last durable copy, if the remaining voters would lack a reachable
    /// majority, or if the node is shutting down. Also fails if the member has failed, or if the
    /// node stores the group but cannot run it as a
    /// [passive](crate::groups::MemberFlags::is_passive) member. Nothing has been deleted after an
    /// error. Use [`forget`](Self::forget) to erase a copy with which the node cannot leave.
    ///
    /// # Cancel safety
    /// If the future is dropped, the node may still leave. The call can be repeated immediately.
    ///
    /// # Examples
    /// ```
    /// async fn retire(network: smalti::Network) -> Result<(), smalti::Error> {
    ///     for group in network.groups().joined() {
    ///         network.groups().leave(group).await?;
    ///     }
    ///     network.shutdown().await;
    ///     Ok(())
    /// }
    /// ```
    pub async fn leave(&self, group: GroupId) -> Result<(), Error> {
        departure::leave(self.table(), group).await
    }

    /// Erases this node's copy of a group, without the consent or the knowledge of other nodes.
    ///
    /// The effect is that of an empty disk, for this group only. **Writes that only this node has
    /// are lost.** The method is the remedy for a copy with which the node cannot
    /// [leave](Self::leave), such as that of a group that was deleted while the node was down.
    ///
    /// The member must not be running, must be
    /// [suspended](crate::groups::MemberFlags::is_suspended), or must have
    /// [lost its quorum](crate::groups::GroupStatus::quorum_lost). A running member stops with
    /// [`Stopped::Left`]. The node can then join the group as a new member, which a
    /// [host](crate::Network::host) does automatically. The call succeeds if the node has no copy,
    /// and a member that is waiting for the group continues to wait. It needs no free disk space.
    /// On a full disk, it frees the files of the snapshot and of the messages immediately, and the
    /// Raft log once the node can write again.
    ///
    /// # Errors
    /// - [`ErrorKind::FailedPrecondition`] if the member is running, is not suspended, and has not
    ///   lost its quorum. Nothing has been erased.
    /// - [`ErrorKind::Io`] if the disk fails, and [`ErrorKind::Stopped`] if the node shuts down.
    ///   The copy may have been erased.
    ///
    /// # Cancel safety
    /// The request continues if the future is dropped after its first poll.
    ///
    /// # Examples
    /// ```
    /// use smalti::{Error, GroupId, Network};
    ///
    /// /// Removes a copy of a group that the other nodes have deleted.
    /// async fn discard(network: &Network, group: GroupId) -> Result<(), Error> {
    ///     network.groups().forget(group).await
    /// }
    /// ```
    pub async fn forget(&self, group: GroupId) -> Result<(), Error> {
        departure::forget(self.table(), group).await
    }

    pub(crate) fn table(&self) -> &MemberTable {
        &self.0.table
    }

    pub(crate) fn context(&self) -> &GroupsContext {
        self.0.table.context()
    }

    pub(crate) fn tasks(&self) -> &Tasks {
        &self.context().tasks
    }

    /// Returns the consensus settings of groups that do not set their own.
    pub(crate) fn default_config(&self) -> &smalti_consensus::config::Config {
        &self.context().default_config
    }

    pub(crate) fn readiness(&self) -> &Readiness {
        &self.0.readiness
    }

    /// Returns the state of the data directory, if the node has one.
    pub(crate) fn disk_metrics(&self) -> Option<DiskMetrics> {
        self.0.disk.as_ref().map(DiskMonitor::metrics)
    }

    pub(in crate::groups) fn client_slots(&self) -> &ClientSlots {
        &self.0.client_slots
    }

    pub(in crate::groups) fn requested_links(&self) -> &RequestedLinks {
        &self.0.requested_links
    }

    /// Stops all groups and then closes all bonds. Waits for the slowest departure.
    pub(crate) async fn shut_down(&self) {
        let node = self.context();
        node.shutdown.cancel();
        self.table().shut_down().await;
        // A registration that is not withdrawn in time expires later.
        let left = node
            .tasks
            .timeout(LEAVE_TIMEOUT, "leave messages", node.creation.shut_down());
        futures_util::future::join3(left, node.multiplexer.close(), node.clients.ended()).await;
    }
}

impl fmt::Debug for Groups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Groups")
            .field("joined", &self.joined())
            .finish_non_exhaustive()
    }
}
