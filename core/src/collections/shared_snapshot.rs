//! Shares the contents of a collection between its member and the handles on its node.
//!
//! Contents are persistent data structures, so a view shares its parts with the live contents. A
//! write to a shared part must first copy that part, which costs several times as much as the write
//! itself. Views are therefore created only on demand.
//!
//! Between commands, the member's state machine is stored here. The first reader creates the
//! [view](ErasedView) that all readers share until the next command. While commands are being
//! applied, the member holds the state machine. A reader then receives the existing view if there
//! is one, and otherwise blocks until the state machine is returned.

use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::task::Waker;

use smalti_base::id::Digest;
use smalti_base::mutant;
use smalti_base::sync::IgnorePoison;
use smalti_collections::{
    AnyChange, CollectionMachine, FrozenContents, History, HistoryEntry, KeyRange, Published,
    WatchId, WatchTable,
};
use smalti_consensus::application::ApplyBudget;
use smalti_consensus::ids::Version;

use super::view::ErasedView;
use crate::watch;

/// The behaviour of the first reader while the member holds the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Readers {
    /// Uses a view that was created beforehand, because the command may be long.
    UseView,
    /// Waits, which saves the cost of a view.
    Wait,
}

/// The published contents of a collection, shared by all handles on a node.
pub(super) struct SharedSnapshot {
    state: Mutex<PublishedState>,
    /// Notifies blocked readers when the state machine is returned.
    machine_returned: Condvar,
    /// The number of times that contents have been published.
    published: watch::Sender<u64>,
}

/// The lock-protected state of a `SharedSnapshot`.
pub(super) struct PublishedState {
    /// The state machine, or `None` while commands are being applied.
    machine: Option<Box<CollectionMachine>>,
    /// The version of the published contents.
    version: Option<Version>,
    /// Like `version`, but also of contents that are hidden because of an undecodable value.
    latest: Option<Version>,
    /// The version that the member has applied, even if nothing has been written.
    applied: Option<Version>,
    /// Whether a watch has had a target, so that the version advances even without a write.
    has_had_target: bool,
    is_hidden: bool,
    watches: WatchTable,
    /// See [`CollectionMachine::unverified_keys`].
    unverified_keys: Option<Digest>,
    /// The view of the published contents, once a reader has requested it.
    view: Option<ErasedView>,
    /// A copy of the published history, while a background job holds the state machine.
    history: Option<History<AnyChange>>,
    /// The empty view that replaces all contents once the collection is deleted.
    deleted: Option<ErasedView>,
    published: u64,
    /// The number of readers that are blocked until the state machine is returned.
    waiting: usize,
}

/// The data that a publication has replaced, which may be the last owner of many elements.
pub(super) struct OutdatedContents {
    view: Option<ErasedView>,
    /// The copy of the history, if a job has held the state machine.
    history: Option<History<AnyChange>>,
    evicted: Vec<Arc<HistoryEntry<AnyChange>>>,
}

impl OutdatedContents {
    /// Returns whether dropping the data can exceed the `budget`. Without a job, it frees only the
    /// elements that the member has changed within its budget.
    pub(super) fn exceeds(&self, mut budget: ApplyBudget) -> bool {
        if self.history.is_none() {
            return false;
        }
        budget.charge(self.evicted.iter().map(|it| it.changes.len() as u64).sum());
        budget.is_exceeded() || self.view.as_ref().is_some_and(|it| it.exceeds(budget))
    }
}

/// The history that watches read.
pub(super) struct PublishedHistory<'a> {
    pub(super) changes: Published<'a>,
    /// Whether the contents have an undecodable value, so that only clients may see them.
    pub(super) is_hidden: bool,
    /// Returns the contents at the end of the history.
    pub(super) view: &'a dyn Fn() -> Option<ErasedView>,
}

impl SharedSnapshot {
    /// Creates a shared snapshot that publishes an empty state machine.
    pub(super) fn new(machine: CollectionMachine) -> Self {
        Self {
            state: Mutex::new(PublishedState {
                unverified_keys: machine.unverified_keys(),
                machine: Some(Box::new(machine)),
                version: None,
                latest: None,
                applied: None,
                has_had_target: false,
                is_hidden: false,
                watches: WatchTable::default(),
                view: None,
                history: None,
                deleted: None,
                published: 0,
                waiting: 0,
            }),
            machine_returned: Condvar::new(),
            published: watch::Sender::new(0),
        }
    }

    // Methods for the member.

    /// Takes the state machine in order to apply commands. Reads see the previous contents until
    /// the next publication.
    pub(super) fn take(&self, readers: Readers) -> Box<CollectionMachine> {
        let mut state = self.lock();
        if readers == Readers::UseView {
            state.view();
        }
        let machine = state.machine.take();
        machine.expect("the member returns the state machine before taking it again")
    }

    /// Takes the state machine for a background job, and leaves a view and the history. Jobs can
    /// follow each other without a pause, so readers must not have to wait for the state machine.
    pub(super) fn take_for_job(&self) -> Box<CollectionMachine> {
        let machine = self.take(Readers::UseView);
        self.lock().history = Some(machine.history().clone());
        machine
    }

    /// Publishes the contents of `machine` at `version`, and wakes the conditions and the watches
    /// that are concerned. Returns the data that is no longer published.
    pub(super) fn publish(
        &self,
        mut machine: Box<CollectionMachine>,
        version: Option<Version>,
    ) -> OutdatedContents {
        let mut state = self.lock();
        state.applied = version;
        state.latest = version;
        state.is_hidden = machine.is_hidden();
        // Reads continue to see the earlier contents, so their version must not advance.
        if !state.is_hidden {
            state.version = version;
        }
        state.published += 1;
        state.unverified_keys = machine.unverified_keys();
        let view = state.view.take_if(|_| !mutant!(StateNotPublished));
        let history = state.history.take();
        let woken = state.watches.dispatch(Published {
            history: machine.history(),
            version,
        });
        let evicted = machine.evict_history();
        state.machine = Some(machine);
        self.release(state);
        woken.into_iter().for_each(Waker::wake);
        OutdatedContents {
            view,
            history,
            evicted,
        }
    }

    /// Advances the version of the unchanged contents, which wakes only the watches that have
    /// reached their target or belong to another generation. The version remains `None` if nothing
    /// has been written.
    pub(super) fn advance_version(&self, version: Option<Version>) {
        let mut state = self.lock();
        state.applied = version;
        let woken = state.advance_version();
        drop(state);
        woken.into_iter().for_each(Waker::wake);
    }

    /// Takes back the state machine of a member that has failed.
    ///
    /// If a view from before the failure exists, reads continue to use it. Otherwise, reads use the
    /// state machine's contents. These may include partial effects of the failed command, but they
    /// are this node's only copy that contains all acknowledged writes.
    pub(super) fn return_after_failure(&self, machine: Box<CollectionMachine>) {
        let mut state = self.lock();
        let unused = match state.view {
            Some(_) => Some(machine),
            None => state.machine.replace(machine),
        };
        self.release(state);
        drop(unused);
    }

    /// Hides the contents of a deleted collection behind those of the `empty` state machine.
    pub(super) fn set_deleted(&self, empty: &CollectionMachine) {
        let mut state = self.lock();
        state.deleted = Some(ErasedView::of(empty, None));
        state.published += 1;
        self.release(state);
    }

    fn release(&self, state: MutexGuard<'_, PublishedState>) {
        let published = state.published;
        let waiting = state.waiting;
        drop(state);
        if waiting > 0 {
            self.machine_returned.notify_all();
        }
        self.published.send_replace(published);
    }

    // Methods for the handles.

    /// Returns the published contents. Blocks if commands are being applied and no view of the
    /// published contents exists.
    pub(super) fn view(&self) -> ErasedView {
        self.view_with_latest().0
    }

    /// Like [`view`](Self::view), but also returns contents that have undecodable values. They must
    /// not be passed to the application.
    pub(super) fn current(&self) -> (FrozenContents, Option<Version>) {
        let (view, latest) = self.view_with_latest();
        (view.into_current(), latest)
    }

    fn view_with_latest(&self) -> (ErasedView, Option<Version>) {
        let mut state = self.lock();
        loop {
            if let Some(view) = state.deleted.clone().or_else(|| state.view()) {
                return (view, state.latest.filter(|_| state.deleted.is_none()));
            }
            state.waiting += 1;
            let woken = self.machine_returned.wait(state);
            state = woken.ignore_poison();
            state.waiting -= 1;
        }
    }

    /// Returns the version of the published contents.
    pub(super) fn version(&self) -> Option<Version> {
        let state = self.lock();
        state.version.filter(|_| state.deleted.is_none())
    }

    /// Returns [`CollectionMachine::unverified_keys`], without waiting for commands.
    pub(super) fn unverified_keys(&self) -> Option<Digest> {
        self.lock().unverified_keys
    }

    /// Calls `with_machine` with the state machine and its version. Returns `None` while commands
    /// are being applied, and after a failure.
    pub(super) fn with_machine<R>(
        &self,
        with_machine: impl FnOnce(&CollectionMachine, Option<Version>) -> R,
    ) -> Option<R> {
        let state = self.lock();
        let machine = state.machine.as_ref()?;
        Some(with_machine(machine, state.version))
    }

    /// Calls `read` with the watches, and with the history unless it is deleted or being changed.
    pub(super) fn with_watches<R>(
        &self,
        read: impl FnOnce(&mut WatchTable, Option<PublishedHistory<'_>>) -> R,
    ) -> R {
        let state = &mut *self.lock();
        let machine = state.machine.as_deref();
        let view = &state.view;
        let version = state.latest;
        let history = machine
            .map(CollectionMachine::history)
            .or(state.history.as_ref());
        let view = || {
            view.clone()
                .or_else(|| Some(ErasedView::of(machine?, version)))
        };
        let history = history.filter(|_| state.deleted.is_none());
        let published = history.map(|history| PublishedHistory {
            changes: Published { history, version },
            is_hidden: state.is_hidden,
            view: &view,
        });
        read(&mut state.watches, published)
    }

    /// Adds a watch of the changes of `keys` after `since`.
    pub(super) fn add_watch(&self, id: WatchId, keys: KeyRange, since: Option<Version>) {
        self.with_watches(|table, published| {
            table.add(id, keys, since);
            published
                .into_iter()
                .for_each(|it| table.settle(id, it.changes));
        });
    }

    /// See [`WatchTable::set_target`].
    pub(super) fn set_watch_target(&self, id: WatchId, target: Option<Version>) {
        let mut state = self.lock();
        state.watches.set_target(id, target);
        // Liveness: a member that has saved or installed a snapshot has a version even without a
        // write, and may have provided the target.
        let is_first = target.is_some() && !std::mem::replace(&mut state.has_had_target, true);
        let woken = is_first.then(|| state.advance_version());
        drop(state);
        self.with_watches(|table, published| {
            if let Some(published) = published {
                table.settle(id, published.changes);
            }
        });
        woken.into_iter().flatten().for_each(Waker::wake);
    }

    /// Returns a counter that increases whenever new contents are published.
    pub(super) const fn published(&self) -> &watch::Sender<u64> {
        &self.published
    }

    fn lock(&self) -> MutexGuard<'_, PublishedState> {
        self.state.lock().ignore_poison()
    }
}

impl PublishedState {
    /// Publishes the applied version, and returns the wakers of the watches that this concerns.
    fn advance_version(&mut self) -> Vec<Waker> {
        let version = self.applied;
        if (self.latest.is_none() && !self.has_had_target) || version.is_none() {
            return Vec::new();
        }
        self.latest = version;
        if !self.is_hidden {
            self.version = version;
            self.view.iter_mut().for_each(|view| view.version = version);
        }
        let history = self.machine.as_ref().map(|machine| machine.history());
        history.map_or_else(Vec::new, |history| {
            self.watches.dispatch(Published { history, version })
        })
    }

    /// Returns the view, creating it if necessary. Returns `None` if the member holds the state
    /// machine and no view exists.
    fn view(&mut self) -> Option<ErasedView> {
        if self.view.is_none() {
            let machine = self.machine.as_ref()?;
            self.view = Some(ErasedView::of(machine, self.version));
        }
        self.view.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use serde::{Deserialize, Serialize};
    use smalti_collections::{Outcome, Value};
    use smalti_consensus::application::ApplyContext;
    use smalti_consensus::ids::{Generation, Index, Term};

    use super::*;
    use crate::collections::kinds::{Batch, Map};

    static CLONES: AtomicU64 = AtomicU64::new(0);

    /// A value that counts its clones.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Counted(u64);

    impl Clone for Counted {
        fn clone(&self) -> Self {
            CLONES.fetch_add(1, Ordering::Relaxed);
            Self(self.0)
        }
    }

    type Numbers = Map<u64, u64>;

    fn version(index: u64) -> Option<Version> {
        Some(Version {
            generation: Generation(Digest::from_bytes([1; 32])),
            index: Index(index),
        })
    }

    fn insert(machine: &mut CollectionMachine, index: u64, key: u64, value: u64) {
        insert_any(machine, index, key, value);
    }

    fn insert_any<V: Value>(machine: &mut CollectionMachine, index: u64, key: u64, value: V) {
        let mut batch = Batch::<Map<u64, V>>::new();
        batch.insert(key, value);
        let entry = ApplyContext::new(Index(index), Term(1));
        let outcome = machine
            .apply(entry, &batch.operations.command(0, None))
            .outcome;
        assert!(matches!(outcome, Outcome::Applied(_)));
    }

    /// Creates a shared snapshot of a map to which key 1 was written at index 1.
    fn shared_snapshot() -> SharedSnapshot {
        let snapshot = SharedSnapshot::new(CollectionMachine::new::<Numbers>());
        let mut machine = snapshot.take(Readers::Wait);
        insert(&mut machine, 1, 1, 10);
        snapshot.publish(machine, version(1));
        snapshot
    }

    fn values(seen: &ErasedView) -> Vec<u64> {
        let numbers: Numbers = seen.contents.clone().into_collection();
        numbers.values().copied().collect()
    }

    #[test]
    fn existing_view_is_served_until_the_next_publication() {
        let snapshot = shared_snapshot();
        assert_eq!(values(&snapshot.view()), [10]);
        let mut machine = snapshot.take(Readers::Wait);
        insert(&mut machine, 2, 2, 20);
        let during = snapshot.view();
        assert_eq!((values(&during), during.version), (vec![10], version(1)));
        assert!(snapshot.with_machine(|_, _| ()).is_none());
        snapshot.publish(machine, version(2));
        let after = snapshot.view();
        assert_eq!((values(&after), after.version), (vec![10, 20], version(2)));
        assert_eq!(values(&during), [10]);
        assert_eq!(snapshot.version(), version(2));
        assert_eq!(snapshot.published().get(), 2);
    }

    #[test]
    fn version_advances_while_contents_are_unchanged() {
        let snapshot = SharedSnapshot::new(CollectionMachine::new::<Numbers>());
        snapshot.advance_version(version(1));
        assert_eq!(snapshot.view().version, None, "nothing was written");
        let mut machine = snapshot.take(Readers::Wait);
        insert(&mut machine, 2, 1, 10);
        snapshot.publish(machine, version(2));
        let before = snapshot.view();
        snapshot.advance_version(version(3));
        snapshot.advance_version(None);
        let after = snapshot.view();
        assert_eq!((before.version, after.version), (version(2), version(3)));
        assert_eq!((values(&after), snapshot.version()), (vec![10], version(3)));
        assert_eq!(
            snapshot.published().get(),
            1,
            "advancing the version should not count as a publication"
        );
    }

    #[test]
    fn first_read_during_apply_waits_for_the_result() {
        let snapshot = shared_snapshot();
        let mut machine = snapshot.take(Readers::Wait);
        assert_eq!(snapshot.version(), version(1));
        std::thread::scope(|scope| {
            let reader = scope.spawn(|| values(&snapshot.view()));
            insert(&mut machine, 2, 2, 20);
            // Wait until the reader has blocked.
            while snapshot.lock().waiting == 0 {
                std::thread::yield_now();
            }
            snapshot.publish(machine, version(2));
            assert_eq!(reader.join().unwrap(), [10, 20]);
        });
    }

    #[test]
    fn take_can_leave_a_view_for_readers() {
        let snapshot = shared_snapshot();
        let machine = snapshot.take(Readers::UseView);
        assert_eq!(values(&snapshot.view()), [10]);
        snapshot.publish(machine, version(2));
    }

    #[test]
    fn reads_after_a_failure_use_the_existing_view_or_the_latest_contents() {
        for (readers, expected) in [(Readers::UseView, vec![10]), (Readers::Wait, vec![10, 20])] {
            let snapshot = shared_snapshot();
            let mut machine = snapshot.take(readers);
            insert(&mut machine, 2, 2, 20);
            std::thread::scope(|scope| {
                let reader = scope.spawn(|| values(&snapshot.view()));
                snapshot.return_after_failure(machine);
                assert_eq!(reader.join().unwrap(), expected);
            });
            let left = snapshot.view();
            assert_eq!((values(&left), left.version), (expected, version(1)));
            assert_eq!(
                snapshot.with_machine(|_, _| ()).is_none(),
                readers == Readers::UseView
            );
        }
    }

    #[test]
    fn values_are_cloned_only_on_request() {
        type Contents = Map<u64, Counted>;
        let snapshot = SharedSnapshot::new(CollectionMachine::new::<Contents>());
        let write = |index: u64| {
            let mut machine = snapshot.take(Readers::Wait);
            insert_any(&mut machine, index, index % 100, Counted(index));
            snapshot.publish(machine, version(index));
        };
        (1..=101).for_each(write);
        let contents: Contents = snapshot.view().contents.into_collection();
        // A later write does not affect the view.
        write(102);
        assert_eq!(contents.get(&2), Some(&Counted(2)));
        assert_eq!(CLONES.load(Ordering::Relaxed), 0);
        let last = contents.into_iter().next_back();
        assert_eq!(last, Some((99, Counted(99))));
        assert_eq!(CLONES.load(Ordering::Relaxed), 1);
    }
}
