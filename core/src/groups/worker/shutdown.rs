//! Ends a group on this node, and fails its pending requests.

use smalti_consensus::driver::{Outcome, Rejection, WriteId};

use super::{GroupWorker, StoreCleanup, WorkerExit};
use crate::groups::error::{QueryError, Stopped};
use crate::groups::member::inbox::Event;
use crate::groups::member::resources::SnapshotNeeds;
use crate::groups::status::event::GroupEvent;
use crate::observer;

impl GroupWorker {
    /// Returns the reason for a stop as the application has caused it. A node leaves its in-memory
    /// groups when it shuts down, and shuts down a member to forget its copy.
    pub(super) fn reported_reason(&self, reason: Stopped) -> Stopped {
        let is_volatile = self.parts.store.is_none();
        match reason {
            Stopped::Left if is_volatile && self.context.shutdown.is_cancelled() => {
                Stopped::ShutDown
            }
            Stopped::ShutDown if self.is_discarded => Stopped::Left,
            reason => reason,
        }
    }

    pub(super) fn end(&mut self, reason: Stopped) -> WorkerExit {
        self.has_ended = true;
        self.context.resources.set_demand(self.member.group, 0);
        self.context
            .resources
            .set_snapshots(self.member.group, SnapshotNeeds::default());
        let reason = self.reported_reason(reason);
        self.log.stopped(&reason);
        if reason == Stopped::Deleted {
            self.parts.data.feature.deleted();
        }
        self.leadership.end(observer::Outcome::Ok);
        if !matches!(reason, Stopped::Storage(_)) {
            // Some events are held until a write is durable. Release those whose writes were
            // already submitted, because the store completes submitted writes before it closes.
            for event in self.parts.machine.take_held_events(self.written) {
                self.event(event);
            }
        }
        self.publish_events();
        self.context.multiplexer.leave(self.member.group);
        // Publish the status first, so that callers that are rejected from now on can read the
        // reason.
        self.member
            .status
            .send_replace(self.published.after_stop(reason.clone()));
        self.member.status.end(reason.clone());
        self.member.budget.close();
        self.parts.events.close();
        while let Ok(event) = self.parts.events.try_recv() {
            match event {
                Event::Execute(it) => self.reject(it, &Outcome::Rejected(Rejection::Stopped)),
                Event::Query { query, .. } => query(Err(QueryError::Stopped(reason.clone()))),
                _ => {}
            }
        }
        self.calls.end_all();
        let reads = std::mem::take(&mut self.reads).into_values();
        for query in reads.map(|it| it.query).chain(self.weak_reads.drain(..)) {
            query(Err(QueryError::Stopped(reason.clone())));
        }
        let is_refused = is_mismatch(&reason) && !self.published.has_been_online;
        self.notice(GroupEvent::Stopped(reason));
        let machine = &self.parts.machine;
        // `forget` has the effect of an empty disk, which answers no former peer.
        let is_permanent = machine.ends_permanently() && !self.is_discarded;
        let is_deleted = machine.is_deleted();
        let must_delete = machine.must_delete_store() || is_deleted;
        let cleanup = if is_deleted {
            Some(StoreCleanup::RecordDeletion)
        } else if must_delete {
            Some(StoreCleanup::Forget)
        } else {
            is_refused.then_some(StoreCleanup::UndoJoin)
        };
        let departed = || self.parts.machine.departed_member(self.parts.after_leaving);
        WorkerExit {
            events_removal: must_delete.then(|| self.parts.outputs.removal()),
            departed: is_permanent.then(departed).flatten(),
            store: self.parts.store.take().filter(|_| cleanup.is_some()),
            cleanup,
        }
    }
}

/// Returns whether `reason` means that the state machine does not match the group's intact state.
const fn is_mismatch(reason: &Stopped) -> bool {
    matches!(
        reason,
        Stopped::Refused(_)
            | Stopped::Snapshot(_)
            | Stopped::Incompatible(_)
            | Stopped::IncompatibleVersion { .. }
            | Stopped::UndecodableCommand { .. }
    )
}

impl Drop for GroupWorker {
    /// Cleans up after a worker that ends early. This happens if the worker panics, or if a
    /// shutdown cancels its task because leaving the group took too long. Pending callers must not
    /// wait forever, and the other members must not consider the worker alive. The node may join
    /// the group again.
    fn drop(&mut self) {
        if self.has_ended {
            return;
        }
        // The store's task may have been cancelled too, so submitted writes may never complete.
        self.written = WriteId::default();
        self.end(if crate::task::is_task_panicking() {
            Stopped::Panicked("the group's worker panicked".into())
        } else {
            Stopped::ShutDown
        });
    }
}
