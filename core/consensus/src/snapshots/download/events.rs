//! Fetches the events that a member lacks, from the sources of a catch-up and with its timeouts.

use std::collections::BTreeMap;

use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant};

use super::sources::{FetchTarget, Pick, Source, Sources};
use crate::config::Config;
use crate::event_log::{EventBatch, EventRange};
use crate::ids::{Generation, Index, Member};
use crate::messages::{EventsReply, Message};
use crate::snapshots::serve::REPLY_BYTES;

/// A source's response that it cannot send some events.
#[derive(Clone, Copy, Debug)]
struct Refusal {
    range: EventRange,
    reason: RefusalReason,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RefusalReason {
    Trimmed,
    Missing,
    Behind,
}

/// Requests one range of events at a time, in ascending order, until no source has any more.
#[derive(Debug)]
pub(crate) struct EventFetch {
    generation: Generation,
    sources: Sources,
    /// The refusals of each source since the requests last started from the beginning.
    refusals: BTreeMap<PeerId, Vec<Refusal>>,
    /// The time at which the requests start again, once every source has refused.
    retry_at: Option<Instant>,
    retry_interval: Duration,
    /// Whether the last round of requests has shown that no source can ever send the wanted events.
    is_exhausted: bool,
    /// Whether that round has also shown that the group no longer retains any of those events.
    are_trimmed: bool,
    /// Whether a source may yet turn out to have events, because it was behind or is asked again.
    is_undecided: bool,
}

impl EventFetch {
    pub(crate) fn new(config: &Config, generation: Generation, leader: PeerId) -> Self {
        Self {
            generation,
            sources: Sources::new(leader, config),
            refusals: BTreeMap::new(),
            retry_at: None,
            retry_interval: config.election_timeout,
            is_exhausted: false,
            are_trimmed: false,
            is_undecided: false,
        }
    }

    pub(crate) const fn generation(&self) -> Generation {
        self.generation
    }

    /// Returns whether each wanted event was removed by retention, or is missing on a source that
    /// should have it while no other source has it.
    pub(crate) const fn is_exhausted(&self) -> bool {
        self.is_exhausted
    }

    /// Returns whether each wanted event was removed by retention, or was declared lost.
    pub(crate) const fn are_trimmed(&self) -> bool {
        self.is_exhausted && self.are_trimmed
    }

    /// Returns whether the fetch can only wait for a source to apply the wanted events.
    pub(crate) fn is_stalled(&self) -> bool {
        self.retry_at.is_some() && !self.is_exhausted && !self.sources.is_pending(|_| true)
    }

    /// Returns whether every source has stated that it lacks the wanted events.
    pub(crate) const fn has_no_copy(&self) -> bool {
        self.is_exhausted && !self.is_undecided
    }

    /// Updates the sources, and returns the next request for the `wanted` events.
    pub(crate) fn poll_request(
        &mut self,
        now: Instant,
        wanted: &[EventRange],
        sources: &[(Member, Index)],
        leader: Option<PeerId>,
    ) -> Option<(PeerId, Message)> {
        let is_new = |(member, _): &(Member, Index)| !self.sources.contains(member);
        self.is_exhausted &= !sources.iter().any(is_new);
        let leader = leader.unwrap_or_else(|| self.sources.leader());
        self.sources.set(sources, leader);
        self.refusals
            .retain(|peer, _| self.sources.is_trusted(peer));
        if self.sources.is_pending(|_| true) {
            return None;
        }
        let mut is_exhausted = true;
        let mut are_trimmed = true;
        for mut rest in wanted.iter().copied() {
            while rest.first < rest.end {
                let may_have = |peer, _: &Source| self.refusal(peer, &rest).is_none();
                let refusals = sources
                    .iter()
                    .map(|(source, _)| self.refusal(source.peer, &rest));
                let refusals: Vec<Refusal> = refusals.flatten().collect();
                let has = |reason| refusals.iter().find(|refusal| refusal.reason == reason);
                if let Some(trimmed) = has(RefusalReason::Trimmed) {
                    rest.first = trimmed.range.end;
                } else if self.sources.is_any_trusted(may_have) {
                    let Pick::Source(peer) = self.sources.pick(REPLY_BYTES, may_have, |_, _| true)
                    else {
                        return None;
                    };
                    let target = FetchTarget::Events(self.generation, rest);
                    self.sources.record_request(now, peer, target);
                    return Some((peer, super::request(target)));
                } else {
                    // A source that is behind proves nothing, because the members that have the
                    // events may merely be disconnected.
                    is_exhausted &= has(RefusalReason::Missing).is_some();
                    are_trimmed = false;
                    let ends = refusals.iter().map(|refusal| refusal.range.end);
                    rest.first = ends.min().unwrap_or(rest.end);
                }
            }
        }
        self.is_exhausted = is_exhausted;
        self.are_trimmed = are_trimmed;
        let mut refusals = self.refusals.values().flatten();
        self.is_undecided = refusals.any(|refusal| refusal.reason == RefusalReason::Behind);
        self.retry_at.get_or_insert(now + self.retry_interval);
        None
    }

    /// Returns the response of `peer` for the first event of `range`.
    fn refusal(&self, peer: PeerId, range: &EventRange) -> Option<Refusal> {
        let covers = |refusal: &&Refusal| {
            refusal.range.epoch == range.epoch && refusal.range.offsets().contains(&range.first)
        };
        self.refusals.get(&peer)?.iter().rfind(covers).copied()
    }

    /// Handles the response to the request for `range`, and returns the valid events in it.
    pub(crate) fn reply(
        &mut self,
        now: Instant,
        from: PeerId,
        range: EventRange,
        reply: EventsReply,
    ) -> Vec<EventBatch> {
        let target = FetchTarget::Events(self.generation, range);
        let is_requested = |requested: &FetchTarget| *requested == target;
        let completed = self.sources.complete_request(now, from, 0, is_requested);
        let (reason, end) = match reply {
            _ if completed.is_none() => return Vec::new(),
            EventsReply::Batches(batches) if are_valid(&batches, range) => {
                self.is_exhausted = false;
                return batches;
            }
            EventsReply::Trimmed { end } if end > range.first => (RefusalReason::Trimmed, end),
            EventsReply::Missing { end } if end > range.first => (RefusalReason::Missing, end),
            EventsReply::Behind => (RefusalReason::Behind, range.end),
            _ => {
                self.sources.distrust(from);
                return Vec::new();
            }
        };
        let range = EventRange { end, ..range };
        let refusals = self.refusals.entry(from).or_default();
        refusals.push(Refusal { range, reason });
        Vec::new()
    }

    /// Records that a long message from `peer` is arriving.
    pub(crate) fn receiving(&mut self, now: Instant, peer: PeerId) {
        self.sources.record_progress(now, peer);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.retry_at
            .into_iter()
            .chain(self.sources.deadline())
            .min()
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        self.sources.expire(now);
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            self.refusals.clear();
            self.is_undecided = true;
            self.sources.trust_all();
        }
    }
}

/// Returns whether `batches` are a non-empty prefix of `range`.
fn are_valid(batches: &[EventBatch], range: EventRange) -> bool {
    let mut next = range.first;
    let are_contiguous = batches.iter().all(|batch| {
        let is_next = std::mem::replace(&mut next, batch.end()) == batch.first;
        is_next && batch.epoch == range.epoch && batch.is_well_formed()
    });
    are_contiguous && next > range.first && next <= range.end
}
