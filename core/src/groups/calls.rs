//! Tracks submitted commands (calls) until their outcomes are known.

use std::collections::VecDeque;
use std::sync::Arc;

use smalti_base::time::{Duration, Instant};
use smalti_consensus::{CallId, Outcome, Version};
use tokio::sync::{Semaphore, oneshot};

/// The outcomes of the calls of one request. Calls that the group did not decide in time have none.
#[derive(Debug, Default)]
pub(super) struct Outcomes(Vec<Known>);

/// The outcome of a run of consecutive calls.
#[derive(Debug)]
struct Known {
    /// The offset of the first call within the request.
    place: usize,
    outcome: Outcome,
}

/// The result of one call: its version and output if it was applied, and otherwise its outcome.
pub(super) type Ended<'a> = Result<(Version, &'a [u8]), Outcome>;

impl Known {
    fn end(&self) -> usize {
        self.place + self.outcome.count()
    }
}

impl Outcomes {
    /// Returns `count` copies of `outcome`.
    pub(super) fn all(count: usize, outcome: &Outcome) -> Self {
        let known = |place| Known {
            place,
            outcome: outcome.clone(),
        };
        Self((0..count).map(known).collect())
    }

    fn in_order(mut self) -> Vec<Known> {
        self.0.sort_by_key(|known| known.place);
        self.0
    }

    /// Passes the result of each of `count` calls to the callback in order, or `None` if undecided.
    pub(super) fn tell(self, count: usize, mut tell: impl FnMut(Option<Ended<'_>>)) {
        let mut told = 0;
        for known in self.in_order() {
            (told..known.place).for_each(|_| tell(None));
            told = known.end();
            match known.outcome {
                Outcome::Applied(version, outputs) => {
                    let outputs = outputs.iter();
                    outputs.for_each(|output| tell(output.map(|it| Ok((version, it)))));
                }
                outcome => tell(Some(Err(outcome))),
            }
        }
        (told..count).for_each(|_| tell(None));
    }
}

/// The pending calls of one group on this node, numbered in order of arrival.
#[derive(Debug)]
pub(super) struct Calls {
    next: u64,
    /// Ordered by the number of the first call. An answered request stays in the queue until all
    /// earlier requests are answered.
    requests: VecDeque<Request>,
    timeout: Duration,
    /// The backpressure budget. A request returns its permits when it is answered.
    budget: Arc<Semaphore>,
    /// The number of requests at the front of `requests` that have timed out.
    given_up: usize,
}

/// Calls that were submitted together, and are answered together.
#[derive(Debug)]
struct Request {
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
    /// `None` once the request is answered.
    reply: Option<oneshot::Sender<Outcomes>>,
}

impl Request {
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
            is_open[known.place..known.end()].fill(false);
        }
        let calls = (self.first..).map(CallId).zip(is_open);
        calls
            .filter_map(|(call, is_open)| is_open.then_some(call))
            .collect()
    }
}

impl Calls {
    /// Creates an empty queue. Calls time out after `timeout`, and are answered without an outcome
    /// after twice that time.
    pub(super) const fn new(timeout: Duration, budget: Arc<Semaphore>) -> Self {
        Self {
            next: 0,
            requests: VecDeque::new(),
            timeout,
            budget,
            given_up: 0,
        }
    }

    /// Adds a request of `count` calls that holds `cost` permits. Returns the id of the first call,
    /// and the other ids are consecutive.
    pub(super) fn open(
        &mut self,
        (now, sent): (Instant, Instant),
        count: usize,
        cost: usize,
        reply: oneshot::Sender<Outcomes>,
    ) -> CallId {
        let first = self.next;
        self.next += count as u64;
        self.requests.push_back(Request {
            first,
            outcomes: Outcomes::default(),
            cost,
            count,
            open: count,
            sent,
            deadline: now + self.timeout,
            reply: Some(reply),
        });
        CallId(first)
    }

    /// Records the outcome of one or more calls of a request, starting at `call`. Has no effect if
    /// the request is already answered. If the calls were applied, returns their send time and
    /// count.
    pub(super) fn ended(&mut self, call: CallId, outcome: Outcome) -> Option<(Instant, u64)> {
        let after = self
            .requests
            .partition_point(|request| request.first <= call.0);
        let request = after
            .checked_sub(1)
            .and_then(|at| self.requests.get_mut(at));
        let request = request.filter(|request| request.reply.is_some())?;
        let is_applied = matches!(outcome, Outcome::Applied(..));
        let sent = request.sent;
        let place = (call.0 - request.first) as usize;
        let known = Known { place, outcome };
        let ended = known.end() - place;
        debug_assert!(ended <= request.open, "a call has only one outcome");
        request.open = request.open.saturating_sub(ended);
        request.outcomes.0.push(known);
        if request.open == 0 {
            request.answer(&self.budget);
        }
        self.forget_answered();
        is_applied.then_some((sent, ended as u64))
    }

    /// Returns the next instant at which [`due`](Self::due) must be called.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        // All requests have the same timeout, so the oldest is due first. The second timeout starts
        // when the first one expires.
        let overdue = self.requests.front().filter(|_| self.given_up > 0);
        let overdue = overdue.map(|request| request.deadline + self.timeout);
        let waiting = self.requests.get(self.given_up);
        let waiting = waiting.map(|request| request.deadline);
        [overdue, waiting].into_iter().flatten().min()
    }

    /// Answers the requests whose second timeout has expired, and returns the calls that time out
    /// now.
    pub(super) fn due(&mut self, now: Instant) -> Vec<CallId> {
        while self.given_up > 0
            && let Some(request) = self.requests.front_mut()
            && request.deadline + self.timeout <= now
        {
            request.answer(&self.budget);
            self.forget_answered();
        }
        let mut calls = Vec::new();
        while let Some(request) = self.requests.get(self.given_up)
            && request.deadline <= now
        {
            self.given_up += 1;
            if request.reply.is_some() {
                calls.extend(request.open_calls());
            }
        }
        calls
    }

    /// Answers all requests, because no more outcomes will arrive.
    pub(super) fn end_all(&mut self) {
        for mut request in std::mem::take(&mut self.requests) {
            request.answer(&self.budget);
        }
        self.given_up = 0;
    }

    fn forget_answered(&mut self) {
        while self
            .requests
            .front()
            .is_some_and(|request| request.reply.is_none())
        {
            self.requests.pop_front();
            self.given_up = self.given_up.saturating_sub(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calls() -> Calls {
        Calls::new(SECOND, Arc::new(Semaphore::new(0)))
    }

    const SECOND: Duration = Duration::from_secs(1);

    fn open(
        calls: &mut Calls,
        at: u64,
        count: usize,
    ) -> (Vec<CallId>, oneshot::Receiver<Outcomes>) {
        let (reply, answer) = oneshot::channel();
        let now = Instant::ZERO + SECOND * at as u32;
        let first = calls.open((now, now), count, count, reply).0;
        ((first..first + count as u64).map(CallId).collect(), answer)
    }

    /// Returns the result of each call, or an empty vector if the request is not answered yet.
    fn told(answer: &mut oneshot::Receiver<Outcomes>, count: usize) -> Vec<Option<Ended<'static>>> {
        let mut told = Vec::new();
        if let Ok(outcomes) = answer.try_recv() {
            outcomes.tell(count, |ended| {
                told.push(ended.map(|ended| {
                    ended.map(|(version, output)| (version, &*output.to_vec().leak()))
                }));
            });
        }
        told
    }

    fn unknown() -> Option<Ended<'static>> {
        Some(Err(Outcome::Unknown))
    }

    fn given_up() -> Option<Ended<'static>> {
        Some(Err(Outcome::GivenUp))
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
            assert_eq!(told(&mut three, 3), []);
            calls.ended(*call, Outcome::Unknown);
        }
        assert_eq!(told(&mut three, 3), [unknown(), unknown(), unknown()]);
        calls.ended(first[0], Outcome::GivenUp);
        calls.ended(first[0], Outcome::Unknown);
        assert_eq!(told(&mut one, 1), [given_up()]);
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
        assert_eq!(calls.due(at(1)), [numbers[1]]);
        assert_eq!(calls.poll_timeout(), Some(at(2)));
        assert_eq!(calls.due(at(2)), later);
        assert_eq!(told(&mut answer, 2), [unknown(), None]);
        calls.ended(numbers[1], Outcome::GivenUp);
        calls.ended(later[0], Outcome::GivenUp);
        assert_eq!(told(&mut other, 1), [given_up()]);
        assert_eq!(calls.poll_timeout(), None);
    }

    #[test]
    fn answered_request_stays_queued_behind_earlier_requests() {
        let mut calls = calls();
        let (first, mut one) = open(&mut calls, 0, 1);
        let (second, mut two) = open(&mut calls, 0, 1);
        calls.ended(second[0], Outcome::Unknown);
        assert_eq!(told(&mut two, 1), [unknown()]);
        assert_eq!(calls.due(at(1)), first);
        calls.ended(first[0], Outcome::GivenUp);
        assert_eq!(told(&mut one, 1), [given_up()]);
        assert_eq!(calls.poll_timeout(), None);
        let (third, _) = open(&mut calls, 2, 1);
        assert_eq!(calls.due(at(3)), third);
    }

    #[test]
    fn end_all_answers_pending_requests() {
        let mut calls = calls();
        let (_, mut answer) = open(&mut calls, 0, 1);
        calls.end_all();
        assert_eq!(told(&mut answer, 1), [None]);
        assert_eq!(calls.poll_timeout(), None);
    }
}
