//! The history of one generation. Every later observation must be consistent with the first one.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use smalti_base::id::PeerId;

use super::merging::SealHistory;
use super::record::Effect;
use crate::entries::{Configuration, Entry, Payload};
use crate::ids::{Generation, Index, Member, Position, Term};
use crate::storage::Manifest;

/// An entry that a member has reported as committed.
#[derive(Clone, Debug)]
struct CommittedEntry {
    entry: Entry,
    /// The term of the first member that reported the commit. Every leader of a later term must
    /// have the entry.
    reported_in: Term,
}

/// An entry as it was first observed in a log.
#[derive(Clone, Debug)]
struct AppendedEntry {
    entry: Entry,
    /// The term of the previous entry, or `None` if no observed log still retained that entry.
    previous: Option<Term>,
}

/// The origin of a recovered generation.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecoveryOrigin {
    pub(super) parent: Generation,
    /// The end of the parent's log, from which the generation continues.
    pub(super) at: Position,
}

/// The observed history of one generation: leaders, votes, entries and applied commands.
#[derive(Debug)]
pub struct GenerationHistory {
    /// The generation's id.
    pub generation: Generation,
    /// The seals and reopenings of the generation.
    pub merging: SealHistory,
    /// The highest acknowledged index.
    pub acked: Index,
    /// The acknowledged commands, in the order of observation.
    pub(super) acknowledged: Vec<(Index, Bytes)>,
    pub(super) origin: Option<RecoveryOrigin>,
    /// Whether a recovery has proved that the generation can never elect a leader again.
    pub(super) is_over: bool,
    /// The committed entries by index. An element is `None` if no member was observed with the
    /// entry after its commit.
    committed: Vec<Option<CommittedEntry>>,
    /// The leader of each term, and the run of its node in which it was elected.
    leaders: BTreeMap<Term, (Member, u32)>,
    /// The first entry that was observed at each index.
    appended: Vec<Option<AppendedEntry>>,
    /// Entries whose term differs from that of the first entry observed at their index.
    appended_in_other_terms: BTreeMap<(Index, Term), AppendedEntry>,
    manifests: BTreeMap<Position, Manifest>,
    /// The candidate that each member voted for in each term, and the run of the voter's node.
    votes: BTreeMap<(Term, Member), (Member, u32)>,
    /// The state digest at each index at which a member was observed.
    states: BTreeMap<Index, u64>,
    /// The index and the output of each applied command.
    effects: BTreeMap<Bytes, (Index, Bytes)>,
    /// The lowest index at which each command was committed.
    commands: BTreeMap<Bytes, Index>,
    duplicates: u64,
    /// The committed configurations, ordered by index.
    configurations: Vec<(Index, Configuration)>,
    replaced: u64,
    members: BTreeSet<Member>,
}

/// The peers that leave the group permanently.
#[derive(Debug, Default)]
pub(super) struct Departures {
    /// Peers that were asked to leave.
    pub(super) leaving: BTreeSet<PeerId>,
    /// The members whose store was rolled back, which do not count until they have been demoted.
    pub(super) rolled_back: BTreeSet<Member>,
    /// Peers that an operator has removed.
    pub(super) removed: BTreeSet<PeerId>,
}

impl GenerationHistory {
    pub(super) fn new(generation: Generation) -> Self {
        Self {
            generation,
            merging: SealHistory::default(),
            acked: Index::ZERO,
            acknowledged: Vec::new(),
            origin: None,
            is_over: false,
            committed: Vec::new(),
            leaders: BTreeMap::new(),
            appended: Vec::new(),
            appended_in_other_terms: BTreeMap::new(),
            manifests: BTreeMap::new(),
            votes: BTreeMap::new(),
            states: BTreeMap::new(),
            effects: BTreeMap::new(),
            commands: BTreeMap::new(),
            duplicates: 0,
            configurations: Vec::new(),
            replaced: 0,
            members: BTreeSet::new(),
        }
    }

    // ---- Rules ----

    /// Records the leader of `term`, and checks election safety.
    pub(super) fn record_leader(&mut self, term: Term, leader: Member, run: u32) {
        let (first, when) = *self.leaders.entry(term).or_insert((leader, run));
        assert!(
            first == leader && when == run,
            "election safety: {first} in run {when} and {leader} in run {run} both lead {} in term {term}",
            self.generation
        );
    }

    /// Records an entry in a member's log, and checks log matching.
    ///
    /// Logs that have an entry with the same index and term must be identical up to that entry.
    /// Comparing each entry and the term of its predecessor proves this by induction.
    pub(super) fn record_append(&mut self, member: Member, entry: &Entry, previous: Option<Term>) {
        self.members.insert(member);
        let slot = entry.index.0 as usize - 1;
        if self.appended.len() <= slot {
            self.appended.resize(slot + 1, None);
        }
        let now = || AppendedEntry {
            entry: entry.clone(),
            previous,
        };
        let first = match &mut self.appended[slot] {
            Some(first) if first.entry.term != entry.term => {
                let at = (entry.index, entry.term);
                self.appended_in_other_terms.entry(at).or_insert_with(now)
            }
            first => first.get_or_insert_with(now),
        };
        first.previous = first.previous.or(previous);
        assert!(
            first.entry == *entry && (previous.is_none() || first.previous == previous),
            "log matching: {member} has {entry:?} after term {previous:?}, but others have \
             {first:?}"
        );
    }

    /// Checks that all snapshots at the same position are identical.
    pub(super) fn snapshot(&mut self, manifest: &Manifest) {
        let first = self.manifests.entry(manifest.position);
        let first = first.or_insert_with(|| manifest.clone());
        assert!(
            first == manifest,
            "two snapshots of {} differ: {first:?}, {manifest:?}",
            self.generation
        );
    }

    /// Checks that the leader of `term` has every entry that was committed in an earlier term.
    /// `entry` looks up the leader's log, which starts at `first_retained`.
    pub(super) fn check_leader_completeness<'a>(
        &self,
        term: Term,
        leader: Member,
        first_retained: Index,
        entry: impl Fn(Index) -> Option<&'a Entry>,
    ) {
        let first = first_retained.0.max(1);
        let above = self.committed.iter().skip(first as usize - 1).flatten();
        for committed in above.filter(|committed| committed.reported_in < term) {
            let index = committed.entry.index;
            let held = entry(index).map(|entry| entry.term);
            assert!(
                held == Some(committed.entry.term),
                "leader completeness: {leader} leads term {term} and has {held:?} at {index}, but an entry of term {} was committed there in term {}",
                committed.entry.term,
                committed.reported_in
            );
        }
    }

    /// Records a vote, and checks that the voter has not voted for another candidate in `term`.
    pub(super) fn votes(&mut self, term: Term, voter: Member, candidate: Member, run: u32) {
        let (first, _) = *self.votes.entry((term, voter)).or_insert((candidate, run));
        assert!(
            first == candidate,
            "{voter} votes in term {term} for {first} and for {candidate}"
        );
    }

    /// Records that a member in `term` reports `entry` as committed, and checks state machine
    /// safety. Returns whether this is the first report of the entry.
    pub(super) fn commit(
        &mut self,
        member: Member,
        term: Term,
        entry: &Entry,
        departures: &Departures,
    ) -> bool {
        let slot = entry.index.0 as usize - 1;
        if self.committed.len() <= slot {
            self.committed.resize(slot + 1, None);
        }
        if let Some(first) = &self.committed[slot] {
            assert!(
                first.entry == *entry,
                "state machine safety: {:?} was committed, but {member} commits {entry:?}",
                first.entry
            );
            return false;
        }
        self.committed[slot] = Some(CommittedEntry {
            entry: entry.clone(),
            reported_in: term,
        });
        match &entry.payload {
            Payload::Genesis(genesis) => {
                assert_eq!(
                    entry.index,
                    Index(1),
                    "the genesis entry must be at index 1"
                );
                assert_eq!(genesis.generation(), self.generation);
                let configuration = Configuration {
                    voters: [genesis.creator].into(),
                    ..Configuration::default()
                };
                self.record_configuration(entry.index, &configuration, departures);
            }
            Payload::Configuration(configuration) => {
                self.record_configuration(entry.index, configuration, departures);
            }
            Payload::Commands(batch) => {
                for command in batch.commands.iter().flatten() {
                    let command = Bytes::copy_from_slice(command);
                    let first = self.commands.entry(command).or_insert(entry.index);
                    self.duplicates += u64::from(*first != entry.index);
                    *first = entry.index.min(*first);
                }
            }
            Payload::Sealed { .. }
            | Payload::RetainingSeal { .. }
            | Payload::Reopened { .. }
            | Payload::Resolved { .. } => {
                self.merging.commit(entry);
            }
            Payload::Established | Payload::SharedName(_) => {}
            Payload::Blank
            | Payload::Confirmed
            | Payload::Open(_)
            | Payload::SnapshotPoint
            | Payload::EventsLost(_)
            | Payload::Deleted
            | Payload::Tick(..)
            | Payload::Rules(_) => {}
        }
        true
    }

    /// Returns the observed entries of the log that ends at `end`, the last one first.
    pub(super) fn log_ending_at(&self, end: Position) -> impl Iterator<Item = &Entry> {
        let find = move |index: Index, term: Term| {
            let slot = (index.0 as usize).checked_sub(1)?;
            let first = self.appended.get(slot)?.as_ref();
            first
                .filter(|it| it.entry.term == term)
                .or_else(|| self.appended_in_other_terms.get(&(index, term)))
        };
        let previous = move |it: &&AppendedEntry| find(Index(it.entry.index.0 - 1), it.previous?);
        std::iter::successors(find(end.index, end.term), previous).map(|it| &it.entry)
    }

    /// Checks that a committed configuration follows from the previous one by joint consensus.
    fn record_configuration(
        &mut self,
        index: Index,
        configuration: &Configuration,
        departures: &Departures,
    ) {
        assert!(
            !configuration.voters.is_empty(),
            "the configuration at {index} has no voters"
        );
        let at = self.configurations.partition_point(|(at, _)| *at < index);
        let before = at.checked_sub(1).map(|at| &self.configurations[at]);
        // An unobserved entry in between may have been a configuration too.
        if let Some((from, before)) = before
            && self.has_all(*from, index)
        {
            let is_next = if before.is_joint() {
                *configuration == before.completed()
            } else {
                configuration.is_joint()
                    && configuration.old_voters().eq(&before.voters)
                    && configuration.demotions == before.demotions
            };
            assert!(
                is_next,
                "joint consensus: at {index}, {configuration:?} follows {before:?}"
            );
            let old = before.new_voters().count();
            let new = configuration.new_voters().count();
            let may_go = |it: &Member| {
                departures.leaving.contains(&it.peer)
                    || departures.removed.contains(&it.peer)
                    || departures.rolled_back.contains(it)
            };
            assert!(
                new >= old.min(3) || before.voters.iter().any(may_go),
                "at {index}, {old} voters become {new} although none of them leaves"
            );
            let change = &configuration.change;
            let is_replaced =
                |old: &&Member| change.incoming.iter().any(|new| new.peer == old.peer);
            self.replaced += change.outgoing.iter().filter(is_replaced).count() as u64;
        }
        self.configurations
            .insert(at, (index, configuration.clone()));
    }

    /// Checks that all members have the same state digest after applying `index`.
    pub(super) fn record_applied(&mut self, member: Member, index: Index, digest: u64) {
        let first = *self.states.entry(index).or_insert(digest);
        assert!(first == digest, "state diverged at {index} on {member}");
    }

    /// Checks that all members apply a command at the same index and with the same output.
    pub(super) fn effect(&mut self, member: Member, effect: &Effect) {
        self.check_not_sealed(effect.index);
        let seen = || (effect.index, effect.output.clone());
        let first = self.effects.entry(effect.command.clone());
        let first = first.or_insert_with(seen);
        assert!(
            *first == seen(),
            "{member} has {effect:?}, but others have applied it as {first:?}"
        );
    }

    // ---- Observations ----

    /// Returns the highest index that is known to be committed.
    #[must_use]
    pub fn last(&self) -> Index {
        Index(self.committed.len() as u64)
    }

    /// Returns whether all entries after `from`, up to and including `to`, were observed as
    /// committed.
    pub(super) fn has_all(&self, from: Index, to: Index) -> bool {
        let between = self.committed.get(from.0 as usize..to.0 as usize);
        between.is_some_and(|between| between.iter().all(Option::is_some))
    }

    /// Returns all members that were observed with a log.
    #[must_use]
    pub fn members(&self) -> &BTreeSet<Member> {
        &self.members
    }

    /// Returns the latest configuration that is known to be committed.
    #[must_use]
    pub fn configuration(&self) -> Option<&Configuration> {
        self.configurations.last().map(|(_, voters)| voters)
    }

    /// Returns the number of voters that were replaced by a later incarnation of the same peer.
    #[must_use]
    pub const fn replaced(&self) -> u64 {
        self.replaced
    }

    /// Returns whether `voter` voted for another candidate in `term` in an earlier run of its node.
    #[must_use]
    pub fn has_voted_before(&self, term: Term, voter: Member, candidate: Member, run: u32) -> bool {
        let vote = self.votes.get(&(term, voter));
        vote.is_some_and(|(first, when)| *first != candidate && *when < run)
    }

    /// Returns the applied commands, each with its index and output.
    #[must_use]
    pub const fn effects(&self) -> &BTreeMap<Bytes, (Index, Bytes)> {
        &self.effects
    }

    /// Returns how often a command was committed again at another index.
    #[must_use]
    pub const fn duplicates(&self) -> u64 {
        self.duplicates
    }

    /// Returns the number of commands that were committed more than once, and were applied at a
    /// later commit after being rejected at the first.
    #[must_use]
    pub fn resent(&self) -> u64 {
        let later = self.effects.iter().filter(|(command, (index, _))| {
            let first = self.commands.get(*command);
            first.is_some_and(|first| first < index)
        });
        later.count() as u64
    }
}
