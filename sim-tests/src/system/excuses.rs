//! The reasons for which the checkers accept an outcome that an application would notice.
//!
//! `EXCUSES.md` describes each excuse, and `README.md` numbers the assumptions of the fault model.

use smalti_sim::reached;

use crate::Excuse;

/// The results of operations, the leases that were held, and one check of each workload's progress
/// per second.
const OPERATIONS: &str = "operations";
pub(super) const TIMESTAMPS: &str = "timestamps";
pub(super) const DYNAMIC_GROUPS: &str = "groups created at run time";

pub(super) const NO_MAJORITY: Excuse = Excuse {
    name: "a node had no majority",
    basis: "assumption 3",
    out_of: Some(OPERATIONS),
    limit_ppm: 80_000,
};

pub(super) const RECENT_FAULT: Excuse = Excuse {
    name: "a fault had not ended 10 s earlier",
    basis: "assumption 2",
    out_of: Some(OPERATIONS),
    limit_ppm: 20_000,
};

pub(super) const SLOWNESS: Excuse = Excuse {
    name: "the network or the disks were slow",
    basis: "assumption 2, and the timeout of the operation",
    out_of: Some(OPERATIONS),
    limit_ppm: 2_000,
};

pub(super) const LOSSY_GATEWAY: Excuse = Excuse {
    name: "a client had a lossy path to a gateway",
    basis: "a client leaves only a gateway that has received no request for 4 s",
    out_of: Some(OPERATIONS),
    limit_ppm: 500,
};

pub(super) const WRONG_CLOCK: Excuse = Excuse {
    name: "a wall clock was wrong",
    basis: "a timestamp steps back if the leader's clock is more than 10 s behind",
    out_of: Some(TIMESTAMPS),
    limit_ppm: 5_000,
};

pub(super) const LOST_COPIES: Excuse = Excuse {
    name: "a majority of the copies was lost",
    basis: "assumption 4",
    out_of: None,
    limit_ppm: 420_000,
};

pub(super) const STRANDED_READER: Excuse = Excuse {
    name: "the operator moved a reader to a new generation",
    basis: "assumption 4, and a lost majority that cannot be proved",
    out_of: None,
    limit_ppm: 10_000,
};

pub(super) const FEW_COPIES: Excuse = Excuse {
    name: "a new group may have lost its copies",
    basis: "assumption 4",
    out_of: Some(DYNAMIC_GROUPS),
    limit_ppm: 500_000,
};

pub(super) const NO_BOOTSTRAP_PEER: Excuse = Excuse {
    name: "a bootstrap peer was removed early",
    basis: "assumption 5",
    out_of: None,
    limit_ppm: 30_000,
};

pub(super) const UNAUDITED_FILES: Excuse = Excuse {
    name: "the files of a deleted group were not audited",
    basis: "a group that requires tickets has no passive member",
    out_of: None,
    limit_ppm: 40_000,
};

pub(super) const ALL: &[Excuse] = &[
    NO_MAJORITY,
    RECENT_FAULT,
    SLOWNESS,
    LOSSY_GATEWAY,
    WRONG_CLOCK,
    LOST_COPIES,
    STRANDED_READER,
    FEW_COPIES,
    NO_BOOTSTRAP_PEER,
    UNAUDITED_FILES,
];

/// Counts an operation, and the excuse that its outcome has needed.
pub(super) fn count_operation(excuse: Option<Excuse>) {
    reached(OPERATIONS);
    if let Some(excuse) = excuse {
        reached(excuse.name);
    }
}
