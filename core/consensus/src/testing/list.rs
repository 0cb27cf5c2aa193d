//! An application state machine that stores its commands.

use bytes::Bytes;
use smalti_base::id::UniqueId;

use super::record::{Effect, EffectLog, Recorded, digest_with};
use super::{ApplyContext, FrozenState, ReplicatedState, RestoreError};
use crate::{ChunkReader, OutputsBuilder};

/// A state machine that stores all commands in order.
///
/// The output of a command is its 1-based position as a decimal string. Commands must be unique.
#[derive(Clone, Debug, Default)]
pub struct List {
    commands: Vec<Bytes>,
    digest: u64,
    record: EffectLog,
    signature: [u8; 32],
}

impl List {
    /// Sets a different signature, to simulate an application whose commands have another meaning.
    #[must_use]
    pub const fn with_signature(mut self, name: u8) -> Self {
        self.signature = [name; 32];
        self
    }

    /// Returns the commands in the state.
    #[must_use]
    pub fn commands(&self) -> &[Bytes] {
        &self.commands
    }
}

impl ReplicatedState for List {
    fn signature(&self) -> UniqueId {
        UniqueId::from_bytes(self.signature)
    }

    fn apply(
        &mut self,
        context: ApplyContext,
        commands: &mut dyn Iterator<Item = &[u8]>,
        outputs: &mut OutputsBuilder,
    ) {
        for command in commands {
            let is_known = self.has(command);
            let command = Bytes::copy_from_slice(command);
            self.digest = digest_with(self.digest, &[&command]);
            self.commands.push(command.clone());
            let output = Bytes::from(self.commands.len().to_string());
            outputs.push(&output);
            let effect = Effect {
                index: context.index,
                command,
                output,
            };
            self.record.applied(effect, is_known);
        }
    }

    fn freeze(&self) -> Box<dyn FrozenState> {
        Box::new(FrozenList(self.commands.clone()))
    }

    fn restore(&mut self, chunks: ChunkReader) -> Result<(), RestoreError> {
        let chunks = chunks.read_to_end()?;
        self.commands = chunks.to_vec();
        let digests = chunks.iter();
        self.digest = digests.fold(0, |digest, command| digest_with(digest, &[command]));
        Ok(())
    }

    fn is_canonical(&self) -> bool {
        true
    }
}

impl Recorded for List {
    fn effects(&self) -> &[Effect] {
        self.record.effects()
    }

    fn digest(&self) -> u64 {
        self.digest
    }

    fn has(&self, command: &[u8]) -> bool {
        self.commands.iter().any(|known| known == command)
    }
}

/// A frozen copy of a [`List`], with one chunk per command.
#[derive(Clone, Debug)]
struct FrozenList(Vec<Bytes>);

impl FrozenState for FrozenList {
    fn chunks(&self, _: usize) -> Option<Vec<Bytes>> {
        Some(self.0.clone())
    }
}
