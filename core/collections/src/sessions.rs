//! Sessions, which tie leases and the deliveries of consumer groups to the life of a node.
//!
//! As in etcd and ZooKeeper, a node renews one session instead of each thing that it holds. Every
//! update of a session renews it. The writers of the group observe the updates in their replicas,
//! and expire a session that has had none for 1.25 TTL. A session that holds nothing is closed, so
//! an idle node causes no writes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant, WallTime};

/// The maximum number of sessions in one command.
pub(crate) const EXPIRIES_MAX: usize = 1_024;

/// A random identifier, which a client never uses for a second session.
pub type SessionId = u64;

/// A reading of both clocks of a node.
#[derive(Clone, Copy, Debug, Default)]
pub struct Moment {
    /// The monotonic clock.
    pub monotonic: Instant,
    /// The wall clock.
    pub wall: WallTime,
}

impl Moment {
    /// Returns whether either clock has reached `deadline`.
    ///
    /// Safety: neither clock is sufficient alone. The monotonic clock stops while the machine is
    /// suspended, and the wall clock can be set back. A lease is therefore valid only while both
    /// clocks are before its deadline.
    #[must_use]
    pub fn has_reached(self, deadline: Self) -> bool {
        self.monotonic >= deadline.monotonic || self.wall >= deadline.wall
    }
}

/// The start of each update of a session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Renewal {
    pub(crate) session: SessionId,
    /// Increases with each update of the client.
    pub(crate) sequence: u64,
    /// The owner and the TTL in milliseconds, if this update creates the session.
    pub(crate) opens: Option<(PeerId, u64)>,
    /// Whether the session releases everything that it holds.
    pub(crate) closes: bool,
}

/// The replicated state of a session, which holds `C`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Session<C> {
    pub(crate) owner: PeerId,
    pub(crate) ttl_ms: u64,
    pub(crate) sequence: u64,
    pub(crate) claims: C,
}

impl<C: Default> Session<C> {
    /// Returns the session that `renewal` creates, if any.
    pub(crate) fn opened_by(renewal: Renewal) -> Option<Self> {
        renewal.opens.map(|(owner, ttl_ms)| Self {
            owner,
            ttl_ms,
            sequence: 0,
            claims: C::default(),
        })
    }

    /// Records an update. Returns `false` if the update is stale and must be ignored.
    ///
    /// Safety: an update whose outcome was unknown to the client can be applied after a later
    /// update. The later update has already released the stale update's requests, so nothing would
    /// ever release them if they were granted now.
    pub(crate) const fn renew(&mut self, renewal: Renewal) -> bool {
        let is_new = renewal.sequence > self.sequence;
        if is_new {
            self.sequence = renewal.sequence;
        }
        is_new
    }

    /// Returns whether a node that has last observed the update `sequence` may expire the session.
    ///
    /// Safety: the replica of that node may not include the latest renewal.
    pub(crate) const fn may_expire(&self, sequence: u64) -> bool {
        self.sequence == sequence
    }
}

/// The latest update of a session.
#[derive(Debug)]
struct ObservedSession {
    sequence: u64,
    ttl: Duration,
    /// The time at which the leader expires the session.
    due: Instant,
}

impl ObservedSession {
    /// Followers wait longer, so that they act only if the leader does not.
    fn due(&self, is_leader: bool) -> Instant {
        if is_leader {
            self.due
        } else {
            self.due + self.ttl / 2
        }
    }
}

/// Decides when a node renews its session. The node must have at most one update in flight.
#[derive(Debug)]
pub(crate) struct SessionKeeper {
    local: PeerId,
    ttl: Duration,
    pub(crate) last_session: SessionId,
    /// The session that may exist in the replicated state.
    pub(crate) current: Option<SessionId>,
    sequence: u64,
    /// The time until which the session certainly exists.
    pub(crate) deadline: Moment,
    renew_at: Instant,
    /// No update is sent before this time, because the previous one has failed.
    retry_at: Instant,
}

impl SessionKeeper {
    /// Creates a keeper, whose session identifiers are derived from `random`.
    pub(crate) fn new(local: PeerId, ttl: Duration, random: u64) -> Self {
        Self {
            local,
            ttl,
            last_session: random,
            current: None,
            sequence: 0,
            deadline: Moment::default(),
            renew_at: Instant::ZERO,
            retry_at: Instant::ZERO,
        }
    }

    /// Returns whether the node has a session that is due for a renewal.
    pub(crate) fn must_renew(&self, now: Moment) -> bool {
        self.current.is_some() && (now.monotonic >= self.renew_at || now.has_reached(self.deadline))
    }

    /// Returns whether less than a third of the TTL remains, because a renewal is late.
    pub(crate) fn is_ending(&self, now: Instant) -> bool {
        now + self.ttl / 3 > self.deadline.monotonic
    }

    pub(crate) fn may_update(&self, now: Instant) -> bool {
        now >= self.retry_at
    }

    /// Starts the next update, which opens a session if the node has none.
    pub(crate) fn next_renewal(&mut self, closes: bool) -> Renewal {
        let ttl_ms = u64::try_from(self.ttl.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX);
        let opens = self.current.is_none().then_some((self.local, ttl_ms));
        self.last_session = self.last_session.wrapping_add(opens.is_some().into());
        self.current = Some(self.last_session);
        self.sequence += 1;
        Renewal {
            session: self.last_session,
            sequence: self.sequence,
            opens,
            closes,
        }
    }

    /// Records the success of an update that was sent at `sent`.
    pub(crate) fn renewed(&mut self, sent: Moment) {
        // Safety: other nodes may expire the session once its TTL has elapsed.
        let ttl = self.ttl * if mutant!(SessionOutlivesTtl) { 2 } else { 1 };
        self.deadline = Moment {
            monotonic: sent.monotonic + ttl,
            wall: sent.wall + ttl,
        };
        self.renew_at = sent.monotonic + self.ttl / 3;
    }

    /// Delays the next update, because one has failed.
    pub(crate) fn failed(&mut self, now: Instant) {
        self.retry_at = now + (self.ttl / 12).min(Duration::from_millis(100));
    }

    /// Permits the next update immediately.
    pub(crate) const fn skip_delay(&mut self) {
        self.retry_at = Instant::ZERO;
    }

    /// Forgets the node's session.
    pub(crate) fn end(&mut self) {
        self.current = None;
        self.deadline = Moment::default();
    }

    /// Returns the next time after `now` at which an update can become due.
    pub(crate) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        let times = self.current.map(|_| self.renew_at).into_iter();
        times.chain([self.retry_at]).filter(|at| *at > now).min()
    }
}

/// Decides when a writer of the group expires sessions.
#[derive(Debug, Default)]
pub struct SessionExpiry(BTreeMap<SessionId, ObservedSession>);

impl SessionExpiry {
    /// Restarts the timer of each session that has been updated.
    pub(crate) fn observe<'a, C: 'a>(
        &mut self,
        now: Instant,
        sessions: impl Iterator<Item = (&'a SessionId, &'a Session<C>)>,
    ) {
        let mut before = std::mem::take(&mut self.0);
        for (id, session) in sessions {
            let sequence = session.sequence;
            let ttl = Duration::from_millis(session.ttl_ms);
            let known = before.remove(id).filter(|it| it.sequence == sequence);
            let due = now + ttl + ttl / 4;
            let observed = known.unwrap_or(ObservedSession { sequence, ttl, due });
            self.0.insert(*id, observed);
        }
    }

    /// Returns the expired sessions. Each is returned again later if it still exists.
    pub fn take_expired(&mut self, now: Instant, is_leader: bool) -> Vec<(SessionId, u64)> {
        let due = self.0.iter_mut().filter(|(_, it)| it.due(is_leader) <= now);
        let take = |(id, it): (&SessionId, &mut ObservedSession)| {
            it.due = now + it.ttl / 4 + Duration::from_millis(1);
            (*id, it.sequence)
        };
        due.take(EXPIRIES_MAX).map(take).collect()
    }

    /// Returns the next time after `now` at which a session can expire.
    #[must_use]
    pub fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        let expiries = self.0.values().flat_map(|it| [it.due(true), it.due(false)]);
        expiries.filter(|at| *at > now).min()
    }
}
