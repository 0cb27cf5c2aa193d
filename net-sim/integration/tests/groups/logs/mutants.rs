//! Checks that the other tests in this module detect the deliberate bugs.

use smalti_base::{Mutant, assert_noticed};
use smalti_core::groups::ConsensusConfig;

use super::{
    appending, backups, clients, consumer_groups, erased_events, event_digests, failover, machines,
    power_failures, retention, reused_offsets, storage, timers,
};

fn assert_detected(mutant: Mutant, test: fn(ConsensusConfig), expected: &'static str) {
    assert_noticed(&[(mutant, test, expected)], |mutant| {
        // The log and the selection of members have no configuration.
        Mutant::enable_on_thread(Some(mutant));
        ConsensusConfig::default().with_mutant(Some(mutant))
    });
}

/// Checks a test without a configuration, whose nodes all run on this thread.
fn assert_detected_on_thread(mutant: Mutant, test: fn(), expected: &'static str) {
    assert_noticed(&[(mutant, |test: fn()| test(), expected)], |mutant| {
        Mutant::enable_on_thread(Some(mutant));
        test
    });
}

#[test]
fn timestamp_decreases() {
    assert_detected(
        Mutant::TimestampDecreases,
        timers::assert_tolerates_backward_jump,
        "a small skew is absorbed",
    );
}

#[test]
fn timers_follow_wall_clock() {
    assert_detected(
        Mutant::TimersFollowWallClock,
        timers::assert_tolerates_forward_jump,
        "the timer has fired early",
    );
}

#[test]
fn time_not_checkpointed() {
    assert_detected(
        Mutant::TimeNotCheckpointed,
        timers::assert_restarts_do_not_stop_timers,
        "restarts do not stop the timer",
    );
}

#[test]
fn timers_lost_in_snapshot() {
    assert_detected(
        Mutant::TimersLostInSnapshot,
        timers::assert_snapshot_includes_timers,
        "have different states of a group",
    );
}

#[test]
fn event_epoch_ignored() {
    assert_detected(
        Mutant::EventEpochIgnored,
        reused_offsets::assert_recovery_is_reported,
        "a consumer stops at reused offsets",
    );
}

#[test]
fn stale_source_retained() {
    assert_detected(
        Mutant::StaleSourceRetained,
        failover::assert_partitioned_source_is_replaced,
        "the partitioned source is replaced",
    );
}

#[test]
fn retention_ignores_hold() {
    assert_detected(
        Mutant::RetentionIgnoresHold,
        consumer_groups::assert_unacknowledged_messages_are_retained,
        "unacknowledged messages are retained",
    );
}

#[test]
fn producer_sequence_ignored() {
    assert_detected(
        Mutant::ProducerSequenceIgnored,
        appending::assert_retries_are_deduplicated,
        "a retry is a duplicate",
    );
}

#[test]
fn stale_retry_accepted() {
    assert_detected(
        Mutant::StaleRetryAccepted,
        consumer_groups::assert_stale_retry_has_no_effect,
        "a stale retry has no effect",
    );
}

#[test]
fn read_error_is_damage() {
    assert_detected(
        Mutant::ReadErrorIsDamage,
        storage::assert_read_errors_are_retried,
        "the copy continues after a read error",
    );
}

#[test]
fn hanging_source_retained() {
    assert_detected(
        Mutant::HangingSourceRetained,
        failover::assert_hanging_source_is_replaced,
        "the hanging source is replaced",
    );
}

#[test]
fn sealed_member_serves_events() {
    assert_detected(
        Mutant::SealedMemberServesEvents,
        failover::assert_sealed_members_serve_no_consumers,
        "a sealed member serves no events",
    );
}

#[test]
fn event_digests_ignored() {
    assert_detected(
        Mutant::EventDigestsIgnored,
        event_digests::assert_upgraded_minority_stops,
        "the member with other events stops",
    );
}

#[test]
fn event_digests_not_exchanged() {
    assert_detected(
        Mutant::EventDigestsNotExchanged,
        event_digests::assert_difference_is_found_while_idle,
        "the difference is found while idle",
    );
}

#[test]
fn event_digest_lost_in_snapshot() {
    assert_detected(
        Mutant::EventDigestLostInSnapshot,
        event_digests::assert_equivalent_events_are_accepted,
        "events differ from those of the group",
    );
}

#[test]
fn restore_into_messages() {
    assert_detected(
        Mutant::RestoreIntoMessages,
        backups::assert_other_messages_prevent_a_restore,
        "other messages prevent a restore",
    );
}

#[test]
fn restore_keeps_later_events() {
    assert_detected_on_thread(
        Mutant::RestoreKeepsLaterEvents,
        erased_events::a_restore_erases_the_events_after_a_backup_with_a_hold,
        "the undone events are skipped",
    );
}

#[test]
fn commands_during_restore() {
    assert_detected(
        Mutant::CommandsDuringRestore,
        backups::assert_interrupted_restore_continues,
        "a restore blocks commands",
    );
}

#[test]
fn timestamp_freezes() {
    assert_detected(
        Mutant::TimestampFreezes,
        timers::assert_tolerates_backward_jump,
        "a wrong clock does not freeze the timestamp",
    );
}

#[test]
fn restart_loses_time() {
    assert_detected(
        Mutant::RestartLosesTime,
        timers::assert_rolling_restarts_do_not_delay_timers,
        "the timer has not fired once on time",
    );
}

#[test]
fn downtime_of_one_clock() {
    assert_detected(
        Mutant::DowntimeOfOneClock,
        timers::assert_downtime_counts_on_request,
        "the shortest downtime counts",
    );
}

#[test]
fn downtime_counted_twice() {
    assert_detected(
        Mutant::DowntimeCountedTwice,
        timers::assert_downtime_of_one_member_does_not_count,
        "the downtime of one member does not count",
    );
}

#[test]
fn outdated_retention_applied() {
    assert_detected(
        Mutant::OutdatedRetentionApplied,
        retention::assert_lifted_limit_removes_nothing,
        "a lifted limit removes nothing",
    );
}

#[test]
fn invalid_command_forwarded() {
    assert_detected(
        Mutant::InvalidCommandForwarded,
        clients::assert_wrong_keys_are_rejected,
        "the gateway rejects the command",
    );
}

#[test]
fn cancelled_update_submitted() {
    assert_detected(
        Mutant::CancelledUpdateSubmitted,
        clients::updates::assert_cancelled_update_is_not_reordered,
        "a removed key stays absent",
    );
}

#[test]
fn lossy_update_written() {
    assert_detected(
        Mutant::LossyUpdateWritten,
        clients::unknown_fields::assert_updates_erase_no_field,
        "an update erases no field",
    );
}

#[test]
fn lossy_condition_accepted() {
    assert_detected(
        Mutant::LossyConditionAccepted,
        clients::unknown_fields::assert_conditions_erase_no_field,
        "a condition does not match a part of a value",
    );
}

#[test]
fn undecodable_message_appended() {
    assert_detected_on_thread(
        Mutant::UndecodableMessageAppended,
        clients::message_types::a_gateway_refuses_a_message_that_it_cannot_decode,
        "the gateway refuses the message",
    );
}

#[test]
fn lossy_command_forwarded() {
    assert_detected(
        Mutant::LossyCommandForwarded,
        clients::gateways::assert_older_members_are_protected,
        "no member stops",
    );
}

#[test]
fn watch_progress_ignored() {
    assert_detected(
        Mutant::WatchProgressIgnored,
        clients::watches::assert_idle_watch_survives_a_failover,
        "an idle watch does not lag",
    );
}

#[test]
fn unread_keys_hide_deferred() {
    assert_detected_on_thread(
        Mutant::UnreadKeysHideDeferred,
        consumer_groups::keys_resume_after_many_failures_while_a_producer_continues,
        "the key resumes",
    );
}

#[test]
fn torn_gap_is_damage() {
    assert_detected_on_thread(
        Mutant::TornGapIsDamage,
        power_failures::a_power_failure_during_a_restore_is_not_reported_as_damage,
        "a power failure is no damage",
    );
}

#[test]
fn move_retains_requeued() {
    assert_detected_on_thread(
        Mutant::MoveRetainsRequeued,
        consumer_groups::a_move_past_a_requeued_dead_letter_releases_the_retention,
        "the move releases the log",
    );
}

#[test]
fn short_read_awaits_turn() {
    assert_detected_on_thread(
        Mutant::ShortReadAwaitsTurn,
        clients::bulk::a_short_message_does_not_wait_for_the_turns_of_large_ones,
        "is delayed",
    );
}

#[test]
fn waiter_holds_turn() {
    assert_detected_on_thread(
        Mutant::WaiterHoldsTurn,
        machines::the_waits_of_a_client_are_paced_and_block_no_query,
        "the query is blocked",
    );
}

#[test]
fn leader_task_outlives_term() {
    assert_detected_on_thread(
        Mutant::LeaderTaskOutlivesTerm,
        machines::a_leader_task_starts_once_per_term_and_ends_with_it,
        "the task of a former leader is dropped",
    );
}

#[test]
fn encoded_version_ignored() {
    assert_detected_on_thread(
        Mutant::EncodedVersionIgnored,
        machines::an_untyped_command_stops_no_older_member,
        "the voter prevents it",
    );
}

#[test]
fn long_changes_block_watches() {
    assert_detected_on_thread(
        Mutant::LongChangesBlockWatches,
        clients::bulk::a_short_change_does_not_wait_for_long_ones,
        "is delayed",
    );
}

#[test]
fn postponed_watch_progresses() {
    assert_detected_on_thread(
        Mutant::PostponedWatchProgresses,
        clients::bulk::a_change_that_waits_for_a_stream_survives_a_failover,
        "no change is skipped",
    );
}
