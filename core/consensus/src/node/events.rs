//! Stores and publishes the state machine's events, and copies missing events between members.
//!
//! A snapshot does not contain the group's [events](crate::events). A member fetches them before it
//! installs the snapshot, so a member that acknowledges an index has the retained events up to that
//! index. The exception is a range that no source can read. The member then reports that it lacks
//! events, and repeats its requests until it receives them or an operator declares them lost.

use std::collections::BTreeMap;
use std::ops::Range;

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::handshakes::Handshakes;
use super::pending_bytes_max;
use crate::config::Config;
use crate::context::{Context, JobPurpose};
use crate::driver::{Job, Output, StopReason};
use crate::event_log::{EventBatch, EventEpoch, EventHistory, EventRange, EventsWritten};
use crate::events::EventTracker;
use crate::ids::{Generation, Member};
use crate::limits::DiskLevel;
use crate::messages::{EventsReply, Message};
use crate::raft::Log;
use crate::replica::Replica;
use crate::snapshots::EventFetch;

/// The node's event store, which may hold the events of two generations during a switch.
pub(crate) struct LocalEvents {
    tracker: EventTracker,
    fetch: Option<EventFetch>,
    /// The latest request of each peer, until it is answered or a job reads the events.
    requests: BTreeMap<PeerId, (Generation, EventRange)>,
}

/// Stops a member whose application has emitted other events than in an earlier run. Otherwise,
/// consumers could receive an event twice or not at all.
fn events_differ(config: &Config, offset: u64) -> Result<(), StopReason> {
    if mutant!(config, ReplayedEventsNotCompared) {
        Ok(())
    } else {
        Err(StopReason::EventsDiffer { offset })
    }
}

impl LocalEvents {
    pub(super) fn new(ctx: &Context, replica: &Replica) -> Self {
        let tracker = match ctx.generation() {
            // A passive member emits no events, so it has no replay to compare with its store.
            Some(_) if !ctx.is_passive => {
                EventTracker::restarted(replica.effects().with_state(|state| state.lineage.end()))
            }
            _ => EventTracker::default(),
        };
        Self {
            tracker,
            fetch: None,
            requests: BTreeMap::new(),
        }
    }

    pub(crate) const fn tracker(&self) -> &EventTracker {
        &self.tracker
    }

    pub(crate) const fn tracker_mut(&mut self) -> &mut EventTracker {
        &mut self.tracker
    }

    /// Answers the peers, publishes the status, and starts the next write, at the end of a turn.
    pub(crate) fn advance(&mut self, ctx: &mut Context) {
        self.serve(ctx);
        self.publish(ctx, Vec::new());
        self.write(ctx);
    }

    // ---- Storing events ----

    /// Queues and publishes the events of the entries that `replica` has applied from `log`.
    pub(crate) fn record(
        &mut self,
        ctx: &mut Context,
        replica: &Replica,
        log: &Log,
    ) -> Result<(), StopReason> {
        let effects = replica.effects();
        let batches = effects.take_batches();
        let history = effects.with_state(|state| EventHistory {
            generation: replica.generation(),
            lineage: state.lineage.clone(),
            first: state.first_retained(0),
            retention: state.limits.retention,
        });
        self.tracker
            .record(history, effects.time().elapsed, &batches);
        let term_at = |index| log.term_at(index);
        if let Err(offset) = self.tracker.check_replay(replica.applied(), term_at) {
            events_differ(&ctx.config, offset)?;
        }
        self.publish(ctx, batches);
        Ok(())
    }

    fn publish(&mut self, ctx: &mut Context, mut batches: Vec<EventBatch>) {
        // Readers must receive the stored bytes of an event, which they may have seen before.
        if self.tracker.is_replaying() {
            batches.clear();
        }
        if let Some(status) = self.tracker.poll_status() {
            let output = Output::Events(Box::new(status), batches);
            ctx.outputs.push_back(output);
        }
    }

    /// Removes the events that the pending snapshot no longer retains, if the disk needs the space.
    pub(crate) fn trim_if_exhausted(&mut self, ctx: &Context) {
        if ctx.limits.disk.level == DiskLevel::Exhausted {
            self.tracker.trim_to_target();
        }
    }

    /// Starts the next step of the event store.
    pub(crate) fn write(&mut self, ctx: &mut Context) {
        self.trim_if_exhausted(ctx);
        // Safety: nothing is erased before the record of the deletion is durable.
        if self.tracker.is_deleting() && !ctx.is_generation_stored() {
            return;
        }
        if let Some(write) = self.tracker.poll_write(ctx.generation()) {
            ctx.start_job(JobPurpose::WriteEvents, Job::WriteEvents(Box::new(write)));
        }
    }

    /// Stores the remaining events of a member that has shut down.
    pub(crate) fn write_last(&mut self, ctx: &mut Context) {
        if let Some(write) = self.tracker.last_write(ctx.generation()) {
            ctx.start_job(JobPurpose::WriteEvents, Job::WriteEvents(Box::new(write)));
        }
    }

    pub(crate) fn written(
        &mut self,
        config: &Config,
        written: &EventsWritten,
    ) -> Result<(), StopReason> {
        if let Some(offset) = written.difference {
            events_differ(config, offset)?;
        }
        self.tracker.written(written);
        Ok(())
    }

    pub(crate) fn damaged(&mut self, range: EventRange) {
        let before = self.tracker.missing().to_vec();
        self.tracker.damaged(range);
        if self.tracker.missing() != before {
            self.fetch = None;
        }
    }

    // ---- Fetching events ----

    /// Selects the snapshot whose events are fetched, in addition to those of the applied state.
    pub(crate) fn set_target(&mut self, history: Option<EventHistory>) {
        self.tracker.set_target(history);
        self.fetch = None;
    }

    /// Returns the requests for missing events, if there are any.
    pub(crate) const fn pending_fetch(&self) -> Option<&EventFetch> {
        self.fetch.as_ref()
    }

    pub(crate) const fn pending_fetch_mut(&mut self) -> Option<&mut EventFetch> {
        self.fetch.as_mut()
    }

    pub(super) fn fetch(
        &mut self,
        now: Instant,
        ctx: &mut Context,
        handshakes: &Handshakes,
        leader: Option<Member>,
    ) {
        let wanted = self.tracker.wanted();
        let Some((generation, wanted)) = wanted.filter(|(_, wanted)| !wanted.is_empty()) else {
            self.fetch = None;
            return;
        };
        let sources = handshakes.sources(ctx, Some(generation), leader);
        let leader = leader.map(|leader| leader.peer);
        self.fetch.take_if(|fetch| fetch.generation() != generation);
        let fetch = self
            .fetch
            .get_or_insert_with(|| EventFetch::new(&ctx.config, generation, ctx.me().peer));
        // Liveness: the disk's level does not reflect unwritten events, which could fill the disk.
        if !self.tracker.is_backlogged()
            && self.tracker.unwritten_copies_len() < pending_bytes_max(ctx)
            && ctx.limits.disk.level != DiskLevel::Exhausted
            && let Some((peer, request)) = fetch.poll_request(now, wanted, &sources, leader)
        {
            ctx.send(peer, request);
        } else if ctx.is_passive && fetch.are_trimmed() {
            self.tracker.waive_wanted();
            self.fetch = None;
        }
    }

    /// Handles the response to a request. Returns the generation of the events, if it has any.
    pub(crate) fn on_reply(
        &mut self,
        now: Instant,
        level: DiskLevel,
        from: PeerId,
        range: EventRange,
        reply: EventsReply,
    ) -> Option<Generation> {
        let fetch = self.fetch.as_mut()?;
        let batches = fetch.reply(now, from, range, reply);
        // The previous response may have exhausted the disk since the request was sent.
        if batches.is_empty() || level == DiskLevel::Exhausted {
            return None;
        }
        self.tracker.store_copied(batches);
        Some(fetch.generation())
    }

    /// Returns whether the member has all events of the pending snapshot that it can obtain.
    pub(crate) fn has_copied(&self, config: &Config) -> bool {
        let wanted = self.tracker.wanted();
        wanted.is_some_and(|(_, wanted)| wanted.is_empty())
            || self.fetch.as_ref().is_some_and(EventFetch::is_exhausted)
            || mutant!(config, EventsNotCopied)
    }

    /// Returns whether this member lacks all events at `offsets`.
    pub(crate) fn lacks_all(&self, offsets: &Range<u64>) -> bool {
        let missing = self.tracker.missing().iter();
        let missing_until = missing.fold(offsets.start, |next, range| {
            if range.first <= next {
                range.end.max(next)
            } else {
                next
            }
        });
        missing_until >= offsets.end
    }

    // ---- Serving events ----

    /// Queues a peer's request, which replaces its previous one.
    pub(crate) fn on_request(&mut self, peer: PeerId, generation: Generation, range: EventRange) {
        self.requests.insert(peer, (generation, range));
    }

    /// Answers the requests of other members, or starts the jobs that read their events.
    fn serve(&mut self, ctx: &mut Context) {
        for (peer, (generation, range)) in std::mem::take(&mut self.requests) {
            let Some(stored) = self.tracker.stored_prefix(range) else {
                let reply = self.refusal_of(generation, range);
                ctx.send(peer, Message::Events { range, reply });
                continue;
            };
            let is_of_peer =
                |job: &JobPurpose| matches!(job, JobPurpose::ServeEvents(of, ..) if *of == peer);
            if self.tracker.is_unwritten(&stored) || ctx.jobs.count(is_of_peer) > 0 {
                self.requests.insert(peer, (generation, range));
            } else {
                let purpose = JobPurpose::ServeEvents(peer, generation, range);
                ctx.start_job(purpose, Job::ReadEvents(stored));
            }
        }
    }

    /// Returns the reason why this member does not store the first event of `range`.
    fn refusal_of(&self, generation: Generation, range: EventRange) -> EventsReply {
        let applied = self.tracker.applied();
        // A replay can wait for a commit that needs the requesting member. The events before the
        // replayed ones therefore get a final answer.
        if applied.generation != Some(generation) || !self.tracker.is_verified(range.first) {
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
        let mut missing = self.tracker.missing().iter();
        match missing.find(|missing| missing.offsets().contains(&range.first)) {
            Some(missing) => EventsReply::Missing { end: missing.end },
            None => EventsReply::Behind,
        }
    }

    /// Sends `peer` the first events of `range`, which a job has read.
    pub(crate) fn read(
        &mut self,
        ctx: &mut Context,
        peer: PeerId,
        range: EventRange,
        mut batches: Vec<EventBatch>,
    ) {
        batches.truncate(crate::messages::BATCHES_MAX);
        // After a read error, the request times out and the peer tries another source. The error
        // may be transient. If it counted as damage, an operator could declare intact events lost.
        if !batches.is_empty() {
            let reply = EventsReply::Batches(batches);
            ctx.send(peer, Message::Events { range, reply });
        } else if mutant!(ctx.config, ReadErrorIsDamage) {
            self.damaged(range);
        }
    }

    /// Handles a read for `peer` that has found the start of `range` within `damaged`.
    pub(crate) fn read_damaged(
        &mut self,
        peer: PeerId,
        generation: Generation,
        range: EventRange,
        damaged: EventRange,
    ) {
        self.damaged(damaged);
        self.requests.entry(peer).or_insert((generation, range));
    }
}
