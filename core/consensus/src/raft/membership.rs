//! The voters: promotion, demotion, and leaving.
//!
//! A change alters one voter (from one voter to three, two at once), is in force when it is appended, and
//! is proposed only when the one before and an entry of the leader's own term have committed (Ongaro 2014,
//! section 4.1, and its correction of July 2015).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::context::Context;
use super::leading::Leading;
use super::state::{Raft, State};
use crate::{Configuration, LeadershipPreference, Member, Message, Payload, StorageClass};

/// A member that was demoted often waits no longer than this for its next promotion.
const PROBATION_MAX: Duration = Duration::from_secs(300);
/// A member keeps up while it lacks no more entries than this.
const LAG_MAX: u64 = 256;

/// A change of voters that is called for.
#[derive(Debug, PartialEq, Eq)]
enum Change {
    Add(Vec<Member>),
    /// The first leaves for good, and is removed once the second votes.
    Replace {
        gone: Member,
        by: Member,
    },
    /// It was silent for long: it waits longer before it votes again.
    Demote(Member),
    /// It leaves for good.
    Release(Member),
}

/// The node of a voter in another incarnation, where that is the present one. It knows nothing of what the voter has stored.
fn successor(ctx: &Context, voter: &Member) -> Option<Member> {
    let incarnation = ctx.peers.get(&voter.peer)?.incarnation?;
    let present = Member {
        incarnation,
        ..*voter
    };
    (present != *voter).then_some(present)
}

impl Raft {
    /// The leader's regular look at its members: does a majority still hear it, who keeps up, who is to
    /// vote.
    pub(crate) fn look_at_members(&mut self, ctx: &mut Context, now: Instant) {
        if !matches!(self.state, State::Leader(_)) {
            return;
        }
        if !self.hears_majority(now) {
            // Somebody else may lead by now: calls here would only wait (Ongaro 2014, section 6.2).
            let term = self.term;
            self.resign(ctx);
            self.follow(ctx, now, term, None);
            return;
        }
        if self.is_disk_stuck(ctx, now) {
            // The others could do without us, but it is this leader that takes no more commands. Without the disk
            // it is not elected again.
            let term = self.term;
            self.follow(ctx, now, term, None);
            return;
        }
        self.note_who_keeps_up(ctx, now);
        if self.is_observer() || !self.is_voter() {
            // It leads because nobody else could be elected.
            self.leave_as_leader();
            self.transfer(ctx, now);
        }
        self.go_on_with_transfer(ctx, now);
        self.go_on_changing(ctx, now);
    }

    /// Proposes the change of voters that is called for, if any is.
    fn go_on_changing(&mut self, ctx: &mut Context, now: Instant) {
        self.keep_those_that_are_back(ctx, now);
        if let Some(change) = self.change_called_for(ctx, now, true) {
            self.propose(ctx, change);
        }
    }

    /// Whether nothing of what waits for the disk has become durable for two election timeouts.
    fn is_disk_stuck(&mut self, ctx: &mut Context, now: Instant) -> bool {
        let (durable, last) = (ctx.disk.durable_last(), self.log.last().index);
        let State::Leader(leading) = &mut self.state else {
            return false;
        };
        if leading.durable.0 != durable || durable == last {
            leading.durable = (durable, now);
        }
        now.since(leading.durable.1) > 2 * self.config.election_timeout
    }

    fn hears_majority(&self, now: Instant) -> bool {
        self.majority_missed_at().is_none_or(|at| now < at)
    }

    /// When a leader that hears nobody from now on has missed a majority for an election timeout. `None`: it needs nobody.
    pub(super) fn majority_missed_at(&self) -> Option<Instant> {
        let leading = self.leading()?;
        let configuration = self.configuration();
        let others = configuration.voters.iter().filter(|it| **it != self.me);
        let heard_at = |voter| {
            let progress = leading.progress.get(voter);
            progress.map_or(leading.since, |progress| progress.heard_at)
        };
        let mut heard_at: Vec<_> = others.map(heard_at).collect();
        heard_at.sort_unstable();
        let needed = configuration.majority() - usize::from(self.is_voter());
        let last_needed = heard_at.iter().rev().nth(needed.checked_sub(1)?)?;
        Some(*last_needed + self.config.election_timeout)
    }

    pub(super) fn note_who_keeps_up(&mut self, ctx: &mut Context, now: Instant) {
        let last = self.log.last().index;
        let timeout = self.config.election_timeout;
        let is_settled = self.log.configured_at() <= self.commit;
        let voters = self.configuration().clone();
        let State::Leader(leading) = &mut self.state else {
            return;
        };
        let peers = &ctx.peers;
        let ours = self.generation;
        leading.leavers.retain(|member| voters.is_voter(member));
        leading.progress.retain(|member, _| {
            let peer = peers.get(&member.peer);
            let is_here = peer.is_some_and(|peer| {
                peer.incarnation == Some(member.incarnation) && peer.generation == ours
            });
            is_here || voters.is_voter(member)
        });
        for (member, progress) in &mut leading.progress {
            // Once the others have committed that it votes no longer, nothing rests on what it had
            // acknowledged.
            progress.is_suspect &= voters.is_voter(member) || !is_settled;
            let peer = peers.get(&member.peer);
            let is_bonded = peer.is_some_and(|peer| peer.incarnation == Some(member.incarnation));
            let keeps_up = is_bonded
                && progress.matched.0 + LAG_MAX >= last.0
                && progress.matched.0 > 0
                && now.since(progress.heard_at) < timeout;
            if !keeps_up {
                progress.kept_up_since = None;
            } else if progress.kept_up_since.is_none() {
                progress.kept_up_since = Some(now);
            }
        }
    }

    /// Whether a change may be proposed at all.
    fn may_change(&self) -> bool {
        let own_term = self.has_committed_in_term()
            || mutant!(self.config, ConfigurationBeforeOwnTermCommitted);
        let previous = self.log.configured_at() <= self.commit
            || mutant!(self.config, TwoConfigurationsAtOnce);
        let State::Leader(leading) = &self.state else {
            return false;
        };
        // Nobody is to vote where all are about to go elsewhere.
        if self.has_ended {
            return false;
        }
        // Without the first, two leaders that each changed the voters by one could both find a majority
        // (schedule H6); without the second, one leader alone could make two sets that share nobody.
        own_term && previous && leading.transfer.is_none()
    }

    /// Whether the voters are to change as soon as that may be, or learners have proved themselves.
    pub(super) fn is_change_ahead(&self, ctx: &Context, now: Instant) -> bool {
        !self.may_change() || self.change_called_for(ctx, now, false).is_some()
    }

    /// The change that it is time for; `are_tried`: learners vote only once they have kept up for long enough.
    fn change_called_for(&self, ctx: &Context, now: Instant, are_tried: bool) -> Option<Change> {
        if !self.may_change() {
            return None;
        }
        let silent = self.silent_voters(ctx, now);
        self.change_of_voters(ctx, now, &silent, are_tried)
    }

    /// The change that would be for the best, whether or not it is time for it.
    fn change_of_voters(
        &self,
        ctx: &Context,
        now: Instant,
        silent: &[Member],
        are_tried: bool,
    ) -> Option<Change> {
        let State::Leader(leading) = &self.state else {
            return None;
        };
        let configuration = self.configuration();
        let voters = &configuration.voters;
        let count = voters.len();
        let max = self.config.max_voters as usize;

        if let Some(change) = self.change_for_leavers(ctx, now, silent) {
            return Some(change);
        }

        // A voter that has lost its state never votes again, so without it no majority is larger, not even where three become two. Were it kept until
        // another one has taken its place, a majority of the four would need all others, and a node that crashes again would stop the group.
        let mut lost = silent.iter().filter(|voter| self.is_lost(ctx, voter));
        if count >= 3
            && let Some(gone) = lost.next()
        {
            let mut remaining = voters.iter().filter(|voter| *voter != gone);
            // An observer of two would be let go next, and one alone be left.
            let observes = |voter| self.is_said_to_observe(ctx, voter);
            if self.most_keep_up(now, remaining.clone().copied()) && !remaining.any(observes) {
                return Some(Change::Demote(*gone));
            }
        }

        // The majority of an even set is no smaller than that of the odd set above it: one that is silent
        // is of no use there. Of five, two that are silent go together, one after the other. Three stay
        // three: a majority of two is two again (schedule H15).
        let may_remove = (count >= 4 && count.is_multiple_of(2) && !silent.is_empty())
            || (count >= 5 && silent.len() >= 2)
            || (count == 3 && !silent.is_empty() && mutant!(self.config, ThreeDemotedToTwo));
        if may_remove && let Some(gone) = silent.first() {
            let remaining = voters.iter().filter(|voter| *voter != gone);
            if self.most_keep_up(now, remaining.copied()) {
                return Some(Change::Demote(*gone));
            }
        }

        // One that was silent has been replaced, and come back before it was removed.
        if count > max {
            let others = voters.iter().filter(|voter| **voter != self.me);
            let last = others.max_by_key(|voter| {
                let demotions = configuration.demotions.get(&voter.peer).copied();
                let matched = leading.progress.get(voter).map(|it| it.matched);
                (demotions, Reverse(matched))
            })?;
            let remaining = voters.iter().filter(|voter| *voter != last);
            let may = self.most_keep_up(now, remaining.copied());
            return may.then_some(Change::Demote(*last));
        }

        let ready = self.ready_learners(ctx, now, are_tried);
        let wanted = match count {
            // One visitor that leaves again would stop a group of one for good (schedule H15b).
            1 => 2,
            // Completes an even set.
            _ if count.is_multiple_of(2) => 1,
            // Replaces a silent voter, which then leaves an even set.
            _ if !silent.is_empty() => 1,
            _ => 2,
        };
        let room = match count {
            // Only the sole voter itself can have that on its disk before the others hear of it.
            1 => max >= 3 && self.is_voter(),
            _ if count.is_multiple_of(2) => count < max,
            _ if !silent.is_empty() => true,
            _ => count + 2 <= max,
        };
        if !room || ready.len() < wanted {
            return None;
        }
        let added = if count == 1 { 2 } else { 1 };
        Some(Change::Add(ready.into_iter().take(added).collect()))
    }

    /// What lets voters go that leave for good. A learner that has caught up first takes the place of each: else a group whose
    /// members are restarted one after the other would shrink until it ends.
    fn change_for_leavers(&self, ctx: &Context, now: Instant, silent: &[Member]) -> Option<Change> {
        let leading = self.leading()?;
        let voters = &self.configuration().voters;
        let leaves =
            |voter: &&Member| leading.leavers.contains(voter) || ctx.departed.contains(voter);
        // An observer votes only where nobody else can take its place. Of an even number of voters one is of no use.
        let is_of_no_use =
            |voter: &&Member| voters.len().is_multiple_of(2) && self.is_said_to_observe(ctx, voter);
        let leavers = voters
            .iter()
            .filter(|voter| leaves(voter) || is_of_no_use(voter));
        let leavers: Vec<Member> = leavers.copied().collect();
        if leavers.is_empty() {
            return None;
        }
        // At most one votes above the number of voters, until the next one has gone.
        let has_room = voters.len() <= self.config.max_voters as usize;
        let mut unreplaced = leavers
            .iter()
            .filter(|gone| leaves(gone) && !leading.replaced.contains(gone));
        if has_room
            && let Some(gone) = unreplaced.next()
            && let Some(by) = self.ready_learners(ctx, now, false).first()
            && !mutant!(self.config, LeaversNotReplaced)
        {
            return Some(Change::Replace {
                gone: *gone,
                by: *by,
            });
        }
        // The leader hands over, and is let go by the next one.
        let leaver = leavers.iter().find(|leaver| **leaver != self.me);
        let keep_up = |gone: &Member| {
            let remaining = voters.iter().filter(|voter| *voter != gone);
            voters.len() > 1 && self.most_keep_up(now, remaining.copied())
        };
        if let Some(leaver) = leaver.filter(|leaver| keep_up(leaver)) {
            return Some(Change::Release(*leaver));
        }
        // Those that stay could not go on beside a silent voter: it goes first, while there is a majority without it.
        let gone = silent
            .iter()
            .find(|gone| !leavers.contains(gone) && keep_up(gone));
        gone.map(|gone| Change::Demote(*gone))
    }

    /// Whether a member has said of itself that it only observes, and so never leads.
    pub(super) fn is_said_to_observe(&self, ctx: &Context, member: &Member) -> bool {
        ctx.peers.get(&member.peer).is_some_and(|peer| {
            peer.incarnation == Some(member.incarnation)
                && peer.preference == LeadershipPreference::Observer
        })
    }

    /// Whether a voter can never come back with what it had. What is on a disk may: another one was mounted for a while, or it was restored.
    ///
    /// News of an incarnation may be old. But a member that has acknowledged the latest change of voters began after any that votes by it.
    fn is_lost(&self, ctx: &Context, voter: &Member) -> bool {
        let has_followed = |present| {
            let progress = self.leading().and_then(|it| it.progress.get(&present));
            progress.is_some_and(|it| it.matched >= self.log.configured_at())
        };
        self.config.storage == StorageClass::Volatile
            && successor(ctx, voter).is_some_and(has_followed)
    }

    /// Voters that are not heard, or not able to follow, for so long that others may take their place; and those
    /// that never lead.
    fn silent_voters(&self, ctx: &Context, now: Instant) -> Vec<Member> {
        let State::Leader(leading) = &self.state else {
            return Vec::new();
        };
        // Never shorter than twice the time within which those that stay must have been heard. They were then
        // heard an election timeout after the silent one: it was silent when they were not, and is not
        // merely the first that a leader misses that no longer hears anybody.
        let patience = self.config.heartbeat_interval * self.config.max_missed_heartbeats;
        let patience = patience.max(2 * self.config.election_timeout);
        let kept_from = self.log.kept_from();
        let is_silent = |voter: &&Member| {
            let Some(progress) = leading.progress.get(voter) else {
                return **voter != self.me;
            };
            // One that lacks what is no longer in the log has to fetch a snapshot first; all lack it at
            // first while a leader is new.
            let is_behind =
                progress.matched.next() < kept_from && now.since(leading.since) > patience;
            successor(ctx, voter).is_some()
                || is_behind
                || progress.is_suspect
                || self.is_said_to_observe(ctx, voter)
                || now.since(progress.heard_at) > patience
        };
        let voters = self.configuration().voters.iter();
        voters
            .filter(|voter| **voter != self.me)
            .filter(is_silent)
            .copied()
            .collect()
    }

    /// Whether a majority of `members` could commit what comes next at once.
    fn most_keep_up(&self, now: Instant, members: impl Iterator<Item = Member>) -> bool {
        let State::Leader(leading) = &self.state else {
            return false;
        };
        let (mut all, mut up) = (0, 0);
        for member in members {
            all += 1;
            let keeps_up = member == self.me
                || leading.progress.get(&member).is_some_and(|progress| {
                    progress.kept_up_since.is_some()
                        && !progress.is_suspect
                        && now.since(progress.heard_at) < self.config.election_timeout
                });
            up += usize::from(keeps_up);
        }
        up > all / 2
    }

    /// Whether the others could commit at once if this member did not vote.
    pub(crate) fn others_keep_up(&self, now: Instant) -> bool {
        let others = self.configuration().voters.iter();
        self.most_keep_up(now, others.filter(|voter| **voter != self.me).copied())
    }

    /// Learners that keep up, those that have for longest first; only those that have for long enough where they are `tried`.
    fn ready_learners(&self, ctx: &Context, now: Instant, are_tried: bool) -> Vec<Member> {
        let State::Leader(leading) = &self.state else {
            return Vec::new();
        };
        let configuration = self.configuration();
        let mut ready = BTreeMap::new();
        for (member, progress) in &leading.progress {
            let Some(peer) = ctx.peers.get(&member.peer) else {
                continue;
            };
            let is_here = peer.incarnation == Some(member.incarnation);
            let may_vote = peer.preference != LeadershipPreference::Observer;
            let probation = if are_tried {
                self.probation(configuration, member)
            } else {
                Duration::ZERO
            };
            if !configuration.is_voter(member)
                && is_here
                && may_vote
                && !progress.is_suspect
                && progress.matched >= self.log.configured_at()
                && let Some(since) = progress.kept_up_since
                && now.since(since) >= probation
            {
                ready.insert((since, *member), *member);
            }
        }
        ready.into_values().collect()
    }

    /// How long a member must keep up before it votes: longer each time it was demoted, so that one that
    /// comes and goes does not change the voters for ever (schedule H16). Not where it completes an even set, whose majority does not grow by it.
    fn probation(&self, configuration: &Configuration, member: &Member) -> Duration {
        if mutant!(self.config, ConfigurationBeforeOwnTermCommitted) {
            // With the wait, an entry of the leader's term has always been committed before.
            return Duration::ZERO;
        }
        let demotions = configuration.demotions.get(&member.peer).copied();
        if demotions.is_none() {
            return Duration::ZERO;
        }
        let counts = !configuration.voters.len().is_multiple_of(2);
        let doublings = 1u32 << demotions.filter(|_| counts).unwrap_or(0).min(16);
        let probation = self.config.election_timeout.saturating_mul(2 * doublings);
        probation.min(PROBATION_MAX.max(2 * self.config.election_timeout))
    }

    fn propose(&mut self, ctx: &mut Context, change: Change) {
        let mut configuration = Configuration::clone(self.configuration());
        let was_alone = configuration.voters.len() == 1;
        let adds = matches!(change, Change::Add(_) | Change::Replace { .. });
        match change {
            Change::Add(members) => configuration.voters.extend(members),
            Change::Replace { gone, by } => {
                configuration.voters.insert(by);
                if let Some(leading) = self.leading_mut() {
                    leading.replaced.insert(gone);
                }
            }
            Change::Demote(member) => {
                configuration.voters.remove(&member);
                configuration.note_demotion(member.peer);
            }
            Change::Release(member) => {
                configuration.voters.remove(&member);
            }
        }
        self.append_own(ctx, Payload::Configuration(configuration));
        // From one to three is the one change after which the old majority and the new one may have nobody
        // in common: the sole voter, started again without the entry, would lead alone beside the two
        // others. So nobody hears of it, and nothing is committed by it, before the sole voter has it on disk.
        if was_alone && adds && !mutant!(self.config, ThreeFromOneUnpersisted) {
            self.silent_until = ctx.disk.latest();
        }
    }

    // ---- Leaving ----

    /// A member wants to vote no longer.
    pub(crate) fn on_leave(&mut self, ctx: &mut Context, from: Member) {
        let is_voter = self.configuration().is_voter(&from);
        let State::Leader(leading) = &mut self.state else {
            return;
        };
        if is_voter {
            leading.leavers.insert(from);
            leading.taken_for_gone.remove(&from);
            return;
        }
        // It says the same of itself, but that may come later.
        if let Some(peer) = ctx.peers.get_mut(&from.peer) {
            peer.preference = LeadershipPreference::Observer;
        }
        self.send_to(ctx, from, Message::Released);
    }

    /// An operator says that the voter at `peer` is gone for good. One that is heard stays: it would only be made a voter again.
    pub(crate) fn remove_silent(&mut self, ctx: &Context, now: Instant, peer: PeerId) {
        let silent = self.silent_voters(ctx, now);
        if let Some(leading) = self.leading_mut() {
            let gone = silent.into_iter().filter(|voter| voter.peer == peer);
            leading
                .taken_for_gone
                .extend(gone.filter(|voter| leading.leavers.insert(*voter)));
        }
    }

    /// A voter that was taken for gone, and is heard again before it could be removed, stays as well. Else another voter might be demoted
    /// to make way for its removal, and one of three be left.
    fn keep_those_that_are_back(&mut self, ctx: &Context, now: Instant) {
        if self
            .leading()
            .is_none_or(|leading| leading.taken_for_gone.is_empty())
        {
            return;
        }
        let silent = self.silent_voters(ctx, now);
        if let Some(leading) = self.leading_mut() {
            leading.taken_for_gone.retain(|voter| {
                let is_gone = silent.contains(voter);
                if !is_gone {
                    leading.leavers.remove(voter);
                    leading.replaced.remove(voter);
                }
                is_gone
            });
        }
    }

    /// A member is gone for good.
    pub(crate) fn on_farewell(&mut self, ctx: &mut Context, now: Instant, from: Member) {
        self.on_resigned(ctx, now, from);
        let configuration = self.configuration().clone();
        if configuration.is_voter(&from) {
            ctx.note_departed(from, &configuration.voters);
        } else if let Some(leading) = self.leading_mut() {
            // Nothing that follows waits for it.
            leading.progress.remove(&from);
        }
    }

    /// This member leads, and wants to vote no longer: another one is to take its place.
    pub(crate) fn leave_as_leader(&mut self) {
        let me = self.me;
        if let Some(leading) = self.leading_mut() {
            leading.leavers.insert(me);
        }
    }

    /// Removes members that have asked for it, as soon as that may be: a member that leaves waits for it, and not for long.
    pub(crate) fn let_leavers_go(&mut self, ctx: &mut Context, now: Instant) {
        let has_departed = self
            .configuration()
            .voters
            .iter()
            .any(|it| ctx.departed.contains(it));
        let has_leavers = |leading: &Leading| !leading.leavers.is_empty() || has_departed;
        if !matches!(&self.state, State::Leader(leading) if has_leavers(leading)) {
            return;
        }
        self.note_who_keeps_up(ctx, now);
        self.go_on_changing(ctx, now);
    }
}
