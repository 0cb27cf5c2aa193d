//! The type-erased writes and queries of a collection, which members and clients share.

use std::any::Any;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use smalti_base::mutant;
use smalti_base::time::Duration;
use smalti_base::value::EncodeError;
use smalti_collections::remote::{CollectionQuery, CollectionReply, rows_by_selector};
use smalti_collections::select::{SELECTORS_MAX, Selector};
use smalti_collections::{Command, ElementEncodeError, OnUnknownFields, Operations, Outcome, Row};
use smalti_consensus::entries::ReleaseBlocker;

use super::config::CollectionConfig;
use super::error::WriteError;
use super::replica::{CollectionReplica, ReplicaShared};
use super::view::ErasedView;
use crate::collections::kinds::{Batch, Results};
use crate::groups::{
    CommandError, Executed, GroupAccess, Queried, QueryError, ReadMode, decode_parts,
};
use crate::runtime::BoxFuture;

/// The type-erased result of committing a batch.
pub(crate) type CommitResult = Result<Executed<Results>, WriteError<()>>;

/// The parts of the result of a query.
pub(crate) type QueryReplies = Result<Queried<Vec<CollectionReply>>, QueryError>;

/// Returns the error for a reply that belongs to another query.
pub(super) fn malformed_result() -> QueryError {
    QueryError::Invalid("the result is malformed".to_owned())
}

/// A node's use of a collection, either as a member or as a client. It counts as a handle.
pub(crate) struct CollectionAccess {
    pub(crate) access: GroupAccess,
    /// See [`CollectionConfig::with_version`].
    application_version: u32,
    /// See [`CollectionConfig::drop_unknown_fields`].
    pub(super) on_unknown_fields: OnUnknownFields,
    /// The replica of a member.
    replica: Option<Arc<ReplicaShared>>,
    /// The queued updates of a map, whose type depends on its elements.
    pub(super) updates: OnceLock<Arc<dyn Any + Send + Sync>>,
}

impl CollectionAccess {
    pub(super) fn new(
        access: GroupAccess,
        config: &CollectionConfig,
        replica: Option<Arc<ReplicaShared>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            access,
            application_version: config.version,
            on_unknown_fields: config.on_unknown_fields,
            replica,
            updates: OnceLock::new(),
        })
    }

    /// Runs a query on the local replica or on the gateway. Cancel safe.
    pub(crate) fn query(
        &self,
        mode: ReadMode,
        query: &CollectionQuery,
    ) -> BoxFuture<'static, QueryReplies> {
        let answer = self.access.read_since(query.since(), mode, query);
        Box::pin(async move {
            let answer = answer.await?;
            Ok(Queried {
                version: answer.version,
                result: decode_parts(answer)?,
            })
        })
    }

    /// Returns the rows of each selector at one version, with a linearizable read. Cancel safe.
    pub(super) async fn select(
        &self,
        selectors: Vec<Selector<Bytes>>,
    ) -> Result<Queried<Vec<Vec<Row>>>, QueryError> {
        let count = selectors.len();
        if count > SELECTORS_MAX {
            return Err(QueryError::Invalid(format!(
                "its {count} keys exceed the maximum of {SELECTORS_MAX}; split it, or read a range"
            )));
        }
        let replies = self.query(ReadMode::Strong, &CollectionQuery::Select(selectors));
        let Queried { version, result } = replies.await?;
        let result = rows_by_selector(result, count).ok_or_else(malformed_result)?;
        Ok(Queried { version, result })
    }

    /// Returns a member that prevents the group from using this release of the rules, according to
    /// the local member or the gateway.
    pub(super) async fn release_blocker(
        &self,
        release: u16,
    ) -> Result<Option<ReleaseBlocker>, QueryError> {
        let replies = self.query(ReadMode::Weak, &CollectionQuery::ReleaseBlocker(release));
        match replies.await?.result[..] {
            [CollectionReply::ReleaseBlocker(blocker)] => Ok(blocker),
            _ => Err(malformed_result()),
        }
    }

    pub(super) const fn has_replica(&self) -> bool {
        self.replica.is_some()
    }

    /// See [`Reader::strong`](super::Reader::strong). This node must have a replica.
    pub(super) async fn strong_view(&self) -> Result<ErasedView, QueryError> {
        let queried = self.access.read_state(CollectionReplica::view).await?;
        let mut view = queried.result.complete().map_err(QueryError::Undecodable)?;
        view.version = queried.version;
        Ok(view)
    }

    /// See [`Writer::commit`](super::Writer::commit). The simulator labels the write with `method`.
    pub(crate) fn commit(
        &self,
        method: &'static str,
        operations: Operations,
    ) -> BoxFuture<'_, CommitResult> {
        Box::pin(self.execute(method, operations))
    }

    async fn execute(&self, method: &'static str, mut operations: Operations) -> CommitResult {
        let commands = &self.access.commands;
        match operations.error() {
            None => {}
            Some(ElementEncodeError::Unordered) => {
                let id = &commands.name;
                tracing::debug!(
                    %id,
                    "write rejected: a key or priority does not compare equal to itself"
                );
                return Err(WriteError::Unordered);
            }
            Some(ElementEncodeError::Unencodable(error)) => {
                let error = error.clone();
                let command = Batch::of(operations);
                return Err(CommandError::Unencodable { command, error }.into());
            }
        }
        // A client's result can be lost with its gateway, and would be the only copy of the item.
        if operations.has_pops() && self.replica.is_none() {
            let error = EncodeError::custom(
                "a client cannot pop or remove by position; use a consumer group",
            );
            let command = Batch::of(operations);
            return Err(CommandError::Unencodable { command, error }.into());
        }
        // All steps of a write share one command timeout.
        let start = commands.tasks.runtime().now();
        let mut spent = Duration::ZERO;
        // A pop would remove a value that this node may be unable to return.
        if operations.has_pops()
            && let Some(replica) = &self.replica
        {
            match commands.wait_for_voters().await {
                Ok(waited) => spent = waited,
                Err(error) => return Err(self.failed(error, operations)),
            }
            if commands.status.borrow().undecodable_values > 0 {
                replica.snapshot.view().complete()?;
            }
        }
        let on_unknown = if mutant!(self.access.groups.default_config(), LossyConditionAccepted) {
            OnUnknownFields::Drop
        } else {
            self.on_unknown_fields
        };
        let error = loop {
            let mut unverified_keys = None;
            if let Some(replica) = &self.replica {
                operations.resolve_locally(on_unknown, || replica.snapshot.view().into_current());
                unverified_keys = replica.snapshot.unverified_keys();
            }
            let command = operations.command(self.application_version, unverified_keys);
            let is_unconditional = operations.is_unconditional() && unverified_keys.is_none();
            // Safety: the group submits nothing until this node has caught up. A node with the
            // wrong key type stops before that, so its keys never reach the other members. The
            // gateway checks the keys of a client.
            let executed = commands.execute_after::<Command<'_>>(method, command, spent);
            let Executed { version, output } = match executed.await {
                Ok(executed) => executed,
                // Only the lost output says whether a condition has rejected the command.
                Err(CommandError::OutputLost) if !is_unconditional => break CommandError::Unknown,
                Err(error) => break error.map(drop),
            };
            return match operations.resolve(on_unknown, output)? {
                Outcome::Applied(replies) => {
                    let output = Results::new(replies);
                    Ok(Executed { version, output })
                }
                Outcome::Resubmit => {
                    spent = commands.tasks.runtime().now().since(start);
                    if spent >= commands.command_timeout {
                        break CommandError::TimedOut(());
                    }
                    continue;
                }
                Outcome::OutOfBounds(error) => Err(WriteError::OutOfBounds(error)),
                Outcome::Unordered => Err(WriteError::Unordered),
                Outcome::ResultsTooLong => Err(WriteError::ResultsTooLong),
                Outcome::ConditionFailed(operation) => {
                    // The caller would retry forever with the values of an outdated view.
                    self.replica
                        .as_ref()
                        .map(|it| it.snapshot.view().complete())
                        .transpose()?;
                    Err(WriteError::ConditionFailed { operation })
                }
                Outcome::Malformed if operations.needed_release().is_some() => {
                    Err(WriteError::RulesTooOld(None))
                }
                Outcome::Malformed => break CommandError::Refused(()),
            };
        };
        Err(self.failed(error, operations))
    }

    /// Converts the error of a write that was rejected or whose outcome is unknown.
    fn failed(&self, error: CommandError<()>, mut operations: Operations) -> WriteError<()> {
        operations.reset();
        match self.replica.as_ref().and_then(|it| it.conflict.get()) {
            Some(conflict) if !error.may_have_applied() => {
                WriteError::IncompatibleKey(conflict.clone())
            }
            _ => error.map(|()| Batch::of(operations)).into(),
        }
    }
}
