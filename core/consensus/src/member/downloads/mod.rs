//! Fetches the entries or the snapshot that a member lacks.
//!
//! This module runs the catch-up. `refresh` downloads a snapshot although the member has the
//! entries, and `pending` installs a snapshot from either source.

mod pending;
mod refresh;

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;

pub(super) use self::pending::PendingSnapshot;
use super::Exit;
use super::requests::UNCOMMITTED_MAX;
use super::space::SpaceShortage;
use crate::config::Config;
use crate::context::{Context, JobPurpose};
use crate::driver::Job;
use crate::entries::Entry;
use crate::generations::{GenerationSwitch, MergeState, RecoveryState, StaleCopy};
use crate::ids::{Generation, Index, Member};
use crate::limits::TurnRequest;
use crate::node::{LocalNode, storable_count};
use crate::raft::Raft;
use crate::replica::Applier;
use crate::snapshots::{CatchUp, CatchUpOutput, DownloadRoom, Gap, SnapshotServer};

/// The components of a member on which its downloads act.
pub(super) struct DownloadScope<'a> {
    pub(super) generation: Generation,
    pub(super) raft: &'a mut Raft,
    pub(super) applier: &'a mut Applier,
    pub(super) snapshots: &'a mut SnapshotServer,
    pub(super) shortage: &'a mut SpaceShortage,
    pub(super) merging: &'a mut MergeState,
    pub(super) switch: &'a mut GenerationSwitch,
    pub(super) recovery: &'a RecoveryState,
    pub(super) stale: &'a StaleCopy,
}

impl DownloadScope<'_> {
    fn sources(&self, node: &LocalNode) -> Vec<(Member, Index)> {
        node.handshakes
            .sources(&node.ctx, Some(self.generation), self.raft.leader())
    }

    fn leader_peer(&self) -> Option<PeerId> {
        self.raft.leader().map(|leader| leader.peer)
    }

    fn download_room(&self, ctx: &Context) -> DownloadRoom {
        self.snapshots.download_room(ctx, self.raft, self.applier)
    }

    fn refuses(&mut self, node: &LocalNode, entries: &[Entry]) -> bool {
        self.shortage
            .refuse(node, self.raft, self.applier, self.snapshots, entries)
    }
}

/// The leader, and the first entry that it can send.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaderLog {
    pub(super) leader: PeerId,
    pub(super) first_retained: Index,
}

/// A member does one of these at a time. The responses to a catch-up and to a refresh could not be
/// told apart, and no entry after a pending snapshot can be appended.
#[derive(Default)]
enum Download {
    #[default]
    Idle,
    CatchUp(CatchUp),
    Refresh(CatchUp),
    Pending(PendingSnapshot),
}

/// The member's download, and the pace of its refreshes.
#[derive(Default)]
pub(super) struct Downloads {
    current: Download,
    /// The time before which no further refresh starts. A refresh also ends at this time unless a
    /// member has offered a snapshot.
    refresh_at: Instant,
    /// The commit index at the start of the last refresh.
    refreshed_at: Index,
    /// The time at which the pending snapshot is dropped, while its events have no space.
    stalled_until: Option<Instant>,
}

impl Downloads {
    /// Returns whether the log waits for entries or a snapshot of the member's generation.
    pub(super) const fn is_catching_up(&self) -> bool {
        matches!(
            self.current,
            Download::CatchUp(_) | Download::Pending(PendingSnapshot::Install { .. })
        )
    }

    /// Returns whether the member has downloaded a snapshot of another generation.
    pub(super) const fn is_switching(&self) -> bool {
        matches!(self.current, Download::Pending(PendingSnapshot::Switch(_)))
    }

    /// Returns the catch-up or the refresh.
    pub(super) const fn active_mut(&mut self) -> Option<&mut CatchUp> {
        match &mut self.current {
            Download::CatchUp(download) | Download::Refresh(download) => Some(download),
            Download::Idle | Download::Pending(_) => None,
        }
    }

    /// Returns the download in this generation, and that of `switch`.
    pub(super) fn all_active<'a>(
        &'a mut self,
        switch: &'a mut GenerationSwitch,
    ) -> impl Iterator<Item = &'a mut CatchUp> {
        self.active_mut().into_iter().chain(switch.download_mut())
    }

    /// Stores the entries and snapshots that were fetched, and sends the next requests.
    pub(super) fn advance(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        scope: &mut DownloadScope<'_>,
    ) -> Result<(), Exit> {
        if scope.raft.is_leader() {
            // A leader has all committed entries.
            self.stop_catch_up();
        }
        // Apply backpressure, so that a stalled disk does not cause entries to fill the memory.
        let is_disk_behind =
            scope.raft.last().index.0 - node.ctx.disk.durable_last().0 >= UNCOMMITTED_MAX;
        while !is_disk_behind
            && !scope.applier.is_backlogged(&node.ctx)
            && let Some(fetched) = self.catch_up_mut().and_then(CatchUp::poll_output)
        {
            match fetched {
                CatchUpOutput::Entries(it) if scope.refuses(node, &it) => {
                    self.stop_catch_up();
                }
                CatchUpOutput::Entries(mut it) => {
                    let rest = it.split_off(storable_count(&node.ctx, scope.raft, &it));
                    if let Some(catch_up) = self.catch_up_mut() {
                        catch_up.postpone(rest);
                    }
                    if it.is_empty() {
                        break;
                    }
                    scope.raft.append_committed(&mut node.ctx, now, it);
                }
                CatchUpOutput::Snapshot(snapshot) => {
                    self.begin_install(now, node, scope, snapshot)?;
                }
            }
        }
        if let Some(snapshot) = self.advance_refresh(now, node, scope) {
            self.begin_install(now, node, scope, snapshot)?;
        }
        self.limit(now, &node.ctx, scope);
        self.write_chunks(&mut node.ctx, scope.switch);
        self.send_requests(&mut node.ctx, scope.raft);
        Ok(())
    }

    /// Passes the free space and the turn to the downloads.
    pub(super) fn limit(&mut self, now: Instant, ctx: &Context, scope: &mut DownloadScope<'_>) {
        if self.all_active(scope.switch).next().is_some()
            && !mutant!(ctx.config, DownloadSpaceUnchecked)
        {
            let room = scope.download_room(ctx);
            // A refresh needs the log, and a switch needs the stored state until its backup exists.
            let is_catch_up = self.catch_up().is_some() && scope.switch.download().is_none();
            let may_erase = room.may_erase && is_catch_up;
            self.all_active(scope.switch)
                .for_each(|download| download.set_room(now, DownloadRoom { may_erase, ..room }));
        }
    }

    /// Moves the next downloaded chunks from memory to the store.
    fn write_chunks(&mut self, ctx: &mut Context, switch: &mut GenerationSwitch) {
        if ctx.jobs.is_running(JobPurpose::WriteDownload) {
            return;
        }
        let Some(part) = self.all_active(switch).find_map(|it| it.unwritten_part()) else {
            return;
        };
        ctx.start_job(JobPurpose::WriteDownload, Job::WriteDownload(part));
    }

    /// Returns the snapshot that requires a turn. A snapshot whose events or backups
    /// are not complete yet must not keep the other groups waiting.
    pub(super) fn saving(&self, ctx: &Context) -> Option<TurnRequest> {
        match &self.current {
            Download::CatchUp(download) | Download::Refresh(download) => download.saving(),
            Download::Pending(PendingSnapshot::Install {
                downloaded,
                synced: Some(_),
            }) if ctx.disk.is_persistent() && ctx.has_backups() => {
                Some(TurnRequest::local(downloaded.position().index))
            }
            Download::Idle | Download::Pending(_) => None,
        }
    }

    /// Updates the members from which the catch-up or the refresh fetches.
    pub(super) fn sources_changed(
        &mut self,
        now: Instant,
        node: &LocalNode,
        scope: &DownloadScope<'_>,
    ) {
        match &mut self.current {
            Download::CatchUp(catch_up) => {
                let leader = scope.leader_peer().unwrap_or_else(|| catch_up.leader());
                catch_up.sources_changed(now, &scope.sources(node), leader);
            }
            Download::Refresh(download) if refresh::is_allowed(&node.ctx, scope.applier) => {
                download.sources_changed(now, &refresh::sources(node, scope), download.leader());
            }
            Download::Refresh(_) | Download::Idle | Download::Pending(_) => {}
        }
    }

    /// Returns the next deadline.
    pub(super) fn poll_timeout(
        &self,
        ctx: &Context,
        raft: &Raft,
        applier: &Applier,
        snapshots: &SnapshotServer,
    ) -> (Option<Instant>, &'static str) {
        let at = match &self.current {
            Download::CatchUp(catch_up) => return (catch_up.poll_timeout(), "catch-up"),
            Download::Refresh(it) if it.download_percent().is_some() => it.poll_timeout(),
            Download::Refresh(_) => Some(self.refresh_at),
            Download::Idle => self
                .wants_refresh(ctx, raft, applier, snapshots)
                .then_some(self.refresh_at),
            Download::Pending(_) => return (self.stalled_until, "events without space"),
        };
        (at, "snapshot refresh")
    }

    // ---- Catch-up ----

    pub(super) const fn catch_up(&self) -> Option<&CatchUp> {
        match &self.current {
            Download::CatchUp(catch_up) => Some(catch_up),
            _ => None,
        }
    }

    pub(super) const fn catch_up_mut(&mut self) -> Option<&mut CatchUp> {
        match &mut self.current {
            Download::CatchUp(catch_up) => Some(catch_up),
            _ => None,
        }
    }

    pub(super) fn stop_catch_up(&mut self) {
        if self.catch_up().is_some() {
            self.current = Download::Idle;
        }
    }

    /// Starts or continues to fetch `gap`. A member that `is_left_behind` has no space for
    /// entries, but a snapshot may free some.
    pub(super) fn fill(
        &mut self,
        now: Instant,
        config: &Config,
        gap: &Gap,
        sources: &[(Member, Index)],
        log: LeaderLog,
        is_left_behind: bool,
    ) {
        let LeaderLog {
            leader,
            first_retained,
        } = log;
        match &mut self.current {
            // The member resumes its catch-up after the snapshot whose events it is copying.
            Download::Pending(_) => {}
            Download::CatchUp(catch_up)
                if catch_up.has_sources()
                    && !catch_up.is_complete()
                    && catch_up.starts_with_snapshot() == is_left_behind =>
            {
                // The catch-up may have started under another leader.
                catch_up.sources_changed(now, sources, leader);
                catch_up.update_leader(now, gap.target, first_retained);
            }
            _ if is_left_behind => {
                let catch_up = CatchUp::of_snapshot(now, config, gap, sources, leader);
                self.current = Download::CatchUp(catch_up);
            }
            _ => {
                let catch_up = CatchUp::new(now, config, gap, sources, leader, first_retained);
                self.current = Download::CatchUp(catch_up);
            }
        }
    }

    /// Sends the next requests of the catch-up, and ends it if it is complete.
    fn send_requests(&mut self, ctx: &mut Context, raft: &mut Raft) {
        let Some(catch_up) = self.catch_up_mut() else {
            return;
        };
        while let Some((peer, message)) = catch_up.poll_message() {
            ctx.send(peer, message);
        }
        if catch_up.is_complete() {
            raft.record_catch_up();
            self.current = Download::Idle;
        }
    }
}
