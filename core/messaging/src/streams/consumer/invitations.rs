//! Answers the [invitations](super::super::interest) of new producers.

use smalti_base::id::PeerId;
use smalti_base::mutant;

use super::super::{ProducerInstance, is_closing};
use super::{AttemptId, ConsumerMachine, Output, ProducerLink};

/// An invitation that the consumer has neither followed nor declined yet.
#[derive(Debug)]
pub(super) struct PendingInvitation {
    pub(super) instance: ProducerInstance,
    /// Whether an attempt to subscribe has started since the invitation.
    pub(super) is_attempted: bool,
    /// The subscription to an earlier run that is being drained for this invitation.
    pub(super) drained: Option<AttemptId>,
}

impl ConsumerMachine {
    /// Ends the backoffs that were caused by the previous run of an inviting producer.
    pub(super) fn follow_invitations(&mut self) {
        let unattempted = self.invitations.iter().filter(|(_, it)| !it.is_attempted);
        for peer in Vec::from_iter(unattempted.map(|(peer, _)| *peer)) {
            if let Some(producer) = self.producers.get_mut(&peer)
                && matches!(producer.link, Some(ProducerLink::BackingOff { .. }))
            {
                producer.failures = 0;
                self.set_link(peer, Some(ProducerLink::Standby));
            }
        }
    }

    /// Answers the invitations whose outcome is known, and drains the subscriptions that delay the
    /// others.
    pub(super) fn answer_invitations(&mut self) {
        let invitations = self.invitations.iter();
        let decided = invitations.filter(|(peer, invitation)| self.is_decided(peer, invitation));
        for peer in Vec::from_iter(decided.map(|(peer, _)| *peer)) {
            self.invitations.remove(&peer);
            self.outputs.push_back(Output::Answer(peer));
        }
        // Liveness: the end of the earlier run follows its last messages, so the new producer would
        // otherwise wait for the application, and finally skip this consumer.
        for (peer, invitation) in &mut self.invitations {
            let link = self.producers.get(peer).and_then(|it| it.link.as_ref());
            if let Some(&ProducerLink::Subscribed { attempt, .. }) = link
                && invitation.drained.replace(attempt) != Some(attempt)
                && !mutant!(EarlierRunNotDrained)
            {
                self.outputs.push_back(Output::Drain(attempt));
            }
        }
    }

    fn is_decided(&self, peer: &PeerId, invitation: &PendingInvitation) -> bool {
        match self.producers.get(peer).and_then(|it| it.link.as_ref()) {
            None | Some(ProducerLink::Waiting(_) | ProducerLink::Leaving { .. }) => true,
            Some(ProducerLink::Standby) => !self.is_leaving(peer),
            Some(ProducerLink::Connecting(_)) => false,
            // The subscription may belong to the previous run, which is still closing.
            Some(ProducerLink::Subscribed { .. }) => {
                let position = self.positions.get(peer);
                position.is_some_and(|(position, _)| position.instance == invitation.instance)
            }
            Some(ProducerLink::BackingOff { refusal, .. }) => {
                refusal.as_ref().is_some_and(|it| !is_closing(it))
            }
        }
    }
}
