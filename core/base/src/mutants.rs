//! Deliberate bugs (mutants), which prove that the tests cover each safety rule.

/// Returns whether `$config` or the current thread enables the `Mutant` named `$rule`.
///
/// Expands to `false` unless the calling crate is built with its `testing` feature.
#[macro_export]
macro_rules! mutant {
    ($rule:ident) => {{
        #[cfg(feature = "testing")]
        let breaks = $crate::Mutant::$rule.is_enabled_on_thread();
        #[cfg(not(feature = "testing"))]
        let breaks = false;
        breaks
    }};
    ($config:expr, $rule:ident) => {{
        #[cfg(feature = "testing")]
        let breaks = $config.mutant == Some($crate::Mutant::$rule) || $crate::mutant!($rule);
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

#[cfg(feature = "testing")]
thread_local! {
    static ENABLED: std::cell::Cell<Option<Mutant>> = const { std::cell::Cell::new(None) };
}

#[cfg(feature = "testing")]
impl Mutant {
    /// Enables a mutant in all components on this thread, such as the nodes of one simulation.
    pub fn enable_on_thread(mutant: Option<Self>) {
        ENABLED.set(mutant);
    }

    /// Returns whether [`enable_on_thread`](Self::enable_on_thread) has enabled this mutant.
    #[must_use]
    pub fn is_enabled_on_thread(self) -> bool {
        ENABLED.get() == Some(self)
    }
}

/// Defines `Mutant` from a list of names, each with the rule that the mutant violates.
macro_rules! mutants {
    ($($name:ident: $rule:literal,)*) => {
        /// A deliberate bug that disables one safety rule. A test or a campaign must detect each of
        /// them.
        #[cfg(feature = "testing")]
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        #[derive(serde::Serialize, serde::Deserialize)]
        pub enum Mutant {
            $(#[doc = concat!("Violates the rule that ", $rule, ".")] $name,)*
        }

        #[cfg(feature = "testing")]
        impl Mutant {
            /// All mutants, each with the rule that it violates.
            pub const ALL: &'static [(Self, &'static str)] = &[$((Self::$name, $rule)),*];
        }
    };
}

mutants! {
    VoteNotPersisted: "a vote is durable before it is sent",
    AckBeforeFsync: "entries are durable before they are acknowledged",
    CommitOldTermByCount: "only entries of the leader's own term are committed by counting",
    NoBlankOnElection: "a new leader appends an entry of its own term",
    VoteForShorterLog: "a vote is granted only to a candidate whose log is at least as up to date",
    ForgetVoteAtRestart: "a vote survives a restart",
    StaleLeaderServesReads: "a strong read requires a majority that still follows the leader",
    ReadIndexWithoutConfirmation:
        "a read is confirmed by a heartbeat round that starts after the read arrives",
    ReadBeforeOwnTermCommitted:
        "a new leader serves no read before an entry of its term has committed",
    ConfigurationBeforeOwnTermCommitted:
        "voters change only after an entry of the leader's term has committed",
    TwoConfigurationsAtOnce: "voters change only after the previous change has committed",
    ConfigurationInForceOnCommit: "a configuration change takes effect when it is appended",
    InheritedChangeAbandoned: "a new leader completes the joint configuration of its predecessor",
    LaterReadConfirmed: "a read index confirms only the reads that started before its request",
    HeartbeatCommitUnchecked: "a heartbeat commits only an entry that the follower's log has",
    CommitBeyondAppend: "a follower commits only entries that are known to match the leader's",
    SnapshotOverNewerLog: "a snapshot at or below the commit index is ignored",
    TruncateBelowCommit: "committed entries are never truncated",
    AppliedTwice: "a command is applied at most once",
    GapAccepted: "a command is applied only after its predecessor in the session",
    SessionImplicit: "a session is opened only by its own log entry",
    FetchedAcknowledged: "fetched entries do not count before the leader has checked them",
    UncommittedServed: "only committed entries are served to peers",
    GenerationIgnored: "messages of another generation are not processed",
    GenerationWithoutFreshBytes: "each new generation has fresh random bytes",
    IncarnationIgnored: "votes and acknowledgements belong to one incarnation of a peer",
    LearnerCounted: "only voters count towards a quorum",
    PromotedLearnerRefusesVote: "the candidate's configuration determines the voters",
    ThreeDemotedToTwo: "a demotion leaves at least three voters",
    AbstainWhenBehind: "a voter behind the leader's log still grants its vote",
    LearnerNeverStartsElection:
        "a learner whose log blocks all other candidates starts an election",
    FailedSyncRetried: "after a failed sync, nothing is acknowledged until a restart",
    NoPreviousTermCheck: "appended entries must follow an entry with a matching index and term",
    StaleVotesCounted: "votes of another term do not count",
    PreVoteCountedAsVote: "a pre-vote does not count as a vote",
    SecondVoteGranted: "a member votes for at most one candidate in a term",
    VoteDespiteLeader: "a member with a live leader votes only in a leadership transfer",
    VoteRequestNotPersisted: "a candidate's term is durable before it requests votes",
    StaleTransferAccepted: "only the leader of the current term can transfer its leadership",
    TransferBeforeCaughtUp: "the target of a leadership transfer has the leader's whole log",
    StaleAppendAccepted: "a member rejects the appends of an earlier term",
    StaleAckCounted: "a reply of an earlier term neither commits an entry nor confirms a read",
    UnsyncedEntriesCounted: "a leader counts only its durable entries towards a quorum",
    UncommittedIndexAnnounced: "a leader announces only committed entries as committed",
    MatchingEntriesTruncated: "a follower truncates its log only at a conflicting entry",
    SnapshotDropsMatchingLog: "a snapshot does not replace the entries that continue it",
    JointConfigurationSkipped: "the voters change only through a joint configuration",
    LearnerConfirmsRead: "only voters confirm a strong read",
    ReadIndexBelowCommit: "a read index is at least the commit index at the read's arrival",
    StaleHeartbeatAnswered: "a member does not confirm a heartbeat of an earlier term",
    RolledBackVoteCounted: "the vote of a member that was rolled back does not count",
    RolledBackAckCounted: "the acknowledgements of a member that was rolled back do not count",
    SessionsLostInSnapshot: "a snapshot includes the sessions",
    JointCommitByNewVoters: "a commit in a joint configuration needs both majorities",
    JointElectionByNewVoters: "an election in a joint configuration needs both majorities",
    JointReadByNewVoters: "a strong read in a joint configuration needs both majorities",
    TargetUnconfirmed: "the target voters reply before the leader proposes them",
    ChangeWithoutQuorum: "a majority of the current voters replies before the voters change",
    VoteNotTransferredAtShutdown: "a durable voter that shuts down transfers its vote to a learner",
    ReadyBeforeVoting: "a member whose vote is needed is not ready before it votes",
    UsedMemberRestarted: "opening never stops a collection, a log, or a member with a handle",
    AvailableCopyErased: "`forget` erases no copy that has its quorum and is not suspended",
    UncheckedTicketAccepted: "a node that cannot check a ticket accepts only a named operator",
    DroppedWriterLeaves: "an in-memory voter of a collection or a log survives its handles",
    ConflictIgnored: "a handle shares a member only if their types and settings are equal",
    DeclarationIgnored: "a hosted group is opened only with the declared type and settings",
    StartedWhileStopping: "a member starts only after the node's previous one has ended",
    CancelledStartRetained: "a cancelled start does not block later requests",
    HostSkipsProof: "a host joins a new group only after a member has proved its credentials",
    TicketRequirementChanged: "a stored group is opened only with its requirement of tickets",
    LastCopyDeleted: "a durable member deletes its data only after a leader has cleared it",
    LeaverAwaitsOwnLog: "a member can leave without storing its committed removal",
    StaleRemovalTrusted: "a reported removal does not count against a later configuration",
    LeaversNotReplaced: "a leaving voter is replaced first if a learner has caught up",
    PreferenceNotAnnounced: "a member announces each change of its leadership preference",
    TransferIgnoresPreference:
        "a transfer without a target selects one of the most preferred voters",
    CommandRetriedInLaterTerm:
        "a command that is bound to a term is never submitted in another term",
    SuspectedLeaderIgnored:
        "a follower reacts immediately if its leader is suspected, even in a quiescent group",
    RecoveryUnconfirmed: "a recovered generation accepts no commands while a rival is registered",
    CreationUnconfirmed:
        "a new generation accepts no commands before a bootstrap quorum has confirmed it",
    FirstSyncSkipped: "a bootstrap peer without stored state reads the tables of all others first",
    ColdWaitSkipped: "bootstrap peers without stored state wait for members to reconnect",
    VersionNotCompared: "an attempt is accepted only if the version has not changed",
    VersionSurvivesSync: "serving a first sync changes the version",
    ReplyBeforeSave: "a bootstrap peer replies only after its table is durable",
    MajorityOfAddresses: "a DNS name requires all of its addresses",
    PeerListQuorumSkipped: "the list of a bootstrap peer needs a quorum too",
    FirstSyncOfMajority: "a majority of the other tables does not complete a first sync",
    VoterRegistrationExpires: "the registration of an in-memory voter never expires",
    DeposedLeaderReportsVoters: "a report of the voters from an earlier term is ignored",
    UnconfirmedReportsVoters: "a report of the voters from an unconfirmed generation is ignored",
    RecoverAfterIgnoresMembers:
        "`recover_after` creates no group while a bootstrap peer hears a member",
    CandidatesNotAwaited: "a creator delays its confirmation while other candidates wait to join",
    SilentSeatEnds: "an unreachable node keeps its seat unless two other seats answer",
    SeatsMoveWithMajority:
        "seats move only if all of them and all nodes that they list are connected",
    SeatTablesNotRead: "a node reads the tables of the old and new seats before it takes a seat",
    SharedNameEndsSeat: "a namesake that has run beside the node of a seat is not its successor",
    NewNodeSeatsItself: "a new node that ranks first begins with a node that has seats",
    StablePeerReplaced: "a bootstrap peer with a stable key is never replaced",
    DurableRegistrationExpires: "a durable registration never expires",
    SuccessorUptimeNotChecked: "a successor has started after its predecessor was last heard",
    ClaimNotVerified: "only a node that proves the write key can register a group",
    AppliedAfterSeal: "no command is applied after the entry that seals its generation",
    ReadWhileSealed: "a sealed generation serves no strong read",
    SealNotRevalidated:
        "a seal takes effect only if the generation loses at the position of the entry",
    SealNeverReopened: "a sealed generation is reopened if no other generation admits its members",
    LeavesBeforeCommit: "a member leaves its generation only after the seal is committed",
    LeavesAfterReopening:
        "a member that has acknowledged the reopening of its generation stays in it",
    SealReportedAfterReturn:
        "a node that returns to a generation no longer reports that it has left under a seal",
    SurvivorsNotAwaited:
        "a member that has recovered a group waits for the other survivors before it leaves",
    LeavesWithLosingState: "a member discards its state only for a snapshot that wins the conflict",
    LateWritesIgnored:
        "a generation yields to its recovery automatically only if it has no later writes",
    DurableLoserDiscarded: "only an operator discards durable writes",
    InMemoryLoserDiscarded:
        "by default, only an operator discards the writes of an in-memory loser",
    WritesInFlightDiscarded:
        "an in-memory loser retains the writes that precede its seal in the log",
    LeavesForThirdGeneration:
        "a member discards writes only for the generation that its seal names",
    SealedLoserJoined: "a new member never joins a sealed in-memory generation",
    ConflictEndsWithLeader:
        "a sealed in-memory loser stays sealed under a leader with other settings",
    ConflictEndsWithReopening: "a durable loser stays sealed if the winner disappears",
    ConflictEndsWithRecovery: "a durable loser stays sealed if it is recovered",
    ReplacedWithoutBackup: "a member backs up durable writes before it replaces them",
    BackupLacksUnappliedEntries:
        "a backup of a replaced log includes the entries that are not applied yet",
    BackupNotAwaited: "a node replaces durable state only after the backup file is durable",
    SuccessorStartedEarlier: "a successor must have started after its predecessor was last heard",
    VoterNamesNotReported: "a hello to a new member reports the names of the voters",
    SuccessorOfReachableMember: "a name proves nothing about a member that a participant can reach",
    SharedNameNotLogged: "a name that two members have held at the same time proves nothing",
    DurableSuccessorByName: "a name proves nothing in a durable group",
    ReportedVotersIgnored: "a recovery waits for the voters that a later hello has reported",
    UnknownLeaderIgnored: "a recovery waits for a leader that no surviving log names yet",
    RecoveryWithoutProof:
        "a group recovers automatically only with proof that the old generation cannot \
             continue",
    DurableRecoveryWithoutOperator: "only an operator recovers a durable group",
    PromiseBroken: "a participant in a recovery no longer acts for the previous generation",
    PromiseDigestNotChecked:
        "a member switches generation without returning its state only if it made its \
             promise with the creators of that generation",
    RecoveryFromAnyLog: "a group is recovered from the most up-to-date surviving log",
    RunsComparedByNumberOnly:
        "a restarted member must list its last known run among the recent runs of its store",
    EarlierRunAcknowledged: "a member ignores acknowledgements of the hellos of its earlier runs",
    VoteForRolledBack: "a member that is known to have been rolled back receives no votes",
    SuspicionEndsWithTerm: "a leader does not count a rolled-back member in later terms either",
    DefaultHashedOrder:
        "a seed determines the run, so no order depends on a randomly seeded hash map",
    CompactBeyondDurableSnapshot: "the log is compacted only up to a durable snapshot",
    ReadBeforeApplied: "a strong read is served only after its read index has been applied",
    WriteAssumedDurable: "a write is durable only after the store has acknowledged it",
    UnknownRejected: "a command that may have been applied is not reported as rejected",
    TimedOutUndecided: "a command is reported as timed out only after the group has decided so",
    OutcomeBeforeEffect:
        "an outcome is reported after the state that includes its effect is published",
    VersionsIgnored: "a command is rejected until every voter has the version that it requires",
    RequiredVersionIgnored: "a member stops at a command or snapshot that requires a later version",
    LossyCommandApplied: "a member stops at a command that it cannot decode completely",
    LossySnapshotRestored:
        "a member decodes all of a snapshot, unless an earlier version has written it",
    TornStateReported: "no result of a partially updated state is reported",
    QueryWithinTurn: "a query sees the effects of all inputs that precede it",
    GenerationReportedBeforeDurable: "a generation change is reported only after it is durable",
    DepartedTrustedDespiteStateLoss:
        "a departed member proves nothing if another voter has lost the group's state",
    DepartedOmitsVoters: "a departed member reports the voters at the time of its departure",
    StoreRetainedAfterLeave:
        "a node that has left a group rejoins as a new member without its old state",
    OnlineBeforeCaughtUp:
        "a member is online only after it has all writes that were acknowledged before it \
             reached its leader",
    ProofOfEitherEnd: "a proof names its sender, so that a peer cannot return it",
    ProofOfAnyLink: "a proof is bound to one connection",
    ProofOfKeyOnly: "a proof cannot be forwarded to another node",
    BulkStreamOvertakes: "a bulk frame follows the earlier frames of the control stream",
    ControlStreamOvertakes: "an ordered item follows the earlier bulk data of its group",
    WriteProofNotRequired: "a bond requires a proof of the write key if the group has one",
    DifferencesIgnored:
        "nodes with different state machines or storage classes cannot join the same group",
    RulesFromLocalConfig:
        "the effect of an entry depends only on the log, not on the member's settings",
    LeafWithoutLeader: "a reader without a leader bonds with the other readers",
    LeafRecoversAlone: "a reader waits for its bonds with the other readers before it recovers",
    LeafLeads: "a reader that votes or leads bonds with the other readers",
    LeafMissesReplicas: "a reader counts the other readers before it reports a lost replica",
    TicketNotRequired: "a group that requires a ticket admits no member without one",
    LostCallRetried: "a non-idempotent call is not retried if it may have run",
    WithdrawnCallNotStarted: "a call that is withdrawn after it was written may have started",
    UnansweredCallNotStarted: "a written call may have started if its stream ends unanswered",
    GoAwayEndsCalls: "the calls of a shared stream continue after GOAWAY",
    GoAwayNotAwaited: "a connection for calls closes only after the peer has sent GOAWAY",
    GoAwayOvertakesCall: "GOAWAY follows the streams of all calls",
    ConnectedAfterDrain: "a node that has drained accepts no connection for calls",
    PausedConnectionUsed: "a node closes its connections after a pause beyond the idle timeout",
    RelayNotAwaited: "a dial fails only after it has tried the peer's relays",
    UptimeFromWallClock: "a node measures its uptime with the monotonic clock",
    FailedFetchNotCancelled: "a call whose fetch has failed is cancelled at its handler",
    ExpiredCallWritten: "no call is written after its deadline",
    CallWrittenWithoutTicket: "no call is written after its handler's ticket has expired",
    CallIdReused: "no message starts a call twice",
    ReplyRetainsSlot: "a last reply releases its slot if it fits into the handler's budget",
    NodeLimitIgnored: "a handler admits no call beyond its limit for one node",
    WithheldCreditIgnored: "the stream limit covers the credit that quinn withholds",
    BlockedOpenerIgnored: "the stream limit grows if the peer reports that it is blocked",
    CallStartsAfterDrop: "no call starts after its handler has been dropped",
    ProgressTimesOut: "a stream with an idle timeout lasts as long as its replies arrive",
    SuspectedStreamAwaited: "an idempotent stream with an idle timeout ends at a suspicion",
    ProbesDespiteHeartbeats: "the failure detector does not probe a peer that sends heartbeats",
    QueuedDespiteIdleHandler: "a call queues only if every handler is full",
    OutlierNotEjected: "a handler that fails far more often than the others is ejected",
    SharedFailureEjects: "a handler is not ejected for errors that all handlers return",
    EjectedHandlerUnused: "a call uses an ejected handler if all others are full",
    FirstAttemptAbandoned: "a suspicion does not end the wait for a running attempt",
    QueueTimeoutRetried: "a call that has timed out in a handler's queue fails as busy",
    SuspicionRepeatsCall: "a suspicion never repeats a running call that is not idempotent",
    WaiterOvertakes: "a key is granted in the order of the requests",
    ValueEncodedAgain: "a collection stores each value in the encoding of its writer",
    MismatchNotReported:
        "the writer decides whether a value with other bytes equals the expected value",
    UndecodableValueShown: "contents with an undecodable value are hidden from reads",
    KeyEncodingUnchecked: "a member stops if it cannot reproduce the bytes of a key",
    UnverifiedKeysAccepted:
        "a writer with another key type must decode the reference keys before it writes",
    RenewedSessionExpired: "an expiry has no effect if the session has been renewed since",
    StaleUpdateApplied: "a delayed update of a lease session has no effect",
    RestoreLowersToken: "restoring a backup never lowers a fencing token",
    RevokedKeyFreedEarly: "a revoked lease keeps its key until its holder has confirmed the loss",
    RevokedLeaseRenewed: "a renewal does not extend a revoked lease",
    LeaseTimedFromReply: "a lease is timed from the start of its renewal",
    SuspendIgnored: "a lease also ends if the wall clock passes its deadline",
    ReleasedWhileHeld: "a closing node reports its leases as lost before it releases them",
    FailedReleaseForgotten: "a release is retried until the group has applied it",
    LeaseOutlivesGeneration: "a lease session ends when its group starts a new generation",
    LeaseCommandUnbounded: "the size of a lease command is bounded",
    ReceivedMessagesRequestedAgain:
        "a consumer resumes after the last message that it has received",
    PendingSubscriptionCancelled:
        "a consumer waits for the reply of a producer that the catalog no longer lists",
    JoinsQueueBeforeCaughtUp:
        "a late consumer joins the send queue only after it has replayed the whole history",
    AlternativeNotIndexed: "criteria are indexed under each of their alternatives",
    SlowChannelNotPaused: "a consumer that does not read is paused before it blocks its node",
    KnownConsumersNotAwaited: "a new producer waits for the consumers in its catalog",
    SoleSlowConsumerDropped: "a slow consumer is disconnected only if it holds back another one",
    StoppedSoleConsumerDropped: "a stopped consumer remains if the producer cannot send without it",
    LostConsumerIgnored: "`close` fails if a consumer has not acknowledged the end of the stream",
    OnlineWithoutConsumer: "a producer that needs a consumer is offline as soon as the last one has left",
    BufferedCountsAsRead: "a consumer that only buffers messages does not cause an eviction",
    UnsyncedCatalogTrusted: "a new producer waits until its node has synced its catalog",
    InterruptedInvitationFails: "a new producer invites a node again after the close of an idle connection",
    EarlierRunNotDrained: "a consumer's backlog does not delay the next producer of the same node",
    BatchAppliedInPart: "all operations of a batch are applied",
    StateNotPublished: "local reads include a write once it has returned",
    WatchEndsBeforeTarget: "a watch that is read up to a version yields the changes of that version",
    ResumedWatchSkipsChange: "a watch resumes with the first change after its version",
    SnapshotOmitsTimers: "a member that restores a snapshot emits the same events as the others",
    SessionOutlivesTtl: "the owner of a session that is not renewed loses it after its TTL",
    FencingTokenReused: "each claim of a lease has a higher token than all earlier ones",
    IdleTopicHeldBack: "the consumer of an idle topic is not held back by a slow one",
    DifferentBatchesMerged: "consumers share a transmission only if they have the same messages",
    FinishedChannelReset: "a subscription is not reset while a complete stream is in flight",
    BackupLostInSnapshot:
        "a snapshot includes the received part of a backup that is being restored",
    StaleRoundEchoed: "a reply to an append of an earlier term confirms no read",
    ElectionBackoffSkipped: "repeated elections extend the timeouts",
    TimestampDecreases: "a small clock skew does not make the timestamp decrease",
    TimersFollowWallClock: "timers do not depend on the wall clock of a leader",
    TimestampFreezes: "a wrong wall clock does not stop later timestamps",
    RestartLosesTime: "a restarted member adopts the elapsed time of the running members",
    DowntimeOfOneClock: "the shortest downtime of all members applies",
    DowntimeCountedTwice: "a member that has adopted a running estimate reports no downtime",
    TimeNotCheckpointed: "a leader records the elapsed time while a timer is pending",
    TimersLostInSnapshot: "a snapshot includes the timers",
    SnapshotBeforeEventsSynced: "a snapshot is stored only after the events before it are durable",
    MissingEventsNotReported: "a member that lacks events does not count towards a departure",
    IntactEventsDeclaredLost: "events are declared lost only if no connected member has them",
    ReplayedEventsNotCompared: "a member stops if a replay changes its stored events",
    EventsNotCopied: "a member copies the retained events before it installs a snapshot",
    EventEpochIgnored: "a consumer is notified if the offsets before its position were reused",
    StaleSourceRetained: "a member without a leader makes its consumers switch to another member",
    HangingSourceRetained: "a consumer leaves a member that makes no progress",
    SlowMemberStarved: "a client's other requests continue until its gateway has proved useful",
    OnlyMemberAbandoned: "a suspicion never makes a client leave the only member",
    MoveDrainsForever: "a move to another gateway delays new commands only briefly",
    SealedMemberServesEvents: "a member of a sealed generation serves no consumers",
    EventDigestsIgnored: "a member stops if it emits other events than a majority of the voters",
    EventDigestsNotExchanged: "members compare their events as soon as they connect",
    EventDigestLostInSnapshot: "a snapshot includes the digest of the events",
    SourceDigestIgnored: "a consumer verifies that a new source has the events that it received",
    TornGapIsDamage: "a reader waits for the events that a replay writes into a torn file's gaps",
    ReadErrorIsDamage: "a read error that may be transient does not count as damage",
    SuspendedMemberVotes: "a member that may have forgotten a promise does not vote",
    DamagedDataDiscarded: "a suspended member retains its files until a leader repairs it",
    DamageNotRepaired: "a member repairs the damage that it finds",
    LeaveUnverified: "one of the last copies is deleted only after a remaining one is verified",
    ContradictionIgnored: "a member stops if a leader contradicts its committed entries",
    DeletedBeforeCommit: "a member erases its data only for a committed deletion",
    DeletionNotRecorded: "a member records a deletion, and reports it to members that missed it",
    DeletionLostInRecovery: "a recovery does not undo a deletion",
    OriginNotInherited: "a deletion also ends the generations from which a group was recovered",
    ClientMissesDeletion: "a new gateway reports the deletion of a client's last generation",
    ClientAcquiresInMemory: "a client acquires only durable leases",
    TombstoneEndsRegistration: "an unverified tombstone ends no registration",
    PassiveRecovers: "a passive member neither recovers a group nor switches generations",
    PassiveCompactsWithoutEvents: "a passive member stores a snapshot's events before it compacts",
    NewerGenerationNotSought: "a restarted group looks for a newer generation before it serves",
    ConfirmedWithOneCopy: "a new generation waits for its connected writers before any command",
    StaleCopyRecovered: "a stale in-memory copy yields to a group that was created again",
    StaleCopyOutranks: "an unused recovery does not outrank a group that was created again",
    MinVotersIgnored: "a leader appends commands only with the minimum number of voters",
    ReadyOnProbation: "a member is not ready while its promotion is delayed",
    ReserveIgnored: "commands that add data do not use the reserve of the disk",
    HeadroomIgnored: "a node keeps space for the next snapshot of its largest group",
    FailedFileSyncForgotten: "no sync of an application's file succeeds after one has failed",
    FilesUseHeadroom: "an application's files leave space for the node's next snapshot",
    RunningFileWritesIgnored: "concurrent writes to files together leave the node's space free",
    CancelledFileChangeOvertaken: "a cancelled change of a file precedes all later operations",
    FullDiskNotCompacted: "a member compacts its log early if its node is low on space",
    AbandonedSnapshotAwaitsCommit: "the file of an abandoned snapshot is removed without a commit",
    DeletionAwaitsSpace: "a node erases a copy even if its volume has no free byte",
    ErasedCopyRecovered: "a restart completes the deletions that only the identity records",
    FullDiskNotCleaned: "a node that is low on space cleans its write-ahead log early",
    SnapshotTurnIgnored: "a node that is low on space writes one snapshot at a time",
    DownloadSpaceUnchecked: "a member downloads only a snapshot for which it has space",
    RestoreSpaceUnchecked: "a restore starts only if the node has space for it",
    RestoreIntoMessages: "a backup is not restored into a log that has other messages",
    RestoreKeepsLaterEvents: "restoring a state that holds events erases the later events",
    CommandsDuringRestore: "no command is applied while the events of a backup are restored",
    RetentionIgnoresHold: "retention does not remove unacknowledged messages",
    MessageIdExpiresEarly: "a log remembers the id of a message for the whole duplicate window",
    FilterSkipsMatch: "a filter selects every matching message of a batch",
    ProducerSequenceIgnored: "a log ignores a sequence number that it has already seen",
    OutdatedRetentionApplied: "a tick removes events only under the limits that it was computed for",
    UnreceivedDeliveryCounted: "a delivery that the application never received is not an attempt",
    CancelledDeliveryKept: "the messages of a cancelled request return to the consumer group",
    ShutdownCountsNoAttempt: "a received delivery counts as an attempt if its node shuts down",
    LogReleaseIgnored: "a log refuses an operation that the active rules lack",
    DeliveryOutlivesSession: "the deliveries of an expired session return to the consumer group",
    SuspectsDeliveredTogether: "a node holds only one message that has lost many deliveries",
    RetryWithoutBackoff: "a failed message is delivered again only after a delay",
    FailedNodeNotAvoided: "the nodes at which a message has not failed have a head start",
    FailureCountsAsLoss: "by default, a failed attempt does not make a dead letter",
    PoisonPrecedesBacklog: "after its tenth attempt, a message follows new messages",
    DeferredNeedsEmptyBatch: "after its tenth attempt, a message gets the room left in a batch",
    UnreadKeysHideDeferred: "a message is delivered although the keys of later ones are unread",
    DeferredHidesKeys: "the keys of new messages are read although failing messages are ready",
    MoveRetainsRequeued: "a move releases a requeued dead letter that waits for its key",
    SubscribedBeforeStart: "the start of a log's consumer is fixed once it has subscribed",
    RejectionReleasesKey: "an operator's rejection frees a key only once its delivery has ended",
    MoveSkipsDrain: "a moved consumer group waits for the deliveries that are in flight",
    AckSurvivesMove: "an acknowledgement from before a move completes nothing",
    FirstLossIsSuspect: "the messages of a crashed node are redelivered concurrently",
    KeyOrderIgnored: "at most one message of a key is in flight",
    RetryFollowsBacklog: "a retry precedes new messages",
    LateAckReleasesKey: "a key stays blocked while a redelivery of its message is in flight",
    DeadLetterHoldsLog: "a dead letter with a copy of its payload retains no later message",
    DeadLetterNotHeld: "a dead letter is retained until its payload has been copied",
    RetainedProducerExpires: "a producer does not expire while one of its messages is retained",
    LapsedDeliveryKept: "a delivery that is dropped because its session seemed lost returns",
    UnreadableMessageKept: "a message that its node cannot read returns before its timeout",
    PausedWorkerReceives: "a worker receives no message after its session may have expired",
    UncopyableMessageAccepted: "a message is small enough to be copied as a dead letter",
    DeadLetterUsesReserve: "the copies of dead letters do not use the reserve of the disk",
    StaleRetryAccepted: "a consumer cannot release a message that was delivered to another one",
    ForeignSessionAccepted:
        "a gateway forwards only the commands of the authenticated peer's session",
    ReadOnlyClientWrites:
        "a gateway forwards no command of a client that lacks the write key",
    LaggingGatewayServes:
        "a gateway serves a client only once it has every version that the client saw",
    ClientEvictsMember:
        "the session of a client never evicts that of a member",
    SessionOutlivesGeneration:
        "a client resends no command to another generation",
    InvalidCommandForwarded:
        "a gateway forwards no command that would stop the members",
    CancelledUpdateSubmitted:
        "an update that was cancelled is not submitted after a later write",
    LossyCommandForwarded:
        "while an older member exists, a gateway forwards only commands that it decodes completely",
    WatchProgressIgnored:
        "an idle watch continues at the next gateway from the last reported version",
    MovedWatchProgresses: "progress does not advance a watch whose changes are on another stream",
    MovedWatchLosesProgress: "a moved watch resumes after the progress that preceded the move",
    LongChangesBlockWatches: "a client's short changes do not wait for its long ones",
    PostponedWatchProgresses: "progress does not advance a watch whose changes wait for a stream",
    ShortReadAwaitsTurn: "a client's short result does not wait for the turns of long ones",
    ShortResultExtendsRead: "only a long result extends the timeout of a client's read",
    ForeignStreamJoinsLink: "a client accepts streams only on the connection of the proof",
    DigestNotCompared: "catalog entries with equal versions are ordered by their digests",
    RunNotCompared: "an entry of a later run replaces all entries of an earlier run",
    OtherNetworkAccepted: "a catalog accepts no entry of another network",
    TombstoneOfUnknownPeerDropped: "a catalog stores the tombstone of a peer that it does not know",
    EntryAgeIgnored: "a received entry expires when its total age reaches the limit",
    AgeResetWhenForwarded: "an entry is forwarded with its age",
    DuplicateRenewsEntry: "another copy of a known entry does not postpone its expiry",
    PurgedEntryAccepted: "a purged or removed entry is not accepted again",
    PurgedEntryNeverForgotten: "a node remembers a purged entry only for a limited time",
    LaterRunRejected: "a purged entry does not block a later run with a lower version",
    TransitTimeIgnored: "an entry that only appears younger is not mistaken for a later run",
    ExpiryNotReported: "the expiry of a live peer's entry is reported as a departure",
    SyncIgnoresDigest: "a catalog sync exchanges different entries with equal versions",
    HandshakeNotSampled: "a handshake provides the first RTT sample of a peer",
    NewcomerTrusted: "a sync with a new node does not count while one with an older node is pending",
    StoppedRelayUsed: "a node uses no path through a relay that has stopped",
    SyncOmitsTombstones: "a catalog sync includes tombstones",
    NewMessageSentToOldPeer: "a member receives no message of a later wire version than its own",
    ReleaseRaisedEarly: "a group uses a new rules release only once an entry needs it",
    GuessableNetworkExposed: "a node of a guessable network uses only the loopback interface",
    DefaultNameOmitsAddress: "machines with one host name give their nodes distinct names",
    DropSkipsShutdown: "returning from `main` waits for the shutdown of the node",
    DataDirectoryUnused: "a node with a data directory stores its groups by default",
    VoterAdoptsStorage: "only a member that cannot vote adopts the storage of its group",
    DisklessLeaderAccepts: "a member that holds a durable group in memory accepts no commands",
    StreamTypeIgnored: "a default stream connects only producers and consumers of one type",
    CostlyEntryAppliedInline: "an entry that changes many elements is applied in a job",
    LargeContentsFreedInline: "the elements of a large removal are freed on a blocking thread",
    LossyUpdateWritten: "an update never erases the fields that its type does not know",
    LossyConditionAccepted: "a condition never matches a value that its type decodes only in part",
    TransactionOmitsCondition: "a transaction commits only if the keys that it read are unchanged",
    TransactionOmitsCount: "a transaction commits only if its ranges have no new keys",
    TransactionSkipsRevalidation: "all reads of a client's transaction see one version",
    CountReleaseIgnored: "a map refuses a count that the active rules lack",
    UndecodableMessageAppended: "a typed gateway appends only the messages that it can decode",
    StateFingerprintsIgnored: "members report a difference between their serialized states",
    ShutdownAbortsCalls: "a node that shuts down finishes its running calls",
    PeersNeverSuspected: "a silent peer is suspected long before its connection times out",
    CommitAwaitsEveryMember: "a commit waits only for a majority of the voters",
    ReadyWithoutPeer: "a node without groups is unready while it waits for its first peer",
    LeaderTaskOutlivesTerm: "the task of `while_leader` is dropped when its leadership ends",
    WaiterHoldsTurn: "a client's `wait_for` takes a turn only once the state has changed",
    WaitTrustsNewGeneration: "`wait_for` reads each generation linearizably first",
    EncodedVersionIgnored: "a command that a gateway has encoded needs the voters' versions",
    EventOrderIgnored: "the order of a tuple, an array or a `Vec` in an event is compared",
}

/// A deliberate bug, a test that must detect it when it runs with a configuration of type `C`, and
/// a part of the message of the assertion that must fail.
#[cfg(feature = "testing")]
pub type MutantTest<C> = (Mutant, fn(C), &'static str);

/// Asserts that each test fails with the expected message if its bug is enabled. `breaking` creates
/// the configuration.
///
/// Any other panic, such as a failed setup, does not prove that the test checks the rule.
#[cfg(feature = "testing")]
pub fn assert_noticed<C>(noticed_by: &[MutantTest<C>], breaking: impl Fn(Mutant) -> C) {
    for (mutant, test, expected) in noticed_by {
        assert!(!expected.is_empty(), "{mutant:?} has no expected message");
        let config = breaking(*mutant);
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| test(config)));
        let Err(panic) = result else {
            panic!("{mutant:?} was not detected; expected a failure with {expected:?}");
        };
        let message = panic.downcast_ref::<String>().map(String::as_str);
        let message = message.or_else(|| panic.downcast_ref::<&str>().copied());
        let message = message.unwrap_or_default();
        assert!(
            message.contains(expected),
            "{mutant:?} must fail with {expected:?}, but failed with: {message}"
        );
    }
}

#[cfg(all(test, feature = "testing"))]
mod tests {
    use super::*;

    fn check(test: fn(Mutant), expected: &'static str) {
        assert_noticed(&[(Mutant::AppliedTwice, test, expected)], |mutant| mutant);
    }

    #[test]
    fn the_expected_panic_is_a_detection() {
        check(|_| panic!("the rule is violated"), "rule");
        check(|mutant| panic!("{mutant:?} violates the rule"), "rule");
    }

    #[test]
    #[should_panic(expected = "AppliedTwice was not detected")]
    fn a_passing_test_is_rejected() {
        check(|_| {}, "rule");
    }

    #[test]
    #[should_panic(expected = "AppliedTwice must fail with \"rule\", but failed with: overflow")]
    fn another_panic_is_rejected() {
        check(|_| panic!("overflow"), "rule");
    }

    #[test]
    #[should_panic(expected = "AppliedTwice has no expected message")]
    fn an_empty_expectation_is_rejected() {
        check(|_| panic!("overflow"), "");
    }
}
