//! Protocol runs of the consensus machine, as text: commands, and what they must lead to.
//!
//! One file of `scripts/SUBJECT/` is one test. It has blocks of commands, a line of four dashes, and the expected
//! trace up to a blank line. A test fails where the trace is another, or where safety does not hold whatever the
//! file expects. `SMALTI_REWRITE=1 cargo test -p smalti-consensus --test raft` writes the present traces into the files:
//! to be done only by whoever understands what has changed them.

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
                            crate::script::check(concat!(stringify!($subject), "/", stringify!($name)));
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
    access {
        a_reader_decides_nothing
        a_reader_creates_nothing_and_is_not_believed
        a_reader_is_not_waited_for
        a_reader_that_poses_as_a_writer_is_shut_out
        a_reader_that_was_a_voter_no_longer_leads
        a_reader_that_forges_is_not_believed
        a_reader_that_withholds_the_newest_gives_an_older_state
        a_writer_regains_what_readers_have
        a_writer_regains_a_snapshot_and_what_follows
        one_of_two_writers_creates_the_group_with_what_readers_have
        readers_follow_a_recovery
        readers_follow_a_writer_that_begins_anew
        the_latest_state_is_regained
    }
    catch_up {
        all_take_the_same_snapshot
        only_what_is_committed_is_served
        the_log_above_a_snapshot_in_transfer_is_kept
        with_a_snapshot
        with_entries_of_several
    }
    election {
        a_dead_leader_is_replaced
        a_full_restart_elects_a_leader_without_a_timeout
        a_group_that_sleeps_wakes_with_the_next_command
        a_late_timeout_now_is_ignored
        a_leader_that_dies_with_an_uncommitted_tail_is_replaced
        a_leader_that_hears_nobody_is_replaced
        a_leader_that_sleeps_and_hangs_is_replaced_once_somebody_wants_something
        a_leader_that_sleeps_is_missed_at_once
        a_learner_that_is_in_the_way_stands
        a_learner_that_misses_a_sleeping_leader_wakes_it
        a_live_leader_is_kept
        a_member_gives_way_only_once
        a_promoted_learner_votes_before_it_knows_of_it
        a_transfer_can_name_its_target
        a_transfer_is_given_up_after_an_election_timeout
        a_transfer_selects_the_most_preferred_voter
        a_vote_is_durable_before_it_is_sent
        a_vote_of_an_earlier_incarnation_is_not_counted
        a_vote_of_an_earlier_term_is_not_counted
        a_vote_request_is_refused_while_the_leader_lives
        a_voter_that_catches_up_votes_and_acknowledges
        an_old_log_is_refused
        followers_behind_a_dead_leader_elect_one_of_them
        leadership_transfer
        of_two_that_ask_at_once_one_gives_way
        split_vote
        votes_outlive_a_restart
    }
    forming {
        a_late_node_joins_a_generation_without_a_leader
        a_lost_answer_to_a_hello_is_asked_for_again
        a_member_of_an_acknowledging_generation_stays
        a_member_with_nothing_joins_others_that_have_data
        a_member_without_a_log_leaves_a_dead_generation
        a_new_generation_waits_for_its_confirmation
        messages_of_an_earlier_generation_mean_nothing
        the_creator_leads_term_1_only_in_the_run_that_created_the_group
        three_nodes_form_a_group
    }
    membership {
        a_successor_by_name_replaces_a_voter
        a_change_on_one_member_alone_waits_for_those_it_needs
        a_crash_loop_does_not_stop_the_group
        a_demoted_member_waits_longer
        a_durable_voter_cannot_leave_beside_a_dead_voter
        a_durable_voter_transfers_its_vote_at_shutdown
        a_full_stop_does_not_wait
        a_group_of_one_waits_for_learners_that_keep_up
        a_joint_configuration_needs_both_majorities
        a_member_is_not_ready_before_it_votes
        a_removed_voter_is_not_the_only_one_to_know
        a_rolling_restart_keeps_the_voters
        a_silent_voter_of_three_is_replaced_by_one_learner
        a_sole_durable_voter_keeps_its_vote_at_shutdown
        a_sole_voter_may_forget_a_joint_configuration
        a_voter_that_is_back_before_its_removal_stays
        an_even_set_is_completed_by_one
        an_observer_at_run_time_gives_up_its_vote
        an_observer_never_votes
        an_observer_that_was_a_voter_is_replaced
        an_observer_with_the_longest_log_leads_until_another_has_it
        five_become_three_when_two_are_silent
        late_news_of_an_incarnation_removes_nobody
        leave
        leave_beside_a_dead_voter
        leave_does_not_hand_over_to_an_observer
        leave_does_not_wait_for_the_next_heartbeat
        leave_of_a_learner_of_a_lone_voter
        leave_of_the_only_voter
        leave_of_two_while_they_become_voters
        one_becomes_three
        one_change_at_a_time
        one_may_be_stopped_at_a_time
        the_last_durable_copy_cannot_leave
        the_last_member_ends_the_group
        the_target_voters_reply_before_they_are_proposed
        three_become_five
        three_with_a_silent_voter_stay_three
        two_in_a_crash_loop_do_not_vote
        whoever_says_farewell_is_not_waited_for
    }
    merging {
        a_failed_switch_does_not_reopen_a_durable_loser
        a_durable_loser_stays_sealed_without_the_winner
        an_operator_can_keep_the_sealed_generation
        a_durable_loser_waits_for_an_operator
        an_established_generation_wins
        the_older_generation_wins
        a_crash_before_the_change_over_is_durable
        a_generation_that_nobody_takes_in_is_reopened
        a_lone_node_that_dies_as_it_is_met
        a_lone_node_that_dies_before_it_answers
        a_lone_node_that_dies_once_it_has_ended
        a_lone_node_that_dies_once_it_has_joined
        a_lone_node_that_dies_with_half_of_the_state
        a_member_leaves_once_the_seal_is_committed
        a_member_leaves_with_a_winning_state_only
        a_member_that_knows_of_the_reopening_stays
        a_seal_is_judged_where_it_lies
        a_seal_that_all_forget_is_decided_anew
        a_snapshot_from_behind_the_seal_has_it
        calls_and_reads_end_with_their_generation
        nothing_behind_a_seal_is_applied
        of_two_voters_one_forgets
        of_two_voters_the_second_is_told
        three_generations_become_one
        two_generations_become_one
    }
    reads {
        a_fresh_leader_answers_no_read_before_it_knows_what_is_committed
        a_leader_that_is_cut_off_answers_no_read
        an_answer_older_than_the_read_confirms_nothing
        are_asked_again_of_the_next_leader
        at_the_leader_and_at_a_follower
    }
    recovery {
        a_name_proves_nothing_in_a_durable_group
        a_name_proves_nothing_about_a_reachable_member
        a_shared_name_proves_nothing
        a_successor_must_start_after_its_predecessor
        successors_by_name_prove_a_failure
        a_backup_includes_unapplied_entries
        a_live_generation_outranks_its_automatic_recovery
        old_disks_with_late_writes_are_sealed
        old_disks_without_late_writes_switch
        a_change_on_one_member_alone_is_recovered_on_proof
        a_creator_forgets_what_is_not_durable
        a_creator_that_crashes_half_way
        a_creation_that_lost_its_other_voters_is_continued
        a_group_whose_majority_is_gone_recovers
        a_late_node_is_no_proof_and_creates_nothing
        a_learner_that_cannot_be_elected_is_not_waited_for
        a_member_that_alone_knows_of_a_change_waits
        a_member_that_does_not_know_the_present_voters_waits
        a_promise_is_kept
        a_promise_that_came_to_nothing
        a_promise_that_others_do_not_know_of
        an_observer_has_all_that_is_left
        an_order_is_void_while_the_group_goes_on
        recover_after
        the_best_log_is_continued
        the_only_writer_is_replaced
        two_that_are_left_and_do_not_reach_each_other
        two_that_recover_at_once
        voters_unknown_to_all_that_are_left
        what_is_known_to_be_committed_is_continued
        who_left_names_those_that_do_not_vote
        who_was_away_waits_for_those_that_came_meanwhile
        who_was_away_while_all_others_left_goes_on
        without_proof_the_group_waits
    }
    relaying {
        a_bridge
        a_connection_of_its_own_is_better
        a_reader_passes_nothing_on
        a_ring
    }
    replication {
        a_connection_that_comes_and_goes_loses_nothing
        an_acknowledgement_is_durable
        an_acknowledgement_of_an_earlier_incarnation_is_not_counted
        an_append_that_contradicts_the_base_is_not_taken
        conflict
        flow_control
        learners_are_not_counted
        lost_append
        only_entries_of_its_own_term_are_committed_by_counting
        reordered_appends
    }
    sessions {
        a_command_is_not_retried_after_its_term
        a_call_is_not_completed_by_another_command_at_its_index
        a_command_given_up_does_not_block_the_next
        a_command_of_a_crashed_node_is_applied_at_most_once
        a_command_waits_for_a_leader
        a_duplicate_is_applied_once
        a_lost_command_is_not_taken_for_a_duplicate
        a_session_that_has_ended_is_not_opened_by_its_commands
        a_snapshot_holds_the_sessions
    }
    settings {
        a_leader_with_slow_heartbeats_is_kept
        a_node_with_another_storage_is_refused
        a_wrong_node_that_came_first_stops_nobody
        another_state_machine_is_not_given_the_state
        members_with_other_settings_apply_alike
        new_rules_begin_once_all_voters_know_them
    }
    storage {
        a_command_of_a_rolled_back_run_is_not_taken_for_a_duplicate
        a_failed_write_stops_the_member
        a_late_message_of_an_earlier_run_on_a_later_connection
        a_late_message_of_an_earlier_run_proves_nothing
        a_rolled_back_member_is_not_elected
        a_rolled_back_member_is_served
        a_rolled_back_member_votes_again_once_demoted
        a_rolled_back_store_is_not_counted
        a_rolled_back_store_that_has_passed_its_former_number
        a_store_rolled_back_to_an_earlier_boot
        the_leader_counts_itself_once_its_own_write_is_durable
        the_log_is_dropped_only_below_a_durable_snapshot
        what_a_later_leader_had_it_drop_is_not_forgotten
        what_a_leader_has_found_out_outlives_its_term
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

#[test]
fn every_script_is_in_the_book() {
    let page = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../docs/src/consensus-rules.md"
    );
    let page = std::fs::read_to_string(page).expect("the page is there");
    for name in SCRIPTS {
        assert!(page.contains(&format!("`{name}`")), "{name} is not in it");
    }
}
