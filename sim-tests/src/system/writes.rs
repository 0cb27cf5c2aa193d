//! Checks that acknowledged writes are retained, and that rejected writes are never applied.
//!
//! Every write has a unique id. A strong read must then contain all writes that were acknowledged
//! before it began, as in the set test of Jepsen.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use smalti_core::groups::Generation;
use smalti_sim::reached;
use smalti_sim::time::SimTime;

use super::contract::Epoch;
use super::run::SystemRun;

/// Evidence that an operation has taken effect.
#[derive(Clone, Copy, Debug)]
pub(super) struct Confirmation {
    at: SimTime,
    epoch: Option<Epoch>,
    generation: Option<Generation>,
}

impl Confirmation {
    /// Confirms an operation that has just returned a result from `generation`. The operation began
    /// in `epoch`.
    pub(super) fn new(
        run: &SystemRun,
        epoch: Option<Epoch>,
        generation: Option<Generation>,
    ) -> Self {
        Self {
            at: run.now(),
            epoch,
            generation,
        }
    }

    /// Returns whether a linearizable operation must observe the confirmed one, if it began at
    /// `began` and has returned a result from `generation`.
    ///
    /// A permitted loss starts a new generation, so it never excuses an anomaly within one.
    pub(super) fn is_binding(
        &self,
        run: &SystemRun,
        began: SimTime,
        generation: Option<Generation>,
    ) -> bool {
        let is_same_generation = generation.is_some() && generation == self.generation;
        self.at < began && (is_same_generation || run.is_protected(self.epoch))
    }
}

#[derive(Debug, Default)]
pub(super) struct WriteLedger(RefCell<LedgerEntries>);

#[derive(Debug, Default)]
struct LedgerEntries {
    /// The writes that were acknowledged or that a strong read has returned.
    confirmed: BTreeMap<u64, Confirmation>,
    /// The writes that any read has returned.
    observed: BTreeSet<u64>,
    /// The writes whose error claims that they had no effect, with that error.
    rejected: BTreeMap<u64, String>,
}

impl WriteLedger {
    pub(super) fn is_empty(&self) -> bool {
        self.0.borrow().confirmed.is_empty()
    }

    pub(super) fn confirm(&self, id: u64, confirmation: Confirmation) {
        self.observe(id);
        self.0.borrow_mut().confirmed.insert(id, confirmation);
    }

    pub(super) fn fail(&self, id: u64, error: impl Into<smalti_core::Error>) {
        let error = error.into();
        if error.may_have_applied() {
            return reached("a write had an unknown outcome");
        }
        let entries = &mut *self.0.borrow_mut();
        let is_applied = entries.observed.contains(&id);
        assert!(!is_applied, "write {id} was applied despite: {error}");
        entries.rejected.insert(id, error.to_string());
    }

    pub(super) fn observe(&self, id: u64) {
        let entries = &mut *self.0.borrow_mut();
        if let Some(error) = entries.rejected.get(&id) {
            panic!("write {id} was applied despite: {error}");
        }
        entries.observed.insert(id);
    }

    /// Checks the writes that a strong read has returned, and returns the writes that it lacks.
    pub(super) fn missing(
        &self,
        run: &SystemRun,
        read: &StrongRead,
        generation: Option<Generation>,
        ids: impl IntoIterator<Item = u64>,
    ) -> Vec<u64> {
        let mut present = BTreeSet::new();
        for id in ids {
            assert!(present.insert(id), "write {id} was applied twice");
            self.observe(id);
        }
        let confirmed = &mut self.0.borrow_mut().confirmed;
        let is_missing = |(id, confirmation): &(&u64, &Confirmation)| {
            !present.contains(id) && confirmation.is_binding(run, read.began, generation)
        };
        let missing = confirmed.iter().filter(is_missing).map(|(id, _)| *id);
        let missing = missing.collect();
        // A write that has survived a loss, or whose outcome was unknown, must now be retained too.
        let confirmation = Confirmation::new(run, read.epoch, generation);
        for id in present {
            let known = confirmed.entry(id).or_insert(confirmation);
            if known.epoch != read.epoch && run.is_protected(read.epoch) {
                *known = confirmation;
            }
        }
        missing
    }
}

/// The start of a linearizable read.
pub(super) struct StrongRead {
    pub(super) began: SimTime,
    pub(super) epoch: Option<Epoch>,
}

impl StrongRead {
    pub(super) fn begin(run: &SystemRun) -> Self {
        Self {
            began: run.now(),
            epoch: run.epoch(),
        }
    }
}
