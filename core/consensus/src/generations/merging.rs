//! Merges two generations of one group.
//!
//! Each leader requests the other generation's [`Summary`]. The leader of the losing generation
//! then appends [`Payload::Sealed`], which *seals* that generation against further commands.
//! [`ConflictState`] repeats the comparison when the entry is applied, so safety depends neither on
//! the leader's view nor on these messages. The members of a sealed generation switch to the winner
//! once they have its snapshot. If no generation accepts them, the leader lifts the seal.
//!
//! A loser with writes that the winner lacks waits for an operator instead. The generation that the
//! operator keeps appends [`Payload::Resolved`], and the discarded one learns of the decision from
//! the next summary. A durable loser always waits. An in-memory loser waits if its leader has
//! appended [`Payload::RetainingSeal`], which is the default.
//!
//! [`ConflictState`]: crate::replica::ConflictState

use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::GenerationScope;
use super::seals::seal_to_leave_by;
use super::switching::{SwitchReason, SwitchTarget};
use crate::config::{Config, Storage};
use crate::context::Context;
use crate::entries::{Conflict, LoserPolicy, Payload, RETAINING_SEAL_RELEASE, Summary, Winner};
use crate::ids::{Generation, Index, Member, Position};
use crate::messages::{Merge, Message};
use crate::node::LocalNode;
use crate::raft::InputKind;
use crate::raft::Raft;

/// A seal is lifted after this many election timeouts without data from another generation.
const REOPEN_TIMEOUTS: u32 = 4;
/// A generation is established once it has had this many voters for [`ESTABLISHED_AFTER`].
const ESTABLISHED_VOTERS: usize = 3;
const ESTABLISHED_AFTER: Duration = Duration::from_secs(600);

/// The leader must raise the rules to this release before it can append its seal.
pub(crate) struct ReleaseNeeded(pub(crate) u16);

/// The state of merging with other generations.
#[derive(Debug, Default)]
pub(crate) struct MergeState {
    /// The time at which this member next requests the summaries of other generations.
    request_at: Instant,
    /// The number of the last request. Each request goes to another member.
    round: u64,
    /// The index of the last entry that this leader has proposed to change the generation's status.
    proposed: Index,
    /// The time since which this member has seen at least three voters.
    three_voters_since: Option<Instant>,
    /// The winner that this member announces in its hello.
    winner: Option<Winner>,
    /// The conflict at the end of the last turn.
    conflict: Option<Conflict>,
    /// The time at which this member learned that the generation is sealed, if it is.
    sealed_at: Option<Instant>,
    /// The time at which another generation last sent a part of its snapshot, or else the time of
    /// the seal.
    progress_at: Instant,
    /// The time of the next snapshot request to another generation.
    attempt_at: Instant,
    /// The number of failed snapshot requests.
    attempts: usize,
}

impl MergeState {
    /// Reacts to the status of the generation, after entries were applied or a snapshot was
    /// installed.
    pub(crate) fn observe(&mut self, scope: &mut GenerationScope<'_>) {
        let now = scope.now;
        let status = scope.applied.status;
        let has_enough = scope.raft.configuration().voters.len() >= ESTABLISHED_VOTERS;
        self.three_voters_since = has_enough.then(|| self.three_voters_since.unwrap_or(now));
        let is_sealed = status.seal().is_some();
        if is_sealed && self.sealed_at.is_none() {
            self.progress_at = now;
            self.attempt_at = now;
        }
        self.sealed_at = is_sealed.then(|| self.sealed_at.unwrap_or(now));
        // A generation that waits for an operator still replaces voters and transfers leadership.
        scope.raft.set_ended(is_sealed);
        if std::mem::replace(&mut self.winner, status.winner()) != self.winner {
            scope.node.handshakes.announce(now);
        }
        scope.node.ctx.names.set_shared(status.shared_names());
    }

    // ---- The leader ----

    /// Returns whether this member is the leader and has applied all appended changes of the
    /// generation's status, including those of earlier leaders. A passive member never has.
    fn may_propose(&self, scope: &GenerationScope<'_>) -> bool {
        scope.raft.leads_without_transfer()
            && !scope.node.ctx.is_passive
            && scope.raft.has_committed_in_term()
            && self.proposed <= scope.applied.index
    }

    /// Appends an entry that changes the generation's status.
    fn propose(&mut self, scope: &mut GenerationScope<'_>, payload: Payload) {
        scope
            .raft
            .record_input(&scope.node.ctx, scope.now, InputKind::Waking);
        self.proposed = scope.raft.append_own(&mut scope.node.ctx, payload);
    }

    /// Compares this generation with others and updates its status. Runs at each heartbeat.
    pub(crate) fn advance(&mut self, scope: &mut GenerationScope<'_>) {
        if !self.may_propose(scope) {
            return;
        }
        let now = scope.now;
        let status = scope.applied.status;
        if let Some(seal) = status.seal() {
            // Lift the seal. The winner has failed or was sealed too, so the members could
            // otherwise wait forever.
            let config = &scope.node.ctx.config;
            if now >= self.abandoned_at(config) && !mutant!(config, SealNeverReopened) {
                self.propose(scope, Payload::Reopened { seal: seal.at });
            }
            return;
        }
        self.request_summaries(now, &mut scope.node.ctx);
        let since = self.three_voters_since;
        let is_old = since.is_some_and(|since| now.since(since) >= ESTABLISHED_AFTER);
        if is_old && status.is_open() && !status.is_established() {
            self.propose(scope, Payload::Established);
        } else if let Some(name) = scope.node.ctx.unlogged_shared_name(now)
            && !mutant!(scope.node.ctx.config, SharedNameNotLogged)
        {
            // Two members use the same name at the same time. Without the entry, a third member
            // that never sees both at once could mistake one for a restart of the other. It would
            // then consider a member failed that is only partitioned.
            self.propose(scope, Payload::SharedName(name));
        }
    }

    /// Requests a summary from one member of each other generation, if a request is due.
    pub(crate) fn request_summaries(&mut self, now: Instant, ctx: &mut Context) {
        if now < self.request_at {
            return;
        }
        let others = members_of_other_generations(ctx);
        if others.is_empty() {
            return;
        }
        self.request_at = now + ctx.config.election_timeout;
        self.round += 1;
        let round = self.round;
        for same_generation in others.chunk_by(|(one, _), (other, _)| one == other) {
            let turn = usize::try_from(round).unwrap_or_default() % same_generation.len();
            let (_, member) = same_generation[turn];
            ctx.send(member.peer, Message::Merge(Merge::Request { round }));
        }
    }

    /// Handles the summary of another generation, and appends a seal if this generation loses.
    ///
    /// # Errors
    ///
    /// Fails without a seal if the rules do not permit the entry yet. The next heartbeat then
    /// requests another summary.
    pub(crate) fn on_summary(
        &mut self,
        scope: &mut GenerationScope<'_>,
        round: u64,
        target: Box<Summary>,
    ) -> Result<(), ReleaseNeeded> {
        let ctx = &scope.node.ctx;
        let is_current = round == self.round
            && self.may_propose(scope)
            && !ctx.hard_state().deletions.contains(&target.generation);
        let status = scope.applied.status;
        let policy = status.policy(&ctx.config);
        if !is_current || !status.yields_to(&ctx.config, scope.generation, &target, policy) {
            return Ok(());
        }
        if policy == LoserPolicy::Retain
            || chosen_policy(scope.node) == LoserPolicy::Discard
            || !may_lose_writes(scope, &target)
        {
            self.propose(scope, Payload::Sealed { target });
            return Ok(());
        }
        if scope.applied.rules.map(|it| it.release) < Some(RETAINING_SEAL_RELEASE) {
            self.request_at = scope.now;
            return Err(ReleaseNeeded(RETAINING_SEAL_RELEASE));
        }
        self.propose(scope, Payload::RetainingSeal { target });
        Ok(())
    }

    // ---- Members of a sealed generation ----

    /// Returns the next member from which to request a snapshot, if this member must leave its
    /// sealed generation.
    pub(super) fn next_switch_target(
        &mut self,
        scope: &GenerationScope<'_>,
    ) -> Option<SwitchTarget> {
        let now = scope.now;
        let ctx = &scope.node.ctx;
        if now < self.attempt_at {
            return None;
        }
        self.attempt_at = now + ctx.config.heartbeat_interval;
        let seal = seal_to_leave_by(scope)?;
        // A leader first waits until its followers know that the seal is committed. They could also
        // learn this from the members that have left, but that takes longer.
        let deadline = self.sealed_at.unwrap_or_default() + ctx.config.election_timeout;
        if now < deadline && !is_commit_announced(ctx, scope.raft, seal.at) {
            return None;
        }
        // Any winning generation is acceptable, because the generation that the seal names may have
        // been sealed too.
        let elsewhere = members_of_other_generations(ctx).into_iter();
        let (named, others): (Vec<_>, Vec<_>) =
            elsewhere.partition(|(generation, _)| *generation == seal.into);
        let all: Vec<_> = named.into_iter().chain(others).collect();
        let (generation, source) = all[self.attempts.checked_rem(all.len())?];
        Some(SwitchTarget {
            source,
            generation,
            reason: SwitchReason::Sealed(seal),
        })
    }

    /// Records that another generation is sending its snapshot, and therefore accepts this member.
    pub(crate) const fn record_progress(&mut self, now: Instant) {
        self.progress_at = now;
    }

    /// Records a failed snapshot request, and schedules a request to another member.
    pub(super) fn record_failure(&mut self, now: Instant, config: &Config) {
        self.attempts = self.attempts.wrapping_add(1);
        self.attempt_at = now + config.heartbeat_interval;
    }

    /// Records that the source keeps offering a snapshot for which this member must not discard its
    /// writes.
    ///
    /// Liveness: each download counts as progress, so the next one waits until the leader has
    /// lifted the seal. An operator could otherwise never keep this generation.
    pub(super) fn record_refusal(&mut self, now: Instant, config: &Config) {
        self.record_failure(now, config);
        self.attempt_at = now + 2 * REOPEN_TIMEOUTS * config.election_timeout;
    }

    /// Returns when this member next requests another generation's snapshot, if its own generation
    /// is sealed.
    pub(crate) fn poll_timeout(&self, node: &LocalNode, raft: &Raft) -> Option<Instant> {
        let is_left_behind = || raft.leader().is_none() && node.handshakes.seals().next().is_some();
        let waits = self.sealed_at.is_some() || is_left_behind();
        (waits && !node.keeps_generation()).then_some(self.attempt_at)
    }

    /// Returns when a sealed generation counts as abandoned, because no other generation accepts
    /// its members.
    pub(crate) fn abandoned_at(&self, config: &Config) -> Instant {
        match self.sealed_at {
            Some(_) => self.progress_at + REOPEN_TIMEOUTS * config.election_timeout,
            None => Instant::ZERO,
        }
    }

    // ---- Conflicts that need an operator ----

    pub(crate) const fn conflict(&self) -> Option<Conflict> {
        self.conflict
    }

    /// Updates the reported conflict. Returns it if this member must reject commands and strong
    /// reads.
    pub(crate) fn update_conflict(&mut self, scope: &GenerationScope<'_>) -> Option<Conflict> {
        self.conflict = find_conflict(scope).map(|(conflict, _)| conflict);
        scope.applied.status.winner().and(self.conflict)
    }

    /// Sends an operator's decision to the leader of the generation `keep`.
    pub(crate) fn resolve(&mut self, scope: &mut GenerationScope<'_>, keep: Generation) {
        let found = find_conflict(scope);
        let Some((discard, epoch)) =
            found.and_then(|(it, epoch)| Some((it.other_than(keep)?, epoch)))
        else {
            return;
        };
        let message = Message::Merge(Merge::Resolve {
            keep,
            discard,
            epoch,
        });
        let ctx = &mut scope.node.ctx;
        let members = ctx.members_of(Some(keep)).map(|(member, _)| member);
        for member in members.collect::<Vec<_>>() {
            ctx.send_to(member, message.clone());
        }
        self.on_resolve(scope, keep, discard, epoch);
    }

    /// Appends an operator's decision if this member leads the generation `keep`.
    pub(crate) fn on_resolve(
        &mut self,
        scope: &mut GenerationScope<'_>,
        keep: Generation,
        discard: Generation,
        epoch: u32,
    ) {
        if scope.generation != keep || !self.may_propose(scope) {
            return;
        }
        let status = scope.applied.status;
        let ours = status.summary(keep);
        let is_repeated = status.is_open() && ours.overrules == Some(discard) && ours.epoch > epoch;
        if !is_repeated && status.seal().is_none() {
            let epoch = status.winner().map_or(0, |it| it.epoch).max(epoch);
            self.propose(scope, Payload::Resolved { discard, epoch });
        }
    }
}

/// Returns whether a node without a generation joins one that has lost a conflict to `winner`, if
/// any.
///
/// Liveness: a restart must take a node out of a sealed in-memory generation. A rolling restart
/// would otherwise preserve the seal.
pub(crate) fn admits_members(config: &Config, winner: Option<Winner>) -> bool {
    winner.is_none() || config.storage == Storage::Durable || mutant!(config, SealedLoserJoined)
}

/// Returns the policy that this node chooses for its generation, if the log has not decided it.
pub(super) fn chosen_policy(node: &LocalNode) -> LoserPolicy {
    let config = &node.ctx.config;
    // Safety: acknowledged writes are discarded only if the application has agreed to lose them.
    let may_discard = config.recover_after.is_some()
        || node.options.discards_on_conflict
        || mutant!(config, InMemoryLoserDiscarded);
    let is_supported = node.ctx.common_release() >= RETAINING_SEAL_RELEASE;
    if config.storage == Storage::Durable || may_discard || !is_supported {
        LoserPolicy::of_storage(config)
    } else {
        LoserPolicy::Retain
    }
}

/// Returns whether `target` may lack a write that precedes the leader's next entry.
fn may_lose_writes(scope: &GenerationScope<'_>, target: &Summary) -> bool {
    let config = &scope.node.ctx.config;
    let ours = scope.applied.status.summary(scope.generation);
    // Safety: the commands that are in flight are acknowledged before the seal is applied.
    let mut unapplied = scope.applied.remaining(scope.raft.log());
    let has_commands = unapplied.any(|entry| matches!(entry.payload, Payload::Commands(_)))
        && !mutant!(config, WritesInFlightDiscarded);
    has_commands || !target.includes(&ours, config)
}

/// Returns the connected members of other generations, sorted by generation.
fn members_of_other_generations(ctx: &Context) -> Vec<(Generation, Member)> {
    let elsewhere = ctx.peers.iter().filter_map(|(id, peer)| {
        let theirs = peer.generation.filter(|of| Some(*of) != ctx.generation())?;
        let member = Member {
            peer: *id,
            incarnation: peer.incarnation?,
        };
        Some((theirs, member))
    });
    let mut elsewhere: Vec<_> = elsewhere.collect();
    elsewhere.sort_unstable();
    elsewhere
}

/// Returns whether all connected members have been notified that the entry at `at` is committed.
/// Always returns `true` on a member that does not lead.
fn is_commit_announced(ctx: &Context, raft: &Raft, at: Position) -> bool {
    !raft.is_leader()
        || ctx.members().all(|(member, _)| {
            let progress = raft.progress_of(&member);
            progress.is_some_and(|it| it.matched.min(it.sent_commit) >= at.index)
        })
}

/// Returns the conflict that involves this member's generation, and the highest epoch of the winner
/// that is known to the losing (sealed) generation.
fn find_conflict(scope: &GenerationScope<'_>) -> Option<(Conflict, u32)> {
    let ours = scope.generation;
    let other_generation = |id| {
        let peer = scope.node.ctx.peers.get(&id)?;
        peer.generation.filter(|it| *it != ours)
    };
    let mut winners = scope.node.handshakes.winners();
    let Some(winner) = scope.applied.status.winner() else {
        let (winner, sealed) =
            winners.find_map(|(id, winner)| Some((winner?, other_generation(id)?)))?;
        let active = ours;
        return Some((Conflict { sealed, active }, winner.epoch));
    };
    // The winner may have been recovered or replaced since the conflict was logged.
    let active = winners
        .filter(|(_, winner)| winner.is_none())
        .filter_map(|(id, _)| other_generation(id))
        .max_by_key(|it| *it == winner.generation)
        .unwrap_or(winner.generation);
    let sealed = ours;
    Some((Conflict { sealed, active }, winner.epoch))
}
