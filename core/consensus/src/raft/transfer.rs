//! Leadership preferences and leadership transfer (Ongaro 2014, section 3.10).

use std::cmp::Reverse;

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::leader::LeadershipTransfer;
use super::state::{Raft, RoleState};
use crate::config::LeadershipPreference;
use crate::context::Context;
use crate::driver::TransferError;
use crate::ids::Member;
use crate::limits::DiskLevel;
use crate::messages::{Intent, Message};

/// The number of election timeouts between a failed transfer and the next one.
const TRANSFER_PAUSE: u32 = 2;

/// A voter that the leader can reach, and that accepts the leadership.
struct Successor {
    member: Member,
    is_standby: bool,
    reluctance: (u8, u32),
    /// The end of the voter's log, or `None` if the voter is lagging.
    matched: Option<u64>,
}

/// Returns the most preferred successor with the longest log, unless it is lagging.
fn best(successors: impl Iterator<Item = Successor>) -> Option<Member> {
    let preference = |it: &Successor| Reverse((it.is_standby, it.reluctance));
    let best = successors.max_by_key(|it| (preference(it), it.matched, it.member))?;
    best.matched.and(Some(best.member))
}

fn is_standby(ctx: &Context, member: &Member) -> bool {
    ctx.peer(member).is_some_and(|peer| peer.is_standby)
}

impl Raft {
    /// Handles a change of this member's preference.
    pub(crate) fn on_preference_changed(&mut self, ctx: &mut Context, now: Instant) {
        self.review_soon();
        if self.leader.is_none() {
            // A member that is no longer reluctant must not wait for its long timeout. The timer is
            // never extended, because frequent changes could then prevent an election.
            let before = self.election_at;
            self.reset_election_timer(ctx, now);
            self.election_at = self.election_at.min(before);
        }
    }

    /// Starts a transfer because this leader is stopping or must not lead. It cannot wait for a
    /// lagging voter, so it selects among those that are caught up.
    pub(crate) fn step_down(&mut self, ctx: &mut Context, now: Instant) {
        let caught_up = self.successors(ctx, now).filter(|it| it.matched.is_some());
        if let Some(target) = best(caught_up).filter(|_| self.may_transfer(now)) {
            self.start_transfer(ctx, now, target);
        }
    }

    /// Starts a transfer if this leader's disk is full and another voter has space.
    pub(super) fn leave_full_disk(&mut self, ctx: &mut Context, now: Instant) {
        if self.is_disk_full(ctx, &self.me) && self.may_transfer(now) {
            let successors = self.successors(ctx, now);
            let with_space = successors.filter(|it| !self.is_disk_full(ctx, &it.member));
            if let Some(target) = best(with_space.filter(|it| it.matched.is_some())) {
                self.start_transfer(ctx, now, target);
            }
        }
    }

    /// Starts a transfer if this leader is on standby and another voter is not. Applications run
    /// their own logic on the leader, and only an active leader fires timers and seals generations.
    ///
    /// Returns whether such a voter exists, in which case the leader must check again.
    pub(super) fn leave_standby(&mut self, ctx: &mut Context, now: Instant) -> bool {
        if !ctx.profile.is_standby {
            return false;
        }
        let used: Vec<_> = self
            .successors(ctx, now)
            .filter(|it| !it.is_standby)
            .collect();
        let has_successor = !used.is_empty();
        // A starved voter would step down again.
        let is_fast = |it: &Successor| self.progress_of(&it.member).is_some_and(|it| it.is_fast);
        let caught_up = used
            .into_iter()
            .filter(|it| it.matched.is_some() && is_fast(it));
        if let Some(target) = best(caught_up).filter(|_| self.may_transfer(now)) {
            self.start_transfer(ctx, now, target);
        }
        has_successor
    }

    /// Returns whether `member` is known to use the reserve of its disk.
    pub(crate) fn is_disk_full(&self, ctx: &Context, member: &Member) -> bool {
        self.disk_level(ctx, member) != DiskLevel::Normal
    }

    fn disk_level(&self, ctx: &Context, member: &Member) -> DiskLevel {
        match ctx.peer(member) {
            Some(peer) => peer.disk,
            None if *member == self.me => ctx.limits.disk.level,
            None => DiskLevel::Normal,
        }
    }

    /// Returns whether no command can be committed without a voter whose disk has reached `level`.
    pub(crate) fn depends_on_full_disk(&self, ctx: &Context, level: DiskLevel) -> bool {
        let configuration = self.configuration();
        let is_full = |voter: &Member| self.disk_level(ctx, voter) >= level;
        let is_present = |voter: &Member| *voter == self.me || ctx.is_connected(voter);
        configuration.voters.iter().any(is_full)
            && !configuration.is_quorum(|voter| is_present(voter) && !is_full(voter))
    }

    /// Starts a transfer to `target`, or to the most preferred voter.
    pub(crate) fn transfer(
        &mut self,
        ctx: &mut Context,
        now: Instant,
        target: Option<PeerId>,
    ) -> Result<(), TransferError> {
        self.leader_state().ok_or(TransferError::NotLeader)?;
        if !self.may_transfer(now) {
            return Err(TransferError::Busy);
        }
        self.update_caught_up(ctx, now);
        let successors = self.successors(ctx, now);
        let target = match target {
            None => {
                // A reluctant leader only transfers to a more preferred voter. Otherwise, a group
                // whose nodes are all unhealthy would pass the leadership around forever.
                let is_normal = ctx.profile.preference == LeadershipPreference::Normal;
                let own = ctx.profile.preference.reluctance();
                let better = successors.filter(|it| is_normal || it.reluctance < own);
                best(better).ok_or(TransferError::NoCandidate)?
            }
            Some(peer) if self.configuration().new_voters().any(|it| it.peer == peer) => {
                let named = successors.filter(|it| it.member.peer == peer);
                best(named).ok_or(TransferError::Unavailable(peer))?
            }
            Some(peer) => return Err(TransferError::NotAVoter(peer)),
        };
        self.start_transfer(ctx, now, target);
        Ok(())
    }

    fn may_transfer(&self, now: Instant) -> bool {
        let leading = self.leader_state();
        leading.is_some_and(|it| it.transfer.is_none() && now >= it.no_transfer_before)
    }

    /// Returns whether the leader can reach `voter`, and the voter accepts the leadership.
    fn may_succeed(&self, ctx: &Context, now: Instant, voter: &Member) -> bool {
        // A leader that has a full disk or is on standby would return the leadership.
        let would_return = (self.is_disk_full(ctx, voter) && !self.is_disk_full(ctx, &self.me))
            || (is_standby(ctx, voter) && !ctx.profile.is_standby && self.is_voter());
        self.is_reachable(ctx, now, voter)
            && (self.is_willing(ctx, voter) || self.must_lead(ctx, voter))
            && (!would_return || !self.is_willing(ctx, &self.me))
    }

    /// Returns whether `voter` is the only voter and is leaving.
    ///
    /// Liveness: the last voter cannot be removed, and only a leader may end or keep the group.
    fn must_lead(&self, ctx: &Context, voter: &Member) -> bool {
        self.is_stable()
            && self.configuration().voters.len() == 1
            && self.intent_of(ctx, voter) == Intent::Leaving
            && !self.is_known_observer(ctx, voter)
    }

    fn successors(&self, ctx: &Context, now: Instant) -> impl Iterator<Item = Successor> {
        self.configuration().new_voters().filter_map(move |voter| {
            let progress = self.leader_state()?.progress.get(voter)?;
            // If only the logs were compared, two unhealthy voters could transfer the leadership to
            // each other forever while a healthy one never leads.
            let preference = if mutant!(self.config, TransferIgnoresPreference) {
                LeadershipPreference::Normal
            } else {
                ctx.peer(voter)?.preference
            };
            self.may_succeed(ctx, now, voter).then(|| Successor {
                member: *voter,
                is_standby: is_standby(ctx, voter),
                reluctance: preference.reluctance(),
                matched: progress.is_caught_up().then_some(progress.matched.0),
            })
        })
    }

    fn start_transfer(&mut self, ctx: &mut Context, now: Instant, target: Member) {
        let until = now + self.config.election_timeout;
        if let Some(leading) = self.leader_state_mut() {
            leading.transfer = Some(LeadershipTransfer {
                target,
                until,
                is_timeout_now_sent: false,
            });
            self.advance_transfer(ctx, now);
        }
    }

    /// Sends `TimeoutNow` once the target has the whole log, or aborts the transfer at its
    /// deadline.
    pub(crate) fn advance_transfer(&mut self, ctx: &mut Context, now: Instant) {
        let last = self.log.last().index;
        let timeout = self.config.election_timeout;
        let term = self.term;
        let RoleState::Leader(leading) = &mut self.state else {
            return;
        };
        let Some(transfer) = &mut leading.transfer else {
            return;
        };
        if now >= transfer.until {
            leading.transfer = None;
            // Pending commands must be able to commit before the next transfer.
            leading.no_transfer_before = now + TRANSFER_PAUSE * timeout;
            return;
        }
        let target = transfer.target;
        // A target with a shorter log could depose this leader, and then lose the election.
        let progress = leading.progress.get(&target);
        let has_all = progress.is_some_and(|it| it.matched == last)
            || mutant!(self.config, TransferBeforeCaughtUp);
        if has_all && !transfer.is_timeout_now_sent {
            transfer.is_timeout_now_sent = true;
            let probations = self.probations(ctx, now);
            ctx.send_to(target, Message::TimeoutNow { term, probations });
        }
    }

    pub(crate) fn leads_without_transfer(&self) -> bool {
        self.leader_state().is_some_and(|it| it.transfer.is_none())
    }

    /// Returns whether this member leads and may append entries.
    ///
    /// The log must not grow during a transfer, because the target needs all of it. Entries after
    /// the end of a generation would have no effect.
    pub(crate) fn accepts_commands(&self) -> bool {
        self.leads_without_transfer() && !self.has_ended
    }
}
