//! Holds a downloaded snapshot until its events have been copied, and then installs it.

use std::sync::Arc;

use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::{Download, DownloadScope, Downloads, refresh};
use crate::context::Context;
use crate::driver::StopReason;
use crate::events::SyncPoint;
use crate::generations::DownloadedSwitch;
use crate::ids::{Index, Position};
use crate::limits::{DiskLevel, TurnRequest};
use crate::member::{Exit, Goal, scope};
use crate::messages::Intent;
use crate::node::LocalNode;
use crate::replica::{Applier, DownloadedSnapshot};
use crate::snapshots::{EventFetch, SnapshotTurn, can_store, may_replace_snapshot};
use crate::storage::{Manifest, Snapshot};

/// The time for which a pending snapshot waits for the space to copy its events.
const STALL_MAX: Duration = Duration::from_secs(5);

/// A downloaded snapshot whose events the member is copying.
pub(in crate::member) enum PendingSnapshot {
    /// A snapshot of the member's generation.
    Install {
        downloaded: Box<DownloadedSnapshot>,
        /// The point at which its events are durable, once they have been copied.
        synced: Option<SyncPoint>,
    },
    /// A snapshot of the generation to which the member switches.
    Switch(Box<DownloadedSwitch>),
}

impl PendingSnapshot {
    fn downloaded(&self) -> &DownloadedSnapshot {
        match self {
            Self::Install { downloaded, .. } => downloaded,
            Self::Switch(switch) => &switch.downloaded,
        }
    }
}

impl Downloads {
    pub(in crate::member) const fn pending(&self) -> Option<&PendingSnapshot> {
        match &self.current {
            Download::Pending(pending) => Some(pending),
            _ => None,
        }
    }

    /// Returns the size in bytes of a pending snapshot that fits only instead of the member's copy.
    pub(in crate::member) fn oversized_len(&self, ctx: &Context) -> Option<u64> {
        match self.pending()? {
            PendingSnapshot::Install { downloaded: it, .. } if !can_store(ctx, &it.snapshot) => {
                Some(it.snapshot.manifest.len)
            }
            _ => None,
        }
    }

    /// Returns the position of the snapshot that the member is about to install.
    pub(in crate::member) fn installs(&self) -> Option<Position> {
        match self.pending()? {
            PendingSnapshot::Install { downloaded, .. } => Some(downloaded.position()),
            PendingSnapshot::Switch(_) => None,
        }
    }

    pub(super) fn begin_install(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        scope: &mut DownloadScope<'_>,
        snapshot: Snapshot,
    ) -> Result<(), Exit> {
        let downloaded =
            DownloadedSnapshot::check(snapshot, node.ctx.capabilities).map_err(StopReason::from)?;
        let pending = PendingSnapshot::Install {
            downloaded: Box::new(downloaded),
            synced: None,
        };
        self.begin_pending(now, node, scope, pending)
    }

    /// Starts to copy the events of `pending`, which replaces any other pending snapshot.
    pub(in crate::member) fn begin_pending(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        scope: &mut DownloadScope<'_>,
        pending: PendingSnapshot,
    ) -> Result<(), Exit> {
        self.take_pending();
        self.stalled_until = None;
        node.events.set_target(Some(pending.downloaded().history()));
        // The snapshot itself may fit only after this has freed some space.
        node.events.trim_if_exhausted(&node.ctx);
        self.advance_pending(now, node, scope, pending)
    }

    /// Uses the pending snapshot if its events have been copied since the last turn.
    pub(in crate::member) fn resume_pending(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        scope: &mut DownloadScope<'_>,
    ) -> Result<(), Exit> {
        match self.take_pending() {
            Some(pending) => self.advance_pending(now, node, scope, pending),
            None => Ok(()),
        }
    }

    /// Drops the pending snapshot, and stops copying its events.
    pub(in crate::member) fn discard_pending(&mut self, node: &mut LocalNode, applier: &Applier) {
        self.take_pending();
        self.update_event_target(node, applier);
    }

    /// Selects the history whose events are fetched, after the pending snapshots have changed.
    pub(in crate::member) fn update_event_target(&self, node: &mut LocalNode, applier: &Applier) {
        let pending = self.pending().map(PendingSnapshot::downloaded);
        let snapshot = pending.or(applier.unrestored());
        node.events
            .set_target(snapshot.map(DownloadedSnapshot::history));
    }

    /// Uses `pending` if its events have been copied, and otherwise holds it for the next turn.
    fn advance_pending(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        scope: &mut DownloadScope<'_>,
        pending: PendingSnapshot,
    ) -> Result<(), Exit> {
        node.fetch_events(now, scope.raft.leader());
        let is_wanted = match &pending {
            PendingSnapshot::Install { downloaded: it, .. } => {
                let Manifest { position, len, .. } = it.snapshot.manifest;
                // Liveness: a full member copies no events. Only a newer snapshot can tell it that
                // the group no longer retains them, or those that fill its disk.
                let is_blocked = node.ctx.limits.disk.level == DiskLevel::Exhausted
                    && !node.events.has_copied(&node.ctx.config);
                !self.has_stalled(now, is_blocked)
                    && wants_install(node, scope, position.index)
                    && (can_store(&node.ctx, &it.snapshot)
                        || (position.index > scope.raft.commit()
                            && it.snapshot.chunks.iter().all(|it| it.in_memory().is_some())
                            && scope.download_room(&node.ctx).fits_after_erasure(len)))
            }
            PendingSnapshot::Switch(it) => {
                it.target
                    .is_valid(&scope!(scope, now, node), scope.recovery, scope.stale)
            }
        };
        if !is_wanted {
            self.update_event_target(node, scope.applier);
            return Ok(());
        }
        let has_events = node.events.has_copied(&node.ctx.config);
        match pending {
            PendingSnapshot::Install { downloaded, .. }
                if !can_store(&node.ctx, &downloaded.snapshot) =>
            {
                // Safety: a quorum may depend on this member's vote and its acknowledged entries
                // until a committed configuration has removed it.
                let is_removed = scope.raft.is_cleared(&node.ctx, Intent::Leaving)
                    || mutant!(node.ctx.config, LastCopyDeleted);
                if has_events && is_removed {
                    return Err(Exit::Replace(Goal::Rejoin(downloaded.snapshot)));
                }
                self.hold(PendingSnapshot::Install {
                    downloaded,
                    synced: None,
                });
            }
            PendingSnapshot::Install { downloaded, synced } => {
                let events = node.events.tracker_mut();
                let synced = synced.or_else(|| has_events.then(|| events.request_sync()));
                if synced.is_some_and(|point| may_replace_snapshot(&node.ctx, events, point))
                    && SnapshotTurn::of(&node.ctx)
                        .permits(TurnRequest::local(downloaded.position().index))
                {
                    install(now, node, scope, *downloaded);
                } else {
                    self.hold(PendingSnapshot::Install { downloaded, synced });
                }
            }
            PendingSnapshot::Switch(switch) if has_events && scope.applier.can_leave() => {
                return Err(Exit::Replace(Goal::Switch(switch)));
            }
            PendingSnapshot::Switch(_) => self.hold(pending),
        }
        Ok(())
    }

    /// Makes the member wait for the events of `pending`, instead of any other download.
    fn hold(&mut self, pending: PendingSnapshot) {
        self.current = Download::Pending(pending);
    }

    /// Records whether the pending snapshot `is_blocked` by a lack of space for its events, and
    /// returns whether that has lasted too long.
    fn has_stalled(&mut self, now: Instant, is_blocked: bool) -> bool {
        self.stalled_until = is_blocked.then(|| self.stalled_until.unwrap_or(now + STALL_MAX));
        self.stalled_until.is_some_and(|until| until <= now)
    }

    fn take_pending(&mut self) -> Option<PendingSnapshot> {
        self.pending()?;
        match std::mem::take(&mut self.current) {
            Download::Pending(pending) => Some(pending),
            _ => None,
        }
    }
}

/// Returns whether the member still needs the downloaded snapshot at `index`.
fn wants_install(node: &LocalNode, scope: &DownloadScope<'_>, index: Index) -> bool {
    let ctx = &node.ctx;
    // Safety: the log of a passive member is the only means to emit the snapshot's events again,
    // so it must remain unless the member can copy all of them.
    let has_failed = |fetch: &EventFetch| fetch.is_exhausted() || fetch.is_stalled();
    let lacks_events = node.events.pending_fetch().is_some_and(has_failed)
        && !mutant!(ctx.config, PassiveCompactsWithoutEvents);
    let is_refresh = refresh::is_allowed(ctx, scope.applier)
        && scope.snapshots.should_save(index)
        && !lacks_events;
    // An older snapshot would undo entries that are already committed locally.
    let is_newer = index > scope.raft.commit() || mutant!(ctx.config, SnapshotOverNewerLog);
    // After its promise, the member must not accept further entries of this generation.
    (is_newer || is_refresh) && !scope.recovery.has_promised()
}

/// Replaces the log up to the snapshot's index with the snapshot, whose state a job restores.
///
/// The member stores the snapshot before it restores the state, as etcd does. The snapshot is
/// committed, and the member can then acknowledge further entries while the restore waits.
fn install(
    now: Instant,
    node: &mut LocalNode,
    scope: &mut DownloadScope<'_>,
    downloaded: DownloadedSnapshot,
) {
    let ctx = &mut node.ctx;
    let snapshot = Arc::clone(&downloaded.snapshot);
    // A passive member compacts its log only once the snapshot is durable.
    let is_refresh = refresh::is_allowed(ctx, scope.applier)
        && downloaded.position().index <= scope.raft.commit();
    let keeps_log = is_refresh || scope.raft.install(ctx, now, &snapshot.manifest);
    scope
        .snapshots
        .save_download(now, ctx, &snapshot, !keeps_log);
    scope.applier.install(downloaded);
    scope.merging.observe(&mut scope!(scope, now, node));
}
