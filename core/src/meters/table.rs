//! A bounded table of counters that releases the slots of closed streams and functions.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use smalti_base::sync::IgnorePoison;
use smalti_base::text::Name;
use smalti_base::time::{Duration, Instant};

use crate::task::Tasks;

/// The maximum number of slots, which limits the cardinality of the exported metrics.
const SLOTS_MAX: usize = 1_024;

/// How long an unused slot is retained. During this time, a scraper can read the slot's final
/// values. If the stream or function is used again, for example by the next short-lived caller, the
/// counters continue from those values.
const RETENTION: Duration = Duration::from_secs(300);

type Now = Arc<dyn Fn() -> Instant + Send + Sync>;

/// Counters of type `C`, by key.
pub(crate) struct Meters<K, C> {
    slots: Mutex<BTreeMap<K, Arc<Slot<C>>>>,
    now: Now,
    /// Whether the warning about a full table has been logged.
    has_warned: AtomicBool,
}

#[derive(Default)]
struct Slot<C> {
    name: Name,
    counters: C,
    /// The time at which a meter of this slot was last dropped, in nanoseconds.
    closed_at: AtomicU64,
}

/// A handle to the counters of one slot. The slot stays in the table while a meter for it exists.
/// The default meter belongs to no table.
#[derive(Default)]
pub(crate) struct Meter<C> {
    slot: Arc<Slot<C>>,
    now: Option<Now>,
}

impl<C> Deref for Meter<C> {
    type Target = C;

    fn deref(&self) -> &C {
        &self.slot.counters
    }
}

impl<C> Drop for Meter<C> {
    fn drop(&mut self) {
        if let Some(now) = &self.now {
            self.slot
                .closed_at
                .fetch_max(now().as_nanos(), Ordering::Relaxed);
        }
    }
}

/// Returns the time at which the last meter of `slot` was dropped, or `None` if one exists.
fn closed_at<C>(slot: &mut Arc<Slot<C>>) -> Option<Instant> {
    Arc::get_mut(slot).map(|slot| Instant::from_nanos(*slot.closed_at.get_mut()))
}

fn expire<K: Ord, C>(slots: &mut BTreeMap<K, Arc<Slot<C>>>, now: Instant) {
    slots.retain(|_, slot| closed_at(slot).is_none_or(|at| now.since(at) < RETENTION));
}

impl<K: Ord + Copy, C: Default> Meters<K, C> {
    pub(crate) fn new(tasks: &Tasks) -> Self {
        let runtime = tasks.runtime().clone();
        Self::with_clock(Arc::new(move || runtime.now()))
    }

    fn with_clock(now: Now) -> Self {
        Self {
            slots: Mutex::default(),
            now,
            has_warned: AtomicBool::new(false),
        }
    }

    /// Returns a meter for `key`. If the table is full, the slot that was closed first is evicted.
    /// If all slots are in use, the meter is not reported.
    pub(crate) fn open(&self, key: K, name: &str) -> Arc<Meter<C>> {
        let mut slots = self.slots.lock().ignore_poison();
        if !slots.contains_key(&key) {
            expire(&mut slots, (self.now)());
            if slots.len() >= SLOTS_MAX {
                let closed = slots
                    .iter_mut()
                    .filter_map(|(key, slot)| Some((closed_at(slot)?, *key)));
                let Some((_, oldest)) = closed.min() else {
                    if !self.has_warned.swap(true, Ordering::Relaxed) {
                        tracing::warn!(
                            name,
                            max = SLOTS_MAX,
                            "too many open streams or functions; further ones have no metrics"
                        );
                    }
                    return Arc::default();
                };
                slots.remove(&oldest);
            }
        }
        let new = || {
            Arc::new(Slot {
                name: name.into(),
                ..Slot::default()
            })
        };
        Arc::new(Meter {
            slot: slots.entry(key).or_insert_with(new).clone(),
            now: Some(self.now.clone()),
        })
    }

    /// Calls `read` with the key, the name and the counters of each slot.
    pub(crate) fn read<R>(&self, read: impl Fn(K, Name, &C) -> R) -> Vec<R> {
        let mut slots = self.slots.lock().ignore_poison();
        expire(&mut slots, (self.now)());
        let slots = slots.iter();
        slots
            .map(|(key, slot)| read(*key, slot.name.clone(), &slot.counters))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Table = Meters<usize, AtomicU64>;

    /// Returns a table and a function that advances its clock.
    fn table() -> (Table, impl Fn(Duration)) {
        let time = Arc::new(Mutex::new(Instant::ZERO));
        let clock = time.clone();
        let table = Table::with_clock(Arc::new(move || *clock.lock().unwrap()));
        (table, move |by| *time.lock().unwrap() += by)
    }

    fn counts(table: &Table) -> Vec<(usize, u64)> {
        table.read(|key, _, count| (key, count.load(Ordering::Relaxed)))
    }

    #[test]
    fn a_slot_expires_after_its_last_meter_is_dropped() {
        let (table, advance) = table();
        table.open(1, "").fetch_add(1, Ordering::Relaxed);
        let meter = table.open(1, "");
        meter.fetch_add(1, Ordering::Relaxed);
        advance(RETENTION * 2);
        assert_eq!(counts(&table), [(1, 2)]);
        drop(meter);
        advance(RETENTION / 2);
        assert_eq!(counts(&table), [(1, 2)]);
        advance(RETENTION / 2);
        assert_eq!(counts(&table), []);
    }

    #[test]
    fn a_full_table_evicts_the_slot_that_was_closed_first() {
        let (table, advance) = table();
        let mut open: Vec<_> = (0..SLOTS_MAX).map(|key| table.open(key, "")).collect();
        let has = |key| counts(&table).contains(&(key, 0));
        let _unreported = table.open(SLOTS_MAX, "");
        assert!(!has(SLOTS_MAX));
        for key in [7, 3] {
            drop(open.remove(key));
            advance(Duration::from_secs(1));
        }
        let _reported = table.open(SLOTS_MAX, "");
        assert_eq!([SLOTS_MAX, 3, 7].map(has), [true, true, false]);
    }
}
