//! The load and health of the handlers of one function, as all callers on a node observe them.
//!
//! A call goes to the better of two random handlers, by latency and number of running calls
//! (Mitzenmacher, *The Power of Two Choices in Randomized Load Balancing*, 2001). A handler that
//! fails fast would win every comparison, so outliers are ejected, as in Envoy.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
#[cfg(feature = "testing")]
use smalti_base::Mutant;
use smalti_base::backoff::Backoff;
use smalti_base::id::{Digest, PeerId};
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::Response;

/// The half-life of a latency estimate. Estimates decay so that a slow handler is eventually tried
/// again.
const HALF_LIFE: Duration = Duration::from_secs(5);
/// The latency estimate of a handler whose round-trip time is unknown.
const LATENCY_UNKNOWN: Duration = Duration::from_millis(1);
/// The lower bound of a latency estimate. With an estimate of zero, a handler's running calls would
/// not add to its cost.
const LATENCY_MIN: Duration = Duration::from_micros(20);
/// The minimum number of consecutive failures for an ejection.
const FAILURES_MIN: u32 = 5;
/// The number of recent results that make up a handler's failure rate.
const RESULTS_MAX: u64 = 64;
const EJECTION: Backoff = Backoff::exponential(Duration::from_secs(1), Duration::from_secs(30));
/// The time for which a handler counts as full after it has refused a call. This limits the number
/// of refusals during an overload.
const FULL_FOR: Duration = Duration::from_millis(10);
/// The interval between two attempts to reach a suspected handler.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of handlers that were never reached and are dialled in one
/// [`RECHECK_INTERVAL`].
const UNREACHED_RECHECKS_MAX: usize = 16;
/// The time after which an unused handler or pool is forgotten.
const RETENTION: Duration = Duration::from_secs(300);
/// The cost of one retry in the retry budget, to which each call adds one. The budget allows a
/// burst of 10 retries, and then one retry per 5 calls (gRFC A6).
const RETRY_COST: u32 = 5;
const RETRY_BUDGET: u32 = 10 * RETRY_COST;

/// The handlers that one caller may use at this moment.
pub struct Candidates<'a> {
    /// The handlers that satisfy the caller's predicates and ticket requirements, in ascending
    /// order.
    pub handlers: &'a [PeerId],
    /// The peers that the failure detector suspects.
    pub suspects: &'a BTreeSet<PeerId>,
    /// Whether the ticket of another handler is still being validated.
    pub is_validating: bool,
    /// Returns whether a peer has neither a connection nor a recent announcement.
    pub is_stale: &'a dyn Fn(&PeerId) -> bool,
    /// Returns whether a peer has ever completed a handshake. Any other peer may not exist.
    pub is_reached: &'a dyn Fn(&PeerId) -> bool,
    /// Returns the round-trip time to a peer, if it is known.
    pub rtt: &'a dyn Fn(&PeerId) -> Option<Duration>,
}

impl std::fmt::Debug for Candidates<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.handlers).finish()
    }
}

/// The effect of an attempt on the health of its handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// The handler has replied.
    Succeeded,
    /// The handler has returned an error, panicked or timed out.
    Failed,
    /// The connection could not be established, or was lost.
    Unreachable,
    /// The attempt was refused or cancelled.
    Unknown,
}

#[derive(Debug, Default)]
struct Handler {
    /// The estimated latency at the time `measured_at`.
    latency: Duration,
    measured_at: Instant,
    used_at: Instant,
    running: u32,
    /// The number of recent results, and of the failures among them.
    results: u64,
    failures: u64,
    consecutive_failures: u32,
    /// The number of ejections since the failure rate was last low.
    ejections: u32,
    ejected_until: Instant,
    full_until: Instant,
    recheck_at: Instant,
}

impl Handler {
    fn latency(&self, now: Instant) -> Duration {
        let halvings = now.since(self.measured_at).as_nanos() / HALF_LIFE.as_nanos();
        (self.latency / (1 << halvings.min(31))).max(LATENCY_MIN)
    }

    /// Updates the latency estimate with a sample. The estimate rises immediately and falls slowly.
    /// A call that fails fast does not lower it.
    fn measure(&mut self, now: Instant, latency: Duration, has_succeeded: bool) {
        let estimate = self.latency(now);
        if latency > estimate {
            self.latency = latency;
            self.measured_at = now;
        } else if has_succeeded {
            self.latency = (estimate * 7 + latency) / 8;
            self.measured_at = now;
        }
    }

    fn count(&mut self, has_failed: bool) {
        if self.results == RESULTS_MAX {
            self.results /= 2;
            self.failures /= 2;
        }
        self.results += 1;
        self.failures += u64::from(has_failed);
        self.consecutive_failures =
            self.consecutive_failures.saturating_add(1) * u32::from(has_failed);
        if !has_failed && self.failures * 8 < self.results {
            self.ejections = 0;
        }
    }
}

/// The state that all callers of one function on a node share.
#[derive(Debug)]
pub struct Pool {
    handlers: BTreeMap<PeerId, Handler>,
    retry_budget: u32,
    /// Whether the function's previous reply required a dedicated stream.
    had_large_reply: bool,
    /// The time until which the handlers that were never reached are tried last.
    avoids_unreached_until: Instant,
    /// The time of the next rechecks of such handlers.
    unreached_recheck_at: Instant,
    pruned_at: Instant,
    pub(super) rng: ChaCha8Rng,
    #[cfg(feature = "testing")]
    pub(super) mutant: Option<Mutant>,
}

impl Pool {
    /// Creates a pool without any observations.
    #[must_use]
    pub fn new(rng: ChaCha8Rng) -> Self {
        Self {
            handlers: BTreeMap::new(),
            retry_budget: RETRY_BUDGET,
            had_large_reply: false,
            avoids_unreached_until: Instant::ZERO,
            unreached_recheck_at: Instant::ZERO,
            pruned_at: Instant::ZERO,
            rng,
            #[cfg(feature = "testing")]
            mutant: None,
        }
    }

    /// Returns whether the pool has been unused for so long that it can be dropped.
    #[must_use]
    pub fn is_stale(&self, now: Instant) -> bool {
        self.handlers
            .values()
            .all(|it| now.since(it.used_at) >= RETENTION)
    }

    /// Records the end of an attempt that a state machine has started.
    pub fn end(&mut self, now: Instant, peer: PeerId, latency: Duration, health: Health) {
        let Some(handler) = self.handlers.get_mut(&peer) else {
            return;
        };
        handler.running = handler.running.saturating_sub(1);
        handler.measure(now, latency, health == Health::Succeeded);
        if matches!(health, Health::Succeeded | Health::Failed) {
            handler.count(health == Health::Failed);
        }
        let is_ejected = handler.ejected_until > now;
        let must_eject =
            health == Health::Unreachable || (health == Health::Failed && self.is_outlier(&peer));
        if must_eject && !is_ejected && !mutant!(self, OutlierNotEjected) {
            let handler = self.handlers.entry(peer).or_default();
            handler.ejected_until = now + EJECTION.nth(handler.ejections);
            handler.ejections = handler.ejections.saturating_add(1);
        }
    }

    /// Records the first reply to a call, whose payload has `len` bytes.
    pub fn record_reply(&mut self, response: &Response, len: usize) {
        self.had_large_reply = !response.fits_shared_stream(len);
    }

    pub(super) const fn had_large_reply(&self) -> bool {
        self.had_large_reply
    }

    /// Returns whether `peer` fails much more often than the other handlers. The test is relative,
    /// so an error that every handler returns does not eject any of them.
    ///
    /// Let `r` be the failure rate of the other handlers. `peer` is an outlier if its consecutive
    /// failures have a probability below 1 in 8,192 at the rate `r`, or if its own failure rate is
    /// at least `2 * r` plus 30 percentage points.
    fn is_outlier(&self, peer: &PeerId) -> bool {
        let Some(own) = self.handlers.get(peer) else {
            return false;
        };
        let others = || {
            self.handlers
                .iter()
                .filter(|(id, _)| *id != peer)
                .map(|(_, it)| it)
        };
        let failures = if mutant!(self, SharedFailureEjects) {
            0
        } else {
            others().map(|it| it.failures).sum::<u64>()
        };
        let results = others().map(|it| it.results).sum::<u64>().max(1);
        let run = own.consecutive_failures;
        let probability = (0..run.min(256)).fold(1_u64 << 32, |it, _| it * failures / results);
        let has_high_rate = own.results >= RESULTS_MAX / 4
            && own.failures * 100 / own.results >= 30 + failures * 200 / results;
        (run >= FAILURES_MIN && probability < 1 << 19) || has_high_rate
    }

    /// Returns the handlers that calls avoid and that should be dialled, to find out if they are
    /// reachable. Must be called before each step of a router.
    pub fn take_rechecks(&mut self, now: Instant, candidates: &Candidates<'_>) -> Vec<PeerId> {
        let handlers = || candidates.handlers.iter();
        let is_suspected = |peer: &PeerId| candidates.suspects.contains(peer);
        // Liveness: any member can announce handlers that do not exist. Once one such handler has
        // failed, calls must not try all of the others before a handler that is known to exist.
        let has_failed = |peer: &&PeerId| is_suspected(peer) || self.is_ejected(now, peer);
        if !handlers().filter(has_failed).all(candidates.is_reached) {
            self.avoids_unreached_until = now + RETENTION;
        }
        let mut unreached = Vec::new();
        if now < self.avoids_unreached_until && now >= self.unreached_recheck_at {
            self.unreached_recheck_at = now + RECHECK_INTERVAL;
            unreached.extend(handlers().filter(|it| !(candidates.is_reached)(it)));
            unreached.sort_by_cached_key(|it| self.handlers.get(*it).map(|it| it.recheck_at));
            unreached.truncate(UNREACHED_RECHECKS_MAX);
        }
        let suspected = handlers().filter(|it| is_suspected(it) && (candidates.is_reached)(it));
        let is_due = |peer: &&PeerId| {
            let handler = self.handlers.entry(**peer).or_default();
            let is_due = handler.recheck_at <= now;
            if is_due {
                handler.recheck_at = now + RECHECK_INTERVAL;
                handler.used_at = now;
            }
            is_due
        };
        suspected.chain(unreached).filter(is_due).copied().collect()
    }

    fn is_ejected(&self, now: Instant, peer: &PeerId) -> bool {
        let handler = self.handlers.get(peer);
        handler.is_some_and(|it| it.ejected_until > now)
    }

    /// Returns whether `peer` has probably crashed, or may not exist.
    fn is_doubtful(&self, now: Instant, peer: &PeerId, candidates: &Candidates<'_>) -> bool {
        (candidates.is_stale)(peer)
            || (now < self.avoids_unreached_until && !(candidates.is_reached)(peer))
    }

    /// Returns the healthiest handlers that are not `excluded`. Ejected handlers are used only if
    /// there are no others, then doubtful ones, and suspected ones as the last resort.
    pub(super) fn healthiest(
        &self,
        now: Instant,
        candidates: &Candidates<'_>,
        excluded: &BTreeSet<PeerId>,
    ) -> Vec<PeerId> {
        let mut best = None;
        let mut peers = Vec::new();
        for peer in candidates
            .handlers
            .iter()
            .filter(|it| !excluded.contains(it))
        {
            let rank = [
                candidates.suspects.contains(peer),
                candidates.handlers.len() > 1 && self.is_doubtful(now, peer, candidates),
                self.is_ejected(now, peer),
            ];
            if best.is_none_or(|best| rank < best) {
                best = Some(rank);
                peers.clear();
            }
            if best == Some(rank) {
                peers.push(*peer);
            }
        }
        peers
    }

    /// Returns the handlers that are ejected, but have been reached and are not suspected.
    pub(super) fn ejected(&self, now: Instant, candidates: &Candidates<'_>) -> Vec<PeerId> {
        let is_ejected = |peer: &&PeerId| {
            self.is_ejected(now, peer)
                && !candidates.suspects.contains(peer)
                && (candidates.is_reached)(peer)
        };
        candidates
            .handlers
            .iter()
            .filter(is_ejected)
            .copied()
            .collect()
    }

    /// Returns the cheaper of two random `peers`.
    pub(super) fn choose(
        &mut self,
        now: Instant,
        peers: &[PeerId],
        candidates: &Candidates<'_>,
    ) -> Option<PeerId> {
        if peers.len() < 2 {
            return peers.first().copied();
        }
        let first = self.rng.random_range(0..peers.len());
        let second = (first + self.rng.random_range(1..peers.len())) % peers.len();
        let cost = |peer: &PeerId| match self.handlers.get(peer) {
            Some(handler) => handler.latency(now) * (handler.running + 1),
            None => (candidates.rtt)(peer).unwrap_or(LATENCY_UNKNOWN),
        };
        [peers[first], peers[second]].into_iter().min_by_key(cost)
    }

    /// Records the start of an attempt.
    pub(super) fn begin(&mut self, now: Instant, peer: PeerId, candidates: &Candidates<'_>) {
        if now.since(self.pruned_at) >= RETENTION {
            self.pruned_at = now;
            self.handlers
                .retain(|_, it| it.running > 0 || now.since(it.used_at) < RETENTION);
        }
        let handler = self.handlers.entry(peer).or_insert_with(|| Handler {
            latency: (candidates.rtt)(&peer).unwrap_or(LATENCY_UNKNOWN),
            measured_at: now,
            ..Handler::default()
        });
        handler.running += 1;
        handler.used_at = now;
    }

    pub(super) fn mark_full(&mut self, now: Instant, peer: PeerId) {
        self.handlers.entry(peer).or_default().full_until = now + FULL_FOR;
    }

    pub(super) fn is_full(&self, now: Instant, peer: &PeerId) -> bool {
        self.handlers
            .get(peer)
            .is_some_and(|it| it.full_until > now)
    }

    /// Credits one call to the retry budget.
    pub(super) fn earn_retry(&mut self) {
        self.retry_budget = (self.retry_budget + 1).min(RETRY_BUDGET);
    }

    /// Debits one retry from the budget, and returns whether the retry is allowed. The budget
    /// prevents retries from amplifying an overload.
    pub(super) fn spend_retry(&mut self) -> bool {
        let left = self.retry_budget.checked_sub(RETRY_COST);
        self.retry_budget = left.unwrap_or(self.retry_budget);
        left.is_some()
    }
}

/// Returns the peer with the highest hash for `route`. Adding or removing a peer moves only the
/// routes of that peer (Thaler and Ravishankar, *A Name-Based Mapping Scheme for Rendezvous*,
/// 1996).
pub(super) fn rendezvous(route: &[u8], peers: &[PeerId]) -> Option<PeerId> {
    let weight = |peer: &PeerId| Digest::of("rendezvous of a call 1", &[route, peer.as_bytes()]);
    peers.iter().copied().max_by_key(weight)
}
