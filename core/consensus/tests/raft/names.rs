//! Short names for members, incarnations and generations.

use std::collections::BTreeMap;

use smalti_consensus::entries::Configuration;
use smalti_consensus::ids::{Generation, Member, Position};
use smalti_consensus::testing::node_of;

/// The names that have been assigned so far.
#[derive(Default)]
pub(crate) struct Names {
    /// The incarnations of each node, in the order in which they started.
    incarnations: BTreeMap<usize, Vec<Member>>,
    generations: Vec<Generation>,
}

/// Returns the name of a node. Node 0 is `n1`.
pub(crate) fn name(node: usize) -> String {
    format!("n{}", node + 1)
}

impl Names {
    /// Registers an incarnation.
    pub(crate) fn register(&mut self, member: Member) {
        let incarnations = self.incarnations.entry(node_of(&member.peer)).or_default();
        if !incarnations.contains(&member) {
            incarnations.push(member);
        }
    }

    /// Returns `n1` for the first incarnation of a node, `n1'` for the second, and so on.
    pub(crate) fn member(&self, member: &Member) -> String {
        let node = node_of(&member.peer);
        let incarnations = self.incarnations.get(&node).map_or(&[][..], Vec::as_slice);
        let incarnation = incarnations
            .iter()
            .position(|incarnation| incarnation == member);
        incarnation.map_or_else(
            || format!("{}?", name(node)),
            |incarnation| name(node) + &"'".repeat(incarnation),
        )
    }

    /// Returns the names of `members`, in order.
    pub(crate) fn members<'a>(&self, members: impl IntoIterator<Item = &'a Member>) -> String {
        let names: Vec<_> = members.into_iter().map(|it| self.member(it)).collect();
        names.join(" ")
    }

    /// Returns the voters, as `n1 n2 n3 => n1 n2 n4` if the configuration is joint.
    pub(crate) fn voters(&self, configuration: &Configuration) -> String {
        let old = self.members(configuration.old_voters());
        if configuration.is_joint() {
            format!("{old} => {}", self.members(configuration.new_voters()))
        } else {
            old
        }
    }

    /// Returns `X` for the first generation seen, `Y` for the second, and so on.
    pub(crate) fn generation(&mut self, generation: Option<&Generation>) -> String {
        let Some(generation) = generation else {
            return "-".to_owned();
        };
        let at = self.generations.iter().position(|it| it == generation);
        let at = at.unwrap_or_else(|| {
            self.generations.push(*generation);
            self.generations.len() - 1
        });
        ["X", "Y", "Z", "W", "V", "U"]
            .get(at)
            .map_or_else(|| format!("X{at}"), |name| (*name).to_owned())
    }
}

/// Formats a position as index and term, such as `4@2`.
pub(crate) fn position(position: Position) -> String {
    format!("{}@{}", position.index, position.term)
}
