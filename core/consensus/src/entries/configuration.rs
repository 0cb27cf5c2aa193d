//! The voters of a group, and their quorums.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;
use smalti_base::wire::bounded_list;

use crate::config::VOTERS_MAX;
use crate::ids::Member;

/// The voters of a group, as recorded in one log entry. A configuration takes effect when its entry
/// is appended, and is reverted if the entry is truncated.
///
/// Voters change by joint consensus (Ongaro 2014, section 4.3). The leader first appends a *joint*
/// configuration, in which a quorum is a majority of the old voters and a majority of the new
/// voters. After that entry has committed, it appends a configuration with only the new voters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Configuration {
    /// All voters. In a joint configuration, these are both the old and the new voters.
    #[serde(deserialize_with = "bounded_list::set::<_, _, { 2 * VOTERS_MAX }>")]
    pub voters: BTreeSet<Member>,
    /// The change in progress. It is empty unless the configuration is joint.
    pub change: VoterChange,
    /// The number of times that each peer was demoted, which determines how long it waits to vote
    /// again (its probation). At most 64 peers are recorded: the one that was demoted last, and
    /// those with the most demotions.
    #[serde(deserialize_with = "bounded_list::map::<_, _, _, DEMOTIONS_MAX>")]
    pub demotions: BTreeMap<PeerId, u32>,
}

/// The difference between the old and the new voters of a joint configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct VoterChange {
    /// The members that are only among the new voters.
    #[serde(deserialize_with = "bounded_list::set::<_, _, VOTERS_MAX>")]
    pub incoming: BTreeSet<Member>,
    /// The members that are only among the old voters.
    #[serde(deserialize_with = "bounded_list::set::<_, _, VOTERS_MAX>")]
    pub outgoing: BTreeSet<Member>,
    /// The outgoing voters that are removed because they have failed.
    #[serde(deserialize_with = "bounded_list::set::<_, _, VOTERS_MAX>")]
    pub demoted: BTreeSet<Member>,
}

/// The maximum number of peers whose demotions are recorded.
const DEMOTIONS_MAX: usize = 64;

impl VoterChange {
    /// Returns whether the members for which `agrees` is true include a majority of the old voters
    /// and a majority of the new voters. `voters` contains both sets.
    pub(crate) fn is_quorum<'a>(
        &self,
        voters: impl Iterator<Item = &'a Member> + Clone,
        agrees: impl Fn(&Member) -> bool,
    ) -> bool {
        let old = voters.clone().filter(|it| !self.incoming.contains(it));
        let new = voters.filter(|it| !self.outgoing.contains(it));
        is_majority(old, &agrees) && is_majority(new, &agrees)
    }

    /// Returns the size of the largest set.
    pub(crate) fn largest_set(&self) -> usize {
        let sets = [&self.incoming, &self.outgoing, &self.demoted];
        sets.map(BTreeSet::len).into_iter().max().unwrap_or(0)
    }
}

/// Returns whether `agrees` accepts more than half of the `members`.
pub(crate) fn is_majority<'a>(
    members: impl Iterator<Item = &'a Member> + Clone,
    agrees: impl Fn(&Member) -> bool,
) -> bool {
    2 * members.clone().filter(|member| agrees(member)).count() > members.count()
}

impl Configuration {
    /// Returns whether `member` is an old or a new voter.
    #[must_use]
    pub fn is_voter(&self, member: &Member) -> bool {
        self.voters.contains(member)
    }

    /// Returns whether a change of voters is in progress.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.change.incoming.is_empty() || !self.change.outgoing.is_empty()
    }

    /// Returns the voters before the change in progress, or all voters if there is no change.
    pub fn old_voters(&self) -> impl Iterator<Item = &Member> + Clone {
        self.voters.difference(&self.change.incoming)
    }

    /// Returns the voters after the change in progress, or all voters if there is no change.
    pub fn new_voters(&self) -> impl Iterator<Item = &Member> + Clone {
        self.voters.difference(&self.change.outgoing)
    }

    /// Returns whether the members that `agrees` accepts form a quorum. A configuration without
    /// voters has no quorum.
    pub fn is_quorum(&self, agrees: impl Fn(&Member) -> bool) -> bool {
        self.change.is_quorum(self.voters.iter(), agrees)
    }

    /// Returns the greatest value that a quorum has reached, or zero if there are no voters.
    pub fn reached_by_quorum(&self, of: impl Fn(&Member) -> u64) -> u64 {
        let new = reached_by_majority(self.new_voters().map(&of));
        if self.is_joint() {
            new.min(reached_by_majority(self.old_voters().map(&of)))
        } else {
            new
        }
    }

    /// Returns the joint configuration that leads from these voters to `target`.
    pub(crate) fn joint(
        &self,
        target: &BTreeSet<Member>,
        has_failed: impl Fn(&Member) -> bool,
    ) -> Self {
        let outgoing = &self.voters - target;
        Self {
            voters: &self.voters | target,
            change: VoterChange {
                incoming: target - &self.voters,
                demoted: outgoing.iter().copied().filter(has_failed).collect(),
                outgoing,
            },
            demotions: self.demotions.clone(),
        }
    }

    /// Returns the configuration that completes the change in progress.
    ///
    /// Demotions are counted here and not in the joint configuration, because the demoted member
    /// still votes in the joint configuration. A voter whose store was rolled back is trusted again
    /// as soon as the increased count is committed. Counting earlier would restore that trust while
    /// the member still votes.
    #[must_use]
    pub fn completed(&self) -> Self {
        let mut next = Self {
            voters: self.new_voters().copied().collect(),
            change: VoterChange::default(),
            demotions: self.demotions.clone(),
        };
        for member in &self.change.demoted {
            next.record_demotion(member.peer);
        }
        next
    }

    /// Returns whether a leader could have created this configuration.
    pub(crate) fn is_valid(&self) -> bool {
        let change = &self.change;
        let sizes = [self.old_voters().count(), self.new_voters().count()];
        sizes.iter().all(|size| (1..=VOTERS_MAX).contains(size))
            && change.incoming.is_subset(&self.voters)
            && change.outgoing.is_subset(&self.voters)
            && change.incoming.is_disjoint(&change.outgoing)
            && change.demoted.is_subset(&change.outgoing)
    }

    /// Returns the recorded number of demotions of `peer`.
    pub(crate) fn demotions_of(&self, peer: &PeerId) -> u32 {
        self.demotions.get(peer).copied().unwrap_or_default()
    }

    /// Records a demotion of `peer`.
    pub(crate) fn record_demotion(&mut self, peer: PeerId) {
        let demotions = self.demotions.entry(peer).or_default();
        *demotions = demotions.saturating_add(1);
        // Without a limit, peers that restart with a new key each time would bloat the log.
        if self.demotions.len() > DEMOTIONS_MAX {
            let others = self.demotions.iter().filter(|(other, _)| **other != peer);
            let least = others.min_by_key(|(other, count)| (**count, **other));
            if let Some(least) = least.map(|(other, _)| *other) {
                self.demotions.remove(&least);
            }
        }
    }
}

/// Returns the greatest value that more than half of the `values` have reached, or zero.
fn reached_by_majority(values: impl Iterator<Item = u64>) -> u64 {
    // The commit index is computed in every turn, so the usual sizes avoid an allocation.
    let mut small = [0; 7];
    let mut large = Vec::new();
    let mut count = 0;
    for value in values {
        match small.get_mut(count) {
            Some(slot) => *slot = value,
            None => large.push(value),
        }
        count += 1;
    }
    let values = if large.is_empty() {
        &mut small[..count]
    } else {
        large.extend(small);
        &mut large[..]
    };
    values.sort_unstable();
    count.checked_sub(1).map_or(0, |last| values[last / 2])
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Incarnation;

    use super::*;

    fn members(numbers: &[u8]) -> BTreeSet<Member> {
        let member = |n: &u8| Member {
            peer: PeerId::from_bytes([*n; 32]),
            incarnation: Incarnation::from_bytes([*n; 16]),
        };
        numbers.iter().map(member).collect()
    }

    fn of(numbers: &[u8]) -> Configuration {
        Configuration {
            voters: members(numbers),
            ..Configuration::default()
        }
    }

    #[test]
    fn a_joint_quorum_requires_a_majority_of_both_halves() {
        let joint = of(&[1, 2, 3]).joint(&members(&[3, 4, 5]), |_| false);
        assert!(joint.is_joint() && joint.is_valid());
        for (agree, is_quorum) in [
            (&[1, 2, 3][..], false),
            (&[3, 4, 5], false),
            (&[1, 3, 4], true),
            (&[1, 2, 4, 5], true),
        ] {
            let agree = members(agree);
            assert_eq!(joint.is_quorum(|it| agree.contains(it)), is_quorum);
            let reached = joint.reached_by_quorum(|it| agree.contains(it).into());
            assert_eq!(reached, u64::from(is_quorum));
        }
    }

    #[test]
    fn a_quorum_of_any_size_has_reached_the_lower_median() {
        for count in 0..=9 {
            let configuration = of(&Vec::from_iter(1..=count));
            let reached = configuration.reached_by_quorum(|it| it.peer.as_bytes()[0].into());
            assert_eq!(reached, u64::from(count.div_ceil(2)));
        }
    }

    #[test]
    fn a_demotion_is_counted_when_the_change_completes() {
        let failed = members(&[1]);
        let joint = of(&[1, 2, 3]).joint(&members(&[3, 4, 5]), |it| failed.contains(it));
        assert!(joint.demotions.is_empty());
        let demotions = [(PeerId::from_bytes([1; 32]), 1)].into();
        let expected = of(&[3, 4, 5]);
        assert_eq!(
            joint.completed(),
            Configuration {
                demotions,
                ..expected
            }
        );
    }

    #[test]
    fn most_frequently_demoted_peers_are_retained() {
        let peer = |n: u8| PeerId::from_bytes([n; 32]);
        let mut configuration = Configuration::default();
        for _ in 0..3 {
            configuration.record_demotion(peer(0));
        }
        for n in 1..200 {
            configuration.record_demotion(peer(n));
        }
        let demotions = &configuration.demotions;
        assert_eq!(demotions.len(), DEMOTIONS_MAX);
        assert_eq!(demotions.get(&peer(0)), Some(&3));
        assert_eq!(
            demotions.get(&peer(199)),
            Some(&1),
            "the latest demotion is retained"
        );
    }
}
