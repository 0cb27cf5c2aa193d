//! States that matter and are seldom reached.

pub(super) const TAIL_AT_ELECTION: &str = "a leader was elected with entries not committed";
pub(super) const TRUNCATED: &str = "entries that conflicted were cut off";
pub(super) const RESTORED: &str = "a snapshot was installed";
pub(super) const SOURCE_LOST: &str = "a node crashed while another fetched a snapshot from it";
pub(super) const SERVED_BY_FOLLOWER: &str = "a follower served entries to another";
pub(super) const PROMOTED: &str = "a member began to vote";
pub(super) const DEMOTED: &str = "a member ceased to vote";
pub(super) const VOTE_TRANSFERRED: &str = "a member that was shutting down transferred its vote";
pub(super) const REPLACED: &str = "a voter was replaced by a later life of its peer";
pub(super) const TRANSFERRED: &str = "leadership was handed over";
pub(super) const VOTE_REMEMBERED: &str = "a second vote was refused after a restart";
pub(super) const CRASHED_UNSYNCED: &str = "a node crashed with writes not durable";
pub(super) const WRITES_LOST: &str = "a crash lost writes";
pub(super) const CRASHED_IN_STEP: &str = "a node crashed between two outputs of a step";
pub(super) const SYNC_FAILED: &str = "a sync failed";
pub(super) const DISK_FULL: &str = "a disk was full";
pub(super) const PRE_VOTE_REFUSED: &str = "a pre-vote was refused";
pub(super) const STEPPED_DOWN: &str = "a leader stepped down within its term";
pub(super) const TWO_LEADERS: &str = "a leader was elected while an older one still led";
pub(super) const READ_AFTER_LEADING: &str = "a read of a leader was answered once it led no longer";
pub(super) const READ_FAILED: &str = "a read was not answered in time";
pub(super) const SESSION_LOST: &str = "a call ended unknown while its node went on";
pub(super) const OUTPUT_LOST: &str = "a command was applied, but its output was gone";
pub(super) const GAVE_UP: &str = "a command was given up and never applied";
pub(super) const GAVE_UP_TOO_LATE: &str = "a command was given up and applied all the same";
pub(super) const DUPLICATE: &str = "a command was in the log twice";
pub(super) const RESENT: &str = "a command was in the log, refused there, and applied later";
pub(super) const CAUGHT_IN_CHANGE: &str =
    "a change of voters was under way when those that it needed were lost";
pub(super) const UNCLEAR: &str =
    "voters were known to some of a generation, and no majority of them lived";
pub(super) const TOO_FEW_TO_CREATE: &str = "no group was created, and too few were left to do so";
pub(super) const LEFT_GENERATION: &str =
    "a member without a log left a generation that had no quorum";
pub(super) const LEFT_GROUP: &str = "a member left the group for good";
pub(super) const CREATED_AGAIN: &str = "there was more than one generation";
pub(super) const SEALED: &str = "a generation yielded to another one";
pub(super) const WINNER_KEPT: &str = "an operator chose the winner of a conflict";
pub(super) const LOSER_KEPT: &str = "an operator chose the sealed generation of a conflict";
pub(super) const REOPENED: &str = "a generation that had ended was reopened";
pub(super) const DISCARDED: &str = "a member discarded a generation for another";
pub(super) const DISCARDED_WITH_DATA: &str =
    "a member discarded a generation in which commands had been applied";
pub(super) const DISCARDED_EARLY: &str =
    "a member discarded a generation of which it had not applied everything";
pub(super) const CALL_DISCARDED: &str = "a call ended with its generation";
pub(super) const SEALED_IN_VAIN: &str = "a `Sealed` entry did not make the members switch";
pub(super) const MERGED: &str = "two generations that could both go on became one";
pub(super) const STALLED: &str = "a group stood still, and it was not proved that it had to";
pub(super) const RECOVERED: &str = "a group was recovered, by proof";
pub(super) const RECOVERED_BY_ORDER: &str = "a group was recovered without proof";
pub(super) const RECOVERED_UNKNOWING: &str =
    "a group was recovered by proof while voters that nobody who took part knew of could go on";
pub(super) const FOLLOWED: &str =
    "a member followed into a generation that was recovered from its own";
pub(super) const FOLLOWED_LATE: &str =
    "a member followed that had not taken part in the recovery, with what it had";
pub(super) const RECOVERY_LOST: &str = "something acknowledged was lost with a recovery";
pub(super) const FORK_MET: &str =
    "a generation that was recovered and the one before it became one";
pub(super) const ROLLED_BACK: &str = "a store was rolled back behind what its member had had";
pub(super) const ROLLED_BACK_SPARED: &str =
    "a store was not rolled back, since not all others would have noticed";
pub(super) const ROLLED_BACK_VOTE: &str =
    "a store was rolled back from before a later term than its last";
pub(super) const ROLLED_BACK_COUNTED: &str =
    "a member whose store had been rolled back began to vote again";
pub(super) const PASSED_ON: &str = "a message went by a third member";
pub(super) const ALL_WENT_ON: &str = "all members wrote while few reached each other";
pub(super) const FORMER_ANSWERED: &str = "a node that had left answered for what it was";
pub(super) const EXTINCT: &str = "a generation lost too many voters for good";
pub(super) const MINORITY_BROKEN: &str = "some nodes stayed broken to the end";

/// All of them.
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
    SYNC_FAILED,
    DISK_FULL,
    PRE_VOTE_REFUSED,
    STEPPED_DOWN,
    TWO_LEADERS,
    READ_AFTER_LEADING,
    READ_FAILED,
    SESSION_LOST,
    OUTPUT_LOST,
    GAVE_UP,
    GAVE_UP_TOO_LATE,
    DUPLICATE,
    RESENT,
    CAUGHT_IN_CHANGE,
    UNCLEAR,
    LEFT_GENERATION,
    LEFT_GROUP,
    CREATED_AGAIN,
    SEALED,
    WINNER_KEPT,
    LOSER_KEPT,
    REOPENED,
    DISCARDED,
    DISCARDED_WITH_DATA,
    DISCARDED_EARLY,
    CALL_DISCARDED,
    SEALED_IN_VAIN,
    MERGED,
    STALLED,
    RECOVERED,
    RECOVERED_BY_ORDER,
    FOLLOWED,
    FOLLOWED_LATE,
    RECOVERY_LOST,
    FORK_MET,
    PASSED_ON,
    FORMER_ANSWERED,
    ALL_WENT_ON,
    MINORITY_BROKEN,
];

/// Those of stores that are rolled back.
pub(super) const OF_ROLLED_BACK: &[&str] = &[
    TAIL_AT_ELECTION,
    TRUNCATED,
    RESTORED,
    DEMOTED,
    TRANSFERRED,
    TWO_LEADERS,
    ROLLED_BACK,
    ROLLED_BACK_VOTE,
    ROLLED_BACK_COUNTED,
];

/// Those of groups that were created apart.
pub(super) const OF_MEETINGS: &[&str] = &[
    SEALED,
    WINNER_KEPT,
    LOSER_KEPT,
    REOPENED,
    DISCARDED,
    DISCARDED_WITH_DATA,
    DISCARDED_EARLY,
    CALL_DISCARDED,
    SEALED_IN_VAIN,
    MERGED,
];

/// Those that few operations are enough for.
pub(super) const OF_SMALL: &[&str] = &[
    TAIL_AT_ELECTION,
    TRUNCATED,
    RESTORED,
    ROLLED_BACK_VOTE,
    SEALED_IN_VAIN,
    MERGED,
    RECOVERED,
];

/// Those that excuse a run from showing that a group goes on, and how many runs of a million may have each.
pub(super) const EXCUSES: &[(&str, u32)] = &[
    (CAUGHT_IN_CHANGE, 5_000),
    (UNCLEAR, 10_000),
    (TOO_FEW_TO_CREATE, 10_000),
    (EXTINCT, 10_000),
    (RECOVERED_UNKNOWING, 10_000),
];

/// The same where majorities crash more often.
pub(super) const EXCUSES_OF_MEETINGS: &[(&str, u32)] = &[
    (CAUGHT_IN_CHANGE, 5_000),
    (UNCLEAR, 10_000),
    (TOO_FEW_TO_CREATE, 10_000),
    (EXTINCT, 30_000),
    (RECOVERED_UNKNOWING, 10_000),
];
