//! Nodes that have left for good: who still misses them, and what they answer.

use std::collections::{BTreeMap, BTreeSet};

use rand_chacha::ChaCha8Rng;
use smalti_base::id::Incarnation;
use smalti_consensus::Envelope;
use smalti_consensus::group::{Former, Reply};
use smalti_sim::NodeIndex;

use super::driven::Driven;
use super::peers;

/// What nodes that have left go on saying, and who asks them.
pub(super) struct Formers {
    answering: BTreeMap<NodeIndex, Former>,
    /// The nodes that each node has missed since its group lost its quorum.
    missed: Vec<BTreeSet<NodeIndex>>,
    rng: ChaCha8Rng,
}

impl Formers {
    pub(super) fn new(nodes: u32, rng: ChaCha8Rng) -> Self {
        Self {
            answering: BTreeMap::new(),
            missed: vec![BTreeSet::new(); nodes as usize],
            rng,
        }
    }

    /// A node has made a step.
    pub(super) fn look(&mut self, node: NodeIndex, machine: &Driven, has_left: bool) {
        let missed = &mut self.missed[node.0 as usize];
        missed.clear();
        if !has_left {
            missed.extend(machine.status().sought.iter().map(peers::node));
        } else if !self.answering.contains_key(&node) {
            let former = machine.former(Incarnation::from_rng(&mut self.rng));
            self.answering.extend(former.map(|former| (node, former)));
        }
    }

    /// The node has crashed, and answers no more.
    pub(super) fn forget(&mut self, node: NodeIndex) {
        self.answering.remove(&node);
        self.missed[node.0 as usize].clear();
    }

    /// Whether a node has left that can still say so.
    pub(super) fn answers(&self, node: NodeIndex) -> bool {
        self.answering.contains_key(&node)
    }

    /// Whether a member asks for a bond with a node that has left.
    pub(super) fn are_sought(&self, by: NodeIndex, node: NodeIndex) -> bool {
        self.answers(node) && self.missed[by.0 as usize].contains(&node)
    }

    /// What a node says to a message that has left; `None` where it has not.
    pub(super) fn hear(&self, node: NodeIndex, envelope: &Envelope) -> Option<Reply> {
        self.answering
            .get(&node)
            .map(|former| former.hear(envelope))
    }
}
