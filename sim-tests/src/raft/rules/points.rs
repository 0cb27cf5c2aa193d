//! The coverage points of the rules. Each is a situation in which a member would act differently
//! without one rule, so a campaign that does not reach the point does not test that rule.

/// Defines a constant for each point, and the list of all points.
macro_rules! points {
    ($($name:ident: $text:literal,)*) => {
        $(pub(super) const $name: &str = $text;)*

        /// The coverage points of the rules that `raft-small` must reach.
        pub(in crate::raft) const OF_RULES: &[&str] = &[$($name),*];
    };
}

points! {
    FOREIGN_MESSAGE: "a message of another incarnation or generation arrived",

    CANDIDATE_WITH_OLDER_LOG: "a candidate's log ended in an earlier term than the voter's",
    CANDIDATE_WITH_SHORTER_LOG: "a candidate's log ended in the same term, but was shorter",
    CANDIDATE_OF_PAST_TERM: "a candidate's term had passed",
    CANDIDATE_DESPITE_LEADER: "a vote was requested from a member with a live leader",
    SECOND_CANDIDATE: "a member had voted for another candidate in the term",
    CANDIDATE_ROLLED_BACK: "a candidate was known to have been rolled back",
    LATE_PRE_VOTE: "a candidate received a pre-vote",
    LATE_VOTE: "a candidate received a vote of an earlier term",
    VOTES_OF_ONE_MAJORITY: "a candidate had only one majority of a joint configuration",
    VOTES_OF_ROLLED_BACK: "a candidate had a quorum only with a rolled-back voter",
    OWN_VOTE_UNSYNCED: "a candidate had a quorum before its own vote was durable",
    TRANSFER_ACCEPTED: "a member started an election for a leadership transfer",
    STALE_TRANSFER: "a leadership transfer arrived from a member that no longer led",

    STALE_APPEND: "an append of an earlier term arrived",
    STALE_HEARTBEAT: "a heartbeat of an earlier term arrived",
    PREVIOUS_TERM_DIFFERS: "a follower had another entry before the entries of an append",
    APPEND_ENDS_EARLY: "an append repeated entries, and ended before the follower's log",
    COMMIT_BEYOND_MATCH: "a leader's commit index covered entries that a follower had not matched",
    HEARTBEAT_COMMITS: "a heartbeat announced a new commit index",
    HEARTBEAT_UNMATCHED: "a heartbeat announced a committed entry that the follower had lost",
    UNCOMMITTED_REQUESTED: "a member was asked for entries that it had not committed",
    CONFIGURATION_TRUNCATED: "a truncation reverted a configuration",
    SNAPSHOT_WITHIN_LOG: "a member installed a snapshot that its log continued",

    STALE_REPLY: "a leader received a reply of an earlier term",
    OLD_ENTRY_ON_QUORUM: "a quorum had an uncommitted entry of an earlier term",
    ENTRY_ON_ONE_MAJORITY: "only one majority of a joint configuration had an entry",
    ENTRY_ON_LEARNER: "a learner had an entry that no quorum had",
    ENTRY_ON_ROLLED_BACK: "a quorum had an entry only with a rolled-back voter",
    OWN_ENTRY_UNSYNCED: "a quorum had an entry only with the leader's unsynced copy",
    CHANGE_PENDING: "a leader had an uncommitted configuration",
    CHANGE_INHERITED: "a leader had a joint configuration before the first commit of its term",

    READ_BEFORE_FIRST_COMMIT: "a read arrived before the first commit of the leader's term",
    READ_WHILE_QUIESCENT: "a read arrived at a quiescent leader",
    REPLY_PREDATES_READ: "a read was waiting when a reply to an earlier round arrived",
    READ_ON_ONE_MAJORITY: "only one majority of a joint configuration had confirmed a read",
    READ_ON_LEARNER: "a learner had confirmed a read that no quorum had confirmed",
    READ_ON_ROLLED_BACK: "a quorum had confirmed a read only with a rolled-back voter",
    READ_AFTER_REQUEST: "a read index arrived for a request that predated a waiting read",
    READ_INDEX_AHEAD: "a read index exceeded the reader's commit index",
}

/// The points that one run of a node has reached.
#[derive(Default)]
pub(super) struct ReachedPoints(Vec<&'static str>);

impl ReachedPoints {
    pub(super) fn add(&mut self, point: &'static str) {
        if !self.0.contains(&point) {
            self.0.push(point);
        }
    }

    pub(super) fn add_if(&mut self, is_reached: bool, point: &'static str) {
        if is_reached {
            self.add(point);
        }
    }

    pub(super) fn all(&self) -> &[&'static str] {
        &self.0
    }
}
