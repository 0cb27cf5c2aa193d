//! Encodes and decodes the snapshots of a replica.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::Digest;
use smalti_base::wire;

use super::conflict_state::ConflictState;
use super::restoring::PendingRestore;
use super::sessions::Sessions;
use crate::application::{ChunkStream, EffectsState, FrozenState};
use crate::entries::{Capabilities, Configuration, EventLimits, Rules, Summary};
use crate::event_log::{EventDigest, EventHistory, EventLineage};
use crate::ids::{Generation, Index, LogTime, Position};
use crate::storage::{
    CHUNK_LEN, Chunk, ChunkReader, InstallError, Manifest, RestoreError, Snapshot, chunk_digest,
};

/// The unencoded contents of a snapshot, at a log position at which all members can take one.
#[derive(Debug)]
pub(crate) struct Frozen {
    pub(super) generation: Generation,
    pub(crate) position: Position,
    pub(super) configuration: Configuration,
    pub(super) configured_at: Index,
    pub(super) sessions: Sessions,
    pub(super) restoring: PendingRestore,
    pub(super) commands: u64,
    pub(super) conflict_state: ConflictState,
    pub(super) rules: Rules,
    pub(crate) log_bytes: u64,
    pub(crate) size_hint: usize,
    pub(super) effects: EffectsState,
    pub(super) state: Box<dyn FrozenState>,
}

/// The data that precedes the sessions in the first chunk of a snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotHeader {
    /// The number of applied client commands.
    pub(crate) commands: u64,
    pub(crate) conflict_state: ConflictState,
    #[serde(with = "crate::stored")]
    pub(crate) rules: Rules,
    /// The total size of the applied entries. With it, a member that starts from this snapshot
    /// reaches the same snapshot points as the others.
    pub(crate) log_bytes: u64,
    #[serde(with = "crate::stored")]
    pub(crate) time: LogTime,
    pub(crate) lineage: EventLineage,
    /// The first retained offset.
    pub(crate) first_event: u64,
    event_digest: EventDigest,
    #[serde(with = "crate::stored")]
    pub(crate) limits: EventLimits,
    /// The backup whose events are being restored.
    restoring: Option<Digest>,
    /// The number of chunks, including the first, that hold the sessions, the timers and any
    /// partial backup.
    session_chunks: u32,
}

impl Frozen {
    /// Returns the memory in bytes that the log up to this point would occupy without compaction.
    pub(crate) const fn log_memory(&self) -> u64 {
        crate::entries::Entry::memory_of(self.position.index.0, self.log_bytes)
    }

    pub(crate) const fn summary(&self) -> Summary {
        self.conflict_state.summary(self.generation)
    }

    /// Encodes the whole snapshot. Returns `None` if the state could not be restored from it.
    pub(crate) fn to_snapshot(self: &Arc<Self>) -> Option<Snapshot> {
        let (mut manifest, chunks) = self.to_stream();
        let chunks: Vec<Bytes> = chunks.collect::<Option<_>>()?;
        manifest.chunks = chunks.iter().map(|chunk| chunk_digest(chunk)).collect();
        manifest.len = chunks.iter().map(|chunk| chunk.len() as u64).sum();
        Some(Snapshot::in_memory(manifest, chunks))
    }

    /// Returns a manifest without digests, and the chunks that it will list. Nothing is encoded
    /// until the first chunk is requested.
    pub(crate) fn to_stream(self: &Arc<Self>) -> (Manifest, ChunkStream) {
        let frozen = self.clone();
        let chunks = std::iter::once_with(move || {
            let header = frozen.header_chunks().into_iter().map(Some);
            header.chain(frozen.state.chunks(CHUNK_LEN))
        });
        (self.empty_manifest(), Box::new(chunks.flatten()))
    }

    fn empty_manifest(&self) -> Manifest {
        Manifest {
            generation: self.generation,
            position: self.position,
            configuration: self.configuration.clone(),
            configured_at: self.configured_at,
            chunks: Vec::new(),
            len: 0,
        }
    }

    /// Encodes everything except the application's state.
    fn header_chunks(&self) -> Vec<Bytes> {
        let mut sessions = self.sessions.encode();
        let effects = wire::encode(&self.effects.encode());
        sessions.extend(effects.expect("a byte string can always be encoded"));
        self.restoring.append_to(&mut sessions);
        let mut parts = sessions.chunks(CHUNK_LEN);
        let header = SnapshotHeader {
            commands: self.commands,
            conflict_state: self.conflict_state.clone(),
            rules: self.rules,
            log_bytes: self.log_bytes,
            time: self.effects.time,
            limits: self.effects.limits,
            restoring: self.effects.restoring,
            first_event: self.effects.first_retained(0),
            lineage: self.effects.lineage.clone(),
            event_digest: self.effects.digest,
            session_chunks: parts.len() as u32,
        };
        let mut first = wire::encode(&header).expect("numbers and names can always be encoded");
        first.extend_from_slice(parts.next().unwrap_or_default());
        let mut chunks = vec![Bytes::from(first)];
        chunks.extend(parts.map(Bytes::copy_from_slice));
        chunks
    }
}

impl SnapshotHeader {
    /// Decodes the header of a downloaded `snapshot`, whose first chunk is always in memory.
    ///
    /// # Errors
    ///
    /// Fails if the header is invalid.
    pub(crate) fn of(snapshot: &Snapshot) -> Result<Self, InstallError> {
        let first = snapshot.chunks.first().and_then(Chunk::in_memory);
        Ok(Self::take(first.ok_or_else(|| unreadable(&"missing chunks"))?)?.0)
    }

    /// Decodes the header at the start of `chunk`, and returns the remaining bytes.
    pub(crate) fn take(chunk: &[u8]) -> Result<(Self, &[u8]), InstallError> {
        let (header, rest): (Self, _) =
            postcard::take_from_bytes(chunk).map_err(|error| unreadable(&error))?;
        if !header.conflict_state.is_valid() {
            return Err(unreadable(&"too many ancestors or shared names"));
        }
        Ok((header, rest))
    }
}

/// A snapshot from another member, whose chunks match its manifest.
pub(crate) struct DownloadedSnapshot {
    pub(crate) snapshot: Arc<Snapshot>,
    pub(crate) header: SnapshotHeader,
}

impl DownloadedSnapshot {
    /// Decodes the header of `snapshot`.
    ///
    /// # Errors
    ///
    /// Fails if a node with these `capabilities` cannot use the snapshot.
    pub(crate) fn check(
        snapshot: Snapshot,
        capabilities: Capabilities,
    ) -> Result<Self, InstallError> {
        let header = SnapshotHeader::of(&snapshot)?;
        match capabilities.difference(&header.rules) {
            Some(difference) => Err(RestoreError(difference.to_string()).into()),
            None => Ok(Self {
                snapshot: Arc::new(snapshot),
                header,
            }),
        }
    }

    pub(crate) fn position(&self) -> Position {
        self.snapshot.manifest.position
    }

    pub(crate) fn history(&self) -> EventHistory {
        EventHistory {
            generation: Some(self.snapshot.manifest.generation),
            lineage: self.header.lineage.clone(),
            first: self.header.first_event,
            retention: self.header.limits.retention,
        }
    }
}

fn unreadable(cause: &dyn std::fmt::Display) -> InstallError {
    InstallError::Invalid(RestoreError(format!("invalid session data: {cause}")))
}

/// The decoded parts of a snapshot.
pub(super) struct ParsedSnapshot {
    pub(super) header: SnapshotHeader,
    pub(super) sessions: Sessions,
    pub(super) restoring: PendingRestore,
    pub(super) effects: EffectsState,
    /// The chunks of the application state.
    pub(super) state: ChunkReader,
}

/// Decodes and validates everything that precedes the application's state in a snapshot.
pub(super) fn parse(snapshot: &Snapshot) -> Result<ParsedSnapshot, InstallError> {
    let Snapshot { manifest, chunks } = snapshot;
    if manifest.chunks.len() != chunks.len() {
        return Err(RestoreError(format!(
            "found {} chunks, but the manifest lists {}",
            chunks.len(),
            manifest.chunks.len()
        ))
        .into());
    }
    let mut chunks = ChunkReader::verifying(chunks.clone(), manifest.chunks.clone());
    let mut next_chunk = || {
        chunks
            .read_next()
            .ok_or_else(|| unreadable(&"missing chunks"))?
    };
    let first = next_chunk()?;
    let (header, rest) = SnapshotHeader::take(&first)?;
    let mut bytes = rest.to_vec();
    for _ in 1..header.session_chunks {
        bytes.extend_from_slice(&next_chunk()?);
    }
    let mut rest = &bytes[..];
    let sessions = Sessions::read(&mut rest, manifest.position.index);
    let sessions = sessions.map_err(|error| unreadable(&error))?;
    let stored = wire::take::<&[u8]>(&mut rest).and_then(wire::decode);
    let mut effects = EffectsState::default();
    effects.time = header.time;
    effects.lineage = header.lineage.clone();
    effects.limits = header.limits;
    effects.restoring = header.restoring;
    effects.trimmed = header.first_event;
    effects.digest = header.event_digest;
    effects.restore(&stored.map_err(|error| unreadable(&error))?);
    let restoring = PendingRestore::decode(rest).map_err(|error| unreadable(&error))?;
    Ok(ParsedSnapshot {
        header,
        sessions,
        restoring,
        effects,
        state: chunks,
    })
}
