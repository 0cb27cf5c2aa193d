//! The open defects that the worlds find.
//!
//! Each defect has a saved world that must fail, and a predicate that excuses the violations which
//! it causes, so that frequent failures do not hide rare ones. The fix of a defect moves its world
//! to the regression tests, and deletes its entry here.

use super::actions::{AdminCommand, NodeAction};
use super::context::FAILOVER;
use super::journal::{
    CallRecord, CallResult, Declaration, FaultRecord, HandleRecord, HandleRole, Journal, Method,
    Stamp,
};
use super::leases::model::{PENDING_TOKEN, WITHOUT_WRITER};
use super::world::{Credential, Protection};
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
            "Deleted data returns with a node that has missed more than eight deletions",
            10_000,
        ),
        world: "nine-missed-deletions",
        explains: missed_deletions,
    },
    OpenDefect {
        excuse: excuse(
            "Two nodes can hold an in-memory lease if one of them is a client",
            20_000,
        ),
        world: "two-holders",
        explains: two_holders,
    },
    OpenDefect {
        excuse: excuse(
            "A pending request for an in-memory lease can receive a lower fencing token",
            10_000,
        ),
        world: "pending-request-token",
        explains: outdated_token,
    },
    OpenDefect {
        excuse: excuse(
            "A deletion that the members have ignored can take effect later",
            50_000,
        ),
        world: "ignored-deletion",
        explains: ignored_command,
    },
    OpenDefect {
        excuse: excuse(
            "`Groups::leave` can report the shutdown of a running node",
            5_000,
        ),
        world: "leave-reports-shutdown",
        explains: false_shutdown,
    },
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
            "A cancelled open can stop a durable member that requires tickets",
            5_000,
        ),
        world: "cancelled-open-stops-member",
        explains: cancelled_restart,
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

/// Returns whether a violation is an effect of a generation that appears or ends unexpectedly.
fn concerns_generations(violation: &str) -> bool {
    contains_any(violation, &["generation", "the group was deleted"])
}

fn members(journal: &Journal) -> impl Iterator<Item = &HandleRecord> {
    journal
        .handles
        .iter()
        .filter(|handle| handle.role != HandleRole::Client)
}

fn is_hosted(journal: &Journal) -> bool {
    journal
        .processes
        .iter()
        .any(|process| process.hosts_since < Stamp::NEVER)
}

fn missed_deletions(journal: &Journal, violation: &str) -> bool {
    let was_member = |fault: &&FaultRecord| {
        let mut earlier = members(journal).filter(|handle| handle.period.from < fault.period.until);
        is_hosted(journal)
            || earlier.any(|handle| journal.process(handle.process).node == fault.node)
    };
    // A node needs some time to reconnect, and a member with a wrong key type stops.
    let faults = journal.faults.iter().filter(was_member);
    let absences = faults.map(|fault| fault.period.extended(FAILOVER));
    let stopped = journal.first_mistyped_member(Declaration::WrongKeyType);
    let has_missed_nine = absences
        .chain(stopped.map(|at| at.until(Stamp::NEVER)))
        .any(|absence| {
            let deletions = journal.deletions.iter();
            deletions
                .filter(|it| absence.contains(it.at.until(it.at)))
                .count()
                > 8
        });
    has_missed_nine && (concerns_generations(violation) || is_outage(violation))
}

fn two_holders(journal: &Journal, violation: &str) -> bool {
    !journal.setup.is_durable
        && violation.starts_with("one key has two holders")
        && violation.contains(WITHOUT_WRITER)
        && violation.contains("of a Client")
}

fn outdated_token(journal: &Journal, violation: &str) -> bool {
    !journal.setup.is_durable
        && violation.starts_with(PENDING_TOKEN)
        && violation.contains(WITHOUT_WRITER)
}

/// Checks for a command that the guest's own member has executed before the guest had a ticket.
fn ignored_command(journal: &Journal, violation: &str) -> bool {
    let has_effect = |call: &CallRecord| match call.method {
        Method::Admin(Some(AdminCommand::Delete)) => !call.is_refused(),
        Method::Admin(Some(AdminCommand::Create)) => call.result == CallResult::Succeeded,
        _ => false,
    };
    journal.setup.guest == Some(Credential::Ticket)
        && journal.admitted.is_some()
        && journal.calls.iter().any(has_effect)
        && (concerns_generations(violation)
            || is_outage(violation)
            || violation.starts_with("a member has a value that the guest has written"))
}

fn false_shutdown(_: &Journal, violation: &str) -> bool {
    violation.starts_with("Leave fails with Stopped")
        && violation.contains("the node has shut down")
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

/// Checks for an open that was cancelled while it replaced a member that cannot be passive.
fn cancelled_restart(journal: &Journal, violation: &str) -> bool {
    let replaces = |new: &HandleRecord| {
        members(journal).any(|old| {
            old.process == new.process
                && old.declaration != new.declaration
                && old.period.until < new.period.until
        })
    };
    let is_cancelled = |call: &&CallRecord| {
        matches!(call.method, Method::Open | Method::OpenOnline)
            && call.result == CallResult::Unfinished
    };
    let mut cancelled = journal
        .calls
        .iter()
        .filter(is_cancelled)
        .filter_map(|call| call.handle);
    journal.setup.is_durable
        && journal.setup.protection == Protection::Tickets
        && cancelled.any(|handle| replaces(journal.handle(handle)))
        && is_outage(violation)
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
        let ends_nearby = |old: &HandleRecord| {
            old.opened < from && nearby.contains(journal.end_of(old).until(journal.end_of(old)))
        };
        let opening = from.until(new.online.min(new.period.until));
        opening.length() > FAILOVER / 2
            && !journal.has_writer(nearby)
            && members(journal).any(ends_nearby)
    };
    !journal.setup.is_durable && members(journal).any(is_delayed) && is_lasting_outage(violation)
}
