//! The consumer's side of a subscription, and the events that a consumer's worker receives.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Duration;
use smalti_base::wire::CloseCode;
use smalti_messaging::datum::{Datum, DecodeError};
use smalti_messaging::streams::consumer::AttemptId;
use smalti_messaging::streams::{ProducerInstance, ProducerPosition, SubscriptionRefusal};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::json::wrap_opaque;
use super::subscription_table::SubscriptionCounters;
use crate::connections::ConnectionGuard;
use crate::runtime::oneshot;
use crate::tickets::Decisions;

/// The capacity of a worker's queue of events. Readers wait while it is full.
const EVENTS_MAX: usize = 256;

/// The state that a subscription's reader shares with the worker and the application.
pub(super) struct Subscription {
    pub(super) attempt: AttemptId,
    pub(super) peer: PeerId,
    /// The key of this subscription in the position of the consumer, which is usually `peer`.
    pub(super) position_key: PeerId,
    pub(super) counters: Arc<SubscriptionCounters>,
    /// Cancelled to end the subscription immediately.
    pub(super) cancelled: CancellationToken,
    /// Cancelled to ask the producer to send its queued messages and then end the subscription.
    pub(super) leave: CancellationToken,
    /// Cancelled by a view that cannot decode the snapshot or a message, to subscribe again later.
    pub(super) invalidated: CancellationToken,
    /// The connection, once it is established.
    pub(super) guard: OnceLock<Arc<ConnectionGuard>>,
    /// Whether the producer's messages have a custom encoding.
    pub(super) is_opaque: OnceLock<bool>,
    /// The producer's run, once the producer has accepted the subscription.
    pub(super) instance: OnceLock<ProducerInstance>,
    /// The initial state of a view, until the view takes it.
    state: Mutex<Option<Bytes>>,
    /// Whether a decoding error has been logged as a warning.
    has_warned: AtomicBool,
}

impl Subscription {
    pub(super) fn new(
        attempt: AttemptId,
        peer: PeerId,
        counters: Arc<SubscriptionCounters>,
    ) -> Self {
        Self {
            attempt,
            peer,
            position_key: peer,
            counters,
            cancelled: CancellationToken::new(),
            leave: CancellationToken::new(),
            invalidated: CancellationToken::new(),
            guard: OnceLock::new(),
            is_opaque: OnceLock::new(),
            instance: OnceLock::new(),
            state: Mutex::default(),
            has_warned: AtomicBool::new(false),
        }
    }

    /// Takes the initial state of a view, if it has arrived.
    pub(super) fn take_state(&self) -> Option<Bytes> {
        self.state().take()
    }

    pub(super) fn state(&self) -> MutexGuard<'_, Option<Bytes>> {
        self.state.lock().ignore_poison()
    }

    /// Returns a copy of the subscription for the messages of another run of the producer.
    pub(super) fn for_run(&self, instance: ProducerInstance) -> Self {
        Self {
            attempt: self.attempt,
            peer: self.peer,
            position_key: self.position_key,
            counters: self.counters.clone(),
            cancelled: self.cancelled.clone(),
            leave: self.leave.clone(),
            invalidated: self.invalidated.clone(),
            guard: self.guard.clone(),
            is_opaque: self.is_opaque.clone(),
            instance: OnceLock::from(instance),
            state: Mutex::default(),
            has_warned: AtomicBool::new(self.has_warned.load(Ordering::Relaxed)),
        }
    }

    /// Decodes a message of this subscription.
    #[inline]
    pub(super) fn decode<D: Datum>(&self, bytes: Bytes) -> Result<D, DecodeError> {
        if self.is_opaque.get() == Some(&true) {
            return D::decode(wrap_opaque::<D>(bytes));
        }
        D::decode(bytes)
    }

    /// Counts and logs a message that is skipped because it cannot be decoded.
    pub(super) fn skip_undecodable(&self, sequence: u64, error: &DecodeError) {
        self.counters.skip_undecodable();
        let peer = self.peer.short();
        if self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::debug!(%peer, sequence, %error, "skipped a message that cannot be decoded");
        } else {
            tracing::warn!(
                %peer,
                sequence,
                %error,
                "skipped a message that cannot be decoded; further ones are logged at debug"
            );
        }
    }
}

/// The sending end of the queue of a consumer's worker.
///
/// The events are boxed, because the channel allocates its slots in blocks of 32. Messages bypass
/// the worker, so events are rare.
#[derive(Clone)]
pub(super) struct ConsumerQueue(mpsc::Sender<Box<Event>>);

impl ConsumerQueue {
    pub(super) fn new() -> (Self, mpsc::Receiver<Box<Event>>) {
        let (sender, receiver) = mpsc::channel(EVENTS_MAX);
        (Self(sender), receiver)
    }

    /// Queues `event` once there is capacity. Fails if the worker has ended.
    pub(super) fn send(
        &self,
        event: Event,
    ) -> impl Future<Output = Result<(), mpsc::error::SendError<Box<Event>>>> {
        self.0.send(Box::new(event))
    }

    /// Waits until the worker has ended.
    pub(super) async fn closed(&self) {
        self.0.closed().await;
    }
}

/// An event for the worker of a consumer.
pub(super) enum Event {
    CatalogChanged,
    /// A new producer waits for `answer`.
    Invited {
        peer: PeerId,
        instance: ProducerInstance,
        answer: oneshot::Sender<()>,
    },
    /// The results of validating the producers' tickets have changed.
    TicketsChanged(Decisions),
    /// The failure detector suspects these peers now.
    Suspects(std::collections::BTreeSet<PeerId>),
    Connected(AttemptId),
    Waiting {
        attempt: AttemptId,
        max: u64,
    },
    Accepted {
        attempt: AttemptId,
        accepted: ProducerPosition,
        age: Duration,
    },
    Live(AttemptId),
    Refused {
        attempt: AttemptId,
        refusal: SubscriptionRefusal,
    },
    Ended {
        attempt: AttemptId,
        code: Option<CloseCode>,
    },
    Missing {
        attempt: AttemptId,
        messages: u64,
    },
    /// Notifies the sender once the worker has handled all earlier events.
    Flush(oneshot::Sender<()>),
    Close,
}
