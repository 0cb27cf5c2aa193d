//! The state machine of one call, from its first attempt until a handler answers.

use std::collections::BTreeSet;

use smalti_base::backoff::Backoff;
use smalti_base::id::{Digest, PeerId};
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::CallRefusal;
use super::pool::{Candidates, Pool, rendezvous};

/// The pause before handlers that have refused a call are tried again. Without jitter, calls that
/// were refused together would return together, and most of them would be refused again.
const RETRY_BACKOFF: Backoff =
    Backoff::exponential(Duration::from_millis(10), Duration::from_secs(1)).jittered();

/// The maximum number of running calls of one caller. A connection has a limited number of streams.
/// Without this limit, the large or streaming calls of one slow function could use them all and
/// block the calls of other functions.
pub const RUNNING_MAX: usize = 1_024;

/// The maximum duration of a call, regardless of the caller's timeout.
pub const CALL_TIME_MAX: Duration = Duration::from_secs(24 * 3_600);

/// The reason why a call has ended without an answer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Failure {
    /// No handler was reachable.
    Unavailable,
    /// All handlers refused the call.
    Rejected(CallRefusal),
    /// All handlers were full.
    Busy,
    /// The deadline passed while a handler was processing the call.
    TimedOut,
    /// The handler was lost, and may have run the function.
    Unknown,
    /// The handler has cancelled the call, because the caller's ticket has expired.
    CallerTicketExpired,
    /// The caller has cancelled the call, because the handler's ticket has expired.
    HandlerTicketExpired,
    /// The local node is shutting down.
    ShuttingDown,
}

/// The parameters of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// The handler.
    pub peer: PeerId,
    /// The number of earlier attempts that a handler may have started.
    pub number: u32,
    /// Whether the call may queue at the handler.
    pub may_wait: bool,
    /// Whether the handler was selected by a routing key. An error may then be specific to that
    /// key.
    pub is_routed: bool,
    /// Whether the call should have a dedicated stream, because the function's previous reply was
    /// large. That saves the round trip of fetching the reply.
    pub expects_large_reply: bool,
    /// The time by which the connection must be established.
    pub connect_by: Instant,
    /// The deadline of the call, or of its first reply if it has an idle timeout.
    pub deadline: Instant,
    /// The limits of the later replies.
    pub idle: Option<IdleTimeout>,
    /// The phases in which another handler is tried if this attempt's handler is suspected.
    pub redirect: Redirect,
}

impl Attempt {
    /// Returns the time at which the handler must cancel the call.
    #[must_use]
    pub fn end(&self) -> Instant {
        // Liveness: a stream that makes progress must outlast the deadline of its first reply.
        let idle = self.idle.filter(|_| !mutant!(ProgressTimesOut));
        idle.map_or(self.deadline, |idle| idle.end)
    }

    /// Returns the deadline of a wait for a later reply that begins at `now`.
    #[must_use]
    pub fn reply_deadline(&self, now: Instant) -> Instant {
        self.idle
            .map_or(self.deadline, |idle| self.end().min(now + idle.limit))
    }

    /// Returns whether a stream that has replied should fail, so that the application can resume it
    /// at another handler. It is never retried, because a second run may yield other replies.
    ///
    /// A stream without an idle timeout continues, because its handler may only be paused.
    #[must_use]
    pub fn should_abandon(&self, candidates: &Candidates<'_>) -> bool {
        self.idle.is_some()
            && self.should_move(true, candidates)
            && !mutant!(SuspectedStreamAwaited)
    }

    /// Returns whether another handler should be tried. This requires that the attempt's own
    /// handler is suspected of having failed and that another handler is not.
    #[must_use]
    pub fn should_move(&self, is_sent: bool, candidates: &Candidates<'_>) -> bool {
        let is_healthy = |peer| !candidates.suspects.contains(peer);
        self.redirect.applies(is_sent)
            && !is_healthy(&self.peer)
            && candidates.handlers.iter().any(is_healthy)
    }
}

/// The limits of a streamed call after its first reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdleTimeout {
    /// The maximum duration of each wait for a reply.
    pub limit: Duration,
    /// The deadline of the last reply.
    pub end: Instant,
}

/// The phases in which an attempt may move away from a suspected handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Redirect {
    /// The attempt may move until the request has been sent.
    BeforeSending,
    /// Another attempt may also start while the function is running. Both attempts then continue,
    /// and the first reply is used.
    Always,
}

impl Redirect {
    /// Returns whether an attempt may move in the given phase.
    #[must_use]
    pub const fn applies(self, is_sent: bool) -> bool {
        matches!(
            (self, is_sent),
            (Self::Always, _) | (Self::BeforeSending, false)
        )
    }

    /// Returns the policy for a call.
    ///
    /// Safety: a suspected handler may be alive, so only idempotent work may move after it was
    /// sent.
    fn of(may_run_again: bool, pool: &Pool) -> Self {
        if may_run_again || mutant!(pool, SuspicionRepeatsCall) {
            Self::Always
        } else {
            Self::BeforeSending
        }
    }
}

/// The reason why an attempt ended without an answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AttemptError {
    /// The request was not sent, because the handler is unreachable or suspected.
    Unreachable,
    /// The request was not sent, because the handler's ticket has expired.
    Unauthorized,
    /// The handler has not started the function.
    Refused(CallRefusal),
    /// The stream failed after the request was sent.
    Lost(Failure),
    /// The deadline has passed while the handler had the request.
    TimedOut,
}

/// The next action for a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RouterAction {
    /// Start an attempt. Report its end to [`Pool::end`], and any error to [`Router::report`].
    Send(Attempt),
    /// Wait for this long, or until a new handler appears or a running attempt ends.
    Wait(Duration),
    /// Wait until a running attempt ends, or until its handler is suspected.
    Await,
    /// Return this error.
    Fail(Failure),
}

/// The settings of a call.
#[derive(Clone, Copy, Debug)]
pub struct CallOptions {
    /// The deadline, which covers all attempts.
    pub deadline: Instant,
    /// The limits that replace the deadline after the first reply.
    pub idle: Option<IdleTimeout>,
    /// Whether the function may run more than once.
    pub is_idempotent: bool,
    /// The digest of the routing key.
    pub route: Option<Digest>,
}

/// The state machine that selects the handler of each attempt and decides when a call fails.
#[derive(Debug)]
pub struct Router {
    options: CallOptions,
    attempts: u32,
    /// The handlers of the attempts that have not ended.
    running: BTreeSet<PeerId>,
    /// The handlers that this call skips because they have failed since the last pause. The next
    /// two fields hold the handlers that had no free slot and those whose queue was full.
    excluded: BTreeSet<PeerId>,
    full: BTreeSet<PeerId>,
    overflowing: BTreeSet<PeerId>,
    /// Whether an error since the last pause may be transient.
    may_succeed: bool,
    pauses: u32,
    /// The error if no handler accepts the call in time.
    reason: Failure,
    /// The error of the last attempt that may have run the function.
    loss: Option<Failure>,
    is_over: bool,
}

impl Router {
    /// Creates the state machine of a new call.
    pub fn new(options: CallOptions, pool: &mut Pool) -> Self {
        pool.earn_retry();
        Self {
            options,
            attempts: 0,
            running: BTreeSet::new(),
            excluded: BTreeSet::new(),
            full: BTreeSet::new(),
            overflowing: BTreeSet::new(),
            may_succeed: false,
            pauses: 0,
            reason: Failure::Unavailable,
            loss: None,
            is_over: false,
        }
    }

    /// Ends the call. The call fails with `reason`, unless an earlier attempt may have run the
    /// function, in which case that attempt's error is reported.
    pub fn abort(&mut self, reason: Failure) {
        self.reason = reason;
        self.is_over = true;
    }

    /// Returns the next action.
    pub fn next(
        &mut self,
        now: Instant,
        pool: &mut Pool,
        candidates: &Candidates<'_>,
    ) -> RouterAction {
        let CallOptions {
            deadline,
            is_idempotent,
            ..
        } = self.options;
        if self.is_over || now >= deadline {
            return self.fail(pool);
        }
        let redirect = Redirect::of(is_idempotent, pool);
        let is_suspected = |peer| candidates.suspects.contains(peer);
        let may_add = redirect == Redirect::Always && self.running.iter().all(is_suspected);
        if !self.running.is_empty() && (!may_add || candidates.handlers.iter().all(is_suspected)) {
            return RouterAction::Await;
        }
        self.excluded.extend(&self.running);
        let Some((peer, may_wait)) = self.select(now, pool, candidates) else {
            let may_succeed = std::mem::take(&mut self.may_succeed) || candidates.is_validating;
            if matches!(self.reason, Failure::Rejected(_)) && !may_succeed {
                return self.fail(pool);
            }
            self.excluded.clear();
            self.full.clear();
            self.overflowing.clear();
            self.pauses += 1;
            let pause = RETRY_BACKOFF.delay(self.pauses, &mut pool.rng);
            return RouterAction::Wait(pause.min(deadline.since(now)));
        };
        // The refusal could not arrive in time, and the call would end with an unknown outcome.
        let rtt = (candidates.rtt)(&peer).unwrap_or_default();
        if self.reason == Failure::Busy && deadline.since(now) < 2 * rtt {
            return self.fail(pool);
        }
        let number = self.attempts + self.running.len() as u32;
        self.running.insert(peer);
        // If other handlers remain, limit the time for connecting, so that an unreachable handler
        // does not use up the whole timeout.
        let has_others = candidates.handlers.len() > self.excluded.len() + 1;
        pool.begin(now, peer, candidates);
        RouterAction::Send(Attempt {
            peer,
            number,
            may_wait,
            is_routed: self.options.route.is_some(),
            expects_large_reply: pool.had_large_reply(),
            connect_by: if has_others {
                now + deadline.since(now) / 2
            } else {
                deadline
            },
            deadline,
            idle: self.options.idle,
            redirect,
        })
    }

    fn fail(&mut self, pool: &Pool) -> RouterAction {
        // A suspected handler may be alive, and its reply is as good as any other.
        if !self.running.is_empty() && !mutant!(pool, FirstAttemptAbandoned) {
            return RouterAction::Await;
        }
        RouterAction::Fail(self.loss.take().unwrap_or_else(|| self.reason.clone()))
    }

    /// Returns a handler, and whether the call may queue there.
    fn select(
        &mut self,
        now: Instant,
        pool: &mut Pool,
        candidates: &Candidates<'_>,
    ) -> Option<(PeerId, bool)> {
        let mut peers = pool.healthiest(now, candidates, &self.excluded);
        if let Some(route) = self.options.route {
            let peer = rendezvous(route.as_bytes(), &peers)?;
            return (!self.overflowing.contains(&peer)).then_some((peer, true));
        }
        // Liveness: if there are several handlers, try those with a free slot first. A call that
        // queues at a full handler could time out while another handler is idle.
        let mut ejected = pool.ejected(now, candidates);
        ejected.retain(|peer| !self.excluded.contains(peer) && !peers.contains(peer));
        ejected.retain(|_| !mutant!(pool, EjectedHandlerUnused));
        if peers.len() + ejected.len() > 1 && !mutant!(pool, QueuedDespiteIdleHandler) {
            // An ejection can be mistaken, so it must not reduce the capacity.
            for tier in [&peers, &ejected] {
                let may_be_free =
                    |peer: &&PeerId| !self.full.contains(peer) && !pool.is_full(now, peer);
                let free: Vec<PeerId> = tier.iter().filter(may_be_free).copied().collect();
                if let Some(peer) = pool.choose(now, &free, candidates) {
                    return Some((peer, false));
                }
            }
        }
        peers.append(&mut ejected);
        peers.retain(|peer| !self.overflowing.contains(peer));
        Some((pool.choose(now, &peers, candidates)?, true))
    }

    /// Handles the end of `attempt` without an answer.
    pub fn report(
        &mut self,
        now: Instant,
        pool: &mut Pool,
        attempt: &Attempt,
        attempt_error: AttemptError,
    ) {
        let peer = attempt.peer;
        self.running.remove(&peer);
        match attempt_error {
            AttemptError::TimedOut => {
                self.loss = Some(Failure::TimedOut);
                self.is_over = true;
            }
            // The handler is no longer a candidate.
            AttemptError::Unauthorized => {}
            AttemptError::Unreachable => self.exclude(peer),
            AttemptError::Refused(CallRefusal::QueueTimeout)
                if !mutant!(pool, QueueTimeoutRetried) =>
            {
                self.abort(Failure::Busy);
            }
            AttemptError::Refused(CallRefusal::Busy | CallRefusal::QueueTimeout) => {
                pool.mark_full(now, peer);
                self.full.insert(peer);
                if attempt.may_wait {
                    self.overflowing.insert(peer);
                }
                self.reason = Failure::Busy;
                self.may_succeed = true;
            }
            AttemptError::Refused(refusal) => {
                // Another handler may have other types, or accept other tickets.
                self.excluded.insert(peer);
                if refusal != CallRefusal::UnknownFunction && self.reason == Failure::Unavailable {
                    self.reason = Failure::Rejected(refusal);
                }
            }
            AttemptError::Lost(failure) => {
                self.attempts += 1;
                self.loss = Some(failure);
                // Safety: a function that is not idempotent must not run twice.
                let may_run_again = self.options.is_idempotent || mutant!(pool, LostCallRetried);
                if may_run_again && pool.spend_retry() {
                    self.exclude(peer);
                } else {
                    self.is_over = true;
                }
            }
        }
    }

    fn exclude(&mut self, peer: PeerId) {
        self.excluded.insert(peer);
        self.may_succeed = true;
    }
}
