//! Shares the discovery state machine between its worker and the handles.
//!
//! The worker drives the state machine and carries out its outputs. A handle only changes the
//! node's own entry. It locks the state machine and applies the change directly, so that the change
//! is visible as soon as the handle's method returns.

use std::sync::{Arc, Mutex, MutexGuard, Weak};

use smalti_base::Machine;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, Instant};
use smalti_discovery::{Catalog, Discovery, Input, LocalChange, Output, RequestError};

use crate::runtime::Runtime;
use crate::watch;

/// The state machine extrapolates the wall time from the monotonic clock. If the result differs
/// from the real wall clock by more than this, the state machine is sent the real time.
const WALL_DEVIATION_MAX: Duration = Duration::from_millis(100);

/// The worker's reference to the state machine. Dropping it ends all watches of the catalog.
pub(super) struct SharedMachine(Arc<Mutex<SharedMachineState>>);

/// A handle's reference to the state machine.
pub(super) struct LocalEntry(Weak<Mutex<SharedMachineState>>);

struct SharedMachineState {
    machine: Discovery,
    runtime: Arc<dyn Runtime>,
    published: watch::Sender<Catalog>,
    /// A second watch of the catalog, which is also notified of each new RTT measurement.
    published_with_rtts: watch::Sender<Catalog>,
    /// The latest time that was passed to the state machine.
    now: Instant,
}

impl SharedMachineState {
    /// Returns the time for the next input. If the wall clock has jumped, also passes the new wall
    /// time to the state machine.
    fn advance(&mut self, now: Instant) -> Instant {
        // Threads read the clock before they take the lock, so their readings can be out of order.
        self.now = self.now.max(now);
        let expected = self.machine.wall(self.now);
        let wall = self.runtime.wall();
        if wall.since(expected).max(expected.since(wall)) > WALL_DEVIATION_MAX {
            self.machine.handle(self.now, Input::Wall(wall));
        }
        self.now
    }
}

impl SharedMachine {
    pub(super) fn new(now: Instant, machine: Discovery, runtime: Arc<dyn Runtime>) -> Self {
        Self(Arc::new(Mutex::new(SharedMachineState {
            published: watch::Sender::new(machine.catalog().clone()),
            published_with_rtts: watch::Sender::new(machine.catalog().clone()),
            machine,
            runtime,
            now,
        })))
    }

    pub(super) fn local_entry(&self) -> LocalEntry {
        LocalEntry(Arc::downgrade(&self.0))
    }

    pub(super) fn catalog(&self) -> watch::Receiver<Catalog> {
        self.lock().published.subscribe()
    }

    pub(super) fn catalog_with_rtts(&self) -> watch::Receiver<Catalog> {
        self.lock().published_with_rtts.subscribe()
    }

    /// Publishes the current catalog. Wakes all watchers if `wakes` is set or an overdue entry has
    /// been renewed, and the watchers of RTTs if `rtt_measured` is set.
    pub(super) fn publish(&self, wakes: bool, rtt_measured: bool) {
        let state = self.lock();
        for (sender, wakes) in [
            (&state.published, wakes),
            (&state.published_with_rtts, wakes || rtt_measured),
        ] {
            sender.send_if_modified(|catalog| {
                let has_revived = state.machine.catalog().has_revived_since(catalog);
                catalog.clone_from(state.machine.catalog());
                wakes || has_revived
            });
        }
    }

    fn lock(&self) -> MutexGuard<'_, SharedMachineState> {
        self.0.lock().ignore_poison()
    }
}

impl Machine for SharedMachine {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        let mut state = self.lock();
        let now = state.advance(now);
        state.machine.handle(now, input);
    }

    fn handle_timeout(&mut self, now: Instant) {
        let mut state = self.lock();
        let now = state.advance(now);
        state.machine.handle_timeout(now);
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.lock().machine.poll_timeout()
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.lock().machine.poll_output()
    }

    fn check_invariants(&self) {
        self.lock().machine.check_invariants();
    }
}

impl LocalEntry {
    /// Applies `change` and publishes the new entry on this node. The caller must then wake the
    /// worker, which gossips the entry.
    pub(super) fn change(&self, change: LocalChange) -> Result<(), RequestError> {
        let shared = self.0.upgrade().ok_or(RequestError::Left)?;
        let mut state = shared.lock().ignore_poison();
        let now = state.runtime.now();
        let now = state.advance(now);
        state.machine.change_local(now, change)?;
        // Publish only this node's entry. The worker publishes the entries of other peers, after it
        // has recorded their addresses.
        let copy = |catalog: &mut Catalog| catalog.copy_local_from(state.machine.catalog());
        state.published.send_if_modified(copy);
        state.published_with_rtts.send_if_modified(copy);
        Ok(())
    }
}
