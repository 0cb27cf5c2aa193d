//! The operations of an open log, which do not depend on the message type.

use std::any::TypeId;
use std::ops::Range;
use std::sync::Arc;

use smalti_base::id::StoreId;
use smalti_collections::log::{Appended, LogControl, LogState, MessageKey, ProducerSequence};

use super::admin::ExportedLog;
use super::error::LogError;
use super::fetch::MessageFetcher;
use super::machine::{
    LogCommand, LogMachine, LogOperation, LogOutput, LogReply, LogShared, Message,
};
use crate::Network;
use crate::collections::{CollectionConfig, LOG_KIND};
use crate::groups::{
    CommandError, Consistency, Executed, Group, GroupBuilder, GroupStatus, Groups, JoinError,
    LocalReplica, NoOp, Retention, Stopped,
};
use crate::task::SessionTasks;
use crate::task::warn_limited;

/// This node's membership in the group of a log.
#[derive(Clone)]
pub(super) struct LogMember {
    pub(super) group: Group,
    pub(super) shared: Arc<LogShared>,
    pub(super) sessions: SessionTasks,
    /// See [`CollectionConfig::with_version`].
    version: u32,
}

/// Joins the `group` of a log, without waiting for other members.
pub(crate) async fn join(
    groups: &Groups,
    group: GroupBuilder<NoOp>,
    config: &CollectionConfig,
    retention: Retention,
) -> Result<Group, JoinError> {
    let machine = LogMachine::new(config.consensus(groups.default_config()));
    let replica = LocalReplica {
        preference: config.preference(),
        is_reader: false,
        version: config.version,
        // Only the handles know the type of the messages.
        shared: Some((TypeId::of::<LogMachine>(), machine.shared.clone())),
        is_shareable: true,
        state: Box::new(machine),
    };
    let group = group.with_retention(retention).join_with(replica).await?;
    let exported = ExportedLog {
        shared: shared_of(&group),
        store: group.event_store().clone(),
    };
    groups.attach(group.id(), Arc::new(exported));
    Ok(group)
}

fn shared_of(group: &Group) -> Arc<LogShared> {
    group
        .shared()
        .expect("a member is reused only for the same type")
}

impl LogMember {
    pub(super) async fn join(
        network: &Network,
        id: StoreId,
        config: CollectionConfig,
        retention: Retention,
    ) -> Result<Self, LogError> {
        let builder = config.group(network.groups(), LOG_KIND, id)?;
        let group = join(network.groups(), builder, &config, retention).await?;
        Ok(Self {
            shared: shared_of(&group),
            group,
            sessions: network.session_tasks().clone(),
            version: config.version,
        })
    }

    /// Waits until this node has caught up, and warns if the log has other limits than `retention`.
    pub(super) async fn catch_up(&self, retention: Retention) -> Result<(), LogError> {
        let group = &self.group;
        // Missing messages must not block the handle, with which they can be declared lost.
        let is_current =
            |status: &GroupStatus| status.is_online || !status.missing_events.is_empty();
        group.when().condition(is_current).await?;
        // Otherwise, the first appends would wait for this, and could overtake each other.
        if group.status().missing_events.is_empty() {
            group.wait_for_voters().await?;
        }
        let stored = group.retention();
        if retention != stored && retention != Retention::default() {
            warn_limited!(
                self.sessions.tasks,
                log = %group.name(),
                ?stored,
                ignored = ?retention,
                "log has another retention; call set_retention to change it"
            );
        }
        Ok(())
    }

    pub(super) fn fetcher(&self) -> MessageFetcher {
        let (group, store) = (&self.group, self.group.event_store().clone());
        MessageFetcher::new(
            group.groups().clone(),
            group.id(),
            store,
            self.shared.clone(),
        )
    }

    /// Returns the offset after the messages that this node has applied.
    pub(super) fn end(&self) -> u64 {
        self.group.event_store().view.borrow().status.lineage.end()
    }

    fn append_command(
        &self,
        (id, key): (Option<ProducerSequence>, Option<MessageKey>),
        message: Box<dyn Message>,
    ) -> LogCommand {
        LogCommand {
            operation: LogOperation::Append {
                required_version: self.version,
                id,
            },
            message: Some(message),
            key,
        }
    }

    pub(super) async fn append(
        &self,
        (id, key): (Option<ProducerSequence>, Option<MessageKey>),
        message: Box<dyn Message>,
    ) -> Result<Appended, LogError> {
        let command = self.append_command((id, key), message);
        appended(self.group.execute_with::<LogCommand>(command).await?)
    }

    pub(super) async fn append_many(
        &self,
        key: Option<MessageKey>,
        messages: Vec<Box<dyn Message>>,
    ) -> Vec<Result<u64, LogError>> {
        let command = |message| self.append_command((None, key), message);
        let commands: Vec<_> = messages.into_iter().map(command).collect();
        let results = self.group.execute_many_with::<LogCommand>(commands).await;
        results
            .into_iter()
            .map(|result| offset(appended(result?)?))
            .collect()
    }

    pub(super) async fn execute(
        &self,
        operation: LogOperation,
    ) -> Result<Executed<LogReply>, LogError> {
        let executed = self
            .group
            .execute_with::<LogCommand>(operation.into())
            .await?;
        Ok(Executed {
            version: executed.version,
            output: executed.output?,
        })
    }

    /// Executes a command for the producer or consumer group `name`. Returns the number of dead
    /// letters that the command has requeued or dropped.
    pub(super) async fn control(&self, name: &str, control: LogControl) -> Result<u64, LogError> {
        let operation = LogOperation::Control(name.to_owned(), control);
        match self.execute(operation).await?.output {
            LogReply::Controlled(count) => Ok(count),
            _ => Err(CommandError::<()>::OutputLost.into()),
        }
    }

    /// Reads the state and the next offset linearizably.
    pub(super) async fn query<R: Send + 'static>(
        &self,
        read: impl FnOnce(&LogState, u64) -> R + Send + 'static,
    ) -> Result<R, LogError> {
        let store = self.group.event_store().clone();
        let read = move |machine: &LogMachine| {
            let end = store.status().lineage.end();
            read(&machine.shared.state(), end)
        };
        Ok(self
            .group
            .read_state(Consistency::Strong, read)
            .await?
            .result)
    }

    /// Returns the offsets of the retained messages, after a linearizable read.
    pub(super) async fn offsets(&self) -> Result<Range<u64>, LogError> {
        self.query(|_, _| ()).await?;
        let status = self.group.event_store().status();
        Ok(status.first..status.lineage.end())
    }

    /// Adds the reason to an error that only reports that the store has stopped.
    pub(super) fn explain(&self, error: LogError) -> LogError {
        match error {
            LogError::Stopped(_) => self
                .group
                .status()
                .stopped
                .unwrap_or(Stopped::ShutDown)
                .into(),
            error => error,
        }
    }
}

fn appended(executed: Executed<LogOutput>) -> Result<Appended, LogError> {
    match executed.output? {
        LogReply::Appended(appended) => Ok(appended),
        _ => Err(CommandError::<()>::OutputLost.into()),
    }
}

/// Returns the offset of an append without a sequence number.
pub(super) fn offset(appended: Appended) -> Result<u64, LogError> {
    Ok(appended.offset().ok_or(CommandError::<()>::OutputLost)?)
}
