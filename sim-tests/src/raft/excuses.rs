//! The outcomes that the Raft scenarios permit although an application would notice them.
//!
//! The assumptions are those of the fault model in `sim-tests/README.md`, and the limits are listed
//! in `docs/src/limits.md`. `sim-tests/EXCUSES.md` describes each excuse.

use crate::Excuse;

// The operations to which excuses apply.
pub(super) const REQUESTS: &str = "completed requests";
pub(super) const SPARSE_CHECKS: &str = "nodes in a sparse network";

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

excuses! {
    REQUEST_DISTURBED: "a request failed after a fault or an operator's action",
        "assumption 2, until two election timeouts later", Some(REQUESTS), 300_000;
    SESSION_EVICTED: "the eviction of a session left the outcome of a write unknown",
        "the size of the session table, which the run has lowered", Some(REQUESTS), 100_000;
    LEADER_UNREACHABLE: "a node served no requests without a link to the leader",
        "assumption 2, progress requires timely messages", Some(SPARSE_CHECKS), 450_000;
    SLOW_COPY: "a member exceeded a time limit while it kept copying events",
        "assumption 2, progress requires timely messages", None, 20_000;
    NO_MAJORITY: "a group that may have lacked voters did not have to make progress",
        "assumption 3, availability requires a majority", None, 80_000;
    COPIES_LOST: "an acknowledged write was lost with its copies",
        "assumption 4, durability requires a majority of the copies", None, 150_000;
    CREATION_DISTURBED: "a group was not created, or was created again after the faults",
        "assumption 5, the limits of group creation", None, 10_000;
    UNKNOWN_VOTERS: "a recovery overlooked a member",
        "limit 6, a partitioned member can recover from an older state", None, 20_000;
}
