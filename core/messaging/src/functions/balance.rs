//! Which handler a call goes to: of two drawn at random the one that is expected to be done sooner.
//!
//! Two choices at random keep callers that know nothing of each other from all choosing the same handler (Mitzenmacher, *The Power of Two Choices in Randomized Load Balancing*, 2001).
//! What is expected follows from how long the latest calls took and how many are under way: a handler that has become slow is seen at once, and tried again after a while.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant};

/// What is remembered of how long calls took is halved in this time, so that a handler that was slow is tried again.
const HALVED_AFTER: Duration = Duration::from_secs(5);
/// What is expected of a handler of which nothing is known.
const UNKNOWN: Duration = Duration::from_millis(1);
/// No handler is expected to take less, so that what is under way counts for all.
const LEAST: Duration = Duration::from_micros(20);

/// What a caller has seen of the handlers of one function.
#[derive(Debug, Default)]
pub struct Balance {
    handlers: BTreeMap<PeerId, Seen>,
}

#[derive(Clone, Copy, Debug)]
struct Seen {
    /// How long a call takes, at `at`.
    latency: Duration,
    at: Instant,
    under_way: u32,
}

impl Seen {
    fn latency(&self, now: Instant) -> Duration {
        let halvings = now.since(self.at).as_nanos() / HALVED_AFTER.as_nanos();
        let halvings = u32::try_from(halvings).unwrap_or(u32::MAX).min(31);
        (self.latency / (1 << halvings)).max(LEAST)
    }

    fn cost(&self, now: Instant) -> Duration {
        self.latency(now) * (self.under_way + 1)
    }
}

impl Balance {
    /// The handler for the next call, of those in `handlers` that are not in `tried`; `None` where there is none. `rtt` says how far one is of which nothing else is known.
    pub fn choose(
        &mut self,
        now: Instant,
        handlers: &BTreeSet<PeerId>,
        tried: &BTreeSet<PeerId>,
        rtt: impl Fn(&PeerId) -> Option<Duration>,
        rng: &mut ChaCha8Rng,
    ) -> Option<PeerId> {
        self.handlers
            .retain(|peer, seen| seen.under_way > 0 || handlers.contains(peer));
        let left: Vec<PeerId> = handlers.difference(tried).copied().collect();
        let one = *left.get(rng.random_range(0..left.len().max(1)))?;
        if left.len() == 1 {
            return Some(one);
        }
        let others = left.iter().filter(|peer| **peer != one);
        let other = *others.clone().nth(rng.random_range(0..left.len() - 1))?;
        let mut cost = |peer: &PeerId| {
            let seen = self.handlers.entry(*peer).or_insert_with(|| Seen {
                latency: rtt(peer).unwrap_or(UNKNOWN),
                at: now,
                under_way: 0,
            });
            seen.cost(now)
        };
        Some(if cost(&other) < cost(&one) {
            other
        } else {
            one
        })
    }

    /// A call goes to this handler.
    pub fn begin(&mut self, now: Instant, peer: PeerId) {
        let seen = self.handlers.entry(peer).or_insert(Seen {
            latency: UNKNOWN,
            at: now,
            under_way: 0,
        });
        seen.under_way += 1;
    }

    /// The call has ended after `latency`, by a reply or without one.
    pub fn end(&mut self, now: Instant, peer: PeerId, latency: Duration, has_replied: bool) {
        let Some(seen) = self.handlers.get_mut(&peer) else {
            return;
        };
        seen.under_way = seen.under_way.saturating_sub(1);
        let known = seen.latency(now);
        // Up at once, and down slowly. A handler that does not reply takes as long as was waited, at least.
        if latency > known {
            (seen.latency, seen.at) = (latency, now);
        } else if has_replied {
            (seen.latency, seen.at) = ((known * 7 + latency) / 8, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cmp::Reverse;
    use std::collections::BinaryHeap;

    use rand::SeedableRng;

    use super::*;

    const MS: u64 = 1_000_000;

    /// Eight handlers that serve eight calls at a time, 5 ms each, of which the first is ten times slower from the half on. Gives the 99th of a hundred latencies before and
    /// after, in ms.
    fn latencies(seed: u64, calls_per_s: u64) -> [u64; 2] {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let ids: Vec<PeerId> = (0..8).map(|n| PeerId::from_bytes([n; 32])).collect();
        let handlers: BTreeSet<PeerId> = ids.iter().copied().collect();
        let mut balance = Balance::default();
        // When each place of each handler is free.
        let mut free = vec![[0_u64; 8]; 8];
        let mut ends = BinaryHeap::new();
        let mut seen = [Vec::new(), Vec::new()];
        let pause = 1_000 * MS / calls_per_s;
        for call in 0..20_000 {
            let at = call * pause;
            while let Some(Reverse((end, peer, begun))) = ends.peek().copied()
                && end <= at
            {
                ends.pop();
                let now = Instant::from_nanos(end);
                balance.end(now, ids[peer], Duration::from_nanos(end - begun), true);
            }
            let now = Instant::from_nanos(at);
            let chosen = balance.choose(now, &handlers, &BTreeSet::new(), |_| None, &mut rng);
            let peer = ids.iter().position(|id| Some(*id) == chosen).unwrap();
            balance.begin(now, ids[peer]);
            let half = usize::from(call >= 10_000);
            let work = if peer == 0 && half == 1 {
                50 * MS
            } else {
                5 * MS
            };
            let place = free[peer].iter_mut().min().unwrap();
            *place = (*place).max(at) + work;
            ends.push(Reverse((*place, peer, at)));
            seen[half].push(*place - at);
        }
        seen.map(|mut latencies| {
            latencies.sort_unstable();
            latencies[latencies.len() * 99 / 100] / MS
        })
    }

    #[test]
    fn one_slow_handler_of_eight_hardly_matters() {
        for seed in 0..5 {
            // Half of what eight can do.
            let [before, after] = latencies(seed, 6_400);
            assert!(before <= 15, "{before} ms");
            assert!(after <= 55, "{after} ms");
        }
    }

    #[test]
    fn each_handler_has_its_turn_and_none_that_was_tried() {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let ids: BTreeSet<PeerId> = (0..4).map(|n| PeerId::from_bytes([n; 32])).collect();
        let mut balance = Balance::default();
        let mut tried = BTreeSet::new();
        for _ in 0..4 {
            let chosen = balance.choose(Instant::ZERO, &ids, &tried, |_| None, &mut rng);
            assert!(tried.insert(chosen.unwrap()), "chosen twice");
        }
        let none = balance.choose(Instant::ZERO, &ids, &tried, |_| None, &mut rng);
        assert_eq!((none, tried), (None, ids));
    }

    #[test]
    fn a_handler_that_was_slow_is_tried_again() {
        let peer = PeerId::from_bytes([1; 32]);
        let mut balance = Balance::default();
        balance.begin(Instant::ZERO, peer);
        balance.end(Instant::ZERO, peer, Duration::from_secs(1), false);
        let cost = |seconds| {
            let now = Instant::ZERO + Duration::from_secs(seconds);
            balance.handlers[&peer].cost(now)
        };
        assert_eq!(cost(0), Duration::from_secs(1));
        assert!(cost(60) < Duration::from_millis(1));
    }
}
