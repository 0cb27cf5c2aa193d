//! Encodes and decodes the snapshots of a replica.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::wire;

use super::conflict_state::ConflictState;
use super::restoring::PendingRestore;
use super::sessions::Sessions;
use crate::events::{EventDigest, EventLineage};
use crate::{
    Ancestor, CHUNK_LEN, Chunk, ChunkReader, ChunkStream, Configuration, EffectsState, EventLimits,
    FrozenState, Generation, Index, InstallError, LogTime, Manifest, Position, RestoreError, Rules,
    Snapshot, Summary, chunk_digest,
};

/// The state at a log position at which all members can take a snapshot.
#[derive(Debug)]
pub(super) enum SnapshotPoint {
    /// The state is frozen, but has not been encoded yet.
    Frozen(Box<Frozen>),
    /// The snapshot was encoded or installed.
    Encoded(Arc<Snapshot>, Box<Summary>),
}

impl SnapshotPoint {
    pub(super) fn position(&self) -> Position {
        match self {
            Self::Frozen(frozen) => frozen.position,
            Self::Encoded(snapshot, _) => snapshot.manifest.position,
        }
    }

    pub(super) fn summary(&self) -> Summary {
        match self {
            Self::Frozen(frozen) => frozen.summary(),
            Self::Encoded(_, summary) => **summary,
        }
    }

    /// Returns the frozen state if it is large and is not encoded in memory.
    pub(super) fn as_large(&self) -> Option<&Frozen> {
        match self {
            Self::Frozen(frozen) if frozen.may_be_large || frozen.state.is_large() => Some(frozen),
            _ => None,
        }
    }

    /// Returns the snapshot, or `None` if the state could not be restored from it. The first call
    /// encodes the state, in time proportional to its size.
    pub(super) fn encode(&mut self) -> Option<Arc<Snapshot>> {
        let snapshot = match self {
            Self::Frozen(frozen) => Arc::new(frozen.to_snapshot()?),
            Self::Encoded(snapshot, _) => return Some(snapshot.clone()),
        };
        *self = Self::Encoded(snapshot.clone(), Box::new(self.summary()));
        Some(snapshot)
    }
}

/// The unencoded contents of a snapshot.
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
    /// Whether the state is treated as large, although its size has not been measured.
    pub(super) may_be_large: bool,
}

/// The data that precedes the sessions in the first chunk of a snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SnapshotHeader {
    /// The number of applied client commands.
    pub(super) commands: u64,
    pub(super) conflict_state: ConflictState,
    pub(super) rules: Rules,
    /// The total size of the applied entries. With it, a member that starts from this snapshot
    /// reaches the same snapshot points as the others.
    pub(super) log_bytes: u64,
    time: LogTime,
    lineage: EventLineage,
    event_digest: EventDigest,
    limits: EventLimits,
    trimmed: u64,
    /// The number of chunks, including the first, that hold the sessions, the timers and any
    /// partial backup.
    session_chunks: u32,
}

impl Frozen {
    pub(crate) const fn summary(&self) -> Summary {
        self.conflict_state.summary(self.generation)
    }

    /// Encodes the snapshot. Returns `None` if the state could not be restored from it.
    pub(crate) fn to_snapshot(&self) -> Option<Snapshot> {
        let mut chunks = self.header_chunks();
        chunks.extend(self.state.chunks(CHUNK_LEN)?);
        let mut manifest = self.empty_manifest();
        manifest.chunks = chunks.iter().map(|chunk| chunk_digest(chunk)).collect();
        Some(Snapshot::in_memory(manifest, chunks))
    }

    /// Returns a manifest without digests and the chunks that it will list.
    pub(crate) fn to_stream(&self) -> Option<(Manifest, ChunkStream)> {
        let state = self.state.large_chunks(CHUNK_LEN)?;
        let header = self.header_chunks().into_iter().map(Some);
        Some((self.empty_manifest(), Box::new(header.chain(state))))
    }

    fn empty_manifest(&self) -> Manifest {
        Manifest {
            generation: self.generation,
            position: self.position,
            configuration: self.configuration.clone(),
            configured_at: self.configured_at,
            chunks: Vec::new(),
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
            trimmed: self.effects.trimmed,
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

/// The information in a snapshot about its generation.
pub(crate) struct SnapshotOrigin {
    pub(crate) summary: Summary,
    conflict_state: ConflictState,
}

impl SnapshotOrigin {
    /// Extracts the information from `snapshot`.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot is invalid.
    pub(crate) fn of(snapshot: &Snapshot) -> Result<Self, InstallError> {
        let header = parse(snapshot)?.header;
        let generation = snapshot.manifest.generation;
        Ok(Self {
            summary: header.conflict_state.summary(generation),
            conflict_state: header.conflict_state,
        })
    }

    /// Returns the record of a generation that this one continues.
    pub(crate) fn ancestor(&self, generation: &Generation) -> Option<Ancestor> {
        self.conflict_state.ancestor(generation)
    }
}

/// Returns the lineage of the events before a downloaded `snapshot`, whose first chunk is always in
/// memory. The lineage of an invalid snapshot is empty, and installing that snapshot fails.
pub(crate) fn lineage_of(snapshot: &Snapshot) -> EventLineage {
    let first = snapshot.chunks.first().and_then(Chunk::in_memory);
    let header = first.and_then(|it| postcard::take_from_bytes::<SnapshotHeader>(it).ok());
    header.map(|(it, _)| it.lineage).unwrap_or_default()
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
    let unreadable = |cause: &dyn std::fmt::Display| {
        InstallError::Invalid(RestoreError(format!("invalid session data: {cause}")))
    };
    let mut next_chunk = || {
        chunks
            .read_next()
            .ok_or_else(|| unreadable(&"missing chunks"))?
    };
    let first = next_chunk()?;
    let (header, rest): (SnapshotHeader, _) =
        postcard::take_from_bytes(&first).map_err(|error| unreadable(&error))?;
    if !header.conflict_state.is_valid() {
        return Err(unreadable(&"too many ancestors or shared names"));
    }
    let mut bytes = rest.to_vec();
    for _ in 1..header.session_chunks {
        bytes.extend_from_slice(&next_chunk()?);
    }
    let mut rest = &bytes[..];
    let sessions = Sessions::read(&mut rest, manifest.position.index);
    let sessions = sessions.map_err(|error| unreadable(&error))?;
    let stored = wire::take::<&[u8]>(&mut rest).and_then(wire::decode);
    let mut effects = EffectsState::default();
    (effects.time, effects.lineage) = (header.time, header.lineage.clone());
    (effects.limits, effects.trimmed) = (header.limits, header.trimmed);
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
