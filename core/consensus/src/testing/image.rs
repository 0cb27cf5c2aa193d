//! What is on a disk.

use super::{
    Configuration, Entry, GroupMachine, HardState, Index, Payload, Position, Recovered,
    StateMachine, StoreImage, Write,
};

/// What is on a disk, for one group.
#[derive(Clone, Debug, Default)]
pub struct Image {
    store: StoreImage,
    hard_state: Option<HardState>,
    /// The voters that the snapshot names.
    configuration: Option<Configuration>,
}

impl Image {
    /// A write becomes durable.
    ///
    /// # Panics
    /// Where it does not go on from what is there.
    pub(super) fn carry_out(&mut self, write: Write) {
        if write.reset {
            self.configuration = None;
        }
        if let Some(manifest) = &write.snapshot {
            self.configuration = Some(manifest.configuration.clone());
        }
        self.hard_state = write.hard_state.or(self.hard_state);
        if let Err(error) = self.store.carry_out(write) {
            panic!("{error}");
        }
    }

    /// A node has just started with what is here: that is what it goes by.
    ///
    /// # Panics
    /// Where it is not.
    pub(super) fn is_found<S: StateMachine>(&self, machine: &GroupMachine<S>) {
        let Some(hard_state) = self.hard_state() else {
            return;
        };
        let status = machine.status();
        assert!(
            (status.me.incarnation, status.generation, status.term)
                == (
                    hard_state.incarnation,
                    hard_state.generation,
                    hard_state.term
                ),
            "a node starts with {status:?}, and its disk has {hard_state:?}"
        );
        assert!(
            status.last.index == self.last(),
            "{} starts with a log that ends at {}, and its disk has one up to {}",
            status.me,
            status.last,
            self.last()
        );
        for entry in self.entries() {
            assert!(
                machine.entry(entry.index) == Some(entry),
                "{} starts with {:?} at {}, where its disk has {entry:?}",
                status.me,
                machine.entry(entry.index),
                entry.index
            );
        }
    }

    /// A member wants `write` to be durable after all that `wait`; it is the first of its run, or not. It takes nothing back
    /// that was promised before, by this run or an earlier one.
    ///
    /// # Panics
    /// Where it does.
    pub(super) fn keeps_promises<'a>(
        &self,
        wait: impl DoubleEndedIterator<Item = &'a Write>,
        write: &Write,
        is_first: bool,
    ) {
        let waits = wait.rev().find_map(|write| write.hard_state.as_ref());
        let (Some(before), Some(now)) = (waits.or(self.hard_state()), &write.hard_state) else {
            return;
        };
        if before.incarnation != now.incarnation {
            return;
        }
        assert!(
            !is_first
                || (before.term, before.vote, before.generation)
                    == (now.term, now.vote, now.generation),
            "a start makes {now:?} of {before:?}"
        );
        assert!(
            now.term >= before.term,
            "the term falls from {} to {}",
            before.term,
            now.term
        );
        assert!(
            now.term > before.term || before.vote.is_none() || now.vote == before.vote,
            "a vote of term {} is forgotten",
            now.term
        );
    }

    /// The node starts anew.
    pub(super) fn forget_staged(&mut self) {
        self.store.forget_staged();
    }

    /// What a node finds that starts with it.
    #[must_use]
    pub fn recovered(&self) -> Option<Recovered> {
        self.store.recovered()
    }

    /// What the promises of the node rest on.
    #[must_use]
    pub const fn hard_state(&self) -> Option<&HardState> {
        self.hard_state.as_ref()
    }

    fn covered(&self) -> Index {
        self.store.outline().snapshot().unwrap_or_default()
    }

    /// The last entry that it has, or of which it has the effect.
    #[must_use]
    pub fn last(&self) -> Index {
        let end = self.store.outline().log().map(|(_, last)| last);
        end.unwrap_or_default().max(self.covered())
    }

    /// Whether it has the entry, or a snapshot with its effect.
    #[must_use]
    pub fn has(&self, at: Position) -> bool {
        let entry = self.store.entry(at.index);
        at.index <= self.covered() || entry.is_some_and(|entry| entry.term == at.term)
    }

    /// The entries that no snapshot covers.
    pub fn entries(&self) -> impl Iterator<Item = &Entry> {
        let indexes = self.covered().0 + 1..=self.last().0;
        indexes.filter_map(|index| self.store.entry(Index(index)))
    }

    /// How many vote after a restart; zero where nobody is known to.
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
        }
    }
}
