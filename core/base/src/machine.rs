//! The interface that every sans-IO protocol implements.

use crate::time::Instant;

/// A sans-IO state machine, which owns its state, performs no I/O, never blocks, and reads neither
/// a clock nor a source of randomness.
///
/// Every driver (the async worker, the simulator and the fuzzers) runs the following loop:
///
/// 1. Call [`handle`](Self::handle) with an input, or [`handle_timeout`](Self::handle_timeout) when
///    the deadline is reached.
/// 2. Call [`poll_output`](Self::poll_output) until it returns `None`, and execute the outputs in
///    order.
/// 3. Get the next deadline from [`poll_timeout`](Self::poll_timeout), and wait for that deadline
///    or an input.
///
/// The driver must not pass an input while it drains the outputs. The node may crash between any
/// two outputs. If a write must be durable before a message is sent, the state machine must emit
/// the write and withhold the message until the write is acknowledged.
///
/// # Examples
/// ```
/// use smalti_base::Machine;
/// use smalti_base::time::{Duration, Instant};
///
/// /// Replies to every ping, and reports a timeout after one second without a ping.
/// struct Echo { deadline: Instant, output: Option<&'static str> }
///
/// impl Machine for Echo {
///     type Input = ();
///     type Output = &'static str;
///     fn handle(&mut self, now: Instant, (): ()) {
///         self.deadline = now + Duration::from_secs(1);
///         self.output = Some("pong");
///     }
///     fn handle_timeout(&mut self, now: Instant) {
///         if now >= self.deadline {
///             self.deadline = Instant::FAR_FUTURE;
///             self.output = Some("timeout");
///         }
///     }
///     fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
///         (self.deadline < Instant::FAR_FUTURE).then_some((self.deadline, "ping timeout"))
///     }
///     fn poll_output(&mut self) -> Option<&'static str> { self.output.take() }
///     fn check_invariants(&self) {}
/// }
///
/// let mut echo = Echo { deadline: Instant::FAR_FUTURE, output: None };
/// echo.handle(Instant::ZERO, ());
/// assert_eq!(echo.poll_output(), Some("pong"));
/// assert_eq!(echo.poll_output(), None);
/// let (deadline, _reason) = echo.poll_timeout().unwrap();
/// echo.handle_timeout(deadline);
/// assert_eq!(echo.poll_output(), Some("timeout"));
/// ```
pub trait Machine {
    /// An event to process, such as a message, a request or a completed disk write.
    type Input;
    /// An action for the driver to execute, such as sending, persisting, applying or reporting.
    type Output;

    /// Processes `input`, which occurred at `now`. The value of `now` never decreases between
    /// calls.
    fn handle(&mut self, now: Instant, input: Self::Input);

    /// Processes the timeouts that are due at `now`. A call before the deadline has no effect.
    fn handle_timeout(&mut self, now: Instant);

    /// Returns the next deadline for [`handle_timeout`](Self::handle_timeout), with a reason for
    /// logs and traces.
    #[must_use]
    fn poll_timeout(&self) -> Option<(Instant, &'static str)>;

    /// Returns the next output. The driver drains the outputs after every input and timeout.
    #[must_use]
    fn poll_output(&mut self) -> Option<Self::Output>;

    /// Panics if an invariant of the state machine is violated.
    ///
    /// The simulator calls this method after each step. Its cost should be proportional to the
    /// state that the step has changed, with only occasional full scans.
    fn check_invariants(&self);
}
