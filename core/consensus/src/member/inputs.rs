//! Routes the messages, timeouts and other inputs of a member to its components.

use std::ops::Range;

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::downloads::LeaderLog;
use super::proposals::Proposal;
use super::{Exit, GroupMember, download_scope, repair, scope};
use crate::context::Context;
use crate::driver::{Event, StopReason};
use crate::entries::{Batch, INITIAL_RELEASE, Payload, SessionOwner};
use crate::generations::{GenerationConfirmation, RecoveryState, ReleaseNeeded, on_seal_reported};
use crate::ids::{Generation, Index, Member, Position};
use crate::messages::{
    Append, ClockReport, Envelope, ForceReason, Hello, Merge, Message, ReplicaDigest,
};
use crate::node::{HelloOutcome, LocalNode, ReadOrigin, storable_count};
use crate::raft::InputKind;
use crate::raft::ReadIndexOrigin;
use crate::replica::{FinishedWork, StateOutcome};
use crate::snapshots::{EncodedPart, EventFetch, Gap, download_buffer_len, fetch};
use crate::storage::{DownloadPart, InstallError, StorageError};

impl GroupMember {
    /// Resets the recovery state if this member has had a leader since the last call.
    pub(super) fn reset_recovery_if_led(&mut self, now: Instant) {
        if self.raft.take_had_leader() {
            self.recovery = RecoveryState::new(now);
        }
    }

    /// Expects a response from the leader from now on, even if the leader was quiescent.
    pub(crate) fn expect_leader_response(&mut self, now: Instant, ctx: &mut Context) {
        self.raft.expect_response(ctx, now);
        self.reset_recovery_if_led(now);
    }

    /// Wakes a quiescent leader with a hello. If the leader does not respond, this member soon
    /// stops following it.
    pub(crate) fn probe_quiescent_leader(&mut self, now: Instant, node: &mut LocalNode) {
        self.expect_leader_response(now, &mut node.ctx);
        node.handshakes
            .resend_to(now, &self.raft.configuration().voters);
    }

    pub(crate) fn handle_timeout(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
    ) -> Result<(), Exit> {
        self.raft.record_input(&node.ctx, now, InputKind::Quiet);
        let may_campaign = !self.recovery.has_promised();
        if self.raft.tick_election(&mut node.ctx, now, may_campaign)
            && self.raft.leader_may_be_alive()
        {
            node.handshakes
                .resend_to(now, &self.raft.configuration().voters);
        }
        if self.raft.is_heartbeat_due(now) {
            self.raft.check_quorum(&mut node.ctx, now);
            if self.accepts_commands(node) {
                let applied = self.applier.applied();
                self.rules
                    .update(&mut node.ctx, &mut self.raft, applied, INITIAL_RELEASE);
            }
            self.merging.advance(&mut scope!(self, now, node));
        }
        self.reset_recovery_if_led(now);
        let abandoned_at = self.merging.abandoned_at(&node.ctx.config);
        self.recovery
            .handle_timeout(&mut scope!(self, now, node), abandoned_at)?;
        self.raft.advance_transfer(&mut node.ctx, now);
        for download in self.downloads.all_active(&mut self.switch) {
            download.handle_timeout(now);
        }
        self.snapshots.cache_mut().handle_timeout(now);
        Ok(())
    }

    // ---- Connections ----

    pub(crate) fn on_bonded(&mut self, now: Instant, node: &mut LocalNode, peer: PeerId) {
        self.digests
            .connected(&mut node.ctx, self.applier.replica(), peer);
        self.sources_changed(now, node);
    }

    /// # Errors
    ///
    /// An in-memory member without a log abandons its generation once it has lost all members. It
    /// has acknowledged nothing, and may have joined just as the last member left.
    pub(crate) fn on_unbonded(
        &mut self,
        now: Instant,
        node: &LocalNode,
        peer: PeerId,
    ) -> Result<(), Exit> {
        self.snapshots.cache_mut().forget(&peer);
        self.sources_changed(now, node);
        let ctx = &node.ctx;
        let is_empty = !ctx.disk.is_persistent() && self.raft.last() == Position::ZERO;
        if is_empty && ctx.members().next().is_none() {
            return Err(Exit::Abandon);
        }
        Ok(())
    }

    /// Handles a report that the node of `peer` is unreachable or disconnected.
    pub(crate) fn on_unreachable(&mut self, now: Instant, ctx: &mut Context, peer: PeerId) {
        self.raft.on_unreachable(ctx, now, peer);
        self.reset_recovery_if_led(now);
    }

    /// Postpones the timeouts that wait for `peer`, whose data is arriving.
    pub(crate) fn on_receiving(&mut self, now: Instant, node: &mut LocalNode, peer: PeerId) {
        // A deposed leader still serves a catch-up, which must not delay the next election.
        if self.downloads.catch_up().is_none() && node.events.pending_fetch().is_none() {
            self.raft.on_receiving(&mut node.ctx, now, peer);
        }
        for download in self.downloads.all_active(&mut self.switch) {
            download.receiving(now, peer);
        }
    }

    fn sources_changed(&mut self, now: Instant, node: &LocalNode) {
        self.downloads
            .sources_changed(now, node, &download_scope!(self));
    }

    // ---- The disk and jobs ----

    /// Passes the free space and the turn to the downloads.
    pub(crate) fn limit_downloads(&mut self, now: Instant, ctx: &Context) {
        self.downloads.limit(now, ctx, &mut download_scope!(self));
    }

    pub(crate) fn on_persisted(&mut self, now: Instant, ctx: &mut Context) {
        self.snapshots.persisted(ctx);
        self.raft.count_votes(ctx, now);
        self.reset_recovery_if_led(now);
    }

    /// Writes the damaged log again. A suspended member retains its files instead, and the next
    /// verification reports the damage again.
    pub(crate) fn repair_log(&mut self, ctx: &mut Context) {
        if !ctx.disk.is_deferred() {
            self.repairs.rewrite_log(ctx, self.raft.log());
        }
    }

    /// Replaces the damaged snapshot, unless a suspended member retains its files.
    pub(crate) fn repair_snapshot(&mut self, ctx: &Context) {
        if !ctx.disk.is_deferred() {
            self.snapshots.record_damage(ctx);
        }
    }

    pub(crate) fn on_halted(&mut self, ctx: &mut Context) {
        self.snapshots.stop(ctx);
    }

    pub(crate) fn on_verified(&mut self, now: Instant) {
        self.repairs.verified(now, &mut self.raft);
    }

    pub(crate) fn on_encoded(&mut self, ctx: &mut Context, part: EncodedPart) {
        self.snapshots.step_finished(ctx, part);
    }

    pub(crate) fn on_download_written(&mut self, now: Instant, part: &DownloadPart) {
        for download in self.downloads.all_active(&mut self.switch) {
            download.part_written(now, part);
        }
    }

    pub(crate) fn on_download_failed(&mut self, now: Instant, error: &StorageError) {
        for download in self.downloads.all_active(&mut self.switch) {
            download.write_failed(now, error);
        }
    }

    /// Handles the result of a job that has applied entries or restored an installed snapshot.
    pub(crate) fn state_advanced(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        work: FinishedWork,
    ) -> Result<(), StopReason> {
        self.take_back_state(now, node, work)?;
        self.observe_status(now, node);
        Ok(())
    }

    /// Takes the state back from such a job, and reports the effects. Raft is not involved.
    pub(super) fn take_back_state(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        FinishedWork { replica, outcome }: FinishedWork,
    ) -> Result<(), StopReason> {
        self.applier.replica_mut().take_back(replica);
        match outcome {
            StateOutcome::Applied(reports) => {
                for applied in reports {
                    node.gateway.applied(self.generation, &applied);
                    node.calls
                        .client_mut()
                        .applied(now, self.generation, applied);
                }
                self.finish_applying(now, node, true)
            }
            StateOutcome::Restored(snapshot, Err(InstallError::Storage(error))) => {
                self.applier
                    .read_failed(now, &mut node.ctx, &snapshot, error);
                if self.applier.damage().is_some() {
                    self.snapshots.record_damage(&node.ctx);
                }
                Ok(())
            }
            StateOutcome::Restored(snapshot, result) => {
                result?;
                self.applier.restored(&snapshot);
                self.snapshots
                    .record_restored(self.applier.replica(), &snapshot);
                self.record_events(node)?;
                self.downloads.update_event_target(node, &self.applier);
                node.ctx
                    .event(Event::Restored(snapshot.manifest.position.index));
                let sessions = self.replica().sessions();
                node.calls
                    .client_mut()
                    .restored(now, self.generation, sessions);
                node.calls.complete(&mut node.ctx);
                Ok(())
            }
            _ => unreachable!("only a replacement captures, recovers or resets the state"),
        }
    }

    // ---- Operators and the bootstrap quorum ----

    /// Records that `generation` may accept commands.
    pub(crate) fn confirm(&mut self, now: Instant, ctx: &Context, generation: Generation) {
        if self.generation == generation {
            self.confirmation = GenerationConfirmation::received(now, &ctx.config);
        }
    }

    pub(crate) fn force_recovery(&mut self, now: Instant, node: &mut LocalNode) {
        self.confirmation.override_recovery();
        self.recovery
            .force(&scope!(self, now, node), ForceReason::Operator, true);
    }

    pub(crate) fn resolve(&mut self, now: Instant, node: &mut LocalNode, keep: Generation) {
        self.stale.resolve(keep);
        self.merging.resolve(&mut scope!(self, now, node), keep);
    }

    /// Commits the loss of `offsets` if this member leads, and otherwise forwards the request.
    pub(crate) fn declare_events_lost(&mut self, node: &mut LocalNode, offsets: Range<u64>) {
        match self.raft.reachable_leader(&node.ctx) {
            Some(_) if self.raft.is_leader() => self.append_loss(node, offsets),
            Some(leader) => node
                .ctx
                .send_to(leader, Message::DeclareEventsLost(offsets)),
            None => {}
        }
    }

    /// Appends the loss of `offsets`, unless a connected member may have one of those events. All
    /// members stop serving the range, so the entry would destroy such a copy.
    fn append_loss(&mut self, node: &mut LocalNode, offsets: Range<u64>) {
        let fetch = node.events.pending_fetch();
        let has_no_copy = self.downloads.pending().is_none()
            && self.applier.unrestored().is_none()
            && node.events.lacks_all(&offsets)
            && (fetch.is_some_and(EventFetch::has_no_copy) || self.sources(node).is_empty());
        // Safety: an operator's mistake must not discard events that another member has.
        let is_allowed = has_no_copy || mutant!(node.ctx.config, IntactEventsDeclaredLost);
        if is_allowed && !offsets.is_empty() && self.has_room(node) {
            self.raft
                .append_own(&mut node.ctx, Payload::EventsLost(offsets));
        }
    }

    // ---- Messages ----

    /// Handles the hello of a compatible peer.
    pub(crate) fn on_hello(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        from: Member,
        envelope: &Envelope,
        hello: &Hello,
    ) {
        let ctx = &mut node.ctx;
        let raft = &mut self.raft;
        if let Some(voters) = raft.prune_rolled_back() {
            node.handshakes.forget_runs(ctx, voters);
        }
        if self.recovery.has_ended(&from) {
            return;
        }
        let status = self.applier.applied().status;
        let is_ancestor = envelope
            .generation
            .is_some_and(|of| status.descends_from(&of));
        let outcome = node
            .handshakes
            .on_hello(now, ctx, from.peer, envelope, hello, is_ancestor);
        let is_own = envelope.generation == Some(self.generation);
        match outcome {
            HelloOutcome::Ignored => return,
            HelloOutcome::Accepted {
                is_new_run,
                is_rolled_back,
                replaced,
            } => {
                if let Some(replaced) = replaced {
                    raft.on_lost(replaced);
                }
                let is_tracked = is_own
                    || (envelope.generation.is_some() && mutant!(ctx.config, GenerationIgnored));
                let is_certain =
                    is_tracked && raft.track(now, from, envelope.run, hello, is_new_run);
                if is_rolled_back || is_certain {
                    // Record the rollback beyond the current term, because the lost data affects
                    // every later leader too.
                    raft.record_rolled_back(from);
                }
                if is_new_run && is_own {
                    raft.repeat_transfer_request(ctx, now);
                    if hello.leader.is_none() {
                        raft.on_peer_without_leader(ctx, now);
                    }
                }
            }
        }
        if is_own {
            self.on_clock_report(now, node, hello.clock);
        }
        if let Some(seal) = hello.sealed {
            on_seal_reported(&mut scope!(self, now, node), from.peer, seal);
        }
        // A non-voter has no other means to report the loss of a quiescent leader.
        if is_own && hello.leader.is_none() && self.raft.follows_quiescent_leader() {
            self.probe_quiescent_leader(now, node);
        }
        self.sources_changed(now, node);
    }

    pub(crate) fn on_clock_report(
        &mut self,
        now: Instant,
        node: &LocalNode,
        report: Option<ClockReport>,
    ) {
        if let Some(report) = report {
            self.clock.on_report(now, node, report);
        }
    }

    /// Handles a digest from a bonded member of this generation.
    pub(crate) fn on_digest(
        &mut self,
        ctx: &mut Context,
        sender: PeerId,
        index: Index,
        digest: ReplicaDigest,
    ) -> Result<(), StopReason> {
        self.digests.receive(
            ctx,
            &self.raft,
            self.applier.replica(),
            sender,
            index,
            digest,
        )
    }

    /// Handles any other message from the current incarnation of a peer.
    pub(crate) fn on_message(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        from: Member,
        envelope: Envelope,
    ) -> Result<(), Exit> {
        let theirs = envelope.generation;
        match envelope.message {
            Message::Merge(merge) => self.on_merge(now, node, from, merge),
            Message::Recovery(probe) => {
                self.recovery
                    .on_message(&mut scope!(self, now, node), from, theirs, *probe)?;
            }
            Message::FetchState { above } => {
                self.snapshots.serve_state(
                    now,
                    &mut node.ctx,
                    self.raft.log(),
                    &mut self.applier,
                    from.peer,
                    above.as_deref(),
                );
            }
            Message::FetchEvents { generation, range } => {
                // The peer needs the entries after its snapshot once it has copied the events.
                self.snapshots.cache_mut().renew(now, from.peer);
                node.events.on_request(from.peer, generation, range);
            }
            Message::Events { range, reply } => {
                let level = node.ctx.limits.disk.level;
                let copied = node.events.on_reply(now, level, from.peer, range, reply);
                if copied.is_some_and(|of| of != self.generation) {
                    self.merging.record_progress(now);
                }
            }
            message if self.switch.is_source(from, theirs) => {
                self.switch
                    .on_message(now, &node.ctx.config, &mut self.merging, message);
            }
            // Each generation has its own log, so messages from another generation do not apply.
            // The exception is a member that fetches this generation's snapshot to switch to it.
            message
                if theirs == Some(self.generation)
                    || matches!(message, Message::FetchChunk { .. })
                    || mutant!(node.ctx.config, GenerationIgnored) =>
            {
                self.on_member_message(now, node, from, message)?;
                self.reset_recovery_if_led(now);
            }
            _ => {}
        }
        Ok(())
    }

    /// Handles a message about merging with the generation of `from`.
    fn on_merge(&mut self, now: Instant, node: &mut LocalNode, from: Member, merge: Merge) {
        match merge {
            // The other leader retries with another member.
            Merge::Request { .. } if node.ctx.is_passive => {}
            Merge::Request { round } => {
                // The response requires a strong read, which proves that this generation has a live
                // quorum and can accept the other generation's members.
                let origin = ReadOrigin::OtherGeneration(from, round);
                // If too many reads are pending, the other leader retries.
                let _ = node.reads.start(now, origin, node.ctx.config.query_timeout);
                self.expect_leader_response(now, &mut node.ctx);
            }
            Merge::Summary { round, summary } => {
                let scope = &mut scope!(self, now, node);
                if self
                    .stale
                    .on_summary(scope, self.confirmation, from, &summary)
                {
                    return;
                }
                if let Err(ReleaseNeeded(release)) = self.merging.on_summary(scope, round, summary)
                {
                    let applied = self.applier.applied();
                    self.rules
                        .update(&mut node.ctx, &mut self.raft, applied, release);
                }
            }
            Merge::Resolve {
                keep,
                discard,
                epoch,
            } => self
                .merging
                .on_resolve(&mut scope!(self, now, node), keep, discard, epoch),
        }
    }

    /// Handles a message from a member of this generation.
    fn on_member_message(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        from: Member,
        message: Message,
    ) -> Result<(), StopReason> {
        let is_pre = matches!(message, Message::PreVote(_));
        let raft = &mut self.raft;
        let ctx = &mut node.ctx;
        match message {
            Message::PreVote(request) | Message::RequestVote(request) => {
                // A member that has promised to leave its generation must not keep the generation
                // alive with a vote or an acknowledgement.
                let may_vote = !self.recovery.blocks(&from);
                if raft.follows_quiescent_leader() && raft.has_live_leader(now) {
                    self.probe_quiescent_leader(now, node);
                }
                self.raft
                    .on_vote_request(&mut node.ctx, now, from, request, is_pre, may_vote);
            }
            Message::Vote(vote) => raft.on_vote(ctx, now, from, vote),
            Message::Append(append) => self.on_append(now, node, from, append)?,
            Message::AppendReply(reply) => {
                raft.on_append_reply(ctx, now, from, reply);
                raft.advance_transfer(ctx, now);
            }
            Message::Heartbeat {
                term,
                round,
                commit,
            } => {
                if !self.recovery.blocks(&from) {
                    raft.on_heartbeat(ctx, now, from, term, round, commit);
                    self.advance_catch_up(now, node);
                }
            }
            Message::HeartbeatReply { term, round } => {
                raft.on_heartbeat_reply(now, from, term, round);
            }
            Message::TimeoutNow { .. } if self.applier.is_backlogged(ctx) => {}
            Message::TimeoutNow { term, probations } => {
                raft.on_timeout_now(ctx, now, from.peer, term, &probations);
            }
            Message::Quiesce {
                term,
                round,
                leader_timeout: timeout,
            } => raft.on_quiesce(ctx, now, from, term, round, timeout),
            Message::Leave => raft.on_leave(ctx, now, from),
            Message::Cleared(intent) => raft.on_cleared(ctx, from, intent),
            Message::Removed(index) => raft.on_removed(index),

            Message::Forward { batches } => {
                let valid = batches.into_iter().filter(Batch::is_valid);
                self.on_forward(now, node, from, valid.map(Proposal::Commands));
            }
            Message::ForwardProbe { id } => {
                self.on_forward(now, node, from, [Proposal::Probe { from, id }]);
            }
            Message::ForwardProbeReply { id, last } => {
                node.calls.client_mut().probed(from, id, last);
            }
            Message::OpenSession { run, client } => {
                let of_client = client.map(|peer| SessionOwner::client(peer, run.id));
                let owner = of_client.unwrap_or(SessionOwner::new(from, run));
                self.on_forward(now, node, from, [Proposal::Open(owner)]);
            }
            Message::NotLeader { term, leader } => {
                if leader.is_none() && term == raft.term() {
                    raft.on_resigned(ctx, now, from);
                }
                if term <= raft.term() {
                    node.calls.client_mut().not_leader(now, from);
                }
            }
            Message::ReadIndex { id } => raft.read_index(ctx, ReadIndexOrigin::Remote(from, id)),
            Message::ReadIndexReply { id, index } => {
                // Safety: a member that has not applied the read index would return stale data.
                let skips_wait = mutant!(ctx.config, ReadBeforeApplied);
                let index = if skips_wait { Index::ZERO } else { index };
                node.reads.set_read_index(id, index);
            }
            Message::DeclareEventsLost(offsets) => self.append_loss(node, offsets),
            Message::Delete => self.append_deletion(node),

            Message::Fetch { first, last } => {
                self.snapshots
                    .cache_mut()
                    .record_fetch(now, from.peer, first);
                ctx.send(from.peer, fetch(&ctx.config, raft, first, last));
            }
            Message::FetchManifest => {
                self.snapshots.serve_manifest(
                    now,
                    ctx,
                    raft.log(),
                    self.applier.replica(),
                    from.peer,
                    Position::ZERO,
                );
            }
            Message::FetchChunk { position, number } => {
                self.snapshots
                    .serve_chunk(now, ctx, from.peer, position, number);
            }
            Message::Fetched { .. } | Message::EntriesUnavailable { .. } => {
                if let Some(catch_up) = self.downloads.catch_up_mut() {
                    catch_up.on_message(now, from.peer, message);
                }
            }
            Message::Manifest(_) | Message::Chunk { .. } => {
                if let Some(download) = self.downloads.active_mut() {
                    download.on_message(now, from.peer, message);
                }
            }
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
        Ok(())
    }

    fn on_append(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        from: Member,
        mut append: Append,
    ) -> Result<(), StopReason> {
        let replica = self.applier.replica_mut();
        if repair::check_history(&mut node.ctx, &self.raft, replica, &append)? {
            return Ok(());
        }
        if self.applier.is_backlogged(&node.ctx) {
            // The leader waits for the acknowledgement of the entries in flight, and repeats them
            // once this member reports the gap.
            let heartbeat = Message::Heartbeat {
                term: append.term,
                round: append.round,
                commit: Position::ZERO,
            };
            return self.on_member_message(now, node, from, heartbeat);
        }
        self.report_missing_events(node);
        let commit = append.commit;
        let first_retained = append.first_retained;
        let is_refused = self.shortage.refuse(
            node,
            &self.raft,
            &self.applier,
            &self.snapshots,
            &append.entries,
        );
        if self.is_left_behind(&node.ctx) {
            // Entries without space count as compacted. The leader then stops sending them, and
            // this member waits for a snapshot that fits.
            if is_refused {
                let last = std::mem::take(&mut append.entries).pop();
                append.previous = last.map_or(append.previous, |entry| entry.position());
            }
            append.first_retained = append.previous.index.next();
        }
        // The leader repeats the other entries, as if they had been lost.
        let count = storable_count(&node.ctx, &self.raft, &append.entries);
        append.entries.truncate(count);
        if !self.recovery.blocks(&from) && self.raft.on_append(&mut node.ctx, now, from, append) {
            self.on_gap(now, node, from, commit, first_retained);
        } else {
            self.advance_catch_up(now, node);
        }
        Ok(())
    }

    /// Reports the commit index to a running catch-up, so that it installs no older snapshot.
    fn advance_catch_up(&mut self, now: Instant, node: &LocalNode) {
        if let Some(catch_up) = self.downloads.catch_up_mut()
            && let index = self.raft.commit()
            && let Some(term) = self.raft.log().term_at(index)
            && !mutant!(node.ctx.config, SnapshotOverNewerLog)
        {
            catch_up.advance(now, Position { term, index });
        }
    }

    /// Handles an append from `leader` before which entries are missing.
    fn on_gap(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        leader: Member,
        commit: Index,
        first_retained: Index,
    ) {
        // Abandon a snapshot beyond the leader's commit index if no source has its events. The
        // member that sent the snapshot is then disconnected. The leader emits those events only
        // after it has committed their entries, for which it may need this member to catch up.
        let is_ahead = self
            .downloads
            .installs()
            .is_some_and(|it| it.index > commit);
        if is_ahead
            && node
                .events
                .pending_fetch()
                .is_some_and(EventFetch::is_stalled)
        {
            self.downloads.discard_pending(node, &self.applier);
        }
        let gap = Gap {
            generation: self.generation,
            have: self.raft.commit(),
            target: commit,
            is_canonical: self.replica().is_canonical(),
            buffer_len: download_buffer_len(&node.ctx),
        };
        let sources = self.sources(node);
        let log = LeaderLog {
            leader: leader.peer,
            first_retained,
        };
        let is_left_behind = self.is_left_behind(&node.ctx);
        self.downloads
            .fill(now, &node.ctx.config, &gap, &sources, log, is_left_behind);
    }
}
