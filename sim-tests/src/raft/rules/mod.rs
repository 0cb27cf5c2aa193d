//! Checks Raft's safety rules on the inputs, the outputs and the state of a single member.
//!
//! A broken rule harms a client only if further rare events follow. For example, a read that is
//! confirmed too early is stale only if another leader has committed a write in the meantime. These
//! checks require instead that the messages which a member has received justify each of its
//! decisions, so they fail in the step that breaks the rule. The
//! [`Ledger`](smalti_consensus::testing::Ledger) checks the rules that compare members or disks.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `elections` | The rules for votes, candidates and the start of a term |
//! | `follower` | The rules for acknowledgements and a follower's commit index |
//! | `leader` | The rules for a leader's commit index and messages |
//! | `reads` | The rules for the member's own strong reads |
//! | `log` | The rules for truncations and configurations |
//! | `senders` | The incarnations and the rollbacks that the member knows of |
//! | `storage` | The state that the member knows to be durable |
//! | `tally` | Counts the supporters of a decision |
//! | `points` | The situations in which each rule matters |

mod elections;
mod follower;
mod leader;
mod log;
pub(super) mod points;
mod reads;
mod senders;
mod storage;
mod tally;
#[cfg(test)]
mod tests;

use std::rc::Rc;

use smalti_base::time::Instant;
use smalti_consensus::driver::{Input, Output, Role, Status};
use smalti_consensus::entries::Configuration;
use smalti_consensus::group::GroupMachine;
use smalti_consensus::ids::{Generation, Index, Member, Position, Term};
use smalti_consensus::messages::{Append, Envelope, Message};

use self::elections::ElectionRules;
use self::follower::FollowerRules;
use self::leader::LeaderRules;
use self::log::ObservedLog;
use self::points::ReachedPoints;
use self::reads::LocalReads;
pub(super) use self::senders::LastRuns;
use self::senders::{KnownSenders, MessageSource};
use self::storage::ObservedStorage;
use self::tally::Electorate;

/// The Raft state of a member between two inputs or turns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct MemberView {
    me: Member,
    generation: Option<Generation>,
    role: Role,
    term: Term,
    leader: Option<Member>,
    last: Position,
    commit: Index,
    /// The index of the last compacted entry.
    base: Index,
}

impl MemberView {
    const fn of(status: &Status<'_>) -> Self {
        Self {
            me: status.me,
            generation: status.generation,
            role: status.role,
            term: status.term,
            leader: status.leader,
            last: status.last,
            commit: status.commit,
            base: status.first_retained.previous(),
        }
    }

    fn leads(&self) -> bool {
        self.role == Role::Leader
    }
}

/// A copy of a message that the member is handling.
#[derive(Debug)]
pub(super) struct ReceivedMessage {
    source: MessageSource,
    message: Message,
    /// Whether the message is for another incarnation, from an incarnation that its peer has not
    /// announced, or from another generation.
    is_foreign: bool,
}

/// The checks of one run of a node.
///
/// # Panics
/// Every method that observes the member panics if the member has broken a rule.
pub(super) struct RuleChecker {
    view: MemberView,
    senders: KnownSenders,
    storage: ObservedStorage,
    reads: LocalReads,
    log: ObservedLog,
    elections: ElectionRules,
    follower: FollowerRules,
    /// The member's latest term as the leader. It is retained afterwards, because messages of that
    /// term may still be queued.
    leader: Option<LeaderRules>,
    /// Whether all inputs of the current step were foreign messages, or `None` before its first
    /// input.
    is_step_foreign: Option<bool>,
    reached: ReachedPoints,
}

impl RuleChecker {
    /// Starts to observe a member that has just started from its disk.
    pub(super) fn new(machine: &GroupMachine) -> Self {
        let view = MemberView::of(&machine.status());
        let log = ObservedLog::new(machine);
        Self {
            view,
            senders: KnownSenders::default(),
            storage: ObservedStorage::new(machine.config().storage, &view, log.terms()),
            reads: LocalReads::default(),
            log,
            elections: ElectionRules::default(),
            follower: FollowerRules::default(),
            leader: None,
            is_step_foreign: None,
            reached: ReachedPoints::default(),
        }
    }

    /// Returns the coverage points that the member has reached, in the order of their first
    /// occurrence.
    pub(super) fn reached_points(&self) -> &[&'static str] {
        self.reached.all()
    }

    /// Returns the run in the last hello that the member has received from each peer.
    pub(super) const fn last_runs(&self) -> &LastRuns {
        self.senders.last_runs()
    }

    // ---- Inputs ----

    /// Records an input before the member handles it. Pass the result to
    /// [`after_input`](Self::after_input).
    pub(super) fn before_input(&mut self, input: &Input) -> Option<ReceivedMessage> {
        let mut received = None;
        match input {
            Input::Bonded(peer, _) => self.senders.forget_bond(peer),
            Input::Unbonded(peer) => {
                self.senders.forget_bond(peer);
                self.follower.suspect(peer);
            }
            Input::Unreachable(peer) => self.follower.suspect(peer),
            Input::Persisted(write) => self.storage.persisted(*write),
            Input::Read(read, _) => {
                let leader = self.leader.as_mut().filter(|_| self.view.leads());
                let arrival = leader.map(|it| it.read_arrived(&self.view, &mut self.reached));
                self.reads.start(*read, arrival);
            }
            Input::Message(peer, envelope) => {
                let source = MessageSource::new(*peer, envelope);
                if let Message::Hello(hello) = &envelope.message {
                    self.senders
                        .record_hello(source, hello.runs, &self.log, self.view.commit);
                }
                received = Some(ReceivedMessage {
                    source,
                    message: envelope.message.clone(),
                    is_foreign: self.senders.is_foreign(source, envelope, &self.view),
                });
            }
            _ => {}
        }
        let is_foreign = received.as_ref().is_some_and(|it| it.is_foreign);
        self.is_step_foreign = Some(is_foreign && self.is_step_foreign != Some(false));
        received
    }

    /// Checks the immediate effects of an input.
    pub(super) fn after_input(
        &mut self,
        now: Instant,
        machine: &GroupMachine,
        received: Option<&ReceivedMessage>,
    ) {
        let after = MemberView::of(&machine.status());
        match received {
            Some(received) if received.is_foreign => {
                self.reached.add(points::FOREIGN_MESSAGE);
                self.check_no_effect(received, &after);
            }
            Some(received) => self.receive(now, machine, received, &after),
            None => {}
        }
        self.advance(machine, after, received);
    }

    /// Checks the immediate effects of a timeout.
    pub(super) fn after_timeout(&mut self, machine: &GroupMachine) {
        self.is_step_foreign = Some(false);
        self.observe(machine);
    }

    /// Records the evidence in a message. `self.view` is still the state before the message.
    fn receive(
        &mut self,
        now: Instant,
        machine: &GroupMachine,
        received: &ReceivedMessage,
        after: &MemberView,
    ) {
        let view = self.view;
        let source = received.source;
        let message = &received.message;
        match message {
            Message::Append(Append { term, .. }) if *term < view.term => {
                self.reached.add(points::STALE_APPEND);
                return self.check_no_effect(received, after);
            }
            Message::Heartbeat { term, .. } if *term < view.term => {
                self.reached.add(points::STALE_HEARTBEAT);
                return self.check_no_effect(received, after);
            }
            Message::PreVote(request) | Message::RequestVote(request) => {
                let pre = matches!(message, Message::PreVote(_));
                assert!(
                    !pre || after.term == view.term,
                    "{} enters term {} because of a pre-vote",
                    view.me,
                    after.term
                );
                let timeout = machine.config().election_timeout;
                let voter = elections::VoterState {
                    view: &view,
                    has_live_leader: view.leads() || self.follower.has_heard(&view, now, timeout),
                    distrusts_candidate: self.senders.is_rolled_back(&source),
                };
                let ballot = elections::BallotId {
                    member: source.member,
                    term: request.term,
                    pre,
                };
                self.elections
                    .on_request(ballot, request, &voter, &mut self.reached);
            }
            Message::ReadIndexReply { id, index } => {
                self.reads.on_reply(*id, *index, &view, &mut self.reached);
            }
            _ => {}
        }
        self.elections
            .receive(source, message, &view, &mut self.reached);
        self.follower
            .receive(now, machine, received, &view, &mut self.reached);
        if let Some(leader) = self.leader.as_mut().filter(|_| view.leads()) {
            leader.receive(source, message, &view, &mut self.reached);
            leader.check_progress(machine, source.member, &view, &self.senders);
        }
    }

    fn check_no_effect(&self, received: &ReceivedMessage, after: &MemberView) {
        // A member stops if any message proves that its state has diverged.
        assert!(
            *after == self.view || after.role == Role::Stopped,
            "{} acts on a message of an earlier term, or of another incarnation or generation: \
             {received:?} changes {:?} to {after:?}",
            after.me,
            self.view
        );
    }

    // ---- Changes of the state ----

    fn observe(&mut self, machine: &GroupMachine) {
        self.advance(machine, MemberView::of(&machine.status()), None);
    }

    /// Checks the change from the previous state to `after`. `cause` is the message that the member
    /// has just handled, if any.
    fn advance(
        &mut self,
        machine: &GroupMachine,
        after: MemberView,
        cause: Option<&ReceivedMessage>,
    ) {
        if after == self.view {
            return;
        }
        let before = self.view;
        if (before.me, before.generation) != (after.me, after.generation) {
            return self.enter_generation(machine, after);
        }
        let configuration = Rc::clone(self.log.configuration());
        let has_installed = before.commit < after.base && after.base == after.commit;
        self.reached.add_if(
            has_installed && after.base < before.last.index && after.last == before.last,
            points::SNAPSHOT_WITHIN_LOG,
        );
        if after.last != before.last {
            // The turn may have confirmed reads before it changed the configuration.
            self.confirm_reads();
            self.log.update(machine, &before, &mut self.reached);
        }
        if !Rc::ptr_eq(&configuration, self.log.configuration()) {
            self.senders.configuration_changed(self.log.configuration());
        }
        self.view = after;
        assert!(
            after.base <= after.commit,
            "{} compacts its log up to {}, but has committed only {}",
            after.me,
            after.base,
            after.commit
        );
        let electorate = Electorate::new(after.me, &configuration, &self.senders, &self.storage);
        self.elections
            .check_role(&before, &after, cause, &electorate, &mut self.reached);
        if after.commit > before.commit {
            self.check_commit(&before, &configuration);
            self.follower.forget_reports(after.commit);
        }
        if after.leads() && !(before.leads() && before.term == after.term) {
            self.begin_leading();
        }
    }

    /// Discards the evidence of the previous incarnation or generation.
    fn enter_generation(&mut self, machine: &GroupMachine, view: MemberView) {
        self.view = view;
        self.log = ObservedLog::new(machine);
        self.elections = ElectionRules::default();
        self.follower = FollowerRules::default();
        self.leader = None;
        self.senders.forget_rollbacks();
        self.storage.enter(view.generation);
        self.reads.forget_indexes();
        if view.leads() {
            let voters = &self.log.configuration().voters;
            assert!(
                voters.iter().eq([&view.me]),
                "{} leads a new generation without an election, but the voters are {voters:?}",
                view.me
            );
            self.begin_leading();
        }
    }

    fn begin_leading(&mut self) {
        let mut leader = LeaderRules::new(&self.view, self.log.terms());
        self.reads
            .restart_at(|| leader.read_arrived(&self.view, &mut self.reached));
        self.leader = Some(leader);
    }

    /// Checks that the member has evidence for its new commit index. `previous` is the
    /// configuration before the change, because a turn can commit first and then append another.
    fn check_commit(&self, before: &MemberView, previous: &Configuration) {
        let MemberView { me, commit, .. } = self.view;
        if self.follower.was_reported(&self.view, self.log.terms()) {
            return;
        }
        let Some(leader) = self.leader.as_ref().filter(|_| before.leads()) else {
            panic!("{me} commits {commit}, but no member has reported that entry as committed");
        };
        let has_quorum = |configuration| {
            let electorate = Electorate::new(me, configuration, &self.senders, &self.storage);
            leader.tally_entry(commit, &electorate).is_quorum()
        };
        assert!(
            has_quorum(previous) || has_quorum(self.log.configuration()),
            "{me} commits {commit} without acknowledgements from a quorum: {leader:?}"
        );
    }

    fn electorate(&self) -> Electorate<'_> {
        let configuration = self.log.configuration();
        Electorate::new(self.view.me, configuration, &self.senders, &self.storage)
    }

    /// Records which of the member's own reads a quorum has confirmed to it as the leader.
    fn confirm_reads(&mut self) {
        if let Some(leader) = &self.leader {
            let configuration = self.log.configuration();
            let electorate =
                Electorate::new(self.view.me, configuration, &self.senders, &self.storage);
            self.reads.confirm(leader, &electorate);
        }
    }

    // ---- Outputs ----

    /// Checks the turn that has produced `output`, and the output itself.
    pub(super) fn output(&mut self, machine: &GroupMachine, output: &Output) {
        self.observe(machine);
        match output {
            Output::Send(peer, envelope) => {
                let is_current = envelope.from == self.view.me.incarnation
                    && envelope.generation == self.view.generation;
                if let Some(incarnation) = envelope.to.filter(|_| is_current) {
                    let peer = *peer;
                    self.check_sent(machine, Member { peer, incarnation }, envelope);
                }
            }
            Output::Persist(id, write) => self.storage.issued(*id, write, self.log.terms()),
            Output::ReadReady(read, version) => {
                self.confirm_reads();
                self.reads.check_ready(*read, version.index, &self.view);
            }
            Output::ReadFailed(read, _) => self.reads.fail(*read),
            _ => {}
        }
    }

    fn check_sent(&mut self, machine: &GroupMachine, to: Member, envelope: &Envelope) {
        let view = self.view;
        let message = &envelope.message;
        assert!(
            self.is_step_foreign != Some(true) || view.leads() || !is_response(message),
            "{} responds to a message of another incarnation or generation with {message:?}",
            view.me
        );
        match message {
            Message::Vote(_) | Message::RequestVote(_) => {
                self.elections.check_sent(to, message, &view);
            }
            Message::AppendReply(_) | Message::HeartbeatReply { .. } => {
                self.follower
                    .check_reply(to, message, &view, self.log.terms(), &self.storage);
            }
            Message::Fetched { entries, .. } => {
                let last = entries.last().map_or(Index::ZERO, |entry| entry.index);
                self.check_served(last);
            }
            Message::Manifest(Some(manifest)) if Some(manifest.generation) == view.generation => {
                self.check_served(manifest.position.index);
            }
            Message::ReadIndex { id } => self.reads.requested(*id),
            Message::Append(_)
            | Message::Heartbeat { .. }
            | Message::ReadIndexReply { .. }
            | Message::TimeoutNow { .. }
            | Message::Quiesce { .. } => {
                let Some(mut leader) = self.leader.take() else {
                    panic!("{} has never led, but sends {message:?}", view.me);
                };
                leader.check_sent(machine, to, message, &view, &self.electorate());
                self.leader = Some(leader);
            }
            _ => {}
        }
    }

    /// Checks an entry or a snapshot that the member serves, which the receiver will commit.
    fn check_served(&self, index: Index) {
        let MemberView { me, commit, .. } = self.view;
        assert!(
            index <= commit,
            "{me} serves entry {index}, but has committed only {commit}"
        );
    }

    /// Checks the last turn of a step, and records the decisions that still lack a quorum.
    pub(super) fn end_step(&mut self, machine: &GroupMachine) {
        self.observe(machine);
        self.confirm_reads();
        self.is_step_foreign = None;
        let view = self.view;
        let configuration = self.log.configuration();
        let electorate = Electorate::new(view.me, configuration, &self.senders, &self.storage);
        self.elections
            .end_step(&view, &electorate, &mut self.reached);
        if let Some(leader) = self.leader.as_mut().filter(|_| view.leads()) {
            leader.end_step(&view, &self.log, &electorate, &mut self.reached);
        }
    }
}

/// Returns whether a member that does not lead sends `message` only in response to a request.
const fn is_response(message: &Message) -> bool {
    matches!(
        message,
        Message::AppendReply(_)
            | Message::Vote(_)
            | Message::HeartbeatReply { .. }
            | Message::ForwardProbeReply { .. }
            | Message::Fetched { .. }
            | Message::EntriesUnavailable { .. }
    )
}
