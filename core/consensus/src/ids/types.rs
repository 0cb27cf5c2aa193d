//! Basic identifiers and counters.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use smalti_base::error::{Error, invalid_input};
use smalti_base::id::{Digest, Incarnation, PeerId};
use smalti_base::time::WallTime;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl $name {
            /// The value that precedes the first valid one.
            pub const ZERO: Self = Self(0);

            /// Returns the next value, saturating at `u64::MAX`.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0.saturating_add(1))
            }

            /// Returns the previous value, saturating at [`ZERO`](Self::ZERO).
            #[must_use]
            pub const fn previous(self) -> Self {
                Self(self.0.saturating_sub(1))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number! {
    /// A Raft term. Each term has at most one leader, and the creator of a group leads term 1.
    Term
}
/// The maximum valid term. No group reaches it, so messages with higher terms are ignored.
pub(crate) const TERM_MAX: Term = Term(u64::MAX / 2);

number! {
    /// The index of an entry in a group's log. The genesis entry has index 1.
    Index
}
number! {
    /// The sequence number of a command in its session, starting at 1.
    Sequence
}

/// The term and index of a log entry.
///
/// Positions are ordered by term and then by index, which is how elections compare logs (Ongaro and
/// Ousterhout 2014, section 5.4.1). The string form is `INDEX@TERM`.
///
/// # Examples
///
/// ```
/// # mod smalti { pub mod groups { pub use smalti_consensus::ids::{Position as Cursor, *}; } }
/// use smalti::groups::{Cursor, Index, Term};
///
/// let cursor: Cursor = "17@4".parse().unwrap();
/// assert_eq!((cursor.index, cursor.term), (Index(17), Term(4)));
/// assert!(cursor > "90@3".parse().unwrap());
/// ```
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Position {
    /// The term of the entry.
    pub term: Term,
    /// The index of the entry.
    pub index: Index,
}

impl Position {
    /// The position before the first entry.
    pub const ZERO: Self = Self {
        term: Term::ZERO,
        index: Index::ZERO,
    };
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}

/// Parses a position in the form `INDEX@TERM`.
impl FromStr for Position {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parsed = text.split_once('@').and_then(|(index, term)| {
            Some(Self {
                term: Term(term.parse().ok()?),
                index: Index(index.parse().ok()?),
            })
        });
        parsed
            .ok_or_else(|| invalid_input("invalid log position; expected INDEX@TERM, such as 17@4"))
    }
}

/// The id of one history of a group, which starts when the group is created or recovered.
///
/// The id is a digest of the event that started the generation. It includes 32 random bytes, so the
/// logs of two generations are never mistaken for each other. The last 8 bytes are the *origin*,
/// which a recovery copies from the previous generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Generation(pub Digest);

/// Identifies a created generation together with all generations that were recovered from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Origin([u8; ORIGIN_LEN]);

const ORIGIN_LEN: usize = 8;

impl Generation {
    /// Returns whether both generations descend from the same creation of the group. Otherwise, the
    /// group was created again, and neither generation continues the state of the other.
    #[must_use]
    pub fn shares_origin(self, other: Self) -> bool {
        self.origin() == other.origin()
    }

    pub(crate) fn origin(self) -> Origin {
        let bytes = self.0.as_bytes().last_chunk();
        Origin(*bytes.expect("a digest is longer than an origin"))
    }

    /// Returns this id with its origin replaced.
    pub(crate) fn with_origin(self, origin: Origin) -> Self {
        let mut bytes = *self.0.as_bytes();
        let start = bytes.len() - ORIGIN_LEN;
        bytes[start..].copy_from_slice(&origin.0);
        Self(Digest::from_bytes(bytes))
    }
}

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.short())
    }
}

/// One incarnation of a peer, which is the unit that votes and acknowledges entries. A peer that
/// has lost its votes and log is a different member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Member {
    /// The peer.
    pub peer: PeerId,
    /// The peer's incarnation. An in-memory member generates a new one at each start, and a durable
    /// member stores it with its vote.
    pub incarnation: Incarnation,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:?}", self.peer.short(), self.incarnation)
    }
}

/// One run of a member, from one start to the next. A durable member retains its identity across
/// runs.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Run {
    /// The number of times that the member's store has been opened. Always 0 in memory.
    pub boot: u64,
    /// A random id that is generated at startup and persisted. If two runs have the same boot
    /// number but different ids, the store was rolled back to a copy that predates both runs.
    pub id: u64,
}

impl Run {
    /// Returns whether this run proves that the member's store was rolled back. The caller must
    /// know that this run started after `other`.
    #[must_use]
    pub const fn is_rolled_back_from(self, other: Self) -> bool {
        self.boot < other.boot || (self.boot == other.boot && self.id != other.id)
    }
}

/// The number of run ids that a member retains, including the current one.
const RUNS: usize = 8;

/// The ids of the most recent runs of a member's store, the current one first. Unused slots are 0.
///
/// A boot number that decreases reveals a rollback, but further restarts raise the number again and
/// hide it. The ids still reveal the rollback. If another member has seen a recent run that is
/// missing from this list, the store was rolled back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Runs(pub(crate) [u64; RUNS]);

// A derived implementation would hash the array's memory, and simulation traces would then depend
// on the byte order of the machine.
impl std::hash::Hash for Runs {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        for id in self.0 {
            state.write_u64(id);
        }
    }
}

impl Runs {
    /// The empty list.
    pub const NONE: Self = Self([0; RUNS]);

    /// Returns the list with the run `id` added as the current run.
    #[must_use]
    pub fn then(mut self, id: u64) -> Self {
        self.0.rotate_right(1);
        self.0[0] = id;
        self
    }

    /// Returns whether the store was rolled back to before the run `other`. `boot` is the number of
    /// the store's current run. Returns `false` if `other` is too old to tell.
    #[must_use]
    pub fn lack(&self, boot: u64, other: Run) -> bool {
        let Some(since) = boot.checked_sub(other.boot) else {
            return true;
        };
        let since = usize::try_from(since).unwrap_or(usize::MAX);
        self.0.get(since).is_some_and(|id| *id != other.id)
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:08x}", self.boot, self.id >> 32)
    }
}

/// A point in the history of a group, consisting of a generation and a log index.
///
/// Indexes are only comparable within one generation.
///
/// # Examples
///
/// ```
/// # mod smalti { pub mod groups { pub use smalti_consensus::ids::*; } }
/// use smalti::groups::Version;
///
/// /// Returns whether a replica at `current` is known to include the write at `written`.
/// fn includes(current: Version, written: Version) -> bool {
///     current.generation == written.generation && current.index >= written.index
/// }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Version {
    /// The generation.
    pub generation: Generation,
    /// The log index within the generation.
    pub index: Index,
}

/// Formats the version as `generation/index`.
impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.generation, self.index)
    }
}

/// The time at which the leader has appended an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LogTime {
    /// The leader's wall-clock time.
    pub wall: WallTime,
    /// The group's monotonic clock in microseconds. Each leader continues from the last value in
    /// its log.
    pub elapsed: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_ids_detect_a_rollback() {
        // The store's runs have the ids 101 to 112.
        let runs = (101..=112).fold(Runs::NONE, Runs::then);
        let lacks = |boot, id| runs.lack(12, Run { boot, id });
        for boot in 5..=12 {
            assert!(!lacks(boot, 100 + boot), "{boot}");
            assert!(lacks(boot, 1), "{boot}");
        }
        assert!(lacks(13, 113), "a future run");
        assert!(!lacks(4, 104) && !lacks(4, 1), "too old to tell");
    }
}
