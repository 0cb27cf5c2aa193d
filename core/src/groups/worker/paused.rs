//! Enforces the timeouts of local requests while the member is paused.
//!
//! A paused member accepts no inputs, and copying the events of a large log can pause it for
//! minutes. The worker holds the inputs in the meantime, and continues to serve weak reads. A
//! simulation holds the inputs in the same way to make a replica lag.

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::time::{Duration, Instant};
use smalti_consensus::Outcome;

use super::GroupWorker;
use crate::buggify::BuggifyPoint;
use crate::groups::calls::Outcomes;
use crate::groups::error::QueryError;
use crate::groups::inbox::Event;
use crate::groups::query::Consistency;
use crate::runtime::oneshot;
use crate::task::timer::Timer;

/// The duration of a simulated lag. It is too short to cause an election with the default settings.
const LAG: Duration = Duration::from_millis(750);

/// The events that have arrived during a pause. Held messages and commands still count towards the
/// limits of the worker's queue.
#[derive(Default)]
pub(super) struct HeldEvents {
    /// The events, numbered in order of arrival.
    events: BTreeMap<u64, Event>,
    deadlines: BTreeSet<(Instant, u64)>,
    next: u64,
    /// The end of the current simulated lag.
    lag_until: Option<Instant>,
    /// The earliest start of the next simulated lag.
    next_lag: Instant,
}

impl HeldEvents {
    fn push(&mut self, event: Event, deadline: Option<Instant>) {
        self.events.insert(self.next, event);
        self.deadlines.extend(deadline.map(|at| (at, self.next)));
        self.next += 1;
    }

    fn pop_expired(&mut self, now: Instant) -> Option<Event> {
        self.deadlines.first().filter(|(at, _)| *at <= now)?;
        self.events.remove(&self.deadlines.pop_first()?.1)
    }

    /// Removes all events, and returns them in order of arrival.
    pub(super) fn take(&mut self) -> impl Iterator<Item = Event> + use<> {
        self.deadlines.clear();
        self.lag_until = None;
        std::mem::take(&mut self.events).into_values()
    }
}

impl GroupWorker {
    /// Handles `event`, or holds it until the pause has ended.
    pub(super) fn receive(&mut self, now: Instant, event: Event) {
        if matches!(event, Event::Message { .. }) && self.held.next_lag <= now {
            self.held.next_lag = now + 2 * LAG;
            if !self.published.is_leader() && BuggifyPoint::LaggingReplica.fires() {
                self.held.lag_until = Some(now + LAG);
            }
        }
        if !self.parts.machine.is_paused() && self.held.lag_until.is_none() {
            return self.handle(now, event);
        }
        let deadline = match &event {
            Event::Execute { sent, .. } => Some(*sent + self.parts.command_timeout),
            Event::Query { consistency, .. } => match consistency {
                Consistency::Weak => return self.handle(now, event),
                Consistency::Strong => Some(now + self.config().query_timeout),
            },
            _ => None,
        };
        self.held.push(event, deadline);
    }

    /// Handles the held events if the pause has ended. Returns whether there were any.
    pub(super) fn release_held(&mut self) -> bool {
        if self.held.events.is_empty() || self.parts.machine.is_paused() {
            return false;
        }
        let now = self.read_clocks();
        if self.held.lag_until.is_some_and(|end| now < end) {
            return false;
        }
        self.held.take().for_each(|event| self.receive(now, event));
        true
    }

    /// Returns the time at which the next request of a paused member times out, or a lag ends.
    pub(super) fn paused_deadline(&self) -> Option<Instant> {
        let held = self.held.deadlines.first().map(|(at, _)| *at);
        let is_paused = self.parts.machine.is_paused();
        let lag = self.held.lag_until.filter(|_| !is_paused);
        [held, lag, self.paused_read_deadline()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns the deadline of the oldest strong read that has started before the current pause.
    fn paused_read_deadline(&self) -> Option<Instant> {
        let (_, (started, _)) = self.reads.first_key_value()?;
        let is_paused = self.parts.machine.is_paused();
        is_paused.then(|| *started + self.config().query_timeout)
    }

    /// Fails the requests that have timed out during a pause.
    pub(super) fn expire_paused_requests(&mut self, now: Instant) {
        while let Some(event) = self.held.pop_expired(now) {
            self.reject(event, &Outcome::Cancelled, QueryError::TimedOut);
        }
        while self.paused_read_deadline().is_some_and(|at| at <= now)
            && let Some((_, (_, query))) = self.reads.pop_first()
        {
            query(Err(QueryError::TimedOut));
        }
    }

    /// Fails a request that has not reached the state machine, and therefore has had no effect.
    pub(super) fn reject(&self, event: Event, outcome: &Outcome, error: QueryError) {
        match event {
            Event::Execute {
                commands,
                cost,
                reply,
                ..
            } => self.reject_commands(commands.count() as usize, cost, reply, outcome),
            Event::Query { query, .. } => query(Err(error)),
            _ => {}
        }
    }

    /// Answers `count` commands that were not submitted, and returns their `cost` to the budget.
    pub(super) fn reject_commands(
        &self,
        count: usize,
        cost: usize,
        reply: oneshot::Sender<Outcomes>,
        outcome: &Outcome,
    ) {
        self.parts.budget.add_permits(cost);
        // The caller may have dropped its future.
        let _ = reply.send(Outcomes::all(count, outcome));
    }

    /// Serves the local requests of a paused member, until the group stops. Cancel safe.
    pub(super) async fn serve_while_paused(&mut self, timer: &mut Timer) {
        while self.stopped.is_none() {
            crate::select! {
                _ = timer.until(self.deadline()) => self.handle_timeout(),
                event = self.parts.events.recv() => match event {
                    Some(event) => self.receive(self.now(), event),
                    None => return,
                },
            }
            self.end_turn();
        }
    }
}
