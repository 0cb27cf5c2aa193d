//! The random writes for each kind of collection.

use futures_util::future::join_all;
use rand_chacha::ChaCha8Rng;
use smalti_core::Network;
use smalti_core::collections::{
    Batch, CollectionConfig, Exchanged, Executed, Inserted, OpenError, Reader, ResultIndex,
    Results, Writer, Written,
};
use smalti_core::groups::Version;
use smalti_sim::rng::{below, chance};

use super::contents::{Decision, List, Modelled, NumberSet, Numbers, PAIRED_KEYS, Queue, Value};
use super::handle::CollectionClient;
use super::items::RemovalEnd;
use super::slots::{Slot, SlotHistory, SlotOp, SlotResult};
use super::world::{EVICTED, LOST_RACE};
use crate::values::{Payload, number};

/// The number of map keys, and of set items, that are written individually.
const KEYS: u64 = 3;
/// The length limit. If a collection is longer, the workload only removes items.
const ITEMS: u64 = 20;
/// The maximum number of items that a truncation removes.
const TRUNCATED_MAX: u64 = 3;
/// The capacity of a bounded queue.
const CAPACITY: u64 = 8;
/// The number of distinct priorities.
const PRIORITIES: u64 = 5;

/// Converts the result of a conditional write into a write result whose output indicates whether
/// the condition held.
fn flatten_exchange<C, R, F>(exchanged: Exchanged<C, R, F>) -> Written<C, Result<R, F>> {
    let (version, output) = match exchanged? {
        Ok(Executed { version, output }) => (version, Ok(output)),
        Err(Executed { version, output }) => (version, Err(output)),
    };
    Ok(Executed { version, output })
}

/// A kind of collection, with its workload.
pub(super) trait Kind: Modelled {
    const NAME: &'static str;

    async fn open_writer(
        network: &Network,
        config: CollectionConfig,
    ) -> Result<Writer<Self>, OpenError>;

    async fn open_reader(
        network: &Network,
        config: CollectionConfig,
    ) -> Result<Reader<Self>, OpenError>;

    /// Performs and records a random write. Returns its version if it was acknowledged.
    async fn write(
        handle: &CollectionClient<Self>,
        writer: &Writer<Self>,
        rng: &mut ChaCha8Rng,
    ) -> Option<Version>;

    /// Returns the slots that are checked for linearizability.
    fn slots() -> &'static [Slot] {
        &[]
    }

    /// Returns the value of a slot.
    fn held(&self, slot: Slot) -> Option<u64> {
        let _ = slot;
        None
    }

    /// Validates the history of the slots.
    ///
    /// # Errors
    ///
    /// Returns a description of the first violation.
    fn validate(slots: &SlotHistory) -> Result<(), String> {
        slots.check_linearizable()
    }
}

/// Defines the name of a kind, which is also its store id, and the functions that open it.
macro_rules! named {
    ($name:literal) => {
        const NAME: &'static str = $name;

        async fn open_writer(
            network: &Network,
            config: CollectionConfig,
        ) -> Result<Writer<Self>, OpenError> {
            Self::builder(network, $name)
                .with_config(config)
                .writer()
                .await
        }

        async fn open_reader(
            network: &Network,
            config: CollectionConfig,
        ) -> Result<Reader<Self>, OpenError> {
            Self::builder(network, $name)
                .with_config(config)
                .reader()
                .await
        }
    };
}

/// Returns a random value or `None`.
fn random_value(rng: &mut ChaCha8Rng) -> Option<u64> {
    below(rng, 4).checked_sub(1)
}

/// Returns at least two distinct keys from `0..KEYS`.
fn random_keys(rng: &mut ChaCha8Rng) -> impl Iterator<Item = u64> + use<> {
    let without = below(rng, KEYS + 1);
    (0..KEYS).filter(move |key| *key != without)
}

/// Returns the result of one operation of a batch.
fn batch_result<R>(results: &Results, result_index: &ResultIndex<R>) -> R {
    let result = results.get(result_index);
    result.expect("the index belongs to this batch")
}

/// Extracts the observation of one operation from the results of a batch.
type ObservationFn = Box<dyn Fn(&Results) -> SlotResult>;

/// A batch of operations on slots, with a way to extract the observation of each.
struct RecordedBatch<C: Modelled> {
    batch: Batch<C>,
    acts: Vec<(Slot, SlotOp)>,
    seen: Vec<ObservationFn>,
}

impl<C: Kind> RecordedBatch<C> {
    fn new(batch: Batch<C>) -> Self {
        Self {
            batch,
            acts: Vec::new(),
            seen: Vec::new(),
        }
    }

    fn add<R: 'static>(
        &mut self,
        access: (Slot, SlotOp),
        result_index: ResultIndex<R>,
        seen: impl Fn(R) -> SlotResult + 'static,
    ) {
        self.acts.push(access);
        let seen = move |results: &Results| seen(batch_result(results, &result_index));
        self.seen.push(Box::new(seen));
    }

    async fn commit(self, handle: &CollectionClient<C>, writer: &Writer<C>) -> Option<Version> {
        let indices = handle.begin(&self.acts);
        let result = writer.commit(self.batch).await;
        handle.end(&indices, &result, |results| {
            self.seen.iter().map(|seen| seen(results)).collect()
        })
    }
}

/// Records the outcome of an operation that only reports how many slots it changed.
fn end_blind_write<C: Kind>(
    handle: &CollectionClient<C>,
    indices: &[usize],
    result: &Written<C, u64>,
) -> Option<Version> {
    handle.end(indices, result, |count| {
        if *count > indices.len() as u64 {
            let cause = format!("an operation on {} slots changed {count}", indices.len());
            handle.world().fail(cause);
        }
        vec![SlotResult::BLIND; indices.len()]
    })
}

/// Converts the previous value of a slot into an observation.
fn held(value: Option<Payload>) -> SlotResult {
    SlotResult::held(number(value))
}

/// Converts the result of a conditional write into an observation.
fn exchanged(result: Result<Option<Payload>, Option<Payload>>) -> SlotResult {
    SlotResult::exchanged(result.map(number).map_err(number))
}

impl Kind for Numbers {
    named!("map");

    fn slots() -> &'static [Slot] {
        const { &[0, 1, 2, PAIRED_KEYS[0], PAIRED_KEYS[1]] }
    }

    fn held(&self, slot: Slot) -> Option<u64> {
        number(self.get(&slot).copied())
    }

    async fn write(
        handle: &CollectionClient<Self>,
        writer: &Writer<Self>,
        rng: &mut ChaCha8Rng,
    ) -> Option<Version> {
        let key = below(rng, KEYS);
        match below(rng, 9) {
            0 => {
                let value = below(rng, 4);
                let indices = handle.begin(&[(key, SlotOp::Write(Some(value)))]);
                let result = writer.insert(key, Payload(value)).await;
                handle.end(&indices, &result, |previous| vec![held(*previous)])
            }
            1 => {
                let indices = handle.begin(&[(key, SlotOp::Write(None))]);
                let result = writer.remove(key).await;
                handle.end(&indices, &result, |previous| vec![held(*previous)])
            }
            2 | 3 => {
                let (expected, new) = (random_value(rng), random_value(rng));
                let indices = handle.begin(&[(key, SlotOp::Exchange(expected, new))]);
                let result = flatten_exchange(
                    writer
                        .compare_exchange(key, expected.map(Payload), new.map(Payload))
                        .await,
                );
                handle.end(&indices, &result, |result| vec![exchanged(*result)])
            }
            4 => {
                let acts = Self::slots().iter().map(|key| (*key, SlotOp::Put(None)));
                let indices = handle.begin(&acts.collect::<Vec<_>>());
                let result = writer.clear().await;
                end_blind_write(handle, &indices, &result)
            }
            5 => {
                let entries: Vec<_> = random_keys(rng).map(|key| (key, below(rng, 4))).collect();
                let acts = entries
                    .iter()
                    .map(|(key, value)| (*key, SlotOp::Put(Some(*value))));
                let indices = handle.begin(&acts.collect::<Vec<_>>());
                let entries = entries
                    .into_iter()
                    .map(|(key, value)| (key, Payload(value)));
                let result = writer.extend(entries).await;
                end_blind_write(handle, &indices, &result)
            }
            6 => {
                let keys: Vec<_> = random_keys(rng).collect();
                let acts = keys.iter().map(|key| (*key, SlotOp::Put(None)));
                let indices = handle.begin(&acts.collect::<Vec<_>>());
                let result = writer.remove_many(keys).await;
                end_blind_write(handle, &indices, &result)
            }
            7 => {
                let value = handle.world().number();
                let mut recorded = RecordedBatch::new(writer.batch());
                for key in PAIRED_KEYS {
                    let result_index = recorded.batch.insert(key, Payload(value));
                    recorded.add((key, SlotOp::Write(Some(value))), result_index, held);
                }
                recorded.commit(handle, writer).await
            }
            _ => {
                let mut recorded = RecordedBatch::new(writer.batch());
                for _ in 0..2 + below(rng, 3) {
                    let (key, expected, new) =
                        (below(rng, KEYS), random_value(rng), random_value(rng));
                    let batch = &mut recorded.batch;
                    match (chance(rng, 500_000), new) {
                        (true, _) => {
                            let result_index = batch.compare_exchange(
                                key,
                                expected.map(Payload),
                                new.map(Payload),
                            );
                            let act = SlotOp::Exchange(expected, new);
                            recorded.add((key, act), result_index, exchanged);
                        }
                        (false, Some(value)) => {
                            let result_index = batch.insert(key, Payload(value));
                            recorded.add((key, SlotOp::Write(new)), result_index, held);
                        }
                        (false, None) => {
                            let result_index = batch.remove(key);
                            recorded.add((key, SlotOp::Write(None)), result_index, held);
                        }
                    }
                }
                recorded.commit(handle, writer).await
            }
        }
    }
}

/// Converts the presence of a set item into an observation.
const fn was_present(was_present: bool) -> SlotResult {
    SlotResult::held(if was_present { Some(0) } else { None })
}

impl Kind for NumberSet {
    named!("set");

    fn slots() -> &'static [Slot] {
        &[0, 1, 2]
    }

    fn held(&self, slot: Slot) -> Option<u64> {
        self.contains(&slot).then_some(0)
    }

    async fn write(
        handle: &CollectionClient<Self>,
        writer: &Writer<Self>,
        rng: &mut ChaCha8Rng,
    ) -> Option<Version> {
        let (put, removed) = (SlotOp::Write(Some(0)), SlotOp::Write(None));
        let item = below(rng, KEYS);
        match below(rng, 6) {
            0 => {
                let indices = handle.begin(&[(item, put)]);
                let result = writer.insert(item).await;
                handle.end(&indices, &result, |is_new| vec![was_present(!is_new)])
            }
            1 => {
                let indices = handle.begin(&[(item, removed)]);
                let result = writer.remove(item).await;
                handle.end(&indices, &result, |was| vec![was_present(*was)])
            }
            2 => {
                let indices = handle.begin(&[0, 1, 2].map(|item| (item, SlotOp::Put(None))));
                let result = writer.clear().await;
                end_blind_write(handle, &indices, &result)
            }
            3 => {
                let items: Vec<_> = random_keys(rng).collect();
                let acts = items.iter().map(|item| (*item, SlotOp::Put(Some(0))));
                let indices = handle.begin(&acts.collect::<Vec<_>>());
                let result = writer.extend(items).await;
                end_blind_write(handle, &indices, &result)
            }
            4 => {
                let items: Vec<_> = random_keys(rng).collect();
                let acts = items.iter().map(|item| (*item, SlotOp::Put(None)));
                let indices = handle.begin(&acts.collect::<Vec<_>>());
                let result = writer.remove_many(items).await;
                end_blind_write(handle, &indices, &result)
            }
            _ => {
                let mut recorded = RecordedBatch::new(writer.batch());
                for item in 0..KEYS {
                    if chance(rng, 500_000) {
                        let result_index = recorded.batch.insert(item);
                        recorded.add((item, put), result_index, |is_new: bool| {
                            was_present(!is_new)
                        });
                    } else {
                        let result_index = recorded.batch.remove(item);
                        recorded.add((item, removed), result_index, was_present);
                    }
                }
                recorded.commit(handle, writer).await
            }
        }
    }
}

impl Kind for Value {
    named!("cell");

    fn slots() -> &'static [Slot] {
        &[0]
    }

    fn held(&self, _slot: Slot) -> Option<u64> {
        number(self.read().copied())
    }

    async fn write(
        handle: &CollectionClient<Self>,
        writer: &Writer<Self>,
        rng: &mut ChaCha8Rng,
    ) -> Option<Version> {
        match (below(rng, 2), random_value(rng)) {
            (0, Some(value)) => {
                let indices = handle.begin(&[(0, SlotOp::Write(Some(value)))]);
                let result = writer.write(Payload(value)).await;
                handle.end(&indices, &result, |previous| vec![held(*previous)])
            }
            (0, None) => {
                let indices = handle.begin(&[(0, SlotOp::Write(None))]);
                let result = writer.clear().await;
                handle.end(&indices, &result, |previous| vec![held(*previous)])
            }
            (_, new) => {
                let expected = random_value(rng);
                let indices = handle.begin(&[(0, SlotOp::Exchange(expected, new))]);
                let result = flatten_exchange(
                    writer
                        .compare_exchange(expected.map(Payload), new.map(Payload))
                        .await,
                );
                handle.end(&indices, &result, |result| vec![exchanged(*result)])
            }
        }
    }
}

impl Kind for Decision {
    named!("once");

    fn slots() -> &'static [Slot] {
        &[0]
    }

    fn held(&self, _slot: Slot) -> Option<u64> {
        number(self.read().copied())
    }

    async fn write(
        handle: &CollectionClient<Self>,
        writer: &Writer<Self>,
        _rng: &mut ChaCha8Rng,
    ) -> Option<Version> {
        let value = handle.world().number();
        let indices = handle.begin(&[(0, SlotOp::Exchange(None, Some(value)))]);
        let result = flatten_exchange(writer.write(Payload(value)).await);
        handle.end(&indices, &result, |result| {
            let seen = match *result {
                Ok(()) => SlotResult::held(None),
                Err(Payload(winner)) => {
                    handle.world().reach(LOST_RACE);
                    SlotResult::exchanged(Err(Some(winner)))
                }
            };
            vec![seen]
        })
    }

    fn validate(slots: &SlotHistory) -> Result<(), String> {
        slots.check_written_once()?;
        slots.check_linearizable()
    }
}

impl Kind for List {
    named!("vec");

    async fn write(
        handle: &CollectionClient<Self>,
        writer: &Writer<Self>,
        rng: &mut ChaCha8Rng,
    ) -> Option<Version> {
        let len = handle.view().len() as u64;
        if len > ITEMS || chance(rng, 400_000) {
            return match below(rng, 8) {
                0 => {
                    let index = handle.begin_bulk_remove(true);
                    let result = writer.clear().await;
                    handle.end_bulk_remove(index, &result)
                }
                1 => {
                    let index = handle.begin_bulk_remove(true);
                    let left = len.saturating_sub(1 + below(rng, TRUNCATED_MAX));
                    let result = writer.truncate(left as usize).await;
                    handle.end_bulk_remove(index, &result)
                }
                2 | 3 => {
                    let index = handle.begin_take(RemovalEnd::First);
                    let result = writer.pop_front().await;
                    handle.end_take(index, &result, |item| number(*item))
                }
                4 | 5 => {
                    let index = handle.begin_take(RemovalEnd::Last);
                    let result = writer.pop_back().await;
                    handle.end_take(index, &result, |item| number(*item))
                }
                _ => {
                    let index = handle.begin_take(RemovalEnd::Any);
                    let result = writer.remove(below(rng, len + 1) as usize).await;
                    handle.end_take(index, &result, |item| Some(item.0))
                }
            };
        }
        if handle.world().setting().swaps && chance(rng, 200_000) {
            let indices = [(); 2].map(|()| below(rng, len + 1));
            let index = handle.begin_swap(indices);
            let result = writer.swap(indices[0] as usize, indices[1] as usize).await;
            return handle.end_swap(index, &result);
        }
        match below(rng, 5) {
            0 => {
                let item = handle.begin_put(false);
                let result = writer.push_front(Payload(item)).await;
                handle.put(&[item], &result)
            }
            1 => {
                let item = handle.begin_put(false);
                let result = writer
                    .insert(below(rng, len + 2) as usize, Payload(item))
                    .await;
                handle.put(&[item], &result)
            }
            2 => {
                let items = [true; 3].map(|is_behind| handle.begin_put(is_behind));
                let result = writer.extend(items.map(Payload)).await;
                handle.put(&items, &result)
            }
            3 => {
                // Concurrent pushes are applied in the order in which they were called.
                let pushes = (0..3).map(|_| async {
                    let item = handle.begin_put(true);
                    let result = writer.push_back(Payload(item)).await;
                    handle.put(&[item], &result)
                });
                join_all(pushes).await.into_iter().flatten().last()
            }
            _ => {
                let item = handle.begin_put(true);
                let result = writer.push_back(Payload(item)).await;
                handle.put(&[item], &result)
            }
        }
    }
}

impl Kind for Queue {
    named!("priority queue");

    async fn write(
        handle: &CollectionClient<Self>,
        writer: &Writer<Self>,
        rng: &mut ChaCha8Rng,
    ) -> Option<Version> {
        let (view, priority) = (handle.view(), below(rng, PRIORITIES));
        if view.len() as u64 > ITEMS || chance(rng, 400_000) {
            return take_from_queue(handle, writer, rng).await;
        }
        let is_limited = handle.world().setting().capacities;
        match (below(rng, 6), view.get_max()) {
            (0, Some((_, key, _))) => {
                let result = writer.update_priority(*key, priority).await;
                handle.put(&[], &result)
            }
            (1, Some((_, key, _))) => {
                let result = writer.update_value(*key, Payload(priority)).await;
                handle.put(&[], &result)
            }
            (2, _) => {
                let keys = [false; 3].map(|is_behind| handle.begin_put(is_behind));
                let eviction = is_limited.then(|| handle.begin_bulk_remove(false));
                let result = writer
                    .extend(keys.map(|key| (priority, key, Payload(0))))
                    .await;
                handle.note(&result, |items, fate| {
                    keys.iter()
                        .for_each(|key| items.put(*key, fate.map(|_| ())));
                    if let Some(index) = eviction {
                        items.swept(index, fate.map(|count| *count));
                    }
                })
            }
            (3, _) if is_limited => {
                let capacity = chance(rng, 500_000).then_some(CAPACITY);
                let eviction = handle.begin_bulk_remove(false);
                let result = writer.set_capacity(capacity).await;
                handle.end_bulk_remove(eviction, &result)
            }
            _ => {
                // A full queue evicts its first entry, which may be the new one.
                let key = handle.begin_put(false);
                let eviction = is_limited.then(|| handle.begin_take(RemovalEnd::First));
                let result = writer.insert(priority, key, Payload(0)).await;
                handle.note(&result, |items, fate| {
                    items.put(key, fate.map(|_| ()));
                    let evicted = |inserted: &Inserted<u64, u64, Payload>| {
                        let (_, key, _) = inserted.evicted?;
                        handle.world().reach(EVICTED);
                        Some(key)
                    };
                    if let Some(index) = eviction {
                        items.taken(index, fate.map(evicted));
                    }
                })
            }
        }
    }
}

async fn take_from_queue(
    handle: &CollectionClient<Queue>,
    writer: &Writer<Queue>,
    rng: &mut ChaCha8Rng,
) -> Option<Version> {
    let view = handle.view();
    match (below(rng, 10), view.get_min()) {
        (0, Some((_, key, _))) => {
            let index = handle.begin_take(RemovalEnd::Any);
            let result = writer.remove(*key).await;
            handle.end_take(index, &result, |entry| entry.map(|_| *key))
        }
        (1, Some((_, key, value))) => {
            let index = handle.begin_take(RemovalEnd::Any);
            let result = flatten_exchange(writer.compare_exchange_value(*key, *value, None).await);
            handle.end_take(index, &result, |result| result.is_ok().then_some(*key))
        }
        (2, Some(_)) => {
            let index = handle.begin_bulk_remove(false);
            let keys: Vec<u64> = view.iter_desc().map(|(_, key, _)| *key).take(2).collect();
            let result = writer.remove_keys(keys).await;
            handle.end_bulk_remove(index, &result)
        }
        (3, _) => {
            let index = handle.begin_bulk_remove(false);
            let result = writer.remove_range(..=below(rng, PRIORITIES / 2)).await;
            handle.end_bulk_remove(index, &result)
        }
        (4, _) if chance(rng, 500_000) => {
            let index = handle.begin_bulk_remove(true);
            let result = writer.clear().await;
            handle.end_bulk_remove(index, &result)
        }
        (5 | 6, _) => {
            let index = handle.begin_take(RemovalEnd::Last);
            let result = writer.pop_max().await;
            handle.end_take(index, &result, |entry| entry.map(|(_, key, _)| key))
        }
        _ => {
            let index = handle.begin_take(RemovalEnd::First);
            let result = writer.pop_min().await;
            handle.end_take(index, &result, |entry| entry.map(|(_, key, _)| key))
        }
    }
}
