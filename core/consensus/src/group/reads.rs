//! This node's strong (linearizable) reads, which use Raft's read index protocol.
//!
//! Each read requests a read index from the leader, and completes once that index is applied.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use smalti_base::time::{Duration, Instant};

use crate::{Index, Member, Output, ReadError, ReadId, Term};

/// The maximum number of pending reads.
const WAITING_MAX: usize = 65_536;

/// The originator of a read, which determines how the result is delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Asker {
    /// A caller on this node.
    Caller(ReadId),
    /// The readiness check of this member.
    Readiness,
    /// A leader of another generation, with the number of its request for a summary.
    Other(Member, u64),
}

/// The pending reads of this node.
#[derive(Debug)]
pub(crate) struct Asking {
    /// The number of the next read. The first number is random, so that a delayed response to an
    /// earlier run does not match a read of this run.
    next: u64,
    /// The reads that have neither completed nor failed.
    open: BTreeMap<u64, Open>,
    unsent: Vec<u64>,
    ready_at: BTreeSet<(Index, u64)>,
    /// The deadlines in ascending order. All reads have the same timeout.
    deadlines: VecDeque<(Instant, u64)>,
    /// The leader and the term to which the requests were sent.
    asked: Option<(Member, Term)>,
    retry_at: Option<Instant>,
}

#[derive(Debug)]
struct Open {
    asker: Asker,
    /// The read index, once the leader has returned it.
    index: Option<Index>,
}

/// The error returned if too many reads are pending.
#[derive(Debug)]
pub(crate) struct Full;

impl Asking {
    pub(crate) const fn new(first: u64) -> Self {
        Self {
            next: first,
            open: BTreeMap::new(),
            unsent: Vec::new(),
            ready_at: BTreeSet::new(),
            deadlines: VecDeque::new(),
            asked: None,
            retry_at: None,
        }
    }

    /// Starts a read with the given timeout, and returns its number. A read for another
    /// generation's leader replaces that leader's previous read.
    pub(crate) fn ask(
        &mut self,
        now: Instant,
        asker: Asker,
        patience: Duration,
    ) -> Result<u64, Full> {
        if let Asker::Other(member, _) = asker {
            let of_it = |open: &Open| matches!(open.asker, Asker::Other(of, _) if of == member);
            let before = self.open.iter().find(|(_, open)| of_it(open));
            if let Some(number) = before.map(|(number, _)| *number) {
                self.remove(number);
            }
        }
        if self.open.len() >= WAITING_MAX {
            return Err(Full);
        }
        let number = self.next;
        self.next = number.wrapping_add(1);
        self.open.insert(number, Open { asker, index: None });
        self.unsent.push(number);
        self.deadlines.push_back((now + patience, number));
        Ok(number)
    }

    /// Returns whether the read has neither completed nor failed.
    pub(super) fn is_open(&self, number: u64) -> bool {
        self.open.contains_key(&number)
    }

    /// Ends the read without a result.
    pub(super) fn cancel(&mut self, number: u64) {
        self.remove(number);
    }

    /// Returns the numbers of the reads for which a request must be sent to `leader` now.
    pub(crate) fn outgoing(
        &mut self,
        now: Instant,
        leader: Option<Member>,
        term: Term,
        retry: Duration,
    ) -> Vec<u64> {
        let asked = leader.map(|leader| (leader, term));
        let is_overdue = self.retry_at.is_some_and(|at| at <= now);
        if asked != self.asked || is_overdue {
            // Earlier requests may have been lost in transit or with the previous leader.
            self.asked = asked;
            self.retry_at = None;
            let unanswered = self.open.iter().filter(|(_, open)| open.index.is_none());
            self.unsent = unanswered.map(|(number, _)| *number).collect();
        }
        if leader.is_none() || self.unsent.is_empty() {
            return Vec::new();
        }
        self.retry_at.get_or_insert(now + retry);
        std::mem::take(&mut self.unsent)
    }

    /// Records the read index of a read. Only the first response counts.
    pub(crate) fn answered(&mut self, number: u64, index: Index) {
        if let Some(Open {
            index: known @ None,
            ..
        }) = self.open.get_mut(&number)
        {
            *known = Some(index);
            self.ready_at.insert((index, number));
        }
    }

    /// Removes and returns the next read whose read index is at most `applied`.
    pub(crate) fn poll_ready(&mut self, applied: Index) -> Option<Asker> {
        let (index, number) = self.ready_at.first().copied()?;
        if index > applied {
            return None;
        }
        self.remove(number)
    }

    /// Fails the reads that have timed out.
    pub(crate) fn expire(&mut self, now: Instant, outputs: &mut VecDeque<Output>) {
        while let Some((deadline, number)) = self.deadlines.front().copied() {
            if self.open.contains_key(&number) {
                if deadline > now {
                    return;
                }
                self.fail(number, ReadError::TimedOut, outputs);
            }
            self.deadlines.pop_front();
        }
    }

    /// Discards all read indexes, which are meaningless in the next generation.
    pub(crate) fn generation_left(&mut self) {
        self.ready_at.clear();
        for open in self.open.values_mut() {
            open.index = None;
        }
        self.asked = None;
    }

    /// Fails all pending reads with `error`.
    pub(crate) fn fail_all(&mut self, error: ReadError, outputs: &mut VecDeque<Output>) {
        while let Some((number, _)) = self.open.first_key_value() {
            let number = *number;
            self.fail(number, error, outputs);
        }
        self.unsent.clear();
    }

    fn fail(&mut self, number: u64, error: ReadError, outputs: &mut VecDeque<Output>) {
        if let Some(Asker::Caller(id)) = self.remove(number) {
            outputs.push_back(Output::ReadFailed(id, error));
        }
    }

    fn remove(&mut self, number: u64) -> Option<Asker> {
        let Open { asker, index } = self.open.remove(&number)?;
        if let Some(index) = index {
            self.ready_at.remove(&(index, number));
        }
        Some(asker)
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let deadline = self.deadlines.front().map(|(at, _)| *at);
        [deadline, self.retry_at].into_iter().flatten().min()
    }
}
