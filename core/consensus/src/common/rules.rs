//! What must be the same for all members: what is in the log, and what is compared when two of them meet.

use std::fmt;

use serde::{Deserialize, Serialize};
use smalti_base::id::UniqueId;

use super::config::{Config, StorageClass};

/// What applying an entry depends on, beside the entries before it. Part of the log, so that members with other settings apply it
/// alike: the first entry has it, and a leader with other settings appends its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Rules {
    /// The release of these rules, and of the kinds of entries. A leader raises it once all members know the next one.
    pub release: u16,
    /// Names the state machine: what commands mean and what they do.
    pub machine: UniqueId,
    /// See [`Config::sessions_max`].
    pub sessions_max: u32,
    /// See [`Config::session_bytes_max`].
    pub session_bytes_max: u32,
    /// See [`Config::snapshot_interval`].
    pub snapshot_interval: u64,
    /// See [`Config::snapshot_bytes`].
    pub snapshot_bytes: u64,
}

/// The latest release of the rules that this version of the library knows. Raised with each change of what applying an entry does,
/// and with each new kind of entry; the former rules stay for logs that have not come to the new ones.
pub const RULES_RELEASE: u16 = 3;

impl Rules {
    /// Why a node with this state machine, which knows the rules up to release `knows`, cannot go by them.
    #[must_use]
    pub fn difference(&self, machine: UniqueId, knows: u16) -> Option<Difference> {
        difference((machine, knows), (self.machine, self.release))
    }

    /// The rules that a member with this configuration wants.
    #[must_use]
    pub const fn new(release: u16, machine: UniqueId, config: &Config) -> Self {
        Self {
            release,
            machine,
            sessions_max: config.sessions_max,
            session_bytes_max: config.session_bytes_max,
            snapshot_interval: config.snapshot_interval,
            snapshot_bytes: config.snapshot_bytes,
        }
    }
}

/// Why a node with this state machine, which knows the rules up to a release, cannot go by those of another machine and release.
fn difference(
    (ours, knows): (UniqueId, u16),
    (theirs, uses): (UniqueId, u16),
) -> Option<Difference> {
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

/// What a member says of its options that the others must share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    /// Where promises are kept.
    pub storage: StorageClass,
    /// Names the state machine.
    pub machine: UniqueId,
    /// The latest [release](Rules::release) of the rules that the member knows.
    pub knows: u16,
    /// The release that is in force in its generation; 0 where it belongs to none.
    pub uses: u16,
}

/// Why two nodes cannot be members of one group: an option that differs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Difference {
    /// Where the group is kept.
    Storage {
        /// This node's.
        ours: StorageClass,
        /// The other's.
        theirs: StorageClass,
    },
    /// The state machines have different signatures.
    Machine {
        /// This node's.
        ours: UniqueId,
        /// The other's, or that of the group's log.
        theirs: UniqueId,
    },
    /// This node's version of Smalti is too old for the group.
    TooOld {
        /// The latest release of the rules that it knows.
        knows: u16,
        /// The release that the group uses.
        uses: u16,
    },
    /// The other node's version of Smalti is too old for the group.
    PeerTooOld {
        /// The latest release of the rules that it knows.
        knows: u16,
        /// The release that the group uses.
        uses: u16,
    },
}

impl Default for Terms {
    fn default() -> Self {
        Self {
            storage: StorageClass::default(),
            machine: Rules::default().machine,
            knows: RULES_RELEASE,
            uses: 0,
        }
    }
}

impl Terms {
    /// The first difference that keeps two nodes from being in one generation, whatever they belong to now.
    #[must_use]
    pub fn difference(&self, theirs: &Self) -> Option<Difference> {
        if self.storage != theirs.storage {
            let (ours, theirs) = (self.storage, theirs.storage);
            return Some(Difference::Storage { ours, theirs });
        }
        difference((self.machine, self.knows), (theirs.machine, theirs.uses)).or_else(|| {
            let (knows, uses) = (theirs.knows, self.uses);
            (uses > knows).then_some(Difference::PeerTooOld { knows, uses })
        })
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = |storage: &StorageClass| match storage {
            StorageClass::Volatile => "in memory",
            StorageClass::Durable => "on disk",
        };
        match self {
            Self::Storage { ours, theirs } => write!(
                f,
                "this node keeps the group {}, the other one {}; give both the same storage",
                place(ours),
                place(theirs)
            ),
            Self::Machine { ours, theirs } => write!(
                f,
                "this node's state machine has signature {}, the group's {}; run the same one on all nodes, or give the new one \
                 another key",
                ours.short(),
                theirs.short()
            ),
            Self::TooOld { knows, uses } => write!(
                f,
                "the group uses rules of release {uses}, and this version of Smalti knows {knows} at most; upgrade this node"
            ),
            Self::PeerTooOld { knows, uses } => write!(
                f,
                "the group uses rules of release {uses}, and the other node's version of Smalti knows {knows} at most; upgrade it"
            ),
        }
    }
}
