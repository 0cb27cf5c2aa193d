//! The write-ahead log, which stores the Raft state of all durable groups of a node.
//!
//! The log is a sequence of segments. The last record for a key wins, and a group's *head* states
//! which of its records are live, so a truncation, a compaction or a deletion writes only a head.
//! The design follows TiKV's Raft Engine.
//!
//! 1. Nothing is acknowledged before its commit record is durable.
//! 2. The first commit of each segment repeats all heads.
//! 3. Only the oldest segment is removed, after the commit that made it dead is durable.
//! 4. Invalid data before the commit marker is damage, and invalid data after it is a torn write.
//! 5. After a failed write or sync, the same bytes are written again.
//! 6. The identity lists a segment or a group before any of its writes is acknowledged.
//! 7. A group that the identity marks as erased is deleted, whatever its heads say.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `format` | Records and commit markers |
//! | `identity` | The node's key, the list of its segments, and the descriptors of its groups |
//! | `scan` | Recovery, and the detection of damage |
//! | `segments` | The files and their usage |
//! | `group` | The state and the records of one group |
//! | `reserve` | The free space of the disk |

mod format;
mod group;
mod identity;
mod reserve;
mod scan;
mod segments;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fmt, io};

use bytes::Bytes;
use smalti_base::id::{GroupId, NetworkId, SecretKey};
use smalti_base::mutant;
use smalti_consensus::ids::{Index, Position};
use smalti_consensus::limits::DiskLimits;
use smalti_consensus::storage::{
    DownloadPart, Recovered, StorageEngine, StorageError, Verified, VerifyCursor, Write,
};

pub(crate) use self::format::WalRecord;
use self::format::{Head, number_of, tag};
use self::group::StoredGroup;
#[cfg(feature = "testing")]
pub(crate) use self::identity::IdentityRecord;
use self::identity::StoredIdentity;
use self::reserve::DiskReserve;
pub(crate) use self::reserve::free_for_new_data;
use self::scan::WalScan;
use self::segments::{Location, Segments};
use super::files::disk_error;
use super::snapshots::SnapshotFiles;
use crate::runtime::{Disk, OpenStore};

const OPENING: &str = "opening the store";
const READING: &str = "reading the store";
const WRITING: &str = "writing to the store";

/// The free space in bytes without which the store is not opened.
const FREE_MIN: u64 = 4 << 10;

/// The typical size of a head in bytes.
const HEAD_LEN: u64 = 256;

/// The descriptor that marks a group as erased until the log has the space for its deletion. It is
/// shorter than any real one, so the identity files do not grow.
const ERASED: &[u8] = &[0xff];

fn log_repaired(disk: &dyn Disk, file: &str) {
    let directory = disk.describe();
    tracing::info!(directory, file, "replaced a damaged file");
}

/// The owner of a data directory, and the size of its segments.
#[derive(Clone, Debug)]
pub struct WalOptions {
    /// The node's network.
    pub network: NetworkId,
    /// The node's key, unless the node uses the stored key.
    pub secret_key: Option<SecretKey>,
    /// The size in bytes at which a segment is complete, unless the volume is small.
    pub segment_len: u64,
}

impl WalOptions {
    /// Returns the options of a production node, whose segments have 8 MiB.
    #[must_use]
    pub const fn new(network: NetworkId, secret_key: Option<SecretKey>) -> Self {
        Self {
            network,
            secret_key,
            segment_len: 8 << 20,
        }
    }
}

/// The durable store for all groups of a node and for the node's secret key.
///
/// [`write`](StorageEngine::write) buffers in memory, and [`sync`](StorageEngine::sync) makes
/// all buffered writes durable as one commit, which usually costs one fsync. Synced data survives
/// even if the store is never dropped.
pub struct Wal {
    /// Holds the lock on the data directory while the store is open.
    disk: Arc<dyn Disk>,
    identity: StoredIdentity,
    is_new: bool,
    segments: Segments,
    files: SnapshotFiles,
    reserve: DiskReserve,
    /// See [`OpenStore::headroom`].
    headroom: Arc<AtomicU64>,
    /// The number of damaged segments that opening has found, until a verification reports them.
    unreported_damage: u64,
    groups: BTreeMap<GroupId, StoredGroup>,
    /// The descriptors that the next update of the identity stores.
    descriptors: BTreeMap<GroupId, Bytes>,
    /// The groups whose heads the next commit writes.
    changed: BTreeSet<GroupId>,
    /// The groups whose deletion is not committed yet, each with the file of its snapshot.
    forgotten: BTreeMap<GroupId, Option<u64>>,
    /// Whether the identity may lack the active segment, or list other groups.
    is_identity_outdated: bool,
    /// The remaining records of the segment that is being cleaned, the last one first.
    to_relocate: Vec<(Location, GroupId, Index)>,
    /// Whether the last commit has failed to clean or to remove a segment. An idle store then waits
    /// for the next write or probe before it tries again.
    is_cleaning_paused: bool,
    /// Whether the store has rejected an inconsistent write.
    is_closed: bool,
}

impl Wal {
    /// Opens the store in a data directory, and creates it if necessary.
    ///
    /// A directory belongs to the network and the secret key with which it was created. That key is
    /// the one in `options`, or else the result of `new_key`. All segments are read and verified.
    /// Damage does not prevent opening, and [`load`](StorageEngine::load) reports it for each
    /// group.
    ///
    /// # Errors
    /// - [`StorageError::Foreign`] if the directory has another owner or another format.
    /// - [`StorageError::Missing`] or [`StorageError::Corrupt`] if neither identity file is intact.
    /// - [`StorageError::Full`] or [`StorageError::Disk`] if the disk fails, or if an intact
    ///   record has an unknown kind.
    ///
    /// The directory is modified only in the last case.
    pub fn open(
        disk: Arc<dyn Disk>,
        options: &WalOptions,
        new_key: impl FnOnce() -> SecretKey,
    ) -> Result<Self, StorageError> {
        let failed = |error| disk_error(&error, OPENING);
        let names = disk.list().map_err(failed)?;
        let stored = StoredIdentity::read(&*disk, &names)?;
        let is_new = stored.is_none();
        let identity = stored.unwrap_or_else(|| {
            let secret_key = options.secret_key.clone().unwrap_or_else(new_key);
            StoredIdentity::new(options.network, &secret_key)
        });
        identity.check_owner(&*disk, &options.network, options.secret_key.as_ref())?;
        // The node could not vote or store anything, and would wait without an error.
        if matches!(disk.space(), Ok(Some(space)) if space.free < FREE_MIN) {
            return Err(StorageError::Full { operation: OPENING });
        }
        let mut wal = Self::recover(disk, identity, &names, options.segment_len).map_err(failed)?;
        wal.is_new = is_new;
        // Safety: the deletion was acknowledged, and the group's files may be gone.
        for (id, descriptor) in wal.descriptors.clone() {
            if descriptor == ERASED && !mutant!(ErasedCopyRecovered) {
                wal.forget(&id)?;
            }
        }
        wal.sync()?;
        Ok(wal)
    }

    fn recover(
        disk: Arc<dyn Disk>,
        mut identity: StoredIdentity,
        names: &[String],
        segment_len: u64,
    ) -> io::Result<Self> {
        let mut reserve = DiskReserve::new(disk.clone());
        identity.save(&*disk)?;
        let recorded = identity.newest_segment();
        let mut scan = WalScan::default();
        let mut ends = BTreeMap::new();
        let mut newest = None;
        let mut damaged = Vec::new();
        let numbers: BTreeSet<u64> = names.iter().filter_map(|name| number_of(name)).collect();
        for number in numbers {
            let segment = scan.read_segment(&*disk, number, number <= recorded)?;
            if segment.is_damaged {
                damaged.push(number);
            }
            ends.insert(number, segment.end.max(segment.marker.end));
            newest = Some(segment);
        }
        if let Some(missing) = (1..=recorded).rfind(|number| !ends.contains_key(number)) {
            scan.record_missing(missing);
        }
        let mut segments = Segments::open(disk.clone(), segment_len, ends, newest, recorded)?;
        segments.fit_into(&reserve.measure(0, 0));
        let mut groups = BTreeMap::new();
        for (id, head, records) in scan.into_groups(&identity.groups().keys().copied().collect()) {
            for location in records.values() {
                segments.retain(*location);
            }
            groups.insert(id, StoredGroup::new(id, head, records));
        }
        for number in &damaged {
            segments.record_damage(*number);
        }
        if groups.values().any(StoredGroup::is_incomplete) {
            segments.preserve_damaged();
        }
        let heads = || groups.values().map(|group| &group.head);
        let used = heads().filter_map(Head::snapshot_file).collect();
        let mut files = SnapshotFiles::new(disk.clone(), names, &used);
        // A lost head may have referred to any of the other files.
        if heads().any(|head| head.may_be_stale) {
            files.retain_obsolete();
        }
        Ok(Self {
            disk,
            descriptors: identity.groups().clone(),
            identity,
            is_new: false,
            segments,
            files,
            reserve,
            headroom: Arc::default(),
            unreported_damage: damaged.len() as u64,
            changed: groups.keys().copied().collect(),
            groups,
            forgotten: BTreeMap::new(),
            is_identity_outdated: true,
            to_relocate: Vec::new(),
            is_cleaning_paused: false,
            is_closed: false,
        })
    }

    /// Returns the secret key to which the store belongs.
    #[must_use]
    pub fn secret_key(&self) -> SecretKey {
        self.identity.secret_key()
    }

    /// Returns the groups that have data in the store.
    pub fn groups(&self) -> impl Iterator<Item = &GroupId> {
        self.groups.keys()
    }

    /// Updates [`OpenStore::headroom`]. It includes the snapshots of the groups that are not
    /// loaded, because an application can write its files before it opens its groups.
    fn publish_headroom(&self) {
        let len = |group: &StoredGroup| {
            let unloaded = group.head.snapshot_file();
            let unloaded = unloaded.filter(|_| group.snapshot.is_none());
            group.stored_len() + unloaded.map_or(0, |number| self.files.initial_len(number))
        };
        let headroom = self.groups.values().map(len).max().unwrap_or(0);
        let staged = self.groups.values().map(StoredGroup::staged_len).sum();
        self.headroom
            .store(headroom.saturating_sub(staged), Ordering::Relaxed);
    }

    const fn check_open(&self) -> Result<(), StorageError> {
        if self.is_closed {
            Err(StorageError::Closed)
        } else {
            Ok(())
        }
    }

    /// Makes the buffered writes durable. Can be repeated after an error.
    fn commit(&mut self) -> io::Result<()> {
        // The commit lets a member compact its log, so its snapshot must be durable first.
        self.files.sync()?;
        let changed = std::mem::take(&mut self.changed);
        let start = self.segments.position().offset;
        for id in &changed {
            let head = self.groups.get(id).map(|group| group.head.clone().into());
            self.segments.append(&WalRecord::Head(*id, head), |_| {});
        }
        self.segments.commit(changed.iter().map(tag).collect());
        if changed.len() >= self.groups.len() {
            self.segments.heads_len = self.segments.position().offset - start;
        }
        self.segments.sync()?;
        let end = self.segments.position();
        // Safety: otherwise, a deleted segment would look like a shorter log, and a group whose
        // heads are all damaged would look as if the node had never joined it.
        if self.is_identity_outdated && end.offset > format::START {
            self.segments.sync_marker()?;
            let descriptor = |id| self.descriptors.get(id).cloned().unwrap_or_default();
            let groups = self.groups.keys().map(|id| (*id, descriptor(id))).collect();
            self.identity.update(&*self.disk, end.segment, groups)?;
            self.is_identity_outdated = false;
            self.forgotten.clear();
        }
        Ok(())
    }

    /// Adds some live records of the oldest segment to the next commit, if cleaning is due.
    fn clean(&mut self) -> Result<(), StorageError> {
        let Some(oldest) = self.segments.to_clean() else {
            return Ok(());
        };
        if self.to_relocate.is_empty() {
            for (id, group) in &self.groups {
                let records = group.records.iter();
                let records = records.filter(|(_, location)| location.segment == oldest);
                self.to_relocate
                    .extend(records.map(|(key, location)| (*location, *id, *key)));
            }
            self.to_relocate.sort_by(|left, right| right.cmp(left));
        }
        let limit = self.segments.cleaning_len();
        while self.segments.uncommitted_len() < limit
            && let Some((location, id, key)) = self.to_relocate.pop()
        {
            if let Some(group) = self.groups.get_mut(&id)
                && group.records.get(&key) == Some(&location)
                && !group.relocate(key, &mut self.segments)?
            {
                self.segments.record_damage(location.segment);
            }
        }
        Ok(())
    }

    /// Removes the files that the durable commits have made obsolete, and starts a new segment if
    /// the active one is complete.
    fn maintain(&mut self) -> io::Result<()> {
        self.files.remove_obsolete()?;
        if !self.is_identity_outdated {
            self.segments.remove_dead()?;
        }
        if self
            .segments
            .is_complete(HEAD_LEN * self.groups.len() as u64)
        {
            self.segments.roll()?;
            self.changed.extend(self.groups.keys());
            self.is_identity_outdated = true;
        }
        Ok(())
    }
}

impl StorageEngine for Wal {
    fn load(&mut self, id: &GroupId) -> Result<Option<Recovered>, StorageError> {
        self.check_open()?;
        if self.groups.contains_key(id) {
            // Only written records can be read.
            self.commit().map_err(|error| disk_error(&error, WRITING))?;
        }
        let group = self.groups.get_mut(id);
        let loaded = group.map(|group| group.load(&mut self.segments, &self.files));
        loaded.transpose()
    }

    fn set_descriptor(&mut self, id: &GroupId, descriptor: Bytes) {
        let previous = self.descriptors.insert(*id, descriptor.clone());
        self.is_identity_outdated |= previous != Some(descriptor);
    }

    fn descriptors(&self) -> Vec<(GroupId, Bytes)> {
        let descriptor = |id: &GroupId| Some((*id, self.descriptors.get(id)?.clone()));
        self.groups.keys().filter_map(descriptor).collect()
    }

    /// The group must have been loaded since the store was opened.
    fn read_chunk(
        &mut self,
        id: &GroupId,
        position: Position,
        number: u32,
    ) -> Result<Option<Bytes>, StorageError> {
        self.check_open()?;
        let snapshot = self
            .groups
            .get(id)
            .and_then(|group| group.snapshot.as_ref());
        match snapshot.filter(|snapshot| snapshot.manifest.position == position) {
            Some(snapshot) => self.files.read(snapshot, number as usize),
            None => Ok(None),
        }
    }

    fn write_download(
        &mut self,
        id: &GroupId,
        part: &mut DownloadPart,
    ) -> Result<(), StorageError> {
        self.check_open()?;
        self.files.write_download(*id, part)
    }

    fn write(&mut self, id: &GroupId, write: Write) -> Result<(), StorageError> {
        self.check_open()?;
        if write.is_empty() {
            return Ok(());
        }
        let is_new = !self.groups.contains_key(id);
        let group = self.groups.entry(*id);
        let group =
            group.or_insert_with(|| StoredGroup::new(*id, Head::default(), BTreeMap::new()));
        let before = group.head.clone();
        if let Err(error) = group.write(write, &mut self.segments, &mut self.files) {
            self.is_closed = matches!(error, StorageError::Inconsistent { .. });
            if is_new {
                self.groups.remove(id);
            }
            return Err(error);
        }
        // Staging a chunk does not change the head, and requires no commit.
        if group.head != before {
            self.changed.insert(*id);
        }
        self.is_identity_outdated |= is_new;
        Ok(())
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        self.check_open()?;
        let cleaned = self.clean();
        self.commit().map_err(|error| disk_error(&error, WRITING))?;
        // The writes are durable, so these failures must not delay their acknowledgement.
        let maintained = self.maintain();
        let result = cleaned.and(maintained.map_err(|error| disk_error(&error, WRITING)));
        let was_paused = std::mem::replace(&mut self.is_cleaning_paused, result.is_err());
        if let Err(error) = result
            && !was_paused
        {
            tracing::warn!(%error, "failed to clean the write-ahead log; retrying");
        }
        Ok(())
    }

    fn needs_sync(&self) -> bool {
        let can_clean = !self.groups.is_empty() && self.segments.to_clean().is_some();
        let has_chores = can_clean || self.segments.is_active_damaged() || self.files.has_garbage();
        !self.changed.is_empty() || (has_chores && !self.is_cleaning_paused)
    }

    fn verify(&mut self, id: &GroupId, at: VerifyCursor) -> Result<Verified, StorageError> {
        self.check_open()?;
        match self.groups.get(id) {
            Some(group) => group.verify(at, &mut self.segments, &mut self.files),
            None => Ok(Verified::default()),
        }
    }

    fn verify_shared(&mut self) -> Result<u64, StorageError> {
        self.check_open()?;
        let failed = |error| disk_error(&error, "verifying the store");
        self.commit().map_err(failed)?;
        self.unreported_damage += u64::from(self.identity.verify(&*self.disk).map_err(failed)?);
        self.unreported_damage += u64::from(self.segments.verify_active().map_err(failed)?);
        Ok(std::mem::take(&mut self.unreported_damage))
    }

    fn limits(&mut self) -> DiskLimits {
        self.publish_headroom();
        let groups = || self.groups.values();
        let headroom = groups().map(StoredGroup::stored_len).max().unwrap_or(0);
        let staged = groups().map(StoredGroup::staged_len).sum();
        let limits = self.reserve.measure(headroom, staged);
        let free = limits.free.saturating_sub(staged);
        self.segments.fit_into(&DiskLimits { free, ..limits });
        DiskLimits {
            groups: self.groups.len() as u64,
            ..limits
        }
    }

    fn forget(&mut self, id: &GroupId) -> Result<(), StorageError> {
        self.check_open()?;
        self.files.discard_downloads(id);
        self.descriptors.remove(id);
        if let Some(mut group) = self.groups.remove(id) {
            self.forgotten.insert(*id, group.head.snapshot_file());
            group.clear(&mut self.segments, &mut self.files);
            self.changed.insert(*id);
            self.is_identity_outdated = true;
        }
        Ok(())
    }

    /// Marks the groups in the identity files, which are overwritten in place, and then removes
    /// their snapshots. The next commit that succeeds replaces the marks with deletions.
    fn sync_deletions(&mut self) -> Result<(), StorageError> {
        self.check_open()?;
        if self.forgotten.is_empty() {
            return Ok(());
        }
        let failed = |error| disk_error(&error, WRITING);
        let mut groups = self.identity.groups().clone();
        let marks = self.forgotten.keys();
        groups.extend(marks.map(|id| (*id, Bytes::from_static(ERASED))));
        let newest = self.identity.newest_segment();
        let updated = self.identity.update(&*self.disk, newest, groups);
        updated.map_err(failed)?;
        let mut files = self.forgotten.values().flatten();
        let removed = files.try_for_each(|number| self.files.remove_early(*number));
        removed.map_err(failed)
    }
}

impl From<Wal> for OpenStore {
    fn from(wal: Wal) -> Self {
        wal.publish_headroom();
        Self {
            secret_key: wal.secret_key(),
            disk: wal.disk.clone(),
            headroom: wal.headroom.clone(),
            is_new: wal.is_new,
            storage: Box::new(wal),
        }
    }
}

impl fmt::Debug for Wal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wal")
            .field("directory", &self.disk.describe())
            .field("position", &self.segments.position())
            .finish_non_exhaustive()
    }
}
