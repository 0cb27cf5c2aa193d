//! The status of a [`GroupMachine`] for its driver, and the interface for its
//! [clients](crate::clients).

use std::collections::BTreeSet;

use bytes::Bytes;
use smalti_base::id::{Incarnation, PeerId};
use smalti_base::mutant;
use smalti_base::time::{Instant, WallTime};

use super::departed::DepartedMember;
use super::machine::GroupMachine;
use super::stage::Ending;
use crate::application::{EffectsState, ReplicatedState, VersionLimit};
use crate::clients::{ClientId, ClientMessage, GatewayMessage};
use crate::config::Config;
use crate::driver::{Event, MemberFlags, Redundancy, Role, Status, WriteId};
use crate::entries::{Difference, Entry, ReleaseBlocker};
use crate::event_log::EventLineage;
use crate::generations::admits_members;
use crate::ids::{Generation, Index, Term, Version};
use crate::limits::DiskLevel;
use crate::member::release_blocker;

static NO_PEERS: BTreeSet<PeerId> = BTreeSet::new();

/// The acknowledgements of one member, as its leader has recorded them.
#[cfg(feature = "testing")]
#[derive(Clone, Copy, Debug, Default)]
pub struct CountedProgress {
    /// The highest index that the member has stored.
    pub matched: Index,
    /// The latest round that the member has confirmed.
    pub round: u64,
}

impl GroupMachine {
    /// Returns the status of this member.
    #[must_use]
    pub fn status(&self) -> Status<'_> {
        let node = &self.node;
        let stage = &self.stage;
        let ctx = &node.ctx;
        let replica = stage.replica();
        let events = node.events.tracker();
        let has_log = stage.active().is_some_and(|it| it.has_current_log(node));
        // With this deliberate bug enabled, do not wait for the member's vote, because the wait
        // would hide the bug.
        let has_started =
            !self.lifecycle.is_starting() || mutant!(ctx.config, OnlineBeforeCaughtUp);
        let is_current = has_log && has_started && !events.is_replaying();
        let ending = stage.ending();
        let mut status = Status {
            me: ctx.me(),
            run: ctx.run(),
            generation: ctx.generation(),
            role: Role::Forming,
            term: Term::ZERO,
            leader: None,
            preference: ctx.profile.preference,
            last: stage.log().last(),
            commit: Index::ZERO,
            applied: replica.applied().index,
            commands: replica.commands(),
            highest_required_version: node.versions.in_use(),
            timers: replica.effects().with_state(EffectsState::timer_count),
            flags: MemberFlags {
                is_current,
                is_ready: is_current && events.is_complete(),
                awaits_vote: self.lifecycle.awaits_vote() && has_log,
                is_suspended: ctx.hard_state().is_suspended,
                is_restoring: !ctx.is_passive
                    && replica.effects().with_state(|it| it.restoring.is_some()),
                is_left_behind: ctx.limits.disk.level == DiskLevel::Exhausted,
                is_passive: ctx.is_passive,
                ..MemberFlags::default()
            },
            last_before_damage: ctx.hard_state().is_suspended.then_some(ctx.last_written),
            download_percent: None,
            oversized_download: None,
            saving: None,
            events_to_copy: events.count_to_copy(),
            missing_events: if is_current { events.missing() } else { &[] },
            log_memory: replica.log_memory(),
            release: replica.rules().release,
            phase: replica.conflict_state().phase(),
            conflict: None,
            created_again: None,
            diverged_at: None,
            quorum_loss: None,
            missing_peers: &NO_PEERS,
            first_retained: stage.log().first_retained(),
            configuration: stage.log().configuration(),
        };
        if let Some(member) = stage.member() {
            member.describe(node, &mut status);
        }
        if let Some(replacement) = stage.replacement() {
            replacement.describe(ctx, &mut status);
        }
        if ending.is_some() {
            status.role = Role::Stopped;
            status.leader = None;
            status.flags.is_catching_up = false;
            status.download_percent = None;
        }
        status
    }

    /// Returns whether this member can never return once it has ended.
    #[must_use]
    pub fn ends_permanently(&self) -> bool {
        matches!(self.stage.ending(), Some(Ending::Left | Ending::Deleted))
            || !self.node.ctx.disk.is_persistent()
    }

    /// Returns whether this member holds its replica of a durable group in memory.
    #[must_use]
    pub fn lacks_disk(&self) -> bool {
        self.node.ctx.lacks_disk()
    }

    /// Returns whether the member has ended, and its stored state must be deleted.
    #[must_use]
    pub fn must_delete_store(&self) -> bool {
        // The other members may rely on a departure as proof that the member will never vote again.
        self.stage.ending() == Some(Ending::Left)
            && !mutant!(self.config(), StoreRetainedAfterLeave)
    }

    /// Returns whether the member has ended because the group was deleted. Its last write replaces
    /// the log with a record of the deletion, and its events must be deleted once that write is
    /// durable.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        self.stage.ending() == Some(Ending::Deleted)
    }

    /// Returns a state machine that answers for this node after it has left the group permanently.
    /// Returns `None` if no member could be waiting for it.
    ///
    /// The caller must not drive this state machine afterwards, and its stored state must never be
    /// used again. `incarnation` must never have been used.
    #[must_use]
    pub fn departed_member(&self, incarnation: Incarnation) -> Option<DepartedMember> {
        let member = self.stage.member();
        let is_deleted = self.is_deleted();
        (member.is_some() || is_deleted)
            .then(|| DepartedMember::new(&self.node, member, incarnation, is_deleted))
    }

    /// Returns the events that are still delayed when the member ends. The caller guarantees that
    /// the store completes all writes up to `submitted`.
    pub fn take_held_events(&mut self, submitted: WriteId) -> Vec<Event> {
        let next = || self.held_events.as_mut()?.pop(|write| write <= submitted);
        std::iter::from_fn(next).collect()
    }

    /// Returns the generation and the applied index of the [status](Self::status).
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        Some(Version {
            generation: self.node.ctx.generation()?,
            index: self.stage.replica().applied().index,
        })
    }

    /// Returns the copies of the log that this member can reach.
    #[must_use]
    pub fn redundancy(&self) -> Redundancy {
        let member = self.stage.member();
        member.map_or_else(Redundancy::default, |it| it.redundancy(&self.node.ctx))
    }

    /// Returns the configuration of this member.
    pub const fn config(&self) -> &Config {
        &self.node.ctx.config
    }

    /// Returns the effects that the limits of replication have had since the node started.
    #[must_use]
    pub const fn reached_limits(&self) -> crate::config::ReachedLimits {
        self.node.ctx.reached_limits
    }

    /// Returns the log entry at `index`, or `None` if the log does not contain it.
    #[must_use]
    pub fn entry(&self, index: Index) -> Option<&Entry> {
        self.stage.log().entry(index)
    }

    /// Returns the term of the log entry at `index`, which may be the last compacted entry.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.stage.log().term_at(index)
    }

    /// Returns the index and the round for which this leader counts `member` towards a quorum, or
    /// `None` if it does not count that member.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn counted_progress(&self, member: &crate::ids::Member) -> Option<CountedProgress> {
        let progress = self.stage.raft()?.progress_of(member)?;
        (!progress.is_suspect).then_some(CountedProgress {
            matched: progress.matched,
            round: progress.round,
        })
    }

    /// Returns the application's state at the [applied index](Status::applied), unless a
    /// [job](crate::driver::Computation::state) holds it.
    #[must_use]
    pub fn state(&self) -> Option<&dyn ReplicatedState> {
        let replica = self.stage.replica();
        (!replica.is_lent()).then(|| replica.state())
    }

    /// Returns the [effects](crate::driver::Replaced::effects) for a backup of the current state.
    #[must_use]
    pub fn encode_effects(&self) -> Bytes {
        self.stage
            .replica()
            .effects()
            .with_state(EffectsState::encode)
    }

    /// Returns the offsets and epochs of the events of the current state, and the first retained
    /// offset.
    #[must_use]
    pub fn retained_events(&self) -> (EventLineage, u64) {
        let effects = self.stage.replica().effects();
        effects.with_state(|state| (state.lineage.clone(), state.first_retained(0)))
    }

    /// Sets the wall-clock time for the entries that this member appends from now on.
    pub const fn set_wall_clock(&mut self, wall: WallTime) {
        self.node.wall = wall;
    }

    // ---- Peers ----

    /// Returns whether this member is a *leaf*: a reader that currently needs no bonds with other
    /// leaves. The driver calls [`expect_bonds`](Self::expect_bonds) when this ends.
    #[must_use]
    pub const fn is_leaf(&self) -> bool {
        self.node.topology.is_leaf()
    }

    /// Reports the members with which a former leaf is bonding. A recovery waits for these bonds.
    pub fn expect_bonds(&mut self, peers: BTreeSet<PeerId>) {
        if self.node.topology.expect_bonds(peers) {
            self.update_topology();
        }
    }

    /// Returns a connected member of an existing generation whose options exclude this node.
    #[must_use]
    pub fn incompatible_member(&self) -> Option<(PeerId, Difference)> {
        self.node.handshakes.incompatible_member()
    }

    /// Returns a generation that has connected members, but admits no new member because it is
    /// sealed.
    #[must_use]
    pub fn sealed_generation(&self) -> Option<Generation> {
        let ctx = &self.node.ctx;
        let winners = self.node.handshakes.winners();
        let mut sealed = winners.filter(|(_, winner)| !admits_members(&ctx.config, *winner));
        sealed.find_map(|(id, _)| ctx.peers.get(&id)?.generation)
    }

    /// Returns a member that prevents the group from using `release`, if this member knows one.
    #[must_use]
    pub fn release_blocker(&self, release: u16) -> Option<ReleaseBlocker> {
        release_blocker(&self.node.ctx, self.stage.log().configuration(), release)
    }

    /// Returns the limit for the application version that a new command may require.
    #[must_use]
    pub fn version_limit(&self) -> VersionLimit {
        self.node.versions.limit()
    }

    /// Returns the [version limit](Self::version_limit) if it may have changed since the last call.
    pub fn poll_version_limit(&mut self) -> Option<VersionLimit> {
        self.node.versions.poll_limit()
    }

    // ---- Clients ----

    /// Adds the stream of an authenticated client, which may have proved the write key.
    pub fn add_client(&mut self, id: ClientId, peer: PeerId, may_write: bool) {
        self.node.gateway.add(id, peer, may_write);
    }

    /// Removes the stream of a client. Its session remains.
    pub fn remove_client(&mut self, id: ClientId) {
        self.node.gateway.remove(id);
    }

    /// Handles a message from a client. A request that the leader cannot take now is dropped, and
    /// the client repeats it.
    pub fn handle_client(&mut self, now: Instant, id: ClientId, message: ClientMessage) {
        self.now = now;
        self.is_turn_open = true;
        let node = &mut self.node;
        let last = self.stage.log().last().index;
        let deletions = &node.ctx.hard_state().deletions;
        let request = node
            .gateway
            .receive(&node.ctx.config, id, message, last, deletions);
        if let Some((request, member)) = request.zip(self.stage.active_mut()) {
            member.submit_for_client(now, node, request);
        }
    }

    /// Returns the messages for the clients. Call this after the outputs of a turn are drained, and
    /// after the applied state has been published.
    pub fn take_client_messages(&mut self) -> Vec<(ClientId, GatewayMessage)> {
        let node = &mut self.node;
        let stage = &self.stage;
        if node.gateway.is_empty() {
            return Vec::new();
        }
        let mut status = stage
            .member()
            .and_then(|it| it.gateway_status(self.now, node));
        if let Some(status) = status.as_mut().filter(|_| !stage.participates()) {
            status.leader = None;
        }
        node.gateway
            .update(&node.ctx.config, status, stage.replica())
    }
}
