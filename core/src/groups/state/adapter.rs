//! Adapts an application's [`StateMachine`] to [`ReplicatedState`], and enforces its versions.
//!
//! Each command starts with a [`Versions`] header, and the first chunk of a snapshot is such a
//! header. A member that cannot read all of a command or snapshot stops, because other members may
//! have applied the parts that it would ignore.

use std::sync::Mutex;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use smalti_base::id::UniqueId;
use smalti_base::sync::IgnorePoison;
use smalti_base::value::{self, DecodeError, EncodeError};
use smalti_base::wire::WireDecodeError;
use smalti_base::{mutant, wire};
use smalti_consensus::application::{
    ApplyContext, ChunkStream, Fingerprinter, FrozenState, OutputsBuilder, ReplicatedState,
    StateRefusal, TestDecoder, VersionLimit,
};
use smalti_consensus::config::Config;
use smalti_consensus::ids::{Position, Version};
use smalti_consensus::storage::{ChunkReader, RestoreError};

use super::codec::{CommandCodec, CommandRefusal, push_output, push_refusal};
use super::guarded::entry_of;
use super::machine::{Snapshot, StateMachine};
use crate::groups::error::Stopped;

/// The application versions of a command or a snapshot.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Versions {
    /// The version that has encoded the data.
    writer: u32,
    /// The lowest version that may use the data.
    required: u32,
}

impl Versions {
    fn write(self, out: &mut BytesMut) {
        wire::encode_into(&self, out).expect("numbers can always be encoded");
    }

    /// Returns the version that an encoded command requires.
    pub(in crate::groups) fn required_by(mut command: &[u8]) -> Result<u32, WireDecodeError> {
        wire::take(&mut command).map(|versions: Self| versions.required)
    }

    /// Removes the header from a snapshot.
    fn of_snapshot(chunks: &mut ChunkReader) -> Result<Self, RestoreError> {
        let header = chunks.next().transpose()?.unwrap_or_default();
        wire::decode(&header).map_err(|error| RestoreError(format!("invalid header: {error}")))
    }

    /// Checks that a member with the version `supported` may use the data.
    ///
    /// Safety: an older member may be able to decode the data, but lacks the behaviour that the
    /// application has enabled for the required version, so its state would diverge.
    fn check(self, supported: u32, config: &Config) -> Result<(), StateRefusal> {
        if self.required <= supported || mutant!(config, RequiredVersionIgnored) {
            return Ok(());
        }
        Err(StateRefusal::Version {
            required: self.required,
            supported,
        })
    }
}

/// Returns the chunks of an application's snapshot without the header.
pub(in crate::groups) fn state_of(chunks: &[Bytes]) -> &[Bytes] {
    chunks.get(1..).unwrap_or_default()
}

/// The result of decoding a command.
enum Decoded<C> {
    Command {
        command: C,
        required: u32,
    },
    /// No member can decode the command.
    Malformed,
    /// This member cannot apply the command, but others may.
    Refused(StateRefusal),
}

/// An application's state machine. This type is compiled once per state machine type.
pub(in crate::groups) struct Adapter<M> {
    pub(in crate::groups) machine: M,
    config: Config,
    pub(super) highest_required: u32,
    refusal: Option<StateRefusal>,
}

impl<M: StateMachine> Adapter<M> {
    pub(in crate::groups) const fn new(machine: M, config: Config) -> Self {
        Self {
            machine,
            config,
            highest_required: 0,
            refusal: None,
        }
    }

    fn decode_command(mut bytes: &[u8], entry: Position, config: &Config) -> Decoded<M::Command> {
        let Ok(versions) = wire::take::<Versions>(&mut bytes) else {
            return Decoded::Malformed;
        };
        if let Err(refusal) = versions.check(M::VERSION, config) {
            return Decoded::Refused(refusal);
        }
        // Safety: serde ignores unknown fields, so this member could apply a different command than
        // its writer. Only a later version may ignore a field, because it has removed that field.
        let decoded = if versions.writer < M::VERSION || mutant!(config, LossyCommandApplied) {
            value::decode(bytes)
        } else {
            value::decode_lossless(bytes)
        };
        match decoded {
            Ok(command) => Decoded::Command {
                command,
                required: versions.required,
            },
            Err(_) if !value::is_well_formed(bytes) => Decoded::Malformed,
            Err(error) => Decoded::Refused(StateRefusal::Command(entry, error)),
        }
    }

    /// Checks that the members, which have these `versions`, can apply a command.
    pub(in crate::groups) fn check(
        command: &[u8],
        versions: VersionLimit,
    ) -> Result<(), CommandRefusal> {
        let reason = match Self::decode_command(command, Position::ZERO, &Config::default()) {
            // Safety: this member ignores the unknown fields of an older writer, but a member with
            // the writer's version stops at them.
            Decoded::Command { .. } if versions.check(M::VERSION).is_err() => {
                let mut body = command;
                let header = wire::take::<Versions>(&mut body);
                let is_lossless =
                    header.is_ok() && value::decode_lossless::<M::Command>(body).is_ok();
                return is_lossless.then_some(()).ok_or(CommandRefusal::Lossy);
            }
            Decoded::Command { .. } => return Ok(()),
            Decoded::Malformed => "the command is malformed".to_owned(),
            Decoded::Refused(StateRefusal::Command(_, error)) => {
                format!("the members cannot decode it: {error}")
            }
            Decoded::Refused(refusal) => Stopped::from(refusal).to_string(),
        };
        Err(CommandRefusal::Invalid(reason))
    }

    /// Decodes a snapshot or a backup, and returns it with the version that it requires.
    fn decode_snapshot(&self, mut chunks: ChunkReader) -> Result<(M::Snapshot, u32), RestoreError> {
        let versions = Versions::of_snapshot(&mut chunks)?;
        let supported = versions.check(M::VERSION, &self.config);
        supported.map_err(|refusal| RestoreError(Stopped::from(refusal).to_string()))?;
        let snapshot = M::Snapshot::from_chunks(chunks.clone())?;
        // Safety: serde ignores unknown fields, so this member would drop the state in a field that
        // a later release has added or renamed. As for commands, only a later version may do that.
        if versions.writer >= M::VERSION && !mutant!(&self.config, LossySnapshotRestored) {
            snapshot.check_lossless(chunks.clone())?;
        }
        // A decoder that ignores a read error returns an incomplete state, which must not be used.
        chunks.check()?;
        Ok((snapshot, versions.required))
    }
}

impl<M: StateMachine> CommandCodec for Adapter<M> {
    type Command = M::Command;
    type Output = M::Output;

    fn required_version(command: &M::Command) -> u32 {
        // `encode` reports a higher number as a mistake of the application.
        M::required_version(command).min(M::VERSION)
    }

    fn encode(command: &M::Command, out: &mut BytesMut) -> Result<(), EncodeError> {
        let versions = Versions {
            writer: M::VERSION,
            required: M::required_version(command),
        };
        if versions.required > versions.writer {
            let reason = "`StateMachine::required_version` exceeds `StateMachine::VERSION`";
            return Err(EncodeError::of::<M::Command>(&reason));
        }
        versions.write(out);
        // A command that fails the members' checks would stop all of them.
        value::encode_readable(command, out).map(drop)
    }

    fn decode(output: &[u8]) -> Result<M::Output, DecodeError> {
        value::decode(output)
    }
}

impl<M: StateMachine> ReplicatedState for Adapter<M> {
    /// Applies each run of commands that require the same version as one batch.
    fn apply(
        &mut self,
        mut context: ApplyContext,
        commands: &mut dyn Iterator<Item = &[u8]>,
        outputs: &mut OutputsBuilder,
    ) {
        let entry = entry_of(context);
        let mut commands = commands.map(|bytes| Self::decode_command(bytes, entry, &self.config));
        let mut next = None;
        while let Some(decoded) = next.take().or_else(|| commands.next()) {
            let (first, version) = match decoded {
                Decoded::Command { command, required } => (command, required),
                Decoded::Malformed => {
                    push_refusal(outputs);
                    continue;
                }
                Decoded::Refused(refusal) => {
                    self.refusal = Some(refusal);
                    return;
                }
            };
            self.highest_required = self.highest_required.max(version);
            context.required_version = version;
            context.highest_required_version = self.highest_required;
            let mut expected_outputs = outputs.len() + 1;
            let mut are_all_taken = false;
            let others = std::iter::from_fn(|| match commands.next() {
                Some(Decoded::Command { command, required }) if required == version => {
                    expected_outputs += 1;
                    Some(command)
                }
                other => {
                    next = other;
                    are_all_taken = true;
                    None
                }
            });
            let batch = std::iter::once(first).chain(others.fuse());
            self.machine.apply_batch(batch, context, |output| {
                push_output(outputs, |out| value::encode(&output, out));
            });
            // Without these checks, a command could get no output, or the output of another
            // command.
            assert!(are_all_taken, "`apply_batch` must take all commands");
            assert_eq!(
                outputs.len(),
                expected_outputs,
                "`apply_batch` must give one output for each command"
            );
        }
    }

    fn on_timer(&mut self, mut context: ApplyContext, id: u64) {
        context.required_version = self.highest_required;
        context.highest_required_version = self.highest_required;
        self.machine.on_timer(id, context);
    }

    fn freeze(&self) -> Box<dyn FrozenState> {
        let versions = Versions {
            writer: M::VERSION,
            required: self.highest_required,
        };
        let mut header = BytesMut::new();
        versions.write(&mut header);
        Box::new(ApplicationSnapshot {
            header: header.freeze(),
            state: Mutex::new(self.machine.snapshot()),
        })
    }

    fn restore(&mut self, chunks: ChunkReader) -> Result<(), RestoreError> {
        let (snapshot, required) = self.decode_snapshot(chunks)?;
        self.machine.restore(snapshot);
        self.highest_required = required;
        Ok(())
    }

    fn restore_backup(&mut self, _: ApplyContext, chunks: &[Bytes]) -> Result<(), RestoreError> {
        let (backup, required) = self.decode_snapshot(ChunkReader::new(chunks))?;
        self.machine.restore_backup(backup);
        // The state machine may retain parts of its current state.
        self.highest_required = self.highest_required.max(required);
        Ok(())
    }

    fn check_backup(&self, chunks: &[Bytes]) -> Result<u32, RestoreError> {
        let (_, required) = self.decode_snapshot(ChunkReader::new(chunks))?;
        Ok(required)
    }

    fn adds_data(&self) -> fn(&[u8]) -> bool {
        |mut bytes| {
            let command = wire::take::<Versions>(&mut bytes).ok();
            let command = command.and_then(|_| value::decode(bytes).ok());
            command.is_none_or(|command| M::adds_data(&command))
        }
    }

    fn encoding_version(&self) -> u32 {
        M::VERSION
    }

    fn highest_required_version(&self) -> u32 {
        self.highest_required
    }

    fn signature(&self) -> UniqueId {
        self.machine.signature()
    }

    fn is_canonical(&self) -> bool {
        M::Snapshot::CANONICAL
    }

    fn size_hint(&self) -> usize {
        self.machine.size_hint()
    }

    fn publish(&self, version: Option<Version>) {
        self.machine.publish(version);
    }

    fn refusal(&self) -> Option<StateRefusal> {
        let own = || self.machine.refusal().map(StateRefusal::State);
        self.refusal.clone().or_else(own)
    }
}

struct ApplicationSnapshot<S> {
    header: Bytes,
    /// The mutex lets a blocking thread share a snapshot that is not `Sync`.
    state: Mutex<S>,
}

impl<S: Snapshot> FrozenState for ApplicationSnapshot<S> {
    fn chunks(&self, len: usize) -> ChunkStream {
        let state = self.state.lock().ignore_poison().chunks(len);
        let header = std::iter::once(self.header.clone());
        Box::new(header.chain(state).map(Some))
    }

    fn test_decoder(&self) -> Option<TestDecoder> {
        S::TEST_DECODE.then_some(|chunks| {
            let state = ChunkReader::new(state_of(chunks));
            S::from_chunks(state.clone())?.check_lossless(state)
        })
    }

    /// `state_fingerprint` would report every `HashSet`, which is encoded like a `Vec`.
    fn fingerprinter(&self) -> Option<Fingerprinter> {
        S::IS_VALUE.then_some(|chunks| value::event_fingerprint(&state_of(chunks).concat()))
    }
}
