//! Tracks the snapshots that a member writes to its store, and compacts the log below them.

use std::collections::VecDeque;

use crate::config::Config;
use crate::context::{Context, DiskWriter};
use crate::driver::WriteId;
use crate::ids::Index;
use crate::raft::Log;
use crate::storage::{Manifest, Snapshot, StagedChunk};

/// The maximum number of entries that one write removes from the log. Removing a long log in one
/// write would delay the writes of all groups.
const COMPACTION_ENTRIES_MAX: usize = 4_096;

/// The size in bytes at which a write removes no further entries from the log.
const COMPACTION_BYTES_MAX: usize = 4 << 20;

/// Stages all chunks of a snapshot that this member has not encoded in parts.
pub(crate) fn stage_snapshot(ctx: &mut Context, snapshot: &Snapshot) {
    if !ctx.disk.is_persistent() {
        return;
    }
    // Stage the stored chunks first, so that the store continues their file instead of starting
    // another one.
    let mut chunks: Vec<_> = (0..).zip(&snapshot.chunks).collect();
    chunks.sort_by_key(|(_, chunk)| chunk.in_memory().is_some());
    for (number, bytes) in chunks {
        let chunk = StagedChunk {
            position: snapshot.manifest.position,
            number,
            bytes: bytes.clone(),
        };
        ctx.disk.stage(chunk, &mut ctx.outputs);
    }
}

/// The first indexes that a member retains below its snapshot.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogWindows {
    pub(crate) always: Index,
    /// The limit for a follower that lags.
    pub(crate) lagging: Index,
    /// The limit for a follower that is catching up, which ignores [`Config::log_window`].
    pub(crate) catching_up: Index,
}

/// Saves the snapshots of a durable member. An in-memory member saves none.
#[derive(Debug)]
pub(crate) struct SnapshotWriter {
    is_durable: bool,
    /// The writes that complete a snapshot, each with the snapshot's index.
    completing: VecDeque<(WriteId, Index)>,
    /// The index of the durable snapshot.
    saved: Index,
    /// The last result of `windows`, and the snapshot index and the sizes that it is for.
    windows: (LogWindows, (Index, (u64, u64))),
    /// Whether the last completed snapshot is damaged.
    is_damaged: bool,
    /// The write that completes the replacement of a damaged snapshot, until it is durable.
    repair: Option<WriteId>,
    /// The write of the last compaction step that was not the final one.
    compacting: WriteId,
}

impl SnapshotWriter {
    /// Creates the writer of a member that starts from the snapshot at `index`, if any. That
    /// snapshot is durable once the member's generation is.
    pub(crate) fn new(ctx: &Context, index: Option<Index>) -> Self {
        let is_durable = ctx.disk.is_persistent();
        let first = index.filter(|_| is_durable);
        let mut writer = Self {
            is_durable,
            completing: first
                .map(|it| (ctx.generation_write(), it))
                .into_iter()
                .collect(),
            saved: Index::ZERO,
            windows: (LogWindows::default(), (Index::ZERO, (0, 0))),
            is_damaged: false,
            repair: None,
            compacting: WriteId(0),
        };
        writer.persisted(&ctx.disk);
        writer
    }

    /// Returns whether the snapshot at `index` should be saved now.
    pub(crate) fn should_save(&self, index: Index) -> bool {
        let completing = self
            .completing
            .back()
            .map_or(self.saved, |(_, index)| *index);
        self.is_durable && (index > completing || (self.is_damaged && index == completing))
    }

    /// Returns the index of a complete snapshot that has not replaced the durable one yet.
    pub(crate) fn completing(&self) -> Option<Index> {
        self.completing.front().map(|(_, index)| *index)
    }

    /// Records that the stored snapshot cannot be read, so that it is saved again.
    pub(crate) fn record_damage(&mut self) {
        self.is_damaged = self.saved > Index::ZERO || !self.completing.is_empty();
    }

    pub(crate) const fn is_repairing(&self) -> bool {
        self.is_damaged || self.repair.is_some()
    }

    /// Replaces the saved snapshot with the one whose chunks have all been staged.
    pub(crate) fn complete(&mut self, manifest: &Manifest, drop_log: bool, ctx: &mut Context) {
        ctx.disk.snapshot(manifest, drop_log, &mut ctx.outputs);
        if self.is_durable {
            let write = ctx.disk.latest();
            self.completing.push_back((write, manifest.position.index));
            if std::mem::take(&mut self.is_damaged) {
                self.repair = Some(write);
            }
        }
    }

    /// Records the snapshots that have become durable.
    pub(crate) fn persisted(&mut self, disk: &DiskWriter) {
        self.repair.take_if(|write| disk.is_durable(*write));
        while let Some((write, index)) = self.completing.front()
            && disk.is_durable(*write)
        {
            self.saved = self.saved.max(*index);
            self.completing.pop_front();
        }
    }

    /// Returns the entries to retain below the snapshot at `covered`, so that lagging members need
    /// no snapshot. `sizes` are the limits in bytes with and without such a member.
    pub(crate) fn windows(
        &mut self,
        covered: Index,
        sizes: (u64, u64),
        config: &Config,
        log: &Log,
    ) -> LogWindows {
        if self.windows.1 != (covered, sizes) {
            let from = |bytes| log.window_from(covered, config.log_window, bytes);
            let windows = LogWindows {
                always: from(sizes.1),
                lagging: from(sizes.0),
                catching_up: log.window_from(covered, u64::MAX, sizes.0),
            };
            self.windows = (windows, (covered, sizes));
        }
        self.windows.0
    }

    /// Returns the last index to compact in this turn, so that the log eventually starts at `keep`.
    pub(crate) fn next_compaction(
        &mut self,
        keep: Index,
        log: &Log,
        disk: &DiskWriter,
    ) -> Option<Index> {
        if keep <= log.first_retained() || !disk.is_durable(self.compacting) {
            return None;
        }
        if !self.is_durable {
            return Some(keep.previous());
        }
        let mut through = log.first_retained().previous();
        let mut bytes = 0;
        for _ in 0..COMPACTION_ENTRIES_MAX {
            through = through.next();
            bytes += log.entry(through).map_or(0, crate::entries::Entry::size);
            if through.next() == keep {
                return Some(through);
            }
            if bytes >= COMPACTION_BYTES_MAX {
                break;
            }
        }
        self.compacting = WriteId(disk.issued().0 + 1);
        Some(through)
    }

    /// Returns the index of the durable snapshot, which limits compaction. Returns `None` for an
    /// in-memory member, for which any snapshot suffices.
    pub(crate) fn durable_index(&self) -> Option<Index> {
        self.is_durable.then_some(self.saved)
    }
}
