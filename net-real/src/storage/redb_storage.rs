//! The durable store, which buffers writes as steps and makes them durable in one commit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::{fmt, io};

use redb::ReadableTable;
use smalti_base::id::{GroupId, SecretKey};
use smalti_consensus::raft::LogMetadata;
use smalti_consensus::{
    DownloadPart, Entry, Index, Payload, Position, Recovered, Storage, StorageError, Write,
};
use smalti_core::Bytes;
use smalti_core::runtime::{Disk, OpenStore};

use super::engine::Engine;
use super::file::StoreFile;
use super::guard::{DatabaseError, disk_error};
use super::rows::{GroupHead, RowReader, SECRET_KEY, Step, TableId, Tables, log_key};
use super::snapshots::{SnapshotFiles, StagedSnapshot, StoredSnapshot};

/// The snapshot size in bytes above which the log that the snapshot replaces may be too long to
/// remove in one checkpoint.
const LONG_LOG_SNAPSHOT_LEN: u64 = 1 << 20;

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
    files: SnapshotFiles,
    /// Whether the next commit compacts a log that may be very long.
    compacts_long_log: bool,
    /// Whether the next commit frees space that is unlikely to be reused.
    may_shrink: bool,
    /// Holds the lock on the data directory while the store is open.
    disk: Arc<dyn Disk>,
}

/// A group's metadata, including the effects of unsynced writes.
#[derive(Debug)]
struct StoredGroup {
    head: GroupHead,
    log_metadata: LogMetadata,
    /// The snapshot, once it has been loaded or written.
    snapshot: Option<StoredSnapshot>,
    staged: Option<StagedSnapshot>,
    /// Whether the snapshot is much smaller than the previous one. Only then is it worth shrinking
    /// the database. Otherwise, the log will grow back into the space that a compaction frees.
    has_shrunk: bool,
}

impl StoredGroup {
    const fn new(head: GroupHead, log_metadata: LogMetadata) -> Self {
        Self {
            head,
            log_metadata,
            snapshot: None,
            staged: None,
            has_shrunk: false,
        }
    }

    /// Discards the saved and the staged snapshot.
    fn discard_snapshots(&mut self, files: &mut SnapshotFiles) {
        self.snapshot = None;
        files.discard(self.head.snapshot_file.take());
        files.abandon(self.staged.take());
    }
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
    /// The database is read and verified, but snapshot files are not.
    ///
    /// A corrupt file may briefly cause an allocation of up to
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
        let used = found.groups.values().filter_map(|it| it.head.snapshot_file);
        let used = used.collect();
        let mut files = SnapshotFiles::open(Arc::clone(&disk), &used)?;
        let snapshots_len = files.total_len(&used)?;
        engine.finish_recovery(mark)?;
        files.remove_obsolete()?;
        // Each log grows to about the size of its snapshot, so that space would soon be needed
        // again.
        engine.shrink(snapshots_len)?;
        Ok(Self {
            engine,
            secret_key: found.secret_key,
            is_new,
            groups: found.groups,
            steps: Vec::new(),
            changed: BTreeSet::new(),
            files,
            compacts_long_log: false,
            may_shrink: false,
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
        let stored = self.groups.entry(*group).or_insert_with(|| {
            StoredGroup::new(GroupHead::new(hard_state), LogMetadata::default())
        });
        let (log, before) = (stored.log_metadata.log(), known.map(|_| stored.head));
        stored.log_metadata.apply(write)?;
        let (steps, files) = (&mut self.steps, &mut self.files);
        if write.reset {
            steps.extend(remove_log_and_snapshot(group));
            stored.discard_snapshots(files);
            self.may_shrink = true;
        }
        if let Some(chunk) = &write.staged {
            files.abandon(stored.staged.take_if(|it| it.position != chunk.position));
            let staged = &mut stored.staged;
            let staged = staged.get_or_insert_with(|| StagedSnapshot::new(chunk.position));
            files.stage(staged, chunk.number, &chunk.bytes)?;
        }
        if let Some(manifest) = &write.snapshot {
            let staged = stored.staged.take_if(|it| it.position == manifest.position);
            let staged = staged.unwrap_or_else(|| StagedSnapshot::new(manifest.position));
            let snapshot = SnapshotFiles::complete(staged, manifest)?;
            let key = group.as_bytes().to_vec();
            steps.push(Step::put(TableId::Manifests, key, &snapshot)?);
            let previous = stored.snapshot.as_ref();
            stored.has_shrunk = previous.is_some_and(|it| snapshot.len < it.len / 2);
            // If the log is already short, no compaction follows this snapshot.
            self.may_shrink |= stored.has_shrunk;
            stored.discard_snapshots(files);
            stored.head.snapshot_file = snapshot.file;
            stored.snapshot = Some(snapshot);
        }
        if write.compact_through.is_some() {
            let snapshot_len = stored.snapshot.as_ref().map_or(0, |it| it.len);
            self.compacts_long_log |= snapshot_len > LONG_LOG_SNAPSHOT_LEN;
            self.may_shrink |= stored.has_shrunk;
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
        stored.head.hard_state = hard_state;
        stored.head.log = stored.log_metadata.log();
        stored.head.snapshot = stored.log_metadata.snapshot();
        // Staging a chunk does not change the head, and requires no commit.
        if before != Some(stored.head) {
            self.changed.insert(*group);
        }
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
            let Some(stored) = this.groups.get_mut(group) else {
                return Ok(None);
            };
            let description = this.engine.file().description.clone();
            let entries;
            (stored.snapshot, entries) = this.engine.view(&this.steps, |tables| {
                read_group(tables, RowReader(&description), group, &stored.head)
            })?;
            let snapshot = stored.snapshot.as_ref().map(|it| this.files.load(it));
            Ok(Some(Recovered {
                hard_state: stored.head.hard_state,
                snapshot: snapshot.transpose()?,
                entries,
            }))
        })
    }

    /// The group must have been loaded since the store was opened.
    fn read_chunk(
        &mut self,
        group: &GroupId,
        position: Position,
        number: u32,
    ) -> Result<Option<Bytes>, StorageError> {
        self.run_or_close(|this| {
            let snapshot = this.groups.get(group).and_then(|it| it.snapshot.as_ref());
            let Some(snapshot) = snapshot.filter(|it| it.manifest.position == position) else {
                return Ok(None);
            };
            match this.files.read(snapshot, number as usize) {
                // Nothing was written, so the store is intact. The peer asks another member.
                Err(StorageError::Disk { cause, .. }) => {
                    tracing::warn!(%cause, "failed to read a snapshot for another member");
                    Ok(None)
                }
                chunk => chunk,
            }
        })
    }

    fn write_download(
        &mut self,
        group: &GroupId,
        part: &mut DownloadPart,
    ) -> Result<(), StorageError> {
        self.run_or_close(|this| this.files.write_download(*group, part))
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
            if !steps.is_empty() {
                this.engine.commit(steps)?;
            }
            this.files.remove_obsolete()?;
            if std::mem::take(&mut this.compacts_long_log) {
                // Checkpoint now. A long log is removed in several parts, and the journal would
                // otherwise collect all parts for one large checkpoint, which would delay all
                // writes.
                this.engine.checkpoint()?;
            }
            if std::mem::take(&mut this.may_shrink) {
                this.engine.shrink(0)?;
            }
            Ok(())
        })
    }

    fn forget(&mut self, group: &GroupId) -> Result<(), StorageError> {
        self.run_or_close(|this| {
            this.files.discard_downloads(group);
            if let Some(mut stored) = this.groups.remove(group) {
                stored.discard_snapshots(&mut this.files);
                this.may_shrink = true;
                this.steps.extend(remove_log_and_snapshot(group));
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

fn remove_log_and_snapshot(group: &GroupId) -> [Step; 2] {
    [
        Step::remove_log(group, Index::ZERO, Index(u64::MAX)),
        Step::remove(TableId::Manifests, group.as_bytes()),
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
            groups.insert(group, StoredGroup::new(head, log_metadata));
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
) -> Result<(Option<StoredSnapshot>, Vec<Entry>), DatabaseError> {
    let snapshot = match head.snapshot {
        Some(index) => Some(read_snapshot(tables, store, group, index)?),
        None => None,
    };
    let entries = match head.log {
        Some((first, last)) => read_log(tables, store, group, first, last)?,
        None => Vec::new(),
    };
    Ok((snapshot, entries))
}

fn read_snapshot(
    tables: &Tables<'_>,
    store: RowReader<'_>,
    group: &GroupId,
    index: Index,
) -> Result<StoredSnapshot, DatabaseError> {
    let key = group.as_bytes();
    let table = tables.get(TableId::Manifests);
    let snapshot: StoredSnapshot = store.get(TableId::Manifests, table, key)?;
    let found = snapshot.manifest.position.index;
    if found != index {
        let how = format!("it has index {found} instead of {index}");
        return Err(store.damaged(TableId::Manifests, key, how));
    }
    Ok(snapshot)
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
