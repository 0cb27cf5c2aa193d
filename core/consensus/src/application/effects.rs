//! The time, the timers and the events of a state machine.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smalti_base::error::{Error, ErrorKind, invalid_input};
use smalti_base::id::Digest;
use smalti_base::time::{Duration, WallTime};
use smalti_base::value::SequenceOrder;
use smalti_base::{value, wire};

use super::apply_context::{ApplyContext, TIMERS_MAX};
use crate::entries::{EventLimits, Retention};
use crate::event_log::{
    BatchDigests, EVENT_LEN_MAX, EventBatch, EventDigest, EventEpoch, EventLineage, OrderDigest,
};
use crate::ids::{Index, LogTime, Term};

/// The size in bytes at which a batch takes no further event.
const BATCH_LEN: usize = 64 << 10;

/// The size in bytes of the events that a member emits before the driver must take them.
const UNTAKEN_MAX: usize = 16 << 20;

/// The interval of the log clock, in microseconds, at which members compare their events.
const CHECKPOINT_INTERVAL: u64 = 1_000_000;

/// The maximum number of checkpoints that wait to be taken. A digest covers all earlier events, so
/// the older checkpoints are dropped.
const CHECKPOINTS_MAX: usize = 4;

/// A summary of all events up to a log entry, which members compare.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct EventCheckpoint {
    /// The offset of the next event.
    pub end: u64,
    /// The digest of the events before `end`.
    pub digest: EventDigest,
}

impl EventCheckpoint {
    fn of(state: &EffectsState) -> Self {
        Self {
            end: state.lineage.end(),
            digest: state.digest,
        }
    }
}

/// The replicated part of the effects. Cloning is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EffectsState {
    /// The latest time in the log.
    pub(crate) time: LogTime,
    pub(crate) lineage: EventLineage,
    /// The digest of all events that this history has emitted.
    pub(crate) digest: EventDigest,
    /// The state machine's clock in microseconds. It advances with `time`, but restoring a backup
    /// also restores this clock, so that the deadlines in the backup remain meaningful.
    elapsed: u64,
    /// The deadline of each timer.
    timers: im::OrdMap<u64, u64>,
    /// The timers, ordered by deadline and id.
    queue: im::OrdSet<(u64, u64)>,
    /// The first offset that retention must not remove.
    hold: Option<u64>,
    pub(crate) limits: EventLimits,
    /// The first retained offset when the hold or the limits last changed.
    pub(crate) trimmed: u64,
    /// The digest of the backup from which the events come, until its state is restored too.
    pub(crate) restoring: Option<Digest>,
}

/// The effects as a backup stores them.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct StoredEffects {
    elapsed: u64,
    timers: Vec<(u64, u64)>,
    hold: Option<u64>,
    end: u64,
    #[serde(with = "crate::stored")]
    retention: Retention,
    /// The timestamp at which the clock showed `elapsed`.
    wall: WallTime,
}

impl StoredEffects {
    /// Advances the clock by the wall-clock time that has passed until `now`.
    pub(crate) fn count_age(&mut self, now: WallTime) {
        self.elapsed = self.elapsed.saturating_add(micros(now.since(self.wall)));
    }

    /// Returns the offset from which a restore erases the group's events, if it erases any.
    ///
    /// A hold shows that the state has a cursor into its events, which the restore moves back.
    pub(crate) fn first_erased(&self) -> Option<u64> {
        self.hold.map(|_| self.end)
    }
}

/// Returns the number of events that the group had emitted, according to the `effects` of a backup.
///
/// # Errors
/// Fails if `effects` cannot be decoded.
pub fn emitted_events(effects: &[u8]) -> Result<u64, wire::WireDecodeError> {
    wire::decode(effects).map(|stored: StoredEffects| stored.end)
}

/// Returns the offset from which restoring a backup with these `effects` erases the group's events,
/// or `None` if the events remain.
///
/// # Errors
/// Fails if `effects` cannot be decoded.
pub fn first_erased_event(effects: &[u8]) -> Result<Option<u64>, wire::WireDecodeError> {
    wire::decode(effects).map(|stored: StoredEffects| stored.first_erased())
}

impl EffectsState {
    /// Returns the first retained offset at or after `from`, or the end.
    pub(crate) fn first_retained(&self, from: u64) -> u64 {
        let end = self.lineage.end();
        let counted = end.saturating_sub(self.limits.retention.messages.unwrap_or(u64::MAX));
        let excess = self
            .limits
            .floor
            .max(counted)
            .min(self.hold.unwrap_or(u64::MAX));
        let first = from.max(self.trimmed).max(excess).min(end);
        match self.lineage.epoch_at(first) {
            (Some(EventEpoch::NONE), skipped_until) => skipped_until,
            _ => first,
        }
    }

    /// Encodes the parts that a backup contains.
    pub(crate) fn encode(&self) -> Bytes {
        // Safety: without its timers, a member would emit other events at the same offsets.
        let timers = self
            .timers
            .iter()
            .filter(|_| !smalti_base::mutant!(SnapshotOmitsTimers));
        let stored = StoredEffects {
            elapsed: self.elapsed,
            timers: timers.map(|(id, at)| (*id, *at)).collect(),
            hold: self.hold,
            end: self.lineage.end(),
            retention: self.limits.retention,
            wall: self.time.wall,
        };
        Bytes::from(wire::encode(&stored).expect("numbers can always be encoded"))
    }

    /// Replaces the parts that a backup contains. Offsets never decrease.
    pub(crate) fn restore(&mut self, stored: &StoredEffects) {
        self.elapsed = stored.elapsed;
        self.hold = stored.hold;
        self.set_retention(stored.retention);
        self.timers = stored.timers.iter().copied().collect();
        self.queue = self.timers.iter().map(|(id, at)| (*at, *id)).collect();
        let skipped = stored.end.saturating_sub(self.lineage.end());
        self.lineage.extend(EventEpoch::NONE, skipped);
    }

    /// Replaces the limits. The caller must first record the removed events in `trimmed`.
    fn set_retention(&mut self, retention: Retention) {
        if self.limits.retention != retention {
            let floor = 0;
            self.limits = EventLimits { floor, retention };
        }
    }

    /// Returns the state machine's clock at an entry with this `time`, if a timer is due by then.
    pub(crate) fn clock_if_due(&self, time: LogTime) -> Option<Duration> {
        let delta = time.elapsed.saturating_sub(self.time.elapsed);
        let elapsed = self.elapsed.saturating_add(delta);
        (self.queue.get_min()?.0 <= elapsed).then(|| Duration::from_micros(elapsed))
    }

    pub(crate) fn timer_count(&self) -> u64 {
        self.timers.len() as u64
    }

    /// Returns the [`LogTime::elapsed`] at which the next timer is due.
    pub(crate) fn next_deadline(&self) -> Option<u64> {
        let left = self.queue.get_min()?.0.saturating_sub(self.elapsed);
        Some(self.time.elapsed.saturating_add(left))
    }
}

/// The time, the timers and the events of a state machine, which can stand in for a group in unit
/// tests.
///
/// # Examples
///
/// ```
/// # mod smalti { pub mod groups { pub use smalti_consensus::{application::*, ids::*}; } }
/// use std::time::Duration;
/// use smalti::groups::{Effects, Index, Term};
///
/// let effects = Effects::default();
/// // Pass this context to `apply`.
/// let context = effects.context(Index(1), Term(1));
/// context.emit(&"started".to_owned())?;
/// context.set_timer(7, Duration::from_secs(5))?;
///
/// assert_eq!(effects.take_events::<String>()?, ["started"]);
/// effects.advance(Duration::from_secs(5));
/// // Pass each due timer to `on_timer`.
/// assert_eq!(effects.pop_due_timer(), Some(7));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Default)]
pub struct Effects(RefCell<EffectsInner>);

#[derive(Debug, Default)]
struct EffectsInner {
    state: EffectsState,
    /// The epoch and the index of the current entry.
    epoch: EventEpoch,
    index: Index,
    /// The batches that the driver has not taken yet, and their size in bytes.
    batches: Vec<EventBatch>,
    batches_len: usize,
    /// The events that are not in a batch yet, and their number.
    buffer: BytesMut,
    count: u32,
    /// The digest before the events in the buffer, and whether those events are opaque.
    digest_before: EventDigest,
    is_opaque: bool,
    /// Whether the current entry is the first in its [`CHECKPOINT_INTERVAL`].
    is_checkpoint_due: bool,
    checkpoints: VecDeque<(Index, EventCheckpoint)>,
    order: OrderDigest,
    /// The values of `order` at the recent checkpoints and snapshot points.
    order_checkpoints: VecDeque<(Index, OrderDigest)>,
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000)).unwrap_or(u64::MAX)
}

impl EffectsInner {
    /// Returns the digest of the order, if it covers any sequence.
    fn order(&self) -> Option<OrderDigest> {
        Some(self.order).filter(|order| order.sequences > 0)
    }

    fn checkpoint_order(&mut self, index: Index) {
        if let Some(order) = self.order() {
            if self.order_checkpoints.len() == CHECKPOINTS_MAX {
                self.order_checkpoints.pop_front();
            }
            self.order_checkpoints.push_back((index, order));
        }
    }

    /// Moves the buffered events into a batch.
    fn seal(&mut self) {
        if self.count == 0 {
            return;
        }
        let count = std::mem::take(&mut self.count);
        let batch = EventBatch {
            first: self.state.lineage.end() - u64::from(count),
            count,
            epoch: self.epoch,
            index: self.index,
            time: self.state.time,
            digests: BatchDigests {
                before: self.digest_before,
                after: self.state.digest,
                is_opaque: self.is_opaque,
            },
            bytes: self.buffer.split().freeze(),
        };
        self.batches_len += batch.bytes.len();
        self.batches.push(batch);
    }
}

impl Effects {
    /// Returns the context of the entry at `index`, at the current time.
    ///
    /// # Examples
    ///
    /// ```
    /// # mod smalti { pub mod groups { pub use smalti_consensus::{application::*, ids::*}; } }
    /// use smalti::groups::{Effects, Index, Term};
    ///
    /// let effects = Effects::default();
    /// let context = effects.context(Index(17), Term(4));
    /// assert_eq!((context.index, context.next_offset()), (Index(17), 0));
    /// ```
    #[must_use]
    pub fn context(&self, index: Index, term: Term) -> ApplyContext<'_> {
        let EffectsInner { state, epoch, .. } = &mut *self.0.borrow_mut();
        // Only a test emits events outside of a log entry. Events without an epoch count as lost.
        if *epoch == EventEpoch::NONE {
            *epoch = EventEpoch([1; 32]);
        }
        ApplyContext {
            timestamp: state.time.wall,
            elapsed: Duration::from_micros(state.elapsed),
            effects: Some(self),
            ..ApplyContext::new(index, term)
        }
    }

    /// Advances the timestamp and the elapsed time, which both start at zero.
    ///
    /// # Examples
    ///
    /// ```
    /// # mod smalti { pub mod groups { pub use smalti_consensus::{application::*, ids::*}; } }
    /// use std::time::Duration;
    /// use smalti::groups::{Effects, Index, Term};
    ///
    /// let effects = Effects::default();
    /// effects.advance(Duration::from_secs(5));
    /// assert_eq!(effects.context(Index(1), Term(1)).elapsed, Duration::from_secs(5));
    /// ```
    pub fn advance(&self, duration: Duration) {
        let LogTime { wall, elapsed } = self.time();
        let delta = micros(duration);
        let time = LogTime {
            wall: WallTime::from_micros(wall.as_micros().saturating_add(delta)),
            elapsed: elapsed.saturating_add(delta),
        };
        self.begin_entry(EventEpoch::NONE, Index::ZERO, time);
    }

    /// Removes the earliest timer that is due, and returns its id.
    ///
    /// # Examples
    ///
    /// ```
    /// # mod smalti { pub mod groups { pub use smalti_consensus::{application::*, ids::*}; } }
    /// use std::time::Duration;
    /// use smalti::groups::{Effects, Index, Term};
    ///
    /// let effects = Effects::default();
    /// effects.context(Index(1), Term(1)).set_timer(7, Duration::from_secs(5))?;
    /// assert_eq!(effects.pop_due_timer(), None);
    /// effects.advance(Duration::from_secs(5));
    /// assert_eq!(effects.pop_due_timer(), Some(7));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn pop_due_timer(&self) -> Option<u64> {
        let state = &mut self.0.borrow_mut().state;
        state.queue.get_min().filter(|it| it.0 <= state.elapsed)?;
        let (_, id) = state.queue.remove_min()?;
        state.timers.remove(&id);
        Some(id)
    }

    /// Returns the events that were emitted since the last call.
    ///
    /// # Errors
    ///
    /// Fails if an event cannot be decoded as `E`.
    ///
    /// # Examples
    ///
    /// ```
    /// # mod smalti { pub mod groups { pub use smalti_consensus::{application::*, ids::*}; } }
    /// use smalti::groups::{Effects, Index, Term};
    ///
    /// let effects = Effects::default();
    /// effects.context(Index(1), Term(1)).emit(&42_u32)?;
    /// assert_eq!(effects.take_events::<u32>()?, [42]);
    /// assert!(effects.take_events::<u32>()?.is_empty());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn take_events<E: DeserializeOwned>(&self) -> Result<Vec<E>, value::DecodeError> {
        let batches = self.take_batches().into_iter();
        let events = batches.flat_map(|batch| batch.iter());
        events.map(|(_, event)| value::decode(&event)).collect()
    }

    pub(crate) fn from_state(state: EffectsState) -> Self {
        Self(RefCell::new(EffectsInner {
            order: OrderDigest::starting_at(state.lineage.end()),
            state,
            ..EffectsInner::default()
        }))
    }

    pub(crate) fn with_state<R>(&self, read: impl FnOnce(&EffectsState) -> R) -> R {
        read(&self.0.borrow().state)
    }

    pub(crate) fn time(&self) -> LogTime {
        self.with_state(|state| state.time)
    }

    /// Starts the entry of `epoch` at `index`, and advances the clocks to its `time`.
    pub(crate) fn begin_entry(&self, epoch: EventEpoch, index: Index, time: LogTime) {
        let inner = &mut *self.0.borrow_mut();
        inner.seal();
        inner.epoch = epoch;
        inner.index = index;
        let state = &mut inner.state;
        inner.is_checkpoint_due =
            time.elapsed / CHECKPOINT_INTERVAL > state.time.elapsed / CHECKPOINT_INTERVAL;
        if state.lineage.is_long() {
            let first = state.first_retained(0);
            state.trimmed = first;
            state.lineage.forget_before(first);
        }
        let delta = time.elapsed.saturating_sub(state.time.elapsed);
        state.time = LogTime {
            wall: time.wall,
            elapsed: state.time.elapsed + delta,
        };
        state.elapsed = state.elapsed.saturating_add(delta);
    }

    /// Ends the entry at `index`. The times in the log alone determine which entries have a
    /// checkpoint, so all members select the same entries.
    pub(crate) fn end_entry(&self, index: Index) {
        let inner = &mut *self.0.borrow_mut();
        if !std::mem::take(&mut inner.is_checkpoint_due) {
            return;
        }
        if inner.checkpoints.len() == CHECKPOINTS_MAX {
            inner.checkpoints.pop_front();
        }
        let checkpoint = EventCheckpoint::of(&inner.state);
        inner.checkpoints.push_back((index, checkpoint));
        inner.checkpoint_order(index);
    }

    /// Completes the digest of the order at the snapshot point `index`, and starts the next one.
    pub(crate) fn restart_order(&self, index: Index) {
        let inner = &mut *self.0.borrow_mut();
        inner.checkpoint_order(index);
        inner.order = OrderDigest::starting_at(inner.state.lineage.end());
    }

    /// Returns the digest of the order after the last entry that could emit events.
    pub(crate) fn last_order(&self) -> Option<(Index, OrderDigest)> {
        let inner = self.0.borrow();
        Some((inner.index, inner.order()?))
    }

    /// Returns the newest digests of the order since the last call.
    pub(crate) fn take_order_checkpoints(&self) -> VecDeque<(Index, OrderDigest)> {
        std::mem::take(&mut self.0.borrow_mut().order_checkpoints)
    }

    /// Returns the checkpoint of the last entry that could emit events, unless a snapshot includes
    /// that entry.
    pub(crate) fn last_checkpoint(&self) -> Option<(Index, EventCheckpoint)> {
        let inner = self.0.borrow();
        (inner.index > Index::ZERO).then(|| (inner.index, EventCheckpoint::of(&inner.state)))
    }

    /// Returns the newest checkpoints since the last call.
    pub(crate) fn take_checkpoints(&self) -> VecDeque<(Index, EventCheckpoint)> {
        std::mem::take(&mut self.0.borrow_mut().checkpoints)
    }

    /// Returns the id of each pending timer, with the elapsed time at which the timer is due.
    #[doc(hidden)]
    pub fn timers(&self) -> Vec<(u64, Duration)> {
        let state = &self.0.borrow().state;
        let timers = state.timers.iter();
        timers
            .map(|(id, at)| (*id, Duration::from_micros(*at)))
            .collect()
    }

    /// Returns the offset that was last passed to [`ApplyContext::retain_from`].
    #[doc(hidden)]
    pub fn hold(&self) -> Option<u64> {
        self.with_state(|state| state.hold)
    }

    /// Returns the encoded events that were emitted since the last call.
    #[doc(hidden)]
    pub fn take_batches(&self) -> Vec<EventBatch> {
        let inner = &mut *self.0.borrow_mut();
        inner.seal();
        inner.batches_len = 0;
        std::mem::take(&mut inner.batches)
    }

    /// Returns whether the driver should take the events before further entries are applied. Small
    /// commands can emit large events, so the size of the entries does not bound the memory.
    pub(crate) fn is_full(&self) -> bool {
        self.0.borrow().batches_len >= UNTAKEN_MAX
    }

    pub(crate) fn restore_backup(&self, stored: &StoredEffects) {
        let inner = &mut *self.0.borrow_mut();
        inner.seal();
        inner.state.trimmed = inner.state.first_retained(0);
        inner.state.restoring = None;
        inner.state.restore(stored);
    }

    /// Appends the events of `batch` that follow the existing ones, which must come from the same
    /// `backup`. They retain their epoch and their digests, so that the positions which consumers
    /// have saved remain valid.
    pub(crate) fn restore_events(&self, backup: Digest, batch: &EventBatch) {
        // Retention must wait for the state, which specifies the events that consumers still need.
        self.set_hold(Some(0));
        let inner = &mut *self.0.borrow_mut();
        inner.seal();
        let state = &mut inner.state;
        let Some(mut batch) = batch.slice(state.lineage.end(), u64::MAX) else {
            return;
        };
        let skipped = batch.first - state.lineage.end();
        state.lineage.extend(EventEpoch::NONE, skipped);
        state.lineage.extend(batch.epoch, batch.count.into());
        state.digest = batch.digests.after;
        state.restoring = Some(backup);
        batch.index = inner.index;
        batch.time.elapsed = state.time.elapsed;
        inner.batches_len += batch.bytes.len();
        inner.batches.push(batch);
    }

    pub(crate) fn push(
        &self,
        is_opaque: bool,
        encode: &mut dyn FnMut(&mut BytesMut) -> Result<SequenceOrder, value::EncodeError>,
    ) -> Result<u64, Error> {
        let inner = &mut *self.0.borrow_mut();
        if inner.buffer.len() >= BATCH_LEN || inner.is_opaque != is_opaque {
            inner.seal();
        }
        if inner.count == 0 {
            inner.digest_before = inner.state.digest;
            inner.is_opaque = is_opaque;
        }
        let start = inner.buffer.len();
        inner.buffer.put_u32_le(0);
        let encoded = encode(&mut inner.buffer).map_err(Error::from);
        let len = inner.buffer.len() - start - 4;
        let too_large = (len > EVENT_LEN_MAX).then(|| {
            invalid_input(format!(
                "event of {len} bytes exceeds the maximum of {EVENT_LEN_MAX} bytes"
            ))
        });
        let order = encoded.and_then(|order| too_large.map_or(Ok(order), Err));
        let order = order.inspect_err(|_| inner.buffer.truncate(start))?;
        inner.order.extend(order);
        inner.buffer[start..start + 4].copy_from_slice(&(len as u32).to_le_bytes());
        inner.count += 1;
        let event = &inner.buffer[start + 4..];
        inner.state.digest = inner.state.digest.extended(event, is_opaque);
        let offset = inner.state.lineage.end();
        inner.state.lineage.extend(inner.epoch, 1);
        Ok(offset)
    }

    pub(crate) fn set_hold(&self, hold: Option<u64>) {
        let state = &mut self.0.borrow_mut().state;
        state.trimmed = state.first_retained(0);
        state.hold = hold;
    }

    /// Removes the events before `floor`, unless they are held.
    pub(crate) fn raise_floor(&self, floor: u64) {
        let state = &mut self.0.borrow_mut().state;
        state.limits.floor = floor.min(state.lineage.end()).max(state.limits.floor);
    }

    /// Replaces the retention limits. Events that were already removed do not return.
    #[doc(hidden)]
    pub fn set_retention(&self, retention: Retention) {
        let state = &mut self.0.borrow_mut().state;
        state.trimmed = state.first_retained(0);
        state.set_retention(retention);
    }

    pub(crate) fn retention(&self) -> Retention {
        self.with_state(|state| state.limits.retention)
    }

    /// Records that the events at `offsets` are lost.
    pub(crate) fn erase_events(&self, offsets: &Range<u64>) {
        self.0.borrow_mut().state.lineage.erase(offsets);
    }

    pub(crate) fn set_timer(&self, id: u64, delay: Duration) -> Result<(), Error> {
        self.cancel_timer(id);
        let state = &mut self.0.borrow_mut().state;
        if state.timers.len() >= TIMERS_MAX {
            let message = format!("the number of timers exceeds the maximum of {TIMERS_MAX}");
            return Err(Error::new(ErrorKind::LimitExceeded, message));
        }
        // A timer never fires at the entry that has set it, so that the entry ends.
        let deadline = state.elapsed.saturating_add(micros(delay).max(1));
        state.timers.insert(id, deadline);
        state.queue.insert((deadline, id));
        Ok(())
    }

    pub(crate) fn cancel_timer(&self, id: u64) -> bool {
        let state = &mut self.0.borrow_mut().state;
        let deadline = state.timers.remove(&id);
        deadline.is_some_and(|deadline| state.queue.remove(&(deadline, id)).is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Emits one event for each number, and returns the batches. With `are_separate`, each event
    /// has its own batch. The numbers from 3 on are opaque.
    fn emit(numbers: Range<u8>, are_separate: bool) -> Vec<EventBatch> {
        let effects = Effects::default();
        let mut batches = Vec::new();
        for number in numbers {
            let context = effects.context(Index(1), Term(1));
            let emitted = match number {
                ..3 => context.emit(&number),
                _ => context.emit_encoded(&[number]),
            };
            assert!(emitted.is_ok());
            if are_separate {
                batches.extend(effects.take_batches());
            }
        }
        batches.extend(effects.take_batches());
        batches
    }

    #[test]
    fn a_slice_has_the_digests_of_its_offsets() {
        let batches = emit(0..6, false);
        assert_eq!(batches.len(), 2);
        for single in emit(0..6, true) {
            let batch = &batches[single.first as usize / 3];
            assert_eq!(batch.slice(single.first, single.end()), Some(single));
        }
    }

    #[test]
    fn the_digest_is_equal_in_all_builds() {
        let effects = Effects::default();
        let context = effects.context(Index(1), Term(1));
        let fields = std::collections::BTreeMap::from([(1_u8, vec![-2_i8, 3])]);
        let event = (fields, true, 0.5_f32, "more than eight bytes".to_owned());
        assert!(context.emit(&event).is_ok());
        assert!(context.emit_encoded(b"an opaque message").is_ok());
        let digests = effects.take_batches()[1].digests;
        assert_eq!(
            format!("{:?}", digests.after),
            "EventDigest(13593119146547778531)"
        );
    }
}
