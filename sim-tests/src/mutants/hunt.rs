//! Searches for a seed that detects each mutant.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::time::Duration;

use smalti_base::Mutant;
use smalti_sim::Seeds;
use smalti_sim::campaign::{Options, Scenario};
use smalti_sim::internal::{
    ShrunkRun, Stopwatch, UsageError, for_each_seed, run_seed, shrink_failure,
};

use super::{Mutants, usage_error};

/// The scenario for the consensus state machine under a heavy load.
const CONSENSUS: &str = "raft-chaos";
/// The scenario for bugs that require a fault at a particular moment, a merge or a rollback.
const SMALL: &str = "raft-small";
/// The scenario for full nodes.
const SYSTEM: &str = "system";
/// The scenario for the promises of availability.
const AVAILABILITY: &str = "availability";
/// The distance between two starting seeds, which is large enough that searches do not overlap.
const SEED_STRIDE: u64 = 10_000_000;
/// The number of searches out of ten that must detect a mutant.
const DETECTED_OF_TEN: u64 = 9;
/// The maximum numbers of faults and operations of a failure that is small enough to read.
const FAULTS_MAX: usize = 10;
const OPERATIONS_MAX: usize = 20;
/// The number of runs for the first attempt to shrink a failure. If more than `PROMISING_MAX`
/// faults and operations remain afterwards, the failure is abandoned. Trying the next failing seed
/// is then more likely to produce a small failure.
const FIRST_RUNS: u32 = 120;
const PROMISING_MAX: usize = 100;
/// The number of runs for further shrinking of a promising failure.
const FURTHER_RUNS: u32 = 1_200;

/// A mutant, and the scenario that must detect it.
#[derive(Clone, Copy)]
struct SelectedMutant {
    mutant: Mutant,
    rule: &'static str,
    scenario: &'static str,
}

/// Returns the scenario that must detect a mutant, or `None` if only a script, a model, a fuzz
/// target or a unit test must detect it.
///
/// `None` does not mean that no scenario reaches the mutant. Use `--scenario` to find out. Only
/// `system` can enable the mutants that are not read from the consensus configuration.
const fn scenario_of(mutant: Mutant) -> Option<&'static str> {
    match mutant {
        Mutant::ReadBeforeApplied
        | Mutant::UnknownRejected
        | Mutant::TimedOutUndecided
        | Mutant::WriteAssumedDurable
        | Mutant::VersionsIgnored
        | Mutant::TimersFollowWallClock
        | Mutant::RetentionIgnoresHold
        | Mutant::HeadroomIgnored
        | Mutant::FullDiskNotCompacted
        | Mutant::SnapshotTurnIgnored
        | Mutant::DownloadSpaceUnchecked
        | Mutant::RestoreSpaceUnchecked
        | Mutant::SessionOutlivesTtl
        | Mutant::ReceivedMessagesRequestedAgain
        | Mutant::BatchAppliedInPart
        | Mutant::StateNotPublished
        | Mutant::ResumedWatchSkipsChange
        | Mutant::WatchEndsBeforeTarget
        | Mutant::MessageIdExpiresEarly
        | Mutant::FilterSkipsMatch
        | Mutant::SnapshotOmitsTimers
        | Mutant::FencingTokenReused
        | Mutant::ProducerSequenceIgnored => Some(SYSTEM),
        Mutant::ShutdownAbortsCalls
        | Mutant::PeersNeverSuspected
        | Mutant::CommitAwaitsEveryMember => Some(AVAILABILITY),
        Mutant::RunsComparedByNumberOnly
        | Mutant::InheritedChangeAbandoned
        | Mutant::CommitBeyondAppend
        | Mutant::PromotedLearnerRefusesVote
        | Mutant::PromiseBroken
        | Mutant::SnapshotOverNewerLog
        | Mutant::SealNotRevalidated
        | Mutant::PromiseDigestNotChecked
        | Mutant::VoteForRolledBack
        | Mutant::PreVoteCountedAsVote
        | Mutant::SecondVoteGranted
        | Mutant::VoteDespiteLeader
        | Mutant::VoteRequestNotPersisted
        | Mutant::StaleTransferAccepted
        | Mutant::TransferBeforeCaughtUp
        | Mutant::StaleAppendAccepted
        | Mutant::StaleAckCounted
        | Mutant::UnsyncedEntriesCounted
        | Mutant::UncommittedIndexAnnounced
        | Mutant::MatchingEntriesTruncated
        | Mutant::StaleRoundEchoed
        | Mutant::JointConfigurationSkipped
        | Mutant::LearnerConfirmsRead
        | Mutant::ReadIndexBelowCommit
        | Mutant::StaleHeartbeatAnswered
        | Mutant::RolledBackVoteCounted
        | Mutant::RolledBackAckCounted
        | Mutant::HeartbeatCommitUnchecked
        | Mutant::SnapshotDropsMatchingLog
        | Mutant::AppliedAfterSeal
        | Mutant::ReadWhileSealed
        | Mutant::DurableLoserDiscarded
        | Mutant::InMemoryLoserDiscarded
        | Mutant::ReplacedWithoutBackup
        | Mutant::BackupNotAwaited
        | Mutant::LeavesBeforeCommit => Some(SMALL),
        Mutant::OutcomeBeforeEffect
        | Mutant::MissingEventsNotReported
        | Mutant::DamagedDataDiscarded
        | Mutant::LeaveUnverified
        | Mutant::ContradictionIgnored
        | Mutant::ReserveIgnored
        | Mutant::RestoreIntoMessages
        | Mutant::RestoreKeepsLaterEvents
        | Mutant::CommandsDuringRestore
        | Mutant::SuspendedMemberVotes
        | Mutant::IntactEventsDeclaredLost
        | Mutant::ReplayedEventsNotCompared
        | Mutant::TornStateReported
        | Mutant::UsedMemberRestarted
        | Mutant::AvailableCopyErased
        | Mutant::UncheckedTicketAccepted
        | Mutant::DroppedWriterLeaves
        | Mutant::ConflictIgnored
        | Mutant::DeclarationIgnored
        | Mutant::StartedWhileStopping
        | Mutant::CancelledStartRetained
        | Mutant::HostSkipsProof
        | Mutant::DataDirectoryUnused
        | Mutant::VoterAdoptsStorage
        | Mutant::DisklessLeaderAccepts
        | Mutant::TicketRequirementChanged
        | Mutant::QueryWithinTurn
        | Mutant::RequiredVersionIgnored
        | Mutant::LossyCommandApplied
        | Mutant::LossySnapshotRestored
        | Mutant::GenerationReportedBeforeDurable
        | Mutant::StoreRetainedAfterLeave
        | Mutant::DepartedOmitsVoters
        | Mutant::DepartedTrustedDespiteStateLoss
        | Mutant::OnlineBeforeCaughtUp
        | Mutant::ProofOfEitherEnd
        | Mutant::ProofOfAnyLink
        | Mutant::ProofOfKeyOnly
        | Mutant::BulkStreamOvertakes
        | Mutant::ControlStreamOvertakes
        | Mutant::LaterReadConfirmed
        | Mutant::WriteProofNotRequired
        | Mutant::TicketNotRequired
        | Mutant::LeafWithoutLeader
        | Mutant::LeafRecoversAlone
        | Mutant::LeafLeads
        | Mutant::LeafMissesReplicas
        | Mutant::LostCallRetried
        | Mutant::WithdrawnCallNotStarted
        | Mutant::UnansweredCallNotStarted
        | Mutant::GoAwayEndsCalls
        | Mutant::GoAwayNotAwaited
        | Mutant::GoAwayOvertakesCall
        | Mutant::ConnectedAfterDrain
        | Mutant::PausedConnectionUsed
        | Mutant::RelayNotAwaited
        | Mutant::UptimeFromWallClock
        | Mutant::FailedFetchNotCancelled
        | Mutant::ExpiredCallWritten
        | Mutant::CallWrittenWithoutTicket
        | Mutant::CallIdReused
        | Mutant::ReplyRetainsSlot
        | Mutant::NodeLimitIgnored
        | Mutant::WithheldCreditIgnored
        | Mutant::BlockedOpenerIgnored
        | Mutant::CallStartsAfterDrop
        | Mutant::ProgressTimesOut
        | Mutant::SuspectedStreamAwaited
        | Mutant::ProbesDespiteHeartbeats
        | Mutant::QueuedDespiteIdleHandler
        | Mutant::OutlierNotEjected
        | Mutant::SharedFailureEjects
        | Mutant::SuspicionRepeatsCall
        | Mutant::WaiterOvertakes
        | Mutant::ValueEncodedAgain
        | Mutant::MismatchNotReported
        | Mutant::UndecodableValueShown
        | Mutant::KeyEncodingUnchecked
        | Mutant::UnverifiedKeysAccepted
        | Mutant::RenewedSessionExpired
        | Mutant::StaleUpdateApplied
        | Mutant::RestoreLowersToken
        | Mutant::LeaseTimedFromReply
        | Mutant::RevokedKeyFreedEarly
        | Mutant::RevokedLeaseRenewed
        | Mutant::ReleasedWhileHeld
        | Mutant::SuspendIgnored
        | Mutant::FailedReleaseForgotten
        | Mutant::LeaseOutlivesGeneration
        | Mutant::LeaseCommandUnbounded
        | Mutant::KnownConsumersNotAwaited
        | Mutant::SoleSlowConsumerDropped
        | Mutant::PendingSubscriptionCancelled
        | Mutant::JoinsQueueBeforeCaughtUp
        | Mutant::AlternativeNotIndexed
        | Mutant::SlowChannelNotPaused
        | Mutant::IdleTopicHeldBack
        | Mutant::StoppedSoleConsumerDropped
        | Mutant::LostConsumerIgnored
        | Mutant::BufferedCountsAsRead
        | Mutant::OnlineWithoutConsumer
        | Mutant::UnsyncedCatalogTrusted
        | Mutant::InterruptedInvitationFails
        | Mutant::EarlierRunNotDrained
        | Mutant::StreamTypeIgnored
        | Mutant::NewMessageSentToOldPeer
        | Mutant::ReleaseRaisedEarly
        | Mutant::WritesInFlightDiscarded
        | Mutant::LeavesForThirdGeneration
        | Mutant::SealedLoserJoined
        | Mutant::ConflictEndsWithLeader
        | Mutant::StateFingerprintsIgnored
        | Mutant::EventOrderIgnored
        | Mutant::DifferentBatchesMerged
        | Mutant::FinishedChannelReset
        | Mutant::BackupLostInSnapshot
        // These need a wrong clock, a recovery or a slow member at a particular moment.
        | Mutant::TimestampDecreases
        | Mutant::TimeNotCheckpointed
        | Mutant::EventEpochIgnored
        | Mutant::StaleSourceRetained
        | Mutant::HangingSourceRetained
        | Mutant::SlowMemberStarved
        | Mutant::OnlyMemberAbandoned
        | Mutant::MoveDrainsForever
        | Mutant::SealedMemberServesEvents
        | Mutant::EventDigestsIgnored
        | Mutant::EventDigestsNotExchanged
        | Mutant::SourceDigestIgnored
        | Mutant::TornGapIsDamage
        | Mutant::ReadErrorIsDamage
        | Mutant::StaleRetryAccepted
        | Mutant::TimestampFreezes
        | Mutant::RestartLosesTime
        | Mutant::DowntimeOfOneClock
        | Mutant::OutdatedRetentionApplied
        | Mutant::UnreceivedDeliveryCounted
        | Mutant::CancelledDeliveryKept
        | Mutant::ShutdownCountsNoAttempt
        | Mutant::LogReleaseIgnored
        | Mutant::CountReleaseIgnored
        | Mutant::TransactionOmitsCondition
        | Mutant::TransactionOmitsCount
        | Mutant::TransactionSkipsRevalidation
        | Mutant::DeliveryOutlivesSession
        | Mutant::SuspectsDeliveredTogether
        | Mutant::RetryWithoutBackoff
        | Mutant::FirstLossIsSuspect
        | Mutant::FailedNodeNotAvoided
        | Mutant::FailureCountsAsLoss
        | Mutant::PoisonPrecedesBacklog
        | Mutant::DeferredNeedsEmptyBatch
        | Mutant::UnreadKeysHideDeferred
        | Mutant::DeferredHidesKeys
        | Mutant::MoveRetainsRequeued
        | Mutant::SubscribedBeforeStart
        | Mutant::RejectionReleasesKey
        | Mutant::MoveSkipsDrain
        | Mutant::AckSurvivesMove
        | Mutant::KeyOrderIgnored
        | Mutant::RetryFollowsBacklog
        | Mutant::LateAckReleasesKey
        | Mutant::DeadLetterHoldsLog
        | Mutant::DeadLetterNotHeld
        | Mutant::RetainedProducerExpires
        | Mutant::EjectedHandlerUnused
        | Mutant::FirstAttemptAbandoned
        | Mutant::LapsedDeliveryKept
        | Mutant::UnreadableMessageKept
        | Mutant::PausedWorkerReceives
        | Mutant::UncopyableMessageAccepted
        | Mutant::DeadLetterUsesReserve
        | Mutant::DowntimeCountedTwice
        | Mutant::HandshakeNotSampled
        | Mutant::NewcomerTrusted
        | Mutant::StoppedRelayUsed
        | Mutant::ForeignSessionAccepted
        | Mutant::ReadOnlyClientWrites
        | Mutant::LaggingGatewayServes
        | Mutant::ClientEvictsMember
        | Mutant::SessionOutlivesGeneration
        | Mutant::InvalidCommandForwarded
        | Mutant::CancelledUpdateSubmitted
        | Mutant::LossyCommandForwarded
        | Mutant::CostlyEntryAppliedInline
        | Mutant::LargeContentsFreedInline
        | Mutant::LossyUpdateWritten
        | Mutant::LossyConditionAccepted
        | Mutant::UndecodableMessageAppended
        | Mutant::WatchProgressIgnored
        | Mutant::MovedWatchProgresses
        | Mutant::MovedWatchLosesProgress
        | Mutant::LongChangesBlockWatches
        | Mutant::PostponedWatchProgresses
        | Mutant::ShortReadAwaitsTurn
        | Mutant::WaitTrustsNewGeneration
        | Mutant::EncodedVersionIgnored
        | Mutant::WaiterHoldsTurn
        | Mutant::LeaderTaskOutlivesTerm
        | Mutant::ShortResultExtendsRead
        | Mutant::ForeignStreamJoinsLink
        | Mutant::QueueTimeoutRetried
        // The sans-IO campaigns have no bootstrap peers, readers or members with other options.
        | Mutant::DifferencesIgnored
        | Mutant::LeaversNotReplaced
        | Mutant::TargetUnconfirmed
        | Mutant::VoteNotTransferredAtShutdown
        | Mutant::ReadyBeforeVoting
        | Mutant::LastCopyDeleted
        | Mutant::ReadyOnProbation
        | Mutant::NewerGenerationNotSought
        // They also delete no group, and have no passive members.
        | Mutant::DeletedBeforeCommit
        | Mutant::DeletionNotRecorded
        | Mutant::DeletionLostInRecovery
        | Mutant::TombstoneEndsRegistration
        | Mutant::OriginNotInherited
        | Mutant::ClientMissesDeletion
        | Mutant::ClientAcquiresInMemory
        | Mutant::PassiveRecovers
        | Mutant::PassiveCompactsWithoutEvents
        // No campaign checks which voter leads, or in which term a command is applied.
        | Mutant::PreferenceNotAnnounced
        | Mutant::TransferIgnoresPreference
        | Mutant::CommandRetriedInLaterTerm
        // The disabled rule is only an optimization. Without it, a member that submits a request
        // still detects the failed leader soon.
        | Mutant::SuspectedLeaderIgnored
        | Mutant::RecoveryUnconfirmed
        | Mutant::ConfirmedWithOneCopy
        | Mutant::StaleCopyRecovered
        | Mutant::StaleCopyOutranks
        | Mutant::CreationUnconfirmed
        | Mutant::FirstSyncSkipped
        | Mutant::ColdWaitSkipped
        | Mutant::VersionNotCompared
        | Mutant::VersionSurvivesSync
        | Mutant::ReplyBeforeSave
        | Mutant::MajorityOfAddresses
        | Mutant::PeerListQuorumSkipped
        | Mutant::FirstSyncOfMajority
        | Mutant::VoterRegistrationExpires
        | Mutant::DeposedLeaderReportsVoters
        | Mutant::UnconfirmedReportsVoters
        | Mutant::RecoverAfterIgnoresMembers
        | Mutant::CandidatesNotAwaited
        | Mutant::SilentSeatEnds
        | Mutant::SeatsMoveWithMajority
        | Mutant::SeatTablesNotRead
        | Mutant::SharedNameEndsSeat
        | Mutant::NewNodeSeatsItself
        | Mutant::StablePeerReplaced
        | Mutant::DurableRegistrationExpires
        | Mutant::SuccessorUptimeNotChecked
        | Mutant::ClaimNotVerified
        // To trigger these mutants, a member of the other generation must fail or lag while one
        // particular message is in flight. This did not happen in 1,500 runs.
        | Mutant::SealNeverReopened
        | Mutant::LeavesAfterReopening
        | Mutant::LeavesWithLosingState
        // Durable members must provably lose their quorum, but the campaigns wipe no disk.
        | Mutant::DurableRecoveryWithoutOperator
        // Two members must restart while a particular hello is in flight.
        | Mutant::EarlierRunAcknowledged
        // A majority of the voters must have left a generation and returned to it.
        | Mutant::SealReportedAfterReturn
        // These need an operator, a failing disk or node names at a particular moment.
        | Mutant::ConflictEndsWithRecovery
        | Mutant::SurvivorsNotAwaited
        | Mutant::ConflictEndsWithReopening
        | Mutant::LateWritesIgnored
        | Mutant::BackupLacksUnappliedEntries
        | Mutant::SuccessorStartedEarlier
        | Mutant::VoterNamesNotReported
        | Mutant::SharedNameNotLogged
        | Mutant::SuccessorOfReachableMember
        | Mutant::DurableSuccessorByName
        // All former voters must restart while a member catches up in a partition.
        | Mutant::ReportedVotersIgnored
        // A member starts a new incarnation when it switches, which already invalidates the
        // messages between two generations.
        | Mutant::GenerationIgnored
        // The sans-IO campaigns damage no data of a running member.
        | Mutant::DamageNotRepaired
        // The fuzz target `catalog_merge` detects these.
        | Mutant::DigestNotCompared
        | Mutant::RunNotCompared
        | Mutant::OtherNetworkAccepted
        | Mutant::TombstoneOfUnknownPeerDropped
        | Mutant::EntryAgeIgnored
        | Mutant::AgeResetWhenForwarded
        | Mutant::DuplicateRenewsEntry
        | Mutant::PurgedEntryAccepted
        | Mutant::PurgedEntryNeverForgotten
        | Mutant::LaterRunRejected
        | Mutant::TransitTimeIgnored
        | Mutant::ExpiryNotReported
        | Mutant::SyncIgnoresDigest
        | Mutant::SyncOmitsTombstones
        // Simulated nodes are not protected, and their drops never block.
        | Mutant::GuessableNetworkExposed
        | Mutant::DropSkipsShutdown
        // Few seeds update nodes without groups behind a shared DNS cache.
        | Mutant::ReadyWithoutPeer
        // Simulated hosts have distinct names.
        | Mutant::DefaultNameOmitsAddress
        // No campaign has an application that writes files.
        | Mutant::FailedFileSyncForgotten
        | Mutant::FilesUseHeadroom
        | Mutant::RunningFileWritesIgnored
        | Mutant::CancelledFileChangeOvertaken
        // Only the worlds of `api` leave a group with a full disk, and none has a volume without a
        // free byte.
        | Mutant::LeaverAwaitsOwnLog
        | Mutant::StaleRemovalTrusted
        | Mutant::DeletionAwaitsSpace
        | Mutant::ErasedCopyRecovered
        // No campaign has idle groups on a full disk.
        | Mutant::FullDiskNotCleaned
        // Few seeds abandon a snapshot whose space the same commit needs.
        | Mutant::AbandonedSnapshotAwaitsCommit
        // No campaign overloads its nodes with many groups.
        | Mutant::ElectionBackoffSkipped
        // At most one in 15,000 runs reaches these cases.
        | Mutant::ChangeWithoutQuorum
        | Mutant::UnknownLeaderIgnored
        // Only two in 20,000 runs reach this case.
        | Mutant::LearnerNeverStartsElection
        // The disabled rule matters only if the leader is the only member that can detect a
        // rolled-back store, which it does by noticing that the log is too short. If that leader
        // then fails, the other members misbehave even with the rule enabled. Scenarios must
        // therefore avoid this situation.
        | Mutant::SuspicionEndsWithTerm => None,
        _ => Some(CONSENSUS),
    }
}

/// Returns all scenarios that must detect a mutant, including the worlds of `api`.
fn scenarios_of(mutant: Mutant) -> Vec<&'static str> {
    let world = None;
    #[cfg(feature = "all-scenarios")]
    let world = world.or(crate::api::scenario_of(mutant));
    scenario_of(mutant).into_iter().chain(world).collect()
}

/// The result of a search from one starting seed.
struct SearchResult {
    mutant: usize,
    start: u64,
    seeds: u64,
    cpu_time: Duration,
    /// The part of that time that was spent shrinking failures.
    shrinking: Duration,
    cause: Option<String>,
}

impl SearchResult {
    const fn last_seed(&self) -> u64 {
        self.start * SEED_STRIDE + self.seeds - 1
    }
}

/// Runs `campaign mutants`, and returns whether every selected mutant was detected and the same
/// seeds pass without mutants.
///
/// # Errors
/// The outer result fails if writing to `out` fails. The inner result fails if a mutant or a
/// scenario is unknown.
pub fn mutants(
    arguments: &Mutants,
    scenarios: &[&dyn Scenario],
    out: &mut dyn Write,
) -> io::Result<Result<bool, UsageError>> {
    let scenarios: BTreeMap<_, _> = scenarios
        .iter()
        .map(|scenario| (scenario.name(), *scenario))
        .collect();
    let chosen = match &arguments.scenario {
        None => None,
        Some(name) => match scenarios.get(name.as_str()) {
            Some(scenario) => Some(scenario.name()),
            None => return Ok(Err(usage_error(&format!("unknown scenario '{name}'")))),
        },
    };
    let name = |mutant: Mutant| format!("{mutant:?}");
    let known: Vec<String> = Mutant::ALL.iter().map(|(it, _)| name(*it)).collect();
    if let Some(unknown) = arguments.mutant.iter().find(|it| !known.contains(it)) {
        let cause = format!(
            "unknown mutant '{unknown}'; valid mutants are {}",
            known.join(", ")
        );
        return Ok(Err(usage_error(&cause)));
    }
    let all = Mutant::ALL.iter().copied();
    let requested = |(mutant, _): &(Mutant, &str)| {
        arguments.mutant.is_empty() || arguments.mutant.contains(&name(*mutant))
    };
    let requested: Vec<(Mutant, &str)> = all.filter(requested).collect();
    let mut selected = Vec::new();
    for (mutant, rule) in requested {
        let assigned = chosen.map_or_else(|| scenarios_of(mutant), |it| vec![it]);
        if assigned.is_empty() {
            writeln!(
                out,
                "{} is assigned to no scenario, so a script or a unit test must detect it",
                name(mutant)
            )?;
        }
        for scenario in assigned {
            if !scenarios.contains_key(scenario) {
                let cause = format!("{mutant:?} requires the feature all-scenarios");
                return Ok(Err(usage_error(&cause)));
            }
            selected.push(SelectedMutant {
                mutant,
                rule,
                scenario,
            });
        }
    }
    let starts = arguments.starts.get();
    let hunts = Seeds::up_to(selected.len() as u64 * starts);
    let mut found: Vec<SearchResult> = Vec::new();
    for_each_seed(
        &hunts,
        arguments.jobs,
        |number| {
            let mutant = (number / starts) as usize;
            let start = number % starts;
            let SelectedMutant {
                mutant: breaks,
                scenario,
                ..
            } = selected[mutant];
            hunt(scenarios[scenario], mutant, breaks, start, arguments)
        },
        |finished| {
            let hunt = finished.result;
            let SelectedMutant {
                mutant, scenario, ..
            } = selected[hunt.mutant];
            let outcome = match &hunt.cause {
                Some(cause) => format!(
                    "detected by seed {} of {scenario}: {}",
                    hunt.last_seed(),
                    short(cause)
                ),
                None => format!("NOT detected by {} seeds of {scenario}", hunt.seeds),
            };
            let name = name(mutant);
            let seconds = hunt.cpu_time.as_secs_f64();
            let shrinking = if arguments.shrink {
                format!(
                    ", including {:.1} s of shrinking",
                    hunt.shrinking.as_secs_f64()
                )
            } else {
                String::new()
            };
            writeln!(
                out,
                "{name} from start {}: {outcome} ({seconds:.1} s{shrinking})",
                hunt.start
            )?;
            out.flush()?;
            found.push(hunt);
            io::Result::Ok(())
        },
    )?;
    let mut is_good = true;
    writeln!(
        out,
        "\nmutant                               found    seeds     max   seconds     max  violated rule"
    )?;
    for (number, SelectedMutant { mutant, rule, .. }) in selected.iter().enumerate() {
        let of = || found.iter().filter(|hunt| hunt.mutant == number);
        let shown = of().filter(|hunt| hunt.cause.is_some()).count() as u64;
        let mut seeds: Vec<u64> = of().map(|hunt| hunt.seeds).collect();
        let mut cpu_time: Vec<f64> = of().map(|hunt| hunt.cpu_time.as_secs_f64()).collect();
        seeds.sort_unstable();
        cpu_time.sort_by(f64::total_cmp);
        is_good &= shown * 10 >= starts * DETECTED_OF_TEN;
        writeln!(
            out,
            "{:36} {shown:>2}/{starts:<3} {:>7} {:>7} {:>9.1} {:>7.1}  {rule}",
            name(*mutant),
            seeds[seeds.len() / 2],
            seeds[seeds.len() - 1],
            cpu_time[cpu_time.len() / 2],
            cpu_time[cpu_time.len() - 1],
        )?;
    }
    writeln!(out, "\nthe same seeds without mutants:")?;
    for (name, scenario) in scenarios {
        let found: Vec<&SearchResult> = found
            .iter()
            .filter(|hunt| selected[hunt.mutant].scenario == name && hunt.cause.is_some())
            .collect();
        if !found.is_empty() {
            is_good &= unmutated_passes(scenario, arguments, &found, out)?;
        }
    }
    Ok(Ok(is_good))
}

/// Runs consecutive seeds until one detects the mutant or the time budget is exhausted.
fn hunt(
    scenario: &dyn Scenario,
    number: usize,
    mutant: Mutant,
    start: u64,
    arguments: &Mutants,
) -> SearchResult {
    let budget = Duration::from_secs_f64(arguments.minutes * 60.0);
    let options = Options {
        mutant: Some(mutant),
        ..Options::default()
    };
    let stopwatch = Stopwatch::start();
    let mut seeds = 0;
    let mut shrinking = Duration::ZERO;
    loop {
        let seed = start * SEED_STRIDE + seeds;
        seeds += 1;
        #[cfg(feature = "all-scenarios")]
        if scenario.name() == SYSTEM && !crate::system::can_detect(seed, mutant) {
            continue;
        }
        let cause = if mutant == Mutant::DefaultHashedOrder {
            // This mutant violates only determinism, so two runs of the same seed are compared.
            // `run_seed` would derive the order of hash maps from the seed.
            let first = scenario.run(seed, &options).trace.hash();
            let second = scenario.run(seed, &options).trace.hash();
            (first != second).then(|| "the same seed produced two different traces".to_owned())
        } else {
            match run_seed(scenario, seed, &options).failure {
                Some(_) if arguments.shrink => {
                    let stopwatch = Stopwatch::start();
                    let cause = small_failure(scenario, seed, &options);
                    shrinking += stopwatch.cpu_time();
                    cause
                }
                cause => cause,
            }
        };
        let cpu_time = stopwatch.cpu_time();
        if cause.is_some() || cpu_time >= budget {
            return SearchResult {
                mutant: number,
                start,
                seeds,
                cpu_time,
                shrinking,
                cause,
            };
        }
    }
}

/// Shrinks the failure of a seed, and returns its cause if the result is small enough.
fn small_failure(scenario: &dyn Scenario, seed: u64, options: &Options) -> Option<String> {
    let sizes = |found: &ShrunkRun| (found.faults.events.len(), found.operations.len());
    let is_small = |(faults, operations)| faults <= FAULTS_MAX && operations <= OPERATIONS_MAX;
    let mut found = shrink_failure(scenario, seed, options, FIRST_RUNS).ok()?;
    let (faults, operations) = sizes(&found);
    if !is_small((faults, operations)) && faults + operations <= PROMISING_MAX {
        found = shrink_failure(scenario, seed, &found.options(options), FURTHER_RUNS).ok()?;
    }
    let (faults, operations) = sizes(&found);
    is_small((faults, operations)).then(|| {
        format!(
            "{faults} faults and {operations} operations: {}",
            found.cause
        )
    })
}

/// Returns whether the seeds that detected mutants pass without a mutant. A seed that fails either
/// way proves nothing about the mutant.
fn unmutated_passes(
    scenario: &dyn Scenario,
    arguments: &Mutants,
    found: &[&SearchResult],
    out: &mut dyn Write,
) -> io::Result<bool> {
    let detecting: BTreeSet<u64> = found.iter().map(|hunt| hunt.last_seed()).collect();
    let detecting = Vec::from_iter(detecting);
    let seeds = detecting.len() as u64;
    let mut failures = 0;
    for_each_seed(
        &Seeds::up_to(seeds),
        arguments.jobs,
        |index| run_seed(scenario, detecting[index as usize], &Options::default()),
        |finished| {
            let Some(cause) = finished.result.failure else {
                return Ok(());
            };
            failures += 1;
            let seed = detecting[finished.seed as usize];
            writeln!(
                out,
                "{} without any mutant, seed {seed} fails: {}",
                scenario.name(),
                short(&cause)
            )
        },
    )?;
    writeln!(
        out,
        "{} without any mutant: {seeds} of the same seeds, {failures} failures",
        scenario.name()
    )?;
    Ok(failures == 0)
}

/// Returns the first 160 characters of a cause, on one line.
fn short(cause: &str) -> String {
    let words: Vec<&str> = cause.split_whitespace().collect();
    words.join(" ").chars().take(160).collect()
}
