//! The type-erased implementation of an open collection, to which readers and writers delegate.
//!
//! Futures are boxed so that they are compiled once in this crate, instead of once per collection
//! type in each application.

use std::sync::Arc;

use smalti_base::id::{PeerId, StoreId};
use smalti_base::wire::DecodeError;
use smalti_collections::{
    Collection, Machine, Operations, Outcome, Reply, Request, SchemaConflict, Schemas, Types,
    Unwritable,
};
use smalti_consensus::keys::GroupKey;
use smalti_consensus::{LeadershipPreference, TransferError, Version};
use tokio_util::sync::DropGuard;

use super::changes::Follower;
use super::config::CollectionConfig;
use super::error::{OpenError, WriteError};
use super::export::Export;
use super::member::{Member, Shared};
use super::view::Seen;
use crate::collections::kinds::{Batch, Results};
use crate::groups::{
    CommandError, Consistency, DeleteError, Executed, Generation, GenerationChange, Group,
    GroupEvent, GroupStatus, OperationRefused, QueryError,
};
use crate::runtime::BoxFuture;
use crate::task::events::Events;
use crate::task::watched::{Edge, Watched};
use crate::{Network, groups};

/// The mode in which a collection is opened.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// Read-only.
    Reader,
    /// Read-only. Opening waits until this node has caught up.
    OnlineReader,
    /// Read-write.
    Writer,
    /// Read-write. Opening waits until this node has caught up.
    OnlineWriter,
}

/// The type-erased result of committing a batch.
pub(super) type Committed = Result<Executed<Results>, WriteError<()>>;

/// An open collection. The node leaves the collection when the last reference is dropped.
pub(super) struct Opened {
    pub(super) id: StoreId,
    /// The local element types.
    types: Arc<Types>,
    group: Group<Member>,
    shared: Arc<Shared>,
}

/// Opens a collection.
pub(super) fn open<C: Collection>(
    network: &Network,
    id: StoreId,
    config: CollectionConfig,
    role: Role,
) -> BoxFuture<'_, Result<Arc<Opened>, OpenError>> {
    let machine = Machine::new::<C>();
    Opened::open(network, C::KIND, machine, id, config, role)
}

impl Opened {
    fn open<'a>(
        network: &'a Network,
        kind: &'static str,
        machine: Machine,
        id: StoreId,
        config: CollectionConfig,
        role: Role,
    ) -> BoxFuture<'a, Result<Arc<Self>, OpenError>> {
        Box::pin(async move {
            let opened = Self::join(network, kind, machine, id, config, role).await?;
            match role {
                Role::Reader | Role::Writer => {}
                Role::OnlineReader => opened.come_online().await?,
                Role::OnlineWriter => opened.settle().await?,
            }
            Ok(Arc::new(opened))
        })
    }

    async fn join(
        network: &Network,
        kind: &'static str,
        machine: Machine,
        id: StoreId,
        config: CollectionConfig,
        role: Role,
    ) -> Result<Self, OpenError> {
        let preference = match role {
            Role::Reader | Role::OnlineReader => LeadershipPreference::Observer,
            Role::Writer | Role::OnlineWriter if !config.votes => LeadershipPreference::Observer,
            Role::Writer | Role::OnlineWriter => LeadershipPreference::Normal,
        };
        let writes = matches!(role, Role::Writer | Role::OnlineWriter);
        if writes && config.write_secret.is_none() && config.write_verifier.is_some() {
            return Err(OpenError::ReadOnly);
        }
        // The group's key is a digest of the secret, so the group cannot detect an empty one.
        if config.secret.as_ref().is_some_and(GroupKey::is_empty) {
            return Err(OpenError::Join(groups::JoinError::EmptyKey));
        }
        let types = machine.types().clone();
        let shared = Arc::new(Shared::new(machine));
        let groups = network.groups();
        let consensus = config.consensus(groups.default_config());
        let mut group = groups.with_key(config.key(kind, id)).with_name(id.label());
        if let Some(secret) = config.write_secret {
            group = group.with_write_key(secret);
        }
        if let Some(verifier) = config.write_verifier {
            group = group.with_write_verifier(verifier);
        }
        if config.join_only {
            group = group.join_only();
        }
        let joined = group
            .requiring(config.validators)
            .with_state_machine(Member::new(kind, shared.clone(), preference))
            .with_consensus_config(consensus)
            .with_storage(config.storage)
            .with_command_timeout(config.command_timeout)
            .join()
            .await;
        if let Ok(group) = &joined {
            let group = (group.id(), group.watched());
            Export::register(network.groups(), group, (kind, &types), &shared);
        }
        match joined {
            Ok(group) => Ok(Self {
                id,
                types,
                group,
                shared,
            }),
            Err(error) => Err(match shared.conflict.get() {
                Some(conflict) => OpenError::Schema(conflict.clone()),
                None => OpenError::Join(error),
            }),
        }
    }

    /// See [`Reader::view`](super::Reader::view).
    pub(super) fn view(&self) -> Seen {
        self.shared.snapshot.view()
    }

    /// See [`Reader::version`](super::Reader::version).
    pub(super) fn version(&self) -> Option<Version> {
        self.shared.snapshot.version()
    }

    /// See [`Reader::strong`](super::Reader::strong).
    pub(super) fn strong(&self) -> BoxFuture<'_, Result<Seen, QueryError>> {
        Box::pin(self.ask())
    }

    async fn ask(&self) -> Result<Seen, QueryError> {
        let queried = self.group.query((), Consistency::Strong).await?;
        Ok(Seen {
            version: queried.version,
            ..queried.result
        })
    }

    /// See [`Reader::online`](super::Reader::online).
    pub(super) fn online(&self) -> BoxFuture<'_, Result<(), OpenError>> {
        Box::pin(self.come_online())
    }

    async fn come_online(&self) -> Result<(), OpenError> {
        let why = loop {
            let mut edge = Edge::new(self.group.watched().clone());
            let online = std::future::poll_fn(|cx| edge.poll(cx, |status| status.is_online));
            if let Err(why) = online.await {
                break why;
            }
            // The leader may have been deposed since this node came online. A linearizable read
            // confirms with a quorum that this node is up to date.
            if self.ask().await.is_ok() {
                return Ok(());
            }
        };
        // Wait for the group to end, so that the application can reopen it after the error.
        self.group.ended().await;
        Err(match self.shared.conflict.get() {
            Some(conflict) => OpenError::Schema(conflict.clone()),
            None => OpenError::Stopped(why),
        })
    }

    /// See [`Writer::online`](super::Writer::online).
    pub(super) fn online_to_write(&self) -> BoxFuture<'_, Result<(), OpenError>> {
        Box::pin(self.settle())
    }

    async fn settle(&self) -> Result<(), OpenError> {
        loop {
            self.come_online().await?;
            if self.shared.snapshot.schemas().are_settled() {
                return Ok(());
            }
            // The first command fixes the key types. The next iteration checks whether it was
            // applied.
            let settled = self.execute(Operations::default()).await;
            if let Err(WriteError::Schema(conflict)) = settled {
                return Err(OpenError::Schema(conflict));
            }
        }
    }

    /// See [`Writer::commit`](super::Writer::commit).
    pub(super) fn commit(&self, operations: Operations) -> BoxFuture<'_, Committed> {
        Box::pin(self.execute(operations))
    }

    async fn execute(&self, operations: Operations) -> Committed {
        match operations.error() {
            None => {}
            Some(Unwritable::Unordered) => {
                let id = self.id;
                tracing::debug!(
                    %id,
                    "write rejected: a key or priority does not compare equal to itself"
                );
                return Err(WriteError::Unordered);
            }
            Some(Unwritable::Unencodable(error)) => {
                let error = error.clone();
                let command = Batch::of(operations);
                return Err(CommandError::Unencodable { command, error }.into());
            }
        }
        let mut request = operations.into_request();
        loop {
            if let Err(error) = self.judge(&request).await {
                return Err(self.failed(error.map(|()| request)));
            }
            let command = request.command(&self.types, &self.shared.snapshot.schemas());
            let executed = self.group.execute(command).await;
            let Executed { version, output } = match executed {
                Ok(executed) => executed,
                // The command was committed, but its outcome may have been a rejection.
                Err(CommandError::OutputLost) => return Err(CommandError::Unknown.into()),
                Err(error) => return Err(self.failed(error.map(|_| request))),
            };
            // This node has applied the command as well, so it has the schemas that decided the
            // outcome.
            let schemas = || self.shared.snapshot.schemas();
            return match output {
                Outcome::Applied(replies) => {
                    let output = Results::new(match replies.iter().all(Reply::is_plain) {
                        true => replies,
                        false => self.read(&replies, &schemas())?,
                    });
                    Ok(Executed { version, output })
                }
                // Nothing was applied. Retry with the data that the members lack.
                Outcome::UnknownSchema => continue,
                Outcome::Unjudged(unjudged) => {
                    request.judge(&self.types, &schemas(), &unjudged);
                    continue;
                }
                Outcome::OutOfBounds(error) => Err(WriteError::OutOfBounds(error)),
                Outcome::Unordered => Err(WriteError::Unordered),
                Outcome::TooManySchemas => Err(WriteError::TooManySchemas),
                Outcome::ResultsTooLong => Err(WriteError::ResultsTooLong),
                Outcome::Unmet(operation) => Err(WriteError::ConditionFailed { operation }),
                Outcome::OtherKeys | Outcome::Malformed => {
                    Err(self.failed(CommandError::Refused(request)))
                }
            };
        }
    }

    /// Checks that all voters can decode the values. A voter that cannot would stop, which could
    /// cost the group its quorum.
    async fn judge(&self, request: &Request) -> Result<(), CommandError<()>> {
        self.group.begins().await?;
        let schemas = self.shared.snapshot.schemas();
        match request.values(&self.types) {
            Some((schema, values)) => self.group.judge(schema, &values, &schemas.of_others()),
            // Without a schema, only an identical type can decode the values.
            None => Ok(()),
        }
    }

    /// Converts the error of a write that was rejected or whose outcome is unknown.
    fn failed(&self, error: CommandError<Request>) -> WriteError<()> {
        match self.shared.conflict.get() {
            Some(conflict) if error.is_rejected() || self.never_had_keys(conflict) => {
                WriteError::Schema(conflict.clone())
            }
            _ => error
                .map(|request| Batch::of(request.into_operations()))
                .into(),
        }
    }

    /// Returns whether the collection has always had different key types than this node.
    ///
    /// The first applied write fixes the key types. No write of this node can therefore have been
    /// applied, even if it was in flight when the node detected the conflict.
    fn never_had_keys(&self, conflict: &SchemaConflict) -> bool {
        matches!(conflict, SchemaConflict::Keys(_)) && !self.shared.snapshot.schemas().are_settled()
    }

    /// Re-encodes the values in `replies` as the local type.
    fn read(&self, replies: &[Reply], schemas: &Schemas) -> Result<Vec<Reply>, WriteError<()>> {
        let read = replies.iter().map(|reply| reply.read(&self.types, schemas));
        read.collect::<Result<_, _>>().map_err(|error| {
            let id = self.id;
            tracing::debug!(%id, %error, "failed to decode the result of an applied write");
            CommandError::Undecodable(DecodeError::Malformed(postcard::Error::SerdeDeCustom)).into()
        })
    }

    /// See [`Reader::changes`](super::Reader::changes).
    pub(super) fn changes(&self, since: Option<Version>) -> Follower {
        let status = self.group.watched().clone();
        Follower::new(self.shared.clone(), status, since)
    }

    /// See [`Group::release_guard`].
    pub(super) fn release_guard(&self) -> DropGuard {
        self.group.release_guard()
    }

    /// Returns a factory for conditions on the group.
    pub(super) fn when(&self) -> groups::When {
        self.group.when()
    }

    /// Returns a counter that increases whenever new contents are published.
    pub(super) fn shown(&self) -> &Arc<Watched<u64>> {
        self.shared.snapshot.shown()
    }

    /// Returns this node's status in the group.
    pub(super) fn status(&self) -> GroupStatus {
        self.group.status()
    }

    /// Subscribes to future events of the group on this node.
    pub(super) fn events(&self) -> Events<GroupEvent> {
        self.group.events()
    }

    /// See [`Reader::take_generation_changes`](super::Reader::take_generation_changes).
    pub(super) fn take_generation_changes(&self) -> Vec<(u64, GenerationChange)> {
        self.group.take_generation_changes()
    }

    /// See [`Writer::delete`](super::Writer::delete).
    pub(super) fn delete(&self) -> BoxFuture<'_, Result<(), DeleteError>> {
        Box::pin(self.group.delete())
    }

    /// See [`Writer::recover`](super::Writer::recover).
    pub(super) fn recover(&self) -> Result<(), OperationRefused> {
        self.group.recover()
    }

    /// See [`Writer::set_leadership_preference`](super::Writer::set_leadership_preference).
    pub(super) fn set_leadership_preference(
        &self,
        preference: LeadershipPreference,
    ) -> Result<(), OperationRefused> {
        self.group.set_leadership_preference(preference)
    }

    /// See [`Writer::transfer_leadership`](super::Writer::transfer_leadership).
    pub(super) fn transfer_leadership(
        &self,
        target: Option<PeerId>,
    ) -> BoxFuture<'_, Result<PeerId, TransferError>> {
        Box::pin(self.group.transfer_leadership(target))
    }

    /// See [`Writer::resolve`](super::Writer::resolve).
    pub(super) fn resolve(&self, keep: Generation) -> Result<(), OperationRefused> {
        self.group.resolve(keep)
    }

    /// See [`Reader::leave`](super::Reader::leave).
    pub(super) fn leave(&self) -> BoxFuture<'_, Result<(), groups::LeaveError>> {
        Box::pin(self.group.leave())
    }
}
