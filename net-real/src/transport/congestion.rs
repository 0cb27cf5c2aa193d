//! A wrapper that [limits the queueing delay](QueueLimit) of congestion control, and bypasses
//! congestion control when a connection closes.
//!
//! Quinn holds back even the `CONNECTION_CLOSE` frame while the congestion window is full and data
//! is queued. Once a connection is closed, acknowledgements no longer open the window. A sender at
//! full speed could therefore never notify its peer that it is closing, or why. To prevent this,
//! the controller opens the window just before the connection closes. Only one more packet is sent
//! after that.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory};
use quinn_proto::RttEstimator;

/// The window of a closing connection, in bytes. It exceeds any amount that can be in flight, and
/// is large enough to disable quinn's pacing.
const OPEN_WINDOW: u64 = 1 << 40;

/// The queueing delay above which the window shrinks. It is well below the election timeout, and
/// above the delay at which a typical router drops packets.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(400);

/// The time after which a delay that a smaller window has not reduced counts as part of the path.
const ROUTE_CHANGE_TIME: Duration = Duration::from_secs(10);

/// The size in bytes below which the queueing delay does not reduce the window.
const LIMITED_WINDOW_MIN: u64 = 64 << 10;

/// An upper limit of the congestion window, based on the queueing delay.
///
/// CUBIC fills the buffer of a path until packets are lost. A slow link can buffer many seconds of
/// data (bufferbloat), and a stream would then delay Raft messages by that time. With this limit,
/// the backlog stays in quinn, which serves all streams in turn.
#[derive(Clone, Copy)]
struct QueueLimit {
    window: u64,
    /// The size of the packets in the current acknowledgement that were delayed for too long.
    late_bytes: u64,
    /// The lowest round-trip time since the last route change.
    base_rtt: Duration,
    /// The time since which all packets have been late.
    late_since: Option<Instant>,
}

impl QueueLimit {
    const OPEN: Self = Self {
        window: OPEN_WINDOW,
        late_bytes: 0,
        base_rtt: Duration::MAX,
        late_since: None,
    };

    /// Raises the limit unless the queue is too long. A short queue doubles it in each round trip.
    fn on_ack(&mut self, now: Instant, bytes: u64, rtt: Duration) {
        let is_new_route = self
            .late_since
            .is_some_and(|at| now - at > ROUTE_CHANGE_TIME);
        if rtt < self.base_rtt || is_new_route {
            self.base_rtt = rtt;
        }
        let delay = rtt.saturating_sub(self.base_rtt);
        if delay > QUEUE_DELAY_MAX {
            self.late_bytes += bytes;
            self.late_since.get_or_insert(now);
        } else {
            let growth = if delay < QUEUE_DELAY_MAX / 2 {
                bytes
            } else {
                bytes / 8
            };
            self.window = (self.window + growth).min(OPEN_WINDOW);
            self.late_since = None;
        }
    }

    /// Halves the data in flight in each round trip if the queue is too long.
    fn on_end_acks(&mut self, in_flight: u64) {
        if self.late_bytes > 0 {
            let reduced = in_flight + std::mem::take(&mut self.late_bytes) / 2;
            self.window = self.window.min(reduced).max(LIMITED_WINDOW_MIN);
        }
    }
}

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
            limit: QueueLimit::OPEN,
            closes: Arc::default(),
            endpoint_closes: self.endpoint_closes.clone(),
        })
    }
}

/// The congestion controller of one path of a connection. Clones share the closing flags.
struct YieldingController {
    inner: Box<dyn Controller>,
    limit: QueueLimit,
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
        self.limit.on_ack(now, bytes, now - sent);
        self.inner.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        app_limited: bool,
        largest_packet_num_acked: Option<u64>,
    ) {
        self.limit.on_end_acks(in_flight);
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
            self.inner.window().min(self.limit.window)
        }
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            inner: self.inner.clone_box(),
            limit: self.limit,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_recovers_after_the_route_has_become_longer() {
        let mut limit = QueueLimit::OPEN;
        let start = Instant::now();
        limit.on_ack(start, 1_000, Duration::from_millis(10));
        let mut round_trip = |number: u32| {
            let rtt = Duration::from_secs(1);
            limit.on_ack(start + number * rtt, limit.window.min(1 << 20), rtt);
            limit.on_end_acks(0);
            limit.window
        };
        assert_eq!((1..8).map(&mut round_trip).min(), Some(LIMITED_WINDOW_MIN));
        assert!((8..20).map(round_trip).max() > Some(1 << 20));
    }
}
