//! Drives catch-up, in which a lagging member fetches entries or a snapshot from its peers.

use smalti_base::mutant;
use smalti_base::time::Instant;

use super::jobs::JobPurpose;
use super::stages::Goal;
use super::{GroupMachine, UNCOMMITTED_MAX};
use crate::snapshots::{CatchUp, CatchUpOutput, Gap};
use crate::{DiskLevel, Generation, Index, Job, Member, Position, Role, Snapshot};

impl GroupMachine {
    /// Updates the catch-up after an append from the leader. `is_gap` specifies whether entries are
    /// missing before the append.
    pub(crate) fn after_append(
        &mut self,
        now: Instant,
        leader: Member,
        is_gap: bool,
        commit: Index,
        first_retained: Index,
    ) {
        if !is_gap {
            if let (Some(catch_up), Some(term)) = (
                &mut self.catch_up,
                self.group.raft.log().term_at(self.group.raft.commit()),
            ) {
                let position = Position {
                    term,
                    index: self.group.raft.commit(),
                };
                if !mutant!(self.group.config, SnapshotOverNewerLog) {
                    catch_up.advance(now, position);
                }
            }
            return;
        }
        let Some(generation) = self.group.raft.generation() else {
            return;
        };
        self.abandon_stalled_install(commit);
        // The member resumes its catch-up after the snapshot whose events it is copying.
        if self.transition.is_some() {
            return;
        }
        // Only a snapshot can help a member without space, by applying the group's retention.
        if self.is_left_behind() && first_retained <= self.group.raft.commit().next() {
            self.catch_up = None;
            return;
        }
        let sources = self.sources();
        match &mut self.catch_up {
            Some(catch_up) if catch_up.has_sources() && !catch_up.is_complete() => {
                // The catch-up may have started under another leader.
                catch_up.sources_changed(now, &sources, leader.peer);
                catch_up.update_leader(now, commit, first_retained);
            }
            _ => {
                let gap = Gap {
                    generation,
                    have: self.group.raft.commit(),
                    target: commit,
                    is_canonical: self.replica.is_canonical(),
                    buffer_len: self.download_buffer_len(),
                };
                let catch_up = CatchUp::new(
                    now,
                    &self.group.config,
                    &gap,
                    &sources,
                    leader.peer,
                    first_retained,
                );
                self.catch_up = Some(catch_up);
            }
        }
    }

    /// Returns the members to fetch from, each with its commit index.
    pub(super) fn sources(&self) -> Vec<(Member, Index)> {
        self.sources_in(self.group.raft.generation())
    }

    /// Returns the [sources](Self::sources) among the members of `generation`.
    pub(super) fn sources_in(&self, generation: Option<Generation>) -> Vec<(Member, Index)> {
        let group = &self.group;
        // Fetch only from peers that have received this member's hello, because a peer ignores
        // requests until then. The hello is sent only after a disk write, so a request could
        // otherwise overtake it.
        let knows_us = |member: &Member| {
            let handshake = group.handshakes.get(&member.peer);
            handshake.is_some_and(|it| it.pong > 0) || group.raft.leader() == Some(*member)
        };
        let members = group.ctx.members_of(generation);
        members
            .filter(|(member, _)| knows_us(member))
            .map(|(member, peer)| (member, peer.commit))
            .collect()
    }

    pub(crate) fn sources_changed(&mut self, now: Instant) {
        let sources = self.sources();
        let leader = self.group.raft.leader().map(|leader| leader.peer);
        if let Some(catch_up) = &mut self.catch_up {
            let leader = leader.unwrap_or_else(|| catch_up.leader());
            catch_up.sources_changed(now, &sources, leader);
        }
        if let Some(mut download) = self.refresh.download.take() {
            download.sources_changed(now, &self.refresh_sources(), download.leader());
            self.refresh.download = Some(download);
        }
    }

    /// Stores the entries and snapshots that the catch-up has fetched, and sends its next requests.
    pub(crate) fn advance_catch_up(&mut self, now: Instant) {
        if self.group.role() == Role::Leader {
            // A leader has all committed entries.
            self.catch_up = None;
        }
        // Apply backpressure, so that a stalled disk does not cause entries to fill the memory.
        let is_disk_behind = self.group.raft.last().index.0 - self.group.ctx.disk.durable_last().0
            >= UNCOMMITTED_MAX;
        while !is_disk_behind
            && !self.is_backlogged()
            && let Some(fetched) = self.catch_up.as_mut().and_then(CatchUp::poll_output)
        {
            match fetched {
                CatchUpOutput::Entries(entries) if self.refuses(&entries) => self.catch_up = None,
                CatchUpOutput::Entries(entries) => {
                    let group = &mut self.group;
                    group.raft.append_committed(&mut group.ctx, now, entries);
                }
                CatchUpOutput::Snapshot(snapshot) => self.begin_install(now, snapshot),
            }
        }
        self.advance_refresh(now);
        self.write_download();
        let Some(catch_up) = &mut self.catch_up else {
            return;
        };
        while let Some((peer, message)) = catch_up.poll_message() {
            self.group.send(peer, message);
        }
        if catch_up.is_complete() {
            self.catch_up = None;
        }
    }

    pub(super) fn begin_install(&mut self, now: Instant, snapshot: Snapshot) {
        if !self.is_switching()
            && let Some(downloaded) = self.check_download(snapshot)
        {
            self.begin_transition(now, Goal::Install(Box::new(downloaded)));
        }
        // The fetched entries after the snapshot cannot be appended until it is installed.
        if self.transition.is_some() || self.group.is_stopped() {
            self.catch_up = None;
        }
    }

    /// Returns the catch-up in this generation, and the downloads of a switch and of a refresh.
    pub(super) fn catch_ups(&mut self) -> impl Iterator<Item = &mut CatchUp> {
        let switch = self.switch.as_mut().map(|switch| &mut switch.catch_up);
        let refresh = self.refresh.download.as_mut();
        self.catch_up.iter_mut().chain(switch).chain(refresh)
    }

    /// Returns the number of downloaded bytes above which they are written to the store.
    pub(super) const fn download_buffer_len(&self) -> u64 {
        if self.group.ctx.disk.is_persistent() {
            self.group.config.inline_bytes_max
        } else {
            u64::MAX
        }
    }

    /// Moves the next downloaded chunks from memory to the store.
    fn write_download(&mut self) {
        if self.is_running(JobPurpose::WriteDownload) {
            return;
        }
        let part = self
            .catch_ups()
            .find_map(|catch_up| catch_up.unwritten_part());
        if part.is_some() && self.group.ctx.limits.disk.level == DiskLevel::Exhausted {
            // The store deletes the abandoned download, and the next gap starts another one.
            (self.catch_up, self.switch, self.refresh.download) = (None, None, None);
        } else if let Some(part) = part {
            self.start_job(JobPurpose::WriteDownload, Job::WriteDownload(part));
        }
    }
}
