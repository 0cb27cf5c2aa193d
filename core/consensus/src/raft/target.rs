//! Computes the set of voters that a leader wants.

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::mutant;

use crate::config::{Config, Storage};
use crate::entries::is_majority;
use crate::ids::{Member, Zone};

/// A member's priority for a *seat*, which is a position in the voter set. Lower ranks get the
/// seats first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    /// A healthy voter. It may have been unreachable for a short time.
    Voter,
    /// A learner that is caught up.
    Learner,
    /// A learner that is caught up, but was demoted recently.
    OnProbation,
    /// A durable voter that is shutting down, or has shut down.
    Stopping,
    /// A voter that has been unreachable for a long time, or whose node has a new incarnation.
    Failed,
    /// A voter that needs a snapshot, or no longer wants to vote.
    Unfit,
    /// A voter that leaves permanently, or was rolled back.
    Leaving,
}

/// A voter, or a learner that could vote.
#[derive(Clone, Copy, Debug)]
pub(super) struct Contender {
    pub(super) member: Member,
    pub(super) rank: Rank,
    pub(super) is_reachable: bool,
    pub(super) zone: Option<Zone>,
    pub(super) is_standby: bool,
}

/// Returns the voters that the group should have, or `None` if a majority of them would be
/// unreachable. Ties are broken by the order of `contenders`.
pub(super) fn target(config: &Config, mut contenders: Vec<Contender>) -> Option<BTreeSet<Member>> {
    let has_leavers = contenders.iter().any(|it| it.rank == Rank::Leaving);
    if has_leavers && mutant!(config, LeaversNotReplaced) {
        contenders.retain(|it| it.rank != Rank::Learner);
    }
    contenders.sort_by_key(|it| (it.rank, !it.is_reachable));
    let reachable = contenders.iter().filter(|it| it.is_reachable);
    let reachable: BTreeSet<Member> = reachable.map(|it| it.member).collect();
    let has_majority =
        |target: &BTreeSet<Member>| is_majority(target.iter(), |it| reachable.contains(it));
    let mut target = assign_seats(config, contenders.clone());
    if !has_majority(&target) {
        if !has_leavers {
            return None;
        }
        // A durable group keeps its unreachable voters, because they store copies of the data.
        if config.storage == Storage::Durable {
            // Liveness: an earlier incarnation of a reachable node has no copy, and cannot return.
            let is_replaced = |it: &Contender| {
                !it.is_reachable && reachable.iter().any(|other| other.peer == it.member.peer)
            };
            if contenders.iter().any(is_replaced) {
                contenders.retain(|it| !is_replaced(it));
                return self::target(config, contenders);
            }
            return Some(assign_seats(config, with_one_leaver(contenders))).filter(has_majority);
        }
        // An in-memory member cannot be kept from shutting down, even if the group would lose its
        // quorum. The target therefore shrinks to its reachable members.
        target.retain(|it| reachable.contains(it));
    }
    (!target.is_empty()).then_some(target)
}

/// Ranks the reachable leavers as voters, except for the last of the sorted `contenders`.
///
/// Liveness: voters that can leave one after another would otherwise block each other.
fn with_one_leaver(mut contenders: Vec<Contender>) -> Vec<Contender> {
    for contender in contenders.iter_mut().rev().skip(1) {
        if contender.rank == Rank::Leaving && contender.is_reachable {
            contender.rank = Rank::Voter;
        }
    }
    contenders.sort_by_key(|it| (it.rank, !it.is_reachable));
    contenders
}

/// Fills the seats one at a time from `contenders`, which are sorted by rank.
///
/// Voters and learners are equally healthy. Among them, the next seat goes to a zone with the
/// fewest seats, and only then to a member that is not on standby. Voters win the remaining ties,
/// so the result is stable.
fn assign_seats(config: &Config, mut contenders: Vec<Contender>) -> BTreeSet<Member> {
    let size = size(config, &contenders);
    rank_absent_voters_as_failed(&mut contenders, size);
    let mut seats_of_zone: BTreeMap<Option<Zone>, usize> = BTreeMap::new();
    let mut seated = BTreeSet::new();
    while seated.len() < size {
        let priority = |(_, it): &(usize, &Contender)| {
            let is_absent = it.rank > Rank::Learner && !it.is_reachable;
            let seats = seats_of_zone.get(&it.zone).copied().unwrap_or(0);
            (it.rank.max(Rank::Learner), is_absent, seats, it.is_standby)
        };
        let Some((index, _)) = contenders.iter().enumerate().min_by_key(priority) else {
            break;
        };
        let next = contenders.remove(index);
        *seats_of_zone.entry(next.zone).or_default() += 1;
        seated.insert(next.member);
    }
    seated
}

/// Ends the grace period of the unreachable voters if a reachable voter is stopping.
///
/// Liveness: the stopping voter retains its copy, whereas an unreachable one may have lost it. If
/// the stopping voter lost its seat instead, its restart could not restore the quorum.
fn rank_absent_voters_as_failed(contenders: &mut [Contender], seats: usize) {
    let reachable = || contenders.iter().filter(|it| it.is_reachable);
    // Liveness: the stopping voters may never return, so the others must have a majority.
    let staying = reachable().filter(|it| it.rank < Rank::Stopping).count();
    // In a scale-down, a stopping voter would take a seat from one of the members that remain.
    let is_seated = |it: &&Contender| matches!(it.rank, Rank::Voter | Rank::Stopping);
    let is_shrinking = contenders.iter().filter(is_seated).count() > seats;
    if 2 * staying <= seats || is_shrinking || !reachable().any(|it| it.rank == Rank::Stopping) {
        return;
    }
    for contender in contenders {
        if contender.rank == Rank::Voter && !contender.is_reachable {
            contender.rank = Rank::Failed;
        }
    }
}

/// Returns the number of seats.
fn size(config: &Config, contenders: &[Contender]) -> usize {
    let count = |test: &dyn Fn(&Contender) -> bool| contenders.iter().filter(|it| test(it)).count();
    let up_to = |rank: Rank| count(&|it| it.rank <= rank);
    let healthy = |rank: Rank| count(&|it| it.rank <= rank && it.is_reachable);
    // An even number of voters tolerates no more failures than the odd number below it.
    let odd = |count: usize| count.saturating_sub(1) | 1;
    let max = config.max_voters as usize;

    let voters = count(&|it| !matches!(it.rank, Rank::Learner | Rank::OnProbation));
    // Seats are added in pairs, and only if healthy members fill all of them. If a group grew from
    // one voter to two, the exit of a short-lived member would cost it its quorum. Probation keeps
    // members that fail repeatedly from enlarging the quorum.
    let filled = healthy(Rank::Learner).max(healthy(Rank::OnProbation).min(3));
    let grown = odd(filled.min(max));
    // Seats are removed in pairs, once two voters have failed or stopped. That never shrinks a
    // group below three voters. Shrinking to two would gain nothing, because a majority would still
    // be two, and the third voter may return.
    let needed = (up_to(Rank::OnProbation) | 1).max(3);
    let mut size = voters.min(needed).min(max).min(up_to(Rank::Unfit));
    if mutant!(config, ThreeDemotedToTwo) {
        size = size.min(up_to(Rank::Stopping));
    }
    if size > 2 {
        size = odd(size);
    }
    // If all voters leave, one of them remains.
    size.max(grown)
}

#[cfg(test)]
mod tests {
    use smalti_base::id::{Incarnation, PeerId};

    use super::*;

    /// Returns the seated contenders. Each letter is the initial of a rank (`G` for leaving, `P`
    /// for probation), in lower case if the member is unreachable.
    fn seated(storage: Storage, letters: &str) -> Option<String> {
        let config = Config {
            storage,
            ..Config::default()
        };
        let contenders = (0..)
            .zip(letters.chars())
            .map(|(number, letter)| contender(number, letter))
            .collect();
        let letter = |it: &Member| char::from(letters.as_bytes()[number(it)]);
        Some(target(&config, contenders)?.iter().map(letter).collect())
    }

    fn contender(number: u8, letter: char) -> Contender {
        Contender {
            member: Member {
                peer: PeerId::from_bytes([number; 32]),
                incarnation: Incarnation::from_bytes([number; 16]),
            },
            rank: match letter.to_ascii_uppercase() {
                'V' => Rank::Voter,
                'L' => Rank::Learner,
                'P' => Rank::OnProbation,
                'S' => Rank::Stopping,
                'F' => Rank::Failed,
                'U' => Rank::Unfit,
                _ => Rank::Leaving,
            },
            is_reachable: letter.is_uppercase(),
            zone: None,
            is_standby: false,
        }
    }

    fn number(member: &Member) -> usize {
        member.peer.as_bytes()[0].into()
    }

    /// Each word is a rank and a zone, followed by `-` if the member is on standby.
    #[test]
    fn health_comes_first_then_zones_then_use() {
        for (words, expected) in [
            ("Va Va Vb Lc", "Va Vb Lc"),
            ("Va Va Va Vb Vb Lb Lc Lc", "Va Va Vb Vb Lc"),
            ("Va Va Vb Vb Vc La Lb Lc Lc", "Va Va Vb Vb Vc"),
            ("Va Va Vb Pc", "Va Va Vb"),
            ("Va Vb fc La", "Va Vb La"),
            ("Va- Va Va La", "Va Va La"),
            ("Va Vb Vc- La", "Va Vb Vc-"),
            ("Va Va- Va-", "Va Va- Va-"),
        ] {
            let all: Vec<&str> = words.split(' ').collect();
            let parse = |(number, word): (u8, &&str)| Contender {
                zone: Some(Zone::of(&word[1..2])),
                is_standby: word.ends_with('-'),
                ..contender(number, char::from(word.as_bytes()[0]))
            };
            let seated = target(&Config::default(), (0..).zip(&all).map(parse).collect());
            let seated: Vec<&str> = seated.iter().flatten().map(|it| all[number(it)]).collect();
            assert_eq!(seated.join(" "), expected, "{words}");
        }
    }

    #[test]
    fn seats_follow_the_ranks() {
        for (contenders, expected) in [
            ("VL", "V"),
            ("VLL", "VLL"),
            ("VPP", "VPP"),
            ("VLLLLL", "VLLLL"),
            ("VVL", "VVL"),
            ("VVVL", "VVV"),
            ("VVVLP", "VVV"),
            ("VVvLL", "VVv"),
            ("VVf", "VVf"),
            ("VVfP", "VVP"),
            ("VUfL", "VfL"),
            ("VVVVf", "VVVVf"),
            ("VVVff", "VVV"),
            ("VVVffL", "VVVfL"),
            ("VVVVS", "VVVVS"),
            ("VVVSS", "VVV"),
            ("VVVsS", "VVV"),
            ("SSSLLL", "LLL"),
            ("VSS", "VSS"),
            ("VvSL", "VSL"),
            ("VvSP", "VSP"),
            ("VvSLL", "VLL"),
            ("VVVvS", "VVVvS"),
            ("VVVvSL", "VVVSL"),
            ("VvSSS", "VvS"),
            ("VVvSS", "VVv"),
            ("VVvsS", "VVv"),
            ("VVvSf", "VVv"),
            ("vSSL", "vSL"),
            ("VVG", "VV"),
            ("VVGL", "VVL"),
            ("VvVVG", "VVV"),
            ("GL", "L"),
            ("GGG", "G"),
        ] {
            for storage in [Storage::InMemory, Storage::Durable] {
                let seated = seated(storage, contenders);
                assert_eq!(seated.as_deref(), Some(expected), "{contenders}");
            }
        }
    }

    #[test]
    fn leavers_are_released_one_at_a_time_if_the_others_lack_a_majority() {
        for (contenders, expected) in [
            ("VfGGG", Some("VGG")),
            ("VvGGG", Some("VGG")),
            ("GGGGf", Some("GGG")),
            ("VfGGg", Some("VGG")),
            ("VffGG", Some("VfG")),
            ("GGf", None),
            ("VGG", Some("V")),
        ] {
            let seated = seated(Storage::Durable, contenders);
            assert_eq!(seated.as_deref(), expected, "{contenders}");
        }
    }

    #[test]
    fn stopping_voters_do_not_displace_a_majority_that_is_briefly_unreachable() {
        assert_eq!(seated(Storage::Durable, "VvvSS"), None);
    }

    #[test]
    fn only_an_in_memory_group_drops_an_unreachable_voter_to_release_another() {
        for contenders in ["VvG", "VfG"] {
            assert_eq!(seated(Storage::Durable, contenders), None);
            let seated = seated(Storage::InMemory, contenders);
            assert_eq!(seated.as_deref(), Some("V"));
        }
    }
}
