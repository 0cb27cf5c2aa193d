//! The state that all tasks and handles of one producer share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use smalti_base::id::{Digest, StreamId};
use smalti_base::time::Instant;
use smalti_messaging::datum::Datum;
use smalti_messaging::streams::Criteria;
use smalti_messaging::streams::egress::BURST;
use smalti_messaging::streams::history::Selects;
use smalti_messaging::streams::producer::{Event, HandleId};
use smalti_messaging::streams::segment::SEGMENT_LEN;
use tokio_util::sync::CancellationToken;

use super::fanout::{Fanout, FanoutMachine};
use super::folding::Folding;
use super::subscription_table::SubscriptionTable;
use crate::encoder::MessageEncoder;
use crate::task::events::WeakEventSender;
use crate::task::stopped::Stopped;
use crate::task::{HandleGuard, Tasks};
use crate::watch;

/// Keeps a producer open. The producer starts to drain when its last handle is dropped.
pub(super) struct ProducerGuard {
    pub(super) core: Arc<ProducerCore>,
    _handle: HandleGuard,
}

impl ProducerGuard {
    pub(super) fn new(core: Arc<ProducerCore>, tasks: &Tasks) -> Arc<Self> {
        Arc::new(Self {
            core,
            _handle: tasks.open_handle(),
        })
    }
}

impl Drop for ProducerGuard {
    fn drop(&mut self) {
        self.core.retire.cancel();
    }
}

/// Returns the reason why the worker of a producer or consumer is being dropped.
pub(super) fn stop_reason(shutdown: &CancellationToken) -> Stopped {
    if crate::task::is_task_panicking() {
        Stopped::Failed("the task of the stream panicked; check its predicates".into())
    } else if shutdown.is_cancelled() {
        Stopped::ShutDown
    } else {
        Stopped::Closed
    }
}

/// The state that the handles, the worker and the writers of a producer share.
pub(super) struct ProducerCore {
    pub(super) stream: StreamId,
    pub(super) created_at: Instant,
    pub(super) fanout: Arc<Fanout>,
    pub(super) table: watch::Sender<SubscriptionTable>,
    pub(super) events: WeakEventSender<Event>,
    /// Cancelled when the producer must drain and end.
    pub(super) retire: CancellationToken,
    pub(super) tasks: Tasks,
    pub(super) encoder: MessageEncoder,
    /// The rate limit for each consumer in bytes per second.
    pub(super) max_egress: Option<u64>,
    /// Evaluates criteria on retained messages.
    pub(super) selects: Selects,
    pub(super) schema: Digest,
    /// The state into which the messages are folded, if there is one.
    pub(super) folding: Option<Arc<Folding>>,
    /// The id of the next handle.
    handles: AtomicU64,
}

/// The configuration of a [`ProducerCore`].
pub(super) struct ProducerCoreConfig {
    pub(super) machine: FanoutMachine,
    pub(super) max_egress: Option<u64>,
    pub(super) folding: Option<Arc<Folding>>,
    pub(super) selects: Selects,
    pub(super) schema: Digest,
}

/// Returns whether `criteria` match an encoded message, or `None` if it cannot be decoded.
pub(super) fn selects<D: Datum>(criteria: &Criteria, encoded: Bytes) -> Option<bool> {
    Some(criteria.matches(&D::decode(encoded).ok()?))
}

/// Returns the segment size. A low rate limit requires short segments for an even flow.
pub(super) fn segment_len(max_egress: Option<u64>) -> usize {
    let burst = |rate: u64| {
        let len = u128::from(rate) * BURST.as_millis() / 1_000;
        usize::try_from(len).unwrap_or(usize::MAX)
    };
    max_egress.map_or(SEGMENT_LEN, |rate| burst(rate).clamp(1, SEGMENT_LEN))
}

impl ProducerCore {
    pub(super) fn new(
        stream: StreamId,
        config: ProducerCoreConfig,
        tasks: Tasks,
        retire: CancellationToken,
        events: WeakEventSender<Event>,
    ) -> Self {
        Self {
            stream,
            created_at: tasks.runtime().now(),
            fanout: Arc::new(Fanout::new(config.machine)),
            table: watch::Sender::new(SubscriptionTable::default()),
            events,
            retire,
            encoder: MessageEncoder::new(&**tasks.runtime()),
            tasks,
            max_egress: config.max_egress,
            selects: config.selects,
            schema: config.schema,
            folding: config.folding,
            handles: AtomicU64::new(0),
        }
    }

    /// Returns the id of a new handle.
    pub(super) fn handle_id(&self) -> HandleId {
        HandleId(self.handles.fetch_add(1, Ordering::Relaxed))
    }
}
