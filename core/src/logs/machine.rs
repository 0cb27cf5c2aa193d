//! The replicated state of a log, and the encoding of its commands.
//!
//! Members store each message as the bytes of its producer, and apply it without decoding it. A
//! member with another message type therefore neither stops at a message nor erases its unknown
//! fields.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use bytes::{Bytes, BytesMut};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smalti_base::id::{GroupId, UniqueId};
use smalti_base::sync::IgnorePoison;
use smalti_base::value::{self, DecodeError, EncodeError};
use smalti_base::{mutant, wire};
use smalti_collections::log::{
    Appended, Deduplication, IdHash, LogControl, LogRefusal, LogState, MessageKey, NAME_LEN_MAX,
    WorkerCommand, WorkerReply, key_prefix,
};
use smalti_consensus::application::{
    ApplyBudget, ApplyContext, ChunkStream, FrozenState, OutputsBuilder, ReplicatedState,
};
use smalti_consensus::storage::{ChunkReader, RestoreError};

use super::message_types::MessageTypes;
use super::workers::WorkersSlot;
use crate::collections::LOG_KIND;
use crate::groups::{CommandCodec, push_output, push_refusal};
use crate::observer::{self, Event, IdAppend, MessageId};
use crate::watch;

/// A message whose type is erased, so that only its encoder is compiled for each type.
pub(super) trait Message: Send {
    fn encode(&self, out: &mut BytesMut) -> Result<(), EncodeError>;
}

impl<T: Serialize + DeserializeOwned + Send> Message for T {
    fn encode(&self, out: &mut BytesMut) -> Result<(), EncodeError> {
        // A message that its own type cannot decode would stop every consumer.
        value::encode_readable(self, out).map(drop)
    }
}

/// The part of a command that members decode.
#[derive(Serialize, Deserialize)]
pub(crate) enum LogOperation {
    /// Appends the rest of the command as a message.
    Append {
        required_version: u32,
        id: Option<Deduplication>,
    },
    Control(String, LogControl),
    Work(WorkerCommand),
}

impl LogOperation {
    /// Returns the name of the operation in the simulator's reports. It is the name of the public
    /// method, if there is one.
    pub(super) const fn name(&self) -> &'static str {
        match self {
            Self::Append { id, .. } => match id {
                None => "append",
                Some(Deduplication::Id(_)) => "append_with_id",
                Some(Deduplication::Sequence(_)) => "append_once",
            },
            Self::Control(_, control) => match control {
                LogControl::ForgetProducer => "forget_producer",
                LogControl::Join(..) => "join",
                LogControl::Delete => "delete_consumer_group",
                LogControl::Acknowledge(_) => "ack",
                LogControl::DiscardWaiting(_) => "discard_waiting",
                LogControl::Retry(..) => "retry",
                LogControl::Reject(..) => "reject",
                LogControl::Extend(_) => "extend",
                LogControl::Admit(..) => "admit_keys",
                LogControl::Store(_) => "store_dead_letters",
                LogControl::RequeueDeadLetters(_) => "requeue_dead_letters",
                LogControl::DropDeadLetters(_) => "drop_dead_letters",
                LogControl::RejectPending(_) => "reject_pending",
                LogControl::Move(_) => "move_consumer_group",
                LogControl::UnsetMaxDeliveries => "unset_max_deliveries",
            },
            Self::Work(_) => "update_workers",
        }
    }

    /// Returns the release of the group's rules that the operation needs.
    const fn release(&self) -> u16 {
        match self {
            Self::Control(_, control) => control.release(),
            Self::Append { .. } | Self::Work(_) => 0,
        }
    }
}

/// A command on the node that submits it.
pub(super) struct LogCommand {
    pub(super) operation: LogOperation,
    /// The message of an append.
    pub(super) message: Option<Box<dyn Message>>,
    pub(super) key: Option<MessageKey>,
}

impl From<LogOperation> for LogCommand {
    fn from(operation: LogOperation) -> Self {
        let message = None;
        let key = None;
        Self {
            operation,
            message,
            key,
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) enum LogReply {
    Appended(Appended),
    /// The number of messages that the command has requeued or dropped.
    Controlled(u64),
    Worked(WorkerReply),
}

pub(super) type LogOutput = Result<LogReply, LogRefusal>;

impl CommandCodec for LogCommand {
    type Command = Self;
    type Output = LogOutput;

    fn required_version(command: &Self) -> u32 {
        match command.operation {
            LogOperation::Append {
                required_version, ..
            } => required_version,
            LogOperation::Control(..) | LogOperation::Work(_) => 0,
        }
    }

    fn encode(command: &Self, out: &mut BytesMut) -> Result<(), EncodeError> {
        wire::encode_into(&command.operation, out)
            .expect("numbers and strings can always be encoded");
        out.extend(command.key.as_deref().into_iter().flat_map(key_prefix));
        let message = command.message.as_deref();
        message.map_or(Ok(()), |message| message.encode(out))
    }

    fn decode(output: &[u8]) -> Result<LogOutput, DecodeError> {
        wire::decode(output).map_err(|error| DecodeError::of::<LogReply>(&error))
    }
}

/// The state that a member shares with the handles on its node.
pub(super) struct LogShared {
    state: Mutex<LogState>,
    /// The id of the log, once this node has joined it.
    pub(super) group: OnceLock<GroupId>,
    /// The node's members of consumer groups, while there are any.
    pub(super) workers: Arc<WorkersSlot>,
    /// Changes with the sessions and the consumer groups, and ends with the member.
    pub(super) changed: watch::Sender<()>,
    /// The types against which the member checks the messages of its clients.
    pub(super) message_types: MessageTypes,
}

impl Default for LogShared {
    fn default() -> Self {
        Self {
            state: Mutex::default(),
            group: OnceLock::new(),
            workers: Arc::default(),
            changed: watch::Sender::new(()),
            message_types: MessageTypes::default(),
        }
    }
}

impl LogShared {
    /// Locks the applied state, which blocks the member.
    pub(super) fn state(&self) -> MutexGuard<'_, LogState> {
        // A panic stops the member, and only statistics are read afterwards.
        self.state.lock().ignore_poison()
    }

    /// Reports an id to the simulator. The caller of the append cannot do that, because it may
    /// never learn the outcome.
    fn report_id(&self, hash: IdHash, offset: u64, context: ApplyContext) {
        if observer::is_observed()
            && let Some(&log) = self.group.get()
        {
            observer::report(Event::IdAppended(IdAppend {
                id: MessageId { log, hash },
                offset,
                elapsed: context.elapsed,
                window: context.retention().duplicate_window,
            }));
        }
    }
}

#[derive(Default)]
pub(super) struct LogMachine {
    pub(super) shared: Arc<LogShared>,
    highest_required_version: u32,
}

impl LogMachine {
    fn execute(
        &mut self,
        operation: LogOperation,
        message: &[u8],
        context: ApplyContext,
    ) -> LogOutput {
        let mut state = self.shared.state();
        match operation {
            LogOperation::Append {
                required_version,
                id,
            } => {
                let hash = match &id {
                    Some(Deduplication::Id(hash)) => Some(*hash),
                    Some(Deduplication::Sequence(_)) | None => None,
                };
                let appended = state.append(id, message, context)?;
                if let Appended::New(offset) = appended {
                    if let Some(hash) = hash {
                        self.shared.report_id(hash, offset, context);
                    }
                    self.highest_required_version =
                        self.highest_required_version.max(required_version);
                }
                Ok(LogReply::Appended(appended))
            }
            LogOperation::Control(name, control) => state
                .control(name, control, context)
                .map(LogReply::Controlled),
            LogOperation::Work(command) => Ok(LogReply::Worked(state.work(command, context))),
        }
    }
}

impl Drop for LogMachine {
    fn drop(&mut self) {
        self.shared.changed.end(crate::groups::Stopped::Closed);
    }
}

impl ReplicatedState for LogMachine {
    fn signature(&self) -> UniqueId {
        UniqueId::from(LOG_KIND)
    }

    fn apply(
        &mut self,
        context: ApplyContext,
        commands: &mut dyn Iterator<Item = &[u8]>,
        outputs: &mut OutputsBuilder,
    ) {
        for mut bytes in commands {
            // Safety: a member of an earlier release cannot decode the operation, and refuses it.
            let is_known =
                |it: &LogOperation| it.release() <= context.release || mutant!(LogReleaseIgnored);
            let Some(operation) = wire::take(&mut bytes).ok().filter(is_known) else {
                push_refusal(outputs);
                continue;
            };
            let is_append = matches!(operation, LogOperation::Append { .. });
            let output = self.execute(operation, bytes, context);
            if !is_append {
                self.shared.changed.send_replace(());
            }
            push_output(outputs, |out| wire::encode_into(&output, out));
        }
    }

    fn on_timer(&mut self, context: ApplyContext, id: u64) {
        self.shared.state().on_timer(id, context);
        self.shared.changed.send_replace(());
    }

    fn charge_commands(&self, commands: &mut dyn Iterator<Item = &[u8]>, budget: &mut ApplyBudget) {
        // These commands are rare, and can affect all messages of a consumer group.
        let is_bulk = |mut command: &[u8]| {
            matches!(
                wire::take(&mut command),
                Ok(LogOperation::Control(
                    _,
                    LogControl::Delete
                        | LogControl::Move(_)
                        | LogControl::DiscardWaiting(_)
                        | LogControl::RequeueDeadLetters(_)
                        | LogControl::DropDeadLetters(_)
                ))
            )
        };
        for command in commands {
            if is_bulk(command) {
                return budget.exceed();
            }
        }
    }

    fn refers_to_events(&self) -> bool {
        true
    }

    fn adds_data(&self) -> fn(&[u8]) -> bool {
        // The copies of dead letters count as data, so that the reserve remains for the commands
        // with which an operator frees a full disk.
        if mutant!(DeadLetterUsesReserve) {
            return |mut command| {
                matches!(wire::take(&mut command), Ok(LogOperation::Append { .. }))
            };
        }
        |mut command| {
            matches!(
                wire::take(&mut command),
                Ok(LogOperation::Append { .. } | LogOperation::Control(_, LogControl::Store(_)))
            )
        }
    }

    fn needed_release(&self) -> fn(&[u8]) -> u16 {
        // Such operations consist of a name, so the leader need not decode large batches twice.
        |mut command| {
            if command.len() > 2 * NAME_LEN_MAX {
                return 0;
            }
            wire::take(&mut command).map_or(0, |it: LogOperation| it.release())
        }
    }

    fn is_canonical(&self) -> bool {
        true
    }

    fn highest_required_version(&self) -> u32 {
        self.highest_required_version
    }

    fn freeze(&self) -> Box<dyn FrozenState> {
        Box::new(LogSnapshot {
            highest_required_version: self.highest_required_version,
            state: self.shared.state().clone(),
        })
    }

    fn restore(&mut self, chunks: ChunkReader) -> Result<(), RestoreError> {
        let snapshot = LogSnapshot::decode(&chunks.read_to_end()?)?;
        *self.shared.state() = snapshot.state;
        self.shared.changed.send_replace(());
        self.highest_required_version = snapshot.highest_required_version;
        Ok(())
    }

    fn check_backup(&self, chunks: &[Bytes]) -> Result<u32, RestoreError> {
        Ok(LogSnapshot::decode(chunks)?.highest_required_version)
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct LogSnapshot {
    highest_required_version: u32,
    state: LogState,
}

impl LogSnapshot {
    fn decode(chunks: &[Bytes]) -> Result<Self, RestoreError> {
        wire::decode(&chunks.concat()).map_err(|error| RestoreError(error.to_string()))
    }
}

impl FrozenState for LogSnapshot {
    fn chunks(&self, len: usize) -> ChunkStream {
        let encoded = wire::encode(self).expect("numbers and names can always be encoded");
        let mut encoded = Bytes::from(encoded);
        Box::new(std::iter::from_fn(move || {
            let len = len.max(1).min(encoded.len());
            (len > 0).then(|| Some(encoded.split_to(len)))
        }))
    }
}

#[cfg(test)]
mod tests {
    use smalti_collections::log::{ConsumerSettings, ProducerSequence};

    use super::*;

    fn apply(log: &mut LogMachine, command: &[u8]) {
        let mut outputs = OutputsBuilder::default();
        log.apply(
            ApplyContext::default(),
            &mut [command].into_iter(),
            &mut outputs,
        );
        assert_eq!(outputs.len(), 1);
    }

    /// Appends a message that no type can decode.
    fn append(log: &mut LogMachine, sequence: u64, required_version: u32) {
        let producer = "shop".to_owned();
        let id = Some(Deduplication::Sequence(ProducerSequence {
            producer,
            sequence,
        }));
        let mut command = wire::encode(&LogOperation::Append {
            required_version,
            id,
        })
        .unwrap();
        command.push(0xc1);
        apply(log, &command);
    }

    #[test]
    fn malformed_duplicate_and_rejected_commands_have_no_effect() {
        let mut log = LogMachine::default();
        append(&mut log, 0, 1);
        assert_eq!(log.shared.state().next_sequence("shop"), 1);
        let before = log.freeze().to_chunks(4);
        append(&mut log, 0, 2);
        append(&mut log, 5, 2);
        for malformed in [&[][..], &[0], &[9, 9]] {
            apply(&mut log, malformed);
        }
        assert_eq!(log.freeze().to_chunks(4), before);
    }

    fn assert_only_copies_add_data((): ()) {
        let machine = LogMachine::default();
        let adds_data = |control| {
            let command = wire::encode(&LogOperation::Control("workers".into(), control)).unwrap();
            machine.adds_data()(&command)
        };
        assert!(adds_data(LogControl::Store(Vec::new())), "a copy adds data");
        assert!(!adds_data(LogControl::Acknowledge(Vec::new())));
    }

    #[test]
    fn a_full_disk_admits_acknowledgements_but_no_copies_of_dead_letters() {
        assert_only_copies_add_data(());
        smalti_base::assert_noticed(
            &[(
                smalti_base::Mutant::DeadLetterUsesReserve,
                assert_only_copies_add_data,
                "a copy adds data",
            )],
            |mutant| smalti_base::Mutant::enable_on_thread(Some(mutant)),
        );
    }

    fn assert_unsetting_needs_release_4((): ()) {
        let encode = |control| {
            let name = "w".repeat(NAME_LEN_MAX);
            wire::encode(&LogOperation::Control(name, control)).unwrap()
        };
        let mut log = LogMachine::default();
        let settings = ConsumerSettings {
            max_deliveries: Some(3),
            ..ConsumerSettings::default()
        };
        apply(&mut log, &encode(LogControl::Join(None, settings)));
        let before = log.freeze().to_chunks(4);
        let unset = encode(LogControl::UnsetMaxDeliveries);
        assert_eq!(log.needed_release()(&unset), 4);
        let mut has_effect = |release| {
            let mut context = ApplyContext::default();
            context.release = release;
            let mut commands = [&unset[..]].into_iter();
            log.apply(context, &mut commands, &mut OutputsBuilder::default());
            log.freeze().to_chunks(4) != before
        };
        assert!(!has_effect(3), "release 3 refuses the command");
        assert!(has_effect(4));
    }

    #[test]
    fn a_limit_is_unset_only_under_rules_that_all_members_know() {
        assert_unsetting_needs_release_4(());
        smalti_base::assert_noticed(
            &[(
                smalti_base::Mutant::LogReleaseIgnored,
                assert_unsetting_needs_release_4,
                "release 3 refuses the command",
            )],
            |mutant| smalti_base::Mutant::enable_on_thread(Some(mutant)),
        );
    }

    #[test]
    fn a_snapshot_replaces_the_required_version() {
        let mut log = LogMachine::default();
        append(&mut log, 0, 1);
        append(&mut log, 1, 0);
        let chunks = log.freeze().to_chunks(4).unwrap();
        assert_eq!(log.check_backup(&chunks), Ok(1));
        assert!(log.check_backup(&chunks[..1]).is_err());

        append(&mut log, 2, 2);
        assert_eq!(log.highest_required_version(), 2);
        log.restore(ChunkReader::new(&chunks)).unwrap();
        assert_eq!(log.highest_required_version(), 1);
        assert_eq!(log.freeze().to_chunks(4), Some(chunks));
    }
}
