//! Routes each input to the components of the node, and to its member if it has an active one.

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::WireVersion;

use super::lifecycle::Lifecycle;
use super::machine::GroupMachine;
use super::stage::Stage;
use super::transfer::TransferRequest;
use crate::config::{LeadershipPreference, Storage};
use crate::context::{JobPurpose, Liveness, RaftPeer};
use crate::driver::{
    CallId, Input, JobId, JobResult, Outcome, Output, ReadError, ReadId, Rejection, StopReason,
};
use crate::entries::Commands;
use crate::ids::{Member, TERM_MAX, Term};
use crate::limits::{DiskLevel, NodeLimits};
use crate::member::{Exit, GroupMember};
use crate::messages::{Envelope, Hello, Message, ProbeMessage};
use crate::node::{
    BULK_BYTES, HelloOutcome, LocalNode, ReadOrigin, exchange_deletions, record_deletions,
};
use crate::raft::InputKind;
use crate::storage::{Damage, StorageError};

/// Returns whether `input` requires work from a quiescent leader.
const fn wakes_leader(input: &Input) -> bool {
    match input {
        Input::Persisted(_)
        | Input::JobFinished(..)
        | Input::Limits(_)
        | Input::EventsUnpinned
        | Input::Receiving(_) => false,
        Input::Message(_, envelope) => !envelope.message.is_append_ack(),
        _ => true,
    }
}

impl GroupMachine {
    /// Calls `act` if the node has an active member.
    fn with_member(&mut self, act: impl FnOnce(&mut GroupMember, &mut LocalNode)) {
        if let Some(member) = self.stage.active_mut() {
            act(member, &mut self.node);
        }
    }

    pub(super) fn on_input(&mut self, now: Instant, input: Input) -> Result<(), Exit> {
        if let Stage::Stopped(..) = self.stage {
            self.reject_stopped(input);
            return Ok(());
        }
        if let Input::Message(peer, envelope) = &input
            && self.on_replica_message(*peer, envelope)?
        {
            return Ok(());
        }
        let kind = if wakes_leader(&input) {
            InputKind::Waking
        } else {
            InputKind::Quiet
        };
        self.with_member(|member, node| member.raft_mut().record_input(&node.ctx, now, kind));
        let node = &mut self.node;
        match input {
            Input::Bonded(peer, version) => self.on_bonded(now, peer, version),
            Input::Unbonded(peer) => self.on_unbonded(now, peer)?,
            Input::Paused(pause) => {
                node.ctx.slowness.record_pause(&node.ctx.config, &pause);
                node.ctx.names.record_pause(pause);
            }
            Input::Reachable(peer) => {
                node.ctx.set_liveness(now, peer, Liveness::Reachable);
                self.with_member(|it, node| it.raft_mut().on_reachable(&mut node.ctx, now, peer));
            }
            Input::Unreachable(peer) => {
                node.ctx.set_liveness(now, peer, Liveness::Unreachable);
                self.with_member(|member, node| member.on_unreachable(now, &mut node.ctx, peer));
            }
            Input::Receiving(peer) => {
                if let Some(fetch) = node.events.pending_fetch_mut() {
                    fetch.receiving(now, peer);
                }
                self.with_member(|member, node| member.on_receiving(now, node, peer));
            }
            Input::Message(peer, envelope) => self.on_message(now, peer, envelope)?,

            Input::Persisted(write) => {
                node.ctx.disk.persisted(write, &mut node.ctx.outputs);
                self.with_member(|member, node| member.on_persisted(now, &mut node.ctx));
            }
            Input::PersistFailed(error) => self.on_persist_failed(error)?,
            Input::JobFinished(id, result) => self.on_job_finished(now, id, result)?,
            Input::Damaged(damage) => self.on_damaged(damage),
            Input::EventsUnpinned => node.events.tracker_mut().trim_again(),
            Input::Limits(limits) => self.set_limits(now, limits),

            Input::Execute(call, command) => {
                let queued = node.calls.client_mut().execute(call, &command);
                self.on_queued(now, call, 1, queued);
            }
            Input::ExecuteMany(first, commands) => self.execute_many(now, first, commands),
            Input::ExecuteInTerm(term, first, all) => self.execute_in_term(term, first, all),
            Input::Cancel(call) => node.calls.client_mut().cancel(call),
            Input::Read(id, timeout) => self.read(now, id, timeout),

            Input::Create(creation) => self.create(now, creation),
            Input::Confirm(generation) => {
                self.with_member(|member, node| member.confirm(now, &node.ctx, generation));
            }
            Input::Deleted(deletions) => record_deletions(&mut node.ctx, &deletions),
            Input::DeleteBy(deadline) => node.deletion.start(now, deadline),
            Input::RewriteRecord if node.ctx.generation().is_none() => self.stop_deleted(),
            Input::RewriteRecord => {}

            Input::TransferLeadership(target) if self.transfer.is_none() => {
                let raft = self.stage.active_mut().map(GroupMember::raft_mut);
                self.transfer = TransferRequest::start(now, &mut node.ctx, raft, target);
            }
            Input::TransferLeadership(_) => {}
            Input::SetPreference(preference) => self.set_preference(now, preference),
            Input::Standby(is_standby) => self.set_standby(now, is_standby),
            Input::Remove(peer) => {
                self.with_member(|it, node| it.raft_mut().remove_failed(&node.ctx, now, peer));
            }
            Input::Recover => self.with_member(|member, node| member.force_recovery(now, node)),
            Input::Resolve(keep) => self.with_member(|it, node| it.resolve(now, node, keep)),
            Input::DeclareEventsLost(offsets) => {
                self.with_member(|member, node| member.declare_events_lost(node, offsets));
            }

            Input::Leave => self.begin_departure(now, |it| it.leave(Instant::FAR_FUTURE)),
            Input::LeaveBy(deadline) => self.begin_departure(now, |it| it.leave(deadline)),
            Input::ShutDownBy(deadline) => self.begin_departure(now, |it| it.shut_down(deadline)),
            Input::Restart => self.shut_down(),
            Input::Abandon => {
                self.abandon();
            }
            Input::Depart => self.depart(),
        }
        Ok(())
    }

    // ---- Requests ----

    fn reject_stopped(&mut self, input: Input) {
        match input {
            Input::Execute(call, _) => self.reject(call, 1, &Rejection::Stopped),
            Input::ExecuteMany(first, commands) | Input::ExecuteInTerm(_, first, commands) => {
                self.reject(first, commands.count(), &Rejection::Stopped);
            }
            Input::Read(id, _) => {
                let output = Output::ReadFailed(id, ReadError::Stopped);
                self.node.ctx.outputs.push_back(output);
            }
            _ => {}
        }
    }

    fn reject(&mut self, first: CallId, count: u32, reason: &Rejection) {
        for call in (first.0..).take(count as usize) {
            let output = Output::Ended(CallId(call), Outcome::Rejected(reason.clone()));
            self.node.ctx.outputs.push_back(output);
        }
    }

    fn execute_many(&mut self, now: Instant, first: CallId, commands: Commands) {
        let node = &mut self.node;
        let count = commands.count();
        let queued = if node.quota.rejects(&node.ctx, self.stage.raft(), &commands) {
            Err(Rejection::DiskFull)
        } else {
            node.calls.client_mut().execute_many(first, commands)
        };
        self.on_queued(now, first, count, queued);
    }

    fn execute_in_term(&mut self, term: Term, first: CallId, commands: Commands) {
        let node = &mut self.node;
        let count = commands.count();
        node.calls.fence(&mut node.ctx, self.stage.raft());
        if let Err(rejection) = node.calls.execute_in_term(term, first, commands) {
            self.reject(first, count, &rejection);
        }
    }

    /// Reports the rejection of `calls`, or starts to wait for the leader's response.
    fn on_queued(
        &mut self,
        now: Instant,
        first: CallId,
        count: u32,
        queued: Result<(), Rejection>,
    ) {
        if let Err(rejection) = queued {
            return self.reject(first, count, &rejection);
        }
        self.with_member(|member, node| {
            // A quiescent leader wakes only once the commands have arrived, and sending large ones
            // can take longer than the election timeout. Send a hello first to wake it in time.
            let is_bulk = node.calls.client().pending_bytes() >= BULK_BYTES;
            if member.raft().follows_quiescent_leader() && is_bulk {
                member.probe_quiescent_leader(now, node);
            } else {
                member.expect_leader_response(now, &mut node.ctx);
            }
        });
    }

    fn read(&mut self, now: Instant, id: ReadId, timeout: Duration) {
        let node = &mut self.node;
        match node
            .reads
            .start(now, ReadOrigin::Caller(id), node.ctx.config.query_timeout)
        {
            Ok(number) => {
                node.reads.wait_for_replica(number, now + timeout);
                self.with_member(|it, node| it.expect_leader_response(now, &mut node.ctx));
            }
            Err(_) => node
                .ctx
                .outputs
                .push_back(Output::ReadFailed(id, ReadError::Busy)),
        }
    }

    fn begin_departure(&mut self, now: Instant, request: impl FnOnce(&mut Lifecycle)) {
        request(&mut self.lifecycle);
        self.lifecycle
            .announce_intent(now, &mut self.node, &mut self.stage);
        self.with_member(|member, node| member.expect_leader_response(now, &mut node.ctx));
    }

    // ---- The node's profile ----

    fn set_preference(&mut self, now: Instant, preference: LeadershipPreference) {
        let before = self.node.ctx.profile;
        // Safety: the acknowledgements of a member without a disk must not count as durable.
        if before.preference == preference || self.node.ctx.lacks_disk() {
            return;
        }
        self.node.ctx.profile.preference = preference;
        self.with_member(|it, node| it.raft_mut().on_preference_changed(&mut node.ctx, now));
        let node = &mut self.node;
        if before.is_observer() {
            // The member may become a voter, so writers must know which commands it can decode.
            for peer in node.ctx.bonded_peers() {
                node.versions.announce(&mut node.ctx, peer);
            }
        }
        // The leader selects voters and transfer targets by the preferences in the latest hellos.
        if !mutant!(node.ctx.config, PreferenceNotAnnounced) {
            node.handshakes.announce(now);
        }
    }

    fn set_standby(&mut self, now: Instant, is_standby: bool) {
        let node = &mut self.node;
        let is_standby = is_standby || node.ctx.is_passive;
        if std::mem::replace(&mut node.ctx.profile.is_standby, is_standby) != is_standby {
            node.handshakes.announce(now);
        }
        self.with_member(|member, _| member.raft_mut().review_soon());
    }

    fn set_limits(&mut self, now: Instant, mut limits: NodeLimits) {
        let ctx = &mut self.node.ctx;
        // Liveness: without the headroom, no snapshot fits, and removals free no space.
        if mutant!(ctx.config, HeadroomIgnored) && limits.disk.free >= limits.disk.reserve {
            limits.disk.level = DiskLevel::Normal;
            limits.disk.spare = limits.disk.free;
        }
        let before = std::mem::replace(&mut ctx.limits, limits);
        // Liveness: the reserve leaves space for the votes and entries that free the disk.
        if mutant!(ctx.config, ReserveIgnored) {
            ctx.limits.disk = before.disk;
        } else if before.disk.level != limits.disk.level {
            self.node.handshakes.announce(now);
            self.with_member(|member, node| {
                member
                    .raft_mut()
                    .record_input(&node.ctx, now, InputKind::Waking);
                member.raft_mut().review_soon();
            });
        }
        // A download that resumes must do so before the turn collects its requests and its result.
        self.with_member(|member, node| member.limit_downloads(now, &node.ctx));
    }

    // ---- Connections ----

    fn on_bonded(&mut self, now: Instant, peer: PeerId, wire_version: WireVersion) {
        if peer == self.node.ctx.me().peer {
            return;
        }
        self.forget_peer(now, peer);
        let hello_at = self.first_hello_at(now);
        let node = &mut self.node;
        let bonded = RaftPeer {
            wire_version,
            ..RaftPeer::default()
        };
        node.ctx.peers.insert(peer, bonded);
        node.handshakes.connected(hello_at, peer);
        node.versions.connection_changed(peer);
        node.versions.announce(&mut node.ctx, peer);
        self.with_member(|member, node| member.on_bonded(now, node, peer));
    }

    fn on_unbonded(&mut self, now: Instant, peer: PeerId) -> Result<(), Exit> {
        let known = self.node.ctx.peers.get(&peer);
        let was_responsive = known.is_some_and(|known| known.liveness == Liveness::Reachable);
        self.forget_peer(now, peer);
        self.node.handshakes.disconnected(&peer);
        self.node.versions.connection_changed(peer);
        if let Some(member) = self.stage.active_mut() {
            member.on_unbonded(now, &self.node, peer)?;
            if was_responsive {
                member.on_unreachable(now, &mut self.node.ctx, peer);
            }
        }
        Ok(())
    }

    /// Forgets what `peer` has announced.
    fn forget_peer(&mut self, now: Instant, peer: PeerId) {
        if let Some(lost) = self
            .node
            .ctx
            .disconnect(now, peer, self.stage.configuration())
        {
            self.with_member(|member, _| member.raft_mut().on_lost(lost));
        }
    }

    // ---- Messages ----

    /// Handles a message about the replica of `peer`, and returns whether it was one. Such messages
    /// are independent of Raft. They need no handshake, and do not wake a quiesced group.
    fn on_replica_message(
        &mut self,
        peer: PeerId,
        envelope: &Envelope,
    ) -> Result<bool, StopReason> {
        let node = &mut self.node;
        let is_bonded = node.ctx.peers.contains_key(&peer);
        match &envelope.message {
            Message::AppVersion(announcement) if is_bonded => {
                node.versions
                    .on_announcement(&mut node.ctx, peer, announcement);
            }
            Message::StateDigest { index, digest } => {
                if let Some(member) = self.stage.active_mut()
                    && is_bonded
                    && envelope.generation == Some(member.generation())
                {
                    member.on_digest(&mut node.ctx, peer, *index, *digest)?;
                }
            }
            Message::AppVersion(_) => {}
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn on_message(&mut self, now: Instant, id: PeerId, envelope: Envelope) -> Result<(), Exit> {
        let node = &mut self.node;
        // Reject a term above `TERM_MAX`, because incrementing it could overflow. Terms count up
        // from one, so no correct member reaches that limit.
        let is_valid =
            envelope.message.term() <= Some(TERM_MAX) && node.ctx.peers.contains_key(&id);
        if !self.stage.participates()
            || !is_valid
            || exchange_deletions(&mut node.ctx, id, &envelope)
        {
            return Ok(());
        }
        let from = Member {
            peer: id,
            incarnation: envelope.from,
        };
        if let Message::Hello(hello) = &envelope.message {
            self.on_hello(now, from, &envelope, hello);
            return Ok(());
        }
        let member = self.stage.active_mut();
        // A message from an incarnation that has ended is stale.
        let has_ended = member.as_ref().is_some_and(|it| it.has_ended(&from));
        if has_ended || !(node.handshakes).is_current(now, &mut node.ctx, id, &envelope) {
            return Ok(());
        }
        match member {
            Some(member) => member.on_message(now, node, from, envelope)?,
            None => self.answer_without_log(id, envelope.message),
        }
        Ok(())
    }

    /// Returns whether this node takes over the storage of the first member that it meets.
    fn may_adopt_storage(&self) -> bool {
        let ctx = &self.node.ctx;
        // Safety: a node that may vote can also create the group. If it adopted a storage, the
        // start order would decide whether the nodes with disks are rejected.
        let cannot_vote = ctx.profile.is_observer() || mutant!(ctx.config, VoterAdoptsStorage);
        self.node.options.adopts_storage
            && cannot_vote
            && matches!(self.stage, Stage::Forming { .. })
    }

    /// Returns when this node sends a hello to a peer whose own hello it has not accepted.
    ///
    /// A node that may adopt a storage lets the peer speak first. A durable peer would otherwise
    /// report a mismatch each time such a node connects.
    fn first_hello_at(&self, now: Instant) -> Instant {
        if self.may_adopt_storage() {
            now + self.node.ctx.config.election_timeout
        } else {
            now
        }
    }

    fn adopt_storage(&mut self, now: Instant, storage: Storage) {
        if let Stage::Forming { replica, .. } = &mut self.stage {
            replica.set_storage(storage);
        }
        self.node.ctx.config.storage = storage;
        // The peers that were compatible have the other storage.
        for peer in self.node.ctx.bonded_peers() {
            self.ignore_peer(now, peer);
        }
        self.node.handshakes.forget_differences();
        self.node.handshakes.announce(now);
    }

    fn on_hello(&mut self, now: Instant, from: Member, envelope: &Envelope, hello: &Hello) {
        let id = from.peer;
        if hello.options.storage != self.node.ctx.config.storage && self.may_adopt_storage() {
            // A peer without a generation may itself have the wrong storage, as after an upgrade.
            if envelope.generation.is_none() {
                self.ignore_peer(now, id);
                let hello_at = self.first_hello_at(now);
                return self.node.handshakes.connected(hello_at, id);
            }
            self.adopt_storage(now, hello.options.storage);
        }
        let node = &mut self.node;
        let ours = node.shared_options(self.stage.member().and_then(|it| it.applied().rules));
        let is_compatible = node.handshakes.check_compatibility(
            &mut node.ctx,
            id,
            envelope.generation,
            ours,
            &hello.options,
        );
        if !is_compatible {
            self.ignore_peer(now, id);
            // Liveness: a leaving member must not wait for this peer to take its vote.
            self.node.ctx.peers.entry(id).or_default().preference = LeadershipPreference::Observer;
            return;
        }
        if let Some(member) = self.stage.active_mut() {
            return member.on_hello(now, node, from, envelope, hello);
        }
        node.handshakes
            .forget_runs(&node.ctx, &self.stage.configuration().voters);
        let outcome = node
            .handshakes
            .on_hello(now, &mut node.ctx, id, envelope, hello, false);
        if let (HelloOutcome::Accepted { .. }, Some(theirs)) = (outcome, envelope.generation) {
            self.join(now, theirs, hello);
        }
    }

    /// Treats a peer that has become incompatible as if it had not sent a hello.
    fn ignore_peer(&mut self, now: Instant, id: PeerId) {
        let known = self.node.ctx.peers.get(&id);
        let Some(&RaftPeer {
            liveness,
            wire_version,
            ..
        }) = known.filter(|it| it.incarnation.is_some())
        else {
            return;
        };
        self.forget_peer(now, id);
        let node = &mut self.node;
        let bonded = RaftPeer {
            liveness,
            wire_version,
            ..RaftPeer::default()
        };
        node.ctx.peers.insert(id, bonded);
        node.handshakes.restart(now, &node.ctx.config, id);
    }

    /// Answers the requests that a node without a generation can answer.
    fn answer_without_log(&mut self, peer: PeerId, message: Message) {
        let node = &mut self.node;
        match message {
            Message::Recovery(probe) => {
                if let ProbeMessage::Request { of, round, .. } = *probe {
                    node.answer_probe(peer, of, round, node.surviving_state(of));
                }
            }
            Message::FetchState { .. } => node.ctx.send(peer, Message::Manifest(None)),
            Message::FetchChunk { position, number } => {
                let bytes = None;
                node.ctx.send(
                    peer,
                    Message::Chunk {
                        position,
                        number,
                        bytes,
                    },
                );
            }
            Message::FetchEvents { generation, range } => {
                node.events.on_request(peer, generation, range);
            }
            _ => {}
        }
    }

    // ---- The disk and jobs ----

    /// Stops the member after a failed write.
    ///
    /// The contents of the disk are now unknown, and a successful retry would not prove that the
    /// first write is durable. The member must not vote or acknowledge entries until the node
    /// restarts.
    fn on_persist_failed(&mut self, error: StorageError) -> Result<(), StopReason> {
        let ctx = &mut self.node.ctx;
        if !mutant!(ctx.config, FailedSyncRetried) {
            return Err(StopReason::Storage(error));
        }
        ctx.disk.persisted(ctx.disk.issued(), &mut ctx.outputs);
        Ok(())
    }

    fn on_damaged(&mut self, damage: Damage) {
        match damage {
            _ if mutant!(self.node.ctx.config, DamageNotRepaired) => {}
            Damage::Events(range) => self.node.events.damaged(range),
            Damage::Entries => self.with_member(|it, node| it.repair_log(&mut node.ctx)),
            Damage::Snapshot => self.with_member(|it, node| it.repair_snapshot(&node.ctx)),
        }
    }

    fn on_job_finished(
        &mut self,
        now: Instant,
        id: JobId,
        result: JobResult,
    ) -> Result<(), StopReason> {
        let node = &mut self.node;
        let Some(purpose) = node.ctx.jobs.remove(id) else {
            debug_assert!(false, "{id:?} is not running");
            return Ok(());
        };
        match (purpose, result) {
            (_, JobResult::Failed(error)) => return Err(StopReason::Storage(error)),
            (JobPurpose::Encode(incarnation), JobResult::Computed(part)) => {
                if incarnation == node.ctx.me().incarnation {
                    self.with_member(|it, node| it.on_encoded(&mut node.ctx, part.into_outcome()));
                }
            }
            (JobPurpose::AdvanceState, JobResult::Computed(work)) => match &mut self.stage {
                Stage::Member(member) => member.state_advanced(now, node, work.into_outcome())?,
                Stage::Replacing(it) => it.state_advanced(now, node, work.into_outcome())?,
                _ => unreachable!("a node leaves its generation only while it has the state"),
            },
            (JobPurpose::ReplaceState, JobResult::Computed(work)) => {
                let Stage::Replacing(replacement) = &mut self.stage else {
                    unreachable!("a replacement ends only after its job");
                };
                if let Some(end) = replacement.stage_finished(node, work.into_outcome())? {
                    self.finish_reset(end);
                }
            }
            (JobPurpose::ServeChunk(peer, position, number), result) => {
                let bytes = if let JobResult::Chunk(bytes) = result {
                    bytes
                } else {
                    self.on_damaged(Damage::Snapshot);
                    None
                };
                self.node.ctx.send(
                    peer,
                    Message::Chunk {
                        position,
                        number,
                        bytes,
                    },
                );
            }
            (JobPurpose::ServeEvents(peer, _, range), JobResult::Events(batches)) => {
                node.events.read(&mut node.ctx, peer, range, batches);
            }
            (
                JobPurpose::ServeEvents(peer, generation, range),
                JobResult::EventsDamaged(damaged),
            ) => {
                node.events.read_damaged(peer, generation, range, damaged);
            }
            (JobPurpose::WriteDownload, JobResult::DownloadWritten(part)) => {
                self.with_member(|member, _| member.on_download_written(now, &part));
            }
            (JobPurpose::WriteDownload, JobResult::DownloadFailed(error)) => {
                self.with_member(|member, _| member.on_download_failed(now, &error));
            }
            (JobPurpose::WriteBackup, JobResult::BackupWritten) => {}
            (JobPurpose::WriteEvents, JobResult::EventsWritten(written)) => {
                node.events.written(&node.ctx.config, &written)?;
            }
            (JobPurpose::Verify, JobResult::Verified(found)) => {
                for damage in found {
                    self.on_damaged(damage);
                }
                self.with_member(|member, _| member.on_verified(now));
            }
            (purpose, result) => debug_assert!(false, "{purpose:?} has ended with {result:?}"),
        }
        Ok(())
    }
}
