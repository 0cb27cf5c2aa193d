//! A passive member, which lacks the application's state machine.
//!
//! Raft needs the state machine only to apply entries and to take snapshots. A passive member
//! therefore behaves like a member whose application is indefinitely slow. To compact its log, it
//! installs the snapshots of other members, although it has their entries.

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::GroupMachine;
use crate::snapshots::{CatchUp, CatchUpOutput, EventFetch, Gap};
use crate::{DiskLevel, Index, Member, Message};

/// The download of a newer snapshot.
#[derive(Default)]
pub(super) struct SnapshotRefresh {
    pub(super) download: Option<CatchUp>,
    /// The time before which no further attempt starts. An attempt also ends at this time unless a
    /// member has offered a snapshot.
    next_at: Instant,
    /// The commit index at the start of the last attempt.
    attempted_at: Index,
}

impl GroupMachine {
    /// Returns whether this passive member cannot follow the group until it has the state machine.
    pub(super) fn needs_state_machine(&self) -> bool {
        let group = &self.group;
        let has_left = || group.handshakes.values().any(|it| it.left_by.is_some());
        group.is_passive
            && (group.has_successor()
                || has_left()
                || !group.is_open()
                || group.recovering.needs_state_machine
                || self.is_backlogged())
    }

    fn wants_snapshot(&self) -> bool {
        if !self.group.is_passive || self.transition.is_some() || self.unrestored.is_some() {
            return false;
        }
        let (group, commit) = (&self.group, self.group.raft.commit());
        let is_long = self.backlog_len() >= self.snapshot_distance()
            || commit.0.saturating_sub(group.applied.0) >= group.config.snapshot_interval;
        // An idle member takes no further snapshot, so another attempt would fail too.
        let has_grown = is_long && commit > self.refresh.attempted_at;
        let is_used = |(_, peer): (_, &crate::raft::RaftPeer)| !peer.is_standby;
        (self.saving.is_repairing() || self.is_backlogged() || has_grown)
            && (self.saving.is_repairing() || group.members().any(is_used))
            && self.catch_up.is_none()
            && group.ctx.limits.disk.level != DiskLevel::Exhausted
    }

    pub(super) fn refresh_due_at(&self) -> Option<Instant> {
        match &self.refresh.download {
            Some(download) if download.download_percent().is_some() => download.poll_timeout(),
            Some(_) => Some(self.refresh.next_at),
            None => self.wants_snapshot().then_some(self.refresh.next_at),
        }
    }

    /// Downloads a newer snapshot from the other members, if the log has become long.
    pub(super) fn advance_refresh(&mut self, now: Instant) {
        let is_due = now >= self.refresh.next_at;
        // The responses of a catch-up could not be told apart from those of this download.
        let is_over = |it: &mut CatchUp| is_due && it.download_percent().is_none();
        let is_catching_up = self.catch_up.is_some();
        (self.refresh.download).take_if(|it| is_catching_up || is_over(it));
        if self.refresh.download.is_none() && is_due && self.wants_snapshot() {
            self.refresh = SnapshotRefresh {
                download: self.start_refresh(now),
                next_at: now + self.group.config.election_timeout,
                attempted_at: self.group.raft.commit(),
            };
        }
        let Some(download) = &mut self.refresh.download else {
            return;
        };
        while let Some((peer, message)) = download.poll_message() {
            self.group.send(peer, message);
        }
        if let Some(CatchUpOutput::Snapshot(snapshot)) = download.poll_output() {
            self.refresh.download = None;
            self.begin_install(now, snapshot);
        }
    }

    /// Returns the members that may have a newer snapshot. A passive member never takes one.
    pub(super) fn refresh_sources(&self) -> Vec<(Member, Index)> {
        let is_used = |member| self.group.ctx.peer(member).is_some_and(|it| !it.is_standby);
        let sources = self.sources();
        let usable = sources
            .iter()
            .filter(|(member, _)| is_used(member) || self.saving.is_repairing());
        usable.copied().collect()
    }

    fn start_refresh(&self, now: Instant) -> Option<CatchUp> {
        // A damaged snapshot can be replaced by another member's snapshot at the same index.
        let stored = self.replica.applied().index.0;
        let have = Index(stored.saturating_sub(self.saving.is_repairing().into()));
        let gap = Gap {
            generation: self.group.raft.generation()?,
            have,
            target: have.next(),
            is_canonical: false,
            buffer_len: self.download_buffer_len(),
        };
        let (group, sources) = (&self.group, self.refresh_sources());
        let leader = group.raft.leader().unwrap_or(group.raft.me()).peer;
        Some(CatchUp::of_snapshot(
            now,
            &group.config,
            &gap,
            &sources,
            leader,
        ))
    }

    /// Returns whether this passive member should store the downloaded snapshot at `index`,
    /// although its log has the entries.
    ///
    /// Safety: the log is the only means to emit the snapshot's events again, so it must remain
    /// unless the member can copy all of them.
    pub(super) fn is_refresh(&self, index: Index) -> bool {
        let has_failed = |fetch: &EventFetch| fetch.is_exhausted() || fetch.is_stalled();
        let lacks_events = self.event_fetch.as_ref().is_some_and(has_failed)
            && !mutant!(self.group.config, PassiveCompactsWithoutEvents);
        self.group.is_passive && self.saving.should_save(index) && !lacks_events
    }

    /// Passes a manifest or a chunk to the download that has requested it.
    pub(super) fn on_snapshot_part(&mut self, now: Instant, from: PeerId, message: Message) {
        let Some(download) = self.catch_up.as_mut().or(self.refresh.download.as_mut()) else {
            return;
        };
        match message {
            Message::Manifest(manifest) => download.manifest(now, from, manifest.map(|it| *it)),
            Message::Chunk {
                position,
                number,
                bytes,
            } => download.chunk(now, from, position, number, bytes),
            _ => debug_assert!(false, "{message:?} is not a part of a snapshot"),
        }
    }
}
