//! The state machine that the groups replicate: a few registers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use smalti_base::id::UniqueId;
use smalti_base::unique_id;
use smalti_core::groups::{ApplyContext, Serialized, StateMachine};
use smalti_sim::linearizability::Model;

/// An update of a register, whose initial value is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(super) enum Change {
    /// Replaces the value.
    Put(u64),
    /// Compare-and-swap. If the value equals the first number, replaces it with the second.
    Swap(u64, u64),
    /// Adds to the value.
    Add(u64),
}

impl Change {
    /// Returns the result of applying the update to `value`.
    pub(super) const fn apply_to(self, value: u64) -> u64 {
        match self {
            Self::Put(new) => new,
            Self::Swap(expected, new) if expected == value => new,
            Self::Swap(..) => value,
            Self::Add(summand) => value.wrapping_add(summand),
        }
    }
}

/// A command of the group.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Command {
    pub(super) key: u8,
    pub(super) change: Change,
    /// An id that is unique across all hosts and restarts.
    pub(super) id: u64,
}

/// The values of all registers, and the applied commands in order, as pairs of log index and
/// command id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Contents {
    pub(super) values: BTreeMap<u8, u64>,
    pub(super) applied: Vec<(u64, u64)>,
}

/// The register state machine.
#[derive(Default)]
pub(super) struct RegisterMachine(Contents);

impl StateMachine for RegisterMachine {
    type Command = Command;
    /// The previous value.
    type Output = u64;
    /// The register to read, or `None` for the complete state.
    type Query = Option<u8>;
    type QueryResult = Answer;
    type Snapshot = Serialized<Contents>;

    fn signature(&self) -> UniqueId {
        unique_id!("registers of groups-chaos")
    }

    fn apply(&mut self, command: Command, context: ApplyContext) -> u64 {
        self.0.applied.push((context.index.0, command.id));
        let value = self.0.values.entry(command.key).or_default();
        let before = *value;
        *value = command.change.apply_to(before);
        before
    }

    fn query(&self, key: Option<u8>) -> Answer {
        match key {
            Some(key) => Answer::Value(self.0.values.get(&key).copied().unwrap_or_default()),
            None => Answer::All(Box::new(self.0.clone())),
        }
    }

    fn snapshot(&self) -> Serialized<Contents> {
        Serialized(self.0.clone())
    }

    fn restore(&mut self, Serialized(contents): Serialized<Contents>) {
        self.0 = contents;
    }
}

/// The answer to a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Value(u64),
    All(Box<Contents>),
}

/// The sequential model for the linearizability checker. The map holds the initial values that are
/// not 0.
#[derive(Clone, Debug)]
pub(super) struct RegisterSpec(pub(super) BTreeMap<u8, u64>);

/// A client operation on a register: an update, or `None` for a read.
pub(super) type RegisterAccess = (u8, Option<Change>);

impl Model for RegisterSpec {
    type Op = RegisterAccess;
    /// The previous value.
    type Output = u64;
    type State = u64;
    type Key = u8;

    fn key(&self, (key, _): &RegisterAccess) -> u8 {
        *key
    }

    fn initial(&self, key: &u8) -> u64 {
        self.0.get(key).copied().unwrap_or_default()
    }

    fn step(&self, state: &u64, (_, change): &RegisterAccess, output: Option<&u64>) -> Option<u64> {
        if output.is_some_and(|before| before != state) {
            return None;
        }
        Some(change.map_or(*state, |change| change.apply_to(*state)))
    }

    fn is_read(&self, (_, change): &RegisterAccess, _output: Option<&u64>) -> bool {
        change.is_none()
    }
}
