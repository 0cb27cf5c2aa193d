//! Coverage points: important states that runs rarely reach.

pub(super) const BOTH_DIALLED: &str = "both ends dialled each other simultaneously";
pub(super) const DIALLED_AGAIN: &str = "one end redialled while the other still had the link";
pub(super) const LINK_TIMED_OUT: &str = "a link timed out";
pub(super) const LINK_RESET: &str = "a link was reset by a restarted node";
pub(super) const LINK_OVERFLOW: &str = "a link closed because its peer did not keep up";
pub(super) const SESSION_LOST: &str = "a session was interrupted";
pub(super) const CRASHED_IN_SESSION: &str = "a node crashed during a session";
pub(super) const CRASHED_IN_STEP: &str = "a node crashed between two outputs of a step";
pub(super) const EARLIER_CLOCK: &str = "a node restarted with an earlier clock";
pub(super) const VERSION_RAISED: &str =
    "a node raised its version above that of an earlier incarnation";
pub(super) const DUPLICATE_IDENTITY: &str = "a node discovered a running node with its own key";
pub(super) const LEFT_PARTITIONED: &str = "a node left during a partition";
pub(super) const DEPARTURE_LEARNT_LATE: &str = "a departure was missed and learnt later";
pub(super) const LIVE_PEER_PURGED: &str = "a live peer was purged";
pub(super) const CRASHED_PEER_PURGED: &str = "a crashed peer was purged";
pub(super) const REDISCOVERED: &str = "a purged peer was rediscovered";
pub(super) const RESTARTED_AFTER_LEAVING: &str = "a node restarted after leaving";
pub(super) const ISOLATED: &str = "a node lost its last neighbour";

/// All coverage points of the overlay scenarios.
pub(super) const ALL: &[&str] = &[
    BOTH_DIALLED,
    DIALLED_AGAIN,
    LINK_TIMED_OUT,
    LINK_RESET,
    LINK_OVERFLOW,
    SESSION_LOST,
    CRASHED_IN_SESSION,
    CRASHED_IN_STEP,
    EARLIER_CLOCK,
    VERSION_RAISED,
    DUPLICATE_IDENTITY,
    LEFT_PARTITIONED,
    DEPARTURE_LEARNT_LATE,
    LIVE_PEER_PURGED,
    CRASHED_PEER_PURGED,
    REDISCOVERED,
    RESTARTED_AFTER_LEAVING,
    ISOLATED,
    crate::short_lived::BURST_EXITED,
];
