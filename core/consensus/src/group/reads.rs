//! The strong reads of this node: asked of the leader, answered once the state has come far enough.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use smalti_base::time::{Duration, Instant};

use crate::{Index, Member, Output, ReadError, ReadId, Term};

/// Reads that wait, at most.
const WAITING_MAX: usize = 65_536;

/// The node that wants to know, and how it is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Asker {
    /// A caller on this node.
    Caller(ReadId),
    /// The readiness check of this member.
    Readiness,
    /// A leader of another generation, with the number of its request for a summary.
    Other(Member, u64),
}

/// Reads of this node.
#[derive(Debug)]
pub(crate) struct Asking {
    /// The number of the next read. The first is drawn: an answer to an earlier run, which may have given the same
    /// numbers, answers none of this one.
    next: u64,
    /// Those not ended.
    open: BTreeMap<u64, Open>,
    unsent: Vec<u64>,
    ready_at: BTreeSet<(Index, u64)>,
    /// In order: all wait equally long.
    deadlines: VecDeque<(Instant, u64)>,
    /// The member that they were sent to.
    asked: Option<(Member, Term)>,
    retry_at: Option<Instant>,
}

#[derive(Debug)]
struct Open {
    asker: Asker,
    /// What the read must see, once that is known.
    index: Option<Index>,
}

/// Too many reads wait already.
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

    /// Takes a read that waits so long at most. One that a leader of another generation has asked for takes the place of its
    /// last one. Returns the number of the read.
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

    /// The reads that `leader` is to be asked for now, by their numbers.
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
            // What was asked before may be lost with its leader, or on the way.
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

    /// All that the read must see lies at or below `index`.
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

    /// The next read that the state, which has come to `applied`, has all for.
    pub(crate) fn poll_ready(&mut self, applied: Index) -> Option<Asker> {
        let (index, number) = self.ready_at.first().copied()?;
        if index > applied {
            return None;
        }
        self.remove(number)
    }

    /// Fails those that have waited for too long.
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

    /// The indexes of a generation that was left mean nothing in the next.
    pub(crate) fn generation_left(&mut self) {
        self.ready_at.clear();
        for open in self.open.values_mut() {
            open.index = None;
        }
        self.asked = None;
    }

    /// Fails all, for the reason given.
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
