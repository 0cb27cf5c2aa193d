//! The operations of an open log, which do not depend on the message type.

use std::any::TypeId;
use std::ops::Range;
use std::sync::Arc;

use smalti_base::id::StoreId;
use smalti_collections::log::{
    Appended, Claimed, LogControl, LogRefusal, LogState, ProducerSequence, Queue,
};

use super::claims::ClaimLimiter;
use super::error::LogError;
use super::machine::{LogCommand, LogMachine, LogOperation, LogOutput, LogReply, Message};
use crate::collections::{CollectionConfig, LOG_KIND};
use crate::groups::{
    CommandError, Condition, Consistency, Executed, Group, GroupBuilder, GroupStatus, Groups,
    JoinError, LocalReplica, NoOp, Retention, Stopped,
};

pub(super) type ClaimResult = Result<Executed<Vec<Claimed>>, LogError>;

/// This node's membership in the group of a log.
#[derive(Clone)]
pub(super) struct LogMember {
    pub(super) group: Group,
    claims: Arc<ClaimLimiter>,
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
    let replica = LocalReplica {
        state: Box::new(LogMachine::new(config.consensus(groups.default_config()))),
        preference: config.preference(),
        version: config.version,
        // Only the handles know the type of the messages.
        shared: Some((TypeId::of::<LogMachine>(), Arc::new(()))),
        is_shareable: true,
    };
    group.with_retention(retention).join_with(replica).await
}

impl LogMember {
    pub(super) async fn open(
        groups: &Groups,
        id: StoreId,
        config: CollectionConfig,
        retention: Retention,
    ) -> Result<Self, LogError> {
        let builder = config.group(groups, LOG_KIND, id)?;
        let group = join(groups, builder, &config, retention).await?;
        // Missing messages must not block the handle, with which they can be declared lost.
        let is_current =
            |status: &GroupStatus| status.is_online || !status.missing_events.is_empty();
        group.when().condition(is_current).await?;
        // Otherwise, the first appends would wait for this, and could overtake each other.
        if group.status().missing_events.is_empty() {
            group.wait_for_voters().await?;
        }
        Ok(Self {
            group,
            claims: Arc::default(),
            version: config.version,
        })
    }

    fn append_command(
        &self,
        id: Option<ProducerSequence>,
        message: Box<dyn Message>,
    ) -> LogCommand {
        LogCommand {
            operation: LogOperation::Append {
                required_version: self.version,
                id,
            },
            message: Some(message),
        }
    }

    pub(super) async fn append(
        &self,
        id: Option<ProducerSequence>,
        message: Box<dyn Message>,
    ) -> Result<Appended, LogError> {
        let command = self.append_command(id, message);
        appended(self.group.execute_with::<LogCommand>(command).await?)
    }

    pub(super) async fn append_many(
        &self,
        messages: Vec<Box<dyn Message>>,
    ) -> Vec<Result<u64, LogError>> {
        let command = |message| self.append_command(None, message);
        let commands: Vec<_> = messages.into_iter().map(command).collect();
        let results = self.group.execute_many_with::<LogCommand>(commands).await;
        results
            .into_iter()
            .map(|result| offset(appended(result?)?))
            .collect()
    }

    /// Executes a command for the producer or consumer group `name`.
    pub(super) async fn control(&self, name: &str, control: LogControl) -> ClaimResult {
        let command = LogCommand {
            operation: LogOperation::Control(name.to_owned(), control),
            message: None,
        };
        let Executed { version, output } = self.group.execute_with::<LogCommand>(command).await?;
        match output? {
            LogReply::Claimed(output) => Ok(Executed { version, output }),
            LogReply::Missed(messages) => Err(LogError::Missed { messages }),
            LogReply::Appended(_) => Err(CommandError::<()>::OutputLost.into()),
        }
    }

    /// Waits until `queue` has messages, and claims up to `limit` of them.
    pub(super) async fn claim(self, name: Arc<str>, queue: Queue, limit: u32) -> ClaimResult {
        loop {
            // Claiming is a write, so wait until the local state shows a message.
            let progress =
                |status: &GroupStatus| (status.generation, status.applied, status.is_online);
            let seen = progress(&self.group.status());
            let group = name.clone();
            let end = self.group.event_store().status().lineage.end();
            let status = self.query(Consistency::Weak, move |state| {
                state.status(&group, queue, end)
            });
            let (_, available) = status.await?.ok_or(LogRefusal::UnknownConsumerGroup)?;
            if !(self.claims).admit(seen, (name.clone(), queue), available, limit) {
                let has_progressed = move |status: &GroupStatus| progress(status) != seen;
                Condition::when(self.group.watched(), has_progressed).await?;
                continue;
            }
            let claimed = self.control(&name, LogControl::Claim(queue, limit)).await;
            let claimed = claimed.inspect_err(|_| self.claims.reset())?;
            if !claimed.is_empty() {
                return Ok(claimed);
            }
        }
    }

    pub(super) async fn query<R: Send + 'static>(
        &self,
        consistency: Consistency,
        read: impl FnOnce(&LogState) -> R + Send + 'static,
    ) -> Result<R, LogError> {
        let read = |machine: &LogMachine| read(&machine.state);
        Ok(self.group.read_state(consistency, read).await?.result)
    }

    /// Returns the offsets of the retained messages, after a linearizable read.
    pub(super) async fn offsets(&self) -> Result<Range<u64>, LogError> {
        self.query(Consistency::Strong, |_| ()).await?;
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
