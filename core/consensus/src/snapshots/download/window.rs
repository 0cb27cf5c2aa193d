//! Adapts the amount of requested data to the bandwidth-delay product of the path to one source.
//!
//! As in TCP Vegas (Brakmo and Peterson 1995), the window grows while responses arrive about as
//! quickly as the fastest one, and shrinks once they wait in a queue.

use smalti_base::time::Duration;

/// The initial and minimum window in bytes.
const WINDOW_MIN: usize = 512 << 10;

/// The maximum window in bytes, which equals the leader's limit on appends in flight.
pub(super) const WINDOW_MAX: usize = 8 << 20;

/// The limit on the bytes that are requested from one source at a time.
#[derive(Debug)]
pub(super) struct RequestWindow {
    len: usize,
    latency_min: Duration,
    /// A decaying maximum of the response sizes. One entry or chunk can exceed the usual size.
    response_len: usize,
}

impl RequestWindow {
    pub(super) const fn new() -> Self {
        Self {
            len: WINDOW_MIN,
            latency_min: Duration::MAX,
            response_len: 0,
        }
    }

    /// Returns the maximum number of concurrent requests whose responses usually have `len` bytes.
    pub(super) fn requests(&self, len: usize) -> usize {
        (self.len / len.max(self.response_len)).max(2)
    }

    /// Records a response of `len` bytes that has arrived `latency` after its request.
    pub(super) fn record(&mut self, len: usize, latency: Duration) {
        self.response_len = len.max(self.response_len / 8 * 7);
        self.latency_min = self.latency_min.min(latency);
        self.len = if latency < self.latency_min.saturating_mul(2) {
            (self.len + len).min(WINDOW_MAX)
        } else {
            self.len.saturating_sub(len / 2).max(WINDOW_MIN)
        };
    }
}
