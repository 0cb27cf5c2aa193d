//! The timers of a host that runs without tokio's timers.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Waker;

use smalti_base::sync::IgnorePoison;

use crate::time::SimTime;

/// The timer resolution, which is one millisecond as in tokio.
const TICK_NANOS: u64 = 1_000_000;

thread_local! {
    static ENTERED: RefCell<Option<Timers>> = const { RefCell::new(None) };
}

/// The timers of one boot of a host. Clones share the same timers.
#[derive(Clone, Default)]
pub(super) struct Timers(Arc<Mutex<TimerQueue>>);

/// The deadline and the sequence number of a timer. Timers with the same deadline fire in the order
/// of their creation.
type TimerKey = (SimTime, u64);

#[derive(Default)]
struct TimerQueue {
    waiting: BTreeMap<TimerKey, Waker>,
    created: u64,
}

impl Timers {
    /// Makes `self` the current timer queue of this thread until the guard is dropped. New timers
    /// are registered with that queue.
    pub(super) fn enter(&self) -> TimersGuard {
        TimersGuard(ENTERED.replace(Some(self.clone())))
    }

    /// Returns the earliest deadline if it is before `end`.
    pub(super) fn next_before(&self, end: SimTime) -> Option<SimTime> {
        let queue = self.lock();
        let ((due, _), _) = queue.waiting.first_key_value()?;
        (*due < end).then_some(*due)
    }

    /// Wakes the tasks whose timers are due by `now`.
    pub(super) fn fire_due(&self, now: SimTime) {
        // Wake outside the lock, because a waker can run arbitrary code.
        while let Some(waker) = self.take_due(now) {
            waker.wake();
        }
    }

    fn take_due(&self, now: SimTime) -> Option<Waker> {
        let mut queue = self.lock();
        let first = queue.waiting.first_entry()?;
        (first.key().0 <= now).then(|| first.remove())
    }

    fn lock(&self) -> MutexGuard<'_, TimerQueue> {
        self.0.lock().ignore_poison()
    }
}

/// A guard that restores the previously entered timers.
pub(super) struct TimersGuard(Option<Timers>);

impl Drop for TimersGuard {
    fn drop(&mut self) {
        ENTERED.set(self.0.take());
    }
}

/// One of the [`Timers`] of a host. Dropping the timer cancels it.
pub(super) struct Timer {
    timers: Timers,
    key: TimerKey,
}

impl Timer {
    /// Creates an unarmed timer on the running host. Returns `None` if the host uses tokio's
    /// timers.
    pub(super) fn on_current_host() -> Option<Self> {
        let timers = ENTERED.with_borrow(Clone::clone)?;
        let number = {
            let mut queue = timers.lock();
            queue.created += 1;
            queue.created
        };
        let key = (SimTime::NEVER, number);
        Some(Self { timers, key })
    }

    /// Arms the timer to wake `task` at `at`, replacing any previous deadline.
    pub(super) fn set(&mut self, at: SimTime, task: &Waker) {
        let waiting = &mut self.timers.lock().waiting;
        let key = (tick(at), self.key.1);
        if key != self.key {
            waiting.remove(&std::mem::replace(&mut self.key, key));
        }
        let known = waiting.entry(key).or_insert_with(|| task.clone());
        known.clone_from(task);
    }

    /// Moves the deadline to `at`, unless the timer has already fired.
    pub(super) fn move_to(&mut self, at: SimTime) {
        let waiting = &mut self.timers.lock().waiting;
        if let Some(task) = waiting.remove(&self.key) {
            self.key.0 = tick(at);
            waiting.insert(self.key, task);
        }
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        let _task = self.timers.lock().waiting.remove(&self.key);
    }
}

/// Rounds `at` up to a whole millisecond.
fn tick(at: SimTime) -> SimTime {
    let nanos = at.as_nanos().checked_next_multiple_of(TICK_NANOS);
    nanos.map_or(SimTime::NEVER, SimTime::from_nanos)
}

#[cfg(test)]
mod tests {
    use std::task::Wake;

    use super::*;

    /// A waker that records its name when it is woken.
    struct Task(char, Arc<Mutex<String>>);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.1.lock().unwrap().push(self.0);
        }
    }

    fn at(micros: u64) -> SimTime {
        SimTime::from_nanos(micros * 1_000)
    }

    #[test]
    fn timers_fire_once_at_their_latest_deadline() {
        assert!(Timer::on_current_host().is_none());
        let timers = Timers::default();
        let woken = Arc::new(Mutex::new(String::new()));
        let _entered = timers.enter();
        let task = |name| Waker::from(Arc::new(Task(name, woken.clone())));
        let [mut a, mut b, mut c, mut dropped] =
            [(); 4].map(|()| Timer::on_current_host().unwrap());
        a.set(at(1_000), &task('x'));
        a.set(at(2_900), &task('y'));
        a.set(at(3_000), &task('a'));
        b.set(at(2_001), &task('b'));
        c.set(at(9_000), &task('c'));
        c.move_to(at(1_500));
        dropped.set(at(1_000), &task('z'));
        drop(dropped);

        assert_eq!(timers.next_before(at(2_000)), None);
        assert_eq!(timers.next_before(at(2_001)), Some(at(2_000)));
        timers.fire_due(at(2_999));
        assert_eq!(*woken.lock().unwrap(), "c");
        c.move_to(at(1_000));
        timers.fire_due(at(3_000));
        assert_eq!(*woken.lock().unwrap(), "cab");
        assert_eq!(timers.next_before(SimTime::NEVER), None);
    }
}
