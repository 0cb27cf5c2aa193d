//! The rules by which entries are added to the catalog and expire from it.
//!
//! Expiry depends on ages, not on timestamps. An entry is transmitted with its age, which each node
//! advances using its monotonic clock. The entry of a dead peer therefore reaches `purge_after` at
//! about the same time on all nodes, regardless of wall clocks and of the number of hops.
//!
//! No entry is rejected because of its timestamp. Such a rule would lock out a node that restarts
//! after its clock was set back. The node's old entry has a higher version than its new one, and
//! appears to be from the future. The node can raise its version only after a peer has sent it the
//! old entry, but peers do not forward entries that they have rejected.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use smalti_base::id::{Incarnation, NetworkId, PeerId};
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant, WallTime};
use smalti_base::wire::PeerAddr;

use super::catalog::{Catalog, Record};
use super::config::Config;
use super::entry::{EntryVersion, PeerEntry, VerifiedEntry};
use super::io::EntryRefusal;
use super::messages::{Aged, EntryId};

/// The maximum number of peers in a catalog, including tombstones.
pub(super) const PEERS_MAX: usize = 65_536;
/// The maximum encoded size of all entries, in bytes. Any member can generate keys, so with only a
/// limit on the number of entries, one member could store 4 GB on every node.
const BYTES_MAX: usize = 64 << 20;
/// The number of bytes by which a known entry may grow even if the catalog is full. A renewal can
/// be a few bytes longer than the entry that it replaces, and rejecting it would let the entry of a
/// live peer expire. Such growth is accepted until the catalog reaches twice its size limit.
const RENEWAL_GROWTH_MAX: usize = 32;
/// The maximum number of unsigned entries.
pub(super) const UNSIGNED_MAX: usize = 1_024;
/// The maximum number of purged entries that are remembered. The oldest is evicted first.
const PURGED_MAX: usize = 8_192;
/// The maximum error of an entry's age. Ages exclude the time in transit, which is bounded because
/// links time out after this duration.
const TRANSIT_TIME_MAX: Duration = Duration::from_secs(10);

/// The outcome of merging an entry into the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MergeOutcome {
    /// The peer was unknown.
    New,
    /// The entry has replaced an earlier entry, which this variant holds.
    Replaced(VerifiedEntry),
    /// The catalog already contains the entry.
    Known,
    /// The catalog contains an entry with a higher precedence.
    Outdated,
}

pub(super) struct Records {
    catalog: Catalog,
    network: NetworkId,
    local: PeerId,
    purge_after: Duration,
    wall: WallTime,
    wall_read_at: Instant,
    /// The expiry index, with one check time per record that is no later than the record's expiry.
    /// A renewal leaves the index unchanged, and the record is rescheduled when its check is due.
    expiry: BTreeSet<(Instant, PeerId)>,
    /// The earliest time at which a check in the expiry index can be due, or the metadata of a
    /// purged entry can expire.
    next_purge: Instant,
    /// The entries that were purged or removed. Without this record, a peer that computes a
    /// slightly lower age for a purged entry could add it to this catalog again.
    purged: BTreeMap<PeerId, PurgedEntry>,
    purged_queue: VecDeque<(Instant, PeerId)>,
    #[cfg(feature = "testing")]
    pub(super) mutant: Option<smalti_base::Mutant>,
}

/// The metadata that is retained for a purged entry.
struct PurgedEntry {
    version: EntryVersion,
    incarnation: Incarnation,
    /// The time at which the entry would have reached the purge age.
    expires: Instant,
    /// The time until which this metadata is retained.
    until: Instant,
}

impl Records {
    pub(super) fn new(
        now: Instant,
        network: NetworkId,
        local: PeerId,
        wall: WallTime,
        config: &Config,
    ) -> Self {
        Self {
            catalog: Catalog::new(local, config),
            network,
            local,
            purge_after: config.purge_after,
            wall,
            wall_read_at: now,
            expiry: BTreeSet::new(),
            next_purge: Instant::FAR_FUTURE,
            purged: BTreeMap::new(),
            purged_queue: VecDeque::new(),
            #[cfg(feature = "testing")]
            mutant: config.mutant,
        }
    }

    pub(super) const fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Returns this node's own record.
    pub(super) fn own(&self) -> Option<&Record> {
        self.catalog.record(&self.local)
    }

    /// See [`Catalog::record_sync`].
    pub(super) fn advance_sync(&mut self, state: crate::SyncState) -> bool {
        self.catalog.advance_sync(state)
    }

    pub(super) fn set_wall(&mut self, now: Instant, wall: WallTime) {
        self.wall = wall;
        self.wall_read_at = now;
    }

    pub(super) fn wall(&self, now: Instant) -> WallTime {
        self.wall + now.since(self.wall_read_at)
    }

    /// Merges `entry`, which was created `age_ms` ago, unless a rule rejects it.
    pub(super) fn accept(
        &mut self,
        now: Instant,
        entry: VerifiedEntry,
        age_ms: u32,
    ) -> Result<MergeOutcome, EntryRefusal> {
        let known = self.catalog.record(&entry.id);
        let precedence = known.map(|record| match entry.version.cmp(&record.version) {
            _ if mutant!(self, RunNotCompared) && entry.version.run != record.version.run => {
                entry.version.sequence.cmp(&record.version.sequence)
            }
            Ordering::Equal if mutant!(self, DigestNotCompared) => Ordering::Equal,
            Ordering::Equal => entry.precedence(&record.entry),
            unequal => unequal,
        });
        match precedence {
            Some(Ordering::Equal) if mutant!(self, DuplicateRenewsEntry) => {}
            Some(Ordering::Equal) => return Ok(MergeOutcome::Known),
            Some(Ordering::Less) => return Ok(MergeOutcome::Outdated),
            None if mutant!(self, TombstoneOfUnknownPeerDropped) && entry.is_departed() => {
                return Ok(MergeOutcome::Known);
            }
            Some(Ordering::Greater) | None => {}
        }
        if entry.network != self.network && !mutant!(self, OtherNetworkAccepted) {
            return Err(EntryRefusal::OtherNetwork);
        }
        let age = Duration::from_millis(age_ms.into());
        if age >= self.purge_after {
            return Err(EntryRefusal::Stale);
        }
        let expires = if mutant!(self, EntryAgeIgnored) {
            now + self.purge_after
        } else {
            now + (self.purge_after - age)
        };
        if self.is_blocked(&entry, expires) && !mutant!(self, PurgedEntryAccepted) {
            return Err(EntryRefusal::Stale);
        }
        let known_len = known.map_or(0, |record| record.entry.wire_len());
        let growth = entry.wire_len().saturating_sub(known_len);
        let bytes_max = match growth {
            ..=RENEWAL_GROWTH_MAX => 2 * BYTES_MAX,
            _ => BYTES_MAX,
        };
        let is_too_large = growth > 0 && self.catalog.bytes() + growth > bytes_max;
        if is_too_large || (known.is_none() && self.catalog.len() >= PEERS_MAX) {
            return Err(EntryRefusal::Full);
        }
        Ok(match self.put(expires, entry) {
            None => MergeOutcome::New,
            Some(replaced) => {
                self.catalog.record_renewal(now, &replaced);
                MergeOutcome::Replaced(replaced.entry)
            }
        })
    }

    /// Returns whether `entry`, which expires at `expires`, is no newer than a purged entry.
    ///
    /// Entries of different incarnations are compared by age as well as by version. A node may
    /// restart with a clock that was set back, and then announce a lower version. If its old entry
    /// has been purged everywhere, no peer can send it the higher version, so comparing only
    /// versions would keep rejecting the node.
    fn is_blocked(&self, entry: &VerifiedEntry, expires: Instant) -> bool {
        let Some(purged) = self.purged.get(&entry.id) else {
            return false;
        };
        let margin = if mutant!(self, TransitTimeIgnored) {
            Duration::ZERO
        } else {
            TRANSIT_TIME_MAX
        };
        let is_later_run = entry.incarnation != purged.incarnation
            && expires > purged.expires + margin
            && !mutant!(self, LaterRunRejected);
        entry.version <= purged.version && !is_later_run
    }

    /// Stores this node's newly created entry.
    pub(super) fn put_own(&mut self, now: Instant, entry: VerifiedEntry) {
        self.put(now + self.purge_after, entry);
    }

    fn put(&mut self, expires: Instant, entry: VerifiedEntry) -> Option<Record> {
        let id = entry.id;
        let previous = self.catalog.record(&id).map(|record| record.check_at);
        let check_at = previous.map_or(expires, |previous| previous.min(expires));
        if previous != Some(check_at) {
            // Replace the index item instead of adding one. Otherwise, a peer whose entries
            // alternate between low and high ages would fill the index.
            if let Some(previous) = previous {
                self.expiry.remove(&(previous, id));
            }
            self.expiry.insert((check_at, id));
            self.next_purge = self.next_purge.min(check_at);
        }
        self.catalog.put(entry, expires, check_at)
    }

    fn reschedule(&mut self, check_at: Instant, peer: PeerId) {
        self.expiry.insert((check_at, peer));
        self.catalog.set_check_at(&peer, check_at);
    }

    /// Returns the estimated age of the record's entry.
    pub(super) fn age(&self, now: Instant, record: &Record) -> Duration {
        if mutant!(self, AgeResetWhenForwarded) {
            return Duration::ZERO;
        }
        self.purge_after.saturating_sub(record.expires.since(now))
    }

    /// Returns the record's entry with its age, for sending to another node.
    pub(super) fn aged(&self, now: Instant, record: &Record) -> Aged<VerifiedEntry> {
        let entry = record.entry.clone();
        // Round up, so that forwarding never reduces an age.
        let age_ms = self.age(now, record).as_nanos().div_ceil(1_000_000);
        Aged {
            entry,
            age_ms: u32::try_from(age_ms).unwrap_or(u32::MAX),
        }
    }

    /// Returns the entry of `peer` with its age, if the peer is in the catalog.
    pub(super) fn aged_of(&self, now: Instant, peer: &PeerId) -> Option<Aged<VerifiedEntry>> {
        self.catalog
            .record(peer)
            .map(|record| self.aged(now, record))
    }

    /// Returns the address of `peer`, unless the peer is unknown, has left or has no address.
    pub(super) fn address_of(&self, peer: &PeerId) -> Option<PeerAddr> {
        let record = self.catalog.record(peer)?;
        let entry = &record.entry;
        (!entry.is_departed() && !entry.addresses().is_empty()).then(|| entry.address())
    }

    /// Returns whether an announced entry may be newer than the stored one.
    pub(super) fn is_newer(&self, id: &EntryId) -> bool {
        match self.catalog.record(&id.peer) {
            Some(record) => record.version < id.version,
            // Any version other than the purged one may be newer, because a later run can have a
            // lower version.
            None => self
                .purged
                .get(&id.peer)
                .is_none_or(|purged_entry| id.version != purged_entry.version),
        }
    }

    /// Returns the earliest time at which [`purge`](Self::purge) may have work to do.
    pub(super) const fn next_purge(&self) -> Instant {
        self.next_purge
    }

    /// Removes and returns one expired entry, or returns `None` if there is none.
    pub(super) fn purge(&mut self, now: Instant) -> Option<VerifiedEntry> {
        while self
            .purged_queue
            .front()
            .is_some_and(|(until, _)| *until <= now)
        {
            self.forget_oldest_purged();
        }
        while let Some((at, peer)) = self.expiry.first().copied().filter(|(at, _)| *at <= now) {
            self.expiry.remove(&(at, peer));
            let Some(record) = self.catalog.record(&peer) else {
                continue;
            };
            if record.expires > now {
                self.reschedule(record.expires, peer);
            } else if peer == self.local {
                // The host was suspended, and this node's own entry is about to be renewed.
                self.reschedule(now + self.purge_after, peer);
            } else {
                return self.evict(now, &peer);
            }
        }
        let expiry = self.expiry.first().map(|(at, _)| *at);
        let purged_entry = self.purged_queue.front().map(|(until, _)| *until);
        self.next_purge = expiry
            .into_iter()
            .chain(purged_entry)
            .min()
            .unwrap_or(Instant::FAR_FUTURE);
        None
    }

    /// Removes the entry of `peer`. Only a newer entry can add the peer again.
    pub(super) fn evict(&mut self, now: Instant, peer: &PeerId) -> Option<VerifiedEntry> {
        let record = self.catalog.remove(peer)?;
        self.expiry.remove(&(record.check_at, *peer));
        if self.purged_queue.len() == PURGED_MAX {
            self.forget_oldest_purged();
        }
        let until = if mutant!(self, PurgedEntryNeverForgotten) {
            Instant::FAR_FUTURE
        } else {
            now + self.purge_after
        };
        let purged_entry = PurgedEntry {
            version: record.version,
            incarnation: record.entry.incarnation,
            expires: record.expires,
            until,
        };
        self.purged.insert(*peer, purged_entry);
        self.purged_queue.push_back((until, *peer));
        self.next_purge = self.next_purge.min(until);
        Some(record.entry)
    }

    fn forget_oldest_purged(&mut self) {
        let Some((until, peer)) = self.purged_queue.pop_front() else {
            return;
        };
        // If the peer has been purged again since, retain its metadata. A later item of the queue
        // removes it.
        if self
            .purged
            .get(&peer)
            .is_some_and(|purged_entry| purged_entry.until == until)
        {
            self.purged.remove(&peer);
        }
    }

    pub(super) fn insert_unsigned(&mut self, entry: Arc<PeerEntry>) -> Option<Arc<PeerEntry>> {
        self.catalog.insert_unsigned(entry)
    }

    pub(super) fn remove_unsigned(&mut self, peer: &PeerId) -> Option<Arc<PeerEntry>> {
        self.catalog.remove_unsigned(peer)
    }

    /// Records the smoothed RTT, and returns whether the peer's visibility has changed.
    pub(super) fn set_rtt(&mut self, peer: PeerId, rtt: Duration) -> bool {
        let was_hidden = self.catalog.exceeds_max_rtt(&peer);
        self.catalog.set_rtt(peer, rtt);
        was_hidden != self.catalog.exceeds_max_rtt(&peer)
    }

    pub(super) fn check_invariants(&self) {
        self.catalog.check_invariants();
        assert!(
            self.catalog.len() <= PEERS_MAX + 1,
            "the catalog exceeds its bound"
        );
        assert!(
            self.purged.len() <= self.purged_queue.len(),
            "a purged entry is missing from the queue"
        );
        let first_check = self
            .expiry
            .first()
            .map_or(Instant::FAR_FUTURE, |(at, _)| *at);
        assert!(
            self.next_purge <= first_check,
            "the next purge is scheduled too late"
        );
        assert_eq!(
            self.expiry.len(),
            self.catalog.len(),
            "each record has exactly one item in the expiry index"
        );
        for record in self.catalog.records(&super::Range::ALL) {
            let id = record.entry.id;
            assert!(
                self.expiry.contains(&(record.check_at, id)),
                "a record is missing from the expiry index"
            );
            assert!(
                record.check_at <= record.expires || id == self.local,
                "a record would never expire"
            );
        }
    }
}
