//! The options that must be equal on all members. Some are recorded in the log, and others are
//! compared when two members connect.

use std::fmt;

use serde::{Deserialize, Serialize};
use smalti_base::id::{PeerId, UniqueId};

use crate::config::{Config, Storage};

/// The settings that affect how entries are applied.
///
/// The rules are part of the log, so that members with different settings apply entries
/// identically. The genesis entry has the initial rules, and a leader with other settings appends
/// its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Rules {
    /// The version of the rules and entry types. A leader raises it just before the first entry
    /// that needs a later one, once all members support that release.
    pub release: u16,
    /// The signature of the state machine, which identifies the meaning of its commands.
    pub machine: UniqueId,
    /// The maximum number of sessions of members, and separately of clients.
    pub sessions_max: u32,
    /// The maximum size in bytes of the outputs that are retained per session.
    pub session_bytes_max: u32,
    /// See [`Config::snapshot_interval`].
    pub snapshot_interval: u64,
    /// The number of committed bytes that triggers an early snapshot.
    pub snapshot_bytes: u64,
    /// Whether the members require tickets. This never changes, because a passive member could not
    /// learn of the change, and would continue to admit nodes without a ticket.
    pub requires_tickets: bool,
}

/// The latest release of the rules that this library version supports.
///
/// Increment it when the effect of an entry changes or an entry type is added. The old rules must
/// remain implemented for logs that have not been upgraded.
pub const RULES_RELEASE: u16 = 4;

/// The release that a group uses until one of its entries needs a later one.
///
/// Smalti 0.1 cannot join or open a group of a later release, so such a group prevents a rollback.
pub const INITIAL_RELEASE: u16 = 3;

/// The release that [`RetainingSeal`](super::Payload::RetainingSeal) needs.
pub(crate) const RETAINING_SEAL_RELEASE: u16 = 4;

/// A member that prevents its group from using a later release of the rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReleaseBlocker {
    /// The member does not support the release.
    TooOld(PeerId),
    /// The durable voter is disconnected, so its release is unknown.
    Disconnected(PeerId),
}

impl fmt::Display for ReleaseBlocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooOld(peer) => write!(
                f,
                "member {} runs an earlier version of Smalti; upgrade it",
                peer.short()
            ),
            Self::Disconnected(peer) => write!(
                f,
                "voter {} is unreachable, and may run an earlier version of Smalti; start or \
                 remove it",
                peer.short()
            ),
        }
    }
}

impl Rules {
    /// Returns why a node cannot follow these rules, given its state machine and the latest release
    /// that it supports.
    #[must_use]
    pub fn difference(&self, machine: UniqueId, knows: u16) -> Option<Difference> {
        difference(machine, knows, self.machine, self.release)
    }

    /// Returns the rules that a member with this configuration proposes, if it requires no tickets.
    #[must_use]
    pub const fn new(release: u16, machine: UniqueId, config: &Config) -> Self {
        Self {
            release,
            machine,
            sessions_max: config.sessions_max,
            session_bytes_max: config.session_bytes_max,
            snapshot_interval: config.snapshot_interval,
            snapshot_bytes: config.snapshot_bytes,
            requires_tickets: false,
        }
    }
}

/// Compares a node's state machine and supported release with those that a group uses.
fn difference(ours: UniqueId, knows: u16, theirs: UniqueId, uses: u16) -> Option<Difference> {
    if ours != theirs {
        return Some(Difference::Machine { ours, theirs });
    }
    (uses > knows).then_some(Difference::TooOld { knows, uses })
}

impl Default for Rules {
    fn default() -> Self {
        Self::new(1, UniqueId::from_bytes([0; 32]), &Config::default())
    }
}

/// A member's announcement of the options that all members must share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SharedOptions {
    /// The storage.
    pub storage: Storage,
    /// The signature of the state machine.
    pub machine: UniqueId,
    /// The latest [release](Rules::release) of the rules that the member supports.
    pub knows: u16,
    /// The release that the member's generation uses, or 0 if it has no generation.
    pub uses: u16,
    /// Whether the member requires tickets.
    pub requires_tickets: bool,
}

/// An incompatibility that prevents two nodes from being members of the same group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Difference {
    /// One node stores the group in memory, and the other on disk.
    Storage {
        /// The storage of this node.
        ours: Storage,
        /// The storage of the other node.
        theirs: Storage,
    },
    /// The state machines have different signatures.
    Machine {
        /// The signature of this node's state machine.
        ours: UniqueId,
        /// The signature on the other node or in the group's log.
        theirs: UniqueId,
    },
    /// This node's version of Smalti is too old for the group.
    TooOld {
        /// The latest release of the group rules that this node supports.
        knows: u16,
        /// The release that the group uses.
        uses: u16,
    },
    /// The other node's version of Smalti is too old for the group.
    PeerTooOld {
        /// The latest release of the group rules that the other node supports.
        knows: u16,
        /// The release that the group uses.
        uses: u16,
    },
    /// This node disagrees with the other node or the stored group on whether tickets are required.
    Tickets {
        /// Whether this node requires them.
        ours: bool,
    },
}

impl Default for SharedOptions {
    fn default() -> Self {
        Self {
            storage: Storage::default(),
            machine: Rules::default().machine,
            knows: RULES_RELEASE,
            uses: 0,
            requires_tickets: false,
        }
    }
}

impl SharedOptions {
    /// Returns the first incompatibility that prevents two nodes from sharing a generation,
    /// regardless of their current generations.
    #[must_use]
    pub fn difference(&self, theirs: &Self) -> Option<Difference> {
        if self.storage != theirs.storage {
            let ours = self.storage;
            let theirs = theirs.storage;
            return Some(Difference::Storage { ours, theirs });
        }
        if self.requires_tickets != theirs.requires_tickets {
            let ours = self.requires_tickets;
            return Some(Difference::Tickets { ours });
        }
        difference(self.machine, self.knows, theirs.machine, theirs.uses).or_else(|| {
            let knows = theirs.knows;
            let uses = self.uses;
            (uses > knows).then_some(Difference::PeerTooOld { knows, uses })
        })
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Storage {
                ours: Storage::Durable,
                ..
            } => f.write_str(
                "this node stores the group on disk, but the other node stores it in memory; a \
                 node with a data directory stores its groups by default, so either set \
                 Storage::InMemory on this node (`in_memory` in `collection!`), or give the other \
                 node a data directory, or open the group there with `without_vote` and no storage \
                 setting; to upgrade from 0.1.0, whose default was memory, first set \
                 Storage::InMemory on every node with a data directory, or the upgrade loses the \
                 group's data",
            ),
            Self::Storage { .. } => f.write_str(
                "this node stores the group in memory, but the other node stores it on disk; a \
                 node with a data directory stores its groups by default, so either give this node \
                 a data directory, or open the group here with `without_vote`, in both cases with \
                 neither Storage::InMemory nor recover_after, or set Storage::InMemory on the \
                 other node (`in_memory` in `collection!`), as an upgrade from 0.1.0 requires",
            ),
            Self::Machine { ours, theirs } => write!(
                f,
                "this node's state machine has signature {}, but the group's has {}; run the \
                 same state machine on all nodes, or use a different group key",
                ours.short(),
                theirs.short()
            ),
            Self::TooOld { knows, uses } => write!(
                f,
                "the group uses rules release {uses}, but this version of Smalti only supports \
                 up to {knows}; upgrade this node"
            ),
            Self::PeerTooOld { knows, uses } => write!(
                f,
                "the group uses rules release {uses}, but the other node only supports up to \
                 {knows}; upgrade that node"
            ),
            Self::Tickets { ours } => write!(
                f,
                "{}, unlike the other node or the stored group; a group's requirement is fixed \
                 at its creation, so use require_ticket on all of its nodes or on none",
                if *ours {
                    "this node requires tickets"
                } else {
                    "this node requires no tickets"
                }
            ),
        }
    }
}
