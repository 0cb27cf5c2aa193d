//! Fetches the entries or the snapshot that a member lacks, and holds a snapshot until its events
//! have been copied.
//!
//! Raft needs the state machine only to apply entries and to take snapshots. A passive member
//! therefore behaves like a member whose application is indefinitely slow. To compact its log, it
//! *refreshes* its snapshot: it installs that of another member, although it has the entries. Any
//! member does the same if the snapshot that it has installed is corrupt.

use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant};

use crate::config::Config;
use crate::context::Context;
use crate::events::SyncPoint;
use crate::generations::DownloadedSwitch;
use crate::ids::{Index, Member, Position};
use crate::limits::TurnRequest;
use crate::raft::Raft;
use crate::replica::DownloadedSnapshot;
use crate::snapshots::{CatchUp, CatchUpOutput, Gap, can_store};
use crate::storage::Snapshot;

/// The time for which a pending snapshot waits for the space to copy its events.
const STALL_MAX: Duration = Duration::from_secs(5);

/// The leader, and the first entry that it can send.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaderLog {
    pub(super) leader: PeerId,
    pub(super) first_retained: Index,
}

/// A downloaded snapshot whose events the member is copying.
pub(super) enum PendingSnapshot {
    /// A snapshot of the member's generation. Once its events are copied, it waits until they are
    /// durable at this point.
    Install(Box<DownloadedSnapshot>, Option<SyncPoint>),
    /// A snapshot of the generation to which the member switches.
    Switch(Box<DownloadedSwitch>),
}

impl PendingSnapshot {
    pub(super) fn downloaded(&self) -> &DownloadedSnapshot {
        match self {
            Self::Install(downloaded, _) => downloaded,
            Self::Switch(switch) => &switch.downloaded,
        }
    }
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
    pub(super) const fn is_idle(&self) -> bool {
        matches!(self.current, Download::Idle)
    }

    /// Returns whether the log waits for entries or a snapshot of the member's generation.
    pub(super) const fn is_catching_up(&self) -> bool {
        matches!(
            self.current,
            Download::CatchUp(_) | Download::Pending(PendingSnapshot::Install(..))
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

    /// Returns the snapshot that requires a turn. A snapshot whose events or backups
    /// are not complete yet must not keep the other groups waiting.
    pub(super) fn saving(&self, ctx: &Context) -> Option<TurnRequest> {
        match &self.current {
            Download::CatchUp(download) | Download::Refresh(download) => download.saving(),
            Download::Pending(PendingSnapshot::Install(downloaded, Some(_)))
                if ctx.disk.is_persistent() && ctx.has_backups() =>
            {
                Some(TurnRequest::local(downloaded.position().index))
            }
            Download::Idle | Download::Pending(_) => None,
        }
    }

    /// Updates the members from which the catch-up or the refresh fetches.
    pub(super) fn sources_changed(
        &mut self,
        now: Instant,
        leader: Option<PeerId>,
        sources: &[(Member, Index)],
    ) {
        match &mut self.current {
            Download::CatchUp(catch_up) => {
                let leader = leader.unwrap_or_else(|| catch_up.leader());
                catch_up.sources_changed(now, sources, leader);
            }
            Download::Refresh(refresh) => {
                refresh.sources_changed(now, sources, refresh.leader());
            }
            Download::Idle | Download::Pending(_) => {}
        }
    }

    /// Returns the next deadline. `wants_snapshot` returns whether a refresh should start.
    pub(super) fn poll_timeout(
        &self,
        wants_snapshot: impl FnOnce() -> bool,
    ) -> (Option<Instant>, &'static str) {
        let at = match &self.current {
            Download::CatchUp(catch_up) => return (catch_up.poll_timeout(), "catch-up"),
            Download::Refresh(it) if it.download_percent().is_some() => it.poll_timeout(),
            Download::Refresh(_) => Some(self.refresh_at),
            Download::Idle => wants_snapshot().then_some(self.refresh_at),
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
    pub(super) fn send_requests(&mut self, ctx: &mut Context, raft: &mut Raft) {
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

    // ---- Refresh ----

    /// Returns whether the log has grown since the last refresh. An idle member takes no further
    /// snapshot, so another attempt would otherwise fail too.
    pub(super) fn has_grown_since_refresh(&self, commit: Index) -> bool {
        commit > self.refreshed_at
    }

    /// Ends a refresh that has found no snapshot in time. Returns whether another one may start.
    pub(super) fn may_refresh(&mut self, now: Instant) -> bool {
        let is_due = now >= self.refresh_at;
        if is_due
            && matches!(&self.current, Download::Refresh(it) if it.download_percent().is_none())
        {
            self.current = Download::Idle;
        }
        is_due && self.is_idle()
    }

    pub(super) fn start_refresh(
        &mut self,
        now: Instant,
        config: &Config,
        commit: Index,
        download: CatchUp,
    ) {
        self.current = Download::Refresh(download);
        self.refresh_at = now + config.election_timeout;
        self.refreshed_at = commit;
    }

    /// Sends the next requests of the refresh, and returns its snapshot once that is complete.
    pub(super) fn poll_refresh(&mut self, ctx: &mut Context) -> Option<Snapshot> {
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

    // ---- The pending snapshot ----

    pub(super) const fn pending(&self) -> Option<&PendingSnapshot> {
        match &self.current {
            Download::Pending(pending) => Some(pending),
            _ => None,
        }
    }

    /// Makes the member wait for the events of `pending`, instead of any other download.
    pub(super) fn hold(&mut self, pending: PendingSnapshot) {
        self.current = Download::Pending(pending);
    }

    /// Records whether the pending snapshot `is_blocked` by a lack of space for its events, and
    /// returns whether that has lasted too long.
    pub(super) fn has_stalled(&mut self, now: Instant, is_blocked: bool) -> bool {
        self.stalled_until = is_blocked.then(|| self.stalled_until.unwrap_or(now + STALL_MAX));
        self.stalled_until.is_some_and(|until| until <= now)
    }

    pub(super) const fn reset_stall(&mut self) {
        self.stalled_until = None;
    }

    pub(super) fn take_pending(&mut self) -> Option<PendingSnapshot> {
        self.pending()?;
        match std::mem::take(&mut self.current) {
            Download::Pending(pending) => Some(pending),
            _ => None,
        }
    }

    /// Returns the size in bytes of a pending snapshot that fits only instead of the member's copy.
    pub(super) fn oversized_len(&self, ctx: &Context) -> Option<u64> {
        match self.pending()? {
            PendingSnapshot::Install(it, _) if !can_store(ctx, &it.snapshot) => {
                Some(it.snapshot.manifest.len)
            }
            _ => None,
        }
    }

    /// Returns the position of the snapshot that the member is about to install.
    pub(super) fn installs(&self) -> Option<Position> {
        match self.pending()? {
            PendingSnapshot::Install(downloaded, _) => Some(downloaded.position()),
            PendingSnapshot::Switch(_) => None,
        }
    }
}
