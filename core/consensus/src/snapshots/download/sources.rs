//! Selects the sources of a catch-up and tracks their requests.

use std::collections::BTreeMap;

use smalti_base::backoff::Backoff;
use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant};

use super::window::{RequestWindow, WINDOW_MAX};
use crate::config::Config;
use crate::event_log::EventRange;
use crate::ids::{Generation, Index, Member, Position};
use crate::snapshots::serve::REPLY_BYTES;
use crate::storage::CHUNK_LEN;

/// The number of consecutive timeouts after which a source is only used as a last resort.
const FAILURES_MAX: u32 = 3;

/// The maximum number of timed-out requests per source whose late responses are still accepted.
const OVERDUE_MAX: usize = WINDOW_MAX / CHUNK_LEN;

/// The subject of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FetchTarget {
    Entries { first: Index, last: Index },
    Manifest,
    Chunk { position: Position, number: u32 },
    Events(Generation, EventRange),
}

impl FetchTarget {
    /// Returns whether this is a request for the entries from `index` on.
    pub(crate) fn starts_at(self, index: Index) -> bool {
        matches!(self, Self::Entries { first, .. } if first == index)
    }
}

#[derive(Clone, Copy, Debug)]
struct PendingFetch {
    target: FetchTarget,
    /// The deadline, or `None` after it has passed. The request may then be sent to another source,
    /// but a late response is still accepted.
    deadline: Option<Instant>,
    sent_at: Instant,
}

/// The known state of one source.
#[derive(Debug)]
pub(crate) struct Source {
    member: Member,
    /// A lower bound of the source's commit index.
    commit: Index,
    /// The index below which the source has compacted its log.
    first_retained: Index,
    /// An upper bound of the source's commit index, and the time at which that bound expires.
    behind: Option<(Index, Instant)>,
    /// The position of a snapshot that the source has reported as unavailable.
    lacks: Option<Position>,
    /// Whether the source has sent an invalid response.
    distrusted: bool,
    /// The number of consecutive timeouts.
    failures: u32,
    /// The end of the backoff after a timeout.
    backoff_until: Option<Instant>,
    requests: Vec<PendingFetch>,
    window: RequestWindow,
}

impl Source {
    const fn new(member: Member) -> Self {
        Self {
            member,
            commit: Index::ZERO,
            first_retained: Index::ZERO,
            behind: None,
            lacks: None,
            distrusted: false,
            failures: 0,
            backoff_until: None,
            requests: Vec::new(),
            window: RequestWindow::new(),
        }
    }

    const fn is_usable(&self) -> bool {
        !self.distrusted && self.backoff_until.is_none()
    }

    /// Returns whether the source may have the committed entry at `index`.
    pub(crate) fn may_have(&self, index: Index) -> bool {
        self.first_retained <= index && self.behind.is_none_or(|(commit, _)| commit >= index)
    }

    /// Returns whether the source is known to have committed `index`.
    pub(crate) fn has_committed(&self, index: Index) -> bool {
        self.commit >= index
    }

    /// Returns whether the source may have the snapshot at `position`.
    pub(crate) fn may_have_snapshot(&self, position: Position) -> bool {
        self.lacks != Some(position)
    }

    fn has_committed_at_least(&mut self, commit: Index) {
        self.commit = self.commit.max(commit);
        self.behind = self.behind.filter(|(behind, _)| *behind >= self.commit);
    }

    fn live(&self) -> impl Iterator<Item = &PendingFetch> {
        self.requests
            .iter()
            .filter(|request| request.deadline.is_some())
    }
}

/// The result of selecting a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pick {
    /// Send the request to this source.
    Source(PeerId),
    /// All sources that may have the data are busy.
    Wait,
    /// No usable source may have the data.
    Unavailable,
}

/// All sources and their pending requests.
#[derive(Debug)]
pub(crate) struct Sources {
    sources: BTreeMap<PeerId, Source>,
    leader: PeerId,
    /// The base delay before retrying a source that lacked the data or timed out.
    pause: Duration,
    fetch_timeout: Duration,
    snapshot_request_timeout: Duration,
}

impl Sources {
    pub(crate) fn new(leader: PeerId, config: &Config) -> Self {
        Self {
            sources: BTreeMap::new(),
            leader,
            pause: config.forward_timeout / 2,
            fetch_timeout: config.fetch_timeout,
            snapshot_request_timeout: config.snapshot_request_timeout,
        }
    }

    /// Replaces the set of sources. Requests to a source that has disconnected or has a new
    /// incarnation are abandoned.
    pub(crate) fn set(&mut self, present: &[(Member, Index)], leader: PeerId) {
        self.leader = leader;
        self.sources
            .retain(|_, source| present.iter().any(|(member, _)| *member == source.member));
        for (member, commit) in present {
            let source = self
                .sources
                .entry(member.peer)
                .or_insert_with(|| Source::new(*member));
            source.has_committed_at_least(*commit);
        }
    }

    pub(crate) const fn leader(&self) -> PeerId {
        self.leader
    }

    pub(crate) const fn pause(&self) -> Duration {
        self.pause
    }

    /// Records that the log of `peer` starts at `first_retained` and is committed up to `commit`.
    pub(crate) fn record_bounds(&mut self, peer: PeerId, first_retained: Index, commit: Index) {
        if let Some(source) = self.sources.get_mut(&peer) {
            source.first_retained = source.first_retained.max(first_retained);
            source.has_committed_at_least(commit);
        }
    }

    /// Records that `peer` has only committed up to `commit`, so later entries are requested from
    /// it after a delay.
    pub(crate) fn record_behind(&mut self, now: Instant, peer: PeerId, commit: Index) {
        if let Some(source) = self.sources.get_mut(&peer) {
            source.behind = Some((commit, now + self.pause));
        }
    }

    /// Records that `peer` does not have the snapshot at `position`.
    pub(crate) fn record_lacking(&mut self, peer: PeerId, position: Position) {
        if let Some(source) = self.sources.get_mut(&peer) {
            source.lacks = Some(position);
        }
    }

    /// Records that `peer` has the snapshot at `position`. It may have lacked that snapshot earlier
    /// because it was lagging.
    pub(crate) fn record_holding(&mut self, peer: PeerId, position: Position) {
        if let Some(source) = self.sources.get_mut(&peer) {
            source.lacks = source.lacks.filter(|lacked| *lacked != position);
        }
    }

    /// Stops using `peer`, which has sent an invalid response.
    pub(crate) fn distrust(&mut self, peer: PeerId) {
        if let Some(source) = self.sources.get_mut(&peer) {
            source.distrusted = true;
            source.requests.clear();
        }
    }

    /// Forgets all invalid responses.
    pub(crate) fn trust_all(&mut self) {
        for source in self.sources.values_mut() {
            source.distrusted = false;
        }
    }

    /// Returns whether this incarnation of a peer is a source.
    pub(crate) fn contains(&self, member: &Member) -> bool {
        let source = self.sources.get(&member.peer);
        source.is_some_and(|source| source.member == *member)
    }

    /// Returns whether a source that satisfies `eligible` has never sent an invalid response.
    pub(crate) fn is_any_trusted(&self, eligible: impl Fn(PeerId, &Source) -> bool) -> bool {
        let mut sources = self.sources.iter();
        sources.any(|(peer, source)| !source.distrusted && eligible(*peer, source))
    }

    /// Returns whether a trusted source has reported the entry at `index` as compacted.
    pub(crate) fn is_compacted_somewhere(&self, index: Index) -> bool {
        self.sources
            .values()
            .any(|source| !source.distrusted && source.first_retained > index)
    }

    /// Returns whether a matching request is pending at any source.
    pub(crate) fn is_pending(&self, is_match: impl Fn(&FetchTarget) -> bool) -> bool {
        self.sources
            .values()
            .flat_map(Source::live)
            .any(|request| is_match(&request.target))
    }

    /// Returns whether a response with the entries from `first` on may still arrive, even late.
    pub(crate) fn is_requested(&self, first: Index) -> bool {
        let mut requests = self.sources.values().flat_map(|it| &it.requests);
        requests.any(|request| request.target.starts_at(first))
    }

    /// Returns whether this request is pending at `peer`.
    pub(crate) fn is_pending_at(&self, peer: PeerId, target: &FetchTarget) -> bool {
        self.sources
            .get(&peer)
            .is_some_and(|source| source.live().any(|request| request.target == *target))
    }

    /// Returns whether `peer` is a source that has never sent an invalid response.
    pub(crate) fn is_trusted(&self, peer: &PeerId) -> bool {
        self.sources
            .get(peer)
            .is_some_and(|source| !source.distrusted)
    }

    /// Returns the usable sources, and whether each has capacity for a request. Returns only the
    /// leader if `leader` is set, and only the other sources otherwise.
    pub(crate) fn usable(&self, leader: bool) -> impl Iterator<Item = (PeerId, bool)> + '_ {
        self.sources
            .iter()
            .filter(move |(peer, source)| source.is_usable() && (**peer == self.leader) == leader)
            .map(|(peer, source)| {
                (
                    *peer,
                    source.live().count() < source.window.requests(REPLY_BYTES),
                )
            })
    }

    /// Returns whether a source that satisfies `eligible` can be used now or later.
    pub(crate) fn is_any_left(&self, eligible: impl Fn(PeerId, &Source) -> bool) -> bool {
        self.sources.iter().any(|(peer, source)| {
            !source.distrusted && source.failures < FAILURES_MAX && eligible(*peer, source)
        })
    }

    /// Selects a source that satisfies `eligible` and has capacity for a response of about
    /// `response_len` bytes.
    ///
    /// The leader is the last resort. Other sources are ranked by their timeouts, then by `prefer`,
    /// and then by their load.
    pub(crate) fn pick(
        &self,
        response_len: usize,
        eligible: impl Fn(PeerId, &Source) -> bool,
        prefer: impl Fn(PeerId, &Source) -> bool,
    ) -> Pick {
        let is_last = |peer: &PeerId, source: &Source| {
            *peer == self.leader || source.failures >= FAILURES_MAX
        };
        let eligible: Vec<_> = self
            .sources
            .iter()
            .filter(|(peer, source)| source.is_usable() && eligible(**peer, source))
            .collect();
        let only_last = eligible.iter().all(|(peer, source)| is_last(peer, source));
        let room = |source: &Source| {
            if source.failures == 0 {
                source.window.requests(response_len)
            } else {
                1
            }
        };
        let best = eligible
            .iter()
            .filter(|(peer, source)| is_last(peer, source) == only_last)
            .filter(|(_, source)| source.live().count() < room(source))
            .min_by_key(|(peer, source)| {
                let load = source.live().count();
                (source.failures, !prefer(**peer, source), load, **peer)
            });
        match best {
            Some((peer, _)) => Pick::Source(**peer),
            None if eligible.is_empty() => Pick::Unavailable,
            None => Pick::Wait,
        }
    }

    /// Records a request to `peer`.
    pub(crate) fn record_request(&mut self, now: Instant, peer: PeerId, target: FetchTarget) {
        let timeout = match target {
            FetchTarget::Entries { .. } => self.fetch_timeout,
            FetchTarget::Manifest | FetchTarget::Chunk { .. } | FetchTarget::Events(..) => {
                self.snapshot_request_timeout
            }
        };
        let Some(source) = self.sources.get_mut(&peer) else {
            return;
        };
        source.requests.retain(|request| request.target != target);
        // The timeout grows for a source that has timed out before.
        let extended = Backoff::exponential(timeout, timeout * 4).nth(source.failures);
        source.requests.push(PendingFetch {
            target,
            deadline: Some(now + extended),
            sent_at: now,
        });
    }

    /// Postpones the timeouts of `peer`, whose data is arriving. On a slow link, repeating the
    /// requests would only send the same bytes again.
    pub(crate) fn record_progress(&mut self, now: Instant, peer: PeerId) {
        let requests = self.sources.get_mut(&peer).map(|it| &mut it.requests);
        for request in requests.into_iter().flatten() {
            request.deadline = request.deadline.map(|at| at.max(now + self.fetch_timeout));
        }
    }

    /// Completes and returns the matching request to `peer`, whose response has `len` bytes of
    /// entries or state. Returns `None` if the response is unsolicited or a duplicate.
    pub(crate) fn complete_request(
        &mut self,
        now: Instant,
        peer: PeerId,
        len: usize,
        is_match: impl Fn(&FetchTarget) -> bool,
    ) -> Option<FetchTarget> {
        let source = self.sources.get_mut(&peer)?;
        let at = source
            .requests
            .iter()
            .position(|request| is_match(&request.target))?;
        let request = source.requests.remove(at);
        if len > 0 {
            source.window.record(len, now.since(request.sent_at));
        }
        source.backoff_until = None;
        source.failures = match request.deadline {
            Some(_) => 0,
            None => source.failures.saturating_sub(1),
        };
        Some(request.target)
    }

    /// Expires requests and backoffs.
    pub(crate) fn expire(&mut self, now: Instant) {
        let pause = self.pause;
        for source in self.sources.values_mut() {
            source.behind = source.behind.filter(|(_, until)| *until > now);
            source.backoff_until = source.backoff_until.filter(|until| *until > now);
            let mut late = false;
            for request in &mut source.requests {
                if request.deadline.is_some_and(|deadline| deadline <= now) {
                    request.deadline = None;
                    late = true;
                }
            }
            if late {
                source.failures = source.failures.saturating_add(1);
                let backoff = Backoff::exponential(pause, pause * 16);
                source.backoff_until = Some(now + backoff.nth(source.failures));
            }
            let overdue = source.requests.len() - source.live().count();
            let mut excess = overdue.saturating_sub(OVERDUE_MAX);
            source.requests.retain(|request| {
                let keep = request.deadline.is_some() || excess == 0;
                excess -= usize::from(!keep);
                keep
            });
        }
    }

    /// Returns when [`expire`](Self::expire) must be called.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.sources
            .values()
            .filter(|source| !source.distrusted)
            .flat_map(|source| {
                let requests = source.live().filter_map(|request| request.deadline);
                requests
                    .chain(source.backoff_until)
                    .chain(source.behind.map(|(_, until)| until))
            })
            .min()
    }
}
