//! Checks that the scripts detect deliberate bugs.

use std::panic::{AssertUnwindSafe, catch_unwind};

use smalti_base::Mutant;
use smalti_consensus::config::Config;

use crate::raft::script;

/// The script that detects each bug, and a part of the expected failure. That is either the message
/// of an invariant, or a line that the trace gains (`+`) or loses (`-`).
///
/// Bugs without a script are covered by simulations with fault injection. No script detects these
/// bugs, because another rule prevents the failure first:
///
/// - `GenerationIgnored` and `GenerationWithoutFreshBytes`: members of different generations also
///   have different incarnations.
/// - `SnapshotOverNewerLog`: a snapshot transfer at or below the commit index is cancelled.
/// - `TruncateBelowCommit`: no leader requests such a truncation.
/// - `ConfigurationBeforeOwnTermCommitted`: the leader loses its quorum before it would demote the
///   unreachable voter.
/// - `FetchedAcknowledged`: a member fetches only committed entries, so acknowledging them early
///   cannot commit a wrong entry.
const CAUGHT: &[(Mutant, &str, &str)] = &[
    (
        Mutant::ReleaseRaisedEarly,
        "settings/an_upgrade_can_be_rolled_back",
        "the group uses rules release 4",
    ),
    (
        Mutant::PassiveCompactsWithoutEvents,
        "passive/compaction_waits_for_the_events",
        "+ n3 Follower of X in t1, follows n1, last 56@1, commit 56, applied 56, kept from 55",
    ),
    (
        Mutant::PassiveRecovers,
        "passive/a_recovery_waits_for_an_active_member",
        "+ n1' Leader of Y",
    ),
    (
        Mutant::DeletedBeforeCommit,
        "deletion/only_a_committed_deletion_erases_data",
        "-   n1 stops: Deleted",
    ),
    (
        Mutant::DeletionNotRecorded,
        "deletion/an_absent_member_learns_of_a_deletion",
        "+ n3 PreCandidate of X",
    ),
    (
        Mutant::OriginNotInherited,
        "deletion/a_deletion_ends_the_generations_before_a_recovery",
        "+ n3 PreCandidate of X",
    ),
    (
        Mutant::DeletionLostInRecovery,
        "deletion/a_recovery_does_not_undo_a_deletion",
        "+ n2' Leader of Y",
    ),
    (
        Mutant::MinVotersIgnored,
        "replication/commands_wait_for_the_minimum_of_voters",
        "with only 1 copies",
    ),
    (
        Mutant::NewerGenerationNotSought,
        "recovery/returning_voters_look_for_a_newer_generation",
        "+   n2 call b applied at 11 of X",
    ),
    (
        Mutant::ConfirmedWithOneCopy,
        "forming/the_first_write_waits_for_the_other_writers",
        "+ n1 1@1 creation X, 2@1 confirmed",
    ),
    (
        Mutant::StaleCopyRecovered,
        "recovery/a_stale_observer_joins_a_group_that_was_created_again",
        "+   n2' recovers X",
    ),
    (
        Mutant::StaleCopyOutranks,
        "recovery/an_unconfirmed_recovery_yields_to_a_group_that_was_created_again",
        "has lost to Y",
    ),
    (
        Mutant::ReadyOnProbation,
        "membership/a_member_on_probation_is_not_ready",
        "+ n4 is ready",
    ),
    (
        Mutant::SuspendedMemberVotes,
        "repair/a_damaged_voter_returns_as_a_new_member",
        "a node starts with",
    ),
    (
        Mutant::DurableRecoveryWithoutOperator,
        "recovery/a_durable_group_waits_for_an_operator_despite_proof",
        "recovers a durable generation without an operator",
    ),
    (
        Mutant::DamagedDataDiscarded,
        "repair/a_damaged_voter_returns_as_a_new_member",
        "+   n3: suspended=true repairing=false retains_damaged_files=false",
    ),
    (
        Mutant::DamageNotRepaired,
        "repair/a_running_member_rewrites_damaged_data",
        "-   n2: suspended=false repairing=true",
    ),
    (
        Mutant::LeaveUnverified,
        "repair/the_last_voter_is_verified_before_another_leaves",
        "+   n1 stores 0:emit1 2:emit3",
    ),
    (
        Mutant::ContradictionIgnored,
        "repair/a_contradicted_member_preserves_its_state",
        "-   n3 stops: HistoryConflict",
    ),
    (
        Mutant::ReserveIgnored,
        "repair/full_disks_reject_data_but_not_votes",
        "+   n2 call c applied",
    ),
    (
        Mutant::SnapshotBeforeEventsSynced,
        "events/events_are_durable_before_a_snapshot_is_saved",
        "saves a snapshot before event",
    ),
    (
        Mutant::EventsNotCopied,
        "events/events_are_copied_before_a_snapshot_is_installed",
        "saves a snapshot before event",
    ),
    (
        Mutant::BackupNotAwaited,
        "jobs/a_switch_waits_for_its_backup",
        "discards durable writes without a backup",
    ),
    (
        Mutant::MissingEventsNotReported,
        "events/a_member_that_lacks_events_does_not_count_towards_a_departure",
        "+   n1 stops: Left",
    ),
    (
        Mutant::IntactEventsDeclaredLost,
        "events/only_events_without_a_copy_can_be_declared_lost",
        "+   n1 writes [11@1 events 1..2 are lost]",
    ),
    (
        Mutant::ReplayedEventsNotCompared,
        "events/a_replay_must_not_change_stored_events",
        "-   n1 stops: EventsDiffer",
    ),
    (
        Mutant::VoteNotPersisted,
        "election/a_vote_is_durable_before_it_is_sent",
        "sends a vote for term 2 that is not durable",
    ),
    (
        Mutant::AckBeforeFsync,
        "replication/an_acknowledgement_is_durable",
        "but the log on its disk ends at",
    ),
    (
        Mutant::CommitOldTermByCount,
        "replication/only_entries_of_its_own_term_are_committed_by_counting",
        "an entry of an earlier term, by counting replicas",
    ),
    (
        Mutant::NoBlankOnElection,
        "election/a_crashed_leader_is_replaced",
        "earlier entries may never commit",
    ),
    (
        Mutant::VoteForShorterLog,
        "election/a_candidate_with_a_stale_log_is_refused",
        "leader completeness",
    ),
    (
        Mutant::ForgetVoteAtRestart,
        "election/votes_survive_a_restart",
        "a restart writes",
    ),
    (
        Mutant::StaleLeaderServesReads,
        "reads/a_partitioned_leader_serves_no_read",
        "stale read",
    ),
    (
        Mutant::ReadIndexWithoutConfirmation,
        "reads/a_heartbeat_response_older_than_the_read_confirms_nothing",
        "stale read",
    ),
    (
        Mutant::ReadBeforeOwnTermCommitted,
        "reads/a_new_leader_serves_no_read_before_its_first_commit",
        "stale read",
    ),
    (
        Mutant::ReadBeforeApplied,
        "reads/at_the_leader_and_at_a_follower",
        "stale read",
    ),
    (
        Mutant::TwoConfigurationsAtOnce,
        "membership/one_change_at_a_time",
        "two uncommitted configuration changes",
    ),
    (
        Mutant::ConfigurationInForceOnCommit,
        "election/a_promoted_learner_votes_before_learning_of_its_promotion",
        "+ n2 Follower of X in t1, follows n1, last 1@1, commit 0",
    ),
    (
        Mutant::AppliedTwice,
        "sessions/a_duplicate_is_applied_once",
        "is applied a second time",
    ),
    (
        Mutant::GapAccepted,
        "sessions/a_lost_command_is_not_mistaken_for_a_duplicate",
        "+   n2 call b applied at 8 of X: 1",
    ),
    (
        Mutant::SessionImplicit,
        "sessions/an_evicted_session_is_not_reopened_by_its_commands",
        "+   n2 call a applied",
    ),
    (
        Mutant::UncommittedServed,
        "catch_up/only_committed_entries_are_served",
        "state machine safety",
    ),
    (
        Mutant::IncarnationIgnored,
        "election/a_vote_of_an_earlier_incarnation_is_not_counted",
        "+ n2 Leader of X",
    ),
    (
        Mutant::LearnerCounted,
        "replication/learners_are_not_counted",
        "+   n1 call a applied",
    ),
    (
        Mutant::PromotedLearnerRefusesVote,
        "election/a_promoted_learner_votes_before_learning_of_its_promotion",
        "- n4 -> n2 prevoted t2 granted",
    ),
    (
        Mutant::LearnerNeverStartsElection,
        "election/a_learner_that_blocks_an_election_campaigns",
        "-   n4 follows n4 in t3",
    ),
    (
        Mutant::ThreeDemotedToTwo,
        "membership/three_with_an_unreachable_voter_stay_three",
        "3 voters become 2",
    ),
    (
        Mutant::AbstainWhenBehind,
        "election/a_leader_that_crashes_with_an_uncommitted_tail_is_replaced",
        "- n3 -> n2 prevoted t2 granted",
    ),
    (
        Mutant::FailedSyncRetried,
        "storage/a_failed_write_stops_the_member",
        "but the log on its disk ends at",
    ),
    (
        Mutant::EarlierRunAcknowledged,
        "storage/a_late_acknowledgement_of_an_earlier_run_proves_nothing",
        "-   n1 call a applied",
    ),
    (
        Mutant::RunsComparedByNumberOnly,
        "storage/a_rollback_is_detected_despite_a_higher_run_number",
        "leader completeness",
    ),
    (
        Mutant::VoteForRolledBack,
        "storage/a_rolled_back_member_is_not_elected",
        "leader completeness",
    ),
    (
        Mutant::SuspicionEndsWithTerm,
        "storage/a_detected_rollback_is_remembered_across_terms",
        "log matching",
    ),
    (
        Mutant::NoPreviousTermCheck,
        "replication/conflict",
        "log matching",
    ),
    (
        Mutant::StaleVotesCounted,
        "election/a_vote_of_an_earlier_term_is_not_counted",
        "+ n2 Leader of X in t3",
    ),
    (
        Mutant::SessionsLostInSnapshot,
        "sessions/a_snapshot_holds_the_sessions",
        "state diverged",
    ),
    (
        Mutant::AppliedAfterSeal,
        "merging/commands_after_a_seal_are_not_applied",
        "after Seal",
    ),
    (
        Mutant::ReadWhileSealed,
        "merging/calls_and_reads_end_with_their_generation",
        "while its generation is Sealed",
    ),
    (
        Mutant::SealNotRevalidated,
        "merging/a_seal_is_evaluated_at_its_log_index",
        "is not justified by its target",
    ),
    (
        Mutant::DurableLoserDiscarded,
        "merging/a_durable_loser_waits_for_an_operator",
        "discards the acknowledged write",
    ),
    (
        Mutant::InMemoryLoserDiscarded,
        "merging/an_in_memory_loser_waits_for_an_operator",
        "discards the acknowledged write",
    ),
    (
        Mutant::WritesInFlightDiscarded,
        "merging/a_write_in_flight_is_retained",
        "discards the acknowledged write",
    ),
    (
        Mutant::LeavesForThirdGeneration,
        "merging/a_loser_retains_its_writes_from_a_third_generation",
        "the node reports no conflict",
    ),
    (
        Mutant::SealedLoserJoined,
        "merging/a_rolling_restart_ends_an_in_memory_conflict",
        "joins Y",
    ),
    (
        Mutant::ConflictEndsWithLeader,
        "merging/the_leader_of_a_loser_decides_whether_it_discards",
        "+ n5 a",
    ),
    (
        Mutant::ReplacedWithoutBackup,
        "merging/a_durable_loser_waits_for_an_operator",
        "discards durable writes without a backup",
    ),
    (
        Mutant::ConflictEndsWithRecovery,
        "merging/a_durable_loser_stays_sealed_without_the_winner",
        "the node reports no conflict",
    ),
    (
        Mutant::ConflictEndsWithReopening,
        "merging/a_failed_switch_does_not_reopen_a_durable_loser",
        "the node reports no conflict",
    ),
    (
        Mutant::LateWritesIgnored,
        "recovery/old_disks_with_late_writes_are_sealed",
        "discards the acknowledged write",
    ),
    (
        Mutant::BackupLacksUnappliedEntries,
        "recovery/a_backup_includes_unapplied_entries",
        "-   n2 backs up X: a b",
    ),
    (
        Mutant::VoterNamesNotReported,
        "recovery/successors_recover_without_a_survivor",
        "+ n6 nothing",
    ),
    (
        Mutant::SuccessorStartedEarlier,
        "recovery/a_successor_must_start_after_its_predecessor",
        "after the generation was proved to have ended",
    ),
    (
        Mutant::SharedNameNotLogged,
        "recovery/a_shared_name_proves_nothing",
        "+ n6' Follower of Y",
    ),
    (
        Mutant::SuccessorOfReachableMember,
        "recovery/a_name_proves_nothing_about_a_reachable_member",
        "+ n1' Leader of Y",
    ),
    (
        Mutant::DurableSuccessorByName,
        "recovery/a_name_proves_nothing_in_a_durable_group",
        "-   n1 has lost quorum in X, waits for n2 n3",
    ),
    (
        Mutant::SealNeverReopened,
        "merging/a_sealed_generation_reopens_if_the_winner_fails",
        "-   n1 call a applied",
    ),
    (
        Mutant::LeavesBeforeCommit,
        "merging/a_member_leaves_once_the_seal_is_committed",
        "no seal was observed",
    ),
    (
        Mutant::SurvivorsNotAwaited,
        "recovery/a_leaving_creator_waits_for_the_other_survivors",
        "-   n4' joins Y",
    ),
    (
        Mutant::SealReportedAfterReturn,
        "merging/members_that_return_no_longer_report_the_seal",
        "+ n1' Follower of Z",
    ),
    (
        Mutant::DepartedTrustedDespiteStateLoss,
        "recovery/a_departure_proves_nothing_after_another_voter_lost_its_log",
        "+   n3' recovers X at 8 into Z from 8@1, proved",
    ),
    (
        Mutant::LeavesAfterReopening,
        "merging/a_member_that_knows_of_the_reopening_stays",
        "although the member has applied its reopening",
    ),
    (
        Mutant::LeavesWithLosingState,
        "merging/a_member_switches_only_with_a_winning_state",
        "+ n1' Follower of X",
    ),
    (
        Mutant::RecoveryWithoutProof,
        "recovery/recover_after",
        "+   n1' recovers X at 8 into Y from 8@1, proved",
    ),
    (
        Mutant::PromiseBroken,
        "recovery/a_promise_fences_the_old_generation",
        "after the generation was proved to have ended",
    ),
    (
        Mutant::PromiseDigestNotChecked,
        "recovery/a_promise_unknown_to_the_creator",
        "-   n4' recovers X at 12 into Y from 11@1, proved, had a b",
    ),
    (
        Mutant::RecoveryFromAnyLog,
        "recovery/recovery_uses_the_best_log",
        "+   n4' recovers X at 10 into Y from 0@0",
    ),
    (
        Mutant::DifferencesIgnored,
        "settings/a_node_with_a_different_storage_mode_is_refused",
        "+   n4 joins X",
    ),
    (
        Mutant::RulesFromLocalConfig,
        "settings/members_with_different_settings_apply_identically",
        "state diverged",
    ),
    (
        Mutant::RecoveryUnconfirmed,
        "recovery/two_members_recover_simultaneously",
        "+   n3' call c applied",
    ),
    (
        Mutant::DepartedOmitsVoters,
        "recovery/a_returning_member_waits_for_voters_added_in_its_absence",
        "+   n3' recovers X",
    ),
    (
        Mutant::CreationUnconfirmed,
        "forming/a_new_generation_waits_for_its_confirmation",
        "+ n1 a",
    ),
    (
        Mutant::JointCommitByNewVoters,
        "membership/a_joint_configuration_needs_both_majorities",
        "leader completeness",
    ),
    (
        Mutant::JointElectionByNewVoters,
        "membership/a_joint_configuration_needs_both_majorities",
        "election safety",
    ),
    (
        Mutant::JointReadByNewVoters,
        "membership/a_joint_configuration_needs_both_majorities",
        "+   n1 read r at 9",
    ),
    (
        Mutant::ReportedVotersIgnored,
        "recovery/a_member_that_is_catching_up_waits_for_the_reported_voters",
        "+ n6' Leader of Y",
    ),
    (
        Mutant::UnknownLeaderIgnored,
        "recovery/a_member_that_is_catching_up_waits_for_its_leader",
        "-   n1' has lost quorum in X, waits for n3",
    ),
    (
        Mutant::ChangeWithoutQuorum,
        "membership/a_leader_without_a_quorum_changes_no_voters",
        "+ n3: n1 n2 n3 n4 n5 => n1 n2 n3",
    ),
    (
        Mutant::TargetUnconfirmed,
        "membership/the_target_voters_reply_before_they_are_proposed",
        "+ n1 (leads): n1 n2 n3 => n1 n2",
    ),
    (
        Mutant::VoteNotTransferredAtShutdown,
        "membership/a_durable_voter_transfers_its_vote_at_shutdown",
        "-   n1 votes no longer",
    ),
    (
        Mutant::ReadyBeforeVoting,
        "membership/a_member_is_not_ready_before_it_votes",
        "+ n4 is ready",
    ),
    (
        Mutant::LastCopyDeleted,
        "membership/the_last_durable_copy_cannot_leave",
        "-   n1 cannot leave: LastCopy",
    ),
    (
        Mutant::LastCopyDeleted,
        "repair/a_full_voter_erases_its_copy_only_after_its_removal",
        "erases its log before its removal has committed",
    ),
    (
        Mutant::LeaversNotReplaced,
        "membership/leave_of_the_only_voter",
        "-   n2 votes",
    ),
    (
        Mutant::PreferenceNotAnnounced,
        "election/a_transfer_selects_the_most_preferred_voter",
        "+   n1 has transferred to n3",
    ),
    (
        Mutant::TransferIgnoresPreference,
        "election/a_transfer_selects_the_most_preferred_voter",
        "+   n1 has transferred to n3",
    ),
    (
        Mutant::CommandRetriedInLaterTerm,
        "sessions/a_command_is_not_retried_after_its_term",
        "+   n1 call d applied",
    ),
    (
        Mutant::SuspectedLeaderIgnored,
        "election/failure_of_a_quiescent_leader_is_detected_immediately",
        "- n2 Leader of X in t2",
    ),
    (
        Mutant::CompactBeyondDurableSnapshot,
        "storage/the_log_is_dropped_only_below_a_durable_snapshot",
        "but the snapshot ends at",
    ),
];

/// Runs a script, and returns its panic or its differences. Returns `None` if it passes.
fn failure(name: &str, mutant: Option<Mutant>) -> Option<String> {
    let config = Config::default().with_mutant(mutant);
    let run = catch_unwind(AssertUnwindSafe(|| script::run(name, config)));
    match run {
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            Some(format!("panics: {}", text.unwrap_or_default()))
        }
        Ok(run) => (!run.differences.is_empty()).then(|| run.differences.join("\n")),
    }
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn scripts_detect_deliberate_bugs() {
    let mut missed = Vec::new();
    for (mutant, name, expected) in CAUGHT {
        assert!(!expected.is_empty(), "{mutant:?} has no expected failure");
        assert_eq!(failure(name, None), None, "{name} without a bug");
        let actual = failure(name, Some(*mutant));
        if !actual.as_ref().is_some_and(|it| it.contains(expected)) {
            let actual = actual.as_deref().unwrap_or("the script passes");
            missed.push(format!(
                "{mutant:?} must fail {name} with {expected:?}:\n{actual}"
            ));
        }
    }
    assert!(missed.is_empty(), "undetected bugs:\n{}", missed.join("\n"));
}
