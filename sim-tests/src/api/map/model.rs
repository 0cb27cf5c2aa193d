//! The oracles of the map: what a read may return, and which results of writes are honest.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use smalti::collections::Version;
use smalti::groups::{Generation, Index};
use smalti_sim::history::{ClientId, History};
use smalti_sim::linearizability::{CheckResult, Checker, Model};
use smalti_sim::time::SimTime;

use super::selections::SelectedRows;
use super::transactions::TransactionRecord;
use crate::api::excuses::Finding;
use crate::api::journal::{
    CallIndex, CallRecord, CallResult, HandleRole, Journal, Method, ProcessIndex, Stamp,
};
use crate::api::world::Credential;

pub(super) const KEYS: u8 = 16;
/// Two keys that every write changes together.
pub(super) const PAIR: [u8; 2] = [3, 4];
/// The keys whose balances add up to zero. An absent key has a balance of zero.
pub(super) const ACCOUNTS: [u8; 3] = [9, 10, 11];
/// The keys of which at most [`TAKEN_SEATS_MAX`] are present.
pub(super) const SEATS: RangeInclusive<u8> = 12..=KEYS - 1;
pub(super) const TAKEN_SEATS_MAX: usize = 2;

/// A value without its padding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MapRow {
    pub(super) id: u64,
    pub(super) balance: i64,
}

pub(super) type MapContents = BTreeMap<u8, MapRow>;

/// Checks the rules that hold at every version, for the keys that a read `covers`.
pub(super) fn check_invariants(
    contents: &MapContents,
    covers: impl Fn(&u8) -> bool,
) -> Result<(), &'static str> {
    let [first, second] = PAIR.map(|key| contents.get(&key));
    let accounts = ACCOUNTS.iter().filter_map(|key| contents.get(key));
    if PAIR.iter().all(&covers) && first != second {
        Err("a read observes a part of a batch")
    } else if ACCOUNTS.iter().all(&covers) && accounts.map(|it| it.balance).sum::<i64>() != 0 {
        Err("the balances that a read observes do not add up")
    } else if contents.range(SEATS).count() > TAKEN_SEATS_MAX {
        Err("a bounded range overflows")
    } else {
        Ok(())
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::api) struct MapState {
    pub(super) version: Version,
    pub(super) contents: MapContents,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum KeyOperation {
    Get,
    Put(Option<u64>),
    PutIf {
        expected: Option<u64>,
        new: u64,
    },
    /// A removal that may happen at any time after this delay.
    Expire(Duration),
}

/// The value of a key, as far as it is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum KeyValue {
    Unknown,
    Known(Option<u64>),
}

/// The part of a call that concerns one key.
#[derive(Debug)]
struct KeyAccess {
    call: CallIndex,
    key: u8,
    operation: KeyOperation,
    previous: KeyValue,
}

/// The contents that a read or a watch has returned.
#[derive(Debug)]
struct Sighting {
    process: ProcessIndex,
    at: Stamp,
    state: MapState,
}

/// A read of some of the keys.
#[derive(Debug)]
struct PartialSighting {
    keys: Vec<u8>,
    sighting: Sighting,
}

/// A state that has lasted until the next change of a watch.
#[derive(Debug)]
struct LastingState {
    state: MapState,
    replaced_at: Index,
}

/// An insertion that a watch has yielded.
#[derive(Clone, Copy, Debug)]
pub(super) struct Insertion {
    pub(super) key: u8,
    pub(super) id: u64,
    pub(super) version: Version,
}

#[derive(Debug, Default)]
pub(in crate::api) struct MapRecords {
    accesses: Vec<KeyAccess>,
    sightings: Vec<Sighting>,
    partial_sightings: Vec<PartialSighting>,
    lasting_states: Vec<LastingState>,
    insertions: Vec<Insertion>,
    pub(super) transactions: Vec<TransactionRecord>,
    pub(in crate::api) has_large_values: bool,
}

impl MapRecords {
    pub(super) fn access(&mut self, call: CallIndex, key: u8, operation: KeyOperation) {
        self.accesses.push(KeyAccess {
            call,
            key,
            operation,
            previous: KeyValue::Unknown,
        });
    }

    /// Discards the accesses of a transaction whose attempt has not been committed.
    pub(super) fn forget_accesses(&mut self, call: CallIndex) {
        self.accesses.retain(|access| access.call != call);
    }

    /// Records that `keys` had the values in `contents` before `call`.
    pub(super) fn saw_all(
        &mut self,
        call: CallIndex,
        keys: impl IntoIterator<Item = u8>,
        contents: &MapContents,
    ) {
        for key in keys {
            let is_written = |it: &KeyAccess| it.call == call && it.key == key;
            if !self.accesses.iter().any(is_written) {
                self.access(call, key, KeyOperation::Get);
            }
            self.saw(call, key, contents.get(&key).map(|row| row.id));
        }
    }

    /// Records that a watch has yielded no change between `state` and `replaced_at`.
    pub(super) fn lasted(&mut self, state: &MapState, replaced_at: Index) {
        let state = state.clone();
        self.lasting_states
            .push(LastingState { state, replaced_at });
    }

    /// Returns the earliest state of `generation` that any process has seen.
    pub(super) fn first_state(&self, generation: Generation) -> Option<MapState> {
        let states = self.sightings.iter().map(|sighting| &sighting.state);
        let states = states.filter(|state| state.version.generation == generation);
        states.min_by_key(|state| state.version.index).cloned()
    }

    /// Records the value that `key` had before `call`.
    pub(super) fn saw(&mut self, call: CallIndex, key: u8, previous: Option<u64>) {
        let accesses = self.accesses.iter_mut();
        for access in accesses.filter(|access| access.call == call && access.key == key) {
            access.previous = KeyValue::Known(previous);
        }
    }
}

/// The keys of one generation, as independent registers.
struct KeyRegisters {
    initial: KeyValue,
}

impl Model for KeyRegisters {
    type Op = (u8, KeyOperation);
    type Output = KeyValue;
    type State = KeyValue;
    type Key = u8;

    fn key(&self, (key, _): &Self::Op) -> u8 {
        *key
    }

    fn initial(&self, _: &u8) -> KeyValue {
        self.initial
    }

    fn step(
        &self,
        state: &KeyValue,
        (_, operation): &Self::Op,
        output: Option<&KeyValue>,
    ) -> Option<KeyValue> {
        let previous = match (*state, output.copied().unwrap_or(KeyValue::Unknown)) {
            (known, KeyValue::Unknown) | (KeyValue::Unknown, known) => known,
            (state, seen) => (state == seen).then_some(state)?,
        };
        Some(match *operation {
            KeyOperation::Put(new) => KeyValue::Known(new),
            KeyOperation::Expire(_) => KeyValue::Known(None),
            KeyOperation::PutIf { expected, new } if previous == KeyValue::Known(expected) => {
                KeyValue::Known(Some(new))
            }
            KeyOperation::Get | KeyOperation::PutIf { .. } => previous,
        })
    }

    fn is_read(&self, (_, operation): &Self::Op, _: Option<&KeyValue>) -> bool {
        *operation == KeyOperation::Get && self.initial != KeyValue::Unknown
    }
}

impl Journal {
    /// Records the contents that a process has seen, and checks them against earlier sightings.
    pub(super) fn observe(&mut self, process: ProcessIndex, state: &MapState) {
        if let Err(violation) = check_invariants(&state.contents, |_| true) {
            self.fail(format!("{violation}: {state:?}"));
        }
        let mut earlier = self.map.sightings.iter().map(|sighting| &sighting.state);
        if let Some(other) = earlier.find(|other| other.version == state.version && *other != state)
        {
            self.fail(format!(
                "reads and watches disagree about the contents of one version: {other:?}, {state:?}"
            ));
        }
        let at = self.stamp();
        let state = state.clone();
        self.map.sightings.push(Sighting { process, at, state });
    }

    /// Records the rows that a process has read at `version`.
    pub(super) fn observe_rows(
        &mut self,
        process: ProcessIndex,
        version: Version,
        rows: SelectedRows,
    ) {
        let SelectedRows { keys, contents } = rows;
        let at = self.stamp();
        let state = MapState { version, contents };
        self.map.partial_sightings.push(PartialSighting {
            keys: Vec::from_iter(keys),
            sighting: Sighting { process, at, state },
        });
    }

    /// Checks each read of some keys against the complete states that are known for its version.
    fn check_partial_sightings(&self) -> Result<(), String> {
        for PartialSighting { keys, sighting } in &self.map.partial_sightings {
            let MapState { version, contents } = &sighting.state;
            let read = self.map.sightings.iter().map(|it| &it.state);
            let watched = self.map.lasting_states.iter().filter(|it| {
                it.state.version.generation == version.generation
                    && (it.state.version.index..it.replaced_at).contains(&version.index)
            });
            let mut known = read
                .filter(|state| state.version == *version)
                .chain(watched.map(|it| &it.state));
            let differs = |state: &&MapState| {
                keys.iter()
                    .any(|key| state.contents.get(key) != contents.get(key))
            };
            if let Some(state) = known.find(differs) {
                return Err(format!(
                    "rows do not match their version: keys {keys:?} of {sighting:?}, {state:?}"
                ));
            }
        }
        Ok(())
    }

    /// Records an insertion, and checks that its value was not inserted at another version.
    pub(super) fn observe_insertion(&mut self, new: Insertion) {
        let repeats = |old: &&Insertion| {
            (old.key, old.id) == (new.key, new.id)
                && old.version.generation == new.version.generation
                && old.version.index != new.version.index
        };
        if let Some(old) = self.map.insertions.iter().find(repeats) {
            self.fail(format!("a write is applied twice: {old:?}, {new:?}"));
        }
        self.map.insertions.push(new);
    }

    /// Checks the map, and returns the findings for its generations and calls.
    pub(in crate::api) fn check_map(&self) -> Vec<Finding> {
        let sightings = [self.check_sightings(), self.check_partial_sightings()];
        let mut findings = Vec::from(sightings.map(|result| result.map(|()| None)));
        let mut served: Vec<&CallRecord> = self
            .calls
            .iter()
            .filter(|call| call.version.is_some())
            .collect();
        served.retain(|call| !self.is_foreign(call));
        served.sort_by_key(|call| call.period.until);
        let mut generations = Vec::new();
        for (position, call) in served.iter().enumerate() {
            let generation = generation_of(call).expect("the call has a version");
            if self
                .deletions
                .iter()
                .any(|it| it.generation == generation && it.at < call.period.from)
            {
                let violation = format!(
                    "a deleted generation serves a call that began afterwards: {}",
                    self.describe(call)
                );
                findings.push(self.excuse_loss(call.period).map(Some).ok_or(violation));
            }
            findings.push(self.check_single_generation(&served[..position], call));
            findings.push(self.check_retention(&served[..position], call));
            if !generations.contains(&generation) {
                generations.push(generation);
                let previous = served[..position].iter().max_by_key(|it| it.period.from);
                findings.push(self.check_generation(generation, previous.copied(), call));
            }
        }
        findings
    }

    /// Checks that no other generation has acknowledged a write between `call` and an earlier write
    /// of its generation.
    fn check_single_generation(&self, earlier: &[&CallRecord], call: &CallRecord) -> Finding {
        let mut writes = earlier.iter().filter(|it| is_write(it));
        let Some(first) = writes.find(|it| generation_of(it) == generation_of(call)) else {
            return Ok(None);
        };
        let between = first.period.until.until(call.period.from);
        let is_rival = |it: &&&CallRecord| {
            generation_of(it) != generation_of(call) && between.contains(it.period)
        };
        let Some(rival) = writes.find(is_rival).filter(|_| is_write(call)) else {
            return Ok(None);
        };
        let excuse = self.excuse_split_brain(first.period.from.until(call.period.until));
        excuse.map(Some).ok_or_else(|| {
            let [rival, call] = [rival, call].map(|it| self.describe(it));
            format!("two generations acknowledge writes in turn: {rival}; {call}")
        })
    }

    /// Checks that the member of `call` has not left a generation in which it has acknowledged a
    /// write, unless copies were lost or the operator has chosen another generation.
    fn check_retention(&self, earlier: &[&CallRecord], call: &CallRecord) -> Finding {
        let is_member = |it| self.handle(it).role != HandleRole::Client;
        let mut writes = earlier.iter().filter(|it| is_write(it));
        let write = writes.rfind(|it| it.handle == call.handle && it.handle.is_some_and(is_member));
        let Some(write) = write.filter(|it| generation_of(it) != generation_of(call)) else {
            return Ok(None);
        };
        let period = write.period.from.until(call.period.until);
        let is_chosen = self.operated.is_some_and(|at| at < period.until);
        if is_chosen
            || !self.has_writer(write.period.until.until(period.until))
            || self.first_deletion(period).is_some()
            || self.excuse_lost_copies(period).is_some()
        {
            return Ok(None);
        }
        let [write, call] = [write, call].map(|it| self.describe(it));
        Err(format!(
            "a member discards an acknowledged write without an operator: {write}; {call}"
        ))
    }

    /// Returns whether a call of the guest cannot have reached the group of the members.
    fn is_foreign(&self, call: &CallRecord) -> bool {
        self.is_unauthorized(call) && self.setup.guest != Some(Credential::WriteKey)
    }

    /// Returns whether the generation that has served `call` has acknowledged no write, and may be
    /// younger than one whose creator has failed before the confirmation.
    fn may_yield_to_unconfirmed(&self, call: &CallRecord) -> bool {
        let mut results = self.calls.iter().filter(|it| it.version.is_some());
        let first = results.clone().map(|it| it.period.until).min();
        let is_own = |it: &CallRecord| is_write(it) && generation_of(it) == generation_of(call);
        self.faults.iter().any(|it| Some(it.period.from) < first) && !results.any(is_own)
    }

    /// Checks a generation whose first result was returned by `first`. `previous` is the latest
    /// call of an earlier generation.
    fn check_generation(
        &self,
        generation: Generation,
        previous: Option<&CallRecord>,
        first: &CallRecord,
    ) -> Finding {
        let since = previous.map_or_else(Stamp::default, |call| call.period.from);
        let period = since.until(first.period.until);
        let excuse = self.excuse_loss(period);
        // An in-memory group ends with its last writer, or continues from the state of a reader.
        let since = previous.map_or_else(Stamp::default, |call| call.period.until);
        let has_ended = !self.setup.is_durable && !self.has_writer(since.until(period.until));
        let is_explained = previous.is_none_or(|call| self.may_yield_to_unconfirmed(call))
            || has_ended
            || self.first_deletion(period).is_some();
        if !is_explained && excuse.is_none() {
            return Err(format!(
                "a new generation replaces the acknowledged writes without a cause: {}",
                self.describe(first)
            ));
        }
        // Only a node that has missed a deletion can pass on the deleted contents.
        let mut deleted = self.deletions.iter().map(|deletion| deletion.generation);
        let is_erased = deleted.any(|it| previous.and_then(generation_of) == Some(it))
            && !self.is_disturbed(period);
        let may_inherit = previous.is_some() && ((has_ended && !is_erased) || excuse.is_some());
        let initial = if may_inherit {
            KeyValue::Unknown
        } else {
            KeyValue::Known(None)
        };
        match Checker::new(KeyRegisters { initial }).check(&self.history_of(generation)) {
            CheckResult::Linearizable => Ok(excuse.filter(|_| !is_explained)),
            CheckResult::NotLinearizable(example) => Err(format!(
                "the history of a key in one generation of the map is not linearizable: {example}"
            )),
            CheckResult::Undecided { key, .. } => {
                Err(format!("the history of key {key} is too long to check"))
            }
        }
    }

    /// Returns the calls that took effect in `generation`, and those with an unknown outcome.
    fn history_of(&self, generation: Generation) -> History<(u8, KeyOperation), KeyValue> {
        let mut stamps: Vec<Stamp> = self
            .calls
            .iter()
            .flat_map(|it| [it.period.from, it.period.until])
            .collect();
        stamps.sort();
        // Events of one simulation step have equal times, so the history uses their ranks.
        let rank = |stamp| SimTime::from_nanos(stamps.partition_point(|it| *it < stamp) as u64);
        let mut history = History::new();
        for (client, access) in self.map.accesses.iter().enumerate() {
            let call = self.call(access.call);
            if call.is_refused() || self.is_foreign(call) {
                continue;
            }
            let client = ClientId(client as u32);
            let operation = (access.key, access.operation);
            if let KeyOperation::Expire(ttl) = access.operation {
                // A stamp can be earlier than its event by one simulation step.
                let earliest = call.period.from.plus(ttl - Duration::from_millis(20));
                history.call(client, operation, rank(earliest));
            } else if call.result != CallResult::Succeeded {
                history.call(client, operation, rank(call.period.from));
            } else if generation_of(call) == Some(generation) {
                let id = history.call(client, operation, rank(call.period.from));
                history.returned(id, access.previous, rank(call.period.until));
            }
        }
        history
    }

    /// Checks where each value that was seen comes from.
    fn check_sightings(&self) -> Result<(), String> {
        if let Some(call) = self.calls.iter().find(|call| {
            let writes = matches!(call.method, Method::Write | Method::Removal);
            writes && call.version.is_some() && self.is_unauthorized(call) && !self.is_foreign(call)
        }) {
            return Err(format!(
                "a client without the write key writes: {}",
                self.describe(call)
            ));
        }
        let partial = self.map.partial_sightings.iter().map(|it| &it.sighting);
        for sighting in self.map.sightings.iter().chain(partial) {
            let is_outside = self.is_outside(sighting.process, sighting.at);
            for (key, row) in &sighting.state.contents {
                let write = self.call(CallIndex(row.id as usize));
                let violation = if write.is_refused() {
                    "a write has an effect although its error denies that"
                } else if is_outside && !self.process(write.process).is_guest {
                    "the guest reads a value of the members"
                } else if !self.process(sighting.process).is_guest && self.is_unauthorized(write) {
                    "a member has a value that the guest has written"
                } else if self.is_overtaken(write, *key, sighting) {
                    "a cancelled write is applied after a later write of its handle"
                } else {
                    continue;
                };
                return Err(format!(
                    "{violation}: key {key} at {:?}: {}",
                    sighting.at.time,
                    self.describe(write)
                ));
            }
        }
        Ok(())
    }

    /// Returns whether `process` lacked the right to read at the time `at`.
    fn is_outside(&self, process: ProcessIndex, at: Stamp) -> bool {
        self.process(process).is_guest
            && match self.setup.guest {
                Some(Credential::Ticket) => self.admitted.is_none_or(|admitted| at < admitted),
                lacking => lacking == Some(Credential::GroupKey),
            }
    }

    /// Returns whether `sighting` has the value of a cancelled write that was still missing after a
    /// later write of the same handle.
    fn is_overtaken(&self, write: &CallRecord, key: u8, sighting: &Sighting) -> bool {
        let MapState { version, contents } = &sighting.state;
        let is_later = |call: &&CallRecord| {
            call.handle == write.handle
                && matches!(call.method, Method::Write | Method::Removal)
                && write.period.until < call.period.from
        };
        let lacks_value_since = |since: Version| {
            let mut states = self.map.sightings.iter().map(|other| &other.state);
            states.any(|state| {
                [since, state.version]
                    .iter()
                    .all(|it| it.generation == version.generation)
                    && (since.index..version.index).contains(&state.version.index)
                    && state.contents.get(&key) != contents.get(&key)
            })
        };
        let mut later = self
            .calls
            .iter()
            .filter(is_later)
            .filter_map(|call| call.version);
        write.result == CallResult::Unfinished && later.any(lacks_value_since)
    }
}

fn generation_of(call: &CallRecord) -> Option<Generation> {
    call.version.map(|version| version.generation)
}

const fn is_write(call: &CallRecord) -> bool {
    matches!(call.method, Method::Write | Method::Removal)
}
