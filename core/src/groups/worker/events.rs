//! Passes the emitted events to the store, and copies the events of a snapshot from other members.

use smalti_base::mutant;
use smalti_base::time::Duration;
use smalti_consensus::StorageError;
use smalti_consensus::events::{EventEpoch, EventLineage, EventPosition, EventStart, FollowStep};
use smalti_consensus::group::RequiredEvents;

use super::GroupWorker;
use crate::groups::GroupCredentials;
use crate::groups::inbox::Event;
use crate::groups::outputs::{EventClient, HeldWrite};
use crate::task::timer::Timer;
use crate::task::warn_limited;

/// The size in bytes at which copied events are written.
const COPY_BATCH_LEN: usize = 4 << 20;

/// The interval at which the progress of a transfer is logged.
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

impl GroupWorker {
    /// Publishes the events of the applied entries.
    pub(super) fn record_events(&mut self) {
        if self.state().is_none_or(|state| state.failed().is_some()) {
            return;
        }
        let machine = &mut self.parts.machine;
        let (status, batches) = (machine.event_status(), machine.take_events());
        self.parts.outputs.record(status, batches);
    }

    /// Handles the result of a job of the event store. Returns whether the job has succeeded.
    pub(super) fn events_written(&mut self, result: Result<Vec<HeldWrite>, StorageError>) -> bool {
        let parts = &mut self.parts;
        parts.machine.set_excess_events(parts.outputs.excess());
        let is_ok = result.is_ok();
        match result {
            Ok(released) => released
                .into_iter()
                .for_each(|(id, it)| self.submit(id, it)),
            Err(error) => self.handle(self.now(), Event::Stored(Err(error))),
        }
        is_ok
    }

    /// Waits until all queued events are written. Returns `false` if the disk has failed.
    async fn write_events(&mut self) -> bool {
        while self.parts.outputs.start_job() {
            let result = self.parts.outputs.finished().await;
            if !self.events_written(result) {
                return false;
            }
        }
        true
    }

    /// Stores the events that the pending slow step requires. Returns `false` if they are
    /// unavailable, or if the group is stopping.
    pub(super) async fn copy_events(&mut self, required: &RequiredEvents) -> bool {
        let RequiredEvents { lineage, is_switch } = required;
        if lineage.end() == 0 && self.parts.machine.event_status().lineage.end() == 0 {
            return true;
        }
        let closing = self.parts.closing.clone();
        self.parts.outputs.begin_copy(lineage, *is_switch);
        crate::select! {
            () = closing.cancelled() => false,
            is_complete = self.download(lineage) => is_complete,
        }
    }

    async fn download(&mut self, lineage: &EventLineage) -> bool {
        if !self.write_events().await {
            return false;
        }
        let (mut next, end) = (self.parts.outputs.stored_end(), lineage.end());
        if next >= end || mutant!(self.config(), EventsNotCopied) {
            return true;
        }
        let (tasks, group) = (self.parts.tasks.clone(), self.parts.name.clone());
        let epoch = EventEpoch::NONE;
        let start = EventStart::At(EventPosition { epoch, next });
        let credentials = GroupCredentials::new(self.parts.group);
        let client = EventClient::new(self.parts.groups.clone(), credentials, start);
        let mut client = client.requiring(lineage.position(end));
        let (mut timer, mut log_at) = (Timer::new(tasks.runtime().clone()), self.now());
        while next < end {
            if self.now() >= log_at {
                log_at = self.now() + PROGRESS_INTERVAL;
                tracing::info!(%group, offset = next, end, "copying events");
            }
            let step = crate::select! {
                () = self.serve_while_paused(&mut timer) => return false,
                step = client.next_unless_stalled() => step,
            };
            next = match step {
                Some(FollowStep::Events(batch)) => {
                    let copied = batch.slice(0, end);
                    copied
                        .into_iter()
                        .for_each(|it| self.parts.outputs.append(it));
                    batch.end()
                }
                Some(FollowStep::Missed(_, position)) => position.next,
                _ => {
                    warn_limited!(tasks, %group, offset = next, "failed to copy events; retrying");
                    return false;
                }
            };
            if self.parts.outputs.queued_len() >= COPY_BATCH_LEN && !self.write_events().await {
                return false;
            }
        }
        self.write_events().await
    }
}
