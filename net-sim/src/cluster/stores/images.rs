//! A fast simulated store, which holds in-memory images of the written data instead of files.
//!
//! The simulated disk determines failures, latency and the point at which a crash occurs. A crash
//! retains a prefix of the writes that were not yet durable, and never tears a write. This store
//! can produce every outcome that the storage contract allows, including outcomes that never occur
//! with the production store.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use smalti_base::id::{GroupId, NetworkId, SecretKey};
use smalti_base::sync::IgnorePoison;
use smalti_consensus::raft::StoreImage;
use smalti_consensus::{
    Chunk, ChunkHandle, DownloadPart, Entry, Position, Recovered, Storage, StorageError, Write,
};
use smalti_core::runtime::{Disk, OpenStore};

use crate::disk::{DiskOperation, DiskSequence, Mount};

const OPENING: &str = "opening the store";
const READING: &str = "reading the store";
const WRITING: &str = "writing to the store";
const SYNCING: &str = "syncing writes";

/// The state of a store that persists across the boots of its host.
pub(super) type SharedStore = Arc<Mutex<PersistedStore>>;

/// Opens the store in the directory of `mount`.
pub(super) fn open(
    mount: Arc<Mount>,
    persisted: SharedStore,
    network: NetworkId,
    configured_key: Option<SecretKey>,
    generate_key: impl FnOnce() -> SecretKey,
) -> Result<OpenStore, StorageError> {
    let failed = |error: io::Error| failure(&error, OPENING);
    mount.begin(DiskOperation::Read).map_err(failed)?;
    if lock(&persisted).is_corrupt {
        return Err(StorageError::Corrupt {
            subject: format!("the store in {}", mount.describe()),
            detail: "checksum mismatch".to_owned(),
        });
    }
    let stored_network = lock(&persisted).network;
    if let Some(stored_network) = stored_network.filter(|stored_network| *stored_network != network)
    {
        return Err(StorageError::Foreign {
            subject: mount.describe(),
            detail: format!(
                "it belongs to network {stored_network}, but this node is in network {network}"
            ),
        });
    }
    let owner = lock(&persisted).owner.clone();
    let is_new = owner.is_none();
    let secret_key = match (owner, configured_key) {
        (Some(owner), Some(configured_key)) if owner.peer_id() != configured_key.peer_id() => {
            let (owner, configured_key) = (owner.peer_id(), configured_key.peer_id());
            return Err(StorageError::Foreign {
                subject: format!("the store in {}", mount.describe()),
                detail: format!(
                    "it belongs to peer {owner}, but the configured key is that of peer {configured_key}"
                ),
            });
        }
        (Some(owner), _) => owner,
        (None, configured_key) => {
            let new_key = configured_key.unwrap_or_else(generate_key);
            // Model this as the rename of a complete file, which is durable when it returns.
            mount.begin(DiskOperation::Directory).map_err(failed)?;
            let mut persisted = lock(&persisted);
            (persisted.owner, persisted.network) = (Some(new_key.clone()), Some(network));
            new_key
        }
    };
    let visible = lock(&persisted).open();
    let storage = Box::new(ImageStorage {
        mount: mount.clone(),
        persisted,
        visible,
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
type StoreChange = (DiskSequence, GroupId, Option<Write>);

/// The durable contents of a store and its unsynced changes.
#[derive(Clone, Default)]
pub(super) struct PersistedStore {
    owner: Option<SecretKey>,
    network: Option<NetworkId>,
    durable: BTreeMap<GroupId, StoreImage>,
    changes: VecDeque<StoreChange>,
    /// Whether the contents are corrupt.
    is_corrupt: bool,
    /// The syncs that have not completed, and the number of changes that each one covers.
    syncs: VecDeque<(DiskSequence, usize)>,
}

impl PersistedStore {
    /// Returns the contents that a process finds when it opens the store. Any changes that earlier
    /// processes left unsynced are lost.
    fn open(&mut self) -> BTreeMap<GroupId, StoreImage> {
        self.end_syncs(DiskSequence::MAX);
        self.changes.clear();
        let images = self.durable.values_mut();
        images.for_each(StoreImage::discard_staged);
        self.durable.clone()
    }

    /// Completes all syncs up to the sequence number `through`.
    pub(super) fn end_syncs(&mut self, through: DiskSequence) {
        let ended = self
            .syncs
            .partition_point(|(sequence, _)| *sequence <= through);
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
            apply_change(&mut self.durable, group, change);
        }
    }

    /// Marks the store as corrupt. The next node that opens the store detects the corruption.
    pub(super) fn corrupt(&mut self) {
        self.is_corrupt = self.owner.is_some();
    }

    /// Simulates a power loss just after the operation `at` was issued, and returns the number of
    /// lost writes.
    ///
    /// `random_below` returns a random number below its argument.
    pub(super) fn crash(&mut self, at: DiskSequence, random_below: impl Fn(u64) -> u64) -> u64 {
        self.end_syncs(at);
        let issued = self
            .changes
            .partition_point(|(sequence, ..)| *sequence <= at);
        if issued > 0 {
            self.make_durable(random_below(issued as u64 + 1) as usize);
        }
        let lost = self.changes.len() as u64;
        self.changes.clear();
        self.syncs.clear();
        lost
    }

    /// Simulates a failed sync. A random prefix of the changes becomes durable, and the rest is
    /// lost.
    fn fail_sync(&mut self, random_below: impl Fn(u64) -> u64) {
        self.end_syncs(DiskSequence::MAX);
        self.make_durable(random_below(self.changes.len() as u64 + 1) as usize);
        self.changes.clear();
    }
}

/// Applies a change. This cannot fail, because the change has already been applied to an identical
/// image.
fn apply_change(images: &mut BTreeMap<GroupId, StoreImage>, group: GroupId, change: Option<Write>) {
    match change {
        Some(write) => images
            .entry(group)
            .or_default()
            .apply(write)
            .expect("the write has already been applied to an identical image"),
        None => drop(images.remove(&group)),
    }
}

/// The open store of one boot.
struct ImageStorage {
    mount: Arc<Mount>,
    persisted: SharedStore,
    /// All written data, including data that is not yet durable.
    visible: BTreeMap<GroupId, StoreImage>,
    has_failed: bool,
}

impl ImageStorage {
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
        let sequence = self.mount.begin(DiskOperation::Write { bytes });
        let sequence = sequence.map_err(|error| failure(&error, WRITING))?;
        lock(&self.persisted)
            .changes
            .push_back((sequence, *group, change));
        Ok(())
    }
}

impl Storage for ImageStorage {
    fn load(&mut self, group: &GroupId) -> Result<Option<Recovered>, StorageError> {
        self.attempt(|this| {
            let read = this.mount.begin(DiskOperation::Read);
            read.map_err(|error| failure(&error, READING))?;
            Ok(this.visible.get(group).and_then(StoreImage::recovered))
        })
    }

    fn read_chunk(
        &mut self,
        group: &GroupId,
        position: Position,
        number: u32,
    ) -> Result<Option<Bytes>, StorageError> {
        self.attempt(|this| {
            let read = this.mount.begin(DiskOperation::Read);
            read.map_err(|error| failure(&error, READING))?;
            let image = this.visible.get(group);
            Ok(image.and_then(|image| image.chunk(position, number)))
        })
    }

    fn write_download(&mut self, _: &GroupId, part: &mut DownloadPart) -> Result<(), StorageError> {
        self.attempt(|this| {
            for (_, chunk) in &mut part.chunks {
                let bytes = chunk.len_bytes();
                let written = this.mount.begin(DiskOperation::Write { bytes });
                written.map_err(|error| failure(&error, WRITING))?;
                *chunk = Chunk::Stored(Arc::new(ImageChunk(chunk.read()?)));
            }
            Ok(())
        })
    }

    fn write(&mut self, group: &GroupId, write: Write) -> Result<(), StorageError> {
        self.attempt(|this| {
            if write.is_empty() {
                return Ok(());
            }
            let image = this.visible.entry(*group).or_default();
            image.apply(write.clone())?;
            this.change(group, Some(write))
        })
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        self.attempt(|this| {
            let begun = this.mount.begin(DiskOperation::Sync);
            let mut persisted = lock(&this.persisted);
            match begun {
                Ok(sequence) => {
                    let covers = persisted.changes.len();
                    persisted.syncs.push_back((sequence, covers));
                    Ok(())
                }
                Err(error) => {
                    if this.mount.is_live() {
                        persisted.fail_sync(|bound| this.mount.disk().random_below(bound));
                    }
                    Err(failure(&error, SYNCING))
                }
            }
        })
    }

    fn forget(&mut self, group: &GroupId) -> Result<(), StorageError> {
        self.attempt(|this| {
            if this.visible.remove(group).is_none() {
                return Ok(());
            }
            this.change(group, None)
        })
    }
}

/// A downloaded chunk that the member treats as being on disk.
#[derive(Debug)]
struct ImageChunk(Bytes);

impl ChunkHandle for ImageChunk {
    fn len_bytes(&self) -> u64 {
        self.0.len() as u64
    }

    fn read(&self) -> Result<Bytes, StorageError> {
        Ok(self.0.clone())
    }
}

/// Returns the approximate size of a write on disk, in bytes.
fn size(write: &Write) -> u64 {
    const HEAD: usize = 128;
    let staged = write.staged.as_ref().and_then(|it| it.bytes.in_memory());
    let staged = staged.map_or(0, Bytes::len);
    let entries: usize = write.entries.iter().map(Entry::size).sum();
    (HEAD + staged + entries) as u64
}

fn failure(error: &io::Error, doing: &'static str) -> StorageError {
    match error.kind() {
        io::ErrorKind::StorageFull => StorageError::Full { operation: doing },
        _ => StorageError::Disk {
            operation: doing,
            cause: error.to_string(),
        },
    }
}

pub(super) fn lock(persisted: &Mutex<PersistedStore>) -> MutexGuard<'_, PersistedStore> {
    persisted.lock().ignore_poison()
}
