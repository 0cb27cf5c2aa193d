//! The driver of a member's state machine, which batches inputs and checks each decision.

use std::ops::Deref;
use std::time::Duration;

use smalti_base::Machine;
use smalti_base::time::Instant;
use smalti_consensus::driver::{Input, Output};
use smalti_consensus::group::GroupMachine;

use super::rules::RuleChecker;

/// A state machine and its driver.
pub(super) struct MemberDriver {
    raft: GroupMachine,
    /// Observes the member after each input, so that a batch cannot hide a broken rule.
    pub(super) rules: RuleChecker,
    /// The time for which inputs are batched before outputs are polled. With zero, outputs are
    /// polled after each input.
    batch_window: Duration,
    /// The end of the current batch.
    until: Option<Instant>,
}

impl MemberDriver {
    pub(super) fn new(raft: GroupMachine, batch_window: Duration) -> Self {
        Self {
            rules: RuleChecker::new(&raft),
            raft,
            batch_window,
            until: None,
        }
    }

    /// Returns whether the driver has delivered a batch of inputs and has not yet polled for the
    /// outputs.
    pub(super) const fn is_batching(&self) -> bool {
        self.until.is_some()
    }
}

impl Deref for MemberDriver {
    type Target = GroupMachine;

    fn deref(&self) -> &GroupMachine {
        &self.raft
    }
}

impl Machine for MemberDriver {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        let received = self.rules.before_input(&input);
        self.raft.handle(now, input);
        self.rules.after_input(now, &self.raft, received.as_ref());
        if !self.batch_window.is_zero() && self.until.is_none() {
            self.until = Some(now + self.batch_window);
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.until = None;
        if self.raft.poll_timeout().is_some_and(|(at, _)| at <= now) {
            self.raft.handle_timeout(now);
            self.rules.after_timeout(&self.raft);
        }
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        match self.until {
            Some(until) => Some((until, "outputs")),
            None => self.raft.poll_timeout(),
        }
    }

    fn poll_output(&mut self) -> Option<Output> {
        if self.until.is_some() {
            return None;
        }
        let output = self.raft.poll_output();
        match &output {
            Some(output) => self.rules.output(&self.raft, output),
            None => self.rules.end_step(&self.raft),
        }
        output
    }

    fn check_invariants(&self) {
        self.raft.check_invariants();
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::GroupId;
    use smalti_base::unique_id;
    use smalti_base::wire::WireVersion;
    use smalti_consensus::config::Config;
    use smalti_consensus::testing::{Boot, RegisterOptions, Registers};
    use smalti_sim::NodeIndex;
    use smalti_sim::rng::Streams;

    use super::super::peers::peer;
    use super::*;

    const GROUP: GroupId = unique_id!("raft scenarios: a driver");

    fn driver(batch_window: Duration) -> MemberDriver {
        let registers = Registers::new(RegisterOptions {
            is_honest: true,
            is_canonical: true,
            chunk_len: 64,
            has_effects: false,
        });
        let rng = Streams::new(1).stream("raft");
        let boot = Boot::new(GROUP, peer(NodeIndex(0)), Config::default(), registers, rng);
        let mut driver = MemberDriver::new(boot.build(Instant::ZERO, None).unwrap(), batch_window);
        while driver.poll_output().is_some() {}
        driver
    }

    #[test]
    fn outputs_are_polled_after_batch_window() {
        let batch_window = Duration::from_millis(3);
        let mut driver = driver(batch_window);
        let others = [1, 2].map(|node| peer(NodeIndex(node)));
        for other in others {
            driver.handle(Instant::ZERO, Input::Bonded(other, WireVersion::LATEST));
            assert!(driver.is_batching() && driver.poll_output().is_none());
        }
        let due = driver.poll_timeout().map(|(at, _)| at);
        assert_eq!(due, Some(Instant::ZERO + batch_window));
        driver.handle_timeout(Instant::ZERO + batch_window);
        let mut sent = Vec::new();
        while let Some(output) = driver.poll_output() {
            if let Output::Send(to, _) = output {
                sent.push(to);
            }
        }
        sent.sort_unstable();
        let mut expected = others.to_vec();
        expected.sort_unstable();
        assert_eq!(sent, expected, "each peer receives a hello");
        assert!(!driver.is_batching());
    }
}
