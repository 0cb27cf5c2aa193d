//! The registry of a node's groups, which tracks their catalog state and shuts them down.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use smalti_base::id::{GroupId, PeerId, SecretKey};
use smalti_base::time::Duration;
use smalti_consensus::bonds;
use smalti_consensus::config::Storage;
use smalti_consensus::creation::{GroupInput, Waiting};
use smalti_consensus::driver::Input;
use smalti_consensus::ids::{Generation, Position, Zone};
use smalti_discovery::{Catalog, PeerEntry, Selection};
use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::CancellationToken;

use super::client_links::RequestedLinks;
use super::client_slots::ClientSlots;
use super::commands::COMMAND_TIMEOUT;
use super::context::GroupsContext;

use super::readiness::Startup;
use super::table::TableState;
use crate::connections::{Connections, Listener};
use crate::discovery::Discovery;
use crate::groups::Stopped;
use crate::groups::admin::operation::{Operation, OperationRefused};
use crate::groups::admin::skipped::SkippedEntries;
use crate::groups::bonds::links;
use crate::groups::bonds::multiplexer::BondMultiplexer;
use crate::groups::creation::{self, Creation};
use crate::groups::worker::inbox::Event;
use crate::groups::worker::resources::{CACHE_BYTES, NodeResources};
use crate::runtime::oneshot;
use crate::store::Store;
use crate::streams::Streams;
use crate::task::Tasks;
use crate::tickets::Gates;
use crate::watch;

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
pub struct Groups(pub(in crate::groups) Arc<GroupsShared>);

pub(in crate::groups) struct GroupsShared {
    context: Arc<GroupsContext>,
    /// The watches of all clients, because a gateway has one budget for each peer.
    pub(in crate::groups) watch_slots: Arc<Semaphore>,
    pub(in crate::groups) client_slots: ClientSlots,
    pub(in crate::groups) requested_links: RequestedLinks,
    pub(super) startup: Startup,
    pub(super) state: Mutex<TableState>,
    /// Notified when a group is added.
    pub(super) added: Notify,
    pub(super) member_ended: watch::Sender<()>,
    /// Changes whenever a member may have started or ended, or is no longer about to start.
    pub(super) members_changed: watch::Sender<()>,
}

impl std::ops::Deref for GroupsShared {
    type Target = GroupsContext;

    fn deref(&self) -> &GroupsContext {
        &self.context
    }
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

/// Starts the bond multiplexer and group creation, and returns an empty registry.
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
    let context = Arc::new(GroupsContext {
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
    });
    let groups = Groups(Arc::new(GroupsShared {
        context,
        watch_slots: Arc::new(Semaphore::new(smalti_consensus::clients::WATCHES_MAX)),
        client_slots: ClientSlots::default(),
        requested_links: RequestedLinks::default(),
        startup: Startup::default(),
        state: Mutex::new(TableState::new(setup.descriptors)),
        added: Notify::new(),
        member_ended: watch::Sender::new(()),
        members_changed: watch::Sender::new(()),
    }));
    tasks.spawn("surroundings of groups", groups.clone().watch_catalog());
    groups.start_maintenance();
    groups
}

impl Groups {
    /// Returns the ids of the groups that this node has joined, in ascending order. This includes
    /// the durable and hosted groups of which the application has no handle.
    #[must_use]
    pub fn joined(&self) -> Vec<GroupId> {
        self.joined_groups()
    }

    /// Returns the bootstrap peers that this node cannot reach, each with its name, address or id
    /// and the duration of the outage. A node that uses no group may not monitor its list.
    #[must_use]
    pub fn unreachable_bootstrap_peers(&self) -> Vec<(String, Duration)> {
        let now = self.0.tasks.runtime().now();
        let peers = self.0.creation.unreachable().into_iter();
        peers
            .map(|(peer, since)| (peer, now.since(since)))
            .collect()
    }

    /// See [`Admin::create`](crate::admin::Admin::create).
    pub(crate) fn force_creation(
        &self,
        group: GroupId,
        is_restore: bool,
    ) -> Result<(), OperationRefused> {
        let status = self
            .find(group)
            .and_then(|it| it.live_status())
            .ok_or(OperationRefused::NotAMember)?;
        match status.waiting {
            _ if status.flags.is_passive => Err(OperationRefused::Passive),
            // The node may have a generation that it cannot confirm without the operator.
            None | Some(Waiting::Restore | Waiting::CreatedAgain { .. })
                if status.generation.is_some() =>
            {
                Err(OperationRefused::Exists)
            }
            _ if status.generation.is_some() && is_restore => Err(OperationRefused::Exists),
            Some(waiting) if waiting.names_live_node() => Err(OperationRefused::Exists),
            None | Some(Waiting::Searching | Waiting::Ticket) => Err(OperationRefused::NotWaiting),
            Some(_) => {
                self.0
                    .creation
                    .send(group, GroupInput::Force { is_restore });
                Ok(())
            }
        }
    }

    /// Returns the nodes that store the log of each group, including the local node. The entry of a
    /// failed node can still list a generation that was deleted, which is omitted.
    pub(crate) fn members_by_group(&self, catalog: &Catalog) -> BTreeMap<GroupId, Vec<PeerId>> {
        let deletions = self.0.resources.deletions();
        let mut members: BTreeMap<GroupId, Vec<PeerId>> = BTreeMap::new();
        for entry in catalog.iter() {
            for (group, info) in entry.groups() {
                let is_deleted = |it| deletions.get(group).is_some_and(|all| all.contains(&it));
                if info
                    .generation
                    .is_some_and(|it| !is_deleted(Generation(it)))
                {
                    members.entry(*group).or_default().push(*entry.id());
                }
            }
        }
        members
    }

    /// Runs an admin command. The caller must have authorized the operator.
    pub(crate) async fn operate(
        &self,
        group: GroupId,
        operation: Operation,
    ) -> Result<(), OperationRefused> {
        if operation == Operation::Forget {
            // The node's log has the cause of any other error.
            let refusal = |error: smalti_base::Error| error.downcast_ref().copied();
            let forgotten = self.forget(group).await;
            return forgotten.map_err(|it| refusal(it).unwrap_or(OperationRefused::NotStored));
        }
        let commands = match operation {
            Operation::SetRetention(retention) => Some(retention.command()),
            Operation::ConsumerGroup { name, change } => {
                let feature = self
                    .find(group)
                    .and_then(|it| it.feature)
                    .ok_or(OperationRefused::UnknownConsumerGroup)?;
                Some(feature.operator_command(name, change)?)
            }
            _ => None,
        };
        let skips = self.dispatch_operation(group, operation)?;
        if let Some(commands) = commands {
            let outcomes = self.submit(group, commands);
            let outcomes = outcomes.ok_or(OperationRefused::NotAMember)?.await;
            let mut result = Err(OperationRefused::NotCommitted);
            outcomes.unwrap_or_default().for_each_result(1, |ended| {
                if matches!(ended, Some(Ok(_))) {
                    result = Ok(());
                }
            });
            return result;
        }
        if operation == Operation::Delete {
            return self.delete(group).await;
        }
        match skips {
            Some((of, entry)) if !self.0.skipped.add(group, of, entry).await => {
                Err(OperationRefused::NotStored)
            }
            _ => Ok(()),
        }
    }

    /// Commits the deletion of a group through this node's member, which may be passive.
    async fn delete(&self, group: GroupId) -> Result<(), OperationRefused> {
        let running = self
            .find(group)
            .filter(|it| it.feature.is_some() && !it.has_failed);
        let member = running.map(|it| it.member);
        let member = member.ok_or(OperationRefused::NotAMember)?;
        super::departure::delete(self.context(), &member, COMMAND_TIMEOUT)
            .await
            .map_err(|error| {
                if error.may_have_applied() {
                    OperationRefused::NotCommitted
                } else {
                    OperationRefused::NotAMember
                }
            })
    }

    /// Validates an operation and forwards it to the group. For a skip, returns the generation and
    /// the entry to persist.
    fn dispatch_operation(
        &self,
        group: GroupId,
        operation: Operation,
    ) -> Result<Option<(Generation, Position)>, OperationRefused> {
        if operation == Operation::Create {
            return self.force_creation(group, false).map(|()| None);
        }
        let member = self.find(group).ok_or(OperationRefused::NotAMember)?;
        let is_passive = member.is_passive;
        let status = member.status.get();
        let event = match operation {
            Operation::Create | Operation::Forget => return Ok(None),
            Operation::Delete => return status.check_delete().map(|()| None),
            Operation::SetRetention(_) | Operation::ConsumerGroup { .. } => {
                return (!is_passive)
                    .then_some(None)
                    .ok_or(OperationRefused::Passive);
            }
            // The operator observes the result in the group's status.
            Operation::TransferLeadership if status.is_leader() => {
                Event::TransferLeadership(None, oneshot::channel().0)
            }
            Operation::Remove(peer) if status.is_leader() => Event::Input(Input::Remove(peer)),
            Operation::TransferLeadership | Operation::Remove(_) => {
                return Err(OperationRefused::NotLeader);
            }
            Operation::Recover | Operation::Skip(_) if is_passive => {
                return Err(OperationRefused::Passive);
            }
            Operation::Recover if status.would_displace() => {
                return Err(OperationRefused::InConflict);
            }
            Operation::Recover if status.quorum_lost.is_some() => Event::Input(Input::Recover),
            Operation::Recover => return Err(OperationRefused::HasQuorum),
            Operation::Resolve(keep) => {
                status.check_resolve(keep)?;
                Event::Input(Input::Resolve(keep))
            }
            Operation::DeclareEventsLost { first, end } => {
                status.check_lost(&(first..end))?;
                Event::Input(Input::DeclareEventsLost(first..end))
            }
            Operation::Skip(wanted) => {
                // Only the entry at which the state machine panicked may be skipped. Any other
                // entry may hold an acknowledged write, which a skip would delete at the next
                // restart.
                let has_failed = matches!(
                    status.stopped,
                    Some(Stopped::Poisoned { entry, .. }) if entry == wanted
                );
                if !member.has_disk() {
                    return Err(OperationRefused::NotStored);
                }
                let skipped = status.generation.filter(|_| has_failed);
                let skipped = skipped.map(|of| Some((of, wanted)));
                return skipped.ok_or(OperationRefused::NotPoisoned);
            }
        };
        let sent = member.inbox.events.send(event);
        sent.map_err(|_| OperationRefused::NotAMember)?;
        Ok(None)
    }

    pub(crate) fn context(&self) -> &Arc<GroupsContext> {
        &self.0.context
    }

    pub(crate) fn tasks(&self) -> &Tasks {
        &self.0.tasks
    }

    /// Stops all groups and then closes all bonds. Waits for the slowest departure.
    pub(crate) async fn shut_down(&self) {
        self.0.shutdown.cancel();
        self.update(|state| state.supervisor.shut_down());
        if let Some(store) = &self.0.resources.store {
            store.stop_retrying();
        }
        let mut ended = self.watch_ended_members();
        while !self.lock().supervisor.is_idle() {
            // `self` owns the sender, so the call cannot fail.
            let _ = ended.changed().await;
        }
        // A registration that is not withdrawn in time expires later.
        let left =
            self.0
                .tasks
                .timeout(LEAVE_TIMEOUT, "leave messages", self.0.creation.shut_down());
        futures_util::future::join3(left, self.0.multiplexer.close(), self.0.clients.ended()).await;
    }

    /// Reports for each group whether the catalog lists a member, whenever that changes.
    async fn watch_catalog(self) {
        let mut watch = self.0.discovery.catalog_watch();
        let mut co_members = Selection::default();
        loop {
            self.report_advertised(&watch.current(), &mut co_members);
            crate::select! {
                // Fails only if the node shuts down.
                changed = watch.changed() => if changed.is_err() { return },
                () = self.0.added.notified() => {},
            }
        }
    }

    /// Reports the changes in `catalog`. `co_members` caches the peers that share a group with this
    /// node.
    fn report_advertised(&self, catalog: &Catalog, co_members: &mut Selection) {
        let members = &mut self.lock().entries;
        // If this node has just joined a group, clear the cache so that the whole catalog is
        // scanned. The worker must learn of all existing members immediately. Otherwise, it could
        // create the group a second time.
        if members.values().any(|entry| entry.is_advertised.is_none()) {
            *co_members = Selection::default();
        }
        co_members.update(catalog, |entry| {
            entry
                .groups()
                .keys()
                .any(|group| members.contains_key(group))
        });
        // Iterate over the groups of each peer, not over this node's groups. A peer in the catalog
        // is in few groups, but this node may be in many.
        let groups = co_members.peers().flat_map(PeerEntry::groups);
        let advertised = groups.filter_map(|(group, info)| info.generation.map(|_| *group));
        let advertised: BTreeSet<GroupId> = advertised.collect();
        for (group, entry) in &mut *members {
            let is_advertised = advertised.contains(group);
            if entry.is_advertised.replace(is_advertised) != Some(is_advertised) {
                self.0
                    .creation
                    .send(*group, GroupInput::Advertised(is_advertised));
            }
        }
    }
}

impl fmt::Debug for Groups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Groups")
            .field("joined", &self.joined())
            .finish_non_exhaustive()
    }
}
