//! Tests the TTLs of a map together with the timer of its group.

use std::time::Duration;

use smalti_collections::MapChange;
use smalti_consensus::application::{ApplyBudget, Effects};
use smalti_consensus::config::Config;
use smalti_consensus::ids::Term;
use smalti_consensus::storage::ChunkReader;

use super::operations::MapOperation as Operation;
use super::*;
use crate::collections::kinds::Map;

type Tokens = Map<u32, u8>;

const SECOND: Duration = Duration::from_secs(1);

/// A map, and the clock and timers of its group.
#[derive(Default)]
struct TimedMap {
    map: MachineUnderTest<Tokens>,
    effects: Effects,
}

impl TimedMap {
    fn apply(&mut self, operations: &[Operation<u32, u8>]) -> Outcome {
        let context = self.effects.context(Index(1), Term(1));
        let command = command::<Tokens>(operations);
        self.map
            .machine
            .apply(context, &command.command(0, None))
            .outcome
    }

    /// Advances the time by one entry, and returns whether the timer has fired.
    fn advance(&mut self, duration: Duration) -> bool {
        self.effects.advance(duration);
        let has_fired = self.effects.pop_due_timer().is_some();
        if has_fired {
            let context = self.effects.context(Index(1), Term(1));
            self.map.machine.expire(context);
        }
        has_fired
    }

    fn keys(&self) -> Vec<u32> {
        self.map.contents().keys().copied().collect()
    }
}

#[test]
fn keys_expire_at_their_deadlines_and_are_reported_as_removed() {
    let mut timed = TimedMap::default();
    timed.advance(100 * SECOND);
    timed.apply(&[Operation::InsertWithTtl(1, 0, 2 * SECOND)]);
    timed.apply(&[
        Operation::InsertWithTtl(2, 0, SECOND),
        Operation::InsertWithTtl(3, 0, Duration::MAX),
        Operation::InsertWithTtl(4, 0, Duration::ZERO),
    ]);
    let step = Duration::from_micros(1);
    let end = timed.map.history().end();
    timed.advance(SECOND - step);
    assert_eq!(timed.keys(), [1, 2, 3]);
    timed.advance(step);
    assert_eq!(timed.keys(), [1, 3]);
    timed.advance(SECOND);
    assert_eq!(timed.keys(), [3]);
    assert!(!timed.advance(1_000_000 * SECOND));
    let history = timed.map.history();
    let entries = (end..history.end()).map(|number| history.get(number).flatten().unwrap());
    let changes = entries.flat_map(|entry| entry.changes.iter().cloned());
    let changes: Vec<_> = changes.map(Tokens::change).collect();
    assert_eq!(changes, [4, 2, 1].map(MapChange::Removed));
}

#[test]
fn writes_without_a_ttl_remove_the_ttl_and_cancel_the_timer() {
    let exchange = |new| Operation::CompareExchange {
        key: 1,
        expected: Some(0),
        new,
    };
    let table = [
        Operation::Insert(1, 1),
        Operation::Extend(vec![(1, 1)]),
        exchange(Some(1)),
        exchange(None),
        Operation::SetTtl(1, None),
        Operation::Remove(1),
        Operation::RemoveMany(vec![1]),
        Operation::Clear,
    ];
    for operation in table {
        let mut timed = TimedMap::default();
        timed.apply(&[Operation::InsertWithTtl(1, 0, SECOND)]);
        timed.apply(std::slice::from_ref(&operation));
        assert!(!timed.advance(SECOND), "{operation:?}");
    }
}

#[test]
fn failed_writes_retain_the_ttl() {
    let mut timed = TimedMap::default();
    let inserted = timed.apply(&[Operation::InsertIfAbsent(1, 7, Some(SECOND))]);
    assert_eq!(inserted, Outcome::Applied(vec![reply(Ok::<(), u8>(()))]));
    let present = timed.apply(&[Operation::InsertIfAbsent(1, 8, None)]);
    assert_eq!(present, Outcome::Applied(vec![reply(Err::<(), u8>(7))]));
    timed.apply(&[Operation::CompareExchange {
        key: 1,
        expected: None,
        new: Some(8),
    }]);
    let require = Operation::Require {
        key: 1,
        expected: None,
    };
    let aborted = timed.apply(&[Operation::SetTtl(1, None), require]);
    assert_eq!(aborted, Outcome::ConditionFailed(1));
    timed.advance(SECOND);
    assert!(timed.keys().is_empty());
}

#[test]
fn set_ttl_restarts_the_ttl_of_an_existing_key_only() {
    let mut timed = TimedMap::default();
    timed.apply(&[Operation::InsertWithTtl(1, 0, 2 * SECOND)]);
    timed.advance(SECOND);
    let outcome = timed.apply(&[
        Operation::SetTtl(1, Some(2 * SECOND)),
        Operation::SetTtl(2, Some(SECOND)),
    ]);
    assert_eq!(outcome, Outcome::Applied(vec![reply(true), reply(false)]));
    assert!(!timed.advance(SECOND));
    timed.advance(SECOND);
    assert!(timed.keys().is_empty());
}

#[test]
fn each_firing_removes_a_bounded_number_of_keys() {
    let mut timed = TimedMap::default();
    let insert = |key| Operation::InsertWithTtl(key, 0, SECOND);
    timed.apply(&(0..4_098).map(insert).collect::<Vec<_>>());
    timed.advance(SECOND);
    assert_eq!(timed.keys(), [4_096, 4_097]);
    timed.advance(Duration::from_micros(1));
    assert!(timed.keys().is_empty());
}

#[test]
fn snapshots_contain_the_deadlines() {
    let mut timed = TimedMap::default();
    timed.apply(&[
        Operation::InsertWithTtl(3, 0, SECOND),
        Operation::Insert(2, 0),
        Operation::InsertWithTtl(1, 0, 2 * SECOND),
    ]);
    let chunks = timed.map.freeze().chunks(1);
    timed.map = MachineUnderTest::default();
    timed
        .map
        .machine
        .restore(ChunkReader::new(&chunks))
        .unwrap();
    assert_eq!(timed.map.freeze().chunks(1), chunks);
    timed.advance(SECOND);
    assert_eq!(timed.keys(), [1, 2]);
    timed.advance(SECOND);
    assert_eq!(timed.keys(), [2]);
}

#[test]
fn an_expiry_costs_only_the_keys_that_are_due() {
    let mut timed = TimedMap::default();
    let mut batch = crate::collections::kinds::Batch::<Tokens>::new();
    for key in 0..100 {
        batch.insert_with_ttl(key, 0, SECOND * key);
    }
    timed.map.apply(Index(1), &batch.operations);
    let exceeds = |seconds| {
        let mut config = Config::default();
        config.inline_bytes_max = 0;
        let mut budget = ApplyBudget::new(&config);
        let machine = &timed.map.machine;
        machine.charge_expiry(SECOND * seconds, &mut budget);
        budget.is_exceeded()
    };
    assert!(!exceeds(2) && exceeds(20));
}
