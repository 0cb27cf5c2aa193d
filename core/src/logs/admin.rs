//! The statistics of a log, and the commands with which an operator manages it.

use std::ops::Range;
use std::sync::Arc;

use smalti_base::id::{GroupId, UniqueId};
use smalti_collections::log::{LogControl, LogStats};
use smalti_consensus::entries::{Commands, CommandsBuilder};

use super::machine::{LogCommand, LogOperation, LogShared};
use crate::groups::{CommandCodec, ConsumerGroupChange, OperationRefused};
use crate::store::events::reader::EventStore;

/// This node's copy of a log, which metrics, operators and clients can access without a handle.
#[derive(Clone)]
pub(super) struct ExportedLog {
    pub(super) group: GroupId,
    pub(super) shared: Arc<LogShared>,
    pub(super) store: Arc<EventStore>,
}

impl ExportedLog {
    pub(super) fn stats(&self) -> LogStats {
        let status = self.store.status();
        let bytes = self.store.stored_len();
        self.shared
            .state()
            .stats(status.first..status.lineage.end(), bytes)
    }

    /// Returns the offset after the messages that this node has applied.
    pub(super) fn end(&self) -> u64 {
        self.store.view.borrow().status.lineage.end()
    }
}

/// Returns the command that carries out an operator's `change` to the consumer group `id`.
pub(super) fn operator_command(
    log: &ExportedLog,
    id: UniqueId,
    change: ConsumerGroupChange,
) -> Result<Commands, OperationRefused> {
    let stats = log.stats();
    let mut known = stats.consumer_groups.into_iter();
    let found = known.find(|(name, _)| UniqueId::from(&**name) == id);
    let (name, _) = found.ok_or(OperationRefused::UnknownConsumerGroup)?;
    let state = log.shared.state();
    let existing = |offsets: Range<u64>| {
        let letters = state.dead_letters(&name).unwrap_or_default();
        let exists = letters.iter().any(|it| offsets.contains(&it.offset));
        exists
            .then_some(offsets)
            .ok_or(OperationRefused::NoDeadLetters)
    };
    let control = match change {
        ConsumerGroupChange::Requeue { first, end } => {
            LogControl::RequeueDeadLetters(existing(first..end)?)
        }
        ConsumerGroupChange::Drop { first, end } => {
            LogControl::DropDeadLetters(existing(first..end)?)
        }
        ConsumerGroupChange::DiscardWaiting { key } => {
            let mut keys = state.pending_keys(&name);
            let found = keys.find(|it| UniqueId::from(&it.to_string()) == key);
            LogControl::DiscardWaiting(found.ok_or(OperationRefused::UnknownKey)?.clone())
        }
        ConsumerGroupChange::Delete => LogControl::Delete,
        ConsumerGroupChange::UnsetMaxDeliveries => LogControl::UnsetMaxDeliveries,
        ConsumerGroupChange::RejectPending { offset } if state.is_pending(&name, offset) => {
            LogControl::RejectPending(offset)
        }
        ConsumerGroupChange::RejectPending { .. } => return Err(OperationRefused::NotPending),
        ConsumerGroupChange::Move { offset } => {
            if !(stats.offsets.start..=stats.offsets.end).contains(&offset) {
                return Err(OperationRefused::OffsetOutOfRange);
            }
            LogControl::Move(offset)
        }
    };
    let command = LogOperation::Control(String::from(&*name), control);
    let mut commands = CommandsBuilder::default();
    let written = commands.push_with(|out| LogCommand::encode(&command.into(), out));
    written.expect("a command without a message can always be encoded");
    Ok(commands.take())
}
