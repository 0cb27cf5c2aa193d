//! Automatic leader placement.
//!
//! The *distance* of a voter is the round-trip time in which it reaches a majority. Each voter
//! measures its distance whenever it receives a *survey*, which lists the node's round-trip times
//! to its peers. The voter announces the distance in its hello, but only after a large and lasting
//! change, so a stable network causes no traffic. The leader selects a target by three criteria, in
//! this order:
//!
//! 1. Only the voters with the best preference are considered.
//! 2. If the leader's distance is much greater than the lowest distance among those voters, the
//!    leadership moves to a *near* voter, whose distance is close to the lowest.
//! 3. If the leader's node leads too many groups, the group moves to the near voter that ranks
//!    highest by rendezvous hashing (Thaler and Ravishankar 1998).
//!
//! The moves eventually stop, because all voters compare the same announced distances. Every new
//! leader is near, so rule 2 does not replace it, and each move under rule 3 leads to a higher
//! rank.

use std::collections::VecDeque;

use smalti_base::id::{Digest, GroupId};
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::context::{Context, Liveness};
use super::progress::Progress;
use super::state::Raft;
use crate::{Event, Intent, Member, MoveReason, Survey};

/// The number of consecutive surveys that must show a new distance before it is announced.
const DISTANCE_SURVEYS: usize = 3;
/// The number of consecutive surveys that must select the same move before the leadership is
/// transferred. It exceeds [`DISTANCE_SURVEYS`], so that a new voter has announced its real
/// distance by then. Until its first announcement, its distance counts as zero.
const TARGET_SURVEYS: u32 = 6;
/// The part of the [`margin`] that does not depend on the distance. It exceeds the round-trip times
/// within a data centre.
const MARGIN_MIN: Duration = Duration::from_millis(20);

/// Returns the amount by which a leader's distance must exceed `distance` to justify a move.
fn margin(distance: Duration) -> Duration {
    distance / 2 + MARGIN_MIN
}

/// Returns whether `distance` exceeds `other` by more than half the margin.
fn is_further(distance: Duration, other: Duration) -> bool {
    distance.saturating_sub(other) > margin(other) / 2
}

/// The placement state of a member.
#[derive(Debug, Default)]
pub(super) struct Placement {
    /// The announced distance.
    distance: Duration,
    /// The latest measurements of the distance.
    samples: VecDeque<Duration>,
    /// The move that the latest surveys have selected, and the number of those surveys.
    streak: Option<((Member, MoveReason), u32)>,
    /// Whether the application depends on this member as the leader. The flag is cleared when
    /// another member leads.
    pub(super) is_pinned: bool,
}

impl Placement {
    /// Records a measurement, and returns whether the announced distance has changed.
    fn measure(&mut self, sample: Duration) -> bool {
        if self.samples.len() == DISTANCE_SURVEYS {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
        let (samples, announced) = (self.samples.iter(), self.distance);
        let has_changed = samples.len() == DISTANCE_SURVEYS
            && (samples.clone().all(|it| is_further(*it, announced))
                || samples.clone().all(|it| is_further(announced, *it)));
        if has_changed {
            // Queueing only adds to a round-trip time, so the lowest sample is the most accurate.
            self.distance = samples.copied().fold(sample, Duration::min);
        }
        has_changed
    }
}

/// A voter that could lead.
#[derive(Clone, Copy, Debug)]
struct Site {
    member: Member,
    reluctance: (u8, u32),
    distance: Duration,
}

/// Returns the voter among `others` that is a better leader than `leader`, if there is one.
fn better_site(group: GroupId, leader: Site, others: &[Site]) -> Option<(Member, MoveReason)> {
    let others = others
        .iter()
        .filter(|it| it.distance < Duration::from_nanos(u64::MAX));
    let all = others.clone().chain([&leader]);
    let (reluctance, nearest) = all.map(|it| (it.reluctance, it.distance)).min()?;
    let is_far = leader.distance.saturating_sub(nearest) > margin(nearest);
    let near = others.filter(|it| it.reluctance == reluctance && !is_further(it.distance, nearest));
    let rank = |site: &&Site| {
        let parts = [&group.as_bytes()[..], &site.member.peer.as_bytes()[..]];
        Digest::of("smalti leader placement", &parts)
    };
    let target = near.chain((!is_far).then_some(&leader)).max_by_key(rank)?;
    let reason = if is_far {
        MoveReason::Distance
    } else {
        MoveReason::Load
    };
    (target.member != leader.member).then_some((target.member, reason))
}

impl Raft {
    /// Returns the distance to announce.
    pub(crate) const fn distance(&self) -> Duration {
        self.placement.distance
    }

    /// Exempts this leader from automatic moves.
    pub(crate) const fn pin_leadership(&mut self) {
        self.placement.is_pinned = true;
    }

    /// Measures the distance of a voter, and returns whether it must be announced.
    ///
    /// A voter that reaches no majority has the maximum distance. This prevents a move to a voter
    /// that would depose the leader and then lose its election.
    pub(crate) fn measure_distance(&mut self, ctx: &Context, survey: &Survey) -> bool {
        // `reached_by_quorum` returns the highest value that a quorum reaches, but the lowest time
        // is needed here. Subtracting each time from `u64::MAX` reverses the order.
        let proximity = self.configuration().reached_by_quorum(|voter| {
            let is_direct =
                (ctx.peer(voter)).is_some_and(|it| it.liveness != Liveness::Unreachable);
            match survey.rtts.get(&voter.peer) {
                _ if *voter == self.me => u64::MAX,
                Some(rtt) if is_direct => {
                    u64::try_from(rtt.as_nanos()).map_or(0, |it| u64::MAX - it)
                }
                _ => 0,
            }
        });
        let sample = Duration::from_nanos(u64::MAX - proximity);
        if mutant!(self.config, PlacementWithoutHysteresis) {
            self.placement.distance = sample;
            return true;
        }
        self.placement.measure(sample)
    }

    /// Transfers the leadership if enough consecutive surveys have selected the same move.
    pub(crate) fn place_leader(
        &mut self,
        ctx: &mut Context,
        now: Instant,
        group: GroupId,
        survey: &Survey,
    ) {
        let streak = self.placement.streak.take();
        let Some((target, reason)) = self.better_leader(ctx, now, group, survey) else {
            return;
        };
        let before = streak.filter(|(selected, _)| *selected == (target, reason));
        let surveys = before.map_or(1, |(_, surveys)| surveys.saturating_add(1));
        let is_due = (surveys >= TARGET_SURVEYS
            || mutant!(self.config, PlacementWithoutHysteresis))
            && survey.may_move
            && (reason == MoveReason::Distance
                || (survey.leads_too_many && self.config.balance_leaders));
        if is_due && self.transfer(ctx, now, Some(target.peer), false).is_ok() {
            // A survey alone does not wake a quiescent leader.
            self.record_input(ctx, now, true);
            ctx.event(Event::MovingLeadership(target.peer, reason));
        } else {
            self.placement.streak = Some(((target, reason), surveys));
        }
    }

    /// Returns the voter that should replace this leader. Returns `None` unless the group is
    /// healthy. In an unhealthy group, a transfer is more likely to fail, and leaders with
    /// different views of the voters could undo each other's moves.
    fn better_leader(
        &self,
        ctx: &Context,
        now: Instant,
        group: GroupId,
        survey: &Survey,
    ) -> Option<(Member, MoveReason)> {
        let may_move = self.config.auto_leader_placement
            && !self.placement.is_pinned
            && self.intent == Intent::Running
            && self.accepts_commands()
            && self.is_stable()
            && self.backoff.factor() == 1
            // A leader that fills its links inflates its own round-trip times. Its successor would
            // do the same, so the leadership would never settle.
            && self.leader_state().is_some_and(|leading| {
                !(survey.is_queueing && leading.progress.values().any(Progress::has_backlog))
            });
        if !may_move {
            return None;
        }
        let site = |voter: &Member| {
            let peer = ctx.peer(voter)?;
            self.may_succeed(ctx, now, voter).then_some(Site {
                member: *voter,
                reluctance: peer.preference.reluctance(),
                distance: peer.distance,
            })
        };
        let voters = self.configuration().voters.iter();
        let others: Option<Vec<Site>> = voters.filter(|it| **it != self.me).map(site).collect();
        let leader = Site {
            member: self.me,
            reluctance: self.preference.reluctance(),
            distance: self.placement.distance,
        };
        if mutant!(self.config, PlacementWithoutHysteresis) {
            let nearest = others?.into_iter().min_by_key(|it| it.distance)?;
            let target = (nearest.member, MoveReason::Distance);
            return (nearest.distance < leader.distance).then_some(target);
        }
        better_site(group, leader, &others?)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use smalti_base::id::{Incarnation, PeerId};

    use super::*;

    const fn millis(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Creates voters from pairs of a reluctance and a distance in milliseconds.
    fn sites(voters: &[(u8, u64)]) -> Vec<Site> {
        let site = |(number, &(reluctance, distance))| Site {
            member: Member {
                peer: PeerId::from_bytes([number; 32]),
                incarnation: Incarnation::from_bytes([number; 16]),
            },
            reluctance: (reluctance, 0),
            distance: millis(distance),
        };
        (0..).zip(voters).map(site).collect()
    }

    fn next(group: &str, sites: &[Site], leader: usize) -> Option<(usize, MoveReason)> {
        let mut others = sites.to_vec();
        let leader = others.remove(leader);
        let (target, reason) = better_site(GroupId::from(group), leader, &others)?;
        Some((sites.iter().position(|it| it.member == target)?, reason))
    }

    #[test]
    fn only_a_large_difference_moves_a_leader_for_its_distance() {
        let reason = |own, other| next("g", &sites(&[(0, own), (0, other)]), 0).map(|it| it.1);
        for (limit, other) in [(20, 0), (170, 100)] {
            assert_ne!(reason(limit, other), Some(MoveReason::Distance));
            assert_eq!(reason(limit + 1, other), Some(MoveReason::Distance));
        }
    }

    #[test]
    fn only_a_lasting_change_of_the_distance_is_announced() {
        let mut placement = Placement::default();
        let mut announced = |samples: &[u64]| {
            let changes = samples.iter().filter_map(|sample| {
                let has_changed = placement.measure(millis(*sample));
                has_changed.then_some(placement.distance.as_millis())
            });
            changes.collect::<Vec<_>>()
        };
        assert_eq!(announced(&[1, 9, 10, 8, 500, 500, 2]), []);
        assert_eq!(announced(&[120, 100, 110]), [100]);
        assert_eq!(
            announced(&[130, 130, 130, 80, 80, 80, 10, 300, 10, 100]),
            []
        );
        assert_eq!(announced(&[2, 1, 3]), [1]);
    }

    proptest! {
        #[test]
        fn moves_settle_and_respect_preference_before_distance(
            group in "[a-z]{4}",
            voters in prop::collection::vec((0..2u8, 0..150u64), 1..8),
        ) {
            let sites = sites(&voters);
            let best = *voters.iter().min().unwrap();
            let mut visited = vec![0];
            while let Some((target, _)) = next(&group, &sites, *visited.last().unwrap()) {
                prop_assert!(!visited.contains(&target), "a cycle after {visited:?}");
                prop_assert_eq!(voters[target].0, best.0);
                prop_assert!(voters[target].1 <= best.1 + best.1 / 4 + 10);
                visited.push(target);
            }
            prop_assert!(voters[*visited.last().unwrap()].1 <= best.1 + best.1 / 2 + 20);
        }
    }
}
