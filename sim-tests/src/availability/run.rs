//! The state that the script and the processes share, and the check of each operation.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::ops::Deref;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_base::sync::IgnorePoison;
use smalti_core::Network;
use smalti_core::functions::CallError;
use smalti_sim::rng::{Streams, between};
use smalti_sim::{Control, reached};

use super::deadlines::{Deadlines, Parties, Promise, TimedOperation};
use super::setup::{AvailabilitySetup, Service};

const CALL_LOST: &str = "a call that was sent to a failed server had an unknown outcome";
pub(super) const COVERAGE: &[&str] = &[
    Promise::Planned.situation(),
    Promise::Failover.situation(),
    Promise::Unaffected.situation(),
    CALL_LOST,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LoadState {
    Waiting,
    Running,
    Over,
}

#[derive(Clone)]
pub(super) struct AvailabilityRun(Rc<AvailabilityState>);

pub(super) struct AvailabilityState {
    pub(super) setup: AvailabilitySetup,
    pub(super) control: OnceCell<Control>,
    pub(super) load: Cell<LoadState>,
    pub(super) deadlines: RefCell<Deadlines>,
    /// The hosts whose process has had a fault. Nothing is promised to them.
    pub(super) faulty: RefCell<BTreeSet<String>>,
    /// The node of each running process that has opened its groups.
    pub(super) nodes: RefCell<BTreeMap<String, Network>>,
    /// The host that has started each call. Handlers must be `Send`.
    pub(super) handlers: Arc<Mutex<BTreeMap<u64, String>>>,
    pending: RefCell<BTreeMap<u64, OperationLabel>>,
    longest: RefCell<BTreeMap<Promise, (Duration, OperationLabel)>>,
    rng: RefCell<ChaCha8Rng>,
    counter: Cell<u64>,
}

#[derive(Clone, Debug)]
pub(super) struct OperationLabel {
    pub(super) name: &'static str,
    pub(super) host: String,
}

impl Deref for AvailabilityRun {
    type Target = AvailabilityState;

    fn deref(&self) -> &AvailabilityState {
        &self.0
    }
}

impl AvailabilityRun {
    pub(super) fn new(setup: AvailabilitySetup) -> Self {
        Self(Rc::new(AvailabilityState {
            control: OnceCell::new(),
            load: Cell::new(LoadState::Waiting),
            deadlines: RefCell::default(),
            faulty: RefCell::default(),
            nodes: RefCell::default(),
            handlers: Arc::default(),
            pending: RefCell::default(),
            longest: RefCell::default(),
            rng: RefCell::new(Streams::new(setup.seed).stream("processes")),
            counter: Cell::new(0),
            setup,
        }))
    }

    pub(super) fn now(&self) -> Duration {
        self.control.get().map_or(Duration::ZERO, Control::elapsed)
    }

    /// Returns a number that is greater than all earlier ones.
    pub(super) fn unique(&self) -> u64 {
        self.counter.set(self.counter.get() + 1);
        self.counter.get()
    }

    /// Returns the pause before the next operation.
    pub(super) fn pause(&self) -> Duration {
        between(&mut *self.rng.borrow_mut(), Duration::ZERO, self.setup.pace)
    }

    pub(super) fn is_faulty(&self, host: &str) -> bool {
        self.faulty.borrow().contains(host)
    }

    /// Returns the groups that the process on `host` leads.
    pub(super) fn led_by(&self, host: &str) -> Vec<Service> {
        let metrics = self.nodes.borrow()[host].metrics().read();
        let mut services = self.setup.services.clone();
        services.retain(|service| {
            let name = format!("{service:?}");
            let mut groups = metrics.groups.iter();
            groups.any(|it| *it.name == name && it.status.leader == Some(metrics.peer))
        });
        services
    }

    /// Returns the operations of healthy processes that have not ended.
    pub(super) fn pending(&self) -> Vec<OperationLabel> {
        let pending = self.pending.borrow();
        let healthy = pending.values().filter(|it| !self.is_faulty(&it.host));
        healthy.cloned().collect()
    }

    /// Describes the longest operation under each promise.
    pub(super) fn longest_operations(&self) -> Vec<String> {
        let longest = self.longest.borrow();
        let lines = longest.iter().map(|(promise, (took, label))| {
            let OperationLabel { name, host } = label;
            format!("{took:.2?} for a {name} on {host} {}", promise.situation())
        });
        lines.collect()
    }

    pub(super) fn begin(&self, label: OperationLabel, parties: Parties) -> CheckedOperation<'_> {
        let id = self.unique();
        self.pending.borrow_mut().insert(id, label.clone());
        CheckedOperation {
            run: self,
            id,
            label,
            timed: TimedOperation {
                parties,
                began: self.now(),
                is_first: false,
                work: Duration::ZERO,
            },
        }
    }
}

/// An operation in progress.
pub(super) struct CheckedOperation<'a> {
    run: &'a AvailabilityRun,
    pub(super) id: u64,
    label: OperationLabel,
    pub(super) timed: TimedOperation,
}

impl CheckedOperation<'_> {
    /// Panics unless the operation has succeeded in time, or its process is faulty.
    pub(super) fn end<T>(self, result: Result<T, impl Display>) -> Option<T> {
        let run = self.run;
        let OperationLabel { name, host } = &self.label;
        if run.is_faulty(host) {
            return result.ok();
        }
        let (began, now) = (self.timed.began, run.now());
        let (deadline, promise) = run.deadlines.borrow().of(self.timed, now);
        let situation = promise.situation();
        if let Err(error) = &result {
            panic!("a {name} has failed {situation}: {error} (on {host}, from {began:.2?})");
        }
        let (took, limit) = (now - began, deadline - began);
        assert!(
            now <= deadline,
            "a {name} is late {situation}: {took:.2?} instead of {limit:.2?} (on {host}, from \
             {began:.2?})"
        );
        reached(situation);
        let mut longest = run.longest.borrow_mut();
        if longest.get(&promise).is_none_or(|(other, _)| *other < took) {
            longest.insert(promise, (took, self.label.clone()));
        }
        result.ok()
    }

    /// Like [`end`](Self::end), for a call that must not be repeated. Such a call waits for the
    /// server that it was sent to, until that server answers or its connection times out.
    pub(super) fn end_single_call(self, result: Result<(), CallError<String>>) {
        let run = self.run;
        let handler = run.handlers.lock().ignore_poison().get(&self.id).cloned();
        let now = run.now();
        let is_lost = || {
            let mut deadlines = run.deadlines.borrow_mut();
            deadlines.accept_lost_call(&self.label.host, self.timed, handler.as_deref(), now)
        };
        let is_late = now > run.deadlines.borrow().of(self.timed, now).0;
        match result {
            Err(CallError::Unknown) if is_lost() => reached(CALL_LOST),
            Ok(()) if is_late && is_lost() => {}
            result => drop(self.end(result)),
        }
    }
}

impl Drop for CheckedOperation<'_> {
    fn drop(&mut self) {
        self.run.pending.borrow_mut().remove(&self.id);
    }
}
