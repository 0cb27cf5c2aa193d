//! What a leader keeps while it leads.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use smalti_base::time::Instant;

use super::progress::Progress;
use crate::{Index, Intent, Member, Run, Runs, Term};

/// A handover of leadership.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Transfer {
    pub(crate) target: Member,
    /// Given up here: the leader goes on.
    pub(crate) until: Instant,
    /// The target was told to stand for election.
    pub(crate) is_told: bool,
}

/// The entries that a leader has appended and that are not both committed and on its disk, by their bytes.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    entries: VecDeque<(Index, usize)>,
    bytes: usize,
}

impl Backlog {
    pub(crate) fn appended(&mut self, index: Index, bytes: usize) {
        self.entries.push_back((index, bytes));
        self.bytes += bytes;
    }

    pub(crate) fn settled(&mut self, through: Index) {
        while let Some((index, bytes)) = self.entries.front()
            && *index <= through
        {
            self.bytes -= bytes;
            self.entries.pop_front();
        }
    }

    /// The bytes of all of them, about.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }
}

/// The node that wants to know, and how it is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reader {
    /// This node.
    Local(u64),
    /// Another member, by the number that it gave.
    Remote(Member, u64),
    /// One that may only read, as it has not proved more.
    Unproved(Member, u64),
}

/// Reads that a leader has not answered yet.
#[derive(Debug, Default)]
pub(crate) struct Reads {
    /// They came before an entry of the leader's term was committed.
    pub(super) early: Vec<Reader>,
    /// Each with the commit index when it came, and the round that has to be confirmed.
    pub(super) waiting: VecDeque<(u64, Index, Reader)>,
    /// How many of them are of members that may only read.
    pub(super) of_readers: usize,
}

impl Reads {
    pub(crate) fn is_empty(&self) -> bool {
        self.early.is_empty() && self.waiting.is_empty()
    }
}

/// The state of a leader. Gone with the term.
pub(crate) struct Leading {
    /// All other members that are known, and all voters.
    pub(crate) progress: BTreeMap<Member, Progress>,
    pub(crate) heartbeat_at: Instant,
    /// It leaves out heartbeats, because nothing happens.
    pub(crate) is_asleep: bool,
    /// The round in which it was awake again after it had slept.
    pub(crate) awake_in: u64,
    /// When something happened last.
    pub(crate) busy_at: Instant,
    /// All are to hear from the leader in this turn.
    pub(crate) is_heartbeat_due: bool,
    /// Numbers the appends: the echo of a round shows that it was answered after the round began.
    pub(crate) round: u64,
    /// A round is to begin in this turn, for reads that came since the last one began.
    pub(crate) is_round_due: bool,
    pub(crate) reads: Reads,
    pub(crate) transfer: Option<Transfer>,
    /// The last rules that it has appended.
    pub(crate) ruled_at: Index,
    /// None is begun before this instant.
    pub(crate) no_transfer_before: Instant,
    /// How far its log was durable at the last look, and since when.
    pub(crate) durable: (Index, Instant),
    /// With fewer than three voters: the index that waits for learners, and until when it does.
    pub(crate) held: Option<(Index, Instant)>,
    pub(crate) since: Instant,
    /// What is not committed, or not durable, of what it has appended.
    pub(crate) backlog: Backlog,
    /// The voters must be reviewed in this turn.
    pub(crate) is_review_due: bool,
    /// The target voters that the leader is about to propose, and the round that confirms them.
    pub(crate) proposal: Option<(BTreeSet<Member>, u64)>,
    /// The members that were cleared since the last heartbeat.
    pub(crate) notified: BTreeSet<(Member, Intent)>,
    /// The failed voters that an operator wants to remove.
    pub(crate) removed: BTreeSet<Member>,
    pub(crate) term: Term,
}

impl Leading {
    pub(crate) fn new(now: Instant, term: Term) -> Self {
        Self {
            progress: BTreeMap::new(),
            heartbeat_at: now,
            is_asleep: false,
            awake_in: 0,
            busy_at: now,
            is_heartbeat_due: true,
            round: 0,
            is_round_due: false,
            reads: Reads::default(),
            transfer: None,
            ruled_at: Index::ZERO,
            no_transfer_before: now,
            durable: (Index::ZERO, now),
            held: None,
            since: now,
            backlog: Backlog::default(),
            is_review_due: true,
            proposal: None,
            notified: BTreeSet::new(),
            removed: BTreeSet::new(),
            term,
        }
    }

    /// Starts a round of appends in this turn, and returns its number.
    pub(crate) const fn next_round(&mut self) -> u64 {
        self.is_round_due = true;
        self.round + 1
    }

    /// A member of our generation has said who it is; our log ends at `last`. `recovered`: how far its
    /// log went when its `run` began. Whether it is certain that its store was rolled back, for other leaders too.
    pub(crate) fn joined(
        &mut self,
        now: Instant,
        member: Member,
        last: Index,
        is_new: bool,
        (run, runs): (Run, &Runs),
        (recovered, commit): (Index, Index),
    ) -> bool {
        let progress = self
            .progress
            .entry(member)
            .or_insert_with(|| Progress::new(now, last));
        // One that restarts with less than it had acknowledged, or from before its last start, was rolled back,
        // and what was counted on it may be gone.
        let mut is_certain = false;
        if progress.run != Some(run) {
            let is_rolled_back = progress
                .run
                .is_some_and(|before| runs.lack(run.boot, before));
            // What was not committed a leader of a later term may have had it drop, of whom we have not heard yet.
            is_certain = is_rolled_back || recovered < progress.matched.min(commit);
            if is_rolled_back || recovered < progress.matched {
                progress.rolled_back();
            }
            progress.run = Some(run);
        }
        if is_new {
            progress.reconnected(last);
        }
        progress.heard_at = now;
        self.is_review_due = true;
        is_certain
    }

    /// The bond with a member is gone, or its incarnation is over.
    pub(crate) fn lost(&mut self, member: Member, last: Index) {
        if let Some(progress) = self.progress.get_mut(&member) {
            progress.reconnected(last);
            progress.kept_up_since = None;
        }
        self.is_review_due = true;
    }

    /// The store of a member was rolled back.
    pub(crate) fn suspect(&mut self, member: Member) {
        if let Some(progress) = self.progress.get_mut(&member) {
            progress.rolled_back();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_committed_is_no_backlog() {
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
