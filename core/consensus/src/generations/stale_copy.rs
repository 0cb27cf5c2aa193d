//! Prevents a stale copy of an in-memory group from displacing a group that was created again.
//!
//! A reader or a learner can outlive all of its voters. If other nodes create the group again in
//! the meantime, a recovery from the survivor's copy would be the older generation, and would win
//! the conflict. A member without a leader therefore first requests the [`Summary`] of each
//! unrelated generation, which only a generation with a quorum provides.
//!
//! | The other generation | The member |
//! | --- | --- |
//! | Does not respond, or has no writes | Recovers as usual, if it may |
//! | Has writes, and the loss of the quorum is proved | Switches, or waits if it may vote |
//! | Responds, and there is no proof | Waits |
//!
//! The member may also have recovered before it met the other generation. An *unused recovery* is
//! a recovered generation without new writes, which either is not confirmed or has only an
//! observer to lead it. It reports the lowest rank, and its leader yields as in the table.
//!
//! The switch needs no seal, because it is equivalent to a restart of an in-memory member.

use std::collections::BTreeMap;

use smalti_base::mutant;
use smalti_base::time::{Instant, WallTime};

use super::GenerationScope;
use super::confirmation::GenerationConfirmation;
use super::recovery::{RecoveryHold, RecoveryState};
use super::switching::{SwitchReason, SwitchTarget};
use crate::config::Storage;
use crate::context::Context;
use crate::driver::NewGeneration;
use crate::entries::Summary;
use crate::ids::{Generation, Member, Position};
use crate::node::LocalNode;
use crate::raft::Raft;

/// The number of election timeouts for which a recovery waits for the summary of an unrelated
/// generation. The request is repeated after each of them.
const SUMMARY_TIMEOUTS: u32 = 3;

/// The knowledge that a member with a possibly stale copy has of the current generation.
#[derive(Debug, Default)]
pub(crate) struct StaleCopy {
    /// The time until which the summary of each connected, unrelated generation is awaited.
    awaited: BTreeMap<Generation, Instant>,
    hold: RecoveryHold,
    current: Option<CurrentGeneration>,
    /// Whether this member yields to `current`.
    is_replaced: bool,
    /// Whether this member may discard its copy for `current`.
    may_switch: bool,
}

/// An unrelated generation that has a quorum.
#[derive(Clone, Copy, Debug)]
struct CurrentGeneration {
    generation: Generation,
    /// The member that has sent the latest summary.
    source: Member,
    has_writes: bool,
    /// Whether this member's copy must not displace the generation.
    prevails: bool,
    /// Whether an operator has chosen the generation.
    is_kept: bool,
}

impl StaleCopy {
    /// Returns the generation to which this member switches, or would at an operator's request.
    pub(crate) fn replaced_by(&self) -> Option<NewGeneration> {
        let current = self.current.filter(|_| self.is_replaced)?;
        Some(NewGeneration {
            generation: current.generation,
            has_writes: current.has_writes,
        })
    }

    /// Returns whether a leader must not promote other members.
    ///
    /// Safety: a later leader cannot know that the recovery is unconfirmed or replaced, and would
    /// accept commands.
    pub(crate) fn pins_voters(&self, ctx: &Context, confirmation: GenerationConfirmation) -> bool {
        let is_unconfirmed = confirmation == GenerationConfirmation::AwaitedForRecovery;
        is_enabled(ctx) && (is_unconfirmed || self.hold != RecoveryHold::None)
    }

    /// Decides whether the member yields, and holds back its recovery accordingly. Returns whether
    /// it must request summaries, which a leader already does at its heartbeats.
    pub(crate) fn update(
        &mut self,
        scope: &GenerationScope<'_>,
        recovery: &mut RecoveryState,
        confirmation: GenerationConfirmation,
    ) -> bool {
        if !may_be_stale(scope, confirmation) {
            *self = Self::default();
            recovery.set_hold(RecoveryHold::None);
            return false;
        }
        let status = scope.applied.status;
        let is_leader = scope.raft.is_leader();
        self.awaited
            .retain(|it, _| rivals(scope).any(|rival| rival == *it));
        let deadline = scope.now + SUMMARY_TIMEOUTS * scope.node.ctx.config.election_timeout;
        for rival in rivals(scope) {
            self.awaited.entry(rival).or_insert(deadline);
        }
        self.current
            .take_if(|it| !self.awaited.contains_key(&it.generation));
        let prevails = self.current.is_some_and(|it| it.prevails);
        // Safety: a partition from the new generation must not let a writer serve its stale copy.
        let stays_replaced = self.hold == RecoveryHold::Replaced && !discards_copy(scope.node);
        self.hold = if !status.is_open() || !status.has_writes() {
            // The recovery of a sealed or an empty generation displaces no writes.
            RecoveryHold::None
        } else if prevails || stays_replaced {
            RecoveryHold::Replaced
        } else if self.awaited.values().any(|until| scope.now < *until) {
            RecoveryHold::AwaitingSummary
        } else {
            RecoveryHold::None
        };
        recovery.set_hold(self.hold);
        self.is_replaced = if is_leader {
            prevails
        } else {
            recovery.quorum_loss().is_some()
        };
        // Safety: without a proof, the voters may only be partitioned, and this copy is not stale.
        let is_automatic = prevails
            && status.is_open()
            && (is_leader || recovery.is_loss_final())
            && discards_copy(scope.node);
        self.may_switch = is_automatic || self.current.is_some_and(|it| it.is_kept);
        !is_leader && !self.awaited.is_empty()
    }

    /// Records the summary that `source` has sent. Returns whether this member yields to its
    /// generation regardless of their ranks.
    pub(crate) fn on_summary(
        &mut self,
        scope: &GenerationScope<'_>,
        confirmation: GenerationConfirmation,
        source: Member,
        theirs: &Summary,
    ) -> bool {
        let generation = theirs.generation;
        if !may_be_stale(scope, confirmation) || rivals(scope).all(|it| it != generation) {
            return false;
        }
        let ours = scope.applied.status.summary(scope.generation);
        self.awaited.insert(generation, scope.now);
        let has_writes = theirs.latest_write().is_some();
        // Liveness: if two unused recoveries meet, their ids decide which one yields.
        let prevails =
            has_writes && with_lowest_rank(ours).may_switch_to(theirs, &scope.node.ctx.config);
        let known = self.current.filter(|it| it.generation == generation);
        if known.is_some() || self.current.is_none_or(|it| prevails && !it.prevails) {
            self.current = Some(CurrentGeneration {
                generation,
                source,
                has_writes,
                // Another member of that generation may report a lower rank.
                prevails: prevails || known.is_some_and(|it| it.prevails),
                is_kept: theirs.overrules == Some(ours.generation)
                    || known.is_some_and(|it| it.is_kept),
            });
        }
        prevails
    }

    /// Records that an operator keeps the generation `keep`.
    pub(crate) fn resolve(&mut self, keep: Generation) {
        if let Some(current) = self.current.as_mut().filter(|it| it.generation == keep) {
            current.is_kept = true;
        }
    }

    /// Returns whether this member may discard its copy for `generation`.
    pub(super) fn may_switch_to(&self, generation: Generation) -> bool {
        self.may_switch
            && self
                .replaced_by()
                .is_some_and(|it| it.generation == generation)
    }

    /// Returns the current generation, if this member may switch to it.
    pub(super) fn switch_target(&self, scope: &GenerationScope<'_>) -> Option<SwitchTarget> {
        let current = self
            .current
            .filter(|it| self.may_switch_to(it.generation))?;
        let peer = scope.node.ctx.peer(&current.source)?;
        (peer.generation == Some(current.generation)).then_some(SwitchTarget {
            source: current.source,
            generation: current.generation,
            reason: SwitchReason::CreatedAgain,
        })
    }
}

/// Returns the summary with which a member answers `requester`, given its actual summary `ours`.
pub(crate) fn summary_for(
    ctx: &Context,
    raft: &Raft,
    confirmation: GenerationConfirmation,
    ours: Summary,
    requester: Member,
) -> Summary {
    let theirs = ctx.peer(&requester).and_then(|peer| peer.generation);
    // Safety: the other generation would otherwise lose because it is younger. A lower rank is like
    // that of an outdated summary, so the requester yields only if it would lose no write.
    let conceals_rank = theirs.is_some_and(|it| is_unrelated(&ours, it))
        && may_be_unused_recovery(ctx, raft, confirmation, &ours)
        && !mutant!(ctx.config, StaleCopyOutranks);
    if conceals_rank {
        with_lowest_rank(ours)
    } else {
        ours
    }
}

fn with_lowest_rank(summary: Summary) -> Summary {
    Summary {
        epoch: 0,
        is_established: false,
        created_at: WallTime::from_micros(u64::MAX),
        recoveries: u8::MAX,
        ..summary
    }
}

/// Returns whether `theirs` descends from another creation, and no operator has discarded it.
fn is_unrelated(ours: &Summary, theirs: Generation) -> bool {
    !ours.generation.shares_origin(theirs) && ours.overrules != Some(theirs)
}

/// Returns whether the rules of this module apply to the group.
fn is_enabled(ctx: &Context) -> bool {
    ctx.config.storage == Storage::InMemory && !mutant!(ctx.config, StaleCopyRecovered)
}

/// Returns whether the generation may be an unused recovery. Only its leader knows for certain, and
/// other generations request a summary from each member in turn.
fn may_be_unused_recovery(
    ctx: &Context,
    raft: &Raft,
    confirmation: GenerationConfirmation,
    ours: &Summary,
) -> bool {
    is_enabled(ctx)
        && ours.inherited.is_some()
        && ours.last_write == Position::ZERO
        && (!raft.is_leader()
            || ctx.profile.is_observer()
            || confirmation == GenerationConfirmation::AwaitedForRecovery)
}

/// Returns whether the member has a log but no leader, or leads an unused recovery.
fn may_be_stale(scope: &GenerationScope<'_>, confirmation: GenerationConfirmation) -> bool {
    let ctx = &scope.node.ctx;
    let raft = &*scope.raft;
    let status = scope.applied.status;
    if raft.is_leader() {
        let ours = status.summary(scope.generation);
        return status.is_open() && may_be_unused_recovery(ctx, raft, confirmation, &ours);
    }
    is_enabled(ctx)
        && !raft.has_live_leader(scope.now)
        && raft.last() != Position::ZERO
        && status.seal().is_none()
}

/// Returns the generation of each connected member that could replace this member's.
fn rivals(scope: &GenerationScope<'_>) -> impl Iterator<Item = Generation> {
    let ctx = &scope.node.ctx;
    let status = scope.applied.status;
    let ours = status.summary(scope.generation);
    // Liveness: a sealed member needs a leader to follow a `resolve` by the usual rules.
    let is_sealed = status.winner().is_some();
    let winners = scope.node.handshakes.winners();
    let open = winners.filter(|(_, winner)| winner.is_none());
    let generations = open.filter_map(move |(id, _)| ctx.peers.get(&id)?.generation);
    generations.filter(move |it| {
        *it != ours.generation
            && (is_sealed || is_unrelated(&ours, *it))
            && !ctx.hard_state().deletions.contains(it)
    })
}

/// Returns whether the member discards a stale copy without an operator.
///
/// Safety: a member that may vote retains its writes, like the loser of a conflict.
fn discards_copy(node: &LocalNode) -> bool {
    node.ctx.profile.is_observer()
        || node.ctx.config.recover_after.is_some()
        || node.options.discards_on_conflict
}
