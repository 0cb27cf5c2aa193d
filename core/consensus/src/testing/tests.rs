use bytes::Bytes;
use smalti_base::id::{Digest, Incarnation, PeerId};

use super::agreed::Departures;
use super::*;
use crate::application::OutputsBuilder;
use crate::driver::Outcome;
use crate::entries::{Configuration, Entry, Payload, Seal, Summary};
use crate::ids::{Generation, Index, Member, Position, Term, Version};

fn generation(number: u8) -> Generation {
    Generation(Digest::from_bytes([number; 32]))
}

fn agreed() -> GenerationHistory {
    GenerationHistory::new(generation(1))
}

fn member(number: u8) -> Member {
    Member {
        peer: PeerId::from_bytes([number; 32]),
        incarnation: Incarnation::from_bytes([number; 16]),
    }
}

fn at(index: u64) -> Position {
    Position {
        term: Term(1),
        index: Index(index),
    }
}

fn entry(index: u64, term: u64, payload: Payload) -> Entry {
    Entry {
        term: Term(term),
        index: Index(index),
        payload,
    }
}

fn configuration(numbers: &[u8]) -> Configuration {
    Configuration {
        voters: numbers.iter().map(|number| member(*number)).collect(),
        ..Configuration::default()
    }
}

/// Commits the configurations in order.
fn configure(configurations: &[Configuration], departures: &Departures) -> GenerationHistory {
    let mut agreed = agreed();
    for (index, configuration) in (1..).zip(configurations) {
        let entry = entry(index, 1, Payload::Configuration(configuration.clone()));
        agreed.commit(member(0), Term(1), &entry, departures);
    }
    agreed
}

/// Returns the three configurations of a change from `old` to `new`.
fn change(old: &[u8], new: &[u8]) -> [Configuration; 3] {
    let old = configuration(old);
    let new = configuration(new);
    let joint = old.joint(&new.voters, |_| false);
    [old, joint, new]
}

fn commit(agreed: &mut GenerationHistory, entry: &Entry) -> bool {
    agreed.commit(member(0), entry.term, entry, &Departures::default())
}

fn effect(index: u64) -> Effect {
    Effect {
        index: Index(index),
        command: Bytes::from_static(b"a"),
        output: Bytes::from_static(b"1"),
    }
}

/// Acknowledges `effect` to an application, in generation 1.
fn acknowledge(ledger: &mut Ledger, effect: &Effect) {
    let version = Version {
        generation: generation(1),
        index: effect.index,
    };
    let mut outputs = OutputsBuilder::default();
    outputs.push(&effect.output);
    let outcome = Outcome::Applied(version, outputs.finish(effect.index));
    ledger.record_outcome(&LastStatus::new(0), &effect.command, &outcome);
}

fn seal(of: u8, into: u8, index: u64) -> Seal {
    Seal {
        summary: Summary::empty(generation(of)),
        commands: 3,
        into: generation(into),
        at: at(index),
    }
}

#[test]
fn same_entry_can_be_reported_as_committed_twice() {
    let mut agreed = agreed();
    assert!(commit(&mut agreed, &entry(3, 2, Payload::Blank)));
    assert!(!commit(&mut agreed, &entry(3, 2, Payload::Blank)));
    assert_eq!(agreed.last(), Index(3));
}

#[test]
#[should_panic(expected = "state machine safety")]
fn detects_different_entries_at_committed_index() {
    let mut agreed = agreed();
    commit(&mut agreed, &entry(3, 2, Payload::Blank));
    commit(&mut agreed, &entry(3, 2, Payload::SnapshotPoint));
}

#[test]
#[should_panic(expected = "election safety")]
fn detects_two_leaders_in_one_term() {
    let mut agreed = agreed();
    agreed.record_leader(Term(2), member(1), 0);
    agreed.record_leader(Term(3), member(2), 0);
    agreed.record_leader(Term(2), member(2), 0);
}

#[test]
#[should_panic(expected = "election safety")]
fn detects_leader_resuming_term_after_restart() {
    let mut agreed = agreed();
    agreed.record_leader(Term(2), member(1), 0);
    agreed.record_leader(Term(2), member(1), 1);
}

#[test]
fn logs_may_differ_at_entries_of_different_terms() {
    let mut agreed = agreed();
    let blank = entry(3, 2, Payload::Blank);
    let point = entry(3, 3, Payload::SnapshotPoint);
    agreed.record_append(member(1), &blank, None);
    agreed.record_append(member(2), &point, Some(Term(1)));
    agreed.record_append(member(2), &blank, Some(Term(2)));
    agreed.record_append(member(3), &point, Some(Term(1)));
}

#[test]
#[should_panic(expected = "log matching")]
fn detects_different_entries_with_same_index_and_term() {
    let mut agreed = agreed();
    agreed.record_append(member(1), &entry(3, 2, Payload::Blank), None);
    agreed.record_append(member(2), &entry(3, 2, Payload::SnapshotPoint), None);
}

#[test]
#[should_panic(expected = "log matching")]
fn detects_different_predecessors_of_same_entry() {
    let mut agreed = agreed();
    agreed.record_append(member(1), &entry(3, 2, Payload::Blank), Some(Term(2)));
    agreed.record_append(member(2), &entry(3, 2, Payload::Blank), Some(Term(1)));
}

#[test]
#[should_panic(expected = "leader completeness")]
fn detects_leader_missing_committed_entry() {
    let mut agreed = agreed();
    let committed = entry(1, 2, Payload::Blank);
    commit(&mut agreed, &committed);
    agreed.check_leader_completeness(Term(2), member(1), Index(1), |_| None);
    agreed.check_leader_completeness(Term(3), member(1), Index(1), |_| Some(&committed));
    agreed.check_leader_completeness(Term(3), member(1), Index(2), |_| None);
    agreed.check_leader_completeness(Term(3), member(1), Index(1), |_| None);
}

#[test]
#[should_panic(expected = "votes in term 2 for")]
fn detects_two_votes_in_one_term() {
    let mut agreed = agreed();
    agreed.votes(Term(2), member(1), member(2), 0);
    agreed.votes(Term(2), member(1), member(2), 1);
    assert!(agreed.has_voted_before(Term(2), member(1), member(3), 1));
    agreed.votes(Term(2), member(1), member(3), 1);
}

#[test]
fn a_quorum_is_more_than_half_of_the_old_and_of_the_new_voters() {
    let [old, joint, new] = change(&[1, 2, 3], &[3, 4, 5, 6]);
    let is_quorum = |configuration, numbers: &[u8]| {
        let agrees = |voter: &Member| numbers.iter().any(|number| member(*number) == *voter);
        Majorities::of(configuration, agrees).is_quorum()
    };
    assert!(is_quorum(&old, &[1, 2]) && !is_quorum(&old, &[1, 4, 5]));
    assert!(is_quorum(&new, &[4, 5, 6]) && !is_quorum(&new, &[3, 4]));
    assert!(is_quorum(&joint, &[1, 3, 4, 5]));
    assert!(!is_quorum(&joint, &[1, 2, 3, 4]) && !is_quorum(&joint, &[3, 4, 5, 6]));
    assert!(!is_quorum(&Configuration::default(), &[1]));
}

#[test]
fn voters_change_through_a_joint_configuration() {
    let mut departures = Departures::default();
    configure(&change(&[1, 2, 3], &[3, 4, 5]), &departures);
    departures.leaving.insert(member(3).peer);
    let agreed = configure(&change(&[1, 2, 3], &[1, 2]), &departures);
    assert_eq!(agreed.configuration(), Some(&configuration(&[1, 2])));
}

#[test]
#[should_panic(expected = "joint consensus: at 2")]
fn detects_change_without_joint_configuration() {
    let [old, _, new] = change(&[1, 2, 3], &[1, 2, 4]);
    configure(&[old, new], &Departures::default());
}

#[test]
#[should_panic(expected = "joint consensus: at 3")]
fn detects_wrong_successor_of_joint_configuration() {
    let [old, joint, _] = change(&[1, 2, 3], &[1, 2, 4]);
    configure(
        &[old, joint, configuration(&[1, 2, 5])],
        &Departures::default(),
    );
}

#[test]
#[should_panic(expected = "3 voters become 2")]
fn detects_demotion_to_two_voters() {
    configure(&change(&[1, 2, 3], &[1, 2]), &Departures::default());
}

#[test]
#[should_panic(expected = "state diverged")]
fn detects_diverged_states() {
    let mut agreed = agreed();
    agreed.record_applied(member(1), Index(7), 5);
    agreed.record_applied(member(2), Index(8), 6);
    agreed.record_applied(member(2), Index(7), 6);
}

#[test]
#[should_panic(expected = "others have applied it as")]
fn detects_command_applied_at_two_indexes() {
    let mut agreed = agreed();
    agreed.effect(member(1), &effect(2));
    agreed.effect(member(2), &effect(2));
    agreed.effect(member(2), &effect(3));
}

#[test]
#[should_panic(expected = "after Seal")]
fn detects_command_applied_after_seal() {
    let mut agreed = agreed();
    agreed.merging.seal(seal(1, 2, 1));
    commit(&mut agreed, &entry(2, 1, Payload::Blank));
    agreed.effect(member(1), &effect(2));
}

#[test]
fn reopened_generation_applies_commands() {
    let mut agreed = agreed();
    agreed.merging.seal(seal(1, 2, 1));
    assert!(agreed.merging.sealed().is_some());
    commit(&mut agreed, &entry(2, 1, Payload::Reopened { seal: at(1) }));
    assert_eq!(agreed.merging.sealed(), None);
    commit(&mut agreed, &entry(3, 1, Payload::Blank));
    agreed.effect(member(1), &effect(3));
}

#[test]
fn late_seal_ignores_commands_after_reopening() {
    let mut agreed = agreed();
    agreed.merging.seal(seal(1, 2, 1));
    commit(&mut agreed, &entry(2, 1, Payload::Reopened { seal: at(1) }));
    agreed.merging.record_command_count(9);
    agreed.merging.seal(seal(1, 2, 1));
}

#[test]
#[should_panic(expected = "has applied 9 commands")]
fn detects_seal_that_counts_too_few_commands() {
    let mut agreed = agreed();
    agreed.merging.record_command_count(9);
    agreed.merging.seal(seal(1, 2, 1));
}

#[test]
#[should_panic(expected = "form a cycle")]
fn detects_cycle_of_seals() {
    let mut ledger = Ledger::default();
    for (of, into) in [(1, 2), (2, 3), (3, 1)] {
        let seal = seal(of, into, 1);
        ledger.agreed(seal.generation()).merging.seal(seal);
        ledger.check_no_seal_cycle(&seal);
    }
}

/// Seals generation 1 for 2, reopens it, and then seals 2 for 1 and 1 for `last_target`.
fn ledger_with_a_lifted_seal(last_target: u8) -> Ledger {
    let mut ledger = Ledger::default();
    let first = ledger.agreed(generation(1));
    first.merging.seal(seal(1, 2, 1));
    first
        .merging
        .commit(&entry(2, 1, Payload::Reopened { seal: at(1) }));
    for seal in [seal(2, 1, 1), seal(1, last_target, 3)] {
        ledger.agreed(seal.generation()).merging.seal(seal);
        ledger.check_no_seal_cycle(&seal);
    }
    ledger
}

#[test]
fn lifted_seal_that_a_lagging_member_applies_forms_no_cycle() {
    ledger_with_a_lifted_seal(3).check_no_seal_cycle(&seal(1, 2, 1));
}

#[test]
#[should_panic(expected = "form a cycle")]
fn detects_cycle_after_lifted_seal() {
    ledger_with_a_lifted_seal(2);
}

#[test]
fn acknowledgement_raises_read_floor() {
    let mut ledger = Ledger::default();
    ledger.agreed(generation(1)).effect(member(1), &effect(2));
    let before = ledger.floor();
    acknowledge(&mut ledger, &effect(2));
    assert_ne!(ledger.floor(), before);
}

#[test]
#[should_panic(expected = "but was applied as")]
fn detects_acknowledgement_at_wrong_index() {
    let mut ledger = Ledger::default();
    ledger.agreed(generation(1)).effect(member(1), &effect(2));
    acknowledge(&mut ledger, &effect(3));
}

#[test]
#[should_panic(expected = "cancelled or rejected")]
fn detects_applied_command_reported_as_cancelled() {
    let mut ledger = Ledger::default();
    ledger.agreed(generation(1)).effect(member(1), &effect(2));
    ledger.record_outcome(&LastStatus::new(0), &effect(2).command, &Outcome::Cancelled);
}

#[test]
#[should_panic(expected = "was proved to have ended")]
fn detects_acknowledgement_in_ended_generation() {
    let mut ledger = Ledger::default();
    ledger.mark_ended(generation(1));
    let version = Version {
        generation: generation(1),
        index: Index(2),
    };
    ledger.check_late_acknowledgement(&version, || true);
    ledger.check_late_acknowledgement(&version, || false);
}
