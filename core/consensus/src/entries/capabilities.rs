//! The releases of the rules that the members of a group know.

use smalti_base::id::UniqueId;

use super::entry::{Entry, Payload};
use super::rules::{Difference, Rules};

/// The state machine and the rules that a node supports.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Capabilities {
    /// The signature of the node's state machine.
    pub(crate) machine: UniqueId,
    /// The latest release of the rules that the node supports.
    pub(crate) supported_release: u16,
    /// Whether the node validates the tickets of the other members.
    pub(crate) requires_tickets: bool,
}

impl Capabilities {
    /// Returns why the node cannot apply `entry`, if the entry specifies incompatible rules.
    pub(crate) fn difference_from(self, entry: &Entry) -> Option<Difference> {
        let rules = match &entry.payload {
            Payload::Genesis(genesis) => &genesis.rules,
            Payload::Rules(rules) => rules,
            _ => return None,
        };
        self.difference(rules)
    }

    /// Returns why the node cannot follow `rules`.
    pub(crate) fn difference(self, rules: &Rules) -> Option<Difference> {
        let ours = self.requires_tickets;
        if ours != rules.requires_tickets {
            return Some(Difference::Tickets { ours });
        }
        rules.difference(self.machine, self.supported_release)
    }
}
