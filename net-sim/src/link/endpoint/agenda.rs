//! Which connections of an endpoint have something to do, and when.

use std::collections::VecDeque;

use smalti_base::time::Instant;

use super::Handle;

/// Keeps an endpoint from looking at all of its connections for each packet.
#[derive(Default)]
pub(super) struct Agenda {
    /// Connections that something has happened to, so that they may have something to send. Each is here once.
    touched: VecDeque<Handle>,
    /// When each connection has something due, and what; the latest first. Busy connections are at the end, where changes move little.
    due: Vec<(Instant, &'static str, Handle)>,
}

impl Agenda {
    /// The connection may have something to send.
    pub(super) fn touch(&mut self, handle: Handle) {
        if !self.touched.contains(&handle) {
            self.touched.push_back(handle);
        }
    }

    /// The connection that was touched first.
    pub(super) fn touched(&self) -> Option<Handle> {
        self.touched.front().copied()
    }

    /// The connection that was touched first has nothing to send until `due`.
    pub(super) fn settle(&mut self, due: Option<(Instant, &'static str)>) {
        let Some(handle) = self.touched.pop_front() else {
            return;
        };
        if let Some(place) = self.due.iter().rposition(|(.., of)| *of == handle) {
            self.due.remove(place);
        }
        if let Some((at, reason)) = due {
            let place = self.due.partition_point(|(other, ..)| *other > at);
            self.due.insert(place, (at, reason, handle));
        }
    }

    /// When the next connection has something due, and what.
    pub(super) fn next_due(&self) -> Option<(Instant, &'static str)> {
        self.due.last().map(|(at, reason, _)| (*at, *reason))
    }

    /// Touches a connection that has something due by `now`, and gives it.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<Handle> {
        let (.., handle) = self.due.pop_if(|(at, ..)| *at <= now)?;
        self.touch(handle);
        Some(handle)
    }
}
