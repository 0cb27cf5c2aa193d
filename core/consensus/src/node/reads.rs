//! This node's strong (linearizable) reads, which use Raft's read index protocol.
//!
//! A read obtains a read index from the leader, and completes once that index is applied. A request
//! covers all reads that have started before it, so the traffic does not grow with their number.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use crate::driver::{Output, ReadError, ReadId};
use crate::ids::{Index, Member, Term};

/// The maximum number of pending reads.
const PENDING_MAX: usize = 65_536;

/// The originator of a read, which determines how the result is delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadOrigin {
    /// A caller on this node.
    Caller(ReadId),
    /// The readiness check of this member.
    Readiness,
    /// A leader of another generation, with the number of its request for a summary.
    OtherGeneration(Member, u64),
}

/// The pending reads of this node.
#[derive(Debug)]
pub(crate) struct PendingReads {
    /// The number of the next read. The first number is random, so that a delayed response to an
    /// earlier run does not match a read of this run.
    next: u64,
    /// The reads that have neither completed nor failed.
    pending: BTreeMap<u64, PendingRead>,
    /// The number of the first read without a read index.
    unconfirmed: u64,
    /// Whether no request to the current leader covers the newest read.
    is_request_due: bool,
    ready_at: BTreeSet<(Index, u64)>,
    /// The deadlines of the confirmations in ascending order. All reads have the same timeout.
    deadlines: VecDeque<(Instant, u64)>,
    /// The final deadlines of the confirmed reads that have outlasted that timeout.
    lagging: BTreeSet<(Instant, u64)>,
    /// The leader and the term to which the requests were sent.
    sent_to: Option<(Member, Term)>,
    retry_at: Option<Instant>,
    /// The number of retries since the leader has changed or has confirmed a read in time.
    retries: u32,
}

#[derive(Debug)]
struct PendingRead {
    origin: ReadOrigin,
    /// The read index, once the leader has returned it.
    index: Option<Index>,
    /// The time until which the read waits for the replica if it has been confirmed.
    waits_until: Instant,
}

/// The error returned if too many reads are pending.
#[derive(Debug)]
pub(crate) struct TooManyReads;

impl PendingReads {
    pub(crate) const fn new(first: u64) -> Self {
        // The numbers must not wrap around.
        let first = first & (u64::MAX >> 1);
        Self {
            next: first,
            pending: BTreeMap::new(),
            unconfirmed: first,
            is_request_due: false,
            ready_at: BTreeSet::new(),
            deadlines: VecDeque::new(),
            lagging: BTreeSet::new(),
            sent_to: None,
            retry_at: None,
            retries: 0,
        }
    }

    /// Starts a read with the given timeout, and returns its number. A read for another
    /// generation's leader replaces that leader's previous read.
    pub(crate) fn start(
        &mut self,
        now: Instant,
        origin: ReadOrigin,
        timeout: Duration,
    ) -> Result<u64, TooManyReads> {
        if let ReadOrigin::OtherGeneration(member, _) = origin {
            let is_same_origin = |pending: &PendingRead| matches!(pending.origin, ReadOrigin::OtherGeneration(of, _) if of == member);
            let before = self
                .pending
                .iter()
                .find(|(_, pending)| is_same_origin(pending));
            if let Some(number) = before.map(|(number, _)| *number) {
                self.remove(number);
            }
        }
        if self.pending.len() >= PENDING_MAX {
            return Err(TooManyReads);
        }
        let number = self.next;
        self.next += 1;
        self.pending.insert(
            number,
            PendingRead {
                origin,
                index: None,
                waits_until: now,
            },
        );
        self.is_request_due = true;
        self.deadlines.push_back((now + timeout, number));
        Ok(number)
    }

    /// Lets a read wait for the replica until `deadline`, if it is confirmed in time.
    pub(crate) fn wait_for_replica(&mut self, number: u64, deadline: Instant) {
        if let Some(read) = self.pending.get_mut(&number) {
            read.waits_until = deadline;
        }
    }

    /// Returns whether the read has neither completed nor failed.
    pub(super) fn is_pending(&self, number: u64) -> bool {
        self.pending.contains_key(&number)
    }

    /// Ends the read without a result.
    pub(super) fn cancel(&mut self, number: u64) {
        self.remove(number);
    }

    /// Returns the number of the newest read if a request must be sent to `leader` now.
    pub(crate) fn outgoing(
        &mut self,
        now: Instant,
        leader: Option<Member>,
        term: Term,
        retry: Duration,
    ) -> Option<u64> {
        let sent_to = leader.map(|leader| (leader, term));
        let is_overdue = self.retry_at.is_some_and(|at| at <= now);
        if sent_to != self.sent_to || is_overdue {
            // Earlier requests may have been lost in transit or with the previous leader.
            if sent_to != self.sent_to {
                self.retries = 0;
            }
            self.sent_to = sent_to;
            self.retry_at = None;
            self.is_request_due = true;
        }
        if leader.is_none() || !std::mem::take(&mut self.is_request_due) {
            return None;
        }
        let (newest, _) = self.pending.range(self.unconfirmed..).next_back()?;
        // Liveness: each request costs a round of messages. Without a backoff, the retries would
        // keep a slow link saturated, so that no read is ever confirmed in time.
        self.retries += u32::from(is_overdue);
        self.retry_at = Some(now + retry.saturating_mul(2_u32.saturating_pow(self.retries)));
        Some(*newest)
    }

    /// Records the read index of the reads up to `number`. Only the first response counts.
    pub(crate) fn set_read_index(&mut self, number: u64, index: Index) {
        if !(self.unconfirmed..self.next).contains(&number) {
            return;
        }
        // Safety: a later read may have started after a write that this index does not cover.
        let end = if mutant!(LaterReadConfirmed) {
            self.next
        } else {
            number + 1
        };
        for (number, read) in self.pending.range_mut(self.unconfirmed..end) {
            self.retries = 0;
            read.index = Some(index);
            self.ready_at.insert((index, *number));
        }
        self.unconfirmed = end;
    }

    /// Removes and returns the next read whose read index is at most `applied`.
    pub(crate) fn poll_ready(&mut self, applied: Index) -> Option<ReadOrigin> {
        let (index, number) = self.ready_at.first().copied()?;
        if index > applied {
            return None;
        }
        self.remove(number)
    }

    /// Fails the reads that have timed out.
    pub(crate) fn expire(&mut self, now: Instant, outputs: &mut VecDeque<Output>) {
        while let Some((deadline, number)) = self.deadlines.front().copied() {
            match self.pending.get(&number) {
                Some(_) if deadline > now => break,
                // Liveness: a new read would get a higher index, so a member that lags by more than
                // the timeout would never become ready.
                Some(read) if read.index.is_some() && read.origin == ReadOrigin::Readiness => {}
                Some(read) if read.index.is_some() => {
                    self.lagging.insert((read.waits_until, number));
                }
                Some(_) => self.fail(number, ReadError::TimedOut, outputs),
                None => {}
            }
            self.deadlines.pop_front();
        }
        while let Some(&(deadline, number)) = self.lagging.first()
            && deadline <= now
        {
            self.fail(number, ReadError::Lagging, outputs);
        }
    }

    /// Discards all read indexes, which are meaningless in the next generation.
    pub(crate) fn forget_read_indexes(&mut self) {
        self.ready_at.clear();
        for pending in self.pending.values_mut() {
            pending.index = None;
        }
        self.unconfirmed = self.pending.keys().next().copied().unwrap_or(self.next);
        self.sent_to = None;
    }

    /// Fails all pending reads with `error`.
    pub(crate) fn fail_all(&mut self, error: ReadError, outputs: &mut VecDeque<Output>) {
        while let Some((number, _)) = self.pending.first_key_value() {
            let number = *number;
            self.fail(number, error, outputs);
        }
    }

    fn fail(&mut self, number: u64, error: ReadError, outputs: &mut VecDeque<Output>) {
        if let Some(ReadOrigin::Caller(id)) = self.remove(number) {
            outputs.push_back(Output::ReadFailed(id, error));
        }
    }

    fn remove(&mut self, number: u64) -> Option<ReadOrigin> {
        let PendingRead {
            origin,
            index,
            waits_until,
        } = self.pending.remove(&number)?;
        self.lagging.remove(&(waits_until, number));
        if let Some(index) = index {
            self.ready_at.remove(&(index, number));
        }
        Some(origin)
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let deadline = self.deadlines.front().map(|(at, _)| *at);
        let lagging = self.lagging.first().map(|(at, _)| *at);
        [deadline, lagging, self.retry_at]
            .into_iter()
            .flatten()
            .min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_request_covers_the_earlier_reads() {
        let retry = Duration::from_secs(1);
        let leader = Some(crate::replica::testing::owner(1).member);
        let mut reads = PendingReads::new(10);
        let start = |reads: &mut PendingReads| {
            reads
                .start(Instant::ZERO, ReadOrigin::Readiness, 2 * retry)
                .unwrap();
        };
        start(&mut reads);
        start(&mut reads);
        assert_eq!(
            reads.outgoing(Instant::ZERO, leader, Term(1), retry),
            Some(11)
        );
        assert_eq!(reads.outgoing(Instant::ZERO, leader, Term(1), retry), None);
        assert_eq!(
            reads.outgoing(Instant::ZERO + retry, leader, Term(1), retry),
            Some(11)
        );
        start(&mut reads);
        // Only an earlier run can have sent the first two numbers.
        for number in [9, 13, 11] {
            reads.set_read_index(number, Index(5));
        }
        let ready = std::iter::from_fn(|| reads.poll_ready(Index(5)));
        assert_eq!(ready.count(), 2, "a later read was confirmed");
    }

    #[test]
    fn retries_back_off_until_a_read_is_confirmed() {
        let second = Duration::from_secs(1);
        let leader = Some(crate::replica::testing::owner(1).member);
        let mut reads = PendingReads::new(0);
        for start in [Instant::ZERO, Instant::ZERO + 10 * second] {
            let number = reads
                .start(start, ReadOrigin::Readiness, 10 * second)
                .unwrap();
            let is_sent = |at: &u32| {
                reads
                    .outgoing(start + second * *at, leader, Term(1), second)
                    .is_some()
            };
            assert_eq!(Vec::from_iter((0..10).filter(is_sent)), [0, 1, 3, 7]);
            reads.set_read_index(number, Index(1));
        }
    }

    #[cfg(feature = "testing")]
    #[test]
    #[should_panic(expected = "a later read was confirmed")]
    fn the_confirmation_of_a_later_read_is_detected() {
        use smalti_base::Mutant;
        Mutant::enable_on_thread(Some(Mutant::LaterReadConfirmed));
        one_request_covers_the_earlier_reads();
    }

    #[test]
    fn only_a_confirmed_read_outlasts_the_query_timeout() {
        let at = |seconds| Instant::ZERO + Duration::from_secs(seconds);
        let mut reads = PendingReads::new(0);
        for (number, deadline) in (0..).zip([10, 0, 30, 30]) {
            let origin = ReadOrigin::Caller(ReadId(number));
            reads.start(at(0), origin, Duration::from_secs(2)).unwrap();
            reads.wait_for_replica(number, at(deadline));
        }
        reads.set_read_index(2, Index(5));
        let expire = |reads: &mut PendingReads, seconds| {
            let mut outputs = VecDeque::new();
            reads.expire(at(seconds), &mut outputs);
            Vec::from_iter(outputs.into_iter().map(|output| match output {
                Output::ReadFailed(id, error) => (id.0, error),
                _ => panic!("an unexpected output"),
            }))
        };
        assert_eq!(
            expire(&mut reads, 2),
            [(3, ReadError::TimedOut), (1, ReadError::Lagging)]
        );
        assert_eq!(reads.poll_timeout(), Some(at(10)));
        assert_eq!(expire(&mut reads, 29), [(0, ReadError::Lagging)]);
        assert_eq!(
            reads.poll_ready(Index(5)),
            Some(ReadOrigin::Caller(ReadId(2)))
        );
        assert_eq!(reads.poll_timeout(), None);
    }
}
