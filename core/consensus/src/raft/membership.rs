//! Changes the voters by joint consensus (Ongaro 2014, section 4.3).
//!
//! The leader ranks its members, computes a [`target`] set of voters, and moves to it in two
//! entries: a joint configuration, and then the target. A member that is starting or stopping may
//! have to wait for such a change, for example for its promotion or replacement. The leader
//! notifies the member when it may proceed.

use std::collections::BTreeSet;

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::leader::LeaderState;
use super::progress::{Progress, ProgressState};
use super::state::{Raft, RoleState};
use super::target::{Contender, Rank, target};
use crate::config::LeadershipPreference;
use crate::context::{Context, Liveness};
use crate::entries::{Payload, is_majority};
use crate::ids::{Index, Member};
use crate::messages::{Intent, Message};

/// The time for which a verification lets a member leave. A verification can take longer than a
/// request to leave waits, in which case the next request succeeds.
const VERIFIED_FOR: Duration = Duration::from_secs(60);
/// The maximum number of entries that a caught-up member may lack.
const LAG_MAX: u64 = 256;

/// Returns whether the node of `voter` now runs another incarnation, which lacks the voter's log.
fn has_successor(ctx: &Context, voter: &Member) -> bool {
    let present = ctx.peers.get(&voter.peer).and_then(|it| it.incarnation);
    present.is_some_and(|incarnation| incarnation != voter.incarnation)
}

impl Raft {
    /// Runs before each heartbeat. Steps down if the leader has lost its quorum, its disk or its
    /// CPU time.
    pub(crate) fn check_quorum(&mut self, ctx: &mut Context, now: Instant) {
        if !matches!(self.state, RoleState::Leader(_)) {
            return;
        }
        let term = self.term;
        // Without a quorum, another member may lead by now, and requests must not wait at a stale
        // leader (Ongaro 2014, section 6.2). A member whose disk is stuck cannot be elected again,
        // because its own vote must be durable.
        if self.quorum_missed_at().is_some_and(|at| now >= at)
            || self.is_disk_stuck(ctx, now)
            || self.is_outpaced(ctx, now)
        {
            self.resign(ctx);
            self.become_follower(ctx, now, term, None);
        } else if let Some(leading) = self.leader_state_mut() {
            leading.is_review_due = true;
            // Send the notifications again, in case one was lost.
            leading.notified.clear();
        }
    }

    /// Returns whether entries are waiting for the disk, and none has become durable for two
    /// election timeouts.
    fn is_disk_stuck(&mut self, ctx: &mut Context, now: Instant) -> bool {
        let durable = ctx.disk.durable_last();
        let last = self.log.last().index;
        let RoleState::Leader(leading) = &mut self.state else {
            return false;
        };
        if leading.durable.0 != durable || durable == last {
            leading.durable = (durable, now);
        }
        now.since(leading.durable.1) > 2 * self.config.election_timeout
    }

    /// Returns whether this leader is starved of CPU time, while a quorum without it is not.
    ///
    /// Its heartbeats still prevent an election, and replies still arrive, but a command waits for
    /// the CPU in each of the many tasks that it passes. If the other voters are slow too, an
    /// election would only add load.
    fn is_outpaced(&self, ctx: &Context, now: Instant) -> bool {
        let is_fast = |voter: &Member| {
            let progress = self.leader_state().and_then(|it| it.progress.get(voter));
            ctx.is_connected(voter) && progress.is_some_and(|it| it.is_fast)
        };
        ctx.slowness.is_starved(&self.config, now) && self.configuration().is_quorum(is_fast)
    }

    /// Returns when the leader steps down unless it receives further replies, or `None` if it
    /// needs no other voter.
    pub(super) fn quorum_missed_at(&self) -> Option<Instant> {
        let leading = self.leader_state()?;
        let last_contact = self.configuration().reached_by_quorum(|voter| {
            if *voter == self.me {
                return u64::MAX;
            }
            self.counted(voter)
                .map_or(leading.since, |it| it.last_contact)
                .as_nanos()
        });
        (last_contact < u64::MAX).then(|| Instant::from_nanos(last_contact) + self.reply_timeout())
    }

    pub(super) fn update_caught_up(&mut self, ctx: &mut Context, now: Instant) {
        let last = self.log.last().index;
        let timeout = self.reply_timeout();
        let is_settled = self.log.configured_at() <= self.commit;
        let voters = self.configuration().clone();
        let RoleState::Leader(leading) = &mut self.state else {
            return;
        };
        let peers = &ctx.peers;
        let ours = ctx.generation();
        leading.progress.retain(|member, _| {
            let peer = peers.get(&member.peer);
            let is_connected = peer.is_some_and(|peer| {
                peer.incarnation == Some(member.incarnation) && peer.generation == ours
            });
            is_connected || voters.is_voter(member)
        });
        for (member, progress) in &mut leading.progress {
            // Trust a rolled-back member again once its demotion has committed, because no quorum
            // depends on its earlier acknowledgements after that.
            progress.is_suspect &= voters.is_voter(member) || !is_settled;
            let peer = peers.get(&member.peer);
            let is_bonded = peer.is_some_and(|peer| peer.incarnation == Some(member.incarnation));
            let keeps_up = is_bonded
                && progress.matched.0 + LAG_MAX >= last.0
                && progress.matched.0 > 0
                && now.since(progress.last_contact) < timeout;
            if !keeps_up {
                progress.caught_up_since = None;
            } else if progress.caught_up_since.is_none() {
                progress.caught_up_since = Some(now);
            }
        }
    }

    // ---- Changing the voters ----

    /// Makes a leader review its voters in this turn.
    pub(crate) fn review_soon(&mut self) {
        if let Some(leading) = self.leader_state_mut() {
            leading.is_review_due = true;
        }
    }

    /// Takes the next step towards the target voters, if a review is due.
    pub(crate) fn review_voters(&mut self, ctx: &mut Context, now: Instant) {
        if !self
            .leader_state()
            .is_some_and(|leading| leading.is_review_due)
        {
            return;
        }
        self.update_caught_up(ctx, now);
        let is_settled = self.change_voters(ctx, now);
        let steps_down = ctx.profile.is_observer() || ctx.profile.intent == Intent::Stopping;
        if (is_settled && steps_down) || (self.is_stable() && !self.is_voter()) {
            self.step_down(ctx, now);
        }
        self.leave_full_disk(ctx, now);
        let awaits_transfer = is_settled && self.leave_standby(ctx, now);
        let awaits_replies = self.notify_members(ctx, now, is_settled);
        if let Some(leading) = self.leader_state_mut() {
            leading.is_review_due = !is_settled || awaits_replies || awaits_transfer;
        }
    }

    /// Returns whether the latest configuration is committed and not joint.
    pub(crate) fn is_stable(&self) -> bool {
        self.log.configured_at() <= self.commit && !self.log.configuration().is_joint()
    }

    /// Appends the next configuration if possible. Returns whether no change is needed or possible.
    fn change_voters(&mut self, ctx: &mut Context, now: Instant) -> bool {
        // The members of a generation that has ended are about to switch to another one.
        if self.has_ended {
            return true;
        }
        // Wait for a commit in this term. Until then, a new leader does not know which
        // configuration is committed.
        let own_term = self.has_committed_in_term()
            || mutant!(self.config, ConfigurationBeforeOwnTermCommitted);
        // Wait for the previous configuration to commit. Until a joint entry has committed, the old
        // voters alone can still elect a leader.
        let previous = self.log.configured_at() <= self.commit
            || mutant!(self.config, TwoConfigurationsAtOnce);
        // The log must not grow during a leadership transfer.
        if !(own_term && previous && self.accepts_commands()) {
            return false;
        }
        let current = self.log.configuration().clone();
        let next = if current.is_joint() {
            // Any leader must complete the change, or the voters could never change again.
            if mutant!(self.config, InheritedChangeAbandoned)
                && self.log.term_at(self.log.configured_at()) != Some(self.term)
            {
                return false;
            }
            current.completed()
        } else {
            self.cancel_stale_removals(ctx, now);
            let contenders = self.contenders(ctx, now);
            let target = target(&self.config, contenders).filter(|it| *it != current.voters);
            let is_confirmed = self.confirm_target(target.as_ref());
            let Some(target) = target else {
                return true;
            };
            if !is_confirmed || self.are_voters_pinned {
                return false;
            }
            let joint = current.joint(&target, |voter| self.counts_as_failure(ctx, now, voter));
            // Safety: a majority of the old voters and one of the new voters may be disjoint.
            if mutant!(self.config, JointConfigurationSkipped) {
                joint.completed()
            } else {
                joint
            }
        };
        self.append_own(ctx, Payload::Configuration(next));
        false
    }

    /// Returns whether all incoming voters, a majority of `target` and a majority of the current
    /// voters have replied since the leader chose that target.
    ///
    /// A joint entry cannot be withdrawn, so the group would become unavailable if the new quorum
    /// needed a member that has crashed unnoticed. The same would happen if a leader that no longer
    /// hears the current majority sent it an entry that requires the leader's own minority.
    fn confirm_target(&mut self, target: Option<&BTreeSet<Member>>) -> bool {
        let me = self.me;
        let current = self.log.configuration().clone();
        let is_unchecked = mutant!(self.config, TargetUnconfirmed);
        let skips_current = mutant!(self.config, ChangeWithoutQuorum);
        let Some(leading) = self.leader_state_mut() else {
            return false;
        };
        let proposal = leading.proposal.take();
        let Some(target) = target else {
            return false;
        };
        let proposal = proposal.filter(|(proposed, _)| proposed == target);
        let (target, round) = proposal.unwrap_or_else(|| (target.clone(), leading.next_round()));
        let has_replied = |member: &Member| {
            let progress = leading.progress.get(member);
            *member == me || progress.is_some_and(|it| it.round >= round)
        };
        let is_caught_up = |member: &Member| {
            let progress = leading.progress.get(member);
            *member == me || (has_replied(member) && progress.is_some_and(Progress::is_caught_up))
        };
        let is_confirmed = is_unchecked
            || ((skips_current || current.is_quorum(has_replied))
                && is_majority(target.iter(), is_caught_up)
                && target.difference(&current.voters).all(is_caught_up));
        leading.proposal = (!is_confirmed).then_some((target, round));
        is_confirmed
    }

    /// Returns whether the voters will change without further input, at the latest when all
    /// probations have ended.
    pub(super) fn is_change_ahead(&self, ctx: &Context, now: Instant) -> bool {
        let mut contenders = self.contenders(ctx, now);
        for contender in &mut contenders {
            if contender.rank == Rank::OnProbation {
                contender.rank = Rank::Learner;
            }
        }
        let target = target(&self.config, contenders);
        !self.is_stable() || target.is_some_and(|it| it != self.configuration().voters)
    }

    /// Returns whether fewer than three members vote, and a connected node that may vote has yet to
    /// catch up or to be promoted.
    pub(crate) fn awaits_writers(&self, ctx: &Context, now: Instant) -> bool {
        // A peer that has not sent its hello counts as a writer without a generation.
        let writers = ctx.peers.iter().filter(|(_, peer)| {
            peer.preference != LeadershipPreference::Observer
                && peer.intent.stays()
                && (peer.generation.is_none() || peer.generation == ctx.generation())
        });
        let mut writers = writers.peekable();
        // Liveness: a joint configuration still needs the creator for every quorum.
        let configuration = self.configuration();
        let has_three = !configuration.is_joint() && configuration.voters.len() >= 3;
        if has_three || writers.peek().is_none() {
            return false;
        }
        let have_caught_up = writers.all(|(id, peer)| {
            let progress = peer.incarnation.and_then(|incarnation| {
                let peer = *id;
                self.progress_of(&Member { peer, incarnation })
            });
            progress.is_some_and(|it| self.could_vote(it))
        });
        !have_caught_up || self.is_change_ahead(ctx, now)
    }

    // ---- Ranking the members ----

    /// Returns the voters and the learners that could vote. The leader is first, followed by the
    /// members with the fewest demotions.
    fn contenders(&self, ctx: &Context, now: Instant) -> Vec<Contender> {
        let Some(leading) = self.leader_state() else {
            return Vec::new();
        };
        let configuration = self.log.configuration();
        let contender = |member: &Member, rank| {
            let (zone, is_standby) = match ctx.last_known(member) {
                Some(peer) => (peer.zone, peer.is_standby),
                None if *member == self.me => (ctx.profile.zone, ctx.profile.is_standby),
                None => (None, false),
            };
            Contender {
                member: *member,
                rank,
                is_reachable: self.is_reachable(ctx, now, member),
                zone,
                is_standby,
            }
        };
        let voters = configuration.voters.iter();
        let voters = voters.map(|voter| contender(voter, self.rank_of_voter(ctx, now, voter)));
        let learners = leading.progress.iter().filter_map(|(member, progress)| {
            let is_willing = !configuration.is_voter(member)
                && self.is_willing(ctx, member)
                && self.is_reachable(ctx, now, member)
                && self.could_vote(progress);
            is_willing.then(|| {
                if self.is_on_probation(ctx, now, member) {
                    contender(member, Rank::OnProbation)
                } else {
                    contender(member, Rank::Learner)
                }
            })
        });
        // Liveness: the members to which the leader has given its vote may all want to leave.
        let is_learner = !configuration.is_voter(&self.me) && self.is_willing(ctx, &self.me);
        let own = is_learner.then(|| contender(&self.me, Rank::Learner));
        let mut all: Vec<Contender> = voters.chain(learners).chain(own).collect();
        all.sort_by_key(|it| (it.member != self.me, self.demotions(ctx, &it.member)));
        all
    }

    fn rank_of_voter(&self, ctx: &Context, now: Instant, voter: &Member) -> Rank {
        let intent = self.intent_of(ctx, voter);
        let is_removed = self
            .leader_state()
            .is_some_and(|it| it.removed.contains(voter));
        if intent == Intent::Leaving || is_removed || ctx.departed.contains(voter) {
            return Rank::Leaving;
        }
        // A stopping voter is replaced, unless it is the only voter. Replacing the only voter would
        // make its restart depend on another node's disk.
        let transfers_vote = intent == Intent::Stopping
            && self.log.configuration().voters.len() > 1
            && !mutant!(self.config, VoteNotTransferredAtShutdown);
        let healthy = if transfers_vote {
            Rank::Stopping
        } else {
            Rank::Voter
        };
        self.failure(ctx, now, voter).unwrap_or(healthy)
    }

    /// Returns whether the removal of `voter` is recorded as a demotion. A graceful stop is not a
    /// failure, but a rolled-back voter is trusted again only after a recorded demotion.
    fn counts_as_failure(&self, ctx: &Context, now: Instant, voter: &Member) -> bool {
        self.failure(ctx, now, voter).is_some()
            && (self.intent_of(ctx, voter) != Intent::Stopping || self.is_rolled_back(voter))
    }

    /// Returns the rank of a voter that has failed or is unfit, or `None` if it is healthy.
    fn failure(&self, ctx: &Context, now: Instant, voter: &Member) -> Option<Rank> {
        if self.is_known_observer(ctx, voter) {
            return Some(Rank::Unfit);
        }
        let leading = self.leader_state()?;
        let progress = leading.progress.get(voter)?;
        // This timeout is longer than the one after which a leader without a quorum steps down. A
        // partitioned leader therefore steps down before it can demote a voter.
        let timeout = self.config.heartbeat_interval * self.config.max_missed_heartbeats;
        let timeout = timeout.max(2 * self.reply_timeout());
        // A new leader waits for the timeout first, because it does not know yet how far the logs
        // of the other members match.
        let needs_snapshot = progress.needs_snapshot(self.log.first_retained())
            && now.since(leading.since) > timeout;
        // A newer process with the voter's name may be its successor, or an unrelated node with a
        // duplicate name. It replaces the voter only if the voter is unreachable.
        let is_replaced =
            ctx.successor_of(now, &voter.peer).is_some() && !self.is_reachable(ctx, now, voter);
        if has_successor(ctx, voter) || is_replaced || now.since(progress.last_contact) > timeout {
            Some(Rank::Failed)
        } else if progress.is_suspect {
            // Liveness: the voter counts again only after its demotion, which must therefore happen
            // even if no learner can replace it. The group loses no vote that counts.
            Some(Rank::Leaving)
        } else {
            needs_snapshot.then_some(Rank::Unfit)
        }
    }

    /// Returns whether `member` is responsive and its acknowledgements count towards a quorum.
    pub(super) fn is_reachable(&self, ctx: &Context, now: Instant, member: &Member) -> bool {
        let progress = self.leader_state().and_then(|it| it.progress.get(member));
        let is_recent = |it: &Progress| now.since(it.last_contact) < self.reply_timeout();
        *member == self.me
            || (ctx
                .peer(member)
                .is_some_and(|it| it.liveness != Liveness::Unreachable)
                && progress.is_some_and(|it| is_recent(it) && !it.is_suspect))
    }

    /// Returns whether a learner has enough of the log to vote.
    fn could_vote(&self, progress: &Progress) -> bool {
        // Liveness: a voter that needs a snapshot loses its seat, so two such members would replace
        // each other forever.
        progress.is_caught_up()
            && progress.matched >= self.log.configured_at()
            && !progress.needs_snapshot(self.log.first_retained())
    }

    /// Returns whether `member` is willing to become a voter or the leader. It is not if it is
    /// stopping, is leaving or is an observer.
    pub(super) fn is_willing(&self, ctx: &Context, member: &Member) -> bool {
        self.intent_of(ctx, member).stays() && !self.is_known_observer(ctx, member)
    }

    pub(super) fn intent_of(&self, ctx: &Context, member: &Member) -> Intent {
        if *member == self.me {
            return ctx.profile.intent;
        }
        match ctx.last_known(member).map(|it| it.intent) {
            // A member that was leaving when it disconnected has not deleted its data.
            Some(intent) if intent == Intent::Stopping || ctx.is_connected(member) => intent,
            _ => Intent::Running,
        }
    }

    /// Returns whether `member` has announced that it does not want to vote.
    pub(super) fn is_known_observer(&self, ctx: &Context, member: &Member) -> bool {
        let preference = ctx.peer(member).map(|it| it.preference);
        (*member == self.me && ctx.profile.is_observer())
            || preference == Some(LeadershipPreference::Observer)
    }

    /// Returns the number of demotions of `member` and of earlier nodes with the same name. An
    /// in-memory node gets a new key at each restart, so only its name reveals a crash loop.
    pub(super) fn demotions(&self, ctx: &Context, member: &Member) -> u32 {
        let configuration = self.log.configuration();
        let peers = ctx.names.predecessors(member.peer).chain([member.peer]);
        let counts = peers.map(|peer| configuration.demotions_of(&peer));
        counts.fold(0, u32::saturating_add)
    }

    // ---- Members that start, stop or leave ----

    /// Notifies each starting, stopping or leaving member once the voter changes that it waits for
    /// are complete. Returns whether a starting member still waits for replies from the voters.
    fn notify_members(&mut self, ctx: &mut Context, now: Instant, is_settled: bool) -> bool {
        let others = ctx.members();
        let others = others.map(|(member, peer)| (member, peer.intent));
        let all = others.chain([(self.me, ctx.profile.intent)]);
        let waiting: Vec<_> = all.filter(|(_, it)| *it != Intent::Running).collect();
        let is_stable = self.is_stable() && self.has_committed_in_term();
        let mut awaits_replies = false;
        for (member, intent) in waiting {
            let votes = self.configuration().is_voter(&member);
            let is_done = match intent {
                // Do not notify the member before it has received an append. It would ignore the
                // notification, which is only repeated at the next heartbeat.
                Intent::Starting if votes && self.is_probing(&member) => {
                    awaits_replies = true;
                    false
                }
                Intent::Starting if votes => is_stable,
                Intent::Starting => {
                    let is_delayed = self.awaits_probation(ctx, now, &member)
                        && !mutant!(self.config, ReadyOnProbation);
                    let is_spare = self.is_spare(&member) && is_settled && !is_delayed;
                    awaits_replies |= !is_spare;
                    // If a needed member were ready before it votes, an orchestrator could stop a
                    // voter that the group still needs.
                    is_spare || mutant!(self.config, ReadyBeforeVoting)
                }
                Intent::Stopping if votes => is_settled,
                Intent::Leaving => {
                    is_stable
                        && !votes
                        && self.has_complete_quorum(ctx)
                        && self.has_verified_copy(ctx, now, member)
                }
                _ => is_stable && !votes,
            };
            if !is_done {
                continue;
            }
            if member == self.me {
                // During a leadership transfer, this member waits for the notification from the
                // next leader.
                let is_transferring = self.leader_state().is_some_and(|it| it.transfer.is_some());
                if !is_transferring {
                    self.cleared = Some(intent);
                }
            } else if self
                .leader_state_mut()
                .is_some_and(|it| it.notified.insert((member, intent)))
            {
                if intent == Intent::Leaving && self.may_lack_configuration(ctx, &member) {
                    ctx.send_to(member, Message::Removed(self.log.configured_at()));
                }
                ctx.send_to(member, Message::Cleared(intent));
            }
        }
        awaits_replies
    }

    /// Returns whether the latest configuration may not reach the log of `member` soon.
    fn may_lack_configuration(&self, ctx: &Context, member: &Member) -> bool {
        let progress = self.leader_state().and_then(|it| it.progress.get(member));
        self.is_disk_full(ctx, member)
            || progress.is_some_and(|it| it.state == ProgressState::CatchingUp)
    }

    /// Returns whether `learner` is on probation, and the group may tolerate more failures once the
    /// probation has ended.
    fn awaits_probation(&self, ctx: &Context, now: Instant, learner: &Member) -> bool {
        let has_free_seats =
            self.configuration().voters.len() + 2 <= self.config.max_voters as usize;
        self.is_on_probation(ctx, now, learner)
            && (has_free_seats || self.is_change_ahead(ctx, now))
    }

    /// Returns whether a majority of the voters has all retained events. Otherwise, a member that
    /// leaves could delete a copy from which the voters have yet to repair theirs.
    fn has_complete_quorum(&self, ctx: &Context) -> bool {
        self.configuration().is_quorum(|voter| {
            let progress = self
                .leader_state()
                .and_then(|leading| leading.progress.get(voter));
            match progress {
                Some(progress) => !progress.lacks_events,
                None => *voter == self.me && !ctx.profile.lacks_events,
            }
        })
    }

    /// Returns whether the leader's stored data is known to be intact, if the departure of `leaver`
    /// leaves fewer than three voters. Otherwise, requests a verification.
    ///
    /// Safety: damage is unknown until the data is read, and the member may delete the last copy.
    fn has_verified_copy(&mut self, ctx: &Context, now: Instant, leaver: Member) -> bool {
        // After a recovery, a member without a disk may lead until another one has caught up.
        if ctx.lacks_disk() && ctx.peer(&leaver).is_some_and(|it| it.run.boot > 0) {
            return false;
        }
        let is_exempt = !ctx.disk.is_persistent()
            || self.configuration().voters.len() >= 3
            || mutant!(self.config, LeaveUnverified);
        let is_voter = self.is_voter();
        let Some(leading) = self.leader_state_mut().filter(|_| is_voter && !is_exempt) else {
            return is_exempt;
        };
        leading.verified.retain(|_, until| now < *until);
        let is_verified = leading.verified.contains_key(&leaver);
        if !is_verified {
            leading.unverified.insert(leaver);
        }
        is_verified
    }

    /// Returns the leaving members that wait for a verification of this leader's data, if any.
    pub(crate) fn unverified_leavers(&self) -> Option<&BTreeSet<Member>> {
        Some(&self.leader_state()?.unverified).filter(|leavers| !leavers.is_empty())
    }

    /// Records the end of a verification that began while `leavers` were waiting.
    pub(crate) fn record_verified(&mut self, now: Instant, leavers: BTreeSet<Member>) {
        if let Some(leading) = self.leader_state_mut() {
            for leaver in leavers {
                leading.unverified.remove(&leaver);
                leading.verified.insert(leaver, now + VERIFIED_FOR);
            }
            leading.is_review_due = true;
        }
    }

    /// Returns whether the leader is still probing the log of `member`.
    fn is_probing(&self, member: &Member) -> bool {
        let progress = self.leader_state().and_then(|it| it.progress.get(member));
        progress.is_some_and(|it| matches!(it.state, ProgressState::Probe { .. }))
    }

    /// Returns whether the group does not need the vote of `learner`. The learner must be caught
    /// up, and all voters must have replied since it started. Without those replies, a voter may
    /// have failed unnoticed, and the learner may be its replacement.
    fn is_spare(&mut self, learner: &Member) -> bool {
        let progress = self.leader_state().and_then(|it| it.progress.get(learner));
        let Some(known) = progress.filter(|it| self.could_vote(it)) else {
            return false;
        };
        let known = known.joined_in;
        let me = self.me;
        let configuration = self.configuration().clone();
        let Some(leading) = self.leader_state_mut() else {
            return false;
        };
        let round = known.unwrap_or_else(|| leading.next_round());
        if let Some(progress) = leading.progress.get_mut(learner) {
            progress.joined_in = Some(round);
        }
        let has_replied = |voter| {
            leading
                .progress
                .get(voter)
                .is_some_and(|it| it.round >= round)
        };
        let mut voters = configuration.voters.iter();
        voters.all(|voter| *voter == me || has_replied(voter))
    }

    /// Handles a change of this member's intent.
    pub(crate) fn on_intent_changed(&mut self, intent: Intent) {
        self.cleared = None;
        self.review_soon();
        let is_sole_voter = self.configuration().voters.len() == 1;
        if let Some(leading) = self.leader_state_mut()
            && intent == Intent::Leaving
            && is_sole_voter
        {
            leading.leave_round = leading.next_round();
        }
    }

    /// Returns whether `member` has not replied since this member began both to lead and to leave.
    pub(crate) fn awaits_reply_to_leave(&self, member: &Member) -> bool {
        self.leader_state().is_none_or(|leading| {
            let progress = leading.progress.get(member);
            progress.is_some_and(|it| it.round < leading.leave_round)
        })
    }

    /// Handles the leader's notification that this member may proceed with `intent`.
    pub(crate) fn on_cleared(&mut self, ctx: &Context, from: Member, intent: Intent) {
        if self.leader == Some(from) && intent == ctx.profile.intent {
            self.cleared = Some(intent);
        }
    }

    /// Handles a leader's report that the committed configuration at `index` omits this member.
    pub(crate) fn on_removed(&mut self, index: Index) {
        self.removed_at = self.removed_at.max(Some(index));
    }

    /// Returns whether the latest known configuration is committed and omits this member.
    pub(crate) fn is_removed(&self) -> bool {
        // Safety: a report can arrive after the member has been promoted again. A promotion
        // requires that the member has stored its removal, so a log that lacks the reported
        // configuration rules that out. A later configuration in the log takes precedence.
        let is_current = |index: Index| {
            self.log.configured_at() <= index || mutant!(self.config, StaleRemovalTrusted)
        };
        // Liveness: a member with a full disk may never store its removal.
        let is_reported =
            self.removed_at.is_some_and(is_current) && !mutant!(self.config, LeaverAwaitsOwnLog);
        is_reported || (!self.is_voter() && self.is_stable())
    }

    /// Returns whether this member may proceed with `intent`.
    pub(crate) fn is_cleared(&self, ctx: &Context, intent: Intent) -> bool {
        ctx.profile.intent == intent && self.cleared == Some(intent)
    }

    /// Removes the voter at `peer` on behalf of an operator, unless that voter is healthy.
    pub(crate) fn remove_failed(&mut self, ctx: &Context, now: Instant, peer: PeerId) {
        let voters = self.configuration().clone();
        if let Some(leading) = self.leader_state_mut() {
            let named = voters.voters.iter().filter(|voter| voter.peer == peer);
            leading.removed.extend(named);
            leading.is_review_due = true;
        }
        self.cancel_stale_removals(ctx, now);
    }

    /// Cancels the removal of voters that are healthy again, or no longer vote.
    fn cancel_stale_removals(&mut self, ctx: &Context, now: Instant) {
        let take = |leading: &mut LeaderState| std::mem::take(&mut leading.removed);
        let mut removed = self.leader_state_mut().map(take).unwrap_or_default();
        removed
            .retain(|it| self.configuration().is_voter(it) && self.failure(ctx, now, it).is_some());
        if let Some(leading) = self.leader_state_mut() {
            leading.removed = removed;
        }
    }

    /// Handles the last message of a member that has left permanently.
    pub(crate) fn on_leave(&mut self, ctx: &mut Context, now: Instant, from: Member) {
        self.on_resigned(ctx, now, from);
        self.review_soon();
        let configuration = self.configuration().clone();
        if configuration.is_voter(&from) {
            ctx.record_departed(from, &configuration.voters);
        } else if let Some(leading) = self.leader_state_mut() {
            // No commit waits for the learner any longer.
            leading.progress.remove(&from);
        }
    }
}

#[cfg(all(test, feature = "testing"))]
mod tests {
    use smalti_base::Mutant;

    use super::*;
    use crate::entries::{Configuration, Entry};
    use crate::ids::Term;
    use crate::raft::test_samples as samples;

    fn assert_a_later_promotion_takes_precedence(mutant: Option<Mutant>) {
        let (mut ctx, mut raft) = samples::member(&[]);
        raft.config.mutant = mutant;
        let mut promoted = Configuration::clone(raft.configuration());
        promoted.voters.insert(raft.me);
        let configuration = |index| Entry {
            term: Term(2),
            index: Index(index),
            payload: Payload::Configuration(promoted.clone()),
        };
        raft.append_entries(&mut ctx, vec![configuration(2)]);
        assert!(!raft.is_removed());
        raft.on_removed(Index(3));
        assert!(raft.is_removed());
        raft.append_entries(&mut ctx, vec![configuration(3), configuration(4)]);
        assert!(!raft.is_removed(), "a voter trusts a stale removal");
    }

    #[test]
    fn a_reported_removal_counts_until_the_log_has_a_later_configuration() {
        assert_a_later_promotion_takes_precedence(None);
    }

    #[test]
    #[should_panic(expected = "stale removal")]
    fn trusting_a_stale_removal_is_detected() {
        assert_a_later_promotion_takes_precedence(Some(Mutant::StaleRemovalTrusted));
    }
}
