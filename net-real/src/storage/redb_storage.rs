//! The durable store, which buffers writes as steps and makes them durable in one commit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::{fmt, io};

use redb::ReadableTable;
use smalti_base::id::{GroupId, SecretKey};
use smalti_consensus::raft::LogMetadata;
use smalti_consensus::{
    Entry, Index, Manifest, Payload, Recovered, Snapshot, Storage, StorageError, Write,
};
use smalti_core::Bytes;
use smalti_core::runtime::{Disk, OpenStore};

use super::engine::Engine;
use super::file::StoreFile;
use super::guard::{DatabaseError, disk_error};
use super::rows::{GroupHead, RowReader, SECRET_KEY, Step, TableId, Tables, chunk_key, log_key};

/// The durable store for all groups of a node and for the node's secret key.
///
/// [`write`](Storage::write) buffers in memory. [`sync`](Storage::sync) makes all buffered writes
/// durable as one commit, which costs one fsync. A write that is inconsistent with the stored state
/// is rejected and closes the store.
///
/// Dropping the store closes it cleanly. Call [`close`](Self::close) to learn whether closing
/// succeeded. Synced data survives even if the store is never closed.
pub struct RedbStorage {
    engine: Engine,
    secret_key: SecretKey,
    is_new: bool,
    groups: BTreeMap<GroupId, StoredGroup>,
    steps: Vec<Step>,
    /// The groups whose heads the next commit writes.
    changed: BTreeSet<GroupId>,
    /// Holds the lock on the data directory while the store is open.
    disk: Arc<dyn Disk>,
}

/// A group's metadata, including the effects of unsynced writes.
#[derive(Debug)]
struct StoredGroup {
    head: GroupHead,
    log_metadata: LogMetadata,
}

impl fmt::Debug for RedbStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedbStorage")
            .field("file", &self.engine.file().description)
            .field("groups", &self.groups.len())
            .field("commits", &self.engine.commits())
            .field("is_closed", &self.engine.is_closed())
            .finish_non_exhaustive()
    }
}

impl RedbStorage {
    /// Opens the store of a data directory, creating it if necessary.
    ///
    /// A store belongs to the secret key with which it was created. That key is `configured_key`,
    /// or the result of `fresh` if `configured_key` is `None`. Reopening the store returns the
    /// stored key.
    ///
    /// The whole file is read and verified. A corrupt file may briefly cause an allocation of up to
    /// 4 GiB, because redb trusts the page length in its header before it checks the size of the
    /// file.
    ///
    /// # Errors
    /// - [`StorageError::Foreign`] if the file is not a store, has another format version, or
    ///   belongs to a key other than `configured_key`.
    /// - [`StorageError::Corrupt`] if the file is corrupt.
    /// - [`StorageError::Full`] or [`StorageError::Disk`] if the disk fails.
    ///
    /// A foreign or corrupt file is not modified.
    pub fn open(
        disk: Arc<dyn Disk>,
        configured_key: Option<&SecretKey>,
        fresh: impl FnOnce() -> SecretKey,
    ) -> Result<Self, StorageError> {
        let existing = StoreFile::open(&*disk)?;
        let is_new = existing.is_none();
        let file = if let Some(file) = existing {
            file
        } else {
            create_store(&*disk, &configured_key.cloned().unwrap_or_else(fresh))?;
            let created = StoreFile::open(&*disk)?;
            created
                .ok_or_else(|| disk_error(&io::ErrorKind::NotFound.into(), "creating the store"))?
        };
        file.check_header()?;
        let mark = file.latest_marker()?;
        let description = file.description.clone();
        let mut engine = Engine::open(file)?;
        let found = engine.view(&[], |tables| {
            StoreMetadata::read(tables, RowReader(&description))
        })?;
        let file = engine.file();
        let commits = engine.commits();
        if commits < mark.commits {
            return Err(file.damaged(format!(
                "it contains only {commits} commits of {} that were durable",
                mark.commits
            )));
        }
        let owner = found.secret_key.peer_id();
        if let Some(configured_key) = configured_key.map(SecretKey::peer_id)
            && configured_key != owner
        {
            return Err(file.foreign(format!(
                "it belongs to peer {owner}, but the configured key is that of peer {configured_key}"
            )));
        }
        engine.finish_recovery(mark)?;
        Ok(Self {
            engine,
            secret_key: found.secret_key,
            is_new,
            groups: found.groups,
            steps: Vec::new(),
            changed: BTreeSet::new(),
            disk,
        })
    }

    /// Returns the secret key to which the store belongs.
    #[must_use]
    pub const fn secret_key(&self) -> &SecretKey {
        &self.secret_key
    }

    /// Returns the groups that have data in the store.
    pub fn groups(&self) -> impl Iterator<Item = &GroupId> {
        self.groups.keys()
    }

    /// Closes the store. Writes made since the last sync are lost.
    ///
    /// # Errors
    /// Fails if the disk fails. Synced data remains intact.
    pub fn close(mut self) -> Result<(), StorageError> {
        self.engine.close()
    }

    /// Translates `write` into steps for the next commit.
    fn buffer_write(&mut self, group: &GroupId, write: &Write) -> Result<(), StorageError> {
        let known = self.groups.get(group).map(|known| known.head.hard_state);
        let Some(hard_state) = write.hard_state.or(known) else {
            // The first write of a group must have a hard state, and this write has none. Applying
            // it to empty log metadata returns the appropriate error.
            return LogMetadata::default().apply(write);
        };
        let StoredGroup { head, log_metadata } =
            self.groups.entry(*group).or_insert_with(|| StoredGroup {
                head: GroupHead::new(hard_state),
                log_metadata: LogMetadata::default(),
            });
        let (log, staged) = (log_metadata.log(), log_metadata.staged());
        log_metadata.apply(write)?;
        head.hard_state = hard_state;
        let steps = &mut self.steps;
        if write.reset {
            steps.extend(remove_log_and_snapshots(group));
        }
        if let Some(chunk) = &write.staged {
            if staged != Some(chunk.position) {
                steps.push(Step::remove_slot(group, !head.slot));
            }
            let key = chunk_key(group, !head.slot, chunk.number);
            let bytes = chunk.bytes.to_vec();
            steps.push(Step::put_bytes(TableId::Chunks, key, bytes));
        }
        if let Some(manifest) = &write.snapshot {
            let key = group.as_bytes().to_vec();
            steps.push(Step::put(TableId::Manifests, key, manifest)?);
            steps.push(Step::remove_slot(group, head.slot));
            head.slot = !head.slot;
            let count = manifest.chunks.len() as u32;
            steps.push(Step::remove_chunks_from(group, head.slot, count));
        }
        if let Some((first, last)) = log {
            if write.drop_log {
                steps.push(Step::remove_log(group, first, last));
            }
            if let Some(through) = write.compact_through
                && first <= through
            {
                steps.push(Step::remove_log(group, first, through.min(last)));
            }
            if let Some(end) = write.entries.last().map(|entry| entry.index)
                && end < last
            {
                steps.push(Step::remove_log(group, end.next(), last));
            }
        }
        for entry in &write.entries {
            let key = log_key(group, entry.index);
            steps.push(Step::put(TableId::Log, key, entry)?);
        }
        head.log = log_metadata.log();
        head.snapshot = log_metadata.snapshot();
        self.changed.insert(*group);
        Ok(())
    }

    /// Runs `work` unless the store is closed, and closes the store if `work` fails.
    fn run_or_close<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        if self.engine.is_closed() {
            return Err(StorageError::Closed);
        }
        let result = work(self);
        if result.is_err() {
            self.engine.abort();
        }
        result
    }
}

impl Storage for RedbStorage {
    fn load(&mut self, group: &GroupId) -> Result<Option<Recovered>, StorageError> {
        self.run_or_close(|this| {
            let Some(StoredGroup { head, .. }) = this.groups.get(group) else {
                return Ok(None);
            };
            let description = this.engine.file().description.clone();
            let found = this.engine.view(&this.steps, |tables| {
                read_group(tables, RowReader(&description), group, head)
            });
            found.map(Some)
        })
    }

    fn write(&mut self, group: &GroupId, write: Write) -> Result<(), StorageError> {
        self.run_or_close(|this| {
            if write.is_empty() {
                return Ok(());
            }
            this.buffer_write(group, &write)
        })
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        self.run_or_close(|this| {
            for group in std::mem::take(&mut this.changed) {
                if let Some(StoredGroup { head, .. }) = this.groups.get(&group) {
                    let key = group.as_bytes().to_vec();
                    this.steps.push(Step::put(TableId::Groups, key, head)?);
                }
            }
            let steps = std::mem::take(&mut this.steps);
            if steps.is_empty() {
                return Ok(());
            }
            this.engine.commit(steps)
        })
    }

    fn forget(&mut self, group: &GroupId) -> Result<(), StorageError> {
        self.run_or_close(|this| {
            if this.groups.remove(group).is_some() {
                this.steps.extend(remove_log_and_snapshots(group));
                let head = Step::remove(TableId::Groups, group.as_bytes());
                this.steps.push(head);
            }
            Ok(())
        })
    }
}

impl From<RedbStorage> for OpenStore {
    fn from(store: RedbStorage) -> Self {
        Self {
            secret_key: store.secret_key.clone(),
            disk: store.disk.clone(),
            is_new: store.is_new,
            storage: Box::new(store),
        }
    }
}

impl Drop for RedbStorage {
    fn drop(&mut self) {
        if let Err(error) = self.engine.close() {
            tracing::warn!(%error, "failed to close the store; synced data is intact");
        }
    }
}

/// Creates a store that contains only the secret key.
fn create_store(disk: &dyn Disk, secret_key: &SecretKey) -> Result<(), StorageError> {
    let file = StoreFile::begin(disk)?;
    let mut engine = Engine::create(file.clone())?;
    let key = secret_key.as_bytes().to_vec();
    engine.commit(vec![Step::put_bytes(
        TableId::Node,
        SECRET_KEY.to_vec(),
        key,
    )])?;
    engine.close()?;
    file.finish(disk)
}

fn remove_log_and_snapshots(group: &GroupId) -> [Step; 4] {
    [
        Step::remove_log(group, Index::ZERO, Index(u64::MAX)),
        Step::remove(TableId::Manifests, group.as_bytes()),
        Step::remove_slot(group, false),
        Step::remove_slot(group, true),
    ]
}

/// The contents of a store other than logs and snapshots.
struct StoreMetadata {
    secret_key: SecretKey,
    groups: BTreeMap<GroupId, StoredGroup>,
}

impl StoreMetadata {
    fn read(tables: &Tables<'_>, store: RowReader<'_>) -> Result<Self, DatabaseError> {
        let node = tables.get(TableId::Node);
        let key = store.get_bytes(TableId::Node, node, SECRET_KEY)?;
        let Some(secret_key) = key.first_chunk().filter(|seed| seed.len() == key.len()) else {
            return Err(store.damaged(TableId::Node, SECRET_KEY, "it is not a secret key"));
        };
        let mut groups = BTreeMap::new();
        for row in tables.get(TableId::Groups).iter()? {
            let (key, value) = row?;
            let head: GroupHead = store.read(TableId::Groups, key.value(), value.value())?;
            let Ok(group) = key.value().try_into().map(GroupId::from_bytes) else {
                return Err(store.damaged(
                    TableId::Groups,
                    key.value(),
                    "its key is not a group id",
                ));
            };
            let log_metadata = LogMetadata::recovered(head.log, head.snapshot);
            groups.insert(group, StoredGroup { head, log_metadata });
        }
        Ok(Self {
            secret_key: SecretKey::from_bytes(*secret_key),
            groups,
        })
    }
}

/// Reads the snapshot and the log entries that `head` references.
fn read_group(
    tables: &Tables<'_>,
    store: RowReader<'_>,
    group: &GroupId,
    head: &GroupHead,
) -> Result<Recovered, DatabaseError> {
    let snapshot = match head.snapshot {
        Some(index) => Some(read_snapshot(tables, store, group, head.slot, index)?),
        None => None,
    };
    let entries = match head.log {
        Some((first, last)) => read_log(tables, store, group, first, last)?,
        None => Vec::new(),
    };
    Ok(Recovered {
        hard_state: head.hard_state,
        snapshot,
        entries,
    })
}

fn read_snapshot(
    tables: &Tables<'_>,
    store: RowReader<'_>,
    group: &GroupId,
    slot: bool,
    index: Index,
) -> Result<Snapshot, DatabaseError> {
    let key = group.as_bytes();
    let manifest: Manifest = store.get(TableId::Manifests, tables.get(TableId::Manifests), key)?;
    if manifest.position.index != index {
        let found = manifest.position.index;
        let how = format!("it has index {found} instead of {index}");
        return Err(store.damaged(TableId::Manifests, key, how));
    }
    let mut chunks = Vec::new();
    for number in 0..manifest.chunks.len() as u32 {
        let key = chunk_key(group, slot, number);
        let chunk = store.get_bytes(TableId::Chunks, tables.get(TableId::Chunks), &key)?;
        chunks.push(Bytes::from(chunk));
    }
    Ok(Snapshot { manifest, chunks })
}

fn read_log(
    tables: &Tables<'_>,
    store: RowReader<'_>,
    group: &GroupId,
    first: Index,
    last: Index,
) -> Result<Vec<Entry>, DatabaseError> {
    let mut entries: Vec<Entry> = Vec::new();
    let (from, to) = (log_key(group, first), log_key(group, last));
    let mut next = first;
    for row in tables.get(TableId::Log).range(&from[..]..=&to[..])? {
        let (key, value) = row?;
        let expected = log_key(group, next);
        if key.value() != expected {
            return Err(store.damaged(TableId::Log, &expected, "it is missing"));
        }
        let entry: Entry = store.read(TableId::Log, &expected, value.value())?;
        let is_well_formed = match &entry.payload {
            Payload::Commands(batch) => batch.commands.is_well_formed(),
            _ => true,
        };
        if entry.index != next || !is_well_formed {
            return Err(store.damaged(TableId::Log, &expected, "it is malformed"));
        }
        entries.push(entry);
        next = next.next();
    }
    if next <= last {
        let expected = log_key(group, next);
        return Err(store.damaged(TableId::Log, &expected, "it is missing"));
    }
    Ok(entries)
}
