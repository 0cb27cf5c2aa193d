//! Whether two groups can ever form where there is to be one.
//!
//! Nodes that find no member of a group propose its creation to the *decider*, which takes the first one. The decider keeps a
//! [`Record`], the very one that nodes run. Around it the model has three nodes that create and join the group, acknowledge
//! writes, become voters, crash, and start again under the same key; and a decider that may crash as well.
//!
//! What a node says and what the decider answers may take for ever, and a node may act on an answer that is out of date. So
//! loss, delay and partitions are all there. A rule is broken if a second group acknowledges a write while the first one still has
//! members that acknowledged one.

use std::collections::BTreeSet;

use smalti_base::id::{GroupId, Incarnation, PeerId};
use smalti_consensus::creation::Record;
use smalti_consensus::{Genesis, Member, Report, Rules, Standing, Statement, StorageClass, Term};

use crate::search::{Model, Step, search};

const NODES: usize = 3;

/// A state with so many creations that still matter is not looked at further, and counts as a goal.
const CREATIONS_MAX: usize = 4;

/// Members, as bits: four for each node, one for each of its incarnations.
type Members = u16;

#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
struct Node {
    incarnation: u8,
    /// The creation that it takes part in.
    belongs_to: Option<u8>,
    /// It has acknowledged a write there.
    has_data: bool,
    /// What it has heard last from the decider. By the time that it acts on it, that may be out of date.
    heard: Answer,
    /// The creation that it proposes, or that its former incarnation did: the decider may hear of it at any time.
    proposal: Option<Proposal>,
}

/// What a decider answers.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
enum Answer {
    #[default]
    Nothing,
    /// The group exists, and these earlier incarnations of the node are listed there.
    Created(u8, Members),
    /// A creation would be taken.
    Welcome,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct Proposal {
    incarnation: u8,
    creation: u8,
}

#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
struct Creation {
    creator: u8,
    /// Its first voters.
    first: Members,
    voters: Members,
    /// Those that have an entry of its log.
    accepted: Members,
    has_acknowledged: bool,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct State {
    nodes: [Node; NODES],
    creations: Vec<Creation>,
    record: Record,
    /// The decider has lost its memory, and takes no creation yet.
    is_listening: bool,
    crashes: u8,
    decider_crashes: u8,
}

#[derive(Debug)]
#[allow(dead_code, reason = "the fields are for traces")]
enum Action {
    Learns(usize),
    SaysWhoIsOver(usize),
    Proposes(usize, Members),
    IsHeard(usize),
    Accepts(usize, u8),
    Joins(usize, u8),
    Acknowledges(u8, Members),
    TellsOfVoters(u8, Members),
    AddsVoters(u8, Members),
    Reports(usize),
    RecoversAlone(usize),
    LeavesVoidCreation(usize),
    Crashes(usize),
    DeciderCrashes,
    DeciderTakesCreations,
}

struct Creating {
    crashes: u8,
    decider_crashes: u8,
    /// Proposals may be heard late, also after their node has crashed. This multiplies the states.
    are_late: bool,
    lacks: Option<Rule>,
}

/// A rule, for variants that lack it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Rule {
    /// A decider that has lost its memory first listens for living members.
    Listening,
    /// The record has all voters of a creation, not the creator alone.
    AllVoters,
    /// A leader tells the decider of new voters before it adds them.
    NewVoters,
    /// A node forgets what it has heard of a decider that has crashed since.
    FreshAnswers,
}

fn bit(node: usize, incarnation: u8) -> Members {
    1 << (4 * node + usize::from(incarnation))
}

/// All incarnations of a node.
const fn all_of(node: usize) -> Members {
    0b1111 << (4 * node)
}

const fn majority(voters: Members) -> u32 {
    voters.count_ones() / 2 + 1
}

fn member(node: usize, incarnation: u8) -> Member {
    Member {
        peer: PeerId::from_bytes([node as u8; 32]),
        incarnation: Incarnation::from_bytes([incarnation; 16]),
    }
}

fn named(members: Members) -> impl Iterator<Item = Member> {
    let places = (0..NODES).flat_map(|node| (0..4).map(move |incarnation| (node, incarnation)));
    let listed = places.filter(move |(node, incarnation)| members & bit(*node, *incarnation) != 0);
    listed.map(|(node, incarnation)| member(node, incarnation))
}

fn bits<'a>(members: impl IntoIterator<Item = &'a Member>) -> Members {
    let bits = members.into_iter().map(|member| {
        let node = usize::from(member.peer.as_bytes()[0]);
        bit(node, member.incarnation.as_bytes()[0])
    });
    bits.sum()
}

impl State {
    fn me(&self, node: usize) -> Members {
        bit(node, self.nodes[node].incarnation)
    }

    fn belongs(&self, node: usize, creation: usize) -> bool {
        self.nodes[node].belongs_to == Some(creation as u8)
    }

    /// The voters of a creation that are there and have accepted it.
    fn living(&self, creation: usize) -> Members {
        let present = (0..NODES).filter(|node| self.belongs(*node, creation));
        let present: Members = present.map(|node| self.me(node)).sum();
        present & self.creations[creation].voters & self.creations[creation].accepted
    }

    /// The voters of a creation whose incarnation is over.
    fn gone(&self, creation: usize) -> Members {
        let present: Members = (0..NODES).map(|node| self.me(node)).sum();
        self.creations[creation].voters & !present
    }

    fn can_commit(&self, creation: usize) -> bool {
        self.living(creation).count_ones() >= majority(self.creations[creation].voters)
    }

    /// What a creation's log begins with. The first byte of the nonce tells which it is.
    fn genesis(&self, creation: u8, lacks: Option<Rule>) -> Box<Genesis> {
        let it = self.creations[usize::from(creation)];
        let creator = usize::from(it.creator);
        let listed = if lacks == Some(Rule::AllVoters) {
            it.first & all_of(creator)
        } else {
            it.first
        };
        let first = named(it.first & all_of(creator)).next();
        Box::new(Genesis {
            rules: Rules::default(),
            group: GroupId::from_bytes([0; 32]),
            nonce: [creation; 32],
            creator: first.expect("the creator is a voter"),
            voters: named(listed).collect(),
            expected: 0,
            parent: None,
        })
    }

    fn hear(&mut self, node: usize, incarnation: u8, over: Members, standing: Standing) {
        let statement = Statement {
            incarnation: Incarnation::from_bytes([incarnation; 16]),
            over: named(over).map(|member| member.incarnation).collect(),
            storage: StorageClass::Volatile,
            standing,
        };
        let may_create = !self.is_listening;
        self.record
            .hear(member(node, incarnation).peer, &statement, may_create);
    }

    fn hear_proposal(&mut self, node: usize, lacks: Option<Rule>) {
        let Some(proposal) = self.nodes[node].proposal else {
            return;
        };
        if proposal.incarnation != self.nodes[node].incarnation {
            self.nodes[node].proposal = None;
        }
        let standing = Standing::Candidate(Some(self.genesis(proposal.creation, lacks)));
        self.hear(node, proposal.incarnation, 0, standing);
    }

    /// A voter says where it stands, and is heard at once: late news of it does no more than keep others from creating.
    fn report(
        &mut self,
        node: usize,
        creation: usize,
        voters: Members,
        leads: bool,
        lacks: Option<Rule>,
    ) {
        let genesis = self.genesis(creation as u8, lacks);
        let report = Report {
            generation: genesis.generation(),
            genesis: Some(genesis),
            continues: BTreeSet::new(),
            term: Term(1),
            is_leader: leads,
            voters: named(voters).collect::<BTreeSet<Member>>(),
        };
        let incarnation = self.nodes[node].incarnation;
        let over = bits(self.record.voters()) & all_of(node) & !self.me(node);
        self.hear(node, incarnation, over, Standing::Voter(Box::new(report)));
    }

    fn verdict(&self, node: usize) -> Answer {
        match self.record.first() {
            Some(created) => {
                let genesis = created.genesis.as_ref().expect("all reports have one");
                let former = all_of(node) & !self.me(node);
                Answer::Created(genesis.nonce[0], bits(&created.voters) & former)
            }
            None if self.is_listening => Answer::Nothing,
            None => Answer::Welcome,
        }
    }

    fn restart(&mut self, node: usize) {
        self.nodes[node] = Node {
            incarnation: self.nodes[node].incarnation + 1,
            proposal: self.nodes[node].proposal,
            ..Node::default()
        };
    }

    fn accept(&mut self, node: usize, creation: u8) {
        let me = self.me(node);
        let it = &mut self.creations[usize::from(creation)];
        if it.voters & me != 0 {
            it.accepted |= me;
        }
        self.nodes[node] = Node {
            incarnation: self.nodes[node].incarnation,
            belongs_to: Some(creation),
            ..Node::default()
        };
    }

    /// In the place of one that is forgotten, if there is any.
    fn create(&mut self, creation: Creation) -> u8 {
        let free = self.creations.iter().position(|it| it.first == 0);
        let place = free.unwrap_or(self.creations.len());
        if place == self.creations.len() {
            self.creations.push(creation);
        } else {
            self.creations[place] = creation;
        }
        place as u8
    }

    /// Forgets creations of which nobody knows any more: they differ in nothing that matters.
    fn forget_unknown(&mut self, lacks: Option<Rule>) {
        for number in 0..self.creations.len() as u8 {
            let is_known = |node: &Node| {
                node.belongs_to == Some(number)
                    || matches!(node.heard, Answer::Created(it, _) if it == number)
                    || node.proposal.is_some_and(|it| it.creation == number)
            };
            if self.creations[usize::from(number)].first != 0
                && !self.nodes.iter().any(is_known)
                && self
                    .record
                    .get(&self.genesis(number, lacks).generation())
                    .is_none()
            {
                self.creations[usize::from(number)] = Creation::default();
            }
        }
        while self.creations.last() == Some(&Creation::default()) {
            self.creations.pop();
        }
    }

    fn is_at_limit(&self) -> bool {
        self.creations.len() >= CREATIONS_MAX || self.nodes.iter().any(|node| node.incarnation == 3)
    }
}

type Steps = Vec<Step<State, Action>>;

fn add(
    steps: &mut Steps,
    state: &State,
    fair: bool,
    action: Action,
    change: impl FnOnce(&mut State),
) {
    let mut next = state.clone();
    change(&mut next);
    steps.push(Step { action, next, fair });
}

impl Creating {
    fn keeps(&self, rule: Rule) -> bool {
        self.lacks != Some(rule)
    }

    /// A node that belongs to no creation.
    fn candidate_steps(&self, state: &State, node: usize, steps: &mut Steps) {
        let it = state.nodes[node];
        let verdict = state.verdict(node);
        if verdict != Answer::Nothing && it.heard != verdict {
            add(steps, state, true, Action::Learns(node), |next| {
                next.nodes[node].heard = verdict;
            });
        }
        if let Answer::Created(_, over) = it.heard
            && over != 0
        {
            add(steps, state, true, Action::SaysWhoIsOver(node), |next| {
                next.hear(node, it.incarnation, over, Standing::Candidate(None));
            });
        }
        let is_ours = |proposal: Proposal| proposal.incarnation == it.incarnation;
        if it.heard == Answer::Welcome && !it.proposal.is_some_and(is_ours) {
            let candidates = (0..NODES).filter(|other| state.nodes[*other].belongs_to.is_none());
            let all = candidates.map(|other| state.me(other)).sum();
            let alone = state.me(node);
            let choices = BTreeSet::from([alone, all]);
            for voters in choices {
                add(steps, state, true, Action::Proposes(node, voters), |next| {
                    let creation = next.create(Creation {
                        creator: node as u8,
                        first: voters,
                        voters,
                        ..Creation::default()
                    });
                    next.nodes[node].proposal = Some(Proposal {
                        incarnation: it.incarnation,
                        creation,
                    });
                    if !self.are_late {
                        next.hear_proposal(node, self.lacks);
                        next.nodes[node].proposal = None;
                    }
                });
            }
        }
        for creation in 0..state.creations.len() {
            let is_listed = state.creations[creation].first & state.me(node) != 0;
            let number = creation as u8;
            let meets = (0..NODES).any(|other| state.belongs(other, creation));
            let knows = |node: &Node| matches!(node.heard, Answer::Created(it, _) if it == number);
            let is_told = knows(&it) || state.nodes.iter().any(knows);
            if is_listed && (meets || is_told) {
                add(steps, state, true, Action::Accepts(node, number), |next| {
                    next.accept(node, number);
                });
            } else if meets {
                add(steps, state, true, Action::Joins(node, number), |next| {
                    next.accept(node, number);
                });
            }
        }
    }

    /// A node that takes part in a creation.
    fn member_steps(&self, state: &State, node: usize, steps: &mut Steps) {
        let Some(creation) = state.nodes[node].belongs_to.map(usize::from) else {
            return;
        };
        let it = state.creations[creation];
        if it.voters & it.accepted & state.me(node) != 0 {
            let mut next = state.clone();
            next.report(node, creation, it.voters, false, self.lacks);
            if next != *state {
                let action = Action::Reports(node);
                steps.push(Step {
                    action,
                    next,
                    fair: true,
                });
            }
        }
        if state.nodes[node].has_data {
            self.recovery_steps(state, node, creation, steps);
            return;
        }
        // So many voters are gone, or elsewhere, that nothing was ever acknowledged that this node would have to keep.
        let elsewhere = (0..NODES).filter(|other| {
            state.nodes[*other].belongs_to.is_some() && !state.belongs(*other, creation)
        });
        let elsewhere: Members = elsewhere.map(|other| state.me(other)).sum();
        let lost = (state.gone(creation) | it.voters & elsewhere).count_ones();
        let nobody = it.accepted & state.me(node) == 0 && state.living(creation) == 0;
        let all_gone = state.gone(creation) == it.voters;
        if lost > it.voters.count_ones() - majority(it.voters) || (nobody && all_gone) {
            add(
                steps,
                state,
                true,
                Action::LeavesVoidCreation(node),
                |next| next.restart(node),
            );
        }
    }

    /// It is proved that too many voters are gone: a member that has everything goes on alone, as another member.
    fn recovery_steps(&self, state: &State, node: usize, creation: usize, steps: &mut Steps) {
        let it = state.creations[creation];
        if state.gone(creation).count_ones() <= it.voters.count_ones() - majority(it.voters) {
            return;
        }
        // Those that are left agree on who goes on, and join it.
        let others: Vec<usize> = (0..NODES)
            .filter(|other| *other != node && state.belongs(*other, creation))
            .collect();
        let action = Action::RecoversAlone(node);
        add(steps, state, true, action, |next| {
            next.restart(node);
            let me = next.me(node);
            next.creations[creation].has_acknowledged = false;
            let successor = next.create(Creation {
                creator: node as u8,
                first: me,
                voters: me,
                accepted: me,
                has_acknowledged: true,
            });
            next.nodes[node].has_data = true;
            next.nodes[node].belongs_to = Some(successor);
            for other in others {
                next.restart(other);
                next.nodes[other].belongs_to = Some(successor);
            }
        });
    }

    fn group_steps(&self, state: &State, creation: usize, steps: &mut Steps) {
        let it = state.creations[creation];
        let living = state.living(creation);
        let number = creation as u8;
        if it.first == 0 || !state.can_commit(creation) {
            return;
        }
        let present = (0..NODES).filter(|node| state.belongs(*node, creation));
        if !it.has_acknowledged {
            for quorum in 1..=living {
                if quorum & !living == 0 && quorum.count_ones() == majority(it.voters) {
                    add(
                        steps,
                        state,
                        true,
                        Action::Acknowledges(number, quorum),
                        |next| {
                            next.creations[creation].has_acknowledged = true;
                            for node in 0..NODES {
                                next.nodes[node].has_data |= quorum & next.me(node) != 0;
                            }
                        },
                    );
                }
            }
            return;
        }
        let learners: Members = present.map(|node| state.me(node)).sum::<Members>() & !it.voters;
        let wanted = if it.voters.count_ones() == 1 { 2 } else { 1 };
        if learners.count_ones() < wanted {
            return;
        }
        let leader = (0..NODES).find(|node| living & state.me(*node) != 0);
        let leader = leader.expect("a majority is there");
        let voters = it.voters | learners;
        let generation = state.genesis(number, self.lacks).generation();
        let known = state.record.get(&generation);
        let is_known = known.is_some_and(|known| bits(&known.voters) & voters == voters);
        if self.keeps(Rule::NewVoters) && !is_known {
            add(
                steps,
                state,
                true,
                Action::TellsOfVoters(number, learners),
                |next| {
                    next.report(leader, creation, voters, true, self.lacks);
                },
            );
            return;
        }
        add(
            steps,
            state,
            true,
            Action::AddsVoters(number, learners),
            |next| {
                let it = &mut next.creations[creation];
                it.voters |= learners;
                it.accepted |= learners;
                for node in 0..NODES {
                    next.nodes[node].has_data |= learners & next.me(node) != 0;
                }
            },
        );
    }

    fn decider_steps(&self, state: &State, steps: &mut Steps) {
        for node in 0..NODES {
            if state.nodes[node].proposal.is_some() {
                add(steps, state, true, Action::IsHeard(node), |next| {
                    next.hear_proposal(node, self.lacks);
                });
            }
        }
        if !state.is_listening {
            return;
        }
        // In the time that it listens, one voter at least of each living group reaches it.
        let is_known = |creation: &usize| {
            let generation = || state.genesis(*creation as u8, self.lacks).generation();
            state.living(*creation) == 0 || state.record.get(&generation()).is_some()
        };
        if !self.keeps(Rule::Listening) || (0..state.creations.len()).all(|it| is_known(&it)) {
            add(steps, state, true, Action::DeciderTakesCreations, |next| {
                next.is_listening = false;
            });
        }
    }
}

impl Creating {
    fn all_steps(&self, state: &State, steps: &mut Steps) {
        for node in 0..NODES {
            if state.nodes[node].belongs_to.is_none() {
                self.candidate_steps(state, node, steps);
            } else {
                self.member_steps(state, node, steps);
            }
            if state.crashes < self.crashes {
                add(steps, state, false, Action::Crashes(node), |next| {
                    next.crashes += 1;
                    next.restart(node);
                });
            }
        }
        for creation in 0..state.creations.len() {
            self.group_steps(state, creation, steps);
        }
        self.decider_steps(state, steps);
        if state.decider_crashes < self.decider_crashes {
            add(steps, state, false, Action::DeciderCrashes, |next| {
                next.decider_crashes += 1;
                next.record = Record::default();
                next.is_listening = true;
                for node in &mut next.nodes {
                    node.proposal = None;
                    if self.keeps(Rule::FreshAnswers) {
                        node.heard = Answer::Nothing;
                    }
                }
            });
        }
    }
}

impl Model for Creating {
    type State = State;
    type Action = Action;

    fn starts(&self) -> Vec<State> {
        vec![State {
            nodes: [Node::default(); NODES],
            creations: Vec::new(),
            record: Record::default(),
            is_listening: false,
            crashes: 0,
            decider_crashes: 0,
        }]
    }

    fn steps(&self, state: &State, steps: &mut Steps) {
        if state.is_at_limit() {
            return;
        }
        self.all_steps(state, steps);
        for step in steps {
            step.next.forget_unknown(self.lacks);
        }
    }

    fn broken_by(&self, state: &State) -> Option<&'static str> {
        let groups = (0..state.creations.len()).filter(|creation| {
            let has_data = |node| state.belongs(node, *creation) && state.nodes[node].has_data;
            state.creations[*creation].has_acknowledged && (0..NODES).any(has_data)
        });
        (groups.count() > 1).then_some("two groups have acknowledged writes")
    }

    fn is_goal(&self, state: &State) -> bool {
        let works = |creation: usize| {
            state.creations[creation].has_acknowledged && state.can_commit(creation)
        };
        state.is_at_limit() || (0..state.creations.len()).any(works)
    }
}
fn check(model: &Creating, states_max: usize) {
    let report = search(model, states_max);
    let late = if model.are_late {
        ", late proposals"
    } else {
        ""
    };
    let Creating {
        crashes,
        decider_crashes,
        ..
    } = model;
    println!("{crashes} crashes, {decider_crashes} of the decider{late}: {report}");
    report.assert_sound();
}

/// The search finds a trace to two groups where the rule is missing.
#[track_caller]
fn assert_needed(rule: Rule, crashes: u8, decider_crashes: u8) {
    let model = Creating {
        crashes,
        decider_crashes,
        are_late: false,
        lacks: Some(rule),
    };
    let report = search(&model, 5_000_000);
    println!("without {rule:?}: {report}");
    assert!(report.broken.is_some(), "without {rule:?}: {report}");
}

const CALM: Creating = Creating {
    crashes: 0,
    decider_crashes: 0,
    are_late: false,
    lacks: None,
};

#[test]
fn one_group_forms() {
    check(
        &Creating {
            are_late: true,
            ..CALM
        },
        100_000,
    );
    check(
        &Creating {
            decider_crashes: 1,
            ..CALM
        },
        100_000,
    );
    if std::env::var_os("SMALTI_LARGE_MODELS").is_some() {
        check(
            &Creating {
                decider_crashes: 1,
                are_late: true,
                ..CALM
            },
            1_000_000,
        );
        check(&Creating { crashes: 1, ..CALM }, 20_000_000);
        check(
            &Creating {
                crashes: 1,
                decider_crashes: 1,
                ..CALM
            },
            20_000_000,
        );
        check(&Creating { crashes: 2, ..CALM }, 20_000_000);
    }
}

#[test]
fn each_rule_is_needed() {
    assert_needed(Rule::Listening, 0, 1);
    assert_needed(Rule::FreshAnswers, 0, 1);
    assert_needed(Rule::AllVoters, 1, 0);
    if std::env::var_os("SMALTI_LARGE_MODELS").is_some() {
        assert_needed(Rule::NewVoters, 2, 0);
    }
}
