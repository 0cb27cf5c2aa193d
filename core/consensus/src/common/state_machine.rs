//! What the group replicates.

use bytes::Bytes;
use smalti_base::id::{Digest, UniqueId};

use super::outputs::OutputsBuilder;
use super::types::{Index, Term};

/// Where a command is applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ApplyContext {
    /// The entry it comes from.
    pub index: Index,
    /// The term of that entry.
    pub term: Term,
    /// The release of the group's own rules that is in force. State machines of applications need not look at it.
    pub release: u16,
}

impl ApplyContext {
    /// Creates the context of the entry at `index`, for unit tests of a state machine.
    #[must_use]
    pub fn new(index: Index, term: Term) -> Self {
        Self {
            index,
            term,
            ..Self::default()
        }
    }
}

/// What the group replicates: a function of the commands applied to it, in order, and of nothing else.
///
/// The same commands must give the same outputs and the same state on every member: no clock, no
/// randomness, no order of a default-hashed map, nothing of the node it runs on.
pub trait StateMachine {
    /// The state at one moment, cheap to take and unmoved by what is applied afterwards.
    type Frozen: FrozenState;

    /// Applies a command and gives its output.
    ///
    /// Commands come from members of the group: one that cannot be decoded is to be answered, not to
    /// panic over.
    fn apply(&mut self, context: ApplyContext, command: &[u8]) -> Bytes;

    /// Says what the next commands have in common, until it is called again: their [label](crate::Commands::label). Default: without effect.
    fn expect(&mut self, _label: u64) {}

    /// Applies commands that follow each other in one entry, all of them, and gives the output of each to `outputs`.
    /// Default: [`apply`](Self::apply) one after the other.
    fn apply_batch(
        &mut self,
        context: ApplyContext,
        commands: &mut dyn Iterator<Item = &[u8]>,
        outputs: &mut OutputsBuilder,
    ) {
        for command in commands {
            outputs.push(&self.apply(context, command));
        }
    }

    /// The present state.
    fn freeze(&self) -> Self::Frozen;

    /// Puts the state of a snapshot in place of the present one.
    ///
    /// # Errors
    /// [`RestoreError`] where the chunks are not such a state; the present one is then unchanged.
    fn restore(&mut self, chunks: &[Bytes]) -> Result<(), RestoreError>;

    /// Puts the state of a backup in place of the present one, as a command would: all members do it at the same place of the log. Default:
    /// [`restore`](Self::restore).
    ///
    /// # Errors
    /// [`RestoreError`] where the chunks are not such a state for any member; the present one is then unchanged.
    fn put_back(&mut self, context: ApplyContext, chunks: &[Bytes]) -> Result<(), RestoreError> {
        let _ = context;
        self.restore(chunks)
    }

    /// Names the state machine. Members whose state machines have different names are not in one group. Default: one name for all.
    fn signature(&self) -> UniqueId {
        UniqueId::from_bytes([0; 32])
    }

    /// Whether equal states give equal chunks on every member, so that one snapshot may be put together
    /// from several sources. Default: no.
    fn is_canonical(&self) -> bool {
        false
    }

    /// Returns the state digests that were computed since the last call, each with the index of the
    /// last command that the state includes. Members compare them to detect divergence. By default,
    /// there are none.
    fn take_digests(&self) -> Vec<(Index, Digest)> {
        Vec::new()
    }
}

/// A state that can be written as chunks.
pub trait FrozenState {
    /// The state as chunks of about `len` bytes each, in order; `None` where it could not be restored from them.
    fn chunks(&self, len: usize) -> Option<Vec<Bytes>>;

    /// Whether it could be restored from its chunks, as far as that can be told at little cost. The log below a state that could not
    /// is kept. The chunks would have about `len` bytes each. Default: yes.
    fn is_restorable(&self, len: usize) -> bool {
        let _ = len;
        true
    }
}

/// A snapshot that is not one of this state machine.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the snapshot is not a state of this state machine: {0}")]
pub struct RestoreError(pub String);
