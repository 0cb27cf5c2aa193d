//! Checks that each decision of a member is justified by the messages that it has received.
//!
//! - A leader has received the votes of a majority, for its term and in its current run.
//! - A leader commits only entries that a majority has acknowledged to it, or a seal that is
//!   already committed.
//! - A follower acknowledges only entries that its leader has sent.
//! - A read is answered only after a majority has responded to a message sent after the request.
//! - A message has no effect if it is for another incarnation, from an outdated incarnation, or
//!   from another generation.
//!
//! A violation of these rules causes visible harm only in rare schedules. Checking the messages
//! detects the violation as soon as it occurs.

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::id::{Incarnation, PeerId};
use smalti_consensus::testing::Ledger;
use smalti_consensus::{
    AppendOutcome, Configuration, Generation, Index, Member, Message, Payload, ReadId, Role, Run,
    Status, Term, testing,
};
use smalti_sim::NodeIndex;

use super::cluster::RaftCluster;
use super::driven::{InputSummary, MemberDriver, MessageSummary, ReceivedMessage};
use super::peers::{self, NODES_MAX};
use super::recoveries::Successors;
use super::watch::Watch;

/// The messages that a node has received in its current run.
#[derive(Clone, Debug, Default)]
pub(super) struct Evidence {
    /// The incarnation that each peer last announced on its current bond.
    known: [Option<Incarnation>; NODES_MAX],
    /// The newest incarnation that each peer has announced on that bond. It differs from `known`
    /// after a delayed hello, which a member ignores if it knows that the sender has ended.
    newest: [Option<Incarnation>; NODES_MAX],
    /// The last known run of each peer.
    runs: [Option<Run>; NODES_MAX],
    /// The granted votes, as the term, whether it is a pre-vote, and the voter.
    votes: BTreeSet<(Term, bool, Member)>,
    /// The highest index that the appends of each term have reached.
    appended: BTreeMap<Term, Index>,
    /// The acknowledgements that the member has sent in this step.
    acknowledged: Vec<(Term, Index)>,
    /// For a leader, the highest index and the latest round that each member has acknowledged.
    progress: BTreeMap<Member, (Index, u64)>,
    /// The incarnation and the term in which the member last sent appends. `round` is the latest
    /// round of those appends, and `round_before` is its value before the current step.
    leading: Option<(Incarnation, Term)>,
    round: u64,
    round_before: u64,
    /// The reads that arrived while the member was the leader. Each value is the latest round of
    /// appends that had been sent when the read arrived, or `None` once a quorum has confirmed it.
    pending_reads: BTreeMap<(Member, u64), Option<u64>>,
    /// The reads that were answered in this step.
    answered_reads: Vec<(Member, u64)>,
    /// The number of responses that were sent in this step.
    answers: u32,
}

impl Evidence {
    /// Records a message that the member sends.
    pub(super) fn record_sent(&mut self, from: Incarnation, to: Member, message: &Message) {
        match message {
            Message::Append(append) => {
                let leading = Some((from, append.term));
                if leading != self.leading {
                    self.leading = leading;
                    self.round = 0;
                    self.round_before = 0;
                }
                self.round = self.round.max(append.round);
            }
            Message::ReadIndexReply { id, .. } => self.answered_reads.push((to, *id)),
            Message::AppendReply(reply) => {
                self.answers += 1;
                if let AppendOutcome::Matched(index) = reply.outcome {
                    self.acknowledged.push((reply.term, index));
                }
            }
            Message::Vote(_)
            | Message::HeartbeatReply { .. }
            | Message::ForwardProbeReply { .. }
            | Message::NotLeader { .. }
            | Message::Fetched { .. }
            | Message::EntriesUnavailable { .. } => self.answers += 1,
            _ => {}
        }
    }

    /// Returns the last run of `node` that the member knows of.
    pub(super) const fn run_of(&self, node: NodeIndex) -> Option<Run> {
        self.runs[node.0 as usize]
    }

    /// Records that the member answers a local read.
    pub(super) fn record_local_read(&mut self, me: Member, read: ReadId) {
        self.answered_reads.push((me, read.0));
    }

    fn record_input(
        &mut self,
        input: &InputSummary,
        watch: &StatusBefore<'_>,
        status: &Status<'_>,
        incarnations: &[Incarnation],
    ) {
        match input {
            InputSummary::Bond(peer) => {
                self.known[slot(peer)] = None;
                self.newest[slot(peer)] = None;
            }
            InputSummary::Message(letter) => {
                if let MessageSummary::Append { term, end } = letter.summary {
                    let appended = self.appended.entry(term).or_default();
                    *appended = end.max(*appended);
                }
                if matches!(letter.summary, MessageSummary::Hello) {
                    let slot = slot(&letter.from.peer);
                    self.known[slot] = Some(letter.from.incarnation);
                    let announced = [self.known[slot], self.newest[slot]];
                    let mut all = incarnations.iter().copied();
                    self.newest[slot] = all.rfind(|it| announced.contains(&Some(*it)));
                    self.runs[slot] = Some(letter.run);
                } else if !self.must_ignore(letter, watch, status) {
                    self.record_message(letter, status);
                }
            }
            InputSummary::Read(read) if watch.led => {
                let since = self.since(status);
                self.pending_reads.insert((status.me, read.0), Some(since));
            }
            InputSummary::Read(_) | InputSummary::Other => {}
        }
    }

    /// Returns whether the member must ignore a message. This is the case if the message is
    /// addressed to another incarnation, comes from an incarnation that the peer has not announced,
    /// or belongs to another generation.
    fn must_ignore(
        &self,
        letter: &ReceivedMessage,
        watch: &StatusBefore<'_>,
        status: &Status<'_>,
    ) -> bool {
        let mine = [watch.me, Some(status.me)];
        let is_for_us = mine
            .iter()
            .flatten()
            .any(|me| letter.to == Some(me.incarnation));
        let slot = slot(&letter.from.peer);
        let is_present =
            [self.known[slot], self.newest[slot]].contains(&Some(letter.from.incarnation));
        let is_ours = letter.generation.is_some()
            && [watch.generation, status.generation].contains(&letter.generation);
        let is_for_any = matches!(
            letter.summary,
            MessageSummary::Generations | MessageSummary::Snapshot
        );
        !is_for_us || !is_present || !(is_ours || is_for_any)
    }

    /// Returns the latest round that the leader sent in its term before this step.
    fn since(&self, status: &Status<'_>) -> u64 {
        if self.leading == Some((status.me.incarnation, status.term)) {
            self.round_before
        } else {
            0
        }
    }

    fn record_message(&mut self, letter: &ReceivedMessage, status: &Status<'_>) {
        let leads = status.role == Role::Leader;
        match letter.summary {
            MessageSummary::Vote { term, pre } => {
                self.votes.insert((term, pre, letter.from));
            }
            MessageSummary::AppendReply {
                term,
                round,
                matched,
            } if leads && term == status.term => {
                let progress = self.progress.entry(letter.from).or_default();
                progress.0 = progress.0.max(matched.unwrap_or_default());
                progress.1 = progress.1.max(round);
            }
            MessageSummary::ReadIndex(id) if leads => {
                let since = self.since(status);
                self.pending_reads
                    .entry((letter.from, id))
                    .or_insert(Some(since));
            }
            _ => {}
        }
    }
}

/// The status of a member before a step.
struct StatusBefore<'a> {
    me: Option<Member>,
    generation: Option<Generation>,
    /// Whether the member was the leader before the step and still is, in the same term.
    led: bool,
    configuration: &'a Configuration,
}

fn slot(peer: &PeerId) -> usize {
    peers::node(peer).0 as usize
}

/// Returns whether the voters that satisfy `is` form a quorum in at least one of the two
/// configurations.
fn is_quorum_of_either(configurations: [&Configuration; 2], is: impl Fn(&Member) -> bool) -> bool {
    configurations.iter().any(|it| it.is_quorum(&is))
}

/// The state with which a step of one node is compared.
pub(super) struct StepChecker<'a> {
    node: NodeIndex,
    /// The status before the step.
    before: &'a testing::LastStatus,
    watch: &'a Watch,
    ledger: &'a Ledger,
    successors: &'a Successors,
    incarnations: &'a [Incarnation],
}

impl RaftCluster {
    pub(super) fn step_checker(&self, node: NodeIndex) -> StepChecker<'_> {
        StepChecker {
            node,
            before: &self.node(node).seen,
            watch: &self.watches[node.0 as usize],
            ledger: &self.harness.ledger,
            successors: &self.successors,
            incarnations: &self.incarnations,
        }
    }
}

impl StepChecker<'_> {
    /// Checks that the changes in a step are justified by the messages that the member has
    /// received.
    pub(super) fn check_evidence(&self, machine: &MemberDriver, evidence: &mut Evidence) {
        let status = machine.status();
        let seen = StatusBefore {
            me: self.before.me,
            generation: self.before.generation,
            led: self.before.leads()
                && status.role == Role::Leader
                && self.before.term == status.term,
            configuration: &self.before.configuration,
        };
        if !seen.led {
            evidence.progress.clear();
            evidence.pending_reads.clear();
        }
        if status.term > self.before.term {
            evidence.votes.retain(|(term, ..)| *term >= status.term);
        }
        if let Some(InputSummary::Message(letter)) = machine.sole_input()
            && !matches!(letter.summary, MessageSummary::Hello)
            && !self.watch.has_new_incarnation
            && evidence.must_ignore(letter, &seen, &status)
        {
            self.check_no_effect(letter, &status, evidence.answers);
        }
        for input in machine.inputs() {
            evidence.record_input(input, &seen, &status, self.incarnations);
        }
        self.check_election(machine, evidence);
        self.check_acknowledgements(evidence);
        if status.role == Role::Leader {
            self.check_leader_quorum(&status, &seen, evidence);
        }
        evidence.answered_reads.clear();
        evidence.acknowledged.clear();
        evidence.answers = 0;
        evidence.round_before = evidence.round;
    }

    /// Checks that a step has no effect if its only input is a message that must be ignored.
    fn check_no_effect(&self, letter: &ReceivedMessage, status: &Status<'_>, answers: u32) {
        // Skip members whose state can change on any input. Candidates and leaders react to elapsed
        // time, and a leaving member may finish leaving.
        let was_unattached = self.before.role == Role::Forming || self.before.generation.is_none();
        if was_unattached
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
            "{} acts on {letter:?}, which has the wrong incarnation or generation: from \
             {before:?} to {after:?}, with {answers} responses",
            self.node
        );
    }

    /// Checks that a new candidate has a quorum of pre-votes, and a new leader a quorum of votes.
    fn check_election(&self, machine: &MemberDriver, evidence: &Evidence) {
        let status = machine.status();
        let has_changed = (self.before.role, self.before.term) != (status.role, status.term);
        if !has_changed || !matches!(status.role, Role::Candidate | Role::Leader) {
            return;
        }
        let is_creator = machine.entry(Index(1)).is_some_and(|entry| {
            matches!(&entry.payload, Payload::Genesis(genesis) if genesis.creator == status.me)
        });
        if is_creator && status.term == Term(1) {
            return;
        }
        // The creator of a recovered generation leads it without an election.
        let parentage = status.generation.and_then(|of| self.successors.find(&of));
        if parentage.is_some_and(|it| it.creator == self.node) && self.watch.has_new_incarnation {
            return;
        }
        let configurations = [status.configuration, &self.before.configuration];
        let has = |pre: bool| {
            is_quorum_of_either(configurations, |voter| {
                *voter == status.me || evidence.votes.contains(&(status.term, pre, *voter))
            })
        };
        let is_transfer = self
            .watch
            .transfer_term
            .is_some_and(|term| term.next() == status.term);
        assert!(
            has(true)
                || is_transfer
                || (self.before.role, self.before.term) == (Role::Candidate, status.term),
            "{} starts an election for term {} without a quorum of pre-votes: {:?}",
            self.node,
            status.term,
            evidence.votes
        );
        assert!(
            status.role != Role::Leader || has(false),
            "{} leads term {} without a quorum of votes: {:?}",
            self.node,
            status.term,
            evidence.votes
        );
    }

    /// Checks that a follower acknowledges only entries that the leader has sent. The follower
    /// cannot know whether the rest of its log matches the leader's.
    fn check_acknowledgements(&self, evidence: &Evidence) {
        for (term, index) in &evidence.acknowledged {
            let appended = evidence.appended.get(term);
            assert!(
                appended >= Some(index),
                "{} acknowledges {index} in term {term}, whose appends only reached {appended:?}",
                self.node
            );
        }
    }

    /// Checks that a quorum has acknowledged the leader's commits and confirmed its reads.
    fn check_leader_quorum(
        &self,
        status: &Status<'_>,
        seen: &StatusBefore<'_>,
        evidence: &mut Evidence,
    ) {
        let configurations = [status.configuration, seen.configuration];
        let quorum_satisfies = |is: &dyn Fn(Index, u64) -> bool| {
            is_quorum_of_either(configurations, |voter| {
                let progress = evidence.progress.get(voter);
                *voter == status.me || progress.is_some_and(|(matched, round)| is(*matched, *round))
            })
        };
        // A member that has left can report a seal. The ledger has not seen this step yet, so it
        // knows the seal only if the seal was committed earlier.
        let agreed = status.generation.and_then(|of| self.ledger.find(&of));
        let is_committed_seal = agreed.is_some_and(|it| it.merging.has_seal_at(status.commit));
        if seen.led && status.commit > self.before.commit && !is_committed_seal {
            assert!(
                quorum_satisfies(&|matched, _| matched >= status.commit),
                "{} commits {} without acknowledgements from a quorum: {:?}",
                self.node,
                status.commit,
                evidence.progress
            );
        }
        // A confirmed read waits until its index is applied, and the voters may change meanwhile.
        for since in evidence.pending_reads.values_mut() {
            since.take_if(|since| quorum_satisfies(&|_, round| round > *since));
        }
        for read in &evidence.answered_reads {
            if let Some(Some(since)) = evidence.pending_reads.get(read) {
                panic!(
                    "{} answers the read {read:?}, which arrived after round {since}, but no \
                     quorum has acknowledged a later round: {:?}",
                    self.node, evidence.progress
                );
            }
        }
    }
}
