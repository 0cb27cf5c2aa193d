//! Subscription requests, and the events that a producer's worker receives.

use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_discovery::Catalog;
use smalti_messaging::streams::producer::SubscriptionId;
use smalti_messaging::streams::slow_consumers::ReadState;
use smalti_messaging::streams::{MessageType, StartAt, Subscribe};

use super::fanout::QueueStatus;
use super::shared_sender::SendChannel;

/// An event for the worker of a producer.
pub(super) enum Event {
    SubscriptionRequest(Box<SubscriptionRequest>),
    /// The consumer has acknowledged the end of the stream, or has unsubscribed.
    Ended(SubscriptionId),
    /// The subscription has ended in any other way.
    Lost(SubscriptionId),
    Reported(SubscriptionId, ReadState),
    Leave(SubscriptionId),
    Catalog(Catalog),
    /// The results of validating the consumers' tickets have changed.
    TicketsChanged,
    /// The queue has evicted consumers or skipped a part of the history.
    Review,
    /// A `send` has waited for a long time.
    SendWaits(QueueStatus),
    /// The new producer no longer waits for the known consumers. These nodes have not answered.
    ConsumersAnswered(Vec<PeerId>),
    Retire,
    Abort,
}

/// A subscription request that has not been accepted or refused yet.
pub(super) struct SubscriptionRequest {
    pub(super) peer: PeerId,
    pub(super) subscribe: Subscribe,
    /// The consumer's message type, if the consumer uses its default stream id.
    pub(super) message_type: Option<MessageType>,
    /// The position at which the subscription starts.
    pub(super) start_at: StartAt,
    pub(super) channel: Arc<SendChannel>,
}
