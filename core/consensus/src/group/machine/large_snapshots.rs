//! Encodes large snapshots in the background, and transfers them from store to store.
//!
//! A durable member stages each encoded part in its store, and retains only the manifest. An
//! in-memory member encodes a large snapshot only on request, and drops it after the transfer.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use smalti_base::id::{Digest, PeerId};
use smalti_base::time::{Duration, Instant};

use super::GroupMachine;
use crate::raft::CatchUp;
use crate::{
    ChunkStream, Config, ConflictDecision, DownloadPart, Index, Manifest, Message, Payload,
    Position, Snapshot, StagedChunk, Summary, WriteId, chunk_digest,
};

/// The size in bytes at which a job encodes no further chunk.
const STEP_BYTES: u64 = 1 << 20;

/// The assumed speed of saving a snapshot, in bytes per millisecond. It determines the delays with
/// which the voters take turns to save a snapshot.
const BYTES_PER_MILLISECOND: u64 = 100_000;

/// The maximum number of pending chunk reads for one peer. An honest peer requests fewer.
const READS_PER_PEER_MAX: usize = 192;

/// Encodes the next part of a large snapshot.
///
/// The driver obtains a job from [`GroupMachine::poll_encode_job`], runs it on another thread, and
/// returns the result to [`GroupMachine::encode_job_finished`].
pub struct EncodeJob {
    stream: ChunkStream,
    bytes: u64,
}

/// The result of an [`EncodeJob`].
pub struct EncodedPart {
    /// `None` if the state could not be restored from its chunks.
    chunks: Option<Vec<(Digest, Bytes)>>,
    /// The remaining chunks, or `None` after the last one.
    rest: Option<ChunkStream>,
}

impl EncodeJob {
    /// Encodes and hashes about one mebibyte.
    #[must_use]
    pub fn run(mut self) -> EncodedPart {
        let (mut chunks, mut bytes) = (Vec::new(), 0);
        let (chunks, rest) = loop {
            match self.stream.next() {
                Some(Some(chunk)) => {
                    bytes += chunk.len() as u64;
                    chunks.push((chunk_digest(&chunk), chunk));
                    if bytes >= self.bytes {
                        break (Some(chunks), Some(self.stream));
                    }
                }
                Some(None) => break (None, None),
                None => break (Some(chunks), None),
            }
        };
        EncodedPart { chunks, rest }
    }
}

/// A peer's request for a chunk of the snapshot in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkRead {
    peer: PeerId,
    /// The position of the snapshot.
    pub position: Position,
    /// The number of the chunk.
    pub number: u32,
}

/// The progress of encoding one snapshot.
struct Encoding {
    /// The manifest, with the digests of the chunks so far.
    manifest: Manifest,
    summary: Summary,
    /// The total size of the log at the snapshot's position.
    log_bytes: u64,
    len: u64,
    size_hint: usize,
    stage: EncodingStage,
    /// The chunks so far, or `None` if they are staged in the store.
    retained: Option<Vec<Bytes>>,
    /// The time and the total log size for which the encoding waits, so that other voters save
    /// their snapshots first. The encoding starts when either is reached. `None` once it may start.
    start: Option<(Instant, u64)>,
}

enum EncodingStage {
    /// The next job can start once this write is durable.
    Idle(ChunkStream, WriteId),
    Running,
    Complete,
}

/// The sizes that determine when a saved snapshot is replaced.
#[derive(Clone, Copy)]
pub(super) struct SavedSnapshot {
    /// The total size of the log at the snapshot's position.
    pub(super) log_bytes: u64,
    /// The encoded size in bytes.
    pub(super) len: u64,
    /// See [`crate::ReplicatedState::size_hint`].
    pub(super) size_hint: usize,
}

/// The state of a member's large snapshots.
#[derive(Default)]
pub(super) struct LargeSnapshots {
    encoding: Option<Encoding>,
    /// The saved snapshot, if it is large.
    saved: Option<SavedSnapshot>,
    /// Whether this member has requested a snapshot point to replace `saved` after deletions.
    has_requested_point: bool,
    /// The last snapshot that was encoded completely.
    encoded: Option<(Position, Summary)>,
    /// The peers that wait for a manifest, each with the lowest position that it accepts.
    waiting: BTreeMap<PeerId, Position>,
    /// Whether a job is running. Its snapshot may have been abandoned. No other job starts until it
    /// has finished, so its chunks cannot be mistaken for those of the next snapshot.
    has_job: bool,
    reads: VecDeque<ChunkRead>,
    /// The number of requests at the front of `reads` that the driver has started.
    started_reads: usize,
    /// Whether the driver is writing a part of a download.
    is_writing_download: bool,
}

impl LargeSnapshots {
    /// Abandons the current encoding, because a newer snapshot replaces it. `saved` describes
    /// that snapshot if it is large.
    pub(super) fn replace_saved(&mut self, saved: Option<SavedSnapshot>) {
        (self.encoding, self.saved, self.has_requested_point) = (None, saved, false);
    }

    /// Forgets the snapshots and the requests of the previous generation.
    pub(super) fn reset(&mut self) {
        self.replace_saved(None);
        self.encoded = None;
        self.waiting.clear();
    }

    /// Returns the index of the snapshot that is being encoded.
    pub(super) fn encoding_index(&self) -> Option<Index> {
        Some(self.encoding.as_ref()?.manifest.position.index)
    }

    /// Returns the position of an encoded or partly encoded snapshot to which the members of the
    /// generation `loser` may switch.
    pub(super) fn lowest_above(&self, loser: &Summary, config: &Config) -> Option<Position> {
        let encoding = self.encoding.as_ref();
        let encoding = encoding.map(|it| (it.manifest.position, it.summary));
        let mut known = self.encoded.into_iter().chain(encoding);
        let wins = |ours: &Summary| loser.decision(ours, config) == ConflictDecision::Switch;
        Some(known.find(|(_, ours)| wins(ours))?.0)
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        Some(self.encoding.as_ref()?.start?.0)
    }

    /// Returns the number of bytes by which the log grows between two saved snapshots. This is the
    /// size of the previous snapshot, rounded down to a power of two. The cost of snapshots per
    /// written byte is therefore constant (Ongaro 2014, section 5.1.2).
    ///
    /// Rounding to a power of two makes the members save the same snapshot points, so that they can
    /// compare their states and serve a transfer together.
    fn period(&self) -> u64 {
        self.saved.map_or(1, |it| 1 << it.len.max(1).ilog2())
    }

    /// Returns whether the log has grown enough to save another snapshot. `log_bytes` is the total
    /// size of the log at the snapshot point.
    fn is_due(&self, log_bytes: u64) -> bool {
        let period = self.period();
        self.saved
            .is_none_or(|saved| log_bytes / period > saved.log_bytes / period)
    }

    /// Returns whether a state of `size_hint` is less than half as large as the saved snapshot.
    /// Saving a snapshot after each halving at most doubles the total cost of snapshots.
    fn has_shrunk(&self, size_hint: usize) -> bool {
        self.saved
            .is_some_and(|saved| size_hint < saved.size_hint.div_ceil(2))
    }
}

impl GroupMachine {
    /// Appends a snapshot point if most of a large state was deleted. An idle group would otherwise
    /// never return the disk space.
    pub(super) fn request_point_after_deletions(&mut self) {
        if self.large.saved.is_none() || self.replica.is_lent() {
            return;
        }
        let is_due = self.group.accepts_commands()
            && self.large.has_shrunk(self.replica.state().size_hint());
        if !std::mem::replace(&mut self.large.has_requested_point, is_due) && is_due {
            self.group.append_own(Payload::SnapshotPoint);
        }
    }

    /// Returns the next job that encodes a part of a snapshot.
    pub fn poll_encode_job(&mut self) -> Option<EncodeJob> {
        if self.large.has_job || self.group.is_stopped() {
            return None;
        }
        let bytes = self.replica.small_len_max().min(STEP_BYTES);
        // Waiting for the previous part bounds the memory, and lets other writes go first.
        let disk = &self.group.ctx.disk;
        let is_ready = |encoding: &&mut Encoding| {
            let is_idle =
                matches!(encoding.stage, EncodingStage::Idle(_, it) if disk.is_durable(it));
            is_idle && encoding.start.is_none()
        };
        let encoding = self.large.encoding.as_mut().filter(is_ready)?;
        self.large.has_job = true;
        match std::mem::replace(&mut encoding.stage, EncodingStage::Running) {
            EncodingStage::Idle(stream, _) => Some(EncodeJob { stream, bytes }),
            EncodingStage::Running | EncodingStage::Complete => None,
        }
    }

    /// Stores the chunks that a job has encoded.
    pub fn encode_job_finished(&mut self, now: Instant, part: EncodedPart) {
        (self.now, self.is_turn_open) = (now, true);
        self.large.has_job = false;
        let is_current = |it: &&mut Encoding| matches!(it.stage, EncodingStage::Running);
        let encoding = self.large.encoding.as_mut().filter(is_current);
        let Some(encoding) = encoding.filter(|_| !self.group.is_stopped()) else {
            return;
        };
        let position = encoding.manifest.position;
        let Some(chunks) = part.chunks else {
            self.large.encoding = None;
            return self.replica.discard_point(position);
        };
        let ctx = &mut self.group.ctx;
        for (digest, bytes) in chunks {
            let number = encoding.manifest.chunks.len() as u32;
            encoding.manifest.chunks.push(digest);
            encoding.len += bytes.len() as u64;
            match &mut encoding.retained {
                Some(retained) => retained.push(bytes),
                None => {
                    let chunk = StagedChunk {
                        position,
                        number,
                        bytes: bytes.into(),
                    };
                    ctx.disk.stage(chunk, &mut ctx.outputs);
                }
            }
        }
        encoding.stage = match part.rest {
            Some(rest) => EncodingStage::Idle(rest, ctx.disk.latest()),
            None => EncodingStage::Complete,
        };
    }

    /// Returns the next chunk to read from the store. The read must follow all earlier writes.
    pub fn poll_chunk_read(&mut self) -> Option<ChunkRead> {
        let read = *self.large.reads.get(self.large.started_reads)?;
        self.large.started_reads += 1;
        Some(read)
    }

    /// Completes the oldest pending read. `bytes` is `None` if the store lacks the chunk.
    pub fn chunk_read_finished(&mut self, bytes: Option<Bytes>) {
        let Some(read) = self.large.reads.pop_front() else {
            return;
        };
        self.large.started_reads -= 1;
        if !self.group.is_stopped() {
            let (position, number) = (read.position, read.number);
            let chunk = Message::Chunk {
                position,
                number,
                bytes,
            };
            self.group.send(read.peer, chunk);
        }
    }

    /// Returns the number of downloaded bytes above which they are written to the store.
    pub(super) const fn download_buffer_len(&self) -> u64 {
        if self.group.ctx.disk.is_persistent() {
            self.replica.small_len_max()
        } else {
            u64::MAX
        }
    }

    /// Returns the catch-up in this generation and the catch-up of a generation switch.
    pub(super) fn catch_ups(&mut self) -> impl Iterator<Item = &mut CatchUp> {
        let switch = self.switch.as_mut().map(|it| &mut it.catch_up);
        self.catch_up.iter_mut().chain(switch)
    }

    /// Returns the progress in percent if this member is downloading a snapshot.
    #[must_use]
    pub fn download_percent(&self) -> Option<usize> {
        let switch = self.switch.as_ref().map(|it| &it.catch_up);
        self.catch_up
            .iter()
            .chain(switch)
            .find_map(CatchUp::download_percent)
    }

    /// Returns the next chunks for [`Storage::write_download`](crate::Storage::write_download). The
    /// driver passes the result to [`download_part_written`](Self::download_part_written).
    pub fn poll_download_part(&mut self) -> Option<DownloadPart> {
        if self.large.is_writing_download || self.group.is_stopped() {
            return None;
        }
        let part = self.catch_ups().find_map(|it| it.unwritten_part())?;
        self.large.is_writing_download = true;
        Some(part)
    }

    /// Replaces downloaded chunks with the handles that the store has returned.
    pub fn download_part_written(&mut self, now: Instant, part: &DownloadPart) {
        (self.now, self.is_turn_open) = (now, true);
        self.large.is_writing_download = false;
        for catch_up in self.catch_ups() {
            catch_up.part_written(now, part);
        }
    }

    /// Responds to [`Message::FetchChunk`].
    pub(super) fn serve_chunk(
        &mut self,
        now: Instant,
        peer: PeerId,
        position: Position,
        number: u32,
    ) {
        if !self.snapshot_cache.pin_stored(now, peer, position, number) {
            let answer = self.snapshot_cache.chunk(now, peer, position, number);
            return self.group.send(peer, answer);
        }
        let reads = &mut self.large.reads;
        if reads.iter().filter(|read| read.peer == peer).count() < READS_PER_PEER_MAX {
            reads.push_back(ChunkRead {
                peer,
                position,
                number,
            });
        }
    }

    /// Sends `peer` the manifest of a snapshot at `lowest` or above, once one is encoded.
    pub(super) fn serve_manifest(&mut self, now: Instant, peer: PeerId, lowest: Position) {
        let is_large = self.replica.large_point().is_some();
        if !is_large {
            self.cache_snapshot(now);
        }
        let cached = self.snapshot_cache.latest().map(|it| it.manifest.position);
        let cached = cached.filter(|cached| *cached >= lowest);
        // Do not offer a cached snapshot if the entries directly after it have been compacted. The
        // peer would need another snapshot after installing it.
        let first_retained = self.group.raft.log().first_retained();
        if is_large && cached.is_none_or(|cached| cached.index.next() < first_retained) {
            self.large.waiting.insert(peer, lowest);
            return;
        }
        let answer = match cached {
            Some(_) => self.snapshot_cache.manifest(now, peer),
            None => Message::Manifest(None),
        };
        self.group.send(peer, answer);
    }

    /// Completes the current encoding, responds to the waiting peers, and starts the next encoding.
    pub(super) fn advance_encoding(&mut self, now: Instant) {
        let is_in_memory = self.complete_encoding(now);
        for (peer, lowest) in std::mem::take(&mut self.large.waiting) {
            if self.group.ctx.peers.contains_key(&peer) {
                self.serve_manifest(now, peer, lowest);
            }
        }
        if is_in_memory {
            self.snapshot_cache.release_latest();
        }
        let is_awaited = !self.large.waiting.is_empty();
        let is_unused = |it: &mut Encoding| it.retained.is_some() && !is_awaited;
        self.large.encoding.take_if(is_unused);
        if self.large.encoding.is_none() {
            self.large.encoding = self.next_encoding(now);
        }
        if let Some(encoding) = &mut self.large.encoding {
            let log_bytes = self.replica.log_bytes();
            let has_ended = |it: &mut (Instant, u64)| now >= it.0 || log_bytes >= it.1;
            encoding.start.take_if(|it| is_awaited || has_ended(it));
        }
    }

    /// Publishes a completely encoded snapshot. Returns whether its chunks are in memory.
    fn complete_encoding(&mut self, now: Instant) -> bool {
        // Saving a snapshot deletes the previous one, so wait while a peer is fetching the previous
        // one. The wait ends once the log has grown too much, so that a peer cannot prevent
        // compaction.
        let may_wait = self.snapshot_cache.is_store_fetched() && self.large.waiting.is_empty();
        let (log_bytes, window) = (self.replica.log_bytes(), self.group.config.snapshot_bytes);
        let is_ready = |it: &mut Encoding| {
            let must_wait = may_wait && log_bytes.saturating_sub(it.log_bytes) < it.len.max(window);
            matches!(it.stage, EncodingStage::Complete) && !must_wait
        };
        let Some(encoding) = self.large.encoding.take_if(is_ready) else {
            return false;
        };
        let manifest = encoding.manifest;
        self.large.encoded = Some((manifest.position, encoding.summary));
        if let Some(chunks) = encoding.retained {
            let snapshot = Arc::new(Snapshot::in_memory(manifest, chunks));
            self.snapshot_cache.put(now, snapshot);
            return true;
        }
        self.saving.complete(&manifest, false, &mut self.group.ctx);
        self.snapshot_cache.put_stored(now, manifest, encoding.len);
        self.large.replace_saved(Some(SavedSnapshot {
            log_bytes: encoding.log_bytes,
            len: encoding.len,
            size_hint: encoding.size_hint,
        }));
        false
    }

    /// Starts to encode the latest snapshot point if it is due, or if a peer waits for it.
    fn next_encoding(&self, now: Instant) -> Option<Encoding> {
        let point = self.replica.large_point()?;
        let is_saved = self.saving.should_save(point.position.index);
        let is_due = self.large.is_due(point.log_bytes) || self.large.has_shrunk(point.size_hint);
        if self.large.waiting.is_empty() && !(is_saved && is_due) {
            return None;
        }
        let (manifest, stream) = point.to_stream()?;
        // The voters take turns, so that a quorum of them is not slowed down at the same time.
        let voters = &self.group.raft.configuration().voters;
        let turn = voters
            .iter()
            .filter(|it| **it < self.group.raft.me())
            .count() as u64;
        let len = self.large.saved.map_or(0, |it| it.len);
        let delay = Duration::from_millis(turn * len / BYTES_PER_MILLISECOND);
        let growth = turn * self.large.period() / (2 * voters.len().max(1) as u64);
        Some(Encoding {
            manifest,
            summary: point.summary(),
            log_bytes: point.log_bytes,
            len: 0,
            size_hint: point.size_hint,
            stage: EncodingStage::Idle(stream, WriteId(0)),
            retained: (!is_saved).then(Vec::new),
            start: Some((now + delay, point.log_bytes.saturating_add(growth))),
        })
    }
}
