//! Submits the commands and strong reads of this node, its clients and its peers.

use smalti_base::mutant;
use smalti_base::time::Instant;

use super::GroupMember;
use super::min_voters::lacks_voters;
use super::proposals::Proposal;
use crate::backup::RestoreStep;
use crate::clients::{Forwarded, GatewayStatus};
use crate::context::Context;
use crate::driver::{Output, ReadError, Rejection};
use crate::entries::{Batch, CommandKind, Conflict, INITIAL_RELEASE, Payload, SessionOwner};
use crate::generations::summary_for;
use crate::ids::{Member, Run, Version};
use crate::messages::{Merge, Message};
use crate::node::{BULK_BYTES, LocalNode, ReadOrigin, pending_bytes_max};
use crate::raft::InputKind;
use crate::raft::ReadIndexOrigin;

/// The maximum number of uncommitted entries and waiting requests on a leader. Further requests are
/// dropped, and their senders retry them.
pub(super) const UNCOMMITTED_MAX: u64 = 65_536;
/// The maximum total size of those entries and requests in bytes. The last one may exceed it.
const UNCOMMITTED_BYTES_MAX: u64 = 64 << 20;

/// Sends `batches` to the leader. A large batch ends its message, so that the leader can replicate
/// the batch while the next one is in transit.
fn forward(ctx: &mut Context, leader: Member, batches: &[Batch]) {
    let runs = batches.split_inclusive(|batch| batch.commands.len_bytes() >= BULK_BYTES);
    for batches in runs.flat_map(|run| run.chunks(crate::messages::BATCHES_MAX)) {
        let batches = batches.to_vec();
        ctx.send_to(leader, Message::Forward { batches });
    }
}

impl GroupMember {
    // ---- The leader ----

    /// Returns whether a leader must commit or apply entries before it appends more.
    pub(super) fn is_full(&self, ctx: &Context) -> bool {
        self.unsettled_count(ctx) >= UNCOMMITTED_MAX
            || self.raft.unsettled_bytes() >= pending_bytes_max(ctx).min(UNCOMMITTED_BYTES_MAX)
            || self.applier.is_backlogged(ctx)
    }

    /// Returns the number of entries that are not both committed and durable.
    fn unsettled_count(&self, ctx: &Context) -> u64 {
        let settled = self.raft.commit().min(ctx.disk.durable_last());
        self.raft.last().index.0 - settled.0
    }

    /// Returns whether a leader has no memory for further requests.
    fn is_overloaded(&self, ctx: &Context) -> bool {
        self.unsettled_count(ctx) + self.proposals.count() >= UNCOMMITTED_MAX
            || self.raft.unsettled_bytes() + self.proposals.len_bytes() >= UNCOMMITTED_BYTES_MAX
    }

    /// Handles a request to this leader, after the requests that wait for room in the log.
    fn propose(&mut self, now: Instant, node: &mut LocalNode, proposal: Proposal) {
        self.append_proposals(now, node);
        self.proposals.push(proposal);
        self.append_proposals(now, node);
    }

    /// Handles the waiting requests for which the log has room.
    fn append_proposals(&mut self, now: Instant, node: &mut LocalNode) {
        let led = self.accepts_commands(node).then(|| self.raft.term());
        self.proposals.retain_term(led);
        while self.proposals.count() > 0
            && let Some(proposal) = self.proposals.pop(self.is_full(&node.ctx))
        {
            let last = self.raft.last().index;
            match proposal {
                Proposal::Open(owner) => {
                    self.raft.append_own(&mut node.ctx, Payload::Open(owner));
                }
                Proposal::Commands(batch) => self.append_commands(now, node, batch),
                Proposal::Probe { from, id } if from == node.ctx.me() => {
                    node.calls.client_mut().probed(from, id, last);
                }
                Proposal::Probe { from, id } => {
                    node.ctx
                        .send_to(from, Message::ForwardProbeReply { id, last });
                }
            }
        }
    }

    /// Returns whether this member leads, and can append a command now.
    pub(super) fn has_room(&self, node: &LocalNode) -> bool {
        self.accepts_commands(node) && !self.is_full(&node.ctx)
    }

    /// Appends commands to this leader's log, unless the group has too few voters.
    fn append_commands(&mut self, now: Instant, node: &mut LocalNode, batch: Batch) {
        // Safety: a majority of too few voters would acknowledge the commands with too few copies.
        // The sender notices the lack of voters too, and then resends or withdraws its commands.
        if lacks_voters(&node.ctx.config, &self.raft)
            && batch.commands.need_min_voters()
            && !mutant!(node.ctx.config, MinVotersIgnored)
        {
            return;
        }
        let needed_release = |command| match batch.commands.kind {
            CommandKind::Application => (node.needed_release)(command),
            CommandKind::Restore => RestoreStep::needed_release(command),
            CommandKind::Retention | CommandKind::Close => 0,
        };
        if let Some(needed) = batch.commands.iter().flatten().map(needed_release).max()
            && needed > INITIAL_RELEASE
        {
            let applied = self.applier.applied();
            self.rules
                .update(&mut node.ctx, &mut self.raft, applied, needed);
        }
        self.observe_time(now, node);
        let batch = Batch {
            time: self.clock.next_time(now, node),
            commands: node.quota.admit(&node.ctx, &self.raft, batch.commands),
            ..batch
        };
        self.raft
            .append_own(&mut node.ctx, Payload::Commands(batch));
    }

    /// Handles the requests that a member has forwarded.
    pub(super) fn on_forward(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        from: Member,
        proposals: impl IntoIterator<Item = Proposal>,
    ) {
        if !self.accepts_commands(node) {
            let term = self.raft.term();
            let leader = self.raft.leader();
            return node
                .ctx
                .send(from.peer, Message::NotLeader { term, leader });
        }
        for proposal in proposals {
            if !self.is_overloaded(&node.ctx) {
                self.propose(now, node, proposal);
            }
        }
    }

    // ---- The commands of this node ----

    /// Submits this node's commands to the leader, which may be this member.
    pub(super) fn submit_calls(&mut self, now: Instant, node: &mut LocalNode) {
        self.append_proposals(now, node);
        node.calls.fence(&mut node.ctx, Some(&self.raft));
        self.voter_wait.update(
            now,
            &node.ctx.config,
            &self.raft,
            self.is_catching_up(),
            node.calls.client_mut(),
        );
        node.calls.complete(&mut node.ctx);
        let reachable = self.raft.reachable_leader(&node.ctx);
        let must_wait = match reachable {
            Some(_) if self.raft.is_leader() => {
                !self.accepts_commands(node) || self.is_overloaded(&node.ctx)
            }
            // Wait until the generation is confirmed. The leader would reject the request now, and
            // the retry would come only after the forward timeout.
            Some(_) => !self.replica().conflict_state().is_confirmed(),
            None => false,
        };
        let client = node.calls.client_mut();
        if must_wait {
            return client.postpone(now);
        }
        // Fairness: the other senders would wait behind the commands of one that fills the log.
        let shares = self.raft.configuration().voters.len() as u64 + 1;
        client.limit_window(pending_bytes_max(&node.ctx).div_ceil(shares));
        client.detect_loss(self.replica().applied().index);
        let outgoing = client.outgoing(now, reachable, self.raft.term());
        let Some(leader) = reachable else {
            return;
        };
        let opened = outgoing.open.then(|| self.session_owner(node));
        if self.raft.is_leader() {
            if let Some(owner) = opened {
                self.propose(now, node, Proposal::Open(owner));
            }
            for batch in outgoing.batches {
                self.propose(now, node, Proposal::Commands(batch));
            }
            if let Some(id) = outgoing.probe {
                self.propose(now, node, Proposal::Probe { from: leader, id });
            }
        } else {
            if let Some(SessionOwner { run, .. }) = opened {
                node.ctx
                    .send_to(leader, Message::OpenSession { run, client: None });
            }
            forward(&mut node.ctx, leader, &outgoing.batches);
            if let Some(id) = outgoing.probe {
                node.ctx.send_to(leader, Message::ForwardProbe { id });
            }
        }
    }

    /// Returns the owner for which to open a session.
    ///
    /// The leader refuses a session to a run whose boot number is lower than the one in the session
    /// table. This can affect the current run if the local store was rolled back. In that case, the
    /// returned owner has the table's boot number plus one.
    ///
    /// Only sessions use the adjusted number. Other members must see the real, lower number, from
    /// which they detect that this member has forgotten its votes and acknowledgements.
    fn session_owner(&mut self, node: &mut LocalNode) -> SessionOwner {
        let client = node.calls.client_mut();
        let owner = client.owner();
        let Some(boot) = self.replica().sessions().boot_after(owner) else {
            return owner;
        };
        let run = Run { boot, ..owner.run };
        let owner = SessionOwner { run, ..owner };
        client.set_owner(owner);
        self.applier.replica_mut().set_owner(owner);
        owner
    }

    /// Fails the commands and reads that `conflict` blocks.
    pub(super) fn reject_requests(node: &mut LocalNode, conflict: Conflict) {
        node.calls
            .client_mut()
            .reject_queued(Rejection::Conflict(conflict));
        node.calls.complete(&mut node.ctx);
        node.reads
            .fail_all(ReadError::Conflict(conflict), &mut node.ctx.outputs);
    }

    /// Sends the node's request to delete the group to the leader, if it is due.
    pub(super) fn submit_deletion(&mut self, now: Instant, node: &mut LocalNode) {
        if !node.deletion.poll_attempt(now, &node.ctx.config) {
            return;
        }
        self.expect_leader_response(now, &mut node.ctx);
        match self.raft.leader() {
            Some(_) if self.raft.is_leader() => self.append_deletion(node),
            Some(leader) => node.ctx.send_to(leader, Message::Delete),
            None => {}
        }
    }

    pub(super) fn append_deletion(&mut self, node: &mut LocalNode) {
        let commit = self.raft.commit();
        let last = self.raft.last().index;
        if self.accepts_commands(node) && !self.has_deletion(commit, last) {
            self.raft.append_own(&mut node.ctx, Payload::Deleted);
        }
    }

    // ---- Clients ----

    /// Returns the leader, if this member would submit its own commands to it.
    fn leader_for_clients(&self, now: Instant, node: &LocalNode) -> Option<Member> {
        let state = self.replica().conflict_state();
        let accepts = if self.raft.is_leader() {
            self.accepts_commands(node)
        } else {
            state.is_confirmed() && state.is_open()
        };
        // The session table is unknown until the first entry is applied.
        let is_usable = self.replica().generation().is_some() && !self.voter_wait.is_waiting(now);
        self.raft
            .reachable_leader(&node.ctx)
            .filter(|_| accepts && is_usable)
    }

    /// Returns the status for the clients, unless this member cannot serve any.
    pub(crate) fn gateway_status(&self, now: Instant, node: &LocalNode) -> Option<GatewayStatus> {
        let leader = self.leader_for_clients(now, node);
        Some(GatewayStatus {
            generation: self
                .replica()
                .generation()
                .filter(|_| !node.ctx.is_passive)?,
            signature: node.ctx.capabilities.machine,
            leader: leader.map(|it| (it, self.raft.term())),
            lacks_voters: self.voter_wait.has_expired(now),
            versions: node.versions.limit(),
        })
    }

    /// Passes a client's request to the leader. A request that the leader cannot take now is
    /// dropped, and the client repeats it.
    pub(crate) fn submit_for_client(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        request: Forwarded,
    ) {
        let Some(leader) = self.leader_for_clients(now, node) else {
            return;
        };
        self.raft.record_input(&node.ctx, now, InputKind::Waking);
        self.expect_leader_response(now, &mut node.ctx);
        match (request, self.raft.is_leader()) {
            (_, true) if self.is_overloaded(&node.ctx) => {}
            (Forwarded::Open(owner), true) => self.propose(now, node, Proposal::Open(owner)),
            (Forwarded::Commands(it), true) => self.propose(now, node, Proposal::Commands(it)),
            (Forwarded::Open(owner), false) => {
                let run = owner.run;
                let client = Some(owner.member.peer);
                node.ctx
                    .send_to(leader, Message::OpenSession { run, client });
            }
            (Forwarded::Commands(batch), false) => forward(&mut node.ctx, leader, &[batch]),
        }
    }

    // ---- Strong reads ----

    pub(super) fn request_read_indexes(&mut self, now: Instant, node: &mut LocalNode) {
        let ctx = &mut node.ctx;
        let leader = self.raft.reachable_leader(ctx);
        let retry = ctx.config.query_timeout / 4;
        if let Some(id) = node.reads.outgoing(now, leader, self.raft.term(), retry) {
            match leader {
                Some(_) if self.raft.is_leader() => {
                    self.raft.read_index(ctx, ReadIndexOrigin::Local(id));
                }
                Some(leader) => ctx.send_to(leader, Message::ReadIndex { id }),
                None => {}
            }
        }
    }

    /// Completes the reads whose read index has been applied.
    pub(super) fn complete_reads(&mut self, node: &mut LocalNode) {
        for (id, index) in self.raft.take_read_indexes() {
            node.reads.set_read_index(id, index);
        }
        // If this generation is sealed, another one may have committed commands that this state
        // lacks.
        let is_open = self.applied().status.is_open() || mutant!(node.ctx.config, ReadWhileSealed);
        if !is_open || self.replica().is_lent() {
            return;
        }
        // The only read of a passive member is its readiness check, for which the log suffices.
        let index = if node.ctx.is_passive {
            self.raft.commit()
        } else {
            self.replica().applied().index
        };
        while let Some(origin) = node.reads.poll_ready(index) {
            match origin {
                ReadOrigin::Caller(id) => {
                    let generation = self.generation;
                    let output = Output::ReadReady(id, Version { generation, index });
                    node.ctx.outputs.push_back(output);
                }
                ReadOrigin::Readiness => {
                    if let Some(readiness) = &mut node.readiness {
                        readiness.confirm();
                    }
                }
                ReadOrigin::OtherGeneration(member, round) => {
                    if let Some(ours) = self.replica().summary() {
                        let summary =
                            summary_for(&node.ctx, &self.raft, self.confirmation, ours, member);
                        let summary = Box::new(summary);
                        let reply = Message::Merge(Merge::Summary { round, summary });
                        node.ctx.send_to(member, reply);
                    }
                }
            }
        }
    }
}
