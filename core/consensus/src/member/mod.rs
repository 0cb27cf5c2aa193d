//! A node's member in one generation.
//!
//! A [`GroupMember`] owns everything that is valid in only one generation. The node builds one with
//! [`GroupMember::new`] whenever it starts in, joins, creates or switches to a generation, and
//! drops it when it leaves. Nothing is reset or carried over.
//!
//! Four modules implement the type. They only connect its components, which cannot access each
//! other's fields.
//!
//! | Module | Contents |
//! | --- | --- |
//! | This one | The components, the status and the timers |
//! | `inputs` | Routes messages and other inputs |
//! | `turn` | The order in which the effects of the inputs are processed |
//! | `requests` | Commands and strong reads |
//!
//! These components are not part of [`raft`](crate::raft), `replica`, `snapshots` or `generations`:
//!
//! | Subject | Module |
//! | --- | --- |
//! | Catching up with entries or a snapshot | `downloads` |
//! | Refusing entries for which the disk has no space | `space` |
//! | Requests that wait for room in the log | `proposals` |
//! | The times in the log, and ticks | `clock`, `time` |
//! | The rules under which entries are applied | `rules` |
//! | Detecting diverged replicas | `digests`, `event_order`, `divergence` |
//! | Repairing damaged data | `repair` |
//! | Counting the copies of the log | `redundancy`, `min_voters` |
//! | Replacing the state with that of another generation | `replacement` |

mod clock;
mod digests;
mod divergence;
mod downloads;
mod event_order;
mod inputs;
mod min_voters;
mod proposals;
mod redundancy;
mod repair;
mod replacement;
mod requests;
mod rules;
mod space;
mod time;
mod turn;

use std::cell::Cell;

use smalti_base::mutant;
use smalti_base::time::Instant;

use self::clock::LogClock;
use self::digests::ReplicaDigests;
use self::downloads::Downloads;
use self::min_voters::VoterWait;
use self::proposals::Proposals;
use self::redundancy::FailedVoters;
use self::repair::Repairs;
pub(crate) use self::replacement::{Goal, Replacement, ReplacementEnd};
use self::rules::RulesProposal;
pub(crate) use self::rules::{first_rules, release_blocker};
use self::space::SpaceShortage;
use crate::context::Context;
use crate::driver::{Claim, Redundancy, Registration, Status, StopReason};
use crate::entries::{Deletions, Payload};
use crate::generations::{
    EmptyLog, GenerationConfirmation, GenerationSwitch, MergeState, RecoveryState, StaleCopy,
    reported_voters,
};
use crate::ids::{Generation, Index, Member};
use crate::limits::{DiskLevel, TurnRequest};
use crate::messages::Hello;
use crate::node::{Leadership, LeafConditions, LocalNode};
use crate::raft::Raft;
use crate::replica::{AppliedLog, Applier, Replica};
use crate::snapshots::{CatchUp, SnapshotServer};
use crate::storage::Snapshot;

/// The reason why a member does not continue in its generation.
pub(crate) enum Exit {
    /// The node stops.
    Stop(StopReason),
    /// The node continues without a generation. Its log is empty.
    Abandon,
    /// The node replaces its state.
    Replace(Goal),
}

impl From<StopReason> for Exit {
    fn from(reason: StopReason) -> Self {
        Self::Stop(reason)
    }
}

impl From<EmptyLog> for Exit {
    fn from(_: EmptyLog) -> Self {
        Self::Abandon
    }
}

/// Borrows the components of a [`GroupMember`] for the rules in [`crate::generations`]. A method
/// would borrow the whole member, including the component that applies the rules.
macro_rules! scope {
    ($member:ident, $now:ident, $node:ident) => {
        crate::generations::GenerationScope {
            now: $now,
            generation: $member.generation,
            node: &mut *$node,
            raft: &mut $member.raft,
            applied: $member.applier.applied(),
        }
    };
}
use scope;

/// Borrows the components of a [`GroupMember`] on which its [`Downloads`] act.
macro_rules! download_scope {
    ($member:ident) => {
        crate::member::downloads::DownloadScope {
            generation: $member.generation,
            raft: &mut $member.raft,
            applier: &mut $member.applier,
            snapshots: &mut $member.snapshots,
            shortage: &mut $member.shortage,
            merging: &mut $member.merging,
            switch: &mut $member.switch,
            recovery: &$member.recovery,
            stale: &$member.stale,
        }
    };
}
use download_scope;

/// The state of a node in one generation of its group.
pub(crate) struct GroupMember {
    generation: Generation,
    raft: Raft,
    applier: Applier,
    snapshots: SnapshotServer,
    downloads: Downloads,
    shortage: SpaceShortage,
    /// Whether the hellos announce that the offered snapshot does not fit.
    awaits_space: bool,
    proposals: Proposals,
    clock: LogClock,
    rules: RulesProposal,
    digests: ReplicaDigests,
    repairs: Repairs,
    failed_voters: FailedVoters,
    voter_wait: VoterWait,
    confirmation: GenerationConfirmation,
    merging: MergeState,
    recovery: RecoveryState,
    stale: StaleCopy,
    switch: GenerationSwitch,
    /// The index up to which the committed log has no deletion.
    undeleted: Index,
    /// The commit index at the last check of the invariants.
    checked_commit: Cell<Index>,
}

impl GroupMember {
    /// Creates the node's member in `generation`. The log of `raft` and `replica` both start from
    /// `snapshot`, or from the start of the generation if that is `None`.
    pub(crate) fn new(
        now: Instant,
        node: &mut LocalNode,
        generation: Generation,
        raft: Raft,
        mut replica: Replica,
        snapshot: Option<&Snapshot>,
    ) -> Box<Self> {
        replica.set_owner(node.session_owner());
        let mut member = Box::new(Self {
            generation,
            raft,
            snapshots: SnapshotServer::new(now, &node.ctx, &replica, snapshot),
            applier: Applier::new(replica, snapshot),
            downloads: Downloads::default(),
            shortage: SpaceShortage::default(),
            awaits_space: false,
            proposals: Proposals::default(),
            clock: LogClock::new(node.options.counts_downtime),
            rules: RulesProposal::default(),
            digests: ReplicaDigests::default(),
            repairs: Repairs::default(),
            failed_voters: FailedVoters::default(),
            voter_wait: VoterWait::default(),
            confirmation: GenerationConfirmation::default(),
            merging: MergeState::default(),
            recovery: RecoveryState::new(now),
            stale: StaleCopy::default(),
            switch: GenerationSwitch::default(),
            undeleted: Index::ZERO,
            checked_commit: Cell::default(),
        });
        member.observe_status(now, node);
        member
    }

    /// Records that the member continues an earlier run, and has missed the time in between.
    pub(crate) const fn record_restart(&mut self) {
        self.clock.record_restart();
    }

    /// Becomes the leader of a generation that this run has created or recovered.
    pub(crate) fn lead_as_creator(
        &mut self,
        now: Instant,
        ctx: &mut Context,
        confirmation: GenerationConfirmation,
    ) {
        self.confirmation = confirmation;
        self.raft.lead_as_creator(ctx, now);
        self.reset_recovery_if_led(now);
    }

    /// Returns an empty replica with this member's state, which must not include any command.
    pub(crate) fn take_initial_replica(&mut self) -> Replica {
        let commands = self.replica().commands();
        debug_assert_eq!(commands, 0, "applied commands are never dropped");
        self.applier.replica_mut().take_initial()
    }

    // ---- Accessors ----

    pub(crate) const fn generation(&self) -> Generation {
        self.generation
    }

    pub(crate) const fn raft(&self) -> &Raft {
        &self.raft
    }

    pub(crate) const fn raft_mut(&mut self) -> &mut Raft {
        &mut self.raft
    }

    pub(crate) const fn replica(&self) -> &Replica {
        self.applier.replica()
    }

    pub(crate) fn applied(&self) -> AppliedLog<'_> {
        self.applier.applied()
    }

    /// Returns whether the application's state is present, and no entry has been applied to it.
    pub(crate) fn has_initial_state(&self) -> bool {
        self.replica().applied().index == Index::ZERO && self.applier.has_state()
    }

    /// Returns whether the incarnation of `member` is known to have ended.
    pub(crate) fn has_ended(&self, member: &Member) -> bool {
        self.recovery.has_ended(member)
    }

    /// Returns whether this member leads and accepts commands.
    fn accepts_commands(&self, node: &LocalNode) -> bool {
        // Safety: a recovery can make a member without a disk the only voter of a durable group. It
        // would acknowledge commands that no disk stores.
        let lacks_disk =
            node.ctx.lacks_disk() && !smalti_base::mutant!(node.ctx.config, DisklessLeaderAccepts);
        if !self.raft.accepts_commands() || lacks_disk {
            return false;
        }
        let log = self.raft.log();
        let applied = self.applied();
        applied.status.is_open()
            && self
                .confirmation
                .allows_commands(&node.ctx.config, log, applied)
            && !node.is_searching()
    }

    /// Returns whether the state waits for entries or a snapshot from other members.
    fn is_catching_up(&self) -> bool {
        self.downloads.is_catching_up() || self.applier.unrestored().is_some()
    }

    /// Returns the downloads of this generation's state, and of a state to switch to.
    fn catch_ups(&self) -> impl Iterator<Item = &CatchUp> {
        let catch_up = self.downloads.catch_up();
        catch_up.into_iter().chain(self.switch.download())
    }

    /// Returns whether the member must leave and rejoin, to replace a copy that fills its disk.
    pub(crate) fn must_rejoin(&self, ctx: &Context) -> bool {
        // Only a newer snapshot can replace the copy. If the member is caught up, the entry that
        // removes it lets the other members take one, even if the group is idle.
        self.downloads.oversized_len(ctx).is_some()
            || (self.oversized_state_len(ctx).is_some() && !self.is_catching_up())
    }

    fn oversized_state_len(&self, ctx: &Context) -> Option<u64> {
        space::oversized_state_len(ctx, &self.raft, &self.applier, &self.snapshots)
    }

    fn is_left_behind(&self, ctx: &Context) -> bool {
        self.shortage
            .needs_snapshot(ctx, &self.raft, &self.applier, &self.snapshots)
    }

    /// Returns whether the stored log or the stored snapshot is known to be damaged.
    fn is_repairing(&self, ctx: &Context) -> bool {
        self.snapshots.is_repairing() || self.repairs.is_rewriting_log(ctx)
    }

    // ---- Readiness and status ----

    /// Returns the current leadership, unless this member cannot serve requests under any leader.
    pub(crate) fn leadership(&self) -> Option<Leadership> {
        let can_serve = self.replica().conflict_state().is_open() && !self.is_catching_up();
        Some(Leadership {
            generation: self.generation,
            term: self.raft.term(),
            leader: self.raft.leader().filter(|_| can_serve)?.peer,
        })
    }

    /// Returns whether the member has applied every write that was already acknowledged when the
    /// member found its leader.
    pub(crate) fn has_current_log(&self, node: &LocalNode) -> bool {
        let (Some(readiness), Some(leadership)) = (&node.readiness, self.leadership()) else {
            return false;
        };
        // A new leader may not know yet which writes its predecessors have acknowledged.
        let is_confirmed =
            readiness.is_confirmed(leadership) || mutant!(node.ctx.config, OnlineBeforeCaughtUp);
        let is_logged = || GenerationConfirmation::is_logged(self.raft.log(), self.applied());
        is_confirmed
            && (self.replica().conflict_state().is_confirmed()
                || (node.ctx.is_passive && is_logged()))
    }

    /// Returns whether this passive member cannot follow the group until it has the state machine.
    fn needs_state_machine(&self, node: &LocalNode) -> bool {
        node.ctx.is_passive
            && (node.has_successor()
                || node.handshakes.seals().next().is_some()
                || !self.applied().status.is_open()
                || self.recovery.needs_state_machine()
                || self.applier.is_backlogged(&node.ctx))
    }

    /// Adds the state of this member to the `status` of a node without a generation.
    pub(crate) fn describe<'a>(&'a self, node: &LocalNode, status: &mut Status<'a>) {
        status.role = self.raft.role();
        status.term = self.raft.term();
        status.leader = self.raft.leader();
        status.commit = self.raft.commit();
        status.download_percent = self.catch_ups().find_map(CatchUp::download_percent);
        let oversized = self.catch_ups().filter_map(CatchUp::oversized_len);
        status.oversized_download = oversized
            .chain(self.downloads.oversized_len(&node.ctx))
            .chain(self.oversized_state_len(&node.ctx))
            .max();
        // The member's own snapshot comes first, because it may free the space for a download.
        status.saving = (self.snapshots.saving().map(TurnRequest::local))
            .or_else(|| self.downloads.saving(&node.ctx))
            .or_else(|| self.switch.download()?.saving());
        status.conflict = self.merging.conflict();
        status.created_again = self.stale.replaced_by();
        status.diverged_at = self.digests.diverged_at();
        status.quorum_loss = self.recovery.quorum_loss();
        status.missing_peers = self.recovery.missing_peers();
        status.flags.is_catching_up = self.is_catching_up();
        status.flags.is_repairing = self.is_repairing(&node.ctx);
        status.flags.is_left_behind =
            self.is_left_behind(&node.ctx) || status.oversized_download.is_some();
        status.flags.needs_state_machine = self.needs_state_machine(node);
    }

    pub(crate) fn redundancy(&self, ctx: &Context) -> Redundancy {
        self.failed_voters.redundancy(ctx, &self.raft)
    }

    pub(crate) fn leaf_conditions(&self, ctx: &Context) -> LeafConditions {
        LeafConditions {
            has_duties: self.raft.is_voter() || self.raft.is_leader(),
            lacks_replicas: self.failed_voters.lacks_replicas(ctx, &self.raft),
            leaderless_at: self.recovery.leaderless_at(ctx, &self.raft),
        }
    }

    // ---- Announcements ----

    /// Makes the hellos report a low disk while the offered snapshot does not fit.
    ///
    /// Liveness: the peers save a smaller snapshot only for a member that reports a lack of space.
    /// The node's level does not show it, because the download has not taken any space.
    fn announce_space(&mut self, now: Instant, node: &mut LocalNode) {
        let awaits_space = self.catch_ups().any(|it| it.oversized_len().is_some());
        if std::mem::replace(&mut self.awaits_space, awaits_space) != awaits_space {
            node.handshakes.announce(now);
        }
    }

    /// Sets the flag with which acknowledgements tell the leader not to rely on this member's copy.
    fn report_missing_events(&self, node: &mut LocalNode) {
        let ctx = &mut node.ctx;
        let is_incomplete = !node.events.tracker().is_complete() || self.is_repairing(ctx);
        ctx.profile.lacks_events = is_incomplete && !mutant!(ctx.config, MissingEventsNotReported);
    }

    pub(crate) fn send_due_hellos(&self, now: Instant, node: &mut LocalNode) {
        node.send_due_hellos(now, |node, id, hello: &mut Hello| {
            let ctx = &node.ctx;
            let applied = self.applied();
            let theirs = ctx.peers.get(&id).and_then(|peer| peer.generation);
            hello.options = node.shared_options(applied.rules);
            hello.recovered = self.raft.recovered();
            hello.leader = self.raft.leader().map(|leader| leader.peer);
            hello.commit = self.raft.commit();
            hello.succeeds = theirs.filter(|of| applied.status.descends_from(of));
            hello.winner = applied.status.winner();
            hello.voters = reported_voters(now, ctx, &self.raft, id);
            hello.clock = self.clock.report(now, node);
            if self.awaits_space {
                hello.disk = hello.disk.max(DiskLevel::Low);
            }
        });
    }

    /// Reports the node's claim on the group if it has changed.
    pub(crate) fn update_claim(&self, node: &mut LocalNode) {
        if self.raft.last().index == Index::ZERO {
            return node.report_claim(Claim::None);
        }
        let generation = self.generation;
        let epoch = self.epoch();
        let applied = self.applied();
        let unconfirmed = self.confirmation.requested(self.raft.log(), applied);
        let is_reported = matches!(node.claim(), Claim::Member(it)
            if (it.generation, it.epoch, it.unconfirmed) == (generation, epoch, unconfirmed));
        if !is_reported {
            let sealed = node.ctx.hard_state().sealed_generations();
            let replaces = applied.status.ancestors().chain(sealed).collect();
            node.report_claim(Claim::Member(Registration {
                generation,
                epoch,
                replaces,
                unconfirmed,
            }));
        }
    }

    fn epoch(&self) -> u32 {
        // After a restart, the genesis entry is in the log before it is applied.
        let created = self.raft.log().genesis().map_or(0, |it| it.epoch);
        created.max(self.applied().status.epoch())
    }

    // ---- Deletion ----

    /// Returns whether the log has a deletion after the index `after`, and up to `last`.
    fn has_deletion(&self, after: Index, last: Index) -> bool {
        let log = self.raft.log();
        let indexes = after.next().max(log.first_retained()).0..=last.0;
        let mut entries = indexes.filter_map(|index| log.entry(Index(index)));
        entries.any(|entry| matches!(entry.payload, Payload::Deleted))
    }

    /// Returns whether the generation was deleted, according to its log or to the node's record.
    pub(crate) fn check_deletion(&mut self, ctx: &Context) -> bool {
        let commit = if mutant!(ctx.config, DeletedBeforeCommit) {
            self.raft.last().index
        } else {
            self.raft.commit()
        };
        let checked = std::mem::replace(&mut self.undeleted, commit);
        ctx.hard_state().deletions.contains(&self.generation) || self.has_deletion(checked, commit)
    }

    /// Returns the node's record with the deletion of this generation.
    pub(crate) fn own_deletion(&self, ctx: &Context) -> Deletions {
        let known = &ctx.hard_state().deletions;
        known.with(self.epoch(), self.generation)
    }

    // ---- Timers and invariants ----

    /// Reads the new times in the log.
    pub(crate) fn observe_time(&mut self, now: Instant, node: &LocalNode) {
        self.clock.observe(now, self.raft.log(), &self.applier);
        if self.accepts_commands(node) {
            self.clock.assume_leadership(now, node);
        }
    }

    /// Returns when this member must append the next tick.
    fn tick_due_at(&self, now: Instant, node: &LocalNode) -> Option<Instant> {
        if !self.accepts_commands(node) {
            return None;
        }
        let due_at = self
            .clock
            .tick_due_at(now, node, self.raft.log(), self.replica());
        due_at.filter(|_| !self.is_full(&node.ctx))
    }

    /// Returns the earliest deadline of the components, with a label.
    pub(crate) fn poll_timeout(
        &self,
        now: Instant,
        node: &LocalNode,
    ) -> Option<(Instant, &'static str)> {
        let ctx = &node.ctx;
        let raft = &self.raft;
        let abandoned_at = self.merging.abandoned_at(&ctx.config);
        let all = [
            (
                self.recovery.poll_timeout(node, raft, abandoned_at),
                "recovering",
            ),
            (
                self.confirmation.deadline(raft, self.applied()),
                "writers of a new generation",
            ),
            (node.search.poll_timeout(), "generation search"),
            (self.voter_wait.poll_timeout(now), "minimum of voters"),
            (self.applier.poll_timeout(), "repeated restore"),
            (self.tick_due_at(now, node), "timer of the state machine"),
            self.downloads
                .poll_timeout(ctx, raft, &self.applier, &self.snapshots),
            match self.switch.download() {
                Some(download) => (download.poll_timeout(), "generation switch"),
                None if self.downloads.is_switching() => (None, "merging"),
                None => (self.merging.poll_timeout(node, raft), "merging"),
            },
        ];
        let all = all.into_iter().chain(self.snapshots.timeouts());
        let all = all.filter_map(|(at, label)| Some((at?, label)));
        all.chain(raft.timeouts()).min()
    }

    /// Returns the members to fetch from, each with its commit index.
    fn sources(&self, node: &LocalNode) -> Vec<(Member, Index)> {
        node.handshakes
            .sources(&node.ctx, Some(self.generation), self.raft.leader())
    }

    /// Panics if an invariant is violated. Scans the whole log if `fully` is set.
    pub(crate) fn check(&self, fully: bool) {
        self.raft.check(fully);
        let commit = self.raft.commit();
        let before = self.checked_commit.replace(commit);
        assert!(
            before <= commit,
            "the commit index decreased from {before} to {commit}"
        );
        assert!(
            self.replica().applied().index <= commit,
            "the applied index exceeds the commit index"
        );
    }
}
