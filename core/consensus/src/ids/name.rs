//! Node names, which identify a restarted node that has a new key, and zone names.

use serde::{Deserialize, Serialize};
use smalti_base::id::Digest;
use smalti_base::time::{Duration, Instant};

use super::Member;

/// The digest of a node's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeName(pub Digest);

impl NodeName {
    /// Returns the digest of `name`.
    #[must_use]
    pub fn of(name: &str) -> Self {
        Self(Digest::of("smalti node name", &[name.as_bytes()]))
    }
}

/// A voter, as another member reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ReportedVoter {
    /// The voter.
    pub member: Member,
    /// The voter's name, if the addressee is not a voter and may never meet it.
    pub name: Option<ReportedName>,
}

/// A voter's name, as another member reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ReportedName {
    /// The name of the voter's node.
    pub name: NodeName,
    /// The time since the voter's node started.
    pub uptime: Duration,
    /// The time since the voter was last certainly alive.
    pub silence: Duration,
}

/// The digest of the name of a failure domain, such as an availability zone or a rack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Zone(Digest);

impl Zone {
    /// Returns the digest of `name`.
    #[must_use]
    pub fn of(name: &str) -> Self {
        Self(Digest::of("smalti zone", &[name.as_bytes()]))
    }
}

/// The name of the local node.
#[derive(Clone, Copy, Debug)]
pub struct LocalName {
    /// The name.
    pub name: NodeName,
    /// The time at which the node started, which may be long before it joined the group.
    pub since: Instant,
}

/// The maximum number of shared names in the replicated state.
const SHARED_MAX: usize = 64;

/// The names that two members have held at the same time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SharedNames(Vec<NodeName>);

impl SharedNames {
    /// Returns whether `name` may have been shared. Once the list is full, this is true for every
    /// name.
    pub(crate) fn contains(&self, name: &NodeName) -> bool {
        self.0.len() >= SHARED_MAX || self.0.contains(name)
    }

    pub(crate) fn insert(&mut self, name: NodeName) {
        if !self.contains(&name) {
            self.0.push(name);
        }
    }

    /// Returns whether a list from another member is within the size limit.
    pub(crate) const fn is_valid(&self) -> bool {
        self.0.len() <= SHARED_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_list_contains_every_name() {
        let mut shared = SharedNames::default();
        for number in 0..2 * SHARED_MAX {
            let name = NodeName::of(&number.to_string());
            assert_eq!(shared.contains(&name), number >= SHARED_MAX);
            shared.insert(name);
            assert!(shared.contains(&name) && shared.is_valid());
        }
    }
}
