//! Tracks the connections of an endpoint that have pending work or timers.

use std::collections::VecDeque;

use smalti_base::time::Instant;

use super::Handle;

/// A work queue and timer list, so that an endpoint need not scan all connections for each packet.
#[derive(Default)]
pub(super) struct ConnectionScheduler {
    /// The connections that may have something to send, without duplicates.
    touched: VecDeque<Handle>,
    /// The next deadline of each connection and its reason, latest first. Busy connections are
    /// therefore at the end, which makes their updates cheap.
    due: Vec<(Instant, &'static str, Handle)>,
}

impl ConnectionScheduler {
    /// Marks a connection as possibly having something to send.
    pub(super) fn touch(&mut self, handle: Handle) {
        if !self.touched.contains(&handle) {
            self.touched.push_back(handle);
        }
    }

    /// Returns the first marked connection.
    pub(super) fn touched(&self) -> Option<Handle> {
        self.touched.front().copied()
    }

    /// Unmarks the first marked connection and sets its next deadline to `due`.
    pub(super) fn settle(&mut self, due: Option<(Instant, &'static str)>) {
        let Some(handle) = self.touched.pop_front() else {
            return;
        };
        if let Some(index) = self.due.iter().rposition(|(.., of)| *of == handle) {
            self.due.remove(index);
        }
        if let Some((at, reason)) = due {
            let index = self.due.partition_point(|(other, ..)| *other > at);
            self.due.insert(index, (at, reason, handle));
        }
    }

    /// Returns the earliest deadline and its reason.
    pub(super) fn next_due(&self) -> Option<(Instant, &'static str)> {
        self.due.last().map(|(at, reason, _)| (*at, *reason))
    }

    /// Marks and returns a connection whose deadline is at or before `now`.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<Handle> {
        let (.., handle) = self.due.pop_if(|(at, ..)| *at <= now)?;
        self.touch(handle);
        Some(handle)
    }
}
