//! The leader's view of one follower's replication progress.

use std::collections::VecDeque;

use smalti_base::time::Instant;

use crate::config::ReplicationLimits;
use crate::ids::{Index, Run};

/// The mode in which entries are sent to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProgressState {
    /// The match index is unknown, so the leader sends one append at a time.
    Probe {
        /// Whether a probe is in flight.
        sent: bool,
    },
    /// The logs match, so the leader pipelines appends.
    Replicate,
    /// The member is fetching entries from other members, so the leader sends only heartbeats.
    CatchingUp,
}

/// The replication progress of one voter or learner. It belongs to one incarnation, because a later
/// incarnation has acknowledged nothing.
#[derive(Clone, Debug)]
pub(crate) struct Progress {
    /// The highest index that the member has persisted and that matches the leader's log.
    pub(crate) matched: Index,
    /// The index of the next entry to send.
    pub(crate) next: Index,
    pub(crate) state: ProgressState,
    /// Whether the member has begun a catch-up, and its log has not matched since.
    pub(crate) is_joining: bool,
    /// The last index and the size of each in-flight append.
    in_flight: VecDeque<(Index, usize)>,
    in_flight_bytes: usize,
    /// The round of the last periodic heartbeat that was sent to the member.
    heartbeat_round: u64,
    /// The latest round that the member has echoed.
    pub(crate) round: u64,
    /// The time of the member's last message.
    pub(crate) last_contact: Instant,
    /// The time since which the member has been continuously caught up.
    pub(crate) caught_up_since: Option<Instant>,
    /// The time until which commits do not wait for this learner, after it has timed out. Only used
    /// with fewer than three voters.
    pub(crate) skipped_until: Instant,
    /// The first round after the member had connected and caught up, if it was starting.
    pub(crate) joined_in: Option<u64>,
    /// The last commit index that was sent to the member.
    pub(crate) sent_commit: Index,
    /// The last commit index that was sent to the member ahead of any backlog.
    pub(crate) announced_commit: Index,
    /// The member's last known run.
    pub(crate) run: Option<Run>,
    /// Whether the member's store was rolled back. Its acknowledgements are then ignored, because
    /// the entries may be lost.
    pub(crate) is_suspect: bool,
    /// Whether the member has lacked retained events at its last reply, or has not replied yet.
    pub(crate) lacks_events: bool,
    /// See [`AppendReply::is_fast`](crate::messages::AppendReply::is_fast).
    pub(crate) is_fast: bool,
}

impl Progress {
    /// Creates the progress of an unknown member. `last` is the leader's last index.
    pub(crate) fn new(now: Instant, last: Index) -> Self {
        Self {
            matched: Index::ZERO,
            next: last.next(),
            state: ProgressState::Probe { sent: false },
            is_joining: false,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            heartbeat_round: 0,
            round: 0,
            last_contact: now,
            caught_up_since: None,
            skipped_until: Instant::ZERO,
            joined_in: None,
            sent_commit: Index::ZERO,
            announced_commit: Index::ZERO,
            run: None,
            is_suspect: false,
            lacks_events: true,
            is_fast: false,
        }
    }

    /// Returns to probing after a reconnect. In-flight appends are lost, but acknowledgements
    /// remain valid. If there are none, probing starts at `last`, the leader's last index.
    pub(crate) fn reconnected(&mut self, last: Index) {
        self.clear_in_flight();
        self.joined_in = None;
        self.next = if self.matched > Index::ZERO {
            self.matched.next()
        } else {
            last.next()
        };
        self.state = ProgressState::Probe { sent: false };
    }

    fn clear_in_flight(&mut self) {
        self.in_flight.clear();
        self.in_flight_bytes = 0;
    }

    /// Records that the member has lost acknowledged entries. Its acknowledgements no longer count,
    /// and its match index is reset.
    pub(crate) fn rolled_back(&mut self) {
        self.is_suspect = true;
        self.matched = Index::ZERO;
    }

    /// Returns whether the member follows the log closely, and its acknowledgements count.
    pub(crate) const fn is_caught_up(&self) -> bool {
        self.caught_up_since.is_some() && !self.is_suspect
    }

    /// Returns whether the member needs an entry before `first_retained`, the start of the leader's
    /// log. It does not need the entries in flight, which may only be waiting for its disk.
    pub(crate) fn needs_snapshot(&self, first_retained: Index) -> bool {
        let first_needed = match self.state {
            ProgressState::Replicate => self.next,
            ProgressState::Probe { .. } | ProgressState::CatchingUp => self.matched.next(),
        };
        first_needed < first_retained
    }

    /// Returns whether flow control allows another append.
    pub(crate) fn may_send(&self, limits: &ReplicationLimits) -> bool {
        match self.state {
            ProgressState::Probe { sent } => !sent,
            ProgressState::Replicate => {
                self.in_flight_bytes < limits.in_flight_bytes
                    && self.in_flight.len() < limits.in_flight_appends
            }
            ProgressState::CatchingUp => false,
        }
    }

    /// Records that the entries up to `last`, which have a size of `bytes`, are in flight.
    pub(crate) fn sent(&mut self, last: Index, bytes: usize) {
        match &mut self.state {
            ProgressState::Probe { sent } => *sent = true,
            ProgressState::Replicate => {
                self.in_flight.push_back((last, bytes));
                self.in_flight_bytes += bytes;
                self.next = last.next();
            }
            ProgressState::CatchingUp => {}
        }
    }

    /// Returns whether an append may reach the member late, because many bytes are in flight or the
    /// member has not answered the last periodic heartbeat.
    pub(crate) const fn may_be_congested(&self, limits: &ReplicationLimits) -> bool {
        self.has_backlog(limits) || self.round < self.heartbeat_round
    }

    /// Returns whether enough bytes are in flight to delay other messages.
    pub(crate) const fn has_backlog(&self, limits: &ReplicationLimits) -> bool {
        self.in_flight_bytes >= limits.backlog_bytes
    }

    /// Records a periodic heartbeat in `round`. Allows another probe, because one that is still
    /// unanswered was probably lost.
    pub(crate) fn heartbeat(&mut self, round: u64) {
        self.heartbeat_round = round;
        if let ProgressState::Probe { sent } = &mut self.state {
            *sent = false;
        }
    }

    /// Records that the logs match up to `index`. Returns whether the match index has advanced.
    pub(crate) fn matched(&mut self, index: Index) -> bool {
        while let Some((last, bytes)) = self.in_flight.front()
            && *last <= index
        {
            self.in_flight_bytes -= bytes;
            self.in_flight.pop_front();
        }
        let has_advanced = index > self.matched;
        self.matched = self.matched.max(index);
        self.next = self.next.max(self.matched.next());
        if !matches!(self.state, ProgressState::Replicate)
            && (has_advanced || index == self.matched)
        {
            self.state = ProgressState::Replicate;
            self.is_joining = false;
            self.clear_in_flight();
            self.next = self.matched.next();
        }
        has_advanced
    }

    /// Records that the logs conflict at `rejected`. Returns `false` if the rejection is stale.
    pub(crate) fn rejected(&mut self, rejected: Index, hint: Index, catching_up: bool) -> bool {
        let is_stale = match self.state {
            ProgressState::Probe { .. } => rejected.next() != self.next && !catching_up,
            ProgressState::Replicate | ProgressState::CatchingUp => false,
        };
        // Ignore a rejection of entries that the member has already acknowledged. Retrying
        // immediately would loop forever.
        if is_stale || rejected <= self.matched {
            return false;
        }
        let next = hint.next().max(self.matched.next());
        // If the next probe equals the rejected one, delay it until the next heartbeat. It would be
        // rejected again, which would cause a busy loop.
        let is_same = matches!(self.state, ProgressState::Probe { .. }) && next == self.next;
        self.next = next;
        self.clear_in_flight();
        self.is_joining |= catching_up;
        self.state = if catching_up {
            ProgressState::CatchingUp
        } else {
            ProgressState::Probe { sent: is_same }
        };
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: ReplicationLimits = ReplicationLimits::DEFAULT;

    fn progress() -> Progress {
        Progress::new(Instant::ZERO, Index(10))
    }

    #[test]
    fn one_probe_is_in_flight_until_the_logs_match() {
        let mut progress = progress();
        assert!(progress.may_send(&LIMITS));
        progress.sent(Index(10), 0);
        assert!(!progress.may_send(&LIMITS));
        assert!(progress.rejected(Index(10), Index(4), false));
        assert_eq!(progress.next, Index(5));
        progress.sent(Index(8), 0);
        assert!(
            !progress.rejected(Index(10), Index(2), false),
            "a stale rejection"
        );
        assert!(progress.matched(Index(8)));
        assert_eq!(progress.state, ProgressState::Replicate);
        assert_eq!(progress.next, Index(9));
    }

    #[test]
    fn lost_probe_is_retried_at_the_next_heartbeat() {
        let mut progress = progress();
        progress.sent(Index(10), 0);
        progress.heartbeat(1);
        assert!(progress.may_send(&LIMITS));
    }

    #[test]
    fn in_flight_appends_are_limited() {
        let mut progress = progress();
        progress.matched(Index(10));
        for last in 11..11 + LIMITS.in_flight_appends as u64 {
            assert!(progress.may_send(&LIMITS));
            progress.sent(Index(last), 0);
        }
        assert!(!progress.may_send(&LIMITS));
        progress.matched(Index(12));
        assert!(progress.may_send(&LIMITS));
    }

    #[test]
    fn in_flight_bytes_are_limited() {
        let mut progress = progress();
        progress.matched(Index(10));
        for last in 11..27 {
            assert!(progress.may_send(&LIMITS));
            progress.sent(Index(last), LIMITS.in_flight_bytes / 16);
        }
        assert!(!progress.may_send(&LIMITS) && progress.may_be_congested(&LIMITS));
        progress.matched(Index(11));
        assert!(progress.may_send(&LIMITS));
        progress.matched(Index(26));
        assert!(!progress.may_be_congested(&LIMITS));
    }

    #[test]
    fn rejection_without_progress_waits_for_the_next_heartbeat() {
        let mut progress = progress();
        progress.sent(Index(10), 0);
        progress.rejected(Index(10), Index(10), false);
        assert!(!progress.may_send(&LIMITS));
        progress.heartbeat(1);
        assert!(progress.may_send(&LIMITS));
    }

    #[test]
    fn rejection_below_the_match_index_is_stale() {
        let mut progress = progress();
        progress.matched(Index(10));
        assert!(!progress.rejected(Index(9), Index(3), false));
        assert_eq!(progress.next, Index(11));
    }
}
