use smalti_base::Mutant::{self, *};

use crate::raft::Small;
use crate::{Options, Scenario};

/// The number of seeds within which each mutant must fail. Most fail within the first ten.
const SEEDS_MAX: u64 = 500;

/// Each mutant, and a part of the message of the check for its rule.
const DETECTED: &[(Mutant, &str)] = &[
    (IncarnationIgnored, "another incarnation or generation"),
    (
        VoteForShorterLog,
        "grants its vote, although a candidate's log",
    ),
    (VoteDespiteLeader, "from a member with a live leader"),
    (VoteForRolledBack, "known to have been rolled back"),
    (VoteRequestNotPersisted, "which is not durable"),
    (PreVoteCountedAsVote, "without a quorum of votes"),
    (RolledBackVoteCounted, "without a quorum of pre-votes"),
    (StaleTransferAccepted, "a request of its leader"),
    (TransferBeforeCaughtUp, "sends TimeoutNow"),
    (StaleAppendAccepted, "acts on a message of an earlier term"),
    (
        StaleHeartbeatAnswered,
        "acts on a message of an earlier term",
    ),
    (StaleRoundEchoed, "has not received that round"),
    (FetchedAcknowledged, "which no append has matched"),
    (AckBeforeFsync, "before the entry and the term are durable"),
    (CommitBeyondAppend, "no member has reported that entry"),
    (MatchingEntriesTruncated, "although no entry conflicts"),
    (
        HeartbeatCommitUnchecked,
        "no member has reported that entry",
    ),
    (SnapshotDropsMatchingLog, "although no entry conflicts"),
    (UncommittedServed, "serves entry"),
    (JointConfigurationSkipped, "joint consensus: n"),
    (StaleAckCounted, "the replies that count in term"),
    (
        UnsyncedEntriesCounted,
        "without acknowledgements from a quorum",
    ),
    (
        RolledBackAckCounted,
        "without acknowledgements from a quorum",
    ),
    (
        JointCommitByNewVoters,
        "without acknowledgements from a quorum",
    ),
    (
        UncommittedIndexAnnounced,
        "as committed, but has committed only",
    ),
    (LearnerConfirmsRead, "no quorum has confirmed a later round"),
    (
        ReadIndexWithoutConfirmation,
        "neither a quorum nor a leader",
    ),
    (ReadIndexBelowCommit, "may have been acknowledged"),
    (ReadBeforeApplied, "but its read index is at least"),
];

#[test]
fn each_mutant_fails_the_check_of_its_rule() {
    let is_missed = |(mutant, expected): &&(Mutant, &str)| {
        let options = Options {
            mutant: Some(*mutant),
            ..Options::default()
        };
        let mut failures = (0..SEEDS_MAX).filter_map(|seed| Small.run(seed, &options).failure);
        !failures.any(|failure| failure.contains(expected))
    };
    let missed: Vec<_> = DETECTED.iter().filter(is_missed).collect();
    assert!(missed.is_empty(), "undetected bugs: {missed:?}");
}
