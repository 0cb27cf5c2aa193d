//! What the members of one generation have agreed on, as first seen: all that is seen later must agree with it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use smalti_base::id::PeerId;

use super::merging::Merging;
use super::record::Effect;
use super::{Configuration, Entry, Generation, Index, Manifest, Member, Payload, Position, Term};

/// An entry that some member has reported as committed.
#[derive(Clone, Debug)]
struct Committed {
    entry: Entry,
    /// The term of whoever was the first to say so: every leader of a later term has the entry.
    said_in: Term,
}

/// An entry as it was first seen in a log.
#[derive(Clone, Debug)]
struct Appended {
    entry: Entry,
    /// The term of the one before; `None` where nobody that was seen to have it kept that one.
    previous: Option<Term>,
}

/// Where a generation comes from that goes on from another.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origin {
    pub(super) parent: Generation,
    /// Where the log ended that it goes on from.
    pub(super) at: Position,
}

/// What the members of one generation have agreed on.
#[derive(Debug)]
pub struct Agreed {
    /// Which.
    pub generation: Generation,
    /// Whether it has ended for another.
    pub merging: Merging,
    /// The highest index of which an acknowledgement was seen.
    pub acked: Index,
    /// What was acknowledged, in the order in which that was seen.
    pub(super) acknowledged: Vec<(Index, Bytes)>,
    pub(super) origin: Option<Origin>,
    /// It was proved that it could not go on.
    pub(super) is_over: bool,
    /// By index; `None` where nobody was seen to have the entry once it was committed.
    committed: Vec<Option<Committed>>,
    /// The leader of each term, and in which run of its node.
    leaders: BTreeMap<Term, (Member, u32)>,
    /// By index, as first seen in a log.
    appended: Vec<Option<Appended>>,
    /// The same of other terms than the one first seen.
    appended_else: BTreeMap<(Index, Term), Appended>,
    manifests: BTreeMap<Position, Manifest>,
    /// The candidate that a member has voted for, and in which run of its node.
    votes: BTreeMap<(Term, Member), (Member, u32)>,
    /// The digest of the state at each index at which a member was seen.
    states: BTreeMap<Index, u64>,
    /// Where each command was applied, and its output.
    effects: BTreeMap<Bytes, (Index, Bytes)>,
    /// Where each command was committed first.
    commands: BTreeMap<Bytes, Index>,
    duplicates: u64,
    /// Committed voters, and where.
    configurations: Vec<(Index, Configuration)>,
    replaced: u64,
    members: BTreeSet<Member>,
}

/// Members that do not come back.
#[derive(Debug, Default)]
pub(super) struct Gone {
    /// Peers that were told to leave.
    pub(super) leaving: BTreeSet<PeerId>,
    /// Peers that an operator has taken for gone.
    pub(super) removed: BTreeSet<PeerId>,
}

impl Agreed {
    pub(super) fn new(generation: Generation) -> Self {
        Self {
            generation,
            merging: Merging::default(),
            acked: Index::ZERO,
            acknowledged: Vec::new(),
            origin: None,
            is_over: false,
            committed: Vec::new(),
            leaders: BTreeMap::new(),
            appended: Vec::new(),
            appended_else: BTreeMap::new(),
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

    /// A member leads in `term`, in this run of its node.
    pub(super) fn leads(&mut self, term: Term, leader: Member, run: u32) {
        let (first, when) = *self.leaders.entry(term).or_insert((leader, run));
        assert!(
            first == leader && when == run,
            "election safety: {first} in run {when} and {leader} in run {run} both lead {} in term {term}",
            self.generation
        );
    }

    /// A member has an entry in its log, after one of term `previous`. Logs that have the same index and term
    /// have the same there and before: by what is compared at each place, at all below it too.
    pub(super) fn appends(&mut self, member: Member, entry: &Entry, previous: Option<Term>) {
        self.members.insert(member);
        let place = entry.index.0 as usize - 1;
        if self.appended.len() <= place {
            self.appended.resize(place + 1, None);
        }
        let now = || Appended {
            entry: entry.clone(),
            previous,
        };
        let first = match &mut self.appended[place] {
            Some(first) if first.entry.term != entry.term => {
                let at = (entry.index, entry.term);
                self.appended_else.entry(at).or_insert_with(now)
            }
            first => first.get_or_insert_with(now),
        };
        first.previous = first.previous.or(previous);
        assert!(
            first.entry == *entry && (previous.is_none() || first.previous == previous),
            "log matching: {member} has {entry:?} after one of term {previous:?}, others have {first:?}"
        );
    }

    /// A member has a snapshot: at one position all have the same.
    pub(super) fn snapshot(&mut self, manifest: &Manifest) {
        let first = self.manifests.entry(manifest.position);
        let first = first.or_insert_with(|| manifest.clone());
        assert!(
            first == manifest,
            "two snapshots of {} differ: {first:?}, {manifest:?}",
            self.generation
        );
    }

    /// A leader of `term` must have all that was committed in terms before; `entry` gives what it has, from
    /// `first_retained` on.
    pub(super) fn is_complete<'a>(
        &self,
        term: Term,
        leader: Member,
        first_retained: Index,
        entry: impl Fn(Index) -> Option<&'a Entry>,
    ) {
        let first = first_retained.0.max(1);
        let above = self.committed.iter().skip(first as usize - 1).flatten();
        for committed in above.filter(|committed| committed.said_in < term) {
            let index = committed.entry.index;
            let held = entry(index).map(|entry| entry.term);
            assert!(
                held == Some(committed.entry.term),
                "leader completeness: {leader} leads term {term} and has {held:?} at {index}, where {} was committed in term {}",
                committed.entry.term,
                committed.said_in
            );
        }
    }

    /// A member votes for a candidate.
    pub(super) fn votes(&mut self, term: Term, voter: Member, candidate: Member, run: u32) {
        let (first, _) = *self.votes.entry((term, voter)).or_insert((candidate, run));
        assert!(
            first == candidate,
            "{voter} votes in term {term} for {first} and for {candidate}"
        );
    }

    /// A member whose term is `term` says that `entry` is committed. Gives whether it is the first to say so.
    pub(super) fn commit(
        &mut self,
        member: Member,
        term: Term,
        entry: &Entry,
        gone: &Gone,
    ) -> bool {
        let place = entry.index.0 as usize - 1;
        if self.committed.len() <= place {
            self.committed.resize(place + 1, None);
        }
        if let Some(first) = &self.committed[place] {
            assert!(
                first.entry == *entry,
                "state machine safety: {:?} was committed, and {member} says the same of {entry:?}",
                first.entry
            );
            return false;
        }
        self.committed[place] = Some(Committed {
            entry: entry.clone(),
            said_in: term,
        });
        match &entry.payload {
            Payload::Genesis(genesis) => {
                assert_eq!(entry.index, Index(1), "a creation is entry 1");
                assert_eq!(genesis.generation(), self.generation);
                let configuration = Configuration {
                    voters: [genesis.creator].into(),
                    ..Configuration::default()
                };
                self.configured(entry.index, &configuration, gone);
            }
            Payload::Configuration(configuration) => {
                self.configured(entry.index, configuration, gone);
            }
            Payload::Commands(batch) => {
                for command in batch.commands.iter().flatten() {
                    let command = Bytes::copy_from_slice(command);
                    let first = self.commands.entry(command).or_insert(entry.index);
                    self.duplicates += u64::from(*first != entry.index);
                    *first = entry.index.min(*first);
                }
            }
            Payload::Sealed { .. } | Payload::Reopened { .. } | Payload::Resolved { .. } => {
                self.merging.commit(entry);
            }
            Payload::Established | Payload::SharedName(_) => {}
            Payload::Blank
            | Payload::Confirmed
            | Payload::Open(_)
            | Payload::SnapshotPoint
            | Payload::Rules(_) => {}
        }
        true
    }

    /// Checks that a committed configuration follows from the previous one by joint consensus.
    fn configured(&mut self, index: Index, configuration: &Configuration, gone: &Gone) {
        assert!(
            !configuration.voters.is_empty(),
            "nobody votes from {index} on"
        );
        let at = self.configurations.partition_point(|(at, _)| *at < index);
        let before = at.checked_sub(1).map(|at| &self.configurations[at]);
        // Where nobody was seen to have an entry in between, that may have been a step as well.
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
            let (old, new) = (
                before.new_voters().count(),
                configuration.new_voters().count(),
            );
            let may_go =
                |it: &Member| gone.leaving.contains(&it.peer) || gone.removed.contains(&it.peer);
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

    /// A member has applied all up to `index`, and its state has this digest.
    pub(super) fn applied(&mut self, member: Member, index: Index, digest: u64) {
        let first = *self.states.entry(index).or_insert(digest);
        assert!(
            first == digest,
            "at {index} {member} has another state than others have had there"
        );
    }

    /// A member has applied a command.
    pub(super) fn effect(&mut self, member: Member, effect: &Effect) {
        self.is_allowed(effect.index);
        let seen = || (effect.index, effect.output.clone());
        let first = self.effects.entry(effect.command.clone());
        let first = first.or_insert_with(seen);
        assert!(
            *first == seen(),
            "{member} has {effect:?}, and others have applied it as {first:?}"
        );
    }

    // ---- What was seen ----

    /// The last index known to be committed.
    #[must_use]
    pub fn last(&self) -> Index {
        Index(self.committed.len() as u64)
    }

    /// Whether all entries after `from`, up to `to`, were seen to be committed.
    pub(super) fn has_all(&self, from: Index, to: Index) -> bool {
        let between = self.committed.get(from.0 as usize..to.0 as usize);
        between.is_some_and(|between| between.iter().all(Option::is_some))
    }

    /// All that were seen to have a log.
    #[must_use]
    pub fn members(&self) -> &BTreeSet<Member> {
        &self.members
    }

    /// The last voters known to be committed.
    #[must_use]
    pub fn configuration(&self) -> Option<&Configuration> {
        self.configurations.last().map(|(_, voters)| voters)
    }

    /// Voters that were replaced by a later incarnation of their peers.
    #[must_use]
    pub const fn replaced(&self) -> u64 {
        self.replaced
    }

    /// Whether a member has voted, in an earlier run of its node, for another candidate.
    #[must_use]
    pub fn has_voted_before(&self, term: Term, voter: Member, candidate: Member, run: u32) -> bool {
        let vote = self.votes.get(&(term, voter));
        vote.is_some_and(|(first, when)| *first != candidate && *when < run)
    }

    /// Commands that were applied, each with its index and its output.
    #[must_use]
    pub const fn effects(&self) -> &BTreeMap<Bytes, (Index, Bytes)> {
        &self.effects
    }

    /// Commands that were committed again.
    #[must_use]
    pub const fn duplicates(&self) -> u64 {
        self.duplicates
    }

    /// Commands that were committed, refused there, and applied further on.
    #[must_use]
    pub fn resent(&self) -> u64 {
        let later = self.effects.iter().filter(|(command, (index, _))| {
            let first = self.commands.get(*command);
            first.is_some_and(|first| first < index)
        });
        later.count() as u64
    }
}
