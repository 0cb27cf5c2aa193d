//! A fast simulated store, which holds in-memory images of the written data instead of files.
//!
//! The simulated disk determines failures, latency and the point at which a crash occurs. A crash
//! retains a prefix of the writes that were not yet durable, and never tears a write. This covers
//! every outcome that the storage contract allows, which is more than the production store
//! produces.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use smalti_base::id::{GroupId, NetworkId, SecretKey};
use smalti_base::sync::IgnorePoison;
use smalti_consensus::raft::StoreImage;
use smalti_consensus::{Entry, Recovered, Storage, StorageError, Write};
use smalti_core::runtime::{Disk, OpenStore};

use crate::disk::{Mount, Operation, Place};

const OPENING: &str = "opening the store";
const READING: &str = "reading the store";
const WRITING: &str = "writing to the store";
const SYNCING: &str = "syncing writes";

/// The state of a store that persists across the boots of its host.
pub(super) type Shared = Arc<Mutex<Kept>>;

/// Opens the store in the directory of `mount`.
pub(super) fn open(
    mount: Arc<Mount>,
    kept: Shared,
    network: NetworkId,
    given: Option<SecretKey>,
    fresh: impl FnOnce() -> SecretKey,
) -> Result<OpenStore, StorageError> {
    let failed = |error: io::Error| failure(&error, OPENING);
    mount.begin(Operation::Read).map_err(failed)?;
    if lock(&kept).is_rotten {
        return Err(StorageError::Damaged {
            what: format!("the store in {}", mount.describe()),
            how: "checksum mismatch".to_owned(),
        });
    }
    let noted = lock(&kept).network;
    if let Some(noted) = noted.filter(|noted| *noted != network) {
        return Err(StorageError::Foreign {
            what: mount.describe(),
            how: format!("it belongs to network {noted}, but this node is in network {network}"),
        });
    }
    let owner = lock(&kept).owner.clone();
    let is_new = owner.is_none();
    let secret_key = match (owner, given) {
        (Some(owner), Some(given)) if owner.peer_id() != given.peer_id() => {
            let (owner, given) = (owner.peer_id(), given.peer_id());
            return Err(StorageError::Foreign {
                what: format!("the store in {}", mount.describe()),
                how: format!(
                    "it belongs to peer {owner}, but the configured key is that of peer {given}"
                ),
            });
        }
        (Some(owner), _) => owner,
        (None, given) => {
            let made = given.unwrap_or_else(fresh);
            // Model this as the rename of a complete file, which is durable when it returns.
            mount.begin(Operation::Directory).map_err(failed)?;
            let mut kept = lock(&kept);
            (kept.owner, kept.network) = (Some(made.clone()), Some(network));
            made
        }
    };
    let seen = lock(&kept).open();
    let storage = Box::new(Images {
        mount: mount.clone(),
        kept,
        seen,
        has_failed: false,
    });
    Ok(OpenStore {
        storage,
        secret_key,
        disk: mount,
        is_new,
    })
}

/// A write to a group, or `None` for the removal of the group.
type Change = (Place, GroupId, Option<Write>);

/// The durable contents of a store and its unsynced changes.
#[derive(Clone, Default)]
pub(super) struct Kept {
    owner: Option<SecretKey>,
    network: Option<NetworkId>,
    durable: BTreeMap<GroupId, StoreImage>,
    changes: VecDeque<Change>,
    /// Whether the contents are corrupt.
    is_rotten: bool,
    /// The syncs that have not completed, and the number of changes that each one covers.
    syncs: VecDeque<(Place, usize)>,
}

impl Kept {
    /// Returns the contents that a process finds when it opens the store. Changes that no earlier
    /// process has synced are lost.
    fn open(&mut self) -> BTreeMap<GroupId, StoreImage> {
        self.end_syncs(Place::MAX);
        self.changes.clear();
        let images = self.durable.values_mut();
        images.for_each(StoreImage::forget_staged);
        self.durable.clone()
    }

    /// Completes all syncs up to the sequence number `through`.
    pub(super) fn end_syncs(&mut self, through: Place) {
        let ended = self.syncs.partition_point(|(place, _)| *place <= through);
        let Some((_, covered)) = self.syncs.drain(..ended).next_back() else {
            return;
        };
        self.make_durable(covered);
        for (_, covers) in &mut self.syncs {
            *covers -= covered;
        }
    }

    fn make_durable(&mut self, count: usize) {
        for (_, group, change) in self.changes.drain(..count) {
            carry_out(&mut self.durable, group, change);
        }
    }

    /// Marks the store as corrupt, which the next node that opens it detects.
    pub(super) fn rot(&mut self) {
        self.is_rotten = self.owner.is_some();
    }

    /// Simulates a power loss just after the operation `at` was issued, and returns the number of
    /// lost writes.
    ///
    /// `draw` returns a random number below its argument.
    pub(super) fn crash(&mut self, at: Place, draw: impl Fn(u64) -> u64) -> u64 {
        self.end_syncs(at);
        let asked = self.changes.partition_point(|(place, ..)| *place <= at);
        if asked > 0 {
            self.make_durable(draw(asked as u64 + 1) as usize);
        }
        let lost = self.changes.len() as u64;
        self.changes.clear();
        self.syncs.clear();
        lost
    }

    /// Simulates a failed sync. A random prefix of the changes becomes durable, and the rest is
    /// lost.
    fn fail_sync(&mut self, draw: impl Fn(u64) -> u64) {
        self.end_syncs(Place::MAX);
        self.make_durable(draw(self.changes.len() as u64 + 1) as usize);
        self.changes.clear();
    }
}

/// Applies a change. This cannot fail, because the change has already been applied to an identical
/// image.
fn carry_out(images: &mut BTreeMap<GroupId, StoreImage>, group: GroupId, change: Option<Write>) {
    match change {
        Some(write) => images
            .entry(group)
            .or_default()
            .carry_out(write)
            .expect("the write has already been applied to an identical image"),
        None => drop(images.remove(&group)),
    }
}

/// The open store of one boot.
struct Images {
    mount: Arc<Mount>,
    kept: Shared,
    /// All written data, including data that is not yet durable.
    seen: BTreeMap<GroupId, StoreImage>,
    has_failed: bool,
}

impl Images {
    /// Runs `work` unless the store is closed, and closes the store if `work` fails.
    fn attempt<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        if self.has_failed {
            return Err(StorageError::Closed);
        }
        let result = work(self);
        self.has_failed = result.is_err();
        result
    }

    fn change(&mut self, group: &GroupId, change: Option<Write>) -> Result<(), StorageError> {
        let bytes = change.as_ref().map_or(0, size);
        let place = self.mount.begin(Operation::Write { bytes });
        let place = place.map_err(|error| failure(&error, WRITING))?;
        lock(&self.kept).changes.push_back((place, *group, change));
        Ok(())
    }
}

impl Storage for Images {
    fn load(&mut self, group: &GroupId) -> Result<Option<Recovered>, StorageError> {
        self.attempt(|this| {
            let read = this.mount.begin(Operation::Read);
            read.map_err(|error| failure(&error, READING))?;
            Ok(this.seen.get(group).and_then(StoreImage::recovered))
        })
    }

    fn write(&mut self, group: &GroupId, write: Write) -> Result<(), StorageError> {
        self.attempt(|this| {
            if write.is_empty() {
                return Ok(());
            }
            let image = this.seen.entry(*group).or_default();
            image.carry_out(write.clone())?;
            this.change(group, Some(write))
        })
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        self.attempt(|this| {
            let begun = this.mount.begin(Operation::Sync);
            let mut kept = lock(&this.kept);
            match begun {
                Ok(place) => {
                    let covers = kept.changes.len();
                    kept.syncs.push_back((place, covers));
                    Ok(())
                }
                Err(error) => {
                    if this.mount.is_live() {
                        kept.fail_sync(|bound| this.mount.disk().draw_below(bound));
                    }
                    Err(failure(&error, SYNCING))
                }
            }
        })
    }

    fn forget(&mut self, group: &GroupId) -> Result<(), StorageError> {
        self.attempt(|this| {
            if this.seen.remove(group).is_none() {
                return Ok(());
            }
            this.change(group, None)
        })
    }
}

/// Returns the approximate size of a write on disk, in bytes.
fn size(write: &Write) -> u64 {
    const HEAD: usize = 128;
    let staged = write.staged.as_ref().map_or(0, |chunk| chunk.bytes.len());
    let entries: usize = write.entries.iter().map(Entry::size).sum();
    (HEAD + staged + entries) as u64
}

fn failure(error: &io::Error, doing: &'static str) -> StorageError {
    match error.kind() {
        io::ErrorKind::StorageFull => StorageError::Full { doing },
        _ => StorageError::Disk {
            doing,
            cause: error.to_string(),
        },
    }
}

pub(super) fn lock(kept: &Mutex<Kept>) -> MutexGuard<'_, Kept> {
    kept.lock().ignore_poison()
}
