//! The configuration, inputs and outputs of [`Bootstrap`](super::Bootstrap).

use std::net::SocketAddr;
use std::sync::Arc;

use smalti_base::id::{GroupId, Incarnation, PeerId};
use smalti_base::time::Duration;
use smalti_base::wire::HostAddr;

use super::messages::{RegistrarReply, RegistrarRequest, StoredTable, VoterReport};
use super::proof::Prover;
use super::waiting::Waiting;
use crate::config::Storage;
use crate::driver::Claim;
use crate::entries::Deletions;
use crate::ids::Generation;

/// The configuration of a node.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's id.
    pub local: PeerId,
    /// The id of this run of the node.
    pub incarnation: Incarnation,
    /// The node's name, which identifies a restarted process that has a new key.
    pub name: Option<Arc<str>>,
    /// The bootstrap list.
    pub list: Vec<ListEntry>,
    /// The minimum number of nodes in a quorum.
    pub expect: Option<u32>,
    /// The time that a registrar without stored state waits for members to reconnect.
    pub cold_wait: Duration,
    /// The value that replaces `cold_wait` if the node is listed by a DNS name.
    pub cold_wait_by_name: Duration,
    /// Whether the node has a data directory.
    pub has_disk: bool,
    /// Whether the node runs only for one command, so that other nodes must not depend on it.
    pub is_short_lived: bool,
    /// The deliberate bug to enable.
    #[cfg(feature = "testing")]
    pub mutant: Option<smalti_base::Mutant>,
}

impl Config {
    /// Returns the configuration of a node that has no list, name or disk, and does not wait.
    #[must_use]
    pub const fn new(local: PeerId, incarnation: Incarnation) -> Self {
        Self {
            local,
            incarnation,
            name: None,
            list: Vec::new(),
            expect: None,
            cold_wait: Duration::ZERO,
            cold_wait_by_name: Duration::ZERO,
            has_disk: false,
            is_short_lived: false,
            #[cfg(feature = "testing")]
            mutant: None,
        }
    }
}

/// The parts of a node's catalog entry that group creation uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CatalogNode {
    /// The time of the node's start according to its own clock, which orders the nodes by age.
    pub started: u64,
    /// The node's name.
    pub name: Option<Arc<str>>,
    /// Whether the node has carried out [`Output::Rank`].
    pub is_ranked: bool,
    /// Whether the node has another key at each start.
    pub has_fresh_key: bool,
}

/// An entry of the bootstrap list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListEntry {
    /// A node with a known id.
    Peer {
        /// The id of the node.
        id: PeerId,
        /// Whether its address is a DNS name.
        has_name: bool,
    },
    /// The one node that answers at these addresses.
    Addresses(Vec<SocketAddr>),
    /// All nodes to which these DNS names resolve.
    Names(Vec<HostAddr>),
}

/// The settings of a group that affect its creation.
#[derive(Clone, Debug)]
pub struct GroupSettings {
    /// The group's name, with which the registrars describe a durable group to operators.
    pub name: Arc<str>,
    /// Signs the node's claims.
    pub prover: Prover,
    /// The group's storage class.
    pub storage: Storage,
    /// Whether only an operator may create the group.
    pub join_only: bool,
    /// Whether the node waits for [`GroupInput::Admitted`] before it creates the group.
    pub needs_ticket: bool,
    /// See [`recover_after`](crate::config::Config::recover_after).
    pub recover_after: Option<Duration>,
}

/// An input of the state machine.
#[derive(Clone, Debug)]
pub enum Input {
    /// The result of [`Output::Resolve`], which is empty if the lookup has failed.
    Resolved(Vec<HostAddr>, Vec<SocketAddr>),
    /// The node that has answered at the addresses of an [`Output::Identify`].
    Identified(Vec<SocketAddr>, PeerId),
    /// The link that [`Output::Connect`] has requested is open.
    Connected(PeerId),
    /// The link to a registrar is lost.
    Disconnected(PeerId),
    /// A message from a registrar.
    Reply(PeerId, RegistrarReply),
    /// A message from a client. A link starts with a hello, which replaces the earlier link.
    Request(PeerId, RegistrarRequest),
    /// The link from a client is lost.
    SessionClosed(PeerId),
    /// This run of a node has announced its departure from the network.
    Departed(PeerId, Incarnation),
    /// The catalog entries of these nodes, including the local one, have changed or were removed.
    Catalog(Vec<(PeerId, Option<CatalogNode>)>),
    /// The node has searched for other nodes long enough to find a running network.
    Searched,
    /// The table of the last [`Output::Save`] is durable.
    Saved,
    /// The node has joined a group.
    Join(GroupId, Box<GroupSettings>),
    /// An input for a group that the node has joined.
    Group(GroupId, GroupInput),
    /// The node has left a group.
    Leave(GroupId),
}

/// An input that concerns one group.
#[derive(Clone, Debug)]
pub enum GroupInput {
    /// The group's state machine has reported a new claim.
    Claim(Claim),
    /// Whether the catalog lists another node that holds the group's log.
    Advertised(bool),
    /// The voters of an in-memory group while this node leads it, and `None` afterwards.
    Voters(Option<VoterReport>),
    /// The node holds a valid ticket for the group.
    Admitted,
    /// Changes [`GroupSettings::join_only`].
    JoinOnly(bool),
    /// Changes [`GroupSettings::storage`], because the node has adopted that of the members.
    Storage(Storage),
    /// An operator creates the group without a quorum, or confirms the node's own generation.
    /// Ignored unless the node waits for either.
    Force {
        /// Whether the confirmation waits for [`Restored`](Self::Restored).
        is_restore: bool,
    },
    /// The restore of a forced creation has succeeded.
    Restored,
    /// The group's state machine knows of these deletions. The node publishes a tombstone for any
    /// that it has not learned from a tombstone.
    Deleted(Box<Deletions>),
    /// The author of these deletions from [`GroupOutput::Tombstones`] has all required tickets.
    Verified(Box<Deletions>),
}

/// An output of the state machine.
#[derive(Clone, Debug)]
pub enum Output {
    /// Mark the node's catalog entry, so that nodes without a bootstrap list can give it a seat.
    Rank,
    /// Resolve the names.
    Resolve(Vec<HostAddr>),
    /// Find out which node answers at the addresses. Failures need not be reported.
    Identify(Vec<SocketAddr>),
    /// Open a link to a registrar, replacing an earlier attempt. Failures need not be reported.
    Connect(PeerId),
    /// Close the link to a registrar.
    Disconnect(PeerId),
    /// Send a message to a registrar.
    Request(PeerId, RegistrarRequest),
    /// Send a message to a client.
    Reply(PeerId, RegistrarReply),
    /// Close the link from a client.
    CloseSession(PeerId),
    /// Replace the stored table. At most one save is in progress.
    Save(StoredTable),
    /// An output for a group.
    Group(GroupId, GroupOutput),
}

/// An output that concerns one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupOutput {
    /// Create the group. See [`Creation`](crate::driver::Creation).
    Create {
        /// The epoch of the new generation.
        epoch: u32,
        /// Whether a backup is restored first.
        is_restore: bool,
    },
    /// The generation may accept commands.
    Confirm(Generation),
    /// The claims of the known tombstones, each with its author. They have no effect until they are
    /// [verified](GroupInput::Verified).
    Tombstones(Vec<(PeerId, Deletions)>),
    /// These generations are deleted.
    Deleted(Box<Deletions>),
    /// The reason why the group is not created or confirmed has changed.
    Waiting(Option<Waiting>),
}
