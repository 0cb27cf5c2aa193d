//! The state machine that admits, queues and times out the calls of one handler.
//!
//! ```text
//!  admit --> Arriving --> Queued --> Running --> Abandoned
//!               |           |           |           |
//!            Refused     Refused     Expired     Expired
//!            Expired
//! ```
//!
//! A call whose request arrives with its header begins in `Running` if a slot is free.
//!
//! No call is ended in favour of another one. A running call holds a slot until its last reply fits
//! into the handler's budget for replies.

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::call::CALL_TIME_MAX;
use super::{Call, CallRefusal, IdMap, PAYLOAD_LEN_MAX, metadata_len};

/// The maximum total size in bytes of the requests that a handler holds.
const REQUESTS_LEN_MAX: usize = 64 << 20;
/// The maximum total size in bytes of the last replies that a handler sends without a slot.
const REPLIES_LEN_MAX: usize = 64 << 20;
/// The size that each call has in addition to its request or its last reply.
const OVERHEAD: usize = 1 << 10;
/// The time before its deadline at which a call leaves the queue, in addition to two round trips.
const REFUSAL_MARGIN: Duration = Duration::from_millis(50);

/// The limits of a handler.
#[derive(Clone, Copy, Debug)]
pub struct HandlerLimits {
    /// The maximum number of running calls. Zero counts as one.
    pub max_concurrent: usize,
    /// The maximum number of further calls.
    pub max_waiting: usize,
    /// The maximum number of calls of one node.
    pub node_calls: usize,
    /// The maximum size in bytes of the requests and last replies of one node.
    pub node_bytes: usize,
    /// Whether a function continues after its deadline.
    pub runs_to_completion: bool,
}

impl Default for HandlerLimits {
    fn default() -> Self {
        Self {
            max_concurrent: 256,
            max_waiting: 1_024,
            node_calls: usize::MAX,
            node_bytes: usize::MAX,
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
    /// The function runs, or its last reply is being sent.
    Running,
    /// The deadline has passed, so the function continues without sending replies.
    Abandoned,
    /// The function must not start.
    Refused(CallRefusal),
    /// The call must end.
    Expired,
}

/// Whether the request of a call has arrived with its header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestProgress {
    /// The request has yet to be read.
    Unread,
    /// The request is complete.
    Received,
}

/// The result of [`Admission::admit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AdmissionGrant {
    /// The id of the call.
    pub id: AdmissionId,
    /// The time at which the call times out.
    pub deadline: Instant,
    /// Whether the call has a slot. Otherwise the driver must [enqueue](Admission::enqueue) it.
    pub has_slot: bool,
}

#[derive(Debug)]
struct AdmittedCall {
    caller: PeerId,
    state: CallState,
    usage: Usage,
    may_wait: bool,
    deadline: Instant,
    /// The time before the deadline at which the call leaves the queue, without round trips.
    margin: Duration,
    /// The end of the current state.
    timeout: Instant,
}

/// The capacity that some calls use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Usage {
    /// The calls that have a slot or wait for one.
    calls: usize,
    slots: usize,
    requests_len: usize,
    /// The size of the last replies that have released their slots.
    replies_len: usize,
    /// The size of the last replies that wait in their slots.
    held_len: usize,
}

impl Usage {
    const fn len(self) -> usize {
        self.requests_len + self.replies_len + self.held_len
    }

    /// Returns this usage after a part of it has changed from `old` to `new`.
    const fn replacing(self, old: Self, new: Self) -> Self {
        Self {
            calls: self.calls - old.calls + new.calls,
            slots: self.slots - old.slots + new.slots,
            requests_len: self.requests_len - old.requests_len + new.requests_len,
            replies_len: self.replies_len - old.replies_len + new.replies_len,
            held_len: self.held_len - old.held_len + new.held_len,
        }
    }
}

/// The calls of one handler. After each input, the driver must [wake](Self::take_changed) calls.
#[derive(Debug, Default)]
pub struct Admission {
    limits: HandlerLimits,
    next_id: AdmissionId,
    calls: IdMap<AdmittedCall>,
    queue: BTreeSet<AdmissionId>,
    timeouts: BTreeSet<(Instant, AdmissionId)>,
    /// The sizes of the last replies that wait in their slots.
    replies: BTreeMap<AdmissionId, usize>,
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

    /// Returns whether a further call of `len` bytes is within the limits.
    fn has_room(&self, caller: &PeerId, len: usize) -> bool {
        let limits = &self.limits;
        let capacity = limits.max_concurrent.saturating_add(limits.max_waiting);
        let node = self.usage(caller);
        // Liveness: a request that alone exceeds the node's limit could never run.
        let is_within_share = node == Usage::default()
            || (node.calls < limits.node_calls && node.len() + len <= limits.node_bytes);
        self.total.calls < capacity
            && self.total.requests_len + len <= REQUESTS_LEN_MAX
            && (is_within_share || mutant!(NodeLimitIgnored))
    }

    fn call(&self, id: AdmissionId) -> &AdmittedCall {
        self.calls.get(id).expect("the call should be admitted")
    }

    fn usage(&self, caller: &PeerId) -> Usage {
        self.by_caller.get(caller).copied().unwrap_or_default()
    }

    /// Admits a call whose header was received at `arrived`. The call uses capacity until it is
    /// [removed](Self::remove).
    ///
    /// # Errors
    /// Refuses the call if the handler is closed or has no capacity.
    pub fn admit(
        &mut self,
        arrived: Instant,
        caller: PeerId,
        call: &Call,
        progress: RequestProgress,
    ) -> Result<AdmissionGrant, CallRefusal> {
        let request_len = (call.len as usize).min(PAYLOAD_LEN_MAX);
        let len = OVERHEAD + request_len + metadata_len(&call.metadata);
        if self.is_closed {
            return Err(CallRefusal::UnknownFunction);
        }
        // A received call is refused only by `enqueue`, because the calls that arrived with it have
        // taken their slots but have not had the chance to run.
        let is_unwanted = progress == RequestProgress::Unread && self.is_full() && !call.may_wait;
        if is_unwanted || !self.has_room(&caller, len) {
            return Err(CallRefusal::Busy);
        }
        let id = self.next_id;
        let deadline = arrived + call.left.min(CALL_TIME_MAX);
        // The call overtakes no other one, because the queue is empty whenever a slot is free.
        let has_slot = progress == RequestProgress::Received && !self.is_full();
        let admitted = AdmittedCall {
            caller,
            state: match has_slot {
                true => CallState::Running,
                false => CallState::Arriving,
            },
            usage: Usage::default(),
            may_wait: call.may_wait,
            deadline,
            margin: (call.left / 10).min(REFUSAL_MARGIN),
            timeout: deadline,
        };
        self.timeouts.insert((admitted.timeout, id));
        self.calls.insert(id, admitted);
        self.next_id += 1;
        let usage = Usage {
            calls: 1,
            slots: usize::from(has_slot),
            requests_len: len,
            ..Usage::default()
        };
        self.charge(id, usage);
        Ok(AdmissionGrant {
            id,
            deadline,
            has_slot,
        })
    }

    /// Starts or queues a call whose request has arrived. `rtt` returns the round-trip time to its
    /// caller.
    pub fn enqueue(&mut self, id: AdmissionId, rtt: impl FnOnce() -> Duration) {
        let Some(call) = self
            .calls
            .get(id)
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
        } else {
            self.end(id, CallState::Refused(CallRefusal::Busy));
        }
    }

    /// Records that a running call has begun to send its last reply, which has `len` bytes.
    pub fn begin_reply(&mut self, now: Instant, id: AdmissionId, len: usize) {
        if *self.state(id) == CallState::Running && !self.release_slot(id, len) {
            self.replies.insert(id, len);
            let usage = Usage {
                held_len: len,
                ..self.call(id).usage
            };
            self.charge(id, usage);
        }
        self.expire(now);
    }

    /// Charges a last reply of `len` bytes to the budget for replies instead of a slot, and returns
    /// whether it fits.
    ///
    /// Liveness: a reply on a slow link would otherwise occupy a slot without using it.
    fn release_slot(&mut self, id: AdmissionId, len: usize) -> bool {
        let call = self.call(id);
        let usage = Usage {
            replies_len: OVERHEAD + len,
            ..Usage::default()
        };
        let total = self.total.replacing(call.usage, usage);
        let node = self.usage(&call.caller).replacing(call.usage, usage);
        let fits = total.replies_len <= REPLIES_LEN_MAX
            && node.len() <= self.limits.node_bytes
            && !mutant!(ReplyRetainsSlot);
        if fits {
            self.charge(id, usage);
        }
        fits
    }

    /// Releases the capacity of a call that has ended.
    pub fn remove(&mut self, now: Instant, id: AdmissionId) {
        self.charge(id, Usage::default());
        let Some(call) = self.calls.remove(id) else {
            return;
        };
        self.timeouts.remove(&(call.timeout, id));
        self.queue.remove(&id);
        self.replies.remove(&id);
        if !self.replies.is_empty() {
            let mut replies = std::mem::take(&mut self.replies);
            replies.retain(|id, len| !self.release_slot(*id, *len));
            self.replies = replies;
        }
        self.expire(now);
    }

    /// Sets the capacity that a call uses.
    fn charge(&mut self, id: AdmissionId, usage: Usage) {
        let Some(call) = self.calls.get_mut(id) else {
            return;
        };
        let old = std::mem::replace(&mut call.usage, usage);
        self.total = self.total.replacing(old, usage);
        let node = self.by_caller.entry(call.caller).or_default();
        *node = node.replacing(old, usage);
        if *node == Usage::default() {
            self.by_caller.remove(&call.caller);
        }
    }

    /// Refuses all calls that have not started, so that their callers try another handler.
    pub fn close(&mut self) {
        self.is_closed = true;
        while let Some(&id) = self.queue.first() {
            self.end(id, CallState::Refused(CallRefusal::UnknownFunction));
        }
    }

    /// Decides whether a call that has a slot may start its function now.
    ///
    /// # Errors
    /// Refuses the call if the handler has been closed since the call received its slot.
    pub fn check_start(&self) -> Result<(), CallRefusal> {
        // Safety: the application may release the function's resources after dropping its handler.
        if self.is_closed && !mutant!(CallStartsAfterDrop) {
            return Err(CallRefusal::UnknownFunction);
        }
        Ok(())
    }

    /// Ends the states that have timed out, and starts the queued calls for which there is a slot.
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
        while !self.is_full()
            && let Some(&next) = self.queue.first()
        {
            self.start(next);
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
            .get(id)
            .map_or(&CallState::Expired, |call| &call.state)
    }

    /// Returns the calls whose state has changed.
    pub fn take_changed(&mut self) -> impl Iterator<Item = AdmissionId> {
        self.changed.drain(..)
    }

    fn start(&mut self, id: AdmissionId) {
        if let Some(call) = self.calls.get(id) {
            let deadline = call.deadline;
            let usage = Usage {
                slots: 1,
                ..call.usage
            };
            self.charge(id, usage);
            self.set(id, CallState::Running, deadline);
        }
    }

    fn end(&mut self, id: AdmissionId, state: CallState) {
        self.set(id, state, Instant::FAR_FUTURE);
    }

    fn set(&mut self, id: AdmissionId, state: CallState, timeout: Instant) {
        let Some(call) = self.calls.get_mut(id) else {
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
        call.state = state;
        call.timeout = timeout;
        self.changed.push(id);
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::Mutant;
    use smalti_base::id::Digest;

    use super::CallState::{Abandoned, Arriving, Expired, Queued, Refused, Running};
    use super::RequestProgress::{Received, Unread};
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
            ..HandlerLimits::default()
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
        let grant = handler.admit(START, caller, &call(0, true), Received);
        let AdmissionGrant { id, has_slot, .. } = grant.unwrap();
        assert_eq!(has_slot, *handler.state(id) == Running);
        if !has_slot {
            handler.enqueue(id, || SECOND);
        }
        id
    }

    #[test]
    fn a_burst_is_refused_only_if_the_earlier_calls_still_run() {
        let mut handler = handler(false);
        let mut admit = || handler.admit(START, A, &call(0, false), Received).unwrap();
        let [first, second, third] = [(); 3].map(|()| admit().id);
        handler.remove(START, first);
        handler.enqueue(second, || SECOND);
        handler.enqueue(third, || SECOND);
        assert_eq!(handler.state(second), &Running);
        assert_eq!(handler.state(third), &Refused(CallRefusal::Busy));
    }

    #[test]
    fn calls_start_in_order_and_only_within_the_limits() {
        let mut handler = handler(false);
        let first = submit(&mut handler);
        assert_eq!(
            handler.admit(START, A, &call(0, false), Unread),
            Err(CallRefusal::Busy)
        );
        let second = submit(&mut handler);
        let third = submit(&mut handler);
        assert_eq!(
            handler.admit(START, A, &call(0, true), Unread),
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
    fn slow_transfers_continue_until_their_deadline() {
        let mut handler = Admission::new(HandlerLimits::default());
        let replying = submit(&mut handler);
        handler.begin_reply(START, replying, PAYLOAD_LEN_MAX);
        let large = call(u32::MAX, true);
        let ids = [(); 3].map(|()| handler.admit(START, A, &large, Unread).unwrap().id);
        let later = START + 29 * SECOND;
        handler.expire(later);
        assert_eq!(
            handler.admit(later, B, &large, Unread),
            Err(CallRefusal::Busy)
        );
        assert_eq!(ids.map(|id| handler.state(id)), [&Arriving; 3]);
        assert_eq!(handler.state(replying), &Running);
        handler.expire(later + SECOND);
        assert_eq!(
            [ids[0], replying].map(|id| handler.state(id)),
            [&Expired; 2]
        );
    }

    #[test]
    fn a_last_reply_releases_its_slot_once_it_fits_into_the_budget() {
        let mut handler = handler(false);
        let ids = [(); 4].map(|()| {
            let id = submit(&mut handler);
            assert_eq!(handler.state(id), &Running, "the slot is retained");
            handler.begin_reply(START, id, PAYLOAD_LEN_MAX);
            id
        });
        let next = submit_from(&mut handler, B);
        assert_eq!(handler.state(next), &Queued);
        handler.remove(START, ids[0]);
        assert_eq!(handler.state(next), &Running);
        (1..=next).for_each(|id| handler.remove(START, id));
        assert!(handler.by_caller.is_empty() && handler.total == Usage::default());
    }

    #[test]
    #[should_panic(expected = "the slot is retained")]
    fn a_reply_that_retains_its_slot_is_detected() {
        Mutant::enable_on_thread(Some(Mutant::ReplyRetainsSlot));
        a_last_reply_releases_its_slot_once_it_fits_into_the_budget();
    }

    #[test]
    fn a_node_stays_within_its_limit() {
        let mut handler = Admission::new(HandlerLimits {
            node_calls: 2,
            node_bytes: 1 << 20,
            ..HandlerLimits::default()
        });
        let is_admitted = |handler: &mut Admission, caller, len| {
            handler
                .admit(START, caller, &call(len, true), Unread)
                .is_ok()
        };
        let [first, second] = [(); 2].map(|()| submit(&mut handler));
        assert!(!is_admitted(&mut handler, A, 0), "the limit is exceeded");
        handler.begin_reply(START, first, 1 << 20);
        assert!(!is_admitted(&mut handler, A, 0));
        handler.begin_reply(START, second, 1 << 19);
        handler.remove(START, second);
        assert!(!is_admitted(&mut handler, A, 0), "a waiting reply counts");
        handler.remove(START, first);
        let third = submit(&mut handler);
        handler.begin_reply(START, third, 1 << 19);
        assert!(!is_admitted(&mut handler, A, 1 << 19));
        assert!(is_admitted(&mut handler, A, 1 << 18));
        assert!(is_admitted(&mut handler, B, 2 << 20));
        assert!(!is_admitted(&mut handler, B, 0));
    }

    #[test]
    #[should_panic(expected = "the limit is exceeded")]
    fn an_ignored_limit_is_detected() {
        Mutant::enable_on_thread(Some(Mutant::NodeLimitIgnored));
        a_node_stays_within_its_limit();
    }

    #[test]
    fn a_call_that_runs_to_completion_keeps_its_slot_for_a_day() {
        let mut handler = handler(true);
        let id = submit(&mut handler);
        handler.expire(START + 30 * SECOND);
        assert_eq!(handler.state(id), &Abandoned);
        assert_eq!(
            handler.admit(START, A, &call(0, false), Unread),
            Err(CallRefusal::Busy)
        );
        handler.expire(START + 30 * SECOND + CALL_TIME_MAX);
        assert_eq!(handler.state(id), &Expired);
    }
}
