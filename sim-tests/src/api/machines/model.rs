//! The observations of a world of state machines, and the oracles that compare them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use smalti::groups::Term;

use super::counter::CounterState;
use crate::api::excuses::FAILOVER;
use crate::api::journal::{Journal, Period, ProcessIndex, Stamp};
use crate::api::process::AppProcess;

pub(super) const TASK_RESTARTED: &str = "a leader's task started again in a later term";
pub(super) const WAIT_SURVIVED: &str = "a wait ended after a fault";
pub(super) const BONUS_REFUSED: &str = "an old member prevented a command of the new version";
pub(super) const BONUS_APPLIED: &str = "a command of the new version followed an upgrade";
pub(super) const ERASED_SKIPPED: &str = "a consumer skipped the events that a restore had erased";
pub(in crate::api) const COVERAGE: [&str; 5] = [
    TASK_RESTARTED,
    WAIT_SURVIVED,
    BONUS_REFUSED,
    BONUS_APPLIED,
    ERASED_SKIPPED,
];

#[derive(Debug)]
struct SeenState {
    state: CounterState,
    /// The time at which a call first returned the state.
    at: Stamp,
}

#[derive(Debug, Default)]
pub(in crate::api) struct MachineRecords {
    /// The states that calls have returned, by their number of changes.
    states: BTreeMap<u64, SeenState>,
    /// The number of orders that the application has submitted.
    pub(super) orders: u64,
    /// The orders whose errors have reported that they had no effect.
    pub(super) refused: BTreeSet<u64>,
    /// The order that consumers have received at each offset.
    pub(super) received: BTreeMap<u64, u64>,
    /// The process whose task has started in each term.
    pub(super) leaders: BTreeMap<Term, ProcessIndex>,
    /// The version of the latest process of each member.
    pub(super) versions: BTreeMap<usize, u32>,
    /// The old nodes whose next process has the new version.
    pub(super) upgraded: BTreeSet<usize>,
    /// The highest number of changes that a wait requires.
    pub(super) awaited: u64,
    pub(super) backups: Vec<Bytes>,
    /// The time in which each restore can interrupt another one, or a backup.
    pub(super) restores: Vec<Period>,
}

impl MachineRecords {
    /// Returns the latest state that a call has returned.
    pub(super) fn latest(&self) -> Option<&CounterState> {
        self.states.values().next_back().map(|seen| &seen.state)
    }

    /// Returns the number of changes that a linearizable read must see from now on.
    pub(super) fn changes(&self) -> u64 {
        self.latest().map_or(0, |state| state.changes)
    }

    /// Returns the time at which a call first returned a state that `holds`.
    pub(super) fn first_seen(&self, holds: impl Fn(&CounterState) -> bool) -> Option<Stamp> {
        let matching = self.states.values().filter(|seen| holds(&seen.state));
        matching.map(|seen| seen.at).min()
    }

    pub(super) fn has_old_member(&self) -> bool {
        self.versions.values().any(|version| *version == 0)
    }

    /// Checks that all observations belong to the history of the `last` state, which has each
    /// order at most once, and no refused one.
    pub(super) fn check_history(&self, last: &CounterState) -> Result<(), String> {
        let orders = &last.orders;
        let mut states = self.states.values();
        if let Some(seen) = states.find(|seen| !orders.starts_with(&seen.state.orders)) {
            return Err(format!("orders are lost: {last:?} follows {seen:?}"));
        }
        let mut ids = BTreeSet::new();
        for id in orders {
            if !ids.insert(id) {
                return Err(format!("an order is applied twice: {id} in {orders:?}"));
            }
            if self.refused.contains(id) {
                return Err(format!("a refused order is applied: {id} in {orders:?}"));
            }
        }
        let mut received = self.received.iter();
        match received.find(|(offset, id)| orders.get(**offset as usize) != Some(*id)) {
            Some((offset, id)) => Err(format!(
                "a consumer receives a wrong event: {id} at offset {offset} of {orders:?}"
            )),
            None => Ok(()),
        }
    }
}

impl Journal {
    /// Returns the time in which a healthy group answers a call. A client may first have to connect
    /// to a member, or to move to the leader.
    pub(super) fn response_limit(&self) -> Duration {
        Duration::from_secs(2) + 12 * self.setup.longest_round_trip()
    }
}

impl AppProcess {
    /// Records a result, which must have at least `floor` changes.
    pub(super) fn observe(&self, call: &str, state: &CounterState, floor: u64) {
        let mut journal = self.journal();
        let at = journal.stamp();
        let seen = journal.machines.states.entry(state.changes);
        let seen = seen.or_insert_with(|| SeenState {
            state: state.clone(),
            at,
        });
        let other = (seen.state != *state).then(|| format!("{seen:?}"));
        drop(journal);
        if state.changes < floor {
            self.fail(format_args!(
                "{call} returns a stale state: expected {floor} changes at {:?}, in {state:?}",
                at.time
            ));
        } else if let Some(other) = other {
            self.fail(format_args!(
                "{call} returns a state of another history: {state:?} instead of {other}"
            ));
        }
    }

    /// Records a violation, unless a fault has disturbed the group since `from`.
    pub(super) fn fail_unless_disturbed(&self, from: Stamp, violation: impl Display) {
        let period = from.until(self.journal().stamp());
        if self.journal().is_disturbed(period) {
            self.journal().coverage.reach(FAILOVER.name);
        } else {
            self.fail(format_args!("{violation} ({period})"));
        }
    }

    /// Checks that a call which could have ended since `from` has not taken too long.
    pub(super) fn check_delay(&self, call: &str, from: Stamp) {
        let length = from.until(self.journal().stamp()).length();
        if length > self.journal().response_limit() {
            self.fail_unless_disturbed(from, format_args!("{call} is delayed without a cause"));
        }
    }
}
