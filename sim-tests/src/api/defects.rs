//! The open defects that the worlds find.
//!
//! Each defect has a saved world that must fail, and a predicate that excuses the runs with that
//! defect, so that frequent failures do not hide rare ones. The fix of a defect moves its world to
//! the regression tests, and deletes its entry here.

use super::actions::{AdminCommand, NodeAction};
use super::context::FAILOVER;
use super::journal::{
    CallRecord, CallResult, Declaration, HandleRecord, HandleRole, Journal, Method, Stamp,
};
use super::world::{Credential, Protection};
use crate::Excuse;

pub(super) struct OpenDefect {
    /// The name is the beginning of the defect's entry in `limits.md`.
    pub(super) excuse: Excuse,
    /// The name of the saved world in `worlds/open`.
    pub(super) world: &'static str,
    /// Returns whether the defect explains the violation of a run.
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
            20_000,
        ),
        world: "nine-missed-deletions",
        explains: |journal, _| has_missed_nine_deletions(journal),
    },
    OpenDefect {
        excuse: excuse(
            "Two nodes can hold an in-memory lease if one of them is a client",
            20_000,
        ),
        world: "two-holders",
        explains: |journal, violation| {
            !journal.setup.is_durable
                && (violation.contains("two holders") || violation.contains("fencing token"))
                && violation.contains("of a Client")
        },
    },
    OpenDefect {
        excuse: excuse(
            "A deletion that the members have ignored can take effect later",
            20_000,
        ),
        world: "ignored-deletion",
        explains: |journal, violation| {
            has_ignored_deletion(journal)
                && (violation.contains("delet") || violation.contains("a new generation"))
        },
    },
    OpenDefect {
        excuse: excuse(
            "A node without a ticket can use up the groups of a host",
            50_000,
        ),
        world: "guest-fills-host",
        explains: |journal, violation| {
            journal.has_guest_groups
                && journal
                    .processes
                    .iter()
                    .any(|it| it.hosts_since < Stamp::NEVER)
                && violation.contains("joined the maximum")
        },
    },
    OpenDefect {
        excuse: excuse(
            "`Groups::leave` can report the shutdown of a running node",
            20_000,
        ),
        world: "leave-reports-shutdown",
        explains: |_, violation| {
            violation.starts_with("Leave fails with Stopped")
                && violation.contains("the node has shut down")
        },
    },
    OpenDefect {
        excuse: excuse(
            "In a group of three, a rolled-back voter never counts again",
            20_000,
        ),
        world: "rolled-back-voter",
        explains: |journal, violation| has_unreplaced_rollback(journal) && is_outage(violation),
    },
    OpenDefect {
        excuse: excuse(
            "`leave` can report the last durable copy although another writer is online",
            5_000,
        ),
        world: "leave-during-handover",
        explains: |journal, violation| has_refused_departure(journal) && is_outage(violation),
    },
    OpenDefect {
        excuse: excuse(
            "A host can wait forever for a group that was deleted",
            5_000,
        ),
        world: "host-joins-deleted-group",
        explains: |journal, violation| {
            let is_hosted = journal
                .processes
                .iter()
                .any(|it| it.hosts_since < Stamp::NEVER);
            let has_crashed = journal
                .faults
                .iter()
                .any(|it| it.action == NodeAction::Crash);
            is_hosted && has_crashed && violation.ends_with("end the tasks of the group")
        },
    },
    OpenDefect {
        excuse: excuse(
            "A cancelled open can stop a durable member that requires tickets",
            5_000,
        ),
        world: "cancelled-open-stops-member",
        explains: |journal, violation| has_cancelled_restart(journal) && is_outage(violation),
    },
    OpenDefect {
        excuse: excuse(
            "A client can report a missing ticket although its member is only unreachable",
            5_000,
        ),
        world: "frozen-member-denies-client",
        explains: |journal, violation| {
            !journal.faults.is_empty()
                && violation.starts_with("Open fails with PermissionDenied")
                && violation.contains("lacks a valid ticket")
        },
    },
];

/// Returns whether an open was cancelled while it replaced a member that cannot be passive.
fn has_cancelled_restart(journal: &Journal) -> bool {
    let members = || {
        journal
            .handles
            .iter()
            .filter(|handle| handle.role != HandleRole::Client)
    };
    let replaces = |new: &HandleRecord| {
        members().any(|old| {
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
        && cancelled.any(|it| replaces(journal.handle(it)))
}

fn has_missed_nine_deletions(journal: &Journal) -> bool {
    // A node needs some time to reconnect, and a member with a wrong key type stops.
    let absences = journal
        .faults
        .iter()
        .map(|fault| fault.period.extended(FAILOVER));
    let stopped = journal.first_mistyped_member(Declaration::WrongKeyType);
    absences
        .chain(stopped.map(|at| at.until(Stamp::NEVER)))
        .any(|absence| {
            let deletions = journal.deletions.iter();
            deletions
                .filter(|it| absence.contains(it.at.until(it.at)))
                .count()
                > 8
        })
}

/// Returns whether a member has failed to leave, although a writer could have replaced it.
fn has_refused_departure(journal: &Journal) -> bool {
    journal.calls.iter().any(|call| {
        let is_last = matches!(&call.result, CallResult::Failed(it) if it.message.contains("last durable copy"));
        is_last && journal.has_successor(call)
    })
}

/// Returns whether the guest has deleted its own member, and has received a ticket afterwards.
fn has_ignored_deletion(journal: &Journal) -> bool {
    let deletes = |call: &CallRecord| {
        call.method == Method::Admin(Some(AdminCommand::Delete)) && !call.is_refused()
    };
    journal.setup.guest == Some(Credential::Ticket)
        && journal.admitted.is_some()
        && journal.calls.iter().any(deletes)
}

/// Returns whether a node was rolled back while no fourth writer could take its vote.
fn has_unreplaced_rollback(journal: &Journal) -> bool {
    let mut rollbacks = journal
        .faults
        .iter()
        .filter(|it| it.action == NodeAction::RollBack);
    rollbacks.any(|rollback| {
        journal
            .writer_nodes(rollback.period.extended(FAILOVER))
            .len()
            < 3
    })
}

/// Returns whether a violation is a lack of progress, as opposed to a wrong result.
fn is_outage(violation: &str) -> bool {
    let phrases = [
        "after the last step",
        "without a cause: the",
        "does not come online",
        "a request waits",
        "a lease is lost",
        "Leave fails",
    ];
    phrases.iter().any(|phrase| violation.contains(phrase))
}
