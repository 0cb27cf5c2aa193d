//! Holds back the events that report a generation change until the change is durable.
//!
//! An application acts on such an event, for example by resubmitting discarded writes. Once it has
//! done so, a crash must not be able to undo the generation change.

use std::collections::VecDeque;

use smalti_base::mutant;

use crate::context::Context;
use crate::driver::{Event, Output, WriteId};

/// The held events in order, each with the write that it waits for.
///
/// The queue stays short. A generation change waits for a single write, and the events behind it
/// occur no more often than elections.
#[derive(Debug, Default)]
pub(super) struct HeldEvents(VecDeque<(WriteId, Event)>);

impl HeldEvents {
    /// Returns the next output that does not wait for a write.
    pub(super) fn next_output(&mut self, ctx: &mut Context) -> Option<Output> {
        loop {
            // Safety: a crash must not undo a change on which the application has acted.
            let is_early = mutant!(ctx.config, GenerationReportedBeforeDurable);
            if let Some(event) = self.pop(|write| is_early || ctx.disk.is_durable(write)) {
                return Some(Output::Event(event));
            }
            match ctx.outputs.pop_front()? {
                Output::Event(event) => {
                    if let Some(event) = self.hold(event, ctx.disk.latest()) {
                        return Some(Output::Event(event));
                    }
                }
                output => return Some(output),
            }
        }
    }

    /// Queues `event`, or returns it if its order does not matter. `latest` is the write that
    /// includes all changes so far.
    fn hold(&mut self, event: Event, latest: WriteId) -> Option<Event> {
        let write = match event {
            Event::Joined(_)
            | Event::LeftGeneration(_)
            | Event::Discarded(_)
            | Event::Recovered(_) => latest,
            // These events need no write of their own. They are queued because they describe the
            // current generation, and must not overtake the event that announces it.
            Event::Leader(..)
            | Event::Restored(_)
            | Event::Voting(_)
            | Event::LeaveRefused(_)
            | Event::TransferEnded(_)
            | Event::QuorumLost(_) => WriteId::default(),
            Event::Committed(_)
            | Event::RestoreFailed(_)
            | Event::CopyErased
            | Event::Suspended(_)
            | Event::Differs(..)
            | Event::Diverged(..) => return Some(event),
        };
        self.0.push_back((write, event));
        None
    }

    /// Returns the next event if its write is durable.
    pub(super) fn pop(&mut self, is_durable: impl FnOnce(WriteId) -> bool) -> Option<Event> {
        let (write, _) = self.0.front()?;
        if !is_durable(*write) {
            return None;
        }
        self.0.pop_front().map(|(_, event)| event)
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Digest;

    use super::*;
    use crate::ids::{Generation, Index};

    const JOINED: Event = Event::Joined(Generation(Digest::from_bytes([1; 32])));

    fn released(held: &mut HeldEvents, durable: u64) -> Vec<Event> {
        std::iter::from_fn(|| held.pop(|write| write <= WriteId(durable))).collect()
    }

    #[test]
    fn a_generation_change_and_later_events_wait_for_its_write() {
        let mut held = HeldEvents::default();
        for event in [Event::Voting(false), JOINED, Event::Voting(true)] {
            assert_eq!(held.hold(event, WriteId(2)), None);
        }
        assert_eq!(released(&mut held, 1), [Event::Voting(false)]);
        assert_eq!(released(&mut held, 2), [JOINED, Event::Voting(true)]);
    }

    #[test]
    fn commits_do_not_accumulate_behind_a_slow_write() {
        let mut held = HeldEvents::default();
        held.hold(JOINED, WriteId(1));
        let committed = Event::Committed(Index(1));
        assert_eq!(held.hold(committed.clone(), WriteId(2)), Some(committed));
    }
}
