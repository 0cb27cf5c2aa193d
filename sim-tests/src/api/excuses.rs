//! The outcomes that the oracles accept although no call of the application explains them.

use super::actions::AdminCommand;
use super::journal::{CallResult, Declaration, FaultRecord, Journal, Method, Period, Stamp};
use crate::Excuse;

/// The coverage point that counts the calls and the leases of a run.
pub(super) const OPERATIONS: &str = "operations";
/// The coverage point that counts the pairs of a producer and a consumer.
pub(super) const SUBSCRIPTIONS: &str = "pairs of a producer and a consumer";
/// The coverage point that counts the calls of functions.
pub(super) const FUNCTION_CALLS: &str = "calls of functions";

pub(super) const FAILOVER: Excuse = Excuse {
    name: "an operation failed or waited during a fault or the failover after it",
    basis: "assumption 2, and the idle timeout of 10 s",
    out_of: Some(OPERATIONS),
    limit_ppm: 50_000,
};

pub(super) const LOST_MAJORITY: Excuse = Excuse {
    name: "an operation failed or lost data after a lost majority",
    basis: "assumption 4",
    out_of: Some(OPERATIONS),
    limit_ppm: 20_000,
};

pub(super) const SPLIT_BRAIN: Excuse = Excuse {
    name: "two generations were active under a condition that the book lists",
    basis: "assumption 5",
    out_of: Some(OPERATIONS),
    limit_ppm: 2_000,
};

pub(super) const MISSING_VOTER: Excuse = Excuse {
    name: "the creation of a group waited for a missing voter",
    basis: "assumption 5",
    out_of: Some(OPERATIONS),
    limit_ppm: 5_000,
};

pub(super) const WRONG_TYPE: Excuse = Excuse {
    name: "an operation failed or lost data after a member had a wrong type",
    basis: "assumption 1",
    out_of: Some(OPERATIONS),
    limit_ppm: 5_000,
};

pub(super) const STREAM_FAULT: Excuse = Excuse {
    name: "a subscription reported a loss during a fault of either node or the failover after it",
    basis: "the idle timeout of 10 s",
    out_of: Some(SUBSCRIPTIONS),
    limit_ppm: 100_000,
};

pub(super) const UNDISCOVERED_CONSUMER: Excuse = Excuse {
    name: "a consumer missed first messages after a fault, or on a saturated link",
    basis: "the idle timeout of 10 s, and the announce interval of up to 22.5 s",
    out_of: Some(SUBSCRIPTIONS),
    limit_ppm: 50_000,
};

pub(super) const CALL_FAULT: Excuse = Excuse {
    name: "a call lost its connection or found no handler during or after a fault",
    basis: "the idle timeout of 10 s, and the announce interval of up to 22.5 s",
    out_of: Some(FUNCTION_CALLS),
    limit_ppm: 50_000,
};

pub(super) const OF_GROUPS: [Excuse; 5] = [
    FAILOVER,
    LOST_MAJORITY,
    SPLIT_BRAIN,
    MISSING_VOTER,
    WRONG_TYPE,
];
/// Some of these worlds begin with a split brain.
pub(super) const OF_CREATION: [Excuse; 4] = [
    FAILOVER,
    LOST_MAJORITY,
    Excuse {
        limit_ppm: 50_000,
        ..SPLIT_BRAIN
    },
    MISSING_VOTER,
];
pub(super) const OF_STREAMS: [Excuse; 2] = [STREAM_FAULT, UNDISCOVERED_CONSUMER];
pub(super) const ALL: [Excuse; 8] = [
    FAILOVER,
    LOST_MAJORITY,
    SPLIT_BRAIN,
    MISSING_VOTER,
    WRONG_TYPE,
    STREAM_FAULT,
    UNDISCOVERED_CONSUMER,
    CALL_FAULT,
];

/// The result of an oracle for one observation.
pub(super) type Finding = Result<Option<Excuse>, String>;

impl Journal {
    /// Returns the excuse for a loss of data or a conflict that was observed by the end of
    /// `period`.
    pub(super) fn excuse_loss(&self, period: Period) -> Option<Excuse> {
        self.excuse_lost_copies(period)
            .or_else(|| self.excuse_split_brain(period))
    }

    /// Like [`excuse_loss`](Self::excuse_loss), but without a split brain, which only seals the
    /// writes of its loser.
    pub(super) fn excuse_lost_copies(&self, period: Period) -> Option<Excuse> {
        if self.is_settled_before(period) {
            return None;
        }
        let mut faults = self.untolerated_faults();
        if faults.any(|fault| fault.period.from <= period.until) || self.is_forced(period) {
            return Some(LOST_MAJORITY);
        }
        self.excuse_wrong_type(Declaration::WrongKeyType, period)
            .filter(|_| !self.setup.is_durable)
    }

    fn is_settled_before(&self, period: Period) -> bool {
        self.settled.is_some_and(|settled| settled < period.from)
    }

    /// Returns whether an operator may have risked a loss by the end of `period`.
    fn is_forced(&self, period: Period) -> bool {
        // The generation that a guest has created on its own node counts once it is admitted.
        let is_admitted = self.admitted.is_some_and(|at| at <= period.until);
        let of_guest = self.calls.iter().filter(|call| {
            is_admitted
                && call.method == Method::Admin(Some(AdminCommand::Create))
                && call.result == CallResult::Succeeded
        });
        let forced = self.forced_commands().map(|(_, call)| call);
        forced
            .chain(of_guest)
            .any(|call| call.period.from <= period.until)
    }

    /// Returns whether the group may need an operator at the time `now`. Shutdowns, crashes and
    /// restarts alone never require one.
    pub(super) fn may_need_operator(&self, now: Stamp) -> bool {
        let now = now.until(now);
        let mistyped = self.excuse_wrong_type(Declaration::WrongKeyType, now);
        self.untolerated_faults().any(FaultRecord::hides_node)
            || self.excuse_split_brain(now).or(mistyped).is_some()
    }

    pub(super) fn excuse_failover(&self, period: Period) -> Option<Excuse> {
        let mut faults = self.faults.iter();
        let is_cause = |fault| {
            self.disturbance(fault)
                .is_some_and(|it| it.overlaps(period))
                && !self.is_dispensable(fault)
        };
        faults.any(is_cause).then_some(FAILOVER)
    }

    /// Returns the excuse for a group that was unavailable at some time in `period`.
    pub(super) fn excuse_outage(&self, period: Period) -> Option<Excuse> {
        self.excuse_failover(period)
            .or_else(|| self.awaits_missing_voter(period).then_some(MISSING_VOTER))
            .or_else(|| self.excuse_loss(period))
            .or_else(|| self.excuse_wrong_type(Declaration::WrongKeyType, period))
    }

    /// Returns the excuse for the effects of a member that was opened as `declaration`.
    pub(super) fn excuse_wrong_type(
        &self,
        declaration: Declaration,
        period: Period,
    ) -> Option<Excuse> {
        let is_mistyped = self
            .first_mistyped_member(declaration)
            .is_some_and(|at| at <= period.until);
        (is_mistyped && !self.is_settled_before(period)).then_some(WRONG_TYPE)
    }

    /// Returns the excuse for two generations that were active together by the end of `period`.
    pub(super) fn excuse_split_brain(&self, period: Period) -> Option<Excuse> {
        let is_permitted = self.may_split(period.until) || self.is_forced(period);
        (is_permitted && !self.is_settled_before(period)).then_some(SPLIT_BRAIN)
    }
}
