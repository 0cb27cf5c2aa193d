//! Checks that a member sends only durable promises, and votes at most once per term.

use smalti_base::id::PeerId;

use super::image::Image;
use super::ledger::Ledger;
use crate::ids::{Member, Term};
use crate::messages::{AppendOutcome, Envelope, Message, Vote};
use crate::storage::Manifest;

impl Ledger {
    /// Checks a message that a member sends in the given run of its node. `disk` is the node's
    /// durable state, or `None` if the node uses volatile storage.
    pub(super) fn check_message(
        &mut self,
        from: PeerId,
        run: u32,
        to: PeerId,
        envelope: &Envelope,
        disk: Option<&Image>,
    ) {
        let me = Member {
            peer: from,
            incarnation: envelope.from,
        };
        let hard_state = disk.and_then(Image::hard_state);
        match &envelope.message {
            Message::Manifest(Some(manifest)) => self.snapshot(manifest),
            Message::RequestVote(request) => {
                // A candidate votes for itself, and requests votes only after that vote is durable.
                self.record_vote(envelope, request.term, me, me, run);
                assert!(
                    disk.is_none() || hard_state.is_some_and(|state| state.term >= request.term),
                    "{me} requests votes for term {}, which is not durable",
                    request.term
                );
            }
            Message::Vote(Vote {
                term,
                pre: false,
                is_granted: true,
                ..
            }) => {
                let Some(incarnation) = envelope.to else {
                    panic!("{me} sends a vote without a candidate: {envelope:?}");
                };
                let peer = to;
                let candidate = Member { peer, incarnation };
                self.record_vote(envelope, *term, me, candidate, run);
                let is_durable = hard_state.is_some_and(|state| {
                    state.term > *term || state.term == *term && state.vote == Some(candidate)
                });
                assert!(
                    disk.is_none() || is_durable,
                    "{me} sends a vote for term {term} that is not durable"
                );
            }
            Message::AppendReply(reply) => {
                if let AppendOutcome::Matched(index) = reply.outcome
                    && let Some(disk) = disk
                {
                    let is_later = hard_state.is_some_and(|state| state.term > reply.term);
                    assert!(
                        disk.last() >= index || is_later,
                        "{me} acknowledges {index}, but the log on its disk ends at {}",
                        disk.last()
                    );
                }
            }
            _ => {}
        }
    }

    fn record_vote(
        &mut self,
        envelope: &Envelope,
        term: Term,
        voter: Member,
        candidate: Member,
        run: u32,
    ) {
        let Some(generation) = envelope.generation else {
            panic!("{voter} votes without belonging to a generation: {envelope:?}");
        };
        if !self.was_rolled_back(&voter) {
            self.agreed(generation).votes(term, voter, candidate, run);
        }
    }

    /// Checks a snapshot that a member writes or offers.
    pub(super) fn snapshot(&mut self, manifest: &Manifest) {
        if self.expected.is_canonical {
            self.agreed(manifest.generation).snapshot(manifest);
        }
    }
}
