//! Subscription requests, and the events that a producer's worker receives.

use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_discovery::Catalog;
use smalti_messaging::streams::producer::Input;
use smalti_messaging::streams::{MessageType, StartAt, Subscribe};

use super::shared_sender::SendChannel;

/// An event for the worker of a producer.
pub(super) enum Event {
    IncomingRequest(Box<IncomingRequest>),
    /// An input that the worker passes to the state machine unchanged.
    Input(Input<Arc<SendChannel>>),
    Catalog(Catalog),
    /// The results of validating the consumers' tickets have changed.
    TicketsChanged,
    /// Another task has caused outputs, or has changed the deadline.
    MachineChanged,
}

/// A subscription request that the worker has not authorized yet.
pub(super) struct IncomingRequest {
    pub(super) peer: PeerId,
    pub(super) subscribe: Subscribe,
    /// The consumer's message type, if the consumer uses its default stream id.
    pub(super) message_type: Option<MessageType>,
    /// The position at which the subscription starts.
    pub(super) start_at: StartAt,
    pub(super) channel: Arc<SendChannel>,
}
