//! How snapshots of a durable member come to its disk: chunk by chunk, so that votes and entries of this
//! and other groups need not wait for a whole one.

use std::collections::VecDeque;
use std::sync::Arc;

use super::context::Context;
use super::disk::Disk;
use super::log::Log;
use crate::{Config, Index, Snapshot, StagedChunk, StorageClass, WriteId};

/// Saves snapshots of a durable member; a volatile one has none to save.
#[derive(Debug)]
pub(crate) struct Saving {
    is_durable: bool,
    /// What is being written, and how many of its chunks have been.
    current: Option<(Arc<Snapshot>, usize)>,
    /// The write that holds the last of them.
    staged: WriteId,
    /// Writes that complete a snapshot, each with its index.
    completing: VecDeque<(WriteId, Index)>,
    /// The index of the durable snapshot.
    saved: Index,
    /// The lowest index that is kept for small gaps below a snapshot, and that snapshot's.
    window: (Index, Index),
}

impl Saving {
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

    /// Whether the snapshot at `index` is to be saved now.
    pub(crate) fn wants(&self, index: Index) -> bool {
        let completing = self
            .completing
            .back()
            .map_or(self.saved, |(_, index)| *index);
        self.is_durable && self.current.is_none() && index > completing
    }

    pub(crate) fn begin(&mut self, snapshot: Arc<Snapshot>) {
        self.current = Some((snapshot, 0));
    }

    /// Adds the next chunk to what is written in this turn, or completes the snapshot.
    pub(crate) fn go_on(&mut self, ctx: &mut Context) {
        let Some((snapshot, next)) = &mut self.current else {
            return;
        };
        // The chunk before must be there first: what waits for the disk is then one chunk at most.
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

    /// A snapshot of another member has been installed: it is written at once, since what follows in the
    /// log makes no sense without it.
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

    /// Some writes have become durable.
    pub(crate) fn persisted(&mut self, disk: &Disk) {
        while let Some((write, index)) = self.completing.front()
            && disk.is_durable(*write)
        {
            self.saved = self.saved.max(*index);
            self.completing.pop_front();
        }
    }

    /// The lowest index that is to be kept of the log that a snapshot at `covered` covers, so that small gaps
    /// need no snapshot. Looked for once for each snapshot.
    pub(crate) fn window_from(&mut self, covered: Index, config: &Config, log: &Log) -> Index {
        if self.window.1 != covered {
            let (entries, bytes) = (config.log_window, config.snapshot_bytes);
            self.window = (log.window_from(covered, entries, bytes), covered);
        }
        self.window.0
    }

    /// How far the log may be dropped because a durable snapshot covers it; `None` where nothing is durable
    /// and any snapshot will do.
    pub(crate) fn covers(&self) -> Option<Index> {
        self.is_durable.then_some(self.saved)
    }
}
