//! Helpers for testing a [`Machine`] without a runtime.
//!
//! A [`Driver`] runs one state machine, whose peers the test impersonates. A [`Network`] connects
//! several state machines through the [`Adapter`] of their protocol.
//!
//! This module requires the `testing` feature. Applications do not need it.

mod network;

pub use self::network::{Adapter, Network, Packet};
use crate::Machine;
use crate::time::{Duration, Instant};

/// Runs a single state machine on a virtual clock, and checks its invariants after every step.
///
/// # Panics
/// Every method that runs the state machine panics if an invariant or the limit is violated.
pub struct Driver<M: Machine> {
    /// The state machine.
    pub machine: M,
    /// The current time.
    pub now: Instant,
    /// A function that responds to outputs immediately, like an environment without latency. The
    /// default never responds.
    pub responder: fn(&M::Output) -> Option<M::Input>,
    limit: usize,
}

impl<M: Machine> Driver<M> {
    /// Creates a driver without a limit.
    #[must_use]
    pub const fn new(machine: M, now: Instant) -> Self {
        Self {
            machine,
            now,
            responder: |_| None,
            limit: usize::MAX,
        }
    }

    /// Limits the outputs per step and the timeouts per call of [`advance`](Self::advance), so
    /// that a livelock fails the test instead of hanging it.
    #[must_use]
    pub const fn with_limit(mut self, limit: usize) -> Self {
        self.limit = limit;
        self
    }

    /// Handles an input, and returns the outputs.
    pub fn input(&mut self, input: M::Input) -> Vec<M::Output> {
        self.machine.handle(self.now, input);
        self.drain()
    }

    /// Returns the pending outputs.
    pub fn drain(&mut self) -> Vec<M::Output> {
        let mut outputs = Vec::new();
        while let Some(output) = self.machine.poll_output() {
            assert!(outputs.len() < self.limit, "a step has too many outputs");
            if let Some(input) = (self.responder)(&output) {
                self.machine.handle(self.now, input);
            }
            outputs.push(output);
        }
        self.machine.check_invariants();
        outputs
    }

    /// Advances the clock and handles each timeout at its deadline. Returns the outputs, each with
    /// the time at which it was emitted.
    pub fn advance(&mut self, time: Duration) -> Vec<(Instant, M::Output)> {
        let until = self.now + time;
        let mut outputs = Vec::new();
        let mut timeouts = 0;
        while let Some((at, reason)) = self.machine.poll_timeout()
            && at <= until
        {
            timeouts += 1;
            assert!(timeouts <= self.limit, "too many timeouts: {reason}");
            self.now = self.now.max(at);
            self.machine.handle_timeout(self.now);
            let step = self.drain();
            outputs.extend(step.into_iter().map(|output| (self.now, output)));
        }
        self.now = until;
        outputs
    }
}
