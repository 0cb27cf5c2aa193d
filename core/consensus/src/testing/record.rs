//! Records the commands that an application state machine applies, for the ledger to check.

use std::any::Any;

use bytes::Bytes;
use smalti_base::id::Digest;

use super::{List, Registers};
use crate::application::ReplicatedState;
use crate::ids::Index;

/// An applied command and its output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Effect {
    /// The index of the entry that contained the command.
    pub index: Index,
    /// The command.
    pub command: Bytes,
    /// The output of the state machine.
    pub output: Bytes,
}

/// A state machine that records the commands that it applies.
pub trait Recorded: ReplicatedState {
    /// Returns the commands that this instance has applied, in order. Commands that were restored
    /// from a snapshot are not included.
    fn effects(&self) -> &[Effect];

    /// Returns a digest of all commands in the state, which depends on their order.
    fn digest(&self) -> u64;

    /// Returns whether the state includes `command`.
    fn has(&self, command: &[u8]) -> bool;
}

/// Returns the record of `state`, which must be a [`List`] or [`Registers`].
pub(super) fn recorded(state: &dyn ReplicatedState) -> &dyn Recorded {
    match (state as &dyn Any).downcast_ref::<List>() {
        Some(list) => list,
        None => state.downcast::<Registers>(),
    }
}

/// The effects of one state machine.
#[derive(Clone, Debug, Default)]
pub(super) struct EffectLog {
    effects: Vec<Effect>,
}

impl EffectLog {
    /// Records an applied command.
    ///
    /// # Panics
    /// Panics if `is_known` is set, which means that the state already included the command.
    pub(super) fn applied(&mut self, effect: Effect, is_known: bool) {
        assert!(!is_known, "{effect:?} is applied a second time");
        self.effects.push(effect);
    }

    pub(super) fn effects(&self) -> &[Effect] {
        &self.effects
    }
}

/// Returns the digest of a state after one more command.
pub(super) fn digest_with(digest: u64, parts: &[&[u8]]) -> u64 {
    let before = digest.to_le_bytes();
    let parts = [&[&before[..]], parts].concat();
    let digest = Digest::of("testing: a state", &parts);
    let (first, _) = digest.as_bytes().split_at(8);
    u64::from_le_bytes(first.try_into().expect("the slice has eight bytes"))
}
