//! Writes snapshots to disk one chunk at a time, so that the votes and entries of this and other
//! groups do not wait for a whole snapshot.

use std::collections::VecDeque;
use std::sync::Arc;

use super::context::Context;
use super::disk::DiskWriter;
use super::log::Log;
use crate::{Config, Index, Snapshot, StagedChunk, StorageClass, WriteId};

/// Saves the snapshots of a durable member. An in-memory member saves none.
#[derive(Debug)]
pub(crate) struct SnapshotWriter {
    is_durable: bool,
    /// The snapshot that is being written, and the number of chunks written so far.
    current: Option<(Arc<Snapshot>, usize)>,
    /// The write that contains the last staged chunk.
    staged: WriteId,
    /// The writes that complete a snapshot, each with the snapshot's index.
    completing: VecDeque<(WriteId, Index)>,
    /// The index of the durable snapshot.
    saved: Index,
    /// The first index of the retained log window, and the snapshot index for which it was
    /// computed.
    window: (Index, Index),
}

impl SnapshotWriter {
    pub(crate) const fn new(class: StorageClass, saved: Index) -> Self {
        Self {
            is_durable: matches!(class, StorageClass::Durable),
            current: None,
            staged: WriteId(0),
            completing: VecDeque::new(),
            saved,
            window: (Index::ZERO, Index::ZERO),
        }
    }

    /// Returns whether the snapshot at `index` should be saved now.
    pub(crate) fn should_save(&self, index: Index) -> bool {
        let completing = self
            .completing
            .back()
            .map_or(self.saved, |(_, index)| *index);
        self.is_durable && self.current.is_none() && index > completing
    }

    pub(crate) fn begin(&mut self, snapshot: Arc<Snapshot>) {
        self.current = Some((snapshot, 0));
    }

    /// Adds the next chunk to this turn's write, or completes the snapshot.
    pub(crate) fn advance(&mut self, ctx: &mut Context) {
        let Some((snapshot, next)) = &mut self.current else {
            return;
        };
        // Waiting for the previous chunk limits the pending data to one chunk.
        if !ctx.disk.is_durable(self.staged) {
            return;
        }
        if let Some(bytes) = snapshot.chunks.get(*next) {
            let chunk = StagedChunk {
                position: snapshot.manifest.position,
                number: *next as u32,
                bytes: bytes.clone(),
            };
            *next += 1;
            ctx.disk.stage(chunk, &mut ctx.outputs);
            self.staged = ctx.disk.latest();
            return;
        }
        let snapshot = Arc::clone(snapshot);
        self.current = None;
        self.complete(&snapshot, false, ctx);
    }

    /// Writes a snapshot that was received from another member. It is written immediately, because
    /// the following log entries are useless without it.
    pub(crate) fn installed(
        &mut self,
        snapshot: &Arc<Snapshot>,
        drop_log: bool,
        ctx: &mut Context,
    ) {
        self.current = None;
        if self.is_durable {
            for (number, bytes) in (0..).zip(&snapshot.chunks) {
                let chunk = StagedChunk {
                    position: snapshot.manifest.position,
                    number,
                    bytes: bytes.clone(),
                };
                ctx.disk.stage(chunk, &mut ctx.outputs);
            }
        }
        self.complete(snapshot, drop_log, ctx);
    }

    fn complete(&mut self, snapshot: &Snapshot, drop_log: bool, ctx: &mut Context) {
        let manifest = &snapshot.manifest;
        ctx.disk.snapshot(manifest, drop_log, &mut ctx.outputs);
        if self.is_durable {
            let write = ctx.disk.latest();
            self.completing.push_back((write, manifest.position.index));
        }
    }

    /// Records the snapshots that have become durable.
    pub(crate) fn persisted(&mut self, disk: &DiskWriter) {
        while let Some((write, index)) = self.completing.front()
            && disk.is_durable(*write)
        {
            self.saved = self.saved.max(*index);
            self.completing.pop_front();
        }
    }

    /// Returns the first index to retain below the snapshot at `covered`, so that slightly lagging
    /// members need no snapshot. The result is computed once per snapshot.
    pub(crate) fn window_from(&mut self, covered: Index, config: &Config, log: &Log) -> Index {
        if self.window.1 != covered {
            let (entries, bytes) = (config.log_window, config.snapshot_bytes);
            self.window = (log.window_from(covered, entries, bytes), covered);
        }
        self.window.0
    }

    /// Returns the index of the durable snapshot, which limits compaction. Returns `None` for an
    /// in-memory member, for which any snapshot suffices.
    pub(crate) fn durable_index(&self) -> Option<Index> {
        self.is_durable.then_some(self.saved)
    }
}
