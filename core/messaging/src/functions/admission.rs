//! The state machine that admits, queues and times out the calls of one handler.
//!
//! ```text
//!  admit --> Arriving --> Queued --> Running --> Abandoned
//!               |           |           |           |
//!            Expired     Refused     Expired     Expired
//! ```

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::time::{Duration, Instant};

use super::{Call, CallRefusal, PAYLOAD_LEN_MAX, metadata_len};

/// The maximum total size in bytes of the requests that a handler holds.
const REQUESTS_LEN_MAX: usize = 64 << 20;
/// The size that each call has in addition to its request.
const OVERHEAD: usize = 1 << 10;
/// The maximum duration of a call, regardless of the caller's timeout.
const CALL_TIME_MAX: Duration = Duration::from_secs(24 * 3_600);
/// The time before its deadline at which a call leaves the queue, in addition to two round trips.
const REFUSAL_MARGIN: Duration = Duration::from_millis(50);

/// Returns the time for a request or a last reply of `len` bytes, at 256 KiB per second.
///
/// Liveness: without this limit, one slow caller could occupy all capacity.
const fn transfer_timeout(len: usize) -> Duration {
    Duration::from_secs(10 + (len >> 18) as u64)
}

/// The limits of a handler.
#[derive(Clone, Copy, Debug)]
pub struct HandlerLimits {
    /// The maximum number of running calls. Zero counts as one.
    pub max_concurrent: usize,
    /// The maximum number of further calls.
    pub max_waiting: usize,
    /// Whether a function continues after its deadline.
    pub runs_to_completion: bool,
}

impl Default for HandlerLimits {
    fn default() -> Self {
        Self {
            max_concurrent: 256,
            max_waiting: 1_024,
            runs_to_completion: false,
        }
    }
}

/// Identifies a call among those of one handler, in the order of their admission.
pub type AdmissionId = u64;

/// The state of an admitted call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallState {
    /// The request is being read.
    Arriving,
    /// The call waits for a slot.
    Queued,
    /// The call has a slot.
    Running,
    /// The deadline has passed, so the function continues without sending replies.
    Abandoned,
    /// The function must not start.
    Refused(CallRefusal),
    /// The call must end.
    Expired,
}

#[derive(Debug)]
struct AdmittedCall {
    state: CallState,
    len: usize,
    may_wait: bool,
    has_slot: bool,
    deadline: Instant,
    /// The time before the deadline at which the call leaves the queue, without round trips.
    margin: Duration,
    /// The end of the current state.
    timeout: Instant,
}

/// The calls of one handler. After each input, the driver must [wake](Self::take_changed) calls.
#[derive(Debug, Default)]
pub struct Admission {
    limits: HandlerLimits,
    next_id: AdmissionId,
    calls: BTreeMap<AdmissionId, AdmittedCall>,
    queue: BTreeSet<AdmissionId>,
    timeouts: BTreeSet<(Instant, AdmissionId)>,
    running: usize,
    /// The total size of the calls.
    len: usize,
    is_closed: bool,
    changed: Vec<AdmissionId>,
}

impl Admission {
    /// Creates the state of a handler without calls.
    #[must_use]
    pub fn new(mut limits: HandlerLimits) -> Self {
        limits.max_concurrent = limits.max_concurrent.max(1);
        Self {
            limits,
            ..Self::default()
        }
    }

    fn is_full(&self) -> bool {
        self.running >= self.limits.max_concurrent
    }

    /// Admits a call whose header was received at `arrived`, and returns its id and its deadline.
    /// The call uses capacity until it is [removed](Self::remove).
    ///
    /// # Errors
    /// Refuses the call if the handler is closed or has no capacity.
    pub fn admit(
        &mut self,
        arrived: Instant,
        call: &Call,
    ) -> Result<(AdmissionId, Instant), CallRefusal> {
        let request_len = (call.len as usize).min(PAYLOAD_LEN_MAX);
        let len = OVERHEAD + request_len + metadata_len(&call.metadata);
        let capacity = (self.limits.max_concurrent).saturating_add(self.limits.max_waiting);
        if self.is_closed {
            return Err(CallRefusal::UnknownFunction);
        }
        if (self.is_full() && !call.may_wait)
            || self.calls.len() >= capacity
            || self.len + len > REQUESTS_LEN_MAX
        {
            return Err(CallRefusal::Busy);
        }
        let (id, deadline) = (self.next_id, arrived + call.left.min(CALL_TIME_MAX));
        let admitted = AdmittedCall {
            state: CallState::Arriving,
            len,
            may_wait: call.may_wait,
            has_slot: false,
            deadline,
            margin: (call.left / 10).min(REFUSAL_MARGIN),
            timeout: deadline.min(arrived + transfer_timeout(request_len)),
        };
        self.timeouts.insert((admitted.timeout, id));
        self.calls.insert(id, admitted);
        (self.next_id, self.len) = (id + 1, self.len + len);
        Ok((id, deadline))
    }

    /// Starts or queues a call whose request has arrived. `rtt` returns the round-trip time to its
    /// caller.
    pub fn enqueue(&mut self, id: AdmissionId, rtt: impl FnOnce() -> Duration) {
        let Some(call) = (self.calls.get(&id)).filter(|it| it.state == CallState::Arriving) else {
            return;
        };
        if self.is_closed {
            self.end(id, CallState::Refused(CallRefusal::UnknownFunction));
        } else if !self.is_full() {
            self.start(id);
        } else if call.may_wait {
            // The caller knows that the call has not run only if it receives the refusal in time.
            self.set(
                id,
                CallState::Queued,
                call.deadline - call.margin - 2 * rtt(),
            );
        } else {
            self.end(id, CallState::Refused(CallRefusal::Busy));
        }
    }

    /// Records that a running call has begun to send its last reply, which has `len` bytes.
    pub fn begin_reply(&mut self, now: Instant, id: AdmissionId, len: usize) {
        if let Some(call) = self
            .calls
            .get(&id)
            .filter(|it| it.state == CallState::Running)
        {
            self.set(
                id,
                CallState::Running,
                call.timeout.min(now + transfer_timeout(len)),
            );
        }
    }

    /// Releases the capacity of a call that has ended.
    pub fn remove(&mut self, now: Instant, id: AdmissionId) {
        let Some(call) = self.calls.remove(&id) else {
            return;
        };
        self.timeouts.remove(&(call.timeout, id));
        self.queue.remove(&id);
        self.len -= call.len;
        self.running -= usize::from(call.has_slot);
        self.expire(now);
        if !self.is_full()
            && let Some(&next) = self.queue.first()
        {
            self.start(next);
        }
    }

    /// Refuses all calls that have not started, so that their callers try another handler.
    pub fn close(&mut self) {
        self.is_closed = true;
        while let Some(&id) = self.queue.first() {
            self.end(id, CallState::Refused(CallRefusal::UnknownFunction));
        }
    }

    /// Ends the states that have timed out.
    pub fn expire(&mut self, now: Instant) {
        while let Some(&(timeout, id)) = self.timeouts.first()
            && timeout <= now
        {
            match self.state(id) {
                CallState::Queued => self.end(id, CallState::Refused(CallRefusal::QueueTimeout)),
                CallState::Running if self.limits.runs_to_completion => {
                    self.set(id, CallState::Abandoned, now + CALL_TIME_MAX);
                }
                _ => self.end(id, CallState::Expired),
            }
        }
    }

    /// Returns the next time at which [`expire`](Self::expire) must be called.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.timeouts.first().map(|(timeout, _)| *timeout)
    }

    /// Returns the state of a call.
    #[must_use]
    pub fn state(&self, id: AdmissionId) -> &CallState {
        self.calls
            .get(&id)
            .map_or(&CallState::Expired, |call| &call.state)
    }

    /// Returns the calls whose state has changed.
    pub fn take_changed(&mut self) -> impl Iterator<Item = AdmissionId> {
        self.changed.drain(..)
    }

    fn start(&mut self, id: AdmissionId) {
        if let Some(call) = self.calls.get_mut(&id) {
            (call.has_slot, self.running) = (true, self.running + 1);
            let deadline = call.deadline;
            self.set(id, CallState::Running, deadline);
        }
    }

    fn end(&mut self, id: AdmissionId, state: CallState) {
        self.set(id, state, Instant::FAR_FUTURE);
    }

    fn set(&mut self, id: AdmissionId, state: CallState, timeout: Instant) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        self.timeouts.remove(&(call.timeout, id));
        self.timeouts
            .extend((timeout != Instant::FAR_FUTURE).then_some((timeout, id)));
        match state {
            CallState::Queued => self.queue.insert(id),
            _ => self.queue.remove(&id),
        };
        (call.state, call.timeout) = (state, timeout);
        self.changed.push(id);
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Digest;

    use super::CallState::{Abandoned, Expired, Queued, Refused, Running};
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const START: Instant = Instant::ZERO;

    fn handler(runs_to_completion: bool) -> Admission {
        let (max_concurrent, max_waiting) = (1, 2);
        Admission::new(HandlerLimits {
            max_concurrent,
            max_waiting,
            runs_to_completion,
        })
    }

    fn call(len: u32, may_wait: bool) -> Call {
        Call {
            function: "function".into(),
            schema: Digest::from_bytes([0; 32]),
            len,
            left: 30 * SECOND,
            attempt: 0,
            tickets: None,
            may_wait,
            metadata: BTreeMap::new(),
        }
    }

    fn submit(handler: &mut Admission) -> AdmissionId {
        let (id, _) = handler.admit(START, &call(0, true)).unwrap();
        handler.enqueue(id, || SECOND);
        id
    }

    #[test]
    fn calls_start_in_order_and_only_within_the_limits() {
        let mut handler = handler(false);
        let first = submit(&mut handler);
        assert_eq!(
            handler.admit(START, &call(0, false)),
            Err(CallRefusal::Busy)
        );
        let [second, third] = [submit(&mut handler), submit(&mut handler)];
        assert_eq!(handler.admit(START, &call(0, true)), Err(CallRefusal::Busy));
        handler.remove(START, first);
        assert_eq!(
            [handler.state(second), handler.state(third)],
            [&Running, &Queued]
        );
        handler.close();
        let refused = Refused(CallRefusal::UnknownFunction);
        assert_eq!(
            [handler.state(second), handler.state(third)],
            [&Running, &refused]
        );
    }

    #[test]
    fn a_queued_call_is_refused_in_time_for_its_caller() {
        let mut handler = handler(false);
        let [running, queued] = [submit(&mut handler), submit(&mut handler)];
        let timeout = START + 28 * SECOND - REFUSAL_MARGIN;
        assert_eq!(handler.poll_timeout(), Some(timeout));
        handler.remove(timeout, running);
        assert_eq!(handler.state(queued), &Refused(CallRefusal::QueueTimeout));
    }

    #[test]
    fn slow_transfers_are_limited_in_size_and_time() {
        let mut handler = Admission::new(HandlerLimits::default());
        let large = call(u32::MAX, true);
        let ids = [(); 3].map(|()| handler.admit(START, &large).unwrap().0);
        assert_eq!(handler.admit(START, &large), Err(CallRefusal::Busy));
        let replying = submit(&mut handler);
        handler.begin_reply(START, replying, 256 << 10);
        handler.expire(START + 11 * SECOND);
        assert_eq!(handler.state(replying), &Expired);
        handler.expire(START + 30 * SECOND);
        assert_eq!(ids.map(|id| handler.state(id)), [&Expired; 3]);
        assert_eq!(handler.poll_timeout(), None);
    }

    #[test]
    fn a_call_that_runs_to_completion_keeps_its_slot_for_a_day() {
        let mut handler = handler(true);
        let id = submit(&mut handler);
        handler.expire(START + 30 * SECOND);
        assert_eq!(handler.state(id), &Abandoned);
        assert_eq!(
            handler.admit(START, &call(0, false)),
            Err(CallRefusal::Busy)
        );
        handler.expire(START + 30 * SECOND + CALL_TIME_MAX);
        assert_eq!(handler.state(id), &Expired);
    }
}
