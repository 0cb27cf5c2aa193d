//! Measures, checks and digests the snapshots of a replicated state.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use smalti_base::id::Digest;
use smalti_base::sync::IgnorePoison;
use smalti_consensus::{CHUNK_LEN_MAX, CHUNKS_MAX, ChunkStream, FrozenState, Index};

use crate::runtime::Variation;

/// The size in bytes above which a state is large. A small state is encoded and test-decoded at
/// each snapshot point, and its encoding stays in memory.
const SMALL_LEN_MAX: usize = 1 << 20;

/// The maximum number of chunks when a simulation shortens the chunk length. If a state would need
/// more chunks than this, the usual chunk length is used.
const SHORT_CHUNKS_MAX: usize = 64;

/// The maximum number of chunks of a state. A snapshot's manifest can list more, but the remaining
/// quarter is reserved for the chunks of the client sessions.
const STATE_CHUNKS_MAX: usize = CHUNKS_MAX / 4 * 3;

/// The snapshot sizes that a simulation can [vary](Variation).
#[derive(Clone, Copy, Debug)]
pub(super) struct SnapshotSizes {
    pub(super) small_len_max: usize,
    short_chunk_len: Option<usize>,
}

impl SnapshotSizes {
    pub(super) fn new(variation: &Variation) -> Self {
        Self {
            small_len_max: variation.small_state_len.unwrap_or(SMALL_LEN_MAX),
            short_chunk_len: variation.chunk_len,
        }
    }

    fn is_large(self, chunks: &[Bytes]) -> bool {
        total_len(chunks) > self.small_len_max
    }

    /// Returns the chunk length that replaces the usual one for a state of `len` bytes.
    fn short_chunk_len(self, len: usize) -> Option<usize> {
        self.short_chunk_len
            .filter(|short| len <= short * SHORT_CHUNKS_MAX)
    }
}

/// The state digests that were computed while snapshots were encoded, and that the group has not
/// collected yet.
#[derive(Default)]
pub(super) struct PendingDigests(Mutex<Vec<(Index, Digest)>>);

impl PendingDigests {
    fn record(&self, digest: (Index, Digest)) {
        let mut all = self.0.lock().ignore_poison();
        if all.last() != Some(&digest) {
            all.push(digest);
        }
    }

    pub(super) fn take(&self) -> Vec<(Index, Digest)> {
        std::mem::take(&mut *self.0.lock().ignore_poison())
    }
}

/// A snapshot of a replicated state.
#[derive(Clone)]
pub(super) struct FrozenSnapshot {
    pub(super) state: Arc<dyn FrozenState>,
    /// Whether the state machine's state was large when its size was last known.
    pub(super) is_large: Arc<AtomicBool>,
    pub(super) sizes: SnapshotSizes,
    /// The index of the last applied command, and the destination of the state's digest. `None` if
    /// other members may encode the same state differently.
    pub(super) digests: Option<(Index, Arc<PendingDigests>)>,
}

impl FrozenSnapshot {
    fn record_digest(&self, digest: impl FnOnce() -> Digest) {
        if let Some((after, digests)) = &self.digests {
            digests.record((*after, digest()));
        }
    }

    /// Encodes the state. This is the expensive part of [`FrozenState::large_chunks`].
    fn stream(self, len: usize) -> ChunkStream {
        // If a simulation shortens the chunks, they must still equal the chunks of a member that
        // encodes the whole state in one step.
        let is_short = self
            .sizes
            .short_chunk_len
            .is_some_and(|short| self.state.exceeds(short * SHORT_CHUNKS_MAX) == Some(false));
        let Some(state) = self.state.large_chunks(len).filter(|_| !is_short) else {
            return match self.chunks(len) {
                Some(chunks) => Box::new(chunks.into_iter().map(Some)),
                None => Box::new(std::iter::once(None)),
            };
        };
        let mut state = state.enumerate();
        let mut sum = digest(&[]);
        Box::new(std::iter::from_fn(move || {
            let Some((number, chunk)) = state.next() else {
                self.record_digest(|| sum);
                return None;
            };
            if self.digests.is_some()
                && let Some(chunk) = &chunk
            {
                sum = extend_digest(sum, chunk);
            }
            Some(chunk.filter(|_| is_within_limit(number + 1)))
        }))
    }
}

impl FrozenState for FrozenSnapshot {
    /// Encodes the state, and decodes the chunks again as a check. A snapshot that cannot be
    /// restored must not replace the log.
    fn chunks(&self, len: usize) -> Option<Vec<Bytes>> {
        let mut state = self.state.chunks(len)?;
        let total = total_len(&state);
        self.is_large
            .store(self.sizes.is_large(&state), Ordering::Relaxed);
        self.record_digest(|| digest(&state));
        if let Some(short) = self.sizes.short_chunk_len(total) {
            state = self.state.chunks(short)?;
        } else if state.len() > STATE_CHUNKS_MAX {
            drop(state);
            state = self.state.chunks(len.max(4 * total / STATE_CHUNKS_MAX))?;
        }
        if !is_within_limit(state.len()) {
            return None;
        }
        if let Err(error) = self.state.check(&state) {
            tracing::error!(%error, "failed to decode a new snapshot; the log cannot be compacted");
            return None;
        }
        Some(state)
    }

    fn is_restorable(&self, len: usize) -> bool {
        let is_large = self
            .state
            .exceeds(self.sizes.small_len_max)
            .unwrap_or_else(|| self.is_large());
        self.is_large.store(is_large, Ordering::Relaxed);
        is_large || self.chunks(len).is_some()
    }

    fn large_chunks(&self, len: usize) -> Option<ChunkStream> {
        let snapshot = self.clone();
        let stream = std::iter::once_with(move || snapshot.stream(len));
        Some(Box::new(
            stream.flatten().map(|chunk| chunk.filter(is_transferable)),
        ))
    }

    fn is_large(&self) -> bool {
        self.is_large.load(Ordering::Relaxed)
    }
}

/// Returns whether other members accept a state of `chunks` chunks, and logs an error if not.
fn is_within_limit(chunks: usize) -> bool {
    if chunks > STATE_CHUNKS_MAX {
        tracing::error!(
            maximum = STATE_CHUNKS_MAX,
            "a new snapshot has too many chunks; encode the state as longer chunks"
        );
    }
    chunks <= STATE_CHUNKS_MAX
}

/// Returns whether other members accept `chunk`, and logs an error if not. A snapshot that they
/// reject must not replace the log, because no member could join afterwards.
fn is_transferable(chunk: &Bytes) -> bool {
    if chunk.len() > CHUNK_LEN_MAX {
        tracing::error!(
            len = chunk.len(),
            maximum = CHUNK_LEN_MAX,
            "a chunk of a new snapshot is too long; split the state into shorter chunks"
        );
    }
    chunk.len() <= CHUNK_LEN_MAX
}

fn total_len(chunks: &[Bytes]) -> usize {
    chunks.iter().map(Bytes::len).sum()
}

/// Returns the digest with which members compare their states.
pub(super) fn digest(state: &[Bytes]) -> Digest {
    let empty = Digest::from_bytes([0; 32]);
    state
        .iter()
        .fold(empty, |sum, chunk| extend_digest(sum, chunk))
}

fn extend_digest(sum: Digest, chunk: &[u8]) -> Digest {
    Digest::of("state of a group", &[sum.as_bytes(), chunk])
}
