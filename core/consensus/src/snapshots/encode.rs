//! Encodes snapshot points one part at a time, and decides which points are encoded.
//!
//! A durable member stages each encoded part in its store, and retains only the manifest. An
//! in-memory member encodes a point to check it, and retains the chunks only for a transfer.

use std::any::Any;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use smalti_base::id::Digest;
use smalti_base::time::{Duration, Instant};

use crate::application::{ChunkStream, ReplicatedState};
use crate::config::Config;
use crate::context::Context;
use crate::driver::{ComputeWork, WriteId};
use crate::entries::Summary;
use crate::events::SyncPoint;
use crate::ids::{Index, Position};
use crate::replica::Frozen;
use crate::storage::{Manifest, StagedChunk, chunk_digest};

/// The assumed speed of saving a snapshot, in bytes per millisecond. It determines the delays with
/// which the voters take turns to save a snapshot.
const BYTES_PER_MILLISECOND: u64 = 100_000;

/// Returns the maximum size in bytes of a snapshot in the store. A small snapshot may use the
/// reserve, because it lets the member compact its log.
fn len_max(ctx: &Context) -> u64 {
    ctx.limits.disk.room().max(ctx.limits.disk.small_len())
}

/// Makes the store delete the chunks of an incomplete snapshot, by staging one of another snapshot.
fn discard_staged(ctx: &mut Context) {
    let chunk = StagedChunk {
        position: Position::ZERO,
        number: 0,
        bytes: Bytes::new().into(),
    };
    ctx.disk.stage(chunk, &mut ctx.outputs);
}

/// The work of one job, which encodes and hashes the next chunks.
pub(crate) struct EncodeStep {
    stream: ChunkStream,
    /// The size in bytes at which the step encodes no further chunk.
    len_max: u64,
}

/// The result of an [`EncodeStep`].
pub(crate) struct EncodedPart {
    /// `None` if the state could not be restored from its chunks.
    chunks: Option<Vec<(Digest, Bytes)>>,
    /// The remaining chunks, or `None` after the last one.
    rest: Option<ChunkStream>,
}

impl fmt::Debug for EncodeStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Encode")
    }
}

impl ComputeWork for EncodeStep {
    /// The cost is unknown, because the first step of some applications encodes the whole state.
    fn cost(&self) -> u64 {
        u64::MAX
    }

    fn uses_state(&self) -> bool {
        false
    }

    fn state(&self) -> Option<&dyn ReplicatedState> {
        None
    }

    fn run(mut self: Box<Self>) -> Box<dyn Any + Send> {
        let mut chunks = Vec::new();
        let mut len = 0;
        let (chunks, rest) = loop {
            match self.stream.next() {
                Some(Some(chunk)) => {
                    len += chunk.len() as u64;
                    chunks.push((chunk_digest(&chunk), chunk));
                    if len >= self.len_max {
                        break (Some(chunks), Some(self.stream));
                    }
                }
                Some(None) => break (None, None),
                None => break (Some(chunks), None),
            }
        };
        Box::new(EncodedPart { chunks, rest })
    }
}

/// The destination of the encoded chunks.
pub(crate) enum Destination {
    /// The store, which may replace its snapshot once these events are durable.
    Store(SyncPoint),
    /// Memory, because peers wait for the snapshot.
    Peers(Vec<Bytes>),
    /// The chunks are dropped, because they are encoded only to check and digest the state.
    Nowhere,
}

/// The progress of encoding one snapshot.
pub(crate) struct Encoding {
    pub(crate) point: Arc<Frozen>,
    /// The manifest, with the digests of the chunks so far.
    pub(crate) manifest: Manifest,
    pub(crate) destination: Destination,
    stage: EncodingStage,
    /// Whether the chunks have not fitted in the store. The rest is encoded to find the size.
    is_too_large: bool,
    /// The time and the total log size for which the encoding waits, so that other voters save
    /// their snapshots first. The encoding starts when either is reached. `None` once it may start.
    start: Option<(Instant, u64)>,
}

enum EncodingStage {
    /// The next step can start once this write is durable.
    Idle(ChunkStream, WriteId),
    Running,
    Complete,
}

/// The sizes of the last encoded or restored snapshot, which determine when the next one is due.
#[derive(Clone, Copy)]
struct SnapshotSize {
    position: Position,
    /// The total size of the log at the snapshot's position.
    log_bytes: u64,
    /// See [`Frozen::log_memory`].
    log_memory: u64,
    /// The encoded size in bytes.
    len: u64,
    /// See [`crate::application::ReplicatedState::size_hint`].
    size_hint: usize,
}

/// A snapshot that has not fitted on the disk.
#[derive(Clone, Copy)]
struct TooLarge {
    position: Position,
    /// The encoded size in bytes.
    len: u64,
    /// Whether the previous attempt has failed too. The node's other groups have compacted their
    /// logs in the meantime.
    is_repeated: bool,
}

/// The encoder of a member's snapshots.
pub(crate) struct SnapshotEncoder {
    /// See [`Config::inline_bytes_max`].
    cheap_len: u64,
    encoding: Option<Encoding>,
    /// Whether a step is running, whose snapshot may have been abandoned. No other step starts
    /// until it has finished, so its chunks cannot be mistaken for those of the next snapshot.
    is_running: bool,
    last: Option<SnapshotSize>,
    /// The last snapshot that was encoded completely.
    encoded: Option<(Position, Summary)>,
    /// The last point whose state could not be restored from its chunks.
    failed: Option<Position>,
    /// The last attempt to save a snapshot, if it has failed for lack of space.
    too_large: Option<TooLarge>,
}

impl SnapshotEncoder {
    pub(crate) const fn new(config: &Config) -> Self {
        Self {
            cheap_len: config.inline_bytes_max,
            encoding: None,
            is_running: false,
            last: None,
            encoded: None,
            failed: None,
            too_large: None,
        }
    }

    /// Abandons the current encoding, because a newer snapshot replaces it.
    pub(crate) fn abandon(&mut self) {
        self.encoding = None;
        self.too_large = None;
    }

    /// Returns whether a snapshot of `point` may fit on the disk. Only an attempt shows its size,
    /// so a failed one is repeated only with much more space. If it `is_forced`, it is repeated
    /// once, and then whenever the space suffices.
    pub(crate) fn fits(&self, point: &Frozen, ctx: &Context, is_forced: bool) -> bool {
        let factor = if is_forced { 1 } else { 2 };
        self.too_large.is_none_or(|it| {
            it.position != point.position
                || factor * it.len <= len_max(ctx)
                || (is_forced && !it.is_repeated)
        })
    }

    /// Returns the size in bytes of a snapshot that has failed to fit twice, and still does not.
    pub(crate) fn oversized_len(&self, ctx: &Context) -> Option<u64> {
        let TooLarge { len, .. } = self.too_large.filter(|it| it.is_repeated)?;
        (len > len_max(ctx)).then_some(len)
    }

    /// Returns the index of the current encoding, if it is for the store.
    pub(crate) fn saving(&self) -> Option<Index> {
        let encoding = self.encoding.as_ref()?;
        let is_stored = matches!(encoding.destination, Destination::Store(_));
        is_stored.then_some(encoding.point.position.index)
    }

    /// Deletes the chunks of the current encoding, whose next step is then its first one.
    pub(crate) fn rewind(&mut self, ctx: &mut Context) {
        let Some(encoding) = &mut self.encoding else {
            return;
        };
        encoding.start = None;
        if encoding.manifest.len > 0 {
            let (manifest, stream) = encoding.point.to_stream();
            encoding.manifest = manifest;
            encoding.stage = EncodingStage::Idle(stream, WriteId(0));
            discard_staged(ctx);
        }
    }

    /// Returns the size in bytes of the log since the last snapshot, if its total is `log_bytes`.
    pub(crate) fn growth(&self, log_bytes: u64) -> u64 {
        log_bytes.saturating_sub(self.last.map_or(0, |last| last.log_bytes))
    }

    /// Returns the size in bytes of the last snapshot, or zero.
    pub(crate) fn last_len(&self) -> u64 {
        self.last.map_or(0, |last| last.len)
    }

    /// Records that `point` can be restored from a snapshot of `len` bytes.
    pub(crate) fn record_size(&mut self, point: &Frozen, len: u64) {
        self.last = Some(SnapshotSize {
            position: point.position,
            log_bytes: point.log_bytes,
            log_memory: point.log_memory(),
            len,
            size_hint: point.size_hint,
        });
    }

    pub(crate) const fn is_idle(&self) -> bool {
        self.encoding.is_none()
    }

    /// Returns whether encoding `point` has failed.
    pub(crate) fn has_failed(&self, point: &Frozen) -> bool {
        self.failed == Some(point.position)
    }

    /// Returns the position of an encoded or partly encoded snapshot to which the members of the
    /// generation `loser` may switch.
    pub(crate) fn lowest_above(&self, loser: &Summary, config: &Config) -> Option<Position> {
        let point = self.encoding.as_ref().map(|encoding| &encoding.point);
        let point = point.map(|point| (point.position, point.summary()));
        let mut known = self.encoded.into_iter().chain(point);
        let wins = |ours: &Summary| loser.may_switch_to(ours, config);
        Some(known.find(|(_, ours)| wins(ours))?.0)
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        Some(self.encoding.as_ref()?.start?.0)
    }

    /// Returns the size of the last snapshot, unless it is cheap enough to encode every point.
    fn costly(&self) -> Option<SnapshotSize> {
        self.last.filter(|last| last.len > self.cheap_len)
    }

    /// Returns the number of bytes by which the log's memory grows between two encoded snapshots.
    /// This is the size of the previous snapshot, rounded down to a power of two. The cost of
    /// snapshots per written byte is therefore constant (Ongaro 2014, section 5.1.2).
    ///
    /// Rounding to a power of two makes the members encode the same snapshot points, so that they
    /// can compare their states and serve a transfer together.
    fn period(&self) -> u64 {
        self.costly().map_or(1, |last| 1 << last.len.ilog2())
    }

    /// Returns whether `point` is encoded even if no peer waits for it.
    pub(crate) fn is_due(&self, point: &Frozen) -> bool {
        let period = self.period();
        self.last.is_none_or(|last| {
            let has_grown = point.log_memory() / period > last.log_memory / period;
            point.position > last.position && (has_grown || self.has_shrunk(|| point.size_hint))
        })
    }

    /// Returns whether a state of `size_hint` is less than half as large as a costly last snapshot.
    /// Saving a snapshot after each halving at most doubles the total cost of snapshots.
    pub(crate) fn has_shrunk(&self, size_hint: impl FnOnce() -> usize) -> bool {
        self.costly()
            .is_some_and(|last| size_hint() < last.size_hint.div_ceil(2))
    }

    /// Starts to encode `point`. The voters take turns, so that a quorum of them is not slowed down
    /// at the same time. This member has the given `turn` among `voters` voters.
    pub(crate) fn begin(
        &mut self,
        now: Instant,
        point: Arc<Frozen>,
        destination: Destination,
        turn: u64,
        voters: u64,
    ) {
        let len = self.costly().map_or(0, |last| last.len);
        let delay = Duration::from_millis(turn * len / BYTES_PER_MILLISECOND);
        let growth = turn * self.period() / (2 * voters.max(1));
        let (manifest, stream) = point.to_stream();
        self.encoding = Some(Encoding {
            manifest,
            destination,
            stage: EncodingStage::Idle(stream, WriteId(0)),
            is_too_large: false,
            start: Some((now + delay, point.log_bytes.saturating_add(growth))),
            point,
        });
    }

    /// Returns the next step, if one can start. `log_bytes` is the total size of the applied log,
    /// and `is_awaited` specifies whether a peer waits for a snapshot.
    pub(crate) fn poll_step(
        &mut self,
        ctx: &Context,
        now: Instant,
        log_bytes: u64,
        is_awaited: bool,
    ) -> Option<EncodeStep> {
        let encoding = self.encoding.as_mut()?;
        if matches!(encoding.destination, Destination::Peers(_)) && !is_awaited {
            encoding.destination = Destination::Nowhere;
        }
        let start = &mut encoding.start;
        let is_urgent = is_awaited || ctx.limits.disk.is_tight();
        start.take_if(|(at, bytes)| is_urgent || now >= *at || log_bytes >= *bytes);
        // Waiting for the previous part bounds the memory, and lets other writes go first.
        let is_ready =
            matches!(encoding.stage, EncodingStage::Idle(_, write) if ctx.disk.is_durable(write));
        if !is_ready || encoding.start.is_some() || self.is_running {
            return None;
        }
        let EncodingStage::Idle(stream, _) =
            std::mem::replace(&mut encoding.stage, EncodingStage::Running)
        else {
            return None;
        };
        self.is_running = true;
        let len_max = self.cheap_len;
        Some(EncodeStep { stream, len_max })
    }

    /// Sends the chunks of a finished step to their destination.
    pub(crate) fn step_finished(&mut self, ctx: &mut Context, part: EncodedPart) {
        self.is_running = false;
        let is_current =
            |encoding: &&mut Encoding| matches!(encoding.stage, EncodingStage::Running);
        let Some(encoding) = self.encoding.as_mut().filter(is_current) else {
            return;
        };
        let position = encoding.manifest.position;
        let Some(chunks) = part.chunks else {
            // Every further point is checked until one can be restored again.
            self.last = None;
            self.failed = Some(position);
            self.encoding = None;
            return;
        };
        let len = chunks
            .iter()
            .fold(encoding.manifest.len, |len, it| len + it.1.len() as u64);
        if matches!(encoding.destination, Destination::Store(_)) && len > len_max(ctx) {
            encoding.destination = Destination::Nowhere;
            encoding.is_too_large = true;
            discard_staged(ctx);
        }
        if encoding.is_too_large && part.rest.is_none() {
            self.encoding = None;
            self.too_large = Some(TooLarge {
                position,
                len,
                is_repeated: self.too_large.is_some(),
            });
            return;
        }
        encoding.manifest.len = len;
        for (digest, bytes) in chunks {
            let number = encoding.manifest.chunks.len() as u32;
            encoding.manifest.chunks.push(digest);
            match &mut encoding.destination {
                Destination::Store(_) => {
                    let chunk = StagedChunk {
                        position,
                        number,
                        bytes: bytes.into(),
                    };
                    ctx.disk.stage(chunk, &mut ctx.outputs);
                }
                Destination::Peers(chunks) => chunks.push(bytes),
                Destination::Nowhere => {}
            }
        }
        encoding.stage = match part.rest {
            Some(rest) => EncodingStage::Idle(rest, ctx.disk.latest()),
            None => EncodingStage::Complete,
        };
    }

    /// Returns the encoding if all of its chunks are encoded.
    pub(crate) fn complete(&self) -> Option<&Encoding> {
        let encoding = self.encoding.as_ref()?;
        matches!(encoding.stage, EncodingStage::Complete).then_some(encoding)
    }

    /// Takes the [complete](Self::complete) encoding.
    pub(crate) fn take_complete(&mut self) -> Option<Encoding> {
        self.complete()?;
        let encoding = self.encoding.take()?;
        if matches!(encoding.destination, Destination::Store(_)) {
            self.too_large = None;
        }
        self.encoded = Some((encoding.point.position, encoding.point.summary()));
        self.record_size(&encoding.point, encoding.manifest.len);
        Some(encoding)
    }
}
