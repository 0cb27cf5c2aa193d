//! Stream windows that grow to the bandwidth-delay product (BDP) of the path.
//!
//! Every stream starts with a window of [`STREAM_WINDOW`]. The receiver measures how many bytes the
//! application reads per round trip, and grants a multiple of that amount, like the receive buffer
//! autotuning of Linux. A slow reader therefore has a small window, even on a fast path. Larger
//! windows are reserved from a [`WindowBudget`] at both ends of the stream.
//!
//! # Examples
//! ```
//! use smalti_core::runtime::flow_control::{
//!     ReceiveWindow, RoundTrip, SendWindow, WindowBudget,
//! };
//! use smalti_core::runtime::limits::STREAM_WINDOW;
//! use smalti::primitives::{Duration, Instant};
//!
//! let mut sender = SendWindow::new(WindowBudget::default());
//! let mut receiver = ReceiveWindow::new(WindowBudget::default());
//! let rtt = Duration::from_millis(150);
//!
//! // The application reads all that the sender has written, and the sender may write more.
//! let written = sender.limit();
//! assert!(receiver.consume(written));
//! let credit = receiver.grant(Instant::ZERO, RoundTrip { min: rtt, smoothed: rtt });
//! sender.apply(credit, written);
//! assert_eq!(sender.limit(), written + u64::from(STREAM_WINDOW));
//! ```
//!
//! # Guarantees
//! - **Bounded memory:** the reservations of all windows never exceed their [`WindowBudget`].
//!   A window releases its reservation when it is dropped.
//! - **Progress:** a window is never smaller than [`STREAM_WINDOW`], even if the budget is
//!   exhausted.
//! - **No revocation:** the [limit](SendWindow::limit) of a sender never decreases.
//! - **Untrusted peers:** a sender ignores outdated credits, and credits for bytes that it has not
//!   written.

use std::sync::{Arc, Mutex};

use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, Instant};

use super::limits::{STREAM_WINDOW, STREAM_WINDOW_MAX, WINDOW_BUDGET};

const INITIAL_WINDOW: u64 = STREAM_WINDOW as u64;

/// The number of bytes that the application reads between two credits. A shorter stream never
/// receives a credit.
pub const CREDIT_INTERVAL: u64 = INITIAL_WINDOW / 8;

/// The window as a multiple of the measured BDP, as long as packets are not queueing on the path.
/// The window must exceed the BDP for two reasons. First, the measurement is one round trip old,
/// and slow start doubles the rate in each round trip. Second, a lost packet blocks the window
/// until it has been retransmitted.
const GAIN: u64 = 3;

/// The minimum duration of a rate sample. In a shorter sample, the application could appear to be
/// fast only because it reads buffered data.
const SAMPLE_MIN: Duration = Duration::from_millis(10);

/// The estimate of the BDP decreases by `1 / DECAY` per sample period. It decays gradually because
/// reads arrive in bursts if packets are lost, and a single low sample must not shrink the window.
const DECAY: u64 = 8;

/// The memory that is available for windows above [`STREAM_WINDOW`]. Clones share the budget.
///
/// An exhausted budget never blocks a stream, because the initial window requires no reservation.
#[derive(Clone, Debug)]
pub struct WindowBudget(Arc<Pool>);

#[derive(Debug)]
struct Pool {
    total: u64,
    stream_max: u64,
    used: Mutex<u64>,
    parent: Option<WindowBudget>,
}

impl Default for WindowBudget {
    /// Creates a budget of [`WINDOW_BUDGET`] for windows of up to [`STREAM_WINDOW_MAX`].
    fn default() -> Self {
        Self::new(WINDOW_BUDGET, STREAM_WINDOW_MAX.into())
    }
}

impl WindowBudget {
    /// Creates a budget of `total` bytes for windows of up to `stream_max` bytes each.
    #[must_use]
    pub fn new(total: u64, stream_max: u64) -> Self {
        Self(Arc::new(Pool {
            total,
            stream_max,
            used: Mutex::new(0),
            parent: None,
        }))
    }

    /// Returns a part of this budget for one direction of one connection. The part is limited to
    /// two windows of the maximum size, so that one connection cannot use the whole budget.
    #[must_use]
    pub fn for_connection(&self) -> Self {
        Self(Arc::new(Pool {
            total: self.0.stream_max.saturating_mul(2),
            stream_max: self.0.stream_max,
            used: Mutex::new(0),
            parent: Some(self.clone()),
        }))
    }

    /// Returns the number of reserved bytes.
    #[must_use]
    pub fn used(&self) -> u64 {
        *self.0.used.lock().ignore_poison()
    }

    /// Returns the number of bytes to add to a connection's receive window, so that it covers the
    /// stream windows reserved from this budget. The result includes a margin, because a receiver
    /// withholds up to an eighth of its window in order to send credit in batches.
    #[must_use]
    pub fn receive_window(&self) -> u64 {
        self.used() / 4 * 5
    }

    /// Replaces a reservation of `held` bytes with one of up to `wanted` bytes, and returns its
    /// size. A reservation is either zero or larger than the initial window.
    fn exchange(&self, held: u64, wanted: u64) -> u64 {
        let mut used = self.0.used.lock().ignore_poison();
        let others = *used - held;
        let available = wanted.min(self.0.stream_max).min(self.0.total - others);
        let granted = match &self.0.parent {
            Some(parent) => parent.exchange(held, available),
            None if available > INITIAL_WINDOW => available,
            None => 0,
        };
        *used = others + granted;
        granted
    }
}

/// The reservation of one window, which is released when it is dropped.
#[derive(Debug)]
struct WindowReservation {
    budget: WindowBudget,
    held: u64,
}

impl WindowReservation {
    /// Requests a window of `wanted` bytes, and returns the size that the budget allows.
    fn resize(&mut self, wanted: u64) -> u64 {
        if self.held > 0 || wanted > INITIAL_WINDOW {
            self.held = self.budget.exchange(self.held, wanted);
        }
        self.held.max(INITIAL_WINDOW)
    }
}

impl Drop for WindowReservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// A receiver's permission to send the bytes of a stream up to the offset `read + window`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Credit {
    /// The number of bytes that the application has read.
    pub read: u64,
    /// The number of bytes that may follow.
    pub window: u64,
}

impl Credit {
    /// The credit that every stream has when it is opened.
    pub const INITIAL: Self = Self {
        read: 0,
        window: INITIAL_WINDOW,
    };

    /// Returns the offset of the first byte that may not be sent.
    #[must_use]
    pub const fn limit(self) -> u64 {
        self.read.saturating_add(self.window)
    }
}

/// The round-trip time of a path (RFC 9002, section 5).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoundTrip {
    /// The lowest sample, which excludes the time in queues.
    pub min: Duration,
    /// The moving average of the samples.
    pub smoothed: Duration,
}

/// The flow-control state of the receiving half of a stream.
#[derive(Debug)]
pub struct ReceiveWindow {
    reservation: WindowReservation,
    read: u64,
    granted: Credit,
    /// The time and the value of `read` at the start of the current rate sample.
    sample: Option<(Instant, u64)>,
    /// A decaying maximum of the bytes that the application reads per round trip.
    bdp: u64,
}

impl ReceiveWindow {
    /// Creates the initial window of a stream, which may grow within `budget`.
    #[must_use]
    pub const fn new(budget: WindowBudget) -> Self {
        Self {
            reservation: WindowReservation { budget, held: 0 },
            read: 0,
            granted: Credit::INITIAL,
            sample: None,
            bdp: 0,
        }
    }

    /// Returns the number of bytes that the application has read.
    #[must_use]
    pub const fn read(&self) -> u64 {
        self.read
    }

    /// Returns the most recent credit.
    #[must_use]
    pub const fn granted(&self) -> Credit {
        self.granted
    }

    /// Records that the application has read `len` more bytes. Returns whether a new credit is due.
    pub const fn consume(&mut self, len: u64) -> bool {
        self.read += len;
        self.read - self.granted.read >= CREDIT_INTERVAL
    }

    /// Adapts the window to the rate of the application, and returns the credit for the sender.
    pub fn grant(&mut self, now: Instant, rtt: RoundTrip) -> Credit {
        self.measure(now, rtt.min);
        // A queue shows that the path is full. A larger window would only lengthen the queue, and
        // delay all other traffic on the path.
        let has_queue = rtt.smoothed > rtt.min + rtt.min / 4;
        let target = if has_queue {
            self.bdp.saturating_add(self.bdp / 2)
        } else {
            self.bdp.saturating_mul(GAIN)
        };
        // A credit cannot be revoked. The limit must even advance while the window shrinks, because
        // a producer disconnects a consumer that appears to read nothing.
        let progress = self.read - self.granted.read;
        let smallest = self.granted.window.saturating_sub(progress / 2);
        self.granted = Credit {
            read: self.read,
            window: self.reservation.resize(target.max(smallest)),
        };
        self.granted
    }

    fn measure(&mut self, now: Instant, min_rtt: Duration) {
        let (start, read_before) = *self.sample.get_or_insert((now, self.read));
        let elapsed = now.since(start).as_nanos();
        let periods = elapsed / min_rtt.max(SAMPLE_MIN).as_nanos();
        if periods == 0 {
            return;
        }
        // The quotient is at most the number of bytes, because `elapsed` is at least `min_rtt`.
        let sample = (u128::from(self.read - read_before) * min_rtt.as_nanos() / elapsed) as u64;
        let decay = self.bdp / DECAY * periods.min(DECAY.into()) as u64;
        self.bdp = sample.max(self.bdp - decay);
        self.sample = Some((now, self.read));
    }
}

/// The flow-control state of the sending half of a stream.
///
/// The sender buffers data until it is acknowledged, so it reserves a large window too. A transport
/// adds the reservations to the send window of the connection. A stream with a large window
/// therefore never uses the part of the send window that the other streams share.
#[derive(Debug)]
pub struct SendWindow {
    reservation: WindowReservation,
    read: u64,
    limit: u64,
}

impl SendWindow {
    /// Creates the initial window of a stream, which may grow within `budget`.
    #[must_use]
    pub const fn new(budget: WindowBudget) -> Self {
        Self {
            reservation: WindowReservation { budget, held: 0 },
            read: 0,
            limit: Credit::INITIAL.limit(),
        }
    }

    /// Returns the offset of the first byte that may not be written. The limit never decreases.
    #[must_use]
    pub const fn limit(&self) -> u64 {
        self.limit
    }

    /// Returns the number of bytes that this window has reserved from its budget.
    #[must_use]
    pub const fn reserved(&self) -> u64 {
        self.reservation.held
    }

    /// Applies a credit from the peer to a stream to which `written` bytes have been written.
    /// Outdated and impossible credits have no effect.
    pub fn apply(&mut self, credit: Credit, written: u64) {
        if credit.read <= self.read || credit.read > written {
            return;
        }
        // Limit the window according to the bytes read so far. An honest receiver cannot have
        // measured a BDP larger than the number of bytes that it has read. Without this limit, a
        // hostile peer could reserve the whole budget with a short stream.
        let plausible = credit.window.min(credit.read.saturating_mul(GAIN));
        let window = self.reservation.resize(plausible);
        self.read = credit.read;
        self.limit = self.limit.max(credit.read + window);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const RTT: Duration = Duration::from_millis(100);

    /// A receiver whose application reads at a given rate.
    struct Reader {
        window: ReceiveWindow,
        now: Instant,
        smoothed: Duration,
    }

    impl Reader {
        fn new(budget: &WindowBudget) -> Self {
            Self {
                window: ReceiveWindow::new(budget.clone()),
                now: Instant::ZERO,
                smoothed: RTT,
            }
        }

        /// Reads `total` bytes at `per_rtt` bytes per round trip, and returns the final window.
        fn read(&mut self, total: u64, per_rtt: u64) -> u64 {
            for _ in 0..total / CREDIT_INTERVAL {
                self.now += RTT * CREDIT_INTERVAL as u32 / per_rtt as u32;
                let before = self.window.granted().limit();
                assert!(self.window.consume(CREDIT_INTERVAL));
                let min = RTT;
                let smoothed = self.smoothed;
                let credit = self.window.grant(self.now, RoundTrip { min, smoothed });
                assert!(credit.limit() >= before + CREDIT_INTERVAL / 2);
            }
            self.window.granted().window
        }
    }

    #[test]
    fn the_window_follows_the_rate_of_the_application() {
        let budget = WindowBudget::default();
        let mut reader = Reader::new(&budget);
        assert_eq!(reader.read(16 * MIB, MIB / 4), INITIAL_WINDOW);
        assert_eq!(budget.used(), 0);
        assert_eq!(reader.read(16 * MIB, 4 * MIB), 12 * MIB);
        assert_eq!(budget.used(), 12 * MIB);
        assert_eq!(reader.read(256 * MIB, 64 * MIB), 32 * MIB);
        assert_eq!(reader.read(72 * MIB, MIB / 4), INITIAL_WINDOW);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn a_queue_on_the_path_reduces_the_window() {
        let mut reader = Reader::new(&WindowBudget::default());
        assert_eq!(reader.read(16 * MIB, 4 * MIB), 12 * MIB);
        reader.smoothed = 2 * RTT;
        assert_eq!(reader.read(16 * MIB, 4 * MIB), 6 * MIB);
    }

    #[test]
    fn windows_stay_within_the_budgets_of_the_connection_and_the_node() {
        let node = WindowBudget::new(20 * MIB, 8 * MIB);
        let first = node.for_connection();
        let second = node.for_connection();
        let mut readers = [&first, &first, &first, &second, &second].map(Reader::new);
        let windows = readers.each_mut().map(|it| it.read(32 * MIB, 8 * MIB));
        assert_eq!(windows, [8 * MIB, 8 * MIB, MIB, 4 * MIB, MIB]);
        assert_eq!((first.used(), node.used()), (16 * MIB, 20 * MIB));
        drop(readers);
        assert_eq!((first.used(), node.used()), (0, 0));
    }

    #[test]
    fn the_sender_uses_only_the_window_that_it_can_reserve() {
        let budget = WindowBudget::new(4 * MIB, 8 * MIB);
        let mut sender = SendWindow::new(budget.clone());
        let read = 8 * MIB;
        let window = 8 * MIB;
        sender.apply(Credit { read, window }, read);
        assert_eq!((sender.limit(), budget.used()), (12 * MIB, 4 * MIB));
    }

    #[test]
    fn a_hostile_credit_reserves_nothing() {
        let budget = WindowBudget::default();
        let mut sender = SendWindow::new(budget.clone());
        for read in [100, u64::MAX, 50] {
            let window = u64::MAX;
            sender.apply(Credit { read, window }, 1_000);
            assert_eq!((sender.limit(), budget.used()), (100 + INITIAL_WINDOW, 0));
        }
    }
}
