//! The state machine that admits, queues and times out the calls of one handler.
//!
//! ```text
//!  admit --> Arriving --> Queued --> Running --> Abandoned
//!               |           |           |           |
//!            Refused     Refused     Evicted     Expired
//!            Expired                 Expired
//! ```
//!
//! Liveness: a request that arrives slowly, or a last reply that leaves slowly, occupies capacity
//! without using it. Such a transfer is evicted if another node's call needs that capacity, and if
//! that node has a smaller share of it. The second condition keeps two slow nodes from evicting all
//! of each other's transfers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use smalti_base::id::PeerId;
use smalti_base::mutant;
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

/// Returns the time after which the transfer of `len` bytes is slow: 10 s, and 1 s per 256 KiB.
const fn transfer_time(len: usize) -> Duration {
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
    /// The last reply is too slow, and must not be sent any further.
    Evicted,
    /// The call must end.
    Expired,
}

#[derive(Debug)]
struct AdmittedCall {
    caller: PeerId,
    state: CallState,
    /// The size that the call counts towards the limit, which is zero after an eviction.
    len: usize,
    may_wait: bool,
    has_slot: bool,
    deadline: Instant,
    /// The time before the deadline at which the call leaves the queue, without round trips.
    margin: Duration,
    /// The end of the current state, or the time at which its transfer becomes slow.
    timeout: Instant,
}

/// The capacity that some calls use.
#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    calls: usize,
    slots: usize,
    len: usize,
}

impl Usage {
    fn release(&mut self, call: &AdmittedCall) {
        self.calls -= 1;
        self.slots -= usize::from(call.has_slot);
        self.len -= call.len;
    }
}

/// The calls of one handler. After each input, the driver must [wake](Self::take_changed) calls.
#[derive(Debug, Default)]
pub struct Admission {
    limits: HandlerLimits,
    next_id: AdmissionId,
    calls: BTreeMap<AdmissionId, AdmittedCall>,
    queue: BTreeSet<AdmissionId>,
    timeouts: BTreeSet<(Instant, AdmissionId)>,
    /// The calls whose transfer is slow.
    slow: BTreeSet<AdmissionId>,
    total: Usage,
    by_caller: BTreeMap<PeerId, Usage>,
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
        self.total.slots >= self.limits.max_concurrent
    }

    /// Returns whether a call of `len` bytes fits in addition to `usage`.
    fn has_room(&self, usage: Usage, len: usize) -> bool {
        let capacity = self
            .limits
            .max_concurrent
            .saturating_add(self.limits.max_waiting);
        usage.calls < capacity && usage.len + len <= REQUESTS_LEN_MAX
    }

    fn usage(&self, caller: &PeerId) -> Usage {
        self.by_caller.get(caller).copied().unwrap_or_default()
    }

    /// Admits a call whose header was received at `arrived`, and returns its id and its deadline.
    /// The call uses capacity until it is [removed](Self::remove).
    ///
    /// # Errors
    /// Refuses the call if the handler is closed or has no capacity.
    pub fn admit(
        &mut self,
        arrived: Instant,
        caller: PeerId,
        call: &Call,
    ) -> Result<(AdmissionId, Instant), CallRefusal> {
        let request_len = (call.len as usize).min(PAYLOAD_LEN_MAX);
        let len = OVERHEAD + request_len + metadata_len(&call.metadata);
        if self.is_closed {
            return Err(CallRefusal::UnknownFunction);
        }
        // A call that may not wait has other handlers to try, so it needs no eviction.
        if call.may_wait && !self.has_room(self.total, len) {
            self.evict_for_room(caller, len);
        }
        if (self.is_full() && !call.may_wait) || !self.has_room(self.total, len) {
            return Err(CallRefusal::Busy);
        }
        let id = self.next_id;
        let deadline = arrived + call.left.min(CALL_TIME_MAX);
        let admitted = AdmittedCall {
            caller,
            state: CallState::Arriving,
            len,
            may_wait: call.may_wait,
            has_slot: false,
            deadline,
            margin: (call.left / 10).min(REFUSAL_MARGIN),
            timeout: deadline.min(arrived + transfer_time(request_len)),
        };
        self.timeouts.insert((admitted.timeout, id));
        self.calls.insert(id, admitted);
        self.next_id += 1;
        for usage in [&mut self.total, self.by_caller.entry(caller).or_default()] {
            usage.calls += 1;
            usage.len += len;
        }
        Ok((id, deadline))
    }

    /// Starts or queues a call whose request has arrived. `rtt` returns the round-trip time to its
    /// caller.
    pub fn enqueue(&mut self, id: AdmissionId, rtt: impl FnOnce() -> Duration) {
        let Some(call) = self
            .calls
            .get(&id)
            .filter(|it| it.state == CallState::Arriving)
        else {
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
            self.evict_for_slots();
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
                call.timeout.min(now + transfer_time(len)),
            );
        }
    }

    /// Releases the capacity of a call that has ended.
    pub fn remove(&mut self, now: Instant, id: AdmissionId) {
        self.release(id);
        let Some(call) = self.calls.remove(&id) else {
            return;
        };
        self.timeouts.remove(&(call.timeout, id));
        self.queue.remove(&id);
        self.slow.remove(&id);
        self.expire(now);
    }

    fn release(&mut self, id: AdmissionId) {
        let Some(call) = self.calls.get_mut(&id).filter(|call| call.len > 0) else {
            return;
        };
        self.total.release(call);
        let usage = self.by_caller.entry(call.caller).or_default();
        usage.release(call);
        if usage.calls == 0 {
            self.by_caller.remove(&call.caller);
        }
        call.len = 0;
        call.has_slot = false;
    }

    /// Returns the slow transfers. The newest ones are first, because they lose the least progress.
    fn slow_transfers(&self) -> impl Iterator<Item = (AdmissionId, &AdmittedCall)> {
        self.slow.iter().rev().map(|id| (*id, &self.calls[id]))
    }

    /// Makes room for a call of `len` bytes, unless the evictions would not suffice.
    fn evict_for_room(&mut self, caller: PeerId, len: usize) {
        let share = self.usage(&caller).len;
        let mut rest = self.total;
        let mut victims = Vec::new();
        for (id, call) in self.slow_transfers() {
            if !self.has_room(rest, len) && self.usage(&call.caller).len > share {
                rest.release(call);
                victims.push(id);
            }
        }
        if self.has_room(rest, len) {
            victims.into_iter().for_each(|id| self.evict(id));
        }
    }

    /// Passes the slots of slow replies to the queued calls of nodes with fewer slots.
    fn evict_for_slots(&mut self) {
        while self.is_full() && !self.queue.is_empty() && !mutant!(SlowTransferRetained) {
            let slots = |call: &AdmittedCall| self.usage(&call.caller).slots;
            let replies = self.slow_transfers().filter(|(_, call)| call.has_slot);
            let Some((victim, reply)) = replies.min_by_key(|(_, call)| Reverse(slots(call))) else {
                return;
            };
            let most = slots(reply);
            // Passing one slot between nodes with almost equal shares would only swap their roles.
            let is_deprived = |own: usize| own == 0 || own + 1 < most;
            // The call passes the queue, which may consist of the slow node's own calls.
            let mut queue = self.queue.iter();
            let Some(&next) = queue.find(|id| is_deprived(slots(&self.calls[id]))) else {
                return;
            };
            self.evict(victim);
            self.start(next);
        }
    }

    fn evict(&mut self, id: AdmissionId) {
        let state = match self.state(id) {
            CallState::Arriving => CallState::Refused(CallRefusal::RequestTooSlow),
            _ => CallState::Evicted,
        };
        self.end(id, state);
        self.release(id);
    }

    /// Refuses all calls that have not started, so that their callers try another handler.
    pub fn close(&mut self) {
        self.is_closed = true;
        while let Some(&id) = self.queue.first() {
            self.end(id, CallState::Refused(CallRefusal::UnknownFunction));
        }
    }

    /// Ends the states that have timed out, and starts the queued calls for which there is a slot.
    pub fn expire(&mut self, now: Instant) {
        while let Some(&(timeout, id)) = self.timeouts.first()
            && timeout <= now
        {
            match self.state(id) {
                CallState::Queued => self.end(id, CallState::Refused(CallRefusal::QueueTimeout)),
                CallState::Arriving | CallState::Running
                    if timeout < self.calls[&id].deadline && !mutant!(SlowTransferExpires) =>
                {
                    self.set(id, self.state(id).clone(), self.calls[&id].deadline);
                    self.slow.insert(id);
                }
                CallState::Running if self.limits.runs_to_completion => {
                    self.set(id, CallState::Abandoned, now + CALL_TIME_MAX);
                }
                _ => self.end(id, CallState::Expired),
            }
        }
        while !self.is_full()
            && let Some(&next) = self.queue.first()
        {
            self.start(next);
        }
        self.evict_for_slots();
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
            call.has_slot = true;
            self.total.slots += 1;
            self.by_caller.entry(call.caller).or_default().slots += 1;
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
        if timeout != Instant::FAR_FUTURE {
            self.timeouts.insert((timeout, id));
        }
        match state {
            CallState::Queued => self.queue.insert(id),
            _ => self.queue.remove(&id),
        };
        self.slow.remove(&id);
        call.state = state;
        call.timeout = timeout;
        self.changed.push(id);
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::Mutant;
    use smalti_base::id::Digest;

    use super::CallState::{Abandoned, Arriving, Evicted, Expired, Queued, Refused, Running};
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const START: Instant = Instant::ZERO;
    const A: PeerId = PeerId::from_bytes([1; 32]);
    const B: PeerId = PeerId::from_bytes([2; 32]);

    fn handler(runs_to_completion: bool) -> Admission {
        let max_concurrent = 1;
        let max_waiting = 2;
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
        submit_from(handler, A)
    }

    fn submit_from(handler: &mut Admission, caller: PeerId) -> AdmissionId {
        let (id, _) = handler.admit(START, caller, &call(0, true)).unwrap();
        handler.enqueue(id, || SECOND);
        id
    }

    #[test]
    fn calls_start_in_order_and_only_within_the_limits() {
        let mut handler = handler(false);
        let first = submit(&mut handler);
        assert_eq!(
            handler.admit(START, A, &call(0, false)),
            Err(CallRefusal::Busy)
        );
        let second = submit(&mut handler);
        let third = submit(&mut handler);
        assert_eq!(
            handler.admit(START, A, &call(0, true)),
            Err(CallRefusal::Busy)
        );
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
        let running = submit(&mut handler);
        let queued = submit(&mut handler);
        let timeout = START + 28 * SECOND - REFUSAL_MARGIN;
        assert_eq!(handler.poll_timeout(), Some(timeout));
        handler.remove(timeout, running);
        assert_eq!(handler.state(queued), &Refused(CallRefusal::QueueTimeout));
    }

    #[test]
    fn a_slow_request_is_evicted_only_for_another_node_that_needs_its_room() {
        let mut handler = Admission::new(HandlerLimits::default());
        let mut large = call(u32::MAX, true);
        large.left = 200 * SECOND;
        let ids = [(); 3].map(|()| handler.admit(START, A, &large).unwrap().0);
        assert_eq!(handler.admit(START, B, &large), Err(CallRefusal::Busy));
        let later = START + 100 * SECOND;
        handler.expire(later);
        assert_eq!(handler.admit(later, A, &large), Err(CallRefusal::Busy));
        let elsewhere = call(u32::MAX, false);
        assert_eq!(handler.admit(later, B, &elsewhere), Err(CallRefusal::Busy));
        handler.admit(later, B, &call(0, true)).unwrap();
        assert_eq!(ids.map(|id| handler.state(id)), [&Arriving; 3]);
        handler.admit(later, B, &large).unwrap();
        let evicted = Refused(CallRefusal::RequestTooSlow);
        let states = ids.map(|id| handler.state(id));
        assert_eq!(states, [&Arriving, &Arriving, &evicted]);
        handler.expire(START + 200 * SECOND);
        assert_eq!(handler.state(ids[0]), &Expired);
    }

    #[test]
    fn slow_replies_are_evicted_until_the_nodes_have_equal_shares() {
        let mut handler = Admission::new(HandlerLimits {
            max_concurrent: 5,
            ..HandlerLimits::default()
        });
        let replying = [(); 5].map(|()| submit(&mut handler));
        let own = submit(&mut handler);
        for id in replying {
            handler.begin_reply(START, id, 256 << 10);
        }
        let first = submit_from(&mut handler, B);
        handler.expire(START + 10 * SECOND);
        assert_eq!(handler.state(first), &Queued);
        handler.expire(START + 11 * SECOND);
        assert_eq!(handler.state(first), &Running, "the other node is starved");
        let [second, third] = [(); 2].map(|()| submit_from(&mut handler, B));
        let states = replying.map(|id| handler.state(id));
        assert_eq!(states, [&Running, &Running, &Running, &Evicted, &Evicted]);
        for id in [replying[3], replying[4]] {
            handler.remove(START + 11 * SECOND, id);
        }
        let states = [own, second, third].map(|id| handler.state(id));
        assert_eq!(states, [&Queued, &Running, &Queued]);
        for id in 0..=third {
            handler.remove(START + 11 * SECOND, id);
        }
        assert!(handler.by_caller.is_empty() && handler.slow.is_empty());
    }

    #[test]
    #[should_panic(expected = "the other node is starved")]
    fn a_slow_reply_that_is_never_evicted_is_detected() {
        Mutant::enable_on_thread(Some(Mutant::SlowTransferRetained));
        slow_replies_are_evicted_until_the_nodes_have_equal_shares();
    }

    #[test]
    fn a_slow_reply_continues_until_its_deadline() {
        let mut handler = handler(false);
        let id = submit(&mut handler);
        handler.begin_reply(START, id, 0);
        handler.expire(START + 29 * SECOND);
        assert_eq!(handler.state(id), &Running, "the reply has ended early");
        handler.expire(START + 30 * SECOND);
        assert_eq!(handler.state(id), &Expired);
    }

    #[test]
    #[should_panic(expected = "the reply has ended early")]
    fn a_slow_reply_that_expires_early_is_detected() {
        Mutant::enable_on_thread(Some(Mutant::SlowTransferExpires));
        a_slow_reply_continues_until_its_deadline();
    }

    #[test]
    fn a_call_that_runs_to_completion_keeps_its_slot_for_a_day() {
        let mut handler = handler(true);
        let id = submit(&mut handler);
        handler.expire(START + 30 * SECOND);
        assert_eq!(handler.state(id), &Abandoned);
        assert_eq!(
            handler.admit(START, A, &call(0, false)),
            Err(CallRefusal::Busy)
        );
        handler.expire(START + 30 * SECOND + CALL_TIME_MAX);
        assert_eq!(handler.state(id), &Expired);
    }
}
