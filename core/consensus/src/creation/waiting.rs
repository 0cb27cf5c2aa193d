//! The reasons why a group is not created.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;
use smalti_base::text::DisplayText;
use smalti_base::wire::bounded_list;

use super::messages::NAMED_MAX;
use crate::entries::Difference;
use crate::ids::Generation;
use crate::messages::MEMBERS_MAX;

/// The reason why a node can neither join a group nor create it.
///
/// The `Display` implementation describes the condition and how to end it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Waiting {
    /// The node has no bootstrap list and is searching for other nodes, for 2 s with mDNS or 16 s
    /// with the DHT.
    Searching,
    /// No quorum of the bootstrap list is reachable, or of the oldest nodes if the node has no
    /// list. Holds up to eight of the unreachable addresses, names or ids.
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
        /// Whether the group is durable.
        is_durable: bool,
        /// Up to eight of the members that a bootstrap peer has heard in the last 60 s. The group
        /// cannot be created again while there are any.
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
    /// An in-memory group is registered, and its voters have been silent for at least 60 s. They
    /// may be partitioned, so the wait lasts until they return, restart under their names, or an
    /// operator or `recover_after` creates the group. Holds up to eight of them.
    MissingVoters(
        #[serde(deserialize_with = "bounded_list::shared::<_, _, NAMED_MAX>")] Arc<[PeerId]>,
    ),
    /// The in-memory group was created again, and this node has a copy of an earlier generation.
    /// `resolve` discards the copy, after which the node's handles continue in `generation`.
    CreatedAgain {
        /// The current generation.
        generation: Generation,
        /// Whether the current generation has writes. If not, `recover` can replace it.
        has_writes: bool,
        /// The unreachable members of the earlier generation. Empty if all of them have ended.
        #[serde(deserialize_with = "bounded_list::shared::<_, _, MEMBERS_MAX>")]
        missing: Arc<[PeerId]>,
    },
    /// The connected members belong to this in-memory generation, which has lost a conflict. The
    /// node waits for a member of the active generation, or until `resolve` keeps the sealed one.
    Sealed(Generation),
}

impl Waiting {
    /// Returns whether the reason names a node that was recently alive, and has or creates the
    /// group. A forced creation would then split the group.
    #[doc(hidden)]
    #[must_use]
    pub fn names_live_node(&self) -> bool {
        match self {
            Self::Members { members, .. } | Self::CompetingGeneration(members) => {
                !members.is_empty()
            }
            Self::Attempt(_) | Self::Sealed(_) | Self::Incompatible(..) => true,
            _ => false,
        }
    }
}

/// The ways to end a wait for nodes that will not return.
const GIVE_UP: &str = "run `smalti group create`, or set recover_after for an in-memory group";

impl fmt::Display for Waiting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids =
            |peers: &[PeerId]| list(&peers.iter().map(|it| it.short().into()).collect::<Vec<_>>());
        match self {
            Self::Searching => f.write_str("searching for other nodes"),
            Self::Unreachable(peers) => write!(
                f,
                "no quorum of the bootstrap peers is reachable{}; start them, check their addresses \
                 and the network secret, or list a running node instead; if they will not return \
                 and no other node has the group, {GIVE_UP}",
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
                 peers{}; start them or correct the bootstrap list; if they will not return, \
                 {GIVE_UP}",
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
                "the group exists, but no member is reachable{}; restart or reconnect the members; \
                 if they will not return, wait until they have been silent for 60 s and {GIVE_UP}",
                ids(members)
            ),
            Self::MissingVoters(voters) => write!(
                f,
                "the group exists, but its voters have been silent for over 60 s{}; reconnect them, \
                 or restart them under their names; if they will not return, {GIVE_UP}",
                ids(voters)
            ),
            Self::Members { members, .. } => write!(
                f,
                "the durable group exists, but no member is reachable{}; start a member; if none will \
                 return, wait until they have been silent for 60 s and run `smalti group restore` \
                 or `smalti group create`",
                ids(members)
            ),
            Self::CompetingGeneration(members) => write!(
                f,
                "another generation of the group is registered{}; restore the connection to its \
                 members; if they will not return, wait until they have been silent for 60 s and \
                 {GIVE_UP}",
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
            Self::CreatedAgain {
                generation,
                has_writes,
                missing,
            } => {
                write!(
                    f,
                    "the group was created again as generation {generation}, and "
                )?;
                if missing.is_empty() {
                    f.write_str("this node's voters have ended; ")?;
                } else {
                    let missing = ids(missing);
                    write!(
                        f,
                        "this node cannot reach its voters{missing}; reconnect them, or "
                    )?;
                }
                write!(
                    f,
                    "discard this node's copy with `smalti group resolve GROUP --keep {generation}`"
                )?;
                if !has_writes {
                    f.write_str(
                        "; that generation is empty, so `smalti group recover` keeps the copy",
                    )?;
                }
                Ok(())
            }
            Self::Sealed(generation) => write!(
                f,
                "the reachable members are in generation {generation}, which is sealed by a \
                 conflict; reconnect the active generation; if it has ended, run `smalti group \
                 resolve GROUP --keep {generation}`, or restart those members to discard their data"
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
