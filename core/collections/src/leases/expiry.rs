//! Decides when the sessions of other nodes have expired.

use std::collections::BTreeMap;

use smalti_base::time::{Duration, Instant};

use super::table::{LeaseTable, SessionId};

/// The maximum number of sessions in one command.
const SESSIONS_MAX: usize = 1_024;

/// The time at which this node first observed the latest update of each session.
#[derive(Debug, Default)]
pub(super) struct Expiry(BTreeMap<SessionId, Observed>);

#[derive(Debug)]
struct Observed {
    sequence: u64,
    ttl: Duration,
    /// The time at which the leader expires the session.
    due: Instant,
}

impl Observed {
    /// Followers wait longer, so that they act only if the leader does not.
    fn due(&self, is_leader: bool) -> Instant {
        if is_leader {
            self.due
        } else {
            self.due + self.ttl / 2
        }
    }
}

impl Expiry {
    /// Restarts the timer of each session that has been updated, except for the node's `own`.
    pub(super) fn observe(&mut self, now: Instant, table: &LeaseTable, own: Option<SessionId>) {
        self.0.retain(|id, _| table.sessions.contains_key(id));
        for (id, session) in table.sessions.iter().filter(|(id, _)| Some(**id) != own) {
            if self
                .0
                .get(id)
                .is_none_or(|it| it.sequence != session.sequence)
            {
                let (sequence, ttl) = (session.sequence, Duration::from_millis(session.ttl_ms));
                self.0.insert(
                    *id,
                    Observed {
                        sequence,
                        ttl,
                        due: now + ttl + ttl / 4,
                    },
                );
            }
        }
    }

    /// Returns the expired sessions. Each is returned again later if it still exists.
    pub(super) fn take_due(&mut self, now: Instant, is_leader: bool) -> Vec<(SessionId, u64)> {
        let due = self.0.iter_mut().filter(|(_, it)| it.due(is_leader) <= now);
        let take = |(id, it): (&SessionId, &mut Observed)| {
            it.due = now + it.ttl / 4 + Duration::from_millis(1);
            (*id, it.sequence)
        };
        due.take(SESSIONS_MAX).map(take).collect()
    }

    /// Returns the next time after `now` at which a leader or a follower would expire a session.
    pub(super) fn next(&self, now: Instant) -> Option<Instant> {
        let times = self.0.values().flat_map(|it| [it.due(true), it.due(false)]);
        times.filter(|at| *at > now).min()
    }
}
