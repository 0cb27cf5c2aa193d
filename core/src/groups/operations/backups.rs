//! Takes and restores backups of a group's state.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use smalti_base::id::{Digest, GroupId};
use smalti_base::text::Name;
use smalti_base::time::Duration;
use smalti_base::{mutant, wire};
use smalti_consensus::application::ReplicatedState as _;
use smalti_consensus::backup::{ERASING_RELEASE, RestoreOutcome, RestoreStep};
use smalti_consensus::config::Storage;
use smalti_consensus::creation::GroupInput;
use smalti_consensus::driver::{Input, Outcome, Rejection, Replaced};
use smalti_consensus::event_log::{EventBatch, EventLineage};
use smalti_consensus::ids::Version;
use smalti_consensus::storage::RestoreError;
use tokio::io::AsyncWrite;

use super::operate::force_creation;
use crate::groups::admin::backup::{Backup, BackupEncoder, BackupError, BackupInfo, BackupRecord};
use crate::groups::admin::operation::OperationRefused;
use crate::groups::error::{CommandError, QueryError, Stopped};
use crate::groups::member::calls::Outcomes;
use crate::groups::member::commands::COMMAND_TIMEOUT;
use crate::groups::member::inbox::Event;
use crate::groups::member::query::{Consistency, QueryState};
use crate::groups::node::table::MemberTable;
use crate::runtime::{BoxFuture, oneshot, run_blocking};
use crate::store::events::reader::{EventRead, EventStore};

/// The approximate size of a chunk of the state, in bytes.
const CHUNK_LEN: usize = 64 << 10;

/// How long a backup waits for the repair of messages that it cannot read.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(20);

/// The maximum size in bytes of a restore command, unless it holds one large batch of events.
const PART_LEN: usize = 256 << 10;

/// The maximum number of restore commands in flight.
const PARTS_IN_FLIGHT_MAX: usize = 16;

/// The number of requests to raise the release. A leader that has just been elected ignores one.
const RAISE_ATTEMPTS: usize = 3;

/// See [`Admin::backup`](crate::admin::Admin::backup).
pub(crate) fn backup<'a>(
    table: &'a MemberTable,
    group: GroupId,
    out: &'a mut (dyn AsyncWrite + Send + Unpin),
) -> BoxFuture<'a, Result<BackupInfo, BackupError>> {
    Box::pin(write_backup(table, group, out))
}

async fn write_backup(
    table: &MemberTable,
    group: GroupId,
    out: &mut (dyn AsyncWrite + Send + Unpin),
) -> Result<BackupInfo, BackupError> {
    let runtime = table.context().tasks.runtime();
    let taken = runtime.wall();
    let store = table
        .find(group)
        .and_then(|it| it.event_store.get().cloned())
        .ok_or(BackupError::NotAMember)?;
    let pin = EventPin {
        table,
        group,
        offset: store.pin(),
        store,
    };
    // A sealed generation rejects strong reads, but its state no longer changes.
    let consistency = match table.find(group).and_then(|it| it.live_status()) {
        Some(status) if status.is_sealed() => Consistency::Weak,
        _ => Consistency::Strong,
    };
    let read = read_state(table, group, consistency, COMMAND_TIMEOUT, |ours| {
        if ours.machine.status().flags.is_restoring {
            return Err(BackupError::Unavailable("a restore is in progress".into()));
        }
        let replaced = Replaced {
            version: ours.version.ok_or(BackupError::NotAMember)?,
            effects: ours.machine.encode_effects(),
            state: Vec::new(),
        };
        let state = ours.state;
        let events = ours.machine.retained_events();
        Ok((state.signature(), state.freeze(), replaced, events))
    });
    let (name, (machine, frozen, replaced, (lineage, first))) = read.await?;
    let events = first..lineage.end();
    let info = BackupInfo::new(group, &name, machine, taken, &replaced, events);
    let mut encoder = BackupEncoder::new(&info);
    // Creating the iterator may already encode the state.
    let chunks = std::iter::once_with(move || frozen.chunks(CHUNK_LEN));
    let mut chunks = Box::new(chunks.flatten());
    loop {
        let encode = move || (chunks.by_ref().take(PARTS_IN_FLIGHT_MAX).collect(), chunks);
        let encoded = run_blocking(&**runtime, "take a backup", encode).await;
        let Some((Some::<Vec<_>>(part), rest)) = encoded else {
            let cause = "see the node's log for the cause";
            return Err(BackupError::Undecodable(cause.into()));
        };
        let is_last = part.len() < PARTS_IN_FLIGHT_MAX;
        for chunk in part {
            encoder.write(out, &BackupRecord::Chunk(chunk)).await?;
        }
        if is_last {
            break;
        }
        chunks = rest;
    }
    for range in lineage.ranges_from(first) {
        let mut next = range.first;
        while next < range.end {
            let batches = pin.read(next..range.end, &lineage).await?;
            next = batches.last().map_or(range.end, EventBatch::end);
            encoder.write(out, &BackupRecord::Events(batches)).await?;
        }
    }
    encoder.write(out, &BackupRecord::End).await?;
    Ok(info)
}

/// Waits until this node has applied all writes that `group` has acknowledged, and returns
/// whether that has succeeded within the query timeout.
pub(in crate::groups) async fn catch_up(table: &MemberTable, group: GroupId) -> bool {
    let read = read_state(
        table,
        group,
        Consistency::Strong,
        Duration::ZERO,
        |_| Ok(()),
    );
    read.await.is_ok()
}

/// See [`Admin::restore`](crate::admin::Admin::restore).
pub(crate) fn restore<'a>(
    table: &'a MemberTable,
    group: GroupId,
    backup: Backup<'a>,
) -> BoxFuture<'a, Result<Version, BackupError>> {
    Box::pin(read_backup(table, group, backup))
}

async fn read_backup(
    table: &MemberTable,
    group: GroupId,
    mut backup: Backup<'_>,
) -> Result<Version, BackupError> {
    table
        .find(group)
        .and_then(|it| it.live_status())
        .ok_or(BackupError::NotAMember)?;
    let mut state = Vec::new();
    let mut record = backup.next().await?;
    while let BackupRecord::Chunk(chunk) = record {
        state.push(chunk);
        record = backup.next().await?;
    }
    let bytes = RestoreStep::encode_state(&backup.info().effects, &state);
    let digest = RestoreStep::digest(&bytes);
    // The offset after the restored events, if the backup's events are restored.
    let mut events_end = check_backup(table, group, backup.info(), state, bytes.len() as u64)
        .await?
        .then_some(0);
    // Create the group if it does not exist. If it exists, the creation fails harmlessly, and
    // the restore commands below wait until the node has joined the group.
    let _ = force_creation(table, group, true);
    let mut steps = RestoreSteps {
        table,
        group,
        in_flight: VecDeque::new(),
        has_parts: false,
    };
    while let BackupRecord::Events(batches) = record {
        if let Some(end) = &mut events_end {
            steps.send_events(digest, end, batches).await?;
        }
        record = backup.next().await?;
    }
    if !matches!(record, BackupRecord::End) {
        return Err(BackupError::Corrupt);
    }
    steps.has_parts = true;
    // Safety: under an earlier release, the later events would remain. A command can emit one until
    // the last step is applied, so the release is needed even if there is none yet.
    if events_end.is_none() && backup.info().erases_events_from().is_some() {
        steps.raise_release().await?;
    }
    for start in (0..bytes.len()).step_by(PART_LEN) {
        let part = RestoreStep::Part {
            after: start as u64,
            bytes: bytes.slice(start..bytes.len().min(start + PART_LEN)),
        };
        steps.send(&part).await?;
    }
    steps.wait_until_at_most(0).await?;
    let counts_age = table
        .find(group)
        .is_some_and(|it| it.settings.counts_downtime);
    let put = submit_step(
        table,
        group,
        &RestoreStep::Commit {
            digest,
            events_end,
            counts_age,
        },
    )?;
    steps.has_parts = false;
    let version = outcome(put.await.unwrap_or_default())?;
    table.context().creation.send(group, GroupInput::Restored);
    Ok(version)
}

/// Validates a backup of `len` bytes locally, because members that cannot decode it would stop.
/// Returns whether the group's events must be those of the backup.
async fn check_backup(
    table: &MemberTable,
    group: GroupId,
    info: &BackupInfo,
    state: Vec<bytes::Bytes>,
    len: u64,
) -> Result<bool, BackupError> {
    // The state is stored in the log, and then in a snapshot. The backup of the replaced state
    // uses the headroom.
    let limits = table
        .context()
        .resources
        .store
        .as_ref()
        .map(|store| store.limits().get());
    let missing = limits.map_or(0, |it| {
        it.reserve.saturating_add(2 * len).saturating_sub(it.spare)
    });
    let machine = info.machine;
    let has_events = !info.events().is_empty();
    let checked = read_state(
        table,
        group,
        Consistency::Weak,
        COMMAND_TIMEOUT,
        move |ours| {
            if ours.state.signature() != machine {
                return Err(BackupError::StateMachineMismatch);
            }
            let config = ours.machine.config();
            if missing > 0
                && config.storage == Storage::Durable
                && !mutant!(config, RestoreSpaceUnchecked)
            {
                return Err(BackupError::DiskFull(missing));
            }
            let required = ours
                .state
                .check_backup(&state)
                .map_err(|RestoreError(reason)| BackupError::Undecodable(reason.into()))?;
            CommandError::check_version(ours.machine.version_limit(), required)
                .map_err(|error| BackupError::Unavailable(error.to_string().into()))?;
            let has_room = ours.machine.retained_events().0.end() == 0
                || ours.machine.status().flags.is_restoring;
            Ok(ours.state.refers_to_events() || (has_events && has_room))
        },
    );
    Ok(checked.await?.1)
}

fn submit_step(
    table: &MemberTable,
    group: GroupId,
    step: &RestoreStep,
) -> Result<oneshot::ReplyReceiver<Outcomes>, BackupError> {
    let outcomes = table
        .find(group)
        .and_then(|it| it.submit_for_operator(step.command()));
    outcomes.ok_or(BackupError::NotAMember)
}

/// Runs `read` on the group's state, and returns the group's name with the result.
async fn read_state<R: Send + 'static>(
    table: &MemberTable,
    group: GroupId,
    consistency: Consistency,
    timeout: Duration,
    read: impl FnOnce(QueryState<'_>) -> Result<R, BackupError> + Send + 'static,
) -> Result<(Name, R), BackupError> {
    let member = table.find(group).ok_or(BackupError::NotAMember)?;
    if member.is_passive {
        return Err(BackupError::Unavailable(
            OperationRefused::Passive.to_string().into(),
        ));
    }
    let (reply, answer) = oneshot::channel();
    let query = Box::new(move |state: Result<QueryState<'_>, QueryError>| {
        // The caller may have dropped its future.
        let _ = reply.send(state.map_err(BackupError::from).and_then(read));
    });
    let event = Event::Query {
        query,
        consistency,
        timeout,
    };
    let name = member.inbox.send(event).then(|| member.name.clone());
    drop(member);
    let name = name.ok_or(BackupError::NotAMember)?;
    let answer = answer.await;
    let answer = answer.unwrap_or_else(|_| Err(QueryError::Stopped(Stopped::ShutDown).into()));
    Ok((name, answer?))
}

/// Prevents the removal of the events that a backup has not read yet.
struct EventPin<'a> {
    table: &'a MemberTable,
    group: GroupId,
    store: Arc<EventStore>,
    offset: Arc<AtomicU64>,
}

impl EventPin<'_> {
    /// Releases the events before `offsets`, and reads the first ones according to `lineage`.
    async fn read(
        &self,
        offsets: std::ops::Range<u64>,
        lineage: &EventLineage,
    ) -> Result<Vec<EventBatch>, BackupError> {
        let offset = offsets.start;
        self.offset.store(offset, Ordering::Relaxed);
        let is_ours = |batch: &EventBatch| lineage.epoch_at(batch.first).0 == Some(batch.epoch);
        let runtime = self.table.context().tasks.runtime();
        let deadline = runtime.now() + REPAIR_TIMEOUT;
        let mut read = self.store.read_pinned(offsets.clone()).await;
        while matches!(read, EventRead::Damaged(_) | EventRead::Failed) && runtime.now() < deadline
        {
            let retry_at = runtime.now() + REPAIR_TIMEOUT / 100;
            runtime.sleep_until(retry_at, "wait for a repair").await;
            read = self.store.read_pinned(offsets.clone()).await;
        }
        match read {
            EventRead::Events(batches) if batches.iter().all(is_ours) => Ok(batches),
            EventRead::Stopped => Err(BackupError::NotAMember),
            EventRead::Trimmed(_) => Err(BackupError::Unavailable(
                format!(
                    "the message at offset {offset} was erased or declared lost during the \
                     backup; try again"
                )
                .into(),
            )),
            _ => Err(BackupError::Unavailable(
                format!(
                    "the message at offset {offset} is damaged, and no other member has repaired it"
                )
                .into(),
            )),
        }
    }
}

impl Drop for EventPin<'_> {
    fn drop(&mut self) {
        self.offset.store(u64::MAX, Ordering::Relaxed);
        self.table
            .send_event(self.group, Event::Input(Input::EventsUnpinned));
    }
}

/// The commands of a restore in progress. Dropping it makes the members discard the parts of the
/// state that they have received.
struct RestoreSteps<'a> {
    table: &'a MemberTable,
    group: GroupId,
    in_flight: VecDeque<oneshot::ReplyReceiver<Outcomes>>,
    has_parts: bool,
}

impl RestoreSteps<'_> {
    async fn send(&mut self, step: &RestoreStep) -> Result<(), BackupError> {
        self.wait_until_at_most(PARTS_IN_FLIGHT_MAX - 1).await?;
        self.in_flight
            .push_back(submit_step(self.table, self.group, step)?);
        Ok(())
    }

    /// Makes the group use the rules under which a restore erases events.
    async fn raise_release(&mut self) -> Result<(), BackupError> {
        let mut blocker = None;
        for _ in 0..RAISE_ATTEMPTS {
            self.send(&RestoreStep::RAISE_RELEASE).await?;
            self.wait_until_at_most(0).await?;
            let read = |ours: QueryState<'_>| {
                let release = ours.machine.status().release;
                Ok((release, ours.machine.release_blocker(ERASING_RELEASE)))
            };
            let Self { table, group, .. } = *self;
            let read = read_state(table, group, Consistency::Weak, COMMAND_TIMEOUT, read);
            let release;
            (_, (release, blocker)) = read.await?;
            if release >= ERASING_RELEASE {
                return Ok(());
            }
        }
        let cause = blocker.map_or_else(
            || "the leader has not adopted it; connect all members".to_owned(),
            |blocker| blocker.to_string(),
        );
        let reason = format!(
            "erasing the events after the backup requires rules release {ERASING_RELEASE}, but \
             {cause}, and repeat the restore"
        );
        Err(BackupError::Unavailable(reason.into()))
    }

    /// Sends `batches`, which follow the offset `end`, and advances that offset.
    async fn send_events(
        &mut self,
        digest: Digest,
        end: &mut u64,
        batches: Vec<EventBatch>,
    ) -> Result<(), BackupError> {
        let mut rest = batches.into_iter().peekable();
        while let Some(first) = rest.next() {
            let after = *end;
            let mut len = first.len_in_memory();
            let mut batches = vec![first];
            while let Some(next) = rest.next_if(|next| len + next.len_in_memory() <= PART_LEN) {
                len += next.len_in_memory();
                batches.push(next);
            }
            *end = batches.iter().map(EventBatch::end).fold(after, u64::max);
            let step = RestoreStep::Events {
                digest,
                after,
                batches,
            };
            self.send(&step).await?;
        }
        Ok(())
    }

    /// Waits until the group has applied all steps except for the last `count`.
    async fn wait_until_at_most(&mut self, count: usize) -> Result<(), BackupError> {
        while self.in_flight.len() > count
            && let Some(step) = self.in_flight.pop_front()
        {
            outcome(step.await.unwrap_or_default()).map_err(|error| match error {
                // Only the final commit step changes the state.
                BackupError::Unknown => BackupError::Interrupted,
                error => error,
            })?;
        }
        Ok(())
    }
}

impl Drop for RestoreSteps<'_> {
    fn drop(&mut self) {
        if self.has_parts {
            // Send a commit step with a digest that matches no state, so that the members discard
            // the parts of the backup. If the node has left the group, the step cannot be sent. In
            // that case, the members discard the parts when the node's session ends.
            let step = RestoreStep::Commit {
                counts_age: false,
                digest: Digest::from_bytes([0; 32]),
                events_end: None,
            };
            drop(submit_step(self.table, self.group, &step));
        }
    }
}

/// Returns the result of one restore step.
fn outcome(outcomes: Outcomes) -> Result<Version, BackupError> {
    let mut result = Err(BackupError::Unknown);
    outcomes.for_each_result(1, |ended| {
        result = match ended {
            Some(Ok((version, output))) => match wire::decode(output) {
                Ok(RestoreOutcome::Done) => Ok(version),
                Ok(RestoreOutcome::Interrupted) => Err(BackupError::Interrupted),
                Ok(RestoreOutcome::HasEvents) => Err(BackupError::HasMessages),
                Ok(RestoreOutcome::Refused(reason)) => Err(BackupError::Undecodable(reason)),
                Err(_) => Err(BackupError::Unknown),
            },
            Some(Err(Outcome::Cancelled)) => {
                Err(BackupError::Unavailable("the command timed out".into()))
            }
            Some(Err(Outcome::Rejected(it @ (Rejection::Conflict(_) | Rejection::DiskFull)))) => {
                Err(BackupError::Unavailable(it.to_string().into()))
            }
            Some(Err(Outcome::Rejected(_) | Outcome::Discarded { .. })) => {
                Err(BackupError::Interrupted)
            }
            _ => Err(BackupError::Unknown),
        };
    });
    result
}

#[cfg(test)]
mod tests {
    use smalti_base::id::StoreId;

    use super::*;
    use crate::collections::{Map, MapChange, Set};
    use crate::network::isolated_runtime::IsolatedRuntime;

    #[test]
    fn backup_round_trips_through_bytes_and_restores() {
        let runtime = Arc::new(IsolatedRuntime::default());
        let network = runtime.node();
        let groups = network.groups();
        let prices = Map::<String, u64>::builder(&network, StoreId::from("prices")).online_writer();
        let prices = runtime.run(prices).unwrap();
        let insert = |key: &str, price| {
            let inserted = prices.insert(key.to_owned(), price);
            runtime.run(inserted).unwrap();
        };
        insert("bread", 3);
        let [group] = groups.joined()[..] else {
            panic!("expected exactly one group");
        };
        let mut bytes = Vec::new();
        let taken = runtime
            .run(backup(groups.table(), group, &mut bytes))
            .unwrap();
        insert("bread", 4);
        insert("wine", 9);
        let mut changes = prices.watch(None);
        let last = MapChange::Inserted("wine".to_owned(), 9);
        while !runtime
            .run(changes.next())
            .unwrap()
            .unwrap()
            .changes
            .contains(&last)
        {}

        let backup = runtime.run(Backup::open(&bytes[..])).unwrap();
        assert_eq!(backup.info(), &taken);
        let restored = runtime.run(restore(groups.table(), group, backup)).unwrap();
        assert_eq!(prices.get("bread"), Some(3));
        assert_eq!(prices.get("wine"), None);
        let lagged = runtime.run(changes.next()).unwrap().unwrap_err();
        assert_eq!(lagged.version, restored);
        insert("wine", 8);
        assert!(runtime.run(changes.next()).unwrap().is_ok());

        let words = Set::<String>::builder(&network, StoreId::from("words")).online_writer();
        let words = runtime.run(words).unwrap();
        let other = groups.joined().into_iter().find(|it| *it != group).unwrap();
        let backup = runtime.run(Backup::open(&bytes[..])).unwrap();
        let refused = runtime.run(restore(groups.table(), other, backup));
        assert_eq!(refused, Err(BackupError::StateMachineMismatch));
        // A collection of the same kind, but with different element types.
        let names =
            Map::<String, String>::builder(&network, StoreId::from("names")).online_writer();
        let names = runtime.run(names).unwrap();
        let known = [group, other];
        let other = groups.joined().into_iter().find(|it| !known.contains(it));
        let backup = runtime.run(Backup::open(&bytes[..])).unwrap();
        let refused = runtime.run(restore(groups.table(), other.unwrap(), backup));
        assert!(
            matches!(refused, Err(BackupError::Undecodable(_))),
            "{refused:?}"
        );
        assert!(words.is_empty() && names.is_empty());
    }
}
