//! Coverage points: important states that runs rarely reach.

use smalti_consensus::StorageError;

pub(super) const UNKNOWN: &str = "a command had an unknown outcome";
pub(super) const DURABLE: &str = "the group was durable";
pub(super) const REAL_STORES: &str = "the group was durable, on real stores with torn writes";
pub(super) const VOLATILE: &str = "the group was in memory";
pub(super) const TICKETS: &str = "members required tickets, which expired";
pub(super) const MAJORITY_DOWN: &str = "a majority of the hosts was down simultaneously";
pub(super) const WRITES_LOST: &str = "a crash lost writes";
pub(super) const SLOW_DISK: &str = "disks were slow at times";
pub(super) const SLOW_NODE: &str = "nodes were slow at times";
pub(super) const WRITE_FAILED: &str = "a group stopped on a host because a disk write failed";
pub(super) const SYNC_FAILED: &str = "a group stopped on a host because a disk sync failed";
pub(super) const DISK_FULL: &str = "a group stopped on a host whose disk was full";
pub(super) const REFUSED: &str = "a host with a failed disk could not join again";
pub(super) const RESTARTED: &str = "a host on which the group had stopped was restarted";
pub(super) const DISCARDED: &str = "two generations met, and one was discarded";
pub(super) const DISCARDED_WITH_DATA: &str =
    "two generations met, and one with applied commands was discarded";
pub(super) const QUORUM_LOST: &str =
    "the group lost its quorum without proof that the loss was permanent";
pub(super) const RECOVERY_FORCED: &str = "an operator forced a recovery";
pub(super) const NO_SURVIVING_LOG: &str =
    "no surviving member had a log, so the recovery required an operator";
pub(super) const RECOVERED: &str = "the group was recovered with proof";
pub(super) const RECOVERED_BY_OPERATOR: &str =
    "the group was recovered without proof, by an operator";
pub(super) const RECOVERED_AFTER_TIMEOUT: &str =
    "the group was recovered without proof, after a timeout";
pub(super) const SWITCHED_LATE: &str = "a host switched to a generation that was recovered without it, and received its previous \
     state";
pub(super) const LOST: &str = "an acknowledged write is missing from the final state";
pub(super) const UNCHECKED: &str = "the initial state of a generation was never observed";

/// All coverage points of `groups-chaos`, except for the one in `EXCUSES`.
pub(super) const ALL: &[&str] = &[
    UNKNOWN,
    DURABLE,
    REAL_STORES,
    VOLATILE,
    TICKETS,
    MAJORITY_DOWN,
    WRITES_LOST,
    SLOW_DISK,
    SLOW_NODE,
    WRITE_FAILED,
    SYNC_FAILED,
    DISK_FULL,
    REFUSED,
    RESTARTED,
    DISCARDED,
    DISCARDED_WITH_DATA,
    QUORUM_LOST,
    RECOVERY_FORCED,
    NO_SURVIVING_LOG,
    RECOVERED,
    RECOVERED_BY_OPERATOR,
    RECOVERED_AFTER_TIMEOUT,
    SWITCHED_LATE,
    LOST,
];

/// The coverage points that exempt a run from a check, each with its maximum frequency per million
/// runs.
pub(super) const EXCUSES: &[(&str, u32)] = &[(NO_SURVIVING_LOG, 60_000), (UNCHECKED, 30_000)];

/// Returns the coverage point for a group that has stopped because of `error`. The production store
/// also writes during a sync. The function therefore classifies the failure by the disk operation
/// that `error` names, not by the store method that failed.
pub(super) fn stopped_by(error: &StorageError) -> &'static str {
    match error {
        StorageError::Full { .. } => DISK_FULL,
        StorageError::Disk {
            operation: doing, ..
        } if doing.starts_with("writing") => WRITE_FAILED,
        _ => SYNC_FAILED,
    }
}
