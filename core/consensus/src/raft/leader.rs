//! The volatile state of a leader.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use smalti_base::time::Instant;

use super::probation::InheritedProbations;
use super::progress::Progress;
use crate::ids::{Index, Member, Run, Term};
use crate::messages::{Hello, Intent};

/// A leadership transfer in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeadershipTransfer {
    pub(super) target: Member,
    /// The deadline at which the leader aborts the transfer.
    pub(super) until: Instant,
    /// Whether `TimeoutNow` has been sent to the target.
    pub(super) is_timeout_now_sent: bool,
}

/// The sizes of the leader's entries that are not yet both committed and locally durable.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    entries: VecDeque<(Index, usize)>,
    bytes: usize,
}

impl Backlog {
    pub(super) fn appended(&mut self, index: Index, bytes: usize) {
        self.entries.push_back((index, bytes));
        self.bytes += bytes;
    }

    pub(super) fn settled(&mut self, through: Index) {
        while let Some((index, bytes)) = self.entries.front()
            && *index <= through
        {
            self.bytes -= bytes;
            self.entries.pop_front();
        }
    }

    /// Returns the approximate total size in bytes.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }
}

/// The origin of a read index request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadIndexOrigin {
    /// This node.
    Local(u64),
    /// Another member, with its request id.
    Remote(Member, u64),
}

/// The read index requests that a leader has not answered yet.
#[derive(Debug, Default)]
pub(super) struct ReadIndexQueue {
    /// The reads that arrived before an entry of the leader's term was committed.
    pub(super) early: Vec<ReadIndexOrigin>,
    /// The other reads, each with the round that confirms it and the commit index at its arrival.
    pub(super) waiting: VecDeque<(u64, Index, ReadIndexOrigin)>,
}

impl ReadIndexQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.early.is_empty() && self.waiting.is_empty()
    }
}

/// The state of a leader, which is dropped at the end of its term.
pub(super) struct LeaderState {
    /// The replication progress of all other voters and known members.
    pub(super) progress: BTreeMap<Member, Progress>,
    pub(super) heartbeat_at: Instant,
    /// Whether the group is idle and the leader has suspended its regular heartbeats.
    pub(super) is_quiescent: bool,
    /// The time of the last activity.
    pub(super) active_at: Instant,
    /// Whether a heartbeat must be broadcast in this turn.
    pub(super) is_heartbeat_due: bool,
    /// The number of the latest round of appends. A reply that echoes it was sent after the round
    /// began.
    pub(super) round: u64,
    /// Whether a new round must start in this turn, for reads that arrived after the last one
    /// began.
    pub(super) is_round_due: bool,
    pub(super) reads: ReadIndexQueue,
    pub(super) transfer: Option<LeadershipTransfer>,
    /// The earliest time at which the next transfer may start.
    pub(super) no_transfer_before: Instant,
    /// The durable index at the last check, and the time since which it has not advanced.
    pub(super) durable: (Index, Instant),
    /// The index whose commit is delayed until the learners have replicated it, and the deadline of
    /// that delay. Only used with fewer than three voters.
    pub(super) held: Option<(Index, Instant)>,
    pub(super) since: Instant,
    pub(super) probations: InheritedProbations,
    pub(super) backlog: Backlog,
    /// Whether the voters must be reviewed in this turn.
    pub(super) is_review_due: bool,
    /// The next voter set and a heartbeat round. The leader proposes the set only after a majority
    /// of the set, including all new voters, has replied to that round.
    pub(super) proposal: Option<(BTreeSet<Member>, u64)>,
    /// The first round after this member began to leave as the only voter, or that of the term.
    pub(super) leave_round: u64,
    /// The members to which `Message::Cleared` was sent since the last heartbeat.
    pub(super) notified: BTreeSet<(Member, Intent)>,
    /// The failed voters that an operator wants to remove.
    pub(super) removed: BTreeSet<Member>,
    /// The leaving members that wait for a verification of the leader's stored data.
    pub(super) unverified: BTreeSet<Member>,
    /// The members for which that verification is complete, each with the time at which it expires.
    pub(super) verified: BTreeMap<Member, Instant>,
    pub(super) term: Term,
}

impl LeaderState {
    pub(super) fn new(now: Instant, term: Term) -> Self {
        Self {
            progress: BTreeMap::new(),
            heartbeat_at: now,
            is_quiescent: false,
            active_at: now,
            is_heartbeat_due: true,
            round: 0,
            is_round_due: false,
            reads: ReadIndexQueue::default(),
            transfer: None,
            no_transfer_before: now,
            durable: (Index::ZERO, now),
            held: None,
            since: now,
            probations: InheritedProbations::default(),
            backlog: Backlog::default(),
            is_review_due: true,
            proposal: None,
            leave_round: 1,
            notified: BTreeSet::new(),
            removed: BTreeSet::new(),
            unverified: BTreeSet::new(),
            verified: BTreeMap::new(),
            term,
        }
    }

    /// Starts a round of appends in this turn, and returns its number.
    pub(super) const fn next_round(&mut self) -> u64 {
        self.is_round_due = true;
        self.round + 1
    }

    /// Handles a hello from a member of this generation. Returns whether the member's store was
    /// certainly rolled back, so that it must be distrusted under later leaders too.
    ///
    /// `last` and `commit` are the leader's last index and commit index.
    pub(super) fn joined(
        &mut self,
        now: Instant,
        member: Member,
        last: Index,
        commit: Index,
        run: Run,
        hello: &Hello,
    ) -> bool {
        let recovered = hello.recovered;
        let progress = self
            .progress
            .entry(member)
            .or_insert_with(|| Progress::new(now, last));
        // A restarted member counts as rolled back if its store does not list its previous run, or
        // has fewer entries than the member has acknowledged. Entries that counted towards a quorum
        // may then be lost.
        let mut is_certain = false;
        if progress.run != Some(run) {
            let is_rolled_back = progress
                .run
                .is_some_and(|before| hello.runs.lack(run.boot, before));
            // Missing uncommitted entries do not prove a rollback, because an unknown leader of a
            // later term may have truncated them.
            is_certain = is_rolled_back || recovered < progress.matched.min(commit);
            if is_rolled_back || recovered < progress.matched {
                progress.rolled_back();
            }
            progress.run = Some(run);
        }
        progress.last_contact = now;
        self.is_review_due = true;
        is_certain
    }

    /// Restarts the replication to a member that has [joined](Self::joined) in a new run.
    pub(super) fn reconnected(&mut self, member: Member, last: Index) {
        self.probations.remove(&member);
        if let Some(progress) = self.progress.get_mut(&member) {
            progress.reconnected(last);
        }
    }

    /// Handles the end of a member's bond or incarnation.
    pub(super) fn lost(&mut self, member: Member, last: Index) {
        self.probations.remove(&member);
        if let Some(progress) = self.progress.get_mut(&member) {
            progress.reconnected(last);
            progress.caught_up_since = None;
        }
        self.is_review_due = true;
    }

    /// Records that the store of `member` was rolled back.
    pub(super) fn suspect(&mut self, member: Member) {
        if let Some(progress) = self.progress.get_mut(&member) {
            progress.rolled_back();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settled_entries_leave_the_backlog() {
        let mut backlog = Backlog::default();
        backlog.appended(Index(4), 10);
        backlog.appended(Index(5), 20);
        assert_eq!(backlog.bytes(), 30);
        backlog.settled(Index(3));
        assert_eq!(backlog.bytes(), 30);
        backlog.settled(Index(4));
        assert_eq!(backlog.bytes(), 20);
        backlog.settled(Index(9));
        assert_eq!(backlog.bytes(), 0);
    }
}
