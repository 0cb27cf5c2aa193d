//! Atomic updates of one key of a map, which each node queues and combines.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;

use bytes::{Bytes, BytesMut};
use smalti_base::mutant;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Duration;
use smalti_base::value::{self, EncodeError};
use smalti_collections::{
    AnyKey, AnyValue, ExpectedValue, Key, MapOperation, UnknownFields, Value,
};

use super::access::CollectionAccess;
use super::client::decode;
use super::error::WriteError;
use super::handle::{Writer, exchanged};
use super::kinds::{Batch, Map};
use crate::groups::{CommandError, Executed, QueryError, ReadMode};
use crate::runtime::oneshot;

type Updated<V> = Result<Executed<Option<V>>, CommandError<()>>;

struct QueuedUpdate<V> {
    apply: Box<dyn FnMut(Option<V>) -> Option<V> + Send>,
    ttl: Option<Duration>,
    progress: Arc<UpdateProgress>,
    /// Receives the result, or the panic of `apply`.
    reply: oneshot::Sender<std::thread::Result<Updated<V>>>,
}

/// The state that an update's caller shares with the task of its key.
#[derive(Default)]
struct UpdateProgress {
    /// Whether a command that may apply the update has been submitted.
    is_submitted: AtomicBool,
    /// The number of attempts that have found another value than they expected.
    lost_attempts: AtomicU32,
    /// Whether the command timeout has expired, so that the current attempt is the last one.
    is_overdue: AtomicBool,
}

/// The new updates of each key that has a task.
type UpdateQueues<K, V> = Mutex<BTreeMap<K, Vec<QueuedUpdate<V>>>>;

/// When it is dropped, waits until no task is between checking its updates and submitting them.
struct SubmitBarrier<'a, K, V>(&'a UpdateQueues<K, V>);

impl<K, V> Drop for SubmitBarrier<'_, K, V> {
    fn drop(&mut self) {
        drop(self.0.lock());
    }
}

impl<K: Key, V: Value, A> Writer<Map<K, V>, A> {
    /// Replaces the value of `key` atomically with the result of `update`, and returns the new
    /// value. `None` stands for an absent key. A key that remains present keeps its
    /// [TTL](Self::insert_with_ttl). A key that `update` creates has none, unless you use
    /// [`update_with_ttl`](Self::update_with_ttl).
    ///
    /// The concurrent updates of one key through this handle and its clones are applied in order,
    /// and share one compare-and-exchange. If the stored bytes have changed in the meantime,
    /// `update` is called again with the current value. It must therefore have no side effects, and
    /// must not block.
    ///
    /// An update is a loop of reads and conditional writes, so a later write of this handle can
    /// overtake it. Await or drop the update first.
    ///
    /// Different handles do not take turns. If other writers keep changing the key, a node that is
    /// farther from the leader than they are can lose every attempt.
    ///
    /// # Errors
    /// The update may have been applied unless the error
    /// [is a rejection](CommandError::may_have_applied). Updates that were combined have the same
    /// error.
    /// - [`CommandError::Contended`] if other writers have won every attempt until the command
    ///   timeout. The call waits for the outcome of its last attempt, for at most another timeout.
    /// - [`CommandError::TimedOut`] or [`CommandError::Unknown`] if the group does not respond in
    ///   time.
    /// - [`CommandError::TooLong`] if the old and the new value together exceed 8 MiB.
    /// - [`CommandError::Unencodable`] if the key or the new value cannot be stored, or if this
    ///   node cannot decode the current value.
    /// - [`CommandError::UnknownFields`] if the current value has data that `V` would drop, such as
    ///   a field of a newer version. `update` is not called with such a value, so it can neither
    ///   change nor remove it.
    /// - The errors of [`Group::execute`](crate::Group::execute).
    ///
    /// # Panics
    /// Panics if `update` panics. The other updates are not affected.
    ///
    /// # Cancel safety
    /// If the future is dropped, the update may still be applied, at most once, and never after a
    /// write that this handle starts later. The same holds after a timeout.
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
        self.queue_update(key, None, Box::new(update)).await
    }

    /// Like [`update`](Self::update), but a key that `update` creates expires after `ttl`. A key
    /// that was present keeps its TTL.
    ///
    /// # Errors
    /// Fails like [`update`](Self::update).
    ///
    /// # Panics
    /// Panics if `update` panics.
    ///
    /// # Cancel safety
    /// Dropping the future has the effects that [`update`](Self::update) describes.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(hits: smalti::collections::MapWriter<String, u64>)
    /// #     -> Result<(), smalti::Error> {
    /// let minute = std::time::Duration::from_secs(60);
    /// let count = hits.update_with_ttl("acme".into(), minute, |it| Some(it.unwrap_or(0) + 1));
    /// println!("request number {:?} of this minute", count.await?.output);
    /// # Ok(()) }
    /// ```
    pub async fn update_with_ttl(
        &self,
        key: K,
        ttl: Duration,
        update: impl FnMut(Option<V>) -> Option<V> + Send + 'static,
    ) -> Result<Executed<Option<V>>, CommandError<()>> {
        self.queue_update(key, Some(ttl), Box::new(update)).await
    }

    async fn queue_update(
        &self,
        key: K,
        ttl: Option<Duration>,
        apply: Box<dyn FnMut(Option<V>) -> Option<V> + Send>,
    ) -> Updated<V> {
        let queues = self
            .access
            .updates
            .get_or_init(|| Arc::new(UpdateQueues::<K, V>::default()));
        let queues: Arc<UpdateQueues<K, V>> = queues
            .clone()
            .downcast()
            .expect("a map has one pair of types");
        // The barrier is dropped after `result`, which closes the reply.
        let barrier = SubmitBarrier(&queues);
        let commands = &self.access.access.commands;
        let (reply, mut result) = oneshot::channel();
        let progress = Arc::new(UpdateProgress::default());
        let update = QueuedUpdate {
            apply,
            ttl,
            progress: progress.clone(),
            reply,
        };
        let is_first = {
            let mut queued = queues.lock().ignore_poison();
            let is_first = !queued.contains_key(&key);
            queued.entry(key.clone()).or_default().push(update);
            is_first
        };
        if is_first {
            let updater = KeyUpdater {
                access: self.access.clone(),
                queues: queues.clone(),
                key: Some(key),
            };
            commands.tasks.spawn("update a key", updater.run());
        }
        let tasks = &commands.tasks;
        let timeout = commands.command_timeout;
        let mut outcome = tasks.timeout(timeout, "update", &mut result).await;
        // A contended update almost always has an attempt in flight. Without the outcome of that
        // attempt, the error could only be `Unknown`.
        if outcome.is_none() && progress.lost_attempts.load(Ordering::SeqCst) > 0 {
            progress.is_overdue.store(true, Ordering::SeqCst);
            outcome = tasks.timeout(timeout, "update", &mut result).await;
        }
        drop(result);
        drop(barrier);
        let is_submitted = progress.is_submitted.load(Ordering::SeqCst);
        match outcome {
            Some(Ok(result)) => result.unwrap_or_else(|panic| resume_unwind(panic)),
            None if !is_submitted => Err(CommandError::TimedOut(())),
            // The update is in flight, or the node has shut down.
            None | Some(Err(_)) => Err(CommandError::Unknown),
        }
    }
}

/// The task that applies the updates of one key.
struct KeyUpdater<K: Key, V> {
    access: Arc<CollectionAccess>,
    queues: Arc<UpdateQueues<K, V>>,
    /// The key, until the task has removed its queue.
    key: Option<K>,
}

impl<K: Key, V: Value> KeyUpdater<K, V> {
    async fn run(mut self) {
        let Some(key) = self.key.clone() else { return };
        let mut updates = Vec::new();
        let mut known = None;
        while self.take_queued(&mut updates) {
            let stored = match known {
                Some(stored) => Ok(stored),
                None => self
                    .access
                    .stored(ReadMode::Weak, &key)
                    .await
                    .map_err(not_read),
            };
            let result = match stored {
                Ok(stored) => self.attempt(&key, stored, &mut updates).await,
                Err(error) => Err(error),
            };
            let fail = |error: CommandError<()>| {
                updates.drain(..).for_each(|it| it.end(Err(error.clone())));
            };
            known = result.map_err(fail).ok();
        }
    }

    /// Adds the new updates to `updates`. Returns `false` and removes the queue if there are none.
    fn take_queued(&mut self, updates: &mut Vec<QueuedUpdate<V>>) -> bool {
        let mut queues = self.queues.lock().ignore_poison();
        let queued = self.key.as_ref().and_then(|key| queues.get_mut(key));
        updates.extend(queued.map(std::mem::take).unwrap_or_default());
        let cancelled = Vec::from_iter(updates.extract_if(.., |it| self.is_cancelled(it)));
        if let Some(key) = self.key.take_if(|_| updates.is_empty()) {
            queues.remove(&key);
        }
        // A closure may own another update, whose barrier takes the lock.
        drop(queues);
        drop(cancelled);
        self.key.is_some()
    }

    fn is_cancelled(&self, update: &QueuedUpdate<V>) -> bool {
        let config = self.access.access.groups.default_config();
        update.reply.is_closed() && !mutant!(config, CancelledUpdateSubmitted)
    }

    /// Decodes the `stored` value, and checks that an update would erase no part of it.
    fn decode_whole(&self, key: &K, stored: Option<&Bytes>) -> Result<Option<V>, CommandError<()>> {
        let Some(bytes) = stored else { return Ok(None) };
        let decoded = decode::<V>(Some(bytes)).map_err(not_read)?;
        if self.access.on_unknown_fields.accepts(bytes, &decoded)
            || mutant!(
                self.access.access.groups.default_config(),
                LossyUpdateWritten
            )
        {
            return Ok(Some(decoded));
        }
        let value = UnknownFields::new(Some(&AnyKey::new(key.clone())));
        Err(CommandError::UnknownFields { command: (), value })
    }

    /// Tries to apply the first `updates` to the `stored` value, and ends them if that succeeds.
    /// Returns the value that is stored afterwards.
    async fn attempt(
        &self,
        key: &K,
        stored: Option<Bytes>,
        updates: &mut Vec<QueuedUpdate<V>>,
    ) -> Result<Option<Bytes>, CommandError<()>> {
        let current = match self.decode_whole(key, stored.as_ref()) {
            // The value may have been replaced since it was read, and this error is permanent.
            Err(CommandError::UnknownFields { .. }) => {
                let latest = self.access.stored(ReadMode::Strong, key).await;
                let latest = latest.map_err(not_read)?;
                return self.decode_whole(key, latest.as_ref()).map(|_| latest);
            }
            current => current?,
        };
        let mut values = Vec::<Option<V>>::new();
        let mut ttl = None;
        for mut update in std::mem::take(updates) {
            let previous = values.last().unwrap_or(&current).clone();
            // A removal also removes the TTL, so later updates need another command.
            if previous.is_none() && current.is_some() {
                updates.push(update);
                continue;
            }
            ttl = if previous.is_none() { update.ttl } else { ttl };
            match catch_unwind(AssertUnwindSafe(|| (update.apply)(previous))) {
                Ok(value) => {
                    values.push(value);
                    updates.push(update);
                }
                Err(panic) => drop(update.reply.send(Err(panic))),
            }
        }
        let Some(new) = values.last() else {
            return Ok(stored);
        };
        let new = new.as_ref().map(encode).transpose()?;
        let operation = MapOperation::Update(
            AnyKey::new(key.clone()),
            stored.clone().map(Box::new).map(ExpectedValue::Bytes),
            Box::new((new.as_deref().map(AnyValue::written::<V>), ttl)),
        );
        let mut batch = Batch::<Map<K, V>>::new();
        let index = batch.push::<Result<(), Option<Bytes>>>(&operation);
        let mut commit = self.access.commit("update", batch.operations);
        let included = &mut updates[..values.len()];
        // Safety: the first poll fixes the order among the handle's writes. A caller that cancels
        // its update passes the lock before its next write, so that write cannot be overtaken.
        let started = poll_fn(|cx| {
            let included = &mut *included;
            let _queues = self.queues.lock();
            Poll::Ready((!included.iter().any(|it| self.is_cancelled(it))).then(|| {
                set_submitted(included, true);
                commit.as_mut().poll(cx)
            }))
        });
        let committed = match started.await {
            Some(Poll::Ready(committed)) => committed,
            Some(Poll::Pending) => commit.await,
            None => return Ok(stored),
        };
        match exchanged::<(), _, _>(committed, &index) {
            Ok(Ok(Executed { version, .. })) => {
                for (update, output) in updates.drain(..values.len()).zip(values) {
                    update.end(Ok(Executed { version, output }));
                }
                Ok(new)
            }
            Ok(Err(actual)) => {
                set_submitted(updates, false);
                record_lost_attempt(updates);
                Ok(actual.output)
            }
            Err(WriteError::Command(error)) => Err(error.map(drop)),
            Err(error) => Err(not_sent(&error)),
        }
    }
}

fn set_submitted<V>(updates: &[QueuedUpdate<V>], is_submitted: bool) {
    for QueuedUpdate { progress, .. } in updates {
        progress.is_submitted.store(is_submitted, Ordering::SeqCst);
    }
}

/// Counts an attempt that another writer has won, and ends the updates that have no time left.
fn record_lost_attempt<V>(updates: &mut Vec<QueuedUpdate<V>>) {
    for update in std::mem::take(updates) {
        let progress = &update.progress;
        let attempts = progress.lost_attempts.fetch_add(1, Ordering::SeqCst) + 1;
        if progress.is_overdue.load(Ordering::SeqCst) {
            let command = ();
            update.end(Err(CommandError::Contended { command, attempts }));
        } else {
            updates.push(update);
        }
    }
}

fn encode<V: Value>(value: &V) -> Result<Bytes, CommandError<()>> {
    let mut bytes = BytesMut::new();
    let encoded = value::encode_readable(value, &mut bytes);
    encoded.map_err(|error| CommandError::Unencodable { command: (), error })?;
    Ok(bytes.freeze())
}

/// Fails the queued updates if the node cancels the task.
impl<K: Key, V> Drop for KeyUpdater<K, V> {
    fn drop(&mut self) {
        if let Some(key) = &self.key {
            let queued = self.queues.lock().ignore_poison().remove(key);
            drop(queued);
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
