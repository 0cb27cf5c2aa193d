//! A state machine of a few numbers, of which histories can be judged.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::wire::{decode, encode};

use super::record::{Effect, Record, Recorded, digest_with};
use super::{ApplyContext, FrozenState, RestoreError, StateMachine};

/// Names a command over all runs of all nodes. The numbers of one client only grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CommandId {
    /// One run of one node.
    pub client: u32,
    /// Its commands, from 1.
    pub number: u32,
}

/// What is done with a register, which holds 0 at first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Operation {
    /// Replaces the value.
    Put(u64),
    /// Replaces the value where it is the first.
    Swap(u64, u64),
    /// Makes a value of the present one and another, such that the order of all those that were
    /// appended can be told from it.
    Append(u64),
    /// Adds.
    Add(u64),
}

impl Operation {
    /// The value that `value` becomes.
    #[must_use]
    pub fn of(self, value: u64) -> u64 {
        match self {
            Self::Put(new) => new,
            Self::Swap(expected, new) if expected == value => new,
            Self::Swap(..) => value,
            Self::Append(item) => digest_with(value, &[&item.to_le_bytes()]),
            Self::Add(summand) => value.wrapping_add(summand),
        }
    }
}

/// A command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Command {
    /// Its name.
    pub id: CommandId,
    /// The register.
    pub key: u8,
    /// What is done with it.
    pub operation: Operation,
}

impl Command {
    /// As the group is given it.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let bytes = encode(self).expect("numbers can always be encoded");
        Bytes::from(bytes)
    }

    /// The command that these bytes are, if they are one.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        decode(bytes).ok()
    }
}

/// The value that the output of a command holds: the one before it.
#[must_use]
pub fn value_of(output: &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(output.try_into().ok()?))
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Contents {
    values: BTreeMap<u8, u64>,
    /// The last command of each client.
    clients: BTreeMap<u32, u32>,
    /// Of all that was applied, and where.
    digest: u64,
}

/// What the registers of all members of a group have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules {
    /// All commands are those of clients that keep to the rules: each is sent once, and comes in its order. Else what is
    /// no command, or comes again, changes nothing.
    pub is_honest: bool,
    /// Members with the same state have the same snapshot.
    pub is_canonical: bool,
    /// The bytes of a chunk of a snapshot, at most.
    pub chunk_len: usize,
}

/// The registers. The output of a command is the value before it.
#[derive(Clone, Debug)]
pub struct Registers {
    contents: Arc<Contents>,
    rules: Rules,
    record: Record,
}

impl Registers {
    /// All registers hold 0.
    #[must_use]
    pub fn new(rules: Rules) -> Self {
        Self {
            contents: Arc::default(),
            rules,
            record: Record::default(),
        }
    }

    /// What a register holds.
    #[must_use]
    pub fn value(&self, key: u8) -> u64 {
        self.contents.values.get(&key).copied().unwrap_or_default()
    }

    /// The values of all registers that were ever written.
    #[must_use]
    pub fn values(&self) -> &BTreeMap<u8, u64> {
        &self.contents.values
    }

    /// The last command of each client that the state is made of.
    #[must_use]
    pub fn clients(&self) -> &BTreeMap<u32, u32> {
        &self.contents.clients
    }

    fn has_applied(&self, id: CommandId) -> bool {
        self.contents.clients.get(&id.client) >= Some(&id.number)
    }
}

impl StateMachine for Registers {
    type Frozen = FrozenRegisters;

    fn apply(&mut self, context: ApplyContext, bytes: &[u8]) -> Bytes {
        let command = Command::decode(bytes);
        let Some(command) = command.filter(|it| self.rules.is_honest || !self.has_applied(it.id))
        else {
            assert!(!self.rules.is_honest, "{bytes:?} is no command");
            return Bytes::new();
        };
        let is_known = self.has_applied(command.id);
        let contents = Arc::make_mut(&mut self.contents);
        let CommandId { client, number } = command.id;
        contents.clients.insert(client, number);
        let value = contents.values.entry(command.key).or_default();
        let before = value.to_le_bytes();
        *value = command.operation.of(*value);
        let place = context.index.0.to_le_bytes();
        contents.digest = digest_with(contents.digest, &[&place, bytes]);
        let output = Bytes::copy_from_slice(&before);
        let effect = Effect {
            index: context.index,
            command: Bytes::copy_from_slice(bytes),
            output: output.clone(),
        };
        self.record.applied(effect, is_known);
        output
    }

    fn freeze(&self) -> FrozenRegisters {
        FrozenRegisters {
            contents: self.contents.clone(),
            chunk_len: self.rules.chunk_len,
        }
    }

    fn restore(&mut self, chunks: &[Bytes]) -> Result<(), RestoreError> {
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

/// The registers at one moment.
#[derive(Clone, Debug)]
pub struct FrozenRegisters {
    contents: Arc<Contents>,
    chunk_len: usize,
}

impl FrozenState for FrozenRegisters {
    fn chunks(&self, len: usize) -> Option<Vec<Bytes>> {
        let bytes = encode(&*self.contents).expect("maps can always be encoded");
        let len = len.min(self.chunk_len).max(1);
        Some(bytes.chunks(len).map(Bytes::copy_from_slice).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Index, Term};
    use super::*;

    const RULES: Rules = Rules {
        is_honest: true,
        is_canonical: true,
        chunk_len: 8,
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
        let output = registers.apply(context, &command.encode());
        value_of(&output).unwrap_or(u64::MAX)
    }

    #[test]
    fn outputs_are_the_values_before() {
        let mut registers = Registers::new(RULES);
        assert_eq!(apply(&mut registers, 2, 1, Operation::Put(5)), 0);
        assert_eq!(apply(&mut registers, 3, 2, Operation::Swap(4, 9)), 5);
        assert_eq!(apply(&mut registers, 4, 3, Operation::Swap(5, 9)), 5);
        assert_eq!(apply(&mut registers, 5, 4, Operation::Add(2)), 9);
        assert_eq!(registers.value(1), 11);
        assert_eq!(registers.effects().len(), 4);
    }

    #[test]
    fn a_snapshot_brings_the_same_state() {
        let mut registers = Registers::new(RULES);
        apply(&mut registers, 2, 1, Operation::Append(5));
        let chunks = registers.freeze().chunks(1_000).unwrap();
        assert!(chunks.len() > 1);
        apply(&mut registers, 3, 2, Operation::Append(6));
        let mut other = Registers::new(RULES);
        other.restore(&chunks).unwrap();
        assert_ne!(other.digest(), registers.digest());
        apply(&mut other, 3, 2, Operation::Append(6));
        assert_eq!(other.digest(), registers.digest());
        assert!(other.restore(&chunks[1..]).is_err());
    }

    #[test]
    #[should_panic(expected = "is applied a second time")]
    fn a_command_that_is_applied_twice_is_found() {
        let mut registers = Registers::new(RULES);
        apply(&mut registers, 2, 1, Operation::Put(5));
        apply(&mut registers, 3, 1, Operation::Put(5));
    }

    #[test]
    fn what_comes_again_changes_nothing_where_clients_are_not_honest() {
        let mut registers = Registers::new(Rules {
            is_honest: false,
            ..RULES
        });
        assert_eq!(apply(&mut registers, 2, 1, Operation::Put(5)), 0);
        assert_eq!(apply(&mut registers, 3, 1, Operation::Put(6)), u64::MAX);
        assert_eq!(registers.value(1), 5);
    }
}
