//! What a member has heard: whatever it claims must follow from it.
//!
//! A member that leads has been sent the votes of a majority, for that term and in this life; what a leader
//! commits was acknowledged to it by a majority; a follower acknowledges no more than its leader has sent it; a read is answered once a majority has answered something
//! that was sent after the read came; and what was meant for another life, or said by one that is not the
//! present one, or in another generation, changes nothing. What goes wrong otherwise takes much luck; that
//! the evidence is missing can be seen at once.

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::id::{Incarnation, PeerId};
use smalti_consensus::testing::Ledger;
use smalti_consensus::{
    AppendOutcome, Configuration, Generation, Index, Member, Message, Payload, ReadId, Role, Run,
    Status, Term, testing,
};
use smalti_sim::NodeIndex;

use super::cluster::Cluster;
use super::driven::{Driven, Heard, Letter, Said};
use super::peers::{self, NODES_MAX};
use super::recoveries::Successors;
use super::watch::Watch;

/// What one life of a node has heard.
#[derive(Clone, Debug, Default)]
pub(super) struct Evidence {
    /// The incarnation that each peer has last said it is, since the bond with it was made.
    known: [Option<Incarnation>; NODES_MAX],
    /// Whether a third member has passed on that it is another one. That may be late, and then the member does not go by it.
    doubted: [bool; NODES_MAX],
    /// Of which run of each peer it has last heard.
    runs: [Option<Run>; NODES_MAX],
    /// The members that have granted a vote for a term, or (`true`) have said that they would.
    votes: BTreeSet<(Term, bool, Member)>,
    /// How far the appends of each term went.
    appended: BTreeMap<Term, Index>,
    /// The acknowledgements that it has sent in this step.
    acknowledged: Vec<(Term, Index)>,
    /// Of a leader: how far each member has acknowledged, and the latest round that it has answered.
    followed: BTreeMap<Member, (Index, u64)>,
    /// In which life and term it last sent appends, the latest round of them, and the one before the present
    /// step.
    leading: Option<(Incarnation, Term)>,
    round: u64,
    round_before: u64,
    /// Reads that came while it led, each with the latest round before it.
    asked: BTreeMap<(Member, u64), u64>,
    /// Those that were answered in this step.
    told: Vec<(Member, u64)>,
    /// Answers to messages that were sent in this step.
    answers: u32,
}

impl Evidence {
    /// The member sends a message.
    pub(super) fn sends(&mut self, from: Incarnation, to: Member, message: &Message) {
        match message {
            Message::Append(append) => {
                let leading = Some((from, append.term));
                if leading != self.leading {
                    self.leading = leading;
                    (self.round, self.round_before) = (0, 0);
                }
                self.round = self.round.max(append.round);
            }
            Message::ReadIndexReply { id, .. } => self.told.push((to, *id)),
            Message::AppendReply(reply) => {
                self.answers += 1;
                if let AppendOutcome::Matched(index) = reply.outcome {
                    self.acknowledged.push((reply.term, index));
                }
            }
            Message::Vote(_)
            | Message::NotLeader { .. }
            | Message::Fetched { .. }
            | Message::Gone { .. } => self.answers += 1,
            _ => {}
        }
    }

    /// Of which run of `node` it has last heard.
    pub(super) const fn run_of(&self, node: NodeIndex) -> Option<Run> {
        self.runs[node.0 as usize]
    }

    /// The member answers a read of its own node.
    pub(super) fn reads(&mut self, me: Member, read: ReadId) {
        self.told.push((me, read.0));
    }

    fn hears(&mut self, heard: &Heard, watch: &Seen<'_>, status: &Status<'_>) {
        match heard {
            Heard::Bond(peer) => {
                self.known[place(peer)] = None;
                self.doubted[place(peer)] = false;
            }
            Heard::Message(letter) => {
                if let Said::Append { term, end } = letter.said {
                    let appended = self.appended.entry(term).or_default();
                    *appended = end.max(*appended);
                }
                if matches!(letter.said, Said::Hello) {
                    let place = place(&letter.from.peer);
                    let before = self.known[place].replace(letter.from.incarnation);
                    let is_other = before.is_some_and(|before| before != letter.from.incarnation);
                    self.doubted[place] = letter.is_relayed && (is_other || self.doubted[place]);
                    self.runs[place] = Some(letter.run);
                } else if !self.is_void(letter, watch, status) {
                    self.takes(letter, status);
                }
            }
            Heard::Read(read) if watch.led => {
                let since = self.since(status);
                self.asked.insert((status.me, read.0), since);
            }
            Heard::Read(_) | Heard::Other => {}
        }
    }

    /// Whether a message means nothing to the member: it is for another life, of another one than the peer
    /// says it is in, or of another generation.
    fn is_void(&self, letter: &Letter, watch: &Seen<'_>, status: &Status<'_>) -> bool {
        let mine = [watch.me, Some(status.me)];
        let is_for_us = mine
            .iter()
            .flatten()
            .any(|me| letter.to == Some(me.incarnation));
        let place = place(&letter.from.peer);
        let is_present = self.known[place] == Some(letter.from.incarnation) || self.doubted[place];
        let is_ours = letter.generation.is_some()
            && [watch.generation, status.generation].contains(&letter.generation);
        let is_for_any = matches!(letter.said, Said::Generations | Said::Snapshot);
        !is_for_us || !is_present || !(is_ours || is_for_any)
    }

    /// The latest round of the term that the member leads, before this step.
    fn since(&self, status: &Status<'_>) -> u64 {
        if self.leading == Some((status.me.incarnation, status.term)) {
            self.round_before
        } else {
            0
        }
    }

    fn takes(&mut self, letter: &Letter, status: &Status<'_>) {
        let leads = status.role == Role::Leader;
        match letter.said {
            Said::Vote { term, pre } => {
                self.votes.insert((term, pre, letter.from));
            }
            Said::Followed {
                term,
                round,
                matched,
            } if leads && term == status.term => {
                let followed = self.followed.entry(letter.from).or_default();
                followed.0 = followed.0.max(matched.unwrap_or_default());
                followed.1 = followed.1.max(round);
            }
            Said::ReadIndex(id) if leads => {
                let since = self.since(status);
                self.asked.entry((letter.from, id)).or_insert(since);
            }
            _ => {}
        }
    }
}

/// What a member was before a step.
struct Seen<'a> {
    me: Option<Member>,
    generation: Option<Generation>,
    /// It led the term that it leads now.
    led: bool,
    configuration: &'a Configuration,
}

fn place(peer: &PeerId) -> usize {
    peers::node(peer).0 as usize
}

/// Returns whether the voters that `is` accepts are a quorum of either configuration.
fn most(configurations: [&Configuration; 2], is: impl Fn(&Member) -> bool) -> bool {
    configurations.iter().any(|it| it.is_quorum(&is))
}

/// The state with which a step of one node is compared.
pub(super) struct Watched<'a> {
    node: NodeIndex,
    /// The status before the step.
    before: &'a testing::Seen,
    watch: &'a Watch,
    ledger: &'a Ledger,
    successors: &'a Successors,
}

impl Cluster {
    pub(super) fn watched(&self, node: NodeIndex) -> Watched<'_> {
        Watched {
            node,
            before: &self.node(node).seen,
            watch: &self.watches[node.0 as usize],
            ledger: &self.harness.ledger,
            successors: &self.successors,
        }
    }
}

impl Watched<'_> {
    /// Checks that the messages that the member has received justify the changes of a step.
    pub(super) fn check_evidence(&self, machine: &Driven, evidence: &mut Evidence) {
        let status = machine.status();
        let seen = Seen {
            me: self.before.me,
            generation: self.before.generation,
            led: self.before.leads()
                && status.role == Role::Leader
                && self.before.term == status.term,
            configuration: &self.before.configuration,
        };
        if !seen.led {
            evidence.followed.clear();
            evidence.asked.clear();
        }
        if status.term > self.before.term {
            evidence.votes.retain(|(term, ..)| *term >= status.term);
        }
        if let Some(Heard::Message(letter)) = machine.heard_alone()
            && !matches!(letter.said, Said::Hello)
            && !self.watch.is_reborn
            && evidence.is_void(letter, &seen, &status)
        {
            self.nothing_changes(letter, &status, evidence.answers);
        }
        for heard in machine.heard() {
            evidence.hears(heard, &seen, &status);
        }
        self.is_elected(machine, evidence);
        self.was_sent(evidence);
        if status.role == Role::Leader {
            self.is_followed(&status, &seen, evidence);
        }
        evidence.told.clear();
        evidence.acknowledged.clear();
        evidence.answers = 0;
        evidence.round_before = evidence.round;
    }

    /// A message that means nothing has come alone.
    fn nothing_changes(&self, letter: &Letter, status: &Status<'_>, answers: u32) {
        // Time changes what candidates and leaders do, whatever comes; and who leaves may be done with it.
        let was_nobodys = self.before.role == Role::Forming || self.before.generation.is_none();
        if was_nobodys
            || self.before.leads()
            || self.ledger.is_leaving(&peers::peer(self.node))
            || status.role == Role::Stopped
        {
            return;
        }
        let before = (
            self.before.role,
            self.before.term,
            self.before.leader,
            self.before.last,
            self.before.commit,
        );
        let after = (
            status.role,
            status.term,
            status.leader,
            status.last,
            status.commit,
        );
        assert!(
            before == after && answers == 0,
            "{} goes by {letter:?}, which is for another life of it, of an earlier one of the peer, or of another generation: from {before:?} to {after:?}, with {answers} answers",
            self.node
        );
    }

    /// A candidate or leader has the votes for it.
    fn is_elected(&self, machine: &Driven, evidence: &Evidence) {
        let status = machine.status();
        let is_news = (self.before.role, self.before.term) != (status.role, status.term);
        if !is_news || !matches!(status.role, Role::Candidate | Role::Leader) {
            return;
        }
        let is_creator = machine.entry(Index(1)).is_some_and(|entry| {
            matches!(&entry.payload, Payload::Genesis(genesis) if genesis.creator == status.me)
        });
        if is_creator && status.term == Term(1) {
            return;
        }
        // It goes on alone from what is left of the one before.
        let parentage = status.generation.and_then(|of| self.successors.find(&of));
        if parentage.is_some_and(|it| it.creator == self.node) && self.watch.is_reborn {
            return;
        }
        let configurations = [status.configuration, &self.before.configuration];
        let has = |pre: bool| {
            most(configurations, |voter| {
                *voter == status.me || evidence.votes.contains(&(status.term, pre, *voter))
            })
        };
        let is_handed_over = self
            .watch
            .handed_over
            .is_some_and(|term| term.next() == status.term);
        assert!(
            has(true)
                || is_handed_over
                || (self.before.role, self.before.term) == (Role::Candidate, status.term),
            "{} stands for term {}, and no majority has told it that it would vote for it: {:?}",
            self.node,
            status.term,
            evidence.votes
        );
        assert!(
            status.role != Role::Leader || has(false),
            "{} leads term {}, and no majority has told it that it votes for it: {:?}",
            self.node,
            status.term,
            evidence.votes
        );
    }

    /// A follower acknowledges only entries that the leader has sent: of the rest of its log it cannot know whether the leader has the same.
    fn was_sent(&self, evidence: &Evidence) {
        for (term, index) in &evidence.acknowledged {
            let appended = evidence.appended.get(term);
            assert!(
                appended >= Some(index),
                "{} acknowledges {index} in term {term}, whose appends went up to {appended:?}",
                self.node
            );
        }
    }

    /// What a leader commits was acknowledged, and what it reads was confirmed.
    fn is_followed(&self, status: &Status<'_>, seen: &Seen<'_>, evidence: &Evidence) {
        let configurations = [status.configuration, seen.configuration];
        let is_so = |is: &dyn Fn(Index, u64) -> bool| {
            most(configurations, |voter| {
                let followed = evidence.followed.get(voter);
                *voter == status.me || followed.is_some_and(|(matched, round)| is(*matched, *round))
            })
        };
        if seen.led && status.commit > self.before.commit {
            assert!(
                is_so(&|matched, _| matched >= status.commit),
                "{} commits {}, and no majority has told it that it has it: {:?}",
                self.node,
                status.commit,
                evidence.followed
            );
        }
        for read in &evidence.told {
            let Some(since) = evidence.asked.get(read) else {
                continue;
            };
            assert!(
                is_so(&|_, round| round > *since),
                "{} answers the read {read:?}, which came after round {since}, and no majority has answered a later one: {:?}",
                self.node,
                evidence.followed
            );
        }
    }
}
