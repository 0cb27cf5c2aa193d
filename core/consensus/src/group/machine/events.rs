//! Stores and publishes the state machine's events, and copies missing events between members.
//!
//! A snapshot does not contain the group's [events](crate::events). A member fetches them before it
//! installs the snapshot, so a member that acknowledges an index has the retained events up to that
//! index. The exception is a range that no source can read. The member then reports that it lacks
//! events, and repeats its requests until it receives them or an operator declares them lost.

use std::ops::Range;

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::GroupMachine;
use super::jobs::JobPurpose;
use super::stages::{DownloadedSnapshot, Transition};
use crate::events::{
    EventBatch, EventEpoch, EventHistory, EventLineage, EventRange, EventsWritten, SyncPoint,
};
use crate::snapshots::EventFetch;
use crate::{
    DiskLevel, EffectsState, EventsReply, Generation, Job, Message, Output, Payload, StopReason,
};

impl GroupMachine {
    /// Returns the [effects](crate::Replaced::effects) for a backup of the current state.
    #[must_use]
    pub fn encode_effects(&self) -> Bytes {
        self.replica.effects().with_state(EffectsState::encode)
    }

    /// Returns the offsets and epochs of the events of the current state, and the first retained
    /// offset.
    #[must_use]
    pub fn retained_events(&self) -> (EventLineage, u64) {
        let effects = self.replica.effects();
        effects.with_state(|state| (state.lineage.clone(), state.first_retained(0)))
    }

    // ---- Storing events ----

    /// Queues and publishes the events of the applied entries.
    pub(super) fn record_events(&mut self) {
        let effects = self.replica.effects();
        let batches = effects.take_batches();
        let history = effects.with_state(|state| EventHistory {
            generation: self.replica.generation(),
            lineage: state.lineage.clone(),
            first: state.first_retained(0),
            retention: state.limits.retention,
        });
        self.events
            .record(history, effects.time().elapsed, &batches);
        let term_at = |index| self.group.raft.log().term_at(index);
        if let Err(offset) = self.events.check_replay(self.replica.applied(), term_at) {
            self.events_differ(offset);
        }
        if !self.group.is_stopped() {
            self.publish_events(batches);
        }
    }

    fn publish_events(&mut self, mut batches: Vec<EventBatch>) {
        // Readers must receive the stored bytes of an event, which they may have seen before.
        if self.events.is_replaying() {
            batches.clear();
        }
        if let Some(status) = self.events.poll_status() {
            let output = Output::Events(Box::new(status), batches);
            self.group.ctx.outputs.push_back(output);
        }
    }

    /// Stops a member whose application has emitted other events than in an earlier run. Otherwise,
    /// consumers could receive an event twice or not at all.
    fn events_differ(&mut self, offset: u64) {
        if !mutant!(self.group.config, ReplayedEventsNotCompared) {
            self.group.stop(StopReason::EventsDiffer { offset });
        }
    }

    /// Starts the next step of the event store.
    pub(super) fn write_events(&mut self) {
        if self.group.ctx.limits.disk.level == DiskLevel::Exhausted {
            self.events.trim_to_target();
        }
        // Safety: nothing is erased before the record of the deletion is durable.
        if self.events.is_deleting() && !self.group.is_generation_stored() {
            return;
        }
        if let Some(write) = self.events.poll_write(self.group.raft.generation()) {
            self.start_job(JobPurpose::WriteEvents, Job::WriteEvents(Box::new(write)));
        }
    }

    /// Stores the remaining events of a member that has shut down.
    pub(super) fn write_last_events(&mut self) {
        if let Some(write) = self.events.last_write(self.group.raft.generation()) {
            self.start_job(JobPurpose::WriteEvents, Job::WriteEvents(Box::new(write)));
        }
    }

    pub(super) fn events_written(&mut self, written: &EventsWritten) {
        if let Some(offset) = written.difference {
            self.events_differ(offset);
        }
        if !self.group.is_stopped() {
            self.events.written(written);
        }
    }

    /// Returns whether the stored snapshot may be replaced by one whose events were queued before
    /// `point`.
    ///
    /// A snapshot lets the log be compacted, after which its events cannot be emitted again. It can
    /// also remove the state that a running backup is meant to preserve.
    pub(super) fn may_replace_snapshot(&self, point: SyncPoint) -> bool {
        let config = &self.group.config;
        let has_events =
            self.events.is_synced(point) || mutant!(config, SnapshotBeforeEventsSynced);
        !self.group.ctx.disk.is_persistent() || (has_events && self.has_backups())
    }

    /// Returns whether all requested backups are durable.
    pub(super) fn has_backups(&self) -> bool {
        !self.is_running(JobPurpose::WriteBackup) || mutant!(self.group.config, BackupNotAwaited)
    }

    /// Performs the work on events at the end of a turn.
    pub(super) fn advance_events(&mut self, now: Instant) {
        // A switch can be undone until it is durable, and the old events are needed in that case.
        // A passive member does not know the lineage of its newest events.
        if self.transition.is_none()
            && self.group.is_generation_stored()
            && !self.group.is_passive
            && self.has_current_log()
        {
            self.events.set_foreign_aside();
        }
        self.fetch_events(now);
        self.serve_events();
        self.publish_events(Vec::new());
        self.write_events();
    }

    // ---- Fetching events ----

    /// Selects the history whose events are fetched, after the pending snapshots have changed.
    pub(super) fn update_event_target(&mut self) {
        let pending = self.transition.as_ref().and_then(Transition::downloaded);
        let snapshot = pending.or(self.unrestored.as_ref());
        self.events
            .set_target(snapshot.map(DownloadedSnapshot::history));
        self.event_fetch = None;
        self.report_missing_events();
    }

    /// Sets the flag with which acknowledgements tell the leader not to rely on this member's copy.
    pub(super) fn report_missing_events(&mut self) {
        let is_hidden = mutant!(self.group.config, MissingEventsNotReported);
        let lacks_events = (!self.events.is_complete() || self.is_repairing()) && !is_hidden;
        self.group.raft.set_lacks_events(lacks_events);
    }

    pub(super) fn events_damaged(&mut self, range: EventRange) {
        let before = self.events.missing().to_vec();
        self.events.damaged(range);
        if self.events.missing() != before {
            self.event_fetch = None;
        }
    }

    /// Sends the next request for missing events.
    pub(super) fn fetch_events(&mut self, now: Instant) {
        self.report_missing_events();
        let wanted = self.events.wanted();
        let Some((generation, wanted)) = wanted.filter(|(_, wanted)| !wanted.is_empty()) else {
            self.event_fetch = None;
            return;
        };
        let sources = self.sources_in(Some(generation));
        let group = &mut self.group;
        let leader = group.raft.leader().map(|leader| leader.peer);
        self.event_fetch
            .take_if(|fetch| fetch.generation() != generation);
        let fetch = self.event_fetch.get_or_insert_with(|| {
            EventFetch::new(&group.config, generation, group.raft.me().peer)
        });
        if !self.events.is_backlogged()
            && group.ctx.limits.disk.level != DiskLevel::Exhausted
            && let Some((peer, request)) = fetch.poll_request(now, wanted, &sources, leader)
        {
            group.send(peer, request);
        } else if group.is_passive && fetch.are_trimmed() {
            self.events.waive_wanted();
            self.event_fetch = None;
            self.report_missing_events();
        }
    }

    /// Returns whether the member has all events of the pending snapshot that it can obtain.
    pub(super) fn has_copied_events(&self) -> bool {
        let wanted = self.events.wanted();
        wanted.is_some_and(|(_, wanted)| wanted.is_empty())
            || self
                .event_fetch
                .as_ref()
                .is_some_and(EventFetch::is_exhausted)
            || mutant!(self.group.config, EventsNotCopied)
    }

    pub(super) fn on_events(
        &mut self,
        now: Instant,
        from: PeerId,
        range: EventRange,
        reply: EventsReply,
    ) {
        let Some(fetch) = &mut self.event_fetch else {
            return;
        };
        let batches = fetch.reply(now, from, range, reply);
        if batches.is_empty() {
            return;
        }
        if Some(fetch.generation()) != self.group.raft.generation() {
            self.group.merging.record_progress(now);
        }
        self.events.store_copied(batches);
    }

    /// Commits the loss of `offsets` if this member leads, and otherwise forwards the request.
    pub(super) fn declare_events_lost(&mut self, offsets: Range<u64>) {
        let group = &self.group;
        let leader = group.raft.reachable_leader(&group.ctx);
        match leader {
            Some(leader) if leader == group.raft.me() => self.append_loss(offsets),
            Some(leader) => self
                .group
                .send_to(leader, Message::DeclareEventsLost(offsets)),
            None => {}
        }
    }

    /// Appends the loss of `offsets`, unless a connected member may have one of those events. All
    /// members stop serving the range, so the entry would destroy such a copy.
    pub(super) fn append_loss(&mut self, offsets: Range<u64>) {
        let missing = self.events.missing().iter();
        let missing_until = missing.fold(offsets.start, |next, range| {
            if range.first <= next {
                range.end.max(next)
            } else {
                next
            }
        });
        let fetch = self.event_fetch.as_ref();
        let has_no_copy = self.transition.is_none()
            && self.unrestored.is_none()
            && missing_until >= offsets.end
            && (fetch.is_some_and(EventFetch::has_no_copy) || self.sources().is_empty());
        // Safety: an operator's mistake must not discard events that another member has.
        let is_allowed = has_no_copy || mutant!(self.group.config, IntactEventsDeclaredLost);
        if is_allowed && !offsets.is_empty() && self.group.accepts_commands() && !self.is_full() {
            self.group.append_own(Payload::EventsLost(offsets));
        }
    }

    // ---- Serving events ----

    /// Answers the requests of other members, or starts the jobs that read their events.
    fn serve_events(&mut self) {
        for (peer, (generation, range)) in std::mem::take(&mut self.event_requests) {
            let Some(stored) = self.events.stored_prefix(range) else {
                let reply = self.refusal_of(generation, range);
                self.group.send(peer, Message::Events { range, reply });
                continue;
            };
            let is_of_peer =
                |job: &JobPurpose| matches!(job, JobPurpose::ServeEvents(of, ..) if *of == peer);
            if self.events.is_unwritten(&stored) || self.count_jobs(is_of_peer) > 0 {
                self.event_requests.insert(peer, (generation, range));
            } else {
                let purpose = JobPurpose::ServeEvents(peer, generation, range);
                self.start_job(purpose, Job::ReadEvents(stored));
            }
        }
    }

    /// Returns the reason why this member does not store the first event of `range`.
    fn refusal_of(&self, generation: Generation, range: EventRange) -> EventsReply {
        let applied = self.events.applied();
        // A replay can wait for a commit that needs the requesting member. The events before the
        // replayed ones therefore get a final answer.
        if applied.generation != Some(generation) || !self.events.is_verified(range.first) {
            return EventsReply::Behind;
        }
        // Only the replicated limits justify the absence of an event.
        if range.first < applied.first {
            return EventsReply::Trimmed { end: applied.first };
        }
        if let (Some(EventEpoch::NONE), end) = applied.lineage.epoch_at(range.first)
            && end > range.first
        {
            return EventsReply::Trimmed { end };
        }
        let mut missing = self.events.missing().iter();
        match missing.find(|missing| missing.offsets().contains(&range.first)) {
            Some(missing) => EventsReply::Missing { end: missing.end },
            None => EventsReply::Behind,
        }
    }

    pub(super) fn events_read(
        &mut self,
        peer: PeerId,
        range: EventRange,
        batches: Vec<EventBatch>,
    ) {
        // After a transient error, the request times out and the peer tries another source.
        if !batches.is_empty() {
            let reply = EventsReply::Batches(batches);
            self.group.send(peer, Message::Events { range, reply });
        }
    }
}
