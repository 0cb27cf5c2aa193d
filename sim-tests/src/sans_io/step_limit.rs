//! Detects livelocks by limiting the number of steps per unit of simulated time.

use smalti_sim::NodeIndex;
use smalti_sim::time::SimTime;

/// The maximum number of steps within one nanosecond. Without this limit, a run would never end if
/// its state machines exchanged messages with no delay or kept a deadline in the past.
const STEPS_PER_INSTANT_MAX: u64 = 1_000_000;
/// The default maximum number of steps per simulated second.
const STEPS_PER_SECOND_MAX: u64 = 10_000_000;

/// Counts the steps in each simulated second, and fails a run that exceeds the limit.
pub(super) struct StepLimiter {
    limit: u64,
    /// The time of the last step.
    now: SimTime,
    steps_this_instant: u64,
    /// The simulated second being counted. `steps` is the number of steps in that second.
    second: u64,
    steps: u64,
    /// The number of steps of each node in the current second.
    by_node: Vec<u64>,
    peak: u64,
}

impl Default for StepLimiter {
    fn default() -> Self {
        Self {
            limit: STEPS_PER_SECOND_MAX,
            now: SimTime::ZERO,
            steps_this_instant: 0,
            second: 0,
            steps: 0,
            by_node: Vec::new(),
            peak: 0,
        }
    }
}

impl StepLimiter {
    pub(super) const fn limit(&mut self, steps: u64) {
        self.limit = steps;
    }

    /// Returns the number of steps in the busiest second so far.
    pub(super) const fn peak(&self) -> u64 {
        self.peak
    }

    /// Counts one step of a node or of the environment. `last_step` describes the step for the
    /// panic message.
    ///
    /// # Panics
    ///
    /// Panics if a limit is exceeded, which indicates a bug in the state machines.
    pub(super) fn count(
        &mut self,
        now: SimTime,
        node: Option<NodeIndex>,
        last_step: impl FnOnce() -> String,
    ) {
        if now > self.now {
            self.now = now;
            self.steps_this_instant = 0;
            let second = now.as_nanos() / 1_000_000_000;
            if second != self.second {
                self.second = second;
                self.steps = 0;
                self.by_node.fill(0);
            }
        }
        self.steps_this_instant += 1;
        self.steps += 1;
        self.peak = self.peak.max(self.steps);
        if let Some(NodeIndex(index)) = node {
            let index = index as usize;
            if index >= self.by_node.len() {
                self.by_node.resize(index + 1, 0);
            }
            self.by_node[index] += 1;
        }
        assert!(
            self.steps_this_instant < STEPS_PER_INSTANT_MAX,
            "livelock at {now}: the state machines keep running without any time passing: {}",
            self.describe_overrun(&last_step())
        );
        assert!(
            self.steps <= self.limit,
            "livelock at {now}: more than {} steps in one simulated second: {}",
            self.limit,
            self.describe_overrun(&last_step())
        );
    }

    /// Describes the busiest node and the last step.
    fn describe_overrun(&self, last_step: &str) -> String {
        let numbered = (0..).map(NodeIndex).zip(&self.by_node);
        match numbered.max_by_key(|(_, steps)| **steps) {
            Some((node, steps)) => {
                format!("{node} took {steps} of them, and the last was {last_step}")
            }
            None => format!("the last was {last_step}"),
        }
    }
}
