//! A state machine of integer registers, whose histories can be checked for linearizability.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::time::Duration;
use smalti_base::wire::{decode, encode};

use super::record::{Effect, EffectLog, Recorded, digest_with};
use crate::application::{ApplyContext, ChunkStream, FrozenState, OutputsBuilder, ReplicatedState};
use crate::storage::{ChunkReader, RestoreError};

/// A command id that is unique across all runs of all nodes. The numbers of a client increase
/// monotonically.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CommandId {
    /// The client, which is one run of one node.
    pub client: u32,
    /// The client's sequence number, starting at 1.
    pub number: u32,
}

/// An operation on a register. Registers are initially 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Operation {
    /// Replaces the value.
    Put(u64),
    /// Compare-and-swap: sets the second value if the register holds the first.
    Swap(u64, u64),
    /// Hashes the argument into the value, so that the result depends on the order of all appends.
    Append(u64),
    /// Adds to the value, wrapping on overflow.
    Add(u64),
}

impl Operation {
    /// Returns the result of applying the operation to `value`.
    #[must_use]
    pub fn apply_to(self, value: u64) -> u64 {
        match self {
            Self::Put(new) => new,
            Self::Swap(expected, new) if expected == value => new,
            Self::Swap(..) => value,
            Self::Append(item) => digest_with(value, &[&item.to_le_bytes()]),
            Self::Add(summand) => value.wrapping_add(summand),
        }
    }
}

/// A command for [`Registers`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Command {
    /// The unique id.
    pub id: CommandId,
    /// The register.
    pub key: u8,
    /// The operation on the register.
    pub operation: Operation,
}

impl Command {
    /// Encodes the command for submission to the group.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let bytes = encode(self).expect("numbers can always be encoded");
        Bytes::from(bytes)
    }

    /// Decodes a command, or returns `None` if the bytes are invalid.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        decode(bytes).ok()
    }
}

/// Decodes the output of a command, which is the register's previous value.
#[must_use]
pub fn value_of(output: &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(output.try_into().ok()?))
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Contents {
    values: BTreeMap<u8, u64>,
    /// The number of each client's last command.
    clients: BTreeMap<u32, u32>,
    /// The digest of all applied commands and their indexes.
    digest: u64,
}

/// The options of [`Registers`], which are the same on all members of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegisterOptions {
    /// Whether all commands come from correct clients, which send each command once and in order.
    /// If not, invalid and repeated commands are ignored.
    pub is_honest: bool,
    /// Whether members with the same state produce identical snapshots.
    pub is_canonical: bool,
    /// The maximum size of a snapshot chunk in bytes.
    pub chunk_len: usize,
    /// Whether each command emits an event, and sets a timer that changes the state's digest.
    pub has_effects: bool,
}

/// A set of integer registers. The output of a command is the register's previous value.
#[derive(Clone, Debug)]
pub struct Registers {
    contents: Arc<Contents>,
    rules: RegisterOptions,
    record: EffectLog,
}

impl Registers {
    /// Creates registers that all hold 0.
    #[must_use]
    pub fn new(rules: RegisterOptions) -> Self {
        Self {
            contents: Arc::default(),
            rules,
            record: EffectLog::default(),
        }
    }

    /// Returns the value of a register.
    #[must_use]
    pub fn value(&self, key: u8) -> u64 {
        self.contents.values.get(&key).copied().unwrap_or_default()
    }

    /// Returns the values of all registers that were ever written.
    #[must_use]
    pub fn values(&self) -> &BTreeMap<u8, u64> {
        &self.contents.values
    }

    /// Returns the number of each client's last applied command.
    #[must_use]
    pub fn clients(&self) -> &BTreeMap<u32, u32> {
        &self.contents.clients
    }

    fn has_applied(&self, id: CommandId) -> bool {
        self.contents.clients.get(&id.client) >= Some(&id.number)
    }

    fn apply_one(&mut self, context: ApplyContext, bytes: &[u8]) -> Bytes {
        let command = Command::decode(bytes);
        let Some(command) = command.filter(|it| self.rules.is_honest || !self.has_applied(it.id))
        else {
            assert!(!self.rules.is_honest, "{bytes:?} is not a valid command");
            return Bytes::new();
        };
        let is_known = self.has_applied(command.id);
        let contents = Arc::make_mut(&mut self.contents);
        let CommandId { client, number } = command.id;
        contents.clients.insert(client, number);
        let value = contents.values.entry(command.key).or_default();
        let before = value.to_le_bytes();
        *value = command.operation.apply_to(*value);
        let index_bytes = context.index.0.to_le_bytes();
        contents.digest = digest_with(contents.digest, &[&index_bytes, bytes]);
        if self.rules.has_effects {
            context.emit(&(client, number)).expect("the event is small");
            let delay = Duration::from_millis(u64::from(number % 8) * 40);
            let set = context.set_timer(command.key.into(), delay);
            set.expect("there is one timer for each register");
        }
        let output = Bytes::copy_from_slice(&before);
        let effect = Effect {
            index: context.index,
            command: Bytes::copy_from_slice(bytes),
            output: output.clone(),
        };
        self.record.applied(effect, is_known);
        output
    }
}

impl ReplicatedState for Registers {
    fn apply(
        &mut self,
        context: ApplyContext,
        commands: &mut dyn Iterator<Item = &[u8]>,
        outputs: &mut OutputsBuilder,
    ) {
        for command in commands {
            outputs.push(&self.apply_one(context, command));
        }
    }

    fn on_timer(&mut self, context: ApplyContext, id: u64) {
        let contents = Arc::make_mut(&mut self.contents);
        let fired = [context.index.0, id].map(u64::to_le_bytes);
        contents.digest = digest_with(contents.digest, &[fired.as_flattened()]);
        context.emit(&id).expect("the event is small");
    }

    fn freeze(&self) -> Box<dyn FrozenState> {
        Box::new(FrozenRegisters {
            contents: self.contents.clone(),
            chunk_len: self.rules.chunk_len,
        })
    }

    fn restore(&mut self, chunks: ChunkReader) -> Result<(), RestoreError> {
        let chunks = chunks.read_to_end()?;
        let contents = decode(&chunks.concat());
        self.contents = Arc::new(contents.map_err(|error| RestoreError(error.to_string()))?);
        Ok(())
    }

    fn is_canonical(&self) -> bool {
        self.rules.is_canonical
    }
}

impl Recorded for Registers {
    fn effects(&self) -> &[Effect] {
        self.record.effects()
    }

    fn digest(&self) -> u64 {
        self.contents.digest
    }

    fn has(&self, command: &[u8]) -> bool {
        Command::decode(command).is_some_and(|command| self.has_applied(command.id))
    }
}

/// A frozen copy of [`Registers`].
#[derive(Clone, Debug)]
struct FrozenRegisters {
    contents: Arc<Contents>,
    chunk_len: usize,
}

impl FrozenState for FrozenRegisters {
    fn chunks(&self, len: usize) -> ChunkStream {
        let bytes = encode(&*self.contents).expect("maps can always be encoded");
        let len = len.min(self.chunk_len).max(1);
        let chunks: Vec<_> = bytes.chunks(len).map(Bytes::copy_from_slice).collect();
        Box::new(chunks.into_iter().map(Some))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Index, Term};

    const RULES: RegisterOptions = RegisterOptions {
        is_honest: true,
        is_canonical: true,
        chunk_len: 8,
        has_effects: false,
    };

    fn apply(registers: &mut Registers, index: u64, number: u32, operation: Operation) -> u64 {
        let id = CommandId { client: 3, number };
        let command = Command {
            id,
            key: 1,
            operation,
        };
        let context = ApplyContext {
            index: Index(index),
            term: Term(1),
            ..ApplyContext::default()
        };
        let output = registers.apply_one(context, &command.encode());
        value_of(&output).unwrap_or(u64::MAX)
    }

    #[test]
    fn output_is_previous_value() {
        let mut registers = Registers::new(RULES);
        assert_eq!(apply(&mut registers, 2, 1, Operation::Put(5)), 0);
        assert_eq!(apply(&mut registers, 3, 2, Operation::Swap(4, 9)), 5);
        assert_eq!(apply(&mut registers, 4, 3, Operation::Swap(5, 9)), 5);
        assert_eq!(apply(&mut registers, 5, 4, Operation::Add(2)), 9);
        assert_eq!(registers.value(1), 11);
        assert_eq!(registers.effects().len(), 4);
    }

    #[test]
    fn snapshot_restores_same_state() {
        let mut registers = Registers::new(RULES);
        apply(&mut registers, 2, 1, Operation::Append(5));
        let chunks = registers.freeze().to_chunks(1_000).unwrap();
        assert!(chunks.len() > 1);
        apply(&mut registers, 3, 2, Operation::Append(6));
        let mut other = Registers::new(RULES);
        other.restore(ChunkReader::new(&chunks)).unwrap();
        assert_ne!(other.digest(), registers.digest());
        apply(&mut other, 3, 2, Operation::Append(6));
        assert_eq!(other.digest(), registers.digest());
        assert!(other.restore(ChunkReader::new(&chunks[1..])).is_err());
    }

    #[test]
    #[should_panic(expected = "is applied a second time")]
    fn detects_command_applied_twice() {
        let mut registers = Registers::new(RULES);
        apply(&mut registers, 2, 1, Operation::Put(5));
        apply(&mut registers, 3, 1, Operation::Put(5));
    }

    #[test]
    fn repeated_command_is_ignored_with_dishonest_clients() {
        let mut registers = Registers::new(RegisterOptions {
            is_honest: false,
            ..RULES
        });
        assert_eq!(apply(&mut registers, 2, 1, Operation::Put(5)), 0);
        assert_eq!(apply(&mut registers, 3, 1, Operation::Put(6)), u64::MAX);
        assert_eq!(registers.value(1), 5);
    }
}
