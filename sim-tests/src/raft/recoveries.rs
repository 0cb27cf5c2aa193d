//! Checks recovered generations: the state that they inherit, and that their parents have ended.

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::id::PeerId;
use smalti_consensus::driver::{Recovery, Role};
use smalti_consensus::entries::Configuration;
use smalti_consensus::ids::{Generation, Index, Member, Position, Version};
use smalti_consensus::messages::{Envelope, Message, ProbeMessage, Vote};
use smalti_consensus::testing::{
    Command, CommandId, Harness, LastStatus, Ledger, Majorities, Recorded as _, Registers, value_of,
};
use smalti_sim::NodeIndex;

use super::cluster::RaftCluster;
use super::{excuses, peers, rare};
use crate::Coverage;

/// The origin of a recovered generation.
#[derive(Clone, Debug)]
struct RecoveredOrigin {
    parent: Generation,
    /// The end of the parent's log, from which the generation continues.
    at: Position,
    is_proved: bool,
    /// The node that created the generation.
    creator: NodeIndex,
    /// The members that have promised to stop participating in the parent, if these promises prove
    /// that the parent has ended.
    promisers: BTreeSet<Member>,
    /// The initial register values and the last command of each client, or `None` until the creator
    /// has been observed.
    inherited: Option<(BTreeMap<u8, u64>, BTreeMap<u32, u32>)>,
}

impl RecoveredOrigin {
    /// Derives the inherited state from the creator's `state`. The creator may have applied more
    /// commands since the recovery, so this undoes all effects from position `seen` on.
    fn record_inherited(&mut self, state: &Registers, seen: usize) {
        let mut values = state.values().clone();
        let mut clients = state.clients().clone();
        let effects = state.effects();
        let new_effects = effects[seen.min(effects.len())..].iter().rev();
        for effect in new_effects.filter(|effect| effect.index > self.at.index) {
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

/// Decodes a command that a state machine has applied.
pub(super) fn command_of(bytes: &[u8]) -> Command {
    Command::decode(bytes).expect("only the scenario's clients send commands")
}

/// The recovered generations.
#[derive(Default)]
pub(super) struct Successors(BTreeMap<Generation, RecoveredOrigin>);

impl Successors {
    /// Returns the origin of a generation, if it was recovered from another.
    fn find(&self, generation: &Generation) -> Option<&RecoveredOrigin> {
        self.0.get(generation)
    }

    /// Records the inherited state when the creator is first observed in a generation. `seen` is
    /// the number of effects that its state machine had before the step.
    pub(super) fn observe_start(
        &mut self,
        generation: &Generation,
        node: NodeIndex,
        state: &Registers,
        seen: usize,
    ) {
        if let Some(origin) = self.0.get_mut(generation)
            && origin.creator == node
            && origin.inherited.is_none()
        {
            origin.record_inherited(state, seen);
        }
    }

    /// Returns the initial register values of a generation.
    pub(super) fn first_values(&self, generation: &Generation) -> BTreeMap<u8, u64> {
        let inherited = self.find(generation).and_then(|it| it.inherited.as_ref());
        inherited.map_or_else(BTreeMap::new, |(values, _)| values.clone())
    }

    /// Finds the child of `parent` from which the generation `of` descends, and returns the
    /// participants of the recovery that created this child. Returns `None` if there is no such
    /// child, or if its recovery had no proof.
    fn participants_of_child(
        &self,
        parent: &Generation,
        of: &Generation,
    ) -> Option<&BTreeSet<Member>> {
        let mut at = *of;
        loop {
            let origin = self.find(&at)?;
            if origin.parent == *parent {
                return origin.is_proved.then_some(&origin.promisers);
            }
            at = origin.parent;
        }
    }

    /// Returns whether the commands at `version` survived the recovery of their generation. Only
    /// successors that were recovered with a proof count. There must be at least one, and each must
    /// have inherited the commands. The caller needs this because a non-voter may learn of a commit
    /// only after the recovery.
    pub(super) fn have_inherited(&self, version: &Version, ledger: &Ledger) -> bool {
        let Some(agreed) = ledger.find(&version.generation) else {
            return false;
        };
        let is_successor = |it: &&RecoveredOrigin| it.parent == version.generation && it.is_proved;
        let mut successors = self.0.values().filter(is_successor).peekable();
        let effects = agreed.effects().iter();
        let here = effects.filter(|(_, (at, _))| *at == version.index);
        let here: Vec<CommandId> = here.map(|(bytes, _)| command_of(bytes).id).collect();
        successors.peek().is_some()
            && !here.is_empty()
            && successors.all(|successor| here.iter().all(|id| successor.has_inherited(*id)))
    }

    /// Reports the coverage point for recoveries that lost acknowledged writes.
    pub(super) fn note_losses(&self, ledger: &Ledger, coverage: &mut Coverage) {
        for origin in self.0.values() {
            let parent = ledger.find(&origin.parent);
            let acked = parent.map_or(Index::ZERO, |parent| parent.acked);
            if acked > origin.at.index {
                coverage.reach(excuses::COPIES_LOST);
            }
        }
    }
}

/// The promises of members to stop participating in a generation that is being recovered.
#[derive(Default)]
pub(super) struct RecoveryPromises {
    /// The participants of each probe round.
    probed: BTreeMap<u64, BTreeSet<Member>>,
    /// The members that have promised, each with the generation and the participants.
    promised: BTreeMap<Member, (Generation, BTreeSet<Member>)>,
    /// The latest request for promises that each member has sent, with the generation and the
    /// participants. By sending a request, a member also makes the promise itself.
    requested: BTreeMap<Member, (Generation, BTreeSet<Member>)>,
}

impl RecoveryPromises {
    /// Records the promise in a message, or checks that the message does not break a promise.
    pub(super) fn inspect_message(
        &mut self,
        member: Member,
        envelope: &Envelope,
        ledger: &Ledger,
        coverage: &mut Coverage,
    ) {
        match &envelope.message {
            Message::Recovery(recover) => match &**recover {
                ProbeMessage::Request {
                    of, round, promise, ..
                } => {
                    if let Some(promise) = promise {
                        self.probed.insert(*round, promise.participants.clone());
                        let promisers = (*of, promise.participants.clone());
                        self.requested.insert(member, promisers);
                    }
                }
                ProbeMessage::Response {
                    of,
                    round,
                    surviving,
                } => {
                    let probed = self.probed.get(round);
                    let probed = probed.filter(|participants| participants.contains(&member));
                    if let Some(participants) = probed
                        && surviving.log.is_some()
                        && !surviving.has_leader
                    {
                        let promisers = (*of, participants.clone());
                        self.promised.insert(member, promisers);
                    }
                }
            },
            Message::PreVote(_)
            | Message::RequestVote(_)
            | Message::Vote(Vote {
                is_granted: true, ..
            }) => {
                let promised = self.promised.get(&member);
                let Some((of, participants)) =
                    promised.filter(|(of, _)| envelope.generation == Some(*of))
                else {
                    return;
                };
                // A promise is invalid, and may be broken, if a member outside the recovery turns
                // out to have a log. An earlier incarnation of a participant does not count as such
                // a member.
                let is_known = |other: &Member| participants.iter().any(|it| it.peer == other.peer);
                let agreed = ledger.find(of);
                let is_wrong = agreed.is_some_and(|it| !it.members().iter().all(is_known));
                assert!(
                    is_wrong,
                    "{member} has promised to stop participating in {of}, but sends {:?}",
                    envelope.message
                );
                coverage.reach(excuses::UNKNOWN_VOTERS);
            }
            _ => {}
        }
    }

    /// Forgets the promises of a node, which do not survive a restart.
    pub(super) fn forget(&mut self, peer: &PeerId) {
        self.promised.retain(|member, _| member.peer != *peer);
        self.requested.retain(|member, _| member.peer != *peer);
    }

    /// Returns the participants with which a node recovers a generation. If the node has requested
    /// no promises, it is the only participant.
    fn of_creator(&self, peer: &PeerId, of: &Generation, me: Option<Member>) -> BTreeSet<Member> {
        let promises = self.requested.iter();
        let mut promises = promises.filter(|(member, (it, _))| member.peer == *peer && it == of);
        let promisers = promises
            .next_back()
            .map(|(_, (_, promisers))| promisers.clone());
        promisers.unwrap_or_else(|| me.into_iter().collect())
    }

    /// Returns whether a node has made a promise with exactly these participants.
    fn has_promised(&self, peer: &PeerId, of: &Generation, with: &BTreeSet<Member>) -> bool {
        let promises = self.promised.iter().chain(&self.requested);
        let mut promises = promises.filter(|(member, (it, _))| member.peer == *peer && it == of);
        promises.any(|(_, (_, promisers))| promisers == with)
    }
}

/// Checks and records a member's switch from a generation to the successor that was recovered from
/// it.
pub(super) fn recovered(cluster: &mut RaftCluster, node: NodeIndex, recovered: &Recovery) {
    let RaftCluster {
        harness,
        promises,
        successors,
        coverage,
        ..
    } = cluster;
    let parent = recovered.parent.generation;
    let peer = peers::peer(node);
    if successors.find(&recovered.generation).is_none() {
        let origin = RecoveredOrigin {
            parent,
            at: recovered.at,
            is_proved: recovered.is_proved,
            creator: node,
            promisers: promises.of_creator(&peer, &parent, harness.node(&peer).seen.me),
            inherited: None,
        };
        successors.0.insert(recovered.generation, origin);
        if recovered.is_proved {
            coverage.reach(rare::RECOVERED);
            if is_over(node, parent, harness) {
                harness.ledger.mark_ended(parent);
            } else {
                coverage.reach(excuses::UNKNOWN_VOTERS);
            }
        } else {
            coverage.reach(rare::RECOVERY_FORCED);
        }
        return;
    }
    coverage.reach(rare::FOLLOWED);
    if recovered.state.is_some() {
        coverage.reach(rare::FOLLOWED_LATE);
        return;
    }
    // A member may switch without fetching the new state only if it made a promise before the new
    // generation was created. That generation must then have every entry that the member knew to be
    // committed.
    let promisers = successors.participants_of_child(&parent, &recovered.generation);
    assert!(
        recovered.parent.index == Index::ZERO
            || promisers.is_some_and(|promisers| promises.has_promised(&peer, &parent, promisers)),
        "{node} switches from {parent} to {} without fetching its state, but has made no promise \
         with {promisers:?}",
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
            "{node} knew that {id:?} was committed at {index} of {parent}, but switches to {}, \
             which lacks it",
            recovered.generation
        );
    }
}

/// Checks that the in-memory generation `of` can never have a leader again, as `creator` claims to
/// have proved.
///
/// Returns `false` if the generation can continue with voters that joined while all participants of
/// the recovery were partitioned. The participants have never heard of those voters, so no proof
/// can account for them.
fn is_over(creator: NodeIndex, of: Generation, harness: &Harness) -> bool {
    let members = || {
        // A member that has left responds that it has departed.
        let members = harness.nodes().filter(|node| !node.has_left());
        let members = members.filter(|node| node.seen.generation == Some(of));
        members.filter_map(|node| Some((node.seen.me?, &node.seen)))
    };
    let known = &harness.node(&peers::peer(creator)).seen.configuration;
    // A member starts an election only if it is a voter according to its own log.
    let could_win = |candidate: &LastStatus, configuration: &Configuration| {
        let would_vote = |voter: &Member| {
            members().any(|(me, seen)| me == *voter && seen.last <= candidate.last)
        };
        let is_eligible = candidate.me.is_some_and(|me| configuration.is_voter(&me));
        is_eligible && Majorities::of(configuration, would_vote).is_quorum()
    };
    let leads = |me: &Member, seen: &LastStatus| {
        seen.role == Role::Leader && could_lead(*me, seen, of, harness)
    };
    let mut is_over = true;
    for (me, seen) in members() {
        if could_win(seen, &seen.configuration) || leads(&me, seen) {
            assert!(
                seen.configuration != *known,
                "{creator} has proved that {of} has ended, but {me} may still lead it: {:?}",
                seen.configuration
            );
            is_over = false;
        }
    }
    is_over
}

/// Returns whether a leader still has a live majority.
fn could_lead(me: Member, leader: &LastStatus, of: Generation, harness: &Harness) -> bool {
    let is_alive = |voter: &Member| {
        let mut all = harness.nodes().map(|node| &node.seen);
        *voter == me || all.any(|it| it.me == Some(*voter) && it.generation == Some(of))
    };
    Majorities::of(&leader.configuration, is_alive).is_quorum()
}
