//! Atomic updates of one key of a map, which each node queues and combines.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use smalti_base::sync::IgnorePoison;
use smalti_base::value::EncodeError;
use smalti_collections::reply::Stored;
use smalti_collections::{AnyKey, AnyValue, ExpectedValue, Key, MapOperation, UpdateStreak, Value};

use super::access::CollectionAccess;
use super::error::WriteError;
use super::handle::{Writer, exchanged};
use super::kinds::{Batch, Map};
use crate::groups::{CommandError, Executed, QueryError, ReadMode};
use crate::runtime::oneshot;

/// The number of idle keys whose streaks a node remembers.
const STREAKS_MAX: usize = 1_024;

type Updated<V> = Result<Executed<Option<V>>, CommandError<()>>;

struct QueuedUpdate<V> {
    apply: Box<dyn FnMut(Option<V>) -> Option<V> + Send>,
    /// Set by the task while the update may be applied, or by the caller when it times out.
    is_taken: Arc<AtomicBool>,
    /// Receives the result, or the panic of `apply`.
    reply: oneshot::Sender<std::thread::Result<Updated<V>>>,
}

struct UpdateQueues<K, V> {
    /// The new updates of each key that has a task.
    queued: BTreeMap<K, Vec<QueuedUpdate<V>>>,
    streaks: BTreeMap<K, UpdateStreak>,
}

impl<K: Key, V: Value, A> Writer<Map<K, V>, A> {
    /// Replaces the value of `key` atomically with the result of `update`, and returns the new
    /// value. `None` stands for an absent key. A key that remains present keeps its
    /// [TTL](Self::insert_with_ttl). A key that `update` creates has no TTL, so leave an absent key
    /// absent if all keys should expire, and create it with
    /// [`insert_if_absent_with_ttl`](Self::insert_if_absent_with_ttl).
    ///
    /// The concurrent updates of one key through this handle and its clones are applied in order,
    /// and share one compare-and-exchange. If another node has changed the value in the meantime,
    /// `update` is called again with the current value. It must therefore have no side effects, and
    /// must not block. Nodes that keep updating the same key take turns.
    ///
    /// # Errors
    /// The update may have been applied unless the error
    /// [is a rejection](CommandError::may_have_applied). Updates that were combined have the same
    /// error.
    /// - [`CommandError::TimedOut`] or [`CommandError::Unknown`] after the command timeout, also if
    ///   other writes keep changing the value.
    /// - [`CommandError::TooLong`] if the old and the new value together exceed 8 MiB.
    /// - [`CommandError::Unencodable`] if the key or the new value cannot be stored, or if this
    ///   node cannot decode the current value.
    /// - The errors of [`Group::execute`](crate::Group::execute).
    ///
    /// # Panics
    /// Panics if `update` panics. The other updates are not affected.
    ///
    /// # Cancel safety
    /// If the future is dropped, the update may still be applied, at most once.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(hits: smalti::collections::MapWriter<String, u64>)
    /// #     -> Result<(), smalti::Error> {
    /// let count = hits.update("acme".into(), |count| Some(count.unwrap_or(0) + 1)).await?;
    /// println!("request number {:?}", count.output);
    /// # Ok(()) }
    /// ```
    pub async fn update(
        &self,
        key: K,
        update: impl FnMut(Option<V>) -> Option<V> + Send + 'static,
    ) -> Result<Executed<Option<V>>, CommandError<()>> {
        let queues = self.access.updates.get_or_init(|| {
            let (queued, streaks) = (BTreeMap::new(), BTreeMap::new());
            Arc::new(Mutex::new(UpdateQueues::<K, V> { queued, streaks }))
        });
        let queues: Arc<Mutex<UpdateQueues<K, V>>> = queues
            .clone()
            .downcast()
            .expect("a map has one pair of types");
        let (commands, (reply, result)) = (&self.access.access.commands, oneshot::channel());
        let is_taken = Arc::new(AtomicBool::new(false));
        let update = QueuedUpdate {
            apply: Box::new(update),
            is_taken: is_taken.clone(),
            reply,
        };
        let is_first = {
            let queued = &mut queues.lock().ignore_poison().queued;
            let is_first = !queued.contains_key(&key);
            queued.entry(key.clone()).or_default().push(update);
            is_first
        };
        if is_first {
            let updater = KeyUpdater {
                access: self.access.clone(),
                queues,
                key: Some(key),
            };
            commands.tasks.spawn("update a key", updater.run());
        }
        match commands
            .tasks
            .timeout(commands.command_timeout, "update", result)
            .await
        {
            Some(Ok(result)) => result.unwrap_or_else(|panic| resume_unwind(panic)),
            None if !is_taken.swap(true, Ordering::SeqCst) => Err(CommandError::TimedOut(())),
            // The update is in flight, or the node has shut down.
            None | Some(Err(_)) => Err(CommandError::Unknown),
        }
    }
}

/// The task that applies the updates of one key.
struct KeyUpdater<K: Key, V> {
    access: Arc<CollectionAccess>,
    queues: Arc<Mutex<UpdateQueues<K, V>>>,
    /// The key, until the task has removed its queue.
    key: Option<K>,
}

impl<K: Key, V: Value> KeyUpdater<K, V> {
    async fn run(mut self) {
        let Some(key) = self.key.clone() else { return };
        let access = self.access.clone();
        let (runtime, config) = (
            access.access.commands.tasks.runtime(),
            access.access.groups.default_config(),
        );
        let mut streak = self
            .queues
            .lock()
            .ignore_poison()
            .streaks
            .remove(&key)
            .unwrap_or_default();
        let (mut updates, mut known) = (Vec::new(), None);
        while self.take_queued(&mut updates, streak) {
            if runtime.now() < streak.resumes_at {
                runtime
                    .sleep_until(streak.resumes_at, "turn of another node")
                    .await;
                known = None;
                continue;
            }
            let current = match known.take() {
                Some(current) => Ok(current),
                None => access.value(ReadMode::Weak, &key).await.map_err(not_read),
            };
            let result = match current {
                Ok(current) => self.attempt(&key, current, &mut updates).await,
                Err(error) => Err(error),
            };
            match result {
                Ok(Ok(Executed {
                    version,
                    output: values,
                })) => {
                    streak.won(config, runtime.now(), version.index);
                    known = values.last().cloned();
                    for (update, output) in updates.drain(..values.len()).zip(values) {
                        update.end(Ok(Executed { version, output }));
                    }
                }
                Ok(Err(actual)) => {
                    (streak, known) = (UpdateStreak::default(), Some(actual));
                    updates
                        .iter()
                        .for_each(|it| it.is_taken.store(false, Ordering::SeqCst));
                }
                Err(error) => updates
                    .drain(..)
                    .for_each(|update| update.end(Err(error.clone()))),
            }
        }
    }

    /// Adds the new updates to `updates`. Returns `false` and removes the queue if there are none.
    fn take_queued(&mut self, updates: &mut Vec<QueuedUpdate<V>>, streak: UpdateStreak) -> bool {
        let mut queues = self.queues.lock().ignore_poison();
        let queued = self.key.as_ref().and_then(|key| queues.queued.get_mut(key));
        updates.extend(queued.map(std::mem::take).unwrap_or_default());
        updates.retain(|update| !update.reply.is_closed());
        if let Some(key) = self.key.take_if(|_| updates.is_empty()) {
            queues.queued.remove(&key);
            if queues.streaks.len() >= STREAKS_MAX {
                queues.streaks.pop_first();
            }
            queues.streaks.insert(key, streak);
        }
        self.key.is_some()
    }

    /// Applies the first `updates` to `current`, and stores the result. Returns the value after
    /// each applied update, or the actual value if it was not `current`.
    async fn attempt(
        &self,
        key: &K,
        current: Option<V>,
        updates: &mut Vec<QueuedUpdate<V>>,
    ) -> Result<Result<Executed<Vec<Option<V>>>, Option<V>>, CommandError<()>> {
        let mut values: Vec<Option<V>> = Vec::new();
        for mut update in std::mem::take(updates) {
            let previous = values.last().unwrap_or(&current).clone();
            // A removal also removes the TTL, so later updates need another command.
            if previous.is_none() && current.is_some() {
                updates.push(update);
                continue;
            }
            if update.is_taken.swap(true, Ordering::SeqCst) {
                continue;
            }
            match catch_unwind(AssertUnwindSafe(|| (update.apply)(previous))) {
                Ok(value) => {
                    values.push(value);
                    updates.push(update);
                }
                Err(panic) => drop(update.reply.send(Err(panic))),
            }
        }
        let new = values.last().unwrap_or(&current).clone().map(AnyValue::new);
        let operation = MapOperation::Update(
            AnyKey::new(key.clone()),
            current.map(ExpectedValue::new),
            new,
        );
        let mut batch = Batch::<Map<K, V>>::new();
        let index = batch.push::<Result<(), Option<Stored<V>>>>(&operation);
        match exchanged::<(), _, _>(self.access.commit(batch.operations).await, &index) {
            Ok(Ok(Executed { version, .. })) => Ok(Ok(Executed {
                version,
                output: values,
            })),
            Ok(Err(actual)) => Ok(Err(actual.output)),
            Err(WriteError::Command(error)) => Err(error.map(drop)),
            Err(error) => Err(not_sent(&error)),
        }
    }
}

/// Fails the queued updates if the node cancels the task.
impl<K: Key, V> Drop for KeyUpdater<K, V> {
    fn drop(&mut self) {
        if let Some(key) = &self.key {
            self.queues.lock().ignore_poison().queued.remove(key);
        }
    }
}

impl<V> QueuedUpdate<V> {
    fn end(self, result: Updated<V>) {
        // The caller may have dropped its future.
        let _ = self.reply.send(Ok(result));
    }
}

fn not_sent(reason: &dyn std::error::Error) -> CommandError<()> {
    CommandError::Unencodable {
        command: (),
        error: EncodeError::custom(reason.to_string()),
    }
}

/// Converts the error of the read that precedes an update.
fn not_read(error: QueryError) -> CommandError<()> {
    match error {
        QueryError::Stopped(reason) => CommandError::Stopped {
            command: (),
            reason,
        },
        QueryError::Busy => CommandError::Busy(()),
        QueryError::Undecodable(_) | QueryError::Invalid(_) => not_sent(&error),
        _ => CommandError::TimedOut(()),
    }
}
