//! The consumer's side of a subscription, and the events that a consumer's worker receives.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::schema::{Difference, Schema};
use smalti_base::sync::IgnorePoison;
use smalti_base::wire::CloseCode;
use smalti_discovery::Catalog;
use smalti_messaging::datum::DecodeError;
use smalti_messaging::streams::consumer::AttemptId;
use smalti_messaging::streams::{ProducerInstance, ProducerPosition, SubscriptionRefusal};
use tokio_util::sync::CancellationToken;

use super::subscription_table::SubscriptionCounters;
use crate::connections::ConnectionGuard;
use crate::tickets::Decisions;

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
    /// The connection, once it is established.
    pub(super) guard: OnceLock<Arc<ConnectionGuard>>,
    /// The producer's schema, if it differs from the consumer's.
    pub(super) writer: OnceLock<Schema>,
    /// The producer's run, once the producer has accepted the subscription.
    pub(super) instance: OnceLock<ProducerInstance>,
    /// The initial state of a view, until the view takes it.
    state: Mutex<Option<Bytes>>,
    /// The approximate memory use in bytes of an earlier run's schema.
    pub(super) schema_bytes: usize,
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
            guard: OnceLock::new(),
            writer: OnceLock::new(),
            instance: OnceLock::new(),
            state: Mutex::default(),
            schema_bytes: 0,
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
    pub(super) fn for_run(
        &self,
        instance: ProducerInstance,
        writer: Option<Schema>,
        schema_bytes: usize,
    ) -> Self {
        Self {
            attempt: self.attempt,
            peer: self.peer,
            position_key: self.position_key,
            counters: self.counters.clone(),
            cancelled: self.cancelled.clone(),
            leave: self.leave.clone(),
            guard: self.guard.clone(),
            writer: writer.map_or_else(OnceLock::new, OnceLock::from),
            instance: OnceLock::from(instance),
            state: Mutex::default(),
            schema_bytes,
            has_warned: AtomicBool::new(self.has_warned.load(Ordering::Relaxed)),
        }
    }

    /// Counts and logs a message that is skipped because it cannot be decoded.
    pub(super) fn skip_undecodable(&self, sequence: u64, error: &DecodeError) {
        self.counters.miss(1);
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

/// An event for the worker of a consumer.
pub(super) enum Event {
    Catalog(Catalog),
    /// The results of validating the producers' tickets have changed.
    TicketsChanged(Decisions),
    /// The failure detector suspects these peers now.
    Suspects(std::collections::BTreeSet<PeerId>),
    Waiting {
        attempt: AttemptId,
        max: u64,
    },
    Accepted {
        attempt: AttemptId,
        accepted: ProducerPosition,
    },
    Live(AttemptId),
    RunChanged {
        attempt: AttemptId,
        position: ProducerPosition,
    },
    Refused {
        attempt: AttemptId,
        refusal: SubscriptionRefusal,
    },
    Incompatible {
        attempt: AttemptId,
        difference: Difference,
    },
    SchemaDiffers {
        attempt: AttemptId,
        difference: Difference,
    },
    Ended {
        attempt: AttemptId,
        code: Option<CloseCode>,
    },
    Missing {
        attempt: AttemptId,
        messages: u64,
    },
    Close,
}
