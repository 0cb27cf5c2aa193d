//! Raft: how the members of one generation agree on one log.
//!
//! "5.3" is a section of Ongaro and Ousterhout, *In Search of an Understandable Consensus Algorithm* (extended version, 2014);
//! "T 6.4" is one of Ongaro's thesis, *Consensus: Bridging Theory and Practice* (2014). The scripts lie in
//! `core/consensus/tests/raft/scripts` and show what a rule does, message by message.
//!
//! | section | what | function | script |
//! | --- | --- | --- | --- |
//! | 5.1 | terms, and how a role changes | `follow` | `election/split_vote` |
//! | 5.2 | elections | `election_due`, `stand`, `count_votes` | `election/a_dead_leader_is_replaced` |
//! | 5.3 | what a leader sends | `replicate`, `on_append_reply` | `replication/flow_control` |
//! | 5.3 | what a follower makes of it | `on_append`, `take`, `put` | `replication/conflict` |
//! | 5.4.1 | who may be elected | `would_vote` | `election/an_old_log_is_refused` |
//! | 5.4.2 | what is committed | `advance_commit`, `is_of_term` | `replication/only_entries_of_its_own_term_are_committed_by_counting` |
//! | 7 | dropping the log below a snapshot | `install`, `compact_through` | `storage/the_log_is_dropped_only_below_a_durable_snapshot` |
//! | 8 | a new leader first commits an entry of its own | `lead`, `has_committed_in_term` | `reads/a_fresh_leader_answers_no_read_before_it_knows_what_is_committed` |
//! | T 3.10 | handing over leadership | `transfer`, `on_timeout_now` | `election/leadership_transfer` |
//! | T 4.2.1 | learners catch up before they vote | `contenders`, `target` | `membership/three_become_five` |
//! | T 4.3 | joint consensus | `change_voters` | `membership/a_joint_configuration_needs_both_majorities` |
//! | T 4.2.3 | a live leader is not disturbed | `hears_leader` | `election/a_live_leader_is_kept` |
//! | T 6.2 | a leader that is cut off steps down | `quorum_missed_at` | `reads/a_leader_that_is_cut_off_answers_no_read` |
//! | T 6.4 | reads without entries of the log | `read_index`, `confirm_reads` | `reads/at_the_leader_and_at_a_follower` |
//! | T 9.6 | asking before standing | `ask_whether_elected` | `election/a_vote_request_is_refused_while_the_leader_lives` |
//! | T 10.2.1 | the leader's disk writes beside the others' | `reached_by_quorum` | `storage/the_leader_counts_itself_once_its_own_write_is_durable` |
//!
//! What the papers leave open: `catch_up` fetches from all members at once, `rolled_back` tells stores that have forgotten,
//! `sleeping` leaves out the heartbeats of groups in which nothing happens, and `disk` holds back what must not be said before it is durable. `state` has what all rules share, and `context` what a
//! member keeps when it goes over to another generation.
//!
//! Nothing here knows of commands that are applied (`replica`) or of other generations
//! ([`group`](super::group)).

mod catch_up;
mod commit;
mod context;
mod disk;
mod election;
mod leading;
mod log;
mod membership;
mod memory;
mod names;
mod outline;
mod progress;
mod read_index;
mod replication;
mod rolled_back;
mod saving;
mod sleeping;
mod state;
mod target;
#[cfg(test)]
mod test_samples;
mod transfer;

pub(crate) use self::catch_up::{CatchUp, Gained, Gap, SnapshotShelf, fetch};
pub(crate) use self::context::{Context, Peer, Pulse, Way};
pub(crate) use self::disk::Disk;
pub(crate) use self::leading::Reader;
pub use self::memory::{InMemoryStorage, StoreImage};
pub(crate) use self::names::Names;
pub use self::outline::Outline;
pub(crate) use self::saving::Saving;
pub(crate) use self::state::{Raft, State};
