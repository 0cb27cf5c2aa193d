//! Tests of the pool and the router, with a deliberate bug for each rule.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::{Digest, PeerId};
use smalti_base::time::{Duration, Instant};
use smalti_base::{Mutant, MutantTest, assert_noticed};

use super::CallRefusal;
use super::call::{Attempt, AttemptError, CallOptions, Failure, Router, RouterAction};
use super::pool::{Candidates, Health, Pool};

const MS: u64 = 1_000_000;
const NOW: Instant = Instant::ZERO;
const BUSY: AttemptError = AttemptError::Refused(CallRefusal::Busy);
const LOST: AttemptError = AttemptError::Lost(Failure::Unknown);
const PEERS: [PeerId; 3] = [
    PeerId::from_bytes([1; 32]),
    PeerId::from_bytes([2; 32]),
    PeerId::from_bytes([3; 32]),
];
const PLAIN: CallOptions = CallOptions {
    deadline: Instant::FAR_FUTURE,
    idle: None,
    is_idempotent: false,
    route: None,
};
static NO_SUSPECTS: BTreeSet<PeerId> = BTreeSet::new();

fn healthy(handlers: &[PeerId]) -> Candidates<'_> {
    Candidates {
        handlers,
        suspects: &NO_SUSPECTS,
        is_validating: false,
        is_stale: &|_| false,
        is_reached: &|_| true,
        rtt: &|_| None,
    }
}

fn pool(mutant: Option<Mutant>) -> Pool {
    let mut pool = Pool::new(ChaCha8Rng::seed_from_u64(1));
    pool.mutant = mutant;
    pool
}

fn send(step: RouterAction) -> Attempt {
    match step {
        RouterAction::Send(attempt) => attempt,
        other => panic!("{other:?}"),
    }
}

fn first_attempt(pool: &mut Pool, options: CallOptions, handlers: &[PeerId]) -> (Router, Attempt) {
    let mut router = Router::new(options, pool);
    let attempt = send(router.next(NOW, pool, &healthy(handlers)));
    (router, attempt)
}

fn queues_only_if_all_are_full(mut pool: Pool) {
    let mut router = Router::new(PLAIN, &mut pool);
    let mut tried = BTreeSet::new();
    for may_wait in [false, false, false, true, true, true] {
        let attempt = send(router.next(NOW, &mut pool, &healthy(&PEERS)));
        assert!(
            attempt.may_wait == may_wait && tried.insert((attempt.peer, may_wait)),
            "a call queues only if all handlers are full"
        );
        router.report(NOW, &mut pool, &attempt, BUSY);
    }
    assert!(matches!(
        router.next(NOW, &mut pool, &healthy(&PEERS)),
        RouterAction::Wait(_)
    ));
}

/// Makes 20 calls per second for a minute, and returns the number that each handler received.
fn shares(pool: &mut Pool, fails: impl Fn(PeerId, u64) -> bool) -> [usize; 3] {
    let mut shares = [0; 3];
    for call in 0..1_200 {
        let now = Instant::from_nanos(call * 50 * MS);
        let peer = send(Router::new(PLAIN, pool).next(now, pool, &healthy(&PEERS))).peer;
        let health = if fails(peer, call) {
            Health::Failed
        } else {
            Health::Succeeded
        };
        let latency = Duration::from_millis(if health == Health::Failed { 0 } else { 200 });
        pool.end(now, peer, latency, health);
        shares[usize::from(peer.as_bytes()[0]) - 1] += 1;
    }
    shares
}

fn ejects_an_outlier(mut pool: Pool) {
    let [failing, ..] = shares(&mut pool, |peer, _| peer == PEERS[0]);
    assert!(
        (6..20).contains(&failing),
        "the outlier is ejected: {failing}"
    );
}

#[test]
fn a_handler_that_fails_half_of_its_calls_is_ejected() {
    let [flaky, ..] = shares(&mut pool(None), |peer, call| {
        peer == PEERS[0] && call % 2 == 0
    });
    assert!(flaky < 60, "{flaky}");
}

#[test]
fn stale_handlers_are_tried_last() {
    let mut pool = pool(None);
    let candidates = Candidates {
        is_stale: &|peer| *peer != PEERS[1],
        ..healthy(&PEERS)
    };
    for _ in 0..10 {
        let mut router = Router::new(PLAIN, &mut pool);
        let attempt = send(router.next(NOW, &mut pool, &candidates));
        assert_eq!(attempt.peer, PEERS[1]);
        router.report(NOW, &mut pool, &attempt, AttemptError::Unreachable);
        let attempt = send(router.next(NOW, &mut pool, &candidates));
        assert_ne!(attempt.peer, PEERS[1]);
    }
}

#[test]
fn made_up_handlers_delay_only_one_call_and_are_dialled_in_the_background() {
    let handlers = Vec::from_iter((0..=255).map(|it| PeerId::from_bytes([it; 32])));
    let candidates = Candidates {
        is_reached: &|peer| *peer == PEERS[1],
        ..healthy(&handlers)
    };
    let mut pool = pool(None);
    let mut wasted = 0;
    let mut dialled = Vec::new();
    for now in (0..64).map(|call| Instant::from_nanos(call * 500 * MS)) {
        dialled.extend(pool.take_rechecks(now, &candidates));
        let peer = send(Router::new(PLAIN, &mut pool).next(now, &mut pool, &candidates)).peer;
        let health = if peer == PEERS[1] {
            Health::Succeeded
        } else {
            wasted += 1;
            Health::Unreachable
        };
        pool.end(now, peer, Duration::ZERO, health);
    }
    assert_eq!(wasted, 1);
    assert_eq!(dialled.len(), 16 * 16, "the rate of dials is limited");
    assert_eq!(BTreeSet::from_iter(dialled).len(), handlers.len() - 1);
}

fn tolerates_errors_of_all_handlers(mut pool: Pool) {
    shares(&mut pool, |_, _| true);
    let end = Instant::from_nanos(59_950 * MS);
    assert_eq!(
        pool.ejected(end, &healthy(&PEERS)),
        [],
        "a shared failure ejects no handler"
    );
}

fn a_suspicion_moves_only_safe_work(mut pool: Pool) {
    for is_idempotent in [false, true] {
        let (_, attempt) = first_attempt(
            &mut pool,
            CallOptions {
                is_idempotent,
                ..PLAIN
            },
            &PEERS,
        );
        let one = BTreeSet::from([attempt.peer]);
        let all = BTreeSet::from(PEERS);
        assert!(attempt.should_move(false, &suspecting(&one)));
        assert_eq!(
            attempt.should_move(true, &suspecting(&one)),
            is_idempotent,
            "only an idempotent call is repeated"
        );
        assert!(!attempt.should_move(false, &suspecting(&all)));
    }
}

fn a_lost_call_is_retried_only_if_safe(mut pool: Pool) {
    let mut after_loss = |options| {
        let (mut router, attempt) = first_attempt(&mut pool, options, &PEERS);
        router.report(NOW, &mut pool, &attempt, LOST);
        let mut steps = std::iter::repeat_with(|| router.next(NOW, &mut pool, &healthy(&PEERS)));
        match steps.find(|step| !matches!(step, RouterAction::Wait(_))) {
            Some(RouterAction::Send(next)) => Some(next.peer == attempt.peer),
            _ => None,
        }
    };
    assert_eq!(after_loss(PLAIN), None, "a lost call is not retried");
    let idempotent = CallOptions {
        is_idempotent: true,
        ..PLAIN
    };
    let retried = (0..1_000).filter(|_| after_loss(idempotent) == Some(false));
    assert_eq!(
        retried.count(),
        10 + 199,
        "the budget allows a fifth of the calls"
    );
}

fn suspecting(suspects: &BTreeSet<PeerId>) -> Candidates<'_> {
    Candidates {
        suspects,
        ..healthy(&PEERS)
    }
}

fn a_suspected_call_continues(mut pool: Pool) {
    let options = CallOptions {
        is_idempotent: true,
        ..PLAIN
    };
    let (mut router, first) = first_attempt(&mut pool, options, &PEERS);
    assert_eq!(
        router.next(NOW, &mut pool, &healthy(&PEERS)),
        RouterAction::Await
    );
    let suspects = BTreeSet::from([first.peer]);
    let second = send(router.next(NOW, &mut pool, &suspecting(&suspects)));
    assert!(second.peer != first.peer && second.number == 1);
    router.report(
        NOW,
        &mut pool,
        &second,
        AttemptError::Refused(CallRefusal::QueueTimeout),
    );
    assert_eq!(
        router.next(NOW, &mut pool, &suspecting(&suspects)),
        RouterAction::Await,
        "the first attempt of the call continues"
    );
}

fn an_ejected_handler_takes_the_overflow(mut pool: Pool) {
    pool.begin(NOW, PEERS[0], &healthy(&PEERS));
    pool.end(NOW, PEERS[0], Duration::ZERO, Health::Unreachable);
    let mut router = Router::new(PLAIN, &mut pool);
    for is_ejected in [false, false, true] {
        let attempt = send(router.next(NOW, &mut pool, &healthy(&PEERS)));
        assert!(
            (attempt.peer == PEERS[0]) == is_ejected && !attempt.may_wait,
            "the ejected handler takes the overflow"
        );
        router.report(NOW, &mut pool, &attempt, BUSY);
    }
}

fn a_call_that_never_started_is_busy(mut pool: Pool) {
    let (mut router, attempt) = first_attempt(&mut pool, PLAIN, &PEERS[..1]);
    router.report(
        NOW,
        &mut pool,
        &attempt,
        AttemptError::Refused(CallRefusal::QueueTimeout),
    );
    assert_eq!(
        router.next(NOW, &mut pool, &healthy(&PEERS[..1])),
        RouterAction::Fail(Failure::Busy),
        "a queue timeout is not retried"
    );
}

const RULES: [MutantTest<Pool>; 8] = [
    (
        Mutant::FirstAttemptAbandoned,
        a_suspected_call_continues,
        "the first attempt of the call continues",
    ),
    (
        Mutant::EjectedHandlerUnused,
        an_ejected_handler_takes_the_overflow,
        "the ejected handler takes the overflow",
    ),
    (
        Mutant::QueueTimeoutRetried,
        a_call_that_never_started_is_busy,
        "a queue timeout is not retried",
    ),
    (
        Mutant::QueuedDespiteIdleHandler,
        queues_only_if_all_are_full,
        "a call queues only if all handlers are full",
    ),
    (
        Mutant::OutlierNotEjected,
        ejects_an_outlier,
        "the outlier is ejected",
    ),
    (
        Mutant::SharedFailureEjects,
        tolerates_errors_of_all_handlers,
        "a shared failure ejects no handler",
    ),
    (
        Mutant::SuspicionRepeatsCall,
        a_suspicion_moves_only_safe_work,
        "only an idempotent call is repeated",
    ),
    (
        Mutant::LostCallRetried,
        a_lost_call_is_retried_only_if_safe,
        "a lost call is not retried",
    ),
];

#[test]
fn all_rules_hold() {
    for (_, test, _) in RULES {
        test(pool(None));
    }
}

#[test]
fn deliberate_bugs_are_detected() {
    assert_noticed(&RULES, |mutant| pool(Some(mutant)));
}

#[test]
fn removing_a_handler_moves_only_its_routes() {
    let mut pool = pool(None);
    let mut moved = 0;
    for route in 0..=255 {
        let options = CallOptions {
            route: Some(Digest::of("test", &[&[route]])),
            ..PLAIN
        };
        let [before, after] =
            [&PEERS[..], &PEERS[1..]].map(|it| first_attempt(&mut pool, options, it).1.peer);
        assert!(before == after || before == PEERS[0]);
        moved += usize::from(before != after);
    }
    assert!((60..110).contains(&moved), "{moved}");
}

/// Returns the p99 latency in ms before and after one of eight handlers becomes ten times slower.
fn latencies(seed: u64, calls_per_s: u64) -> [u64; 2] {
    let ids: Vec<PeerId> = (0..8).map(|n| PeerId::from_bytes([n; 32])).collect();
    let mut pool = Pool::new(ChaCha8Rng::seed_from_u64(seed));
    // The time at which each slot of each handler becomes free.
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
            pool.end(
                now,
                ids[peer],
                Duration::from_nanos(end - begun),
                Health::Succeeded,
            );
        }
        let now = Instant::from_nanos(at);
        let chosen = pool.choose(now, &ids, &healthy(&ids));
        let peer = ids.iter().position(|id| Some(*id) == chosen).unwrap();
        pool.begin(now, ids[peer], &healthy(&ids));
        let half = usize::from(call >= 10_000);
        let work = if peer == 0 && half == 1 {
            50 * MS
        } else {
            5 * MS
        };
        let slot = free[peer].iter_mut().min().unwrap();
        *slot = (*slot).max(at) + work;
        ends.push(Reverse((*slot, peer, at)));
        seen[half].push(*slot - at);
    }
    seen.map(|mut latencies| {
        latencies.sort_unstable();
        latencies[latencies.len() * 99 / 100] / MS
    })
}

#[test]
fn one_slow_handler_of_eight_barely_affects_tail_latency() {
    for seed in 0..5 {
        // 6,400 calls per second is half the total capacity of the eight handlers.
        let [before, after] = latencies(seed, 6_400);
        assert!(before <= 15, "{before} ms");
        assert!(after <= 55, "{after} ms");
    }
}
