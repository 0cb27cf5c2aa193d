//! The interface of the replicated state machine.

use bytes::Bytes;
use smalti_base::id::{Digest, UniqueId};

use super::apply_context::ApplyContext;
use super::chunk::ChunkReader;
use super::outputs::OutputsBuilder;
use super::types::Index;

/// A deterministic state machine, whose state depends only on the sequence of applied commands.
///
/// Equal command sequences must produce equal outputs and an equal state on every member. An
/// implementation must not depend on clocks, randomness, the iteration order of a randomly seeded
/// hash map, or the local node.
pub trait StateMachine {
    /// A point-in-time view of the state, which is cheap to create and unaffected by later
    /// commands.
    type Frozen: FrozenState;

    /// Applies a command and returns its output.
    ///
    /// Commands come from other members. An implementation must respond to a command that it cannot
    /// decode, and must not panic.
    fn apply(&mut self, context: ApplyContext, command: &[u8]) -> Bytes;

    /// Sets the [label](crate::Commands::label) of the following commands, until the next call. The
    /// default implementation does nothing.
    fn expect(&mut self, _label: u64) {}

    /// Applies all `commands`, which are consecutive commands of one entry, and pushes each output
    /// to `outputs`. The default implementation calls [`apply`](Self::apply) for each command.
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

    /// Handles a [timer](ApplyContext::set_timer). The default implementation does nothing.
    fn on_timer(&mut self, _context: ApplyContext, _id: u64) {}

    /// Returns a point-in-time view of the current state.
    fn freeze(&self) -> Self::Frozen;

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

    /// Returns the approximate size of the state in any unit. A large snapshot is replaced early if
    /// this size has halved.
    fn size_hint(&self) -> usize {
        0
    }

    /// Returns the size in bytes above which a snapshot is *large*. The driver of a state machine
    /// with large snapshots must run [background jobs](crate::group::StateJob). By default, no
    /// snapshot is large.
    fn small_len_max(&self) -> u64 {
        u64::MAX
    }

    /// Returns `false` if the current state is known not to be [large](Self::small_len_max). This
    /// call must not encode much more than a small state. The default is `false`.
    fn may_be_large(&self) -> bool {
        false
    }

    /// Returns the state digests that were computed since the last call, each with the index of the
    /// last command that the state includes. Members compare them to detect divergence. By default,
    /// there are none.
    fn take_digests(&self) -> Vec<(Index, Digest)> {
        Vec::new()
    }
}

/// A state that can be encoded as chunks.
pub trait FrozenState {
    /// Encodes the state as chunks of about `len` bytes. Returns `None` if restoring the state from
    /// those chunks would fail.
    fn chunks(&self, len: usize) -> Option<Vec<Bytes>>;

    /// Cheaply checks whether restoring the state from chunks of about `len` bytes would succeed.
    /// If this returns `false`, the log entries that produced the state are not compacted. The
    /// default is `true`.
    fn is_restorable(&self, len: usize) -> bool {
        let _ = len;
        true
    }

    /// Returns an iterator that encodes the same chunks as [`chunks`](Self::chunks). This call must
    /// be cheap, because the iterator does the work on another thread. The default implementation
    /// returns `None`, which is valid only if no state is [large](StateMachine::small_len_max).
    fn large_chunks(&self, len: usize) -> Option<ChunkStream> {
        let _ = len;
        None
    }

    /// Returns whether the state was large when its size was last measured.
    fn is_large(&self) -> bool {
        false
    }
}

/// The chunks of a large state. An item is `None` if the state could not be restored.
pub type ChunkStream = Box<dyn Iterator<Item = Option<Bytes>> + Send>;

/// The error returned if a snapshot or backup is not a valid state of the state machine. The string
/// describes the cause.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the snapshot is not a valid state of this state machine: {0}")]
pub struct RestoreError(pub String);
