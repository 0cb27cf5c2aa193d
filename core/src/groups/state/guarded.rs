//! The wrapper that catches the panics of a replicated state, and skips entries for an operator.

use std::any::Any;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use smalti_base::id::{Digest, UniqueId};
use smalti_base::text::{DisplayText, Name};
use smalti_base::time::Duration;
use smalti_base::value;
use smalti_consensus::application::{
    ApplyBudget, ApplyContext, ChunkStream, FrozenState, OutputsBuilder, ReplicatedState,
    StateDigest,
};
use smalti_consensus::ids::{Index, Position, Version};
use smalti_consensus::storage::{CHUNK_LEN, ChunkReader, RestoreError};

use super::adapter::state_of;
use super::codec::push_refusal;
use super::frozen::{FrozenSnapshot, PendingDigests, digest};
use crate::buggify::BuggifyPoint;
use crate::groups::error::Stopped;
use crate::observer::{self, Event};
use crate::runtime::Variation;

/// The reason why a state machine has stopped, which is set at most once.
type FailureCell = Arc<OnceLock<Stopped>>;

/// A state whose methods may run application code. A panic stops this state, but not the node.
pub(in crate::groups) struct GuardedState {
    group: Name,
    state: Box<dyn ReplicatedState>,
    /// The log entries that an operator has told the members to skip.
    skipped: BTreeSet<Position>,
    /// See [`Variation::chunk_len`].
    short_chunk_len: Option<usize>,
    failed: FailureCell,
    /// Whether the state has changed since it was last published.
    changed: Cell<bool>,
    /// The last published version.
    published: Cell<Option<Version>>,
    /// The state digests to compare with other members.
    digests: Arc<PendingDigests>,
    /// The index of the last applied command, or `None` if the state was restored since then.
    latest: Option<Index>,
}

impl GuardedState {
    pub(in crate::groups) fn new(
        group: Name,
        state: Box<dyn ReplicatedState>,
        variation: &Variation,
    ) -> Self {
        Self {
            group,
            state,
            skipped: BTreeSet::new(),
            short_chunk_len: variation.chunk_len,
            failed: FailureCell::default(),
            changed: Cell::new(false),
            published: Cell::new(None),
            digests: Arc::default(),
            latest: None,
        }
    }

    /// Adds log entries whose commands are skipped.
    pub(in crate::groups) fn skipping(mut self, entries: BTreeSet<Position>) -> Self {
        self.skipped.extend(entries);
        self
    }

    /// Returns the digest with which the simulator compares states, and the length in bytes of the
    /// encoded state. Returns `None` after a failure.
    pub(in crate::groups) fn digest(&self) -> Option<(Digest, usize)> {
        let chunks = guard(&self.failed, || self.state.freeze().to_chunks(CHUNK_LEN))??;
        let len = chunks.iter().map(Bytes::len).sum();
        // Equal `Serialized` states can differ in the order of a `HashMap`, and in unused `Option`
        // fields that only one build has.
        if !self.is_canonical()
            && let Some(hash) = value::state_fingerprint(&state_of(&chunks).concat())
        {
            return Some((Digest::of("serialized state", &[&hash.to_le_bytes()]), len));
        }
        Some((digest(&chunks), len))
    }

    /// Returns the reason why the state machine has failed, if it has. Results produced after the
    /// failure must not be trusted.
    pub(in crate::groups) fn failed(&self) -> Option<&Stopped> {
        self.failed.get()
    }

    /// Marks the state as changed, and records a failure if the state machine refuses the state.
    fn check_refusal(&self) {
        self.changed.set(true);
        if let Some(Some(refusal)) = guard(&self.failed, || self.state.refusal()) {
            // The cell is still empty, because `guard` runs no code once a failure is recorded.
            let _ = self.failed.set(refusal.into());
        }
    }

    /// Runs an estimate. Its panic does not stop the state, because an operator may have skipped
    /// the entry. Otherwise, applying the entry panics too, and reports its position.
    fn charge(&self, budget: &mut ApplyBudget, estimate: impl FnOnce(&mut ApplyBudget)) {
        if self.failed().is_none() && catch_unwind(AssertUnwindSafe(|| estimate(budget))).is_err() {
            budget.exceed();
        }
    }

    /// Replaces the state with its own snapshot, which has no effect on a correct state machine.
    fn restore_own_snapshot(&mut self) {
        guard(&self.failed, || {
            let chunks = self.state.freeze().to_chunks(CHUNK_LEN)?;
            // The state is unchanged if the snapshot cannot be decoded. A group never uses such a
            // snapshot, and reports the error when it compacts its log.
            self.state.restore(ChunkReader::new(&chunks)).ok()?;
            observer::report(Event::SnapshotRestored);
            Some(())
        });
    }

    /// Calls `read` with the wrapped state, whose type must be `S`.
    ///
    /// # Errors
    /// Fails if `read` panics or the state machine has already failed.
    pub(in crate::groups) fn read<S: ReplicatedState, R>(
        &self,
        read: impl FnOnce(&S) -> R,
    ) -> Result<R, Stopped> {
        let answer = guard(&self.failed, || read(self.state.downcast()));
        answer.ok_or_else(|| self.failed().cloned().unwrap_or(Stopped::ShutDown))
    }
}

/// Runs application code. Returns `None` if the code panics or the state machine has already
/// failed, in which case the state may be inconsistent.
fn guard<R>(failed: &FailureCell, run: impl FnOnce() -> R) -> Option<R> {
    guard_with(failed, Stopped::Panicked, run)
}

/// Like [`guard`], but converts the panic message with `error`.
fn guard_with<R>(
    failed: &FailureCell,
    error: impl FnOnce(DisplayText) -> Stopped,
    run: impl FnOnce() -> R,
) -> Option<R> {
    if failed.get().is_some() {
        return None;
    }
    match catch_unwind(AssertUnwindSafe(run)) {
        Ok(result) => Some(result),
        Err(payload) => {
            // This cannot fail, because no application code runs after the first panic.
            let _ = failed.set(error(panic_message(&*payload).into()));
            None
        }
    }
}

/// Returns the message of a panic.
fn panic_message(payload: &(dyn Any + Send)) -> String {
    let panic_message = payload.downcast_ref::<&str>().copied();
    let panic_message =
        panic_message.or_else(|| payload.downcast_ref::<String>().map(String::as_str));
    panic_message
        .unwrap_or("panic without a message")
        .to_owned()
}

pub(super) const fn entry_of(context: ApplyContext) -> Position {
    Position {
        term: context.term,
        index: context.index,
    }
}

impl ReplicatedState for GuardedState {
    fn signature(&self) -> UniqueId {
        self.state.signature()
    }

    fn apply(
        &mut self,
        context: ApplyContext,
        commands: &mut dyn Iterator<Item = &[u8]>,
        outputs: &mut OutputsBuilder,
    ) {
        let entry = entry_of(context);
        if self.skipped.contains(&entry) {
            commands.for_each(|_| push_refusal(outputs));
            return;
        }
        if self.latest != Some(context.index) && BuggifyPoint::SnapshotRestore.fires_in(&self.group)
        {
            self.restore_own_snapshot();
        }
        let poisoned = |reason| Stopped::Poisoned { entry, reason };
        self.latest = Some(context.index);
        // The outputs are ignored after a panic.
        guard_with(&self.failed, poisoned, || {
            self.state.apply(context, commands, outputs);
        });
        self.check_refusal();
    }

    fn on_timer(&mut self, context: ApplyContext, id: u64) {
        let entry = entry_of(context);
        if !self.skipped.contains(&entry) {
            let poisoned = |reason| Stopped::Poisoned { entry, reason };
            self.latest = Some(context.index);
            guard_with(&self.failed, poisoned, || self.state.on_timer(context, id));
            self.check_refusal();
        }
    }

    fn charge_commands(&self, commands: &mut dyn Iterator<Item = &[u8]>, budget: &mut ApplyBudget) {
        self.charge(budget, |budget| {
            self.state.charge_commands(commands, budget);
        });
    }

    fn charge_timers(&self, elapsed: Duration, budget: &mut ApplyBudget) {
        self.charge(budget, |budget| self.state.charge_timers(elapsed, budget));
    }

    fn freeze(&self) -> Box<dyn FrozenState> {
        let snapshot = guard(&self.failed, || FrozenSnapshot {
            state: self.state.freeze(),
            short_chunk_len: self.short_chunk_len,
            is_canonical: self.is_canonical(),
            digests: self.latest.map(|index| (index, self.digests.clone())),
        });
        Box::new(GuardedSnapshot {
            snapshot,
            failed: self.failed.clone(),
        })
    }

    fn restore(&mut self, chunks: ChunkReader) -> Result<(), RestoreError> {
        observer::report(Event::SnapshotRestored);
        let restored = guard(&self.failed, || self.state.restore(chunks.clone()));
        self.latest = None;
        // Replace the digest queue. An earlier snapshot may still add a digest to the old queue,
        // and that digest must be ignored. It describes the state before this restore, which may
        // belong to a discarded generation.
        self.digests = Arc::default();
        // The decoder has not seen the whole snapshot, so it has no reason to refuse the state.
        chunks.check()?;
        self.check_refusal();
        match self.failed() {
            Some(reason) => Err(RestoreError(reason.to_string())),
            None => restored.unwrap_or(Ok(())),
        }
    }

    fn restore_backup(
        &mut self,
        context: ApplyContext,
        chunks: &[Bytes],
    ) -> Result<(), RestoreError> {
        let entry = entry_of(context);
        if self.skipped.contains(&entry) {
            return Err(RestoreError(
                "the entry was skipped by an operator".to_owned(),
            ));
        }
        let poisoned = |reason| Stopped::Poisoned { entry, reason };
        self.latest = None;
        if let Some(Err(error)) = guard_with(&self.failed, poisoned, || {
            self.state.restore_backup(context, chunks)
        }) {
            // Stop this member. Members with another build may have restored the backup, so this
            // member's state could diverge from theirs.
            let _ = self.failed.set(poisoned(error.0.into()));
        }
        self.check_refusal();
        Ok(())
    }

    fn check_backup(&self, chunks: &[Bytes]) -> Result<u32, RestoreError> {
        let checked = guard(&self.failed, || self.state.check_backup(chunks));
        checked.unwrap_or_else(|| Err(RestoreError("the state machine has failed".to_owned())))
    }

    fn refers_to_events(&self) -> bool {
        self.state.refers_to_events()
    }

    fn adds_data(&self) -> fn(&[u8]) -> bool {
        self.state.adds_data()
    }

    fn needed_release(&self) -> fn(&[u8]) -> u16 {
        self.state.needed_release()
    }

    fn set_cache_limit(&mut self, bytes: u64) {
        self.changed.set(true);
        guard(&self.failed, || self.state.set_cache_limit(bytes));
    }

    fn encoding_version(&self) -> u32 {
        self.state.encoding_version()
    }

    fn highest_required_version(&self) -> u32 {
        self.state.highest_required_version()
    }

    fn undecodable_values(&self) -> u64 {
        self.state.undecodable_values()
    }

    fn prepare_for_job(&self) {
        guard(&self.failed, || self.state.prepare_for_job());
    }

    /// Publishes the state if the state or its version has changed.
    fn publish(&self, version: Option<Version>) {
        let before = self.published.replace(version);
        if self.changed.replace(false) || before != version {
            guard(&self.failed, || self.state.publish(version));
        }
    }

    fn size_hint(&self) -> usize {
        guard(&self.failed, || self.state.size_hint()).unwrap_or(usize::MAX)
    }

    fn is_canonical(&self) -> bool {
        self.state.is_canonical()
    }

    fn take_digests(&self) -> Vec<(Index, StateDigest)> {
        self.digests.take()
    }
}

/// A snapshot of the state machine.
struct GuardedSnapshot {
    /// `None` if the state machine has failed.
    snapshot: Option<FrozenSnapshot>,
    failed: FailureCell,
}

impl FrozenState for GuardedSnapshot {
    fn chunks(&self, len: usize) -> ChunkStream {
        let snapshot = self.snapshot.as_ref();
        let mut chunks = snapshot.and_then(|state| guard(&self.failed, || state.chunks(len)));
        let failed = self.failed.clone();
        Box::new(std::iter::from_fn(move || {
            let next = chunks
                .as_mut()
                .and_then(|chunks| guard(&failed, || chunks.next()));
            next.unwrap_or(Some(None))
        }))
    }
}

#[cfg(test)]
mod tests;
