//! The statistics of a log, and the commands with which an operator manages it.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use smalti_base::id::{GroupId, UniqueId};
use smalti_base::value;
use smalti_collections::log::{DeadLetter, LogControl, LogStats, split_key};
use smalti_collections::{ChangeKind, Row};
use smalti_consensus::{Commands, CommandsBuilder};

use super::fetch::MessageFetcher;
use super::machine::{LogCommand, LogOperation, LogShared};
use crate::groups::metrics::GroupMetrics;
use crate::groups::{CommandCodec, Groups, Operation, OperationRefused};
use crate::store::events::reader::EventStore;

/// Returns the statistics of this node's copy of a log.
pub(super) fn stats(shared: &LogShared, store: &EventStore) -> LogStats {
    let (status, bytes) = (store.status(), store.stored_len());
    shared
        .state()
        .stats(status.first..status.lineage.end(), bytes)
}

/// A log of this node that metrics and operators can access without a handle.
pub(crate) struct ExportedLog {
    pub(super) shared: Arc<LogShared>,
    pub(super) store: Arc<EventStore>,
}

/// The key of a dead letter in a remote read.
#[derive(Serialize)]
struct DeadLetterKey<'a> {
    consumer_group: &'a str,
    offset: u64,
    attempts: u32,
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
        stats(&self.shared, &self.store)
    }

    /// Returns one row for each dead letter. A row has no value if its message cannot be read.
    pub(crate) fn dead_letters(
        &self,
        groups: &Groups,
        group: GroupId,
    ) -> impl futures_core::Stream<Item = Row> + Send + use<> {
        let shared = self.shared.clone();
        let letters = self
            .stats()
            .consumer_groups
            .into_iter()
            .flat_map(move |(name, _)| {
                let letters = shared.state().dead_letters(&name).unwrap_or_default();
                letters
                    .into_iter()
                    .map(move |letter| (encode_key(&name, letter), letter.offset))
            });
        let fetcher = MessageFetcher::new(
            groups.clone(),
            group,
            self.store.clone(),
            self.shared.clone(),
        );
        futures_util::stream::unfold((letters, fetcher), |(mut letters, mut fetcher)| async {
            let (key, offset) = letters.next()?;
            let stored = fetcher.fetch_stored(offset).await.ok();
            let row = Row {
                kind: ChangeKind::Put,
                key: Some(key),
                priority: None,
                value: stored.map(|it| it.event.slice_ref(split_key(&it.event).1)),
            };
            Some((row, (letters, fetcher)))
        })
    }
}

fn encode_key(consumer_group: &str, letter: DeadLetter) -> Bytes {
    let (offset, attempts, mut out) = (letter.offset, letter.attempts, BytesMut::new());
    let key = DeadLetterKey {
        consumer_group,
        offset,
        attempts,
    };
    value::encode(&key, &mut out).expect("a name and numbers can always be encoded");
    out.freeze()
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
