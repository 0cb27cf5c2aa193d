//! The durable contents of a disk.

use super::StoreImage;
use crate::entries::{Configuration, Entry, Payload};
use crate::group::GroupMachine;
use crate::ids::{Index, Position};
use crate::storage::{HardState, Recovered, Write};

/// The durable contents of a disk for one group.
#[derive(Clone, Debug, Default)]
pub struct Image {
    store: StoreImage,
    hard_state: Option<HardState>,
    /// The configuration in the snapshot.
    configuration: Option<Configuration>,
    /// Whether data was lost since the last write.
    is_damaged: bool,
}

impl Image {
    /// Applies a write that has become durable.
    ///
    /// # Panics
    /// Panics if the write is inconsistent with the current contents.
    pub(super) fn apply(&mut self, write: Write) {
        self.is_damaged = false;
        if write.reset {
            self.configuration = None;
        }
        if let Some(manifest) = &write.snapshot {
            self.configuration = Some(manifest.configuration.clone());
        }
        self.hard_state = write.hard_state.or(self.hard_state);
        if let Err(error) = self.store.apply(write) {
            panic!("{error}");
        }
    }

    /// Loses the vote and the last `entries` entries, in a way that the store detects.
    pub fn corrupt(&mut self, entries: usize) {
        if let Some(mut found) = self.recovered() {
            let after_snapshot = self.entries().count();
            let retained = found.entries.len() - entries.min(after_snapshot);
            found.entries.truncate(retained);
            found.hard_state.vote = None;
            *self = found.into();
            self.is_damaged = true;
        }
    }

    /// Returns whether the damage of [`corrupt`](Self::corrupt) is still on the disk.
    #[must_use]
    pub const fn is_damaged(&self) -> bool {
        self.is_damaged
    }

    pub(super) fn chunk(&self, position: Position, number: u32) -> Option<bytes::Bytes> {
        self.store.chunk(position, number)
    }

    /// Checks that a node that has just started has restored the hard state and the log of this
    /// image.
    ///
    /// # Panics
    /// Panics if the state machine differs from the image.
    pub(super) fn check_restored(&self, machine: &GroupMachine) {
        let Some(hard_state) = self.hard_state() else {
            return;
        };
        let status = machine.status();
        // A member that has lost data must not continue as the same incarnation.
        let is_same = status.me.incarnation == hard_state.incarnation;
        assert!(
            (is_same, status.generation, status.term)
                == (!self.is_damaged, hard_state.generation, hard_state.term),
            "a node starts with {status:?}, but its disk has {hard_state:?}"
        );
        assert!(
            status.last.index == self.last(),
            "{} starts with a log that ends at {}, but the log on its disk ends at {}",
            status.me,
            status.last,
            self.last()
        );
        for entry in self.entries() {
            assert!(
                machine.entry(entry.index) == Some(entry),
                "{} starts with {:?} at {}, but its disk has {entry:?}",
                status.me,
                machine.entry(entry.index),
                entry.index
            );
        }
    }

    /// Checks that `write` revokes no promise of this run or an earlier one. `unsynced` yields the
    /// unsynced writes that precede it, and `is_first` is set for the first write of a run.
    ///
    /// # Panics
    /// Panics if the term decreases, a vote is lost, or the first write changes the term, the vote
    /// or the generation.
    pub(super) fn check_promises<'a>(
        &self,
        unsynced: impl DoubleEndedIterator<Item = &'a Write>,
        write: &Write,
        is_first: bool,
    ) {
        let pending = unsynced.rev().find_map(|write| write.hard_state.as_ref());
        let (Some(before), Some(now)) = (pending.or(self.hard_state()), &write.hard_state) else {
            return;
        };
        if before.incarnation != now.incarnation {
            return;
        }
        assert!(
            !is_first
                || (before.term, before.vote, before.generation)
                    == (now.term, now.vote, now.generation),
            "the term, the vote and the generation must survive, but a restart writes {now:?} over \
             {before:?}"
        );
        assert!(
            now.term >= before.term,
            "the stored term decreases from {} to {}",
            before.term,
            now.term
        );
        assert!(
            now.term > before.term || before.vote.is_none() || now.vote == before.vote,
            "the vote of term {} is lost",
            now.term
        );
    }

    /// Discards the staged snapshot chunks, as a restart does.
    pub(super) fn forget_staged(&mut self) {
        self.store.discard_staged();
    }

    /// Returns the state that a node recovers when it starts from this image.
    #[must_use]
    pub fn recovered(&self) -> Option<Recovered> {
        Some(Recovered {
            damage: self.is_damaged.then(|| "the log is corrupt".to_owned()),
            ..self.store.recovered()?
        })
    }

    /// Returns the hard state, which records the node's promises.
    #[must_use]
    pub const fn hard_state(&self) -> Option<&HardState> {
        self.hard_state.as_ref()
    }

    fn snapshot_index(&self) -> Index {
        self.store.metadata().snapshot().unwrap_or_default()
    }

    /// Returns the last index that the log or the snapshot covers.
    #[must_use]
    pub fn last(&self) -> Index {
        let end = self.store.metadata().log().map(|(_, last)| last);
        end.unwrap_or_default().max(self.snapshot_index())
    }

    /// Returns whether the log contains the entry at `at`, or the snapshot covers its index.
    #[must_use]
    pub fn has(&self, at: Position) -> bool {
        let entry = self.store.entry(at.index);
        at.index <= self.snapshot_index() || entry.is_some_and(|entry| entry.term == at.term)
    }

    /// Returns the entries after the snapshot.
    pub fn entries(&self) -> impl Iterator<Item = &Entry> {
        let indexes = self.snapshot_index().0 + 1..=self.last().0;
        indexes.filter_map(|index| self.store.entry(Index(index)))
    }

    /// Returns the number of voters after a restart, or zero if the image has no configuration.
    #[must_use]
    pub fn voters(&self) -> usize {
        let mut voters = self
            .configuration
            .as_ref()
            .map_or(0, |it| it.old_voters().count());
        for entry in self.entries() {
            match &entry.payload {
                Payload::Genesis(_) => voters = 1,
                Payload::Configuration(configuration) => {
                    voters = configuration.old_voters().count();
                }
                _ => {}
            }
        }
        voters
    }
}

impl From<Recovered> for Image {
    fn from(found: Recovered) -> Self {
        let snapshot = found.snapshot.as_ref();
        Self {
            hard_state: Some(found.hard_state),
            configuration: snapshot.map(|it| it.manifest.configuration.clone()),
            store: found.into(),
            is_damaged: false,
        }
    }
}
