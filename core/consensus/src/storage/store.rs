//! The interface to durable storage.
//!
//! A group's state machine emits numbered [`Write`]s in order, and holds back every message that
//! depends on a write until that write is reported durable. Writes are atomic and ordered. After a
//! crash, the store contains a prefix of the writes, each of which is complete.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, GroupId, Incarnation};
use smalti_base::wire::{self, bounded_list};

use super::chunk::Chunk;
use super::error::StorageError;
use crate::entries::{Configuration, Deletions, Entry, Seal, Seals};
use crate::event_log::EventRange;
use crate::ids::{Generation, Index, Member, Position, Runs, Term};

/// The state that must be durable before a member sends a vote or an acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HardState {
    /// The node's incarnation, which a durable member retains across restarts. A member that leaves
    /// or discards its generation generates a new incarnation in the same write that deletes the
    /// log.
    pub incarnation: Incarnation,
    /// The number of times that the node has started with this store. A number lower than one seen
    /// before shows that the store was rolled back.
    pub boot: u64,
    /// The ids of the most recent runs.
    pub runs: Runs,
    /// The member's generation.
    pub generation: Option<Generation>,
    /// The current term.
    pub term: Term,
    /// The candidate that received this member's vote in the current term. A member that has not
    /// voted stores the term's leader here, if its log does not list that leader as a voter.
    pub vote: Option<Member>,
    /// The seals of the most recently discarded generations, the latest first. Other members may
    /// not have learned of them yet.
    pub seals: Seals,
    /// Whether an earlier incarnation has lost data to damage, and no leader has restored it yet.
    pub is_suspended: bool,
    /// The deleted generations. The write that erases a deleted log also records its generation.
    pub deletions: Deletions,
}

impl HardState {
    /// The placeholder for a hard state that was lost to damage.
    pub const LOST: Self = Self {
        incarnation: Incarnation::from_bytes([0; _]),
        boot: 0,
        runs: Runs::NONE,
        generation: None,
        term: Term::ZERO,
        vote: None,
        seals: [None; _],
        is_suspended: true,
        deletions: Deletions::NONE,
    };

    /// Returns the hard state of a node that starts without a store.
    pub(crate) const fn new(incarnation: Incarnation) -> Self {
        Self {
            incarnation,
            is_suspended: false,
            ..Self::LOST
        }
    }

    /// Returns the hard state of the node's next incarnation, which has no generation and no vote.
    pub(crate) const fn succeeded_by(&self, incarnation: Incarnation) -> Self {
        Self {
            incarnation,
            generation: None,
            term: Term::ZERO,
            vote: None,
            ..*self
        }
    }

    /// Records that the node leaves its generation under `seal`.
    pub(crate) fn record_seal(&mut self, seal: Seal) {
        self.seals.rotate_right(1);
        self.seals[0] = Some(seal);
    }

    /// Returns the seal of `generation`, if the node has left it because it was sealed.
    pub(crate) fn seal_of(&self, generation: &Generation) -> Option<Seal> {
        let mut all = self.seals.iter().flatten();
        all.find(|seal| seal.generation() == *generation).copied()
    }

    /// Returns the generations that the node has most recently left because they were sealed.
    pub(crate) fn sealed_generations(&self) -> impl Iterator<Item = Generation> {
        self.seals.iter().flatten().map(Seal::generation)
    }
}

/// The approximate size of a snapshot chunk in bytes.
pub const CHUNK_LEN: usize = 64 << 10;

/// The maximum size of a chunk in bytes. Most chunks are much smaller, but a state machine need not
/// split a value, which may be as large as a command.
pub const CHUNK_LEN_MAX: usize = 16 << 20;

/// The maximum number of chunks in a snapshot, at which its manifest has a size of 8 MiB. Chunks
/// grow with the state, so this does not limit the size of a snapshot in practice.
pub const CHUNKS_MAX: usize = 1 << 18;

/// The metadata of a snapshot, including the digests of its chunks.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Manifest {
    /// The generation.
    pub generation: Generation,
    /// The last entry that the snapshot includes.
    pub position: Position,
    /// The configuration at that entry.
    pub configuration: Configuration,
    /// The index of the entry that contains the configuration.
    pub configured_at: Index,
    /// The digest of each chunk, in order. The first chunks hold the sessions, and the rest hold
    /// the application state.
    #[serde(deserialize_with = "bounded_list::vec::<_, _, CHUNKS_MAX>")]
    pub chunks: Vec<Digest>,
    /// The total size of the chunks in bytes.
    pub len: u64,
}

impl Manifest {
    /// Returns the position and digest that uniquely identify this manifest.
    pub(crate) fn name(&self) -> (Position, Digest) {
        let encoded = wire::encode(self).expect("numbers and digests can be encoded");
        let digest = Digest::of("smalti snapshot manifest", &[&encoded]);
        (self.position, digest)
    }
}

/// A complete snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The snapshot's metadata.
    pub manifest: Manifest,
    /// The snapshot's chunks.
    pub chunks: Vec<Chunk>,
}

impl Snapshot {
    /// Creates a snapshot whose chunks are in memory.
    #[must_use]
    pub fn in_memory(manifest: Manifest, chunks: Vec<Bytes>) -> Self {
        let chunks = chunks.into_iter().map(Chunk::Memory).collect();
        Self { manifest, chunks }
    }

    /// Returns the total size of the chunks in bytes.
    #[must_use]
    pub fn len_bytes(&self) -> u64 {
        self.chunks.iter().map(Chunk::len_bytes).sum()
    }

    /// Returns the [cost](crate::driver::Computation::cost) of restoring the snapshot.
    #[must_use]
    pub fn decoding_cost(&self) -> u64 {
        let is_in_memory = self.chunks.iter().all(|chunk| chunk.in_memory().is_some());
        if is_in_memory {
            self.len_bytes()
        } else {
            u64::MAX
        }
    }
}

/// Chunks of a snapshot that is being downloaded. See [`StorageEngine::write_download`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DownloadPart {
    /// The position of the snapshot, and the digest of its manifest.
    pub snapshot: (Position, Digest),
    /// The chunks, each with its digest.
    pub chunks: Vec<(Digest, Chunk)>,
}

/// A chunk of a snapshot that is being written. The chunk has no effect until a write contains the
/// snapshot's manifest. If the store is reopened before that, the chunk is discarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StagedChunk {
    /// The position of the snapshot. A chunk with another position starts a new snapshot and
    /// discards the staged chunks.
    pub position: Position,
    /// The number of the chunk.
    pub number: u32,
    /// The contents of the chunk.
    pub bytes: Chunk,
}

/// An atomic update of the durable state.
///
/// The fields are applied in declaration order.
/// [`LogMetadata::apply`](crate::raft::LogMetadata::apply) checks that a write is valid.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Write {
    /// Whether to delete the log and all snapshots, including staged chunks, because the node has
    /// left its generation. The hard state remains unless it is replaced.
    pub reset: bool,
    /// Replaces the hard state. The first write of a group must set it.
    pub hard_state: Option<HardState>,
    /// Stages a snapshot chunk.
    pub staged: Option<StagedChunk>,
    /// Turns the staged chunks into the snapshot from which recovery starts, replacing the previous
    /// snapshot.
    pub snapshot: Option<Manifest>,
    /// Whether to delete the whole log, because it does not continue the snapshot in this write or
    /// because this write replaces it.
    pub drop_log: bool,
    /// Compacts the log up to and including this index. The index never exceeds that of the
    /// snapshot, which may be part of this write.
    pub compact_through: Option<Index>,
    /// Appends entries, after truncating the log at the index of the first one.
    pub entries: Vec<Entry>,
}

impl Write {
    /// Returns whether the write changes nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The state that a store has loaded for a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// The hard state, as last written.
    pub hard_state: HardState,
    /// The snapshot, if there is one.
    pub snapshot: Option<Snapshot>,
    /// The contiguous log, which starts no later than the entry after the snapshot.
    pub entries: Vec<Entry>,
    /// A description of the damage, if a vote or an acknowledged entry may be lost. The other
    /// fields then hold what the store could salvage, which is an earlier state of the member.
    pub damage: Option<String>,
    /// The index of the last entry that is known to have been written, which is zero for an empty
    /// log. After damage, it can exceed the last salvaged entry.
    pub last_written: Index,
}

/// Stored data of a running member that cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// At least one log entry.
    Entries,
    /// The snapshot.
    Snapshot,
    /// These events.
    Events(EventRange),
}

/// The position at which the verification of a group's stored state continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VerifyCursor {
    /// The log entries from this index on.
    Entries(Index),
    /// The chunks of the snapshot from this number on.
    Snapshot(u32),
}

/// The result of [`StorageEngine::verify`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verified {
    /// The number of bytes that were read.
    pub len: u64,
    /// The damage that was found.
    pub damage: Option<Damage>,
    /// The next position, or `None` at the end.
    pub next: Option<VerifyCursor>,
}

impl Recovered {
    /// Returns whether the member must not rely on this state being complete.
    #[must_use]
    pub const fn is_suspended(&self) -> bool {
        self.damage.is_some() || self.hard_state.is_suspended
    }

    /// Returns whether this is `written`, apart from entries that its snapshot includes, or a
    /// snapshot that its entries make redundant. A store may omit those if they are damaged.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn is_equivalent_to(&self, written: &Self) -> bool {
        let snapshot = self.snapshot.as_ref();
        let covered = snapshot.map_or(Index::ZERO, |it| it.manifest.position.index);
        self.hard_state == written.hard_state
            && (self.snapshot.is_none() || self.snapshot == written.snapshot)
            && written.entries.ends_with(&self.entries)
            && self.last() == written.last()
            && self
                .entries
                .first()
                .is_none_or(|it| it.index <= covered.next())
    }

    /// Returns the last index of the log or snapshot.
    pub(crate) fn last(&self) -> Index {
        let snapshot = self.snapshot.as_ref();
        let covered = snapshot.map_or(Index::ZERO, |it| it.manifest.position.index);
        self.entries
            .last()
            .map_or(covered, |entry| entry.index.max(covered))
    }

    /// Checks that the log continues the snapshot, and that the snapshot belongs to the member's
    /// generation.
    pub(crate) fn check(&self) -> Result<(), String> {
        let snapshot = self.snapshot.as_ref();
        let covered = snapshot.map_or(Index::ZERO, |it| it.manifest.position.index);
        let of = snapshot.map(|it| it.manifest.generation);
        if of.is_some() && of != self.hard_state.generation {
            return Err("the snapshot belongs to another generation than the member".to_owned());
        }
        let first = self.entries.first().map(|entry| entry.index);
        if let Some(first) = first.filter(|first| *first > covered.next()) {
            return Err(format!(
                "the snapshot ends at index {covered}, but the retained log starts at {first}"
            ));
        }
        let mut expected = first;
        for index in self.entries.iter().map(|entry| entry.index) {
            if expected != Some(index) {
                return Err(format!("the log has a gap before entry {index}"));
            }
            expected = Some(index.next());
        }
        Ok(())
    }
}

/// The durable storage of a node's groups. All methods block, so they must not run on an async
/// executor.
///
/// One store serves all groups of a node, so that a single [`sync`](Self::sync) covers the writes
/// of all of them.
///
/// The store remains usable after any error other than [`StorageError::Inconsistent`]. In
/// particular, a failed sync can be repeated. The store must then write the data again, because a
/// second fsync proves nothing about the first (Rebello et al., Can Applications Recover from fsync
/// Failures?, ATC 2020).
pub trait StorageEngine: Send {
    /// Loads the state of `group`, including writes that are not durable yet. Returns `None` if
    /// nothing was ever written. The chunks of a large snapshot may be left on disk.
    ///
    /// If the state is [damaged](Recovered::damage), the store retains what it could not use until
    /// the group's next write, which applies to the salvaged state.
    ///
    /// # Errors
    ///
    /// Fails if the disk fails.
    fn load(&mut self, group: &GroupId) -> Result<Option<Recovered>, StorageError>;

    /// Stores an opaque `descriptor` with the state of `group`, from which the node can start the
    /// group without its application. It is durable no later than the group's next write, and is
    /// removed by [`forget`](Self::forget). The default implementation stores nothing.
    fn set_descriptor(&mut self, group: &GroupId, descriptor: Bytes) {
        let _ = (group, descriptor);
    }

    /// Returns the [descriptors](Self::set_descriptor) of the stored groups. This method does not
    /// block.
    fn descriptors(&self) -> Vec<(GroupId, Bytes)> {
        Vec::new()
    }

    /// Reads one chunk of the snapshot of `group`. Returns `None` if the stored snapshot is not at
    /// `position` or has no such chunk.
    ///
    /// # Errors
    ///
    /// Fails if the data cannot be read or is corrupt.
    fn read_chunk(
        &mut self,
        group: &GroupId,
        position: Position,
        number: u32,
    ) -> Result<Option<Bytes>, StorageError>;

    /// Writes the chunks of `part` to disk and replaces them with handles, so that a download does
    /// not accumulate in memory. The default implementation leaves the chunks in memory.
    ///
    /// This method does not change the stored state of `group`. The chunks become part of that
    /// state only if they are [staged](Write::staged). Otherwise, they are deleted after their
    /// handles have been dropped, or when the store is reopened.
    ///
    /// # Errors
    ///
    /// Fails if the chunks cannot be written. The call can be repeated after
    /// [`StorageError::Disk`]. Any other error deletes the earlier parts of the download too.
    fn write_download(
        &mut self,
        group: &GroupId,
        part: &mut DownloadPart,
    ) -> Result<(), StorageError> {
        let _ = (group, part);
        Ok(())
    }

    /// Records a write, which is durable after the next successful [`sync`](Self::sync).
    ///
    /// # Errors
    ///
    /// Fails without any effect if a staged chunk cannot be read. Also fails if the write is
    /// inconsistent with the stored state, which closes the store.
    fn write(&mut self, group: &GroupId, write: Write) -> Result<(), StorageError>;

    /// Makes all previous writes durable.
    ///
    /// # Errors
    ///
    /// Fails if the data cannot be synced. Some of the writes may be durable nevertheless.
    fn sync(&mut self) -> Result<(), StorageError>;

    /// Returns whether a [`sync`](Self::sync) has work to do even without further writes, such as
    /// reclaiming space. This method does not block.
    fn needs_sync(&self) -> bool {
        false
    }

    /// Reads a small part of the state of `group`, which must have been loaded, and reports any
    /// damage. The first part is at `VerifyCursor::Entries(Index::ZERO)`. The default
    /// implementation has nothing to verify.
    ///
    /// # Errors
    ///
    /// Fails if the disk fails in a way that may be transient.
    fn verify(&mut self, group: &GroupId, at: VerifyCursor) -> Result<Verified, StorageError> {
        let _ = (group, at);
        Ok(Verified::default())
    }

    /// Verifies the data that belongs to no single group, and returns the number of damaged files.
    /// The next [`sync`](Self::sync) repairs them.
    ///
    /// # Errors
    ///
    /// Fails if the disk fails in a way that may be transient.
    fn verify_shared(&mut self) -> Result<u64, StorageError> {
        Ok(0)
    }

    /// Measures the space on the disk. The default implementation reports unlimited space.
    fn limits(&mut self) -> crate::limits::DiskLimits {
        crate::limits::DiskLimits::default()
    }

    /// Deletes all state of `group`, which the node has left permanently. The deletion is durable
    /// after the next sync.
    ///
    /// # Errors
    ///
    /// Fails if the deletion cannot be written.
    fn forget(&mut self, group: &GroupId) -> Result<(), StorageError>;

    /// Makes the [deletions](Self::forget) durable after a sync has failed for lack of space. The
    /// default implementation repeats the sync.
    ///
    /// # Errors
    ///
    /// Fails if the disk fails, or if even the deletions require space.
    fn sync_deletions(&mut self) -> Result<(), StorageError> {
        self.sync()
    }
}

smalti_base::classify! { type StorageError { _ => Io, } }
