//! The decider: who has said what of which group, and who is told.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use smalti_base::id::{GroupId, Incarnation, PeerId};
use smalti_base::time::{Duration, Instant};
use smalti_base::{Machine, mutant};

use super::record::Record;
use crate::{Answer, Created, Generation, Member, Standing, Statement, StorageClass, Verdict};

/// How long a decider that may have lost its memory listens for living members before it takes a creation. A member notices
/// within 10 s that its connection is dead, and dials again each second.
const LISTENS_FOR: Duration = Duration::from_secs(15);

/// A voter of a group in memory that says nothing for so long is taken for gone. One of a durable group may always come back.
const FORGETS_AFTER: Duration = Duration::from_secs(300);

/// Where groups keep their promises, in the order in which the decider looks at them.
const CLASSES: [StorageClass; 2] = [StorageClass::Durable, StorageClass::Volatile];

/// The most groups in which one peer is heard.
const GROUPS_PER_PEER_MAX: usize = 4_096;

/// A peer, on one of its links. A later link has a greater number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Speaker {
    /// The peer.
    pub peer: PeerId,
    /// Its link.
    pub link: u64,
}

/// What happens to a decider.
#[derive(Clone, Debug)]
pub enum Input {
    /// This peer has come to the node by an address without an id: it asks whoever answers there.
    SoughtByAddress(PeerId),
    /// This peer comes here since its former decider is gone.
    SoughtAnew(PeerId),
    /// A node says where it stands in a group. `None`: in a way that concerns no decider.
    Said(Speaker, GroupId, Option<Box<Statement>>),
    /// A link has ended.
    Closed(Speaker),
    /// What the disk has of a durable group.
    Loaded(GroupId, Record),
    /// All records of a durable group up to this number are on the disk.
    Saved(GroupId, u64),
}

/// What a decider wants done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send to the node.
    Answer(Speaker, GroupId, Box<Answer>),
    /// Read the record of a durable group, once.
    Load(GroupId),
    /// Write the record of a durable group, and say when it is on the disk.
    Save(GroupId, u64, Record),
}

/// Keeps the creations of groups for the nodes that ask it.
pub struct Decider {
    /// The node had its key before, so that others may have asked it.
    is_known: bool,
    /// What was taken before the start may be forgotten, until then.
    listens_until: Instant,
    /// Until then it listens since another decider is gone.
    anew_until: Instant,
    /// The nodes that have come by an address without an id while it listens.
    ///
    /// Nobody has asked a node before whose key is new, so it need not listen. But at its address there may have been another
    /// machine that decided and is replaced by this one, and the key of that was another. A node that asks by address would take the
    /// two for one, and create a group beside the one that the first has let be created. So from those a creation is taken only
    /// after the time of listening, whether or not the key is new, and also of a durable group: the disk may be as new as the key.
    by_address: BTreeSet<PeerId>,
    has_disk: bool,
    /// Those in memory and those on disk apart: a node that was started with the wrong storage neither hides the group nor takes its place.
    groups: BTreeMap<(GroupId, StorageClass), Register>,
    /// The groups in which each peer was heard, and on which link.
    heard: BTreeMap<PeerId, (u64, BTreeSet<GroupId>)>,
    outputs: VecDeque<Output>,
    /// The rule that it breaks.
    #[cfg(feature = "testing")]
    mutant: Option<smalti_base::Mutant>,
}

/// One group.
struct Register {
    storage: StorageClass,
    record: Record,
    /// What was heard last of each peer.
    voices: BTreeMap<PeerId, Voice>,
    /// Since when listed voters have said nothing.
    silent: BTreeMap<Member, Instant>,
    disk: Disk,
}

/// How far the record of a durable group is on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disk {
    /// It is read.
    Loading,
    /// The number of the last record that was written, and of the last that is durable.
    Loaded { written: u64, saved: u64 },
}

struct Voice {
    speaker: Speaker,
    incarnation: Incarnation,
    /// The generation that it belongs to.
    generation: Option<Generation>,
    /// It may only read, and has kept the state.
    keeps: bool,
    /// Not looked at yet: the record is still read.
    waiting: Option<Box<Statement>>,
    heard: u64,
    told: Option<Answer>,
}

impl Decider {
    /// A decider that starts at `now`. `is_known`: its node had the same key before, so that others may have asked it.
    /// `has_disk`: it can keep the creations of durable groups.
    #[must_use]
    pub fn new(now: Instant, is_known: bool, has_disk: bool) -> Self {
        Self {
            is_known,
            listens_until: now + LISTENS_FOR,
            anew_until: Instant::ZERO,
            by_address: BTreeSet::new(),
            has_disk,
            groups: BTreeMap::new(),
            heard: BTreeMap::new(),
            outputs: VecDeque::new(),
            #[cfg(feature = "testing")]
            mutant: None,
        }
    }

    /// The same with a deliberate bug.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn breaking(mut self, mutant: Option<smalti_base::Mutant>) -> Self {
        self.mutant = mutant;
        self
    }

    /// What is known of a group that keeps its promises there.
    #[must_use]
    pub fn record(&self, group: &GroupId, storage: StorageClass) -> Option<&Record> {
        let register = self.groups.get(&(*group, storage));
        register.map(|register| &register.record)
    }

    fn said(
        &mut self,
        now: Instant,
        speaker: Speaker,
        group: GroupId,
        said: Option<Box<Statement>>,
    ) {
        let (link, groups) = self.heard.entry(speaker.peer).or_default();
        if speaker.link < *link {
            return;
        }
        if speaker.link > *link {
            let former = Speaker {
                link: *link,
                ..speaker
            };
            self.closed(now, former);
            self.heard
                .insert(speaker.peer, (speaker.link, BTreeSet::new()));
            return self.said(now, speaker, group, said);
        }
        let Some(statement) = said else {
            groups.remove(&group);
            self.withdrawn(now, speaker, group);
            return;
        };
        if !groups.contains(&group) && groups.len() >= GROUPS_PER_PEER_MAX {
            return;
        }
        groups.insert(group);
        for storage in CLASSES {
            let is_kept = storage == StorageClass::Durable && self.has_disk;
            // A node that asks for one in memory is to hear of the one on disk.
            if storage != statement.storage && !is_kept {
                continue;
            }
            self.groups.entry((group, storage)).or_insert_with(|| {
                if is_kept {
                    self.outputs.push_back(Output::Load(group));
                }
                Register::new(storage, is_kept)
            });
        }
        for (storage, register) in self.of_group(group) {
            if storage == statement.storage {
                register.hear(speaker, statement.clone());
            } else {
                register.voices.remove(&speaker.peer);
            }
        }
        self.go_on(now, group);
    }

    fn of_group(&mut self, group: GroupId) -> impl Iterator<Item = (StorageClass, &mut Register)> {
        let all = (group, StorageClass::Volatile)..=(group, StorageClass::Durable);
        let registers = self.groups.range_mut(all);
        registers.map(|((_, storage), register)| (*storage, register))
    }

    /// The peer has nothing to say of the group any more.
    fn withdrawn(&mut self, now: Instant, speaker: Speaker, group: GroupId) {
        for (_, register) in self.of_group(group) {
            register.voices.remove(&speaker.peer);
        }
        self.go_on(now, group);
    }

    fn closed(&mut self, now: Instant, speaker: Speaker) {
        let is_present = |(link, _): &(u64, _)| *link == speaker.link;
        if !self.heard.get(&speaker.peer).is_some_and(is_present) {
            return;
        }
        let (_, groups) = self.heard.remove(&speaker.peer).unwrap_or_default();
        for group in groups {
            self.withdrawn(now, speaker, group);
        }
    }

    /// Takes what was said, writes what has changed, and tells whom that concerns.
    fn go_on(&mut self, now: Instant, group: GroupId) {
        let may_forget = now < self.listens_until;
        let is_listening = self.is_known && may_forget && !mutant!(self, DeciderAnswersAtOnce);
        let by_address = if may_forget && !mutant!(self, AddressTakenForId) {
            self.by_address.clone()
        } else {
            BTreeSet::new()
        };
        let keeps_all = !mutant!(self, CreatorAloneRecorded);
        let is_loading = |(_, register): (_, &mut Register)| register.disk == Disk::Loading;
        if self.of_group(group).any(is_loading) {
            return;
        }
        // The one on disk first: it may have data though none of its members runs.
        for storage in CLASSES {
            self.take(now, group, storage, &by_address, (is_listening, keeps_all));
        }
        for storage in CLASSES {
            self.tell(now, group, storage, &by_address, is_listening);
        }
        // Together: what was read from the disk is known as long as anybody asks.
        if self.of_group(group).all(|(_, register)| register.is_idle()) {
            for storage in CLASSES {
                self.groups.remove(&(group, storage));
            }
        }
    }

    /// The group that nodes with another storage have created.
    fn other(&self, group: GroupId, storage: StorageClass) -> Option<Created> {
        let others = CLASSES.into_iter().filter(|other| *other != storage);
        let mut others = others.filter_map(|other| self.groups.get(&(group, other)));
        let created = others.find_map(|register| register.record.first().cloned())?;
        Some(Created {
            // Nobody is to take part in it: a node that asks finds out from its members in what they differ.
            charter: None,
            ..created
        })
    }

    /// Takes what nodes with this storage have said, and writes what has changed.
    fn take(
        &mut self,
        now: Instant,
        group: GroupId,
        storage: StorageClass,
        by_address: &BTreeSet<PeerId>,
        (is_listening, keeps_all): (bool, bool),
    ) {
        let has_other = self.other(group, storage).is_some();
        let Some(register) = self.groups.get_mut(&(group, storage)) else {
            return;
        };
        let denial = register.denial(is_listening, self.has_disk);
        let before = register.record.clone();
        // Nothing begins empty beside a member that has data, whether or not that has a vote. It goes on with what it has.
        let is_free = register.members().next().is_none();
        let may_create = denial.is_none() && is_free && !has_other;
        register.take_all(|peer| may_create && !by_address.contains(peer));
        if !keeps_all {
            register.forget_all_but_creators();
        }
        register.note_silent(now);
        if register.record != before
            && let Some(number) = register.next_save()
        {
            let record = register.record.clone();
            self.outputs.push_back(Output::Save(group, number, record));
        }
    }

    /// Tells nodes with this storage what concerns them.
    fn tell(
        &mut self,
        now: Instant,
        group: GroupId,
        storage: StorageClass,
        by_address: &BTreeSet<PeerId>,
        is_listening: bool,
    ) {
        let other = self.other(group, storage);
        let Some(register) = self.groups.get_mut(&(group, storage)) else {
            return;
        };
        let denial = register.denial(is_listening, self.has_disk);
        let listening = Verdict::Listening(self.listens_until.since(now));
        let is_open = denial.is_none() && other.is_none();
        let nothing = match (other, denial) {
            (Some(created), _) => Verdict::Created(created),
            (None, None) if register.voices.values().any(|voice| voice.keeps) => Verdict::Kept,
            (None, None) => Verdict::Nothing,
            (None, Some(Denial::NotDurable)) => Verdict::NotDurable,
            (None, Some(Denial::Listening)) => listening.clone(),
        };
        let nothing = |peer: &PeerId| {
            if is_open && by_address.contains(peer) {
                listening.clone()
            } else {
                nothing.clone()
            }
        };
        register.tell(group, nothing, &mut self.outputs);
    }
}

/// Why no creation is taken, whatever the record says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Denial {
    Listening,
    NotDurable,
}

impl Register {
    const fn new(storage: StorageClass, is_kept: bool) -> Self {
        Self {
            storage,
            record: Record::new(),
            voices: BTreeMap::new(),
            silent: BTreeMap::new(),
            disk: if is_kept {
                Disk::Loading
            } else {
                Disk::Loaded {
                    written: 0,
                    saved: u64::MAX,
                }
            },
        }
    }

    const fn denial(&self, is_listening: bool, has_disk: bool) -> Option<Denial> {
        match self.storage {
            StorageClass::Durable if has_disk => None,
            StorageClass::Durable => Some(Denial::NotDurable),
            // A creation that was taken before the start is forgotten. Living voters say so as soon as they reach the decider.
            StorageClass::Volatile if is_listening => Some(Denial::Listening),
            StorageClass::Volatile => None,
        }
    }

    fn hear(&mut self, speaker: Speaker, statement: Box<Statement>) {
        let voice = self.voices.entry(speaker.peer).or_insert_with(|| Voice {
            speaker,
            incarnation: statement.incarnation,
            generation: None,
            keeps: false,
            waiting: None,
            heard: 0,
            told: None,
        });
        voice.incarnation = statement.incarnation;
        voice.generation = match &statement.standing {
            Standing::Voter(report) => Some(report.generation),
            Standing::Learner(generation) => Some(*generation),
            Standing::Candidate(_) | Standing::Gone | Standing::Keeper => None,
        };
        voice.keeps = statement.standing == Standing::Keeper;
        voice.heard += 1;
        voice.waiting = Some(statement);
    }

    fn take_all(&mut self, may_create: impl Fn(&PeerId) -> bool) {
        for (peer, voice) in &mut self.voices {
            if let Some(statement) = voice.waiting.take() {
                self.record.hear(*peer, &statement, may_create(peer));
            }
        }
    }

    /// For a deliberate bug: keeps the creator of a group alone.
    fn forget_all_but_creators(&mut self) {
        let created = self.record.first().cloned();
        let creator = created
            .as_ref()
            .and_then(|it| Some(it.charter.as_ref()?.creator));
        let voters = created.into_iter().flat_map(|created| created.voters);
        for voter in voters.filter(|voter| Some(*voter) != creator) {
            self.record.forget(&voter);
        }
    }

    /// The members that are heard, with the generations that they belong to.
    fn members(&self) -> impl Iterator<Item = (Member, Generation)> {
        self.voices.iter().filter_map(|(peer, voice)| {
            let member = Member {
                peer: *peer,
                incarnation: voice.incarnation,
            };
            Some((member, voice.generation?))
        })
    }

    /// Notes since when each listed voter is silent.
    fn note_silent(&mut self, now: Instant) {
        let voices = &self.voices;
        let speaks = |member: &Member| {
            let voice = voices.get(&member.peer);
            voice.is_some_and(|voice| voice.incarnation == member.incarnation)
        };
        let silent = self.record.voters().filter(|member| !speaks(member));
        self.silent = silent
            .map(|member| (*member, *self.silent.get(member).unwrap_or(&now)))
            .collect();
    }

    /// When a silent voter is forgotten.
    fn forgets_at(&self) -> Option<Instant> {
        let since = self.silent.values().min()?;
        (self.storage == StorageClass::Volatile).then(|| *since + FORGETS_AFTER)
    }

    /// The number of a record that is to be written now, if it is kept at all.
    fn next_save(&mut self) -> Option<u64> {
        match &mut self.disk {
            Disk::Loaded { written, saved } if *saved < u64::MAX => {
                *written += 1;
                Some(*written)
            }
            _ => None,
        }
    }

    /// Whether there is nothing to remember, and nobody to tell.
    fn is_idle(&self) -> bool {
        self.voices.is_empty() && self.record == Record::default() && self.is_saved()
    }

    fn is_saved(&self) -> bool {
        matches!(self.disk, Disk::Loaded { written, saved } if written <= saved)
    }

    /// `nothing`: what a peer is told where there is no group.
    fn tell(
        &mut self,
        group: GroupId,
        nothing: impl Fn(&PeerId) -> Verdict,
        outputs: &mut VecDeque<Output>,
    ) {
        // What a crash can take back was never decided.
        if !self.is_saved() {
            return;
        }
        // Members of which all voters are gone.
        let left = self.members().next().map(|(_, generation)| Created {
            generation,
            charter: None,
            voters: self.members().map(|(member, _)| member).collect(),
            continues: BTreeSet::new(),
            has_rival: false,
        });
        for (peer, voice) in &mut self.voices {
            let own = voice.generation.and_then(|it| self.record.told_of(&it));
            let created = own.or_else(|| self.record.first().cloned());
            let created = created.or_else(|| left.clone());
            let verdict = created.map_or_else(|| nothing(peer), Verdict::Created);
            let answer = Answer {
                heard: voice.heard,
                verdict,
            };
            if voice.told.as_ref().is_none_or(|told| told.is_news(&answer)) {
                let output = Output::Answer(voice.speaker, group, Box::new(answer.clone()));
                outputs.push_back(output);
                voice.told = Some(answer);
            }
        }
    }
}

impl Answer {
    /// Whether `next` says something else, and not only that time has passed.
    fn is_news(&self, next: &Self) -> bool {
        let listens = |answer: &Self| matches!(answer.verdict, Verdict::Listening(_));
        self.heard != next.heard
            || (self.verdict != next.verdict && !(listens(self) && listens(next)))
    }
}

impl Machine for Decider {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        match input {
            Input::SoughtByAddress(peer) => {
                if now < self.listens_until {
                    self.by_address.insert(peer);
                }
            }
            Input::SoughtAnew(peer) => {
                // Groups that the former decider has let be created are known to their members alone, and those come here as soon as they miss it. So nothing is created
                // before they had the time: it would begin a group beside the living one. They come together: one that follows later prolongs nothing.
                if now >= self.anew_until {
                    tracing::debug!(peer = %peer.short(), "this node decides in the place of another");
                    self.anew_until = now + LISTENS_FOR;
                    self.listens_until = self.listens_until.max(self.anew_until);
                    self.is_known = true;
                }
            }
            Input::Said(speaker, group, said) => self.said(now, speaker, group, said),
            Input::Closed(speaker) => self.closed(now, speaker),
            Input::Loaded(group, record) => {
                if let Some(register) = self.groups.get_mut(&(group, StorageClass::Durable))
                    && register.disk == Disk::Loading
                {
                    register.record = record;
                    register.disk = Disk::Loaded {
                        written: 0,
                        saved: 0,
                    };
                    self.go_on(now, group);
                }
            }
            Input::Saved(group, number) => {
                if let Some(register) = self.groups.get_mut(&(group, StorageClass::Durable))
                    && let Disk::Loaded { saved, .. } = &mut register.disk
                {
                    *saved = (*saved).max(number);
                    self.go_on(now, group);
                }
            }
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        let is_over = self.listens_until <= now;
        if is_over {
            self.listens_until = Instant::ZERO;
            self.by_address.clear();
        }
        let groups: Vec<_> = self.groups.keys().copied().collect();
        for (group, storage) in groups {
            if let Some(register) = self.groups.get_mut(&(group, storage))
                && register.forgets_at().is_some_and(|at| at <= now)
            {
                let silent = register.silent.iter();
                let due = silent.filter(|(_, since)| **since + FORGETS_AFTER <= now);
                for member in due.map(|(member, _)| *member).collect::<Vec<_>>() {
                    register.record.forget(&member);
                }
            }
            self.go_on(now, group);
        }
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let is_awaited = self.is_known || !self.by_address.is_empty();
        let is_awaited = is_awaited && self.listens_until > Instant::ZERO;
        let listens = is_awaited.then_some(self.listens_until);
        let forgets = self.groups.values().filter_map(Register::forgets_at).min();
        let all = [
            (listens, "end of listening for members"),
            (forgets, "silent voter"),
        ];
        let all = all.into_iter().filter_map(|(at, why)| Some((at?, why)));
        all.min()
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    fn check_invariants(&self) {
        for (group, register) in &self.groups {
            let is_listed = |member: &Member| register.record.voters().any(|it| it == member);
            assert!(
                register.silent.keys().all(is_listed),
                "{group:?} waits for a voter that is not listed"
            );
        }
    }
}
