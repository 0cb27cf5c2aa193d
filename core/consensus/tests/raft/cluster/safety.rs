//! What the ledger is told of a script: it holds what must be so whatever the script expects.

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_consensus::group::GroupMachine;
use smalti_consensus::testing::{Floor, Image, List, Seen};
use smalti_consensus::{Envelope, Event, Member, Outcome, StorageClass, Version};

use super::Cluster;
use crate::names::{self, peer};

/// The answers of one step to its applications.
#[derive(Default)]
pub(super) struct Answers {
    pub(super) ended: Vec<(Bytes, Outcome)>,
    pub(super) ready: Vec<(Version, Floor)>,
}

impl Cluster {
    /// What is durable at a peer; `None` where nothing is kept.
    fn disk_of(&self, peer: &PeerId) -> Option<&Image> {
        let node = self.nodes.get(&names::node(peer))?;
        let is_durable = self.config.storage == StorageClass::Durable;
        is_durable.then_some(&node.image)
    }

    /// A member sends a message.
    pub(super) fn says(&mut self, id: u8, to: PeerId, envelope: &Envelope) {
        let Some(node) = self.nodes.get(&id) else {
            return;
        };
        let is_durable = self.config.storage == StorageClass::Durable;
        let disk = is_durable.then_some(&node.image);
        let run = node.starts as u32;
        self.ledger.says((peer(id), run), to, envelope, disk);
    }

    /// A member tells of something.
    pub(super) fn tells(&mut self, id: u8, event: &Event) {
        match event {
            Event::Discarded(given_up) => {
                // One that only reads goes wherever writers are.
                let reads = self.nodes.get(&id).is_some_and(|it| it.proves_nothing);
                self.ledger.discarded(given_up, reads);
            }
            Event::Recovered(recovery) => {
                self.ledger.recovered(recovery);
                if recovery.is_proved {
                    self.ledger.is_over(recovery.parent.generation);
                }
            }
            _ => {}
        }
    }

    /// A member has made a step.
    pub(super) fn look_at(&mut self, id: u8, raft: &GroupMachine<List>, answers: &Answers) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let mut seen = std::mem::take(&mut node.seen);
        let mut ledger = std::mem::take(&mut self.ledger);
        ledger.meets(&raft.status(), &mut seen);
        ledger.step(raft, &mut seen, |peer| self.disk_of(peer));
        for (command, outcome) in &answers.ended {
            ledger.ended(&seen, command, outcome);
        }
        for (version, floor) in &answers.ready {
            ledger.read(raft, &mut seen, version, floor);
        }
        self.ledger = ledger;
        if let Some(node) = self.nodes.get_mut(&id) {
            node.seen = seen;
        }
    }

    /// The disk of a node is rolled back.
    pub(super) fn forgets(&mut self, id: u8) {
        let state = self.nodes.get(&id).and_then(|node| node.image.hard_state());
        if let Some(incarnation) = state.map(|state| state.incarnation) {
            let peer = peer(id);
            self.ledger.forgets(Member { peer, incarnation });
        }
    }

    /// Nothing has been seen of a node that starts.
    pub(super) fn starts(&mut self, id: u8) {
        if let Some(node) = self.nodes.get_mut(&id) {
            let seen = Seen::new(node.starts as u32);
            node.seen = if node.proves_nothing {
                seen.reading_only()
            } else {
                seen
            };
        }
    }
}
