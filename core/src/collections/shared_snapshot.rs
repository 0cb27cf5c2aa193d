//! Where the member of a collection and the handles of its node meet.
//!
//! Contents are persistent structures. Whatever shares a part of them makes the next write to that
//! part copy it, which costs several times what the write does. So nobody is given a share who has
//! not asked: between two commands the member's machine lies here, and the first who looks makes
//! the [view](Seen) that all share until the next command. While commands are applied the member
//! has the machine. A reader that looks then is given the view that was made before, if somebody has made
//! one, and else waits until the machine is back.

use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use smalti_base::sync::IgnorePoison;
use smalti_collections::{Machine, Schemas};
use smalti_consensus::Version;

use super::view::Seen;
use crate::task::watched::Watched;

/// The contents of a collection, for all handles of a node.
pub(super) struct SharedSnapshot {
    place: Mutex<Place>,
    /// The machine is back, and somebody waits for it.
    back: Condvar,
    /// How often contents were shown.
    shown: Arc<Watched<u64>>,
}

/// The contents and what is known of them, behind the lock.
pub(super) struct Place {
    /// `None` while commands are applied.
    machine: Option<Box<Machine>>,
    /// What is shown is all up to here.
    version: Option<Version>,
    /// What the collection is written by, as far as is shown.
    schemas: Arc<Schemas>,
    /// What is shown, once somebody has looked.
    view: Option<Seen>,
    shown: u64,
    /// How many wait for the machine.
    waiting: usize,
}

impl SharedSnapshot {
    /// One that shows the contents of a machine to which nothing was applied yet.
    pub(super) fn new(machine: Machine) -> Self {
        Self {
            place: Mutex::new(Place {
                schemas: machine.schemas().clone(),
                machine: Some(Box::new(machine)),
                version: None,
                view: None,
                shown: 0,
                waiting: 0,
            }),
            back: Condvar::new(),
            shown: Arc::new(Watched::new(0)),
        }
    }

    // ---- The member ----

    /// Takes the machine, to apply something to it. Reads see what was shown before until the next is.
    ///
    /// Where that may take long, `leave_view` lets them do so without waiting.
    pub(super) fn take(&self, leave_view: bool) -> Box<Machine> {
        let mut place = self.lock();
        if leave_view {
            place.view();
        }
        let machine = place.machine.take();
        machine.expect("the one member that takes it has brought it back")
    }

    /// Shows the contents of `machine`, which are at `version`, and wakes all who wait for others.
    pub(super) fn show(&self, machine: Box<Machine>, version: Option<Version>) {
        let mut place = self.lock();
        place.version = version;
        place.shown += 1;
        if !Arc::ptr_eq(&place.schemas, machine.schemas()) {
            place.schemas = machine.schemas().clone();
        }
        // Dropped when the lock is released: there may be much that only it has kept.
        let former = place.view.take();
        place.machine = Some(machine);
        self.release(place);
        drop(former);
    }

    /// What is shown is also what there is at `version`. Nobody is woken: contents are as they were. Where nothing was
    /// written there is still no version.
    pub(super) fn pass(&self, version: Option<Version>) {
        let mut place = self.lock();
        if place.version.is_some() && version.is_some() {
            place.version = version;
            if let Some(view) = &mut place.view {
                view.version = version;
            }
        }
    }

    /// Ends what is shown with the machine of a member that has failed. Where there is a view of what was shown before
    /// the failure, that stays. Else the machine's contents take its place, with whatever the failure has left of the
    /// command that it came from: without them reads would fall behind what was acknowledged.
    pub(super) fn leave(&self, machine: Box<Machine>) {
        let mut place = self.lock();
        let of_no_use = match place.view {
            Some(_) => Some(machine),
            None => place.machine.replace(machine),
        };
        self.release(place);
        drop(of_no_use);
    }

    fn release(&self, place: MutexGuard<'_, Place>) {
        let (shown, waiting) = (place.shown, place.waiting);
        drop(place);
        if waiting > 0 {
            self.back.notify_all();
        }
        self.shown.set(shown);
    }

    // ---- The handles ----

    /// What is shown. Waits while commands are applied and nobody has looked since those before them.
    pub(super) fn view(&self) -> Seen {
        let mut place = self.lock();
        loop {
            if let Some(view) = place.view() {
                return view;
            }
            place.waiting += 1;
            let woken = self.back.wait(place);
            place = woken.ignore_poison();
            place.waiting -= 1;
        }
    }

    /// How far what is shown has come.
    pub(super) fn version(&self) -> Option<Version> {
        self.lock().version
    }

    /// What the collection is written by, as far as is shown. Waits for nothing.
    pub(super) fn schemas(&self) -> Arc<Schemas> {
        self.lock().schemas.clone()
    }

    /// What `look` makes of the machine and its version; `None` while commands are applied, and after a failure.
    pub(super) fn look<R>(&self, look: impl FnOnce(&Machine, Option<Version>) -> R) -> Option<R> {
        let place = self.lock();
        let machine = place.machine.as_ref()?;
        Some(look(machine, place.version))
    }

    /// Changes each time contents are shown.
    pub(super) const fn shown(&self) -> &Arc<Watched<u64>> {
        &self.shown
    }

    fn lock(&self) -> MutexGuard<'_, Place> {
        self.place.lock().ignore_poison()
    }
}

impl Place {
    /// What is shown; `None` while it cannot be seen.
    fn view(&mut self) -> Option<Seen> {
        if self.view.is_none() {
            let machine = self.machine.as_ref()?;
            self.view = Some(Seen::of(machine, self.version));
        }
        self.view.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use serde::{Deserialize, Serialize};
    use smalti_base::id::Digest;
    use smalti_collections::{Outcome, Value};
    use smalti_consensus::{Generation, Index};

    use super::*;
    use crate::collections::kinds::{Batch, Map};

    static CLONES: AtomicU64 = AtomicU64::new(0);

    /// Counts how often values were cloned.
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

    fn insert(machine: &mut Machine, index: u64, key: u64, value: u64) {
        insert_any(machine, index, key, value);
    }

    fn insert_any<V: Value>(machine: &mut Machine, index: u64, key: u64, value: V) {
        let mut batch = Batch::<Map<u64, V>>::new();
        batch.insert(key, value);
        let request = batch.operations.into_request();
        let command = request.command(machine.types(), machine.schemas());
        let outcome = machine.apply(Index(index), &command);
        assert!(matches!(outcome, Outcome::Applied(_)));
    }

    /// One that shows a map with key 1 at index 1.
    fn shared_snapshot() -> SharedSnapshot {
        let snapshot = SharedSnapshot::new(Machine::new::<Numbers>());
        let mut machine = snapshot.take(false);
        insert(&mut machine, 1, 1, 10);
        snapshot.show(machine, version(1));
        snapshot
    }

    fn values(seen: &Seen) -> Vec<u64> {
        let numbers: Numbers = seen.contents.clone().into_collection();
        numbers.values().copied().collect()
    }

    #[test]
    fn what_was_looked_at_is_seen_until_something_else_is_shown() {
        let snapshot = shared_snapshot();
        assert_eq!(values(&snapshot.view()), [10]);
        let mut machine = snapshot.take(false);
        insert(&mut machine, 2, 2, 20);
        let during = snapshot.view();
        assert_eq!((values(&during), during.version), (vec![10], version(1)));
        assert!(snapshot.look(|_, _| ()).is_none());
        snapshot.show(machine, version(2));
        let after = snapshot.view();
        assert_eq!((values(&after), after.version), (vec![10, 20], version(2)));
        assert_eq!(values(&during), [10]);
        assert_eq!(snapshot.version(), version(2));
        assert_eq!(snapshot.shown().get(), 2);
    }

    #[test]
    fn a_version_goes_on_where_contents_stay() {
        let snapshot = SharedSnapshot::new(Machine::new::<Numbers>());
        snapshot.pass(version(1));
        assert_eq!(snapshot.view().version, None, "nothing was written");
        let mut machine = snapshot.take(false);
        insert(&mut machine, 2, 1, 10);
        snapshot.show(machine, version(2));
        let before = snapshot.view();
        snapshot.pass(version(3));
        snapshot.pass(None);
        let after = snapshot.view();
        assert_eq!((before.version, after.version), (version(2), version(3)));
        assert_eq!((values(&after), snapshot.version()), (vec![10], version(3)));
        assert_eq!(snapshot.shown().get(), 1, "there is nothing else to see");
    }

    #[test]
    fn who_looks_first_while_commands_are_applied_waits_for_what_they_lead_to() {
        let snapshot = shared_snapshot();
        let mut machine = snapshot.take(false);
        assert_eq!(snapshot.version(), version(1));
        std::thread::scope(|scope| {
            let looking = scope.spawn(|| values(&snapshot.view()));
            insert(&mut machine, 2, 2, 20);
            // Nothing is gained by waiting longer: there is nothing to see before.
            while snapshot.lock().waiting == 0 {
                std::thread::yield_now();
            }
            snapshot.show(machine, version(2));
            assert_eq!(looking.join().unwrap(), [10, 20]);
        });
    }

    #[test]
    fn a_view_is_left_on_demand() {
        let snapshot = shared_snapshot();
        let machine = snapshot.take(true);
        assert_eq!(values(&snapshot.view()), [10]);
        snapshot.show(machine, version(2));
    }

    #[test]
    fn after_a_failure_reads_go_neither_back_nor_beyond_what_was_looked_at() {
        for (has_looked, expected) in [(true, vec![10]), (false, vec![10, 20])] {
            let snapshot = shared_snapshot();
            let mut machine = snapshot.take(has_looked);
            insert(&mut machine, 2, 2, 20);
            std::thread::scope(|scope| {
                let looking = scope.spawn(|| values(&snapshot.view()));
                snapshot.leave(machine);
                assert_eq!(looking.join().unwrap(), expected);
            });
            let left = snapshot.view();
            assert_eq!((values(&left), left.version), (expected, version(1)));
            assert_eq!(snapshot.look(|_, _| ()).is_none(), has_looked);
        }
    }

    #[test]
    fn values_are_not_copied_where_nobody_asks_for_one() {
        type Contents = Map<u64, Counted>;
        let snapshot = SharedSnapshot::new(Machine::new::<Contents>());
        let write = |index: u64| {
            let mut machine = snapshot.take(false);
            insert_any(&mut machine, index, index % 100, Counted(index));
            snapshot.show(machine, version(index));
        };
        (1..=101).for_each(write);
        let contents: Contents = snapshot.view().contents.into_collection();
        // The view keeps what it shows.
        write(102);
        assert_eq!(contents.get(&2), Some(&Counted(2)));
        assert_eq!(CLONES.load(Ordering::Relaxed), 0);
        let last = contents.into_iter().next_back();
        assert_eq!(last, Some((99, Counted(99))));
        assert_eq!(CLONES.load(Ordering::Relaxed), 1);
    }
}
