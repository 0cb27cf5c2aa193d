//! The interface between a group and the state that it replicates.

use std::any::Any;
use std::fmt;

use bytes::Bytes;
use smalti_base::id::{Digest, UniqueId};
use smalti_base::time::Duration;
use smalti_base::value::DecodeError;

use super::apply_budget::ApplyBudget;
use super::apply_context::ApplyContext;
use super::outputs::OutputsBuilder;
use crate::ids::{Index, Position, Version};
use crate::storage::{ChunkReader, RestoreError};

/// A deterministic state machine, whose state depends only on the sequence of applied commands.
///
/// Equal command sequences must produce equal outputs and an equal state on every member. An
/// implementation must not depend on clocks, randomness, the iteration order of a randomly seeded
/// hash map, or the local node.
pub trait ReplicatedState: Any + Send {
    /// Applies all `commands`, which are consecutive commands of one entry, and pushes one output
    /// for each to `outputs`.
    ///
    /// Commands come from other members. An implementation must respond to a malformed command,
    /// and must not panic.
    fn apply(
        &mut self,
        context: ApplyContext,
        commands: &mut dyn Iterator<Item = &[u8]>,
        outputs: &mut OutputsBuilder,
    );

    /// Handles a [timer](ApplyContext::set_timer). The default implementation does nothing.
    fn on_timer(&mut self, _context: ApplyContext, _id: u64) {}

    /// Charges the estimated cost of applying `commands` to the current state. The member applies
    /// their entry in a job if that exceeds the `budget`, so the estimate may stop at that point.
    /// By default, commands are free.
    fn charge_commands(
        &self,
        _commands: &mut dyn Iterator<Item = &[u8]>,
        _budget: &mut ApplyBudget,
    ) {
    }

    /// Like [`charge_commands`](Self::charge_commands), for the timers that are due at
    /// [`elapsed`](ApplyContext::elapsed).
    fn charge_timers(&self, _elapsed: Duration, _budget: &mut ApplyBudget) {}

    /// Returns a point-in-time view of the state, which is cheap to create and unaffected by later
    /// commands.
    fn freeze(&self) -> Box<dyn FrozenState>;

    /// Replaces the state with that of a snapshot.
    ///
    /// # Errors
    ///
    /// Returns [`RestoreError`] if the chunks are not a valid state. The current state is then
    /// unchanged.
    fn restore(&mut self, chunks: ChunkReader) -> Result<(), RestoreError>;

    /// Replaces the state with that of a backup. Like a command, this runs on all members at the
    /// same log index. The default implementation calls [`restore`](Self::restore).
    ///
    /// # Errors
    ///
    /// Returns [`RestoreError`] if the chunks are not a valid state. All members must reach the
    /// same result. The current state is then unchanged.
    fn restore_backup(
        &mut self,
        context: ApplyContext,
        chunks: &[Bytes],
    ) -> Result<(), RestoreError> {
        let _ = context;
        self.restore(ChunkReader::new(chunks))
    }

    /// Checks that [`restore_backup`](Self::restore_backup) would succeed, and returns the
    /// application version that the backup requires. By default, all backups are accepted.
    ///
    /// # Errors
    ///
    /// Returns [`RestoreError`] if the chunks are not a valid state.
    fn check_backup(&self, _chunks: &[Bytes]) -> Result<u32, RestoreError> {
        Ok(0)
    }

    /// Returns whether the state refers to the offsets of the group's events, so that a backup can
    /// only be restored together with its events. The default is `false`.
    fn refers_to_events(&self) -> bool {
        false
    }

    /// Returns a function that determines whether a command adds data. A full disk rejects such
    /// commands. By default, all commands add data.
    fn adds_data(&self) -> fn(&[u8]) -> bool {
        |_| true
    }

    /// Returns a function that determines the release of the rules that a command needs. A leader
    /// raises the release before such a command if it can. Under an earlier release, the state must
    /// treat the command as that release does. By default, no command needs a release.
    fn needed_release(&self) -> fn(&[u8]) -> u16 {
        |_| 0
    }

    /// Limits the memory that the state uses for local caches, in bytes.
    fn set_cache_limit(&mut self, _bytes: u64) {}

    /// Returns the version of the code that encodes the state. Members compare the digests of their
    /// states only if this version is equal. The default is zero.
    fn encoding_version(&self) -> u32 {
        0
    }

    /// Returns the highest application version that an applied command has required. This number is
    /// part of the state. The default is zero.
    fn highest_required_version(&self) -> u32 {
        0
    }

    /// Returns the id of this kind of state machine. Members with different signatures cannot share
    /// a group. The default implementation returns a constant.
    fn signature(&self) -> UniqueId {
        UniqueId::from_bytes([0; 32])
    }

    /// Returns whether equal states encode to equal chunks on every member, so that a snapshot can
    /// be assembled from several sources. The default is `false`.
    fn is_canonical(&self) -> bool {
        false
    }

    /// Returns the approximate size of the state in any unit. A costly snapshot is replaced early
    /// if this size has halved.
    fn size_hint(&self) -> usize {
        0
    }

    /// Returns the state digests that were computed since the last call, each with the index of the
    /// last command that the state includes. Members compare them to detect divergence. By default,
    /// there are none.
    fn take_digests(&self) -> Vec<(Index, StateDigest)> {
        Vec::new()
    }

    /// Prepares the state to be changed by a job on another thread. The job's changes are published
    /// only after the job is complete.
    fn prepare_for_job(&self) {}

    /// Publishes the state, which is at `version`, to the readers on this node. The driver calls
    /// this method before callers receive their outputs.
    fn publish(&self, _version: Option<Version>) {}

    /// Returns the number of stored values that this node cannot decode. The member continues to
    /// replicate and to vote, but is offline for its readers.
    fn undecodable_values(&self) -> u64 {
        0
    }

    /// Returns the reason why this node cannot continue from its state, if there is one. The driver
    /// must then stop the member, and neither send nor store anything that depends on the state.
    fn refusal(&self) -> Option<StateRefusal> {
        None
    }
}

impl dyn ReplicatedState {
    /// Returns the state as its concrete type.
    ///
    /// # Panics
    ///
    /// Panics if the state is not an `S`.
    #[must_use]
    pub fn downcast<S: ReplicatedState>(&self) -> &S {
        let state: &dyn Any = self;
        state
            .downcast_ref()
            .expect("the caller has supplied a state of this type")
    }
}

/// A digest of a state, which members with the same encoding version compare.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateDigest {
    /// The hash of a [canonical](ReplicatedState::is_canonical) encoding. A member stops if it
    /// differs from that of a majority.
    Exact(Digest),
    /// A hash that ignores the order of all collections. A difference is only reported.
    Fingerprint(u64),
}

/// The reason why a member cannot follow the other members of its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateRefusal {
    /// A command or a snapshot requires a later version of the application.
    Version {
        /// The required version.
        required: u32,
        /// This member's version.
        supported: u32,
    },
    /// This member cannot decode all of a command in the given entry.
    Command(Position, DecodeError),
    /// The state machine rejects its state for the given reason.
    State(String),
}

/// A state that can be encoded as chunks.
pub trait FrozenState: Send + Sync {
    /// Returns an iterator that encodes the state as chunks of about `len` bytes. A job calls this
    /// method and the iterator, so both may be slow.
    fn chunks(&self, len: usize) -> ChunkStream;

    /// Returns the function that checks that the chunks can be decoded again. Only a state that the
    /// application encodes requires this check, so the default implementation returns `None`.
    fn test_decoder(&self) -> Option<TestDecoder> {
        None
    }

    /// Returns the function that computes the [fingerprint](StateDigest::Fingerprint) of the
    /// chunks, once they have passed the [test](Self::test_decoder). By default, a state has none.
    fn fingerprinter(&self) -> Option<Fingerprinter> {
        None
    }
}

impl dyn FrozenState + '_ {
    /// Encodes the whole state. Returns `None` if restoring the state from its chunks would fail.
    #[must_use]
    pub fn to_chunks(&self, len: usize) -> Option<Vec<Bytes>> {
        self.chunks(len).collect()
    }
}

/// A function that decodes the chunks of a state, and drops the result.
pub type TestDecoder = fn(&[Bytes]) -> Result<(), RestoreError>;

/// A function that returns the fingerprint of the chunks of a state.
pub type Fingerprinter = fn(&[Bytes]) -> u64;

impl fmt::Debug for dyn FrozenState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FrozenState").finish_non_exhaustive()
    }
}

/// The chunks of a state. An item is `None` if the state could not be restored.
pub type ChunkStream = Box<dyn Iterator<Item = Option<Bytes>> + Send>;

smalti_base::classify! { type RestoreError { _ => Incompatible, } }
smalti_base::debug_as_display! { type RestoreError; }
