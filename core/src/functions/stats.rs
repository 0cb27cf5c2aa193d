//! The call counters of a handler.

use std::sync::Mutex;

use smalti_base::id::FunctionId;
use smalti_base::sync::IgnorePoison;
use smalti_messaging::functions::Response;

use crate::observer::{Activity, Outcome, Span};

/// A snapshot of the call counters of one [`Handler`](super::Handler).
///
/// # Examples
/// ```no_run
/// # async fn example(handler: smalti::functions::Handler)
/// #     -> Result<(), Box<dyn std::error::Error>> {
/// let stats = handler.stats();
/// println!("{} served, {} failed", stats.served(), stats.failed());
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HandlerStats {
    served: u64,
    failed: u64,
    refused: u64,
    inflight: u64,
}

impl HandlerStats {
    /// Returns the number of calls for which the function has produced its last reply or an
    /// application error.
    #[must_use]
    pub const fn served(&self) -> u64 {
        self.served
    }

    /// Returns the number of calls for which the function started but produced no result, because
    /// it panicked, timed out, was cancelled, or returned a reply that cannot be encoded.
    #[must_use]
    pub const fn failed(&self) -> u64 {
        self.failed
    }

    /// Returns the number of attempts that were refused before the function started, for example
    /// because the handler was busy or the caller had no valid ticket.
    #[must_use]
    pub const fn refused(&self) -> u64 {
        self.refused
    }

    /// Returns the number of calls that are running. Queued calls are not included.
    #[must_use]
    pub const fn inflight(&self) -> u64 {
        self.inflight
    }
}

/// The counters that a handler shares with its calls.
#[derive(Debug, Default)]
pub(super) struct HandlerCounters(Mutex<HandlerStats>);

impl HandlerCounters {
    pub(super) fn read(&self) -> HandlerStats {
        *self.0.lock().ignore_poison()
    }

    pub(super) fn refuse(&self) {
        self.0.lock().ignore_poison().refused += 1;
    }

    pub(super) fn start(&self, function: FunctionId) -> Inflight<'_> {
        self.0.lock().ignore_poison().inflight += 1;
        Inflight {
            counters: self,
            is_served: false,
            span: Span::start(Activity::Serve(function)),
        }
    }
}

/// A running call. It counts as failed if it is dropped before [`finish`](Self::finish).
pub(super) struct Inflight<'a> {
    counters: &'a HandlerCounters,
    is_served: bool,
    span: Span,
}

impl Inflight<'_> {
    /// Ends the call, whose last message to the caller is `last`.
    pub(super) fn finish(mut self, last: &Response) {
        self.is_served = !matches!(last, Response::NoReply | Response::Unencodable(_));
        self.span.end(match last {
            Response::Failed => Outcome::Failed(&"the function returned an error"),
            Response::NoReply | Response::Unencodable(_) => Outcome::Failed(&"no reply"),
            _ => Outcome::Ok,
        });
    }
}

impl Drop for Inflight<'_> {
    fn drop(&mut self) {
        let mut stats = self.counters.0.lock().ignore_poison();
        stats.inflight -= 1;
        if self.is_served {
            stats.served += 1;
        } else {
            stats.failed += 1;
        }
    }
}
