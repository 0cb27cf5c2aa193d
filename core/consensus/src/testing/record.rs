//! What a state machine has applied, as a ledger reads it.

use bytes::Bytes;
use smalti_base::id::Digest;

use super::{Index, StateMachine};

/// A command that was applied, and what came of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Effect {
    /// The entry that it was in.
    pub index: Index,
    /// The command.
    pub command: Bytes,
    /// What the state machine gave for it.
    pub output: Bytes,
}

/// A state machine that remembers what it has applied.
pub trait Recorded: StateMachine {
    /// What was applied here one by one, in order; nothing of what snapshots brought.
    fn effects(&self) -> &[Effect];

    /// The digest of all commands that the state is made of, in their order.
    fn digest(&self) -> u64;

    /// Whether the state is made of this command, among others.
    fn has(&self, command: &[u8]) -> bool;
}

/// The effects of one state machine.
#[derive(Clone, Debug, Default)]
pub(super) struct Record {
    effects: Vec<Effect>,
}

impl Record {
    /// A command is applied; `is_known`: the state was made of it before.
    ///
    /// # Panics
    /// If it was.
    pub(super) fn applied(&mut self, effect: Effect, is_known: bool) {
        assert!(!is_known, "{effect:?} is applied a second time");
        self.effects.push(effect);
    }

    pub(super) fn effects(&self) -> &[Effect] {
        &self.effects
    }
}

/// The digest of a state that is made of one more command.
pub(super) fn digest_with(digest: u64, parts: &[&[u8]]) -> u64 {
    let before = digest.to_le_bytes();
    let parts = [&[&before[..]], parts].concat();
    let digest = Digest::of("testing: a state", &parts);
    let (first, _) = digest.as_bytes().split_at(8);
    u64::from_le_bytes(first.try_into().expect("there are eight"))
}
