//! Deliberate bugs (mutants), which prove that the tests cover each safety rule.

/// Returns whether `$config` enables the `Mutant` named `$rule`.
///
/// Expands to `false` unless the calling crate is built with its `testing` feature.
#[macro_export]
macro_rules! mutant {
    ($config:expr, $rule:ident) => {{
        #[cfg(feature = "testing")]
        let breaks = $config.mutant == Some($crate::Mutant::$rule);
        #[cfg(not(feature = "testing"))]
        let breaks = {
            // Marks the expression as used without borrowing it, which could conflict with a borrow
            // of another field.
            let _ = $config;
            false
        };
        breaks
    }};
}

/// A deliberate bug that disables one safety rule. A test or a campaign must detect each of them.
#[cfg(feature = "testing")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum Mutant {
    VoteNotPersisted,
    AckBeforeFsync,
    CommitOldTermByCount,
    NoBlankOnElection,
    VoteForShorterLog,
    ForgetVoteAtRestart,
    StaleLeaderServesReads,
    ReadIndexWithoutConfirmation,
    ReadBeforeOwnTermCommitted,
    ConfigurationBeforeOwnTermCommitted,
    TwoConfigurationsAtOnce,
    ConfigurationInForceOnCommit,
    SnapshotOverNewerLog,
    TruncateBelowCommit,
    AppliedTwice,
    GapAccepted,
    SessionImplicit,
    FetchedAcknowledged,
    UncommittedServed,
    GenerationIgnored,
    GenerationWithoutFreshBytes,
    IncarnationIgnored,
    LearnerCounted,
    PromotedLearnerRefusesVote,
    ThreeDemotedToTwo,
    AbstainWhenBehind,
    LearnerNeverStartsElection,
    FailedSyncRetried,
    RunsComparedByNumberOnly,
    EarlierRunAcknowledged,
    VoteForRolledBack,
    SuspicionEndsWithTerm,
    NoPreviousTermCheck,
    StaleVotesCounted,
    SessionsLostInSnapshot,
    CompactBeyondDurableSnapshot,
    DefaultHashedOrder,
    JointCommitByNewVoters,
    JointElectionByNewVoters,
    JointReadByNewVoters,
    TargetUnconfirmed,
    VoteNotTransferredAtShutdown,
    ReadyBeforeVoting,
    LastCopyDeleted,
    LeaversNotReplaced,
    PreferenceNotAnnounced,
    TransferIgnoresPreference,
    CommandRetriedInLaterTerm,
    SuspectedLeaderIgnored,
    RecoveryUnconfirmed,
    CreationUnconfirmed,
    FirstSyncSkipped,
    ColdWaitSkipped,
    VersionNotCompared,
    VersionSurvivesSync,
    ReplyBeforeSave,
    MajorityOfAddresses,
    PeerListQuorumSkipped,
    FallbackOmitsEligible,
    FallbackOmitsUnlisted,
    FallbackRightAfterJoin,
    MajorityOfFallback,
    DurableRegistrationExpires,
    SuccessorUptimeNotChecked,
    ClaimNotVerified,
    AppliedAfterSeal,
    ReadWhileSealed,
    SealNotRevalidated,
    SealNeverReopened,
    LeavesBeforeCommit,
    LeavesAfterReopening,
    SealReportedAfterReturn,
    SurvivorsNotAwaited,
    LeavesWithLosingState,
    LateWritesIgnored,
    DurableLoserDiscarded,
    ConflictEndsWithReopening,
    ConflictEndsWithRecovery,
    ReplacedWithoutBackup,
    BackupLacksUnappliedEntries,
    BackupNotAwaited,
    SuccessorStartedEarlier,
    SuccessorOfReachableMember,
    SharedNameNotLogged,
    DurableSuccessorByName,
    RecoveryWithoutProof,
    PromiseBroken,
    PromiseDigestNotChecked,
    RecoveryFromAnyLog,
    ReadBeforeApplied,
    WriteAssumedDurable,
    UnknownRejected,
    DifferencesIgnored,
    RulesFromLocalConfig,
    TimedOutUndecided,
    OutcomeBeforeEffect,
    TornStateReported,
    VersionsIgnored,
    RequiredVersionIgnored,
    LossyCommandApplied,
    LossySnapshotRestored,
    QueryWithinTurn,
    GenerationReportedBeforeDurable,
    StoreRetainedAfterLeave,
    DepartedOmitsVoters,
    DepartedTrustedDespiteStateLoss,
    OnlineBeforeCaughtUp,
    ProofOfEitherEnd,
    ProofOfAnyLink,
    ReaderMessagesUnrestricted,
    ReaderRelays,
    ReaderStateNotVerified,
    TicketNotRequired,
    LostCallRetried,
    CallRerunAfterRestart,
    ProbesDespiteHeartbeats,
    QueuedDespiteIdleHandler,
    OutlierNotEjected,
    SharedFailureEjects,
    KeyNotPinned,
    KeyNotBoundToRequest,
    SuspicionCancelsCall,
    JobSentToFullWorker,
    JobRetriedWithoutLimit,
    LostJobRetried,
    CancelledJobStarted,
    WaiterOvertakes,
    ValueEncodedAgain,
    MismatchNotReported,
    UndecodableValueShown,
    KeyEncodingUnchecked,
    UnverifiedKeysAccepted,
    RenewedSessionExpired,
    StaleUpdateApplied,
    RestoreLowersToken,
    LeaseTimedFromReply,
    SuspendIgnored,
    ReleasedWhileHeld,
    FailedReleaseForgotten,
    LeaseCommandUnbounded,
    ReceivedMessagesRequestedAgain,
    PendingSubscriptionCancelled,
    JoinsQueueBeforeCaughtUp,
    BackupLostInSnapshot,
    StaleRoundEchoed,
    PlacementWithoutHysteresis,
    ElectionBackoffSkipped,
    TimestampDecreases,
    TimersFollowWallClock,
    TimeNotCheckpointed,
    TimersLostInSnapshot,
    SnapshotBeforeEventsSynced,
    EventsNotCopied,
    EventEpochIgnored,
    StaleSourceRetained,
    ReadErrorIsDamage,
    RetentionIgnoresHold,
    ProducerSequenceIgnored,
    StaleRetryAccepted,
}

#[cfg(feature = "testing")]
impl Mutant {
    /// All mutants, each with the rule that it violates.
    pub const ALL: &'static [(Self, &'static str)] = &[
        (
            Self::VoteNotPersisted,
            "a vote is durable before it is sent",
        ),
        (
            Self::AckBeforeFsync,
            "entries are durable before they are acknowledged",
        ),
        (
            Self::CommitOldTermByCount,
            "only entries of the leader's own term are committed by counting",
        ),
        (
            Self::NoBlankOnElection,
            "a new leader appends an entry of its own term",
        ),
        (
            Self::VoteForShorterLog,
            "a vote is granted only to a candidate whose log is at least as up to date",
        ),
        (Self::ForgetVoteAtRestart, "a vote survives a restart"),
        (
            Self::StaleLeaderServesReads,
            "a strong read requires a majority that still follows the leader",
        ),
        (
            Self::ReadIndexWithoutConfirmation,
            "a read is confirmed by a heartbeat round that starts after the read arrives",
        ),
        (
            Self::ReadBeforeOwnTermCommitted,
            "a new leader serves no read before an entry of its term has committed",
        ),
        (
            Self::ConfigurationBeforeOwnTermCommitted,
            "voters change only after an entry of the leader's term has committed",
        ),
        (
            Self::TwoConfigurationsAtOnce,
            "voters change only after the previous change has committed",
        ),
        (
            Self::ConfigurationInForceOnCommit,
            "a configuration change takes effect when it is appended",
        ),
        (
            Self::SnapshotOverNewerLog,
            "a snapshot at or below the commit index is ignored",
        ),
        (
            Self::TruncateBelowCommit,
            "committed entries are never truncated",
        ),
        (Self::AppliedTwice, "a command is applied at most once"),
        (
            Self::GapAccepted,
            "a command is applied only after its predecessor in the session",
        ),
        (
            Self::SessionImplicit,
            "a session is opened only by its own log entry",
        ),
        (
            Self::FetchedAcknowledged,
            "fetched entries do not count before the leader has checked them",
        ),
        (
            Self::UncommittedServed,
            "only committed entries are served to peers",
        ),
        (
            Self::GenerationIgnored,
            "messages of another generation are not processed",
        ),
        (
            Self::GenerationWithoutFreshBytes,
            "each new generation has fresh random bytes",
        ),
        (
            Self::IncarnationIgnored,
            "votes and acknowledgements belong to one incarnation of a peer",
        ),
        (Self::LearnerCounted, "only voters count towards a quorum"),
        (
            Self::PromotedLearnerRefusesVote,
            "the candidate's configuration determines the voters",
        ),
        (
            Self::ThreeDemotedToTwo,
            "a demotion leaves at least three voters",
        ),
        (
            Self::AbstainWhenBehind,
            "a voter behind the leader's log still grants its vote",
        ),
        (
            Self::LearnerNeverStartsElection,
            "a learner whose log blocks all other candidates starts an election",
        ),
        (
            Self::FailedSyncRetried,
            "after a failed sync, nothing is acknowledged until a restart",
        ),
        (
            Self::NoPreviousTermCheck,
            "appended entries must follow an entry with a matching index and term",
        ),
        (
            Self::StaleVotesCounted,
            "votes of another term do not count",
        ),
        (
            Self::SessionsLostInSnapshot,
            "a snapshot includes the sessions",
        ),
        (
            Self::JointCommitByNewVoters,
            "a commit in a joint configuration needs both majorities",
        ),
        (
            Self::JointElectionByNewVoters,
            "an election in a joint configuration needs both majorities",
        ),
        (
            Self::JointReadByNewVoters,
            "a strong read in a joint configuration needs both majorities",
        ),
        (
            Self::TargetUnconfirmed,
            "the target voters reply before the leader proposes them",
        ),
        (
            Self::VoteNotTransferredAtShutdown,
            "a durable voter that shuts down transfers its vote to a learner",
        ),
        (
            Self::ReadyBeforeVoting,
            "a member whose vote is needed is not ready before it votes",
        ),
        (
            Self::LastCopyDeleted,
            "a durable member deletes its data only after a leader has cleared it",
        ),
        (
            Self::LeaversNotReplaced,
            "a leaving voter is replaced first if a learner has caught up",
        ),
        (
            Self::PreferenceNotAnnounced,
            "a member announces each change of its leadership preference",
        ),
        (
            Self::TransferIgnoresPreference,
            "a transfer without a target selects one of the most preferred voters",
        ),
        (
            Self::CommandRetriedInLaterTerm,
            "a command that is bound to a term is never submitted in another term",
        ),
        (
            Self::SuspectedLeaderIgnored,
            "a follower reacts immediately if its leader is suspected, even in a quiescent group",
        ),
        (
            Self::RecoveryUnconfirmed,
            "a recovered generation accepts no commands while a rival is registered",
        ),
        (
            Self::CreationUnconfirmed,
            "a new generation accepts no commands before a bootstrap quorum has confirmed it",
        ),
        (
            Self::FirstSyncSkipped,
            "a bootstrap peer without stored state reads the tables of all others first",
        ),
        (
            Self::ColdWaitSkipped,
            "bootstrap peers without stored state wait for members to reconnect",
        ),
        (
            Self::VersionNotCompared,
            "an attempt is accepted only if the version has not changed",
        ),
        (
            Self::VersionSurvivesSync,
            "serving a first sync changes the version",
        ),
        (
            Self::ReplyBeforeSave,
            "a bootstrap peer replies only after its table is durable",
        ),
        (
            Self::MajorityOfAddresses,
            "a DNS name requires all of its addresses",
        ),
        (
            Self::PeerListQuorumSkipped,
            "the list of a bootstrap peer needs a quorum too",
        ),
        (
            Self::FallbackOmitsEligible,
            "the fallback ranks the eligible nodes that have not fallen back yet",
        ),
        (
            Self::FallbackOmitsUnlisted,
            "the fallback ranks the nodes without a bootstrap list first",
        ),
        (
            Self::FallbackRightAfterJoin,
            "a node falls back only 60 s after it has joined the network",
        ),
        (
            Self::MajorityOfFallback,
            "the fallback requires all of its bootstrap peers",
        ),
        (
            Self::DurableRegistrationExpires,
            "a durable registration never expires",
        ),
        (
            Self::SuccessorUptimeNotChecked,
            "a successor has started after its predecessor was last heard",
        ),
        (
            Self::ClaimNotVerified,
            "only a node that proves the write key can register a group",
        ),
        (
            Self::AppliedAfterSeal,
            "no command is applied after the entry that seals its generation",
        ),
        (
            Self::ReadWhileSealed,
            "a sealed generation serves no strong read",
        ),
        (
            Self::SealNotRevalidated,
            "a seal takes effect only if the generation loses at the position of the entry",
        ),
        (
            Self::SealNeverReopened,
            "a sealed generation is reopened if no other generation admits its members",
        ),
        (
            Self::LeavesBeforeCommit,
            "a member leaves its generation only after the seal is committed",
        ),
        (
            Self::LeavesAfterReopening,
            "a member that has acknowledged the reopening of its generation stays in it",
        ),
        (
            Self::SealReportedAfterReturn,
            "a node that returns to a generation no longer reports that it has left under a seal",
        ),
        (
            Self::SurvivorsNotAwaited,
            "a member that has recovered a group waits for the other survivors before it leaves",
        ),
        (
            Self::LeavesWithLosingState,
            "a member discards its state only for a snapshot that wins the conflict",
        ),
        (
            Self::LateWritesIgnored,
            "a generation yields to its recovery automatically only if it has no later writes",
        ),
        (
            Self::DurableLoserDiscarded,
            "only an operator discards durable writes",
        ),
        (
            Self::ConflictEndsWithReopening,
            "a durable loser stays sealed if the winner disappears",
        ),
        (
            Self::ConflictEndsWithRecovery,
            "a durable loser stays sealed if it is recovered",
        ),
        (
            Self::ReplacedWithoutBackup,
            "a member backs up durable writes before it replaces them",
        ),
        (
            Self::BackupLacksUnappliedEntries,
            "a backup of a replaced log includes the entries that are not applied yet",
        ),
        (
            Self::BackupNotAwaited,
            "a node replaces durable state only after the backup file is durable",
        ),
        (
            Self::SuccessorStartedEarlier,
            "a successor must have started after its predecessor was last heard",
        ),
        (
            Self::SuccessorOfReachableMember,
            "a name proves nothing about a member that a participant can reach",
        ),
        (
            Self::SharedNameNotLogged,
            "a name that two members have held at the same time proves nothing",
        ),
        (
            Self::DurableSuccessorByName,
            "a name proves nothing in a durable group",
        ),
        (
            Self::RecoveryWithoutProof,
            "a group recovers automatically only with proof that the old generation cannot \
             continue",
        ),
        (
            Self::PromiseBroken,
            "a participant in a recovery no longer acts for the previous generation",
        ),
        (
            Self::PromiseDigestNotChecked,
            "a member switches generation without returning its state only if it made its \
             promise with the creators of that generation",
        ),
        (
            Self::RecoveryFromAnyLog,
            "a group is recovered from the most up-to-date surviving log",
        ),
        (
            Self::RunsComparedByNumberOnly,
            "a restarted member must list its last known run among the recent runs of its store",
        ),
        (
            Self::EarlierRunAcknowledged,
            "a member ignores acknowledgements of the hellos of its earlier runs",
        ),
        (
            Self::VoteForRolledBack,
            "a member that is known to have been rolled back receives no votes",
        ),
        (
            Self::SuspicionEndsWithTerm,
            "a leader does not count a rolled-back member in later terms either",
        ),
        (
            Self::DefaultHashedOrder,
            "a seed determines the run, so no order depends on a randomly seeded hash map",
        ),
        (
            Self::CompactBeyondDurableSnapshot,
            "the log is compacted only up to a durable snapshot",
        ),
        (
            Self::ReadBeforeApplied,
            "a strong read is served only after its read index has been applied",
        ),
        (
            Self::WriteAssumedDurable,
            "a write is durable only after the store has acknowledged it",
        ),
        (
            Self::UnknownRejected,
            "a command that may have been applied is not reported as rejected",
        ),
        (
            Self::TimedOutUndecided,
            "a command is reported as timed out only after the group has decided so",
        ),
        (
            Self::OutcomeBeforeEffect,
            "an outcome is reported after the state that includes its effect is published",
        ),
        (
            Self::VersionsIgnored,
            "a command is rejected until every voter has the version that it requires",
        ),
        (
            Self::RequiredVersionIgnored,
            "a member stops at a command or snapshot that requires a later version",
        ),
        (
            Self::LossyCommandApplied,
            "a member stops at a command that it cannot decode completely",
        ),
        (
            Self::LossySnapshotRestored,
            "a member decodes all of a snapshot, unless an earlier version has written it",
        ),
        (
            Self::TornStateReported,
            "no result of a partially updated state is reported",
        ),
        (
            Self::QueryWithinTurn,
            "a query sees the effects of all inputs that precede it",
        ),
        (
            Self::GenerationReportedBeforeDurable,
            "a generation change is reported only after it is durable",
        ),
        (
            Self::DepartedTrustedDespiteStateLoss,
            "a departed member proves nothing if another voter has lost the group's state",
        ),
        (
            Self::DepartedOmitsVoters,
            "a departed member reports the voters at the time of its departure",
        ),
        (
            Self::StoreRetainedAfterLeave,
            "a node that has left a group rejoins as a new member without its old state",
        ),
        (
            Self::OnlineBeforeCaughtUp,
            "a member is online only after it has all writes that were acknowledged before it \
             reached its leader",
        ),
        (
            Self::ProofOfEitherEnd,
            "a proof of the group key must come from the other end of the link",
        ),
        (
            Self::ProofOfAnyLink,
            "a proof of the group key is bound to one connection",
        ),
        (
            Self::DifferencesIgnored,
            "nodes with different state machines or storage classes cannot join the same group",
        ),
        (
            Self::RulesFromLocalConfig,
            "the effect of an entry depends only on the log, not on the member's settings",
        ),
        (
            Self::ReaderMessagesUnrestricted,
            "a read-only member may send only messages that concern itself",
        ),
        (
            Self::ReaderRelays,
            "only members with write access relay messages",
        ),
        (
            Self::ReaderStateNotVerified,
            "state from a read-only member is accepted only with a valid certificate",
        ),
        (
            Self::TicketNotRequired,
            "a group that requires a ticket admits no member without one",
        ),
        (
            Self::LostCallRetried,
            "a non-idempotent call is not retried if it may have run",
        ),
        (
            Self::CallRerunAfterRestart,
            "a handler does not start a call that its node may have started before a restart",
        ),
        (
            Self::ProbesDespiteHeartbeats,
            "the failure detector does not probe a peer that sends heartbeats",
        ),
        (
            Self::QueuedDespiteIdleHandler,
            "a call queues only if every handler is full",
        ),
        (
            Self::OutlierNotEjected,
            "a handler that fails far more often than the others is ejected",
        ),
        (
            Self::SharedFailureEjects,
            "a handler is not ejected for errors that all handlers return",
        ),
        (
            Self::KeyNotPinned,
            "calls with the same idempotency key go to the same handler",
        ),
        (
            Self::KeyNotBoundToRequest,
            "an idempotency key is rejected for a different request",
        ),
        (
            Self::SuspicionCancelsCall,
            "a suspicion never cancels a running call that is not idempotent",
        ),
        (
            Self::JobSentToFullWorker,
            "a job waits at the dispatcher until a worker has a free slot",
        ),
        (
            Self::JobRetriedWithoutLimit,
            "a job fails after its maximum number of attempts",
        ),
        (
            Self::LostJobRetried,
            "a job that is not idempotent is not retried if it may have started",
        ),
        (
            Self::CancelledJobStarted,
            "a cancelled dispatcher starts no job",
        ),
        (
            Self::WaiterOvertakes,
            "a key is granted in the order of the requests",
        ),
        (
            Self::ValueEncodedAgain,
            "a collection stores each value in the encoding of its writer",
        ),
        (
            Self::MismatchNotReported,
            "the writer decides whether a value with other bytes equals the expected value",
        ),
        (
            Self::UndecodableValueShown,
            "contents with an undecodable value are hidden from reads",
        ),
        (
            Self::KeyEncodingUnchecked,
            "a member stops if it cannot reproduce the bytes of a key",
        ),
        (
            Self::UnverifiedKeysAccepted,
            "a writer with another key type must decode the reference keys before it writes",
        ),
        (
            Self::RenewedSessionExpired,
            "an expiry has no effect if the session has been renewed since",
        ),
        (
            Self::StaleUpdateApplied,
            "a delayed update of a lease session has no effect",
        ),
        (
            Self::RestoreLowersToken,
            "restoring a backup never lowers a fencing token",
        ),
        (
            Self::LeaseTimedFromReply,
            "a lease is timed from the start of its renewal",
        ),
        (
            Self::SuspendIgnored,
            "a lease also ends if the wall clock passes its deadline",
        ),
        (
            Self::ReleasedWhileHeld,
            "a closing node reports its leases as lost before it releases them",
        ),
        (
            Self::FailedReleaseForgotten,
            "a release is retried until the group has applied it",
        ),
        (
            Self::LeaseCommandUnbounded,
            "the size of a lease command is bounded",
        ),
        (
            Self::ReceivedMessagesRequestedAgain,
            "a consumer resumes after the last message that it has received",
        ),
        (
            Self::PendingSubscriptionCancelled,
            "a consumer waits for the reply of a producer that the catalog no longer lists",
        ),
        (
            Self::JoinsQueueBeforeCaughtUp,
            "a late consumer joins the send queue only after it has replayed the whole history",
        ),
        (
            Self::BackupLostInSnapshot,
            "a snapshot includes the received part of a backup that is being restored",
        ),
        (
            Self::StaleRoundEchoed,
            "a reply to an append of an earlier term confirms no read",
        ),
        (
            Self::PlacementWithoutHysteresis,
            "a leader moves only for a large and lasting difference in distance",
        ),
        (
            Self::ElectionBackoffSkipped,
            "repeated elections extend the timeouts",
        ),
        (
            Self::TimestampDecreases,
            "the timestamp of a state machine never decreases",
        ),
        (
            Self::TimersFollowWallClock,
            "timers do not depend on the wall clock of a leader",
        ),
        (
            Self::TimeNotCheckpointed,
            "a leader records the elapsed time while a timer is pending",
        ),
        (Self::TimersLostInSnapshot, "a snapshot includes the timers"),
        (
            Self::SnapshotBeforeEventsSynced,
            "a snapshot is stored only after the events before it are durable",
        ),
        (
            Self::EventsNotCopied,
            "a member copies the retained events before it installs a snapshot",
        ),
        (
            Self::EventEpochIgnored,
            "a consumer is notified if the offsets before its position were reused",
        ),
        (
            Self::StaleSourceRetained,
            "a member without a leader makes its consumers switch to another member",
        ),
        (
            Self::ReadErrorIsDamage,
            "a read error that may be transient does not count as damage",
        ),
        (
            Self::RetentionIgnoresHold,
            "retention does not remove unacknowledged messages",
        ),
        (
            Self::ProducerSequenceIgnored,
            "a log ignores a sequence number that it has already seen",
        ),
        (
            Self::StaleRetryAccepted,
            "a consumer cannot release a message that was delivered to another one",
        ),
    ];
}

/// A deliberate bug, and a test that must detect it when it runs with a configuration of type `C`.
#[cfg(feature = "testing")]
pub type MutantTest<C> = (Mutant, fn(C));

/// Asserts that each test fails if its bug is enabled. `breaking` creates the configuration.
#[cfg(feature = "testing")]
pub fn assert_noticed<C>(noticed_by: &[MutantTest<C>], breaking: impl Fn(Mutant) -> C) {
    for (mutant, test) in noticed_by {
        let config = breaking(*mutant);
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| test(config)));
        assert!(result.is_err(), "{mutant:?} was not detected");
    }
}
