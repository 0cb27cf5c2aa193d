//! Estimates the cost of commands, so that a member applies the costly ones in a job.
//!
//! The size of a command says little about its cost, because a few bytes can remove a million
//! elements. An estimate affects only the thread that applies a command, and never the result.

use smalti_consensus::application::ApplyBudget;

/// The number of bytes of a command that are decoded in one step.
const DECODED_BYTES_PER_STEP: usize = 512;

/// The number of bytes of a stored element that are copied into a reply, or freed, in one step.
const STORED_BYTES_PER_STEP: usize = 8 << 10;

/// Charges the work on the elements of one collection to a budget.
pub struct CostMeter<'a> {
    budget: &'a mut ApplyBudget,
    steps_per_element: u64,
}

impl<'a> CostMeter<'a> {
    /// Creates a meter for a collection whose elements have at most `element_len_max` bytes.
    pub(crate) const fn new(budget: &'a mut ApplyBudget, element_len_max: usize) -> Self {
        Self {
            budget,
            steps_per_element: 1 + (element_len_max / STORED_BYTES_PER_STEP) as u64,
        }
    }

    /// Charges the decoding of `len` bytes.
    pub(crate) fn charge_bytes(&mut self, len: usize) {
        self.charge_steps(len / DECODED_BYTES_PER_STEP);
    }

    /// Charges work that does not depend on the size of the elements.
    pub(crate) fn charge_steps(&mut self, steps: usize) {
        self.budget.charge(steps as u64);
    }

    /// Charges the insertion, removal or lookup of `count` elements.
    pub(crate) fn charge_elements(&mut self, count: usize) {
        let steps = self.steps_per_element.saturating_mul(count as u64);
        self.budget.charge(steps);
    }

    /// Charges one element for each item, and stops iterating once the budget is exceeded.
    pub(crate) fn charge_each(&mut self, mut items: impl Iterator) {
        while !self.is_exceeded() && items.next().is_some() {
            self.charge_elements(1);
        }
    }

    pub(crate) const fn is_exceeded(&self) -> bool {
        self.budget.is_exceeded()
    }
}
