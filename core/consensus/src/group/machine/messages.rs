//! Routes each message to the handlers for generation changes or to Raft.

use smalti_base::id::PeerId;
use smalti_base::time::Instant;
use smalti_base::{Machine, mutant};

use super::{Asker, GroupMachine};
use crate::common::access;
use crate::raft::{Reader, fetch};
use crate::{
    Batch, Envelope, Index, Input, Member, Merge, Message, Output, Owner, Payload, Relay,
    StateMachine, Summary, TERM_MAX,
};

impl<S: StateMachine> GroupMachine<S> {
    /// Handles a message from the bonded `peer` in a group that requires tickets. A relayed message
    /// is dropped unless `is_authorized` accepts its original sender.
    pub fn handle_authorized(
        &mut self,
        now: Instant,
        peer: PeerId,
        envelope: Envelope,
        is_authorized: impl FnOnce(&PeerId) -> bool,
    ) {
        // A peer without a valid ticket has no bond. It must not regain access through a member
        // that still accepts its ticket and relays its messages.
        if let Some(Relay::From(sender)) = &envelope.relay
            && !is_authorized(sender)
        {
            return;
        }
        self.handle(now, Input::Message(peer, envelope));
    }

    pub(super) fn message(&mut self, now: Instant, by: PeerId, envelope: Envelope) {
        let group = &mut self.group;
        let Some((id, mut envelope)) = group.arrived(now, by, envelope) else {
            return;
        };
        // Terms count up from one, so no correct member reaches the limit. A term near the maximum
        // could overflow.
        let is_absurd = envelope.message.term() > Some(TERM_MAX);
        let Some(peer) = group.ctx.peers.get(&id).filter(|_| !is_absurd) else {
            return;
        };
        if !peer.may_write && !mutant!(group.config, ReaderHeard) {
            let Some(message) = access::heard(envelope.message) else {
                group.ctx.outputs.push_back(Output::Overstepped(id));
                return;
            };
            envelope.message = message;
        }
        let from = Member {
            peer: id,
            incarnation: envelope.from,
        };
        if let Message::Hello(hello) = &envelope.message {
            if !group.agrees_with(now, id, envelope.generation, hello) {
                return;
            }
            if group.on_hello(now, id, &envelope, hello) {
                if let Some(seal) = hello.sealed {
                    group.on_seal_told(id, seal);
                }
                group.join_generation_of(now, id, hello);
                group.hear_whether_led(now, from, envelope.generation, hello);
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
        if self.follows(&envelope, from) {
            self.destination_message(now, from, envelope.message);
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
            self.group.note_leader(now);
        }
    }

    /// Handles a message about merging, recovering or restoring generations. Returns any other
    /// message unchanged.
    fn group_message(
        &mut self,
        now: Instant,
        from: Member,
        envelope: Envelope,
    ) -> Option<Envelope> {
        let group = &mut self.group;
        match envelope.message {
            Message::Merge(merge) => self.on_merge(now, from, merge),
            Message::FetchState { above } => self.give_state(now, from, above.as_deref()),
            Message::Recovery(inquiry) => {
                group.on_recovery(now, from, envelope.generation, *inquiry);
            }
            Message::Kept(kept) => {
                let is_ours = envelope.generation == group.raft.generation();
                self.on_kept(now, from, is_ours, *kept);
            }
            _ => return Some(envelope),
        }
        None
    }

    /// Handles a message from the current incarnation of a member of this generation.
    fn member_message(&mut self, now: Instant, from: Member, message: Message) {
        let is_pre = matches!(message, Message::PreVote(_));
        let group = &mut self.group;
        let (raft, ctx) = (&mut group.raft, &mut group.ctx);
        match message {
            // A vote or an acknowledgement could keep a generation alive that this member has
            // promised to leave.
            Message::PreVote(request) | Message::RequestVote(request) => {
                let may_vote = !group.is_held_to_word(&from);
                if group.raft.follows_a_sleeper() && group.raft.hears_leader(now) {
                    group.doubt_sleeper(now);
                }
                let (raft, ctx) = (&mut group.raft, &mut group.ctx);
                raft.on_vote_request(ctx, now, from, (request, is_pre), may_vote);
            }
            Message::Append(append) => {
                let (commit, first_retained) = (append.commit, append.first_retained);
                let is_gap = !group.is_held_to_word(&from)
                    && group.raft.on_append(&mut group.ctx, now, from, append);
                self.appended(now, from, is_gap, commit, first_retained);
            }
            Message::Vote(vote) => raft.on_vote(ctx, now, from, vote),
            Message::AppendReply(reply) => {
                raft.on_append_reply(ctx, now, from, reply);
                raft.go_on_with_transfer(ctx, now);
            }
            Message::TimeoutNow { term } => raft.on_timeout_now(ctx, now, from.peer, term),
            Message::Sleep {
                term,
                round,
                patience,
            } => raft.on_sleep(ctx, now, from, (term, round, patience)),
            Message::Forward { batches } => self.forwarded(from, batches),
            Message::OpenSession { run } => {
                if group.takes_commands() && !self.is_full() {
                    let owner = Owner { member: from, run };
                    self.group.append_own(Payload::Open(owner));
                } else {
                    self.refuse(from);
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
            Message::ReadIndex { id } => {
                let peer = ctx.peers.get(&from.peer);
                let reader = if peer.is_some_and(|peer| peer.may_write) {
                    Reader::Remote(from, id)
                } else {
                    Reader::Unproved(from, id)
                };
                raft.read_index(ctx, reader);
            }
            Message::ReadIndexReply { id, index } => {
                let is_at_once = mutant!(group.config, ReadBeforeApplied);
                let index = if is_at_once { Index::ZERO } else { index };
                self.asking.answered(id, index);
            }
            Message::Farewell => raft.on_farewell(ctx, now, from),
            Message::Cleared(intent) => raft.on_cleared(from, intent),
            Message::AskToStop => group.on_ask_to_stop(now, from),
            Message::MayStop => group.on_may_stop(now),
            Message::Fetch { first, last } => {
                self.shelf.fetches(now, from.peer, first);
                let answer = fetch(&group.config, raft, first, last);
                group.send(from.peer, answer);
            }
            Message::FetchManifest => {
                self.make_snapshot(now);
                let answer = self.shelf.manifest(now, from.peer);
                self.group.send(from.peer, answer);
            }
            Message::FetchChunk { position, number } => {
                let answer = self.shelf.chunk(now, from.peer, position, number);
                group.send(from.peer, answer);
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
            Message::Gone {
                first,
                first_retained,
                commit,
            } => {
                if let Some(catch_up) = &mut self.catch_up {
                    catch_up.gone(now, from.peer, first, first_retained, commit);
                }
            }
            Message::Manifest(manifest) => {
                if let Some(catch_up) = &mut self.catch_up {
                    catch_up.manifest(now, from.peer, manifest.map(|manifest| *manifest));
                }
            }
            Message::Chunk {
                position,
                number,
                bytes,
            } => {
                if let Some(catch_up) = &mut self.catch_up {
                    catch_up.chunk(now, from.peer, position, number, bytes);
                }
            }
            Message::Hello(_)
            | Message::Schema(_)
            | Message::Holds { .. }
            | Message::Merge(_)
            | Message::FetchState { .. }
            | Message::Recovery(_)
            | Message::Kept(_) => {}
        }
    }

    /// Handles a message about merging with the generation of `from`.
    fn on_merge(&mut self, now: Instant, from: Member, merge: Merge) {
        match merge {
            Merge::Ask { round } => {
                // The response requires a strong read, which proves that this generation has a live
                // quorum and can accept the other generation's members.
                let patience = self.group.config.query_timeout;
                // If too many reads are pending, the other leader retries.
                let _ = self.asking.ask(now, Asker::Other(from, round), patience);
                self.group.await_answer(now);
            }
            Merge::Summary { round, summary } => self.group.on_summary(now, round, summary),
            Merge::Resolve {
                keep,
                discard,
                epoch,
            } => self.group.on_resolve(now, keep, discard, epoch),
        }
    }

    /// Handles a snapshot request from a member that is switching to this generation.
    fn give_state(&mut self, now: Instant, from: Member, above: Option<&Summary>) {
        let snapshot = match above {
            None => self.replica.latest_snapshot(),
            Some(_) if mutant!(self.group.config, LeavesWithLosingState) => {
                self.replica.latest_snapshot()
            }
            // A generation that is not open accepts no members.
            Some(above) if self.group.standing.is_open() => self.replica.snapshot_above(above),
            Some(_) => None,
        };
        let answer = match snapshot {
            Some(snapshot) => {
                let on_shelf = self.shelf.latest().map(|it| it.manifest.position);
                if Some(snapshot.manifest.position) > on_shelf {
                    self.shelf.put(now, snapshot);
                }
                self.shelf.manifest(now, from.peer)
            }
            None => Message::Manifest(None),
        };
        self.group.send(from.peer, answer);
    }

    /// Appends the commands that a member has forwarded to the leader.
    fn forwarded(&mut self, from: Member, batches: Vec<Batch>) {
        if !self.group.takes_commands() {
            self.refuse(from);
            return;
        }
        for batch in batches {
            if !self.is_full() && batch.is_sound() {
                self.group.append_own(Payload::Commands(batch));
            }
        }
    }

    fn refuse(&mut self, from: Member) {
        let refusal = Message::NotLeader {
            term: self.group.raft.term(),
            leader: self.group.raft.leader(),
        };
        self.group.send(from.peer, refusal);
    }
}
