//! The consumer's position in each producer's sequence, and the detection of gaps.

use smalti_base::id::PeerId;
use smalti_base::mutant;

use super::{AttemptId, ConsumerMachine, Event, Output, POSITIONS_MAX, Span};
use crate::streams::{ProducerInstance, ProducerPosition};

impl ConsumerMachine {
    /// Reports a lost history if the producer accepted `attempt` in a different run than the
    /// attempt requested. `accepted` is `None` if the attempt has ended without being accepted.
    pub(super) fn check_history(
        &mut self,
        attempt: AttemptId,
        peer: PeerId,
        accepted: Option<ProducerInstance>,
    ) {
        if let (Some(requested), Some(accepted)) = (self.resuming.remove(&attempt), accepted)
            && requested != accepted
        {
            self.outputs
                .push_back(Output::Event(Event::HistoryLost { peer }));
        }
    }

    /// Records the start of a subscription to `peer`, and returns the number of messages missing
    /// before it.
    pub(super) fn record_start(&mut self, peer: PeerId, accepted: ProducerPosition) -> u64 {
        let first = accepted.next;
        let recency = self.next_attempt;
        let missing = match self.positions.insert(peer, (accepted, recency)) {
            // The messages that an older producer has already sent do not count as missing.
            None => 0,
            Some((previous, _)) if previous.instance == accepted.instance => {
                first.saturating_sub(previous.next)
            }
            // The producer has restarted, so all earlier messages of its new run are missing.
            Some(_) => first,
        };
        if self.positions.len() > POSITIONS_MAX {
            // Evict the least recently used position. If that producer returns, its retained
            // messages may be delivered again.
            let evictable = self
                .positions
                .iter()
                .filter(|(peer, _)| !self.producers.contains_key(peer));
            let evicted = evictable.min_by_key(|(_, (_, recency))| *recency);
            if let Some(evicted) = evicted.map(|(peer, _)| *peer) {
                self.positions.remove(&evicted);
            }
        }
        missing
    }

    /// Records the range of messages that a subscription to `peer` has received.
    pub(super) fn record_end(&mut self, peer: PeerId, span: Option<Span>) {
        let Some(Span { accepted, next }) = span else {
            return;
        };
        // If the start of the subscription has already been recorded, `missing` is zero, so no gap
        // is counted twice.
        let missing = self.record_start(peer, accepted);
        self.missing(peer, missing);
        // Safety: resuming at `next` neither repeats nor skips a message.
        if let Some(seen) = self.positions.get_mut(&peer)
            && !mutant!(self.config, ReceivedMessagesRequestedAgain)
        {
            seen.0.next = next;
        }
    }

    pub(super) fn missing(&mut self, peer: PeerId, messages: u64) {
        if messages > 0 {
            self.outputs
                .push_back(Output::Event(Event::Lagged { peer, messages }));
        }
    }
}
