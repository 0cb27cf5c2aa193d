//! Evaluates a round of recovery probes for a generation that has no leader.
//!
//! [`RecoveryProbe::evaluate`] is a pure function of the answers from the members and from the
//! later incarnations of failed members. The [`recovery`](super::recovery) module sends the probes
//! and acts on the outcome.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use smalti_base::id::PeerId;
use smalti_base::mutant;

use crate::config::Config;
use crate::ids::{Generation, Member, Position};
use crate::messages::{SurvivingLog, SurvivingState};

/// A peer's answer to a probe.
#[derive(Clone, Debug)]
pub(super) struct ProbeAnswer {
    pub(super) member: Member,
    /// The generation to which the peer belongs.
    pub(super) generation: Option<Generation>,
    pub(super) surviving_state: SurvivingState,
}

impl ProbeAnswer {
    /// Returns whether the answer comes from a node that reports its own permanent departure.
    fn is_from_departed_member(&self) -> bool {
        let mut departed = self.surviving_state.departed.iter();
        departed.any(|it| it.peer == self.member.peer)
    }
}

/// The results of one probe round.
pub(super) struct RecoveryProbe<'a> {
    pub(super) config: &'a Config,
    pub(super) of: Generation,
    pub(super) me: Member,
    /// The local member's own answer.
    pub(super) ours: &'a SurvivingState,
    /// The log position that the probe queried. Each participant reports whether it has this entry.
    pub(super) floor: Position,
    /// The incarnations that were known before the round began. If a peer answers as another
    /// incarnation, its known incarnation has ended. The same does not hold for an incarnation that
    /// became known during the round, because the answer may come from an older incarnation.
    pub(super) known: &'a BTreeSet<Member>,
    pub(super) answers: &'a BTreeMap<PeerId, ProbeAnswer>,
    /// The members that were probed and have not answered.
    pub(super) unresponsive: &'a BTreeSet<Member>,
    /// Maps each peer to the process that has replaced it under the same node name.
    pub(super) successors: &'a BTreeMap<PeerId, PeerId>,
}

/// The outcome of a probe round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ProbeOutcome {
    /// The generation has a leader or can elect one.
    Available,
    /// The probe must be repeated for this position. Either a member knows of a later committed
    /// entry, or no member has the queried entry.
    RetryWithFloor(Position),
    /// The members that answered cannot elect a leader.
    QuorumLost(Survivors),
}

/// The surviving members of a generation that cannot elect a leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Survivors {
    /// The members of the generation that answered, including the local member.
    pub(super) participants: BTreeSet<Member>,
    /// The incarnations that have certainly ended.
    pub(super) ended: BTreeSet<Member>,
    /// The members that neither participate nor have certainly ended, and the suspended ones.
    pub(super) missing: BTreeSet<Member>,
    /// Whether any participant has a log, and therefore knows the voters.
    pub(super) knows_voters: bool,
    /// The recovery candidate, from whose log the next generation would continue.
    pub(super) candidate: Member,
}

impl Survivors {
    /// Returns whether the generation can certainly never elect a leader again.
    pub(super) fn is_proved(&self) -> bool {
        self.knows_voters && self.missing.is_empty()
    }
}

impl RecoveryProbe<'_> {
    /// Determines the outcome of the round.
    pub(super) fn evaluate(&self) -> ProbeOutcome {
        let parts = self.parts();
        let rolled_back = self.rolled_back();
        let continues = |answer: &ProbeAnswer| answer.surviving_state.has_leader;
        if self.ours.has_leader
            || self.answers.values().any(continues)
            || campaigners(&parts)
                .iter()
                .any(|candidate| could_win(candidate, &parts, &rolled_back))
        {
            return ProbeOutcome::Available;
        }
        let commits = parts.values().map(|part| part.commit);
        let highest = commits.max_by_key(|commit| commit.index);
        // Retry with a new floor if no participant has the queried entry. This happens if the
        // member that reported the entry has since started a new incarnation. With the old floor,
        // all members would be equally ineligible as the candidate, and even a member with an empty
        // log could be selected.
        let is_lost = !parts.values().any(|part| part.has_floor);
        if let Some(highest) = highest.filter(|it| it.index > self.floor.index || is_lost) {
            return ProbeOutcome::RetryWithFloor(highest);
        }
        let participants: BTreeSet<Member> = parts.keys().copied().collect();
        let mut mentioned: BTreeSet<Member> = self.unresponsive.clone();
        let all = self.answers.values().map(|answer| &answer.surviving_state);
        for surviving_state in all.chain([self.ours]) {
            mentioned.extend(&surviving_state.bonded);
            mentioned.extend(surviving_state.log.iter().flat_map(|part| &part.named));
        }
        let absent: BTreeSet<Member> = mentioned.difference(&participants).copied().collect();
        // A departed member's answer lists only the members that it knew when it left. More members
        // may have joined later, and the only node that knew of them may have since restarted
        // without its state. If any member has lost its state, the answers of departed members
        // therefore do not count as proof.
        let trusts_departed = !absent.iter().any(|it| self.has_forgotten(it))
            || mutant!(self.config, DepartedTrustedDespiteStateLoss);
        let (ended, mut missing): (_, BTreeSet<Member>) = absent
            .into_iter()
            .partition(|incarnation| self.has_ended(incarnation, trusts_departed));
        // The damaged files of a suspended member may hold acknowledged writes that no other member
        // has, so the report for the operator names that member.
        let others = self.answers.values();
        let others = others.map(|it| (it.member, &it.surviving_state));
        let all = others.chain([(self.me, self.ours)]);
        for (member, _) in all.filter(|(_, state)| state.is_suspended) {
            missing.retain(|other| other.peer != member.peer);
            missing.insert(member);
        }
        ProbeOutcome::QuorumLost(Survivors {
            knows_voters: parts.values().any(|part| !part.voters.is_empty()),
            candidate: self.candidate(&parts),
            participants,
            ended,
            missing,
        })
    }

    fn parts(&self) -> BTreeMap<Member, &SurvivingLog> {
        let others = self.answers.values();
        let others =
            others.filter_map(|answer| Some((answer.member, answer.surviving_state.log.as_ref()?)));
        let ours = self.ours.log.as_ref().map(|part| (self.me, part));
        others.chain(ours).collect()
    }

    /// Returns the members whose store is known to have been rolled back.
    fn rolled_back(&self) -> BTreeSet<Member> {
        let others = self.answers.values().map(|answer| &answer.surviving_state);
        let all = others.chain([self.ours]);
        all.flat_map(|it| it.rolled_back.iter().copied()).collect()
    }

    /// Returns whether the peer of an ended incarnation has lost all knowledge of the group.
    ///
    /// Returns `false` if the peer has switched to a generation that was recovered from this one.
    /// This is safe because no member creates another generation once a recovered one exists. A
    /// proof of quorum loss then only allows this member to switch to the recovered generation too.
    fn has_forgotten(&self, incarnation: &Member) -> bool {
        let peer = self.successor(incarnation).unwrap_or(incarnation.peer);
        let surviving_state = if incarnation.peer == self.me.peer || peer == self.me.peer {
            self.ours
        } else {
            let answer = self.answers.get(&peer);
            let another = answer.filter(|it| it.member != *incarnation);
            let Some(answer) = another.filter(|it| !it.is_from_departed_member()) else {
                return false;
            };
            &answer.surviving_state
        };
        let mut part = surviving_state.log.iter();
        !surviving_state.has_switched && !part.any(|part| part.last > Position::ZERO)
    }

    /// Returns the process that has replaced `member` under the same name.
    fn successor(&self, member: &Member) -> Option<PeerId> {
        // A member to which any participant is still connected may be alive.
        let others = self.answers.values().map(|answer| &answer.surviving_state);
        let mut connected = others.chain([self.ours]).flat_map(|it| &it.bonded);
        let successor = self.successors.get(&member.peer).copied()?;
        let is_reachable = connected.any(|it| it.peer == member.peer);
        (!is_reachable || mutant!(self.config, SuccessorOfReachableMember)).then_some(successor)
    }

    /// Returns whether an incarnation has ended or never belonged to the generation.
    fn has_ended(&self, incarnation: &Member, trusts_departed: bool) -> bool {
        // The probing member is alive, so any other named incarnation of the same peer is an
        // earlier one.
        if incarnation.peer == self.me.peer {
            return *incarnation != self.me;
        }
        if self.successor(incarnation).is_some() {
            return true;
        }
        let is_trusted =
            |answer: &&ProbeAnswer| trusts_departed || !answer.is_from_departed_member();
        let others = self.answers.values().filter(is_trusted);
        let mut all = others
            .map(|answer| &answer.surviving_state)
            .chain([self.ours]);
        if all.any(|surviving_state| surviving_state.departed.contains(incarnation)) {
            return true;
        }
        let answer = self.answers.get(&incarnation.peer);
        let Some(answer) = answer.filter(is_trusted) else {
            return false;
        };
        let is_another = answer.member != *incarnation;
        // An incarnation belongs to only one generation. A node that leaves a generation starts a
        // new incarnation.
        let is_elsewhere = answer.generation.is_some_and(|of| of != self.of);
        self.known.contains(incarnation) && (is_another || is_elsewhere)
    }

    /// Returns the member from whose log the next generation continues.
    ///
    /// Only members that have every entry known to be committed are eligible. Among them, the most
    /// up-to-date log wins, by Raft's election rule. That rule alone is not enough. A log can end
    /// with entries from a later leader that never committed anything, and still lack a committed
    /// entry.
    fn candidate(&self, parts: &BTreeMap<Member, &SurvivingLog>) -> Member {
        let eligible = parts.iter().filter(|(_, part)| part.has_floor);
        let best = eligible.max_by_key(|(member, part)| {
            // If two logs are equally up to date, prefer a voter to a learner. A learner may have
            // received the log only after the other voters had failed. It has then never met them,
            // and cannot recognize their successors by name.
            let is_voter = part.voters.contains(member) && !part.change.incoming.contains(member);
            (part.last, !part.is_observer, is_voter, Reverse(**member))
        });
        best.map_or(self.me, |(member, _)| *member)
    }
}

/// Returns the members that would campaign in an election.
///
/// A learner counts only if a campaigning member needs its vote and has a less up-to-date log.
/// Counting every learner could block recovery forever. For example, suppose that only a learner
/// has the configuration in which the survivors form a quorum. If that learner counted, the group
/// would appear to be available. It would never elect a leader, however, because the voters lack
/// that configuration.
fn campaigners(parts: &BTreeMap<Member, &SurvivingLog>) -> BTreeSet<Member> {
    let mut by_log: Vec<(&Member, &&SurvivingLog)> = parts.iter().collect();
    by_log.sort_by_key(|(_, part)| part.last);
    let mut campaigning = BTreeSet::new();
    for (member, part) in by_log {
        let needs_it = |other: &Member| {
            let other = parts[other];
            other.last < part.last && other.voters.contains(member)
        };
        if part.voters.contains(member) || campaigning.iter().any(needs_it) {
            campaigning.insert(*member);
        }
    }
    campaigning
}

/// Returns whether a quorum of the participants would vote for `candidate`.
fn could_win(
    candidate: &Member,
    parts: &BTreeMap<Member, &SurvivingLog>,
    rolled_back: &BTreeSet<Member>,
) -> bool {
    let Some(own) = parts.get(candidate) else {
        return false;
    };
    let would_vote = |voter: &Member| {
        let part = parts.get(voter);
        // Do not count a member whose store was rolled back. Members that know of the rollback
        // neither count its vote nor vote for it. Members that do not know might still elect a
        // leader, but waiting for that could block forever.
        part.is_some_and(|part| part.last <= own.last) && !rolled_back.contains(voter)
    };
    own.change.is_quorum(own.voters.iter(), would_vote) && !rolled_back.contains(candidate)
}

#[cfg(test)]
mod tests {
    use smalti_base::id::{Digest, Incarnation};

    use super::*;
    use crate::entries::VoterChange;
    use crate::ids::{Index, Term};

    const OF: u8 = 7;

    fn generation(n: u8) -> Generation {
        Generation(Digest::from_bytes([n; 32]))
    }

    fn member(peer: u8, incarnation: u8) -> Member {
        Member {
            peer: PeerId::from_bytes([peer; 32]),
            incarnation: Incarnation::from_bytes([incarnation; 16]),
        }
    }

    fn at(index: u64, term: u64) -> Position {
        Position {
            term: Term(term),
            index: Index(index),
        }
    }

    fn first(peers: &[u8]) -> Vec<Member> {
        peers.iter().map(|peer| member(*peer, 1)).collect()
    }

    fn part(last: Position, commit: Position, voters: &[u8]) -> SurvivingState {
        SurvivingState {
            is_suspended: false,
            has_leader: false,
            has_switched: false,
            sealed: None,
            log: Some(SurvivingLog {
                last,
                commit,
                has_floor: true,
                voters: first(voters),
                change: VoterChange::default(),
                named: first(voters),
                is_observer: false,
            }),
            bonded: Vec::new(),
            departed: Vec::new(),
            rolled_back: Vec::new(),
            successors: Vec::new(),
        }
    }

    fn nothing() -> SurvivingState {
        SurvivingState {
            log: None,
            ..part(Position::ZERO, Position::ZERO, &[])
        }
    }

    /// Evaluates `answers` on the first incarnation of peer 1.
    fn evaluate(
        ours: &SurvivingState,
        floor: Position,
        answers: &[(Member, u8, SurvivingState)],
    ) -> ProbeOutcome {
        evaluate_with(&Config::default(), ours, floor, answers)
    }

    fn evaluate_with(
        config: &Config,
        ours: &SurvivingState,
        floor: Position,
        answers: &[(Member, u8, SurvivingState)],
    ) -> ProbeOutcome {
        let answers = answers.iter().map(|(member, of, surviving_state)| {
            let answer = ProbeAnswer {
                member: *member,
                generation: (*of > 0).then(|| generation(*of)),
                surviving_state: surviving_state.clone(),
            };
            (member.peer, answer)
        });
        let known = first(&[1, 2, 3, 4]).into_iter().collect();
        RecoveryProbe {
            config,
            of: generation(OF),
            me: member(1, 1),
            ours,
            floor,
            known: &known,
            answers: &answers.collect(),
            unresponsive: &BTreeSet::new(),
            successors: &BTreeMap::new(),
        }
        .evaluate()
    }

    fn survivors(outcome: ProbeOutcome) -> Survivors {
        match outcome {
            ProbeOutcome::QuorumLost(survivors) => survivors,
            other => panic!("{other:?}"),
        }
    }

    /// Returns whether peer 1 can prove quorum loss if peer 2 has left permanently and peer 3 has
    /// restarted without state.
    fn is_proved_with_departed_and_amnesiac_members(config: &Config) -> bool {
        let ours = part(at(9, 2), at(8, 2), &[1, 2, 3]);
        let departed_state = SurvivingState {
            departed: vec![member(2, 1)],
            ..nothing()
        };
        let others = [
            (member(2, 2), 0, departed_state),
            (member(3, 2), 0, nothing()),
        ];
        let survivors = survivors(evaluate_with(config, &ours, at(8, 2), &others));
        assert!(survivors.is_proved() || survivors.missing == BTreeSet::from([member(2, 1)]));
        survivors.is_proved()
    }

    #[test]
    fn departed_member_proves_nothing_if_another_member_lost_its_state() {
        // After peer 2 left, peer 3 may have admitted other members, which store all later writes.
        assert!(!is_proved_with_departed_and_amnesiac_members(
            &Config::default()
        ));
        // Both peers have left, and name the members that had joined by then.
        let ours = part(at(9, 2), at(8, 2), &[1, 2, 3]);
        let departed_state = |peer: u8, knows: &[u8]| SurvivingState {
            departed: vec![member(peer, 1)],
            bonded: first(knows),
            ..nothing()
        };
        for (knows, missing) in [(&[1][..], &[][..]), (&[1, 4], &[4])] {
            let others = [
                (member(2, 2), 0, departed_state(2, &[1, 3])),
                (member(3, 2), 0, departed_state(3, knows)),
            ];
            let survivors = survivors(evaluate(&ours, at(8, 2), &others));
            assert_eq!(survivors.missing, first(missing).into_iter().collect());
        }
        // Peer 3 has switched to a recovered generation, and peer 1 may follow.
        let continues = SurvivingState {
            has_switched: true,
            ..nothing()
        };
        let others = [
            (member(2, 2), 0, departed_state(2, &[1, 3])),
            (member(3, 2), OF + 1, continues),
        ];
        assert!(survivors(evaluate(&ours, at(8, 2), &others)).is_proved());
    }

    #[cfg(feature = "testing")]
    #[test]
    fn deliberate_bugs_are_detected() {
        let config = Config {
            mutant: Some(smalti_base::Mutant::DepartedTrustedDespiteStateLoss),
            ..Config::default()
        };
        assert!(is_proved_with_departed_and_amnesiac_members(&config));
    }

    #[test]
    fn ended_incarnations_are_not_awaited() {
        let ours = part(at(9, 2), at(8, 2), &[1, 2, 3]);
        let empty = part(Position::ZERO, Position::ZERO, &[]);
        let two = (member(2, 2), OF, empty.clone());
        let found = survivors(evaluate(&ours, at(8, 2), std::slice::from_ref(&two)));
        assert!(!found.is_proved());
        assert_eq!(found.missing, first(&[3]).into_iter().collect());
        for three in [
            (member(3, 2), OF, empty),
            (member(3, 2), 0, nothing()),
            (member(3, 1), OF + 1, nothing()),
        ] {
            let found = survivors(evaluate(&ours, at(8, 2), &[two.clone(), three]));
            assert!(found.is_proved(), "{found:?}");
            assert_eq!(found.ended, first(&[2, 3]).into_iter().collect());
            assert_eq!(found.candidate, member(1, 1));
        }
    }

    #[test]
    fn a_candidate_of_the_same_incarnation_may_still_accept_the_creation() {
        let ours = part(at(9, 2), at(8, 2), &[1, 2, 3]);
        let others = [(member(2, 2), 0, nothing()), (member(3, 1), 0, nothing())];
        let found = survivors(evaluate(&ours, at(8, 2), &others));
        assert_eq!(found.missing, first(&[3]).into_iter().collect());
    }

    #[test]
    fn incarnation_named_only_by_an_answer_may_be_newer_than_the_answers() {
        let ours = part(at(9, 2), at(8, 2), &[1, 2, 3]);
        let mut two = part(at(9, 2), at(8, 2), &[1, 2, 3, 5, 6]);
        let others = |two: &SurvivingState| {
            [
                (member(2, 1), OF, two.clone()),
                (member(3, 2), 0, nothing()),
                (member(5, 2), 0, nothing()),
                (member(6, 2), 0, nothing()),
            ]
        };
        assert_eq!(
            evaluate(&ours, at(8, 2), &others(&two)),
            ProbeOutcome::Available
        );
        two.log.as_mut().unwrap().last = at(10, 2);
        let mut ours = ours;
        ours.log.as_mut().unwrap().voters = first(&[1, 2, 3, 5, 6]);
        let found = survivors(evaluate(&ours, at(8, 2), &others(&two)));
        assert_eq!(found.missing, first(&[5, 6]).into_iter().collect());
    }

    #[test]
    fn member_that_sent_a_leave_message_is_not_awaited() {
        let ours = part(at(9, 2), at(8, 2), &[1, 2, 3]);
        let two = (member(2, 2), 0, nothing());
        let found = survivors(evaluate(&ours, at(8, 2), std::slice::from_ref(&two)));
        assert!(!found.is_proved());
        let ours = SurvivingState {
            departed: vec![member(3, 1)],
            ..ours
        };
        assert!(survivors(evaluate(&ours, at(8, 2), &[two])).is_proved());
    }

    #[test]
    fn members_known_to_other_participants_are_awaited() {
        let ours = part(at(9, 2), at(8, 2), &[1, 2]);
        let mut two = nothing();
        two.bonded = vec![member(8, 1)];
        let found = survivors(evaluate(&ours, at(8, 2), &[(member(2, 2), 0, two)]));
        assert_eq!(found.missing, [member(8, 1)].into());
    }

    #[test]
    fn generation_that_can_elect_a_leader_is_not_recovered() {
        // Only peer 4 knows that peers 1 and 3 are voters, and peer 1 has started a
        // new incarnation.
        let ours = part(at(5, 1), at(4, 1), &[1, 2, 3]);
        let two = part(at(5, 1), at(4, 1), &[1, 2, 3]);
        assert_eq!(
            evaluate(&ours, at(4, 1), &[(member(2, 1), OF, two)]),
            ProbeOutcome::Available
        );
        // Only peer 1 has the configuration change that removes peer 2, and peer 3 has failed.
        let ours = part(at(6, 1), at(5, 1), &[1, 3]);
        let others = [
            (member(2, 1), OF, part(at(5, 1), at(5, 1), &[1, 2, 3])),
            (member(3, 2), 0, nothing()),
        ];
        let found = survivors(evaluate(&ours, at(5, 1), &others));
        assert!(found.is_proved());
        assert_eq!(found.candidate, member(1, 1));
        // If peer 1's log is no longer than peer 2's, peer 2 can be elected.
        let ours = part(at(5, 1), at(5, 1), &[1, 3]);
        assert_eq!(evaluate(&ours, at(5, 1), &others), ProbeOutcome::Available);
        let mut with_leader = part(at(5, 1), at(5, 1), &[1, 2, 3]);
        with_leader.has_leader = true;
        assert_eq!(
            evaluate(&nothing(), at(5, 1), &[(member(2, 1), OF, with_leader)]),
            ProbeOutcome::Available
        );
    }

    #[test]
    fn a_joint_configuration_continues_only_with_both_majorities() {
        // Voters 1, 2 and 3 are being replaced by 1, 4 and 5.
        let mut joint = part(at(6, 1), at(5, 1), &[1, 2, 3, 4, 5]);
        let change = &mut joint.log.as_mut().unwrap().change;
        change.outgoing.extend(first(&[2, 3]));
        change.incoming.extend(first(&[4, 5]));
        for (others, continues) in [([2, 3], false), ([4, 5], false), ([2, 4], true)] {
            let others = others.map(|peer| (member(peer, 1), OF, joint.clone()));
            assert_eq!(
                evaluate(&joint, at(5, 1), &others) == ProbeOutcome::Available,
                continues
            );
        }
    }

    #[test]
    fn learner_that_never_campaigns_is_not_awaited() {
        // In peer 5's configuration, peers 1 and 2 form a quorum. In their own configuration, they
        // also need peer 3 or peer 4.
        let ours = part(at(5, 1), at(5, 1), &[1, 2, 3, 4]);
        let others = |voters| {
            [
                (member(2, 1), OF, ours.clone()),
                (member(3, 2), 0, nothing()),
                (member(4, 2), 0, nothing()),
                (member(5, 1), OF, part(at(6, 1), at(5, 1), voters)),
            ]
        };
        let outcome = evaluate(&ours, at(5, 1), &others(&[1, 2, 3]));
        assert_eq!(survivors(outcome).candidate, member(5, 1));
        let as_voter = evaluate(&ours, at(5, 1), &others(&[1, 2, 5]));
        assert_eq!(as_voter, ProbeOutcome::Available);
    }

    #[test]
    fn needed_learner_with_the_best_log_is_awaited() {
        // Peer 3 is unreachable. Only peer 1 has the change that promotes peer 4, and peer 4 has
        // later entries from another leader.
        let ours = part(at(7, 1), at(5, 1), &[1, 2, 3, 4]);
        let others = |last| {
            [
                (member(2, 1), OF, part(at(5, 1), at(5, 1), &[1, 2, 3])),
                (member(4, 1), OF, part(last, at(5, 1), &[1, 2, 3])),
            ]
        };
        assert_eq!(
            evaluate(&ours, at(5, 1), &others(at(6, 2))),
            ProbeOutcome::Available
        );
        // The learner does not campaign if no candidate needs its vote.
        let mut ours = ours;
        ours.log.as_mut().unwrap().voters = first(&[1, 3, 5]);
        let outcome = evaluate(&ours, at(5, 1), &others(at(6, 2)));
        assert_eq!(survivors(outcome).candidate, member(4, 1));
    }

    #[test]
    fn rolled_back_member_neither_votes_nor_is_elected() {
        // Peer 3 has failed. Peer 1 knows that peer 2's store was rolled back, but peer 2 does not.
        let mut ours = part(at(5, 1), at(5, 1), &[1, 2, 3]);
        let ended = (member(3, 2), 0, nothing());
        let others = [(member(2, 1), OF, ours.clone()), ended];
        assert_eq!(evaluate(&ours, at(5, 1), &others), ProbeOutcome::Available);
        ours.rolled_back = first(&[2]);
        assert!(survivors(evaluate(&ours, at(5, 1), &others)).is_proved());
        let mut longer = ours.clone();
        longer.log.as_mut().unwrap().last = at(6, 1);
        longer.rolled_back.clear();
        let others = [(member(2, 1), OF, longer), others[1].clone()];
        assert_eq!(
            survivors(evaluate(&ours, at(5, 1), &others)).candidate,
            member(2, 1)
        );
    }

    #[test]
    fn candidate_has_all_entries_known_to_be_committed() {
        // Peer 4 has an uncommitted entry from a later term, at an index that peer 1 knows to be
        // committed.
        let ours = part(at(5, 1), at(5, 1), &[1, 2, 3]);
        let others = |has_floor| {
            let mut four = part(at(5, 2), at(4, 1), &[1, 2, 3]);
            four.log.as_mut().unwrap().has_floor = has_floor;
            [(member(4, 1), OF, four)]
        };
        assert_eq!(
            evaluate(&ours, at(4, 1), &others(true)),
            ProbeOutcome::RetryWithFloor(at(5, 1))
        );
        let candidate =
            |has_floor| survivors(evaluate(&ours, at(5, 1), &others(has_floor))).candidate;
        assert_eq!(candidate(false), member(1, 1));
        assert_eq!(candidate(true), member(4, 1));
    }

    #[test]
    fn lost_floor_entry_does_not_make_an_empty_log_eligible() {
        // The member that knew of entry 9 has started a new incarnation. Peer 4 has the best
        // remaining log, and peer 1 has no log.
        let mut empty = part(Position::ZERO, Position::ZERO, &[]);
        empty.log.as_mut().unwrap().has_floor = false;
        let mut four = part(at(5, 1), at(4, 1), &[2, 3, 4]);
        four.log.as_mut().unwrap().has_floor = false;
        let four = [(member(4, 1), OF, four)];
        assert_eq!(
            evaluate(&empty, at(9, 1), &four),
            ProbeOutcome::RetryWithFloor(at(4, 1))
        );
    }

    #[test]
    fn member_without_a_log_cannot_prove_quorum_loss() {
        let empty = part(Position::ZERO, Position::ZERO, &[]);
        let found = survivors(evaluate(&empty, Position::ZERO, &[]));
        assert!(found.missing.is_empty() && !found.is_proved());
    }

    #[test]
    fn a_voter_is_preferred_to_a_learner_with_an_equal_log() {
        let log = part(at(5, 1), at(5, 1), &[2, 3, 4]);
        let voter = (member(4, 1), OF, log.clone());
        let found = survivors(evaluate(&log, at(5, 1), &[voter]));
        assert_eq!(found.candidate, member(4, 1));
    }

    #[test]
    fn non_observer_is_preferred_among_equal_logs() {
        let mut ours = part(at(5, 1), at(5, 1), &[2, 3]);
        ours.log.as_mut().unwrap().is_observer = true;
        let four = (member(4, 1), OF, part(at(5, 1), at(5, 1), &[2, 3]));
        assert_eq!(
            survivors(evaluate(&ours, at(5, 1), &[four])).candidate,
            member(4, 1)
        );
    }
}
