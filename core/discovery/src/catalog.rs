//! The catalog, which stores a node's view of its peers.
//!
//! The signed entries form a join-semilattice. For each peer, the entry with the highest
//! [precedence](VerifiedEntry::precedence) wins, so merging is commutative, associative and
//! idempotent, and all nodes converge regardless of the order in which they exchange entries. A
//! departure is an ordinary entry (a tombstone), so it replaces the peer's earlier entries.

use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::{Arc, LazyLock};

use im::OrdMap;
use im::ordmap::DiffItem;
use smalti_base::id::{Incarnation, PeerId};
use smalti_base::time::{Duration, Instant};

use super::config::Config;
use super::entry::{EntryVersion, PeerEntry, Status, VerifiedEntry};
use super::range::{Fingerprint, PARTS, Range};

/// An immutable snapshot of the peers that a node knows. Cloning takes constant time.
///
/// The methods return only *visible* peers. A peer is visible unless it has left, its entry has
/// expired, or its round-trip time exceeds [`Config::max_rtt`]. The catalog
/// is eventually consistent. By default, a crashed peer remains visible for up to 300 s.
///
/// # Examples
/// ```
/// # mod smalti { pub mod discovery { pub use smalti_discovery::*; } }
/// use smalti::discovery::Catalog;
///
/// fn print_peers(catalog: &Catalog) {
///     for peer in catalog.peers() {
///         println!("{} at {:?}", peer.id(), peer.addresses());
///     }
/// }
/// ```
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    local: Option<PeerId>,
    signed: OrdMap<PeerId, Record>,
    unsigned: OrdMap<PeerId, Arc<PeerEntry>>,
    rtts: OrdMap<PeerId, Duration>,
    max_rtt: Option<Duration>,
    /// The age at which an entry expires.
    purge_after: Duration,
    /// The number of overdue entries that have been renewed, which wraps around.
    revivals: u32,
    /// The number of signed entries that are not tombstones, including this node's own.
    alive: usize,
    /// The encoded size of all signed entries.
    bytes: usize,
    fingerprints: CatalogFingerprints,
    /// Whether the node has bootstrap peers, and has not completed a sync yet.
    sync: SyncState,
}

/// A peer's catalog entry and the round-trip time (RTT) that this node has measured to the peer.
///
/// The `require` predicates of producers, consumers and callers receive this type. It dereferences
/// to [`PeerEntry`].
///
/// # Examples
/// ```
/// # mod smalti { pub mod discovery { pub use smalti_discovery::*; } }
/// # use std::time::Duration;
/// use smalti::discovery::PeerInfo;
///
/// fn is_nearby_matcher(peer: &PeerInfo<'_>) -> bool {
///     peer.has_tag(&"matcher".into()) && peer.rtt_below(Duration::from_millis(20))
/// }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerInfo<'a> {
    /// The peer's catalog entry.
    pub entry: &'a PeerEntry,
    /// Whether the peer signed the entry. An unsigned entry was inserted by the local application.
    pub is_signed: bool,
    /// The smoothed RTT to the peer, or `None` if it has not been measured yet.
    pub rtt: Option<Duration>,
}

impl PeerInfo<'_> {
    /// Returns the smoothed RTT, or `None` if it has not been measured yet.
    ///
    /// By default, a node measures the RTT to each peer every 30 s, and less often if it has more
    /// than 32 peers.
    #[must_use]
    pub const fn rtt(&self) -> Option<Duration> {
        self.rtt
    }

    /// Returns `true` if the RTT is below `limit` or has not been measured yet.
    ///
    /// A predicate that uses this method accepts a new peer until the first measurement. To reject
    /// unmeasured peers, use `peer.rtt().is_some_and(|rtt| rtt < limit)`.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub mod discovery { pub use smalti_discovery::*; } }
    /// # use std::time::Duration;
    /// use smalti::discovery::PeerInfo;
    ///
    /// // A predicate for the `require` method of a producer, consumer or caller.
    /// fn is_nearby(peer: &PeerInfo<'_>) -> bool {
    ///     peer.rtt_below(Duration::from_millis(20))
    /// }
    /// ```
    #[must_use]
    pub fn rtt_below(&self, limit: Duration) -> bool {
        self.rtt.is_none_or(|rtt| rtt < limit)
    }
}

impl Deref for PeerInfo<'_> {
    type Target = PeerEntry;

    fn deref(&self) -> &PeerEntry {
        self.entry
    }
}

/// A signed entry and its expiry time.
#[derive(Clone, Debug)]
pub(super) struct Record {
    pub(super) entry: VerifiedEntry,
    /// A copy of the entry's version, which is the most frequently read field. In a large network,
    /// every access to the entry itself is a CPU cache miss.
    pub(super) version: EntryVersion,
    /// The time at which the entry reaches the purge age.
    pub(super) expires: Instant,
    /// The record's key in the expiry index. This is never later than `expires`.
    pub(super) check_at: Instant,
}

impl PartialEq for Record {
    fn eq(&self, other: &Self) -> bool {
        self.entry == other.entry
    }
}

/// The progress of a node towards its first catalog sync.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SyncState {
    /// The node is dialling its bootstrap peers.
    #[default]
    Dialling,
    /// The node has no bootstrap peer, or has failed to sync with each of them.
    Isolated,
    /// The node has completed a sync that it has started, and expects no better one.
    Synced,
}

impl Catalog {
    pub(super) fn new(local: PeerId, config: &Config) -> Self {
        Self {
            local: Some(local),
            max_rtt: config.max_rtt,
            purge_after: config.purge_after,
            sync: if config.bootstrap.iter().any(|peer| peer.id != Some(local)) {
                SyncState::Dialling
            } else {
                SyncState::Isolated
            },
            ..Self::default()
        }
    }

    /// Returns whether the node has synced with a peer since it started.
    #[doc(hidden)]
    #[must_use]
    pub const fn sync_state(&self) -> SyncState {
        self.sync
    }

    /// Records that the node has reached at least `state`, and returns whether that is a change.
    pub(super) fn advance_sync(&mut self, state: SyncState) -> bool {
        let before = self.sync;
        self.sync = before.max(state);
        self.sync != before
    }

    /// Returns all visible peers except this node, in the order of [`iter`](Self::iter).
    ///
    /// If a peer has both a signed and an unsigned entry, only the signed entry is returned.
    pub fn peers(&self) -> impl Iterator<Item = &PeerEntry> {
        self.iter().filter(|entry| !self.is_local(&entry.id))
    }

    /// Returns the signed entries of all visible peers except this node, ordered by id.
    pub fn signed_peers(&self) -> impl Iterator<Item = &VerifiedEntry> {
        self.signed
            .values()
            .map(|record| &record.entry)
            .filter(|entry| self.is_visible(entry) && !self.is_local(&entry.id))
    }

    /// Returns the unsigned entries of visible peers that have no live signed entry, ordered by id.
    pub fn unsigned_peers(&self) -> impl Iterator<Item = &PeerEntry> {
        self.unsigned
            .values()
            .map(|entry| &**entry)
            .filter(|entry| self.is_visible_unsigned(entry))
    }

    /// Returns all visible entries, including this node's own.
    ///
    /// Signed entries come first, followed by unsigned entries. Each kind is ordered by id.
    pub fn iter(&self) -> impl Iterator<Item = &PeerEntry> {
        let signed = self.signed.values().map(|record| &record.entry);
        let signed = signed.filter(|entry| self.is_visible(entry));
        signed.map(|entry| &**entry).chain(self.unsigned_peers())
    }

    /// Returns the entry of `peer`, or `None` if the peer is not visible.
    #[must_use]
    pub fn get(&self, peer: &PeerId) -> Option<&PeerEntry> {
        match self.get_signed(peer) {
            Some(entry) => Some(entry),
            None => {
                let entry = &**self.unsigned.get(peer)?;
                self.is_visible_unsigned(entry).then_some(entry)
            }
        }
    }

    /// Returns the signed entry of `peer`, or `None` if the peer has none or is not visible.
    #[must_use]
    pub fn get_signed(&self, peer: &PeerId) -> Option<&VerifiedEntry> {
        let record = self.signed.get(peer)?;
        self.is_visible(&record.entry).then_some(&record.entry)
    }

    /// Returns the incarnation in which `peer` has announced its departure, if it has.
    #[doc(hidden)]
    #[must_use]
    pub fn departure_of(&self, peer: &PeerId) -> Option<Incarnation> {
        let entry = &self.signed.get(peer)?.entry;
        entry.is_departed().then_some(entry.incarnation)
    }

    /// Returns this node's own entry.
    #[must_use]
    pub fn local(&self) -> Option<&VerifiedEntry> {
        self.signed.get(&self.local?).map(|record| &record.entry)
    }

    /// Returns the number of visible peers, excluding this node.
    #[must_use]
    pub fn peers_count(&self) -> usize {
        if self.max_rtt.is_none() && self.unsigned.is_empty() {
            self.alive - usize::from(self.local().is_some_and(|own| own.status == Status::Alive))
        } else {
            self.peers().count()
        }
    }

    /// Returns the smoothed round-trip time to `peer`, or `None` if it has not been measured yet.
    #[must_use]
    pub fn rtt(&self, peer: &PeerId) -> Option<Duration> {
        self.rtts.get(peer).copied()
    }

    /// Returns the entry and round-trip time of `peer`, or `None` if the peer is not visible.
    #[must_use]
    pub fn info(&self, peer: &PeerId) -> Option<PeerInfo<'_>> {
        Some(PeerInfo {
            entry: self.get(peer)?,
            is_signed: self.get_signed(peer).is_some(),
            rtt: self.rtt(peer),
        })
    }

    /// Returns a superset of the peers whose [`info`](Self::info) differs from that in `earlier`.
    /// If `earlier` is a previous state of this catalog, the cost is proportional to the changes.
    #[doc(hidden)]
    pub fn touched_since(&self, earlier: &Self) -> BTreeSet<PeerId> {
        let mut touched = BTreeSet::new();
        touched.extend(earlier.signed.diff(&self.signed).map(|item| peer_of(&item)));
        let unsigned = earlier.unsigned.diff(&self.unsigned);
        touched.extend(unsigned.map(|item| peer_of(&item)));
        touched.extend(earlier.rtts.diff(&self.rtts).map(|item| peer_of(&item)));
        touched
    }

    /// Returns whether the two catalogs share their entries and round-trip times, in constant time.
    #[doc(hidden)]
    #[must_use]
    pub fn is_clone_of(&self, other: &Self) -> bool {
        self.signed.ptr_eq(&other.signed)
            && self.unsigned.ptr_eq(&other.unsigned)
            && self.rtts.ptr_eq(&other.rtts)
    }

    /// Returns whether `peer` is not visible, or has not renewed its entry in time.
    #[doc(hidden)]
    #[must_use]
    pub fn is_overdue(&self, now: Instant, peer: &PeerId) -> bool {
        self.get(peer).is_none() || self.overdue_at(peer).is_some_and(|at| at <= now)
    }

    /// Returns the time at which the entry of `peer` exceeds that peer's longest announce interval.
    /// This node's own entry and unsigned entries are never overdue.
    #[doc(hidden)]
    #[must_use]
    pub fn overdue_at(&self, peer: &PeerId) -> Option<Instant> {
        let record = self.signed.get(peer).filter(|_| !self.is_local(peer))?;
        (!record.entry.is_departed()).then(|| self.record_overdue_at(record))
    }

    pub(super) fn is_record_overdue(&self, now: Instant, record: &Record) -> bool {
        self.record_overdue_at(record) <= now
    }

    fn record_overdue_at(&self, record: &Record) -> Instant {
        // An entry is not overdue at the instant at which its renewal may still be created.
        let interval = record.entry.announce_interval_max() + Duration::from_nanos(1);
        record.expires - self.purge_after.saturating_sub(interval)
    }

    /// Returns whether an overdue entry has been renewed since `earlier`.
    #[doc(hidden)]
    #[must_use]
    pub const fn has_revived_since(&self, earlier: &Self) -> bool {
        self.revivals != earlier.revivals
    }

    /// Records that `replaced` has been renewed at `now`.
    pub(super) fn record_renewal(&mut self, now: Instant, replaced: &Record) {
        if self.is_record_overdue(now, replaced) {
            self.revivals = self.revivals.wrapping_add(1);
        }
    }

    /// Returns whether `peer` is the node that owns this catalog.
    pub(super) fn is_local(&self, peer: &PeerId) -> bool {
        self.local.as_ref() == Some(peer)
    }

    fn is_visible(&self, entry: &VerifiedEntry) -> bool {
        entry.status == Status::Alive && !self.exceeds_max_rtt(&entry.id)
    }

    fn is_visible_unsigned(&self, entry: &PeerEntry) -> bool {
        let signed = self.signed.get(&entry.id);
        signed.is_none_or(|record| record.entry.status == Status::Departed)
            && !self.exceeds_max_rtt(&entry.id)
    }

    /// Returns whether `peer` is hidden because its round-trip time exceeds `max_rtt`.
    #[doc(hidden)]
    pub fn exceeds_max_rtt(&self, peer: &PeerId) -> bool {
        self.max_rtt
            .is_some_and(|max| self.rtts.get(peer).is_some_and(|rtt| *rtt > max))
    }

    /// Returns the stored entry of `peer` if its digest equals `digest`.
    pub(super) fn get_by_digest(
        &self,
        peer: &PeerId,
        digest: &smalti_base::id::Digest,
    ) -> Option<&VerifiedEntry> {
        let entry = &self.signed.get(peer)?.entry;
        (entry.digest() == digest).then_some(entry)
    }

    /// Returns the record of `peer`, which may be a tombstone.
    pub(super) fn record(&self, peer: &PeerId) -> Option<&Record> {
        self.signed.get(peer)
    }

    /// Returns the records of all peers in `range`, including tombstones.
    pub(super) fn records(&self, range: &Range) -> impl Iterator<Item = &Record> {
        self.signed
            .range(range.first()..=range.last())
            .map(|(_, record)| record)
    }

    /// Returns the number of signed entries, including tombstones.
    pub(super) fn len(&self) -> usize {
        self.signed.len()
    }

    /// Returns the encoded size of all signed entries, including tombstones.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the first record at or after `start`, wrapping around at the end of the id space.
    pub(super) fn next_from(&self, start: &PeerId) -> Option<&Record> {
        let after = self.signed.get_next(start);
        after
            .or_else(|| self.signed.get_min().map(|(id, record)| (id, record)))
            .map(|(_, r)| r)
    }

    /// Stores `entry` and returns the record that it replaces. The caller must have checked that
    /// `entry` has the higher precedence.
    pub(super) fn put(
        &mut self,
        entry: VerifiedEntry,
        expires: Instant,
        check_at: Instant,
    ) -> Option<Record> {
        self.fingerprints.insert(&entry);
        self.bytes += entry.wire_len();
        self.alive += usize::from(entry.status == Status::Alive);
        let record = Record {
            version: entry.version,
            entry,
            expires,
            check_at,
        };
        let replaced = self.signed.insert(record.entry.id, record);
        if let Some(replaced) = &replaced {
            self.fingerprints.remove(&replaced.entry);
            self.bytes -= replaced.entry.wire_len();
            self.alive -= usize::from(replaced.entry.status == Status::Alive);
        }
        replaced
    }

    /// Copies this node's own entry from `newer`, and returns whether the entry has changed.
    #[doc(hidden)]
    pub fn copy_local_from(&mut self, newer: &Self) -> bool {
        let record = self.local.and_then(|local| newer.record(&local));
        let changed = record.filter(|record| self.local() != Some(&record.entry));
        if let Some(record) = changed {
            self.put(record.entry.clone(), record.expires, record.check_at);
        }
        changed.is_some()
    }

    pub(super) fn remove(&mut self, peer: &PeerId) -> Option<Record> {
        let record = self.signed.remove(peer)?;
        self.fingerprints.remove(&record.entry);
        self.bytes -= record.entry.wire_len();
        self.alive -= usize::from(record.entry.status == Status::Alive);
        self.rtts.remove(peer);
        Some(record)
    }

    /// Sets the time of the next expiry check for the record of `peer`.
    pub(super) fn set_check_at(&mut self, peer: &PeerId, check_at: Instant) {
        if let Some(record) = self.signed.get_mut(peer) {
            record.check_at = check_at;
        }
    }

    pub(super) fn insert_unsigned(&mut self, entry: Arc<PeerEntry>) -> Option<Arc<PeerEntry>> {
        self.unsigned.insert(entry.id, entry)
    }

    pub(super) fn remove_unsigned(&mut self, peer: &PeerId) -> Option<Arc<PeerEntry>> {
        self.unsigned.remove(peer)
    }

    pub(super) fn unsigned_ids(&self) -> Vec<PeerId> {
        self.unsigned.keys().copied().collect()
    }

    pub(super) fn unsigned_count(&self) -> usize {
        self.unsigned.len()
    }

    pub(super) fn set_rtt(&mut self, peer: PeerId, rtt: Duration) {
        self.rtts.insert(peer, rtt);
    }

    /// Returns the fingerprint of all signed entries.
    pub(super) fn summary(&self) -> Fingerprint {
        self.fingerprints.total
    }

    /// Returns the fingerprint of the signed entries in `range`.
    pub(super) fn fingerprint(&self, range: &Range) -> Fingerprint {
        let mut fingerprint = Fingerprint::default();
        match range.nibbles() {
            0 => return self.fingerprints.total,
            1 | 2 => {
                let first = usize::from(range.first_byte());
                let width = if range.nibbles() == 1 { PARTS } else { 1 };
                for sum in &self.fingerprints.by_byte[first..first + width] {
                    fingerprint.add(sum);
                }
            }
            _ => {
                for record in self.records(range) {
                    fingerprint.insert(record.entry.digest());
                }
            }
        }
        fingerprint
    }

    /// Returns the fingerprints of the 16 subranges of `range`, computed in one pass.
    pub(super) fn fingerprint_parts(&self, range: &Range) -> Vec<Fingerprint> {
        if range.nibbles() < 2 {
            let parts = (0..PARTS as u8).filter_map(|nibble| range.part(nibble));
            return parts.map(|part| self.fingerprint(&part)).collect();
        }
        let mut parts = vec![Fingerprint::default(); PARTS];
        for record in self.records(range) {
            parts[range.part_of(&record.entry.id)].insert(record.entry.digest());
        }
        parts
    }

    /// Panics if the fingerprints or counts do not match the entries. Takes linear time.
    pub(super) fn check_invariants(&self) {
        let mut fingerprints = CatalogFingerprints::default();
        let mut alive = 0;
        for (id, record) in &self.signed {
            assert_eq!(
                *id, record.entry.id,
                "a record is stored under the wrong id"
            );
            assert_eq!(
                record.version, record.entry.version,
                "a record's cached version does not match its entry"
            );
            fingerprints.insert(&record.entry);
            alive += usize::from(record.entry.status == Status::Alive);
        }
        assert_eq!(
            fingerprints, self.fingerprints,
            "the fingerprints do not match the records"
        );
        assert_eq!(alive, self.alive, "the count of live peers is wrong");
    }
}

/// Returns the peer that a diff item refers to.
const fn peer_of<V>(item: &DiffItem<'_, '_, PeerId, V>) -> PeerId {
    match item {
        DiffItem::Add(peer, _) | DiffItem::Remove(peer, _) => **peer,
        DiffItem::Update { new, .. } => *new.0,
    }
}

/// Incrementally maintained fingerprints, so that comparing catalogs reads only the ranges that
/// differ.
#[derive(Clone, Debug, PartialEq, Eq)]
struct CatalogFingerprints {
    total: Fingerprint,
    /// The fingerprints indexed by the first byte of the peer id.
    by_byte: Arc<[Fingerprint; 256]>,
}

impl Default for CatalogFingerprints {
    fn default() -> Self {
        // Each consumer starts with an empty catalog, so these 8 kB are shared.
        static EMPTY: LazyLock<Arc<[Fingerprint; 256]>> =
            LazyLock::new(|| Arc::new([Fingerprint::default(); 256]));
        Self {
            total: Fingerprint::default(),
            by_byte: Arc::clone(&EMPTY),
        }
    }
}

impl CatalogFingerprints {
    fn insert(&mut self, entry: &VerifiedEntry) {
        self.total.insert(entry.digest());
        Arc::make_mut(&mut self.by_byte)[usize::from(entry.id.as_bytes()[0])]
            .insert(entry.digest());
    }

    fn remove(&mut self, entry: &VerifiedEntry) {
        self.total.remove(entry.digest());
        Arc::make_mut(&mut self.by_byte)[usize::from(entry.id.as_bytes()[0])]
            .remove(entry.digest());
    }
}
