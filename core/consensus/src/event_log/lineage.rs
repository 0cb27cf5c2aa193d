//! Identifies the history to which an offset belongs.
//!
//! A recovery or a restore can assign an offset to a second event. An offset is therefore always
//! paired with the generation and the term of its log entry. By Raft's log matching property, two
//! histories that agree on that pair also agree on all earlier events. Kafka's leader epochs
//! (KIP-101 and KIP-320) detect log truncation in the same way.

use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::ranges::EventRange;
use crate::entries::Retention;
use crate::ids::{Generation, Term};

/// The first event of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventStart {
    /// This many events before the end, according to a linearizable read.
    Last(u64),
    /// The oldest retained event.
    Oldest,
    /// The event at this position.
    At(EventPosition),
}

/// The events that a state has emitted and still retains.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EventHistory {
    pub(crate) generation: Option<Generation>,
    pub(crate) lineage: EventLineage,
    /// The first retained offset.
    pub(crate) first: u64,
    pub(crate) retention: Retention,
}

/// The number of epochs above which a lineage forgets those whose events are no longer retained.
/// Positions in such epochs are assumed valid.
const EPOCHS_MAX: usize = 1_024;

/// The number of bytes of an epoch that identify the generation.
const GENERATION_LEN: usize = 24;

/// A generation and a term. The epochs of one generation are ordered by their terms.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct EventEpoch(pub [u8; 32]);

impl EventEpoch {
    /// The epoch of a position whose history is unknown, of offsets that a restore has skipped, and
    /// of events that an operator has declared lost.
    pub const NONE: Self = Self([0; 32]);

    /// Returns the epoch of the entries of `term`.
    #[must_use]
    pub fn new(generation: Generation, term: Term) -> Self {
        let mut bytes = *generation.0.as_bytes();
        bytes[GENERATION_LEN..].copy_from_slice(&term.0.to_be_bytes());
        Self(bytes)
    }

    /// Returns whether the epoch belongs to `generation`.
    #[must_use]
    pub fn is_of(&self, generation: Generation) -> bool {
        self.generation() == &generation.0.as_bytes()[..GENERATION_LEN]
    }

    pub(crate) fn term(&self) -> Term {
        Term(u64::from_be_bytes(std::array::from_fn(|at| {
            self.0[GENERATION_LEN + at]
        })))
    }

    fn generation(&self) -> &[u8] {
        &self.0[..GENERATION_LEN]
    }
}

/// A position between two events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventPosition {
    /// The epoch of the previous event.
    pub epoch: EventEpoch,
    /// The offset of the next event.
    pub next: u64,
}

/// The reason why a position is not part of a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PositionError {
    /// The offset has not been assigned yet.
    BeyondEnd {
        /// The requested offset.
        offset: u64,
        /// The offset of the next event.
        end: u64,
    },
    /// The events that led to the position differ from this history, possibly from this offset on.
    Reused(u64),
}

/// The number of events of a group, and their epochs. Cloning is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventLineage {
    end: u64,
    /// Each epoch with the offset of its first event, in ascending order.
    epochs: Arc<Vec<(EventEpoch, u64)>>,
}

impl EventLineage {
    /// Returns the offset of the next event.
    #[must_use]
    pub const fn end(&self) -> u64 {
        self.end
    }

    /// Assigns the next `count` offsets to `epoch`.
    pub fn extend(&mut self, epoch: EventEpoch, count: u64) {
        if count > 0 && self.epochs.last().is_none_or(|(last, _)| *last != epoch) {
            Arc::make_mut(&mut self.epochs).push((epoch, self.end));
        }
        self.end = self.end.saturating_add(count);
    }

    /// Returns whether [`forget_before`](Self::forget_before) may have an effect.
    pub(crate) fn is_long(&self) -> bool {
        self.epochs.len() > EPOCHS_MAX
    }

    /// Forgets the oldest epochs that exceed the limit, if they end before the offset `first`.
    pub(crate) fn forget_before(&mut self, first: u64) {
        let started = self.epochs.partition_point(|(_, start)| *start <= first);
        let excess = self.epochs.len().saturating_sub(EPOCHS_MAX);
        let count = excess.min(started.saturating_sub(1));
        if count > 0 {
            Arc::make_mut(&mut self.epochs).drain(..count);
        }
    }

    /// Assigns `offsets` to no epoch, so that members and consumers skip them.
    pub(crate) fn erase(&mut self, offsets: &Range<u64>) {
        let end = offsets.end.min(self.end);
        if offsets.start >= end {
            return;
        }
        let after = self.epoch_at(end).0.filter(|_| end < self.end);
        let epochs = Arc::make_mut(&mut self.epochs);
        epochs.retain(|(_, first)| !(offsets.start..=end).contains(first));
        epochs.push((EventEpoch::NONE, offsets.start));
        epochs.extend(after.map(|epoch| (epoch, end)));
        epochs.sort_by_key(|(_, first)| *first);
        epochs.dedup_by_key(|(epoch, _)| *epoch);
    }

    /// Returns the events from the offset `first` on, as one range for each epoch.
    pub fn ranges_from(&self, first: u64) -> impl Iterator<Item = EventRange> + '_ {
        let started = self.epochs.partition_point(|(_, start)| *start <= first);
        let ranges = (started.saturating_sub(1)..self.epochs.len()).map(move |at| EventRange {
            epoch: self.epochs[at].0,
            first: self.epochs[at].1.max(first),
            end: self.epochs.get(at + 1).map_or(self.end, |(_, next)| *next),
        });
        ranges.filter(|range| range.epoch != EventEpoch::NONE && range.first < range.end)
    }

    /// Returns the epoch of the event at `offset`, and the offset at which that epoch ends. The
    /// epoch is `None` if it is no longer listed.
    #[must_use]
    pub fn epoch_at(&self, offset: u64) -> (Option<EventEpoch>, u64) {
        let next = self.epochs.partition_point(|(_, first)| *first <= offset);
        let epoch = next.checked_sub(1).map(|at| self.epochs[at].0);
        (epoch, self.epochs.get(next).map_or(self.end, |it| it.1))
    }

    /// Returns the offset up to which the events of `epoch` that start at `first` belong to this
    /// history. The result is at most `first` if none of them do.
    #[must_use]
    pub fn valid_until(&self, epoch: EventEpoch, first: u64) -> u64 {
        match self.epoch_at(first) {
            (Some(ours), _) if ours != epoch => first,
            (_, end) => end,
        }
    }

    /// Returns the position before the event at `next`.
    #[must_use]
    pub fn position(&self, next: u64) -> EventPosition {
        let epoch = next.checked_sub(1).and_then(|last| self.epoch_at(last).0);
        let epoch = epoch.unwrap_or(EventEpoch::NONE);
        EventPosition { epoch, next }
    }

    /// Checks that the events before `position` belong to this history.
    ///
    /// # Errors
    ///
    /// Fails if they do not. The result is final only if the lineage is up to date.
    pub fn check(&self, position: EventPosition) -> Result<(), PositionError> {
        let EventPosition { epoch, next } = position;
        let ours = self.position(next).epoch;
        let is_same = ours == epoch || [ours, epoch].contains(&EventEpoch::NONE);
        if next <= self.end && is_same {
            return Ok(());
        }
        if epoch == EventEpoch::NONE {
            let offset = next;
            let end = self.end;
            return Err(PositionError::BeyondEnd { offset, end });
        }
        let mut epochs = self.epochs.iter();
        let earlier = epochs.rfind(|(it, _)| it.generation() == epoch.generation() && *it <= epoch);
        let common = match earlier {
            Some((_, first)) => self.epoch_at(*first).1,
            None => {
                let first = self.epochs.iter().find(|it| it.0 != EventEpoch::NONE);
                first.map_or(self.end, |it| it.1)
            }
        };
        Err(PositionError::Reused(common.min(next)))
    }

    /// Returns the position at which a subscription starts. `oldest` is the first retained offset.
    ///
    /// # Errors
    ///
    /// Fails like [`check`](Self::check).
    pub fn resolve(&self, start: EventStart, oldest: u64) -> Result<EventPosition, PositionError> {
        Ok(self.position(match start {
            EventStart::Last(count) => self.end.saturating_sub(count).max(oldest),
            EventStart::Oldest => oldest,
            EventStart::At(position) => self.check(position).map(|()| position.next)?,
        }))
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Digest;

    use super::*;

    fn epoch(generation: u8, term: u64) -> EventEpoch {
        EventEpoch::new(Generation(Digest::from_bytes([generation; 32])), Term(term))
    }

    fn check(lineage: &EventLineage, epoch: EventEpoch, next: u64) -> Result<(), PositionError> {
        lineage.check(EventPosition { epoch, next })
    }

    #[test]
    fn a_recovery_invalidates_only_the_positions_after_the_lost_events() {
        let mut lineage = EventLineage::default();
        lineage.extend(epoch(1, 1), 10);
        lineage.extend(epoch(1, 2), 5);
        lineage.extend(epoch(2, 4), 10);
        assert_eq!(check(&lineage, epoch(1, 1), 10), Ok(()));
        assert_eq!(check(&lineage, epoch(1, 2), 15), Ok(()));
        let reused = |offset| Err(PositionError::Reused(offset));
        assert_eq!(check(&lineage, epoch(1, 2), 16), reused(15));
        assert_eq!(check(&lineage, epoch(1, 2), 99), reused(15));
        assert_eq!(check(&lineage, epoch(1, 1), 12), reused(10));
        assert_eq!(check(&lineage, epoch(1, 3), 20), reused(15));
        assert_eq!(check(&lineage, epoch(9, 1), 3), reused(0));
        let beyond = PositionError::BeyondEnd {
            offset: 26,
            end: 25,
        };
        assert_eq!(check(&lineage, EventEpoch::NONE, 26), Err(beyond));
    }

    #[test]
    fn offsets_that_a_restore_has_skipped_are_missing_but_not_reused() {
        let mut lineage = EventLineage::default();
        lineage.extend(EventEpoch::NONE, 100);
        lineage.extend(epoch(2, 1), 10);
        assert_eq!(check(&lineage, epoch(1, 1), 50), Ok(()));
        let reused = Err(PositionError::Reused(100));
        assert_eq!(check(&lineage, epoch(1, 1), 105), reused);
        assert_eq!(lineage.valid_until(epoch(1, 1), 50), 50);
    }

    #[test]
    fn only_the_epochs_of_retained_events_exceed_the_limit() {
        let mut lineage = EventLineage::default();
        (1..=2_000).for_each(|term| lineage.extend(epoch(1, term), 1));
        lineage.forget_before(100);
        assert_eq!(lineage.epochs.len(), 1_900);
        lineage.forget_before(2_000);
        assert_eq!(lineage.epochs.len(), EPOCHS_MAX);
        assert_eq!(check(&lineage, epoch(1, 5), 5), Ok(()));
    }

    #[test]
    fn lost_events_are_skipped_and_invalidate_no_position() {
        let mut lineage = EventLineage::default();
        lineage.extend(epoch(1, 1), 10);
        lineage.extend(epoch(1, 2), 10);
        for lost in [2..4, 4..5, 8..12, 19..99] {
            lineage.erase(&lost);
        }
        lineage.extend(epoch(1, 2), 1);
        let ranges = lineage.ranges_from(1).map(|range| range.offsets());
        assert_eq!(ranges.collect::<Vec<_>>(), [1..2, 5..8, 12..19, 20..21]);
        for next in 1..=21 {
            let term = if next <= 10 { 1 } else { 2 };
            assert_eq!(check(&lineage, epoch(1, term), next), Ok(()));
        }
    }
}
