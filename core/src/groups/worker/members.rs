//! What members tell each other past consensus: the type of their commands, and what they hold.

use smalti_base::id::{Digest, PeerId};
use smalti_consensus::{CommandSchema, Envelope, Index, LeadershipPreference, Message};

use super::Worker;
use crate::groups::agreement::Verdict;
use crate::groups::commands::News;
use crate::groups::error::Stopped;
use crate::groups::event::GroupEvent;
use crate::witness::{Held, Witness};

/// A simulator is told of the state each time that so many more entries were applied.
const WITNESSED_EVERY: u64 = 8;
/// ... or one for each so many bytes of it, where that is more.
const WITNESSED_LEN: u64 = 64;

impl Worker {
    /// Tells a member of what type commands are: ours, where this node may vote, and those of the voters.
    pub(super) fn describe_commands(&mut self, peer: PeerId) {
        let preference = self.parts.machine.state().leadership_preference();
        if self.parts.may_write
            && preference != LeadershipPreference::Observer
            && let Some((schema, filled)) = self.parts.writer.description()
        {
            let described = CommandSchema {
                of: self.parts.machine.status().me,
                run: self.parts.machine.run(),
                schema,
                filled: filled.to_vec(),
            };
            self.tell_member(peer, Message::Schema(Box::new(described)));
        }
        for other in self.members.others() {
            self.tell_member(peer, other);
        }
    }

    fn tell_member(&mut self, peer: PeerId, message: Message) {
        let envelope = self.parts.machine.envelope(message);
        self.send(peer, &envelope);
    }

    /// Takes in what is not for the machine; `false` where it is.
    pub(super) fn hear_of_member(&mut self, peer: PeerId, envelope: &Envelope) -> bool {
        match &envelope.message {
            // A reader does not vote, and what it says of others is not to be relied on.
            Message::Schema(_) if self.readers.contains(&peer) => {}
            Message::Schema(described) => {
                let News {
                    is_first,
                    is_for_others,
                } = self.members.heard(peer, described, &self.parts.writer);
                if is_first {
                    self.describe_commands(peer);
                }
                if is_for_others {
                    for other in self.bonded.clone() {
                        if other != peer {
                            self.tell_member(other, envelope.message.clone());
                        }
                    }
                }
            }
            Message::Holds { index, digest } => {
                let generation = self.parts.machine.status().generation;
                let held = (*index, *digest);
                let theirs = envelope.generation;
                self.agreement.hear(generation, theirs, peer, held);
                self.judge();
            }
            _ => return false,
        }
        true
    }

    /// Tells the others which states were digested, and compares them with theirs.
    pub(super) fn compare(&mut self) {
        let digested = self.parts.machine.state().digested().take();
        if digested.is_empty() {
            return;
        }
        for held in digested {
            let generation = self.parts.machine.status().generation;
            self.agreement.hold(generation, held);
            let (index, digest) = held;
            let envelope = self
                .parts
                .machine
                .envelope(Message::Holds { index, digest });
            for peer in self.bonded.clone() {
                self.send(peer, &envelope);
            }
        }
        self.judge();
    }

    /// Tells a simulator what this member holds, at every few entries: seldom where that is much.
    pub(super) fn bear_witness(&mut self, witness: Witness) {
        let Some(version) = self.version() else {
            return;
        };
        if version.index < self.witness_at {
            return;
        }
        let description = self.parts.writer.description();
        let schema = description.map(|(schema, _)| schema).unwrap_or_default();
        if let Some((state, len)) = self.parts.machine.state().digest() {
            // Powers of two, so that members tell of the same entries though one has told of more.
            let every = (len as u64 / WITNESSED_LEN).next_power_of_two();
            let every = every.max(WITNESSED_EVERY);
            self.witness_at = Index((version.index.0 / every + 1) * every);
            witness(Held {
                group: self.parts.group,
                version,
                commands: Digest::of("commands of a member", &[&schema]),
                state,
            });
        }
    }

    fn judge(&mut self) {
        let status = self.parts.machine.status();
        let voters: Vec<PeerId> = status
            .configuration
            .voters
            .iter()
            .map(|it| it.peer)
            .collect();
        match self.agreement.judge(status.me.peer, &voters) {
            Some(Verdict::IsWrong(index)) => {
                self.stopped.get_or_insert(Stopped::Diverged(index));
            }
            Some(Verdict::Differs(index, peer)) => {
                tracing::error!(
                    group = %self.parts.group.short(),
                    peer = %peer.short(),
                    %index,
                    "a member holds something else than this node does after the same entries"
                );
                self.notice(GroupEvent::Diverged(peer, index));
            }
            None => {}
        }
    }
}
