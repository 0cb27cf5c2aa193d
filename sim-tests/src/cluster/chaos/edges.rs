//! Checks that conditions are edge-triggered.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use smalti_core::streams::{StreamConditions, Subscribed};

/// A checker that waits for a condition and for its negation. The two waits must complete
/// alternately, and each only when its condition is true.
pub(super) struct EdgeChecker {
    subscribed: Subscribed,
    unsubscribed: Subscribed,
    /// Whether `subscribed` completed last, or `None` if neither condition has completed.
    last: Option<bool>,
    seen: u64,
}

impl EdgeChecker {
    pub(super) fn new(when: &StreamConditions) -> Self {
        Self {
            subscribed: when.subscribed(),
            unsubscribed: when.unsubscribed(),
            last: None,
            seen: 0,
        }
    }

    /// Returns the total number of completions.
    pub(super) const fn seen(&self) -> u64 {
        self.seen
    }

    /// Polls for a violation and returns its description. Both conditions are polled every time, so
    /// that they observe the same states.
    pub(super) fn poll_violation(&mut self, cx: &mut Context<'_>) -> Poll<String> {
        let completed = [
            Pin::new(&mut self.subscribed).poll(cx) == Poll::Ready(Ok(())),
            Pin::new(&mut self.unsubscribed).poll(cx) == Poll::Ready(Ok(())),
        ];
        let now = match completed {
            [false, false] => return self.check_current(),
            [true, true] => {
                return Poll::Ready("a condition and its negation both completed".into());
            }
            [true, false] => true,
            [false, true] => false,
        };
        if self.last == Some(now) {
            return Poll::Ready(format!("a condition ({now}) has completed twice in a row"));
        }
        self.last = Some(now);
        self.seen += 1;
        self.check_current()
    }

    /// Checks that the condition that completed last is the one that currently holds.
    fn check_current(&self) -> Poll<String> {
        let (is, is_not) = (
            self.subscribed.is_condition_met(),
            self.unsubscribed.is_condition_met(),
        );
        if is == is_not || self.last != Some(is) {
            let last = self.last;
            return Poll::Ready(format!(
                "the last completed condition is {last:?}, but the current state is {is}"
            ));
        }
        Poll::Pending
    }
}
