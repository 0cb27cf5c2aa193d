//! Data-driven tests of the consensus state machine.
//!
//! Each file in `scripts/SUBJECT/` is one test. It consists of blocks, each with commands, a line
//! of four dashes, and the expected trace up to a blank line. A test fails if the trace differs, or
//! if a safety invariant is violated regardless of the expected trace.
//!
//! `SMALTI_REWRITE=1 cargo test -p smalti-consensus --test integration raft::` overwrites the
//! expected traces with the actual ones. Only do this if you understand why they have changed.
//!
//! Commands start and crash members, delay, drop and duplicate messages, complete or fail disk
//! writes, and advance time. These commands control jobs and events:
//!
//! | Command | Effect |
//! | --- | --- |
//! | `defer KIND NODES` | Holds back the jobs of one kind |
//! | `finish KIND NODES` | Runs the deferred jobs |
//! | `failjob KIND NODES` | Fails the oldest deferred job |
//! | `failafter KIND NODES` | Runs the oldest deferred job, and fails the disk in that step |
//! | `failchunk NODE KIND` | Fails the next read of a downloaded chunk |
//! | `damage NODE OFFSET [unnoticed]` | Damages a stored event |
//! | `lose NODE OFFSET` | Declares an event lost |
//! | `events NODES` | Prints the intact events |
//!
//! In a trace, `n1'` is the second incarnation of `n1`, `X` and `Y` are generations, `4@2` is entry
//! 4 from term 2, and `-x` is a lost message.

mod commands;
mod mutants;
mod names;
mod script;
mod show;
mod sparse;
mod words;

macro_rules! scripts {
    ($($subject:ident { $($name:ident)* })*) => {
        mod scripts {
            $(
                mod $subject {
                    $(
                        #[test]
                        fn $name() {
                            crate::raft::script::check(concat!(stringify!($subject), "/", stringify!($name)));
                        }
                    )*
                }
            )*
        }
        const SCRIPTS: &[&str] = &[
            $($(concat!(stringify!($subject), "/", stringify!($name)),)*)*
        ];
    };
}

scripts! {
    catch_up {
        all_members_take_identical_snapshots
        only_committed_entries_are_served
        the_leader_retains_its_log_for_a_member_that_catches_up
        the_leader_sends_the_entries_of_the_meantime
        the_log_above_a_snapshot_in_transfer_is_retained
        with_a_snapshot
        with_entries_from_several_members
    }
    deletion {
        a_deletion_ends_the_generations_before_a_recovery
        a_recovery_does_not_undo_a_deletion
        an_absent_member_learns_of_a_deletion
        only_a_committed_deletion_erases_data
    }
    election {
        a_crashed_leader_is_replaced
        a_full_restart_elects_a_leader_without_a_timeout
        a_sole_voter_leads_immediately_after_a_restart
        a_starved_leader_resigns_only_if_a_quorum_is_fast
        a_quiescent_group_wakes_on_the_next_command
        a_late_timeout_now_is_ignored
        a_leader_that_crashes_with_an_uncommitted_tail_is_replaced
        a_leader_that_cannot_receive_is_replaced
        a_hung_quiescent_leader_is_replaced_on_the_next_request
        failure_of_a_quiescent_leader_is_detected_immediately
        a_learner_that_blocks_an_election_campaigns
        a_learner_that_suspects_a_quiescent_leader_wakes_it
        pre_vote_does_not_disrupt_an_active_leader
        a_member_without_a_bond_to_the_leader_waits_and_catches_up
        a_pre_candidate_yields_only_once
        a_promoted_learner_votes_before_learning_of_its_promotion
        a_transfer_can_name_its_target
        a_transfer_is_aborted_after_an_election_timeout
        a_transfer_selects_the_most_preferred_voter
        a_vote_is_durable_before_it_is_sent
        a_vote_of_an_earlier_incarnation_is_not_counted
        a_vote_of_an_earlier_term_is_not_counted
        a_vote_request_is_refused_while_the_leader_is_active
        a_voter_that_catches_up_votes_and_acknowledges
        a_candidate_with_a_stale_log_is_refused
        followers_behind_a_crashed_leader_elect_a_new_one
        leadership_transfer
        one_of_two_simultaneous_pre_candidates_yields
        split_vote
        votes_survive_a_restart
    }
    events {
        a_member_that_lacks_events_does_not_count_towards_a_departure
        a_new_member_copies_only_retained_events
        a_repair_counts_only_once_it_is_durable
        a_replay_is_verified_before_a_snapshot_is_saved
        a_replay_must_not_change_stored_events
        a_replaying_leader_does_not_block_a_copy
        a_shutdown_stores_the_remaining_events
        a_snapshot_whose_events_are_unreachable_is_abandoned
        damage_is_repaired_from_another_member
        events_are_copied_before_a_snapshot_is_installed
        events_are_durable_before_a_snapshot_is_saved
        only_events_without_a_copy_can_be_declared_lost
    }
    forming {
        a_late_node_joins_a_generation_without_a_leader
        a_lost_hello_response_is_requested_again
        a_member_with_acknowledged_writes_keeps_its_generation
        an_empty_member_switches_to_a_generation_with_data
        a_member_without_a_log_leaves_a_dead_generation
        a_new_generation_waits_for_its_confirmation
        a_new_generation_waits_only_briefly_for_a_writer
        a_lone_writer_does_not_wait_for_observers
        the_first_write_waits_for_the_other_writers
        messages_of_an_earlier_generation_are_ignored
        the_creator_leads_term_1_only_in_the_run_that_created_the_group
        three_nodes_form_a_group
    }
    jobs {
        a_failed_job_stops_the_member
        a_large_snapshot_is_encoded_and_downloaded_in_parts
        a_member_acknowledges_entries_while_a_restore_is_deferred
        a_member_votes_and_replicates_while_apply_is_deferred
        a_member_without_space_receives_a_newer_snapshot
        a_recovering_member_ignores_its_old_generation
        a_restore_reports_its_calls_before_the_member_stops
        a_switch_waits_for_its_backup
        each_stored_snapshot_waits_for_its_turn_and_for_space
        a_corrupt_download_does_not_prevent_a_switch
        an_unreadable_snapshot_is_read_or_downloaded_again
    }
    membership {
        a_change_on_only_one_member_waits_for_its_quorum
        a_crash_loop_does_not_stop_the_group
        a_demoted_member_waits_longer
        a_durable_voter_cannot_leave_while_another_is_down
        a_durable_voter_transfers_its_vote_at_shutdown
        a_full_stop_does_not_wait
        a_group_of_one_waits_for_learners_that_keep_up
        a_joint_configuration_needs_both_majorities
        a_leader_without_a_quorum_changes_no_voters
        a_learner_that_needs_a_snapshot_gets_no_seat
        a_member_is_not_ready_before_it_votes
        a_replaced_incarnation_blocks_no_departure
        a_member_on_probation_is_not_ready
        a_probation_continues_after_a_transfer
        a_probation_continues_after_two_quick_transfers
        a_probation_ends_while_the_leadership_follows_the_handles
        a_probation_restarts_after_a_transfer_and_a_crash
        a_removed_voter_receives_its_removal_only_after_commit
        a_restarted_sole_voter_waits_for_its_learners
        a_rolling_restart_keeps_the_voters
        a_sole_durable_voter_keeps_its_vote_at_shutdown
        a_sole_voter_asks_its_readers_before_it_refuses_to_leave
        a_sole_voter_may_forget_a_joint_configuration
        a_stale_incarnation_does_not_remove_its_successor
        a_stopping_voter_keeps_its_seat_while_another_is_down
        a_successor_by_name_replaces_a_voter
        a_voter_that_becomes_an_observer_loses_its_vote
        a_voter_that_returns_before_its_removal_stays
        a_voter_whose_disk_lags_keeps_its_seat
        an_observer_never_votes
        an_observer_that_was_a_voter_is_replaced
        an_observer_with_the_longest_log_leads_temporarily
        an_unreachable_voter_of_three_is_replaced_by_one_learner
        five_become_three_before_two_have_stopped
        five_become_three_when_two_are_unreachable
        leave
        leave_does_not_transfer_leadership_to_an_observer
        leave_does_not_wait_for_the_next_heartbeat
        leave_of_a_learner_of_a_lone_voter
        leave_of_the_only_voter
        leave_of_three_while_another_voter_is_down
        leave_of_two_while_they_become_voters
        leave_while_another_voter_is_down
        one_becomes_three
        one_change_at_a_time
        one_learner_makes_an_even_voter_count_odd
        recovery_does_not_wait_for_a_departed_member
        the_last_durable_copy_cannot_leave
        the_last_member_ends_the_group
        the_last_durable_voter_leads_before_it_refuses_to_leave
        the_last_voter_and_its_predecessor_leave_together
        the_last_voter_leaves_before_it_has_led
        the_target_voters_reply_before_they_are_proposed
        three_become_five
        three_with_an_unreachable_voter_stay_three
        two_in_a_crash_loop_do_not_vote
        voters_spread_over_the_zones
    }
    merging {
        a_request_for_the_state_follows_the_first_hello
        a_failed_switch_does_not_reopen_a_durable_loser
        a_durable_loser_stays_sealed_without_the_winner
        an_operator_can_keep_the_sealed_generation
        a_durable_loser_waits_for_an_operator
        an_established_generation_wins
        the_older_generation_wins
        a_crash_before_a_generation_switch_is_durable
        a_sealed_generation_reopens_if_the_winner_fails
        a_lone_node_crashes_on_first_contact
        a_lone_node_crashes_before_responding
        a_lone_node_crashes_after_sealing
        a_lone_node_crashes_after_joining
        a_lone_node_crashes_during_state_transfer
        a_member_leaves_once_the_seal_is_committed
        a_leader_commits_a_seal_that_a_departed_member_reports
        a_member_switches_only_with_a_winning_state
        a_lagging_member_leaves_under_a_lifted_seal
        a_member_that_knows_of_the_reopening_stays
        members_that_return_no_longer_report_the_seal
        a_seal_is_evaluated_at_its_log_index
        a_lost_seal_is_decided_again
        a_snapshot_taken_after_the_seal_includes_it
        calls_and_reads_end_with_their_generation
        commands_after_a_seal_are_not_applied
        one_of_two_voters_loses_the_seal
        the_second_of_two_voters_is_notified_of_the_seal
        three_generations_become_one
        two_generations_become_one
        an_in_memory_loser_waits_for_an_operator
        a_rolling_restart_ends_an_in_memory_conflict
        a_waiting_node_joins_a_loser_that_is_kept
        the_last_member_of_a_loser_leaves_without_a_successor
        the_leader_of_a_loser_decides_whether_it_discards
        followers_switch_with_a_leader_that_discards
        a_loser_with_an_old_member_switches
        a_loser_switches_to_an_old_winner
        a_loser_with_a_crashed_voter_is_sealed
        an_empty_loser_switches_without_a_new_release
        a_write_in_flight_is_retained
        a_loser_retains_its_writes_from_a_third_generation
        a_snapshot_of_an_in_memory_loser_includes_the_conflict
    }
    passive {
        a_recovery_waits_for_an_active_member
        a_passive_log_is_bounded
        compaction_waits_for_the_events
        passive_voters_keep_the_quorum
    }
    reads {
        a_new_leader_serves_no_read_before_its_first_commit
        a_partitioned_leader_serves_no_read
        a_heartbeat_response_older_than_the_read_confirms_nothing
        are_retried_at_the_next_leader
        at_the_leader_and_at_a_follower
    }
    recovery {
        returning_voters_look_for_a_newer_generation
        a_durable_group_waits_for_an_operator_despite_proof
        a_durable_member_switches_on_proof
        a_name_proves_nothing_in_a_durable_group
        a_name_proves_nothing_about_a_reachable_member
        a_shared_name_proves_nothing
        a_paused_member_recognizes_successors
        a_successor_must_start_after_its_predecessor
        a_successor_with_the_best_log_learns_whom_it_replaces
        successors_by_name_prove_a_failure
        a_probe_corrects_an_outdated_report_of_the_voters
        a_survivor_that_is_catching_up_waits_for_no_former_voter
        successors_recover_without_a_survivor
        a_backup_includes_unapplied_entries
        a_live_generation_outranks_its_automatic_recovery
        old_disks_with_late_writes_are_sealed
        old_disks_without_late_writes_switch
        a_change_on_only_one_member_is_recovered_on_proof
        a_creator_loses_a_generation_that_is_not_durable
        a_creator_crashes_during_recovery
        a_new_generation_that_lost_its_other_voters_is_recovered
        a_group_recovers_from_the_loss_of_its_majority
        a_late_hello_does_not_hide_a_departure
        a_late_node_is_no_proof_and_creates_nothing
        a_leaving_creator_waits_for_the_other_survivors
        recovery_does_not_wait_for_an_unelectable_learner
        the_only_member_that_knows_of_a_change_waits
        a_member_that_is_catching_up_waits_for_its_leader
        a_member_that_is_catching_up_waits_for_the_reported_voters
        a_member_with_a_stale_configuration_waits
        a_promise_fences_the_old_generation
        a_promise_to_a_failed_creator
        a_promise_unknown_to_the_creator
        an_observer_has_the_only_surviving_state
        a_recovery_request_is_ignored_while_a_quorum_exists
        recover_after
        recovery_uses_the_best_log
        the_only_writer_is_replaced
        two_partitioned_survivors_wait_for_each_other
        two_members_recover_simultaneously
        a_stale_copy_replaces_an_empty_group
        a_stale_writer_does_not_recover_in_a_later_partition
        an_unconfirmed_recovery_promotes_no_member
        a_stale_observer_joins_a_group_that_was_created_again
        a_stale_observer_without_proof_waits_for_an_operator
        a_stale_writer_retains_its_copy_until_it_is_resolved
        an_unconfirmed_recovery_yields_to_a_group_that_was_created_again
        an_unused_recovery_yields_to_a_group_that_was_created_again
        recover_after_joins_a_group_that_was_created_again
        voters_unknown_to_all_survivors
        recovery_preserves_entries_known_to_be_committed
        departed_members_report_non_voters
        a_departure_proves_nothing_after_another_voter_lost_its_log
        a_returning_member_waits_for_voters_added_in_its_absence
        a_returning_member_recovers_after_all_others_left
        without_proof_the_group_waits
    }
    repair {
        a_contradicted_member_preserves_its_state
        a_damaged_voter_returns_as_a_new_member
        a_running_member_rewrites_damaged_data
        full_disks_reject_data_but_not_votes
        a_full_voter_erases_its_copy_only_after_its_removal
        suspended_voters_wait_for_an_operator
        the_last_voter_is_verified_before_another_leaves
    }
    replication {
        a_flapping_bond_loses_nothing
        a_heartbeat_precedes_a_large_command_that_wakes_the_group
        a_shrinking_group_refuses_commands_before_the_change_commits
        an_acknowledgement_is_durable
        an_acknowledgement_of_an_earlier_incarnation_is_not_counted
        an_append_that_conflicts_with_the_snapshot_is_rejected
        commands_wait_for_the_minimum_of_voters
        commands_wait_in_order_for_room_in_the_log
        conflict
        flow_control
        learners_are_not_counted
        lost_append
        only_entries_of_its_own_term_are_committed_by_counting
        reordered_appends
        too_few_voters_refuse_only_commands
    }
    sessions {
        a_command_is_not_retried_after_its_term
        a_call_is_not_completed_by_another_command_at_its_index
        an_abandoned_command_does_not_block_the_next
        a_command_of_a_crashed_node_is_applied_at_most_once
        a_command_waits_for_a_leader
        a_duplicate_is_applied_once
        a_lost_command_is_not_mistaken_for_a_duplicate
        an_evicted_session_is_not_reopened_by_its_commands
        a_snapshot_holds_the_sessions
    }
    settings {
        a_leader_with_slow_heartbeats_is_kept
        a_node_with_a_different_storage_mode_is_refused
        a_misconfigured_first_node_does_not_block_the_others
        a_different_state_machine_does_not_load_the_state
        members_with_different_settings_apply_identically
        the_requirement_of_tickets_is_fixed
        new_rules_apply_once_all_voters_support_them
        an_upgrade_can_be_rolled_back
    }
    storage {
        a_command_of_a_rolled_back_run_is_not_mistaken_for_a_duplicate
        a_detected_rollback_is_remembered_across_terms
        a_failed_write_stops_the_member
        a_late_acknowledgement_of_an_earlier_run_proves_nothing
        a_late_hello_does_not_hide_a_rolled_back_run
        a_late_message_of_an_earlier_run_on_a_later_connection
        a_late_message_of_an_earlier_run_proves_nothing
        a_leader_with_a_stuck_disk_resigns
        a_new_leader_does_not_count_a_rolled_back_voter
        a_rollback_is_detected_despite_a_higher_run_number
        a_rolled_back_member_is_not_elected
        a_rolled_back_member_is_served
        a_rolled_back_member_votes_again_once_demoted
        a_rolled_back_store_is_not_counted
        a_rolled_back_voter_does_not_keep_a_leader_in_office
        a_rolled_back_voter_of_three_counts_again
        a_store_rolled_back_to_an_earlier_boot
        the_leader_counts_itself_once_its_own_write_is_durable
        the_log_is_dropped_only_below_a_durable_snapshot
        low_space_compacts_the_log_of_an_earlier_run
        truncation_by_a_later_leader_is_not_a_rollback
    }
}

#[test]
fn every_script_is_a_test() {
    let mut found = script::names();
    found.sort_unstable();
    let mut listed = SCRIPTS.to_vec();
    listed.sort_unstable();
    assert_eq!(found, listed);
}
