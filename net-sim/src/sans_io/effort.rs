//! Detects livelocks by limiting the number of steps per unit of simulated time.

use crate::NodeIndex;
use crate::time::SimTime;

/// The maximum number of steps within one nanosecond. Without this limit, a run would never end if
/// its state machines exchanged messages with no delay or kept a deadline in the past.
const AT_ONCE_MAX: u64 = 1_000_000;
/// The default maximum number of steps per simulated second.
const PER_SECOND_MAX: u64 = 10_000_000;

/// Counts the steps in each simulated second, and fails a run that exceeds the limit.
pub(super) struct Effort {
    limit: u64,
    /// The time of the last step.
    now: SimTime,
    at_once: u64,
    /// The simulated second being counted. `steps` is the number of steps in that second.
    second: u64,
    steps: u64,
    /// The number of steps of each node in the current second.
    by_node: Vec<u64>,
    most: u64,
}

impl Default for Effort {
    fn default() -> Self {
        Self {
            limit: PER_SECOND_MAX,
            now: SimTime::ZERO,
            at_once: 0,
            second: 0,
            steps: 0,
            by_node: Vec::new(),
            most: 0,
        }
    }
}

impl Effort {
    pub(super) const fn limit(&mut self, steps: u64) {
        self.limit = steps;
    }

    /// Returns the number of steps in the busiest second so far.
    pub(super) const fn most(&self) -> u64 {
        self.most
    }

    /// Counts one step of a node or of the environment. `what` describes the step for the panic
    /// message.
    ///
    /// # Panics
    ///
    /// Panics if a limit is exceeded, which indicates a bug in the state machines.
    pub(super) fn count(
        &mut self,
        now: SimTime,
        node: Option<NodeIndex>,
        what: impl FnOnce() -> String,
    ) {
        if now > self.now {
            self.now = now;
            self.at_once = 0;
            let second = now.as_nanos() / 1_000_000_000;
            if second != self.second {
                self.second = second;
                self.steps = 0;
                self.by_node.fill(0);
            }
        }
        self.at_once += 1;
        self.steps += 1;
        self.most = self.most.max(self.steps);
        if let Some(NodeIndex(index)) = node {
            let index = index as usize;
            if index >= self.by_node.len() {
                self.by_node.resize(index + 1, 0);
            }
            self.by_node[index] += 1;
        }
        assert!(
            self.at_once < AT_ONCE_MAX,
            "livelock at {now}: the state machines keep running without any time passing: {}",
            self.tell(&what())
        );
        assert!(
            self.steps <= self.limit,
            "livelock at {now}: more than {} steps in one simulated second: {}",
            self.limit,
            self.tell(&what())
        );
    }

    /// Describes the busiest node and the last step.
    fn tell(&self, what: &str) -> String {
        let numbered = (0..).map(NodeIndex).zip(&self.by_node);
        match numbered.max_by_key(|(_, steps)| **steps) {
            Some((node, steps)) => format!("{node} took {steps} of them, and the last was {what}"),
            None => format!("the last was {what}"),
        }
    }
}
