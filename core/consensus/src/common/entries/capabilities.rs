//! The releases of the rules that the members of a group know.

use smalti_base::id::UniqueId;

use super::entry::{Entry, Payload};
use super::rules::Difference;

/// The state machine and the rules that a node supports.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Capabilities {
    /// The signature of the node's state machine.
    pub(crate) machine: UniqueId,
    /// The latest release of the rules that the node supports.
    pub(crate) supported_release: u16,
}

impl Capabilities {
    /// Returns why the node cannot apply `entry`, if the entry specifies incompatible rules.
    pub(crate) fn difference_from(self, entry: &Entry) -> Option<Difference> {
        let rules = match &entry.payload {
            Payload::Genesis(genesis) => &genesis.rules,
            Payload::Rules(rules) => rules,
            _ => return None,
        };
        rules.difference(self.machine, self.supported_release)
    }
}
