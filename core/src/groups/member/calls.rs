//! Tracks submitted commands (calls) until their outcomes are known.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use smalti_base::text::Name;
use smalti_base::time::{Duration, Instant};
use smalti_consensus::driver::{CallId, Outcome, Rejection};
use smalti_consensus::ids::Version;
use tokio::sync::Semaphore;

use crate::buggify::BuggifyPoint;
use crate::runtime::oneshot;

/// The outcomes of the calls of one request. A call that the group did not decide in time has no
/// outcome.
#[derive(Debug, Default)]
pub(in crate::groups) struct Outcomes(Vec<OutcomeRun>);

/// The outcome of a run of consecutive calls.
#[derive(Debug)]
struct OutcomeRun {
    /// The offset of the first call within the request.
    offset: usize,
    outcome: Outcome,
}

/// The result of one call: its version and output if it was applied, and otherwise its outcome.
pub(in crate::groups) type CallResult<'a> = Result<(Version, &'a [u8]), Outcome>;

impl OutcomeRun {
    fn end(&self) -> usize {
        self.offset + self.outcome.count()
    }
}

impl Outcomes {
    /// Returns `count` copies of `outcome`.
    pub(in crate::groups) fn all(count: usize, outcome: &Outcome) -> Self {
        let known = |offset| OutcomeRun {
            offset,
            outcome: outcome.clone(),
        };
        Self((0..count).map(known).collect())
    }

    fn in_order(mut self) -> Vec<OutcomeRun> {
        self.0.sort_by_key(|known| known.offset);
        self.0
    }

    /// Passes the result of each of `count` calls to the callback in order, or `None` if undecided.
    pub(in crate::groups) fn for_each_result(
        self,
        count: usize,
        mut for_each_result: impl FnMut(Option<CallResult<'_>>),
    ) {
        let mut reported = 0;
        for known in self.in_order() {
            (reported..known.offset).for_each(|_| for_each_result(None));
            reported = known.end();
            match known.outcome {
                Outcome::Applied(version, outputs) => {
                    let outputs = outputs.iter();
                    outputs.for_each(|output| for_each_result(output.map(|it| Ok((version, it)))));
                }
                outcome => for_each_result(Some(Err(outcome))),
            }
        }
        (reported..count).for_each(|_| for_each_result(None));
    }
}

/// The pending calls of one group on this node, numbered in order of arrival.
#[derive(Debug)]
pub(in crate::groups) struct PendingCalls {
    group: Name,
    next: u64,
    /// Ordered by the number of the first call. An answered request stays in the queue until all
    /// earlier requests are answered.
    requests: VecDeque<CallRequest>,
    /// The next deadline of each unanswered request, with the number of its first call.
    deadlines: BTreeSet<(Instant, u64)>,
    /// The backpressure budget. A request returns its permits when it is answered.
    budget: Arc<Semaphore>,
}

/// Calls that were submitted together, and are answered together.
#[derive(Debug)]
struct CallRequest {
    operation: &'static str,
    first: u64,
    outcomes: Outcomes,
    /// The number of budget permits that the request holds.
    cost: usize,
    /// The number of calls.
    count: usize,
    /// The number of calls without an outcome.
    open: usize,
    sent: Instant,
    deadline: Instant,
    /// The time for which the request still waits after its deadline, unless it has timed out.
    grace: Option<Duration>,
    /// `None` once the request is answered.
    reply: Option<oneshot::Sender<Outcomes>>,
}

impl CallRequest {
    fn answer(&mut self, budget: &Semaphore) {
        if let Some(reply) = self.reply.take() {
            budget.add_permits(self.cost);
            // The caller may have dropped its future.
            let _ = reply.send(std::mem::take(&mut self.outcomes));
        }
    }

    /// Returns the calls without an outcome.
    fn open_calls(&self) -> Vec<CallId> {
        let mut is_open = vec![true; self.count];
        for known in &self.outcomes.0 {
            is_open[known.offset..known.end()].fill(false);
        }
        let calls = (self.first..).map(CallId).zip(is_open);
        calls
            .filter_map(|(call, is_open)| is_open.then_some(call))
            .collect()
    }
}

impl PendingCalls {
    pub(in crate::groups) const fn new(group: Name, budget: Arc<Semaphore>) -> Self {
        Self {
            group,
            next: 0,
            requests: VecDeque::new(),
            deadlines: BTreeSet::new(),
            budget,
        }
    }

    /// Adds a request of `count` calls that holds `cost` permits. Returns the id of the first call,
    /// and the other ids are consecutive. The calls time out `timeout` after they were `sent`,
    /// and are answered without an outcome after twice that time.
    pub(in crate::groups) fn open(
        &mut self,
        operation: &'static str,
        sent: Instant,
        timeout: Duration,
        count: usize,
        cost: usize,
        reply: oneshot::Sender<Outcomes>,
    ) -> CallId {
        let first = self.next;
        self.next += count as u64;
        self.deadlines.insert((sent + timeout, first));
        self.requests.push_back(CallRequest {
            operation,
            first,
            outcomes: Outcomes::default(),
            cost,
            count,
            open: count,
            sent,
            deadline: sent + timeout,
            grace: Some(timeout),
            reply: Some(reply),
        });
        CallId(first)
    }

    /// Records the outcome of one or more consecutive calls of a request, starting at `call`. Has
    /// no effect if the request is already answered. If the calls were applied, returns the time at
    /// which they were sent and their number.
    pub(in crate::groups) fn ended(
        &mut self,
        call: CallId,
        outcome: Outcome,
    ) -> Option<(Instant, u64)> {
        let after = self
            .requests
            .partition_point(|request| request.first <= call.0);
        let request = after
            .checked_sub(1)
            .and_then(|at| self.requests.get_mut(at));
        let request = request.filter(|request| request.reply.is_some())?;
        let is_applied = matches!(outcome, Outcome::Applied(..));
        let sent = request.sent;
        let offset = (call.0 - request.first) as usize;
        let known = OutcomeRun { offset, outcome };
        let ended = known.end() - offset;
        debug_assert!(ended <= request.open, "a call has only one outcome");
        request.open = request.open.saturating_sub(ended);
        request.outcomes.0.push(known);
        if request.open == 0 {
            if is_applied && BuggifyPoint::UnknownApplied.fires_for(&self.group, request.operation)
            {
                request.outcomes = Outcomes::default();
            }
            request.answer(&self.budget);
            self.deadlines.remove(&(request.deadline, request.first));
        }
        self.pop_answered();
        is_applied.then_some((sent, ended as u64))
    }

    /// Returns the next instant at which [`handle_timeout`](Self::handle_timeout) must be called.
    pub(in crate::groups) fn poll_timeout(&self) -> Option<Instant> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    /// Returns the calls that time out now. Also answers the requests that have been pending for
    /// twice the timeout.
    pub(in crate::groups) fn handle_timeout(&mut self, now: Instant) -> Vec<CallId> {
        let mut calls = Vec::new();
        while let Some(&(at, first)) = self.deadlines.first().filter(|(at, _)| *at <= now) {
            self.deadlines.pop_first();
            let index = self.requests.partition_point(|it| it.first <= first) - 1;
            let request = &mut self.requests[index];
            match request.grace.take() {
                Some(grace) => {
                    calls.extend(request.open_calls());
                    request.deadline = at + grace;
                    self.deadlines.insert((request.deadline, first));
                }
                None => request.answer(&self.budget),
            }
        }
        self.pop_answered();
        calls
    }

    /// Answers all requests, because no more outcomes will arrive.
    pub(in crate::groups) fn end_all(&mut self) {
        for mut request in std::mem::take(&mut self.requests) {
            request.answer(&self.budget);
        }
        self.deadlines.clear();
    }

    fn pop_answered(&mut self) {
        while self
            .requests
            .front()
            .is_some_and(|request| request.reply.is_none())
        {
            self.requests.pop_front();
        }
    }
}

/// Returns the outcome with which a simulation fails `count` commands instead of submitting them.
pub(in crate::groups) fn injected_failure(
    group: &str,
    operation: &'static str,
    count: usize,
) -> Option<Outcome> {
    if BuggifyPoint::Busy.fires_for(group, operation) {
        return Some(Outcome::Rejected(Rejection::Busy { waiting: count }));
    }
    BuggifyPoint::UnknownDropped
        .fires_for(group, operation)
        .then_some(Outcome::Unknown)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calls() -> PendingCalls {
        PendingCalls::new("group".into(), Arc::new(Semaphore::new(0)))
    }

    const SECOND: Duration = Duration::from_secs(1);

    fn open(
        calls: &mut PendingCalls,
        at: u64,
        count: usize,
    ) -> (Vec<CallId>, oneshot::ReplyReceiver<Outcomes>) {
        let (reply, answer) = oneshot::channel();
        let now = Instant::ZERO + SECOND * at as u32;
        let first = calls.open("execute", now, SECOND, count, count, reply).0;
        ((first..first + count as u64).map(CallId).collect(), answer)
    }

    /// Returns the result of each call, or an empty vector if the request is not answered yet.
    fn reported(
        answer: &mut oneshot::ReplyReceiver<Outcomes>,
        count: usize,
    ) -> Vec<Option<CallResult<'static>>> {
        let mut reported = Vec::new();
        if let Some(Ok(outcomes)) = futures_util::FutureExt::now_or_never(answer) {
            outcomes.for_each_result(count, |ended| {
                reported.push(ended.map(|ended| {
                    ended.map(|(version, output)| (version, &*output.to_vec().leak()))
                }));
            });
        }
        reported
    }

    fn unknown() -> Option<CallResult<'static>> {
        Some(Err(Outcome::Unknown))
    }

    fn timed_out() -> Option<CallResult<'static>> {
        Some(Err(Outcome::Cancelled))
    }

    fn at(seconds: u32) -> Instant {
        Instant::ZERO + SECOND * seconds
    }

    #[test]
    fn a_request_is_answered_once_all_of_its_calls_have_ended() {
        let mut calls = calls();
        let (first, mut one) = open(&mut calls, 0, 1);
        let (second, mut three) = open(&mut calls, 0, 3);
        for call in second.iter().rev() {
            assert_eq!(reported(&mut three, 3), []);
            calls.ended(*call, Outcome::Unknown);
        }
        assert_eq!(reported(&mut three, 3), [unknown(), unknown(), unknown()]);
        calls.ended(first[0], Outcome::Cancelled);
        calls.ended(first[0], Outcome::Unknown);
        assert_eq!(reported(&mut one, 1), [timed_out()]);
        assert_eq!(calls.poll_timeout(), None);
        assert_eq!(calls.budget.available_permits(), 4);
    }

    #[test]
    fn call_times_out_and_is_then_answered_without_an_outcome() {
        let mut calls = calls();
        let (numbers, mut answer) = open(&mut calls, 0, 2);
        let (later, mut other) = open(&mut calls, 1, 1);
        calls.ended(numbers[0], Outcome::Unknown);
        assert_eq!(calls.poll_timeout(), Some(at(1)));
        assert_eq!(calls.handle_timeout(at(1)), [numbers[1]]);
        assert_eq!(calls.poll_timeout(), Some(at(2)));
        assert_eq!(calls.handle_timeout(at(2)), later);
        assert_eq!(reported(&mut answer, 2), [unknown(), None]);
        calls.ended(numbers[1], Outcome::Cancelled);
        calls.ended(later[0], Outcome::Cancelled);
        assert_eq!(reported(&mut other, 1), [timed_out()]);
        assert_eq!(calls.poll_timeout(), None);
    }

    #[test]
    fn answered_request_stays_queued_behind_earlier_requests() {
        let mut calls = calls();
        let (first, mut one) = open(&mut calls, 0, 1);
        let (second, mut two) = open(&mut calls, 0, 1);
        calls.ended(second[0], Outcome::Unknown);
        assert_eq!(reported(&mut two, 1), [unknown()]);
        assert_eq!(calls.handle_timeout(at(1)), first);
        calls.ended(first[0], Outcome::Cancelled);
        assert_eq!(reported(&mut one, 1), [timed_out()]);
        assert_eq!(calls.poll_timeout(), None);
        let (third, _) = open(&mut calls, 2, 1);
        assert_eq!(calls.handle_timeout(at(3)), third);
    }

    #[test]
    fn end_all_answers_pending_requests() {
        let mut calls = calls();
        let (_, mut answer) = open(&mut calls, 0, 1);
        calls.end_all();
        assert_eq!(reported(&mut answer, 1), [None]);
        assert_eq!(calls.poll_timeout(), None);
    }

    #[test]
    fn a_later_request_with_a_shorter_timeout_times_out_first() {
        let mut calls = calls();
        let now = Instant::ZERO;
        let slow = calls.open("execute", now, 10 * SECOND, 1, 1, oneshot::channel().0);
        let (fast, _answer) = open(&mut calls, 0, 1);
        assert_eq!(calls.handle_timeout(now + SECOND), fast);
        assert_eq!(calls.handle_timeout(now + 2 * SECOND), []);
        assert_eq!(calls.budget.available_permits(), 1);
        assert_eq!(calls.handle_timeout(now + 10 * SECOND), [slow]);
    }
}
