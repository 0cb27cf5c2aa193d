//! The state machine that decides over which routes a peer is dialled.

use std::collections::VecDeque;

use smalti_base::backoff::Backoff;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

/// The delays after which a dial also tries the peer's relays. A peer that has just started may
/// announce its relays later, so they are retried while the direct attempt is running.
const RELAY_BACKOFF: Backoff = Backoff::exponential(Duration::from_millis(500), Duration::MAX);

/// The route of one attempt to connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DialRoute {
    /// The addresses that were known when the dial began.
    Direct,
    /// One of the peer's relays.
    Relayed,
    /// The addresses that have become known since.
    Moved,
}

/// An output of a [`DialRace`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DialAction {
    /// Start an attempt. The first one that succeeds ends the dial.
    Start(DialRoute),
    /// End the dial with an error, and cancel the remaining attempts.
    Fail,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RouteState {
    Unused,
    Running,
    Failed,
}

/// The concurrent attempts of one dial.
#[derive(Clone, Debug)]
pub struct DialRace {
    direct: RouteState,
    moved: RouteState,
    /// The state of the first relayed attempt.
    relayed: RouteState,
    relay_failures: u32,
    /// The start of the next relayed attempt.
    relay_at: Option<Instant>,
    actions: VecDeque<DialAction>,
}

impl DialRace {
    /// Starts a dial that falls back to the peer's relays.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self {
            relayed: RouteState::Unused,
            relay_at: Some(now + RELAY_BACKOFF.nth(0)),
            ..Self::without_relays()
        }
    }

    /// Starts a dial that uses no relay.
    #[must_use]
    pub fn without_relays() -> Self {
        Self {
            direct: RouteState::Running,
            moved: RouteState::Unused,
            relayed: RouteState::Failed,
            relay_failures: 0,
            relay_at: None,
            actions: [DialAction::Start(DialRoute::Direct)].into(),
        }
    }

    /// Returns whether [`moved`](Self::moved) would start an attempt.
    #[must_use]
    pub fn awaits_addresses(&self) -> bool {
        self.moved == RouteState::Unused
    }

    /// Records that new addresses of the peer have become known.
    ///
    /// All users share one dial. If the peer has restarted at a new address, none could otherwise
    /// reach it until the attempt at its old address has timed out.
    pub fn moved(&mut self) {
        if self.awaits_addresses() {
            self.moved = RouteState::Running;
            self.actions.push_back(DialAction::Start(DialRoute::Moved));
        }
    }

    /// Records that an attempt has failed.
    pub fn failed(&mut self, now: Instant, route: DialRoute) {
        match route {
            DialRoute::Direct => {
                self.direct = RouteState::Failed;
                self.relay_at = None;
                // Liveness: a peer behind a NAT may have no address, so that the attempt fails
                // immediately.
                if self.relayed == RouteState::Unused && !mutant!(RelayNotAwaited) {
                    self.start_relayed();
                }
            }
            DialRoute::Relayed => {
                self.relayed = RouteState::Failed;
                let retry_at = now + RELAY_BACKOFF.nth(self.relay_failures);
                self.relay_at = (self.direct == RouteState::Running).then_some(retry_at);
                self.relay_failures += 1;
            }
            DialRoute::Moved => self.moved = RouteState::Failed,
        }
        if ![self.direct, self.relayed, self.moved].contains(&RouteState::Running) {
            self.actions.push_back(DialAction::Fail);
        }
    }

    /// Returns the time at which [`expire`](Self::expire) must be called.
    #[must_use]
    pub const fn timeout(&self) -> Option<Instant> {
        self.relay_at
    }

    /// Starts a relayed attempt if one is due.
    pub fn expire(&mut self, now: Instant) {
        if self.relay_at.take_if(|at| *at <= now).is_some() {
            self.start_relayed();
        }
    }

    /// Returns the next action.
    pub fn poll_action(&mut self) -> Option<DialAction> {
        self.actions.pop_front()
    }

    fn start_relayed(&mut self) {
        if self.relayed == RouteState::Unused {
            self.relayed = RouteState::Running;
        }
        let start = DialAction::Start(DialRoute::Relayed);
        self.actions.push_back(start);
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::Mutant;

    use super::*;

    /// The attempts of one dial, as its driver sees them.
    #[derive(Clone, Default)]
    struct ObservedAttempts {
        now: Instant,
        running: Vec<DialRoute>,
        failed: Vec<DialRoute>,
    }

    /// Visits every order of at most `steps` further events.
    fn explore(mut race: DialRace, mut seen: ObservedAttempts, steps: u32) {
        while let Some(action) = race.poll_action() {
            let DialAction::Start(route) = action else {
                let has_failed = |route| seen.failed.contains(&route);
                assert!(has_failed(DialRoute::Relayed), "no relay was tried");
                assert!(has_failed(DialRoute::Direct));
                assert!(race.awaits_addresses() || has_failed(DialRoute::Moved));
                return;
            };
            assert!(!seen.running.contains(&route), "{route:?} runs twice");
            seen.running.push(route);
        }
        assert!(!seen.running.is_empty(), "the dial hangs");
        if seen.running == [DialRoute::Direct] {
            assert!(race.timeout().is_some(), "the relays are not retried");
        }
        let Some(steps) = steps.checked_sub(1) else {
            return;
        };
        let branch = |event: &dyn Fn(&mut DialRace, &mut ObservedAttempts)| {
            let mut race = race.clone();
            let mut seen = seen.clone();
            event(&mut race, &mut seen);
            explore(race, seen, steps);
        };
        for &route in &seen.running {
            branch(&|race, seen| {
                seen.running.retain(|it| *it != route);
                seen.failed.push(route);
                race.failed(seen.now, route);
            });
        }
        if race.awaits_addresses() {
            branch(&|race, _| race.moved());
        }
        if let Some(timeout) = race.timeout() {
            branch(&|race, seen| {
                seen.now = timeout;
                race.expire(timeout);
            });
        }
    }

    #[test]
    fn a_dial_fails_only_after_all_routes_have_failed() {
        let race = DialRace::new(Instant::ZERO);
        explore(race, ObservedAttempts::default(), 12);
    }

    #[test]
    #[should_panic(expected = "no relay was tried")]
    fn a_dial_that_skips_the_relays_is_detected() {
        Mutant::enable_on_thread(Some(Mutant::RelayNotAwaited));
        a_dial_fails_only_after_all_routes_have_failed();
    }
}
