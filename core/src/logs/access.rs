//! The operations of a log that depend neither on the message type nor on whether this node is a
//! member or a client.

use std::sync::Arc;

use serde::de::DeserializeOwned;
use smalti_base::Error;
use smalti_base::time::Duration;
use smalti_collections::log::{
    Appended, Deduplication, KEY_LEN_MAX, LogControl, LogRefusal, MessageKey, StoredMessage,
};

use super::admin::ExportedLog;
use super::error::LogError;
use super::feature::LogFeature;
use super::fetch::FetchError;
use super::machine::{LogCommand, LogMachine, LogOperation, LogOutput, LogReply, Message};
use super::message_types::MessageType;
use super::service::LogQuery;
use super::workers::WorkersSlot;
use crate::Network;
use crate::collections::{CollectionConfig, wait_until_joined};
use crate::groups::{
    CommandError, CommandSender, ContentType, Executed, Gateway, Group, GroupAccess, GroupBuilder,
    GroupCredentials, GroupStatus, Groups, LocalReplica, NoOp, QueryError, ReadMode, Retention,
    decode_parts,
};
use crate::runtime::BoxFuture;
use crate::task::{SessionTasks, warn_limited};

/// The pause before a worker repeats an operation.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// A node's use of a log, either as a member or as a client. It counts as a handle.
#[derive(Clone)]
pub(super) struct LogAccess {
    pub(super) access: GroupAccess,
    /// The copy of a member.
    pub(super) local: Option<ExportedLog>,
    pub(super) credentials: Arc<GroupCredentials>,
    pub(super) workers: Arc<WorkersSlot>,
    pub(super) sessions: SessionTasks,
    /// See [`CollectionConfig::with_version`].
    version: u32,
}

/// A log that this node has joined as a member.
pub(crate) struct JoinedLog {
    pub(super) group: Group,
    access: GroupAccess,
    log: ExportedLog,
}

/// Returns the empty replica of a log.
pub(crate) fn replica(groups: &Groups, config: &CollectionConfig) -> LocalReplica {
    let machine = LogMachine::default();
    LocalReplica {
        preference: Some(config.preference()),
        version: config.version,
        // Only the handles know the type of the messages.
        contents: Some(ContentType::of::<LogMachine>()),
        feature: Arc::new(LogFeature::new(groups.clone(), machine.shared.clone())),
        state: Box::new(machine),
    }
}

/// Joins the `group` of a log, without waiting for other members. A host has no `message_type`.
pub(crate) async fn join(
    groups: &Groups,
    group: GroupBuilder<NoOp>,
    config: &CollectionConfig,
    retention: Retention,
    message_type: Option<MessageType>,
) -> Result<JoinedLog, Error> {
    let replica = replica(groups, config);
    let group = group.with_retention(retention).join_with(replica).await?;
    let service = group
        .feature_of::<LogFeature>()
        .open(group.member(), message_type);
    let log = service.log.clone();
    let access = GroupAccess::member(&group, service);
    Ok(JoinedLog { group, access, log })
}

/// Waits until a member has caught up, and warns if the log has other limits than `retention`.
pub(super) async fn catch_up(group: &Group, retention: Retention) -> Result<(), Error> {
    wait_until_joined(group).await?;
    // Missing messages must not block the handle, with which they can be declared lost.
    let is_current = |status: &GroupStatus| status.is_online || !status.missing_events.is_empty();
    group.when().condition(is_current).await?;
    // Otherwise, the first appends would wait for this, and could overtake each other.
    if group.status().missing_events.is_empty() {
        group.commands().wait_for_voters().await?;
    }
    let stored = group.retention();
    if retention != stored && retention != Retention::default() {
        warn_limited!(
            group.groups().tasks(),
            log = %group.name(),
            ?stored,
            ignored = ?retention,
            "log has another retention; call set_retention to change it"
        );
    }
    Ok(())
}

pub(super) async fn execute(
    commands: &CommandSender,
    operation: LogOperation,
) -> Result<Executed<LogReply>, LogError> {
    let executed = commands.execute::<LogCommand>(operation.name(), operation.into());
    let Executed { version, output } = executed.await?;
    Ok(Executed {
        version,
        output: output?,
    })
}

impl LogAccess {
    pub(super) fn member(
        network: &Network,
        JoinedLog { group, access, log }: &JoinedLog,
        version: u32,
    ) -> Self {
        Self {
            access: access.clone(),
            local: Some(log.clone()),
            credentials: Arc::new(GroupCredentials::new(group.id())),
            workers: log.shared.workers.clone(),
            sessions: network.session_tasks().clone(),
            version,
        }
    }

    pub(super) fn client(network: &Network, gateway: &Gateway, version: u32) -> Self {
        Self {
            access: GroupAccess::client(gateway),
            local: None,
            credentials: Arc::new(gateway.credentials().clone()),
            workers: Arc::default(),
            sessions: network.session_tasks().clone(),
            version,
        }
    }

    fn append_command(
        &self,
        id: Option<Deduplication>,
        key: Option<MessageKey>,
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
        id: Option<Deduplication>,
        key: Option<MessageKey>,
        message: Box<dyn Message>,
    ) -> Result<Appended, LogError> {
        check_key(key.as_deref())?;
        let command = self.append_command(id, key, message);
        let name = command.operation.name();
        let executed = self.access.commands.execute::<LogCommand>(name, command);
        appended(executed.await?)
    }

    pub(super) async fn append_many(
        &self,
        key: Option<MessageKey>,
        messages: Vec<Box<dyn Message>>,
    ) -> Vec<Result<u64, LogError>> {
        if let Err(error) = check_key(key.as_deref()) {
            return vec![Err(error); messages.len()];
        }
        let command = |message| self.append_command(None, key.clone(), message);
        let commands: Vec<_> = messages.into_iter().map(command).collect();
        let results = self
            .access
            .commands
            .execute_many::<LogCommand>("append_many", commands)
            .await;
        results
            .into_iter()
            .map(|result| offset(appended(result?)?))
            .collect()
    }

    /// Executes a command for the producer or consumer group `name`. Returns the number of
    /// messages that the command has requeued or dropped.
    pub(super) async fn control(&self, name: &str, control: LogControl) -> Result<u64, LogError> {
        let operation = LogOperation::Control(name.to_owned(), control);
        match execute(&self.access.commands, operation).await?.output {
            LogReply::Controlled(count) => Ok(count),
            _ => Err(CommandError::<()>::OutputLost.into()),
        }
    }

    /// Repeats an idempotent operation while it fails [temporarily](LogError::is_temporary).
    pub(super) async fn persist<T, F>(&self, operation: impl Fn() -> F) -> Result<T, LogError>
    where
        F: Future<Output = Result<T, LogError>>,
    {
        loop {
            let error = match operation().await {
                Err(error) if error.is_temporary() => error,
                result => return result,
            };
            self.pause(&error).await;
        }
    }

    /// Reports that a worker waits because of `error`.
    pub(super) fn warn(&self, error: &LogError) {
        let tasks = self.access.groups.tasks();
        let log = &self.access.commands.name;
        warn_limited!(tasks, %log, %error, "worker cannot use its log; retrying");
    }

    /// Delays the repetition of an operation that has failed with `error`.
    pub(super) async fn pause(&self, error: &LogError) {
        self.warn(error);
        self.access
            .groups
            .tasks()
            .sleep(RETRY_PAUSE, "retry of a worker")
            .await;
    }

    /// Runs a query, and returns the parts of its result. Cancel safe.
    pub(super) fn query_parts<T: DeserializeOwned>(
        &self,
        mode: ReadMode,
        query: &LogQuery,
    ) -> impl Future<Output = Result<Vec<T>, LogError>> + use<T> {
        let answer = self.access.read(mode, query);
        async {
            match answer.await {
                Err(QueryError::Stopped(reason)) => Err(reason.into()),
                answer => Ok(decode_parts(answer?)?),
            }
        }
    }

    /// Runs a query whose result has one part. Cancel safe.
    pub(super) fn query<T: DeserializeOwned + 'static>(
        &self,
        mode: ReadMode,
        query: &LogQuery,
    ) -> BoxFuture<'static, Result<T, LogError>> {
        let parts = self.query_parts(mode, query);
        let malformed = || QueryError::Invalid("the result is empty".to_owned()).into();
        Box::pin(async move { parts.await?.pop().ok_or_else(malformed) })
    }

    /// Returns the message at `offset`, or the copy of a dead letter.
    pub(super) async fn message(&self, offset: u64) -> Result<StoredMessage, LogError> {
        let query = LogQuery::messages([offset]);
        let fetched: Result<_, FetchError> = match self.query(ReadMode::Weak, &query).await? {
            // The replica may not have applied the message yet.
            Err(FetchError::InvalidOffset { .. }) => self.query(ReadMode::Strong, &query).await?,
            fetched => fetched,
        };
        Ok(fetched?)
    }

    /// Adds the reason to an error that only reports that the store has stopped.
    pub(super) fn explain(&self, error: LogError) -> LogError {
        match error {
            LogError::Stopped(_) => self.access.commands.stop_reason().into(),
            error => error,
        }
    }
}

pub(super) fn check_key(key: Option<&[u8]>) -> Result<(), LogError> {
    if key.is_some_and(|key| key.len() > KEY_LEN_MAX) {
        Err(LogRefusal::KeyTooLong.into())
    } else {
        Ok(())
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
