//! The statistics of a log, and the commands with which an operator manages it.

use std::sync::Arc;

use smalti_base::id::{GroupId, UniqueId};
use smalti_collections::log::{LogControl, LogStats};
use smalti_consensus::{Commands, CommandsBuilder};

use super::machine::{LogCommand, LogOperation, LogShared};
use crate::groups::metrics::GroupMetrics;
use crate::groups::{CommandCodec, Groups, Operation, OperationRefused};
use crate::store::events::reader::EventStore;

/// This node's copy of a log, which metrics, operators and clients can access without a handle.
#[derive(Clone)]
pub(crate) struct ExportedLog {
    pub(super) group: GroupId,
    pub(super) shared: Arc<LogShared>,
    pub(super) store: Arc<EventStore>,
}

impl ExportedLog {
    /// Returns the log whose group is `group`, if this node has opened it.
    pub(crate) fn find(groups: &Groups, group: GroupId) -> Option<Arc<Self>> {
        groups.attachment(group)?.downcast().ok()
    }

    /// Adds the statistics to the metrics of a group that is a log.
    pub(crate) fn complete(groups: &Groups, mut metrics: GroupMetrics) -> GroupMetrics {
        metrics.log = Self::find(groups, metrics.group).map(|log| log.stats());
        metrics
    }

    pub(crate) fn stats(&self) -> LogStats {
        let (status, bytes) = (self.store.status(), self.store.stored_len());
        self.shared
            .state()
            .stats(status.first..status.lineage.end(), bytes)
    }

    /// Returns the offset after the messages that this node has applied.
    pub(super) fn end(&self) -> u64 {
        self.store.view.borrow().status.lineage.end()
    }
}

/// Returns the command that carries out `operation`, or `None` if it is no command for a log.
pub(crate) fn operator_command(
    groups: &Groups,
    group: GroupId,
    operation: Operation,
) -> Result<Option<Commands>, OperationRefused> {
    let (id, control) = match operation {
        Operation::SetRetention(retention) => return Ok(Some(retention.command())),
        Operation::RequeueDeadLetters {
            consumer_group,
            first,
            end,
        } => (consumer_group, LogControl::RequeueDeadLetters(first..end)),
        Operation::DropDeadLetters {
            consumer_group,
            first,
            end,
        } => (consumer_group, LogControl::DropDeadLetters(first..end)),
        _ => return Ok(None),
    };
    let log = ExportedLog::find(groups, group).ok_or(OperationRefused::UnknownConsumerGroup)?;
    let mut known = log.stats().consumer_groups.into_iter();
    let found = known.find(|(name, _)| UniqueId::from(name) == id);
    let (name, _) = found.ok_or(OperationRefused::UnknownConsumerGroup)?;
    let letters = log.shared.state().dead_letters(&name).unwrap_or_default();
    if let LogControl::RequeueDeadLetters(offsets) | LogControl::DropDeadLetters(offsets) = &control
        && !letters
            .iter()
            .any(|letter| offsets.contains(&letter.offset))
    {
        return Err(OperationRefused::NoDeadLetters);
    }
    let (command, mut commands) = (
        LogOperation::Control(name, control),
        CommandsBuilder::default(),
    );
    let written = commands.push_with(|out| LogCommand::encode(&command.into(), out));
    written.expect("a command without a message can always be encoded");
    Ok(Some(commands.take()))
}
