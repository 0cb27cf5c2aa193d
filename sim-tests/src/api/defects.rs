//! The open defects that the worlds find.
//!
//! Each defect has a saved world that must fail, and a predicate that excuses the violations which
//! it causes, so that frequent failures do not hide rare ones. The fix of a defect moves its world
//! to the regression tests, and deletes its entry here.

use super::actions::NodeAction;
use super::context::FAILOVER;
use super::journal::{CallRecord, CallResult, HandleRecord, HandleRole, Journal, Method, Stamp};
use crate::Excuse;

pub(super) struct OpenDefect {
    /// The name is the beginning of the defect's entry in `limits.md`.
    pub(super) excuse: Excuse,
    /// The name of the saved world in `worlds/open`.
    pub(super) world: &'static str,
    /// Returns whether the defect explains a violation of a run.
    pub(super) explains: fn(&Journal, &str) -> bool,
}

const fn excuse(name: &'static str, limit_ppm: u32) -> Excuse {
    Excuse {
        name,
        basis: "an open defect",
        out_of: None,
        limit_ppm,
    }
}

pub(super) const OPEN_DEFECTS: &[OpenDefect] = &[
    OpenDefect {
        excuse: excuse(
            "`leave` can report the last durable copy although another writer is online",
            5_000,
        ),
        world: "leave-during-handover",
        explains: false_last_copy,
    },
    OpenDefect {
        excuse: excuse(
            "In a group of three, a rolled-back voter never counts again",
            10_000,
        ),
        world: "rolled-back-voter",
        explains: distrusted_voter,
    },
    OpenDefect {
        excuse: excuse(
            "Opening an in-memory group while its last member leaves takes 8 s or more",
            5_000,
        ),
        world: "open-meets-last-leave",
        explains: joined_ended_generation,
    },
];

fn contains_any(violation: &str, phrases: &[&str]) -> bool {
    phrases.iter().any(|phrase| violation.contains(phrase))
}

/// Returns whether a violation is a lack of progress during the steps, and not a wrong result.
fn is_outage(violation: &str) -> bool {
    let phrases = [
        "fails with TimedOut",
        "fails with Unavailable",
        "Leave fails with FailedPrecondition",
        "does not catch up",
        "a request waits",
        "a lease is lost",
    ];
    contains_any(violation, &phrases)
}

fn is_lasting_outage(violation: &str) -> bool {
    is_outage(violation) || violation.starts_with("after the last step")
}

fn members(journal: &Journal) -> impl Iterator<Item = &HandleRecord> {
    journal
        .handles
        .iter()
        .filter(|handle| handle.role != HandleRole::Client)
}

fn false_last_copy(journal: &Journal, violation: &str) -> bool {
    const REFUSAL: &str = "last durable copy";
    // The group has no usable leader while such a call waits.
    let has_stalled = |call: &CallRecord| match &call.result {
        CallResult::Failed(failure) if failure.message.contains(REFUSAL) => {
            call.period.length() > FAILOVER && journal.has_successor(call)
        }
        _ => false,
    };
    violation.contains(REFUSAL) || (journal.calls.iter().any(has_stalled) && is_outage(violation))
}

/// Checks for a rollback without a fourth writer, after which another voter has failed or left.
fn distrusted_voter(journal: &Journal, violation: &str) -> bool {
    let mut rollbacks = journal
        .faults
        .iter()
        .filter(|it| it.action == NodeAction::RollBack);
    let has_lost_second_voter = rollbacks.any(|rollback| {
        let later = rollback.period.until.until(Stamp::NEVER);
        let mut faults = journal.faults.iter();
        journal
            .writer_nodes(rollback.period.extended(FAILOVER))
            .len()
            < 3
            && (faults.any(|fault| fault.period.from > later.from)
                || journal
                    .calls
                    .iter()
                    .any(|it| it.method == Method::Leave && it.period.overlaps(later)))
    });
    has_lost_second_voter && is_lasting_outage(violation)
}

/// Checks for a member that was opened while the last writer left, and was slow to come online.
fn joined_ended_generation(journal: &Journal, violation: &str) -> bool {
    let is_delayed = |new: &HandleRecord| {
        let from = new.period.from;
        let nearby = from
            .minus(journal.propagation())
            .until(from.plus(journal.propagation()));
        let ends_nearby = |old: &HandleRecord| old.opened < from && journal.may_end_in(old, nearby);
        let opening = from.until(new.online.min(new.period.until));
        opening.length() > FAILOVER / 2
            && !journal.has_writer(nearby)
            && members(journal).any(ends_nearby)
    };
    !journal.setup.is_durable && members(journal).any(is_delayed) && is_lasting_outage(violation)
}
