//! Caches snapshots for other members, and pins the log entries that those members need next.

use std::collections::BTreeMap;
use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant};

use super::download::ranges::RANGES_MAX;
use crate::config::Config;
use crate::ids::{Index, Position};
use crate::messages::Message;
use crate::storage::{Manifest, Snapshot};

/// The maximum size of the pinned entries. If the snapshot is larger than this, its size is the
/// limit instead, because more entries are written during a longer transfer.
const PINNED_BYTES: usize = 64 << 20;

/// The factor by which a peer's TTL grows after its pin has expired.
const TTL_GROWTH: u32 = 4;

/// The maximum TTL.
const TTL_MAX: Duration = Duration::from_secs(24 * 3_600);

/// The progress of the transfer for which a snapshot is pinned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TransferStage {
    /// The peer has requested a chunk.
    Started,
    /// The peer has only the manifest.
    Offered,
}

/// The data that is retained for one peer.
#[derive(Clone, Copy, Debug)]
struct Pin {
    /// The snapshot that the peer is fetching.
    position: Position,
    /// The first entry that the peer may request after the snapshot.
    needs: Index,
    /// The time at which the pin expires, unless the peer sends another request.
    until: Instant,
    /// Whether the peer has requested a chunk.
    has_started: bool,
}

/// Specifies where the chunks of the latest snapshot are, and for how long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Residence {
    /// In memory until the next snapshot.
    Memory,
    /// In memory while a peer is fetching them.
    Temporary,
    /// In the store. The cached snapshot has only a manifest.
    Store,
}

/// The latest snapshot, and an older one while a peer is still fetching it.
///
/// A newer snapshot may be created before a peer has finished fetching the previous one. To let
/// that transfer complete, the cache retains the previous snapshot and, within limits, the log
/// after it.
#[derive(Debug)]
pub(crate) struct SnapshotCache {
    latest: Option<Arc<Snapshot>>,
    residence: Residence,
    /// The number of changes to the data that must be retained for peers.
    changes: u64,
    previous: Option<Arc<Snapshot>>,
    pins: BTreeMap<PeerId, Pin>,
    /// The time without a request after which a transfer expires.
    ttl: Duration,
    /// The TTL of each connected peer that has fetched a snapshot.
    ///
    /// A peer sends no requests while it restores a large state. If that takes too long, the log
    /// after the snapshot is compacted and the transfer restarts, so the TTL grows with each
    /// attempt.
    peer_ttl: BTreeMap<PeerId, Duration>,
    /// The maximum distance between a peer's first missing entry and the entries that it requests.
    window: u64,
}

impl SnapshotCache {
    /// Creates an empty cache.
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            latest: None,
            residence: Residence::Memory,
            changes: 0,
            previous: None,
            pins: BTreeMap::new(),
            ttl: config.snapshot_ttl,
            peer_ttl: BTreeMap::new(),
            window: RANGES_MAX as u64 * config.fetch_batch(),
        }
    }

    /// Returns the latest snapshot.
    pub(crate) const fn latest(&self) -> Option<&Arc<Snapshot>> {
        self.latest.as_ref()
    }

    /// Returns the size of the latest snapshot in bytes, or zero.
    pub(crate) fn latest_len(&self) -> u64 {
        self.latest.as_ref().map_or(0, |it| it.manifest.len)
    }

    /// Stores a newer snapshot.
    pub(crate) fn put(&mut self, now: Instant, snapshot: Arc<Snapshot>) {
        self.handle_timeout(now);
        self.residence = Residence::Memory;
        self.changes += 1;
        let before = self.latest.replace(snapshot);
        // If two snapshots are being fetched, the older transfer is closer to completion and is
        // retained.
        if self.previous.is_none() {
            self.previous = before.filter(|before| self.is_fetched(before));
        }
    }

    /// Stores the manifest of a newer snapshot, whose chunks are in the store.
    pub(crate) fn put_stored(&mut self, now: Instant, manifest: Manifest) {
        let chunks = Vec::new();
        self.put(now, Arc::new(Snapshot { manifest, chunks }));
        self.residence = Residence::Store;
    }

    /// Drops the latest snapshot as soon as no peer is fetching it, unless it is in the store.
    pub(crate) fn release_latest(&mut self) {
        if self.residence == Residence::Memory {
            self.residence = Residence::Temporary;
            self.evict_unpinned();
        }
    }

    /// Returns the snapshot whose chunks are in the store.
    fn stored(&self) -> Option<&Snapshot> {
        let is_stored = self.residence == Residence::Store;
        self.latest.as_deref().filter(|_| is_stored)
    }

    /// Returns whether a peer is fetching the chunks of the snapshot in the store. A peer that has
    /// only the manifest may be waiting for disk space indefinitely.
    pub(crate) fn is_store_fetched(&self) -> bool {
        let stored = self.stored().map(|it| it.manifest.position);
        self.pins
            .values()
            .any(|pin| pin.has_started && Some(pin.position) == stored)
    }

    /// Returns whether the requested chunk must be read from the store, and renews the peer's pin
    /// in that case.
    pub(crate) fn pin_stored(
        &mut self,
        now: Instant,
        peer: PeerId,
        position: Position,
        number: u32,
    ) -> bool {
        let is_stored = self.stored().is_some_and(|it| {
            it.manifest.position == position && (number as usize) < it.manifest.chunks.len()
        });
        if is_stored {
            self.pin(now, peer, position, TransferStage::Started);
        }
        is_stored
    }

    /// Responds to [`Message::FetchManifest`].
    pub(crate) fn manifest(&mut self, now: Instant, peer: PeerId) -> Message {
        let manifest = self.latest.as_ref().map(|snapshot| &snapshot.manifest);
        let answer = Message::Manifest(manifest.cloned().map(Box::new));
        if let Some(position) = manifest.map(|manifest| manifest.position) {
            let is_pinned = self.pins.get(&peer).is_some_and(|pin| pin.until > now);
            let peer_ttl = self.peer_ttl.entry(peer).and_modify(|peer_ttl| {
                if !is_pinned {
                    *peer_ttl = (*peer_ttl * TTL_GROWTH).min(TTL_MAX);
                }
            });
            peer_ttl.or_insert(self.ttl);
            self.pin(now, peer, position, TransferStage::Offered);
        }
        answer
    }

    /// Responds to [`Message::FetchChunk`].
    pub(crate) fn chunk(
        &mut self,
        now: Instant,
        peer: PeerId,
        position: Position,
        number: u32,
    ) -> Message {
        let snapshot = [&self.latest, &self.previous]
            .into_iter()
            .flatten()
            .find(|snapshot| snapshot.manifest.position == position);
        let bytes = snapshot
            .and_then(|snapshot| snapshot.chunks.get(number as usize)?.in_memory())
            .cloned();
        if bytes.is_some() {
            self.pin(now, peer, position, TransferStage::Started);
        }
        Message::Chunk {
            position,
            number,
            bytes,
        }
    }

    /// Records that `peer` requests entries from `first`. This renews its pin, because it may need
    /// more of the entries after its snapshot.
    pub(crate) fn record_fetch(&mut self, now: Instant, peer: PeerId, first: Index) {
        let until = now + self.ttl_of(&peer);
        if let Some(pin) = self.pins.get_mut(&peer)
            && first > pin.position.index
        {
            pin.until = until;
            self.changes += 1;
            // A peer never requests entries more than one window beyond its first missing entry.
            pin.needs = pin.needs.max(Index(first.0.saturating_sub(self.window)));
        }
    }

    /// Renews the pin of `peer`, which is still preparing to install its snapshot.
    pub(crate) fn renew(&mut self, now: Instant, peer: PeerId) {
        let until = now + self.ttl_of(&peer);
        if let Some(pin) = self.pins.get_mut(&peer) {
            pin.until = until;
        }
    }

    /// Releases all data that is retained for a disconnected peer.
    pub(crate) fn forget(&mut self, peer: &PeerId) {
        self.pins.remove(peer);
        self.peer_ttl.remove(peer);
        self.evict_unpinned();
    }

    /// Returns a counter that increases whenever the result of [`retain_from`](Self::retain_from)
    /// may change.
    pub(crate) const fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns the first log index to retain, which is `wanted` if no peer has pinned earlier
    /// entries. `size` returns the size of an entry, and is only called for pinned entries.
    ///
    /// A pin that exceeds the size limit is ignored entirely, because retaining only some of its
    /// entries would not help the peer.
    pub(crate) fn retain_from(
        &self,
        now: Instant,
        wanted: Index,
        mut size: impl FnMut(Index) -> Option<usize>,
    ) -> Index {
        let mut pins: Vec<_> = self
            .pins
            .values()
            .filter(|pin| pin.until > now)
            .map(|pin| pin.needs)
            .filter(|from| *from < wanted)
            .collect();
        pins.sort_unstable();
        let bytes_max = PINNED_BYTES.max(self.latest_len().try_into().unwrap_or(usize::MAX));
        let mut keep = wanted;
        let mut bytes = 0_usize;
        let mut at = wanted;
        while let Some(pin) = pins.pop() {
            while at > pin {
                let Some(len) = size(at.previous()) else {
                    return keep;
                };
                at = at.previous();
                bytes = bytes.saturating_add(len);
                if bytes > bytes_max {
                    return keep;
                }
            }
            keep = pin;
        }
        keep
    }

    /// Returns when [`handle_timeout`](Self::handle_timeout) must be called.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.pins.values().map(|pin| pin.until).min()
    }

    /// Removes expired pins.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        let before = self.pins.len();
        self.pins.retain(|_, pin| pin.until > now);
        if self.pins.len() < before {
            self.evict_unpinned();
        }
    }

    fn pin(&mut self, now: Instant, peer: PeerId, position: Position, stage: TransferStage) {
        let has_started = stage == TransferStage::Started;
        let until = now + self.ttl_of(&peer);
        let needs = position.index.next();
        self.pins.insert(
            peer,
            Pin {
                position,
                needs,
                until,
                has_started,
            },
        );
        self.evict_unpinned();
    }

    fn ttl_of(&self, peer: &PeerId) -> Duration {
        self.peer_ttl.get(peer).copied().unwrap_or(self.ttl)
    }

    /// Drops the previous snapshot and a temporary one, unless a peer is fetching them.
    fn evict_unpinned(&mut self) {
        self.changes += 1;
        let previous = self.previous.take();
        self.previous = previous.filter(|previous| self.is_fetched(previous));
        if self.residence == Residence::Temporary {
            let latest = self.latest.take();
            self.latest = latest.filter(|latest| self.is_fetched(latest));
        }
    }

    fn is_fetched(&self, snapshot: &Snapshot) -> bool {
        let position = snapshot.manifest.position;
        self.pins.values().any(|pin| pin.position == position)
    }
}
