//! Deduplication of calls that have an idempotency key.

use std::collections::{BTreeMap, VecDeque};

#[cfg(feature = "testing")]
use smalti_base::Mutant;
use smalti_base::id::{Digest, Incarnation, PeerId};
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::{Key, PriorAttempt};

/// The time for which outcomes are retained.
pub const OUTCOME_TTL: Duration = Duration::from_secs(120);
/// The maximum number of retained outcomes.
const COUNT_MAX: usize = 4_096;
/// The maximum total size of the retained outcomes in bytes.
const BYTES_MAX: usize = 16 << 20;

/// The maximum time that a retry is assumed to spend in transit.
const DELAY_MAX: Duration = Duration::from_secs(30);

/// The outcomes of one function's calls that have an idempotency key, in one incarnation of the
/// node.
///
/// `T` is the record of a call. It is stored when the call starts, so that a retry also finds a
/// call that is still running.
#[derive(Debug)]
pub struct Outcomes<T> {
    run: Incarnation,
    /// The digest of each call's request, and its record.
    known: BTreeMap<(PeerId, Key), (Digest, T)>,
    /// The completion time, key and outcome size of each completed call, oldest first.
    done: VecDeque<(Instant, (PeerId, Key), usize)>,
    bytes: usize,
    /// The completion time of the most recently evicted call.
    evicted_at: Option<Instant>,
    /// The last time at which a call was recorded or completed.
    used_at: Option<Instant>,
    #[cfg(feature = "testing")]
    mutant: Option<Mutant>,
}

/// The result of looking up a call.
#[derive(Debug, PartialEq, Eq)]
pub enum CallLookup<T> {
    /// The call is new. Its record has been stored, and the handler must start it.
    New,
    /// The call has already started. The value is its record.
    Started(T),
    /// The call may have started in an earlier incarnation of the node, or its outcome may have
    /// been evicted.
    Forgotten,
    /// The key belongs to a different request.
    Conflict,
}

impl<T: Clone> Outcomes<T> {
    /// Creates an empty table for the incarnation `run` of the node.
    #[must_use]
    pub const fn new(run: Incarnation) -> Self {
        Self {
            run,
            known: BTreeMap::new(),
            done: VecDeque::new(),
            bytes: 0,
            evicted_at: None,
            used_at: None,
            #[cfg(feature = "testing")]
            mutant: None,
        }
    }

    /// Records that this table replaces a discarded one, which was last used at `used_at`.
    #[must_use]
    pub const fn after_discarded(mut self, used_at: Option<Instant>) -> Self {
        self.evicted_at = used_at;
        self
    }

    /// Returns the last time at which a call was recorded or completed. The table may be discarded
    /// [`OUTCOME_TTL`] after that time, provided that the time is [passed](Self::after_discarded)
    /// to the table that replaces it.
    #[must_use]
    pub const fn used_at(&self) -> Option<Instant> {
        self.used_at
    }

    /// Looks up a call that was received at `arrived`, and stores `record` if the call is new.
    ///
    /// Safety: a call must not run twice. It is therefore reported as new only if this incarnation
    /// of the node can prove that no earlier attempt has started.
    pub fn take(
        &mut self,
        now: Instant,
        arrived: Instant,
        call: (PeerId, Key),
        repeats: Option<PriorAttempt>,
        (request, record): (Digest, T),
    ) -> CallLookup<T> {
        self.evict(now);
        if let Some((first, known)) = self.known.get(&call) {
            // Safety: a different request with the same key is a conflict. Returning the stored
            // outcome would acknowledge a request that never ran.
            return match *first == request || mutant!(self, KeyNotBoundToRequest) {
                true => CallLookup::Started(known.clone()),
                false => CallLookup::Conflict,
            };
        }
        if let Some(PriorAttempt { run, ago }) = repeats {
            // The earliest time at which the first attempt can have been sent. It is computed from
            // `arrived` instead of `now`, because the retry may have been queued for a long time.
            let first = arrived - ago - DELAY_MAX;
            let may_be_evicted = self.evicted_at.is_some_and(|at| at >= first);
            let is_earlier_run = run != self.run && !mutant!(self, CallRerunAfterRestart);
            if is_earlier_run || may_be_evicted {
                return CallLookup::Forgotten;
            }
        }
        self.known.insert(call, (request, record));
        self.used_at = Some(now);
        CallLookup::New
    }

    /// Records that a call has completed with an outcome of `bytes` bytes.
    pub fn done(&mut self, now: Instant, call: (PeerId, Key), bytes: usize) {
        self.done.push_back((now, call, bytes));
        self.bytes += bytes;
        self.used_at = Some(now);
        self.evict(now);
    }

    fn evict(&mut self, now: Instant) {
        while let Some(&(at, call, bytes)) = self.done.front()
            && (now.since(at) >= OUTCOME_TTL
                || self.done.len() > COUNT_MAX
                || self.bytes > BYTES_MAX)
        {
            self.done.pop_front();
            self.known.remove(&call);
            self.bytes -= bytes;
            self.evicted_at = Some(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CALLER: PeerId = PeerId::from_bytes([1; 32]);

    fn call(number: u32) -> (PeerId, Key) {
        (CALLER, u128::from(number).to_le_bytes())
    }

    const REQUEST: Digest = Digest::from_bytes([1; 32]);
    const RUN: Incarnation = Incarnation::from_bytes([1; 16]);

    fn again(run: Incarnation, seconds: u64) -> Option<PriorAttempt> {
        let ago = Duration::from_secs(seconds);
        Some(PriorAttempt { run, ago })
    }

    #[test]
    fn a_call_that_may_have_run_is_not_started_again() {
        no_call_starts_twice(Outcomes::new(RUN));
    }

    #[cfg(feature = "testing")]
    #[test]
    fn deliberate_bugs_are_detected() {
        let noticed_by: [smalti_base::MutantTest<Outcomes<&'static str>>; 2] = [
            (
                Mutant::CallRerunAfterRestart,
                no_call_starts_twice,
                "a call does not start again after a restart",
            ),
            (
                Mutant::KeyNotBoundToRequest,
                no_call_starts_twice,
                "a key is bound to its request",
            ),
        ];
        smalti_base::assert_noticed(&noticed_by, |mutant| Outcomes {
            mutant: Some(mutant),
            ..Outcomes::new(RUN)
        });
    }

    fn no_call_starts_twice(mut outcomes: Outcomes<&'static str>) {
        let second = |n| Instant::ZERO + Duration::from_secs(n);
        assert_eq!(
            outcomes.take(second(101), second(101), call(1), None, (REQUEST, "a")),
            CallLookup::New
        );
        let repeated = outcomes.take(
            second(102),
            second(102),
            call(1),
            again(RUN, 1),
            (REQUEST, "b"),
        );
        assert_eq!(repeated, CallLookup::Started("a"));
        outcomes.done(second(103), call(1), 10);
        let done = outcomes.take(
            second(104),
            second(104),
            call(1),
            again(RUN, 3),
            (REQUEST, "b"),
        );
        assert_eq!(done, CallLookup::Started("a"));
        let other = (Digest::from_bytes([2; 32]), "b");
        assert_eq!(
            outcomes.take(second(104), second(104), call(1), None, other),
            CallLookup::Conflict,
            "a key is bound to its request"
        );
        // The first attempt never arrived.
        assert_eq!(
            outcomes.take(
                second(104),
                second(104),
                call(2),
                again(RUN, 2),
                (REQUEST, "c")
            ),
            CallLookup::New
        );
        // The previous incarnation may have started the call, no matter how recently it was sent.
        let before = again(Incarnation::from_bytes([2; 16]), 0);
        assert_eq!(
            outcomes.take(second(104), second(104), call(3), before, (REQUEST, "d")),
            CallLookup::Forgotten,
            "a call does not start again after a restart"
        );
        // The retry arrived in time, but was queued until the first outcome had been evicted.
        assert_eq!(
            outcomes.take(
                second(230),
                second(104),
                call(1),
                again(RUN, 3),
                (REQUEST, "e")
            ),
            CallLookup::Forgotten
        );
        // The call completed, and its outcome has been evicted.
        let late = outcomes.take(
            second(300),
            second(300),
            call(1),
            again(RUN, 199),
            (REQUEST, "e"),
        );
        assert_eq!(late, CallLookup::Forgotten);
    }

    #[test]
    fn outcomes_are_bounded_and_evicted_calls_are_not_started_again() {
        let mut outcomes = Outcomes::new(RUN);
        let now = |n: u32| Instant::ZERO + Duration::from_millis(u64::from(n) + 1);
        for number in 0..5_000 {
            let taken = outcomes.take(now(number), now(number), call(number), None, (REQUEST, ()));
            assert_eq!(taken, CallLookup::New);
            outcomes.done(now(number), call(number), 1_000);
        }
        assert_eq!((outcomes.known.len(), outcomes.bytes), (4_096, 4_096_000));
        assert_eq!(
            outcomes.take(
                now(5_000),
                now(5_000),
                call(1),
                again(RUN, 5),
                (REQUEST, ())
            ),
            CallLookup::Forgotten
        );
        outcomes.done(now(5_001), call(9_999), BYTES_MAX);
        assert!(outcomes.known.is_empty());
    }
}
