//! Checks and digests the snapshots of a replicated state while they are encoded.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use smalti_base::id::Digest;
use smalti_base::sync::IgnorePoison;
use smalti_consensus::application::{ChunkStream, Fingerprinter, FrozenState, StateDigest};
use smalti_consensus::ids::Index;
use smalti_consensus::storage::{CHUNK_LEN_MAX, CHUNKS_MAX};

/// The maximum number of chunks when a simulation shortens the chunk length. If a state would need
/// more chunks than this, the usual chunk length is used.
const SHORT_CHUNKS_MAX: usize = 64;

/// The maximum number of chunks of a state. A snapshot's manifest can list more, but the remaining
/// quarter is reserved for the chunks of the client sessions.
pub(super) const STATE_CHUNKS_MAX: usize = CHUNKS_MAX / 4 * 3;

/// The maximum number of bytes of state that are fingerprinted per log entry. A few large commands
/// can cause a snapshot, and this limit keeps the fingerprints below 3 % of the cost of any write.
const FINGERPRINTED_PER_ENTRY: u64 = 64;

/// The state digests that were computed while snapshots were encoded, and that the group has not
/// collected yet.
#[derive(Default)]
pub(in crate::groups) struct PendingDigests {
    digests: Mutex<Vec<(Index, StateDigest)>>,
    /// The index of the last snapshot that could have a fingerprint.
    last_snapshot: Mutex<Option<Index>>,
}

impl PendingDigests {
    fn record(&self, digest: (Index, StateDigest)) {
        let mut all = self.digests.lock().ignore_poison();
        if all.last() != Some(&digest) {
            all.push(digest);
        }
    }

    /// Records the fingerprint of the state at `index`, if enough entries follow the last one.
    fn record_fingerprint(&self, index: Index, chunks: &[Bytes], fingerprint: Fingerprinter) {
        let len: u64 = chunks.iter().map(|chunk| chunk.len() as u64).sum();
        // Rounding to a power of two makes the members select the same snapshots.
        let period = (len / FINGERPRINTED_PER_ENTRY).next_power_of_two();
        let last = self.last_snapshot.lock().ignore_poison().replace(index);
        if last.is_none_or(|last| index.0 / period > last.0 / period) {
            self.record((index, StateDigest::Fingerprint(fingerprint(chunks))));
        }
    }

    pub(in crate::groups) fn take(&self) -> Vec<(Index, StateDigest)> {
        std::mem::take(&mut *self.digests.lock().ignore_poison())
    }
}

/// A snapshot of a replicated state.
pub(in crate::groups) struct FrozenSnapshot {
    pub(in crate::groups) state: Box<dyn FrozenState>,
    /// The chunk length that a [simulation](crate::runtime::Variation) uses for a small state.
    pub(super) short_chunk_len: Option<usize>,
    /// Whether all members encode the same state identically.
    pub(super) is_canonical: bool,
    /// The index of the last applied command, and the destination of the state's digest. `None` if
    /// no command was applied since the state was restored.
    pub(super) digests: Option<(Index, Arc<PendingDigests>)>,
}

impl FrozenState for FrozenSnapshot {
    /// Encodes the state. After the last chunk, the stream decodes the chunks again as a check. A
    /// snapshot that cannot be restored must not replace the log.
    fn chunks(&self, len: usize) -> ChunkStream {
        let is_small = |short: &usize| self.state.chunks(*short).nth(SHORT_CHUNKS_MAX).is_none();
        let len = self.short_chunk_len.filter(is_small).unwrap_or(len);
        let mut chunks = self.state.chunks(len).enumerate();
        let mut test = self.state.test_decoder().map(|decode| (decode, Vec::new()));
        let fingerprint = self.state.fingerprinter();
        let mut fingerprints = self.digests.clone().zip(fingerprint);
        let mut digests = self.digests.clone().filter(|_| self.is_canonical);
        let mut sum = digest(&[]);
        Box::new(std::iter::from_fn(move || {
            let Some((number, chunk)) = chunks.next() else {
                if let Some((index, digests)) = digests.take() {
                    digests.record((index, StateDigest::Exact(sum)));
                }
                let (decode, chunks) = test.take()?;
                let Err(error) = decode(&chunks) else {
                    let ((index, digests), fingerprint) = fingerprints.take()?;
                    digests.record_fingerprint(index, &chunks, fingerprint);
                    return None;
                };
                tracing::error!(%error, "failed to decode a new snapshot; the log cannot be compacted");
                return Some(None);
            };
            let chunk = chunk.filter(|chunk| is_within_limit(number + 1) && is_transferable(chunk));
            if let Some(chunk) = chunk.as_ref().filter(|_| digests.is_some()) {
                sum = extend_digest(sum, chunk);
            }
            if let Some((_, chunks)) = &mut test {
                chunks.extend(chunk.clone());
            }
            Some(chunk)
        }))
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

/// Returns the digest with which members compare their states.
pub(in crate::groups) fn digest(state: &[Bytes]) -> Digest {
    let empty = Digest::from_bytes([0; 32]);
    state
        .iter()
        .fold(empty, |sum, chunk| extend_digest(sum, chunk))
}

fn extend_digest(sum: Digest, chunk: &[u8]) -> Digest {
    Digest::of("state of a group", &[sum.as_bytes(), chunk])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_state_is_fingerprinted_at_fewer_snapshots() {
        let fingerprinted = |len: usize, first: u64| {
            let (digests, state) = (PendingDigests::default(), [vec![0; len].into()]);
            for index in (first..=500).step_by(100) {
                digests.record_fingerprint(Index(index), &state, |_| 0);
            }
            Vec::from_iter(digests.take().into_iter().map(|(index, _)| index.0))
        };
        assert_eq!(fingerprinted(1, 100), [100, 200, 300, 400, 500]);
        assert_eq!(fingerprinted(64 * 200, 100), [100, 300]);
        // A member that has started later selects the same snapshots after its first one.
        assert_eq!(fingerprinted(64 * 200, 200), [200, 300]);
    }
}
