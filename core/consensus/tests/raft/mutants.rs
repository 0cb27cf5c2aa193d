//! Checks that the scripts detect deliberate bugs.

use std::panic::{AssertUnwindSafe, catch_unwind};

use smalti_base::Mutant;
use smalti_consensus::Config;

use crate::raft::script;

/// The script that detects each bug. Bugs without a script are covered by simulations with fault
/// injection. No script detects these bugs, because another rule prevents the failure first:
///
/// - `GenerationIgnored` and `GenerationWithoutFreshBytes`: members of different generations also
///   have different incarnations.
/// - `SnapshotOverNewerLog`: a snapshot transfer at or below the commit index is cancelled.
/// - `TruncateBelowCommit`: no leader requests such a truncation.
/// - `ConfigurationBeforeOwnTermCommitted`: the leader loses its quorum before it would demote the
///   unreachable voter.
/// - `FetchedAcknowledged`: a member fetches only committed entries, so acknowledging them early
///   cannot commit a wrong entry.
const CAUGHT: &[(Mutant, &str)] = &[
    (
        Mutant::PassiveCompactsWithoutEvents,
        "passive/compaction_waits_for_the_events",
    ),
    (
        Mutant::PassiveRecovers,
        "passive/a_recovery_waits_for_an_active_member",
    ),
    (
        Mutant::DeletedBeforeCommit,
        "deletion/only_a_committed_deletion_erases_data",
    ),
    (
        Mutant::DeletionNotRecorded,
        "deletion/an_absent_member_learns_of_a_deletion",
    ),
    (
        Mutant::DeletionLostInRecovery,
        "deletion/a_recovery_does_not_undo_a_deletion",
    ),
    (
        Mutant::MinReplicasIgnored,
        "replication/commands_wait_for_the_minimum_of_replicas",
    ),
    (
        Mutant::NewerGenerationNotSought,
        "recovery/returning_voters_look_for_a_newer_generation",
    ),
    (
        Mutant::ReadyOnProbation,
        "membership/a_member_on_probation_is_not_ready",
    ),
    (
        Mutant::SuspendedMemberVotes,
        "repair/a_damaged_voter_returns_as_a_new_member",
    ),
    (
        Mutant::SuspensionProvesEnd,
        "repair/suspended_voters_wait_for_an_operator",
    ),
    (
        Mutant::DamagedDataDiscarded,
        "repair/a_damaged_voter_returns_as_a_new_member",
    ),
    (
        Mutant::DamageNotRepaired,
        "repair/a_running_member_rewrites_damaged_data",
    ),
    (
        Mutant::LeaveUnverified,
        "repair/the_last_voter_is_verified_before_another_leaves",
    ),
    (
        Mutant::ContradictionIgnored,
        "repair/a_contradicted_member_preserves_its_state",
    ),
    (
        Mutant::ReserveIgnored,
        "repair/full_disks_reject_data_but_not_votes",
    ),
    (
        Mutant::SnapshotBeforeEventsSynced,
        "events/events_are_durable_before_a_snapshot_is_saved",
    ),
    (
        Mutant::EventsNotCopied,
        "events/events_are_copied_before_a_snapshot_is_installed",
    ),
    (
        Mutant::BackupNotAwaited,
        "jobs/a_switch_waits_for_its_backup",
    ),
    (
        Mutant::MissingEventsNotReported,
        "events/a_member_that_lacks_events_does_not_count_towards_a_departure",
    ),
    (
        Mutant::IntactEventsDeclaredLost,
        "events/only_events_without_a_copy_can_be_declared_lost",
    ),
    (
        Mutant::ReplayedEventsNotCompared,
        "events/a_replay_must_not_change_stored_events",
    ),
    (
        Mutant::ParticipatesWhileReplacing,
        "jobs/a_recovering_member_ignores_its_old_generation",
    ),
    (
        Mutant::VoteNotPersisted,
        "election/a_vote_is_durable_before_it_is_sent",
    ),
    (
        Mutant::AckBeforeFsync,
        "replication/an_acknowledgement_is_durable",
    ),
    (
        Mutant::CommitOldTermByCount,
        "replication/only_entries_of_its_own_term_are_committed_by_counting",
    ),
    (
        Mutant::NoBlankOnElection,
        "election/a_crashed_leader_is_replaced",
    ),
    (
        Mutant::VoteForShorterLog,
        "election/a_candidate_with_a_stale_log_is_refused",
    ),
    (
        Mutant::ForgetVoteAtRestart,
        "election/votes_survive_a_restart",
    ),
    (
        Mutant::StaleLeaderServesReads,
        "reads/a_partitioned_leader_serves_no_read",
    ),
    (
        Mutant::ReadIndexWithoutConfirmation,
        "reads/a_heartbeat_response_older_than_the_read_confirms_nothing",
    ),
    (
        Mutant::ReadBeforeOwnTermCommitted,
        "reads/a_new_leader_serves_no_read_before_its_first_commit",
    ),
    (
        Mutant::ReadBeforeApplied,
        "reads/at_the_leader_and_at_a_follower",
    ),
    (
        Mutant::TwoConfigurationsAtOnce,
        "membership/one_change_at_a_time",
    ),
    (
        Mutant::ConfigurationInForceOnCommit,
        "election/a_promoted_learner_votes_before_learning_of_its_promotion",
    ),
    (Mutant::AppliedTwice, "sessions/a_duplicate_is_applied_once"),
    (
        Mutant::GapAccepted,
        "sessions/a_lost_command_is_not_mistaken_for_a_duplicate",
    ),
    (
        Mutant::SessionImplicit,
        "sessions/an_evicted_session_is_not_reopened_by_its_commands",
    ),
    (
        Mutant::UncommittedServed,
        "catch_up/only_committed_entries_are_served",
    ),
    (
        Mutant::IncarnationIgnored,
        "election/a_vote_of_an_earlier_incarnation_is_not_counted",
    ),
    (
        Mutant::LearnerCounted,
        "replication/learners_are_not_counted",
    ),
    (
        Mutant::PromotedLearnerRefusesVote,
        "election/a_promoted_learner_votes_before_learning_of_its_promotion",
    ),
    (
        Mutant::LearnerNeverStartsElection,
        "election/a_learner_that_blocks_an_election_campaigns",
    ),
    (
        Mutant::ThreeDemotedToTwo,
        "membership/three_with_an_unreachable_voter_stay_three",
    ),
    (
        Mutant::AbstainWhenBehind,
        "election/a_leader_that_crashes_with_an_uncommitted_tail_is_replaced",
    ),
    (
        Mutant::FailedSyncRetried,
        "storage/a_failed_write_stops_the_member",
    ),
    (
        Mutant::EarlierRunAcknowledged,
        "storage/a_late_acknowledgement_of_an_earlier_run_proves_nothing",
    ),
    (
        Mutant::RunsComparedByNumberOnly,
        "storage/a_rollback_is_detected_despite_a_higher_run_number",
    ),
    (
        Mutant::VoteForRolledBack,
        "storage/a_rolled_back_member_is_not_elected",
    ),
    (
        Mutant::SuspicionEndsWithTerm,
        "storage/a_detected_rollback_is_remembered_across_terms",
    ),
    (Mutant::NoPreviousTermCheck, "replication/conflict"),
    (
        Mutant::StaleVotesCounted,
        "election/a_vote_of_an_earlier_term_is_not_counted",
    ),
    (
        Mutant::SessionsLostInSnapshot,
        "sessions/a_snapshot_holds_the_sessions",
    ),
    (
        Mutant::AppliedAfterSeal,
        "merging/commands_after_a_seal_are_not_applied",
    ),
    (
        Mutant::ReadWhileSealed,
        "merging/calls_and_reads_end_with_their_generation",
    ),
    (
        Mutant::SealNotRevalidated,
        "merging/a_seal_is_evaluated_at_its_log_index",
    ),
    (
        Mutant::DurableLoserDiscarded,
        "merging/a_durable_loser_waits_for_an_operator",
    ),
    (
        Mutant::ReplacedWithoutBackup,
        "merging/a_durable_loser_waits_for_an_operator",
    ),
    (
        Mutant::ConflictEndsWithRecovery,
        "merging/a_durable_loser_stays_sealed_without_the_winner",
    ),
    (
        Mutant::ConflictEndsWithReopening,
        "merging/a_failed_switch_does_not_reopen_a_durable_loser",
    ),
    (
        Mutant::LateWritesIgnored,
        "recovery/old_disks_with_late_writes_are_sealed",
    ),
    (
        Mutant::BackupLacksUnappliedEntries,
        "recovery/a_backup_includes_unapplied_entries",
    ),
    (
        Mutant::VoterNamesNotReported,
        "recovery/successors_recover_without_a_survivor",
    ),
    (
        Mutant::SuccessorStartedEarlier,
        "recovery/a_successor_must_start_after_its_predecessor",
    ),
    (
        Mutant::SharedNameNotLogged,
        "recovery/a_shared_name_proves_nothing",
    ),
    (
        Mutant::SuccessorOfReachableMember,
        "recovery/a_name_proves_nothing_about_a_reachable_member",
    ),
    (
        Mutant::DurableSuccessorByName,
        "recovery/a_name_proves_nothing_in_a_durable_group",
    ),
    (
        Mutant::SealNeverReopened,
        "merging/a_sealed_generation_reopens_if_the_winner_fails",
    ),
    (
        Mutant::LeavesBeforeCommit,
        "merging/a_member_leaves_once_the_seal_is_committed",
    ),
    (
        Mutant::SurvivorsNotAwaited,
        "recovery/a_leaving_creator_waits_for_the_other_survivors",
    ),
    (
        Mutant::SealReportedAfterReturn,
        "merging/members_that_return_no_longer_report_the_seal",
    ),
    (
        Mutant::DepartedTrustedDespiteStateLoss,
        "recovery/a_departure_proves_nothing_after_another_voter_lost_its_log",
    ),
    (
        Mutant::LeavesAfterReopening,
        "merging/a_member_that_knows_of_the_reopening_stays",
    ),
    (
        Mutant::LeavesWithLosingState,
        "merging/a_member_switches_only_with_a_winning_state",
    ),
    (
        Mutant::RecoveryWithoutProof,
        "recovery/without_proof_the_group_waits",
    ),
    (
        Mutant::PromiseBroken,
        "recovery/a_promise_fences_the_old_generation",
    ),
    (
        Mutant::PromiseDigestNotChecked,
        "recovery/a_promise_unknown_to_the_creator",
    ),
    (
        Mutant::RecoveryFromAnyLog,
        "recovery/recovery_uses_the_best_log",
    ),
    (
        Mutant::DifferencesIgnored,
        "settings/a_node_with_a_different_storage_mode_is_refused",
    ),
    (
        Mutant::RulesFromLocalConfig,
        "settings/members_with_different_settings_apply_identically",
    ),
    (
        Mutant::ReaderMessagesUnrestricted,
        "access/a_reader_that_poses_as_a_writer_is_rejected",
    ),
    (Mutant::ReaderRelays, "relaying/a_reader_does_not_relay"),
    (
        Mutant::RecoveryUnconfirmed,
        "recovery/two_members_recover_simultaneously",
    ),
    (
        Mutant::DepartedOmitsVoters,
        "recovery/a_returning_member_waits_for_voters_added_in_its_absence",
    ),
    (
        Mutant::CreationUnconfirmed,
        "forming/a_new_generation_waits_for_its_confirmation",
    ),
    (
        Mutant::JointCommitByNewVoters,
        "membership/a_joint_configuration_needs_both_majorities",
    ),
    (
        Mutant::JointElectionByNewVoters,
        "membership/a_joint_configuration_needs_both_majorities",
    ),
    (
        Mutant::JointReadByNewVoters,
        "membership/a_joint_configuration_needs_both_majorities",
    ),
    (
        Mutant::UnknownLeaderIgnored,
        "recovery/a_member_that_is_catching_up_waits_for_its_leader",
    ),
    (
        Mutant::ChangeWithoutQuorum,
        "membership/a_leader_without_a_quorum_changes_no_voters",
    ),
    (
        Mutant::TargetUnconfirmed,
        "membership/the_target_voters_reply_before_they_are_proposed",
    ),
    (
        Mutant::VoteNotTransferredAtShutdown,
        "membership/a_durable_voter_transfers_its_vote_at_shutdown",
    ),
    (
        Mutant::ReadyBeforeVoting,
        "membership/a_member_is_not_ready_before_it_votes",
    ),
    (
        Mutant::LastCopyDeleted,
        "membership/the_last_durable_copy_cannot_leave",
    ),
    (
        Mutant::LeaversNotReplaced,
        "membership/leave_of_the_only_voter",
    ),
    (
        Mutant::PreferenceNotAnnounced,
        "election/a_transfer_selects_the_most_preferred_voter",
    ),
    (
        Mutant::TransferIgnoresPreference,
        "election/a_transfer_selects_the_most_preferred_voter",
    ),
    (
        Mutant::CommandRetriedInLaterTerm,
        "sessions/a_command_is_not_retried_after_its_term",
    ),
    (
        Mutant::SuspectedLeaderIgnored,
        "election/failure_of_a_quiescent_leader_is_detected_immediately",
    ),
    (
        Mutant::CompactBeyondDurableSnapshot,
        "storage/the_log_is_dropped_only_below_a_durable_snapshot",
    ),
];

/// Runs a script, and returns its panic or first difference. Returns `None` if it passes.
fn first_failure(name: &str, mutant: Option<Mutant>) -> Option<String> {
    let config = Config::default().with_mutant(mutant);
    let run = catch_unwind(AssertUnwindSafe(|| script::run(name, config)));
    match run {
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            Some(format!("panics: {}", text.unwrap_or_default()))
        }
        Ok(run) => run.differences.into_iter().next(),
    }
}

#[test]
fn scripts_detect_deliberate_bugs() {
    let mut missed = Vec::new();
    for (mutant, name) in CAUGHT {
        assert_eq!(first_failure(name, None), None, "{name} without a bug");
        let how = first_failure(name, Some(*mutant));
        let Some(how) = how else {
            missed.push((mutant, name));
            continue;
        };
        let lines: Vec<_> = how.lines().take(12).collect();
        println!("{mutant:?}, {name}:\n{}\n", lines.join("\n"));
    }
    assert!(missed.is_empty(), "undetected bugs: {missed:#?}");
}
