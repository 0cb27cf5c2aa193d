//! The messages between clients and registrars, and the stored form of the table.

use std::collections::BTreeMap;

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, GroupId, Incarnation, PeerId};
use smalti_base::time::Duration;
use smalti_base::wire::{WireVersion, bounded_list};

use super::list::BootstrapList;
use super::proof::{Credential, Tombstones};
use crate::config::Storage;
use crate::driver::Claim;
use crate::entries::Deletions;
use crate::ids::{Generation, Term};
use crate::messages::MEMBERS_MAX;

/// The number of rows at which a part of the table is full. Each group counts as several rows.
pub(super) const PART_ROWS_MAX: usize = 64;

/// The maximum number of groups of one client.
pub(super) const GROUPS_PER_CLIENT_MAX: usize = 4_096;

/// The maximum number of members that an obstacle names.
pub(super) const NAMED_MAX: usize = 8;

/// A message from a client to a registrar.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistrarRequest(pub(super) ToRegistrar);

/// A message from a registrar to a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistrarReply(pub(super) ToClient);

impl RegistrarRequest {
    /// Returns the wire version that has introduced the request.
    #[must_use]
    pub fn since(&self) -> WireVersion {
        match self.0 {
            ToRegistrar::Voters(..) => WireVersion::V18,
            _ => WireVersion::default(),
        }
    }
}

impl RegistrarReply {
    /// Returns the wire version that has introduced the newest part of the reply.
    #[must_use]
    pub fn since(&self) -> WireVersion {
        match &self.0 {
            ToClient::View(_, view) if matches!(view.obstacle, Some(Obstacle::Silent { .. })) => {
                WireVersion::V18
            }
            _ => WireVersion::default(),
        }
    }

    /// Converts the reply into one that every client can decode.
    pub fn downgrade(&mut self) {
        if let ToClient::View(_, view) = &mut self.0
            && let Some(Obstacle::Silent { epoch, .. }) = view.obstacle
        {
            view.obstacle = Some(Obstacle::Registered {
                is_durable: false,
                epoch,
                members: Vec::new(),
            });
        }
    }
}

/// The voters of an in-memory group, according to its leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterReport {
    /// The leader's generation.
    pub generation: Generation,
    /// The leader's term.
    pub term: Term,
    /// The voters. While they change, these are the previous and the incoming ones.
    #[serde(deserialize_with = "bounded_list::vec::<_, _, { 2 * MEMBERS_MAX }>")]
    pub voters: Vec<PeerId>,
}

/// The durable state of a registrar.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredTable {
    /// Whether the registrar has completed its first sync and its cold wait.
    pub(super) is_serving: bool,
    #[serde(with = "crate::stored")]
    pub(super) groups: Vec<(GroupId, Export)>,
    pub(super) last_ids: LastIds,
}

/// The id that last answered for each entry of the bootstrap list that is the name of one node, or
/// the ids of a [takeover](super::contact::Takeover).
pub(super) type LastIds = BTreeMap<String, PeerId>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ToRegistrar {
    Hello {
        incarnation: Incarnation,
        name: Option<Digest>,
        uptime: Duration,
        /// Whether the client's bootstrap list contains a DNS name.
        by_name: bool,
        /// The groups of the client. It has left all others, possibly while it had no link.
        #[serde(deserialize_with = "bounded_list::vec::<_, _, GROUPS_PER_CLIENT_MAX>")]
        groups: Vec<GroupId>,
        /// The [sequence](Statement::sequence) of the client's last statement or leave message.
        sequence: u64,
    },
    Ping,
    /// Requests the whole table.
    Sync,
    /// Replaces the client's earlier statement about a group.
    State(GroupId, Box<Statement>),
    /// The client has left a group. The number is the next [sequence](Statement::sequence).
    Leave(GroupId, u64),
    /// Follows each statement of a leader, and each change of its voters.
    Voters(GroupId, Box<VoterReport>),
}

/// A client's complete state in one group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Statement {
    /// Orders the statements of one run of the client.
    pub(super) sequence: u64,
    pub(super) name: Arc<str>,
    pub(super) storage: Storage,
    pub(super) claim: Claim,
    pub(super) attempt: Option<Attempt>,
    pub(super) credential: Credential,
    /// The generations whose deletion the client has verified. Their registrations do not block
    /// this client, but still block the others.
    pub(super) deleted: Deletions,
    pub(super) tombstones: Tombstones,
}

/// An attempt to create a group, which blocks other attempts until it is withdrawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Attempt {
    /// The version that this registrar reported before the attempt began, if it reported one.
    pub(super) version: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ToClient {
    Pong,
    /// Sent after the hello and after each change.
    RegistrarStatus(RegistrarStatus),
    /// Sent after each statement and after each change.
    View(GroupId, Box<View>),
    /// A part of the table.
    Table(
        #[serde(deserialize_with = "bounded_list::vec::<_, _, PART_ROWS_MAX>")]
        Vec<(GroupId, Export)>,
    ),
    /// Ends the table.
    TableEnd {
        /// Whether the registrar was serving when it sent the table.
        was_serving: bool,
    },
}

/// The state of a registrar that is the same for all groups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RegistrarStatus {
    /// The registrar's own bootstrap list.
    pub(super) list: BootstrapList,
    pub(super) stage: RegistrarStage,
}

/// The progress of a registrar since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum RegistrarStage {
    /// The registrar has not read the tables of all other listed peers.
    #[default]
    Syncing,
    /// The registrar waits for members to reconnect.
    Cold,
    /// Sent only by peers with wire version 17, which have read a majority of the tables.
    Partial,
    Serving,
}

/// A registrar's knowledge of a group. A confirmed member receives only the first two fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct View {
    /// The sequence of the client's latest statement.
    pub(super) sequence: u64,
    pub(super) tombstones: Tombstones,
    /// Set if the registrar would accept an attempt. Holds the version that the attempt must name.
    pub(super) version: Option<u64>,
    /// Whether the registrar has accepted the client's statement. A registration counts as accepted
    /// once the registrar has stored it and knows of no rival generation.
    pub(super) is_accepted: bool,
    /// An accepted creation has an [`Obstacle::Attempt`] while that candidate has yet to join it.
    pub(super) obstacle: Option<Obstacle>,
}

/// The reason why a registrar refuses an attempt or a confirmation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Obstacle {
    Registered {
        is_durable: bool,
        epoch: u32,
        /// Some of the members that were heard within the failure timeout.
        #[serde(deserialize_with = "bounded_list::vec::<_, _, NAMED_MAX>")]
        members: Vec<PeerId>,
    },
    Attempt(PeerId),
    /// The table has no room for the client's row.
    Full,
    /// An in-memory group is registered, and all members have been silent for the failure timeout.
    Silent {
        epoch: u32,
        #[serde(deserialize_with = "bounded_list::vec::<_, _, NAMED_MAX>")]
        voters: Vec<PeerId>,
    },
}

/// The rows that block the creation of one group, as they are sent in a first sync and stored on
/// disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Export {
    pub(super) record: Option<DurableRegistration>,
    /// The name of the registered group, or an empty string.
    pub(super) name: String,
    pub(super) tombstones: Tombstones,
    /// Each row with its node and the time since the last message from that node.
    #[serde(deserialize_with = "bounded_list::vec::<_, _, PART_ROWS_MAX>")]
    pub(super) rows: Vec<(PeerId, Row, Duration)>,
}

/// The registration of a durable generation, which is independent of its members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DurableRegistration {
    pub(super) generation: Generation,
    pub(super) epoch: u32,
    /// Whether the group has since been created in memory. The registration then blocks only the
    /// creation of a durable group.
    pub(super) permits_in_memory: bool,
}

/// The verified part of one node's latest statement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Row {
    pub(super) incarnation: Incarnation,
    pub(super) sequence: u64,
    /// The node's name, unless its credential is invalid or another process has held the name too.
    pub(super) name: Option<Digest>,
    pub(super) storage: Storage,
    pub(super) claim: Claim,
    pub(super) is_attempt: bool,
}

impl Row {
    /// Returns whether the row prevents other nodes from creating the group.
    pub(super) const fn blocks(&self) -> bool {
        self.is_attempt || matches!(self.claim, Claim::Member(_))
    }
}
