//! The limit on the work that a member performs between two opportunities to send heartbeats.

use crate::config::Config;

/// The number of steps is [`Config::inline_bytes_max`] divided by this number: 8,192 by default.
const INLINE_BYTES_PER_STEP: u64 = 128;

/// The smallest budget, with which a simulation still applies some entries without a job.
const STEPS_MIN: u64 = 4;

/// The work that a member may still perform on its own task, before it leaves the remaining entries
/// to a job.
///
/// The unit is a *step*, which takes about as long as one insertion into a large ordered map.
#[derive(Clone, Copy, Debug)]
pub struct ApplyBudget {
    /// The remaining steps, or `None` once more were charged than the budget had.
    steps: Option<u64>,
}

impl ApplyBudget {
    /// Creates the full budget of a member with this configuration.
    #[must_use]
    pub fn new(config: &Config) -> Self {
        let steps = (config.inline_bytes_max / INLINE_BYTES_PER_STEP).max(STEPS_MIN);
        Self { steps: Some(steps) }
    }

    /// Subtracts `steps` from the budget.
    pub fn charge(&mut self, steps: u64) {
        self.steps = self.steps.and_then(|left| left.checked_sub(steps));
    }

    /// Exceeds the budget, for work whose cost is unknown.
    pub const fn exceed(&mut self) {
        self.steps = None;
    }

    /// Returns whether more steps were charged than the budget had.
    #[must_use]
    pub const fn is_exceeded(&self) -> bool {
        self.steps.is_none()
    }
}
