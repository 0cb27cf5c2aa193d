//! Routes each message to the handlers for generation changes or to Raft.

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::{GroupMachine, ReadOrigin};
use crate::raft::ReadIndexOrigin;
use crate::snapshots::fetch;
use crate::{
    Batch, Envelope, Index, Member, Merge, Message, Payload, Position, SessionOwner, TERM_MAX,
};

impl GroupMachine {
    pub(super) fn message(&mut self, now: Instant, id: PeerId, envelope: Envelope) {
        // Reject a term above `TERM_MAX`, because incrementing it could overflow. Terms count up
        // from one, so no correct member reaches that limit.
        let is_term_invalid = envelope.message.term() > Some(TERM_MAX);
        if is_term_invalid || !self.group.ctx.peers.contains_key(&id) {
            return;
        }
        let from = Member {
            peer: id,
            incarnation: envelope.from,
        };
        if self.handle_deletions(id, &envelope) {
            return;
        }
        let group = &mut self.group;
        if let Message::Hello(hello) = &envelope.message {
            if !group.check_compatibility(now, id, envelope.generation, hello) {
                return;
            }
            if group.on_hello(now, id, &envelope, hello) {
                if let Some(seal) = hello.sealed {
                    group.on_seal_reported(id, seal);
                }
                group.join_generation_of(now, id, hello);
                group.on_leader_report(now, envelope.generation, hello);
                self.sources_changed(now);
            }
            return;
        }
        if !group.is_current(now, id, &envelope) {
            return;
        }
        let Some(envelope) = self.group_message(now, from, envelope) else {
            return;
        };
        if self.is_from_switch_source(&envelope, from) {
            self.on_switch_message(now, from, envelope.message);
            return;
        }
        // Each generation has its own log, so messages from another generation do not apply.
        let ours = self.group.raft.generation();
        let is_ours = ours.is_some() && envelope.generation == ours;
        // The exception is a member that fetches this generation's snapshot before switching to it.
        let fetches_state = matches!(envelope.message, Message::FetchChunk { .. });
        let is_ignored = ours.is_some() && mutant!(self.group.config, GenerationIgnored);
        if is_ours || fetches_state || is_ignored {
            self.member_message(now, from, envelope.message);
            self.group.reset_recovery_if_led(now);
        }
    }

    /// Exchanges the record of deletions with a peer that may have missed one. Returns whether the
    /// message needs no further handling.
    fn handle_deletions(&mut self, peer: PeerId, envelope: &Envelope) -> bool {
        let theirs = envelope.generation;
        let other = theirs.filter(|_| theirs != self.group.raft.generation());
        match (&envelope.message, other) {
            (Message::Deleted(deletions), _) => {
                self.record_deletions(deletions);
                true
            }
            (Message::Hello(_), Some(_)) => {
                self.send_deletions(peer);
                false
            }
            // Safety: an answer would prove that this member has ended, and could let the sender
            // recover the deleted data.
            (Message::Recovery(_), Some(other)) => {
                self.send_deletions(peer);
                self.group.raft.deletions().contains(&other)
            }
            _ => false,
        }
    }

    /// Handles a message that is processed in any generation. Returns any other message
    /// unchanged.
    fn group_message(
        &mut self,
        now: Instant,
        from: Member,
        envelope: Envelope,
    ) -> Option<Envelope> {
        let group = &mut self.group;
        match envelope.message {
            Message::Merge(merge) => self.on_merge(now, from, merge),
            Message::FetchState { above } => self.serve_snapshot(now, from, above.as_deref()),
            Message::FetchEvents { generation, range } => {
                // The peer needs the entries after its snapshot once it has copied the events.
                self.snapshot_cache.renew(now, from.peer);
                self.event_requests.insert(from.peer, (generation, range));
            }
            Message::Events { range, reply } => self.on_events(now, from.peer, range, reply),
            Message::Recovery(inquiry) => {
                group.on_recovery(now, from, envelope.generation, *inquiry);
            }
            _ => return Some(envelope),
        }
        None
    }

    /// Handles a message from the current incarnation of a member of this generation.
    fn member_message(&mut self, now: Instant, from: Member, message: Message) {
        let is_pre = matches!(message, Message::PreVote(_));
        let mut is_backlogged = self.is_backlogged();
        if let Message::Append(append) = &message {
            if self.is_contradicted_by(append) {
                return;
            }
            is_backlogged |= self.refuses(&append.entries);
        }
        let group = &mut self.group;
        let (raft, ctx) = (&mut group.raft, &mut group.ctx);
        match message {
            // This member has promised to leave its generation. It must not keep the generation
            // alive with a vote or an acknowledgement.
            Message::PreVote(request) | Message::RequestVote(request) => {
                let may_vote = !group.is_blocked_by_promise(&from);
                if group.raft.follows_quiescent_leader() && group.raft.has_live_leader(now) {
                    group.probe_quiescent_leader(now);
                }
                let (raft, ctx) = (&mut group.raft, &mut group.ctx);
                raft.on_vote_request(ctx, now, from, (request, is_pre), may_vote);
            }
            // The leader waits for the acknowledgement of the entries in flight, and repeats them
            // once this member reports the gap.
            Message::Append(append) if is_backlogged => {
                let (term, round) = (append.term, append.round);
                self.member_message(now, from, Message::Heartbeat { term, round });
            }
            Message::TimeoutNow { .. } if is_backlogged => {}
            Message::Append(append) => {
                let (commit, first_retained) = (append.commit, append.first_retained);
                let is_gap = !group.is_blocked_by_promise(&from)
                    && group.raft.on_append(&mut group.ctx, now, from, append);
                self.after_append(now, from, is_gap, commit, first_retained);
            }
            Message::Heartbeat { term, round } => {
                if !group.is_blocked_by_promise(&from) {
                    group
                        .raft
                        .on_heartbeat(&mut group.ctx, now, from, term, round);
                }
            }
            Message::HeartbeatReply { term, round } => {
                raft.on_heartbeat_reply(now, from, term, round);
            }
            Message::Vote(vote) => raft.on_vote(ctx, now, from, vote),
            Message::AppendReply(reply) => {
                raft.on_append_reply(ctx, now, from, reply);
                raft.advance_transfer(ctx, now);
            }
            Message::TimeoutNow { term } => raft.on_timeout_now(ctx, now, from.peer, term),
            Message::Quiesce {
                term,
                round,
                leader_timeout: timeout,
            } => raft.on_quiesce(ctx, now, from, (term, round, timeout)),
            Message::Forward { batches } => self.on_forward(from, batches),
            Message::ForwardProbe { id } if raft.leader_state().is_some() => {
                let last = raft.last().index;
                group.send(from.peer, Message::ForwardProbeReply { id, last });
            }
            Message::ForwardProbe { .. } => self.reply_not_leader(from),
            Message::ForwardProbeReply { id, last } => self.client.probed(from, id, last),
            Message::OpenSession { run, client } => {
                if group.accepts_commands() && !self.is_full() {
                    let of_client = client.map(|peer| SessionOwner::client(peer, run.id));
                    let owner = of_client.unwrap_or(SessionOwner::new(from, run));
                    self.group.append_own(Payload::Open(owner));
                } else {
                    self.reply_not_leader(from);
                }
            }
            Message::NotLeader { term, leader } => {
                if leader.is_none() && term == group.raft.term() {
                    group.raft.on_resigned(&mut group.ctx, now, from);
                }
                if term <= group.raft.term() {
                    self.client.not_leader(now, from);
                }
            }
            Message::ReadIndex { id } => raft.read_index(ctx, ReadIndexOrigin::Remote(from, id)),
            Message::ReadIndexReply { id, index } => {
                // Safety: a member that has not applied the read index would return stale data.
                let skips_wait = mutant!(group.config, ReadBeforeApplied);
                let index = if skips_wait { Index::ZERO } else { index };
                self.reads.set_read_index(id, index);
            }
            Message::DeclareEventsLost(offsets) => self.append_loss(offsets),
            Message::Leave => raft.on_leave(ctx, now, from),
            Message::Cleared(intent) => raft.on_cleared(from, intent),
            Message::Fetch { first, last } => {
                self.snapshot_cache.record_fetch(now, from.peer, first);
                let answer = fetch(&group.config, raft, first, last);
                group.send(from.peer, answer);
            }
            Message::FetchManifest => self.serve_manifest(now, from.peer, Position::ZERO),
            Message::FetchChunk { position, number } => {
                self.serve_chunk(now, from.peer, position, number);
            }
            Message::Fetched {
                first,
                entries,
                commit,
            } => {
                if let Some(catch_up) = &mut self.catch_up {
                    catch_up.fetched(now, from.peer, first, entries, commit);
                }
            }
            Message::EntriesUnavailable {
                first,
                first_retained,
                commit,
            } => {
                if let Some(catch_up) = &mut self.catch_up {
                    catch_up.entries_unavailable(now, from.peer, first, first_retained, commit);
                }
            }
            Message::Manifest(_) | Message::Chunk { .. } => {
                self.on_snapshot_part(now, from.peer, message);
            }
            Message::Delete => self.append_deletion(),
            Message::Hello(_)
            | Message::Deleted(_)
            | Message::AppVersion(_)
            | Message::StateDigest { .. }
            | Message::Merge(_)
            | Message::FetchState { .. }
            | Message::FetchEvents { .. }
            | Message::Events { .. }
            | Message::Recovery(_) => {}
        }
    }

    /// Handles a message about merging with the generation of `from`.
    fn on_merge(&mut self, now: Instant, from: Member, merge: Merge) {
        match merge {
            // The other leader retries with another member.
            Merge::Request { .. } if self.group.is_passive => {}
            Merge::Request { round } => {
                // The response requires a strong read, which proves that this generation has a live
                // quorum and can accept the other generation's members.
                let timeout = self.group.config.query_timeout;
                // If too many reads are pending, the other leader retries.
                let _ = self
                    .reads
                    .start(now, ReadOrigin::OtherGeneration(from, round), timeout);
                self.group.expect_leader_response(now);
            }
            Merge::Summary { round, summary } => self.group.on_summary(now, round, summary),
            Merge::Resolve {
                keep,
                discard,
                epoch,
            } => self.group.on_resolve(now, keep, discard, epoch),
        }
    }

    /// Appends the commands that a member has forwarded to the leader.
    fn on_forward(&mut self, from: Member, batches: Vec<Batch>) {
        if !self.group.accepts_commands() {
            self.reply_not_leader(from);
            return;
        }
        for batch in batches {
            if !self.is_full() && batch.is_valid() {
                self.append_commands(batch);
            }
        }
    }

    fn reply_not_leader(&mut self, from: Member) {
        let refusal = Message::NotLeader {
            term: self.group.raft.term(),
            leader: self.group.raft.leader(),
        };
        self.group.send(from.peer, refusal);
    }
}
