//! The rules for changes of a member's log.
//!
//! - Entries are removed only from the first conflicting one on, and never once they are committed.
//! - The configuration in effect is the last one in the log.
//! - A joint configuration lies between any two sets of voters.

use std::rc::Rc;

use smalti_consensus::entries::{Configuration, Payload};
use smalti_consensus::group::GroupMachine;
use smalti_consensus::ids::{Index, Position, Term};

use super::MemberView;
use super::points::{self, ReachedPoints};

/// The terms of the entries in a log.
#[derive(Clone, Default)]
pub(super) struct LogTerms {
    /// The first known entry of each term.
    starts: Vec<Position>,
    last: Index,
}

impl LogTerms {
    pub(super) fn term_at(&self, index: Index) -> Option<Term> {
        let start = self.starts.iter().rfind(|start| start.index <= index)?;
        (index <= self.last).then_some(start.term)
    }

    pub(super) fn has(&self, position: Position) -> bool {
        self.term_at(position.index) == Some(position.term)
    }

    /// Returns the index at which the entries of `term` begin, or would begin.
    pub(super) fn first_of(&self, term: Term) -> Index {
        let start = self.starts.last().filter(|start| start.term == term);
        start.map_or(self.last.next(), |start| start.index)
    }

    fn push(&mut self, position: Position) {
        if self.starts.last().is_none_or(|it| it.term != position.term) {
            self.starts.push(position);
        }
        self.last = position.index;
    }
}

/// A configuration, and the index of its entry or of a snapshot that covers the entry.
struct LoggedConfiguration {
    index: Index,
    configuration: Rc<Configuration>,
}

/// A copy of the terms and the configurations in a member's log.
#[derive(Default)]
pub(super) struct ObservedLog {
    terms: LogTerms,
    /// The configurations in the order of the log. Only an update leaves this empty temporarily.
    configurations: Vec<LoggedConfiguration>,
}

impl ObservedLog {
    pub(super) fn new(machine: &GroupMachine) -> Self {
        let base = machine.status().first_retained.previous();
        let mut log = Self::default();
        log.terms.push(Position {
            term: machine
                .term_at(base)
                .expect("a log knows the term of its base"),
            index: base,
        });
        log.copy_new_entries(machine);
        log
    }

    pub(super) const fn terms(&self) -> &LogTerms {
        &self.terms
    }

    /// Returns the configuration in effect.
    pub(super) fn configuration(&self) -> &Rc<Configuration> {
        &self.latest().configuration
    }

    /// Returns whether the configuration in effect is above `commit`.
    pub(super) fn has_pending_change(&self, commit: Index) -> bool {
        self.latest().index > commit
    }

    fn latest(&self) -> &LoggedConfiguration {
        let latest = self.configurations.last();
        latest.expect("each update ends with a configuration")
    }

    /// Checks and copies the changes since the member was in the state `before`.
    pub(super) fn update(
        &mut self,
        machine: &GroupMachine,
        before: &MemberView,
        reached: &mut ReachedPoints,
    ) {
        let after = MemberView::of(&machine.status());
        let shared_end = before.last.index.min(after.last.index);
        let mut comparable = (after.base.0..=shared_end.0).map(Index);
        let matched = comparable.rfind(|it| machine.term_at(*it) == self.terms.term_at(*it));
        if matched.is_some_and(|matched| matched < before.last.index) {
            assert!(
                matched < Some(shared_end),
                "{} truncates its log from {} to {}, although no entry conflicts",
                after.me,
                before.last,
                after.last
            );
            assert!(
                matched >= Some(before.commit),
                "{} replaces entries after {matched:?}, although it has committed {}",
                after.me,
                before.commit
            );
        }
        let Some(matched) = matched else {
            // A snapshot has replaced the whole log.
            *self = Self::new(machine);
            return;
        };
        reached.add_if(
            self.has_pending_change(matched),
            points::CONFIGURATION_TRUNCATED,
        );
        self.terms.starts.retain(|start| start.index <= matched);
        self.terms.last = matched;
        self.configurations.retain(|it| it.index <= matched);
        self.copy_new_entries(machine);
    }

    fn copy_new_entries(&mut self, machine: &GroupMachine) {
        let status = machine.status();
        while let Some(entry) = machine.entry(self.terms.last.next()) {
            self.terms.push(entry.position());
            let configuration = match &entry.payload {
                Payload::Genesis(genesis) => Configuration {
                    voters: [genesis.creator].into(),
                    ..Configuration::default()
                },
                Payload::Configuration(configuration) => configuration.clone(),
                _ => continue,
            };
            // The empty log of a new member has a configuration without voters.
            let previous = self
                .configurations
                .last()
                .filter(|it| it.index > Index::ZERO);
            assert!(
                previous.is_none_or(|it| follows(&it.configuration, &configuration)),
                "joint consensus: {} appends {configuration:?} after {:?}",
                status.me,
                previous.map(|it| &it.configuration)
            );
            self.configurations.push(LoggedConfiguration {
                index: entry.index,
                configuration: Rc::new(configuration),
            });
        }
        if self.configurations.is_empty() {
            // Only the snapshot has the configuration.
            self.configurations.push(LoggedConfiguration {
                index: status.first_retained.previous(),
                configuration: Rc::new(status.configuration.clone()),
            });
        }
        assert!(
            *status.configuration == **self.configuration(),
            "{} uses {:?}, but the last configuration in its log is {:?}",
            status.me,
            status.configuration,
            self.configuration()
        );
    }
}

/// Returns whether `next` begins a change of the voters of `previous`, or completes its change.
fn follows(previous: &Configuration, next: &Configuration) -> bool {
    if previous.is_joint() {
        !next.is_joint() && next.voters == &previous.voters - &previous.change.outgoing
    } else {
        next.is_joint() && previous.voters == &next.voters - &next.change.incoming
    }
}
