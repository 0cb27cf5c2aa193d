//! Downloads a snapshot by collecting manifests and then fetching the chunks of one of them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant};

use super::received::ReceivedChunks;
use super::sources::{FetchTarget, Pick, Sources};
use crate::ids::{Generation, Index, Position};
use crate::limits::{DiskLevel, SnapshotSource, TurnRequest};
use crate::snapshots::room::DownloadRoom;
use crate::storage::{
    CHUNK_LEN, CHUNK_LEN_MAX, CHUNKS_MAX, Manifest, Snapshot, StorageError, chunk_digest,
};

/// The maximum valid snapshot index. No log reaches it, and counting up from it cannot overflow.
const INDEX_MAX: Index = Index(u64::MAX / 2);

/// The time after which a member without space requests the manifests again. Its disk or
/// the snapshot may have changed by then.
const OVERSIZED_PAUSE: Duration = Duration::from_secs(5);

#[derive(Debug)]
enum DownloadStage {
    /// No download is in progress.
    Idle,
    /// Manifests have been requested.
    Choosing {
        /// The responses so far. `None` marks a peer without a useful snapshot.
        responses: BTreeMap<PeerId, Option<Manifest>>,
        /// The deadline for sources other than the leader, or `None` after it has passed.
        until: Option<Instant>,
    },
    /// Chunks are being fetched.
    Chunks {
        manifest: Manifest,
        /// The peers that have sent this manifest.
        holders: BTreeSet<PeerId>,
        /// The first chunk that has not been received.
        next: u32,
    },
    /// No snapshot is available, or it does not fit. The download is retried at this time.
    Backoff(Instant),
}

/// The progress of a download.
#[derive(Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "the value is never stored")]
pub(crate) enum DownloadStep {
    /// The download is not complete.
    Wait,
    /// All chunks have been received.
    Complete(Snapshot),
}

/// A snapshot download, which tries successive snapshots until one completes.
#[derive(Debug)]
pub(crate) struct SnapshotDownload {
    /// Whether equal states encode to equal chunks on every member.
    is_canonical: bool,
    /// See [`Gap::buffer_len`](super::Gap::buffer_len).
    buffer_len: u64,
    stage: DownloadStage,
    pub(super) received: ReceivedChunks,
    pub(super) room: DownloadRoom,
    /// The size of the last selected snapshot, if it has not fitted.
    pub(super) oversized_len: Option<u64>,
}

impl SnapshotDownload {
    pub(crate) fn new(is_canonical: bool, buffer_len: u64) -> Self {
        Self {
            is_canonical,
            buffer_len,
            stage: DownloadStage::Idle,
            received: ReceivedChunks::new(buffer_len),
            room: DownloadRoom::default(),
            oversized_len: None,
        }
    }

    pub(crate) const fn is_idle(&self) -> bool {
        matches!(self.stage, DownloadStage::Idle)
    }

    /// Returns the percentage of the chunks that have been received, once a snapshot is selected.
    pub(crate) fn percent(&self) -> Option<usize> {
        let DownloadStage::Chunks { manifest, next, .. } = &self.stage else {
            return None;
        };
        Some(*next as usize * 100 / manifest.chunks.len())
    }

    /// Returns the selected snapshot, if its chunks go to the store.
    fn stored(&self) -> Option<&Manifest> {
        match &self.stage {
            DownloadStage::Chunks { manifest, .. } if self.received.uses_store() => Some(manifest),
            _ => None,
        }
    }

    /// See [`Status::saving`](crate::driver::Status::saving).
    pub(super) fn saving(&self) -> Option<TurnRequest> {
        let index = self.stored()?.position.index;
        let source = SnapshotSource::Download;
        Some(TurnRequest { index, source })
    }

    /// Returns whether the download waits for its turn. It retains its chunks in the meantime.
    pub(super) fn is_paused(&self) -> bool {
        self.saving()
            .is_some_and(|request| !self.room.turn.permits(request))
    }

    /// Abandons the selected snapshot unless it fits. `received` is the size in bytes of the chunks
    /// that need no further space, or `None` if the download is about to start.
    pub(super) fn check_room(&mut self, now: Instant, received: Option<u64>) {
        // The snapshot that has the turn returns the space that it is using.
        if self.is_paused() && self.room.disk.level != DiskLevel::Exhausted {
            return;
        }
        let Some(len) = self.stored().map(|manifest| manifest.len) else {
            return;
        };
        if self.room.fits(len, received) {
            self.oversized_len = None;
            return;
        }
        // The node's other groups have compacted their logs since the previous attempt.
        let is_repeated = self.oversized_len.replace(len).is_some();
        if is_repeated && self.received.len_bytes() == 0 && self.room.fits_after_erasure(len) {
            // The member holds the snapshot in memory until it has erased its copy.
            self.received = ReceivedChunks::new(u64::MAX);
        } else {
            self.abandon(now);
        }
    }

    /// Abandons the download, because the store has failed to write a part of it.
    pub(super) fn write_failed(&mut self, now: Instant, error: &StorageError) {
        if matches!(error, StorageError::Full { .. }) {
            self.oversized_len = self.stored().map(|manifest| manifest.len);
        }
        self.abandon(now);
    }

    /// Drops the chunks, which the store then deletes, and pauses before the next attempt.
    fn abandon(&mut self, now: Instant) {
        if self.received.uses_store() {
            self.received.take();
        }
        if self.stored().is_some() {
            self.stage = DownloadStage::Backoff(now + OVERSIZED_PAUSE);
        }
    }

    /// Starts the download by requesting manifests.
    pub(crate) fn begin(&mut self, until: Instant) {
        self.stage = DownloadStage::Choosing {
            responses: BTreeMap::new(),
            until: Some(until),
        };
    }

    /// Expires a backoff or the wait for manifests. After a backoff, the caller must restart the
    /// download if it still needs a snapshot.
    pub(crate) fn expire(&mut self, now: Instant) {
        match &mut self.stage {
            DownloadStage::Backoff(until) if *until <= now => self.stage = DownloadStage::Idle,
            DownloadStage::Choosing { until, .. } => *until = until.filter(|until| *until > now),
            DownloadStage::Idle | DownloadStage::Chunks { .. } | DownloadStage::Backoff(_) => {}
        }
    }

    /// Returns when [`expire`](Self::expire) must be called.
    pub(crate) const fn deadline(&self) -> Option<Instant> {
        match self.stage {
            DownloadStage::Backoff(until) => Some(until),
            DownloadStage::Choosing { until, .. } => until,
            DownloadStage::Idle | DownloadStage::Chunks { .. } => None,
        }
    }

    /// Handles the manifest that was requested from `from`. Only snapshots above `have` are useful.
    ///
    /// # Errors
    ///
    /// Fails if the manifest is invalid.
    pub(crate) fn manifest(
        &mut self,
        from: PeerId,
        manifest: Option<Manifest>,
        generation: Generation,
        have: Index,
    ) -> Result<(), InvalidResponse> {
        if manifest
            .as_ref()
            .is_some_and(|manifest| !is_valid(manifest, generation))
        {
            return Err(InvalidResponse);
        }
        if let DownloadStage::Choosing { responses, .. } = &mut self.stage {
            let newer = manifest.filter(|manifest| manifest.position.index > have);
            responses.insert(from, newer);
        }
        Ok(())
    }

    /// Handles a requested chunk.
    ///
    /// # Errors
    ///
    /// Fails if the chunk is too large or does not match its digest in the manifest.
    pub(crate) fn chunk(
        &mut self,
        position: Position,
        number: u32,
        bytes: Bytes,
    ) -> Result<(), InvalidResponse> {
        let DownloadStage::Chunks { manifest, .. } = &self.stage else {
            return Ok(());
        };
        let digest = manifest.chunks.get(number as usize);
        let Some(digest) = digest.filter(|_| manifest.position == position) else {
            return Ok(());
        };
        if bytes.len() > CHUNK_LEN_MAX || chunk_digest(&bytes) != *digest {
            return Err(InvalidResponse);
        }
        self.received.insert(*digest, bytes);
        Ok(())
    }

    /// Requests the missing data, calling `requested` for each request. Abandons a snapshot that is
    /// not above `have`.
    pub(crate) fn pump(
        &mut self,
        now: Instant,
        have: Index,
        sources: &mut Sources,
        mut requested: impl FnMut(PeerId, FetchTarget),
    ) -> DownloadStep {
        if let DownloadStage::Choosing { responses, until } = &self.stage {
            let search = ManifestSearch {
                awaits_followers: until.is_some(),
                needs_leader: self.oversized_len.is_some(),
            };
            let Some(next) = choose(now, responses, search, sources, &mut requested) else {
                return DownloadStep::Wait;
            };
            if let DownloadStage::Chunks { manifest, .. } = &next {
                if self.oversized_len.is_some() {
                    self.received = ReceivedChunks::new(self.buffer_len);
                }
                self.received.select(manifest);
            }
            self.stage = next;
            self.check_room(now, None);
        }
        let is_paused = self.is_paused();
        let DownloadStage::Chunks {
            manifest,
            holders,
            next,
        } = &mut self.stage
        else {
            return DownloadStep::Wait;
        };
        let position = manifest.position;
        if position.index <= have {
            self.stage = DownloadStage::Idle;
            return DownloadStep::Wait;
        }
        if is_paused {
            return DownloadStep::Wait;
        }
        while let Some(digest) = manifest.chunks.get(*next as usize) {
            if !self.received.contains(digest) {
                break;
            }
            *next += 1;
        }
        let has_all = *next as usize == manifest.chunks.len();
        if has_all && !self.received.needs_write() {
            return self.complete();
        }
        if has_all || self.received.is_backlogged() {
            return DownloadStep::Wait;
        }
        for (number, digest) in (0..).zip(&manifest.chunks).skip(*next as usize) {
            if self.received.contains(digest) {
                continue;
            }
            let fetch_target = FetchTarget::Chunk { position, number };
            if sources.is_pending(|requested| *requested == fetch_target) {
                continue;
            }
            let is_canonical = self.is_canonical;
            let pick = sources.pick(
                CHUNK_LEN,
                |peer, source| {
                    source.may_have_snapshot(position) && (is_canonical || holders.contains(&peer))
                },
                |peer, _| holders.contains(&peer),
            );
            let Pick::Source(peer) = pick else {
                break;
            };
            sources.record_request(now, peer, fetch_target);
            requested(peer, fetch_target);
        }
        // Wait only for sources that have sent this manifest. Other sources may happen to have
        // identical chunks, but cannot be relied on.
        let is_any_left = sources.is_any_left(|peer, source| {
            holders.contains(&peer) && source.may_have_snapshot(position)
        });
        let is_awaited =
            sources.is_pending(|requested| matches!(requested, FetchTarget::Chunk { .. }));
        if !is_any_left && !is_awaited {
            self.stage = DownloadStage::Backoff(now + sources.pause());
        }
        DownloadStep::Wait
    }

    fn complete(&mut self) -> DownloadStep {
        let DownloadStage::Chunks { manifest, .. } =
            std::mem::replace(&mut self.stage, DownloadStage::Idle)
        else {
            return DownloadStep::Wait;
        };
        let received = self.received.take();
        self.received = ReceivedChunks::new(self.buffer_len);
        self.oversized_len = None;
        let chunks = manifest
            .chunks
            .iter()
            .filter_map(|digest| received.get(digest).cloned())
            .collect();
        DownloadStep::Complete(Snapshot { manifest, chunks })
    }
}

/// The responses that the selection of a snapshot waits for.
#[derive(Clone, Copy)]
struct ManifestSearch {
    awaits_followers: bool,
    /// Whether the leader is asked even if a follower offers a snapshot.
    ///
    /// Liveness: a passive follower saves no smaller snapshot for a member that lacks space.
    needs_leader: bool,
}

/// Requests manifests from the followers and then from the leader. Returns the next stage once it
/// is decided.
fn choose(
    now: Instant,
    responses: &BTreeMap<PeerId, Option<Manifest>>,
    search: ManifestSearch,
    sources: &mut Sources,
    requested: &mut impl FnMut(PeerId, FetchTarget),
) -> Option<DownloadStage> {
    for leader in [false, true] {
        let unasked: Vec<_> = sources
            .usable(leader)
            .filter(|(peer, _)| !responses.contains_key(peer))
            .collect();
        for (peer, has_room) in unasked {
            if has_room && !sources.is_pending_at(peer, &FetchTarget::Manifest) {
                sources.record_request(now, peer, FetchTarget::Manifest);
                requested(peer, FetchTarget::Manifest);
            }
        }
        let is_open = sources
            .usable(leader)
            .any(|(peer, _)| !responses.contains_key(&peer));
        if is_open && (search.awaits_followers || leader) {
            return None;
        }
        let best = responses
            .iter()
            .filter(|(peer, _)| sources.is_trusted(peer))
            .filter_map(|(_, manifest)| manifest.as_ref())
            .max_by_key(|manifest| manifest.position.index);
        if let Some(best) = best.filter(|_| leader || !search.needs_leader) {
            let has_it = |answer: &Option<Manifest>| answer.as_ref() == Some(best);
            return Some(DownloadStage::Chunks {
                manifest: best.clone(),
                holders: responses
                    .iter()
                    .filter(|(_, answer)| has_it(answer))
                    .map(|(peer, _)| *peer)
                    .collect(),
                next: 0,
            });
        }
    }
    Some(DownloadStage::Backoff(now + sources.pause()))
}

/// The error for a response that no honest source would send.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct InvalidResponse;

fn is_valid(manifest: &Manifest, generation: Generation) -> bool {
    manifest.generation == generation
        && manifest.position.index <= INDEX_MAX
        && manifest.configured_at <= manifest.position.index
        && manifest.configuration.is_valid()
        && (1..=CHUNKS_MAX).contains(&manifest.chunks.len())
}
