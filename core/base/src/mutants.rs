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
    LearnerNeverStands,
    FailedSyncRetried,
    RunsByNumberAlone,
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
    VoteKeptAtShutdown,
    ReadyBeforeVoting,
    LastCopyDeleted,
    LeaversNotReplaced,
    PreferenceNotAnnounced,
    TransferIgnoresPreference,
    CommandRetriedInLaterTerm,
    SilentLeaderNotMissed,
    RecoveryUnconfirmed,
    CreationUnconfirmed,
    FirstSyncSkipped,
    ColdWaitSkipped,
    VersionNotCompared,
    VersionSurvivesSync,
    ReplyBeforeSave,
    MajorityOfAddresses,
    ListNotFollowed,
    DurableRegistrationExpires,
    NameProvesTooMuch,
    ClaimNotVerified,
    AppliedBehindSeal,
    ReadWhileSealed,
    SealNotRevalidated,
    SealedForEver,
    LeavesBeforeCommit,
    LeavesThoughReopened,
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
    WordOfOthers,
    RecoveryFromAnyLog,
    ReadBeforeApplied,
    WriteTakenForDurable,
    UnknownRejected,
    DifferencesIgnored,
    RulesOfMember,
    TimedOutUndecided,
    OutcomeBeforeEffect,
    TornStateTold,
    VersionsIgnored,
    QueryWithinTurn,
    GenerationToldBeforeDurable,
    StoreKeptByWhoLeft,
    FormerNamesNobody,
    FormerBesideForgetful,
    OnlineBeforeLevel,
    ProofOfEitherEnd,
    ProofOfAnyLink,
    ReaderHeard,
    ReaderRelays,
    ReaderBelieved,
    TicketNotAsked,
    LostCallTriedElsewhere,
    CallOfFormerRunBegun,
    ProbesBesideHeartbeats,
    QueuedBesideIdleHandler,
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
    RenewedSessionExpired,
    StaleUpdateApplied,
    RestoreLowersToken,
    LeaseTimedFromReply,
    SuspendIgnored,
    ReleasedWhileHeld,
    FailedReleaseForgotten,
    LeaseCommandUnbounded,
    ReceivedAskedForAgain,
    PendingSubscriptionCancelled,
    PlaceBeforeCaughtUp,
    BackupLostInSnapshot,
}

#[cfg(feature = "testing")]
impl Mutant {
    /// All of them, with the rule that each breaks.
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
            "a vote goes only to a log at least as good as the voter's",
        ),
        (Self::ForgetVoteAtRestart, "a vote outlives a restart"),
        (
            Self::StaleLeaderServesReads,
            "a strong read needs a majority that still follows the leader",
        ),
        (
            Self::ReadIndexWithoutConfirmation,
            "a read is confirmed by a round sent after it came",
        ),
        (
            Self::ReadBeforeOwnTermCommitted,
            "a new leader answers no read before an entry of its term has committed",
        ),
        (
            Self::ConfigurationBeforeOwnTermCommitted,
            "voters change only once an entry of the leader's term has committed",
        ),
        (
            Self::TwoConfigurationsAtOnce,
            "voters change only once the change before has committed",
        ),
        (
            Self::ConfigurationInForceOnCommit,
            "a change of voters is in force when it is appended",
        ),
        (
            Self::SnapshotOverNewerLog,
            "a snapshot at or below the commit index is ignored",
        ),
        (
            Self::TruncateBelowCommit,
            "nothing committed is ever cut from the log",
        ),
        (
            Self::AppliedTwice,
            "a command applied before is not applied again",
        ),
        (
            Self::GapAccepted,
            "a command is applied only after the one before it in its session",
        ),
        (
            Self::SessionImplicit,
            "a session is opened by its own entry alone",
        ),
        (
            Self::FetchedAcknowledged,
            "fetched entries do not count before the leader has checked them",
        ),
        (
            Self::UncommittedServed,
            "only committed entries are served to others",
        ),
        (
            Self::GenerationIgnored,
            "messages of another generation are not processed",
        ),
        (
            Self::GenerationWithoutFreshBytes,
            "each creation has fresh random bytes",
        ),
        (
            Self::IncarnationIgnored,
            "votes and acknowledgements belong to one incarnation of a peer",
        ),
        (Self::LearnerCounted, "only voters count"),
        (
            Self::PromotedLearnerRefusesVote,
            "the candidate's configuration says who votes",
        ),
        (
            Self::ThreeDemotedToTwo,
            "a demotion leaves three voters or more",
        ),
        (
            Self::AbstainWhenBehind,
            "a voter behind the leader's log still grants its vote",
        ),
        (
            Self::LearnerNeverStands,
            "a learner whose log keeps others from being elected stands itself",
        ),
        (
            Self::FailedSyncRetried,
            "after a failed sync nothing is promised until a restart",
        ),
        (
            Self::NoPreviousTermCheck,
            "entries follow an entry of the same index and term",
        ),
        (
            Self::StaleVotesCounted,
            "votes of another term do not count",
        ),
        (
            Self::SessionsLostInSnapshot,
            "a snapshot holds the sessions",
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
            Self::VoteKeptAtShutdown,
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
            "a voter that leaves is replaced first, where a learner has caught up",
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
            Self::SilentLeaderNotMissed,
            "a leader whose node falls silent is missed at once, also where it sleeps",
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
            Self::ListNotFollowed,
            "the list of a bootstrap peer needs a quorum too",
        ),
        (
            Self::DurableRegistrationExpires,
            "a durable registration never expires",
        ),
        (
            Self::NameProvesTooMuch,
            "a successor has started after its predecessor was last heard",
        ),
        (
            Self::ClaimNotVerified,
            "only a node that proves the write key can register a group",
        ),
        (
            Self::AppliedBehindSeal,
            "no command is applied behind the entry that ends its generation",
        ),
        (
            Self::ReadWhileSealed,
            "no strong read is answered in a generation that has ended",
        ),
        (
            Self::SealNotRevalidated,
            "a seal takes effect only if the generation loses at the position of the entry",
        ),
        (
            Self::SealedForEver,
            "a generation that no other takes in goes on",
        ),
        (
            Self::LeavesBeforeCommit,
            "a member leaves its generation only once its end is committed",
        ),
        (
            Self::LeavesThoughReopened,
            "a member that has acknowledged that its generation goes on stays in it",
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
            "a group is recovered by itself only where it is proved that nobody can go on",
        ),
        (
            Self::PromiseBroken,
            "who takes part in a recovery does nothing more for the generation before",
        ),
        (
            Self::WordOfOthers,
            "who goes over without its state has given its word with those by whose word it was created",
        ),
        (
            Self::RecoveryFromAnyLog,
            "a group is recovered from the best log that is left",
        ),
        (
            Self::RunsByNumberAlone,
            "a run that comes after one that was heard of says that its store has had that one",
        ),
        (
            Self::VoteForRolledBack,
            "who is known to have been rolled back is not voted for",
        ),
        (
            Self::SuspicionEndsWithTerm,
            "what a leader has found to be rolled back it does not count in later terms either",
        ),
        (
            Self::DefaultHashedOrder,
            "the same seed is the same run: no order comes from a default-hashed map",
        ),
        (
            Self::CompactBeyondDurableSnapshot,
            "the log is dropped only up to a durable snapshot",
        ),
        (
            Self::ReadBeforeApplied,
            "a strong read is answered once the state has come to its index",
        ),
        (
            Self::WriteTakenForDurable,
            "a write is durable once the store says so",
        ),
        (
            Self::UnknownRejected,
            "a command that may have been applied is not said to be rejected",
        ),
        (
            Self::TimedOutUndecided,
            "a command has timed out once the group has decided so",
        ),
        (
            Self::OutcomeBeforeEffect,
            "an outcome is told after the state that has its effect is published",
        ),
        (
            Self::VersionsIgnored,
            "a command is written so that every voter's version understands it",
        ),
        (
            Self::TornStateTold,
            "nothing that a torn state has led to is told",
        ),
        (
            Self::QueryWithinTurn,
            "a query is answered by the state that all before it have come to",
        ),
        (
            Self::GenerationToldBeforeDurable,
            "that a member belongs to another generation of the group is told once it is durable",
        ),
        (
            Self::FormerBesideForgetful,
            "who has left proves nothing beside one that has forgotten the group",
        ),
        (
            Self::FormerNamesNobody,
            "who has left names those that voted then",
        ),
        (
            Self::StoreKeptByWhoLeft,
            "who has left a group comes back as another member, with nothing of what it had",
        ),
        (
            Self::OnlineBeforeLevel,
            "a member is online once it has all that was acknowledged before it heard its leader",
        ),
        (
            Self::ProofOfEitherEnd,
            "a proof of a group's key is that of the other end of the link",
        ),
        (
            Self::ProofOfAnyLink,
            "a proof of a group's key is bound to one connection",
        ),
        (
            Self::DifferencesIgnored,
            "nodes whose state machines or storage differ are not members of one group",
        ),
        (
            Self::RulesOfMember,
            "what applying an entry does follows from the log, not from the settings of the member",
        ),
        (
            Self::ReaderHeard,
            "of a member that has not proved that it may write only what concerns it alone is heard",
        ),
        (
            Self::ReaderRelays,
            "only who may write passes on what others say",
        ),
        (
            Self::ReaderBelieved,
            "what a member gives back that may only read is taken once it is proved by a certificate",
        ),
        (
            Self::TicketNotAsked,
            "whoever a group asks for a ticket is no member of it without one",
        ),
        (
            Self::LostCallTriedElsewhere,
            "a function that is not idempotent is not called again where it may have run",
        ),
        (
            Self::CallOfFormerRunBegun,
            "a handler does not begin a call that its node may have begun before it was started again",
        ),
        (
            Self::ProbesBesideHeartbeats,
            "the failure detector does not probe a peer that sends heartbeats",
        ),
        (
            Self::QueuedBesideIdleHandler,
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
            Self::ReceivedAskedForAgain,
            "a consumer goes on after the last message that it has received",
        ),
        (
            Self::PendingSubscriptionCancelled,
            "a consumer waits for the reply of a producer that the catalog no longer lists",
        ),
        (
            Self::PlaceBeforeCaughtUp,
            "a late consumer gets its place in the queue once it has had all that is kept",
        ),
        (
            Self::BackupLostInSnapshot,
            "a snapshot holds what has come of a backup that is being put back",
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
        assert!(result.is_err(), "{mutant:?} is not noticed");
    }
}
