//! An application state machine that stores its commands.

use bytes::Bytes;
use smalti_base::id::UniqueId;
use smalti_base::time::Duration;

use super::record::{Effect, EffectLog, Recorded, digest_with};
use crate::application::{ApplyContext, ChunkStream, FrozenState, OutputsBuilder, ReplicatedState};
use crate::storage::{ChunkReader, RestoreError};

/// A state machine that stores all commands in order.
///
/// The output of a command is its 1-based position as a decimal string. Commands must be unique.
/// A command that starts with `emit` is also emitted as an event. One that starts with `timer` sets
/// a timer of one second, which emits its id.
#[derive(Clone, Debug, Default)]
pub struct List {
    commands: Vec<Bytes>,
    digest: u64,
    record: EffectLog,
    signature: [u8; 32],
    /// The number of events that each command emits, minus one.
    extra_events: i8,
}

impl List {
    /// Sets a different signature, to simulate an application whose commands have another meaning.
    #[must_use]
    pub const fn with_signature(mut self, name: u8) -> Self {
        self.signature = [name; 32];
        self
    }

    /// Changes the number of events that a command emits, to simulate a faulty upgrade.
    #[must_use]
    pub const fn with_events_per_command(mut self, count: i8) -> Self {
        self.extra_events = count - 1;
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
            if command.starts_with(b"emit") {
                let event = String::from_utf8_lossy(&command).into_owned();
                for _ in 0..=self.extra_events {
                    context.emit(&event).expect("the event is small");
                }
            } else if command.starts_with(b"timer") {
                let id = self.commands.len() as u64;
                let set = context.set_timer(id, Duration::from_secs(1));
                set.expect("a test sets few timers");
            }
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

    fn on_timer(&mut self, context: ApplyContext, id: u64) {
        context
            .emit(&format!("fired-{id}"))
            .expect("the event is small");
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
    fn chunks(&self, _: usize) -> ChunkStream {
        Box::new(self.0.clone().into_iter().map(Some))
    }
}
