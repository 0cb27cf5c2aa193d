//! The replicated state of a log, and the encoding of its commands.
//!
//! Members store each message as the bytes of its producer, and never decode it. A member with
//! another message type therefore neither stops at a message nor erases its unknown fields.

use bytes::{Bytes, BytesMut};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smalti_base::id::UniqueId;
use smalti_base::value::{self, DecodeError, EncodeError};
use smalti_base::wire;
use smalti_collections::log::{
    Appended, Claimed, LogControl, LogRefusal, LogState, ProducerSequence,
};
use smalti_consensus::{
    ApplyContext, ChunkReader, ChunkStream, FrozenState, OutputsBuilder, ReplicatedState,
    RestoreError,
};

use crate::collections::LOG_KIND;
use crate::groups::{CommandCodec, ConsensusConfig, push_output, push_refusal};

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
pub(super) enum LogOperation {
    /// Appends the rest of the command as a message.
    Append {
        required_version: u32,
        id: Option<ProducerSequence>,
    },
    Control(String, LogControl),
}

/// A command on the node that submits it.
pub(super) struct LogCommand {
    pub(super) operation: LogOperation,
    /// The message of an append.
    pub(super) message: Option<Box<dyn Message>>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum LogReply {
    Appended(Appended),
    Claimed(Vec<Claimed>),
    /// The consumer group has skipped this many messages instead of delivering any.
    Missed(u64),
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
            LogOperation::Control(..) => 0,
        }
    }

    fn encode(command: &Self, out: &mut BytesMut) -> Result<(), EncodeError> {
        wire::encode_into(&command.operation, out)
            .expect("numbers and strings can always be encoded");
        let message = command.message.as_deref();
        message.map_or(Ok(()), |message| message.encode(out))
    }

    fn decode(output: &[u8]) -> Result<LogOutput, DecodeError> {
        wire::decode(output).map_err(|error| DecodeError::of::<LogReply>(&error))
    }
}

pub(super) struct LogMachine {
    pub(super) state: LogState,
    highest_required_version: u32,
    config: ConsensusConfig,
}

impl LogMachine {
    pub(super) fn new(config: ConsensusConfig) -> Self {
        Self {
            state: LogState::default(),
            highest_required_version: 0,
            config,
        }
    }

    fn execute(
        &mut self,
        operation: LogOperation,
        message: &[u8],
        context: ApplyContext,
    ) -> LogOutput {
        match operation {
            LogOperation::Append {
                required_version,
                id,
            } => {
                let emit = || {
                    context
                        .emit_encoded(message)
                        .map_err(|_| LogRefusal::TooLarge)
                };
                let appended = match id {
                    Some(id) => self.state.append_once(&self.config, id, &emit)?,
                    None => Appended::New(emit()?),
                };
                if matches!(appended, Appended::New(_)) {
                    self.require(required_version);
                }
                Ok(LogReply::Appended(appended))
            }
            LogOperation::Control(name, control) => {
                if matches!(control, LogControl::Claim(..))
                    && let missed @ 1.. = self.state.skip_missing(&name, context)
                {
                    return Ok(LogReply::Missed(missed));
                }
                let claimed = self.state.control(&self.config, (name, control), context)?;
                Ok(LogReply::Claimed(claimed))
            }
        }
    }

    fn require(&mut self, version: u32) {
        self.highest_required_version = self.highest_required_version.max(version);
    }
}

impl crate::groups::BackupInfo {
    /// Returns whether this is the backup of a [`Log`](super::Log).
    #[must_use]
    pub fn is_log(&self) -> bool {
        self.machine == UniqueId::from(LOG_KIND)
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
            let Ok(operation) = wire::take(&mut bytes) else {
                push_refusal(outputs);
                continue;
            };
            let output = self.execute(operation, bytes, context);
            push_output(outputs, |out| wire::encode_into(&output, out));
        }
    }

    fn on_timer(&mut self, context: ApplyContext, id: u64) {
        self.state.on_timer(id, context);
    }

    fn refers_to_events(&self) -> bool {
        true
    }

    fn adds_data(&self) -> fn(&[u8]) -> bool {
        |mut command| matches!(wire::take(&mut command), Ok(LogOperation::Append { .. }))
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
            state: self.state.clone(),
        })
    }

    fn restore(&mut self, chunks: ChunkReader) -> Result<(), RestoreError> {
        let snapshot = LogSnapshot::decode(&chunks.read_to_end()?)?;
        self.state = snapshot.state;
        self.highest_required_version = snapshot.highest_required_version;
        Ok(())
    }

    fn check_backup(&self, chunks: &[Bytes]) -> Result<u32, RestoreError> {
        Ok(LogSnapshot::decode(chunks)?.highest_required_version)
    }
}

#[derive(Serialize, Deserialize)]
struct LogSnapshot {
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
        let id = Some(ProducerSequence { producer, sequence });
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
        let mut log = LogMachine::new(ConsensusConfig::default());
        append(&mut log, 0, 1);
        assert_eq!(log.state.next_sequence("shop"), 1);
        let before = log.freeze().to_chunks(4);
        append(&mut log, 0, 2);
        append(&mut log, 5, 2);
        for malformed in [&[][..], &[0], &[9, 9]] {
            apply(&mut log, malformed);
        }
        assert_eq!(log.freeze().to_chunks(4), before);
    }

    #[test]
    fn a_snapshot_replaces_the_required_version() {
        let mut log = LogMachine::new(ConsensusConfig::default());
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
