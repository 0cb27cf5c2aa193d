//! Raft consensus among the members of one generation.
//!
//! The table maps the Raft literature to the code. "5.3" is a section of Ongaro and Ousterhout, *In
//! Search of an Understandable Consensus Algorithm* (extended version, 2014). "T 6.4" is a section
//! of Ongaro's thesis, *Consensus: Bridging Theory and Practice* (2014). The scripts in
//! `core/consensus/tests/raft/scripts` demonstrate each rule message by message.
//!
//! | Section | Topic | Functions | Script |
//! | --- | --- | --- | --- |
//! | 5.1 | Terms and role changes | `become_follower` | `election/split_vote` |
//! | 5.2 | Leader election | `tick_election`, `start_election`, `count_votes` | `election/a_crashed_leader_is_replaced` |
//! | 5.3 | Log replication (leader) | `replicate`, `on_append_reply` | `replication/flow_control` |
//! | 5.3 | Log replication (follower) | `on_append`, `accept_append`, `append_entries` | `replication/conflict` |
//! | 5.4.1 | Election restriction | `would_vote` | `election/a_candidate_with_a_stale_log_is_refused` |
//! | 5.4.2 | Committing entries from previous terms | `advance_commit`, `is_from_current_term` | `replication/only_entries_of_its_own_term_are_committed_by_counting` |
//! | 7 | Log compaction | `install`, `compact_through` | `storage/the_log_is_dropped_only_below_a_durable_snapshot` |
//! | 8 | No-op entry of a new leader | `become_leader`, `has_committed_in_term` | `reads/a_new_leader_serves_no_read_before_its_first_commit` |
//! | T 3.10 | Leadership transfer | `transfer`, `on_timeout_now` | `election/leadership_transfer` |
//! | T 4.2.1 | Catching up learners before promotion | `contenders`, `target` | `membership/three_become_five` |
//! | T 4.3 | Joint consensus | `change_voters` | `membership/a_joint_configuration_needs_both_majorities` |
//! | T 4.2.3 | Leader stickiness | `has_live_leader` | `election/pre_vote_does_not_disrupt_an_active_leader` |
//! | T 6.2 | Check quorum | `quorum_missed_at` | `reads/a_partitioned_leader_serves_no_read` |
//! | T 6.4 | Read index | `read_index`, `confirm_reads` | `reads/at_the_leader_and_at_a_follower` |
//! | T 9.6 | Pre-vote | `start_pre_vote` | `election/a_vote_request_is_refused_while_the_leader_is_active` |
//! | T 10.2.1 | Parallel disk writes on the leader | `reached_by_quorum` | `storage/the_leader_counts_itself_once_its_own_write_is_durable` |
//!
//! These modules go beyond the papers:
//!
//! - `rolled_back` tracks voters whose store has lost acknowledged writes.
//! - `probation` delays the promotion of members that were demoted after a failure.
//! - `quiescence` suspends the heartbeats of idle groups.
//! - `backoff` extends the timeouts after repeated elections.
//!
//! `state` contains the shared Raft state. The peers, the disk and the outputs are in the crate's
//! `context` module.
//!
//! This module does not apply commands (see `replica`) and knows nothing of other generations (see
//! [`group`](super::group)).

mod backoff;
mod commit;
mod election;
mod leader;
mod log;
mod log_metadata;
mod membership;
mod probation;
mod progress;
mod quiescence;
mod read_index;
mod replication;
mod rolled_back;
mod state;
mod target;
#[cfg(test)]
pub(crate) mod test_samples;
mod transfer;

pub(crate) use self::leader::ReadIndexOrigin;
pub(crate) use self::log::Log;
pub use self::log_metadata::LogMetadata;
pub(crate) use self::quiescence::InputKind;
pub(crate) use self::state::Raft;
