//! The outcomes that the Raft scenarios permit although an application would notice them.
//!
//! The assumptions are those of the fault model in `docs/src/testing.md`, and the limits and the
//! open defects are listed in `docs/src/limits.md`.

use crate::Excuse;

// The operations to which excuses apply.
pub(super) const WRITES: &str = "completed writes";
pub(super) const READS: &str = "completed reads";
pub(super) const FINAL_REQUESTS: &str = "requests after the faults";
pub(super) const SPARSE_CHECKS: &str = "nodes in a sparse network";
pub(super) const ROLLBACKS: &str = "attempted rollbacks";

/// Defines a constant for each excuse, and the list of all excuses.
macro_rules! excuses {
    ($($constant:ident: $name:literal, $basis:expr, $out_of:expr, $limit_ppm:literal;)*) => {
        $(pub(super) const $constant: &str = $name;)*

        pub(super) const ALL: &[Excuse] = &[$(Excuse {
            name: $name,
            basis: $basis,
            out_of: $out_of,
            limit_ppm: $limit_ppm,
        }),*];
    };
}

const FAULTS_END: &str = "assumption 2, progress requires timely messages";
const MAJORITY: &str = "assumption 3, availability requires a majority";
const COPIES: &str = "assumption 4, durability requires a majority of the copies";
const UNKNOWN_VOTERS: &str = "open defect, a partitioned member can recover from an older state";
const HIDDEN_LOSS: &str = "open defect, a rolled-back voter can hide a lost quorum";

excuses! {
    WRITE_REJECTED: "a write was rejected",
        FAULTS_END, Some(WRITES), 300_000;
    WRITE_UNKNOWN: "a write on a running node had an unknown outcome",
        FAULTS_END, Some(WRITES), 100_000;
    READ_FAILED: "a read failed",
        FAULTS_END, Some(READS), 450_000;
    WRITES_LOST: "a recovery lost an acknowledged write",
        COPIES, None, 150_000;
    WRITE_UNOBSERVED: "only a member that crashed had applied an acknowledged write",
        COPIES, None, 20_000;
    RECOVERED_WITH_UNKNOWN_VOTERS: "a proof of a recovery overlooked unknown voters",
        UNKNOWN_VOTERS, None, 10_000;
    PROMISE_REVOKED: "a member broke a recovery promise that had overlooked another member",
        UNKNOWN_VOTERS, None, 20_000;

    OPERATOR_NEEDED: "a group without a certain majority waited for a forced recovery",
        MAJORITY, None, 30_000;
    CAUGHT_IN_CHANGE: "the voters required by a configuration change in progress were lost",
        MAJORITY, None, 5_000;
    AVAILABILITY_UNCLEAR: "only some configurations of a generation had a live majority",
        MAJORITY, None, 10_000;
    MAJORITY_LOST: "a generation lost its majority permanently",
        MAJORITY, None, 10_000;
    TOO_FEW_TO_CREATE: "no group was created, because only observers or leavers remained",
        "assumption 5, creation requires eligible nodes", None, 10_000;
    TOO_FEW_VOTERS: "a group rejected writes after the faults",
        "the setting min_voters", None, 30_000;
    REQUEST_REPEATED: "a request after the faults failed, and was repeated in time",
        "query_timeout, the eviction of sessions, and seals", Some(FINAL_REQUESTS), 150_000;
    SLOW_COPY: "a member exceeded a time limit while it kept copying events",
        FAULTS_END, None, 20_000;
    LATE_GENERATION: "the members converged only after a new generation had merged",
        "assumption 5, a group can be created twice", None, 10_000;
    STILL_LEAVING: "a member that was leaving did not have to converge",
        "the scenarios leave without a deadline", None, 30_000;

    NOT_ELECTABLE: "no node of a sparse network reached a quorum that would elect it",
        MAJORITY, None, 20_000;
    LEADER_UNREACHABLE: "a node served no requests without a link to the leader",
        FAULTS_END, Some(SPARSE_CHECKS), 450_000;
    QUORUM_ROLLED_BACK: "a leader reached a quorum only with a rolled-back voter",
        HIDDEN_LOSS, Some(SPARSE_CHECKS), 20_000;

    ROLLBACK_UNDETECTABLE: "a rollback was skipped because a member would not have detected it",
        "limit 7, a data directory must never be rolled back", Some(ROLLBACKS), 750_000;
    ROLLBACK_WITHOUT_QUORUM: "a rollback was skipped because the other voters were no quorum",
        HIDDEN_LOSS, Some(ROLLBACKS), 50_000;
}
