//! Tracks whether every ordinary consumer has received every message, which `close` reports.

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::id::PeerId;
use smalti_base::mutant;

use super::ConsumerNumber;
use super::producer::CONSUMERS_MAX;

/// A consumer that may have missed messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a consumer on node {} may have missed messages, because {cause}", peer.short())]
pub struct Loss {
    /// The consumer's node.
    pub peer: PeerId,
    /// The reason for the loss.
    pub cause: LossCause,
}

/// The reason why a consumer may have missed messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LossCause {
    /// The subscription has ended without the consumer's acknowledgement.
    #[error("its connection was lost")]
    ConnectionLost,
    /// The [rule for slow consumers](super::slow_consumers) has evicted the consumer.
    #[error("it was disconnected as too slow")]
    TooSlow,
    /// The consumer had stopped while the producer was draining.
    #[error("it had stopped reading")]
    Stopped,
    /// The consumer's node no longer satisfies the producer's predicates or validators.
    #[error("the producer no longer accepts that node")]
    Rejected,
    /// The history has removed messages before the consumer has read them.
    #[error("it fell behind the history")]
    HistoryExceeded,
    /// The node has not answered its [invitation](super::interest).
    #[error("it did not subscribe in time")]
    Unanswered,
    /// The time for draining has expired.
    #[error("the producer was dropped or shut down before the consumer had read them")]
    DrainExpired,
}

/// The position at which a subscription starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubscriptionStart {
    /// The first message of the producer's run, or a state that covers all messages so far.
    Beginning,
    /// The position that the consumer had reached in this run.
    Resumed,
    /// Any other position.
    Later,
}

/// Identifies a consumer across its subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ConsumerKey {
    pub(super) peer: PeerId,
    pub(super) number: ConsumerNumber,
}

/// The certain loss of one run of a producer, and those that can still be repaired.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct Losses {
    first: Option<Loss>,
    /// The consumers that miss nothing if they resume at their position.
    interrupted: BTreeMap<ConsumerKey, LossCause>,
    /// The nodes that miss nothing if they subscribe before the first message.
    unanswered: BTreeSet<PeerId>,
}

impl Losses {
    /// Records a loss that cannot be repaired.
    pub(super) fn record(&mut self, loss: Loss) {
        self.first.get_or_insert(loss);
        self.interrupted.clear();
        self.unanswered.clear();
    }

    /// Records that a subscription has ended although its consumer has not unsubscribed.
    ///
    /// Safety: the consumer can detect the gap only if it subscribes again, so `close` may be the
    /// only report of the loss.
    pub(super) fn interrupt(&mut self, consumer: ConsumerKey, cause: LossCause) {
        if self.interrupted.len() >= CONSUMERS_MAX {
            let peer = consumer.peer;
            self.record(Loss { peer, cause });
        } else if self.first.is_none() && !mutant!(LostConsumerIgnored) {
            self.interrupted.insert(consumer, cause);
        }
    }

    pub(super) fn record_unanswered(&mut self, peer: PeerId) {
        self.unanswered.insert(peer);
    }

    /// Records the start of an ordinary subscription.
    pub(super) fn start(&mut self, consumer: ConsumerKey, start: SubscriptionStart) {
        let peer = consumer.peer;
        if start == SubscriptionStart::Beginning {
            self.unanswered.remove(&peer);
        }
        if let Some(cause) = self.interrupted.remove(&consumer)
            && start == SubscriptionStart::Later
        {
            self.record(Loss { peer, cause });
        }
    }

    /// Returns a loss that has not been repaired, if there is one.
    pub(super) fn any(&self) -> Option<Loss> {
        let interrupted = self.interrupted.iter().map(|(consumer, &cause)| Loss {
            peer: consumer.peer,
            cause,
        });
        let unanswered = self.unanswered.iter().map(|&peer| Loss {
            peer,
            cause: LossCause::Unanswered,
        });
        self.first.or_else(|| interrupted.chain(unanswered).next())
    }
}
