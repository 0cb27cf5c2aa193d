//! The externally visible status of a member.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use smalti_base::id::{GroupId, PeerId};

use crate::config::LeadershipPreference;
use crate::entries::{Configuration, Conflict, GenerationPhase};
use crate::event_log::EventRange;
use crate::ids::{Generation, Index, LocalName, Member, Position, Run, Term, Zone};
use crate::messages::QuorumLoss;

/// The identity and leadership preference of a member.
#[derive(Clone, Copy, Debug)]
pub struct Identity {
    /// The group.
    pub group: GroupId,
    /// The node.
    pub peer: PeerId,
    /// The initial leadership preference.
    pub preference: LeadershipPreference,
    /// The node's name. It lets an in-memory group recognize the node after a restart with a new
    /// key. Durable groups ignore it.
    pub name: Option<LocalName>,
}

/// The options of a member that the other members need not share.
#[derive(Clone, Copy, Debug)]
pub struct MemberOptions {
    /// The latest release of the [rules](crate::entries::Rules) that the member supports. Upgrade
    /// tests lower it to emulate an earlier version of the library.
    pub supported_release: u16,
    /// The version of the application, which the member announces to all peers.
    pub application_version: Option<u32>,
    /// Whether the application only reads. Such an observer is normally a
    /// [leaf](crate::group::GroupMachine::is_leaf).
    pub is_reader: bool,
    /// Whether an in-memory observer may also join a durable group. It then reports the storage of
    /// that group, still holds its replica in memory, and remains an observer.
    pub adopts_storage: bool,
    /// Whether to compute [`MemberFlags::is_ready`], which costs one strong read for each new
    /// leader.
    pub checks_readiness: bool,
    /// Whether to delay each event that reports a generation change until the change is durable.
    /// Otherwise, an event is reported in the turn that causes it, as invariant checkers require.
    pub holds_events: bool,
    /// The retention limits of the group, if this member creates it.
    pub retention: crate::entries::Retention,
    /// Whether the group's clock counts the time in which all members were down, according to their
    /// wall clocks.
    pub counts_downtime: bool,
    /// Whether an in-memory generation that this member leads discards its writes if it loses a
    /// conflict, instead of waiting for an operator. `recover_after` has the same effect.
    pub discards_on_conflict: bool,
    /// Whether the member lacks the application's state machine. A passive member votes, stores
    /// and serves the log, but applies no entry. It restores snapshots into the state that it was
    /// given, which may ignore them.
    pub is_passive: bool,
    /// Whether the member bonds only with peers that have a valid ticket. This must equal the
    /// [requirement of the group](crate::entries::Rules::requires_tickets).
    pub requires_tickets: bool,
    /// The node's zone. The leader spreads the voters over the zones.
    pub zone: Option<Zone>,
}

impl Default for MemberOptions {
    fn default() -> Self {
        Self {
            supported_release: crate::entries::RULES_RELEASE,
            application_version: None,
            is_reader: false,
            adopts_storage: false,
            checks_readiness: false,
            holds_events: false,
            retention: crate::entries::Retention::default(),
            counts_downtime: false,
            discards_on_conflict: false,
            is_passive: false,
            requires_tickets: false,
            zone: None,
        }
    }
}

/// The status of a member, for its driver, for inspection and for invariant checks.
#[derive(Clone, Copy, Debug)]
pub struct Status<'a> {
    /// The local member.
    pub me: Member,
    /// The current run of the local member.
    pub run: Run,
    /// The member's generation.
    pub generation: Option<Generation>,
    /// The member's current role.
    pub role: Role,
    /// The current term.
    pub term: Term,
    /// The current leader, which may be this member.
    pub leader: Option<Member>,
    /// The current leadership preference.
    pub preference: LeadershipPreference,
    /// The position of the last log entry.
    pub last: Position,
    /// The commit index.
    pub commit: Index,
    /// The index of the last applied entry.
    pub applied: Index,
    /// The number of applied client commands, which is equal on all members at the same index.
    pub commands: u64,
    /// The highest application version that an applied command has required.
    pub highest_required_version: u32,
    /// The number of timers of the applied state.
    pub timers: u64,
    /// The conditions of the member.
    pub flags: MemberFlags,
    /// The index at which the log of a [suspended](MemberFlags::is_suspended) member ended before
    /// the damage. The member has discarded its entries from the first damaged one onwards.
    pub last_before_damage: Option<Index>,
    /// The progress in percent, if the member is downloading a snapshot.
    pub download_percent: Option<usize>,
    /// The size in bytes of a snapshot that the member needs, but has no disk space for.
    pub oversized_download: Option<u64>,
    /// The snapshot that the member is saving or downloading, or for which it requires a
    /// [turn](crate::limits::NodeLimits::turn).
    pub saving: Option<crate::limits::TurnRequest>,
    /// The number of events that the member must copy for the snapshot that it has downloaded.
    pub events_to_copy: u64,
    /// The retained events that the member lacks, although it is
    /// [current](MemberFlags::is_current).
    pub missing_events: &'a [EventRange],
    /// The memory in bytes that the applied entries would occupy without compaction.
    pub log_memory: u64,
    /// The release of the rules under which the next entry is applied.
    pub release: u16,
    /// The generation's phase, according to the applied log.
    pub phase: GenerationPhase,
    /// The conflict between the member's generation and another one, if an operator must resolve
    /// it.
    pub conflict: Option<Conflict>,
    /// The generation as which an in-memory group was created again, if this member has a stale
    /// copy. [`Input::Resolve`](crate::driver::Input::Resolve) makes the member switch to it.
    pub created_again: Option<NewGeneration>,
    /// The latest index at which a voter has another state or other events than this member, unless
    /// a majority of the voters has agreed with this member since.
    pub diverged_at: Option<Index>,
    /// The reason for the loss of quorum, if the member has detected one.
    pub quorum_loss: Option<&'a QuorumLoss>,
    /// The peers that have been missing at any time since the loss of quorum, and that the
    /// surviving members still name as members. The node tries to stay connected to these peers,
    /// although they may have left the group.
    pub missing_peers: &'a BTreeSet<PeerId>,
    /// The first log index that has not been compacted.
    pub first_retained: Index,
    /// The current configuration.
    pub configuration: &'a Configuration,
}

/// The generation as which an in-memory group was created again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewGeneration {
    /// The generation.
    pub generation: Generation,
    /// Whether it had writes when it last responded.
    pub has_writes: bool,
}

/// The conditions of a node in a group.
///
/// # Examples
///
/// ```
/// # mod smalti { pub mod groups { pub use smalti_consensus::driver::*; } }
/// use smalti::groups::MemberFlags;
///
/// // A node that is catching up becomes ready without help.
/// fn needs_attention(flags: MemberFlags) -> bool {
///     flags.is_suspended || flags.is_left_behind || flags.needs_state_machine
/// }
/// assert!(!needs_attention(MemberFlags::default()));
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberFlags {
    /// Whether the node has a leader, and has applied all writes that were acknowledged before it
    /// found that leader. A node that has just joined also [awaits its vote](Self::awaits_vote).
    pub is_current: bool,
    /// Whether the node is current and has all retained events.
    pub is_ready: bool,
    /// Whether the node is caught up, and the group may need it as a voter. A node that has just
    /// joined is not online until then, although commands and queries already work. This usually
    /// lasts a few round trips, up to 5 s if a voter is unreachable, and 8 s if this node has lost
    /// its vote because it had failed.
    pub awaits_vote: bool,
    /// Whether the node is fetching entries or a snapshot, because it lags far behind.
    pub is_catching_up: bool,
    /// Whether the node has found damage in its stored data when it joined, and may have lost a
    /// vote or an acknowledged write. It catches up like a new member, and votes again once a
    /// majority of the other voters has promoted it. Without such a majority, it waits for an
    /// operator.
    pub is_suspended: bool,
    /// Whether the node is replacing a damaged log or snapshot on its disk with the copy in memory.
    pub is_repairing: bool,
    /// Whether the group has some of the messages of a backup. It rejects commands until the
    /// restore is complete.
    pub is_restoring: bool,
    /// Whether the node has stopped to replicate new data, because its disk is full or has no room
    /// for the group's snapshot.
    pub is_left_behind: bool,
    /// Whether the node runs the group from its data directory, because the application has not
    /// opened the group since the node started. A passive member votes and stores the log, but
    /// applies no entries.
    ///
    /// A passive member serves no reads or backups, and does not recover a group. Timers and TTLs
    /// wait for an active leader. If no active member supplies snapshots, a passive member stops
    /// accepting entries once its log exceeds 128 MiB plus twice its snapshot. It frees removed
    /// data only after an active member has saved a snapshot, so open the group on a node whose
    /// disk is full. If a passive member fails to start, the node logs the error, and retries after
    /// an I/O error.
    ///
    /// A node cannot know which groups its application will still open. A group that is not opened
    /// within 500 ms of a restart first starts as a passive member, and then starts again, which
    /// causes extra elections. Open the groups concurrently to prevent this.
    ///
    /// If the group has no handle, a join replaces the running member before it can detect that a
    /// state machine with an equal signature cannot apply the log. The node then continues as a
    /// passive member, or not at all if the group can have none. Join the group again with the
    /// right state machine.
    pub is_passive: bool,
    /// Whether the node is passive, and cannot follow the group until the application opens it.
    pub needs_state_machine: bool,
}

/// The copies of a group's log, as far as one member can tell.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Redundancy {
    /// The number of reachable replicas in the member's generation, including the member. In a
    /// durable group, only the replicas on disks count.
    pub replicas: u32,
    /// Whether a voter is unreachable, or has failed and was removed without a replacement.
    pub has_lost_replica: bool,
}

/// The Raft role of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Role {
    /// The member has not joined or created a generation yet.
    Forming,
    /// The member follows a leader or waits for one. Learners and observers also have this role.
    Follower,
    /// The member is running a pre-vote, to check whether it could win an election.
    PreCandidate,
    /// The member has started an election and is requesting votes.
    Candidate,
    /// The member is the leader.
    Leader,
    /// The group has stopped on this node.
    Stopped,
}
