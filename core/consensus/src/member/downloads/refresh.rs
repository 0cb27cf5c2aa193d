//! Downloads a snapshot for a member that has the entries, but cannot take a snapshot itself.
//!
//! Raft needs the state machine only to apply entries and to take snapshots. A passive member
//! therefore behaves like a member whose application is indefinitely slow. To compact its log, it
//! *refreshes* its snapshot: it installs that of another member, although it has the entries. Any
//! member does the same if the snapshot that it has installed is corrupt.

use smalti_base::time::Instant;

use super::{Download, DownloadScope, Downloads};
use crate::context::Context;
use crate::ids::{Index, Member};
use crate::limits::DiskLevel;
use crate::node::LocalNode;
use crate::raft::Raft;
use crate::replica::Applier;
use crate::snapshots::{CatchUp, CatchUpOutput, Gap, SnapshotServer, download_buffer_len};
use crate::storage::Snapshot;

/// Returns whether the member installs snapshots at or below its commit index, because it cannot
/// take one itself.
pub(super) const fn is_allowed(ctx: &Context, applier: &Applier) -> bool {
    ctx.is_passive || applier.damage().is_some()
}

/// Returns the members that may have a newer snapshot. A passive member never takes one.
pub(super) fn sources(node: &LocalNode, scope: &DownloadScope<'_>) -> Vec<(Member, Index)> {
    let is_used = |member| node.ctx.peer(member).is_some_and(|it| !it.is_standby);
    let sources = scope.sources(node);
    let usable = sources
        .iter()
        .filter(|(member, _)| is_used(member) || scope.snapshots.is_repairing());
    usable.copied().collect()
}

impl Downloads {
    /// Starts a refresh if one is due, and returns its snapshot once that is complete.
    pub(super) fn advance_refresh(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        scope: &DownloadScope<'_>,
    ) -> Option<Snapshot> {
        if self.may_refresh(now)
            && self.wants_refresh(&node.ctx, scope.raft, scope.applier, scope.snapshots)
        {
            self.start_refresh(now, node, scope);
        }
        self.poll_refresh(&mut node.ctx)
    }

    /// Returns whether the member needs another member's snapshot, although it has the entries.
    /// The snapshot replaces a damaged one, or lets a passive member compact its log.
    pub(super) fn wants_refresh(
        &self,
        ctx: &Context,
        raft: &Raft,
        applier: &Applier,
        snapshots: &SnapshotServer,
    ) -> bool {
        if !ctx.is_passive || applier.unrestored().is_some() {
            return applier.damage().is_some();
        }
        let commit = raft.commit();
        let is_repairing = snapshots.is_repairing();
        let is_long = applier.backlog() >= snapshots.distance(ctx)
            || commit.0.saturating_sub(applier.applied().index.0) >= ctx.config.snapshot_interval;
        // An idle member takes no further snapshot, so a repeated attempt would fail too unless the
        // log has grown.
        let has_grown = is_long && commit > self.refreshed_at;
        (is_repairing || applier.is_backlogged(ctx) || has_grown)
            && (is_repairing || ctx.members().any(|(_, peer)| !peer.is_standby))
            && ctx.limits.disk.level != DiskLevel::Exhausted
    }

    /// Ends a refresh that has found no snapshot in time. Returns whether another one may start.
    fn may_refresh(&mut self, now: Instant) -> bool {
        let is_due = now >= self.refresh_at;
        if is_due
            && matches!(&self.current, Download::Refresh(it) if it.download_percent().is_none())
        {
            self.current = Download::Idle;
        }
        is_due && matches!(self.current, Download::Idle)
    }

    fn start_refresh(&mut self, now: Instant, node: &LocalNode, scope: &DownloadScope<'_>) {
        // A damaged snapshot can be replaced by another member's snapshot at the same index.
        let stored = scope.applier.applied().index.0;
        let have = Index(stored.saturating_sub(scope.snapshots.is_repairing().into()));
        let gap = Gap {
            generation: scope.generation,
            have,
            target: have.next(),
            is_canonical: false,
            buffer_len: download_buffer_len(&node.ctx),
        };
        let config = &node.ctx.config;
        let leader = scope.leader_peer().unwrap_or(node.ctx.me().peer);
        let download = CatchUp::of_snapshot(now, config, &gap, &sources(node, scope), leader);
        self.current = Download::Refresh(download);
        self.refresh_at = now + config.election_timeout;
        self.refreshed_at = scope.raft.commit();
    }

    /// Sends the next requests of the refresh, and returns its snapshot once that is complete.
    fn poll_refresh(&mut self, ctx: &mut Context) -> Option<Snapshot> {
        let Download::Refresh(download) = &mut self.current else {
            return None;
        };
        while let Some((peer, message)) = download.poll_message() {
            ctx.send(peer, message);
        }
        let CatchUpOutput::Snapshot(snapshot) = download.poll_output()? else {
            return None;
        };
        self.current = Download::Idle;
        Some(snapshot)
    }
}
