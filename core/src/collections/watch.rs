//! The watches of members and clients.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_core::Stream;
use futures_util::FutureExt;
use smalti_base::time::Duration;
use smalti_base::wire;
use smalti_collections::remote::{CollectionReply, EncodedRange, RowQuery};
use smalti_collections::{AnyChange, KeyRange, Row, WatchId, WatchItem, WatcherKind};
use smalti_consensus::ids::Version;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::access::CollectionAccess;
use super::replica::ReplicaShared;
use crate::groups::{GroupStatus, QueryError, ReadMode, Stopped, WatchSlot, decode_parts};
use crate::runtime::{BoxFuture, oneshot};
use crate::task::warn_limited;
use crate::watch::{self, Waiter};

/// The delay after which a client that has too many reads reloads a range again.
const BUSY_DELAY: Duration = Duration::from_millis(100);

/// All changes that one version has made to the watched keys.
///
/// A version contains several changes if it is the result of a batch, or of concurrent writes that
/// were committed together. A watch never splits these changes, so a watch that resumes after
/// [`version`](Self::version) neither misses nor repeats a change.
///
/// # Examples
/// See [`Watch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Changed<T> {
    /// The version that includes these changes and all earlier changes.
    pub version: Version,
    /// The changes, in the order in which they were applied.
    pub changes: Vec<T>,
}

/// The error for a [`Watch`] that has missed changes.
///
/// The contents in the error replace everything that the watch has yielded so far. The watch
/// continues with the changes that follow them.
///
/// # Examples
/// See [`Watch`].
#[derive(Clone, PartialEq, Eq)]
pub struct Lagged<T> {
    /// The version of the contents.
    pub version: Version,
    /// The contents of the watched range, as the insertions that would create them.
    pub contents: Vec<T>,
}

impl<T> fmt::Display for Lagged<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the watch lagged; resynchronize from the current contents")
    }
}

impl<T> fmt::Debug for Lagged<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl<T> std::error::Error for Lagged<T> {}

type Watched<T> = Result<Changed<T>, Lagged<T>>;

/// The next item of a watch, or `None` if the watch has reached its target.
type NextItem<T> = Result<Option<Watched<T>>, QueryError>;

/// Converts each change of `item`.
fn convert<T, U>(item: NextItem<T>, convert: impl Fn(T) -> Result<U, QueryError>) -> NextItem<U> {
    let all = |changes: Vec<T>| changes.into_iter().map(convert).collect::<Result<_, _>>();
    Ok(match item? {
        None => None,
        Some(Ok(Changed { version, changes })) => Some(Ok(Changed {
            version,
            changes: all(changes)?,
        })),
        Some(Err(Lagged { version, contents })) => Some(Err(Lagged {
            version,
            contents: all(contents)?,
        })),
    })
}

/// A [`Stream`] of the changes of a collection or of a range of its keys, with one item for each
/// version that has changed them.
///
/// Members and clients create a watch with `watch`, and on a map also with `watch_key` and
/// `watch_range`. It yields each change once and in order. A client's watch continues at another
/// gateway after a failure, and waits without a time limit while it has none.
///
/// A write does not wake the watches of other keys. The clients of one node have at most 32,768
/// watches, each of which counts once for every 128 bytes of its bounds. A member has no limit.
///
/// Each member retains its latest 16,384 changes, in at most 16 MiB of memory, which the node's
/// collections share. The watch yields [`Lagged`] if the next change that it needs is no longer
/// retained, if a single write or batch to any keys exceeds these limits, if the member has caught
/// up from a snapshot or has had an undecodable value, or after a restore or a [generation
/// change](crate::groups::GenerationChange).
///
/// The retained changes use at most half of the collection's share of the node's `cache_bytes`, in
/// which a struct counts twice its encoded size. The changes of the latest version may exceed that
/// share. Writes beyond these limits do not lag the idle watches of other keys, unless a single
/// write or batch exceeds the fixed limits. A watch is idle once it has yielded all of its changes,
/// and on a client one round trip later.
///
/// Each watch of a client needs a read to report [`Lagged`]. If the client's other reads saturate
/// its link, thousands of watches can take minutes to resume, so watch one range instead.
///
/// # Examples
/// ```no_run
/// # use smalti::collections::MapReader;
/// # async fn example(prices: MapReader<String, u64>) {
/// let mut watch = prices.watch(prices.version());
/// while let Some(next) = watch.next().await {
///     match next {
///         Ok(changed) => println!("apply {:?}", changed.changes),
///         Err(lagged) => println!("replace the cache with {:?}", lagged.contents),
///     }
/// }
/// println!("the watch has ended: {:?}", watch.stop_reason());
/// # }
/// ```
#[must_use = "streams do nothing unless polled"]
#[doc(alias("changes"))]
pub struct Watch<T> {
    source: Source<T>,
    /// The last target that the watch has reached, or that a [`Lagged`] has replaced.
    reached: Option<Version>,
}

type RowDecoder<T> = Box<dyn Fn(Row) -> Result<T, QueryError> + Send + Sync>;

enum Source<T> {
    Member(MemberWatch, fn(AnyChange) -> T),
    Client(ClientWatch, RowDecoder<T>),
    Ended(QueryError),
}

impl<T> Watch<T> {
    const fn new(source: Source<T>) -> Self {
        Self {
            source,
            reached: None,
        }
    }

    pub(super) const fn of_member(watch: MemberWatch, convert: fn(AnyChange) -> T) -> Self {
        Self::new(Source::Member(watch, convert))
    }

    pub(super) fn of_client(
        access: &Arc<CollectionAccess>,
        keys: Result<EncodedRange, QueryError>,
        since: Option<Version>,
        decode: impl Fn(Row) -> Result<T, QueryError> + Send + Sync + 'static,
    ) -> Self {
        Self::new(
            match keys.and_then(|keys| ClientWatch::new(access, keys, since)) {
                Ok(watch) => Source::Client(watch, Box::new(decode)),
                Err(error) => Source::Ended(reported(access, error)),
            },
        )
    }

    /// Waits for the changes of the next version. Returns `None` once the watch has
    /// [ended](Self::stop_reason).
    ///
    /// # Errors
    /// Returns [`Lagged`] if changes are no longer available. The next call continues after the
    /// contents in the error.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(prices: smalti::collections::MapReader<String, u64>) {
    /// if let Some(Ok(changed)) = prices.watch(prices.version()).next().await {
    ///     println!("{:?}", changed.changes);
    /// }
    /// # }
    /// ```
    pub async fn next(&mut self) -> Option<Result<Changed<T>, Lagged<T>>> {
        poll_fn(|cx| self.poll(cx, None)).await.ok()?
    }

    /// Like [`next`](Self::next), but returns `Ok(None)` once the watch has yielded all changes up
    /// to `version`. Later changes remain for the following calls.
    ///
    /// Use this method to bring a cache up to the version of a read or a write. That version may
    /// have no item, because failed conditions, elections and writes to other keys advance it too.
    /// The method waits without a time limit until the member or the gateway has the version, and
    /// a client needs one round trip. `None` is the version of a collection without a write.
    ///
    /// If changes were missed, the last item is a [`Lagged`] with the current contents. The same
    /// applies if `version` belongs to another generation. If the contents are older than `version`
    /// in the same generation, the remaining changes follow them.
    ///
    /// # Errors
    /// Fails with the [reason](Self::stop_reason) if the watch has ended.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::*;
    /// # async fn example(prices: MapReader<String, u64>) -> Result<(), smalti::Error> {
    /// let mut watch = prices.watch(None);
    /// let version = prices.strong().await?.version();
    /// while let Some(next) = watch.next_until(version).await? {
    ///     println!("{next:?}");
    /// }
    /// println!("the watch has caught up");
    /// # Ok(()) }
    /// ```
    #[doc(alias("progress", "catch_up"))]
    pub async fn next_until(
        &mut self,
        version: impl Into<Option<Version>>,
    ) -> Result<Option<Result<Changed<T>, Lagged<T>>>, QueryError> {
        let Some(target) = version.into().filter(|it| self.reached != Some(*it)) else {
            return self.stop_reason().map_or(Ok(None), Err);
        };
        let item = poll_fn(|cx| self.poll(cx, Some(target))).await?;
        let is_last = match &item {
            None => true,
            Some(Ok(changed)) => changed.version == target,
            Some(Err(Lagged { version, .. })) => {
                version.generation != target.generation || version.index >= target.index
            }
        };
        if is_last {
            self.reached = Some(target);
        }
        Ok(item)
    }

    /// Returns why the watch has ended, or `None` if it has not ended.
    ///
    /// - [`QueryError::Stopped`] if the collection has stopped on this node. If it was
    ///   [deleted](super::Stopped::Deleted), discard everything that the watch has yielded.
    /// - [`QueryError::TooManyWatches`] if the node's clients had reached their limit.
    /// - [`QueryError::Undecodable`] if a client cannot decode a change.
    /// - [`QueryError::Invalid`] if a client has another key type than the members.
    ///
    /// # Examples
    /// See [`Watch`].
    #[must_use]
    pub fn stop_reason(&self) -> Option<QueryError> {
        match &self.source {
            Source::Ended(reason) => Some(reason.clone()),
            Source::Member(..) | Source::Client(..) => None,
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>, target: Option<Version>) -> Poll<NextItem<T>> {
        let item = match &mut self.source {
            Source::Member(watch, change) => {
                convert(ready!(watch.poll(cx, target)), |it| Ok(change(it)))
            }
            Source::Client(watch, decode) => {
                let item = convert(ready!(watch.poll(cx, target)), &*decode);
                item.map_err(|error| reported(&watch.access, error))
            }
            Source::Ended(reason) => return Poll::Ready(Err(reason.clone())),
        };
        Poll::Ready(item.inspect_err(|reason| self.source = Source::Ended(reason.clone())))
    }
}

/// Logs why a client's watch ends, because a loop over its items would not notice the error.
fn reported(access: &CollectionAccess, error: QueryError) -> QueryError {
    let commands = &access.access.commands;
    if !matches!(error, QueryError::Stopped(_)) {
        warn_limited!(commands.tasks, group = %commands.name, %error, "watch ended");
    }
    error
}

impl<T> Stream for Watch<T> {
    type Item = Result<Changed<T>, Lagged<T>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll(cx, None).map(|item| item.ok()?)
    }
}

impl<T> fmt::Debug for Watch<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").finish_non_exhaustive()
    }
}

/// A watch of the local replica.
pub(super) struct MemberWatch {
    shared: Arc<ReplicaShared>,
    id: WatchId,
    keys: KeyRange,
    /// The target that the table has.
    target: Option<Version>,
    stop: Waiter,
}

impl MemberWatch {
    pub(super) fn new(
        shared: Arc<ReplicaShared>,
        status: &watch::Sender<GroupStatus>,
        keys: KeyRange,
        since: Option<Version>,
    ) -> Self {
        let watcher = shared
            .snapshot
            .with_watches(|table, _| table.open(WatcherKind::Member));
        let id = watcher.watch(0);
        shared.snapshot.add_watch(id, keys.clone(), since);
        let stop = status.stop_waiter();
        Self {
            shared,
            id,
            keys,
            target: None,
            stop,
        }
    }

    fn poll(&mut self, cx: &Context<'_>, target: Option<Version>) -> Poll<NextItem<AnyChange>> {
        let snapshot = &self.shared.snapshot;
        if std::mem::replace(&mut self.target, target) != target {
            snapshot.set_watch_target(self.id, target);
        }
        // Read the status first, so that changes that precede the stop are not missed.
        let stopped = self.stop.register(cx);
        let next = snapshot.with_watches(|table, published| {
            let next = published.filter(|it| !it.is_hidden).and_then(|published| {
                Some(match table.next(self.id, published.changes)? {
                    WatchItem::Changes(version, changes) => Some(Ok(Changed { version, changes })),
                    WatchItem::Lagged(version) => Some(Err((version, (published.view)()?))),
                    WatchItem::Reached(_) => None,
                })
            });
            next.ok_or_else(|| table.wait(self.id.watcher, cx.waker()))
        });
        let Ok(next) = next else {
            return stopped.map_or(Poll::Pending, |it| {
                Poll::Ready(Err(QueryError::Stopped(it)))
            });
        };
        if !matches!(next, Some(Ok(_))) {
            self.target = None;
        }
        Poll::Ready(Ok(next.map(|next| {
            next.map_err(|(version, view)| Lagged {
                version,
                contents: view.contents.as_changes(self.keys.clone()).collect(),
            })
        })))
    }
}

impl Drop for MemberWatch {
    fn drop(&mut self) {
        drop(
            self.shared
                .snapshot
                .with_watches(|table, _| table.close(self.id.watcher)),
        );
    }
}

/// The next items of a client's watch, and the version after them.
type WatchedRows = Result<(VecDeque<Watched<Row>>, Option<Version>), QueryError>;

/// A watch through a gateway. It always has one request, whose position advances while it is idle.
struct ClientWatch {
    access: Arc<CollectionAccess>,
    /// The encoding of an [`EncodedRange`].
    keys: Bytes,
    received: VecDeque<Watched<Row>>,
    /// The version after the received items, once the gateway has reported one. The caller's start
    /// version is not used, because its generation may have ended.
    since: Option<Version>,
    request: BoxFuture<'static, WatchedRows>,
    /// The target of `request`.
    target: Option<Version>,
    /// Yields the position of `request` if it reaches `target` without a change.
    reached: Option<oneshot::ReplyReceiver<Version>>,
    /// Follows `request`, so that the gateway learns of the cancellation before the next watch.
    slot: WatchSlot,
}

impl ClientWatch {
    fn new(
        access: &Arc<CollectionAccess>,
        keys: EncodedRange,
        since: Option<Version>,
    ) -> Result<Self, QueryError> {
        let keys = Bytes::from(wire::encode(&keys).expect("byte strings can always be encoded"));
        let mut slot = access.access.watch_slot(keys.len())?;
        Ok(Self {
            request: Self::request(access, &mut slot, &keys, since),
            access: access.clone(),
            keys,
            received: VecDeque::new(),
            since: None,
            target: None,
            reached: None,
            slot,
        })
    }

    fn request(
        access: &Arc<CollectionAccess>,
        slot: &mut WatchSlot,
        keys: &Bytes,
        since: Option<Version>,
    ) -> BoxFuture<'static, WatchedRows> {
        let answer = slot.request(keys.clone(), since);
        let reloading = reload_in_task(access.clone(), slot.reloads(), keys.clone());
        Box::pin(async move {
            let answer = answer.await?;
            let Some(last) = answer.version else {
                return reloading.await;
            };
            let versions = decode_parts(answer)?
                .into_iter()
                .flat_map(|reply| match reply {
                    CollectionReply::Changes(versions) => versions,
                    _ => Vec::new(),
                });
            let items = versions.map(|(version, changes)| Ok(Changed { version, changes }));
            Ok((items.collect(), Some(last)))
        })
    }

    fn poll(&mut self, cx: &mut Context<'_>, target: Option<Version>) -> Poll<NextItem<Row>> {
        loop {
            if target.is_some_and(|target| self.pursue(target)) {
                return Poll::Ready(Ok(None));
            }
            if let Some(item) = self.received.pop_front() {
                return Poll::Ready(Ok(Some(item)));
            }
            if let Some(reached) = &mut self.reached
                && let Poll::Ready(result) = reached.poll_unpin(cx)
            {
                self.reached = None;
                if let Ok(version) = result {
                    self.since = Some(version);
                    // The report may concern an earlier target, which `pursue` then replaces.
                    self.target = None;
                }
                continue;
            }
            let (items, since) = ready!(self.request.as_mut().poll(cx))?;
            self.received = items;
            self.since = since;
            self.request = Self::request(&self.access, &mut self.slot, &self.keys, self.since);
            self.target = None;
            self.reached = None;
        }
    }

    /// Returns whether all changes up to `target` have been yielded. If not, ensures that the
    /// received items or the request lead there.
    fn pursue(&mut self, target: Version) -> bool {
        match self.received.front() {
            Some(Err(_)) => false,
            Some(Ok(next)) if next.version.generation == target.generation => {
                next.version.index > target.index
            }
            Some(Ok(_)) => {
                self.received.clear();
                self.since = None;
                let reloads = self.slot.reloads();
                let reloading = reload_in_task(self.access.clone(), reloads, self.keys.clone());
                self.request = Box::pin(reloading);
                false
            }
            None => {
                let is_reached = self.since.is_some_and(|since| {
                    since.generation == target.generation && since.index >= target.index
                });
                if !is_reached && self.target.replace(target) != Some(target) {
                    self.reached = Some(self.slot.set_target(target));
                }
                is_reached
            }
        }
    }
}

/// Runs [`reload`] in a task. The application may stop polling this future, which must then retain
/// none of the `permits`.
async fn reload_in_task(
    access: Arc<CollectionAccess>,
    permits: Arc<Semaphore>,
    keys: Bytes,
) -> WatchedRows {
    let cancelled = CancellationToken::new();
    let _guard = cancelled.clone().drop_guard();
    let (reply, reloaded) = oneshot::channel();
    let commands = access.access.commands.clone();
    let task = cancelled.run_until_cancelled_owned(async move {
        let _permit = permits.acquire().await;
        let keys = wire::decode(&keys).expect("the watch has encoded its keys");
        let _ = reply.send(reload(&access, keys).await);
    });
    commands.tasks.spawn("reload a watch", task.map(drop));
    reloaded
        .await
        .unwrap_or(Err(QueryError::Stopped(Stopped::ShutDown)))
}

/// Reads the contents of a watch that has lagged, however long that takes.
async fn reload(access: &CollectionAccess, keys: EncodedRange) -> WatchedRows {
    loop {
        match access
            .rows(
                ReadMode::Strong,
                RowQuery::entries(keys.clone(), usize::MAX),
                Ok,
            )
            .await
        {
            Ok(rows) => {
                let contents = rows.result;
                let lagged = rows
                    .version
                    .map(|version| Err(Lagged { version, contents }));
                return Ok((lagged.into_iter().collect(), rows.version));
            }
            Err(QueryError::Busy | QueryError::Unreachable(_)) => {
                access
                    .access
                    .groups
                    .tasks()
                    .sleep(BUSY_DELAY, "reload a watch")
                    .await;
            }
            Err(error) => return Err(error),
        }
    }
}
