//! The outcomes that the oracles accept although no call of the application explains them.
//!
//! The open defects in [`defects`](super::defects) are the only other excuses.

use super::journal::{Journal, Period};
use crate::Excuse;

/// The coverage point that counts the calls and the leases of a run.
pub(super) const OPERATIONS: &str = "operations";

pub(super) const FAILOVER: Excuse = Excuse {
    name: "an operation failed or waited during a fault or the failover after it",
    basis: "assumption 2, and the idle timeout of 10 s",
    out_of: Some(OPERATIONS),
    limit_ppm: 50_000,
};

pub(super) const LOST_MAJORITY: Excuse = Excuse {
    name: "an operation failed or lost data after a lost majority or a split brain",
    basis: "assumptions 4 and 5",
    out_of: Some(OPERATIONS),
    limit_ppm: 20_000,
};

pub(super) const WRONG_KEY_TYPE: Excuse = Excuse {
    name: "an operation failed or lost data after a member had a wrong key type",
    basis: "assumption 1",
    out_of: Some(OPERATIONS),
    limit_ppm: 5_000,
};

pub(super) const ALL: [Excuse; 3] = [FAILOVER, LOST_MAJORITY, WRONG_KEY_TYPE];

/// The result of an oracle for one observation.
pub(super) type Finding = Result<Option<Excuse>, String>;

impl Journal {
    /// Returns the excuse for a loss of data that was observed by the end of `period`.
    pub(super) fn excuse_loss(&self, period: Period) -> Option<Excuse> {
        if self.settled.is_some_and(|settled| settled < period.from) {
            return None;
        }
        if self
            .first_untolerated_fault()
            .is_some_and(|at| at <= period.until)
        {
            return Some(LOST_MAJORITY);
        }
        let is_mistyped = self
            .first_mistyped_member()
            .is_some_and(|at| at <= period.until);
        (is_mistyped && !self.setup.is_durable).then_some(WRONG_KEY_TYPE)
    }

    /// Returns the excuse for a group that was unavailable at some time in `period`.
    pub(super) fn excuse_outage(&self, period: Period) -> Option<Excuse> {
        if self.is_disturbed(period) {
            return Some(FAILOVER);
        }
        let is_mistyped = self
            .first_mistyped_member()
            .is_some_and(|at| at <= period.until)
            && self.settled.is_none_or(|settled| period.from <= settled);
        self.excuse_loss(period)
            .or(is_mistyped.then_some(WRONG_KEY_TYPE))
    }
}
