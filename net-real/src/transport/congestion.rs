//! A wrapper that bypasses congestion control when a connection closes.
//!
//! Quinn holds back even the `CONNECTION_CLOSE` frame while the congestion window is full and data
//! is queued. Once a connection is closed, acknowledgements no longer open the window. A sender at
//! full speed could therefore never notify its peer that it is closing, or why. To prevent this,
//! the controller opens the window just before the connection closes. Only one more packet is sent
//! after that.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory};
use quinn_proto::RttEstimator;

/// The window of a closing connection, in bytes. It exceeds any amount that can be in flight, and
/// is large enough to disable quinn's pacing.
const OPEN_WINDOW: u64 = 1 << 40;

/// Creates the congestion controllers of an endpoint's connections.
pub(super) struct YieldingFactory {
    pub(super) inner: Arc<dyn ControllerFactory + Send + Sync>,
    /// Set when the endpoint closes all its connections.
    pub(super) endpoint_closes: Arc<AtomicBool>,
}

impl ControllerFactory for YieldingFactory {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        Box::new(YieldingController {
            inner: self.inner.clone().build(now, current_mtu),
            closes: Arc::default(),
            endpoint_closes: self.endpoint_closes.clone(),
        })
    }
}

/// The congestion controller of one path of a connection. Clones share the closing flags.
struct YieldingController {
    inner: Box<dyn Controller>,
    closes: Arc<AtomicBool>,
    endpoint_closes: Arc<AtomicBool>,
}

/// Opens the congestion window of `connection`, which is about to be closed.
pub(super) fn yield_to_close(connection: &quinn::Connection) {
    if let Ok(controller) = connection
        .congestion_state()
        .into_any()
        .downcast::<YieldingController>()
    {
        controller.closes.store(true, Ordering::Relaxed);
    }
}

impl Controller for YieldingController {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.inner.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.inner.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        app_limited: bool,
        largest_packet_num_acked: Option<u64>,
    ) {
        self.inner
            .on_end_acks(now, in_flight, app_limited, largest_packet_num_acked);
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent_congestion: bool,
        lost_bytes: u64,
    ) {
        self.inner
            .on_congestion_event(now, sent, is_persistent_congestion, lost_bytes);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.inner.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        if self.closes.load(Ordering::Relaxed) || self.endpoint_closes.load(Ordering::Relaxed) {
            OPEN_WINDOW
        } else {
            self.inner.window()
        }
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            inner: self.inner.clone_box(),
            closes: self.closes.clone(),
            endpoint_closes: self.endpoint_closes.clone(),
        })
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
