//! Finds the criteria on fields that the messages lack.

use std::task::{Context, Poll};

use super::Fanout;

impl Fanout {
    /// Polls for the fields that some criteria compare and all messages have lacked so far.
    pub(in super::super) fn poll_lacking_fields(&self, cx: &Context<'_>) -> Poll<Vec<String>> {
        let mut state = self.lock();
        let lacking = state.fields.lacking();
        if lacking.is_empty() {
            state.field_watcher = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(lacking)
    }

    /// Stops checking a field, and returns whether no message has had it.
    pub(in super::super) fn finish_field_check(&self, name: &str) -> bool {
        self.lock().fields.remove(name)
    }
}
