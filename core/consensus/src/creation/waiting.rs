//! The reasons why a group is not created.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;
use smalti_base::text::DisplayText;
use smalti_base::wire::bounded_list;

use super::messages::NAMED_MAX;
use crate::entries::Difference;

/// The reason why a node can neither join a group nor create it.
///
/// The `Display` implementation describes the condition and how to end it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Waiting {
    /// The node has no bootstrap list and is searching for other nodes, for 2 s with mDNS or 16 s
    /// with the DHT.
    Searching,
    /// No quorum of the bootstrap list is reachable. Holds up to eight of the unreachable
    /// addresses, names or ids.
    Unreachable(
        #[serde(deserialize_with = "bounded_list::shared::<_, _, NAMED_MAX>")] Arc<[DisplayText]>,
    ),
    /// The bootstrap list resolves to fewer nodes than this value of `bootstrap_expect`.
    Expected(u32),
    /// A bootstrap peer has no stored state and has not yet reached all other listed peers.
    FirstSync {
        /// The bootstrap peer.
        peer: PeerId,
        /// Up to eight of the listed peers that this node cannot reach.
        #[serde(deserialize_with = "bounded_list::shared::<_, _, NAMED_MAX>")]
        unreachable: Arc<[DisplayText]>,
    },
    /// This bootstrap peer has started without stored state and is waiting for members of existing
    /// groups to reconnect.
    ColdStart(PeerId),
    /// This other node is creating the group.
    Attempt(PeerId),
    /// The group is registered, but none of its members is reachable.
    Members {
        /// Whether the group is durable. An in-memory registration expires after 60 s.
        is_durable: bool,
        /// Some of the members that were recently alive.
        #[serde(deserialize_with = "bounded_list::shared::<_, _, NAMED_MAX>")]
        members: Arc<[PeerId]>,
    },
    /// The node's generation is not confirmed, because these nodes have registered another one.
    CompetingGeneration(
        #[serde(deserialize_with = "bounded_list::shared::<_, _, NAMED_MAX>")] Arc<[PeerId]>,
    ),
    /// The group does not exist, and the node is configured with `join_only`.
    JoinOnly,
    /// The group was created by a restore that has not completed.
    Restore,
    /// The node has no valid ticket for the group.
    Ticket,
    /// The registration table of this bootstrap peer is full.
    TableFull(PeerId),
    /// This member has an option that is incompatible with this node's.
    Incompatible(PeerId, Difference),
}

impl fmt::Display for Waiting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids =
            |peers: &[PeerId]| list(&peers.iter().map(|it| it.short().into()).collect::<Vec<_>>());
        match self {
            Self::Searching => f.write_str("searching for other nodes"),
            Self::Unreachable(peers) => write!(
                f,
                "no quorum of the bootstrap peers is reachable{}; start them, check their \
                 addresses and the network secret, or run `smalti group create`",
                list(peers)
            ),
            Self::Expected(count) => write!(
                f,
                "fewer than {count} bootstrap peers were found; start more nodes or lower \
                 bootstrap_expect"
            ),
            Self::FirstSync { peer, unreachable } => write!(
                f,
                "bootstrap peer {} has no stored state and cannot reach all other bootstrap \
                 peers{}; start them, correct the bootstrap list, or run `smalti group create`",
                peer.short(),
                list(unreachable)
            ),
            Self::ColdStart(peer) => write!(
                f,
                "bootstrap peer {} has started without stored state and is waiting for members to \
                 reconnect; set bootstrap_wait to 0 if the bootstrap list covers every member",
                peer.short()
            ),
            Self::Attempt(peer) => write!(f, "node {} is creating the group", peer.short()),
            Self::Members {
                is_durable: false,
                members,
            } => write!(
                f,
                "the group exists, but no member is reachable{}; the group is created again 60 s \
                 after its last member has failed",
                ids(members)
            ),
            Self::Members { members, .. } => write!(
                f,
                "the durable group exists, but no member is reachable{}; start a member, or run \
                 `smalti group restore` or `smalti group create` if no member will return",
                ids(members)
            ),
            Self::CompetingGeneration(members) => write!(
                f,
                "another generation of the group is registered{}; restore the connection to its \
                 members",
                ids(members)
            ),
            Self::JoinOnly => f.write_str(
                "the group does not exist and join_only is set; run `smalti group create` or \
                 `smalti group restore`",
            ),
            Self::Restore => f.write_str(
                "a restore has not completed; if it has failed, run `smalti group restore` again",
            ),
            Self::Ticket => f.write_str("this node has no valid ticket for the group; add one"),
            Self::TableFull(peer) => write!(
                f,
                "the registration table of bootstrap peer {} is full; delete unused groups",
                peer.short()
            ),
            Self::Incompatible(peer, difference) => {
                write!(f, "node {} is in the group, and {difference}", peer.short())
            }
        }
    }
}

/// Formats a list in parentheses, or nothing if the list is empty.
fn list(items: &[DisplayText]) -> String {
    match items {
        [] => String::new(),
        _ => format!(
            " ({})",
            Vec::from_iter(items.iter().map(|it| &**it)).join(", ")
        ),
    }
}
