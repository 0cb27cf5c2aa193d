//! The type-erased implementation of an open collection, to which readers and writers delegate.
//!
//! Futures are boxed so that they are compiled once in this crate, instead of once per collection
//! type in each application.

use std::sync::{Arc, Mutex};

use smalti_base::error::{Error, ErrorKind, context};
use smalti_base::id::StoreId;
use smalti_base::time::Duration;
use smalti_collections::remote::ElementTypes;
use smalti_collections::{Collection, CollectionMachine, Contents, KeyRange};
use smalti_consensus::ids::Version;

use super::access::CollectionAccess;
use super::collection_kind::CollectionKind;
use super::config::CollectionConfig;
use super::error::incompatible_key;
use super::feature::CollectionFeature;
use super::name::CollectionName;
use super::replica::{CollectionReplica, ReplicaShared};
use super::view::ErasedView;
use super::watch::MemberWatch;
use crate::Network;
use crate::groups::{
    Condition, ContentType, Group, GroupAccess, GroupBuilder, GroupStatus, Groups, LocalReplica,
    NoOp, QueryError, Waiting,
};
use crate::runtime::BoxFuture;
use crate::watch;

/// The time for which a node must find only incompatible members before opening fails. The node may
/// bond with a misconfigured member before it bonds with the others.
const MISMATCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The mode in which a collection is opened.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OpenMode {
    /// Read-only.
    Reader,
    /// Read-only. Opening waits until this node has caught up.
    OnlineReader,
    /// Read-write.
    Writer,
    /// Read-write. Opening waits until this node has caught up.
    OnlineWriter,
}

/// An open collection. See [`Reader`](super::Reader) for the effect of dropping it.
pub(super) struct OpenCollection {
    pub(super) id: StoreId,
    pub(super) access: Arc<CollectionAccess>,
    pub(super) group: Group,
    shared: Arc<ReplicaShared>,
}

/// Opens a collection.
pub(super) fn open<C: Collection>(
    network: &Network,
    name: CollectionName,
    config: CollectionConfig,
    mode: OpenMode,
) -> BoxFuture<'_, Result<Arc<OpenCollection>, Error>> {
    OpenCollection::open(network, CollectionType::of::<C>(), name, config, mode)
}

/// Waits until this node belongs to a generation of `group`, or the group has stopped.
///
/// # Errors
/// Fails if the members have a setting that prevents this node from ever joining them.
pub(crate) async fn wait_until_joined(group: &Group) -> Result<(), Error> {
    let mismatch = |status: &GroupStatus| match status.waiting {
        Some(Waiting::Incompatible(_, difference)) => Some(difference),
        _ => None,
    };
    loop {
        let is_decided = move |it: &GroupStatus| it.generation.is_some() || mismatch(it).is_some();
        let status = match group.when().condition(is_decided).await {
            Ok(()) => group.status(),
            Err(_) => return Ok(()),
        };
        if status.generation.is_some() {
            return Ok(());
        }
        let resolved = group.when().condition(move |it| mismatch(it).is_none());
        let tasks = group.groups().tasks();
        let resolved = tasks.timeout(MISMATCH_TIMEOUT, "mismatch", resolved).await;
        match (resolved, mismatch(&status)) {
            (Some(Err(_)), _) => return Ok(()),
            (None, Some(difference)) => {
                let message = format!("failed to open '{}': {difference}", group.name());
                return Err(Error::new(ErrorKind::Incompatible, message));
            }
            _ => {}
        }
    }
}

/// The kind and the element types of a collection.
#[derive(Clone, Copy)]
pub(crate) struct CollectionType {
    pub(crate) kind: &'static str,
    id: ContentType,
    new_machine: fn() -> CollectionMachine,
    empty: fn() -> Box<dyn Contents>,
}

impl CollectionType {
    pub(crate) fn of<C: Collection>() -> Self {
        Self {
            kind: C::KIND,
            id: ContentType::of::<C>(),
            new_machine: CollectionMachine::new::<C>,
            empty: C::empty,
        }
    }

    /// Joins the group of a collection of this type as a host, without a handle.
    pub(crate) async fn host(
        self,
        id: StoreId,
        groups: &Groups,
        group: GroupBuilder<NoOp>,
        config: &CollectionConfig,
    ) -> Result<(), Error> {
        self.join(id, group, &self.new_state(groups), config, false)
            .await
            .map(drop)
    }

    /// Returns the replica with which a host joins.
    pub(crate) fn hosted_replica(
        self,
        id: StoreId,
        groups: &Groups,
        config: &CollectionConfig,
    ) -> LocalReplica {
        self.replica(id, &self.new_state(groups), config, false)
    }

    fn replica(
        self,
        id: StoreId,
        shared: &Arc<ReplicaShared>,
        config: &CollectionConfig,
        is_reader: bool,
    ) -> LocalReplica {
        let feature = CollectionFeature {
            id,
            signature: self.kind.into(),
            types: Arc::new(ElementTypes::of((self.empty)())),
            new_machine: self.new_machine,
            shared: shared.clone(),
            lease_task: Mutex::default(),
        };
        LocalReplica {
            state: Box::new(CollectionReplica::new(self.kind, shared.clone())),
            preference: (!is_reader).then(|| config.preference()),
            version: config.version,
            contents: Some(self.id),
            feature: Arc::new(feature),
        }
    }

    fn new_state(self, groups: &Groups) -> Arc<ReplicaShared> {
        let spawner = groups.tasks().runtime().clone();
        Arc::new(ReplicaShared::new((self.new_machine)(), spawner))
    }

    /// Joins `group` with the empty state `shared`. Returns the state that the member uses, which
    /// is another one if the member was already running.
    async fn join(
        self,
        id: StoreId,
        group: GroupBuilder<NoOp>,
        shared: &Arc<ReplicaShared>,
        config: &CollectionConfig,
        is_reader: bool,
    ) -> Result<(Group, GroupAccess, Arc<ReplicaShared>), Error> {
        let replica = self.replica(id, shared, config, is_reader);
        let group = group.join_with(replica).await?;
        let feature = group.feature_of::<CollectionFeature>();
        let access = GroupAccess::member(&group, feature.new_service(group.member()));
        Ok((group, access, feature.shared.clone()))
    }
}

impl OpenCollection {
    fn open<'a>(
        network: &'a Network,
        collection: CollectionType,
        name: CollectionName,
        config: CollectionConfig,
        mode: OpenMode,
    ) -> BoxFuture<'a, Result<Arc<Self>, Error>> {
        Box::pin(async move {
            let opened = Self::join(network, collection, name, config, mode).await?;
            match mode {
                OpenMode::Reader | OpenMode::Writer => {}
                OpenMode::OnlineReader | OpenMode::OnlineWriter => opened.wait_online().await?,
            }
            // The leases of a node end with its handles, so its member has nothing to preserve.
            if CollectionKind::of(collection.kind.into()) != Some(CollectionKind::Leases) {
                opened.group.retain_member();
            }
            Ok(Arc::new(opened))
        })
    }

    async fn join(
        network: &Network,
        collection: CollectionType,
        name: CollectionName,
        config: CollectionConfig,
        mode: OpenMode,
    ) -> Result<Self, Error> {
        let id = name.id;
        let writes = matches!(mode, OpenMode::Writer | OpenMode::OnlineWriter);
        let group = config.group(network.groups(), collection.kind, name)?;
        let shared = collection.new_state(network.groups());
        match collection.join(id, group, &shared, &config, !writes).await {
            Ok((group, access, shared)) => Ok(Self {
                id,
                access: CollectionAccess::new(access, &config, Some(shared.clone())),
                group,
                shared,
            }),
            Err(error) => Err(match shared.conflict.get() {
                Some(conflict) => incompatible_key(conflict),
                None => error,
            }),
        }
    }

    /// See [`Reader::view`](super::Reader::view).
    pub(super) fn view(&self) -> ErasedView {
        self.shared.snapshot.view()
    }

    /// See [`Reader::version`](super::Reader::version).
    pub(super) fn version(&self) -> Option<Version> {
        self.shared.snapshot.version()
    }

    /// See [`Reader::strong`](super::Reader::strong).
    pub(super) fn strong(&self) -> BoxFuture<'_, Result<ErasedView, QueryError>> {
        Box::pin(self.access.strong_view())
    }

    /// See [`Reader::online`](super::Reader::online).
    pub(super) fn online(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.wait_online())
    }

    async fn wait_online(&self) -> Result<(), Error> {
        wait_until_joined(&self.group).await?;
        let reason = loop {
            let online = Condition::when(self.group.watched(), |status| status.flags.is_ready);
            if let Err(reason) = online.await {
                break reason;
            }
            // The leader may have been deposed since this node came online. A linearizable read
            // confirms with a quorum that this node is up to date.
            match self.access.strong_view().await {
                Ok(_) => return Ok(()),
                Err(QueryError::Undecodable(value)) => {
                    return Err(Error::new(ErrorKind::Incompatible, value));
                }
                Err(_) => {}
            }
        };
        // Wait for the group to end, so that the application can reopen it after the error.
        self.group.ended().await;
        Err(match self.shared.conflict.get() {
            Some(conflict) => incompatible_key(conflict),
            None => context(
                format_args!("collection '{}' failed to come online", self.id.label()),
                reason,
            ),
        })
    }

    /// See [`Reader::watch`](super::Reader::watch).
    pub(super) fn watch(&self, keys: KeyRange, since: Option<Version>) -> MemberWatch {
        MemberWatch::new(self.shared.clone(), self.group.watched(), keys, since)
    }

    /// Returns a counter that increases whenever new contents are published.
    pub(super) fn published(&self) -> &watch::Sender<u64> {
        self.shared.snapshot.published()
    }
}
