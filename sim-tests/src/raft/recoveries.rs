//! Generations that go on from others: what they inherit, and that those end with it.

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::id::PeerId;
use smalti_consensus::testing::{
    Command, CommandId, Harness, Image, Ledger, Recorded as _, Registers, Seen, value_of,
};
use smalti_consensus::{
    Configuration, Envelope, Generation, Index, Inquiry, Member, Message, Position, Recovery, Role,
    Version, Vote,
};
use smalti_sim::NodeIndex;

use super::cluster::Cluster;
use super::{peers, rare};
use crate::Coverage;

/// Where a generation comes from.
#[derive(Clone, Debug)]
pub(super) struct Parentage {
    parent: Generation,
    /// Where the log ended that it goes on from.
    at: Position,
    is_proved: bool,
    /// The node that created it.
    pub(super) creator: NodeIndex,
    /// By whose word, where it is proved.
    word: BTreeSet<Member>,
    /// The registers, and the last command of each client, that it began with; `None` until the creator was seen.
    inherited: Option<(BTreeMap<u8, u64>, BTreeMap<u32, u32>)>,
}

impl Parentage {
    /// The creator has gone on, with this state. It may have applied more by now: its effects from `seen` on say what.
    fn inherits(&mut self, state: &Registers, seen: usize) {
        let (mut values, mut clients) = (state.values().clone(), state.clients().clone());
        let effects = state.effects();
        let news = effects[seen.min(effects.len())..].iter().rev();
        for effect in news.filter(|effect| effect.index > self.at.index) {
            let command = command_of(&effect.command);
            let before = value_of(&effect.output).expect("outputs are eight bytes");
            values.insert(command.key, before);
            clients.insert(command.id.client, command.id.number - 1);
        }
        self.inherited = Some((values, clients));
    }

    fn has_inherited(&self, id: CommandId) -> bool {
        let inherited = self.inherited.as_ref();
        inherited.is_none_or(|(_, clients)| clients.get(&id.client) >= Some(&id.number))
    }
}

/// The command that a state machine has applied.
pub(super) fn command_of(bytes: &[u8]) -> Command {
    Command::decode(bytes).expect("only clients of ours send commands")
}

/// The generations that go on from others.
#[derive(Default)]
pub(super) struct Successors(BTreeMap<Generation, Parentage>);

impl Successors {
    /// Where a generation comes from, if it goes on from another.
    pub(super) fn find(&self, generation: &Generation) -> Option<&Parentage> {
        self.0.get(generation)
    }

    /// A node is seen in a generation for the first time; its state machine had so many effects before.
    pub(super) fn begins(
        &mut self,
        generation: &Generation,
        node: NodeIndex,
        state: &Registers,
        seen: usize,
    ) {
        if let Some(parentage) = self.0.get_mut(generation)
            && parentage.creator == node
            && parentage.inherited.is_none()
        {
            parentage.inherits(state, seen);
        }
    }

    /// The registers that a generation began with.
    pub(super) fn first_values(&self, generation: &Generation) -> BTreeMap<u8, u64> {
        let inherited = self.find(generation).and_then(|it| it.inherited.as_ref());
        inherited.map_or_else(BTreeMap::new, |(values, _)| values.clone())
    }

    /// By whose word a generation has a child, from which `of` goes on or which it is; `None` where that was not proved.
    fn word_of_child(&self, parent: &Generation, of: &Generation) -> Option<&BTreeSet<Member>> {
        let mut at = *of;
        loop {
            let parentage = self.find(&at)?;
            if parentage.parent == *parent {
                return parentage.is_proved.then_some(&parentage.word);
            }
            at = parentage.parent;
        }
    }

    /// Whether what was made by proof of the generation of `version` has the command there. A member that does not vote may
    /// hear late that it was committed in time.
    pub(super) fn have(&self, version: &Version, ledger: &Ledger) -> bool {
        let Some(agreed) = ledger.find(&version.generation) else {
            return false;
        };
        let is_successor = |it: &&Parentage| it.parent == version.generation && it.is_proved;
        let mut successors = self.0.values().filter(is_successor).peekable();
        let effects = agreed.effects().iter();
        let here = effects.filter(|(_, (at, _))| *at == version.index);
        let here: Vec<CommandId> = here.map(|(bytes, _)| command_of(bytes).id).collect();
        successors.peek().is_some()
            && !here.is_empty()
            && successors.all(|successor| here.iter().all(|id| successor.has_inherited(*id)))
    }

    /// What was acknowledged and is not there any more.
    pub(super) fn note_losses(&self, ledger: &Ledger, coverage: &mut Coverage) {
        for parentage in self.0.values() {
            let parent = ledger.find(&parentage.parent);
            let acked = parent.map_or(Index::ZERO, |parent| parent.acked);
            if acked > parentage.at.index {
                coverage.reach(rare::RECOVERY_LOST);
            }
        }
    }
}

/// The words that members have given on recovers: to do nothing more for the generation that is recovered.
#[derive(Default)]
pub(super) struct Words {
    /// The members that take part, by the round of the question.
    asked: BTreeMap<u64, BTreeSet<Member>>,
    /// The members that have given their word, of which generation, and which members took part.
    given: BTreeMap<Member, (Generation, BTreeSet<Member>)>,
    /// The members that have asked for words last, and so given their own, of which generation, and which members were to take part.
    asking: BTreeMap<Member, (Generation, BTreeSet<Member>)>,
}

impl Words {
    /// A member says something.
    pub(super) fn says(&mut self, member: Member, envelope: &Envelope, ledger: &Ledger) {
        match &envelope.message {
            Message::Recovery(recover) => match &**recover {
                Inquiry::Ask {
                    of, round, promise, ..
                } => {
                    if let Some(promise) = promise {
                        self.asked.insert(*round, promise.participants.clone());
                        let word = (*of, promise.participants.clone());
                        self.asking.insert(member, word);
                    }
                }
                Inquiry::Answer { of, round, remains } => {
                    let asked = self.asked.get(round);
                    let asked = asked.filter(|participants| participants.contains(&member));
                    if let Some(participants) = asked
                        && remains.part.is_some()
                        && !remains.goes_on
                    {
                        let word = (*of, participants.clone());
                        self.given.insert(member, word);
                    }
                }
            },
            Message::PreVote(_)
            | Message::RequestVote(_)
            | Message::Vote(Vote {
                is_granted: true, ..
            }) => {
                let Some((of, participants)) = self.given.get(&member) else {
                    return;
                };
                // Where another turns up that has a log the word was given by mistake. Incarnations that were over by
                // then are none of those.
                let is_known = |other: &Member| participants.iter().any(|it| it.peer == other.peer);
                let agreed = ledger.find(of);
                let is_wrong = agreed.is_some_and(|it| !it.members().iter().all(is_known));
                assert!(
                    is_wrong || envelope.generation != Some(*of),
                    "{member} has given its word to do nothing more for {of}, and says {:?}",
                    envelope.message
                );
            }
            _ => {}
        }
    }

    /// A node has begun another run, in which it knows nothing of the word that it gave.
    pub(super) fn forgets(&mut self, peer: &PeerId) {
        self.given.retain(|member, _| member.peer != *peer);
        self.asking.retain(|member, _| member.peer != *peer);
    }

    /// By whose word a node creates what goes on from a generation: by its own alone where it has asked nobody.
    fn of_creator(&self, peer: &PeerId, of: &Generation, me: Option<Member>) -> BTreeSet<Member> {
        let words = self.asking.iter();
        let mut words = words.filter(|(member, (it, _))| member.peer == *peer && it == of);
        let word = words.next_back().map(|(_, (_, word))| word.clone());
        word.unwrap_or_else(|| me.into_iter().collect())
    }

    /// Whether a node has given its word with just these.
    fn has_given(&self, peer: &PeerId, of: &Generation, with: &BTreeSet<Member>) -> bool {
        let words = self.given.iter().chain(&self.asking);
        let mut words = words.filter(|(member, (it, _))| member.peer == *peer && it == of);
        words.any(|(_, (_, word))| word == with)
    }
}

/// A member has gone over from a generation to one that goes on from it.
pub(super) fn recovered(cluster: &mut Cluster, node: NodeIndex, recovered: &Recovery) {
    let Cluster {
        harness,
        words,
        successors,
        coverage,
        ..
    } = cluster;
    let parent = recovered.parent.generation;
    let peer = peers::peer(node);
    if successors.find(&recovered.generation).is_none() {
        let parentage = Parentage {
            parent,
            at: recovered.at,
            is_proved: recovered.is_proved,
            creator: node,
            word: words.of_creator(&peer, &parent, harness.node(&peer).seen.me),
            inherited: None,
        };
        successors.0.insert(recovered.generation, parentage);
        if recovered.is_proved {
            coverage.reach(rare::RECOVERED);
            if is_over(node, parent, harness) {
                harness.ledger.is_over(parent);
            } else {
                coverage.reach(rare::RECOVERED_UNKNOWING);
            }
        } else {
            coverage.reach(rare::RECOVERED_BY_ORDER);
        }
        return;
    }
    coverage.reach(rare::FOLLOWED);
    if recovered.state.is_some() {
        coverage.reach(rare::FOLLOWED_LATE);
        return;
    }
    // It has given its word before the other was created: all that it knew to be committed is there.
    let word = successors.word_of_child(&parent, &recovered.generation);
    assert!(
        recovered.parent.index == Index::ZERO
            || word.is_some_and(|word| words.has_given(&peer, &parent, word)),
        "{node} goes over from {parent} to {} without its state, and has not given its word with {word:?}",
        recovered.generation
    );
    let commit = harness.node(&peer).seen.commit;
    let child = successors.find(&recovered.generation);
    let child = child.filter(|it| it.parent == parent && it.is_proved);
    let (Some(child), Some(before)) = (child, harness.ledger.find(&parent)) else {
        return;
    };
    for (bytes, (index, _)) in before.effects() {
        let id = command_of(bytes).id;
        assert!(
            *index > commit || child.has_inherited(id),
            "{node} knew {id:?} committed at {index} of {parent}, and goes over to {}, which lacks it",
            recovered.generation
        );
    }
}

/// Whether nobody can lead a generation any more that `creator` goes on from, by proof. Voters that joined while all
/// that took part were cut off are unknown to them, and no proof can exclude those: `false` then.
fn is_over(creator: NodeIndex, of: Generation, harness: &Harness) -> bool {
    let members = || {
        // A member that has left answers that it is over.
        let members = harness.nodes().filter(|node| !node.has_left());
        let members = members.filter(|node| node.seen.generation == Some(of));
        members.filter_map(|node| Some((node.seen.me?, &node.seen)))
    };
    let known = &harness.node(&peers::peer(creator)).seen.configuration;
    for voter in &known.voters {
        let disk = harness.node(&voter.peer).durable();
        let state = disk.and_then(Image::hard_state);
        let is_on_disk = state.is_some_and(|state| {
            state.incarnation == voter.incarnation && state.generation == Some(of)
        });
        assert!(
            !is_on_disk || members().any(|(me, _)| me == *voter),
            "{creator} has proved that {of} is over, and its voter {voter} is only down"
        );
    }
    // The others neither elect a member whose store was rolled back nor count its vote. Where they do all the same, the ledger
    // finds what the leader acknowledges.
    let counts = |me: &Member, configuration: &Configuration| {
        configuration.voters.contains(me) && !harness.ledger.has_forgotten(me)
    };
    // Only who votes by its own log stands.
    let could_win = |candidate: &Seen, configuration: &Configuration| {
        let would_vote = |voter: &Member| {
            counts(voter, configuration)
                && members().any(|(me, seen)| me == *voter && seen.last <= candidate.last)
        };
        let stands = candidate.me.is_some_and(|me| counts(&me, configuration));
        stands && configuration.is_quorum(would_vote)
    };
    let leads =
        |me: &Member, seen: &Seen| seen.role == Role::Leader && could_lead(*me, seen, of, harness);
    let mut is_over = true;
    for (me, seen) in members() {
        if could_win(seen, &seen.configuration) || leads(&me, seen) {
            assert!(
                seen.configuration != *known,
                "{creator} has proved that {of} is over, and {me} may still lead it: {:?}",
                seen.configuration
            );
            is_over = false;
        }
    }
    is_over
}

/// Whether a leader still has a majority that lives.
fn could_lead(me: Member, leader: &Seen, of: Generation, harness: &Harness) -> bool {
    leader.configuration.is_quorum(|voter| {
        let mut all = harness.nodes().map(|node| &node.seen);
        *voter == me || all.any(|it| it.me == Some(*voter) && it.generation == Some(of))
    })
}
