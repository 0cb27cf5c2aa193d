//! The services and the settings that all groups of a node share.

use std::collections::BTreeMap;
use std::sync::Arc;

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::{GroupId, PeerId, SecretKey};
use smalti_base::time::{Duration, Instant};
use smalti_consensus::config::{Config, Storage};
use smalti_consensus::ids::{Generation, Zone};
use smalti_discovery::Catalog;
use tokio_util::sync::CancellationToken;

use super::resources::NodeResources;
use crate::connections::Connections;
use crate::discovery::Discovery;
use crate::groups::admin::skipped::SkippedEntries;
use crate::groups::bonds::multiplexer::BondMultiplexer;
use crate::groups::creation::{Creation, DurableGroups};
use crate::streams::Streams;
use crate::task::Tasks;
use crate::tickets::Gates;

/// The dependencies of a node's groups. None of them is replaced while the node runs.
pub(crate) struct GroupsContext {
    pub(crate) tasks: Tasks,
    /// The workers of clients, which close their sessions before the node shuts down.
    pub(in crate::groups) clients: Tasks,
    pub(crate) local: PeerId,
    pub(in crate::groups) secret_key: SecretKey,
    /// The node's name, which identifies a process across restarts with a new key.
    pub(in crate::groups) name: Option<Arc<str>>,
    pub(in crate::groups) connections: Connections,
    /// The node's streams, which provide the consumers of outputs.
    pub(crate) streams: Streams,
    pub(in crate::groups) discovery: Discovery,
    pub(in crate::groups) multiplexer: BondMultiplexer,
    pub(in crate::groups) gates: Gates,
    pub(in crate::groups) creation: Creation,
    #[cfg(feature = "testing")]
    pub(in crate::groups) creation_tasks: Tasks,
    pub(in crate::groups) resources: Arc<NodeResources>,
    pub(in crate::groups) skipped: SkippedEntries,
    pub(in crate::groups) departure_window: Duration,
    /// The consensus settings of the groups that set none.
    pub(in crate::groups) default_config: Config,
    /// The storage of the groups that set none.
    pub(in crate::groups) default_storage: Storage,
    pub(in crate::groups) zone: Option<Zone>,
    pub(in crate::groups) started_at: Instant,
    /// Cancelled when the node starts to shut down.
    pub(in crate::groups) shutdown: CancellationToken,
}

impl GroupsContext {
    /// Returns the nodes that store the log of each group, including the local node. The entry of a
    /// failed node can still list a generation that was deleted, which is omitted.
    pub(crate) fn members_by_group(&self, catalog: &Catalog) -> BTreeMap<GroupId, Vec<PeerId>> {
        let deletions = self.resources.deletions();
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

    pub(in crate::groups) fn rng(&self) -> ChaCha8Rng {
        ChaCha8Rng::from_seed(self.tasks.runtime().seed("group"))
    }

    /// See [`Inspection::registered`](crate::admin::Inspection::registered).
    pub(crate) async fn registered(&self) -> DurableGroups {
        self.creation.durable_groups().await
    }

    /// Returns the number of bond protocol violations by peers since the node started.
    pub(crate) fn violations(&self) -> u64 {
        self.multiplexer.stats().violations
    }

    /// Returns the number of running tasks, without those that serve the bootstrap peers. Those
    /// depend on the other nodes and not on the groups of this node.
    #[cfg(feature = "testing")]
    pub(crate) fn task_count(&self) -> usize {
        self.tasks.count() - self.creation_tasks.count()
    }

    /// Releases the data directory. All tasks of the node must have ended.
    pub(crate) async fn close_disk(&self) {
        self.skipped.close().await;
    }
}
