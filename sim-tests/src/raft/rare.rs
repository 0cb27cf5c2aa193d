//! The coverage points of the Raft scenarios: important states that runs rarely reach.

use std::sync::LazyLock;

use super::excuses;
use super::rules::points::OF_RULES;

pub(super) const TAIL_AT_ELECTION: &str = "a leader was elected with uncommitted entries";
pub(super) const TRUNCATED: &str = "conflicting entries were truncated";
pub(super) const RESTORED: &str = "a snapshot was installed";
pub(super) const SOURCE_LOST: &str = "a node crashed while another fetched a snapshot from it";
pub(super) const SERVED_BY_FOLLOWER: &str = "a follower served entries to another";
pub(super) const PROMOTED: &str = "a member was promoted to voter";
pub(super) const DEMOTED: &str = "a voter was demoted";
pub(super) const VOTE_TRANSFERRED: &str = "a member that was shutting down transferred its vote";
pub(super) const REPLACED: &str = "a voter was replaced by a later incarnation of its peer";
pub(super) const TRANSFERRED: &str = "leadership was transferred";
pub(super) const VOTE_REMEMBERED: &str = "a second vote was refused after a restart";
pub(super) const CRASHED_UNSYNCED: &str = "a node crashed with unsynced writes";
pub(super) const WRITES_LOST: &str = "a crash lost writes";
pub(super) const CRASHED_IN_STEP: &str = "a node crashed between two outputs of a step";
pub(super) const JOB_STALLED: &str = "a job stalled";
pub(super) const JOB_FAILED: &str = "a job failed";
pub(super) const JOB_INTERRUPTED: &str = "a node crashed during a job";
pub(super) const EVENTS_COPIED: &str = "a member read events for another";
pub(super) const SYNC_FAILED: &str = "a sync failed";
pub(super) const DISK_FULL: &str = "a disk was full";
pub(super) const PRE_VOTE_REFUSED: &str = "a pre-vote was refused";
pub(super) const STEPPED_DOWN: &str = "a leader stepped down within its term";
pub(super) const TWO_LEADERS: &str = "a leader was elected while an older one still led";
pub(super) const READ_AFTER_LEADING: &str = "a leader's read was answered after it lost leadership";
pub(super) const READ_FAILED: &str = "a read failed";
pub(super) const OUTPUT_LOST: &str = "a command was applied, but its output was lost";
pub(super) const CANCELLED: &str = "a command was cancelled and never applied";
pub(super) const CANCELLED_TOO_LATE: &str = "a command was cancelled but still applied";
pub(super) const DUPLICATE: &str = "a command was in the log twice";
pub(super) const RESENT: &str = "a committed command was rejected, and applied at a later index";
pub(super) const LEFT_GENERATION: &str =
    "a member without a log left a generation that had no quorum";
pub(super) const LEFT_GROUP: &str = "a member left the group permanently";
pub(super) const CREATED_AGAIN: &str = "there was more than one generation";
pub(super) const SEALED: &str = "a generation yielded to another one";
pub(super) const WINNER_CHOSEN: &str = "an operator chose the winner of a conflict";
pub(super) const LOSER_CHOSEN: &str = "an operator chose the sealed generation of a conflict";
pub(super) const REOPENED: &str = "a sealed generation was reopened";
pub(super) const DISCARDED: &str = "a member discarded a generation for another";
pub(super) const DISCARDED_WITH_DATA: &str =
    "a member discarded a generation in which commands had been applied";
pub(super) const DISCARDED_EARLY: &str =
    "a member discarded a generation of which it had not applied everything";
pub(super) const CALL_DISCARDED: &str = "a call ended because its generation was discarded";
pub(super) const INEFFECTIVE_SEAL: &str = "a `Sealed` entry did not make the members switch";
pub(super) const MERGED: &str = "two available generations merged";
pub(super) const QUORUM_LOST: &str = "a member reported a lost quorum";
pub(super) const RECOVERED: &str = "a group was recovered with proof";
pub(super) const RECOVERY_FORCED: &str = "a group was recovered without proof";
pub(super) const FOLLOWED: &str =
    "a member switched to a generation that was recovered from its own";
pub(super) const FOLLOWED_LATE: &str =
    "a member that had not participated in a recovery switched to the recovered generation";
pub(super) const FORK_MET: &str = "a recovered generation merged with its parent";
pub(super) const ROLLED_BACK: &str = "a rollback removed log entries from a store";
pub(super) const ROLLBACK_SKIPPED: &str =
    "a rollback was skipped because it would have been unsafe";
pub(super) const ROLLED_BACK_VOTE: &str = "a rollback lowered the term of a store";
pub(super) const ROLLED_BACK_COUNTED: &str =
    "a member whose store had been rolled back became a voter again";
pub(super) const AVAILABLE_IN_SPARSE_NETWORK: &str =
    "a group stayed available in a partially connected network";
pub(super) const DEPARTED_RESPONDED: &str = "a departed member responded to a message";
pub(super) const MINORITY_BROKEN: &str = "some nodes stayed faulty until the end";
pub(super) const SPLIT_APPEND: &str = "the entries for a follower did not fit in one append";
pub(super) const EMPTY_PROBE: &str = "the entries of a probe were too large to be sent";
pub(super) const FULL_WINDOW: &str = "the window of in-flight appends was full";
pub(super) const BACKLOG: &str = "a backlog of appends required a separate heartbeat";
pub(super) const FAR_BEHIND: &str = "a follower was too far behind to catch up from the leader";
pub(super) const OVERTAKEN: &str = "a control message overtook a backlog";

/// The coverage points of the limits of replication and of the links, which both scenarios must
/// reach.
pub(super) const OF_LIMITS: &[&str] = &[
    SPLIT_APPEND,
    EMPTY_PROBE,
    FULL_WINDOW,
    BACKLOG,
    FAR_BEHIND,
    OVERTAKEN,
];

/// The coverage points that `raft-small` must reach.
pub(super) static REQUIRED_OF_SMALL: LazyLock<Vec<&str>> =
    LazyLock::new(|| [OF_LIMITS, OF_RULES].concat());

/// The coverage points of `raft-chaos`.
pub(super) const ALL: &[&str] = &[
    TAIL_AT_ELECTION,
    TRUNCATED,
    RESTORED,
    SOURCE_LOST,
    SERVED_BY_FOLLOWER,
    PROMOTED,
    DEMOTED,
    REPLACED,
    TRANSFERRED,
    VOTE_REMEMBERED,
    CRASHED_UNSYNCED,
    WRITES_LOST,
    CRASHED_IN_STEP,
    JOB_STALLED,
    JOB_FAILED,
    JOB_INTERRUPTED,
    EVENTS_COPIED,
    SYNC_FAILED,
    DISK_FULL,
    PRE_VOTE_REFUSED,
    STEPPED_DOWN,
    TWO_LEADERS,
    READ_AFTER_LEADING,
    READ_FAILED,
    excuses::SESSION_EVICTED,
    OUTPUT_LOST,
    CANCELLED,
    CANCELLED_TOO_LATE,
    DUPLICATE,
    RESENT,
    excuses::NO_MAJORITY,
    LEFT_GENERATION,
    LEFT_GROUP,
    CREATED_AGAIN,
    SEALED,
    WINNER_CHOSEN,
    LOSER_CHOSEN,
    REOPENED,
    DISCARDED,
    DISCARDED_WITH_DATA,
    DISCARDED_EARLY,
    CALL_DISCARDED,
    INEFFECTIVE_SEAL,
    MERGED,
    QUORUM_LOST,
    RECOVERED,
    RECOVERY_FORCED,
    FOLLOWED,
    FOLLOWED_LATE,
    excuses::COPIES_LOST,
    FORK_MET,
    DEPARTED_RESPONDED,
    AVAILABLE_IN_SPARSE_NETWORK,
    MINORITY_BROKEN,
];

/// The coverage points of `raft-small`.
pub(super) const OF_SMALL: &[&str] = &[
    TAIL_AT_ELECTION,
    TRUNCATED,
    RESTORED,
    DEMOTED,
    TRANSFERRED,
    TWO_LEADERS,
    ROLLED_BACK,
    ROLLED_BACK_VOTE,
    ROLLED_BACK_COUNTED,
    SEALED,
    WINNER_CHOSEN,
    LOSER_CHOSEN,
    REOPENED,
    DISCARDED,
    DISCARDED_WITH_DATA,
    DISCARDED_EARLY,
    CALL_DISCARDED,
    INEFFECTIVE_SEAL,
    MERGED,
    RECOVERED,
];
